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

use crate::scripts::orphans::Own;
use crate::scripts::script::{Keep, Kept};
use crate::scripts::shell::{Shell, split};
use crate::scripts::survivor;

/// The interval at which the agent checks for the end of a process if it cannot receive the signal about it.
#[cfg(target_os = "linux")]
const LOOK: std::time::Duration = std::time::Duration::from_millis(100);

/// The reading end of a script's output, with the part that was read so far.
pub struct Output {
    pipe: Receiver,
    pub kept: Kept,
    pub over: bool,
}

impl Output {
    pub fn new(pipe: io::PipeReader, keep: Keep) -> io::Result<Output> {
        Ok(Output {
            pipe: Receiver::from_owned_fd(OwnedFd::from(pipe))?,
            kept: Kept::new(keep),
            over: false,
        })
    }

    /// Leaves the rest of the output to a reader that outlives the agent. Returns false if there is none.
    pub fn hand_over(&self) -> bool {
        let copy = self.pipe.as_fd().try_clone_to_owned();
        copy.and_then(survivor::discard).is_ok()
    }

    /// Reads until the end of the output. Cancel safe.
    pub async fn read_to_end(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        while !self.over {
            match self.pipe.read(&mut buffer).await? {
                0 => self.over = true,
                len => self.kept.push(buffer.get(..len).unwrap_or_default()),
            }
        }
        Ok(())
    }
}

/// A pipe that holds the whole input, and ends there. Fails if the input does not fit.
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

/// The process to start for a command line.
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
    /// `None` once the process has been reaped.
    own: Option<Own>,
    ends_on_drop: bool,
}

impl Child {
    pub fn spawn(mut command: Command) -> io::Result<Child> {
        let process = command.process_group(0).spawn()?;
        let own = Some(Own::new(process.id()));
        Ok(Child {
            process,
            own,
            ends_on_drop: false,
        })
    }

    /// Makes the process group end when this value is dropped, for example at the end of the agent.
    pub fn end_on_drop(&mut self) {
        self.ends_on_drop = true;
    }

    pub fn id(&self) -> Option<u32> {
        self.process.id()
    }

    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.process.stdin.take()
    }

    /// Waits until the process has ended, but leaves the reaping to [`Child::wait`]. Until then the group keeps its
    /// number.
    #[cfg(target_os = "linux")]
    pub async fn ended(&self) {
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
                Err(_) => tokio::time::sleep(LOOK).await,
            }
        }
    }

    /// Waits until the process has ended. Other systems only report this by reaping the process. The group then gets no
    /// more signals, so processes that the script has left behind live on.
    #[cfg(not(target_os = "linux"))]
    pub async fn ended(&mut self) {
        let _ = self.process.wait().await;
    }

    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.process.wait().await;
        self.own = None;
        status
    }

    /// Sends SIGTERM to the group.
    pub fn ask_to_end(&mut self) {
        self.signal_group(Signal::SIGTERM);
    }

    /// Sends SIGKILL to the group.
    pub fn end(&mut self) {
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
        if self.ends_on_drop {
            self.end();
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

/// A script's output as text for people.
pub fn text(output: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(output)
}

/// The output as text for other systems. Unix needs no conversion.
pub fn as_text(output: Vec<u8>) -> Vec<u8> {
    output
}
