//! Handlers of events that run long after they were sent (docs/handlers.md#late-events).

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::once_jobs::{JOB_SCRIPT, send_uncoalesced};
use crate::support::{Agent, AgentBuilder, Kind, until, wait_all_alive};

/// A handler that records its event. The run for the payload `slow` lasts until the file `go` exists.
const RECORD_SCRIPT: &str = r#"#!/bin/sh
read -r payload
echo "$payload $SERF_USER_STAMP $SERF_USER_AGE $SERF_USER_SENDER" >>runs
while [ "$payload" = slow ] && [ ! -e go ] && [ -e runs ]; do sleep 0.05; done
"#;

const DELAY: Duration = Duration::from_secs(3);

/// A line that [`RECORD_SCRIPT`] has written.
#[derive(Debug)]
struct Run {
    payload: String,
    stamp: u64,
    age: Duration,
    sender: String,
}

/// An agent whose role is its name without the number. Only those with `db` can own the job.
fn builder(name: &str) -> AgentBuilder {
    let job = json!({"command": "./job", "on": "user", "once": "yes", "at": "role=db"});
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("job", JOB_SCRIPT)
        .with_file("record", RECORD_SCRIPT)
        .with_file(
            "agent.json",
            &json!({"event_handlers": [job, "user=./record"]}).to_string(),
        )
        .args([
            "-config-file=agent.json",
            "-profile=local",
            "-snapshot=snapshot",
            "-rejoin",
        ])
        .arg(format!("-tag=role={}", name.trim_end_matches(char::is_numeric)))
}

fn wait_for_runs<const COUNT: usize>(agent: &Agent) -> [Run; COUNT] {
    until("the handlers have run", || agent.lines("runs").len() >= COUNT);
    let parse = |line: &String| {
        let words: Vec<&str> = line.split(' ').collect();
        Run {
            payload: words[0].to_owned(),
            stamp: words[1].parse().expect("a stamp"),
            age: Duration::from_secs(words[2].parse().expect("an age")),
            sender: words[3].to_owned(),
        }
    };
    let runs: Vec<Run> = agent.lines("runs").iter().map(parse).collect();
    runs.try_into().expect("no further runs")
}

fn stop(agent: &mut Agent) {
    agent.signal("TERM");
    agent.wait_for_exit();
}

fn let_events_age() {
    let start = Instant::now();
    until("the events are old", || start.elapsed() > DELAY);
}

/// Returns a running `seed`, and a stopped member with an event that it has accepted while the seed was down.
fn with_event_on_an_offline_host(seed: &str, payload: &str) -> (Agent, Agent) {
    let mut seed = builder(seed).start();
    let mut offline = builder("web").join(&seed).start();
    wait_all_alive(&[&seed, &offline]);
    stop(&mut offline);
    stop(&mut seed);

    let mut args = offline.args().to_vec();
    args.retain(|arg| !arg.starts_with("-join"));
    offline.set_args(args);
    offline.restart();
    send_uncoalesced(&offline, payload);
    stop(&mut offline);

    let_events_age();
    seed.restart();
    (seed, offline)
}

#[test]
fn a_queued_run_keeps_its_stamp_and_ages_across_a_restart() {
    let mut agent = builder("web").start();
    send_uncoalesced(&agent, "slow");
    send_uncoalesced(&agent, "queued");
    let [slow] = wait_for_runs(&agent);
    until("the second run is queued", || {
        agent.info()["handlers"]["user=./record"].starts_with("queued=1")
    });

    stop(&mut agent);
    let_events_age();
    agent.restart();
    agent.write("go", "");

    let [_, queued] = wait_for_runs(&agent);
    let gap = Duration::from_millis(queued.stamp - slow.stamp);
    assert!(queued.age >= DELAY && gap < DELAY, "{slow:?}, {queued:?}");
    assert_eq!(queued.sender, slow.sender);
}

#[test]
fn an_event_that_has_waited_on_an_offline_host_runs_last_with_the_lower_stamp() {
    let (seed, mut offline) = with_event_on_an_offline_host("db1", "v2");
    let other = builder("web2").join(&seed).start();
    send_uncoalesced(&other, "v3");
    wait_for_runs::<1>(&seed);

    offline.restart();

    let [v3, v2] = wait_for_runs(&seed);
    assert_eq!([&v3.payload, &v2.payload], ["v3", "v2"]);
    assert!(v2.stamp < v3.stamp && v2.age >= DELAY, "{v2:?}, {v3:?}");
    assert_eq!([&v3.sender, &v2.sender], ["web2", "web"]);
}

#[test]
fn an_older_member_runs_the_job_of_an_event_from_before_the_owner_joined_even_after_a_restart() {
    let (mut older, mut offline) = with_event_on_an_offline_host("db1", "late");
    let newer = builder("db4").join(&older).start();
    wait_until_listed(&older, &newer);
    send_uncoalesced(&newer, "first");
    until("the newer member owns the job", || {
        newer.lines("jobs") == ["first"]
    });
    wait_for_runs::<1>(&older);
    stop(&mut older);
    older.restart();
    wait_until_listed(&older, &newer);

    offline.restart();

    until("the late job has run", || older.lines("jobs") == ["late"]);
    send_uncoalesced(&older, "last");
    until("the last job has run", || newer.read("jobs").contains("last"));
    assert_eq!(newer.lines("jobs"), ["first", "last"]);
    assert_eq!(older.lines("jobs"), ["late"]);
}

fn wait_until_listed(agent: &Agent, member: &Agent) {
    until("the member is listed as alive", || {
        let statuses = agent.statuses().unwrap_or_default();
        statuses
            .get(member.name())
            .is_some_and(|status| status == "alive")
    });
}
