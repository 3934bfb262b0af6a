//! Tests of the state that survives a restart, and of the events that a node has missed.

use super::*;

/// The node restores the events and queries within its window, and deletes older ones from the snapshot.
#[test]
fn a_restarted_node_handles_no_event_or_query_twice() {
    let seen = |ltime| SeenEvent {
        ltime,
        place: 0,
        name: "deploy".into(),
        payload: b"v2"[..].into(),
        stamp: 1,
        ..SeenEvent::default()
    };
    let persisted = PersistedState {
        marks: Marks {
            event: WINDOW + 2,
            query: WINDOW + 2,
            ..Marks::default()
        },
        events: (1..=WINDOW + 1).rev().map(seen).collect(),
        queries: (1..=WINDOW + 1).rev().map(|ltime| (ltime, 9)).collect(),
        install: founders_install(),
        ..PersistedState::default()
    };

    let mut serf = restarted(&persisted);
    let too_old = [Record::ForgetEvents(1), Record::ForgetQueries(1)];
    assert_eq!(records(&mut serf), too_old);

    push_pull(&mut serf, &[]);
    for ltime in 1..=WINDOW + 1 {
        assert!(!gossip(&mut serf, event(ltime)), "event {ltime}");
        assert!(!gossip(&mut serf, query(ltime, 9)), "query {ltime}");
    }

    records(&mut serf);
    serf.record_everything();
    let mut held = records(&mut serf);
    held.sort_by_key(|record| match record {
        Record::Event(event) => (0, event.ltime),
        Record::Query((ltime, _)) => (1, *ltime),
        other => panic!("{other:?}"),
    });
    let events = (2..=WINDOW + 1).map(|ltime| Record::Event(seen(ltime)));
    let queries = (2..=WINDOW + 1).map(|ltime| Record::Query((ltime, 9)));
    assert!(held.iter().cloned().eq(events.chain(queries)), "{held:?}");

    assert!(gossip(&mut serf, query(2, 8)), "another one of that time");
}

#[test]
fn a_restarted_node_ignores_events_older_than_the_512_in_its_snapshot() {
    let mut serf = founder(8192);
    let mut store = memory::InMemoryStore::default();
    for ltime in (1..=2000).filter(|ltime| *ltime != 1000) {
        gossip(&mut serf, event(ltime));
    }
    gossip(&mut serf, event(1000));

    records(&mut serf)
        .into_iter()
        .for_each(|record| store.apply(record));
    store.apply(Record::Install(serf.install_record(NOW)));
    store.mark(serf.snapshot_clocks());
    let persisted = store.persisted_state();
    assert_eq!(persisted.events.len(), 512);

    let mut serf = node_with_window(&persisted, 8192);
    push_pull(&mut serf, &[]);
    for ltime in [1, 1000, 1488, 1489, 2000] {
        assert!(!gossip(&mut serf, event(ltime)), "event {ltime}");
    }
    assert!(gossip(&mut serf, event(2001)));
}

/// The number of missed events three minutes after a push/pull with this event clock, if gossip has brought
/// only the events with the Lamport times in `heard`.
fn missed_events_after(serf: &mut Serf, event_ltime: u64, heard: impl Iterator<Item = u64>) -> u64 {
    let state = PushPullState {
        status_ltimes: vec![("peer", 0)],
        event_ltime,
        ..PushPullState::default()
    };
    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(state)),
        JoinRequests::default(),
    );
    for ltime in heard {
        gossip(serf, event(ltime));
        gossip(serf, event(ltime));
    }
    for minute in 1..=3 {
        serf.handle_tick(NOW + Duration::from_secs(60) * minute);
    }
    serf.missed_events()
}

#[test]
fn missed_events_are_counted_once_they_can_no_longer_arrive() {
    let mut serf = node_with_window(&PersistedState::default(), 8192);
    assert_eq!(
        missed_events_after(&mut serf, 5000, 4600..5000),
        0,
        "it was no member"
    );
    let all_but_two = (5000..9000).filter(|ltime| ![6000, 7000].contains(ltime));
    assert_eq!(missed_events_after(&mut serf, 9000, all_but_two), 2);
    assert_eq!(missed_events_after(&mut serf, 9000, 8000..9000), 2, "late copies");
    assert_eq!(missed_events_after(&mut serf, 20_000, 19_488..20_000), 2 + 10_488);
}

#[test]
fn lamport_clocks_and_minimum_accepted_times_survive_a_restart() {
    let marks = Marks {
        incarnation: 0,
        member: 7,
        event: 8,
        query: 9,
        event_floor: 7,
        query_floor: 8,
    };
    let mut serf = restarted(&PersistedState {
        marks,
        install: founders_install(),
        ..PersistedState::default()
    });
    assert_eq!(serf.snapshot_clocks(), marks);
    push_pull(&mut serf, &[]);
    assert!(!gossip(&mut serf, event(6)) && gossip(&mut serf, event(7)));
    assert!(!gossip(&mut serf, query(7, 1)) && gossip(&mut serf, query(8, 1)));
}

/// An old leave intent that is still being gossiped must not mark a live member as leaving.
#[test]
fn the_last_intent_of_each_member_survives_a_restart() {
    let members = vec![
        member_record("here", MemberStatus::Alive),
        member_record("going", MemberStatus::Leaving),
        // A snapshot copied from another node may list this node.
        member_record("me", MemberStatus::Failed),
    ];
    let mut serf = restarted(&PersistedState {
        members,
        ..PersistedState::default()
    });
    assert_eq!(serf.member_count(), 0);
    assert!(!gossip(&mut serf, leave_intent(10, "here")));
    assert!(!gossip(&mut serf, join_intent(10, "going")));
    for (name, status) in [("here", MemberStatus::Alive), ("going", MemberStatus::Leaving)] {
        serf.member_joined(NOW, &facts(name), true);
        assert_eq!(serf.status_of(name), Some(status));
    }
}

/// They are listed one reconnect interval after the first push/pull, because its peer may not know all
/// members.
#[test]
fn members_that_do_not_reappear_after_a_restart_are_listed_as_failed_or_left() {
    let gone = [
        ("crashed", MemberStatus::Alive, MemberStatus::Failed),
        ("leaving", MemberStatus::Leaving, MemberStatus::Left),
        ("left", MemberStatus::Alive, MemberStatus::Left),
    ];
    let members = gone.map(|(name, before, _)| member_record(name, before)).into();
    let mut serf = restarted(&PersistedState {
        members,
        ..PersistedState::default()
    });
    let wait = serf.cx.config.profile.serf.reconnect_interval;

    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(PushPullState::default())),
        JoinRequests::default(),
    );
    assert!(gossip(&mut serf, leave_intent(11, "left")));
    serf.handle_tick(NOW + wait - Duration::from_nanos(1));
    assert_eq!(serf.member_count(), 0);
    while serf.poll_swim_request().is_some() {}

    let end = NOW + wait;
    serf.handle_tick(end);
    assert_eq!(records(&mut serf), []);

    let asks = std::iter::from_fn(|| serf.poll_swim_request());
    let mut recorded: Vec<String> = asks
        .filter_map(|ask| match ask {
            SwimRequest::Record(name) => Some(name.to_string()),
            _ => None,
        })
        .collect();
    recorded.sort();
    assert_eq!(recorded, gone.map(|(name, ..)| name));
    for (name, _, after) in gone {
        let record = serf.member_record(end, name).unwrap();
        assert_eq!((record.status, record.since), (after, end), "{name}");
    }
}

#[test]
fn a_restarted_node_delivers_missed_events_before_new_ones() {
    let mut serf = catching_up_node();
    for ltime in [7, 6, 7] {
        gossip(&mut serf, event(ltime));
    }
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
    push_pull(&mut serf, &[5]);
    assert_eq!(delivered_ltimes(&mut serf), [5, 6, 7]);
    assert_eq!(serf.cx.broadcasts.events.len(), 2);
    gossip(&mut serf, event(8));
    assert_eq!(delivered_ltimes(&mut serf), [8]);
}

#[test]
fn a_rejoin_after_a_failure_marks_earlier_events_as_missed() {
    let mut serf = catching_up_node();
    let state = PushPullState {
        event_ltime: 9,
        ..PushPullState::default()
    };
    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(state)),
        JoinRequests::default(),
    );
    assert_eq!(serf.missed_before(), 0, "peers took it for alive");
    serf.came_back();
    gossip(&mut serf, event(12));
    assert_eq!(serf.missed_before(), 9);
}

#[test]
fn events_count_as_missed_if_the_first_peer_lists_this_node_as_failed() {
    let state = |event_ltime| {
        let mut state = encoded(SerfMessage::PushPull(PushPullState {
            event_ltime,
            ..PushPullState::default()
        }));
        let me = crate::wire::WireFailure {
            name: "me",
            addr: &[10, 0, 0, 1],
            ..Default::default()
        };
        crate::wire::add_failures(vec![me], &mut state);
        state
    };

    let mut serf = catching_up_node();
    serf.merge_state(NOW, &state(9), JoinRequests::default());
    assert_eq!(serf.missed_before(), 9);

    serf.merge_state(NOW, &state(12), JoinRequests::default());
    assert_eq!(serf.missed_before(), 9, "only the first peer counts");
}

#[test]
fn events_count_as_handled_elsewhere_only_if_a_healthy_peer_dropped_this_node() {
    use crate::wire::{EventFlags, UserEvents, WireFailure, add_failures};
    for (listed, failed, behind, expected, case) in [
        ("me", &["me"][..], 0, true, "it lists this node as failed"),
        ("a", &[], 0, true, "it has forgotten this node"),
        ("a", &[], 1, false, "it has restarted"),
        ("me", &["b"], 0, false, "it lists this node as alive"),
        ("me", &["me", "b"], 0, false, "it is isolated"),
    ] {
        let mut serf = catching_up_node();
        for name in ["me", "a", "b"] {
            serf.member_joined(NOW, &facts(name), true);
        }
        let mut state = PushPullState {
            event_ltime: 5,
            status_ltimes: vec![(listed, 1), ("b", 1)],
            ..PushPullState::default()
        };
        serf.merge_state(
            NOW,
            &encoded(SerfMessage::PushPull(state.clone())),
            JoinRequests::default(),
        );

        let events = vec![RingEvent {
            name: "deploy",
            ..RingEvent::default()
        }];
        state.events = vec![Some(UserEvents { ltime: 5, events })];
        state.event_ltime = 6;
        let mut state = encoded(SerfMessage::PushPull(state));
        EventFlags {
            behind,
            ..EventFlags::default()
        }
        .add_to(&mut state);
        let failures = failed.iter().map(|name| WireFailure {
            name,
            addr: &[10, 0, 0, 1],
            ..WireFailure::default()
        });
        add_failures(failures.collect(), &mut state);
        serf.merge_state(NOW + Duration::from_secs(100), &state, JoinRequests::default());
        assert_eq!(
            serf.was_handled_during_absence(5, "deploy", b""),
            expected,
            "{case}"
        );
    }
}

#[test]
fn a_rejoined_node_dates_its_join_from_its_first_peer_contact() {
    let after = |seconds| Time::ZERO + Duration::from_secs(seconds);
    for (second, since) in [(20, 20), (3, 3)] {
        let mut serf = new_node();
        for (name, came) in [("me", 0), ("second", second), ("third", 20)] {
            serf.member_joined(after(came), &facts(name), true);
        }
        assert_eq!(serf.status_since("me"), Some(after(0)));
        serf.came_back();
        assert_eq!(serf.status_since("me"), Some(after(since)));
    }
}

#[test]
fn a_member_keeps_its_stored_join_time_unless_it_has_rejoined() {
    let came = Time::ZERO + Duration::from_secs(5);
    let persisted = PersistedState {
        members: vec![MemberRecord {
            since: came,
            ..member_record("other", MemberStatus::Alive)
        }],
        ..PersistedState::default()
    };
    let later = Time::ZERO + Duration::from_secs(60);

    // The snapshot has the member's intent at Lamport time 10, so a later intent shows a rejoin.
    for (gossip_before, told, since) in [(None, 10, came), (None, 11, later), (Some(11), 11, later)] {
        let mut serf = restarted(&persisted);
        if let Some(ltime) = gossip_before {
            let node = "other";
            gossip(&mut serf, SerfMessage::Join(JoinIntent { ltime, node }));
        }
        serf.member_joined(later, &facts("other"), false);
        let state = PushPullState {
            ltime: 20,
            status_ltimes: vec![("other", told)],
            ..PushPullState::default()
        };
        serf.merge_state(
            later,
            &encoded(SerfMessage::PushPull(state)),
            JoinRequests::default(),
        );

        assert_eq!(
            serf.status_since("other"),
            Some(since),
            "{gossip_before:?} {told}"
        );
        // The join time is also stored for the next restart.
        assert_eq!(serf.member_record(later, "other").unwrap().since, since);
    }
}

#[test]
fn a_restarted_node_keeps_buffering_events_after_syncing_with_a_stale_peer() {
    // The node stored an event of its own and crashed before sending it, so a peer used its Lamport time again.
    let own = SeenEvent {
        ltime: 4,
        place: 0,
        name: "own".into(),
        ..SeenEvent::default()
    };
    let mut persisted = PersistedState::default();
    persisted.marks.event = 5;
    persisted.events = vec![own];
    persisted.install = founders_install();
    let mut serf = node_with_window(&persisted, 8192);
    push_pull(&mut serf, &[]);
    gossip(&mut serf, event(5));
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
    push_pull(&mut serf, &[4, 5]);
    assert_eq!(delivered_ltimes(&mut serf), [4, 5]);
}
