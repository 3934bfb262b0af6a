//! Runs each command against the same Serf agents, once as `serf` and once as `fyrd`, and compares stdout, stderr and
//! exit code.
//!
//! Allowed differences are normalised first: the order of rows and tags (random in Serf), the program's name and
//! version, help text, and volatile statistics. These tests fail if Serf is not installed.

mod streaming;

use std::ffi::{OsStr, OsString};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use regex::Regex;

use crate::support::process::KillOnDrop;
use crate::support::{Kind, TIMEOUT};

const FYRD: &str = env!("CARGO_BIN_EXE_fyrd");
const KEY: &str = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";
const OTHER_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAA==";

/// A real Serf agent on free ports of 127.0.0.1; killed on drop.
struct Agent {
    child: KillOnDrop,
    gossip: String,
    rpc: String,
}

impl Agent {
    fn start(name: &str, extra: &[&str]) -> Agent {
        let (gossip, rpc) = (free_address(), free_address());
        let child = Command::new(Kind::Serf.program())
            .args([
                "agent",
                "-profile=local",
                "-node",
                name,
                "-bind",
                &gossip,
                "-rpc-addr",
                &rpc,
            ])
            .args(extra)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(KillOnDrop)
            .expect("these tests need the program serf");
        let agent = Agent { child, gossip, rpc };
        // With rpc_auth set, "Authentication required" also shows that the agent is up.
        poll("the agent answers", || {
            !agent
                .run(Kind::Serf.program(), &["members"])
                .text()
                .contains("Error connecting")
        });
        agent
    }

    /// Two agents in one cluster.
    fn start_pair(extra: &[&str]) -> (Agent, Agent) {
        let first = Agent::start(
            "n1",
            &[extra, &["-tag", "role=web", "-tag", "dc=e<a>st"]].concat(),
        );
        let second = Agent::start("n2", extra);
        assert_eq!(
            first.run(Kind::Serf.program(), &["join", &second.gossip]).code,
            Some(0)
        );

        for agent in [&first, &second] {
            poll("the agents know each other", || {
                agent
                    .run(Kind::Serf.program(), &["members", "-status=alive"])
                    .stdout
                    .lines()
                    .count()
                    == 2
            });
        }
        (first, second)
    }

    /// Runs a command against this agent.
    fn run<S: AsRef<OsStr>>(&self, program: &str, args: &[S]) -> Outcome {
        run(program, args, &[("SERF_RPC_ADDR", &self.rpc)])
    }

    /// Runs a command with both binaries, and asserts that the results are equal.
    fn compare<S: AsRef<OsStr> + std::fmt::Debug>(&self, args: &[S]) -> Outcome {
        compare(args, &[("SERF_RPC_ADDR", &self.rpc)])
    }

    fn wait(&mut self) -> Option<i32> {
        let mut code = None;
        poll("the agent ends", || {
            code = self.child.try_wait().unwrap();
            code.is_some()
        });
        code.unwrap().code()
    }
}

/// The result of a command, without the differences that are allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Outcome {
    stdout: String,
    stderr: String,
    code: Option<i32>,
}

impl Outcome {
    fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Outcome {
        Outcome {
            stdout: normalise(&output.stdout),
            stderr: normalise(&output.stderr),
            code: output.status.code(),
        }
    }
}

fn run<S: AsRef<OsStr>>(program: &str, args: &[S], environment: &[(&str, &str)]) -> Outcome {
    Command::new(program)
        .args(args)
        .env_remove("SERF_RPC_ADDR")
        .env_remove("SERF_RPC_AUTH")
        .envs(environment.iter().copied())
        .stdin(Stdio::null())
        .output()
        .expect("these tests need the programs serf and fyrd")
        .into()
}

fn compare<S: AsRef<OsStr> + std::fmt::Debug>(args: &[S], environment: &[(&str, &str)]) -> Outcome {
    let serf = run(Kind::Serf.program(), args, environment);
    let mut fyrd = run(FYRD, args, environment);
    // Fyrd adds these lines after a key change. The second run of a removal finds no key, and Serf's agents cannot
    // report whether they keep their keys over a restart.
    for warning in [
        "Warning: no member had the key",
        "Warning: cannot tell whether n1 and n2 will keep",
    ] {
        if fyrd.stderr.starts_with(warning) {
            fyrd.stderr = fyrd.stderr.split_inclusive('\n').skip(1).collect();
        }
    }
    assert_eq!(fyrd, serf, "fyrd (left) and serf (right) differ on {args:?}");
    serf
}

/// Removes the allowed differences from a command's output.
fn normalise(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    // The text from the usage line on is help, which differs.
    let (before, usage) = text.split_at(text.find("Usage: ").unwrap_or(text.len()));
    let usage = usage
        .lines()
        .next()
        .unwrap_or_default()
        .replacen("Usage: fyrd ", "Usage: serf ", 1);

    let mut lines: Vec<String> = before
        .split_inclusive('\n')
        .map(|line| sort_tags(line.to_owned()))
        .collect();
    let row = Regex::new(r"^(failed: .*|\S+ .*127\.0\.0\.1:\d+ .*|\S+= +\[\d/\d\])\n$").unwrap();
    let is_row = |line: &str| row.is_match(line);
    // The order of rows is random, and the last one lacks its trailing blanks.
    for rows in lines
        .chunk_by_mut(|a, b| is_row(a) && is_row(b))
        .filter(|rows| is_row(&rows[0]))
    {
        rows.iter_mut()
            .for_each(|line| *line = format!("{}\n", line.trim_end()));
        rows.sort();
    }
    // Acks and responses arrive in any order.
    if before.starts_with("Query '") {
        lines.sort();
    }

    let mut text = lines.concat();
    for (pattern, replacement) in [
        (r"(?m)^0\.\d+\.\d+(-dev)?$", "VERSION"),
        (
            r"(goroutines|[a-z]+_queue|[a-z]+_time|health_score)( = |\u{22}: \u{22})\d+",
            "$1$2N",
        ),
        (r"in cluster: lookup (\S+) on [^ ]+:", "lookup $1:"),
        (r"time to last response: \d\.\d\d", "time to last response: N"),
        (r"Query time: \d\.\d\d", "Query time: N"),
    ] {
        text = Regex::new(pattern)
            .unwrap()
            .replace_all(&text, replacement)
            .into_owned();
    }
    text + &usage
}

/// Sorts the comma-separated `k=v` list in a line, if there is one.
fn sort_tags(line: String) -> String {
    let list = Regex::new(r"\S+=\S+(,\S+=\S+)+").unwrap();
    list.replace(&line, |found: &regex::Captures<'_>| {
        let mut tags: Vec<&str> = found[0].split(',').collect();
        tags.sort_unstable();
        tags.join(",")
    })
    .into_owned()
}

fn free_address() -> String {
    format!("127.0.0.1:{}", crate::support::port::Port::reserve_until_exit())
}

fn poll(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < TIMEOUT, "gave up waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "tools"]
fn subcommand_dispatch_matches_serf() {
    let cases: &[&[&str]] = &[
        &[],
        &[""],
        &["bogus"],
        &["help"],
        &["help", "members"],
        &["mem"],
        &["-h"],
        &["-help"],
        &["--help"],
        &["--h"],
        &["-h", "bogus"],
        &["-x"],
        &["-x", "-y"],
        &["-x", "members"],
        &["-x", "version"],
        &["-", "members"],
        &["--", "members"],
        &["-version"],
        &["-h", "members"],
        &["members", "-h"],
        &["members", "-x", "--help"],
        &["members", "a", "-help"],
        &["version", "-h"],
        &["-v"],
        &["--version"],
        &["version"],
        &["version", "junk"],
        &["version", "-x"],
        &["event", "deploy", "-v"],
        &["event", "--", "-v"],
        &["-h", "-v"],
        &["-v", "-h", "members"],
        &["-x", "-v"],
        &["members", "--", "-v", "-h"],
    ];
    for args in cases {
        compare(args, &[]);
    }

    for command in [
        "event",
        "force-leave",
        "info",
        "join",
        "keys",
        "leave",
        "members",
        "monitor",
        "query",
        "reachability",
        "rtt",
        "tags",
    ] {
        let help = compare(&[command, "-h"], &[]);
        assert_eq!((help.code, help.stdout.as_str()), (Some(0), ""), "{command}");
        compare(&[command, "-nosuch"], &[]);
        compare(&[command, "-rpc-addr"], &[]);
    }
}

#[test]
#[ignore = "tools"]
fn flag_syntax_errors_match_serf() {
    let cases: &[&[&str]] = &[
        &["members", "--h"],
        &["members", "-h=x"],
        &["members", "-version"],
        &["members", "---x"],
        &["members", "-=x"],
        &["members", "--=x"],
        &["members", "-name"],
        &["members", "-detailed=maybe"],
        &["members", "-detailed="],
        &["members", "-detailed", "-nosuch"],
        &["members", "-name=x", "-nosuch=y"],
        &["event", "-coalesce=2", "a"],
        &["query", "-timeout=5", "a"],
        &["query", "-timeout", "abc", "a"],
        &["query", "-timeout=1d", "a"],
        &["query", "-timeout=", "a"],
        &["query", "-relay-factor=abc", "a"],
        &["query", "-relay-factor=99999999999999999999", "a"],
        &["query", "-relay-factor=0x", "a"],
        &["query", "-relay-factor=300", "a"],
        &["query", "-relay-factor", "-1", "a"],
        &["query"],
        &["query", "a", "b", "c"],
        &["event"],
        &["event", "a", "b", "c"],
        &["force-leave"],
        &["force-leave", "a", "b"],
        &["join"],
        &["tags"],
        &["tags", "-set"],
        &["keys"],
        &["keys", "-install="],
        &["keys", "-list", "-use=x"],
        &["keys", "-list=x"],
        &["monitor", "-log-level"],
    ];
    for args in cases {
        assert_eq!(compare(args, &[]).code, Some(1), "{args:?}");
    }
}

#[test]
#[ignore = "tools"]
fn connection_errors_match_serf() {
    let unused_address = free_address();
    for command in [
        &["members"][..],
        &["members", "-tag", "foo"],
        &["info", "-format=yaml"],
        &["rtt"],
        &["tags", "-set=foo"],
        &["tags", "-delete="],
        &["join", "127.0.0.1:1"],
        &["leave"],
        &["force-leave", "x"],
        &["event", "x"],
        &["query", "-format=xml", "x"],
        &["query", "-tag=foo", "x"],
        &["monitor"],
        &["reachability"],
        &["keys", "-list"],
    ] {
        let outcome = compare(command, &[("SERF_RPC_ADDR", &unused_address)]);
        assert_eq!(
            (outcome.code, outcome.stderr.as_str()),
            (Some(1), ""),
            "{command:?}"
        );
    }

    for address in [
        "",
        ":1",
        "[::1]:1",
        "::1:1",
        "127.0.0.1",
        "127.0.0.1:99999",
        "127.0.0.1:-1",
        "127.0.0.1:foo",
        "127.0.0.1:1x",
        "127.0.0.1:",
        "127.0.0.1:07",
        "[::1",
        "[::1]",
        "[::1]x:1",
        "[127.0.0.1]:1",
        "a:b:c",
        "ab[c:1",
        "ab]c:1",
        "256.0.0.1:1",
        "127.1:1",
    ] {
        compare(&["members", &format!("-rpc-addr={address}")], &[]);
        if !address.is_empty() {
            compare(&["members"], &[("SERF_RPC_ADDR", address)]);
        }
    }
}

#[test]
#[ignore = "tools"]
fn read_only_commands_match_serf() {
    let (n1, n2) = Agent::start_pair(&[]);
    let members = n1.compare(&["members"]);
    assert_eq!(members.code, Some(0));
    assert!(
        members.stdout.contains("dc=e<a>st,role=web") && members.stdout.contains("n2"),
        "{members:?}"
    );

    let cases: &[&[&str]] = &[
        &["members", "-detailed"],
        &["members", "-name=n1"],
        &["members", "-name", "N1"],
        &["members", "-status=alive", "-tag", "role=w.*"],
        &["members", "-tag", "role=", "-status=a.*"],
        &["members", "-tag=role=x", "-tag=role=web"],
        &["members", "-role=web"],
        &["members", "-role=web", "-format=json"],
        &["members", "-format=json", "-name=n1"],
        &["members", "-format=json", "-name=n2"],
        &["members", "-format=json", "-name=nobody"],
        &["members", "-name=nobody"],
        &["members", "-format=yaml"],
        &["members", "-format="],
        &["members", "-name=["],
        &["members", "-tag=foo"],
        &["members", "-tag==foo"],
        &["members", "-detailed=false", "-name=n2"],
        &["info"],
        &["info", "-format=json"],
        &["info", "-format=yaml"],
        &["rtt"],
        &["rtt", "a", "b", "c"],
        &["rtt", "nosuch"],
        &["rtt", "nosuch", "n1"],
        &["rtt", "n1", "no\"such"],
        &["keys", "-list"],
        &["keys", "-install", OTHER_KEY],
        &["monitor", "-log-level=foo"],
        &["monitor", "-log-level="],
    ];
    for args in cases {
        n1.compare(args);
    }

    // The order of members in JSON is random in Serf. The form of one member was compared above.
    let json = n1.run(FYRD, &["members", "-format=json"]).stdout;
    assert!(
        json.find("\"n1\"").unwrap() < json.find("\"n2\"").unwrap(),
        "{json}"
    );
    drop(n2);
}

/// Coordinates change with every probe, so the comparison may need several attempts.
#[test]
#[ignore = "tools"]
fn rtt_matches_serf() {
    let (n1, _n2) = Agent::start_pair(&[]);
    for args in [&["rtt", "n2"][..], &["rtt", "n1", "n1"], &["rtt", "n1", "n2"]] {
        poll("both programs estimate the same", || {
            let (serf, fyrd) = (n1.run(Kind::Serf.program(), args), n1.run(FYRD, args));
            // There is no coordinate before the first probe.
            fyrd.stdout.starts_with("Estimated n") && serf == fyrd
        });
    }
}

#[test]
#[ignore = "tools"]
fn mutating_commands_match_serf() {
    let (n1, n2) = Agent::start_pair(&[]);
    let cases: &[&[&str]] = &[
        &["event", "deploy"],
        &["event", "deploy", "v1"],
        &["event", "deploy", ""],
        &["event", "", "v1"],
        &["event", "-coalesce=false", "deploy"],
        &["event", "-coalesce", "false", "deploy"],
        &["event", "deploy", "-other=false"],
        &["event", "--", "deploy"],
        &["force-leave", "nosuch"],
        &["join", &n2.gossip],
        &["join", "-replay", &n2.gossip, "127.0.0.1:1"],
        &["join", "127.0.0.1:1"],
        &["join", "127.0.0.1:1", "127.0.0.1:2"],
        &["tags", "-set=a=b=c", "-set", "d="],
        &["tags", "-delete=a", "-delete", "d", "-set", "e=f"],
        &["tags", "-delete=nosuch"],
        &["tags", "-set=foo"],
        &["tags", "-set=foo=1", "-set=bar"],
        &["tags", "-set==foo"],
        &["tags", "-set="],
    ];
    for args in cases {
        n1.compare(args);
    }

    for size in [485, 520, 10_000] {
        let outcome = n1.compare(&["event", "x", &"y".repeat(size)]);
        assert_eq!(outcome.code, Some(1), "an event of {size} bytes");
    }
    let outcome = n1.compare(&["tags", &format!("-set=a={}", "b".repeat(600))]);
    assert!(
        outcome.stdout.contains("exceeds limit of 512 bytes"),
        "{outcome:?}"
    );

    let outcome = n1.run(FYRD, &["tags", "-set=made=here"]);
    assert_eq!(outcome.stdout, "Successfully updated agent tags\n");
    assert!(
        n1.run(Kind::Serf.program(), &["members"])
            .stdout
            .contains("made=here")
    );
}

#[test]
#[ignore = "tools"]
fn leave_and_force_leave_match_serf() {
    let mut outcomes = Vec::new();
    for program in [Kind::Serf.program(), FYRD] {
        let (n1, mut n2) = Agent::start_pair(&[]);
        outcomes.push((n2.run(program, &["leave"]), n2.wait()));

        let (mut n3, n4) = Agent::start_pair(&[]);
        drop(n4);
        poll("the failure is seen", || {
            n3.run(Kind::Serf.program(), &["members", "-status=failed"])
                .stdout
                .contains("n2")
        });
        outcomes.push((n3.run(program, &["force-leave", "n2"]), None));
        assert!(
            n3.run(Kind::Serf.program(), &["members", "-status=left"])
                .stdout
                .contains("n2")
        );

        outcomes.push((n3.run(program, &["force-leave", "-prune", "n2"]), None));
        poll("the member is gone", || {
            !n3.run(Kind::Serf.program(), &["members"]).stdout.contains("n2")
        });
        outcomes.push((n3.run(program, &["leave", "n1"]), n3.wait()));
        drop(n1);
    }

    let (serf, fyrd) = outcomes.split_at(4);
    assert_eq!(fyrd, serf);
    assert_eq!(
        (serf[0].0.stdout.as_str(), serf[0].1),
        ("Graceful leave complete\n", Some(0))
    );
}

#[test]
#[ignore = "tools"]
fn authentication_matches_serf() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("config.json");
    std::fs::write(&config, r#"{"rpc_auth": "letmein"}"#).unwrap();
    let locked = Agent::start("n1", &["-config-file", config.to_str().unwrap()]);
    let open = Agent::start("n2", &[]);
    let addressed = |agent: &Agent| ("SERF_RPC_ADDR", agent.rpc.clone());

    for (args, token) in [
        (&["members"][..], ""),
        (&["members"], "letmein"),
        (&["members"], "wrong"),
        (&["members", "-rpc-auth=letmein"], "wrong"),
        (&["members", "-rpc-auth="], "letmein"),
        (&["info"], ""),
        (&["rtt", "x"], ""),
        (&["rtt", "x", "y"], ""),
        (&["join", "127.0.0.1:1"], ""),
        (&["leave"], ""),
        (&["force-leave", "x"], ""),
        (&["tags", "-set=a=b"], ""),
        (&["event", "x"], ""),
        (&["query", "x"], ""),
        (&["monitor"], ""),
        (&["reachability"], ""),
        (&["keys", "-list"], ""),
        (&["keys", "-use=x"], ""),
    ] {
        for agent in [&locked, &open] {
            if std::ptr::eq(agent, &open) && args != ["members"] {
                continue;
            }
            let (name, address) = addressed(agent);
            compare(args, &[(name, &address), ("SERF_RPC_AUTH", token)]);
        }
    }
}

#[test]
#[ignore = "tools"]
fn key_commands_match_serf() {
    let (n1, _n2) = Agent::start_pair(&["-encrypt", KEY]);
    let cases: &[&[&str]] = &[
        &["keys", "-list"],
        &["keys", "-install", OTHER_KEY],
        &["keys", "-list"],
        &["keys", "-use", OTHER_KEY],
        &["keys", "-remove", OTHER_KEY],
        &["keys", "-remove", KEY],
        &["keys", "-use", KEY],
        &["keys", "-install=@@@"],
        &["keys", "-install=YWJj"],
        &["keys", "-use=abc"],
    ];
    for args in cases {
        n1.compare(args);
    }

    let listed = n1.run(FYRD, &["keys", "-list"]).stdout;
    assert_eq!(listed.lines().count(), 4, "{listed}");
    assert!(listed.contains("  [2/2]"), "{listed}");
    let used = n1.run(FYRD, &["keys", "-use", OTHER_KEY]);
    assert!(used.stderr.contains("cannot tell whether n1 and n2"), "{used:?}");
}

#[test]
#[ignore = "tools"]
fn queries_match_serf() {
    let (n1, n2) = Agent::start_pair(&[
        "-event-handler",
        "query:echo=cat",
        "-event-handler",
        "query:up=echo up; echo",
    ]);
    let cases: &[&[&str]] = &[
        &["-node=n1", "up"],
        &["-node=n1", "-format=json", "up"],
        &["-node=n1", "-node=nosuch", "echo", "a<b>"],
        &["-node=n1", "-no-ack", "echo", "hello"],
        &["-node=n1", "-no-ack", "-format=json", "echo", "hello"],
        &["-tag", "role=w", "echo", "x"],
        &["-tag", "role=nosuch", "echo", "x"],
        &["-tag", "role=nosuch", "-format=json", "echo", "x"],
        &["-relay-factor=0x0", "-node=n2", "quiet"],
        &["-format=xml", "up"],
        &["-tag=foo", "up"],
        &["-tag=foo", "-format=xml", "up"],
        &["_serf_x"],
        &["-node=n1", ""],
    ];

    for args in cases {
        n1.compare(&[&["query", "-timeout=1s"], *args].concat());
    }
    n1.compare(&["query", "x", &"y".repeat(1100)]);
    drop(n2);
}

#[cfg(unix)]
#[test]
#[ignore = "tools"]
fn payloads_may_be_any_bytes() {
    use std::os::unix::ffi::OsStringExt;
    let agent = Agent::start("n1", &["-event-handler", "query:echo=cat"]);
    let args: Vec<OsString> = ["query", "-timeout=1s", "-no-ack", "echo"]
        .iter()
        .map(OsString::from)
        .collect();
    let payload = OsString::from_vec(b"a\xff\x01b\n".to_vec());

    for program in [Kind::Serf.program(), FYRD] {
        let output = Command::new(program)
            .args(&args)
            .arg(&payload)
            .env("SERF_RPC_ADDR", &agent.rpc)
            .output()
            .unwrap()
            .stdout;
        let expected = b"Query 'echo' dispatched\nResponse from 'n1': a\xff\x01b\nTotal Responses: 1\n";
        assert_eq!(output, expected, "{program}");
    }
}

#[test]
#[ignore = "tools"]
fn reachability_matches_serf() {
    let (n1, n2) = Agent::start_pair(&[]);
    // Acks come in any order, and so are only counted.
    for program in [Kind::Serf.program(), FYRD] {
        let outcome = n1.run(program, &["reachability", "-verbose"]);
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        let mut lines: Vec<&str> = outcome.stdout.lines().collect();
        lines[2..4].sort_unstable();
        let expected = [
            "Total members: 2, live members: 2",
            "Starting reachability test...",
            "\tAck from 'n1'",
            "\tAck from 'n2'",
            "Query time: N sec, time to last response: N sec",
            "Successfully contacted all live nodes",
        ];
        assert_eq!(lines, expected, "{program}");
    }

    drop(n2);
    for program in [Kind::Serf.program(), FYRD] {
        poll("the failure is seen", || {
            n1.run(Kind::Serf.program(), &["members", "-status=failed"])
                .stdout
                .contains("n2")
        });
        let outcome = n1.run(program, &["reachability"]);
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        assert!(
            outcome.stdout.starts_with("Total members: 2, live members: 1\n"),
            "{outcome:?}"
        );
    }
}

#[test]
#[ignore = "tools"]
fn keygen_prints_a_key_that_serf_accepts() {
    for program in [Kind::Serf.program(), FYRD] {
        for args in [&["keygen"][..], &["keygen", "-x", "junk"]] {
            let outcome = run(program, args, &[]);
            let warns = program == FYRD && args.len() > 1;
            assert_eq!((outcome.code, !outcome.stderr.is_empty()), (Some(0), warns));
            assert_eq!(outcome.stdout.len(), 45, "{program} {args:?}");
        }
    }
    // Serf accepts the key.
    let key = run(FYRD, &["keygen"], &[]).stdout;
    let agent = Agent::start("n1", &["-encrypt", key.trim()]);
    assert!(agent.run(FYRD, &["keys", "-list"]).stdout.contains(key.trim()));
}

#[cfg(unix)]
#[test]
fn usage_says_serf_when_invoked_through_a_serf_symlink() {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("serf");
    std::os::unix::fs::symlink(FYRD, &link).unwrap();

    let help = Command::new(&link)
        .arg("members")
        .arg("-h")
        .output()
        .unwrap()
        .stderr;
    assert!(help.starts_with(b"Usage: serf members [options]\n"));
    let help = Command::new(FYRD)
        .arg("members")
        .arg("-h")
        .output()
        .unwrap()
        .stderr;
    assert!(help.starts_with(b"Usage: fyrd members [options]\n"));
}
