//! Devices at the path of an output file. A rename over one, such as `/dev/null`, would break other programs.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use super::Access;

/// True if the path leads to a character device or a block device.
#[cfg(unix)]
pub fn is_device(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt;

    fs::metadata(path).is_ok_and(|found| found.file_type().is_char_device()) || is_block_device(path)
}

/// Always false, because devices are not directory entries on Windows.
#[cfg(not(unix))]
pub fn is_device(_: &Path) -> bool {
    false
}

/// Fails for a secret, which a device would show or lose, and for a disk, whose data would be overwritten.
pub(super) fn check(device: &Path, access: Access) -> io::Result<()> {
    if access == Access::Owner || is_block_device(device) {
        return Err(io::Error::other("it is a device; use a regular file"));
    }
    Ok(())
}

/// Writes the content of the file `source` into a device.
pub(super) fn write(source: &Path, device: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true);
    // The hangup of a controlling terminal would signal the agent.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, libc::O_NOCTTY);
    options.open(device)?.write_all(&fs::read(source)?)
}

#[cfg(unix)]
fn is_block_device(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt;

    fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device())
}

#[cfg(not(unix))]
fn is_block_device(_: &Path) -> bool {
    false
}
