//! Postpones the opening of a snapshot until all sockets are open, because opening changes it: the node takes it over,
//! and the record of a leave is erased (docs/internals/storage.md#when-the-snapshot-is-opened).

use std::path::{Path, PathBuf};

use fyrd_core::node::NodeConfig;

use super::last_run::{Restored, has_live_members};
use crate::clock;
use crate::snapshot::serf_text::{self, ReadOptions};
use crate::snapshot::{OpenError, directory, log};

/// The snapshot of a node whose sockets are not open yet.
#[derive(Debug)]
pub struct PendingSnapshot(Stage);

#[derive(Debug)]
enum Stage {
    Unopened { path: PathBuf, preview: Preview },
    Open(Box<Restored>),
}

impl PendingSnapshot {
    /// Checks that no other agent has the snapshot. If it is Serf's file or has a complete log, this writes nothing.
    ///
    /// Any other snapshot is opened now. A socket may need its directory, and only its store can show whether the node
    /// has members, and so may wait for an address.
    ///
    /// # Errors
    /// Like [`Restored::open`].
    pub fn prepare(path: Option<&Path>, node: &NodeConfig) -> Result<PendingSnapshot, OpenError> {
        if let Some(path) = path {
            if path.is_dir() {
                directory::lock_to_read(path)?;
            }
            let preview = Preview::read(path, node);
            if preview.is_complete {
                let path = path.to_owned();
                return Ok(PendingSnapshot(Stage::Unopened { path, preview }));
            }
        }

        let restored = Restored::open(path, node)?;
        Ok(PendingSnapshot(Stage::Open(Box::new(restored))))
    }

    /// Like [`Restored::has_members_to_rejoin`]. The store may have members that the log lacks, as after a crash between
    /// the two writes. This may thus open the snapshot, so call it only if the start would otherwise fail for lack of an
    /// address.
    ///
    /// # Errors
    /// Like [`Restored::open`].
    pub fn find_members_to_rejoin(&mut self, node: &NodeConfig) -> Result<bool, OpenError> {
        if let Stage::Unopened { path, preview } = &self.0
            && preview.may_lack_members
        {
            self.0 = Stage::Open(Box::new(Restored::open(Some(path), node)?));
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
    pub fn open(self, node: &NodeConfig) -> Result<Restored, OpenError> {
        match self.0 {
            Stage::Unopened { path, .. } => Restored::open(Some(&path), node),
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
    pub fn read(path: &Path, node: &NodeConfig) -> Preview {
        let preview = if path.is_file() {
            Preview::of_serf_file(path, node)
        } else {
            Preview::of_log(path, node)
        };
        preview.unwrap_or_default()
    }

    fn of_serf_file(path: &Path, node: &NodeConfig) -> Option<Preview> {
        let reading = ReadOptions {
            node: Some(&node.name),
            rejoin_after_leave: node.rejoin_after_leave,
            now: clock::to_unix(clock::now()),
        };
        let text = serf_text::read(path, reading).ok()?;
        Some(Preview {
            has_members_to_rejoin: has_live_members(&text.memory),
            is_complete: true,
            may_lack_members: false,
        })
    }

    fn of_log(path: &Path, node: &NodeConfig) -> Option<Preview> {
        let log = log::read(path).ok()?;
        let image = log.image?;
        let (persisted, _) = image.persisted_state(clock::to_unix(clock::now()));
        let is_own = image.owner.node == node.name;
        let has_members = has_live_members(&persisted);
        Some(Preview {
            has_members_to_rejoin: is_own && has_members && (node.rejoin_after_leave || !image.left),
            is_complete: image.is_intact && !log.is_truncated,
            may_lack_members: is_own && !has_members && !image.left,
        })
    }
}
