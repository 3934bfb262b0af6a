//! What the search for a default snapshot knows about the agent.

use std::path::{Path, PathBuf};

use fyrd_keys::{Key, Keyring};

use super::card::AgentIdentity;

/// An agent that is about to start.
#[derive(Clone, Debug)]
pub struct Start {
    /// Its name and address.
    pub agent: AgentIdentity,
    /// Its keys.
    pub keys: ConfiguredKeys,
    /// Its snapshot setting.
    pub setting: Setting,
    /// True if its predecessor may still be running, so that a lock says nothing.
    pub ignores_locks: bool,
}

/// The keys in an agent's configuration.
#[derive(Clone, Debug)]
pub enum ConfiguredKeys {
    /// It runs without encryption.
    None,
    /// It has one key, which may open a stored keyring.
    Key(Key),
    /// It has a keyring file with these keys.
    File(Keyring),
}

impl ConfiguredKeys {
    pub(super) fn fingerprints(&self) -> Vec<String> {
        let keys: Vec<&Key> = match self {
            ConfiguredKeys::None => Vec::new(),
            ConfiguredKeys::Key(key) => vec![key],
            ConfiguredKeys::File(ring) => ring.keys().collect(),
        };
        keys.iter().map(|key| key.fingerprint().to_string()).collect()
    }
}

/// An agent's `-snapshot` setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    /// There is none.
    Default,
    /// It is empty, so the agent runs without a snapshot.
    Off,
    /// It names this path, which has no snapshot yet. Its links are resolved.
    Vacant(PathBuf),
    /// It names this path, which has a snapshot. Its links are resolved.
    Occupied(PathBuf),
}

impl Setting {
    pub(super) fn is_path(&self, path: &Path) -> bool {
        matches!(self, Setting::Vacant(own) | Setting::Occupied(own) if own == path)
    }
}
