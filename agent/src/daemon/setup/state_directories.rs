//! The directories in which an agent creates its default snapshot, and those in which it looks for one
//! (docs/internals/storage.md#default-snapshots).

use std::env;
use std::path::PathBuf;

/// State directories. Each may have default snapshots in its subdirectory `fyrd`.
#[derive(Debug)]
pub(super) struct StateDirectories {
    /// Where a new snapshot goes; `None` if the user has no home.
    pub own: Option<PathBuf>,
    /// Where the same command may have put one when it was started in another way.
    pub others: Vec<PathBuf>,
}

impl StateDirectories {
    pub fn find() -> StateDirectories {
        let of_service = env::var_os("STATE_DIRECTORY").unwrap_or_default();
        let of_service = env::split_paths(&of_service).filter(|path| !path.as_os_str().is_empty());
        let mut others: Vec<PathBuf> = of_service.collect();

        let of_user = StateDirectories::of_user();
        let own = others.first().cloned().or(of_user.own.clone());
        others.extend(of_user.own.into_iter().chain(of_user.others));
        let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
        StateDirectories {
            own: own.map(absolute),
            others: others.into_iter().map(absolute).collect(),
        }
    }

    /// Windows has no state directory. Its cache directory is %LOCALAPPDATA%, which does not roam to other hosts.
    #[cfg(not(unix))]
    fn of_user() -> StateDirectories {
        use etcetera::BaseStrategy;

        StateDirectories {
            own: etcetera::choose_base_strategy().ok().map(|base| base.cache_dir()),
            others: Vec::new(),
        }
    }

    #[cfg(unix)]
    fn of_user() -> StateDirectories {
        use nix::unistd::{User, geteuid};

        let inherited_home = env::home_dir();
        let mut xdg = env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|path| path.is_absolute());
        let mut others = Vec::from_iter(xdg.clone());
        others.extend(inherited_home.as_deref().map(unix::state_in));

        let mut home = inherited_home.clone();
        if let Some(inherited) = inherited_home.filter(|home| !unix::is_usable(&unix::state_in(home))) {
            xdg.take_if(|path| path.starts_with(&inherited) && !unix::is_usable(path));
            home = User::from_uid(geteuid())
                .ok()
                .flatten()
                .map(|account| account.dir)
                .or(home);
        }
        let home_state = home.as_deref().map(unix::state_in);

        let sudo_user = env::var("SUDO_USER")
            .ok()
            .and_then(|name| User::from_name(&name).ok().flatten());
        others.extend(home_state.clone());
        others.extend(sudo_user.map(|user| unix::state_in(&user.dir)));
        others.extend(unix::of_services(&others));
        StateDirectories {
            own: xdg.or(home_state),
            others,
        }
    }
}

#[cfg(unix)]
mod unix {
    use std::os::unix::fs::MetadataExt;
    use std::path::{Path, PathBuf};

    use fyrd_runtime::snapshot::nearest_existing;
    use nix::errno::Errno;
    use nix::unistd::{AccessFlags, access, geteuid};

    const FIRST_ORDINARY_UID: u32 = if cfg!(target_os = "macos") { 501 } else { 1000 };

    /// In a user namespace, this is the owner of all files whose user is not mapped.
    const NOBODY: u32 = 65534;

    /// The parents of `StateDirectory=` for system units, without and with `DynamicUser=`.
    const SYSTEM_STATE: [&str; 2] = ["/var/lib", "/var/lib/private"];

    pub fn state_in(home: &Path) -> PathBuf {
        home.join(".local/state")
    }

    /// False for a state directory that was inherited from another user: by root with `sudo -E`, or from root, as under supervisord.
    /// An ordinary user could replace root's snapshot, and would find files of root in their home.
    pub fn is_usable(state: &Path) -> bool {
        let existing = nearest_existing(state);
        if !geteuid().is_root() {
            return access(existing, AccessFlags::W_OK) != Err(Errno::EACCES);
        }
        let is_ordinary = |uid| uid >= FIRST_ORDINARY_UID && uid != NOBODY;
        !existing
            .metadata()
            .is_ok_and(|directory| is_ordinary(directory.uid()))
    }

    /// The state directories of systemd's units. Those of a user's units are in that user's state directory.
    pub fn of_services(user_states: &[PathBuf]) -> Vec<PathBuf> {
        if !cfg!(target_os = "linux") {
            return Vec::new();
        }
        let parents = user_states
            .iter()
            .map(PathBuf::as_path)
            .chain(SYSTEM_STATE.map(Path::new));
        let entries = parents
            .filter_map(|parent| parent.read_dir().ok())
            .flatten()
            .flatten();
        entries.map(|entry| entry.path()).collect()
    }
}
