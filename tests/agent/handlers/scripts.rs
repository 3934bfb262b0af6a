//! Event handlers from the script's point of view: compatibility with Serf, and where Fyrd does better. The comparisons
//! need Serf installed.

mod serf_recipes;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::tier::tool;
use crate::support::{
    Agent, AgentBuilder, Kind, TIMEOUT, eventually, run_in_parallel, until, wait_all_alive,
};

/// A handler that appends its environment and stdin to the file named by its argument.
const RECORDER: &str = r#"#!/bin/sh
{ env -0 | grep -z ^SERF_ | LC_ALL=C sort -z | tr '\0' '\n'; echo --; cat; echo ==; } > "new.$1.$$"
cat "new.$1.$$" >> "$1"
rm "new.$1.$$"
"#;

/// Every form of filter, and the name of the file for its records.
const FILTERS: [(&str, &str); 13] = [
    ("member-join=", "join"),
    ("member-leave=", "leave"),
    ("member-failed=", "failed"),
    ("member-update=", "update"),
    ("member-leave,member-failed=", "gone"),
    ("user=", "user"),
    ("user:deploy=", "user-deploy"),
    ("user:=", "user-empty"),
    ("query=", "query"),
    ("query:load=", "query-load"),
    ("user:deploy,user,query:load=", "mixed"),
    ("*=", "star"),
    ("", "bare"),
];

/// The agent's name, and the variables that Serf does not set.
const UNCOMPARED_VARIABLES: [&str; 5] = [
    "SERF_SELF_NAME=",
    "SERF_RPC_ADDR=",
    "SERF_USER_AGE=",
    "SERF_USER_SENDER=",
    "SERF_USER_STAMP=",
];

/// An agent with the fast `local` profile.
fn builder(kind: Kind, name: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name).arg("-profile=local")
}

/// Whether the process is gone or a zombie.
fn has_exited(pid: &str) -> bool {
    // The command line is also empty during an exec, so it cannot tell.
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.map_or(true, |status| status.contains("State:\tZ"))
}

/// The input of all runs of a handler. For members, only the first event of each kind counts, because
/// coalescing depends on timing and Serf repeats updates. Other events have no fixed order.
#[derive(Debug, Default, PartialEq)]
struct Records {
    members: BTreeMap<(String, String), String>,
    others: Vec<String>,
}

impl Records {
    fn of(agent: &Agent, file: &str) -> Records {
        let mut records = Records::default();
        for record in agent.read(file).split_terminator("==\n") {
            let (variables, input) = record.split_once("--\n").unwrap();
            let variables: String = variables
                .lines()
                .filter(|line| !UNCOMPARED_VARIABLES.iter().any(|prefix| line.starts_with(prefix)))
                .map(|line| line.to_string() + "\n")
                .collect();
            let event = variables.lines().next().unwrap();
            if event.starts_with("SERF_EVENT=member-") {
                for line in input.lines() {
                    let mention = (event.to_string(), sorted_tags(line));
                    records.members.entry(mention).or_insert(variables.clone());
                }
            } else {
                records.others.push(format!("{variables}{input}"));
            }
        }
        records.others.sort();
        records
    }
}

/// Sorts the tags in a member's line, because Serf prints them in random order.
fn sorted_tags(line: &str) -> String {
    let (head, tags) = line.rsplit_once('\t').unwrap();
    let mut tags: Vec<&str> = tags.split(',').collect();
    tags.sort_unstable();
    format!("{head}\t{}", tags.join(","))
}

/// Starts an agent that records all its events. The `lan` profile retransmits often enough that hardly any is lost.
fn start_recorder(kind: Kind, name: &str) -> Agent {
    AgentBuilder::new(kind, name)
        .with_file("record.sh", RECORDER)
        .args([
            "-tag=role=x y",
            "-tag=my-tag.x=1",
            "-tag=\u{fc}n\u{ef}=2",
            "-tag=e=",
        ])
        .args(FILTERS.map(|(filters, file)| format!("-event-handler={filters}./record.sh {file}")))
        .start()
}

#[test]
#[ignore = "tools"]
fn scripts_get_the_same_input_as_with_serf() {
    let fyrd = start_recorder(Kind::Fyrd, "fyrd");
    let serf = start_recorder(Kind::Serf, "serf");
    let mut leaver = AgentBuilder::new(Kind::Serf, "leaver")
        .args(["-tag=role=a\tb", "-tag=k=c\nd,e"])
        .start();
    // With more members, the leave could arrive before the leave intent, as it can with Serf.
    fyrd.cli(&["join", &serf.address(), &leaver.address()]).success();

    let both_have = |file: &str, text: &str, times: usize| {
        for agent in [&fyrd, &serf] {
            until(&format!("{file} of {} has {text:?}", agent.name()), || {
                agent.read(file).matches(text).count() >= times
            });
        }
    };
    for name in ["\nfyrd\t", "\nserf\t", "\nleaver\t"] {
        both_have("star", name, 1);
    }

    leaver.cli(&["tags", "-set=k=new"]).success();
    for file in ["update", "star", "bare"] {
        both_have(file, "SERF_EVENT=member-update", 1);
    }
    for agent in [&fyrd, &serf] {
        agent.cli(&["tags", "-set=late=3", "-delete=e"]).success();
    }
    both_have("update", "late=3", 2);

    leaver.cli(&["leave"]).success();
    assert_eq!(leaver.wait_for_exit(), Some(0));
    both_have("leave", "leaver\t", 1);

    let caller = AgentBuilder::new(Kind::Serf, "caller").start();
    let mut victim = AgentBuilder::new(Kind::Serf, "vic\ttim").start();
    fyrd.cli(&["join", &caller.address(), &victim.address()])
        .success();
    both_have("star", "\nvic\\ttim\t", 1);
    both_have("star", "\ncaller\t", 1);

    // A script sees the agent's tags as they are when it runs.
    #[rustfmt::skip]
    let payloads: [&[&str]; 6] = [
        &["deploy"], &["deploy", "x"], &["deploy", "x\n"], &["other", "a\tb\nc"], &["", "p"], &["d\u{e9}ploy", "\u{fc}"],
    ];
    for args in payloads {
        caller
            .cli(&[&["event", "-coalesce=false"], args].concat())
            .success();
        caller.cli(&[&["query", "-timeout=1s"], args].concat()).success();
    }
    caller.cli(&["query", "-timeout=1s", "load"]).success();
    both_have("query-load", "SERF_QUERY_NAME=load", 1);
    for payload in ["1", "2", "3"] {
        caller.cli(&["event", "deploy", payload]).success();
    }
    both_have("user-deploy", "\n3\n", 1);

    victim.kill();
    both_have("failed", "vic\\ttim\t", 1);
    both_have("bare", "SERF_EVENT=member-failed", 1);

    for (_, file) in FILTERS {
        // An event that gossip has lost comes with the next push/pull.
        let records = eventually(&format!("{file} is the same"), TIMEOUT, || {
            let (ours, theirs) = (Records::of(&fyrd, file), Records::of(&serf, file));
            if ours == theirs {
                Ok(ours)
            } else {
                Err(format!("{ours:#?}, of Serf {theirs:#?}"))
            }
        });
        assert_ne!(records, Records::default(), "{file}");
    }
    // Only the newest of the coalesced events came.
    assert_eq!(fyrd.read("user-deploy").matches("\n2\n").count(), 0);
}

#[test]
#[ignore = "tools"]
fn queries_are_answered_as_serf_answers_them() {
    let flags = [
        "-config-file=c.json",
        "-log-level=debug",
        "-event-handler=query:plain=echo yes; cat",
        "-event-handler=query:mixed=echo a; echo b >&2; echo c",
        "-event-handler=query:failed=echo x; exit 3",
        "-event-handler=query:silent=true",
        "-event-handler=query:bare=printf x",
        "-event-handler=query:tail=seq 5000",
        "-event-handler=query:background=(timeout 60 sh -c 'until [ -e go ]; do sleep 0.05; done'; echo late) & echo early",
    ];
    let start = |kind, name| {
        builder(kind, name)
            .with_file("c.json", r#"{"query_response_size_limit":9000}"#)
            .args(flags)
            .start()
    };
    let fyrd = start(Kind::Fyrd, "fyrd");
    let serf = start(Kind::Serf, "serf");
    fyrd.cli(&["join", &serf.address()]).success();
    wait_all_alive(&[&fyrd, &serf]);

    let names = [
        "plain",
        "mixed",
        "failed",
        "silent",
        "bare",
        "tail",
        "background",
        "unknown",
    ];
    run_in_parallel(&names, |&name| {
        let text = std::thread::scope(|scope| {
            if name == "background" {
                scope.spawn(|| {
                    fyrd.wait_for_log("script output: early");
                    [&fyrd, &serf].map(|agent| agent.write("go", ""))
                });
            }
            fyrd.cli(&["query", "-format=json", "-timeout=4s", name, "payload"])
                .success()
        });

        let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
        let response = |from: &str| answer["Responses"][from].as_str().map(str::to_string);
        let (ours, theirs) = (response("fyrd"), response("serf"));
        let lengths = [&ours, &theirs].map(|text| text.as_ref().map_or(0, String::len));
        let expected = match name {
            "plain" => ["yes\npayload\n".len(); 2],
            "mixed" => ["a\nb\nc\n".len(); 2],
            "bare" => [1; 2],
            // Serf sends the end of the output, and waits for every process that holds it open.
            "tail" => [23_893, 8192],
            "background" => ["early\n".len(), "early\nlate\n".len()],
            _ => [0; 2],
        };
        assert_eq!(lengths, expected, "{name}");
        assert!(
            lengths[0] != lengths[1] || ours == theirs,
            "{name}: {ours:?}, of Serf {theirs:?}"
        );
        assert_eq!(answer["Acks"].as_array().map(Vec::len), Some(2), "{name}");
    });

    fyrd.wait_for_log("[DEBUG] agent: Event 'query' script output: c\n");
    for (agent, output) in [(&fyrd, "a\n"), (&serf, "a\nb\nc\n")] {
        agent.wait_for_log("[ERR] agent: Error invoking script 'echo x; exit 3': exit status 3");
        agent.wait_for_log(&format!("[DEBUG] agent: Event 'query' script output: {output}"));
    }
}

#[test]
#[ignore = "tools"]
fn answers_that_cannot_be_sent_are_logged() {
    let flags = [
        "-event-handler=query:big=seq 1000",
        "-event-handler=query:two,query:two=echo x",
        "-event-handler=query:late=sleep 1.2; echo x",
    ];
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let agent = builder(kind, "n1").args(flags).start();
        // A Fyrd agent would accept the large response over TCP, so a Serf agent sends the query.
        let asker = builder(Kind::Serf, "asker").start();
        asker.cli(&["join", &agent.address()]).success();
        let refused = |query: &str, reason: &str| {
            agent.wait_for_log(&format!(
                "[WARN] agent: Failed to respond to query 'query: {query}': failed to respond to key \
                 query: {reason}"
            ));
        };

        // The timeout allows for a busy machine; otherwise the response would also be late.
        asker.cli(&["query", "-timeout=3s", "big"]).success();
        refused("big", "response exceeds limit of 1024 bytes");

        let text = agent.cli(&["query", "-timeout=3s", "two"]).success();
        assert!(text.contains("Total Responses: 1"), "{text}");
        refused("two", "response ");

        agent.cli(&["query", "-timeout=300ms", "late"]).success();
        agent.wait_for_log("[WARN] agent: Script 'sleep 1.2; echo x' slow, execution exceeding 1s");
        refused("late", "response is past the deadline");
    });
}

/// Scripts run one after the other: in the order of events, and for one event in the order of the
/// configuration. Scripts that share a file rely on it.
#[test]
#[ignore = "tools"]
fn events_run_their_handlers_one_after_the_other() {
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let agent = builder(kind, "n1")
            .args([
                "-event-handler=user=sleep 0.1; echo first $SERF_USER_EVENT >>order",
                "-event-handler=user:a=sleep 0.1; echo second >>order",
                "-event-handler=user=echo third $SERF_USER_EVENT >>order",
                "-event-handler=user:a,user=echo twice >>order",
            ])
            .start();

        let sent = ["a", "b", "a", "b"];
        for name in sent {
            agent.cli(&["event", "-coalesce=false", name]).success();
        }

        let mut expected = Vec::new();
        for name in sent {
            expected.push(format!("first {name}"));
            expected.extend((name == "a").then(|| "second".to_owned()));
            expected.push(format!("third {name}"));
            expected.extend((name == "a").then(|| "twice".to_owned()));
            expected.push("twice".to_owned());
        }
        until("all have run", || agent.lines("order").len() >= expected.len());
        assert_eq!(agent.lines("order"), expected, "{kind:?}");
    });
}

#[test]
#[ignore = "tools"]
fn setting_the_same_tags_causes_no_event() {
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let agent = builder(kind, "n1")
            .args(["-tag=a=1", "-event-handler=member-update=cat >>updates"])
            .start();
        for change in ["-set=a=1", "-delete=nosuch", "-set=a=2"] {
            agent.cli(&["tags", change]).success();
        }
        until("the last change is told", || {
            agent.read("updates").contains("a=2")
        });
        assert_eq!(agent.log_count("EventMemberUpdate: n1"), 1, "{kind:?}");
        assert_eq!(agent.lines("updates").len(), 1, "{kind:?}");
    });
}

#[test]
fn independent_handlers_do_not_wait_for_each_other() {
    let agent = builder(Kind::Fyrd, "n1")
        .args([
            "-handler-order=independent",
            "-event-handler=user=while ! test -e go; do sleep 0.05; done; echo slow >>order",
            "-event-handler=user=echo quick >>order",
        ])
        .start();

    for _ in 0..2 {
        agent.cli(&["event", "-coalesce=false", "e"]).success();
    }
    until("the quick one has run", || agent.lines("order").len() == 2);

    agent.write("go", "");
    until("the slow one has run", || agent.lines("order").len() == 4);
    assert_eq!(agent.lines("order"), ["quick", "quick", "slow", "slow"]);
}

#[test]
#[ignore = "tools"]
fn the_first_configured_handler_answers_a_query() {
    run_in_parallel(&[Kind::Fyrd, Kind::Serf], |&kind| {
        let agent = builder(kind, "n1")
            .args([
                "-event-handler=query:who=sleep 0.3",
                "-event-handler=query:who=sleep 0.3; echo configured first",
                "-event-handler=query=echo quicker",
            ])
            .start();

        let text = agent.cli(&["query", "-timeout=4s", "who"]).success();
        assert!(text.contains("Response from 'n1': configured first"), "{text}");
        agent.wait_for_log(
            "Failed to respond to query 'query: who': failed to respond to key query: response already sent",
        );
        let text = agent.cli(&["query", "-timeout=2s", "other"]).success();
        assert!(text.contains("Response from 'n1': quicker"), "{text}");
    });
}

#[test]
fn a_large_response_arrives_intact_unless_it_exceeds_the_limit() {
    let agent = builder(Kind::Fyrd, "n1")
        .args([
            "-event-handler=query:secret=head -c 13004 /dev/zero | tr '\\0' s",
            "-event-handler=query:large=head -c 900000 /dev/zero | tr '\\0' l",
            "-event-handler=query:most=head -c 2000000 /dev/zero | tr '\\0' m",
            "-event-handler=user=head -c 20000 /dev/zero | tr '\\0' u",
        ])
        .start();
    let peer = builder(Kind::Fyrd, "n2").start();
    peer.cli(&["join", &agent.address()]).success();
    let answer = |asked: &Agent, name: &str| {
        let text = asked
            .cli(&["query", "-format=json", "-timeout=5s", name])
            .success();
        let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
        answer["Responses"]["n1"].as_str().map(str::to_owned)
    };

    run_in_parallel(
        &[("secret", "s", 13_004), ("large", "l", 900_000)],
        |&(name, letter, bytes)| {
            for asked in [&peer, &agent] {
                let given = answer(asked, name).unwrap_or_default();
                assert_eq!(given.len(), bytes, "{name}, {}", asked.name());
                assert!(given == letter.repeat(bytes), "{name}");
            }
        },
    );

    assert_eq!(answer(&peer, "most"), None);
    agent.wait_for_log(
        "[WARN] agent: Failed to respond to query 'query: most': script 'head -c 2000000 /dev/zero | tr \
         '\\0' m' generated 2000000 bytes of output, but a response is limited to 1048576",
    );

    agent.cli(&["event", "e"]).success();
    agent.wait_for_log("generated 20000 bytes of output, truncated to 8192");
    until("it is counted", || {
        let info = agent.cli(&["info"]).success();
        info.contains("done=1 failed=0 ended=0 dropped=0 unsent=1")
    });
}

/// A daemon that keeps its output open delays neither the answer nor the next event.
#[test]
fn a_handler_is_done_when_its_shell_exits() {
    let daemon = "sleep 60 & echo $! >>pids";
    let agent = builder(Kind::Fyrd, "n1")
        .arg(format!("-event-handler=query:start={daemon}; echo started"))
        .arg(format!("-event-handler=user={daemon}; echo >>events"))
        .start();

    let text = agent.cli(&["query", "-timeout=10s", "start"]).success();
    for _ in 0..2 {
        agent.cli(&["event", "-coalesce=false", "e"]).success();
    }
    until("both have run", || agent.lines("events").len() == 2);

    let pids = agent.lines("pids");
    assert!(
        pids.len() == 3 && pids.iter().all(|pid| !has_exited(pid)),
        "{pids:?}"
    );
    let ended = Command::new("sh")
        .args(["-c", &format!("kill -KILL {}", pids.join(" "))])
        .status();
    assert!(text.contains("Response from 'n1': started"), "{text}");
    assert!(ended.unwrap().success());
}

/// As the first process of a container or a subreaper, an agent becomes the parent of processes that its
/// scripts leave behind.
#[test]
#[ignore = "tools"]
fn processes_that_scripts_leave_behind_are_reaped() {
    // PR_SET_CHILD_SUBREAPER is preserved across exec.
    let subreaper = "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0); os.execvp(sys.argv[1], sys.argv[1:])";
    let launcher = ["python3", "-c", subreaper].map(str::to_owned);
    for kind in [Kind::Fyrd, Kind::Serf] {
        let agent = builder(kind, "n1")
            .launcher(&launcher)
            .args(["-log-level=debug", "-event-handler=user=sleep 0.1 & echo >>ran"])
            .start();

        for _ in 0..10 {
            agent.cli(&["event", "-coalesce=false", "e"]).success();
        }
        until("all have run", || agent.lines("ran").len() == 10);

        if kind == Kind::Fyrd {
            agent.wait_for_log_count("Reaped orphaned script process ", 10);
            assert_eq!(zombies_of(&agent), 0);
        } else {
            until("Serf keeps them", || zombies_of(&agent) == 10);
        }
    }
}

fn zombies_of(agent: &Agent) -> usize {
    let children = tool("ps")
        .args(["-o", "stat=", "--ppid", &agent.pid().to_string()])
        .output()
        .expect("ps");
    let states = String::from_utf8_lossy(&children.stdout).into_owned();
    states.lines().filter(|state| state.starts_with('Z')).count()
}

#[test]
fn a_slow_handler_delays_no_query_and_no_gossip() {
    let agent = builder(Kind::Fyrd, "n1")
        .args([
            "-event-handler=user:slow,query:route=test $SERF_EVENT = query || { echo $$ >>slow; sleep 60; \
             }; echo routed",
            "-event-handler=user:quick=echo >>quick",
            "-event-handler=query:ping=echo pong",
        ])
        .start();

    let start = Instant::now();
    for name in ["slow", "slow", "slow", "quick"] {
        agent.cli(&["event", "-coalesce=false", name]).success();
    }
    until("slow runs", || agent.lines("slow").len() == 1);

    run_in_parallel(&[("ping", "pong"), ("route", "routed")], |&(name, answer)| {
        let text = agent.cli(&["query", "-timeout=3s", name]).success();
        assert!(text.contains(answer), "{text}");
    });

    let peer = builder(Kind::Fyrd, "n2").start();
    agent.cli(&["join", &peer.address()]).success();
    agent.wait_for_log("EventMemberJoin: n2");
    agent.cli(&["force-leave", "nobody"]).success();

    let info = agent.cli(&["info"]).success();
    assert!(start.elapsed() < Duration::from_secs(50), "slow was over");
    assert!(
        info.contains("queued=2 running=1 done=1 failed=0 ended=0 dropped=0"),
        "{info}"
    );
    assert!(
        info.contains("queued=1 running=0 done=0 failed=0 ended=0 dropped=0"),
        "{info}"
    );
    assert!(
        info.contains("\tuser:slow = test $SERF_EVENT = query || "),
        "{info}"
    );
    assert!(agent.lines("quick").is_empty(), "it overtook an event");

    // Scripts survive a killed agent, so kill them to keep them from outliving the test.
    let group = format!("-{}", agent.lines("slow")[0]);
    let ended = Command::new("sh")
        .args(["-c", &format!("kill -KILL {group}")])
        .status();
    assert!(ended.unwrap().success());
}

#[test]
fn a_handler_receives_user_events_in_the_order_they_were_sent() {
    let agent = builder(Kind::Fyrd, "n1")
        .arg("-event-handler=user:step=cat >> steps")
        .start();
    let expected: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    for number in &expected {
        agent.cli(&["event", "-coalesce=false", "step", number]).success();
    }
    until("all steps ran", || agent.lines("steps").len() == 30);
    assert_eq!(agent.lines("steps"), expected);
}

#[test]
fn the_log_has_the_result_of_each_user_event_but_no_payload() {
    let agent = builder(Kind::Fyrd, "n1")
        .arg("-event-handler=user:deploy=grep -q good")
        .start();

    for (ltime, payload, result) in [
        (1, "good-s3cret", "s: success"),
        (2, "bad-s3cret", "s: exit status 1"),
    ] {
        agent
            .cli(&["event", "-coalesce=false", "deploy", payload])
            .success();
        let start = format!(
            "[INFO] agent: Handler 'user:deploy=grep' finished event 'deploy' (Lamport time {ltime}) in "
        );
        until(&start, || {
            agent
                .log()
                .lines()
                .any(|line| line.contains(&start) && line.ends_with(result))
        });
    }
    assert_eq!(agent.log_count("s3cret"), 0);
}

#[test]
fn a_timeout_kills_a_script_and_its_children() {
    // Long enough for a script to start, even on a busy machine.
    let agent = builder(Kind::Fyrd, "n1")
        .with_file("c.json", r#"{"handler_timeout":"2s"}"#)
        .args([
            "-config-file=c.json",
            "-event-handler=user=sleep 60 & echo $! >> pids; echo $$ >> pids; wait",
            "-event-handler=query:q=echo partly; sleep 60",
        ])
        .start();

    for _ in 0..2 {
        agent.cli(&["event", "-coalesce=false", "e"]).success();
    }
    let text = agent.cli(&["query", "-timeout=5s", "q"]).success();
    assert!(text.contains("Total Responses: 0"), "{text}");

    agent.wait_for_log_count("wait': timed out after 2s", 2);
    let pids = agent.lines("pids");
    assert_eq!(pids.len(), 4);
    for pid in pids {
        until("the process ends", || has_exited(&pid));
    }
    until("both are counted", || {
        let info = agent.cli(&["info"]).success();
        info.contains("queued=0 running=0 done=0 failed=0 ended=2 dropped=0")
    });
}

#[test]
fn a_leave_waits_for_handlers_briefly_and_kills_none() {
    let mut agent = builder(Kind::Fyrd, "n1")
        .args([
            // Otherwise the member-leave handler would wait for the slow one.
            "-handler-order=independent",
            "-event-handler=member-leave=sleep 0.5; cat >> left",
            "-event-handler=user=echo $$ >> pid; exec sleep 60",
        ])
        .start();
    agent.wait_for_log("Received event: member-join");
    agent.cli(&["event", "-coalesce=false", "e"]).success();
    until("the script runs", || !agent.lines("pid").is_empty());

    let start = Instant::now();
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    assert!(start.elapsed() < Duration::from_secs(30));

    assert!(agent.read("left").starts_with("n1\t127.0.0.1\t"));
    agent.wait_for_log("exec sleep 60' is still running, and continues without the agent");
    let pid = &agent.lines("pid")[0];
    assert!(!has_exited(pid));
    crate::support::signal(pid.parse().unwrap(), "KILL");
}

#[test]
fn commands_in_handlers_find_an_agent_at_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let address = format!("-rpc-addr=unix:{}", directory.path().join("rpc.sock").display());
    let program = Kind::Fyrd.program();
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg(&address)
        .arg(format!("-event-handler=user:look={program} members >seen"))
        .start();
    Kind::Fyrd.run(&["event", &address, "look"]).success();
    until("the handler has listed the members", || {
        agent.file("seen").exists() && agent.read("seen").starts_with("a  127.0.0.1:")
    });
}

/// Checks and drains change the tags of a host right after its join.
#[test]
fn a_join_is_handled_although_the_tags_change_at_once() {
    let seen = "-event-handler=member-join,member-update=sed \"s/^/$SERF_EVENT /\" >>seen";
    let watcher = AgentBuilder::new(Kind::Fyrd, "watcher").arg(seen).start();
    let host = AgentBuilder::new(Kind::Fyrd, "host").join(&watcher).start();
    host.cli(&["tags", "-set", "role=web"]).success();

    eventually("both events of the host are handled", TIMEOUT, || {
        let lines = watcher.lines("seen");
        let of_host = lines.iter().filter(|line| line.contains(" host\t"));
        let of_host: Vec<String> = of_host.cloned().collect();
        let expected =
            ["member-join", "member-update"].map(|kind| format!("{kind} host\t127.0.0.1\tweb\trole=web"));
        if of_host == expected {
            Ok(())
        } else {
            Err(format!("{lines:?}"))
        }
    });
}

#[test]
fn events_held_back_for_coalescing_are_handled_when_the_agent_is_terminated() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .arg("-event-handler=user=echo $SERF_USER_EVENT >>handled")
        .start();
    for event in ["one", "two"] {
        agent.cli(&["event", event]).success();
    }
    agent.signal("TERM");
    assert_eq!(agent.wait_for_exit(), Some(1));
    until("both are handled", || {
        let mut handled = agent.lines("handled");
        handled.sort();
        handled == ["one", "two"]
    });
}
