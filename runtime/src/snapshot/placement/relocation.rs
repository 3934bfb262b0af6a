//! Moves a default snapshot to a path that the operator has configured since. The path may be a mount point or on another
//! file system, so the snapshot is copied.
//!
//! 1. The source is locked, and its card notes the move.
//! 2. All files are copied. The log comes last and in one step, so the target is vacant until the copy is complete.
//! 3. The source is deleted, except for its card and its lock, and the card notes the new path.
//!
//! Each step can be repeated, so any start finishes a move that was interrupted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use fyrd_keys::replace::{Access, is_temporary, replace_bytes, sync_directory};

use super::card::{Card, Note, moved_to};
use super::paths::is_vacant;
use super::scan::Candidate;
use super::start::Start;
use crate::snapshot::as_owner_of;
use crate::snapshot::directory::{self, SnapshotDirectory};
use crate::snapshot::disk::Disk;
use crate::snapshot::error::{OpenError, StorageError, catch_sled_panic};
use crate::snapshot::files::{self, file_names, is_missing};
use crate::snapshot::format::image::Image;
use crate::snapshot::format::{log, store};
use crate::snapshot::names::{self, CARD_FILE, Entry, LOCK_FILE, OWNER_FILE, RESERVE_FILE};

/// Moves the agent's snapshot to `to`, which must be [vacant](is_vacant), with its links resolved.
///
/// # Errors
/// If an agent is using either path, or the snapshot cannot be read or written. It then stays where it is.
pub fn relocate(own: &Candidate, start: &Start, to: &Path) -> Result<(), OpenError> {
    // Only this card is left to show whose snapshot is missing, and for which keys.
    let card = Card {
        keys: own.keys.clone(),
        ..Card::new(&start.agent)
    };
    move_snapshot(&own.path, to, Some(card.clone()))?;

    // The operator may delete the path of an earlier move. The link of Fyrd 0.2.0 cannot be changed in one step.
    if own.entry != own.path && own.entry != to && !own.entry.is_symlink() {
        let note = Some(Note::Path(to.to_owned()));
        let _ = Card { note, ..card }.write(&own.entry);
    }
    Ok(())
}

/// Completes a move that was interrupted. If the target cannot be written, the snapshot stays in use where it is.
///
/// # Errors
/// If an agent is using the source.
pub fn finish_move(from: &Path, to: &Path) -> Result<(), OpenError> {
    match move_snapshot(from, to, None) {
        Err(error @ OpenError::InUse { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// `card` replaces the source's.
fn move_snapshot(from: &Path, to: &Path, card: Option<Card>) -> Result<(), OpenError> {
    let _lock = directory::reserve(from)?;
    let old_card = Card::read(from);
    let Some(mut card) = card.or(old_card.clone()) else {
        return Ok(());
    };
    // A snapshot that is out of date stays so.
    card.note = old_card.and_then(|old| old.note).map(|_| Note::None);

    // Another start may have moved the snapshot while this one waited for the lock.
    if is_vacant(from) {
        return match moved_to(from) {
            Some(path) if path != to || is_vacant(to) => Err(OpenError::Moved {
                path: from.to_owned(),
                to: path,
            }),
            _ => {
                delete_source(from, to, card);
                Ok(())
            }
        };
    }

    let image = read_image(from)?;
    let mut is_noted = true;
    if is_vacant(to) {
        // A source that cannot be written is only copied, and the next start notes that it is bypassed.
        is_noted = write_card(from, &card, Some(to)).is_ok();
        if let Err(error) = copy(from, to, image, card.clone()) {
            let _ = write_card(from, &card, None);
            return Err(error);
        }
    } else if !has_copy(to, &image) {
        let _ = write_card(from, &card, None);
        return Ok(());
    }

    if is_noted {
        delete_source(from, to, card);
    }
    Ok(())
}

fn read_image(path: &Path) -> Result<Image, OpenError> {
    let log = log::read(path).map_err(|error| OpenError::storage(path, error))?;
    match log.image {
        Some(image) if image.is_intact => Ok(image),
        damaged => store::read_copy(&directory::store_path(path))
            .or_else(|error| damaged.ok_or(error))
            .map_err(|error| OpenError::storage(path, error)),
    }
}

/// True if the snapshot at this path is a copy of `image`, or has continued from one.
fn has_copy(path: &Path, image: &Image) -> bool {
    read_image(path).is_ok_and(|copy| {
        copy.owner.identity == image.owner.identity && copy.checkpoint.serial >= image.checkpoint.serial
    })
}

fn copy(from: &Path, to: &Path, image: Image, card: Card) -> Result<(), OpenError> {
    let mut other_files = Vec::new();
    for entry in names::own_entries(from) {
        if is_copied(from, &entry) {
            read_files(from, &entry, &mut other_files).map_err(OpenError::io("read", &entry))?;
        }
    }

    let target = to.to_owned();
    as_owner_of(to, move || {
        if is_missing(&target) {
            files::make_directory(&target).map_err(OpenError::io("open", &target))?;
        }
        let directory = SnapshotDirectory::lock(&target, &image.owner.node, None)?;
        let written = catch_sled_panic(|| {
            write_card(&target, &card, None)?;
            for (name, content) in &other_files {
                let path = target.join(name);
                files::make_directories(fyrd_keys::replace::parent(&path))?;
                replace_bytes(&path, Access::Owner, content).map_err(|error| error.source)?;
            }
            Disk::replace(&directory, &image).map(drop)
        });
        match written {
            // The start builds the store from the log.
            Err(_) if target.join(log::FILE_NAME).exists() => Ok(()),
            Err(StorageError::Io(error)) => Err(OpenError::io("write", &target)(error)),
            written => written.map_err(|error| OpenError::storage(&target, error)),
        }
    })
}

/// False for the entries that the target gets anew, and for a temporary log, which can be large.
fn is_copied(snapshot: &Path, entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default();
    let is_written_anew = [LOCK_FILE, OWNER_FILE, CARD_FILE, RESERVE_FILE]
        .iter()
        .any(|file| name == *file);
    let is_state = Entry::of(snapshot, &name.to_string_lossy()) == Entry::State;
    !is_written_anew && !is_state && !is_temporary(name, log::FILE_NAME.as_ref())
}

/// Adds a file, or all files below a directory, with their paths relative to `snapshot`.
fn read_files(snapshot: &Path, path: &Path, found: &mut Vec<(PathBuf, Vec<u8>)>) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for name in file_names(path) {
            read_files(snapshot, &path.join(name), found)?;
        }
    } else if path.is_file() {
        let name = path.strip_prefix(snapshot).unwrap_or(path);
        found.push((name.to_owned(), fs::read(path)?));
    }
    Ok(())
}

/// Writes the source's card, for the beginning of a move or for its cancellation.
fn write_card(from: &Path, card: &Card, moving_to: Option<&Path>) -> io::Result<()> {
    let mut card = card.clone();
    card.moving_to = moving_to.map(Path::to_owned);
    card.write(from)
}

/// The log and the store go first, so that no start takes the rest for a snapshot. Errors leave the source bypassed.
fn delete_source(from: &Path, to: &Path, mut card: Card) {
    let mut entries = names::own_entries(from);
    entries.retain(|entry| !entry.ends_with(LOCK_FILE) && !entry.ends_with(CARD_FILE));
    let rank = |entry: &PathBuf| {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        // Without its log, a half-deleted store would look like a damaged snapshot.
        (Entry::of(from, &name) != Entry::State, name == log::FILE_NAME)
    };
    entries.sort_by_cached_key(rank);
    for entry in entries {
        let _ = fs::remove_file(&entry).or_else(|_| fs::remove_dir_all(&entry));
    }

    card.note = Some(Note::Path(to.to_owned()));
    let _ = sync_directory(from).and_then(|()| write_card(from, &card, None));
}
