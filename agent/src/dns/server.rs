//! The sockets of the DNS server. It answers datagrams one after the other. Each TCP client has its own task and
//! timeouts.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use socket2::Type;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::task::{spawn_local, yield_now};
use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};

use super::answer::{Transport, answer};
use super::directory::MemberCache;
use super::zone::Zone;
use crate::events::source::MemberSource;
use crate::listen::{self, Connection, ListenError, Listener, Slot, Slots};
use fyrd_runtime::driver::{ACCEPT_ERROR_BACKOFF, SourceAddresses, is_per_datagram_error};
use fyrd_runtime::panics::{isolate, supervise};

/// The maximum size of a question. A name has at most 255 bytes. The other bytes are room for options.
const DNS_QUESTION_MAX: usize = 4096;

/// The maximum number of TCP clients at a time. A resolver needs one connection.
const DNS_CONNECTIONS_MAX: usize = 64;

/// The time that a TCP client may take for its next question after an answer.
const DNS_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time within which a TCP client must accept its answer.
const DNS_WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The UDP and TCP sockets at which questions arrive. Both have the same port.
#[derive(Debug)]
pub struct Sockets {
    udp: UdpSocket,
    tcp: Listener,
}

impl Sockets {
    /// Opens both sockets. `0.0.0.0` and `[::]` stand for all addresses, of IPv4 and of IPv6.
    pub async fn bind(addr: SocketAddr) -> Result<Sockets, ListenError> {
        let udp = listen::bind(addr, bind_udp);
        let udp = udp.map_err(|error| ListenError::new("udp", addr, error))?;
        let tcp = Listener::tcp(addr).await?;
        Ok(Sockets { udp, tcp })
    }
}

fn bind_udp(addr: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = listen::socket(addr, Type::DGRAM)?;
    socket.bind(&addr.into())?;
    UdpSocket::from_std(socket.into())
}

/// Answers questions until the caller drops the future. Call it within a `LocalRuntime`.
pub async fn serve<S: MemberSource>(sockets: Sockets, source: S, zone: Zone) {
    let events = source.events().await;
    let resolver = Rc::new(Resolver {
        directory: Rc::new(MemberCache::new(source)),
        zone,
    });
    if let Some(events) = events {
        spawn_local(supervise(
            "the DNS cache",
            Rc::clone(&resolver.directory).watch(events),
        ));
    }
    tokio::join!(
        serve_udp(&sockets.udp, &resolver),
        serve_tcp(&sockets.tcp, &resolver)
    );
}

/// The state that all clients share.
#[derive(Debug)]
struct Resolver<S> {
    directory: Rc<MemberCache<S>>,
    zone: Zone,
}

impl<S: MemberSource> Resolver<S> {
    async fn answer(&self, packet: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let known = self.directory.known().await;
        let ttl = if known.may_be_stale { 0 } else { self.zone.ttl() };
        answer(packet, &self.zone, known.live.as_deref(), ttl, transport)
    }
}

async fn serve_udp<S: MemberSource>(socket: &UdpSocket, resolver: &Resolver<S>) {
    let mut buffer = vec![0; DNS_QUESTION_MAX];
    let mut sources = SourceAddresses::enable_on(socket);
    loop {
        let received = socket.readable().await.and_then(|()| match &mut sources {
            Some(sources) => sources.try_recv_from(socket, &mut buffer),
            None => socket.try_recv_from(&mut buffer),
        });
        match received {
            Ok((length, client)) => {
                let answer = resolver.answer(&buffer[..length], Transport::Udp);
                if let Ok(Some(answer)) = isolate("a DNS query", answer).await {
                    // The datagram may be lost. A client that gets no answer asks again.
                    let _ = match &sources {
                        Some(sources) => sources.try_send_to(socket, &answer, client),
                        None => socket.try_send_to(&answer, client),
                    };
                }
                // The gossip of the agent runs on the same thread and must not wait.
                yield_now().await;
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock || is_per_datagram_error(&error) => {
            }
            Err(error) => {
                error!(target: "agent.dns", "Failed to read a query: {error}");
                sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
    }
}

async fn serve_tcp<S: MemberSource>(listener: &Listener, resolver: &Rc<Resolver<S>>) {
    let log = |line: &str| warn!(target: "agent.dns", "{line}");
    let slots = Slots::new(DNS_CONNECTIONS_MAX, "DNS client", "", log);
    let log = |error| error!(target: "agent.dns", "Failed to accept client: {error}");
    let serve = |connection, slot| serve_client(connection, slot, Rc::clone(resolver));
    // If all slots are taken, a new connection is closed, so the resolver asks another server.
    listen::serve(
        "a DNS connection",
        listener,
        &slots,
        log,
        serve,
        |connection| async move { drop(connection) },
    )
    .await;
}

/// Serves one client. While the client sends no question, a new client may take its slot.
async fn serve_client<S: MemberSource>(mut connection: Connection, slot: Slot, resolver: Rc<Resolver<S>>) {
    let peer = std::mem::take(&mut connection.peer);
    loop {
        let question = tokio::select! {
            question = timeout(DNS_IDLE_TIMEOUT, read_query(&mut connection)) => question.ok().flatten(),
            () = slot.evicted() => None,
        };
        let Some(question) = question else { return };

        slot.set_idle(false);
        slot.admit();
        let Some(answer) = resolver.answer(&question, Transport::Tcp).await else {
            return;
        };

        let length = u16::try_from(answer.len()).unwrap_or(u16::MAX).to_be_bytes();
        let message = [&length[..], &answer].concat();
        let written = timeout(DNS_WRITE_TIMEOUT, connection.writer.write_all(&message)).await;
        if !matches!(written, Ok(Ok(()))) {
            debug!(target: "agent.dns", "Client {peer} is not reading its response");
            return;
        }
        slot.set_idle(true);
    }
}

/// The next question. `None` if the client closes the connection or its question is too long.
async fn read_query(connection: &mut Connection) -> Option<Vec<u8>> {
    let length = usize::from(connection.reader.read_u16().await.ok()?);
    if length > DNS_QUESTION_MAX {
        return None;
    }
    let mut question = vec![0; length];
    connection.reader.read_exact(&mut question).await.ok()?;
    Some(question)
}
