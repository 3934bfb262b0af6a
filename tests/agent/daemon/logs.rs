//! Log formats and destinations (text, JSON, journald, a file), and what is logged.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::Value;

use crate::support::process::KillOnDrop;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until};

fn parse_json_lines(text: &str) -> Vec<Value> {
    let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    text.lines().map(parse).collect()
}

fn has_entry(objects: &[Value], component: &str, message: &str) -> bool {
    objects.iter().any(|object| {
        object["component"] == component && object["message"].as_str().unwrap().contains(message)
    })
}

#[test]
fn a_json_log_has_exactly_one_object_per_line() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-log-format=json").start();
    agent.signal("HUP");
    agent.wait_for_log("Reloading configuration...");
    agent.cli(&["event", "deploy", "now"]).success();
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));

    let objects = parse_json_lines(&agent.log());
    for (component, message) in [
        ("serf", "EventMemberJoin: a 127.0.0.1"),
        ("agent", "Serf agent running!"),
        ("agent", "Node name: 'a'"),
        (
            "agent",
            "Configuration reloaded: no reloadable setting has changed",
        ),
    ] {
        assert!(has_entry(&objects, component, message), "{message}: {objects:#?}");
    }
    for object in objects {
        object["time"]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap();
        assert!(
            ["info", "warn"].contains(&object["level"].as_str().unwrap()),
            "{object}"
        );
    }

    let exit = AgentBuilder::new(Kind::Fyrd, "b")
        .arg("-log-format=yaml")
        .try_start()
        .unwrap_err();
    assert!(
        exit.output
            .contains("Invalid log format: 'yaml'. It must be text or json"),
        "{exit:?}"
    );
}

#[test]
fn sighup_reopens_a_rotated_log_file() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-log-file=log").start();
    until("the file has the log", || {
        agent
            .read("log")
            .contains("[INFO] serf: EventMemberJoin: a 127.0.0.1")
    });
    assert_eq!(
        fs::metadata(agent.file("log")).unwrap().mode() & 0o007,
        0,
        "others may read it"
    );

    fs::rename(agent.file("log"), agent.file("log.1")).unwrap();
    agent.signal("HUP");
    until("the file is opened anew", || {
        agent.file("log").exists() && agent.read("log").contains("Configuration reloaded")
    });
    assert!(
        !agent.read("log").contains("EventMemberJoin"),
        "{}",
        agent.read("log")
    );

    let exit = AgentBuilder::new(Kind::Fyrd, "b")
        .arg("-log-file=none/log")
        .try_start()
        .unwrap_err();
    let expected = "Error opening log file: open none/log: no such file or directory";
    assert!(exit.output.contains(expected), "{exit:?}");
}

/// Redirects the output to a file, and sets `JOURNAL_STREAM` so that the agent takes it for journald.
#[test]
fn journald_output_has_priorities_and_no_timestamps() {
    let script = "exec >journal; export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/1); exec \"$@\"";
    let launcher = ["sh", "-c", script, "sh"].map(str::to_owned);
    // The output is redirected, so the test starts the process itself and polls the file.
    let directory = tempfile::tempdir().unwrap();
    let port = crate::support::port::Port::reserve();
    let child = std::process::Command::new(&launcher[0])
        .args(&launcher[1..])
        .args([Kind::Fyrd.program(), "agent", "-node=a", "-bind=127.0.0.1:0"])
        .arg(format!("-rpc-addr=127.0.0.1:{}", port.number()))
        .current_dir(&directory)
        .spawn();
    let _agent = KillOnDrop(child.unwrap());

    let read = || fs::read_to_string(directory.path().join("journal")).unwrap_or_default();
    until("the journal has the log", || {
        read().contains("\n<6>serf: EventMemberJoin: a 127.0.0.1\n")
    });
    assert!(
        read().contains("\n<4>agent: Gossip is not encrypted"),
        "{}",
        read()
    );
}

#[test]
fn the_journal_has_advice_after_a_failed_start() {
    let directory = tempfile::tempdir().unwrap();
    let script = "exec >journal 2>&1; export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/1); exec \"$@\"";
    let fails_with = |flag: &str| {
        let status = std::process::Command::new("sh")
            .args(["-c", script, "sh", Kind::Fyrd.program(), "agent"])
            .args(["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", flag])
            .current_dir(&directory)
            .status();
        assert_eq!(status.unwrap().code(), Some(1), "{flag}");
        fs::read_to_string(directory.path().join("journal")).unwrap()
    };

    for (flag, advice) in [
        (
            "-keyring-file=none",
            "\n<3>    Create the keyring file none with the cluster's key",
        ),
        (
            "-event-handler=usr:a=x",
            "\n<3>    A handler is SCRIPT, or FILTERS=SCRIPT",
        ),
    ] {
        let journal = fails_with(flag);
        assert!(journal.contains(advice), "{journal}");
    }
}

fn warnings(agent: &Agent) -> Vec<String> {
    let log = agent.log();
    let warnings = log.lines().filter_map(|line| line.split_once("[WARN] "));
    warnings.map(|(_, text)| text.to_owned()).collect()
}

#[test]
fn startup_warns_only_about_unprotected_ports() {
    let closed = AgentBuilder::new(Kind::Fyrd, "a").key(Some(KEY_32)).start();
    assert_eq!(warnings(&closed), [""; 0]);

    let port = crate::support::port::Port::reserve();
    let open = AgentBuilder::new(Kind::Fyrd, "b")
        .arg(format!("-rpc-addr=0.0.0.0:{}", port.number()))
        .start();
    let warned = warnings(&open);
    assert!(
        warned
            .iter()
            .any(|line| line.starts_with("agent: Gossip is not encrypted")),
        "{warned:?}"
    );
    assert!(
        warned
            .iter()
            .any(|line| line.starts_with("agent.ipc: Anyone who can reach 0.0.0.0:")),
        "{warned:?}"
    );
    assert_eq!(warned.len(), 2, "{warned:?}");
}

#[test]
fn a_reload_names_applied_and_postponed_changes() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("a.json", r#"{"tags": {"a": "1"}, "rpc_auth": "before"}"#)
        .arg("-config-file=a.json")
        .start();

    agent.write(
        "a.json",
        r#"{"tags": {"a": "2"}, "log_level": "debug", "rpc_auth": "hidden", "snapshot_path": "s"}"#,
    );
    agent.signal("HUP");
    agent.wait_for_log("Configuration reloaded, applied: log_level, tags");
    for key in ["rpc_auth", "snapshot_path"] {
        agent.wait_for_log(&format!("'{key}' has changed in the configuration"));
    }
    assert!(!agent.log().contains("hidden"), "{}", agent.log());
}

#[test]
fn a_failing_handler_is_logged_with_its_output() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("plain.txt", "")
        .args([
            "-event-handler=user:a=echo first; echo 'disk full' >&2; exit 3",
            "-event-handler=user:b=./nosuch.sh",
        ])
        .start();

    agent.cli(&["event", "a"]).success();
    agent.wait_for_log("exit status 3, output: first | disk full");
    agent.cli(&["event", "b"]).success();
    agent.wait_for_log("exit status 127 (not found), output: ");
    let log = agent.log();
    let line = log.lines().find(|line| line.contains("exit status 127")).unwrap();
    assert!(line.contains("not found"), "{line}");
}
