//! The service on a host that is still booting, and on which a backup is running.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;

use super::{Service, lines, windows_path};
use crate::support::backup::Backup;
use crate::support::network::{Network, RoutedNetwork};
use crate::support::wine::Wine;
use crate::support::{
    Agent, AgentBuilder, KEY_16, KEY_32, Kind, TIMEOUT, eventually, until, wait_for_statuses,
};

/// How long the service waits for its address and its log file.
const SERVICE_WAIT: Duration = Duration::from_secs(50);

const LATE_ADDRESS: &str = "10.78.3.50";

#[test]
#[ignore = "wine"]
fn a_service_with_a_late_address_loses_nothing_silently_during_a_backup() {
    let network = RoutedNetwork::new(3).expect("network namespaces");
    let linux = |name, host| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).key(Some(KEY_32));
        builder
            .args(["-profile=wan", "-snapshot=state"])
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let l1 = linux("l1", 0).start();
    let l2 = linux("l2", 1).join(&l1).start();
    let wait_for_service =
        |status| wait_for_statuses(&[&l1, &l2], &[("l1", "alive"), ("l2", "alive"), ("w1", status)]);
    let is_drained = || {
        l2.members()
            .unwrap()
            .iter()
            .any(|member| member.tags.contains_key("drain"))
    };

    network.renumber(2, None);
    let wine = Wine::boot_in(&network.launcher(2));
    let runs = l1.file("runs");
    let service = install_member(&wine, &l1, &runs);
    let cli = |command: &str, args: &[&str]| {
        wine.run(&[&[command, &format!("-rpc-addr={}", service.rpc)], args].concat())
            .success()
    };
    let send_events = |names: &[&str]| {
        for name in names {
            l1.cli(&["event", "-coalesce=false", name]).success();
        }
    };

    service.run_service_tool("sc", "start").unwrap();
    assert_waits_for_address(&service);
    let _backup = Backup::scan(&wine, service.dir.path());
    network.renumber(2, Some(LATE_ADDRESS));
    wait_for_service("alive");
    service.wait_for_state("RUNNING");

    send_events(&["a", "b", "c"]);
    cli("drain", &[]);
    cli("keys", &["rotate", KEY_16]);
    send_events(&["d", "e", "f"]);

    for must_be_drained in [true, false] {
        service.run_service_tool("net", "stop").unwrap();
        wait_for_service("left");
        service.wait_for_state("STOPPED");
        until("the service starts", || {
            service.run_service_tool("sc", "start").is_ok()
        });
        wait_for_service("alive");
        assert_eq!(is_drained(), must_be_drained, "{}", log(&service));
        cli("drain", &["-off"]);
    }

    send_events(&["g", "h", "i"]);
    let keys = l2.cli(&["keys", "list", "-print"]).success();
    assert!(
        keys.contains(KEY_16) && keys.contains("[3/3]") && !keys.contains(KEY_32),
        "{keys}"
    );
    assert_handled_or_logged(&service, &runs, 9);
}

#[test]
#[ignore = "wine"]
fn only_the_service_waits_and_only_for_its_log_file_and_addresses() {
    let network = Network::new().expect("a network namespace");
    let wine = Wine::boot_in(&network.launcher());
    let service = Service::new(&wine, "waiting");
    let rpc = format!("{LATE_ADDRESS}:7373");
    let start = |log_file| {
        service.write(
            "agent.json",
            &json!({"bind": service.gossip, "rpc_addr": rpc, "log_file": log_file}),
        );
        // A start that fails may be reported here, or only by the state.
        let _ = service.run_service_tool("sc", "start");
    };
    service.fyrd("install").success();

    let began = Instant::now();
    start("missing/agent.log");
    service.wait_for_state("STOPPED");
    assert!(began.elapsed() < SERVICE_WAIT);

    let log_file = service.dir.path().join("agent.log");
    fs::write(&log_file, "").unwrap();
    let backup = Backup::hold(&wine, service.dir.path(), &["agent.log"]);
    start("agent.log");
    for (flag, error) in [
        (
            format!("-log-file={}", windows_path(&log_file)),
            "Error opening log file",
        ),
        (format!("-bind={LATE_ADDRESS}"), "Failed to start TCP listener"),
    ] {
        let began = Instant::now();
        let console = wine.run(&["agent", &flag]);
        assert!(
            console.stdout.contains(error) && began.elapsed() < SERVICE_WAIT,
            "{console:?}"
        );
    }

    drop(backup);
    assert_waits_for_address(&service);
}

#[test]
#[ignore = "wine"]
fn a_waiting_service_stops_without_a_failure_and_can_be_uninstalled() {
    let network = Network::new().expect("a network namespace");
    let wine = Wine::boot_in(&network.launcher());
    let service = Service::new(&wine, "waiting");
    service.write(
        "agent.json",
        &json!({"bind": LATE_ADDRESS, "rpc_addr": service.rpc, "log_file": "agent.log"}),
    );
    service.fyrd("install").success();
    let start = || {
        until("the service starts", || {
            service.run_service_tool("sc", "start").is_ok()
        });
    };

    start();
    assert_waits_for_address(&service);
    assert_stops_without_a_failure(&service);

    fs::write(service.dir.path().join("agent.log"), "").unwrap();
    let backup = Backup::hold(&wine, service.dir.path(), &["agent.log"]);
    start();
    service.wait_for_state("START_PENDING");
    assert_stops_without_a_failure(&service);
    drop(backup);

    start();
    assert_waits_for_address(&service);
    service.fyrd("uninstall").success();
    assert!(log(&service).contains("Stopped while waiting for the address"));
}

fn assert_stops_without_a_failure(service: &Service<'_>) {
    let state = eventually("the service stops before its wait ends", SERVICE_WAIT / 2, || {
        // The request is refused until the process has reported its first state.
        let stop = service.run_service_tool("net", "stop");
        let state = service.run_service_tool("sc", "query")?;
        if state.contains("STOPPED") {
            Ok(state)
        } else {
            Err(format!("{stop:?}\n{state}"))
        }
    });

    // Windows restarts a service after any other exit code.
    let is_success = |line: &str| line.contains("WIN32_EXIT_CODE") && line.contains("(0x0)");
    assert!(state.lines().any(is_success), "{state}");
    let log = log(service);
    assert!(!log.contains("Serf agent"), "the start has continued: {log}");
}

/// Installs a service as in docs/windows.md. Its handler appends the names of user events to `runs`.
fn install_member<'a>(wine: &'a Wine, seed: &Agent, runs: &Path) -> Service<'a> {
    let service = Service::new(wine, "member");
    service.write("keyring", &json!([KEY_32]));
    service.write(
        "agent.json",
        &json!({
            "node_name": "w1", "profile": "wan", "bind": LATE_ADDRESS, "rpc_addr": service.rpc,
            "keyring_file": "keyring", "snapshot_path": "snapshot", "handler_dir": "handlers", "log_file": "agent.log",
            "retry_join": [seed.address()], "rejoin_after_leave": true, "leave_on_terminate": true,
        }),
    );
    let handlers = service.dir.path().join("handlers");
    fs::create_dir(&handlers).unwrap();
    let script = format!("@echo %SERF_USER_EVENT%>>\"{}\"\r\n", windows_path(runs));
    fs::write(handlers.join("user.cmd"), script).unwrap();
    service.fyrd("install").success();
    service
}

fn assert_waits_for_address(service: &Service<'_>) {
    until("the service logs why it waits", || {
        let state = service.run_service_tool("sc", "query").unwrap();
        let log = log(service);
        assert!(state.contains("START_PENDING"), "{state}{log}");
        log.contains(&format!(" s for the address {LATE_ADDRESS}: "))
    });
}

/// On a busy machine, wine sometimes fails to start a process.
fn assert_handled_or_logged(service: &Service<'_>, runs: &Path, events: usize) {
    let handled = eventually("each event has a run or a log line", TIMEOUT, || {
        let handled = lines(runs);
        let log = log(service);
        if handled.len() + log.matches("Error invoking script").count() >= events {
            Ok(handled)
        } else {
            Err(format!("{handled:?}\n{log}"))
        }
    });
    assert!(!handled.is_empty(), "{}", log(service));
    assert!(
        handled.is_sorted_by(|a, b| a < b),
        "a run was repeated: {handled:?}"
    );
}

fn log(service: &Service<'_>) -> String {
    fs::read_to_string(service.dir.path().join("agent.log")).unwrap_or_default()
}
