//! Agent startup and shutdown, as service managers and scripts see them: signals, exit codes and output.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::process::KillOnDrop;
use crate::support::{AgentBuilder, Kind, TIMEOUT};

/// An agent that is killed when the test is over.
struct Agent {
    child: KillOnDrop,
    out: BufReader<ChildStdout>,
    output: String,
    rpc: String,
}

impl Agent {
    /// Starts an agent, and waits until startup is complete.
    fn start(flags: &[&str]) -> Agent {
        let mut agent = Agent::spawn(flags);
        agent.wait_for("Log data will now stream in as it occurs:");
        agent
    }

    fn spawn(flags: &[&str]) -> Agent {
        let rpc = format!("127.0.0.1:{}", free_port());
        let mut child = Command::new(env!("CARGO_BIN_EXE_fyrd"))
            .args(["agent", "-bind=127.0.0.1:0", "-node=n1", "-profile=local"])
            .arg(format!("-rpc-addr={rpc}"))
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        Agent {
            child,
            out,
            output: String::new(),
            rpc,
        }
    }

    /// Reads output until a line contains `text`.
    fn wait_for(&mut self, text: &str) {
        loop {
            let mut line = String::new();
            let len = self.out.read_line(&mut line).unwrap();
            assert!(
                len > 0,
                "the agent ended before it said {text:?}:\n{}",
                self.output
            );
            self.output.push_str(&line);
            if line.contains(text) {
                return;
            }
        }
    }

    fn signal(&self, name: &str) {
        crate::support::signal(self.child.id(), name);
    }

    /// Runs a CLI command against the agent.
    fn command(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fyrd"));
        command
            .arg(args[0])
            .arg(format!("-rpc-addr={}", self.rpc))
            .args(&args[1..])
            .output()
            .unwrap()
    }

    /// Waits for the agent to exit. Returns its exit code and all its output.
    fn wait_for_exit(mut self) -> (Option<i32>, String) {
        let code = wait(&mut self.child);
        let mut rest = String::new();
        self.out.read_to_string(&mut rest).unwrap();
        self.output.push_str(&rest);
        (code, std::mem::take(&mut self.output))
    }
}

fn wait(child: &mut Child) -> Option<i32> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        assert!(Instant::now() < deadline, "the agent does not end");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn free_port() -> u16 {
    crate::support::port::Port::reserve_until_exit()
}

/// Writes a config file. Returns its temporary directory and the flag that loads it.
fn config(json: &str) -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("c.json");
    fs::write(&path, json).unwrap();
    (directory, format!("-config-file={}", path.display()))
}

#[test]
fn sigint_leaves_and_sigterm_does_not_unless_configured() {
    #[rustfmt::skip]
    let table = [
        ("INT", "interrupt", "{}", 0, true),
        ("TERM", "terminated", "{}", 1, false),
        ("INT", "interrupt", r#"{"skip_leave_on_interrupt":true}"#, 1, false),
        ("TERM", "terminated", r#"{"leave_on_terminate":true}"#, 0, true),
    ];
    for (signal, name, json, expected, leaves) in table {
        let (_directory, file) = config(json);
        let agent = Agent::start(&[&file]);

        agent.signal(signal);
        let (code, output) = agent.wait_for_exit();

        assert_eq!(code, Some(expected), "{signal} {json}: {output}");
        assert!(
            output.contains(&format!("\n==> Caught signal: {name}\n")),
            "{output}"
        );
        assert_eq!(
            output.contains("==> Gracefully shutting down agent..."),
            leaves,
            "{output}"
        );
        assert_eq!(
            output.contains("[WARN] serf: Shutdown without a Leave"),
            !leaves,
            "{output}"
        );
        assert!(
            output.trim_end().ends_with("[INFO] agent: shutdown complete"),
            "{output}"
        );
    }
}

#[test]
fn a_second_signal_cuts_a_leave_short_unless_it_is_sighup() {
    for (signal, code) in [("INT", 1), ("TERM", 1), ("HUP", 0)] {
        let mut agent = Agent::start(&[]);
        agent.signal("INT");
        agent.wait_for("requesting graceful leave");
        agent.signal(signal);
        assert_eq!(agent.wait_for_exit().0, Some(code), "{signal}");
    }
}

#[test]
fn sighup_sigusr_and_sigpipe_do_not_stop_the_agent() {
    let mut agent = Agent::start(&[]);
    for signal in ["HUP", "USR1", "USR2", "PIPE"] {
        agent.signal(signal);
    }
    agent.wait_for("Configuration reloaded");
    agent.signal("TERM");
    let (code, output) = agent.wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(output.contains("==> Caught signal: hangup"), "{output}");
    assert!(output.contains("==> Reloading configuration..."), "{output}");
}

#[test]
fn the_leave_command_makes_the_agent_exit_with_status_0() {
    let agent = Agent::start(&[]);
    let leave = agent.command(&["leave"]);
    assert_eq!(
        String::from_utf8_lossy(&leave.stdout),
        "Graceful leave complete\n"
    );
    assert_eq!(leave.status.code(), Some(0));
    let (code, output) = agent.wait_for_exit();
    assert_eq!(code, Some(0), "{output}");
    assert!(
        output.contains("[INFO] agent: requesting graceful leave from Serf"),
        "{output}"
    );
}

#[test]
fn the_banner_matches_serf_and_precedes_the_log() {
    let key = "-encrypt=HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";
    let mut agent = Agent::start(&[
        key,
        "-snapshot=",
        "-advertise=127.0.0.1:99",
        "-disable-compression",
    ]);

    let expected = format!(
        "==> Starting Serf agent...\n\
         ==> Starting Serf agent RPC...\n\
         ==> Serf agent running!\n\
         \x20                     Node name: 'n1'\n\
         \x20                     Bind addr: '127.0.0.1:0'\n\
         \x20   Advertise addr: '127.0.0.1:99'\n\
         \x20                      RPC addr: '{}'\n\
         \x20                     Encrypted: true\n\
         \x20                      Snapshot: false\n\
         \x20                       Profile: local\n\
         \x20   Message Compression Enabled: false\n\
         \n\
         ==> Log data will now stream in as it occurs:\n",
        agent.rpc
    );
    assert_eq!(agent.output, expected);
    agent.wait_for("[INFO] agent: Serf agent starting");
    agent.wait_for(concat!("[INFO] agent: Fyrd version ", env!("CARGO_PKG_VERSION")));
    agent.wait_for("[INFO] serf: EventMemberJoin: n1 127.0.0.1");
    agent.wait_for("[INFO] agent: Received event: member-join");
}

#[test]
fn the_encryption_key_can_come_from_the_environment() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_fyrd"))
        .args(["agent", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
        .env("FYRD_ENCRYPT_KEY", "not base64")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(wait(&mut child), Some(1));
    let mut output = String::new();
    child.stdout.take().unwrap().read_to_string(&mut output).unwrap();
    assert_eq!(
        output,
        "==> Invalid encryption key: illegal base64 data at input byte 3\n"
    );
}

#[test]
fn a_failed_initial_join_exits_without_printing_the_log() {
    let port = free_port();
    let agent = Agent::spawn(&[&format!("-join=127.0.0.1:{port}"), "-log-level=trace"]);
    let (code, output) = agent.wait_for_exit();
    assert_eq!(code, Some(1));
    let refused =
        format!("\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:{port}: connect: connection refused\n");
    assert!(
        output.ends_with(&format!(
            "==> Joining cluster...(replay: false)\n==> 1 error occurred:\n{refused}\n\n"
        )),
        "{output}"
    );
}

#[test]
fn joins_are_retried_up_to_retry_max() {
    let port = free_port();
    let agent = Agent::start(&[
        &format!("-retry-join=127.0.0.1:{port}"),
        "-retry-max=1",
        "-retry-interval=1s",
    ]);
    let (code, output) = agent.wait_for_exit();

    assert_eq!(code, Some(1), "{output}");
    assert_eq!(
        output
            .matches("[INFO] agent: Joining cluster...(replay: false)")
            .count(),
        2,
        "{output}"
    );
    assert_eq!(
        output
            .matches("[WARN] agent: Join failed: 1 error occurred, retrying in 1s\n")
            .count(),
        1,
        "{output}"
    );
    // Each attempt logs its error once.
    assert_eq!(output.matches("connection refused").count(), 2, "{output}");
    assert!(
        output.contains("[ERR] agent: maximum retry join attempts made, exiting"),
        "{output}"
    );
}

#[test]
fn a_join_is_retried_until_a_member_answers() {
    let port = free_port();
    let target = format!("-retry-join=127.0.0.1:{port}");
    let mut first = Agent::start(&[&target, "-retry-interval=1s"]);
    first.wait_for("[WARN] agent: Join failed: ");
    let _second = Agent::start(&[&format!("-bind=127.0.0.1:{port}"), "-node=n2"]);
    first.wait_for("[INFO] agent: Join completed. Synced with 1 initial agents");
    first.wait_for("Received event: member-join");
    let members = String::from_utf8_lossy(&first.command(&["members"]).stdout).into_owned();
    assert!(members.contains("n2  ") && members.contains("alive"), "{members}");
}

#[test]
fn changed_tags_are_kept_in_the_tags_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tags.json");
    let flag = format!("-tags-file={}", path.display());
    let agent = Agent::start(&[&flag]);
    assert!(!path.exists());

    assert_eq!(
        agent.command(&["tags", "-set=b=2", "-set=a=1"]).status.code(),
        Some(0)
    );
    assert_eq!(
        fs::read_to_string(&path).unwrap(),
        "{\n  \"a\": \"1\",\n  \"b\": \"2\"\n}"
    );
    assert_eq!(
        agent.command(&["tags", "-set=a=3", "-delete=b"]).status.code(),
        Some(0)
    );

    // Too large a change is refused, and not kept.
    let large = agent.command(&["tags", &format!("-set=a={}", "x".repeat(600))]);
    assert_eq!(
        String::from_utf8_lossy(&large.stdout),
        "Error setting tags: Encoded length of tags exceeds limit of 512 bytes\n"
    );

    drop(agent);
    let mut agent = Agent::start(&[&flag]);
    agent.wait_for(&format!(
        "[INFO] agent: Restored 1 tag(s) from {}",
        path.display()
    ));
    let members = String::from_utf8_lossy(&agent.command(&["members"]).stdout).into_owned();
    assert!(members.trim_end().ends_with("a=3"), "{members}");
}

#[test]
fn the_agent_survives_a_closed_stdout_and_warns_of_lost_log_lines() {
    let mut agent = Agent::start(&["-log-level=trace"]);
    close_output(&mut agent);

    // Each accepted client causes a log line, which cannot be written.
    for _ in 0..3 {
        assert_eq!(agent.command(&["members"]).status.code(), Some(0));
    }

    let mut monitor = Command::new(env!("CARGO_BIN_EXE_fyrd"))
        .args(["monitor", &format!("-rpc-addr={}", agent.rpc)])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut monitor_lines = BufReader::new(monitor.stdout.take().unwrap()).lines();
    let lost = "[WARN] agent: Failed to write the log, so lines are being lost: broken pipe";
    assert!(monitor_lines.any(|line| line.unwrap().ends_with(lost)));
    monitor.kill().unwrap();
    monitor.wait().unwrap();
}

/// Signals that Go's runtime ignores do not stop the agent, and neither does SIGXFSZ.
#[test]
fn unused_signals_are_ignored() {
    let mut agent = Agent::start(&[]);
    let named = [
        "USR2", "PIPE", "ALRM", "VTALRM", "PROF", "IO", "PWR", "XCPU", "XFSZ",
    ]
    .map(str::to_owned);
    for name in named
        .into_iter()
        .chain((35..=64).map(|number| number.to_string()))
    {
        agent.signal(&name);
    }
    assert_eq!(agent.command(&["members"]).status.code(), Some(0));
    assert_eq!(agent.child.try_wait().unwrap(), None);
}

#[test]
fn a_low_file_limit_is_raised_and_limits_the_rpc_clients() {
    let launcher = ["sh", "-c", "ulimit -Sn 100; ulimit -Hn 200; exec \"$0\" \"$@\""].map(str::to_owned);
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").launcher(&launcher).start();
    agent.wait_for_log("(rpc_max_clients): the open file limit is 200");
}

/// Closes the read end of the agent's stdout by replacing it with an empty pipe.
fn close_output(agent: &mut Agent) {
    let mut silent = Command::new("true").stdout(Stdio::piped()).spawn().unwrap();
    agent.out = BufReader::new(silent.stdout.take().unwrap());
    silent.wait().unwrap();
}
