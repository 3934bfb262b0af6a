//! The driver's UDP socket, and the datagrams that wait until it has room.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;

use super::ledger::{Ledger, count};
use super::sockets::{HomeLink, is_of_one_datagram, plain, to_socket_family};
use super::source::Sources;
use crate::clock;
use crate::go;
use fyrd_core::time::Time;

/// The maximum number of datagrams that wait while the operating system accepts no more. Gossip repeats itself, so
/// older datagrams are not worth keeping.
const UNSENT_DATAGRAMS: usize = 256;

/// The time to send the waiting datagrams when the agent ends.
const LAST_SEND: Duration = Duration::from_millis(50);

/// After this many receive errors in a row, the fault must lie with the socket itself.
pub(super) const RECEIVE_ERRORS_IN_ROW: u32 = 64;

/// Like [`RECEIVE_ERRORS_IN_ROW`], but for errors that each take one datagram off the queue, as on Windows. An agent of
/// a large cluster sends fewer datagrams to dead members before it hears from a live one. With the pause that follows,
/// even a socket that always fails costs little.
pub(super) const RECEIVE_RESETS_IN_ROW: u32 = 4096;

/// The pause before the driver reads a faulty socket again.
const RECEIVE_PAUSE: Duration = Duration::from_millis(50);

/// The driver's UDP socket.
pub(super) struct Datagrams {
    socket: UdpSocket,
    socket_is_v6: bool,
    sources: Option<Sources>,
    home: HomeLink,
    ledger: Arc<Ledger>,
    /// Datagrams for which the operating system had no room yet.
    unsent: VecDeque<(SocketAddr, Vec<u8>)>,
    /// The failed sends that the node has not been told about yet.
    failed: Vec<(SocketAddr, String)>,
    /// Consecutive receive errors.
    errors_in_row: u32,
    /// The time until which the socket rests after too many receive errors; `None` if it does not rest.
    rest_until: Option<Time>,
}

impl Datagrams {
    pub fn new(socket: UdpSocket, socket_is_v6: bool, home: HomeLink, ledger: Arc<Ledger>) -> Datagrams {
        Datagrams {
            socket,
            socket_is_v6,
            sources: None,
            home,
            ledger,
            unsent: VecDeque::new(),
            failed: Vec::new(),
            errors_in_row: 0,
            rest_until: None,
        }
    }

    /// Sends to each peer from the local address that it has used.
    pub fn with_sources(self, sources: Option<Sources>) -> Datagrams {
        Datagrams { sources, ..self }
    }

    /// Continues with a socket at another address.
    pub fn replace_socket(&mut self, socket: UdpSocket, is_v6: bool) {
        self.socket = socket;
        self.socket_is_v6 = is_v6;
        self.sources = None;
        self.unsent.clear();
    }

    /// Waits for datagrams. Never completes while the socket rests.
    pub async fn readable(&self) -> io::Result<()> {
        match self.rest_until {
            Some(_) => std::future::pending().await,
            None => self.socket.readable().await,
        }
    }

    /// Reads a datagram with `read`, which is `UdpSocket::try_recv_from` outside of tests. Errors are counted
    /// and logged here. `WouldBlock` means that no datagram waits, or that the socket rests.
    pub fn receive(
        &mut self,
        buffer: &mut [u8],
        read: impl FnOnce(&UdpSocket, &mut [u8]) -> io::Result<(usize, SocketAddr)>,
    ) -> io::Result<(usize, SocketAddr)> {
        if self.rest_until.is_some() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let received = match &mut self.sources {
            Some(sources) => sources.try_recv_from(&self.socket, buffer),
            None => read(&self.socket, buffer),
        };
        match received {
            Ok((len, from)) => {
                self.errors_in_row = 0;
                self.ledger.traffic().udp_received.add(len as f64);
                Ok((len, self.home.enter(plain(from))))
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::WouldBlock {
                    self.note_receive_error(&error);
                }
                Err(error)
            }
        }
    }

    /// Notes a receive error. Usually such an error concerns a single datagram and not the socket. After many errors in
    /// a row, the socket rests for a moment. The limit is much higher for errors that each stand for one datagram.
    pub fn note_receive_error(&mut self, error: &io::Error) {
        count(&self.ledger.counters.receive_errors);
        self.errors_in_row += 1;
        let in_row_max = if is_of_one_datagram(error) {
            RECEIVE_RESETS_IN_ROW
        } else {
            RECEIVE_ERRORS_IN_ROW
        };
        if self.errors_in_row >= in_row_max {
            self.errors_in_row = 0;
            self.rest_until = Some(clock::now() + RECEIVE_PAUSE);
        }
        let reason = go::os_error(error);
        if is_of_one_datagram(error) {
            // Windows reports each datagram to a stopped agent in this way.
            tracing::debug!(target: "memberlist", "Error reading UDP packet: {reason}");
            return;
        }
        self.ledger
            .peer_error(format_args!("Error reading UDP packet: {reason}"));
    }

    /// The end of the socket's rest; `None` if it does not rest.
    pub fn rest_until(&self) -> Option<Time> {
        self.rest_until
    }

    /// Ends the socket's rest if it is over.
    pub fn check_rest(&mut self) {
        self.rest_until = self.rest_until.filter(|until| *until > clock::now());
    }

    /// Sends a packet. If the socket has no room, the packet waits.
    pub fn send(&mut self, to: SocketAddr, packet: &[u8]) {
        let Some(target) = to_socket_family(to, self.socket_is_v6) else {
            self.note_failure(to, "the socket's address family does not match the destination");
            return;
        };
        if !self.unsent.is_empty() {
            // The packet must not overtake the waiting datagrams.
            self.postpone(target, packet);
            return;
        }
        match self.try_send(packet, target) {
            Ok(len) => self.ledger.sent(len),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.postpone(target, packet),
            Err(error) => self.note_failure(to, &go::os_error(&error)),
        }
    }

    fn try_send(&self, packet: &[u8], to: SocketAddr) -> io::Result<usize> {
        match &self.sources {
            Some(sources) => sources.try_send_to(&self.socket, packet, self.home.leave(to)),
            None => self.socket.try_send_to(packet, self.home.leave(to)),
        }
    }

    fn postpone(&mut self, to: SocketAddr, packet: &[u8]) {
        if self.unsent.len() < UNSENT_DATAGRAMS {
            self.unsent.push_back((to, packet.to_vec()));
        } else {
            count(&self.ledger.counters.datagrams_unsent);
            self.ledger.warning(format_args!(
                "the network is congested, dropped a datagram to {}",
                plain(to)
            ));
        }
    }

    /// Waits until the socket has room for the waiting datagrams. Never completes if there are none.
    pub async fn writable(&self) {
        if self.unsent.is_empty() {
            std::future::pending().await;
        }
        // On an error, `send_waiting` fails too, and reports it.
        let _ = self.socket.writable().await;
    }

    /// Sends waiting datagrams while the socket has room.
    pub fn send_waiting(&mut self) {
        while let Some((to, packet)) = self.unsent.front() {
            let to = *to;
            match self.try_send(packet, to) {
                Ok(len) => self.ledger.sent(len),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => self.note_failure(plain(to), &go::os_error(&error)),
            }
            self.unsent.pop_front();
        }
    }

    /// Tries once more to send the waiting datagrams, because they may include the last ones of a leave.
    pub async fn finish(&mut self) {
        if !self.unsent.is_empty() {
            let _ = tokio::time::timeout(LAST_SEND, self.writable()).await;
            self.send_waiting();
        }
    }

    /// Counts and logs a datagram that could not be sent. The failure is kept for the node.
    pub fn note_failure(&mut self, to: SocketAddr, reason: &str) {
        count(&self.ledger.counters.datagrams_unsent);
        let advice = self.home.advice(to);
        self.ledger.peer_error(format_args!(
            "Failed to send UDP packet to {to}: {reason}{advice}"
        ));
        if self.failed.len() < UNSENT_DATAGRAMS {
            self.failed.push((to, reason.to_owned()));
        }
    }

    /// Returns the failed sends since the last call.
    pub fn take_failures(&mut self) -> Vec<(SocketAddr, String)> {
        std::mem::take(&mut self.failed)
    }
}
