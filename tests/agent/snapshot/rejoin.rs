//! Agents find their cluster from the snapshot alone (docs/snapshot.md#what-a-restart-preserves).

use crate::support::{Agent, Kind, Plan, all_alive, all_see};

/// An agent whose options are in `agent.json`.
fn start(name: &str) -> Agent {
    let plan = Plan::new(Kind::Fyrd, name).with_file("agent.json", "{}");
    plan.args(["-profile=local", "-snapshot=snapshot", "-config-file=agent.json"])
        .start()
}

#[test]
fn after_a_leave_an_agent_stays_alone_until_a_start_with_rejoin() {
    let (a, mut b) = (start("a"), start("b"));
    b.cli(&["join", &a.address()]).success();
    all_alive(&[&a, &b]);
    for signal in ["INT", "KILL"] {
        b.signal(signal);
        b.ended();
        b.restart();
        b.says("To rejoin, start with -rejoin");
        all_see(&[&b], &[("b", "alive")]);
    }
    b.kill();
    b.write("agent.json", r#"{"rejoin_after_leave": true}"#);
    b.restart();
    all_alive(&[&a, &b]);
}
