//! A cluster member at the level of bytes: packets in, packets out, without any I/O.
//!
//! An [`Endpoint`] owns a [`Node`] and the keyring. It decrypts and decodes incoming packets, encrypts
//! outgoing ones, relays packets for guests, and chooses between UDP and a TCP tunnel. The caller only moves
//! bytes:
//!
//! 1. Pass each packet, timeout or command to one of the `handle_*` methods.
//! 2. Call [`Endpoint::poll`] until it returns `None`, and execute each [`Output`].
//! 3. Wait for the sockets, at most until [`Endpoint::next_deadline`].
//!
//! The [crate documentation](crate) has an example.
//!
//! | term | meaning |
//! | --- | --- |
//! | stream, exchange | a TCP connection for one request and at most one reply, such as a push/pull |
//! | gateway, guest | a relay, and a host behind NAT that members reach through a port of that relay |
//! | guest port | the port on which a gateway listens for one guest |
//! | tunnel | a long-lived TCP connection that carries a guest's datagrams if its network blocks UDP |
//! | label | a cluster name in front of each packet; packets with another one are rejected |

mod confirmation;
mod datagrams;
mod frames;
mod key_probe;
mod keys;
mod ping;
mod ping_report;
mod recovery;
mod send;
mod streams;
#[cfg(test)]
mod tests;
mod tunnels;
mod types;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use fyrd_keys::Keyring;

use crate::envelope::{EncryptionStep, Envelope};
use crate::node::{CommandId, Input, LocalAddress, Node, PreformedCluster, StreamId};
use crate::outbox::Outbox;
use crate::serf::keyring::KeyRestriction;
use crate::serf::measures::SerfMeasures;
use crate::serf::{Command, NoAnswer, Outgoing, QueryKey, host_keys};
use crate::swim::measures::SwimMeasures;
use crate::time::Time;
use crate::wire::Scratch;
use key_probe::KeyProber;
use keys::KeyManagement;
use ping::Pings;
use tunnels::Tunnels;

pub use crate::node::{Addresses, Config, ConfigError, NatMode};
#[doc(hidden)]
pub use confirmation::KeyConfirmation;
pub use ping_report::{PingError, PingId, PingReport, PingTarget, Route, TcpResult};
pub use streams::Framing;
#[doc(hidden)]
pub use types::KeyProbeReport;
pub use types::{Counters, Link, LinkEvent, Output, Rejection, TunnelId};

/// A member of a cluster, without I/O. The [module](self) describes how to drive it.
pub struct Endpoint {
    node: Node,
    envelope: Envelope,
    /// The buffers for decoding. `None` if many endpoints share a process, where idle buffers would add up.
    scratch: Option<Scratch>,
    tunnels: Tunnels,
    /// The key management; `None` if the caller changes the keyring itself.
    keys: Option<Box<KeyManagement>>,
    recovery: recovery::TokenRecovery,
    /// Outputs that the endpoint has produced itself. They are polled before those of the node.
    queue: Outbox<Queued>,
    pings: Pings,
    key_prober: KeyProber,
    /// The inbound streams since the last poll. Those that the node neither replies to nor keeps open are
    /// closed.
    unanswered_streams: Vec<StreamId>,
    /// The ports on which the caller has been told to listen for guests.
    guest_ports: BTreeSet<u16>,
    /// The version of the node's port allocations that `guest_ports` reflects.
    guest_ports_version: u64,
    /// The peer of the last [`Output::FindRoute`].
    route_target: Option<SocketAddr>,
    counters: Counters,
    /// The time of the last input.
    now: Time,
}

/// Shows no fields, because a queued message may contain a key.
impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").finish_non_exhaustive()
    }
}

/// An entry in the endpoint's output queue.
enum Queued {
    Ready(Output),
    /// An output of the node, or one in the same form. Its messages have yet to be encrypted with the
    /// cluster's key.
    Unencrypted(Outgoing),
    /// A message about a recovery token, which has yet to be encrypted with a key derived from a retired one.
    RecoveryToken(recovery::TokenMessage),
}

impl Endpoint {
    /// Creates a member that has not joined any cluster yet. Call [`Endpoint::poll`] for its first outputs.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid.
    pub fn new(config: Config, now: Time) -> Result<Endpoint, ConfigError> {
        let scratch = config.pool.is_none().then(Scratch::default);
        let manages_keys = config.manages_keys;
        let envelope = config.envelope();
        let node = Node::new(config, now)?;
        let stream_timeout = node.profile().tcp_timeout;

        let mut endpoint = Endpoint {
            keys: manages_keys.then(|| KeyManagement::new(envelope.label())),
            node,
            envelope,
            scratch,
            tunnels: Tunnels::new(stream_timeout),
            recovery: Default::default(),
            queue: Outbox::default(),
            pings: Pings::default(),
            key_prober: KeyProber::default(),
            unanswered_streams: Vec::new(),
            guest_ports: BTreeSet::new(),
            guest_ports_version: 0,
            route_target: None,
            counters: Counters::default(),
            now,
        };
        endpoint.change_keyring(|_| ());
        Ok(endpoint)
    }

    /// Queues user events until the member has joined, if it `has_seeds` (or uses discovery), or has stored
    /// members to rejoin. Call this right after [`Endpoint::new`], and [`Endpoint::flush_queued_events`]
    /// before the member stops.
    #[doc(hidden)]
    pub fn queue_events_until_joined(&mut self, has_seeds: bool) {
        self.node.queue_events_until_joined(has_seeds);
    }

    /// Sends the queued user events now. Those that wait for a peer are left to the next run if the store works.
    #[doc(hidden)]
    pub fn flush_queued_events(&mut self, now: Time) {
        self.now = now;
        self.node.flush_queued_events(now);
    }

    /// Says that the following datagrams may have waited unread for up to `delay`, as during a slow start. Queries with a
    /// shorter timeout are ignored. Set it back to zero once those datagrams are read.
    #[doc(hidden)]
    pub fn set_receive_delay(&mut self, delay: std::time::Duration) {
        self.node.set_receive_delay(delay);
    }

    /// Handles the timers that are due. Call this at [`Endpoint::next_deadline`]; an earlier call does no harm.
    pub fn handle_timeout(&mut self, now: Time) {
        while let Some(id) = self.tunnels.deadlines.pop_due(now) {
            self.close_tunnel(id);
        }
        self.continue_pings(now);
        self.now = now;
        self.node.handle_timeout(now);
    }

    /// Starts a command. Its result comes as an [`Effect::Answer`](crate::node::Effect::Answer) with the same `id`.
    pub fn handle_command(&mut self, now: Time, id: CommandId, command: Command) {
        self.now = now;
        self.node.handle_command(now, id, command);
    }

    /// Joins a host after a lock-out, now that this member has the cluster's key. It is answered like a
    /// [`Command::Join`], but neither skips the events that the member has missed, nor replays older ones.
    #[doc(hidden)]
    pub fn join_after_lockout(&mut self, now: Time, id: CommandId, host: SocketAddr) {
        self.now = now;
        self.node.join_after_lockout(now, id, host);
    }

    /// Reports that all handlers of a query have finished. If none has responded, the query's sender is told
    /// so, and stops retrying. Without this call it retries until its timeout, which costs a few datagrams.
    pub fn finish_query(&mut self, now: Time, query: QueryKey) {
        self.decline_query(now, query, NoAnswer::Silent, true);
    }

    /// Like [`Endpoint::finish_query`], with a reason that the query's sender gets as an
    /// [`Output::QueryStatus`]. Unless `is_final` is true, the sender keeps waiting for a response.
    pub fn decline_query(&mut self, now: Time, query: QueryKey, reason: NoAnswer, is_final: bool) {
        self.now = now;
        self.node.decline_query(now, query, reason, is_final);
    }

    /// Handles a change of a socket or tunnel.
    pub fn handle_link(&mut self, now: Time, event: LinkEvent<'_>) {
        self.now = now;
        match event {
            LinkEvent::SendFailed { to, reason } => self.node.handle_send_failed(now, to, reason),
            LinkEvent::Connected { id, at } => self.node.note_connected(now, id, at),
            LinkEvent::Listening { port, result } => {
                if result.is_err() {
                    self.guest_ports.remove(&port);
                }
                self.node.handle_port_opened(now, port, result);
            }
            LinkEvent::TunnelOpened(id) => self.handle_tunnel_opened(now, id),
            LinkEvent::TunnelClosed(id) => self.handle_tunnel_closed(now, id),
        }
    }

    /// Records that the socket cannot send to other hosts, because it is bound to a loopback address, and that
    /// the caller has logged this. It changes only the advice that the node gives.
    #[doc(hidden)]
    pub fn note_confined_to_loopback(&mut self) {
        self.node.note_confined_to_loopback();
    }

    /// Handles the host's current addresses, the preferred one first. With [`Addresses::Local`], call this
    /// when they change, and for each [`Output::FindRoute`].
    pub fn handle_addresses(&mut self, now: Time, addresses: Vec<LocalAddress>) {
        self.now = now;
        self.node
            .handle_addresses(now, addresses, self.keyring().is_some());
    }

    /// For sockets that are restricted to one interface: chooses which of its `addresses` to bind, if any is
    /// usable. Call this before [`Endpoint::handle_addresses`], which then gets only the bound address.
    /// Repeat it every second while the interface lacks that address.
    #[doc(hidden)]
    pub fn choose_bind_address(
        &mut self,
        now: Time,
        addresses: &[LocalAddress],
        bound: IpAddr,
    ) -> Option<IpAddr> {
        self.node.choose_bind_address(now, addresses, bound)
    }

    /// Handles an input that does not come from the network, such as the result of an [`Output::Node`].
    pub fn handle_input(&mut self, now: Time, input: Input) {
        self.now = now;
        self.node.handle(now, input);
    }

    /// Starts or continues the [exchange of host keys](crate::serf::host_keys). Without it, there is no
    /// [`Output::HostKeys`].
    pub fn handle_host_keys(&mut self, now: Time, input: host_keys::Input) {
        self.now = now;
        match input {
            host_keys::Input::Tickets(tickets) => self.set_accepted_tickets(tickets),
            host_keys::Input::Token { stream, token } => self.answer_token_request(stream, token),
            input => self.node.handle_host_keys(now, input),
        }
    }

    /// Sets the time since the Unix epoch. With a [replay window](Config::with_replay_window), call this before each
    /// input. All other times may come from any monotonic clock.
    pub fn set_time_of_day(&mut self, unix: Time) {
        self.envelope.set_time(unix);
    }

    /// The time at which the caller must call [`Endpoint::handle_timeout`].
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.node.next_deadline(),
            self.tunnels.deadlines.next(),
            self.pings.next_deadline(),
            self.key_prober.next_deadline(),
            self.keys.as_deref().and_then(KeyManagement::next_deadline),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// The node, for reading members, health and statistics.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The keyring, or `None` unless encryption is fully enabled.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.envelope.enforced_keyring()
    }

    /// The keyring, even while encryption is still being enabled on the running cluster.
    #[doc(hidden)]
    pub fn installed_keyring(&self) -> Option<&Keyring> {
        self.envelope.keyring()
    }

    /// The current step of enabling encryption on a running cluster. It is `Done` for a member without a
    /// keyring.
    #[doc(hidden)]
    pub fn encryption_step(&self) -> EncryptionStep {
        self.envelope.step()
    }

    /// Moves to another step of enabling encryption. Afterwards, get a new [`Framing`], and call
    /// [`Endpoint::handle_addresses`] again.
    #[doc(hidden)]
    pub fn set_encryption_step(&mut self, now: Time, step: EncryptionStep) {
        self.now = now;
        self.envelope.set_step(step);
        self.change_keyring(|_| ());
        self.node.request_commit(now);
    }

    /// Changes the keyring, as an [`Effect::Keyring`](crate::node::Effect::Keyring) asks. The next packet uses the changed keys.
    pub fn change_keyring<T>(&mut self, change: impl FnOnce(&mut Option<Keyring>) -> T) -> T {
        let result = change(self.envelope.keyring_mut());
        let restriction = match self.encryption_step() {
            EncryptionStep::Done => KeyRestriction::for_keyring(self.keyring()),
            _ => KeyRestriction::AcceptsPlaintext,
        };
        if restriction != KeyRestriction::Unrestricted {
            self.node.drop_key_messages();
        }
        self.node.set_key_restriction(self.now, restriction);
        self.node.set_encrypted(self.keyring().is_some());
        if let Some(ring) = self.envelope.enforced_keyring() {
            self.node.set_keyring(self.now, ring);
        }
        result
    }

    /// The packet counters since the start.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Takes the node's statistics since the last call, for telemetry.
    pub fn take_measures(&mut self) -> (SwimMeasures, SerfMeasures) {
        self.node.take_measures()
    }

    /// For the simulator: [`Node::preform`].
    #[doc(hidden)]
    pub fn preform(&mut self, now: Time, cluster: &PreformedCluster) {
        self.node.preform(now, cluster);
    }
}
