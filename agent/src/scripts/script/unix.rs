//! Scripts on Unix. Each script has a process group, which the agent terminates with signals.

use std::borrow::Cow;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::process::{ChildStdin, Command};

use crate::scripts::orphans::ScriptPidGuard;
use crate::scripts::script::{OutputBuffer, OutputLimit};
use crate::scripts::shell::{Shell, split};
use crate::scripts::survivor;

/// The interval at which the agent checks whether a process has exited, if it cannot receive SIGCHLD.
#[cfg(target_os = "linux")]
const EXIT_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

/// The reading end of a script's output, with the part that was read so far.
pub struct Output {
    pipe: Receiver,
    pub buffer: OutputBuffer,
    pub is_eof: bool,
}

impl Output {
    pub fn new(pipe: io::PipeReader, keep: OutputLimit) -> io::Result<Output> {
        Ok(Output {
            pipe: Receiver::from_owned_fd(OwnedFd::from(pipe))?,
            buffer: OutputBuffer::new(keep),
            is_eof: false,
        })
    }

    /// Passes the rest of the output to a process that discards it and outlives the agent. Returns false if
    /// that process cannot be started.
    pub fn detach(&self) -> bool {
        let copy = self.pipe.as_fd().try_clone_to_owned();
        copy.and_then(survivor::spawn_discarding_reader).is_ok()
    }

    /// Reads until the end of the output. Cancel safe.
    pub async fn read_to_end(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        while !self.is_eof {
            match self.pipe.read(&mut buffer).await? {
                0 => self.is_eof = true,
                len => self.buffer.push(buffer.get(..len).unwrap_or_default()),
            }
        }
        Ok(())
    }
}

/// Creates a pipe that contains the whole input and whose write end is closed. Fails if the input does not
/// fit.
pub fn filled_pipe(input: &[u8]) -> io::Result<io::PipeReader> {
    let (reader, mut writer) = io::pipe()?;
    // Linux allows 1 MiB by default. If it refuses, the usual size may still be enough.
    #[cfg(target_os = "linux")]
    if let Ok(size) = input.len().try_into() {
        let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(size));
    }
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    writer.write_all(input)?;
    Ok(reader)
}

/// Builds the command that runs a command line, with or without a shell.
pub fn command(line: &str, shell: Shell) -> io::Result<Command> {
    match shell {
        Shell::System => {
            let mut command = Command::new("/bin/sh");
            command.arg("-c").arg(line);
            Ok(command)
        }
        Shell::None => {
            let (program, arguments) = split(line).map_err(io::Error::other)?;
            let mut command = Command::new(program);
            command.args(arguments);
            Ok(command)
        }
    }
}

/// A script's process, which has its own process group.
pub struct Child {
    process: tokio::process::Child,
    /// Keeps the orphan reaper away from this process; `None` once the process has been reaped.
    pid_guard: Option<ScriptPidGuard>,
    kills_on_drop: bool,
}

impl Child {
    pub fn spawn(mut command: Command) -> io::Result<Child> {
        let process = command.process_group(0).spawn()?;
        let own = Some(ScriptPidGuard::new(process.id()));
        Ok(Child {
            process,
            pid_guard: own,
            kills_on_drop: false,
        })
    }

    /// Makes dropping this value kill the process group, for example when the agent exits.
    pub fn kill_on_drop(&mut self) {
        self.kills_on_drop = true;
    }

    pub fn id(&self) -> Option<u32> {
        self.process.id()
    }

    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.process.stdin.take()
    }

    /// Waits until the process has exited, but leaves the reaping to [`Child::wait`]. Until then, the ID of
    /// its group cannot be reused.
    #[cfg(target_os = "linux")]
    pub async fn wait_without_reaping(&self) {
        use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
        use tokio::signal::unix::{SignalKind, signal};
        let Some(id) = self.process.id().and_then(|id| i32::try_from(id).ok()) else {
            return;
        };
        let mut children = signal(SignalKind::child());
        let looks = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        while let Ok(WaitStatus::StillAlive) = waitid(Id::Pid(Pid::from_raw(id)), looks) {
            match &mut children {
                Ok(children) => {
                    children.recv().await;
                }
                Err(_) => tokio::time::sleep(EXIT_POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until the process has exited. On systems other than Linux, that reaps the process. Its group
    /// then gets no more signals, so processes that the script has left behind keep running.
    #[cfg(not(target_os = "linux"))]
    pub(crate) async fn wait_without_reaping(&mut self) {
        let _ = self.process.wait().await;
    }

    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.process.wait().await;
        self.pid_guard = None;
        status
    }

    /// Sends SIGTERM to the group.
    pub fn terminate(&mut self) {
        self.signal_group(Signal::SIGTERM);
    }

    /// Sends SIGKILL to the group.
    pub fn kill(&mut self) {
        self.signal_group(Signal::SIGKILL);
    }

    /// Sends a signal to the group, unless the script's process has been reaped.
    fn signal_group(&mut self, signal: Signal) {
        if let Some(id) = self.process.id().and_then(|id| i32::try_from(id).ok()) {
            // The group may have ended already.
            let _ = killpg(Pid::from_raw(id), signal);
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.kills_on_drop {
            self.kill();
        }
    }
}

pub fn signal_of(status: ExitStatus) -> i32 {
    status.signal().unwrap_or_default()
}

/// The name of a signal, as Go prints it.
pub fn signal_name(number: i32) -> String {
    let name = match Signal::try_from(number) {
        Ok(Signal::SIGHUP) => "hangup",
        Ok(Signal::SIGINT) => "interrupt",
        Ok(Signal::SIGQUIT) => "quit",
        Ok(Signal::SIGABRT) => "aborted",
        Ok(Signal::SIGKILL) => "killed",
        Ok(Signal::SIGSEGV) => "segmentation fault",
        Ok(Signal::SIGPIPE) => "broken pipe",
        Ok(Signal::SIGALRM) => "alarm clock",
        Ok(Signal::SIGTERM) => "terminated",
        Ok(other) => other.as_str(),
        Err(_) => return number.to_string(),
    };
    name.to_string()
}

/// Decodes a script's output for log lines and error messages.
pub fn decode_output(output: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(output)
}

/// Converts the output to Unix line endings, which on Unix it has already.
pub fn normalize_line_endings(output: Vec<u8>) -> Vec<u8> {
    output
}
