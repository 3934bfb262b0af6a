//! Reads both copies of a snapshot at the start, and decides which copy to use.
//!
//! The store is used if it is undamaged and the log has no later batch. Otherwise the log is used. Then the store is
//! set aside, and a new store is written. If both are damaged, their readable entries are combined, with the higher
//! clocks.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::watch;

use super::backlog::Runs;
use super::batch::Batch;
use super::directory::SnapshotDirectory;
use super::disk::Disk;
use super::error::{OpenError, StorageError, close};
use super::files::is_missing;
use super::image::{Image, Owner};
use super::mailbox::Mailbox;
use super::recorder::Recorder;
use super::runs::{Run, RunId};
use super::store::{self, Store, is_refused};
use super::worker::{self, Progress, Worker};
use super::{Loaded, SCHEMA, SnapshotConfig, drain, import, log};
use fyrd_core::node::memory::Record;
use fyrd_core::serf::MemberStatus;
use fyrd_core::time::Time;

/// See [`super::open`].
pub(super) fn open(config: SnapshotConfig, now: Time) -> Result<(Loaded, Recorder), OpenError> {
    let place = import::prepare(&config, now)?;
    let mut loaded = Loaded {
        imported: place.backup,
        ..Loaded::default()
    };
    if let Some(text) = &place.text {
        loaded.warnings.clone_from(&text.warnings.texts);
        let more = text.warnings.more;
        let more = (more > 0).then(|| format!("more snapshot lines were skipped: {more}"));
        loaded.warnings.extend(more);
    }
    let directory = match place.directory {
        Ok(directory) => directory,
        Err(error) => {
            let text = place.text.unwrap_or_default();
            (loaded.memory, loaded.left) = (text.memory, text.left);
            let owner = Owner {
                node: config.node.clone(),
                identity: new_identity()?,
            };
            return begin(config, loaded, None, owner, Err(error), Runs::default());
        }
    };
    loaded.warnings.extend(directory.warning.clone());
    drain::check_not_held(&directory.path)?;
    let Choice { image, store } = choose(&directory, &mut loaded)?;
    let path = directory.path.display();
    let refused;
    (loaded.memory, refused) = image.memory(now);
    (loaded.left, loaded.key) = (image.left, image.checkpoint.key);
    let stored_runs = image.runs();
    drop(image.entries);
    if image.is_intact && refused > 0 {
        loaded.warnings.push(format!(
            "skipped invalid entries in the snapshot {path}: {refused}"
        ));
    }
    let mut owner = image.owner;
    let is_foreign = !owner.node.is_empty() && owner.node != config.node;
    loaded.is_foreign = is_foreign;
    if is_foreign {
        loaded.warnings.push(format!(
            "the snapshot {path} was written by node '{}', but this node is '{}', so the disk may have been cloned: \
             keeping its clocks, but discarding its members ({}); use -join to join a cluster",
            owner.node,
            config.node,
            loaded.memory.members.len()
        ));
    }
    let mut forgotten = Batch::default();
    if is_foreign {
        for name in loaded.memory.forget_members() {
            forgotten.note(Record::ForgetMember(name));
        }
    }
    let runs = Runs::new(own_runs(stored_runs, is_foreign, &mut forgotten, &mut loaded));
    if matches!(&store, Ok(Some(store)) if store.has_outdated_runs()) {
        loaded.warnings.push(format!(
            "dropping the queued handler runs in the snapshot {path}: an older version has used it in the meantime"
        ));
    }
    let stays_away = loaded.left && config.forget_left_members;
    forgotten.left = stays_away && !loaded.memory.members.is_empty();
    forgotten.marks = loaded.memory.marks;
    if is_foreign || owner.identity == 0 {
        owner.identity = new_identity()?;
    }
    owner.node.clone_from(&config.node);
    let time = worker::now();
    let disk = match store {
        Ok(Some(store)) => Disk::resume(&directory, &owner, store, &forgotten, time),
        Ok(None) => {
            let mut batch = Batch::of(loaded.memory.clone());
            (batch.left, batch.key) = (forgotten.left, loaded.key);
            runs.record_all(&mut batch);
            Disk::create(&directory, &owner, &batch, time)
        }
        Err(error) => Err(error),
    };
    let parked = match stays_away {
        true => std::mem::take(&mut loaded.memory.members),
        false => Vec::new(),
    };
    loaded.not_rejoined = parked
        .iter()
        .filter(|member| member.status != MemberStatus::Left)
        .count();
    let (loaded, mut recorder) = begin(config, loaded, Some(directory), owner, disk, runs)?;
    recorder.park(parked);
    Ok((loaded, recorder))
}

/// The stored runs that this node continues. `forgotten` gets the removal of the others.
fn own_runs(
    stored: BTreeMap<RunId, Option<Run>>,
    is_foreign: bool,
    forgotten: &mut Batch,
    loaded: &mut Loaded,
) -> BTreeMap<RunId, Arc<Run>> {
    let mut own = BTreeMap::new();
    for (id, run) in stored {
        match run.filter(|_| !is_foreign) {
            Some(run) => drop(own.insert(id, Arc::new(run))),
            None => drop(forgotten.runs.insert(id, None)),
        }
    }
    if !forgotten.runs.is_empty() {
        let why = if is_foreign {
            "belong to another node"
        } else {
            "are damaged"
        };
        let count = forgotten.runs.len();
        loaded.warnings.push(format!(
            "dropping handler runs in the snapshot that {why}: {count}"
        ));
    }
    own
}

/// Starts the thread that writes the snapshot.
fn begin(
    config: SnapshotConfig,
    loaded: Loaded,
    directory: Option<SnapshotDirectory>,
    owner: Owner,
    disk: Result<Disk, StorageError>,
    runs: Runs,
) -> Result<(Loaded, Recorder), OpenError> {
    let mut begun = Progress::new(loaded.memory.marks);
    if let Err(error) = &disk {
        begun.fail(error.to_string());
    }
    let (progress, view) = watch::channel(begun);
    let (path, mailbox) = (config.path.clone(), Arc::new(Mailbox::new(runs)));
    let mut recorder = Recorder::new(path.clone(), Arc::clone(&mailbox), view);
    recorder.key = loaded.key;
    thread::Builder::new()
        .name("snapshot".to_owned())
        .spawn(move || Worker::new(config, owner, directory, disk, mailbox, progress).run())
        .map_err(OpenError::io("start a thread for", path))?;
    Ok((loaded, recorder))
}

fn new_identity() -> Result<u128, OpenError> {
    let mut bytes = [0; 16];
    SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(io::Error::other)
        .map_err(OpenError::io("open", "the system's random numbers"))?;
    // 0 stands for an unknown identity.
    Ok(u128::from_be_bytes(bytes).max(1))
}

/// The copy from which the node continues.
struct Choice {
    image: Image,
    /// The store, if it counts. `None` if a new store must be written. An error if no store can be written for now.
    store: Result<Option<Store>, StorageError>,
}

/// Reads both copies and decides which copy counts. A store that does not count is set aside.
fn choose(directory: &SnapshotDirectory, loaded: &mut Loaded) -> Result<Choice, OpenError> {
    let path = &directory.path;
    let read_log = || log::read(path).map_err(|error| open_error(path, error));
    let mut log = read_log()?;
    if let Some(image) = &mut log.image {
        // The entries take as much memory as those of the store, which nearly always counts.
        image.entries.clear();
    }
    let log_is_whole = log.image.as_ref().is_some_and(|log| log.is_intact);
    let (read, reason) = match Store::open(&directory.store) {
        Err(StorageError::Newer(found)) => return Err(open_error(path, StorageError::Newer(found))),
        Err(error) => (None, error),
        Ok((store, image)) => {
            let newest = match &log.image {
                Some(log) if [0, log.owner.identity].contains(&image.owner.identity) => log.checkpoint.serial,
                // A log with another identity belongs to another snapshot, and says nothing about this store.
                _ => 0,
            };
            let behind = newest.saturating_sub(image.checkpoint.serial);
            if image.is_intact && behind == 0 {
                if log.exists && !log_is_whole && log.refusal.is_none() {
                    loaded.warnings.push(format!(
                        "the log of the snapshot {} is damaged and is being rewritten; nothing is lost",
                        path.display()
                    ));
                }
                let store = Ok(Some(store));
                return Ok(Choice { image, store });
            }
            close(store);
            let reason = match image.is_intact {
                true => StorageError::Behind(behind),
                false => StorageError::Damaged,
            };
            (Some(image), reason)
        }
    };
    // If the disk is full or read-only, the store can only be read as a copy. Without a good log, as in snapshots of
    // older versions, that copy is needed.
    let read = match read {
        None if is_refused(&reason) && (!log_is_whole || log.is_truncated) => {
            store::read_copy(&directory.store).ok()
        }
        read => read,
    };
    let log = read_log()?;
    if let Some(refusal) = log.refusal
        && !is_refused(&reason)
    {
        // The store is unusable, so the log may be the only complete copy.
        return Err(open_error(&path.join(log::FILE_NAME), refusal));
    }
    // A log without a store comes from a first start that was killed, or from an import.
    let has_begun = log.image.as_ref().is_some_and(|log| log.entries.is_empty());
    let is_new = !log.exists || has_begun || loaded.imported.is_some();
    let is_new = is_new && matches!(reason, StorageError::Empty);
    let image = match (log.image, read) {
        (Some(log), Some(read)) if read.is_intact && read.checkpoint.serial >= log.checkpoint.serial => read,
        (Some(log), Some(read)) if !log.is_intact => log.merge(read),
        (Some(image), _) | (None, Some(image)) => image,
        // The store may be undamaged and complete, so no new store may take its place.
        (None, None) if is_refused(&reason) => {
            return Err(open_error(&directory.store, reason));
        }
        (None, None) => Image::default(),
    };
    if is_refused(&reason) {
        let store = Err(reason);
        return Ok(Choice { image, store });
    }
    if !is_new {
        let aside = (!is_missing(&directory.store)).then(|| directory.set_aside());
        let aside = match aside {
            None => String::new(),
            Some(Err(error)) => format!(", and could not be moved aside: {}", StorageError::Io(error)),
            Some(Ok(to)) => {
                let text = format!(", and has been moved to {}", to.display());
                loaded.set_aside = Some(to);
                text
            }
        };
        let entries = image.entries.len();
        let saved = match (image.is_intact, log.is_truncated) {
            (true, false) => format!("nothing is lost, because its log has all {entries} entries"),
            (true, true) => format!("{entries} entries were recovered, and the last write may be missing"),
            (false, _) => format!("its log is also damaged, and {entries} entries were recovered"),
        };
        let path = path.display();
        let warning = format!("the store of the snapshot {path} is unusable ({reason}){aside}; {saved}");
        loaded.warnings.push(warning);
    }
    let store = Ok(None);
    Ok(Choice { image, store })
}

/// Converts an error of the store or the log into the error for the user.
pub(super) fn open_error(path: &Path, error: StorageError) -> OpenError {
    match error {
        StorageError::Newer(found) => OpenError::Newer {
            path: path.to_owned(),
            found,
            known: SCHEMA,
        },
        StorageError::Io(source) => OpenError::io("open", path)(source),
        _ => OpenError::Damaged {
            path: path.to_owned(),
        },
    }
}
