//! Tests of the events that this node sends.

use super::catch_up::{OLD_CLUSTER, gossip_event, restarted};
use super::*;
use crate::swim::packet::PacketBuilder;
use crate::swim::queue::{MessageSelection, Token};
use crate::wire::{Message, Scratch, decode_datagram};

/// A test case: a peer's event "deploy" arrives at Lamport time 1, and this node then sends an event.
#[derive(Clone, Copy, Debug)]
struct TieCase {
    before_peer_event: fn(&mut Serf),
    peer_coalesces: bool,
    after_peer_event: fn(&mut Serf),
    name: &'static str,
    payload: &'static [u8],
    coalesce: bool,
}

const TYING_CASE: TieCase = TieCase {
    before_peer_event: |_| {},
    peer_coalesces: true,
    after_peer_event: |_| {},
    name: "deploy",
    payload: b"own",
    coalesce: true,
};

/// An identical event gets a new time, or it would be dropped as a duplicate.
#[test]
fn only_coalescable_events_of_the_same_name_share_a_lamport_time() {
    let other = |serf: &mut Serf| assert!(gossip(serf, user_event(1, "other", b"peer", false)));
    let table = [
        (TYING_CASE, 1),
        (
            TieCase {
                coalesce: false,
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                peer_coalesces: false,
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                name: "restart",
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                payload: b"peer",
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                payload: b"peer",
                after_peer_event: other,
                ..TYING_CASE
            },
            1,
        ),
        (
            TieCase {
                before_peer_event: other,
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                before_peer_event: behave_as_serf,
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                after_peer_event: |serf| serf.cx.now = at_millis(500),
                ..TYING_CASE
            },
            2,
        ),
        (
            TieCase {
                after_peer_event: |serf| assert!(gossip(serf, event(2))),
                ..TYING_CASE
            },
            3,
        ),
        (
            TieCase {
                after_peer_event: |serf| serf.events.cache.forgotten.floor = 2,
                ..TYING_CASE
            },
            2,
        ),
    ];

    for (row, (case, ltime)) in table.into_iter().enumerate() {
        let mut serf = fresh_node();
        (case.before_peer_event)(&mut serf);
        gossip(&mut serf, user_event(1, "deploy", b"peer", case.peer_coalesces));
        (case.after_peer_event)(&mut serf);
        serf.user_event(case.name, case.payload, case.coalesce).unwrap();
        assert_eq!(gossiped_events(&mut serf)[0].0, ltime, "row {row}");
    }
}

/// The Lamport times of the events in the next gossip packet, newest first, each with that of its
/// predecessor.
pub(super) fn gossiped_events(serf: &mut Serf) -> Vec<(u64, Option<u64>)> {
    let mut packet = PacketBuilder::new(1400, 0);
    serf.fill(&mut packet, MessageSelection::ALL);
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
fn an_event_links_to_the_previous_one_only_within_512_lamport_times() {
    for (ltime, is_as_serf, previous) in [(512, false, Some(1)), (513, false, None), (2, true, None)] {
        let mut serf = fresh_node();
        if is_as_serf {
            behave_as_serf(&mut serf);
        }
        serf.user_event("first", b"", false).unwrap();
        serf.cx.now = at_millis(86_400_000);
        serf.events.cache.clock.witness(ltime - 1);
        serf.user_event("second", b"", false).unwrap();
        assert_eq!(gossiped_events(&mut serf), [(ltime, previous), (1, None)]);
    }
}

#[test]
fn after_an_outage_at_most_32_events_since_the_last_contact_are_regossiped() {
    for (last_contact, payload, repeated) in [(41, 0, 0), (39, 0, 2), (0, 0, 32), (39, 2000, 0)] {
        let mut serf = fresh_node();
        serf.cx.config.user_event_size_limit = 4096;
        for millis in 1..=40 {
            serf.cx.now = at_millis(millis);
            serf.user_event("deploy", &vec![0; payload], false).unwrap();
        }
        serf.contact_regained(at_millis(41), at_millis(last_contact));
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated.min(1));
        // A second outage neither drops nor speeds up the pending events.
        serf.contact_regained(at_millis(42), at_millis(42));
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated.min(1));
        serf.flush_queued_events(at_millis(42), false);
        assert_eq!(serf.cx.broadcasts.events.len(), 40 + repeated);
    }
}

#[test]
fn a_leaving_node_regossips_its_events_without_pacing() {
    let mut serf = fresh_node();
    for _ in 0..3 {
        serf.user_event("deploy", b"", true).unwrap();
    }
    serf.begin_leave(NOW, Token(1));
    serf.contact_regained(NOW, NOW);
    assert_eq!(serf.cx.broadcasts.events.len(), 6);
}

#[test]
fn events_delayed_by_the_join_lose_their_coalesce_flag_except_in_bursts() {
    /// The time of the command in milliseconds, the name, and the coalescing flag.
    type Command = (u64, &'static str, bool);
    let many: Vec<Command> = (0..40).map(|number| (number * 100, "a", true)).collect();
    // The commands before a join at 10 s, then how many events stay coalescable, and how many are gossiped at
    // once.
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
        let mut serf = fresh_node();
        serf.queue_events_until_joined(true);
        for &(millis, name, coalesce) in commands {
            serf.send_early_events(at_millis(millis));
            serf.user_event(name, b"", coalesce).unwrap();
        }

        serf.events.prepare_for_stop(at_millis(10_000), false);
        serf.send_early_events(at_millis(10_000));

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
fn a_full_gossip_queue_blocks_events_until_it_drains_or_the_node_leaves() {
    let full = || {
        let mut serf = founder(64);
        for _ in 0..32 {
            if serf.has_room_for_event() {
                serf.user_event("deploy", b"", false).unwrap();
            }
        }
        assert!(!serf.has_room_for_event());
        serf
    };
    let mut serf = full();
    assert_eq!(gossiped_events(&mut serf).len(), serf.cx.broadcasts.events.len());
    assert!(serf.has_room_for_event(), "each event needs one send less");
    let mut serf = full();
    serf.events.stop();
    assert!(serf.has_room_for_event(), "the sender gets its error at once");
}

#[test]
fn a_node_that_knows_no_host_to_join_queues_events_until_a_join_or_a_timeout() {
    // The number of events, whether a peer has answered and the join has ended, the time, and the events that are sent.
    for (events, has_peer, has_joined, millis, sent) in [
        (1, false, false, 59_999, 0),
        (1, false, false, 60_000, 1),
        (1, true, false, 999, 0),
        (1, true, false, 1000, 1),
        (1, true, true, 0, 1),
        (256, false, false, 0, 0),
    ] {
        let mut serf = fresh_node();
        serf.queue_events_until_joined(true);
        (0..events).for_each(|_| serf.user_event("deploy", b"", false).unwrap());

        for now in [NOW, at_millis(millis)] {
            serf.cx.now = now;
            serf.events.early.update_join_progress(now, has_peer, has_joined);
            serf.events.send_early_events(&mut serf.cx, 1);
        }

        assert_eq!(
            events - serf.events_awaiting_join_count(),
            sent,
            "{events} {has_peer} {has_joined} {millis}"
        );
    }
}

#[test]
fn just_after_a_join_an_event_is_sent_at_once_but_handled_after_the_missed_ones() {
    // The peer's clock, the seconds since the join, and whether the node's own listeners wait.
    for (clock, wait, is_held) in [(5, 0, false), (4, 0, true), (6, 12, true), (6, 13, false)] {
        let mut node = restarted();
        OLD_CLUSTER.at(clock).merge_into(&mut node);
        node.serf.handle_tick(node.now + secs(wait));
        node.serf.user_event("own", b"", false).unwrap();

        let lines = [
            format!("event {} own", clock.max(5)),
            format!("gossip: event {} own", clock.max(5)),
        ];
        assert_eq!(node.take(), lines[usize::from(is_held)..], "{clock} {wait}");
    }
}

#[test]
fn an_own_event_behind_a_gap_is_handled_once_when_the_wait_ends() {
    type Release = fn(&mut TestNode);
    let table: [(Release, &[&str]); 5] = [
        (
            |node| gossip_event(node, 5, "new"),
            &["event 5 new", "event 6 own"],
        ),
        (|node| node.wait(secs(13)), &["event 6 own"]),
        (
            |node| node.serf.flush_queued_events(node.now, false),
            &["event 6 own"],
        ),
        (|node| node.serf.flush_queued_events(node.now, true), &[]),
        (|node| *node = node.restart(), &[]),
    ];

    for (row, (release, released)) in table.into_iter().enumerate() {
        let mut node = restarted().ignoring(&["gossip"]);
        OLD_CLUSTER.at(6).merge_into(&mut node);
        node.serf.user_event("own", b"", false).unwrap();
        release(&mut node);
        assert_eq!(node.take(), released, "row {row}");

        let mut node = node.restart();
        OLD_CLUSTER.at(7).merge_into(&mut node);
        node.wait(secs(60));
        let is_left = released.is_empty();
        assert_eq!(node.take(), ["event 6 own"][..usize::from(is_left)], "row {row}");
    }
}
