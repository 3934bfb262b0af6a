//! The events of peers: their order, their repetitions, their repair, and the limits on memory.

use super::sending::gossiped;
use super::*;
use crate::serf::USER_EVENT_HARD_LIMIT;
use crate::serf::broadcasts::user_message;
use crate::serf::memory::Record;
use crate::serf::tests::{WINDOW, push_pull, records, returned};
use crate::wire::EventFlags;
use crate::wire::previous::Predecessors;

const LARGE: &[u8] = &[0; USER_EVENT_HARD_LIMIT];

/// The number of [`LARGE`] events that exceeds the limits for held and for remembered events.
const TOO_MANY: u64 = (HELD_EVENT_BYTES_MAX / LARGE.len()) as u64;

/// A node that has joined a cluster without events.
fn joined() -> Serf {
    let mut serf = fresh();
    serf.events.admission.raise_floor(1);
    serf
}

/// An event arrives that follows its sender's event "own" at Lamport time 1.
fn gossip_second(serf: &mut Serf) {
    let mut message = user_message(&event(2));
    Previous::naming(1, "own", b"").add_to(&mut message, 2, usize::MAX);
    serf.user_message(NOW, &message[1..]);
}

#[test]
fn an_event_waits_for_its_predecessor_as_for_any_gap_while_that_can_arrive() {
    type Release = fn(&mut Serf);
    let table: [(Release, &[u64]); 5] = [
        (|serf| serf.handle_tick(after(12_999)), &[]),
        (|serf| serf.handle_tick(after(13_000)), &[2]),
        (
            |serf| {
                serf.events.order.skip_history(2);
                gossip(serf, event(3));
            },
            &[2, 3],
        ),
        (|serf| assert!(gossip(serf, named(1, "own", b"", false))), &[1, 2]),
        (
            |serf| {
                serf.events.admission.raise_floor(2);
                gossip(serf, event(3));
            },
            &[2, 3],
        ),
    ];
    for (row, (release, delivered)) in table.into_iter().enumerate() {
        let mut serf = joined();
        // The event of another sender hides the gap.
        gossip(&mut serf, event(1));
        gossip_second(&mut serf);
        assert_eq!(handled(&mut serf), [1]);
        assert_eq!(serf.gap(), Some(1));
        release(&mut serf);
        assert_eq!(serf.missed_events(), u64::from(delivered == [2]), "row {row}");
        assert_eq!(handled(&mut serf), delivered, "row {row}");
    }
}

#[test]
fn no_event_waits_for_a_predecessor_from_before_the_ring() {
    for (last, delivered) in [(512, 1), (513, 513)] {
        let mut serf = fresh();
        gossip(&mut serf, event(1));
        gossip_second(&mut serf);
        for ltime in 3..=last {
            gossip(&mut serf, event(ltime));
        }
        assert_eq!(handled(&mut serf).len(), delivered);
    }
}

#[test]
fn the_wait_for_a_predecessor_has_its_own_timeout() {
    let mut serf = joined();
    gossip(&mut serf, event(1));
    gossip(&mut serf, event(3));
    assert_eq!(handled(&mut serf), [1]);
    let mut message = user_message(&event(2));
    Previous::naming(1, "own", b"").add_to(&mut message, 2, usize::MAX);
    serf.user_message(after(5000), &message[1..]);
    for (millis, delivered) in [(13_000, &[][..]), (18_000, &[2, 3])] {
        serf.handle_tick(after(millis));
        assert_eq!(handled(&mut serf), delivered);
    }
    assert_eq!(serf.missed_events(), 1);
}

#[test]
fn a_predecessor_that_also_leaves_a_gap_is_missed_once() {
    let mut serf = joined();
    gossip_second(&mut serf);
    assert_eq!(handled(&mut serf), [0; 0]);
    serf.handle_tick(after(13_000));
    assert_eq!((handled(&mut serf), serf.missed_events()), (vec![2], 1));
}

#[test]
fn a_fetched_event_keeps_the_name_of_its_predecessor_in_push_pulls_and_in_gossip() {
    let [mut first, mut second, mut third] = [(); 3].map(|()| fresh());
    gossip(&mut first, event(1));
    gossip_second(&mut first);
    second.merge_state(NOW, &first.local_state(false), false);
    assert_eq!(handled(&mut second), [1]);
    gossip(&mut third, event(3));
    third.merge_state(NOW, &second.local_state(false), false);
    assert_eq!(handled(&mut third), [1]);
    assert_eq!(gossiped(&mut third), [(3, None), (2, Some(1)), (1, None)]);
}

#[test]
fn too_many_events_end_the_wait_for_a_previous_one() {
    let mut serf = fresh();
    gossip(&mut serf, event(1));
    gossip_second(&mut serf);
    for ltime in 3..3 + TOO_MANY {
        gossip(&mut serf, named(ltime, "deploy", LARGE, false));
    }
    assert!(handled(&mut serf).into_iter().eq(1..3 + TOO_MANY));
}

#[test]
fn a_held_event_that_is_forgotten_for_lack_of_room_does_not_return_to_the_store() {
    let mut serf = fresh();
    gossip(&mut serf, event(1));
    gossip_second(&mut serf);
    records(&mut serf);
    // Several share each Lamport time, so the held event stays within the ring.
    for number in 0..TOO_MANY {
        gossip(
            &mut serf,
            named(3 + number / 8, &number.to_string(), LARGE, false),
        );
    }
    let records = records(&mut serf);
    assert_eq!(serf.events.order.bytes, 0);
    assert!(records.contains(&Record::ForgetEvents(2)));
    assert!(
        !records
            .iter()
            .any(|record| matches!(record, Record::Event(event) if event.ltime == 2))
    );
}

#[test]
fn too_many_events_end_the_wait_for_a_peer_that_is_up_to_date() {
    let mut serf = returned();
    serf.cx.config.left = true;
    serf.events.absence = Absence::new(&serf.cx.config, 5);
    for name in ["me", "b"] {
        serf.member_joined(NOW, &facts(name), true);
    }
    let mut state = encoded(SerfMessage::PushPull(PushPullState {
        event_ltime: 5,
        ..PushPullState::default()
    }));
    EventFlags {
        behind: 5,
        ..EventFlags::default()
    }
    .add_to(&mut state);
    serf.merge_state(NOW, &state, false);
    gossip(&mut serf, event(5));
    assert_eq!(handled(&mut serf), [0; 0]);
    for ltime in 6..6 + TOO_MANY {
        gossip(&mut serf, named(ltime, "deploy", LARGE, false));
    }
    assert_eq!(handled(&mut serf).first(), Some(&5));
}

#[test]
fn events_of_one_lamport_time_differ_by_name_or_payload() {
    let mut serf = fresh();
    for (name, payload, is_new) in [
        ("a", b"1", true),
        ("b", b"1", true),
        ("a", b"2", true),
        ("b", b"1", false),
    ] {
        assert_eq!(gossip(&mut serf, named(1, name, payload, false)), is_new);
    }
}

#[test]
fn the_events_of_one_lamport_time_are_limited_in_number_and_size() {
    for (payload, sent) in [(&[][..], 4097), (LARGE, TOO_MANY)] {
        let mut serf = fresh();
        for number in 0..sent {
            gossip(&mut serf, named(1, &number.to_string(), payload, false));
        }
        let refused = serf.cx.refused;
        assert!((1..10).contains(&refused), "{refused}");
        assert_eq!(handled(&mut serf).len() as u64, sent - refused);
    }
}

#[test]
fn old_contents_are_forgotten_while_events_keep_arriving_and_a_missed_event_still_counts() {
    let mut serf = fresh();
    for ltime in (1..600).filter(|ltime| *ltime != 5) {
        gossip(&mut serf, event(ltime));
    }
    for step in 1..=5 {
        let now = after(step * 30_000);
        serf.handle_tick(now);
        serf.user_message(now, &encoded(event(599 + step)));
    }
    let oldest = serf.events.known.since(0).next().map(|event| event.ltime);
    assert!(oldest > Some(6), "{oldest:?}");
    assert_eq!([6, 5].map(|ltime| gossip(&mut serf, event(ltime))), [false, true]);
}

#[test]
fn the_hashes_of_old_events_are_limited_and_no_event_is_handled_twice_for_that() {
    let mut serf = with_window(&Memory::default(), 1 << 20);
    serf.cx.config.records = false;
    let (events, cx) = (&mut serf.events, &mut serf.cx);
    for ltime in 1..EVENT_HASHES_MAX as u64 + 1000 {
        events.accept(
            cx,
            &UserEvent {
                ltime,
                ..UserEvent::default()
            },
            Source::Gossip,
        );
    }
    (0..2).for_each(|_| events.fade_settled(cx));
    assert!(
        events
            .known
            .lengths()
            .contains(&("hashes of events", EVENT_HASHES_MAX))
    );
    assert!(!gossip(&mut serf, named(1, "", b"", false)));
}

#[test]
fn events_from_before_a_node_was_a_member_are_not_counted_as_missed() {
    // The event clock of a first peer, and the event that gossip brings before a push/pull with the clock 10.
    for (first_peer, gossiped, missed) in [(None, Some(9), 0), (Some(1), None, 0), (Some(1), Some(9), 8)] {
        let mut serf = fresh();
        let meet = |serf: &mut Serf, event_ltime| {
            let state = PushPullState {
                event_ltime,
                ..PushPullState::default()
            };
            serf.merge_state(NOW, &encoded(SerfMessage::PushPull(state)), false);
        };
        first_peer.into_iter().for_each(|clock| meet(&mut serf, clock));
        gossiped
            .into_iter()
            .for_each(|ltime| assert!(gossip(&mut serf, event(ltime))));
        meet(&mut serf, 10);
        gossip(&mut serf, event(10));
        assert_eq!(handled(&mut serf), [0; 0]);
        serf.handle_tick(after(30_000));
        assert_eq!(serf.missed_events(), missed, "{first_peer:?} {gossiped:?}");
    }
}

#[test]
fn a_restarted_node_asks_for_missed_events_even_if_it_sees_no_gap() {
    let mut serf = returned();
    gossip(&mut serf, event(5));
    assert_eq!(serf.gap(), Some(6));
}

#[test]
fn a_node_that_behaves_as_serf_waits_for_no_second_peer() {
    let mut serf = returned();
    behave_as_serf(&mut serf);
    push_pull(&mut serf, &[]);
    gossip(&mut serf, event(5));
    assert_eq!(handled(&mut serf), [5]);
}

#[test]
fn an_event_that_closes_a_gap_is_gossiped_only_if_it_is_small() {
    for (payload, queued) in [(&b"v2"[..], 2), (LARGE, 1)] {
        let mut serf = fresh();
        gossip(&mut serf, event(2));
        let events = vec![RingEvent {
            name: "deploy",
            payload,
        }];
        serf.events.merge_ring(
            &mut serf.cx,
            3,
            &[Some(WireSlot { ltime: 1, events })],
            &Predecessors::default(),
        );
        assert_eq!(
            (handled(&mut serf), serf.cx.broadcasts.events.len()),
            (vec![1, 2], queued)
        );
    }
}

#[test]
fn only_a_node_whose_window_is_longer_than_the_ring_asks_for_older_events() {
    for (window, asks) in [(8192, true), (512, false)] {
        let mut memory = Memory::default();
        memory.marks.event = 5;
        let mut serf = with_window(&memory, window);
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
fn digests_differ_if_a_peer_has_events_that_this_node_wants() {
    // The events of the peer, the floor of this node, which has events 1 and 3, and its clock.
    for (theirs, floor, clock, agrees) in [
        (&[1, 3][..], 0, 4, true),
        (&[1, 2, 3], 0, 4, false),
        (&[1, 3], 0, 9, false),
        (&[1, 2, 3], 3, 4, true),
    ] {
        let (mut serf, mut peer, mut digest) = (fresh(), fresh(), Vec::new());
        push_pull(&mut serf, &[1, 3]);
        serf.events.admission.raise_floor(floor);
        serf.events.known.clock.witness(clock - 1);
        push_pull(&mut peer, theirs);
        peer.write_digest(&mut digest);
        assert_eq!(serf.agrees(&digest), agrees, "{theirs:?} {floor} {clock}");
    }
}

#[test]
fn late_events_of_a_burst_are_handled_once_and_reach_peers_that_want_them() {
    let late: Vec<u64> = (1..8).map(|thousand| thousand * 1000).collect();
    let mut serf = with_window(&Memory::default(), 8192);
    for ltime in (1..=8000).filter(|ltime| !late.contains(ltime)) {
        gossip(&mut serf, event(ltime));
    }
    serf.events.order.expire(NOW);
    handled(&mut serf);
    for &ltime in late.iter().chain(&late) {
        gossip(&mut serf, event(ltime));
    }
    assert_eq!(handled(&mut serf), late);
    assert!(serf.wants_older_events(&serf.local_state(false)));
    let slots = |serf: &Serf, with_older| {
        let (ring, _) = serf.events.known.wire_ring(&serf.events.admission, with_older);
        (ring.len(), ring.iter().flatten().count())
    };
    assert_eq!(slots(&serf, false), (512, 512));
    assert_eq!(slots(&serf, true), (8000, 8000));
    // Two minutes later only hashes of them are left.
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
fn the_memory_for_settled_events_does_not_outgrow_their_window() {
    let mut serf = with_window(&Memory::default(), 600);
    for ltime in 1..=1000 {
        gossip(&mut serf, event(ltime));
        assert_eq!(handled(&mut serf), [ltime]);
    }
    for minute in 1..=5 {
        serf.handle_tick(NOW + Duration::from_secs(60 * minute));
    }
    assert_eq!(serf.events.known.ltimes(0..u64::MAX).count(), 600);
    assert!((1..=1000).all(|ltime| !gossip(&mut serf, event(ltime))));
}

/// A gossiped event whose name is not UTF-8.
fn latin1(ltime: u64) -> Vec<u8> {
    let mut message = encoded(event(ltime));
    let name = message.windows(6).position(|bytes| bytes == b"deploy").unwrap();
    message[name + 1] = 0xe9;
    message
}

#[test]
fn an_unreadable_event_is_passed_on_once_and_leaves_no_gap_here_or_at_peers() {
    let [mut serf, mut peer] = [(); 2].map(|()| with_window(&Memory::default(), 8192));
    for node in [&mut serf, &mut peer] {
        gossip(node, event(1));
        gossip(node, event(3));
        assert_eq!(handled(node), [1]);
    }
    for _ in 0..2 {
        serf.user_message(NOW, &latin1(2));
        assert_eq!((serf.cx.broadcasts.events.len(), serf.cx.refused), (3, 1));
    }
    peer.merge_state(NOW, &serf.local_state(false), false);
    for node in [&mut serf, &mut peer] {
        assert_eq!((handled(node), node.gap()), (vec![3], None));
        node.events.order.count_missed(&node.events.known, 1, 4);
        assert_eq!(node.events.order.missed, 0);
    }
}

#[test]
fn unreadable_events_count_only_within_the_window() {
    let mut serf = with_window(&Memory::default(), WINDOW);
    for ltime in [1, 2 * WINDOW, 2, u64::MAX] {
        serf.user_message(NOW, &latin1(ltime));
    }
    // Its name is sound, and its payload is cut off.
    let mut broken = encoded(event(2 * WINDOW + 1));
    broken.pop();
    serf.user_message(NOW, &broken);
    assert!(serf.events.known.ltimes(0..u64::MAX).eq([2 * WINDOW]));
    assert_eq!(serf.events.known.clock.time(), 2 * WINDOW + 1);
}

#[test]
fn an_event_that_was_held_for_long_stays_coalescable_only_inside_a_burst() {
    // The name and arrival of the event after a held "deploy", the end of the gap, and whether "deploy" keeps its flag.
    for (name, arrives, gap_closes, is_coalescable) in [
        ("other", 0, 1000, true),
        ("other", 0, 1001, false),
        ("deploy", 999, 9000, true),
        ("deploy", 1000, 9000, false),
    ] {
        let mut serf = fresh();
        serf.user_message(NOW, &encoded(named(2, "deploy", b"", true)));
        serf.user_message(after(arrives), &encoded(named(3, name, b"", true)));
        serf.user_message(after(gap_closes), &encoded(named(1, "first", b"", false)));
        let flags = coalescing_flags(&mut serf);
        assert_eq!(
            flags[..2],
            [false, is_coalescable],
            "{name} {arrives} {gap_closes}"
        );
    }
}
