//! The directory of a snapshot, and its lock.
//!
//! ```text
//! PATH/lock                locked while a process has the snapshot
//! PATH/owner               that process and its node
//! PATH/gen-000001/         the store
//! PATH/essence-1           the log
//! PATH/drain               the reason for a drain of this host
//! PATH/.keyring-*          the stored keyring and its key slots
//! PATH/.host-key-KEY       the encrypted host key, without a keyring file
//! PATH/.known-hosts        the other hosts' keys, without a keyring file
//! PATH/.binding            the card of a default snapshot
//! PATH/.reserve            deleted when the disk is full
//! PATH/.former-HASH/       the state of one of the node's former names
//! PATH/unreadable-TIME/    a store that could not be read
//! ```
//!
//! Older releases write each new store next to the old one, as `gen-000002` and so on, and record the name of
//! the current store in the file `current`.
//!
//! See the [module documentation](super) for the store and the log, and [`names`] for other programs' files.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{process, thread};

use super::error::{OpenError, os_error_message};
use super::files::{
    self, POLL_INTERVAL, file_names, length_if_same, private_file_options, rename, timestamp,
};
use super::format::log;
use super::names::{self, Entry, FIRST_STORE, LOCK_FILE, OWNER_FILE, SET_ASIDE_PREFIX};
use fyrd_keys::replace::{is_temporary, retry_while_held};

/// How long to wait for the lock. After a restart, the old process may still be exiting. If the agent was
/// killed while it spawned a handler, the child process also holds the lock until it calls exec.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of unreadable stores that are kept for later inspection. Older ones are removed, so
/// that a disk that damages files cannot fill up with them.
pub const MAX_STORES_SET_ASIDE: usize = 4;

/// A snapshot's locked directory. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct SnapshotDirectory {
    pub path: PathBuf,
    /// The directory that holds the store.
    pub store: PathBuf,
    lock: Option<File>,
    /// A warning for the log if the directory could not be locked.
    pub warning: Option<String>,
}

impl SnapshotDirectory {
    /// Locks the directory, which must exist, and records this process and its node as the owner. `held` is the result of
    /// an earlier [`reserve`].
    pub fn lock(path: &Path, node: &str, held: Option<File>) -> Result<SnapshotDirectory, OpenError> {
        reject_unrelated_directory(path)?;
        make_private(path);

        let held = held.filter(|file| length_if_same(Some(file), &path.join(LOCK_FILE)).is_some());
        let (lock, reason) = match held {
            Some(file) => (Some(file), None),
            None => take_lock(path)?,
        };

        // This only helps the next process to name the owner, so an error does not matter.
        let _ = record_owner(&path.join(OWNER_FILE), node);

        let warning = reason.map(|reason| {
            format!(
                "the snapshot {} could not be locked ({}), so another agent could open it at the same time",
                path.display(),
                os_error_message(&reason)
            )
        });
        Ok(SnapshotDirectory {
            path: path.to_owned(),
            store: store_path(path),
            lock,
            warning,
        })
    }

    /// True if the path still leads to the directory that was locked.
    pub fn is_unchanged_on_disk(&self) -> bool {
        match &self.lock {
            Some(lock) => length_if_same(Some(lock), &self.path.join(LOCK_FILE)).is_some(),
            None => self.path.is_dir(),
        }
    }

    /// Removes the files that older releases and crashes have left behind. Errors are ignored, because the
    /// next start tries again.
    pub fn remove_leftovers(&self) {
        let _ = fs::remove_file(self.path.join(log::LEGACY_FILE_NAME));
        for name in file_names(&self.path) {
            let path = self.path.join(&name);
            if names::is_store(&name) && path != self.store {
                let _ = fs::remove_dir_all(path);
            } else if is_temporary(name.as_ref(), log::FILE_NAME.as_ref()) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Renames the store so that a new store can take its place. Returns the new path. Only the newest few of
    /// the renamed stores are kept.
    pub fn set_aside(&self) -> io::Result<PathBuf> {
        let to = self.path.join(format!("{SET_ASIDE_PREFIX}{}", timestamp()));
        rename(&self.store, &to)?;
        let mut aside = file_names(&self.path);
        aside.retain(|name| names::is_set_aside(name));
        aside.sort();
        for old in aside.iter().rev().skip(MAX_STORES_SET_ASIDE) {
            let _ = fs::remove_dir_all(self.path.join(old));
        }
        Ok(to)
    }
}

/// Keeps other agents from a snapshot that this process will open, without changing its state. Returns `None` if there
/// is nothing to lock, or the file system has no locks.
pub(super) fn reserve(path: &Path) -> Result<Option<File>, OpenError> {
    // Serf's file is its own lock. On Windows, that would keep this process from reading it.
    if cfg!(unix)
        && path.is_file()
        && let Ok(file) = File::open(path)
    {
        wait_for_lock(path, || file.try_lock())?;
        return Ok(Some(file));
    }
    if !path.is_dir() {
        return Ok(None);
    }

    reject_unrelated_directory(path)?;
    Ok(match take_lock(path)? {
        (lock, None) => lock,
        (_, Some(_unsupported)) => None,
    })
}

/// Opens and locks the lock file. Also returns the reason if it is not locked.
fn take_lock(path: &Path) -> Result<(Option<File>, Option<io::Error>), OpenError> {
    let lock = path.join(LOCK_FILE);
    let opened = retry_while_held(|| private_file_options().create(true).truncate(false).open(&lock));
    // On a read-only disk, the snapshot can still be read.
    match opened.or_else(|error| File::open(&lock).map_err(|_| error)) {
        Ok(file) => {
            let unsupported = wait_for_lock(path, || file.try_lock())?;
            Ok((Some(file), unsupported))
        }
        Err(error) => Ok((None, Some(error))),
    }
}

/// Makes the snapshot's own entries private, and the directory too if no other program uses it.
fn make_private(path: &Path) {
    for entry in names::own_entries(path) {
        files::make_private(&entry);
    }

    let is_foreign = |name: &String| Entry::of(path, name) == Entry::Foreign;
    if !files::is_sticky(path) && !file_names(path).iter().any(is_foreign) {
        files::close_to_others(path);
    }
}

fn record_owner(file: &Path, node: &str) -> io::Result<()> {
    // Truncating a link would empty another program's file.
    if file.is_symlink() {
        fs::remove_file(file)?;
    }
    let mut file = private_file_options().create(true).truncate(true).open(file)?;
    write!(file, "{}\n{node}\n", process::id())
}

/// True if an agent has the snapshot at this path open.
pub fn is_locked(path: &Path) -> bool {
    File::open(path.join(LOCK_FILE))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Keeps other processes from opening a snapshot while this process reads it. This writes nothing, so a
/// snapshot without a lock file is not locked.
pub(super) fn lock_to_read(path: &Path) -> Result<Option<File>, OpenError> {
    reject_unrelated_directory(path)?;
    let Ok(file) = File::open(path.join(LOCK_FILE)) else {
        return Ok(None);
    };
    wait_for_lock(path, || file.try_lock_shared())?;
    Ok(Some(file))
}

/// Waits for a file lock. Returns `Ok(Some(error))` if locking is unsupported, as on some network file
/// systems.
fn wait_for_lock(
    path: &Path,
    lock: impl Fn() -> Result<(), TryLockError>,
) -> Result<Option<io::Error>, OpenError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock() {
            Ok(()) => return Ok(None),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            Err(TryLockError::WouldBlock) => return Err(in_use_error(path)),
            Err(TryLockError::Error(error)) => return Ok(Some(error)),
        }
    }
}

fn in_use_error(path: &Path) -> OpenError {
    let owner = fs::read_to_string(path.join(OWNER_FILE)).unwrap_or_default();
    let mut lines = owner.lines();
    let pid = lines.next().and_then(|pid| pid.parse().ok());
    // If the recorded process has ended, another process holds the lock.
    let processes = Path::new("/proc");
    let is_running = |pid: &u32| !processes.join("self").exists() || processes.join(pid.to_string()).exists();
    let pid = pid.filter(is_running);
    let node = if pid.is_some() { lines.next() } else { None };
    OpenError::InUse {
        path: path.to_owned(),
        pid,
        node: node.map(str::to_owned),
    }
}

/// The path of the store in a snapshot, even if the store does not exist yet.
pub(super) fn store_path(path: &Path) -> PathBuf {
    let mut stores = file_names(path);
    stores.retain(|name| names::is_store(name));
    stores.sort();
    let current = names::current_store(path).filter(|current| stores.contains(current));
    let name = current
        .as_ref()
        .or(stores.last())
        .map_or(FIRST_STORE, String::as_str);
    path.join(name)
}

/// Fails if the directory seems to belong to another program, before anything is written into it. Hidden
/// files are allowed, and so is any file next to an existing log or store, because file systems
/// (`lost+found`, `.nfs...`) and operators leave some.
pub(super) fn reject_unrelated_directory(path: &Path) -> Result<(), OpenError> {
    fs::read_dir(path).map_err(OpenError::io("open", path))?;
    let names = file_names(path);
    let is_state = |name: &String| Entry::of(path, name) == Entry::State;
    let is_unrelated = |name: &&String| Entry::of(path, name) == Entry::Foreign && !name.starts_with('.');

    match names.iter().find(is_unrelated) {
        Some(found) if !names.iter().any(is_state) => Err(OpenError::Foreign {
            path: path.to_owned(),
            found: found.clone(),
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_unknown_files_is_refused_unless_it_has_a_snapshot() {
        for (names, is_foreign) in [
            (["notes", LOCK_FILE], true),
            (["notes", log::FILE_NAME], false),
            (["notes", "gen-000001"], false),
            (["lost+found", LOCK_FILE], false),
            (["unreadable-20261221T085711Z", ".keyring-1"], false),
            ([".nfs0001", LOCK_FILE], false),
            (["gen-go", "gen-py"], true),
            (["releases", "current"], true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            for name in names {
                fs::write(directory.path().join(name), "").unwrap();
            }
            assert_eq!(
                reject_unrelated_directory(directory.path()).is_err(),
                is_foreign,
                "{names:?}"
            );
        }
    }
}
