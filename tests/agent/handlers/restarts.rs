//! Running scripts and queued user events survive a restart of the agent (docs/handlers.md#handlers-and-restarts).

mod containers;

use std::process::Command;
use std::time::Duration;

use fyrd_agent::rpc::client::Client;
use fyrd_agent::rpc::types::EventRequest;

use crate::support::port::Port;
use crate::support::{
    Agent, AgentBuilder, KEY_16, KEY_32, Kind, run_in_parallel, signal, until, wait_all_alive,
};

/// A handler that records its start and end. The run for the payload `slow` lasts until the file `go` exists.
const DEPLOY_SCRIPT: &str = r#"#!/bin/sh
read -r version
echo $$ >"$version.pid"
echo "begun $version" >>runs
while [ "$version" = slow ] && [ ! -e go ] && [ -e runs ]; do sleep 0.05; done
echo "done $version" >>runs
"#;

const HANDLER_CONFIG: &str = r#"{"event_handlers": ["user:deploy=./deploy s3cret"]}"#;

fn builder(name: &str, config: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("deploy", DEPLOY_SCRIPT)
        .with_file("agent.json", config)
        .args([
            "-profile=local",
            "-snapshot=snapshot",
            "-rejoin",
            "-config-file=agent.json",
        ])
}

fn deploy(agent: &Agent, version: &str) {
    agent
        .cli(&["event", "-coalesce=false", "deploy", version])
        .success();
}

fn with_backlog(config: &str) -> Agent {
    let agent = builder("a", config).start();
    queue_backlog(&agent);
    agent
}

/// Starts a slow run, and queues `v2` and `v3` behind it.
fn queue_backlog(agent: &Agent) {
    deploy(agent, "slow");
    until("the first run starts", || agent.read("runs") == "begun slow\n");
    deploy(agent, "v2");
    deploy(agent, "v3");
    wait_until_stored(agent, "v3");
}

/// Waits until the snapshot has a queued run with this payload, assigned to a handler.
fn wait_until_stored(agent: &Agent, payload: &str) {
    until("the run is on the disk", || {
        let log = std::fs::read(agent.file("snapshot/essence-1")).expect("the snapshot's log");
        let log = String::from_utf8_lossy(&log);
        assert!(!log.contains("s3cret"), "the snapshot holds a command line");
        let mut runs = log.split("handler").skip(1);
        runs.any(|run| {
            run.contains("label") && run.split("Fyrd").next().is_some_and(|run| run.contains(payload))
        })
    });
}

/// Sends a marker event, and returns the log of all runs before it.
fn flush_and_read_run_log(agent: &Agent) -> String {
    deploy(agent, "last");
    until("the last run ends", || {
        agent.read("runs").ends_with("done last\n")
    });
    agent.read("runs").replace("begun last\ndone last\n", "")
}

#[test]
fn queued_runs_resume_once_and_in_order_after_any_signal() {
    run_in_parallel(&["INT", "TERM", "KILL"], |signal| {
        let mut agent = with_backlog(HANDLER_CONFIG);
        agent.signal(signal);
        agent.wait_for_exit();
        agent.restart();

        agent.wait_for_log("Handler 'user:deploy=deploy' was running for event 'deploy' (Lamport time 1)");
        let stats = || agent.info()["handlers"]["user:deploy=./deploy s3cret"].clone();
        agent.wait_for_log("is still running as process");
        until("both runs wait", || stats().starts_with("queued=2 running=1"));

        agent.write("go", "");
        assert_eq!(
            flush_and_read_run_log(&agent),
            "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
        );
        assert!(stats().contains("failed=0 ended=0"), "{}", stats());

        agent.signal("INT");
        agent.wait_for_exit();
        agent.write("runs", "");
        agent.restart();
        assert_eq!(flush_and_read_run_log(&agent), "", "nothing is repeated");
    });
}

#[test]
fn an_export_for_serf_warns_with_the_number_of_queued_runs() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    let snapshot = agent.file("snapshot");
    let export = || Kind::Fyrd.run(&["snapshot", "export", snapshot.to_str().expect("a path")]);
    agent.kill();

    // The run that has started is not counted.
    let output = export();
    let warning = "Warning: skipping 2 queued handler runs,";
    assert!(output.stderr.starts_with(warning), "{output:?}");
    assert!(!output.success().contains("Warning"));

    agent.write("go", "");
    agent.restart();
    flush_and_read_run_log(&agent);
    agent.signal("INT");
    agent.wait_for_exit();
    let output = export();
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
}

#[test]
fn a_surviving_script_is_killed_at_its_timeout() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    agent.kill();
    agent.write(
        "agent.json",
        &HANDLER_CONFIG.replace('}', r#", "handler_timeout": "2s"}"#),
    );
    agent.restart();
    assert_eq!(
        flush_and_read_run_log(&agent),
        "begun slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
    agent.wait_for_log("a handler of the last agent, timed out after 2s");
    wait_for_stats(&agent, "ended=1");
    assert!(!is_running(&agent.read("slow.pid")));
}

#[test]
fn a_surviving_script_that_exits_before_the_restart_is_not_a_failure() {
    let mut agent = builder("a", HANDLER_CONFIG).start();
    stop_with_backlog(&mut agent);
    agent.restart();
    agent.wait_for_log("It may not have finished");
    wait_for_stats(&agent, "done=2 failed=0 ended=0");
}

#[test]
fn a_hung_surviving_script_counts_as_running_and_the_suggested_command_kills_it() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    agent.kill();
    agent.restart();
    wait_for_stats(&agent, "queued=2 running=1");
    agent.wait_for_log("', and set handler_timeout");

    let log = agent.log();
    let kill_command = log
        .split("end it with '")
        .nth(1)
        .and_then(|rest| rest.split('\'').next());
    let killed = Command::new("sh")
        .args(["-c", kill_command.expect("a command")])
        .status();
    assert!(killed.expect("a shell").success());

    assert_eq!(
        flush_and_read_run_log(&agent),
        "begun slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
    wait_for_stats(&agent, "queued=0 running=0");
    agent.wait_for_log("(Lamport time 1) when the agent stopped, and has now exited");
}

#[test]
fn a_surviving_query_handler_delays_nothing_and_is_ended_at_its_timeout() {
    let config = r#"{"event_handlers": ["user:deploy=./deploy", {"on": "query", "command": "./deploy", "timeout": "1h"}]}"#;
    run_in_parallel(&["TERM", "KILL"], |signal| {
        let mut agent = builder("a", config).start();
        agent.cli(&["query", "-timeout=100ms", "q", "slow"]).success();
        until("the script runs", || agent.read("runs") == "begun slow\n");
        flush(&agent);

        agent.signal(signal);
        agent.wait_for_exit();
        agent.restart();
        assert_eq!(flush_and_read_run_log(&agent), "begun slow\n");

        agent.cli(&["query", "-timeout=100ms", "q", "quick"]).success();
        until("the next query runs", || {
            agent.read("runs").ends_with("done quick\n")
        });
        assert!(is_running(&agent.read("slow.pid")));

        agent.kill();
        agent.write("agent.json", &config.replace("1h", "1s"));
        agent.restart();
        until("the script is ended", || !is_running(&agent.read("slow.pid")));
    });
}

#[test]
fn a_surviving_script_can_use_the_new_agents_socket_but_not_its_tcp_port() {
    let tags = format!("{} tags -set=by=survivor -rpc-addr", Kind::Fyrd.program());
    let mut agent = builder("a", r#"{"rpc_socket": "rpc.sock"}"#)
        .arg(format!(
            "-event-handler=user=./deploy; {tags}=127.0.0.1:{{rpc}} >tcp; {tags}=unix:rpc.sock >socket"
        ))
        .start();
    let socket = format!("-rpc-addr=unix:{}", agent.file("rpc.sock").display());
    Kind::Fyrd
        .run(&["event", &socket, "-coalesce=false", "deploy", "slow"])
        .success();
    until("the script runs", || agent.read("runs") == "begun slow\n");

    agent.signal("TERM");
    agent.wait_for_exit();
    agent.restart();
    agent.write("go", "");

    until("both commands have run", || agent.read("socket").ends_with('\n'));
    assert_eq!(agent.read("socket"), "Successfully updated agent tags\n");
    assert!(agent.read("tcp").contains("Invalid authentication token"));
}

#[test]
fn an_event_held_for_coalescing_survives_a_kill() {
    let once = r#"{"event_handlers": [{"command": "./deploy", "on": "user:deploy", "once": "yes"}]}"#;
    run_in_parallel(&[HANDLER_CONFIG, once], |config| {
        let profile =
            "base = \"local\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";
        let builder = builder("a", config).with_file("held.toml", profile);
        let mut agent = builder.arg("-profile=./held.toml").start();

        for version in ["v1", "v2"] {
            agent.cli(&["event", "deploy", version]).success();
            wait_until_stored(&agent, version);
        }
        // This write follows the removal of the superseded run.
        agent.cli(&["event", "deploy", "v3"]).success();
        wait_until_stored(&agent, "v3");

        agent.kill();
        assert_eq!(agent.read("runs"), "");
        agent.restart();
        assert_eq!(flush_and_read_run_log(&agent), "begun v3\ndone v3\n");
    });
}

#[test]
fn a_job_runs_once_if_its_owner_leaves_or_returns_during_coalescing() {
    let once = r#"{"event_handlers": [{"command": "./deploy", "on": "user:deploy", "once": "yes"}]}"#;
    let holding = |name| {
        let profile =
            "base = \"local\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";
        builder(name, once)
            .with_file("held.toml", profile)
            .arg("-profile=./held.toml")
    };
    let a = holding("a").start();
    let b = holding("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    let is_a = a.cli(&["owner", "./deploy"]).success() == "a\n";
    let (mut owner, other) = if is_a { (a, b) } else { (b, a) };

    // An event that is not coalesced releases the held ones.
    let release = || {
        other.cli(&["event", "-coalesce=false", "release"]).success();
    };
    let leave = |owner: &mut Agent| {
        owner.signal("INT");
        owner.wait_for_exit();
        until("the owner has left", || {
            other.cli(&["owner", "-self", "./deploy"]).code == Some(0)
        });
    };

    other.cli(&["event", "deploy", "stored"]).success();
    wait_until_stored(&owner, "stored");
    leave(&mut owner);
    release();

    other.cli(&["event", "deploy", "missed"]).success();
    owner.restart();
    wait_all_alive(&[&owner, &other]);
    release();
    until("the next owner has run a job", || {
        other.read("runs").contains("done")
    });
    assert_eq!(other.read("runs"), "begun missed\ndone missed\n");
    assert_eq!(flush_and_read_run_log(&owner), "begun stored\ndone stored\n");
}

#[test]
fn an_event_that_is_not_coalesced_does_not_overtake_a_held_one() {
    let agent = builder("a", HANDLER_CONFIG).start();
    agent.cli(&["event", "deploy", "v1"]).success();
    assert_eq!(flush_and_read_run_log(&agent), "begun v1\ndone v1\n");
}

#[test]
fn a_backlog_from_a_rejoin_survives_the_next_restart() {
    let sender = builder("sender", "{}").start();
    let mut agent = builder("a", HANDLER_CONFIG).join(&sender).start();
    wait_all_alive(&[&sender, &agent]);

    agent.signal("INT");
    agent.wait_for_exit();
    ["slow", "v2", "v3"]
        .iter()
        .for_each(|version| deploy(&sender, version));
    agent.restart();
    until("the first run starts", || agent.read("runs") == "begun slow\n");

    agent.signal("INT");
    agent.wait_for_exit();
    agent.restart();
    agent.write("go", "");
    assert_eq!(
        flush_and_read_run_log(&agent),
        "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
}

#[test]
fn runs_of_a_removed_handler_are_dropped_and_a_new_handler_gets_none() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    agent.kill();
    agent.write("go", "");
    agent.write("agent.json", &HANDLER_CONFIG.replace("s3cret", "other"));
    agent.restart();
    agent.wait_for_log(
        "Dropping queued runs of handler 'user:deploy=deploy', which is no longer configured: 2",
    );
    assert_eq!(flush_and_read_run_log(&agent), "begun slow\ndone slow\n");
}

#[test]
fn queued_runs_survive_a_start_without_handlers_whose_join_fails() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    agent.kill();
    agent.write("go", "");

    let nobody = Port::reserve();
    let seed = format!("127.0.0.1:{}", nobody.number());
    agent.write("agent.json", &format!(r#"{{"start_join": ["{seed}"]}}"#));
    agent.try_restart().expect_err("the join fails");

    agent.write("agent.json", HANDLER_CONFIG);
    agent.restart();
    let runs = flush_and_read_run_log(&agent);
    assert!(runs.ends_with("begun v2\ndone v2\nbegun v3\ndone v3\n"), "{runs}");
}

#[test]
fn queued_runs_survive_a_lost_store_but_are_dropped_by_a_clone() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    agent.kill();
    agent.write("go", "");

    let copy = tempfile::tempdir().expect("a directory");
    let path = copy.path().join("snapshot");
    let copied = Command::new("cp")
        .arg("-a")
        .arg(agent.file("snapshot"))
        .arg(&path)
        .status();
    assert!(copied.expect("cp runs").success());
    let clone = builder("clone", HANDLER_CONFIG)
        .arg(format!("-snapshot={}", path.display()))
        .start();
    clone.wait_for_log("that belong to another node: 3");
    assert_eq!(flush_and_read_run_log(&clone), "");

    std::fs::remove_dir_all(agent.file("snapshot/gen-000001")).expect("a store");
    agent.restart();
    assert_eq!(
        flush_and_read_run_log(&agent),
        "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
}

#[test]
fn waiting_runs_are_written_again_when_the_snapshot_recovers() {
    let mut agent = with_backlog(HANDLER_CONFIG);
    std::fs::remove_file(agent.file("snapshot/essence-1")).expect("a log");
    deploy(&agent, "v4");
    agent.wait_for_log("snapshot: recording again");
    wait_until_stored(&agent, "v4");

    agent.kill();
    agent.write("go", "");
    agent.restart();
    let begun = flush_and_read_run_log(&agent)
        .lines()
        .filter_map(|line| line.strip_prefix("begun "))
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(begun, "slow v2 v3 v4");
}

fn is_running(pid: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).is_ok_and(|stat| !stat.contains(") Z "))
}

fn queue_stats(agent: &Agent) -> String {
    let stats = agent.info()["handlers"]["user:deploy=./deploy s3cret"].clone();
    stats.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Waits until all earlier changes to the run queue are on disk.
fn flush(agent: &Agent) {
    agent.cli(&["event", "flush", "flush-marker"]).success();
    until("the event is on the disk", || {
        let log = std::fs::read(agent.file("snapshot/essence-1")).expect("the snapshot's log");
        String::from_utf8_lossy(&log).contains("flush-marker")
    });
}

#[test]
fn a_surviving_script_can_write_unlimited_output() {
    const CHATTY: &str = "#!/bin/sh -e
echo begun >runs
until [ -e go ] || [ ! -e runs ]; do sleep 0.05; done
echo first; echo second >&2; echo wrote >>runs
head -c 20000000 /dev/zero
echo done >>runs
";
    let cases = [
        ("INT", ""),
        ("TERM", ""),
        ("INT", "snapshot"),
        ("KILL", "snapshot"),
    ];

    run_in_parallel(&cases, |(signal, snapshot)| {
        let builder = builder("a", HANDLER_CONFIG).with_file("deploy", CHATTY);
        let mut agent = builder.arg(format!("-snapshot={snapshot}")).start();
        deploy(&agent, "v1");
        until("the script runs", || agent.read("runs") == "begun\n");
        if *signal == "KILL" {
            flush(&agent);
        }

        agent.signal(signal);
        agent.wait_for_exit();
        agent.write("go", "");
        until("the script writes", || agent.read("runs").contains("wrote"));
        if *signal == "KILL" {
            agent.restart();
        }
        until("the script ends", || agent.read("runs").ends_with("done\n"));
    });
}

#[test]
fn a_restarted_agent_waits_for_a_member_event_handler_that_is_still_running() {
    let config = r#"{"event_handlers": ["member-join=echo slow | ./deploy"]}"#;
    run_in_parallel(&["INT", "TERM", "KILL"], |signal| {
        let mut agent = builder("a", config).start();
        until("the script runs", || agent.read("runs") == "begun slow\n");
        flush(&agent);

        agent.signal(signal);
        agent.wait_for_exit();
        agent.restart();
        agent
            .wait_for_log("was running for event 'member-join' when the agent stopped, and is still running");
        until("the new join waits", || {
            agent.info()["handlers"]["member-join=echo slow | ./deploy"].starts_with("queued=1 running=1")
        });

        agent.write("go", "");
        until("both have run", || {
            agent.read("runs") == "begun slow\ndone slow\n".repeat(2)
        });
    });
}

/// Stops the agent with the runs `v2` and `v3` queued in its snapshot.
fn stop_with_backlog(agent: &mut Agent) {
    queue_backlog(agent);
    agent.signal("TERM");
    agent.wait_for_exit();
    agent.write("go", "");
    until("the first run ends", || !is_running(&agent.read("slow.pid")));
    agent.write("runs", "");
}

/// Restarts a stopped agent that is expected to exit by itself. Returns its exit code.
fn run_until_exit(agent: &Agent, seed: &Agent) -> Option<i32> {
    let bind = agent.address();
    let rpc = agent.rpc_port();
    let seed = seed.address();
    let line = format!(
        "agent -node=a -bind={bind} -rpc-addr=127.0.0.1:{rpc} -join={seed} -profile=local -snapshot=snapshot \
         -config-file=agent.json"
    );
    let launcher = ["env".to_owned(), format!("--chdir={}", agent.file("").display())];
    Kind::Fyrd
        .run_with(&line.split(' ').collect::<Vec<_>>(), &launcher, &[])
        .code
}

#[test]
fn a_failed_start_keeps_queued_runs() {
    let mut seed = builder("seed", "{}").start();
    let mut agent = builder("a", HANDLER_CONFIG).join(&seed).start();
    wait_all_alive(&[&seed, &agent]);
    stop_with_backlog(&mut agent);
    seed.kill();

    for _ in 0..3 {
        assert_eq!(run_until_exit(&agent, &seed), Some(1));
    }
    assert_eq!(agent.read("runs"), "");

    seed.restart();
    agent.restart();
    assert_eq!(
        flush_and_read_run_log(&agent),
        "begun v2\ndone v2\nbegun v3\ndone v3\n"
    );
}

#[test]
fn queued_handler_runs_wait_until_the_agent_has_rejoined_and_the_host_has_booted() {
    run_in_parallel(&[false, true], |boots| {
        let run = tempfile::tempdir().expect("a directory");
        let mut peer = builder("peer", "{}").start();
        let launcher = [
            "env".to_owned(),
            format!("RUNTIME_DIRECTORY={}", run.path().display()),
        ];
        let mut agent = builder("a", HANDLER_CONFIG).launcher(&launcher).start();
        agent.cli(&["join", &peer.address()]).success();
        wait_all_alive(&[&peer, &agent]);
        stop_with_backlog(&mut agent);

        let marker = run.path().join("booting");
        if *boots {
            std::fs::create_dir(&marker).expect("the marker");
        } else {
            peer.kill();
        }
        agent.restart();
        if *boots {
            wait_all_alive(&[&peer, &agent]);
        }

        deploy(&agent, "v4");
        // Without its peer, the agent has not sent the new event yet.
        let waiting = format!("queued={} running=0", if *boots { 3 } else { 2 });
        until("all runs wait", || queue_stats(&agent) == waiting);
        assert_eq!(agent.read("runs"), "");

        if *boots {
            std::fs::remove_dir(&marker).expect("the marker");
        } else {
            peer.restart();
        }
        assert_eq!(
            flush_and_read_run_log(&agent),
            "begun v2\ndone v2\nbegun v3\ndone v3\nbegun v4\ndone v4\n"
        );
    });
}

#[test]
fn a_handler_that_kills_its_agent_runs_at_most_twice() {
    let config = r#"{"event_handlers": ["user:reboot=kill -9 $PPID; echo >>boots", "user:deploy=./deploy; kill $PPID"]}"#;
    let sender = builder("sender", "{}").start();
    let mut agent = builder("a", config).join(&sender).start();
    wait_all_alive(&[&sender, &agent]);

    sender.cli(&["event", "-coalesce=false", "reboot"]).success();
    agent.wait_for_exit();
    deploy(&sender, "v1");
    until("the agent gets past the event", || {
        run_until_exit(&agent, &sender);
        agent.read("runs").ends_with("done v1\n")
    });
    let boots = agent.read("boots").len();
    assert!((1..=2).contains(&boots), "{boots}");
}

/// The first start learns of the members and the event together, so a lost flush leaves the snapshot without either.
#[test]
fn a_replayed_event_whose_handler_kills_the_agent_runs_once() {
    let config = r#"{"replay_on_join": true,
        "event_handlers": ["user:reboot=kill -9 $PPID; echo >>boots", "user:deploy=./deploy; kill $PPID"]}"#;
    let sender = builder("sender", "{}").start();
    sender.cli(&["event", "-coalesce=false", "reboot"]).success();
    deploy(&sender, "v1");
    let mut agent = builder("a", config).start();
    agent.kill();

    until("the agent gets past the event", || {
        run_until_exit(&agent, &sender);
        agent.read("runs").ends_with("done v1\n")
    });
    assert_eq!(agent.read("boots"), "\n");
}

#[test]
fn a_reload_lets_no_two_scripts_of_a_handler_overlap() {
    let config = |order: &str, timeout: &str| {
        let handler = serde_json::json!({"command": "./deploy", "on": "user:deploy", "timeout": timeout});
        serde_json::json!({"handler_order": order, "event_handlers": [handler]}).to_string()
    };

    run_in_parallel(&["independent", "sequential"], |order| {
        let agent = builder("a", &config("independent", "5m")).start();
        deploy(&agent, "slow");
        until("the first run starts", || agent.read("runs") == "begun slow\n");
        deploy(&agent, "v2");

        agent.write("agent.json", &config(order, "6m"));
        agent.signal("HUP");
        let stats = || {
            agent.info()["handlers"]
                .values()
                .next()
                .cloned()
                .unwrap_or_default()
        };
        until("the handler is new", || stats().starts_with("queued=0 running=0"));

        deploy(&agent, "v3");
        until("the event has arrived", || {
            stats().starts_with("queued=1 running=0") || agent.read("runs").contains("v3")
        });
        agent.write("go", "");
        assert_eq!(
            flush_and_read_run_log(&agent),
            "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
        );
    });
}

/// The host names are the same in both clusters, so only the key in the snapshot tells them apart.
#[test]
fn a_host_that_gets_another_clusters_key_brings_none_of_its_events() {
    let config = |key: &str| HANDLER_CONFIG.replace('}', &format!(r#", "encrypt_key": "{key}"}}"#));
    let staging = builder("web1", &config(KEY_16)).start();
    let mut moved = builder("web2", &config(KEY_16)).start();
    moved.cli(&["join", &staging.address()]).success();
    deploy(&staging, "reset-db");
    until("staging runs the event", || {
        moved.read("runs").ends_with("done reset-db\n")
    });
    moved.signal("INT");
    moved.wait_for_exit();

    // With this flag, the agent takes any event that it is offered.
    let production = builder("web1", &config(KEY_32)).arg("-replay").start();
    moved.write("agent.json", &config(KEY_32));
    moved.restart();

    for _ in 0..2 {
        moved.cli(&["join", &production.address()]).success();
    }
    wait_all_alive(&[&production, &moved]);
    assert_eq!(flush_and_read_run_log(&production), "");
}

#[test]
fn a_host_that_rejoins_after_a_permanent_leave_spreads_its_events() {
    let mut behind = builder("behind", HANDLER_CONFIG).start();
    let mut leaver = builder("leaver", "{}").arg("-rejoin=false").start();
    leaver.cli(&["join", &behind.address()]).success();
    wait_all_alive(&[&behind, &leaver]);

    behind.signal("TERM");
    behind.wait_for_exit();
    deploy(&leaver, "v1");
    leaver.signal("INT");
    leaver.wait_for_exit();
    leaver.restart();
    leaver.wait_for_log("Not rejoining the cluster");

    behind.restart();
    leaver.cli(&["join", &behind.address()]).success();
    until("the event has run", || {
        behind.read("runs") == "begun v1\ndone v1\n"
    });
}

/// Sends the event `cron` with each payload, faster than commands could.
fn flood(agent: &Agent, payloads: impl Iterator<Item = String>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let address = format!("127.0.0.1:{}", agent.rpc_port());
        let mut client = Client::connect(&address, None).await.expect("the agent");
        for payload in payloads {
            let name = "cron".to_owned();
            let payload = payload.into_bytes();
            let coalesce = false;
            client
                .event(EventRequest {
                    coalesce,
                    name,
                    payload,
                })
                .await
                .expect("an accepted event");
        }
    });
}

/// Waits until the statistics of the only handler contain this text.
fn wait_for_stats(agent: &Agent, text: &str) {
    until(text, || {
        agent.info()["handlers"]
            .values()
            .any(|stats| stats.contains(text))
    });
}

#[test]
fn a_host_that_catches_up_handles_every_event_even_across_a_restart() {
    const EVENTS: usize = 1100;
    let plain = |name, config| builder(name, config).arg("-profile=wan").key(Some(KEY_32));
    let sender = plain("sender", "{}").start();
    let config = r#"{"event_handlers": ["user=. ./deploy"]}"#;
    let mut agent = plain("a", config).join(&sender).start();
    wait_all_alive(&[&sender, &agent]);

    agent.signal("TERM");
    agent.wait_for_exit();
    let payloads = || std::iter::once("slow".to_owned()).chain((0..EVENTS).map(|number| number.to_string()));
    flood(&sender, payloads());
    agent.restart();
    wait_for_stats(&agent, &format!("queued={EVENTS} running=1"));

    agent.signal("TERM");
    agent.wait_for_exit();
    agent.restart();
    agent.write("go", "");

    // Each run waits for a flush, so on a busy disk all of them together can miss one deadline.
    for done in (0..EVENTS).step_by(100) {
        until("the runs go on", || agent.lines("runs").len() > 2 * done);
    }
    let expected = payloads().map(|payload| format!("begun {payload}\ndone {payload}\n"));
    assert_eq!(
        flush_and_read_run_log(&agent),
        expected.collect::<Vec<_>>().concat()
    );
}

#[test]
fn a_full_queue_survives_a_restart_and_dropped_events_are_logged() {
    let config = r#"{"event_handlers": ["user=./deploy"], "user_event_size_limit": 9000}"#;
    let mut agent = builder("a", config).start();
    deploy(&agent, "slow");
    wait_for_stats(&agent, "running=1");

    // Each of these counts as 8 KiB.
    let large = |count| std::iter::repeat_n("x".repeat(8060), count);
    flood(&agent, large(2048 + 5));
    wait_for_stats(&agent, "queued=2048 running=1 done=0 failed=0 ended=0 dropped=5");
    agent.wait_for_log("its queue of 2048 events is full (dropped so far: 1)");
    agent.wait_for_log("(dropped in total: 5)");

    flood(&agent, large(3));
    wait_for_stats(&agent, "dropped=8");
    agent.signal("TERM");
    agent.wait_for_exit();
    assert_eq!(agent.log_count("(dropped in total: 8)"), 1);
    agent.restart();
    wait_for_stats(&agent, "queued=2048 ");
}
