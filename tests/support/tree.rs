//! Records files, to show later that none of them has changed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file, or a directory with all that it contains.
#[derive(Debug)]
pub struct Tree {
    root: PathBuf,
    entries: BTreeMap<PathBuf, Entry>,
}

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    /// The type and the permissions.
    mode: u32,
    uid: u32,
    gid: u32,
    /// Empty unless this is a regular file.
    content: Vec<u8>,
}

impl Tree {
    pub fn read(root: &Path) -> Tree {
        let mut entries = BTreeMap::new();
        let mut unread = vec![root.to_owned()];
        while let Some(path) = unread.pop() {
            let metadata = fs::symlink_metadata(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
            let mut content = Vec::new();
            if metadata.is_dir() {
                unread.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            } else if metadata.is_file() {
                content = fs::read(&path).unwrap();
            }

            let entry = Entry {
                mode: metadata.mode(),
                uid: metadata.uid(),
                gid: metadata.gid(),
                content,
            };
            entries.insert(path, entry);
        }
        Tree {
            root: root.to_owned(),
            entries,
        }
    }

    /// Fails if an entry was added or removed, or has another content, mode or owner.
    #[track_caller]
    pub fn assert_unchanged(&self) {
        let now = Tree::read(&self.root).entries;
        let mut paths = self.entries.keys().chain(now.keys());
        let changed = paths.find(|path| self.entries.get(*path) != now.get(*path));
        assert_eq!(changed, None, "a file has changed");
    }
}

/// The permissions of a file, with its sticky bit.
pub fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}
