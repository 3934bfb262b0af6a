//! Overwrites parts of this process's command line, as other processes see it in /proc.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use nix::sys::prctl;
use nix::unistd::geteuid;
use zeroize::Zeroizing;

use crate::go;

/// The reason why the command line is unchanged, at least in part.
#[derive(Debug, thiserror::Error)]
pub(super) enum OverwriteError {
    #[error("{path}: {}", go::os_error(source))]
    File { path: &'static str, source: io::Error },
    #[error("{STAT} does not give the address of the arguments")]
    NoAddress,
}

/// Replaces the ranges that `select` finds in the command line with asterisks.
pub(super) fn overwrite(select: fn(&[u8]) -> Vec<Range<usize>>) -> Result<(), OverwriteError> {
    let line = Zeroizing::new(fs::read(COMMAND_LINE).map_err(failed(COMMAND_LINE))?);
    let stat = fs::read(STAT).map_err(failed(STAT))?;
    let start = arguments_address(&String::from_utf8_lossy(&stat)).ok_or(OverwriteError::NoAddress)?;
    let memory = open_memory().map_err(failed(MEMORY))?;

    // An emulator may report another address, and a write there would corrupt this process.
    let mut found = Zeroizing::new(vec![0; line.len()]);
    if memory.read_exact_at(&mut found, start).is_err() || found != line {
        return Err(OverwriteError::NoAddress);
    }

    for range in select(&line) {
        let asterisks = vec![b'*'; range.len()];
        memory
            .write_all_at(&asterisks, start + range.start as u64)
            .map_err(failed(MEMORY))?;
    }
    Ok(())
}

/// `arg_start` is field 48 in proc_pid_stat(5). Field 2, the name in parentheses, can contain anything.
fn arguments_address(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    fields.nth(48 - 3)?.parse().ok()
}

/// A binary with a file capability is not dumpable, so its memory file belongs to root. Being dumpable for a moment lets
/// nobody attach, because a tracer needs all capabilities of its target.
fn open_memory() -> io::Result<File> {
    let open = || File::options().read(true).write(true).open(MEMORY);
    // The dumpable flag has a third value, with fs.suid_dumpable=2, so the file's owner is the better test.
    if fs::metadata(MEMORY)?.uid() == geteuid().as_raw() {
        return open();
    }

    prctl::set_dumpable(true)?;
    let memory = open();
    prctl::set_dumpable(false)?;
    memory
}

fn failed(path: &'static str) -> impl Fn(io::Error) -> OverwriteError {
    move |source| OverwriteError::File { path, source }
}

const COMMAND_LINE: &str = "/proc/self/cmdline";
const STAT: &str = "/proc/self/stat";
const MEMORY: &str = "/proc/self/mem";
