//! Faults on real networks: partitions, crashes, clock jumps, packet loss and delay. After each fault, all members
//! converge, including those that run Serf, and no Fyrd agent has leaked resources.
//!
//! The tests mostly wait, so they run in parallel.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::support::http::{FLAG, get};
use crate::support::network::RoutedNetwork;
use crate::support::process::ResourceUsage;
use crate::support::rough::{LinkQuality, LossyProxy};
use crate::support::tier::Tier;
use crate::support::{
    self, Agent, AgentBuilder, Kind, eventually, run_in_parallel, wait_all_alive, wait_for_statuses,
};

/// Serf tries to reconnect to at most one failed member every 30 s.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);

/// Among six members, a false suspicion starts within a few seconds and expires within 24 s.
const LONGEST_SUSPICION: Duration = Duration::from_secs(28);

/// Descriptors come and go with probes, exchanges and commands.
const DESCRIPTOR_SLACK: usize = 8;

/// Threads of the pool for blocking work linger for some seconds.
const THREAD_SLACK: usize = 4;

/// Memory may grow by this factor, plus some slack for the queues that a fault fills.
const MEMORY_FACTOR: u64 = 2;
const MEMORY_SLACK: u64 = 8 << 20;

/// The resources of each Fyrd agent before a fault.
struct ResourceBaseline(Vec<(String, ResourceUsage)>);

impl ResourceBaseline {
    fn of(agents: &[&Agent]) -> ResourceBaseline {
        let fyrds = agents.iter().filter(|agent| agent.kind() == Kind::Fyrd);
        ResourceBaseline(
            fyrds
                .map(|agent| (agent.name().to_owned(), ResourceUsage::of(agent.pid())))
                .collect(),
        )
    }

    /// Waits until each agent's resource usage is back near its baseline.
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
                    let now = ResourceUsage::of(agent.pid());
                    let is_within_bounds = now.descriptors <= before.descriptors + DESCRIPTOR_SLACK
                        && now.threads <= before.threads + THREAD_SLACK
                        && now.memory <= MEMORY_FACTOR * before.memory + MEMORY_SLACK;
                    if is_within_bounds {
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
fn wait_for_convergence(agents: &[&Agent]) {
    // All agents share one deadline.
    let start = Instant::now();
    for agent in agents {
        let left = CONVERGENCE_TIMEOUT.saturating_sub(start.elapsed());
        eventually(&format!("{} sees all alive", agent.name()), left, || {
            let not_alive: Vec<_> = agent
                .statuses()?
                .into_iter()
                .filter(|(_, status)| status != "alive")
                .collect();
            let count = agent.statuses()?.len();
            if not_alive.is_empty() && count == agents.len() {
                Ok(())
            } else {
                Err(format!("{count}: {not_alive:?}"))
            }
        });
    }
    println!("all agree after {:?}", start.elapsed());
}

/// Sends an event from `sender`, and waits until each of `agents` has handled it.
fn assert_event_reaches_all(agents: &[&Agent], sender: &Agent, event: &str) {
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

/// An agent that records each user event in the file `heard`.
fn builder(kind: Kind, name: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name)
        .key(Some(support::KEY_32))
        .arg("-event-handler=user=echo $SERF_USER_EVENT >>heard")
}

/// The kinds of a mixed cluster: every third one is Serf.
fn mixed_kinds(count: usize) -> Vec<Kind> {
    (0..count)
        .map(|index| if index % 3 == 2 { Kind::Serf } else { Kind::Fyrd })
        .collect()
}

/// A mixed cluster, each agent on a host of its own.
fn routed_cluster(kinds: &[Kind]) -> (RoutedNetwork, Vec<Agent>) {
    let network = RoutedNetwork::new(kinds.len())
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for (index, kind) in kinds.iter().enumerate() {
        let mut builder = builder(*kind, &format!("n{index}"))
            .host(&network.address(index))
            .launcher(&network.launcher(index));
        if let Some(seed) = agents.first() {
            builder = builder.join(seed);
        }
        agents.push(builder.start());
    }

    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    (network, agents)
}

#[test]
#[ignore = "namespaces"]
fn a_two_minute_partition_heals_without_leaks() {
    let (mut network, agents) = routed_cluster(&mixed_kinds(10));
    let all: Vec<&Agent> = agents.iter().collect();
    let before = ResourceBaseline::of(&all);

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
        wait_for_statuses(&side, &want);
    }

    // Each side keeps working.
    let fyrds = |side: &[usize]| {
        side.iter()
            .map(|&index| all[index])
            .filter(|agent| agent.kind() == Kind::Fyrd)
            .collect::<Vec<_>>()
    };
    assert_event_reaches_all(&fyrds(&one), all[one[0]], "on-one-side");
    assert_event_reaches_all(&fyrds(&other), all[other[0]], "on-the-other");

    std::thread::sleep(Duration::from_secs(120).saturating_sub(start.elapsed()));
    network.heal();
    wait_for_convergence(&all);
    assert_event_reaches_all(&all, all[2], "after-all");
    before.assert_nothing_leaked(&all);
}

#[test]
#[ignore = "namespaces"]
fn one_way_link_failures_cause_no_lasting_failure() {
    let (mut network, agents) = routed_cluster(&mixed_kinds(6));
    let all: Vec<&Agent> = agents.iter().collect();
    let before = ResourceBaseline::of(&all);

    // Indirect probes bridge single broken links.
    network.cut(&[0], &[1]);
    network.cut(&[3], &[2]);
    network.cut(&[5], &[4]);
    std::thread::sleep(LONGEST_SUSPICION);
    for agent in all.iter().filter(|agent| agent.kind() == Kind::Fyrd) {
        let failed = agent.log().matches("EventMemberFailed").count();
        assert_eq!(failed, 0, "{} saw somebody fail", agent.name());
    }
    network.heal();

    // One member receives nothing, but can still send.
    network.cut(&[0, 1, 2, 3, 5], &[4]);
    std::thread::sleep(LONGEST_SUSPICION);
    network.heal();

    wait_for_convergence(&all);
    assert_event_reaches_all(&all, all[4], "from-the-deaf");
    before.assert_nothing_leaked(&all);
}

#[test]
#[ignore = "tools"]
fn the_cluster_converges_after_restart_storms() {
    let first = builder(Kind::Fyrd, "n0").start();
    let mut others: Vec<Agent> = (1..7)
        .map(|index| {
            let kind = if index % 3 == 2 { Kind::Serf } else { Kind::Fyrd };
            builder(kind, &format!("n{index}")).join(&first).start()
        })
        .collect();
    let start = [&first].into_iter().chain(&others).collect::<Vec<_>>();
    wait_all_alive(&start);
    let before = ResourceBaseline::of(&[&first]);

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
    wait_for_convergence(&all);
    assert_event_reaches_all(&all, all[1], "after-the-storm");
    before.assert_nothing_leaked(&all);
}

/// The path of Debian's libfaketime, which fakes a program's wall clock.
fn faketime_library() -> PathBuf {
    Tier::Tools.require();
    let directories = std::fs::read_dir("/usr/lib").expect("a directory").flatten();
    directories
        .map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"))
        .find(|library| library.exists())
        .expect("this test needs Debian's package libfaketime; tests/run installs it")
}

#[test]
#[ignore = "tools"]
fn a_clock_that_is_set_back_or_forward_fails_no_member() {
    run_in_parallel(&["-2h", "+2h"], |jump| check_clock_jump(jump));
}

/// A launcher that offsets the wall clock by the value in the file `clock`. The monotonic clock is unaffected.
fn faketime_launcher(clock: &Path) -> Vec<String> {
    [
        "env".to_owned(),
        format!("LD_PRELOAD={}", faketime_library().display()),
        format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "DONT_FAKE_MONOTONIC=1".to_owned(),
    ]
    .into()
}

/// Many hosts set their clock only after the agent has started.
#[test]
#[ignore = "tools"]
fn reported_timestamps_are_corrected_when_the_system_clock_is_set_after_startup() {
    let now = || jiff::Timestamp::now().as_second();
    let directory = tempfile::tempdir().expect("a directory");
    let clock = directory.path().join("clock");
    std::fs::write(&clock, "+90").expect("the clock");
    let builder = |name: &str| AgentBuilder::new(Kind::Fyrd, name).launcher(&faketime_launcher(&clock));
    let agent = builder("asked").args(["-snapshot=snapshot", FLAG]).start();
    let other = builder("other").join(&agent).start();
    wait_all_alive(&[&agent, &other]);
    let started_at = now();
    support::until("two seconds are over", || now() > started_at + 2);
    std::fs::write(&clock, "+0").expect("the clock");

    let since = format!("-since={}", now());
    let wait = agent.cli(&["wait", "-name=other", &since, "-timeout=1s"]);
    assert!(wait.stdout.contains("unchanged since before -since"), "{wait:?}");

    let is_past = |what: &str, time: &str| {
        let time = time.parse::<jiff::Timestamp>().expect("a time");
        let age = now() - time.as_second();
        assert!((1..60).contains(&age), "{what}: {time} is {age} s ago");
    };
    let members = get(&agent, "/v1/members").json();
    for member in members["members"].as_array().expect("members") {
        is_past("since", member["since"].as_str().expect("a time"));
    }
    is_past("started", &agent.info()["fyrd"]["started"]);

    let metrics = get(&agent, "/metrics").body;
    let metric = metrics
        .lines()
        .find_map(|line| line.strip_prefix("process_start_time_seconds "));
    let started: f64 = metric.and_then(|text| text.parse().ok()).expect("a number");
    assert!((1..60).contains(&(now() - started as i64)), "{started}");

    // The agent does its snapshot maintenance every ten seconds.
    eventually("the snapshot has the right time", support::TIMEOUT, || {
        let copy = tempfile::tempdir().expect("a directory");
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .arg(agent.file("snapshot"))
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
        let time = time.parse::<jiff::Timestamp>().expect("a time");
        // Times in the future are shown as the present.
        if time.as_second() <= started_at {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    });
}

fn check_clock_jump(jump: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let clock = directory.path().join("clock");
    std::fs::write(&clock, "+0").expect("the clock");
    let faked = faketime_launcher(&clock);
    let first = builder(Kind::Fyrd, "n0").launcher(&faked).start();
    let second = builder(Kind::Fyrd, "n1").launcher(&faked).join(&first).start();
    let third = builder(Kind::Serf, "n2").join(&first).start();
    let mut fourth = builder(Kind::Fyrd, "n3").join(&second).start();
    wait_all_alive(&[&first, &second, &third, &fourth]);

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
    assert_event_reaches_all(&[&first, &second, &third, &fourth], &second, "after-the-jump");

    // Failure detection and rejoining still work.
    let start = Instant::now();
    fourth.kill();
    wait_for_statuses(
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
        let before = hour(agent, "EventMemberJoin: n3");
        let after = hour(agent, "EventMemberFailed: n3");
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
    wait_for_convergence(&[&first, &second, &third, &fourth]);
}

#[test]
#[ignore = "tools"]
fn the_cluster_converges_after_packet_loss_and_delay() {
    let proxy = LossyProxy::new(7);
    let start = |kind, name: &str| {
        let agent = builder(kind, name).arg("-advertise=127.0.0.2:{port}").start();
        let public: SocketAddr = (std::net::Ipv4Addr::new(127, 0, 0, 2), agent.gossip_port()).into();
        proxy.add(public, agent.address().parse().expect("an address"));
        (agent, public.to_string())
    };
    let (agents, addresses): (Vec<Agent>, Vec<String>) = mixed_kinds(6)
        .into_iter()
        .enumerate()
        .map(|(index, kind)| start(kind, &format!("n{index}")))
        .unzip();
    for agent in &agents[1..] {
        agent.cli(&["join", &addresses[0]]).success();
    }
    let all: Vec<&Agent> = agents.iter().collect();
    wait_all_alive(&all);
    let before = ResourceBaseline::of(&all);

    proxy.set(LinkQuality {
        loss: 0.1,
        delay: Duration::from_millis(200),
    });
    // Events arrive despite the loss.
    for round in 0..8 {
        assert_event_reaches_all(&all, all[round % all.len()], &format!("rough-{round}"));
    }
    std::thread::sleep(LONGEST_SUSPICION);
    assert!(proxy.lost() > 100, "{} datagrams lost", proxy.lost());
    for agent in &all {
        println!(
            "{}: {} failures seen",
            agent.name(),
            agent.log().matches("EventMemberFailed").count()
        );
    }

    proxy.set(LinkQuality::default());
    wait_for_convergence(&all);
    before.assert_nothing_leaked(&all);
}
