//! Whole rotations of three hosts, which "a" leads.

mod exclusive;
mod ordinary;

use super::*;
use crate::rotation::testing::*;
use crate::rotation::{Input, Manager};

fn doubts(list: &[(&str, Doubt)]) -> Doubts {
    let named = list.iter().map(|(name, doubt)| (name.to_string(), doubt.clone()));
    named.collect()
}

#[test]
fn one_pass_sends_a_limited_number_of_requests_however_many_inputs_arrive() {
    let mut host = Host::new("a", 0);
    (1..200).for_each(|place| host.hear_alive(&format!("n{place}"), place, 1));
    let (plan, timeout) = (ordinary(), Duration::from_secs(10));
    host.manager.push(Input::Start {
        id: id(1),
        plan,
        timeout,
    });
    for _ in 0..10 {
        host.now += PASS_INTERVAL / 5;
        host.with(Manager::work);
    }
    assert_eq!(host.manager.leader.unwrap().tickets.len(), REQUESTS_PER_PASS);
}

#[test]
fn a_second_rotation_runs_only_if_the_first_is_cancelled_at_once() {
    let rival = || Some(Cause::Rival("a".to_owned()));
    for (commands, stopped) in [
        (vec![(1, Command::Cancel)], None),
        (vec![(1, switch(&[OLD]))], rival()),
        (vec![(2, Command::Cancel)], Some(Cause::Cancelled)),
        (vec![(2, Command::Finish), (1, Command::Cancel)], None),
        (vec![(3, Command::Cancel), (1, Command::Cancel)], None),
    ] {
        let mut cluster = Cluster::new();
        cluster.start(ordinary(), 10);
        start_second(&mut cluster);
        for (number, command) in commands.clone() {
            let id = id(number);
            cluster.a.manager.push(Input::Command { id, command });
        }
        cluster.run(1000);
        let mut reports = cluster.a.progress.iter().filter(|(of, _)| *of == id(2));
        match (&reports.next_back().expect("a report").1, stopped) {
            (Progress::Stopped(stop), Some(cause)) => assert_eq!(stop.cause, cause, "{commands:?}"),
            (Progress::Surveyed(_), None) => {}
            (progress, _) => panic!("{commands:?}: {progress:?}"),
        }
    }
}

#[test]
fn a_second_rotation_is_refused_if_the_first_has_stopped_before_it_is_cancelled() {
    let mut cluster = Cluster::new();
    cluster.b.is_silent = true;
    cluster.start(ordinary(), 1);
    cluster.run(600);
    start_second(&mut cluster);
    cluster.run(400);
    cluster.command(Command::Cancel, 400);
    assert_eq!(cluster.stop().cause, Cause::Rival("a".to_owned()));
}

fn start_second(cluster: &mut Cluster) {
    let (id, plan, timeout) = (id(2), ordinary(), Duration::from_secs(10));
    cluster.a.manager.push(Input::Start { id, plan, timeout });
}
