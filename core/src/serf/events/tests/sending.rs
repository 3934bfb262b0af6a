//! The events of this node.

use super::*;
use crate::swim::packet::PacketBuilder;
use crate::swim::queue::{Pace, Token};
use crate::wire::{Message, Scratch, decode_datagram};

/// A peer's event "deploy" arrives at Lamport time 1, and this node then sends one.
#[derive(Clone, Copy, Debug)]
struct Tie {
    before: fn(&mut Serf),
    peer_coalesces: bool,
    between: fn(&mut Serf),
    name: &'static str,
    payload: &'static [u8],
    coalesce: bool,
}

const TIE: Tie = Tie {
    before: |_| {},
    peer_coalesces: true,
    between: |_| {},
    name: "deploy",
    payload: b"own",
    coalesce: true,
};

#[test]
fn only_a_new_coalescable_event_of_the_same_name_shares_the_lamport_time_of_a_recent_one() {
    let other = |serf: &mut Serf| assert!(gossip(serf, named(1, "other", b"peer", false)));
    let table = [
        (TIE, 1),
        (
            Tie {
                coalesce: false,
                ..TIE
            },
            2,
        ),
        (
            Tie {
                peer_coalesces: false,
                ..TIE
            },
            2,
        ),
        (
            Tie {
                name: "restart",
                ..TIE
            },
            2,
        ),
        (
            Tie {
                payload: b"peer",
                ..TIE
            },
            2,
        ),
        (
            Tie {
                payload: b"peer",
                between: other,
                ..TIE
            },
            1,
        ),
        (Tie { before: other, ..TIE }, 2),
        (
            Tie {
                before: behave_as_serf,
                ..TIE
            },
            2,
        ),
        (
            Tie {
                between: |serf| serf.cx.now = after(500),
                ..TIE
            },
            2,
        ),
        (
            Tie {
                between: |serf| assert!(gossip(serf, event(2))),
                ..TIE
            },
            3,
        ),
        (
            Tie {
                between: |serf| serf.events.admission.raise_floor(2),
                ..TIE
            },
            2,
        ),
    ];
    for (row, (case, ltime)) in table.into_iter().enumerate() {
        let mut serf = fresh();
        (case.before)(&mut serf);
        gossip(&mut serf, named(1, "deploy", b"peer", case.peer_coalesces));
        (case.between)(&mut serf);
        serf.user_event(case.name, case.payload, case.coalesce).unwrap();
        assert_eq!(gossiped(&mut serf)[0].0, ltime, "row {row}");
    }
}

/// The Lamport times of the events in the next packet, newest first, each with the previous event that it names.
pub(super) fn gossiped(serf: &mut Serf) -> Vec<(u64, Option<u64>)> {
    let mut packet = PacketBuilder::new(1400, 0);
    serf.fill(&mut packet, Pace::ALL);
    let (plain, mut scratch) = (packet.finish(), Scratch::default());
    let mut events = Vec::new();
    for message in decode_datagram(&plain, &mut scratch).unwrap().messages {
        if let Message::User(bytes) = message
            && let Ok(SerfMessage::UserEvent(UserEvent { ltime, .. })) = SerfMessage::decode(bytes)
        {
            events.push((ltime, Previous::of(bytes, ltime).map(|previous| previous.ltime)));
        }
    }
    events.sort_by(|a, b| b.cmp(a));
    events
}

#[test]
fn an_event_names_its_predecessor_after_any_pause_while_that_is_in_the_ring() {
    for (ltime, is_as_serf, previous) in [(512, false, Some(1)), (513, false, None), (2, true, None)] {
        let mut serf = fresh();
        if is_as_serf {
            behave_as_serf(&mut serf);
        }
        serf.user_event("first", b"", false).unwrap();
        serf.cx.now = after(86_400_000);
        serf.events.known.clock.witness(ltime - 1);
        serf.user_event("second", b"", false).unwrap();
        assert_eq!(gossiped(&mut serf), [(ltime, previous), (1, None)]);
    }
}

#[test]
fn only_the_last_events_since_the_last_contact_are_gossiped_again() {
    for (last_contact, payload, repeated) in [(41, 0, 0), (39, 0, 2), (0, 0, 32), (39, 2000, 0)] {
        let mut serf = fresh();
        serf.cx.config.user_event_size_limit = 4096;
        for millis in 1..=40 {
            serf.cx.now = after(millis);
            serf.user_event("deploy", &vec![0; payload], false).unwrap();
        }
        serf.contact_regained(after(41), after(last_contact));
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated.min(1));
        // A second outage neither skips nor hurries the pending repeats.
        serf.contact_regained(after(42), after(42));
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated.min(1));
        serf.flush_early_events(after(42));
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated);
    }
}

#[test]
fn a_leaving_node_repeats_all_events_at_once() {
    let mut serf = fresh();
    for _ in 0..3 {
        serf.user_event("deploy", b"", true).unwrap();
    }
    serf.begin_leave(NOW, Token(1));
    serf.contact_regained(NOW, NOW);
    assert_eq!(serf.cx.broadcasts.events.len(), 6);
}

#[test]
fn events_that_waited_long_for_the_join_stay_coalescable_only_as_a_burst() {
    /// The time of the command in milliseconds, the name, and the coalescing flag.
    type Command = (u64, &'static str, bool);
    let many: Vec<Command> = (0..40).map(|number| (number * 100, "a", true)).collect();
    // The commands before a join at 10 s, and the number of events that stay coalescable, and that leave at once.
    let table: [(&[Command], usize, usize); 10] = [
        (&[(8000, "a", true)], 1, 1),
        (&[(7999, "a", true)], 0, 1),
        (&[(0, "a", true), (3000, "a", true)], 2, 2),
        (&[(0, "a", true), (1, "a", true), (3001, "a", true)], 0, 1),
        (&[(0, "a", true), (1, "b", true)], 0, 1),
        (&[(0, "a", true), (1, "a", false)], 0, 2),
        (&[(0, "a", false), (1, "a", true)], 0, 2),
        (&[(0, "a", false), (1, "a", false)], 0, 2),
        (&[(0, "a", true), (4000, "a", true), (9000, "a", true)], 1, 3),
        (&many, 0, 8),
    ];
    for (commands, coalescable, at_once) in table {
        let mut serf = fresh();
        serf.queue_early_events(true);
        for &(millis, name, coalesce) in commands {
            serf.send_early_events(after(millis));
            serf.user_event(name, b"", coalesce).unwrap();
        }
        serf.events.give_up_join();
        serf.send_early_events(after(10_000));
        assert_eq!(serf.cx.broadcasts.events.len(), at_once, "{commands:?}");
        let flags = coalescing_flags(&mut serf);
        assert_eq!(
            flags.iter().filter(|flag| **flag).count(),
            coalescable,
            "{commands:?}"
        );
    }
}

#[test]
fn a_sender_waits_for_room_until_gossip_has_caught_up_or_the_node_has_left() {
    let full = || {
        let mut serf = with_window(&Memory::default(), 64);
        for _ in 0..32 {
            if serf.has_room_for_event() {
                serf.user_event("deploy", b"", false).unwrap();
            }
        }
        assert!(!serf.has_room_for_event());
        serf
    };
    let mut serf = full();
    assert_eq!(gossiped(&mut serf).len(), serf.cx.broadcasts.events.len());
    assert!(serf.has_room_for_event(), "each event needs one send less");
    let mut serf = full();
    serf.events.end();
    assert!(serf.has_room_for_event(), "the sender gets its error at once");
}

#[test]
fn early_events_wait_for_the_join_within_limits_of_time_and_number() {
    // The number of events, whether a peer has answered and the join has ended, the time, and the events that are sent.
    for (events, has_peer, has_joined, millis, sent) in [
        (1, false, false, 59_999, 0),
        (1, false, false, 60_000, 1),
        (1, true, false, 999, 0),
        (1, true, false, 1000, 1),
        (1, true, true, 0, 1),
        (257, false, false, 0, 1),
    ] {
        let mut serf = fresh();
        serf.queue_early_events(true);
        (0..events).for_each(|_| serf.user_event("deploy", b"", false).unwrap());
        for now in [NOW, after(millis)] {
            serf.cx.now = now;
            serf.events.early.note_progress(now, has_peer, has_joined);
            serf.events.send_early(&mut serf.cx);
        }
        assert_eq!(
            events - serf.early_events(),
            sent,
            "{events} {has_peer} {has_joined} {millis}"
        );
    }
}
