//! The path layer sits below the failure detector. It decides how a packet reaches a member, and at which
//! address members reach this node (docs/internals/networking.md#the-path-layer).
//!
//! | file | what it decides |
//! | --- | --- |
//! | `address.rs` | which address this node announces, and whether members reach it there |
//! | `dial_back.rs` | whether this gateway can connect to a host that asks for a connectivity check |
//! | `guest.rs`, `allocation.rs` | which gateways this guest uses, and which port it has at each |
//! | `tunnel.rs` | whether a guest's datagrams go by UDP or over TCP |
//! | `gateway.rs` | which ports this gateway allocates, and what it relays |
//! | `local.rs` | whether a member of the same site or network answers at its announced or its near address |
//! | `inputs.rs` | which inputs are for this layer, and which go on to the failure detector |
//!
//! Relaying follows the ideas of TURN (RFC 8656), but not its wire format. The files share these terms:
//!
//! | term | meaning |
//! | --- | --- |
//! | announced address | the address in a member's alive message, by which the failure detector knows it |
//! | near address | a member's second address, which only hosts of its site or network can use |
//! | gateway, guest | a relay, and a host behind NAT that announces a port of that relay as its address |
//! | allocation | the port that a gateway reserves for a guest |
//! | refresh | a guest's request (`Visit`) to create or renew an allocation; the response is a `Welcome` |
//! | spare | a guest's allocation at a second gateway, for failover |
//! | tunnel | a TCP connection that carries a guest's datagrams where UDP is blocked |
//! | dial-back | a gateway's TCP connection to a host, which tests whether the host is reachable |

pub mod address;
mod allocation;
pub mod dial_back;
pub mod gateway;
pub mod guest;
mod inputs;
pub mod local;
mod tunnel;

use super::Context;
use super::detector::Detector;
use address::AddressSelector;
use gateway::Gateway;
use local::Nearby;

/// The layer between the network and the failure detector.
#[derive(Debug, Default)]
pub(super) struct Path {
    pub address_selector: AddressSelector,
    pub gateway: Gateway,
    pub near_routes: Nearby,
}

impl Path {
    /// Returns true if the failure detector may gossip. It must not until this node's address is settled.
    pub fn may_gossip(&self, detector: &Detector) -> bool {
        self.address_selector.may_gossip(detector.members())
    }

    /// Recomputes which members have a usable near address. Call this when this node's own tags have changed.
    pub fn note_own_tags(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        self.near_routes
            .rebuild_routes(cx, &mut detector.liveness.view.members);
    }

    /// Applies the detector's member changes to the near addresses. Call this after the detector has handled
    /// an input.
    pub fn apply_member_changes(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let view = &mut detector.liveness.view;
        while let Some(facts) = view.changed.pop_front() {
            self.near_routes.note_member(cx, &view.members, &facts);
        }
    }
}

#[cfg(test)]
mod tests;
