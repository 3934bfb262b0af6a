//! The steps of a join: previews, the check of a target's name, and the result.
//!
//! See [`crate::swim::exchange`] for the term *preview*.

use std::time::Duration;

use crate::envelope::Mismatch;
use crate::swim::delegate::{Contact, JoinId};
use crate::swim::encoded;
use crate::swim::exchange::joins::JoinMode;
use crate::swim::failure::Cause;
use crate::swim::members::{Record, State};
use crate::swim::test_node::*;
use crate::wire::message::{Ack, StreamMessage};
use crate::wire::ranges::ACCEPTS_RANGES;

/// The node's next steps: the kind and host of each new exchange, and the result of each join that has ended.
fn next_steps(node: &mut TestNode) -> String {
    let dials = node.take_dials();
    let mut steps = Vec::from_iter(dials.iter().map(|dial| format!("{} {}", dial.kind, dial.to.ip())));
    for result in node.env.join_results.drain(..) {
        let errors = result.errors.iter().map(|(_, failure)| format!(": {failure}"));
        steps.push(format!(
            "{} joined{}",
            result.contacted,
            String::from_iter(errors)
        ));
    }
    steps.join(", ")
}

fn begin_join(node: &mut TestNode, id: u64, hosts: &[u8], mode: JoinMode) {
    let contact = |&host: &u8| Contact {
        addr: addr(host),
        name: None,
    };
    let targets = hosts.iter().map(contact).collect();
    node.with(|swim, cx| {
        let members = &swim.detector.liveness.view.members;
        swim.detector.joins.begin(cx, members, JoinId(id), targets, mode);
    });
}

fn set_mode(node: &mut TestNode, mode: JoinMode) {
    node.with(|swim, cx| swim.detector.resume_joins(cx, mode));
}

/// Starts a join with "n2" by its name, and returns the ping that checks the name.
fn join_by_name(node: &mut TestNode) -> Dial {
    let target = Contact {
        addr: addr(2),
        name: Some("n2".into()),
    };
    node.with(|swim, cx| swim.join(cx, JoinId(1), vec![target]));
    node.take_dial("ping")
}

fn ack_ping(node: &mut TestNode, dial: &Dial, payload: &[u8]) {
    let seq_no = with_stream_message(&dial.plain, |message| match message {
        StreamMessage::Ping(ping) => ping.seq_no,
        other => panic!("{other:?}"),
    });
    let ack = Ack {
        seq_no,
        payload,
        ..Ack::default()
    };
    node.answer(dial, Some(&encoded(|out| ack.encode(out))));
}

const NO_NAME: &str = "0 joined: the node at that address closed the connection without answering as n2 \
                       (a shutdown, congestion, or another name or -label)";
const WRONG_NAME: &str = "0 joined: the node at that address is not named n2";

/// It reports one combined result when all have ended.
#[test]
fn a_join_dials_at_most_eight_targets_at_a_time() {
    let mut node = TestNode::new(&[]);
    node.join(1, &Vec::from_iter((2..11).map(addr)));
    let dials = node.take_dials();
    assert_eq!(dials.len(), 8);
    assert_eq!(names_in(&dials[0].plain), ["me"]);
    node.fail(&dials[0], Cause::Refused);
    let last = node.take_dial("join");
    for dial in &dials[1..] {
        node.answer(dial, Some(&member_list(&[member(3)])));
        assert_eq!(next_steps(&mut node), "");
    }
    node.answer(&last, None);
    assert_eq!(
        next_steps(&mut node),
        "7 joined: Refused: the peer closed the stream without an answer"
    );
}

#[test]
fn read_only_push_pulls_start_250_ms_apart_across_all_joins() {
    let mut node = TestNode::new(&[]);
    begin_join(&mut node, 1, &[2, 3], JoinMode::ReadOnly);
    assert!(names_in(&node.take_dial("preview").plain).is_empty());
    node.wait_ms(100);
    begin_join(&mut node, 2, &[4], JoinMode::ReadOnly);
    for (millis, steps) in [
        (149, ""),
        (1, "preview 10.0.0.3"),
        (249, ""),
        (1, "preview 10.0.0.4"),
        (250, ""),
    ] {
        node.wait_ms(millis);
        assert_eq!(next_steps(&mut node), steps);
    }
    assert_eq!(node.env.shared.next_deadline(), None);
}

#[test]
fn read_only_push_pulls_resume_one_at_a_time_after_joins_are_enabled_again() {
    let mut node = TestNode::new(&[]);
    set_mode(&mut node, JoinMode::ReadOnly);
    assert_eq!(node.env.shared.next_deadline(), None);
    begin_join(&mut node, 1, &[2, 3, 4, 5], JoinMode::ReadOnly);
    node.wait_ms(250);
    set_mode(&mut node, JoinMode::Closed);
    for dial in node.take_dials() {
        node.fail(&dial, Cause::Refused);
    }
    node.wait_ms(1000);
    set_mode(&mut node, JoinMode::Closed);
    assert_eq!(next_steps(&mut node), "");
    assert_eq!(node.env.shared.next_deadline(), None);
    set_mode(&mut node, JoinMode::ReadOnly);
    assert_eq!(next_steps(&mut node), "preview 10.0.0.4");
    set_mode(&mut node, JoinMode::Open);
    assert_eq!(next_steps(&mut node), "join 10.0.0.5");
}

#[test]
fn aborting_a_queued_join_reports_the_reason_for_each_target() {
    let mut node = TestNode::new(&[]);
    begin_join(&mut node, 1, &[2, 3], JoinMode::Closed);
    node.with(|swim, cx| swim.detector.fail_waiting_joins(cx, "no address"));
    assert_eq!(next_steps(&mut node), "0 joined: no address: no address");
}

#[test]
fn a_join_by_name_uses_range_digests_from_twelve_members_if_the_target_supports_them() {
    for (last_host, payload, expected) in [
        (12, ACCEPTS_RANGES, "ranges 10.0.0.2"),
        (12, b"", "join 10.0.0.2"),
        (11, ACCEPTS_RANGES, "join 10.0.0.2"),
    ] {
        let mut node = TestNode::new(&Vec::from_iter((2..=last_host).map(member)));
        let ping = join_by_name(&mut node);
        ack_ping(&mut node, &ping, payload);
        assert_eq!(next_steps(&mut node), expected);
    }
}

#[test]
fn a_join_sends_the_full_list_to_a_target_that_ignores_the_ping() {
    for (cause, expected) in [
        (None, "join 10.0.0.20"),
        (Some(Cause::Closed), "0 joined: Closed"),
    ] {
        let mut node = TestNode::new(&Vec::from_iter((2..=12).map(member)));
        node.join(1, &[addr(20)]);
        let ping = node.take_dial("ping");
        match cause {
            Some(cause) => node.fail(&ping, cause),
            None => node.answer(&ping, None),
        }
        assert_eq!(next_steps(&mut node), expected);
    }
}

/// The node has not acked a ping to the expected name. It may be a missing member, or a renamed seed.
#[test]
fn a_join_asks_an_unexpected_node_for_its_name_only_if_it_may_be_a_member() {
    type Setup = fn(&mut TestNode);
    let alone: Setup = |_| {};
    let seeking: Setup = |node| node.seek(&member(3));
    let seed: Setup = |node| node.env.encrypted_seeds.push(addr(2));
    let address_in_use: Setup = |node| {
        node.seek(&member(3));
        node.add_member(&member_at("other", addr(2), &[]));
    };
    let address_vacated: Setup = |node| {
        node.seek(&member(3));
        node.add_member(&in_state(State::Dead, member_at("other", addr(2), &[])));
    };
    let other_key = Cause::Encryption(Mismatch::OtherKey);

    for (row, (setup, cause, expected)) in [
        (alone, None, NO_NAME),
        (alone, Some(Cause::Closed), NO_NAME),
        (alone, Some(Cause::Stalled), "0 joined: Stalled"),
        (seeking, None, "identify 10.0.0.2"),
        (seeking, Some(Cause::Reset), "identify 10.0.0.2"),
        (seeking, Some(Cause::Refused), "0 joined: Refused"),
        (seeking, Some(other_key), "0 joined: Encryption(OtherKey)"),
        (seed, None, "identify 10.0.0.2"),
        (address_in_use, None, NO_NAME),
        (address_vacated, None, "identify 10.0.0.2"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut node = TestNode::new(&[]);
        setup(&mut node);

        let ping = join_by_name(&mut node);
        match cause {
            Some(cause) => node.fail(&ping, cause),
            None => node.answer(&ping, None),
        }

        assert_eq!(next_steps(&mut node), expected, "row {row}");
        assert_eq!(
            node.swim.encryption_mismatch().is_some(),
            cause == Some(other_key),
            "row {row}"
        );
    }
}

/// A node that looks for "missing" and lists "known", and its request for the member list of 10.0.0.2.
fn identifying_node() -> (TestNode, Dial) {
    let mut node = TestNode::new(&[member_at("known", addr(7), &[])]);
    node.seek(&member_at("missing", addr(8), &[]));
    let ping = join_by_name(&mut node);
    node.answer(&ping, None);
    let request = node.take_dial("identify");
    assert!(names_in(&request.plain).is_empty());
    (node, request)
}

/// The exception is an encrypted seed without live peers. The name of any other known member is accepted.
#[test]
fn a_join_target_with_an_unknown_name_is_rejected() {
    let at_target = |name| member_at(name, addr(2), &[]);
    let joins = "join 10.0.0.2";
    let table: [(bool, &[Record], &str); 10] = [
        (false, &[at_target("missing"), member(5)], joins),
        (false, &[at_target("known")], joins),
        (false, &[at_target("stranger")], WRONG_NAME),
        (false, &[at_target("me")], WRONG_NAME),
        (
            false,
            &[at_target("stranger"), member_at("missing", addr(8), &[])],
            WRONG_NAME,
        ),
        (
            false,
            &[at_target("stranger"), in_state(State::Dead, at_target("missing"))],
            WRONG_NAME,
        ),
        (true, &[at_target("stranger")], joins),
        (
            true,
            &[at_target("stranger"), in_state(State::Dead, member(5))],
            joins,
        ),
        (
            true,
            &[at_target("stranger"), in_state(State::Suspect, member(5))],
            WRONG_NAME,
        ),
        (true, &[at_target("me")], WRONG_NAME),
    ];

    for (row, (is_encrypted_seed, list, expected)) in table.into_iter().enumerate() {
        let (mut node, request) = identifying_node();
        if is_encrypted_seed {
            node.env.encrypted_seeds.push(addr(2));
        }
        node.answer(&request, Some(&member_list(list)));
        assert_eq!(next_steps(&mut node), expected, "row {row}");
        assert_eq!(node.swim.members().len(), 2, "row {row}");
    }
}

/// A stalled connection is reported as such.
#[test]
fn a_reset_while_identifying_a_join_target_suggests_a_wrong_name() {
    for (cause, expected) in [(Cause::Stalled, "0 joined: Stalled"), (Cause::Reset, NO_NAME)] {
        let (mut node, request) = identifying_node();
        node.fail(&request, cause);
        assert_eq!(next_steps(&mut node), expected);
    }
}

#[test]
fn a_join_counts_as_a_rejoin_unless_the_seed_lists_this_node_as_alive_or_suspect() {
    for (listed_as, comebacks) in [
        (Some(State::Alive), 0),
        (Some(State::Suspect), 0),
        (Some(State::Dead), 1),
        (Some(State::Left), 1),
        (None, 1),
    ] {
        let mut node = TestNode::new(&[]);
        node.join(1, &[addr(2)]);
        let dial = node.take_dial("join");
        let mut list = vec![member(2)];
        list.extend(listed_as.map(|state| in_state(state, me())));
        node.answer(&dial, Some(&member_list(&list)));
        assert_eq!(node.env.came_back_count, comebacks, "{listed_as:?}");
    }
}

#[test]
fn a_seed_that_lacks_many_members_gets_a_second_push_pull() {
    // The first seed lists n10 to n21. The second one lacks them, except that it may list n10 in some state.
    for (state_of_n10, has_n10_failed_here, behaves_as_serf, is_repeated) in [
        (None, false, false, true),
        (Some(State::Dead), false, false, true),
        (Some(State::Suspect), false, false, false),
        (Some(State::Alive), false, false, false),
        (None, true, false, false),
        (None, false, true, false),
    ] {
        let mut node = TestNode::new(&[]);
        if behaves_as_serf {
            node.env.shared.config.profile.repair_interval = Duration::ZERO;
        }

        node.join(1, &[addr(10), addr(2)]);
        let dials = node.take_dials();
        node.answer(
            &dials[0],
            Some(&member_list(&Vec::from_iter((10..22).map(member)))),
        );
        if has_n10_failed_here {
            node.set_state("n10", State::Dead);
        }

        let mut list = vec![member(2)];
        list.extend(state_of_n10.map(|state| in_state(state, member(10))));
        node.answer(&dials[1], Some(&member_list(&list)));

        let offers = node.take_dials().iter().filter(|dial| dial.to == addr(2)).count();
        assert_eq!(
            offers,
            usize::from(is_repeated),
            "{state_of_n10:?} {has_n10_failed_here}"
        );
    }
}

/// A node that is alone, and has more than 32 KiB of events.
fn node_with_many_events() -> TestNode {
    let mut node = TestNode::new(&[]);
    node.env.event_bytes = (32 << 10) + 1;
    node
}

/// Joins "n2" to "n4" by their names, lets them ack, and returns the push/pulls that begin.
fn push_pulls_after_three_acks(node: &mut TestNode, mode: JoinMode) -> Vec<Dial> {
    let contact = |host| Contact {
        addr: addr(host),
        name: Some(format!("n{host}").into()),
    };
    node.with(|swim, cx| swim.join(cx, JoinId(1), (2..=4).map(contact).collect()));
    set_mode(node, mode);
    for ping in node.take_dials() {
        ack_ping(node, &ping, ACCEPTS_RANGES);
    }
    node.take_dials()
}

#[test]
fn targets_wait_only_while_the_node_is_alone_and_will_fetch_many_events() {
    let started = |change: fn(&mut TestNode)| {
        let mut node = node_with_many_events();
        change(&mut node);
        push_pulls_after_three_acks(&mut node, JoinMode::Open).len()
    };
    assert_eq!(started(|_| {}), 1);
    assert_eq!(started(|node| node.add_member(&member(9))), 3);
    assert_eq!(started(|node| node.env.skips_all_events = true), 3);
    assert_eq!(started(|node| node.env.event_bytes -= 1), 3);
    assert_eq!(
        started(|node| node.env.shared.config.profile.repair_interval = Duration::ZERO),
        3
    );

    let mut node = node_with_many_events();
    let first = push_pulls_after_three_acks(&mut node, JoinMode::ReadOnly);
    node.wait_ms(500);
    assert_eq!(first.len() + node.take_dials().len(), 3, "previews");
}

#[test]
fn the_download_after_a_failed_one_gets_its_full_head_start() {
    let mut node = node_with_many_events();
    node.env.shared.config.profile.tcp_timeout = Duration::from_secs(6);
    let ping = join_by_name(&mut node);
    ack_ping(&mut node, &ping, ACCEPTS_RANGES);
    let download = node.take_dial("ranges");
    node.wait_ms(2000);
    node.fail(&download, Cause::Reset);

    assert_eq!(push_pulls_after_three_acks(&mut node, JoinMode::Open).len(), 1);
    node.wait_ms(999);
    assert!(node.take_dials().is_empty());
    node.wait_ms(1);
    assert_eq!(node.take_dial("ranges").to, addr(3));
}

#[test]
fn only_the_first_join_of_a_new_node_sends_digests_without_a_ping() {
    for (is_new, is_alone, mode, expected) in [
        (true, true, JoinMode::Open, "ranges 10.0.0.2"),
        (false, true, JoinMode::Open, "ping 10.0.0.2"),
        (true, false, JoinMode::Open, "ping 10.0.0.2"),
        (true, true, JoinMode::ReadOnly, "preview 10.0.0.2"),
    ] {
        let mut node = node_with_many_events();
        node.env.skips_all_events = is_new;
        if !is_alone {
            node.add_member(&member(9));
        }
        begin_join(&mut node, 1, &[2], mode);
        assert_eq!(next_steps(&mut node), expected);
    }
}

/// Starts the preview of "n2" by its name, and returns it.
fn preview_by_name(node: &mut TestNode) -> Dial {
    node.swim.address_mut().require_check_before_join(false);
    let target = Contact {
        addr: addr(2),
        name: Some("n2".into()),
    };
    node.with(|swim, cx| swim.join(cx, JoinId(1), vec![target]));
    node.take_dial("preview")
}

#[test]
fn a_previewed_list_replaces_the_ping_only_if_it_has_the_name_alive_at_that_address() {
    for (listed, expected) in [
        (member(2), "join 10.0.0.2"),
        (member_at("stranger", addr(2), &[]), "ping 10.0.0.2"),
        (member_at("n2", addr(3), &[]), "ping 10.0.0.2"),
        (in_state(State::Dead, member(2)), "ping 10.0.0.2"),
    ] {
        let mut node = TestNode::new(&[]);
        let preview = preview_by_name(&mut node);
        node.answer(&preview, Some(&member_list_with_state(&[listed], b"state")));
        node.wait_ms(0);
        assert_eq!(next_steps(&mut node), expected);
    }
}

#[test]
fn a_failed_preview_is_followed_by_a_ping_only_if_the_target_has_hung_up() {
    for (cause, expected) in [
        (Cause::Closed, "ping 10.0.0.2"),
        (Cause::Refused, "0 joined: Refused"),
    ] {
        let mut node = TestNode::new(&[]);
        let preview = preview_by_name(&mut node);
        node.fail(&preview, cause);
        assert_eq!(next_steps(&mut node), expected);
    }
}
