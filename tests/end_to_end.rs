//! Join, event, key rotation, crash and rejoin in one test, with real agents on loopback. `tests/agent/` covers each
//! step in detail.
#![cfg(target_os = "linux")]

#[path = "support/mod.rs"]
mod support;

use support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, until, wait_all_alive};

#[test]
fn a_host_that_is_killed_after_a_rotation_rejoins_and_handles_the_event_that_it_missed() {
    let a = builder("a").start();
    let b = builder("b").start();
    let mut c = builder("c").start();
    a.cli(&["join", &b.address(), &c.address()]).success();
    wait_all_alive(&[&a, &b, &c]);

    deploy(&a, "v1");
    wait_for_deploys(&[&a, &b, &c], &["v1"]);
    until("the run is over", || {
        c.info()["handlers"]
            .values()
            .all(|counts| counts.contains("done=1"))
    });

    a.cli_confirmed(&["keys", "rotate"]).success();
    let with_old_key = builder("old").start();
    assert_eq!(with_old_key.cli(&["join", &a.address()]).code, Some(1));

    // A crash before the next flush may repeat v1.
    c.flush_snapshot();
    c.kill();
    deploy(&b, "v2");
    wait_for_deploys(&[&a, &b], &["v1", "v2"]);

    // Its flags name no seed, and only the old key.
    c.restart();
    wait_all_alive(&[&a, &b, &c]);
    wait_for_deploys(&[&c], &["v1", "v2"]);
    deploy(&c, "v3");
    wait_for_deploys(&[&a, &b, &c], &["v1", "v2", "v3"]);
}

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(KEY_32)).args([
        "-profile=wan",
        "-snapshot=snapshot",
        "-event-handler=user:deploy=cat >>runs",
    ])
}

fn deploy(agent: &Agent, version: &str) {
    agent
        .cli(&["event", "-coalesce=false", "deploy", version])
        .success();
}

#[track_caller]
fn wait_for_deploys(agents: &[&Agent], versions: &[&str]) {
    for agent in agents {
        eventually(&format!("{} runs {versions:?}", agent.name()), TIMEOUT, || {
            let runs = agent.lines("runs");
            (runs == versions).then_some(()).ok_or(format!("{runs:?}"))
        });
    }
}
