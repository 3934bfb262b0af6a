//! Tracks which members' query acks arrive through another member, for `fyrd reachability`. A relay hides a
//! broken path: the query succeeds, and nothing in the ack itself shows the detour.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Node;
use crate::wire::{FLAG_ACK, Message, SerfMessage, is_query_response};

/// Maps each member whose last query ack was relayed to the member that relayed it.
pub(super) type RelayedAcks = BTreeMap<Arc<str>, Arc<str>>;

impl Node {
    /// Maps each member whose last query ack arrived through another member to that member.
    pub fn relayed_acks(&self) -> &BTreeMap<Arc<str>, Arc<str>> {
        &self.relayed_acks
    }

    /// If `message` is a query ack, records whether it came from its member directly or through a relay.
    pub(super) fn record_ack_relay(&mut self, from: SocketAddr, message: &Message<'_>) {
        if let Message::User(bytes) = message
            && is_query_response(bytes)
            && let Ok(SerfMessage::QueryResponse(response)) = SerfMessage::decode(bytes)
            && response.flags & FLAG_ACK != 0
            && let Some(member) = self.swim.members().by_name(response.from)
        {
            let name = Arc::clone(&member.facts.name);
            let relay = (member.facts.socket() != from).then(|| self.member_sending_from(from));
            match relay.flatten().filter(|relay| *relay != name) {
                Some(relay) => {
                    self.relayed_acks.insert(name, relay);
                }
                None => {
                    self.relayed_acks.remove(&name);
                }
            }
            let members = self.swim.members();
            if self.relayed_acks.len() > members.len() {
                self.relayed_acks.retain(|name, _| members.find(name).is_some());
            }
        }
    }

    fn member_sending_from(&self, from: SocketAddr) -> Option<Arc<str>> {
        let announced = self.live_facts().map(|facts| (&facts.name, facts.socket()));
        let mut all = self.swim.near_addresses().addresses().chain(announced);
        all.find(|(_, at)| *at == from).map(|(name, _)| Arc::clone(name))
    }
}
