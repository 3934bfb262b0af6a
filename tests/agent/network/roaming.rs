//! An agent keeps a working address while its network changes, beside Serf and the last release.
//!
//! `FYRD_RELEASE` names the binary of a release for the member `release`. Without it, that member runs this build.

mod fallbacks;

use std::process::Command;
use std::time::Duration;

use crate::support::network::Routed;
use crate::support::{
    Agent, KEY_32, Kind, Plan, TIMEOUT, all_alive, all_see, eventually, http, side_by_side,
};

/// The promise is 15 s. The rest is for a busy machine, and is less than Serf needs to forget a failed member.
const MOVE: Duration = Duration::from_secs(22);

fn network(hosts: usize) -> Routed {
    Routed::new(hosts).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"))
}

/// An agent without `-bind`.
fn plan(network: &Routed, host: usize, kind: Kind, name: &str) -> Plan {
    let plan = Plan::new(kind, name).key(Some(KEY_32));
    plan.host("0.0.0.0").launcher(&network.launcher(host))
}

/// The same for the member that runs a release.
fn release(network: &Routed, host: usize, name: &str) -> Plan {
    let choose = r#"program=${FYRD_RELEASE:-$0}; exec "$program" "$@""#;
    let launcher = [
        network.launcher(host),
        ["sh", "-c", choose].map(String::from).to_vec(),
    ]
    .concat();
    Plan::new(Kind::Fyrd, name).key(Some(KEY_32)).launcher(&launcher)
}

fn at(network: &Routed, host: usize, agent: &Agent) -> String {
    format!("{}:{}", network.address(host), agent.gossip_port())
}

/// The members `serf` and `release` on the first two hosts.
fn servers(network: &Routed) -> [Agent; 2] {
    let serf = plan(network, 0, Kind::Serf, "serf")
        .host(&network.address(0))
        .start();
    let release = release(network, 1, "release").host(&network.address(1));
    let release = release.join(&serf).start();
    [serf, release]
}

#[track_caller]
fn is_listed(agents: &[&Agent], name: &str, ip: &str, within: Duration) {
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
fn is_reached(agent: &Agent, how: &str) {
    eventually(how, TIMEOUT, || match &agent.info()["fyrd"]["reached"] {
        reached if reached.contains(how) => Ok(()),
        reached => Err(reached.clone()),
    });
}

#[test]
#[ignore = "namespaces"]
fn a_running_agent_follows_a_new_lease_even_after_serf_has_declared_it_failed() {
    side_by_side(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = servers(&network);
        let mover = plan(&network, 2, Kind::Fyrd, "mover")
            .args(*flag)
            .join(&serf)
            .start();
        all_alive(&[&serf, &release, &mover]);
        network.renumber(2, Some("10.78.3.50"));
        is_listed(&[&serf, &release, &mover], "mover", "10.78.3.50", MOVE);
        let address = format!("10.78.3.50:{}", mover.gossip_port());
        assert_eq!(mover.info()["fyrd"]["gossip_addr"], address);
        is_reached(&mover, &format!("directly at {address} on eth0"));

        network.renumber(2, None);
        serf.says("EventMemberFailed: mover");
        all_see(
            &[&serf, &release],
            &[("mover", "failed"), ("release", "alive"), ("serf", "alive")],
        );
        assert_ne!(mover.cli(&["owner", "job"]).code, Some(0));
        network.renumber(2, Some("10.78.3.51"));
        is_listed(&[&serf, &release, &mover], "mover", "10.78.3.51", MOVE);
        all_alive(&[&serf, &release, &mover]);
    });
}

#[test]
#[ignore = "root"]
fn a_laptop_takes_a_gateway_at_home_and_says_so_when_it_has_none() {
    let network = network(4);
    let [serf, release] = servers(&network);
    let gateway = plan(&network, 2, Kind::Fyrd, "alpha").arg("-gateway");
    let mut gateway = gateway.join(&serf).start();
    network.renumber(3, Some("10.78.4.50"));
    let laptop = plan(&network, 3, Kind::Fyrd, "laptop").port_of(&gateway);
    let laptop = laptop.arg(http::FLAG).join(&serf).start();
    is_listed(&[&serf, &release], "laptop", "10.78.4.50", TIMEOUT);

    network.hide(3, 200);
    network.renumber(3, Some(&network.address(3)));
    is_listed(&[&serf, &release], "laptop", &network.address(2), MOVE);
    is_reached(&laptop, "through alpha, checked ");
    let members = serf.members().expect("members");
    assert!(
        members[1].tags["fyrd-guest"].starts_with(&at(&network, 3, &laptop)),
        "{members:?}"
    );
    let counts = &gateway.info()["gateway"];
    assert_eq!([&counts["guests"], &counts["guests_spare"]], ["1", "0"]);
    let shown = &http::get(&laptop, "/v1/self").json()["reachability"];
    assert_eq!([&shown["path"], &shown["gateway"]["name"]], ["gateway", "alpha"]);

    gateway.kill();
    laptop.says("No member can reach this host");
    is_reached(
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
    is_listed(&[&serf, &release], "laptop", &network.address(2), TIMEOUT);
    is_reached(&laptop, "through alpha");
    assert_eq!(laptop.times_said("No member can reach this host"), 1);
}

#[test]
#[ignore = "namespaces"]
fn an_agent_waits_for_an_address_if_it_has_seeds_to_retry() {
    side_by_side(&[None, Some("-iface=eth0")], |flag| {
        let network = network(3);
        let [serf, release] = servers(&network);
        network.renumber(2, None);
        let early = plan(&network, 2, Kind::Fyrd, "early").args(*flag);
        let ended = early
            .clone()
            .join(&serf)
            .try_start()
            .expect_err("it has no reason to wait");
        assert_eq!(ended.code, Some(1), "{}", ended.output);
        let early = early.arg(format!("-retry-join={}", serf.address())).start();
        is_reached(
            &early,
            "no member reaches this host: it has no private IP address yet",
        );
        // DHCP clients add the route after the address.
        network.route_to(2, "10.78.3.50");
        network.ip(2, "addr add 10.78.3.50/32 dev eth0");
        early.says("retrying in 30s");
        network.ip(2, "route add default via 10.78.3.1 dev eth0 onlink");
        is_listed(&[&serf, &release], "early", "10.78.3.50", MOVE);
    });
}

#[test]
#[ignore = "namespaces"]
fn a_server_with_a_public_address_and_docker_announces_the_one_that_works() {
    side_by_side(&[Kind::Serf, Kind::Fyrd], |kind| {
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
            Kind::Serf => plan(&network, 0, Kind::Serf, "seed"),
            _ => release(&network, 0, "seed"),
        };
        let seed = seed.host("203.0.113.1").start();
        let docker = plan(&network, 1, Kind::Fyrd, "docker").join(&seed).start();
        let private = plan(&network, 2, Kind::Fyrd, "private").join(&seed).start();
        all_alive(&[&seed, &docker, &private]);
        is_listed(&[&seed, &private], "docker", "203.0.113.2", Duration::ZERO);
        is_listed(&[&seed, &docker], "private", "10.99.0.1", Duration::ZERO);
        assert!(!seed.log().contains("docker 172.17.0.1"), "{}", seed.log());
    });
}

#[test]
#[ignore = "namespaces"]
fn the_handlers_of_serf_get_an_update_with_the_new_address() {
    let network = network(2);
    let handler = r#"-event-handler=echo "$SERF_EVENT $(cat)" | xargs"#;
    let serf = plan(&network, 0, Kind::Serf, "serf").host(&network.address(0));
    let serf = serf.args([handler, "-log-level=debug"]).start();
    let mover = plan(&network, 1, Kind::Fyrd, "mover").arg("-tag=role=web");
    let _mover = mover.join(&serf).start();
    serf.says("mover 10.78.2.2 web role=web");
    network.renumber(1, Some("10.78.2.50"));
    serf.says("member-update mover 10.78.2.50 web role=web");
}

#[test]
#[ignore = "namespaces"]
fn serf_follows_an_agent_that_crashes_and_comes_back_at_another_address() {
    let network = network(3);
    let [serf, release] = servers(&network);
    let mut mover = plan(&network, 2, Kind::Fyrd, "mover").join(&serf).start();
    all_alive(&[&serf, &release, &mover]);
    mover.kill();
    network.renumber(2, Some("10.78.3.50"));
    mover.restart();
    is_listed(&[&serf, &release], "mover", "10.78.3.50", MOVE);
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
        return assert!(
            String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "{output:?}"
        );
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
