//! Finds a key file on Unix without following another user's symbolic links, and preserves who can read it.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{self, Component, Path, PathBuf};

#[cfg(target_os = "linux")]
use fyrd_keys::replace::acl;
use fyrd_keys::replace::parent;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::geteuid;

use super::KeyFileError;
use crate::accounts::{self, ROOT_ID};

/// The directory entry of a key file, which need not exist.
pub(super) struct Location {
    /// On Linux, this path leads through the open directory, so that a link that appears later cannot redirect it.
    pub path: PathBuf,
    directory: File,
}

impl Location {
    pub fn resolve(path: &Path) -> Result<Location, KeyFileError> {
        let resolved = follow_trusted_links(&path::absolute(path)?, LINKS_MAX)?;
        let name = resolved.file_name().ok_or(KeyFileError::NotRegular)?;
        let directory = open_with(parent(&resolved), OFlag::O_DIRECTORY)?;

        let descriptor = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let path = match fs::read_link(&descriptor) {
            Ok(opened) if opened == parent(&resolved) => descriptor.join(name),
            Ok(_) => return Err(KeyFileError::UntrustedLink(parent(&resolved).to_owned())),
            Err(_) => resolved,
        };
        Ok(Location { path, directory })
    }

    /// Opens the file for reading. It may have become a link or a FIFO since it was checked.
    pub fn open(&self) -> io::Result<File> {
        open_with(&self.path, OFlag::O_NONBLOCK)
    }

    pub fn has_trusted_owner(&self, file: &Metadata) -> io::Result<bool> {
        Ok(file.uid() == geteuid().as_raw() || file.uid() == self.directory.metadata()?.uid())
    }

    /// Ensures that the same users can read `new` as the old file, once it has the old mode.
    #[cfg(target_os = "linux")]
    pub fn keep_readers(&self, old: &Metadata, new: &File) -> Result<(), KeyFileError> {
        let acl = acl::read(&self.path).map_err(KeyFileError::AclNotKept)?;
        check_ownership(old, &new.metadata()?, acl.is_some())?;
        acl::write(new, acl.as_deref()).map_err(KeyFileError::AclNotKept)
    }

    /// Other systems do not expose ACLs as extended attributes, so only the owner and group are checked.
    #[cfg(not(target_os = "linux"))]
    pub fn keep_readers(&self, old: &Metadata, new: &File) -> Result<(), KeyFileError> {
        check_ownership(old, &new.metadata()?, false)
    }
}

/// Fails if the caller could not give the new file the old owner or group, and that changes who can read it.
fn check_ownership(old: &Metadata, new: &Metadata, has_acl: bool) -> Result<(), KeyFileError> {
    // With an ACL, the mode's group bits are only an upper bound of the group's permissions.
    let group = (old.mode() >> 3) & 0o7;
    let others = old.mode() & 0o7;

    // Root can read the file without owning it.
    if new.uid() != old.uid() && old.uid() != ROOT_ID {
        if others & READ != 0 {
            return Err(KeyFileError::WorldReadable);
        }
        let owner_reads_through_group =
            !has_acl && group & READ != 0 && accounts::is_in_group(old.uid(), old.gid());
        if !owner_reads_through_group {
            return Err(KeyFileError::OwnerNotKept);
        }
    }

    let group_matters = group != others || (has_acl && group != 0);
    if new.gid() != old.gid() && group_matters {
        return Err(KeyFileError::GroupNotKept);
    }
    Ok(())
}

/// Resolves the links in an absolute path. Each link and its directory must belong to the caller or to root.
fn follow_trusted_links(path: &Path, links_left: usize) -> Result<PathBuf, KeyFileError> {
    let is_trusted = |file: &Metadata| [ROOT_ID, geteuid().as_raw()].contains(&file.uid());
    let mut resolved = PathBuf::new();
    let mut components = path.components();

    while let Some(component) = components.next() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        let next = resolved.join(component);
        match fs::symlink_metadata(&next) {
            Ok(link) if link.is_symlink() => {
                if !is_trusted(&link) || !is_trusted(&fs::symlink_metadata(&resolved)?) {
                    return Err(KeyFileError::UntrustedLink(next));
                }
                if links_left == 0 {
                    return Err(io::Error::from(Errno::ELOOP).into());
                }
                resolved.push(fs::read_link(&next)?);
                resolved.extend(components);
                return follow_trusted_links(&resolved, links_left - 1);
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => resolved = next,
        }
    }
    Ok(resolved)
}

fn open_with(path: &Path, flags: OFlag) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags((flags | OFlag::O_NOFOLLOW).bits())
        .open(path)
}

/// Linux follows as many.
const LINKS_MAX: usize = 40;
const READ: u32 = 0o4;
