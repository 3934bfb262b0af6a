//! The agent does not inherit the signals that its parent has blocked.

use crate::support::{AgentBuilder, Kind, until};

#[test]
fn signals_that_the_parent_has_blocked_reach_the_agent_and_its_scripts() {
    let launcher = ["env", "--block-signal=INT,TERM,HUP,CHLD"].map(str::to_owned);
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&launcher)
        .args([
            "-handler-shell=none",
            "-event-handler=member-join=cp /proc/self/status status",
        ])
        .start();
    until("the handler has run", || agent.read("status").contains("SigBlk"));
    let status = agent.read("status");
    assert!(status.contains("SigBlk:\t0000000000000000\n"), "{status}");

    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
}
