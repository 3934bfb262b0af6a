//! Tells a snapshot's own entries from other files in its directory. The agent removes, chmods and chowns only names that
//! some release creates, because the directory may be shared with other programs.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::drain::DRAIN_FILE;
use super::files::file_names;
use super::format::log;
use fyrd_keys::HostKeyFile;
use fyrd_keys::replace::{is_temporary, retry_while_held};
use fyrd_keys::stored::StoredKeyring;

pub(super) const LOCK_FILE: &str = "lock";
pub(super) const OWNER_FILE: &str = "owner";
pub(super) const FIRST_STORE: &str = "gen-000001";
pub(super) const SET_ASIDE_PREFIX: &str = "unreadable-";

// These names begin with a dot, because older releases refuse a new snapshot directory with unknown files.
pub(super) const CARD_FILE: &str = ".binding";
pub(super) const RESERVE_FILE: &str = ".reserve";
pub(crate) const KNOWN_HOSTS_FILE: &str = ".known-hosts";
/// What Fyrd 0.2.0 leaves instead of a note on the card.
pub(super) const BYPASSED_FILE: &str = ".bypassed";
pub(super) const FORMER_NAME_PREFIX: &str = ".former-";

/// The file in which older releases name their store. The first release writes it as [`NEW_CURRENT_FILE`].
const CURRENT_FILE: &str = "current";
const NEW_CURRENT_FILE: &str = "current.new";

/// The length of a store's name, with room for the end of a line.
const MAX_CURRENT_BYTES: u64 = 16;

/// What a name in a snapshot's directory stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// A log, a store, or the file that names a store. Only these show that the directory is a snapshot.
    State,
    /// Any other entry that some release creates.
    Auxiliary,
    /// The `lost+found` of a volume, which belongs to no program.
    FileSystem,
    /// An entry of another program or of the operator.
    Foreign,
}

impl Entry {
    pub fn of(directory: &Path, name: &str) -> Entry {
        if name == "lost+found" {
            return Entry::FileSystem;
        }

        let is_log = [log::FILE_NAME, log::LEGACY_FILE_NAME].contains(&name);
        if is_log || is_store(name) || name == CURRENT_FILE && current_store(directory).is_some() {
            return Entry::State;
        }

        // Some of these names are common, and a directory with such a name is another program's.
        if is_set_aside(name)
            || is_former_name(name)
            || is_auxiliary_file(name) && !directory.join(name).is_dir()
        {
            Entry::Auxiliary
        } else {
            Entry::Foreign
        }
    }
}

/// The paths of the snapshot's own entries in this directory.
pub(super) fn own_entries(directory: &Path) -> Vec<PathBuf> {
    file_names(directory)
        .iter()
        .filter(|name| matches!(Entry::of(directory, name), Entry::State | Entry::Auxiliary))
        .map(|name| directory.join(name))
        .collect()
}

pub(super) fn is_store(name: &str) -> bool {
    name.strip_prefix("gen-")
        .is_some_and(|number| shape(number) == "000000")
}

/// True for the name of a store that was set aside. Older releases write whole seconds, and number duplicates.
pub(super) fn is_set_aside(name: &str) -> bool {
    let Some(time) = name.strip_prefix(SET_ASIDE_PREFIX) else {
        return false;
    };
    match shape(time).split_once('-') {
        Some((time, number)) => time == "00000000T000000Z" && number.parse() == Ok(0),
        None => ["00000000T000000.000000Z", "00000000T000000Z"].contains(&shape(time).as_str()),
    }
}

/// True for the directory with the state of one of the node's former names.
pub(super) fn is_former_name(name: &str) -> bool {
    name.strip_prefix(FORMER_NAME_PREFIX)
        .is_some_and(|hash| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The store that an older release has named in the file `current`.
pub(super) fn current_store(directory: &Path) -> Option<String> {
    let path = directory.join(CURRENT_FILE);
    // Opening a pipe would block.
    if !fs::metadata(&path).ok()?.is_file() {
        return None;
    }

    let mut text = String::new();
    let file = retry_while_held(|| File::open(&path)).ok()?;
    file.take(MAX_CURRENT_BYTES).read_to_string(&mut text).ok()?;
    let name = text.trim_end();
    is_store(name).then(|| name.to_owned())
}

fn is_auxiliary_file(name: &str) -> bool {
    let is_temporary_of = |file: &str| is_temporary(name.as_ref(), file.as_ref());
    let mut replaced = [
        log::FILE_NAME,
        log::LEGACY_FILE_NAME,
        CURRENT_FILE,
        DRAIN_FILE,
        CARD_FILE,
        BYPASSED_FILE,
        KNOWN_HOSTS_FILE,
    ]
    .into_iter();

    [
        LOCK_FILE,
        OWNER_FILE,
        DRAIN_FILE,
        NEW_CURRENT_FILE,
        RESERVE_FILE,
        CARD_FILE,
        BYPASSED_FILE,
        KNOWN_HOSTS_FILE,
    ]
    .contains(&name)
        || HostKeyFile::is_snapshot_entry(name)
        || replaced.any(is_temporary_of)
        || StoredKeyring::file_names().any(|file| file == name || is_temporary_of(&file))
}

/// The text with a 0 in place of each digit.
fn shape(text: &str) -> String {
    text.replace(|character: char| character.is_ascii_digit(), "0")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::files::timestamp;

    #[test]
    fn only_names_that_some_release_creates_are_the_snapshots_own() {
        let directory = tempfile::tempdir().unwrap();
        let set_aside = format!("{SET_ASIDE_PREFIX}{}", timestamp());
        let state = ["gen-000001", "gen-000012", "essence-1", "essence-2"];
        let auxiliary = [
            "lock",
            "owner",
            "drain",
            "current.new",
            ".keyring-1",
            ".binding",
            ".bypassed",
            ".reserve",
            ".known-hosts",
            ".host-key-78b465da",
            ".former-0123456789abcdef",
            ".keyring-slots-2",
            "..keyring-2-a0Xy3z",
            ".essence-1-a0Xy3z",
            ".drain-a0Xy3z",
            &set_aside,
            "unreadable-20261221T085711Z",
            "unreadable-20261221T085711Z-12",
        ];
        let foreign = [
            "gen-go",
            "gen-python",
            "gen-1",
            "gen-0000001",
            "gen-000001.bak",
            "unreadable-mail",
            "unreadable-2026",
            "unreadable-2026-12",
            "unreadable-20261221T085711Z-",
            "unreadable-20261221T085711Z-old",
            "unreadable-20261221T085711Z.tar",
            ".essence-1-backup",
            ".keyring-old",
            ".former-staff",
            "keyring",
        ];

        for (names, expected) in [
            (&state[..], Entry::State),
            (&auxiliary, Entry::Auxiliary),
            (&["lost+found"], Entry::FileSystem),
            (&foreign, Entry::Foreign),
        ] {
            for name in names {
                assert_eq!(Entry::of(directory.path(), name), expected, "{name}");
            }
        }
    }

    #[test]
    fn current_is_the_snapshots_own_only_if_it_names_a_store() {
        let directory = tempfile::tempdir().unwrap();
        for (text, expected) in [
            ("gen-000002\n", Entry::State),
            ("v1.4\n", Entry::Foreign),
            ("", Entry::Foreign),
        ] {
            fs::write(directory.path().join(CURRENT_FILE), text).unwrap();
            assert_eq!(Entry::of(directory.path(), CURRENT_FILE), expected, "{text:?}");
        }
    }

    #[test]
    fn a_directory_with_the_name_of_a_file_is_foreign() {
        let directory = tempfile::tempdir().unwrap();
        for name in [LOCK_FILE, CURRENT_FILE] {
            fs::create_dir(directory.path().join(name)).unwrap();
            assert_eq!(Entry::of(directory.path(), name), Entry::Foreign, "{name}");
        }
    }
}
