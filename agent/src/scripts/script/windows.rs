//! Scripts on Windows. Each script has a job object, and terminating the job kills all its processes.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::ExitStatus;

use process_wrap::tokio::{ChildWrapper, CommandWrap, CreationFlags, JobObject};
use tokio::process::{ChildStdin, Command};
use tokio::sync::mpsc;
use winsafe::{MultiByteToWideChar, co};

use crate::scripts::script::{OutputBuffer, OutputLimit};
use crate::scripts::shell::{Shell, split};
use fyrd_keys::replace::{is_sharing_violation, retry_while_held};
use fyrd_runtime::blocking;

/// The number of bytes that can be written to a pipe without a reader. A longer write would block the agent.
const PIPE_CAPACITY: usize = 4000;

/// Creates a pipe that contains the whole input and whose write end is closed. Fails if the input does not
/// fit.
pub(crate) fn filled_pipe(input: &[u8]) -> io::Result<io::PipeReader> {
    if input.len() > PIPE_CAPACITY {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(input)?;
    Ok(reader)
}

/// A script's output, with the thread that reads it.
pub struct Output {
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    pub buffer: OutputBuffer,
    pub is_eof: bool,
}

impl Output {
    /// Starts the thread that reads the output, because Windows has no asynchronous reads from such a pipe. The thread
    /// ends when the last writer closes the pipe.
    pub fn new(mut pipe: io::PipeReader, keep: OutputLimit) -> io::Result<Output> {
        let (sender, chunks) = mpsc::channel(1);
        let read = move || {
            let mut buffer = [0; 4096];
            loop {
                let chunk = match pipe.read(&mut buffer) {
                    Ok(0) => return,
                    Ok(len) => Ok(buffer.get(..len).unwrap_or_default().to_vec()),
                    Err(e) => Err(e),
                };
                let failed = chunk.is_err();
                if sender.blocking_send(chunk).is_err() || failed {
                    return;
                }
            }
        };

        // Bare spawn: a panic only ends this script's output.
        std::thread::Builder::new()
            .name("handler-output".to_string())
            .spawn(read)?;
        Ok(Output {
            chunks,
            buffer: OutputBuffer::new(keep),
            is_eof: false,
        })
    }

    /// Returns false: on Windows a closed pipe does not kill a script, so no reader has to outlive the agent.
    pub fn detach(&self) -> bool {
        false
    }

    /// Reads until the end of the output. Cancel safe.
    pub async fn read_to_end(&mut self) -> io::Result<()> {
        while let Some(chunk) = self.chunks.recv().await {
            self.buffer.push(&chunk?);
        }
        self.is_eof = true;
        Ok(())
    }
}

/// Opens the batch file that a command line begins with, if any. While it is open, no backup program can open it
/// exclusively. cmd would then skip the script, and may still report success.
///
/// Fails only if another program keeps holding the file. Other errors are left to cmd, which also searches the PATH.
pub(crate) async fn open_batch_file(line: &str) -> io::Result<Option<File>> {
    let path = PathBuf::from(split(line).map_or("", |(program, _)| program));
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    if extension != "cmd" && extension != "bat" {
        return Ok(None);
    }
    let opened = blocking::run(move || retry_while_held(|| File::open(&path))).await;
    match opened.flatten() {
        Err(error) if is_sharing_violation(&error) => Err(error),
        result => Ok(result.ok()),
    }
}

/// Builds the command that runs a command line, with or without a shell.
pub fn command(line: &str, shell: Shell) -> io::Result<Command> {
    match shell {
        Shell::System => {
            let mut command = Command::new("cmd");
            // With /S, cmd always removes the outer quotes. Without /S, this depends on the text between
            // them. With /D, cmd does not run the registry's autorun commands first.
            command.args(["/D", "/S", "/C"]).raw_arg(format!("\"{line}\""));
            Ok(command)
        }
        Shell::None => {
            let (program, rest) = split(line).map_err(io::Error::other)?;
            let mut command = Command::new(program);
            if !rest.is_empty() {
                command.raw_arg(rest);
            }
            Ok(command)
        }
    }
}

/// A script's process, which has its own job object.
pub struct Child {
    process: Box<dyn ChildWrapper>,
    kills_on_drop: bool,
}

impl Child {
    /// Starts a process in a new process group and a new job. Because of the group, Ctrl-C at the agent's console does
    /// not reach the script, as on Unix. The process belongs to the job before its first instruction.
    pub fn spawn(command: Command) -> io::Result<Child> {
        let mut command = CommandWrap::from(command);
        command
            .wrap(CreationFlags(co::CREATE::NEW_PROCESS_GROUP.raw()))
            .wrap(JobObject);
        command.spawn().map(|process| Child {
            process,
            kills_on_drop: false,
        })
    }

    /// Makes dropping this value kill all processes of the job object, for example when the agent exits.
    pub(crate) fn kill_on_drop(&mut self) {
        self.kills_on_drop = true;
    }

    pub fn id(&self) -> Option<u32> {
        self.process.id()
    }

    pub(crate) fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.process.stdin().take()
    }

    /// Waits for the script's process, but not for its children.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.process.inner_mut().wait().await
    }

    /// Waits until the process has exited. [`Child::wait`] then returns its exit status.
    pub(crate) async fn wait_without_reaping(&mut self) {
        let _ = self.wait().await;
    }

    /// Kills the script's processes at once, because Windows has no equivalent of SIGTERM that most programs
    /// understand.
    pub(crate) fn terminate(&mut self) {
        self.kill();
    }

    /// Kills all processes of the job object.
    pub fn kill(&mut self) {
        // The job may have ended already.
        let _ = self.process.start_kill();
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.kills_on_drop {
            self.kill();
        }
    }
}

/// Always 0, because on Windows every process ends with an exit code.
pub(crate) fn signal_of(_: ExitStatus) -> i32 {
    0
}

pub(crate) fn signal_name(number: i32) -> String {
    number.to_string()
}

/// Decodes a script's output for log lines and error messages. Windows programs write in the console's code
/// page, or in UTF-8 if they are configured so. A script may run programs of both kinds, so each line is
/// decoded separately.
pub(crate) fn decode_output(output: &[u8]) -> Cow<'_, str> {
    let read = |line| match str::from_utf8(line) {
        Err(error) if error.error_len().is_some() => {
            let text = MultiByteToWideChar(co::CP::OEMCP, co::MBC::NoValue, line);
            text.map_or_else(
                |_| String::from_utf8_lossy(line),
                |text| String::from_utf16_lossy(&text).into(),
            )
        }
        // The line is UTF-8, perhaps cut off within its last character.
        _ => String::from_utf8_lossy(line),
    };
    let lines = output.split_inclusive(|byte| *byte == b'\n');
    lines.map(read).collect::<String>().into()
}

/// Converts CR LF to LF, because hosts with other operating systems read the responses to queries.
pub(crate) fn normalize_line_endings(output: Vec<u8>) -> Vec<u8> {
    crate::scripts::script::unix_line_ends(output)
}
