//! An agent keeps a working address while its network changes, in a cluster with Serf and the last release.
//!
//! `FYRD_RELEASE` names the binary of a release for the member `release`. Without it, that member runs this build.

mod fallbacks;

use std::process::Command;
use std::time::Duration;

use crate::support::network::RoutedNetwork;
use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, http, run_in_parallel, wait_all_alive,
    wait_for_statuses,
};

/// The documented 15 s, plus a margin for a busy machine. It is less than Serf needs to forget a failed member.
const MOVE_TIMEOUT: Duration = Duration::from_secs(22);

fn network(hosts: usize) -> RoutedNetwork {
    RoutedNetwork::new(hosts).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"))
}

/// An agent without `-bind`.
fn builder(network: &RoutedNetwork, host: usize, kind: Kind, name: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(kind, name).key(Some(KEY_32));
    builder.host("0.0.0.0").launcher(&network.launcher(host))
}

/// An agent that runs the binary in `FYRD_RELEASE`, if that is set.
fn release(network: &RoutedNetwork, host: usize, name: &str) -> AgentBuilder {
    let choose = r#"program=${FYRD_RELEASE:-$0}; exec "$program" "$@""#;
    let launcher = [
        network.launcher(host),
        ["sh", "-c", choose].map(String::from).to_vec(),
    ]
    .concat();
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .launcher(&launcher)
}

fn gossip_address(network: &RoutedNetwork, host: usize, agent: &Agent) -> String {
    format!("{}:{}", network.address(host), agent.gossip_port())
}

/// The members `serf` and `release` on the first two hosts.
fn start_servers(network: &RoutedNetwork) -> [Agent; 2] {
    let serf = builder(network, 0, Kind::Serf, "serf")
        .host(&network.address(0))
        .start();
    let release = release(network, 1, "release").host(&network.address(1));
    let release = release.join(&serf).start();
    [serf, release]
}

#[track_caller]
fn wait_until_listed(agents: &[&Agent], name: &str, ip: &str, within: Duration) {
    eventually(&format!("{name} is alive at {ip}"), within, || {
        for agent in agents {
            let members = agent.members()?;
            let member = members.iter().find(|member| member.name == name);
            if !member
                .is_some_and(|member| member.status == "alive" && member.addr.starts_with(&format!("{ip}:")))
            {
                return Err(format!("{} has {member:?}", agent.name()));
            }
        }
        Ok(())
    });
}

#[track_caller]
fn wait_for_reachability(agent: &Agent, how: &str) {
    eventually(how, TIMEOUT, || match &agent.info()["fyrd"]["reached"] {
        reached if reached.contains(how) => Ok(()),
        reached => Err(reached.clone()),
    });
}

#[test]
#[ignore = "namespaces"]
fn a_running_agent_follows_a_new_lease_even_after_serf_has_declared_it_failed() {
    run_in_parallel(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = start_servers(&network);
        let mover = builder(&network, 2, Kind::Fyrd, "mover")
            .args(*flag)
            .join(&serf)
            .start();
        wait_all_alive(&[&serf, &release, &mover]);

        network.renumber(2, Some("10.78.3.50"));
        wait_until_listed(&[&serf, &release, &mover], "mover", "10.78.3.50", MOVE_TIMEOUT);
        let address = format!("10.78.3.50:{}", mover.gossip_port());
        assert_eq!(mover.info()["fyrd"]["gossip_addr"], address);
        wait_for_reachability(&mover, &format!("directly at {address} on eth0"));

        network.renumber(2, None);
        serf.wait_for_log("EventMemberFailed: mover");
        wait_for_statuses(
            &[&serf, &release],
            &[("mover", "failed"), ("release", "alive"), ("serf", "alive")],
        );
        assert_ne!(mover.cli(&["owner", "job"]).code, Some(0));
        network.renumber(2, Some("10.78.3.51"));
        wait_until_listed(&[&serf, &release, &mover], "mover", "10.78.3.51", MOVE_TIMEOUT);
        wait_all_alive(&[&serf, &release, &mover]);
    });
}

#[test]
#[ignore = "root"]
fn a_laptop_uses_a_gateway_behind_nat_and_reports_losing_it() {
    let network = network(4);
    let [serf, release] = start_servers(&network);
    let gateway = builder(&network, 2, Kind::Fyrd, "alpha").arg("-gateway");
    let mut gateway = gateway.join(&serf).start();
    network.renumber(3, Some("10.78.4.50"));
    let laptop = builder(&network, 3, Kind::Fyrd, "laptop").same_port_as(&gateway);
    let laptop = laptop.arg(http::FLAG).join(&serf).start();
    wait_until_listed(&[&serf, &release], "laptop", "10.78.4.50", TIMEOUT);

    network.put_behind_nat(3, 200);
    network.renumber(3, Some(&network.address(3)));
    wait_until_listed(&[&serf, &release], "laptop", &network.address(2), MOVE_TIMEOUT);
    wait_for_reachability(&laptop, "through alpha, checked ");
    let members = serf.members().expect("members");
    assert!(
        members[1].tags["fyrd-guest"].starts_with(&gossip_address(&network, 3, &laptop)),
        "{members:?}"
    );
    let counts = &gateway.info()["gateway"];
    assert_eq!([&counts["guests"], &counts["guests_spare"]], ["1", "0"]);
    let shown = &http::get(&laptop, "/v1/self").json()["reachability"];
    assert_eq!([&shown["path"], &shown["gateway"]["name"]], ["gateway", "alpha"]);

    gateway.kill();
    laptop.wait_for_log("No member can reach this host");
    wait_for_reachability(
        &laptop,
        "no member reaches this host: its gateway does not answer",
    );
    assert_eq!(http::get(&laptop, "/readyz").status, 503);
    assert!(
        http::get(&laptop, "/metrics")
            .body
            .contains("fyrd_reachability{path=\"none\"} 1")
    );

    gateway.restart();
    wait_until_listed(&[&serf, &release], "laptop", &network.address(2), TIMEOUT);
    wait_for_reachability(&laptop, "through alpha");
    assert_eq!(laptop.log_count("No member can reach this host"), 1);
}

#[test]
#[ignore = "namespaces"]
fn an_agent_waits_for_an_address_if_it_has_seeds_to_retry() {
    run_in_parallel(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = start_servers(&network);
        network.renumber(2, None);
        let early = builder(&network, 2, Kind::Fyrd, "early").args(*flag);
        let exit = early
            .clone()
            .join(&serf)
            .try_start()
            .expect_err("it has no reason to wait");
        assert_eq!(exit.code, Some(1), "{}", exit.output);

        let early = early.arg(format!("-retry-join={}", serf.address())).start();
        wait_for_reachability(
            &early,
            "no member reaches this host: it has no private IP address yet",
        );

        // DHCP clients add the route after the address.
        network.route_to(2, "10.78.3.50");
        network.ip(2, "addr add 10.78.3.50/32 dev eth0");
        early.wait_for_log("retrying in 30s");
        network.ip(2, "route add default via 10.78.3.1 dev eth0 onlink");
        wait_until_listed(&[&serf, &release], "early", "10.78.3.50", MOVE_TIMEOUT);
    });
}

#[test]
#[ignore = "namespaces"]
fn a_docker_host_advertises_its_reachable_address() {
    run_in_parallel(&[Kind::Serf, Kind::Fyrd], |kind| {
        let network = network(3);
        for host in 0..3 {
            network.renumber(host, Some(&format!("203.0.113.{}", host + 1)));
            network.add_bridge(host, "172.17.0.1/16");
        }
        // The first private address of this host works, although it is not on the route.
        network.add_bridge(2, "10.99.0.1/32");
        network.route_to(2, "10.99.0.1");
        network.ip(2, "link del br-172.17.0.1");

        let seed = match kind {
            Kind::Serf => builder(&network, 0, Kind::Serf, "seed"),
            _ => release(&network, 0, "seed"),
        };
        let seed = seed.host("203.0.113.1").start();
        let docker = builder(&network, 1, Kind::Fyrd, "docker").join(&seed).start();
        let private = builder(&network, 2, Kind::Fyrd, "private").join(&seed).start();
        wait_all_alive(&[&seed, &docker, &private]);

        wait_until_listed(&[&seed, &private], "docker", "203.0.113.2", Duration::ZERO);
        wait_until_listed(&[&seed, &docker], "private", "10.99.0.1", Duration::ZERO);
        assert!(!seed.log().contains("docker 172.17.0.1"), "{}", seed.log());
    });
}

#[test]
#[ignore = "namespaces"]
fn the_handlers_of_serf_get_an_update_with_the_new_address() {
    let network = network(2);
    let handler = r#"-event-handler=echo "$SERF_EVENT $(cat)" | xargs"#;
    let serf = builder(&network, 0, Kind::Serf, "serf").host(&network.address(0));
    let serf = serf.args([handler, "-log-level=debug"]).start();
    let mover = builder(&network, 1, Kind::Fyrd, "mover").arg("-tag=role=web");
    let _mover = mover.join(&serf).start();
    serf.wait_for_log("mover 10.78.2.2 web role=web");
    network.renumber(1, Some("10.78.2.50"));
    serf.wait_for_log("member-update mover 10.78.2.50 web role=web");
}

#[test]
#[ignore = "namespaces"]
fn serf_follows_an_agent_that_crashes_and_comes_back_at_another_address() {
    let network = network(3);
    let [serf, release] = start_servers(&network);
    let mut mover = builder(&network, 2, Kind::Fyrd, "mover").join(&serf).start();
    wait_all_alive(&[&serf, &release, &mover]);
    mover.kill();
    network.renumber(2, Some("10.78.3.50"));
    mover.restart();
    wait_until_listed(&[&serf, &release], "mover", "10.78.3.50", MOVE_TIMEOUT);
}

/// The test runs itself in a network namespace, where `FYRD_INSIDE` is set.
#[test]
#[ignore = "namespaces"]
fn a_program_that_opts_in_follows_the_address_of_its_host() {
    const NAME: &str = "network::roaming::a_program_that_opts_in_follows_the_address_of_its_host";
    if std::env::var_os("FYRD_INSIDE").is_none() {
        let network = network(1);
        let launcher = network.launcher(0);
        let mut command = Command::new(&launcher[0]);
        command
            .args(&launcher[1..])
            .arg(std::env::current_exe().expect("the test binary"));
        let output = command
            .args(["--ignored", "--exact", NAME])
            .env("FYRD_INSIDE", "1")
            .output();
        let output = output.expect("the test binary runs");
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "{output:?}"
        );
        return;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let builder = |name| fyrd::Agent::builder(name).bind("0.0.0.0:0");
    let fixed = runtime.block_on(builder("fixed").start()).expect("it starts");
    let follower = runtime
        .block_on(builder("follower").follow_network().start())
        .expect("it starts");

    let script = "ip addr flush dev eth0; ip addr add 10.78.1.50/24 dev eth0";
    assert!(
        Command::new("sh")
            .args(["-ec", script])
            .status()
            .expect("a shell")
            .success()
    );
    eventually("the address follows", TIMEOUT, || {
        match follower.address().ip().to_string() {
            ip if ip == "10.78.1.50" => Ok(()),
            ip => Err(ip),
        }
    });
    assert_eq!(fixed.address().ip().to_string(), "10.78.1.2");
}
