//! User events and queries in a mixed, encrypted cluster: each event arrives once at each agent, queries only
//! at the selected ones, answers come with relays, and a new member gets past events.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::support::{
    Agent, Kind, Plan, TIMEOUT, all_alive, eventually, heard, side_by_side, spreads_within_a_second, until,
};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn plan(kind: Kind, name: &str, role: &str) -> Plan {
    Plan::new(kind, name).key(Some(KEY)).args([
        format!("-tag=role={role}"),
        "-event-handler=query:who=echo $SERF_SELF_NAME".to_owned(),
    ])
}

/// Two agents of each kind, a Fyrd seed and a Serf seed among them.
fn cluster() -> [Agent; 4] {
    let f1 = plan(Kind::Fyrd, "f1", "web").start();
    let s1 = plan(Kind::Serf, "s1", "web").join(&f1).start();
    let f2 = plan(Kind::Fyrd, "f2", "db").join(&s1).start();
    let s2 = plan(Kind::Serf, "s2", "db").join(&f1).start();
    all_alive(&[&f1, &s1, &f2, &s2]);
    [f1, s1, f2, s2]
}

/// The names in the lines of a query's output that begin so, sorted.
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
            let got = heard(&agent.log(), "e");
            if got.len() < want.len() {
                Err(format!("{} of {}", got.len(), want.len()))
            } else {
                Ok(())
            }
        });
    }
    // Repeats travel for some rounds of gossip yet; a query and its answers take as long.
    agents[0].cli(&["query", "-timeout=2s", "nobody"]).success();
    for agent in &agents {
        assert_eq!(heard(&agent.log(), "e"), want, "at {}", agent.name());
    }
    // The deadline above is long enough for push/pull alone.
    let [f1, s1, f2, _] = &agents;
    for (from, to) in [(f1, f2), (f1, s1), (s1, f2)] {
        spreads_within_a_second(from, to, &format!("{}-{}-", from.name(), to.name()));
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
    side_by_side(&[0, 1, 2, 3], |asker| {
        let asker = &agents[*asker];
        for (filters, want) in table {
            let mut words = vec!["query", "-timeout=2s"];
            words.extend_from_slice(filters);
            words.push("who");
            let what = format!("{} asks with {filters:?}", asker.name());
            let output = asker.cli(&words).success();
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
            match heard(&agent.log(), "past").len() {
                5 => Ok(()),
                other => Err(format!("{other} at {}", agent.name())),
            }
        });
    }
    for (seed, kind) in [(0, Kind::Fyrd), (1, Kind::Fyrd), (0, Kind::Serf), (1, Kind::Serf)] {
        for replay in [false, true] {
            let name = format!("{kind:?}-{seed}-{replay}").to_lowercase();
            let joiner = plan(kind, &name, "new")
                .arg(format!("-replay={replay}"))
                .join(&agents[seed])
                .start();
            // An event after the join arrives in any case, and shows that the past ones have been processed.
            let now = format!("now-{name}");
            agents[seed].cli(&["event", "-coalesce=false", &now]).success();
            eventually(&format!("{name} hears the present"), TIMEOUT, || {
                match heard(&joiner.log(), "now-").get(&now) {
                    Some(1) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
            let past = heard(&joiner.log(), "past");
            assert_eq!(past.len(), if replay { 5 } else { 0 }, "{name}");
            assert!(past.values().all(|count| *count == 1), "{name}: {past:?}");
            joiner.cli(&["leave"]).success();
        }
    }
}

#[test]
#[ignore = "tools"]
fn an_event_name_in_latin1_loses_only_that_event() {
    let serf = plan(Kind::Serf, "serf", "web").start();
    let present = plan(Kind::Fyrd, "present", "web").join(&serf).start();
    all_alive(&[&serf, &present]);
    for name in [&b"e1"[..], b"caf\xe9", b"e2"] {
        let sent = Command::new(Kind::Serf.program())
            .args(["event", "-coalesce=false"])
            .arg(format!("-rpc-addr=127.0.0.1:{}", serf.rpc_port()))
            .arg(OsStr::from_bytes(name))
            .output();
        assert!(sent.expect("serf").status.success());
    }
    present.says("user-event: e2");
    // Gossip has ended, so these get the events from a push/pull.
    until("gossip has ended", || {
        [&serf, &present]
            .iter()
            .all(|agent| agent.info()["serf"]["event_queue"] == "0")
    });
    let replaying = |kind, name, seed| plan(kind, name, "db").arg("-replay").join(seed).start();
    let by_serf = replaying(Kind::Fyrd, "by-serf", &serf);
    let by_fyrd = replaying(Kind::Fyrd, "by-fyrd", &present);
    let late_serf = replaying(Kind::Serf, "late-serf", &present);
    for agent in [&present, &by_serf, &by_fyrd, &late_serf] {
        agent.says("user-event: e2");
        let (log, want) = (agent.log(), [("e1".to_owned(), 1), ("e2".to_owned(), 1)]);
        assert_eq!(heard(&log, "e"), want.into(), "{log}");
        if agent.kind() == Kind::Fyrd {
            assert_eq!(agent.times_said("user-event: "), 2, "{log}");
            assert_eq!(agent.times_said("Refused "), 1, "{log}");
            assert!(
                log.contains("its name is not UTF-8") && !log.contains("Missed"),
                "{log}"
            );
        }
    }
}
