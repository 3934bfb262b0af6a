//! The tags of this node. Users and checks change them, and some must be kept over a restart.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tracing::{error, warn};

use crate::agent::config::files;
use crate::agent::{checking, done};
use crate::checks::Checks;
use fyrd_core::node::Input;
use fyrd_core::serf::{Command, MemberStatus, Tags};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::ready::{DRAIN, UNREADY, is_drained};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Watch;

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
    change: Mutex<()>,
    /// Notifies when an operator drains this host.
    drains: watch::Sender<()>,
    /// True while a drain is being ended. During this time the drain is not stored, so a restart ends it as well. A
    /// restart runs the checks, too.
    drain_ends: Cell<bool>,
    /// Why the last change of the drain is not on the disk.
    unsaved_drain: RefCell<Option<String>>,
}

impl OwnTags {
    pub fn new(driver: Handle, name: String, file: Option<String>, snapshot: Option<Watch>) -> OwnTags {
        OwnTags {
            driver,
            name,
            file,
            snapshot,
            change: Mutex::new(()),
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
        let mut changed = set.keys().chain(delete.iter().filter(|name| *name == UNREADY));
        if let Some(reason) = changed.find_map(|name| reserved::refusal(name)) {
            return Err(reason.into());
        }
        if set.contains_key(DRAIN) {
            self.drain_ends.set(false);
        }
        if is_drained(&set) {
            self.drains.send_replace(());
        }
        let is_drain_alone = set.keys().chain(delete).all(|name| name == DRAIN);
        let _alone = self.change.lock().await;
        let mut new = self.read().await?;
        new.retain(|name, _| !delete.contains(name));
        new.extend(set);
        if !checks.is_empty() {
            checking::check_room(&new)?;
        }
        let new = checking::marked(&new, checks);
        self.keep(&new, is_drain_alone).await?;
        let result = done(self.driver.command(Command::SetTags(new)).await);
        match self.read().await {
            // After a timeout, the node may have the new tags. After another error, it has the old tags. The
            // stored tags must agree with the node's.
            Ok(tags) if result.is_err() => drop(self.keep(&tags, true).await),
            Ok(tags) => {
                checks.learn_tags(&tags);
                // A drain often comes before work on the host.
                let _ = self.driver.tell(Input::GatewayEnds(is_drained(&tags))).await;
            }
            Err(_) => {}
        }
        result
    }

    /// Ends the drain of this host once all checks have passed in a new run. After `patience`, the drain ends
    /// nevertheless. The failing checks then keep the host out of service, and the error names them.
    pub async fn end_drain(&self, checks: &Checks, patience: Duration) -> Result<(), Problem> {
        let mut drains = self.drains.subscribe();
        self.drain_ends.set(true);
        {
            let _alone = self.change.lock().await;
            self.keep(&self.read().await?, true).await?;
        }
        tokio::select! {
            biased;
            _ = drains.changed() => return Err("it has been drained again".into()),
            () = checks.renew(patience) => {}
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
        let _alone = self.change.lock().await;
        let me = self.name.clone();
        let read = self.driver.read(move |node| {
            let joined = node.since(&me).filter(|_| !node.is_among_fyrd());
            (node.tags().clone(), node.status_of(&me), joined)
        });
        // A node that is leaving or has ended does not announce its checks any more.
        let Ok((old, Some(MemberStatus::Alive), joined)) = read.await else {
            return Ok(true);
        };
        let new = checking::marked(&old, checks);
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

    /// Stores the tags that must outlive the agent, in the tags file and the snapshot. With `is_optional`, an error
    /// is only noted.
    async fn keep(&self, tags: &Tags, is_optional: bool) -> Result<(), Problem> {
        let mut tags = tags.clone();
        if self.drain_ends.get() {
            tags.remove(DRAIN);
        }
        let mut unsaved = None;
        if let Some(path) = &self.file
            && let Err(problem) = write_file(path, checking::without_unready(&tags)).await
        {
            if !is_optional {
                error!(target: "agent", "{problem}");
                return Err(problem);
            }
            if drain_in_file(path).await.as_ref() != tags.get(DRAIN) {
                warn!(target: "agent", "The drain state was not saved, so a restart will undo the change: {problem}");
                unsaved = Some(problem.to_string());
            }
        }
        if let Some(watch) = &self.snapshot {
            let problem = checking::keep_drain(&watch.status().path, &self.name, &tags).await;
            // With a tags file, a start ignores the drain in the snapshot.
            unsaved = unsaved.or(problem.filter(|_| self.file.is_none()));
        }
        self.unsaved_drain.replace(unsaved);
        Ok(())
    }
}

/// Writes the tags file on another thread, because a sync to disk would delay gossip. If the file already has a tag
/// `unready`, a user has written it, and it stays.
async fn write_file(path: &str, mut tags: Tags) -> Result<(), Problem> {
    let path = path.to_owned();
    let write = move || {
        let old = files::read_tags(&path).ok().flatten();
        tags.extend(reserved::take(&mut old.unwrap_or_default()));
        files::write_tags(&path, &tags)
    };
    let written = tokio::task::spawn_blocking(write).await;
    written.unwrap_or_else(|error| Err(format!("Failed to write tags file: {error}").into()))
}

/// The value of the tag `drain` with which the next start would begin.
async fn drain_in_file(path: &str) -> Option<String> {
    let path = path.to_owned();
    let read = tokio::task::spawn_blocking(move || files::read_tags(&path).ok()??.remove(DRAIN));
    read.await.ok().flatten()
}
