//! Each checker of addresses finds a planted bug.

use fyrd_core::serf::{Answer, Command};
use fyrd_sim::Fallback;
use fyrd_sim::check::{AdmitsFailure, Checker, KeepsAddress, Returns, StaysPut, Watch};
use fyrd_sim::fault::Fault;

use super::*;

/// Runs a scenario with and without a bug in one member. Returns the checker's first finding with the bug.
fn finding_for_bug(
    checker: fn() -> Box<dyn Checker>,
    fault: fn(HostId) -> Fault,
    scenario: fn(&mut World, HostId),
) -> String {
    let [clean, found] = [false, true].map(|has_bug| {
        let (mut world, hosts) = cluster(1, 0);
        let host = add_member(&mut world, &hosts, "server", false);
        let mut watch = Watch::with(vec![checker()]);
        watch.run_for(&mut world, secs(10));
        if has_bug {
            world.plant(fault(host));
        }
        scenario(&mut world, host);
        watch.run_for(&mut world, secs(70));
        watch.findings().first().map(ToString::to_string)
    });
    assert_eq!(clean, None);
    found.expect("the planted bug is found")
}

#[test]
fn each_checker_of_addresses_finds_its_planted_bug() {
    let renumber = |world: &mut World, host| world.renumber(host, "eth0");
    let found = finding_for_bug(
        || Box::new(KeepsAddress::default()),
        Fault::MissAddresses,
        renumber,
    );
    assert!(found.contains("15.5s after the change, server has"), "{found}");

    let found = finding_for_bug(
        || Box::new(AdmitsFailure::default()),
        Fault::SwallowResults,
        put_behind_nat,
    );
    assert!(
        found.contains("server is behind NAT without a gateway"),
        "{found}"
    );

    let found = finding_for_bug(|| Box::new(StaysPut::default()), Fault::InventAddress, |_, _| {});
    assert!(found.contains("server has left 10.0.0.6:7946"), "{found}");
}

#[test]
fn a_guest_is_reachable_until_its_departed_gateway_stops() {
    let (mut world, hosts) = cluster(1, 1);
    let gateway = hosts[0];
    let guest = add_member(&mut world, &hosts, "guest", true);
    let mut watch = Watch::with(vec![Box::new(AdmitsFailure::default())]);

    assert_eq!(world.ask(gateway, Command::Leave), Answer::Done);
    watch.run_for(&mut world, secs(90));
    assert!(all_list_at(&world, &hosts[1..], guest, gateway));
    assert_eq!(obstacle(&world, guest), None);

    world.crash(gateway);
    watch.run_for(&mut world, secs(70));
    assert!(obstacle(&world, guest).is_some());
    assert_eq!(watch.findings().first().map(ToString::to_string), None);
}

#[test]
fn the_checker_allows_60_s_on_a_fallback_address_if_a_peer_has_lost_its_own_address() {
    let (mut world, hosts) = cluster(1, 0);
    let host = add_member(&mut world, &hosts, "server", false);
    world.add_fallback(host, Fallback::Floating);
    let mut watch = Watch::with(vec![Box::new(Returns::default())]);
    watch.run_for(&mut world, secs(10));

    world.set_online(host, false);
    watch.run_for(&mut world, secs(20));
    world.plant(Fault::MissAddresses(host));
    world.set_online(host, true);
    world.set_online(hosts[0], false);
    watch.run_for(&mut world, secs(70));

    let found = watch.findings()[0].to_string();
    assert!(found.contains("60s after"), "{found}");
}

#[test]
fn the_checker_detects_a_host_stuck_on_its_fallback() {
    let (mut world, hosts) = cluster(1, 0);
    let host = add_member(&mut world, &hosts, "server", false);
    world.add_fallback(host, Fallback::Floating);
    let mut watch = Watch::with(vec![Box::new(Returns::default())]);

    for has_bug in [false, true] {
        watch.run_for(&mut world, secs(10));
        world.set_online(host, false);
        watch.run_for(&mut world, secs(20));
        if has_bug {
            world.plant(Fault::MissAddresses(host));
        }
        world.set_online(host, true);
        watch.run_for(&mut world, secs(20));

        let found = watch.findings().first().map(ToString::to_string);
        let is_late = found.map(|found| found.contains("15s after 10.0.0.6:7946 works again"));
        assert_eq!(is_late, has_bug.then_some(true));
    }
}

/// After being declared failed twice, a host no longer accepts acks as proof of its address. So a check that failed
/// behind the NAT still counts when acks arrive again.
#[test]
#[ignore = "slow"]
fn a_host_that_withdraws_its_address_just_after_nat_ends_is_listed_again_within_a_minute() {
    for hidden in (5000..25_000).step_by(500).map(Duration::from_millis) {
        let (mut world, hosts) = cluster(1, 0);
        let host = add_member(&mut world, &hosts, "server", false);
        for _ in 0..2 {
            world.net.links.partition(&[host], &hosts);
            world.run_for(secs(15));
            world.net.links.heal();
            assert_listed_within(&mut world, &hosts, (host, host), 60);
        }

        let mut watch = Watch::with(vec![Box::new(StaysPut::default())]);
        put_behind_nat(&mut world, host);
        watch.run_for(&mut world, hidden);
        world.net.links.reveal(host);
        watch.run_for(&mut world, secs(20));

        let found = watch.findings().first().map(ToString::to_string);
        assert_eq!(found, None, "behind NAT for {hidden:?}");
        // The rest of the minute that docs/addresses.md promises.
        assert_listed_within(&mut world, &hosts, (host, host), 40);
    }
}

/// Each gateway that is asked must reach the address, in two checks in a row.
#[test]
fn a_host_returns_to_its_main_address_within_a_minute_despite_a_gateway_failure() {
    let (mut world, hosts) = cluster(1, 2);
    let host = add_member(&mut world, &hosts, "server", false);
    world.add_fallback(host, Fallback::Floating);
    let mut watch = Watch::with(vec![Box::new(Returns::default())]);
    watch.run_for(&mut world, secs(10));

    world.set_online(host, false);
    watch.run_for(&mut world, secs(20));
    world.set_online(host, true);
    watch.run_for(&mut world, Duration::from_millis(3500));
    world.vanish(hosts[0]);
    watch.run_for(&mut world, secs(20));

    assert_eq!(watch.findings().first().map(ToString::to_string), None);
    assert_listed_within(&mut world, &hosts[1..], (host, host), 40);
}
