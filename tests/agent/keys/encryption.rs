//! Enabling encryption on a running cluster, in three steps.

use crate::support::http::{FLAG, get};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

const FILE: &str = "encryption.json";

fn settings(outgoing: bool, incoming: bool) -> String {
    format!(
        r#"{{"keyring_file": "keyring", "encrypt_verify_outgoing": {outgoing}, "encrypt_verify_incoming": {incoming}}}"#
    )
}

fn reload(agent: &Agent, outgoing: bool, incoming: bool) {
    let before = agent.log_count("Configuration reloaded");
    agent.write(FILE, &settings(outgoing, incoming));
    agent.signal("HUP");
    agent.wait_for_log_count("Configuration reloaded", before + 1);
}

/// Waits until `members -long` shows these steps, and checks that UDP and TCP work in both directions.
fn assert_steps(agents: [&Agent; 2], steps: [&str; 2]) {
    for (agent, other) in [(agents[0], agents[1]), (agents[1], agents[0])] {
        until(&format!("the members are at {steps:?}"), || {
            let listed = agent.cli(&["members", "-long"]).success();
            let rows: Vec<&str> = listed.lines().skip(1).collect();
            rows.len() == 2
                && rows
                    .iter()
                    .zip(steps)
                    .all(|(row, step)| row.contains(step) && !row.contains('?'))
        });
        agent.cli(&["join", &other.address()]).success();
    }
}

#[test]
fn enabling_encryption_keeps_agents_connected_and_warns_until_the_last_step() {
    let builder = |name| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).arg(format!("-config-file={FILE}"));
        builder
            .with_file(FILE, "{}")
            .with_file("keyring", &format!("[\"{KEY_32}\"]"))
    };
    let mut a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    let plain = a.cli(&["keys", "rotate"]);
    assert!(
        plain.code == Some(1)
            && plain
                .stdout
                .contains("docs/encryption.md#encrypt-an-existing-cluster")
    );

    let restart = |agent: &mut Agent| {
        agent.write(FILE, &settings(false, false));
        agent.kill();
        agent.restart();
        agent.wait_for_log("Encryption is at step 1 of 3");
    };
    restart(&mut a);
    a.cli(&["join", &b.address()]).success();
    assert_steps([&a, &b], ["step 1, key ", " -"]);
    restart(&mut b);
    wait_all_alive(&[&a, &b]);

    a.write(FILE, &settings(false, true));
    a.signal("HUP");
    a.wait_for_log("encrypt_verify_incoming must be false too");
    reload(&a, true, false);
    assert_steps([&a, &b], ["step 2", "step 1"]);
    reload(&b, true, false);
    reload(&a, true, true);
    assert_steps([&a, &b], ["step 3", "step 2"]);
    assert_eq!(b.info()["serf"]["encrypted"], "false");
    assert!(b.info()["encryption"]["step_warning"].contains("step 2 of 3"));
    for agent in [&a, &b] {
        let listed = agent.cli(&["keys", "list"]);
        assert!(
            listed.code == Some(1) && listed.stdout.contains("not fully enabled"),
            "{}",
            listed.stdout
        );
    }

    reload(&b, true, true);
    assert_eq!(b.info()["serf"]["encrypted"], "true");
    assert!(!b.info()["encryption"].contains_key("step_warning"));
    assert!(a.cli(&["keys", "list"]).success().contains("[2/2]"));
    let stranger = AgentBuilder::new(Kind::Fyrd, "stranger").start();
    assert_eq!(stranger.cli(&["join", &b.address()]).code, Some(1));

    // The steps also work in reverse.
    for outgoing in [true, false] {
        reload(&a, outgoing, false);
        reload(&b, outgoing, false);
    }
    stranger.cli(&["join", &b.address()]).success();
}

#[test]
fn a_reload_without_the_key_and_verify_options_keeps_the_encryption_step() {
    for (outgoing, step) in [(false, 1), (true, 2)] {
        let builder = AgentBuilder::new(Kind::Fyrd, "a")
            .arg(format!("-config-file={FILE}"))
            .arg(FLAG);
        let agent = builder
            .with_file(FILE, &settings(outgoing, false))
            .with_file("keyring", &format!("[\"{KEY_32}\"]"))
            .start();

        agent.write(FILE, "{}");
        agent.signal("HUP");
        agent.wait_for_log("Configuration reloaded");
        assert_eq!(agent.info()["serf"]["encrypted"], "false");

        let is_at = |step| {
            get(&agent, "/metrics")
                .body
                .contains(&format!("\nfyrd_encryption_step {step}"))
        };
        assert!(is_at(step));
        reload(&agent, true, true);
        assert!(is_at(3));
    }
}
