//! Commands that stream their output, such as `monitor` and `query`, and how they end.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::mpsc;

use super::{Agent, FYRD, poll};
use crate::support::process::KillOnDrop;
use crate::support::{self, Kind, TIMEOUT};

/// A running command whose output can be awaited.
struct RunningCommand {
    child: KillOnDrop,
    lines: mpsc::Receiver<String>,
    seen: Vec<String>,
}

impl RunningCommand {
    fn start(program: &str, args: &[&str], agent: &Agent) -> RunningCommand {
        let mut child = Command::new(program)
            .args(args)
            .env("SERF_RPC_ADDR", &agent.rpc)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .unwrap();

        let (sender, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        RunningCommand {
            child,
            lines,
            seen: Vec::new(),
        }
    }

    fn wait_for(&mut self, part: &str) {
        while !self.seen.iter().any(|line| line.contains(part)) {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) => self.seen.push(line),
                Err(_) => panic!("no {part:?} among {:?}", self.seen),
            }
        }
    }

    /// The sorted fields of the first event printed so far.
    fn event(&self) -> Vec<String> {
        let start = self.seen.iter().position(|line| line == "Event Info:").unwrap();
        let fields = self.seen[start + 1..]
            .iter()
            .take_while(|line| line.starts_with('\t'));
        let mut fields: Vec<String> = fields.cloned().collect();
        fields.sort();
        fields
    }

    fn finish(&mut self) -> (Option<i32>, String) {
        let mut code = None;
        poll("the monitor ends", || {
            code = self.child.try_wait().unwrap();
            code.is_some()
        });
        self.seen.extend(self.lines.iter());
        let mut errors = String::new();
        self.child
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut errors)
            .unwrap();
        (code.unwrap().code(), errors)
    }
}

#[cfg(unix)]
fn interrupt(running: &[RunningCommand]) {
    for running in running {
        support::signal(running.child.id(), "INT");
    }
}

#[cfg(unix)]
#[test]
#[ignore = "tools"]
fn an_interrupted_query_matches_serf() {
    for end_by_signal in [true, false] {
        let agent = Agent::start("n1", &[]);
        // Serf's agent can lose the acks of a query if another one starts at the same moment.
        let mut both = [Kind::Serf.program(), FYRD].map(|program| {
            let mut query = RunningCommand::start(program, &["query", "-timeout=60s", "x"], &agent);
            query.wait_for("Ack from 'n1'");
            query
        });

        if end_by_signal {
            interrupt(&both);
        } else {
            drop(agent);
        }

        let [serf, fyrd] = both.each_mut().map(|query| (query.finish(), query.seen.clone()));
        assert_eq!(fyrd, serf);
        assert_eq!(serf.0.0, Some(if end_by_signal { 1 } else { 0 }));
        assert_eq!(serf.1.len(), if end_by_signal { 2 } else { 4 }, "{serf:?}");
    }
}

#[cfg(unix)]
#[test]
#[ignore = "tools"]
fn monitor_matches_serf() {
    for end_by_signal in [true, false] {
        let agent = Agent::start("n1", &[]);
        let mut both = [Kind::Serf.program(), FYRD]
            .map(|program| RunningCommand::start(program, &["monitor", "-log-level=debug"], &agent));
        for monitor in &mut both {
            monitor.wait_for("agent: Serf agent starting");
            monitor.wait_for("Accepted client");
        }

        // The event stream may still be starting when the first log lines arrive. Coalescing is off, or a `ready` event
        // could be delayed past the event under test.
        poll("both monitors are subscribed", || {
            agent.run(Kind::Serf.program(), &["event", "-coalesce=false", "ready"]);
            both.iter_mut().all(|monitor| {
                monitor.seen.extend(monitor.lines.try_iter());
                monitor.seen.iter().any(|line| line == "\tName: \"ready\"")
            })
        });
        for monitor in &mut both {
            monitor.seen.clear();
        }

        agent.run(
            Kind::Serf.program(),
            &["event", "-coalesce=false", "deploy", "a\"\u{e4}"],
        );
        for monitor in &mut both {
            monitor.wait_for("agent: Received event: user-event: deploy");
            monitor.wait_for("\"deploy\"");
        }

        if end_by_signal {
            interrupt(&both);
        } else {
            drop(agent);
        }

        let [serf, fyrd] = both.map(|monitor| monitor.finish_with_event());
        assert_eq!(fyrd, serf);
        assert_eq!(serf.0, Some(if end_by_signal { 0 } else { 1 }));
    }
}

impl RunningCommand {
    /// Waits for the exit. Returns the exit code, the event `deploy`, the closing lines and stderr.
    fn finish_with_event(mut self) -> (Option<i32>, Vec<String>, Vec<String>, String) {
        self.seen.extend(self.lines.try_iter());
        // On a busy machine, the agent's own join can come later.
        let name = self
            .seen
            .iter()
            .position(|line| line == "\tName: \"deploy\"")
            .unwrap();
        let last = self.seen[..name]
            .iter()
            .rposition(|line| line == "Event Info:")
            .unwrap();
        self.seen.drain(..last);
        self.wait_for("Payload");
        let event = self.event();

        let (code, errors) = self.finish();
        let is_end = |line: &String| line.is_empty() || line.contains("emote side");
        (
            code,
            event,
            self.seen.iter().filter(|line| is_end(line)).cloned().collect(),
            errors,
        )
    }
}

/// The reader of a pipe may go away at any time, as `head` does.
#[test]
#[ignore = "tools"]
fn a_closed_pipe_causes_no_panic() {
    let agent = Agent::start("n1", &[]);
    for args in [
        &["members"][..],
        &["members", "-h"],
        &["monitor"],
        &["info", "-format=json"],
        &["version"],
        &["-h"],
    ] {
        let mut child = Command::new(FYRD)
            .args(args)
            .env("SERF_RPC_ADDR", &agent.rpc)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        drop(child.stdout.take());
        poll("the program ends", || {
            // Something for monitor to write.
            agent.run(Kind::Serf.program(), &["event", "x"]);
            child.try_wait().unwrap().is_some()
        });

        let mut errors = String::new();
        child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        assert!(!errors.contains("panicked"), "{args:?}: {errors}");
    }
}
