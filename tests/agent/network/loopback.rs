//! An agent that has kept a loopback address, and joins another host.

use crate::support::network::RoutedNetwork;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

fn builder(network: &RoutedNetwork, host: usize, name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .launcher(&network.launcher(host))
        .with_file("fast.toml", "base = \"local\"\npush_pull_interval = \"2s\"\n")
        .arg("-profile=fast.toml")
}

#[test]
#[ignore = "namespaces"]
fn a_loopback_address_is_logged_once_and_the_network_is_never_blamed() {
    let cases = [
        ("127.0.0.1", None),
        ("127.0.1.1", Some("-advertise={host}:{port}")),
        ("0.0.0.0", Some("-advertise=127.0.1.1:{port}")),
    ];
    run_in_parallel(&cases, |&(bind, advertise)| {
        let network = RoutedNetwork::new(2).expect("namespaces");
        let seed = builder(&network, 0, "seed").host(&network.address(0)).start();
        let agent = builder(&network, 1, "agent")
            .host(bind)
            .args(advertise.map(|flag| flag.replace("{host}", &network.address(1))))
            .join(&seed)
            .start();

        assert_ping_blames(&agent, "seed", "loopback", "firewall");
        until("commands name the cause", || {
            agent
                .cli(&["members"])
                .stderr
                .contains("it uses a loopback address")
        });

        // Only the socket's own error shows the cause before members have tried to reach the agent.
        if bind != "0.0.0.0" {
            for (text, count) in [
                ("-bind", 1),
                ("Failed to send", 1),
                ("firewall", 0),
                ("misconfigured", 0),
            ] {
                assert_eq!(agent.log_count(text), count, "{text}");
            }
        }
    });
}

#[test]
#[ignore = "root"]
fn a_cluster_on_loopback_is_still_told_about_its_firewall() {
    let network = RoutedNetwork::new(1).expect("namespaces");
    let seed = builder(&network, 0, "seed").start();
    let agent = builder(&network, 0, "agent").join(&seed).start();
    network.nft(
        0,
        "add table inet t\n\
         add chain inet t out { type filter hook output priority 0; }\n\
         add rule inet t out meta l4proto udp drop\n",
    );

    assert_ping_blames(&agent, "seed", "firewall", "loopback");
    agent.wait_for_log("check this host's routes and firewall");
    assert_eq!(agent.log_count("loopback"), 0);
}

#[track_caller]
fn assert_ping_blames(agent: &Agent, target: &str, cause: &str, other_cause: &str) {
    let ping = agent.cli(&["ping", target]);
    assert_eq!(ping.code, Some(2), "{ping:?}");
    assert!(
        ping.stdout.contains(cause) && !ping.stdout.contains(other_cause),
        "{ping:?}"
    );
}
