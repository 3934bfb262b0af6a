//! Tests of complete rotations in a cluster of three hosts, with "a" as the leader.

mod exclusive;
mod ordinary;

use std::assert_matches;

use super::*;
use crate::rotation::testing::*;
use crate::rotation::{Change, Input, Manager};
use crate::serf::MemberStatus;

fn doubts(list: &[(&str, Doubt)]) -> Doubts {
    let named = list.iter().map(|(name, doubt)| (name.to_string(), doubt.clone()));
    named.collect()
}

#[test]
fn the_leader_rate_limits_its_requests_in_a_large_cluster() {
    let mut host = Host::new("a", 0);
    (1..200).for_each(|place| host.receive_alive(&format!("n{place}"), place, 1));
    let (plan, timeout) = (ordinary_plan(), Duration::from_secs(10));
    host.manager.push(Input::Start {
        id: rotation_id(1),
        plan,
        timeout,
    });
    for _ in 0..10 {
        host.now += PASS_INTERVAL_MIN / 5;
        host.with_manager(Manager::run_pending);
    }
    assert_eq!(host.manager.leader.unwrap().in_flight.len(), REQUESTS_PER_PASS);
}

#[test]
fn a_second_rotation_starts_only_if_the_first_is_cancelled_promptly() {
    let rival = || Some(Cause::Rival("a".to_owned()));
    for (commands, stopped) in [
        (vec![(1, Command::Cancel)], None),
        (vec![(1, switch_command(&[OLD]))], rival()),
        (vec![(2, Command::Cancel)], Some(Cause::Cancelled)),
        (vec![(2, Command::Finish), (1, Command::Cancel)], None),
        (vec![(3, Command::Cancel), (1, Command::Cancel)], None),
    ] {
        let mut cluster = Cluster::new();
        cluster.start(ordinary_plan(), 10);
        start_second_rotation(&mut cluster);

        for (number, command) in commands.clone() {
            let id = rotation_id(number);
            cluster.a.manager.push(Input::Command { id, command });
        }
        cluster.run(1000);

        let mut reports = cluster.a.progress.iter().filter(|(of, _)| *of == rotation_id(2));
        match (&reports.next_back().expect("a report").1, stopped) {
            (Progress::Stopped(stop), Some(cause)) => assert_eq!(stop.cause, cause, "{commands:?}"),
            (Progress::Surveyed(_), None) => {}
            (progress, _) => panic!("{commands:?}: {progress:?}"),
        }
    }
}

#[test]
fn a_queued_rotation_is_refused_if_the_running_one_times_out() {
    let mut cluster = Cluster::new();
    cluster.b.is_unreachable = true;
    cluster.start(ordinary_plan(), 1);
    cluster.run(600);
    start_second_rotation(&mut cluster);
    cluster.run(400);
    cluster.command(Command::Cancel, 400);
    assert_eq!(cluster.expect_stopped().cause, Cause::Rival("a".to_owned()));
}

fn start_second_rotation(cluster: &mut Cluster) {
    let (id, plan, timeout) = (rotation_id(2), ordinary_plan(), Duration::from_secs(10));
    cluster.a.manager.push(Input::Start { id, plan, timeout });
}

/// Runs the cluster in its smallest time steps until a condition holds, for at most 10 s.
#[track_caller]
fn run_until(cluster: &mut Cluster, holds: impl Fn(&Cluster) -> bool) {
    for _ in 0..1000 {
        if holds(cluster) {
            return;
        }
        cluster.run(10);
    }
    panic!("the condition never holds: {:?}", cluster.a.progress);
}

fn replace_leaders_key(cluster: &mut Cluster) {
    let change = Change::Replace(key(OTHER));
    cluster.a.manager.push(Input::Change { id: 1, change });
}

#[test]
fn the_leader_sends_requests_to_200_members_within_50_ms() {
    let mut host = Host::new("a", 0);
    (1..200).for_each(|place| host.receive_alive(&format!("n{place}"), place, 1));
    host.manager.push(Input::Start {
        id: rotation_id(1),
        plan: ordinary_plan(),
        timeout: Duration::from_secs(10),
    });
    for _ in 0..5 {
        host.with_manager(Manager::run_pending);
        host.now += PASS_INTERVAL_MIN;
    }
    assert_eq!(host.manager.leader.unwrap().in_flight.len(), 199);
}

/// The operator of the second rotation has not seen why the first one has stopped.
#[test]
fn a_queued_rotation_is_refused_if_a_key_change_aborts_the_running_one() {
    let mut cluster = Cluster::new();
    cluster.start(ordinary_plan(), 10);
    start_second_rotation(&mut cluster);
    replace_leaders_key(&mut cluster);
    cluster.run(100);
    assert_eq!(cluster.expect_stopped().cause, Cause::Rival("a".to_owned()));
}

#[test]
fn a_third_rotation_is_refused_while_a_second_is_queued() {
    let mut cluster = Cluster::new();
    cluster.start(ordinary_plan(), 10);
    start_second_rotation(&mut cluster);
    cluster.a.manager.push(Input::Start {
        id: rotation_id(3),
        plan: ordinary_plan(),
        timeout: Duration::from_secs(10),
    });
    cluster.a.manager.push(Input::Command {
        id: rotation_id(3),
        command: Command::Cancel,
    });
    cluster.command(Command::Cancel, 1000);
    let refusal = Progress::Stopped(Stop::at_start(Cause::Rival("a".to_owned())));
    let reports = cluster.a.progress.iter().filter(|(of, _)| *of == rotation_id(3));
    assert!(reports.eq([&(rotation_id(3), refusal)]));
    assert_matches!(cluster.a.progress.last(), Some((of, Progress::Surveyed(_))) if *of == rotation_id(2));
}

/// A member that has restarted from a snapshot of Serf refuses queries with an earlier time.
#[test]
fn only_a_cluster_wide_rotation_advances_the_query_clock() {
    for (plan, advances) in [(ordinary_plan(), true), (exclusive_plan(NEW), false)] {
        let mut cluster = Cluster::new();
        let before = cluster.a.node.marks().query;
        cluster.start(plan, 10);
        assert_eq!(cluster.a.node.marks().query > before, advances);
    }
}
