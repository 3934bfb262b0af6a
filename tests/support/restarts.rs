//! Agents with the plain command line, and the steps with which tests restart them and follow their events.

use std::path::PathBuf;

use super::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

/// `fyrd agent -profile=wan -bind=IP:PORT -encrypt=KEY`.
pub fn plain(name: &str) -> AgentBuilder {
    with_plain_flags(AgentBuilder::new(Kind::Fyrd, name))
}

pub fn with_plain_flags(builder: AgentBuilder) -> AgentBuilder {
    builder.arg("-profile=wan").key(Some(KEY_32))
}

/// Sends a signal, and waits until the agent has exited.
#[track_caller]
pub fn stop(agent: &mut Agent, signal: &str) {
    if signal == "KILL" {
        flush(agent);
    }
    agent.signal(signal);
    agent.wait_for_exit();
}

/// Waits until the snapshot is up to date, because a crash may repeat the events of its last moments. An agent stores the
/// Lamport time of its own query, and with it all earlier state.
#[track_caller]
pub fn flush(agent: &Agent) {
    let parse = |time: &String| time.parse::<u64>().expect("a Lamport time");
    let before = parse(&agent.info()["serf"]["query_time"]);
    agent
        .cli(&["query", "-no-ack", "-timeout=1ms", "flush"])
        .success();
    until("the query is stored", || {
        let info = agent.info();
        let snapshot = info
            .get("snapshot")
            .filter(|snapshot| snapshot["state"] == "recording");
        snapshot.is_none_or(|snapshot| parse(&snapshot["query_time"]) > before)
    });
}

#[track_caller]
pub fn send(agent: &Agent, event: &str) {
    agent.cli(&["event", "-coalesce=false", event]).success();
}

/// Waits until the agent has stopped gossiping its events, which a new member would otherwise receive.
#[track_caller]
pub fn wait_for_end_of_gossip(agent: &Agent) {
    until("the gossip has ended", || {
        agent.info()["serf"]["event_queue"] == "0"
    });
}

/// The user events that the agent has logged in all its runs, in order.
pub fn handled(agent: &Agent) -> Vec<String> {
    let log = agent.log();
    let texts = log.split("Received event: user-event: ").skip(1);
    texts
        .map(|text| text.split_whitespace().next().unwrap_or_default().to_owned())
        .collect()
}

/// Waits for the last of these events, and asserts that the agent has handled exactly these, in this order.
#[track_caller]
pub fn assert_handles(agent: &Agent, events: &[impl AsRef<str>]) {
    let events: Vec<&str> = events.iter().map(AsRef::as_ref).collect();
    agent.wait_for_log(&format!("user-event: {}", events[events.len() - 1]));
    assert_eq!(handled(agent), events, "on {}", agent.name());
}

/// Replaces the cluster's key with `install`, `use` and `remove`.
#[track_caller]
pub fn rotate(leader: &Agent, old: &str, new: &str) {
    for (step, key) in [("install", new), ("use", new), ("remove", old)] {
        leader.cli(&["keys", step, key]).success();
    }
}

/// The fingerprint of the agent's primary key.
#[track_caller]
pub fn primary_key(agent: &Agent) -> String {
    agent.info()["encryption"]["primary_key"].clone()
}

#[track_caller]
pub fn snapshot_path(agent: &Agent) -> PathBuf {
    agent.info()["snapshot"]["path"].clone().into()
}

/// Joins these plain agents, and rotates their key twice. Then `stop_all` stops them with each signal, singly and all at
/// once. Each must return with the current key, and handle each event once and in order.
pub fn assert_plain_hosts_survive_every_stop(
    hosts: &mut [Agent],
    mut stop_all: impl FnMut(&mut [Agent], &str),
) {
    let all_alive = |hosts: &[Agent]| wait_all_alive(&hosts.iter().collect::<Vec<_>>());
    for host in &hosts[1..] {
        host.cli(&["join", &hosts[0].address()]).success();
    }
    all_alive(hosts);
    rotate(&hosts[0], KEY_32, super::KEY_24);
    rotate(&hosts[1], super::KEY_24, super::KEY_16);

    let mut events = Vec::new();
    let mut send_two = |sender: &Agent| {
        for _ in 0..2 {
            events.push(format!("e{:02}", events.len()));
            send(sender, &events[events.len() - 1]);
        }
        events.clone()
    };
    let check = |hosts: &[Agent], events: &[String]| {
        all_alive(hosts);
        for host in hosts {
            assert_handles(host, events);
            assert_eq!(primary_key(host), super::keys::fingerprint(super::KEY_16));
        }
    };

    for signal in ["INT", "TERM", "KILL"] {
        stop_all(&mut hosts[..1], signal);
        let missed = send_two(&hosts[1]);
        hosts[0].restart();
        check(hosts, &missed);

        // The first host misses these events, and the others have them only in their snapshots when it returns.
        stop_all(&mut hosts[..1], signal);
        let missed = send_two(&hosts[1]);
        for host in &hosts[1..] {
            assert_handles(host, &missed);
        }
        stop_all(&mut hosts[1..], signal);
        Agent::restart_together(hosts.iter_mut().collect());
        check(hosts, &missed);

        stop_all(hosts, signal);
        Agent::restart_together(hosts.iter_mut().collect());
        all_alive(hosts);
        let later = send_two(&hosts[2]);
        check(hosts, &later);
    }
}

/// Sends a signal to all these agents at once, and waits until they have exited.
pub fn stop_together(agents: &mut [Agent], signal: &str) {
    if signal == "KILL" {
        agents.iter().for_each(flush);
    }
    let pids: Vec<String> = agents.iter().map(|agent| agent.pid().to_string()).collect();
    let line = format!("kill -{signal} {}", pids.join(" "));
    let sent = std::process::Command::new("sh").args(["-c", &line]).status();
    assert!(sent.is_ok_and(|status| status.success()), "{line}");
    for agent in agents {
        agent.wait_for_exit();
    }
}
