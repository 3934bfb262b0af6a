//! The whole job in one test, with real agents on loopback. `tests/agent/` has the details of each step.
#![cfg(target_os = "linux")]

#[path = "support/mod.rs"]
mod support;

use support::{Agent, KEY_32, Kind, Plan, TIMEOUT, all_alive, eventually, until};

#[test]
fn a_host_that_is_killed_after_a_rotation_rejoins_and_handles_the_event_that_it_missed() {
    let a = plan("a").start();
    let b = plan("b").start();
    let mut c = plan("c").start();
    a.cli(&["join", &b.address(), &c.address()]).success();
    all_alive(&[&a, &b, &c]);
    deploy(&a, "v1");
    all_run(&[&a, &b, &c], &["v1"]);
    until("the run is over", || {
        c.info()["handlers"]
            .values()
            .all(|counts| counts.contains("done=1"))
    });

    a.cli_yes(&["keys", "rotate"]).success();
    let with_old_key = plan("old").start();
    assert_eq!(with_old_key.cli(&["join", &a.address()]).code, Some(1));

    // A crash before the next flush may repeat v1. The queries of the rotation are stored after that run.
    until("the snapshot is up to date", || {
        let info = c.info();
        info["snapshot"]["query_time"] == info["serf"]["query_time"]
    });
    c.kill();
    deploy(&b, "v2");
    all_run(&[&a, &b], &["v1", "v2"]);

    // Its flags name no seed, and only the old key.
    c.restart();
    all_alive(&[&a, &b, &c]);
    all_run(&[&c], &["v1", "v2"]);
    deploy(&c, "v3");
    all_run(&[&a, &b, &c], &["v1", "v2", "v3"]);
}

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).key(Some(KEY_32)).args([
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
fn all_run(agents: &[&Agent], versions: &[&str]) {
    for agent in agents {
        eventually(&format!("{} runs {versions:?}", agent.name()), TIMEOUT, || {
            let runs = agent.lines("runs");
            (runs == versions).then_some(()).ok_or(format!("{runs:?}"))
        });
    }
}
