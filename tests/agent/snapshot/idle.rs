//! What the snapshot costs an idle agent.

use std::fs;
use std::time::{Duration, Instant};

use crate::support::{AgentBuilder, Kind, TIMEOUT, eventually};

/// The number of times that each thread of sled's pool has gone to sleep.
fn pool_context_switches(pid: u32) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let states = tasks.filter_map(|task| fs::read_to_string(task.path().join("status")).ok());
    let of_pool = states.filter(|status| status.starts_with("Name:\tsled-io"));
    let sleeps = |status: String| Some(status.lines().find(|it| it.starts_with("voluntary"))?.to_owned());
    of_pool.filter_map(sleeps).collect()
}

#[test]
fn sleds_threads_do_not_wake_every_second() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-snapshot=snapshot"])
        .start();
    let mut last = (pool_context_switches(agent.pid()), Instant::now());
    assert!(!last.0.is_empty());
    eventually("the pool sleeps for three seconds", TIMEOUT, || {
        let sleeps = pool_context_switches(agent.pid());
        if sleeps != last.0 {
            last = (sleeps, Instant::now());
        }
        let is_asleep = last.1.elapsed() > Duration::from_secs(3);
        is_asleep.then_some(()).ok_or(format!("{:?}", last.0))
    });
}
