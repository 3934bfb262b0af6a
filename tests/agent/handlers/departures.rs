//! What a stop does to the runs for member events and queries (docs/handlers.md#handlers-and-restarts).

use std::time::{Duration, Instant};

use crate::support::port::Port;
use crate::support::restarts::{plain, send, stop};
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until, wait_all_alive, wait_for_statuses};

/// Blocks the queue for as long as the file `hold` exists.
const SLOW_HANDLER: &str = "-event-handler=user:slow=touch hold; while [ -e hold ]; do sleep 0.05; done";
const MARK_HANDLER: &str = "-event-handler=user:mark=echo mark >>runs";
const DEPARTURE_HANDLER: &str =
    "-event-handler=member-leave,member-failed,member-reap=sed \"s/^/$SERF_EVENT /\" >>runs";

const INPUT_FOR_B: &str = "b\t127.0.0.1\tweb\tdc=north,role=web";

/// Holds member events until the agent stops.
const HOLDING_PROFILE: &str =
    "base = \"local\"\n[serf]\ncoalesce_period = \"1h\"\nquiescent_period = \"1h\"\n";

fn watcher() -> AgentBuilder {
    plain("a").args(["-profile=local", SLOW_HANDLER, MARK_HANDLER, DEPARTURE_HANDLER])
}

fn start_backend(seed: &Agent) -> Agent {
    let builder = plain("b").args(["-profile=local", "-tag=role=web", "-tag=dc=north"]);
    let backend = builder.join(seed).start();
    wait_all_alive(&[seed, &backend]);
    backend
}

fn block_queue(agent: &Agent) {
    send(agent, "slow");
    until("the slow handler runs", || agent.file("hold").exists());
}

fn release_queue(agent: &Agent) {
    std::fs::remove_file(agent.file("hold")).expect("the marker");
}

/// Takes the lines that the handlers have written, once all earlier events are handled.
fn take_runs(agent: &Agent) -> Vec<String> {
    send(agent, "mark");
    until("the queue is empty", || agent.read("runs").ends_with("mark\n"));
    let mut lines = agent.lines("runs");
    lines.pop();
    agent.write("runs", "");
    lines
}

#[test]
fn queued_runs_for_a_failure_leave_and_reap_run_once_after_any_stop() {
    run_in_parallel(&["INT", "TERM", "KILL"], |signal| {
        let mut a = watcher().start();
        let mut b = start_backend(&a);
        block_queue(&a);
        b.kill();
        a.wait_for_log("Received event: member-failed");
        a.cli(&["force-leave", "b"]).success();
        a.wait_for_log("Received event: member-leave");
        a.cli(&["force-leave", "-prune", "b"]).success();
        a.wait_for_log("Received event: member-reap");

        stop(&mut a, signal);
        release_queue(&a);
        a.restart();
        let expected = ["failed", "leave", "reap"].map(|kind| format!("member-{kind} {INPUT_FOR_B}"));
        assert_eq!(take_runs(&a), expected, "and not this host's own leave");

        stop(&mut a, "KILL");
        a.restart();
        assert_eq!(take_runs(&a), [""; 0], "nothing is repeated");
    });
}

#[test]
fn a_handled_leave_is_not_repeated_even_if_its_handler_kills_the_agent() {
    let mut a = watcher()
        .arg("-event-handler=member-leave=kill -9 $PPID; echo killed >>runs")
        .start();
    start_backend(&a).cli(&["leave"]).success();
    a.wait_for_exit();
    until("the script has ended", || a.read("runs").ends_with("killed\n"));

    a.restart();
    assert_eq!(take_runs(&a), [&format!("member-leave {INPUT_FOR_B}"), "killed"]);
}

#[test]
fn a_leave_that_is_still_being_coalesced_runs_after_the_restart_and_the_own_leave_before_the_exit() {
    run_in_parallel(
        &[("INT", "member-leave a\t127.0.0.1\t\t\n"), ("TERM", "")],
        |(signal, own)| {
            let builder = watcher().with_file("held.toml", HOLDING_PROFILE);
            let mut a = builder.arg("-profile=./held.toml").start();
            start_backend(&a).cli(&["leave"]).success();
            wait_for_statuses(&[&a], &[("a", "alive"), ("b", "left")]);

            stop(&mut a, signal);
            assert_eq!(a.read("runs"), *own);
            a.write("runs", "");
            a.restart();
            assert_eq!(take_runs(&a), [format!("member-leave {INPUT_FOR_B}")]);
        },
    );
}

#[test]
fn a_crash_during_coalescing_keeps_the_run_for_a_leave_unless_the_member_has_returned() {
    run_in_parallel(&[false, true], |&returns| {
        let builder = watcher().with_file("held.toml", HOLDING_PROFILE);
        let mut a = builder.arg("-profile=./held.toml").start();
        let mut b = start_backend(&a);
        b.cli(&["leave"]).success();
        b.wait_for_exit();
        wait_for_statuses(&[&a], &[("a", "alive"), ("b", "left")]);
        if returns {
            b.restart();
            wait_all_alive(&[&a, &b]);
        }
        // The start of this run is flushed, and with it all that precedes it.
        assert_eq!(take_runs(&a), [""; 0]);
        send(&a, "flush");

        stop(&mut a, "KILL");
        a.restart();
        let mut runs = take_runs(&a);
        if !returns {
            assert_eq!(runs.pop(), Some(format!("member-leave {INPUT_FOR_B}")));
        }
        assert_eq!(runs, [""; 0]);
    });
}

#[test]
fn a_leave_that_arrives_while_the_shutdown_waits_for_a_script_runs_after_the_restart() {
    let mut a = watcher().start();
    let mut b = start_backend(&a);
    let c = plain("c").arg("-profile=local").join(&a).start();
    wait_all_alive(&[&a, &b, &c]);
    b.kill();
    until("the failure is handled", || a.read("runs").ends_with('\n'));
    wait_for_statuses(&[&c], &[("a", "alive"), ("b", "failed"), ("c", "alive")]);
    a.write("runs", "");
    block_queue(&a);

    a.signal("INT");
    a.wait_for_log("requesting serf shutdown");
    c.cli(&["force-leave", "b"]).success();
    // Members no longer gossip to a host that has left, so this takes a push/pull.
    c.cli(&["join", &a.address()]).success();
    a.wait_for_exit();
    release_queue(&a);
    a.restart();
    assert_eq!(take_runs(&a), [format!("member-leave {INPUT_FOR_B}")]);
}

/// Makes `b` leave, and waits until the agent has queued its runs for that.
fn queue_leave(agent: &Agent, mut backend: Agent) {
    backend.cli(&["leave"]).success();
    backend.wait_for_exit();
    agent.wait_for_log("Received event: member-leave");
}

#[test]
fn a_stored_leave_does_not_wait_for_a_seed() {
    let seed = Port::reserve();
    let mut a = watcher()
        .arg(format!("-retry-join=127.0.0.1:{}", seed.number()))
        .start();
    let b = start_backend(&a);
    block_queue(&a);
    queue_leave(&a, b);
    stop(&mut a, "INT");
    release_queue(&a);

    a.restart();
    let restarted = Instant::now();
    until("the leave is handled", || a.read("runs").contains(INPUT_FOR_B));
    assert!(restarted.elapsed() < Duration::from_secs(30));
}

#[test]
fn with_independent_order_a_stored_leave_runs_before_the_members_new_join() {
    let config = r#"{"handler_order": "independent", "event_handlers": [
        "member-join=cut -f1 | grep -x b | sed 's/^/add /' >>runs",
        "member-leave,user:slow=if [ $SERF_EVENT = user ]; then touch hold; while [ -e hold ]; do sleep 0.05; done; else echo remove $(cut -f1) >>runs; fi",
        "user:mark=touch mark"
    ]}"#;
    let builder = plain("a").with_file("c.json", config);
    let mut a = builder.args(["-profile=local", "-config-file=c.json"]).start();
    let b = start_backend(&a);
    block_queue(&a);
    queue_leave(&a, b);
    stop(&mut a, "KILL");
    a.write("runs", "");

    let joins = a.log_count("Received event: member-join");
    a.restart();
    a.wait_for_log_count("Received event: member-join", joins + 1);
    let _b = start_backend(&a);
    a.wait_for_log_count("Received event: member-join", joins + 2);
    send(&a, "mark");
    until("other handlers still get user events", || a.file("mark").exists());

    release_queue(&a);
    until("both have run", || a.lines("runs").len() == 2);
    assert_eq!(a.lines("runs"), ["remove b", "add b"]);
}

#[test]
fn with_independent_order_a_slow_stored_leave_does_not_block_the_own_leave() {
    let config = r#"{"handler_order": "independent", "event_handlers": [
        "member-leave,user:slow=[ $SERF_EVENT != user ] || touch hold; while [ -e hold ]; do sleep 0.05; done",
        "member-leave=cut -f1 >>runs"
    ]}"#;
    let builder = plain("a").with_file("c.json", config);
    let mut a = builder.args(["-profile=local", "-config-file=c.json"]).start();
    let b = start_backend(&a);
    block_queue(&a);
    queue_leave(&a, b);
    stop(&mut a, "KILL");

    a.restart();
    a.cli(&["leave"]).success();
    a.wait_for_exit();
    release_queue(&a);
    assert!(a.lines("runs").contains(&"a".to_owned()), "{}", a.log());
}

#[test]
fn a_host_that_retires_runs_its_queued_leaves_before_it_exits() {
    run_in_parallel(&["command", "signal"], |&cause| {
        let config = if cause == "signal" {
            r#"{"rejoin_after_leave": false}"#
        } else {
            "{}"
        };
        let builder = watcher().with_file("c.json", config);
        let mut a = builder.arg("-config-file=c.json").start();
        let b = start_backend(&a);
        block_queue(&a);
        queue_leave(&a, b);

        match cause {
            "signal" => a.signal("INT"),
            _ => drop(a.cli(&["leave"]).success()),
        }
        a.wait_for_log("requesting serf shutdown");
        release_queue(&a);
        a.wait_for_exit();
        let leave_of_b = format!("member-leave {INPUT_FOR_B}\n");
        assert_eq!(a.read("runs"), leave_of_b + "member-leave a\t127.0.0.1\t\t\n");

        a.write("runs", "");
        a.restart();
        assert_eq!(take_runs(&a), [""; 0], "nothing is repeated");
    });
}

#[test]
fn a_queued_once_job_for_a_leave_is_not_stored() {
    let config =
        r#"{"event_handlers": [{"on": "member-leave", "once": "yes", "command": "echo job >>runs"}]}"#;
    let mut a = watcher()
        .with_file("job.json", config)
        .arg("-config-file=job.json")
        .start();
    let b = start_backend(&a);
    block_queue(&a);
    b.cli(&["leave"]).success();
    until("both runs are queued", || {
        let handlers = &a.info()["handlers"];
        handlers
            .values()
            .filter(|stats| stats.starts_with("queued=1"))
            .count()
            == 2
    });

    stop(&mut a, "TERM");
    release_queue(&a);
    a.restart();
    assert_eq!(take_runs(&a), [format!("member-leave {INPUT_FOR_B}")]);
}

/// An agent whose handler for these events appends the member list to the file `list`.
fn lister(events: &str) -> AgentBuilder {
    let members = format!("{} members -rpc-addr=127.0.0.1:{{rpc}}", Kind::Fyrd.program());
    AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("held.toml", HOLDING_PROFILE)
        .arg("-profile=./held.toml")
        .arg(format!("-event-handler={events}={members} >>list"))
}

#[test]
fn no_member_handler_starts_after_sigterm_has_closed_rpc() {
    run_in_parallel(&["-snapshot=", "-snapshot=state"], |snapshot| {
        let mut agent = lister("member-join").arg(*snapshot).start();
        stop(&mut agent, "TERM");
        assert!(!agent.file("list").exists(), "{}", agent.read("list"));
        assert_eq!(agent.log_count("could not start before the shutdown: 1"), 1);
    });
}

#[test]
fn no_query_handler_starts_after_sigterm_has_closed_rpc() {
    let handler = "-event-handler=query=cat >>runs; while [ -e hold ]; do sleep 0.05; done";
    let builder = AgentBuilder::new(Kind::Fyrd, "a").with_file("hold", "");
    let mut agent = builder.arg(handler).start();
    for payload in ["first", "second"] {
        agent.cli(&["query", "-timeout=100ms", "q", payload]).success();
    }
    until("the first one runs", || agent.read("runs") == "first\n");

    agent.signal("TERM");
    agent.wait_for_log("Shutdown without a Leave");
    release_queue(&agent);
    agent.wait_for_exit();
    assert_eq!(agent.read("runs"), "first\n");
    assert_eq!(agent.log_count("could not start before the shutdown: 1"), 1);
}

#[test]
fn the_handler_of_the_own_leave_can_list_the_members() {
    run_in_parallel(&["signal", "command", "handler"], |cause| {
        let leave = format!("{} leave -rpc-addr=127.0.0.1:{{rpc}}", Kind::Fyrd.program());
        let mut agent = lister("member-leave")
            .arg(format!("-event-handler=user:leave={leave}"))
            .start();
        match *cause {
            "signal" => agent.signal("INT"),
            "command" => drop(agent.cli(&["leave"]).success()),
            _ => send(&agent, "leave"),
        }
        assert_eq!(agent.wait_for_exit(), Some(0));
        let list = agent.read("list");
        assert!(list.starts_with("a ") && list.contains("left"), "{list}");
    });
}
