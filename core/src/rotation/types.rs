//! The types exchanged between the key management of an endpoint and its caller.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key* and *lease*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};

use super::REJOIN_WAIT;
use crate::serf::keyring::{KeyBytes, Storage};
use crate::serf::{KeyReport, MemberStatus};
use crate::time::Time;

/// Identifies a rotation across the cluster. The caller generates it at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RotationId(pub NonZeroU64);

/// Identifies a [`Job`] until its result is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub(super) u64);

/// An input for [`Endpoint::handle_keys`](crate::endpoint::Endpoint::handle_keys).
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// Changes the keyring of this host only, at the operator's request. [`Output::Changed`] follows.
    Change {
        /// An id chosen by the caller, which [`Output::Changed`] repeats.
        id: u64,
        /// The change to apply to the keyring.
        change: Change,
    },
    /// The result of an [`Output::Save`].
    Saved(Result<(), String>),
    /// The result of an [`Output::Save`] that has not reached the disk yet. The keyring is used anyway.
    #[doc(hidden)]
    Unsaved,
    /// The result of an [`Output::CheckStorage`]. Also report it before each [`Input::Saved`], unless it is always durable.
    Storage(Storage),
    /// The result of an [`Output::Job`].
    JobDone {
        /// The id of the job.
        id: JobId,
        /// The job's output, or an error message for the operator who runs the rotation.
        result: Result<KeyBytes, String>,
    },
    /// Makes this node lead a rotation. It ends with a [final](Progress::is_final) report.
    Start {
        /// The identity of the rotation.
        id: RotationId,
        /// The kind of rotation, and its parameters.
        plan: Plan,
        /// How long each step waits for missing members.
        timeout: Duration,
    },
    /// Continues or cancels a rotation.
    Command {
        /// The rotation that the command is for.
        id: RotationId,
        /// How to continue, or [`Command::Cancel`].
        command: Command,
    },
}

/// Work for the caller, in an [`Output::Keys`](crate::endpoint::Output::Keys).
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Save this keyring, and report [`Input::Saved`]. The endpoint uses it only after a successful save.
    Save {
        /// The changed keyring.
        ring: Box<Keyring>,
        /// A description of the change, for the log.
        what: String,
    },
    /// Find out whether the keyring survives a restart and can be saved again, and report [`Input::Storage`].
    CheckStorage,
    /// The result of an [`Input::Change`].
    Changed {
        /// The id of the input.
        id: u64,
        /// An error says why the keyring was left unchanged.
        result: Result<(), String>,
    },
    /// Perform an operation that needs host keys, and report [`Input::JobDone`].
    Job {
        /// The id to pass to [`Input::JobDone`].
        id: JobId,
        /// The operation to perform.
        job: Job,
    },
    /// An update about a rotation that this node leads.
    Progress {
        /// The rotation that the update is about.
        id: RotationId,
        /// What has happened.
        progress: Progress,
    },
}

/// A change that the operator makes to one host's keyring. No rotation or peer request can block it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Installs a key as held back (omitted from key lists), and locks the keyring against changes by peers.
    Install(Key),
    /// Makes a held-back key the primary. The fingerprint may be empty if there is only one such key.
    Use(String),
    /// Removes all keys but the primary.
    RemoveOthers,
    /// Removes the held-back key with this fingerprint.
    Withdraw(String),
    /// Replaces the whole keyring with this key, on a host that has missed a rotation.
    Replace(Key),
    /// Like [`Change::Replace`], for a key that came from the network. It fails if a key is held back, or if the primary
    /// key is no longer the one with this fingerprint.
    Recover(Key, Fingerprint),
}

/// An operation that the caller performs, because it needs this host's key pair or its list of trusted hosts.
#[derive(Debug)]
#[non_exhaustive]
pub enum Job {
    /// Encrypt the base64 form of a key for a host (HPKE seal, RFC 9180). The result is the ciphertext.
    Seal {
        /// The rotation that distributes the key.
        rotation: RotationId,
        /// The name of the recipient.
        member: String,
        /// The HPKE `info` string, which binds the ciphertext to this request.
        context: Vec<u8>,
        /// The new key.
        key: Key,
    },
    /// Decrypt a message (HPKE open) if its sender is a trusted host. The result is the plaintext.
    Open {
        /// The host that claims to be the sender.
        leader: String,
        /// The HPKE `info` string that the sender must have used.
        context: Vec<u8>,
        /// The ciphertext.
        sealed: Vec<u8>,
    },
    /// Store a [note](Command::Store) durably. A note may be delivered more than once. The result is empty.
    Store {
        /// The leader of the rotation.
        leader: String,
        /// The text to store, such as the revocation of a host key.
        note: String,
    },
}

/// The kind of a rotation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Plan {
    /// Replaces the key on all members, using key queries that Serf understands too. Pauses at
    /// [`Progress::Surveyed`] and [`Progress::Switched`].
    Ordinary {
        /// Members that the rotation does not wait for while they are not alive.
        skip: BTreeSet<String>,
        /// How long to wait for each member that has just left, in case it is rebooting. The wait also ends once the
        /// member has been gone for that long, and for at least two minutes.
        rejoin_wait: Duration,
        /// True to change the primary key although members that have left stay off, which locks them out.
        skip_left: bool,
    },
    /// Sends a new key to selected hosts only, and removes all their other keys, which locks out every other
    /// member. Pauses at [`Progress::Switched`].
    Exclusive {
        /// The new key.
        key: Key,
        /// The hosts that receive the key. This node is always included.
        hosts: BTreeSet<String>,
    },
    /// Removes the key of an unfinished exclusive rotation from all members. This node must still have that
    /// key as a held-back key.
    Withdrawal {
        /// The fingerprint of the key.
        fingerprint: String,
        /// True to proceed without the members that are not alive.
        is_forced: bool,
    },
    /// Performs one stage of an ordinary rotation, unless that could lock a member out. It takes no leases, so any number can
    /// run at once. The rotation's timeout limits its wait for members that have just left.
    Single(SingleStep),
}

/// The installation, use or removal of one key on all members.
#[derive(Clone, Debug)]
pub struct SingleStep {
    /// What to do.
    pub verb: Verb,
    /// The key.
    pub key: KeyChoice,
    /// Which lock-outs the operator accepts.
    pub options: StepOptions,
}

/// What a [`SingleStep`] does with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Adds it to the keyrings.
    Install,
    /// Makes it the primary key.
    Use,
    /// Removes it.
    Remove,
}

/// The key of a [`SingleStep`].
#[derive(Clone, Debug)]
pub enum KeyChoice {
    /// This key.
    Key(Key),
    /// The key with this fingerprint, which a member must have.
    Fingerprint(Fingerprint),
}

/// The options of a [`SingleStep`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepOptions {
    /// True to proceed even if members would be locked out.
    pub is_forced: bool,
    /// True to proceed without the hosts that have left or are no longer listed.
    pub skip_left: bool,
    /// True for one of Serf's commands. It ignores Serf members that have left, and lists keys only if it has to.
    pub is_serf_form: bool,
    /// The step does not wait for members that left before this time.
    pub waits_since: Time,
}

/// Why a [`SingleStep`] has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    /// No member has a key with the fingerprint, or several keys have it.
    UnknownKey,
    /// Other members refuse this host's key, so the members that seem to be missing may be healthy.
    LockedOut {
        /// True if the request would reveal its key to the hosts that are locked out too, which may have been excluded.
        reveals_key: bool,
        /// The members that seem to be missing.
        unconfirmed: Doubts,
    },
    /// Not all members have listed their keys. The names are missing if they are not known.
    Unconfirmed(Doubts),
    /// Members lack the key to use, or any common key besides the one to remove.
    Lacking {
        /// The key that they lack; `None` if its cipher is unknown.
        key: Option<Key>,
        /// The number of members that have not listed it.
        lacking: usize,
        /// The number of members that were asked.
        asked: usize,
        /// True if some lists were truncated, and may hide the key.
        is_uncertain: bool,
    },
    /// Some members, but not all, encrypt with the key to remove.
    StillPrimary {
        /// The number of those members.
        users: usize,
        /// The number of members that were asked.
        asked: usize,
    },
    /// These members cannot store their keys, so a restart would lock them out.
    Unsaved(Doubts),
    /// These hosts are offline, and still have the present primary key.
    Offline(Doubts),
}

/// The result of a [`SingleStep`] that was sent to the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StepReport {
    /// The members' answers. The step has succeeded if all have agreed.
    pub report: KeyReport,
    /// True if the step has removed a key that no member had.
    pub has_removed_nothing: bool,
    /// True if the members' keys were not checked, because listing them could crash Serf.
    pub has_skipped_listing: bool,
    /// The member to join, if this host had missed the switch to the key.
    pub rejoin: Option<SocketAddr>,
    /// In that case, the members that have not listed their keys.
    pub unconfirmed: Doubts,
}

impl StepReport {
    /// Returns true if each member has said that the change survives its restart.
    pub fn is_stored_by_all(&self) -> bool {
        let mut answers = self.report.answers.values();
        answers.all(|answer| answer.storage == Some(Storage::Durable))
    }
}

impl Verb {
    /// The name of the command.
    pub fn as_str(self) -> &'static str {
        match self {
            Verb::Install => "install",
            Verb::Use => "use",
            Verb::Remove => "remove",
        }
    }
}

impl KeyChoice {
    /// The fingerprint of the key.
    pub fn fingerprint(&self) -> Fingerprint {
        match self {
            KeyChoice::Key(key) => key.fingerprint(),
            KeyChoice::Fingerprint(fingerprint) => *fingerprint,
        }
    }
}

impl Plan {
    /// The plan of `fyrd keys rotate` without flags.
    pub fn ordinary() -> Plan {
        Plan::Ordinary {
            skip: BTreeSet::new(),
            rejoin_wait: REJOIN_WAIT,
            skip_left: false,
        }
    }
}

/// An operator's command to a running rotation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Command {
    /// After [`Progress::Surveyed`]: install a key, and make it the primary.
    Switch {
        /// The new key.
        new: Key,
        /// The keys to remove at the end.
        old: Vec<Key>,
        /// A key that all members have. They revert to it while one of them is unreachable.
        fallback: Option<Key>,
    },
    /// After [`Progress::Switched`] of an exclusive rotation: make each selected host store these strings,
    /// such as revocations of host keys. They are sent encrypted with the new key, and each has at most
    /// [`NOTE_MAX`](super::NOTE_MAX) bytes. `Switched` follows again.
    Store(Vec<String>),
    /// After [`Progress::Switched`]: remove the old keys.
    Finish,
    /// Stops the rotation without undoing its completed steps.
    Cancel,
}

/// An update about a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// A stage has begun.
    Began(Stage),
    /// The rotation is waiting for these members to confirm the current step.
    Waiting(Doubts),
    /// All members have listed their keys.
    Surveyed(KeyReport),
    /// All members encrypt with the new key, and no key has been removed.
    Switched,
    /// All members have confirmed the last step.
    Done {
        /// The number of members that took part.
        members: usize,
    },
    /// The rotation has stopped without completing.
    Stopped(Stop),
    /// A single step has ended.
    Stepped(Result<Box<StepReport>, Objection>),
}

impl Progress {
    /// Returns true for the last report of a rotation.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Progress::Done { .. } | Progress::Stopped(_) | Progress::Stepped(_)
        )
    }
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
    /// Members remove the key with this fingerprint, or with `None` all keys but the new one.
    Remove(Option<Fingerprint>),
    /// Members remove the held-back key of an unfinished exclusive rotation.
    Withdraw,
}

/// The members that have not confirmed a step, by name.
pub type Doubts = BTreeMap<String, Doubt>;

/// Why a member has not confirmed a step. It may have executed the step nevertheless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Doubt {
    /// The member is listed as alive, but has not responded.
    #[error("no answer")]
    Silent,
    /// The member is not alive; `None` if it is not listed at all.
    #[error("{}", .0.map_or("not a member", MemberStatus::as_str))]
    Absent(Option<MemberStatus>),
    /// The member acknowledges the request, but does not support it.
    #[error("cannot take part")]
    Unable,
    /// The member has granted its lease to another rotation, whose leader this names.
    #[error("takes part in a rotation led by {0}")]
    Busy(String),
    /// The member has refused for this reason.
    #[error("{0}")]
    Refused(String),
    /// The member has the new key only in memory, because it cannot write to its snapshot.
    #[error("cannot store the new key")]
    Unsaved,
    /// The host has failed or left, and the leader no longer lists it, or never has.
    #[error("offline, and no longer listed")]
    Offline,
    /// The member knows of more such hosts than it can name.
    #[error("is alive, and knows of further offline hosts: run 'fyrd force-leave -failed-for=1s' on it")]
    KnowsMoreOffline,
    /// The member has seen too many such hosts to remember them all.
    #[error("is alive, and has lost count of the offline hosts: only -skip-left helps")]
    HasDroppedHolders,
}

/// The state in which a rotation has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stop {
    /// Why the rotation has stopped.
    pub cause: Cause,
    /// The stage that was not completed; `None` if the rotation has not begun.
    pub stage: Option<Stage>,
    /// The members that have not confirmed that stage.
    pub doubts: Doubts,
    /// The number of live members in the rotation.
    pub members: usize,
    /// The number of live members that have confirmed installing the new key.
    pub holders: usize,
    /// Which key the live members now encrypt with.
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
    /// No member was asked to switch to the new key.
    Unchanged,
    /// All members have reverted to the fallback key.
    Restored,
    /// Some members may encrypt with the new key. All have both the old key and the new one.
    Mixed,
    /// All members encrypt with the new key, and some may have removed the old one.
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
    /// The new primary key would lock out hosts that have left or are no longer listed.
    MembersLeft,
    /// Another rotation is running. Holds the name of its leader, or an empty string if that is unknown.
    Rival(String),
    /// The operator has cancelled the rotation, or has not continued it in time.
    Cancelled,
    /// The plan or a command is invalid, for this reason.
    Invalid(String),
    /// Another rotation has taken over this node's lease, or something else has changed its keyring. The rotation must
    /// not be resumed: its key may be known to a host that has been locked out since.
    Superseded,
}
