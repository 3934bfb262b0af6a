//! How real processes notice that a member has died. `sim/tests/sim/refused_connections.rs` and `stalls.rs` check the times, and that
//! members which are slow, cut off, restarted or behind a firewall do not fail.

use std::time::{Duration, Instant};

use crate::support::{Agent, Kind, Plan, all_alive};

/// Starts agents of these kinds, the others joined to the first.
fn cluster(kinds: &[Kind]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (number, &kind) in kinds.iter().enumerate() {
        let plan = Plan::new(kind, &format!("n{number}"));
        let plan = match agents.first() {
            Some(first) => plan.join(first),
            None => plan,
        };
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    agents
}

fn failures(agent: &Agent) -> usize {
    agent.times_said("EventMemberFailed: ")
}

/// Waits until all of these know that one member has failed, and no other.
fn all_notice(agents: &[Agent]) {
    for agent in agents {
        agent.says("EventMemberFailed: ");
    }
    assert!(
        agents.iter().all(|agent| failures(agent) == 1),
        "only one has failed"
    );
}

#[test]
#[ignore = "tools"]
fn fyrds_mark_a_killed_agent_as_failed_by_evidence_and_serfs_believe_them() {
    use Kind::{Fyrd, Serf};
    let mut agents = cluster(&[Fyrd, Fyrd, Serf, Fyrd, Fyrd, Serf]);
    let mut victim = agents.pop().expect("an agent");
    victim.kill();
    all_notice(&agents);
    let marked = |agent: &Agent| agent.times_said("as failed, its host refuses connections") > 0;
    assert!(agents.iter().any(marked), "a suspicion ran out first");
}

/// Hosts that stand still now and then, as overloaded virtual machines do.
#[test]
fn survivors_that_are_stopped_now_and_then_detect_a_failure() {
    const STALL: Duration = Duration::from_millis(1200);
    const PERIOD: Duration = Duration::from_millis(2500);
    let mut agents = cluster(&[Kind::Fyrd; 3]);
    let mut victim = agents.pop().expect("an agent");
    let begin = Instant::now();
    let (mut killed, mut stopped) = (false, [false; 2]);
    while agents.iter().all(|agent| failures(agent) == 0) {
        assert!(begin.elapsed() < Duration::from_secs(90));
        for ((agent, stopped), rhythm) in agents.iter().zip(&mut stopped).zip([0.0, 0.37]) {
            let at = (begin.elapsed() + PERIOD.mul_f64(rhythm)).as_millis() % PERIOD.as_millis();
            if *stopped != (at < STALL.as_millis()) {
                *stopped = !*stopped;
                agent.signal(if *stopped { "STOP" } else { "CONT" });
            }
        }
        if !killed && begin.elapsed() > PERIOD {
            victim.kill();
            killed = true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(killed, "a member that lives was given up");
}
