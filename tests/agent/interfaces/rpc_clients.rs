//! Many RPC clients at once: all are served, and idle ones do not lock others out.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::support::{Agent, AgentBuilder, Kind};

const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x01\x81\xa7Version\x01";
const HANDSHAKE_REPLY: &[u8] = b"\x82\xa5Error\xa0\xa3Seq\x01";
const STREAM_REQUEST: &[u8] = b"\x82\xa7Command\xa6stream\xa3Seq\x02\x81\xa4Type\xa4user";
const STREAM_REPLY: &[u8] = b"\x82\xa5Error\xa0\xa3Seq\x02";

fn connect(agent: &Agent) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", agent.rpc_port())).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

#[track_caller]
fn exchange(stream: &mut TcpStream, request: &[u8], expected: &[u8]) {
    stream.write_all(request).expect("the request is taken");
    let mut answer = vec![0; expected.len()];
    stream.read_exact(&mut answer).expect("an answer");
    assert_eq!(answer, expected, "{}", answer.escape_ascii());
}

/// This process needs a descriptor for each client, and the other tests need theirs.
fn raise_file_limit(count: u64) {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    if soft < count {
        setrlimit(Resource::RLIMIT_NOFILE, count.min(hard), hard).expect("more open files");
    }
}

#[test]
fn a_thousand_concurrent_clients_are_served_and_stay_connected() {
    raise_file_limit(4096);
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").start();
    let mut clients: Vec<TcpStream> = (0..1000).map(|_| connect(&agent)).collect();

    for client in &mut clients {
        client.write_all(HANDSHAKE).unwrap();
    }
    for client in &mut clients {
        exchange(client, b"", HANDSHAKE_REPLY);
    }
    assert!(agent.cli(&["members"]).success().contains("n1"));
    // All connections are still open.
    for client in &mut clients {
        exchange(client, STREAM_REQUEST, STREAM_REPLY);
    }
}

#[test]
fn the_client_limit_evicts_idle_clients_and_then_refuses_with_a_reason() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("c.json", r#"{"rpc_max_clients": 40, "rpc_max_subscriptions": 1}"#)
        .arg("-config-file=c.json")
        .start();
    let mut monitoring = connect(&agent);
    exchange(&mut monitoring, HANDSHAKE, HANDSHAKE_REPLY);
    let monitor = b"\x82\xa7Command\xa7monitor\xa3Seq\x01\x81\xa8LogLevel\xa3ERR";
    exchange(&mut monitoring, monitor, HANDSHAKE_REPLY);
    exchange(&mut monitoring, STREAM_REQUEST, STREAM_REPLY);
    drop(monitoring);

    // Each shakes hands at once, or it could be evicted while the agent still counts the first client.
    let mut idle: Vec<TcpStream> = Vec::new();
    while idle.len() < 40 {
        let mut client = connect(&agent);
        exchange(&mut client, HANDSHAKE, HANDSHAKE_REPLY);
        idle.push(client);
    }
    for command in ["members", "info"] {
        assert!(agent.cli(&[command]).success().contains("n1"));
    }
    agent.wait_for_log(
        "[WARN] agent.ipc: Closed the longest-idle client: the limit of 40 connections (rpc_max_clients) \
         is reached",
    );

    let mut subscribed: Vec<TcpStream> = Vec::new();
    while subscribed.len() < 40 {
        let mut client = connect(&agent);
        exchange(&mut client, HANDSHAKE, HANDSHAKE_REPLY);
        exchange(&mut client, STREAM_REQUEST, STREAM_REPLY);
        subscribed.push(client);
    }
    let refused = b"\x82\xa5Error\xd9";
    exchange(
        &mut subscribed[0],
        &STREAM_REQUEST
            .iter()
            .map(|b| if *b == 2 { 3 } else { *b })
            .collect::<Vec<u8>>(),
        refused,
    );

    let start = Instant::now();
    let output = agent.cli(&["members"]);
    assert_eq!(
        output.stdout.trim(),
        "Error connecting to Serf agent: Too many RPC clients: the limit of 40 connections (rpc_max_clients) is reached, and none is idle"
    );
    assert!(start.elapsed() < Duration::from_secs(60));
    agent.wait_for_log(
        "[WARN] agent.ipc: Refused client: the limit of 40 connections (rpc_max_clients) is reached, and \
         none is idle",
    );

    drop(subscribed);
    assert!(agent.cli(&["members"]).success().contains("n1"));
}

/// After its node has stopped, the agent keeps running to start the handlers of queued events.
#[test]
fn an_agent_that_is_shutting_down_never_lists_an_empty_cluster() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .args(["-profile=local", "-event-handler=user:e=sleep 4"])
        .start();
    for _ in 0..3 {
        agent.cli(&["event", "-coalesce=false", "e"]).success();
    }
    agent.wait_for_log_count("Received event: user-event: e", 3);

    agent.signal("TERM");
    let mut listed = agent.cli(&["members"]);
    while listed.code == Some(0) {
        assert!(listed.stdout.contains("n1"), "{listed:?}");
        listed = agent.cli(&["members"]);
    }
    assert_eq!(agent.wait_for_exit(), Some(1));
}
