//! Scenario tests of the catch-up: which events a node accepts and shares after a start or an outage.
//!
//! An event's jobs are *reassigned* if it was handled elsewhere: peers have run its `once` handlers on another member.
//!
//! See [`crate::serf::events`] for the term *catch-up*.

use super::*;
use crate::serf::testing::{addr_of, encode};
use crate::serf::tests::member_record;
use crate::serf::{MemberStatus, NodeConfig};
use crate::wire::ranges::Ranges;
use crate::wire::{EventFlags, InstallState, WireFailure, add_failures};

/// The cluster time at which each node starts.
pub(super) const TIME: u64 = START.as_nanos() / 1_000_000;

/// The founding time of the cluster of [`last_run`], and the end of that run.
pub(super) const FOUNDED: u64 = TIME - 200_000;
pub(super) const LAST_CONTACT: u64 = TIME - 10_000;

/// The state of a peer in a push/pull.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote<'a> {
    /// The members that the peer lists. This node lists them as alive too.
    pub live: &'a [&'a str],
    pub failed: &'a [&'a str],
    /// The members whose failure an operator has cleared.
    pub cleared: &'a [&'a str],
    pub clock: u64,
    /// The Lamport times and names of its events, which have no stamps.
    pub events: &'a [(u64, &'a str)],
    pub behind: u64,
    pub is_partial: bool,
    /// Its cluster time, or 0 if it runs an old version.
    pub time: u64,
    pub founded: &'a [u64],
    pub latest_stamp: u64,
    pub is_synced: bool,
    pub is_in_doubt: bool,
    pub is_upgraded: bool,
    pub requests: JoinRequests,
}

/// A peer in the cluster of [`restarted`], which lists this node as alive.
pub(super) const OLD_CLUSTER: Remote<'_> = Remote {
    live: &["me", "a", "b"],
    failed: &[],
    cleared: &[],
    clock: 5,
    events: &[],
    behind: 0,
    is_partial: false,
    time: TIME,
    founded: &[FOUNDED],
    latest_stamp: 0,
    is_synced: true,
    is_in_doubt: false,
    is_upgraded: false,
    requests: JoinRequests {
        answered: None,
        oldest_unanswered: None,
    },
};

pub(super) const OTHER_CLUSTER: Remote<'_> = Remote {
    live: &["x"],
    clock: 9,
    founded: &[7],
    ..OLD_CLUSTER
};

impl Remote<'_> {
    /// The same peer with another event clock.
    pub fn at(self, clock: u64) -> Self {
        Remote { clock, ..self }
    }

    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    pub fn merge_into(self, node: &mut TestNode) {
        for name in self.live {
            if node.serf.status_of(name).is_none() {
                node.alive(name);
            }
        }
        node.serf.merge_state(node.now, &self.encode(), self.requests);
    }

    pub fn encode(self) -> Vec<u8> {
        let event = |&(_, name)| RingEvent {
            name,
            ..RingEvent::default()
        };
        let slots = self.events.chunk_by(|a, b| a.0 == b.0).map(|events| {
            Some(WireSlot {
                ltime: events[0].0,
                events: events.iter().map(event).collect(),
            })
        });
        let mut state = encode(&SerfMessage::PushPull(PushPullState {
            status_ltimes: self.live.iter().map(|name| (*name, 0)).collect(),
            event_ltime: self.clock,
            events: slots.collect(),
            ..PushPullState::default()
        }));

        let flags = EventFlags {
            behind: self.behind,
            install: InstallState {
                time: self.time,
                founded: self.founded.iter().copied().collect(),
                latest_stamp: self.latest_stamp,
                is_synced: self.is_synced,
                is_in_doubt: self.is_in_doubt,
                is_upgraded: self.is_upgraded,
            },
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
        state
    }
}

/// Starts a node whose outputs about members are ignored.
pub(super) fn start(persisted: &PersistedState, configure: impl FnOnce(&mut NodeConfig)) -> TestNode {
    TestNode::start(persisted, configure).ignoring(ABOUT_MEMBERS)
}

pub(super) const ABOUT_MEMBERS: &[&str] = &["store", "member", "dial", "isolated", "gossip: join"];

/// The state of a run with the members "a" and "b", and the events 1 to 4 of "a", each named "old".
pub(super) fn last_run() -> PersistedState {
    let mut persisted = PersistedState::default();
    persisted.marks.event = 5;
    persisted.members = vec![
        member_record("a", MemberStatus::Alive),
        member_record("b", MemberStatus::Alive),
    ];
    persisted.events.extend((1..5).map(|ltime| SeenEvent {
        ltime,
        name: "old".into(),
        stamp: FOUNDED + ltime,
        sender: Some("a".into()),
        ..SeenEvent::default()
    }));
    persisted.install = Some(InstallRecord {
        time: LAST_CONTACT,
        recorded_at: START - secs(10),
        since: Some(FOUNDED),
        floor: 1,
        founded: [FOUNDED].into_iter().collect(),
        last_contact: LAST_CONTACT,
        ..InstallRecord::default()
    });
    persisted
}

pub(super) fn restarted() -> TestNode {
    start(&last_run(), |_| {})
}

pub(super) fn new_install() -> TestNode {
    start(&PersistedState::default(), |_| {})
}

pub(super) fn gossip_event(node: &mut TestNode, ltime: u64, name: &str) {
    node.receive(user_event(ltime, name, b"", false));
}

/// The fields that the node adds to its push/pulls now.
pub(super) fn flags(node: &mut TestNode) -> EventFlags {
    node.take();
    node.serf.handle_tick(node.now);
    EventFlags::of(&node.serf.local_state(false))
}

/// The Lamport times of the events in the node's push/pulls.
pub(super) fn shared(node: &TestNode) -> Vec<u64> {
    let (ring, _) = node.serf.events.wire_ring(false);
    ring.iter().flatten().map(|slot| slot.ltime).collect()
}

fn is_reassigned(node: &TestNode, ltime: u64) -> bool {
    node.serf.was_handled_during_absence(ltime, "new", b"")
}

#[test]
fn the_initial_event_sync_includes_push_pulls_shortly_after_the_first_peer() {
    for (live, wait, fetched_before) in [(&["a"], 0, 9), (&["a"], 60, 5), (&["me"], 60, 9)] {
        let mut node = restarted();
        Remote { live, ..OLD_CLUSTER }.merge_into(&mut node);
        node.wait(secs(wait));
        OLD_CLUSTER.at(9).merge_into(&mut node);
        assert_eq!(node.serf.fetched_before(), fetched_before, "{live:?} {wait}");
    }
}

#[test]
fn a_replaying_node_requests_older_events_only_until_its_first_push_pull() {
    assert!(!flags(&mut new_install()).older_events);
    let mut node = start(&PersistedState::default(), |config| config.replay = true);
    assert!(flags(&mut node).older_events);
    OTHER_CLUSTER.merge_into(&mut node);
    assert!(!flags(&mut node).older_events);
}

#[test]
fn restored_events_are_chained_by_sender_unless_repair_is_off() {
    let mut persisted = last_run();
    persisted.events[1].sender = None;
    persisted.events[3].sender = None;
    for (repair_interval, expected) in [(secs(1), [None, None, Some(1), Some(2)]), (secs(0), [None; 4])] {
        let node = start(&persisted, |config| {
            config.profile.repair_interval = repair_interval
        });
        let (_, predecessors) = node.serf.events.wire_ring(false);
        let links = [1, 2, 3, 4].map(|ltime| predecessors.get(ltime, 0).map(|link| link.ltime));
        assert_eq!(links, expected);
    }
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

/// It does so until its first push/pull with a peer that is up to date. A new node never does.
#[test]
fn a_restarted_node_tells_peers_that_it_is_catching_up() {
    let as_serf = start(&last_run(), |config| {
        config.profile.repair_interval = Duration::ZERO
    });
    for (mut node, behind) in [(restarted(), 9), (new_install(), 0), (as_serf, 0)] {
        gossip_event(&mut node, 7, "new");
        Remote {
            live: &["me"],
            ..OTHER_CLUSTER
        }
        .merge_into(&mut node);
        node.alive("a");
        assert_eq!(flags(&mut node).behind, behind);

        OLD_CLUSTER.at(9).merge_into(&mut node);
        assert_eq!(flags(&mut node).behind, 0);
    }
}

/// The push/pull need not bring any new event.
#[test]
fn a_push_pull_with_a_current_peer_releases_the_buffered_events() {
    let mut node = restarted().ignoring(&["gossip"]);
    gossip_event(&mut node, 5, "new");
    OLD_CLUSTER.at(4).merge_into(&mut node);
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
        let startup = Startup {
            was_stopped: true,
            ..Startup::default()
        };
        let mut node = TestNode::start_with(&last_run(), &startup, |config| {
            config.left = has_left;
            config.rejoin_after_leave = true;
        });
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("own", b"", false).unwrap();
        node.serf.join_seeds(CommandId(1), Vec::new(), true);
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
