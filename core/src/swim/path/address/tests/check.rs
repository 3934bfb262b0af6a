//! The connectivity check: whom it asks, when it is over, and which evidence it finds.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::members::{Record, State};
use crate::swim::path::address::candidates::Candidates;
use crate::swim::path::address::check::{ConnectivityCheck, Evidence, Quorum};
use crate::swim::path::address::survey::MemberListSummary;
use crate::swim::test_node::*;
use crate::swim::{Egress, PathTest};
use crate::wire::ext::{DialBack, GuestMessage};
use Reply::{Echo, No, Timeout, WrongId, Yes};

fn survey_of(node: &mut TestNode, list: &[Record]) -> MemberListSummary {
    with_push_pull(&member_list(list), |list| {
        node.with(|_, cx| MemberListSummary::from_list(cx, addr(2), list))
    })
}

/// Begins a check of 10.0.0.1, 10.1.0.1 and so on, with the gateways from 10.0.0.10 upwards and two
/// witnesses.
fn begin(node: &mut TestNode, gateways: u8, quorum: Quorum, addresses: u8) -> ConnectivityCheck {
    let survey = MemberListSummary {
        echo_peers: vec![addr(2), addr(3)],
        ..MemberListSummary::without_list(addr(2), (10..10 + gateways).map(addr).collect())
    };
    let home = |net| ((ip(&format!("10.{net}.0.1")).into(), 7946), quorum);
    node.with(|_, cx| ConnectivityCheck::begin(cx, survey, (0..addresses).map(home).collect()))
}

fn dial_back(id: u64, reached: bool) -> DialBack<'static> {
    DialBack {
        id,
        reached,
        ..DialBack::default()
    }
}

/// One host's reply to a connectivity check.
#[derive(Debug)]
enum Reply {
    /// A gateway has reached the address.
    Yes,
    /// A gateway has failed to reach it.
    No,
    /// A gateway does not answer.
    Timeout,
    /// A gateway reports the success of another dial-back.
    WrongId,
    /// A member's ack arrives at the address.
    Echo,
}

/// Passes replies about the first address to the check, each from a different host.
fn receive_replies(node: &TestNode, check: &mut ConnectivityCheck, replies: &[Reply]) {
    let id = check.dial_back_ids().next().unwrap();
    for (host, reply) in (10..).zip(replies) {
        let answer = match reply {
            Echo => {
                check.note_echo(1, addr(host));
                continue;
            }
            Timeout => {
                check.note_dial_back_result(node.now, addr(host), id, None);
                continue;
            }
            WrongId => dial_back(id ^ 1, true),
            Yes => dial_back(id, true),
            No => dial_back(id, false),
        };
        with_stream_message(&guest_stream(&GuestMessage::DialBack(answer)), |answer| {
            check.note_dial_back_result(node.now, addr(host), id, Some(answer));
        });
    }
}

#[test]
fn the_outcome_of_a_connectivity_check_depends_on_its_quorum() {
    use Evidence::{Echoed, Reached};
    use Quorum::{AllAnswering, AllAsked, One, OneAndEcho};

    #[derive(Debug)]
    struct Case<'a> {
        quorum: Quorum,
        gateways: u8,
        replies: &'a [Reply],
        /// `None` if the check is not over yet.
        result: Option<Evidence>,
        /// True if the check pings members for echoes.
        pings: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { quorum: One, gateways: 2, replies: &[Yes], result: Some(Reached), pings: false },
        Case { quorum: One, gateways: 2, replies: &[No], result: None, pings: false },
        Case { quorum: One, gateways: 2, replies: &[No, Yes], result: Some(Reached), pings: false },
        Case { quorum: One, gateways: 3, replies: &[No, Yes], result: None, pings: false },
        Case { quorum: One, gateways: 1, replies: &[WrongId], result: Some(Evidence::None), pings: false },
        Case { quorum: OneAndEcho, gateways: 1, replies: &[Yes], result: Some(Reached), pings: false },
        Case { quorum: OneAndEcho, gateways: 2, replies: &[No], result: None, pings: false },
        Case { quorum: OneAndEcho, gateways: 2, replies: &[Yes], result: None, pings: true },
        Case { quorum: OneAndEcho, gateways: 2, replies: &[Yes, Echo], result: Some(Reached), pings: true },
        Case { quorum: OneAndEcho, gateways: 2, replies: &[No, Yes], result: Some(Evidence::None), pings: false },
        Case { quorum: OneAndEcho, gateways: 2, replies: &[Yes, No, Echo], result: Some(Reached), pings: true },
        Case { quorum: AllAnswering, gateways: 2, replies: &[Yes, Echo], result: None, pings: false },
        Case { quorum: AllAnswering, gateways: 2, replies: &[Yes, Timeout], result: Some(Reached), pings: false },
        Case { quorum: AllAnswering, gateways: 2, replies: &[Yes, No], result: Some(Evidence::None), pings: false },
        Case { quorum: AllAnswering, gateways: 2, replies: &[Yes, No, Echo], result: Some(Echoed), pings: false },
        Case { quorum: AllAnswering, gateways: 1, replies: &[Timeout], result: Some(Evidence::None), pings: false },
        Case { quorum: AllAnswering, gateways: 0, replies: &[Echo], result: Some(Echoed), pings: true },
        Case { quorum: AllAsked, gateways: 2, replies: &[Yes, Timeout], result: Some(Evidence::None), pings: false },
        Case { quorum: AllAsked, gateways: 2, replies: &[Yes, Yes], result: Some(Reached), pings: false },
        Case { quorum: AllAsked, gateways: 0, replies: &[Echo], result: None, pings: true },
        Case { quorum: AllAsked, gateways: 0, replies: &[Echo, Echo], result: Some(Echoed), pings: true },
    ];

    for case in cases {
        let mut node = TestNode::new(&[]);
        let mut check = begin(&mut node, case.gateways, case.quorum, 1);
        receive_replies(&node, &mut check, case.replies);
        let evidence = check.results().next().unwrap().1;
        assert_eq!(check.is_over().then_some(evidence), case.result, "{case:?}");
        assert_eq!(check.deadline().is_some(), case.pings, "{case:?}");
    }
}

#[test]
fn an_ack_ends_a_check_of_several_addresses_only_without_gateways() {
    #[derive(Debug)]
    struct Case<'a> {
        gateways: u8,
        replies: &'a [Reply],
        is_over: bool,
        /// True if the check pings members for echoes.
        pings: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { gateways: 0, replies: &[Echo], is_over: true, pings: true },
        Case { gateways: 1, replies: &[No, Echo], is_over: false, pings: false },
        Case { gateways: 1, replies: &[Timeout], is_over: false, pings: true },
        Case { gateways: 1, replies: &[Yes], is_over: true, pings: false },
    ];

    for case in cases {
        let mut node = TestNode::new(&[]);
        let mut check = begin(&mut node, case.gateways, Quorum::AllAnswering, 2);
        receive_replies(&node, &mut check, case.replies);
        assert_eq!(
            (check.is_over(), check.deadline().is_some()),
            (case.is_over, case.pings),
            "{case:?}"
        );
    }
}

/// It requests them from at most three gateways.
#[test]
fn a_connectivity_check_answers_only_the_dial_backs_that_it_requested() {
    let mut node = TestNode::new(&[]);
    let check = begin(&mut node, 4, Quorum::One, 1);
    assert_eq!(
        Vec::from_iter(node.take_dials().iter().map(|dial| dial.to)),
        [10, 11, 12].map(addr)
    );

    let id = check.dial_back_ids().next().unwrap();
    let own_request = DialBack {
        addr: &[10, 0, 0, 1],
        ..dial_back(id, false)
    };
    assert!(check.reply_to_dial_back(&dial_back(id, false)).is_some());
    assert_eq!(check.reply_to_dial_back(&dial_back(id ^ 1, false)), None);
    assert_eq!(check.reply_to_dial_back(&own_request), None);

    node.with(|_, cx| check.cancel_echo_requests(cx));
    assert!(node.env.shared.pending_requests.get(1).is_none());
}

/// A ping leaves from the tested address in a retest, or if the route has another source address.
#[test]
fn a_connectivity_check_without_gateways_sends_three_rounds_of_pings() {
    use Quorum::{AllAnswering, AllAsked};

    let from_tested_address = (Egress::Source(addr(1).ip()), addr(2));
    struct Case {
        quorum: Quorum,
        addresses: &'static str,
        from_gossip: bool,
        from_tested: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { quorum: AllAnswering, addresses: "a=10.0.0.1* b=10.0.0.3", from_gossip: true, from_tested: false },
        Case { quorum: AllAnswering, addresses: "a=10.0.0.1 b=10.0.0.3*", from_gossip: true, from_tested: true },
        Case { quorum: AllAsked, addresses: "a=10.0.0.1* b=10.0.0.3", from_gossip: false, from_tested: true },
    ];

    for case in cases {
        let mut node = TestNode::new(&[]);
        let mut candidates = Candidates::default();
        node.with(|_, cx| candidates.init_from_config(cx));
        candidates.update(node.now, local_addresses(case.addresses), false);
        let mut check = begin(&mut node, 0, case.quorum, 1);

        for (millis, is_due) in [
            (0, true),
            (399, false),
            (1, true),
            (400, true),
            (499, false),
            (1, false),
        ] {
            assert!(!check.is_over());
            node.now += Duration::from_millis(millis);
            if millis == 399 {
                check.request_echoes(node.now);
            }
            node.with(|_, cx| check.tick(cx, &candidates));

            let sent = Vec::from_iter(node.take_datagrams().iter().map(|(to, _)| *to));
            assert_eq!(
                sent,
                Vec::from_iter((is_due && case.from_gossip).then_some(addr(2)))
            );
            let test = node
                .env
                .shared
                .path_tests
                .pop_front()
                .map(|PathTest { by, to, .. }| (by, to));
            assert_eq!(test, (is_due && case.from_tested).then_some(from_tested_address));
        }
        assert!(check.is_over());
    }
}

/// Among them, the gateway that this node used last comes first.
#[test]
fn gateways_that_answered_the_connectivity_check_rank_first() {
    let ordinary_member = member_at("me", addr(12), &[]);
    for (own_entry, expected) in [
        (guest("me", 12, 100), [12, 11, 10]),
        (guest("me", 10, 100), [11, 12, 10]),
        (ordinary_member, [11, 12, 10]),
    ] {
        let mut node = TestNode::new(&[]);
        let survey = survey_of(&mut node, &[own_entry, gateway(10), gateway(11), gateway(12)]);
        let homes = vec![((addr(1).ip().into(), 7946), Quorum::One)];
        let mut check = node.with(|_, cx| ConnectivityCheck::begin(cx, survey, homes));

        let id = check.dial_back_ids().next().unwrap();
        with_stream_message(
            &guest_stream(&GuestMessage::DialBack(dial_back(id, false))),
            |answer| {
                for host in [11, 12] {
                    check.note_dial_back_result(node.now, addr(host), id, Some(answer));
                }
            },
        );

        assert_eq!(check.gateways_by_preference(), expected.map(addr));
    }
}

/// Without such an entry, the first gateway is a random live one.
#[test]
fn a_node_prefers_the_gateway_at_which_peers_list_it() {
    let mut node = TestNode::new(&[]);
    let mut list = vec![gateway(10), gateway(11), in_state(State::Suspect, gateway(12))];
    let mut first_gateways = |list: &[Record]| {
        let mut first: Vec<SocketAddr> = (0..20).map(|_| survey_of(&mut node, list).gateways[0]).collect();
        first.sort();
        first.dedup();
        first
    };

    assert_eq!(first_gateways(&list), [10, 11].map(addr));
    list.push(guest("me", 11, 100));
    assert_eq!(first_gateways(&list), [addr(11)]);
}

/// Nor does it pick a member that announces this node's own address.
#[test]
fn a_connectivity_check_picks_no_guest_as_its_second_ping_target() {
    let mut node = TestNode::new(&[]);
    let mut list = vec![
        member(2),
        guest("laptop", 5, 100),
        member_at("twin", addr(1), &[]),
    ];
    assert_eq!(survey_of(&mut node, &list).echo_peers, [addr(2)]);
    list.push(member(3));
    assert_eq!(survey_of(&mut node, &list).echo_peers, [addr(2), addr(3)]);
}

#[test]
fn a_peer_that_omits_this_node_from_a_nonempty_list_counts_it_as_failed() {
    #[derive(Debug)]
    struct Case {
        own_state: Option<State>,
        has_others: bool,
        is_missed: bool,
        is_failed: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { own_state: Some(State::Alive), has_others: true, is_missed: false, is_failed: false },
        Case { own_state: Some(State::Suspect), has_others: true, is_missed: true, is_failed: false },
        Case { own_state: Some(State::Dead), has_others: true, is_missed: true, is_failed: true },
        Case { own_state: None, has_others: true, is_missed: true, is_failed: true },
        Case { own_state: None, has_others: false, is_missed: false, is_failed: false },
    ];

    for case in cases {
        let mut list = Vec::from_iter(case.own_state.map(|state| in_state(state, me())));
        list.extend(case.has_others.then(|| member(2)));
        let survey = survey_of(&mut TestNode::new(&[]), &list);
        assert_eq!(
            (survey.lacks_me_as_alive(), survey.lists_me_as_failed()),
            (case.is_missed, case.is_failed),
            "{case:?}"
        );
    }
}
