//! Serves one connection: reads requests, requires the handshake and the token, and closes without losing answers.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::{error, warn};
use zeroize::Zeroizing;

use super::Backend;
use super::auth_throttle::AuthThrottle;
use super::members::Listing;
use super::outbox::{Outbox, Reply};
use super::permissions::{Permissions, only_reads};
use super::session::{Next, Session, deny};
use super::subscriptions::Subscriptions;
use crate::listen::{Connection, Reader, Slot};
use crate::rpc::frame::{FrameReader, MAX_REQUEST_BYTES};
use crate::rpc::types::{Request, RequestHeader, UNSUPPORTED_COMMAND};
use fyrd_runtime::problem::Problem;

/// The time for an RPC client's handshake, and for its token if one is needed. Without this limit, strangers could hold
/// all slots. Afterwards the client may idle for as long as it likes.
const RPC_INTRODUCTION: Duration = Duration::from_secs(60);

/// The maximum size of an object from an RPC client before its handshake and token. A token is much shorter.
const RPC_FRAME_OF_STRANGER: usize = 4 * 1024;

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
    introduced_by: Instant,
    /// The client's slot; `None` once another client has got it.
    slot: Option<Slot>,
    peer: String,
}

/// Refuses a client that gets no slot. The client reads the reason in the answer to its first request.
pub(super) async fn refuse(connection: Connection, max: usize) {
    let Connection { reader, writer, .. } = connection;
    let requests = FrameReader::new(reader, RPC_FRAME_OF_STRANGER);
    let mut requests = requests;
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
        slot: Slot,
        auth_throttle: AuthThrottle,
        listing: Rc<Listing>,
    ) -> Client<B> {
        let Connection {
            reader,
            writer,
            peer,
            source,
            entrance,
        } = connection;
        Client {
            requests: FrameReader::new(reader, RPC_FRAME_OF_STRANGER),
            outbox: Outbox::new(writer),
            header: RequestHeader::default(),
            session: Session::new(
                backend,
                Subscriptions::new(&peer),
                (source, entrance),
                auth_throttle,
                listing,
            ),
            introduced_by: Instant::now() + RPC_INTRODUCTION,
            slot: Some(slot),
            peer,
        }
    }

    pub(super) async fn run(mut self, left: Rc<Notify>) {
        match self.converse().await {
            Ok(true) => {
                self.wait_for_its_end().await;
                left.notify_one();
            }
            Ok(false) => {}
            Err(reason) => error!(target: "agent.ipc", "{reason} client={}", self.peer),
        }
        self.linger().await;
    }

    /// Serves requests until the connection ends. Returns true if the agent has left. An error is meant for the log.
    async fn converse(&mut self) -> Result<bool, Problem> {
        loop {
            self.flush_before_reading().await?;
            let Some(header) = self.next_header().await? else {
                return Ok(false);
            };
            self.header = header;
            self.session.backend.note_request();
            self.session.subscriptions.tidy();
            let handling = self.handle().await;
            match handling.map_err(|problem| problem.about(FAILED))? {
                Next::Continue => self.note_admission(),
                Next::Left => return Ok(true),
                Next::Close(problem) => return Err(problem.about(FAILED)),
            }
        }
    }

    /// Sends held answers before the next read, because the client may wait for them before it sends more.
    async fn flush_before_reading(&mut self) -> Result<(), Problem> {
        if self.outbox.holds() && !self.requests.has_next() {
            self.outbox.flush().await?;
        }
        Ok(())
    }

    async fn next_header(&mut self) -> Result<Option<RequestHeader>, Problem> {
        let fail = |problem: Problem| problem.about("failed to decode request header");
        match self.next_request().await {
            Ok(Some(frame)) if !self.session.is_greeted() && is_gossip(&frame) => Err(fail(GOSSIP.into())),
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
            let is_idle = self.session.subscriptions.tidy();
            let limit = self.introduction_limit();
            let Some(slot) = &self.slot else {
                return Ok(None);
            };
            slot.set_idle(is_idle);
            let frame = async { own(self.requests.next().await) };
            tokio::select! {
                // A request that has arrived is served even if another client wants the slot.
                biased;
                frame = frame => {
                    slot.set_idle(false);
                    return frame;
                }
                () = sleep_until(limit.unwrap_or_else(Instant::now)), if limit.is_some() => return Err(not_in_time()),
                // Without this subscription, the client may be idle.
                () = self.session.subscriptions.one_ended() => continue,
                () = slot.wanted() => {}
            }
            self.give_way().await;
        }
    }

    /// Closes the connection of an idle client, and tells it the reason under the request number 0. No request has this
    /// number, so Serf's own client ignores the message.
    async fn give_way(&mut self) {
        self.slot = None;
        let reason = "Idle connection closed: the limit of RPC clients (rpc_max_clients) is reached";
        // An error means that the client is gone.
        let _ = self.outbox.answer(0, reason, None::<&()>).await;
    }

    fn introduction_limit(&self) -> Option<Instant> {
        (!self.is_admitted()).then_some(self.introduced_by)
    }

    /// Reads the next object. A client that has not introduced itself has a deadline, so that it cannot hold a slot for
    /// ever.
    async fn next_frame(&mut self) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
        let limit = self.introduction_limit();
        let next = self.requests.next();
        match limit {
            None => own(next.await),
            Some(limit) => own(timeout_at(limit, next).await.map_err(|_| not_in_time())?),
        }
    }

    /// Marks the client as introduced once it has its rights. Such a client keeps its slot longer than strangers, and
    /// may send large requests.
    fn note_admission(&mut self) {
        if self.is_admitted()
            && let Some(slot) = &self.slot
            && slot.admit()
        {
            self.requests.set_limit(MAX_REQUEST_BYTES);
        }
    }

    fn is_admitted(&self) -> bool {
        self.session.is_greeted() && self.session.permissions() != Permissions::None
    }

    async fn handle(&mut self) -> Result<Next, Problem> {
        let command = self.header.command.clone();
        let reply = Reply {
            outbox: self.outbox.clone(),
            seq: self.header.seq,
        };
        let body = self.read_body(&command).await;
        if !self.session.is_greeted() && command != "handshake" {
            reply.refuse("Handshake required").await?;
            return Ok(Next::Close("Handshake required".into()));
        }
        if self.session.permissions() == Permissions::None && command != "handshake" && command != "auth" {
            warn!(target: "agent.ipc", "Client sending commands before auth");
            reply.refuse("Authentication required").await?;
            // If the body exceeded the limit for strangers, its error ends the connection.
            return body.map(|_| Next::Continue);
        }
        let request = Request::decode(&command, &body?).map_err(|error| format!("decode failed: {error}"))?;
        let Some(request) = request else {
            reply.refuse(UNSUPPORTED_COMMAND).await?;
            return Ok(Next::Close(format!("command '{command}' not recognized").into()));
        };
        if let Permissions::Read(socket) = self.session.permissions()
            && !only_reads(&request)
        {
            deny(&reply, &request, socket).await?;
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
        match self.next_frame().await {
            Ok(Some(body)) => Ok(body),
            Ok(None) => Err("decode failed: EOF".into()),
            Err(error) => Err(format!("decode failed: {error}").into()),
        }
    }

    /// Waits a moment so that the client closes the connection first. Serf's own client treats an answer and the end of
    /// the connection as two events, and may see the end before the answer.
    async fn wait_for_its_end(&mut self) {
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
const FAILED: &str = "Failed to evaluate request";

const GOSSIP: &str =
    "an agent seems to be joining this RPC port; it must join the gossip port (-bind) instead";

/// True for the first byte of a gossip stream: push/pull, compressed, encrypted or labelled
/// (docs/internals/protocol.md#a2-message-types). Each is a complete MessagePack integer, so it arrives as an object of its own.
fn is_gossip(frame: &[u8]) -> bool {
    matches!(frame, [6 | 9 | 10 | 244])
}

/// Copies an object out of the reader's buffer. The copy may hold a token or a key, so it is erased on drop.
fn own(frame: io::Result<Option<&[u8]>>) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    Ok(frame?.map(|frame| Zeroizing::new(frame.to_vec())))
}

fn not_in_time() -> io::Error {
    io::Error::other("timed out waiting for the handshake or authentication")
}
