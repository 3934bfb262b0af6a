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

use super::answer::{Carrier, answer};
use super::directory::Directory;
use super::zone::Zone;
use crate::events::source::MemberSource;
use crate::go;
use crate::listen::{self, Connection, Listener, Slot, Slots};
use fyrd_runtime::driver::{ACCEPT_ERROR_BACKOFF, SourceAddresses, is_per_datagram_error};
use fyrd_runtime::problem::Problem;

/// The maximum size of a question. A name has at most 255 bytes. The other bytes are room for options.
const DNS_QUESTION_MAX: usize = 4096;

/// The maximum number of TCP clients at a time. A resolver needs one connection.
const DNS_CONNECTIONS_MAX: usize = 64;

/// The time that a TCP client may take for its next question after an answer.
const DNS_IDLE: Duration = Duration::from_secs(30);

/// The time within which a TCP client must accept its answer.
const DNS_WRITE: Duration = Duration::from_secs(5);

/// The UDP and TCP sockets at which questions arrive. Both have the same port.
#[derive(Debug)]
pub struct Sockets {
    udp: UdpSocket,
    tcp: Listener,
}

impl Sockets {
    /// Opens both sockets. `0.0.0.0` and `[::]` stand for all addresses, of IPv4 and of IPv6.
    pub async fn bind(addr: SocketAddr) -> Result<Sockets, Problem> {
        let udp = listen::bind(addr, bind_udp);
        let udp = udp.map_err(|e| format!("listen udp {addr}: bind: {}", go::os_error(&e)))?;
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
    let names = Rc::new(Names {
        directory: Rc::new(Directory::new(source)),
        zone,
    });
    if let Some(events) = events {
        spawn_local(Rc::clone(&names.directory).watch(events));
    }
    tokio::join!(datagrams(&sockets.udp, &names), streams(&sockets.tcp, &names));
}

/// The state that all clients share.
#[derive(Debug)]
struct Names<S> {
    directory: Rc<Directory<S>>,
    zone: Zone,
}

impl<S: MemberSource> Names<S> {
    async fn answer(&self, packet: &[u8], carrier: Carrier) -> Option<Vec<u8>> {
        let known = self.directory.known().await;
        let ttl = if known.may_be_old { 0 } else { self.zone.ttl() };
        answer(packet, &self.zone, known.living.as_deref(), ttl, carrier)
    }
}

async fn datagrams<S: MemberSource>(socket: &UdpSocket, names: &Names<S>) {
    let mut buffer = vec![0; DNS_QUESTION_MAX];
    let mut sources = SourceAddresses::enable_on(socket);
    loop {
        let received = socket.readable().await.and_then(|()| match &mut sources {
            Some(sources) => sources.try_recv_from(socket, &mut buffer),
            None => socket.try_recv_from(&mut buffer),
        });
        match received {
            Ok((length, client)) => {
                if let Some(answer) = names.answer(&buffer[..length], Carrier::Udp).await {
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

async fn streams<S: MemberSource>(listener: &Listener, names: &Rc<Names<S>>) {
    let log = |line: &str| warn!(target: "agent.dns", "{line}");
    let slots = Slots::new(DNS_CONNECTIONS_MAX, "DNS client", "", log);
    let log = |error| error!(target: "agent.dns", "Failed to accept client: {error}");
    let serve = |connection, slot| converse(connection, slot, Rc::clone(names));
    // If all slots are taken, a new connection is closed, so the resolver asks another server.
    listen::serve(listener, &slots, log, serve, |connection| async move {
        drop(connection)
    })
    .await;
}

/// Serves one client. While the client sends no question, a new client may take its slot.
async fn converse<S: MemberSource>(mut connection: Connection, slot: Slot, names: Rc<Names<S>>) {
    let peer = std::mem::take(&mut connection.peer);
    loop {
        let question = tokio::select! {
            question = timeout(DNS_IDLE, read(&mut connection)) => question.ok().flatten(),
            () = slot.wanted() => None,
        };
        let Some(question) = question else { return };
        slot.set_idle(false);
        slot.admit();
        let Some(answer) = names.answer(&question, Carrier::Tcp).await else {
            return;
        };
        let length = u16::try_from(answer.len()).unwrap_or(u16::MAX).to_be_bytes();
        let message = [&length[..], &answer].concat();
        let written = timeout(DNS_WRITE, connection.writer.write_all(&message)).await;
        if !matches!(written, Ok(Ok(()))) {
            debug!(target: "agent.dns", "Client {peer} is not reading its response");
            return;
        }
        slot.set_idle(true);
    }
}

/// The next question. `None` if the client closes the connection or its question is too long.
async fn read(connection: &mut Connection) -> Option<Vec<u8>> {
    let length = usize::from(connection.reader.read_u16().await.ok()?);
    if length > DNS_QUESTION_MAX {
        return None;
    }
    let mut question = vec![0; length];
    connection.reader.read_exact(&mut question).await.ok()?;
    Some(question)
}
