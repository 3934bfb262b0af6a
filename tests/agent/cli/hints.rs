//! Hints of the command line where Serf prints none.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::{Agent, AgentBuilder, KEY_32, Kind};

fn start() -> Agent {
    AgentBuilder::new(Kind::Fyrd, "n1").arg("-profile=local").start()
}

#[test]
fn a_command_times_out_against_a_suspended_agent() {
    let agent = start();
    agent.signal("STOP");

    let start = Instant::now();
    let output = agent.cli(&["members", "-rpc-timeout=1s"]);
    agent.signal("CONT");

    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(output.code, Some(1));
    assert_eq!(
        output.stdout,
        "Error connecting to Serf agent: no response from the agent within 1s: it is suspended or overloaded (see -rpc-timeout)\n"
    );
    agent.cli(&["members", "-rpc-timeout=0"]).success();
}

#[test]
fn a_partly_failed_join_names_the_failed_address() {
    let agent = start();
    let good = AgentBuilder::new(Kind::Fyrd, "n2").arg("-profile=local").start();
    let output = agent.cli(&["join", &good.address(), "127.0.0.1:1"]);
    assert_eq!(
        output.stdout,
        "Successfully joined cluster by contacting 1 nodes.\n"
    );
    assert_eq!(
        output.stderr,
        "Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: connection refused\n"
    );
    assert_eq!(output.code, Some(0));
    agent.wait_for_log("[WARN] agent: error joining others: 1 error occurred:");
}

#[test]
fn info_shows_profile_address_uptime_and_cipher() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").key(Some(KEY_32)).start();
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
fn errors_also_go_to_stderr_when_json_is_piped() {
    let run = |args: &str| {
        let line = format!(
            "{} members -rpc-addr=127.0.0.1:1 {args} | cat",
            Kind::Fyrd.program()
        );
        let output = Command::new("sh").args(["-c", &line]).output().expect("a shell");
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned())
    };
    let error = "Error connecting to Serf agent: dial tcp 127.0.0.1:1: connect: connection refused\n";

    for (args, on_stderr) in [
        ("-format=json", error),
        ("-format json", error),
        ("-format=json 2>&1", ""),
        ("-format=text", ""),
    ] {
        assert_eq!(run(args), [error, on_stderr], "{args}");
    }
}

#[test]
fn the_node_name_localhost_causes_a_warning() {
    let agent = AgentBuilder::new(Kind::Fyrd, "localhost").start();
    agent.wait_for_log("the node name 'localhost' is not unique to this host");
}

#[test]
fn a_listener_that_cannot_start_gets_only_the_advice_for_its_error() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("its address").to_string();
    for flag in ["-rpc-addr", "-http-addr", "-dns-addr"] {
        let in_use = format!("Choose a different one with {flag}=");
        let missing = "This host does not have that address";
        for (address, advice) in [
            (taken.as_str(), Some(in_use.as_str())),
            ("192.0.2.1:7000", Some(missing)),
            ("127.0.0.1:abc", None),
        ] {
            let line = format!(
                "timeout --foreground 30 {} agent -bind=127.0.0.1:0 -rpc-addr=127.0.0.1:0 {flag}={address}",
                Kind::Fyrd.program()
            );
            let shown = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
            let shown = String::from_utf8(shown.expect("util-linux's script").stdout).unwrap();
            for text in [in_use.as_str(), missing, "CAP_NET_BIND_SERVICE"] {
                assert_eq!(shown.contains(text), advice == Some(text), "{line}: {shown}");
            }
        }
    }
}
