//! The example of `fyrd-core` joins real clusters.

use std::net::SocketAddr;

use crate::support::port::Port;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually};
use fyrd_keys::Keyring;

// The example's `main` is unused here.
#[allow(dead_code)]
#[path = "../../../core/examples/member.rs"]
mod example;

#[test]
fn the_core_example_joins_a_fyrd_cluster() {
    check_example_with(Kind::Fyrd, "127.0.0.31");
}

#[test]
#[ignore = "tools"]
fn the_core_example_joins_a_serf_cluster() {
    check_example_with(Kind::Serf, "127.0.0.32");
}

fn check_example_with(kind: Kind, host: &str) {
    let agent = AgentBuilder::new(kind, "agent").key(Some(KEY_32)).start();
    let port = Port::reserve();
    let bind: SocketAddr = format!("{host}:{}", port.number()).parse().expect("an address");
    let seed: SocketAddr = agent.address().parse().expect("an address");
    let keyring = Keyring::new(KEY_32.parse().expect("a key"));
    let member = std::thread::spawn(move || example::run("program", bind, keyring, &[seed]));

    wait_for_example(&agent, "alive", "v1");
    agent.cli(&["event", "deploy", "v2"]).success();
    wait_for_example(&agent, "alive", "v2");
    eventually("the program answers a query", TIMEOUT, || {
        let answers = agent.cli(&["query", "-timeout=2s", "version"]).success();
        let is_answered = answers.contains("Response from 'program': v2");
        is_answered.then_some(()).ok_or(answers)
    });
    agent.cli(&["event", "retire"]).success();
    let ended = member.join().expect("the program does not panic");
    ended.expect("the program leaves as it should");
    wait_for_example(&agent, "left", "v2");
}

/// Waits until the agent lists the program with this status and version.
fn wait_for_example(agent: &Agent, status: &str, version: &str) {
    eventually(
        &format!("the program is {status}, with {version}"),
        TIMEOUT,
        || {
            let members = agent.members()?;
            let program = members.iter().find(|member| member.name == "program");
            let is_shown = program.is_some_and(|program| {
                program.status == status && program.tags.get("version").is_some_and(|tag| tag == version)
            });
            is_shown.then_some(()).ok_or(format!("{members:?}"))
        },
    );
}
