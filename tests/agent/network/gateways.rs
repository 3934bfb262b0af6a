//! A host behind address translation, and its gateway, beside members that run Serf.

use crate::support::network::Routed;
use crate::support::{Agent, Kind, Plan, TIMEOUT, all_alive, eventually, spreads_within_a_second};

/// Starts these members, each on its own host. The first ones are gateways.
fn servers(network: &Routed, members: &[(Kind, &str)], gateways: usize) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (host, &(kind, name)) in members.iter().enumerate() {
        let mut plan = Plan::new(kind, name)
            .host(&network.address(host))
            .launcher(&network.launcher(host));
        if host < gateways {
            plan = plan.args(["-gateway", "-snapshot=kept"]);
        }
        if kind == Kind::Serf {
            plan = plan.arg("-event-handler=member-failed,member-leave=cat >>gone");
        }
        agents.push(match agents.first() {
            Some(first) => plan.join(first).start(),
            None => plan.start(),
        });
    }
    agents
}

#[test]
#[ignore = "root"]
fn a_laptop_at_home_is_a_member_for_all_also_after_a_restart_of_its_gateway() {
    let network =
        Routed::new(4).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.hide(3, 200);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = servers(&network, &members, 1);
    let gateway = agents[0].address();
    let laptop = Plan::new(Kind::Fyrd, "laptop")
        .host(&network.address(3))
        .launcher(&network.launcher(3))
        .arg(format!("-via={gateway}"))
        .arg("-event-handler=query:load=echo fine")
        .join(&agents[0]);
    agents.push(laptop.start());
    all_alive(&agents.iter().collect::<Vec<_>>());
    let port = |agent: &Agent| {
        let members = agent.members().expect("members");
        let laptop = members.into_iter().find(|member| member.name == "laptop");
        laptop.expect("the laptop").addr
    };
    let announced = port(&agents[2]);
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
    spreads_within_a_second(&agents[1], &agents[3], "in");
    spreads_within_a_second(&agents[3], &agents[1], "out");
    agents[0].kill();
    agents[0].restart();
    all_alive(&agents.iter().collect::<Vec<_>>());
    assert_eq!(port(&agents[2]), announced);
    assert_eq!(agents[1].times_said("EventMemberFailed: laptop"), 0);
}

#[test]
#[ignore = "root"]
fn a_laptop_without_udp_is_a_member_for_all_also_after_a_restart_of_its_gateway() {
    let network =
        Routed::new(4).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.hide(3, 200);
    network.block_udp(3, true);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = servers(&network, &members, 1);
    let laptop = Plan::new(Kind::Fyrd, "laptop")
        .host(&network.address(3))
        .launcher(&network.launcher(3))
        .arg(format!("-via={}", agents[0].address()))
        .arg("-event-handler=query:load=echo fine")
        .join(&agents[0]);
    agents.push(laptop.start());
    for restarts in 0..2 {
        all_alive(&agents.iter().collect::<Vec<_>>());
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
        spreads_within_a_second(&agents[2], &agents[3], &format!("deploy{restarts}-"));
        if restarts == 0 {
            agents[0].kill();
            agents[0].restart();
        }
    }
    for peer in &agents[1..3] {
        assert_eq!(peer.times_said("EventMemberFailed: laptop"), 0, "{}", peer.name());
    }
    network.block_udp(3, false);
    agents[3].says("UDP to the gateway works again");
    spreads_within_a_second(&agents[1], &agents[3], "udp");
}

#[test]
#[ignore = "root"]
fn a_guest_says_what_its_gateway_lacks() {
    let network =
        Routed::new(2).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let host = Plan::new(Kind::Fyrd, "alpha")
        .host(&network.address(0))
        .launcher(&network.launcher(0))
        .start();
    let guest = Plan::new(Kind::Fyrd, "laptop")
        .host(&network.address(1))
        .launcher(&network.launcher(1))
        .arg(format!("-via={}", host.address()))
        .arg(format!("-retry-join={}", host.address()))
        .start();
    guest.says("answers, but is not a gateway: start its agent with -gateway");
    assert_eq!(host.statuses().expect("members").len(), 1);
}

#[test]
#[ignore = "root"]
fn a_laptop_that_only_joins_finds_its_gateway_before_any_member_lists_it() {
    let network =
        Routed::new(6).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.hide(3, 200);
    network.hide(5, 201);
    let members = [(Kind::Fyrd, "alpha"), (Kind::Fyrd, "beta"), (Kind::Serf, "old")];
    let mut agents = servers(&network, &members, 1);
    let joining = |agents: &[Agent], name: &str, host: usize| {
        // The member that runs Serf sends the list. In other networks, a gateway dials only its own port.
        Plan::new(Kind::Fyrd, name)
            .host(&network.address(host))
            .port_of(&agents[0])
            .launcher(&network.launcher(host))
            .join(&agents[2])
    };
    let (laptop, open) = (
        joining(&agents, "laptop", 3).start(),
        joining(&agents, "open", 4).start(),
    );
    agents.extend([laptop, open]);
    let verdict = "so this host becomes its guest (disable with -via=none)";
    agents[3].says(verdict);
    all_alive(&agents.iter().collect::<Vec<_>>());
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
    let has_met = |agent: &&Agent| agent.times_said(&join("laptop", 3)) > 0;
    assert_eq!(agents[..3].iter().find(has_met).map(Agent::name), None);
    let free = joining(&agents, "free", 5).arg("-via=none").start();
    agents[2].says(&join("free", 5));
    assert_eq!(free.times_said(verdict), 0);
}

#[test]
#[ignore = "root"]
fn a_laptop_goes_to_a_second_gateway_when_its_own_one_is_killed_or_ends() {
    goes_to_a_second_gateway(false);
}

#[test]
#[ignore = "root"]
fn a_laptop_without_udp_goes_to_a_second_gateway_too() {
    goes_to_a_second_gateway(true);
}

fn goes_to_a_second_gateway(without_udp: bool) {
    let network =
        Routed::new(6).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    network.hide(5, 200);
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
    let mut agents = servers(&network, &members, 2);
    let laptop = Plan::new(Kind::Fyrd, "laptop")
        .host(&network.address(5))
        .launcher(&network.launcher(5))
        .arg(format!("-via={}", agents[0].address()))
        .join(&agents[0]);
    agents.push(laptop.start());
    all_alive(&agents.iter().collect::<Vec<_>>());
    let has_port = "The guest laptop has port";
    agents[1].says(has_port);
    agents[0].kill();
    is_at(&agents[1..], &network.address(1));
    spreads_within_a_second(&agents[2], &agents[5], "deploy");
    // The other way round, and as planned. The laptop first needs a spare port at the restarted gateway, whose
    // log still has the lines of its first run.
    let before = agents[0].times_said(has_port);
    agents[0].restart();
    agents[0].says_times(has_port, before + 1);
    agents[1].signal("TERM");
    agents[5].says("is shutting down");
    agents.remove(1);
    is_at(&agents, &network.address(0));
    for agent in &agents {
        // Serf's log tells of a failure and a join, but its handlers hear only of the gateways.
        if agent.kind() == Kind::Serf {
            assert!(agent.lines("gone").iter().all(|line| !line.starts_with("laptop")));
        } else {
            assert_eq!(agent.times_said("EventMemberFailed: laptop"), 0);
        }
    }
}

/// Waits until all list the laptop as alive at the gateway with this address.
fn is_at(viewers: &[Agent], gateway: &str) {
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
