//! The autoscaler of `examples/` in situations that its demo does not show.

use std::fs;
use std::io::Write;
use std::time::UNIX_EPOCH;

use crate::support::process::KillOnDrop;
use crate::support::tier::tool;
use crate::support::{Agent, AgentBuilder, Kind, until};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/autoscaler");

/// The autoscaler and the load balancer's agent. Both are killed on drop.
struct Autoscaler {
    process: KillOnDrop,
    agent: Agent,
}

impl Autoscaler {
    /// Starts it with changed settings and drivers that do nothing.
    fn start(flags: &[String], changes: &[(&str, &str)]) -> Autoscaler {
        let settings = fs::read_to_string(format!("{EXAMPLE}/settings.toml")).expect("the settings");
        let quick = [
            ("pause = 1", "pause = 0.2"),
            ("driver/start", "/bin/true"),
            ("driver/stop", "/bin/true"),
        ];
        let settings = quick.iter().chain(changes).fold(settings, |text, (old, new)| {
            assert!(text.contains(old), "{old}");
            text.replace(old, new)
        });

        let agent = AgentBuilder::new(Kind::Fyrd, "lb")
            .args(["-profile=local", "-tag=role=lb"])
            .args(flags)
            .with_file("settings.toml", &settings)
            .start();
        let log = fs::File::create(agent.file("scale.log")).expect("a log");
        let process = tool("/usr/bin/python3")
            .args([&format!("{EXAMPLE}/scale"), "settings.toml"])
            .current_dir(agent.file("."))
            .env("FYRD", Kind::Fyrd.program())
            .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port()))
            .stdout(log.try_clone().expect("a log"))
            .stderr(log)
            .spawn()
            .map(KillOnDrop)
            .expect("python3");
        Autoscaler { process, agent }
    }

    /// Waits until the autoscaler has logged `text`. Panics if it has exited.
    #[track_caller]
    fn wait_for_log(&mut self, text: &str) {
        until(&format!("the autoscaler says {text:?}"), || {
            let log = self.agent.read("scale.log");
            assert!(self.process.try_wait().expect("a process").is_none(), "{log}");
            log.contains(text)
        });
    }

    /// A web host that joins the load balancer, and answers the query `load` with this command.
    fn web_host(&self, name: &str, load: &str) -> AgentBuilder {
        AgentBuilder::new(Kind::Fyrd, name)
            .args(["-profile=local", "-tag=role=web"])
            .arg(format!("-event-handler=query:load={load}"))
            .join(&self.agent)
    }

    /// The recorded decisions, without times and host names.
    fn decisions(&self) -> Vec<String> {
        let lines = self.agent.lines("decisions");
        let words = lines.iter().filter_map(|line| line.split(' ').nth(1));
        words.filter(|word| *word != "done").map(str::to_owned).collect()
    }
}

impl Drop for Autoscaler {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.agent.read("scale.log"));
        }
    }
}

/// The flag for the handler that records the autoscaler's decisions.
fn decision_handler_flag() -> String {
    format!("-event-handler=user:autoscaler='{EXAMPLE}/note'")
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_gives_up_for_a_while_on_hosts_that_never_become_ready() {
    let changes = [("patience = 30", "patience = 1"), ("tries = 3", "tries = 2")];
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &changes);
    scaler.wait_for_log("the last 2 hosts did not become ready");
    assert_eq!(scaler.decisions(), ["start", "replace", "start", "replace"]);
}

/// Otherwise the host would run for ever without being a member.
#[test]
#[ignore = "tools"]
fn the_autoscaler_retries_a_failed_stop() {
    let changes = [
        ("stop = \"/bin/true\"", "stop = \"./stop\""),
        ("patience = 30", "patience = 1"),
        ("tries = 3", "tries = 1"),
    ];
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &changes);

    scaler.wait_for_log("waiting: [Errno 2] No such file or directory: './stop'");
    scaler.agent.write("stop", "#!/bin/sh\n[ -e ready ]\n");
    scaler.wait_for_log("failed with exit code 1");
    scaler.agent.write("ready", "");
    scaler.wait_for_log(" again\n");
    scaler.wait_for_log(" done web-");
}

/// Otherwise it would start another host in each iteration.
#[test]
#[ignore = "tools"]
fn the_autoscaler_starts_no_host_if_decisions_are_not_recorded() {
    let mut scaler = Autoscaler::start(&[], &[("/bin/true", "/bin/mkdir")]);
    scaler.wait_for_log("the handler `note` has not written this to decisions");
    let entries = fs::read_dir(scaler.agent.file(".")).expect("a directory");
    let started = entries.filter(|entry| {
        let name = entry.as_ref().expect("an entry").file_name();
        name.to_string_lossy().starts_with("web-")
    });
    assert_eq!(started.count(), 0);
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_survives_a_corrupt_decisions_file_and_a_missing_start_command() {
    let changes = [
        ("/bin/true", "/nowhere/start"),
        ("patience = 30", "patience = 600"),
    ];
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &changes);
    scaler.wait_for_log("waiting: [Errno 2] No such file or directory: '/nowhere/start'");

    let decisions = fs::File::options()
        .append(true)
        .open(scaler.agent.file("decisions"));
    // Garbage as a power cut can leave it, and an entry from another program.
    let now = UNIX_EPOCH.elapsed().expect("a time").as_secs();
    let lines = [
        &b"\0\0\x001 start web-00000a\n1 \xff\n"[..],
        format!("{now} start web-00000b\n").as_bytes(),
    ]
    .concat();
    decisions
        .expect("the decisions")
        .write_all(&lines)
        .expect("a file");
    scaler.wait_for_log("0 hosts ready, 2 on their way");
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_stops_a_host_that_is_not_ready_before_a_healthy_one() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    let web = |name: &str, check: &str| {
        let checks = format!(r#"{{"checks": [{{"name": "web", "command": "{check}"}}]}}"#);
        scaler
            .web_host(name, "echo 0")
            .arg("-config-file=checks.json")
            .with_file("checks.json", &checks)
            .start()
    };

    let _hosts = [web("web-00000a", "false"), web("web-00000b", "true")];
    scaler.wait_for_log(" stop ");
    assert!(scaler.agent.read("scale.log").contains(" stop web-00000a\n"));
}

/// A `load` handler that counts the autoscaler's looks.
const IDLE: &str = "echo >>looks; echo 0";

fn wait_for_looks(host: &Agent, count: usize) {
    let wanted = host.lines("looks").len() + count;
    until("the autoscaler looks", || host.lines("looks").len() >= wanted);
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_stops_only_hosts_with_a_name_of_its_own_pattern() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    let others = ["www", "web-1", "web-00000a-db"].map(|name| scaler.web_host(name, IDLE).start());
    wait_for_looks(&others[2], 6);
    assert_eq!(scaler.decisions(), [""; 0]);
    scaler.wait_for_log("so none is stopped");

    let _own = scaler.web_host("web-00000a", IDLE).start();
    scaler.wait_for_log(" stop ");
    assert!(scaler.agent.read("scale.log").contains(" stop web-00000a\n"));
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_does_not_finish_a_recorded_stop_of_a_host_that_is_not_its_own() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    scaler.agent.write("decisions", "1 stop www\n1 stop web-00000a\n");
    scaler.wait_for_log(" stop web-00000a again");
    assert!(!scaler.agent.read("scale.log").contains("www"));
}

#[test]
#[ignore = "tools"]
fn a_look_with_a_silent_host_restarts_the_count_of_calm_looks() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    let load = "echo >>looks; [ $(($(wc -l <looks) % 3)) = 0 ] && [ ! -e steady ] && echo unknown || echo 0";
    let host = scaler.web_host("web-00000a", load).start();
    wait_for_looks(&host, 8);
    assert_eq!(scaler.decisions(), [""; 0]);

    host.write("steady", "");
    scaler.wait_for_log(" stop web-00000a");
}

#[test]
#[ignore = "tools"]
fn a_look_that_fails_restarts_the_count_of_calm_looks() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    // The autoscaler reads its decisions after the query, and cannot read a directory.
    let decisions = scaler.agent.file("decisions");
    let load = format!(
        "file='{}'; rmdir \"$file\"; echo >>looks; echo 0
        [ $(($(wc -l <looks) % 3)) != 0 ] || [ -e steady ] || mkdir \"$file\"",
        decisions.display()
    );
    let host = scaler.web_host("web-00000a", "sh load 2>/dev/null");
    let host = host.with_file("load", &load).start();
    wait_for_looks(&host, 8);
    assert!(!scaler.agent.read("scale.log").contains(" stop "));

    host.write("steady", "");
    scaler.wait_for_log(" stop web-00000a");
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_reads_the_drain_tag_as_the_agent_does() {
    let mut scaler = Autoscaler::start(&[decision_handler_flag()], &[("min = 1", "min = 0")]);
    let host = scaler.web_host("www", IDLE).start();
    scaler.wait_for_log("1 hosts ready");

    for (value, ready) in [("false", 1), (" No ", 1), ("no disk", 0), ("0", 1), ("", 1)] {
        host.cli(&["tags", &format!("-set=drain={value}")]).success();
        until("the tag has spread", || {
            let members = scaler.agent.members().expect("the members");
            members
                .iter()
                .any(|member| member.tags.get("drain").is_some_and(|tag| tag == value))
        });
        wait_for_looks(&host, 3);
        let log = scaler.agent.lines("scale.log");
        let view = log.last().expect("a line");
        assert!(view.contains(&format!(" {ready} hosts ready")), "{value:?}");
    }
}
