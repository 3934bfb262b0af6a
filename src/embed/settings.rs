//! The settings in the form in which the agent's thread gets them.

use std::path::PathBuf;

use fyrd_core::serf::Tags;
use fyrd_keys::Key;

use super::Error;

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

impl Settings {
    /// Resolves the paths that the agent writes to later, because the program may change its working directory.
    pub fn with_absolute_paths(mut self) -> Result<Settings, Error> {
        for (setting, path) in [
            ("keyring_file", &mut self.keyring_file),
            ("snapshot", &mut self.snapshot),
        ] {
            if let Some(path) = path {
                *path = std::path::absolute(&*path).map_err(|error| Error::Setting {
                    setting,
                    reason: error.to_string(),
                })?;
            }
        }
        Ok(self)
    }
}
