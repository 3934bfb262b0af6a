//! The logs of a two-host cluster describe what happened, without false alarms.

use std::net::TcpListener;

use crate::support::network::RoutedNetwork;
use crate::support::{Agent, AgentBuilder, Kind, wait_all_alive};

/// Fast enough for several probes during a leave, and with a short stream timeout.
const PROFILE: &str = "base = \"local\"\nprobe_interval = \"200ms\"\nprobe_timeout = \"100ms\"\n";

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("pair.toml", PROFILE)
        .args(["-profile=./pair.toml", "-log-level=debug", "-snapshot=snapshot"])
}

fn pair() -> (Agent, Agent) {
    let a = builder("a").start();
    let b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    (a, b)
}

#[test]
fn an_agent_logs_no_join_attempt_after_its_only_peer_leaves() {
    let (a, mut b) = pair();
    b.signal("INT");
    b.wait_for_exit();
    a.wait_for_log("EventMemberLeave: b");
    let log = a.log();
    let (_, after_leave) = log.split_once("EventMemberLeave: b").expect("the leave");
    for alarm in ["joining it", "Joined b", "-label"] {
        assert!(!after_leave.contains(alarm), "{log}");
    }
}

#[test]
fn a_stream_that_times_out_is_not_blamed_on_the_label() {
    let (mut a, mut b) = pair();
    a.signal("TERM");
    a.wait_for_exit();
    b.kill();
    let _silent = TcpListener::bind(b.address()).expect("the port of b");
    a.restart();
    a.wait_for_log("Failed to re-join b");
    assert_eq!(a.log_count("-label"), 0, "{}", a.log());
    a.wait_for_log("timeout");
}

#[test]
#[ignore = "root"]
fn blocked_udp_is_logged_at_debug_first_and_then_as_a_warning() {
    let network = RoutedNetwork::new(2).expect("two networks");
    let on = |host, name| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).arg("-log-level=debug");
        builder
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let a = on(0, "a").start();
    let b = on(1, "b").join(&a).start();
    wait_all_alive(&[&a, &b]);

    network.block_udp(1, true);
    a.wait_for_log("[WARN] memberlist: Was able to connect to b over TCP");
    let log = a.log();
    let first = log
        .lines()
        .find(|line| line.contains("network may be misconfigured"));
    assert!(first.is_some_and(|line| line.contains("[DEBUG]")), "{log}");
}
