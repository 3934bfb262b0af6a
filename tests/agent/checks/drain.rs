//! `fyrd drain` succeeds only if another member has the change, and says how far that has spread.

use crate::support::network::Routed;
use crate::support::{Agent, KEY_32, Kind, Plan, all_alive, side_by_side, until};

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
        let network = Routed::new(2).expect("network namespaces");
        let plan = |host: usize| {
            Plan::new(kinds[host], &format!("n{host}"))
                .host(&network.address(host))
                .launcher(&network.launcher(host))
                .key(Some(KEY_32))
                .arg("-profile=wan")
        };
        let host = plan(0).start();
        let member = plan(1).join(&host).start();
        all_alive(&[&host, &member]);
        let drain = |flag: &str| host.cli_of(Kind::Fyrd, &["drain", flag]);

        network.block_udp(0, true);
        assert!(drain("-wait=0s").success().contains("The cluster knows"));
        assert!(is_drained_for(&member), "{kinds:?}");
        drain("-off").success();
        assert!(!is_drained_for(&member), "{kinds:?}");

        network.forbid(0, 1, "prohibit");
        let failed = drain("-wait=0s");
        assert_eq!(failed.code, Some(1), "{failed:?}");
        let error = "Error: this host is drained, but no other member could be told";
        assert!(failed.stdout.starts_with(error), "{failed:?}");
        assert!(host.info()["tags"].contains_key("drain"), "{kinds:?}");
    }
}

/// Starts one agent on each host. The first is of this kind, and knows all others. Probes and periodic push/pulls are
/// off on Fyrd agents, so that without UDP only the command spreads a drain.
fn cluster(network: &Routed, size: usize, first: Kind) -> Vec<Agent> {
    let profile = "base = \"lan\"\nprobe_interval = \"0s\"\npush_pull_interval = \"0s\"\n";
    let plan = |kind, host: usize| {
        Plan::new(kind, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&network.launcher(host))
            .with_file("quiet.toml", profile)
            .arg(if kind == Kind::Fyrd {
                "-profile=quiet.toml"
            } else {
                "-profile=wan"
            })
    };
    let mut agents = vec![plan(first, 0).start()];
    for host in 1..size {
        agents.push(plan(Kind::Fyrd, host).join(&agents[0]).start());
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
fn in_a_small_cluster_a_drain_tells_each_member_and_counts_those_that_it_misses() {
    side_by_side(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let network = Routed::new(4).expect("network namespaces");
        let agents = cluster(&network, 4, kind);
        network.block_udp(3, true);
        let drained = agents[0].cli_of(Kind::Fyrd, &["drain", "-wait=0s"]);
        assert!(!drained.stderr.contains("UDP"), "{drained:?}");
        assert!(drained.success().contains("The cluster knows"));
        await_drained_for(&agents[1..], 3);

        network.forbid(0, 3, "prohibit");
        let ended = agents[0].cli_of(Kind::Fyrd, &["drain", "-off"]);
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
fn a_drain_relies_on_gossip_where_it_works_and_otherwise_tells_16_members() {
    const HOSTS: usize = 19;
    let network = Routed::new(HOSTS).expect("network namespaces");
    let agents = cluster(&network, HOSTS, Kind::Fyrd);
    let ended = agents[0].cli(&["drain", "-off"]);
    assert!(ended.code == Some(0) && ended.stderr.is_empty(), "{ended:?}");

    (0..HOSTS).for_each(|host| network.block_udp(host, true));
    let drained = agents[0].cli(&["drain", "-wait=0s"]);
    assert!(
        drained.stderr.contains("Warning: 2 members may not know"),
        "{drained:?}"
    );
    assert_eq!(drained.success(), "This host is drained\n");
    await_drained_for(&agents[1..], 16);
}
