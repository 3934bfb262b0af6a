//! Agents find their cluster from the snapshot alone (docs/snapshot.md#what-a-restart-preserves).

use crate::support::{Agent, AgentBuilder, Kind, wait_all_alive, wait_for_statuses};

const ALL_LEFT_WARNING: &str = "All members in the snapshot had left";

/// An agent whose options are in `agent.json`.
fn start(name: &str) -> Agent {
    let builder = AgentBuilder::new(Kind::Fyrd, name).with_file("agent.json", "{}");
    builder
        .args(["-profile=local", "-snapshot=snapshot", "-config-file=agent.json"])
        .start()
}

#[test]
fn with_serfs_rule_a_stopped_agent_stays_alone_until_a_start_with_rejoin() {
    let (a, mut b) = (start("a"), start("b"));
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    b.write("agent.json", r#"{"rejoin_after_leave": false}"#);
    for signal in ["INT", "KILL"] {
        b.signal(signal);
        b.wait_for_exit();
        b.restart();
        b.wait_for_log("To rejoin, start with -rejoin");
        wait_for_statuses(&[&b], &[("b", "alive")]);
    }

    b.kill();
    b.write("agent.json", r#"{"rejoin_after_leave": true}"#);
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
fn the_last_host_to_leave_warns_that_it_has_nobody_to_rejoin() {
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(start);
    a.cli(&["join", &b.address(), &c.address()]).success();
    wait_all_alive(&[&a, &b, &c]);
    leave_to_rejoin(&mut a);
    wait_for_statuses(&[&b, &c], &[("a", "left"), ("b", "alive"), ("c", "alive")]);
    leave_to_rejoin(&mut b);
    wait_for_statuses(&[&c], &[("a", "left"), ("b", "left"), ("c", "alive")]);
    leave_to_rejoin(&mut c);

    c.change_gossip_port();
    c.restart();
    c.wait_for_log(ALL_LEFT_WARNING);
    b.restart();
    c.cli(&["join", &b.address()]).success();
    wait_for_statuses(&[&b, &c], &[("a", "left"), ("b", "alive"), ("c", "alive")]);
    assert_eq!(
        [b.log_count(ALL_LEFT_WARNING), c.log_count(ALL_LEFT_WARNING)],
        [0, 1]
    );
}

#[test]
fn an_agent_with_a_seed_or_a_failed_member_does_not_warn_of_having_nobody_to_rejoin() {
    for (signal, status, has_seed) in [("INT", "left", true), ("KILL", "failed", false)] {
        let (a, mut b) = (start("a"), start("b"));
        b.cli(&["join", &a.address()]).success();
        wait_all_alive(&[&a, &b]);
        a.signal(signal);
        wait_for_statuses(&[&b], &[("a", status), ("b", "alive")]);
        b.signal("TERM");
        b.wait_for_exit();

        if has_seed {
            b.write("agent.json", &format!(r#"{{"retry_join": ["{}"]}}"#, a.address()));
        }
        b.restart();
        b.wait_for_log_count("EventMemberJoin: b", 2);
        wait_for_statuses(&[&b], &[("a", status), ("b", "alive")]);
        assert_eq!(b.log_count(ALL_LEFT_WARNING), 0, "{}", b.log());
    }
}

/// Stops an agent as Ctrl-C does, and sets `-rejoin` for its next start.
fn leave_to_rejoin(agent: &mut Agent) {
    agent.signal("INT");
    agent.wait_for_exit();
    agent.write("agent.json", r#"{"rejoin_after_leave": true}"#);
}
