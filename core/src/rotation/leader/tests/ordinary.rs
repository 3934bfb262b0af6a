//! Rotations by key queries.

use super::*;
use crate::node::{self, CommandId};
use crate::serf::{self, MemberStatus};

/// A rotation with this timeout in seconds that has finished its survey.
fn surveyed(seconds: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.start(ordinary(), seconds);
    assert!(matches!(cluster.last(), Progress::Surveyed(_)));
    cluster
}

/// A rotation with this timeout in seconds whose members use the new key, and still have these.
fn switched(old: &[u8], seconds: u64) -> Cluster {
    let mut cluster = Cluster::new();
    for host in cluster.hosts() {
        host.set_ring(ring(old));
    }
    cluster.start(ordinary(), seconds);
    cluster.command(switch(old), 300);
    assert_eq!(*cluster.last(), Progress::Switched);
    cluster
}

/// A rotation whose members have installed the new key, and are about to be told to use it.
fn installed(command: Command, seconds: u64) -> Cluster {
    let mut cluster = surveyed(seconds);
    cluster.command(command, 10);
    cluster.run(10);
    assert_eq!([cluster.b.keys(), cluster.c.keys()], [[OLD, NEW]; 2]);
    cluster
}

#[test]
fn each_member_gets_each_request_once_and_the_last_removal_ends_its_lease() {
    let mut cluster = switched(&[OLD, OTHER], 10);
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
    let requests = ["list", "install", "use", "list", "remove", "last remove"];
    assert_eq!(cluster.b.requests, requests);
}

#[test]
fn the_leader_installs_first_and_switches_and_removes_last() {
    let mut cluster = switched(&[OLD], 10);
    cluster.command(Command::Finish, 1000);
    let (leader, member) = (&cluster.a.saves, &cluster.b.saves);
    assert!(leader[0] < member[0] && leader[1] > member[1] && leader[2] > member[2]);
    assert!(member[2].since(leader[1]) >= DRAIN_TIME, "packets are in flight");
}

#[test]
fn a_paused_rotation_keeps_its_leases_for_a_minute_and_then_releases_them() {
    let mut cluster = surveyed(10);
    cluster.run(58_000);
    assert!(matches!(cluster.last(), Progress::Surveyed(_)));
    assert_eq!(cluster.b.requests, ["list"; 12]);
    cluster.run(3000);
    assert_eq!(cluster.stop().cause, Cause::Cancelled);
    assert_eq!(cluster.b.requests.last().unwrap(), "last list");
}

#[test]
fn a_rotation_that_is_cancelled_after_its_survey_releases_its_members() {
    let mut cluster = surveyed(10);
    cluster.command(Command::Cancel, 100);
    assert_eq!(cluster.b.requests, ["list", "last list"]);
}

#[test]
fn a_leader_that_was_suspended_beyond_its_leases_removes_no_key_on_old_confirmations() {
    let mut cluster = switched(&[OLD], 10);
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
fn a_leader_without_its_own_lease_disturbs_no_member() {
    let mut cluster = Cluster::new();
    cluster.run(10_000);
    cluster.a.set_ring(holding(OTHER));
    cluster.start(ordinary(), 10);
    assert_eq!(cluster.stop().cause, Cause::Refused);
    assert_eq!(cluster.b.requests, [""; 0]);
}

#[test]
fn a_refusal_stops_the_rotation_once_slower_members_have_answered() {
    let mut cluster = surveyed(10);
    (cluster.b.disk, cluster.c.disk) = (Disk::Fails, Disk::Hangs);
    cluster.command(switch(&[OLD]), 1000);
    cluster.c.disk = Disk::Works;
    cluster.run(300);
    let stop = cluster.stop();
    assert_eq!((&stop.cause, stop.holders), (&Cause::Refused, 2));
    assert!(stop.doubts.keys().eq(["b"]), "{stop:?}");
    assert_eq!((stop.primary, cluster.b.saves.len()), (Primary::Unchanged, 2));
}

#[test]
fn a_member_that_does_not_answer_is_named_and_waited_for_until_the_timeout() {
    // The first timeout is shorter than that of a request, and the second allows three requests.
    for (seconds, is_silent) in [(1, true), (10, true), (10, false)] {
        let mut cluster = Cluster::new();
        (cluster.b.is_silent, cluster.b.ignores_requests) = (is_silent, true);
        cluster.start(ordinary(), seconds);
        cluster.run(seconds * 1000 + 1500);
        let stop = cluster.stop();
        assert_eq!(stop.cause, Cause::Timeout);
        assert_eq!(stop.doubts, doubts(&[("b", Doubt::Silent)]));
    }
}

#[test]
fn a_stopped_rotation_ends_only_after_it_has_tried_to_release_a_silent_member() {
    let mut cluster = Cluster::new();
    cluster.b.is_silent = true;
    cluster.start(ordinary(), 4);
    cluster.run(4200);
    assert!(matches!(cluster.last(), Progress::Waiting(_)));
    cluster.b.is_silent = false;
    cluster.run(1000);
    assert_eq!(cluster.stop().cause, Cause::Timeout);
    assert_eq!(cluster.b.requests, ["last list"]);
}

#[test]
fn a_failed_member_is_reported_once_and_blocks_the_removal() {
    let mut cluster = switched(&[OLD], 5);
    cluster.a.hear_dead("b", "c");
    cluster.a.progress.clear();
    cluster.command(Command::Finish, 2000);
    // It is back, but has not confirmed anything yet.
    cluster.a.hear_alive("b", 1, 2);
    cluster.b.is_silent = true;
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
fn members_return_to_the_old_key_while_one_is_missing_and_go_on_when_it_is_back() {
    for has_failed in [true, false] {
        let mut cluster = installed(switch(&[OLD]), 20);
        cluster.b.is_silent = true;
        cluster.run(100);
        assert_eq!(cluster.c.keys(), [NEW, OLD]);
        if has_failed {
            cluster.a.hear_dead("b", "c");
        }
        cluster.run(if has_failed { 500 } else { 3500 });
        assert_eq!(cluster.c.keys(), [OLD, NEW], "{has_failed}");
        cluster.b.is_silent = false;
        cluster.a.hear_alive("b", 1, 2);
        cluster.run(1500);
        assert_eq!(*cluster.last(), Progress::Switched, "{has_failed}");
    }
}

#[test]
fn a_switch_is_undone_after_a_timeout_if_there_is_a_fallback() {
    let without_fallback = Command::Switch {
        new: key(NEW),
        old: vec![key(OLD)],
        fallback: None,
    };
    for (command, is_cancelled, primary, keys) in [
        (switch(&[OLD]), false, Primary::Restored, [OLD, NEW]),
        (switch(&[OLD]), true, Primary::Mixed, [NEW, OLD]),
        (without_fallback, false, Primary::Mixed, [NEW, OLD]),
    ] {
        let mut cluster = installed(command, 1);
        cluster.b.is_silent = true;
        cluster.run(100);
        if is_cancelled {
            cluster.command(Command::Cancel, 0);
        }
        cluster.run(6000);
        assert_eq!((cluster.stop().primary, cluster.c.keys()), (primary, keys.into()));
        let asked = cluster.c.requests.iter().filter(|request| *request == "use");
        assert_eq!(asked.count(), if primary == Primary::Restored { 2 } else { 1 });
    }
}

#[test]
fn a_member_that_cannot_return_to_the_old_key_is_asked_once_and_the_stop_says_so() {
    let mut cluster = installed(switch(&[OLD]), 5);
    cluster.run(10);
    (cluster.c.disk, cluster.c.saves) = (Disk::Fails, Vec::new());
    cluster.a.hear_dead("b", "c");
    cluster.run(6000);
    assert_eq!(
        (cluster.stop().primary, cluster.c.saves.len()),
        (Primary::Mixed, 1)
    );
}

#[test]
fn after_the_first_removal_no_member_returns_and_all_are_released() {
    let mut cluster = switched(&[OLD, OTHER], 2);
    cluster.b.is_silent = true;
    cluster.c.requests.clear();
    cluster.command(Command::Finish, 8000);
    assert_eq!(cluster.stop().primary, Primary::New);
    assert_eq!(cluster.c.requests, ["remove", "last list"]);
}

#[test]
fn a_lost_request_is_repeated_without_the_earlier_steps() {
    let mut cluster = switched(&[OLD], 10);
    cluster.b.is_silent = true;
    cluster.b.requests.clear();
    cluster.command(Command::Finish, 4000);
    cluster.b.is_silent = false;
    cluster.run(3000);
    cluster.assert_done();
    assert_eq!(cluster.b.requests, ["last remove"]);
}

#[test]
fn a_member_that_has_confirmed_the_last_step_is_left_alone_even_if_it_fails() {
    let mut cluster = switched(&[OLD], 20);
    cluster.b.is_silent = true;
    cluster.c.requests.clear();
    cluster.command(Command::Finish, 7000);
    cluster.a.hear_dead("c", "b");
    cluster.b.is_silent = false;
    cluster.run(3000);
    cluster.assert_done();
    assert_eq!(cluster.c.requests, ["last remove"]);
}

#[test]
fn a_member_that_has_lost_the_new_key_gets_it_again() {
    // Without a new incarnation, the loss shows in the refusal to remove the primary key.
    for has_restarted in [true, false] {
        let mut cluster = switched(&[OLD], 10);
        cluster.b.set_ring(ring(&[OLD]));
        if has_restarted {
            cluster.a.hear_alive("b", 1, 2);
        }
        cluster.command(Command::Finish, 1500);
        cluster.assert_done();
    }
}

#[test]
fn a_list_that_contradicts_a_confirmation_prevents_the_removal() {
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
        let mut cluster = surveyed(10);
        cluster.b.edit_response = edit;
        cluster.command(switch(&[OLD]), 1000);
        let stop = cluster.stop().clone();
        assert_eq!((stop.cause, stop.doubts), expected);
    }
}

#[test]
fn an_old_serf_that_names_no_primary_key_takes_part_and_is_reported_as_older() {
    let mut cluster = Cluster::new();
    cluster.b.edit_response = |response| (response.message, response.primary_key) = ("", "");
    cluster.start(ordinary(), 10);
    cluster.command(switch(&[OLD]), 300);
    cluster.command(Command::Finish, 1000);
    let (members, older) = (3, ["b".to_owned()].into());
    assert_eq!(*cluster.last(), Progress::Done { members, older });
}

#[test]
fn a_full_disk_stops_a_rotation_only_while_no_member_uses_the_new_key() {
    let mut cluster = surveyed(3);
    cluster.b.disk = Disk::IsFull;
    cluster.command(switch(&[OLD]), 4000);
    assert_eq!(cluster.stop().doubts, doubts(&[("b", Doubt::Unsaved)]));
    assert_eq!(cluster.c.keys(), [OLD, NEW]);

    let mut cluster = installed(switch(&[OLD]), 3);
    cluster.b.disk = Disk::IsFull;
    cluster.run(300);
    assert_eq!(*cluster.last(), Progress::Switched, "it has stored the key");

    let mut cluster = Cluster::new();
    cluster.b.disk = Disk::IsFull;
    cluster.c.set_ring(ring(&[NEW, OLD]));
    cluster.start(ordinary(), 3);
    cluster.command(switch(&[OLD]), 300);
    assert_eq!(*cluster.last(), Progress::Switched, "the rotation is resumed");
}

#[test]
fn a_member_that_leaves_is_waited_for_once_and_only_early_in_the_rotation() {
    for (pause, waits) in [(0, true), (31_000, false)] {
        let mut cluster = surveyed(5);
        cluster.run(pause);
        cluster.command(switch(&[OLD]), 300 + pause);
        cluster.a.hear_dead("b", "b");
        cluster.command(Command::Finish, 4000);
        assert_eq!(cluster.c.keys().contains(&OLD), waits, "{pause}");
        cluster.run(3000);
        assert!(
            matches!(cluster.last(), Progress::Done { members: 2, .. }),
            "{pause}"
        );
    }
}

#[test]
fn a_member_that_leaves_does_not_shorten_a_pause() {
    let mut cluster = surveyed(2);
    cluster.a.hear_dead("b", "b");
    cluster.run(10_000);
    cluster.command(switch(&[OLD]), 300);
    assert_eq!(*cluster.last(), Progress::Switched);
}

#[test]
fn a_leader_that_has_begun_to_leave_does_not_wait_for_itself() {
    let mut cluster = switched(&[OLD], 10);
    let (id, command) = (CommandId(1), serf::Command::Leave);
    let leader = &mut cluster.a;
    leader
        .node
        .handle(leader.now, node::Input::Command { id, command });
    cluster.command(Command::Finish, 1000);
    cluster.assert_done();
}
