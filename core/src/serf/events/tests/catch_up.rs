//! Scenario tests of the catch-up: which events a node accepts and shares after a start or an outage.
//!
//! An event's jobs are *reassigned* if it was handled elsewhere: peers have run its `once` handlers on another member.
//!
//! See [`crate::serf::events`] for the term *catch-up*.

use super::*;
use crate::serf::testing::{START, TestNode, addr_of, encode, secs};
use crate::serf::{CommandId, MemberStatus, NodeConfig};
use crate::swim::delegate::JoinId;
use crate::wire::ranges::Ranges;
use crate::wire::{EventFlags, WireFailure, add_failures};

/// The state of a peer in a push/pull.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote<'a> {
    /// The members that the peer lists. This node lists them as alive too.
    pub live: &'a [&'a str],
    /// Members that only the peer lists.
    pub unknown: &'a [&'a str],
    pub failed: &'a [&'a str],
    /// The members whose failure an operator has cleared.
    pub cleared: &'a [&'a str],
    pub clock: u64,
    /// The Lamport times and names of its events.
    pub events: &'a [(u64, &'a str)],
    pub behind: u64,
    pub events_age: u64,
    pub is_partial: bool,
    /// True for the reply to a join that skips old events.
    pub ignore_old: bool,
}

/// A peer in the cluster of [`restarted`], which lists this node as alive.
pub(super) const OLD_CLUSTER: Remote<'_> = Remote {
    live: &["me", "a", "b"],
    unknown: &[],
    failed: &[],
    cleared: &[],
    clock: 5,
    events: &[],
    behind: 0,
    events_age: 0,
    is_partial: false,
    ignore_old: false,
};

const OTHER_CLUSTER: Remote<'_> = Remote {
    live: &["x"],
    clock: 9,
    ..OLD_CLUSTER
};

impl Remote<'_> {
    pub fn merge_into(self, node: &mut TestNode) {
        for name in self.live {
            if node.serf.status_of(name).is_none() {
                node.alive(name);
            }
        }

        let slots = self.events.chunk_by(|a, b| a.0 == b.0).map(|events| {
            let payload = &[];
            Some(WireSlot {
                ltime: events[0].0,
                events: events
                    .iter()
                    .map(|(_, name)| RingEvent { name, payload })
                    .collect(),
            })
        });
        let mut state = encode(&SerfMessage::PushPull(PushPullState {
            status_ltimes: self
                .live
                .iter()
                .chain(self.unknown)
                .map(|name| (*name, 0))
                .collect(),
            event_ltime: self.clock,
            events: slots.collect(),
            ..PushPullState::default()
        }));

        let flags = EventFlags {
            behind: self.behind,
            events_age: self.events_age,
            older_events: false,
        };
        flags.add_to(&mut state);
        let failures = self.failed.iter().chain(self.cleared).map(|name| WireFailure {
            name,
            addr: &[10, 0, 0, 9],
            is_cleared: self.cleared.contains(name),
            ..WireFailure::default()
        });
        add_failures(failures.collect(), &mut state);
        if self.is_partial {
            let ranges = Ranges {
                is_last: true,
                ..Ranges::default()
            };
            ranges.add_to(&mut state);
        }

        node.serf.merge_state(node.now, &state, self.ignore_old);
    }
}

/// Starts a node whose outputs about members are ignored.
pub(super) fn start(persisted: &PersistedState, configure: impl FnOnce(&mut NodeConfig)) -> TestNode {
    TestNode::start(persisted, configure).ignoring(&["store", "member", "dial", "isolated", "gossip: join"])
}

/// The state of a run with the members "a" and "b", and the events 1 to 4, each named "old".
pub(super) fn last_run() -> PersistedState {
    let mut persisted = PersistedState::default();
    persisted.marks.event = 5;
    for name in ["a", "b"] {
        persisted
            .members
            .push(crate::serf::tests::member_record(name, MemberStatus::Alive));
    }
    persisted.events.extend((1..5).map(|ltime| SeenEvent {
        ltime,
        place: 0,
        name: "old".into(),
        payload: Box::default(),
    }));
    persisted
}

pub(super) fn restarted() -> TestNode {
    start(&last_run(), |_| {})
}

pub(super) fn gossip_event(node: &mut TestNode, ltime: u64, name: &str) {
    node.receive(user_event(ltime, name, b"", false));
}

fn end_join(node: &mut TestNode, contacted: usize) {
    node.serf
        .join_ended(node.now, JoinId(u64::MAX), contacted, Vec::new());
}

/// The fields that the node adds to its push/pulls now.
fn flags(node: &mut TestNode) -> EventFlags {
    node.take();
    node.serf.handle_tick(node.now);
    EventFlags::of(&node.serf.local_state(false))
}

/// The Lamport times of the events in the node's push/pulls.
fn shared(node: &TestNode) -> Vec<u64> {
    let state = node.serf.local_state(false);
    let Ok(SerfMessage::PushPull(state)) = SerfMessage::decode(&state) else {
        panic!("the state is valid");
    };
    state.events.iter().flatten().map(|slot| slot.ltime).collect()
}

fn is_reassigned(node: &TestNode, ltime: u64) -> bool {
    node.serf.was_handled_during_absence(ltime, "new", b"")
}

#[test]
fn a_join_without_replay_drops_older_events_only_if_it_succeeds() {
    let joined = Remote {
        ignore_old: true,
        ..OTHER_CLUSTER
    };
    let old_cluster = Remote {
        clock: 6,
        events: &[(5, "new")],
        ..OLD_CLUSTER
    };

    for (contacted, at_the_end, later) in [(0, &[][..], &["event 5 new"][..]), (1, &["event 9 new"], &[])] {
        let mut node = restarted().ignoring(&["gossip"]);
        joined.merge_into(&mut node);
        gossip_event(&mut node, 9, "new");
        node.expect(&[]);
        end_join(&mut node, contacted);
        node.expect(at_the_end);
        old_cluster.merge_into(&mut node);
        node.expect(later);
    }
}

#[test]
fn only_a_join_that_finds_another_member_ends_the_initial_event_sync() {
    for (live, fetched_before) in [(&["x"][..], 9), (&["me"], 20)] {
        let mut node = start(&PersistedState::default(), |_| {});
        let ignore_old = true;
        Remote {
            live,
            ignore_old,
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);
        end_join(&mut node, 1);
        Remote {
            clock: 20,
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);
        assert_eq!(node.serf.fetched_before(), fetched_before, "{live:?}");
    }
}

#[test]
fn only_a_join_with_replay_makes_a_new_node_take_earlier_events() {
    for (ignore_old, expected) in [(true, &[][..]), (false, &["event 1 new"])] {
        let mut node = start(&PersistedState::default(), |_| {});
        node.serf.join(CommandId(1), Vec::new(), ignore_old);
        let events = &[(1, "new")];
        Remote {
            clock: 2,
            events,
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);
        node.expect(expected);
    }
}

#[test]
fn a_node_listed_as_failed_receives_earlier_events_when_it_joins() {
    let mut node = start(&PersistedState::default(), |config| config.replay = true);
    Remote {
        clock: 1,
        ..OTHER_CLUSTER
    }
    .merge_into(&mut node);
    let peer = Remote {
        failed: &["me"],
        clock: 2,
        events: &[(1, "new")],
        ignore_old: true,
        ..OTHER_CLUSTER
    };
    peer.merge_into(&mut node);
    node.expect(&["event 1 new"]);
}

#[test]
fn moving_to_another_cluster_makes_the_next_run_ignore_the_stored_events() {
    let partial = Remote {
        is_partial: true,
        ..OTHER_CLUSTER
    };
    for (peers, floor) in [
        (&[][..], 0),
        (&[OTHER_CLUSTER], 5),
        (&[partial], 0),
        (&[OTHER_CLUSTER, OLD_CLUSTER], 0),
        (&[OLD_CLUSTER, OTHER_CLUSTER], 0),
    ] {
        let mut node = restarted();
        for peer in peers {
            peer.merge_into(&mut node);
        }
        assert_eq!(node.serf.snapshot_clocks().event_floor, floor, "{peers:?}");
    }
}

#[test]
fn the_former_cluster_is_recognised_by_a_majority_of_members_or_events() {
    let mostly_new = &["a", "x", "y"];
    for (live, unknown, events, is_proved) in [
        (&["me", "a"][..], &[][..], &[][..], true),
        (&["a"], &["x", "y"], &[], true),
        (&["a", "x"], &[], &[], false),
        (mostly_new, &[], &[(1, "old"), (2, "other")], false),
        (mostly_new, &[], &[(1, "old"), (2, "other"), (3, "old")], true),
    ] {
        let mut node = restarted();
        assert!(node.serf.state_with_withheld_events().is_some());

        Remote {
            live,
            unknown,
            events,
            ..OLD_CLUSTER
        }
        .merge_into(&mut node);

        assert_eq!(shared(&node).contains(&4), is_proved, "{live:?} {events:?}");
        assert_eq!(node.serf.state_with_withheld_events().is_none(), is_proved);
    }
}

#[test]
fn digests_cover_the_withheld_events_before_the_ring_if_older_events_are_requested() {
    let mut node = restarted();
    node.receive(user_event(600, "new", b"", false));
    assert!(node.serf.requests_older_events());
    let (slots, _) = node.serf.events.ring_with_withheld().unwrap();
    assert!(slots.iter().flatten().any(|slot| slot.ltime == 4));
}

#[test]
fn after_a_key_change_missed_events_are_accepted_only_if_most_members_match() {
    for (live, expected) in [(&["a"][..], &[][..]), (&["a", "b"], &["event 5 new"])] {
        let mut node = restarted();
        node.serf.set_last_run(LastRun {
            has_other_key: true,
            ..LastRun::default()
        });
        let peer = Remote {
            live,
            clock: 6,
            events: &[(5, "new")],
            ignore_old: true,
            ..OLD_CLUSTER
        };
        peer.merge_into(&mut node);
        node.expect(expected);
    }
}

#[test]
fn a_node_that_has_left_shares_its_events_when_it_joins_its_former_members() {
    let mut persisted = last_run();
    let former_members = persisted.members.drain(..).map(|member| member.facts).collect();
    let mut node = start(&persisted, |config| config.replay = true);
    node.serf.set_last_run(LastRun {
        former_members,
        ..LastRun::default()
    });
    OLD_CLUSTER.merge_into(&mut node);
    assert_eq!(shared(&node), [1, 2, 3, 4]);
}

#[test]
fn a_node_with_an_empty_snapshot_skips_events_from_before_its_join() {
    let mut persisted = PersistedState::default();
    persisted.marks.event = 1;
    persisted.members = vec![crate::serf::tests::member_record("me", MemberStatus::Alive)];
    let mut node = start(&persisted, |_| {});
    Remote {
        clock: 1,
        ..OTHER_CLUSTER
    }
    .merge_into(&mut node);
    Remote {
        events_age: 1,
        ..OTHER_CLUSTER
    }
    .merge_into(&mut node);
    assert_eq!(node.serf.event_floor(), 9);

    // Gossip still brings such an event, but its jobs were assigned before the join.
    node.serf.came_back();
    gossip_event(&mut node, 8, "new");
    assert!(is_reassigned(&node, 8));
}

/// The snapshot lists no members, so only an inbound push/pull could have revealed the former cluster.
#[test]
fn dialling_an_unknown_cluster_ends_the_search_for_the_former_cluster() {
    let mut persisted = last_run();
    persisted.members.clear();

    for is_partial in [false, true] {
        let mut node = start(&persisted, |config| config.replay = true);
        node.serf.set_last_run(LastRun {
            has_same_key: true,
            ..LastRun::default()
        });
        Remote {
            is_partial,
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);

        let inbound = PushPullState {
            status_ltimes: vec![("a", 0)],
            ..PushPullState::default()
        };
        node.serf
            .merge_request(node.now, &encode(&SerfMessage::PushPull(inbound)));

        assert_eq!(node.serf.is_exchange_due(), is_partial);
    }
}

#[test]
fn a_restored_event_is_shared_once_a_peer_has_it_too() {
    let mut node = restarted();
    gossip_event(&mut node, 3, "old");
    node.expect(&[]);
    assert_eq!(shared(&node), [3]);
}

#[test]
fn an_event_restored_from_the_snapshot_is_not_redelivered_after_compaction() {
    let mut node = restarted().ignoring(&["gossip"]);
    gossip_event(&mut node, 1000, "new");
    node.wait(secs(180));
    node.take();
    gossip_event(&mut node, 4, "old");
    node.expect(&[]);
}

#[test]
fn the_event_clock_advances_past_stored_events_and_peer_clocks() {
    let mut persisted = last_run();
    persisted.marks.event = 2;
    let mut node = start(&persisted, |_| {});
    assert_eq!(node.serf.stats().event_time, 5);
    OTHER_CLUSTER.merge_into(&mut node);
    assert_eq!(node.serf.stats().event_time, 9);
}

#[test]
fn a_node_reports_the_age_of_the_oldest_event_that_it_knows_of() {
    for (clock, age_at_start) in [(0, 0), (1, 0), (2, 1000)] {
        let mut persisted = PersistedState::default();
        persisted.marks.event = clock;
        let mut node = start(&persisted, |_| {});

        node.wait(secs(1));
        assert_eq!(flags(&mut node).events_age, age_at_start);

        gossip_event(&mut node, 1, "new");
        node.wait(secs(2));
        assert_eq!(flags(&mut node).events_age, age_at_start + 2000);

        for events_age in [60_000, 5000] {
            Remote {
                events_age,
                ..OTHER_CLUSTER
            }
            .merge_into(&mut node);
            assert_eq!(flags(&mut node).events_age, 60_000);
        }
        assert_eq!(flags(&mut node.behaving_as_serf()).events_age, 0);
    }
}

/// It does so until its first push/pull with a peer that is up to date. A new node never does.
#[test]
fn a_restarted_node_tells_peers_that_it_is_catching_up() {
    let as_serf = start(&last_run(), |config| {
        config.profile.repair_interval = Duration::ZERO
    });
    for (mut node, behind) in [
        (restarted(), 9),
        (start(&PersistedState::default(), |_| {}), 0),
        (as_serf, 0),
    ] {
        gossip_event(&mut node, 7, "new");
        Remote {
            live: &["me"],
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);
        node.alive("a");
        assert_eq!(flags(&mut node).behind, behind);

        Remote {
            clock: 9,
            ..OLD_CLUSTER
        }
        .merge_into(&mut node);
        assert_eq!(flags(&mut node).behind, 0);
    }
}

/// The push/pull need not bring any new event.
#[test]
fn a_push_pull_with_a_current_peer_releases_the_buffered_events() {
    let mut node = restarted().ignoring(&["gossip"]);
    gossip_event(&mut node, 5, "new");
    Remote {
        clock: 4,
        ..OLD_CLUSTER
    }
    .merge_into(&mut node);
    node.expect(&[]);
    assert!(node.serf.needs_full_state());
    OLD_CLUSTER.merge_into(&mut node);
    node.expect(&["event 5 new"]);
    assert!(!node.serf.needs_full_state());
}

/// After a leave, the peer must also have finished its own catch-up.
#[test]
fn a_restarted_node_sends_its_queued_events_only_after_catching_up() {
    for (clock, behind, has_left, is_sent) in [
        (5, 0, true, true),
        (4, 0, false, false),
        (5, 5, false, true),
        (5, 5, true, false),
    ] {
        let mut node = start(&last_run(), |config| config.left = has_left);
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("own", b"", false).unwrap();
        node.serf.join(CommandId(1), Vec::new(), true);
        node.take();

        Remote {
            clock,
            behind,
            ..OLD_CLUSTER
        }
        .merge_into(&mut node);
        let (id, _) = node.joins.pop_front().unwrap();
        node.serf.join_ended(node.now, id, 1, Vec::new());
        node.serf.send_early_events(node.now);

        assert_eq!(
            node.serf.events_awaiting_join_count() == 0,
            is_sent,
            "{clock} {behind} {has_left}"
        );
    }
}

/// Events that gossip brings after the catch-up do not, however old their Lamport time.
#[test]
fn events_sent_while_a_node_was_failed_count_as_handled_elsewhere() {
    // The peer's failures and `behind`, and whether a fetched and a gossiped event are reassigned.
    for (failed, behind, expected) in [
        (&["me"][..], 0, [true, false]),
        (&["me"], 5, [true, true]),
        (&[], 0, [false, false]),
    ] {
        let mut persisted = last_run();
        persisted.marks.event_floor = 5;
        let mut node = start(&persisted, |_| {});
        node.wait(secs(2));

        let peer = Remote {
            failed,
            behind,
            clock: 9,
            events: &[(6, "new")],
            ..OLD_CLUSTER
        };
        peer.merge_into(&mut node);
        gossip_event(&mut node, 5, "new");

        assert_eq!(
            [6, 5].map(|ltime| is_reassigned(&node, ltime)),
            expected,
            "{peer:?}"
        );
        let joined_at = if failed.is_empty() { START } else { node.now };
        assert_eq!(node.serf.status_since("me"), Some(joined_at));
    }
}

/// A push/pull with the node itself does not count as that join.
#[test]
fn events_from_before_the_first_join_count_as_handled_elsewhere() {
    let mut node = start(&PersistedState::default(), |config| config.replay = true);
    Remote {
        live: &["me"],
        clock: 1,
        ..OTHER_CLUSTER
    }
    .merge_into(&mut node);
    node.wait(secs(60));
    OTHER_CLUSTER.merge_into(&mut node);
    node.serf.came_back();
    gossip_event(&mut node, 8, "new");
    assert_eq!([8, 9].map(|ltime| is_reassigned(&node, ltime)), [true, false]);
}

/// A peer that lists half of the members as failed is not trusted.
#[test]
fn events_from_an_outage_count_as_handled_elsewhere_only_if_peers_dropped_this_node() {
    let dropped = Remote {
        live: &["a", "b", "c"],
        clock: 6,
        events: &[(5, "new")],
        ..OLD_CLUSTER
    };

    // Whether pings have kept arriving, whether the node was isolated, and the peer after 10 s.
    for (is_pinged, is_isolated, peer, expected) in [
        (false, false, dropped, true),
        (true, false, dropped, false),
        (true, true, dropped, true),
        (
            false,
            false,
            Remote {
                is_partial: true,
                ..dropped
            },
            false,
        ),
        (
            false,
            false,
            Remote {
                failed: &["me", "x"],
                ..dropped
            },
            false,
        ),
        (
            false,
            false,
            Remote {
                failed: &["me"],
                cleared: &["x"],
                ..dropped
            },
            true,
        ),
    ] {
        let mut node = restarted();
        Remote {
            live: &["me", "a", "b", "c"],
            ..OLD_CLUSTER
        }
        .merge_into(&mut node);
        node.serf.came_back();
        if is_isolated {
            node.serf.isolation_changed(node.now, true);
        }
        for _ in 0..10 {
            node.wait(secs(1));
            if is_pinged {
                node.serf.pinged(node.now, "a", addr_of("a"));
            }
        }

        peer.merge_into(&mut node);

        assert_eq!(
            is_reassigned(&node, 5),
            expected,
            "{is_pinged} {is_isolated} {peer:?}"
        );
    }
}
