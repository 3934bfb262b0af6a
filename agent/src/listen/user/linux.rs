//! Finds a socket with one exact `sock_diag` request, whose cost does not depend on the number of sockets. See
//! sock_diag(7).

use std::io::{self, Read};
use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage, TCP_ESTABLISHED, TCP_FIN_WAIT1, TCP_FIN_WAIT2,
};
use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::Type;

use super::{Socket, User, identify};

/// The socket with these addresses. If there is none, the kernel returns a listener on the port of `local` instead.
pub(super) fn find_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Socket>> {
    Ok(query(local, remote)?.map(|socket| Socket {
        owner: User::with_id(owner(&socket)),
        is_connected: matches!(socket.state, TCP_ESTABLISHED | TCP_FIN_WAIT1 | TCP_FIN_WAIT2),
    }))
}

/// The user ID of the socket that [`find_socket`] finds, if it is known.
pub(super) fn find_owner(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    Ok(query(local, remote)?.as_ref().and_then(owner))
}

fn query(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<InetResponseHeader>> {
    let netlink = socket2::Socket::new(
        AF_NETLINK.into(),
        Type::DGRAM.nonblocking(),
        Some(NETLINK_SOCK_DIAG.into()),
    )?;
    // The kernel queues its answer before `send` returns.
    netlink.send(&request(local, remote))?;
    let mut answer = [0; ANSWER_BYTES_MAX];
    let length = (&netlink).read(&mut answer)?;

    let answer = NetlinkMessage::deserialize(&answer[..length]).map_err(io::Error::other)?;
    match answer.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => Ok(Some(found.header)),
        NetlinkPayload::Error(error) if error.to_io().kind() == io::ErrorKind::NotFound => Ok(None),
        NetlinkPayload::Error(error) => Err(error.to_io()),
        _ => Err(io::Error::other("unexpected answer from sock_diag")),
    }
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let (family, interface_id) = match local {
        SocketAddr::V4(_) => (AF_INET, 0),
        SocketAddr::V6(local) => (AF_INET6, local.scope_id()),
    };
    let mut message = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_address: local.ip(),
            source_port: local.port(),
            destination_address: remote.ip(),
            destination_port: remote.port(),
            interface_id,
            cookie: ANY_COOKIE,
        },
    }));
    message.header.flags = NLM_F_REQUEST;
    message.finalize();

    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

fn owner(socket: &InetResponseHeader) -> Option<u32> {
    // A socket that its process has closed has no inode, and is reported as root's.
    if socket.inode == 0 {
        return None;
    }
    identify(socket.uid)
}

/// `INET_DIAG_NOCOOKIE`: the addresses alone select the socket.
const ANY_COOKIE: [u8; 8] = [0xff; 8];

/// An answer without extensions has about 130 bytes.
const ANSWER_BYTES_MAX: usize = 1024;
