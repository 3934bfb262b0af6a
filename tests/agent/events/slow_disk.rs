//! With a slow disk, an RPC client's `event` succeeds only once the event is stored or sent
//! (docs/internals/storage.md#accepted-events).

use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};

use serde_json::{Value, json};

use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, run_in_parallel, until};

/// Delays each sync for longer than messages wait for the disk, unless the file `fast` exists at the start.
const STRACE_WRAPPER: &str = r#"[ "$1" = agent ] && [ ! -e fast ] || exec "$0" "$@"
exec strace -D -f -o trace -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=300ms "$0" "$@""#;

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

    let mut client = Client::connect(&agent);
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
        let mut client = Client::connect(&agent);
        client.send_event(payload);
        client.expect_success();
    });

    assert!(flushes(&agent) - before < 10);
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
    let mut client = Client::connect(agent);
    for payload in payloads {
        client.send_event(payload);
        client.expect_success();
    }
    agent.kill();
    agent.write("fast", "");
}

/// An RPC client that, unlike the CLI, sends no further request after an event.
struct Client {
    stream: TcpStream,
    sent_count: u64,
    answered_count: u64,
}

impl Client {
    fn connect(agent: &Agent) -> Client {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, agent.rpc_port())).expect("the RPC port");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut client = Client {
            stream,
            sent_count: 0,
            answered_count: 0,
        };
        client.send("handshake", json!({"Version": 1}));
        client.expect_success();
        client
    }

    fn send_event(&mut self, payload: &str) {
        self.send(
            "event",
            json!({"Name": "deploy", "Payload": payload, "Coalesce": false}),
        );
    }

    fn send(&mut self, command: &str, body: Value) {
        self.sent_count += 1;
        let header = json!({"Command": command, "Seq": self.sent_count});
        let request = [header, body].map(|part| rmp_serde::to_vec(&part).expect("MessagePack"));
        self.stream.write_all(&request.concat()).expect("the agent reads");
    }

    /// Reads the next answer, which must be that of the oldest request.
    #[track_caller]
    fn expect_success(&mut self) {
        self.answered_count += 1;
        let answer: Value = rmp_serde::from_read(&self.stream).expect("an answer");
        assert_eq!(answer, json!({"Error": "", "Seq": self.answered_count}));
    }
}
