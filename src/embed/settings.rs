//! The settings in the form in which the agent's thread gets them.

use std::path::PathBuf;

use fyrd_core::serf::Tags;
use fyrd_keys::Key;

/// The settings. Each field has the name of the method of [`Builder`](super::Builder) that sets it.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub name: String,
    pub bind: String,
    pub advertise: Option<String>,
    pub key: Option<Key>,
    pub keyring_file: Option<PathBuf>,
    pub stores_keys_itself: bool,
    pub label: String,
    pub profile: String,
    pub tags: Tags,
    pub join: Vec<String>,
    pub snapshot: Option<PathBuf>,
    pub follow_network: bool,
}
