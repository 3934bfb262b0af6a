//! Writes the log file. SIGHUP makes the agent reopen the file, so that other programs can move it away.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fyrd_keys::replace;
use tracing::warn;

use crate::daemon::log::form::LogFormat;
use crate::daemon::log::line::{self, LogLine, Sink};
use crate::daemon::log::printer::Printer;
use crate::{go, sandbox};
use fyrd_runtime::problem::Problem;

/// Requests that the log file is reopened before the next line.
#[derive(Clone, Debug, Default)]
pub struct ReopenHandle(Arc<AtomicBool>);

impl ReopenHandle {
    /// Requests that the log file is reopened.
    pub fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Opens the file, and returns an output that appends to it.
pub fn open(path: &str, form: LogFormat) -> Result<(Sink, ReopenHandle), Problem> {
    let failed = |error: &io::Error| {
        let reason = go::open_error(path, error);
        format!("Error opening log file: {reason}{}", sandbox::hint(&reason))
    };
    let mut out = Printer::new(append_to(Path::new(path)).map_err(|error| failed(&error))?);

    let reopen = ReopenHandle::default();
    let path = PathBuf::from(path);
    let reopen_flag = reopen.clone();
    let sink = line::spawn_sink(move |line: LogLine| {
        if reopen_flag.0.swap(false, Ordering::Relaxed) {
            match append_to(&path) {
                Ok(file) => out.replace(file),
                Err(error) => warn!(
                    target: "agent",
                    "Failed to reopen the log file, so logging continues in the old one: {}",
                    go::open_error(&path.display().to_string(), &error)
                ),
            }
        }
        if line.text.is_empty() {
            return;
        }

        let written = |line: &LogLine| format!("{}\n", form.format_line(line).trim_start());
        if let Some(error) = out.print(&written(&line), |lost| written(&lost)) {
            let reason = go::os_error(&error);
            warn!(target: "agent", "Failed to write the log to {}, so lines are being lost: {reason}", path.display());
        }
    })?;
    Ok((sink, reopen))
}

/// Opens or creates a log file.
pub(crate) fn append_to(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.append(true);
    // Only the file's owner and group can read it, because names, tags and payloads are not meant for every user of the
    // host.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o640);
    // If root runs the agent by hand, the service must later be able to open the log. So a new file gets the owner of
    // its directory. An existing file keeps its owner, because a link may lead elsewhere.
    match options.clone().create_new(true).open(path) {
        Ok(file) => {
            replace::give_to_owner_of_directory(&file, path);
            Ok(file)
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => options.create(true).open(path),
        Err(error) => Err(error),
    }
}
