//! HTTP clients that send too much, too slowly, never read, or come by the thousand.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use crate::support::http::{FLAG, closes_within, connect, get, request, send};
use crate::support::process::{descriptors, memory};
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive};

/// Far more than the agent's connection limit.
const CLIENTS: usize = 1_000;

/// The most memory that all clients together may cost the agent.
const MAX_MEMORY_GROWTH: u64 = 32 << 20;

fn pair() -> (Agent, Agent) {
    let agent = AgentBuilder::new(Kind::Fyrd, "target").arg(FLAG).start();
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    wait_all_alive(&[&agent, &other]);
    (agent, other)
}

#[test]
fn a_thousand_idle_clients_cost_little_memory_and_leak_nothing() {
    let (mut agent, other) = pair();
    let before = memory(agent.pid());
    let open = descriptors(agent.pid());
    let clients: Vec<UnixStream> = (0..CLIENTS)
        .filter_map(|_| UnixStream::connect(agent.file("http.sock")).ok())
        .collect();
    assert!(clients.len() > CLIENTS / 2);

    // The agent closes the longest-idle connection, so an active client is always served, even on a keep-alive
    // connection.
    let mut kept = connect(&agent);
    for _ in 0..20 {
        assert_eq!(get(&agent, "/healthz").status, 200);
        kept.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .expect("a request is taken");
        let mut answer = [0; 15];
        kept.read_exact(&mut answer).expect("an answer");
        assert_eq!(&answer, b"HTTP/1.1 200 OK");
        let _ = kept.read(&mut [0; 4096]).expect("the rest of it");
    }

    let grown = memory(agent.pid()).saturating_sub(before);
    assert!(grown < MAX_MEMORY_GROWTH, "{grown} bytes");

    drop(clients);
    eventually("all descriptors are given back", TIMEOUT, || {
        let now = descriptors(agent.pid());
        if now <= open + 8 {
            Ok(())
        } else {
            Err(now.to_string())
        }
    });
    wait_all_alive(&[&agent, &other]);
    agent.assert_running();
}

#[test]
fn endless_headers_and_garbage_are_refused() {
    let (mut agent, other) = pair();
    let mut stream = connect(&agent);
    let line = format!("X-Filler: {}\r\n", "x".repeat(1_000));
    let _ = stream.write_all(b"GET /v1/self HTTP/1.1\r\nHost: localhost\r\n");
    // The agent closes the connection long before the end, and then the write fails.
    for _ in 0..1_000 {
        if stream.write_all(line.as_bytes()).is_err() {
            break;
        }
    }
    assert!(closes_within(&mut stream, TIMEOUT));

    for garbage in [
        "\0\u{1}\u{2}\r\n\r\n",
        "GET\r\n\r\n",
        "GET / HTTP/9.9\r\n\r\n",
        "\x16\x03\x01\r\n\r\n",
    ] {
        let mut stream = connect(&agent);
        let _ = stream.write_all(garbage.as_bytes());
        assert!(closes_within(&mut stream, TIMEOUT), "{garbage:?}");
    }

    let mut slow = connect(&agent);
    slow.write_all(b"GET / HT").unwrap();
    assert!(closes_within(&mut slow, TIMEOUT), "half a request");

    assert_eq!(get(&agent, "/v1/self").status, 200);
    wait_all_alive(&[&agent, &other]);
    agent.assert_running();
}

#[test]
fn clients_that_never_read_are_disconnected_and_delay_no_other() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "target")
        .with_file("config.json", r#"{"user_event_size_limit": 9000}"#)
        .args([FLAG, "-config-file=config.json"])
        .start();
    let before = memory(agent.pid());
    let open = descriptors(agent.pid());
    let mut stalled: Vec<UnixStream> = (0..32).map(|_| connect(&agent)).collect();
    for stream in &mut stalled {
        send(stream, "GET", "/v1/events", &["Host: localhost"]);
    }

    // More than the socket buffers hold.
    let payload = "x".repeat(8_000);
    for _ in 0..60 {
        agent
            .cli(&["event", "-coalesce=false", "noise", &payload])
            .success();
    }

    let events = get(&agent, "/metrics").body;
    assert!(events.contains("fyrd_user_events_total 60\n"), "{events}");
    let grown = memory(agent.pid()).saturating_sub(before);
    assert!(grown < MAX_MEMORY_GROWTH, "{grown} bytes");

    // Count descriptors instead of reading, because a client that began to read would be served again.
    eventually("all of them are let go", TIMEOUT, || {
        let now = descriptors(agent.pid());
        if now <= open + 8 {
            Ok(())
        } else {
            Err(now.to_string())
        }
    });
    drop(stalled);
    agent.assert_running();
}

#[test]
fn event_stream_clients_do_not_starve_other_http_requests() {
    let (mut agent, other) = pair();
    let stream_request = b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let clients: Vec<UnixStream> = (0..CLIENTS)
        .filter_map(|_| {
            let mut stream = UnixStream::connect(agent.file("http.sock")).ok()?;
            stream.write_all(stream_request).ok()?;
            Some(stream)
        })
        .collect();
    assert!(clients.len() > CLIENTS / 2);

    for _ in 0..20 {
        assert_eq!(get(&agent, "/healthz").status, 200);
    }
    wait_all_alive(&[&agent, &other]);
    agent.assert_running();
}

#[test]
fn an_absolute_uri_overrides_host_and_duplicate_hosts_are_refused() {
    let (agent, _other) = pair();
    for (path, hosts, status) in [
        ("/v1/self", &["Host: localhost"][..], 200),
        ("/v1/self", &[], 403),
        ("/v1/self", &["Host: evil.example"], 403),
        ("/v1/self", &["Host: localhost", "Host: evil.example"], 400),
        ("http://evil.example/v1/self", &["Host: localhost"], 403),
        ("http://localhost/v1/self", &["Host: evil.example"], 200),
    ] {
        assert_eq!(
            request(&agent, "GET", path, hosts).status,
            status,
            "{path} {hosts:?}"
        );
    }
}
