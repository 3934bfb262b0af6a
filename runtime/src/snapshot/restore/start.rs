//! Opens a snapshot at startup: recovers its state, discards what this start does not keep, writes the
//! first batch, and starts the writer thread.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::{io, mem};

use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::watch;

use super::continuity::{self, Continuity, Members};
use super::former_names;
use super::recovery::{self, Recovered};
use crate::panics::supervise_thread;
use crate::snapshot::directory::SnapshotDirectory;
use crate::snapshot::disk::Disk;
use crate::snapshot::error::{OpenError, StorageError, close};
use crate::snapshot::files::{is_out_of_space, is_unwritable};
use crate::snapshot::format::batch::Batch;
use crate::snapshot::format::image::{Image, SnapshotNode, UNKNOWN_IDENTITY};
use crate::snapshot::format::log;
use crate::snapshot::format::results::EventResult;
use crate::snapshot::format::runs::{Run, RunId};
use crate::snapshot::placement::card;
use crate::snapshot::reserve;
use crate::snapshot::writer::backlog::Runs;
use crate::snapshot::writer::mailbox::Mailbox;
use crate::snapshot::writer::recorder::Recorder;
use crate::snapshot::writer::worker::{self, Progress, Worker};
use crate::snapshot::{Loaded, SnapshotConfig, import};
use fyrd_core::escape::escaped;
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
            let owner = SnapshotNode {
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
    let is_bypassed = card::is_bypassed(path);
    let recovered = recovery::recover(&directory, loaded)?;
    let Recovered { image, store } = if is_bypassed {
        former_names::forget_former_names(path);
        recovered
    } else {
        switch_name(recovered, &config.node, path, loaded)
    };

    load_persisted_state(&image, path, now, loaded);
    loaded.is_foreign = continuity::is_foreign(&image, &config.node);
    let continuity = Continuity::of(&image, &config.node, config.rejoin, is_bypassed);
    let skips_rejoin = continuity.kept().members == Members::SetAside;
    let stored_runs = image.runs();
    let stored_results = image.results();
    // Free the entries now, because writing the log needs the same amount of memory again.
    drop(image.entries);

    let mut changes = Batch::default();
    discard_state(continuity, &image.owner.node, &config, now, &mut changes, loaded);
    let owner = take_ownership(image.owner, &config.node, loaded.is_foreign)?;
    let results = own_results(stored_results, loaded.is_foreign, &mut changes);
    let mut runs = resumable_runs(stored_runs.clone(), continuity, &mut changes, loaded);
    runs.restore_results(results.clone());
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
    let rewrite = || {
        let mut batch = Batch::of(loaded.memory.clone());
        batch.left = changes.left;
        batch.stop = changes.stop;
        batch.key = loaded.key;
        runs.record_all(&mut batch);
        Disk::create(&directory, &owner, &batch, written_at)
    };
    let mut disk = match store {
        Ok(Some(store)) => Disk::resume(&directory, &owner, store, &changes, written_at),
        Ok(None) => rewrite(),
        Err(error) => Err(error),
    };
    if let Err(StorageError::Io(error)) = &disk
        && is_out_of_space(error)
    {
        // Even without a reserve, the log may fit where the store does not.
        reserve::free_after(error, path);
        disk = rewrite();
    }

    if disk.is_ok() {
        former_names::remove(path, &config.node);
        if is_bypassed {
            card::clear_note(path);
        }
    } else if continuity.kept().work && has_run(loaded) && cannot_record(&disk, path, written_at) {
        discard_state(
            Continuity::Unrecorded,
            &config.node,
            &config,
            now,
            &mut changes,
            loaded,
        );
        runs = resumable_runs(stored_runs, Continuity::Unrecorded, &mut changes, loaded);
        runs.restore_results(results);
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

/// Drops from `loaded` what this start does not keep, except for the handler runs, and adds that to `changes`. `previous`
/// is the name of the last run.
fn discard_state(
    continuity: Continuity,
    previous: &str,
    config: &SnapshotConfig,
    now: Time,
    changes: &mut Batch,
    loaded: &mut Loaded,
) {
    let path = config.path.display();
    let members = loaded.memory.members.len();
    loaded.warnings.push(match continuity {
        Continuity::Same | Continuity::Retired => return,
        Continuity::Unrecorded => format!(
            "the snapshot {path} cannot be written, so it cannot tell which events earlier starts have handled: skipping \
             the missed events, so that none runs at each start. Free or repair the disk"
        ),
        Continuity::Outdated => format!(
            "this node has run without the snapshot {path}, so that is out of date: keeping its keys and clocks, but \
             discarding its members ({members}); use -join to join a cluster"
        ),
        Continuity::Foreign => format!(
            "the snapshot {path} was written by node '{previous}', but this node is '{}', so the disk may have \
             been cloned: keeping its clocks, but discarding its members ({members}); use -join to join a cluster",
            config.node
        ),
    });
    for event in &loaded.memory.early_events {
        loaded.warnings.push(format!(
            "dropping user event '{}' in the snapshot, which waited for a join: it belongs to another node, or is out of date",
            escaped(&event.name)
        ));
    }

    if continuity.kept().members == Members::Dropped {
        for record in loaded.memory.begin_new_install() {
            changes.note(record);
        }
    } else {
        loaded.memory.skip_missed_events(now);
    }
    if continuity == Continuity::Outdated {
        let marks = &mut loaded.memory.marks;
        marks.event_floor = marks.event_floor.max(marks.event);
        marks.query_floor = marks.query_floor.max(marks.query);
    }
}

/// False for a new snapshot, which has nothing to repeat.
fn has_run(loaded: &Loaded) -> bool {
    loaded.memory.install.is_some() || !loaded.memory.members.is_empty()
}

/// True if the disk is full or read-only, and has not even taken the log that was written at this time.
fn cannot_record(disk: &Result<Disk, StorageError>, path: &Path, written_at: Time) -> bool {
    let has_new_log = || {
        let image = log::read(path).ok().and_then(|log| log.image);
        image.is_some_and(|image| image.checkpoint.written == written_at.as_nanos())
    };
    matches!(disk, Err(StorageError::Io(error)) if is_unwritable(error)) && !has_new_log()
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

/// Returns `node` as the snapshot's new owner.
fn take_ownership(previous: SnapshotNode, node: &str, is_foreign: bool) -> Result<SnapshotNode, OpenError> {
    let identity = if is_foreign || previous.identity == UNKNOWN_IDENTITY {
        new_identity()?
    } else {
        previous.identity
    };
    Ok(SnapshotNode {
        node: node.to_owned(),
        identity,
    })
}

/// Returns the stored handler runs that this node resumes, and adds the removal of damaged, foreign or outdated
/// ones to `changes`.
fn resumable_runs(
    stored: BTreeMap<RunId, Option<Run>>,
    continuity: Continuity,
    changes: &mut Batch,
    loaded: &mut Loaded,
) -> Runs {
    let stored_count = stored.len();
    let mut own = BTreeMap::new();
    for (id, run) in stored {
        if let Some(run) = run
            && continuity.kept().work
        {
            own.insert(id, Arc::new(run));
        } else {
            changes.runs.insert(id, None);
        }
    }

    let count = stored_count - own.len();
    if count > 0 {
        let why = match continuity {
            Continuity::Same | Continuity::Retired => "are damaged",
            Continuity::Unrecorded => "may have run already",
            Continuity::Outdated => "are out of date",
            Continuity::Foreign => "belong to another node",
        };
        loaded.warnings.push(format!(
            "dropping handler runs in the snapshot that {why}: {count}"
        ));
    }
    Runs::new(own)
}

/// Returns the stored results of this node's handlers, and adds the removal of damaged or foreign ones to `changes`.
fn own_results(
    stored: BTreeMap<u64, Option<EventResult>>,
    is_foreign: bool,
    changes: &mut Batch,
) -> BTreeMap<u64, Arc<EventResult>> {
    let mut own = BTreeMap::new();
    for (number, result) in stored {
        if let Some(result) = result
            && !is_foreign
        {
            own.insert(number, Arc::new(result));
        } else {
            changes.results.insert(number, None);
        }
    }
    own
}

/// Starts the thread that writes the snapshot as `owner`, and notes that owner's install ID in `loaded`.
fn spawn_worker(
    config: SnapshotConfig,
    loaded: &mut Loaded,
    directory: Option<SnapshotDirectory>,
    owner: SnapshotNode,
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
