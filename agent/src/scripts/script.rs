//! Runs one script, by the system's shell or directly, with input, environment, and one pipe for all output.
//!
//! A script is over when its process has exited. Processes that it leaves behind, such as a daemon, may keep the output
//! open. That output is read and discarded.
//!
//! The script's process is reaped last. Until then, no other process group can get its number, so a signal to the group
//! reaches no other process. On Windows, a job object replaces the group.

#[cfg(unix)]
#[path = "script/unix.rs"]
mod system;
#[cfg(windows)]
#[path = "script/windows.rs"]
mod system;

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::ChildStdin;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::go;
use crate::scripts::environment;
use crate::scripts::program;
use crate::scripts::shell::Shell;
use crate::scripts::survivor::{self, LAST_WORDS};
use fyrd_runtime::snapshot;
pub(crate) use system::text;
use system::{Child, Output, as_text, command, filled_pipe, signal_name, signal_of};

/// The time to read the rest of a script's output after the script has ended, while its children keep the output open.
/// On Windows a thread reads the output, and on a busy machine it runs late.
const HANDLER_OUTPUT_GRACE: Duration = Duration::from_millis(if cfg!(windows) { 1000 } else { 100 });

/// The maximum number of outputs that children of ended scripts keep open. The agent reads them and discards the bytes.
/// Each takes a descriptor, so further outputs are closed.
const HANDLER_OUTPUTS_OPEN: usize = 64;

/// The log mentions scripts that take longer than this.
const SLOW: Duration = Duration::from_secs(1);

/// The number of characters that a log line shows of each end of a script's output.
const SHOWN: usize = 300;

/// The number of bytes to keep from the start of every output for the log line about a failure. A character
/// has at most 4 bytes.
const START: usize = 4 * SHOWN;

/// The time within which a script usually ends after its time limit.
const ENDING: Duration = Duration::from_secs(2);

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
    /// The time limit.
    pub time_limit: Option<Duration>,
    /// The part of the output to keep.
    pub keep: Keep,
    /// Sends the script's standard error to the agent's own standard error. Otherwise it becomes a part of the output.
    pub complaints_apart: bool,
}

/// The part of an output to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keep {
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
    pub start: Vec<u8>,
    /// The total size of the output in bytes.
    pub written: u64,
    /// Success, or the reason why the script failed.
    pub result: Result<(), Failure>,
}

impl Outcome {
    /// The outcome of a script that failed without output.
    pub fn failed(failure: Failure) -> Outcome {
        Outcome {
            output: Vec::new(),
            start: Vec::new(),
            written: 0,
            result: Err(failure),
        }
    }

    /// The script's output on one line, for the log line about a failure. A long output is cut in the middle, because
    /// some programs print the reason first and others print it last.
    pub fn last_words(&self) -> String {
        let start = in_one_line(&self.start);
        let end = in_one_line(&self.output);
        let is_whole = start.is_empty() && end.len() <= 2 * SHOWN;
        let said: String = if is_whole {
            end.into_iter().collect()
        } else {
            let start = if start.is_empty() { &end } else { &start };
            let surplus = end.len().saturating_sub(SHOWN);
            let start = start.iter().take(SHOWN);
            let end = end.iter().skip(surplus);
            start.chain(&[' ', '…', ' ']).chain(end).collect()
        };
        if said.is_empty() {
            return said;
        }
        // With this status, the program itself is not executable.
        let hint = match self.result {
            Err(Failure::Status(126) | Failure::NotRunnable { .. }) => String::new(),
            _ => crate::sandbox::hint(&text(&[&self.start[..], &self.output].concat())),
        };
        format!(", output: {}{hint}", said.trim_end())
    }
}

fn in_one_line(output: &[u8]) -> Vec<char> {
    let text = text(output);
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<&str>>().join(" | ").chars().collect()
}

/// The reason why a script failed. The texts are those of Go, where Go has a text for the case.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    NotStarted(String),
    #[error("exit status {0}{meaning}", meaning = meaning_of(*.0))]
    Status(i32),
    #[error("exit status {status}{meaning}: {reason}", meaning = meaning_of(*.status))]
    NotRunnable { status: i32, reason: String },
    #[error("signal: {}", signal_name(*.0))]
    Signal(i32),
    #[error("timed out after {0:?}")]
    TimeLimit(Duration),
    #[error("timed out after {0:?} and was killed, but has not exited")]
    Unending(Duration),
    #[error("stopped because the agent is shutting down")]
    Stopped,
}

/// The meaning that shells give to this exit status.
fn meaning_of(status: i32) -> &'static str {
    match status {
        126 => " (not executable)",
        127 => " (not found)",
        _ => "",
    }
}

fn not_started(error: &io::Error) -> Failure {
    let reason = go::os_error(error);
    Failure::NotStarted(match error.kind() {
        io::ErrorKind::NotFound => format!("{reason} (not found)"),
        io::ErrorKind::PermissionDenied => format!("{reason} (not executable)"),
        // This error describes a mistake in the command line.
        io::ErrorKind::Other => reason,
        _ => format!("failed to start a process: {reason}"),
    })
}

/// Adds the reason why the system or the shell did not run the program, if the file of the program shows the reason.
async fn explained(failure: Failure, script: &Script<'_>) -> Failure {
    let status = match failure {
        Failure::Status(status @ (126 | 127)) => Some(status),
        Failure::NotStarted(_) => None,
        other => return other,
    };
    let line = script.command.to_owned();
    let shell = script.shell;
    let reason = spawn_blocking(move || program::unreadable(&line, shell)).await;
    match (reason, status) {
        (Ok(Some(reason)), Some(status)) => Failure::NotRunnable { status, reason },
        (Ok(Some(reason)), None) => Failure::NotStarted(format!("{failure}: {reason}")),
        _ => failure,
    }
}

/// Runs a script until it ends, reaches its time limit, or `stop` completes. In the last two cases, its whole process
/// group is ended.
pub(crate) async fn run(script: &Script<'_>, stop: impl Future<Output = ()>) -> Outcome {
    noting_slowness(script, execute(script, stop, Rest::LivesOn, |_| {})).await
}

/// Like [`run`], but the script goes on after `stop`, and after the agent. `started` gets its process as soon as there
/// is one, if the system can identify it.
pub(crate) async fn run_as_handler(
    script: &Script<'_>,
    stop: impl Future<Output = ()>,
    started: impl FnOnce(Option<snapshot::Process>),
) -> Outcome {
    let tell = |process: &Process| {
        started(
            process
                .child
                .id()
                .and_then(|id| survivor::identify(id, process.pipe)),
        )
    };
    noting_slowness(script, execute(script, stop, Rest::OutlivesAgent, tell)).await
}

async fn noting_slowness(script: &Script<'_>, run: impl Future<Output = Outcome>) -> Outcome {
    tokio::select! {
        outcome = run => outcome,
        never = warn_when_slow(script.command) => match never {},
    }
}

/// Like [`run`], but for scripts that run at intervals. Processes that the script starts in its group end with it, and
/// the log does not mention slow runs.
pub(crate) async fn run_repeatedly(script: &Script<'_>, stop: impl Future<Output = ()>) -> Outcome {
    execute(script, stop, Rest::Ends, |_| {}).await
}

/// Waits for the run of a script with this time limit. The system cannot kill a process that waits for a
/// broken disk, and the agent cannot kill a process of another user. In such a case, `report` gets a failure
/// after the time limit, and again after each `interval`.
pub(crate) async fn watch(
    run: impl Future<Output = Outcome>,
    time_limit: Duration,
    interval: Duration,
    mut report: impl FnMut(Failure),
) -> Outcome {
    let mut run = pin!(run);
    let mut max_wait = time_limit + ENDING;
    loop {
        match timeout(max_wait, &mut run).await {
            Ok(outcome) => return outcome,
            Err(_) => report(Failure::Unending(time_limit)),
        }
        max_wait = interval;
    }
}

/// The treatment of processes that a script has started and does not wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rest {
    LivesOn,
    Ends,
    /// They live on, and so does the script itself when the agent stops.
    OutlivesAgent,
}

async fn execute(
    script: &Script<'_>,
    stop: impl Future<Output = ()>,
    rest: Rest,
    started: impl FnOnce(&Process),
) -> Outcome {
    let mut process = match Process::start(script, rest) {
        Ok(process) => process,
        Err(error) => return Outcome::failed(explained(not_started(&error), script).await),
    };
    started(&process);
    if rest == Rest::Ends {
        process.child.end_on_drop();
    }
    let time_is_up = async {
        match script.time_limit {
            Some(limit) => {
                sleep(limit).await;
                Failure::TimeLimit(limit)
            }
            None => std::future::pending().await,
        }
    };
    let result = tokio::select! {
        status = process.finish(&script.input, rest) => judge(status),
        failure = time_is_up => Err(failure),
        () = stop => Err(Failure::Stopped),
    };
    let result = match result {
        Err(failure) => Err(explained(failure, script).await),
        Ok(()) => Ok(()),
    };
    match result {
        Err(Failure::Stopped) if rest == Rest::OutlivesAgent => {}
        Err(Failure::TimeLimit(_) | Failure::Stopped) => process.end().await,
        _ => {}
    }
    let Kept {
        bytes,
        mut start,
        written,
        ..
    } = process.output.kept.take();
    if bytes.len() as u64 == written {
        start.clear();
    }
    if !(process.output.over || rest == Rest::OutlivesAgent && process.output.hand_over()) {
        read_on(process.output);
    }
    Outcome {
        output: as_text(bytes),
        start: as_text(start),
        written,
        result,
    }
}

/// Goes on reading the output of processes that a script has left behind. Without a reader, such a process
/// would be killed when it writes. If too many outputs are open, this output is closed.
fn read_on(mut output: Output) {
    thread_local! {
        static OPEN: Cell<usize> = const { Cell::new(0) };
    }
    if OPEN.get() >= HANDLER_OUTPUTS_OPEN {
        warn!(
            target: "agent",
            "Closing the output of a script's background process: {HANDLER_OUTPUTS_OPEN} others are already open"
        );
        return;
    }
    OPEN.set(OPEN.get() + 1);
    tokio::spawn(async move {
        // An error ends the output as well.
        let _ = output.read_to_end().await;
        OPEN.set(OPEN.get() - 1);
    });
}

/// Logs that the command takes long, once. The future never completes.
async fn warn_when_slow(command: &str) -> Infallible {
    sleep(SLOW).await;
    warn!(target: "agent", "Script '{command}' slow, execution exceeding {SLOW:?}");
    std::future::pending().await
}

fn judge(status: io::Result<ExitStatus>) -> Result<(), Failure> {
    let status = status.map_err(|e| Failure::NotStarted(go::os_error(&e)))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::Status(code)),
        None => Err(Failure::Signal(signal_of(status))),
    }
}

/// A running script.
struct Process {
    child: Child,
    /// `None` if the script already has its input.
    stdin: Option<ChildStdin>,
    output: Output,
    /// See [`survivor::keep_open`].
    pipe: Option<u64>,
}

impl Process {
    fn start(script: &Script<'_>, rest: Rest) -> io::Result<Process> {
        let (output, mut writer) = io::pipe()?;
        let pipe = match rest {
            Rest::OutlivesAgent => survivor::keep_open(&mut writer),
            Rest::LivesOn | Rest::Ends => None,
        };
        let mut command = command(script.command, script.shell)?;
        for own in environment::withheld() {
            command.env_remove(own);
        }
        // A script that outlives the agent would take a part of its input for the whole. So the input is in the pipe
        // before the script starts. Only input that is too long for that is written later, by `finish`.
        let input = filled_pipe(&script.input).map_or_else(|_| Stdio::piped(), Stdio::from);
        command
            .envs(script.variables.iter().map(|(name, value)| (name, value)))
            .stdin(input)
            .stdout(writer.try_clone()?);
        if script.complaints_apart {
            drop(writer);
            command.stderr(Stdio::inherit());
        } else {
            command.stderr(writer);
        }
        let mut child = Child::spawn(command)?;
        let stdin = child.take_stdin();
        Ok(Process {
            child,
            stdin,
            output: Output::new(output, script.keep)?,
            pipe,
        })
    }

    /// Writes the input to the script and waits until the script ends. A script need not read its input.
    async fn finish(&mut self, input: &[u8], rest: Rest) -> io::Result<ExitStatus> {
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
            if rest == Rest::Ends {
                child.ended().await;
                child.end();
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
    async fn end(&mut self) {
        self.child.ask_to_end();
        let ended = async {
            // The output ends when the group's last process has closed it. Only a process that has left the group can
            // hold the output longer than this.
            let _ = self.output.read_to_end().await;
            // The script may have closed its output long before its end.
            self.child.ended().await;
        };
        let _ = timeout(LAST_WORDS, ended).await;
        self.child.end();
        let _ = self.child.wait().await;
    }
}

/// The part of a script's output that is kept.
#[derive(Debug)]
struct Kept {
    keep: Keep,
    bytes: Vec<u8>,
    /// The first bytes of the output, which are kept in addition to `bytes`.
    start: Vec<u8>,
    written: u64,
}

impl Kept {
    fn new(keep: Keep) -> Kept {
        Kept {
            keep,
            bytes: Vec::new(),
            start: Vec::new(),
            written: 0,
        }
    }

    fn push(&mut self, bytes: &[u8]) {
        let room = START - self.start.len();
        self.start.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
        self.written = self.written.saturating_add(bytes.len() as u64);
        match self.keep {
            Keep::Whole(max) if self.written > max as u64 => self.bytes = Vec::new(),
            Keep::Whole(_) => self.bytes.extend_from_slice(bytes),
            Keep::Last(max) => {
                self.bytes.extend_from_slice(bytes);
                // The buffer may grow to twice the limit, because each shortening moves all kept bytes.
                if self.bytes.len() > 2 * max {
                    self.shorten(max);
                }
            }
        }
    }

    fn shorten(&mut self, max: usize) {
        let surplus = self.bytes.len().saturating_sub(max);
        self.bytes.drain(..surplus);
    }

    /// Takes the part that was kept so far. Later output is discarded.
    fn take(&mut self) -> Kept {
        if let Keep::Last(max) = self.keep {
            self.shorten(max);
        }
        std::mem::replace(self, Kept::new(Keep::Last(0)))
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
mod tests {
    use std::time::Instant;

    use super::*;

    const KEPT: usize = 8 * 1024;

    fn plain(command: &str, keep: Keep) -> Script<'_> {
        Script {
            command,
            shell: Shell::System,
            variables: Vec::new(),
            input: Vec::new(),
            time_limit: None,
            keep,
            complaints_apart: false,
        }
    }

    async fn run_for(command: &str, input: &[u8], time_limit: Option<Duration>) -> Outcome {
        let script = Script {
            variables: vec![("SERF_EVENT".to_string(), "user".to_string())],
            input: input.to_vec(),
            time_limit,
            ..plain(command, Keep::Last(KEPT))
        };
        run(&script, std::future::pending()).await
    }

    #[tokio::test(flavor = "current_thread")]
    async fn outcomes() {
        #[rustfmt::skip]
        let table: [(&str, &str, Result<(), Failure>); 9] = [
            ("true", "", Ok(())),
            ("echo a; echo b >&2; echo c", "a\nb\nc\n", Ok(())),
            ("cat", "in\n", Ok(())),
            ("echo $SERF_EVENT $0 $#", "user /bin/sh 0\n", Ok(())),
            ("echo x; exit 3", "x\n", Err(Failure::Status(3))),
            ("/nonexistent/command 2>/dev/null", "", Err(Failure::Status(127))),
            ("kill -9 $$", "", Err(Failure::Signal(9))),
            // A background process does not delay the end of its script.
            ("(sleep 5; echo late) & echo early", "early\n", Ok(())),
            // A script goes on after it has closed its output.
            ("exec >/dev/null 2>&1; sleep 0.2; exit 4", "", Err(Failure::Status(4))),
        ];
        for (command, output, result) in table {
            let outcome = run_for(command, b"in\n", None).await;
            assert_eq!(String::from_utf8_lossy(&outcome.output), output, "{command}");
            assert_eq!(outcome.result, result, "{command}");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn without_a_shell_nothing_is_expanded() {
        let run_without = async |command| {
            let script = Script {
                command,
                shell: Shell::None,
                variables: vec![("SERF_EVENT".to_string(), "user".to_string())],
                input: b"in\n".to_vec(),
                time_limit: None,
                keep: Keep::Last(KEPT),
                complaints_apart: false,
            };
            run(&script, std::future::pending()).await
        };
        let outcome = run_without("printf '%s,' \"a  b\" $SERF_EVENT * ';' true").await;
        assert_eq!(
            String::from_utf8_lossy(&outcome.output),
            "a  b,$SERF_EVENT,*,;,true,"
        );
        assert_eq!(run_without("printenv SERF_EVENT").await.output, b"user\n");
        assert_eq!(run_without("cat").await.output, b"in\n");
        let cases = [
            ("nosuchprogram x", "no such file or directory (not found)"),
            ("/ x", "permission denied (not executable)"),
            ("'x", "missing closing quote"),
            ("", "the command is empty"),
        ];
        for (bad, reason) in cases {
            let outcome = run_without(bad).await;
            assert_eq!(
                outcome.result,
                Err(Failure::NotStarted(reason.to_string())),
                "{bad}"
            );
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_failure_shows_the_output_and_the_meaning_of_the_status() {
        let (x, y) = ("x".repeat(SHOWN), "y".repeat(SHOWN));
        let long = format!("echo {x}; echo {y}; exit 1");
        let cut = format!("exit status 1, output: {x} … {y}");
        // The first lines are shown even if they are not kept.
        let first: Vec<String> = (1..=200).map(|number| number.to_string()).collect();
        let first = format!("the cause | {}", first.join(" | "));
        let first = first.get(..SHOWN).unwrap();
        let cut_early = format!("exit status 1, output: {first} …  {:0299}", 7);
        let table = [
            (
                "echo a; echo 'b c' >&2; echo; exit 3",
                "exit status 3, output: a | b c",
            ),
            ("exit 3", "exit status 3"),
            ("/nonexistent/x 2>/dev/null", "exit status 127 (not found)"),
            ("/ 2>/dev/null", "exit status 126 (not executable)"),
            (long.as_str(), cut.as_str()),
            (
                "echo the cause; seq 100000 >&2; printf %0299d 7; exit 1",
                cut_early.as_str(),
            ),
        ];
        for (command, expected) in table {
            let outcome = run_for(command, b"", None).await;
            let failure = outcome.result.as_ref().unwrap_err();
            assert_eq!(
                format!("{failure}{}", outcome.last_words()),
                expected,
                "{command}"
            );
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn the_end_of_a_long_output_is_kept_while_input_waits() {
        // Far more than a pipe holds, in both directions: neither side may wait for the other.
        let input = vec![b'x'; 4 << 20];
        let outcome = run_for("seq 200000; cat >/dev/null; echo end", &input, None).await;
        assert_eq!((outcome.output.len(), outcome.written), (KEPT, 1_288_899));
        assert_eq!(outcome.result, Ok(()));
        assert!(outcome.output.ends_with(b"199999\n200000\nend\n"));
        let outcome = run_for("exec <&-; sleep 0.1; echo unread", &input, None).await;
        assert_eq!(
            (outcome.output.as_slice(), outcome.result),
            (&b"unread\n"[..], Ok(()))
        );
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_handler_gets_its_whole_input_though_the_agent_does_nothing_after_starting_it() {
        // The larger size is that of a member event about 3,000 hosts.
        let sizes = [0, 3, if cfg!(target_os = "linux") { 300_000 } else { 4000 }];
        for size in sizes {
            let directory = tempfile::tempdir().unwrap();
            let copy = directory.path().join("copy");
            let command = format!("cat >{0}.part && mv {0}.part {0}", copy.display());
            let script = Script {
                input: vec![b'x'; size],
                ..plain(&command, Keep::Last(KEPT))
            };
            let stall = |_| {
                let deadline = Instant::now() + Duration::from_secs(20);
                while !copy.exists() {
                    assert!(Instant::now() < deadline, "the script waits for {size} bytes");
                    std::thread::sleep(Duration::from_millis(5));
                }
            };
            run_as_handler(&script, std::future::pending(), stall).await;
            assert_eq!(std::fs::read(&copy).unwrap().len(), size);
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_script_that_cannot_start_is_a_failure() {
        let script = Script {
            command: "true",
            shell: Shell::System,
            variables: vec![("SERF_USER_EVENT".to_string(), "a\0b".to_string())],
            input: Vec::new(),
            time_limit: None,
            keep: Keep::Last(KEPT),
            complaints_apart: false,
        };
        let outcome = run(&script, std::future::pending()).await;
        assert!(
            matches!(outcome.result, Err(Failure::NotStarted(_))),
            "{outcome:?}"
        );
    }

    fn is_running(pid: &str) -> bool {
        let pid = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
        // A Linux container may have no init that reaps orphans.
        let is_zombie =
            std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|it| it.contains(") Z "));
        !is_zombie && nix::sys::signal::kill(pid, None).is_ok()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn the_time_limit_ends_the_whole_group() {
        let limit = Duration::from_millis(300);
        // Each starts a process that survives unless the group is ended: one in the background, one that
        // ignores SIGTERM.
        let table = [
            "sleep 60 & echo $!; wait",
            "trap '' TERM; sleep 60 & echo $!; wait; wait",
        ];
        for command in table {
            let start = Instant::now();
            let outcome = run_for(command, b"", Some(limit)).await;
            assert_eq!(outcome.result, Err(Failure::TimeLimit(limit)), "{command}");
            assert!(start.elapsed() < Duration::from_secs(20), "{command}");
            let pid = String::from_utf8(outcome.output).unwrap();
            assert!(!pid.is_empty());
            let deadline = Instant::now() + Duration::from_secs(10);
            while is_running(&pid) {
                assert!(Instant::now() < deadline, "{command}: {pid} still runs");
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_script_without_output_has_time_for_its_end_too() {
        let folder = tempfile::tempdir().unwrap();
        let command = format!(
            "cd {}; exec >/dev/null 2>&1; trap 'sleep 0.05; echo >cleaned; exit' TERM; echo >ready; while :; do sleep 0.01; \
             done",
            folder.path().display()
        );
        let script = plain(&command, Keep::Last(KEPT));
        let is_ready = async {
            while !folder.path().join("ready").exists() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        assert_eq!(run(&script, is_ready).await.result, Err(Failure::Stopped));
        assert!(folder.path().join("cleaned").exists());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_script_ends_with_its_process_and_its_background_processes_live_on() {
        // The daemon keeps the output open, and writes to it more than a pipe holds.
        let daemon = "{ while ! test -e \"$D/go\"; do sleep 0.01; done; seq 100000; echo >\"$D/lived\"; exec \
                      sleep 60; } &";
        let folder = tempfile::tempdir().unwrap();
        let command = format!("D={}; {daemon} echo $!; echo 'at once'", folder.path().display());
        let outcome = run_for(&command, b"", Some(Duration::from_secs(30))).await;
        assert_eq!(outcome.result, Ok(()), "the time limit would have ended it");
        let text = String::from_utf8(outcome.output).unwrap();
        let (pid, rest) = text.split_once('\n').unwrap();
        assert_eq!(rest, "at once\n");
        std::fs::write(folder.path().join("go"), "").unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        while !folder.path().join("lived").exists() {
            assert!(
                is_running(pid) && Instant::now() < deadline,
                "writing has ended it"
            );
            sleep(Duration::from_millis(5)).await;
        }
        let ended = std::process::Command::new("sh")
            .args(["-c", &format!("kill -KILL {pid}")])
            .status();
        assert!(ended.unwrap().success());
    }

    #[tokio::test(flavor = "current_thread")]
    async fn nothing_outlives_a_script_that_runs_repeatedly() {
        let script = Script {
            command: "sleep 60 & echo $!; exit 3",
            shell: Shell::System,
            variables: Vec::new(),
            input: Vec::new(),
            time_limit: None,
            keep: Keep::Last(KEPT),
            complaints_apart: false,
        };
        let outcome = run_repeatedly(&script, std::future::pending()).await;
        assert_eq!(outcome.result, Err(Failure::Status(3)));
        let pid = String::from_utf8(outcome.output).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while is_running(&pid) {
            assert!(Instant::now() < deadline, "{pid} still runs");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_script_that_does_not_end_is_reported_until_it_does() {
        let limit = Duration::from_millis(1);
        let reports = Cell::new(0);
        let run = async {
            while reports.get() < 3 {
                sleep(limit).await;
            }
            Outcome::failed(Failure::TimeLimit(limit))
        };
        let outcome = watch(run, limit, limit, |failure| {
            assert_eq!(failure, Failure::Unending(limit));
            reports.set(reports.get() + 1);
        });
        let outcome = timeout(Duration::from_secs(60), outcome).await;
        assert_eq!(outcome.unwrap().result, Err(Failure::TimeLimit(limit)));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn an_output_is_kept_whole_or_not_at_all() {
        for (bytes, kept) in [(1_000, 1_000), (1_001, 0)] {
            let command = format!("head -c {bytes} /dev/zero");
            let script = plain(&command, Keep::Whole(1_000));
            let outcome = run(&script, std::future::pending()).await;
            assert_eq!((outcome.output.len(), outcome.written), (kept, bytes));
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn the_time_limit_also_applies_if_a_process_left_the_group() {
        let limit = Duration::from_millis(200);
        // macOS has Perl, but no setsid.
        let command = "{ setsid sleep 5 || perl -e 'setpgrp; sleep 5'; } & wait";
        let outcome = run_for(command, b"", Some(limit)).await;
        assert_eq!(outcome.result, Err(Failure::TimeLimit(limit)));
    }

    #[test]
    fn failures_have_the_words_of_go() {
        let table = [
            (Failure::Status(127), "exit status 127 (not found)"),
            (
                not_started(&io::ErrorKind::WouldBlock.into()),
                "failed to start a process: operation would block",
            ),
            (Failure::Signal(9), "signal: killed"),
            (Failure::Signal(15), "signal: terminated"),
            (Failure::Signal(40), "signal: 40"),
            (Failure::TimeLimit(Duration::from_secs(2)), "timed out after 2s"),
        ];
        for (failure, expected) in table {
            assert_eq!(failure.to_string(), expected);
        }
    }
}
