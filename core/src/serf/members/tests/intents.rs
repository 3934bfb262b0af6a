//! Tests of join and leave intents, in gossip and in push/pulls.

use super::*;
use crate::serf::MAX_RECENT_INTENTS;
use crate::swim::packet::PacketBuilder;
use crate::swim::queue::MessageSelection;

#[test]
fn only_a_newer_intent_changes_a_member_and_is_rebroadcast() {
    let mut node = cluster(&["a"]);
    node.leave_intent("a", 5);
    node.expect(&["store: a leaving 5", "gossip: leave a 5"]);
    assert_eq!(node.serf.changes_without_event(), 1);
    for ltime in [4, 5] {
        node.leave_intent("a", ltime);
        node.prune_intent("a", ltime);
        node.join_intent("a", ltime);
    }
    node.expect(&[]);
    node.join_intent("a", 6);
    node.expect(&["store: a alive 6", "gossip: join a 6"]);
    assert_eq!(node.serf.changes_without_event(), 2);

    node.dead("a");
    node.take();
    node.join_intent("a", 7);
    node.expect(&["store: a failed 7", "gossip: join a 7"]);
    node.leave_intent("a", 8);
    node.expect(&["member-leave a", "store: a left 8", "gossip: leave a 8"]);
    assert_eq!(node.serf.stats().member_time, 9);
}

#[test]
fn an_intent_with_an_implausible_lamport_time_is_rejected() {
    let mut node = cluster(&["a"]);
    node.leave_intent("a", u64::MAX);
    node.join_intent("a", u64::MAX);
    node.push_pull(state_with_left("a", u64::MAX));
    node.expect(&[]);
    let stats = node.serf.stats();
    assert_eq!((stats.member_time, stats.refused_messages), (1, 3));
}

#[test]
fn a_node_refutes_intents_about_itself_that_it_has_not_sent() {
    let mut node = cluster(&["a"]);
    node.leave_intent("me", 0);
    node.expect(&[]);
    node.leave_intent("me", 5);
    node.expect(&["gossip: join me 6"]);
    node.join_intent("me", 6);
    node.push_pull(state_with_left("me", 5));
    node.expect(&[]);
    node.join_intent("me", 7);
    node.expect(&["gossip: join me 8"]);
    node.push_pull(state_with_left("me", 8));
    node.expect(&["gossip: join me 9"]);
    node.push_pull(state_with_intent("me", 10));
    node.expect(&["gossip: join me 11"]);
    assert_eq!(node.serf.status_of("me"), Some(Alive));
}

#[test]
fn a_stale_leave_intent_is_refuted_again_after_the_refutations_gossip_ends() {
    for (is_serf, after_gossip) in [(false, &["gossip: join me 8"][..]), (true, &[])] {
        let mut node = cluster(&["a"]);
        if is_serf {
            node = node.behaving_as_serf();
        }
        node.leave_intent("me", 5);
        node.leave_intent("me", 5);
        // A leave with the Lamport time of the join is always refuted.
        node.leave_intent("me", 6);
        node.expect(&["gossip: join me 7"]);
        node.leave_intent("me", 5);
        node.expect(after_gossip);
    }
}

#[test]
fn a_leaving_node_refutes_no_intent() {
    let mut node = cluster(&["a"]);
    assert!(node.serf.begin_leave(node.now, Token(9)));
    node.expect(&["gossip: leave me 1"]);
    assert_eq!(node.serf.take_finished_broadcasts(), [Token(9)]);
    node.leave_intent("me", 1);
    node.leave_intent("me", 2);
    node.push_pull(state_with_left("me", 3));
    node.wait(secs(15));
    node.expect(&["gossip: leave me 2"]);
    assert_eq!(node.serf.status_of("me"), Some(Leaving));
    node.join_intent("me", 4);
    node.expect(&["gossip: join me 4"]);
}

#[test]
fn a_leave_is_broadcast_only_if_another_member_is_alive() {
    let mut node = cluster(&["a"]);
    node.dead("a");
    node.take();
    assert!(!node.serf.force_leave(node.now, "a", false, Token(1)));
    node.expect(&["member-leave a", "store: a left 1"]);
    assert!(!node.serf.begin_leave(node.now, Token(2)));
    node.expect(&[]);
}

#[test]
fn a_node_that_had_left_announces_its_return_after_the_first_push_pull() {
    for (has_left, clock, is_leaving, expected) in [
        (true, 5, false, &["gossip: join me 14"][..]),
        (true, 0, false, &[]),
        (false, 5, false, &[]),
        (true, 5, true, &[]),
    ] {
        let mut persisted = PersistedState::default();
        persisted.marks.member = clock;
        let mut node = TestNode::start(&persisted, |config| config.left = has_left);
        if is_leaving {
            node.serf.begin_leave(node.now, Token(1));
        }
        node.push_pull(PushPullState::default());
        node.expect(expected);
        node.push_pull(PushPullState::default());
        node.expect(&[]);
    }
}

#[test]
fn intents_in_a_push_pull_are_applied_but_not_rebroadcast() {
    let mut node = cluster(&["a", "b", "c"]);
    let state = PushPullState {
        ltime: 20,
        status_ltimes: vec![("a", 3), ("b", 4), ("c", 0), ("x", 5)],
        left_members: vec!["b"],
        query_ltime: 30,
        ..PushPullState::default()
    };

    node.push_pull(state.clone());
    node.expect(&["store: b leaving 4", "store: a alive 3"]);

    node.push_pull(state);
    node.expect(&[]);
    let stats = node.serf.stats();
    assert_eq!((stats.member_time, stats.query_time), (20, 30));

    node.push_pull(state_with_left("b", 6));
    node.expect(&["store: b leaving 6"]);

    node.alive("x");
    node.expect(&["member-join x", "store: x alive 5"]);
}

#[test]
fn an_intent_for_an_unknown_member_is_buffered_for_five_minutes() {
    let mut node = cluster(&["a"]);
    node.join_intent("x", 4);
    node.take();
    for name in ["x", "y", "z"] {
        node.leave_intent(name, 5);
        node.expect(&[&format!("gossip: leave {name} 5")]);
    }

    node.leave_intent("x", 5);
    node.join_intent("x", 5);
    node.push_pull(state_with_left("y", 4));
    node.wait(secs(300));
    node.expect(&[]);

    node.alive("x");
    node.alive("y");
    node.take();
    assert_eq!(node.members(), "a alive, x leaving, y leaving");

    node.wait(secs(15));
    node.take();
    node.alive("z");
    node.expect(&["member-join z", "store: z alive 0"]);
}

/// A newer join intent overrides that report.
#[test]
fn a_dead_member_counts_as_left_if_a_peer_reported_its_leave() {
    // The Lamport times of join intents before and after the push/pull, which reports a leave at time 5.
    for (before, after, status) in [(0, 0, Left), (5, 0, Left), (6, 0, Failed), (0, 6, Failed)] {
        let mut node = cluster(&[]);
        node.join_intent("x", before);
        node.push_pull(state_with_left("x", 5));
        node.alive("x");
        node.join_intent("x", after);
        node.dead("x");
        assert_eq!(node.serf.status_of("x"), Some(status), "{before} {after}");
    }
}

#[test]
fn a_full_intent_buffer_accepts_only_known_names() {
    let mut node = cluster(&[]);
    for number in 0..=MAX_RECENT_INTENTS {
        let name = format!("n{number}");
        node.serf
            .members
            .buffer_intent(&mut node.serf.cx, &name, 1, false);
    }
    assert_eq!(node.length("recent intents"), MAX_RECENT_INTENTS);
    node.join_intent("x", 2);
    node.join_intent("n0", 2);
    node.expect(&["gossip: join n0 2"]);
    assert_eq!(node.serf.stats().refused_messages, 2);
}

#[test]
fn a_prune_erases_a_failed_member_at_once() {
    let mut node = cluster(&["a", "b", "c"]);
    node.dead("a");
    node.take();
    assert!(node.serf.force_leave(node.now, "a", true, Token(1)));
    node.expect(&[
        "member-leave a",
        "member-reap a",
        "store: forget a",
        "gossip: prune a 1",
    ]);

    // A push/pull may have reported the leave with the Lamport time of the prune.
    node.dead("b");
    node.push_pull(state_with_left("b", 5));
    node.take();
    node.prune_intent("b", 4);
    node.leave_intent("b", 5);
    node.expect(&[]);
    node.prune_intent("b", 5);
    node.expect(&["member-reap b", "store: forget b", "gossip: prune b 5"]);
    assert_eq!(node.members(), "c alive");
}

#[test]
fn a_prune_waits_until_a_live_member_is_gone() {
    let mut node = cluster(&["a"]);
    node.prune_intent("a", 5);
    node.expect(&["store: a leaving 5", "gossip: prune a 5"]);
    node.wait(secs(7));
    node.expect(&[]);
    node.dead("a");
    node.take();
    assert_eq!(node.wait_for_output(secs(60)), secs(5));
    node.expect(&["member-reap a", "store: forget a", "gossip: prune a 5"]);
}

#[test]
fn a_prune_is_cancelled_by_a_newer_intent_or_a_restart() {
    let mut node = cluster(&["a", "b"]);
    node.prune_intent("a", 5);
    node.join_intent("a", 6);
    node.prune_intent("b", 5);
    node.dead("a");
    node.dead("b");
    node.serf.member_joined(node.now, &facts_of("b"), true);
    node.wait(secs(7));
    node.dead("b");
    node.wait(secs(60));
    assert_eq!(node.members(), "a failed, b failed");
}

#[test]
fn a_member_that_stays_leaving_is_sent_its_leave_intent_again() {
    let mut node = cluster(&["a", "b"]);
    node.leave_intent("a", 5);
    node.take();
    assert_eq!(node.wait_for_output(secs(60)), secs(15));
    node.expect(&["udp a: leave a 5", "gossip: leave a 5"]);
}

#[test]
fn a_newer_intent_replaces_a_queued_one_but_not_a_prune() {
    let mut node = cluster(&["a", "b"]);
    node.join_intent("a", 1);
    node.leave_intent("a", 2);
    assert_eq!(node.serf.stats().intent_queue, 1);
    node.prune_intent("b", 3);
    node.leave_intent("b", 4);
    assert_eq!(node.serf.stats().intent_queue, 3);
}

#[test]
fn leave_intents_and_refutations_are_gossiped_with_priority() {
    let mut node = cluster(&["a"]);
    let has_priority = |node: &mut TestNode| {
        assert!(node.serf.has_due(MessageSelection::ALL) && !node.serf.has_urgent(MessageSelection::ALL));
        let has_priority = node.serf.has_priority(MessageSelection::ALL);
        node.take();
        has_priority
    };
    node.join_intent("a", 1);
    assert!(!has_priority(&mut node));
    node.leave_intent("a", 2);
    assert!(has_priority(&mut node));
    node.join_intent("a", 3);
    assert!(has_priority(&mut node), "it refutes a leave");
    node.leave_intent("me", 4);
    assert!(has_priority(&mut node));
    assert!(!node.serf.has_due(MessageSelection::ALL));
    assert!(
        !node
            .serf
            .fill(&mut PacketBuilder::new(1400, 0), MessageSelection::ALL)
    );
}
