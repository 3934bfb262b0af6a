//! Clusters in which a host misses the change from the key [`OLD`] to [`NEW`].

use super::{Agent, AgentBuilder, CommandOutput, Kind, count_logged_events, until, wait_all_alive};
pub use super::{KEY_16 as NEW, KEY_24 as WRONG, KEY_32 as OLD};

pub fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(OLD))
}

/// Starts a cluster of agents that rejoin from their snapshots, and dial failed members every second.
pub fn start<const N: usize>(builders: [AgentBuilder; N]) -> [Agent; N] {
    let agents = builders.map(|builder| {
        builder
            .with_file("agent.json", r#"{"reconnect_interval":"1s"}"#)
            .args([
                "-config-file=agent.json",
                "-profile=local",
                "-snapshot=snapshot",
                "-rejoin",
            ])
            .start()
    });
    for agent in &agents[1..] {
        agent.cli(&["join", &agents[0].address()]).success();
    }
    wait_all_alive(&agents.each_ref());
    agents
}

pub fn cluster<const N: usize>(names: [&str; N]) -> [Agent; N] {
    start(names.map(builder))
}

pub fn wait_for_status(observer: &Agent, member: &Agent, status: &str) {
    until(&format!("{} is {status}", member.name()), || {
        let statuses = observer.statuses().expect("members");
        statuses.get(member.name()).is_some_and(|seen| seen == status)
    });
}

pub fn stop(host: &mut Agent, observer: &Agent) {
    host.signal("INT");
    host.wait_for_exit();
    wait_for_status(observer, host, "left");
}

/// Replaces the old key on all live members.
pub fn change_key(leader: &Agent) {
    leader.cli(&["keys", "install", NEW]).success();
    leader.cli(&["keys", "use", "-force", NEW]).success();
    leader.cli(&["keys", "remove", "-force", OLD]).success();
}

pub fn miss_rotation(host: &mut Agent, leader: &Agent) {
    stop(host, leader);
    change_key(leader);
    host.restart();
}

pub fn run_step(host: &Agent, step: &str, key: &str) -> CommandOutput {
    let address = format!("-rpc-addr=127.0.0.1:{}", host.rpc_port());
    let shell = ["sh", "-c", "echo \"$0\" | \"$@\"", key].map(str::to_owned);
    Kind::Fyrd.run_with(&["keys", step, "-here", &address], &shell, &[])
}

/// Runs the three steps, and returns what each has printed on stderr.
pub fn give_key(host: &Agent, key: &str) -> [String; 3] {
    ["install", "use", "remove"].map(|step| {
        let output = run_step(host, step, key);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stderr
    })
}

pub fn key_count(host: &Agent) -> usize {
    host.cli(&["keys", "list", "-here"]).success().lines().count()
}

/// Sends an event from each agent, runs `reunite`, and requires that each agent receives each event once.
pub fn assert_no_event_is_lost(agents: &[&Agent], reunite: impl FnOnce()) {
    for agent in agents {
        let name = format!("from-{}", agent.name());
        agent.cli(&["event", "-coalesce=false", &name]).success();
    }
    reunite();

    for agent in agents {
        for sender in agents {
            agent.wait_for_log(&format!("user-event: from-{}", sender.name()));
        }
        let counts = count_logged_events(&agent.log(), "from-");
        assert!(counts.values().all(|&count| count == 1), "{counts:?}");
    }
}

/// A pair whose second host has installed the new key, and knows that it has missed the switch to it.
pub fn pair_with_missed_switch() -> [Agent; 2] {
    let [a, mut b] = cluster(["a", "b"]);
    a.cli(&["keys", "install", NEW]).success();
    miss_rotation(&mut b, &a);
    b.wait_for_log("is installed here but is not the primary key");
    [a, b]
}
