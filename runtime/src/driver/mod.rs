//! The driver: the I/O loop around the sans-I/O [`Endpoint`]. It supplies the sockets, the clock and the
//! operating system's random numbers, and makes no protocol decision that a peer could observe.
//!
//! | term | meaning |
//! | --- | --- |
//! | stream, exchange | a TCP connection for one request and its reply, such as a push/pull |
//! | gateway, guest | a relay, and a host behind NAT for which it listens on a dedicated port |
//! | tunnel | a long-lived TCP connection that carries datagrams between a guest and its gateway |
//! | held-back key | an installed key that the agent omits from key lists during a key replacement |
//! | job | an operation with this host's key pair, which a key rotation needs if it excludes a host |
//!
//! One task owns the endpoint and the UDP socket, so protocol state needs no locks:
//!
//! ```text
//! UDP sockets -------------------+                         +--> UDP sockets
//! tasks of streams and tunnels --+--> Endpoint --> outputs +--> tasks of streams and tunnels
//! Handle (RPC, library) ---------+                         +--> subscribers, answers
//! deadline ----------------------+                         +--> keyring file, snapshot
//! ```
//!
//! All outputs of an input are executed before the next input is read, so this task also encrypts and
//! decrypts stream messages. At about a gigabyte a second, even the largest message (20 MiB) blocks the loop
//! for only some 20 ms, and the time for a typical message (below 100 kB) is negligible.

mod alarm;
mod callers;
mod config;
mod confirmation;
mod counters;
mod datagrams;
mod first_address;
mod handle;
mod interfaces;
mod key_events;
mod keyring;
mod lead;
mod outputs;
mod ports;
mod sockets;
mod source;
mod status;
mod stream_limits;
mod streams;
mod system;
#[cfg(test)]
mod tests;
mod tunnels;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot, watch};

use crate::clock;
use crate::members::list_trust::PeerSearch;
use crate::panics::isolate_call;
use crate::problem::Problem;
use crate::queue;
use crate::snapshot::{Recorder, Watch};
use fyrd_core::endpoint::{Addresses, Endpoint, Link, LinkEvent, NatMode};
use fyrd_core::envelope::NonceResult;
use fyrd_core::node::{Input, StoreStatus};
use fyrd_core::rotation;
use fyrd_core::serf::{Answer, Command, Event};
use fyrd_core::time::Time;
use sockets::UDP_RECEIVE_BUFFER;

pub use callers::{QueryReplies, QueryReply};
pub use config::DriverConfig;
pub use counters::{DriverCounters, KEY_USAGE_LIMIT, ROTATE_KEY_ADVICE, Traffic};
pub use first_address::{AddressError, AddressSettings, MissingAddressPolicy};
pub use fyrd_core::node::Node;
pub use handle::{CommandError, Handle, Stopped};
pub use interfaces::OwnAddress;
pub use key_events::KeyUpdate;
pub use keyring::{LocalKey, LocalKeysResult, RotationUpdate};
pub use lead::RotationHandle;
pub use sockets::{BindError, LISTEN_BACKLOG, LinkScope, Sockets};
pub use sockets::{forbids_ipv4_fallback, is_per_datagram_error, missing_address_advice};
pub use source::SourceAddresses;
pub use status::{KeySummary, NodeStatus};
pub use stream_limits::STREAMS_MAX;
pub use streams::{ACCEPT_ERROR_BACKOFF, DIALS_MAX};
pub use system::unix_time;

use alarm::Alarm;
use callers::{PendingCalls, QueryReplySender};
use counters::NetworkStats;
use datagrams::DatagramSocket;
use handle::{QueuedUserEvent, Request};
use interfaces::InterfaceWatcher;
use key_events::KeySubscriber;
use keyring::KeyManagement;
use ports::{GuestDatagram, GuestPorts};
use stream_limits::{Limits, StreamLimiter};
use streams::{StreamEvent, Streams};
use system::system_nonce;
use tunnels::{TunnelEvent, Tunnels};

/// The maximum number of datagrams that are read before timers, commands and other tasks can run. A full
/// batch takes about a millisecond.
const DATAGRAM_BATCH: usize = 64;

/// How long the driver waits at shutdown for the keyring and the snapshot to reach the disk.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why [`Driver::run`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// [`Handle::stop`] was called, or all handles were dropped.
    Stopped,
    /// Another node has the same name, and the majority of members has resolved the conflict in its favour.
    LostNameConflict,
    /// The maximum number of join attempts was reached without success.
    JoinAttemptsExhausted,
}

/// The I/O loop around an endpoint.
pub struct Driver {
    endpoint: Endpoint,
    datagrams: DatagramSocket,
    streams: Streams,
    guest_ports: GuestPorts,
    tunnels: Tunnels,
    interfaces: Option<InterfaceWatcher>,
    address: watch::Sender<OwnAddress>,
    /// Tracks whether the node has reached another member since the start.
    peer_search: Arc<PeerSearch>,
    /// Admission control for inbound TCP streams.
    stream_limiter: StreamLimiter,
    /// Generates an encryption nonce. Tests replace this function.
    generate_nonce: fn() -> NonceResult,
    keys: KeyManagement,
    /// The receive buffer for datagrams.
    receive_buffer: Vec<u8>,
    /// The time from which datagrams have waited for the loop to start.
    bound_at: Time,
    /// Wakes the loop at the next deadline.
    alarm: Alarm,
    requests: mpsc::Receiver<Request>,
    /// User events to send. They stay in the channel while the node applies backpressure.
    user_events: mpsc::Receiver<QueuedUserEvent>,
    pending_calls: PendingCalls,
    /// The event subscribers. They are also woken when the member list changes without an event.
    event_subscribers: Vec<queue::Sender<Arc<Event>>>,
    /// The value of [`Node::silent_changes`] at the last check.
    last_eventless_change_count: u64,
    /// The number of missed user events that have already been reported to the subscribers.
    reported_missed_events: u64,
    /// The channel to the task that resolves host names for the node.
    name_resolver: Option<mpsc::Sender<Vec<Arc<str>>>>,
    key_subscriber: KeySubscriber,
    /// The counters and traffic statistics, shared with the handles and the other tasks.
    stats: Arc<NetworkStats>,
    /// Writes the snapshot, if there is one.
    recorder: Option<Recorder>,
    stop_reason: Option<StopReason>,
}

/// The reason why the loop woke up.
enum Wake {
    Tick,
    Datagrams,
    Writable,
    ReceiveError(io::Error),
    Stream(StreamEvent),
    GuestDatagram(GuestDatagram),
    Tunnel(TunnelEvent),
    AddressesChanged,
    KeyStore(Option<rotation::Input>),
    SnapshotStatus(StoreStatus),
    Request(Option<Request>),
    UserEvent(QueuedUserEvent),
}

impl Driver {
    /// Creates a driver and its node, and moves the keys, files and restored state out of `config`. Nothing
    /// is sent or received before [`Driver::run`].
    pub fn new(sockets: Sockets, config: &mut DriverConfig) -> Result<(Driver, Handle), Problem> {
        Driver::with_limits(sockets, config, Limits::default())
    }

    fn with_limits(
        sockets: Sockets,
        config: &mut DriverConfig,
        limits: Limits,
    ) -> Result<(Driver, Handle), Problem> {
        // Fails early: without random numbers, the agent could not encrypt.
        system_nonce()?;
        let keys = KeyManagement::open(config)?;
        let stats = Arc::new(NetworkStats::new());
        let stream_limiter = StreamLimiter::new(limits);

        let link_scope = config.link_scope;
        let bound = sockets.local_addr();
        config.set_bound_port(bound.port());

        // A guest accepts datagrams only from the gateway address that it sends to.
        let is_gateway = matches!(config.endpoint.nat_mode, NatMode::Gateway(_));
        let sources = is_gateway
            .then(|| source::SourceAddresses::enable_on(&sockets.udp))
            .flatten();

        let search = Arc::new(config.new_peer_search());
        let endpoint = config.create_endpoint(bound)?;
        let (address, addresses) = watch::channel(OwnAddress::of(endpoint.node()));
        let (handle, requests, events) = Handle::new(stats.clone(), keys.store(), addresses, search.clone());
        let reports_addresses = matches!(config.endpoint.addresses, Addresses::Local(_));
        let tunnels = Tunnels::new(link_scope, stats.clone());

        let driver = Driver {
            datagrams: DatagramSocket::new(sockets.udp, bound.is_ipv6(), link_scope, stats.clone())
                .with_source_addresses(sources),
            streams: Streams::new(
                sockets.tcp,
                link_scope,
                stream_limiter.clone(),
                stats.clone(),
                (endpoint.framing(), &config.label()),
                config.endpoint.node.profile.tcp_timeout,
                tunnels.sender(),
            ),
            endpoint,
            guest_ports: GuestPorts::new(bound.ip(), link_scope),
            tunnels,
            interfaces: config
                .watched_addresses
                .clone()
                .map(|scope| InterfaceWatcher::new(scope, bound, reports_addresses)),
            address,
            peer_search: search,
            stream_limiter,
            generate_nonce: system_nonce,
            keys,
            receive_buffer: vec![0; UDP_RECEIVE_BUFFER],
            bound_at: sockets.bound_at,
            alarm: Alarm::new(),
            requests,
            user_events: events,
            pending_calls: PendingCalls::default(),
            event_subscribers: Vec::new(),
            last_eventless_change_count: 0,
            reported_missed_events: 0,
            name_resolver: None,
            key_subscriber: KeySubscriber::default(),
            stats,
            recorder: config.restored.recorder.take(),
            stop_reason: None,
        };
        Ok((driver, handle))
    }

    /// Makes the node queue user events until it has joined. See [`Endpoint::queue_events_until_joined`].
    pub fn queue_events_until_joined(&mut self, has_seeds: bool) {
        self.endpoint.queue_events_until_joined(has_seeds);
    }

    /// Runs the I/O loop until the driver is stopped, all handles are dropped, or the node must exit.
    pub async fn run(mut self) -> StopReason {
        self.streams.accept();
        let members = self.endpoint.node().members();
        self.stream_limiter
            .set_members(members.iter().map(|member| member.addr.ip()));
        self.endpoint.set_time_of_day(unix_time());

        // Handle the queued subscriptions first, so that their subscribers get the node's first events.
        let mut waiting: Vec<Request> = std::iter::from_fn(|| self.requests.try_recv().ok()).collect();
        waiting.sort_by_key(|request| !matches!(request, Request::Subscribe(_)));
        for request in waiting {
            self.handle_request(request);
        }
        self.execute_pending_outputs();

        // Opening the snapshot can take seconds, in which the queries in the socket's buffer may have expired.
        self.endpoint.set_receive_delay(clock::now().since(self.bound_at));
        let mut has_old_datagrams = true;

        let mut ticked = false;
        let reason = loop {
            if let Some(reason) = self.stop_reason {
                break reason;
            }

            if has_old_datagrams && self.datagrams.is_drained() {
                has_old_datagrams = false;
                self.endpoint.set_receive_delay(Duration::ZERO);
            }

            // A due timer has priority, so that a flood of input cannot delay it. It never runs twice in a
            // row, so that it cannot starve the input either.
            let wake = if !ticked && self.tick_is_due() {
                Wake::Tick
            } else {
                self.wait_for_input().await
            };
            ticked = matches!(wake, Wake::Tick);
            if self.handle_wake(wake) == ReceiveBacklog::More {
                // More datagrams are waiting, but let the other tasks run first.
                tokio::task::yield_now().await;
            }

            if let Some(keyring) = self.endpoint.keyring() {
                self.stats.check_key_usage(keyring, self.endpoint.node().known());
                self.key_subscriber.notify_if_primary_changed(keyring);
            }
            self.streams.reap_finished_tasks();
        };

        self.close().await;
        reason
    }

    fn tick_is_due(&self) -> bool {
        self.endpoint
            .next_deadline()
            .is_some_and(|deadline| deadline <= clock::now())
    }

    async fn wait_for_input(&mut self) -> Wake {
        let deadlines = [self.endpoint.next_deadline(), self.datagrams.backoff_until()];
        self.alarm.set(deadlines.into_iter().flatten().min());
        let takes_events = self.endpoint.node().takes_events();
        tokio::select! {
            ready = self.datagrams.readable() => match ready {
                Ok(()) => Wake::Datagrams,
                Err(error) => Wake::ReceiveError(error),
            },
            () = self.datagrams.writable() => Wake::Writable,
            Some(event) = self.streams.next() => Wake::Stream(event),
            Some(datagram) = self.guest_ports.next() => Wake::GuestDatagram(datagram),
            Some(event) = self.tunnels.next() => Wake::Tunnel(event),
            () = InterfaceWatcher::changed(&mut self.interfaces) => Wake::AddressesChanged,
            result = self.keys.wait_for_store() => Wake::KeyStore(result),
            status = next_snapshot_status(&mut self.recorder) => Wake::SnapshotStatus(status),
            request = self.requests.recv() => Wake::Request(request),
            Some(event) = self.user_events.recv(), if takes_events => Wake::UserEvent(event),
            () = self.alarm.wait() => Wake::Tick,
        }
    }

    /// Handles the input that woke the loop. Returns whether datagrams are left to read.
    fn handle_wake(&mut self, wake: Wake) -> ReceiveBacklog {
        self.endpoint.set_time_of_day(unix_time());
        match wake {
            Wake::Tick => {
                self.datagrams.end_expired_backoff();
                self.endpoint.handle_timeout(clock::now());
                self.execute_pending_outputs();
            }
            Wake::Datagrams => return self.receive_batch(UdpSocket::try_recv_from),
            Wake::Writable => self.datagrams.send_queued(),
            Wake::ReceiveError(error) => self.datagrams.record_receive_error(&error),
            Wake::Stream(event) => {
                // Processing the state of a large cluster takes as long as a hundred datagrams, and some of
                // the waiting datagrams are pings. So datagrams are received first.
                let backlog = self.receive_batch(UdpSocket::try_recv_from);
                self.handle_stream_event(event);
                return backlog;
            }
            Wake::GuestDatagram(datagram) => return self.receive_for_guests(datagram),
            Wake::Tunnel(event) => self.handle_tunnel_event(event),
            Wake::AddressesChanged => {
                self.report_addresses(None);
                self.execute_pending_outputs();
            }
            Wake::KeyStore(result) => self.handle_key_store_result(result),
            Wake::SnapshotStatus(status) => self.handle_node_input(Input::Store(status)),
            Wake::Request(Some(request)) => self.handle_request(request),
            Wake::Request(None) => self.stop_reason = Some(StopReason::Stopped),
            Wake::UserEvent(QueuedUserEvent {
                event,
                caller,
                admission,
            }) => {
                // Requests use another channel. Handle them first, so that one that was sent before this
                // event, such as a subscription, is not overtaken by it.
                while let Ok(request) = self.requests.try_recv() {
                    self.handle_request(request);
                }
                if admission.is_none_or(|admission| admission.send(()).is_ok()) {
                    self.submit_command(event, caller, None);
                }
            }
        }
        ReceiveBacklog::Drained
    }

    /// Passes an input to the node, and executes all resulting outputs.
    fn handle_node_input(&mut self, input: Input) {
        self.endpoint.handle_input(clock::now(), input);
        self.execute_pending_outputs();
    }

    /// Reads and handles up to [`DATAGRAM_BATCH`] datagrams. `next` reads one from the socket.
    fn receive_batch(
        &mut self,
        mut next: impl FnMut(&UdpSocket, &mut [u8]) -> io::Result<(usize, SocketAddr)>,
    ) -> ReceiveBacklog {
        for _ in 0..DATAGRAM_BATCH {
            match self.datagrams.receive(&mut self.receive_buffer, &mut next) {
                Ok((len, from)) => {
                    let packet = self.receive_buffer.get_mut(..len).unwrap_or_default();
                    let _ = isolate_call("a datagram", || {
                        self.endpoint
                            .handle_datagram(clock::now(), Link::Gossip, from, packet)
                    });
                    self.execute_pending_outputs();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return ReceiveBacklog::Drained,
                // The error concerns only this datagram, and the next one may be good.
                Err(_) => {}
            }
            if self.stop_reason.is_some() {
                return ReceiveBacklog::Drained;
            }
        }
        ReceiveBacklog::More
    }

    /// Relays a batch of datagrams that have arrived on guests' ports. They are batched like this node's own
    /// datagrams, which would otherwise starve them.
    fn receive_for_guests(&mut self, first: GuestDatagram) -> ReceiveBacklog {
        let mut first = Some(first);
        for _ in 0..DATAGRAM_BATCH {
            let Some(GuestDatagram {
                port,
                from,
                mut packet,
            }) = first.take().or_else(|| self.guest_ports.try_next())
            else {
                return ReceiveBacklog::Drained;
            };
            let _ = isolate_call("a datagram", || {
                self.endpoint
                    .handle_datagram(clock::now(), Link::GuestPort(port), from, &mut packet)
            });
            self.execute_pending_outputs();
        }
        ReceiveBacklog::More
    }

    fn handle_stream_event(&mut self, event: StreamEvent) {
        let now = clock::now();
        match event {
            StreamEvent::RequestReceived {
                link,
                from,
                request,
                auth,
                reply,
            } => {
                let id = self.streams.register_reply(reply);
                let handle = || self.endpoint.handle_stream(now, link, from, id, request);
                match isolate_call("a stream message", handle) {
                    Ok(true) => auth.mark_authenticated(),
                    Ok(false) => {}
                    Err(_) => {
                        self.streams.take_reply(id);
                    }
                }
            }
            StreamEvent::Connected { id, at } => {
                self.endpoint.handle_link(now, LinkEvent::Connected { id, at })
            }
            StreamEvent::ExchangeFinished {
                id,
                to,
                result,
                permit: _permit,
            } => self.endpoint.handle_dialled(now, id, to, result),
        }
        self.execute_pending_outputs();
    }

    fn handle_tunnel_event(&mut self, event: TunnelEvent) {
        let now = clock::now();
        match event {
            TunnelEvent::Accepted(inbound) => {
                let id = self.endpoint.accept_tunnel(now, inbound.from);
                self.tunnels.serve(id, inbound);
            }
            TunnelEvent::Opened(id) => self.endpoint.handle_link(now, LinkEvent::TunnelOpened(id)),
            TunnelEvent::Received(id, bytes) if self.tunnels.reserve_bytes(id, bytes.len()) => {
                match isolate_call("a tunnel", || self.endpoint.handle_tunnel(now, id, &bytes)) {
                    Ok(true) => self.tunnels.exempt_from_limits(id),
                    Ok(false) => {}
                    Err(_) => self.handle_tunnel_event(TunnelEvent::Closed(id)),
                }
            }
            TunnelEvent::Received(id, _) | TunnelEvent::Closed(id) => {
                self.tunnels.close(id);
                self.endpoint.handle_link(now, LinkEvent::TunnelClosed(id));
            }
        }
        self.execute_pending_outputs();
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Command(command, answer) => self.submit_command(command, answer, None),
            Request::Query(query, answer, reply) => self.submit_command(query, answer, Some(reply)),
            Request::JoinAfterLockout(host, answer) => {
                if let Some(id) = self.pending_calls.add_command(answer, None) {
                    self.endpoint.join_after_lockout(clock::now(), id, host);
                    self.execute_pending_outputs();
                }
            }
            Request::DeclineQuery(query, reason, is_final) => {
                self.endpoint.decline_query(clock::now(), query, reason, is_final);
                self.execute_pending_outputs();
            }
            Request::Read(read) => read(&self.endpoint),
            Request::Subscribe(subscriber) => self.event_subscribers.push(subscriber),
            Request::SubscribeNameLookups(resolver) => self.name_resolver = Some(resolver),
            Request::SubscribeKeyUpdates(sender) => self.key_subscriber = KeySubscriber::new(sender),
            Request::HostKeyInput(input) => {
                self.endpoint.handle_host_keys(clock::now(), input);
                self.execute_pending_outputs();
            }
            Request::NodeInput(input) => self.handle_node_input(input),
            Request::SetEncryptionStep(step) => self.set_encryption_step(step),
            Request::KeyManagement(request) => self.handle_key_request(request),
            Request::Ping(target, caller) => {
                self.pending_calls
                    .add_ping(self.endpoint.ping(clock::now(), &target), caller);
                self.execute_pending_outputs();
            }
            Request::TakeMeasures(reply) => {
                let _ = reply.send(self.endpoint.take_measures());
            }
            Request::Stop => self.stop_reason = Some(StopReason::Stopped),
        }
    }

    fn submit_command(
        &mut self,
        command: Command,
        caller: oneshot::Sender<Answer>,
        query_replies: Option<QueryReplySender>,
    ) {
        if let Some(id) = self.pending_calls.add_command(caller, query_replies) {
            let handle = || self.endpoint.handle_command(clock::now(), id, command);
            if let Err(panicked) = isolate_call("a command", handle) {
                self.pending_calls
                    .finish_command(id, Answer::Failed(panicked.to_string()));
            }
            self.execute_pending_outputs();
        }
    }

    /// Shuts down: flushes pending output and state, closes the sockets, and finally closes the request
    /// channel. [`Handle::stop`] waits for that channel to close.
    async fn close(mut self) {
        self.endpoint.flush_queued_events(clock::now());
        self.execute_pending_outputs();
        // Make the node commit the member changes that it has deferred to the snapshot.
        self.submit_command(Command::Settle, oneshot::channel().0, None);
        let time_left = self.retry_failed_writes().await;
        self.datagrams.finish().await;
        self.tunnels.finish().await;
        self.streams.close().await;
        drop(self.datagrams);
        if let Some(recorder) = self.recorder {
            recorder.finish(time_left).await;
        }
        drop(self.requests);
    }

    /// Retries failed writes of the keyring and the snapshot once. Returns the remainder of
    /// [`SHUTDOWN_FLUSH_TIMEOUT`].
    async fn retry_failed_writes(&mut self) -> Duration {
        let snapshot = self.recorder.as_ref().map(Recorder::watch);
        let waited = snapshot.as_ref().map_or(Duration::ZERO, Watch::retrying_for);
        let deadline = Instant::now() + SHUTDOWN_FLUSH_TIMEOUT.saturating_sub(waited);
        let time_left = || deadline.saturating_duration_since(Instant::now());
        // The keyring comes first, because its loss can lock this host out.
        self.keys.store().finish().await;
        if let Some(snapshot) = snapshot {
            let mut retry = pin!(snapshot.retry(time_left()));
            loop {
                tokio::select! {
                    () = &mut retry => break,
                    status = next_snapshot_status(&mut self.recorder) => self.handle_node_input(Input::Store(status)),
                }
            }
        }
        time_left()
    }
}

/// Whether more datagrams may be waiting after a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReceiveBacklog {
    Drained,
    More,
}

/// Waits for the snapshot recorder's next status report. Never completes without a recorder.
async fn next_snapshot_status(recorder: &mut Option<Recorder>) -> StoreStatus {
    match recorder {
        Some(recorder) => recorder.next_status().await,
        None => std::future::pending().await,
    }
}
