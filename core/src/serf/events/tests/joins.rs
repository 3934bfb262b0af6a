//! Tests which events from before a join a node accepts, and which restored events it sends to peers.

use super::sending::gossiped_events;
use super::*;
use crate::serf::MemberStatus;
use crate::serf::tests::member_record;
use crate::wire::EventFlags;
use crate::wire::previous::Predecessors;
use crate::wire::ranges::Ranges;

/// Describes a node's last run. If it has events, they have the Lamport times 1 to 3.
#[derive(Clone, Copy, Debug)]
struct PreviousRun {
    members: &'static [&'static str],
    has_events: bool,
    has_left: bool,
    rejoins: bool,
    replays: bool,
    /// Whether the node restarts with the same key; `None` if the last run has stored none.
    has_same_key: Option<bool>,
}

const WAS_MEMBER: PreviousRun = PreviousRun {
    members: &["b", "c", "d"],
    has_events: true,
    has_left: false,
    rejoins: false,
    replays: false,
    has_same_key: Some(true),
};
const HAD_LEFT: PreviousRun = PreviousRun {
    has_left: true,
    ..WAS_MEMBER
};
const HAD_OTHER_KEY: PreviousRun = PreviousRun {
    has_same_key: Some(false),
    ..WAS_MEMBER
};
const HAD_NO_PEERS: PreviousRun = PreviousRun {
    members: &[],
    ..WAS_MEMBER
};
const NEW_NODE: PreviousRun = PreviousRun {
    has_events: false,
    has_same_key: None,
    ..HAD_NO_PEERS
};

impl PreviousRun {
    fn restart(self) -> Serf {
        let mut persisted = PersistedState::default();
        let record = |name: &&str| member_record(name, MemberStatus::Alive);
        persisted.members = self.members.iter().map(record).collect();
        if self.has_events {
            let seen = |ltime| SeenEvent {
                ltime,
                place: 0,
                name: "deploy".into(),
                payload: b"v2"[..].into(),
            };
            persisted.marks.event = 4;
            persisted.events = (1..=3).map(seen).collect();
        }

        let own = facts("me");
        let mut config = fresh_node().cx.config;
        config.left = self.has_left;
        config.rejoin_after_leave = self.rejoins;
        config.replay = self.replays;
        let mut serf = Serf::new(config, 0, (*own).clone(), &persisted, NOW);
        serf.set_last_run(LastRun {
            has_other_key: self.has_same_key == Some(false),
            has_same_key: self.has_same_key == Some(true),
            former_members: Vec::new(),
        });
        serf
    }
}

/// Describes a push/pull. The peer's last event has the Lamport time `clock - 1`.
#[derive(Clone, Copy, Debug)]
struct PushPull {
    millis: u64,
    live: &'static [&'static str],
    /// Members that the peer lists, but that this node does not list as alive.
    not_live: &'static [&'static str],
    clock: u64,
    /// The payload of the peer's events 1 and 2, if it has them. An empty payload stands for a name that is
    /// not UTF-8.
    history: Option<&'static [u8]>,
    events_age: u64,
    is_full_state: bool,
    ignore_old: bool,
    is_inbound: bool,
}

const OLD_CLUSTER: PushPull = PushPull {
    millis: 0,
    live: &["b", "c"],
    not_live: &[],
    clock: 5,
    history: None,
    events_age: 0,
    is_full_state: true,
    ignore_old: true,
    is_inbound: false,
};
const OTHER_CLUSTER: PushPull = PushPull {
    live: &["x"],
    ..OLD_CLUSTER
};
const INBOUND_FROM_OTHER_CLUSTER: PushPull = PushPull {
    ignore_old: false,
    is_inbound: true,
    ..OTHER_CLUSTER
};
/// A peer whose cluster has had no event.
const NEW_PEER: PushPull = PushPull {
    live: &["n"],
    clock: 1,
    ..INBOUND_FROM_OTHER_CLUSTER
};

const SAME_HISTORY: Option<&[u8]> = Some(b"v2");

impl PushPull {
    /// Delivers the push/pull. Returns true if the node accepts the peer's last event.
    fn deliver_to(self, serf: &mut Serf) -> bool {
        let now = at_millis(self.millis);
        for name in self.live {
            serf.member_joined(now, &facts(name), true);
        }

        let slot = |ltime, payload: &'static [u8]| {
            let event = (!payload.is_empty()).then_some(RingEvent {
                name: "deploy",
                payload,
            });
            Some(WireSlot {
                ltime,
                events: event.into_iter().collect(),
            })
        };
        let old = self
            .history
            .into_iter()
            .flat_map(|payload| [slot(1, payload), slot(2, payload)]);
        let last = (self.clock > 1).then(|| slot(self.clock - 1, b"last"));
        let mut state = encoded(SerfMessage::PushPull(PushPullState {
            status_ltimes: self
                .live
                .iter()
                .chain(self.not_live)
                .map(|name| (*name, 1))
                .collect(),
            event_ltime: self.clock,
            events: old.chain(last).collect(),
            ..PushPullState::default()
        }));

        EventFlags {
            events_age: self.events_age,
            ..EventFlags::default()
        }
        .add_to(&mut state);
        if !self.is_full_state {
            Ranges {
                is_last: true,
                ..Ranges::default()
            }
            .add_to(&mut state);
        }

        if self.is_inbound {
            serf.merge_request(now, &state);
        } else {
            serf.merge_state(now, &state, self.ignore_old);
        }
        serf.events.cache.has_event_at(self.clock - 1)
    }
}

/// Returns true if the node's push/pulls include event 3 of its last run, which no peer has.
fn shares_restored_events(serf: &Serf) -> bool {
    let (ring, _) = serf.events.cache.wire_ring(&serf.events.admission, false);
    ring.iter().flatten().any(|slot| slot.ltime == 3)
}

#[test]
fn events_from_the_snapshot_are_shared_only_with_the_former_cluster() {
    let mostly_new = PushPull {
        live: &["b", "x", "y"],
        ..OLD_CLUSTER
    };

    for (before, peer, takes, is_offering) in [
        (WAS_MEMBER, OLD_CLUSTER, true, true),
        (
            WAS_MEMBER,
            PushPull {
                live: &[],
                not_live: &["b"],
                ..OLD_CLUSTER
            },
            true,
            true,
        ),
        (
            WAS_MEMBER,
            PushPull {
                live: &["b", "c", "x"],
                ..OLD_CLUSTER
            },
            true,
            true,
        ),
        (
            WAS_MEMBER,
            PushPull {
                is_full_state: false,
                ..OLD_CLUSTER
            },
            true,
            false,
        ),
        (WAS_MEMBER, mostly_new, true, false),
        (
            WAS_MEMBER,
            PushPull {
                history: SAME_HISTORY,
                ..mostly_new
            },
            true,
            true,
        ),
        (
            WAS_MEMBER,
            PushPull {
                history: Some(b""),
                ..mostly_new
            },
            true,
            false,
        ),
        (
            WAS_MEMBER,
            PushPull {
                history: Some(b"v9"),
                ..mostly_new
            },
            false,
            false,
        ),
        (
            WAS_MEMBER,
            PushPull {
                history: SAME_HISTORY,
                ..OTHER_CLUSTER
            },
            false,
            false,
        ),
        (
            WAS_MEMBER,
            PushPull {
                history: SAME_HISTORY,
                ..INBOUND_FROM_OTHER_CLUSTER
            },
            true,
            false,
        ),
        (HAD_OTHER_KEY, OLD_CLUSTER, true, false),
        (
            HAD_OTHER_KEY,
            PushPull {
                history: SAME_HISTORY,
                ..mostly_new
            },
            true,
            false,
        ),
        (
            HAD_OTHER_KEY,
            PushPull {
                live: &["b"],
                ..OLD_CLUSTER
            },
            false,
            false,
        ),
        (
            HAD_OTHER_KEY,
            PushPull {
                live: &["b", "c", "x", "y"],
                ..OLD_CLUSTER
            },
            false,
            false,
        ),
    ] {
        let mut serf = before.restart();
        assert_eq!(
            (peer.deliver_to(&mut serf), shares_restored_events(&serf)),
            (takes, is_offering),
            "{before:?} {peer:?}"
        );
    }
}

#[test]
fn a_new_or_permanently_left_node_skips_earlier_events_unless_it_replays() {
    for (before, peer, takes) in [
        (NEW_NODE, INBOUND_FROM_OTHER_CLUSTER, false),
        (
            PreviousRun {
                replays: true,
                ..NEW_NODE
            },
            INBOUND_FROM_OTHER_CLUSTER,
            true,
        ),
        (HAD_LEFT, INBOUND_FROM_OTHER_CLUSTER, false),
        (
            PreviousRun {
                replays: true,
                ..HAD_LEFT
            },
            OLD_CLUSTER,
            false,
        ),
        (
            PreviousRun {
                rejoins: true,
                ..HAD_LEFT
            },
            OLD_CLUSTER,
            true,
        ),
    ] {
        assert_eq!(
            peer.deliver_to(&mut before.restart()),
            takes,
            "{before:?} {peer:?}"
        );
    }
}

/// A later peer may have heard of the node from the first one.
#[test]
fn a_node_that_has_left_catches_up_if_its_first_peer_lists_it() {
    let lists_me = PushPull {
        not_live: &["me"],
        ..OLD_CLUSTER
    };
    let replaying = PreviousRun {
        replays: true,
        ..HAD_LEFT
    };
    assert!(lists_me.deliver_to(&mut HAD_LEFT.restart()));

    let mut serf = replaying.restart();
    let mostly_new = PushPull {
        live: &["b", "x", "y"],
        ..OLD_CLUSTER
    };
    mostly_new.deliver_to(&mut serf);
    assert!(!lists_me.deliver_to(&mut serf));
}

#[test]
fn only_a_node_with_a_former_cluster_buffers_events_during_a_join() {
    for (before, delivered) in [(WAS_MEMBER, &[][..]), (HAD_LEFT, &[5]), (HAD_NO_PEERS, &[5])] {
        let mut serf = PreviousRun {
            replays: true,
            ..before
        }
        .restart();
        OTHER_CLUSTER.deliver_to(&mut serf);
        gossip(&mut serf, event(5));
        assert_eq!(delivered_ltimes(&mut serf), delivered, "{before:?}");
    }
}

/// This applies to a node whose snapshot lists no members.
#[test]
fn an_inbound_peer_with_the_same_events_counts_as_the_former_cluster() {
    let proof = PushPull {
        history: SAME_HISTORY,
        ..INBOUND_FROM_OTHER_CLUSTER
    };
    let reply = PushPull {
        is_inbound: false,
        ..proof
    };

    for (before, meetings, is_offering) in [
        (HAD_NO_PEERS, &[proof][..], true),
        (
            PreviousRun {
                has_same_key: None,
                ..HAD_NO_PEERS
            },
            &[proof],
            false,
        ),
        (HAD_NO_PEERS, &[reply], false),
        (HAD_NO_PEERS, &[INBOUND_FROM_OTHER_CLUSTER, reply], true),
        (HAD_NO_PEERS, &[NEW_PEER, proof], true),
        (
            HAD_NO_PEERS,
            &[NEW_PEER, INBOUND_FROM_OTHER_CLUSTER, reply],
            false,
        ),
    ] {
        let mut serf = before.restart();
        for meeting in meetings {
            meeting.deliver_to(&mut serf);
        }
        assert_eq!(
            shares_restored_events(&serf),
            is_offering,
            "{before:?} {meetings:?}"
        );
    }
}

#[test]
fn a_node_without_stored_members_requests_a_push_pull_only_if_it_has_events() {
    for has_events in [true, false] {
        let mut serf = PreviousRun {
            has_events,
            ..HAD_NO_PEERS
        }
        .restart();
        INBOUND_FROM_OTHER_CLUSTER.deliver_to(&mut serf);
        assert_eq!(serf.is_exchange_due(), has_events);
    }
}

#[test]
fn a_join_skips_no_events_if_the_node_is_already_a_member() {
    let (replaying, lists_me) = (
        PreviousRun {
            replays: true,
            ..NEW_NODE
        },
        PushPull {
            not_live: &["me"],
            ..OTHER_CLUSTER
        },
    );
    let recent = PushPull {
        millis: 1000,
        events_age: 500,
        ..lists_me
    };
    let next = PushPull {
        clock: 6,
        ..OTHER_CLUSTER
    };

    for (before, first, peer, takes) in [
        (NEW_NODE, Some(NEW_PEER), recent, true),
        (
            NEW_NODE,
            Some(NEW_PEER),
            PushPull {
                not_live: &[],
                ..recent
            },
            false,
        ),
        // Serf sends no event age, so its events may predate this node's membership.
        (NEW_NODE, Some(NEW_PEER), lists_me, false),
        (replaying, Some(NEW_PEER), lists_me, true),
        (replaying, None, lists_me, false),
        (WAS_MEMBER, Some(OLD_CLUSTER), next, true),
        (
            WAS_MEMBER,
            Some(OLD_CLUSTER),
            PushPull {
                millis: 60_000,
                ..next
            },
            false,
        ),
    ] {
        let mut serf = before.restart();
        if let Some(first) = first {
            first.deliver_to(&mut serf);
        }
        assert_eq!(peer.deliver_to(&mut serf), takes, "{before:?} {first:?} {peer:?}");
    }
}

/// For a new node, it ends with the first join.
#[test]
fn the_initial_event_sync_includes_push_pulls_shortly_after_a_rejoin() {
    let home = PushPull {
        ignore_old: false,
        ..OLD_CLUSTER
    };
    for (before, millis, fetched_before) in [(WAS_MEMBER, 0, 9), (WAS_MEMBER, 60_000, 5), (NEW_NODE, 0, 5)] {
        let mut serf = before.restart();
        home.deliver_to(&mut serf);
        PushPull {
            millis,
            clock: 9,
            ..home
        }
        .deliver_to(&mut serf);
        assert_eq!(serf.fetched_before(), fetched_before, "{before:?} {millis}");
    }
}

#[test]
fn a_new_cluster_without_events_skips_the_events_of_an_older_cluster() {
    let older = PushPull {
        events_age: 60_000,
        ..INBOUND_FROM_OTHER_CLUSTER
    };
    // The snapshot has no events, but its clock shows that there were some.
    let mut persisted = PersistedState::default();
    persisted.marks.event = 3;

    for (mut serf, sends, takes) in [
        (fresh_node(), false, false),
        (fresh_node(), true, true),
        (node_with_window(&persisted, 8192), false, true),
    ] {
        NEW_PEER.deliver_to(&mut serf);
        if sends {
            serf.user_event("first", b"", false).unwrap();
        }
        assert_eq!(older.deliver_to(&mut serf), takes, "{sends}");
    }
}

#[test]
fn the_snapshot_keeps_the_old_key_until_the_new_key_is_used() {
    type Action = fn(&mut Serf);
    let table: [(PreviousRun, Action, bool); 5] = [
        (HAD_OTHER_KEY, |_| {}, true),
        (WAS_MEMBER, |_| {}, false),
        (
            PreviousRun {
                members: &[],
                ..HAD_OTHER_KEY
            },
            |_| {},
            false,
        ),
        (HAD_OTHER_KEY, |serf| assert!(!NEW_PEER.deliver_to(serf)), false),
        (
            HAD_OTHER_KEY,
            |serf| serf.user_event("own", b"", false).unwrap(),
            false,
        ),
    ];

    for (row, (before, use_key, keeps)) in table.into_iter().enumerate() {
        let mut serf = before.restart();
        use_key(&mut serf);
        assert_eq!(serf.snapshot_keeps_old_key(), keeps, "row {row}");
    }
}

#[test]
fn a_replaying_node_requests_older_events_only_until_its_first_push_pull() {
    let asks = |serf: &Serf| EventFlags::of(&serf.local_state(false)).older_events;
    assert!(!asks(&NEW_NODE.restart()));
    let mut serf = PreviousRun {
        replays: true,
        ..NEW_NODE
    }
    .restart();
    assert!(asks(&serf));
    INBOUND_FROM_OTHER_CLUSTER.deliver_to(&mut serf);
    assert!(!asks(&serf));
}

#[test]
fn the_first_event_of_a_run_links_to_restored_events_only_if_peers_will_get_them() {
    let rejoins = PreviousRun {
        rejoins: true,
        ..HAD_LEFT
    };
    let replays_old_cluster = PushPull {
        ignore_old: false,
        ..OLD_CLUSTER
    };
    for (before, peer, predecessor) in [
        (WAS_MEMBER, None, Some(3)),
        (WAS_MEMBER, Some(OLD_CLUSTER), Some(3)),
        (WAS_MEMBER, Some(INBOUND_FROM_OTHER_CLUSTER), None),
        (rejoins, None, Some(3)),
        (HAD_LEFT, None, None),
        (
            PreviousRun {
                replays: true,
                ..HAD_LEFT
            },
            Some(replays_old_cluster),
            Some(3),
        ),
        (HAD_OTHER_KEY, None, None),
        (HAD_NO_PEERS, None, None),
    ] {
        let mut serf = before.restart();
        if let Some(peer) = peer {
            peer.deliver_to(&mut serf);
        }
        let first = serf.events.clock().time();

        serf.user_event("first", b"", false).unwrap();
        serf.user_event("second", b"", false).unwrap();

        let expected = [(first + 1, Some(first)), (first, predecessor)];
        assert_eq!(gossiped_events(&mut serf), expected, "{before:?}, {peer:?}");
    }
}

#[test]
fn the_first_restored_events_of_each_lamport_time_are_chained_unless_repair_is_off() {
    let mut persisted = PersistedState::default();
    for (ltime, place, name) in [(1, 0, "a"), (1, 1, "b"), (2, 0, "c"), (2, 1, "d"), (4, 0, "e")] {
        persisted.events.push(SeenEvent {
            ltime,
            place,
            name: name.into(),
            payload: b""[..].into(),
        });
    }
    let restored_chain = |last_run: Serf| {
        let serf = Serf::new(last_run.cx.config, 0, (*facts("me")).clone(), &persisted, NOW);
        serf.events.ring_with_withheld().unwrap().1
    };

    let mut chain = Predecessors::default();
    chain.insert(2, 0, Previous::naming(1, "a", b""));
    chain.insert(4, 0, Previous::naming(2, "c", b""));
    assert_eq!(restored_chain(fresh_node()), chain);

    let mut as_serf = fresh_node();
    behave_as_serf(&mut as_serf);
    assert_eq!(restored_chain(as_serf), Predecessors::default());
}

#[test]
fn a_restored_event_that_is_shared_alone_names_no_withheld_predecessor() {
    for (peer, predecessor) in [(NEW_PEER, None), (OLD_CLUSTER, Some(2))] {
        let mut serf = WAS_MEMBER.restart();
        peer.deliver_to(&mut serf);

        gossip(&mut serf, user_event(3, "deploy", b"v2", false));

        assert!(shares_restored_events(&serf));
        let (_, predecessors) = serf.events.wire_ring(false);
        assert_eq!(predecessors.get(3, 0).map(|link| link.ltime), predecessor);
    }
}
