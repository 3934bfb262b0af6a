//! The node's part in NAT traversal: as a gateway (a relay), the ports that it has allocated to guests (hosts
//! behind NAT), and as a guest, the gateways that it uses.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{GuestCounts, Node};
use crate::swim::path::guest::GuestAllocations;
use crate::time::Time;

impl Node {
    /// The guests that are currently connected to this gateway, and their ports.
    pub fn guests(&self, now: Time) -> impl Iterator<Item = (&Arc<str>, u16)> {
        self.swim.gateway().guests(now)
    }

    /// The numbers of this gateway's ports that are in use, kept as spares, or reserved for departed guests.
    pub fn guest_counts(&self, now: Time) -> GuestCounts {
        self.swim
            .gateway()
            .guest_counts(now, self.address().ip(), self.swim.members())
    }

    /// The gateway that this node uses, and whether this node still waits for a port there. `None` if this
    /// node needs no gateway.
    pub fn via(&self) -> Option<(Option<SocketAddr>, bool)> {
        let via = self.swim.address().gateway_client()?;
        Some((via.gateway(), via.is_waiting()))
    }

    /// The ports that this gateway has allocated, including those of guests that are offline.
    pub fn allocated_ports(&self) -> impl Iterator<Item = u16> {
        self.swim.gateway().ports()
    }

    /// A counter that grows when [`Node::allocated_ports`] changes.
    pub(crate) fn allocations_version(&self) -> u64 {
        self.swim.gateway().changes()
    }

    /// Returns the address to which to relay a datagram of `len` bytes that has arrived at a guest's port.
    /// `None` if the guest is offline or over its rate limit.
    pub(crate) fn relay_to_guest(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        self.swim.gateway_mut().pass(now, port, len)
    }

    /// Returns the port from which to send a datagram that the guest at `from` has tunnelled for `to`. `None`
    /// if it must be dropped: a guest may only reach members and its own port.
    pub(crate) fn relay_from_guest(
        &mut self,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
        len: usize,
    ) -> Option<u16> {
        let port = self.swim.gateway_mut().pass_from(now, from, len)?;
        let own = SocketAddr::new(self.serf.config().socket().ip(), port);
        let mut members = self.swim.members().iter();
        (to == own || members.any(|record| record.facts.socket() == to)).then_some(port)
    }

    /// Returns true if a guest of this gateway sends from this address.
    pub(crate) fn has_guest_at(&self, from: SocketAddr) -> bool {
        self.swim.gateway().is_guest(from)
    }

    /// Marks the guest at this address as unreachable, after its tunnel has closed, until it refreshes its
    /// allocation.
    pub(crate) fn mark_guest_unreachable(&mut self, from: SocketAddr) {
        self.swim.gateway_mut().note_ended(from);
    }

    /// The gateways of this guest, the active one first. Each has `Some(id)` if it needs a TCP tunnel; a
    /// change of the id requests a new connection.
    pub(crate) fn wanted_tunnels(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        self.swim
            .address()
            .gateway_client()
            .into_iter()
            .flat_map(GuestAllocations::carriers)
    }

    /// Returns true if this guest accepts a datagram from `source` that the host `by` has relayed.
    pub(crate) fn accept_relayed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        let via = self.swim.address_mut().gateway_client_mut();
        via.is_some_and(|via| via.note_passed(now, by, source))
    }
}
