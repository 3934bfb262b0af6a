//! The snapshot: the state that a node needs after a restart (docs/internals/storage.md#the-snapshot).
//!
//! [`open`] locks and reads the snapshot before the node is created. It returns the [`PersistedState`] from which the
//! node starts, and the [`Recorder`] for later changes. The driver owns the recorder, which never blocks. A
//! writer thread saves the records in batches, to the store and to the log, and the recorder
//! reports which of them are on disk ([`Recorder::next_status`]). If the disk fails, recording stops, but the node
//! stays in the cluster.
//!
//! | term | meaning |
//! | --- | --- |
//! | store, log | the two copies of the state: a sled database, and an append-only file |
//! | record | one change of the node's state, such as a member's status or a seen event |
//! | commit, batch | records that must be saved atomically; the commits that are written together |
//! | marks, clocks | the node's incarnation and Lamport clocks |
//! | floor | the lowest Lamport time at which an event or query is still accepted |
//! | checkpoint | the clocks, and checksums over all entries; each batch writes a new one |
//! | image | all entries of one copy, read into memory |
//! | run | one execution of an event handler that is queued or in progress |

mod directory;
mod disk;
mod drain;
mod error;
mod files;
mod format;
mod import;
mod names;
#[cfg(target_os = "linux")]
mod owner;
pub mod placement;
mod reserve;
mod restore;
pub mod serf_text;
mod writer;

use std::fs::{self, File};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fyrd_core::node::memory::{MemberRecord, PersistedState};
use fyrd_core::time::Time;
use fyrd_core::wire::InstallId;

use crate::panics::supervise_thread;
use error::StorageError;
use format::{image, log, store};
use writer::worker;

pub use directory::{MAX_STORES_SET_ASIDE, is_locked};
pub use drain::{Drain, store_drain, stored_drain};
pub use error::{OpenError, PathContents};
pub use files::{nearest_existing, resolved};
pub use format::leave::{LeaveCause, Rejoin, SeedsHash};
pub use format::results::{EventResult, Outcome, RunResult};
pub use format::runs::{HandlerId, HandlerIdentity, Payload, Process, Run, RunId, Stage, StoredOrigin};
pub(crate) use names::KNOWN_HOSTS_FILE;
pub use placement::is_vacant;
pub use restore::{PendingSnapshot, Preview, Restored, forget_former_names};
pub use writer::backlog::Edit;
pub use writer::mailbox::Backlog;
pub use writer::recorder::{Recorder, State, Status, Watch};

/// The schema of the store that this version writes.
pub const SCHEMA: u32 = 1;

/// The path of a snapshot, and the options for opening it.
#[derive(Clone, Debug)]
pub struct SnapshotConfig {
    /// The path of the snapshot's directory. If the directory is missing, it is created, but its parent is not. If
    /// Serf's text snapshot is at this path, it is imported.
    pub path: PathBuf,
    /// The name of the node.
    pub node: String,
    /// Whether the node rejoins its members after a graceful leave. If it does not, they stay in the snapshot, marked
    /// with the leave, until the node sees another member.
    pub rejoin: Rejoin,
    /// True for a [default snapshot](placement), whose parent directories are created too.
    pub is_default: bool,
}

impl SnapshotConfig {
    /// The snapshot of a node that does not rejoin after a leave.
    pub fn new(path: &Path, node: &str) -> SnapshotConfig {
        SnapshotConfig {
            path: path.to_owned(),
            node: node.to_owned(),
            rejoin: Rejoin::Never,
            is_default: false,
        }
    }
}

/// The result of opening a snapshot.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// The state with which the node starts. The members exclude this node, and no `since` is in the future.
    pub memory: PersistedState,
    /// True if the last run ended with a graceful leave.
    pub left: bool,
    /// The agent's seeds, if that leave was a stop.
    pub stop: Option<SeedsHash>,
    /// True if a node with another name has written the snapshot.
    pub is_foreign: bool,
    /// The name of the last run, if this node has returned to the state that it had before that run.
    pub returned_from: Option<String>,
    /// The other names whose state is set aside in the snapshot.
    pub former_names: Vec<String>,
    /// A tag derived from the primary key of the last run; `None` if an older version wrote the snapshot.
    pub key: Option<NonZeroU64>,
    /// The part of the snapshot's identity that the node announces.
    pub install_id: Option<InstallId>,
    /// The stored members that are not in `memory`, because the node has left them and does not rejoin.
    pub former_members: Vec<Arc<str>>,
    /// The time since the Unix epoch at which the last run wrote the snapshot.
    pub last_write: Option<Time>,
    /// The number of stored members that the node does not rejoin, because it left gracefully.
    pub not_rejoined: usize,
    /// The path to which Serf's text snapshot was moved, if this start has imported one.
    pub imported: Option<PathBuf>,
    /// The path to which an unreadable store was moved.
    pub set_aside: Option<PathBuf>,
    /// Warnings for the log.
    pub warnings: Vec<String>,
}

/// The content of a snapshot.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The state from which a node would continue. It includes members that the node would forget after a leave.
    pub memory: PersistedState,
    /// True if the last run ended with a graceful leave.
    pub left: bool,
    /// The name of the node that wrote the snapshot.
    pub node: String,
    /// The node's identity, a random number from its first start.
    pub identity: u128,
    /// The schema of the store.
    pub schema: u32,
    /// The time of the last write.
    pub written: Option<SystemTime>,
    /// The size on the disk.
    pub bytes: u64,
    /// The number of entries that were skipped because they are invalid.
    pub unreadable: usize,
}

/// Opens or creates a snapshot, and locks it for this process. Call it before the node runs, because it
/// blocks while it reads. `now` is the time since the Unix epoch.
///
/// A damaged snapshot is not an error: the node starts with the entries that can be read. If the disk is full or
/// cannot be written, that is not an error either, and recording begins once the disk works.
///
/// # Errors
/// If the path is not usable, another process has the snapshot open, or a later version wrote it.
pub fn open(config: SnapshotConfig, now: Time) -> Result<(Loaded, Recorder), OpenError> {
    open_reserved(config, None, now)
}

/// Like [`open`], with the lock if the caller has reserved the snapshot.
fn open_reserved(
    config: SnapshotConfig,
    lock: Option<File>,
    now: Time,
) -> Result<(Loaded, Recorder), OpenError> {
    let path = config.path.clone();
    as_owner_of(&path, move || restore::open(config, lock, now))
}

/// Runs `work` on a separate thread, which on Linux may switch its filesystem UID to the owner of `path`.
fn as_owner_of<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, OpenError> + Send + 'static,
) -> Result<T, OpenError> {
    #[cfg(target_os = "linux")]
    let owned = path.to_owned();
    let thread = supervise_thread("snapshot-open", "the snapshot reader", move || {
        #[cfg(target_os = "linux")]
        owner::act_as_owner_of(&owned);
        work()
    });
    let thread = thread.map_err(OpenError::io("start a thread for", path))?;
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The name of the node that has written a snapshot, which an agent may be using. `None` if its log cannot be read.
pub fn node_name(path: &Path) -> Option<String> {
    Some(log::read(path).ok()?.image?.owner.node)
}

/// The members in the log of a snapshot, which an agent may be using.
pub(crate) fn members(path: &Path) -> Vec<MemberRecord> {
    let image = log::read(path).ok().and_then(|log| log.image);
    image.map_or_default(|image| image.persisted_state(worker::now()).0.members)
}

/// Reads a snapshot without writing to it. No process may have the snapshot open. If its log is damaged or missing, a
/// copy of the store is read.
///
/// # Errors
/// As for [`open`], or if there is no snapshot, or if both the log and the store are damaged.
pub fn read(path: &Path) -> Result<Contents, OpenError> {
    read_with_queued_runs(path).map(|(contents, _)| contents)
}

/// Like [`read`], but also returns the number of handler runs that have not started.
///
/// # Errors
/// As for [`read`].
pub fn read_with_queued_runs(path: &Path) -> Result<(Contents, usize), OpenError> {
    let no_snapshot = |found| OpenError::NoSnapshot {
        path: path.to_owned(),
        found,
    };
    if !fs::metadata(path).map_err(OpenError::io("open", path))?.is_dir() {
        return Err(no_snapshot(PathContents::File));
    }
    let mut files = fs::read_dir(path).map_err(OpenError::io("open", path))?;
    if files.next().is_none() {
        return Err(no_snapshot(PathContents::Empty));
    }

    let _lock = directory::lock_to_read(path)?;
    let log = log::read(path).map_err(|error| OpenError::storage(path, error))?;
    let image = match log.image.filter(|image| image.is_intact) {
        Some(image) => Ok(image),
        // Snapshots of older versions have no log.
        None => store::read_copy(&directory::store_path(path)),
    };

    match image {
        Ok(image) => {
            let runs = image.runs().into_values().flatten();
            let queued = runs.filter(|run| !matches!(run.stage, Stage::Started(_))).count();
            let contents = Contents {
                bytes: names::own_entries(path)
                    .iter()
                    .map(|entry| files::total_size(entry))
                    .sum(),
                ..contents(image, worker::now())
            };
            Ok((contents, queued))
        }
        Err(StorageError::Empty) if !log.exists => Err(no_snapshot(PathContents::NothingYet)),
        Err(error) => Err(OpenError::storage(path, error)),
    }
}

/// Decodes the bytes of a log file, for fuzzers. Timestamps are clamped to `now`.
pub fn read_log(bytes: &[u8], now: Time) -> Option<Contents> {
    let (image, _) = log::replay(bytes).ok()?;
    image.map(|image| contents(image, now))
}

fn contents(image: image::Image, now: Time) -> Contents {
    let (persisted, unreadable) = image.persisted_state(now);
    Contents {
        memory: persisted,
        left: image.left,
        node: image.owner.node,
        identity: image.owner.identity,
        schema: SCHEMA,
        written: SystemTime::UNIX_EPOCH.checked_add(Duration::from_nanos(image.checkpoint.written)),
        bytes: 0,
        unreadable,
    }
}

/// Replaces a snapshot with one in Serf's text format. Returns the path to which the old snapshot was moved. No process
/// may have it open.
///
/// # Errors
/// If there is no snapshot at the path, or the disk cannot be written.
pub fn replace_with_text(path: &Path, text: &str) -> Result<PathBuf, OpenError> {
    read(path)?;
    import::replace_with_text(path, text).map_err(OpenError::io("write", path))
}
