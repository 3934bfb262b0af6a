//! The final messages of `keys rotate`.

use std::fmt::Display;

use fyrd_keys::Key;
use zeroize::Zeroizing;

use super::{Options, RotationKeys};
use crate::cli::keys::progress::PING_ADVICE;
use crate::cli::keys::survey::display_name;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal};
use crate::rpc::client::ClientError;
use crate::rpc::key_step::LEFT_MEMBERS_ERROR;
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_runtime::problem::Problem;

pub(super) const NOTHING_CHANGED: &str = "Nothing was changed.";

/// The reason why a rotation stops before it is complete.
pub(super) enum RotationError {
    /// Not all members have confirmed a step.
    Unconfirmed {
        /// A table row for each unconfirmed member.
        rows: Vec<String>,
        /// True if members answered with an error, false if they only failed to answer.
        is_refused: bool,
        /// True if an unconfirmed member is listed as alive but has not answered.
        has_silent_member: bool,
        problem: String,
        /// Describes which keys the members now have and use.
        cluster_state: String,
    },
    /// Members have left and stay off.
    MembersLeft {
        rows: Vec<String>,
        cluster_state: String,
    },
    /// An RPC request to the agent has failed.
    Client(ClientError),
    Other(Problem),
}

/// What to advise about members that have not answered, besides bringing them back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    Remove,
    RemoveOrRotateOffline,
    /// With `-offline`, a failed member gets a grant, whereas a removed one is locked out.
    WaitUntilFailed,
    /// This host may be locked out itself. Its missing members are then healthy, and a rotation without them would
    /// give the key to any excluded host that it still reaches.
    Recover,
}

impl From<ClientError> for RotationError {
    fn from(error: ClientError) -> RotationError {
        RotationError::Client(error)
    }
}

impl RotationError {
    /// Prints the unconfirmed members, and returns the command's error. `resume_command` continues the
    /// rotation; without one, the same command does.
    pub fn report(
        self,
        terminal: &mut Terminal<'_>,
        resume_command: Option<&str>,
        remedy: Remedy,
    ) -> Failure {
        let resume = match resume_command {
            Some(command) => format!("run '{} {command}'", terminal.program()),
            // The command may have a key, which must not be printed, and which no member knows by its fingerprint yet.
            None => "run the same command again".to_owned(),
        };
        match self {
            RotationError::Client(error @ (ClientError::Closed | ClientError::Write(_))) => {
                Failure::error(format!(
                    "\nError rotating keys: the agent has stopped ({error}).\n\
                     Start the agent, then {resume} on any member to resume."
                ))
            }
            RotationError::Other(problem) => Failure::Error(problem.about("\nError rotating keys")),
            RotationError::Client(error) => Failure::error(format!("\nError rotating keys: {error}")),
            RotationError::MembersLeft { rows, cluster_state } => {
                terminal.line(table::columns(&rows));
                Failure::error(format!(
                    "\nError rotating keys: {LEFT_MEMBERS_ERROR}\n\
                     {cluster_state}\n\
                     Start these members, or remove them ('{} force-leave NAME'), then {resume}. To go on without \
                     them, add -skip-left.",
                    terminal.program()
                ))
            }
            RotationError::Unconfirmed {
                rows,
                is_refused: refused,
                has_silent_member,
                problem: what,
                cluster_state: state,
            } => {
                terminal.line(table::columns(&rows));
                let program = terminal.program();
                let ping = if has_silent_member { PING_ADVICE } else { "" };
                let advice = if refused {
                    "Fix the errors above".to_owned()
                } else if remedy == Remedy::Recover {
                    format!(
                        "Other members refuse this host's key. {OTHER_KEY_ADVICE}.\n\
                         If this host has the current key, bring the members above back"
                    )
                } else if remedy == Remedy::WaitUntilFailed {
                    "Bring these members back, or wait until they are listed as failed".to_owned()
                } else {
                    format!(
                        "Bring these members back, or remove them ('{program} force-leave NAME', or \
                         '{program} force-leave -failed-for=DURATION')"
                    )
                };
                let hint = if remedy == Remedy::RemoveOrRotateOffline
                    && rows.iter().any(|row| row.ends_with("|failed"))
                {
                    "\nOr add -offline=DURATION to continue without the failed members. Those that \
                         return within that time fetch the new key."
                } else {
                    ""
                };
                Failure::error(format!(
                    "\nError rotating keys: {what}\n\
                     {state}\n\
                     {ping}{advice}, then {resume} to resume.{hint}"
                ))
            }
        }
    }
}

/// The command line that resumes a stopped rotation. `removed` is the number of old keys that are already
/// gone.
pub(super) fn resume_command(choice: &RotationKeys, options: &Options, removed: usize) -> String {
    // Repeat the `-old` flags. Otherwise the next run would ask for them, or remove a key that must stay.
    let named: String = if options.old.is_empty() {
        String::new()
    } else {
        let remaining = choice.old.iter().skip(removed);
        remaining
            .map(|key| format!(" -old={}", key.fingerprint()))
            .collect()
    };
    format!(
        "keys rotate {}{named}{}",
        choice.new.fingerprint(),
        repeated_flags(options)
    )
}

/// The flags that a command which continues a rotation must repeat, each after a space.
pub(super) fn repeated_flags(options: &Options) -> String {
    let mut flags = String::new();
    if let Some(offline) = options.offline {
        flags += &format!(" -offline={}s", offline.as_secs());
    }
    if let Some(timeout) = options.timeout {
        flags += &format!(" -timeout={}s", timeout.as_secs_f64());
    }
    if options.skip_left {
        flags += " -skip-left";
    }
    if options.print_key {
        flags += " -print";
    }
    flags
}

pub(super) fn print_success(terminal: &mut Terminal<'_>, members: impl Display, new: &Key, print_key: bool) {
    let all = match members.to_string().as_str() {
        "1" => "The only member encrypts".to_owned(),
        members => format!("All {members} members encrypt"),
    };
    terminal.line(format!(
        "==> Successfully rotated! {all} with {}.",
        display_name(new)
    ));
    terminal.line("    New members need this key.");
    if print_key {
        terminal.line(Zeroizing::new(["    ", &new.to_text()].concat()).as_str());
    } else {
        let program = terminal.program().to_owned();
        terminal.line(format!("    '{program} keys export' shows it."));
    }
}

/// Describes the cluster after a rotation has stopped before any member used the new key.
pub(super) fn describe_unused_key(new: &Key, holders: impl Display, members: impl Display) -> String {
    format!(
        "{} is installed on {holders} of {members} members but is not in use, so all members can still \
         communicate. To undo this, run 'keys remove {}'.",
        display_name(new),
        new.fingerprint()
    )
}

/// Describes the cluster after a rotation has stopped because members cannot write the new key to disk.
pub(super) fn describe_unsaved_key(choice: &RotationKeys) -> String {
    let removal = |old: &Key| format!(" and 'keys remove -force {}'", old.fingerprint());
    format!(
        "{} is installed but is not in use, so all members can still communicate. To go on although a restart would \
         lock these members out, run 'keys use -force {}'{}.",
        display_name(&choice.new),
        choice.new.fingerprint(),
        choice.old.iter().map(removal).collect::<String>()
    )
}

/// Describes the cluster after a rotation has stopped between changing the primary key and removing an old
/// key.
pub(super) fn describe_interrupted_switch(choice: &RotationKeys, is_rolled_back: bool) -> String {
    let new = choice.new.fingerprint();
    let restored = if is_rolled_back {
        choice.rollback_key.as_ref()
    } else {
        None
    };
    match restored {
        Some(old) => format!(
            "Rolled back: {} is the primary key again, and {new} remains installed. All members can still \
             communicate.",
            display_name(old)
        ),
        None => format!(
            "Some members encrypt with {new} and some with the old key. They have both keys, so all members \
             can still communicate."
        ),
    }
}
