//! With a slow disk, an RPC client's `event` succeeds only once the event is stored or sent
//! (docs/internals/storage.md#accepted-events). `info` does not wait for the disk.

use fyrd_agent::rpc::client::Client;

use crate::support::event_client::EventClient;
use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, run_in_parallel, until};

/// Delays each sync for longer than messages wait for the disk, unless the file `fast` exists at the start. Without
/// seccomp, strace stops the agent at every system call, and a burst on a busy machine lasts for many syncs.
const STRACE_WRAPPER: &str = r#"[ "$1" = agent ] && [ ! -e fast ] || exec "$0" "$@"
exec strace -D -f --seccomp-bpf -o trace -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=300ms "$0" "$@""#;

#[test]
#[ignore = "tools"]
fn events_that_have_succeeded_before_the_join_survive_a_kill() {
    let mut seed = builder("seed").start();
    seed.signal("TERM");
    seed.wait_for_exit();
    let mut sender = with_slow_disk()
        .arg(format!("-retry-join={}", seed.address()))
        .start();

    send_and_kill(&mut sender, &["v1", "v2", "v3"]);

    seed.restart();
    sender.restart();
    sender
        .cli(&["event", "-coalesce=false", "deploy", "end"])
        .success();
    until("the last event arrives", || seed.read("runs").contains("end"));
    assert_eq!(seed.lines("runs"), ["v1", "v2", "v3", "end"]);
}

#[test]
#[ignore = "tools"]
fn an_event_that_has_succeeded_after_the_join_survives_a_kill() {
    let peer = builder("peer").start();
    let mut sender = with_slow_disk().join(&peer).start();
    sender
        .cli(&["event", "-coalesce=false", "deploy", "v1"])
        .success();
    until("the first event arrives", || peer.read("runs").contains("v1"));
    // Datagrams wait only for a disk that has caught up.
    until("the event is stored", || {
        let info = sender.info();
        info["snapshot"]["event_time"] == info["serf"]["event_time"]
    });

    send_and_kill(&mut sender, &["v2"]);

    sender.restart();
    sender
        .cli(&["event", "-coalesce=false", "deploy", "end"])
        .success();
    until("the last event arrives", || peer.read("runs").contains("end"));
    assert_eq!(peer.lines("runs"), ["v1", "v2", "end"]);
}

#[test]
#[ignore = "tools"]
fn pipelined_events_share_their_flushes_and_keep_their_order() {
    let agent = with_slow_disk().start();
    let payloads: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    let before = flushes(&agent);

    let mut client = EventClient::connect(&agent);
    for payload in &payloads {
        client.send_event(payload);
    }
    for _ in &payloads {
        client.expect_success();
    }

    assert!(flushes(&agent) - before < 10);
    until("all handlers have run", || {
        agent.lines("runs").len() >= payloads.len()
    });
    assert_eq!(agent.lines("runs"), payloads);
}

#[test]
#[ignore = "tools"]
fn concurrent_clients_share_their_flushes() {
    let agent = with_slow_disk().start();
    let before = flushes(&agent);

    run_in_parallel(&["v1"; 30], |payload| {
        let mut client = EventClient::connect(&agent);
        client.send_event(payload);
        client.expect_success();
    });

    assert!(flushes(&agent) - before < 10);
}

#[test]
#[ignore = "tools"]
fn stats_answers_before_the_clock_that_it_shows_is_stored() {
    Tier::Tools.require();
    // A flush ends before the agent would give up waiting for it.
    let wrapper = STRACE_WRAPPER.replace("300ms", "30ms");
    let agent = builder("a")
        .launcher(&["sh", "-c", &wrapper].map(str::to_owned))
        .start();
    let mut client = EventClient::connect(&agent);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let address = format!("127.0.0.1:{}", agent.rpc_port());
    let mut reader = runtime.block_on(Client::connect(&address, None)).unwrap();

    let mut clocks = || {
        let stats = runtime.block_on(reader.stats()).unwrap();
        ["serf", "snapshot"].map(|group| stats[group]["event_time"].parse::<u64>().unwrap())
    };

    let mut overtakes_flush = || {
        let [before, _] = clocks();
        client.send_event("v1");
        // The requests use two connections, so `stats` can also overtake the event itself.
        let mut answers = std::iter::repeat_with(&mut clocks).take(1000);
        let first = answers.find(|[current, _]| *current > before);
        client.expect_success();
        first.is_some_and(|[current, stored]| stored < current)
    };
    // Nothing waits for a disk that has fallen behind, so one success proves nothing.
    until("`stats` overtakes three flushes in a row", || {
        (0..3).all(|_| overtakes_flush())
    });
}

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-event-handler=user:deploy=cat >>runs")
}

fn with_slow_disk() -> AgentBuilder {
    Tier::Tools.require();
    builder("sender").launcher(&["sh", "-c", STRACE_WRAPPER].map(str::to_owned))
}

fn flushes(agent: &Agent) -> u64 {
    agent.info()["snapshot"]["flushes"].parse().expect("a number")
}

/// Sends events one by one, and kills the agent right after the last answer. Its next start has a fast disk.
fn send_and_kill(agent: &mut Agent, payloads: &[&str]) {
    let mut client = EventClient::connect(agent);
    for payload in payloads {
        client.send_event(payload);
        client.expect_success();
    }
    agent.kill();
    agent.write("fast", "");
}
