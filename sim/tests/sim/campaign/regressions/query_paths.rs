//! The query checker expects a response only from members at an address that works.

use fyrd_core::serf::{Command, MemberStatus, QueryParams};
use fyrd_sim::check::{QueriesComplete, Watch};
use fyrd_sim::{HostId, World, WorldConfig};

use super::{cluster, cluster_with_guest};
use crate::support::{millis, secs};

/// Watches a cluster until its gateways, if it has any, must serve all guests.
fn watch_until_settled(world: &mut World) -> Watch {
    let mut watch = Watch::with(vec![Box::new(QueriesComplete::default())]);
    watch.run_for(world, secs(70));
    watch
}

/// Runs a query, and returns the number of members whose response the checker has verified.
fn count_verified_responses(world: &mut World, watch: &mut Watch, asker: HostId) -> u64 {
    let query = QueryParams {
        request_ack: true,
        timeout: Some(secs(1)),
        ..QueryParams::default()
    };
    world.command(asker, Command::Query(query));
    watch.run_for(world, millis(1500));

    assert_eq!(watch.findings(), []);
    watch.obligations().values().sum()
}

#[test]
fn a_member_that_advertises_its_container_bridge_owes_no_response() {
    for seed in 1..=4 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 2);
        let bridged = world.add("bridged");
        world.crash(bridged);
        world.host_mut(bridged).follows_addresses = true;
        world.add_address(bridged, [172, 17, 0, 1].into(), "docker0", false);
        // Behind a forwarded port, the test at the first join cannot rule the bridge out.
        world
            .net
            .links
            .translate(bridged, ([198, 51, 100, 1], 40_000).into());
        let mut watch = watch_until_settled(&mut world);

        world.start(bridged);
        world.join_without_replay(bridged, hosts[0]);
        let is_listed = |world: &World| world.all_see(&hosts, bridged, MemberStatus::Alive);
        assert!(world.run_until(secs(10), is_listed), "seed {seed}");
        watch.run_for(&mut world, millis(1500));

        let verified = count_verified_responses(&mut world, &mut watch, hosts[0]);
        assert!(is_listed(&world), "seed {seed}");
        assert_eq!(verified, 2, "seed {seed}");
    }
}

#[test]
fn a_guest_of_a_settled_gateway_owes_a_response() {
    let (mut world, hosts) = cluster_with_guest(false);
    let mut watch = watch_until_settled(&mut world);

    assert_eq!(count_verified_responses(&mut world, &mut watch, hosts[1]), 5);
}
