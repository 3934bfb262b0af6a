//! A host behind NAT and its gateway, in a cluster with Serf members.

use crate::support::network::RoutedNetwork;
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, assert_fast_gossip, eventually, wait_all_alive};

/// Starts these members, each on its own host. The first ones are gateways.
fn start_servers(network: &RoutedNetwork, members: &[(Kind, &str)], gateways: usize) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (host, &(kind, name)) in members.iter().enumerate() {
        let mut builder = AgentBuilder::new(kind, name)
            .host(&network.address(host))
            .launcher(&network.launcher(host));
        if host < gateways {
            builder = builder.args(["-gateway", "-snapshot=kept"]);
        }
        if kind == Kind::Serf {
            builder = builder.arg("-event-handler=member-failed,member-leave=cat >>gone");
        }
        agents.push(match agents.first() {
            Some(first) => builder.join(first).start(),
            None => builder.start(),
        });
    }
    agents
}

#[test]
#[ignore = "root"]
fn a_host_behind_nat_stays_a_member_across_a_gateway_restart() {
    let network = RoutedNetwork::new(4)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.put_behind_nat(3, 200);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = start_servers(&network, &members, 1);
    let gateway = agents[0].address();
    let laptop = AgentBuilder::new(Kind::Fyrd, "laptop")
        .host(&network.address(3))
        .launcher(&network.launcher(3))
        .arg(format!("-via={gateway}"))
        .arg("-event-handler=query:load=echo fine")
        .join(&agents[0]);
    agents.push(laptop.start());
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    let laptop_address = |agent: &Agent| {
        let members = agent.members().expect("members");
        let laptop = members.into_iter().find(|member| member.name == "laptop");
        laptop.expect("the laptop").addr
    };
    let announced = laptop_address(&agents[2]);
    assert!(
        announced.starts_with(&format!("{}:", network.address(0))),
        "{announced}"
    );

    for asker in &agents {
        eventually(&format!("{} gets an answer", asker.name()), TIMEOUT, || {
            let printed = asker.cli(&["query", "-node=laptop", "load"]).stdout;
            if printed.contains("Response from 'laptop': fine") {
                Ok(())
            } else {
                Err(printed)
            }
        });
    }
    assert_fast_gossip(&agents[1], &agents[3], "in");
    assert_fast_gossip(&agents[3], &agents[1], "out");

    agents[0].kill();
    agents[0].restart();
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    assert_eq!(laptop_address(&agents[2]), announced);
    assert_eq!(agents[1].log_count("EventMemberFailed: laptop"), 0);
}

#[test]
#[ignore = "root"]
fn a_host_without_udp_stays_a_member_across_a_gateway_restart() {
    let network = RoutedNetwork::new(4)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.put_behind_nat(3, 200);
    network.block_udp(3, true);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = start_servers(&network, &members, 1);
    let laptop = AgentBuilder::new(Kind::Fyrd, "laptop")
        .host(&network.address(3))
        .launcher(&network.launcher(3))
        .arg(format!("-via={}", agents[0].address()))
        .arg("-event-handler=query:load=echo fine")
        .join(&agents[0]);
    agents.push(laptop.start());

    for restarts in 0..2 {
        wait_all_alive(&agents.iter().collect::<Vec<_>>());
        for asker in &agents {
            eventually(&format!("{} gets an answer", asker.name()), TIMEOUT, || {
                let printed = asker.cli(&["query", "-node=laptop", "load"]).stdout;
                if printed.contains("Response from 'laptop': fine") {
                    Ok(())
                } else {
                    Err(printed)
                }
            });
        }
        assert_fast_gossip(&agents[2], &agents[3], &format!("deploy{restarts}-"));
        if restarts == 0 {
            agents[0].kill();
            agents[0].restart();
        }
    }

    for peer in &agents[1..3] {
        assert_eq!(peer.log_count("EventMemberFailed: laptop"), 0, "{}", peer.name());
    }

    network.block_udp(3, false);
    agents[3].wait_for_log("UDP to the gateway works again");
    assert_fast_gossip(&agents[1], &agents[3], "udp");
}

#[test]
#[ignore = "root"]
fn a_guest_reports_that_its_via_host_is_not_a_gateway() {
    let network = RoutedNetwork::new(2)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let host = AgentBuilder::new(Kind::Fyrd, "alpha")
        .host(&network.address(0))
        .launcher(&network.launcher(0))
        .start();
    let guest = AgentBuilder::new(Kind::Fyrd, "laptop")
        .host(&network.address(1))
        .launcher(&network.launcher(1))
        .arg(format!("-via={}", host.address()))
        .arg(format!("-retry-join={}", host.address()))
        .start();
    guest.wait_for_log("answers, but is not a gateway: start its agent with -gateway");
    assert_eq!(host.statuses().expect("members").len(), 1);
}

#[test]
#[ignore = "root"]
fn a_full_gateway_logs_the_refused_guest_and_the_setting_to_widen() {
    let network = RoutedNetwork::new(3)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let on_host = |host, name| {
        AgentBuilder::new(Kind::Fyrd, name)
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let gateway = on_host(0, "alpha")
        .with_file("ports.json", r#"{"gateway_ports": "17946-17946"}"#)
        .args(["-gateway", "-config-file=ports.json"])
        .start();
    let start_guest = |host, name| {
        on_host(host, name)
            .arg(format!("-via={}", gateway.address()))
            .arg(format!("-retry-join={}", gateway.address()))
            .start()
    };
    let first = start_guest(1, "first");
    wait_all_alive(&[&gateway, &first]);

    let second = start_guest(2, "second");

    gateway.wait_for_log(
        "No free port for the guest second: ports 17946 to 17946 are all allocated; widen gateway_ports",
    );
    second.wait_for_log("The gateway refused to allocate a port for this host");
}

#[test]
#[ignore = "root"]
fn a_host_behind_nat_discovers_a_gateway_before_announcing_itself() {
    let network = RoutedNetwork::new(6)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.put_behind_nat(3, 200);
    network.put_behind_nat(5, 201);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = start_servers(&network, &members, 1);
    let joining = |agents: &[Agent], name: &str, host: usize| {
        // The member list comes from the Serf agent. A gateway dials back into another network only on its own port
        // number.
        AgentBuilder::new(Kind::Fyrd, name)
            .host(&network.address(host))
            .same_port_as(&agents[0])
            .launcher(&network.launcher(host))
            .join(&agents[2])
    };

    let laptop = joining(&agents, "laptop", 3).start();
    let open = joining(&agents, "open", 4).start();
    agents.extend([laptop, open]);
    let verdict = "so this host becomes its guest (disable with -via=none)";
    agents[3].wait_for_log(verdict);
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    // If an overloaded gateway dials back too late, `open` is a guest until it has tested its address again.
    for agent in &agents {
        eventually("only the laptop is a guest", TIMEOUT, || {
            let members = agent.members()?;
            let is_at = |name: &str, host: usize| {
                let start = format!("{}:", network.address(host));
                let mut named = members.iter().filter(|member| member.name == name);
                named.any(|member| member.addr.starts_with(&start))
            };
            if is_at("laptop", 0) && is_at("open", 4) {
                Ok(())
            } else {
                Err(format!("{}: {members:?}", agent.name()))
            }
        });
    }

    let join = |name: &str, host: usize| format!("EventMemberJoin: {name} {}", network.address(host));
    let has_met = |agent: &&Agent| agent.log_count(&join("laptop", 3)) > 0;
    assert_eq!(agents[..3].iter().find(has_met).map(Agent::name), None);

    let free = joining(&agents, "free", 5).arg("-via=none").start();
    agents[2].wait_for_log(&join("free", 5));
    assert_eq!(free.log_count(verdict), 0);
}

#[test]
#[ignore = "root"]
fn a_guest_fails_over_when_its_gateway_crashes_or_stops() {
    check_gateway_failover(false);
}

#[test]
#[ignore = "root"]
fn a_guest_without_udp_fails_over_to_a_second_gateway() {
    check_gateway_failover(true);
}

fn check_gateway_failover(without_udp: bool) {
    let network = RoutedNetwork::new(6)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.put_behind_nat(5, 200);
    if without_udp {
        network.block_udp(5, true);
    }
    let members = [
        (Kind::Fyrd, "alpha"),
        (Kind::Fyrd, "beta"),
        (Kind::Fyrd, "gamma"),
        (Kind::Serf, "old"),
        (Kind::Serf, "older"),
    ];
    let mut agents = start_servers(&network, &members, 2);
    let laptop = AgentBuilder::new(Kind::Fyrd, "laptop")
        .host(&network.address(5))
        .launcher(&network.launcher(5))
        .arg(format!("-via={}", agents[0].address()))
        .join(&agents[0]);
    agents.push(laptop.start());
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    let has_port = "The guest laptop has port";
    agents[1].wait_for_log(has_port);

    agents[0].kill();
    wait_for_laptop_at(&agents[1..], &network.address(1));
    assert_fast_gossip(&agents[2], &agents[5], "deploy");

    // Fail back, this time by a planned shutdown. The laptop first needs a spare port at the restarted gateway, whose
    // log still has the lines of its first run.
    let before = agents[0].log_count(has_port);
    agents[0].restart();
    agents[0].wait_for_log_count(has_port, before + 1);
    agents[1].signal("TERM");
    agents[5].wait_for_log("is shutting down");
    agents.remove(1);
    wait_for_laptop_at(&agents, &network.address(0));

    for agent in &agents {
        // Serf logs a failure and a join of the laptop, but its handlers run only for the gateways.
        if agent.kind() == Kind::Serf {
            assert!(agent.lines("gone").iter().all(|line| !line.starts_with("laptop")));
        } else {
            assert_eq!(agent.log_count("EventMemberFailed: laptop"), 0);
        }
    }
}

/// Waits until all list the laptop as alive at the gateway with this address.
fn wait_for_laptop_at(viewers: &[Agent], gateway: &str) {
    let there = format!("{gateway}:");
    for viewer in viewers {
        let what = format!("{} sees the laptop at {gateway}", viewer.name());
        eventually(&what, TIMEOUT, || {
            let members = viewer.members()?;
            let is_there = members.iter().any(|member| {
                member.name == "laptop" && member.status == "alive" && member.addr.starts_with(&there)
            });
            if is_there {
                Ok(())
            } else {
                Err(format!("{members:?}"))
            }
        });
    }
}
