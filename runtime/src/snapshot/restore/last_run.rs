//! Opens this node's snapshot and reads the state of the last run.

use std::num::NonZeroU64;
use std::path::Path;

use fyrd_core::node::NodeConfig;
use fyrd_core::node::memory::PersistedState;
use fyrd_core::serf::MemberStatus;
use fyrd_keys::Keyring;
use tracing::{info, warn};

use crate::clock;

use crate::snapshot::codec::key_tag;
use crate::snapshot::{OpenError, Recorder, SnapshotConfig, Watch, open};

/// The state restored from the snapshot, and the recorder for this run. Without a snapshot, all fields are
/// empty.
#[derive(Debug, Default)]
pub struct Restored {
    /// The state from which the node starts.
    pub memory: PersistedState,
    /// True if the last run ended with a leave.
    pub left: bool,
    /// True if the snapshot has members that the node does not rejoin, because it left gracefully.
    pub skips_rejoin_after_leave: bool,
    /// True if the last run had another node name.
    pub is_foreign: bool,
    /// The `key_tag` of the last run's primary key, if the snapshot has it.
    pub key: Option<NonZeroU64>,
    /// Records the state of this run.
    pub recorder: Option<Recorder>,
    /// Reports the state of the snapshot.
    pub watch: Option<Watch>,
}

impl Restored {
    /// Opens this node's snapshot, if it has one, and logs the warnings. This changes the snapshot, so a start
    /// uses [`PendingSnapshot`](super::PendingSnapshot).
    ///
    /// # Errors
    /// Like [`open`].
    pub fn open(path: Option<&Path>, node: &NodeConfig) -> Result<Restored, OpenError> {
        let Some(path) = path else {
            return Ok(Restored::default());
        };

        let config = SnapshotConfig {
            path: path.to_owned(),
            node: node.name.clone(),
            forget_left_members: !node.rejoin_after_leave,
        };
        let (mut loaded, recorder) = open(config, clock::to_unix(clock::now()))?;
        for member in &mut loaded.memory.members {
            member.since = clock::from_unix(member.since);
        }

        if let Some(backup) = &loaded.imported {
            info!(target: "serf", "Imported the Serf snapshot; the original is kept as {}", backup.display());
        }
        if loaded.not_rejoined > 0 {
            info!(
                target: "serf",
                "Not rejoining the cluster from the snapshot, because this node left it gracefully. To rejoin, start \
                 with -rejoin (members in the snapshot: {})",
                loaded.not_rejoined
            );
        }
        for warning in &loaded.warnings {
            warn!(target: "serf", "{warning}");
        }

        Ok(Restored {
            memory: loaded.memory,
            left: loaded.left,
            skips_rejoin_after_leave: loaded.not_rejoined > 0,
            is_foreign: loaded.is_foreign,
            key: loaded.key,
            watch: Some(recorder.watch()),
            recorder: Some(recorder),
        })
    }

    /// True if there are live members to rejoin. After a graceful leave, that requires `rejoin_after_leave`.
    pub fn has_members_to_rejoin(&self) -> bool {
        has_live_members(&self.memory)
    }

    /// True if this keyring lacks the primary key of the last run, or only one of the two runs encrypts.
    pub(crate) fn had_other_key(&self, ring: Option<&Keyring>) -> bool {
        self.key.is_some_and(|last| match ring {
            Some(ring) => ring.keys().all(|key| key_tag(Some(key)) != last),
            None => key_tag(None) != last,
        })
    }
}

pub(super) fn has_live_members(persisted: &PersistedState) -> bool {
    let mut members = persisted.members.iter();
    members.any(|member| member.status == MemberStatus::Alive)
}
