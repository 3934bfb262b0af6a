//! Faults that real processes meet on real networks: cuts, crashes, a clock that is set back, loss and delay. Once a
//! fault is over, all views agree, those of the real Serf members too, and no Fyrd agent holds more than before.
//!
//! Each test waits for most of its time, so they run side by side.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::http::{FLAG, get};
use crate::support::network::Routed;
use crate::support::process::Holdings;
use crate::support::rough::{RoughWays, Roughness};
use crate::support::tier::Tier;
use crate::support::{self, Agent, Kind, Plan, all_alive, all_see, eventually, side_by_side};

/// Real Serf tries one failed member each half minute, if it tries at all.
const HEALING: Duration = Duration::from_secs(180);

/// A wrong suspicion among six members ends within 24 s, and begins within a few.
const LONGEST_SUSPICION: Duration = Duration::from_secs(28);

/// Descriptors come and go with probes, exchanges and commands.
const DESCRIPTOR_SLACK: usize = 8;

/// Threads of the pool for blocking work linger for some seconds.
const THREAD_SLACK: usize = 4;

/// Memory may grow to this many times of what it was, and a little for the queues that a fault fills.
const MEMORY_FACTOR: u64 = 2;
const MEMORY_SLACK: u64 = 8 << 20;

/// The resources of each Fyrd agent before a fault.
struct Before(Vec<(String, Holdings)>);

impl Before {
    fn of(agents: &[&Agent]) -> Before {
        let fyrds = agents.iter().filter(|agent| agent.kind() == Kind::Fyrd);
        Before(
            fyrds
                .map(|agent| (agent.name().to_owned(), Holdings::of(agent.pid())))
                .collect(),
        )
    }

    /// Fails unless each of them comes back to about what it held.
    fn assert_nothing_leaked(&self, agents: &[&Agent]) {
        for (name, before) in &self.0 {
            let agent = agents
                .iter()
                .find(|agent| agent.name() == name)
                .expect("the agent");
            eventually(
                &format!("{name} holds no more than before"),
                support::TIMEOUT,
                || {
                    let now = Holdings::of(agent.pid());
                    let kept = now.descriptors <= before.descriptors + DESCRIPTOR_SLACK
                        && now.threads <= before.threads + THREAD_SLACK
                        && now.memory <= MEMORY_FACTOR * before.memory + MEMORY_SLACK;
                    if kept {
                        Ok(())
                    } else {
                        Err(format!("{before:?} before, {now:?} now"))
                    }
                },
            );
        }
    }
}

/// Waits until all of them list all of them as alive.
#[track_caller]
fn all_agree_again(agents: &[&Agent]) {
    // They can be checked one after the other, because the time of the first wait counts for all.
    let start = Instant::now();
    for agent in agents {
        let left = HEALING.saturating_sub(start.elapsed());
        eventually(&format!("{} sees all alive", agent.name()), left, || {
            let odd: Vec<_> = agent
                .statuses()?
                .into_iter()
                .filter(|(_, status)| status != "alive")
                .collect();
            let count = agent.statuses()?.len();
            if odd.is_empty() && count == agents.len() {
                Ok(())
            } else {
                Err(format!("{count}: {odd:?}"))
            }
        });
    }
    println!("all agree after {:?}", start.elapsed());
}

/// An event from each kind reaches every Fyrd agent: the views are not only alike, they are alive.
fn heard_by_all(agents: &[&Agent], sender: &Agent, event: &str) {
    sender.cli(&["event", "-coalesce=false", event]).success();
    for agent in agents {
        eventually(
            &format!("{} hears {event}", agent.name()),
            support::TIMEOUT,
            || {
                let heard = std::fs::read_to_string(agent.file("heard")).unwrap_or_default();
                if heard.lines().any(|line| line == event) {
                    Ok(())
                } else {
                    Err(format!("{heard:?}"))
                }
            },
        );
    }
}

/// An agent that writes down each user event it hears.
fn plan(kind: Kind, name: &str) -> Plan {
    Plan::new(kind, name)
        .key(Some(support::KEY_32))
        .arg("-event-handler=user=echo $SERF_USER_EVENT >>heard")
}

/// The kinds of a mixed cluster: every third one is a real Serf.
fn mixed(count: usize) -> Vec<Kind> {
    (0..count)
        .map(|index| if index % 3 == 2 { Kind::Serf } else { Kind::Fyrd })
        .collect()
}

/// A mixed cluster, each agent on a host of its own.
fn routed_cluster(kinds: &[Kind]) -> (Routed, Vec<Agent>) {
    let network = Routed::new(kinds.len())
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for (index, kind) in kinds.iter().enumerate() {
        let mut plan = plan(*kind, &format!("n{index}"))
            .host(&network.address(index))
            .launcher(&network.launcher(index));
        if let Some(seed) = agents.first() {
            plan = plan.join(seed);
        }
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    (network, agents)
}

#[test]
#[ignore = "namespaces"]
fn a_partition_of_two_minutes_heals_and_leaves_nothing_behind() {
    let (mut network, agents) = routed_cluster(&mixed(10));
    let all: Vec<&Agent> = agents.iter().collect();
    let before = Before::of(&all);
    let start = Instant::now();
    // Both sides have both kinds.
    let (one, other): (Vec<usize>, Vec<usize>) = (0..10).partition(|index| index % 2 == 0);
    network.cut(&one, &other);
    network.cut(&other, &one);
    for (side, beyond) in [(&one, &other), (&other, &one)] {
        let side: Vec<&Agent> = side.iter().map(|&index| all[index]).collect();
        let beyond = beyond.iter().map(|&index| (all[index].name(), "failed"));
        let want: Vec<_> = side
            .iter()
            .map(|agent| (agent.name(), "alive"))
            .chain(beyond)
            .collect();
        all_see(&side, &want);
    }
    // Both sides go on by themselves.
    let fyrds = |side: &[usize]| {
        side.iter()
            .map(|&index| all[index])
            .filter(|agent| agent.kind() == Kind::Fyrd)
            .collect::<Vec<_>>()
    };
    heard_by_all(&fyrds(&one), all[one[0]], "on-one-side");
    heard_by_all(&fyrds(&other), all[other[0]], "on-the-other");
    std::thread::sleep(Duration::from_secs(120).saturating_sub(start.elapsed()));
    network.heal();
    all_agree_again(&all);
    heard_by_all(&all, all[2], "after-all");
    before.assert_nothing_leaked(&all);
}

#[test]
#[ignore = "namespaces"]
fn cuts_in_one_direction_fail_no_member_and_a_deaf_one_comes_back() {
    let (mut network, agents) = routed_cluster(&mixed(6));
    let all: Vec<&Agent> = agents.iter().collect();
    let before = Before::of(&all);
    // Between single members, the others help.
    network.cut(&[0], &[1]);
    network.cut(&[3], &[2]);
    network.cut(&[5], &[4]);
    std::thread::sleep(LONGEST_SUSPICION);
    for agent in all.iter().filter(|agent| agent.kind() == Kind::Fyrd) {
        let failed = agent.log().matches("EventMemberFailed").count();
        assert_eq!(failed, 0, "{} saw somebody fail", agent.name());
    }
    network.heal();
    // One member hears no other, but all hear it.
    network.cut(&[0, 1, 2, 3, 5], &[4]);
    std::thread::sleep(LONGEST_SUSPICION);
    network.heal();
    all_agree_again(&all);
    heard_by_all(&all, all[4], "from-the-deaf");
    before.assert_nothing_leaked(&all);
}

#[test]
#[ignore = "tools"]
fn restart_storms_end_in_agreement() {
    let first = plan(Kind::Fyrd, "n0").start();
    let mut others: Vec<Agent> = (1..7)
        .map(|index| {
            let kind = if index % 3 == 2 { Kind::Serf } else { Kind::Fyrd };
            plan(kind, &format!("n{index}")).join(&first).start()
        })
        .collect();
    let start = [&first].into_iter().chain(&others).collect::<Vec<_>>();
    all_alive(&start);
    let before = Before::of(&[&first]);
    for round in 0..8 {
        // Each is killed right after others have started, in another order each time.
        for step in 0..others.len() {
            others[(5 * step + round) % 6].kill();
            if step % 2 == 1 {
                others[(5 * step + round) % 6].restart();
                others[(5 * (step - 1) + round) % 6].restart();
            }
        }
    }
    let all: Vec<&Agent> = [&first].into_iter().chain(&others).collect();
    all_agree_again(&all);
    heard_by_all(&all, all[1], "after-the-storm");
    before.assert_nothing_leaked(&all);
}

/// Debian's libfaketime, which shows a program another wall clock; the monotonic one stays as it is.
fn faketime() -> PathBuf {
    Tier::Tools.require();
    let folders = std::fs::read_dir("/usr/lib").expect("a folder").flatten();
    folders
        .map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"))
        .find(|library| library.exists())
        .expect("this test needs Debian's package libfaketime; tests/run installs it")
}

#[test]
#[ignore = "tools"]
fn a_clock_that_is_set_back_or_forward_fails_no_member() {
    side_by_side(&["-2h", "+2h"], |jump| clock_jump(jump));
}

/// Starts programs by the wall clock that this file describes.
fn by_clock(clock: &Path) -> Vec<String> {
    [
        "env".to_owned(),
        format!("LD_PRELOAD={}", faketime().display()),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "DONT_FAKE_MONOTONIC=1".to_owned(),
    ]
    .into()
}

/// Many hosts set their clock only after the agent has started.
#[test]
#[ignore = "tools"]
fn times_follow_a_clock_that_is_set_after_the_start() {
    let now = || chrono::Utc::now().timestamp();
    let folder = tempfile::tempdir().expect("a folder");
    let clock = folder.path().join("clock");
    std::fs::write(&clock, "+90").expect("the clock");
    let plan = |name: &str| Plan::new(Kind::Fyrd, name).launcher(&by_clock(&clock));
    let asked = plan("asked").args(["-snapshot=snapshot", FLAG]).start();
    let other = plan("other").join(&asked).start();
    all_alive(&[&asked, &other]);
    let begun = now();
    support::until("two seconds are over", || now() > begun + 2);
    std::fs::write(&clock, "+0").expect("the clock");

    let since = format!("-since={}", now());
    let wait = asked.cli(&["wait", "-name=other", &since, "-timeout=1s"]);
    assert!(wait.stdout.contains("unchanged since before -since"), "{wait:?}");
    let is_past = |what: &str, time: &str| {
        let time = chrono::DateTime::parse_from_rfc3339(time).expect("a time");
        let age = now() - time.timestamp();
        assert!((1..60).contains(&age), "{what}: {time} is {age} s ago");
    };
    let members = get(&asked, "/v1/members").json();
    for member in members["members"].as_array().expect("members") {
        is_past("since", member["since"].as_str().expect("a time"));
    }
    is_past("started", &asked.info()["fyrd"]["started"]);
    let metrics = get(&asked, "/metrics").body;
    let metric = metrics
        .lines()
        .find_map(|line| line.strip_prefix("process_start_time_seconds "));
    let started: f64 = metric.and_then(|text| text.parse().ok()).expect("a number");
    assert!((1..60).contains(&(now() - started as i64)), "{started}");
    // The agent looks after its files every ten seconds.
    eventually("the snapshot has the right time", support::TIMEOUT, || {
        let copy = tempfile::tempdir().expect("a folder");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .arg(asked.file("snapshot"))
            .arg(copy.path())
            .status();
        assert!(copied.is_ok_and(|status| status.success()));
        let path = copy.path().join("snapshot");
        let path = path.to_str().expect("text");
        let shown = Kind::Fyrd
            .run(&["snapshot", "inspect", "-format=json", path])
            .success();
        let shown: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
        let time = shown["members"][0]["since"].as_str().expect("a time");
        let time = chrono::DateTime::parse_from_rfc3339(time).expect("a time");
        // Times in the future are shown as the present.
        if time.timestamp() <= begun {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    });
}

fn clock_jump(jump: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    let clock = folder.path().join("clock");
    std::fs::write(&clock, "+0").expect("the clock");
    let faked = by_clock(&clock);
    let first = plan(Kind::Fyrd, "n0").launcher(&faked).start();
    let second = plan(Kind::Fyrd, "n1").launcher(&faked).join(&first).start();
    let third = plan(Kind::Serf, "n2").join(&first).start();
    let mut fourth = plan(Kind::Fyrd, "n3").join(&second).start();
    all_alive(&[&first, &second, &third, &fourth]);
    let hour = |agent: &Agent, line: &str| {
        let log = agent.log();
        let line = log
            .lines()
            .find(|found| found.contains(line))
            .unwrap_or_default()
            .to_owned();
        line.split(':')
            .next()
            .and_then(|start| start.rsplit(' ').next()?.parse::<i32>().ok())
    };
    std::fs::write(&clock, jump).expect("the clock");
    heard_by_all(&[&first, &second, &third, &fourth], &second, "after-the-jump");
    // A failure is noticed in its time, and a return.
    let start = Instant::now();
    fourth.kill();
    all_see(
        &[&first, &second, &third],
        &[
            ("n0", "alive"),
            ("n1", "alive"),
            ("n2", "alive"),
            ("n3", "failed"),
        ],
    );
    println!("{jump}: noticed after {:?}", start.elapsed());
    for agent in [&first, &second] {
        let (before, after) = (
            hour(agent, "EventMemberJoin: n3"),
            hour(agent, "EventMemberFailed: n3"),
        );
        let (before, after) = (before.expect("an hour"), after.expect("an hour"));
        assert!(
            (before - after + 24) % 24 >= 1,
            "the clock of {} did not jump",
            agent.name()
        );
        assert_eq!(
            agent.log().matches("EventMemberFailed").count(),
            1,
            "{}",
            agent.name()
        );
    }
    fourth.restart();
    all_agree_again(&[&first, &second, &third, &fourth]);
}

#[test]
#[ignore = "tools"]
fn loss_and_delay_end_in_agreement() {
    let ways = RoughWays::new(7);
    let start = |kind, name: &str| {
        let agent = plan(kind, name).arg("-advertise=127.0.0.2:{port}").start();
        let public: SocketAddr = (std::net::Ipv4Addr::new(127, 0, 0, 2), agent.gossip_port()).into();
        ways.add(public, agent.address().parse().expect("an address"));
        (agent, public.to_string())
    };
    let (agents, addresses): (Vec<Agent>, Vec<String>) = mixed(6)
        .into_iter()
        .enumerate()
        .map(|(index, kind)| start(kind, &format!("n{index}")))
        .unzip();
    for agent in &agents[1..] {
        agent.cli(&["join", &addresses[0]]).success();
    }
    let all: Vec<&Agent> = agents.iter().collect();
    all_alive(&all);
    let before = Before::of(&all);
    ways.set(Roughness {
        loss: 0.1,
        delay: Duration::from_millis(200),
    });
    // Events of that time arrive too.
    for round in 0..8 {
        heard_by_all(&all, all[round % all.len()], &format!("rough-{round}"));
    }
    std::thread::sleep(LONGEST_SUSPICION);
    assert!(ways.lost() > 100, "{} datagrams lost", ways.lost());
    for agent in &all {
        println!(
            "{}: {} failures seen",
            agent.name(),
            agent.log().matches("EventMemberFailed").count()
        );
    }
    ways.set(Roughness::default());
    all_agree_again(&all);
    before.assert_nothing_leaked(&all);
}
