//! Keeps a snapshot usable for the user who owns it when root runs the agent manually.
//!
//! A service that runs as that user must still be able to open the snapshot afterwards. So the thread that
//! opens the snapshot sets its filesystem UID and GID to those of the directory's owner. Threads that it
//! starts inherit them, including those of sled.

use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use super::{directory, names};
use fyrd_keys::replace;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

/// Gives this thread the permissions of the owner of `path`, or of its parent if `path` does not exist. This does
/// nothing unless the process is root and the owner is another user.
pub(super) fn act_as_owner_of(path: &Path) {
    if !Uid::effective().is_root() {
        return;
    }

    let parent = replace::parent(path);
    let Ok(metadata) = fs::metadata(path).or_else(|_| fs::metadata(parent)) else {
        return;
    };
    let uid = metadata.uid();
    let gid = metadata.gid();
    if uid == 0 {
        return;
    }

    if directory::reject_unrelated_directory(path).is_ok() {
        for entry in names::own_entries(path) {
            chown_from_root(&entry, uid, gid);
        }
    }

    setfsgid(Gid::from_raw(gid));
    setfsuid(Uid::from_raw(uid));
    if fs::read_dir(path).or_else(|_| fs::read_dir(parent)).is_err() {
        // The owner has no access to the path, so the files stay root's.
        setfsuid(Uid::from_raw(0));
        setfsgid(Gid::from_raw(0));
    }
}

/// Recursively changes the owner of root's files under `path`. A file with a second hard link is skipped,
/// because it may belong elsewhere.
fn chown_from_root(path: &Path, uid: u32, gid: u32) {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return;
    };
    if metadata.uid() == 0 && (metadata.is_dir() || metadata.nlink() == 1) {
        let _ = lchown(path, Some(uid), Some(gid));
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            chown_from_root(&entry.path(), uid, gid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: u32 = 4711;

    /// This can fail only as root.
    #[test]
    fn no_file_of_a_refused_directory_changes_its_owner() {
        let directory = tempfile::tempdir().unwrap();
        let lock = directory.path().join(names::LOCK_FILE);
        fs::write(&lock, "").unwrap();
        fs::write(directory.path().join("notes"), "").unwrap();
        let author = fs::metadata(&lock).unwrap().uid();
        let _ = lchown(directory.path(), Some(SERVICE), Some(SERVICE));

        std::thread::scope(|scope| {
            scope.spawn(|| act_as_owner_of(directory.path()));
        });
        assert_eq!(fs::metadata(&lock).unwrap().uid(), author);
    }

    /// Only root can change an owner. For other users, this checks that the errors are ignored.
    #[test]
    fn chown_skips_hard_linked_files_and_files_of_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let owner = |name| fs::metadata(path(name)).unwrap().uid();
        fs::create_dir(path("store")).unwrap();
        for name in ["store/db", "linked", "foreign"] {
            fs::write(path(name), "").unwrap();
        }
        fs::hard_link(path("linked"), path("link")).unwrap();
        let may_chown = lchown(path("foreign"), Some(SERVICE + 1), None).is_ok();
        let expected = if may_chown {
            [SERVICE, SERVICE, 0, SERVICE + 1]
        } else {
            [owner("store"); 4]
        };

        chown_from_root(directory.path(), SERVICE, SERVICE);
        assert_eq!(["store", "store/db", "linked", "foreign"].map(owner), expected);
    }
}
