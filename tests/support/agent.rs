//! A Fyrd or Serf agent as a child process, with its own ports, working directory and log.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use super::port::Port;
use super::process::KillOnDrop;
use super::{CommandOutput, Kind, Member, SERF_REPAIR_TIMEOUT, TIMEOUT, eventually, parse_members, signal};

/// Both Fyrd and Serf print this once startup, including joins, has succeeded.
const READY: &str = "Log data will now stream in";

/// The file in the agent's directory that gets its output.
const LOG: &str = "agent.log";

/// The directory in the agent's own that holds its default snapshot, so that no test writes into a real home.
pub const STATE_DIRECTORY: &str = ".state";

/// The number of lines of each log that a failing test prints.
const TAIL_LINES: usize = 60;

/// Another program may take a port in the instant before the agent binds it, and Serf can crash as it starts.
const START_ATTEMPTS: usize = 5;

/// Serf reads packets before it has stored its pointer to memberlist. If it answers a query in that instant, its stack trace
/// has this call with a nil receiver.
const SERF_STARTUP_CRASH: &str = "(*Memberlist).rawSendMsgPacket(0x0,";

/// The binary, flags and files with which to start an [`Agent`].
#[derive(Clone, Debug)]
pub struct AgentBuilder {
    kind: Kind,
    name: String,
    host: String,
    args: Vec<String>,
    launcher: Vec<String>,
    token: Option<String>,
    port: Option<u16>,
    files: Vec<(String, String)>,
}

impl AgentBuilder {
    /// An agent of this kind and name on 127.0.0.1.
    pub fn new(kind: Kind, name: &str) -> AgentBuilder {
        AgentBuilder {
            kind,
            name: name.to_owned(),
            host: "127.0.0.1".to_owned(),
            args: Vec::new(),
            launcher: Vec::new(),
            token: None,
            port: None,
            files: Vec::new(),
        }
    }

    /// Sets the bind address. Put an IPv6 address in brackets.
    pub fn host(mut self, host: &str) -> AgentBuilder {
        self.host = host.to_owned();
        self
    }

    /// Uses the same gossip port as `other`, which must be bound to a different address.
    pub fn same_port_as(mut self, other: &Agent) -> AgentBuilder {
        self.port = Some(other.gossip_port());
        self
    }

    /// Uses this gossip port, which the caller keeps reserved.
    pub fn port(mut self, port: &Port) -> AgentBuilder {
        self.port = Some(port.number());
        self
    }

    /// Adds a flag; `{port}` in it stands for the gossip port, `{rpc}` for the RPC port.
    pub fn arg(mut self, arg: impl Into<String>) -> AgentBuilder {
        self.args.push(arg.into());
        self
    }

    /// Adds flags.
    pub fn args<S: Into<String>>(mut self, args: impl IntoIterator<Item = S>) -> AgentBuilder {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Creates a file in the working directory of the agent and its handlers. Scripts are made executable.
    pub fn with_file(mut self, name: &str, text: &str) -> AgentBuilder {
        self.files.push((name.to_owned(), text.to_owned()));
        self
    }

    /// Sets the encryption key. `None` leaves encryption off.
    pub fn key(self, key: Option<&str>) -> AgentBuilder {
        self.args(key.map(|key| format!("-encrypt={key}")))
    }

    /// Joins through this agent while starting.
    pub fn join(self, seed: &Agent) -> AgentBuilder {
        let address = seed.address();
        self.arg(format!("-join={address}"))
    }

    /// Runs the agent and its CLI commands under a wrapper, such as `nsenter` or `env`.
    pub fn launcher(mut self, launcher: &[String]) -> AgentBuilder {
        self.launcher = launcher.to_vec();
        self
    }

    /// Sets the RPC token that CLI commands such as [`Agent::members`] use.
    pub fn token(mut self, token: &str) -> AgentBuilder {
        self.token = Some(token.to_owned());
        self
    }

    /// Starts the agent and waits until startup is complete.
    #[track_caller]
    pub fn start(self) -> Agent {
        let described = format!("{self:?}");
        match self.try_start() {
            Ok(agent) => agent,
            Err(exit) => panic!("the agent did not start: {described}\n{exit:?}"),
        }
    }

    /// Starts the agent. Returns an error if it exits during startup.
    pub fn try_start(self) -> Result<Agent, EarlyExit> {
        for _ in 1..START_ATTEMPTS {
            match self.clone().try_start_once() {
                Err(exit) if exit.output.contains("address already in use") => {}
                result => return result,
            }
        }
        self.try_start_once()
    }

    /// Like [`AgentBuilder::try_start`], but does not retry if a port is in use.
    pub fn try_start_once(self) -> Result<Agent, EarlyExit> {
        let mut agent = Agent {
            builder: self,
            gossip: Port::reserve(),
            rpc: Port::reserve(),
            directory: tempfile::tempdir().expect("a temporary directory"),
            child: None,
        };
        for (name, text) in &agent.builder.files {
            agent.write(name, text);
        }
        agent.launch()?;
        Ok(agent)
    }
}

/// The status and output of an agent that exited during startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EarlyExit {
    /// The exit status, or `None` if a signal killed it.
    pub code: Option<i32>,
    /// Everything it printed.
    pub output: String,
}

/// A running agent. Dropping it kills the process, and prints the end of its log if the test is failing.
#[derive(Debug)]
pub struct Agent {
    builder: AgentBuilder,
    gossip: Port,
    rpc: Port,
    directory: TempDir,
    child: Option<KillOnDrop>,
}

impl Agent {
    pub fn name(&self) -> &str {
        &self.builder.name
    }

    /// Which binary the agent runs.
    pub fn kind(&self) -> Kind {
        self.builder.kind
    }

    /// How long the agent may take to learn of a change to another member. Fyrd notices within a few probes that it
    /// has missed one, and Serf does not.
    pub fn member_list_timeout(&self) -> Duration {
        if self.kind() == Kind::Serf {
            SERF_REPAIR_TIMEOUT
        } else {
            TIMEOUT
        }
    }

    /// The UDP and TCP gossip port.
    pub fn gossip_port(&self) -> u16 {
        self.builder.port.unwrap_or(self.gossip.number())
    }

    /// The RPC port, always on 127.0.0.1.
    pub fn rpc_port(&self) -> u16 {
        self.rpc.number()
    }

    /// The gossip address for others: `host:port`.
    pub fn address(&self) -> String {
        let host = if self.builder.host == "0.0.0.0" {
            "127.0.0.1"
        } else {
            &self.builder.host
        };
        format!("{host}:{}", self.gossip_port())
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the agent runs").id()
    }

    /// A file in the agent's own directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The content of a file in its directory; empty if there is no file.
    pub fn read(&self, name: &str) -> String {
        let bytes = std::fs::read(self.file(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The lines of a file in its directory.
    pub fn lines(&self, name: &str) -> Vec<String> {
        self.read(name).lines().map(str::to_owned).collect()
    }

    /// Writes a file in the agent's directory, creating parent directories. Scripts are made executable.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.file(name);
        std::fs::create_dir_all(path.parent().expect("a directory")).expect("its directory");
        std::fs::write(&path, text).expect("a file");
        #[cfg(unix)]
        if text.starts_with("#!") {
            use std::os::unix::fs::PermissionsExt;
            let mode = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(&path, mode).expect("its mode");
        }
    }

    /// The agent's output, over all its restarts.
    pub fn log(&self) -> String {
        self.read(LOG)
    }

    /// The number of times that the output contains this text.
    pub fn log_count(&self, text: &str) -> usize {
        self.log().matches(text).count()
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        self.wait_for_log_count(text, 1);
    }

    /// Waits until the log contains `text` at least `times` times.
    #[track_caller]
    pub fn wait_for_log_count(&self, text: &str, times: usize) {
        let what = format!("{} says {text:?} {times} times", self.name());
        eventually(&what, TIMEOUT, || {
            let log = self.log();
            if log.matches(text).count() >= times {
                Ok(())
            } else {
                Err(log)
            }
        });
    }

    /// Sends a signal by name.
    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// Kills the process with SIGKILL.
    #[track_caller]
    pub fn kill(&mut self) {
        assert!(
            self.builder.kind != Kind::Windows,
            "wine can leak the sockets of a killed program: use Wine::crash"
        );
        self.child = None;
    }

    /// Waits for the process to exit, and returns its exit status.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let name = self.builder.name.clone();
        let child = self.child.as_mut().expect("the agent runs");
        let status = eventually(&format!("{name} ends"), TIMEOUT, || {
            child
                .try_wait()
                .map_err(|error| error.to_string())?
                .ok_or_else(|| "still running".to_owned())
        });
        self.child = None;
        status.code()
    }

    /// Panics if the process has exited.
    #[track_caller]
    pub fn assert_running(&mut self) {
        let exit = self
            .child
            .as_mut()
            .expect("the agent runs")
            .try_wait()
            .expect("its state");
        assert!(
            exit.is_none(),
            "{} ended with {exit:?}\n{}",
            self.builder.name,
            self.log()
        );
    }

    /// Restarts a stopped agent with the same flags and ports.
    #[track_caller]
    pub fn restart(&mut self) {
        if let Err(exit) = self.try_restart() {
            panic!("{} did not start again: {exit:?}", self.builder.name);
        }
    }

    /// Restarts a stopped agent. Returns an error if it exits during startup.
    #[track_caller]
    pub fn try_restart(&mut self) -> Result<(), EarlyExit> {
        assert!(self.child.is_none(), "{} still runs", self.builder.name);
        if self.builder.kind == Kind::Windows {
            self.wait_for_wine();
        }
        self.launch()
    }

    /// Restarts stopped agents simultaneously, and waits until all are running.
    #[track_caller]
    pub fn restart_together(mut agents: Vec<&mut Agent>) {
        let starts: Vec<usize> = agents.iter_mut().map(|agent| agent.spawn()).collect();
        for (agent, start) in agents.into_iter().zip(starts) {
            agent.await_start(start).expect("the agent starts");
        }
    }

    /// Waits until the wine server, which owns the sockets of its programs, has closed those of the stopped agent.
    #[track_caller]
    fn wait_for_wine(&self) {
        const LISTENING: [&str; 2] = ["0A", "07"];
        let (_wine, host) = self.builder.launcher.split_last().expect("a launcher");
        let ports = [self.gossip_port(), self.rpc_port()].map(|port| format!(":{port:04X}"));

        eventually("wine closes the agent's ports", TIMEOUT, || {
            let tables = ["tcp", "tcp6", "udp", "udp6"].map(|table| format!("/proc/net/{table}"));
            let read = Command::new("env").args(host).arg("cat").args(tables).output();
            let sockets = String::from_utf8(read.expect("cat").stdout).expect("text");
            let open = sockets.lines().find(|line| {
                let fields: Vec<&str> = line.split_whitespace().collect();
                ports.iter().any(|port| fields[1].ends_with(port)) && LISTENING.contains(&fields[3])
            });
            open.map_or(Ok(()), |line| Err(line.to_owned()))
        });
    }

    /// The arguments that [`Agent::set_args`] replaces.
    pub fn args(&self) -> &[String] {
        &self.builder.args
    }

    /// Replaces the extra flags for the next start.
    pub fn set_args(&mut self, args: Vec<String>) {
        self.builder.args = args;
    }

    /// Gives a stopped agent a new gossip port. Returns the old one.
    pub fn change_gossip_port(&mut self) -> Port {
        self.set_gossip_port(Port::reserve())
    }

    /// Gives a stopped agent this gossip port. Returns the old one.
    pub fn set_gossip_port(&mut self, port: Port) -> Port {
        assert!(self.child.is_none(), "{} still runs", self.builder.name);
        std::mem::replace(&mut self.gossip, port)
    }

    /// Gives a stopped agent a new node name.
    pub fn rename(&mut self, name: &str) {
        assert!(self.child.is_none(), "{} still runs", self.builder.name);
        name.clone_into(&mut self.builder.name);
    }

    /// Switches a stopped agent to another binary, keeping its flags, ports and directory.
    pub fn set_kind(&mut self, kind: Kind) {
        assert!(self.child.is_none(), "{} still runs", self.builder.name);
        self.builder.kind = kind;
    }

    /// Stores the agent's present state by sending the event `flush`, which succeeds once it is in the snapshot.
    #[track_caller]
    pub fn flush_snapshot(&self) {
        self.cli(&["event", "-coalesce=false", "flush"]).success();
    }

    /// Waits until this Serf agent has flushed its clocks to the snapshot at `path`. Serf flushes only on an append at
    /// least half a second after the last flush, so this sends queries to cause appends.
    #[track_caller]
    pub fn wait_for_serf_snapshot(&self, path: &Path) {
        eventually("the snapshot holds the clocks", TIMEOUT, || {
            self.cli(&["query", "-no-ack", "-timeout=600ms", "settle"])
                .success();
            let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
            let info = self.info();

            let missing = ["clock", "event-clock", "query-clock"].into_iter().find(|clock| {
                let info_key = match *clock {
                    "clock" => "member_time",
                    "event-clock" => "event_time",
                    _ => "query_time",
                };
                let time: u64 = info["serf"][info_key].parse().unwrap();
                // Serf does not record a clock that has never advanced.
                time > 1 && !text.contains(&format!("\n{clock}: {}\n", time - 1))
            });
            missing.map_or(Ok(()), |clock| {
                Err(format!("{clock} of {info:?} is not in {text}"))
            })
        });
    }

    /// Runs a CLI command against the agent, using the agent's own binary.
    pub fn cli(&self, args: &[&str]) -> CommandOutput {
        self.cli_as(self.builder.kind, args)
    }

    /// Runs a CLI command against the agent, using the binary `kind`. `args` starts with the subcommand.
    pub fn cli_as(&self, kind: Kind, args: &[&str]) -> CommandOutput {
        self.cli_wrapped(kind, args, &[])
    }

    /// Runs a CLI command, and answers its confirmation prompt with "yes".
    pub fn cli_confirmed(&self, args: &[&str]) -> CommandOutput {
        self.cli_wrapped(self.builder.kind, args, &["sh", "-c", "echo yes | \"$0\" \"$@\""])
    }

    fn cli_wrapped(&self, kind: Kind, args: &[&str], shell: &[&str]) -> CommandOutput {
        let address = format!("-rpc-addr=127.0.0.1:{}", self.rpc_port());
        let token = self
            .builder
            .token
            .as_ref()
            .map(|token| format!("-rpc-auth={token}"));
        let (command, rest) = args.split_first().expect("a command");
        let mut line = vec![*command, address.as_str()];
        line.extend(token.as_deref());
        line.extend(rest);

        let shell = shell.iter().map(|&word| word.to_owned());
        let launcher: Vec<String> = self.builder.launcher.iter().cloned().chain(shell).collect();
        kind.run_with(&line, &launcher, &[])
    }

    /// The agent's own view of the cluster, sorted by name.
    pub fn members(&self) -> Result<Vec<Member>, String> {
        self.members_by(self.builder.kind)
    }

    /// The agent's member list, as printed by the CLI of `kind`.
    pub fn members_by(&self, kind: Kind) -> Result<Vec<Member>, String> {
        let listing = self.cli_as(kind, &["members", "-format=json"]);
        if listing.code != Some(0) {
            return Err(format!("`members` of {} failed: {listing:?}", self.builder.name));
        }
        parse_members(&listing.stdout)
    }

    /// The status of each member by name, as the agent sees it.
    pub fn statuses(&self) -> Result<BTreeMap<String, String>, String> {
        Ok(self
            .members()?
            .into_iter()
            .map(|member| (member.name, member.status))
            .collect())
    }

    /// `info -format=json`: groups of keys and values, all strings.
    #[track_caller]
    pub fn info(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let json = self.cli(&["info", "-format=json"]).success();
        serde_json::from_str(&json).unwrap_or_else(|error| panic!("{error} in {json}"))
    }

    fn command_line(&self) -> Vec<String> {
        let port = self.gossip_port();
        // Agents must not outlive the test, even if it is killed.
        let mut line: Vec<String> = ["setpriv", "--pdeathsig", "KILL", "--"].map(str::to_owned).into();
        line.extend(self.builder.launcher.iter().cloned());
        line.extend([
            self.builder.kind.program().to_owned(),
            "agent".to_owned(),
            format!("-node={}", self.builder.name),
            format!("-bind={}:{port}", self.builder.host),
            format!("-rpc-addr=127.0.0.1:{}", self.rpc.number()),
        ]);
        line.extend(
            self.builder
                .args
                .iter()
                .map(|arg| arg.replace("{port}", &port.to_string()))
                .map(|arg| arg.replace("{rpc}", &self.rpc.number().to_string())),
        );
        line
    }

    fn launch(&mut self) -> Result<(), EarlyExit> {
        let start = self.spawn();
        self.await_start(start)
    }

    /// Changes the launcher for the next start.
    pub fn set_launcher(&mut self, launcher: &[String]) {
        self.builder.launcher = launcher.to_vec();
    }

    /// Starts the process, and returns the length of the log before that.
    fn spawn(&mut self) -> usize {
        let start = self.read(LOG).len();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.file(LOG))
            .expect("the log file");

        let line = self.command_line();
        let child = Command::new(&line[0])
            .args(&line[1..])
            .current_dir(self.directory.path())
            .env("STATE_DIRECTORY", self.file(STATE_DIRECTORY))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log file"))
            .stderr(log)
            .spawn()
            .map(KillOnDrop)
            .unwrap_or_else(|error| panic!("{}: {error}", line[0]));
        self.child = Some(child);
        start
    }

    /// Waits until the agent runs, and restarts a Serf that has crashed meanwhile, as its supervisor would.
    fn await_start(&mut self, mut start: usize) -> Result<(), EarlyExit> {
        for _ in 1..START_ATTEMPTS {
            match self.await_ready_or_exit(start) {
                Err(exit) if exit.output.contains(SERF_STARTUP_CRASH) => start = self.spawn(),
                result => return result,
            }
        }
        self.await_ready_or_exit(start)
    }

    fn await_ready_or_exit(&mut self, start: usize) -> Result<(), EarlyExit> {
        eventually(
            &format!("{} runs", self.builder.name),
            Duration::from_secs(60),
            || {
                let exit = self
                    .child
                    .as_mut()
                    .and_then(|child| child.try_wait().ok().flatten());
                let output = self.log().get(start..).unwrap_or_default().to_owned();
                match exit {
                    Some(status) => {
                        self.child = None;
                        Ok(Err(EarlyExit {
                            code: status.code(),
                            output,
                        }))
                    }
                    None if output.contains(READY) => Ok(Ok(())),
                    None => Err(output),
                }
            },
        )
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // Kill the process before its log is read and its ports are released.
        self.child = None;
        if std::thread::panicking() {
            let log = self.log();
            // Serf logs each poll, which would push everything else out of the tail.
            let lines: Vec<&str> = log
                .lines()
                .filter(|line| !line.contains("agent.ipc: Accepted client"))
                .collect();
            let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            eprintln!(
                "---- end of the log of {} ----\n{}\n",
                self.builder.name,
                tail.join("\n")
            );
        }
    }
}
