//! Tests of the Serf layer as a whole, and the helpers that the tests of its components share.

use std::sync::Arc;
use std::time::Duration;

use super::memory::SeenEvent;
use super::*;
use crate::addr::RawAddr;
use crate::swim::delegate::Delegate;
use crate::swim::members::State;
use crate::swim::packet::PacketBuilder;
use crate::swim::profile::Profile;
use crate::swim::queue::Pace;
use crate::swim::testing::{alive, start};
use crate::wire::message::{Dead, Message};
use crate::wire::{JoinIntent, LeaveIntent, PushPullState, Query, SerfMessage, UserEvent};

/// The time at which each test node starts.
pub(super) const NOW: Time = Time::from_nanos(100);

/// The number of recent Lamport times for which test nodes detect duplicate events and queries.
pub(super) const WINDOW: u64 = 4;

pub(super) fn facts(name: &str) -> Arc<Facts> {
    Arc::new(Facts {
        name: name.into(),
        addr: RawAddr::V4([10, 0, 0, 2]),
        port: 7946,
        meta: Box::default(),
        vsn: [1, 5, 2, 2, 5, 5],
    })
}

pub(super) fn member_record(name: &str, status: MemberStatus) -> MemberRecord {
    MemberRecord {
        facts: facts(name),
        incarnation: 0,
        status,
        status_ltime: 10,
        since: Time::from_nanos(5),
    }
}

/// Starts the node "me" from this stored state.
fn restarted(memory: &Memory) -> Serf {
    node_with_window(memory, WINDOW)
}

pub(super) fn node_with_window(memory: &Memory, window: u64) -> Serf {
    let mut profile = Profile::builtin("lan").unwrap();
    profile.serf.event_buffer = window as usize;
    profile.serf.query_buffer = window as usize;
    let me = facts("me");
    let config = NodeConfig {
        disable_coordinates: true,
        records: true,
        ..NodeConfig::new("me", me.socket(), profile, 1)
    };
    Serf::new(config, (*me).clone(), memory, NOW)
}

fn new_node() -> Serf {
    restarted(&Memory::default())
}

/// A restarted node with event clock 5, which holds user events until it has fetched the missed ones.
pub(super) fn catching_up_node() -> Serf {
    let marks = Marks {
        event: 5,
        event_floor: 5,
        ..Marks::default()
    };
    let memory = Memory {
        marks,
        ..Memory::default()
    };
    node_with_window(&memory, 8192)
}

pub(super) fn encoded(message: SerfMessage<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

/// Delivers a message as gossip. Returns true if the node rebroadcasts it.
pub(super) fn gossip(serf: &mut Serf, message: SerfMessage<'_>) -> bool {
    let queued = |serf: &Serf| {
        let broadcasts = &serf.cx.broadcasts;
        broadcasts.intents.len() + broadcasts.queries.len() + broadcasts.events.len()
    };
    let before = queued(serf);
    serf.user_message(NOW, &encoded(message));
    queued(serf) > before
}

pub(super) fn event(ltime: u64) -> SerfMessage<'static> {
    let (name, payload, coalesce) = ("deploy", &b"v2"[..], false);
    SerfMessage::UserEvent(UserEvent {
        ltime,
        name,
        payload,
        coalesce,
    })
}

fn query(ltime: u64, id: u32) -> SerfMessage<'static> {
    SerfMessage::Query(Query {
        ltime,
        id,
        addr: &[10, 0, 0, 3],
        port: 7946,
        source_node: "asker",
        filters: Vec::new(),
        flags: 0,
        relay_factor: 0,
        timeout_ns: 1_000_000_000,
        name: "uptime",
        payload: b"",
    })
}

fn join_intent(ltime: u64, node: &str) -> SerfMessage<'_> {
    SerfMessage::Join(JoinIntent { ltime, node })
}

fn leave_intent(ltime: u64, node: &str) -> SerfMessage<'_> {
    let prune = false;
    SerfMessage::Leave(LeaveIntent { ltime, node, prune })
}

/// Delivers a push/pull that lists a member as left.
fn push_pull_with_leave(serf: &mut Serf, node: &str, ltime: u64) {
    let state = PushPullState {
        status_ltimes: vec![(node, ltime)],
        left_members: vec![node],
        ..PushPullState::default()
    };
    serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state)), false);
}

/// Delivers a push/pull with one user event for each of these Lamport times.
pub(super) fn push_pull(serf: &mut Serf, ltimes: &[u64]) {
    let (name, payload) = ("deploy", &b"v2"[..]);
    let slot = |&ltime| {
        let events = vec![crate::wire::RingEvent { name, payload }];
        Some(crate::wire::UserEvents { ltime, events })
    };
    let state = PushPullState {
        event_ltime: ltimes.iter().max().map_or(0, |last| last + 1),
        events: ltimes.iter().map(slot).collect(),
        ..PushPullState::default()
    };
    serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state)), false);
}

fn effects(serf: &mut Serf) -> Vec<Effect> {
    std::iter::from_fn(|| serf.poll_effect()).collect()
}

pub(super) fn records(serf: &mut Serf) -> Vec<Record> {
    let record = |effect| match effect {
        Effect::Record(record) => Some(record),
        _ => None,
    };
    effects(serf).into_iter().filter_map(record).collect()
}

/// The Lamport times of the user events that the node has delivered since the last call.
pub(super) fn delivered_ltimes(serf: &mut Serf) -> Vec<u64> {
    let ltime = |effect| match effect {
        Effect::Event(event) => match *event {
            Event::User { ltime, .. } => Some(ltime),
            _ => None,
        },
        _ => None,
    };
    effects(serf).into_iter().filter_map(ltime).collect()
}

/// The node restores the events and queries within its window, and deletes older ones from the snapshot.
#[test]
fn a_restarted_node_handles_no_event_or_query_twice() {
    let seen = |ltime| SeenEvent {
        ltime,
        place: 0,
        name: "deploy".into(),
        payload: b"v2"[..].into(),
    };
    let memory = Memory {
        marks: Marks {
            event: WINDOW + 2,
            query: WINDOW + 2,
            ..Marks::default()
        },
        events: (1..=WINDOW + 1).rev().map(seen).collect(),
        queries: (1..=WINDOW + 1).rev().map(|ltime| (ltime, 9)).collect(),
        ..Memory::default()
    };

    let mut serf = restarted(&memory);
    let too_old = [Record::ForgetEvents(1), Record::ForgetQueries(1)];
    assert_eq!(records(&mut serf), too_old);

    push_pull(&mut serf, &[]);
    for ltime in 1..=WINDOW + 1 {
        assert!(!gossip(&mut serf, event(ltime)), "event {ltime}");
        assert!(!gossip(&mut serf, query(ltime, 9)), "query {ltime}");
    }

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
    let mut serf = node_with_window(&Memory::default(), 8192);
    let mut keeper = memory::Keeper::default();
    for ltime in (1..=2000).filter(|ltime| *ltime != 1000) {
        gossip(&mut serf, event(ltime));
    }
    gossip(&mut serf, event(1000));

    records(&mut serf)
        .into_iter()
        .for_each(|record| keeper.apply(record));
    keeper.mark(serf.marks());
    let memory = keeper.memory();
    assert_eq!(memory.events.len(), 512);

    let mut serf = node_with_window(&memory, 8192);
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
        event_ltime,
        ..PushPullState::default()
    };
    serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state)), false);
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
    let mut serf = node_with_window(&Memory::default(), 8192);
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
    let mut serf = restarted(&Memory {
        marks,
        ..Memory::default()
    });
    assert_eq!(serf.marks(), marks);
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
    let mut serf = restarted(&Memory {
        members,
        ..Memory::default()
    });
    assert_eq!(serf.known(), 0);
    assert!(!gossip(&mut serf, leave_intent(10, "here")));
    assert!(!gossip(&mut serf, join_intent(10, "going")));
    for (name, status) in [("here", MemberStatus::Alive), ("going", MemberStatus::Leaving)] {
        serf.member_joined(NOW, &facts(name), true);
        assert_eq!(serf.status_of(name), Some(status));
    }
}

#[test]
fn a_node_detects_its_own_address_among_its_seeds() {
    let found = |last: u8| LookedUp {
        name: "web".into(),
        found: Ok(vec![JoinTarget {
            name: None,
            addr: ([10, 0, 0, last], 7946).into(),
        }]),
    };
    for (seeds, is_seed) in [(vec![found(1)], false), (vec![found(1), found(2)], true)] {
        let mut serf = new_node();
        serf.handle_looked_up(NOW, seeds);
        assert_eq!(serf.is_seed(), is_seed);
    }
}

#[test]
fn a_seed_that_is_removed_during_its_look_up_stays_removed() {
    let all = ["10.0.0.7:7946", "10.0.0.8:7946"];
    let seeds = |names: &[&str]| Seeds {
        joined: names.iter().map(ToString::to_string).collect(),
        retry: None,
    };
    let found = |name: &str| LookedUp {
        name: name.into(),
        found: Ok(vec![JoinTarget {
            name: None,
            addr: name.parse().unwrap(),
        }]),
    };

    for kept in [&all[..0], &all[..1], &all] {
        let mut serf = new_node();
        serf.handle_seeds(NOW, seeds(&all));
        serf.handle_seeds(NOW, seeds(kept));
        serf.handle_looked_up(NOW, all.map(found).into());
        for name in all {
            let is_seed = serf.dialer.has_seed_at(name.parse().unwrap());
            assert_eq!(is_seed, kept.contains(&name), "{name} with {kept:?}");
        }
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
    let mut serf = restarted(&Memory {
        members,
        ..Memory::default()
    });
    let wait = serf.cx.config.profile.serf.reconnect_interval;

    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(PushPullState::default())),
        false,
    );
    assert!(gossip(&mut serf, leave_intent(11, "left")));
    serf.handle_tick(NOW + wait - Duration::from_nanos(1));
    assert_eq!(serf.known(), 0);
    while serf.poll_ask().is_some() {}

    let end = NOW + wait;
    serf.handle_tick(end);
    assert_eq!(records(&mut serf), []);

    let asks = std::iter::from_fn(|| serf.poll_ask());
    let mut recorded: Vec<String> = asks
        .filter_map(|ask| match ask {
            Ask::Record(name) => Some(name.to_string()),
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
    serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state)), false);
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
    serf.merge_state(NOW, &state(9), false);
    assert_eq!(serf.missed_before(), 9);

    serf.merge_state(NOW, &state(12), false);
    assert_eq!(serf.missed_before(), 9, "only the first peer counts");
}

#[test]
fn events_count_as_handled_elsewhere_only_if_a_healthy_peer_dropped_this_node() {
    use crate::wire::{EventFlags, RingEvent, UserEvents, WireFailure, add_failures};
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
            status_ltimes: vec![(listed, 1)],
            ..PushPullState::default()
        };
        serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state.clone())), false);

        let events = vec![RingEvent {
            name: "deploy",
            payload: b"",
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
        serf.merge_state(NOW + Duration::from_secs(100), &state, false);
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
        assert_eq!(serf.since("me"), Some(after(0)));
        serf.came_back();
        assert_eq!(serf.since("me"), Some(after(since)));
    }
}

#[test]
fn a_member_keeps_its_stored_join_time_unless_it_has_rejoined() {
    let came = Time::ZERO + Duration::from_secs(5);
    let memory = Memory {
        members: vec![MemberRecord {
            since: came,
            ..member_record("other", MemberStatus::Alive)
        }],
        ..Memory::default()
    };
    let later = Time::ZERO + Duration::from_secs(60);

    // The snapshot has the member's intent at Lamport time 10, so a later intent shows a rejoin.
    for (gossip_before, told, since) in [(None, 10, came), (None, 11, later), (Some(11), 11, later)] {
        let mut serf = restarted(&memory);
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
        serf.merge_state(later, &encoded(SerfMessage::PushPull(state)), false);

        assert_eq!(serf.since("other"), Some(since), "{gossip_before:?} {told}");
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
        payload: Box::default(),
    };
    let mut memory = Memory::default();
    memory.marks.event = 5;
    memory.events = vec![own];
    let mut serf = node_with_window(&memory, 8192);
    push_pull(&mut serf, &[]);
    gossip(&mut serf, event(5));
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
    push_pull(&mut serf, &[4, 5]);
    assert_eq!(delivered_ltimes(&mut serf), [4, 5]);
}

#[test]
fn events_after_a_gap_stay_buffered_until_a_push_pull_fills_the_gap() {
    let mut serf = catching_up_node();
    gossip(&mut serf, event(8));
    push_pull(&mut serf, &[5]);
    assert_eq!((delivered_ltimes(&mut serf), serf.gap()), (vec![5], Some(6)));
    push_pull(&mut serf, &[7, 6]);
    assert_eq!((delivered_ltimes(&mut serf), serf.gap()), (vec![6, 7, 8], None));
    assert_eq!(serf.cx.broadcasts.events.len(), 3, "others may wait for 6 and 7");
}

#[test]
fn the_timeout_for_a_missing_event_starts_when_a_later_one_arrives() {
    let after = |seconds| NOW + Duration::from_secs(seconds);
    let mut serf = node_with_window(&Memory::default(), 8192);

    for (second, arrives, delivered) in [
        (0, Some(2), &[][..]),
        (10, Some(4), &[]),
        (12, None, &[]),
        (13, None, &[2]),
        (22, None, &[]),
        (23, None, &[4]),
        (24, Some(5), &[5]),
        (25, Some(1), &[1]),
    ] {
        serf.handle_tick(after(second));
        if let Some(ltime) = arrives {
            serf.user_message(after(second), &encoded(event(ltime)));
        }
        assert_eq!(delivered_ltimes(&mut serf), delivered, "after {second} s");
    }
    assert_eq!(serf.late_events(), 1);
}

/// Nor is it written to the snapshot before its delivery.
#[test]
fn a_buffered_out_of_order_event_does_not_delay_local_events() {
    let mut serf = node_with_window(&Memory::default(), 8192);
    assert!(gossip(&mut serf, event(2)));
    serf.record_everything();
    assert_eq!(records(&mut serf), []);
    assert_eq!(serf.user_event("own", b"", false), Ok(()));
    assert_eq!(delivered_ltimes(&mut serf), [3]);
    gossip(&mut serf, event(4));
    gossip(&mut serf, event(1));
    assert_eq!(
        (delivered_ltimes(&mut serf), serf.late_events()),
        (vec![1, 2, 4], 0)
    );
}

#[test]
fn a_leave_delivers_buffered_events_only_if_snapshots_are_disabled() {
    for (has_store, delivered) in [(true, &[][..]), (false, &[2])] {
        let mut serf = new_node();
        serf.cx.config.records = has_store;
        let me = facts("me");
        serf.member_joined(NOW, &me, true);
        gossip(&mut serf, event(2));
        serf.begin_leave(NOW, Token(1));
        assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
        serf.member_gone(NOW, &me, State::Left);
        assert_eq!(delivered_ltimes(&mut serf), delivered);
    }
}

#[test]
fn a_node_that_has_left_ignores_events_from_peers() {
    let mut serf = new_node();
    let me = facts("me");
    serf.member_joined(Time::ZERO, &me, true);
    serf.begin_leave(Time::ZERO, Token(1));
    gossip(&mut serf, event(1));
    assert_eq!(delivered_ltimes(&mut serf), [1]);
    serf.member_gone(Time::ZERO, &me, State::Left);
    gossip(&mut serf, event(9));
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
    // The node still delivers its own events until the leave is complete.
    assert_eq!(serf.user_event("own", b"", false), Ok(()));
    assert_eq!(delivered_ltimes(&mut serf), [2]);
    serf.end_leave();
    assert!(serf.user_event("own", b"", false).is_err());
}

#[test]
fn buffered_events_are_delivered_when_the_reorder_buffer_exceeds_its_size_limit() {
    let payload = vec![0; USER_EVENT_HARD_LIMIT];
    let large = |ltime| {
        SerfMessage::UserEvent(UserEvent {
            ltime,
            name: "deploy",
            payload: &payload,
            coalesce: false,
        })
    };
    let mut serf = catching_up_node();

    let mut events = 5..;
    let mut seen = Vec::new();
    while seen.is_empty() {
        gossip(&mut serf, large(events.next().unwrap()));
        seen = delivered_ltimes(&mut serf);
    }

    let most = HELD_EVENT_BYTES_MAX / payload.len();
    assert!((most * 9 / 10..=most).contains(&seen.len()), "{}", seen.len());
    assert!(seen.iter().copied().eq(5..events.start));

    gossip(&mut serf, large(events.start));
    assert_eq!(delivered_ltimes(&mut serf), [events.start]);
}

#[test]
fn a_leave_in_a_push_pull_does_not_override_a_later_join() {
    use MemberStatus::{Alive, Leaving};
    // The Lamport times of the join and of the reported leave, then the expected status and intent time.
    for (joined, left, status, ltime) in [(5, 4, Alive, 5), (5, 5, Leaving, 5), (5, 6, Leaving, 6)] {
        let mut serf = new_node();
        serf.member_joined(Time::ZERO, &facts("b"), true);
        assert!(gossip(&mut serf, join_intent(joined, "b")));
        for _ in 0..3 {
            push_pull_with_leave(&mut serf, "b", left);
        }
        let record = serf.member_record(NOW, "b").expect("a member");
        assert_eq!(
            (record.status, record.status_ltime),
            (status, ltime),
            "{joined} {left}"
        );
    }
}

#[test]
fn a_member_reported_alive_after_a_completed_leave_is_listed_as_alive() {
    let mut serf = new_node();
    push_pull_with_leave(&mut serf, "b", 4);
    serf.member_joined(Time::ZERO, &facts("b"), true);
    assert_eq!(serf.status_of("b"), Some(MemberStatus::Alive));
    // If it then turns out to be dead, the earlier leave applies.
    serf.member_gone(Time::ZERO, &facts("b"), State::Dead);
    assert_eq!(serf.status_of("b"), Some(MemberStatus::Left));
}

#[test]
fn duplicates_of_an_intent_reduce_its_retransmissions_in_large_clusters() {
    let sends = |members: usize, least, copied: u64| {
        let mut serf = new_node();
        serf.cx.config.profile.gossip_least = least;
        for number in 0..members {
            serf.member_joined(Time::ZERO, &facts(&format!("n{number}")), true);
        }
        gossip(&mut serf, join_intent(5, "n7"));
        for _ in 0..20 {
            gossip(&mut serf, join_intent(copied, "n7"));
        }
        let mut sends = 0;
        while !serf.is_quiet() {
            serf.fill(&mut PacketBuilder::new(1400, 0), Pace::ALL);
            sends += 1;
        }
        sends
    };

    assert_eq!(sends(150, 4, 5), 4);
    assert_eq!(sends(150, 4, 4), 12, "an older one");
    assert_eq!(sends(150, 0, 5), 12, "as with Serf");
    assert_eq!(sends(50, 4, 5), 8);
}

/// As in Serf, neither a leave intent nor its cancellation by a join intent emits an event.
#[test]
fn a_graceful_leave_emits_a_single_leave_event() {
    use MemberEventKind::{Join, Leave};
    let mut serf = new_node();
    serf.member_joined(Time::ZERO, &facts("b"), true);
    gossip(&mut serf, leave_intent(5, "b"));
    assert_eq!(serf.status_of("b"), Some(MemberStatus::Leaving));
    gossip(&mut serf, join_intent(6, "b"));
    gossip(&mut serf, leave_intent(7, "b"));
    serf.member_gone(Time::ZERO, &facts("b"), State::Left);
    assert_eq!(member_event_kinds(&mut serf), [Join, Leave]);
}

/// The kinds of the member events that the node has emitted since the last call.
fn member_event_kinds(serf: &mut Serf) -> Vec<MemberEventKind> {
    let kind = |effect| match effect {
        Effect::Event(event) => match *event {
            Event::Member { kind, .. } => Some(kind),
            _ => None,
        },
        _ => None,
    };
    effects(serf).into_iter().filter_map(kind).collect()
}

/// The status of member "b" and the events about it, after each of these nodes has declared it dead.
fn after_dead_messages(accusers: &[&str]) -> (Option<MemberStatus>, Vec<MemberEventKind>) {
    let mut serf = new_node();
    let (now, source) = (Time::ZERO, "10.0.0.9:7946".parse().expect("an address"));
    let (mut swim, mut lab) = start(1);
    let mut hear = |message: &Message<'_>| {
        let cx = &mut lab.shared.at(now, &mut serf);
        swim.handle_message(cx, source, message)
    };
    hear(&Message::Alive(alive("b", 2, 1)));
    for from in accusers {
        let (incarnation, node) = (1, "b");
        hear(&Message::Dead(Dead {
            incarnation,
            node,
            from,
        }));
    }
    (serf.status_of("b"), member_event_kinds(&mut serf))
}

#[test]
fn a_dead_message_from_the_member_itself_counts_as_a_leave() {
    use MemberEventKind::{Failed, Join, Leave};
    assert_eq!(
        after_dead_messages(&["c"]),
        (Some(MemberStatus::Failed), vec![Join, Failed])
    );
    assert_eq!(
        after_dead_messages(&["b"]),
        (Some(MemberStatus::Left), vec![Join, Leave])
    );
    assert_eq!(
        after_dead_messages(&["b", "c", "b"]),
        (Some(MemberStatus::Left), vec![Join, Leave])
    );
    let late = (Some(MemberStatus::Left), vec![Join, Failed, Leave]);
    assert_eq!(after_dead_messages(&["c", "b", "b"]), late);
}

#[test]
fn a_request_to_one_member_is_sent_directly_and_not_gossiped() {
    let mut asker = new_node();
    assert!(asker.ask(NOW, "n2", b"report".to_vec()).is_err(), "unknown");

    let elsewhere = Arc::new(Facts {
        port: 7947,
        ..(*facts("n2")).clone()
    });
    asker.member_joined(NOW, &elsewhere, false);
    effects(&mut asker);
    let (ltime, id) = asker.ask(NOW, "n2", b"report".to_vec()).unwrap();

    let sent: Vec<Vec<u8>> = effects(&mut asker)
        .into_iter()
        .filter_map(|effect| match effect {
            Effect::Send { to, plain, .. } => {
                assert_eq!(to, elsewhere.socket());
                Some(plain)
            }
            _ => None,
        })
        .collect();
    assert_eq!((sent.len(), asker.cx.broadcasts.queries.len()), (1, 0));
    let question = SerfMessage::decode(&sent[0][1..]).unwrap();
    let SerfMessage::Query(query) = &question else {
        panic!("{question:?}")
    };
    assert_eq!((query.ltime, query.id, query.name), (ltime, id, PING_QUERY));

    // If the member is unreachable, another member relays the request.
    let second_way = std::iter::from_fn(|| asker.poll_ask()).find_map(|ask| match ask {
        Ask::Help { to, relay } => Some((to, relay?)),
        _ => None,
    });
    let (to, relay) = second_way.expect("a second way");
    let Ok(SerfMessage::Relay(relay)) = SerfMessage::decode(&relay[1..]) else {
        panic!("{relay:?}")
    };
    assert_eq!((&*to, relay.dest_name, relay.inner), ("n2", "n2", &sent[0][1..]));

    // Any other receiver, such as a node that has taken over the address, neither answers nor gossips it.
    let mut other = new_node();
    assert!(!gossip(&mut other, question));
    assert!(
        effects(&mut other)
            .iter()
            .all(|effect| matches!(effect, Effect::Record(_)))
    );
}

#[test]
fn a_peer_reported_failure_stays_in_the_snapshot_after_redialling_stops() {
    let mut lost = member_record("n2", MemberStatus::Failed);
    let meta = tags::write(&Tags::from([("fyrd-lost".to_owned(), "1".to_owned())]), 5).unwrap();
    Arc::make_mut(&mut lost.facts).meta = meta.into();
    let mut serf = restarted(&Memory {
        members: vec![lost],
        ..Memory::default()
    });
    let mut state = encoded(SerfMessage::PushPull(PushPullState::default()));
    let failure = crate::wire::WireFailure {
        name: "n2",
        addr: &[10, 0, 0, 2],
        port: 7946,
        meta: &[],
        age: 1,
        ltime: 11,
        is_cleared: false,
        is_pruned: false,
    };
    crate::wire::add_failures(vec![failure], &mut state);
    let now = NOW + Duration::from_secs(5);
    serf.member_joined(now, &facts("me"), true);
    serf.merge_state(now, &state, false);
    assert_eq!(
        (
            serf.members.lost_members().count(),
            serf.inherited_failures().len()
        ),
        (1, 1)
    );

    serf.members.reap(&mut serf.cx);
    assert_eq!(serf.members.lost_members().count(), 0);
    let Some(Record::Member(stored)) = records(&mut serf).pop() else {
        panic!("the store has forgotten the failure");
    };
    let next_run = restarted(&Memory {
        members: vec![stored],
        ..Memory::default()
    });
    assert_eq!(next_run.inherited_failures().len(), 1);
}
