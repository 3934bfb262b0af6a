//! An agent returns to the address that first worked.

use std::time::Instant;

use super::*;

const OWN: &str = "10.78.3.2";

/// Gives a host its first address and its route back.
fn restore(network: &Routed, host: usize) {
    let (address, router) = (network.address(host), host + 1);
    let route = format!("route replace default via 10.78.{router}.1 dev eth0 onlink");
    network.ip(host, &format!("addr add {address}/24 dev eth0\n{route}"));
}

fn remove(network: &Routed, host: usize) {
    network.ip(host, &format!("addr del {}/24 dev eth0", network.address(host)));
}

/// Asserts that an agent announces this address all the time.
#[track_caller]
fn keeps(agent: &Agent, ip: &str, seconds: u64) {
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
    side_by_side(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = servers(&network);
        network.ip(2, &format!("addr add {FLOATING}/32 dev eth0"));
        network.ip(2, "route replace default via 10.78.3.1 dev eth0 onlink");
        let mover = plan(&network, 2, Kind::Fyrd, "mover").args(*flag);
        let mover = mover.join(&serf).start();
        all_alive(&[&serf, &release, &mover]);
        keeps(&mover, OWN, 3);
        remove(&network, 2);
        keeps(&mover, OWN, 2);
        restore(&network, 2);
        keeps(&mover, OWN, 3);

        remove(&network, 2);
        is_listed(&[&serf, &release], "mover", FLOATING, MOVE);
        is_reached(&mover, &format!("on eth0, as a fallback from {OWN}"));
        restore(&network, 2);
        is_listed(&[&serf, &release], "mover", OWN, MOVE);
        assert!(mover.info()["fyrd"]["reached"].ends_with(" on eth0"));
    });
}

#[test]
#[ignore = "namespaces"]
fn an_agent_with_iface_prefers_ipv4_however_late_that_comes() {
    side_by_side(&[false, true], |has_advertise| {
        let network = network(3);
        let [serf, release] = servers(&network);
        remove(&network, 2);
        network.ip(2, "addr add fd00::2/64 dev eth0 nodad");
        network.ip(2, "addr add fd00::9/64 dev eth0 nodad preferred_lft 0");
        let mover = plan(&network, 2, Kind::Fyrd, "mover").port_of(&serf);
        let mover = mover.args(has_advertise.then(|| format!("-advertise={OWN}:{}", serf.gossip_port())));
        let seed = format!("-retry-join={}", serf.address());
        let mover = mover.args(["-iface=eth0", "-retry-interval=1s", &seed]).start();
        mover.says("Using interface 'eth0' address 'fd00::2'");
        restore(&network, 2);
        is_listed(&[&serf, &release], "mover", OWN, MOVE);
        keeps(&mover, OWN, 3);
        remove(&network, 2);
        keeps(&mover, OWN, 2);
        restore(&network, 2);
        keeps(&mover, OWN, 1);
        mover.cli(&["ping", "serf"]).success();
        assert_eq!(mover.times_said("Using interface"), 2, "{}", mover.log());
    });
}

#[test]
#[ignore = "root"]
fn an_agent_leaves_a_second_network_once_its_firewall_is_repaired() {
    const STORAGE: &str = "10.99.0.1";
    let network = network(3);
    let [serf, release] = servers(&network);
    network.add_bridge(2, &format!("{STORAGE}/32"));
    network.route_to(2, STORAGE);
    let mover = plan(&network, 2, Kind::Fyrd, "mover").join(&serf).start();
    all_alive(&[&serf, &release, &mover]);
    keeps(&mover, OWN, 3);
    let port = mover.gossip_port();
    let rule = format!("ip daddr {OWN} meta l4proto {{ tcp, udp }} th dport {port} drop");
    let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
    network.nft(2, &format!("table ip mistake {{ {chain}; }}"));
    is_listed(&[&serf, &release], "mover", STORAGE, Duration::from_secs(60));
    is_reached(&mover, &format!("as a fallback from {OWN}"));
    network.nft(2, "delete table ip mistake");
    is_listed(&[&serf, &release], "mover", OWN, Duration::from_secs(60));
}

#[test]
#[ignore = "namespaces"]
fn docker_hosts_take_their_addresses_back_after_an_outage_of_all() {
    let mut network = network(2);
    (0..2).for_each(|host| network.add_bridge(host, "172.17.0.1/16"));
    let a = plan(&network, 0, Kind::Fyrd, "a").start();
    let b = plan(&network, 1, Kind::Fyrd, "b").port_of(&a);
    let b = b.arg(format!("-join={}", at(&network, 0, &a))).start();
    all_alive(&[&a, &b]);
    keeps(&b, &network.address(1), 3);
    // A host moves to an untested address only if no member is left to test it.
    network.cut(&[0, 1], &[0, 1]);
    a.says("EventMemberFailed: b");
    b.says("EventMemberFailed: a");
    (0..2).for_each(|host| remove(&network, host));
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
    (0..2).for_each(|host| restore(&network, host));
    for (host, name) in ["a", "b"].into_iter().enumerate() {
        is_listed(&[&a, &b], name, &network.address(host), MOVE);
    }
}
