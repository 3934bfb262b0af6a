//! Decides from which copy of a snapshot a node starts. Nothing here does I/O.
//!
//! The store is used if it is intact and the log has no later batch. Otherwise the log is used, and the store is
//! rebuilt. If both are damaged, their readable entries are merged. A copy to which the system refuses access may be
//! intact, so the start fails if it may be the only one.
//!
//! A power cut during a flush can leave the log one batch ahead, which is no damage. That batch counts only if the log
//! has all of it.
//!
//! See the [module documentation](crate::snapshot) for store, log, batch and image.

use crate::snapshot::error::StorageError;
use crate::snapshot::format::image::{Image, UNKNOWN_IDENTITY};
use crate::snapshot::format::log::LogState;
use crate::snapshot::format::store::is_environment_error;

/// The result of reading the store.
pub(super) enum StoreState {
    /// The store is open and has passed [`check_store`].
    Current(Image),
    /// The node cannot continue with this store.
    Unusable {
        reason: StorageError,
        /// What could be read from the store, or from a temporary copy of it.
        salvaged: Option<Image>,
    },
}

/// What a start does with the store, and the image from which the node continues.
pub(super) enum Decision {
    /// Continue with the open store.
    Resume { image: Image, is_log_damaged: bool },
    /// Write a new store without a warning: the first one, or one with the batch of an interrupted flush.
    Create { image: Image },
    /// Set the store aside, and write a new one.
    Rebuild {
        image: Image,
        reason: StorageError,
        is_log_truncated: bool,
    },
    /// Start without recording. The snapshot's thread writes a new store once the disk works.
    RetryLater { image: Image, reason: StorageError },
    /// Fail, because the system refuses access to the store, which may be the only intact copy.
    StoreRefused(StorageError),
    /// Fail, because the system refuses access to the log, which may be the only intact copy.
    LogRefused(StorageError),
}

/// Fails if the store is damaged, or lacks batches that the log has. The log's entries are not needed.
pub(super) fn check_store(store: &Image, log: &LogState) -> Result<(), StorageError> {
    if !store.is_intact {
        return Err(StorageError::Damaged);
    }
    let Some(log) = &log.image else {
        return Ok(());
    };

    // A log with another identity belongs to another snapshot, and says nothing about this store.
    let is_same_snapshot =
        store.owner.identity == UNKNOWN_IDENTITY || store.owner.identity == log.owner.identity;
    let missing_batches = log.checkpoint.serial.saturating_sub(store.checkpoint.serial);
    if is_same_snapshot && !is_current(store, log) {
        return Err(StorageError::Behind(missing_batches));
    }
    Ok(())
}

/// Decides how the node starts. `is_imported` is true if this start has written the log from Serf's text snapshot.
pub(super) fn decide(store: StoreState, log: LogState, is_imported: bool) -> Decision {
    match store {
        StoreState::Current(image) => Decision::Resume {
            image,
            is_log_damaged: log.exists && !log.is_intact() && log.refusal.is_none(),
        },
        StoreState::Unusable { reason, salvaged } if is_environment_error(&reason) => {
            match best_image(salvaged, log.image) {
                Some(image) => Decision::RetryLater { image, reason },
                None if log.exists => Decision::StoreRefused(reason),
                // A first start that was killed leaves an incomplete store and no log.
                None => Decision::RetryLater {
                    image: Image::default(),
                    reason,
                },
            }
        }
        StoreState::Unusable { reason, salvaged } => {
            if let Some(refusal) = log.refusal {
                return Decision::LogRefused(refusal);
            }

            // A log without a store comes from a first start that was killed, or from an import.
            let is_log_empty = log.image.as_ref().is_some_and(|log| log.entries.is_empty());
            let is_first_start = !log.exists || is_log_empty || is_imported;
            let image = best_image(salvaged, log.image).unwrap_or_default();
            let is_interrupted_flush = matches!(reason, StorageError::Behind(1)) && !log.is_truncated;
            if is_interrupted_flush || (is_first_start && matches!(reason, StorageError::Empty)) {
                return Decision::Create { image };
            }
            Decision::Rebuild {
                image,
                reason,
                is_log_truncated: log.is_truncated,
            }
        }
    }
}

/// True if the log has no later batch than the store, except a part of one from an interrupted flush.
fn is_current(store: &Image, log: &Image) -> bool {
    match log.checkpoint.serial.saturating_sub(store.checkpoint.serial) {
        0 => true,
        1 => !log.is_intact,
        _ => false,
    }
}

/// The most complete state that the two copies give; `None` if neither could be read.
fn best_image(store: Option<Image>, log: Option<Image>) -> Option<Image> {
    match (store, log) {
        (Some(store), Some(log)) => {
            if store.is_intact && is_current(&store, &log) {
                Some(store)
            } else if log.is_intact {
                Some(log)
            } else {
                Some(log.merge(store))
            }
        }
        (store, log) => store.or(log),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;
    use crate::snapshot::format::codec::MEMBERS_TREE;

    /// The states of the store. A number is that of the last batch.
    #[derive(Clone, Copy, Debug)]
    enum Store {
        Intact(u64),
        WithoutIdentity(u64),
        Damaged(u64),
        Missing,
        Unreadable,
        Refused,
        RefusedButCopied(u64),
    }

    /// The states of the log. A number is that of the last batch.
    #[derive(Clone, Copy, Debug)]
    enum Log {
        Intact(u64),
        Truncated(u64),
        Damaged(u64),
        Foreign(u64),
        Imported,
        Empty,
        Missing,
        Unreadable,
        Refused,
    }

    const DECISIONS: &[(Store, Log, &str)] = &[
        (Store::Intact(2), Log::Intact(1), "resume [store]"),
        (Store::Intact(2), Log::Intact(2), "resume [store]"),
        (Store::Intact(2), Log::Truncated(1), "resume [store]"),
        (Store::Intact(2), Log::Foreign(3), "resume [store]"),
        (Store::Intact(2), Log::Missing, "resume [store]"),
        (Store::Intact(2), Log::Refused, "resume [store]"),
        (Store::Intact(2), Log::Damaged(2), "resume [store], log damaged"),
        (Store::Intact(2), Log::Unreadable, "resume [store], log damaged"),
        (Store::Intact(2), Log::Damaged(3), "resume [store], log damaged"),
        (Store::Intact(2), Log::Intact(3), "create [log]"),
        (Store::Intact(2), Log::Truncated(3), "rebuild [log], truncated"),
        (Store::Intact(2), Log::Intact(4), "rebuild [log]"),
        (Store::Intact(2), Log::Damaged(4), "rebuild [log store]"),
        (Store::WithoutIdentity(2), Log::Intact(2), "resume [store]"),
        (Store::WithoutIdentity(2), Log::Intact(4), "rebuild [log]"),
        (Store::Damaged(2), Log::Intact(1), "rebuild [log]"),
        (Store::Damaged(2), Log::Truncated(1), "rebuild [log], truncated"),
        (Store::Damaged(2), Log::Damaged(2), "rebuild [log store]"),
        (Store::Damaged(2), Log::Missing, "rebuild [store]"),
        (Store::Damaged(2), Log::Unreadable, "rebuild [store]"),
        (Store::Damaged(2), Log::Refused, "log refused"),
        (Store::Missing, Log::Missing, "create []"),
        (Store::Missing, Log::Empty, "create []"),
        (Store::Missing, Log::Imported, "create [log]"),
        (Store::Missing, Log::Intact(2), "rebuild [log]"),
        (Store::Missing, Log::Unreadable, "rebuild []"),
        (Store::Missing, Log::Refused, "log refused"),
        (Store::Unreadable, Log::Intact(2), "rebuild [log]"),
        (Store::Unreadable, Log::Damaged(2), "rebuild [log]"),
        (Store::Unreadable, Log::Empty, "rebuild []"),
        (Store::Unreadable, Log::Missing, "rebuild []"),
        (Store::Unreadable, Log::Refused, "log refused"),
        (Store::Refused, Log::Intact(2), "retry [log]"),
        (Store::Refused, Log::Damaged(2), "retry [log]"),
        (Store::Refused, Log::Missing, "retry []"),
        (Store::Refused, Log::Unreadable, "store refused"),
        (Store::Refused, Log::Refused, "store refused"),
        (Store::RefusedButCopied(2), Log::Truncated(2), "retry [store]"),
        (Store::RefusedButCopied(2), Log::Truncated(3), "retry [log]"),
        (Store::RefusedButCopied(2), Log::Damaged(2), "retry [store]"),
        (Store::RefusedButCopied(2), Log::Damaged(3), "retry [store]"),
        (Store::RefusedButCopied(2), Log::Damaged(4), "retry [log store]"),
        (Store::RefusedButCopied(2), Log::Missing, "retry [store]"),
        (Store::RefusedButCopied(2), Log::Refused, "retry [store]"),
    ];

    #[test]
    fn each_combination_of_store_and_log_state_selects_the_expected_recovery_action() {
        for &(store, log, expected) in DECISIONS {
            let log_state = log.state();
            let store_state = store.state(&log_state);
            let decision = decide(store_state, log_state, matches!(log, Log::Imported));
            assert_eq!(describe(decision), expected, "{store:?} store, {log:?} log");
        }
    }

    impl Store {
        fn state(self, log: &LogState) -> StoreState {
            let unusable = |reason, salvaged| StoreState::Unusable { reason, salvaged };
            let image = match self {
                Store::Intact(serial) => intact("store", serial),
                Store::WithoutIdentity(serial) => with_identity(intact("store", serial), UNKNOWN_IDENTITY),
                Store::Damaged(serial) => damaged("store", serial),
                Store::Missing => return unusable(StorageError::Empty, None),
                Store::Unreadable => return unusable(StorageError::ReadTimeout, None),
                Store::Refused => return unusable(refusal(), None),
                Store::RefusedButCopied(serial) => return unusable(refusal(), Some(intact("store", serial))),
            };
            match check_store(&image, log) {
                Ok(()) => StoreState::Current(image),
                Err(reason) => unusable(reason, Some(image)),
            }
        }
    }

    impl Log {
        fn state(self) -> LogState {
            let image = match self {
                Log::Intact(serial) | Log::Truncated(serial) => Some(intact("log", serial)),
                Log::Damaged(serial) => Some(damaged("log", serial)),
                Log::Foreign(serial) => Some(with_identity(intact("log", serial), IDENTITY + 1)),
                Log::Imported => Some(with_identity(intact("log", 1), UNKNOWN_IDENTITY)),
                Log::Empty => Some(Image {
                    entries: [].into(),
                    ..intact("log", 1)
                }),
                Log::Missing | Log::Unreadable | Log::Refused => None,
            };
            LogState {
                image,
                exists: !matches!(self, Log::Missing),
                is_truncated: matches!(self, Log::Truncated(_)),
                refusal: matches!(self, Log::Refused).then(refusal),
            }
        }
    }

    const IDENTITY: u128 = 7;

    /// An image whose only entry names the copy that it comes from.
    fn intact(source: &str, serial: u64) -> Image {
        let mut image = with_identity(Image::default(), IDENTITY);
        image.entries.insert((MEMBERS_TREE, source.into()), "".into());
        image.checkpoint.serial = serial;
        image.is_intact = true;
        image
    }

    fn damaged(source: &str, serial: u64) -> Image {
        Image {
            is_intact: false,
            ..intact(source, serial)
        }
    }

    fn with_identity(mut image: Image, identity: u128) -> Image {
        image.owner.identity = identity;
        image
    }

    fn refusal() -> StorageError {
        StorageError::Io(ErrorKind::PermissionDenied.into())
    }

    /// The action, the copies whose entries the node gets, and what the warning says about the log.
    fn describe(decision: Decision) -> String {
        let (action, image, remark) = match decision {
            Decision::Resume {
                image,
                is_log_damaged: true,
            } => ("resume", image, ", log damaged"),
            Decision::Resume { image, .. } => ("resume", image, ""),
            Decision::Create { image } => ("create", image, ""),
            Decision::Rebuild {
                image,
                is_log_truncated: true,
                ..
            } => ("rebuild", image, ", truncated"),
            Decision::Rebuild { image, .. } => ("rebuild", image, ""),
            Decision::RetryLater { image, .. } => ("retry", image, ""),
            Decision::StoreRefused(_) => return "store refused".to_owned(),
            Decision::LogRefused(_) => return "log refused".to_owned(),
        };

        let sources: Vec<_> = image
            .entries
            .keys()
            .map(|(_, key)| String::from_utf8_lossy(key))
            .collect();
        format!("{action} [{}]{remark}", sources.join(" "))
    }
}
