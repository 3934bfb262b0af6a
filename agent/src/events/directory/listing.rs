//! Lists the files of a handler directory and of its direct subdirectories, with one `stat` for each.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use super::{Cause, is_executable, is_hidden_or_backup};

/// The files of a directory, without hidden files and the copies that editors and packages leave behind.
#[derive(Default)]
pub(super) struct Listing {
    /// The executables, and the files that may be one but cannot be examined. Sorted.
    pub executables: Vec<PathBuf>,
    /// All other files, such as logs and documentation. Sorted.
    pub others: Vec<PathBuf>,
    /// The subdirectories that cannot be read.
    pub unreadable: Vec<(PathBuf, io::Error)>,
}

impl Listing {
    pub(super) fn read(directory: &Path) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for subdirectory in listing.add_files(directory)? {
            if let Err(error) = listing.add_files(&subdirectory) {
                listing.unreadable.push((subdirectory, error));
            }
        }
        listing.executables.sort();
        // Comparing whole paths as strings is several times faster, and there can be many of these.
        listing
            .others
            .sort_unstable_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
        Ok(listing)
    }

    /// Adds the files of one directory, and returns its subdirectories.
    fn add_files(&mut self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let mut subdirectories = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if is_hidden_or_backup(&entry.file_name().to_string_lossy()) {
                continue;
            }
            let path = entry.path();
            match target_metadata(&entry) {
                Ok(metadata) if metadata.is_dir() => subdirectories.push(path),
                Ok(metadata) if is_executable(&path, &metadata) => self.executables.push(path),
                Err(error) if Cause::of(&error) != Cause::Invalid => self.executables.push(path),
                _ => self.others.push(path),
            }
        }
        Ok(subdirectories)
    }
}

/// The metadata of an entry, or of its target if it is a symbolic link.
fn target_metadata(entry: &fs::DirEntry) -> io::Result<Metadata> {
    if entry.file_type()?.is_symlink() {
        fs::metadata(entry.path())
    } else {
        entry.metadata()
    }
}
