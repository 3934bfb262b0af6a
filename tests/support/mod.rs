//! Shared code of the black-box tests: runs Fyrd and Serf agents as child processes, calls their CLIs, and polls for a
//! state.
//!
//! Nothing here knows a wire format. Agents are driven only through flags, signals, sockets and their output.

// Every test binary compiles its own copy and uses a part of it.
#![allow(dead_code, unused_imports)]

pub mod agent;
#[cfg(unix)]
pub mod backup;
pub mod device;
pub mod disk;
pub mod embedded;
pub mod event_client;
pub mod event_scope;
#[cfg(target_os = "linux")]
pub mod hosts;
#[cfg(unix)]
pub mod http;
pub mod keys;
pub mod lockout;
pub mod network;
pub mod once_jobs;
pub mod port;
pub mod process;
pub mod prometheus;
pub mod restarts;
pub mod rough;
pub mod theft;
pub mod tier;
#[cfg(unix)]
pub mod tree;
#[cfg(unix)]
pub mod users;
#[cfg(unix)]
pub mod wine;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub use agent::{Agent, AgentBuilder};
use tier::Tier;

/// Long enough for every state change on a machine that is busy with other tests as well.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Long enough for Serf to repair what gossip has missed. Only its regular push/pull does that, and with `wan` the
/// first one comes 60 to 120 s after its start.
pub const SERF_REPAIR_TIMEOUT: Duration = Duration::from_secs(200);

/// Most polls spawn a command, so they back off to this interval to save CPU time.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A command that takes longer than this counts as hung.
const COMMAND_TIMEOUT_SECONDS: &str = "90";

/// Keys of the three AES lengths, in base64; the last is the key of the encrypted test vectors.
pub const KEY_16: &str = "kW9qBzL3yXv0T2mN8sRdGg==";
/// See [`KEY_16`].
pub const KEY_24: &str = "b0Zr4yQmW1Xh7uKpTgD2sVn9LcJeA6Rf";
/// See [`KEY_16`].
pub const KEY_32: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Which binary runs an agent or a CLI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Serf, as the distribution packages it.
    Serf,
    /// The program under test.
    Fyrd,
    /// Fyrd built for Windows. It needs wine as its launcher.
    Windows,
}

impl Kind {
    /// The path or name of the program.
    pub fn program(self) -> &'static str {
        match self {
            Kind::Serf => serf_program(),
            Kind::Fyrd => env!("CARGO_BIN_EXE_fyrd"),
            Kind::Windows => concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/target/windows/x86_64-pc-windows-gnu/debug/fyrd.exe"
            ),
        }
    }

    /// Runs a command to completion.
    pub fn run(self, args: &[&str]) -> CommandOutput {
        self.run_with(args, &[], &[])
    }

    /// Runs a command to completion, under a wrapper such as `nsenter` and with extra environment variables.
    pub fn run_with(self, args: &[&str], launcher: &[String], env: &[(&str, &str)]) -> CommandOutput {
        let mut command = Command::new("timeout");
        // `config validate` would warn about the tests' own variables, such as FYRD_TEST_TIMEOUT.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"FYRD_") {
                command.env_remove(name);
            }
        }
        // A command may start an agent, or look for its default snapshot.
        let state = tempfile::tempdir().expect("a temporary directory");
        let output = command
            .arg(COMMAND_TIMEOUT_SECONDS)
            .args(launcher)
            .arg(self.program())
            .args(args)
            .env_remove("SERF_RPC_ADDR")
            .env_remove("SERF_RPC_AUTH")
            .env("STATE_DIRECTORY", state.path())
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .output()
            .expect("coreutils' `timeout` starts");
        CommandOutput {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Panics if Serf is missing, because skipping the test would leave compatibility unchecked.
fn serf_program() -> &'static str {
    Tier::Tools.require();
    static CHECKED: OnceLock<bool> = OnceLock::new();
    let present = CHECKED.get_or_init(|| {
        let probe = Command::new("serf")
            .arg("version")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        probe.is_ok_and(|status| status.success())
    });
    assert!(
        present,
        "the real `serf` is needed on the PATH for these tests; on Debian: apt-get install serf (tests/run does it)"
    );
    "serf"
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    /// The exit status: `None` if a signal killed the command, 124 if it timed out.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded, and returns its stdout.
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "the command failed: {self:?}");
        self.stdout
    }
}

/// A member in the output of `members -format=json`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// `ip:port`.
    pub addr: String,
    /// The gossip port.
    pub port: u16,
    pub tags: BTreeMap<String, String>,
    /// `alive`, `leaving`, `left` or `failed`.
    pub status: String,
    /// Delegate protocol versions: `min`, `max`, `version`.
    pub protocol: BTreeMap<String, u8>,
}

/// Reads the output of `members -format=json`, sorted by name.
pub fn parse_members(json: &str) -> Result<Vec<Member>, String> {
    #[derive(serde::Deserialize)]
    struct Listing {
        members: Option<Vec<Member>>,
    }
    let listing: Listing = serde_json::from_str(json).map_err(|error| format!("{error} in {json:?}"))?;
    let mut members = listing.members.unwrap_or_default();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(members)
}

/// Polls `probe` until it returns `Ok`. Panics with its last error after `within`.
#[track_caller]
pub fn eventually<T>(what: &str, within: Duration, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    let mut pause = Duration::from_millis(5);
    loop {
        match probe() {
            Ok(value) => return value,
            Err(last) if start.elapsed() > within => {
                panic!("not within {within:?}: {what}\nlast state: {last}");
            }
            Err(_) => std::thread::sleep(pause),
        }
        pause = (2 * pause).min(MAX_POLL_INTERVAL);
    }
}

/// Polls until `holds` returns true, for at most [`TIMEOUT`].
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, TIMEOUT, || {
        holds().then_some(()).ok_or_else(|| "it does not hold".to_owned())
    });
}

/// Sends five events, and asserts that their median time to `to` is below a second. Only gossip is that fast:
/// within [`TIMEOUT`], a push/pull delivers an event that gossip has lost. The events are called `name` and a
/// number.
#[track_caller]
pub fn assert_fast_gossip(from: &Agent, to: &Agent, name: &str) {
    let mut times = Vec::new();
    for number in 0..5 {
        let event = format!("{name}{number}");
        from.cli(&["event", "-coalesce=false", &event]).success();
        let sent = Instant::now();
        to.wait_for_log(&format!("Received event: user-event: {event}"));
        times.push(sent.elapsed());
    }

    times.sort();
    let from = from.name();
    let to = to.name();
    let median = times[times.len() / 2];
    assert!(
        median < Duration::from_secs(1),
        "events from {from} to {to} took {times:?}"
    );
}

/// Counts the log entries of each user event whose name begins with `prefix`.
///
/// An event is not always the last one on its line: Serf writes the line break separately, so another one may
/// come in between.
pub fn count_logged_events(log: &str, prefix: &str) -> BTreeMap<String, usize> {
    let mut times = BTreeMap::new();
    for text in log.split("Received event: user-event: ").skip(1) {
        let event = text.split_whitespace().next().unwrap_or_default();
        if event.starts_with(prefix) {
            *times.entry(event.to_owned()).or_default() += 1;
        }
    }
    times
}

/// Waits until each of `agents` lists exactly the `(name, status)` pairs in `want`.
#[track_caller]
pub fn wait_for_statuses(agents: &[&Agent], want: &[(&str, &str)]) {
    let want: BTreeMap<String, String> = want.iter().map(|(n, s)| (n.to_string(), s.to_string())).collect();
    for agent in agents {
        eventually(
            &format!("{} sees {want:?}", agent.name()),
            agent.member_list_timeout(),
            || {
                let seen: BTreeMap<String, String> = agent.statuses()?;
                if seen == want {
                    Ok(())
                } else {
                    Err(format!("{} sees {seen:?}", agent.name()))
                }
            },
        );
    }
}

/// Waits until `agents` list each other as alive, and list no other member.
#[track_caller]
pub fn wait_all_alive(agents: &[&Agent]) {
    let want: Vec<(&str, &str)> = agents.iter().map(|agent| (agent.name(), "alive")).collect();
    wait_for_statuses(agents, &want);
}

/// Runs each case in its own thread, since cases mostly wait. Panics with a list of those that failed.
#[track_caller]
pub fn run_in_parallel<C: Sync + std::fmt::Debug>(cases: &[C], test: impl Fn(&C) + Sync) {
    let test = &test;
    let failed: Vec<String> = std::thread::scope(|scope| {
        // The tier is looked up by thread name, so each thread takes the test's name.
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        let start = |case| {
            let thread = std::thread::Builder::new().name(name.clone());
            (
                case,
                thread.spawn_scoped(scope, move || test(case)).expect("a thread"),
            )
        };
        let running: Vec<_> = cases.iter().map(start).collect();

        let ended = running.into_iter().map(|(case, thread)| (case, thread.join()));
        ended
            .filter(|(_, result)| result.is_err())
            .map(|(case, _)| format!("{case:?}"))
            .collect()
    });
    assert!(
        failed.is_empty(),
        "these cases failed (their reasons are above): {failed:#?}"
    );
}

/// Sends a signal by name (`STOP`, `CONT`, `INT`, `KILL`, ...) to a process that a test started.
pub fn signal(pid: u32, name: &str) {
    let sent = Command::new("sh")
        .arg("-c")
        .arg(format!("kill -{name} {pid}"))
        .status();
    assert!(
        sent.is_ok_and(|status| status.success()),
        "signal {name} to process {pid}"
    );
}
