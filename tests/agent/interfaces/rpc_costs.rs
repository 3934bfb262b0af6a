//! A read-only client cannot stall an agent or exhaust its memory.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use serde_json::{Value, json};

use super::raw_client::{RawClient, request};
use crate::support::process::{memory, memory_peak};
use crate::support::{Agent, AgentBuilder, Kind};

/// Twice the limit for one request, because this build is not optimised.
const CPU_TIME_MAX: Duration = Duration::from_millis(400);
const MEMORY_MAX: u64 = 30_000_000;

const WIDE_CLASS: &str = r"[ -\x{10FFFF}]";

/// An agent whose TCP clients are read-only.
fn start_agent() -> Agent {
    AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("c.json", r#"{"rpc_socket": "rpc.sock"}"#)
        .arg("-config-file=c.json")
        .start()
}

/// The CPU time of the agent's main thread.
fn cpu_time(agent: &Agent) -> Duration {
    let text = std::fs::read_to_string(format!("/proc/{}/schedstat", agent.pid())).expect("schedstat");
    Duration::from_nanos(
        text.split(' ')
            .next()
            .expect("a field")
            .parse()
            .expect("a number"),
    )
}

/// Sends a request, and returns the error in its answer.
fn call(client: &mut RawClient, command: &str, seq: u8, body: &Value) -> String {
    let bytes = [
        request(command, seq),
        rmp_serde::to_vec(body).expect("MessagePack"),
    ]
    .concat();
    // The agent may close the connection before it has read everything.
    let _ = client.socket.write_all(&bytes);
    let header: Value = rmp_serde::from_slice(&client.read_object()).expect("a header");
    header["Error"].as_str().expect("a string").to_owned()
}

#[test]
fn each_member_filter_is_answered_or_refused_within_the_limits() {
    const TOO_EXPENSIVE: &str = "The member filter is too expensive";
    let name = |pattern: String| json!({ "Name": pattern });
    let tags =
        |pattern: &str| json!({ "Tags": BTreeMap::from_iter((0..256).map(|n| (n.to_string(), pattern))) });
    let names = Vec::from_iter((0..1000).map(|n| format!(r"ip-10-1-{n}\.eu-west-1\.compute\.internal")));

    for (filter, error) in [
        (name(format!("(?i){}", WIDE_CLASS.repeat(4000))), TOO_EXPENSIVE),
        (name(format!("(?i){}", WIDE_CLASS.repeat(2))), ""),
        (name(r"\pL".repeat(20_000)), TOO_EXPENSIVE),
        (name(r"\pL".repeat(350_000)), "exceeds the limit of 65536 bytes"),
        (name(r"\s".repeat(32_000)), TOO_EXPENSIVE),
        (name(r"\s".repeat(10_000)), ""),
        (name(".".repeat(65_000)), TOO_EXPENSIVE),
        (name(format!("(?i){}", "k".repeat(65_000))), TOO_EXPENSIVE),
        (name("(a)".repeat(9000)), ""),
        (name("a|".repeat(32_000)), ""),
        (tags(r"\pL{20}"), TOO_EXPENSIVE),
        (tags(&format!("(?i){WIDE_CLASS}")), TOO_EXPENSIVE),
        (tags("web-[0-9]+"), ""),
        (name(names.join("|")), ""),
    ] {
        let agent = start_agent();
        let mut client = RawClient::connect(&agent);
        let cpu_before = cpu_time(&agent);
        let memory_before = memory(agent.pid());

        let answer = call(&mut client, "members-filtered", 2, &filter);
        let cpu = cpu_time(&agent) - cpu_before;
        let bytes = memory_peak(agent.pid()) - memory_before;
        let case = format!(
            "{:.40}: {cpu:?}, {bytes} bytes, {answer:.100}",
            filter.to_string()
        );
        println!("{case}");
        assert!(
            answer.contains(error) && answer.is_empty() == error.is_empty(),
            "{case}"
        );
        assert!(cpu < CPU_TIME_MAX && bytes < MEMORY_MAX, "{case}");
    }
}

#[test]
fn a_stream_of_expensive_filters_leaves_time_for_other_work() {
    const FILTERS: u8 = 60;
    let agent = start_agent();
    let mut reader = RawClient::connect(&agent);
    let filter = json!({ "Name": format!("(?i){}", WIDE_CLASS.repeat(2)) });
    let filter = rmp_serde::to_vec(&filter).expect("MessagePack");
    let requests = (0..FILTERS).flat_map(|n| [request("members-filtered", 2 + n), filter.clone()]);
    let before = cpu_time(&agent);

    reader.send(&requests.collect::<Vec<_>>().concat());
    RawClient::connect(&agent);
    let until_handshake = cpu_time(&agent) - before;

    for _ in 0..2 * FILTERS {
        reader.read_object();
    }
    let total = cpu_time(&agent) - before;
    assert!(
        until_handshake < total * 3 / 4,
        "{until_handshake:?} of {total:?}"
    );
}

#[test]
fn unfinished_requests_and_long_stream_filters_take_little_memory() {
    let agent = start_agent();
    let before = memory(agent.pid());

    let mut streams = RawClient::connect(&agent);
    let filters = json!({ "Type": vec!["member-reap"; 5000].join(",") });
    for seq in 2..128 {
        assert_eq!(call(&mut streams, "stream", seq, &filters), "");
    }
    let bytes = memory_peak(agent.pid()) - before;
    assert!(bytes < MEMORY_MAX / 3, "{bytes} bytes for streams");

    // Half of the clients stay below the limit for a request.
    let mut clients = Vec::new();
    for size in [65_000, 1_000_000].repeat(100) {
        let body = rmp_serde::to_vec(&json!({ "Name": "a".repeat(size) })).unwrap();
        let mut client = RawClient::connect(&agent);
        client.send(&request("members-filtered", 2));
        let _ = client.socket.write_all(&body[..size]);
        clients.push(client);
    }
    agent.cli(&["members"]).success();
    let bytes = memory_peak(agent.pid()) - before;
    assert!(bytes < MEMORY_MAX, "{bytes} bytes for unfinished requests");
}

#[test]
fn a_token_lifts_the_request_limit_of_a_read_only_client() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("c.json", r#"{"rpc_socket": "rpc.sock", "rpc_auth": "t"}"#)
        .arg("-config-file=c.json")
        .start();
    let mut client = RawClient::connect(&agent);
    assert_eq!(call(&mut client, "auth", 2, &json!({ "AuthKey": "t" })), "");
    assert_eq!(
        call(
            &mut client,
            "tags",
            3,
            &json!({ "DeleteTags": ["a".repeat(100_000)] })
        ),
        ""
    );
}

#[test]
fn a_query_whose_filter_folds_wide_classes_is_refused_at_once() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").start();
    let before = cpu_time(&agent);
    let filter = format!("-tag=role=(?i){}", "[ -\u{10FFFF}]".repeat(100));
    let refused = agent.cli(&["query", &filter, "-timeout=100ms", "load"]);
    assert!(refused.stdout.contains("too expensive"), "{refused:?}");
    assert!(cpu_time(&agent) - before < CPU_TIME_MAX);
}

/// The agent sends the answers to `stats` in batches.
#[test]
fn pipelined_stats_are_answered_in_order_even_if_the_next_request_is_incomplete() {
    let agent = start_agent();
    let mut client = RawClient::connect(&agent);
    let command = |seq: u8| if seq.is_multiple_of(9) { "members" } else { "stats" };
    let mut requests = Vec::from_iter((2..30).flat_map(|seq| request(command(seq), seq)));
    requests.extend(&request("stats", 30)[..4]);
    client.send(&requests);

    for seq in 2..30 {
        let header: Value = rmp_serde::from_slice(&client.read_object()).expect("a header");
        assert_eq!(header, json!({ "Error": "", "Seq": seq }));
        let body = client.read_object();
        if command(seq) == "stats" {
            let stats: Value = rmp_serde::from_slice(&body).expect("statistics");
            assert_eq!(stats["agent"]["name"], "n1");
        }
    }
}
