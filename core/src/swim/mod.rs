//! The SWIM layer finds out which members are alive, by probes, suspicions, gossip and push/pulls.
//!
//! This is SWIM (Das, Gupta and Motivala, 2002) with Lifeguard's extensions (Dadgar, Phillips and Currey, 2018), wire
//! compatible with memberlist. `Swim` dispatches each message and each timer to one of these modules:
//!
//! | module | responsibility |
//! | --- | --- |
//! | `path` | how a packet reaches a member: gateways (relays for NAT), tunnels, site-local addresses |
//! | `detector` | dispatches inputs to the modules below, which know members by their announced address |
//! | `members` | the member list, and what each member has announced |
//! | `liveness`, `view` | how alive, suspect and dead messages change the list, and what is broadcast |
//! | `probe` | which member is probed, and what its answer or silence means |
//! | `sites` | which members are neighbours at one site, and get faster failure detection |
//! | `suspects` | how long a suspect has to refute, and whether its host refuses connections |
//! | `reach` | whether a member can be reached: at a new address, after a failure, after a partition |
//! | `gossip` | which messages go into a packet, when, and to which members; which members have missed updates |
//! | `exchange` | how this node and a peer exchange states, at a join or for repair |
//! | `local_health` | whether this node is isolated or slow |
//!
//! Each part owns its state. All parts get a `Context`: the time, the configuration, random numbers and
//! timers. Packets and notifications leave through `delegate::Delegate`.
//!
//! | term | meaning |
//! | --- | --- |
//! | facts | what a member announces about itself: name, address, metadata and protocol versions |
//! | gone | dead or left; any other member is live |
//! | accusation | a suspect or dead message about a member |
//! | stream, exchange | a TCP connection; a request and its reply on one |
//! | gateway, guest | a relay, and a host behind NAT that members reach through a port of that relay |
//! | site | the hosts with the same site tag, such as a data centre; they suspect each other with a shorter timeout |
//! | withdrawn | no member reaches this node, so it neither probes, accuses nor refutes |

pub(crate) mod delegate;
mod detector;
mod exchange;
pub(crate) mod failure;
#[doc(hidden)]
pub mod formulas;
mod gossip;
mod liveness;
mod local_health;
mod machine;
pub mod measures;
#[doc(hidden)]
pub mod members;
pub(crate) mod path;
mod pending;
mod probe;
pub mod profile;
mod range_request;
mod reach;
pub(crate) mod sites;
mod suspects;
#[cfg(test)]
mod test_node;
mod timers;
mod view;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tracing::warn;

use crate::outbox::Outbox;
use crate::repeats::Repeats;
use crate::swim::delegate::Delegate;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::local_health::slowness::HostLag;
use crate::swim::measures::SwimMeasures;
use crate::swim::members::pool::FactsPool;
use crate::swim::members::{Facts, Members};
use crate::swim::path::guest::AnnouncedAddr;
use crate::swim::pending::{Exchange, PendingRequests};
use crate::swim::profile::Profile;
use crate::swim::timers::Timers;
use crate::time::Time;

#[doc(hidden)]
pub(crate) use exchange::joins::empty_state;
pub use gossip::{packet, queue};
pub(crate) use machine::Swim;
#[doc(hidden)]
pub use members::pool;
pub(crate) use path::local::Nearby;
#[doc(hidden)]
pub use suspects::outages::Outage;

/// The configuration of the SWIM layer.
#[derive(Clone, Debug)]
pub(crate) struct SwimConfig {
    /// The name, address, metadata and protocol versions that this node announces.
    pub facts: Facts,
    /// The port that the sockets are bound to. If a peer announces port 0, this port is used for it.
    pub bind_port: u16,
    /// The timing of the protocol.
    pub profile: Profile,
    /// The number of bytes that label and encryption add to each datagram.
    pub overhead: usize,
    /// True if datagrams are compressed.
    pub compress: bool,
    /// The incarnation with which this node starts. It is 1 for a new node, and higher than any that the node
    /// announced in earlier runs.
    pub incarnation: u32,
    /// The pool that deduplicates members' [`Facts`] among the nodes of this process.
    pub pool: FactsPool,
    /// The seed of all random numbers of the SWIM layer.
    pub seed: u64,
}

/// Counts the errors of peers, and limits the log lines about them.
#[derive(Debug, Default)]
struct PeerErrors {
    /// The number of refused messages.
    refused: u64,
    /// The number of push/pulls whose member list had invalid entries.
    lists_with_refused_nodes: u64,
    /// The number of times that each error has occurred.
    repeats: Repeats<PeerError>,
}

/// A datagram that tests one path to a member. It carries no incarnation or Lamport time, so it need not wait
/// until the snapshot is written.
#[derive(Debug)]
#[doc(hidden)]
pub struct PathTest {
    pub by: Egress,
    pub to: SocketAddr,
    pub plain: Vec<u8>,
}

/// How a datagram leaves this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Egress {
    /// Through a tunnel if one leads to the destination, otherwise by UDP.
    Any,
    /// By UDP from the gossip socket.
    Udp,
    /// By UDP from this local address.
    Source(IpAddr),
}

/// The state that all parts of the SWIM layer use. Each part gets it as a [`Context`].
#[derive(Debug)]
pub(crate) struct Shared {
    config: SwimConfig,
    rng: Xoshiro256PlusPlus,
    timers: Timers,
    pending_requests: PendingRequests,
    slowness: HostLag,
    peer_errors: PeerErrors,
    measures: SwimMeasures,
    /// The number of push/pulls that this node has started, by reason.
    syncs: BTreeMap<SyncReason, u64>,
    pub(crate) path_tests: Outbox<PathTest>,
    /// True once a send to another host has failed because the socket is bound to a loopback address. The
    /// driver has logged that, so warnings that would blame the network are omitted.
    pub(crate) is_confined_to_loopback: bool,
}

impl Shared {
    /// Makes the shared state for a node that has not started yet.
    pub fn new(config: SwimConfig) -> Shared {
        Shared {
            rng: Xoshiro256PlusPlus::seed_from_u64(config.seed),
            config,
            timers: Timers::default(),
            pending_requests: PendingRequests::default(),
            slowness: HostLag::default(),
            peer_errors: PeerErrors::default(),
            measures: SwimMeasures::default(),
            syncs: BTreeMap::new(),
            path_tests: Outbox::default(),
            is_confined_to_loopback: false,
        }
    }

    /// Makes the context for an input that arrives at `now`.
    pub fn at<'a>(&'a mut self, now: Time, delegate: &'a mut dyn Delegate) -> Context<'a> {
        Context {
            now,
            config: &self.config,
            rng: &mut self.rng,
            timers: &mut self.timers,
            pending_requests: &mut self.pending_requests,
            slowness: &mut self.slowness,
            peer_errors: &mut self.peer_errors,
            measures: &mut self.measures,
            syncs: &mut self.syncs,
            path_tests: &mut self.path_tests,
            is_confined_to_loopback: self.is_confined_to_loopback,
            delegate,
        }
    }

    /// Changes the address that this node announces.
    pub fn move_to(&mut self, (addr, port): AnnouncedAddr) {
        let facts = &mut self.config.facts;
        facts.addr = addr;
        facts.port = port;
    }

    /// The time at which [`Swim::handle_tick`] must be called.
    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.next()
    }

    /// The number of refused messages.
    pub fn refused(&self) -> u64 {
        self.peer_errors.refused
    }

    /// The local health score; 0 is healthy.
    pub fn health_score(&self) -> u32 {
        self.slowness.health_score()
    }

    /// See [`HostLag::is_overloaded`].
    pub(crate) fn is_overloaded(&self, now: Time, members: &Members) -> bool {
        self.slowness.is_overloaded(now, members)
    }

    /// Returns the telemetry counters since the last call, and resets them.
    pub fn take_measures(&mut self) -> SwimMeasures {
        std::mem::take(&mut self.measures)
    }

    /// The name and length of each internal table, for statistics.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let own = [
            ("swim timers", self.timers.len()),
            ("troubles", self.peer_errors.repeats.remembered()),
        ];
        own.into_iter().chain(self.pending_requests.lengths())
    }
}

/// The state that the parts of the SWIM layer share while they handle one input.
pub(crate) struct Context<'a> {
    now: Time,
    config: &'a SwimConfig,
    rng: &'a mut Xoshiro256PlusPlus,
    timers: &'a mut Timers,
    pending_requests: &'a mut PendingRequests,
    slowness: &'a mut HostLag,
    peer_errors: &'a mut PeerErrors,
    measures: &'a mut SwimMeasures,
    syncs: &'a mut BTreeMap<SyncReason, u64>,
    path_tests: &'a mut Outbox<PathTest>,
    is_confined_to_loopback: bool,
    /// The layer above SWIM. Packets are sent through it.
    delegate: &'a mut dyn Delegate,
}

impl Context<'_> {
    /// Returns true if this is the name of this node.
    fn is_me(&self, name: &str) -> bool {
        *self.config.facts.name == *name
    }

    /// Returns true if refused connections count as evidence of a failure. The profile can turn this off.
    fn refusals_are_evidence(&self) -> bool {
        !self.config.profile.evidence_pause.is_zero()
    }

    /// The time after which an ack of this member counts as late, based on its usual round-trip time.
    fn ack_timeout(&self, facts: &Facts) -> Duration {
        let late = self.slowness.late_ack_timeout(self, facts);
        late.unwrap_or(self.config.profile.probe_timeout)
    }

    /// Counts and logs a message that is refused. The peer gets no answer.
    fn refuse(&mut self, what: std::fmt::Arguments<'_>) {
        self.peer_errors.refused += 1;
        warn!(target: "memberlist", "Refused {what} ({} refused in total)", self.peer_errors.refused);
    }

    /// Counts an error that a peer has caused. Returns true if the error is worth another log line. All names of
    /// unknown nodes share one count, because a peer can invent such names.
    fn should_log(&mut self, members: &Members, error: PeerError, name: &str) -> bool {
        let is_known = members.find(name).is_some();
        self.peer_errors
            .repeats
            .again(error, if is_known { name } else { "" })
    }

    /// Pings a node, without gossip.
    fn ping(&mut self, to: &Facts, seq_no: u32) {
        let plain = encoded(|out| self.config.facts.ping(&to.name, seq_no).encode(out));
        self.delegate.send(to.socket(), plain, false);
    }

    /// Pings a suspect. The same packet tells the suspect of the suspicion, so that it can refute at once.
    fn ping_suspect(&mut self, to: &Facts, incarnation: u32, seq_no: u32) {
        let own = &self.config.facts;
        let mut packet = PacketBuilder::new(self.config.profile.udp_buffer_size, self.config.overhead);
        packet.push_base(|out| own.ping(&to.name, seq_no).encode(out));
        packet.push_base(|out| own.suspect(&to.name, incarnation).encode(out));
        self.send(to, packet.finish());
    }

    /// Pings the node `name` over TCP. A node with another name does not answer.
    fn ping_over_stream(&mut self, to: SocketAddr, name: &str, seq_no: u32, timeout: Duration) {
        let plain = encoded(|out| self.config.facts.ping(name, seq_no).encode(out));
        self.dial(Exchange::Ping(seq_no), to, plain, timeout);
    }

    /// Sends a message over a stream. The result comes to [`Swim::handle_exchange`].
    fn dial(&mut self, exchange: Exchange, to: SocketAddr, plain: Vec<u8>, timeout: Duration) {
        let expect_reply = !matches!(
            exchange,
            Exchange::UserMessage(_) | Exchange::PortCheck(_) | Exchange::FollowUp
        );
        let id = self.pending_requests.open_exchange(exchange);
        self.delegate.exchange(id, to, plain, expect_reply, timeout);
    }

    /// Queues a datagram to exactly this address, without translating it to the member's site-local one.
    fn test_path(&mut self, by: Egress, to: SocketAddr, plain: Vec<u8>) {
        self.path_tests.push_back(PathTest { by, to, plain });
    }

    /// Sends a datagram of gossip to a member, with a checksum if the member understands it.
    fn send(&mut self, to: &Facts, plain: Vec<u8>) {
        self.delegate.send(to.socket(), plain, to.takes_crc());
    }
}

/// Why this node starts a push/pull outside a join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SyncReason {
    /// The push/pull interval has passed.
    Interval,
    /// The digest in an ack differs from this node's.
    Digest,
    /// User events are missing, or may be.
    MissingEvents,
    /// Updates that were spreading during this node's join may have missed it.
    AfterJoin,
    /// One target of a join lacks members that another target has listed.
    PartialJoin,
    /// A member that failed during a partition has answered.
    AfterPartition,
    /// A TCP tunnel to a gateway has opened. Gossip may have been lost while it was down.
    TunnelOpened,
    /// This node is behind NAT, its gateway is silent, and it knows no other gateway.
    NoGateway,
    /// This node has changed its address.
    Moved,
    /// A member does not list this node as alive.
    NotListed,
    /// Members reach this node again.
    Reachable,
}

/// A kind of error that a peer can cause repeatedly. Log lines are throttled separately for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PeerError {
    /// A member announces an address that cannot be its own.
    Address,
    /// A member answers over TCP, but not over UDP.
    Datagrams,
    /// A ping for another name has arrived at this node.
    Ping,
    /// A peer requests an indirect ping of a member that is not known at that address.
    Relay,
    /// A push/pull with a member or an address has failed, or its state cannot be merged.
    PushPull,
    /// Another node answers at a member's address.
    Stranger,
    /// An alive message claims another address for a member.
    Claim,
    /// Two nodes have the same name.
    Conflict,
    /// This gateway has no free port for a guest, or the guest cannot reach its port.
    Guest,
    /// A gateway gives this node no port that it can use.
    Gateway,
}

/// Encodes a message into a new buffer.
fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::with_capacity(96);
    write(&mut out);
    out
}

/// Fixtures for tests of the SWIM layer.
#[cfg(test)]
pub(crate) mod testing {
    use std::ops::{Deref, DerefMut};

    use super::delegate::RecordingDelegate;
    use std::sync::Arc;

    use super::*;
    use crate::addr::RawAddr;
    use crate::swim::members::{Record, State};
    use crate::wire::message::Alive;

    /// What a [`Swim`] needs in tests: the shared state, and a delegate that records its calls.
    pub(crate) struct TestEnv {
        pub shared: Shared,
        pub delegate: RecordingDelegate,
    }

    impl TestEnv {
        pub fn at(&mut self, now: Time) -> Context<'_> {
            self.shared.at(now, &mut self.delegate)
        }
    }

    impl Deref for TestEnv {
        type Target = RecordingDelegate;
        fn deref(&self) -> &RecordingDelegate {
            &self.delegate
        }
    }

    impl DerefMut for TestEnv {
        fn deref_mut(&mut self) -> &mut RecordingDelegate {
            &mut self.delegate
        }
    }

    /// Starts a node named "me" at 10.0.0.1, which has no other members.
    pub fn start(seed: u64) -> (Swim, TestEnv) {
        let config = SwimConfig {
            facts: Facts {
                name: "me".into(),
                addr: RawAddr::V4([10, 0, 0, 1]),
                port: 7946,
                meta: Box::default(),
                vsn: [1, 5, 2, 2, 5, 5],
            },
            bind_port: 7946,
            profile: Profile::builtin("lan").unwrap(),
            overhead: 0,
            compress: false,
            pool: FactsPool::default(),
            incarnation: 1,
            seed,
        };

        let shared = Shared::new(config);
        let delegate = RecordingDelegate::default();
        let mut env = TestEnv { shared, delegate };
        (Swim::new(&mut env.at(Time::ZERO), Vec::new()), env)
    }

    /// Starts a node with `others` further members ("n1", "n2", ...), and makes `timers` timers fire 300 ms
    /// late.
    pub(crate) fn after_late_timers(others: u8, timers: usize) -> (Swim, TestEnv) {
        let (mut swim, mut env) = start(1);
        let (cx, detector) = (&mut env.at(Time::ZERO), &mut swim.detector);
        for i in 1..=others {
            detector.liveness.handle_alive(cx, &alive(&format!("n{i}"), i, 1));
        }
        for _ in 0..timers {
            detector.note_late_timer(cx, Duration::from_millis(300));
        }
        (swim, env)
    }

    /// The record of a live member with the name "n`number`".
    pub fn record(number: usize) -> Record {
        Record {
            facts: Arc::new(Facts {
                name: format!("n{number}").into(),
                addr: RawAddr::V4([10, 0, 0, 1]),
                port: 7946,
                meta: Box::default(),
                vsn: [1, 5, 2, 2, 5, 4],
            }),
            incarnation: 1,
            state: State::Alive,
            changed: Time::ZERO,
        }
    }

    /// The alive message of a node at 10.0.0.`host`.
    pub fn alive(node: &str, host: u8, incarnation: u32) -> Alive<'_> {
        static ADDRS: [[u8; 4]; 256] = {
            let mut addrs = [[10, 0, 0, 0]; 256];
            let mut host = 0;
            while host < 256 {
                addrs[host][3] = host as u8;
                host += 1;
            }
            addrs
        };
        Alive {
            incarnation,
            node,
            addr: &ADDRS[usize::from(host)],
            port: 7946,
            meta: &[],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        }
    }
}
