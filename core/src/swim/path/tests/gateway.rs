//! The node as a gateway: which ports it allocates, and what it relays.
//!
//! See [`crate::swim::path`] for the terms.

use std::assert_matches;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use crate::swim::delegate::StreamId;
use crate::swim::encoded;
use crate::swim::failure::Cause;
use crate::swim::members::{Record, State};
use crate::swim::path::gateway::{GatewayLimits, GuestCounts};
use crate::swim::test_node::*;
use crate::wire::ext::{DialBack, GuestMessage, Parcel, Visit};
use crate::wire::message::{Ping, StreamMessage};

const SECOND: u64 = 1000;
const DAY: u64 = 24 * 3600 * SECOND;

/// A guest's process, with the source address of its packets.
#[derive(Clone, Copy)]
struct Client {
    name: &'static str,
    id: u64,
    from: SocketAddr,
    wanted_port: u16,
    cookie: u64,
}

/// The gateway's answer to a refresh.
#[derive(Debug, PartialEq)]
enum Answer {
    Port(u16),
    Challenge,
    AskAgain,
    Refused(String),
}

impl Client {
    fn new(name: &'static str, host: u8) -> Client {
        Client {
            name,
            id: host.into(),
            from: ([192, 0, 2, host], 40_000).into(),
            wanted_port: 0,
            cookie: 0,
        }
    }

    /// Sends one refresh, and remembers the cookie of a challenge. Other datagrams of the gateway stay
    /// queued.
    fn refresh(&mut self, node: &mut TestNode) -> Answer {
        let refresh = Visit {
            id: self.id,
            node: self.name,
            number: 7,
            pass: self.cookie,
            port: self.wanted_port,
            ..Visit::default()
        };
        node.receive_guest_message(self.from, &GuestMessage::Visit(refresh));

        assert_eq!(node.env.sent.pop(), Some(self.from));
        let plain = node.env.packets.pop().unwrap();
        let Some(GuestMessage::Welcome(welcome)) = guest_datagram(&plain) else {
            panic!("no answer");
        };
        assert_eq!(welcome.number, 7);

        if !welcome.refusal.is_empty() {
            Answer::Refused(welcome.refusal.into())
        } else if welcome.pass != 0 {
            self.cookie = welcome.pass;
            Answer::Challenge
        } else if welcome.port == 0 {
            Answer::AskAgain
        } else {
            Answer::Port(welcome.port)
        }
    }

    /// Answers the challenge, lets the driver open all ports, and returns the allocated one.
    fn allocate(&mut self, node: &mut TestNode) -> Option<u16> {
        self.refresh(node);
        for port in ports(node) {
            node.swim.gateway_mut().note_opened(port, Ok(()));
        }
        match self.refresh(node) {
            Answer::Port(port) => Some(port),
            _ => None,
        }
    }
}

fn gateway_node(ports: RangeInclusive<u16>, members: &[Record]) -> TestNode {
    let mut node = TestNode::new(members);
    node.swim.gateway_mut().open(GatewayLimits { ports, rate: 1000 });
    node
}

/// A gateway with the single port 100, and the guest "a" that has it.
fn gateway_with_guest() -> (TestNode, Client) {
    let mut node = gateway_node(100..=100, &[]);
    let mut client = Client::new("a", 1);
    assert_eq!(client.allocate(&mut node), Some(100));
    (node, client)
}

fn ports(node: &TestNode) -> Vec<u16> {
    node.swim.gateway().ports().collect()
}

/// Where the gateway relays a datagram that arrives at port 100.
fn route(node: &mut TestNode) -> Option<SocketAddr> {
    node.swim.gateway_mut().pass(node.now, 100, 1)
}

/// The destination and stream id of each notification that the gateway has sent.
fn notifications(node: &mut TestNode) -> Vec<(SocketAddr, u64)> {
    let read = |(to, plain): (SocketAddr, Vec<u8>)| match guest_datagram(&plain) {
        Some(GuestMessage::Parcel(parcel)) => (to, parcel.id),
        other => panic!("{other:?}"),
    };
    node.take_datagrams().into_iter().map(read).collect()
}

/// The driver must also have bound the port.
#[test]
fn a_gateway_grants_a_port_only_after_the_cookie_challenge() {
    let mut node = gateway_node(100..=100, &[]);
    let mut client = Client::new("a", 1);

    assert_eq!(client.refresh(&mut node), Answer::Challenge);
    assert_eq!(route(&mut node), None);
    assert_eq!(client.refresh(&mut node), Answer::AskAgain);

    node.swim.gateway_mut().note_opened(100, Ok(()));
    assert_eq!(client.refresh(&mut node), Answer::Port(100));
    assert_eq!(route(&mut node), Some(client.from));
    assert_eq!(node.swim.gateway().changes(), 1);
}

#[test]
fn a_port_that_cannot_be_bound_is_never_allocated_again() {
    let mut node = gateway_node(100..=101, &[]);
    let mut client = Client::new("a", 1);
    client.wanted_port = 100;
    client.refresh(&mut node);

    node.swim.gateway_mut().note_opened(100, Err("in use".into()));
    assert_eq!(node.swim.gateway().changes(), 2);
    assert_eq!(client.allocate(&mut node), Some(101));

    node.add_member(&guest("b", 1, 100));
    node.with(|swim, cx| swim.path.gateway.remember(cx, swim.detector.members()));
    assert_eq!(ports(&node), [101]);
}

#[test]
fn a_guest_with_the_gateways_own_name_is_refused() {
    let mut node = gateway_node(100..=100, &[]);
    let answer = Client::new("me", 1).refresh(&mut node);
    assert_eq!(
        answer,
        Answer::Refused("the gateway itself has this node name".into())
    );
    assert!(ports(&node).is_empty());
}

/// A port of this gateway that the guest already announces takes precedence.
#[test]
fn a_guest_gets_its_requested_port_if_that_is_free() {
    #[derive(Debug)]
    struct Case<'a> {
        members: &'a [Record],
        wanted_port: u16,
        expected: u16,
    }
    #[rustfmt::skip]
    let cases = [
        Case { members: &[], wanted_port: 100, expected: 100 },
        Case { members: &[], wanted_port: 101, expected: 101 },
        Case { members: &[guest("a", 1, 101)], wanted_port: 100, expected: 101 },
        Case { members: &[guest("a", 2, 101)], wanted_port: 100, expected: 100 },
        Case { members: &[guest("b", 1, 100)], wanted_port: 100, expected: 101 },
        Case { members: &[guest("b", 2, 100)], wanted_port: 100, expected: 100 },
    ];

    for case in cases {
        let mut node = gateway_node(100..=101, case.members);
        let mut client = Client::new("a", 1);
        client.wanted_port = case.wanted_port;
        assert_eq!(client.allocate(&mut node), Some(case.expected), "{case:?}");
    }

    let mut node = gateway_node(100..=100, &[]);
    let mut client = Client::new("a", 1);
    client.wanted_port = 22;
    assert_eq!(client.allocate(&mut node), Some(100));
}

/// If the guest has left the cluster, three minutes are enough.
#[test]
fn the_port_of_a_silent_guest_is_reused_after_a_day() {
    // Who declares the guest dead, how long it refreshes after that, and how long it is then silent.
    #[derive(Debug)]
    struct Case {
        declared_by: &'static str,
        active_ms: u64,
        silent_ms: u64,
        is_reused: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { declared_by: "other", active_ms: 0, silent_ms: DAY, is_reused: false },
        Case { declared_by: "other", active_ms: 0, silent_ms: DAY + 1, is_reused: true },
        Case { declared_by: "a", active_ms: 0, silent_ms: 180 * SECOND, is_reused: false },
        Case { declared_by: "a", active_ms: 0, silent_ms: 180 * SECOND + 1, is_reused: true },
        Case { declared_by: "a", active_ms: 179 * SECOND, silent_ms: 181 * SECOND, is_reused: true },
        Case { declared_by: "a", active_ms: 180 * SECOND, silent_ms: 181 * SECOND, is_reused: false },
    ];

    for case in cases {
        let (mut node, mut client) = gateway_with_guest();
        node.add_member(&guest("a", 1, 100));
        node.receive_dead("a", case.declared_by);

        node.wait_ms(case.active_ms);
        client.refresh(&mut node);
        node.wait_ms(case.silent_ms);

        let port = Client::new("b", 2).allocate(&mut node);
        assert_eq!(port.is_some(), case.is_reused, "{case:?}");
    }
}

/// A guest that has a port at another gateway is refused.
#[test]
fn a_full_gateway_reassigns_a_failover_port_to_a_guest_without_any() {
    let table: [(&[Record], bool); 5] = [
        (&[guest("a", 2, 100)], true),
        (&[guest("a", 2, 100), guest("b", 2, 101)], false),
        (&[in_state(State::Dead, guest("a", 2, 100))], false),
        (&[guest("a", 1, 100)], false),
        (&[], false),
    ];
    for (row, (members, is_taken_over)) in table.into_iter().enumerate() {
        let (mut node, _) = gateway_with_guest();
        for member in members {
            node.add_member(member);
        }

        let mut newcomer = Client::new("b", 2);
        newcomer.refresh(&mut node);
        let expected = if is_taken_over {
            Answer::Port(100)
        } else {
            Answer::Refused("all of the gateway's ports are allocated to other guests".into())
        };
        assert_eq!(newcomer.refresh(&mut node), expected, "row {row}");
    }
}

#[test]
fn a_restarted_gateway_reserves_the_ports_that_its_live_guests_announce() {
    let mut node = gateway_node(7940..=7949, &[]);
    for (name, port) in [("holder", 7944), ("moved", 7945)] {
        let mut client = Client::new(name, (port - 7900) as u8);
        client.wanted_port = port;
        client.allocate(&mut node);
    }

    node.join(1, &[addr(2)]);
    let join = node.take_dial("join");
    let list = [
        guest("returning", 1, 7940),
        guest("failed", 1, 7941),
        in_state(State::Left, guest("failed", 1, 7941)),
        guest("at another gateway", 2, 7942),
        guest("outside the range", 1, 8000),
        guest("rival of the holder", 1, 7944),
        guest("moved", 1, 7947),
    ];
    node.answer(&join, Some(&member_list(&list)));

    assert_eq!(ports(&node), [7940, 7944, 7945]);
    let gateway = node.swim.gateway();
    assert_eq!(gateway.changes(), 3);
    let connected = gateway.guests(node.now).map(|(name, _)| name.to_string());
    assert_eq!(Vec::from_iter(connected), ["holder", "moved"]);
}

#[test]
fn ports_are_counted_as_active_spare_or_departed() {
    let none = GuestCounts::default();
    let active = GuestCounts { active: 1, ..none };
    let spare = GuestCounts { spare: 1, ..none };
    let departed = GuestCounts { departed: 1, ..none };
    let dead_guest = in_state(State::Dead, guest("a", 1, 100));

    #[derive(Debug)]
    struct Case {
        member: Record,
        silent_ms: u64,
        has_lost_tunnel: bool,
        expected: GuestCounts,
    }
    #[rustfmt::skip]
    let cases = [
        Case { member: guest("a", 1, 100), silent_ms: 60 * SECOND, has_lost_tunnel: false, expected: active },
        Case { member: dead_guest, silent_ms: 0, has_lost_tunnel: false, expected: departed },
        Case { member: guest("a", 2, 100), silent_ms: 50 * SECOND - 1, has_lost_tunnel: false, expected: spare },
        Case { member: guest("a", 2, 100), silent_ms: 50 * SECOND, has_lost_tunnel: false, expected: departed },
        Case { member: guest("a", 2, 100), silent_ms: 0, has_lost_tunnel: true, expected: departed },
        Case { member: member_at("a", addr(5), &[]), silent_ms: 0, has_lost_tunnel: false, expected: departed },
    ];

    for case in cases {
        let (mut node, client) = gateway_with_guest();
        node.add_member(&case.member);
        node.wait_ms(case.silent_ms);
        if case.has_lost_tunnel {
            node.swim.gateway_mut().note_ended(client.from);
        }

        let counts = node
            .swim
            .gateway()
            .guest_counts(node.now, addr(1).ip(), node.swim.members());
        assert_eq!(counts, case.expected, "{case:?}");
    }
}

#[test]
fn changing_a_guests_forwarding_address_requires_a_fresh_cookie() {
    let (mut node, mut client) = gateway_with_guest();
    let old_address = client.from;

    client.from = socket("198.51.100.1:1");
    assert_eq!(client.refresh(&mut node), Answer::Challenge);
    client.cookie ^= 1;
    assert_eq!(client.refresh(&mut node), Answer::Challenge, "wrong cookie");
    client.from = socket("198.51.100.2:1");
    assert_eq!(
        client.refresh(&mut node),
        Answer::Challenge,
        "cookie for another address"
    );
    assert_eq!(route(&mut node), Some(old_address));

    assert_eq!(client.refresh(&mut node), Answer::Port(100));
    assert_eq!(route(&mut node), Some(client.from));

    node.swim.gateway_mut().note_ended(client.from);
    assert_eq!(client.refresh(&mut node), Answer::Challenge, "used cookie");
    assert_eq!(notifications(&mut node), []);
}

#[test]
fn a_second_guest_with_the_same_name_gets_the_port_only_if_the_first_stops_answering() {
    for owner_answers in [false, true] {
        let (mut node, mut owner) = gateway_with_guest();
        let mut rival = Client::new("a", 2);
        assert_eq!(rival.refresh(&mut node), Answer::Challenge);
        assert_eq!(rival.refresh(&mut node), Answer::Challenge);
        node.wait_ms(699);
        assert_eq!(rival.refresh(&mut node), Answer::Challenge);
        assert_eq!(notifications(&mut node), [(owner.from, 0)]);

        if owner_answers {
            assert_eq!(owner.refresh(&mut node), Answer::Port(100));
        }
        node.wait_ms(1);
        let answer = rival.refresh(&mut node);
        if owner_answers {
            assert_eq!(
                answer,
                Answer::Refused("another live guest has the same name".into())
            );
            assert_eq!(route(&mut node), Some(owner.from));
            assert_eq!(
                rival.refresh(&mut node),
                Answer::Challenge,
                "the owner may stop later"
            );
        } else {
            assert_eq!(answer, Answer::Port(100));
            assert_eq!(route(&mut node), Some(rival.from));
        }
    }
}

#[test]
fn the_route_to_a_guest_expires_three_minutes_after_its_last_refresh() {
    let (mut node, client) = gateway_with_guest();
    node.wait_ms(180 * SECOND - 1);
    assert_eq!(route(&mut node), Some(client.from));
    node.wait_ms(1);
    assert_eq!(route(&mut node), None);
    assert_eq!(node.swim.gateway().guests(node.now).count(), 0);
}

#[test]
fn relayed_bytes_per_second_are_limited_separately_in_each_direction() {
    let (mut node, client) = gateway_with_guest();
    struct Case {
        wait_ms: u64,
        bytes: usize,
        passes: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { wait_ms: 0, bytes: 600, passes: true },
        Case { wait_ms: 0, bytes: 400, passes: true },
        Case { wait_ms: 999, bytes: 1, passes: false },
        Case { wait_ms: 1, bytes: 1000, passes: true },
        Case { wait_ms: 1, bytes: 1, passes: false },
    ];

    for case in cases {
        node.wait_ms(case.wait_ms);
        let gateway = node.swim.gateway_mut();
        assert_eq!(
            gateway.pass(node.now, 100, case.bytes),
            case.passes.then_some(client.from)
        );
        assert_eq!(
            gateway.pass_from(node.now, client.from, case.bytes),
            case.passes.then_some(100)
        );
        assert_eq!(gateway.pass_from(node.now, addr(9), 0), None);
    }
}

#[test]
fn a_gateway_sends_each_guest_three_notices_when_it_shuts_down() {
    let (mut node, client) = gateway_with_guest();
    for (is_ending, copies) in [(false, 0), (true, 3), (true, 0), (false, 0), (true, 3)] {
        node.with(|swim, cx| swim.gateway_mut().send_away(cx, is_ending));
        let notices = node.take_datagrams();
        assert_eq!(notices.len(), copies);
        for (to, plain) in notices {
            assert_eq!(to, client.from);
            assert_matches!(guest_datagram(&plain), Some(GuestMessage::Welcome(welcome)) if welcome.ends);
        }
    }
}

fn hold_stream(node: &mut TestNode, port: u16, stream: u64, message: &StreamMessage<'_>) {
    node.with(|swim, cx| {
        swim.gateway_mut()
            .hold_stream(cx, port, StreamId(stream), addr(9), message)
    });
}

fn stream_ping() -> StreamMessage<'static> {
    StreamMessage::Ping(Ping::default())
}

/// Sends the guest's fetch or reply for a relayed stream, and returns the message that the gateway hands out.
fn send_parcel(node: &mut TestNode, id: u64, message: &[u8]) -> Option<Vec<u8>> {
    let parcel = Parcel {
        id,
        message,
        ..Parcel::default()
    };
    let reply = node.receive_stream(addr(8), &guest_stream(&GuestMessage::Parcel(parcel)))?;
    with_guest_stream(&reply, |reply| match reply {
        GuestMessage::Parcel(parcel) => {
            assert_eq!((parcel.addr, parcel.port), (&[10, 0, 0, 9][..], 7946));
            Some(parcel.message.to_vec())
        }
        other => panic!("{other:?}"),
    })
}

/// Only the guest's first reply is forwarded to the sender.
#[test]
fn a_gateway_notifies_a_guest_until_it_fetches_the_relayed_stream() {
    let (mut node, client) = gateway_with_guest();

    hold_stream(&mut node, 100, 5, &stream_ping());
    node.wait_ms(500);
    let sent = notifications(&mut node);
    let id = sent[0].1;
    assert_eq!(sent, [(client.from, id); 3]);

    assert_eq!(send_parcel(&mut node, id ^ 1, b""), None);
    assert_eq!(
        send_parcel(&mut node, id, b""),
        Some(encoded(|out| stream_ping().encode(out)))
    );
    node.wait_ms(1000);
    assert_eq!(notifications(&mut node), []);
    assert!(node.swim.gateway().holds(StreamId(5)) && !node.swim.gateway().holds(StreamId(6)));

    for _ in 0..2 {
        send_parcel(&mut node, id, b"ack");
    }
    assert_eq!(node.env.replies, [(StreamId(5), b"ack".to_vec())]);
    assert!(!node.swim.gateway().holds(StreamId(5)));
}

#[test]
fn notifications_of_a_relayed_stream_back_off() {
    let (mut node, _) = gateway_with_guest();
    hold_stream(&mut node, 100, 5, &stream_ping());

    let mut sent_at_ms = Vec::new();
    for now_ms in (0..12_000).step_by(250) {
        sent_at_ms.extend(notifications(&mut node).iter().map(|_| now_ms));
        node.wait_ms(250);
    }
    assert_eq!(sent_at_ms, [0, 250, 500, 750, 1250, 2250, 4250, 8250]);
}

/// It needs no reply, so the sender's stream is not kept open.
#[test]
fn a_relayed_user_message_is_delivered_only_once() {
    let (mut node, _) = gateway_with_guest();
    hold_stream(&mut node, 100, 5, &StreamMessage::User(b"event"));
    let id = notifications(&mut node)[0].1;
    assert!(!node.swim.gateway().holds(StreamId(5)));
    assert!(send_parcel(&mut node, id, b"").is_some());
    assert_eq!(send_parcel(&mut node, id, b""), None);
}

/// `drop_streams` drops it sooner.
#[test]
fn a_relayed_stream_is_dropped_after_the_tcp_timeout() {
    let (mut node, _) = gateway_with_guest();
    let is_held = |node: &TestNode| [5, 6, 7].map(|stream| node.swim.gateway().holds(StreamId(stream)));
    hold_stream(&mut node, 100, 5, &stream_ping());
    let id = notifications(&mut node)[0].1;
    send_parcel(&mut node, id, b"");
    hold_stream(&mut node, 100, 6, &stream_ping());

    node.wait_ms(9999);
    assert_eq!(is_held(&node), [true, true, false]);
    node.wait_ms(1);
    assert!(!is_held(&node)[1]);

    hold_stream(&mut node, 100, 7, &stream_ping());
    assert_eq!(is_held(&node), [false, false, true]);

    node.swim.gateway_mut().drop_streams();
    assert_eq!(is_held(&node), [false; 3]);
}

#[test]
fn relayed_streams_are_limited_for_each_guest() {
    let mut node = gateway_node(100..=101, &[]);
    let first = Client::new("a", 1).allocate(&mut node).unwrap();
    let second = Client::new("b", 2).allocate(&mut node).unwrap();

    for stream in 0..=128 {
        hold_stream(&mut node, first, stream, &stream_ping());
    }
    hold_stream(&mut node, second, 200, &stream_ping());

    let is_held = [127, 128, 200].map(|stream| node.swim.gateway().holds(StreamId(stream)));
    assert_eq!(is_held, [true, false, true]);
    assert_eq!(node.env.shared.refused(), 1);
}

fn dial_back_request() -> Vec<u8> {
    guest_stream(&GuestMessage::DialBack(DialBack {
        addr: &[10, 0, 0, 9],
        id: 7,
        port: 7946,
        reached: false,
    }))
}

/// A node that is not a gateway ignores the request.
#[test]
fn a_failed_dial_back_is_reported_only_after_the_full_timeout() {
    let mut node = TestNode::new(&[]);
    node.receive_stream(addr(9), &dial_back_request());
    assert!(node.take_dials().is_empty());

    for is_reached in [true, false] {
        let mut node = gateway_node(100..=100, &[]);
        node.receive_stream(addr(9), &dial_back_request());
        let dial = node.take_dial("dial-back");
        assert_eq!(dial.to, addr(9));

        if is_reached {
            node.answer(&dial, Some(&dial.plain));
        } else {
            node.fail(&dial, Cause::Refused);
        }
        node.wait_ms(2499);
        assert_eq!(node.swim.gateway().holds(StreamId(1)), !is_reached);
        node.wait_ms(1);
        let result = DialBack {
            id: 7,
            reached: is_reached,
            ..DialBack::default()
        };
        assert_eq!(
            node.env.replies,
            [(StreamId(1), guest_stream(&GuestMessage::DialBack(result)))]
        );
    }
}

#[test]
fn a_gateway_runs_at_most_64_dial_backs_at_a_time() {
    let mut node = gateway_node(100..=100, &[]);
    with_stream_message(&dial_back_request(), |request| {
        for stream in 0..70 {
            node.with(|swim, cx| swim.handle_stream(cx, addr(9), StreamId(stream), request));
        }
    });
    assert_eq!(node.take_dials().len(), 64);
}
