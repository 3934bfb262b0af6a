//! On a slow link, a host behind NAT becomes a guest, and a reachable host does not.

use super::*;

fn is_guest(world: &World, host: HostId) -> bool {
    world.node(host).via().is_some()
}

fn assert_becomes_guest(blocks_udp: bool) {
    // At exactly 3 s, a simulated connection completes as the check times out. A real one is 1.5 s earlier.
    for round_trip in [600, 1200, 2500, 2990] {
        for gateways in [1, 2] {
            let case = format!("{round_trip} ms, {gateways} gateways");
            let (mut world, mut hosts) = cluster(round_trip, 3, gateways);
            let far = add_host(&mut world, 7946);
            world.net.links.hide(far, public_address());
            world.net.links.block_udp(far, blocks_udp);
            set_round_trip(&mut world, far, millis(round_trip));
            world.start(far);
            retry_join(&mut world, far, &hosts);
            hosts.push(far);

            world.run_for(secs(60));
            assert!(is_guest(&world, far) && world.all_alive(&hosts), "{case}");
            world.run_for(secs(300));
            assert_eq!(world.failures(&hosts, &hosts), [], "{case}");
        }
    }
}

#[test]
fn a_host_behind_nat_becomes_a_guest_without_being_declared_failed() {
    assert_becomes_guest(false);
}

#[test]
fn a_host_without_udp_becomes_a_guest_without_being_declared_failed() {
    assert_becomes_guest(true);
}

/// Starts `host`, and asserts that it joins through the last member without ever asking for a port.
#[track_caller]
fn assert_joins_directly(world: &mut World, hosts: &[HostId], host: HostId) {
    world.start(host);
    retry_join(world, host, &hosts[2..]);
    assert!(!world.run_until(secs(25), |world| is_guest(world, host)));
    assert!(world.all_alive(&[hosts[2], host]));
}

#[test]
fn a_reachable_host_on_a_slow_link_keeps_its_address() {
    for round_trip in [600, 1200, 2500, 3000] {
        let (mut world, hosts) = cluster(1, 3, 1);
        let far = add_host(&mut world, 7946);
        set_round_trip(&mut world, far, millis(round_trip));
        assert_joins_directly(&mut world, &hosts, far);
    }
}

#[test]
fn a_floating_ip_with_another_port_than_the_gateways_keeps_its_address() {
    let (mut world, hosts) = cluster(1, 3, 1);
    let host = add_host(&mut world, 8000);
    world.net.links.translate(host, public_address());
    assert_joins_directly(&mut world, &hosts, host);
}

#[test]
fn a_host_without_echoes_keeps_its_address_if_the_gateway_is_silent() {
    for has_floating_ip in [true, false] {
        let (mut world, hosts) = cluster(1, 3, 1);
        let host = add_host(&mut world, 7946);
        if has_floating_ip {
            world.net.links.translate(host, public_address());
        } else {
            world.net.links.block_udp(host, true);
        }
        world.vanish(hosts[0]);
        assert_joins_directly(&mut world, &hosts, host);
    }
}

#[test]
fn a_link_that_fails_before_the_gateway_is_reached_makes_no_guest() {
    let (mut world, hosts) = cluster(1, 3, 1);
    let host = add_host(&mut world, 7946);
    world.net.links.cut(host, hosts[0]);
    world.start(host);
    retry_join(&mut world, host, &hosts[2..]);
    world.run_for(secs(1));

    world.net.links.partition(&[host], &hosts);
    assert!(!world.run_until(secs(15), |world| is_guest(world, host)));
    world.net.links.heal();
    assert!(!world.run_until(secs(90), |world| is_guest(world, host)));
    assert!(world.all_alive(&[hosts[0], host]));
}

#[test]
fn a_needless_guest_returns_to_its_address_when_the_link_is_fast_again() {
    let (mut world, mut hosts) = cluster(1, 3, 1);
    let far = add_host(&mut world, 7946);
    world.net.links.translate(far, public_address());
    world.net.links.block_udp(far, true);
    set_round_trip(&mut world, far, millis(1200));
    world.start(far);
    retry_join(&mut world, far, &hosts);
    hosts.push(far);
    world.run_for(secs(900));
    assert_ne!(world.node(far).address(), world.host(far).addr());

    set_round_trip(&mut world, far, millis(100));
    world.run_for(secs(330));
    assert_eq!(world.node(far).address(), world.host(far).addr());
    assert!(world.all_alive(&hosts));
}
