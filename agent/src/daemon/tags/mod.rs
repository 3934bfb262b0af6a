//! The tags of this node. Users and checks change them, and some must be kept over a restart.

pub(super) mod layers;
pub(super) mod readiness;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use tracing::{error, info, warn};

use super::config::files;
use super::done;
use crate::checks::Checks;
use fyrd_core::node::Input;
use fyrd_core::serf::{Command, MemberStatus, Tags};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::ready::{DRAIN, UNREADY, is_drained};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Watch;
use layers::{Layers, changed, put};

/// The time after a join in which a change of tags would hide the join from handlers of Serf. Serf bundles
/// events for up to 3 s, and delivers only the last event of each member. One second is added because the
/// news must spread. Another second is added because the time of the join is only known to the second.
const SERF_BUNDLE: Duration = Duration::from_secs(5);

/// Changes the node's tags.
#[derive(Debug)]
pub(super) struct OwnTags {
    driver: Handle,
    /// The node's name.
    name: String,
    file: Option<String>,
    /// The snapshot, if there is one. It keeps a drain over a restart.
    snapshot: Option<Watch>,
    /// Locked during a change, because each change builds on the current tags.
    layers: Mutex<Layers>,
    /// Notifies when an operator drains this host.
    drains: watch::Sender<()>,
    /// True while a drain is being ended. During this time the drain is not stored, so a restart ends it as well. A
    /// restart runs the checks, too.
    drain_ends: Cell<bool>,
    /// Why the last change of the drain is not on the disk.
    unsaved_drain: RefCell<Option<String>>,
}

/// The tags that result from the edits in the tags file and the configuration. No other change can start while this
/// value exists.
pub(super) struct Reloaded<'a> {
    locked: MutexGuard<'a, Layers>,
    layers: Layers,
    pub tags: Tags,
    /// The names of the tags that were edited in the tags file.
    pub edited: Vec<String>,
}

impl OwnTags {
    pub fn new(
        driver: Handle,
        name: String,
        file: Option<String>,
        layers: Layers,
        snapshot: Option<Watch>,
    ) -> OwnTags {
        OwnTags {
            driver,
            name,
            file,
            snapshot,
            layers: Mutex::new(layers),
            drains: watch::Sender::new(()),
            drain_ends: Cell::new(false),
            unsaved_drain: RefCell::default(),
        }
    }

    /// The path of the tags file, if there is one.
    pub fn file(&self) -> Option<&str> {
        self.file.as_deref()
    }

    /// Why the last change of the drain is not on the disk; `None` if it is.
    pub fn unsaved_drain(&self) -> Option<String> {
        self.unsaved_drain.borrow().clone()
    }

    /// Deletes tags, then sets other tags. Tags that must outlive the agent are stored first, so that a
    /// change that cannot be saved is not made. A change of the drain alone is made anyway, because a full disk is a
    /// common reason for it.
    pub async fn change(&self, checks: &Checks, set: Tags, delete: &[String]) -> Result<(), Problem> {
        // Deleting an address tag changes nothing, and programs do it when they delete all tags that they see.
        let mut names = set.keys().chain(delete.iter().filter(|name| *name == UNREADY));
        if let Some(reason) = names.find_map(|name| reserved::refusal(name)) {
            return Err(reason.into());
        }
        // An invalid edit must not prevent a drain, so a drain leaves edits for later.
        let is_drain_alone = set.keys().chain(delete).all(|name| name == DRAIN);
        if !is_drain_alone && self.file.is_some() {
            self.apply(checks, self.reload(None).await?).await?;
        }
        if set.contains_key(DRAIN) {
            self.note_drain(&set);
        }
        let mut layers = self.layers.lock().await;
        let mut new = self.read().await?;
        let before = layers.run_time.clone();
        let mut run_time = before.clone();
        for name in delete.iter().chain(set.keys()) {
            put(&mut new, name, set.get(name));
            if self.file.is_some() && reserved::refusal(name).is_none() {
                put(&mut run_time, name, set.get(name));
            }
        }
        let new = with_checks(&new, checks)?;
        self.keep(&mut layers, run_time, &new, is_drain_alone).await?;
        if let Err(problem) = self.publish(checks, &new).await {
            // After a timeout, the node may have the new tags. After another error, it has the old tags. The
            // stored tags must agree with the node's.
            if let Some(old) = self.read().await.ok().filter(|tags| *tags != new) {
                self.keep(&mut layers, before, &old, true).await?;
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

    /// Reads the tags file, and works out the tags for it and the `configured` tags. Nothing changes until
    /// [`OwnTags::apply`].
    pub async fn reload(&self, configured: Option<&Tags>) -> Result<Reloaded<'_>, Problem> {
        let locked = self.layers.lock().await;
        let mut layers = locked.clone();
        let mut tags = self.read().await?;
        let mut edited = Vec::new();
        if let Some(path) = &self.file
            && let Some(file) = on_disk(path, read_edited).await?
        {
            edited = layers.apply_file(path, file, &mut tags);
        }
        if let Some(configured) = configured {
            layers.configure(configured, &mut tags);
        }
        Ok(Reloaded {
            locked,
            layers,
            tags,
            edited,
        })
    }

    /// Makes reloaded tags the node's tags. The tags file is not written. After an error, the next reload tries again.
    pub async fn apply(&self, checks: &Checks, mut reloaded: Reloaded<'_>) -> Result<(), Problem> {
        let old = self.read().await?;
        let path = self.file().unwrap_or_default();
        if reloaded.tags != old {
            if reloaded.tags.get(DRAIN) != old.get(DRAIN) {
                self.note_drain(&reloaded.tags);
            }
            let published = async { self.publish(checks, &with_checks(&reloaded.tags, checks)?).await };
            published.await.map_err(|problem| {
                if reloaded.edited.is_empty() {
                    problem
                } else {
                    problem.about(format!("Cannot apply the edits in {path}"))
                }
            })?;
            if self.file.is_none() {
                self.keep(&mut reloaded.layers, Tags::new(), &reloaded.tags, true)
                    .await?;
            }
        }
        if !reloaded.edited.is_empty() {
            info!(target: "agent", "Applied the edits in {path}: {}", reloaded.edited.join(", "));
        }
        *reloaded.locked = reloaded.layers;
        Ok(())
    }

    /// Ends the drain of this host once all checks have passed in a new run. After `timeout`, the drain ends
    /// nevertheless. The failing checks then keep the host out of service, and the error names them.
    pub async fn end_drain(&self, checks: &Checks, timeout: Duration) -> Result<(), Problem> {
        let mut drains = self.drains.subscribe();
        self.drain_ends.set(true);
        {
            let mut layers = self.layers.lock().await;
            let run_time = layers.run_time.clone();
            self.keep(&mut layers, run_time, &self.read().await?, true)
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

    /// Updates the tag that lists the failing checks. Returns false if the caller must try again later. This only
    /// happens to a host that is already listed as unfit, soon after its join.
    pub async fn announce(&self, checks: &Checks) -> Result<bool, Problem> {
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
        // A node that is leaving or has ended does not announce its checks any more.
        let Ok((old, Some(MemberStatus::Alive), joined)) = read.await else {
            return Ok(true);
        };
        let new = readiness::marked(&old, checks);
        if new == old {
            return Ok(true);
        }
        let is_early = joined.is_some_and(|joined| clock::now() < joined + SERF_BUNDLE);
        if is_early && old.contains_key(UNREADY) {
            return Ok(false);
        }
        checks.learn_tags(&new);
        done(self.driver.command(Command::SetTags(new)).await)?;
        Ok(true)
    }

    async fn read(&self) -> Result<Tags, Problem> {
        let tags = self.driver.read(|node| node.tags().clone()).await;
        tags.map_err(|stopped| stopped.to_string().into())
    }

    /// Lets a new value of the drain tag overrule a `drain -off` that waits for the checks.
    fn note_drain(&self, tags: &Tags) {
        self.drain_ends.set(false);
        if is_drained(tags) {
            self.drains.send_replace(());
        }
    }

    async fn publish(&self, checks: &Checks, tags: &Tags) -> Result<(), Problem> {
        done(self.driver.command(Command::SetTags(tags.clone())).await)?;
        checks.learn_tags(tags);
        // A drain often comes before work on the host.
        let _ = self.driver.tell(Input::GatewayEnds(is_drained(tags))).await;
        Ok(())
    }

    /// Stores what must outlive the agent: the `run_time` tags in the tags file, and the drain of `live` in the
    /// snapshot. With `is_optional`, an error is only noted.
    async fn keep(
        &self,
        layers: &mut Layers,
        run_time: Tags,
        live: &Tags,
        is_optional: bool,
    ) -> Result<(), Problem> {
        let lasting = |tags: &Tags| {
            let mut tags = tags.clone();
            tags.retain(|name, _| name != DRAIN || !self.drain_ends.get());
            tags
        };
        let mut unsaved = None;
        if let Some(path) = &self.file {
            let old = layers.in_file.clone();
            let new = lasting(&run_time);
            let wanted = lasting(&run_time);
            match on_disk(path, move |path| update_file(path, old, &new)).await {
                Ok(()) => layers.in_file = wanted,
                Err(problem) if !is_optional => {
                    error!(target: "agent", "{problem}");
                    return Err(problem);
                }
                Err(problem) => {
                    let stored = on_disk(path, files::read_tags).await.ok().flatten();
                    if stored.unwrap_or_default().get(DRAIN) != wanted.get(DRAIN) {
                        warn!(target: "agent", "The drain state was not saved, so a restart will undo the change: {problem}");
                        unsaved = Some(problem.to_string());
                    }
                }
            }
        }
        layers.run_time = run_time;
        if let Some(watch) = &self.snapshot {
            let problem = readiness::keep_drain(&watch.status().path, &self.name, &lasting(live)).await;
            // With a tags file, a start ignores the drain in the snapshot.
            if self.file.is_none() {
                unsaved = unsaved.or(problem);
            }
        }
        self.unsaved_drain.replace(unsaved);
        Ok(())
    }
}

/// These tags with the current results of the checks. Fails if they leave no room for these results.
fn with_checks(tags: &Tags, checks: &Checks) -> Result<Tags, Problem> {
    if !checks.is_empty() {
        readiness::check_room(tags)?;
    }
    Ok(readiness::marked(tags, checks))
}

/// Works on the tags file on another thread, because a slow disk would delay gossip.
async fn on_disk<T: Send + 'static>(
    path: &str,
    work: impl FnOnce(&str) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let path = path.to_owned();
    let done = tokio::task::spawn_blocking(move || work(&path)).await;
    done.unwrap_or_else(|error| Err(format!("Failed to access tags file: {error}").into()))
}

/// Reads the tags file of a running agent. `None` if it does not exist.
fn read_edited(path: &str) -> Result<Option<Tags>, Problem> {
    files::read_tags(path).map_err(|problem| {
        let problem = problem.with_causes(files::tags_file_advice(path));
        problem.about(format!("Fix or delete {path}"))
    })
}

/// Writes the change from `old` to `new` to the tags file, and the drain. Edits of other tags stay in the file.
fn update_file(path: &str, old: Tags, new: &Tags) -> Result<(), Problem> {
    let names = changed(&old, new);
    let mut tags = read_edited(path)?.unwrap_or(old);
    for name in names.iter().map(String::as_str).chain([DRAIN]) {
        put(&mut tags, name, new.get(name));
    }
    files::write_tags(path, &tags)
}
