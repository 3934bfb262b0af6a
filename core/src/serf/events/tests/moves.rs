//! Tests of a host that may have been moved to another cluster, or has a new key.
//!
//! See [`crate::serf::events`] for the terms.

use super::catch_up::{
    ABOUT_MEMBERS, FOUNDED, LAST_CONTACT, OLD_CLUSTER, OTHER_CLUSTER, TIME, flags, gossip_event, last_run,
    new_install, restarted, shared,
};
use super::installs::install;
use super::sending::gossiped_events;
use super::*;
use crate::serf::memory::EarlyEvent;
use crate::serf::testing::addr_of;

/// The circumstances of a restart.
#[derive(Default)]
struct Run {
    stored: PersistedState,
    startup: Startup,
    has_left: bool,
    rejoins: bool,
}

type Change = fn(&mut Run);

const NEW_KEY: Change = |run| run.startup.has_other_key = true;
const NEW_SEEDS: Change = |run| run.startup.seeds_hash = 1;
const LEFT: Change = |run| run.has_left = true;
const STOPPED: Change = |run| run.startup.was_stopped = true;
const REJOINS: Change = |run| run.rejoins = true;
const NEVER_JOINED: Change = |run| run.stored = PersistedState::default();
const OLD_SNAPSHOT: Change = |run| run.stored.install = None;
const SENT_4: Change = |run| {
    run.stored.events[3].role = EventRole::Sent;
    run.stored.events[3].sender = Some("me".into());
};
const UNSTAMPED_4: Change = |run| run.stored.events[3].sender = None;
const UNSENT: Change = |run| {
    run.stored.early_events.push(EarlyEvent {
        number: 0,
        id: Default::default(),
        name: "unsent".to_owned(),
        payload: Vec::new(),
        stamp: 0,
        coalesce: false,
        is_handled: false,
    });
};

fn restart_with(changes: &[Change]) -> TestNode {
    let mut run = Run {
        stored: last_run(),
        ..Run::default()
    };
    for change in changes {
        change(&mut run);
    }
    let node = TestNode::start_with(&run.stored, &run.startup, |config| {
        config.left = run.has_left;
        config.rejoin_after_leave = run.rejoins;
    });
    let mut node = node.ignoring(ABOUT_MEMBERS);
    node.take();
    node
}

#[test]
fn a_host_that_may_have_moved_is_in_doubt_and_offers_no_events() {
    let table: [(&[Change], bool); 8] = [
        (&[], false),
        (&[NEW_KEY], true),
        (&[NEW_SEEDS], true),
        (&[LEFT, STOPPED], true),
        (&[LEFT, REJOINS], true),
        (&[LEFT, STOPPED, REJOINS], false),
        (&[LEFT, STOPPED, REJOINS, NEW_SEEDS], true),
        (&[OLD_SNAPSHOT, NEW_SEEDS], false),
    ];
    for (row, (changes, is_in_doubt)) in table.into_iter().enumerate() {
        let mut node = restart_with(changes);
        assert_eq!(flags(&mut node).install.is_in_doubt, is_in_doubt, "row {row}");
        assert_eq!(shared(&node).is_empty(), is_in_doubt, "row {row}");
        assert_eq!(node.serf.state_with_withheld_events().is_some(), is_in_doubt);
    }
    assert!(!restart_with(&[NEVER_JOINED, NEW_KEY]).serf.events.is_in_doubt());
}

#[test]
fn a_users_join_causes_doubt_only_before_a_restarted_host_has_met_a_peer() {
    let mut returned = restarted();
    OLD_CLUSTER.merge_into(&mut returned);
    for (mut node, is_in_doubt) in [(restarted(), true), (returned, false), (new_install(), false)] {
        node.serf.join_seeds(CommandId(1), Vec::new(), true);
        assert!(!node.serf.events.is_in_doubt());
        node.serf.join(CommandId(2), Vec::new(), true);
        assert_eq!(node.serf.events.is_in_doubt(), is_in_doubt);
    }
}

#[test]
fn founding_times_decide_whether_an_install_continues_and_names_only_beside_old_versions() {
    const LATER: u64 = LAST_CONTACT + 1;
    let founded = |founded| OLD_CLUSTER.at(9).with(|peer| peer.founded = founded);
    let stranger = OTHER_CLUSTER.with(|peer| peer.founded = &[]);
    let [old, old_stranger] = [founded(&[]), stranger].map(|peer| peer.with(|peer| peer.time = 0));
    let [upgraded, upgraded_stranger] =
        [founded(&[]), stranger].map(|peer| peer.with(|peer| peer.is_upgraded = true));

    // The last columns are whether the install continues, and its founding times.
    let table: [(&[Change], _, bool, &[u64]); 14] = [
        (&[NEW_KEY], founded(&[7, FOUNDED]), true, &[7, FOUNDED]),
        (&[NEW_SEEDS], founded(&[7]), false, &[7]),
        (&[NEW_SEEDS], stranger, true, &[TIME]),
        (&[NEW_SEEDS], founded(&[LATER]), true, &[LATER]),
        (&[NEW_SEEDS], founded(&[LAST_CONTACT]), false, &[LAST_CONTACT]),
        (&[NEW_SEEDS], founded(&[7, LATER]), false, &[7, LATER]),
        (&[NEW_KEY], stranger, false, &[TIME]),
        (&[NEW_KEY], founded(&[LATER]), false, &[LATER]),
        (&[NEW_KEY], old, true, &[FOUNDED]),
        (&[NEW_SEEDS], old_stranger, false, &[]),
        (&[NEW_KEY], upgraded, true, &[FOUNDED]),
        (&[NEW_SEEDS], upgraded_stranger, false, &[TIME]),
        (&[OLD_SNAPSHOT, NEW_KEY], founded(&[7]), true, &[7]),
        (&[OLD_SNAPSHOT, LEFT], stranger, false, &[TIME]),
    ];
    for (row, (changes, peer, continues, founded)) in table.into_iter().enumerate() {
        let mut node = restart_with(changes);
        peer.merge_into(&mut node);
        let stored = node.stored().install.unwrap();
        assert_eq!(stored.floor != peer.clock, continues, "row {row}");
        assert_eq!(Vec::from_iter(stored.founded.times()), founded, "row {row}");
        assert!(
            !stored.is_in_doubt && !node.serf.events.is_in_doubt(),
            "row {row}"
        );
    }
}

#[test]
fn a_doubt_is_stored_until_a_peer_of_the_join_resolves_it_or_the_join_ends() {
    for (second_peer, floor) in [(OLD_CLUSTER, 1), (OTHER_CLUSTER.at(20), 9)] {
        let mut node = restart_with(&[NEW_SEEDS]);
        node.serf.join_seeds(CommandId(1), Vec::new(), true);
        OTHER_CLUSTER.merge_into(&mut node);
        assert_eq!(node.stored().install.unwrap().seeds_hash, 0);
        assert!(
            node.restart().serf.events.is_in_doubt(),
            "even with the old seeds"
        );

        second_peer.merge_into(&mut node);
        let (id, _) = node.joins.pop_back().unwrap();
        node.serf.join_ended(node.now, id, 2, Vec::new());
        node.joins.clear();
        node.serf.send_early_events(node.now);

        let stored = node.stored().install.unwrap();
        assert_eq!(
            (stored.floor, stored.seeds_hash, stored.is_in_doubt),
            (floor, 1, false)
        );
        assert_eq!(node.joins.len(), 1, "it fetches the events that it has ignored");
    }
}

#[test]
fn a_responder_decides_on_a_full_request_before_it_replies() {
    for is_partial in [false, true] {
        let mut node = restart_with(&[NEW_SEEDS]);
        let request = OTHER_CLUSTER.with(|peer| peer.is_partial = is_partial).encode();
        node.serf
            .prepare_reply(node.now, &request, JoinRequests::default());
        assert_eq!(flags(&mut node).install.is_in_doubt, is_partial);
    }
}

/// Each side would otherwise choose its own, and a later doubt would end as a move.
#[test]
fn a_responder_that_has_only_met_serf_replies_with_a_founding_time() {
    let mut node = super::catch_up::new_install();
    OLD_CLUSTER.with(|peer| peer.time = 0).merge_into(&mut node);
    assert_eq!(flags(&mut node).install.founded.earliest(), None);

    node.serf
        .prepare_reply(node.now, &OLD_CLUSTER.encode(), JoinRequests::default());
    assert!(flags(&mut node).install.founded.earliest().is_some());
}

#[test]
fn a_moved_host_drops_the_members_and_events_of_earlier_runs_only() {
    let mut node = restart_with(&[NEW_SEEDS, UNSENT]);
    node.serf.queue_events_until_joined(true);
    node.serf.user_event("boot", b"", false).unwrap();

    OTHER_CLUSTER.merge_into(&mut node);

    let stored = node.stored();
    assert!(stored.members.iter().map(|member| &*member.facts.name).eq(["x"]));
    assert!(stored.early_events.iter().map(|event| &event.name).eq(["boot"]));
    assert_eq!((stored.events, shared(&node)), (vec![], vec![]));
    assert_eq!(install(&node).since, Some(TIME - 1000));
}

/// The peer's ping can overtake its reply, and cause a second join, which keeps the doubt open after the user's has ended.
#[test]
fn a_waiting_event_stays_queued_until_the_doubt_about_a_peer_has_ended() {
    let mut node = restart_with(&[LEFT, UNSENT]);
    node.serf.queue_events_until_joined(false);
    node.serf.join(CommandId(1), Vec::new(), true);
    node.serf.pinged(node.now, "x", addr_of("x"));
    OTHER_CLUSTER.merge_into(&mut node);
    node.take();

    for still_waiting in [1, 0] {
        let (id, _) = node.joins.pop_front().unwrap();
        node.serf.join_ended(node.now, id, 1, Vec::new());
        node.serf.send_early_events(node.now);
        assert_eq!(node.serf.events_awaiting_join_count(), still_waiting);
    }
    assert_eq!(node.stored().events, []);
}

/// A stop, a deadline or a join of its own address can end the wait before the host knows its cluster. Even without a
/// doubt so far, a user may yet join it to another one.
#[test]
fn a_host_gossips_no_waiting_event_of_an_earlier_run_before_it_knows_its_cluster() {
    let sent_in_doubt: Change = |run| run.stored.early_events[0].stamp = TIME + 1;
    let table: [(&[Change], _, &[_]); 4] = [
        (&[UNSENT, LEFT], None, &[(6, Some(5))]),
        (&[UNSENT], None, &[(6, Some(5))]),
        (&[UNSENT, LEFT, sent_in_doubt], None, &[(6, Some(5)), (5, None)]),
        (&[UNSENT], Some(OLD_CLUSTER), &[(6, Some(5)), (5, None)]),
    ];
    for (row, (changes, peer, gossiped)) in table.into_iter().enumerate() {
        let mut node = restart_with(changes);
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("new", b"", false).unwrap();
        if let Some(peer) = peer {
            peer.merge_into(&mut node);
        }
        node.serf.flush_queued_events(node.now, false);
        assert_eq!(gossiped_events(&mut node.serf), gossiped, "row {row}");
    }
}

#[test]
fn a_withheld_waiting_event_is_offered_and_gossiped_unless_the_host_has_moved() {
    let rebuilt = OTHER_CLUSTER.with(|peer| peer.founded = &[]);
    let table: [(&[Change], _, _); 4] = [
        (&[UNSENT], OLD_CLUSTER, false),
        (&[UNSENT, LEFT], OLD_CLUSTER, false),
        (&[UNSENT, LEFT], rebuilt, false),
        (&[UNSENT, LEFT], OTHER_CLUSTER, true),
    ];
    for (changes, peer, has_moved) in table {
        let mut node = restart_with(changes);
        node.serf.queue_events_until_joined(false);
        node.serf.flush_queued_events(node.now, false);
        node.serf.events.sent.regossip_since(&mut node.serf.cx, node.now);
        assert_eq!(node.serf.cx.broadcasts.events.len(), 0, "even after an outage");
        node.wait(secs(1));

        peer.merge_into(&mut node);

        assert_eq!(shared(&node).contains(&5), !has_moved, "{peer:?}");
        assert_eq!(
            node.serf.cx.broadcasts.events.len(),
            usize::from(!has_moved),
            "{peer:?}"
        );
    }
}

#[test]
fn after_a_key_change_a_received_event_is_passed_on_only_once_a_peer_has_it() {
    let mut node = restart_with(&[NEW_KEY, SENT_4, UNSENT]);
    node.serf.queue_events_until_joined(true);
    assert!(node.serf.snapshot_keeps_old_key());
    OLD_CLUSTER.merge_into(&mut node);
    assert!(!node.serf.snapshot_keeps_old_key());
    node.serf.send_early_events(node.now);
    node.serf.flush_queued_events(node.now, true);
    assert_eq!(shared(&node), [4, 5]);

    let mut node = node.restart();
    gossip_event(&mut node, 3, "old");
    node.expect(&[]);
    assert_eq!(shared(&node), [3, 4, 5]);
    assert_eq!(node.serf.events.wire_ring(false).1.get(3, 0), None);
    assert_eq!(shared(&node.restart()), [3, 4, 5]);
}

#[test]
fn the_first_event_of_a_run_links_to_an_own_restored_event_only_if_peers_will_get_it() {
    let table: [(&[Change], _); 4] = [
        (&[SENT_4], Some(4)),
        (&[], None),
        (&[SENT_4, UNSTAMPED_4], None),
        (&[SENT_4, NEW_SEEDS], None),
    ];
    for (changes, predecessor) in table {
        let mut serf = restart_with(changes).serf;
        serf.user_event("first", b"", false).unwrap();
        serf.user_event("second", b"", false).unwrap();
        assert_eq!(gossiped_events(&mut serf), [(6, Some(5)), (5, predecessor)]);
    }
}

#[test]
fn the_events_of_an_old_snapshot_get_its_last_write_as_a_guess() {
    let mut node = restart_with(&[OLD_SNAPSHOT, UNSENT, |run| {
        run.stored.events = vec![SeenEvent::default()];
        run.startup.last_write = Some(START - secs(10));
    }]);
    let stored = node.stored();
    assert_eq!(
        [stored.events[0].stamp, stored.early_events[0].stamp],
        [LAST_CONTACT; 2]
    );
}

#[test]
fn a_restart_adds_a_positive_downtime_and_begins_below_no_stored_stamp() {
    let table: [(Change, u64); 3] = [
        (|run| run.startup.time_of_day = Some(START + secs(5)), TIME + 5000),
        (
            |run| run.startup.time_of_day = Some(START - secs(20)),
            LAST_CONTACT,
        ),
        (|run| run.stored.events[0].stamp = TIME + 7, TIME + 7),
    ];
    for (change, time) in table {
        assert_eq!(install(&restart_with(&[change])).time, time);
    }
}
