//! Tests of the RPC server. This file has the fake agent and the helpers; the tests are in the submodules.

mod auth;
mod commands;
mod connections;
mod golden;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::process::Output;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::RPC_SUBSCRIPTIONS_MAX;
use super::auth_throttle::RPC_AUTH_DELAY;
use super::outbox::write_with_stall_timeout;
use super::*;
use crate::events::hub::Hub;
use crate::rpc::client::Client;
use crate::rpc::codec::encode_into;
use crate::rpc::types::OwnKeysRequest;
use fyrd_core::serf::{Event, MemberStatus, RawAddr};
use fyrd_runtime::driver::QueryReply;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::queue;

const TIMEOUT: Duration = Duration::from_secs(60);
const HANDSHAKE_REQUEST: &str = "82a7436f6d6d616e64a968616e647368616b65a3536571 01 81a756657273696f6e01";
const HANDSHAKE_RESPONSE: &str = "82a54572726f72a0a353657101";

#[derive(Clone)]
struct FakeAgent {
    token: Option<String>,
    /// The backend calls so far.
    calls: Rc<RefCell<Vec<String>>>,
    hub: Rc<Hub>,
    /// The sender for the last monitor's log lines.
    log: Rc<RefCell<Option<queue::Sender<Arc<str>>>>>,
    state: Rc<MemberListState>,
}

/// The state of the fake agent's member list.
#[derive(Default)]
struct MemberListState {
    /// The version of the member list. With the first change, a third member joins.
    version: Cell<u64>,
    /// The number of times that the members were listed.
    listed: Cell<u32>,
}

impl FakeAgent {
    fn record_call(&self, what: String) {
        self.calls.borrow_mut().push(what);
    }
}

fn member(name: &str, addr: RawAddr, status: MemberStatus, tags: &[(&str, &str)]) -> Arc<serf::Member> {
    Arc::new(serf::Member {
        name: name.into(),
        addr,
        port: 17901,
        tags: tags
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        status,
        protocol: [1, 5, 2],
        delegate: [2, 5, 5],
    })
}

/// The limit of clients in a test.
const CLIENTS_MAX: usize = 8;

impl Backend for FakeAgent {
    fn has_left(&self) -> bool {
        false
    }

    fn limits(&self) -> Limits {
        Limits {
            clients: CLIENTS_MAX,
            ..Limits::default()
        }
    }

    fn rpc_auth(&self) -> Option<&str> {
        self.token.as_deref()
    }

    async fn members_since(&self, known: Option<u64>) -> Option<(u64, Vec<Arc<serf::Member>>)> {
        let version = self.state.version.get();
        if known == Some(version) {
            None
        } else {
            Some((version, self.members().await))
        }
    }

    async fn members(&self) -> Vec<Arc<serf::Member>> {
        let mut mapped = [0; 16];
        mapped[10..].copy_from_slice(&[255, 255, 10, 77, 0, 1]);
        self.state.listed.set(self.state.listed.get() + 1);
        let newcomer = member("n3", RawAddr::V4([127, 0, 0, 3]), MemberStatus::Alive, &[]);
        let newcomer = (self.state.version.get() > 0).then_some(newcomer);
        let mut members = vec![
            member(
                "n1",
                RawAddr::V4([127, 0, 0, 1]),
                MemberStatus::Alive,
                &[("role", "web")],
            ),
            member("n2", RawAddr::V16(mapped), MemberStatus::Failed, &[]),
        ];
        members.extend(newcomer);
        members
    }

    async fn join(&self, existing: Vec<String>, replay: bool) -> Result<Joined, Problem> {
        self.record_call(format!("join {existing:?} {replay}"));
        if existing.iter().any(|address| address.ends_with(":1")) {
            Err(
                "1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: \
                         connection refused\n\n"
                    .into(),
            )
        } else {
            Ok(Joined {
                contacted: existing.len(),
                failed: vec!["a reason".to_owned()],
            })
        }
    }

    async fn leave(&self) -> Result<(), Problem> {
        self.record_call("leave".to_owned());
        Ok(())
    }

    async fn force_leave(&self, name: String, prune: bool) -> Result<(), Problem> {
        self.record_call(format!("force-leave {name} {prune}"));
        match name.as_str() {
            "stuck" => Err("timed out broadcasting node removal".into()),
            _ => Ok(()),
        }
    }

    async fn set_tags(&self, set: Tags, delete: Vec<String>) -> Result<(), Problem> {
        self.record_call(format!("tags {set:?} {delete:?}"));
        Ok(())
    }

    async fn end_drain(&self, max_wait: Duration) -> Result<(), Problem> {
        self.record_call(format!("end-drain {max_wait:?}"));
        Ok(())
    }

    async fn stats(&self, _shows_commands: bool) -> Result<Groups, Problem> {
        let mut groups = Groups::default();
        groups.add_group_of(crate::rpc::stats::NAME, "n1");
        groups.begin_required("tags");
        Ok(groups)
    }

    async fn coordinate(&self, name: String) -> Option<WireCoordinate> {
        let known = name.starts_with('n') && name.len() == 2;
        known.then_some(WireCoordinate {
            vec: [0.0; 8],
            error: 1.5,
            adjustment: 0.0,
            height: 1e-5,
        })
    }

    async fn user_event(&self, name: String, payload: Vec<u8>, coalesce: bool) -> EventOutcome {
        self.record_call(format!("event {name} {} {coalesce}", payload.escape_ascii()));
        if name == "stuck" {
            std::future::pending::<()>().await;
        }
        let calls = Rc::clone(&self.calls);
        Box::pin(async move {
            match name.as_str() {
                "large" => Err("user event exceeds configured limit of 512 bytes before encoding".into()),
                // This event is stored only together with a later one.
                "unflushed" => {
                    while !calls.borrow().iter().any(|call| call.starts_with("event flush ")) {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    Ok(())
                }
                _ => Ok(()),
            }
        })
    }

    fn events(&self, capacity: usize) -> Subscription {
        self.hub.subscribe(capacity)
    }

    fn log(&self, level: &str, capacity: usize) -> Result<LogTap, Problem> {
        if level != "INFO" {
            return Err(format!("Unknown log level: {level}").into());
        }
        let (lines, live) = queue::bounded(capacity);
        *self.log.borrow_mut() = Some(lines);
        Ok(LogTap {
            backlog: vec!["x".into(), "y".into()],
            live,
        })
    }

    async fn query(&self, params: QueryParams) -> Result<QueryReplies, Problem> {
        self.record_call(format!("{params:?}"));
        let (sender, updates) = queue::bounded(8);
        let from = || "n1".to_owned();
        let payload = b"hi\n".to_vec();
        sender.offer(QueryReply::Ack { from: from() });
        let response = QueryReply::Response {
            from: from(),
            payload,
        };
        sender.offer(response);
        Ok(updates)
    }

    async fn respond(&self, query: QueryKey, payload: Vec<u8>) -> Result<(), RespondError> {
        self.record_call(format!("respond {query:?} {}", payload.escape_ascii()));
        match payload.as_slice() {
            b"late" => Err(RespondError::Over),
            b"twice" => Err(RespondError::Refused("response already sent".into())),
            _ => Ok(()),
        }
    }

    async fn keys(&self, op: KeyOp, key: KeyBytes) -> Result<(KeyResponse, String), Problem> {
        self.record_call(format!("{op:?} {}", key.0.escape_ascii()));
        let message = "Keyring is empty (encryption not enabled)".to_owned();
        let report = serf::KeyReport {
            nodes: 2,
            responses: 2,
            errors: 2,
            messages: BTreeMap::from([("n1".to_owned(), message)]),
            ..serf::KeyReport::default()
        };
        let error = fyrd_core::serf::keyring::key_verdict(&report).unwrap_err();
        Ok((key_response(report, op == KeyOp::List), error))
    }

    fn handlers_token(&self) -> Option<&str> {
        None
    }

    async fn counted_members(&self) -> (Vec<Arc<serf::Member>>, Vec<Arc<serf::Member>>) {
        (self.members().await, Vec::new())
    }

    async fn survey(&self, members: &[Arc<serf::Member>]) -> Vec<MemberReport> {
        vec![MemberReport::default(); members.len()]
    }

    async fn sites(&self) -> Vec<SiteReport> {
        Vec::new()
    }

    async fn handlers(&self) -> Vec<HandlerReport> {
        Vec::new()
    }

    async fn force_leave_failed_members(&self, _age: Duration, _prune: bool) -> Result<Vec<String>, Problem> {
        Ok(Vec::new())
    }

    async fn relayed_acks(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    async fn ping(&self, _request: PingRequest) -> Result<Vec<PingResult>, Problem> {
        Ok(Vec::new())
    }

    async fn own_keys(&self, _change: Option<Change>) -> Result<Vec<LocalKey>, Problem> {
        Err("This agent has no local keyring".into())
    }

    async fn recover_key(&self, _key: Key, _is_forced: bool) -> Result<Recovered, Problem> {
        Err("This agent has no local keyring".into())
    }

    async fn hosts(&self, _request: HostsRequest) -> Result<HostsResponse, Problem> {
        Err("This agent keeps no host keys".into())
    }

    async fn redeem_recovery_token(&self, _text: &str) -> Result<Vec<LocalKey>, Problem> {
        Err("This agent keeps no host keys".into())
    }

    async fn list_events(&self) -> Result<Vec<ListedEvent>, Problem> {
        Ok(Vec::new())
    }

    async fn event_results(
        &self,
        _slot: &mut Option<Follower>,
        _request: EventResultsRequest,
    ) -> Result<EventResultsResponse, Problem> {
        Ok(EventResultsResponse::default())
    }

    async fn rotate(
        &self,
        _slot: &mut Option<Rotation>,
        _request: RotateRequest,
    ) -> Result<RotateResponse, Problem> {
        Err("This agent cannot lead a key rotation".into())
    }

    async fn rotate_without(
        &self,
        _slot: &mut Option<Rotation>,
        _step: &str,
        _members: Vec<String>,
    ) -> Result<RotateWithoutResponse, Problem> {
        Err("This agent keeps no host keys".into())
    }

    fn count_client(&self) {}

    fn count_request(&self) {}
}

struct Server {
    addr: SocketAddr,
    calls: Rc<RefCell<Vec<String>>>,
    hub: Rc<Hub>,
    log: Rc<RefCell<Option<queue::Sender<Arc<str>>>>>,
    state: Rc<MemberListState>,
}

/// Runs `test` with a server. Returns true if the server has reported a leave meanwhile.
async fn with_server<F: Future<Output = ()>>(token: Option<&str>, test: impl FnOnce(Server) -> F) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let calls = Rc::new(RefCell::new(Vec::new()));
    let backend = FakeAgent {
        token: token.map(str::to_owned),
        calls: calls.clone(),
        hub: Rc::default(),
        log: Rc::default(),
        state: Rc::default(),
    };
    let server = Server {
        addr,
        calls,
        hub: backend.hub.clone(),
        log: backend.log.clone(),
        state: backend.state.clone(),
    };

    let test = timeout(TIMEOUT, test(server));
    tokio::pin!(test);
    let left = Rc::new(Notify::new());
    let ended = tokio::select! {
        () = serve(listener, backend, Rc::clone(&left)) => false,
        () = left.notified() => true,
        done = &mut test => {
            done.expect("the test takes too long");
            return false;
        }
    };
    test.await.expect("the test takes too long");
    ended
}

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

fn request(command: &str, seq: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = hex("82a7436f6d6d616e64");
    encode_into(command, &mut bytes).unwrap();
    bytes.extend(b"\xa3Seq");
    bytes.push(seq);
    bytes.extend(body);
    bytes
}

fn response(error: &str, seq: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = b"\x82\xa5Error".to_vec();
    encode_into(error, &mut bytes).unwrap();
    bytes.extend(b"\xa3Seq");
    bytes.push(seq);
    bytes.extend(body);
    bytes
}

async fn connect_and_handshake(addr: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    exchange(&mut stream, &hex(HANDSHAKE_REQUEST), &hex(HANDSHAKE_RESPONSE)).await;
    stream
}

/// Sends a request and expects exactly these bytes.
async fn exchange(stream: &mut TcpStream, request: &[u8], expected: &[u8]) {
    stream.write_all(request).await.unwrap();
    let mut got = vec![0; expected.len()];
    timeout(TIMEOUT, stream.read_exact(&mut got))
        .await
        .expect("an answer")
        .unwrap();
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    assert_eq!(text(&got), text(expected), "to {}", text(request));
}

async fn expect_closed(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut rest))
        .await
        .expect("the connection must be closed")
        .unwrap();
    assert_eq!(rest, b"");
}

const MEMBERS_HEX: &str = "a74d656d62657273 92
    8b a441646472 c4047f000001 ab44656c6567617465437572 05 ab44656c65676174654d6178 05
       ab44656c65676174654d696e 02 a44e616d65 a26e31 a4506f7274 cd45ed ab50726f746f636f6c437572 02
       ab50726f746f636f6c4d6178 05 ab50726f746f636f6c4d696e 01 a6537461747573 a5616c697665
       a454616773 81 a4726f6c65 a3776562
    8b a441646472 c41000000000000000000000ffff0a4d0001 ab44656c6567617465437572 05
       ab44656c65676174654d6178 05 ab44656c65676174654d696e 02 a44e616d65 a26e32 a4506f7274 cd45ed
       ab50726f746f636f6c437572 02 ab50726f746f636f6c4d6178 05 ab50726f746f636f6c4d696e 01
       a6537461747573 a66661696c6564 a454616773 80";

fn event(seq: u8, name: &str) -> Vec<u8> {
    let mut body = hex("83 a4 4e616d65");
    encode_into(name, &mut body).unwrap();
    body.extend(hex("a7 5061796c6f6164 c400 a8 436f616c65736365 c2"));
    request("event", seq, &body)
}
