//! Access to the path layer: this node's own address, its gateways, and the routes to other members.
//!
//! See [`crate::swim`] for the terms *gateway*, *guest* and *site*.

use std::net::SocketAddr;

use super::Swim;
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::path::address::{AddressSelector, LocalAddress};
use crate::swim::path::gateway::Gateway;
use crate::swim::{Context, Nearby, Shared};

impl Swim {
    /// Records that the TCP tunnel to `gateway` has opened or closed.
    pub(crate) fn set_tunnel_open(&mut self, cx: &mut Context<'_>, gateway: SocketAddr, is_open: bool) {
        if let Some(allocations) = self.address_mut().gateway_client_mut() {
            allocations.note_carrier(cx, gateway, is_open);
        }
    }

    /// The state machine of this node's own address.
    pub(crate) fn address(&self) -> &AddressSelector {
        &self.path.address_selector
    }

    pub(crate) fn address_mut(&mut self) -> &mut AddressSelector {
        &mut self.path.address_selector
    }

    /// Handles a report of the host's addresses. Returns true if one has appeared or vanished, or has just
    /// got its route.
    pub(crate) fn handle_addresses(
        &mut self,
        cx: &mut Context<'_>,
        list: Vec<LocalAddress>,
        is_encrypted: bool,
    ) -> bool {
        self.path
            .address_selector
            .handle_addresses(cx, &mut self.detector, list, is_encrypted)
    }

    /// Announces the address that is now in the configuration, after a move, and releases the joins that have
    /// waited for it.
    pub(crate) fn announce_address(&mut self, cx: &mut Context<'_>, meta: Option<Vec<u8>>) {
        let old_addr = self.own_record().map(|me| me.facts.socket());
        let old_addr_answers =
            old_addr.is_some_and(|old_addr| self.path.address_selector.is_own_socket(old_addr));
        self.detector.announce_address(cx, meta, old_addr_answers);
        self.path.note_own_tags(cx, &mut self.detector);
        self.path
            .address_selector
            .note_address_announced(cx, &mut self.detector);
    }

    /// If `stream` was relayed by this node's gateway, returns the exchange that carries `reply` back: its
    /// id, the gateway's address and the encoded message.
    pub(crate) fn relayed_stream_reply(
        &self,
        shared: &mut Shared,
        stream: StreamId,
        reply: &[u8],
    ) -> Option<(ExchangeId, SocketAddr, Vec<u8>)> {
        self.address()
            .gateway_client()?
            .send_back(&mut shared.pending_requests, stream, reply)
    }

    /// This node's state as a gateway: the ports that it has allocated to hosts behind NAT.
    pub fn gateway(&self) -> &Gateway {
        &self.path.gateway
    }

    /// Like [`Swim::gateway`], for a caller that opens the gateway or passes packets through it.
    pub(crate) fn gateway_mut(&mut self) -> &mut Gateway {
        &mut self.path.gateway
    }

    /// The members' second addresses, which only hosts of the same site or network can use.
    pub(crate) fn near_addresses(&self) -> &Nearby {
        &self.path.near_routes
    }

    /// Like [`Swim::near_addresses`], but mutable, for a caller that routes packets.
    pub(crate) fn near_addresses_mut(&mut self) -> &mut Nearby {
        &mut self.path.near_routes
    }

    /// The address to which a message for `to` goes, or `None` if the message has to wait (`Nearby::route`).
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        match self.address().gateway_client() {
            // A gateway identifies a guest by the source address of its packets, so a guest never switches.
            Some(_) => Some(to),
            None => self.path.near_routes.route(cx, to),
        }
    }
}
