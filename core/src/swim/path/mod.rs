//! The path layer: how a packet reaches a member, and how members reach this node (docs/internals/networking.md#the-path-layer).
//!
//! | file | what it decides |
//! | --- | --- |
//! | `address` | which address this node announces, and whether members reach it there |
//! | `dial_back` | whether this gateway reaches a host that asks |
//! | `client`, `allocation` | which gateways this guest uses, and its port at each |
//! | `tunnel` | whether a guest's datagrams go by UDP or over TCP |
//! | `server` | which ports this gateway allocates, and what it relays |
//! | `local` | at which of its two addresses a nearby member answers |
//! | `inputs` | which inputs are for this layer, and which go on to the failure detector |
//!
//! Relaying follows the ideas of TURN (RFC 8656), but not its wire format.

pub mod address;
mod allocation;
pub mod client;
pub mod dial_back;
mod inputs;
pub mod local;
pub mod need;
pub mod server;
mod tunnel;

use std::net::SocketAddr;

use super::detector::Detector;
use super::exchange::scheduler::{Peer, sync};
use super::{Context, SyncReason};
use address::Address;
use local::Nearby;
use server::Gateway;

/// The layer between the network and the failure detector.
#[derive(Debug, Default)]
pub(super) struct Path {
    pub address: Address,
    pub gateway: Gateway,
    pub nearby: Nearby,
}

impl Path {
    /// The address to which a message for `to` goes, or `None` if the message has to wait.
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        match self.address.via() {
            // A gateway knows its guest by the source address of the guest's packets.
            Some(_) => Some(to),
            None => self.nearby.route(cx, to),
        }
    }

    /// Returns true if the detector may gossip.
    pub fn may_announce(&self, detector: &Detector) -> bool {
        self.address.may_announce(detector.members())
    }

    /// Notes that the tunnel to a gateway has opened or closed.
    pub fn note_tunnel(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        gateway: SocketAddr,
        is_open: bool,
    ) {
        if let Some(via) = self.address.via_mut() {
            via.note_carrier(cx, gateway, is_open);
        }
        if is_open && !self.address.is_missing() {
            sync(cx, detector.members(), SyncReason::TunnelOpened, Peer::Any);
        }
    }

    /// Call this when this node has announced new tags. They decide which members are nearby.
    pub fn note_own_tags(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        self.nearby.find(cx, &mut detector.liveness.view.members);
    }

    /// Takes the records that have changed in the detector. Call this after the detector has handled an input.
    pub fn follow(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let view = &mut detector.liveness.view;
        while let Some(facts) = view.changed.pop_front() {
            self.nearby.note(cx, &view.members, &facts);
        }
    }
}

#[cfg(test)]
mod tests;
