//! The node's part in ending a lock-out: the hosts on which to try a key, and the join afterwards.

use std::net::SocketAddr;

use super::{CommandId, Node};
use crate::swim::delegate::Contact;
use crate::time::Time;

impl Node {
    /// All other hosts that this node knows of, beginning with those that are most likely to be up.
    pub(crate) fn key_probe_targets(&mut self) -> Vec<Contact> {
        // If a host has no seeds or members, or all are locked out too, only its gateway or the target of a failed
        // `fyrd join` can have the key.
        let last_refusal = self.swim.encryption_mismatch().map(|(addr, _)| addr);
        let gateway = self.via().and_then(|(gateway, _)| gateway);
        let preferred = last_refusal.into_iter().chain(gateway).collect();

        let own = self.serf.own_facts().socket();
        let mut targets = self.serf.known_hosts(preferred);
        targets.retain(|target| target.addr != own && !self.swim.address().is_own_socket(target.addr));
        targets
    }

    pub(crate) fn join_after_lockout(&mut self, now: Time, id: CommandId, host: SocketAddr) {
        // The gateway has ignored this guest's refreshes, whose backoff may now outlast the join.
        if let Some(allocations) = self.swim.address_mut().gateway_client_mut() {
            allocations.refresh_now(&mut self.shared.at(now, &mut self.serf));
        }
        self.serf.join_after_lockout(now, id, host);
        self.finish_input(now);
    }

    /// The name of the member that is or was at this address, or else the address itself.
    #[doc(hidden)]
    pub fn name_at(&self, addr: SocketAddr) -> String {
        self.serf.name_at(addr).to_string()
    }
}
