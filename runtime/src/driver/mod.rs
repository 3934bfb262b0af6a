//! The only I/O loop around the [`Endpoint`]: sockets, clock and operating-system randomness. It moves bytes and makes
//! no decision that a peer could notice.
//!
//! One task owns endpoint and socket, so protocol state needs no locks:
//!
//! ```text
//! UDP sockets -------------------+                         +--> UDP sockets
//! tasks of streams and tunnels --+--> Endpoint --> outputs +--> tasks of streams and tunnels
//! Handle (RPC, library) ---------+                         +--> subscribers, answers
//! deadline ----------------------+                         +--> keyring file, snapshot
//! ```
//!
//! After each input, all outputs are carried out before the next input is read. So this task also encrypts and decrypts
//! the messages of streams. At about a gigabyte a second, even the largest message (20 MiB) holds the loop for only some
//! 20 ms, and usual messages (below 100 kB) take no time that matters.

mod alarm;
mod callers;
mod config;
mod datagrams;
mod gate;
mod handle;
mod interfaces;
mod key_news;
mod keyring;
mod lead;
mod ledger;
mod outputs;
mod ports;
mod sockets;
mod source;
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
use crate::members::outlook::Search;
use crate::problem::Problem;
use crate::queue;
use crate::snapshot::{Recorder, Watch};
use fyrd_core::endpoint::{Addresses, Endpoint, Link, LinkEvent, NatMode};
use fyrd_core::envelope::Drawn;
use fyrd_core::node::{Input, StoreNews};
use fyrd_core::rotation;
use fyrd_core::serf::{Answer, Command, Event};
use sockets::UDP_RECEIVE_BUFFER;

pub use callers::{QueryAnswers, QueryReply};
pub use config::{DriverConfig, Patience};
pub use fyrd_core::node::Node;
pub use gate::STREAMS_MAX;
pub use handle::{CommandError, Handle, KeySummary, Stopped};
pub use interfaces::OwnAddress;
pub use key_news::KeyNews;
pub use keyring::{KeyStatus, KeyStore, News, OwnKey, OwnKeys};
pub use lead::Lead;
pub use ledger::{DriverCounters, ROTATE, SEALED_BY_ONE_KEY, Traffic};
pub use sockets::{BindError, HomeLink, LISTEN_BACKLOG, Sockets};
pub use sockets::{forbids_fallback, is_of_one_datagram};
pub use source::Sources;
pub use streams::{ACCEPT_PAUSE, DIALS_MAX};
pub use system::unix_time;

use alarm::Alarm;
use callers::{Asker, Callers};
use datagrams::Datagrams;
use gate::{Gate, Limits};
use handle::{Request, WaitingEvent};
use interfaces::Interfaces;
use key_news::KeySubscriber;
use keyring::Keys;
use ledger::Ledger;
use ports::{GuestDatagram, Ports};
use streams::{StreamEvent, Streams};
use system::system_nonce;
use tunnels::{TunnelEvent, Tunnels};

/// The maximum number of datagrams that are read before timers, commands and other tasks get their turn. They take
/// about a millisecond.
const DATAGRAM_BATCH: usize = 64;

/// The time to write the keyring and the snapshot to the disk when the agent ends.
const LAST_FLUSH: Duration = Duration::from_secs(5);

/// The reason why a driver ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// [`Handle::stop`] was called, or all handles are gone.
    Stopped,
    /// Another node has won this node's name by majority.
    LostName,
    /// The last attempt to join has failed.
    NotJoined,
}

/// The I/O loop around an endpoint.
pub struct Driver {
    endpoint: Endpoint,
    datagrams: Datagrams,
    streams: Streams,
    ports: Ports,
    tunnels: Tunnels,
    interfaces: Option<Interfaces>,
    address: watch::Sender<OwnAddress>,
    search: Arc<Search>,
    gate: Gate,
    /// Returns a new nonce.
    nonces: fn() -> Drawn,
    keys: Keys,
    /// The buffer for the current datagram.
    packet: Vec<u8>,
    /// Wakes the loop at the next deadline.
    alarm: Alarm,
    requests: mpsc::Receiver<Request>,
    /// User events from callers. They wait while the node accepts none.
    events: mpsc::Receiver<WaitingEvent>,
    callers: Callers,
    /// The subscribers to events. If the member list changes without an event of the node, the driver wakes them.
    event_subscribers: Vec<queue::Sender<Arc<Event>>>,
    /// The value of [`Node::silent_changes`] at the last check.
    silent_changes: u64,
    /// The number of missed user events that subscribers have been told about.
    missed_events: u64,
    /// The task that looks up names for the node.
    look_ups: Option<mpsc::Sender<Vec<Arc<str>>>>,
    key_subscriber: KeySubscriber,
    ledger: Arc<Ledger>,
    recorder: Option<Recorder>,
    ended: Option<Ended>,
}

/// The reason why the loop woke up.
enum Wake {
    Tick,
    Datagrams,
    Writable,
    ReceiveError(io::Error),
    Stream(StreamEvent),
    ForGuest(GuestDatagram),
    Tunnel(TunnelEvent),
    Addresses,
    KeyringSaved(rotation::Input),
    Store(StoreNews),
    Request(Option<Request>),
    Event(WaitingEvent),
}

impl Driver {
    /// Creates a driver and its node. They take the keys, files and memory out of `config`. Nothing is sent or received
    /// before [`Driver::run`].
    pub fn new(sockets: Sockets, config: &mut DriverConfig) -> Result<(Driver, Handle), Problem> {
        Driver::limited(sockets, config, Limits::default())
    }

    fn limited(
        sockets: Sockets,
        config: &mut DriverConfig,
        limits: Limits,
    ) -> Result<(Driver, Handle), Problem> {
        // Fails early: without random numbers, the agent could not encrypt.
        system_nonce()?;
        let keys = Keys::open(config)?;
        let ledger = Arc::new(Ledger::new());
        let gate = Gate::new(limits);
        let home = config.home;
        let bound = sockets.local_addr();
        config.node.bind_port = bound.port();
        if config.node.port == 0 {
            config.node.port = bound.port();
        }
        // Guests accept datagrams only from the address at which they know their gateway.
        let is_gateway = matches!(config.nat_mode, NatMode::Gateway(_));
        let sources = is_gateway.then(|| source::Sources::of(&sockets.udp)).flatten();
        let search = Arc::new(config.search());
        let endpoint = config.create_endpoint()?;
        let (address, addresses) = watch::channel(OwnAddress::of(endpoint.node()));
        let (handle, requests, events) = Handle::new(ledger.clone(), keys.store(), addresses, search.clone());
        let reports = matches!(config.addresses, Addresses::Local(_));
        let tunnels = Tunnels::new(home, ledger.clone());
        let driver = Driver {
            datagrams: Datagrams::new(sockets.udp, bound.is_ipv6(), home, ledger.clone())
                .with_sources(sources),
            streams: Streams::new(
                sockets.tcp,
                home,
                gate.clone(),
                ledger.clone(),
                (endpoint.framing(), config.label.as_str()),
                config.node.profile.tcp_timeout,
                tunnels.sender(),
            ),
            endpoint,
            ports: Ports::new(bound.ip(), home),
            tunnels,
            interfaces: config
                .scope
                .clone()
                .map(|scope| Interfaces::new(scope, bound, reports)),
            address,
            search,
            gate,
            nonces: system_nonce,
            keys,
            packet: vec![0; UDP_RECEIVE_BUFFER],
            alarm: Alarm::new(),
            requests,
            events,
            callers: Callers::default(),
            event_subscribers: Vec::new(),
            silent_changes: 0,
            missed_events: 0,
            look_ups: None,
            key_subscriber: KeySubscriber::default(),
            ledger,
            recorder: config.restored.recorder.take(),
            ended: None,
        };
        Ok((driver, handle))
    }

    /// Lets user events wait for the join. See [`Endpoint::queue_early_events`].
    pub fn queue_early_events(&mut self, has_seeds: bool) {
        self.endpoint.queue_early_events(has_seeds);
    }

    /// Runs until it is stopped, all handles are gone, or the node has lost its name.
    pub async fn run(mut self) -> Ended {
        self.streams.accept();
        let members = self.endpoint.node().members();
        self.gate
            .set_members(members.iter().map(|member| member.addr.ip()));
        self.endpoint.set_time_of_day(unix_time());
        // Subscribers from before the start also get the node's first events, so they come before all other requests.
        let mut waiting: Vec<Request> = std::iter::from_fn(|| self.requests.try_recv().ok()).collect();
        waiting.sort_by_key(|request| !matches!(request, Request::Subscribe(_)));
        for request in waiting {
            self.request(request);
        }
        self.flush();
        let mut ticked = false;
        let ended = loop {
            if let Some(ended) = self.ended {
                break ended;
            }
            // A timer that is due comes before other input, so that a flood of input cannot delay it. It cannot come
            // twice in a row.
            let wake = if !ticked && self.tick_is_due() {
                Wake::Tick
            } else {
                self.wait().await
            };
            ticked = matches!(wake, Wake::Tick);
            if self.act(wake) == Fullness::More {
                // More datagrams are waiting, but the other tasks get a turn first.
                tokio::task::yield_now().await;
            }
            if let Some(keyring) = self.endpoint.keyring() {
                self.ledger.note_keyring(keyring, self.endpoint.node().known());
                self.key_subscriber.note_keyring(keyring);
            }
            self.streams.tidy();
        };
        self.close().await;
        ended
    }

    fn tick_is_due(&self) -> bool {
        self.endpoint
            .next_deadline()
            .is_some_and(|deadline| deadline <= clock::now())
    }

    async fn wait(&mut self) -> Wake {
        let deadlines = [self.endpoint.next_deadline(), self.datagrams.rest_until()];
        self.alarm.set(deadlines.into_iter().flatten().min());
        let takes_events = self.endpoint.node().takes_events();
        tokio::select! {
            ready = self.datagrams.readable() => match ready {
                Ok(()) => Wake::Datagrams,
                Err(error) => Wake::ReceiveError(error),
            },
            () = self.datagrams.writable() => Wake::Writable,
            Some(event) = self.streams.next() => Wake::Stream(event),
            Some(datagram) = self.ports.next() => Wake::ForGuest(datagram),
            Some(event) = self.tunnels.next() => Wake::Tunnel(event),
            () = Interfaces::changed(&mut self.interfaces) => Wake::Addresses,
            result = self.keys.saved() => Wake::KeyringSaved(result),
            news = store_news(&mut self.recorder) => Wake::Store(news),
            request = self.requests.recv() => Wake::Request(request),
            Some(event) = self.events.recv(), if takes_events => Wake::Event(event),
            () = self.alarm.ring() => Wake::Tick,
        }
    }

    fn act(&mut self, wake: Wake) -> Fullness {
        self.endpoint.set_time_of_day(unix_time());
        match wake {
            Wake::Tick => {
                self.datagrams.check_rest();
                self.endpoint.handle_timeout(clock::now());
                self.flush();
            }
            Wake::Datagrams => return self.receive(UdpSocket::try_recv_from),
            Wake::Writable => self.datagrams.send_waiting(),
            Wake::ReceiveError(error) => self.datagrams.note_receive_error(&error),
            Wake::Stream(event) => {
                // Processing the state of a large cluster takes as long as a hundred datagrams, and some of
                // the waiting datagrams are pings. So datagrams are received first.
                let fullness = self.receive(UdpSocket::try_recv_from);
                self.stream_event(event);
                return fullness;
            }
            Wake::ForGuest(datagram) => return self.receive_for_guests(datagram),
            Wake::Tunnel(event) => self.tunnel_event(event),
            Wake::Addresses => {
                self.report_addresses(None);
                self.flush();
            }
            Wake::KeyringSaved(result) => self.feed_keys(result),
            Wake::Store(news) => self.feed(Input::Store(news)),
            Wake::Request(Some(request)) => self.request(request),
            Wake::Request(None) => self.ended = Some(Ended::Stopped),
            Wake::Event(WaitingEvent { event, caller, until }) => {
                // Requests come by another channel. One that was sent before the event, such as a subscription, must
                // not come after it.
                while let Ok(request) = self.requests.try_recv() {
                    self.request(request);
                }
                if until.is_none_or(|until| Instant::now() < until) {
                    self.command(event, caller, None);
                }
            }
        }
        Fullness::Drained
    }

    /// Passes an input to the node and carries out all outputs.
    fn feed(&mut self, input: Input<'_>) {
        self.endpoint.handle_input(clock::now(), input);
        self.flush();
    }

    /// Reads a batch of datagrams with the function `next`.
    fn receive(
        &mut self,
        mut next: impl FnMut(&UdpSocket, &mut [u8]) -> io::Result<(usize, SocketAddr)>,
    ) -> Fullness {
        for _ in 0..DATAGRAM_BATCH {
            match self.datagrams.receive(&mut self.packet, &mut next) {
                Ok((len, from)) => {
                    let packet = self.packet.get_mut(..len).unwrap_or_default();
                    self.endpoint
                        .handle_datagram(clock::now(), Link::Gossip, from, packet);
                    self.flush();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Fullness::Drained,
                // The error concerns only this datagram, and the next one may be good.
                Err(_) => {}
            }
            if self.ended.is_some() {
                return Fullness::Drained;
            }
        }
        Fullness::More
    }

    /// Reads the datagrams that wait at the ports of guests. They come in batches like those for this node, which would
    /// starve them otherwise.
    fn receive_for_guests(&mut self, first: GuestDatagram) -> Fullness {
        let mut first = Some(first);
        for _ in 0..DATAGRAM_BATCH {
            let Some(GuestDatagram {
                port,
                from,
                mut packet,
            }) = first.take().or_else(|| self.ports.try_next())
            else {
                return Fullness::Drained;
            };
            self.endpoint
                .handle_datagram(clock::now(), Link::GuestPort(port), from, &mut packet);
            self.flush();
        }
        Fullness::More
    }

    fn stream_event(&mut self, event: StreamEvent) {
        let now = clock::now();
        match event {
            StreamEvent::Arrived {
                link,
                from,
                request,
                claim,
                reply,
            } => {
                let id = self.streams.hold(reply);
                if self.endpoint.handle_stream(now, link, from, id, request) {
                    claim.grant();
                }
            }
            StreamEvent::Exchanged {
                id,
                to,
                result,
                pass: _pass,
            } => self.endpoint.handle_dialled(now, id, to, result),
        }
        self.flush();
    }

    fn tunnel_event(&mut self, event: TunnelEvent) {
        let now = clock::now();
        match event {
            TunnelEvent::Accepted(inbound) => {
                let id = self.endpoint.accept_tunnel(now, inbound.from);
                self.tunnels.serve(id, inbound);
            }
            TunnelEvent::Opened(id) => self.endpoint.handle_link(now, LinkEvent::TunnelOpened(id)),
            TunnelEvent::Received(id, bytes) if self.tunnels.charge(id, bytes.len()) => {
                if self.endpoint.handle_tunnel(now, id, &bytes) {
                    self.tunnels.trust(id);
                }
            }
            TunnelEvent::Received(id, _) | TunnelEvent::Closed(id) => {
                self.tunnels.close(id);
                self.endpoint.handle_link(now, LinkEvent::TunnelClosed(id));
            }
        }
        self.flush();
    }

    fn request(&mut self, request: Request) {
        match request {
            Request::Command(command, answer) => self.command(command, answer, None),
            Request::Query(query, answer, asker) => self.command(query, answer, Some(asker)),
            Request::DeclineQuery(query, reason, is_final) => {
                self.endpoint.decline_query(clock::now(), query, reason, is_final);
                self.flush();
            }
            Request::Read(look) => look(self.endpoint.node()),
            Request::Subscribe(subscriber) => self.event_subscribers.push(subscriber),
            Request::SubscribeLookUps(look_ups) => self.look_ups = Some(look_ups),
            Request::SubscribeKeyNews(sender) => self.key_subscriber = KeySubscriber::new(sender),
            Request::TellHostKeys(input) => {
                self.endpoint.handle_host_keys(clock::now(), input);
                self.flush();
            }
            Request::Tell(input) => self.feed(input),
            Request::Keys(asker) => {
                let ring = self.endpoint.installed_keyring();
                let step = self.endpoint.encryption_step();
                let _ = asker.send(ring.map(|ring| KeySummary::of(ring, step)));
            }
            Request::EncryptionStep(step) => self.set_encryption_step(step),
            Request::SettledRing(asker) => {
                let ring = self.endpoint.keyring().filter(|ring| !ring.holds_back());
                let _ = asker.send(ring.cloned());
            }
            Request::KeyManagement(request) => self.request_about_keys(request),
            Request::Ping(target, caller) => {
                self.callers
                    .add_ping(self.endpoint.ping(clock::now(), &target), caller);
                self.flush();
            }
            Request::TakeMeasures(taker) => {
                let _ = taker.send(self.endpoint.take_measures());
            }
            Request::Stop => self.ended = Some(Ended::Stopped),
        }
    }

    fn command(&mut self, command: Command, caller: oneshot::Sender<Answer>, asker: Option<Asker>) {
        if let Some(id) = self.callers.add(caller, asker) {
            self.endpoint.handle_command(clock::now(), id, command);
            self.flush();
        }
    }

    /// Closes the streams, then the socket, and last the channel for requests. The end of that channel tells
    /// [`Handle::stop`] that everything is closed.
    async fn close(mut self) {
        self.endpoint.flush_early_events(clock::now());
        self.flush();
        // The node commits the changes to other members that it has deferred.
        self.command(Command::Settle, oneshot::channel().0, None);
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

    /// Makes a last attempt to save what the disk has refused. Returns what is left of [`LAST_FLUSH`].
    async fn retry_failed_writes(&mut self) -> Duration {
        let snapshot = self.recorder.as_ref().map(Recorder::watch);
        let waited = snapshot.as_ref().map_or(Duration::ZERO, Watch::retrying_for);
        let deadline = Instant::now() + LAST_FLUSH.saturating_sub(waited);
        let time_left = || deadline.saturating_duration_since(Instant::now());
        // The keyring comes first, because its loss can lock this host out.
        self.keys.store().finish().await;
        if let Some(snapshot) = snapshot {
            let mut retry = pin!(snapshot.retry(time_left()));
            loop {
                tokio::select! {
                    () = &mut retry => break,
                    news = store_news(&mut self.recorder) => self.feed(Input::Store(news)),
                }
            }
        }
        time_left()
    }
}

/// Tells whether more datagrams are waiting after a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fullness {
    Drained,
    More,
}

/// Waits for the next message from the recorder. Never completes without a recorder.
async fn store_news(recorder: &mut Option<Recorder>) -> StoreNews {
    match recorder {
        Some(recorder) => recorder.news().await,
        None => std::future::pending().await,
    }
}
