//! A mock RPC agent with scripted responses, for states that are slow or impossible to reach with a real
//! cluster.

mod transcript;

use std::collections::VecDeque;
use std::ffi::OsString;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use super::survey::tests::{K1, K2};
use crate::cli::{Failure, Terminal};
use crate::rpc::codec::encode_into;
use crate::rpc::frame::{FrameReader, MAX_REQUEST_BYTES};
use crate::rpc::stats::Stat;
use crate::rpc::types::*;
use transcript::Transcript;

#[derive(Default)]
pub struct MockAgent {
    pub members: Vec<Member>,
    pub stats: StatsResponse,
    /// The response to every key operation: list, install, use and remove.
    pub keys: KeyResponse,
    pub hosts: HostsResponse,
    /// The response to the read-only `rotate` requests, `Grants` and `Inspect`.
    pub rotation_state: RotateResponse,
    /// The responses to all other `rotate` requests, in order.
    pub rotation_responses: VecDeque<RotateResponse>,
    /// A log of the key changes and rotation steps that the command has requested.
    pub changes: Vec<String>,
    /// The last request that has started an ordinary rotation or a `use`.
    pub start_request: RotateRequest,
    /// True if the command is to treat its output as a terminal.
    pub is_screen: bool,
    /// The live members that do not ack a ping.
    pub silent: Vec<&'static str>,
    /// The members that report that a restart would lose their keys.
    pub without_storage: Vec<&'static str>,
    /// The agent's own keyring, for `-here`.
    pub own_keys: Vec<OwnKeyReport>,
    /// Members that are added to the list once the command has requested the end of a rotation.
    pub late_members: Vec<Member>,
    /// True if the agent closes the connection once it has given all scripted rotation responses.
    pub stops_during_rotation: bool,
    transcript: Transcript,
}

/// The result of a command.
#[derive(Debug)]
pub struct Outcome {
    pub is_ok: bool,
    pub stdout: String,
    /// The warnings, and then the error.
    pub stderr: String,
    pub transcript: Transcript,
}

impl MockAgent {
    /// An agent in a cluster of the live members "a" and "b", which both have the keys `K1` and `K2`.
    pub fn new() -> MockAgent {
        MockAgent {
            members: vec![member("a", "alive"), member("b", "alive")],
            keys: listing(&[K1, K2]),
            ..MockAgent::default()
        }
    }

    pub fn set_stat(&mut self, stat: Stat, value: &str) {
        let group = self.stats.0.entry(stat.group.to_owned()).or_default();
        group.insert(stat.key.to_owned(), value.to_owned());
    }

    /// Runs `keys` with these arguments.
    pub fn run(&mut self, line: &str) -> Outcome {
        self.run_command(super::run, line)
    }

    /// Runs `command` with the arguments in `line`, and with `-rpc-addr` set to this agent's address.
    pub fn run_command(
        &mut self,
        command: fn(&mut Terminal<'_>, &[OsString]) -> Result<(), Failure>,
        line: &str,
    ) -> Outcome {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let line = format!("-rpc-addr={} {line}", listener.local_addr().unwrap());
        let is_screen = self.is_screen;
        let transcript = Transcript::default();
        self.transcript = transcript.clone();

        let running = runtime.spawn_blocking(move || {
            let mut stdout = transcript.writer("");
            let mut stderr = transcript.writer("stderr: ");
            let mut terminal = Terminal::new("fyrd".into(), &mut stdout, &mut stderr).with_screen(is_screen);
            let result = command(
                &mut terminal,
                &Vec::from_iter(line.split_whitespace().map(OsString::from)),
            );
            if let Err(Failure::Error(problem)) = &result {
                stderr.text.push_str(&problem.to_string());
                transcript.record("error: ", &problem.to_string());
            } else if let Err(failure) = &result {
                transcript.record("error: ", &format!("{failure:?}"));
            }
            Outcome {
                is_ok: result.is_ok(),
                stdout: stdout.text,
                stderr: stderr.text,
                transcript,
            }
        });

        runtime.block_on(async {
            let serving = async {
                self.serve(listener.accept().await.unwrap().0).await;
                tokio::time::sleep(TIMEOUT).await;
            };
            tokio::select! {
                outcome = running => outcome.unwrap(),
                _ = tokio::time::timeout(TIMEOUT, serving) => panic!("the command does not exit"),
            }
        })
    }

    async fn serve(&mut self, stream: TcpStream) {
        let (reader, mut writer) = stream.into_split();
        let mut frames = FrameReader::new(reader, MAX_REQUEST_BYTES);
        while let Ok(Some(frame)) = frames.next().await {
            let header = RequestHeader::decode_after(&RequestHeader::default(), frame).unwrap();
            let body = match Request::has_body(&header.command) {
                Some(true) => frames.next().await.unwrap().unwrap().to_vec(),
                _ => Vec::new(),
            };
            let request = Request::decode(&header.command, &body).unwrap().unwrap();

            self.transcript.record_request(&request);
            if matches!(request, Request::Rotate(_))
                && self.stops_during_rotation
                && self.rotation_responses.is_empty()
            {
                return;
            }

            let (error, mut body) = self.answer(&header.command, &request);
            let header = ResponseHeader {
                error: error.to_owned(),
                seq: header.seq,
            };
            if matches!(request, Request::Query(_)) {
                body = self.ping_records(&header);
            }
            writer.write_all(&[encode(&header), body].concat()).await.unwrap();
        }
    }

    /// Handles one request. Returns the response's error string and its encoded body.
    fn answer(&mut self, command: &str, request: &Request) -> (&'static str, Vec<u8>) {
        let body = match request {
            Request::Handshake(_) | Request::Auth(_) | Request::Query(_) => Vec::new(),
            Request::Join(_) => encode(&JoinResponse::default()),
            Request::OwnKeys(_) => encode(&OwnKeysResponse {
                keys: self.own_keys.clone(),
            }),
            Request::Stats => encode(&self.stats),
            Request::Members | Request::MembersFiltered(_) => encode(&MembersResponse {
                members: self.members.clone(),
            }),
            Request::MembersLong(_) => encode(&MembersLongResponse {
                members: self.members.clone(),
                reports: self.members.iter().map(|member| self.report_of(member)).collect(),
                sites: Vec::new(),
            }),
            Request::Hosts(_) => encode(&self.hosts),
            Request::ListKeys | Request::InstallKey(_) | Request::UseKey(_) | Request::RemoveKey(_) => {
                if !matches!(request, Request::ListKeys) {
                    self.changes.push(command.to_owned());
                }
                if self.keys.num_resp - self.keys.num_err < self.keys.num_nodes {
                    return ("not all members have confirmed", encode(&self.keys));
                }
                encode(&self.keys)
            }
            Request::Rotate(RotateRequest {
                action: RotateAction::Grants | RotateAction::Inspect,
                ..
            }) => encode(&self.rotation_state),
            Request::Rotate(request) => {
                if matches!(request.action, RotateAction::Start | RotateAction::Use) {
                    self.start_request = request.clone();
                }
                if request.action == RotateAction::Finish {
                    self.members.append(&mut self.late_members);
                }
                self.changes.push(format!("{:?}", request.action));
                encode(&self.rotation_responses.pop_front().expect("a scripted answer"))
            }
            Request::RotateWithout(request) => {
                self.changes
                    .push(format!("{} {}", request.step, request.members.join(" ")));
                encode(&RotateWithoutResponse {
                    texts: self.hosts.tokens.clone(),
                })
            }
            _ => panic!("unexpected request {command}"),
        };
        ("", body)
    }

    /// An ack from each live member that is not silent, and then the end of the query.
    fn ping_records(&self, header: &ResponseHeader) -> Vec<u8> {
        let mut bytes = Vec::new();
        for member in &self.members {
            if member.status == "alive" && !self.silent.contains(&member.name.as_str()) {
                bytes.extend(encode(header));
                bytes.extend(encode(&QueryRecord {
                    from: member.name.clone(),
                    payload: Vec::new(),
                    r#type: QueryRecordKind::Ack,
                }));
            }
        }
        bytes.extend(encode(header));
        bytes.extend(encode(&QueryRecord::default()));
        bytes
    }

    fn report_of(&self, member: &Member) -> MemberReport {
        let loses_keys = self.without_storage.contains(&member.name.as_str());
        MemberReport {
            keys: if loses_keys { "no-storage" } else { "kept" }.to_owned(),
            ..MemberReport::default()
        }
    }
}

pub fn member(name: &str, status: &str) -> Member {
    Member {
        name: name.to_owned(),
        status: status.to_owned(),
        ..Member::default()
    }
}

/// The response to a key listing in a cluster of two members that both have these keys.
pub fn listing(keys: &[&str]) -> KeyResponse {
    KeyResponse {
        keys: Some(keys.iter().map(|key| ((*key).to_owned().into(), 2)).collect()),
        num_nodes: 2,
        num_resp: 2,
        ..KeyResponse::default()
    }
}

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(value, &mut bytes).unwrap();
    bytes
}

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);
