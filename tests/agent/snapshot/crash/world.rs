//! The subject, its peers, and members that come and go.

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

use super::history::{Fact, History};
use super::observer::Observer;
use super::sight::statuses;
use super::subject::{SUBJECT, Subject, handler, read_handled};
use crate::support::{Agent, KEY_32, Kind, Plan, TIMEOUT, eventually, signal};

/// A restarted node meets its peers again within this time, on a busy machine.
pub const REJOIN: Duration = Duration::from_secs(30);

/// Peers reconnect so seldom that a node must come back by itself. So gossip has to reach all members, and
/// `local` sends too few copies for that.
const PROFILE: &str = r#"base = "local"
push_pull_interval = "60s"
retransmit_mult = 6"#;

/// The last request to the subject before it is killed, which may not finish.
#[derive(Clone, Copy, Debug)]
pub enum LastWord {
    None,
    Event,
    Query,
    Tags,
}

/// The subject and its peers.
pub struct World {
    rng: StdRng,
    pub runtime: Runtime,
    pub observer: Observer,
    pub subject: Subject,
    pub client: Option<Client>,
    pub peers: Vec<(Agent, Client)>,
    /// Members that come and go.
    pub passing: Option<Agent>,
    pub gone: Vec<Agent>,
    /// The profile of the members that are no Serf.
    profile: NamedTempFile,
    pub history: History,
    names: usize,
}

impl World {
    /// Starts two peers, the second of this kind, and the subject, and waits until they see each other.
    pub fn new(second_peer: Kind, seed: u64) -> World {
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
        let mut world = World {
            rng: StdRng::seed_from_u64(seed),
            observer: Observer::new(KEY_32),
            subject: Subject::new(KEY_32, &["-tag=role=subject", &profile_flag]),
            client: None,
            peers: peers.into(),
            passing: None,
            gone: Vec::new(),
            profile,
            history: History::default(),
            names: 0,
            runtime,
        };
        let join = format!("-join={}", world.peers[0].0.address());
        world.subject.spawn(&[join]);
        world.client = Some(world.subject.client(&world.runtime));
        world.meet(REJOIN);
        world
    }

    /// Records an observation in the present life.
    pub fn note(&mut self, fact: Fact) {
        let life = self.subject.life();
        self.history.facts.push((life, fact));
    }

    /// Some work, a kill, some more work, and a restart.
    pub fn round(&mut self, round: usize) {
        self.others_come_and_go(round);
        for _ in 0..self.rng.random_range(0..4) {
            self.some_work();
        }
        // The kill comes at a random point.
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..120)));
        if self.rng.random_bool(0.6) {
            self.settle();
        }
        let last = [LastWord::None, LastWord::Event, LastWord::Query, LastWord::Tags];
        let last = last[self.rng.random_range(0..last.len())];
        self.last_word(last);
        self.look_and_kill();
        self.autopsy();
        let missed = self.rng.random_range(0..4);
        if missed == 0 && self.rng.random_bool(0.3) {
            self.stillborn();
        }
        self.miss(missed);
        let join = self.rng.random_bool(0.25);
        let quiet = !join && self.rng.random_bool(0.5);
        self.restart(join, quiet);
        self.meet(REJOIN);
        self.hear(missed > 0, REJOIN);
    }

    /// A name that was not used before.
    fn name(&mut self, what: &str) -> String {
        self.names += 1;
        format!("{what}{}", self.names)
    }

    /// An event or query by the subject or a peer, or new tags.
    fn some_work(&mut self) {
        match self.rng.random_range(0..5) {
            0 => self.last_word(LastWord::Event),
            1 => self.last_word(LastWord::Query),
            2 => self.last_word(LastWord::Tags),
            3 => {
                let (name, peer) = (self.name("theirs"), self.rng.random_range(0..2));
                let asked = self.runtime.block_on(self.peers[peer].1.query(query(&name)));
                asked.expect("a query");
            }
            _ => {
                let peer = self.rng.random_range(0..2);
                self.peer_fires(peer);
            }
        }
    }

    /// A peer fires an event. Returns its name.
    pub fn peer_fires(&mut self, peer: usize) -> String {
        let name = self.name("theirs");
        let fired = self.runtime.block_on(self.peers[peer].1.event(event(&name)));
        fired.expect("an event");
        name
    }

    /// Sends the subject a request, and waits at most a moment for the answer.
    pub fn last_word(&mut self, word: LastWord) {
        // The name tells which life has sent it.
        let name = format!("own{}-", self.subject.life());
        let name = self.name(&name);
        let max_wait = Duration::from_millis(self.rng.random_range(1..30));
        let client = self.client.as_mut().expect("it runs");
        let saying = async {
            match word {
                LastWord::None => Ok(()),
                LastWord::Event => client.event(event(&name)).await,
                LastWord::Query => client.query(query(&name)).await.map(drop),
                LastWord::Tags => {
                    let tags = BTreeMap::from([("name".to_owned(), name)]);
                    client.tags(tags, Vec::new()).await
                }
            }
        };
        let said: Result<Result<(), ClientError>, _> = self
            .runtime
            .block_on(async { tokio::time::timeout(max_wait, saying).await });
        if let Ok(said) = said {
            said.expect("what it was told to say");
        } else {
            // A late answer would be taken for that of the next request.
            self.client = Some(self.subject.client(&self.runtime));
        }
    }

    /// Starts a member, or has one leave or fail.
    fn others_come_and_go(&mut self, round: usize) {
        if !round.is_multiple_of(6) {
            return;
        }
        match self.passing.take() {
            None => {
                let name = self.name("passing");
                let seed = &self.peers[0].0;
                let profile = format!("-profile={}", self.profile.path().display());
                self.passing = Some(peer(Kind::Fyrd, &name).arg(profile).join(seed).start());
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
    fn stillborn(&mut self) {
        self.subject.spawn(&[]);
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..120)));
        self.subject.kill();
        self.autopsy();
    }

    /// A peer fires events while the subject is down. They come from one peer, so their order is known.
    pub fn miss(&mut self, count: usize) {
        // With `local`, Serf's gossip can miss a member.
        let peer = match self.peers[1].0.kind() {
            Kind::Fyrd => self.rng.random_range(0..2),
            Kind::Serf | Kind::Windows => 0,
        };
        let names: Vec<String> = (0..count).map(|_| self.peer_fires(peer)).collect();
        if names.is_empty() {
            return;
        }
        // The subject may ask any peer, so all must know all events. Gossip sends the newest first, so a peer
        // that knows the newest need not know the others.
        let peers = self.peers.iter().map(|(peer, _)| peer);
        for peer in peers.chain(&self.passing) {
            eventually("all know what it has missed", TIMEOUT, || {
                let handled = read_handled(&handled_by(peer), |_| None);
                match names
                    .iter()
                    .find(|name| !handled.iter().any(|handled| handled.name == **name))
                {
                    None => Ok(()),
                    Some(name) => Err(format!("{} has not heard of {name}", peer.name())),
                }
            });
        }
        self.note(Fact::Missed { names });
    }

    /// Starts the subject again. While its peers are stopped, it can know things only from its snapshot.
    pub fn restart(&mut self, join: bool, quiet: bool) {
        let seed = self.peers[self.rng.random_range(0..2)].0.address();
        let more = join.then(|| format!("-join={seed}"));
        let signals = |name| {
            for (peer, _) in &self.peers {
                signal(peer.pid(), name);
            }
        };
        if quiet {
            signals("STOP");
        }
        self.subject.spawn(&Vec::from_iter(more));
        let sight = self.subject.first_sight(&self.observer);
        let mut client = self.subject.client(&self.runtime);
        let members = statuses(self.runtime.block_on(client.members()));
        if quiet {
            signals("CONT");
        }
        self.client = Some(client);
        self.note(Fact::Began {
            clocks: sight.clocks(SUBJECT),
            members,
        });
    }
}

fn plan(kind: Kind, name: &str) -> Plan {
    Plan::new(kind, name).key(Some(KEY_32))
}

/// A peer that writes what it handles into a file beside its log.
fn peer(kind: Kind, name: &str) -> Plan {
    // Agents run in a folder of their own.
    plan(kind, name).arg(format!(
        "-event-handler=user,query={}",
        handler(Path::new("handled"))
    ))
}

/// The file of [`peer`].
pub fn handled_by(peer: &Agent) -> PathBuf {
    peer.file("handled")
}

fn event(name: &str) -> EventRequest {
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
