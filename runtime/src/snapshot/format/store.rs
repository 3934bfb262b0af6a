//! The store: the snapshot's main copy, a sled database with five trees.
//!
//! A batch is one transaction over all trees, so after a crash the store has the state of some batch, never a mixture.
//! The checkpoint in `clocks` is part of the transaction, and a reader verifies the trees against its
//! checksums.
//!
//! Some kinds of corruption make sled panic, even on drop, so all code that uses a store runs in [`catch_sled_panic`].

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use sled::transaction::TransactionError;
use sled::{Transactional, Tree};

use super::batch::Batch;
use super::codec::{self, Change, Checkpoint, MEMBERS_TREE, RUNS_TREE, SEEN_TREE};
use super::cursor::Cursor;
use super::image::{Entries, Image, SnapshotNode};
use super::sled_threads::{self, Watchdog};
use super::{early_events, key_state, results};
use crate::snapshot::SCHEMA;
use crate::snapshot::error::{StorageError, catch_sled_panic, close};
use crate::snapshot::files;
use fyrd_core::time::Time;
use fyrd_keys::replace::{is_sharing_violation, retry_while_held, sync_directory};

/// The timeout for reading the store. After that, the store counts as unreadable. Reading 100,000 members takes a
/// few seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The capacity of sled's page cache. It is set so high that nothing is ever evicted, because sled cannot
/// read back a page that it evicted in the middle of a transaction.
const CACHE_CAPACITY: u64 = 1 << 30;

/// An open store.
#[derive(Debug)]
pub(in crate::snapshot) struct Store {
    // The trees are declared before `db` and are dropped first, because dropping sled writes to the disk.
    members: Tree,
    seen: Tree,
    runs: Tree,
    clocks: Tree,
    meta: Tree,
    watchdog: Watchdog,
    db: sled::Db,
    /// An open handle to sled's file, for syncing and checking it. `None` on Windows, where an open file could not be
    /// removed.
    file: Option<File>,
    dir: PathBuf,
    pub checkpoint: Checkpoint,
    /// The length of the file after the last flush.
    len: u64,
    /// The size of all files at the last listing of the directory.
    bytes: u64,
}

const DATABASE_FILE: &str = "db";
const CHECKPOINT_KEY: &[u8] = b"now";

/// The length of the segments in sled's file.
const SEGMENT_BYTES: u64 = 512 * 1024;

/// The store's directory is measured when sled's main file changes its length, and otherwise once in this
/// many batches.
const BATCHES_PER_SIZE_CHECK: u64 = 16;

/// The number of entries that are inserted into a new store at a time. It limits memory use, because sled
/// holds two copies of them meanwhile.
const ENTRIES_PER_INSERT: usize = 512;

impl Store {
    /// Opens the store in a directory and reads all its entries. This has a timeout, because sled can wait forever
    /// for one of its own threads that has panicked on corrupt data.
    pub fn open(dir: &Path) -> Result<(Store, Image), StorageError> {
        if files::is_missing(dir) {
            return Err(StorageError::Empty);
        }

        // A kill can leave an incomplete file of sled's own snapshots, which sled treats as damage. The file is not
        // needed, because `db` has the same content.
        for name in fs::read_dir(dir)?.flatten().map(|entry| entry.file_name()) {
            if name.as_encoded_bytes().ends_with(b".generating") {
                fs::remove_file(dir.join(name))?;
            }
        }

        let (sender, receiver) = mpsc::channel();
        let dir = dir.to_owned();
        let read = move || {
            let mut store = Store::open_trees(&dir)?;
            let image = store.read()?;
            Ok((store, image))
        };
        let run = move || {
            // An error means that the caller has timed out.
            let _ = sender.send(catch_sled_panic(read));
        };

        // Bare spawn: sled's panics are caught, and count as damage.
        thread::Builder::new()
            .name("snapshot-read".to_owned())
            .spawn(run)?;
        receiver
            .recv_timeout(READ_TIMEOUT)
            .unwrap_or(Err(StorageError::ReadTimeout))
    }

    /// Replaces the store in this directory with a new one. Returns once the new store is on the disk.
    pub fn create(dir: &Path, image: &Image) -> Result<Store, StorageError> {
        if !files::is_missing(dir) {
            files::retry_until_closed(|| fs::remove_dir_all(dir))?;
        }
        files::make_directory(dir)?;
        let mut store = Store::open_trees(dir)?;

        let mut entries = image.entries.iter().peekable();
        while entries.peek().is_some() {
            let [mut members, mut seen, mut runs] = <[sled::Batch; 3]>::default();
            for ((tree, key), value) in entries.by_ref().take(ENTRIES_PER_INSERT) {
                match *tree {
                    MEMBERS_TREE => members.insert(key, value),
                    RUNS_TREE => runs.insert(key, value),
                    _ => seen.insert(key, value),
                }
            }
            store.members.apply_batch(members)?;
            store.seen.apply_batch(seen)?;
            store.runs.apply_batch(runs)?;
        }

        // Write the checkpoint and the schema last, so that an incomplete store is never accepted.
        store.checkpoint = image.checkpoint;
        store
            .clocks
            .insert(CHECKPOINT_KEY, codec::encode_checkpoint(&image.checkpoint))?;
        store.meta.insert("left", &[u8::from(image.left)])?;
        store.set_owner(&image.owner)?;
        store.flush()?;
        sync_directory(dir)?;
        Ok(store)
    }

    fn open_trees(dir: &Path) -> Result<Store, StorageError> {
        let db = open_sled(dir)?;
        // sled creates its files so that all users can read them.
        files::make_private(dir);
        let file = if cfg!(unix) {
            Some(File::open(dir.join(DATABASE_FILE))?)
        } else {
            None
        };

        Ok(Store {
            members: db.open_tree("members")?,
            seen: db.open_tree("seen")?,
            runs: db.open_tree("runs")?,
            clocks: db.open_tree("clocks")?,
            meta: db.open_tree("meta")?,
            watchdog: Watchdog::start(),
            db,
            file,
            dir: dir.to_owned(),
            checkpoint: Checkpoint::default(),
            len: 0,
            bytes: 0,
        })
    }

    pub fn set_owner(&mut self, owner: &SnapshotNode) -> Result<(), StorageError> {
        self.meta.insert("node", owner.node.as_str())?;
        self.meta.insert("identity", &owner.identity.to_be_bytes())?;
        self.meta.insert("schema", &SCHEMA.to_be_bytes())?;
        Ok(())
    }

    /// Reads all entries up to the first corrupt one.
    pub fn read(&mut self) -> Result<Image, StorageError> {
        let meta = |key: &str| Ok::<_, sled::Error>(self.meta.get(key)?.unwrap_or_default());
        match Cursor(&meta("schema")?).u32() {
            Some(SCHEMA) => {}
            Some(schema) if schema > SCHEMA => return Err(StorageError::Newer(schema)),
            _ if self.members.is_empty() && self.seen.is_empty() => return Err(StorageError::Empty),
            _ => return Err(StorageError::Damaged),
        }

        let mut entries = Entries::new();
        for (kind, tree) in [
            (MEMBERS_TREE, &self.members),
            (SEEN_TREE, &self.seen),
            (RUNS_TREE, &self.runs),
        ] {
            let read = tree.iter().map_while(Result::ok);
            entries.extend(read.map(|(key, value)| ((kind, key), value)));
        }

        let owner = SnapshotNode {
            node: String::from_utf8_lossy(&meta("node")?).into_owned(),
            identity: Cursor(&meta("identity")?).u128().unwrap_or_default(),
        };
        let left = meta("left")?.first().is_some_and(|left| *left != 0);
        let checkpoint = self.clocks.get(CHECKPOINT_KEY)?;
        let checkpoint = checkpoint
            .and_then(|value| codec::decode_checkpoint(&value))
            .unwrap_or_default();
        if checkpoint.runs.count == 0 {
            entries.retain(|(tree, _), _| *tree != RUNS_TREE);
        }

        let image = Image::new(owner, left, checkpoint, entries);
        self.checkpoint = image.checkpoint;
        Ok(image)
    }

    /// True if the store has handler runs that its checkpoint does not cover, because an older release has
    /// used it since.
    pub fn has_outdated_runs(&self) -> bool {
        self.checkpoint.runs.count == 0 && !self.runs.is_empty()
    }

    /// Removes the handler runs if an older release has used the store since they were written.
    pub fn drop_outdated_runs(&mut self) -> Result<(), StorageError> {
        if self.has_outdated_runs() {
            self.runs.clear()?;
        }
        Ok(())
    }

    /// Reads all entries. Fails if any of them is missing.
    pub fn read_intact(&mut self) -> Result<Image, StorageError> {
        let image = self.read()?;
        if image.is_intact {
            Ok(image)
        } else {
            Err(StorageError::Damaged)
        }
    }

    /// The changes that a batch makes to the entries. The keys to remove are looked up here, because the batch only
    /// knows their prefixes.
    pub fn changes(&self, batch: &Batch) -> Result<Vec<Change>, StorageError> {
        let mut changes = Vec::new();
        for prefix in codec::removed_prefixes(batch) {
            for key in self.seen.scan_prefix(prefix).keys() {
                changes.push((SEEN_TREE, key?.to_vec(), None));
            }
        }
        let early_ids = batch.early_events.keys().copied().flat_map(early_events::ids);
        let result_ids = batch.results.keys().copied().map(results::id);
        let holder_ids = batch.key_holders.keys().map(|name| key_state::holder_id(name));
        let key_ids = holder_ids.chain(batch.key_history.as_ref().map(|_| key_state::HISTORY_ID));
        for id in batch
            .runs
            .keys()
            .copied()
            .chain(early_ids)
            .chain(result_ids)
            .chain(key_ids)
        {
            for key in self.runs.scan_prefix(id.prefix()).keys() {
                changes.push((RUNS_TREE, key?.to_vec(), None));
            }
        }
        changes.extend(codec::changes(batch));
        Ok(changes)
    }

    /// Applies the changes of a batch, either all or none. They are on the disk after the next flush.
    pub fn apply(&mut self, changes: &[Change], batch: &Batch, now: Time) -> Result<(), StorageError> {
        let after = Cell::new(self.checkpoint);
        let applied = (&self.members, &self.seen, &self.runs, &self.clocks, &self.meta).transaction(
            |(members, seen, runs, clocks, meta)| {
                let mut checkpoint = Checkpoint {
                    marks: batch.marks,
                    written: now.as_nanos(),
                    serial: self.checkpoint.serial + 1,
                    key: batch.key.or(self.checkpoint.key),
                    encrypts: batch.encrypts.or(self.checkpoint.encrypts),
                    install: batch.install.or(self.checkpoint.install),
                    stop: batch.stop,
                    ..self.checkpoint
                };

                for (kind, key, value) in changes {
                    let tree = match *kind {
                        MEMBERS_TREE => members,
                        RUNS_TREE => runs,
                        _ => seen,
                    };
                    let sum = checkpoint.checksum_mut(*kind);
                    let old = match value {
                        Some(value) => {
                            sum.add(key, value);
                            tree.insert(key.as_slice(), value.as_slice())?
                        }
                        None => tree.remove(key.as_slice())?,
                    };
                    if let Some(old) = old {
                        sum.remove(key, &old);
                    }
                }

                meta.insert(b"left", &[u8::from(batch.left)])?;
                clocks.insert(CHECKPOINT_KEY, codec::encode_checkpoint(&checkpoint))?;
                after.set(checkpoint);
                Ok(())
            },
        );

        applied.map_err(|error: TransactionError<StorageError>| match error {
            TransactionError::Abort(error) => error,
            TransactionError::Storage(error) => error.into(),
        })?;
        self.checkpoint = after.get();
        Ok(())
    }

    /// Writes all changes to the disk, and returns when that is done.
    pub fn flush(&mut self) -> Result<(), StorageError> {
        self.write_buffers()?;
        self.sync()
    }

    /// The first half of a flush: sled's own. On Linux, that syncs neither the file's size nor the disk's cache.
    pub fn write_buffers(&self) -> Result<(), StorageError> {
        Ok(self.watchdog.flush(&self.db)?)
    }

    /// The second half of a flush, after [`Store::write_buffers`].
    pub fn sync(&mut self) -> Result<(), StorageError> {
        if let Some(file) = &self.file {
            file.sync_data()?;
        }
        let len = fs::metadata(self.dir.join(DATABASE_FILE))?.len();
        let is_resized = len != self.len;
        self.len = len;
        if is_resized || self.checkpoint.serial.is_multiple_of(BATCHES_PER_SIZE_CHECK) {
            self.bytes = files::total_size(&self.dir);
        }
        Ok(())
    }

    /// True if the database file has not been removed, replaced or truncated. It may have shrunk by whole
    /// segments, because sled does that itself.
    pub fn is_unchanged_on_disk(&self) -> bool {
        let len = files::length_if_same(self.file.as_ref(), &self.dir.join(DATABASE_FILE));
        len.is_some_and(|len| len >= self.len || (len > 0 && len % SEGMENT_BYTES == 0))
    }

    /// The size on the disk, as of a recent flush.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// Reads a store through a temporary copy, for a store that cannot or must not be written: sled writes to each store
/// that it opens. Fails if any entry is missing.
pub(in crate::snapshot) fn read_copy(dir: &Path) -> Result<Image, StorageError> {
    let copy = files::scratch_directory()?;
    for name in files::file_names(dir) {
        let file = dir.join(&name);
        if file.is_file() {
            fs::copy(file, copy.path().join(name))?;
        }
    }

    let (store, image) = Store::open(copy.path())?;
    close(store);
    if image.is_intact {
        Ok(image)
    } else {
        Err(StorageError::Damaged)
    }
}

/// How long to wait for sled's file lock, which its threads may still hold after a store was closed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between attempts to take sled's file lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

fn open_sled(dir: &Path) -> Result<sled::Db, StorageError> {
    sled_threads::start_pool();
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(CACHE_CAPACITY)
            .mode(sled::Mode::LowSpace)
            .segment_size(SEGMENT_BYTES as usize)
            .flush_every_ms(None);
        let opened = retry_while_held(|| match config.open() {
            Err(sled::Error::Io(error)) => Err(error),
            other => Ok(other),
        });
        match opened {
            Err(error) if is_lock_held(&error) && Instant::now() < deadline => {
                thread::sleep(LOCK_POLL_INTERVAL);
            }
            Err(error) => return Err(sled::Error::Io(error).into()),
            Ok(result) => return Ok(result?),
        }
    }
}

/// True if sled could not lock its file. sled says this only in the error's text.
fn is_lock_error(error: &io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}

/// True if sled could not lock its file because the lock is held.
fn is_lock_held(error: &io::Error) -> bool {
    // Windows reports ERROR_LOCK_VIOLATION, which has no `ErrorKind`.
    let cause = if cfg!(windows) { "code: 33," } else { "WouldBlock" };
    is_lock_error(error) && error.to_string().contains(cause)
}

/// True if the error is caused by the environment, such as permissions or a full disk, so the file may be
/// undamaged.
pub(in crate::snapshot) fn is_environment_error(error: &StorageError) -> bool {
    use ErrorKind::*;
    const ENVIRONMENT_ERRORS: [ErrorKind; 6] = [
        PermissionDenied,
        StorageFull,
        QuotaExceeded,
        ReadOnlyFilesystem,
        OutOfMemory,
        TimedOut,
    ];
    let StorageError::Io(cause) = error else {
        return false;
    };
    ENVIRONMENT_ERRORS.contains(&cause.kind()) || is_sharing_violation(cause) || is_lock_error(cause)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::snapshot::{Payload, Run, RunId, Stage};

    /// Without the sync, a power failure would lose the data in the page cache.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_flush_syncs_the_file() {
        use std::os::fd::OwnedFd;
        use std::os::unix::net::UnixStream;

        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::create(&directory.path().join("store"), &Image::default()).unwrap();
        // A socket cannot be synced.
        let (socket, _other) = UnixStream::pair().unwrap();
        let database = store.file.replace(File::from(OwnedFd::from(socket)));

        assert_matches!(store.flush(), Err(StorageError::Io(_)));
        store.file = database;
        store.flush().unwrap();
    }

    /// Killing the agent during its first start leaves a store without a schema.
    #[test]
    fn a_store_without_a_schema_is_damaged_only_if_it_has_entries() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::open_trees(directory.path()).unwrap();
        assert_matches!(store.read(), Err(StorageError::Empty));
        store.seen.insert("key", "value").unwrap();
        assert_matches!(store.read(), Err(StorageError::Damaged));
        store.meta.insert("schema", &0_u32.to_be_bytes()).unwrap();
        assert_matches!(store.read(), Err(StorageError::Damaged));
    }

    /// Otherwise an intact store would be set aside as damaged.
    #[cfg(any(target_os = "linux", windows))]
    #[test]
    fn opening_a_locked_store_waits_for_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let holder = open_sled(directory.path()).unwrap();
        assert!(is_environment_error(
            &sled::open(directory.path()).unwrap_err().into()
        ));
        assert!(!is_environment_error(&StorageError::Io(
            ErrorKind::UnexpectedEof.into()
        )));

        let (sender, receiver) = mpsc::channel();
        let dir = directory.path().to_owned();
        thread::spawn(move || sender.send(open_sled(&dir).is_ok()));
        assert!(receiver.recv_timeout(Duration::from_millis(300)).is_err());

        drop(holder);
        assert_eq!(receiver.recv(), Ok(true));
    }

    /// The log has a copy of the runs, so losing them here would go unnoticed until the log is damaged too.
    #[test]
    fn a_newly_created_store_contains_the_queued_handler_runs() {
        let run = Run {
            handler: None,
            stage: Stage::Waiting,
            ltime: 1,
            name: "deploy".to_owned(),
            payload: Payload::Owned(b"v2".to_vec()),
            origin: None,
        };
        let mut batch = Batch::default();
        batch.runs.insert(RunId(0), Some(run.clone().into()));
        let image = Image::of(&SnapshotNode::default(), &batch, 1, Time::ZERO);
        let directory = tempfile::tempdir().unwrap();

        let mut store = Store::create(&directory.path().join("store"), &image).unwrap();
        assert_eq!(
            store.read_intact().unwrap().runs(),
            [(RunId(0), Some(run))].into()
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_shrunken_database_file_counts_as_truncated_unless_it_ends_at_a_segment() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::create(&directory.path().join("store"), &Image::default()).unwrap();
        let file = File::options()
            .write(true)
            .open(store.dir.join(DATABASE_FILE))
            .unwrap();
        store.len = 2 * SEGMENT_BYTES + 1;

        for (len, is_unchanged_on_disk) in [
            (store.len, true),
            (SEGMENT_BYTES + 1, false),
            (SEGMENT_BYTES, true),
            (0, false),
        ] {
            file.set_len(len).unwrap();
            assert_eq!(store.is_unchanged_on_disk(), is_unchanged_on_disk, "{len} bytes");
        }
    }

    #[test]
    fn a_store_with_members_and_no_schema_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::open_trees(directory.path()).unwrap();
        store.members.insert("key", "value").unwrap();
        assert_matches!(store.read(), Err(StorageError::Damaged));
    }

    #[test]
    fn the_store_size_is_measured_periodically_and_after_a_resize() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::create(&directory.path().join("store"), &Image::default()).unwrap();
        for (serial, growth) in [(BATCHES_PER_SIZE_CHECK, 0), (BATCHES_PER_SIZE_CHECK + 1, 1)] {
            store.checkpoint.serial = serial;
            store.len -= growth;
            store.bytes = 0;
            store.flush().unwrap();
            assert_ne!(store.bytes(), 0, "batch {serial}");
        }
    }

    #[test]
    fn opening_a_store_retries_only_on_lock_contention() {
        for text in ["could not acquire lock: Unsupported", "read: WouldBlock"] {
            assert!(!is_lock_held(&io::Error::other(text)), "{text}");
        }
        let not_a_directory = tempfile::NamedTempFile::new().unwrap();
        let started = Instant::now();
        assert!(open_sled(not_a_directory.path()).is_err());
        assert!(started.elapsed() < LOCK_TIMEOUT);
    }

    #[test]
    fn a_full_or_read_only_disk_is_not_treated_as_damage() {
        for kind in [ErrorKind::StorageFull, ErrorKind::ReadOnlyFilesystem] {
            assert!(is_environment_error(&StorageError::Io(kind.into())), "{kind}");
        }
    }
}
