//! Tests of leave intents and dead messages.

use super::*;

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
            serf.fill(&mut PacketBuilder::new(1400, 0), MessageSelection::ALL);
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
    let now = Time::ZERO;
    let source = "10.0.0.9:7946".parse().expect("an address");
    let (mut swim, mut env) = start(1);
    let mut hear = |message: &Message<'_>| {
        let cx = &mut env.shared.at(now, &mut serf);
        swim.handle_message(cx, source, message)
    };
    hear(&Message::Alive(alive("b", 2, 1)));
    for from in accusers {
        let incarnation = 1;
        let node = "b";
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
