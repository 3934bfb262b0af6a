//! The types exchanged between the key management of an endpoint and its caller.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};

use super::Step;
use crate::serf::keyring::KeyBytes;
use crate::serf::{KeyReport, MemberStatus};

/// The identity of a rotation in the whole cluster. The caller draws it at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RotationId(pub NonZeroU64);

/// Identifies a [`Job`] until its result is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub(super) u64);

/// An input for [`Endpoint::handle_keys`](crate::endpoint::Endpoint::handle_keys).
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// An operator changes the keys of this host alone. [`Output::Changed`] follows.
    Change {
        /// The id of the result, which the caller chooses.
        id: u64,
        /// The change.
        change: Change,
    },
    /// The result of an [`Output::Save`].
    Saved(Result<(), String>),
    /// The result of an [`Output::Save`] whose keyring applies although it is not on the disk yet.
    #[doc(hidden)]
    Unsaved,
    /// The result of an [`Output::Job`].
    JobDone {
        /// The id of the job.
        id: JobId,
        /// The bytes that the job asks for, or an error for the operator of the rotation.
        result: Result<KeyBytes, String>,
    },
    /// Makes this node lead a rotation. Its last [`Progress`] is `Done` or `Stopped`.
    Start {
        /// The identity of the rotation.
        id: RotationId,
        /// What to do.
        plan: Plan,
        /// How long each step waits for missing members.
        timeout: Duration,
    },
    /// Continues or cancels a rotation.
    Command {
        /// The rotation.
        id: RotationId,
        /// The command.
        command: Command,
    },
}

/// Work for the caller, in an [`Output::Keys`](crate::endpoint::Output::Keys).
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Save this keyring, and report [`Input::Saved`]. It replaces the endpoint's keyring only after a success.
    Save {
        /// The changed keyring.
        ring: Box<Keyring>,
        /// A description of the change, for the log.
        what: String,
    },
    /// An [`Input::Change`] has ended.
    Changed {
        /// The id of the input.
        id: u64,
        /// The reason why the keyring is unchanged, if it is.
        result: Result<(), String>,
    },
    /// Do a job with the keys of hosts, and report [`Input::JobDone`].
    Job {
        /// The id to report.
        id: JobId,
        /// The job.
        job: Job,
    },
    /// An update about a rotation that this node leads.
    Progress {
        /// The rotation.
        id: RotationId,
        /// The update.
        progress: Progress,
    },
}

/// A change of the keys of one host, by its operator. No rotation or request of a peer can prevent it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Installs a key, holds it back, and locks the ring against all peers.
    Install(Key),
    /// Makes a held-back key the primary. The fingerprint may be empty if there is only one such key.
    Use(String),
    /// Removes all keys but the primary.
    RemoveOthers,
    /// Removes the held-back key with this fingerprint.
    Withdraw(String),
    /// Makes this key the only one, for a host that has missed a rotation.
    Replace(Key),
    /// Like [`Change::Replace`], for a key that came from the network. It fails if a key is held back, or if the primary
    /// key is no longer the one with this fingerprint.
    Recover(Key, Fingerprint),
}

/// Work that needs the key pair of this host, or its list of trusted hosts.
#[derive(Debug)]
#[non_exhaustive]
pub enum Job {
    /// Seal a key, in base64, for a host (HPKE, RFC 9180). The result is the sealed message.
    Seal {
        /// The rotation.
        rotation: RotationId,
        /// The host.
        member: String,
        /// The context to authenticate.
        context: Vec<u8>,
        /// The new key.
        key: Key,
    },
    /// Open a message if a trusted host has sealed it. The result is its plaintext.
    Open {
        /// The host that claims to be the sender.
        leader: String,
        /// The context to authenticate.
        context: Vec<u8>,
        /// The message.
        sealed: Vec<u8>,
    },
    /// Store a [note](Command::Store) durably. The same note may come again. The result is empty.
    Store {
        /// The leader of the rotation.
        leader: String,
        /// The note.
        note: String,
    },
}

/// The kind of a rotation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Plan {
    /// Replaces the key of all members by key queries, which Serf understands. Pauses at [`Progress::Surveyed`] and
    /// [`Progress::Switched`].
    Ordinary {
        /// Members that the rotation does not wait for while they are not alive.
        skip: BTreeSet<String>,
    },
    /// Gives chosen hosts a key that no other member learns, and removes all their other keys. Pauses at
    /// [`Progress::Switched`].
    Exclusive {
        /// The new key.
        key: Key,
        /// The chosen hosts. This node is always one of them.
        hosts: BTreeSet<String>,
    },
    /// Like `Exclusive`, but the caller names each step and its hosts by [`Command::Step`].
    Stepwise {
        /// The new key.
        key: Key,
    },
    /// Takes back the key of an exclusive rotation that has stopped. This node must hold that key back.
    Withdrawal {
        /// The fingerprint of the key.
        fingerprint: String,
        /// True to go on without members that are not alive.
        is_forced: bool,
    },
}

/// What an operator tells a running rotation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Command {
    /// After [`Progress::Surveyed`]: install a key, and make it the primary.
    Switch {
        /// The new key.
        new: Key,
        /// The keys to remove at the end.
        old: Vec<Key>,
        /// A key that all members have. They return to it while one of them is missing.
        fallback: Option<Key>,
    },
    /// After [`Progress::Switched`] of an exclusive rotation: make each chosen host store these notes, which only it can
    /// read. Each has at most [`NOTE_MAX`](super::NOTE_MAX) bytes. `Switched` follows again.
    Store(Vec<String>),
    /// After [`Progress::Switched`]: remove the old keys.
    Finish,
    /// Takes one step of a [`Plan::Stepwise`]. [`Progress::Stepped`] follows.
    Step {
        /// The step.
        step: Step,
        /// The hosts that take it.
        members: BTreeSet<String>,
    },
    /// Stops the rotation where it is.
    Cancel,
}

/// An update about a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// A stage has begun.
    Began(Stage),
    /// The rotation waits for these members.
    Waiting(Doubts),
    /// All members have listed their keys.
    Surveyed(KeyReport),
    /// All members encrypt with the new key, and no key has been removed.
    Switched,
    /// A [`Command::Step`] has ended, with the hosts that have not confirmed it.
    Stepped(Doubts),
    /// All members have confirmed the last step.
    Done {
        /// The number of members.
        members: usize,
        /// Those that run Serf or an older release. They do not support leases, and are not protected against an active
        /// attacker.
        older: BTreeSet<String>,
    },
    /// The rotation has stopped before its end.
    Stopped(Stop),
}

/// A stage of a rotation. All members confirm it before the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// Members list their keys.
    Survey,
    /// Members install the new key.
    Install,
    /// Members make the new key their primary.
    Use,
    /// Members remove this key, or all keys but the new one.
    Remove(Option<Fingerprint>),
    /// Members give up a held-back key.
    Withdraw,
}

/// The members that have not confirmed a step, by name.
pub type Doubts = BTreeMap<String, Doubt>;

/// Why a member has not confirmed a step. It may have taken the step all the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Doubt {
    /// The member is listed as alive.
    #[error("no answer")]
    Silent,
    /// The member is not alive; `None` if it is not listed at all.
    #[error("{}", .0.map_or("not a member", MemberStatus::as_str))]
    Absent(Option<MemberStatus>),
    /// The member acknowledges the request, but does not know it.
    #[error("cannot take part")]
    Unable,
    /// The member follows the rotation of this leader.
    #[error("takes part in a rotation led by {0}")]
    Busy(String),
    /// The member has refused for this reason.
    #[error("{0}")]
    Refused(String),
    /// The member has the new key only in memory, because it cannot write to its snapshot.
    #[error("cannot store the new key")]
    Unsaved,
}

/// The state in which a rotation has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stop {
    /// Why it has stopped.
    pub cause: Cause,
    /// The stage that was not completed; `None` if the rotation has not begun.
    pub stage: Option<Stage>,
    /// The members that have not confirmed it.
    pub doubts: Doubts,
    /// The number of live members in the rotation.
    pub members: usize,
    /// The number of those that have confirmed the new key.
    pub holders: usize,
    /// The primary key of the live members.
    pub primary: Primary,
}

impl Stop {
    pub(super) fn at_start(cause: Cause) -> Stop {
        Stop {
            cause,
            stage: None,
            doubts: Doubts::new(),
            members: 0,
            holders: 0,
            primary: Primary::Unchanged,
        }
    }
}

/// The keys that members encrypt with after a rotation has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Primary {
    /// The new key was not put to use.
    Unchanged,
    /// All have returned to the fallback.
    Restored,
    /// Some may use the new key. All have the old key and the new one.
    Mixed,
    /// All use the new key, and some may have removed the old one.
    New,
}

/// Why a rotation has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// Members have not confirmed a step within the timeout.
    Timeout,
    /// Members have refused a step.
    Refused,
    /// Another rotation runs at the same time. The name of its leader is empty if it is unknown.
    Rival(String),
    /// The operator has cancelled the rotation, or has not continued it in time.
    Cancelled,
    /// The plan cannot work, for this reason.
    Invalid(String),
    /// Another rotation has taken over this node's lease, or something else has changed its keyring. The rotation must
    /// not be resumed: its key may be known to a host that has been locked out since.
    Superseded,
}
