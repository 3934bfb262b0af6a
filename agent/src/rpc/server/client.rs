//! Serves one connection: reads requests, requires the handshake and the token, and closes without losing answers.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{error, warn};
use zeroize::Zeroizing;

use super::Backend;
use super::admission::Admission;
use super::auth_throttle::AuthThrottle;
use super::filter_throttle::FilterThrottle;
use super::members::MemberListCache;
use super::outbox::{Outbox, Reply};
use super::permissions::{LEFT_ERROR, Permissions, denial, is_allowed_after_leave, is_read_only};
use super::session::{Next, Session, deny};
use super::subscriptions::Subscriptions;
use crate::listen::{Connection, Origin, Reader, User};
use crate::rpc::frame::{FrameReader, MAX_REQUEST_BYTES};
use crate::rpc::types::{Request, RequestHeader, UNSUPPORTED_COMMAND};
use fyrd_runtime::problem::Problem;

/// The time in which an RPC client must be admitted: complete the handshake, and send its token if one is needed.
/// Without this limit, unauthenticated clients could hold all slots. An admitted client may idle indefinitely.
const RPC_ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The time in which a client without full access must finish a header that it has begun, and then the body.
const RPC_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of an object from an RPC client before its handshake and token. A token is much shorter.
const RPC_UNADMITTED_FRAME_MAX: usize = 4 * 1024;

/// The maximum size of an object from a read-only client. A filter that lists 1,000 long names fits.
const RPC_READ_ONLY_FRAME_MAX: usize = 64 * 1024;

/// The time that a refused RPC client gets to read the reason, and the time that a client gets to close the connection
/// after it made the agent leave.
const RPC_LINGER: Duration = Duration::from_secs(1);

/// A connected client.
pub(super) struct Client<B> {
    requests: FrameReader<Reader>,
    outbox: Outbox,
    /// The header of the previous request. Its values replace fields that the next header omits.
    header: RequestHeader,
    session: Session<B>,
    /// The deadline for the handshake, and for the token if one is needed.
    admit_by: Instant,
    /// The client's slots; `None` once the client is evicted.
    admission: Option<Admission>,
    peer: String,
}

/// Refuses a client that gets no slot. The client reads the reason in the answer to its first request.
pub(super) async fn refuse(connection: Connection, max: usize) {
    let Connection { reader, writer, .. } = connection;
    let mut requests = FrameReader::new(reader, RPC_UNADMITTED_FRAME_MAX);

    let outbox = Outbox::new(writer);

    let refusing = async {
        let first = requests.next().await.ok().flatten();
        let header = first.map(|frame| RequestHeader::decode_after(&RequestHeader::default(), frame));
        let seq = header.and_then(Result::ok).map_or(0, |header| header.seq);
        let reason = format!(
            "Too many RPC clients: the limit of {max} connections (rpc_max_clients) is reached, and \
            none is idle"
        );
        // An error means that the client is gone.
        let _ = outbox.answer(seq, &reason, None::<&()>).await;
        outbox.close().await;
        requests.discard().await;
    };
    let _ = timeout(RPC_LINGER, refusing).await;
}

impl<B: Backend> Client<B> {
    pub(super) fn new(
        connection: Connection,
        backend: B,
        mut admission: Admission,
        auth_throttle: AuthThrottle,
        filter_throttle: FilterThrottle,
        member_cache: Rc<MemberListCache>,
    ) -> Client<B> {
        let Connection {
            reader,
            writer,
            peer,
            source,
            origin,
            user,
        } = connection;
        // A Unix socket identifies the owner at once, so a flood of connections cannot evict it before its handshake.
        if origin == Origin::AdminSocket || user == Some(User::Trusted) {
            admission.try_admit(Permissions::All);
        }

        Client {
            requests: FrameReader::new(reader, RPC_UNADMITTED_FRAME_MAX),
            outbox: Outbox::new(writer),
            header: RequestHeader::default(),
            session: Session::new(
                backend,
                Subscriptions::new(&peer),
                (source, origin, user),
                auth_throttle,
                filter_throttle,
                member_cache,
            ),
            admit_by: Instant::now() + RPC_ADMISSION_TIMEOUT,
            admission: Some(admission),
            peer,
        }
    }

    /// Serves the client until its connection ends, or until it is `preempted` by another client.
    pub(super) async fn run(mut self, preempted: impl Future<Output = ()>, left: Rc<Notify>) {
        tokio::select! {
            biased;
            () = preempted => {}
            () = self.serve(left) => return,
        }
        // The connection must close at once, or a flood would use up the agent's descriptors.
        let _ = timeout(Duration::ZERO, self.evict()).await;
    }

    async fn serve(&mut self, left: Rc<Notify>) {
        let served = self.serve_requests().await;
        // An error means that the client is gone.
        let _ = self.session.events.answer_all(&self.outbox).await;
        match served {
            Ok(true) => {
                self.wait_for_client_close().await;
                left.notify_one();
            }
            Ok(false) => {}
            Err(reason) => error!(target: "agent.ipc", "{reason} client={}", self.peer),
        }
        self.linger().await;
    }

    /// Serves requests until the connection ends. Returns true if the agent has left. An error is meant for the log.
    async fn serve_requests(&mut self) -> Result<bool, Problem> {
        loop {
            self.flush_before_reading().await?;
            let Some(header) = self.next_header().await? else {
                return Ok(false);
            };
            self.header = header;
            self.session.backend.count_request();
            self.session.subscriptions.reap_finished();
            let handling = self.handle().await;
            match handling.map_err(|problem| problem.about(REQUEST_FAILED))? {
                Next::Continue => self.admit_if_authorized(),
                Next::Left => return Ok(true),
                Next::Close(problem) => return Err(problem.about(REQUEST_FAILED)),
            }
        }
    }

    /// Sends answers until the next object has arrived, because the client may wait for them before it sends more.
    async fn flush_before_reading(&mut self) -> Result<(), Problem> {
        let events = &mut self.session.events;
        while !self.requests.has_next() {
            events.answer_finished().await?;
            self.outbox.flush().await?;
            if events.is_empty() {
                break;
            }
            tokio::select! {
                answer = events.next_answer() => answer.buffer().await?,
                read = self.requests.read_more() => {
                    // A client that has closed its sending side may still read.
                    if !matches!(read, Ok(1..)) {
                        events.answer_all(&self.outbox).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn next_header(&mut self) -> Result<Option<RequestHeader>, Problem> {
        let fail = |problem: Problem| problem.about("failed to decode request header");
        match self.next_request().await {
            Ok(Some(frame)) if !self.session.has_handshake() && is_gossip(&frame) => {
                Err(fail(GOSSIP_ON_RPC_PORT.into()))
            }
            Ok(Some(frame)) => {
                let header = RequestHeader::decode_after(&self.header, &frame);
                header.map(Some).map_err(|error| fail(error.into()))
            }
            Ok(None) => Ok(None),
            // On Windows, most clients end their connection this way.
            Err(error) if cfg!(windows) && error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
            Err(error) => Err(fail(error.to_string().into())),
        }
    }

    /// Reads the header of the next request. `None` if the client is gone or has lost its slot.
    async fn next_request(&mut self) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
        loop {
            let is_idle = self.session.subscriptions.reap_finished();
            let deadline = self.admission_deadline();
            let time_limit = self.request_timeout();
            let Some(admission) = &self.admission else {
                return Ok(None);
            };
            admission.set_idle(is_idle);

            let frame = async {
                self.requests.wait_for_data().await?;
                read_frame(&mut self.requests, time_limit).await
            };
            tokio::select! {
                // A request that has arrived is served even if another client wants the slot.
                biased;
                frame = frame => {
                    admission.set_idle(false);
                    return frame;
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => return Err(admission_timeout_error()),
                // The client may be idle now that a subscription has ended.
                () = self.session.subscriptions.wait_for_any_end() => continue,
                () = admission.evicted() => {}
            }
            self.evict().await;
        }
    }

    /// Closes the connection of an idle client, and tells it the reason under the request number 0. No request has this
    /// number, so Serf's own client ignores the message.
    async fn evict(&mut self) {
        self.admission = None;
        let reason = "Idle connection closed: the limit of RPC clients (rpc_max_clients) is reached";
        // An error means that the client is gone, or does not read.
        let _ = timeout(RPC_LINGER, self.outbox.answer(0, reason, None::<&()>)).await;
    }

    fn admission_deadline(&self) -> Option<Instant> {
        (!self.is_admitted()).then_some(self.admit_by)
    }

    fn request_timeout(&self) -> Option<Duration> {
        (self.session.permissions() != Permissions::All).then_some(RPC_REQUEST_TIMEOUT)
    }

    /// Admits the client once it has any permissions. An admitted client is evicted later than others, and may send larger
    /// requests.
    fn admit_if_authorized(&mut self) {
        let permissions = self.session.permissions();
        if !self.session.has_handshake() || permissions == Permissions::None {
            return;
        }

        if let Some(admission) = &mut self.admission {
            admission.try_admit(permissions);
        }
        self.requests.set_limit(match permissions {
            Permissions::All => MAX_REQUEST_BYTES,
            Permissions::Read | Permissions::None => RPC_READ_ONLY_FRAME_MAX,
        });
    }

    fn is_admitted(&self) -> bool {
        self.session.has_handshake()
            && self.session.permissions() != Permissions::None
            && self.admission.as_ref().is_some_and(Admission::is_admitted)
    }

    async fn handle(&mut self) -> Result<Next, Problem> {
        let command = self.header.command.clone();
        let reply = Reply {
            outbox: self.outbox.clone(),
            seq: self.header.seq,
        };
        let body = self.read_body(&command).await;
        let has_left = self.session.backend.has_left();
        // Answers keep the order of the requests.
        if command != "event" || has_left {
            self.session.events.answer_all(&self.outbox).await?;
        }

        if !self.session.has_handshake() {
            if command != "handshake" {
                reply.refuse("Handshake required").await?;
                return Ok(Next::Close("Handshake required".into()));
            }
            let reader = self.requests.get_ref();
            self.session.user.get_or_insert_with(|| reader.look_up_user());
        }
        if self.session.permissions() == Permissions::None && command != "handshake" && command != "auth" {
            warn!(target: "agent.ipc", "Client sending commands before auth");
            reply.refuse("Authentication required").await?;
            // If the body exceeded the limit for unadmitted clients, its error ends the connection.
            return body.map(|_| Next::Continue);
        }

        if let Err(problem) = &body
            && self.session.has_handshake()
            && self.session.permissions() == Permissions::Read
        {
            // Such a request is probably too large. The connection ends, so a surplus body does no harm.
            let none = BTreeMap::<(), ()>::new();
            let reason = format!("Invalid request from a read-only client: {problem}");
            // An error means that the client is gone.
            let _ = reply.send(&reason, Some(&none)).await;
        }

        let request = Request::decode(&command, &body?).map_err(|error| format!("decode failed: {error}"))?;
        let Some(request) = request else {
            reply.refuse(UNSUPPORTED_COMMAND).await?;
            return Ok(Next::Close(format!("command '{command}' not recognized").into()));
        };

        if self.session.permissions() == Permissions::Read && !is_read_only(&request) {
            let user = self.session.user();
            warn!(target: "agent.ipc", "Refused '{command}' from read-only client {} ({user})", self.peer);
            deny(&reply, &request, denial(&self.session.origin, user)).await?;
            return Ok(Next::Continue);
        }

        // A token may still give the client full access.
        if self.session.permissions() == Permissions::Read
            && !matches!(request, Request::Handshake(_) | Request::Auth(_))
            && let Some(admission) = &mut self.admission
            && !admission.wait_for_reader_slot().await
        {
            deny(&reply, &request, TOO_MANY_READERS.to_owned()).await?;
            return Ok(Next::Continue);
        }

        if has_left && !is_allowed_after_leave(&request) {
            deny(&reply, &request, LEFT_ERROR.to_owned()).await?;
            return Ok(Next::Continue);
        }

        self.session.perform(&reply, request).await
    }

    /// Reads the body of a request. The result is empty for a command without a body.
    async fn read_body(&mut self, command: &str) -> Result<Zeroizing<Vec<u8>>, Problem> {
        if Request::has_body(command) != Some(true) {
            return Ok(Zeroizing::default());
        }
        self.flush_before_reading().await?;
        let time_limit = self.request_timeout();
        match read_frame(&mut self.requests, time_limit).await {
            Ok(Some(body)) => Ok(body),
            Ok(None) => Err("decode failed: EOF".into()),
            Err(error) => Err(format!("decode failed: {error}").into()),
        }
    }

    /// Waits a moment so that the client closes the connection first. Serf's own client treats an answer and the end of
    /// the connection as two events, and may see the end before the answer.
    async fn wait_for_client_close(&mut self) {
        let _ = timeout(RPC_LINGER, self.requests.discard()).await;
    }

    /// Closes the sending side, then reads for a moment what the client has already sent. Closing with unread
    /// bytes would reset the connection, and the last answer could be lost.
    async fn linger(&mut self) {
        self.session.rotation = None;
        // A subscription's task may hold the sending side while it waits for a client that no longer reads.
        self.session.subscriptions.close().await;
        let ending = async {
            self.outbox.close().await;
            self.requests.discard().await;
        };
        let _ = timeout(RPC_LINGER, ending).await;
    }
}

/// The beginning of the log line about a request that ends its connection.
const REQUEST_FAILED: &str = "Failed to evaluate request";

const TOO_MANY_READERS: &str = "Too many read-only RPC clients: they may use half of rpc_max_clients, and none is idle. Try \
    again later, or connect with full access";

const GOSSIP_ON_RPC_PORT: &str =
    "an agent seems to be joining this RPC port; it must join the gossip port (-bind) instead";

/// True for the first byte of a gossip stream: push/pull, compressed, encrypted or labelled
/// (docs/internals/protocol.md#a2-message-types). Each is a complete MessagePack integer, so it arrives as an object of
/// its own.
fn is_gossip(frame: &[u8]) -> bool {
    matches!(frame, [6 | 9 | 10 | 244])
}

/// Reads the next object, and copies it out of the reader's buffer. The copy may hold a token or a key, so it is erased
/// on drop.
async fn read_frame(
    requests: &mut FrameReader<Reader>,
    time_limit: Option<Duration>,
) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let frame = match time_limit {
        None => requests.next().await?,
        Some(limit) => timeout(limit, requests.next())
            .await
            .map_err(|_| io::Error::other("timed out waiting for the rest of the request"))??,
    };
    Ok(frame.map(|frame| Zeroizing::new(frame.to_vec())))
}

fn admission_timeout_error() -> io::Error {
    io::Error::other("timed out waiting for the handshake or authentication")
}
