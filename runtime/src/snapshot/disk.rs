//! The snapshot's two copies: the store (a sled database) and an append-only log. Each batch is written to
//! both before either is synced.

use std::fs;

use super::directory::SnapshotDirectory;
use super::error::{StorageError, catch_sled_panic};
use super::files::{self, is_out_of_space};
use super::format::batch::Batch;
use super::format::image::{Image, SnapshotNode};
use super::format::log::{self, Log};
use super::format::store::Store;
use fyrd_core::time::Time;

/// The store is never compacted below this size. Above it, it is compacted once it takes more than
/// [`MAX_GROWTH_FACTOR`] times the size of its entries, and more than twice its size when it was opened. An
/// empty sled database already takes one to two MiB.
const MIN_COMPACTION_BYTES: u64 = 8 << 20;

/// The ratio of the store's size on disk to the size of its entries above which it is compacted.
const MAX_GROWTH_FACTOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Disk {
    store: Store,
    log: Log,
    /// The size of the store when it was opened.
    initial_bytes: u64,
}

impl Disk {
    /// Writes a new log and a new store that hold only this batch.
    pub fn create(
        directory: &SnapshotDirectory,
        owner: &SnapshotNode,
        batch: &Batch,
        now: Time,
    ) -> Result<Disk, StorageError> {
        catch_sled_panic(|| {
            let old = log::read(&directory.path)?.image;
            let serial = old.map_or(0, |old| old.checkpoint.serial) + 1;
            Disk::replace(directory, &Image::of(owner, batch, serial, now))
        })
    }

    /// Replaces both copies. The log comes first, because it is replaced in one step: if the disk has no room for the
    /// new log, the old log stays.
    pub fn replace(directory: &SnapshotDirectory, image: &Image) -> Result<Disk, StorageError> {
        let log = match Log::create(&directory.path, image) {
            // sled keeps growing, and may have taken the room of the reserve. A complete log has all that was reported as stored.
            Err(StorageError::Io(error))
                if is_out_of_space(&error) && log::read(&directory.path)?.is_complete() =>
            {
                files::retry_until_closed(|| fs::remove_dir_all(&directory.store)).map_err(|_| error)?;
                Log::create(&directory.path, image)?
            }
            created => created?,
        };
        Ok(Disk::new(directory, Store::create(&directory.store, image)?, log))
    }

    /// Reuses an existing store: applies `batch`, records `owner` as the snapshot's node, and writes a new
    /// log.
    pub fn resume(
        directory: &SnapshotDirectory,
        owner: &SnapshotNode,
        mut store: Store,
        batch: &Batch,
        now: Time,
    ) -> Result<Disk, StorageError> {
        catch_sled_panic(|| {
            store.drop_outdated_runs()?;
            let changes = store.changes(batch)?;
            store.apply(&changes, batch, now)?;
            store.set_owner(owner)?;
            store.flush()?;
            let log = Log::create(&directory.path, &store.read_intact()?)?;
            Ok(Disk::new(directory, store, log))
        })
    }

    fn new(directory: &SnapshotDirectory, store: Store, log: Log) -> Disk {
        directory.remove_leftovers();
        let initial_bytes = store.bytes();
        Disk {
            store,
            log,
            initial_bytes,
        }
    }

    /// Writes a batch atomically. Returns once both copies are synced to disk.
    pub fn write(
        &mut self,
        directory: &SnapshotDirectory,
        batch: &Batch,
        now: Time,
    ) -> Result<(), StorageError> {
        catch_sled_panic(|| {
            // Check first, because writing to a truncated file would hide the truncation.
            self.check_files(directory)?;
            let changes = self.store.changes(batch)?;
            self.store.apply(&changes, batch, now)?;
            // sled has its blocks allocated as it writes. So with the log's sync first, a file system commits its
            // journal once for both files.
            self.store.write_buffers()?;
            self.log.append(&changes, &self.store.checkpoint, batch.left)?;
            self.store.sync()?;
            if self.log.needs_compaction(&self.store.checkpoint) {
                self.log.close();
                self.log = Log::create(&directory.path, &self.store.read_intact()?)?;
            }
            Ok(())
        })
    }

    /// Fails if a file was removed, replaced or truncated since this process wrote it.
    pub fn check_files(&self, directory: &SnapshotDirectory) -> Result<(), StorageError> {
        let files = [
            (directory.is_unchanged_on_disk(), directory.path.to_owned()),
            (self.store.is_unchanged_on_disk(), directory.store.to_owned()),
            (
                self.log.is_unchanged_on_disk(),
                directory.path.join(log::FILE_NAME),
            ),
        ];
        match files
            .into_iter()
            .find(|(is_unchanged_on_disk, _)| !is_unchanged_on_disk)
        {
            Some((_, path)) => Err(StorageError::FileLost(path)),
            None => Ok(()),
        }
    }

    /// True if sled's file has grown so much that the store must be rewritten. See [`MIN_COMPACTION_BYTES`].
    pub fn needs_compaction(&self) -> bool {
        let limit = MIN_COMPACTION_BYTES.max(MAX_GROWTH_FACTOR.saturating_mul(self.store.checkpoint.bytes()));
        self.store.bytes() > limit.max(self.initial_bytes.saturating_mul(2))
    }

    /// Rewrites both copies from the entries of the store.
    pub fn compact(mut self, directory: &SnapshotDirectory) -> Result<Disk, StorageError> {
        catch_sled_panic(|| {
            let image = self.store.read_intact()?;
            drop(self);
            Disk::replace(directory, &image)
        })
    }

    /// The number of the last batch.
    pub fn serial(&self) -> u64 {
        self.store.checkpoint.serial
    }

    /// The size on the disk.
    pub fn bytes(&self) -> u64 {
        self.store.bytes() + self.log.len
    }

    /// The number of stored entries for members, events and queries.
    pub fn entries(&self) -> u64 {
        let checkpoint = &self.store.checkpoint;
        checkpoint.members.count.saturating_add(checkpoint.seen.count)
    }
}
