//! Rotations whose key is held back: exclusive ones, stepwise ones, and their withdrawal.

use super::*;

/// An exclusive rotation whose hosts use the new key.
fn switched() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.start(exclusive(NEW), 10);
    assert_eq!(*cluster.last(), Progress::Switched);
    assert_eq!(
        std::mem::take(&mut cluster.b.requests),
        ["challenge", "key", "order"]
    );
    cluster
}

#[test]
fn an_exclusive_rotation_succeeds_despite_a_full_disk() {
    let mut cluster = Cluster::new();
    // A host reports a full disk in the answers to orders, and a repeated installation is one.
    cluster.b.disk = Disk::IsFull;
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive(NEW), 10);
    cluster.a.hear_alive("b", 1, 2);
    cluster.c.disk = Disk::Works;
    cluster.run(300);
    cluster.command(Command::Finish, 300);
    cluster.assert_done();
}

#[test]
fn a_host_that_cannot_take_part_is_told_from_a_silent_one() {
    let mut cluster = Cluster::new();
    (cluster.b.ignores_requests, cluster.c.is_silent) = (true, true);
    cluster.start(exclusive(NEW), 5);
    cluster.run(6000);
    let expected = doubts(&[("b", Doubt::Unable), ("c", Doubt::Silent)]);
    assert_eq!(cluster.stop().doubts, expected);
}

#[test]
fn refusals_may_be_forged_so_the_step_is_repeated_with_pauses() {
    let mut cluster = Cluster::new();
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive(NEW), 10);
    (cluster.b.disk, cluster.c.disk) = (Disk::Fails, Disk::Works);
    cluster.b.saves.clear();
    cluster.b.requests.clear();
    cluster.run(2000);
    cluster.b.disk = Disk::Works;
    cluster.run(500);
    assert_eq!(*cluster.last(), Progress::Switched);
    let (saves, requests) = (cluster.b.saves.len(), cluster.b.requests.len());
    assert!((3..=12).contains(&saves), "{saves}");
    assert_eq!(requests, saves, "it does not start again");
}

fn make_b_older(cluster: &mut Cluster) {
    let leader = cluster.a.manager.leader.as_mut().unwrap();
    leader.peers.get_mut("b").unwrap().is_current = false;
}

#[test]
fn after_a_refutation_a_host_proves_its_key_and_an_older_release_gets_it_again() {
    for (is_older, again) in [(false, &["order"; 2][..]), (true, &["challenge", "key", "order"])] {
        let mut cluster = switched();
        if is_older {
            make_b_older(&mut cluster);
        }
        cluster.a.hear_alive("b", 1, 2);
        cluster.run(500);
        assert_eq!(cluster.b.requests, again);
    }
}

#[test]
fn an_older_release_gets_no_renewals_and_its_confirmations_do_not_expire() {
    let mut cluster = switched();
    make_b_older(&mut cluster);
    cluster.run(20_000);
    assert_eq!(cluster.b.requests, [""; 0]);
}

#[test]
fn once_a_host_may_have_removed_its_old_keys_no_other_starts_again() {
    let mut cluster = switched();
    cluster.b.is_silent = true;
    cluster.command(Command::Finish, 100);
    cluster.a.hear_dead("b", "c");
    cluster.run(4000);
    cluster.b.is_silent = false;
    cluster.a.hear_alive("b", 1, 2);
    cluster.run(1000);
    cluster.assert_done();
    assert_eq!(cluster.b.requests, ["order"]);
}

#[test]
fn a_host_that_has_lost_the_key_gets_it_again_unless_the_rotation_is_cancelled() {
    for is_cancelled in [false, true] {
        let mut cluster = switched();
        cluster.b.set_ring(ring(&[OLD]));
        // The next renewal reveals the loss.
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

fn stepwise() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.start(Plan::Stepwise { key: key(NEW) }, 10);
    cluster
}

/// Takes a step on these hosts. Returns the reports that follow within this number of milliseconds.
fn step(cluster: &mut Cluster, step: Step, hosts: &[&str], millis: u64) -> Vec<Progress> {
    let members = hosts.iter().map(ToString::to_string).collect();
    cluster.command(Command::Step { step, members }, millis);
    cluster
        .a
        .progress
        .drain(..)
        .map(|(_, progress)| progress)
        .collect()
}

#[test]
fn a_stepwise_rotation_is_done_when_the_leader_has_removed_its_old_keys() {
    let (mut cluster, all) = (stepwise(), &["a", "b", "c"][..]);
    for (next, hosts) in [(Step::Install, all), (Step::Use, all), (Step::Remove, &["b"])] {
        let reports = step(&mut cluster, next, hosts, 300);
        assert_eq!(reports, [Progress::Stepped(Doubts::new())], "{next:?}");
    }
    // The leader waits for its turn, so it has not confirmed the step either.
    cluster.c.is_silent = true;
    let silent = doubts(&[("a", Doubt::Silent), ("c", Doubt::Silent)]);
    let reports = step(&mut cluster, Step::Remove, &["a", "c"], 5000);
    assert_eq!(reports, [Progress::Stepped(silent)]);
    cluster.c.is_silent = false;
    let members = ["a", "c"].map(str::to_owned).into();
    let step = Step::Remove;
    cluster.command(Command::Step { step, members }, 300);
    cluster.assert_done();
}

#[test]
fn a_step_concerns_only_the_hosts_that_it_names() {
    let mut cluster = stepwise();
    step(&mut cluster, Step::Install, &["a", "b", "c"], 300);
    cluster.a.hear_dead("b", "c");
    cluster.run(300);
    let reports = step(&mut cluster, Step::Use, &["c"], 300);
    assert_eq!(reports, [Progress::Stepped(Doubts::new())]);
}

#[test]
fn a_repeated_installation_step_sends_the_key_at_once() {
    let mut cluster = stepwise();
    for _ in 0..2 {
        cluster.b.set_ring(ring(&[OLD]));
        step(&mut cluster, Step::Install, &["a", "b"], 300);
    }
    assert_eq!(cluster.b.requests, ["challenge", "key", "challenge", "key"]);
}

/// Withdraws the new key, which "a" holds back.
fn withdraw(cluster: &mut Cluster) {
    cluster.a.set_ring(holding(NEW));
    let plan = Plan::Withdrawal {
        fingerprint: key(NEW).fingerprint().to_string(),
        is_forced: false,
    };
    cluster.start(plan, 10);
}

#[test]
fn a_withdrawal_passes_over_serf_and_over_hosts_that_hold_another_key() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| response.message = "";
    cluster.c.set_ring(holding(OTHER));
    withdraw(&mut cluster);
    let (members, older) = (3, ["b".to_owned()].into());
    assert_eq!(*cluster.last(), Progress::Done { members, older });
    assert_eq!(
        (cluster.a.keys(), cluster.c.keys()),
        (vec![OLD], vec![OLD, OTHER])
    );
}

#[test]
fn a_withdrawal_stops_at_an_older_release_that_holds_a_key_back() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| (response.message, response.primary_key) = ("", "");
    withdraw(&mut cluster);
    assert_eq!(cluster.stop().cause, Cause::Refused);
    assert_eq!(cluster.a.keys(), [OLD, NEW]);
}

#[test]
fn only_a_forced_withdrawal_goes_on_without_a_failed_member() {
    for is_forced in [false, true] {
        let mut cluster = Cluster::new();
        cluster.a.set_ring(holding(NEW));
        cluster.a.hear_dead("b", "c");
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
fn a_note_beyond_the_size_limit_stops_the_rotation() {
    let mut cluster = switched();
    cluster.command(Command::Store(vec!["x".repeat(NOTE_MAX)]), 300);
    assert_eq!(*cluster.last(), Progress::Switched);
    assert_eq!(cluster.b.requests, ["order"]);
    cluster.command(Command::Store(vec![String::new(), "x".repeat(NOTE_MAX + 1)]), 300);
    assert!(matches!(cluster.stop().cause, Cause::Invalid(_)));
}

#[test]
fn a_host_that_gets_a_lost_key_again_still_has_to_switch_to_it() {
    let mut cluster = Cluster::new();
    cluster.c.disk = Disk::Hangs;
    cluster.start(exclusive(NEW), 10);
    cluster.b.set_ring(ring(&[OLD]));
    cluster.c.disk = Disk::Works;
    cluster.run(1000);
    assert_eq!(*cluster.last(), Progress::Switched);
    assert_eq!(cluster.b.keys(), [NEW, OLD]);
}

#[test]
fn a_leader_stops_and_names_the_hosts_that_another_rotation_has_taken_over() {
    let mut cluster = switched();
    // "a" seems to have restarted, which ends its leases.
    cluster.b.hear_alive("a", 0, 2);
    cluster.c.hear_alive("a", 0, 2);
    let plan = Plan::Exclusive {
        key: key(OTHER),
        hosts: ["b".to_owned()].into(),
    };
    cluster.c.manager.push(Input::Start {
        id: id(2),
        plan,
        timeout: Duration::from_secs(10),
    });
    cluster.run(6000);
    let stop = cluster.stop();
    assert_eq!(stop.cause, Cause::Rival("c".to_owned()));
    assert_eq!(stop.doubts.get("b"), Some(&Doubt::Busy("c".to_owned())));
}

#[test]
fn a_stepwise_rotation_waits_a_minute_for_its_first_step_whatever_its_timeout() {
    let mut cluster = stepwise();
    cluster.run(59_000);
    assert_eq!(cluster.a.progress, []);
    cluster.run(2000);
    assert_eq!(cluster.stop().cause, Cause::Cancelled);
}

#[test]
fn a_step_reports_only_its_own_hosts_and_the_end_counts_those_of_all_steps() {
    let mut cluster = stepwise();
    step(&mut cluster, Step::Install, &["a", "b", "c"], 300);
    cluster.b.is_silent = true;
    let missing = doubts(&[("b", Doubt::Silent), ("typo", Doubt::Absent(None))]);
    assert_eq!(
        step(&mut cluster, Step::Use, &["b", "typo"], 3500),
        [Progress::Stepped(missing)]
    );
    assert_eq!(
        step(&mut cluster, Step::Use, &["a"], 300),
        [Progress::Stepped(Doubts::new())]
    );
    let reports = step(&mut cluster, Step::Remove, &["a"], 2000);
    assert!(
        matches!(reports[..], [_, Progress::Done { members: 4, .. }]),
        "{reports:?}"
    );
}

#[test]
fn a_step_that_has_timed_out_is_not_taken_later() {
    let mut cluster = stepwise();
    // The leader installs first, so its slow disk delays the request to "b" until just before the timeout.
    cluster.a.disk = Disk::Hangs;
    cluster.b.is_silent = true;
    step(&mut cluster, Step::Install, &["a", "b"], 2900);
    cluster.a.disk = Disk::Works;
    run_until(&mut cluster, |cluster| !cluster.a.progress.is_empty());
    cluster.b.is_silent = false;
    cluster.run(3000);
    assert_eq!(cluster.b.requests, [""; 0]);
}

#[test]
fn a_withdrawal_stops_at_a_host_that_keeps_the_key() {
    let mut locked = ring(&[OLD]);
    locked.hold_by_hand(key(NEW)).unwrap();
    for (keys, reason) in [
        (locked, "installed manually"),
        (ring(&[NEW]), "has completed that rotation"),
    ] {
        let mut cluster = Cluster::new();
        cluster.b.set_ring(keys);
        withdraw(&mut cluster);
        let stop = cluster.stop();
        assert!(stop.doubts["b"].to_string().contains(reason), "{stop:?}");
        assert_eq!(cluster.a.keys(), [OLD, NEW]);
    }
}

#[test]
fn a_withdrawal_does_not_wait_for_a_member_that_has_just_left() {
    let mut cluster = Cluster::new();
    cluster.a.hear_dead("b", "b");
    withdraw(&mut cluster);
    assert!(matches!(cluster.last(), Progress::Done { members: 2, .. }));
}

#[test]
fn a_forced_withdrawal_includes_a_leader_that_has_begun_to_leave() {
    let mut cluster = Cluster::new();
    cluster.a.set_ring(holding(NEW));
    let leave = crate::node::Input::Command {
        id: crate::node::CommandId(1),
        command: crate::serf::Command::Leave,
    };
    cluster.a.node.handle(cluster.a.now, leave);
    let plan = Plan::Withdrawal {
        fingerprint: key(NEW).fingerprint().to_string(),
        is_forced: true,
    };
    cluster.start(plan, 10);
    assert_eq!(cluster.a.keys(), [OLD]);
}

#[test]
fn a_key_change_while_the_leases_are_released_does_not_turn_a_success_into_a_failure() {
    let mut cluster = Cluster::new();
    cluster.a.disk = Disk::Hangs;
    withdraw(&mut cluster);
    cluster.b.is_silent = true;
    cluster.a.disk = Disk::Works;
    cluster.run(300);
    assert_eq!(*cluster.last(), Progress::Began(Stage::Withdraw));
    replace_leaders_key(&mut cluster);
    cluster.run(10);
    assert!(
        matches!(cluster.last(), Progress::Done { .. }),
        "{:?}",
        cluster.last()
    );
}
