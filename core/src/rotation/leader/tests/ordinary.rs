//! Tests of ordinary rotations, which use Serf's key queries.

use std::assert_matches;

use super::*;
use crate::node::CommandId;
use crate::serf::{self, QueryUpdateKind};

/// A cluster whose rotation is paused after listing the members' keys. `seconds` is the step timeout.
fn surveyed_cluster(seconds: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.start(ordinary_plan(), seconds);
    assert_matches!(cluster.last_progress(), Progress::Surveyed(_));
    cluster
}

/// A cluster whose members have switched to the new key, and still have `old`. `seconds` is the step timeout.
fn switched_cluster(old: &[u8], seconds: u64) -> Cluster {
    let mut cluster = Cluster::new();
    for host in cluster.hosts() {
        host.set_ring(ring(old));
    }
    cluster.start(ordinary_plan(), seconds);
    cluster.command(switch_command(old), 300);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
    cluster
}

/// A cluster whose members have installed the new key, just before the leader asks them to use it.
fn cluster_with_key_installed(command: Command, seconds: u64) -> Cluster {
    let mut cluster = surveyed_cluster(seconds);
    cluster.command(command, 10);
    cluster.run(10);
    assert_eq!([cluster.b.keys(), cluster.c.keys()], [[OLD, NEW]; 2]);
    cluster
}

#[test]
fn a_successful_rotation_sends_each_request_once_per_member() {
    let mut cluster = switched_cluster(&[OLD, OTHER], 10);
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
    let requests = ["list", "install", "use", "list", "remove", "last remove"];
    assert_eq!(cluster.b.requests, requests);
}

/// It is also the last to remove the old key.
#[test]
fn the_leader_installs_the_new_key_first_and_switches_to_it_last() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.command(Command::Finish, 1000);
    let (leader, member) = (&cluster.a.saves, &cluster.b.saves);
    assert!(leader[0] < member[0] && leader[1] > member[1] && leader[2] > member[2]);
    assert!(member[2].since(leader[1]) >= DRAIN_TIME, "packets are in flight");
}

#[test]
fn a_paused_rotation_releases_its_leases_after_a_minute() {
    let mut cluster = surveyed_cluster(10);
    cluster.run(58_000);
    assert_matches!(cluster.last_progress(), Progress::Surveyed(_));
    assert_eq!(cluster.b.requests, ["list"; 12]);
    cluster.run(3000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Cancelled);
    assert_eq!(cluster.b.requests.last().unwrap(), "last list");
}

#[test]
fn a_cancelled_rotation_releases_its_leases() {
    let mut cluster = surveyed_cluster(10);
    cluster.command(Command::Cancel, 100);
    assert_eq!(cluster.b.requests, ["list", "last list"]);
}

#[test]
fn a_leader_repeats_all_steps_after_its_leases_have_expired() {
    let mut cluster = switched_cluster(&[OLD], 10);
    for host in cluster.hosts() {
        host.now += crate::rotation::LEASE;
    }
    cluster.b.requests.clear();
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
    assert_eq!(
        cluster.b.requests,
        ["list", "install", "use", "list", "last remove"]
    );
}

#[test]
fn a_leader_whose_own_keyring_blocks_the_rotation_sends_no_requests() {
    let mut cluster = Cluster::new();
    cluster.run(10_000);
    cluster.a.set_ring(ring_with_held_back(OTHER));
    cluster.start(ordinary_plan(), 10);
    assert_eq!(cluster.expect_stopped().cause, Cause::Refused);
    assert_eq!(cluster.b.requests, [""; 0]);
}

#[test]
fn a_refusal_stops_the_rotation_once_slower_members_have_answered() {
    let mut cluster = surveyed_cluster(10);
    cluster.b.disk = Disk::Fails;
    cluster.c.disk = Disk::Hangs;
    cluster.command(switch_command(&[OLD]), 1000);
    cluster.c.disk = Disk::Works;
    cluster.run(300);
    let stop = cluster.expect_stopped();
    assert_eq!((&stop.cause, stop.holders), (&Cause::Refused, 2));
    assert!(stop.doubts.keys().eq(["b"]), "{stop:?}");
    assert_eq!((stop.primary, cluster.b.saves.len()), (Primary::Unchanged, 2));
}

#[test]
fn an_unresponsive_member_is_reported_when_the_rotation_times_out() {
    // A step timeout of 1 s is shorter than the timeout of a request; one of 10 s allows three requests.
    for (seconds, is_silent) in [(1, true), (10, true), (10, false)] {
        let mut cluster = Cluster::new();
        cluster.b.is_unreachable = is_silent;
        cluster.b.ignores_requests = true;
        cluster.start(ordinary_plan(), seconds);
        cluster.run(seconds * 1000 + 1500);
        let stop = cluster.expect_stopped();
        assert_eq!(stop.cause, Cause::Timeout);
        assert_eq!(stop.doubts, doubts(&[("b", Doubt::Silent)]));
    }
}

#[test]
fn a_stopped_rotation_tries_to_release_the_lease_of_an_unresponsive_member() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    cluster.start(ordinary_plan(), 4);
    cluster.run(4200);
    assert_matches!(cluster.last_progress(), Progress::Waiting(_));
    cluster.b.is_unreachable = false;
    cluster.run(1000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Timeout);
    assert_eq!(cluster.b.requests, ["last list"]);
}

/// The member is reported only once.
#[test]
fn a_failed_member_blocks_the_removal_of_the_old_key() {
    let mut cluster = switched_cluster(&[OLD], 5);
    cluster.a.receive_dead("b", "c");
    cluster.a.progress.clear();
    cluster.command(Command::Finish, 2000);

    // "b" is alive again, but has not confirmed any task yet.
    cluster.a.receive_alive("b", 1, 2);
    cluster.b.is_unreachable = true;
    cluster.run(1000);

    let failed = doubts(&[("b", Doubt::Absent(Some(MemberStatus::Failed)))]);
    let waits = cluster
        .a
        .progress
        .iter()
        .filter_map(|(_, progress)| match progress {
            Progress::Waiting(doubts) => Some(doubts),
            _ => None,
        });
    assert_eq!(waits.collect::<Vec<_>>(), [&failed]);
    assert!(cluster.c.keys().contains(&OLD));
}

#[test]
fn members_revert_to_the_old_key_while_one_is_unreachable() {
    for has_failed in [true, false] {
        let mut cluster = cluster_with_key_installed(switch_command(&[OLD]), 20);
        cluster.b.is_unreachable = true;
        cluster.run(100);
        assert_eq!(cluster.c.keys(), [NEW, OLD]);
        if has_failed {
            cluster.a.receive_dead("b", "c");
        }
        cluster.run(if has_failed { 500 } else { 3500 });
        assert_eq!(cluster.c.keys(), [OLD, NEW], "{has_failed}");
        cluster.b.is_unreachable = false;
        cluster.a.receive_alive("b", 1, 2);
        cluster.run(1500);
        assert_eq!(*cluster.last_progress(), Progress::Switched, "{has_failed}");
    }
}

#[test]
fn a_timeout_reverts_the_primary_key_if_there_is_a_fallback() {
    let without_fallback = Command::Switch {
        new: key(NEW),
        old: vec![key(OLD)],
        fallback: None,
    };
    for (command, is_cancelled, primary, keys) in [
        (switch_command(&[OLD]), false, Primary::Restored, [OLD, NEW]),
        (switch_command(&[OLD]), true, Primary::Mixed, [NEW, OLD]),
        (without_fallback, false, Primary::Mixed, [NEW, OLD]),
    ] {
        let mut cluster = cluster_with_key_installed(command, 1);

        cluster.b.is_unreachable = true;
        cluster.run(100);
        if is_cancelled {
            cluster.command(Command::Cancel, 0);
        }
        cluster.run(6000);

        assert_eq!(
            (cluster.expect_stopped().primary, cluster.c.keys()),
            (primary, keys.into())
        );
        let asked = cluster.c.requests.iter().filter(|request| *request == "use");
        assert_eq!(asked.count(), if primary == Primary::Restored { 2 } else { 1 });
    }
}

/// The rollback is not retried.
#[test]
fn a_failed_rollback_is_reported_as_mixed_primary_keys() {
    let mut cluster = cluster_with_key_installed(switch_command(&[OLD]), 5);
    cluster.run(10);
    cluster.c.disk = Disk::Fails;
    cluster.c.saves = Vec::new();
    cluster.a.receive_dead("b", "c");
    cluster.run(6000);
    assert_eq!(
        (cluster.expect_stopped().primary, cluster.c.saves.len()),
        (Primary::Mixed, 1)
    );
}

#[test]
fn a_timeout_during_key_removal_releases_leases_without_a_rollback() {
    let mut cluster = switched_cluster(&[OLD, OTHER], 2);
    cluster.b.is_unreachable = true;
    cluster.c.requests.clear();
    cluster.command(Command::Finish, 8000);
    assert_eq!(cluster.expect_stopped().primary, Primary::New);
    assert_eq!(cluster.c.requests, ["remove", "last list"]);
}

#[test]
fn a_lost_request_is_repeated_without_the_earlier_steps() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.b.is_unreachable = true;
    cluster.b.requests.clear();
    cluster.command(Command::Finish, 4000);
    cluster.b.is_unreachable = false;
    cluster.run(3000);
    cluster.assert_done();
    assert_eq!(cluster.b.requests, ["last remove"]);
}

#[test]
fn a_member_that_fails_after_its_last_step_does_not_block_the_rotation() {
    let mut cluster = switched_cluster(&[OLD], 20);
    cluster.b.is_unreachable = true;
    cluster.c.requests.clear();
    cluster.command(Command::Finish, 7000);
    cluster.a.receive_dead("c", "b");
    cluster.b.is_unreachable = false;
    cluster.run(3000);
    cluster.assert_done();
    assert_eq!(cluster.c.requests, ["last remove"]);
}

#[test]
fn the_new_key_is_reinstalled_on_a_member_that_lost_it() {
    // Without a new incarnation, the leader notices the loss when "b" refuses to remove its primary key.
    for has_restarted in [true, false] {
        let mut cluster = switched_cluster(&[OLD], 10);
        cluster.b.set_ring(ring(&[OLD]));
        if has_restarted {
            cluster.a.receive_alive("b", 1, 2);
        }
        cluster.command(Command::Finish, 1500);
        cluster.assert_done();
    }
}

#[test]
fn a_key_list_that_contradicts_earlier_confirmations_stops_the_rotation() {
    type Edit = fn(&mut crate::wire::KeyResponse<'_>);
    let refused = |reason: &str| {
        (
            Cause::Refused,
            doubts(&[("b", Doubt::Refused(reason.to_owned()))]),
        )
    };
    let table: [(Edit, _); 3] = [
        (|list| list.keys.clear(), refused("has lost the new key")),
        (
            |list| list.primary_key = "other",
            refused("does not encrypt with the new key"),
        ),
        (
            |list| list.keys.push("unknown"),
            (Cause::Rival(String::new()), Doubts::new()),
        ),
    ];

    for (edit, expected) in table {
        let mut cluster = surveyed_cluster(10);
        cluster.b.edit_response = edit;
        cluster.command(switch_command(&[OLD]), 1000);
        let stop = cluster.expect_stopped().clone();
        assert_eq!((stop.cause, stop.doubts), expected);
    }
}

#[test]
fn a_serf_member_that_reports_no_primary_key_completes_the_rotation() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| (response.message, response.primary_key) = ("", "");
    cluster.start(ordinary_plan(), 10);
    cluster.command(switch_command(&[OLD]), 300);
    cluster.command(Command::Finish, 1000);
    assert_eq!(*cluster.last_progress(), Progress::Done { members: 3 });
}

#[test]
fn a_full_disk_stops_a_rotation_before_any_member_uses_the_new_key() {
    let mut cluster = surveyed_cluster(3);
    cluster.b.disk = Disk::IsFull;
    cluster.command(switch_command(&[OLD]), 4000);
    assert_eq!(cluster.expect_stopped().doubts, doubts(&[("b", Doubt::Unsaved)]));
    assert_eq!(cluster.c.keys(), [OLD, NEW]);
}

#[test]
fn no_old_key_is_removed_while_a_member_cannot_store_the_switch() {
    for recovers in [false, true] {
        let mut cluster = cluster_with_key_installed(switch_command(&[OLD]), 3);
        cluster.b.disk = Disk::IsFull;
        cluster.run(1000);
        if recovers {
            cluster.b.disk = Disk::Works;
        }
        cluster.run(3000);

        if recovers {
            assert_eq!(*cluster.last_progress(), Progress::Switched);
        } else {
            assert_eq!(cluster.expect_stopped().doubts, doubts(&[("b", Doubt::Unsaved)]));
            assert_eq!(cluster.c.keys(), [OLD, NEW]);
        }
    }
}

#[test]
fn a_member_that_stays_off_stops_only_a_rotation_that_changes_the_primary_key() {
    for (keys, is_stopped) in [(&[OLD][..], true), (&[NEW, OLD], false)] {
        let mut cluster = Cluster::new();
        for host in cluster.hosts() {
            host.set_ring(ring(keys));
        }
        cluster.a.receive_dead("b", "b");
        cluster.start(Plan::ordinary(), 3);
        cluster.run(120_000);
        cluster.command(switch_command(&[OLD]), 300);

        if is_stopped {
            let stop = cluster.expect_stopped();
            assert_eq!(stop.cause, Cause::MembersLeft);
            assert_eq!(
                stop.doubts,
                doubts(&[("b", Doubt::Absent(Some(MemberStatus::Left)))])
            );
            assert_eq!(cluster.c.keys(), [OLD]);
        } else {
            assert_eq!(*cluster.last_progress(), Progress::Switched);
        }
    }
}

#[test]
fn a_member_that_leaves_during_the_switch_and_stays_off_stops_the_rotation_with_the_old_key() {
    let mut cluster = Cluster::new();
    cluster.start(Plan::ordinary(), 10);
    cluster.command(switch_command(&[OLD]), 0);
    run_until(&mut cluster, |cluster| cluster.b.keys() == [OLD, NEW]);
    cluster.b.is_unreachable = true;
    run_until(&mut cluster, |cluster| cluster.c.keys() == [NEW, OLD]);
    cluster.a.receive_dead("b", "b");
    cluster.run(121_000);

    assert_eq!(cluster.expect_stopped().cause, Cause::MembersLeft);
    assert_eq!([cluster.a.keys(), cluster.c.keys()], [[OLD, NEW]; 2]);
}

#[test]
fn only_a_leave_in_the_first_minute_delays_a_rotation_with_a_short_timeout() {
    for (pause, waits) in [(0, true), (25_000, true), (31_000, false)] {
        let mut cluster = surveyed_cluster(5);
        cluster.run(pause);
        cluster.command(switch_command(&[OLD]), 300 + pause);
        cluster.a.receive_dead("b", "b");
        cluster.command(Command::Finish, 4000);
        assert_eq!(cluster.c.keys().contains(&OLD), waits, "{pause}");
        cluster.run(3000);
        assert_matches!(
            cluster.last_progress(),
            Progress::Done { members: 2, .. },
            "{pause}"
        );
    }
}

/// In a large cluster with packet loss, some renewal has always just failed.
#[test]
fn a_lost_lease_renewal_does_not_end_the_wait_for_a_restarting_member() {
    let mut cluster = Cluster::new();
    cluster.a.receive_dead("b", "b");
    cluster.start(Plan::ordinary(), 2);
    cluster.c.is_unreachable = true;
    cluster.run(13_000);

    let leader = cluster.a.manager.leader.expect("the rotation is running");
    assert!(leader.peers["c"].is_unreachable() && !leader.is_ending());
}

#[test]
fn a_member_leave_does_not_time_out_a_paused_rotation() {
    let mut cluster = surveyed_cluster(2);
    cluster.a.receive_dead("b", "b");
    cluster.run(10_000);
    cluster.command(switch_command(&[OLD]), 300);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
}

#[test]
fn a_leader_that_is_leaving_still_completes_its_rotation() {
    let mut cluster = switched_cluster(&[OLD], 10);
    let (id, command) = (CommandId(1), serf::Command::Leave);
    let leader = &mut cluster.a;
    leader.node.handle_command(leader.now, id, command);
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
}

fn reports(cluster: &Cluster) -> Vec<Progress> {
    cluster
        .a
        .progress
        .iter()
        .map(|(_, progress)| progress.clone())
        .collect()
}

fn last_request_is(host: &Host, request: &str) -> bool {
    host.requests.last().is_some_and(|last| last == request)
}

/// Each stage is still reported exactly once.
#[test]
fn out_of_order_rotation_commands_are_ignored() {
    let mut cluster = surveyed_cluster(10);
    cluster.a.progress.clear();

    cluster.command(Command::Finish, 300);
    cluster.command(switch_command(&[OLD]), 0);
    cluster.command(Command::Finish, 1000);
    let other_switch = Command::Switch {
        new: key(OTHER),
        old: Vec::new(),
        fallback: None,
    };
    cluster.command(other_switch, 300);

    let expected = [
        Progress::Began(Stage::Install),
        Progress::Began(Stage::Use),
        Progress::Switched,
    ];
    assert_eq!(reports(&cluster), expected);
    assert_eq!(cluster.b.keys(), [NEW, OLD]);

    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
}

#[test]
fn the_key_list_report_keeps_warnings_but_omits_internal_status_lines() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| response.message = "truncated key list";
    cluster.start(ordinary_plan(), 10);
    let Progress::Surveyed(report) = cluster.last_progress() else {
        panic!("{:?}", cluster.last_progress());
    };
    assert_eq!(
        report.messages,
        [("b".to_owned(), "truncated key list".to_owned())].into()
    );
}

#[test]
fn a_failed_key_response_without_a_message_counts_as_a_refusal() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| {
        response.result = false;
        response.message = "";
    };
    cluster.start(ordinary_plan(), 10);
    assert_eq!(
        cluster.expect_stopped().doubts,
        doubts(&[("b", Doubt::Refused("refused".to_owned()))])
    );
}

#[test]
fn only_a_response_from_the_queried_member_confirms_a_rotation_step() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    cluster.start(ordinary_plan(), 10);

    cluster.a.with_manager(|manager, cx| {
        let leader = manager.leader.as_mut().unwrap();
        let Some(&RequestId::Query(query)) = leader.in_flight.keys().next() else {
            panic!("no request is open");
        };
        let forged = QueryUpdateKind::Response {
            from: "c".to_owned(),
            payload: leader.peers["c"].survey_response.0.to_vec(),
        };
        leader.handle_query_update(cx, query, forged);
        leader.handle_query_update(cx, query, QueryUpdateKind::Ack { from: "b".to_owned() });
    });
    cluster.run(3000);

    assert_eq!(
        *cluster.last_progress(),
        Progress::Waiting(doubts(&[("b", Doubt::Silent)]))
    );
}

#[test]
fn a_failed_member_that_blocks_a_rotation_stage_is_reported_after_a_delay() {
    let mut cluster = Cluster::new();
    cluster.a.receive_dead("b", "c");
    cluster.start(ordinary_plan(), 10);
    assert_eq!(reports(&cluster), [Progress::Began(Stage::Survey)]);
    cluster.run(500);
    let waiting = Progress::Waiting(doubts(&[("b", Doubt::Absent(Some(MemberStatus::Failed)))]));
    assert_eq!(*cluster.last_progress(), waiting);

    cluster.a.receive_alive("b", 1, 2);
    cluster.run(300);
    cluster.command(switch_command(&[OLD]), 10);
    cluster.a.receive_dead("b", "c");
    cluster.run(1000);
    assert_eq!(*cluster.last_progress(), waiting);
}

#[test]
fn a_cancelled_rotation_reports_failed_members_but_not_slow_ones() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    cluster.a.receive_dead("c", "b");
    cluster.start(ordinary_plan(), 10);
    cluster.command(Command::Cancel, 1500);
    let expected = Stop {
        cause: Cause::Cancelled,
        stage: Some(Stage::Survey),
        doubts: doubts(&[("c", Doubt::Absent(Some(MemberStatus::Failed)))]),
        members: 2,
        holders: 0,
        primary: Primary::Unchanged,
    };
    assert_eq!(*cluster.expect_stopped(), expected);
}

#[test]
fn a_late_cancellation_does_not_hide_why_a_rotation_has_stopped() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    cluster.start(ordinary_plan(), 1);
    cluster.run(1000);
    cluster.command(Command::Cancel, 2000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Timeout);
}

#[test]
fn the_timeout_restarts_at_each_step_of_a_rotation() {
    let mut cluster = surveyed_cluster(3);
    cluster.b.disk = Disk::Hangs;
    cluster.command(switch_command(&[OLD]), 2000);
    cluster.b.disk = Disk::Works;
    cluster.c.disk = Disk::Hangs;
    cluster.run(2000);
    cluster.c.disk = Disk::Works;
    cluster.run(300);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
}

#[test]
fn a_flapping_member_does_not_extend_the_rotation_timeout() {
    let mut cluster = cluster_with_key_installed(switch_command(&[OLD]), 20);
    cluster.b.is_unreachable = true;
    cluster.run(15_000);
    cluster.b.is_unreachable = false;
    cluster.b.requests.clear();
    run_until(&mut cluster, |cluster| last_request_is(&cluster.b, "install"));
    cluster.b.is_unreachable = true;
    cluster.run(12_000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Timeout);
}

#[test]
fn after_a_rollback_only_the_unreachable_member_installs_the_new_key_again() {
    for disk in [Disk::Works, Disk::Fails] {
        let mut cluster = cluster_with_key_installed(switch_command(&[OLD]), 20);

        cluster.b.is_unreachable = true;
        cluster.run(100);
        cluster.c.disk = disk;
        cluster.run(3500);
        cluster.c.disk = Disk::Works;
        cluster.b.is_unreachable = false;
        cluster.run(1200);

        assert_eq!(*cluster.last_progress(), Progress::Switched);
        assert_eq!(
            cluster.b.requests,
            ["list", "install", "list", "install", "use", "list"]
        );
        assert_eq!(
            cluster.c.requests,
            ["list", "install", "use", "use", "use", "list"],
            "{disk:?}"
        );
    }
}

/// The leases are released after the rollback.
#[test]
fn a_timeout_rolls_back_only_members_that_were_told_to_switch_keys() {
    let mut cluster = Cluster::new();
    cluster.a.set_ring(ring(&[OTHER, OLD]));
    cluster.start(ordinary_plan(), 1);
    cluster.command(switch_command(&[OLD, OTHER]), 20);
    cluster.b.is_unreachable = true;
    cluster.run(6000);
    assert_eq!(cluster.expect_stopped().primary, Primary::Restored);
    assert_eq!(cluster.a.keys(), [OTHER, OLD, NEW]);
    assert_eq!(cluster.c.requests, ["list", "install", "use", "use", "last list"]);
}

#[test]
fn key_removal_waits_until_a_restarted_member_reconfirms_the_new_key() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.b.is_unreachable = true;
    cluster.c.is_unreachable = true;
    cluster.command(Command::Finish, 1000);
    cluster.a.receive_dead("b", "other");
    cluster.a.receive_dead("c", "other");
    cluster.run(300);

    cluster.b.requests.clear();
    cluster.b.is_unreachable = false;
    cluster.c.is_unreachable = false;
    cluster.a.receive_alive("b", 1, 2);
    cluster.a.receive_alive("c", 2, 2);
    run_until(&mut cluster, |cluster| last_request_is(&cluster.b, "use"));
    cluster.b.is_unreachable = true;
    cluster.run(12_000);
    assert_eq!(cluster.c.keys(), [NEW, OLD]);
    assert_eq!(
        cluster.expect_stopped().primary,
        Primary::New,
        "a removal may have arrived earlier"
    );
}

#[test]
fn a_member_that_has_confirmed_the_last_step_is_not_reported_as_missing() {
    let mut cluster = switched_cluster(&[OLD], 20);
    cluster.b.is_unreachable = true;
    cluster.command(Command::Finish, 1000);
    cluster.a.receive_dead("c", "b");
    cluster.run(4000);
    assert_eq!(
        *cluster.last_progress(),
        Progress::Waiting(doubts(&[("b", Doubt::Silent)]))
    );
}

#[test]
fn a_rotation_cannot_be_preempted_once_all_members_use_the_new_key() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.b.manager.push(Input::Start {
        id: rotation_id(2),
        plan: exclusive_plan(OTHER),
        timeout: Duration::from_secs(1),
    });
    cluster.run(2000);
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
}

#[test]
fn a_member_that_restarts_between_two_requests_repeats_all_rotation_steps() {
    let mut cluster = surveyed_cluster(10);
    cluster.a.disk = Disk::Hangs;
    cluster.command(switch_command(&[OLD]), 100);
    cluster.a.receive_alive("b", 1, 2);
    cluster.a.disk = Disk::Works;
    cluster.run(500);
    assert_eq!(
        cluster.b.requests,
        ["list", "install", "list", "install", "use", "list"]
    );
}

#[test]
fn a_member_whose_response_reveals_a_restart_repeats_all_rotation_steps() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.b.manager = Manager::default();
    cluster.b.requests.clear();
    cluster.run(6000);
    assert_eq!(cluster.b.requests, ["list", "list", "install", "use", "list"]);
}

#[test]
fn a_stale_response_from_before_a_member_failed_confirms_no_step() {
    let mut cluster = surveyed_cluster(10);
    cluster.b.disk = Disk::Hangs;
    cluster.command(switch_command(&[OLD]), 100);
    cluster.a.receive_dead("b", "c");
    cluster.run(300);
    cluster.a.receive_alive("b", 1, 2);
    cluster.b.requests.clear();
    cluster.b.disk = Disk::Works;
    cluster.run(600);
    assert_eq!(cluster.b.requests, ["list", "install", "use", "list"]);
}

#[test]
fn an_unknown_key_installed_after_the_switch_does_not_stop_the_rotation() {
    let mut cluster = switched_cluster(&[OLD], 10);
    cluster.b.set_ring(ring(&[NEW, OLD, OTHER]));
    cluster.run(6000);
    assert_eq!(*cluster.last_progress(), Progress::Switched);
}

/// Its pending request is cancelled too.
#[test]
fn a_member_on_the_skip_list_leaves_the_rotation_when_it_fails() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    let plan = Plan::Ordinary {
        skip: ["b".to_owned()].into(),
        rejoin_wait: Duration::ZERO,
        skip_left: false,
    };
    cluster.start(plan, 10);
    cluster.a.receive_dead("b", "c");
    cluster.run(300);
    assert_matches!(cluster.last_progress(), Progress::Surveyed(report) if report.nodes == 2);
    assert!(cluster.a.manager.leader.unwrap().in_flight.is_empty());
}

#[test]
fn the_longest_rejoin_wait_does_not_overflow() {
    assert_eq!(crate::rotation::rejoin_wait_cutoff(Duration::MAX), Duration::MAX);
}
