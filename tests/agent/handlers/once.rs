//! `once` handlers, which run on one host of the cluster, during failures and a network partition.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use crate::support::network::RoutedNetwork;
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, until, wait_all_alive};

/// Each handler has its own owner, so a single partition has owners on both sides.
const HANDLERS: [&str; 6] = ["h0", "h1", "h2", "h3", "h4", "h5"];

/// The number of agents on each side of the partition. Two more are killed before it.
const MAJORITY_SIZE: usize = 15;
const MINORITY_SIZE: usize = 5;

/// The next owner also handles the events from up to nine seconds before the first suspicion.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(10);

/// The longest time for which an agent collects failures before it runs handlers.
const COALESCE_PERIOD: Duration = Duration::from_secs(3);

/// For each handler, its runs as (the host that ran it, the failed member).
type RunsByHandler = BTreeMap<String, Vec<(String, String)>>;

fn read_runs(file: &str) -> RunsByHandler {
    let mut runs = RunsByHandler::new();
    for line in fs::read_to_string(file).unwrap_or_default().lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [handler, host, failed] = words[..] else {
            panic!("{line:?}");
        };
        let run = (host.to_owned(), failed.to_owned());
        runs.entry(handler.to_owned()).or_default().push(run);
    }
    runs
}

/// Waits until each handler has run for exactly the members in `failed`. Asserts that it ran once for each, on one of
/// `allowed_hosts`.
#[track_caller]
fn assert_handled_once(file: &str, failed: &[String], allowed_hosts: &BTreeSet<String>) {
    let wanted: BTreeSet<&str> = failed.iter().map(String::as_str).collect();
    eventually(&format!("all handlers tell of {wanted:?}"), TIMEOUT, || {
        let runs = read_runs(file);
        let is_complete = |handler: &&str| {
            let handler_runs = runs.get(*handler).into_iter().flatten();
            handler_runs
                .map(|(_, failed)| failed.as_str())
                .collect::<BTreeSet<_>>()
                == wanted
        };
        if HANDLERS.iter().all(is_complete) {
            Ok(())
        } else {
            Err(format!("{runs:#?}"))
        }
    });

    let runs = read_runs(file);
    for (handler, handler_runs) in &runs {
        assert_eq!(handler_runs.len(), wanted.len(), "{handler}: {runs:#?}");
        assert!(
            handler_runs.iter().all(|(host, _)| allowed_hosts.contains(host)),
            "{handler}: {runs:#?}"
        );
    }
}

fn names<'a>(agents: impl IntoIterator<Item = &'a Agent>) -> BTreeSet<String> {
    agents.into_iter().map(|agent| agent.name().to_owned()).collect()
}

/// Whether no handler is running or has queued events.
fn is_idle(agent: &Agent) -> bool {
    let stats = &agent.info()["handlers"];
    assert_eq!(stats.len(), HANDLERS.len(), "{stats:?}");
    stats.values().all(|stats| stats.contains("queued=0 running=0"))
}

#[test]
#[ignore = "namespaces"]
fn each_failure_is_handled_once_and_only_by_the_majority() {
    let mut network = RoutedNetwork::new(2)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("told").display().to_string();
    let handler = format!(
        "#!/bin/sh\n# fyrd-on: member-failed\n# fyrd-once: majority\n\
         while read -r name rest; do echo \"${{0##*/}} $SERF_SELF_NAME $name\" >>'{file}'; done\n"
    );

    let mut agents: Vec<Agent> = Vec::new();
    for number in 0..MAJORITY_SIZE + MINORITY_SIZE + 2 {
        let side = usize::from(number >= MAJORITY_SIZE + 2);
        let mut builder = AgentBuilder::new(Kind::Fyrd, &format!("n{number}"))
            .args(["-profile=local", "-handler-dir=handlers"])
            .host(&network.address(side))
            .launcher(&network.launcher(side));
        for name in HANDLERS {
            builder = builder.with_file(&format!("handlers/{name}"), &handler);
        }
        if let Some(seed) = agents.first() {
            builder = builder.join(seed);
        }
        agents.push(builder.start());
    }
    let mut small = agents.split_off(MAJORITY_SIZE + 2);
    let mut large = agents;
    wait_all_alive(&large.iter().chain(&small).collect::<Vec<_>>());

    let owners = |agent: &Agent| -> Vec<String> {
        let owner = |name| agent.cli(&["owner", "-quorum=majority", name]).success();
        HANDLERS
            .iter()
            .map(|name| owner(name).trim().to_owned())
            .collect()
    };
    let mut dead = Vec::new();
    let mut kill = |large: &mut Vec<Agent>, is_wanted: &dyn Fn(&str) -> bool| {
        let index = large
            .iter()
            .position(|agent| is_wanted(agent.name()))
            .expect("a host");
        dead.push(large.remove(index).name().to_owned());
        dead.clone()
    };

    // An owner dies, and another host handles its failure.
    let before = owners(&large[0]);
    let failed = kill(&mut large, &|name| before.iter().any(|owner| owner == name));
    assert_handled_once(&file, &failed, &names(large.iter().chain(&small)));

    // A host that owns no handler dies.
    let before = owners(&large[0]);
    let failed = kill(&mut large, &|name| before.iter().all(|owner| owner != name));
    assert_handled_once(&file, &failed, &names(large.iter().chain(&small)));

    std::thread::sleep(TAKEOVER_WINDOW);
    let (large_names, small_names) = (names(&large), names(&small));
    for side in [&large_names, &small_names] {
        assert!(before.iter().any(|owner| side.contains(owner)), "{before:?}");
    }
    fs::remove_file(&file).expect("the messages");

    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    let lost: Vec<String> = small_names.into_iter().collect();
    assert_handled_once(&file, &lost, &large_names);

    // The minority takes longer to detect all failures.
    for agent in &mut small {
        until("the smaller side has noticed all", || {
            let statuses = agent.statuses().unwrap_or_default();
            statuses.values().filter(|status| *status == "alive").count() == MINORITY_SIZE
        });
    }
    std::thread::sleep(COALESCE_PERIOD);
    for agent in large.iter().chain(&small) {
        until("all events are handled", || is_idle(agent));
    }
    assert_handled_once(&file, &lost, &large_names);
}
