//! `event -wait` and `events` show what each host did with an event.

use serde_json::Value;

use crate::support::event_scope::let_events_age;
use crate::support::http::{self, Events};
use crate::support::restarts::{flush, plain, send, stop, with_plain_flags};
use crate::support::{Agent, AgentBuilder, CommandOutput, Kind, until, wait_all_alive};

/// Waits while the file `hang` exists, and fails if `broken` does.
pub const HANDLER: &str = "user:deploy=: >started; while [ -e hang ]; do sleep 0.05; done; \
    if [ -e broken ]; then printf 'no space\\033[2J\\n'; exit 3; fi";

fn web(name: &str) -> AgentBuilder {
    plain(name).arg(format!("-event-handler={HANDLER}"))
}

fn deploy(agent: &Agent, flags: &[&str]) -> CommandOutput {
    agent.cli(&[&["event", "-wait", "-coalesce=false"], flags, &["deploy", "v2"]].concat())
}

/// The exit status of a command with JSON output, and each member's name and outcome.
fn outcomes(output: &CommandOutput) -> (Option<i32>, Vec<String>) {
    let json: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let describe =
        |member: &Value| format!("{} {}", member["Name"], member["Result"]["Outcome"]).replace('"', "");
    (
        output.code,
        json["Members"].as_array().unwrap().iter().map(describe).collect(),
    )
}

#[track_caller]
fn assert_outcomes(output: &CommandOutput, code: i32, expected: &[&str]) {
    let expected = expected.iter().map(ToString::to_string).collect();
    assert_eq!(outcomes(output), (Some(code), expected), "{output:?}");
}

fn ask(agent: &Agent, wanted: &str) -> CommandOutput {
    agent.cli(&["events", "-format=json", wanted])
}

#[test]
fn a_failure_is_shown_with_its_last_line_also_after_restarts_and_on_a_later_member() {
    let mut ci = plain("ci").start();
    let web1 = web("web1").join(&ci).start();
    let mut web2 = web("web2").join(&ci).start();
    wait_all_alive(&[&ci, &web1, &web2]);
    assert_outcomes(
        &deploy(&ci, &["-format=json"]),
        0,
        &["ci no-handler", "web1 ok", "web2 ok"],
    );

    web2.write("broken", "");
    let failed = deploy(&ci, &[]);
    assert_eq!(failed.code, Some(1));
    assert!(
        failed.stdout.contains(r"exit status 3: no space\x1b[2J"),
        "{failed:?}"
    );
    let id = failed.stdout.split([' ', '.']).nth(5).unwrap();
    assert_eq!(
        failed.stderr,
        format!("Error: 1 of 2 hosts failed. See 'fyrd events {id}'.\n")
    );

    stop(&mut web2, "KILL");
    web2.restart();
    wait_all_alive(&[&ci, &web1, &web2]);
    stop(&mut ci, "INT");
    let_events_age();
    let late = web("late").join(&web1).start();
    until("all members are known", || {
        late.statuses().is_ok_and(|members| {
            ["web1", "web2"]
                .iter()
                .all(|name| members.get(*name).is_some_and(|status| status == "alive"))
        })
    });
    for wanted in [id, "deploy"] {
        let (code, members) = outcomes(&ask(&late, wanted));
        assert_eq!(code, Some(1));
        for expected in ["late before-join", "web1 ok", "web2 failed"] {
            assert!(members.iter().any(|member| member == expected), "{members:?}");
        }
    }
    assert!(
        web2.cli(&["events"])
            .success()
            .lines()
            .nth(1)
            .unwrap()
            .starts_with(id)
    );
    assert!(
        late.cli(&["events", "nothing"])
            .stdout
            .contains("no member that answered has")
    );
}

#[test]
fn a_hung_handler_is_no_success_and_a_crash_interrupts_it() {
    let ci = web("ci").start();
    let mut web1 = web("web1").join(&ci).start();
    wait_all_alive(&[&ci, &web1]);
    web1.write("hang", "");

    deploy(&ci, &["-timeout=100ms"]);
    until("the handler runs", || {
        outcomes(&ask(&ci, "deploy")).1 == ["ci ok", "web1 running"]
    });
    assert_eq!(ask(&ci, "deploy").code, Some(1));

    stop(&mut web1, "KILL");
    web1.restart();
    std::fs::remove_file(web1.file("hang")).unwrap();
    until("the run has ended", || {
        outcomes(&ask(&ci, "deploy")).1 == ["ci ok", "web1 interrupted"]
    });
}

#[test]
fn the_wait_begins_before_the_join_and_survives_a_restart_of_its_agent() {
    let mut seed = web("seed").start();
    let mut ci = plain("ci").arg(format!("-retry-join={}", seed.address())).start();
    wait_all_alive(&[&seed, &ci]);
    flush(&seed);
    stop(&mut ci, "KILL");
    stop(&mut seed, "KILL");
    ci.restart();

    let address = format!("-rpc-addr=127.0.0.1:{}", ci.rpc_port());
    let waiting = std::thread::spawn(move || {
        Kind::Fyrd.run(&[
            "event",
            &address,
            "-wait",
            "-format=json",
            "-coalesce=false",
            "deploy",
        ])
    });
    until("the event waits", || {
        ci.cli(&["events"]).stdout.contains("waits for join")
    });
    let id = ci.cli(&["events"]).success().lines().nth(1).unwrap()[..8].to_owned();
    stop(&mut ci, "KILL");
    seed.restart();
    ci.restart();

    assert_outcomes(&waiting.join().unwrap(), 0, &["ci no-handler", "seed ok"]);
    assert!(seed.cli(&["events"]).success().contains(&id));
}

#[test]
fn a_host_without_a_snapshot_forgets_and_output_stays_on_its_host_without_encryption() {
    let start = |name: &str, seed: Option<&Agent>| {
        let builder =
            AgentBuilder::new(Kind::Fyrd, name).args(["-snapshot=", &format!("-event-handler={HANDLER}")]);
        seed.into_iter().fold(builder, AgentBuilder::join).start()
    };
    let ci = start("ci", None);
    let mut web1 = start("web1", Some(&ci));
    wait_all_alive(&[&ci, &web1]);
    web1.write("broken", "");

    let failed = deploy(&ci, &["-format=json"]);
    assert_outcomes(&failed, 1, &["ci ok", "web1 failed"]);
    assert!(!failed.stdout.contains("no space") && ask(&web1, "deploy").stdout.contains("no space"));

    stop(&mut web1, "INT");
    let_events_age();
    web1.restart();
    wait_all_alive(&[&ci, &web1]);
    assert_outcomes(&ask(&ci, "deploy"), 1, &["ci ok", "web1 unknown"]);
}

#[test]
fn a_member_that_has_skipped_an_event_does_not_report_that_it_joined_later() {
    let ci = web("ci").start();
    let mut web1 = web("web1").join(&ci).start();
    wait_all_alive(&[&ci, &web1]);
    deploy(&ci, &[]).success();

    // A run without the snapshot makes the next start skip the missed events.
    let args = web1.args().to_vec();
    stop(&mut web1, "TERM");
    web1.set_args([&args[..], &["-snapshot=".to_owned()]].concat());
    web1.restart();
    stop(&mut web1, "TERM");
    send(&ci, "deploy");
    let_events_age();

    web1.set_args(args);
    web1.restart();
    wait_all_alive(&[&ci, &web1]);
    assert_outcomes(&ask(&ci, "deploy"), 1, &["ci ok", "web1 unknown"]);
}

#[test]
fn http_clients_get_the_sender_and_the_result_without_the_output() {
    let host = web("web1").arg(http::FLAG).start();
    host.write("broken", "");
    let mut events = Events::listen(&host, "/v1/events?type=user,result", &[]);
    send(&host, "deploy");

    let event: Value = serde_json::from_str(&events.next().data).unwrap();
    assert_eq!(event["sender"], "web1");
    let last = std::iter::repeat_with(|| events.next().data).find(|data| data.contains("failed"));
    let expected = format!(
        r#"{{"event":"result","id":{},"name":"deploy","result":"failed"}}"#,
        event["id"]
    );
    assert_eq!(last, Some(expected));
}

#[test]
#[ignore = "tools"]
fn a_serf_member_is_named_and_needs_a_number_of_successes() {
    let ci = web("ci").start();
    let serf = with_plain_flags(AgentBuilder::new(Kind::Serf, "serf"))
        .join(&ci)
        .start();
    wait_all_alive(&[&ci, &serf]);

    for (required, code) in [("-require=all", 1), ("-require=2", 1), ("-require=1", 0)] {
        assert_outcomes(
            &deploy(&ci, &["-format=json", required]),
            code,
            &["ci ok", "serf unsupported"],
        );
    }
    send(&serf, "deploy");
    until("Serf's event has a result", || {
        let output = ask(&ci, "deploy");
        output.stdout.contains(r#""Sender": """#) && outcomes(&output).1[0] == "ci ok"
    });
}
