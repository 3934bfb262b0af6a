//! With the plain set-up, an event that `fyrd event` has accepted is handled (docs/events.md#event-delivery).

use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::rough::{RoughWays, Roughness};
use crate::support::{
    Agent, KEY_16, KEY_32, Kind, Plan, TIMEOUT, all_alive, eventually, side_by_side, until,
};

const WAITS: &str = "waits for the agent to join";

/// The flags of the plain set-up, with a handler that notes each payload.
fn flags(more: &[&str]) -> Vec<String> {
    let key = format!("-encrypt={KEY_32}");
    let plain = [
        "-profile=wan",
        &key,
        "-snapshot=snapshot",
        "-event-handler=user:deploy=cat >>runs",
    ];
    plain.iter().chain(more).map(|&flag| flag.to_owned()).collect()
}

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).args(flags(&[]))
}

fn cluster<const N: usize>(change: impl Fn(Plan) -> Plan) -> [Agent; N] {
    let agents: [Agent; N] = std::array::from_fn(|number| change(plan(&format!("n{number}"))).start());
    for agent in &agents[1..] {
        agent.cli(&["join", &agents[0].address()]).success();
    }
    all_alive(&agents.each_ref());
    agents
}

/// Returns the warnings of the command.
fn deploy(agent: &Agent, version: &str) -> String {
    let sent = agent.cli(&["event", "-coalesce=false", "deploy", version]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    sent.stderr
}

#[track_caller]
fn all_run(agents: &[&Agent], versions: &[&str]) {
    for agent in agents {
        eventually(&format!("{} runs {versions:?}", agent.name()), TIMEOUT, || {
            let runs = agent.lines("runs");
            (runs == versions).then_some(()).ok_or(format!("{runs:?}"))
        });
    }
}

/// Keeps these members from answering meanwhile, so that a boot script always comes before the join.
fn before_the_join<T>(members: &[&Agent], boot: impl FnOnce() -> T) -> T {
    members.iter().for_each(|member| member.signal("STOP"));
    let result = boot();
    members.iter().for_each(|member| member.signal("CONT"));
    result
}

fn stop(agent: &mut Agent, signal: &str) {
    agent.signal(signal);
    agent.ended();
}

#[test]
fn all_members_handle_the_boot_event_of_each_new_host() {
    let a = plan("a").start();
    let boot = |name| {
        let new = plan(name).arg(format!("-retry-join={}", a.address())).start();
        let warning = deploy(&new, "up");
        (new, warning)
    };
    let (b, warning) = before_the_join(&[&a], || boot("b"));
    all_run(&[&a, &b], &["up"]);
    assert!(warning.contains(WAITS), "{warning}");
    let (c, _) = before_the_join(&[&a], || boot("c"));
    all_run(&[&a, &b], &["up", "up"]);
    all_run(&[&c], &["up"]);
    assert!(!deploy(&c, "later").contains(WAITS));
}

#[test]
fn the_boot_event_of_a_restarted_host_follows_the_events_that_it_missed() {
    let [a, mut b, mut c] = cluster(|plan| plan);
    stop(&mut b, "TERM");
    stop(&mut c, "TERM");
    deploy(&a, "v2");
    deploy(&a, "v3");
    let boot = |agent: &mut Agent| {
        agent.restart();
        deploy(agent, "v4")
    };
    before_the_join(&[&a], || boot(&mut b));
    all_run(&[&a, &b], &["v2", "v3", "v4"]);
    before_the_join(&[&a, &b], || boot(&mut c));
    all_run(&[&a, &b, &c], &["v2", "v3", "v4", "v4"]);
}

#[test]
fn an_orderly_exit_stores_the_events_that_wait_for_the_join() {
    side_by_side(&["TERM", "INT", "a failed join"], |&cause| {
        let [mut a, mut b] = cluster(|plan| plan.arg("-rejoin"));
        stop(&mut a, "TERM");
        stop(&mut b, "TERM");
        if cause == "a failed join" {
            deploy_during_a_failing_join(&b);
        } else {
            b.restart();
            assert!(deploy(&b, "v1").contains(WAITS));
            stop(&mut b, cause);
            b.says("Sending user event 'deploy' before this agent has joined");
        }
        a.restart();
        b.restart();
        all_run(&[&a, &b], &["v1"]);
    });
}

/// Runs a stopped agent with a `-join` to a port that is silent until the event is accepted.
fn deploy_during_a_failing_join(agent: &Agent) {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut process = Command::new(Kind::Fyrd.program())
        .args(["agent", "-node", agent.name(), "-bind", &agent.address()])
        .arg(format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port()))
        .args(flags(&[&format!("-join={}", silent.local_addr().unwrap())]))
        .current_dir(agent.file(""))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("the agent serves", || agent.members().is_ok());
    let warning = deploy(agent, "v1");
    drop(silent);
    assert_eq!(process.wait().unwrap().code(), Some(1));
    assert!(warning.contains(WAITS), "{warning}");
}

/// Hosts answer one after the other, so each has seen the earlier answers. A round counts only if the machine was fast
/// enough for them to be concurrent.
#[test]
fn coalescing_keeps_the_answers_of_all_hosts_in_one_order_and_merges_equal_ones() {
    let agents: [Agent; 3] = cluster(|plan| plan);
    for (senders, payloads, handled) in [
        ([0, 1, 2], ["c", "a", "b"], "a\nb\nc\n"),
        ([0, 1, 2], ["same"; 3], "same\n"),
        ([0, 0, 0], ["v3", "v2", "v1"], "v1\n"),
    ] {
        until("a round is fast enough", || {
            agents.iter().for_each(|agent| agent.write("runs", ""));
            let start = Instant::now();
            for (sender, payload) in senders.into_iter().zip(payloads) {
                send_quickly(&agents[sender], payload, true);
                std::thread::sleep(Duration::from_millis(40));
            }
            let is_concurrent = start.elapsed() < Duration::from_millis(450);
            until("all have coalesced", || {
                agents.iter().all(|agent| !agent.read("runs").is_empty())
            });
            deploy(&agents[senders[2]], "end");
            for agent in &agents {
                until("the round ends", || agent.read("runs").contains("end\n"));
                if is_concurrent {
                    assert_eq!(agent.read("runs"), format!("{handled}end\n"));
                }
            }
            is_concurrent
        });
    }
}

/// Sends an event by RPC, without the time that a process takes to start.
fn send_quickly(agent: &Agent, payload: &str, coalesce: bool) {
    let stream = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, agent.rpc_port())).unwrap();
    let event = serde_json::json!({"Name": "deploy", "Payload": payload, "Coalesce": coalesce});
    for (command, body) in [("handshake", serde_json::json!({"Version": 1})), ("event", event)] {
        let header = serde_json::json!({"Command": command, "Seq": 1});
        let request = [header, body].map(|part| rmp_serde::to_vec(&part).unwrap());
        std::io::Write::write_all(&mut &stream, &request.concat()).unwrap();
        let reply: serde_json::Value = rmp_serde::from_read(&stream).unwrap();
        assert_eq!(reply["Error"], "");
    }
}

/// The first event of `a` takes a slow way. Its second one overtakes it, and an event of `b` hides the gap.
#[test]
fn an_event_does_not_overtake_one_whose_lamport_time_another_sender_has_used() {
    let ways = RoughWays::new(1);
    let [a, b] = ["a", "b"].map(|name| {
        let agent = plan(name).arg("-advertise=127.0.0.2:{port}").start();
        ways.add(
            ([127, 0, 0, 2], agent.gossip_port()).into(),
            agent.address().parse().unwrap(),
        );
        agent
    });
    b.cli(&["join", &a.address()]).success();
    all_alive(&[&a, &b]);
    let delay = |millis| {
        ways.set(Roughness {
            loss: 0.0,
            delay: Duration::from_millis(millis),
        })
    };
    for round in 1..=3 {
        b.write("runs", "");
        delay(600);
        send_quickly(&a, "first", false);
        send_quickly(&b, "other", false);
        // Long enough for all copies of the first event to be on their way.
        std::thread::sleep(Duration::from_millis(150 * round));
        delay(0);
        send_quickly(&a, "second", false);
        until("all three have run", || b.lines("runs").len() == 3);
        assert_eq!(b.read("runs").replace("other\n", ""), "first\nsecond\n");
    }
}

#[test]
fn a_host_that_its_only_peer_has_forgotten_catches_up() {
    let [mut a, mut b] = cluster(|plan| {
        plan.with_file("agent.json", r#"{"tombstone_timeout": "1s"}"#)
            .args(["-config-file=agent.json", "-rejoin"])
    });
    deploy(&a, "v1");
    all_run(&[&a, &b], &["v1"]);
    stop(&mut b, "INT");
    a.says("member-reap");
    deploy(&a, "v2");
    stop(&mut a, "INT");
    a.restart();
    b.restart();
    all_run(&[&a, &b], &["v1", "v2"]);
}

#[test]
fn a_host_that_restarts_alone_with_a_new_key_gets_missed_events_and_passes_on_no_old_ones() {
    let [mut a, mut b] = cluster(|plan| plan);
    // Each host uses the first Lamport time while the other one is down.
    stop(&mut b, "TERM");
    deploy(&a, "missed");
    stop(&mut a, "TERM");
    b.restart();
    deploy(&b, "old key");
    stop(&mut b, "TERM");
    let with_key = |key: &str| {
        let flags = flags(&[]).into_iter();
        Vec::from_iter(flags.map(|flag| flag.replace(&format!("-encrypt={KEY_32}"), key)))
    };
    b.set_args(with_key(&format!("-encrypt={KEY_16}")));
    b.restart();
    stop(&mut b, "TERM");
    a.write("keyring", &format!(r#"["{KEY_16}", "{KEY_32}"]"#));
    a.set_args(with_key("-keyring-file=keyring"));
    a.restart();
    b.restart();
    until("b has caught up", || b.read("runs").contains("missed"));
    a.cli(&["join", "-replay", &b.address()]).success();
    deploy(&a, "end");
    all_run(&[&a], &["missed", "end"]);
}

#[test]
fn a_lone_host_brings_no_events_into_a_cluster_with_the_same_key_and_first_event() {
    side_by_side(&["moved", "clone", "restarted clone"], |&case| {
        let [mut staging, production] = ["staging", "production"].map(|name| plan(name).start());
        deploy(&production, "v1");
        deploy(&staging, "v1");
        deploy(&staging, "reset-db");
        stop(&mut staging, "TERM");
        if case != "moved" {
            staging.rename("clone");
        }
        staging.restart();
        if case == "restarted clone" {
            stop(&mut staging, "TERM");
            staging.restart();
        }
        if case == "moved" {
            staging.cli(&["join", &production.address()]).success();
        }
        // The first push/pull would bring the proof, and the second one the events.
        for _ in 0..2 {
            production.cli(&["join", "-replay", &staging.address()]).success();
        }
        deploy(&production, "v2");
        all_run(&[&production], &["v1", "v2"]);
    });
}
