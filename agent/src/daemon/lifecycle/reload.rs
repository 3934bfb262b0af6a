//! The reload at SIGHUP (docs/internals/serf-reference.md#signals). It reads the files again and applies the options that can
//! change at run time. For other changed options, it logs that they need a restart.
//!
//! A reload only changes tags that have changed in the configuration or the tags file. So tags that were set by
//! command stay; Serf discards them. After an error in a file, nothing changes.

use std::cell::{Ref, RefCell};
use std::hash::RandomState;
use std::path::Path;
use std::rc::Rc;

use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use super::service_manager::{self, News, SERVING};
use crate::daemon::config::files::{self, Sources};
use crate::daemon::config::options::{Options, parse_key};
use crate::daemon::log::console::Console;
use crate::daemon::setup::Reloadable;
use crate::daemon::setup::dry_run::{self, placeholder_key};
use crate::daemon::setup::findings::{Findings, Occasion};
use crate::daemon::tags::readiness;
use crate::daemon::{Agent, encryption};
use fyrd_core::node::limits;
use fyrd_core::serf::{RetryJoin, Seeds, Tags, tags};
use fyrd_runtime::driver::KeyStore;
use fyrd_runtime::problem::Problem;

/// Reloads the configuration. It keeps the sources of the options and their current values.
#[derive(Debug)]
pub(super) struct Reload {
    paths: Vec<String>,
    /// The files of the last successful load.
    sources: RefCell<Sources>,
    /// The options from the command line, with a placeholder for the key.
    flags: Options,
    /// The options in force, without secrets. Their tags come from the configuration, not from commands.
    in_force: RefCell<Options>,
    /// Hashes of the secrets that the agent started with. They show a change without keeping the secret in memory.
    secrets: Vec<(&'static str, u64)>,
    hasher: RandomState,
    wanted: Notify,
    /// The seeds for the node.
    pub seeds: watch::Sender<Seeds>,
}

impl Reload {
    /// Creates the value from the options with which the agent starts.
    pub fn new(paths: &[String], sources: Sources, mut flags: Options, mut in_force: Options) -> Reload {
        // A key on the command line overrides all others, so a reload only needs to know that there is one.
        if !flags.encrypt_key.is_empty() {
            flags.encrypt_key = placeholder_key();
            in_force.encrypt_key = placeholder_key();
        }
        let hasher = RandomState::new();
        Reload {
            paths: paths.to_vec(),
            sources: RefCell::new(sources),
            secrets: in_force.secret_hashes(&hasher),
            hasher,
            flags,
            in_force: RefCell::new(in_force.without_secrets()),
            wanted: Notify::new(),
            seeds: watch::Sender::default(),
        }
    }

    /// The options in force, without secrets.
    pub fn in_force(&self) -> Ref<'_, Options> {
        self.in_force.borrow()
    }

    /// Lets the key store read the configured key again, so that it knows the key of the next start. Also tells it
    /// which settings have failed to give a key.
    pub fn follow_configured_key(&self, store: &KeyStore) {
        for setting in &self.sources.borrow().ineffective_key_settings {
            store.warn_of_missing_key(setting);
        }
        if !self.flags.encrypt_key.is_empty() {
            return;
        }
        let paths = self.paths.clone();
        let flags = self.flags.clone();
        store.follow_configuration(move || {
            // A pipe cannot be read twice.
            let is_on_disk = |path: &String| Path::new(path).is_file() || Path::new(path).is_dir();
            if !paths.iter().all(is_on_disk) {
                return None;
            }
            let (options, _) = files::read_options(&paths, &flags).ok()?;
            let text = match &options.encrypt_key_file {
                path if is_on_disk(path) => files::read_key_file(path).ok()?,
                _ => options.encrypt_key,
            };
            parse_key(&text).ok()
        });
    }

    /// Requests a reload. Several waiting requests cause only one reload.
    pub fn request(&self) {
        self.wanted.notify_one();
    }

    /// Reloads the configuration at each request. Never returns.
    pub async fn serve(self: Rc<Self>, agent: Agent, console: Console) {
        loop {
            self.wanted.notified().await;
            service_manager::tell(News::Reloading);
            console.headline("Reloading configuration...");
            let reloaded = self.reload(&agent, &console).await;
            if let Err(problem) = &reloaded {
                console.error(&problem.to_string());
                console.error("Failed to reload configs");
                if let Some(advice) = problem.advice() {
                    console.hint(advice);
                }
            }
            if let Some(warning) = agent.0.driver.key_store().reload().await.warning {
                console.warning(&format!("Warning: {warning}"));
            }
            service_manager::tell(News::Ready(match reloaded {
                Ok(()) => SERVING,
                Err(_) => "Serving with the previous configuration: the reload failed",
            }));
        }
    }

    /// Reloads the configuration. All options are checked before any of them changes.
    async fn reload(&self, agent: &Agent, console: &Console) -> Result<(), Problem> {
        console.reopen_file();
        let read = files::read_options(&self.paths, &self.flags);
        let log_causes = |problem: &Problem| {
            for cause in problem.causes() {
                warn!(target: "agent", "{cause}");
            }
        };
        let (mut options, sources) = read.inspect_err(log_causes)?;
        for remark in &sources.notices {
            console.warning(remark);
        }
        sources.check_not_emptied_since(&self.sources.borrow())?;
        let mut found = Findings::new(Occasion::Reload);
        let new = Reloadable::resolve(&mut options, &mut found);
        for warning in &found.warnings {
            console.warning(warning);
        }
        found.verdict()?;
        let of_next_start = dry_run(options.clone(), new.clone()).await?;
        let tags = agent
            .0
            .tags
            .reload(Some(&options.tags))
            .await
            .inspect_err(log_causes)?;
        self.check_room(&tags.tags, !new.checks.is_empty())?;
        for warning in &of_next_start {
            console.warning(warning);
        }
        let step = encryption::step_after_reload(&agent.0.driver, &mut options).await?;
        let marks = options.secret_hashes(&self.hasher).into_iter();
        let secrets = marks.filter_map(|mark| (!self.secrets.contains(&mark)).then_some(mark.0));
        let mut options = options.without_secrets();
        let stats = agent
            .0
            .driver
            .read(|node| node.stats())
            .await
            .map_err(|e| e.to_string())?;
        let mut others = self.in_force().changes_needing_restart(&options);
        let is_alone = stats.members <= 1 + stats.failed + stats.left;
        if !is_alone && defer_new_seeds(&mut options.retry_join, &self.in_force().retry_join) {
            others.push("retry_join");
        }
        for key in others.into_iter().chain(secrets) {
            console.warning(&format!(
                "Warning: '{key}' has changed in the configuration, but takes effect only after a restart"
            ));
        }
        let mut next = self.in_force().clone();
        next.reload(options);

        console.set_level(new.level);
        encryption::apply(&agent.0.driver, step).await;
        let handlers = &agent.0.handlers;
        handlers.replace(new.handlers, new.handler_order, new.handler_timeout);
        // The checks get the new tags first, because new checks run at once.
        agent.0.checks.learn_tags(&tags.tags);
        agent.0.checks.replace(new.checks);
        agent.0.checks.tell(agent);
        agent.0.templates.replace(new.templates, agent);
        let before = self.in_force.replace(next);
        self.sources.replace(sources);
        agent.note_configuration(&self.in_force());
        if before.retry_join != self.in_force().retry_join {
            self.replace_seeds(agent, &self.in_force(), is_alone);
        }
        let mut taken = before.changed_by_reload(&self.in_force());
        taken.extend((!tags.edited.is_empty()).then_some("tags_file"));
        if taken.is_empty() {
            info!(target: "agent", "Configuration reloaded: no reloadable setting has changed");
        } else {
            info!(target: "agent", "Configuration reloaded, applied: {}", taken.join(", "));
        }
        if let Err(reason) = agent.0.tags.apply(&agent.0.checks, tags).await {
            console.error(&format!("Failed to update tags: {reason}"));
            self.in_force.borrow_mut().tags = before.tags;
        }
        Ok(())
    }

    /// Fails if the tags are too large.
    fn check_room(&self, tags: &Tags, has_checks: bool) -> Result<(), Problem> {
        let tags = readiness::without_unready(tags);
        let protocol = limits::check_protocol(self.in_force().protocol)?;
        let room = if has_checks {
            readiness::check_room(&tags)
        } else {
            tags::write(&tags, protocol).map(drop).map_err(Problem::from)
        };
        room.map_err(|problem| problem.about("Failed to update tags"))
    }

    /// Gives the node the seeds of these options instead of its old ones. Only a node that is alone joins them at once.
    /// It never gives up on them, because a reload must not end the agent.
    fn replace_seeds(&self, agent: &Agent, options: &Options, is_alone: bool) {
        // While a node retries, it contacts no other seeds.
        let names = [&options.retry_join[..], &options.start_join].concat();
        if names.is_empty() {
            agent.0.driver.search().forget_seeds();
        }
        let seeds = if is_alone {
            Seeds {
                joined: Vec::new(),
                retry: Some(RetryJoin {
                    names,
                    every: options.retry_interval,
                    max: None,
                }),
            }
        } else {
            Seeds {
                joined: names,
                retry: None,
            }
        };
        self.seeds.send_replace(seeds);
    }
}

/// Reduces `wanted` to the seeds that are in force already, and returns true if it had others. New seeds may belong to
/// another cluster, which would merge with that of the live members. If all seeds are new, the old ones stay, because
/// the operator does not want a node without seeds.
fn defer_new_seeds(wanted: &mut Vec<String>, in_force: &[String]) -> bool {
    let has_new = wanted.iter().any(|seed| !in_force.contains(seed));
    wanted.retain(|seed| in_force.contains(seed));
    if has_new && wanted.is_empty() {
        wanted.extend_from_slice(in_force);
    }
    has_new
}

/// Returns the warnings about the next start. Another thread looks for them, because it may wait for a name server.
async fn dry_run(options: Options, reloadable: Reloadable) -> Result<Vec<String>, Problem> {
    let checked = tokio::task::spawn_blocking(move || {
        let mut found = Findings::new(Occasion::Reload);
        dry_run::dry_run(options, reloadable, &mut found);
        found.verdict().map(|()| found.warnings)
    });
    checked.await.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_removes_seeds_at_once_but_defers_new_ones() {
        let seeds = |names: &str| -> Vec<String> { names.split_whitespace().map(str::to_owned).collect() };
        for (configured, applied, is_deferred) in [
            ("a b", "a b", false),
            ("b", "b", false),
            ("", "", false),
            ("b new", "b", true),
            ("new", "a b", true),
        ] {
            let mut wanted = seeds(configured);
            assert_eq!(
                defer_new_seeds(&mut wanted, &seeds("a b")),
                is_deferred,
                "{configured}"
            );
            assert_eq!(wanted, seeds(applied), "{configured}");
        }
    }
}
