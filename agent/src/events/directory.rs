//! Event handlers in a directory (`handler_dir`). A file there is a program. It names its event in its file
//! name, or in its *header*: comment lines of the form `fyrd-KEY: VALUE` before the first line of code.

mod cache;
mod copies;
mod header;
mod listing;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use fyrd_keys::replace::is_sharing_violation;
use tokio::time::sleep;
use tracing::info;

use super::filter::EventFilter;
use super::rule::DefinitionError;
use super::spec::HandlerSpec;
use crate::go;
pub(super) use cache::HeaderCache;
pub(crate) use copies::backup_copy_warnings;
use fyrd_runtime::blocking;
use header::{Header, MisplacedHeaderLine};
use listing::Listing;

/// The maximum number of executables. More than this indicates a wrong setting, such as the path of a data
/// directory.
const HANDLER_FILES_MAX: usize = 1000;

/// The number of other files that a scan opens, to report those that are meant as handlers.
const EXAMINED_OTHER_FILES_MAX: usize = 1000;

/// The time without a change after which a file counts as complete. Before that, a program may still be
/// writing it.
const WRITE_SETTLE_TIME: Duration = Duration::from_secs(1);

/// The maximum number of times that the agent waits [`WRITE_SETTLE_TIME`] for a file that keeps changing.
pub(super) const MAX_SETTLE_WAITS: u32 = 10;

/// How long a handler is kept, and its runs wait, while its file is missing or cannot run.
pub(super) const MISSING_FILE_GRACE: Duration = Duration::from_secs(10);

pub(super) const MISSING_FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a scan or a run waits for files that another program holds exclusively.
const HELD_TIMEOUT: Duration = Duration::from_secs(2);

const HELD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The handlers of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandlerDirectory {
    /// The handlers, sorted by path.
    pub handlers: Vec<HandlerSpec>,
    /// The files that look like handlers but cannot run.
    pub ignored: Vec<IgnoredFile>,
    /// The executables that name no event. Sorted.
    pub retired: Vec<PathBuf>,
    /// The number of files of any kind, on which the cost of a scan depends.
    pub file_count: usize,
    /// True if an executable changed a moment ago, and may not be complete.
    pub is_changing: bool,
}

/// A file that looks like a handler and cannot run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IgnoredFile {
    /// The file.
    pub path: PathBuf,
    /// The reason, and what the operator can do.
    pub reason: String,
    /// Whether the reason lies in the file itself.
    pub cause: Cause,
}

/// The kind of reason for which a file or directory is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Its name, contents or permissions.
    Invalid,
    /// An error that says nothing about the handler, such as an I/O error or a lack of file descriptors.
    ReadError,
    /// On Windows, another program holds it exclusively, as backup programs do.
    Held,
}

impl Cause {
    pub(super) fn of(error: &io::Error) -> Cause {
        if is_sharing_violation(error) {
            Cause::Held
        } else if is_absent(error) || error.kind() == io::ErrorKind::PermissionDenied {
            Cause::Invalid
        } else {
            Cause::ReadError
        }
    }
}

impl IgnoredFile {
    fn new(path: PathBuf, reason: &IgnoreReason) -> IgnoredFile {
        IgnoredFile {
            path,
            reason: reason.to_string(),
            cause: match reason {
                IgnoreReason::Unreadable(error) => Cause::of(error),
                _ => Cause::Invalid,
            },
        }
    }

    fn is_just_emptied(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|metadata| {
            let is_recent = time_since_change(&metadata).is_some_and(|age| age < MISSING_FILE_GRACE);
            is_recent && metadata.len() == 0 && is_executable(&self.path, &metadata)
        })
    }

    /// True if this is the handler's file or directory, and the handler may still be valid.
    pub(super) fn hides(&self, handler: &HandlerSpec) -> bool {
        let file = handler.file.as_ref();
        self.cause != Cause::Invalid && file.is_some_and(|file| file.starts_with(&self.path))
    }
}

impl HandlerDirectory {
    /// Reads the handlers in a directory and in its direct subdirectories. All held files share one timeout.
    pub fn read(directory: &Path) -> io::Result<HandlerDirectory> {
        HandlerDirectory::reread(directory, &mut HeaderCache::default())
    }

    /// Like [`HandlerDirectory::read`], with the headers from the previous call.
    pub(super) fn reread(directory: &Path, headers: &mut HeaderCache) -> io::Result<HandlerDirectory> {
        retry_while_held(
            || Ok(HandlerDirectory::examine(Listing::read(directory)?, headers)),
            |read: &io::Result<HandlerDirectory>| match read {
                Ok(found) => found.ignored.iter().any(|file| file.cause == Cause::Held),
                Err(error) => is_sharing_violation(error),
            },
        )
    }

    fn examine(listing: Listing, headers: &mut HeaderCache) -> HandlerDirectory {
        let Listing {
            executables,
            others,
            unreadable,
        } = listing;
        let mut found = HandlerDirectory {
            file_count: executables.len() + others.len(),
            ..HandlerDirectory::default()
        };
        for (path, error) in unreadable {
            found
                .ignored
                .push(IgnoredFile::new(path, &IgnoreReason::Unreadable(error)));
        }
        if let Some(first) = executables.get(HANDLER_FILES_MAX) {
            found.ignored.push(IgnoredFile {
                path: first.clone(),
                reason: format!(
                    "the directory has more than {HANDLER_FILES_MAX} executables, so this one and all later \
                    ones are skipped"
                ),
                cause: Cause::Invalid,
            });
        }

        let mut files: Vec<&PathBuf> = executables.iter().take(HANDLER_FILES_MAX).collect();
        found.is_changing = files.iter().any(|path| {
            let metadata = fs::metadata(path);
            metadata
                .is_ok_and(|metadata| time_since_change(&metadata).is_some_and(|age| age < WRITE_SETTLE_TIME))
        });
        files.extend(others.iter().take(EXAMINED_OTHER_FILES_MAX));
        files.sort();

        headers.begin_scan();
        for path in files {
            match read_file(path, headers) {
                Ok(handler) => found.handlers.extend(handler),
                Err(reason) => {
                    if matches!(reason, IgnoreReason::NoEvent) {
                        found.retired.push(path.clone());
                    }
                    found.ignored.push(IgnoredFile::new(path.clone(), &reason));
                }
            }
        }
        found
    }
}

/// Gives an executable that has just been emptied the grace period of a missing file. Call this before the agent starts:
/// without that handler, it would drop the handler's stored runs and missed events.
pub(crate) async fn wait_for_emptied_files(directory: &Path) {
    let deadline = Instant::now() + MISSING_FILE_GRACE;
    let mut has_waited = false;
    while Instant::now() < deadline
        && let Ok(found) = HandlerDirectory::read(directory)
    {
        match found.ignored.iter().find(|file| file.is_just_emptied()) {
            Some(file) if !has_waited => {
                let path = file.path.display();
                info!(target: "agent", "The handler {path} is empty; waiting up to {MISSING_FILE_GRACE:?} for it");
            }
            Some(_) => {}
            None if has_waited && found.is_changing => {}
            None => return,
        }
        has_waited = true;
        sleep(MISSING_FILE_POLL_INTERVAL).await;
    }
}

/// What a handler's file holds when a run is about to start.
pub(super) enum CurrentFile {
    Handler(Box<HandlerSpec>),
    /// It is gone or cannot run, which a deployment may be about to correct.
    Unusable,
    /// It names no event any more.
    Retired,
}

/// Reads the file of the handler `known` once it is written. If it cannot be read, the run goes ahead with `known`, and
/// reports its own result.
pub(super) async fn current_file(file: &Path, known: &HandlerSpec) -> CurrentFile {
    wait_until_written(file).await;

    let path = file.to_owned();
    let read = blocking::run(move || read_file(&path, &mut HeaderCache::default())).await;
    match read.unwrap_or_else(|error| Err(IgnoreReason::Unreadable(error))) {
        Ok(Some(handler)) => CurrentFile::Handler(Box::new(handler)),
        Err(IgnoreReason::NoEvent) => CurrentFile::Retired,
        Err(IgnoreReason::Unreadable(error)) if Cause::of(&error) != Cause::Invalid => {
            CurrentFile::Handler(Box::new(known.clone()))
        }
        _ => CurrentFile::Unusable,
    }
}

/// Waits until an executable has not changed for a moment, because a program may still be writing it.
async fn wait_until_written(file: &Path) {
    for _ in 0..MAX_SETTLE_WAITS {
        let path = file.to_owned();
        let metadata = blocking::run(move || metadata_once_free(&path)).await.flatten();
        let executable = metadata.ok().filter(|metadata| is_executable(file, metadata));
        match executable.as_ref().and_then(time_since_change) {
            Some(age) if age < WRITE_SETTLE_TIME => sleep(WRITE_SETTLE_TIME - age).await,
            _ => break,
        }
    }
}

/// A file's metadata. Windows cannot execute a file that another program holds, so this waits for that first.
fn metadata_once_free(file: &Path) -> io::Result<fs::Metadata> {
    if cfg!(windows) {
        retry_while_held(
            || fs::File::open(file),
            |opened| opened.as_ref().is_err_and(is_sharing_violation),
        )?;
    }
    fs::metadata(file)
}

fn retry_while_held<T>(mut attempt: impl FnMut() -> T, is_held: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + HELD_TIMEOUT;
    loop {
        let result = attempt();
        if !is_held(&result) || Instant::now() >= deadline {
            return result;
        }
        std::thread::sleep(HELD_POLL_INTERVAL);
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

/// The time since a file's last change. `None` if the change lies in the future, because the clock was set.
fn time_since_change(metadata: &fs::Metadata) -> Option<Duration> {
    change_time(metadata)?.elapsed().ok()
}

/// The time of a file's last change. This is the inode's change time (ctime), because a copied file can keep
/// the old modification time of its contents.
fn change_time(metadata: &fs::Metadata) -> Option<SystemTime> {
    cfg_select! {
        unix => {
            use std::os::unix::fs::MetadataExt;
            let seconds = Duration::from_secs(metadata.ctime().try_into().ok()?);
            let nanos = Duration::from_nanos(metadata.ctime_nsec().try_into().ok()?);
            SystemTime::UNIX_EPOCH.checked_add(seconds + nanos)
        }
        _ => metadata.modified().ok(),
    }
}

/// The reason why a file is ignored.
#[derive(Debug, thiserror::Error)]
enum IgnoreReason {
    #[cfg_attr(unix, error("it is not executable: chmod +x {0}"))]
    #[cfg_attr(
        not(unix),
        error(
            "Windows runs only .cmd, .bat, .exe and .com files: add a .cmd file that starts {0}, for a PowerShell script \
             with 'powershell -NoProfile -ExecutionPolicy Bypass -File'"
        )
    )]
    NotExecutable(String),
    #[error("it is empty")]
    Empty,
    #[cfg(unix)]
    #[error(
        "it is writable by its group or by others, who could make the agent run anything: chmod go-w {0}"
    )]
    WritableByOthers(String),
    #[cfg(unix)]
    #[error("it is not owned by root or the agent's user: chown root {0}")]
    WrongOwner(String),
    #[error(
        "no event triggers it: name it after an event, such as member-failed.sh, or add the line '# fyrd-on: \
        EVENT'"
    )]
    NoEvent,
    #[error("no event triggers it, although {0}")]
    MisplacedHeader(MisplacedHeaderLine),
    #[error("{0}. Without that line, the handler would run more often than intended")]
    IgnoredCondition(MisplacedHeaderLine),
    #[error("{0}")]
    InvalidHeader(DefinitionError),
    #[error("it cannot be read: {}", go::os_error(.0))]
    Unreadable(io::Error),
}

/// True for the names of hidden files, and of the backup or disabled copies that editors and package managers
/// create.
pub(crate) fn is_hidden_or_backup(name: &str) -> bool {
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    name.starts_with(['.', '#'])
        || name.ends_with('~')
        || ["bak", "old", "orig", "save", "new", "tmp", "sample", "disabled"].contains(&extension)
        || extension.starts_with("dpkg-")
        || extension.starts_with("ucf-")
        || extension.starts_with("rpm")
}

/// True if a file's name marks it as documentation, such as a README next to the handlers.
fn is_documentation(path: &Path) -> bool {
    let name = path
        .file_name()
        .map_or(String::new(), |name| name.to_string_lossy().to_lowercase());
    let extensions = [".md", ".markdown", ".txt", ".rst", ".adoc", ".org", ".html"];
    ["readme", "license", "copying", "changelog"].contains(&&*name)
        || extensions.iter().any(|extension| name.ends_with(extension))
}

/// Reads the handler that a file defines. Returns `None` if the file is not meant as a handler.
fn read_file(path: &Path, headers: &mut HeaderCache) -> Result<Option<HandlerSpec>, IgnoreReason> {
    let metadata = match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => metadata,
        Err(error) if Cause::of(&error) != Cause::Invalid => return Err(IgnoreReason::Unreadable(error)),
        // The file was removed after the directory was read, or is not a regular file.
        _ => return Ok(None),
    };

    let named_event = event_from_file_name(path);
    let Header {
        mut definition,
        parse_result: result,
        misplaced,
    } = match headers.read(path) {
        Ok(found) => found,
        // A held file fails the start, which one that cannot run anyway must not do.
        Err(error) if is_sharing_violation(&error) && !is_executable(path, &metadata) => return Ok(None),
        Err(error) if named_event.is_some() || is_executable(path, &metadata) => {
            return Err(IgnoreReason::Unreadable(error));
        }
        Err(_) => return Ok(None),
    };

    let shown = path.display().to_string();
    let names_event = |line: &MisplacedHeaderLine| line.key == "on";
    if !is_executable(path, &metadata) {
        let is_meant_as_handler =
            named_event.is_some() || definition.on.is_some() || misplaced.iter().any(names_event);
        return if is_meant_as_handler && !is_documentation(path) {
            Err(IgnoreReason::NotExecutable(shown))
        } else {
            Ok(None)
        };
    }

    // A download empties the file first. It would then run without its conditions.
    if metadata.len() == 0 && !is_documentation(path) {
        return Err(IgnoreReason::Empty);
    }

    result.map_err(IgnoreReason::InvalidHeader)?;
    check_permissions(&metadata, shown.clone())?;

    definition.on = definition.on.or(named_event);
    if definition.on.is_none() {
        return match misplaced.into_iter().find(names_event) {
            _ if is_documentation(path) => Ok(None),
            Some(line) => Err(IgnoreReason::MisplacedHeader(line)),
            None => Err(IgnoreReason::NoEvent),
        };
    }

    if let Some(line) = misplaced.iter().find(|line| line.restricts) {
        return Err(IgnoreReason::IgnoredCondition(line.clone()));
    }

    let mut spec = HandlerSpec::from_file(path, definition).map_err(IgnoreReason::InvalidHeader)?;
    let misplaced = misplaced.into_iter().next().map(|line| line.to_string());
    spec.warning = spec
        .warning
        .or(misplaced)
        .map(|warning| format!("{shown}: {warning}"));
    Ok(Some(spec))
}

/// The event in a file's name, such as `member-join`, or `user-deploy` for `user:deploy`. A file extension does not
/// matter.
fn event_from_file_name(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    let name = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
    let event = ["user-", "query-"]
        .into_iter()
        .find_map(|kind| {
            Some(format!(
                "{}:{}",
                &kind[..kind.len() - 1],
                name.strip_prefix(kind)?
            ))
        })
        .unwrap_or_else(|| name.to_owned());
    EventFilter::parse(&event).is_valid().then_some(event)
}

#[cfg(unix)]
fn is_executable(_: &Path, metadata: &fs::Metadata) -> bool {
    use std::os::unix::fs::PermissionsExt;
    metadata.permissions().mode() & 0o111 != 0
}

/// Windows decides by a file's extension whether the file can run.
#[cfg(not(unix))]
fn is_executable(path: &Path, _: &fs::Metadata) -> bool {
    let extension = path
        .extension()
        .map(|extension| extension.to_string_lossy().to_lowercase());
    extension.is_some_and(|extension| ["cmd", "bat", "exe", "com"].contains(&&*extension))
}

/// Refuses a file that other users can change, because they could make the agent run any program.
#[cfg(unix)]
fn check_permissions(metadata: &fs::Metadata, shown: String) -> Result<(), IgnoreReason> {
    use std::os::unix::fs::MetadataExt;
    if metadata.mode() & 0o022 != 0 {
        return Err(IgnoreReason::WritableByOthers(shown));
    }
    if ![0, nix::unistd::geteuid().as_raw()].contains(&metadata.uid()) {
        return Err(IgnoreReason::WrongOwner(shown));
    }
    Ok(())
}

/// Accepts every file. On Windows, the agent warns about permissions at its start instead, because refusing a
/// file would stop handlers that work.
#[cfg(not(unix))]
fn check_permissions(_: &fs::Metadata, _: String) -> Result<(), IgnoreReason> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::header::HEADER_MAX_BYTES;
    use super::*;

    fn write_file(directory: &Path, name: &str, mode: u32, text: &str) {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn handler_file_gets_its_event_from_its_name_or_header() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "member-join", 0o755, "#!/bin/sh\n");
        write_file(directory, "user-deploy.sh", 0o755, "#!/bin/sh\n");
        write_file(directory, "query-load.py", 0o755, "#!/usr/bin/env python3\n");
        write_file(
            directory,
            "hooks/notify",
            0o755,
            "#!/bin/sh\n# About.\n\n# fyrd-on: member-failed,member-leave\n# fyrd-once: yes\nfyrd-on: user\n",
        );
        write_file(directory, "hooks/deeper/member-join", 0o755, "#!/bin/sh\n");
        for name in [
            ".member-join",
            "member-join~",
            "member-join.old",
            "member-join.dpkg-old",
            "member-join.rpmsave",
            "member-join.ucf-dist",
            "user.disabled",
        ] {
            write_file(directory, name, 0o755, "#!/bin/sh\n");
        }
        write_file(directory, "README.md", 0o644, "member-join\n");
        write_file(directory, "LICENSE", 0o755, "");
        write_file(directory, "functions.sh", 0o644, "notify() { :; }\n");

        let found = HandlerDirectory::read(directory).unwrap();

        assert_eq!(found.ignored, []);
        let shown: Vec<String> = found
            .handlers
            .iter()
            .map(|handler| handler.text.replace(&format!("{}/", directory.display()), ""))
            .collect();
        assert_eq!(
            shown,
            [
                "member-failed,member-leave=hooks/notify",
                "member-join=member-join",
                "query:load=query-load.py",
                "user:deploy=user-deploy.sh",
            ]
        );
        assert!(found.handlers[0].conditions.once.is_some());
    }

    #[test]
    fn ignored_files_are_reported_with_the_reason_and_the_fix() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "a", 0o755, "#!/bin/sh\n");
        write_file(directory, "b", 0o755, "# fyrd-onn: user\n");
        write_file(directory, "c", 0o755, "# fyrd-on: usr\n");
        write_file(directory, "d", 0o644, "# fyrd-on: user\n");
        write_file(directory, "e", 0o644, "set -eu\n# fyrd-on: user\n");
        write_file(directory, "member-join", 0o644, "");
        write_file(directory, "user", 0o775, "#!/bin/sh\n");

        let found = HandlerDirectory::read(directory).unwrap();

        assert_eq!(found.handlers, []);
        for (ignored, expected) in found.ignored.iter().zip([
            "no event triggers it: name it",
            "unknown key 'onn'",
            "unknown event 'usr'",
            "it is not executable: chmod +x",
            "it is not executable: chmod +x",
            "it is not executable: chmod +x",
            "it is writable by its group or by others",
        ]) {
            assert!(ignored.reason.starts_with(expected), "{ignored:?}");
        }
        assert_eq!(found.ignored.len(), 7);
    }

    #[test]
    fn an_unreadable_file_is_reported_only_if_it_looks_like_a_handler() {
        for (name, mode, is_reported) in [
            ("member-join", 0o200, true),
            ("notify", 0o300, true),
            ("token", 0o200, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            write_file(directory, name, mode, "");
            // Root can read every file.
            if fs::read(directory.join(name)).is_ok() {
                return;
            }
            let ignored = HandlerDirectory::read(directory).unwrap().ignored;
            let reasons: Vec<_> = ignored.iter().map(|ignored| &*ignored.reason).collect();
            let expected = is_reported.then_some("it cannot be read: permission denied");
            assert_eq!(reasons, expected.as_slice(), "{name}");
        }
    }

    #[test]
    fn misplaced_or_malformed_header_lines_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let long = format!("#!/bin/sh\n#{}\n# fyrd-on: user\n", "x".repeat(HEADER_MAX_BYTES));

        for (number, (text, expected)) in [
            (
                "#!/bin/sh\nset -eu\n\n# fyrd-on: user\n",
                "line 4 has fyrd-on; it must be a comment before the first line of code",
            ),
            (
                "#!/usr/bin/env node\n\"use strict\"\n// fyrd-on: user\n",
                "line 3 has fyrd-on; it must be a comment before the first line of code",
            ),
            (
                "#!/usr/bin/python3\n\"\"\"Tells.\n\nfyrd-on: user\n\"\"\"\n",
                "line 4 has fyrd-on; it must be a comment before the first line of code",
            ),
            (
                "#!/bin/sh\n# Fyrd-On: user\n",
                "line 2 has fyrd-on; it must have the form '# fyrd-KEY: VALUE'",
            ),
            (
                "#!/bin/sh\n# fyrd_on = user\n",
                "line 2 has fyrd-on; it must have the form '# fyrd-KEY: VALUE'",
            ),
            (
                "#!/bin/sh\r# fyrd-on: user\r",
                "line 2 has fyrd-on; that line only works with Unix line endings",
            ),
            (
                "#!/bin/sh\r\nset -eu\r\n# fyrd-on: user\r\n",
                "line 3 has fyrd-on; it must be a comment before the first line of code",
            ),
            (
                "# Fyrd-On: user",
                "line 1 has fyrd-on; it must have the form '# fyrd-KEY: VALUE'",
            ),
            (
                &long,
                "line 3 has fyrd-on; it must be within the first 4096 bytes",
            ),
        ]
        .into_iter()
        .enumerate()
        {
            let name = format!("handler{number}");
            write_file(directory, &name, 0o755, text);

            let found = HandlerDirectory::read(directory).unwrap();
            let reason = &found.ignored[0].reason;
            assert!(
                reason.starts_with("no event triggers it, although ") && reason.contains(expected),
                "{text}: {reason}"
            );
            fs::remove_file(directory.join(name)).unwrap();
        }

        // Documentation is not reported, even if it looks like a handler.
        write_file(directory, "README.md", 0o644, "# fyrd-on: user\n");
        write_file(directory, "user-deploy.txt", 0o644, "");
        assert_eq!(
            HandlerDirectory::read(directory).unwrap(),
            HandlerDirectory {
                file_count: 2,
                ..HandlerDirectory::default()
            }
        );
    }

    /// The handler is named after its file. A header line that ends exactly at the size limit still applies.
    #[test]
    fn handler_with_a_misplaced_header_line_is_loaded_with_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(
            directory,
            "user",
            0o755,
            "# fyrd-once: yes\nset -eu\n# fyrd-timeout: 1m\n# fyrd-at is not needed here\n",
        );
        let handler = HandlerDirectory::read(directory).unwrap().handlers.remove(0);
        assert_eq!(handler.name, "user");
        assert_eq!(handler.file, Some(directory.join("user")));
        let warning = handler.warning.unwrap();
        assert!(warning.contains("user: line 3 has fyrd-timeout"), "{warning}");

        let line = "\n# fyrd-once: yes\n";
        write_file(
            directory,
            "user",
            0o755,
            &("#".repeat(HEADER_MAX_BYTES - line.len()) + line),
        );
        let handler = HandlerDirectory::read(directory).unwrap().handlers.remove(0);
        assert!(handler.conditions.once.is_some());
        assert_eq!(handler.warning, None);
    }

    #[test]
    fn executables_beyond_the_limit_are_skipped_and_reported() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "user", 0o755, "#!/bin/sh\n");
        for number in 0..HANDLER_FILES_MAX {
            write_file(directory, &format!("{number}.txt"), 0o755, "");
        }
        let found = HandlerDirectory::read(directory).unwrap();
        assert_eq!(found.handlers, []);
        assert_eq!(found.ignored[0].path, directory.join("user"));
    }

    #[test]
    fn handler_that_belongs_to_another_user_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "user", 0o755, "#!/bin/sh\n");
        // Only root can give a file away.
        if std::os::unix::fs::chown(directory.join("user"), Some(54321), None).is_err() {
            return;
        }
        let found = HandlerDirectory::read(directory).unwrap();
        assert_eq!(found.handlers, []);
        assert!(found.ignored[0].reason.starts_with("it is not owned by root"));
    }

    #[tokio::test]
    async fn directory_counts_as_changing_only_just_after_an_executable_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "hooks/user", 0o755, "#!/bin/sh\n");
        let file = directory.join("hooks/user");
        wait_until_written(&file).await;
        write_file(directory, "hooks/run.log", 0o644, "");
        assert!(!HandlerDirectory::read(directory).unwrap().is_changing);

        write_file(directory, "hooks/query", 0o755, "#!/bin/sh\n");
        assert!(HandlerDirectory::read(directory).unwrap().is_changing);
    }

    /// Only such a file gets no grace period.
    #[test]
    fn only_a_valid_executable_without_an_event_is_retired() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for name in ["user", "query", "no-event"] {
            write_file(directory, name, 0o755, "#!/bin/sh\n");
        }
        write_file(directory, "unsafe", 0o777, "#!/bin/sh\n");
        let listing = Listing::read(directory).unwrap();
        fs::remove_file(directory.join("user")).unwrap();
        write_file(directory, "query", 0o644, "");

        let found = HandlerDirectory::examine(listing, &mut HeaderCache::default());
        assert_eq!(found.retired, [directory.join("no-event")]);
    }

    #[tokio::test]
    async fn the_start_waits_until_a_file_that_has_just_been_emptied_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        write_file(directory, "deploy", 0o755, "");
        let download = async {
            for content in ["#!/bin/sh\n", "#!/bin/sh\n# fyrd-on: user\n"] {
                sleep(Duration::from_millis(200)).await;
                write_file(directory, "deploy", 0o755, content);
            }
        };
        let start = async {
            wait_for_emptied_files(directory).await;
            HandlerDirectory::read(directory).unwrap()
        };

        let (found, ()) = tokio::join!(start, download);
        assert_eq!(found.handlers.len(), 1);
    }

    #[test]
    fn held_file_is_retried_until_it_is_free_or_the_timeout_ends() {
        let mut attempts = 1..;
        assert_eq!(
            retry_while_held(|| attempts.next(), |attempt| *attempt == Some(1)),
            Some(2)
        );
        let began = Instant::now();
        retry_while_held(|| (), |()| true);
        assert!(began.elapsed() >= HELD_TIMEOUT);
    }
}
