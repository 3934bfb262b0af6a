//! A handler directory whose files go missing for a moment, or that also holds logs and data.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use crate::support::restarts::send;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

const HANDLER: &str = "handlers/work";
const SCRIPT: &str = "#!/bin/sh\n# fyrd-on: user,query\necho $SERF_USER_EVENT$SERF_QUERY_NAME >>runs\n";

fn start() -> Agent {
    AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-handler-dir=handlers"])
        .with_file(HANDLER, SCRIPT)
        .start()
}

fn set_mode(agent: &Agent, mode: u32) {
    fs::set_permissions(agent.file(HANDLER), fs::Permissions::from_mode(mode)).expect("an own file");
}

/// Waits until the handler has run for the event `last`, and returns the events of all runs.
fn runs_until_last(agent: &Agent) -> Vec<String> {
    send(agent, "last");
    until("the last event is handled", || {
        agent.read("runs").ends_with("last\n")
    });
    agent.lines("runs")
}

#[test]
fn no_event_is_lost_while_a_handler_is_missing_empty_or_not_executable_for_three_seconds() {
    run_in_parallel(&["file", "empty", "mode", "directory"], |fault| {
        let agent = start();
        match *fault {
            "file" => fs::remove_file(agent.file(HANDLER)).expect("an own file"),
            "empty" => agent.write(HANDLER, ""),
            "mode" => set_mode(&agent, 0o644),
            _ => fs::remove_dir_all(agent.file("handlers")).expect("an own directory"),
        }
        let began = Instant::now();
        let mut events = Vec::new();
        while began.elapsed() < Duration::from_secs(3) {
            events.push(format!("e{}", events.len()));
            send(&agent, &events[events.len() - 1]);
            std::thread::sleep(Duration::from_millis(200));
        }

        agent.write(HANDLER, SCRIPT);
        agent.wait_for_log("Received event: user-event: e0");
        until("the handler is active", || agent.info().contains_key("handlers"));
        events.push("last".to_owned());
        assert_eq!(runs_until_last(&agent), events);
    });
}

#[test]
fn a_query_does_not_wait_for_a_missing_handler() {
    let agent = start();
    fs::remove_file(agent.file(HANDLER)).expect("an own file");
    agent.cli(&["query", "-timeout=100ms", "q"]);
    agent.wait_for_log("Received event: query: q");

    agent.write(HANDLER, SCRIPT);
    until("the handler is active", || agent.info().contains_key("handlers"));
    assert_eq!(runs_until_last(&agent), ["last"]);
}

#[test]
fn all_runs_of_a_deleted_handler_share_one_wait() {
    let agent = start();
    agent.write("handlers/user-last", "#!/bin/sh\necho last >>runs\n");
    agent.wait_for_log("/handlers: 2");
    fs::remove_file(agent.file(HANDLER)).expect("an own file");

    // With a wait for each, these would take longer than the test's timeout.
    for _ in 0..12 {
        send(&agent, "lost");
    }
    assert_eq!(runs_until_last(&agent), ["last"]);
    agent.wait_for_log_count("/handlers: 1", 2);
}

#[test]
fn a_file_that_returns_without_its_header_does_not_get_the_waiting_runs() {
    let agent = start();
    fs::remove_file(agent.file(HANDLER)).expect("an own file");
    send(&agent, "waiting");
    agent.wait_for_log("is missing or cannot run; waiting up to 10s");

    agent.write(HANDLER, "#!/bin/sh\necho wrong >>runs\n");
    agent.wait_for_log("Dropping queued runs whose handler file is missing or cannot run: 1");
    assert_eq!(agent.read("runs"), "");
}

#[test]
fn a_file_that_returns_with_another_header_gets_only_the_waiting_runs_that_match_it() {
    let agent = start();
    fs::remove_file(agent.file(HANDLER)).expect("an own file");
    for event in ["first", "second", "kept", "third"] {
        send(&agent, event);
    }
    agent.wait_for_log("Received event: user-event: third");
    agent.wait_for_log("is missing or cannot run; waiting up to 10s");

    agent.write(HANDLER, &SCRIPT.replace("user,query", "user:kept,user:last"));
    assert_eq!(runs_until_last(&agent), ["kept", "last"]);
}

#[test]
fn an_emptied_file_that_is_named_after_its_event_keeps_its_conditions() {
    const NAMED: &str = "handlers/user-excluded";
    const CONDITIONAL: &str = "#!/bin/sh\n# fyrd-at: role=db\necho wrong >>runs\n";
    let agent = start();
    agent.write(NAMED, CONDITIONAL);
    agent.wait_for_log("/handlers: 2");

    agent.write(NAMED, "");
    agent.wait_for_log("user-excluded: it is empty");
    send(&agent, "excluded");
    agent.write(NAMED, CONDITIONAL);

    assert_eq!(runs_until_last(&agent), ["excluded", "last"]);
}

#[test]
fn a_run_follows_the_header_of_a_file_that_has_changed_since_the_scan() {
    let agent = start();
    agent.write(HANDLER, &SCRIPT.replace("user,query", "user:last"));
    send(&agent, "unwanted");
    assert_eq!(runs_until_last(&agent), ["last"]);
}

#[test]
fn queued_runs_wait_for_a_file_that_is_unsafe_for_a_moment() {
    let agent = start();
    agent.write(
        HANDLER,
        &format!("{SCRIPT}while [ ! -e go ]; do sleep 0.05; done\n"),
    );
    for event in ["first", "second"] {
        send(&agent, event);
    }
    agent.wait_for_log("Received event: user-event: second");
    until("the first run has begun", || agent.read("runs") == "first\n");

    set_mode(&agent, 0o775);
    agent.write("go", "");
    agent.wait_for_log("is missing or cannot run; waiting up to 10s");
    assert_eq!(agent.read("runs"), "first\n");

    set_mode(&agent, 0o755);
    until("the second run has begun", || {
        agent.read("runs") == "first\nsecond\n"
    });
}

#[test]
fn a_run_that_waits_for_its_file_does_not_block_the_own_leave_and_stays_stored() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-handler-dir=handlers", "-snapshot=state"])
        .arg("-event-handler=member-leave=touch left")
        .with_file(HANDLER, SCRIPT)
        .start();
    set_mode(&agent, 0o644);
    send(&agent, "first");
    send(&agent, "second");
    agent.wait_for_log("Received event: user-event: second");
    agent.signal("INT");
    agent.wait_for_exit();
    assert!(agent.file("left").exists(), "{}", agent.log());

    set_mode(&agent, 0o755);
    agent.restart();
    assert_eq!(runs_until_last(&agent), ["first", "second", "last"]);
}

#[test]
fn a_handler_whose_header_is_removed_is_not_kept() {
    let agent = start();
    agent.write(HANDLER, "#!/bin/sh\n");
    agent.wait_for_log("work: no event triggers it");
    assert_eq!(agent.info().get("handlers"), None);
}

#[test]
fn a_run_that_waits_for_its_file_survives_a_restart() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-handler-dir=handlers", "-snapshot=state"])
        .with_file(HANDLER, SCRIPT)
        .start();
    set_mode(&agent, 0o644);
    send(&agent, "waiting");
    agent.wait_for_log("Received event: user-event: waiting");
    agent.signal("TERM");
    agent.wait_for_exit();

    set_mode(&agent, 0o755);
    agent.restart();
    assert_eq!(runs_until_last(&agent), ["waiting", "last"]);
}

#[test]
fn logs_beside_a_handler_do_not_count_towards_the_limit() {
    let mut agent = start();
    agent.kill();
    for number in 0..1500 {
        agent.write(&format!("handlers/run-{number}.log"), "done\n");
    }
    agent.restart();
    assert_eq!(agent.log_count("/handlers: 1"), 2, "{}", agent.log());
    assert_eq!(runs_until_last(&agent), ["last"]);
}
