//! An agent returns to the address that first worked.

use std::time::Instant;

use super::*;

const PRIMARY_ADDRESS: &str = "10.78.3.2";

/// Gives a host its first address and its route back.
fn restore_address(network: &RoutedNetwork, host: usize) {
    let address = network.address(host);
    let router = host + 1;
    let route = format!("route replace default via 10.78.{router}.1 dev eth0 onlink");
    network.ip(host, &format!("addr add {address}/24 dev eth0\n{route}"));
}

fn remove_address(network: &RoutedNetwork, host: usize) {
    network.ip(host, &format!("addr del {}/24 dev eth0", network.address(host)));
}

/// Asserts that an agent keeps advertising `ip` for this many seconds.
#[track_caller]
fn assert_keeps_address(agent: &Agent, ip: &str, seconds: u64) {
    let start = Instant::now();
    while start.elapsed().as_secs() < seconds {
        assert_eq!(
            agent.info()["fyrd"]["gossip_addr"],
            format!("{ip}:{}", agent.gossip_port())
        );
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
#[ignore = "namespaces"]
fn a_floating_address_is_only_a_fallback() {
    const FLOATING: &str = "10.78.3.99";
    run_in_parallel(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = start_servers(&network);
        network.ip(2, &format!("addr add {FLOATING}/32 dev eth0"));
        network.ip(2, "route replace default via 10.78.3.1 dev eth0 onlink");
        let mover = builder(&network, 2, Kind::Fyrd, "mover").args(*flag);
        let mover = mover.join(&serf).start();
        wait_all_alive(&[&serf, &release, &mover]);

        assert_keeps_address(&mover, PRIMARY_ADDRESS, 3);
        remove_address(&network, 2);
        assert_keeps_address(&mover, PRIMARY_ADDRESS, 2);
        restore_address(&network, 2);
        assert_keeps_address(&mover, PRIMARY_ADDRESS, 3);

        remove_address(&network, 2);
        wait_until_listed(&[&serf, &release], "mover", FLOATING, MOVE_TIMEOUT);
        wait_for_reachability(&mover, &format!("on eth0, as a fallback from {PRIMARY_ADDRESS}"));
        restore_address(&network, 2);
        wait_until_listed(&[&serf, &release], "mover", PRIMARY_ADDRESS, MOVE_TIMEOUT);
        assert!(mover.info()["fyrd"]["reached"].ends_with(" on eth0"));
    });
}

#[test]
#[ignore = "namespaces"]
fn an_agent_with_iface_switches_to_ipv4_when_it_appears() {
    run_in_parallel(&[false, true], |has_advertise| {
        let network = network(3);
        let [serf, release] = start_servers(&network);
        remove_address(&network, 2);
        network.ip(2, "addr add fd00::2/64 dev eth0 nodad");
        network.ip(2, "addr add fd00::9/64 dev eth0 nodad preferred_lft 0");
        let mover = builder(&network, 2, Kind::Fyrd, "mover").same_port_as(&serf);
        let mover =
            mover.args(has_advertise.then(|| format!("-advertise={PRIMARY_ADDRESS}:{}", serf.gossip_port())));
        let seed = format!("-retry-join={}", serf.address());
        let mover = mover.args(["-iface=eth0", "-retry-interval=1s", &seed]).start();
        mover.wait_for_log("Using interface 'eth0' address 'fd00::2'");

        restore_address(&network, 2);
        wait_until_listed(&[&serf, &release], "mover", PRIMARY_ADDRESS, MOVE_TIMEOUT);
        assert_keeps_address(&mover, PRIMARY_ADDRESS, 3);

        remove_address(&network, 2);
        assert_keeps_address(&mover, PRIMARY_ADDRESS, 2);
        restore_address(&network, 2);
        assert_keeps_address(&mover, PRIMARY_ADDRESS, 1);
        mover.cli(&["ping", "serf"]).success();
        assert_eq!(mover.log_count("Using interface"), 2, "{}", mover.log());
    });
}

#[test]
#[ignore = "root"]
fn an_agent_returns_to_its_primary_address_once_the_firewall_unblocks_it() {
    const STORAGE: &str = "10.99.0.1";
    let network = network(3);
    let [serf, release] = start_servers(&network);
    network.add_bridge(2, &format!("{STORAGE}/32"));
    network.route_to(2, STORAGE);
    let mover = builder(&network, 2, Kind::Fyrd, "mover").join(&serf).start();
    wait_all_alive(&[&serf, &release, &mover]);
    assert_keeps_address(&mover, PRIMARY_ADDRESS, 3);

    let port = mover.gossip_port();
    let rule = format!("ip daddr {PRIMARY_ADDRESS} meta l4proto {{ tcp, udp }} th dport {port} drop");
    let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
    network.nft(2, &format!("table ip mistake {{ {chain}; }}"));
    wait_until_listed(&[&serf, &release], "mover", STORAGE, Duration::from_secs(60));
    wait_for_reachability(&mover, &format!("as a fallback from {PRIMARY_ADDRESS}"));

    network.nft(2, "delete table ip mistake");
    wait_until_listed(
        &[&serf, &release],
        "mover",
        PRIMARY_ADDRESS,
        Duration::from_secs(60),
    );
}

#[test]
#[ignore = "namespaces"]
fn docker_hosts_return_to_their_addresses_after_a_total_outage() {
    let mut network = network(2);
    for host in 0..2 {
        network.add_bridge(host, "172.17.0.1/16");
    }
    let a = builder(&network, 0, Kind::Fyrd, "a").start();
    let b = builder(&network, 1, Kind::Fyrd, "b").same_port_as(&a);
    let b = b
        .arg(format!("-join={}", gossip_address(&network, 0, &a)))
        .start();
    wait_all_alive(&[&a, &b]);
    assert_keeps_address(&b, &network.address(1), 3);

    // A host moves to an untested address only if no member is left to test it.
    network.cut(&[0, 1], &[0, 1]);
    a.wait_for_log("EventMemberFailed: b");
    b.wait_for_log("EventMemberFailed: a");
    for host in 0..2 {
        remove_address(&network, host);
    }
    network.heal();
    for agent in [&a, &b] {
        eventually("the bridge is announced", TIMEOUT, || {
            let announced = agent.info()["fyrd"]["gossip_addr"].clone();
            announced
                .starts_with("172.17.0.1:")
                .then_some(())
                .ok_or(announced)
        });
    }

    for host in 0..2 {
        restore_address(&network, host);
    }
    for (host, name) in ["a", "b"].into_iter().enumerate() {
        wait_until_listed(&[&a, &b], name, &network.address(host), MOVE_TIMEOUT);
    }
}
