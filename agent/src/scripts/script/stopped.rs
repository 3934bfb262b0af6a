//! Reports a script that a signal has stopped.
//!
//! A script's process group is never the terminal's foreground group. If any of its processes prompts there, as
//! `sudo` and `ssh` do, the kernel stops the whole group, including the process that the agent has started.

/// Waits until the script with this process ID is stopped, and logs why. Returns without logging if it exits.
#[cfg(any(target_os = "linux", target_os = "freebsd"))]
pub(super) async fn warn_when_stopped(command: &str, id: u32) {
    use std::time::Duration;

    use nix::sys::signal::Signal;
    use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
    use nix::unistd::Pid;
    use tracing::warn;

    const POLL_INTERVAL: Duration = Duration::from_secs(1);

    let Ok(id) = i32::try_from(id).map(Pid::from_raw) else {
        return;
    };
    // Without `WEXITED`, the exit status stays for the task that runs the script.
    let signal = loop {
        match waitid(Id::Pid(id), WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG) {
            Ok(WaitStatus::StillAlive) => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(WaitStatus::Stopped(_, signal)) => break signal,
            _ => return,
        }
    };

    if matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU) {
        warn!(target: "agent", "Script '{command}' is stopped because it tried to use the terminal, which handlers \
            and other scripts cannot do. End it with 'kill -KILL -{id}', and make it run without a prompt, as \
            with 'sudo -n' or 'ssh -o BatchMode=yes'");
    } else {
        warn!(target: "agent", "Script '{command}' is stopped by {signal}. Resume it with 'kill -CONT -{id}'");
    }
}

/// Does nothing: Windows has no job control, and `nix` offers no `waitid` on the other systems.
#[cfg(not(any(target_os = "linux", target_os = "freebsd")))]
pub(super) async fn warn_when_stopped(_command: &str, _id: u32) {}
