//! Handlers that run on one host of many, while hosts die and while the network is split.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use crate::support::network::Routed;
use crate::support::{Agent, Kind, Plan, TIMEOUT, all_alive, eventually, until};

/// Each name has an owner of its own, so one split shows several cases: these owners are on both sides of it.
const HANDLERS: [&str; 6] = ["h0", "h1", "h2", "h3", "h4", "h5"];

/// The agents on each side of the split. Two more die before it.
const LARGE: usize = 15;
const SMALL: usize = 5;

/// The next owner also handles the events from up to nine seconds before the first suspicion.
const TAKEOVER: Duration = Duration::from_secs(10);

/// The longest time for which an agent collects failures before it runs handlers.
const BUNDLING: Duration = Duration::from_secs(3);

/// What the handlers of all agents have written: who told of whom, for each handler.
type Told = BTreeMap<String, Vec<(String, String)>>;

fn told(file: &str) -> Told {
    let mut told = Told::new();
    for line in fs::read_to_string(file).unwrap_or_default().lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [handler, teller, failed] = words[..] else {
            panic!("{line:?}");
        };
        let message = (teller.to_owned(), failed.to_owned());
        told.entry(handler.to_owned()).or_default().push(message);
    }
    told
}

/// Waits until each handler has told of these members. It must have told once of each, of no others, and on one of the
/// tellers.
#[track_caller]
fn told_once(file: &str, failed: &[String], tellers: &BTreeSet<String>) {
    let wanted: BTreeSet<&str> = failed.iter().map(String::as_str).collect();
    eventually(&format!("all handlers tell of {wanted:?}"), TIMEOUT, || {
        let told = told(file);
        let is_complete = |handler: &&str| {
            let messages = told.get(*handler).into_iter().flatten();
            messages
                .map(|(_, failed)| failed.as_str())
                .collect::<BTreeSet<_>>()
                == wanted
        };
        if HANDLERS.iter().all(is_complete) {
            Ok(())
        } else {
            Err(format!("{told:#?}"))
        }
    });
    let told = told(file);
    for (handler, messages) in &told {
        assert_eq!(messages.len(), wanted.len(), "{handler}: {told:#?}");
        assert!(
            messages.iter().all(|(teller, _)| tellers.contains(teller)),
            "{handler}: {told:#?}"
        );
    }
}

fn names<'a>(agents: impl IntoIterator<Item = &'a Agent>) -> BTreeSet<String> {
    agents.into_iter().map(|agent| agent.name().to_owned()).collect()
}

/// Whether no handler runs, nor any event waits for one.
fn is_idle(agent: &Agent) -> bool {
    let figures = &agent.info()["handlers"];
    assert_eq!(figures.len(), HANDLERS.len(), "{figures:?}");
    figures
        .values()
        .all(|figures| figures.contains("queued=0 running=0"))
}

#[test]
#[ignore = "namespaces"]
fn one_host_tells_of_each_failure_and_in_a_split_only_the_larger_side() {
    let mut network =
        Routed::new(2).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("told").display().to_string();
    let handler = format!(
        "#!/bin/sh\n# fyrd-on: member-failed\n# fyrd-once: majority\n\
         while read -r name rest; do echo \"${{0##*/}} $SERF_SELF_NAME $name\" >>'{file}'; done\n"
    );
    let mut agents: Vec<Agent> = Vec::new();
    for number in 0..LARGE + SMALL + 2 {
        let side = usize::from(number >= LARGE + 2);
        let mut plan = Plan::new(Kind::Fyrd, &format!("n{number}"))
            .args(["-profile=local", "-handler-dir=handlers"])
            .host(&network.address(side))
            .launcher(&network.launcher(side));
        for name in HANDLERS {
            plan = plan.with_file(&format!("handlers/{name}"), &handler);
        }
        if let Some(seed) = agents.first() {
            plan = plan.join(seed);
        }
        agents.push(plan.start());
    }
    let mut small = agents.split_off(LARGE + 2);
    let mut large = agents;
    all_alive(&large.iter().chain(&small).collect::<Vec<_>>());

    let owners = |agent: &Agent| -> Vec<String> {
        let owner = |name| agent.cli(&["owner", "-quorum=majority", name]).success();
        HANDLERS
            .iter()
            .map(|name| owner(name).trim().to_owned())
            .collect()
    };
    let mut dead = Vec::new();
    let mut kill = |large: &mut Vec<Agent>, is_wanted: &dyn Fn(&str) -> bool| {
        let place = large
            .iter()
            .position(|agent| is_wanted(agent.name()))
            .expect("a host");
        dead.push(large.remove(place).name().to_owned());
        dead.clone()
    };
    // An owner dies, and another host tells of it.
    let before = owners(&large[0]);
    let failed = kill(&mut large, &|name| before.iter().any(|owner| owner == name));
    told_once(&file, &failed, &names(large.iter().chain(&small)));
    // Another host dies.
    let before = owners(&large[0]);
    let failed = kill(&mut large, &|name| before.iter().all(|owner| owner != name));
    told_once(&file, &failed, &names(large.iter().chain(&small)));

    std::thread::sleep(TAKEOVER);
    let (large_names, small_names) = (names(&large), names(&small));
    for side in [&large_names, &small_names] {
        assert!(before.iter().any(|owner| side.contains(owner)), "{before:?}");
    }
    fs::remove_file(&file).expect("the messages");
    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    let lost: Vec<String> = small_names.into_iter().collect();
    told_once(&file, &lost, &large_names);
    // The smaller side needs longer to notice all others.
    for agent in &mut small {
        until("the smaller side has noticed all", || {
            let statuses = agent.statuses().unwrap_or_default();
            statuses.values().filter(|status| *status == "alive").count() == SMALL
        });
    }
    std::thread::sleep(BUNDLING);
    for agent in large.iter().chain(&small) {
        until("all events are handled", || is_idle(agent));
    }
    told_once(&file, &lost, &large_names);
}
