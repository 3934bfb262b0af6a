//! `fyrd drain` succeeds only if another member has the change, and says how far that has spread.

use crate::support::network::RoutedNetwork;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, run_in_parallel, until, wait_all_alive};

fn is_drained_for(member: &Agent) -> bool {
    member.cli(&["members", "-tag=drain=.+"]).success().contains("n0")
}

#[test]
#[ignore = "root"]
fn a_drain_reaches_a_member_without_udp_and_fails_if_it_reaches_none() {
    for kinds in [
        [Kind::Fyrd, Kind::Fyrd],
        [Kind::Fyrd, Kind::Serf],
        [Kind::Serf, Kind::Fyrd],
    ] {
        let network = RoutedNetwork::new(2).expect("network namespaces");
        let builder = |host: usize| {
            AgentBuilder::new(kinds[host], &format!("n{host}"))
                .host(&network.address(host))
                .launcher(&network.launcher(host))
                .key(Some(KEY_32))
                .arg("-profile=wan")
        };
        let host = builder(0).start();
        let member = builder(1).join(&host).start();
        wait_all_alive(&[&host, &member]);
        let drain = |flag: &str| host.cli_as(Kind::Fyrd, &["drain", flag]);

        network.block_udp(0, true);
        assert!(drain("-wait=0s").success().contains("The cluster knows"));
        assert!(is_drained_for(&member), "{kinds:?}");
        drain("-off").success();
        assert!(!is_drained_for(&member), "{kinds:?}");

        network.block_route(0, 1, "prohibit");
        let failed = drain("-wait=0s");
        assert_eq!(failed.code, Some(1), "{failed:?}");
        let error = "Error: this host is drained, but no other member could be told";
        assert!(failed.stdout.starts_with(error), "{failed:?}");
        assert!(host.info()["tags"].contains_key("drain"), "{kinds:?}");
    }
}

/// Starts one agent on each host. The first is of this kind, and knows all others. Probes and periodic push/pulls are
/// off on Fyrd agents, so that without UDP only the command spreads a drain.
fn cluster(network: &RoutedNetwork, size: usize, first: Kind) -> Vec<Agent> {
    let profile = "base = \"lan\"\nprobe_interval = \"0s\"\npush_pull_interval = \"0s\"\n";
    let builder = |kind, host: usize| {
        AgentBuilder::new(kind, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&network.launcher(host))
            .with_file("quiet.toml", profile)
            .arg(if kind == Kind::Fyrd {
                "-profile=quiet.toml"
            } else {
                "-profile=wan"
            })
    };
    let mut agents = vec![builder(first, 0).start()];
    for host in 1..size {
        agents.push(builder(Kind::Fyrd, host).join(&agents[0]).start());
    }
    until("the first host knows all others", || {
        agents[0].members().is_ok_and(|members| members.len() == size)
    });
    agents
}

#[track_caller]
fn await_drained_for(members: &[Agent], count: usize) {
    until(&format!("{count} members see the drain"), || {
        members.iter().filter(|member| is_drained_for(member)).count() == count
    });
}

#[test]
#[ignore = "root"]
fn a_drain_in_a_small_cluster_notifies_each_member_and_counts_failures() {
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let network = RoutedNetwork::new(4).expect("network namespaces");
        let agents = cluster(&network, 4, kind);
        network.block_udp(3, true);
        let drained = agents[0].cli_as(Kind::Fyrd, &["drain", "-wait=0s"]);
        assert!(!drained.stderr.contains("UDP"), "{drained:?}");
        assert!(drained.success().contains("The cluster knows"));
        await_drained_for(&agents[1..], 3);

        network.block_route(0, 3, "prohibit");
        let ended = agents[0].cli_as(Kind::Fyrd, &["drain", "-off"]);
        assert!(
            ended.stderr.contains("Warning: 1 member may not know"),
            "{ended:?}"
        );
        assert_eq!(ended.success(), "This host is in service\n");
        await_drained_for(&agents[1..3], 0);
    });
}

#[test]
#[ignore = "root"]
fn a_drain_notifies_16_members_directly_if_gossip_fails() {
    const HOSTS: usize = 19;
    let network = RoutedNetwork::new(HOSTS).expect("network namespaces");
    let agents = cluster(&network, HOSTS, Kind::Fyrd);
    let ended = agents[0].cli(&["drain", "-off"]);
    assert!(ended.code == Some(0) && ended.stderr.is_empty(), "{ended:?}");

    for host in 0..HOSTS {
        network.block_udp(host, true);
    }
    let drained = agents[0].cli(&["drain", "-wait=0s"]);
    assert!(
        drained.stderr.contains("Warning: 2 members may not know"),
        "{drained:?}"
    );
    assert_eq!(drained.success(), "This host is drained\n");
    await_drained_for(&agents[1..], 16);
}
