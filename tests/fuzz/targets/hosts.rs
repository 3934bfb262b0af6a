//! What hosts tell each other about themselves and their keys: reports, the steps of a rotation, recovery tokens, and
//! the file `known-hosts`.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use fyrd_agent::daemon::parse_report;
use fyrd_agent::rpc::types::MemberReport;
use fyrd_core::endpoint::{Config, Endpoint, Link, Output};
use fyrd_core::envelope::Envelope;
use fyrd_core::node::{CommandId, Effect, NodeConfig};
use fyrd_core::rotation::{self, Job};
use fyrd_core::serf::keyring::KeyBytes;
use fyrd_core::serf::{Answer, Command, PING_QUERY, Packet, QueryParams, QueryUpdateKind};
use fyrd_core::time::Time;
use fyrd_core::wire::ext::Request;
use fyrd_core::wire::{Message, Query, QueryResponse, SerfMessage};
use fyrd_keys::{Fingerprint, HostKey, Key, Keyring, KnownHosts, file};
use fyrd_runtime::driver::{Driver, DriverConfig, Handle, Sockets};
use fyrd_runtime::host_keys::{HostKeys, Identity, recovery_token};

use super::node::local;
use super::{encoded, steps};

const OLD_KEY: &str = "AAECAwQFBgcICQoLDA0ODw==";

/// The answer of a member to the question for its report.
pub fn report(input: &[u8]) {
    let mut endpoint = endpoint();
    let question = QueryParams {
        name: PING_QUERY.to_owned(),
        payload: Request::Report.encode(),
        ..QueryParams::default()
    };
    endpoint.handle_command(Time::ZERO, CommandId(1), Command::Query(question));
    let (ltime, id) = first(&mut endpoint, |effect| match effect {
        Effect::Answer {
            answer: Answer::QueryStarted { ltime, id, .. },
            ..
        } => Some((ltime, id)),
        _ => None,
    })
    .expect("the query starts");
    let response = QueryResponse {
        ltime,
        id,
        from: "peer",
        payload: input,
        ..QueryResponse::default()
    };
    deliver(&mut endpoint, &SerfMessage::QueryResponse(response));
    let payload = first(&mut endpoint, |effect| match effect {
        Effect::QueryUpdate(update) => match update.kind {
            QueryUpdateKind::Response { payload, .. } => Some(payload),
            _ => None,
        },
        _ => None,
    });
    let Some(payload) = payload else {
        return assert!(input.len() > 512, "a short report is lost");
    };
    let mut report = MemberReport::default();
    parse_report(&payload, &mut report);
    // A report becomes a row of a table. An invalid byte is shown as a character of three bytes.
    for text in [&report.version, &report.config] {
        assert!(text.len() <= 3 * 256 && !text.contains([' ', '\n']), "{text:?}");
    }
}

/// Questions of a rotation's leader. The opcode of a step chooses whether its content is the whole question, or is
/// sealed with the right keys. Only a sealed step may change the keyring.
pub fn rotation(input: &[u8]) {
    let (mut follower, mut new_key) = (Follower::new(), None);
    for (opcode, content) in steps(input).take(16) {
        let question = match opcode % 4 {
            0 => content.to_vec(),
            1 => {
                let challenge = follower.ask(b"rotate?").expect("a challenge");
                new_key = std::str::from_utf8(content)
                    .ok()
                    .and_then(|text| Key::parse(text).ok())
                    .or(new_key);
                let context = context("key", "install", &challenge);
                let sealed = follower.leader.seal(&follower.own.id(), &context, content);
                [b"rotate=", &sealed.expect("random numbers")[..]].concat()
            }
            step => {
                let Some(key) = new_key.clone() else { continue };
                let (challenge, mut order) = ([opcode; 16], content.to_vec());
                let step = match step {
                    _ if opcode >= 128 => "control",
                    2 => "use",
                    _ => "remove",
                };
                Keyring::new(key).seal_datagram(&[0; 12], &context("order", step, &challenge), &mut order);
                [b"rotate!", &challenge[..], &order].concat()
            }
        };
        let before = follower.keys();
        let answer = follower.ask(&question).unwrap_or_default();
        assert!(answer.len() < 1024, "the answer fits no datagram");
        let after = follower.keys();
        assert!(
            opcode % 4 != 0 || before == after,
            "a question without a key has changed the keyring"
        );
        assert!(
            opcode % 4 != 1 || before[0] == after[0],
            "a new key is in use at once"
        );
    }
}

/// A recovery token. The first byte chooses whether the rest is the text itself, gets the right checksum, or is sealed
/// by a known host. Only a sealed token may change the keyring.
pub fn token(input: &[u8]) {
    let Some((&mode, rest)) = input.split_first() else {
        return;
    };
    let armour = |body: &[u8]| {
        let bytes = [&crc32fast::hash(body).to_be_bytes()[..], body].concat();
        format!(
            "-----BEGIN FYRD KEY-----\n{}\n-----END FYRD KEY-----",
            BASE64_STANDARD_NO_PAD.encode(bytes)
        )
    };
    Host::run(async |host| {
        let text = match mode % 3 {
            0 => String::from_utf8_lossy(rest).into_owned(),
            1 => armour(rest),
            _ => armour(
                &[
                    b"leader\0self\0",
                    &host.seal(&context("away", "install", b""), rest)[..],
                ]
                .concat(),
            ),
        };
        let before = host.keys().await;
        match recovery_token::open(&host.hosts, &host.driver, &text).await {
            Ok(_) => {
                assert!(
                    mode % 3 == 2 && recovery_token::contains_token(&text),
                    "a token without a key is accepted"
                );
                assert_eq!(host.keys().await.len(), 1, "an old key is left");
            }
            Err(_) => assert_eq!(
                host.keys().await,
                before,
                "a rejected token has changed the keyring"
            ),
        }
    });
}

/// The file with the keys of other hosts. Saving it loses no host.
pub fn known_hosts(input: &[u8]) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("known-hosts");
    std::fs::write(&path, input).expect("a file");
    let known = match KnownHosts::load(&path) {
        Ok(known) => known,
        Err(error) => return assert!(error.to_string().contains("known-hosts"), "{error}"),
    };
    known.save(&path).expect("the list can be saved");
    let again = KnownHosts::load(&path).expect("a saved list can be read");
    assert!(again.iter().eq(known.iter()), "{known:?}, then {again:?}");
}

fn endpoint() -> Endpoint {
    let node = NodeConfig::new("self", ([10, 0, 0, 1], 7946).into(), local(), 7);
    Endpoint::new(Config::new(node), Time::ZERO).expect("a right configuration")
}

fn deliver(endpoint: &mut Endpoint, message: &SerfMessage<'_>) {
    let inner = encoded(|out| message.encode(out));
    let mut bytes = encoded(|out| Message::User(&inner).encode(out));
    endpoint.handle_datagram(Time::ZERO, Link::Gossip, ([10, 0, 0, 2], 7946).into(), &mut bytes);
}

/// Drains the endpoint. Returns the first effect that `pick` accepts.
fn first<T>(endpoint: &mut Endpoint, pick: impl Fn(Effect) -> Option<T>) -> Option<T> {
    let outputs: Vec<Output> = std::iter::from_fn(|| endpoint.poll(|| Ok([0; 12]))).collect();
    outputs.into_iter().find_map(|output| match output {
        Output::Node(effect) => pick(effect),
        _ => None,
    })
}

/// An endpoint that manages its keys, and trusts the host key of `leader`.
struct Follower {
    endpoint: Endpoint,
    own: HostKey,
    leader: HostKey,
    asked: u32,
}

impl Follower {
    fn new() -> Follower {
        let directory = tempfile::tempdir().expect("a directory");
        let pair = |name| HostKey::open(&directory.path().join(name)).expect("a host key");
        let node = NodeConfig::new("self", ([10, 0, 0, 1], 7946).into(), local(), 7);
        let config = Config::new(node).with_keyring(Keyring::new(Key::parse(OLD_KEY).expect("a key")));
        Follower {
            endpoint: Endpoint::new(config.with_key_management(), Time::ZERO).expect("a right configuration"),
            own: pair("own"),
            leader: pair("leader"),
            asked: 0,
        }
    }

    /// Sends a request, and returns the answer if there is one.
    fn ask(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        self.asked += 1;
        let query = SerfMessage::Query(Query {
            ltime: self.asked.into(),
            id: self.asked,
            addr: &[10, 0, 0, 2],
            port: 7946,
            source_node: "leader",
            name: PING_QUERY,
            payload,
            ..Query::default()
        });
        let message = encoded(|out| query.encode(out));
        let plain = encoded(|out| Message::User(&message).encode(out));
        let mut envelope = Envelope::new(self.endpoint.keyring().cloned(), Vec::new(), false);
        let datagram = envelope.close_datagram(|| Ok([0; 12]), &plain, false);
        let mut bytes = datagram.expect("there is a nonce").to_vec();
        let from = ([10, 0, 0, 2], 7946).into();
        self.endpoint
            .handle_datagram(Time::ZERO, Link::Gossip, from, &mut bytes);

        let mut answer = None;
        loop {
            let output = self.endpoint.poll_filtered(
                || Ok([self.asked as u8; 12]),
                |packet| {
                    if let Packet::Send { plain, .. } = &packet
                        && let Ok(SerfMessage::QueryResponse(response)) = SerfMessage::decode(&plain[1..])
                    {
                        answer = Some(response.payload.to_vec());
                    }
                    Some(packet)
                },
            );
            let input = match output {
                None => return answer,
                Some(Output::Keys(rotation::Output::Save { .. })) => rotation::Input::Saved(Ok(())),
                Some(Output::Keys(rotation::Output::CheckStorage)) => {
                    rotation::Input::Storage(fyrd_core::serf::keyring::Storage::Durable)
                }
                Some(Output::Keys(rotation::Output::Job { id, job })) => {
                    let result = match job {
                        Job::Open { context, sealed, .. } => {
                            self.own.open_sealed(&self.leader.id(), &context, &sealed)
                        }
                        _ => Some(Default::default()),
                    };
                    let result = result
                        .map(KeyBytes)
                        .ok_or_else(|| "not from the leader".to_owned());
                    rotation::Input::JobDone { id, result }
                }
                Some(_) => continue,
            };
            self.endpoint.handle_keys(Time::ZERO, input);
        }
    }

    fn keys(&self) -> Vec<Fingerprint> {
        let ring = self.endpoint.keyring().expect("it encrypts");
        ring.keys().map(Key::fingerprint).collect()
    }
}

/// The associated data of a sealed message from `leader` to `self` (docs/internals/protocol.md#a-key-for-chosen-hosts).
fn context(kind: &str, step: &str, challenge: &[u8]) -> Vec<u8> {
    let mut bytes = b"fyrd rotation\0".to_vec();
    for part in [kind, "", step, "leader", "self"]
        .map(str::as_bytes)
        .into_iter()
        .chain([challenge])
    {
        bytes.extend((part.len() as u64).to_be_bytes());
        bytes.extend(part);
    }
    bytes
}

/// A running agent with a keyring file, which knows the host key of `leader`.
struct Host {
    driver: Handle,
    hosts: Arc<HostKeys>,
    leader: HostKey,
}

impl Host {
    fn run(test: impl AsyncFnOnce(&Host)) {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("keyring");
        let ring = Keyring::new(Key::parse(OLD_KEY).expect("a key"));
        file::save(&path, &ring).expect("a keyring file");
        let leader = HostKey::open(&directory.path().join("leader")).expect("a host key");
        let line = format!("2026-01-01 {} leader\n", leader.id());
        std::fs::write(KnownHosts::path(&path), line).expect("a file");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let sockets = Sockets::bind(SocketAddr::from(([127, 0, 0, 1], 0)))
                .await
                .expect("a free port");
            let node = NodeConfig::new("self", sockets.local_addr(), local(), 7);
            let mut config = DriverConfig {
                keyring_file: Some(path.clone()),
                ..DriverConfig::new(Config::new(node).with_keyring(ring))
            };
            let (running, driver) = Driver::new(sockets, &mut config).expect("a right configuration");
            let identity = Identity {
                name: "self",
                label: "",
                has_foreign_snapshot: false,
                former_names: &[],
            };
            let hosts = HostKeys::open(
                &fyrd_runtime::keys::HostKeyFiles::beside(&path),
                identity,
                &driver,
            )
            .expect("a host key");
            let host = Host {
                driver,
                hosts,
                leader,
            };
            tokio::join!(running.run(), async {
                test(&host).await;
                host.driver.stop().await;
            });
        });
    }

    fn seal(&self, context: &[u8], message: &[u8]) -> Vec<u8> {
        self.leader
            .seal(&self.hosts.own(), context, message)
            .expect("random numbers")
    }

    /// The keys of the agent, the primary one first.
    async fn keys(&self) -> Vec<Fingerprint> {
        let keys = self
            .driver
            .change_or_list_local_keys(None)
            .await
            .expect("the agent runs");
        keys.expect("it encrypts")
            .iter()
            .map(|key| key.fingerprint)
            .collect()
    }
}
