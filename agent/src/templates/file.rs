//! Writes the output file of a template. The text first goes to a new file beside the old file. Then the new
//! file replaces the old file in one step.
//!
//! While the command for a written file has not succeeded, an empty file `.NAME.fyrd-due` stands beside the
//! output. With this note, the command also runs after a restart of the agent, or after a reload that
//! corrects the command.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fyrd_keys::replace::{self, Access, ReplaceError, Staged};

use crate::{go, sandbox};
use fyrd_runtime::problem::Problem;

/// Writes `text` to a new file beside `path`. If `path` already has this content, the function only sets the mode and
/// returns `None`.
pub(super) fn stage(path: &Path, text: &str, mode: Option<u32>) -> Result<Option<Staged>, Problem> {
    let target = target(path)?;
    let exists = match fs::read(&target) {
        Ok(old) if old == text.as_bytes() => {
            // A file of another user keeps its mode, as it does when a program writes it in place.
            let _ = permit(&target, mode);
            return Ok(None);
        }
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(failed("read", &target, &error)),
    };
    let staged = replace::stage_anywhere(&target, Access::Kept, |file| file.write_all(text.as_bytes()));
    let staged = staged.map_err(described)?;
    // Servers run as other users, and they must be able to read a new file.
    let mode = mode.or((!exists).then_some(0o644));
    permit(staged.path(), mode).map_err(|error| failed("write", staged.path(), &error))?;
    Ok(Some(staged))
}

/// Replaces the output file by the staged file.
pub(super) fn commit(staged: Staged) -> Result<(), Problem> {
    staged.commit().map_err(described)
}

/// The file to which the symbolic links of `path` lead.
fn target(path: &Path) -> Result<PathBuf, Problem> {
    replace::destination(path).map_err(|error| failed("open", path, &error))
}

/// Removes staged files that an agent left behind when it was killed.
pub(super) fn sweep(path: &Path) {
    replace::sweep(path);
}

/// The size and time of a file, which show whether it was replaced. `None` if there is no file.
pub(super) type Version = Option<(u64, SystemTime)>;

pub(super) fn version(path: &Path) -> Version {
    let file = fs::metadata(path).ok()?;
    Some((file.len(), file.modified().ok()?))
}

/// Leaves a note that the command has to run. If no file can be created beside the output, there is no note
/// (see [`is_due`]).
pub(super) fn note_due(path: &Path) {
    if let Some(note) = due_note(path) {
        let _ = File::create(note);
    }
}

/// Removes the note. Call this once the command has succeeded.
pub(super) fn forget_due(path: &Path) {
    if let Some(note) = due_note(path) {
        let _ = fs::remove_file(note);
    }
}

/// True if the command still has to run for a file that an earlier agent or an earlier setting wrote. If notes cannot
/// be written, the command counts as due.
pub(super) fn is_due(path: &Path) -> bool {
    let Some(note) = due_note(path) else { return false };
    if note.exists() {
        return true;
    }
    let can_note = File::create(&note).is_ok();
    let _ = fs::remove_file(&note);
    !can_note && path.exists()
}

fn due_note(path: &Path) -> Option<PathBuf> {
    let target = replace::destination(path).ok()?;
    let mut name = std::ffi::OsString::from(".");
    name.push(target.file_name()?);
    name.push(".fyrd-due");
    Some(target.with_file_name(name))
}

#[cfg(unix)]
fn permit(file: &Path, mode: Option<u32>) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let Some(mode) = mode else { return Ok(()) };
    let mut rights = fs::metadata(file)?.permissions();
    // Programs that watch the file notice each change of its mode, even to the same value.
    if rights.mode() & 0o7777 == mode {
        return Ok(());
    }
    rights.set_mode(mode);
    fs::set_permissions(file, rights)
}

#[cfg(not(unix))]
fn permit(_: &Path, _: Option<u32>) -> io::Result<()> {
    Ok(())
}

fn described(error: ReplaceError) -> Problem {
    failed(error.action, &error.path, &error.source)
}

fn failed(action: &str, path: &Path, error: &io::Error) -> Problem {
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

    fn put(path: &Path, text: &str, mode: Option<u32>) -> Result<bool, Problem> {
        let staged = stage(path, text, mode)?;
        staged.map(commit).transpose().map(|done| done.is_some())
    }

    #[test]
    fn unchanged_files_are_not_written_and_others_are_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.conf");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(put(&path, "one", None), Ok(true));
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), mode()),
            ("one", 0o644)
        );
        assert_eq!(put(&path, "one", None), Ok(false));
        assert_eq!(put(&path, "one", Some(0o640)), Ok(false));
        assert_eq!(mode(), 0o640);
        assert_eq!(put(&path, "two", Some(0o600)), Ok(true));
        assert_eq!(put(&path, "three", None), Ok(true));
        assert_eq!(
            (fs::read_to_string(&path).unwrap().as_str(), mode()),
            ("three", 0o600)
        );
        // Dropping a staged file removes it.
        drop(stage(&path, "five", None).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn links_stay_links_even_if_their_target_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let (link, path) = (dir.path().join("link"), dir.path().join("a.conf"));
        symlink("a.conf", &link).unwrap();
        for text in ["one", "two"] {
            assert_eq!(put(&link, text, None), Ok(true));
            assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn errors_name_the_path_that_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let error = put(&dir.path().join("none/a.conf"), "x", None)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("cannot create a file in") && error.contains("none"),
            "{error}"
        );
        let error = put(dir.path(), "x", None).unwrap_err().to_string();
        assert!(
            error.contains("cannot read") && error.contains("is a directory"),
            "{error}"
        );
    }
}
