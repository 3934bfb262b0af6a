//! Tests of the Serf layer as a whole, and the helpers that the tests of its components share.

mod event_order;
mod leaves;
mod restart;

use std::sync::Arc;
use std::time::Duration;

use super::memory::{InstallRecord, SeenEvent};
use super::*;
use crate::addr::RawAddr;
use crate::swim::delegate::{Delegate, JoinRequests};
use crate::swim::members::State;
use crate::swim::packet::PacketBuilder;
use crate::swim::profile::Profile;
use crate::swim::queue::MessageSelection;
use crate::swim::testing::{alive, start};
use crate::wire::message::{Dead, Message};
use crate::wire::{JoinIntent, LeaveIntent, PushPullState, Query, RingEvent, SerfMessage, UserEvent};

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
        listed_since: None,
    }
}

/// Starts the node "me" from this stored state.
fn restarted(persisted: &PersistedState) -> Serf {
    node_with_window(persisted, WINDOW)
}

pub(super) fn node_with_window(persisted: &PersistedState, window: u64) -> Serf {
    let mut profile = Profile::builtin("lan").unwrap();
    profile.serf.event_buffer = window as usize;
    profile.serf.query_buffer = window as usize;
    let me = facts("me");
    let config = NodeConfig {
        disable_coordinates: true,
        records: true,
        ..NodeConfig::new("me", me.socket(), profile, 1)
    };
    Serf::new(config, 0, (*me).clone(), persisted, &Startup::default(), NOW)
}

/// A founding member of a cluster, which skips no events.
pub(super) fn founder(window: u64) -> Serf {
    let mut serf = node_with_window(&PersistedState::default(), window);
    serf.events.assume_joined(NOW);
    serf
}

fn new_node() -> Serf {
    founder(WINDOW)
}

/// The stored install of a [`founder`].
pub(super) fn founders_install() -> Option<InstallRecord> {
    Some(new_node().events.install_record(NOW))
}

/// A restarted node with event clock 5, which holds user events until it has fetched the missed ones.
pub(super) fn catching_up_node() -> Serf {
    let marks = Marks {
        event: 5,
        event_floor: 5,
        ..Marks::default()
    };
    let persisted = PersistedState {
        marks,
        install: founders_install(),
        ..PersistedState::default()
    };
    node_with_window(&persisted, 8192)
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
    SerfMessage::UserEvent(UserEvent {
        ltime,
        name: "deploy",
        payload: b"v2",
        ..UserEvent::default()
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
    SerfMessage::Leave(LeaveIntent {
        ltime,
        node,
        prune,
        forced: false,
    })
}

/// Delivers a push/pull that lists a member as left.
fn push_pull_with_leave(serf: &mut Serf, node: &str, ltime: u64) {
    let state = PushPullState {
        status_ltimes: vec![(node, ltime)],
        left_members: vec![node],
        ..PushPullState::default()
    };
    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(state)),
        JoinRequests::default(),
    );
}

/// Delivers a push/pull with one user event for each of these Lamport times.
pub(super) fn push_pull(serf: &mut Serf, ltimes: &[u64]) {
    let slot = |&ltime| {
        let events = vec![RingEvent {
            name: "deploy",
            payload: b"v2",
            ..RingEvent::default()
        }];
        Some(crate::wire::UserEvents { ltime, events })
    };
    let state = PushPullState {
        status_ltimes: vec![("peer", 0)],
        event_ltime: ltimes.iter().max().map_or(0, |last| last + 1),
        events: ltimes.iter().map(slot).collect(),
        ..PushPullState::default()
    };
    serf.merge_state(
        NOW,
        &encoded(SerfMessage::PushPull(state)),
        JoinRequests::default(),
    );
}

fn effects(serf: &mut Serf) -> Vec<Effect> {
    let outputs = std::iter::from_fn(|| serf.poll_outgoing());
    let effects = outputs.filter_map(|output| match output {
        Outgoing::Effect(effect) | Outgoing::Keys(effect) => Some(effect),
        _ => None,
    });
    effects.collect()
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
        serf.handle_resolved_seeds(NOW, seeds, |_| false);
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
        serf.handle_resolved_seeds(NOW, all.map(found).into(), |_| false);
        for name in all {
            let is_seed = serf.dialer.has_seed_at(name.parse().unwrap());
            assert_eq!(is_seed, kept.contains(&name), "{name} with {kept:?}");
        }
    }
}

#[test]
fn a_request_to_one_member_is_sent_directly_and_not_gossiped() {
    let mut asker = new_node();
    assert!(
        asker.send_request(NOW, "n2", b"report".to_vec()).is_err(),
        "unknown"
    );

    let elsewhere = Arc::new(Facts {
        port: 7947,
        ..(*facts("n2")).clone()
    });
    asker.member_joined(NOW, &elsewhere, false);
    effects(&mut asker);
    let (ltime, id) = asker.send_request(NOW, "n2", b"report".to_vec()).unwrap();

    let sent: Vec<Vec<u8>> = std::iter::from_fn(|| asker.poll_outgoing())
        .filter_map(|output| match output {
            Outgoing::Packet(Packet::Send { to, plain, .. }) => {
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
    let second_way = std::iter::from_fn(|| asker.poll_swim_request()).find_map(|ask| match ask {
        SwimRequest::Help { to, relay } => Some((to, relay?)),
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
    let mut serf = restarted(&PersistedState {
        members: vec![lost],
        ..PersistedState::default()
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
    serf.merge_state(now, &state, JoinRequests::default());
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
    let next_run = restarted(&PersistedState {
        members: vec![stored],
        ..PersistedState::default()
    });
    assert_eq!(next_run.inherited_failures().len(), 1);
}
