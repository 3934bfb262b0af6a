//! Hints of the command line where Serf prints none.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::{Agent, KEY_32, Kind, Plan};

fn start() -> Agent {
    Plan::new(Kind::Fyrd, "n1").arg("-profile=local").start()
}

#[test]
fn a_command_against_a_stopped_agent_ends_and_says_why() {
    let agent = start();
    agent.signal("STOP");
    let start = Instant::now();
    let told = agent.cli(&["members", "-rpc-timeout=1s"]);
    agent.signal("CONT");
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(told.code, Some(1));
    assert_eq!(
        told.stdout,
        "Error connecting to Serf agent: no response from the agent within 1s: it is suspended or overloaded (see -rpc-timeout)\n"
    );
    agent.cli(&["members", "-rpc-timeout=0"]).success();
}

#[test]
fn a_join_of_good_and_bad_names_the_bad() {
    let (agent, good) = (start(), Plan::new(Kind::Fyrd, "n2").arg("-profile=local").start());
    let told = agent.cli(&["join", &good.address(), "127.0.0.1:1"]);
    assert_eq!(
        told.stdout,
        "Successfully joined cluster by contacting 1 nodes.\n"
    );
    assert_eq!(
        told.stderr,
        "Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: connection refused\n"
    );
    assert_eq!(told.code, Some(0));
    agent.says("[WARN] agent: error joining others: 1 error occurred:");
}

/// Scripts hear nothing of it; the program `script` of util-linux makes a terminal.
#[test]
fn flags_behind_words_are_warned_about_on_a_terminal() {
    let agent = start();
    let event = ["event", "deploy", "-coalesce=false"];
    assert_eq!(agent.cli(&event).stderr, "");
    let line = format!(
        "{} event -rpc-addr=127.0.0.1:{} deploy -coalesce=false",
        Kind::Fyrd.program(),
        agent.rpc_port()
    );
    let shown = Command::new("script")
        .args(["-qec", &line, "/dev/null"])
        .output()
        .expect("util-linux's script");
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(
        shown.contains(
            "Warning: -coalesce=false is treated as an argument, not a flag; put flags before arguments"
        ),
        "{shown}"
    );
}

#[test]
fn info_has_the_most_important_facts() {
    let agent = Plan::new(Kind::Fyrd, "n1").key(Some(KEY_32)).start();
    let info = agent.info();
    let own = &info["fyrd"];
    assert_eq!(
        (own["profile"].as_str(), own["gossip_addr"].as_str()),
        ("lan", agent.address().as_str())
    );
    assert!(
        own["uptime"].ends_with('s') && own["started"].ends_with('Z'),
        "{own:?}"
    );
    let keys = &info["encryption"];
    assert_eq!(keys["cipher"], "AES-256-GCM");
    assert!(
        keys["primary_key"].len() >= 8 && !KEY_32.contains(&keys["primary_key"]),
        "{keys:?}"
    );
}

/// Scripts read errors from stdout, as with Serf. Behind a pipe, the user sees only stderr.
#[test]
fn an_error_reaches_the_user_of_a_pipe_of_json() {
    let run = |words: &str| {
        let line = format!(
            "{} members -rpc-addr=127.0.0.1:1 {words} | cat",
            Kind::Fyrd.program()
        );
        let output = Command::new("sh").args(["-c", &line]).output().expect("a shell");
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned())
    };
    let error = "Error connecting to Serf agent: dial tcp 127.0.0.1:1: connect: connection refused\n";
    for (words, on_stderr) in [
        ("-format=json", error),
        ("-format json", error),
        ("-format=json 2>&1", ""),
        ("-format=text", ""),
    ] {
        assert_eq!(run(words), [error, on_stderr], "{words}");
    }
}

#[test]
fn a_node_with_a_name_that_each_host_has_is_warned_about() {
    let agent = Plan::new(Kind::Fyrd, "localhost").start();
    agent.says("the node name 'localhost' is not unique to this host");
}
