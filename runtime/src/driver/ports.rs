//! The ports on which a [gateway](super) listens for its guests. The endpoint decides which ports to open, and where
//! their packets go.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::sockets::{
    LinkScope, Sockets, UDP_RECEIVE_BUFFER, is_per_datagram_error, to_socket_family, unmap_ipv4,
};
use super::streams::Streams;
use crate::panics::supervise;
use crate::problem::Problem;

/// The capacity of the queue of datagrams for guests. Further ones are dropped, because gossip is redundant.
const GUEST_QUEUE_LEN: usize = 1024;

/// Pause after a receive error.
const RECEIVE_ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// A datagram that has arrived on a guest's port.
pub(super) struct GuestDatagram {
    pub port: u16,
    pub from: SocketAddr,
    pub packet: Vec<u8>,
}

/// The UDP sockets and TCP listeners that are open for guests.
pub(super) struct GuestPorts {
    /// The IP address to bind, which is that of the agent's own sockets.
    ip: IpAddr,
    link_scope: LinkScope,
    open: BTreeMap<u16, (Arc<UdpSocket>, [AbortHandle; 2])>,
    received: mpsc::Receiver<GuestDatagram>,
    sender: mpsc::Sender<GuestDatagram>,
}

impl GuestPorts {
    pub fn new(ip: IpAddr, link_scope: LinkScope) -> GuestPorts {
        let (sender, arrived) = mpsc::channel(GUEST_QUEUE_LEN);
        GuestPorts {
            ip,
            link_scope,
            open: BTreeMap::new(),
            received: arrived,
            sender,
        }
    }

    /// Waits for the next datagram on any guest's port.
    pub async fn next(&mut self) -> Option<GuestDatagram> {
        self.received.recv().await
    }

    /// Returns the next datagram on any guest's port, without waiting.
    pub fn try_next(&mut self) -> Option<GuestDatagram> {
        self.received.try_recv().ok()
    }

    pub fn close(&mut self, port: u16) {
        if let Some((_, tasks)) = self.open.remove(&port) {
            for task in &tasks {
                task.abort();
            }
        }
    }

    /// Sends a datagram from a guest's port. Returns false if that fails.
    pub fn send(&self, port: u16, to: SocketAddr, packet: &[u8]) -> bool {
        let target = to_socket_family(to, self.ip.is_ipv6());
        let (Some((socket, _)), Some(target)) = (self.open.get(&port), target) else {
            return false;
        };
        socket
            .try_send_to(packet, self.link_scope.add_scope(target))
            .is_ok()
    }

    /// Moves all ports to another address. Returns those that cannot be opened there.
    pub fn rebind(&mut self, ip: IpAddr, streams: &mut Streams) -> Vec<(u16, Problem)> {
        self.ip = ip;
        let ports: Vec<u16> = self.open.keys().copied().collect();
        let reopen = |port| {
            self.close(port);
            Some((port, self.listen(port, streams).err()?))
        };
        ports.into_iter().filter_map(reopen).collect()
    }

    pub fn listen(&mut self, port: u16, streams: &mut Streams) -> Result<(), Problem> {
        let sockets = Sockets::bind_once(SocketAddr::new(self.ip, port))?;
        let socket = Arc::new(sockets.udp);
        let reading = receive_loop(socket.clone(), port, self.link_scope, self.sender.clone());
        let tasks = [
            streams.accept_for_guest(port, sockets.tcp),
            streams.tasks.spawn(supervise("a guest's port", reading)),
        ];
        self.open.insert(port, (socket, tasks));
        Ok(())
    }
}

/// Forwards the datagrams of one port to `sender`. Never completes.
async fn receive_loop(
    socket: Arc<UdpSocket>,
    port: u16,
    link_scope: LinkScope,
    sender: mpsc::Sender<GuestDatagram>,
) {
    loop {
        // Allocate only once the socket is readable. A buffer for each idle port would add up to megabytes.
        let mut packet = Vec::new();
        if socket.readable().await.is_ok() {
            packet.reserve_exact(UDP_RECEIVE_BUFFER);
        }

        match socket.try_recv_buf_from(&mut packet) {
            Ok((_, from)) => {
                packet.shrink_to_fit();
                let from = link_scope.strip_scope(unmap_ipv4(from));
                let _ = sender.try_send(GuestDatagram { port, from, packet });
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock || is_per_datagram_error(&error) => {
            }
            Err(_) => sleep(RECEIVE_ERROR_BACKOFF).await,
        }
    }
}
