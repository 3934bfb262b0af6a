//! `ping` between agents on this host. `tests/agent/network/ping_on_bad_networks.rs` has broken networks and Serf.

use std::io::{Read, Write};
use std::net::TcpListener;

use serde_json::Value;

use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, wait_all_alive, wait_for_statuses};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
}

/// The exit code, and the only result.
fn ping(agent: &Agent, target: &str) -> (Option<i32>, Value) {
    let run = agent.cli(&["ping", "-format=json", target]);
    let json: Value = serde_json::from_str(&run.stdout).unwrap_or_else(|_| panic!("{run:?}"));
    (run.code, json["results"][0].clone())
}

#[test]
fn ping_passes_for_a_live_member_and_reports_a_dead_one() {
    let a = builder("a").key(Some(KEY_32)).arg("-label=blue").start();
    let mut b = builder("b").key(Some(KEY_32)).arg("-label=blue").join(&a).start();
    wait_all_alive(&[&a, &b]);

    for target in ["b", &b.address()] {
        let (code, result) = ping(&a, target);
        assert_eq!(code, Some(0), "{result}");
        for (field, value) in [("name", "b"), ("path", "direct"), ("key", "ok"), ("label", "ok")] {
            assert_eq!(result[field], value, "{result}");
        }
        assert!(
            ["udp_ms", "full_udp_ms", "tcp_ms"]
                .iter()
                .all(|test| result[test].is_f64()),
            "{result}"
        );
    }
    assert!(a.cli(&["ping", "a"]).success().contains("UDP, 1400 bytes  ok, "));
    assert_eq!(
        a.cli(&["ping", "-all"]).success(),
        "Members tested: 1, with problems: 0\n"
    );

    b.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "failed")]);
    let (code, result) = ping(&a, "b");
    assert_eq!(
        (code, &result["problems"][0]["kind"]),
        (Some(3), &"no-agent".into()),
        "{result}"
    );
    assert!(
        result["problems"][0]["advice"].to_string().contains("-advertise"),
        "{result}"
    );
    let all = a.cli(&["ping", "-all"]).success();
    assert!(all.contains("\nFailed members skipped: 1 "), "{all}");
}

#[test]
fn ping_warns_if_another_agent_answers_for_a_member_that_is_gone() {
    let a = builder("a").arg("-profile=local").start();
    let mut b = builder("b").arg("-profile=local").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    assert_eq!(a.cli(&["ping", "b"]).stderr, "");

    b.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "failed")]);
    assert_eq!(a.cli(&["ping", "b"]).stderr, "");

    b.rename("stranger");
    b.restart();
    let assert_warns = |warning| {
        let run = a.cli(&["ping", "b"]);
        assert!(run.stderr.contains(warning), "{run:?}");
        assert!(!run.success().contains(warning));
    };
    assert_warns("b is listed as failed");
    a.cli(&["force-leave", "b"]).success();
    assert_warns("b is listed as left");
}

#[test]
fn ping_does_not_blame_the_network_if_another_agent_has_the_address_of_a_live_member() {
    let a = builder("a")
        .with_file("slow.toml", "base = \"lan\"\nprobe_interval = \"10m\"\n")
        .arg("-profile=slow.toml")
        .start();
    let mut b = builder("b").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    b.kill();
    b.rename("stranger");
    b.restart();

    let (code, result) = ping(&a, "b");
    assert_eq!(code, Some(3), "{result}");
    let problems = result["problems"].to_string();
    assert!(
        problems.contains("Another agent") && !problems.contains("NAT"),
        "{result}"
    );
}

#[test]
fn ping_reports_that_its_target_is_an_rpc_port() {
    let [own, other] = ["own", "other"].map(|name| builder(name).key(Some(KEY_32)).start());
    let (code, result) = ping(&own, &format!("127.0.0.1:{}", other.rpc_port()));
    assert_eq!((code, &result["label"]), (Some(3), &"none".into()), "{result}");
    let advice = result["problems"][0]["advice"].to_string();
    assert!(advice.contains("is an agent's RPC port"), "{result}");
}

#[test]
fn pinging_a_non_member_does_not_join_it() {
    let a = builder("a").start();
    let b = builder("b").start();
    for (from, to) in [(&a, &b), (&b, &a), (&a, &b)] {
        assert_eq!(ping(from, &to.address()).0, Some(0));
    }
    for agent in [&a, &b] {
        assert_eq!(agent.members().expect("members").len(), 1);
    }
}

#[test]
fn ping_diagnoses_a_mismatched_key_or_label() {
    let own = builder("own").key(Some(KEY_32)).start();
    let plain = builder("plain").start();
    let other_key = builder("key").key(Some(KEY_16)).start();
    let other_label = builder("label").key(Some(KEY_32)).arg("-label=blue").start();

    let cases = [
        (&own, &plain, "key", "the target does not"),
        (&plain, &own, "key", "this host does not"),
        (&own, &other_key, "key", "a key that this host does not have"),
        (&own, &other_label, "label", "-label"),
    ];
    std::thread::scope(|scope| {
        for (from, to, kind, advice) in cases {
            scope.spawn(move || {
                let (code, result) = ping(from, &to.address());
                assert_eq!((code, &result[kind]), (Some(3), &"mismatch".into()), "{result}");
                assert!(
                    result["problems"][0]["advice"].to_string().contains(advice),
                    "{result}"
                );
            });
        }
    });
}

#[test]
fn ping_does_not_print_the_banner_of_another_service() {
    let agent = builder("a").start();
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = server.local_addr().expect("its address").to_string();
    let serving = std::thread::spawn(move || {
        let (mut stream, _) = server.accept().expect("the ping");
        stream.write_all(b"SSH-2.0-banner\r\n").expect("written");
        stream
    });

    let run = agent.cli(&["ping", &address]);
    assert_eq!(run.code, Some(3), "{run:?}");
    assert!(!format!("{run:?}{}", agent.log()).contains("banner"), "{run:?}");
    drop(serving.join());
}

#[test]
fn the_http_error_of_a_proxy_is_not_blamed_on_encryption() {
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = proxy.local_addr().expect("its address").to_string();
    std::thread::spawn(move || {
        for mut stream in proxy.incoming().flatten() {
            // The agent may hang up at any point.
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
            let _ = stream.read_to_end(&mut Vec::new());
        }
    });
    let agent = builder("a")
        .key(Some(KEY_32))
        .arg(format!("-retry-join={address}"))
        .start();

    let (code, result) = ping(&agent, &address);
    assert_eq!(
        (code, &result["key"], &result["problems"][0]["kind"]),
        (Some(3), &"unknown".into(), &"no-agent".into()),
        "{result}"
    );

    agent.wait_for_log("the reply is not a gossip message");
    let shown = format!("{:?} {:?} {}", agent.cli(&["members"]), agent.info(), agent.log());
    assert!(!shown.contains("does not use encryption"), "{shown}");
}

#[test]
fn a_bad_target_is_an_error() {
    let agent = builder("a").start();
    for (args, error) in [
        (&["127.0.0.1:0"][..], "not a unicast address with a port"),
        (&["a:b:c"], "neither a member nor an address"),
        (&["-all", "a"], "Give one member name or address"),
        (&[], "Give one member name or address"),
    ] {
        let run = agent.cli(&[&["ping"], args].concat());
        assert!(
            run.code == Some(1) && format!("{run:?}").contains(error),
            "{args:?}: {run:?}"
        );
    }
}
