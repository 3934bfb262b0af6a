//! Opens this node's snapshot and reads the state of the last run.

use std::fs::File;
use std::num::NonZeroU64;
use std::sync::Arc;

use fyrd_core::node::memory::PersistedState;
use fyrd_core::serf::MemberStatus;
use fyrd_core::time::Time;
use fyrd_core::wire::InstallId;
use fyrd_keys::Keyring;
use tracing::{info, warn};

use crate::clock;

use crate::snapshot::format::codec::key_tag;
use crate::snapshot::{OpenError, Recorder, Rejoin, SnapshotConfig, Watch, open_reserved};

/// The state restored from the snapshot, and the recorder for this run. Without a snapshot, all fields are
/// empty.
#[derive(Debug, Default)]
pub struct Restored {
    /// The state from which the node starts.
    pub memory: PersistedState,
    /// True if the last run ended with a leave.
    pub left: bool,
    /// True if that leave was a stop, and the agent tells stops from retirements.
    pub stopped: bool,
    /// True if the node rejoins its members despite that leave.
    pub rejoins: bool,
    /// True if the snapshot has members that the node does not rejoin, because it left gracefully.
    pub skips_rejoin_after_leave: bool,
    /// True if the last run had another node name.
    pub is_foreign: bool,
    /// The other names whose state is set aside in the snapshot.
    pub former_names: Vec<String>,
    /// The `key_tag` of the last run's primary key, if the snapshot has it.
    pub key: Option<NonZeroU64>,
    /// Identifies the snapshot to other members.
    pub install_id: Option<InstallId>,
    /// The members that the node has left, and does not rejoin.
    pub former_members: Vec<Arc<str>>,
    /// The time since the Unix epoch at which the last run wrote the snapshot.
    pub last_write: Option<Time>,
    /// Records the state of this run.
    pub recorder: Option<Recorder>,
    /// Reports the state of the snapshot.
    pub watch: Option<Watch>,
}

impl Restored {
    /// Opens this node's snapshot, and logs the warnings. This changes the snapshot, so a start
    /// uses [`PendingSnapshot`](super::PendingSnapshot).
    ///
    /// # Errors
    /// Like [`open`](crate::snapshot::open).
    pub fn open(config: SnapshotConfig) -> Result<Restored, OpenError> {
        Restored::open_reserved(config, None)
    }

    pub(super) fn open_reserved(config: SnapshotConfig, lock: Option<File>) -> Result<Restored, OpenError> {
        let rejoin = config.rejoin;
        let (mut loaded, recorder) = open_reserved(config, lock, clock::to_unix(clock::now()))?;
        for member in &mut loaded.memory.members {
            member.since = clock::from_unix(member.since);
            member.listed_since = member.listed_since.map(clock::from_unix);
        }

        if let Some(backup) = &loaded.imported {
            info!(target: "serf", "Imported the Serf snapshot; the original is kept as {}", backup.display());
        }
        if let Some(name) = &loaded.returned_from {
            info!(target: "serf", "Restored the state that this node had before it ran as '{name}'");
        }
        let stopped = loaded.left && loaded.stop.is_some() && rejoin != Rejoin::Never;
        if loaded.not_rejoined > 0 {
            let reason = if stopped {
                "the seeds have changed since this node was stopped"
            } else {
                "this node left it gracefully"
            };
            info!(
                target: "serf",
                "Not rejoining the cluster from the snapshot, because {reason}. To rejoin, start with -rejoin (members \
                 in the snapshot: {})",
                loaded.not_rejoined
            );
        }
        for warning in &loaded.warnings {
            warn!(target: "serf", "{warning}");
        }

        Ok(Restored {
            memory: loaded.memory,
            left: loaded.left,
            stopped,
            rejoins: rejoin.applies(loaded.stop),
            former_names: loaded.former_names,
            skips_rejoin_after_leave: loaded.not_rejoined > 0,
            is_foreign: loaded.is_foreign,
            key: loaded.key,
            install_id: loaded.install_id,
            former_members: loaded.former_members,
            last_write: loaded.last_write,
            watch: Some(recorder.watch()),
            recorder: Some(recorder),
        })
    }

    /// True if there are live members to rejoin. After a graceful leave, that depends on [`Rejoin`].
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
