//! What a running node does when its address fails, and when a better one works again. This file has the
//! set-up that the tests share.
//!
//! See [`crate::swim::path::address`] for the terms, and [`super::timeline`] for the events.

mod blocked;
mod confirmation;
mod flapping;
mod guests;
mod local_changes;
mod member_lists;
mod suspend;

use super::network::Network;
use crate::swim::members::{Record, State};
use crate::swim::test_node::*;

const ONE_ADDRESS: &str = "eth0=10.0.0.1*";
const TWO_ADDRESSES: &str = "eth0=10.0.0.1* eth1=10.1.0.1";

/// A member at 10.0.0.1 that may not use gateways.
fn running(addresses: &str, peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.set_addresses(addresses);
    net.join();
    net.skip(20);
    net
}

/// A member at 10.0.0.1 that may use the gateway "g3".
fn running_with_gateway(addresses: &str) -> Network {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses(addresses);
    net.join();
    net.skip(20);
    net
}

/// A member that is configured as the guest of "g3".
fn configured_guest(peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.use_gateway(3);
    net.set_addresses(ONE_ADDRESS);
    net.join();
    net.skip(20);
    net
}

/// A member that has found itself behind NAT at its start, and is the guest of "g3".
fn guest_behind_nat() -> Network {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses(ONE_ADDRESS);
    net.firewall("10.0.0.1");
    net.join();
    net.skip(5);
    net
}

/// A member that has just moved to 10.1.0.1, because 10.0.0.1 is blocked.
fn on_fallback() -> Network {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(16);
    net
}

/// A member that has moved to 10.1.0.1 without a test while its peers were down. They are back now.
fn moved_while_alone() -> Network {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    for name in ["n2", "g3"] {
        net.node.set_state(name, State::Dead);
        net.peer(name).is_up = false;
    }
    net.set_addresses("eth1=10.1.0.1*");
    net.skip(13);
    for name in ["n2", "g3"] {
        net.node.set_state(name, State::Alive);
        net.peer(name).is_up = true;
    }
    net
}

fn stop_n2(net: &mut Network) {
    net.peer("n2").is_up = false;
    net.node.set_state("n2", State::Dead);
}
