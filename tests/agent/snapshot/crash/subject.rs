//! An agent with a snapshot that is killed and started again, and its files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use fyrd_agent::rpc::client::Client;
use fyrd_runtime::snapshot;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::history::{Clocks, HandledEvent, StoredState};
use super::observer::{NodeState, Observer};
use crate::support::TIMEOUT;
use crate::support::port::Port;
use crate::support::process::KillOnDrop;

pub const SUBJECT: &str = "subject";

/// The pause between two checks of whether the agent has started.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The agent under test, across all its restarts.
pub struct Subject {
    directory: TempDir,
    gossip: Port,
    rpc: Port,
    args: Vec<String>,
    child: Option<KillOnDrop>,
    /// The process ID of each run.
    pids: Vec<u32>,
}

impl Subject {
    /// Keeps its files after the test.
    pub fn keep_files(&mut self) {
        self.directory.disable_cleanup(true);
        eprintln!(
            "what {SUBJECT} left behind is in {}",
            self.directory.path().display()
        );
    }

    pub fn new(key: &str, args: &[&str]) -> Subject {
        let encrypt = format!("-encrypt={key}");
        Subject {
            // A kill loses no written data, so a tmpfs is as good as a disk, and other programs cannot slow it down.
            directory: tempfile::tempdir_in("/dev/shm").expect("a directory in memory"),
            gossip: Port::reserve(),
            rpc: Port::reserve(),
            args: std::iter::once(encrypt.as_str())
                .chain(args.iter().copied())
                .map(str::to_owned)
                .collect(),
            child: None,
            pids: Vec::new(),
        }
    }

    /// Its gossip address.
    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.gossip.number()))
    }

    /// The number of the current or last run.
    pub fn run(&self) -> usize {
        self.pids.len() - 1
    }

    pub fn store(&self) -> PathBuf {
        self.directory.path().join("snapshot")
    }

    /// A path beside the snapshot.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts it, and does not wait until it answers.
    pub fn spawn(&mut self, more: &[String]) {
        assert!(self.child.is_none(), "it still runs");
        let log = File::create(self.file(&format!("log{}", self.pids.len() + 1))).expect("the log");
        let handled = self.file("handled");

        // The agent must not outlive the test, even if that is killed. The handler's `$PPID` identifies the run.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--", env!("CARGO_BIN_EXE_fyrd"), "agent"])
            .arg(format!("-node={SUBJECT}"))
            .arg(format!("-bind={}", self.addr()))
            .arg(format!("-rpc-addr={}", self.rpc_addr()))
            .arg(format!("-snapshot={}", self.store().display()))
            .arg(format!("-event-handler=user,query={}", handler(&handled)))
            .args(["-log-level=debug"])
            .args(&self.args)
            .args(more)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log"))
            .stderr(log)
            .spawn()
            .map(KillOnDrop)
            .expect("setpriv starts");
        self.pids.push(child.id());
        self.child = Some(child);
    }

    /// Waits until it answers a push/pull, and returns the answer.
    pub fn wait_for_state(&mut self, observer: &Observer) -> NodeState {
        let started_at = Instant::now();
        loop {
            match observer.fetch_state(self.addr()) {
                Ok(state) => return state,
                Err(reason) => assert!(started_at.elapsed() < TIMEOUT, "{reason}\n{}", self.log()),
            }
            self.assert_running();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Connects to its RPC as soon as it can.
    pub fn client(&mut self, runtime: &Runtime) -> Client {
        let started_at = Instant::now();
        loop {
            match runtime.block_on(Client::connect(&self.rpc_addr(), None)) {
                Ok(client) => return client,
                Err(reason) => assert!(started_at.elapsed() < TIMEOUT, "{reason}\n{}", self.log()),
            }
            self.assert_running();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("it can be killed");
            let status = child.wait().expect("its end");
            assert_eq!(status.code(), None, "it ended by itself\n{}", self.log());
        }
    }

    /// All that its handler has handled.
    pub fn handled(&self) -> Vec<HandledEvent> {
        let run = |pid: u32| self.pids.iter().position(|known| *known == pid);
        read_handled(&self.file("handled"), run)
    }

    /// Reads a copy of the snapshot, so that the next run finds the original untouched.
    pub fn stored(&self) -> StoredState {
        assert!(self.child.is_none(), "it still runs");
        let copy = self.file("copy");
        copy_directory(&self.store(), &copy).expect("a copy of the store");
        read_store(&copy)
    }

    /// Whether the last run has timed out waiting for the disk.
    pub fn disk_was_slow(&self) -> bool {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&log).contains("the snapshot's disk is slow")
    }

    /// The last lines of its log.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.log_path()).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(80)..].join("\n")
    }

    fn log_path(&self) -> PathBuf {
        self.file(&format!("log{}", self.pids.len()))
    }

    fn rpc_addr(&self) -> String {
        format!("127.0.0.1:{}", self.rpc.number())
    }

    fn assert_running(&mut self) {
        let ended = self
            .child
            .as_mut()
            .expect("it runs")
            .try_wait()
            .expect("its state");
        assert!(ended.is_none(), "it ended with {ended:?}\n{}", self.log());
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        // Kill the process before its log is read and its ports are released.
        self.child = None;
        if std::thread::panicking() {
            eprintln!("---- end of the log of {SUBJECT} ----\n{}\n", self.log());
        }
    }
}

/// A handler that appends a line for each event and query.
pub fn handler(to: &Path) -> String {
    let variables = "$PPID $SERF_EVENT $SERF_USER_EVENT$SERF_QUERY_NAME $SERF_USER_LTIME$SERF_QUERY_LTIME";
    format!("echo \"{variables}\" >> {}", to.display())
}

/// Reads the file of a [`handler`].
pub fn read_handled(from: &Path, run: impl Fn(u32) -> Option<usize>) -> Vec<HandledEvent> {
    let text = fs::read_to_string(from).unwrap_or_default();
    let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
    let line = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let [pid, kind, name, ltime] = words[..] else {
            panic!("an odd line of the handler: {line:?}");
        };
        HandledEvent {
            kind: kind.to_owned(),
            name: name.to_owned(),
            ltime: ltime.parse().expect("a Lamport time"),
            run: run(pid.parse().expect("a process")),
        }
    };
    complete.lines().map(line).collect()
}

/// Reads a snapshot as the product does.
pub fn read_store(path: &Path) -> StoredState {
    let contents = snapshot::read(path).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(contents.unreadable, 0, "entries that cannot be read");
    let persisted = contents.memory;

    let members: BTreeMap<String, String> = persisted
        .members
        .iter()
        .map(|member| (member.facts.name.to_string(), member.status.as_str().to_owned()))
        .collect();
    let events = persisted.events.iter();
    StoredState {
        clocks: Clocks {
            incarnation: persisted.marks.incarnation.into(),
            member: persisted.marks.member,
            event: persisted.marks.event,
            query: persisted.marks.query,
        },
        members,
        events: events
            .map(|event| (event.ltime, event.name.to_string()))
            .collect(),
        queries: persisted.queries.iter().map(|(ltime, _)| *ltime).collect(),
    }
}

/// Replaces the directory `to` by a copy of `from`.
pub fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
