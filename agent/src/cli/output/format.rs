//! The `-format` flag, which selects text or JSON.

use clap::Arg;
use serde::Serialize;

use crate::cli::flags::{self, Flags};
use crate::cli::{Failure, Terminal};
use crate::go;
use fyrd_runtime::problem::Problem;

/// The value of `-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
}

impl Format {
    pub fn argument() -> Arg {
        flags::string("format", "text", "Output format: text or json.")
    }

    pub fn of(flags: &Flags) -> Result<Format, Failure> {
        match flags.string("format") {
            None | Some("text") => Ok(Format::Text),
            Some("json") => Ok(Format::Json),
            Some(other) => Err(Format::unknown(format!(
                "Encoding error: Invalid output format {}",
                go::quote(other)
            ))),
        }
    }

    /// The error for a format that the command does not have.
    pub fn unknown(text: String) -> Failure {
        Failure::Error(Problem::from(text).with_advice("Valid formats are text and json."))
    }

    pub fn print<T: Serialize>(
        self,
        terminal: &mut Terminal<'_>,
        value: &T,
        text: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        match self {
            Format::Text => terminal.line(text()),
            Format::Json => terminal
                .json(&go::json(value).map_err(|error| Failure::error(format!("Encoding error: {error}")))?),
        }
        Ok(())
    }
}
