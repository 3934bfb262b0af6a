//! The effects of alive messages.

use super::*;
use crate::wire::INSIDE;

#[test]
fn a_node_that_has_left_still_learns_of_other_members() {
    let (mut swim, mut env) = node_with_members(&["b"]);
    swim.leave(&mut env.at(T0), Token(1));
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("c", 3, 1));
    assert_eq!(state(&swim, "c"), Some((State::Alive, 1)));
}

#[test]
fn a_new_member_with_the_maximum_incarnation_is_rejected() {
    let (mut swim, mut env) = start(1);
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("b", 2, u32::MAX));
    assert_eq!((state(&swim, "b"), env.shared.refused()), (None, 1));
}

#[test]
fn a_full_member_list_rejects_new_members() {
    let (mut swim, mut env) = start(1);
    let liveness = &mut swim.detector.liveness;
    for number in 2..MAX_MEMBERS {
        liveness
            .view
            .members
            .insert(crate::swim::testing::record(number), usize::MAX);
    }
    for name in ["last", "too many"] {
        liveness.handle_alive(&mut env.at(T0), &alive(name, 2, 1));
    }
    assert_eq!(env.joined, ["me", "last"]);
}

#[test]
fn a_node_refutes_a_current_alive_message_that_misstates_its_tags() {
    let wrong = tags(&[("role", "db")]);
    for (incarnation, meta, after) in [(2, &wrong[..], 3), (2, &[], 2), (1, &wrong, 2)] {
        let (mut swim, mut env) = start(1);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        liveness.view.refute(cx, 1);
        liveness.handle_alive(
            cx,
            &Alive {
                meta,
                ..alive("me", 1, incarnation)
            },
        );
        assert_eq!(swim.incarnation(), after, "{incarnation} {meta:?}");
    }
}

/// It can then refute that record. A dead member is sent nothing.
#[test]
fn a_member_reusing_an_incarnation_with_other_tags_is_sent_its_old_record() {
    let meta = &tags(&[("role", "db")]);
    for (has_failed, told) in [(false, &[addr(2)][..]), (true, &[])] {
        let (mut swim, mut env) = node_with_members(&["b"]);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        if has_failed {
            liveness.handle_dead(cx, "b", 1, "c");
        }
        liveness.handle_alive(
            cx,
            &Alive {
                meta,
                ..alive("b", 2, 1)
            },
        );
        assert_eq!(env.sent, told);
    }
}

#[test]
fn new_tags_are_reported_as_an_update_but_a_new_protocol_version_is_not() {
    let (plain, meta) = (alive("b", 2, 2), &tags(&[("role", "db")]));
    let vsn = &[1, 5, 3, 2, 5, 5];
    for (claim, updates) in [(Alive { meta, ..plain }, 1), (Alive { vsn, ..plain }, 0)] {
        let (mut swim, mut env) = node_with_members(&["b"]);
        swim.detector.liveness.handle_alive(&mut env.at(T0), &claim);
        assert_eq!(
            (state(&swim, "b"), env.updated.len()),
            (Some((State::Alive, 2)), updates)
        );
    }
}

#[test]
fn new_tags_are_gossiped_eagerly_unless_they_come_with_a_restart() {
    let meta = &tags(&[("role", "db")]);
    for has_left in [false, true] {
        let (mut swim, mut env) = node_with_members(&["b"]);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        if has_left {
            liveness.handle_dead(cx, "b", 1, "b");
        }
        finish_gossip(liveness);
        liveness.handle_alive(
            cx,
            &Alive {
                meta,
                ..alive("b", 2, 2)
            },
        );
        assert_eq!(
            liveness.view.sender.queue.has_priority(MessageSelection::ALL, 4),
            !has_left
        );
    }
}

/// The tags of a host in the site "east", with its site-local address.
fn site_tags(host: u8) -> Vec<u8> {
    tags(&[("dc", "east"), (INSIDE, &format!("192.168.0.{host}:7946/dc"))])
}

#[test]
fn a_members_new_address_is_accepted_unverified_if_its_site_local_address_is_unchanged() {
    // Whether "b" has left, its new address and incarnation; then the expected number of updates and recorded
    // moves.
    for (has_left, host, incarnation, updates, moves) in
        [(false, 3, 6, 1, 1), (false, 2, 6, 0, 0), (true, 3, 1, 0, 0)]
    {
        let (mut swim, mut env) = start(1);
        swim.set_meta(&mut env.at(T0), site_tags(1), Token(1));
        let (liveness, meta) = (&mut swim.detector.liveness, &site_tags(2));
        liveness.handle_alive(
            &mut env.at(T0),
            &Alive {
                meta,
                ..alive("b", 2, 5)
            },
        );
        if has_left {
            liveness.handle_dead(&mut env.at(T0), "b", 5, "b");
        }
        env.updated.clear();

        liveness.handle_alive(
            &mut env.at(T0),
            &Alive {
                meta,
                ..alive("b", host, incarnation)
            },
        );

        let record = liveness.view.members.by_name("b").expect("a member");
        assert_eq!(
            (record.facts.socket(), record.incarnation),
            (addr(host), incarnation)
        );
        assert_eq!(
            (env.updated.len(), liveness.disputes.len()),
            (updates, (0, moves)),
            "{has_left} {host}"
        );
    }
}

#[test]
fn a_clone_with_this_nodes_name_and_site_local_address_is_pinged() {
    let (mut swim, mut env) = start(1);
    let meta = &site_tags(1);
    swim.set_meta(&mut env.at(T0), meta.clone(), Token(1));
    swim.detector.liveness.handle_alive(
        &mut env.at(T0),
        &Alive {
            meta,
            ..alive("me", 9, 9)
        },
    );
    assert_eq!(env.sent, [addr(9)]);
}

#[test]
fn a_dead_members_name_can_be_reused_only_after_the_reclaim_time() {
    for (reclaim_time, later, host) in [(0, 100, 2), (60, 60, 2), (60, 61, 3)] {
        let (mut swim, mut env) = node_with_members(&["b"]);
        env.shared.config.profile.dead_node_reclaim_time = Duration::from_secs(reclaim_time);
        let liveness = &mut swim.detector.liveness;
        liveness.handle_dead(&mut env.at(T0), "b", 1, "c");
        liveness.handle_alive(&mut env.at(T0 + Duration::from_secs(later)), &alive("b", 3, 1));
        let listed = swim.members().by_name("b").map(|record| record.facts.socket());
        assert_eq!(listed, Some(addr(host)), "{reclaim_time} {later}");
    }
}

#[test]
fn a_stale_address_check_does_not_affect_a_member_that_reuses_the_id() {
    let (mut swim, mut env) = node_with_members(&["b"]);
    let liveness = &mut swim.detector.liveness;
    let cx = &mut env.at(T0);
    let id = liveness.view.members.find("b").expect("a member");
    liveness.handle_alive(cx, &alive("b", 9, 5));
    liveness.view.members.retain(|record| *record.facts.name != *"b");
    liveness.handle_alive(cx, &alive("c", 3, 1));
    assert_eq!(liveness.view.members.find("c"), Some(id));
    while liveness.disputes.claimed(id).is_some() {
        liveness.tick_dispute(cx, id);
    }
    assert_eq!(state(&swim, "c"), Some((State::Alive, 1)));
}

#[test]
fn a_member_that_advertises_the_wildcard_address_is_reported() {
    let (mut swim, mut env) = start(1);
    let claim = Alive {
        addr: &[0; 4],
        ..alive("b", 2, 1)
    };
    swim.detector.liveness.handle_alive(&mut env.at(T0), &claim);
    assert!(!env.shared.peer_errors.repeats.first(PeerError::Address, "b"));
}

#[test]
fn a_gossiped_recovery_confirmation_is_ignored_for_a_suspected_member() {
    let (mut swim, mut env) = node_with_members(&["b"]);
    env.requires_ack = true;
    let liveness = &mut swim.detector.liveness;
    let cx = &mut env.at(T0);
    liveness.handle_dead(cx, "b", 1, "c");
    liveness.handle_alive(cx, &alive("b", 2, 2));
    liveness.suspect(cx, "b", 2, "c");
    liveness.handle_alive(
        cx,
        &Alive {
            reached: true,
            ..alive("b", 2, 2)
        },
    );
    assert_eq!(env.answered, [""; 0]);
}

#[test]
fn a_higher_incarnation_is_gossiped_eagerly_only_if_it_is_a_refutation() {
    for is_decoded in [false, true] {
        for is_suspect in [false, true] {
            let (mut swim, mut env) = node_with_members(&["b"]);
            let liveness = &mut swim.detector.liveness;
            let cx = &mut env.at(T0);
            if is_suspect {
                liveness.suspect(cx, "b", 1, "c");
            }
            finish_gossip(liveness);
            if is_decoded {
                liveness.handle_alive(cx, &alive("b", 2, 2));
            } else {
                assert!(liveness.handle_cached_alive(cx, &bytes(alive("b", 2, 2))));
            }
            let is_eager = liveness.view.sender.queue.has_priority(MessageSelection::ALL, 4);
            assert_eq!(is_eager, is_suspect, "decoded: {is_decoded}");
        }
    }
}
