//! The test cluster: the subject, two permanent peers, and transient members.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fyrd_agent::rpc::client::{Client, ClientError};
use fyrd_agent::rpc::types::{EventRequest, QueryRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::NamedTempFile;
use tokio::runtime::Runtime;

use super::history::{History, Observation};
use super::observations::statuses;
use super::observer::Observer;
use super::subject::{SUBJECT, Subject, handler, read_handled};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, signal};

/// How long a restarted node may take to rejoin, on a busy machine.
pub const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Push/pulls are so rare that the node must rejoin by itself. Gossip must then reach all members, which needs more
/// retransmissions than `local` has.
const PROFILE: &str = r#"base = "local"
push_pull_interval = "60s"
retransmit_mult = 6"#;

/// An RPC request to the subject. The last one before a kill may not finish.
#[derive(Clone, Copy, Debug)]
pub enum Request {
    None,
    Event,
    Query,
    Tags,
}

/// The subject and its peers.
pub struct Cluster {
    rng: StdRng,
    pub runtime: Runtime,
    pub observer: Observer,
    pub subject: Subject,
    pub client: Option<Client>,
    pub peers: Vec<(Agent, Client)>,
    /// The current transient member, which will leave or fail.
    pub transient: Option<Agent>,
    pub gone: Vec<Agent>,
    /// The profile of the Fyrd members.
    profile: NamedTempFile,
    pub history: History,
    names: usize,
}

impl Cluster {
    /// Starts two peers, the second of this kind, and the subject, and waits until they see each other.
    pub fn new(second_peer: Kind, seed: u64) -> Cluster {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let mut profile = tempfile::Builder::new()
            .suffix(".toml")
            .tempfile()
            .expect("a file");
        writeln!(profile, "{PROFILE}").expect("a profile");
        let profile_flag = format!("-profile={}", profile.path().display());

        let first = peer(Kind::Fyrd, "peer1").arg(&profile_flag).start();
        let second = match second_peer {
            Kind::Fyrd => peer(Kind::Fyrd, "peer2").arg(&profile_flag),
            Kind::Serf => peer(Kind::Serf, "peer2").arg("-profile=local"),
            Kind::Windows => unreachable!("wine keeps no pace with kills"),
        };
        let second = second.join(&first).start();
        let peers = [first, second].map(|agent| {
            let address = format!("127.0.0.1:{}", agent.rpc_port());
            let client = runtime
                .block_on(Client::connect(&address, None))
                .expect("its RPC");
            (agent, client)
        });

        let mut cluster = Cluster {
            rng: StdRng::seed_from_u64(seed),
            observer: Observer::new(KEY_32),
            subject: Subject::new(KEY_32, &["-tag=role=subject", &profile_flag]),
            client: None,
            peers: peers.into(),
            transient: None,
            gone: Vec::new(),
            profile,
            history: History::default(),
            names: 0,
            runtime,
        };

        let join = format!("-join={}", cluster.peers[0].0.address());
        cluster.subject.spawn(&[join]);
        cluster.client = Some(cluster.subject.client(&cluster.runtime));
        cluster.wait_for_convergence(REJOIN_TIMEOUT);
        cluster
    }

    /// Records an observation for the subject's current run.
    pub fn note(&mut self, observation: Observation) {
        let run = self.subject.run();
        self.history.facts.push((run, observation));
    }

    /// Runs one round: random activity, a kill, events that the subject misses, and a restart.
    pub fn round(&mut self, round: usize) {
        self.churn_members(round);
        for _ in 0..self.rng.random_range(0..4) {
            self.random_activity();
        }

        // The kill comes at a random point.
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..120)));
        if self.rng.random_bool(0.6) {
            self.wait_until_stored();
        }
        let last = [Request::None, Request::Event, Request::Query, Request::Tags];
        let last = last[self.rng.random_range(0..last.len())];
        self.send_request(last);
        self.observe_and_kill();
        self.record_snapshot();

        let missed = self.rng.random_range(0..4);
        if missed == 0 && self.rng.random_bool(0.3) {
            self.kill_during_startup();
        }
        self.send_missed_events(missed);

        let join = self.rng.random_bool(0.25);
        let suspend_peers = !join && self.rng.random_bool(0.5);
        self.restart(join, suspend_peers);
        self.wait_for_convergence(REJOIN_TIMEOUT);
        self.wait_for_missed_events(missed > 0, REJOIN_TIMEOUT);
    }

    /// A name that was not used before.
    pub fn name(&mut self, what: &str) -> String {
        self.names += 1;
        format!("{what}{}", self.names)
    }

    /// An event or query by the subject or a peer, or new tags.
    fn random_activity(&mut self) {
        match self.rng.random_range(0..5) {
            0 => self.send_request(Request::Event),
            1 => self.send_request(Request::Query),
            2 => self.send_request(Request::Tags),
            3 => {
                let name = self.name("theirs");
                let peer = self.rng.random_range(0..2);
                let asked = self.runtime.block_on(self.peers[peer].1.query(query(&name)));
                asked.expect("a query");
            }
            _ => {
                let peer = self.rng.random_range(0..2);
                self.send_event_from_peer(peer);
            }
        }
    }

    /// A peer fires an event. Returns its name.
    pub fn send_event_from_peer(&mut self, peer: usize) -> String {
        let name = self.name("theirs");
        let fired = self.runtime.block_on(self.peers[peer].1.event(event(&name)));
        fired.expect("an event");
        name
    }

    /// Sends the subject a request, and waits at most a moment for the answer.
    pub fn send_request(&mut self, request: Request) {
        // The name identifies the run that sent it.
        let name = format!("own{}-", self.subject.run());
        let name = self.name(&name);
        let max_wait = Duration::from_millis(self.rng.random_range(1..30));

        let client = self.client.as_mut().expect("it runs");
        let response = async {
            match request {
                Request::None => Ok(()),
                Request::Event => client.event(event(&name)).await,
                Request::Query => client.query(query(&name)).await.map(drop),
                Request::Tags => {
                    let tags = BTreeMap::from([("name".to_owned(), name)]);
                    client.tags(tags, Vec::new()).await
                }
            }
        };

        let result: Result<Result<(), ClientError>, _> = self
            .runtime
            .block_on(async { tokio::time::timeout(max_wait, response).await });
        if let Ok(result) = result {
            result.expect("what it was told to say");
        } else {
            // A late answer would be taken for that of the next request.
            self.client = Some(self.subject.client(&self.runtime));
        }
    }

    /// Starts a member, or has one leave or fail.
    fn churn_members(&mut self, round: usize) {
        if !round.is_multiple_of(6) {
            return;
        }
        match self.transient.take() {
            None => {
                let name = self.name("passing");
                let seed = &self.peers[0].0;
                let profile = format!("-profile={}", self.profile.path().display());
                self.transient = Some(peer(Kind::Fyrd, &name).arg(profile).join(seed).start());
            }
            Some(mut agent) => {
                if self.rng.random_bool(0.5) {
                    agent.kill();
                } else {
                    agent.signal("INT");
                }
                self.gone.push(agent);
            }
        }
    }

    /// Starts the subject, and kills it at once.
    fn kill_during_startup(&mut self) {
        self.subject.spawn(&[]);
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..120)));
        self.subject.kill();
        self.record_snapshot();
    }

    /// A peer fires events while the subject is down. They come from one peer, so their order is known.
    pub fn send_missed_events(&mut self, count: usize) {
        // With `local`, Serf's gossip can miss a member.
        let peer = match self.peers[1].0.kind() {
            Kind::Fyrd => self.rng.random_range(0..2),
            Kind::Serf | Kind::Windows => 0,
        };
        let names: Vec<String> = (0..count).map(|_| self.send_event_from_peer(peer)).collect();
        if names.is_empty() {
            return;
        }

        // The subject may ask any peer, so all must know all events. Gossip sends the newest first, so a peer
        // that knows the newest need not know the others.
        let peers = self.peers.iter().map(|(peer, _)| peer);
        for peer in peers.chain(&self.transient) {
            eventually("all know what it has missed", TIMEOUT, || {
                let handled = read_handled(&handler_log_path(peer), |_| None);
                match names
                    .iter()
                    .find(|name| !handled.iter().any(|handled| handled.name == **name))
                {
                    None => Ok(()),
                    Some(name) => Err(format!("{} has not heard of {name}", peer.name())),
                }
            });
        }
        self.note(Observation::Missed { names });
    }

    /// Restarts the subject. With `suspend_peers`, its peers are suspended meanwhile, so its state can only come from
    /// the snapshot.
    pub fn restart(&mut self, join: bool, suspend_peers: bool) {
        let seed = self.peers[self.rng.random_range(0..2)].0.address();
        let more = join.then(|| format!("-join={seed}"));
        let signals = |name| {
            for (peer, _) in &self.peers {
                signal(peer.pid(), name);
            }
        };

        if suspend_peers {
            signals("STOP");
        }
        self.subject.spawn(&Vec::from_iter(more));
        let state = self.subject.wait_for_state(&self.observer);
        let mut client = self.subject.client(&self.runtime);
        let members = statuses(self.runtime.block_on(client.members()));
        if suspend_peers {
            signals("CONT");
        }

        self.client = Some(client);
        self.note(Observation::Started {
            clocks: state.clocks(SUBJECT),
            members,
        });
    }
}

fn builder(kind: Kind, name: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name).key(Some(KEY_32))
}

/// A peer that writes what it handles into a file beside its log.
fn peer(kind: Kind, name: &str) -> AgentBuilder {
    // Agents run in a directory of their own.
    builder(kind, name).arg(format!(
        "-event-handler=user,query={}",
        handler(Path::new("handled"))
    ))
}

/// The file to which the handler of a [`peer`] writes.
pub fn handler_log_path(peer: &Agent) -> PathBuf {
    peer.file("handled")
}

pub fn event(name: &str) -> EventRequest {
    EventRequest {
        name: name.to_owned(),
        payload: name.as_bytes().to_vec(),
        coalesce: false,
    }
}

fn query(name: &str) -> QueryRequest {
    QueryRequest {
        name: name.to_owned(),
        request_ack: true,
        timeout: 1_000_000_000,
        ..QueryRequest::default()
    }
}
