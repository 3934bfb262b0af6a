//! User events and queries in an encrypted cluster of Fyrd and Serf: exactly-once delivery, query filters, relayed
//! responses, and replay for new members.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::support::{
    Agent, AgentBuilder, Kind, TIMEOUT, assert_fast_gossip, count_logged_events, eventually, run_in_parallel,
    until, wait_all_alive,
};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn builder(kind: Kind, name: &str, role: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name).key(Some(KEY)).args([
        format!("-tag=role={role}"),
        "-event-handler=query:who=echo $SERF_SELF_NAME".to_owned(),
    ])
}

/// Two agents of each kind, a Fyrd seed and a Serf seed among them.
fn cluster() -> [Agent; 4] {
    let f1 = builder(Kind::Fyrd, "f1", "web").start();
    let s1 = builder(Kind::Serf, "s1", "web").join(&f1).start();
    let f2 = builder(Kind::Fyrd, "f2", "db").join(&s1).start();
    let s2 = builder(Kind::Serf, "s2", "db").join(&f1).start();
    wait_all_alive(&[&f1, &s1, &f2, &s2]);
    [f1, s1, f2, s2]
}

/// The sorted member names in the output lines that start with `prefix`.
fn names(output: &str, prefix: &str) -> Vec<String> {
    let mut names: Vec<String> = output
        .lines()
        .filter_map(|line| line.strip_prefix(prefix)?.split('\'').nth(1).map(str::to_owned))
        .collect();
    names.sort();
    names
}

#[test]
#[ignore = "tools"]
fn every_event_reaches_every_agent_once() {
    let agents = cluster();
    let rounds = 15;
    for round in 0..rounds {
        for agent in &agents {
            let name = format!("e{round}-{}", agent.name());
            agent
                .cli(&["event", "-coalesce=false", &name, "payload"])
                .success();
        }
    }

    let want: BTreeMap<String, usize> = (0..rounds)
        .flat_map(|round| {
            agents
                .iter()
                .map(move |agent| (format!("e{round}-{}", agent.name()), 1))
        })
        .collect();
    for agent in &agents {
        eventually(&format!("all events at {}", agent.name()), TIMEOUT, || {
            let got = count_logged_events(&agent.log(), "e");
            if got.len() < want.len() {
                Err(format!("{} of {}", got.len(), want.len()))
            } else {
                Ok(())
            }
        });
    }

    // Duplicates could arrive for a few more gossip rounds. This query waits that long.
    agents[0].cli(&["query", "-timeout=2s", "nobody"]).success();
    for agent in &agents {
        assert_eq!(
            count_logged_events(&agent.log(), "e"),
            want,
            "at {}",
            agent.name()
        );
    }

    // Push/pull alone would meet the deadline above, so check gossip separately.
    let [f1, s1, f2, _] = &agents;
    for (from, to) in [(f1, f2), (f1, s1), (s1, f2)] {
        assert_fast_gossip(from, to, &format!("{}-{}-", from.name(), to.name()));
    }
}

#[test]
#[ignore = "tools"]
fn only_selected_members_answer_a_query() {
    let agents = cluster();
    let table: [(&[&str], &[&str]); 6] = [
        (&[], &["f1", "f2", "s1", "s2"]),
        (&["-node=f2", "-node=s1"], &["f2", "s1"]),
        (&["-tag=role=^w"], &["f1", "s1"]),
        (&["-tag=role=^d", "-node=s2", "-node=f1"], &["s2"]),
        (&["-relay-factor=2"], &["f1", "f2", "s1", "s2"]),
        (&["-relay-factor=3", "-tag=role=b$"], &["f1", "f2", "s1", "s2"]),
    ];

    run_in_parallel(&[0, 1, 2, 3], |asker| {
        let asker = &agents[*asker];
        for (filters, want) in table {
            let mut args = vec!["query", "-timeout=2s"];
            args.extend_from_slice(filters);
            args.push("who");
            let what = format!("{} asks with {filters:?}", asker.name());
            let output = asker.cli(&args).success();
            assert_eq!(names(&output, "Ack from "), want, "{what}\n{output}");
            assert_eq!(names(&output, "Response from "), want, "{what}\n{output}");
            let totals = format!("Total Acks: {0}\nTotal Responses: {0}", want.len());
            assert!(output.contains(&totals), "{what}\n{output}");
        }

        let output = asker
            .cli(&["query", "-timeout=500ms", "-no-ack", "who"])
            .success();
        assert!(!output.contains("Ack"), "{output}");
    });
}

#[test]
#[ignore = "tools"]
fn a_new_member_gets_past_events_only_on_request() {
    let agents = cluster();
    for n in 0..5 {
        agents[n % 4]
            .cli(&["event", "-coalesce=false", &format!("past{n}")])
            .success();
    }
    for agent in &agents {
        eventually("the past at all", TIMEOUT, || {
            match count_logged_events(&agent.log(), "past").len() {
                5 => Ok(()),
                other => Err(format!("{other} at {}", agent.name())),
            }
        });
    }

    for (seed, kind) in [(0, Kind::Fyrd), (1, Kind::Fyrd), (0, Kind::Serf), (1, Kind::Serf)] {
        for replay in [false, true] {
            let name = format!("{kind:?}-{seed}-{replay}").to_lowercase();
            let joiner = builder(kind, &name, "new")
                .arg(format!("-replay={replay}"))
                .join(&agents[seed])
                .start();

            // An event after the join arrives in any case, and shows that the past ones have been processed.
            let now = format!("now-{name}");
            agents[seed].cli(&["event", "-coalesce=false", &now]).success();
            eventually(
                &format!("{name} hears the present"),
                TIMEOUT,
                || match count_logged_events(&joiner.log(), "now-").get(&now) {
                    Some(1) => Ok(()),
                    other => Err(format!("{other:?}")),
                },
            );

            let past = count_logged_events(&joiner.log(), "past");
            assert_eq!(past.len(), if replay { 5 } else { 0 }, "{name}");
            assert!(past.values().all(|count| *count == 1), "{name}: {past:?}");
            joiner.cli(&["leave"]).success();
        }
    }
}

#[test]
#[ignore = "tools"]
fn an_event_name_in_latin1_loses_only_that_event() {
    let serf = builder(Kind::Serf, "serf", "web").start();
    let present = builder(Kind::Fyrd, "present", "web").join(&serf).start();
    wait_all_alive(&[&serf, &present]);

    for name in [&b"e1"[..], b"caf\xe9", b"e2"] {
        let sent = Command::new(Kind::Serf.program())
            .args(["event", "-coalesce=false"])
            .arg(format!("-rpc-addr=127.0.0.1:{}", serf.rpc_port()))
            .arg(OsStr::from_bytes(name))
            .output();
        assert!(sent.expect("serf").status.success());
    }
    present.wait_for_log("user-event: e2");

    // Gossip has ended, so these get the events from a push/pull.
    until("gossip has ended", || {
        [&serf, &present]
            .iter()
            .all(|agent| agent.info()["serf"]["event_queue"] == "0")
    });
    let replaying = |kind, name, seed| builder(kind, name, "db").arg("-replay").join(seed).start();
    let by_serf = replaying(Kind::Fyrd, "by-serf", &serf);
    let by_fyrd = replaying(Kind::Fyrd, "by-fyrd", &present);
    let late_serf = replaying(Kind::Serf, "late-serf", &present);

    for agent in [&present, &by_serf, &by_fyrd, &late_serf] {
        agent.wait_for_log("user-event: e2");
        let log = agent.log();
        let want = [("e1".to_owned(), 1), ("e2".to_owned(), 1)];
        assert_eq!(count_logged_events(&log, "e"), want.into(), "{log}");
        if agent.kind() == Kind::Fyrd {
            assert_eq!(agent.log_count("user-event: "), 2, "{log}");
            assert_eq!(agent.log_count("Refused "), 1, "{log}");
            assert!(
                log.contains("its name is not UTF-8") && !log.contains("Missed"),
                "{log}"
            );
        }
    }
}
