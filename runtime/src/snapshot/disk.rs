//! The store and its log. Each batch is written to both, first to the store.

use super::batch::Batch;
use super::directory::SnapshotDirectory;
use super::error::{StorageError, guarded};
use super::image::{Image, Owner};
use super::log::{self, Log};
use super::store::Store;
use fyrd_core::time::Time;

/// The size on the disk up to which the store is never rewritten. A larger store is rewritten once it takes
/// more than [`MAX_GROWTH_FACTOR`] times the size of its entries, and more than twice its size at the start.
/// sled's files begin at one to two MiB.
const MIN_COMPACTION_BYTES: u64 = 8 << 20;

/// See [`MIN_COMPACTION_BYTES`].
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
        owner: &Owner,
        batch: &Batch,
        now: Time,
    ) -> Result<Disk, StorageError> {
        guarded(|| {
            let old = log::read(&directory.path)?.image;
            let serial = old.map_or(0, |old| old.checkpoint.serial) + 1;
            Disk::replace(directory, &Image::of(owner, batch, serial, now))
        })
    }

    /// Replaces both copies. The log comes first, because it is replaced in one step: if the disk has no room for the
    /// new log, the old log and the old store stay.
    fn replace(directory: &SnapshotDirectory, image: &Image) -> Result<Disk, StorageError> {
        let log = Log::create(&directory.path, image)?;
        Ok(Disk::new(directory, Store::create(&directory.store, image)?, log))
    }

    /// Continues with an open store. `owner` becomes its owner, and `batch` is written first.
    pub fn resume(
        directory: &SnapshotDirectory,
        owner: &Owner,
        mut store: Store,
        batch: &Batch,
        now: Time,
    ) -> Result<Disk, StorageError> {
        guarded(|| {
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

    /// Writes a batch completely or not at all. Returns once it is on the disk in both copies.
    pub fn write(
        &mut self,
        directory: &SnapshotDirectory,
        batch: &Batch,
        now: Time,
    ) -> Result<(), StorageError> {
        guarded(|| {
            // If a file was truncated, writing to it would hide that.
            self.check_files(directory)?;
            let changes = self.store.changes(batch)?;
            self.store.apply(&changes, batch, now)?;
            self.store.flush()?;
            self.log.append(&changes, &self.store.checkpoint, batch.left)?;
            if self.log.needs_compaction(&self.store.checkpoint) {
                self.log.close();
                self.log = Log::create(&directory.path, &self.store.read_intact()?)?;
            }
            Ok(())
        })
    }

    /// Fails if a file has changed since this process wrote it.
    pub fn check_files(&self, directory: &SnapshotDirectory) -> Result<(), StorageError> {
        let files = [
            (directory.is_in_place(), directory.path.to_owned()),
            (self.store.is_in_place(), directory.store.to_owned()),
            (self.log.is_in_place(), directory.path.join(log::FILE_NAME)),
        ];
        match files.into_iter().find(|(is_in_place, _)| !is_in_place) {
            Some((_, path)) => Err(StorageError::Gone(path)),
            None => Ok(()),
        }
    }

    /// True if sled's file has grown so much that the store must be rewritten. The limit is at least twice the size at
    /// the start.
    pub fn needs_compaction(&self) -> bool {
        let limit = MIN_COMPACTION_BYTES.max(MAX_GROWTH_FACTOR.saturating_mul(self.store.checkpoint.bytes()));
        self.store.bytes() > limit.max(self.initial_bytes.saturating_mul(2))
    }

    /// Rewrites both copies from the entries of the store.
    pub fn compact(mut self, directory: &SnapshotDirectory) -> Result<Disk, StorageError> {
        guarded(|| {
            let image = self.store.read_intact()?;
            drop(self);
            Disk::replace(directory, &image)
        })
    }

    /// The size on the disk.
    pub fn bytes(&self) -> u64 {
        self.store.bytes() + self.log.len
    }

    /// The number of entries.
    pub fn entries(&self) -> u64 {
        let checkpoint = &self.store.checkpoint;
        checkpoint.members.count.saturating_add(checkpoint.seen.count)
    }
}
