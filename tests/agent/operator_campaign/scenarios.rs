//! Regression tests: action sequences that once broke an invariant. Unlike seeds, they do not depend on the generator.

use std::time::Duration;

use super::actions::Action::{self, *};
use super::actions::{HOSTS, HandlerChange, JoinMode, KeyStep, Setup, Signal};
use super::cluster::{TIMEOUT, run};
use crate::support::event_scope::JOIN_TOLERANCE;

fn all() -> Vec<usize> {
    (0..HOSTS).collect()
}

fn keys(step: KeyStep) -> Vec<Action> {
    vec![Keys(0, step), AwaitKeys(TIMEOUT)]
}

fn backlog(host: usize) -> Vec<Action> {
    vec![
        SlowDownHandler(host),
        Send(0),
        Send(0),
        Send(0),
        AwaitBacklog(host),
    ]
}

/// Host 0 installs a key with a gossiped request, and later retires that key.
fn two_key_changes_alone() -> Vec<Action> {
    let mut actions = [KeyStep::Install, KeyStep::Use, KeyStep::Remove]
        .map(keys)
        .concat();
    actions.extend([AdoptKey, Send(0), Keys(0, KeyStep::Rotate), AdoptKey]);
    actions
}

fn starting_alone() -> Setup {
    Setup {
        starts_alone: true,
        ..Setup::default()
    }
}

fn with_keyring_files() -> Setup {
    Setup {
        has_keyring_files: true,
        ..Setup::default()
    }
}

#[test]
fn two_rotations_with_crashes_keep_events_unique_and_ordered() {
    let mut actions = Vec::new();
    for _ in 0..2 {
        for (victim, step) in [(1, KeyStep::Install), (2, KeyStep::Use), (3, KeyStep::Remove)] {
            actions.extend([Flush(victim), Keys(0, step), Stop(vec![victim], Signal::Kill)]);
            actions.extend([Send(0), Send(0), Start(victim), Send(0)]);
        }
        // All hosts crash together, so each must have stored the key itself.
        actions.extend([Settle, Stop(all(), Signal::Kill), Settle]);
    }
    actions.pop();
    run("rotations with crashes", Setup::default(), &actions);
}

#[test]
fn hosts_moved_to_another_cluster_neither_leak_nor_replay_events() {
    let mut actions = vec![FormSecondCluster];
    for host in [3, 4] {
        actions.extend([Settle, Stop(vec![host], Signal::Int), Move(host)]);
    }
    run(
        "moved hosts",
        Setup {
            has_equal_names: true,
            ..Setup::default()
        },
        &actions,
    );
}

#[test]
fn a_host_without_a_snapshot_skips_old_events_when_a_peer_dials_it() {
    let actions = [
        Stop(vec![1], Signal::Kill),
        DeleteSnapshot(1, JoinMode::IsDialled),
    ];
    run("deleted snapshot", Setup::default(), &actions);
}

#[test]
fn a_host_whose_first_peer_is_new_too_gets_all_new_events_and_no_old_one() {
    let actions = [
        Stop(vec![0], Signal::Term),
        Send(1),
        Pause(JOIN_TOLERANCE),
        DeleteSnapshot(0, JoinMode::Dials),
        Start(0),
        Send(0),
        AddHost(JoinMode::Dials),
        Send(HOSTS),
        Send(1),
    ];
    run("new first peer", Setup::default(), &actions);
}

#[test]
fn restored_and_new_hosts_get_events_after_a_rotation() {
    let stop = Stop(vec![1], Signal::Term);
    let mut actions = vec![
        stop.clone(),
        CopySnapshot(1),
        Start(1),
        Keys(0, KeyStep::Rotate),
        Send(0),
        Settle,
    ];
    actions.extend([stop, RestoreSnapshot(1), Settle]);
    actions.extend([
        Reload(1, HandlerChange::Command),
        AddHost(JoinMode::Dials),
        Send(1),
    ]);
    run("restored snapshot", Setup::default(), &actions);
}

#[test]
fn running_and_queued_handlers_survive_failed_starts() {
    let stops = vec![
        Stop(vec![1], Signal::Int),
        ReleaseRuns(1),
        FailToStart(1),
        FailToStart(1),
    ];
    run("failed starts", Setup::default(), &[backlog(1), stops].concat());
}

#[test]
fn a_handler_keeps_its_queue_when_a_reload_changes_its_timeout() {
    let setup = Setup {
        has_independent_handlers: true,
        ..Setup::default()
    };
    let reload = vec![
        Reload(1, HandlerChange::Timeout),
        Send(1),
        Pause(Duration::from_secs(1)),
    ];
    run("reloaded timeout", setup, &[backlog(1), reload].concat());
}

#[test]
fn hosts_that_restart_together_neither_repeat_nor_lose_jobs() {
    let rounds =
        [(vec![0, 1, 2], 3), (vec![4, 3, 1], 0)].map(|(hosts, sender)| vec![RestartTogether(hosts, sender)]);
    run("restarts together", Setup::default(), &rounds.join(&Settle));
}

#[test]
fn hosts_that_send_an_event_and_leave_lose_no_job() {
    run(
        "scale-in",
        Setup::default(),
        &[SendAndLeave(vec![3, 1], Duration::ZERO)],
    );
}

#[test]
fn a_host_that_is_silent_until_it_is_declared_failed_loses_no_job() {
    run("silent owner", Setup::default(), &[GoSilent(1, 0)]);
}

#[test]
fn a_configured_key_that_was_retired_does_not_come_back() {
    let mut actions = keys(KeyStep::Rotate);
    actions.push(Settle);
    actions.extend(all().into_iter().map(ConfigureKey));
    actions.extend(keys(KeyStep::Rotate));
    actions.push(Stop(all(), Signal::Term));
    run("retired key", Setup::default(), &actions);
}

#[test]
fn a_rotation_waits_for_a_host_that_restarts() {
    let actions = [
        Stop(vec![1], Signal::Int),
        Keys(0, KeyStep::Rotate),
        AwaitKeys(Duration::from_secs(8)),
        Start(1),
    ];
    run("restart during a rotation", Setup::default(), &actions);
}

#[test]
fn a_rotation_just_after_a_power_cut_waits_for_the_hosts_that_are_still_down() {
    let mut actions = vec![Stop(all(), Signal::Kill), Start(0), Start(1)];
    actions.extend([Keys(0, KeyStep::Rotate), AwaitKeys(Duration::from_secs(4))]);
    run("rotation after a power cut", Setup::default(), &actions);
}

#[test]
fn hosts_that_missed_all_or_part_of_a_rotation_name_the_key_and_catch_up() {
    let retire = |host| vec![Stop(vec![host], Signal::Int), ForceLeave(0, host), Send(0)];
    let actions = [
        retire(1),
        keys(KeyStep::Install),
        retire(2),
        keys(KeyStep::Use),
        keys(KeyStep::Remove),
    ];
    run("missed rotation", Setup::default(), &actions.concat());
}

#[test]
fn a_host_that_stays_off_is_not_locked_out_by_a_command_that_succeeds() {
    let actions = [vec![Stop(vec![1], Signal::Int)], keys(KeyStep::Rotate)];
    run("host stays off", Setup::default(), &actions.concat());
}

#[test]
fn an_offline_host_returns_even_if_it_crashed_after_the_install() {
    let crash = |host| vec![Stop(vec![host], Signal::Kill), AwaitFailure(0, host)];
    let rounds = [vec![], keys(KeyStep::Install)]
        .map(|first| [first, crash(1), keys(KeyStep::RotateOffline)].concat());
    run(
        "offline after install",
        with_keyring_files(),
        &rounds.join(&Settle),
    );
}

#[test]
fn offline_hosts_return_even_if_they_are_the_majority() {
    let mut actions = vec![Stop(vec![2, 3, 4], Signal::Kill)];
    actions.extend([2, 3, 4].map(|host| AwaitFailure(0, host)));
    actions.extend(keys(KeyStep::RotateOffline));
    run("offline majority", with_keyring_files(), &actions);
}

#[test]
fn a_host_that_joins_a_lone_host_gets_no_removed_key() {
    let mut actions = two_key_changes_alone();
    actions.push(AddHost(JoinMode::Dials));
    run("key changes of a lone host", starting_alone(), &actions);
}

#[test]
fn hosts_that_return_to_a_lone_host_get_no_ended_query() {
    run(
        "query of a lone host",
        Setup::default(),
        &[Shrink(Signal::Int), Query(0)],
    );
}

#[test]
fn hosts_that_are_locked_out_together_return_with_all_events() {
    let actions = [vec![Shrink(Signal::Int)], two_key_changes_alone()];
    run("locked-out majority", Setup::default(), &actions.concat());
}
