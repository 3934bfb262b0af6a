//! Decides where the agent keeps its snapshot (docs/snapshot.md#the-default-snapshot).
//!
//! An agent with a key and no snapshot setting has a *default snapshot* in its user's state directory. [`Plan::make`]
//! only reads, so `validate` runs it too. [`Plan::apply`] creates, renames or moves the directory.

use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;
use fyrd_keys::Keyring;
use tracing::{info, warn};

use super::Setup;
use crate::daemon::config::options::Options;
use crate::go;
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::{self, Binding, DefaultSnapshots, OpenError, Rejoin, SeedsHash, SnapshotConfig};

/// The snapshot that an agent would use.
#[derive(Debug)]
pub(crate) enum Plan {
    /// The options name a path, or ask for no snapshot. `default` is the agent's default snapshot, if it has had one.
    Configured {
        path: Option<PathBuf>,
        default: Option<PathBuf>,
        /// Set if `default` still has the agent's former name.
        to_rename: Option<DefaultSnapshots>,
    },
    /// The agent continues from this default snapshot.
    Existing(PathBuf),
    /// The agent needs a directory of its own: `renamed`, which it has used under another name, or else a new one.
    New {
        snapshots: DefaultSnapshots,
        renamed: Option<PathBuf>,
    },
    /// The agent has no place for a default snapshot, for this reason.
    Unavailable(Problem),
}

/// The result of [`Plan::apply`].
#[derive(Debug, Default)]
pub(crate) struct Placement {
    pub path: Option<PathBuf>,
    /// The default snapshot that this run does not use.
    bypassed: Option<PathBuf>,
    /// Why the agent has no default snapshot, although it should.
    unavailable: Option<Problem>,
}

impl Plan {
    /// Finds the agent's snapshot. Fails if the start would lose its state, or its encryption.
    pub fn make(setup: &Setup) -> Result<Plan, Problem> {
        let node = &setup.node().name;
        let snapshots = state_directory().map(|state| DefaultSnapshots::new(&state, node, binding(setup)));
        let keys = setup.driver.endpoint.keyring.as_ref();

        if let (Some(path), Ok(snapshots)) = (&setup.snapshot, &snapshots)
            && snapshot::is_vacant(path)
            && let Some(link) = snapshots.find_link_to(path)
        {
            return Err(broken_link_error(&link));
        }

        let plan = if setup.options.has_snapshot_setting() {
            Plan::configured(setup.snapshot.clone(), snapshots.ok().zip(keys))?
        } else if let Some(keys) = keys {
            snapshots.map_or_else(
                |reason| Ok(Plan::Unavailable(reason)),
                |all| Plan::by_default(all, keys),
            )?
        } else if let Ok(snapshots) = snapshots
            && let Some(found) = snapshots.find_any().or_else(|| snapshots.find_broken_link())
        {
            return Err(lost_key_error(&found));
        } else {
            Plan::Configured {
                path: None,
                default: None,
                to_rename: None,
            }
        };

        if setup.options.is_named_after_host
            && address::is_localhost_name(node)
            && let Some(path) = plan.current_path()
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
        Ok(plan)
    }

    fn configured(
        path: Option<PathBuf>,
        defaults: Option<(DefaultSnapshots, &Keyring)>,
    ) -> Result<Plan, Problem> {
        let mut to_rename = None;
        let default = match defaults {
            None => None,
            Some((snapshots, keys)) if path.as_deref().is_some_and(snapshot::is_vacant) => {
                match find_own(&snapshots, keys)? {
                    None => {
                        // An agent that still runs has not been renamed.
                        let renamed =
                            find_renamed(&snapshots, keys)?.filter(|path| !snapshot::is_locked(path));
                        to_rename = Some(snapshots);
                        renamed
                    }
                    own => own,
                }
            }
            Some((snapshots, keys)) => snapshots.find(keys).ok().flatten(),
        };
        Ok(Plan::Configured {
            path,
            default,
            to_rename,
        })
    }

    fn by_default(snapshots: DefaultSnapshots, keys: &Keyring) -> Result<Plan, Problem> {
        if let Some(path) = find_own(&snapshots, keys)? {
            return Ok(Plan::Existing(path));
        }

        let renamed = find_renamed(&snapshots, keys)?;
        if let (None, Some(path)) = (&renamed, snapshots.find_any()) {
            warn!(
                target: "agent",
                "This key does not open the snapshot {}, so the agent starts as a new member, and skips the events \
                 that it has missed",
                path.display()
            );
        }
        Ok(Plan::New { snapshots, renamed })
    }

    /// Where the snapshot is before [`Plan::apply`].
    pub fn current_path(&self) -> Option<&Path> {
        match self {
            Plan::Configured {
                path: Some(path),
                default: Some(default),
                ..
            } if snapshot::is_vacant(path) => Some(default),
            Plan::Configured { path, .. } | Plan::New { renamed: path, .. } => path.as_deref(),
            Plan::Existing(path) => Some(path),
            Plan::Unavailable(_) => None,
        }
    }

    /// Puts the snapshot's directory in its place. Call this once the previous agent has exited.
    pub fn apply(self, setup: &Setup) -> Result<Placement, OpenError> {
        let mut placement = Placement::default();
        match (self, &setup.driver.endpoint.keyring) {
            (
                Plan::Configured {
                    path,
                    mut default,
                    to_rename,
                },
                keys,
            ) => {
                // The link that the move leaves must have the name under which the agent looks for it.
                if let (Some(from), Some(snapshots), Some(keys)) = (&default, to_rename, keys) {
                    default = Some(snapshots.rename(from, keys)?);
                }
                if let (Some(from), Some(to)) = (&default, &path)
                    && snapshot::is_vacant(to)
                {
                    snapshot::relocate(from, to)?;
                    info!(target: "agent", "Moved the snapshot from {} to {}", from.display(), to.display());
                }
                if let Some(path) = &path {
                    binding(setup).update(path);
                }
                placement.path = path;
                placement.bypassed = default;
            }
            (Plan::Existing(path), _) => placement.path = Some(path),
            (Plan::New { snapshots, renamed }, Some(keys)) => {
                let renamed = renamed.map(|from| snapshots.rename(&from, keys));
                match renamed {
                    Some(Ok(path)) => placement.path = Some(path),
                    // An agent that still runs has not been renamed.
                    None | Some(Err(OpenError::InUse { .. })) => match snapshots.create(keys) {
                        Ok(path) => placement.path = Some(path),
                        Err(error) => placement.unavailable = Some(error.to_string().into()),
                    },
                    Some(Err(error)) => return Err(error),
                }
            }
            (Plan::New { .. }, None) => {}
            (Plan::Unavailable(reason), _) => placement.unavailable = Some(reason),
        }
        Ok(placement)
    }
}

impl Placement {
    /// Warns if the agent has no default snapshot, or marks the one that it does not use as out of date. Call this once the
    /// agent is sure to run. Returns the error for new keys, if the agent could not keep them.
    pub fn confirm(self, options: &Options) -> Option<String> {
        let canonical = |path: &PathBuf| path.canonicalize().ok();
        if let Some(default) = &self.bypassed
            && canonical(default) != self.path.as_ref().and_then(canonical)
            && let Err(error) = snapshot::mark_bypassed(default)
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

const UNAVAILABLE_ADVICE: &str =
    "Start it with -snapshot=DIR, or with -snapshot= to keep new keys in memory only";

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
        binding: options.snapshot_path.is_empty().then(|| binding(setup)),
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

/// The configured bind address, without the address that `-iface` finds at each start.
fn binding(setup: &Setup) -> Binding {
    Binding {
        address: address::parse_bind(&setup.options.bind).unwrap_or(setup.bind),
        label: setup.options.label.clone(),
    }
}

/// The agent's default snapshot for these keys. Fails if they have created one and have been retired since, or if it
/// has been moved to a path that is missing.
fn find_own(snapshots: &DefaultSnapshots, keys: &Keyring) -> Result<Option<PathBuf>, Problem> {
    let found = snapshots.find(keys).map_err(|error| error.to_string())?;
    if found.is_none()
        && let Some(path) = snapshots.find_created_with(keys)
    {
        return Err(format!(
            "the configured key has been replaced, and no longer opens the snapshot {}; configure the cluster's current \
             key. Only if the cluster uses the old key again, delete that directory",
            path.display()
        )
        .into());
    }
    if found.is_none()
        && let Some(link) = snapshots.find_broken_link()
    {
        return Err(broken_link_error(&link));
    }
    Ok(found)
}

fn find_renamed(snapshots: &DefaultSnapshots, keys: &Keyring) -> Result<Option<PathBuf>, Problem> {
    let found = snapshots.find_under_other_name(keys);
    found.map_err(|error| error.to_string().into())
}

fn broken_link_error(link: &Path) -> Problem {
    format!(
        "the snapshot was moved, but the link {} leads to none; mount its volume, or delete the link to start as a \
         new member",
        link.display()
    )
    .into()
}

fn lost_key_error(snapshot: &Path) -> Problem {
    format!(
        "this agent has no key, but it has run with one before, as its snapshot {} shows; configure the key, or start \
         with -snapshot= to run without encryption",
        snapshot.display()
    )
    .into()
}

/// The directory for the state of this user's programs, or the reason why the agent has none.
fn state_directory() -> Result<PathBuf, Problem> {
    let of_service = std::env::var_os("STATE_DIRECTORY").and_then(|all| std::env::split_paths(&all).next());
    let state = match of_service.filter(|path| !path.as_os_str().is_empty()) {
        Some(path) => path,
        None => {
            let base = etcetera::choose_base_strategy().map_err(|_| "this user has no home directory")?;
            // Windows has no state directory. Its cache directory is %LOCALAPPDATA%, which does not roam to other hosts.
            base.state_dir().unwrap_or_else(|| base.cache_dir())
        }
    };

    let state = std::path::absolute(&state).unwrap_or(state);
    let existing = snapshot::nearest_existing(&state);
    if belongs_to_other_user(existing) {
        return Err(format!("{} belongs to another user", existing.display()).into());
    }
    Ok(state)
}

/// True if an ordinary user other than the agent's owns the path, as after `sudo -E`. That user could replace the snapshot,
/// and would find files of root in their home.
#[cfg(unix)]
fn belongs_to_other_user(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    const FIRST_ORDINARY_UID: u32 = if cfg!(target_os = "macos") { 501 } else { 1000 };
    // In a user namespace, this is the owner of all files whose user is not mapped.
    const NOBODY: u32 = 65534;
    let is_other = |uid| uid >= FIRST_ORDINARY_UID && uid != NOBODY && uid != nix::unistd::geteuid().as_raw();
    path.metadata().is_ok_and(|metadata| is_other(metadata.uid()))
}

#[cfg(not(unix))]
fn belongs_to_other_user(_: &Path) -> bool {
    false
}
