//! The ports that this gateway keeps for guests. The endpoint says which ports there are, and where packets go.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::sockets::{HomeLink, Sockets, UDP_RECEIVE_BUFFER, is_of_one_datagram, plain, to_socket_family};
use super::streams::Streams;
use crate::problem::Problem;

/// Datagrams for guests that wait for the driver. Gossip repeats itself, so later ones are dropped.
const WAITING_FOR_GUESTS: usize = 1024;

/// Pause after a receive error.
const RECEIVE_PAUSE: Duration = Duration::from_millis(10);

/// A datagram that has come to a guest's port.
pub(super) struct GuestDatagram {
    pub port: u16,
    pub from: SocketAddr,
    pub packet: Vec<u8>,
}

/// The open ports.
pub(super) struct Ports {
    /// The address of the agent's own socket.
    ip: IpAddr,
    home: HomeLink,
    open: BTreeMap<u16, (Arc<UdpSocket>, [AbortHandle; 2])>,
    arrived: mpsc::Receiver<GuestDatagram>,
    sender: mpsc::Sender<GuestDatagram>,
}

impl Ports {
    pub fn new(ip: IpAddr, home: HomeLink) -> Ports {
        let (sender, arrived) = mpsc::channel(WAITING_FOR_GUESTS);
        Ports {
            ip,
            home,
            open: BTreeMap::new(),
            arrived,
            sender,
        }
    }

    /// The next datagram for a guest.
    pub async fn next(&mut self) -> Option<GuestDatagram> {
        self.arrived.recv().await
    }

    /// The next datagram for a guest, if one waits.
    pub fn try_next(&mut self) -> Option<GuestDatagram> {
        self.arrived.try_recv().ok()
    }

    pub fn close(&mut self, port: u16) {
        if let Some((_, tasks)) = self.open.remove(&port) {
            for task in &tasks {
                task.abort();
            }
        }
    }

    /// Sends a datagram from a guest's port. Returns false if the system does not take it.
    pub fn send(&self, port: u16, to: SocketAddr, packet: &[u8]) -> bool {
        let target = to_socket_family(to, self.ip.is_ipv6());
        let (Some((socket, _)), Some(target)) = (self.open.get(&port), target) else {
            return false;
        };
        socket.try_send_to(packet, self.home.leave(target)).is_ok()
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
        let reading = read(socket.clone(), port, self.home, self.sender.clone());
        let tasks = [
            streams.accept_for_guest(port, sockets.tcp),
            streams.tasks.spawn(reading),
        ];
        self.open.insert(port, (socket, tasks));
        Ok(())
    }
}

/// Reads the datagrams of a port. Never completes.
async fn read(socket: Arc<UdpSocket>, port: u16, home: HomeLink, sender: mpsc::Sender<GuestDatagram>) {
    loop {
        // A buffer for each port that has nothing to read would take megabytes.
        let mut packet = Vec::new();
        if socket.readable().await.is_ok() {
            packet.reserve_exact(UDP_RECEIVE_BUFFER);
        }
        match socket.try_recv_buf_from(&mut packet) {
            Ok((_, from)) => {
                packet.shrink_to_fit();
                let from = home.enter(plain(from));
                let _ = sender.try_send(GuestDatagram { port, from, packet });
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock || is_of_one_datagram(&error) => {}
            Err(_) => sleep(RECEIVE_PAUSE).await,
        }
    }
}
