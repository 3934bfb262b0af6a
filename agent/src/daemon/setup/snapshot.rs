//! Decides where the agent keeps its snapshot (docs/snapshot.md#the-default-snapshot).
//!
//! An agent with a key and no snapshot setting has a *default snapshot* in its user's state directory.
//! [`SnapshotPlan::make`] only reads, so `validate` runs it too. [`SnapshotPlan::apply`] creates or moves the directory.

use std::path::{Path, PathBuf};

use tracing::{info, warn};

use super::Setup;
use super::state_directories::StateDirectories;
use crate::daemon::config::options::Options;
use crate::go;
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::placement::{
    self, AgentIdentity, Candidate, ConfiguredKeys, KeyHistory, Note, Setting, Start,
};
use fyrd_runtime::snapshot::{self, OpenError, Rejoin, SeedsHash, SnapshotConfig};

const UNAVAILABLE_ADVICE: &str =
    "Start it with -snapshot=DIR, or with -snapshot= to keep new keys in memory only";

/// Whether the agent that this one replaces may still hold its snapshot's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Predecessor {
    MayRun,
    Gone,
}

/// The snapshot and the keys that an agent would use.
#[derive(Debug)]
pub(crate) struct SnapshotPlan {
    start: Start,
    /// The path in the options, as it was given.
    configured: Option<PathBuf>,
    /// Where a new default snapshot goes.
    state_directory: Option<PathBuf>,
    /// The agent's default snapshot.
    own: Option<Candidate>,
    /// A snapshot that becomes `own` if its members confirm the key.
    unconfirmed: Option<Candidate>,
    history: KeyHistory,
}

/// The result of [`SnapshotPlan::apply`].
#[derive(Debug)]
pub(crate) struct Placement {
    agent: AgentIdentity,
    /// The default snapshot that this run does not use, and what its card will say.
    bypassed: Option<(PathBuf, Note)>,
    /// Why the agent has no default snapshot, although it should.
    unavailable: Option<Problem>,
}

impl SnapshotPlan {
    /// Finds the agent's snapshot. Fails if the start would lose its state, its key or its encryption.
    pub fn make(setup: &Setup, predecessor: Predecessor) -> Result<SnapshotPlan, Problem> {
        let start = describe_start(setup, predecessor);
        let directories = StateDirectories::find();
        let found = placement::scan(&start, directories.own.as_deref(), &directories.others);
        let choice = placement::choose(&start, &found).map_err(|refusal| refusal.to_string())?;

        let inherited = choice
            .keys_from
            .and_then(|source| Some((source.path.clone(), source.keyring.clone()?)));
        let abandoned = found.iter().filter(|other| other.is_opened_by_configured_key());
        let plan = SnapshotPlan {
            configured: configured_path(&setup.options),
            state_directory: directories.own,
            own: choice.own.cloned(),
            unconfirmed: choice.unconfirmed.cloned(),
            history: KeyHistory {
                agent: None,
                inherited,
                abandoned: abandoned.map(|other| other.path.clone()).collect(),
            },
            start,
        };
        plan.check_hostname(setup)?;
        Ok(plan)
    }

    fn check_hostname(&self, setup: &Setup) -> Result<(), Problem> {
        let node = &setup.node().name;
        if setup.options.is_named_after_host
            && address::is_localhost_name(node)
            && let Some(path) = self.current_path()
            && let Some(last) = snapshot::node_name(path)
            && !address::is_localhost_name(&last)
        {
            return Err(format!(
                "the hostname is '{node}', but the snapshot {} belongs to node '{last}'; start the agent again once \
                 the hostname is set, or name the node with -node (node_name)",
                path.display()
            )
            .into());
        }
        Ok(())
    }

    /// Where the snapshot is before [`SnapshotPlan::apply`].
    pub fn current_path(&self) -> Option<&Path> {
        let own = self.own.as_ref().map(|own| own.path.as_path());
        match self.start.setting {
            Setting::Default => own,
            Setting::Off => None,
            Setting::Vacant(_) => own.or(self.configured.as_deref()),
            Setting::Occupied(_) => self.configured.as_deref(),
        }
    }

    /// Completes a move of the agent's snapshot that was interrupted. Returns true if there was one, and the plan is
    /// therefore out of date.
    pub fn finish_interrupted_move(&self) -> Result<bool, OpenError> {
        let own = self.own.as_ref().or(self.unconfirmed.as_ref());
        let Some((from, to)) = own.and_then(|own| own.unfinished_move.as_ref()) else {
            return Ok(false);
        };
        placement::finish_move(from, to)?;
        Ok(true)
    }

    /// Asks the members of a snapshot that has never had the agent's key whether they use that key.
    pub async fn confirm_key(&mut self, setup: &Setup) {
        let Some(candidate) = self.unconfirmed.take() else {
            return;
        };
        if setup.driver.is_key_confirmed_by(&candidate.path).await {
            let path = candidate.path.display();
            info!(target: "agent", "The members in the snapshot {path} use the configured key, so the agent continues from it");
            self.own = Some(candidate);
        } else {
            warn!(
                target: "agent",
                "The snapshot {0} has never had this key, and none of its members has confirmed it. The agent starts as a \
                 new member, and skips the events that it has missed. To continue from that snapshot instead, set \
                 -snapshot={0}",
                candidate.path.display()
            );
        }
    }

    /// Puts the snapshot's directory in its place, and completes `setup`. Call this once the previous agent has exited.
    pub fn apply(mut self, setup: &mut Setup) -> Result<Placement, OpenError> {
        let mut placement = Placement {
            agent: self.start.agent.clone(),
            bypassed: None,
            unavailable: None,
        };

        let own = self.own.as_ref();
        setup.snapshot = match (&self.start.setting, own) {
            (Setting::Default, Some(own)) => Some(own.path.clone()),
            (Setting::Default, None) => self.create(setup).unwrap_or_else(|reason| {
                placement.unavailable = Some(reason);
                None
            }),
            (Setting::Vacant(to), Some(own)) => {
                placement::relocate(own, &self.start, to)?;
                info!(target: "agent", "Moved the snapshot from {} to {}", own.path.display(), to.display());
                self.configured.clone()
            }
            _ => self.configured.clone(),
        };

        if let Some(own) = own.filter(|own| !snapshot::is_vacant(&own.path)) {
            let note = match &self.start.setting {
                Setting::Default => None,
                Setting::Off => Some(Note::None),
                Setting::Vacant(path) | Setting::Occupied(path) => {
                    (*path != snapshot::resolved(&own.path)).then(|| Note::Path(path.clone()))
                }
            };
            placement.bypassed = note.map(|note| (own.path.clone(), note));
        }

        if let Some(path) = &setup.snapshot {
            let is_default = self.start.setting == Setting::Default;
            let has_card = is_default || own.is_some() || placement::has_card(path);
            self.history.agent = has_card.then_some(self.start.agent);
            let path = snapshot::resolved(path);
            self.history
                .abandoned
                .retain(|other| snapshot::resolved(other) != path);
        }
        setup.driver.key_history = self.history;
        Ok(placement)
    }

    /// Creates a default snapshot if the agent has a key, or returns the reason why it cannot.
    fn create(&self, setup: &Setup) -> Result<Option<PathBuf>, Problem> {
        let Some(ring) = &setup.driver.endpoint.keyring else {
            return Ok(None);
        };
        let state = self
            .state_directory
            .as_ref()
            .ok_or("this user has no home directory")?;
        let created = placement::create(state, &self.start.agent, ring.primary().fingerprint());
        created.map(Some).map_err(|error| error.to_string().into())
    }
}

impl Placement {
    /// Warns if the agent has no default snapshot, or notes on the one that it does not use where it runs. Call this once
    /// the agent is sure to run. Returns the error for new keys, if the agent could not keep them.
    pub fn confirm(self, options: &Options) -> Option<String> {
        if let Some((default, note)) = self.bypassed
            && let Err(error) = placement::leave_note(&default, &self.agent, note)
        {
            warn!(
                target: "agent",
                "Failed to mark the unused snapshot {} as out of date: {}. A later start from it can repeat events",
                default.display(),
                go::os_error(&error)
            );
        }

        let reason = self.unavailable?;
        let loss = if options.keyring_file.is_empty() {
            "forgets its members at a restart, and refuses new keys"
        } else {
            "forgets its members at a restart"
        };
        warn!(target: "agent", "This agent has no snapshot ({reason}), so it {loss}. {UNAVAILABLE_ADVICE}");
        Some(format!(
            "this agent has no snapshot in which to keep a new key. {UNAVAILABLE_ADVICE}"
        ))
    }
}

/// The settings with which the agent opens the snapshot at this path.
pub(crate) fn config(setup: &Setup, path: &Path) -> SnapshotConfig {
    let options = &setup.options;
    let rejoin = if options.rejoin_after_leave {
        Rejoin::Always
    } else if options.turned_off.contains("rejoin_after_leave") {
        Rejoin::Never
    } else {
        Rejoin::AfterStop(seeds_hash(options))
    };
    SnapshotConfig {
        rejoin,
        is_default: options.snapshot_path.is_empty(),
        ..SnapshotConfig::new(path, &setup.node().name)
    }
}

/// The hash of all settings through which the agent finds a cluster.
pub(crate) fn seeds_hash(options: &Options) -> SeedsHash {
    let discovery = (!options.discover.is_empty()).then(|| format!("discover={}", options.discover));
    let seeds = options
        .start_join
        .iter()
        .chain(&options.retry_join)
        .chain(&discovery);
    SeedsHash::of(seeds.map(String::as_str))
}

fn configured_path(options: &Options) -> Option<PathBuf> {
    (!options.snapshot_path.is_empty()).then(|| PathBuf::from(&options.snapshot_path))
}

fn describe_start(setup: &Setup, predecessor: Predecessor) -> Start {
    let options = &setup.options;
    let setting = match configured_path(options) {
        Some(path) if snapshot::is_vacant(&path) => Setting::Vacant(snapshot::resolved(&path)),
        Some(path) => Setting::Occupied(snapshot::resolved(&path)),
        None if options.has_snapshot_setting() => Setting::Off,
        None => Setting::Default,
    };
    let keys = match &setup.driver.endpoint.keyring {
        None => ConfiguredKeys::None,
        Some(ring) if setup.driver.keyring_file.is_some() => ConfiguredKeys::File(ring.clone()),
        Some(ring) => ConfiguredKeys::Key(ring.primary().clone()),
    };

    // The address that `-iface` finds can differ at each start.
    let address = address::parse_bind(&options.bind).unwrap_or(setup.bind);
    Start {
        agent: AgentIdentity::new(&setup.node().name, address, &options.label),
        keys,
        setting,
        ignores_locks: predecessor == Predecessor::MayRun,
    }
}
