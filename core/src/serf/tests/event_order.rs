//! Tests of user events that are buffered behind a missing one.

use super::*;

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
    let mut serf = founder(8192);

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

/// That holds once the join is over. Nor is the buffered event written to the snapshot before its delivery.
#[test]
fn a_buffered_out_of_order_event_does_not_delay_local_events() {
    let mut serf = founder(8192);
    serf.cx.now = NOW + Duration::from_secs(60);
    serf.user_message(serf.cx.now, &encoded(event(2)));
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
            ..UserEvent::default()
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
