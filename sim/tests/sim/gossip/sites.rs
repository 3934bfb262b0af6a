//! Two sites that are connected only through one host, which forwards queries and events.

use fyrd_core::serf::{Answer, Command, QueryParams};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const SEEDS: std::ops::Range<u64> = 1..11;

/// Two sites of eight hosts, and the host between them, which comes last. All have had the time to probe each
/// other.
fn two_sites(seed: u64) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(17);
    world.net.links.partition(&hosts[..8], &hosts[8..16]);
    world.run_for(secs(120));
    (world, hosts)
}

/// Runs a query. Returns the numbers of acknowledgements and answers.
fn run_query(world: &mut World, host: HostId) -> (usize, usize) {
    let params = QueryParams {
        name: "load".to_owned(),
        request_ack: true,
        ..QueryParams::default()
    };
    let Answer::QueryStarted { id, .. } = world.ask(host, Command::Query(params)) else {
        panic!("no query");
    };
    world.run_for(secs(7));
    let host = world.host(host);
    (host.acks(id).len(), host.responses(id).len())
}

#[test]
#[ignore = "slow"]
fn a_query_from_a_site_is_answered_by_all_members() {
    for seed in SEEDS {
        let (mut world, hosts) = two_sites(seed);
        for &host in &hosts {
            world.host_mut(host).responder = Some(b"fine".to_vec());
        }
        for asker in [hosts[0], hosts[9], hosts[16]] {
            assert_eq!(run_query(&mut world, asker), (17, 17), "seed {seed}, {asker:?}");
        }
    }
}

/// An event that reaches the host in the middle by a push/pull is not gossiped on, and waits for a repair.
#[test]
#[ignore = "slow"]
fn nearly_every_event_from_a_site_is_everywhere_within_a_second() {
    let mut late = Vec::new();
    for seed in SEEDS {
        let (mut world, hosts) = two_sites(seed);
        for (number, &host) in hosts.iter().enumerate() {
            let name = format!("e{number}");
            let event = user_event(&name, "");
            world.ask(host, event);

            let has = |world: &World, host: &HostId| {
                let events = world.host(*host).user_events();
                events.iter().any(|(heard, _)| *heard == name)
            };
            let all_have = |world: &World| hosts.iter().all(|host| has(world, host));
            if !world.run_until(secs(1), all_have) {
                late.push((seed, number));
                assert!(world.run_until(secs(30), all_have), "seed {seed}, {name}");
            }
        }
    }

    assert!(late.len() <= 2, "late among 170 events: {late:?}");
}
