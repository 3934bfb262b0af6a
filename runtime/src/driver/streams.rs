//! Inbound and outbound TCP streams. Each stream has a task that only moves bytes.
//!
//! The task reads until a message is complete, and passes its raw bytes to the endpoint, which decrypts,
//! decodes and answers it. Every stream has one deadline for its whole life, and each received byte counts
//! towards the shared budget of the [`StreamLimiter`]. So a slow or abusive peer uses bounded memory for a
//! bounded time. A peer must send its first bytes within a second. An unauthenticated stream is closed if a
//! new one needs its slot.
//!
//! See the [driver](super) for guest, gateway and tunnel.

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::counters::{NetworkStats, increment};
use super::sockets::{LinkScope, unmap_ipv4};
use super::stream_limits::{Eviction, StreamAuthHandle, StreamLimiter, StreamPermit, record_eviction};
use super::tunnels::{InboundTunnel, TunnelEvent};
use crate::address::DEFAULT_PORT;
use crate::clock;
use crate::go;
use crate::panics::{isolate, isolate_task, supervise};
use fyrd_core::endpoint::{Framing, Link};
use fyrd_core::envelope::{Assembly, Received, Unreadable};
use fyrd_core::node::{Cause, ExchangeId, Failure, StreamId};
use fyrd_core::time::Time;
use fyrd_keys::STREAM_HEADER_LEN;

/// The minimum timeout for the first bytes of an inbound stream. Peers send them at once, so it allows for
/// one retransmission. Without it, an idle stream would occupy its slot until its deadline.
pub const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay after a failed `accept`. Without it, the agent would spin while it is out of file descriptors.
pub const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// The maximum number of concurrent outbound streams, so that rejoining a large cluster cannot exhaust the
/// file descriptors.
pub const DIALS_MAX: usize = 256;

/// The capacity of the event queue from all streams to the driver. When it is full, the streams wait.
const EVENT_QUEUE_LEN: usize = 64;

/// The number of bytes to read from a stream at a time.
const READ_CHUNK_BYTES: usize = 8 * 1024;

/// How long an inbound stream waits for the peer to close after the reply has been sent.
const STREAM_LINGER: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are read and discarded during [`STREAM_LINGER`].
const STREAM_LINGER_BYTES: usize = 1024 * 1024;

/// The port of the default `-rpc-addr`.
const DEFAULT_RPC_PORT: u16 = 7373;

/// A message from a stream's task to the driver.
pub(super) enum StreamEvent {
    /// An inbound stream has delivered a request, or unreadable bytes. Dropping `reply` closes it without a
    /// reply.
    RequestReceived {
        link: Link,
        from: SocketAddr,
        request: Result<Received, Unreadable>,
        /// Marks the stream as authenticated, if the request turns out to come from this cluster.
        auth: StreamAuthHandle,
        reply: oneshot::Sender<Vec<u8>>,
    },
    /// An outbound stream has connected at `at`, and is about to send its message.
    Connected { id: ExchangeId, at: Time },
    /// An outbound stream has finished. The permit keeps the reply's bytes reserved until the node has
    /// processed it.
    ExchangeFinished {
        id: ExchangeId,
        to: SocketAddr,
        result: Result<Option<Received>, Failure>,
        permit: StreamPermit,
    },
}

/// The streams of a driver.
pub(super) struct Streams {
    /// The listener, until [`Streams::accept`] takes it.
    listener: Option<TcpListener>,
    accept_task: Option<AbortHandle>,
    shared: Shared,
    events: mpsc::Receiver<StreamEvent>,
    pub tasks: JoinSet<()>,
    last_stream_id: u64,
    /// The inbound streams that wait for the node's reply.
    replies: HashMap<StreamId, oneshot::Sender<Vec<u8>>>,
}

/// The state that all stream tasks of a driver share.
#[derive(Clone)]
struct Shared {
    limiter: StreamLimiter,
    stats: Arc<NetworkStats>,
    events: mpsc::Sender<StreamEvent>,
    tunnels: mpsc::Sender<TunnelEvent>,
    dial_permits: Arc<Semaphore>,
    framing: watch::Sender<Framing>,
    /// The cluster's label, for error messages.
    label: Arc<str>,
    link_scope: LinkScope,
    timeout: Duration,
    /// The port that accepts these streams: the gossip port, or one that this gateway has opened for a guest.
    link: Link,
}

impl Streams {
    pub fn new(
        listener: TcpListener,
        link_scope: LinkScope,
        limiter: StreamLimiter,
        stats: Arc<NetworkStats>,
        (framing, label): (Framing, &str),
        timeout: Duration,
        tunnels: mpsc::Sender<TunnelEvent>,
    ) -> Streams {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);
        Streams {
            listener: Some(listener),
            accept_task: None,
            shared: Shared {
                limiter,
                stats,
                events: sender,
                tunnels,
                dial_permits: Arc::new(Semaphore::new(DIALS_MAX)),
                framing: watch::Sender::new(framing),
                label: label.into(),
                link_scope,
                timeout,
                link: Link::Gossip,
            },
            events,
            tasks: JoinSet::new(),
            last_stream_id: 0,
            replies: HashMap::new(),
        }
    }

    /// Changes the framing of all later streams.
    pub fn set_framing(&self, framing: Framing) {
        self.shared.framing.send_replace(framing);
    }

    /// Starts the task that accepts streams.
    pub fn accept(&mut self) {
        if let Some(listener) = self.listener.take() {
            self.replace_listener(listener);
        }
    }

    /// Accepts streams at another address.
    pub fn replace_listener(&mut self, listener: TcpListener) {
        let task = self.tasks.spawn(supervise(
            "the gossip listener",
            accept(listener, self.shared.clone()),
        ));
        if let Some(old) = self.accept_task.replace(task) {
            old.abort();
        }
    }

    /// Accepts streams on the port of a guest (a host behind NAT), until the returned task is aborted.
    pub fn accept_for_guest(&mut self, port: u16, listener: TcpListener) -> AbortHandle {
        let shared = Shared {
            link: Link::GuestPort(port),
            ..self.shared.clone()
        };
        self.tasks
            .spawn(supervise("a guest's port", accept(listener, shared)))
    }

    /// Waits for the next message from a stream's task.
    pub async fn next(&mut self) -> Option<StreamEvent> {
        self.events.recv().await
    }

    /// Starts a task that connects to `to`, sends `bytes`, and reads the reply if one is expected.
    pub fn start_exchange(
        &mut self,
        id: ExchangeId,
        to: SocketAddr,
        bytes: Vec<u8>,
        expect_reply: bool,
        timeout: Duration,
    ) {
        let job = Exchange {
            id,
            to: unmap_ipv4(to),
            bytes,
            expect_reply,
            deadline: Instant::now() + timeout,
        };
        self.tasks.spawn(supervise(
            "the outbound streams",
            exchange(job, self.shared.clone()),
        ));
    }

    /// Stores the reply channel of an inbound stream until the node replies, and returns the stream's new id.
    pub fn register_reply(&mut self, reply: oneshot::Sender<Vec<u8>>) -> StreamId {
        // Prune the streams that have timed out while waiting for a guest. The endpoint emits no output for
        // them.
        self.replies.retain(|_, reply| !reply.is_closed());
        self.last_stream_id += 1;
        let id = StreamId(self.last_stream_id);
        self.replies.insert(id, reply);
        id
    }

    /// Removes and returns the reply channel of an inbound stream. Dropping it closes the stream.
    pub fn take_reply(&mut self, id: StreamId) -> Option<oneshot::Sender<Vec<u8>>> {
        self.replies.remove(&id)
    }

    /// Removes the tasks that have ended.
    pub fn reap_finished_tasks(&mut self) {
        while self.tasks.try_join_next().is_some() {}
    }

    /// Closes all streams.
    pub async fn close(mut self) {
        self.tasks.shutdown().await;
    }
}

/// An exchange with a peer: a message to send, and perhaps a reply to read.
struct Exchange {
    id: ExchangeId,
    to: SocketAddr,
    /// The label header and the encrypted message.
    bytes: Vec<u8>,
    expect_reply: bool,
    deadline: Instant,
}

/// Accepts streams. The future never completes.
async fn accept(listener: TcpListener, shared: Shared) {
    let mut streams = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let from = shared.link_scope.strip_scope(unmap_ipv4(from));
                let Some((permit, eviction)) = shared.limiter.admit(from) else {
                    increment(&shared.stats.counters.streams_over_cap);
                    shared.stats.log_warning(format_args!(
                        "too many concurrent streams, closed one from={from}"
                    ));
                    continue;
                };

                increment(&shared.stats.counters.streams_accepted);
                shared.stats.traffic().tcp_accepted += 1;
                streams.spawn(isolate_task(
                    "an inbound stream",
                    serve(stream, from, permit, eviction, shared.clone()),
                ));
            }
            Err(error) => {
                let reason = go::os_error(&error);
                shared
                    .stats
                    .log_peer_error(format_args!("Error accepting TCP connection: {reason}"));
                // If the agent has no descriptors left, the connection stays in the backlog, and `accept` would fail
                // again at once.
                sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
        while streams.try_join_next().is_some() {}
    }
}

/// Runs an outbound exchange, and reports its result to the driver.
async fn exchange(job: Exchange, shared: Shared) {
    let Exchange {
        id,
        to,
        bytes,
        expect_reply,
        deadline,
    } = job;
    let mut permit = shared.limiter.outbound_permit();
    let exchange = dial_and_exchange(id, to, &bytes, expect_reply, deadline, &mut permit, &shared);
    let result = isolate("an outbound stream", exchange)
        .await
        .unwrap_or_else(|panicked| Err(Failure::new(Cause::Local, panicked.to_string())));
    let result = result.map_err(|failure| with_port_hint(failure, to));

    // An error means that the driver has ended.
    let _ = shared
        .events
        .send(StreamEvent::ExchangeFinished {
            id,
            to,
            result,
            permit,
        })
        .await;
}

/// Connects to a peer, sends a message, and reads the reply if one is expected.
async fn dial_and_exchange(
    id: ExchangeId,
    to: SocketAddr,
    bytes: &[u8],
    expect_reply: bool,
    deadline: Instant,
    permit: &mut StreamPermit,
    shared: &Shared,
) -> Result<Option<Received>, Failure> {
    let dial = async {
        let dial_permit = shared
            .dial_permits
            .acquire()
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        Ok::<_, io::Error>((
            dial_permit,
            TcpStream::connect(shared.link_scope.add_scope(to)).await?,
        ))
    };
    let (_dial_permit, mut stream) = timeout_at(deadline, dial)
        .await
        .map_err(|_| Failure::new(Cause::Unanswered, go::dial_timeout(to)))?
        .map_err(|error| {
            let text = go::dial_error(to, &error) + shared.link_scope.missing_scope_hint(to);
            Failure::new(cause_of(&error, Cause::Unanswered), text)
        })?;
    shared.stats.traffic().tcp_connected += 1;
    // An error means that the driver has ended.
    let _ = shared
        .events
        .send(StreamEvent::Connected { id, at: clock::now() })
        .await;

    let ends = (stream.local_addr().map_or(to, unmap_ipv4), to);
    let stalled = |what| Failure::new(Cause::Stalled, go::transfer_timeout(what, ends));
    let broken = |what, error: &io::Error| {
        let text = go::transfer_error(what, ends, error);
        Failure::new(cause_of(error, Cause::Stalled), text)
    };
    timeout_at(deadline, stream.write_all(bytes))
        .await
        .map_err(|_| stalled("write"))?
        .map_err(|error| broken("write", &error))?;
    shared.stats.traffic().tcp_sent.add(bytes.len() as f64);
    if !expect_reply {
        // The message is sent, so an error of `shutdown` does not matter. Without a reply, the node could not know
        // whether the peer got it anyway.
        let _ = timeout_at(deadline, stream.shutdown()).await;
        return Ok(None);
    }

    let framing = shared.framing.borrow().clone();
    let reading = read_message(&mut stream, framing.reply(), permit, deadline);
    match timeout_at(deadline, reading).await {
        Err(_) => Err(stalled("read")),
        Ok(Ok(reply)) => Ok(Some(reply)),
        Ok(Err(ReadError::Io(error))) => Err(broken("read", &error)),
        Ok(Err(ReadError::FirstBytesTimeout)) => Err(stalled("read")),
        Ok(Err(ReadError::ClosedEmpty)) => Err(Failure::new(Cause::Closed, eof_message(&shared.label))),
        Ok(Err(ReadError::Unreadable(error @ (Unreadable::Refused(_) | Unreadable::Encryption(_))))) => {
            Err(error.into())
        }
        Ok(Err(ReadError::Unreadable(reason))) => Err(Failure::protocol(format!("{reason} from={to}"))),
    }
}

/// Adds a hint if the peer's port is the default RPC port. RPC usually listens on loopback only, so such a join is
/// refused or times out; where it connects, the RPC server closes the connection.
fn with_port_hint(mut failure: Failure, to: SocketAddr) -> Failure {
    let is_unanswered = matches!(
        failure.cause,
        Cause::Refused | Cause::Unanswered | Cause::Closed | Cause::Reset
    );
    if is_unanswered && to.port() == DEFAULT_RPC_PORT {
        failure.text += &format!(
            " ({DEFAULT_RPC_PORT} is the default RPC port; join the gossip port, {DEFAULT_PORT} by default)"
        );
    }
    failure
}

/// Classifies an I/O error on a stream. `on_timeout` is the result for a timeout, because only the caller
/// knows whether the peer failed to accept the connection or to acknowledge data.
fn cause_of(error: &io::Error, on_timeout: Cause) -> Cause {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Cause::Refused,
        io::ErrorKind::TimedOut => on_timeout,
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Cause::Unreachable,
        io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted | io::ErrorKind::BrokenPipe => {
            Cause::Reset
        }
        _ => Cause::Local,
    }
}

/// The error message for a peer that closes the connection without a reply, as peers with another label do.
fn eof_message(label: &str) -> String {
    if label.is_empty() {
        return "EOF".to_owned();
    }
    format!("EOF; the peer's -label may not be {label:?}")
}

/// Serves an inbound stream until it closes, times out or is evicted. Hands a tunnel over to the driver
/// instead.
async fn serve(
    stream: TcpStream,
    from: SocketAddr,
    permit: StreamPermit,
    mut eviction: Eviction,
    shared: Shared,
) {
    let begun = Instant::now();
    let serving = async {
        if shared.link == Link::Gossip
            && is_tunnel(&stream, begun + first_bytes_timeout(shared.timeout)).await
        {
            return Some((stream, permit));
        }
        serve_request(stream, from, permit, begun, &shared).await;
        None
    };
    let tunnel = tokio::select! {
        tunnel = serving => tunnel,
        Ok(()) = &mut eviction => {
            record_eviction(&shared.stats, from);
            return;
        }
    };

    if let Some((stream, permit)) = tunnel {
        let inbound = InboundTunnel {
            stream,
            from,
            permit,
            eviction,
        };
        // An error means that the driver has ended.
        let _ = shared.tunnels.send(TunnelEvent::Accepted(inbound)).await;
    }
}

/// Returns true if the stream is a tunnel. Its first byte stays unread.
async fn is_tunnel(stream: &TcpStream, first_bytes_deadline: Instant) -> bool {
    let mut first = [0];
    let peeked = timeout_at(first_bytes_deadline, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))) && Framing::is_tunnel(first[0])
}

/// Reads one request, passes it to the driver, and writes the reply.
async fn serve_request(
    mut stream: TcpStream,
    from: SocketAddr,
    mut permit: StreamPermit,
    begun: Instant,
    shared: &Shared,
) {
    let deadline = begun + shared.timeout;
    let first_bytes_deadline = begun + first_bytes_timeout(shared.timeout);
    let framing = shared.framing.borrow().clone();
    let reading = read_message(&mut stream, framing.request(), &mut permit, first_bytes_deadline);
    let request = match timeout_at(deadline, reading).await {
        Ok(Ok(message)) => Ok(message),
        Ok(Err(ReadError::Unreadable(error))) => Err(error),
        // The peer closed without sending a byte, which is how port checks behave.
        Ok(Err(ReadError::ClosedEmpty)) => return,
        Ok(Err(ReadError::Io(error))) => {
            record_refused_stream(&shared.stats, from, go::os_error(&error));
            return;
        }
        Ok(Err(ReadError::FirstBytesTimeout)) | Err(_) => {
            record_refused_stream(&shared.stats, from, "i/o timeout");
            return;
        }
    };

    let (reply, answered) = oneshot::channel();
    let event = StreamEvent::RequestReceived {
        link: shared.link,
        from,
        request,
        auth: permit.auth_handle(),
        reply,
    };

    let answering = async {
        shared.events.send(event).await.ok()?;
        let answer = answered.await.ok()?;
        stream.write_all(&answer).await.ok()?;
        shared.stats.traffic().tcp_sent.add(answer.len() as f64);
        stream.shutdown().await.ok()
    };
    if let Ok(Some(())) = timeout_at(deadline, answering).await {
        linger(&mut stream).await;
    }
}

/// The timeout for a stream's first bytes: a third of `timeout`, but at least a second and at most `timeout`.
fn first_bytes_timeout(timeout: Duration) -> Duration {
    (timeout / 3).max(FIRST_BYTES_TIMEOUT).min(timeout)
}

/// Counts and logs an inbound stream that has not delivered a readable message.
pub(super) fn record_refused_stream(stats: &NetworkStats, from: SocketAddr, reason: impl Display) {
    increment(&stats.counters.streams_refused);
    stats.record_rejection(format_args!("failed to receive: {reason}"), from);
}

/// Waits a moment for the peer to close. Closing the stream with unread bytes would reset the connection, and the reset
/// could overtake this node's answer.
async fn linger(stream: &mut TcpStream) {
    let drain = async {
        let mut discarded = [0; 1024];
        let mut left = STREAM_LINGER_BYTES;
        while left > 0 {
            match stream.read(&mut discarded).await {
                Ok(0) | Err(_) => return,
                Ok(got) => left = left.saturating_sub(got),
            }
        }
    };
    let _ = timeout(STREAM_LINGER, drain).await;
}

/// The reason why no message could be read from a stream.
#[derive(Debug)]
enum ReadError {
    /// The peer closed the stream without sending a byte.
    ClosedEmpty,
    /// The first bytes did not arrive in time.
    FirstBytesTimeout,
    Unreadable(Unreadable),
    Io(io::Error),
}

fn unreadable(reason: &str) -> ReadError {
    ReadError::Unreadable(Unreadable::Dropped(reason.to_owned()))
}

/// Reads one message. At least the shortest possible header must arrive before `first_bytes_deadline`.
async fn read_message(
    stream: &mut (impl AsyncRead + Unpin),
    mut assembly: Assembly<'_>,
    permit: &mut StreamPermit,
    first_bytes_deadline: Instant,
) -> Result<Received, ReadError> {
    let mut arrived = 0;
    loop {
        assembly.bytes.reserve(READ_CHUNK_BYTES);
        let reading = stream.read_buf(&mut assembly.bytes);
        let read = if arrived < STREAM_HEADER_LEN {
            timeout_at(first_bytes_deadline, reading)
                .await
                .map_err(|_| ReadError::FirstBytesTimeout)?
        } else {
            reading.await
        };
        let got = read.map_err(ReadError::Io)?;
        if got == 0 {
            return Err(if arrived == 0 {
                ReadError::ClosedEmpty
            } else {
                unreadable("unexpected EOF")
            });
        }

        arrived += got;
        if !permit.reserve_bytes(got) {
            return Err(unreadable("the memory limit for all streams has been reached"));
        }
        if let Some(message) = assembly.advance().map_err(ReadError::Unreadable)? {
            return Ok(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::stream_limits::Limits;
    use super::*;
    use fyrd_core::endpoint::{Config, Endpoint};
    use fyrd_core::node::NodeConfig;
    use fyrd_core::swim::profile::Profile;
    use fyrd_core::time::Time;

    fn shared() -> Shared {
        let (events, _) = mpsc::channel(1);
        let (tunnels, _) = mpsc::channel(1);
        let lan = Profile::builtin("lan").unwrap();
        let node = NodeConfig::new("n", ([127, 0, 0, 1], 7946).into(), lan, 1);
        let endpoint = Endpoint::new(Config::new(node), Time::ZERO).unwrap();
        Shared {
            limiter: StreamLimiter::new(Limits::default()),
            stats: Arc::new(NetworkStats::new()),
            events,
            tunnels,
            dial_permits: Arc::new(Semaphore::new(1)),
            label: Arc::default(),
            framing: watch::Sender::new(endpoint.framing()),
            link_scope: LinkScope::default(),
            timeout: Duration::from_secs(10),
            link: Link::Gossip,
        }
    }

    /// The timeout of an exchange that is meant to time out.
    const SHORT: Duration = Duration::from_millis(500);
    /// The timeout of all other exchanges. Windows retries for 2 s before it reports a refused connection.
    const LONG: Duration = Duration::from_secs(30);

    /// Runs an exchange that must fail, and returns the cause.
    async fn failure_cause(to: SocketAddr, limit: Duration) -> Cause {
        let shared = shared();
        let deadline = Instant::now() + limit;
        let mut permit = shared.limiter.outbound_permit();
        let result =
            dial_and_exchange(ExchangeId(1), to, b"hello", true, deadline, &mut permit, &shared).await;
        let failure = result.map(|_| ()).expect_err("nobody answers as a member does");
        failure.cause
    }

    #[tokio::test]
    async fn a_failed_exchange_is_classified_by_how_the_peer_misbehaved() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let odd_peer = tokio::spawn(async move {
            for said in [None, Some(&b"\x63"[..]), Some(&b""[..])] {
                let (mut stream, _) = listener.accept().await.unwrap();
                match said {
                    // Closing with unread data makes the operating system reset the connection.
                    None => stream.readable().await.unwrap(),
                    Some(said) => {
                        assert_eq!(stream.read(&mut [0; 100]).await.unwrap(), 5);
                        stream.write_all(said).await.unwrap();
                    }
                }
            }
            let silent = listener.accept().await.unwrap();
            (silent, listener)
        });

        let reset = failure_cause(at, LONG).await;
        // Wine closes the connection normally instead.
        assert!(
            reset == Cause::Reset || cfg!(windows) && reset == Cause::Closed,
            "{reset:?}"
        );
        assert_eq!(failure_cause(at, LONG).await, Cause::Protocol);
        assert_eq!(failure_cause(at, LONG).await, Cause::Closed);
        assert_eq!(failure_cause(at, SHORT).await, Cause::Stalled);
        drop(odd_peer.await.unwrap());
        assert_eq!(failure_cause(at, LONG).await, Cause::Refused);
    }

    /// When the listener's backlog is full, the system drops further connection requests.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_unanswered_connection_attempt_is_not_a_refusal() {
        use socket2::{Domain, Socket, Type};

        let full = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        full.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        full.listen(0).unwrap();
        let at = full.local_addr().unwrap().as_socket().unwrap();
        let _queued = TcpStream::connect(at).await.unwrap();

        assert_eq!(failure_cause(at, SHORT).await, Cause::Unanswered);
    }

    #[test]
    fn io_errors_map_to_failure_causes() {
        use io::ErrorKind as Kind;

        for (kind, expected) in [
            (Kind::ConnectionRefused, Cause::Refused),
            (Kind::TimedOut, Cause::Unanswered),
            (Kind::HostUnreachable, Cause::Unreachable),
            (Kind::NetworkUnreachable, Cause::Unreachable),
            (Kind::ConnectionReset, Cause::Reset),
            (Kind::BrokenPipe, Cause::Reset),
            (Kind::PermissionDenied, Cause::Local),
            (Kind::AddrNotAvailable, Cause::Local),
            (Kind::InvalidInput, Cause::Local),
        ] {
            assert_eq!(cause_of(&kind.into(), Cause::Unanswered), expected, "{kind:?}");
        }

        #[cfg(target_os = "linux")]
        let codes = [111, 110, 113, 101, 104, 24];
        #[cfg(windows)]
        let codes = [10061, 10060, 10065, 10051, 10054, 10024];
        #[cfg(any(windows, target_os = "linux"))]
        for (code, expected) in codes.into_iter().zip([
            Cause::Refused,
            Cause::Stalled,
            Cause::Unreachable,
            Cause::Unreachable,
            Cause::Reset,
            Cause::Local,
        ]) {
            let error = io::Error::from_raw_os_error(code);
            assert_eq!(cause_of(&error, Cause::Stalled), expected, "{code}");
        }
    }
}
