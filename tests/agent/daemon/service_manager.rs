//! The agent's notifications to a service manager, received like systemd does.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive};
use tempfile::TempDir;

/// A fake systemd that receives `sd_notify` messages.
struct ServiceManager {
    socket: UnixDatagram,
    directory: TempDir,
}

impl ServiceManager {
    fn new() -> ServiceManager {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let socket = UnixDatagram::bind(directory.path().join("notify")).expect("a socket");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        ServiceManager { socket, directory }
    }

    /// Configures an agent to notify this service manager.
    fn service(&self, name: &str, env: &[&str]) -> AgentBuilder {
        let path = self.directory.path().join("notify");
        let mut launcher = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", path.display())];
        launcher.extend(env.iter().map(|word| (*word).to_owned()));
        AgentBuilder::new(Kind::Fyrd, name).launcher(&launcher)
    }

    /// Waits for a notification with a line that starts with `line`, and returns it.
    #[track_caller]
    fn wait_for(&self, line: &str) -> String {
        let mut buffer = [0; 4096];
        loop {
            let length = self
                .socket
                .recv(&mut buffer)
                .unwrap_or_else(|error| panic!("{line}: {error}"));
            let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if text.lines().any(|own| own.starts_with(line)) {
                return text;
            }
        }
    }
}

#[test]
fn startup_reload_and_shutdown_send_notifications() {
    let manager = ServiceManager::new();
    let mut agent = manager
        .service("managed", &[])
        .with_file("c/a.json", "{}")
        .arg("-config-dir=c")
        .start();
    manager.wait_for("READY=1");

    agent.write("c/a.json", r#"{"log_level": "debug"}"#);
    agent.signal("HUP");
    assert!(manager.wait_for("RELOADING=1").contains("MONOTONIC_USEC="));
    assert!(manager.wait_for("READY=1").contains("STATUS=Serving"));

    agent.write("c/a.json", "{");
    agent.signal("HUP");
    manager.wait_for("RELOADING=1");
    assert!(manager.wait_for("READY=1").contains("the reload failed"));

    agent.signal("INT");
    manager.wait_for("STOPPING=1");
    assert_eq!(agent.wait_for_exit(), Some(0));
}

/// Otherwise the first agent of a cluster could never start.
#[test]
fn an_agent_without_a_reachable_seed_is_ready() {
    let manager = ServiceManager::new();
    let agent = manager
        .service("first", &[])
        .arg("-retry-join=127.0.0.1:1")
        .start();
    manager.wait_for("READY=1");
    drop(agent);
}

#[test]
fn the_systemd_status_warns_of_an_incomplete_member_list_until_the_join() {
    let manager = ServiceManager::new();
    let agent = manager
        .service("lonely", &[])
        .arg("-retry-join=127.0.0.1:1")
        .start();
    manager.wait_for("STATUS=Serving, but may have an incomplete member list: no seed has answered yet");
    let _other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    loop {
        if manager
            .wait_for("STATUS=Serving")
            .lines()
            .any(|line| line == "STATUS=Serving")
        {
            break;
        }
    }
}

#[test]
fn the_status_names_a_template_that_fails() {
    let manager = ServiceManager::new();
    let agent = manager
        .service("balancer", &[])
        .with_file("web.j2", "{% for m in alive %}{{ m.name }} {% endfor %}")
        .arg("-template=web.j2:web.conf:test -e fixed # s3cret")
        .start();
    let _other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();

    let output = manager.wait_for("STATUS=Serving, but cannot apply a template: ");
    assert!(output.contains("web.conf: command: exit status 1"), "{output}");
    assert!(!output.contains("s3cret"), "{output}");

    agent.write("fixed", "");
    agent.signal("HUP");
    manager.wait_for("READY=1");
    let is_healthy = |output: String| output.lines().all(|line| line == "STATUS=Serving");
    while !is_healthy(manager.wait_for("STATUS=Serving")) {}
}

#[test]
fn the_watchdog_is_fed_while_the_network_loop_answers() {
    let manager = ServiceManager::new();
    let agent: Agent = manager.service("watched", &["WATCHDOG_USEC=200000"]).start();
    for _ in 0..3 {
        manager.wait_for("WATCHDOG=1");
    }

    agent.signal("STOP");
    let silence = Duration::from_secs(1);
    manager.socket.set_read_timeout(Some(silence)).expect("a timeout");
    eventually("it falls silent", TIMEOUT, || {
        match manager.socket.recv(&mut [0; 64]) {
            Err(_) => Ok(()),
            Ok(_) => Err("it still feeds it".to_owned()),
        }
    });

    agent.signal("CONT");
    manager.socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    manager.wait_for("WATCHDOG=1");
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    wait_all_alive(&[&agent, &other]);
}
