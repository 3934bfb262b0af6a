//! Keeps the state of a node's former names, so that one start under a wrong name loses nothing
//! (docs/internals/storage.md#former-names).
//!
//! A node that finds another name's snapshot writes a copy of its log to `PATH/.former-HASH/`. If that name returns, it
//! continues from the copy. The copy expires as soon as a user event is handled under any other name: it would handle
//! that event again, and run its queued handlers after it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use fyrd_core::node::memory::SeenEvent;
use fyrd_core::time::Time;

use crate::snapshot::Loaded;
use crate::snapshot::error::StorageError;
use crate::snapshot::files::{self, file_names, short_hash};
use crate::snapshot::format::image::Image;
use crate::snapshot::format::log::{self, Log};
use crate::snapshot::names::{self, FORMER_NAME_PREFIX};

/// The maximum number of copies. A container may get a new name at each start.
const MAX_FORMER_NAMES: usize = 4;

/// Removes the expired copies, and makes a copy of `current` if it is not the state of `node`. Returns the copy from
/// which `node` continues, if there is one, and lists the others in `loaded`.
pub(super) fn switch_to(node: &str, path: &Path, current: &Image, loaded: &mut Loaded) -> Option<Image> {
    let mut copies = remove_expired(path, current);
    let own = copies.extract_if(.., |copy| copy.owner.node == node).next();

    let previous = &current.owner.node;
    if !previous.is_empty() && previous != node {
        match write_copy(path, current) {
            Ok(()) => loaded.former_names.push(previous.clone()),
            Err(error) => loaded.warnings.push(format!(
                "the state of node '{previous}' could not be set aside: {error}"
            )),
        }
    }

    copies.sort_by_key(|copy| Reverse(copy.checkpoint.serial));
    for copy in copies {
        if loaded.former_names.len() < MAX_FORMER_NAMES {
            loaded.former_names.push(copy.owner.node);
        } else {
            remove(path, &copy.owner.node);
        }
    }

    let mut own = own?;
    // Queries are not fetched again, but one may still be gossiped.
    let marks = &mut own.checkpoint.marks;
    marks.query = marks.query.max(current.checkpoint.marks.query);
    marks.query_floor = marks.query;
    Some(own)
}

/// The copy that [`switch_to`] would return. This writes nothing.
pub(super) fn find(node: &str, path: &Path, current: &Image) -> Option<Image> {
    let copy = log::read(&path_of(path, node)).ok()?.image?;
    has_all_events(&copy, current).then_some(copy)
}

/// Removes the copy for this name. After an error, the next start tries again.
pub(super) fn remove(path: &Path, node: &str) {
    let _ = fs::remove_dir_all(path_of(path, node));
}

/// Removes the state of all former names from a snapshot. After an error, a later start finds it expired.
pub fn forget_former_names(path: &Path) {
    for copy in all_paths(path) {
        let _ = fs::remove_dir_all(copy);
    }
}

/// Returns the copies that remain.
fn remove_expired(path: &Path, current: &Image) -> Vec<Image> {
    let mut copies = Vec::new();
    for copy_path in all_paths(path) {
        match log::read(&copy_path).ok().and_then(|log| log.image) {
            Some(copy) if copy.owner.node != current.owner.node && has_all_events(&copy, current) => {
                copies.push(copy);
            }
            _ => {
                let _ = fs::remove_dir_all(copy_path);
            }
        }
    }
    copies
}

/// True if no event has been handled since `copy` was made. A damaged snapshot cannot show that.
fn has_all_events(copy: &Image, current: &Image) -> bool {
    let events = |image: &Image| {
        let events = image.persisted_state(Time::ZERO).0.events.into_iter();
        let content = |event: SeenEvent| (event.ltime, event.name, event.payload);
        events.map(content).collect::<BTreeSet<_>>()
    };
    current.is_intact && events(current).is_subset(&events(copy))
}

fn write_copy(path: &Path, image: &Image) -> Result<(), StorageError> {
    let copy = path_of(path, &image.owner.node);
    files::make_directories(&copy)?;
    Log::create(&copy, image).map(drop)
}

fn path_of(path: &Path, node: &str) -> PathBuf {
    path.join(format!("{FORMER_NAME_PREFIX}{:016x}", short_hash([node])))
}

fn all_paths(path: &Path) -> Vec<PathBuf> {
    let mut names = file_names(path);
    names.retain(|name| names::is_former_name(name));
    names.iter().map(|name| path.join(name)).collect()
}
