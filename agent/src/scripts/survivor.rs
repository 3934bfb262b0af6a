//! Lets a script outlive the agent that started it, and lets the next agent process adopt that script (a
//! survivor).
//!
//! A pipe without a reader kills its writers with SIGPIPE, and a file would grow without bound. So when the
//! agent detaches from a script, it passes the script's output to `cat >/dev/null`, which exits with the last
//! writer. A killed agent cannot do that. So on Linux the script's end of the pipe is also open for reading,
//! which prevents SIGPIPE until the next agent starts `cat`.

use std::io::PipeWriter;
use std::time::{Duration, SystemTime};

use tokio::time::{sleep, timeout};
use tracing::warn;

use fyrd_runtime::snapshot::Process;

/// How long a script gets to exit after SIGTERM, before it is sent SIGKILL.
pub(super) const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How often the agent checks whether a script of the previous agent has exited. It must poll, because only a
/// process's parent can wait for it.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The longest wait for a script of the previous agent that this agent cannot safely kill.
const UNKILLABLE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The time until the first warning that a script of the previous agent still blocks other handlers.
const FIRST_REMINDER_DELAY: Duration = Duration::from_secs(5);

/// The interval between further warnings.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Describes a script that has just started, so that it can be recognised after a restart even if its process
/// ID is reused. `None` if it has exited, or the system does not report its start. `output` is the inode of
/// its output pipe, from [`reopen_read_write`].
pub(crate) fn identify_process(id: u32, output: Option<u64>) -> Option<Process> {
    Some(Process {
        id,
        birth: start_stamp(id)?,
        started: u64::try_from(unix_time().as_millis()).ok(),
        output,
    })
}

/// True if this process still runs.
pub(crate) fn is_running(process: &Process) -> bool {
    start_stamp(process.id).as_ref() == Some(&process.birth)
}

/// True if the agent is the first process of a container. The kernel kills all others when it exits.
pub(crate) fn is_container_init() -> bool {
    std::process::id() == 1
}

/// True if this script of the previous agent is known to have been killed with its container or host. A
/// reboot can be detected only on Linux, which has a boot ID.
pub(crate) fn was_killed_with_host(process: &Process) -> bool {
    is_container_init()
        || cfg!(target_os = "linux") && (!process.birth.starts_with(&boot_id()) || predates_init(process))
}

/// True if the process started before process 1, which shows that its container has restarted. The boot ID
/// does not show that, because a container has that of its host.
fn predates_init(process: &Process) -> bool {
    let ticks = |birth: &str| birth.rsplit_once(' ')?.1.parse::<u64>().ok();
    let init = start_stamp(1).and_then(|birth| ticks(&birth));
    ticks(&process.birth)
        .zip(init)
        .is_some_and(|(script, init)| script < init)
}

/// Waits until a script of the previous agent has exited. Kills it once it has run for `limit`, and then
/// returns true.
pub(crate) async fn adopt(process: &Process, limit: Option<Duration>) -> bool {
    #[cfg(target_os = "linux")]
    if let Some(pipe) = process.output.and_then(find_pipe) {
        // If no reader can be started, the script blocks once the pipe is full, until its timeout kills it.
        let _ = spawn_discarding_reader(pipe.into());
    }

    let id = process.id;
    let started = process.started.map(Duration::from_millis);
    let age = started.map_or(Duration::ZERO, |started| unix_time().saturating_sub(started));
    let limit = limit.unwrap_or(Duration::MAX);

    if !can_safely_kill(process) {
        let limit = limit.min(UNKILLABLE_WAIT_MAX);
        if !exits_within(process, limit).await {
            warn!(target: "agent", "Process {id} is still running after {limit:?}; handlers no longer wait for it");
        }
    } else if !exits_within(process, limit.saturating_sub(age)).await {
        warn!(target: "agent", "Process {id}, a handler of the last agent, timed out after {limit:?}; ending it");
        terminate(process).await;
        return true;
    }
    false
}

/// Warns at intervals that handlers are waiting for a script of the previous agent, which `what` describes.
/// The warning says how to kill it, because another restart would not.
pub(crate) async fn warn_periodically(process: &Process, what: &str) -> ! {
    let id = process.id;
    let cure = match (cfg!(windows), can_safely_kill(process)) {
        (true, _) => format!("taskkill /F /T /PID {id}"),
        (false, true) => format!("kill -TERM -{id}"),
        (false, false) => format!("kill {id}"),
    };
    sleep(FIRST_REMINDER_DELAY).await;
    loop {
        warn!(target: "agent", "{what}, and later runs still wait for it. If it hangs, end it with '{cure}', and set handler_timeout");
        sleep(REMINDER_INTERVAL).await;
    }
}

async fn exits_within(process: &Process, limit: Duration) -> bool {
    let exited = async {
        while is_running(process) {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    };
    timeout(limit, exited).await.is_ok()
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// True if it is safe to kill the script's process group. False if the process may be another one with the
/// same ID, or if this agent is in that group because the script has started it.
#[cfg(unix)]
fn can_safely_kill(process: &Process) -> bool {
    !process.birth.is_empty() && nix::unistd::getpgrp().as_raw().unsigned_abs() != process.id
}

#[cfg(windows)]
fn can_safely_kill(_: &Process) -> bool {
    true
}

/// Sends SIGTERM to the script's process group, waits, and sends SIGKILL.
#[cfg(unix)]
async fn terminate(process: &Process) {
    use nix::sys::signal::{Signal, killpg};
    let Some(group) = i32::try_from(process.id).ok().filter(|id| *id > 1) else {
        return;
    };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // The group may have ended already.
        let _ = killpg(nix::unistd::Pid::from_raw(group), signal);
        exits_within(process, SIGTERM_GRACE_PERIOD).await;
    }
}

/// Kills the script's process tree with `taskkill`. Its job object has no name by which this agent could open
/// it.
#[cfg(windows)]
async fn terminate(process: &Process) {
    let mut taskkill = tokio::process::Command::new("taskkill");
    let _ = taskkill
        .args(["/F", "/T", "/PID", &process.id.to_string()])
        .output()
        .await;
    exits_within(process, SIGTERM_GRACE_PERIOD).await;
}

/// The path of `cat`. The first call reads the disk, so the agent makes it at startup.
#[cfg(unix)]
pub(crate) fn cat_path() -> Option<&'static str> {
    static PATH: std::sync::OnceLock<Option<&str>> = std::sync::OnceLock::new();
    let is_installed = |cat: &&str| std::path::Path::new(cat).exists();
    *PATH.get_or_init(|| ["/bin/cat", "/usr/bin/cat"].into_iter().find(is_installed))
}

/// Starts a `cat` process that reads a pipe to its end and discards the data.
#[cfg(unix)]
pub(super) fn spawn_discarding_reader(pipe: std::os::fd::OwnedFd) -> std::io::Result<()> {
    use std::process::Stdio;
    use tokio::net::unix::pipe::Receiver;
    let mut cat = tokio::process::Command::new(cat_path().ok_or(std::io::ErrorKind::NotFound)?);
    let spare = pipe.try_clone()?;
    let pipe = Receiver::from_owned_fd(pipe)?.into_blocking_fd()?;
    cat.env_clear().current_dir("/").process_group(0);
    cat.stdin(pipe).stdout(Stdio::null()).stderr(Stdio::null());
    // All copies of a descriptor share the blocking mode, and the agent must never block on its own copy.
    let spawned = cat.spawn().inspect_err(|_| drop(Receiver::from_owned_fd(spare)));
    spawned.map(drop)
}

/// Reopens the write end of a pipe for both reading and writing, so that its holder never gets SIGPIPE.
/// Returns the pipe's inode.
#[cfg(target_os = "linux")]
pub(super) fn reopen_read_write(writer: &mut PipeWriter) -> Option<u64> {
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::os::unix::fs::MetadataExt;
    let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
    let both = std::fs::File::options().read(true).write(true).open(path).ok()?;
    let inode = both.metadata().ok()?.ino();
    *writer = OwnedFd::from(both).into();
    Some(inode)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn reopen_read_write(_: &mut PipeWriter) -> Option<u64> {
    None
}

/// Opens the pipe with this inode for reading. All processes are searched, because only a child of the
/// script, such as `tee`, may still have it open.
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

/// A string that distinguishes this process from others with the same ID: the boot ID, and the clock tick at
/// which it started. `None` if it has exited.
#[cfg(target_os = "linux")]
fn start_stamp(id: u32) -> Option<String> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The command's name, in parentheses, may contain anything. The state follows it, and the start time 19
    // fields later.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    Some(format!("{} {}", boot_id(), fields.nth(18)?))
}

/// The ID of this boot; empty if the system has none.
fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// An empty string if the process leads its own process group, as a script does; otherwise `None`. These
/// systems report no start time, but mistaking another process for the script only costs a bounded wait.
#[cfg(all(unix, not(target_os = "linux")))]
fn start_stamp(id: u32) -> Option<String> {
    let id = nix::unistd::Pid::from_raw(i32::try_from(id).ok().filter(|id| *id > 1)?);
    (nix::unistd::getpgid(Some(id)) == Ok(id)).then(String::new)
}

/// The creation time of the process.
#[cfg(windows)]
fn start_stamp(id: u32) -> Option<String> {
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
    fn process_with_a_reused_id_is_not_mistaken_for_the_script() {
        let own = identify_process(std::process::id(), None).unwrap();
        assert!(is_running(&own));
        let birth = format!("{}0", own.birth);
        assert!(!is_running(&Process { birth, ..own }));
    }

    #[test]
    fn script_from_a_previous_boot_counts_as_killed() {
        let own = identify_process(std::process::id(), None).unwrap();
        assert!(!was_killed_with_host(&own));
        let birth = format!("another {}", own.birth);
        assert!(was_killed_with_host(&Process { birth, ..own }));
    }
}
