//! Agents that announce addresses which cannot be theirs.

use crate::support::{KEY_32, Kind, Plan, TIMEOUT, all_see, eventually};

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).key(Some(KEY_32))
}

/// The bridge of a container engine has one address on all hosts.
#[test]
fn a_member_that_announces_ones_own_address_is_named_once() {
    let one = plan("one").arg("-profile=local").start();
    let twin = plan("twin")
        .arg("-profile=local")
        .arg(format!("-advertise={}", one.address()))
        .start();
    twin.cli(&["join", &one.address()]).success();
    // Each finds the other at its own address, where no agent has the other's name.
    all_see(&[&one], &[("one", "alive"), ("twin", "failed")]);
    one.cli(&["join", &format!("127.0.0.1:{}", twin.gossip_port())])
        .success();
    // The member is announced again only if an answer comes before the next suspicion.
    eventually("twin is taken for alive, and fails again", TIMEOUT, || {
        let failures = one.times_said("Marking twin as failed");
        (failures > 1).then_some(()).ok_or_else(|| one.log())
    });
    all_see(&[&one], &[("one", "alive"), ("twin", "failed")]);
    let line = format!("twin advertises this node's address {}; ", one.address());
    assert_eq!(one.times_said(&line), 1, "{}", one.log());
    let pings = one.times_said("Got ping for unexpected node");
    assert!((1..=8).contains(&pings), "{pings}: {}", one.log());
}

#[test]
fn port_0_of_an_announced_address_stands_for_the_bound_one() {
    let agent = Plan::new(Kind::Fyrd, "a").arg("-advertise=127.0.0.1:0").start();
    let members = agent.cli(&["members"]).success();
    assert!(members.contains(&agent.address()), "{members}");
}
