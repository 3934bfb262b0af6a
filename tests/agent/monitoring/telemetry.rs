//! Telemetry: the SIGUSR1 dump, statsd and statsite.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use crate::support::{self, Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive};

/// The format of a line in a SIGUSR1 dump.
const DUMP_LINE_PATTERN: &str = r"(?m)^\[\d{4}-\d\d-\d\d \d\d:\d\d:\d0 [+-]\d{4} \S+\]\[(?:G\] '([^']+)': -?[\d.]+|[CS]\] '([^']+)': Count: (\d+) (?:Min: [\d.]+ Mean: [\d.]+ Max: [\d.]+ Stddev: [\d.]+ )?Sum: -?[\d.]+ LastUpdated: \d{4}-\d\d-\d\d \d\d:\d\d:\d\d[\d.]* [+-]\d{4} \S+ m=\+\d+\.\d+)$";

/// Requests the metrics until the text `last` appears a second time, because the first output may be
/// incomplete.
fn dump(agent: &Agent, last: &str) -> String {
    eventually(&format!("{} counts {last}", agent.name()), TIMEOUT, || {
        agent.signal("USR1");
        let log = agent.log();
        match log.matches(last).count() {
            0 | 1 => Err(log),
            _ => Ok(log),
        }
    })
}

/// The sums of counters and samples over all intervals, each counted once. Gauges are ignored.
fn counts(dump: &str) -> BTreeMap<String, u64> {
    let pattern = regex::Regex::new(DUMP_LINE_PATTERN).unwrap();
    let lines: BTreeSet<&str> = dump.lines().filter(|line| pattern.is_match(line)).collect();
    let mut all = BTreeMap::new();
    for found in lines.into_iter().filter_map(|line| pattern.captures(line)) {
        let name = found.get(1).or(found.get(2)).expect("a name").as_str();
        let count: u64 = found.get(3).map_or(0, |count| count.as_str().parse().unwrap());
        *all.entry(name.to_string()).or_default() += count;
    }
    all
}

/// Starts the agent under test, and a Serf agent that sends it traffic.
fn pair(one: AgentBuilder) -> (Agent, Agent) {
    let one = one.start();
    let two = AgentBuilder::new(Kind::Serf, "two").join(&one).start();
    wait_all_alive(&[&one, &two]);
    (one, two)
}

/// The same scenario gives the same counts on Fyrd and Serf.
#[test]
#[ignore = "tools"]
fn usr1_prints_the_same_metrics_as_serf() {
    let run_scenario = |kind: Kind| {
        let (one, two) = pair(AgentBuilder::new(kind, "one"));
        for name in ["deploy", "a b", "deploy"] {
            two.cli(&["event", "-coalesce=false", name]).success();
        }
        two.cli(&["query", "-timeout=1s", "load"]).success();
        two.cli(&["leave"]).success();
        // The node's counts are fetched once in each interval, so they may appear in the one after the event.
        dump(&one, "'serf-agent.serf.member.left': Count: 1");
        let log = dump(&one, "'serf-agent.memberlist.msg.dead': Count: 1");
        assert!(
            log.lines()
                .any(|line| line.contains("[G] 'serf-agent.runtime.alloc_bytes': ")),
            "{log}"
        );
        counts(&log)
    };

    let (ours, theirs) = (run_scenario(Kind::Fyrd), run_scenario(Kind::Serf));
    for name in [
        "serf.events",
        "serf.events.deploy",
        "serf.events.a_b",
        "serf.queries",
        "serf.queries.load",
        "serf.member.join",
        "serf.member.left",
        "memberlist.msg.dead",
    ] {
        let name = format!("serf-agent.{name}");
        assert_eq!(
            ours.get(&name),
            theirs.get(&name),
            "{name}: ours {ours:?}, theirs {theirs:?}"
        );
        assert!(ours.contains_key(&name), "{name} in {ours:?}");
    }

    // These counts depend on chance and on the duration of each scenario.
    for name in [
        "memberlist.udp.sent",
        "memberlist.udp.received",
        "memberlist.msg.alive",
        "memberlist.tcp.accept",
        "agent.ipc.accept",
        "agent.ipc.command",
        "serf.msgs.sent",
        "serf.msgs.received",
        "serf.coordinate.adjustment-ms",
        "runtime.num_goroutines",
        "runtime.alloc_bytes",
        "runtime.sys_bytes",
    ] {
        let name = format!("serf-agent.{name}");
        assert!(theirs.contains_key(&name), "{name} is none of {theirs:?}");
        assert!(ours.contains_key(&name), "{name} is none of {ours:?}");
    }
}

#[test]
fn metrics_include_queue_depths_and_member_counts_by_state() {
    let agent = AgentBuilder::new(Kind::Fyrd, "one").start();
    let log = dump(&agent, "'serf-agent.serf.queue.Event': Count: 1 Sum: 0.000");
    for (state, count) in [("alive", 1), ("suspect", 0), ("dead", 0), ("left", 0)] {
        let gauge = format!("[G] 'serf-agent.memberlist.node.instances.{state}': {count}.000");
        assert!(log.contains(&gauge), "{gauge} is not in {log}");
    }
    for queue in ["Intent", "Query"] {
        assert!(
            counts(&log).contains_key(&format!("serf-agent.serf.queue.{queue}")),
            "{log}"
        );
    }
}

/// An agent with this configuration file.
fn configured(json: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "one")
        .with_file("c.json", json)
        .arg("-config-file=c.json")
}

/// Asserts that each line has the statsd format, and that only gauges include the host name.
fn check_lines(text: &str) {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let host = host.trim();
    let pattern = regex::Regex::new(r"^serf-agent\.[^:|\s]+:-?\d+\.\d{6}\|(c|g|ms)$").unwrap();
    for line in text.lines() {
        assert!(pattern.is_match(line), "{line:?}");
        let has_host = line.starts_with(&format!("serf-agent.{host}."));
        assert_eq!(has_host, line.ends_with("|g"), "{line}");
    }
}

#[test]
#[ignore = "tools"]
fn metrics_are_sent_to_statsd() {
    let statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    statsd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let addr = statsd.local_addr().unwrap();
    let (_one, two) = pair(configured(&format!(r#"{{"statsd_addr":"{addr}"}}"#)));

    two.cli(&["event", "a:b c|d\n@e"]).success();
    let deadline = Instant::now() + TIMEOUT;
    let mut text = String::new();
    let mut packet = [0; 2000];
    while !(text.contains("serf.events.a_b_c_d__e:1.000000|c\n") && text.contains(".runtime.alloc_bytes:")) {
        assert!(Instant::now() < deadline, "{text}");
        let len = statsd.recv(&mut packet).unwrap();
        assert!(len <= 1400);
        text.push_str(std::str::from_utf8(&packet[..len]).unwrap());
    }

    check_lines(&text);
    assert!(text.contains("serf-agent.serf.events:1.000000|c\n"), "{text}");
}

/// The statsite server starts after the agent.
#[test]
fn a_statsite_connection_is_retried_until_it_works() {
    let port = support::port::Port::reserve();
    let addr = format!("127.0.0.1:{}", port.number());
    let agent = configured(&format!(r#"{{"statsite_addr":"{addr}"}}"#)).start();
    let refused = format!("[WARN] agent: telemetry: cannot reach statsite at {addr}: ");
    agent.wait_for_log(&refused);

    let statsite = TcpListener::bind(&addr).unwrap();
    let (mut stream, _) = statsite.accept().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while !(text.contains(".runtime.num_goroutines:") && text.ends_with('\n')) {
        let len = stream.read(&mut buffer).unwrap();
        assert!(len > 0, "{text}");
        text.push_str(std::str::from_utf8(&buffer[..len]).unwrap());
    }

    check_lines(&text);
    agent.wait_for_log("is reachable again");
    assert_eq!(agent.log_count(&refused), 1);
}

#[test]
fn a_bad_metrics_address_does_not_prevent_the_start() {
    let agent = configured(r#"{"statsd_addr":"nonsense","statsite_addr":"127.0.0.1:x"}"#).start();
    for what in ["statsd at nonsense", "statsite at 127.0.0.1:x"] {
        agent.wait_for_log(&format!("[WARN] agent: telemetry: cannot reach {what}: "));
    }
}

/// How often the process's threads have blocked, which equals the number of wake-ups.
fn voluntary_context_switches(agent: &Agent) -> u64 {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", agent.pid())).unwrap();
    let status =
        |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
    let count = |status: String| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        line.and_then(|count| count.trim().parse::<u64>().ok())
            .unwrap_or(0)
    };
    tasks.map(|task| count(status(task.unwrap()))).sum()
}

#[test]
fn an_idle_lone_agent_rarely_wakes_up() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").start();
    std::thread::sleep(Duration::from_secs(3));
    let before = voluntary_context_switches(&agent);
    std::thread::sleep(Duration::from_secs(10));
    let slept = voluntary_context_switches(&agent) - before;
    assert!(slept <= 10, "{slept} times in ten seconds");
}
