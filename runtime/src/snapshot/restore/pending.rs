//! Postpones the opening of a snapshot until all sockets are open, because opening changes it: the node takes it over,
//! and the record of a leave is erased (docs/internals/storage.md#when-the-snapshot-is-opened).

use std::fs::File;
use std::path::Path;

use super::continuity::{Continuity, Members};
use super::former_names;
use super::last_run::{Restored, has_live_members};
use crate::clock;
use crate::snapshot::format::log;
use crate::snapshot::placement::card;
use crate::snapshot::serf_text::{self, ReadOptions};
use crate::snapshot::{OpenError, SnapshotConfig, directory};

/// The snapshot of a node whose sockets are not open yet.
#[derive(Debug)]
pub struct PendingSnapshot(Stage);

#[derive(Debug)]
enum Stage {
    Unopened {
        config: SnapshotConfig,
        preview: Preview,
        lock: Option<File>,
    },
    Open(Box<Restored>),
}

impl PendingSnapshot {
    /// Locks the snapshot, if there is one. If it is Serf's file or has a complete log, this changes nothing in it.
    ///
    /// Any other snapshot is opened now. A socket may need its directory, and only its store can show whether the node
    /// has members, and so may wait for an address.
    ///
    /// # Errors
    /// Like [`Restored::open`].
    pub fn prepare(config: Option<SnapshotConfig>) -> Result<PendingSnapshot, OpenError> {
        let Some(config) = config else {
            return Ok(PendingSnapshot(Stage::Open(Box::default())));
        };

        let lock = directory::reserve(&config.path)?;
        if let Some(to) = card::moved_to(&config.path) {
            return Err(OpenError::Moved {
                path: config.path,
                to,
            });
        }
        let preview = Preview::read(&config);
        if preview.is_complete {
            return Ok(PendingSnapshot(Stage::Unopened {
                config,
                preview,
                lock,
            }));
        }
        let restored = Restored::open_reserved(config, lock)?;
        Ok(PendingSnapshot(Stage::Open(Box::new(restored))))
    }

    /// Like [`Restored::has_members_to_rejoin`]. The store may have members that the log lacks, as after a crash between
    /// the two writes. This may thus open the snapshot, so call it only if the start would otherwise fail for lack of an
    /// address.
    ///
    /// # Errors
    /// Like [`Restored::open`].
    pub fn find_members_to_rejoin(&mut self) -> Result<bool, OpenError> {
        if let Stage::Unopened {
            config,
            preview,
            lock,
        } = &mut self.0
            && preview.may_lack_members
        {
            self.0 = Stage::Open(Box::new(Restored::open_reserved(config.clone(), lock.take())?));
        }
        Ok(match &self.0 {
            Stage::Unopened { preview, .. } => preview.has_members_to_rejoin,
            Stage::Open(restored) => restored.has_members_to_rejoin(),
        })
    }

    /// Opens the snapshot, unless it is open already. Call this once all sockets are open.
    ///
    /// # Errors
    /// Like [`Restored::open`].
    pub fn open(self) -> Result<Restored, OpenError> {
        match self.0 {
            Stage::Unopened { config, lock, .. } => Restored::open_reserved(config, lock),
            Stage::Open(restored) => Ok(*restored),
        }
    }
}

/// What a snapshot shows without being locked or changed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Preview {
    /// Predicts [`Restored::has_members_to_rejoin`].
    pub has_members_to_rejoin: bool,
    /// True if the prediction comes from Serf's file or from a complete log.
    is_complete: bool,
    /// True if the log has no live members, and opening the snapshot loses nothing: it is this node's, and records no leave.
    may_lack_members: bool,
}

impl Preview {
    /// Reads Serf's file or the log of a snapshot, which an agent may be using.
    pub fn read(config: &SnapshotConfig) -> Preview {
        let preview = if config.path.is_file() {
            Preview::of_serf_file(config)
        } else {
            Preview::of_log(config)
        };
        preview.unwrap_or_default()
    }

    /// True if the last run in the log of this snapshot sent encrypted messages, under whichever name.
    pub fn has_encrypted(path: &Path) -> bool {
        let image = log::read(path).ok().and_then(|log| log.image);
        image.is_some_and(|image| image.checkpoint.has_encrypted())
    }

    fn of_serf_file(config: &SnapshotConfig) -> Option<Preview> {
        let reading = ReadOptions {
            node: Some(&config.node),
            rejoin_after_leave: config.rejoin.applies(None),
            now: clock::to_unix(clock::now()),
        };
        let text = serf_text::read(&config.path, reading).ok()?;
        Some(Preview {
            has_members_to_rejoin: has_live_members(&text.memory),
            is_complete: true,
            may_lack_members: false,
        })
    }

    fn of_log(config: &SnapshotConfig) -> Option<Preview> {
        let log = log::read(&config.path).ok()?;
        let current = log.image?;
        let is_complete = current.is_intact && !log.is_truncated;
        let is_bypassed = card::is_bypassed(&config.path);
        let image = if is_bypassed || current.owner.node == config.node {
            current
        } else {
            former_names::find(&config.node, &config.path, &current).unwrap_or(current)
        };

        let members = Continuity::of(&image, &config.node, config.rejoin, is_bypassed)
            .kept()
            .members;
        let (persisted, _) = image.persisted_state(clock::to_unix(clock::now()));
        let has_members = has_live_members(&persisted);
        Some(Preview {
            has_members_to_rejoin: has_members && members == Members::Rejoined,
            is_complete,
            may_lack_members: !has_members && !image.left && members == Members::Rejoined,
        })
    }
}
