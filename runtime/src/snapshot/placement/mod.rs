//! *Default snapshots*, which agents with a key and no snapshot setting keep (docs/internals/storage.md#default-snapshots).
//!
//! 1. [`scan()`] reads the cards of all default snapshots that an agent can find.
//! 2. [`choose`] decides from them, without I/O, which snapshot and which keys the agent starts with.
//! 3. [`create`] and [`relocate`] put the directory in its place.
//!
//! No directory is ever pruned: it may hold the only current key.

pub(super) mod card;
mod choice;
mod creation;
pub(super) mod paths;
mod relocation;
mod scan;
mod start;

use std::path::PathBuf;

use fyrd_keys::Keyring;

pub(crate) use card::CardKeeper;
pub use card::{AgentIdentity, Note, has_card, leave_note};
pub use choice::{Choice, Refusal, choose};
pub use creation::create;
pub use paths::is_vacant;
pub use relocation::{finish_move, relocate};
pub use scan::{Candidate, scan};
pub use start::{ConfiguredKeys, Setting, Start};

/// What the default snapshots add to an agent's configured keys.
#[derive(Debug, Default)]
pub struct KeyHistory {
    /// The agent to name on the snapshot's card; `None` if the snapshot has no card.
    pub agent: Option<AgentIdentity>,
    /// Another snapshot, and its keys, which have replaced the configured one.
    pub inherited: Option<(PathBuf, Keyring)>,
    /// The other snapshots that the configured key opens.
    pub abandoned: Vec<PathBuf>,
}

#[cfg(test)]
mod tests;
