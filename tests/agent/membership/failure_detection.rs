//! Failure detection with real processes. `sim/tests/sim/failures/refused_connections.rs` and `stalls.rs` check the timing, and
//! that slow, partitioned, restarted or firewalled members are not declared failed.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use fyrd_core::wire::Dead;

use crate::support::{Agent, AgentBuilder, Kind, wait_all_alive};

/// Starts agents of these kinds, the others joined to the first.
fn cluster(kinds: &[Kind]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (number, &kind) in kinds.iter().enumerate() {
        let builder = AgentBuilder::new(kind, &format!("n{number}"));
        let builder = match agents.first() {
            Some(first) => builder.join(first),
            None => builder,
        };
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    agents
}

fn failure_count(agent: &Agent) -> usize {
    agent.log_count("EventMemberFailed: ")
}

/// Waits until all of these know that one member has failed, and no other.
fn wait_for_one_failure(agents: &[Agent]) {
    for agent in agents {
        agent.wait_for_log("EventMemberFailed: ");
    }
    assert!(
        agents.iter().all(|agent| failure_count(agent) == 1),
        "only one has failed"
    );
}

#[test]
#[ignore = "tools"]
fn refused_connections_mark_a_killed_agent_failed_and_serf_agrees() {
    use Kind::{Fyrd, Serf};
    let mut agents = cluster(&[Fyrd, Fyrd, Serf, Fyrd, Fyrd, Serf]);
    let mut victim = agents.pop().expect("an agent");
    victim.kill();
    wait_for_one_failure(&agents);
    let marked = |agent: &Agent| agent.log_count("as failed, its host refuses connections") > 0;
    assert!(agents.iter().any(marked), "a suspicion ran out first");
}

#[test]
fn each_member_logs_one_reason_for_a_failure_and_none_for_a_leave() {
    let mut agents = cluster(&[Kind::Fyrd; 5]);
    agents[4].cli(&["leave"]).success();
    agents[3].kill();
    wait_for_one_failure(&agents[..3]);
    for agent in &agents[..3] {
        assert_eq!(agent.log_count("Marking n3 as failed"), 1, "{}", agent.log());
        assert_eq!(agent.log_count("Marking n4"), 0, "{}", agent.log());
    }
}

#[test]
fn the_log_names_the_member_that_reported_a_failure_without_its_control_characters() {
    let agents = cluster(&[Kind::Fyrd; 2]);
    let dead = Dead {
        incarnation: 100,
        node: "n1",
        from: "n2\n[ERR] \x1b[2J",
    };
    let mut packet = Vec::new();
    dead.encode(&mut packet);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(&packet, agents[0].address()).unwrap();

    agents[0].wait_for_log(r"Marking n1 as failed, reported by n2\n[ERR] \x1b[2J");
}

/// The survivors stall periodically, as overloaded virtual machines do.
#[test]
fn stalling_members_still_detect_a_failure() {
    const STALL: Duration = Duration::from_millis(1200);
    const PERIOD: Duration = Duration::from_millis(2500);
    let mut agents = cluster(&[Kind::Fyrd; 3]);
    let mut victim = agents.pop().expect("an agent");

    let begin = Instant::now();
    let mut killed = false;
    let mut stopped = [false; 2];
    while agents.iter().all(|agent| failure_count(agent) == 0) {
        assert!(begin.elapsed() < Duration::from_secs(90));
        for ((agent, stopped), phase) in agents.iter().zip(&mut stopped).zip([0.0, 0.37]) {
            let at = (begin.elapsed() + PERIOD.mul_f64(phase)).as_millis() % PERIOD.as_millis();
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
