//! Running scripts, and user events that wait for a handler, survive a restart (docs/handlers.md#handlers-and-restarts).

use std::process::Command;
use std::time::Duration;

use fyrd_agent::rpc::client::Client;
use fyrd_agent::rpc::types::EventRequest;

use crate::support::{Agent, KEY_16, KEY_32, Kind, Plan, all_alive, side_by_side, signal, until};

/// Notes its start and its end. The run for the payload `slow` lasts until the file `go` exists.
const DEPLOY: &str = r#"#!/bin/sh
read -r version
echo $$ >"$version.pid"
echo "begun $version" >>runs
while [ "$version" = slow ] && [ ! -e go ] && [ -e runs ]; do sleep 0.05; done
echo "done $version" >>runs
"#;

const HANDLER: &str = r#"{"event_handlers": ["user:deploy=./deploy s3cret"]}"#;

fn plan(name: &str, config: &str) -> Plan {
    Plan::new(Kind::Fyrd, name)
        .with_file("deploy", DEPLOY)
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
    let agent = plan("a", config).start();
    queue_backlog(&agent);
    agent
}

/// Starts a slow run, and queues `v2` and `v3` behind it.
fn queue_backlog(agent: &Agent) {
    deploy(agent, "slow");
    until("the first run starts", || agent.read("runs") == "begun slow\n");
    deploy(agent, "v2");
    deploy(agent, "v3");
    is_stored(agent, "v3");
}

/// Waits until the snapshot has a run with this payload that names its handler.
fn is_stored(agent: &Agent, payload: &str) {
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

/// Sends one more event, and returns all runs before it.
fn runs(agent: &Agent) -> String {
    deploy(agent, "last");
    until("the last run ends", || {
        agent.read("runs").ends_with("done last\n")
    });
    agent.read("runs").replace("begun last\ndone last\n", "")
}

#[test]
fn waiting_runs_follow_the_restart_once_and_in_order_after_any_signal() {
    side_by_side(&["INT", "TERM", "KILL"], |signal| {
        let mut agent = with_backlog(HANDLER);
        agent.signal(signal);
        agent.ended();
        agent.restart();
        agent.says("Handler 'user:deploy=deploy' was running for event 'deploy' (Lamport time 1)");
        let figures = || agent.info()["handlers"]["user:deploy=./deploy s3cret"].clone();
        agent.says("is still running as process");
        until("both runs wait", || figures().starts_with("queued=2 running=1"));
        agent.write("go", "");
        assert_eq!(
            runs(&agent),
            "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
        );
        assert!(figures().contains("failed=0 ended=0"), "{}", figures());
        agent.signal("INT");
        agent.ended();
        agent.write("runs", "");
        agent.restart();
        assert_eq!(runs(&agent), "", "nothing is repeated");
    });
}

#[test]
fn a_survivor_is_ended_at_the_handlers_timeout() {
    let mut agent = with_backlog(HANDLER);
    agent.kill();
    agent.write(
        "agent.json",
        &HANDLER.replace('}', r#", "handler_timeout": "2s"}"#),
    );
    agent.restart();
    assert_eq!(runs(&agent), "begun slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n");
    agent.says("a handler of the last agent, timed out after 2s");
    counts(&agent, "ended=1");
    assert!(!is_running(&agent.read("slow.pid")));
}

#[test]
fn a_survivor_that_exits_before_the_next_start_has_not_failed() {
    let mut agent = plan("a", HANDLER).start();
    stop_with_backlog(&mut agent);
    agent.restart();
    agent.says("It may not have finished");
    counts(&agent, "done=2 failed=0 ended=0");
}

/// An agent that is process 1, as in a container, with a slow run and two queued ones.
fn container(leaves: bool) -> Agent {
    let launcher = "unshare --map-root-user --pid --kill-child --mount-proc".split(' ');
    let config = HANDLER.replace('}', &format!(r#", "leave_on_terminate": {leaves}}}"#));
    let launcher: Vec<String> = launcher.map(str::to_owned).collect();
    let agent = plan("a", &config).launcher(&launcher).start();
    queue_backlog(&agent);
    agent
}

/// Signals the first process of a container, and waits until it has begun its shutdown.
fn stop_container(agent: &Agent, times: usize) {
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", agent.pid()));
    let init = children.expect("the children").trim().parse().expect("one child");
    for _ in 0..times {
        signal(init, "TERM");
        agent.says("requesting serf shutdown");
    }
}

#[test]
#[ignore = "namespaces"]
fn a_container_that_is_stopped_waits_for_its_running_handler_and_starts_no_other() {
    side_by_side(&[true, false], |&leaves| {
        let mut agent = container(leaves);
        stop_container(&agent, 1);
        // Other agents wait for 3 s.
        std::thread::sleep(Duration::from_secs(4));
        agent.assert_running();
        agent.write("go", "");
        assert_eq!(agent.ended(), Some(i32::from(!leaves)));
        assert_eq!(agent.read("runs"), "begun slow\ndone slow\n");
        agent.says("finished event 'deploy' (Lamport time 1)");
        agent.write("runs", "");
        agent.restart();
        assert_eq!(runs(&agent), "begun v2\ndone v2\nbegun v3\ndone v3\n");
        assert_eq!(agent.times_said("when the agent stopped."), 0);
    });
}

#[test]
#[ignore = "namespaces"]
fn a_second_signal_or_a_leave_command_ends_a_container_with_its_handler() {
    side_by_side(&[true, false], |&by_signal| {
        let mut agent = container(true);
        if by_signal {
            stop_container(&agent, 2);
        } else {
            drop(agent.cli(&["leave"]).success());
        }
        agent.ended();
        agent.says("is still running, and is killed with the container");
        agent.restart();
        counts(&agent, "done=2 failed=0 ended=1");
    });
}

#[test]
fn a_hanging_survivor_counts_as_running_and_the_command_in_the_warning_ends_it() {
    let mut agent = with_backlog(HANDLER);
    agent.kill();
    agent.restart();
    counts(&agent, "queued=2 running=1");
    agent.says("', and set handler_timeout");
    let log = agent.log();
    let cure = log
        .split("end it with '")
        .nth(1)
        .and_then(|rest| rest.split('\'').next());
    let cured = Command::new("sh").args(["-c", cure.expect("a command")]).status();
    assert!(cured.expect("a shell").success());
    assert_eq!(runs(&agent), "begun slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n");
    counts(&agent, "queued=0 running=0");
    agent.says("(Lamport time 1) when the agent stopped, and has now exited");
}

#[test]
fn a_surviving_query_handler_delays_nothing_and_is_ended_at_its_timeout() {
    let config = r#"{"event_handlers": ["user:deploy=./deploy", {"on": "query", "command": "./deploy", "timeout": "1h"}]}"#;
    side_by_side(&["TERM", "KILL"], |signal| {
        let mut agent = plan("a", config).start();
        agent.cli(&["query", "-timeout=100ms", "q", "slow"]).success();
        until("the script runs", || agent.read("runs") == "begun slow\n");
        flush(&agent);
        agent.signal(signal);
        agent.ended();
        agent.restart();
        assert_eq!(runs(&agent), "begun slow\n");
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
fn a_survivor_commands_the_next_agent_over_the_socket_but_not_over_tcp() {
    let tags = format!("{} tags -set=by=survivor -rpc-addr", Kind::Fyrd.program());
    let mut agent = plan("a", r#"{"rpc_socket": "rpc.sock"}"#)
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
    agent.ended();
    agent.restart();
    agent.write("go", "");
    until("both commands have run", || agent.read("socket").ends_with('\n'));
    assert_eq!(agent.read("socket"), "Successfully updated agent tags\n");
    assert!(agent.read("tcp").contains("Invalid authentication token"));
}

#[test]
fn an_event_held_for_coalescing_survives_a_kill_with_its_owner_decided() {
    let once = r#"{"event_handlers": [{"command": "./deploy", "on": "user:deploy", "once": "yes"}]}"#;
    side_by_side(&[HANDLER, once], |config| {
        let profile =
            "base = \"local\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";
        let plan = plan("a", config).with_file("held.toml", profile);
        let mut agent = plan.arg("-profile=./held.toml").start();
        for version in ["v1", "v2"] {
            agent.cli(&["event", "deploy", version]).success();
            is_stored(&agent, version);
        }
        // This write follows the removal of the superseded run.
        agent.cli(&["event", "deploy", "v3"]).success();
        is_stored(&agent, "v3");
        agent.kill();
        assert_eq!(agent.read("runs"), "");
        agent.restart();
        assert_eq!(runs(&agent), "begun v3\ndone v3\n");
    });
}

#[test]
fn a_job_runs_once_if_its_owner_leaves_or_returns_while_the_event_is_held_for_coalescing() {
    let once = r#"{"event_handlers": [{"command": "./deploy", "on": "user:deploy", "once": "yes"}]}"#;
    let holding = |name| {
        let profile =
            "base = \"local\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";
        plan(name, once)
            .with_file("held.toml", profile)
            .arg("-profile=./held.toml")
    };
    let a = holding("a").start();
    let b = holding("b").join(&a).start();
    all_alive(&[&a, &b]);
    let is_a = a.cli(&["owner", "./deploy"]).success() == "a\n";
    let (mut owner, other) = if is_a { (a, b) } else { (b, a) };
    // An event that is not coalesced releases the held ones.
    let release = || drop(other.cli(&["event", "-coalesce=false", "release"]).success());
    let leave = |owner: &mut Agent| {
        owner.signal("INT");
        owner.ended();
        until("the owner has left", || {
            other.cli(&["owner", "-self", "./deploy"]).code == Some(0)
        });
    };

    other.cli(&["event", "deploy", "stored"]).success();
    is_stored(&owner, "stored");
    leave(&mut owner);
    release();
    other.cli(&["event", "deploy", "missed"]).success();
    owner.restart();
    all_alive(&[&owner, &other]);
    release();
    until("the next owner has run a job", || {
        other.read("runs").contains("done")
    });
    assert_eq!(other.read("runs"), "begun missed\ndone missed\n");
    assert_eq!(runs(&owner), "begun stored\ndone stored\n");
}

#[test]
fn an_event_that_is_not_coalesced_does_not_overtake_a_held_one() {
    let agent = plan("a", HANDLER).start();
    agent.cli(&["event", "deploy", "v1"]).success();
    assert_eq!(runs(&agent), "begun v1\ndone v1\n");
}

#[test]
fn a_backlog_from_a_rejoin_survives_the_next_restart() {
    let sender = plan("sender", "{}").start();
    let mut agent = plan("a", HANDLER).join(&sender).start();
    all_alive(&[&sender, &agent]);
    agent.signal("INT");
    agent.ended();
    ["slow", "v2", "v3"]
        .iter()
        .for_each(|version| deploy(&sender, version));
    agent.restart();
    until("the first run starts", || agent.read("runs") == "begun slow\n");
    agent.signal("INT");
    agent.ended();
    agent.restart();
    agent.write("go", "");
    assert_eq!(
        runs(&agent),
        "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
}

#[test]
fn runs_of_a_removed_handler_are_dropped_and_a_new_handler_gets_none() {
    let mut agent = with_backlog(HANDLER);
    agent.kill();
    agent.write("go", "");
    agent.write("agent.json", &HANDLER.replace("s3cret", "other"));
    agent.restart();
    agent.says("Dropping queued runs of handler 'user:deploy=deploy', which is no longer configured: 2");
    assert_eq!(runs(&agent), "begun slow\ndone slow\n");
}

#[test]
fn waiting_runs_survive_the_loss_of_the_store_but_not_a_clone() {
    let mut agent = with_backlog(HANDLER);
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
    let clone = plan("clone", HANDLER)
        .arg(format!("-snapshot={}", path.display()))
        .start();
    clone.says("that belong to another node: 3");
    assert_eq!(runs(&clone), "");

    std::fs::remove_dir_all(agent.file("snapshot/gen-000001")).expect("a store");
    agent.restart();
    assert_eq!(
        runs(&agent),
        "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
    );
}

#[test]
fn waiting_runs_are_written_again_when_the_snapshot_recovers() {
    let mut agent = with_backlog(HANDLER);
    std::fs::remove_file(agent.file("snapshot/essence-1")).expect("a log");
    deploy(&agent, "v4");
    agent.says("snapshot: recording again");
    is_stored(&agent, "v4");
    agent.kill();
    agent.write("go", "");
    agent.restart();
    let begun = runs(&agent)
        .lines()
        .filter_map(|line| line.strip_prefix("begun "))
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(begun, "slow v2 v3 v4");
}

fn is_running(pid: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).is_ok_and(|stat| !stat.contains(") Z "))
}

fn queued(agent: &Agent) -> String {
    let figures = agent.info()["handlers"]["user:deploy=./deploy s3cret"].clone();
    figures.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Waits until an edit of the runs that was made before this call is on the disk.
fn flush(agent: &Agent) {
    agent.cli(&["event", "flush", "flush-marker"]).success();
    until("the event is on the disk", || {
        let log = std::fs::read(agent.file("snapshot/essence-1")).expect("the snapshot's log");
        String::from_utf8_lossy(&log).contains("flush-marker")
    });
}

#[test]
fn a_survivor_can_write_any_amount_of_output() {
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
    side_by_side(&cases, |(signal, snapshot)| {
        let plan = plan("a", HANDLER).with_file("deploy", CHATTY);
        let mut agent = plan.arg(format!("-snapshot={snapshot}")).start();
        deploy(&agent, "v1");
        until("the script runs", || agent.read("runs") == "begun\n");
        if *signal == "KILL" {
            flush(&agent);
        }
        agent.signal(signal);
        agent.ended();
        agent.write("go", "");
        until("the script writes", || agent.read("runs").contains("wrote"));
        if *signal == "KILL" {
            agent.restart();
        }
        until("the script ends", || agent.read("runs").ends_with("done\n"));
    });
}

#[test]
fn the_next_agent_waits_for_the_script_of_a_member_event() {
    let config = r#"{"event_handlers": ["member-join=echo slow | ./deploy"]}"#;
    side_by_side(&["INT", "TERM", "KILL"], |signal| {
        let mut agent = plan("a", config).start();
        until("the script runs", || agent.read("runs") == "begun slow\n");
        flush(&agent);
        agent.signal(signal);
        agent.ended();
        agent.restart();
        agent.says("was running for event 'member-join' when the agent stopped, and is still running");
        until("the new join waits", || {
            agent.info()["handlers"]["member-join=echo slow | ./deploy"].starts_with("queued=1 running=1")
        });
        agent.write("go", "");
        until("both have run", || {
            agent.read("runs") == "begun slow\ndone slow\n".repeat(2)
        });
    });
}

/// A stopped agent whose snapshot has the runs `v2` and `v3`.
fn stop_with_backlog(agent: &mut Agent) {
    queue_backlog(agent);
    agent.signal("TERM");
    agent.ended();
    agent.write("go", "");
    until("the first run ends", || !is_running(&agent.read("slow.pid")));
    agent.write("runs", "");
}

/// Runs the stopped agent again, for a start that ends by itself. Returns its exit code.
fn run_to_its_end(agent: &Agent, seed: &Agent) -> Option<i32> {
    let (bind, rpc, seed) = (agent.address(), agent.rpc_port(), seed.address());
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
fn a_start_that_fails_uses_up_no_run() {
    let mut seed = plan("seed", "{}").start();
    let mut agent = plan("a", HANDLER).join(&seed).start();
    all_alive(&[&seed, &agent]);
    stop_with_backlog(&mut agent);
    seed.kill();
    for _ in 0..3 {
        assert_eq!(run_to_its_end(&agent, &seed), Some(1));
    }
    assert_eq!(agent.read("runs"), "");
    seed.restart();
    agent.restart();
    assert_eq!(runs(&agent), "begun v2\ndone v2\nbegun v3\ndone v3\n");
}

#[test]
fn resumed_runs_and_newer_ones_wait_for_the_rejoin_and_the_boot() {
    side_by_side(&[false, true], |boots| {
        let run = tempfile::tempdir().expect("a directory");
        let mut peer = plan("peer", "{}").start();
        let launcher = [
            "env".to_owned(),
            format!("RUNTIME_DIRECTORY={}", run.path().display()),
        ];
        let mut agent = plan("a", HANDLER).launcher(&launcher).start();
        agent.cli(&["join", &peer.address()]).success();
        all_alive(&[&peer, &agent]);
        stop_with_backlog(&mut agent);
        let marker = run.path().join("booting");
        if *boots {
            std::fs::create_dir(&marker).expect("the marker");
        } else {
            peer.kill();
        }
        agent.restart();
        if *boots {
            all_alive(&[&peer, &agent]);
        }
        deploy(&agent, "v4");
        // Without its peer, the agent has not sent the new event yet.
        let waiting = format!("queued={} running=0", if *boots { 3 } else { 2 });
        until("all runs wait", || queued(&agent) == waiting);
        assert_eq!(agent.read("runs"), "");
        if *boots {
            std::fs::remove_dir(&marker).expect("the marker");
        } else {
            peer.restart();
        }
        assert_eq!(
            runs(&agent),
            "begun v2\ndone v2\nbegun v3\ndone v3\nbegun v4\ndone v4\n"
        );
    });
}

#[test]
fn a_handler_that_kills_its_agent_runs_at_most_twice() {
    let config = r#"{"event_handlers": ["user:reboot=kill -9 $PPID; echo >>boots", "user:deploy=./deploy; kill $PPID"]}"#;
    let sender = plan("sender", "{}").start();
    let mut agent = plan("a", config).join(&sender).start();
    all_alive(&[&sender, &agent]);
    sender.cli(&["event", "-coalesce=false", "reboot"]).success();
    agent.ended();
    deploy(&sender, "v1");
    until("the agent gets past the event", || {
        run_to_its_end(&agent, &sender);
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
    let sender = plan("sender", "{}").start();
    sender.cli(&["event", "-coalesce=false", "reboot"]).success();
    deploy(&sender, "v1");
    let mut agent = plan("a", config).start();
    agent.kill();
    until("the agent gets past the event", || {
        run_to_its_end(&agent, &sender);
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
    side_by_side(&["independent", "sequential"], |order| {
        let agent = plan("a", &config("independent", "5m")).start();
        deploy(&agent, "slow");
        until("the first run starts", || agent.read("runs") == "begun slow\n");
        deploy(&agent, "v2");
        agent.write("agent.json", &config(order, "6m"));
        agent.signal("HUP");
        let figures = || {
            agent.info()["handlers"]
                .values()
                .next()
                .cloned()
                .unwrap_or_default()
        };
        until("the handler is new", || {
            figures().starts_with("queued=0 running=0")
        });
        deploy(&agent, "v3");
        until("the event has arrived", || {
            figures().starts_with("queued=1 running=0") || agent.read("runs").contains("v3")
        });
        agent.write("go", "");
        assert_eq!(
            runs(&agent),
            "begun slow\ndone slow\nbegun v2\ndone v2\nbegun v3\ndone v3\n"
        );
    });
}

/// The host names are the same in both clusters, so only the key in the snapshot tells them apart.
#[test]
fn a_host_that_gets_another_clusters_key_brings_none_of_its_events() {
    let config = |key: &str| HANDLER.replace('}', &format!(r#", "encrypt_key": "{key}"}}"#));
    let staging = plan("web1", &config(KEY_16)).start();
    let mut moved = plan("web2", &config(KEY_16)).start();
    moved.cli(&["join", &staging.address()]).success();
    deploy(&staging, "reset-db");
    until("staging runs the event", || {
        moved.read("runs").ends_with("done reset-db\n")
    });
    moved.signal("INT");
    moved.ended();
    // With this flag, the agent takes any event that it is offered.
    let production = plan("web1", &config(KEY_32)).arg("-replay").start();
    moved.write("agent.json", &config(KEY_32));
    moved.restart();
    for _ in 0..2 {
        moved.cli(&["join", &production.address()]).success();
    }
    all_alive(&[&production, &moved]);
    assert_eq!(runs(&production), "");
}

#[test]
fn a_host_that_has_left_for_good_and_joins_again_passes_on_its_events() {
    let mut behind = plan("behind", HANDLER).start();
    let mut leaver = plan("leaver", "{}").arg("-rejoin=false").start();
    leaver.cli(&["join", &behind.address()]).success();
    all_alive(&[&behind, &leaver]);
    behind.signal("TERM");
    behind.ended();
    deploy(&leaver, "v1");
    leaver.signal("INT");
    leaver.ended();
    leaver.restart();
    leaver.says("Not rejoining the cluster");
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
            let (name, payload, coalesce) = ("cron".to_owned(), payload.into_bytes(), false);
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
fn counts(agent: &Agent, text: &str) {
    until(text, || {
        agent.info()["handlers"]
            .values()
            .any(|figures| figures.contains(text))
    });
}

#[test]
fn a_host_that_catches_up_handles_every_event_even_across_a_restart() {
    const EVENTS: usize = 1100;
    let plain = |name, config| plan(name, config).arg("-profile=wan").key(Some(KEY_32));
    let sender = plain("sender", "{}").start();
    let config = r#"{"event_handlers": ["user=. ./deploy"]}"#;
    let mut agent = plain("a", config).join(&sender).start();
    all_alive(&[&sender, &agent]);
    agent.signal("TERM");
    agent.ended();
    let payloads = || std::iter::once("slow".to_owned()).chain((0..EVENTS).map(|number| number.to_string()));
    flood(&sender, payloads());
    agent.restart();
    counts(&agent, &format!("queued={EVENTS} running=1"));
    agent.signal("TERM");
    agent.ended();
    agent.restart();
    agent.write("go", "");
    // Each run waits for a flush, so on a busy disk all of them together can miss one deadline.
    for done in (0..EVENTS).step_by(100) {
        until("the runs go on", || agent.lines("runs").len() > 2 * done);
    }
    let expected = payloads().map(|payload| format!("begun {payload}\ndone {payload}\n"));
    assert_eq!(runs(&agent), expected.collect::<Vec<_>>().concat());
}

#[test]
fn a_full_queue_survives_a_restart_and_the_log_has_the_final_count_of_dropped_events() {
    let config = r#"{"event_handlers": ["user=./deploy"], "user_event_size_limit": 9000}"#;
    let mut agent = plan("a", config).start();
    deploy(&agent, "slow");
    counts(&agent, "running=1");
    // Each of these counts as 8 KiB.
    let large = |count| std::iter::repeat_n("x".repeat(8060), count);
    flood(&agent, large(2048 + 5));
    counts(&agent, "queued=2048 running=1 done=0 failed=0 ended=0 dropped=5");
    agent.says("its queue of 2048 events is full (dropped so far: 1)");
    agent.says("(dropped in total: 5)");
    flood(&agent, large(3));
    counts(&agent, "dropped=8");
    agent.signal("TERM");
    agent.ended();
    assert_eq!(agent.times_said("(dropped in total: 8)"), 1);
    agent.restart();
    counts(&agent, "queued=2048 ");
}
