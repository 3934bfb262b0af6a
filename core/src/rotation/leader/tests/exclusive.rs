//! Tests of exclusive rotations, and of withdrawing their held-back key.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key* and *withdrawal*.

use std::assert_matches;

use super::*;

/// A cluster in an exclusive rotation that is paused after all hosts have switched to the new key.
fn switched_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    assert_eq!(
        std::mem::take(&mut cluster.b.requests),
        ["challenge", "key", "order"]
    );
    cluster
}

#[test]
fn a_rotation_for_selected_hosts_succeeds_despite_a_full_disk() {
    let mut cluster = Cluster::new();
    // A host reports a full disk only in replies to orders. Its new incarnation makes the leader repeat the
    // installation, as an order.
    cluster.b.disk = Disk::IsFull;
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive_plan(NEW), 10);
    cluster.a.receive_alive("b", 1, 2);
    cluster.c.disk = Disk::Works;
    cluster.run(300);
    cluster.command(Command::Finish, 300);
    cluster.assert_done();
}

#[test]
fn the_leader_distinguishes_unsupported_hosts_from_unreachable_ones() {
    let mut cluster = Cluster::new();
    cluster.b.ignores_requests = true;
    cluster.c.is_unreachable = true;
    cluster.start(exclusive_plan(NEW), 5);
    cluster.run(6000);
    let expected = doubts(&[("b", Doubt::Unable), ("c", Doubt::Silent)]);
    assert_eq!(cluster.expect_stopped().doubts, expected);
}

#[test]
fn a_rotation_for_selected_hosts_retries_a_refused_step_after_a_delay() {
    let mut cluster = Cluster::new();
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive_plan(NEW), 10);
    cluster.b.disk = Disk::Fails;
    cluster.c.disk = Disk::Works;
    cluster.b.saves.clear();
    cluster.b.requests.clear();
    cluster.run(2000);
    cluster.b.disk = Disk::Works;
    cluster.run(500);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    let (saves, requests) = (cluster.b.saves.len(), cluster.b.requests.len());
    assert!((3..=12).contains(&saves), "{saves}");
    assert_eq!(requests, saves, "it does not start again");
}

#[test]
fn a_host_that_has_the_key_is_not_sent_it_again_after_an_incarnation_change() {
    let mut cluster = switched_cluster();
    cluster.a.receive_alive("b", 1, 2);
    cluster.run(500);
    assert_eq!(cluster.b.requests, ["order"; 2]);
}

#[test]
fn no_host_repeats_earlier_steps_once_key_removal_has_begun() {
    let mut cluster = switched_cluster();
    cluster.b.is_unreachable = true;
    cluster.command(Command::Finish, 100);
    cluster.a.receive_dead("b", "c");
    cluster.run(4000);
    cluster.b.is_unreachable = false;
    cluster.a.receive_alive("b", 1, 2);
    cluster.run(1000);
    cluster.assert_done();
    assert_eq!(cluster.b.requests, ["order"]);
}

#[test]
fn a_lost_key_is_resent_unless_the_rotation_is_cancelled() {
    for is_cancelled in [false, true] {
        let mut cluster = switched_cluster();
        cluster.b.set_ring(ring(&[OLD]));
        // Run until the next lease renewal, which shows the leader that "b" has lost the key.
        for _ in 0..600 {
            if cluster.b.requests.is_empty() {
                cluster.run(10);
            }
        }
        if is_cancelled {
            cluster.command(Command::Cancel, 0);
        }
        cluster.run(1000);
        assert_eq!(cluster.b.keys().contains(&NEW), !is_cancelled);
    }
}

/// Gives "a" the new key as a held-back key, and starts its withdrawal.
fn withdraw(cluster: &mut Cluster) {
    cluster.a.set_ring(ring_with_held_back(NEW));
    let plan = Plan::Withdrawal {
        fingerprint: key(NEW).fingerprint().to_string(),
        is_forced: false,
    };
    cluster.start(plan, 10);
}

/// One member runs Serf, and the other holds back the key of another rotation.
#[test]
fn undoing_a_rotation_skips_members_without_its_key() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| response.message = "";
    cluster.c.set_ring(ring_with_held_back(OTHER));
    withdraw(&mut cluster);
    assert_eq!(*cluster.last_progress(), Progress::Done { members: 3 });
    assert_eq!(
        (cluster.a.keys(), cluster.c.keys()),
        (vec![OLD], vec![OLD, OTHER])
    );
}

#[test]
fn undoing_a_rotation_ignores_a_failed_member_only_if_forced() {
    for is_forced in [false, true] {
        let mut cluster = Cluster::new();
        cluster.a.set_ring(ring_with_held_back(NEW));
        cluster.a.receive_dead("b", "c");
        let fingerprint = key(NEW).fingerprint().to_string();
        cluster.start(
            Plan::Withdrawal {
                fingerprint,
                is_forced,
            },
            10,
        );
        assert_eq!(cluster.a.keys() == [OLD], is_forced);
    }
}

#[test]
fn a_note_for_the_hosts_above_the_size_limit_stops_the_rotation() {
    let mut cluster = switched_cluster();
    cluster.command(Command::Store(vec!["x".repeat(NOTE_MAX)]), 300);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    assert_eq!(cluster.b.requests, ["order"]);
    cluster.command(Command::Store(vec![String::new(), "x".repeat(NOTE_MAX + 1)]), 300);
    assert_matches!(cluster.expect_stopped().cause, Cause::Invalid(_));
}

#[test]
fn a_host_that_lost_the_new_key_still_switches_to_it() {
    let mut cluster = Cluster::new();
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive_plan(NEW), 10);
    cluster.b.set_ring(ring(&[OLD]));
    cluster.c.disk = Disk::Works;
    cluster.run(1000);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    assert_eq!(cluster.b.keys(), [NEW, OLD]);
}

#[test]
fn a_leader_reports_the_hosts_that_a_competing_rotation_took_over() {
    let mut cluster = switched_cluster();
    // "a" seems to have restarted, which ends its leases.
    cluster.b.receive_alive("a", 0, 2);
    cluster.c.receive_alive("a", 0, 2);
    let plan = Plan::Exclusive {
        key: key(OTHER),
        hosts: ["b".to_owned()].into(),
    };
    cluster.c.manager.push(Input::Start {
        id: rotation_id(2),
        plan,
        timeout: Duration::from_secs(10),
    });
    cluster.run(6000);
    let stop = cluster.expect_stopped();
    assert_eq!(stop.cause, Cause::Rival("c".to_owned()));
    assert_eq!(stop.doubts.get("b"), Some(&Doubt::Busy("c".to_owned())));
}

/// The timeout for steps, here 10 s, does not apply to that wait.
#[test]
fn a_paused_rotation_is_cancelled_after_a_minute_without_a_command() {
    let mut cluster = switched_cluster();
    cluster.run(59_000);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    cluster.run(2000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Cancelled);
}

/// The host has completed the rotation, or its operator has installed the key manually.
#[test]
fn undoing_a_rotation_stops_if_a_host_must_keep_the_key() {
    let mut locked = ring(&[OLD]);
    locked.hold_by_hand(key(NEW)).unwrap();
    for (keys, reason) in [
        (locked, "installed manually"),
        (ring(&[NEW]), "has completed that rotation"),
    ] {
        let mut cluster = Cluster::new();
        cluster.b.set_ring(keys);
        withdraw(&mut cluster);
        let stop = cluster.expect_stopped();
        assert!(stop.doubts["b"].to_string().contains(reason), "{stop:?}");
        assert_eq!(cluster.a.keys(), [OLD, NEW]);
    }
}

#[test]
fn an_exclusive_rotation_does_not_wait_for_a_member_that_just_left() {
    let mut cluster = Cluster::new();
    cluster.a.receive_dead("b", "b");
    let plan = Plan::Exclusive {
        key: key(NEW),
        hosts: ["c".to_owned()].into(),
    };
    cluster.start(plan, 10);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
}

#[test]
fn a_selected_hosts_leave_does_not_extend_the_timeout_of_an_exclusive_rotation() {
    let mut cluster = Cluster::new();
    cluster.a.receive_dead("b", "b");
    cluster.b.is_unreachable = true;
    cluster.start(exclusive_plan(NEW), 5);
    cluster.run(6000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Timeout);
}

#[test]
fn undoing_a_rotation_does_not_wait_for_a_member_that_just_left() {
    let mut cluster = Cluster::new();
    cluster.a.receive_dead("b", "b");
    withdraw(&mut cluster);
    assert_matches!(cluster.last_progress(), Progress::Done { members: 2, .. });
}

#[test]
fn forcibly_undoing_a_rotation_removes_the_key_from_a_leaving_leader() {
    let mut cluster = Cluster::new();
    cluster.a.set_ring(ring_with_held_back(NEW));
    let id = crate::node::CommandId(1);
    cluster
        .a
        .node
        .handle_command(cluster.a.now, id, crate::serf::Command::Leave);
    let plan = Plan::Withdrawal {
        fingerprint: key(NEW).fingerprint().to_string(),
        is_forced: true,
    };
    cluster.start(plan, 10);
    assert_eq!(cluster.a.keys(), [OLD]);
}

#[test]
fn a_key_change_during_lease_release_does_not_fail_a_finished_rotation() {
    let mut cluster = Cluster::new();
    cluster.a.disk = Disk::Hangs;
    withdraw(&mut cluster);
    cluster.b.is_unreachable = true;
    cluster.a.disk = Disk::Works;
    cluster.run(300);
    assert_eq!(*cluster.last_progress(), Progress::Began(Stage::Withdraw));
    replace_leaders_key(&mut cluster);
    cluster.run(10);
    assert_matches!(
        cluster.last_progress(),
        Progress::Done { .. },
        "{:?}",
        cluster.last_progress()
    );
}
