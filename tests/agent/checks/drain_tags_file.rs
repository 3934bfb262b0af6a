//! A drain and the edits of the tags file (docs/checks.md#draining).

use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

/// How the agent learns of an edit.
#[derive(Clone, Copy, Debug)]
enum Trigger {
    Reload,
    TagsCommand,
    Restart,
}

const TRIGGERS: [Trigger; 3] = [Trigger::Reload, Trigger::TagsCommand, Trigger::Restart];

fn start() -> Agent {
    AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-tags-file=tags", "-snapshot=state"])
        .start()
}

fn start_drained() -> Agent {
    let agent = start();
    agent.cli(&["drain", "-reason=disk", "-wait=0s"]).success();
    agent
}

/// Replaces the tags file with one that has this `drain`, and returns the agent's `drain` tag afterwards.
fn rewrite(agent: &mut Agent, trigger: Trigger, drain: Option<&str>) -> Option<String> {
    let version = agent.log().len().to_string();
    let mut tags = serde_json::json!({"version": version});
    if let Some(drain) = drain {
        tags["drain"] = drain.into();
    }
    agent.write("tags", &tags.to_string());

    let applied = agent.log_count("Applied the edits");
    match trigger {
        Trigger::Reload => {
            agent.signal("HUP");
            agent.wait_for_log_count("Applied the edits", applied + 1);
        }
        Trigger::TagsCommand => drop(agent.cli(&["tags", "-set=other=1"]).success()),
        Trigger::Restart => {
            agent.kill();
            agent.restart();
        }
    }
    until("the edit applies", || {
        agent.info()["tags"].get("version") == Some(&version)
    });
    agent.info()["tags"].get("drain").cloned()
}

#[test]
fn a_tags_file_without_drain_keeps_the_drain_of_a_command_until_it_is_ended() {
    run_in_parallel(&TRIGGERS, |&trigger| {
        let mut agent = start_drained();
        for trigger in [trigger, Trigger::Restart, Trigger::TagsCommand, trigger] {
            assert_eq!(rewrite(&mut agent, trigger, None).as_deref(), Some("disk"));
        }
        agent.wait_for_log("run 'fyrd drain -off' to end it");

        agent.cli(&["drain", "-off"]).success();
        assert_eq!(rewrite(&mut agent, Trigger::Restart, None), None);
    });
}

#[test]
fn an_edit_of_drain_in_the_tags_file_applies_and_the_earlier_drain_never_returns() {
    run_in_parallel(&TRIGGERS, |&trigger| {
        for value in ["no", "kernel"] {
            let mut agent = start_drained();
            assert_eq!(rewrite(&mut agent, trigger, Some(value)).as_deref(), Some(value));
            assert!(!agent.file("state/drain").exists());

            // Not even a refused command turns the file's value into a command's.
            let too_long = format!("-set=drain={}", "x".repeat(600));
            assert_eq!(agent.cli(&["tags", &too_long]).code, Some(1));
            assert_eq!(rewrite(&mut agent, trigger, None), None);
            assert_eq!(rewrite(&mut agent, Trigger::Restart, None), None);
        }
    });
}

/// Fyrd 0.1.24 leaves its drain in the snapshot when an edit of the tags file ends it.
#[test]
fn a_drain_of_the_last_release_holds_only_while_the_tags_file_has_it() {
    run_in_parallel(&[None, Some("disk")], |&in_file| {
        let mut agent = start();
        agent.write("state/drain", r#"{"node":"a","reason":"disk"}"#);
        assert_eq!(rewrite(&mut agent, Trigger::Restart, in_file).as_deref(), in_file);
        assert_eq!(rewrite(&mut agent, Trigger::Reload, None), None);
        assert!(!agent.file("state/drain").exists());
    });
}

#[test]
fn a_drain_of_the_last_release_holds_without_a_tags_file() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-snapshot=state").start();
    agent.kill();
    agent.write("state/drain", r#"{"node":"a","reason":"disk"}"#);
    agent.restart();
    assert_eq!(agent.info()["tags"]["drain"], "disk");
}
