//! Push/pulls with range digests between two nodes, and what each message carries. The state is split into
//! ranges, and only those whose digests differ are transferred.

use std::time::Duration;

use crate::swim::delegate::{Contact, JoinId};
use crate::swim::exchange::offers::send_preview;
use crate::swim::exchange::ranges::{are_worthwhile, request};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Record, State};
use crate::swim::pending::Exchange;
use crate::swim::test_node::*;
use crate::swim::{SyncReason, encoded};
use crate::wire::contents::{Contents, Layout, Subject};
use crate::wire::ranges::{DEFERRED, Ranges, SAME};
use crate::wire::{EventFilter, PushPullState, RingEvent, SerfMessage, UserEvents};

/// The node "me" and its peer "n2", which both list each other and n3 to n40.
fn two_nodes() -> (TestNode, TestNode) {
    let mut node = TestNode::new(&Vec::from_iter((2..=40).map(member)));
    let mut peer = TestNode::start_as(&member(2), &Vec::from_iter((3..=40).map(member)));
    peer.add_member(&me());
    peer.env.accepts_range_digests = true;
    node.env.user_state = state_with_events(&[]);
    peer.env.user_state = state_with_events(&[]);
    (node, peer)
}

fn state_with_events(ltimes: &[u64]) -> Vec<u8> {
    let slot = |&ltime: &u64| {
        let events = vec![RingEvent::default()];
        Some(UserEvents { events, ltime })
    };
    let state = PushPullState {
        events: ltimes.iter().map(slot).collect(),
        ..PushPullState::default()
    };
    encoded(|out| state.encode(out))
}

fn events_in_state(state: &[u8]) -> Vec<u64> {
    let Ok(SerfMessage::PushPull(state)) = SerfMessage::decode(state) else {
        panic!("not a user state");
    };
    state.events.iter().flatten().map(|slot| slot.ltime).collect()
}

fn events_in(plain: &[u8]) -> Vec<u64> {
    with_push_pull(plain, |list| events_in_state(list.user_state))
}

/// The encoded messages of one push/pull with range digests.
struct Messages {
    request: Vec<u8>,
    reply: Vec<u8>,
    follow_up: Option<Vec<u8>>,
}

impl Messages {
    /// The sorted names in the peer's list that share a range with one of `names`.
    fn names_in_ranges_of(&self, peer: &TestNode, names: &[&str]) -> Vec<String> {
        let layout = layout_of(&self.request);
        let range = |name: &str| layout.range(Subject::member(name));
        let listed = peer
            .swim
            .members()
            .iter()
            .map(|record| record.facts.name.to_string());
        let mut found =
            Vec::from_iter(listed.filter(|other| names.iter().any(|name| range(name) == range(other))));
        found.sort();
        found
    }
}

fn layout_of(request: &[u8]) -> Layout {
    with_push_pull(request, |list| Layout::of(&Ranges::of(list.user_state)).unwrap())
}

/// Starts a push/pull, and lets the peer accept digests. Returns the request with the digests.
fn start_push_pull(node: &mut TestNode, peer: &mut TestNode) -> Dial {
    node.with(|swim, cx| sync(cx, swim.members(), SyncReason::Interval, Peer::At(addr(2))));
    let offer = node.take_dial("digest ping");
    node.answer(&offer, peer.receive_stream(addr(1), &offer.plain).as_deref());
    node.take_dial("ranges")
}

fn push_pull(node: &mut TestNode, peer: &mut TestNode) -> Messages {
    let request = start_push_pull(node, peer);
    let reply = peer.receive_stream(addr(1), &request.plain).unwrap();
    node.answer(&request, Some(&reply));
    let follow_up = node.take_dials().into_iter().find(|dial| dial.kind != "ping");
    if let Some(dial) = &follow_up {
        assert_eq!(dial.kind, "follow-up");
        assert_eq!(peer.receive_stream(addr(1), &dial.plain), None);
    }
    Messages {
        request: request.plain,
        reply,
        follow_up: follow_up.map(|dial| dial.plain),
    }
}

#[test]
fn digests_are_used_from_twelve_members_or_32_kib_of_events() {
    for (others, unmet, event_bytes, behaves_as_serf, expected) in [
        (10, 0, 32 << 10, false, false),
        (11, 0, 0, false, true),
        (11, 0, 0, true, false),
        (5, 5, 0, false, false),
        (5, 6, 0, false, true),
        (0, 0, (32 << 10) + 1, false, true),
    ] {
        let mut node = TestNode::new(&Vec::from_iter((2..2 + others).map(member)));
        node.env.unmet = Vec::from_iter((100..100 + unmet).map(member));
        node.env.event_bytes = event_bytes;
        if behaves_as_serf {
            node.env.shared.config.profile.repair_interval = Duration::ZERO;
        }
        let uses_digests = node.with(|swim, cx| are_worthwhile(cx, swim.members()));
        assert_eq!(uses_digests, expected, "{others} {unmet} {event_bytes}");
    }
}

#[test]
fn nodes_with_equal_digests_exchange_only_the_range_with_the_requesters_entry() {
    let (mut node, mut peer) = two_nodes();
    node.env.user_state = state_with_events(&[5, 6]);
    peer.env.user_state = state_with_events(&[5, 6]);
    let messages = push_pull(&mut node, &mut peer);
    assert_eq!(names_in(&messages.request), ["me"]);
    assert_eq!(
        names_in(&messages.reply),
        messages.names_in_ranges_of(&peer, &["me"])
    );
    assert!(events_in(&messages.request).is_empty() && events_in(&messages.reply).is_empty());
    assert_eq!(messages.follow_up, None);
    assert!(events_in_state(&node.env.merged_states[0]).is_empty());
}

#[test]
fn nodes_converge_by_exchanging_only_the_ranges_that_differ() {
    let (mut node, mut peer) = two_nodes();
    peer.add_member(&member(50));
    node.add_member(&member(60));
    node.add_member(&Record {
        incarnation: 2,
        ..member(7)
    });
    node.env.user_state = state_with_events(&[5, 6]);
    peer.env.user_state = state_with_events(&[5, 7]);

    let messages = push_pull(&mut node, &mut peer);

    let mut expected = messages.names_in_ranges_of(&peer, &["me", "n50", "n60", "n7"]);
    expected.retain(|name| name != "n60");
    assert_eq!(names_in(&messages.reply), expected);
    assert_eq!(events_in(&messages.reply), [5, 7]);

    let follow_up = messages.follow_up.unwrap();
    assert_eq!(names_in(&follow_up), ["n60", "n7"]);
    assert_eq!(events_in(&follow_up), [6]);
    let digest = |node: &mut TestNode| node.swim.detector.liveness.view.members.digest();
    assert_eq!(digest(&mut node), digest(&mut peer));
}

#[test]
fn a_node_resends_its_own_record_in_a_push_pull_only_after_a_refutation() {
    for (listed_as, is_sent_again) in [(State::Alive, false), (State::Dead, true)] {
        let (mut node, mut peer) = two_nodes();
        if listed_as == State::Alive {
            peer.swim
                .detector
                .liveness
                .view
                .members
                .retain(|record| &*record.facts.name != "me");
        } else {
            peer.set_state("me", listed_as);
        }

        let follow_up = push_pull(&mut node, &mut peer).follow_up;

        assert_eq!(
            follow_up.map(|plain| names_in(&plain)),
            is_sent_again.then(|| vec!["me".into()])
        );
        assert_eq!(peer.swim.members().by_name("me").unwrap().state, State::Alive);
    }
}

#[test]
fn events_below_the_receivers_minimum_lamport_time_are_neither_compared_nor_sent() {
    let (mut node, mut peer) = two_nodes();
    node.env.event_filter.floor = 5;
    node.env.user_state = state_with_events(&[3, 5, 6]);
    peer.env.user_state = state_with_events(&[4, 5, 6]);
    let messages = push_pull(&mut node, &mut peer);
    assert!(events_in(&messages.reply).is_empty());
    assert_eq!(messages.follow_up, None);

    peer.env.event_filter.floor = 7;
    node.env.user_state = state_with_events(&[6, 7, 8]);
    peer.env.user_state = state_with_events(&[4, 5]);
    let messages = push_pull(&mut node, &mut peer);
    assert_eq!(events_in(&messages.reply), [5]);
    assert_eq!(events_in(&messages.follow_up.unwrap()), [7, 8]);
}

#[test]
fn events_below_the_floor_are_exchanged_if_they_are_stamped_after_the_receivers_first_contact() {
    let stamped = |ltimes: [u64; 2]| {
        let slot = |ltime| {
            let events = vec![RingEvent {
                sender: "n3",
                stamp: 10 * ltime,
                ..RingEvent::default()
            }];
            Some(UserEvents { events, ltime })
        };
        let state = PushPullState {
            events: ltimes.map(slot).into(),
            ..PushPullState::default()
        };
        encoded(|out| state.encode(out))
    };
    let (mut node, mut peer) = two_nodes();
    node.env.event_filter = EventFilter { floor: 9, since: 20 };
    node.env.user_state = stamped([4, 5]);
    peer.env.event_filter = EventFilter { floor: 9, since: 40 };
    peer.env.user_state = stamped([2, 3]);

    let messages = push_pull(&mut node, &mut peer);

    assert_eq!(events_in(&messages.reply), [3]);
    assert_eq!(events_in(&messages.follow_up.unwrap()), [5]);
}

#[test]
fn a_restarted_node_restores_members_from_matching_digests_and_downloads_no_stored_event() {
    let (_, mut peer) = two_nodes();
    peer.env.user_state = with_status_times(&state_with_events(&[4, 5, 6]), 2..=40);
    let mut node = TestNode::new(&[]);
    node.seek(&member(2));
    node.env.unmet = Vec::from_iter((2..=41).map(member));
    node.env.user_state = state_with_events(&[]);
    node.env.state_with_withheld_events = Some(state_with_events(&[4, 5, 6]));
    node.env.event_filter.floor = 5;

    let messages = push_pull(&mut node, &mut peer);

    assert_eq!(
        names_in(&messages.reply),
        messages.names_in_ranges_of(&peer, &["me", "n41"])
    );
    assert_eq!(node.swim.members().len(), 40);
    assert!(
        node.swim.members().find("n41").is_none(),
        "the peer does not list it"
    );
    assert!(events_in(&messages.reply).is_empty());
}

/// Adds the Lamport time 0 as the last intent of each of these members.
fn with_status_times(state: &[u8], hosts: impl Iterator<Item = u8>) -> Vec<u8> {
    let names = Vec::from_iter(hosts.map(|host| format!("n{host}")));
    let Ok(SerfMessage::PushPull(state)) = SerfMessage::decode(state) else {
        panic!("not a user state");
    };
    let state = PushPullState {
        status_ltimes: names.iter().map(|name| (name.as_str(), 0)).collect(),
        ..state
    };
    encoded(|out| state.encode(out))
}

#[test]
fn a_peers_member_list_rebuilt_from_matching_digests_excludes_dead_members() {
    let (mut node, mut peer) = two_nodes();
    for host in 50..54 {
        node.add_member(&in_state(State::Dead, member(host)));
    }
    let request = start_push_pull(&mut node, &mut peer);
    let reply = peer.receive_stream(addr(1), &request.plain).unwrap();
    let Exchange::Ranges(open) = &node.env.shared.pending_requests.exchanges()[&request.id] else {
        panic!("no ranges");
    };
    let (_, pending) = &**open;
    with_push_pull(&reply, |list| {
        let reply = pending.read(list).unwrap();
        assert_eq!(pending.restore(&reply, &mut Vec::new()).nodes.len(), 40);
    });
}

/// The request has no members, and the reply has no events.
#[test]
fn a_read_only_push_pull_with_digests_merges_no_state_on_either_side() {
    let (mut node, mut peer) = two_nodes();
    node.add_member(&member(60));
    peer.env.user_state = state_with_events(&[5]);
    let target = Contact {
        addr: addr(2),
        name: None,
    };
    node.with(|swim, cx| send_preview(cx, swim.members(), JoinId(1), target));
    let request = node.take_dial("preview");
    assert!(names_in(&request.plain).is_empty());
    let reply = peer.receive_stream(addr(1), &request.plain).unwrap();
    assert!(events_in(&reply).is_empty());
    node.answer(&request, Some(&reply));
    assert!(node.take_dials().is_empty());
    assert!(node.env.merged_states.is_empty() && peer.env.merged_states.is_empty());
}

#[test]
fn a_peer_that_stops_accepting_digests_gets_the_full_list() {
    let (mut node, mut peer) = two_nodes();
    let request = start_push_pull(&mut node, &mut peer);
    peer.env.accepts_range_digests = false;
    node.answer(&request, peer.receive_stream(addr(1), &request.plain).as_deref());
    assert_eq!(names_in(&node.take_dial("push/pull").plain).len(), 40);
}

#[test]
fn deferred_ranges_are_requested_again_up_to_64_times() {
    let (mut node, mut peer) = two_nodes();
    let mut requests = vec![start_push_pull(&mut node, &mut peer)];
    let mut verdicts = vec![SAME; layout_of(&requests[0].plain).len()];
    verdicts[1] = DEFERRED;
    let ranges = Ranges {
        verdicts: &verdicts,
        ..Ranges::default()
    };
    let reply = encoded(|out| {
        Contents::default()
            .into_message(false, ranges, &mut Vec::new())
            .encode(out)
    });

    for round in 1..=64 {
        assert_eq!(requests.len(), 1, "round {round}");
        node.answer(&requests[0], Some(&reply));
        requests = node.take_dials();
    }
    assert!(requests.is_empty());
}

#[test]
fn a_list_of_more_than_4_mib_is_sent_in_parts() {
    let (mut node, mut peer) = two_nodes();
    let padding = "x".repeat(490);
    for number in 0..8000 {
        let record = member_at(&format!("large{number}"), addr(9), &[("padding", &padding)]);
        node.swim
            .detector
            .liveness
            .view
            .members
            .insert(record, usize::MAX);
    }
    let is_partial = |plain: &[u8]| with_push_pull(plain, |list| (6000..8000).contains(&list.nodes.len()));

    let own_request = start_push_pull(&mut node, &mut peer);
    node.answer(
        &own_request,
        peer.receive_stream(addr(1), &own_request.plain).as_deref(),
    );
    assert!(is_partial(&node.take_dial("follow-up").plain));

    node.env.accepts_range_digests = true;
    peer.with(|swim, cx| request(cx, swim.members(), Exchange::PushPull(me().facts), addr(1)));
    let peers_request = peer.take_dial("ranges");
    assert!(is_partial(
        &node.receive_stream(addr(2), &peers_request.plain).unwrap()
    ));
}

/// So they are never deferred to a later request.
#[test]
fn matching_ranges_do_not_count_towards_the_reply_size_limit() {
    let padding = "x".repeat(490);
    let large = |number| member_at(&format!("large{number}"), addr(9), &[("padding", &padding)]);
    let records = Vec::from_iter((0..12_000).map(large));
    let insert = |node: &mut TestNode, record| {
        node.swim
            .detector
            .liveness
            .view
            .members
            .insert(record, usize::MAX);
    };

    let (mut node, mut peer) = two_nodes();
    for record in &records {
        insert(&mut node, record.clone());
    }
    let request = start_push_pull(&mut node, &mut peer);
    let layout = layout_of(&request.plain);

    // Of every 8 ranges, so many differ.
    for (differing, exceeds_limit) in [(1, false), (7, true)] {
        let (_, mut peer) = two_nodes();
        for mut record in records.iter().cloned() {
            if layout.range(Subject::member(&record.facts.name)) % 8 < differing {
                record.incarnation += 1;
            }
            insert(&mut peer, record);
        }

        let reply = peer.receive_stream(addr(1), &request.plain).unwrap();
        let verdicts = with_push_pull(&reply, |list| Ranges::of(list.user_state).verdicts.to_vec());
        assert_eq!(verdicts.contains(&DEFERRED), exceeds_limit);
        // The entries of the two nodes themselves may differ, too.
        let own_ranges = ["me", "n2"].map(|name| layout.range(Subject::member(name)));
        let agrees = |range: &usize| range % 8 >= differing && !own_ranges.contains(range);
        for range in (layout.event_ranges()..layout.len()).filter(agrees) {
            assert_eq!(verdicts[range], SAME, "range {range}");
        }
    }
}
