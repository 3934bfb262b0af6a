//! Copies a POSIX access control list (ACL), which Linux stores in an extended attribute.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, lgetxattr};
use rustix::io::Errno;

/// The ACL of a file, if it has one.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    read_with(|buffer| lgetxattr(path, ATTRIBUTE, buffer))
}

/// Replaces the ACL that a new file may have inherited from its directory.
pub fn write(file: &File, acl: Option<&[u8]>) -> io::Result<()> {
    if let Some(acl) = acl {
        fsetxattr(file, ATTRIBUTE, acl, XattrFlags::empty())?;
    } else if read_with(|buffer| fgetxattr(file, ATTRIBUTE, buffer))?.is_some() {
        fremovexattr(file, ATTRIBUTE)?;
    }
    Ok(())
}

/// Gives a new file the ACL of the old one. If that has none, the directory's default ACL still applies.
pub(super) fn copy(old: &Path, new: &File) -> io::Result<()> {
    match read(old)? {
        Some(acl) => write(new, Some(&acl)),
        None => Ok(()),
    }
}

fn read_with(get: impl FnOnce(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Option<Vec<u8>>> {
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    match get(&mut buffer) {
        Ok(length) => {
            buffer.truncate(length);
            Ok(Some(buffer))
        }
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

const ATTRIBUTE: &str = "system.posix_acl_access";
/// The kernel's `XATTR_SIZE_MAX`.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;
