//! The driver's UDP socket, with a send queue for when its buffer is full, and a backoff after receive
//! errors.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::UdpSocket;

use super::counters::{NetworkStats, increment};
use super::sockets::{LinkScope, is_per_datagram_error, to_socket_family, unmap_ipv4};
use super::source::SourceAddresses;
use crate::clock;
use crate::go;
use fyrd_core::time::Time;

/// The maximum number of datagrams that are queued while the socket's send buffer is full. Gossip is
/// redundant, so a longer queue is not worthwhile.
const SEND_QUEUE_LEN: usize = 256;

/// How long to wait for the send queue to drain at shutdown.
const SHUTDOWN_SEND_TIMEOUT: Duration = Duration::from_millis(50);

/// The number of consecutive receive errors after which the socket itself is considered faulty.
pub(super) const CONSECUTIVE_ERRORS_MAX: u32 = 64;

/// Like [`CONSECUTIVE_ERRORS_MAX`], but for errors that each concern one datagram, such as the connection
/// resets of Windows. Even in a large cluster, an agent sends fewer datagrams than this to dead members
/// before it receives one from a live member. With the backoff that follows, a socket that always fails costs
/// little.
pub(super) const CONSECUTIVE_RESETS_MAX: u32 = 4096;

/// The pause before the driver reads a faulty socket again.
const RECEIVE_ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// The driver's UDP socket.
pub(super) struct DatagramSocket {
    socket: UdpSocket,
    socket_is_v6: bool,
    sources: Option<SourceAddresses>,
    link_scope: LinkScope,
    stats: Arc<NetworkStats>,
    /// Datagrams that wait for room in the socket's send buffer.
    unsent: VecDeque<(SocketAddr, Vec<u8>)>,
    /// The destination and error of each failed send that has not been reported to the endpoint yet.
    unreported_failures: Vec<(SocketAddr, String)>,
    /// True once a send has failed because the socket is bound to a loopback address.
    is_confined_to_loopback: bool,
    /// Consecutive receive errors.
    consecutive_errors: u32,
    /// Until when reading is suspended after too many receive errors, if it is.
    backoff_until: Option<Time>,
}

impl DatagramSocket {
    pub fn new(
        socket: UdpSocket,
        socket_is_v6: bool,
        link_scope: LinkScope,
        stats: Arc<NetworkStats>,
    ) -> DatagramSocket {
        DatagramSocket {
            socket,
            socket_is_v6,
            sources: None,
            link_scope,
            stats,
            unsent: VecDeque::new(),
            unreported_failures: Vec::new(),
            is_confined_to_loopback: false,
            consecutive_errors: 0,
            backoff_until: None,
        }
    }

    /// Makes the socket send to each peer from the local address that the peer has sent to.
    pub fn with_source_addresses(self, sources: Option<SourceAddresses>) -> DatagramSocket {
        DatagramSocket { sources, ..self }
    }

    /// Switches to a socket at another address, and drops the queued datagrams.
    pub fn replace_socket(&mut self, socket: UdpSocket, is_v6: bool) {
        self.socket = socket;
        self.socket_is_v6 = is_v6;
        self.sources = None;
        self.unsent.clear();
    }

    /// Waits until the socket is readable. Never completes during a backoff.
    pub async fn readable(&self) -> io::Result<()> {
        match self.backoff_until {
            Some(_) => std::future::pending().await,
            None => self.socket.readable().await,
        }
    }

    /// Returns true if no datagram waits to be read. This asks the kernel, because tokio learns of datagrams only later.
    pub fn is_drained(&self) -> bool {
        let next = SockRef::from(&self.socket).peek_sender();
        next.is_err_and(|error| !is_per_datagram_error(&error))
    }

    /// Reads a datagram with `read`, which is `UdpSocket::try_recv_from` outside of tests. Counts and logs
    /// errors. `WouldBlock` means that no datagram is available, or that reading is suspended by a backoff.
    pub fn receive(
        &mut self,
        buffer: &mut [u8],
        read: impl FnOnce(&UdpSocket, &mut [u8]) -> io::Result<(usize, SocketAddr)>,
    ) -> io::Result<(usize, SocketAddr)> {
        if self.backoff_until.is_some() {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let received = match &mut self.sources {
            Some(sources) => sources.try_recv_from(&self.socket, buffer),
            None => read(&self.socket, buffer),
        };
        match received {
            Ok((len, from)) => {
                self.consecutive_errors = 0;
                self.stats.traffic().udp_received.add(len as f64);
                Ok((len, self.link_scope.strip_scope(unmap_ipv4(from))))
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::WouldBlock {
                    self.record_receive_error(&error);
                }
                Err(error)
            }
        }
    }

    /// Counts and logs a receive error. After too many consecutive errors, suspends reading for a moment. The
    /// limit is much higher for errors that concern only one datagram, and not the socket.
    pub fn record_receive_error(&mut self, error: &io::Error) {
        increment(&self.stats.counters.receive_errors);
        self.consecutive_errors += 1;
        let in_row_max = if is_per_datagram_error(error) {
            CONSECUTIVE_RESETS_MAX
        } else {
            CONSECUTIVE_ERRORS_MAX
        };
        if self.consecutive_errors >= in_row_max {
            self.consecutive_errors = 0;
            self.backoff_until = Some(clock::now() + RECEIVE_ERROR_BACKOFF);
        }

        let reason = go::os_error(error);
        if is_per_datagram_error(error) {
            // Windows reports such an error for each datagram that was sent to a stopped agent.
            tracing::debug!(target: "memberlist", "Error reading UDP packet: {reason}");
            return;
        }
        self.stats
            .log_peer_error(format_args!("Error reading UDP packet: {reason}"));
    }

    /// When the current receive backoff ends, if there is one.
    pub fn backoff_until(&self) -> Option<Time> {
        self.backoff_until
    }

    /// Resumes reading if the receive backoff has expired.
    pub fn end_expired_backoff(&mut self) {
        self.backoff_until = self.backoff_until.filter(|until| *until > clock::now());
    }

    /// Sends a packet, or queues it if the socket's send buffer is full.
    pub fn send(&mut self, to: SocketAddr, packet: &[u8]) {
        let Some(target) = to_socket_family(to, self.socket_is_v6) else {
            let reason = "the socket's address family does not match the destination";
            self.record_send_error(to, &io::Error::new(io::ErrorKind::InvalidInput, reason));
            return;
        };
        if !self.unsent.is_empty() {
            // The packet must not overtake the waiting datagrams.
            self.enqueue(target, packet);
            return;
        }

        match self.try_send(packet, target) {
            Ok(len) => self.stats.count_sent_datagram(len),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.enqueue(target, packet),
            Err(error) => self.record_send_error(to, &error),
        }
    }

    fn try_send(&self, packet: &[u8], to: SocketAddr) -> io::Result<usize> {
        match &self.sources {
            Some(sources) => sources.try_send_to(&self.socket, packet, self.link_scope.add_scope(to)),
            None => self.socket.try_send_to(packet, self.link_scope.add_scope(to)),
        }
    }

    fn enqueue(&mut self, to: SocketAddr, packet: &[u8]) {
        if self.unsent.len() < SEND_QUEUE_LEN {
            self.unsent.push_back((to, packet.to_vec()));
        } else {
            increment(&self.stats.counters.datagrams_unsent);
            self.stats.log_warning(format_args!(
                "the network is congested, dropped a datagram to {}",
                unmap_ipv4(to)
            ));
        }
    }

    /// Waits until the socket has room for the waiting datagrams. Never completes if there are none.
    pub async fn writable(&self) {
        if self.unsent.is_empty() {
            std::future::pending::<()>().await;
        }
        // On an error, `send_queued` fails too, and reports it.
        let _ = self.socket.writable().await;
    }

    /// Sends queued datagrams until the socket's send buffer is full.
    pub fn send_queued(&mut self) {
        while let Some((to, packet)) = self.unsent.front() {
            let to = *to;
            match self.try_send(packet, to) {
                Ok(len) => self.stats.count_sent_datagram(len),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => self.record_send_error(unmap_ipv4(to), &error),
            }
            self.unsent.pop_front();
        }
    }

    /// Makes a last attempt to send the queued datagrams at shutdown, since they may include a leave message.
    pub async fn finish(&mut self) {
        if !self.unsent.is_empty() {
            let _ = tokio::time::timeout(SHUTDOWN_SEND_TIMEOUT, self.writable()).await;
            self.send_queued();
        }
    }

    /// Like [`DatagramSocket::record_send_failure`]. If the bind address is the cause, all further sends to other
    /// hosts fail too, so that is logged only once.
    fn record_send_error(&mut self, to: SocketAddr, error: &io::Error) {
        let reason = go::os_error(error);
        let bound = self.socket.local_addr().ok();
        let Some(bound) = bound.filter(|bound| is_due_to_loopback(*bound, to, error.kind())) else {
            self.record_send_failure(to, &reason);
            return;
        };

        if !self.is_confined_to_loopback {
            self.is_confined_to_loopback = true;
            self.stats.log_peer_error(format_args!(
                "Failed to send UDP packet to {to}: {reason}. This agent is bound to the loopback address \
                 {bound}, so it cannot gossip with other hosts. Set -bind to an address that they can reach"
            ));
        }
        self.count_send_failure(to, &reason);
    }

    /// True once a send has failed because the socket is bound to a loopback address.
    pub fn is_confined_to_loopback(&self) -> bool {
        self.is_confined_to_loopback
    }

    /// Counts and logs a failed send, and keeps it for [`DatagramSocket::take_failures`].
    pub fn record_send_failure(&mut self, to: SocketAddr, reason: &str) {
        let advice = self.link_scope.missing_scope_hint(to);
        self.stats.log_peer_error(format_args!(
            "Failed to send UDP packet to {to}: {reason}{advice}"
        ));
        self.count_send_failure(to, reason);
    }

    fn count_send_failure(&mut self, to: SocketAddr, reason: &str) {
        increment(&self.stats.counters.datagrams_unsent);
        if self.unreported_failures.len() < SEND_QUEUE_LEN {
            self.unreported_failures.push((to, reason.to_owned()));
        }
    }

    /// Returns the failed sends since the last call.
    pub fn take_failures(&mut self) -> Vec<(SocketAddr, String)> {
        std::mem::take(&mut self.unreported_failures)
    }
}

/// True if a send has failed because a loopback socket cannot reach other hosts. It does reach the other
/// addresses of its own host, so an error such as a firewall's does not count.
fn is_due_to_loopback(bound: SocketAddr, to: SocketAddr, error: io::ErrorKind) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    let is_loopback = |addr: SocketAddr| addr.ip().to_canonical().is_loopback();
    // These are the errors of Linux, the BSDs and Windows.
    let is_unroutable = matches!(error, InvalidInput | AddrNotAvailable | NetworkUnreachable);
    is_unroutable && is_loopback(bound) && !is_loopback(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bind_address_is_blamed_only_if_a_loopback_socket_has_no_route_to_another_host() {
        use io::ErrorKind::*;
        for (bound, to, error, expected) in [
            ("127.0.1.1:1", "10.0.0.1:1", InvalidInput, true),
            ("127.0.0.1:1", "10.0.0.1:1", AddrNotAvailable, true),
            ("[::1]:1", "[fd00::1]:1", NetworkUnreachable, true),
            ("127.0.0.1:1", "10.0.0.1:1", PermissionDenied, false),
            ("127.0.0.1:1", "[::1]:1", InvalidInput, false),
            ("10.0.0.2:1", "10.0.0.1:1", InvalidInput, false),
        ] {
            let is_blamed = is_due_to_loopback(bound.parse().unwrap(), to.parse().unwrap(), error);
            assert_eq!(is_blamed, expected, "{bound} to {to}: {error}");
        }
    }
}
