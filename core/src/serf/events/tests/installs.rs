//! Tests of the cluster time, and of the events that an install handles.
//!
//! See [`crate::serf::events`] for the terms.

use super::catch_up::{
    FOUNDED, LAST_CONTACT, OLD_CLUSTER, OTHER_CLUSTER, TIME, last_run, new_install, restarted, start,
};
use super::delivery::last_gossiped;
use super::*;
use crate::serf::broadcasts::user_message;
use crate::serf::testing::millis;
use crate::swim::delegate::JoinId;

/// The `since` of [`member`].
const SINCE: u64 = TIME - 1000;

/// A new install whose floor is 9.
fn member() -> TestNode {
    let mut node = new_install();
    OTHER_CLUSTER.merge_into(&mut node);
    node
}

pub(super) fn install(node: &TestNode) -> InstallRecord {
    node.serf.events.install_record(node.now)
}

/// Gossips an event. Returns whether the node handles it, and whether it passes it on.
fn offer(node: &mut TestNode, ltime: u64, sender: &str, stamp: u64) -> [bool; 2] {
    node.receive(stamped(ltime, sender, stamp));
    let lines = node.take();
    ["event", "gossip"].map(|kind| lines.iter().any(|line| line.starts_with(kind)))
}

#[test]
fn in_a_push_pull_the_time_of_a_host_that_has_had_a_peer_wins_and_otherwise_the_higher() {
    for (has_had_peer, is_synced, time, expected) in [
        (false, true, TIME - 5, TIME - 5),
        (false, true, LAST_CONTACT - 5, LAST_CONTACT),
        (false, false, TIME - 5, TIME),
        (false, false, TIME + 5, TIME + 5),
        (true, true, TIME - 5, TIME),
        (true, true, TIME + 5, TIME + 5),
        (true, false, TIME + 5, TIME),
        (false, true, u64::MAX, TIME),
    ] {
        let mut node = restarted();
        if has_had_peer {
            OLD_CLUSTER.merge_into(&mut node);
        }
        let mut peer = OLD_CLUSTER.with(|peer| peer.time = time);
        peer.is_synced = is_synced;
        peer.merge_into(&mut node);
        assert_eq!(install(&node).time, expected, "{has_had_peer} {is_synced} {time}");
    }
}

#[test]
fn acks_carry_and_raise_the_time_only_after_a_push_pull() {
    for (mut node, heard, announced, last_contact) in [
        (restarted(), TIME + 5000, 0, LAST_CONTACT),
        (member(), TIME + 5000, TIME + 5000, TIME + 5000),
        (member(), TIME, TIME + 1000, TIME + 1000),
        (member(), u64::MAX, TIME + 1000, TIME),
        (member().behaving_as_serf(), TIME + 5000, TIME + 1000, TIME),
    ] {
        node.wait(secs(1));
        node.serf.heard_cluster_time(node.now, heard);
        let found = (node.serf.cluster_time(node.now), install(&node).last_contact);
        assert_eq!(found, (announced, last_contact), "{heard}");
        assert!(announced > 0 || install(&node).time == TIME + 1000);
    }
}

#[test]
fn since_is_the_time_from_which_a_peer_may_have_listed_the_install() {
    // All in milliseconds before the peer's time: the answered request, an unanswered one, the peer's newest stamp, the
    // last contact of an earlier install, and `since`.
    for (answered, unanswered, latest, last_contact, since) in [
        (None, None, 9000, 9000, 1000),
        (Some(300), None, 9000, 9000, 1300),
        (Some(300), Some(700), 9000, 9000, 1700),
        (Some(700), Some(300), 9000, 9000, 1700),
        (Some(300), None, 100, 9000, 100),
        (Some(300), Some(700), 100, 9000, 700),
        (Some(300), None, 9000, 20, 20),
    ] {
        let time = TIME + 50_000;
        let mut persisted = PersistedState::default();
        persisted.install.get_or_insert_default().last_contact = time - last_contact;
        let mut node = start(&persisted, |_| {});
        let mut peer = OTHER_CLUSTER.with(|peer| peer.time = time);
        peer.latest_stamp = time - latest;
        peer.requests.answered = answered.map(|age| START - millis(age));
        peer.requests.oldest_unanswered = unanswered.map(|age| START - millis(age));

        peer.merge_into(&mut node);

        assert_eq!(
            node.stored().install.unwrap().since,
            Some(time - since),
            "{peer:?}"
        );
    }
}

#[test]
fn only_the_first_contact_sets_since_and_the_floor_and_a_replay_sets_them_to_0() {
    let mut own_seed = new_install();
    OLD_CLUSTER
        .with(|peer| peer.live = &["me"])
        .merge_into(&mut own_seed);
    for (mut node, ignore_old, since, floor) in [
        (new_install(), true, SINCE, 20),
        (new_install(), false, 0, 0),
        (own_seed, true, SINCE, 20),
        (member(), false, SINCE, 9),
        (restarted(), false, FOUNDED, 1),
    ] {
        node.serf.join_seeds(CommandId(1), Vec::new(), ignore_old);
        OLD_CLUSTER.at(20).merge_into(&mut node);
        assert_eq!((install(&node).since, install(&node).floor), (Some(since), floor));
    }
}

#[test]
fn since_follows_the_jumps_of_the_time_for_five_minutes() {
    let jumps: [fn(&mut TestNode, u64); 3] = [
        |node, time| node.serf.heard_cluster_time(node.now, time),
        |node, time| node.receive(stamped(1, "a", time)),
        |node, time| OLD_CLUSTER.with(|peer| peer.time = time).merge_into(node),
    ];
    for jump in jumps {
        for (wait, since) in [(300, SINCE + 60_000), (301, SINCE)] {
            let mut node = member();
            node.wait(secs(wait));
            jump(&mut node, TIME + 1000 * wait + 60_000);
            assert_eq!(node.stored().install.unwrap().since, Some(since), "{wait}");
        }
    }
}

#[test]
fn waiting_stamps_move_with_the_time_and_by_a_minute_more_in_a_new_install() {
    for (mut node, wait, jump, moved) in [
        (restarted(), 100, 5000, 5000),
        (restarted(), 100, -5000, -5000),
        (new_install(), 100, 5000, 65_000),
        (new_install(), 10, 5000, 15_500),
    ] {
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("boot", b"", false).unwrap();
        node.now += secs(wait);
        let time = (TIME + 1000 * wait).strict_add_signed(jump);
        OLD_CLUSTER.with(|peer| peer.time = time).merge_into(&mut node);
        node.now += millis(500);
        node.serf.send_early_events(node.now);
        node.serf.flush_queued_events(node.now, true);
        assert_eq!(
            last_gossiped(&mut node).stamp,
            (TIME + 1).strict_add_signed(moved)
        );
    }
}

#[test]
fn an_event_is_handled_by_its_stamp_and_passed_on_by_its_stamp_or_lamport_time() {
    for (ltime, sender, stamp, expected) in [
        (9, "a", SINCE + 1, [true, true]),
        (9, "a", SINCE, [false, true]),
        (8, "a", SINCE + 1, [true, true]),
        (8, "a", SINCE, [false, false]),
        (9, "a", u64::MAX, [false, false]),
        (9, "", 0, [true, true]),
        (8, "", 0, [false, false]),
        (9, "", TIME + 5000, [true, true]),
        (9, "", SINCE, [false, true]),
        (8, "", SINCE + 1, [false, false]),
    ] {
        let mut node = member();
        assert_eq!(
            offer(&mut node, ltime, sender, stamp),
            expected,
            "{ltime} {sender} {stamp}"
        );
        assert_eq!(install(&node).time, TIME);
    }
}

#[test]
fn gossip_from_before_the_first_contact_is_judged_after_it() {
    let mut node = new_install().ignoring(&["gossip"]);
    node.receive(stamped(7, "a", SINCE));
    node.receive(stamped(8, "a", SINCE + 1));
    node.expect(&[]);
    OTHER_CLUSTER.merge_into(&mut node);
    node.expect(&["event 8 new"]);
}

/// Members gossip to a host that restarts without a snapshot, because they still list it.
#[test]
fn gossip_that_no_request_has_caused_dates_the_first_contact() {
    for (answered, handled) in [(None, 2), (Some(secs(1)), 2), (Some(secs(6)), 0)] {
        let mut node = new_install().ignoring(&["gossip"]);
        node.now += secs(10);
        node.receive(stamped(7, "a", TIME + 9900));
        node.receive(stamped(8, "", 0));
        node.now += secs(5);

        let mut peer = OTHER_CLUSTER.with(|peer| peer.time = TIME + 15_000);
        peer.latest_stamp = TIME + 14_000;
        peer.requests.answered = answered.map(|age| node.now - age);
        peer.merge_into(&mut node);
        assert_eq!(node.take().len(), handled, "{answered:?}");
    }
}

#[test]
fn a_replay_ends_with_the_join_that_has_asked_for_it() {
    let mut node = new_install();
    node.serf.join(CommandId(1), Vec::new(), false);
    node.serf.join_ended(node.now, JoinId(1), 0, Vec::new());
    node.serf.send_early_events(node.now);
    OTHER_CLUSTER.merge_into(&mut node);
    assert_eq!(install(&node).since, Some(SINCE));
}

#[test]
fn a_renamed_host_repeats_and_offers_none_of_its_events_even_in_a_replay() {
    let mut persisted = last_run();
    persisted.begin_new_install();
    let mut node = start(&persisted, |config| config.replay = true);
    OTHER_CLUSTER.at(5).merge_into(&mut node);
    node.take();
    assert_eq!(node.serf.events.wire_ring(false).0.iter().flatten().count(), 0);

    for (name, is_handled) in [("old", false), ("unknown", true)] {
        node.receive(user_event(2, name, b"", false));
        let has_event = node.take().iter().any(|line| line.starts_with("event"));
        assert_eq!(has_event, is_handled, "{name}");
    }
}

#[test]
fn early_gossip_lowers_the_floor_only_past_its_own_lamport_times() {
    let mut node = new_install();
    for ltime in [1, 7, 8] {
        node.receive(stamped(ltime, "", 0));
    }
    node.now += secs(1);
    OTHER_CLUSTER.merge_into(&mut node);
    assert_eq!(install(&node).floor, 7);
}

#[test]
fn equal_events_differ_by_their_origin_and_a_guess_yields_to_any() {
    // The origins of two events, whether the second is new before and after a compaction, and the stored sender.
    for (first, second, is_new, stored) in [
        (("a", TIME), ("a", TIME), [false, false], Some("a")),
        (("a", TIME), ("a", TIME - 1), [true, true], Some("a")),
        (("a", TIME), ("b", TIME), [true, false], Some("a")),
        (("a", TIME), ("", 0), [false, false], Some("a")),
        (("", 0), ("a", TIME), [false, false], Some("a")),
        (("", 0), ("", TIME), [false, false], None),
    ] {
        let [mut node, mut compacted] = [member(), member()];
        offer(&mut node, 9, first.0, first.1);
        offer(&mut compacted, 9, first.0, first.1);
        offer(&mut compacted, 1000, "a", TIME);
        compacted.wait(secs(180));
        compacted.take();

        let found = [&mut node, &mut compacted].map(|node| offer(node, 9, second.0, second.1)[0]);
        assert_eq!(found, is_new, "{first:?} {second:?}");
        assert_eq!(node.stored().events[0].sender.as_deref(), stored);
    }
}

#[test]
fn an_equal_event_of_another_sender_does_not_stand_for_the_predecessor() {
    for (first_sender, is_handled) in [("a", true), ("", true), ("b", false)] {
        let mut node = member();
        offer(&mut node, 9, first_sender, TIME);

        let mut message = user_message(&stamped(10, "a", TIME + 1));
        Previous::naming(9, "new", b"").add_to(&mut message, 10, usize::MAX);
        node.serf.user_message(node.now, &message[1..]);
        let has_event = node.take().iter().any(|line| line.starts_with("event"));
        assert_eq!(has_event, is_handled, "{first_sender}");
    }
}

#[test]
fn an_event_that_the_snapshot_may_have_forgotten_passes_only_if_stamped_after_its_last_write() {
    for (ltime, sender, stamp, is_new) in [
        (4, "b", LAST_CONTACT, false),
        (4, "b", LAST_CONTACT + 1, true),
        (4, "", TIME, false),
        (5, "b", LAST_CONTACT, true),
    ] {
        let mut persisted = last_run();
        persisted.marks.event_floor = 5;
        let mut node = start(&persisted, |_| {});
        OLD_CLUSTER.merge_into(&mut node);
        assert_eq!(
            offer(&mut node, ltime, sender, stamp),
            [is_new; 2],
            "{ltime} {stamp}"
        );
    }
}

#[test]
fn a_host_keeps_the_lowest_founding_times_or_founds_a_cluster() {
    let mut first_host = new_install();
    first_host.serf.user_event("boot", b"", false).unwrap();
    for (mut node, founded, is_in_doubt, expected) in [
        (new_install(), &[][..], false, &[TIME][..]),
        (new_install(), &[7], false, &[7]),
        (new_install(), &[7], true, &[TIME]),
        (first_host, &[7], false, &[7, TIME + 1]),
        (member(), &[1, 2, 8, 9], false, &[1, 2, 7, 8]),
    ] {
        let mut peer = OLD_CLUSTER.with(|peer| peer.founded = founded);
        peer.is_in_doubt = is_in_doubt;
        peer.merge_into(&mut node);
        assert_eq!(
            Vec::from_iter(node.stored().install.unwrap().founded.times()),
            expected
        );
    }
}

#[test]
fn beside_old_versions_the_floor_suffices_and_stamps_wait_for_a_new_peer() {
    let mut old_snapshot = last_run();
    old_snapshot.install = None;
    old_snapshot.marks.event = 4;
    old_snapshot.marks.event_floor = 4;
    old_snapshot.events.clear();
    // Only a snapshot without events makes a node keep those below its floor.
    for (mut node, keeps_all) in [(new_install(), false), (start(&old_snapshot, |_| {}), true)] {
        OLD_CLUSTER.at(4).with(|peer| peer.time = 0).merge_into(&mut node);
        assert_eq!(offer(&mut node, 3, "", 0), [false, keeps_all]);
        assert_eq!(offer(&mut node, 4, "a", 1), [true, true]);
        node.serf.user_event("own", b"", false).unwrap();
        assert_eq!(last_gossiped(&mut node).stamp, 0);

        OLD_CLUSTER.merge_into(&mut node);
        assert_eq!(offer(&mut node, 6, "a", 1), [true, true]);
        assert_eq!(offer(&mut node, 2, "", 0), [false, keeps_all]);
        let handled = [(); 2].map(|()| offer(&mut node, 3, "a", TIME + 100)[0]);
        assert_eq!(handled, [true, false], "the sender's stamp shows that it is new");
        node.serf.user_event("own", b"", false).unwrap();
        assert!(last_gossiped(&mut node).stamp > TIME);
    }
}
