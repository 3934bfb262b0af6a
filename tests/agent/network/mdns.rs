//! Discovery by mDNS: agents of both kinds find each other, in a network of the test's own.
//!
//! Without network namespaces these tests fail: discovery would go unchecked.

use std::process::Command;
use std::time::Duration;

use crate::support::network::{Network, PRIVATE_ADDRESS, SwitchedNetwork};
use crate::support::{self, Agent, AgentBuilder, Kind, eventually, wait_all_alive};

/// A network whose IPv6 addresses have passed duplicate address detection, which takes a second. Until then, Serf
/// cannot send multicast, and it does not retry for a minute.
fn network() -> Network {
    let network =
        Network::new().unwrap_or_else(|error| panic!("a network namespace is needed for this test: {error}"));
    let launcher = network.launcher();
    eventually("the network's addresses can be used", support::TIMEOUT, || {
        let ip = |args: &[&str]| {
            let output = Command::new(&launcher[0])
                .args(&launcher[1..])
                .args(["ip", "-6", "addr", "show", "scope", "link"])
                .args(args)
                .output();
            String::from_utf8_lossy(&output.expect("`ip` runs").stdout).into_owned()
        };
        let all = ip(&[]);
        let unusable = ip(&["tentative"]);
        if all.matches("inet6 fe80:").count() == 2 && unusable.is_empty() {
            Ok(())
        } else {
            Err(all)
        }
    });
    network
}

/// An agent that discovers the others of a cluster.
fn builder(network: &Network, kind: Kind, name: &str, cluster: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name)
        .host(PRIVATE_ADDRESS)
        .launcher(&network.launcher())
        .arg(format!("-discover={cluster}"))
}

/// The second agent sends an mDNS query at startup, so it discovers the first.
fn assert_discovers(second: Kind, first: Kind) {
    let network = network();
    let one = builder(&network, first, "one", "testc").start();
    let two = builder(&network, second, "two", "testc").start();
    wait_all_alive(&[&one, &two]);
    two.wait_for_log("[INFO] agent.mdns: Joined ");

    // The second agent found the first one, not the other way round a minute later.
    let log = two.log();
    let joining = log.lines().find(|line| line.contains("agent: joining: ["));
    let joining = joining.expect("a line that says whom it joins");
    assert!(joining.contains(&one.address()), "{joining}");
    assert!(!one.log().contains("agent.mdns: Joined 2 hosts"), "{}", one.log());
    assert!(
        two.log().contains("                   mDNS cluster: testc\n"),
        "{}",
        two.log()
    );
}

#[test]
#[ignore = "namespaces"]
fn fyrd_finds_serf() {
    assert_discovers(Kind::Fyrd, Kind::Serf);
}

#[test]
#[ignore = "namespaces"]
fn serf_finds_fyrd() {
    assert_discovers(Kind::Serf, Kind::Fyrd);
}

#[test]
#[ignore = "namespaces"]
fn fyrd_finds_fyrd_and_not_another_cluster() {
    let network = network();
    let one = builder(&network, Kind::Fyrd, "one.with dots", "Testc").start();
    let other = builder(&network, Kind::Fyrd, "other", "otherc").start();
    let two = builder(&network, Kind::Fyrd, "two", "testC").start();
    wait_all_alive(&[&one, &two]);
    assert_eq!(other.members().unwrap().len(), 1);
}

#[test]
#[ignore = "namespaces"]
fn all_discovered_members_are_contacted_in_a_single_join() {
    let network = network();
    let kinds = [Kind::Fyrd, Kind::Serf, Kind::Fyrd];
    let first: Vec<Agent> = kinds
        .iter()
        .enumerate()
        .map(|(number, kind)| builder(&network, *kind, &format!("n{number}"), "c").start())
        .collect();
    let last = builder(&network, Kind::Fyrd, "last", "c").start();
    let all: Vec<&Agent> = first.iter().chain([&last]).collect();
    wait_all_alive(&all);

    last.wait_for_log("[INFO] agent.mdns: Joined 3 hosts");
    assert_eq!(
        last.log().matches("agent: joining: [").count(),
        1,
        "{}",
        last.log()
    );
}

#[test]
#[ignore = "namespaces"]
fn discovery_works_over_ipv6_only() {
    let network = network();
    let only_v6 = |name: &str| {
        builder(&network, Kind::Fyrd, name, "c")
            .arg("-mdns-disable-ipv4")
            .start()
    };
    let one = only_v6("one");
    let two = only_v6("two");
    wait_all_alive(&[&one, &two]);
}

#[test]
#[ignore = "namespaces"]
fn mdns_iface_limits_discovery_to_one_interface() {
    let network = network();
    let here = builder(&network, Kind::Fyrd, "here", "c")
        .arg("-mdns-iface=here")
        .start();
    // Multicast over the loopback does not reach other interfaces.
    let away = builder(&network, Kind::Fyrd, "away", "c")
        .args(["-mdns-iface=lo", "-mdns-disable-ipv6"])
        .start();
    let two = builder(&network, Kind::Fyrd, "two", "c")
        .arg("-mdns-iface=here")
        .start();
    wait_all_alive(&[&here, &two]);
    assert_eq!(away.members().unwrap().len(), 1);
}

/// Checks the predictable bytes of the response to a third-party mDNS query.
#[test]
#[ignore = "namespaces"]
fn a_third_party_mdns_query_gets_a_unicast_response() {
    let network = network();
    let agent = builder(&network, Kind::Fyrd, "n1", "c").start();
    let script = "import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.settimeout(20)
s.sendto(bytes.fromhex('1234' '0000' '0001' '0000' '0000' '0000' '07') + b'_serf_c' + b'\\x04_tcp\\x05local\\0'
    + bytes.fromhex('000c8001'), ('224.0.0.251', 5353))
answer, source = s.recvfrom(9000)
print(source[1], answer.hex())";

    let launcher = network.launcher();
    let output = Command::new(&launcher[0])
        .args(&launcher[1..])
        .args(["python3", "-c", script])
        .output()
        .unwrap();

    let text = String::from_utf8(output.stdout).unwrap();
    let (port, answer) = text.trim().split_once(' ').expect("an answer");
    assert_eq!(port, "5353");
    // The response echoes the ID, because the query asked for a unicast response.
    assert!(answer.starts_with("123484000000000400000000"), "{answer}");
    let srv_data = format!("000a0001{:04x}", agent.gossip_port());
    let txt_data: String = "\u{10}Serf 'c' cluster"
        .bytes()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    for part in [&srv_data, &txt_data, "000100010000007800040a4d0001"] {
        assert!(answer.contains(part), "{part} in {answer}");
    }
}

#[test]
#[ignore = "namespaces"]
fn errors_of_discovery_are_reported() {
    let network = network();
    let table: [(&[&str], &str); 3] = [
        (
            &["-mdns-disable-ipv4", "-mdns-disable-ipv6"],
            "==> Error starting mDNS listener: No multicast listeners could be started: both IPv4 and IPv6 are disabled\n",
        ),
        (
            &["-mdns-iface=nosuch"],
            "==> Invalid mDNS network interface: route ip+net: no such network interface\n",
        ),
        (
            &["-discover=ccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"],
            "==> Error starting mDNS listener: the cluster name 'ccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc' is too long, the limit is 57 bytes\n",
        ),
    ];
    for (flags, expected) in table {
        let exit = builder(&network, Kind::Fyrd, "n1", "c")
            .args(flags.iter().copied())
            .try_start()
            .unwrap_err();
        assert_eq!(exit.code, Some(1));
        assert!(exit.output.ends_with(expected), "{}", exit.output);
    }
}

/// A host that cannot be joined is named, and does not keep the others from being joined later.
#[test]
#[ignore = "namespaces"]
fn a_failed_join_is_logged() {
    let network = network();
    let serf = builder(&network, Kind::Fyrd, "plain", "c").start();
    let key = format!("-encrypt={}", support::KEY_16);
    let two = builder(&network, Kind::Fyrd, "sealed", "c").arg(key).start();
    two.wait_for_log(&format!(
        "[ERR] agent.mdns: Failed to join: 1 error occurred:\n\t* Failed to join {}: ",
        serf.address()
    ));
}

/// With cloned images or default host names, responses have different addresses under one host name. The second
/// cluster, which has a label, must find its members among the responses of the first.
#[test]
#[ignore = "namespaces"]
fn hosts_with_the_same_host_name_are_told_apart() {
    let network =
        SwitchedNetwork::new(6).unwrap_or_else(|error| panic!("network namespaces are needed: {error}"));
    let start = |host: usize, kind: Kind, label: &str| {
        let named = [
            "unshare",
            "-u",
            "sh",
            "-c",
            "hostname localhost && exec \"$0\" \"$@\"",
        ];
        let launcher = [network.launcher(host), named.map(str::to_owned).into()].concat();
        AgentBuilder::new(kind, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&launcher)
            .arg("-discover=c")
            .args((!label.is_empty()).then(|| format!("-label={label}")))
            .start()
    };

    let kinds = [Kind::Serf, Kind::Fyrd, Kind::Fyrd, Kind::Fyrd];
    let first: Vec<Agent> = (0..kinds.len())
        .map(|host| start(host, kinds[host], ""))
        .collect();
    let second = [4, 5].map(|host| start(host, Kind::Fyrd, "green"));

    // No agent asks again within a minute.
    eventually("the last has found the other", Duration::from_secs(30), || {
        let seen = second[1].statuses()?;
        (seen.len() == 2)
            .then_some(())
            .ok_or_else(|| format!("{seen:?}\n{}", second[1].log()))
    });
    wait_all_alive(&first.iter().collect::<Vec<_>>());
    wait_all_alive(&second.iter().collect::<Vec<_>>());
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "namespaces"]
fn a_panic_over_one_mdns_query_does_not_end_the_discovery() {
    let network = network();
    let launcher = [
        network.launcher(),
        vec!["env".to_owned(), "PLANTED_PANICS=.".to_owned()],
    ]
    .concat();
    let one = builder(&network, Kind::Fyrd, "one", "testc")
        .launcher(&launcher)
        .with_file("an mDNS query", "")
        .start();
    one.wait_for_log("Internal error (panic) in an mDNS query");

    let two = builder(&network, Kind::Fyrd, "two", "testc").start();
    wait_all_alive(&[&one, &two]);
}

/// That must hold whether or not the IPv6 socket could be opened meanwhile.
#[test]
#[ignore = "namespaces"]
fn discovery_resumes_if_a_new_address_arrives_before_its_route() {
    support::run_in_parallel(&[true, false], |&has_ipv6| {
        let network = network();
        let launcher = network.launcher();
        let run = |script: &str| {
            let status = Command::new(&launcher[0])
                .args(&launcher[1..])
                .args(["sh", "-ec", script])
                .status();
            assert!(status.expect("a shell").success());
        };
        let moved = builder(&network, Kind::Fyrd, "moved", "c")
            .host("0.0.0.0")
            .arg("-log-level=debug")
            .args((!has_ipv6).then_some("-mdns-disable-ipv6"))
            .start();

        run("ip route del default; ip addr add 10.77.1.1/24 dev here; ip addr del 10.77.0.1/24 dev here");
        moved.wait_for_log_count("one address family is unavailable", 2);
        run("ip route add default via 10.77.1.254");

        let other = builder(&network, Kind::Fyrd, "other", "c")
            .host("10.77.1.1")
            .arg("-mdns-disable-ipv6")
            .start();
        wait_all_alive(&[&moved, &other]);
        assert_eq!(moved.log_count("Error restarting mDNS"), usize::from(!has_ipv6));
        assert_eq!(moved.log_count("Restarted the mDNS listener"), 1);
        assert_eq!(other.log_count("Restarted the mDNS listener"), 0);
    });
}
