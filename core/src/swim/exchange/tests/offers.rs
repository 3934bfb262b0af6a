//! When a preview carries the request of its join, and when the peer answers that.
//!
//! See [`crate::swim::exchange`] for the terms *preview* and *offer*.

use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::delegate::{Contact, JoinId};
use crate::swim::encoded;
use crate::swim::exchange::full_list::wire_node;
use crate::swim::members::{Record, State};
use crate::swim::test_node::*;
use crate::time::Time;
use crate::wire::message::{PushPull, StreamMessage};

/// Starts a join of "me", which has not tested its address, with these hosts. Returns the first preview.
fn preview(node: &mut TestNode, hosts: &[u8], name: Option<&str>) -> Dial {
    node.swim.address_mut().require_check_before_join(false);
    let target = |&host| Contact {
        addr: addr(host),
        name: name.map(Into::into),
    };
    node.with(|swim, cx| swim.join(cx, JoinId(1), hosts.iter().map(target).collect()));
    node.take_dial("preview")
}

/// Returns true if `peer` accepts the offer of "me", which expects this name and arrives from `from`.
fn accepts(mut peer: TestNode, from: SocketAddr, name: Option<&str>) -> bool {
    let dial = preview(&mut TestNode::new(&[]), &[2], name);
    with_stream_message(&dial.plain, |message| {
        peer.with(|swim, cx| swim.accepted_offer(cx, from, message).is_some())
    })
}

fn peer_with(members: &[Record]) -> TestNode {
    TestNode::start_as(&member(2), members)
}

fn acceptance() -> Vec<u8> {
    let peer = member(2);
    let reply = PushPull {
        join: true,
        nodes: vec![wire_node(&peer)],
        ..PushPull::default()
    };
    encoded(|out| StreamMessage::PushPull(reply).encode(out))
}

#[test]
fn only_the_expected_member_accepts_an_offer() {
    for (name, expected) in [(None, true), (Some("n2"), true), (Some("n3"), false)] {
        assert_eq!(accepts(peer_with(&[]), addr(1), name), expected, "{name:?}");
    }
}

#[test]
fn an_offer_must_come_from_the_announced_ip_address() {
    for (from, expected) in [
        ("10.0.0.1:50000", true),
        ("[::ffff:10.0.0.1]:50000", true),
        ("192.0.2.1:7946", false),
    ] {
        assert_eq!(accepts(peer_with(&[]), socket(from), None), expected, "{from}");
    }
}

#[test]
fn a_peer_declines_if_its_list_would_make_the_sender_test_its_address() {
    for (listed, expected) in [
        (member(3), true),
        (me(), true),
        (member_at("me", addr(9), &[]), false),
        (gateway(3), false),
        (in_state(State::Dead, gateway(3)), true),
    ] {
        let peer = peer_with(std::slice::from_ref(&listed));
        assert_eq!(accepts(peer, addr(1), None), expected, "{listed:?}");
    }
}

#[test]
fn a_node_declines_its_own_offer_and_one_that_behaves_as_serf_declines_all() {
    assert!(!accepts(TestNode::new(&[]), addr(1), None));

    let mut serf = peer_with(&[]);
    serf.env.shared.config.profile.repair_interval = Duration::ZERO;
    assert!(!accepts(serf, addr(1), None));
}

#[test]
fn only_a_node_that_is_alone_makes_an_offer_and_its_preview_names_nobody() {
    for (members, has_offer) in [(&[][..], true), (&[member(9)], false)] {
        let dial = preview(&mut TestNode::new(members), &[2], None);
        with_push_pull(&dial.plain, |preview| {
            assert_eq!(!preview.offer.digests.is_empty(), has_offer);
            assert!(preview.nodes.is_empty() && !preview.join);
        });
    }
}

#[test]
fn after_an_accepted_offer_the_other_targets_get_no_preview() {
    let mut node = TestNode::new(&[]);
    let dial = preview(&mut node, &[2, 3], None);
    node.answer(&dial, Some(&acceptance()));
    assert!(node.swim.members().by_name("n2").is_some());

    node.wait_ms(0);
    assert_eq!(node.take_dial("join").to, addr(3));
}

fn oldest_request(node: &mut TestNode) -> Option<Time> {
    node.with(|swim, cx| swim.detector.joins.requests(cx, None).oldest_unanswered)
}

/// The peer lists this node from that moment at the earliest. A connection attempt can take `tcp_timeout`.
#[test]
fn an_offer_counts_as_a_request_from_its_connection_until_it_is_declined() {
    let mut node = TestNode::new(&[]);
    let dial = preview(&mut node, &[2], None);
    node.wait_ms(7000);
    assert_eq!(oldest_request(&mut node), None);

    node.with(|swim, cx| swim.note_connected(cx, dial.id, cx.now));
    assert_eq!(oldest_request(&mut node), Some(node.now));

    node.answer(&dial, Some(&member_list(&[member(2)])));
    assert_eq!(oldest_request(&mut node), None);
}

#[test]
fn only_an_offer_stops_counting_as_a_request_while_it_is_unanswered() {
    for is_offer in [true, false] {
        let mut node = TestNode::new(&[]);
        node.env.shared.config.profile.tcp_timeout = Duration::from_secs(30);
        let dial = if is_offer {
            preview(&mut node, &[2], None)
        } else {
            node.join(1, &[addr(2)]);
            node.take_dial("join")
        };
        node.with(|swim, cx| swim.note_connected(cx, dial.id, cx.now));

        node.wait_ms(3000);
        assert_eq!(oldest_request(&mut node), Some(Time::ZERO));
        node.wait_ms(1);
        assert_eq!(oldest_request(&mut node).is_none(), is_offer);
    }
}
