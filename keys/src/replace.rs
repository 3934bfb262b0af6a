//! Replaces a file atomically. After a crash at any time, the file holds either the old bytes or the new ones.
//!
//! The new file is written beside the old one, synced, closed, and renamed over the old file; then the
//! directory is synced, or on Windows the renamed file. A file that is itself a mount point, such as a single
//! file that is mounted into a container, cannot be renamed over. Such a file is written in place, while a
//! copy of the new content exists beside it. A character device, such as `/dev/null`, is written into and never replaced.
//!
//! The new file belongs to the owner and group of the old one. If there was no old file, it belongs to those of the
//! directory. So a service keeps access to its files after root ran a command manually.

#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod acl;
mod device;

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::{NamedTempFile, PathPersistError, TempPath};
use zeroize::Zeroizing;

#[doc(hidden)]
pub use device::is_device;

/// The number of tries while another program holds the file open, and the pause between tries: 2 s in all.
/// Virus scanners and backups hold files open for a moment.
const HELD_TRIES: u32 = 100;
const HELD_PAUSE: Duration = Duration::from_millis(20);

/// The number of random letters and digits at the end of a new file's name.
const RANDOM: usize = 6;

/// The number of symbolic links that are followed to a file that does not exist. Linux follows as many.
const LINKS_MAX: usize = 40;

/// Who may access the new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Only the owner, with at most the permissions that the old file gave the owner. On Windows the access list names
    /// the user of this process and the system, and inherits nothing from the directory.
    Owner,
    /// The same users as for the old file. If there was no old file, only the owner. On Linux and Windows, this
    /// includes its ACL; a failure to copy that is not an error.
    Kept,
    /// All users that the umask allows, as for the files of most programs.
    Usual,
}

/// Why a file was not replaced. The file is unchanged, unless only the last step failed, the sync after
/// the rename.
#[derive(Debug)]
pub struct ReplaceError {
    /// The operation that failed.
    pub action: &'static str,
    /// The path of the file or directory.
    pub path: PathBuf,
    /// The I/O error.
    pub source: io::Error,
}

impl ReplaceError {
    fn new(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ReplaceError {
        let path = path.to_owned();
        move |source| ReplaceError { action, path, source }
    }

    /// Whether the file may still be written in place. That is so if no file can be made beside it, or if no
    /// file can be renamed over it.
    fn allows_in_place(&self) -> bool {
        match self.action {
            REPLACE => self.source.kind() == ErrorKind::ResourceBusy,
            CREATE => matches!(
                self.source.kind(),
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied
            ),
            _ => false,
        }
    }
}

/// A directory that can be written on Linux even if the root file system is read-only.
const SHARED_MEMORY: &str = "/dev/shm";

/// The names of two actions: making a new file, and renaming it over the old one.
/// [`ReplaceError::allows_in_place`] tells failures apart by them.
const CREATE: &str = "create a file in";
const REPLACE: &str = "replace";

/// When the directory is synced after a rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DirectorySync {
    Now,
    /// With the next change in that directory.
    Later,
}

/// A complete new file that has not replaced the old one yet. Dropping this value removes the new file.
#[derive(Debug)]
pub struct Staged {
    file: TempPath,
    target: PathBuf,
    access: Access,
    /// Whether the new file is in another directory than the old one, because no file can be made there.
    apart: bool,
    /// Why the new file lacks the ACL of the old one. This matters only after a rename: a write in place keeps the ACL.
    /// It is a string because `io::Error` is not `UnwindSafe`, which this public type must remain.
    acl_error: Option<String>,
    directory_sync: DirectorySync,
}

impl Staged {
    /// The path of the new file until [`Staged::commit`].
    pub fn path(&self) -> &Path {
        &self.file
    }

    /// Replaces the old file with the new one. If the old file is a mount point, it is overwritten in place. Blocks the
    /// thread.
    ///
    /// If the process crashes while a file is written in place, the file holds the old or the new content. If
    /// the power fails in that moment, the file may hold neither. Then [`leftovers`] finds the new content,
    /// unless there was no room for it.
    pub fn commit(self) -> Result<(), ReplaceError> {
        let Staged {
            file,
            target,
            access,
            apart,
            acl_error,
            directory_sync,
        } = self;
        let file = if apart {
            file
        } else {
            match rename(file, &target, acl_error, directory_sync) {
                Err((error, Some(file))) if error.allows_in_place() && target.is_file() => file,
                result => return result.map_err(|(error, _)| error),
            }
        };

        // `file` is removed at the end of this function, so the new content exists beside the old file until
        // the write has succeeded.
        let bytes = fs::read(&file).map(Zeroizing::new);
        bytes
            .and_then(|bytes| write_in_place(&target, access, &bytes))
            .map_err(ReplaceError::new("write", &target))
    }

    /// Like [`Staged::commit`], but never overwrites a regular file in place.
    #[doc(hidden)]
    pub fn rename(self) -> Result<(), ReplaceError> {
        rename(self.file, &self.target, self.acl_error, self.directory_sync).map_err(|(error, _)| error)
    }

    /// Like [`Staged::rename`], but fails with [`ErrorKind::AlreadyExists`] instead of replacing a file.
    ///
    /// Some file systems, such as exFAT over FUSE, have neither an exclusive rename nor hard links. There, the check and
    /// the rename are separate steps.
    #[doc(hidden)]
    pub fn rename_unless_exists(self) -> Result<(), ReplaceError> {
        let is_missing =
            || fs::symlink_metadata(&self.target).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let persist = |file: TempPath| match file.persist_noclobber(&self.target) {
            Err(error) if is_missing() => error.path.persist(&self.target),
            result => result,
        };
        rename_with(self.file, &self.target, self.directory_sync, persist).map_err(|(error, _)| error)
    }
}

/// Renames a new file over the old one, or writes it into a device. An error comes with the new file, if that still
/// exists.
fn rename(
    file: TempPath,
    target: &Path,
    acl_error: Option<String>,
    directory_sync: DirectorySync,
) -> Result<(), (ReplaceError, Option<TempPath>)> {
    if is_device(target) {
        return device::write(&file, target)
            .map_err(|error| (ReplaceError::new("write", target)(error), None));
    }

    rename_with(file, target, directory_sync, |file| file.persist(target))?;
    if let Some(error) = acl_error {
        tracing::warn!(
            target: "agent",
            "Failed to preserve the ACL of {}: {error}; check who can read the file, and restore its ACL with \
             setfacl",
            target.display()
        );
    }
    Ok(())
}

fn rename_with(
    file: TempPath,
    target: &Path,
    directory_sync: DirectorySync,
    persist: impl Fn(TempPath) -> Result<(), PathPersistError>,
) -> Result<(), (ReplaceError, Option<TempPath>)> {
    let mut kept = Some(file);
    until_free(|| match kept.take().map(&persist) {
        Some(Err(error)) => {
            kept = Some(error.path);
            Err(error.error)
        }
        Some(Ok(())) | None => Ok(()),
    })
    .map_err(|error| (ReplaceError::new(REPLACE, target)(error), kept))?;

    let synced = if cfg!(windows) {
        flush_renamed(target).map_err(ReplaceError::new("sync", target))
    } else if directory_sync == DirectorySync::Later {
        Ok(())
    } else {
        let dir = parent(target);
        sync_directory(dir).map_err(ReplaceError::new("sync", dir))
    };
    synced.map_err(|error| (error, None))
}

/// Makes a rename durable on Windows, which caches a file's metadata until the file is flushed.
fn flush_renamed(path: &Path) -> io::Result<()> {
    // `FlushFileBuffers` needs write access.
    match OpenOptions::new().write(true).open(path) {
        Ok(file) => file.sync_all(),
        // Virus scanners open new files at once. The file is replaced already, so the change must not fail.
        Err(error) if is_held(&error) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes the new file next to the old one. If `path` is a symbolic link, the old file is its target, even if that does
/// not exist yet. For a device, the new file is in the system's temporary directory. Blocks the thread.
pub fn stage(
    path: &Path,
    access: Access,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<Staged, ReplaceError> {
    let target = destination(path).map_err(ReplaceError::new("open", path))?;
    if is_device(&target) {
        device::check(&target, access).map_err(ReplaceError::new("write", &target))?;
        return stage_in(&std::env::temp_dir(), target, None, Access::Owner, write);
    }

    let dir = parent(&target).to_owned();
    let old = fs::metadata(&target).ok();
    stage_in(&dir, target, old, access, write)
}

/// Like [`stage`], but for the directory entry `path` itself, even if that is a symbolic link. `old` is the file whose
/// owner and permissions are passed on, if any. `write` runs after the owner is set, and before the mode is.
#[doc(hidden)]
pub fn stage_entry(
    path: &Path,
    old: Option<fs::Metadata>,
    access: Access,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<Staged, ReplaceError> {
    stage_in(parent(path), path.to_owned(), old, access, write)
}

/// Like [`stage`], but if no file can be created next to the old one, falls back to the system's temporary directory or
/// to shared memory. In many containers only shared memory is writable.
pub fn stage_anywhere(
    path: &Path,
    access: Access,
    write: impl Fn(&mut File) -> io::Result<()>,
) -> Result<Staged, ReplaceError> {
    let error = match stage(path, access, &write) {
        Err(error) if error.allows_in_place() => error,
        result => return result,
    };

    match destination(path) {
        Ok(target) if is_device(&target) => {
            stage_in(Path::new(SHARED_MEMORY), target, None, Access::Owner, write).map_err(|_| error)
        }
        Ok(target) if OpenOptions::new().write(true).open(&target).is_ok() => {
            let old = fs::metadata(&target).ok();
            let stage_in = |dir: &Path| stage_in(dir, target.clone(), old.clone(), access, &write);
            let staged = stage_in(&std::env::temp_dir());
            let mut staged = staged.or_else(|error| stage_in(Path::new(SHARED_MEMORY)).map_err(|_| error))?;
            staged.apart = true;
            Ok(staged)
        }
        _ => Err(error),
    }
}

fn stage_in(
    dir: &Path,
    target: PathBuf,
    old: Option<fs::Metadata>,
    access: Access,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<Staged, ReplaceError> {
    let rights = old.as_ref().map(fs::Metadata::permissions);
    let mut new =
        create_temporary(dir, &target, access, rights.as_ref()).map_err(ReplaceError::new(CREATE, dir))?;

    if access == Access::Owner {
        restrict(new.path()).map_err(ReplaceError::new("restrict access to", new.path()))?;
    }
    let keeps_acl = access == Access::Kept && old.is_some();
    let model = old.or_else(|| fs::metadata(parent(&target)).ok());
    if let Some(model) = model {
        give(new.as_file(), &model);
    }
    // An ACL grants access to the file's group, so the group is set first.
    let acl_error = if keeps_acl {
        copy_acl(&target, &new).err().map(|error| error.to_string())
    } else {
        None
    };

    write(new.as_file_mut())
        .and_then(|()| match rights {
            Some(rights) if access == Access::Kept => ensure_permissions(new.as_file(), rights),
            _ => Ok(()),
        })
        .and_then(|()| new.as_file().sync_all())
        .map_err(ReplaceError::new("write", &target))?;
    Ok(Staged {
        file: new.into_temp_path(),
        target,
        access,
        apart: false,
        acl_error,
        directory_sync: DirectorySync::Now,
    })
}

fn create_temporary(
    dir: &Path,
    target: &Path,
    access: Access,
    rights: Option<&fs::Permissions>,
) -> io::Result<NamedTempFile> {
    // With a letter and a digit, [`leftovers`] never takes the name for a word or a date.
    let mut start = prefix(target);
    start.push("a0");
    tempfile::Builder::new()
        .prefix(&start)
        .rand_bytes(RANDOM - 2)
        .make_in(dir, |new| create(new, access, rights))
}

/// Fails if the disk has no room for a file next to this one, or is read-only. Nothing is synced: a local file system
/// reserves the space at the write. Blocks the thread.
#[doc(hidden)]
pub fn probe(path: &Path) -> io::Result<()> {
    let target = destination(path)?;
    if is_device(&target) {
        return device::check(&target, Access::Owner);
    }
    create_temporary(parent(&target), &target, Access::Owner, None)?.write_all(b"\n")
}

#[cfg(target_os = "linux")]
fn copy_acl(old: &Path, new: &NamedTempFile) -> io::Result<()> {
    acl::copy(old, new.as_file())
}

#[cfg(windows)]
fn copy_acl(old: &Path, new: &NamedTempFile) -> io::Result<()> {
    // Some file systems have no access lists.
    let _ = crate::access::copy_list(old, new.path());
    Ok(())
}

/// Other systems do not expose ACLs as extended attributes.
#[cfg(not(any(target_os = "linux", windows)))]
fn copy_acl(_: &Path, _: &NamedTempFile) -> io::Result<()> {
    Ok(())
}

/// A file system that gives all files the same mode may refuse even a `chmod` that changes nothing.
fn ensure_permissions(file: &File, permissions: fs::Permissions) -> io::Result<()> {
    if file.metadata()?.permissions() == permissions {
        return Ok(());
    }
    file.set_permissions(permissions)
}

// The standard library's form, `\\?\C:\...`, is refused by cmd and many other programs.
#[cfg(windows)]
use dunce::canonicalize;
#[cfg(not(windows))]
use fs::canonicalize;

/// The path with all symbolic links resolved, even if that file does not exist.
pub fn destination(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match canonicalize(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => return result,
        }
        match fs::read_link(&path) {
            Ok(next) => path = parent(&path).join(next),
            Err(_) => return Ok(path),
        }
    }
    Err(io::Error::other("too many symbolic links"))
}

/// Gives a new file the owner and group of its directory, if this process has permission to.
pub fn give_to_owner_of_directory(file: &File, path: &Path) {
    if let Ok(directory) = fs::metadata(parent(path)) {
        give(file, &directory);
    }
}

/// Gives a new file the owner and group of another, as far as this process may.
#[cfg(unix)]
fn give(file: &File, model: &fs::Metadata) {
    use std::os::unix::fs::{MetadataExt, fchown};

    let Ok(new) = file.metadata() else { return };
    let differs = |own: u32, wanted: u32| (own != wanted).then_some(wanted);
    let owner = differs(new.uid(), model.uid());
    let group = differs(new.gid(), model.gid());
    // Only root may change the owner. A member of a group may give the file to the group, so this is tried
    // separately.
    if group.is_some() {
        let _ = fchown(file, None, group);
    }
    if owner.is_some() {
        let _ = fchown(file, owner, None);
    }
}

/// On Windows a new file takes its rights from the directory, or from [`restrict`].
#[cfg(not(unix))]
fn give(_: &File, _: &fs::Metadata) {}

/// The path with a suffix appended to its last part.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Replaces a file with the output of `write`. If `path` is a symbolic link, its target is replaced. Blocks the thread.
pub fn replace(
    path: &Path,
    access: Access,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    stage(path, access, write)?.rename()
}

/// Replaces a file with these bytes. The file is written in place if it cannot be renamed over, or if no file can be
/// created in its directory. Blocks the thread. See [`Staged::commit`] for the state after a crash.
pub fn replace_bytes(path: &Path, access: Access, bytes: &[u8]) -> Result<(), ReplaceError> {
    replace_bytes_with(path, access, bytes, DirectorySync::Now)
}

/// Like [`replace_bytes`], but the rename is durable only after the next sync of the directory. Until then, a power cut
/// leaves the old bytes or the new ones.
#[doc(hidden)]
pub fn replace_bytes_lazily(path: &Path, access: Access, bytes: &[u8]) -> Result<(), ReplaceError> {
    // The target of a link may be in a directory that nobody else syncs.
    let directory_sync = if path.is_symlink() {
        DirectorySync::Now
    } else {
        DirectorySync::Later
    };
    replace_bytes_with(path, access, bytes, directory_sync)
}

fn replace_bytes_with(
    path: &Path,
    access: Access,
    bytes: &[u8],
    directory_sync: DirectorySync,
) -> Result<(), ReplaceError> {
    let error = match stage(path, access, |file| file.write_all(bytes)) {
        Err(error) if error.allows_in_place() => error,
        Err(error) => return Err(error),
        Ok(staged) => {
            return Staged {
                directory_sync,
                ..staged
            }
            .commit();
        }
    };
    let target = destination(path).unwrap_or_else(|_| path.to_owned());
    if !target.is_file() {
        return Err(error);
    }
    // If the file cannot be opened either, the caller gets the first error, which says why the file could not
    // be replaced.
    write_in_place(&target, access, bytes).map_err(|source| match source.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => error,
        _ => ReplaceError::new("write", &target)(source),
    })
}

fn write_in_place(target: &Path, access: Access, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(target)?;
    if access == Access::Owner {
        let _ = close_to_others(&file);
    }
    overwrite(file, bytes)
}

/// Overwrites a file that is open for reading and writing. If that fails, the old content is written back.
pub fn overwrite(mut file: File, bytes: &[u8]) -> io::Result<()> {
    let mut old = Zeroizing::new(Vec::with_capacity(file.metadata()?.len() as usize + 1));
    file.read_to_end(&mut old)?;

    let mut write = |bytes: &[u8]| {
        file.rewind()?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    };
    let written = write(bytes);
    if written.is_err() {
        let _ = write(&old);
    }
    written
}

/// Takes the rights of all other users away. This fails if the file belongs to another user.
#[cfg(unix)]
fn close_to_others(file: &File) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;

    let mut rights = file.metadata()?.permissions();
    rights.set_mode(rights.mode() & 0o7700);
    file.set_permissions(rights)
}

/// On Windows the access list of a mounted file comes from the mount, so nothing is changed.
#[cfg(not(unix))]
fn close_to_others(_: &File) -> io::Result<()> {
    Ok(())
}

/// The temporary files that a crash has left next to `path`. Their content may be incomplete.
pub fn leftovers(path: &Path) -> Vec<PathBuf> {
    let target = destination(path).unwrap_or_else(|_| path.to_owned());
    let entries = fs::read_dir(parent(&target)).into_iter().flatten().flatten();
    let files = entries.filter(|entry| {
        is_temporary(&entry.file_name(), &target) && entry.file_type().is_ok_and(|kind| kind.is_file())
    });
    files.map(|entry| entry.path()).collect()
}

/// Removes the files that [`leftovers`] finds, ignoring errors.
pub fn sweep(path: &Path) {
    for leftover in leftovers(path) {
        let _ = fs::remove_file(leftover);
    }
}

/// Like [`is_leftover`], but also checks the random end of the name.
#[doc(hidden)]
pub fn is_temporary(name: &OsStr, path: &Path) -> bool {
    if !is_leftover(name, path) {
        return false;
    }
    let random = &name.as_encoded_bytes()[prefix(path).len()..];
    // A file whose name ends with a word or a date belongs to the user, such as `.hosts-backup`.
    let is_word = random.iter().all(u8::is_ascii_lowercase);
    let is_date = random.iter().all(u8::is_ascii_digit);
    random.len() == RANDOM && random.iter().all(u8::is_ascii_alphanumeric) && !is_word && !is_date
}

/// Whether `name` has the form of a temporary file for `path`.
pub fn is_leftover(name: &OsStr, path: &Path) -> bool {
    name.as_encoded_bytes()
        .starts_with(prefix(path).as_encoded_bytes())
}

/// The directory that a path is in.
pub fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

/// Syncs a directory to disk (fsync). On Windows this does nothing: directories cannot be opened as files there, and
/// the journal keeps renames in order. It also succeeds on a file system that cannot sync directories, such as a
/// VirtualBox share.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    if !cfg!(unix) {
        return Ok(());
    }
    match File::open(path)?.sync_all() {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOTSUP)) => Ok(()),
        result => result,
    }
}

fn prefix(path: &Path) -> OsString {
    let mut prefix = OsString::from(".");
    prefix.push(path.file_name().unwrap_or_default());
    prefix.push("-");
    prefix
}

/// Repeats an action for up to 2 s while another program has the file open. Windows does not replace open
/// files.
fn until_free(attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    retry(attempt, is_held)
}

/// Repeats an attempt to open or remove a file for up to 2 s, while it fails with a sharing violation. Only Windows
/// has those. Blocks the thread.
#[doc(hidden)]
pub fn retry_while_held<T>(attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    retry(attempt, is_sharing_violation)
}

fn retry<T>(
    mut attempt: impl FnMut() -> io::Result<T>,
    is_transient: fn(&io::Error) -> bool,
) -> io::Result<T> {
    for _ in 1..HELD_TRIES {
        match attempt() {
            Err(error) if is_transient(&error) => std::thread::sleep(HELD_PAUSE),
            result => return result,
        }
    }
    attempt()
}

/// Whether an error means that another program has the file open. Windows reports that as a file in use, or
/// as a lack of permission.
fn is_held(error: &io::Error) -> bool {
    const ERROR_ACCESS_DENIED: i32 = 5;
    is_sharing_violation(error) || cfg!(windows) && error.raw_os_error() == Some(ERROR_ACCESS_DENIED)
}

/// True if Windows refuses access because another program, such as a backup, has opened or locked the file exclusively.
#[doc(hidden)]
pub fn is_sharing_violation(error: &io::Error) -> bool {
    const ERROR_SHARING_VIOLATION: i32 = 32;
    const ERROR_LOCK_VIOLATION: i32 = 33;
    cfg!(windows)
        && matches!(
            error.raw_os_error(),
            Some(ERROR_SHARING_VIOLATION | ERROR_LOCK_VIOLATION)
        )
}

/// Makes the new file. Its mode is right from the start, so that no other user can open it in between.
#[cfg(unix)]
fn create(new: &Path, access: Access, old: Option<&fs::Permissions>) -> io::Result<File> {
    use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};

    const OWNER_ONLY: u32 = 0o600;
    let old = old.map_or(OWNER_ONLY, |old| old.mode() & 0o7777);
    let mode = match access {
        Access::Owner if old & !OWNER_ONLY == 0 => old,
        Access::Owner | Access::Kept => OWNER_ONLY,
        Access::Usual => 0o666,
    };
    OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(new)
}

/// Windows has no modes; see [`restrict`].
#[cfg(not(unix))]
fn create(new: &Path, _: Access, _: Option<&fs::Permissions>) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .open(new)
}

/// On Unix [`create`] has given the file its mode.
#[cfg(not(windows))]
fn restrict(_new: &Path) -> io::Result<()> {
    Ok(())
}

/// Lets only the owner access the new file, while the file is still empty.
#[cfg(windows)]
fn restrict(new: &Path) -> io::Result<()> {
    crate::access::owner_only(new)
}

#[cfg(test)]
mod tests;
