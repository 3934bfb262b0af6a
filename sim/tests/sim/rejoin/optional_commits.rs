//! A host does not write a query that none of its handlers wants (docs/internals/storage.md#optional-commits).

use fyrd_core::serf::{Command, Event, QueryParams};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{millis, secs, user_event};

/// Hosts with snapshots whose handlers want only the queries named `version`. Regular push/pulls are rare, because each
/// stores the clocks that it shows. With `serf`, that host stands for Serf.
fn cluster<const N: usize>(seed: u64, serf: Option<usize>) -> (World, [HostId; N]) {
    let mut config = WorldConfig::new(seed);
    config.profile.push_pull_interval = secs(24 * 3600);
    let mut world = World::new(config);
    let hosts: [HostId; N] = std::array::from_fn(|number| {
        world.add_with(&format!("n{number}"), |config| {
            config.records = true;
            if serf == Some(number) {
                config.profile =
                    Profile::parse("serf.toml", "base = 'lan'\nas_serf = true").expect("a profile");
            }
        })
    });

    for (number, &host) in hosts.iter().enumerate() {
        if serf != Some(number) {
            world.host_mut(host).handles = Some(is_wanted);
        }
        if number > 0 {
            world.join_without_replay(host, hosts[0]);
        }
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));

    // For five minutes, acks can raise `since`, which the next commit must store.
    world.run_for(secs(360));
    for host in hosts {
        world.ask(
            host,
            Command::SetTags([("load".to_owned(), "0".to_owned())].into()),
        );
    }
    world.run_for(secs(30));
    for host in hosts {
        world.ask(host, Command::Settle);
    }
    (world, hosts)
}

fn is_wanted(event: &Event) -> bool {
    matches!(event, Event::Query { name, .. } if name == "version")
}

fn query(name: &str) -> Command {
    Command::Query(QueryParams {
        name: name.into(),
        ..QueryParams::default()
    })
}

/// How far the stored query clock is behind.
fn lag(world: &World, host: HostId) -> u64 {
    world.node(host).marks().query - world.host(host).snapshot().marks.query
}

#[test]
fn an_unwanted_query_is_written_only_after_ten_minutes() {
    let (mut world, [sender, receiver]) = cluster(1, None);
    let before = world.host(receiver).snapshot();

    world.command(sender, query("load"));
    world.run_for(secs(590));
    assert_eq!(lag(&world, sender), 0);
    assert_eq!(world.host(receiver).snapshot(), before);
    world.run_for(secs(20));
    assert_eq!(lag(&world, receiver), 0);
}

/// A host that is off may get the event only from this one, and a quorum counts the members by their stored tags.
#[test]
fn a_handled_query_any_event_and_a_tag_change_are_written_at_once() {
    let tags = [("role".to_owned(), "db".to_owned())];
    for command in [
        query("version"),
        user_event("other", ""),
        Command::SetTags(tags.into()),
    ] {
        let what = format!("{command:?}");
        let (mut world, [sender, receiver]) = cluster(2, None);
        world.command(sender, query("load"));
        world.run_for(secs(2));
        assert_eq!(lag(&world, receiver), 1);

        world.command(sender, command);
        world.run_for(secs(2));
        assert_eq!(lag(&world, receiver), 0, "{what}");
    }
}

#[test]
fn the_stored_query_clock_stays_within_the_window_of_the_peers() {
    let (mut world, [sender, receiver]) = cluster(4, None);
    for _ in 0..300 {
        world.command(sender, query("load"));
        world.run_for(millis(500));
        assert!(lag(&world, receiver) <= 128);
    }
}

/// After a restart, Serf rejects each Lamport time that it has seen.
#[test]
fn beside_serf_every_query_is_written_at_once() {
    let (mut world, [serf, fyrd]) = cluster(5, Some(0));
    world.command(serf, query("load"));
    assert!(world.run_until(secs(5), |world| world.node(fyrd).marks().query
        == world.node(serf).marks().query));
    world.run_for(secs(2));
    assert_eq!(lag(&world, fyrd), 0);
}
