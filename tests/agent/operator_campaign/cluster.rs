//! Performs an operator's actions on real agents, and records them in the model.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::actions::{Action, HOSTS, HandlerChange, JoinMode, KeyStep, SERF_HOST, Setup, Signal};
use super::findings::Finding;
use super::host::{Config, Host, SECOND_KEY, key};
use super::journal::Journal;
use super::model::events::Events;
use super::model::jobs::Jobs;
use super::model::keys::Keys;
use super::model::queries::Queries;
use super::model::runs::{FAILING_START, Handler, Run};
use crate::support::port::Port;
use crate::support::process::KillOnDrop;
use crate::support::{Agent, CommandOutput, Kind, eventually};

/// Long enough for two push/pulls with `wan` on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);

pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The hosts of both clusters, and the model of them.
pub struct Cluster {
    pub setup: Setup,
    pub hosts: Vec<Host>,
    pub events: Events,
    pub jobs: Jobs,
    pub keys: Keys,
    pub queries: Queries,
    key_command: Option<KeyCommand>,
    /// The last field, so that it is printed below the logs of the agents.
    pub journal: Journal,
}

/// A key command that runs in the background. Its output goes to the file `keys.out` of its host.
struct KeyCommand {
    leader: usize,
    child: KillOnDrop,
}

/// Forms a cluster, carries out the actions, and lets it settle. Panics at the first broken invariant.
pub fn run(title: &str, setup: Setup, actions: &[Action]) {
    let mut cluster = Cluster {
        setup,
        hosts: Vec::new(),
        events: Events::default(),
        jobs: Jobs::default(),
        keys: Keys::default(),
        queries: Queries::default(),
        key_command: None,
        journal: Journal::new(title),
    };
    cluster.journal.note(format_args!("{setup:?}"));

    let hosts = if setup.starts_alone { 1 } else { HOSTS };
    for _ in 0..hosts {
        cluster.add_host(0, JoinMode::Dials);
    }
    cluster.settle();
    actions.iter().for_each(|action| cluster.perform(action));
    cluster.settle();
}

impl Cluster {
    fn perform(&mut self, action: &Action) {
        match *action {
            Action::Send(host)
            | Action::Query(host)
            | Action::Keys(host, _)
            | Action::Flush(host)
            | Action::ForceLeave(host, _)
            | Action::Reload(host, _)
                if !self.hosts[host].is_up => {}
            Action::Send(host) => {
                self.send(host);
            }
            Action::Query(host) => self.query(host),
            Action::Keys(host, step) => self.begin_key_command(host, step),
            Action::AwaitKeys(limit) => self.await_key_command(limit),
            Action::AdoptKey => self.adopt_key(),
            Action::ConfigureKey(host) => self.configure_key(host, self.keys.current),
            Action::Stop(ref hosts, signal) => self.stop(hosts, signal),
            Action::Start(host) => self.start(host),
            Action::Shrink(signal) => self.shrink(signal),
            Action::RestartTogether(ref hosts, sender) => self.restart_together(hosts, sender),
            Action::SendAndLeave(ref hosts, pause) => self.send_and_leave(hosts, pause),
            Action::GoSilent(host, sender) => self.go_silent(host, sender),
            Action::FailToStart(host) => self.fail_to_start(host),
            Action::RunUnderOtherName(host) => self.run_under_other_name(host),
            Action::Rename(host) => self.rename(host),
            Action::Flush(host) => self.flush(host),
            Action::ForceLeave(by, host) => self.force_leave(by, host),
            Action::AwaitFailure(by, host) => self.await_failure(by, host),
            Action::SlowDownHandler(host) => self.shell(host, "touch hold"),
            Action::AwaitBacklog(host) => self.await_backlog(host),
            Action::ReleaseRuns(host) => self.release_runs(host),
            Action::Reload(host, change) => self.reload(host, change),
            Action::DeleteSnapshot(host, join_mode) => self.delete_snapshot(host, join_mode),
            Action::CopySnapshot(host) => {
                let state = self.hosts[host].config.state_directory();
                self.shell(host, &format!("rm -rf backup && cp -a {state} backup"));
                self.events.copy_snapshot(host);
            }
            Action::RestoreSnapshot(host) => {
                let state = self.hosts[host].config.state_directory();
                self.shell(host, &format!("rm -r {state} && cp -a backup {state}"));
                // A key that is newer than the backup does not find a default snapshot.
                self.hosts[host].needs_dial = self.hosts[host].config.has_default_snapshot();
                self.events.restore_snapshot(host);
                self.keys.lose_snapshot(host);
            }
            Action::AddHost(join_mode) => self.add_host(0, join_mode),
            Action::FormSecondCluster => (0..2).for_each(|_| self.add_host(1, JoinMode::Dials)),
            Action::Move(host) => self.move_host(host),
            Action::Pause(time) => thread::sleep(time),
            Action::Settle => self.settle(),
        }
    }

    /// The hosts of a cluster.
    pub fn members(&self, cluster: usize) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|&host| self.hosts[host].cluster == cluster)
            .collect()
    }

    /// The hosts of the first cluster that are up.
    pub fn running(&self) -> Vec<usize> {
        let mut hosts = self.members(0);
        hosts.retain(|&host| self.hosts[host].is_up);
        hosts
    }

    /// Runs a command of the agent's program, and records it.
    pub fn cli(&mut self, host: usize, args: &[&str]) -> CommandOutput {
        let host = &self.hosts[host];
        self.journal
            .command(&host.label, format_args!("{} {}", program(host), args.join(" ")));
        let done = host.agent.cli(args);
        if done.code != Some(0) {
            self.journal.note(format_args!(
                "{}{}exit code {:?}",
                done.stdout, done.stderr, done.code
            ));
        }
        done
    }

    /// Runs a shell command in the host's directory, and records it.
    pub fn shell(&mut self, host: usize, line: &str) {
        let host = &self.hosts[host];
        self.journal.command(&host.label, line);
        let status = Command::new("sh")
            .args(["-c", line])
            .current_dir(host.agent.file(""))
            .status();
        assert!(status.expect("sh").success(), "{line}");
    }

    /// Fails the run if there is a finding.
    pub fn report(&mut self, findings: impl IntoIterator<Item = Finding>) {
        let describe = |found: Finding| {
            format!(
                "{:?} on {}: {}\n",
                found.violation, self.hosts[found.host].label, found.detail
            )
        };
        let text: String = findings.into_iter().map(describe).collect();
        self.journal.note(&text);
        assert!(text.is_empty(), "{text}");
    }
}

/// Events and handlers.
impl Cluster {
    /// Returns the number of the event, if the host may send one.
    pub fn send(&mut self, host: usize) -> Option<usize> {
        for (number, host) in self.hosts.iter().enumerate() {
            if host.has_joined_a_seed() {
                self.events.join(number);
            }
        }

        let number = self.events.may_send(host).then(|| self.events.send(host))?;
        self.cli(host, &["event", "-coalesce=false", "deploy", &number.to_string()])
            .success();
        self.events.accept(number, Instant::now());
        Some(number)
    }

    pub fn flush(&mut self, host: usize) {
        if self.hosts[host].is_fyrd() {
            let runs = self.hosts[host].runs();
            self.hosts[host].flush();
            self.events.flush(host, &runs);
        }
    }

    fn await_backlog(&mut self, host: usize) {
        let host = &self.hosts[host];
        self.journal
            .note(format_args!("waiting for a backlog on {}", host.label));
        eventually("a slow run has begun, and two are queued", TIMEOUT, || {
            let is_slow = |run: &Run| run.handler == Handler::Deploy && run.ended.is_none();
            let handlers = host.agent.info().remove("handlers").unwrap_or_default();
            let deploy = handlers.iter().find(|(name, _)| name.contains("handler deploy"));
            let queued = deploy
                .and_then(|(_, counts)| counts.strip_prefix("queued=")?.split(' ').next()?.parse().ok());
            let has_backlog = queued >= Some(2_u32) && host.runs().iter().any(is_slow);
            has_backlog.then_some(()).ok_or(format!("{handlers:?}"))
        });
    }

    fn release_runs(&mut self, host: usize) {
        let unfinished = self.hosts[host]
            .runs()
            .into_iter()
            .filter(|run| run.ended.is_none());
        for run in unfinished.filter(|run| run.handler == Handler::Deploy) {
            self.shell(host, &format!("touch release-{}", run.event));
        }
    }

    fn reload(&mut self, number: usize, change: HandlerChange) {
        match change {
            HandlerChange::Timeout => self.hosts[number].config.deploy_minutes += 1,
            HandlerChange::Command => {
                self.hosts[number].config.audit_version += 1;
                self.events.replace_audit(number);
            }
        }

        self.shell(
            number,
            &format!("echo '{}' >handlers.json", self.hosts[number].config.handlers()),
        );
        let host = &self.hosts[number];
        let reloads = host.agent.log_count("Configuration reloaded");
        self.journal.command(&host.label, "kill -HUP $agent");
        host.agent.signal("HUP");
        host.agent
            .wait_for_log_count("Configuration reloaded", reloads + 1);
    }
}

/// Adding, starting and stopping hosts.
impl Cluster {
    fn add_host(&mut self, cluster: usize, join_mode: JoinMode) {
        let number = self.hosts.len();
        let is_serf = self.setup.has_serf && number == SERF_HOST;
        let kind = if is_serf { Kind::Serf } else { Kind::Fyrd };
        let name = if cluster == 1 && self.setup.has_equal_names {
            format!("h{}", self.members(cluster).len())
        } else {
            format!("h{number}")
        };
        let label = if cluster == 0 {
            name.clone()
        } else {
            format!("{name}.second")
        };
        let key = if cluster == 0 {
            self.keys.current
        } else {
            SECOND_KEY
        };

        let config = Config::new(kind, self.setup, key, self.seeds(cluster, join_mode));
        self.events.add_host(cluster, is_serf, Instant::now());
        let mut host = Host::new(&name, label, cluster, config);
        host.needs_dial = join_mode == JoinMode::IsDialled;
        self.journal
            .command(&host.label, start_command(&host, &host.config.flags()));

        self.hosts.push(host);
        self.keys.add_host();
        self.keys.start(number, Instant::now());
        self.queries.start(number);
    }

    fn seeds(&self, cluster: usize, join_mode: JoinMode) -> Vec<String> {
        let first = self
            .hosts
            .iter()
            .find(|host| host.cluster == cluster && join_mode == JoinMode::Dials);
        first.map(|host| host.agent.address()).into_iter().collect()
    }

    pub fn stop(&mut self, hosts: &[usize], signal: Signal) {
        let hosts: Vec<usize> = hosts
            .iter()
            .copied()
            .filter(|&host| self.hosts[host].is_up)
            .collect();
        let name = format!("{signal:?}").to_uppercase();
        self.await_key_command(Duration::ZERO);

        for &host in &hosts {
            self.journal
                .command(&self.hosts[host].label, format_args!("kill -{name} $agent"));
            self.keys.stop(host, signal == Signal::Int, Instant::now());
            self.events.stop(host, signal == Signal::Kill);
            self.hosts[host].agent.signal(&name);
        }

        for host in hosts {
            self.hosts[host].exit_code = self.hosts[host].agent.wait_for_exit();
            self.hosts[host].is_up = false;
        }
    }

    pub fn start(&mut self, number: usize) {
        if !self.hosts[number].is_up {
            self.start_together(&[number]);
        }
    }

    pub fn start_together(&mut self, numbers: &[usize]) {
        let mut agents = Vec::new();
        for (_, host) in self
            .hosts
            .iter_mut()
            .enumerate()
            .filter(|(number, _)| numbers.contains(number))
        {
            self.journal
                .command(&host.label, start_command(host, &host.config.flags()));
            agents.push(host.prepare_start());
        }

        Agent::restart_together(agents);
        for &number in numbers {
            self.keys.start(number, Instant::now());
            self.queries.start(number);
            self.observe_keys(number);
        }
    }

    fn fail_to_start(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        let unused = Port::reserve();
        let mut flags = host.config.flags();
        flags.extend([
            format!("-join=127.0.0.1:{}", unused.number()),
            FAILING_START.to_owned(),
        ]);

        self.journal.command(&host.label, start_command(host, &flags));
        host.agent.set_args(flags);
        let exit = host.agent.try_restart().expect_err("the join fails");
        self.journal.note(format_args!("exit code {:?}", exit.code));
        self.events.stop(number, false);
    }

    /// The model sees no more than a longer stop, because the host must get its whole state back.
    fn run_under_other_name(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        let name = host.agent.name().to_owned();
        let mut flags = host.config.flags();
        flags.retain(|flag| !flag.starts_with("-retry-join"));

        host.agent.rename(&format!("dhcp-{number}"));
        self.journal.command(&host.label, start_command(host, &flags));
        host.agent.set_args(flags);
        host.agent.restart();
        self.journal.command(&host.label, "kill -INT $agent");
        host.agent.signal("INT");
        host.agent.wait_for_exit();
        host.agent.rename(&name);
    }

    /// The host keeps its keys, so only the model of events treats it as new.
    fn rename(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        let name = format!("{}r", host.agent.name());
        self.journal
            .note(format_args!("{} is renamed to {name}", host.label));
        host.agent.rename(&name);
        host.needs_dial = true;
        self.events.lose_snapshot(number, Instant::now());
    }

    pub fn force_leave(&mut self, by: usize, host: usize) {
        let name = self.hosts[host].agent.name().to_owned();
        self.cli(by, &["force-leave", &name]);
        self.keys.force_leave(host);
    }

    fn await_failure(&mut self, by: usize, host: usize) {
        let agent = &self.hosts[by].agent;
        let name = self.hosts[host].agent.name();
        self.journal.note(format_args!(
            "waiting until {} lists {name} as failed",
            agent.name()
        ));
        eventually("the host has failed", TIMEOUT, || {
            let statuses = agent.statuses()?;
            (statuses[name] == "failed")
                .then_some(())
                .ok_or(format!("{statuses:?}"))
        });
        self.keys.fail(host);
    }

    fn delete_snapshot(&mut self, number: usize, join_mode: JoinMode) {
        let state = self.hosts[number].config.state_directory();
        self.shell(number, &format!("rm -r {state}"));
        self.hosts[number].config.seeds = self.seeds(0, join_mode);
        let host = &mut self.hosts[number];
        host.needs_dial = join_mode == JoinMode::IsDialled;
        self.events.lose_snapshot(number, Instant::now());
        self.keys.lose_snapshot(number);
        if !host.config.has_keyring_file() {
            self.keys.fall_back(number, host.config.key);
        }
    }

    fn move_host(&mut self, host: usize) {
        self.hosts[host].config.seeds = self.seeds(1, JoinMode::Dials);
        self.hosts[host].cluster = 1;
        self.configure_key(host, SECOND_KEY);
        self.events.move_to(host, 1, Instant::now());
    }
}

/// Keys.
impl Cluster {
    pub fn configure_key(&mut self, host: usize, number: usize) {
        self.hosts[host].config.key = number;
        self.keys.replace_key(host);
        if self.hosts[host].config.has_keyring_file() {
            self.shell(
                host,
                &format!("echo '{}' >ring", self.hosts[host].config.keyring()),
            );
        } else {
            self.journal.note(format_args!(
                "{} gets key {number} in -encrypt",
                self.hosts[host].label
            ));
        }
    }

    /// Passes a host's current keys to the model, if it is a running Fyrd host of the first cluster.
    pub fn observe_keys(&mut self, number: usize) {
        let host = &self.hosts[number];
        if host.is_up && host.is_fyrd() && host.cluster == 0 {
            let finding = self.keys.observe(number, &host.ring());
            self.report(finding);
        }
    }

    fn begin_key_command(&mut self, leader: usize, step: KeyStep) {
        self.await_key_command(TIMEOUT);
        if self.keys.has_failed_command() {
            return;
        }

        let old = key(self.keys.current).to_text();
        let new = key(self.keys.current + 1).to_text();
        let args = match step {
            KeyStep::Install => vec!["install", &new],
            KeyStep::Use => vec!["use", KEY_TIMEOUT, &new],
            KeyStep::Remove => vec!["remove", KEY_TIMEOUT, &old],
            KeyStep::Rotate => vec!["rotate", KEY_TIMEOUT, &new],
            KeyStep::RotateOffline => vec!["rotate", "-offline=1h", &new],
        };

        let host = &self.hosts[leader];
        self.journal
            .command(&host.label, format_args!("fyrd keys {} &", args.join(" ")));
        self.keys.begin_command(leader, step, Instant::now());

        let output = File::create(host.agent.file("keys.out")).expect("a file");
        let child = Command::new(Kind::Fyrd.program())
            .args(["keys", &format!("-rpc-addr=127.0.0.1:{}", host.agent.rpc_port())])
            .args(args)
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a file"))
            .stderr(output)
            .spawn()
            .map(KillOnDrop)
            .expect("the command");
        self.key_command = Some(KeyCommand { leader, child });
    }

    /// Returns when the command has ended, or after `limit`. It must end within [`TIMEOUT`].
    pub fn await_key_command(&mut self, limit: Duration) {
        let Some(command) = &mut self.key_command else {
            return;
        };

        let began = Instant::now();
        let status = eventually("the key command ends", TIMEOUT, || {
            match command.child.try_wait().expect("its state") {
                None if began.elapsed() < limit || limit >= TIMEOUT => Err("it runs".to_owned()),
                status => Ok(status),
            }
        });
        let Some(status) = status else {
            return;
        };

        let output = self.hosts[command.leader].agent.read("keys.out");
        self.key_command = None;
        self.journal.note(format_args!("{output}{status}"));

        // Progress lines do not count as warnings.
        let warnings = output
            .lines()
            .filter(|line| !line.trim_start().starts_with("waiting"));
        let words: Vec<&str> = warnings
            .flat_map(|line| line.split([' ', ',', '.', ':']))
            .collect();
        let mut named = self.members(0);
        named.retain(|&host| words.contains(&self.hosts[host].agent.name()));
        self.keys.end_command(status.success(), &named, Instant::now());
        for host in 0..self.hosts.len() {
            self.observe_keys(host);
        }
    }
}

/// Without this flag, a key command waits longer than [`TIMEOUT`] for a host that has left and stays down.
pub const KEY_TIMEOUT: &str = "-timeout=30s";

/// Keeps the whole logs of a run that has failed.
impl Drop for Cluster {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let Some(first) = self.hosts.first() else {
            return;
        };

        let name = format!("operator-campaign-{}", first.agent.gossip_port());
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = fs::create_dir_all(&directory);
        for host in &self.hosts {
            let _ = fs::write(directory.join(format!("{}.log", host.label)), host.agent.log());
            let _ = fs::write(
                directory.join(format!("{}.runs", host.label)),
                host.agent.read("runs"),
            );
        }
        self.journal
            .note(format_args!("the logs are in {}", directory.display()));
    }
}

fn program(host: &Host) -> &'static str {
    if host.is_fyrd() { "fyrd" } else { "serf" }
}

fn start_command(host: &Host, flags: &[String]) -> String {
    let name = host.agent.name();
    let address = host.agent.address();
    format!(
        "{} agent -node={name} -bind={address} {} &",
        program(host),
        flags.join(" ")
    )
}
