//! Inbound and outbound streams. Each stream has a task that only moves bytes.
//!
//! The task reads until a message is complete, and passes its raw bytes to the endpoint, which decrypts, decodes and
//! answers it. Every stream has one deadline for its whole life, and each received byte counts towards the common
//! budget of the [`Gate`]. So a slow or greedy peer costs a bounded amount for a bounded time. A peer must send its
//! first bytes within a second. An unauthenticated stream is closed if new streams need its slot.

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

use super::gate::{Claim, Dismissal, Gate, Pass, note_dismissed};
use super::ledger::{Ledger, count};
use super::sockets::{HomeLink, plain};
use super::tunnels::{Inbound, TunnelEvent};
use crate::address::DEFAULT_PORT;
use crate::go;
use fyrd_core::endpoint::{Framing, Link};
use fyrd_core::envelope::{Assembly, Received, Unreadable};
use fyrd_core::node::{Cause, ExchangeId, Failure, StreamId};
use fyrd_keys::STREAM_HEADER_LEN;

/// The time for the first bytes of a stream. The peer sends them at once, so this time covers a packet that is lost and
/// sent again. Without this limit, a silent stream would hold its place until the deadline.
pub const STREAM_FIRST_BYTES: Duration = Duration::from_secs(1);

/// The pause after a connection could not be accepted. Without it, the agent would retry without end while it has no
/// descriptors left.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The maximum number of outbound streams. With this limit, the rejoin of a large cluster does not use up the
/// descriptors.
pub const DIALS_MAX: usize = 256;

/// The maximum number of stream messages that wait for the driver. If the queue is full, the streams wait.
const STREAM_EVENTS: usize = 64;

/// The number of bytes to read from a stream at a time.
const STREAM_READ: usize = 8 * 1024;

/// The time that an answered stream waits for the peer to close.
const STREAM_LINGER: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are read and discarded in that time.
const STREAM_LINGER_BYTES: usize = 1024 * 1024;

/// The port of the default `-rpc-addr`.
const DEFAULT_RPC_PORT: u16 = 7373;

/// A message from a stream's task to the driver.
pub(super) enum StreamEvent {
    /// A peer's stream brought a message, or bytes that are none. Dropping `reply` closes the stream without an answer.
    Arrived {
        link: Link,
        from: SocketAddr,
        request: Result<Received, Unreadable>,
        /// The claim to grant if the message belongs to this cluster.
        claim: Claim,
        reply: oneshot::Sender<Vec<u8>>,
    },
    /// An exchange that this node started is over. The pass accounts for the reply until the node has processed it.
    Exchanged {
        id: ExchangeId,
        to: SocketAddr,
        result: Result<Option<Received>, Failure>,
        pass: Pass,
    },
}

/// The streams of a driver.
pub(super) struct Streams {
    /// The listener, until [`Streams::accept`] takes it.
    listener: Option<TcpListener>,
    accepting: Option<AbortHandle>,
    shared: Shared,
    events: mpsc::Receiver<StreamEvent>,
    pub tasks: JoinSet<()>,
    last: u64,
    /// The inbound streams that wait for the node's reply.
    replies: HashMap<StreamId, oneshot::Sender<Vec<u8>>>,
}

/// The state that all stream tasks of a driver share.
#[derive(Clone)]
struct Shared {
    gate: Gate,
    ledger: Arc<Ledger>,
    events: mpsc::Sender<StreamEvent>,
    tunnels: mpsc::Sender<TunnelEvent>,
    dials: Arc<Semaphore>,
    framing: watch::Sender<Framing>,
    /// The cluster's label, for error messages.
    label: Arc<str>,
    home: HomeLink,
    timeout: Duration,
    /// The port at which these streams arrive.
    link: Link,
}

impl Streams {
    pub fn new(
        listener: TcpListener,
        home: HomeLink,
        gate: Gate,
        ledger: Arc<Ledger>,
        (framing, label): (Framing, &str),
        timeout: Duration,
        tunnels: mpsc::Sender<TunnelEvent>,
    ) -> Streams {
        let (sender, events) = mpsc::channel(STREAM_EVENTS);
        Streams {
            listener: Some(listener),
            accepting: None,
            shared: Shared {
                gate,
                ledger,
                events: sender,
                tunnels,
                dials: Arc::new(Semaphore::new(DIALS_MAX)),
                framing: watch::Sender::new(framing),
                label: label.into(),
                home,
                timeout,
                link: Link::Gossip,
            },
            events,
            tasks: JoinSet::new(),
            last: 0,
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
        let task = self.tasks.spawn(accept(listener, self.shared.clone()));
        if let Some(old) = self.accepting.replace(task) {
            old.abort();
        }
    }

    /// Accepts streams for a guest, until the task is aborted.
    pub fn accept_for_guest(&mut self, port: u16, listener: TcpListener) -> AbortHandle {
        let shared = Shared {
            link: Link::GuestPort(port),
            ..self.shared.clone()
        };
        self.tasks.spawn(accept(listener, shared))
    }

    /// Waits for the next message from a stream's task.
    pub async fn next(&mut self) -> Option<StreamEvent> {
        self.events.recv().await
    }

    /// Starts an exchange with a peer.
    pub fn exchange(
        &mut self,
        id: ExchangeId,
        to: SocketAddr,
        bytes: Vec<u8>,
        expect_reply: bool,
        timeout: Duration,
    ) {
        let job = Exchange {
            id,
            to: plain(to),
            bytes,
            expect_reply,
            deadline: Instant::now() + timeout,
        };
        self.tasks.spawn(exchange(job, self.shared.clone()));
    }

    /// Keeps an inbound stream open until the node replies.
    pub fn hold(&mut self, reply: oneshot::Sender<Vec<u8>>) -> StreamId {
        // A stream that has waited for a guest in vain ends at its deadline, without an output of the endpoint.
        self.replies.retain(|_, reply| !reply.is_closed());
        self.last += 1;
        let id = StreamId(self.last);
        self.replies.insert(id, reply);
        id
    }

    /// Takes out an inbound stream that waits for its reply. Dropping the returned sender closes the stream.
    pub fn release(&mut self, id: StreamId) -> Option<oneshot::Sender<Vec<u8>>> {
        self.replies.remove(&id)
    }

    /// Removes the tasks that have ended.
    pub fn tidy(&mut self) {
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
    /// The sealed label and message.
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
                let from = shared.home.enter(plain(from));
                let Some((pass, dismissal)) = shared.gate.admit(from) else {
                    count(&shared.ledger.counters.streams_over_cap);
                    shared.ledger.warning(format_args!(
                        "too many concurrent streams, closed one from={from}"
                    ));
                    continue;
                };
                count(&shared.ledger.counters.streams_accepted);
                shared.ledger.traffic().tcp_accepted += 1;
                streams.spawn(serve(stream, from, pass, dismissal, shared.clone()));
            }
            Err(error) => {
                let reason = go::os_error(&error);
                shared
                    .ledger
                    .peer_error(format_args!("Error accepting TCP connection: {reason}"));
                // If the agent has no descriptors left, the connection stays in the backlog, and `accept` would fail
                // again at once.
                sleep(ACCEPT_PAUSE).await;
            }
        }
        while streams.try_join_next().is_some() {}
    }
}

/// Connects to a peer, sends a message, and reads the reply if one is expected.
async fn exchange(job: Exchange, shared: Shared) {
    let Exchange {
        id,
        to,
        bytes,
        expect_reply,
        deadline,
    } = job;
    let mut pass = shared.gate.dialled();
    let result = converse(to, &bytes, expect_reply, deadline, &mut pass, &shared).await;
    let result = result.map_err(|failure| with_port_hint(failure, to));
    // An error means that the driver has ended.
    let _ = shared
        .events
        .send(StreamEvent::Exchanged { id, to, result, pass })
        .await;
}

async fn converse(
    to: SocketAddr,
    bytes: &[u8],
    expect_reply: bool,
    deadline: Instant,
    pass: &mut Pass,
    shared: &Shared,
) -> Result<Option<Received>, Failure> {
    let dial = async {
        let permit = shared
            .dials
            .acquire()
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        Ok::<_, io::Error>((permit, TcpStream::connect(shared.home.leave(to)).await?))
    };
    let (_permit, mut stream) = timeout_at(deadline, dial)
        .await
        .map_err(|_| Failure::new(Cause::Unanswered, go::dial_timeout(to)))?
        .map_err(|error| {
            let text = go::dial_error(to, &error) + shared.home.advice(to);
            Failure::new(cause_of(&error, Cause::Unanswered), text)
        })?;
    shared.ledger.traffic().tcp_connected += 1;
    let ends = (stream.local_addr().map_or(to, plain), to);
    let stalled = |what| Failure::new(Cause::Stalled, go::transfer_timeout(what, ends));
    let broken = |what, error: &io::Error| {
        let text = go::transfer_error(what, ends, error);
        Failure::new(cause_of(error, Cause::Stalled), text)
    };
    timeout_at(deadline, stream.write_all(bytes))
        .await
        .map_err(|_| stalled("write"))?
        .map_err(|error| broken("write", &error))?;
    shared.ledger.traffic().tcp_sent.add(bytes.len() as f64);
    if !expect_reply {
        // The message is sent, so an error of `shutdown` does not matter. Without a reply, the node could not know
        // whether the peer got it anyway.
        let _ = timeout_at(deadline, stream.shutdown()).await;
        return Ok(None);
    }
    let framing = shared.framing.borrow().clone();
    let reading = read_message(&mut stream, framing.reply(), pass, deadline);
    match timeout_at(deadline, reading).await {
        Err(_) => Err(stalled("read")),
        Ok(Ok(reply)) => Ok(Some(reply)),
        Ok(Err(Unread::Io(error))) => Err(broken("read", &error)),
        Ok(Err(Unread::Late)) => Err(stalled("read")),
        Ok(Err(Unread::Nothing)) => Err(Failure::new(Cause::Closed, hung_up(&shared.label))),
        Ok(Err(Unread::Unreadable(error @ (Unreadable::Refused(_) | Unreadable::Encryption(_))))) => {
            Err(error.into())
        }
        Ok(Err(Unread::Unreadable(reason))) => Err(Failure::protocol(format!("{reason} from={to}"))),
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

/// Finds the cause of a system error on a stream. `slow` is the cause if the error is a time-out: either the peer did
/// not accept the connection, or it did not acknowledge sent data.
fn cause_of(error: &io::Error, slow: Cause) -> Cause {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Cause::Refused,
        io::ErrorKind::TimedOut => slow,
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Cause::Unreachable,
        io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted | io::ErrorKind::BrokenPipe => {
            Cause::Reset
        }
        _ => Cause::Local,
    }
}

/// The error text if a peer closes the connection without an answer. Peers with another label do that.
fn hung_up(label: &str) -> String {
    if label.is_empty() {
        return "EOF".to_owned();
    }
    format!("EOF; the peer's -label may not be {label:?}")
}

/// Serves an inbound stream until it ends, reaches its deadline, or must make room. A tunnel is handed over instead.
async fn serve(stream: TcpStream, from: SocketAddr, pass: Pass, mut dismissal: Dismissal, shared: Shared) {
    let begun = Instant::now();
    let serving = async {
        if shared.link == Link::Gossip && is_tunnel(&stream, begun + first_bytes(shared.timeout)).await {
            return Some((stream, pass));
        }
        serve_to_the_end(stream, from, pass, begun, &shared).await;
        None
    };
    let tunnel = tokio::select! {
        tunnel = serving => tunnel,
        Ok(()) = &mut dismissal => return note_dismissed(&shared.ledger, from),
    };
    if let Some((stream, pass)) = tunnel {
        let inbound = Inbound {
            stream,
            from,
            pass,
            dismissal,
        };
        // An error means that the driver has ended.
        let _ = shared.tunnels.send(TunnelEvent::Accepted(inbound)).await;
    }
}

/// Returns true if the stream is a tunnel. Its first byte stays unread.
async fn is_tunnel(stream: &TcpStream, first_bytes: Instant) -> bool {
    let mut first = [0];
    let peeked = timeout_at(first_bytes, stream.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))) && Framing::is_tunnel(first[0])
}

async fn serve_to_the_end(
    mut stream: TcpStream,
    from: SocketAddr,
    mut pass: Pass,
    begun: Instant,
    shared: &Shared,
) {
    let deadline = begun + shared.timeout;
    let first_bytes = begun + first_bytes(shared.timeout);
    let framing = shared.framing.borrow().clone();
    let reading = read_message(&mut stream, framing.request(), &mut pass, first_bytes);
    let request = match timeout_at(deadline, reading).await {
        Ok(Ok(message)) => Ok(message),
        Ok(Err(Unread::Unreadable(error))) => Err(error),
        // The peer closed without sending a byte, which is how port checks behave.
        Ok(Err(Unread::Nothing)) => return,
        Ok(Err(Unread::Io(error))) => {
            note_refused(&shared.ledger, from, go::os_error(&error));
            return;
        }
        Ok(Err(Unread::Late)) | Err(_) => {
            note_refused(&shared.ledger, from, "i/o timeout");
            return;
        }
    };
    let (reply, answered) = oneshot::channel();
    let event = StreamEvent::Arrived {
        link: shared.link,
        from,
        request,
        claim: pass.claim(),
        reply,
    };
    let answering = async {
        shared.events.send(event).await.ok()?;
        let answer = answered.await.ok()?;
        stream.write_all(&answer).await.ok()?;
        shared.ledger.traffic().tcp_sent.add(answer.len() as f64);
        stream.shutdown().await.ok()
    };
    if let Ok(Some(())) = timeout_at(deadline, answering).await {
        linger(&mut stream).await;
    }
}

/// The time limit for a stream's first bytes: a second, or a tenth of the profile's limit if that is longer.
fn first_bytes(timeout: Duration) -> Duration {
    (timeout / 10).max(STREAM_FIRST_BYTES).min(timeout)
}

/// Counts and logs an inbound stream that has brought no readable message.
pub(super) fn note_refused(ledger: &Ledger, from: SocketAddr, reason: impl Display) {
    count(&ledger.counters.streams_refused);
    ledger.rejected(format_args!("failed to receive: {reason}"), from);
}

/// Waits a moment for the peer to close. Closing the stream with unread bytes would reset the connection, and the reset
/// could overtake this node's answer.
async fn linger(stream: &mut TcpStream) {
    let drain = async {
        let mut scrap = [0; 1024];
        let mut left = STREAM_LINGER_BYTES;
        while left > 0 {
            match stream.read(&mut scrap).await {
                Ok(0) | Err(_) => return,
                Ok(got) => left = left.saturating_sub(got),
            }
        }
    };
    let _ = timeout(STREAM_LINGER, drain).await;
}

/// The reason why a stream brought no message.
#[derive(Debug)]
enum Unread {
    /// The peer closed the stream without sending a byte.
    Nothing,
    /// The first bytes did not arrive in time.
    Late,
    Unreadable(Unreadable),
    Io(io::Error),
}

fn dropped(reason: &str) -> Unread {
    Unread::Unreadable(Unreadable::Dropped(reason.to_owned()))
}

/// Reads one message. The bytes of the shortest header must arrive until `first_bytes`.
async fn read_message(
    stream: &mut (impl AsyncRead + Unpin),
    mut assembly: Assembly<'_>,
    pass: &mut Pass,
    first_bytes: Instant,
) -> Result<Received, Unread> {
    let mut arrived = 0;
    loop {
        assembly.bytes.reserve(STREAM_READ);
        let reading = stream.read_buf(&mut assembly.bytes);
        let read = if arrived < STREAM_HEADER_LEN {
            timeout_at(first_bytes, reading).await.map_err(|_| Unread::Late)?
        } else {
            reading.await
        };
        let got = read.map_err(Unread::Io)?;
        if got == 0 {
            return Err(if arrived == 0 {
                Unread::Nothing
            } else {
                dropped("unexpected EOF")
            });
        }
        arrived += got;
        if !pass.take(got) {
            return Err(dropped("the memory limit for all streams has been reached"));
        }
        if let Some(message) = assembly.advance().map_err(Unread::Unreadable)? {
            return Ok(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::gate::Limits;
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
            gate: Gate::new(Limits::default()),
            ledger: Arc::new(Ledger::new()),
            events,
            tunnels,
            dials: Arc::new(Semaphore::new(1)),
            label: Arc::default(),
            framing: watch::Sender::new(endpoint.framing()),
            home: HomeLink::default(),
            timeout: Duration::from_secs(10),
            link: Link::Gossip,
        }
    }

    /// The timeout of an exchange that is meant to time out.
    const SHORT: Duration = Duration::from_millis(500);
    /// The timeout of any other. Windows retries for 2 s before it reports a refused connection.
    const LONG: Duration = Duration::from_secs(30);

    /// The cause of a failed exchange with this address.
    async fn cause(to: SocketAddr, limit: Duration) -> Cause {
        let shared = shared();
        let deadline = Instant::now() + limit;
        let mut pass = shared.gate.dialled();
        let result = converse(to, b"hello", true, deadline, &mut pass, &shared).await;
        let failure = result.map(|_| ()).expect_err("nobody answers as a member does");
        failure.cause
    }

    #[tokio::test]
    async fn a_failed_exchange_has_a_cause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let odd_peer = tokio::spawn(async move {
            for said in [None, Some(&b"\x63"[..]), Some(&b""[..])] {
                let (mut stream, _) = listener.accept().await.unwrap();
                match said {
                    // Closed over what was not read: the system resets the connection.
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
        let reset = cause(at, LONG).await;
        // wine closes it as if all had been read.
        assert!(
            reset == Cause::Reset || cfg!(windows) && reset == Cause::Closed,
            "{reset:?}"
        );
        assert_eq!(cause(at, LONG).await, Cause::Protocol);
        assert_eq!(cause(at, LONG).await, Cause::Closed);
        assert_eq!(cause(at, SHORT).await, Cause::Stalled);
        drop(odd_peer.await.unwrap());
        assert_eq!(cause(at, LONG).await, Cause::Refused);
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
        assert_eq!(cause(at, SHORT).await, Cause::Unanswered);
    }

    #[test]
    fn errors_of_the_system_have_a_cause() {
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
