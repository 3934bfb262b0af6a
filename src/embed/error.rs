//! The errors of an agent that did not start, or could not carry out a request.

use std::collections::BTreeMap;
use std::io;

use fyrd_keys::file::KeyringFileError;

use fyrd_runtime::driver::{BindError, CommandError, Stopped};
use fyrd_runtime::members::owner::NoOwner;
use fyrd_runtime::seeds::JoinError;
use fyrd_runtime::snapshot::OpenError as SnapshotError;

/// The reason why an agent did not start, or could not carry out a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error("{setting}: {reason}")]
    Setting {
        /// The method of [`Builder`](super::Builder) that sets the value.
        setting: &'static str,
        /// Why the value is invalid.
        reason: String,
    },
    /// The keyring file cannot be read.
    #[error(transparent)]
    Keyring(#[from] KeyringFileError),
    /// The snapshot cannot be opened.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The sockets cannot be opened. Often another program uses the port.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The operating system cannot provide a thread or random numbers.
    #[error("the agent cannot run: {0}")]
    System(#[from] io::Error),
    /// No member answered. The list has an error for each address.
    #[error("no member answered: {}", .0.join("; "))]
    Unreachable(Vec<String>),
    /// The members reject the agent, because they use other keys or no encryption. The string names one of them.
    #[error("the cluster refused this agent: {0}")]
    Encryption(String),
    /// The agent has refused the request for this reason.
    #[error("{0}")]
    Refused(String),
    /// Some members did not confirm a key operation.
    #[error(
        "only {confirmed} of {members} members confirmed the request{}",
        format_reasons(reasons)
    )]
    Unconfirmed {
        /// The number of members that have confirmed the request.
        confirmed: usize,
        /// The number of members that were asked.
        members: usize,
        /// The errors of the members that refused, by member name. The other unconfirmed members did not answer.
        reasons: BTreeMap<String, String>,
    },
    /// A key change was not made, because it could lock these members out. Each name has the reason, such as `failed`.
    #[error("the key change could lock out members{}", format_reasons(.0))]
    WouldLockOut(BTreeMap<String, String>),
    /// This host seems to be isolated from most members. It may still reach a few of them.
    #[error("this host appears to be isolated from the cluster")]
    CutOff,
    /// Seeds are configured, but none has answered yet.
    #[error("no other member has answered yet")]
    Alone,
    /// No member owns the job.
    #[error("there is no owner: {0}")]
    NoOwner(#[from] NoOwner),
    /// The agent has stopped or did not start, because another member has its name.
    #[error("the agent has stopped, because another member is also named '{0}'")]
    NameTaken(String),
    /// The agent has stopped.
    #[error("the agent has stopped")]
    Stopped,
}

fn format_reasons(reasons: &BTreeMap<String, String>) -> String {
    let reasons = reasons.iter().map(|(name, reason)| format!("; {name}: {reason}"));
    reasons.collect()
}

impl From<Stopped> for Error {
    fn from(_: Stopped) -> Error {
        Error::Stopped
    }
}

impl From<CommandError> for Error {
    fn from(error: CommandError) -> Error {
        match error {
            CommandError::Stopped(stopped) => stopped.into(),
            CommandError::Refused(reason) => Error::Refused(reason),
        }
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Error {
        match error {
            JoinError::Stopped => Error::Stopped,
            JoinError::Refused(reason) => Error::Refused(reason),
            JoinError::Unreachable(errors) | JoinError::OtherKey { errors, .. } => Error::Unreachable(errors),
        }
    }
}
