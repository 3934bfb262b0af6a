//! Ports that are free for TCP and UDP, and reserved against all other tests on this machine.
#![allow(dead_code)]

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::sync::atomic::{AtomicU16, Ordering};

/// Below Linux's ephemeral range, so that no outgoing connection takes a port between its reservation and its use.
const FIRST_PORT: u16 = 18_000;
const PORT_COUNT: u16 = 8_000;

/// The ports that appear in the test vectors. An agent that receives a vector, possibly with one bit flipped, contacts
/// them, and must not reach another test's agent.
const TEST_VECTOR_PORTS: [u16; 6] = [7_946, 17_946, 27_946, 37_946, 47_946, 47_947];

/// A port number that stays reserved as long as this lives.
///
/// The reservation is an abstract Unix socket named after the number: it works across the processes of
/// different test binaries, disappears with its owner whatever ends it, and leaves the port itself free
/// to be bound and, when an agent is restarted, bound again.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _reservation: UnixDatagram,
}

impl Port {
    /// Finds and reserves a free port.
    pub fn reserve() -> Port {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        // Each process starts at a different offset, only to reduce collisions.
        let offset = std::process::id().wrapping_mul(61) as u16;
        for _ in 0..PORT_COUNT {
            let step = NEXT.fetch_add(1, Ordering::Relaxed).wrapping_add(offset) % PORT_COUNT;
            if let Some(port) = Port::try_reserve(FIRST_PORT + step) {
                return port;
            }
        }
        panic!("no free port from {FIRST_PORT} to {}", FIRST_PORT + PORT_COUNT);
    }

    /// Finds a port and reserves it until this process ends.
    pub fn reserve_until_exit() -> u16 {
        let port = Port::reserve();
        let number = port.number();
        std::mem::forget(port);
        number
    }

    /// Reserves this port, unless it is reserved or in use.
    pub fn try_reserve(number: u16) -> Option<Port> {
        if TEST_VECTOR_PORTS
            .iter()
            .any(|named| (named ^ number).count_ones() <= 1)
        {
            return None;
        }
        let name = unix::SocketAddr::from_abstract_name(format!("fyrd-test-port-{number}")).ok()?;
        let reservation = UnixDatagram::bind_addr(&name).ok()?;

        // The wildcard address collides with a user of the port on any address.
        let free = |address: IpAddr| {
            let socket = SocketAddr::new(address, number);
            let errors = [TcpListener::bind(socket).err(), UdpSocket::bind(socket).err()];
            // A host without IPv6 reports other errors, and nothing can be using its IPv6 port.
            errors
                .iter()
                .flatten()
                .all(|error| error.kind() != ErrorKind::AddrInUse)
        };
        if !free(Ipv4Addr::UNSPECIFIED.into()) || !free(Ipv6Addr::LOCALHOST.into()) {
            return None;
        }
        Some(Port {
            number,
            _reservation: reservation,
        })
    }

    /// The port number.
    pub fn number(&self) -> u16 {
        self.number
    }
}
