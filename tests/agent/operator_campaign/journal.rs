//! The record of a run: its actions as commands, and its findings.

use std::fmt::{Display, Write};
use std::time::Instant;

/// Prints itself when the run ends. The test harness shows that only after a failure, or with `--nocapture`.
pub struct Journal {
    began: Instant,
    text: String,
}

impl Journal {
    pub fn new(title: &str) -> Journal {
        Journal {
            began: Instant::now(),
            text: format!("==== {title}\n"),
        }
    }

    /// Records a command on a host.
    pub fn command(&mut self, host: &str, command: impl Display) {
        self.line(format_args!("{host}$ {command}"));
    }

    /// Records an observation, or the output of a command.
    pub fn note(&mut self, text: impl Display) {
        text.to_string()
            .lines()
            .for_each(|line| self.line(format_args!("    # {line}")));
    }

    fn line(&mut self, text: impl Display) {
        let time = jiff::Timestamp::now().strftime("%T%.3f");
        writeln!(self.text, "{time} {text}").expect("a string has room");
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        let result = if std::thread::panicking() {
            "FAILED"
        } else {
            "passed"
        };
        let title = self.text.lines().next().unwrap_or_default();
        println!(
            "{}{title}: {result} after {:.0?}",
            self.text,
            self.began.elapsed()
        );
    }
}
