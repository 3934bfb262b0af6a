//! Recognises a script that has outlived the agent that started it.

use std::time::Duration;

use fyrd_runtime::snapshot::Process;

/// The interval at which a survivor is checked. Only its parent can wait for a process.
const SURVIVOR_POLL: Duration = Duration::from_millis(50);

/// Identifies the running process with this ID; `None` if there is none, or the system does not tell.
pub(crate) fn identify(id: u32) -> Option<Process> {
    birth(id).map(|birth| Process { id, birth })
}

/// True if this process still runs.
pub(crate) fn is_running(process: &Process) -> bool {
    birth(process.id).as_ref() == Some(&process.birth)
}

/// Waits until the process has exited.
pub(crate) async fn exited(process: &Process) {
    while is_running(process) {
        tokio::time::sleep(SURVIVOR_POLL).await;
    }
}

/// The boot, and the clock tick in which the process started.
#[cfg(target_os = "linux")]
fn birth(id: u32) -> Option<String> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The command's name, in parentheses, may contain anything. The state follows it, and 19 fields later the start.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| !matches!(*state, "Z" | "X"))?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Some(format!("{} {}", boot.trim(), fields.nth(18)?))
}

/// A script leads its own process group. Another process with the same ID only costs a bounded wait.
#[cfg(all(unix, not(target_os = "linux")))]
fn birth(id: u32) -> Option<String> {
    let id = nix::unistd::Pid::from_raw(i32::try_from(id).ok().filter(|id| *id > 1)?);
    (nix::unistd::getpgid(Some(id)) == Ok(id)).then(String::new)
}

#[cfg(not(unix))]
fn birth(_: u32) -> Option<String> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn another_process_with_the_same_id_is_no_survivor() {
        let own = identify(std::process::id()).unwrap();
        assert!(is_running(&own));
        let birth = format!("{}0", own.birth);
        assert!(!is_running(&Process { birth, ..own }));
    }
}
