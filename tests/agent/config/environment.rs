//! Options from environment variables, as used in containers, and seeds from `exec=` commands.

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

fn with_environment(name: &str, variables: &[&str]) -> AgentBuilder {
    let launcher: Vec<String> = ["env"]
        .iter()
        .chain(variables)
        .map(|word| (*word).to_owned())
        .collect();
    AgentBuilder::new(Kind::Fyrd, name).launcher(&launcher)
}

fn tags_of(agent: &Agent, name: &str) -> Vec<String> {
    let members = agent.members().expect("members");
    let member = members
        .into_iter()
        .find(|member| member.name == name)
        .expect("the member");
    member
        .tags
        .iter()
        .map(|(tag, value)| format!("{tag}={value}"))
        .collect()
}

#[test]
fn options_come_from_the_environment_and_flags_override_them() {
    let key = format!("FYRD_ENCRYPT_KEY={KEY_32}");
    let agent = with_environment(
        "flag",
        &[
            &key,
            "FYRD_NODE=variable",
            "FYRD_PROFILE=local",
            // A YAML block scalar ends with a newline.
            "FYRD_TAG=role=web\ndc=eu\n",
            "FYRD_CONFIG_FILE=a.json",
            "FYRD_EVENT_HANDLER=member-join,member-leave=echo $SERF_EVENT >>heard",
            "FYRD_RPC_ADDR=127.0.0.1:1",
            "FYRD_REPLAY=",
        ],
    )
    .with_file(
        "a.json",
        r#"{"tags": {"dc": "us", "rack": "7"}, "profile": "wan"}"#,
    )
    .start();

    assert_eq!(tags_of(&agent, "flag"), ["dc=eu", "rack=7", "role=web"]);
    let info = agent.info();
    assert_eq!(info["serf"]["encrypted"], "true");
    assert!(agent.log().contains("Profile: local"), "{}", agent.log());
    until("the handler of the environment has run", || {
        agent.read("heard") == "member-join\n"
    });
}

#[test]
fn invalid_environment_variables_fail_startup_with_a_specific_error() {
    for (variable, error) in [
        (
            "FYRD_REPLAY=perhaps",
            "FYRD_REPLAY=perhaps: parse error; it must be true or false",
        ),
        ("FYRD_TAG=web", "FYRD_TAG: Invalid tag: 'web'"),
        ("FYRD_ENCRYPT_KEY=", "FYRD_ENCRYPT_KEY is empty, it must be <key>"),
        ("FYRD_CONFIG_FILE=none.json", "Error reading 'none.json'"),
    ] {
        let exit = with_environment("n", &[variable]).try_start().unwrap_err();
        assert!(exit.output.contains(error), "{variable}: {exit:?}");
        assert_eq!(exit.code, Some(1));
    }
}

#[test]
fn a_non_utf8_key_does_not_disable_encryption() {
    let script = r#"export FYRD_ENCRYPT_KEY="$(printf "\377\376key")"; exec "$@""#;
    let launcher = ["sh", "-c", script, "sh"].map(str::to_owned);
    let exit = AgentBuilder::new(Kind::Fyrd, "n")
        .launcher(&launcher)
        .try_start()
        .unwrap_err();
    assert!(exit.output.contains("Invalid encryption key"), "{exit:?}");
}

#[test]
fn exec_seeds_run_on_each_retry_but_never_for_rpc_clients() {
    let seed = AgentBuilder::new(Kind::Fyrd, "seed")
        .arg("-profile=local")
        .start();
    let agent = with_environment(
        "asks",
        &["FYRD_RETRY_JOIN=exec=cat seeds", "FYRD_RETRY_INTERVAL=1s"],
    )
    .arg("-profile=local")
    .start();
    agent.wait_for_log("exec=cat seeds: exit status 1");
    agent.write("seeds", &format!("{}\n", seed.address()));
    wait_all_alive(&[&seed, &agent]);

    let eager = AgentBuilder::new(Kind::Fyrd, "eager")
        .args([
            "-profile=local".to_owned(),
            format!("-join=exec=echo {}", seed.address()),
        ])
        .start();
    wait_all_alive(&[&seed, &agent, &eager]);

    let joined = agent.cli(&["join", "exec=touch ran"]);
    assert_eq!(joined.code, Some(1), "{joined:?}");
    assert!(!agent.file("ran").exists(), "{joined:?}");
}

#[test]
fn a_slow_seed_delays_no_other() {
    for (flag, synced) in [("join", 2), ("retry-join", 1)] {
        let seed = AgentBuilder::new(Kind::Fyrd, "seed")
            .arg("-profile=local")
            .start();
        // This command prints the seed only after the agent has joined through its other entry.
        let slow = format!(
            "-{flag}=exec=until grep -q 'EventMemberJoin: {flag} ' {}; do sleep 0.1; done; echo {}",
            seed.file("agent.log").display(),
            seed.address()
        );
        let agent = AgentBuilder::new(Kind::Fyrd, flag)
            .args([
                "-profile=local".to_owned(),
                slow,
                format!("-{flag}={}", seed.address()),
            ])
            .start();

        agent.wait_for_log(&format!("Synced with {synced} initial agents"));
        assert!(!agent.log().contains("Failed to "), "{}", agent.log());
        wait_all_alive(&[&seed, &agent]);
    }
}
