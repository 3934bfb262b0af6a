//! Persists tags in the tags file. A drain that a command has begun is in the snapshot too, so that it survives
//! when another program rewrites the file.
//!
//! A drain takes effect even if the disk hangs, and its write continues in the background. Writes to one file run one
//! at a time, and each stores the latest request, so a late write cannot undo a newer one.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::timeout;
use tracing::warn;

use super::drain_requests::DrainRequests;
use super::layers::{TagLayers, changed_names, set_or_remove};
use crate::daemon::config::tags_file;
use crate::go;
use fyrd_core::serf::Tags;
use fyrd_runtime::blocking;
use fyrd_runtime::members::ready::{DRAIN, is_drained};
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::{self, Watch};

/// How long a drain waits for the disk. On Windows, a file that another program holds is reported only after 2 s.
const DISK_TIMEOUT: Duration = Duration::from_secs(if cfg!(windows) { 5 } else { 2 });

#[derive(Debug)]
pub(super) struct TagStore {
    pub file: Option<String>,
    /// Locked while the tags file is read or written, which can take any time.
    pub layers: Mutex<TagLayers>,
    pub drain_requests: RefCell<DrainRequests>,
    /// Why the requested drain state is not saved; `None` if it is.
    pub drain_save_error: RefCell<Option<String>>,
    /// The number of attempts to save the drain. Only the last one may clear the error.
    drain_save_count: Cell<u64>,
    /// Locked while the drain is written to the snapshot.
    snapshot: Option<Mutex<Watch>>,
    node_name: String,
}

impl TagStore {
    pub fn new(
        node_name: String,
        file: Option<String>,
        layers: TagLayers,
        snapshot: Option<Watch>,
    ) -> TagStore {
        let restored = if layers.starts_with_command_drain {
            layers.run_time.get(DRAIN)
        } else {
            None
        };
        TagStore {
            file,
            drain_requests: RefCell::new(DrainRequests::new(restored)),
            layers: Mutex::new(layers),
            drain_save_error: RefCell::default(),
            drain_save_count: Cell::default(),
            snapshot: snapshot.map(Mutex::new),
            node_name,
        }
    }

    /// Saves the requested drain state. A failure or a timeout is logged, and recorded in `drain_save_error`.
    pub async fn save_drain(self: &Rc<Self>) {
        let store = Rc::clone(self);
        self.save(async move { store.write_drain().await }).await;
    }

    /// Like [`TagStore::save_drain`], after an edit of the tags file, which needs no write itself.
    pub async fn save_drain_to_snapshot(self: &Rc<Self>) {
        let store = Rc::clone(self);
        self.save(async move { store.write_drain_to_snapshot().await })
            .await;
    }

    /// The reason of the drain that belongs in the snapshot. With a tags file, a command must have begun it.
    pub fn snapshot_drain(&self) -> Option<String> {
        let requests = self.drain_requests.borrow();
        let value = match self.file {
            Some(_) => requests.command_value(),
            None => requests.value_to_save(),
        };
        let mut tags = Tags::new();
        set_or_remove(&mut tags, DRAIN, value);
        if is_drained(&tags) {
            tags.remove(DRAIN)
        } else {
            None
        }
    }

    async fn save(self: &Rc<Self>, write: impl Future<Output = Result<(), Problem>> + 'static) {
        self.drain_save_count.update(|count| count + 1);
        let number = self.drain_save_count.get();
        let store = Rc::clone(self);
        let saved = spawn_local(supervise("the tag store", async move {
            match write.await {
                Err(problem) => store.record_unsaved_drain(problem.to_string()),
                Ok(()) if store.drain_save_count.get() == number => {
                    store.drain_save_error.take();
                }
                Ok(()) => {}
            }
        }));

        if timeout(DISK_TIMEOUT, saved).await.is_err() {
            self.record_unsaved_drain("the disk is not responding".to_owned());
        }
    }

    fn record_unsaved_drain(&self, reason: String) {
        let what = match self.file {
            Some(_) => "The drain state was not saved",
            None => "Failed to save the drain state in the snapshot",
        };
        warn!(target: "agent", "{what}, so a restart will undo the change: {reason}");
        self.drain_save_error.replace(Some(reason));
    }

    async fn write_drain(&self) -> Result<(), Problem> {
        let Some(path) = &self.file else {
            return self.write_drain_to_snapshot().await;
        };
        let (file, snapshot) = tokio::join!(self.write_drain_to_file(path), self.write_drain_to_snapshot());
        if self.snapshot_drain().is_none() {
            // A drain that is left in either place returns at the next start.
            return file.and(snapshot);
        }

        // The snapshot alone keeps a drain, unless the file has another value.
        if file.is_err()
            && self.snapshot.is_some()
            && snapshot.is_ok()
            && let Ok(stored) = read_file(path).await
            && !stored.unwrap_or_default().contains_key(DRAIN)
        {
            return Ok(());
        }
        file
    }

    async fn write_drain_to_file(&self, path: &str) -> Result<(), Problem> {
        let mut layers = self.layers.lock().await;
        self.apply_requested_drain(&mut layers.run_time);
        let run_time = layers.run_time.clone();
        let Err(problem) = write_file(path, &mut layers, run_time).await else {
            return Ok(());
        };

        let stored = read_file(path).await.map(Option::unwrap_or_default);
        if stored.is_ok_and(|stored| stored.get(DRAIN) == layers.run_time.get(DRAIN)) {
            Ok(())
        } else {
            Err(problem)
        }
    }

    async fn write_drain_to_snapshot(&self) -> Result<(), Problem> {
        let Some(snapshot) = &self.snapshot else {
            return Ok(());
        };
        let snapshot = snapshot.lock().await;
        let reason = self.snapshot_drain();
        let path = snapshot.status().path;
        let node = self.node_name.clone();
        let stored = blocking::run(move || snapshot::store_drain(&path, &node, reason.as_deref())).await;
        stored.flatten().map_err(|error| go::os_error(&error).into())
    }

    fn apply_requested_drain(&self, tags: &mut Tags) {
        set_or_remove(tags, DRAIN, self.drain_requests.borrow().value_to_save());
    }
}

/// Reads the tags file. `None` if it does not exist.
pub(super) async fn read_file(path: &str) -> Result<Option<Tags>, Problem> {
    file_io(path, tags_file::read_tags).await
}

/// Writes `run_time` to the tags file, and on success to `layers` too.
pub(super) async fn write_file(path: &str, layers: &mut TagLayers, run_time: Tags) -> Result<(), Problem> {
    let old = layers.last_file_contents.clone();
    let new = run_time.clone();
    file_io(path, move |path| update_file(path, old, &new)).await?;
    layers.last_file_contents.clone_from(&run_time);
    layers.run_time = run_time;
    Ok(())
}

/// Runs I/O on the tags file on a blocking thread, because a slow disk would delay gossip.
async fn file_io<T: Send + 'static>(
    path: &str,
    work: impl FnOnce(&str) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let path = path.to_owned();
    let done = blocking::run(move || work(&path)).await;
    done.unwrap_or_else(|error| Err(format!("Failed to access tags file: {error}").into()))
}

/// Writes the tags that differ between `old` and `new` to the tags file, and always the `drain` tag. An
/// operator's edits of other tags are preserved.
fn update_file(path: &str, old: Tags, new: &Tags) -> Result<(), Problem> {
    let names = changed_names(&old, new);
    let mut tags = tags_file::read_tags(path)?.unwrap_or(old);
    for name in names.iter().map(String::as_str).chain([DRAIN]) {
        set_or_remove(&mut tags, name, new.get(name));
    }
    tags_file::write_tags(path, &tags)
}
