//! Handlers of an agent that is process 1 of a container, where no script can outlive it.

use super::*;

/// An agent that is process 1, as in a container, with a slow run and two queued ones.
fn start_as_pid_1(leaves: bool) -> Agent {
    let launcher = "unshare --map-root-user --pid --kill-child --mount-proc".split(' ');
    let config = HANDLER_CONFIG.replace('}', &format!(r#", "leave_on_terminate": {leaves}}}"#));
    let launcher: Vec<String> = launcher.map(str::to_owned).collect();
    let agent = builder("a", &config).launcher(&launcher).start();
    queue_backlog(&agent);
    agent
}

/// Signals the first process of a container, and waits until it has begun its shutdown.
fn stop_container(agent: &Agent, signals: &[&str]) {
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", agent.pid()));
    let init = children.expect("the children").trim().parse().expect("one child");
    for name in signals {
        signal(init, name);
        agent.wait_for_log("requesting serf shutdown");
    }
}

#[test]
#[ignore = "namespaces"]
fn a_container_that_is_stopped_waits_for_its_running_handler_and_starts_no_other() {
    run_in_parallel(&[true, false], |&leaves| {
        let mut agent = start_as_pid_1(leaves);
        stop_container(&agent, &["TERM"]);
        // An agent outside a container would wait only 3 s.
        std::thread::sleep(Duration::from_secs(4));
        agent.assert_running();

        agent.write("go", "");
        assert_eq!(agent.wait_for_exit(), Some(i32::from(!leaves)));
        assert_eq!(agent.read("runs"), "begun slow\ndone slow\n");
        agent.wait_for_log("finished event 'deploy' (Lamport time 1)");

        agent.write("runs", "");
        agent.restart();
        assert_eq!(
            flush_and_read_run_log(&agent),
            "begun v2\ndone v2\nbegun v3\ndone v3\n"
        );
        assert_eq!(agent.log_count("when the agent stopped."), 0);
    });
}

#[test]
#[ignore = "namespaces"]
fn sighup_does_not_end_a_containers_wait_for_its_running_handler() {
    let mut agent = start_as_pid_1(false);
    stop_container(&agent, &["TERM", "HUP"]);

    agent.write("go", "");
    agent.wait_for_exit();
    assert_eq!(agent.log_count("is killed with the container"), 0);
    assert_eq!(agent.read("runs"), "begun slow\ndone slow\n");
}

#[test]
#[ignore = "namespaces"]
fn a_second_signal_or_a_leave_stops_a_container_and_kills_its_running_handler() {
    run_in_parallel(&[true, false], |&by_signal| {
        let mut agent = start_as_pid_1(true);
        if by_signal {
            stop_container(&agent, &["TERM", "TERM"]);
        } else {
            agent.cli(&["leave"]).success();
        }
        agent.wait_for_exit();
        agent.wait_for_log("is still running, and is killed with the container");
        agent.restart();
        wait_for_stats(&agent, "done=2 failed=0 ended=1");
    });
}
