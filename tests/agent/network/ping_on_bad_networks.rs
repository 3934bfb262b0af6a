//! `ping` on broken networks, against Serf and against guests; and replies from a floating address.

use std::process::Command;

use serde_json::Value;

use crate::support::network::RoutedNetwork;
use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, run_in_parallel, wait_all_alive,
};

fn network(hosts: usize) -> RoutedNetwork {
    RoutedNetwork::new(hosts).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"))
}

fn builder(network: &RoutedNetwork, host: usize, kind: Kind, name: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(kind, name).key(Some(KEY_32));
    builder
        .host(&network.address(host))
        .launcher(&network.launcher(host))
}

/// Runs a shell command on a host, and returns its output.
fn run(network: &RoutedNetwork, host: usize, script: &str) -> String {
    let launcher = network.launcher(host);
    let mut command = Command::new(&launcher[0]);
    let output = command.args(&launcher[1..]).args(["sh", "-ec", script]).output();
    let output = output.expect("a shell");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Replaces the firewall rule for incoming packets on a host.
fn set_firewall_rule(network: &RoutedNetwork, host: usize, rule: &str) {
    let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
    run(
        network,
        host,
        &format!("nft flush ruleset; nft 'table ip test {{ {chain}; }}'"),
    );
}

/// Pings until the exit code and the kinds of problems are as expected. Returns the first result.
fn expect_ping(agent: &Agent, target: &str, code: i32, kinds: &[&str]) -> Value {
    eventually(&format!("{target}: {kinds:?}"), TIMEOUT, || {
        let run = agent.cli(&["ping", "-format=json", target]);
        let json: Value = serde_json::from_str(&run.stdout).map_err(|_| format!("{run:?}"))?;
        let result = &json["results"][0];
        let problems = result["problems"].as_array().into_iter().flatten();
        let found: Vec<&str> = problems.filter_map(|problem| problem["kind"].as_str()).collect();
        if run.code == Some(code) && found == kinds {
            Ok(result.clone())
        } else {
            Err(run.stdout)
        }
    })
}

#[test]
#[ignore = "root"]
fn ping_diagnoses_each_network_fault_on_the_path_to_a_serf_member() {
    let mut network = network(3);
    let a = builder(&network, 0, Kind::Fyrd, "a").start();
    let old = builder(&network, 1, Kind::Serf, "old").start();
    // A new Serf agent gossips about itself on its acks.
    expect_ping(&a, &old.address(), 0, &[]);
    expect_ping(&a, &old.address(), 0, &[]);
    for agent in [&a, &old] {
        assert_eq!(agent.members().expect("members").len(), 1);
    }

    a.cli(&["join", &old.address()]).success();
    let c = builder(&network, 2, Kind::Fyrd, "c").join(&a).start();
    wait_all_alive(&[&a, &old, &c]);
    assert_eq!(expect_ping(&a, "old", 0, &[])["key"], "ok");

    let from_a = format!("ip saddr {}", network.address(0));
    // 1,400 bytes and the headers of IPv4 and UDP.
    set_firewall_rule(&network, 1, &format!("{from_a} ip length 1428 drop"));
    let advice = expect_ping(&a, "old", 2, &["mtu"]).to_string();
    let (first, _) = advice.split_once("udp_buffer_size").expect("the last step");
    assert!(first.contains("Lower the interface MTU"), "{advice}");

    // Gossip fits, but a full TCP segment does not. With segmentation offload, the rule would see several as one.
    network.ip(0, "link set eth0 gso_max_segs 1");
    set_firewall_rule(&network, 1, &format!("{from_a} ip length > 1450 drop"));
    let advice = expect_ping(&a, "old", 2, &["mtu"]).to_string();
    assert!(
        advice.contains("to that of the path, for example 1428"),
        "{advice}"
    );
    network.ip(0, "link set eth0 mtu 1428");
    expect_ping(&a, "old", 0, &[]);

    set_firewall_rule(
        &network,
        1,
        &format!("{from_a} tcp dport {} drop", old.gossip_port()),
    );
    expect_ping(&a, "old", 2, &["tcp-blocked"]);

    set_firewall_rule(&network, 1, &format!("{from_a} meta l4proto udp drop"));
    expect_ping(&a, "old", 2, &["udp-blocked"]);
    run(&network, 1, "nft flush ruleset");

    network.cut(&[0, 1], &[0, 1]);
    let result = expect_ping(&a, "-all", 3, &["link-blocked"]);
    assert_eq!(
        (&result["name"], &result["through"]),
        (&"old".into(), &"c".into())
    );
    c.cli(&["ping", "-all"]).success();
}

/// Unlike Serf, this target gives up on the request before the sender's timeout.
#[test]
#[ignore = "root"]
fn ping_reports_dropped_full_size_segments_on_the_path_to_a_fyrd_agent() {
    let network = network(2);
    let a = builder(&network, 0, Kind::Fyrd, "a").start();
    let b = builder(&network, 1, Kind::Fyrd, "b").start();
    network.ip(0, "link set eth0 gso_max_segs 1");
    expect_ping(&a, &b.address(), 0, &[]);

    set_firewall_rule(&network, 1, "ip length > 1450 drop");

    expect_ping(&a, &b.address(), 2, &["mtu"]);
}

fn advice(result: &Value) -> &str {
    result["problems"][0]["advice"].as_str().expect("advice")
}

#[test]
#[ignore = "root"]
fn ping_diagnoses_an_unusable_advertise_address() {
    run_in_parallel(&[Kind::Serf, Kind::Fyrd], |kind| {
        let network = network(2);
        let target = builder(&network, 0, *kind, "target").start();
        let own = builder(&network, 1, Kind::Fyrd, "own").join(&target).start();
        wait_all_alive(&[&target, &own]);
        network.put_behind_nat(1, 200);
        let result = expect_ping(&own, "target", 2, &["advertise"]);
        assert!(advice(&result).contains(&own.address()), "{result}");
    });
}

#[test]
#[ignore = "root"]
fn ping_diagnoses_packet_loss_and_a_firewall_reject_rule() {
    let network = network(2);
    let [a, b] = [(0, "a"), (1, "b")].map(|(host, name)| builder(&network, host, Kind::Fyrd, name).start());
    let from_a = format!("ip saddr {}", network.address(0));
    let small = "meta l4proto udp ip length < 500";

    set_firewall_rule(
        &network,
        1,
        &format!("{from_a} {small} numgen inc mod 10 < 3 drop"),
    );
    let result = expect_ping(&a, &b.address(), 2, &["loss"]);
    assert!(advice(&result).contains("Only 14 of 20 pings"), "{result}");

    set_firewall_rule(
        &network,
        1,
        &format!("{from_a} reject with icmp type admin-prohibited"),
    );
    let result = expect_ping(&a, &b.address(), 3, &["no-route"]);
    assert!(advice(&result).contains("firewall"), "{result}");
}

/// Limits the upload of host 0, with a queue of 100 ms.
fn limit_uplink(network: &RoutedNetwork, rate: &str) {
    let script = format!("tc qdisc add dev eth0 root tbf rate {rate} burst 1600 latency 100ms");
    run(network, 0, &script);
}

#[test]
#[ignore = "root"]
fn ping_all_on_a_slow_uplink_names_only_the_members_with_a_fault() {
    let network = network(9);
    let start = |host: usize| builder(&network, host, Kind::Fyrd, &format!("n{host}")).arg("-profile=wan");
    let own = start(0).start();
    let peers = Vec::from_iter((1..9).map(|host| start(host).join(&own).start()));
    wait_all_alive(&Vec::from_iter(peers.iter().chain([&own])));
    // The pings to eight members need twice this rate.
    limit_uplink(&network, "256kbit");

    assert_eq!(
        own.cli(&["ping", "-all"]).success(),
        "Members tested: 8, with problems: 0\n"
    );

    let from_own = format!("ip saddr {}", network.address(0));
    let lossy = format!("{from_own} meta l4proto udp ip length < 500 numgen inc mod 5 == 4 drop");
    set_firewall_rule(&network, 2, &lossy);
    set_firewall_rule(&network, 7, &format!("{from_own} meta l4proto udp drop"));

    let run = own.cli(&["ping", "-all", "-format=json"]);
    let json: Value = serde_json::from_str(&run.stdout).expect("JSON");
    let results = json["results"].as_array().expect("results").iter();
    let found = results.map(|result| (result["name"].as_str(), result["problems"][0]["kind"].as_str()));
    assert_eq!(
        Vec::from_iter(found),
        [(Some("n2"), Some("loss")), (Some("n7"), Some("udp-blocked"))]
    );
    assert_eq!((run.code, &json["tested"]), (Some(2), &8.into()));
}

#[test]
#[ignore = "root"]
fn ping_tests_each_address_of_a_host_name() {
    let network = network(2);
    let [a, b] = [(0, "a"), (1, "b")].map(|(host, name)| builder(&network, host, Kind::Fyrd, name).start());
    let script = format!(
        "mount -t tmpfs none /mnt; printf '10.78.9.9 seed\\n{} seed\\n' >/mnt/hosts; mount --bind /mnt/hosts /etc/hosts; \
         umount -l /mnt; RESOLV_MULTI=on {} ping -rpc-addr=127.0.0.1:{} seed:{} || echo exit $?",
        network.address(1),
        env!("CARGO_BIN_EXE_fyrd"),
        a.rpc_port(),
        b.gossip_port()
    );

    let output = run(
        &network,
        0,
        &format!("unshare -m sh -ec \"{}\"", script.replace('$', "\\$")),
    );
    for part in ["10.78.9.9:", &b.address(), "TCP              ok", "exit 2"] {
        assert!(output.contains(part), "{part}: {output}");
    }
}

#[test]
#[ignore = "root"]
fn reachability_succeeds_through_a_relay_and_names_it() {
    let mut network = network(3);
    let a = builder(&network, 0, Kind::Fyrd, "a").start();
    let [b, c] =
        [(1, "b"), (2, "c")].map(|(host, name)| builder(&network, host, Kind::Fyrd, name).join(&a).start());
    wait_all_alive(&[&a, &b, &c]);
    let notes = |expected: &str| {
        eventually("the notes of reachability", TIMEOUT, || {
            let run = a.cli(&["reachability", "-wait=all"]);
            let is_expected = run.code == Some(0) && run.stderr == expected;
            is_expected.then_some(()).ok_or_else(|| format!("{run:?}"))
        });
    };

    network.cut(&[0, 1], &[0, 1]);
    notes("Note: 'b' answered through 'c'. To test the direct path, run: fyrd ping b\n");
    network.heal();
    notes("");
}

#[test]
#[ignore = "root"]
fn the_gateway_and_the_tunnel_of_a_guest_are_shown() {
    let network = network(3);
    network.put_behind_nat(2, 200);
    network.block_udp(2, true);
    let gateway = builder(&network, 0, Kind::Fyrd, "gateway")
        .arg("-gateway")
        .start();
    let server = builder(&network, 1, Kind::Fyrd, "server").join(&gateway).start();
    let guest = builder(&network, 2, Kind::Fyrd, "guest").arg(format!("-via={}", gateway.address()));
    let guest = guest.join(&gateway).start();
    wait_all_alive(&[&gateway, &server, &guest]);

    assert_eq!(expect_ping(&server, "guest", 0, &[])["gateway"], "gateway");
    assert_eq!(expect_ping(&guest, "server", 0, &[])["tunnelled"], true);
}

#[test]
#[ignore = "root"]
fn a_gateway_and_its_dns_server_reply_from_a_floating_address() {
    const FLOATING: &str = "10.78.1.9";
    let network = network(2);
    network.put_behind_nat(1, 200);
    run(&network, 0, &format!("ip addr add {FLOATING}/24 dev eth0"));
    let gateway = builder(&network, 0, Kind::Fyrd, "gateway").host("0.0.0.0");
    let advertise = format!("-advertise={FLOATING}:7946");
    let gateway = gateway.args([
        "-gateway",
        "-bind=0.0.0.0:7946",
        &advertise,
        "-dns-addr=0.0.0.0:53",
    ]);
    let gateway = gateway.start();
    let guest = builder(&network, 1, Kind::Fyrd, "guest");
    let guest = guest
        .args(["via", "join"].map(|flag| format!("-{flag}={FLOATING}:7946")))
        .start();
    wait_all_alive(&[&gateway, &guest]);

    assert_eq!(expect_ping(&guest, "gateway", 0, &[])["tunnelled"], false);
    let answer = run(
        &network,
        1,
        &format!("dig +short +notcp @{FLOATING} gateway.node.fyrd"),
    );
    assert_eq!(answer.trim(), FLOATING);
}

#[test]
#[ignore = "namespaces"]
fn members_with_different_address_families_are_told_to_select_one() {
    let advice = |result: Value| result["problems"][0]["advice"].to_string();
    let network = network(2);
    network.ip(0, "addr add fd00::1/64 dev eth0 nodad");
    let ipv4 = builder(&network, 1, Kind::Fyrd, "ipv4")
        .arg("-profile=wan")
        .start();
    let dual = builder(&network, 0, Kind::Fyrd, "dual")
        .host("0.0.0.0")
        .join(&ipv4);
    let dual = dual.args(["-profile=wan", "-advertise=[fd00::1]:{port}"]).start();
    wait_all_alive(&[&ipv4, &dual]);

    let outbound = advice(expect_ping(&dual, "ipv4", 2, &["advertise"]));
    assert!(
        outbound.contains("this host advertises IPv6, and the target IPv4"),
        "{outbound}"
    );
    assert!(
        outbound.contains("-advertise") && !outbound.contains("is behind NAT"),
        "{outbound}"
    );
    let inbound = advice(expect_ping(&ipv4, "dual", 3, &["no-route"]));
    assert!(
        inbound.contains("this host advertises IPv4, and the target IPv6"),
        "{inbound}"
    );

    let stranger = advice(expect_ping(&ipv4, "[fd00::2]:7946", 3, &["no-route"]));
    assert!(!stranger.contains("families"), "{stranger}");

    // A refusal shows that the target's address family is reachable.
    drop(ipv4);
    let stopped = advice(expect_ping(&dual, "ipv4", 3, &["no-agent"]));
    assert!(!stopped.contains("families"), "{stopped}");
}

#[test]
#[ignore = "namespaces"]
fn a_missing_route_within_one_address_family_is_not_blamed_on_families() {
    let network = network(2);
    let a = builder(&network, 0, Kind::Fyrd, "a").start();
    let b = builder(&network, 1, Kind::Fyrd, "b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    network.block_route(0, 1, "unreachable");
    let result = expect_ping(&a, "b", 3, &["no-route"]).to_string();
    assert!(!result.contains("families"), "{result}");
    assert!(result.contains("-advertise=IP:PORT"), "{result}");
}
