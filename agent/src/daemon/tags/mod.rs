//! Manages this node's tags. Operators and health checks change them, and some must survive a restart.
//!
//! Terms that the files of this directory share:
//!
//! * The *live* tags are those that the node advertises. *Run-time* tags were set by a command or in the tags
//!   file, and override the *configured* tags.
//! * A *drain* is an operator's request to take the host out of service, advertised in the tag `drain`. The
//!   tag `unready` lists the failing health checks.

pub(super) mod layers;
pub(super) mod readiness;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use tracing::{error, info, warn};

use super::command_result;
use super::config::tags_file;
use crate::checks::Checks;
use fyrd_core::node::Input;
use fyrd_core::serf::{Command, MemberStatus, Tags};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::ready::{DRAIN, UNREADY, is_drained};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Watch;
use layers::{TagLayers, changed_names, set_or_remove};

/// How long after a join a change of tags would hide the join from the handlers of Serf members. Serf
/// coalesces events for up to 3 s, and delivers only the last event of each member. One second is added for
/// gossip to spread, and another because the time of the join is only known to the second.
const SERF_COALESCE_WINDOW: Duration = Duration::from_secs(5);

/// Applies changes to this node's tags, and persists them.
#[derive(Debug)]
pub(super) struct OwnTags {
    driver: Handle,
    /// The node's name.
    name: String,
    file: Option<String>,
    /// The snapshot, if there is one. It persists the drain state across restarts.
    snapshot: Option<Watch>,
    /// Locked during a change, because each change builds on the current tags.
    layers: Mutex<TagLayers>,
    /// Notifies when an operator drains this host.
    drain_notifier: watch::Sender<()>,
    /// True while `drain -off` waits for the health checks. The drain is not persisted during this time, so a
    /// restart ends it too, which is safe because a restart also runs the checks.
    is_drain_ending: Cell<bool>,
    /// The error that prevented saving the last change of the drain state.
    drain_save_error: RefCell<Option<String>>,
}

/// The tags that result from the edits in the tags file and the configuration. No other change can start while this
/// value exists.
pub(super) struct ReloadedTags<'a> {
    layers_guard: MutexGuard<'a, TagLayers>,
    layers: TagLayers,
    pub tags: Tags,
    /// The names of the tags that were edited in the tags file.
    pub edited: Vec<String>,
}

impl OwnTags {
    pub fn new(
        driver: Handle,
        name: String,
        file: Option<String>,
        layers: TagLayers,
        snapshot: Option<Watch>,
    ) -> OwnTags {
        OwnTags {
            driver,
            name,
            file,
            snapshot,
            layers: Mutex::new(layers),
            drain_notifier: watch::Sender::new(()),
            is_drain_ending: Cell::new(false),
            drain_save_error: RefCell::default(),
        }
    }

    /// The path of the tags file, if there is one.
    pub fn file(&self) -> Option<&str> {
        self.file.as_deref()
    }

    /// The error that prevented saving the last change of the drain state; `None` if it was saved.
    pub fn drain_save_error(&self) -> Option<String> {
        self.drain_save_error.borrow().clone()
    }

    /// Deletes tags, then sets other tags. Persistent tags are saved first, and the change fails if they
    /// cannot be saved. A change of only the `drain` tag is made anyway, because a full disk is a common
    /// reason to drain a host.
    pub async fn change(&self, checks: &Checks, set: Tags, delete: &[String]) -> Result<(), Problem> {
        // Of the reserved tags, only `unready` is an error to delete. Deleting another one changes nothing,
        // and programs do it when they delete all tags that they see.
        let mut names = set.keys().chain(delete.iter().filter(|name| *name == UNREADY));
        if let Some(reason) = names.find_map(|name| reserved::error_if_reserved(name)) {
            return Err(reason.into());
        }

        // An invalid edit in the tags file must not prevent a drain, so a drain does not reload that file.
        let is_drain_alone = set.keys().chain(delete).all(|name| name == DRAIN);
        if !is_drain_alone && self.file.is_some() {
            self.apply(checks, self.reload(None).await?).await?;
        }
        if set.contains_key(DRAIN) {
            self.on_drain_changed(&set);
        }

        let mut layers = self.layers.lock().await;
        let mut new = self.live_tags().await?;
        let before = layers.run_time.clone();
        let mut run_time = before.clone();
        for name in delete.iter().chain(set.keys()) {
            set_or_remove(&mut new, name, set.get(name));
            if self.file.is_some() && reserved::error_if_reserved(name).is_none() {
                set_or_remove(&mut run_time, name, set.get(name));
            }
        }
        let new = with_check_results(&new, checks)?;

        self.persist(&mut layers, run_time, &new, is_drain_alone).await?;
        if let Err(problem) = self.publish(checks, &new).await {
            // After a timeout, the node may have the new tags. After another error, it has the old tags. The
            // stored tags must agree with the node's.
            if let Some(old) = self.live_tags().await.ok().filter(|tags| *tags != new) {
                self.persist(&mut layers, before, &old, true).await?;
            }
            return Err(problem);
        }

        for name in delete
            .iter()
            .filter(|name| self.file.is_some() && !new.contains_key(*name))
        {
            if layers.configured.contains_key(name) {
                warn!(target: "agent", "The deleted tag '{name}' is in the configuration, and returns at the next restart");
            }
        }
        Ok(())
    }

    /// Reads the tags file, and computes the tags that result from it and the `configured` tags. Nothing
    /// changes until [`OwnTags::apply`].
    pub async fn reload(&self, configured: Option<&Tags>) -> Result<ReloadedTags<'_>, Problem> {
        let locked = self.layers.lock().await;
        let mut layers = locked.clone();
        let mut tags = self.live_tags().await?;

        let mut edited = Vec::new();
        if let Some(path) = &self.file
            && let Some(file) = spawn_file_io(path, read_tags_file).await?
        {
            edited = layers.apply_file(path, file, &mut tags);
        }
        if let Some(configured) = configured {
            layers.apply_configured(configured, &mut tags);
        }

        Ok(ReloadedTags {
            layers_guard: locked,
            layers,
            tags,
            edited,
        })
    }

    /// Makes reloaded tags the node's tags. The tags file is not written. After an error, the next reload tries again.
    pub async fn apply(&self, checks: &Checks, mut reloaded: ReloadedTags<'_>) -> Result<(), Problem> {
        let old = self.live_tags().await?;
        let path = self.file().unwrap_or_default();

        if reloaded.tags != old {
            if reloaded.tags.get(DRAIN) != old.get(DRAIN) {
                self.on_drain_changed(&reloaded.tags);
            }
            let published = async {
                self.publish(checks, &with_check_results(&reloaded.tags, checks)?)
                    .await
            };
            published.await.map_err(|problem| {
                if reloaded.edited.is_empty() {
                    problem
                } else {
                    problem.about(format!("Cannot apply the edits in {path}"))
                }
            })?;
            if self.file.is_none() {
                self.persist(&mut reloaded.layers, Tags::new(), &reloaded.tags, true)
                    .await?;
            }
        }

        if !reloaded.edited.is_empty() {
            info!(target: "agent", "Applied the edits in {path}: {}", reloaded.edited.join(", "));
        }
        *reloaded.layers_guard = reloaded.layers;
        Ok(())
    }

    /// Reruns the health checks, and ends the drain of this host once all have passed, or after `timeout`.
    /// Checks that still fail then keep the host out of service, and the error names them.
    pub async fn end_drain(&self, checks: &Checks, timeout: Duration) -> Result<(), Problem> {
        let mut drains = self.drain_notifier.subscribe();
        self.is_drain_ending.set(true);
        {
            let mut layers = self.layers.lock().await;
            let run_time = layers.run_time.clone();
            self.persist(&mut layers, run_time, &self.live_tags().await?, true)
                .await?;
        }

        tokio::select! {
            biased;
            _ = drains.changed() => return Err("it has been drained again".into()),
            () = checks.renew(timeout) => {}
        }

        self.change(checks, Tags::new(), &[DRAIN.to_owned()]).await?;
        match checks.failing() {
            failing if failing.is_empty() => Ok(()),
            failing => Err(format!(
                "it is no longer drained, but checks are failing: {}",
                failing.join(", ")
            )
            .into()),
        }
    }

    /// Updates the `unready` tag, which lists the failing health checks. Returns false if the caller must
    /// retry later: within [`SERF_COALESCE_WINDOW`] after the join, an existing `unready` tag is not changed.
    pub async fn update_unready_tag(&self, checks: &Checks) -> Result<bool, Problem> {
        let _alone = self.layers.lock().await;
        let me = self.name.clone();
        let read = self.driver.read(move |node| {
            let joined = if node.is_among_fyrd() {
                None
            } else {
                node.since(&me)
            };
            (node.tags().clone(), node.status_of(&me), joined)
        });
        // A node that is leaving or has stopped no longer advertises the results of its checks.
        let Ok((old, Some(MemberStatus::Alive), joined)) = read.await else {
            return Ok(true);
        };

        let new = readiness::with_failing_checks(&old, checks);
        if new == old {
            return Ok(true);
        }
        let is_early = joined.is_some_and(|joined| clock::now() < joined + SERF_COALESCE_WINDOW);
        if is_early && old.contains_key(UNREADY) {
            return Ok(false);
        }

        checks.learn_tags(&new);
        command_result(self.driver.command(Command::SetTags(new)).await)?;
        Ok(true)
    }

    async fn live_tags(&self) -> Result<Tags, Problem> {
        let tags = self.driver.read(|node| node.tags().clone()).await;
        tags.map_err(|stopped| stopped.to_string().into())
    }

    /// Lets a new value of the `drain` tag override a `drain -off` that is waiting for the health checks.
    fn on_drain_changed(&self, tags: &Tags) {
        self.is_drain_ending.set(false);
        if is_drained(tags) {
            self.drain_notifier.send_replace(());
        }
    }

    async fn publish(&self, checks: &Checks, tags: &Tags) -> Result<(), Problem> {
        command_result(self.driver.command(Command::SetTags(tags.clone())).await)?;
        checks.learn_tags(tags);
        // A drain often precedes maintenance, so a drained gateway prepares to stop relaying.
        let _ = self.driver.send_input(Input::GatewayEnds(is_drained(tags))).await;
        Ok(())
    }

    /// Persists the `run_time` tags in the tags file, and the drain state of `live` in the snapshot. With
    /// `is_optional`, a failure to write is recorded but not returned.
    async fn persist(
        &self,
        layers: &mut TagLayers,
        run_time: Tags,
        live: &Tags,
        is_optional: bool,
    ) -> Result<(), Problem> {
        let lasting = |tags: &Tags| {
            let mut tags = tags.clone();
            tags.retain(|name, _| name != DRAIN || !self.is_drain_ending.get());
            tags
        };

        let mut unsaved = None;
        if let Some(path) = &self.file {
            let old = layers.last_file_contents.clone();
            let new = lasting(&run_time);
            let wanted = lasting(&run_time);
            match spawn_file_io(path, move |path| update_file(path, old, &new)).await {
                Ok(()) => layers.last_file_contents = wanted,
                Err(problem) if !is_optional => {
                    error!(target: "agent", "{problem}");
                    return Err(problem);
                }
                Err(problem) => {
                    let stored = spawn_file_io(path, tags_file::read_tags).await.ok().flatten();
                    if stored.unwrap_or_default().get(DRAIN) != wanted.get(DRAIN) {
                        warn!(target: "agent", "The drain state was not saved, so a restart will undo the change: {problem}");
                        unsaved = Some(problem.to_string());
                    }
                }
            }
        }
        layers.run_time = run_time;

        if let Some(watch) = &self.snapshot {
            let problem = readiness::save_drain(&watch.status().path, &self.name, &lasting(live)).await;
            // With a tags file, a start ignores the drain in the snapshot.
            if self.file.is_none() {
                unsaved = unsaved.or(problem);
            }
        }
        self.drain_save_error.replace(unsaved);
        Ok(())
    }
}

/// Returns the tags with `unready` set from the current health checks. Fails if there is no room for that
/// tag.
fn with_check_results(tags: &Tags, checks: &Checks) -> Result<Tags, Problem> {
    if !checks.is_empty() {
        readiness::check_room_for_unready(tags)?;
    }
    Ok(readiness::with_failing_checks(tags, checks))
}

/// Runs I/O on the tags file on a blocking thread, because a slow disk would delay gossip.
async fn spawn_file_io<T: Send + 'static>(
    path: &str,
    work: impl FnOnce(&str) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let path = path.to_owned();
    let done = tokio::task::spawn_blocking(move || work(&path)).await;
    done.unwrap_or_else(|error| Err(format!("Failed to access tags file: {error}").into()))
}

/// Reads the tags file of a running agent. `None` if it does not exist.
fn read_tags_file(path: &str) -> Result<Option<Tags>, Problem> {
    tags_file::read_tags(path).map_err(|problem| {
        let problem = problem.with_causes(tags_file::tags_file_advice(path));
        problem.about(format!("Fix or delete {path}"))
    })
}

/// Writes the tags that differ between `old` and `new` to the tags file, and always the `drain` tag. An
/// operator's edits of other tags are preserved.
fn update_file(path: &str, old: Tags, new: &Tags) -> Result<(), Problem> {
    let names = changed_names(&old, new);
    let mut tags = read_tags_file(path)?.unwrap_or(old);
    for name in names.iter().map(String::as_str).chain([DRAIN]) {
        set_or_remove(&mut tags, name, new.get(name));
    }
    tags_file::write_tags(path, &tags)
}
