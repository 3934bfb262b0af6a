//! In a typical deployment, every event that `fyrd event` accepts is handled (docs/events.md#event-delivery).

use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::event_scope::let_events_age;
use crate::support::rough::{LinkQuality, LossyProxy};
use crate::support::{
    Agent, AgentBuilder, KEY_16, KEY_32, Kind, TIMEOUT, eventually, run_in_parallel, until, wait_all_alive,
};

const DEFERRED_WARNING: &str = "waits for the agent to join";

/// The flags of a typical deployment, with a handler that records each payload.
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

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).args(flags(&[]))
}

fn cluster<const N: usize>(change: impl Fn(AgentBuilder) -> AgentBuilder) -> [Agent; N] {
    let agents: [Agent; N] = std::array::from_fn(|number| change(builder(&format!("n{number}"))).start());
    for agent in &agents[1..] {
        agent.cli(&["join", &agents[0].address()]).success();
    }
    wait_all_alive(&agents.each_ref());
    agents
}

/// Sends a deploy event, and returns the command's warnings.
fn deploy(agent: &Agent, version: &str) -> String {
    let sent = agent.cli(&["event", "-coalesce=false", "deploy", version]);
    assert_eq!(sent.code, Some(0), "{sent:?}");
    sent.stderr
}

#[track_caller]
fn wait_for_deploys(agents: &[&Agent], versions: &[&str]) {
    for agent in agents {
        eventually(&format!("{} runs {versions:?}", agent.name()), TIMEOUT, || {
            let runs = agent.lines("runs");
            (runs == versions).then_some(()).ok_or(format!("{runs:?}"))
        });
    }
}

/// Suspends `members` while `boot` runs, so that it always finishes before the join.
fn while_suspended<T>(members: &[&Agent], boot: impl FnOnce() -> T) -> T {
    members.iter().for_each(|member| member.signal("STOP"));
    let result = boot();
    members.iter().for_each(|member| member.signal("CONT"));
    result
}

fn stop(agent: &mut Agent, signal: &str) {
    agent.signal(signal);
    agent.wait_for_exit();
}

#[test]
fn all_members_handle_the_boot_event_of_each_new_host() {
    let a = builder("a").start();
    let boot = |name| {
        let new = builder(name).arg(format!("-retry-join={}", a.address())).start();
        let warning = deploy(&new, "up");
        (new, warning)
    };

    let (b, warning) = while_suspended(&[&a], || boot("b"));
    wait_for_deploys(&[&a, &b], &["up"]);
    assert!(warning.contains(DEFERRED_WARNING), "{warning}");

    let (c, _) = while_suspended(&[&a], || boot("c"));
    wait_for_deploys(&[&a, &b], &["up", "up"]);
    wait_for_deploys(&[&c], &["up"]);
    assert!(!deploy(&c, "later").contains(DEFERRED_WARNING));
}

#[test]
fn the_boot_event_of_a_restarted_host_follows_the_events_that_it_missed() {
    let [a, mut b, mut c] = cluster(|builder| builder);
    stop(&mut b, "TERM");
    stop(&mut c, "TERM");
    deploy(&a, "v2");
    deploy(&a, "v3");

    let boot = |agent: &mut Agent| {
        agent.restart();
        deploy(agent, "v4")
    };
    while_suspended(&[&a], || boot(&mut b));
    wait_for_deploys(&[&a, &b], &["v2", "v3", "v4"]);
    while_suspended(&[&a, &b], || boot(&mut c));
    wait_for_deploys(&[&a, &b, &c], &["v2", "v3", "v4", "v4"]);
}

#[test]
fn events_deferred_until_the_join_survive_an_orderly_exit() {
    run_in_parallel(&["TERM", "INT", "a failed join"], |&cause| {
        let [mut a, mut b] = cluster(|builder| builder.arg("-rejoin"));
        stop(&mut a, "TERM");
        stop(&mut b, "TERM");

        if cause == "a failed join" {
            deploy_during_a_failing_join(&b);
        } else {
            b.restart();
            assert!(deploy(&b, "v1").contains(DEFERRED_WARNING));
            stop(&mut b, cause);
        }

        a.restart();
        b.restart();
        wait_for_deploys(&[&a, &b], &["v1"]);
    });
}

/// Returns a stopped cluster in which `b` has missed `v1`, and then starts `b` alone. Its event `v2` waits.
fn cluster_with_waiting_event() -> [Agent; 2] {
    let [mut a, mut b] = cluster(|builder| builder);
    stop(&mut b, "TERM");
    deploy(&a, "v1");
    wait_for_deploys(&[&a], &["v1"]);
    stop(&mut a, "TERM");
    b.restart();
    let warning = deploy(&b, "v2");
    assert!(warning.contains(DEFERRED_WARNING), "{warning}");
    [a, b]
}

#[test]
fn an_event_that_waits_for_the_join_survives_a_kill_and_is_sent_once() {
    let [mut a, mut b] = cluster_with_waiting_event();
    b.kill();
    a.restart();
    b.restart();
    wait_for_deploys(&[&a, &b], &["v1", "v2"]);

    stop(&mut b, "TERM");
    b.restart();
    deploy(&b, "v3");
    wait_for_deploys(&[&a, &b], &["v1", "v2", "v3"]);
}

/// The events are older than the new host `c`, although they get their Lamport times after its join.
#[test]
fn an_event_reaches_the_cluster_after_a_late_join_and_runs_once_on_its_sender() {
    let [mut a, mut b] = cluster_with_waiting_event();
    wait_for_deploys(&[&b], &["v2"]);
    deploy(&b, "v3");
    wait_for_deploys(&[&b], &["v2", "v3"]);
    stop(&mut b, "TERM");

    let_events_age();
    a.restart();
    let c = builder("c").join(&a).start();
    b.restart();
    wait_for_deploys(&[&b], &["v2", "v3", "v1"]);
    deploy(&b, "v4");
    wait_for_deploys(&[&a], &["v1", "v2", "v3", "v4"]);
    wait_for_deploys(&[&b], &["v2", "v3", "v1", "v4"]);
    wait_for_deploys(&[&c], &["v4"]);
}

/// The Lamport time that the agent's next event gets.
fn event_time(agent: &Agent) -> u64 {
    agent.info()["serf"]["event_time"].parse().unwrap()
}

#[test]
fn a_host_whose_start_joins_only_itself_keeps_waiting_for_its_members() {
    let [mut a, mut b] = cluster_with_waiting_event();
    stop(&mut b, "TERM");
    let mut args = b.args().to_vec();
    args.retain(|arg| !arg.contains("join"));
    args.extend([&a, &b].map(|host| format!("-join={}", host.address())));
    b.set_args(args);
    b.restart();
    b.wait_for_log("Join completed");
    assert!(deploy(&b, "v3").contains(DEFERRED_WARNING));

    a.restart();
    wait_for_deploys(&[&a, &b], &["v1", "v2", "v3"]);
}

#[test]
fn a_survivor_that_joins_its_own_address_stops_waiting_and_reuses_no_lamport_time() {
    let [_a, mut b] = cluster_with_waiting_event();
    let first_time = event_time(&b);
    wait_for_deploys(&[&b], &["v2"]);
    stop(&mut b, "TERM");
    b.restart();
    b.cli(&["join", &b.address()]).success();

    assert!(!deploy(&b, "v3").contains(DEFERRED_WARNING));
    wait_for_deploys(&[&b], &["v2", "v3"]);
    assert_eq!(event_time(&b), first_time + 2);
}

#[test]
fn a_new_host_does_not_run_an_event_that_its_first_peer_has_handled_alone() {
    let [_a, b] = cluster_with_waiting_event();
    let first_time = event_time(&b);
    wait_for_deploys(&[&b], &["v2"]);
    let c = builder("c").join(&b).start();
    wait_all_alive(&[&b, &c]);

    deploy(&b, "v3");
    until("the new host has run v3", || c.read("runs").contains("v3"));
    assert_eq!(c.lines("runs"), ["v3"]);
    assert_eq!(event_time(&b), first_time + 2);
}

#[test]
fn a_retired_host_sends_no_waiting_event_to_its_next_cluster() {
    // A cluster that is founded after the host's last contact would count as its own, rebuilt.
    let other = builder("other").start();
    deploy(&other, "own");
    let [_a, mut b] = cluster_with_waiting_event();
    b.cli(&["leave"]).success();
    b.wait_for_exit();

    b.restart();
    b.cli(&["join", &other.address()]).success();
    deploy(&b, "new");
    until("the event arrives", || other.read("runs").contains("new"));
    assert_eq!(other.lines("runs"), ["own", "new"]);
    b.wait_for_log("(0 stored, 1 not yet sent)");
}

#[test]
fn a_host_that_has_never_had_a_peer_sends_its_waiting_event_through_another_seed() {
    let [mut seed, other] = ["seed", "other"].map(|name| builder(name).start());
    stop(&mut seed, "TERM");
    let mut b = builder("b")
        .arg(format!("-retry-join={}", seed.address()))
        .start();
    deploy(&b, "boot");
    stop(&mut b, "TERM");

    b.set_args(flags(&[&format!("-retry-join={}", other.address())]));
    b.restart();
    wait_for_deploys(&[&other, &b], &["boot"]);
}

#[test]
fn a_moved_host_that_is_killed_sends_no_waiting_event_to_its_new_cluster() {
    let [_a, mut b] = cluster_with_waiting_event();
    b.kill();
    let other = builder("other").start();
    deploy(&other, "own");
    b.set_args(flags(&[&format!("-retry-join={}", other.address())]));
    b.restart();
    wait_all_alive(&[&b, &other]);
    // The command waits for the snapshot, which then has the new member too.
    deploy(&b, "new");
    b.kill();

    b.restart();
    until("the event arrives", || other.read("runs").contains("new"));
    assert_eq!(other.lines("runs"), ["own", "new"]);
}

#[test]
fn an_event_is_refused_while_256_wait_for_the_join() {
    let [_a, b] = cluster_with_waiting_event();
    for _ in 1..256 {
        send_by_rpc(&b, "more", false);
    }
    let refused = b.cli(&["event", "deploy"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(format!("{refused:?}").contains("256 events are already waiting"));
}

#[test]
fn a_clone_sends_no_event_that_waits_in_the_snapshot_of_its_origin() {
    let [mut a, mut b] = cluster_with_waiting_event();
    b.kill();
    b.rename("clone");
    b.restart();
    b.wait_for_log("dropping user event 'deploy' in the snapshot");
    stop(&mut b, "TERM");

    a.restart();
    b.set_args(flags(&[&format!("-retry-join={}", a.address())]));
    b.restart();
    deploy(&b, "v3");
    wait_for_deploys(&[&a], &["v1", "v3"]);
}

#[test]
fn the_command_warns_if_no_snapshot_keeps_a_waiting_event() {
    let seed = builder("seed").start();
    for (snapshot, warns) in [("-snapshot=", true), ("-snapshot=snapshot", false)] {
        let warning = while_suspended(&[&seed], || {
            let seeds = format!("-retry-join={}", seed.address());
            deploy(&builder("a").args([snapshot, &seeds]).start(), "v1")
        });
        assert_eq!(warning.contains("no working snapshot"), warns, "{warning}");
    }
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
    assert!(warning.contains(DEFERRED_WARNING), "{warning}");
}

/// Hosts send one after the other, so each has seen the earlier events. A round counts only if the machine was fast
/// enough for them to be concurrent.
#[test]
fn coalescing_orders_concurrent_events_consistently_and_merges_duplicates() {
    let agents: [Agent; 3] = cluster(|builder| builder);
    for (senders, payloads, handled) in [
        ([0, 1, 2], ["c", "a", "b"], "a\nb\nc\n"),
        ([0, 1, 2], ["same"; 3], "same\n"),
        ([0, 0, 0], ["v3", "v2", "v1"], "v1\n"),
    ] {
        until("a round is fast enough", || {
            agents.iter().for_each(|agent| agent.write("runs", ""));
            let start = Instant::now();
            for (sender, payload) in senders.into_iter().zip(payloads) {
                send_by_rpc(&agents[sender], payload, true);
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

/// Sends an event by RPC, avoiding the startup time of a CLI process.
fn send_by_rpc(agent: &Agent, payload: &str, coalesce: bool) {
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

/// The first event of `a` is delayed. Its second overtakes it, and an event of `b` fills the gap in Lamport times.
#[test]
fn a_senders_events_stay_in_order_when_lamport_times_collide() {
    let proxy = LossyProxy::new(1);
    let [a, b] = ["a", "b"].map(|name| {
        let agent = builder(name).arg("-advertise=127.0.0.2:{port}").start();
        proxy.add(
            ([127, 0, 0, 2], agent.gossip_port()).into(),
            agent.address().parse().unwrap(),
        );
        agent
    });
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);

    let delay = |millis| {
        proxy.set(LinkQuality {
            loss: 0.0,
            delay: Duration::from_millis(millis),
        })
    };

    for round in 1..=3 {
        b.write("runs", "");
        delay(600);
        send_by_rpc(&a, "first", false);
        send_by_rpc(&b, "other", false);
        // Long enough for all copies of the first event to be on their way.
        std::thread::sleep(Duration::from_millis(150 * round));
        delay(0);
        send_by_rpc(&a, "second", false);
        until("all three have run", || b.lines("runs").len() == 3);
        assert_eq!(b.read("runs").replace("other\n", ""), "first\nsecond\n");
    }
}

#[test]
fn a_host_that_its_only_peer_has_forgotten_catches_up() {
    let [mut a, mut b] = cluster(|builder| {
        builder
            .with_file("agent.json", r#"{"tombstone_timeout": "1s"}"#)
            .args(["-config-file=agent.json", "-rejoin"])
    });
    deploy(&a, "v1");
    wait_for_deploys(&[&a, &b], &["v1"]);

    stop(&mut b, "INT");
    a.wait_for_log("member-reap");
    deploy(&a, "v2");
    stop(&mut a, "INT");

    a.restart();
    b.restart();
    wait_for_deploys(&[&a, &b], &["v1", "v2"]);
}

#[test]
fn a_host_restarted_twice_with_a_new_key_catches_up_and_sends_its_waiting_event() {
    let [mut a, mut b] = cluster(|builder| builder);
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
    wait_for_deploys(&[&a], &["missed", "old key"]);
    deploy(&a, "end");
    wait_for_deploys(&[&a, &b], &["missed", "old key", "end"]);
}

#[test]
fn a_moved_or_cloned_host_leaks_no_events_into_a_cluster_with_a_similar_history() {
    run_in_parallel(&["moved", "clone", "restarted clone"], |&case| {
        let [mut staging, production] = ["staging", "production"].map(|name| builder(name).start());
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

        // A leak would take two push/pulls: one to conclude that the history is shared, and one to send the events.
        for _ in 0..2 {
            production.cli(&["join", "-replay", &staging.address()]).success();
        }
        deploy(&production, "v2");
        wait_for_deploys(&[&production], &["v1", "v2"]);
    });
}
