//! The log of two hosts says what has happened between them, and raises no false alarm.

use std::net::TcpListener;

use crate::support::network::Routed;
use crate::support::{Agent, Kind, Plan, all_alive};

/// A host probes several times while it announces its leave, and gives up on a stream quickly.
const PROFILE: &str = "base = \"local\"\nprobe_interval = \"200ms\"\nprobe_timeout = \"100ms\"\n";

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).with_file("pair.toml", PROFILE).args([
        "-profile=./pair.toml",
        "-log-level=debug",
        "-snapshot=snapshot",
    ])
}

fn pair() -> (Agent, Agent) {
    let a = plan("a").start();
    let b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    (a, b)
}

#[test]
fn a_host_that_leaves_is_not_reported_as_being_joined() {
    let (a, mut b) = pair();
    b.signal("INT");
    b.ended();
    a.says("EventMemberLeave: b");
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
    a.ended();
    b.kill();
    let _silent = TcpListener::bind(b.address()).expect("the port of b");
    a.restart();
    a.says("Failed to re-join b");
    assert_eq!(a.times_said("-label"), 0, "{}", a.log());
    a.says("timeout");
}

#[test]
#[ignore = "root"]
fn blocked_udp_is_a_warning_but_its_first_miss_is_not() {
    let network = Routed::new(2).expect("two networks");
    let on = |host, name| {
        let plan = Plan::new(Kind::Fyrd, name).arg("-log-level=debug");
        plan.host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let a = on(0, "a").start();
    let b = on(1, "b").join(&a).start();
    all_alive(&[&a, &b]);
    network.block_udp(1, true);
    a.says("[WARN] memberlist: Was able to connect to b over TCP");
    let log = a.log();
    let first = log
        .lines()
        .find(|line| line.contains("network may be misconfigured"));
    assert!(first.is_some_and(|line| line.contains("[DEBUG]")), "{log}");
}
