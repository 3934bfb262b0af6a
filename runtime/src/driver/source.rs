//! Sends UDP replies from the local address that the peer has sent to.
//!
//! A UDP socket that is bound to a wildcard sends from the primary address of the outgoing interface. A peer that has
//! sent to a floating or secondary address then drops the reply, and so does its NAT router or firewall. Only Linux is
//! handled; elsewhere, bind to the address.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::UdpSocket;

/// The number of peers in one generation of the cache. Between this many and twice as many are remembered.
const PEERS_PER_GENERATION: usize = 8192;

/// Remembers to which local address each peer has last sent a datagram.
#[derive(Debug, Default)]
pub struct SourceAddresses {
    current_generation: HashMap<SocketAddr, IpAddr>,
    previous_generation: HashMap<SocketAddr, IpAddr>,
}

impl SourceAddresses {
    /// Makes the socket report each datagram's destination address. Returns `None` if the socket is not bound
    /// to a wildcard, or the operating system cannot do that.
    pub fn enable_on(socket: &UdpSocket) -> Option<SourceAddresses> {
        let bound = socket.local_addr().ok()?;
        let is_reported = bound.ip().is_unspecified() && system::report_destinations(socket, bound.is_ipv6());
        is_reported.then(SourceAddresses::default)
    }

    /// Like [`UdpSocket::try_recv_from`].
    pub fn try_recv_from(
        &mut self,
        socket: &UdpSocket,
        buffer: &mut [u8],
    ) -> io::Result<(usize, SocketAddr)> {
        let (len, from, destination) = system::receive(socket, buffer)?;
        if self.current_generation.len() >= PEERS_PER_GENERATION {
            self.previous_generation = std::mem::take(&mut self.current_generation);
        }
        self.current_generation.extend(destination.map(|ip| (from, ip)));
        Ok((len, from))
    }

    /// Like [`UdpSocket::try_send_to`].
    pub fn try_send_to(&self, socket: &UdpSocket, packet: &[u8], to: SocketAddr) -> io::Result<usize> {
        let source = self
            .current_generation
            .get(&to)
            .or_else(|| self.previous_generation.get(&to));
        match source.map(|source| system::send(socket, packet, *source, to)) {
            Some(Ok(len)) => Ok(len),
            // The address may have moved to another host, or was a broadcast address.
            Some(Err(_)) | None => socket.try_send_to(packet, to),
        }
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::io::{self, IoSlice, IoSliceMut};
    use std::net::{IpAddr, Ipv4Addr, SocketAddr};
    use std::os::fd::AsRawFd;

    use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
    use nix::sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
    };
    use tokio::io::Interest;
    use tokio::net::UdpSocket;

    pub fn report_destinations(socket: &UdpSocket, is_v6: bool) -> bool {
        if is_v6 {
            setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true).is_ok()
        } else {
            setsockopt(socket, sockopt::Ipv4PacketInfo, &true).is_ok()
        }
    }

    pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr, Option<IpAddr>)> {
        socket.try_io(Interest::READABLE, || {
            let mut parts = [IoSliceMut::new(buffer)];
            let mut control = nix::cmsg_space!(in6_pktinfo);
            let fd = socket.as_raw_fd();
            let flags = MsgFlags::empty();
            let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut control), flags)?;

            let from = message.address.and_then(|from| {
                let v4 = from.as_sockaddr_in().map(|from| SocketAddr::from(*from));
                v4.or_else(|| from.as_sockaddr_in6().map(|from| SocketAddr::from(*from)))
            });
            let destination = message
                .cmsgs()
                .into_iter()
                .flatten()
                .find_map(|control| match control {
                    ControlMessageOwned::Ipv4PacketInfo(info) => {
                        Some(Ipv4Addr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()).into())
                    }
                    ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
                    _ => None,
                });

            Ok((
                message.bytes,
                from.ok_or(io::ErrorKind::InvalidData)?,
                destination,
            ))
        })
    }

    pub fn send(socket: &UdpSocket, packet: &[u8], source: IpAddr, to: SocketAddr) -> io::Result<usize> {
        let send = |control: ControlMessage<'_>| {
            let parts = [IoSlice::new(packet)];
            let to = SockaddrStorage::from(to);
            Ok(sendmsg(
                socket.as_raw_fd(),
                &parts,
                &[control],
                MsgFlags::empty(),
                Some(&to),
            )?)
        };

        match source {
            IpAddr::V4(ip) => send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr {
                    s_addr: u32::from_ne_bytes(ip.octets()),
                },
                ipi_addr: in_addr { s_addr: 0 },
            })),
            IpAddr::V6(ip) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
                ipi6_ifindex: 0,
                ipi6_addr: in6_addr { s6_addr: ip.octets() },
            })),
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::io;
    use std::net::{IpAddr, SocketAddr};

    use tokio::net::UdpSocket;

    pub(crate) fn report_destinations(_: &UdpSocket, _: bool) -> bool {
        false
    }

    pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr, Option<IpAddr>)> {
        socket.try_recv_from(buffer).map(|(len, from)| (len, from, None))
    }

    pub fn send(socket: &UdpSocket, packet: &[u8], _: IpAddr, to: SocketAddr) -> io::Result<usize> {
        socket.try_send_to(packet, to)
    }
}
