//! The *card* of a default snapshot: a small JSON file that says whose snapshot it is, and which keys it has had. It holds
//! no secret. A snapshot keeps its card when it is moved to a configured path.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use fyrd_keys::Fingerprint;
use fyrd_keys::replace::{Access, replace_bytes, retry_while_held, sync_directory};
use fyrd_keys::stored::StoredKeyring;
use serde::{Deserialize, Serialize};

use super::paths;
use crate::snapshot::drain::DRAIN_FILE;
use crate::snapshot::files::{is_missing, short_hash};
use crate::snapshot::names::{BYPASSED_FILE, CARD_FILE};
use crate::snapshot::{directory, reserve};

/// The number of keys on a card. The first one always stays, because it is the most likely to be configured.
const KEYS_MAX: usize = 1025;

/// The files with a machine's ID, on Linux and on FreeBSD.
const MACHINE_ID_FILES: [&str; 2] = ["/etc/machine-id", "/etc/hostid"];

/// What tells one agent from the others that share its state directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentIdentity {
    /// The node name.
    pub node: String,
    /// The configured bind address.
    pub address: SocketAddr,
    /// The cluster's label; empty if it has none.
    pub label: String,
    /// A hash of the machine's ID, if it has one.
    pub machine: Option<String>,
}

impl AgentIdentity {
    /// The identity of an agent on this machine.
    pub fn new(node: &str, address: SocketAddr, label: &str) -> AgentIdentity {
        let ids = MACHINE_ID_FILES
            .iter()
            .filter_map(|file| fs::read_to_string(file).ok());
        let mut ids = ids.filter(|id| !matches!(id.trim(), "" | "uninitialized"));
        AgentIdentity {
            node: node.to_owned(),
            address,
            label: label.to_owned(),
            // The ID itself is meant to stay on its machine, and a home directory may be shared.
            machine: ids
                .next()
                .map(|id| format!("{:016x}", short_hash(["fyrd", id.trim()]))),
        }
    }
}

/// Fyrd 0.2.0 writes only the address and the label, and keeps the other fields while those two stay the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::snapshot) struct Card {
    pub address: SocketAddr,
    pub label: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The fingerprints of the primary keys, in the order of their last use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<Note>,
    /// The target of a move that has not ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<PathBuf>,
}

/// Where the agent has run since it last used a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Note {
    /// It has run without a snapshot.
    None,
    /// It has run with the snapshot at this path.
    Path(PathBuf),
}

impl Card {
    pub fn new(agent: &AgentIdentity) -> Card {
        Card {
            address: agent.address,
            label: agent.label.clone(),
            node: Some(agent.node.clone()),
            machine: agent.machine.clone(),
            keys: Vec::new(),
            note: None,
            moving_to: None,
        }
    }

    /// `None` if the card is missing or damaged.
    pub fn read(snapshot: &Path) -> Option<Card> {
        let path = snapshot.join(CARD_FILE);
        // Opening a pipe would block.
        if !path.is_file() {
            return None;
        }
        serde_json::from_slice(&retry_while_held(|| fs::read(&path)).ok()?).ok()
    }

    pub fn write(&self, snapshot: &Path) -> io::Result<()> {
        if Card::read(snapshot).as_ref() == Some(self) {
            return Ok(());
        }

        let bytes = serde_json::to_vec(self)?;
        let write =
            || replace_bytes(&snapshot.join(CARD_FILE), Access::Owner, &bytes).map_err(|error| error.source);
        write().or_else(|error| {
            if reserve::free_after(&error, snapshot) {
                write()
            } else {
                Err(error)
            }
        })
    }
}

/// The primary keys of a snapshot, oldest first, and the reason if its stored keyring cannot be read. The card may lack
/// some, after a crash or a run of Fyrd 0.2.0.
pub(super) fn known_keys(snapshot: &Path, card: Option<&Card>) -> (Vec<String>, Option<String>) {
    let mut keys = card.map_or_default(|card| card.keys.clone());
    if keys.is_empty() {
        keys.extend(paths::split_name(snapshot).map(|(_, first)| first.to_owned()));
    }

    match StoredKeyring::in_directory(snapshot).opening_keys() {
        Ok(mut stored) => {
            let known: BTreeSet<&String> = keys.iter().collect();
            stored.retain(|key| !known.contains(key));
            keys.append(&mut stored);
            (keys, None)
        }
        Err(error) => (keys, Some(error.to_string())),
    }
}

/// Makes `key` the last of these keys.
pub(super) fn push_key(keys: &mut Vec<String>, key: String) {
    keys.retain(|known| *known != key);
    keys.push(key);
    if keys.len() > KEYS_MAX {
        keys.remove(1);
    }
}

/// Keeps the card of a running agent's snapshot up to date.
#[derive(Debug)]
pub(crate) struct CardKeeper {
    snapshot: PathBuf,
    agent: AgentIdentity,
}

impl CardKeeper {
    pub fn new(snapshot: &Path, agent: AgentIdentity) -> CardKeeper {
        CardKeeper {
            snapshot: snapshot.to_owned(),
            agent,
        }
    }

    /// Names the agent and its primary key on the card. Blocks.
    pub fn record(&self, primary: Fingerprint) -> io::Result<()> {
        let old = Card::read(&self.snapshot);
        let mut card = Card::new(&self.agent);
        card.keys = known_keys(&self.snapshot, old.as_ref()).0;
        card.note = old.and_then(|old| old.note);
        push_key(&mut card.keys, primary.to_string());
        card.write(&self.snapshot)
    }
}

/// True if the snapshot at this path is a default snapshot, or has been one.
pub fn has_card(snapshot: &Path) -> bool {
    !is_missing(&snapshot.join(CARD_FILE))
}

/// Notes on a snapshot's card that its agent runs without it, and ends its drain. Does nothing if the snapshot is gone,
/// or an agent is using it.
///
/// # Errors
/// If the card cannot be written.
pub fn leave_note(snapshot: &Path, agent: &AgentIdentity, note: Note) -> io::Result<()> {
    if is_missing(snapshot) || directory::is_locked(snapshot) {
        return Ok(());
    }

    // That run is not drained by this file, and cannot remove it. The card's write syncs the removal.
    let _ = fs::remove_file(snapshot.join(DRAIN_FILE));
    let mut card = Card::read(snapshot).unwrap_or_else(|| Card::new(agent));
    card.note = Some(note);
    card.write(snapshot)
}

/// True if the snapshot's agent has run without it since its last use.
pub(in crate::snapshot) fn is_bypassed(snapshot: &Path) -> bool {
    Card::read(snapshot).is_some_and(|card| card.note.is_some()) || !is_missing(&snapshot.join(BYPASSED_FILE))
}

/// Removes the note. If that fails, the next start forgets its members once more.
pub(in crate::snapshot) fn clear_note(snapshot: &Path) {
    if let Some(mut card) = Card::read(snapshot) {
        card.note = None;
        let _ = card.write(snapshot);
    }
    let _ = fs::remove_file(snapshot.join(BYPASSED_FILE)).and_then(|()| sync_directory(snapshot));
}

/// The path to which the snapshot in this directory has been moved, if only its card is left.
pub(in crate::snapshot) fn moved_to(directory: &Path) -> Option<PathBuf> {
    let card = Card::read(directory)?;
    let path = match (card.moving_to, card.note) {
        (Some(path), _) | (None, Some(Note::Path(path))) => path,
        (None, None | Some(Note::None)) => return None,
    };
    paths::is_vacant(directory).then_some(path)
}
