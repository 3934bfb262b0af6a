//! A host that cannot start processes or threads for a while.

use std::fs;
use std::process::Command;

use super::{assert_all_parts_work, configured, has_tag};
use crate::support::process::ResourceUsage;
use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, until};

/// Root is exempt from `RLIMIT_NPROC`. The capability lets the user reach the binary and the test's files.
const AS_USER: &str = "setpriv --reuid=54321 --regid=54321 --clear-groups --pdeathsig=keep \
    --inh-caps=+dac_override --ambient-caps=+dac_override";

fn limit_processes(agent: &Agent, count: u32) {
    let line = format!("{AS_USER} prlimit --pid={} --nproc={count}:", agent.pid());
    assert!(
        Command::new("sh")
            .args(["-c", &line])
            .status()
            .expect("a shell")
            .success()
    );
}

#[test]
#[ignore = "root"]
fn all_parts_work_again_after_a_process_limit() {
    Tier::Root.require();
    let agent = configured(&format!("chown -R 54321 . && exec {AS_USER}"))
        .arg("-encrypt-file=key")
        .start();
    // The template's periodic file check could keep an idle thread alive by chance.
    let config = agent.read("config.json");
    agent.write("config.json", &config.replace("\"min\": 0", "\"min\": 9"));
    agent.signal("HUP");
    agent.wait_for_log("too few live members");
    until("idle threads have retired", || {
        let threads = fs::read_dir(format!("/proc/{}/task", agent.pid())).expect("threads");
        let mut names = threads
            .flatten()
            .flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
        !names.any(|name| name.starts_with("tokio"))
    });

    limit_processes(&agent, 1);
    let joined = agent.cli(&["join", &format!("localhost:{}", agent.gossip_port())]);
    assert!(joined.stdout.contains("contacting 1 nodes"), "{joined:?}");
    agent.cli(&["event", "-coalesce=false", "limited"]).success();
    until("a check that cannot start fails", || has_tag(&agent, "unready"));
    agent.write("config.json", &config);
    agent.signal("HUP");
    agent.wait_for_log_count("Configuration reloaded", 2);

    limit_processes(&agent, 1000);
    assert_all_parts_work(&agent);
    assert_eq!(agent.log_count("panic"), 0);
}

#[test]
fn a_burst_of_name_lookups_leaves_no_threads_behind() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").start();
    let threads = || ResourceUsage::of(agent.pid()).threads;
    let before = threads();

    let seed = format!("localhost:{}", agent.gossip_port());
    agent
        .cli(&[&["join"][..], &[seed.as_str(); 50]].concat())
        .success();
    until("the threads have exited", || threads() <= before);
}
