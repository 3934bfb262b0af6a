//! Reloads the configuration on SIGHUP (docs/internals/serf-reference.md#signals). It reads the files again
//! and applies the options that can change at run time. For other changed options, it logs that they need a
//! restart.
//!
//! A reload only changes tags that have changed in the configuration or the tags file. Unlike in Serf, tags
//! that were set with `fyrd tags` therefore stay. After an error in a file, nothing changes.

use std::cell::{Ref, RefCell};
use std::hash::RandomState;
use std::path::Path;
use std::rc::Rc;

use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use super::service_manager::{self, Notification, STATUS_SERVING};
use crate::daemon::config::files::{self, ConfigSources};
use crate::daemon::config::options::{Options, parse_key};
use crate::daemon::config::secret_files;
use crate::daemon::log::console::Console;
use crate::daemon::servers::http::HttpToken;
use crate::daemon::setup::ReloadableSettings;
use crate::daemon::setup::dry_run::{self, placeholder_key};
use crate::daemon::setup::findings::{CheckMode, Findings};
use crate::daemon::tags::readiness;
use crate::daemon::{Agent, encryption};
use crate::hidden_keys::hide_keys;
use fyrd_core::node::limits;
use fyrd_core::serf::{RetryJoin, Seeds, Tags, tags};
use fyrd_runtime::blocking;
use fyrd_runtime::keys::KeyStore;
use fyrd_runtime::problem::Problem;

/// Reloads the configuration. It keeps the sources of the options and their current values.
#[derive(Debug)]
pub(super) struct Reloader {
    config_paths: Vec<String>,
    /// The files of the last successful load.
    sources: RefCell<ConfigSources>,
    /// The options from the command line, with a placeholder for the key.
    flags: Options,
    /// The options currently in effect, without secrets. Their tags come from the configuration, not from
    /// commands.
    current_options: RefCell<Options>,
    /// Hashes of the secrets that the agent started with. They show a change without keeping the secret in memory.
    secret_hashes: Vec<(&'static str, u64)>,
    hasher: RandomState,
    reload_requested: Notify,
    /// Publishes the seeds that the node should join. A reload sends new ones if `retry_join` has changed.
    pub seeds: watch::Sender<Seeds>,
    /// The token of the HTTP server, if it has one.
    pub http_token: Option<HttpToken>,
}

impl Reloader {
    /// Creates a reloader from the command-line `flags`, and the complete options with which the agent
    /// starts.
    pub fn new(
        paths: &[String],
        sources: ConfigSources,
        mut flags: Options,
        mut current_options: Options,
    ) -> Reloader {
        // A key on the command line overrides all others, so a reload only needs to know that there is one.
        if !flags.encrypt_key.is_empty() {
            flags.encrypt_key = placeholder_key();
            current_options.encrypt_key = placeholder_key();
        }

        let hasher = RandomState::new();
        Reloader {
            config_paths: paths.to_vec(),
            sources: RefCell::new(sources),
            secret_hashes: current_options.secret_hashes(&hasher),
            hasher,
            flags,
            current_options: RefCell::new(current_options.without_secrets()),
            reload_requested: Notify::new(),
            seeds: watch::Sender::default(),
            http_token: None,
        }
    }

    /// The options currently in effect, without secrets.
    pub fn current_options(&self) -> Ref<'_, Options> {
        self.current_options.borrow()
    }

    /// Gives the key store a callback that rereads the configured key, so that it can tell which key the next
    /// start would use. Also reports to it the settings that look like a key but do not provide one.
    pub fn watch_configured_key(&self, store: &KeyStore) {
        for setting in &self.sources.borrow().ineffective_key_settings {
            store.warn_of_missing_key(setting);
        }
        if !self.flags.encrypt_key.is_empty() {
            return;
        }

        let paths = self.config_paths.clone();
        let flags = self.flags.clone();
        store.set_configured_key_reader(move || {
            // Reread only files and directories, because a pipe cannot be read twice.
            let is_on_disk = |path: &String| Path::new(path).is_file() || Path::new(path).is_dir();
            if !paths.iter().all(is_on_disk) {
                return None;
            }

            let (options, _) = files::read_options(&paths, &flags).ok()?;
            let text = match &options.encrypt_key_file {
                path if is_on_disk(path) => secret_files::read_key_file(path).ok()?,
                _ => options.encrypt_key,
            };
            parse_key(&text).ok()
        });
    }

    /// Requests a reload. Several waiting requests cause only one reload.
    pub fn request(&self) {
        self.reload_requested.notify_one();
    }

    /// Reloads the configuration at each request. Never returns.
    pub async fn serve(self: Rc<Self>, agent: Agent, console: Console) {
        loop {
            self.reload_requested.notified().await;
            service_manager::notify(Notification::Reloading);
            console.headline("Reloading configuration...");

            let reloaded = self.reload(&agent, &console).await;
            if let Err(problem) = &reloaded {
                console.error(&problem.to_string());
                console.error("Failed to reload configs");
                if let Some(advice) = problem.advice() {
                    console.hint(advice);
                }
            }

            if let Some(warning) = agent.0.driver.key_store().reload().await.restart_warning {
                console.warning(&format!("Warning: {warning}"));
            }
            service_manager::notify(Notification::Ready(match reloaded {
                Ok(()) => STATUS_SERVING,
                Err(_) => "Serving with the previous configuration: the reload failed",
            }));
        }
    }

    /// Reloads the configuration. All options are checked before any of them changes.
    async fn reload(&self, agent: &Agent, console: &Console) -> Result<(), Problem> {
        console.reopen_file();
        let paths = self.config_paths.clone();
        let flags = self.flags.clone();
        let read = blocking::run(move || files::read_options(&paths, &flags)).await;
        let read = read.map_err(|error| error.to_string())?;
        let log_causes = |problem: &Problem| {
            for cause in problem.causes() {
                warn!(target: "agent", "{}", hide_keys(cause));
            }
        };
        let (mut options, sources) = read.inspect_err(log_causes)?;
        for notice in &sources.notices {
            console.warning(notice);
        }
        sources.check_not_emptied_since(&self.sources.borrow())?;

        let resolved = blocking::run(move || {
            let mut found = Findings::new(CheckMode::Reload);
            let new = ReloadableSettings::resolve(&mut options, &mut found);
            (options, new, found)
        });
        let (mut options, new, found) = resolved.await.map_err(|error| error.to_string())?;
        for warning in &found.warnings {
            console.warning(warning);
        }
        found.to_result()?;

        let next_start_warnings = dry_run(options.clone(), new.clone()).await?;
        let tags = agent
            .0
            .tags
            .reload(Some(&options.tags))
            .await
            .inspect_err(log_causes)?;
        self.check_tag_size(&tags.tags, !new.checks.is_empty())?;
        for warning in &next_start_warnings {
            console.warning(warning);
        }

        let new_http_token = match &self.http_token {
            Some(token) => token.reread(&options).await,
            None => None,
        };
        let step = encryption::encryption_step_after_reload(&agent.0.driver, &mut options).await?;
        let hashes = options.secret_hashes(&self.hasher).into_iter();
        let secrets = hashes.filter_map(|hash| (!self.secret_hashes.contains(&hash)).then_some(hash.0));
        let mut options = options.without_secrets();

        let stats = agent
            .0
            .driver
            .read(|node| node.stats())
            .await
            .map_err(|e| e.to_string())?;
        let mut needs_restart = self.current_options().changes_needing_restart(&options);
        let is_alone = stats.members <= 1 + stats.failed + stats.left;
        if !is_alone && defer_new_seeds(&mut options.retry_join, &self.current_options().retry_join) {
            needs_restart.push("retry_join");
        }
        for key in needs_restart.into_iter().chain(secrets) {
            console.warning(&format!(
                "Warning: '{key}' has changed in the configuration, but takes effect only after a restart"
            ));
        }

        let mut next = self.current_options().clone();
        next.reload(options);

        console.set_level(new.log_level);
        encryption::apply_step(&agent.0.driver, step).await;
        let handlers = &agent.0.handlers;
        handlers.replace_configured(new.handlers, new.handler_order, new.handler_timeout);

        // The checks get the new tags first, because new checks run at once.
        agent.0.checks.learn_tags(&tags.tags);
        agent.0.checks.replace(new.checks);
        agent.0.checks.tell(agent);
        agent.0.templates.replace(new.templates, agent);

        let before = self.current_options.replace(next);
        self.sources.replace(sources);
        agent.set_current_options(&self.current_options());
        if before.retry_join != self.current_options().retry_join {
            self.replace_seeds(agent, &self.current_options(), is_alone);
        }

        let mut applied = before.reloadable_changes(&self.current_options());
        applied.extend((!tags.edited.is_empty()).then_some("tags_file"));
        if let (Some(token), Some(new)) = (&self.http_token, new_http_token)
            && token.replace(new)
        {
            applied.push("http_token_file");
        }
        if applied.is_empty() {
            info!(target: "agent", "Configuration reloaded: no reloadable setting has changed");
        } else {
            info!(target: "agent", "Configuration reloaded, applied: {}", applied.join(", "));
        }

        if let Err(reason) = agent.0.tags.apply(&agent.0.checks, tags).await {
            console.error(&format!("Failed to update tags: {reason}"));
            self.current_options.borrow_mut().tags = before.tags;
        }
        Ok(())
    }

    /// Fails if the tags exceed the size limit, including the space for the `unready` tag if there are health
    /// checks.
    fn check_tag_size(&self, tags: &Tags, has_checks: bool) -> Result<(), Problem> {
        let tags = readiness::without_unready(tags);
        let protocol = limits::check_protocol(self.current_options().protocol)?;
        let room = if has_checks {
            readiness::check_room_for_unready(&tags)
        } else {
            tags::write(&tags, protocol).map(drop).map_err(Problem::from)
        };
        room.map_err(|problem| problem.about("Failed to update tags"))
    }

    /// Replaces the node's seeds with those in `options`. Only a node that is alone joins them at once. It
    /// retries without a limit, because exhausting the attempts would make a reload stop the agent.
    fn replace_seeds(&self, agent: &Agent, options: &Options, is_alone: bool) {
        // Include `start_join`, because a node that is retrying a join contacts no other seeds.
        let names = [&options.retry_join[..], &options.start_join].concat();
        if names.is_empty() {
            agent.0.driver.peer_search().forget_seeds();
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

/// Removes from `wanted` the seeds that are not in `current`, and returns true if there were any. New seeds
/// wait for a restart, because they may belong to another cluster, which would merge with this one. If all
/// seeds are new, `wanted` becomes `current`, so that the node is not left without seeds.
fn defer_new_seeds(wanted: &mut Vec<String>, current: &[String]) -> bool {
    let has_new = wanted.iter().any(|seed| !current.contains(seed));
    wanted.retain(|seed| current.contains(seed));
    if has_new && wanted.is_empty() {
        wanted.extend_from_slice(current);
    }
    has_new
}

/// Checks that the agent could start with these options, and returns the warnings. This runs on another
/// thread, because it may wait for a DNS server.
async fn dry_run(options: Options, reloadable: ReloadableSettings) -> Result<Vec<String>, Problem> {
    let checked = blocking::run(move || {
        let mut found = Findings::new(CheckMode::Reload);
        dry_run::dry_run(options, reloadable, &mut found);
        found.to_result().map(|()| found.warnings)
    });
    checked.await.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_applies_removed_seeds_but_defers_added_seeds() {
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
