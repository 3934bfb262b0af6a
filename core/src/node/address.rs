//! The node's own address: takes the host's addresses as input, and announces each change of the chosen one.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use std::net::{IpAddr, SocketAddr};

use super::{LocalAddress, Node, Reachability};
use crate::serf::tags;
use crate::time::Time;

impl Node {
    /// The address that this node announces.
    pub fn address(&self) -> SocketAddr {
        self.serf.config().socket()
    }

    /// This node's address in its own network. It differs from [`Node::address`] only for a host behind NAT.
    pub fn local_address(&self) -> SocketAddr {
        self.guest_tag.map_or_else(|| self.address(), |(own, _)| own)
    }

    /// Whether members reach this node directly, through a gateway, or not at all.
    pub fn reachability(&self) -> Reachability {
        self.swim.address().status(self.address(), self.swim.members())
    }

    /// Returns true while this node is still waiting for an address, or a gateway port, that it can announce.
    #[doc(hidden)]
    pub fn awaits_first_address(&self) -> bool {
        self.swim.address().lacks_address()
    }

    /// Starts monitoring whether members can still reach this node's address.
    pub(crate) fn watch_address(&mut self, now: Time) {
        self.swim
            .address_mut()
            .enable_monitoring(&mut self.shared.at(now, &mut self.serf));
    }

    /// Handles the current list of the host's addresses.
    pub(crate) fn handle_addresses(&mut self, now: Time, list: Vec<LocalAddress>, is_encrypted: bool) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        if self.swim.handle_addresses(cx, list, is_encrypted) {
            self.serf.retry_seeds_now(now);
        }
        self.finish_input(now);
    }

    /// For sockets that are restricted to one interface: chooses which of its addresses to bind.
    pub(crate) fn choose_bind_address(
        &mut self,
        now: Time,
        list: &[LocalAddress],
        bound: IpAddr,
    ) -> Option<IpAddr> {
        self.swim.address_mut().choose_socket(now, list, bound)
    }

    /// The peer for which the caller must look up the route, and report its source address.
    pub(crate) fn route_target(&self) -> Option<SocketAddr> {
        self.swim.address().route_target()
    }

    /// Announces this node's address if it has changed. A host behind NAT that keeps its gateway port
    /// announces only its new local address, in a tag.
    pub(super) fn announce_address_change(&mut self, now: Time) {
        if let Some((addr, port)) = self.swim.address_mut().take_new_address() {
            self.update_guest_tag();
            let meta = self.encode_tags(&self.tags);
            self.shared.move_to((addr, port));
            self.serf.set_address(addr, port);
            self.swim
                .announce_address(&mut self.shared.at(now, &mut self.serf), meta.ok());
            return;
        }
        let address = self.swim.address();
        let may_change = address.tracks_host_addresses() && !address.is_unreachable() && self.leave.is_none();
        if may_change && self.update_guest_tag() {
            self.announce_own_tags(now);
        }
    }

    /// Updates the tag that holds the local address of a host behind NAT. Returns true if it has changed.
    fn update_guest_tag(&mut self) -> bool {
        let tag = self.swim.address().guest_tag();
        if std::mem::replace(&mut self.guest_tag, tag) == tag {
            return false;
        }
        match tag {
            Some((own, network)) => self.own_tags.insert(tags::GUEST, format!("{own}/{network:08x}")),
            None => self.own_tags.remove(tags::GUEST),
        };
        true
    }
}
