//! Tests of received events: ordering, duplicate detection, repair, and memory limits.
//!
//! See [`crate::serf::events`] for the terms *predecessor*, *ring* and *floor*.

use super::sending::gossiped_events;
use super::*;
use crate::serf::USER_EVENT_HARD_LIMIT;
use crate::serf::broadcasts::user_message;
use crate::serf::events::receive::Source;
use crate::serf::memory::Record;
use crate::serf::tests::{WINDOW, catching_up_node, founders_install, node_with_window, push_pull, records};
use crate::wire::EventFlags;
use crate::wire::previous::Predecessors;

const LARGE_PAYLOAD: &[u8] = &[0; USER_EVENT_HARD_LIMIT];

/// The number of events with a [`LARGE_PAYLOAD`] that exceeds the byte limits of the reorder buffer and the cache.
const EVENTS_OVER_LIMIT: u64 = (HELD_EVENT_BYTES_MAX / LARGE_PAYLOAD.len()) as u64;

/// Gossips event 2, whose predecessor is the event "own" at Lamport time 1.
fn gossip_event_with_predecessor(serf: &mut Serf) {
    let mut message = user_message(&event(2));
    Previous::naming(1, "own", b"").add_to(&mut message, 2, usize::MAX);
    serf.user_message(NOW, &message[1..]);
}

/// The wait ends when that event arrives, times out, or is skipped as too old.
#[test]
fn an_event_waits_for_the_previous_event_of_its_sender() {
    type Release = fn(&mut Serf);
    let table: [(Release, &[u64]); 4] = [
        (|serf| serf.handle_tick(at_millis(12_999)), &[]),
        (|serf| serf.handle_tick(at_millis(13_000)), &[2]),
        (
            |serf| assert!(gossip(serf, user_event(1, "own", b"", false))),
            &[1, 2],
        ),
        (
            |serf| {
                serf.events.cache.forgotten.floor = 2;
                gossip(serf, event(3));
            },
            &[2, 3],
        ),
    ];

    for (row, (release, delivered)) in table.into_iter().enumerate() {
        let mut serf = fresh_node();
        // Another sender's event with Lamport time 1 hides the gap.
        gossip(&mut serf, event(1));
        gossip_event_with_predecessor(&mut serf);
        assert_eq!(delivered_ltimes(&mut serf), [1]);
        assert_eq!(serf.gap(), Some(1));
        release(&mut serf);
        assert_eq!(serf.missed_events(), u64::from(delivered == [2]), "row {row}");
        assert_eq!(delivered_ltimes(&mut serf), delivered, "row {row}");
    }
}

#[test]
fn a_previous_event_over_512_lamport_times_old_is_not_awaited() {
    for (last, delivered) in [(512, 1), (513, 513)] {
        let mut serf = fresh_node();
        gossip(&mut serf, event(1));
        gossip_event_with_predecessor(&mut serf);
        for ltime in 3..=last {
            gossip(&mut serf, event(ltime));
        }
        assert_eq!(delivered_ltimes(&mut serf).len(), delivered);
    }
}

#[test]
fn the_wait_for_a_senders_previous_event_has_a_separate_timeout() {
    let mut serf = fresh_node();
    gossip(&mut serf, event(1));
    gossip(&mut serf, event(3));
    assert_eq!(delivered_ltimes(&mut serf), [1]);
    let mut message = user_message(&event(2));
    Previous::naming(1, "own", b"").add_to(&mut message, 2, usize::MAX);
    serf.user_message(at_millis(5000), &message[1..]);
    for (millis, delivered) in [(13_000, &[][..]), (18_000, &[2, 3])] {
        serf.handle_tick(at_millis(millis));
        assert_eq!(delivered_ltimes(&mut serf), delivered);
    }
    assert_eq!(serf.missed_events(), 1);
}

/// Both the gap in the Lamport times and the reference in the sender's next event reveal the loss.
#[test]
fn a_lost_event_is_counted_once_even_if_detected_twice() {
    let mut serf = fresh_node();
    gossip_event_with_predecessor(&mut serf);
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
    serf.handle_tick(at_millis(13_000));
    assert_eq!((delivered_ltimes(&mut serf), serf.missed_events()), (vec![2], 1));
}

#[test]
fn a_forwarded_event_keeps_the_link_to_its_senders_previous_event() {
    let [mut first, mut second, mut third] = [(); 3].map(|()| fresh_node());
    gossip(&mut first, event(1));
    gossip_event_with_predecessor(&mut first);
    second.merge_state(NOW, &first.local_state(false), JoinRequests::default());
    assert_eq!(delivered_ltimes(&mut second), [1]);
    gossip(&mut third, event(3));
    third.merge_state(NOW, &second.local_state(false), JoinRequests::default());
    assert_eq!(delivered_ltimes(&mut third), [1]);
    assert_eq!(gossiped_events(&mut third), [(3, None), (2, Some(1)), (1, None)]);
}

#[test]
fn a_full_reorder_buffer_is_flushed_despite_a_missing_event() {
    let mut serf = fresh_node();
    gossip(&mut serf, event(1));
    gossip_event_with_predecessor(&mut serf);
    for ltime in 3..3 + EVENTS_OVER_LIMIT {
        gossip(&mut serf, user_event(ltime, "deploy", LARGE_PAYLOAD, false));
    }
    assert!(
        delivered_ltimes(&mut serf)
            .into_iter()
            .eq(1..3 + EVENTS_OVER_LIMIT)
    );
}

#[test]
fn an_undelivered_event_evicted_from_the_cache_is_not_written_to_the_snapshot() {
    let mut serf = fresh_node();
    gossip(&mut serf, event(1));
    gossip_event_with_predecessor(&mut serf);
    records(&mut serf);

    // Eight events share each Lamport time, so the held event stays within the ring.
    for number in 0..EVENTS_OVER_LIMIT {
        gossip(
            &mut serf,
            user_event(3 + number / 8, &number.to_string(), LARGE_PAYLOAD, false),
        );
    }

    let records = records(&mut serf);
    assert_eq!(serf.events.ordering.held_bytes, 0);
    assert!(records.contains(&Record::ForgetEvents(2)));
    assert!(
        !records
            .iter()
            .any(|record| matches!(record, Record::Event(event) if event.ltime == 2))
    );
}

#[test]
fn a_full_reorder_buffer_is_flushed_while_a_restarted_node_catches_up() {
    let mut serf = catching_up_node();
    serf.cx.config.left = true;
    serf.events.absence = Absence::new(&serf.cx.config, 5);
    for name in ["me", "b"] {
        serf.member_joined(NOW, &facts(name), true);
    }

    let mut state = encoded(SerfMessage::PushPull(PushPullState {
        status_ltimes: vec![("b", 0)],
        event_ltime: 5,
        ..PushPullState::default()
    }));
    EventFlags {
        behind: 5,
        ..EventFlags::default()
    }
    .add_to(&mut state);
    serf.merge_state(NOW, &state, JoinRequests::default());

    gossip(&mut serf, event(5));
    assert_eq!(delivered_ltimes(&mut serf), [0; 0]);

    for ltime in 6..6 + EVENTS_OVER_LIMIT {
        gossip(&mut serf, user_event(ltime, "deploy", LARGE_PAYLOAD, false));
    }
    assert_eq!(delivered_ltimes(&mut serf).first(), Some(&5));
}

#[test]
fn events_with_one_lamport_time_are_distinguished_by_name_and_payload() {
    let mut serf = fresh_node();
    for (name, payload, is_new) in [
        ("a", b"1", true),
        ("b", b"1", true),
        ("a", b"2", true),
        ("b", b"1", false),
    ] {
        assert_eq!(gossip(&mut serf, user_event(1, name, payload, false)), is_new);
    }
}

#[test]
fn the_events_of_one_lamport_time_are_limited_in_number_and_size() {
    for (payload, sent) in [(&[][..], 4097), (LARGE_PAYLOAD, EVENTS_OVER_LIMIT)] {
        let mut serf = fresh_node();
        for number in 0..sent {
            gossip(&mut serf, user_event(1, &number.to_string(), payload, false));
        }
        let refused = serf.cx.refused_messages;
        assert!((1..10).contains(&refused), "{refused}");
        assert_eq!(delivered_ltimes(&mut serf).len() as u64, sent - refused);
    }
}

/// An event that was missed is still accepted.
#[test]
fn duplicates_are_still_detected_after_compaction_under_steady_traffic() {
    let mut serf = fresh_node();
    for ltime in (1..600).filter(|ltime| *ltime != 5) {
        gossip(&mut serf, event(ltime));
    }
    for step in 1..=5 {
        let now = at_millis(step * 30_000);
        serf.handle_tick(now);
        serf.user_message(now, &encoded(event(599 + step)));
    }
    let oldest = serf.events.cache.events_since(0).next().map(|event| event.ltime);
    assert!(oldest > Some(6), "{oldest:?}");
    assert_eq!([6, 5].map(|ltime| gossip(&mut serf, event(ltime))), [false, true]);
}

#[test]
fn an_event_is_not_redelivered_after_its_hash_is_evicted() {
    let mut serf = founder(1 << 20);
    serf.cx.config.records = false;
    let (events, cx) = (&mut serf.events, &mut serf.cx);

    for ltime in 1..EVENT_HASHES_MAX as u64 + 1000 {
        events.accept(
            cx,
            UserEvent {
                ltime,
                ..UserEvent::default()
            },
            Source::Gossip,
            || None,
        );
    }
    (0..2).for_each(|_| events.compact_old_events(cx));

    assert!(
        events
            .cache
            .lengths()
            .contains(&("hashes of events", EVENT_HASHES_MAX))
    );
    assert!(!gossip(&mut serf, user_event(1, "", b"", false)));
}

#[test]
fn events_from_before_a_node_was_a_member_are_not_counted_as_missed() {
    // The first peer's event clock, an event that is gossiped before a push/pull with clock 10, and the
    // missed count.
    for (first_peer, gossiped, missed) in [(None, Some(9), 0), (Some(1), None, 0), (Some(1), Some(9), 8)] {
        let mut serf = node_with_window(&PersistedState::default(), 8192);
        serf.events.set_replay(true);
        let meet = |serf: &mut Serf, event_ltime| {
            let state = PushPullState {
                status_ltimes: vec![("a", 0)],
                event_ltime,
                ..PushPullState::default()
            };
            serf.merge_state(
                NOW,
                &encoded(SerfMessage::PushPull(state)),
                JoinRequests::default(),
            );
        };

        if let Some(clock) = first_peer {
            meet(&mut serf, clock);
        }
        if let Some(ltime) = gossiped {
            gossip(&mut serf, event(ltime));
        }
        meet(&mut serf, 10);
        gossip(&mut serf, event(10));

        assert_eq!(delivered_ltimes(&mut serf), [0; 0]);
        serf.handle_tick(at_millis(30_000));
        assert_eq!(serf.missed_events(), missed, "{first_peer:?} {gossiped:?}");
    }
}

#[test]
fn a_restarted_node_asks_for_missed_events_even_if_it_sees_no_gap() {
    let mut serf = catching_up_node();
    gossip(&mut serf, event(5));
    assert_eq!(serf.gap(), Some(6));
}

#[test]
fn in_serf_mode_the_first_push_pull_ends_the_catch_up() {
    let mut serf = catching_up_node();
    behave_as_serf(&mut serf);
    push_pull(&mut serf, &[]);
    gossip(&mut serf, event(5));
    assert_eq!(delivered_ltimes(&mut serf), [5]);
}

#[test]
fn an_event_that_closes_a_gap_is_gossiped_only_if_it_is_small() {
    for (payload, queued) in [(&b"v2"[..], 2), (LARGE_PAYLOAD, 1)] {
        let mut serf = fresh_node();
        gossip(&mut serf, event(2));

        let events = vec![RingEvent {
            name: "deploy",
            payload,
            ..RingEvent::default()
        }];
        serf.events.merge_ring(
            &mut serf.cx,
            3,
            &[Some(WireSlot { ltime: 1, events })],
            &Predecessors::default(),
        );

        assert_eq!(
            (delivered_ltimes(&mut serf), serf.cx.broadcasts.events.len()),
            (vec![1, 2], queued)
        );
    }
}

#[test]
fn older_events_are_requested_only_if_the_event_buffer_exceeds_512() {
    for (window, asks) in [(8192, true), (512, false)] {
        let mut persisted = PersistedState::default();
        persisted.marks.event = 5;
        persisted.install = founders_install();
        let mut serf = node_with_window(&persisted, window);
        assert_eq!(
            serf.wants_older_events(&serf.local_state(false)),
            asks,
            "after a restart"
        );
        for (ltime, is_due) in [(2000, false), (2100, asks), (2101, false)] {
            gossip(&mut serf, event(ltime));
            assert_eq!(serf.is_exchange_due(), is_due, "{window} {ltime}");
        }
    }
}

#[test]
fn digests_compare_only_the_events_that_both_hosts_keep() {
    let keeps = |floor, since| EventFilter { floor, since };
    let all = keeps(0, 0);
    let with_events = |stamps: &[(u64, u64)]| {
        let mut serf = fresh_node();
        for &(ltime, stamp) in stamps {
            gossip(&mut serf, stamped(ltime, "a", stamp));
        }
        serf.events.cache
    };
    let own = with_events(&[(1, 10), (3, 30)]);

    // The Lamport times and stamps of the peer's events, its filter, and this node's.
    for (events, theirs, filter, agrees) in [
        (&[(1, 10), (3, 30)][..], all, all, true),
        (&[(1, 10), (3, 31)], all, all, false),
        (&[(1, 10), (3, 0)], all, all, false),
        (&[(1, 10)], all, all, false),
        (&[(1, 10), (2, 20), (3, 30)], all, keeps(1, 99), false),
        (&[(1, 10), (2, 20), (3, 30)], all, keeps(3, 99), true),
        (&[(1, 10), (2, 20)], all, keeps(3, 99), true),
        (&[(3, 30), (4, 40)], all, keeps(3, 99), false),
        (&[(3, 30)], keeps(3, 10), all, true),
        (&[(3, 30)], keeps(3, 9), all, false),
        (&[(3, 30)], keeps(3, 9), keeps(3, 9), false),
        (&[(3, 30)], keeps(3, 9), keeps(1, 10), false),
        (&[(3, 30)], keeps(3, 9), keeps(3, 10), true),
        (&[(2, 20), (3, 30)], keeps(3, u64::MAX), all, true),
    ] {
        let mut bytes = Vec::new();
        digest::write(&with_events(events), theirs, &mut bytes);
        let found = digest::matches(&own, filter, &bytes);
        assert_eq!(found, agrees, "{events:?} {theirs:?} {filter:?}");
    }
}

/// Push/pulls can carry all events of the burst until they are compacted.
#[test]
fn late_events_of_a_long_burst_are_delivered_exactly_once() {
    let late: Vec<u64> = (1..8).map(|thousand| thousand * 1000).collect();
    let mut serf = founder(8192);
    for ltime in (1..=8000).filter(|ltime| !late.contains(ltime)) {
        gossip(&mut serf, event(ltime));
    }
    serf.events.ordering.expire_gaps(NOW);
    delivered_ltimes(&mut serf);

    for &ltime in late.iter().chain(&late) {
        gossip(&mut serf, event(ltime));
    }
    assert_eq!(delivered_ltimes(&mut serf), late);
    assert!(serf.wants_older_events(&serf.local_state(false)));

    let slots = |serf: &Serf, with_older| {
        let (ring, _) = serf.events.cache.wire_ring(with_older);
        (ring.len(), ring.iter().flatten().count())
    };
    assert_eq!(slots(&serf, false), (512, 512));
    assert_eq!(slots(&serf, true), (8000, 8000));

    // Two minutes later, the events before the ring have been compacted to hashes.
    for minute in 1..=2 {
        serf.handle_tick(NOW + Duration::from_secs(60) * minute);
    }
    assert_eq!(slots(&serf, true), (512, 512));
    assert!(!serf.wants_older_events(&serf.local_state(false)));
    for ltime in [1, 1000, 7000, 7600, 8000] {
        assert!(!gossip(&mut serf, event(ltime)), "event {ltime}");
    }
}

#[test]
fn event_hashes_are_dropped_when_they_leave_the_deduplication_window() {
    let mut serf = founder(600);
    for ltime in 1..=1000 {
        gossip(&mut serf, event(ltime));
        assert_eq!(delivered_ltimes(&mut serf), [ltime]);
    }
    for minute in 1..=5 {
        serf.handle_tick(NOW + Duration::from_secs(60 * minute));
    }
    assert_eq!(serf.events.cache.ltimes(0..u64::MAX).count(), 600);
    assert!((1..=1000).all(|ltime| !gossip(&mut serf, event(ltime))));
}

/// A gossiped event whose name is not UTF-8.
fn non_utf8_event(ltime: u64) -> Vec<u8> {
    let mut message = encoded(event(ltime));
    let name = message.windows(6).position(|bytes| bytes == b"deploy").unwrap();
    message[name + 1] = 0xe9;
    message
}

/// It is rebroadcast once, but not delivered.
#[test]
fn an_event_with_a_non_utf8_name_does_not_block_later_events() {
    let [mut serf, mut peer] = [(); 2].map(|()| founder(8192));
    for node in [&mut serf, &mut peer] {
        gossip(node, event(1));
        gossip(node, event(3));
        assert_eq!(delivered_ltimes(node), [1]);
    }

    for _ in 0..2 {
        serf.user_message(NOW, &non_utf8_event(2));
        assert_eq!(
            (serf.cx.broadcasts.events.len(), serf.cx.refused_messages),
            (3, 1)
        );
    }
    peer.merge_state(NOW, &serf.local_state(false), JoinRequests::default());

    for node in [&mut serf, &mut peer] {
        assert_eq!((delivered_ltimes(node), node.gap()), (vec![3], None));
        node.events.ordering.count_missed(&node.events.cache, 1, 4);
        assert_eq!(node.events.ordering.missed_count, 0);
    }
}

#[test]
fn non_utf8_events_are_tracked_only_within_the_deduplication_window() {
    let mut serf = founder(WINDOW);
    for ltime in [1, 2 * WINDOW, 2, u64::MAX] {
        serf.user_message(NOW, &non_utf8_event(ltime));
    }
    // This event has a valid name, but a truncated payload.
    let mut broken = encoded(event(2 * WINDOW + 1));
    broken.pop();
    serf.user_message(NOW, &broken);
    assert!(serf.events.cache.ltimes(0..u64::MAX).eq([2 * WINDOW]));
    assert_eq!(serf.events.cache.clock.time(), 2 * WINDOW + 1);
}

/// It keeps the flag if the next event has the same name, and has arrived within that second.
#[test]
fn an_event_buffered_for_over_a_second_loses_its_coalesce_flag() {
    // Event 2, "deploy", is held. Each row has the name and arrival time of event 3, the time at which the
    // gap closes, and whether event 2 keeps its coalescing flag.
    for (name, arrives, gap_closes, is_coalescable) in [
        ("other", 0, 1000, true),
        ("other", 0, 1001, false),
        ("deploy", 999, 9000, true),
        ("deploy", 1000, 9000, false),
    ] {
        let mut serf = fresh_node();
        serf.user_message(NOW, &encoded(user_event(2, "deploy", b"", true)));
        serf.user_message(at_millis(arrives), &encoded(user_event(3, name, b"", true)));
        serf.user_message(
            at_millis(gap_closes),
            &encoded(user_event(1, "first", b"", false)),
        );

        let flags = coalescing_flags(&mut serf);
        assert_eq!(
            flags[..2],
            [false, is_coalescable],
            "{name} {arrives} {gap_closes}"
        );
    }
}
