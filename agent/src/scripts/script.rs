//! Runs one script, by the system's shell or directly, with input, environment, and one pipe for all output.
//!
//! A script is finished when its process has exited. Processes that it leaves behind, such as a daemon, may
//! keep the output open. That output is discarded, on Unix by a process that outlives the agent.
//!
//! The script's process is reaped last. Until then, no other process group can get its ID, so a signal to the
//! group reaches no other process. On Windows, a job object replaces the group.

mod stopped;
#[cfg(unix)]
#[path = "script/unix.rs"]
mod system;
#[cfg(windows)]
#[path = "script/windows.rs"]
mod system;

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::ChildStdin;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::go;
use crate::scripts::environment;
use crate::scripts::program;
use crate::scripts::shell::Shell;
use crate::scripts::survivor::{self, SIGTERM_GRACE_PERIOD};
use fyrd_runtime::blocking;
use fyrd_runtime::panics::isolate_task;
use fyrd_runtime::snapshot;
pub(crate) use system::decode_output;
use system::{Child, Output, command, filled_pipe, normalize_line_endings, signal_name, signal_of};

/// How long the agent keeps reading a script's output after the script has exited, if its children keep the
/// pipe open. It is longer on Windows, where a thread reads the output and can lag on a busy machine.
const HANDLER_OUTPUT_GRACE: Duration = Duration::from_millis(if cfg!(windows) { 1000 } else { 100 });

/// The maximum number of output pipes that the agent keeps draining for background processes of finished
/// scripts. Each takes a descriptor, so further pipes are closed.
const MAX_BACKGROUND_OUTPUTS: usize = 64;

/// A warning is logged for a script that runs longer than this.
const SLOW_SCRIPT_THRESHOLD: Duration = Duration::from_secs(1);

/// The number of characters that the log line about a failure shows from each end of a script's output.
const EXCERPT_CHARS: usize = 300;

/// The number of bytes to keep from the start of every output for the log line about a failure. A character
/// has at most 4 bytes.
const OUTPUT_HEAD_BYTES: usize = 4 * EXCERPT_CHARS;

/// How long after its timeout a script may take to exit before it is reported as unkillable.
const UNKILLABLE_REPORT_DELAY: Duration = Duration::from_secs(2);

/// A script with its input and environment.
#[derive(Debug)]
pub(crate) struct Script<'a> {
    /// The command line.
    pub command: &'a str,
    /// The shell for the command line.
    pub shell: Shell,
    /// Variables to add to the agent's own environment, from which secrets and the service manager's
    /// variables are removed.
    pub variables: Vec<(String, String)>,
    /// The script's standard input.
    pub input: Vec<u8>,
    /// The time after which the script is killed; `None` for no limit.
    pub time_limit: Option<Duration>,
    /// The part of the output to keep.
    pub output_limit: OutputLimit,
    /// Sends the script's standard error to the agent's own standard error. Otherwise it becomes a part of the output.
    pub inherit_stderr: bool,
}

/// Which part of a script's output is kept in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputLimit {
    /// The whole output, or nothing if the output has more bytes than this.
    Whole(usize),
    /// The end of the output, up to this many bytes.
    Last(usize),
}

/// The result of a script.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The part of standard output and standard error that was kept, in the order of arrival.
    pub output: Vec<u8>,
    /// The beginning of the output, if `output` does not hold all of it.
    pub output_head: Vec<u8>,
    /// The total size of the output in bytes.
    pub total_bytes: u64,
    /// Success, or the reason why the script failed.
    pub result: Result<(), Failure>,
}

impl Outcome {
    /// The outcome of a script that failed without output.
    pub fn failed(failure: Failure) -> Outcome {
        Outcome {
            output: Vec::new(),
            output_head: Vec::new(),
            total_bytes: 0,
            result: Err(failure),
        }
    }

    /// The script's output on one line, for the log line about a failure. A long output is cut in the middle, because
    /// some programs print the reason first and others print it last.
    pub fn output_excerpt(&self) -> String {
        let start = join_lines(&self.output_head);
        let end = join_lines(&self.output);
        let is_whole = start.is_empty() && end.len() <= 2 * EXCERPT_CHARS;
        let excerpt: String = if is_whole {
            end.into_iter().collect()
        } else {
            let start = if start.is_empty() { &end } else { &start };
            let surplus = end.len().saturating_sub(EXCERPT_CHARS);
            let start = start.iter().take(EXCERPT_CHARS);
            let end = end.iter().skip(surplus);
            start.chain(&[' ', '…', ' ']).chain(end).collect()
        };
        if excerpt.is_empty() {
            return excerpt;
        }

        // Status 126 means that the program itself is not executable, so a hint about the sandbox would
        // mislead.
        let hint = match self.result {
            Err(Failure::ExitStatus(126) | Failure::NotRunnable { .. }) => String::new(),
            _ => crate::sandbox::hint(&decode_output(&[&self.output_head[..], &self.output].concat())),
        };
        format!(", output: {}{hint}", excerpt.trim_end())
    }
}

fn join_lines(output: &[u8]) -> Vec<char> {
    let text = decode_output(output);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<&str>>().join(" | ").chars().collect()
}

/// The reason why a script failed. The messages match those of Go, and so of Serf, where Go has one for the
/// case.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    NotStarted(String),
    #[error("exit status {0}{meaning}", meaning = exit_status_suffix(*.0))]
    ExitStatus(i32),
    #[error("exit status {status}{meaning}: {reason}", meaning = exit_status_suffix(*.status))]
    NotRunnable { status: i32, reason: String },
    #[error("signal: {}", signal_name(*.0))]
    Signal(i32),
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    #[error("timed out after {0:?} and was killed, but has not exited")]
    Unkillable(Duration),
    #[error("stopped because the agent is shutting down")]
    Stopped,
}

/// The suffix that explains an exit status which shells reserve, such as " (not found)"; empty for any other.
fn exit_status_suffix(status: i32) -> &'static str {
    match status {
        126 => " (not executable)",
        127 => " (not found)",
        _ => "",
    }
}

fn spawn_failure(error: &io::Error) -> Failure {
    let reason = go::os_error(error);
    Failure::NotStarted(match error.kind() {
        io::ErrorKind::NotFound => format!("{reason} (not found)"),
        io::ErrorKind::PermissionDenied => format!("{reason} (not executable)"),
        // This kind of error comes from parsing the command line, and needs no prefix.
        io::ErrorKind::Other => reason,
        _ => format!("failed to start a process: {reason}"),
    })
}

/// Adds the cause to a failure to execute the program, if the program's file shows it, such as a bad shebang
/// line.
async fn diagnose_failure(failure: Failure, script: &Script<'_>) -> Failure {
    let status = match failure {
        Failure::ExitStatus(status @ (126 | 127)) => Some(status),
        Failure::NotStarted(_) => None,
        other => return other,
    };
    let line = script.command.to_owned();
    let shell = script.shell;
    let reason = blocking::run(move || program::diagnose_shebang(&line, shell)).await;
    match (reason, status) {
        (Ok(Some(reason)), Some(status)) => Failure::NotRunnable { status, reason },
        (Ok(Some(reason)), None) => Failure::NotStarted(format!("{failure}: {reason}")),
        _ => failure,
    }
}

/// Runs a script until it exits, times out, or `stop` completes. In the last two cases, its whole process
/// group is killed.
pub(crate) async fn run(script: &Script<'_>, stop: impl Future<Output = ()>) -> Outcome {
    execute_with_warnings(script, stop, BackgroundPolicy::KeepRunning, |_| {}).await
}

/// Like [`run`], but the script keeps running after `stop`, and after the agent exits. `started` is called as
/// soon as the script has a process, with its identity if the system can provide one.
pub(crate) async fn run_as_handler(
    script: &Script<'_>,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(Option<snapshot::Process>),
) -> Outcome {
    let on_start = |process: &RunningScript| {
        started(
            process
                .child
                .id()
                .and_then(|id| survivor::identify_process(id, process.pipe_inode)),
        )
    };
    execute_with_warnings(script, stop, BackgroundPolicy::OutliveAgent, on_start).await
}

/// Like [`execute`], but logs if the script is slow or stopped.
async fn execute_with_warnings(
    script: &Script<'_>,
    stop: impl Future<Output = ()>,
    background: BackgroundPolicy,
    started: impl FnOnce(&RunningScript),
) -> Outcome {
    let process_id = OnceLock::new();
    let on_start = |process: &RunningScript| {
        if let Some(id) = process.child.id() {
            process_id.get_or_init(|| id);
        }
        started(process);
    };
    tokio::select! {
        outcome = execute(script, stop, background, on_start) => outcome,
        never = warn_when_slow(script.command, &process_id) => match never {},
    }
}

/// Like [`run`], but for scripts that run at intervals. Processes that remain in the script's group are
/// killed when it exits, and slow runs are not logged.
pub(crate) async fn run_periodic(script: &Script<'_>, stop: impl Future<Output = ()>) -> Outcome {
    execute(script, stop, BackgroundPolicy::Kill, |_| {}).await
}

/// Waits for `run`, and reports if its script is still there after being killed at `time_limit`. That happens
/// to a process that waits for a broken disk, or that belongs to another user. `report` then gets a failure
/// shortly after the timeout, and again after each `interval`.
pub(crate) async fn await_and_report_unkillable(
    run: impl Future<Output = Outcome>,
    time_limit: Duration,
    interval: Duration,
    mut report: impl FnMut(Failure),
) -> Outcome {
    let mut run = pin!(run);
    let mut max_wait = time_limit + UNKILLABLE_REPORT_DELAY;
    loop {
        match timeout(max_wait, &mut run).await {
            Ok(outcome) => return outcome,
            Err(_) => report(Failure::Unkillable(time_limit)),
        }
        max_wait = interval;
    }
}

/// What happens to the background processes that a script has started and does not wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BackgroundPolicy {
    /// They keep running after the script exits.
    KeepRunning,
    /// They are killed when the script exits.
    Kill,
    /// They keep running, and so does the script itself when the agent stops.
    OutliveAgent,
}

async fn execute(
    script: &Script<'_>,
    stop: impl Future<Output = ()>,
    background: BackgroundPolicy,
    started: impl FnOnce(&RunningScript),
) -> Outcome {
    #[cfg(windows)]
    let _batch_file = match system::open_batch_file(script.command).await {
        Ok(file) => file,
        Err(error) => return Outcome::failed(spawn_failure(&error)),
    };
    let mut process = match RunningScript::start(script, background) {
        Ok(process) => process,
        Err(error) => return Outcome::failed(diagnose_failure(spawn_failure(&error), script).await),
    };
    started(&process);
    if background == BackgroundPolicy::Kill {
        process.child.kill_on_drop();
    }

    let time_is_up = async {
        match script.time_limit {
            Some(limit) => {
                sleep(limit).await;
                Failure::TimedOut(limit)
            }
            None => std::future::pending().await,
        }
    };
    let result = tokio::select! {
        status = process.write_input_and_wait(&script.input, background) => result_from_status(status),
        failure = time_is_up => Err(failure),
        () = stop => Err(Failure::Stopped),
    };
    let result = match result {
        Err(failure) => Err(diagnose_failure(failure, script).await),
        Ok(()) => Ok(()),
    };

    match result {
        Err(Failure::Stopped) if background == BackgroundPolicy::OutliveAgent => {}
        Err(Failure::TimedOut(_) | Failure::Stopped) => process.terminate().await,
        _ => {}
    }

    let OutputBuffer {
        bytes,
        head: mut start,
        total_bytes: written,
        ..
    } = process.output.buffer.take();
    if bytes.len() as u64 == written {
        start.clear();
    }
    if !(process.output.is_eof || background != BackgroundPolicy::Kill && process.output.detach()) {
        drain_in_background(process.output);
    }
    Outcome {
        output: normalize_line_endings(bytes),
        output_head: normalize_line_endings(start),
        total_bytes: written,
        result,
    }
}

/// Spawns a task that reads and discards the output of processes that a script has left behind. Without a
/// reader, such a process would get SIGPIPE when it writes. If too many pipes are open already, this one is
/// closed instead.
fn drain_in_background(mut output: Output) {
    thread_local! {
        static OPEN: Cell<usize> = const { Cell::new(0) };
    }
    if OPEN.get() >= MAX_BACKGROUND_OUTPUTS {
        warn!(
            target: "agent",
            "Closing the output of a script's background process: {MAX_BACKGROUND_OUTPUTS} others are already open"
        );
        return;
    }
    OPEN.set(OPEN.get() + 1);
    tokio::spawn(isolate_task("a script's output", async move {
        // A read error is treated like the end of the output.
        let _ = output.read_to_end().await;
        OPEN.set(OPEN.get() - 1);
    }));
}

/// Logs one warning if the command runs for too long, and one if it is stopped. The future never completes.
async fn warn_when_slow(command: &str, process_id: &OnceLock<u32>) -> ! {
    sleep(SLOW_SCRIPT_THRESHOLD).await;
    warn!(target: "agent", "Script '{command}' slow, execution exceeding {SLOW_SCRIPT_THRESHOLD:?}");
    if let Some(&id) = process_id.get() {
        stopped::warn_when_stopped(command, id).await;
    }
    std::future::pending().await
}

fn result_from_status(status: io::Result<ExitStatus>) -> Result<(), Failure> {
    let status = status.map_err(|e| Failure::NotStarted(go::os_error(&e)))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::ExitStatus(code)),
        None => Err(Failure::Signal(signal_of(status))),
    }
}

/// A running script.
struct RunningScript {
    child: Child,
    /// The pipe for input that is still to be written; `None` if all input was written before the start.
    stdin: Option<ChildStdin>,
    output: Output,
    /// The inode of the output pipe, by which the next agent process finds it; see
    /// [`survivor::reopen_read_write`].
    pipe_inode: Option<u64>,
}

impl RunningScript {
    fn start(script: &Script<'_>, background: BackgroundPolicy) -> io::Result<RunningScript> {
        let (output, mut writer) = io::pipe()?;
        let pipe = match background {
            BackgroundPolicy::OutliveAgent => survivor::reopen_read_write(&mut writer),
            BackgroundPolicy::KeepRunning | BackgroundPolicy::Kill => None,
        };

        let mut command = command(script.command, script.shell)?;
        for own in environment::withheld_variables() {
            command.env_remove(own);
        }
        command.envs(environment::rpc_addr_variable());

        // Write the input into the pipe before the script starts. Otherwise a script that outlives the agent
        // could mistake partial input for the whole. Only input that does not fit is written later, by
        // `write_input_and_wait`.
        let input = filled_pipe(&script.input).map_or_else(|_| Stdio::piped(), Stdio::from);
        command
            .envs(script.variables.iter().map(|(name, value)| (name, value)))
            .stdin(input)
            .stdout(writer.try_clone()?);
        if script.inherit_stderr {
            drop(writer);
            command.stderr(Stdio::inherit());
        } else {
            command.stderr(writer);
        }

        let mut child = Child::spawn(command)?;
        let stdin = child.take_stdin();
        Ok(RunningScript {
            child,
            stdin,
            output: Output::new(output, script.output_limit)?,
            pipe_inode: pipe,
        })
    }

    /// Writes the input to the script, collects its output, and waits until it exits. A script need not read
    /// its input.
    async fn write_input_and_wait(
        &mut self,
        input: &[u8],
        background: BackgroundPolicy,
    ) -> io::Result<ExitStatus> {
        let stdin = self.stdin.take();
        let feed = async {
            if let Some(mut stdin) = stdin {
                let _ = stdin.write_all(input).await;
            }
            std::future::pending::<()>().await
        };
        let read = async {
            // If the output cannot be read, the script still goes on.
            let _ = self.output.read_to_end().await;
            std::future::pending::<()>().await
        };
        let child = &mut self.child;
        let ended = async {
            if background == BackgroundPolicy::Kill {
                child.wait_without_reaping().await;
                child.kill();
            }
            child.wait().await
        };

        let status = tokio::select! {
            status = ended => status,
            () = feed => Err(io::ErrorKind::Other.into()),
            () = read => Err(io::ErrorKind::Other.into()),
        };

        // The script's own output is complete. A filter that the script started, such as bash's `exec > >(tee log)`,
        // may need a moment more.
        let _ = timeout(HANDLER_OUTPUT_GRACE, self.output.read_to_end()).await;
        status
    }

    /// Sends SIGTERM to the process group, waits, and sends SIGKILL.
    async fn terminate(&mut self) {
        self.child.terminate();
        let ended = async {
            // The output ends when the group's last process has closed it. Only a process that has left the group can
            // hold the output longer than this.
            let _ = self.output.read_to_end().await;
            // The script may have closed its output long before it exits.
            self.child.wait_without_reaping().await;
        };
        let _ = timeout(SIGTERM_GRACE_PERIOD, ended).await;
        self.child.kill();
        let _ = self.child.wait().await;
    }
}

/// Collects the part of a script's output that its limit allows.
#[derive(Debug)]
struct OutputBuffer {
    limit: OutputLimit,
    bytes: Vec<u8>,
    /// The first bytes of the output, which are kept in addition to `bytes`.
    head: Vec<u8>,
    total_bytes: u64,
}

impl OutputBuffer {
    fn new(keep: OutputLimit) -> OutputBuffer {
        OutputBuffer {
            limit: keep,
            bytes: Vec::new(),
            head: Vec::new(),
            total_bytes: 0,
        }
    }

    fn push(&mut self, bytes: &[u8]) {
        let room = OUTPUT_HEAD_BYTES - self.head.len();
        self.head.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
        self.total_bytes = self.total_bytes.saturating_add(bytes.len() as u64);
        match self.limit {
            OutputLimit::Whole(max) if self.total_bytes > max as u64 => self.bytes = Vec::new(),
            OutputLimit::Whole(_) => self.bytes.extend_from_slice(bytes),
            OutputLimit::Last(max) => {
                self.bytes.extend_from_slice(bytes);
                // The buffer may grow to twice the limit, because each shortening moves all kept bytes.
                if self.bytes.len() > 2 * max {
                    self.truncate_front(max);
                }
            }
        }
    }

    fn truncate_front(&mut self, max: usize) {
        let surplus = self.bytes.len().saturating_sub(max);
        self.bytes.drain(..surplus);
    }

    /// Takes the part that was kept so far. Later output is discarded.
    fn take(&mut self) -> OutputBuffer {
        if let OutputLimit::Last(max) = self.limit {
            self.truncate_front(max);
        }
        std::mem::replace(self, OutputBuffer::new(OutputLimit::Last(0)))
    }
}

/// Replaces CR LF by LF if all lines end with CR LF. Any other output stays as it is. If the output was
/// truncated between CR and LF, its first line has only the LF.
#[cfg(any(windows, test))]
fn unix_line_ends(output: Vec<u8>) -> Vec<u8> {
    let mut lines: Vec<&[u8]> = output.split(|byte| *byte == b'\n').collect();
    // The text after the last line break, which may be empty.
    let rest = lines.pop().unwrap_or_default();

    let mut first = true;
    let lines: Option<Vec<&[u8]>> = lines
        .into_iter()
        .map(|line| {
            let cut_off = std::mem::take(&mut first) && line.is_empty();
            if cut_off {
                Some(line)
            } else {
                line.strip_suffix(b"\r")
            }
        })
        .collect();

    match lines {
        None => output,
        Some(mut lines) => {
            lines.push(rest);
            lines.join(&b'\n')
        }
    }
}

#[cfg(test)]
mod line_ends {
    use super::unix_line_ends;

    #[test]
    fn carriage_returns_are_removed_from_windows_text() {
        let table = [
            ("", ""),
            ("a", "a"),
            ("a\r\n", "a\n"),
            ("a\r\n\r\nb", "a\n\nb"),
            ("a\rb\r\n", "a\rb\n"),
            // Truncated between CR and LF.
            ("\na\r\n", "\na\n"),
            // Not all lines end with CR LF.
            ("a\r\nb\n", "a\r\nb\n"),
            ("a\n\r\n", "a\n\r\n"),
            ("a\r", "a\r"),
        ];
        for (output, expected) in table {
            let text = unix_line_ends(output.as_bytes().to_vec());
            assert_eq!(String::from_utf8_lossy(&text), expected, "{output:?}");
        }
    }
}

#[cfg(all(test, windows))]
#[path = "script/windows_tests.rs"]
mod windows_tests;

#[cfg(all(test, unix))]
mod tests;
