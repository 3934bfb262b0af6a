//! Overwrites an output file whose owner or group the agent may not give to a new file.

use std::fs::{self, File, Permissions};
use std::io;
use std::path::Path;

/// Opens a file for [`overwrite`], and gives it these permissions before it gets the new text.
pub(super) fn open(path: &Path, permissions: Permissions) -> io::Result<File> {
    let open = || File::options().read(true).write(true).open(path);
    let file = open().or_else(|_| allow_owner_to_write(path).and_then(|()| open()))?;
    if file.metadata()?.permissions() != permissions {
        file.set_permissions(permissions)?;
    }
    Ok(file)
}

/// Replaces the content of a file with that of `source`.
pub(super) fn overwrite(file: File, source: &Path) -> io::Result<()> {
    fyrd_keys::replace::overwrite(file, &fs::read(source)?)
}

/// Makes a file with a mode such as 440 writable. This fails unless the agent owns it.
#[cfg(unix)]
fn allow_owner_to_write(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;

    const OWNER_WRITE: u32 = 0o200;
    let mode = fs::metadata(path)?.permissions().mode();
    fs::set_permissions(path, Permissions::from_mode(mode | OWNER_WRITE))
}

#[cfg(not(unix))]
fn allow_owner_to_write(_: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
