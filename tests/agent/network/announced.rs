//! Agents that advertise unusable addresses.

use crate::support::{AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, wait_for_statuses};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(KEY_32))
}

/// This happens with a container bridge, which has the same address on all hosts.
#[test]
fn a_member_that_advertises_the_local_address_is_logged_once() {
    let one = builder("one").arg("-profile=local").start();
    let twin = builder("twin")
        .arg("-profile=local")
        .arg(format!("-advertise={}", one.address()))
        .start();
    twin.cli(&["join", &one.address()]).success();

    // Probes for `twin` reach `one`, which ignores them because of the name.
    wait_for_statuses(&[&one], &[("one", "alive"), ("twin", "failed")]);
    one.cli(&["join", &format!("127.0.0.1:{}", twin.gossip_port())])
        .success();
    // The member is announced again only if an answer comes before the next suspicion.
    eventually("twin is taken for alive, and fails again", TIMEOUT, || {
        let failures = one.log_count("Marking twin as failed");
        (failures > 1).then_some(()).ok_or_else(|| one.log())
    });
    wait_for_statuses(&[&one], &[("one", "alive"), ("twin", "failed")]);

    let line = format!("twin advertises this node's address {}; ", one.address());
    assert_eq!(one.log_count(&line), 1, "{}", one.log());
    let pings = one.log_count("Got ping for unexpected node");
    assert!((1..=8).contains(&pings), "{pings}: {}", one.log());
}

#[test]
fn an_advertised_port_of_0_means_the_bound_port() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-advertise=127.0.0.1:0")
        .start();
    let members = agent.cli(&["members"]).success();
    assert!(members.contains(&agent.address()), "{members}");
}
