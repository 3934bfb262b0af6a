//! Released items that the endpoint has superseded. They keep working, and are hidden from the documentation.

use std::net::SocketAddr;

use crate::node::Node;
use crate::time::Time;

/// The methods with which a caller relayed packets and kept tunnels by itself.
#[doc(hidden)]
impl Node {
    pub fn guest_ports(&self) -> impl Iterator<Item = u16> {
        self.allocated_ports()
    }

    pub fn guest_ports_version(&self) -> u64 {
        self.allocations_version()
    }

    pub fn pass(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        self.relay_to_guest(now, port, len)
    }

    pub fn pass_from_guest(
        &mut self,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
        len: usize,
    ) -> Option<u16> {
        self.relay_from_guest(now, from, to, len)
    }

    pub fn is_guest(&self, from: SocketAddr) -> bool {
        self.has_guest_at(from)
    }

    pub fn note_guest_gone(&mut self, from: SocketAddr) {
        self.mark_guest_unreachable(from);
    }

    pub fn gateways(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        self.wanted_tunnels()
    }

    pub fn take_udp_visit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.poll_udp_test().map(|test| (test.to, test.plain))
    }

    pub fn note_passed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        self.accept_relayed(now, by, source)
    }
}
