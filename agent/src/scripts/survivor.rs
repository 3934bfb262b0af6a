//! Lets a script outlive the agent that started it, and lets the next agent take it over.
//!
//! A pipe without a reader kills its writers with SIGPIPE, and a file would grow without bound. So the output of a
//! script that the agent lets go of is read by `cat >/dev/null`, which exits with the last writer. A killed agent cannot
//! start it. On Linux the script's own descriptor then keeps the pipe open, until the next agent starts the reader.

use std::convert::Infallible;
use std::io::PipeWriter;
use std::time::{Duration, SystemTime};

use tokio::time::{sleep, timeout};
use tracing::warn;

use fyrd_runtime::snapshot::Process;

/// The time that a script gets to end by itself after SIGTERM.
pub(super) const LAST_WORDS: Duration = Duration::from_secs(1);

/// The interval at which a survivor is checked. Only its parent can wait for a process.
const SURVIVOR_POLL: Duration = Duration::from_millis(50);

/// The longest wait for a survivor that the agent must not end.
const SURVIVOR_WAIT: Duration = Duration::from_secs(60);

/// The time until the first warning that a survivor still holds up other handlers.
const FIRST_REMINDER: Duration = Duration::from_secs(5);

/// The interval between further warnings.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a script that has just started; `None` if it has exited, or the system does not tell. `output` is the
/// result of [`keep_open`].
pub(crate) fn identify(id: u32, output: Option<u64>) -> Option<Process> {
    Some(Process {
        id,
        birth: birth(id)?,
        started: u64::try_from(time_of_day().as_millis()).ok(),
        output,
    })
}

/// True if this process still runs.
pub(crate) fn is_running(process: &Process) -> bool {
    birth(process.id).as_ref() == Some(&process.birth)
}

/// True if the agent is the first process of a container. The kernel kills all others when it exits.
pub(crate) fn is_init() -> bool {
    std::process::id() == 1
}

/// True if this script of the last agent is known to have ended with its container or host. Only Linux names the boot.
pub(crate) fn was_killed(process: &Process) -> bool {
    is_init() || cfg!(target_os = "linux") && (!process.birth.starts_with(&boot()) || predates_init(process))
}

/// True if the process has started before process 1. A container has the boot ID of its host, so only this shows its restart.
fn predates_init(process: &Process) -> bool {
    let ticks = |birth: &str| birth.rsplit_once(' ')?.1.parse::<u64>().ok();
    let init = birth(1).and_then(|birth| ticks(&birth));
    ticks(&process.birth)
        .zip(init)
        .is_some_and(|(script, init)| script < init)
}

/// Waits until a script of the last agent has exited. Ends it once it has run for `limit`, and then returns true.
pub(crate) async fn adopt(process: &Process, limit: Option<Duration>) -> bool {
    #[cfg(target_os = "linux")]
    if let Some(pipe) = process.output.and_then(find_pipe) {
        // Without a reader, the script blocks once the pipe is full, and its timeout ends it.
        let _ = discard(pipe.into());
    }
    let id = process.id;
    let started = process.started.map(Duration::from_millis);
    let age = started.map_or(Duration::ZERO, |started| time_of_day().saturating_sub(started));
    let limit = limit.unwrap_or(Duration::MAX);
    if !may_end(process) {
        let limit = limit.min(SURVIVOR_WAIT);
        if !exits_within(process, limit).await {
            warn!(target: "agent", "Process {id} is still running after {limit:?}; handlers no longer wait for it");
        }
    } else if !exits_within(process, limit.saturating_sub(age)).await {
        warn!(target: "agent", "Process {id}, a handler of the last agent, timed out after {limit:?}; ending it");
        end(process).await;
        return true;
    }
    false
}

/// Keeps warning that handlers wait for a survivor, which `what` describes. Another restart would not end it.
pub(crate) async fn remind(process: &Process, what: &str) -> Infallible {
    let id = process.id;
    let cure = match (cfg!(windows), may_end(process)) {
        (true, _) => format!("taskkill /F /T /PID {id}"),
        (false, true) => format!("kill -TERM -{id}"),
        (false, false) => format!("kill {id}"),
    };
    sleep(FIRST_REMINDER).await;
    loop {
        warn!(target: "agent", "{what}, and later runs still wait for it. If it hangs, end it with '{cure}', and set handler_timeout");
        sleep(REMINDER_INTERVAL).await;
    }
}

async fn exits_within(process: &Process, limit: Duration) -> bool {
    let exited = async {
        while is_running(process) {
            sleep(SURVIVOR_POLL).await;
        }
    };
    timeout(limit, exited).await.is_ok()
}

fn time_of_day() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// False if the process may be another one with the same ID, or has started this agent in its own group.
#[cfg(unix)]
fn may_end(process: &Process) -> bool {
    !process.birth.is_empty() && nix::unistd::getpgrp().as_raw().unsigned_abs() != process.id
}

#[cfg(windows)]
fn may_end(_: &Process) -> bool {
    true
}

/// Sends SIGTERM to the script's process group, waits, and sends SIGKILL.
#[cfg(unix)]
async fn end(process: &Process) {
    use nix::sys::signal::{Signal, killpg};
    let Some(group) = i32::try_from(process.id).ok().filter(|id| *id > 1) else {
        return;
    };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // The group may have ended already.
        let _ = killpg(nix::unistd::Pid::from_raw(group), signal);
        exits_within(process, LAST_WORDS).await;
    }
}

/// Ends the script's process tree. Its job has no name by which this agent could open it.
#[cfg(windows)]
async fn end(process: &Process) {
    let mut taskkill = tokio::process::Command::new("taskkill");
    let _ = taskkill
        .args(["/F", "/T", "/PID", &process.id.to_string()])
        .output()
        .await;
    exits_within(process, LAST_WORDS).await;
}

/// Starts a process that reads a pipe to its end.
#[cfg(unix)]
pub(super) fn discard(pipe: std::os::fd::OwnedFd) -> std::io::Result<()> {
    use std::process::Stdio;
    use tokio::net::unix::pipe::Receiver;
    let is_installed = |cat: &&str| std::path::Path::new(cat).exists();
    let cat = ["/bin/cat", "/usr/bin/cat"].into_iter().find(is_installed);
    let mut cat = tokio::process::Command::new(cat.ok_or(std::io::ErrorKind::NotFound)?);
    let spare = pipe.try_clone()?;
    let pipe = Receiver::from_owned_fd(pipe)?.into_blocking_fd()?;
    cat.env_clear().current_dir("/").process_group(0);
    cat.stdin(pipe).stdout(Stdio::null()).stderr(Stdio::null());
    // All copies of a descriptor share the blocking mode, and the agent must never block on its own copy.
    let spawned = cat.spawn().inspect_err(|_| drop(Receiver::from_owned_fd(spare)));
    spawned.map(drop)
}

/// Makes the writing end of a pipe a reading end, too, so that the pipe never breaks. Returns its inode.
#[cfg(target_os = "linux")]
pub(super) fn keep_open(writer: &mut PipeWriter) -> Option<u64> {
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::os::unix::fs::MetadataExt;
    let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
    let both = std::fs::File::options().read(true).write(true).open(path).ok()?;
    let inode = both.metadata().ok()?.ino();
    *writer = OwnedFd::from(both).into();
    Some(inode)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn keep_open(_: &mut PipeWriter) -> Option<u64> {
    None
}

/// Opens the pipe with this inode for reading. The script may have left it to one of its children, such as `tee`.
#[cfg(target_os = "linux")]
fn find_pipe(inode: u64) -> Option<std::fs::File> {
    let name = std::path::PathBuf::from(format!("pipe:[{inode}]"));
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    let descriptors = processes.flat_map(|process| std::fs::read_dir(process.path().join("fd")));
    let paths = descriptors
        .flatten()
        .flatten()
        .map(|descriptor| descriptor.path());
    let mut ends = paths.filter(|path| std::fs::read_link(path).is_ok_and(|target| target == name));
    ends.find_map(|path| std::fs::File::open(path).ok())
}

/// The boot, and the clock tick in which the process started.
#[cfg(target_os = "linux")]
fn birth(id: u32) -> Option<String> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The command's name, in parentheses, may contain anything. The state follows it, and 19 fields later the start.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    Some(format!("{} {}", boot(), fields.nth(18)?))
}

/// The ID of this boot; empty if the system does not tell.
fn boot() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// A script leads its own process group. Another process with the same ID only costs a bounded wait.
#[cfg(all(unix, not(target_os = "linux")))]
fn birth(id: u32) -> Option<String> {
    let id = nix::unistd::Pid::from_raw(i32::try_from(id).ok().filter(|id| *id > 1)?);
    (nix::unistd::getpgid(Some(id)) == Ok(id)).then(String::new)
}

/// The creation time of the process.
#[cfg(windows)]
fn birth(id: u32) -> Option<String> {
    use winsafe::{HPROCESS, co};
    const STILL_ACTIVE: u32 = 259;
    let process = HPROCESS::OpenProcess(co::PROCESS::QUERY_LIMITED_INFORMATION, false, id).ok()?;
    let (created, ..) = process.GetProcessTimes().ok()?;
    let is_active = process.GetExitCodeProcess().ok()? == STILL_ACTIVE;
    is_active.then(|| format!("{} {}", created.dwHighDateTime, created.dwLowDateTime))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn another_process_with_the_same_id_is_no_survivor() {
        let own = identify(std::process::id(), None).unwrap();
        assert!(is_running(&own));
        let birth = format!("{}0", own.birth);
        assert!(!is_running(&Process { birth, ..own }));
    }

    #[test]
    fn only_a_script_of_another_boot_was_killed() {
        let own = identify(std::process::id(), None).unwrap();
        assert!(!was_killed(&own));
        let birth = format!("another {}", own.birth);
        assert!(was_killed(&Process { birth, ..own }));
    }
}
