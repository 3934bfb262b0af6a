//! Types the README's blocks into two terminals of an ordinary user.
//!
//! The first block starts an agent, and keeps the first terminal. All others run in order in the second. An `sh` block
//! is one command, which prints nothing. In a `console` block, each command follows a `$`, and its output follows it.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use regex::Regex;

use super::{UMASK, matches_documented, read};
use crate::support::hosts::Hosts;
use crate::support::process::KillOnDrop;
use crate::support::{TIMEOUT, eventually};

#[test]
#[ignore = "root"]
fn the_readme_works_as_printed_twice_in_a_row() {
    let text = read("../README.md");
    let quoted = |words: &'static str| {
        assert!(text.contains(words), "the README no longer says {words}");
        words
    };
    let commands = commands(&text);
    let (quick_start, demonstration) = commands.split_first().expect("a block");

    let hosts = Hosts::start(&["alpha"]);
    hosts.succeed(0, SETUP_SCRIPT);
    let mut first = Terminal::open(&hosts);
    let mut second = Terminal::open(&hosts);

    for _ in 0..2 {
        first.enter(&quick_start.typed);
        first.read_until(quoted("Serf agent running!"));
        assert!(first.read_until("Encrypted:").contains("Encrypted: true"));
        let url = quoted("http://127.0.0.1:7380/");
        hosts.succeed(0, &format!("curl -fH 'Accept: text/html' {url} | grep '<html'"));

        let mut follows_sleep = false;
        for command in demonstration {
            if command.typed.starts_with("fyrd agent") {
                // Only the event that the agent misses may create this file.
                second.run("test ! -e deploy.log").unwrap();
            }
            if follows_sleep {
                // A busy machine may need longer than the README waits. No other command gets a second try.
                eventually(&command.typed, TIMEOUT, || second.check(command));
            } else if let Err(difference) = second.check(command) {
                panic!("{difference}");
            }
            follows_sleep = command.typed.contains("& sleep ");
        }

        second
            .run(&format!("{} && wait $!", quoted("kill -INT $!")))
            .unwrap();
        first.press(CTRL_C);
        first.finish().unwrap();
        second.run("rm deploy.log").unwrap();
    }
}

struct Command {
    typed: String,
    shown: String,
}

fn commands(text: &str) -> Vec<Command> {
    let mut commands = Vec::new();
    for block in text.split("```").skip(1).step_by(2) {
        if let Some(typed) = block.strip_prefix("sh\n") {
            commands.push(Command {
                typed: typed.trim_end().to_owned(),
                shown: String::new(),
            });
            continue;
        }

        let session = block.strip_prefix("console\n$ ").expect("an sh or console block");
        for part in session.split("\n$ ") {
            let (typed, shown) = part.split_once('\n').unwrap_or((part, ""));
            commands.push(Command {
                typed: typed.to_owned(),
                shown: shown.to_owned(),
            });
        }
    }
    commands
}

/// An interactive shell on a pseudo-terminal. Its prompt is a line with the last exit code.
struct Terminal {
    /// Killing it leaves the shell and its jobs, which end with the host.
    process: KillOnDrop,
    lines: Receiver<String>,
}

impl Terminal {
    fn open(hosts: &Hosts) -> Terminal {
        let shell = format!(
            "umask {UMASK:03o}; cd; stty -echo; PATH=$HOME/.cargo/bin:$PATH NO_COLOR=1 PS1='{PROMPT}$?\\n' PS2= \
             exec bash --norc --noediting"
        );
        let mut process = hosts
            .command(0, "runuser")
            .args(["-u", "reader", "--", "script", "-qc", &shell, "/dev/null"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .expect("a shell");

        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });

        let terminal = Terminal { process, lines };
        terminal.read_until(PROMPT);
        terminal
    }

    /// Runs a command, and compares its output with the README's.
    fn check(&mut self, command: &Command) -> Result<(), String> {
        let Command { typed, shown } = command;
        let printed = self.run(typed)?;
        if printed == *shown || matches_documented(shown, &printed) {
            Ok(())
        } else {
            Err(format!(
                "{typed}\nprinted:\n{printed}\nThe README shows:\n{shown}"
            ))
        }
    }

    fn run(&mut self, typed: &str) -> Result<String, String> {
        self.enter(typed);
        self.finish()
    }

    fn enter(&mut self, typed: &str) {
        println!("$ {typed}");
        self.press(&format!("{typed}\n"));
    }

    fn press(&mut self, keys: &str) {
        let keyboard = self.process.stdin.as_mut().expect("a pipe");
        keyboard.write_all(keys.as_bytes()).expect("an open terminal");
    }

    /// Waits for the running command to succeed. Returns its output, without the shell's notices about jobs.
    fn finish(&self) -> Result<String, String> {
        let all = self.read_until(PROMPT);
        let Some(printed) = all.trim_end().strip_suffix(&format!("{PROMPT}0")) else {
            return Err(all);
        };
        let job_notice = Regex::new(r"(?m)^\[\d+\].*\n").unwrap();
        Ok(job_notice.replace_all(printed, "").into_owned())
    }

    /// The output up to and including the next line that contains `text`.
    fn read_until(&self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let mut printed = String::new();
        while !printed.contains(text) {
            let line = self
                .lines
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
                .unwrap_or_else(|error| panic!("no {text:?} ({error}) after:\n{printed}"));
            // A progress indicator overwrites its line.
            let visible = line.rsplit('\r').next().unwrap_or_default();
            println!("{visible}");
            printed.push_str(visible);
            printed.push('\n');
        }
        printed
    }
}

/// The host has no `fyrd` until a stand-in for `cargo install` copies the built binary. CI runs the real `cargo test`.
const SETUP_SCRIPT: &str = r#"
mv /usr/bin/fyrd /opt
dpkg --purge fyrd
useradd --create-home --shell /bin/bash reader
cat >/usr/local/bin/cargo <<'CARGO'
#!/bin/sh
case "$*" in
    'install --locked --path .') install -D /opt/fyrd ~/.cargo/bin/fyrd ;;
    test) ;;
    *) exit 1 ;;
esac
CARGO
chmod 755 /usr/local/bin/cargo
"#;

const PROMPT: &str = "last exit code: ";
const CTRL_C: &str = "\x03";
