//! The tags file holds the tags that are set at run time, on top of the configured ones, and operators may edit it.

use std::fs;
use std::io::Write;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

const FILE: &str = "tags.json";

fn start(configured: Value, file: &str) -> Agent {
    AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("c.json", &json!({"tags": configured}).to_string())
        .with_file(FILE, file)
        .args(["-config-file=c.json", "-tags-file=tags.json"])
        .start()
}

fn live_tags(agent: &Agent) -> Value {
    json!(agent.info()["tags"])
}

fn stored_tags(agent: &Agent) -> Value {
    serde_json::from_str(&agent.read(FILE)).unwrap()
}

#[track_caller]
fn reload(agent: &Agent, until: &str) {
    let before = agent.log_count(until);
    agent.signal("HUP");
    agent.wait_for_log_count(until, before + 1);
}

#[test]
fn tags_set_at_run_time_override_configured_ones_and_survive_a_restart() {
    let mut agent = start(json!({"role": "web", "dc": "east", "rack": "1"}), "{}");
    let set = agent.cli(&["tags", "-set=role=db", "-set=version=2", "-delete=role"]);
    assert_eq!((set.code, &*set.stderr), (Some(0), ""));
    let deleted = agent.cli(&["tags", "-delete=dc"]);
    assert!(
        deleted.stderr.contains("'dc' is in the configuration"),
        "{deleted:?}"
    );
    agent.wait_for_log("The deleted tag 'dc' is in the configuration");
    assert_eq!(stored_tags(&agent), json!({"role": "db", "version": "2"}));

    agent.write(
        "c.json",
        r#"{"tags": {"role": "cache", "dc": "east", "rack": "2"}}"#,
    );
    reload(
        &agent,
        "The tags file overrides the configured tag role=cache with 'db'",
    );
    until("the rack changes", || {
        live_tags(&agent) == json!({"role": "db", "rack": "2", "version": "2"})
    });
    assert_eq!(stored_tags(&agent), json!({"role": "db", "version": "2"}));
    agent.kill();
    agent.restart();
    assert_eq!(
        live_tags(&agent),
        json!({"role": "db", "dc": "east", "rack": "2", "version": "2"})
    );
}

#[test]
fn tags_file_edits_are_applied_by_a_reload_or_the_next_tags_command() {
    let agent = start(json!({"role": "web"}), r#"{"role": "db", "a": "1"}"#);
    let edit = r#"{"a": "2", "unready": "x"}"#;
    agent.write(FILE, edit);
    reload(&agent, "Applied the edits in tags.json");
    assert_eq!(live_tags(&agent), json!({"role": "web", "a": "2"}));
    assert_eq!(agent.read(FILE), edit, "a reload does not write the file");

    agent.write(FILE, r#"{"b": "1", "unready": "x"}"#);
    agent.cli(&["tags", "-set=c=1"]).success();
    let tags = json!({"role": "web", "b": "1", "c": "1"});
    assert_eq!(live_tags(&agent), tags);
    assert_eq!(stored_tags(&agent), json!({"b": "1", "c": "1", "unready": "x"}));

    std::fs::remove_file(agent.file(FILE)).unwrap();
    reload(&agent, "no reloadable setting has changed");
    assert_eq!(live_tags(&agent), tags);
    agent.cli(&["tags", "-delete=c"]).success();
    assert_eq!(stored_tags(&agent), json!({"b": "1", "unready": "x"}));
}

#[test]
fn an_invalid_edit_is_neither_applied_nor_lost_and_does_not_prevent_a_drain() {
    let agent = start(json!({}), r#"{"a": "1"}"#);
    let large = json!({"a": "x".repeat(600)}).to_string();
    for (edit, error, saves_drain) in [
        (r#"{"a": "2",}"#, "'tags.json': line 1: ", false),
        (&large, "512", true),
    ] {
        agent.write(FILE, edit);
        reload(&agent, "Failed to reload configs");
        let refused = agent.cli(&["tags", "-set=b=1"]);
        assert!(
            refused.code == Some(1) && refused.stdout.contains(error),
            "{refused:?}"
        );
        assert_eq!((live_tags(&agent), &*agent.read(FILE)), (json!({"a": "1"}), edit));

        let drained = agent.cli(&["tags", "-set=drain=now"]);
        assert_eq!(
            (drained.code, drained.stderr.is_empty()),
            (Some(0), saves_drain),
            "{drained:?}"
        );
        assert_eq!(live_tags(&agent), json!({"a": "1", "drain": "now"}));
        agent.cli(&["drain", "-off"]).success();
    }
    assert_eq!(stored_tags(&agent).to_string(), large);
}

#[test]
fn a_rejected_tag_change_is_not_kept_in_the_tags_file() {
    let agent = start(json!({"role": "x".repeat(300)}), r#"{"a": "1"}"#);
    let refused = agent.cli(&["tags", "-delete=a", &format!("-set=b={}", "x".repeat(300))]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert_eq!(stored_tags(&agent), json!({"a": "1"}));
    agent.cli(&["tags", "-set=c=1"]).success();
    assert_eq!(stored_tags(&agent), json!({"a": "1", "c": "1"}));
}

/// Reading a FIFO hangs as a disk can, and its writer knows when the read has begun.
#[test]
fn a_change_that_hangs_on_the_tags_file_yields_to_a_later_drain_unless_that_is_refused() {
    let too_long = format!("drain={}", "x".repeat(600));
    // The command that hangs, the file that it reads, the later tag, and the result.
    let cases = [
        ("tags -set v=2 -delete drain", "{}", "drain=new", "new"),
        ("tags -set v=2", r#"{"drain": "no"}"#, "drain=new", "new"),
        ("tags -set v=2 -set drain=old", "{}", &too_long, "old"),
    ];
    run_in_parallel(&cases, |&(command, contents, later, expected)| {
        let agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-tags-file=tags").start();
        let path = agent.file("tags");
        let _ = fs::remove_file(&path);
        assert!(
            Command::new("mkfifo")
                .arg(&path)
                .status()
                .expect("mkfifo")
                .success()
        );

        std::thread::scope(|scope| {
            scope.spawn(|| agent.cli(&command.split(' ').collect::<Vec<_>>()).success());
            let mut fifo = fs::File::create(&path).expect("the FIFO");
            fs::remove_file(&path).expect("the FIFO");
            agent.write("tags", contents);

            agent.cli(&["tags", "-set", later]);
            fifo.write_all(contents.as_bytes()).expect("a reader");
        });

        until("the drain is saved", || {
            !agent.info()["fyrd"].contains_key("drain_unsaved")
        });
        let tags = &agent.info()["tags"];
        assert_eq!(tags.get("drain").map(String::as_str), Some(expected), "{command}");
        assert_eq!(tags["v"], "2");
        assert!(agent.read("tags").contains(expected), "{command}");
    });
}

#[test]
fn ending_a_drain_warns_if_the_tags_file_cannot_be_read() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-tags-file=tags").start();
    agent.cli(&["drain"]).success();
    agent.write("tags", &format!("{}, x", agent.read("tags")));
    let output = agent.cli(&["drain", "-off"]);
    assert!(output.stderr.contains("could not be saved"), "{output:?}");
}
