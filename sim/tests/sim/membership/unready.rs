//! Hosts whose checks fail at the same time, because all of them need the same database.

use std::sync::Arc;
use std::time::Duration;

use fyrd_core::serf::{Answer, Command, Event, MemberEventKind, Tags};
use fyrd_core::time::Time;
use fyrd_sim::{HostId, World, WorldConfig};

const STEP: Duration = Duration::from_millis(500);

/// Changes the tags of all hosts at once. Returns the time until all member lists show every change.
fn set_all_tags(world: &mut World, hosts: &[HostId], tags: &Tags) -> Duration {
    let start = world.now();
    let commands: Vec<_> = hosts
        .iter()
        .map(|&host| (host, world.command(host, Command::SetTags(tags.clone()))))
        .collect();

    // Check one host at a time, and never recheck one that has converged.
    let mut behind = hosts.to_vec();
    while let Some(&host) = behind.last() {
        if world
            .node(host)
            .members()
            .iter()
            .all(|member| member.tags == *tags)
        {
            behind.pop();
            continue;
        }
        assert!(
            world.now().since(start) < Duration::from_secs(120),
            "{} disagree",
            behind.len()
        );
        world.run_for(STEP);
    }

    let took = world.now().since(start);
    println!("all agree after {took:?}");
    // Each command completes when its broadcast has been sent.
    world.run_for(Duration::from_secs(5));
    for (host, command) in commands {
        let answer = world.host(host).answers.get(&command).map(|(_, answer)| answer);
        assert_eq!(answer, Some(&Answer::Done), "{host:?}");
    }
    took
}

fn failure_count(world: &World, hosts: &[HostId]) -> usize {
    let is_failure = |(_, event): &&(Time, Arc<Event>)| {
        matches!(
            &**event,
            Event::Member {
                kind: MemberEventKind::Failed,
                ..
            }
        )
    };
    let of = |&host: &HostId| world.host(host).events.iter().filter(is_failure).count();
    hosts.iter().map(of).sum()
}

#[test]
#[ignore = "slow"]
fn a_thousand_hosts_that_become_unready_at_once_converge_without_failures() {
    let mut world = World::new(WorldConfig::new(1));
    let hosts = world.preformed(1000);
    world.run_for(Duration::from_secs(5));

    let unready = Tags::from([("unready".to_owned(), "database".to_owned())]);
    let took = set_all_tags(&mut world, &hosts, &unready);
    assert!(took < Duration::from_secs(30), "{took:?}");
    assert_eq!(failure_count(&world, &hosts), 0);
}
