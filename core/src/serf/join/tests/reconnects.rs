//! Tests of dialling the members of the last run, and failed members.

use super::*;
use crate::swim::delegate::JoinRequests;

/// After a leave it dials none, unless `rejoin_after_leave` is set.
#[test]
fn a_restarted_node_dials_only_members_that_were_alive() {
    let at_own_address = MemberRecord {
        facts: facts_at("c", "me"),
        ..record("c", MemberStatus::Alive)
    };
    let others = [record("b", MemberStatus::Leaving), at_own_address];
    for (has_live_member, left, rejoin_after_leave, rejoins) in [
        (true, false, false, true),
        (true, true, false, false),
        (true, true, true, true),
        (false, false, false, false),
    ] {
        let mut persisted = PersistedState::default();
        persisted.members.extend(others.clone());
        persisted
            .members
            .extend(has_live_member.then(|| record("a", MemberStatus::Alive)));
        let mut node = TestNode::start(&persisted, |config| {
            config.left = left;
            config.rejoin_after_leave = rejoin_after_leave;
        });
        node.wait(secs(1));
        node.expect(&["dial a@a"][..usize::from(rejoins)]);

        // A node that rejoins queues its events until then.
        node.serf.queue_events_until_joined(false);
        node.serf.user_event("deploy", b"", false).unwrap();
        assert_eq!(node.serf.events_awaiting_join_count(), usize::from(rejoins));
    }
}

#[test]
fn a_restarted_node_dials_only_missing_peers_after_three_push_pulls() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    expect_next(&mut node, &["dial a@a"]);
    succeed(&mut node, &["a", "b", "c", "d"]);
    for name in ["b", "c", "e"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        if name != "e" {
            succeed(&mut node, &[]);
        }
    }
    fail(&mut node, Cause::Refused);
    expect_next(&mut node, &["dial e@e"]);
    fail(&mut node, Cause::Refused);
    node.alive("e");
    expect_next(&mut node, &[]);
}

#[test]
fn a_peer_known_to_be_alive_is_redialled_only_until_the_first_push_pull() {
    let mut node = restarted(&["a"], |_| {});
    node.alive("a");
    for _ in 0..2 {
        expect_next(&mut node, &["dial a@a"]);
        fail(&mut node, Cause::Refused);
    }
    node.push_pull(PushPullState::default());
    expect_next(&mut node, &[]);
}

/// The missing member may have taken over that address.
#[test]
fn a_moved_peers_old_address_is_dialled_while_another_member_is_missing() {
    // Where "d" is now, where "e" is if it is listed, and the dials after the first three.
    for (d_at, e_at, expected) in [
        ("x", None, &["dial d@d", "dial e@e"][..]),
        ("d", None, &["dial e@e"]),
        ("x", Some("e"), &[]),
        ("x", Some("d"), &[]),
    ] {
        let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
        node.serf.member_joined(node.now, &facts_at("d", d_at), true);
        if let Some(e_at) = e_at {
            node.serf.member_joined(node.now, &facts_at("e", e_at), true);
        }

        for name in ["a", "b", "c"] {
            expect_next(&mut node, &[&format!("dial {name}@{name}")]);
            succeed(&mut node, &[name]);
        }

        node.wait(secs(5));
        node.expect(expected);
    }
}

#[test]
fn a_moved_peers_old_address_is_not_dialled_if_another_live_member_uses_it() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    node.serf.member_joined(node.now, &facts_at("d", "x"), true);
    node.serf.member_joined(node.now, &facts_at("y", "d"), true);
    for name in ["a", "b", "c"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        succeed(&mut node, &[name]);
    }
    node.wait(secs(5));
    node.expect(&["dial e@e"]);
}

#[test]
fn a_restarted_node_does_not_dial_a_peer_that_has_since_left() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    node.alive("d");
    node.left("d");
    for name in ["a", "b", "c"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        succeed(&mut node, &[name]);
    }
    node.wait(secs(5));
    node.expect(&["dial e@e"]);
}

#[test]
fn a_peer_that_reappears_elsewhere_after_a_failed_dial_is_not_dialled_again() {
    let mut node = restarted(&["a", "b"], |_| {});
    node.wait(secs(1));
    node.take();
    fail(&mut node, Cause::Refused);
    node.serf.member_joined(node.now, &facts_at("a", "x"), true);
    node.push_pull(PushPullState::default());
    node.wait(secs(10));
    node.expect(&[]);
}

#[test]
fn dialling_a_reused_address_expects_the_name_of_its_current_member() {
    let mut node = restarted(&["a", "b"], |_| {});
    node.serf.member_joined(node.now, &facts_at("x", "a"), true);
    node.serf.member_joined(node.now, &facts_at("y", "b"), true);
    node.dead("y");
    node.wait(secs(1));
    node.expect(&["dial x@a", "dial b@b"]);
}

/// It stops at three if a peer is up to date.
#[test]
fn a_rejoining_node_quickly_tries_eight_peers_to_fetch_missed_events() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    for (behind, dials, longest) in [(5, 8, millis(350)), (0, 3, secs(2))] {
        let mut node = restarted(&names, |config| {
            config.left = true;
            config.rejoin_after_leave = true;
        });
        let mut state = crate::serf::testing::encode(&SerfMessage::PushPull(PushPullState {
            event_ltime: 5,
            ..PushPullState::default()
        }));
        let flags = EventFlags {
            behind,
            ..EventFlags::default()
        };
        flags.add_to(&mut state);
        for name in names {
            node.alive(name);
        }

        let mut times = Vec::new();
        while node.wait_for_output(secs(10)) < secs(10) {
            node.take();
            times.push(node.now);
            node.serf.merge_state(node.now, &state, JoinRequests::default());
            let (id, _) = node.joins.pop_front().unwrap();
            node.serf.join_ended(node.now, id, 1, Vec::new());
        }

        assert_eq!(times.len(), dials);
        assert!(times[dials - 1].since(times[0]) <= longest, "{times:?}");
    }
}

#[test]
fn losing_the_last_live_member_resets_the_dial_backoff() {
    let mut node = restarted(&["a"], |_| {});
    for _ in 0..6 {
        expect_next(&mut node, &["dial a@a"]);
        fail(&mut node, Cause::Refused);
    }
    node.push_pull(PushPullState::default());
    node.alive("x");
    for limit_ms in [1250, 1250, 2500, 5000] {
        assert!(expect_next(&mut node, &["dial a@a"]) <= millis(limit_ms));
        fail(&mut node, Cause::Refused);
    }
    node.left("x");
    assert!(expect_next(&mut node, &["dial a@a"]) <= millis(1250));
    node.wait(secs(15));
    node.expect(&[]);
}

#[test]
fn a_failed_member_is_dialled_in_each_reconnect_interval_until_it_returns() {
    let mut node = cluster(&["a", "b"]);
    node.dead("a");
    node.left("b");
    for _ in 0..2 {
        assert_eq!(expect_next(&mut node, &["dial a@a"]), secs(30));
        fail(&mut node, Cause::Refused);
    }
    expect_next(&mut node, &["dial a@a"]);
    node.wait(secs(60));
    node.expect(&[]);
    succeed(&mut node, &["a"]);
    expect_next(&mut node, &[]);
}

#[test]
fn many_seeds_do_not_keep_a_failed_member_from_being_dialled() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut node = cluster(&names);
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &names)]);
    for name in &names[1..] {
        node.dead(name);
    }
    node.left("a");
    node.wait(secs(31));
    assert_eq!(node.joins.len(), 3);
}

#[test]
fn a_queued_reconnect_is_dropped_when_the_member_returns() {
    let mut node = cluster(&["a", "b"]);
    node.dead("a");
    node.dead("b");
    expect_next(&mut node, &["dial a@a"]);
    succeed(&mut node, &["a", "b"]);
    expect_next(&mut node, &[]);
    assert_eq!(node.length("dial targets"), 0);
}

#[test]
fn a_member_that_was_reaped_in_a_mass_failure_is_still_dialled() {
    let lost = MemberRecord {
        facts: facts_with_tags("a", &[("fyrd-lost", "2")]),
        ..record("a", MemberStatus::Failed)
    };
    let persisted = PersistedState {
        members: vec![lost],
        ..PersistedState::default()
    };
    let mut node = TestNode::start(&persisted, |_| {});
    assert_eq!(expect_next(&mut node, &["dial a@a"]), secs(30));
}

#[test]
fn only_the_first_member_to_return_after_an_isolation_gets_a_push_pull() {
    for is_leaving in [false, true] {
        let mut node = cluster(&["a", "b", "c", "d"]).ignoring(&["gossip"]);
        node.dead("a");
        node.serf.isolation_changed(node.now, true);
        for name in ["b", "c", "d"] {
            node.dead(name);
        }
        node.alive("b");
        node.serf.isolation_changed(node.now, false);
        if is_leaving {
            node.serf.begin_leave(node.now, Token(1));
        }
        for name in ["a", "c", "d"] {
            node.alive(name);
        }
        node.expect(&["dial c@c"][usize::from(is_leaving)..]);
    }
}

#[test]
fn a_lone_node_joins_a_node_that_pings_it_with_backoff() {
    let mut node = lone_node();
    let ping = |node: &mut TestNode| node.serf.pinged(node.now, "a", addr_of("a"));
    for pause_ms in [1000, 2000, 4000] {
        ping(&mut node);
        ping(&mut node);
        node.expect(&["dial a@a"]);
        fail(&mut node, Cause::Refused);
        node.wait(millis(pause_ms * 3 / 4 - 1));
        ping(&mut node);
        node.wait(millis(pause_ms / 2 + 1));
        node.expect(&[]);
    }
    ping(&mut node);
    node.take();
    succeed(&mut node, &["a"]);
    node.wait(secs(2));
    ping(&mut node);
    node.expect(&[]);

    // The successful join has reset the backoff.
    node.left("a");
    ping(&mut node);
    node.expect(&["dial a@a"]);
}
