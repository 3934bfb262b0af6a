//! A complete, mixed and encrypted cluster after a power cut: it forms again by itself, no clock goes back,
//! and no event is handled twice or missed.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::support::{Agent, KEY_32, Kind, Plan, TIMEOUT, all_alive, eventually};
use fyrd_core::wire::{PushPull, SerfMessage, StreamMessage, decode_stream};
use fyrd_keys::{Key, Keyring, STREAM_HEADER_LEN};

fn plan(kind: Kind, name: &str, profile: &str) -> Plan {
    let plan = Plan::new(kind, name)
        .arg(format!("-profile={profile}"))
        .key(Some(KEY_32));
    plan.arg("-event-handler=user=echo $SERF_USER_EVENT $SERF_USER_LTIME >>events")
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

/// All copies of an event that a real Serf sends may go to members that are down. Then an exchange of states
/// brings it, which each member with the profile wan begins once a minute.
const HEARD: Duration = Duration::from_secs(200);

#[track_caller]
fn handles(agent: &Agent, wanted: &[&str]) {
    eventually(&format!("{} handles {wanted:?}", agent.name()), HEARD, || {
        let found = names(agent);
        let all = wanted.iter().all(|name| found.iter().any(|found| found == name));
        if all { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

/// Nothing twice.
#[track_caller]
fn once(agent: &Agent) {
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

/// The numbers of an agent that never run backwards.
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

/// The clocks that the agent shows once they are on its disk. It does not show its incarnation, and does not
/// wait for a slow disk.
fn shown(agent: &Agent) -> Clocks {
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
    let figure = |name: &str| info["serf"][name].parse().unwrap();
    Clocks {
        member: figure("member_time"),
        event: figure("event_time"),
        query: figure("query_time"),
        incarnation: 0,
    }
}

/// The clocks that another member sees, in an exchange of states to which the test contributes nothing.
fn observed(agent: &Agent) -> Clocks {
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

/// Restarts agents one after another: each ends with the thread that started it.
fn restart(agents: &mut [&mut Agent]) {
    for agent in agents {
        agent.restart();
    }
}

/// Ends all agents at once.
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
    let agent = |kind, name| plan(kind, name, "wan").arg("-snapshot=snap").start();
    let mut fyrds = ["f1", "f2", "f3"].map(|name| agent(Kind::Fyrd, name));
    let mut serfs = ["s1", "s2"].map(|name| agent(Kind::Serf, name));
    let mut lost = plan(Kind::Fyrd, "lost", "wan").start();
    let mut gone = plan(Kind::Serf, "gone", "wan").start();
    let seed = fyrds[0].address();
    for other in fyrds[1..].iter().chain(&serfs).chain([&lost, &gone]) {
        other.cli(&["join", &seed]).success();
    }
    let all = |fyrds: &[Agent; 3], serfs: &[Agent; 2], also: &[&Agent]| {
        let all: Vec<&Agent> = fyrds.iter().chain(serfs).chain(also.iter().copied()).collect();
        all_alive(&all);
    };
    all(&fyrds, &serfs, &[&lost, &gone]);

    // One leaves and one dies. The cluster needs its time to detect the failure.
    gone.signal("INT");
    assert_eq!(gone.ended(), Some(0));
    lost.kill();
    let before: Vec<String> = (0..8).map(|i| format!("before{i}")).collect();
    for (event, from) in before.iter().zip(fyrds.iter().chain(&serfs).cycle()) {
        from.cli(&["event", event]).success();
    }
    fyrds[1].cli(&["query", "-timeout=1s", "anybody"]).success();
    let before: Vec<&str> = before.iter().map(String::as_str).collect();
    for agent in fyrds.iter().chain(&serfs) {
        handles(agent, &before);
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
        .map(|agent| [shown(agent), observed(agent)])
        .collect();
    assert!(
        clocks
            .iter()
            .all(|[_, wire]| wire.event > 1 && wire.query > 1 && wire.incarnation > 0),
        "{clocks:?}"
    );
    // Something is under way when it happens.
    fyrds[0].cli(&["event", "under-way"]).success();

    let [f1, f2, f3] = &mut fyrds;
    let [s1, s2] = &mut serfs;
    let mut everybody = [f1, f2, f3, s1, s2];
    cut_power(&mut everybody);
    restart(&mut everybody);

    for (agent, [shown_before, wire_before]) in fyrds.iter().zip(&clocks) {
        shown(agent).assert_not_before(shown_before, agent.name());
        let wire = observed(agent);
        wire.assert_not_before(wire_before, agent.name());
        assert!(
            wire.incarnation > wire_before.incarnation,
            "{wire:?} after {wire_before:?}"
        );
    }
    let five = ["f1", "f2", "f3", "s1", "s2"];
    for agent in fyrds.iter().chain(&serfs) {
        eventually("the cluster forms again", TIMEOUT, || {
            let mut seen = agent.statuses()?;
            seen.retain(|_, status| status == "alive");
            let names: Vec<&str> = seen.keys().map(String::as_str).collect();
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
        handles(agent, &["after"]);
    }
    for agent in &fyrds {
        let mut handled = names(agent);
        // It is random whether this one was sent.
        handled.retain(|name| name != "under-way");
        let mut wanted: Vec<&str> = before.iter().copied().chain(["after"]).collect();
        handled.sort();
        wanted.sort();
        assert_eq!(handled, wanted, "{}", agent.name());
    }
    for (agent, [shown_before, wire_before]) in fyrds.iter().zip(&clocks) {
        shown(agent).assert_not_before(shown_before, agent.name());
        observed(agent).assert_not_before(wire_before, agent.name());
    }
}

/// Events from the time when an agent was down arrive afterwards, once and in order.
#[test]
#[ignore = "tools"]
fn missed_events_arrive_once_and_in_order() {
    let s = plan(Kind::Serf, "s", "wan").start();
    let f = plan(Kind::Fyrd, "f", "wan").join(&s).start();
    // One comes back by its snapshot, the other one by its flags.
    let snapshot = |name| plan(Kind::Fyrd, name, "wan").arg("-snapshot=snap");
    let mut by_itself = snapshot("by-itself").start();
    by_itself.cli(&["join", &s.address()]).success();
    let mut by_join = snapshot("by-join").join(&s).start();
    all_alive(&[&s, &f, &by_itself, &by_join]);
    s.cli(&["event", "first"]).success();
    for agent in [&f, &by_itself, &by_join] {
        handles(agent, &["first"]);
    }
    let mut wanted = vec!["first".to_owned()];
    for round in 0..2 {
        for agent in [&by_itself, &by_join] {
            shown(agent);
        }
        cut_power(&mut [&mut by_itself, &mut by_join]);
        let missed: Vec<String> = (0..5).map(|i| format!("missed{round}-{i}")).collect();
        for (i, event) in missed.iter().enumerate() {
            // Each is sent by a member that knows the one before, so that their order is that of the Lamport
            // times.
            let from = if i % 2 == 0 { &s } else { &f };
            from.cli(&["event", event]).success();
            handles(&s, &[event]);
            handles(&f, &[event]);
        }
        wanted.extend(missed.clone());
        restart(&mut [&mut by_itself, &mut by_join]);
        all_alive(&[&s, &f, &by_itself, &by_join]);
        for agent in [&by_itself, &by_join] {
            handles(agent, &[missed.last().unwrap()]);
            assert_eq!(names(agent), wanted, "{}", agent.name());
            assert!(
                events(agent).is_sorted_by_key(|(_, ltime)| *ltime),
                "{:?}",
                events(agent)
            );
            once(agent);
        }
    }
}
