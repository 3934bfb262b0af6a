//! The final messages of `keys rotate`.

use std::fmt::Display;

use fyrd_keys::Key;
use zeroize::Zeroizing;

use super::super::survey::name;
use super::{Choice, Options};
use crate::cli::{Failure, Terminal, table};
use crate::rpc::client::ClientError;
use fyrd_runtime::problem::Problem;

pub(super) const UNCHANGED: &str = "Nothing was changed.";

/// The reason why a rotation stops.
pub(super) enum Stop {
    /// Not all members have confirmed a step.
    Doubt {
        rows: Vec<String>,
        refused: bool,
        what: String,
        state: String,
    },
    /// An error of a request to the agent. It locks no member out, because the old key is removed last.
    Client(ClientError),
    Error(Problem),
}

impl From<ClientError> for Stop {
    fn from(error: ClientError) -> Stop {
        Stop::Client(error)
    }
}

impl Stop {
    /// Prints the members in doubt, and returns the error. `again` is the command that continues the rotation.
    /// `can_skip` is true if `-offline` works on the agent.
    pub fn report(self, terminal: &mut Terminal<'_>, again: &str, can_skip: bool) -> Failure {
        match self {
            Stop::Client(error @ (ClientError::Closed | ClientError::Write(_))) => Failure::error(format!(
                "\nError rotating keys: the agent has stopped ({error}). No member is locked out, because the old key \
                 is removed last.\nStart the agent, then run '{} {again}' on any member to resume.",
                terminal.program()
            )),
            Stop::Error(problem) => Failure::Error(problem.about("\nError rotating keys")),
            Stop::Client(error) => Failure::error(format!(
                "\nError rotating keys: {error}. No member is locked out, because the old key is removed last"
            )),
            Stop::Doubt {
                rows,
                refused,
                what,
                state,
            } => {
                terminal.line(table::columns(&rows));
                let program = terminal.program();
                let remedy = if refused {
                    "Fix the errors above".to_owned()
                } else {
                    format!(
                        "Bring these members back, or remove them ('{program} force-leave NAME', or \
                         '{program} force-leave -failed-for=DURATION')"
                    )
                };
                let hint = if can_skip
                    && rows.iter().any(|row| row.ends_with("|failed"))
                    && !again.contains("-offline")
                {
                    "\nOr add -offline=DURATION to continue without the failed members. Those that \
                         return within that time fetch the new key."
                } else {
                    ""
                };
                Failure::error(format!(
                    "\nError rotating keys: {what}\n\
                     {state}\n\
                     {remedy}, then run '{program} {again}' to resume.{hint}"
                ))
            }
        }
    }
}

/// The command that continues a rotation of which `removed` old keys are gone.
pub(super) fn again(choice: Option<&Choice>, options: &Options, removed: usize) -> String {
    let offline = options
        .offline
        .map(|duration| format!(" -offline={}s", duration.as_secs()));
    let offline = offline.unwrap_or_default();
    let Some(choice) = choice else {
        return format!("keys rotate{offline}");
    };
    // Without these, the next run would ask for them, or remove a key that is to stay.
    let named: String = if options.old.is_empty() {
        String::new()
    } else {
        let remaining = choice.old.iter().skip(removed);
        remaining
            .map(|key| format!(" -old={}", key.fingerprint()))
            .collect()
    };
    format!("keys rotate {}{named}{offline}", choice.new.fingerprint())
}

pub(super) fn celebrate(terminal: &mut Terminal<'_>, members: impl Display, new: &Key, print: bool) {
    let all = match members.to_string().as_str() {
        "1" => "The only member encrypts".to_owned(),
        members => format!("All {members} members encrypt"),
    };
    terminal.line(format!("==> Successfully rotated! {all} with {}.", name(new)));
    terminal.line("    New members need this key.");
    if print {
        terminal.line(Zeroizing::new(["    ", &new.to_text()].concat()).as_str());
    } else {
        let program = terminal.program().to_owned();
        terminal.line(format!("    '{program} keys list -print' shows it."));
    }
}

/// The state of a rotation that has stopped before any member used the new key.
pub(super) fn unused(new: &Key, holders: impl Display, members: impl Display) -> String {
    format!(
        "{} is installed on {holders} of {members} members but is not in use, so all members can still \
         communicate. To undo this, run 'keys remove {}'.",
        name(new),
        new.fingerprint()
    )
}

/// The state of a rotation that has stopped because members have the new key only in memory.
pub(super) fn unsaved(choice: &Choice) -> String {
    let removal = |old: &Key| format!(" and 'keys remove {}'", old.fingerprint());
    format!(
        "{} is installed but is not in use, so all members can still communicate. To go on although a restart would \
         lock these members out, run 'keys use {}'{}.",
        name(&choice.new),
        choice.new.fingerprint(),
        choice.old.iter().map(removal).collect::<String>()
    )
}

/// The state of a rotation that has stopped before any member removed a key.
pub(super) fn switching(choice: &Choice, went_back: bool) -> String {
    let new = choice.new.fingerprint();
    let restored = if went_back { choice.fallback.as_ref() } else { None };
    match restored {
        Some(old) => format!(
            "Rolled back: {} is the primary key again, and {new} remains installed. All members can still \
             communicate.",
            name(old)
        ),
        None => format!(
            "Some members encrypt with {new} and some with the old key. They have both keys, so all members \
             can still communicate."
        ),
    }
}
