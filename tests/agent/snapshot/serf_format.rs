//! Serf's text snapshot format: Fyrd reads Serf's snapshots, and Serf resumes from Fyrd's exports.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive, wait_for_statuses};
use fyrd_core::addr::RawAddr;
use fyrd_core::node::memory::{EventRole, Marks, MemberRecord, PersistedState, SeenEvent};
use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::members::Facts;
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::serf_text::{self, Imported, ReadOptions, Warnings};

/// A handler that records each user event with its Lamport time.
const RECORDING_HANDLER: &str = "-event-handler=user=echo $SERF_USER_EVENT $SERF_USER_LTIME >>events";

fn serf(name: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(Kind::Serf, name).arg("-profile=local");
    builder.arg("-snapshot=snap").arg(RECORDING_HANDLER)
}

fn read(agent: &Agent, rejoin_after_leave: bool) -> Imported {
    let text = fs::read(agent.file("snap")).unwrap();
    let reading = ReadOptions {
        node: Some(agent.name()),
        rejoin_after_leave,
        now: Time::ZERO,
    };
    serf_text::parse(&text, reading)
}

fn members(imported: &Imported) -> Vec<(String, String)> {
    let members = imported.memory.members.iter();
    members
        .map(|member| (member.facts.name.to_string(), member.facts.socket().to_string()))
        .collect()
}

fn lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// The clocks as the agent shows them.
fn clocks(agent: &Agent) -> [u64; 3] {
    let info = agent.info();
    ["member_time", "event_time", "query_time"].map(|clock| info["serf"][clock].parse().unwrap())
}

#[test]
#[ignore = "tools"]
fn snapshots_written_by_serf_are_parsed() {
    let mut a = serf("a").start();
    let mut b = serf("two words").join(&a).start();
    let mut c = serf("c").join(&a).start();
    wait_all_alive(&[&a, &b, &c]);
    for event in ["e1", "e2", "e3"] {
        a.cli(&["event", event]).success();
    }
    a.cli(&["query", "-timeout=1s", "q"]).success();
    c.signal("INT");
    assert_eq!(c.wait_for_exit(), Some(0));
    let after_leave = [("a", "alive"), ("c", "left"), ("two words", "alive")];
    wait_for_statuses(&[&a, &b], &after_leave);
    a.wait_for_serf_snapshot(&a.file("snap"));
    let before = clocks(&a);
    a.kill();

    let imported = read(&a, false);
    assert_eq!(imported.warnings, Warnings::default());
    assert!(!imported.left);
    assert_eq!(members(&imported), [("two words".to_owned(), b.address())]);
    let marks = imported.memory.marks;
    assert_eq!([marks.member, marks.event, marks.query], before);
    assert_eq!((marks.event_floor, marks.query_floor), (4, marks.query));

    // The snapshot of the member that left still lists both others.
    let with_rejoin = read(&c, true);
    assert!(with_rejoin.left);
    let both = [
        ("a".to_owned(), a.address()),
        ("two words".to_owned(), b.address()),
    ];
    let mut found = members(&with_rejoin);
    found.sort();
    assert_eq!(found, both);
    let left = read(&c, false);
    assert!(left.left && left.memory.members.is_empty());
    assert_eq!(
        (left.memory.marks.event_floor, left.warnings),
        (1, Warnings::default())
    );

    // Simulate a kill in the middle of a line.
    b.kill();
    fs::write(
        b.file("snap"),
        [fs::read(b.file("snap")).unwrap(), b"alive: cut".to_vec()].concat(),
    )
    .unwrap();
    assert_eq!(read(&b, false).warnings, Warnings::default());
}

/// The state of an agent that knew `peer`, and has handled the event with the Lamport time `seen`.
fn persisted_state(peer: &Agent, seen: u64) -> PersistedState {
    let peer_addr: std::net::SocketAddr = peer.address().parse().unwrap();
    let member = |name: &str, port, status, since| MemberRecord {
        facts: Arc::new(Facts {
            name: name.into(),
            addr: RawAddr::from(peer_addr.ip()),
            port,
            meta: Box::default(),
            vsn: [1, 5, 2, 2, 5, 5],
        }),
        incarnation: 9,
        status,
        status_ltime: 1,
        since: Time::from_nanos(since),
        listed_since: None,
    };

    PersistedState {
        marks: Marks {
            incarnation: 7,
            member: 40,
            event: 30,
            query: 20,
            event_floor: 1,
            query_floor: 1,
        },
        members: vec![
            member("nobody", 1, MemberStatus::Alive, 2),
            member(peer.name(), peer_addr.port(), MemberStatus::Alive, 1),
            member("lost", 1, MemberStatus::Failed, 3),
        ],
        events: vec![SeenEvent {
            early_id: Default::default(),
            ltime: seen,
            place: 0,
            name: "e".into(),
            payload: Box::default(),
            stamp: 1,
            sender: Some("peer".into()),
            role: EventRole::Received,
        }],
        ..PersistedState::default()
    }
}

/// Starts Serf on an export of this state.
fn start_serf_from_export(
    persisted: &PersistedState,
    left: bool,
    flags: &[&str],
) -> (Agent, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("exported");
    fs::write(&path, serf_text::write(persisted, left).text).unwrap();
    let builder = AgentBuilder::new(Kind::Serf, "a").arg(format!("-snapshot={}", path.display()));
    let agent = builder
        .arg("-profile=local")
        .arg(RECORDING_HANDLER)
        .args(flags.iter().copied())
        .start();
    assert!(!agent.log().contains("snapshot line"), "{}", agent.log());
    (agent, directory)
}

/// Serf delivers a batch of coalesced events in random order, so these are not coalesced.
fn send_in_order(sender: &Agent, event: &str) {
    sender.cli(&["event", "-coalesce=false", event]).success();
}

/// An agent with two events in its buffer.
fn with_events() -> Agent {
    let b = serf("b").start();
    for event in ["e1", "e2"] {
        send_in_order(&b, event);
    }
    b
}

/// Sends a marker event, and asserts that the agent handles exactly `missed` and the marker.
#[track_caller]
fn assert_handles_exactly(agent: &Agent, b: &Agent, missed: &[&str]) {
    send_in_order(b, "last");
    let last = format!("last {}", clocks(b)[1] - 1);
    eventually("the last event is handled", TIMEOUT, || {
        let found = lines(&agent.file("events"));
        if found.contains(&last) {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
    let wanted: Vec<&str> = missed.iter().copied().chain([last.as_str()]).collect();
    assert_eq!(lines(&agent.file("events")), wanted);
}

#[test]
#[ignore = "tools"]
fn serf_resumes_from_an_export() {
    let b = with_events();
    let (a, _directory) = start_serf_from_export(&persisted_state(&b, 1), false, &[]);
    wait_all_alive(&[&a, &b]);
    let log = a.log();
    assert!(
        log.contains(&format!("Re-joined to previously known node: b: {}", b.address())),
        "{log}"
    );
    let [member, event, query] = clocks(&a);
    assert!(
        member >= 40 && event >= 2 && query >= 20,
        "{member} {event} {query}"
    );
    assert_handles_exactly(&a, &b, &["e2 2"]);
}

#[test]
#[ignore = "tools"]
fn serf_honours_an_exported_leave_and_repeats_no_event() {
    let b = with_events();
    let (a, _directory) = start_serf_from_export(&persisted_state(&b, 1), true, &[]);
    a.cli(&["join", "-replay", &b.address()]).success();
    assert!(!a.log().contains("re-join"), "{}", a.log());
    wait_all_alive(&[&a, &b]);
    assert_handles_exactly(&a, &b, &["e2 2"]);
}

#[test]
#[ignore = "tools"]
fn serf_ignores_an_exported_leave_with_rejoin() {
    let b = with_events();
    let (a, _directory) = start_serf_from_export(&persisted_state(&b, 2), true, &["-rejoin"]);
    wait_all_alive(&[&a, &b]);
    assert!(
        a.log().contains("Ignoring previous leave in snapshot"),
        "{}",
        a.log()
    );
    assert_handles_exactly(&a, &b, &[]);
}
