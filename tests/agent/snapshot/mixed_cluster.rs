//! A complete, mixed and encrypted cluster after a power cut: it forms again by itself, no clock goes back,
//! and no event is handled twice or missed.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, SERF_REPAIR_TIMEOUT, TIMEOUT, eventually, wait_all_alive,
};
use fyrd_core::wire::{PushPull, SerfMessage, StreamMessage, decode_stream};
use fyrd_keys::{Key, Keyring, STREAM_HEADER_LEN};

fn builder(kind: Kind, name: &str, profile: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(kind, name)
        .arg(format!("-profile={profile}"))
        .key(Some(KEY_32));
    builder.arg("-event-handler=user=echo $SERF_USER_EVENT $SERF_USER_LTIME >>events")
}

/// The events that an agent has handled, in order: names with their Lamport times.
fn events(agent: &Agent) -> Vec<(String, u64)> {
    let text = fs::read_to_string(agent.file("events")).unwrap_or_default();
    // The last line may still be written.
    let lines = text
        .split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'));
    let pairs = lines.map(|line| line.split_once(' ').unwrap());
    pairs
        .map(|(name, ltime)| (name.to_owned(), ltime.parse().unwrap()))
        .collect()
}

fn names(agent: &Agent) -> Vec<String> {
    events(agent).into_iter().map(|(name, _)| name).collect()
}

/// Serf may send all copies of an event to members that are down. It then arrives by push/pull.
#[track_caller]
fn wait_for_events(agent: &Agent, wanted: &[&str]) {
    eventually(
        &format!("{} handles {wanted:?}", agent.name()),
        SERF_REPAIR_TIMEOUT,
        || {
            let found = names(agent);
            let all = wanted.iter().all(|name| found.iter().any(|found| found == name));
            if all { Ok(()) } else { Err(format!("{found:?}")) }
        },
    );
}

/// Asserts that the agent has handled no event twice.
#[track_caller]
fn assert_no_duplicates(agent: &Agent) {
    let mut times: BTreeMap<String, usize> = BTreeMap::new();
    for name in names(agent) {
        *times.entry(name).or_default() += 1;
    }
    assert!(
        times.values().all(|times| *times == 1),
        "{}: {times:?}",
        agent.name()
    );
}

/// An agent's Lamport clocks and incarnation, which must never decrease.
#[derive(Clone, Copy, Debug)]
struct Clocks {
    member: u64,
    event: u64,
    query: u64,
    incarnation: u32,
}

impl Clocks {
    #[track_caller]
    fn assert_not_before(&self, before: &Clocks, whose: &str) {
        let fine = self.member >= before.member
            && self.event >= before.event
            && self.query >= before.query
            && self.incarnation >= before.incarnation;
        assert!(fine, "{whose}: {self:?} after {before:?}");
    }
}

/// The clocks in `info`, once they are on disk. The incarnation is not shown, and is 0.
fn flushed_clocks(agent: &Agent) -> Clocks {
    let info = eventually("all is stored", TIMEOUT, || {
        let info = agent.info();
        let clocks = ["member_time", "event_time", "query_time"];
        if clocks
            .iter()
            .all(|&clock| info["serf"][clock] == info["snapshot"][clock])
        {
            Ok(info)
        } else {
            Err(format!("{info:?}"))
        }
    });
    let clock = |name: &str| info["serf"][name].parse().unwrap();
    Clocks {
        member: clock("member_time"),
        event: clock("event_time"),
        query: clock("query_time"),
        incarnation: 0,
    }
}

/// The clocks that a peer sees, fetched by a push/pull with an empty state.
fn clocks_on_the_wire(agent: &Agent) -> Clocks {
    let ring = Keyring::new(Key::parse(KEY_32).unwrap());
    let mut plain = Vec::new();
    StreamMessage::PushPull(PushPull::default()).encode(&mut plain);
    let mut stream = TcpStream::connect(agent.address()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
        .write_all(&ring.seal_stream(&[7; 12], b"", &plain).unwrap())
        .unwrap();

    let mut header = [0; STREAM_HEADER_LEN];
    stream.read_exact(&mut header).unwrap();
    let mut block = vec![0; fyrd_keys::packet::stream_block_len(&header).unwrap()];
    stream.read_exact(&mut block).unwrap();
    let _ = stream.shutdown(Shutdown::Both);

    let (plain, _) = ring.open_stream(&header, b"", &mut block, None).unwrap();
    let mut scratch = Vec::new();
    let Ok(StreamMessage::PushPull(state)) = decode_stream(plain, &mut scratch, 1 << 20) else {
        panic!("{} answers with something else", agent.name());
    };
    let Ok(SerfMessage::PushPull(serf)) = SerfMessage::decode(state.user_state) else {
        panic!("the state of {} is no Serf state", agent.name());
    };
    let me = state.nodes.iter().find(|node| node.name == agent.name()).unwrap();
    Clocks {
        member: serf.ltime,
        event: serf.event_ltime,
        query: serf.query_ltime,
        incarnation: me.incarnation,
    }
}

/// Restarts agents on this thread, because an agent is killed when the thread that started it exits.
fn restart(agents: &mut [&mut Agent]) {
    for agent in agents {
        agent.restart();
    }
}

/// Kills all agents at once.
fn cut_power(agents: &mut [&mut Agent]) {
    for agent in agents.iter() {
        agent.signal("KILL");
    }
    for agent in agents {
        agent.kill();
    }
}

#[test]
#[ignore = "tools"]
fn a_cluster_forms_again_after_a_power_cut() {
    let agent = |kind, name| builder(kind, name, "wan").arg("-snapshot=snap").start();
    let mut fyrds = ["f1", "f2", "f3"].map(|name| agent(Kind::Fyrd, name));
    let mut serfs = ["s1", "s2"].map(|name| agent(Kind::Serf, name));
    let mut lost = builder(Kind::Fyrd, "lost", "wan").start();
    let mut gone = builder(Kind::Serf, "gone", "wan").start();
    let seed = fyrds[0].address();
    for other in fyrds[1..].iter().chain(&serfs).chain([&lost, &gone]) {
        other.cli(&["join", &seed]).success();
    }
    let all = |fyrds: &[Agent; 3], serfs: &[Agent; 2], also: &[&Agent]| {
        let all: Vec<&Agent> = fyrds.iter().chain(serfs).chain(also.iter().copied()).collect();
        wait_all_alive(&all);
    };
    all(&fyrds, &serfs, &[&lost, &gone]);

    // One leaves and one dies. The cluster needs its time to detect the failure.
    gone.signal("INT");
    assert_eq!(gone.wait_for_exit(), Some(0));
    lost.kill();

    let before: Vec<String> = (0..8).map(|i| format!("before{i}")).collect();
    for (event, from) in before.iter().zip(fyrds.iter().chain(&serfs).cycle()) {
        from.cli(&["event", event]).success();
    }
    fyrds[1].cli(&["query", "-timeout=1s", "anybody"]).success();
    let before: Vec<&str> = before.iter().map(String::as_str).collect();
    for agent in fyrds.iter().chain(&serfs) {
        wait_for_events(agent, &before);
    }

    let view = |agent: &Agent| -> Result<(), String> {
        let seen = agent.statuses()?;
        let five = ["f1", "f2", "f3", "s1", "s2"]
            .iter()
            .all(|name| seen.get(*name).is_some_and(|s| s == "alive"));
        let others =
            seen.get("gone").is_some_and(|s| s == "left") && seen.get("lost").is_some_and(|s| s == "failed");
        if five && others && seen.len() == 7 {
            Ok(())
        } else {
            Err(format!("{} sees {seen:?}", agent.name()))
        }
    };
    for agent in &fyrds {
        eventually("who is gone is known to be", TIMEOUT, || view(agent));
    }

    let clocks: Vec<[Clocks; 2]> = fyrds
        .iter()
        .map(|agent| [flushed_clocks(agent), clocks_on_the_wire(agent)])
        .collect();
    assert!(
        clocks
            .iter()
            .all(|[_, wire]| wire.event > 1 && wire.query > 1 && wire.incarnation > 0),
        "{clocks:?}"
    );
    // An event is in flight during the power cut.
    fyrds[0].cli(&["event", "under-way"]).success();

    let [f1, f2, f3] = &mut fyrds;
    let [s1, s2] = &mut serfs;
    let mut everybody = [f1, f2, f3, s1, s2];
    cut_power(&mut everybody);
    restart(&mut everybody);

    for (agent, [shown_before, wire_before]) in fyrds.iter().zip(&clocks) {
        flushed_clocks(agent).assert_not_before(shown_before, agent.name());
        let wire = clocks_on_the_wire(agent);
        wire.assert_not_before(wire_before, agent.name());
        assert!(
            wire.incarnation > wire_before.incarnation,
            "{wire:?} after {wire_before:?}"
        );
    }

    let five = ["f1", "f2", "f3", "s1", "s2"];
    for agent in fyrds.iter().chain(&serfs) {
        eventually("the cluster forms again", agent.member_list_timeout(), || {
            let seen = agent.statuses()?;
            let alive = seen.iter().filter(|(_, status)| *status == "alive");
            let names: Vec<&str> = alive.map(|(name, _)| name.as_str()).collect();
            if names == five {
                Ok(())
            } else {
                Err(format!("{} sees {seen:?}", agent.name()))
            }
        });
    }
    for agent in &fyrds {
        eventually("who was gone is still known to be", TIMEOUT, || view(agent));
    }

    serfs[0].cli(&["event", "after"]).success();
    for agent in fyrds.iter().chain(&serfs) {
        wait_for_events(agent, &["after"]);
    }
    for agent in &fyrds {
        let mut handled = names(agent);
        // This event may or may not have been sent.
        handled.retain(|name| name != "under-way");
        let mut wanted: Vec<&str> = before.iter().copied().chain(["after"]).collect();
        handled.sort();
        wanted.sort();
        assert_eq!(handled, wanted, "{}", agent.name());
    }

    for (agent, [shown_before, wire_before]) in fyrds.iter().zip(&clocks) {
        flushed_clocks(agent).assert_not_before(shown_before, agent.name());
        clocks_on_the_wire(agent).assert_not_before(wire_before, agent.name());
    }
}

/// Events from the time when an agent was down arrive afterwards, once and in order.
#[test]
#[ignore = "tools"]
fn missed_events_arrive_once_and_in_order() {
    let s = builder(Kind::Serf, "s", "wan").start();
    let f = builder(Kind::Fyrd, "f", "wan").join(&s).start();
    // One comes back by its snapshot, the other one by its flags.
    let snapshot = |name| builder(Kind::Fyrd, name, "wan").arg("-snapshot=snap");
    let mut by_itself = snapshot("by-itself").start();
    by_itself.cli(&["join", &s.address()]).success();
    let mut by_join = snapshot("by-join").join(&s).start();
    wait_all_alive(&[&s, &f, &by_itself, &by_join]);

    s.cli(&["event", "first"]).success();
    for agent in [&f, &by_itself, &by_join] {
        wait_for_events(agent, &["first"]);
    }

    let mut wanted = vec!["first".to_owned()];
    for round in 0..2 {
        for agent in [&by_itself, &by_join] {
            flushed_clocks(agent);
        }
        cut_power(&mut [&mut by_itself, &mut by_join]);
        let missed: Vec<String> = (0..5).map(|i| format!("missed{round}-{i}")).collect();
        for (i, event) in missed.iter().enumerate() {
            // Each is sent by a member that knows the one before, so that their order is that of the Lamport
            // times.
            let from = if i % 2 == 0 { &s } else { &f };
            from.cli(&["event", event]).success();
            wait_for_events(&s, &[event]);
            wait_for_events(&f, &[event]);
        }
        wanted.extend(missed.clone());

        restart(&mut [&mut by_itself, &mut by_join]);
        wait_all_alive(&[&s, &f, &by_itself, &by_join]);
        for agent in [&by_itself, &by_join] {
            wait_for_events(agent, &[missed.last().unwrap()]);
            assert_eq!(names(agent), wanted, "{}", agent.name());
            assert!(
                events(agent).is_sorted_by_key(|(_, ltime)| *ltime),
                "{:?}",
                events(agent)
            );
            assert_no_duplicates(agent);
        }
    }
}
