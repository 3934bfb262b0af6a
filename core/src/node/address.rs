//! The node's own address: the host's addresses go in, and each move changes what the node announces.

use std::net::{IpAddr, SocketAddr};

use super::{LocalAddress, Node, Reachability};
use crate::serf::tags;
use crate::time::Time;

impl Node {
    /// The address that this node announces.
    pub fn address(&self) -> SocketAddr {
        self.serf.config().socket()
    }

    /// The same, but for a guest its address in its own network.
    pub fn local_address(&self) -> SocketAddr {
        self.guest_tag.map_or_else(|| self.address(), |(own, _)| own)
    }

    /// How members reach this node.
    pub fn reachability(&self) -> Reachability {
        self.swim.address().status(self.address(), self.swim.members())
    }

    /// Returns true while this node has yet to get the first address or port that it can announce.
    #[doc(hidden)]
    pub fn awaits_first_address(&self) -> bool {
        self.swim.is_waiting()
    }

    /// Makes this node notice when members stop reaching its address.
    pub(crate) fn watch_address(&mut self, now: Time) {
        self.swim
            .address_mut()
            .begin_watch(&mut self.shared.at(now, &mut self.serf));
    }

    /// Takes the current addresses of the host.
    pub(crate) fn handle_addresses(&mut self, now: Time, list: Vec<LocalAddress>, is_encrypted: bool) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        if self.swim.handle_addresses(cx, list, is_encrypted) {
            self.serf.retry_seeds_now(now);
        }
        self.collect(now);
    }

    /// The address to which sockets that are confined to one interface belong.
    pub(crate) fn choose_socket(
        &mut self,
        now: Time,
        list: &[LocalAddress],
        bound: IpAddr,
    ) -> Option<IpAddr> {
        self.swim.address_mut().choose_socket(now, list, bound)
    }

    /// The peer for whose route the caller must report the source address.
    pub(crate) fn route_target(&self) -> Option<SocketAddr> {
        self.swim.address().route_target()
    }

    /// Announces a new address, or the new place of a guest that has kept its port.
    pub(super) fn follow_address(&mut self, now: Time) {
        if let Some((addr, port)) = self.swim.take_home() {
            self.update_guest_tag();
            let meta = self.write_tags(&self.tags);
            self.shared.move_to((addr, port));
            self.serf.move_to(addr, port);
            self.swim
                .announce_address(&mut self.shared.at(now, &mut self.serf), meta.ok());
            return;
        }
        let address = self.swim.address();
        let may_change = address.follows_host() && !address.is_unreachable() && self.leave.is_none();
        if may_change && self.update_guest_tag() {
            self.announce_own_tags(now);
        }
    }

    /// Returns true if the tag has changed.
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
