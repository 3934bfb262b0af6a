//! The member lookups that the endpoint needs for diagnostic pings.

use std::net::SocketAddr;
use std::sync::Arc;

use super::Node;
use crate::swim::members::{Facts, State};

impl Node {
    pub(crate) fn own_facts(&self) -> Facts {
        self.serf.own_facts().clone()
    }

    /// The name, address and tags that a member has announced, whatever its status.
    pub(crate) fn facts_of(&self, name: &str) -> Option<Arc<Facts>> {
        self.serf.member_record(self.now, name).map(|record| record.facts)
    }

    /// The announced data of this node and of all alive or suspect members.
    pub(crate) fn live_facts(&self) -> impl Iterator<Item = &Arc<Facts>> {
        let live = self.swim.members().iter().filter(|record| is_live(record.state));
        live.map(|record| &record.facts)
    }

    pub(crate) fn is_live_peer(&self, name: &str) -> bool {
        let record = self.swim.members().by_name(name);
        name != self.local_name() && record.is_some_and(|record| is_live(record.state))
    }

    /// The address to which gossip for this member goes.
    pub(crate) fn gossip_address_of(&self, facts: &Facts) -> SocketAddr {
        let inside = self
            .swim
            .near_addresses()
            .addresses()
            .find(|(name, _)| **name == facts.name);
        inside.map_or(facts.socket(), |(_, at)| at)
    }

    pub(crate) fn max_datagram_size(&self) -> usize {
        self.serf.config().profile.udp_buffer_size
    }
}

fn is_live(state: State) -> bool {
    matches!(state, State::Alive | State::Suspect)
}
