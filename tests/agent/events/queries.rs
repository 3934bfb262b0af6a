//! A query tells which members have not responded and why, and `-require` turns that into an exit code.

use std::process::{Command, Stdio};
use std::time::Duration;

use fyrd::{NoAnswer, Question};

use crate::support::embedded::{block_on, builder_on};
use crate::support::port::Port;
use crate::support::{
    Agent, AgentBuilder, CommandOutput, Kind, TIMEOUT, eventually, until, wait_all_alive, wait_for_statuses,
};

/// Longer than a test may take, so a query with it must end early.
const LONG_TIMEOUT: &str = "-timeout=30m";

/// A cluster in which each member has a handler for the query `q`, unless its script is empty.
fn cluster(members: &[(&str, &str)]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (name, script) in members {
        let handler = (!script.is_empty()).then(|| format!("-event-handler=query:q={script}"));
        let mut builder = AgentBuilder::new(Kind::Fyrd, name).args(handler);
        if *name == "slow" {
            builder = builder
                .with_file("slow.json", r#"{"handler_timeout": "100ms"}"#)
                .arg("-config-file=slow.json");
        }
        agents.push(match agents.first() {
            Some(seed) => builder.join(seed).start(),
            None => builder.start(),
        });
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    agents
}

fn query(agent: &Agent, flags: &[&str]) -> CommandOutput {
    agent.cli_as(Kind::Fyrd, &[&["query", "-no-ack"], flags, &["q"]].concat())
}

/// Repeats a query until its stderr is as expected: on a busy machine, a member may be late.
fn query_until(agent: &Agent, flags: &[&str], stderr: &str) -> CommandOutput {
    eventually("the query names the members", TIMEOUT, || {
        let finished = query(agent, flags);
        if finished.stderr == stderr {
            Ok(finished)
        } else {
            Err(finished.stderr)
        }
    })
}

#[test]
fn each_member_without_a_response_is_listed_with_its_reason() {
    let agents = cluster(&[
        ("good", "echo fine"),
        ("bad", "echo broken; exit 3"),
        ("bare", ""),
        ("mute", "true"),
        ("slow", "sleep 60"),
        ("large", "head -c 2000000 /dev/zero"),
    ]);
    let asker = &agents[0];

    let reasons = "No response (exit status 3): bad\nNo response (handler timed out): slow\n\
                   No response (no handler): bare\nNo response (no output): mute\n\
                   No response (response too large): large\n";
    let failure = format!("{reasons}Error: got 1 of 6 required responses\n");
    let json = query_until(asker, &[LONG_TIMEOUT, "-require=all", "-format=json"], &failure);
    let parsed: serde_json::Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!(
        (json.code, &parsed["Missing"]["bad"]),
        (Some(1), &"exit status 3".into())
    );
    assert_eq!(parsed["Responses"]["good"], "fine\n");

    let waited = query_until(asker, &["-timeout=1s", "-wait=all"], reasons);
    let stdout = "Query 'q' dispatched\nResponse from 'good': fine\nTotal Responses: 1\n";
    assert_eq!(waited.success(), stdout);
    assert_eq!(query(asker, &["-timeout=300ms"]).stderr, "");
    assert!(
        !query(asker, &[LONG_TIMEOUT, "-wait=1", "-format=json"])
            .success()
            .contains("Missing")
    );

    for (flags, code) in [
        (&["-require=1"][..], 0),
        (&["-require=2"], 1),
        (&["-require=all", "-node=good"], 0),
        (&["-require=all", "-node=good", "-node=god"], 1),
        (&["-require=all", "-tag=role=nobody"], 1),
        (&["-require="], 1),
    ] {
        assert_eq!(
            query(asker, &[&[LONG_TIMEOUT], flags].concat()).code,
            Some(code),
            "{flags:?}"
        );
    }

    let port = Port::reserve();
    let library = block_on(builder_on(&port, "library").join([asker.address()]).start()).unwrap();
    eventually("the library has the same reasons", TIMEOUT, || {
        let question = Question::new("q").member("bad").member("bare").member("good");
        let mut answers = block_on(library.query(question.timeout(Duration::from_millis(500)))).unwrap();
        while block_on(answers.next()).is_some() {}
        let reasons: Vec<_> = answers.reasons().collect();
        let expected = [("bad", NoAnswer::ExitStatus(3)), ("bare", NoAnswer::NoHandler)];
        (reasons == expected).then_some(()).ok_or(format!("{reasons:?}"))
    });
}

#[test]
fn require_all_fails_early_if_a_member_has_failed() {
    let mut agents = cluster(&[
        ("a", "echo fine"),
        ("b", "while [ -e hang ]; do sleep 0.1; done; echo fine"),
        ("c", ""),
    ]);
    agents[2].kill();
    wait_for_statuses(&[&agents[0]], &[("a", "alive"), ("b", "alive"), ("c", "failed")]);
    assert_eq!(query(&agents[0], &[LONG_TIMEOUT, "-require=2"]).code, Some(0));

    agents[1].write("hang", "");
    let stderr = "No response (member failed): c\nNo response (still running): b\nError: got 1 of 3 required responses\n";
    assert_eq!(
        query_until(&agents[0], &[LONG_TIMEOUT, "-require=all"], stderr).code,
        Some(1)
    );
    std::fs::remove_file(agents[1].file("hang")).unwrap();
}

#[test]
fn a_member_that_left_is_reported_but_not_counted_by_require_all() {
    let agents = cluster(&[("a", "echo fine"), ("b", "echo fine")]);
    agents[1].signal("INT");
    wait_for_statuses(&[&agents[0]], &[("a", "alive"), ("b", "left")]);

    for (flags, code, is_named) in [
        (&["-require=all"][..], 0, true),
        (&["-require=2"], 1, true),
        (&["-require=all", "-node=a"], 0, false),
        (&["-require=all", "-node=b"], 1, false),
        (&["-require=all", "-tag=role=web"], 1, false),
    ] {
        let finished = query(&agents[0], &[&[LONG_TIMEOUT], flags].concat());
        let names = finished.stderr.contains("Not counted (member left): b\n");
        assert_eq!(
            (finished.code, names),
            (Some(code), is_named),
            "{flags:?}: {finished:?}"
        );
    }
}

#[test]
fn a_query_waits_for_a_member_whose_handler_failed_if_an_rpc_client_may_respond() {
    let agents = cluster(&[("a", "exit 3")]);
    let mut monitor = Command::new(Kind::Fyrd.program())
        .args([
            "monitor",
            &format!("-rpc-addr=127.0.0.1:{}", agents[0].rpc_port()),
        ])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();

    until("the query lasts until its timeout, and has the reason", || {
        let started_at = std::time::Instant::now();
        let finished = query(&agents[0], &["-timeout=1500ms", "-require=all"]);
        assert_eq!(finished.code, Some(1));
        started_at.elapsed() >= Duration::from_millis(1500)
            && finished.stderr.starts_with("No response (exit status 3): a\n")
    });

    monitor.kill().unwrap();
    monitor.wait().unwrap();
}

#[test]
#[ignore = "tools"]
fn a_serf_member_is_listed_as_silent_and_serfs_cli_gets_no_unknown_records() {
    let fyrd = cluster(&[("fyrd", "exit 3")]).remove(0);
    let serf = AgentBuilder::new(Kind::Serf, "serf")
        .arg("-event-handler=query:q=exit 3")
        .join(&fyrd)
        .start();
    wait_all_alive(&[&fyrd, &serf]);

    let flags = ["-timeout=1s", "-require=1"];
    let error = "Error: got 0 of 1 required responses\n";
    query_until(
        &fyrd,
        &flags,
        &format!("No response (exit status 3): fyrd\nNo response (silent): serf\n{error}"),
    );
    query_until(
        &serf,
        &flags,
        &format!("No response (silent): fyrd, serf\n{error}"),
    );

    // Serf's client logs each record that it does not know.
    let theirs = fyrd.cli_as(Kind::Serf, &["query", "-timeout=1s", "q"]);
    assert_eq!((theirs.code, &*theirs.stderr), (Some(0), ""));
}
