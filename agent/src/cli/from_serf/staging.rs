//! Prepares files beside their destinations, so that a full disk is noticed early and only renames remain.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::go;
use fyrd_runtime::problem::Problem;

/// The subdirectory for replaced files. The agent does not read it.
const BACKUPS: &str = "before-from-serf";

/// The changes to one directory. Dropping it discards them.
pub struct Staging {
    destination: PathBuf,
    staged: TempDir,
    /// The files to move from the staging directory to the destination.
    pub new: Vec<String>,
    /// The files to move from the destination to the backups, besides those that are replaced.
    pub obsolete: Vec<String>,
}

impl Staging {
    pub fn new(destination: impl AsRef<Path>) -> Result<Staging, Problem> {
        let destination = destination.as_ref();
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(".from-serf.")
            .permissions(Permissions::from_mode(0o700));
        Ok(Staging {
            destination: destination.to_owned(),
            staged: builder.tempdir_in(destination).map_err(error_at(destination))?,
            new: Vec::new(),
            obsolete: Vec::new(),
        })
    }

    /// The path at which a file is staged. An empty name gives the directory.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.staged.path().display())
    }

    pub fn write(&mut self, name: &str, content: &[u8]) -> Result<(), Problem> {
        self.new.push(name.to_owned());
        fs::write(self.path(name), content).map_err(error_at(self.destination.join(name)))
    }

    /// Copies a file or a directory, with its modification times.
    pub fn copy(&mut self, original: &str, name: &str) -> Result<(), Problem> {
        self.new.push(name.to_owned());
        run(
            "cp",
            &["-RH", "--preserve=timestamps", "--", original, &self.path(name)],
        )
    }

    /// Sets the owner and mode of the staged files, and syncs them. Links are not followed.
    pub fn finish(&self, owner: &str, mode: &str) -> Result<(), Problem> {
        run("chmod", &["-R", mode, &self.path("")])?;
        run("chown", &["-R", owner, &self.path("")])?;
        self.sync()
    }

    /// The existing files that a commit moves to the backups. A file whose content stays the same needs no backup.
    pub fn displaced(&self) -> Vec<&str> {
        let is_displaced = |name: &&String| {
            let old = self.destination.join(name);
            let new = self.path(name);
            let is_same = matches!((fs::read(&old), fs::read(new)), (Ok(old), Ok(new)) if old == new);
            old.symlink_metadata().is_ok() && !is_same
        };
        let names = self.new.iter().chain(&self.obsolete).filter(is_displaced);
        let names: std::collections::BTreeSet<&str> = names.map(String::as_str).collect();
        names.into_iter().collect()
    }

    fn sync(&self) -> Result<(), Problem> {
        let synced = File::open(&self.destination).and_then(|directory| Ok(nix::unistd::syncfs(directory)?));
        synced.map_err(error_at(&self.destination))
    }
}

/// Applies all changes, or none after an error. Returns a line for each directory with backups.
pub fn commit(stagings: &[Staging]) -> Result<Vec<String>, Problem> {
    let run = format!(
        "{}.{}",
        jiff::ZonedDateTime::now().strftime("%Y%m%d-%H%M%S"),
        std::process::id()
    );
    let mut renames = Vec::new();
    let mut lines = Vec::new();
    let mut directories = Vec::new();

    for staging in stagings {
        let destination = &staging.destination;
        let displaced = staging.displaced();
        let backups = destination.join(BACKUPS).join(&run);
        let to_backups = |name: &&str| (destination.join(name), backups.join(name));
        let into_place = |name: &String| (staging.path(name).into(), destination.join(name));
        renames.extend(displaced.iter().map(to_backups));

        // A file with the same content needs no backup, but must come back if a later rename fails.
        let is_same = |name: &&String| !displaced.contains(&name.as_str()) && destination.join(name).exists();
        let aside = |name: &String| {
            (
                destination.join(name),
                staging.path(&format!("{name}.old")).into(),
            )
        };
        renames.extend(staging.new.iter().filter(is_same).map(aside));
        renames.extend(staging.new.iter().map(into_place));

        if !displaced.is_empty() {
            lines.push(format!("Moved {} to {}", displaced.join(", "), backups.display()));
            directories.extend([backups, destination.join(BACKUPS)]);
        }
    }

    let create = |path: &PathBuf| fs::create_dir_all(path).map_err(error_at(path));
    if let Err(problem) = directories
        .iter()
        .try_for_each(create)
        .and_then(|()| rename_all(&renames))
    {
        // A directory that still holds a file is not removed.
        for path in &directories {
            let _ = fs::remove_dir(path);
        }
        return Err(problem);
    }

    stagings.iter().try_for_each(Staging::sync)?;
    Ok(lines)
}

fn rename_all(renames: &[(PathBuf, PathBuf)]) -> Result<(), Problem> {
    for (done, (from, to)) in renames.iter().enumerate() {
        if let Err(error) = fs::rename(from, to) {
            let undone = renames[..done]
                .iter()
                .rev()
                .map(|(from, to)| fs::rename(to, from).map_err(error_at(from)));
            let stuck = undone.filter_map(|result| Some(format!("Not restored: {}", result.err()?)));
            let context = format!("cannot move {}", from.display());
            return Err(error_at(to)(error).about(context).with_causes(stuck));
        }
    }
    Ok(())
}

pub fn run(program: &str, arguments: &[&str]) -> Result<(), Problem> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(error_at(program))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!(
            "{program} failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )
        .into())
    }
}

/// Turns an I/O error into one that names this path.
pub fn error_at(path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Problem {
    move |error| format!("{}: {}", path.as_ref().display(), go::os_error(&error)).into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Every path below a directory, with the content of the files.
    fn tree(directory: &Path) -> BTreeMap<PathBuf, Option<String>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                found.extend(tree(&path));
            }
            let content = fs::read_to_string(&path).ok();
            found.insert(path, content);
        }
        found
    }

    /// Two destinations, `a` and `b`, with the same files.
    fn destinations() -> TempDir {
        let top = tempfile::tempdir().unwrap();
        for destination in ["a", "b"].map(|name| top.path().join(name)) {
            fs::create_dir_all(destination.join("obsolete")).unwrap();
            for name in ["same", "changed", "obsolete/file"] {
                fs::write(destination.join(name), "old").unwrap();
            }
        }
        top
    }

    fn stage(top: &Path) -> [Staging; 2] {
        ["a", "b"].map(|name| {
            let mut staging = Staging::new(top.join(name)).unwrap();
            staging.write("same", b"old").unwrap();
            staging.write("changed", b"new").unwrap();
            staging.write("added", b"new").unwrap();
            staging.obsolete = vec!["obsolete".to_owned(), "absent".to_owned()];
            staging
        })
    }

    #[test]
    fn a_commit_backs_up_only_what_it_changes_or_removes() {
        let top = destinations();

        let lines = commit(&stage(top.path())).unwrap();

        assert_eq!(lines.len(), 2);
        let backups = Path::new(lines[0].strip_prefix("Moved changed, obsolete to ").unwrap());
        let destination = top.path().join("a");
        let expected = [
            (destination.join("same"), "old"),
            (destination.join("changed"), "new"),
            (destination.join("added"), "new"),
            (backups.join("changed"), "old"),
            (backups.join("obsolete/file"), "old"),
        ];
        let mut files = tree(&destination);
        files.retain(|_, content| content.is_some());
        assert_eq!(
            files,
            BTreeMap::from(expected.map(|(path, text)| (path, Some(text.to_owned()))))
        );
    }

    #[test]
    fn a_failed_rename_restores_every_destination() {
        for index in 0..2 {
            for name in ["same", "changed", "added"] {
                let top = destinations();
                let before = tree(top.path());
                let stagings = stage(top.path());
                fs::remove_file(stagings[index].path(name)).unwrap();

                let problem = commit(&stagings).unwrap_err();

                assert!(
                    problem.to_string().contains(&stagings[index].path(name)),
                    "{problem}"
                );
                drop(stagings);
                assert_eq!(tree(top.path()), before, "{name} of destination {index}");
            }
        }
    }

    #[test]
    fn a_commit_that_cannot_create_backups_changes_no_file_and_keeps_earlier_backups() {
        let top = destinations();
        fs::create_dir_all(top.path().join("a").join(BACKUPS).join("earlier")).unwrap();
        fs::write(top.path().join("b").join(BACKUPS), "not a directory").unwrap();
        let before = tree(top.path());

        commit(&stage(top.path())).unwrap_err();
        assert_eq!(tree(top.path()), before);
    }

    #[test]
    fn a_file_that_cannot_be_restored_is_named_and_the_others_are_restored() {
        let top = destinations();
        let path = |name: &str| top.path().join(name);
        // The third rename overwrites the result of the second.
        let renames = [("b", "c"), ("a/same", "x"), ("a/changed", "x"), ("absent", "y")];

        let problem = rename_all(&renames.map(|(from, to)| (path(from), path(to)))).unwrap_err();

        let expected = format!(
            "Not restored: {}: no such file or directory",
            path("a/same").display()
        );
        assert_eq!(problem.causes(), [expected]);
        assert!(path("b").exists() && path("a/changed").exists());
    }
}
