//! Opens a snapshot at startup: recovers its state, discards what another node has stored in it, writes the
//! first batch, and starts the writer thread.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::{io, mem};

use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::watch;

use super::recovery::{self, Recovered};
use super::{former_names, other_runs};
use crate::panics::supervise_thread;
use crate::snapshot::backlog::Runs;
use crate::snapshot::batch::Batch;
use crate::snapshot::directory::SnapshotDirectory;
use crate::snapshot::disk::Disk;
use crate::snapshot::error::{OpenError, StorageError, close};
use crate::snapshot::image::{Image, Owner, UNKNOWN_IDENTITY};
use crate::snapshot::mailbox::Mailbox;
use crate::snapshot::recorder::Recorder;
use crate::snapshot::runs::{Run, RunId};
use crate::snapshot::worker::{self, Progress, Worker};
use crate::snapshot::{Loaded, SnapshotConfig, import};
use fyrd_core::serf::MemberStatus;
use fyrd_core::time::Time;
use fyrd_core::wire::InstallId;

/// See [`crate::snapshot::open`].
pub fn open(config: SnapshotConfig, lock: Option<File>, now: Time) -> Result<(Loaded, Recorder), OpenError> {
    let prepared = import::prepare(&config, lock, now)?;
    let text = prepared.text.unwrap_or_default();
    let mut loaded = Loaded {
        imported: prepared.backup,
        warnings: text.warnings.texts,
        ..Loaded::default()
    };
    let more = text.warnings.more;
    if more > 0 {
        loaded
            .warnings
            .push(format!("more snapshot lines were skipped: {more}"));
    }

    let recorder = match prepared.directory {
        Ok(directory) => open_directory(config, directory, now, &mut loaded)?,
        // Start from Serf's text snapshot, if there is one. The writer thread retries creating the directory.
        Err(error) => {
            loaded.memory = text.memory;
            loaded.left = text.left;
            let owner = Owner {
                node: config.node.clone(),
                identity: new_identity()?,
            };
            spawn_worker(config, &mut loaded, None, owner, Err(error), Runs::default())?
        }
    };
    Ok((loaded, recorder))
}

/// Fills `loaded` from a locked directory, and starts recording there.
fn open_directory(
    config: SnapshotConfig,
    directory: SnapshotDirectory,
    now: Time,
    loaded: &mut Loaded,
) -> Result<Recorder, OpenError> {
    let path = &directory.path;
    loaded.warnings.extend(directory.warning.clone());
    let is_bypassed = other_runs::is_bypassed(path);
    let recovered = recovery::recover(&directory, loaded)?;
    let last_checkpoint = recovered.image.checkpoint;
    let Recovered { image, store } = if is_bypassed {
        former_names::forget_former_names(path);
        recovered
    } else {
        switch_name(recovered, &config.node, path, loaded)
    };

    load_persisted_state(&image, path, now, loaded);
    let has_later_run = config.binding.is_some()
        && other_runs::skip_later_runs(path, &config.node, &last_checkpoint, now, &mut loaded.memory);
    let stored_runs = image.runs();
    // Free the entries now, because writing the log needs the same amount of memory again.
    drop(image.entries);

    let mut changes = Batch::default();
    let owner = take_ownership(image.owner, &config.node, path, &mut changes, loaded)?;
    if is_bypassed {
        forget_outdated_state(path, &mut changes, loaded);
    }
    let runs = resumable_runs(stored_runs, is_bypassed || has_later_run, &mut changes, loaded);
    let skips_rejoin = loaded.left && !config.rejoin.applies(loaded.stop);
    if matches!(&store, Ok(Some(store)) if store.has_outdated_runs()) {
        let path = path.display();
        loaded.warnings.push(format!(
            "dropping the queued handler runs in the snapshot {path}: an older version has used it in the \
             meantime"
        ));
    }
    if skips_rejoin && !loaded.memory.members.is_empty() {
        changes.left = true;
        changes.stop = loaded.stop;
    }
    changes.marks = loaded.memory.marks;
    changes.install = loaded.memory.install;

    let written_at = worker::now();
    let disk = match store {
        Ok(Some(store)) => Disk::resume(&directory, &owner, store, &changes, written_at),
        Ok(None) => {
            let mut batch = Batch::of(loaded.memory.clone());
            batch.left = changes.left;
            batch.stop = changes.stop;
            batch.key = loaded.key;
            runs.record_all(&mut batch);
            Disk::create(&directory, &owner, &batch, written_at)
        }
        Err(error) => Err(error),
    };

    if disk.is_ok() {
        former_names::remove(path, &config.node);
        if is_bypassed {
            other_runs::clear_bypassed(path);
        }
    }

    let former_members = if skips_rejoin {
        mem::take(&mut loaded.memory.members)
    } else {
        Vec::new()
    };
    loaded.not_rejoined = former_members
        .iter()
        .filter(|member| member.status != MemberStatus::Left)
        .count();
    loaded.former_members = former_members
        .iter()
        .map(|member| Arc::clone(&member.facts.name))
        .collect();
    let mut recorder = spawn_worker(config, loaded, Some(directory), owner, disk, runs)?;
    recorder.keep_former_members(former_members, loaded.stop);
    Ok(recorder)
}

/// Sets the state of another name aside. Returns the state that was set aside for `node`, if there is one, without a store.
fn switch_name(current: Recovered, node: &str, path: &Path, loaded: &mut Loaded) -> Recovered {
    let Some(image) = former_names::switch_to(node, path, &current.image, loaded) else {
        return current;
    };
    loaded.returned_from = Some(current.image.owner.node);
    let store = current.store.map(|store| {
        close(store);
        None
    });
    Recovered { image, store }
}

/// Makes the node start like a new one, because it has run without this snapshot, and may have handled any event since.
fn forget_outdated_state(path: &Path, changes: &mut Batch, loaded: &mut Loaded) {
    let path = path.display();
    loaded.warnings.push(format!(
        "this node has run without the snapshot {path}, so that is out of date: keeping its keys and clocks, but \
         discarding its members ({}); use -join to join a cluster",
        loaded.memory.members.len()
    ));
    begin_new_install(changes, loaded);
    loaded.memory.marks = other_runs::skipping_history(loaded.memory.marks);
}

/// Decodes the node's state into `loaded`.
fn load_persisted_state(image: &Image, path: &Path, now: Time, loaded: &mut Loaded) {
    let (persisted, invalid) = image.persisted_state(now);
    loaded.memory = persisted;
    loaded.left = image.left;
    loaded.stop = image.checkpoint.stop;
    loaded.key = image.checkpoint.key;
    loaded.last_write = (image.checkpoint.written > 0).then(|| Time::from_nanos(image.checkpoint.written));
    if image.is_intact && invalid > 0 {
        let path = path.display();
        loaded.warnings.push(format!(
            "skipped invalid entries in the snapshot {path}: {invalid}"
        ));
    }
}

/// Returns `node` as the snapshot's new owner. If another node wrote the snapshot, drops its members and events from
/// `loaded` and adds their removal to `changes`.
fn take_ownership(
    previous: Owner,
    node: &str,
    path: &Path,
    changes: &mut Batch,
    loaded: &mut Loaded,
) -> Result<Owner, OpenError> {
    loaded.is_foreign = !previous.node.is_empty() && previous.node != node;
    if loaded.is_foreign {
        let path = path.display();
        loaded.warnings.push(format!(
            "the snapshot {path} was written by node '{}', but this node is '{}', so the disk may have \
             been cloned: keeping its clocks, but discarding its members ({}); use -join to join a cluster",
            previous.node,
            node,
            loaded.memory.members.len()
        ));
        begin_new_install(changes, loaded);
    }

    let identity = if loaded.is_foreign || previous.identity == UNKNOWN_IDENTITY {
        new_identity()?
    } else {
        previous.identity
    };
    Ok(Owner {
        node: node.to_owned(),
        identity,
    })
}

/// Returns the stored handler runs that this node resumes, and adds the removal of damaged, foreign or outdated
/// ones to `changes`.
fn resumable_runs(
    stored: BTreeMap<RunId, Option<Run>>,
    is_outdated: bool,
    changes: &mut Batch,
    loaded: &mut Loaded,
) -> Runs {
    let mut own = BTreeMap::new();
    for (id, run) in stored {
        if let Some(run) = run
            && !loaded.is_foreign
            && !is_outdated
        {
            own.insert(id, Arc::new(run));
        } else {
            changes.runs.insert(id, None);
        }
    }

    if !changes.runs.is_empty() {
        let why = if loaded.is_foreign {
            "belong to another node"
        } else if is_outdated {
            "are out of date"
        } else {
            "are damaged"
        };
        let count = changes.runs.len();
        loaded.warnings.push(format!(
            "dropping handler runs in the snapshot that {why}: {count}"
        ));
    }
    Runs::new(own)
}

/// Makes `loaded` the state of a node that has never joined, and adds that to `changes`.
fn begin_new_install(changes: &mut Batch, loaded: &mut Loaded) {
    for event in &loaded.memory.early_events {
        loaded.warnings.push(format!(
            "dropping user event '{}' in the snapshot, which waited for a join: it belongs to another node, or is out of date",
            event.name.escape_debug()
        ));
    }
    for record in loaded.memory.begin_new_install() {
        changes.note(record);
    }
}

/// Starts the thread that writes the snapshot as `owner`, and notes that owner's install ID in `loaded`.
fn spawn_worker(
    config: SnapshotConfig,
    loaded: &mut Loaded,
    directory: Option<SnapshotDirectory>,
    owner: Owner,
    disk: Result<Disk, StorageError>,
    runs: Runs,
) -> Result<Recorder, OpenError> {
    loaded.install_id = Some(InstallId(owner.identity as u64));
    let mut progress = Progress::new(loaded.memory.marks);
    if let Err(error) = &disk {
        progress.fail(error.to_string());
    }

    let (sender, receiver) = watch::channel(progress);
    let path = config.path.clone();
    let mailbox = Arc::new(Mailbox::new(runs));
    let mut recorder = Recorder::new(path.clone(), Arc::clone(&mailbox), receiver);
    recorder.key = loaded.key;

    let run = move || Worker::new(config, owner, directory, disk, mailbox, sender).run();
    supervise_thread("snapshot", Worker::PART, run).map_err(OpenError::io("start a thread for", path))?;
    Ok(recorder)
}

fn new_identity() -> Result<u128, OpenError> {
    let mut bytes = [0; 16];
    SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(io::Error::other)
        .map_err(OpenError::io("open", "the system's random numbers"))?;
    Ok(u128::from_be_bytes(bytes).max(UNKNOWN_IDENTITY + 1))
}
