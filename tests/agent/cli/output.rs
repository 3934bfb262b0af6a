//! CLI usability: typos, errors with advice, table and JSON output, and commands that wait or watch. util-linux's
//! `script` provides the terminals.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::support::process::KillOnDrop;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

fn start(builder: AgentBuilder) -> Agent {
    builder.arg("-profile=local").start()
}

/// The output of a command on a terminal.
fn on_a_terminal(args: &str) -> String {
    let line = format!("{} {args}", Kind::Fyrd.program());
    let shown = Command::new("script")
        .args(["-qec", &line, "/dev/null"])
        .env("TERM", "xterm")
        .output()
        .expect("util-linux's script");
    String::from_utf8_lossy(&shown.stdout).replace('\r', "")
}

/// The output of a command in a pipe, on stdout and stderr.
fn in_a_pipe(words: &str) -> (String, String) {
    let output = Command::new(Kind::Fyrd.program())
        .args(words.split(' '))
        .output()
        .expect("the program");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

#[test]
fn errors_end_with_a_suggestion_or_advice() {
    let unused_rpc_flag = "-rpc-addr=127.0.0.1:1";
    let table = [
        (
            "mebers".to_owned(),
            "unknown command \"mebers\"; did you mean \"members\"?",
        ),
        (
            "members -stauts=x".to_owned(),
            "unknown flag -stauts; did you mean -status?",
        ),
        (
            "keys rotat".to_owned(),
            "unknown subcommand \"rotat\"; did you mean \"rotate\"?",
        ),
        (
            format!("members {unused_rpc_flag}"),
            "No agent is listening there. Start one with 'fyrd agent' and its usual options, or set its address with \
             -rpc-addr=HOST:PORT or SERF_RPC_ADDR.",
        ),
        (
            "agent -encrypt=abc".to_owned(),
            "A key is 16, 24 or 32 bytes in base64. 'fyrd keys export' on a member prints an existing cluster's key; \
             'fyrd keygen' creates one for a new cluster.",
        ),
    ];

    for (args, last) in table {
        let shown = on_a_terminal(&args);
        assert_eq!(shown.lines().last().map(str::trim), Some(last), "{args}: {shown}");
        let (out, err) = in_a_pipe(&args);
        // Without a terminal, the suggestion goes to stderr, in addition to Serf's output.
        let is_typo = last.contains("did you mean");
        assert!(
            !out.contains(last) && err.contains(last) == is_typo,
            "{args}: {out}{err}"
        );
    }
}

#[test]
fn a_missing_and_a_wrong_token_are_told_apart() {
    let builder = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("c.json", r#"{"rpc_auth":"right"}"#)
        .arg("-config-file=c.json");
    let agent = start(builder);
    let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let missing = on_a_terminal(&format!("members {rpc_flag}"));
    assert!(missing.contains("This agent requires a token"), "{missing}");
    let wrong = on_a_terminal(&format!("members {rpc_flag} -rpc-auth=wrong"));
    assert!(
        wrong.contains("The agent has a different token, or none"),
        "{wrong}"
    );
}

#[test]
fn rpc_connections_are_not_logged_at_the_default_log_level() {
    let agent = start(AgentBuilder::new(Kind::Fyrd, "n1"));
    agent.cli(&["members"]).success();
    let shown = agent.cli(&["info"]).success();
    drop(shown);
    assert!(!agent.log().contains("Accepted client"), "{}", agent.log());
}

/// A command's output as JSON.
fn json_of(agent: &Agent, args: &[&str]) -> serde_json::Value {
    let output = agent.cli(args);
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

#[test]
fn commands_that_print_data_also_print_json() {
    let builder = |name: &str| {
        AgentBuilder::new(Kind::Fyrd, name)
            .key(Some(KEY_32))
            .arg("-profile=local")
    };
    let first = builder("n1").start();
    let second = builder("n2").join(&first).start();
    wait_all_alive(&[&first, &second]);
    until("n1 knows where n2 is", || {
        first.cli(&["rtt", "n2"]).code == Some(0)
    });

    let rtt = json_of(&first, &["rtt", "-format=json", "n2"]);
    assert!(
        rtt["from"] == "n2" && rtt["to"] == "n1" && rtt["rtt_ms"].is_f64(),
        "{rtt}"
    );
    let all = json_of(&first, &["rtt", "-all", "-format=json"]);
    assert_eq!(all.as_array().map(Vec::len), Some(1), "{all}");
    assert!(all[0]["from"] == "n1" && all[0]["to"] == "n2", "{all}");
    let text = first.cli(&["rtt", "-all", "n2"]).success();
    assert!(text.starts_with("n1  ") && text.ends_with(" ms\n"), "{text}");

    let keys = json_of(&first, &["keys", "list", "-format=json"]);
    assert_eq!(
        (&keys["members"], &keys["keys"][0]["members"]),
        (&2.into(), &2.into()),
        "{keys}"
    );
    let info = json_of(&first, &["info", "-format=json"]);
    assert_eq!(
        info["encryption"]["primary_key"], keys["keys"][0]["fingerprint"],
        "{info}"
    );
    assert!(!keys.to_string().contains(KEY_32) && !info.to_string().contains(KEY_32));
    let printed = json_of(&first, &["keys", "list", "-format=json", "-print"]);
    assert_eq!(printed["keys"][0]["key"], KEY_32);

    let (version, _) = in_a_pipe("version -format=json");
    let version: serde_json::Value = serde_json::from_str(&version).expect("JSON");
    assert_eq!(version["program"], "fyrd");
}

#[test]
fn queries_end_when_all_or_enough_have_answered() {
    let builder = |name: &str| {
        let handler = "-event-handler=query:load=echo of $SERF_SELF_NAME";
        AgentBuilder::new(Kind::Fyrd, name)
            .args([handler, "-profile=local"])
            .arg(format!("-tag=name={name}"))
    };
    let first = builder("n1").start();
    let second = builder("n2").join(&first).start();
    wait_all_alive(&[&first, &second]);

    // Without `-wait`, each of these would exceed the test's command timeout.
    let query = |args: &[&str]| {
        json_of(
            &first,
            &[&["query", "-timeout=10m", "-format=json"], args].concat(),
        )
    };
    let answers = |answer: &serde_json::Value| answer["Responses"].as_object().map(|map| map.len());
    assert_eq!(answers(&query(&["-wait=all", "load"])), Some(2));
    assert_eq!(answers(&query(&["-wait=1", "load"])), Some(1));
    // `all` means the members that the filter selects. The pattern needs to match only part of the tag.
    assert_eq!(answers(&query(&["-wait=all", "-tag=name=2", "load"])), Some(1));
    assert_eq!(answers(&query(&["-wait=all", "-node=n1", "load"])), Some(1));
    assert_eq!(answers(&query(&["-wait=all", "-tag=name=3", "load"])), Some(0));

    let reached = json_of(&first, &["reachability", "-wait=all", "-format=json"]);
    assert_eq!(
        (&reached["reachable"], &reached["live"]),
        (&true.into(), &2.into()),
        "{reached}"
    );
    let enough = first.cli(&["reachability", "-wait=1"]).success();
    assert!(enough.contains("Successfully contacted "), "{enough}");

    let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", first.rpc_port());
    let shown = on_a_terminal(&format!("query -timeout=2s {rpc_flag} load"));
    assert!(shown.contains("responses: 2, 1."), "{shown}");
    let wrong = first.cli(&["query", "-wait=some", "load"]);
    assert_eq!(
        (wrong.code, wrong.stdout.as_str()),
        (Some(1), "Error: -wait=some: must be 'all' or a positive number\n")
    );
}

#[test]
fn members_prints_a_table_on_a_terminal_and_serfs_format_in_a_pipe() {
    let agent = start(AgentBuilder::new(Kind::Fyrd, "n1").arg("-tag=role=web"));
    let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let shown = on_a_terminal(&format!("members {rpc_flag}"));
    assert!(shown.starts_with("NAME  ADDRESS "), "{shown}");
    assert!(shown.contains("\u{1b}[32malive \u{1b}[0m  role=web\n"), "{shown}");
    let plain = format!("n1  {}  alive  role=web\n", agent.address());
    assert_eq!(in_a_pipe(&format!("members {rpc_flag}")), (plain, String::new()));
    let wrong = on_a_terminal(&format!("members {rpc_flag} -status=alice"));
    assert!(wrong.trim_end().ends_with("did you mean \"alive\"?"), "{wrong}");
}

#[test]
fn members_watch_and_monitor_stream_changes_as_json() {
    let agent = start(AgentBuilder::new(Kind::Fyrd, "n1").arg("-tag=a=1"));
    let rpc_flag = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let lines = |args: &[&str]| {
        let mut child = Command::new(Kind::Fyrd.program())
            .args(args)
            .arg(&rpc_flag)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program");
        let lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        (
            KillOnDrop(child),
            lines
                .map(|line| serde_json::from_str::<serde_json::Value>(&line.expect("a line")).expect("JSON")),
        )
    };

    let (_watching, mut members) = lines(&["members", "-watch", "-format=json"]);
    let (_monitoring, mut events) = lines(&["monitor", "-format=json"]);
    assert_eq!(members.next().expect("members")["members"][0]["tags"]["a"], "1");
    events
        .find(|line| line["type"] == "log")
        .expect("a line of the log");

    agent.cli(&["tags", "-set=a=2"]).success();
    assert_eq!(members.next().expect("members")["members"][0]["tags"]["a"], "2");
    let update = events
        .find(|line| line["event"] == "member-update")
        .expect("an event");
    assert_eq!(update["members"][0]["name"], "n1");

    agent
        .cli(&["event", "-coalesce=false", "deploy", "x\ny"])
        .success();
    let event = events.find(|line| line["type"] == "user").expect("an event");
    assert_eq!(
        (&event["name"], &event["payload"]),
        (&"deploy".into(), &"x\ny".into())
    );
}

#[test]
fn a_forced_leave_without_effect_prints_a_hint() {
    let agent = start(AgentBuilder::new(Kind::Fyrd, "a"));
    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    for (name, hint) in [
        ("nosuch", "there is no member named 'nosuch'"),
        ("a", "'a' is alive"),
    ] {
        let seen = on_a_terminal(&format!("force-leave {address} {name}"));
        assert!(seen.contains(hint), "{seen}");
    }
    let (out, err) = in_a_pipe(&format!("force-leave {address} nosuch"));
    assert_eq!((out.as_str(), err.as_str()), ("", ""));
}
