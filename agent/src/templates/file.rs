//! Writes the output file of a template. The text first goes to a new file beside the old file. Then the new
//! file replaces the old file in one step, unless that would lock out the old file's owner or group.
//!
//! Until the command for a written file has succeeded, an empty marker file `.NAME.fyrd-due` exists next to the output.
//! With it, the command also runs after a restart of the agent, or after a reload that corrects the command.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fyrd_keys::replace::{self, Access, ReplaceError, Staged};

use super::in_place;
use crate::{go, sandbox};
use fyrd_runtime::problem::Problem;

/// Writes `text` to a new file beside `path`. If `path` already has this content, the function only sets the mode and
/// returns `None`. A device always gets the text, and keeps its mode.
pub(super) fn stage(path: &Path, text: &str, mode: Option<u32>) -> Result<Option<Staged>, Problem> {
    let target = target(path)?;
    let write = |file: &mut File| file.write_all(text.as_bytes());
    if replace::is_device(&target) {
        return replace::stage_anywhere(&target, Access::Kept, write)
            .map(Some)
            .map_err(replace_error);
    }

    let exists = match fs::read(&target) {
        Ok(old) if old == text.as_bytes() => {
            // A file of another user keeps its mode, as it does when a program writes it in place.
            let _ = apply_mode(&target, mode);
            return Ok(None);
        }
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(io_error("read", &target, &error)),
    };

    let staged = replace::stage_anywhere(&target, Access::Kept, write).map_err(replace_error)?;
    // Servers run as other users, and they must be able to read a new file.
    let mode = mode.or((!exists).then_some(0o644));
    apply_mode(staged.path(), mode).map_err(|error| io_error("write", staged.path(), &error))?;
    Ok(Some(staged))
}

/// Replaces the output file by the staged file. If its owner or group would lose access, the file is written in
/// place. If the agent may not do that either, it replaces the file, and returns a warning.
pub(super) fn commit(path: &Path, staged: Staged) -> Result<Option<String>, Problem> {
    let old = fs::metadata(path);
    if let (Ok(old), Ok(new)) = (&old, fs::metadata(staged.path()))
        && old.is_file()
        && ownership_warning(path, old, &new).is_some()
        && let Ok(file) = in_place::open(path, new.permissions())
    {
        in_place::overwrite(file, staged.path()).map_err(|error| io_error("write", path, &error))?;
        return Ok(None);
    }

    staged.commit().map_err(replace_error)?;
    match (old, fs::metadata(path)) {
        (Ok(old), Ok(new)) => Ok(ownership_warning(path, &old, &new)),
        _ => Ok(None),
    }
}

/// Only root can give a file to another user, or to a group that it is not in.
#[cfg(unix)]
fn ownership_warning(path: &Path, old: &Metadata, new: &Metadata) -> Option<String> {
    use std::os::unix::fs::MetadataExt;

    use crate::accounts::{ROOT_ID, group_name, is_in_group, user_name};

    const GROUP_READ: u32 = 0o040;
    const OTHERS_READ: u32 = 0o004;
    const MANUAL: &str = "docs/templates.md#file-permissions";

    if new.mode() & OTHERS_READ != 0 {
        return None;
    }
    let group_can_read = new.mode() & GROUP_READ != 0;
    // Root can read the file regardless.
    let is_lost = |old: u32, new: u32| old != new && old != ROOT_ID;

    if is_lost(old.gid(), new.gid()) && group_can_read {
        let group = group_name(old.gid());
        return Some(format!(
            "the file no longer belongs to the group {group}, which may be unable to read it; add the user {} \
             to that group, restart the agent, and run: chgrp {} {}",
            user_name(new.uid()),
            shell_words::quote(&group),
            shell_words::quote(&path.to_string_lossy())
        ));
    }
    if is_lost(old.uid(), new.uid()) && !(group_can_read && is_in_group(old.uid(), new.gid())) {
        return Some(format!(
            "the file no longer belongs to the user {}, who may be unable to read it; grant access with a \
             group or an ACL (see {MANUAL})",
            user_name(old.uid())
        ));
    }
    None
}

#[cfg(not(unix))]
fn ownership_warning(_: &Path, _: &Metadata, _: &Metadata) -> Option<String> {
    None
}

/// The file to which the symbolic links of `path` lead.
fn target(path: &Path) -> Result<PathBuf, Problem> {
    replace::destination(path).map_err(|error| io_error("open", path, &error))
}

/// Removes staged files that an agent left behind when it was killed.
pub(super) fn sweep(path: &Path) {
    replace::sweep(path);
}

/// The size and time of a file, which show whether it was replaced. `None` if there is no file.
pub(super) type Version = Option<(u64, SystemTime)>;

pub(super) fn version(path: &Path) -> Version {
    // The time of a terminal changes with all output.
    if replace::is_device(path) {
        return Some((0, SystemTime::UNIX_EPOCH));
    }
    let file = fs::metadata(path).ok()?;
    Some((file.len(), file.modified().ok()?))
}

/// Creates the marker file, which says that the command has to run. If that fails, there is no marker (see [`is_due`]).
pub(super) fn mark_due(path: &Path) {
    if let Some(marker) = due_marker(path) {
        // An existing entry is a marker already, and may be a link to another program's file.
        let _ = File::create_new(marker);
    }
}

/// Removes the marker file. Call this once the command has succeeded.
pub(super) fn clear_due(path: &Path) {
    if let Some(marker) = due_marker(path) {
        let _ = fs::remove_file(marker);
    }
}

/// True if the command still has to run for a file that was written before a restart or reload. If marker files cannot
/// be created, the command counts as due.
pub(super) fn is_due(path: &Path) -> bool {
    let Some(marker) = due_marker(path) else {
        return false;
    };
    if marker.symlink_metadata().is_ok() {
        return true;
    }
    let can_mark = File::create_new(&marker).is_ok();
    let _ = fs::remove_file(&marker);
    !can_mark && path.exists()
}

/// A device has no marker, because each start writes to it and runs the command.
fn due_marker(path: &Path) -> Option<PathBuf> {
    if replace::is_device(path) {
        return None;
    }
    let target = replace::destination(path).ok()?;
    let mut name = std::ffi::OsString::from(".");
    name.push(target.file_name()?);
    name.push(".fyrd-due");
    Some(target.with_file_name(name))
}

#[cfg(unix)]
fn apply_mode(file: &Path, mode: Option<u32>) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let Some(mode) = mode else { return Ok(()) };
    let mut permissions = fs::metadata(file)?.permissions();
    // Programs that watch the file notice each change of its mode, even to the same value.
    if permissions.mode() & 0o7777 == mode {
        return Ok(());
    }
    permissions.set_mode(mode);
    fs::set_permissions(file, permissions)
}

#[cfg(not(unix))]
fn apply_mode(_: &Path, _: Option<u32>) -> io::Result<()> {
    Ok(())
}

fn replace_error(error: ReplaceError) -> Problem {
    io_error(error.action, &error.path, &error.source)
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> Problem {
    let reason = go::os_error(error);
    format!(
        "cannot {action} {}: {reason}{}",
        path.display(),
        sandbox::hint(&reason)
    )
    .into()
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn write_output(path: &Path, text: &str, mode: Option<u32>) -> Result<bool, Problem> {
        let staged = stage(path, text, mode)?;
        staged
            .map(|staged| commit(path, staged))
            .transpose()
            .map(|done| done.is_some())
    }

    #[test]
    fn unchanged_files_are_not_written_and_others_are_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.conf");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;

        assert_eq!(write_output(&path, "one", None), Ok(true));
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), mode()),
            ("one", 0o644)
        );
        assert_eq!(write_output(&path, "one", None), Ok(false));
        assert_eq!(write_output(&path, "one", Some(0o640)), Ok(false));
        assert_eq!(mode(), 0o640);

        assert_eq!(write_output(&path, "two", Some(0o600)), Ok(true));
        assert_eq!(write_output(&path, "three", None), Ok(true));
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), mode()),
            ("three", 0o600)
        );

        // Dropping a staged file removes it.
        drop(stage(&path, "five", None).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn writing_through_a_symlink_preserves_it_even_if_its_target_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        let path = dir.path().join("a.conf");
        symlink("a.conf", &link).unwrap();
        for text in ["one", "two"] {
            assert_eq!(write_output(&link, text, None), Ok(true));
            assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn a_symlink_in_place_of_the_marker_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.conf");
        let other = dir.path().join("other");
        symlink(&other, due_marker(&path).unwrap()).unwrap();

        assert!(is_due(&path));
        mark_due(&path);
        assert!(!other.exists());

        fs::write(&other, "precious").unwrap();
        mark_due(&path);
        clear_due(&path);
        assert_eq!(fs::read_to_string(&other).unwrap(), "precious");
        assert!(!is_due(&path));
    }

    #[test]
    fn a_device_has_no_marker_and_never_counts_as_replaced() {
        let device = Path::new("/dev/null");
        assert_eq!(due_marker(device), None);
        assert_eq!(version(device), Some((0, SystemTime::UNIX_EPOCH)));
    }

    #[test]
    fn errors_name_the_path_that_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let error = write_output(&dir.path().join("none/a.conf"), "x", None)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("cannot create a file in") && error.contains("none"),
            "{error}"
        );
        let error = write_output(dir.path(), "x", None).unwrap_err().to_string();
        assert!(
            error.contains("cannot read") && error.contains("is a directory"),
            "{error}"
        );
    }
}
