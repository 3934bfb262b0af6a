//! Manages this node's tags. Operators and health checks change them, and some must survive a restart.
//!
//! Terms that the files of this directory share:
//!
//! * The *live* tags are those that the node advertises. *Run-time* tags were set by a command or in the tags
//!   file, and override the *configured* tags.
//! * A *drain* is an operator's request to take the host out of service, advertised in the tag `drain`. The
//!   tag `unready` lists the failing health checks.

mod drain_requests;
pub(super) mod layers;
pub(super) mod readiness;
mod store;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};
use tracing::{error, info, warn};

use super::command_result;
use crate::checks::Checks;
use drain_requests::RequestNumber;
use fyrd_core::node::Input;
use fyrd_core::serf::{Command, MemberStatus, Tags};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::members::ready::{DRAIN, UNREADY, is_drained};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Watch;
use layers::{TagLayers, changed_names, set_or_remove};
use store::TagStore;

/// How long after a join a change of tags would hide the join from the handlers of Serf members. Serf
/// coalesces events for up to 3 s, and delivers only the last event of each member. One second is added for
/// gossip to spread, and another because the time of the join is only known to the second.
const SERF_COALESCE_WINDOW: Duration = Duration::from_secs(5);

const DRAINED_AGAIN: &str = "it has been drained again";

/// Applies changes to this node's tags, and persists them.
#[derive(Debug)]
pub(super) struct OwnTags {
    driver: Handle,
    /// The node's name.
    name: String,
    store: Rc<TagStore>,
    /// Held while the live tags change, because each change builds on them. It is never held during disk access, so
    /// that a hanging disk cannot keep a host in service.
    live_lock: Mutex<()>,
    /// The last request that has drained this host.
    last_drain: watch::Sender<RequestNumber>,
}

/// The tags that result from the edits in the tags file and the configuration. The agent does not write the tags
/// file while this value exists.
pub(super) struct ReloadedTags<'a> {
    number: RequestNumber,
    layers_guard: MutexGuard<'a, TagLayers>,
    layers: TagLayers,
    pub tags: Tags,
    /// The names of the tags that differ from the live ones.
    changed: BTreeSet<String>,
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
            store: Rc::new(TagStore::new(name.clone(), file, layers, snapshot)),
            name,
            live_lock: Mutex::default(),
            last_drain: watch::Sender::default(),
        }
    }

    /// The path of the tags file, if there is one.
    pub fn file(&self) -> Option<&str> {
        self.store.file.as_deref()
    }

    /// The error that prevented saving the last change of the drain state; `None` if it was saved.
    pub fn drain_save_error(&self) -> Option<String> {
        self.store.drain_save_error.borrow().clone()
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

        let number = self.next_number();
        let names: BTreeSet<String> = set.keys().chain(delete).cloned().collect();
        match self.file() {
            // An invalid edit in the tags file must not prevent a drain, so a drain does not reload that file.
            Some(path) if names.iter().any(|name| name != DRAIN) => {
                self.apply(checks, self.reload_as(number, None).await?).await?;
                self.change_with_file(checks, number, path, &names, &set).await
            }
            _ => self.change_even_if_unsaved(checks, number, &names, &set).await,
        }
    }

    /// Changes tags of which only `drain` is persistent.
    async fn change_even_if_unsaved(
        &self,
        checks: &Checks,
        number: RequestNumber,
        names: &BTreeSet<String>,
        values: &Tags,
    ) -> Result<(), Problem> {
        self.edited_live_tags(checks, names, values).await?;
        if names.contains(DRAIN) {
            self.propose_drain(number, values);
        }
        self.save_drain_if_due(names).await;

        let published = self.publish(checks, number, names, values).await;
        if published.is_err() && names.contains(DRAIN) {
            self.store.save_drain().await;
        }
        published
    }

    async fn change_with_file(
        &self,
        checks: &Checks,
        number: RequestNumber,
        path: &str,
        names: &BTreeSet<String>,
        values: &Tags,
    ) -> Result<(), Problem> {
        let mut layers = self.store.layers.lock().await;
        let names = &self.without_overruled_drain(number, names);
        let new = self.edited_live_tags(checks, names, values).await?;
        let before = layers.run_time.clone();
        let mut run_time = before.clone();
        for name in names
            .iter()
            .filter(|name| reserved::error_if_reserved(name).is_none())
        {
            set_or_remove(&mut run_time, name, values.get(name));
        }

        let log = |problem: &Problem| error!(target: "agent", "{problem}");
        store::write_file(path, &mut layers, run_time)
            .await
            .inspect_err(log)?;

        if let Err(problem) = self.publish(checks, number, names, values).await {
            // After a timeout, the node may have the new tags. After another error, it has the old tags. The
            // stored tags must agree with the node's.
            let lacks_change = |live: Tags| !changed_names(&live, &new).is_disjoint(names);
            if self.live_tags().await.is_ok_and(lacks_change) {
                layers.run_time.clone_from(&before);
                let _ = store::write_file(path, &mut layers, before)
                    .await
                    .inspect_err(log);
            }
            return Err(problem);
        }

        for name in names {
            if layers.configured.contains_key(name) && !new.contains_key(name) {
                warn!(target: "agent", "The deleted tag '{name}' is in the configuration, and returns at the next restart");
            }
        }
        drop(layers);
        self.save_drain_if_due(names).await;
        Ok(())
    }

    /// Saves the drain state if it is among the changed tags, or if the last attempt has failed.
    async fn save_drain_if_due(&self, changed: &BTreeSet<String>) {
        if changed.contains(DRAIN) || self.drain_save_error().is_some() {
            self.store.save_drain().await;
        }
    }

    /// Reads the tags file, and computes the tags that result from it and the `configured` tags. Nothing
    /// changes until [`OwnTags::apply`].
    pub async fn reload(&self, configured: Option<&Tags>) -> Result<ReloadedTags<'_>, Problem> {
        self.reload_as(self.next_number(), configured).await
    }

    async fn reload_as(
        &self,
        number: RequestNumber,
        configured: Option<&Tags>,
    ) -> Result<ReloadedTags<'_>, Problem> {
        let locked = self.store.layers.lock().await;
        let mut layers = locked.clone();
        let live = self.live_tags().await?;
        let mut tags = live.clone();

        let mut edited = Vec::new();
        if let Some(path) = self.file()
            && let Some(file) = store::read_file(path).await?
        {
            // Configuration management rewrites the file without knowing of a drain, so that is no edit of it.
            if !file.contains_key(DRAIN)
                && self.store.snapshot_drain().is_some()
                && layers.last_file_contents.remove(DRAIN).is_some()
            {
                readiness::log_kept_drain(path);
            }
            edited = layers.apply_file(path, file, &mut tags);
        }
        if let Some(configured) = configured {
            layers.apply_configured(configured, &mut tags);
        }

        Ok(ReloadedTags {
            number,
            layers_guard: locked,
            layers,
            changed: changed_names(&live, &tags),
            tags,
            edited,
        })
    }

    /// Makes reloaded tags the node's tags. The tags file is not written. After an error, the next reload tries again.
    pub async fn apply(&self, checks: &Checks, mut reloaded: ReloadedTags<'_>) -> Result<(), Problem> {
        let path = self.file().unwrap_or_default();

        if !reloaded.changed.is_empty() {
            let published = self.publish(checks, reloaded.number, &reloaded.changed, &reloaded.tags);
            published.await.map_err(|problem| {
                if reloaded.edited.is_empty() {
                    problem
                } else {
                    problem.about(format!("Cannot apply the edits in {path}"))
                }
            })?;
            if self.file().is_none() {
                self.save_drain_if_due(&reloaded.changed).await;
            }
        }

        let edits_drain = reloaded.edited.iter().any(|name| name == DRAIN);
        if self.file().is_some() && (edits_drain || reloaded.changed.contains(DRAIN)) {
            self.store
                .drain_requests
                .borrow_mut()
                .mark_edited(reloaded.number, reloaded.tags.get(DRAIN));
            self.store.save_drain_to_snapshot().await;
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
        let number = self.next_number();
        let mut drains = self.last_drain.subscribe();
        // A restart during the wait ends the drain too, which is safe because a restart also runs the checks.
        self.propose_drain(number, &Tags::new());
        self.store.save_drain().await;

        tokio::select! {
            biased;
            _ = drains.wait_for(|last| *last > number) => return Err(DRAINED_AGAIN.into()),
            () = checks.renew(timeout) => {}
        }

        self.change_even_if_unsaved(checks, number, &[DRAIN.to_owned()].into(), &Tags::new())
            .await?;
        if *self.last_drain.borrow() > number {
            return Err(DRAINED_AGAIN.into());
        }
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
        let _alone = self.live_lock.lock().await;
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

    /// The live tags, after those in `names` are set to their `values`, or deleted if they have none.
    async fn edited_live_tags(
        &self,
        checks: &Checks,
        names: &BTreeSet<String>,
        values: &Tags,
    ) -> Result<Tags, Problem> {
        let mut tags = self.live_tags().await?;
        for name in names {
            set_or_remove(&mut tags, name, values.get(name));
        }
        with_check_results(&tags, checks)
    }

    fn next_number(&self) -> RequestNumber {
        self.store.drain_requests.borrow_mut().next_number()
    }

    /// Lets the `drain` tag of a request be saved before it is published.
    fn propose_drain(&self, number: RequestNumber, tags: &Tags) {
        self.store
            .drain_requests
            .borrow_mut()
            .propose(number, tags.get(DRAIN));
    }

    /// The tags that a request may still change. A newer one may have set `drain` while it waited for the disk.
    fn without_overruled_drain(&self, number: RequestNumber, names: &BTreeSet<String>) -> BTreeSet<String> {
        let mut names = names.clone();
        if self.store.drain_requests.borrow().is_overruled(number) {
            names.remove(DRAIN);
        }
        names
    }

    /// Advertises a request's tags, and records whether its `drain` tag has taken effect.
    async fn publish(
        &self,
        checks: &Checks,
        number: RequestNumber,
        names: &BTreeSet<String>,
        values: &Tags,
    ) -> Result<(), Problem> {
        let _alone = self.live_lock.lock().await;
        let names = self.without_overruled_drain(number, names);
        let result = self.set_live_tags(checks, &names, values).await;
        if !names.contains(DRAIN) {
            return result;
        }

        // After a timeout, the node may have the new tags.
        if result.is_err()
            && let Ok(live) = self.live_tags().await
            && !changed_names(&live, values).is_disjoint(&names)
        {
            self.store
                .drain_requests
                .borrow_mut()
                .mark_refused(number, live.get(DRAIN));
        } else {
            self.store
                .drain_requests
                .borrow_mut()
                .mark_published(number, values.get(DRAIN));
            if is_drained(values) {
                self.last_drain.send_replace(number);
            }
        }
        result
    }

    /// Advertises [`OwnTags::edited_live_tags`].
    async fn set_live_tags(
        &self,
        checks: &Checks,
        names: &BTreeSet<String>,
        values: &Tags,
    ) -> Result<(), Problem> {
        let tags = self.edited_live_tags(checks, names, values).await?;
        command_result(self.driver.command(Command::SetTags(tags.clone())).await)?;

        checks.learn_tags(&tags);
        // A drain often precedes maintenance, so a drained gateway prepares to stop relaying.
        let _ = self
            .driver
            .send_input(Input::GatewayEnds(is_drained(&tags)))
            .await;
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
