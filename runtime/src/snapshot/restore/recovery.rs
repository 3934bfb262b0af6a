//! Recovers a node's state from the two copies of its snapshot, the store (a sled database) and the log:
//! reads both, lets [`choice`] decide which to use, and applies the decision.

use super::choice::{self, Decision, StoreState};
use crate::snapshot::Loaded;
use crate::snapshot::directory::SnapshotDirectory;
use crate::snapshot::error::{OpenError, StorageError, close};
use crate::snapshot::files::is_missing;
use crate::snapshot::format::image::Image;
use crate::snapshot::format::log::{self, LogState};
use crate::snapshot::format::store::{self, Store, is_environment_error};

/// The recovered state, and the store to which the node writes from now on.
pub(super) struct Recovered {
    pub image: Image,
    /// The open store. `None` if a new store must be written. An error if no store can be written for now.
    pub store: Result<Option<Store>, StorageError>,
}

/// Recovers the most complete state from the two copies. Adds warnings to `loaded`, and the new path of a
/// store that was moved aside.
pub(super) fn recover(directory: &SnapshotDirectory, loaded: &mut Loaded) -> Result<Recovered, OpenError> {
    let copies = read_copies(directory).map_err(|error| OpenError::storage(&directory.path, error))?;
    let decision = choice::decide(copies.store, copies.log, loaded.imported.is_some());
    apply(decision, copies.open_store, directory, loaded)
}

/// The state of the store and the log at startup.
struct Copies {
    store: StoreState,
    /// The log, without its entries if the store is current.
    log: LogState,
    /// The store's handle, if the store is current.
    open_store: Option<Store>,
}

/// Reads the store and the log. Fails only if a later version has written one of them.
fn read_copies(directory: &SnapshotDirectory) -> Result<Copies, StorageError> {
    let mut log = log::read(&directory.path)?;
    if let Some(image) = &mut log.image {
        // Free the log's entries, which would double the memory use. The store is nearly always current, and
        // if it is not, the log is read again.
        image.entries.clear();
    }

    let is_log_complete = log.is_complete();
    let (reason, salvaged) = match Store::open(&directory.store) {
        Ok((store, image)) => match choice::check_store(&image, &log) {
            Ok(()) => {
                return Ok(Copies {
                    store: StoreState::Current(image),
                    log,
                    open_store: Some(store),
                });
            }
            Err(reason) => {
                close(store);
                (reason, Some(image))
            }
        },
        Err(error @ StorageError::Newer(_)) => return Err(error),
        // On a full or read-only disk, sled can open only a temporary copy of the store. That is needed if
        // there is no complete log, as in snapshots of older versions.
        Err(reason) if is_environment_error(&reason) && !is_log_complete => {
            (reason, store::read_copy(&directory.store).ok())
        }
        Err(reason) => (reason, None),
    };

    Ok(Copies {
        store: StoreState::Unusable { reason, salvaged },
        log: log::read(&directory.path)?,
        open_store: None,
    })
}

fn apply(
    decision: Decision,
    open_store: Option<Store>,
    directory: &SnapshotDirectory,
    loaded: &mut Loaded,
) -> Result<Recovered, OpenError> {
    let path = directory.path.display();
    let (image, store) = match decision {
        Decision::Resume {
            image,
            is_log_damaged,
        } => {
            if is_log_damaged {
                loaded.warnings.push(format!(
                    "the log of the snapshot {path} is damaged and is being rewritten; nothing is lost"
                ));
            }
            (image, Ok(open_store))
        }
        Decision::Create { image } => (image, Ok(None)),
        Decision::Rebuild {
            image,
            reason,
            is_log_truncated,
        } => {
            let moved = set_store_aside(directory, loaded);
            let loss = describe_loss(&image, is_log_truncated);
            loaded.warnings.push(format!(
                "the store of the snapshot {path} is unusable ({reason}){moved}; {loss}"
            ));
            (image, Ok(None))
        }
        Decision::RetryLater { image, reason } => (image, Err(reason)),
        Decision::StoreRefused(error) => return Err(OpenError::storage(&directory.store, error)),
        Decision::LogRefused(error) => {
            return Err(OpenError::storage(&directory.path.join(log::FILE_NAME), error));
        }
    };
    Ok(Recovered { image, store })
}

/// Moves the store out of the way, if there is one. Returns the clause that reports this in the warning.
fn set_store_aside(directory: &SnapshotDirectory, loaded: &mut Loaded) -> String {
    if is_missing(&directory.store) {
        return String::new();
    }
    match directory.set_aside() {
        Ok(new_path) => {
            let clause = format!(", and has been moved to {}", new_path.display());
            loaded.set_aside = Some(new_path);
            clause
        }
        Err(error) => format!(", and could not be moved aside: {}", StorageError::Io(error)),
    }
}

fn describe_loss(image: &Image, is_log_truncated: bool) -> String {
    let entries = image.entries.len();
    if !image.is_intact {
        format!("its log is also damaged, and {entries} entries were recovered")
    } else if is_log_truncated {
        format!("{entries} entries were recovered, and the last write may be missing")
    } else {
        format!("nothing is lost, because its log has all {entries} entries")
    }
}
