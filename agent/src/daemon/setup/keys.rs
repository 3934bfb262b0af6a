//! Finds the keys that an agent would use at its next start.

use std::path::Path;

use fyrd_keys::Keyring;
use fyrd_keys::stored::{Found, StoredKeyring};

use super::findings::{CheckMode, Findings};
use super::{check_key_size, encryption_key, load_keyring_file};
use crate::daemon::config::options::Options;
use fyrd_runtime::problem::Problem;

/// The keys for these options; `None` without encryption. This removes temporary files from the snapshot, so no agent
/// may be using it.
pub fn keyring_at_next_start(options: &Options) -> Result<Option<Keyring>, Problem> {
    let mut found = Findings::new(CheckMode::Validate);
    let key = encryption_key(options)?;
    let key = check_key_size(key, &mut found);
    let from_file = load_keyring_file(options, &mut found);
    found.to_result()?;
    let Some(key) = key.flatten() else {
        return Ok(from_file.flatten());
    };
    let snapshot = Some(&options.snapshot_path).filter(|path| !path.is_empty());
    let stored = snapshot.map(|path| StoredKeyring::in_directory(Path::new(path)).load(Some(&key)));
    Ok(Some(
        match stored.transpose().map_err(|error| error.to_string())? {
            Some(Found::Keys { ring, .. }) => ring,
            _ => Keyring::new(key),
        },
    ))
}
