//! The agent's standard output: headlines, details, and log lines in Serf's format.
//!
//! Log lines come from `tracing`, where the target is the component. They are buffered until startup has
//! succeeded, and discarded if it fails. Every line is flushed, because programs may wait for it at the other
//! end of a pipe.
//!
//! See [`crate::daemon::log`] for the terms *headline*, *detail*, *sink* and *monitor*.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber, warn};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use super::file::ReopenHandle;
use super::form::{self, LogFormat};
pub use super::line::{Level, LogLine, Sink, spawn_sink};
use super::output_thread::OutputThread;
use super::printer::Printer;
pub use super::rate_limit::RATE_LIMITED_EVENT_NAME;
use super::rate_limit::{RateLimiter, is_exempt_from_rate_limit};
use crate::go::{self, printable};
use crate::hidden_keys::hide_keys;
use crate::rpc::server::LogTap;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::queue::{self, Offered};

/// The number of recent lines, of all levels, that are kept for new `fyrd monitor` clients.
pub(crate) const BACKLOG_LINES: usize = 512;

/// The maximum size of the text that is queued for standard output. It exceeds what is buffered during
/// startup, and is small compared with the agent's other memory.
const MAX_QUEUED_BYTES: usize = 2 * 1024 * 1024;

/// The maximum number of lines that are buffered until startup succeeds. Only an endless loop would exceed
/// it.
const MAX_STARTUP_LINES: usize = 4096;

/// How long each output gets to write its queued lines when the agent exits.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The components of the agent, which are the log's targets. Events of libraries are ignored.
const COMPONENTS: [&str; 7] = [
    "agent",
    "agent.dns",
    "agent.http",
    "agent.ipc",
    "agent.mdns",
    "serf",
    "memberlist",
];

/// The agent's standard output. Clones share it.
#[derive(Clone)]
pub struct Console(Arc<Mutex<ConsoleState>>);

struct ConsoleState {
    out: Output,
    level: Level,
    format: LogFormat,
    /// True if standard output is a terminal.
    is_terminal: bool,
    /// The lines that are buffered until startup succeeds; `None` afterwards.
    startup_buffer: Option<VecDeque<LogLine>>,
    backlog: VecDeque<LogLine>,
    monitors: Vec<LogSubscriber>,
    limiter: RateLimiter,
    suppression_notify: Arc<Notify>,
    /// The outputs other than standard output, such as a file or syslog. They get only lines at `level` or
    /// above.
    sinks: Vec<Sink>,
    /// The handle that reopens the log file, and the file's index in `sinks`.
    log_file_reopener: Option<(ReopenHandle, usize)>,
}

/// How lines reach standard output.
enum Output {
    /// The thread that logs a line also prints it.
    Direct(Printer<Box<dyn Write + Send>>),
    /// A separate thread prints the lines. Each line has its format, so that a notice about lost lines can use the same
    /// format.
    Threaded(OutputThread<(LogFormat, String)>),
}

/// A subscriber to the log, such as a `fyrd monitor` client.
struct LogSubscriber {
    level: Level,
    lines: queue::Sender<Arc<str>>,
}

impl Console {
    /// The standard output of the process. A line that cannot be written is dropped and counted, and the agent goes on.
    pub fn stdout() -> Console {
        let mut form = LogFormat::Text;
        let thread = raw_stdout().and_then(|out| {
            form = form::detect_format(&out);
            let mut out = Printer::new(out);
            let weigh = |(_, line): &(LogFormat, String)| line.len();
            OutputThread::start("log", MAX_QUEUED_BYTES, weigh, move |(form, line)| {
                if let Some(error) = out.print(&line, |lost| form.format_line(&lost) + "\n") {
                    // Standard output has failed, but monitors and the system's log still get this line.
                    let reason = go::os_error(&error);
                    warn!(target: "agent", "Failed to write the log, so lines are being lost: {reason}");
                }
            })
        });

        let console = Console::with_output(match thread {
            Ok(thread) => Output::Threaded(thread),
            Err(_) => Output::Direct(Printer::new(Box::new(io::stdout()))),
        });
        {
            let mut state = console.lock();
            state.format = form;
            state.is_terminal = io::stdout().is_terminal();
        }
        console
    }

    /// Sets the format of the lines.
    pub(crate) fn set_format(&self, setting: LogFormat) {
        let mut state = self.lock();
        state.format = state.format.with_configured_format(setting);
    }

    /// Adds a log file.
    pub fn add_file(&self, path: &str, form: LogFormat) -> Result<(), Problem> {
        let (sink, reopen) = crate::daemon::log::file::open(path, form)?;
        let mut state = self.lock();
        state.log_file_reopener = Some((reopen, state.sinks.len()));
        state.sinks.push(sink);
        Ok(())
    }

    /// Reopens the log file, if there is one.
    pub(crate) fn reopen_file(&self) {
        let state = self.lock();
        if let Some((reopen, index)) = &state.log_file_reopener {
            reopen.request();
            if let Some(file) = state.sinks.get(*index) {
                // Wakes the file's thread. Otherwise, the old file would keep its disk space until the next line, which
                // at a high level may take weeks.
                file.enqueue(LogLine::empty(), dropped_records_warning);
            }
        }
    }

    /// Waits, with a timeout, until all lines are written. Call this last before the process exits.
    pub fn finish(&self) {
        let (out, sinks) = {
            let mut state = self.lock();
            let nowhere = Output::Direct(Printer::new(Box::new(io::sink())));
            let out = std::mem::replace(&mut state.out, nowhere);
            (out, std::mem::take(&mut state.sinks))
        };
        if let Output::Threaded(mut thread) = out {
            thread.finish(FINAL_FLUSH_TIMEOUT);
        }
        for mut sink in sinks {
            sink.finish(FINAL_FLUSH_TIMEOUT);
        }
    }

    /// Adds an output for log lines, such as syslog.
    pub(crate) fn add_sink(&self, sink: Sink) {
        self.lock().sinks.push(sink);
    }

    /// True if log lines also go to other outputs than the console.
    pub(crate) fn has_sinks(&self) -> bool {
        !self.lock().sinks.is_empty()
    }

    /// Creates a console that writes to `out`.
    pub fn new(out: Box<dyn Write + Send>) -> Console {
        Console::with_output(Output::Direct(Printer::new(out)))
    }

    fn with_output(out: Output) -> Console {
        Console(Arc::new(Mutex::new(ConsoleState {
            out,
            level: Level::Info,
            startup_buffer: Some(VecDeque::new()),
            backlog: VecDeque::new(),
            monitors: Vec::new(),
            limiter: RateLimiter::default(),
            suppression_notify: Arc::default(),
            sinks: Vec::new(),
            format: LogFormat::Text,
            is_terminal: false,
            log_file_reopener: None,
        })))
    }

    /// Prints a headline: `==> text`.
    pub(crate) fn headline(&self, text: &str) {
        self.lock().print(Level::Info, "==> ", text);
    }

    /// Prints a warning as `==> text`, and also sends it to the log file and syslog.
    pub fn warning(&self, text: &str) {
        self.lock().print_and_forward(Level::Warn, text);
    }

    /// Prints an error as `==> text`, and also sends it to the log file and syslog.
    pub fn error(&self, text: &str) {
        self.lock().print_and_forward(Level::Err, text);
    }

    /// Prints an indented line.
    pub fn detail(&self, text: &str) {
        self.lock().print(Level::Info, "    ", text);
    }

    /// True if the output goes to a terminal or the journal, where people read it. A pipe or a file may be
    /// parsed by programs that expect Serf's exact output.
    pub(crate) fn is_read_by_humans(&self) -> bool {
        let state = self.lock();
        state.is_terminal || matches!(state.format, LogFormat::Journal | LogFormat::JsonInJournal)
    }

    /// Prints an indented line with advice about an error, if people read the output.
    pub fn hint(&self, text: &str) {
        if self.is_read_by_humans() {
            self.lock().print(Level::Err, "    ", text);
        }
    }

    /// Prints a line unchanged.
    pub(crate) fn print_plain(&self, text: &str) {
        self.lock().print(Level::Info, "", text);
    }

    /// Sets the lowest level to print.
    pub(crate) fn set_level(&self, level: Level) {
        self.lock().level = level;
    }

    /// Prints the lines that were buffered during startup, and stops buffering. Call this once startup has
    /// succeeded.
    pub(crate) fn flush_startup_buffer(&self) {
        let mut state = self.lock();
        for line in state.startup_buffer.take().into_iter().flatten() {
            state.print_line(&line);
        }
    }

    /// Notified when the rate limit suppresses a line. Then call [`Console::log_suppression_summaries`] until
    /// it returns false.
    pub(crate) fn suppression_notify(&self) -> Arc<Notify> {
        Arc::clone(&self.lock().suppression_notify)
    }

    /// Logs a summary of the suppressed lines for each rate limit window that has ended. Returns true if
    /// other windows still have suppressed lines.
    pub(crate) fn log_suppression_summaries(&self) -> bool {
        let (summaries, more) = {
            let mut state = self.lock();
            (
                state.limiter.take_summaries(Instant::now()),
                state.limiter.has_suppressed_lines(),
            )
        };
        for (level, text) in summaries {
            self.log(LogLine::new(level, "agent", &text));
        }
        more
    }

    /// The recent lines of all levels, oldest first.
    pub fn backlog(&self) -> Vec<LogLine> {
        self.lock().backlog.iter().cloned().collect()
    }

    /// Subscribes to the log at this level and above, starting with the recent lines. Up to `capacity` later
    /// lines are queued for the reader. Further lines are dropped and counted.
    pub fn subscribe(&self, level: Level, capacity: usize) -> LogTap {
        let (lines, live) = queue::bounded(capacity);
        let mut state = self.lock();
        state.monitors.push(LogSubscriber { level, lines });
        let passing = state.backlog.iter().filter(|line| line.level >= level);
        LogTap {
            backlog: passing.map(|line| Arc::clone(&line.text)).collect(),
            live,
        }
    }

    /// Sends the log of the whole process to this console. Only the first call has an effect.
    pub(crate) fn install_as_global_logger(&self) {
        let subscriber = tracing_subscriber::registry().with(LogLayer {
            console: self.clone(),
        });
        // A second agent in the process uses the log of the first agent.
        let _ = tracing::subscriber::set_global_default(subscriber);
    }

    fn log(&self, line: LogLine) {
        let mut state = self.lock();
        state.monitors.retain(|tap| tap.offer(&line));
        if state.backlog.len() >= BACKLOG_LINES {
            state.backlog.pop_front();
        }
        state.backlog.push_back(line.clone());

        if line.level < state.level {
            return;
        }
        state.send_to_sinks(&line);

        match &mut state.startup_buffer {
            Some(buffered) => {
                if buffered.len() >= MAX_STARTUP_LINES {
                    buffered.pop_front();
                }
                buffered.push_back(line);
            }
            None => state.print_line(&line),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ConsoleState> {
        // The lock stays usable after a panic, because printing leaves no important data in an invalid state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}

impl LogSubscriber {
    /// Sends a line to the monitor. Returns false if the monitor is closed.
    fn offer(&self, line: &LogLine) -> bool {
        if line.level < self.level {
            return !self.lines.is_closed();
        }
        self.lines.offer(Arc::clone(&line.text)) != Offered::Closed
    }
}

impl ConsoleState {
    /// Prints a warning or an error, and passes it to the sinks, which are the only outputs of a service
    /// without standard output. The text may quote the configuration, so keys are hidden.
    fn print_and_forward(&mut self, level: Level, text: &str) {
        let text = &hide_keys(text);
        self.print(level, "==> ", text);
        if level >= self.level {
            self.send_to_sinks(&LogLine::new(level, "agent", text));
        }
    }

    /// Passes a line to the sinks, such as the log file and syslog.
    fn send_to_sinks(&self, line: &LogLine) {
        for sink in &self.sinks {
            sink.enqueue(line.clone(), dropped_records_warning);
        }
    }

    fn print(&mut self, level: Level, prefix: &str, text: &str) {
        if let Some(line) = self
            .format
            .format_status_line(level, prefix, &printable::entry(text))
        {
            self.write_line(line);
        }
    }

    fn print_line(&mut self, line: &LogLine) {
        self.write_line(self.format.format_line(line));
    }

    fn write_line(&mut self, mut line: String) {
        line.push('\n');
        let form = self.format;
        match &mut self.out {
            // An error of the console itself cannot be logged.
            Output::Direct(out) => {
                let _ = out.print(&line, |lost| form.format_line(&lost) + "\n");
            }
            Output::Threaded(thread) => thread.enqueue((form, line), |lost| {
                let text = format!("Log lines dropped because the output was not being read: {lost}");
                let notice = form.format_line(&LogLine::new(Level::Warn, "agent", &text));
                (form, notice + "\n")
            }),
        }
    }
}

fn dropped_records_warning(lost: u64) -> LogLine {
    let text = format!("Log records dropped because the log was not accepting them: {lost}");
    LogLine::new(Level::Warn, "agent", &text)
}

/// Formats a message for standard output. If journald reads the output, each line begins with the level.
pub(crate) fn format_for_stdout(level: Level, text: &str) -> String {
    let form = raw_stdout().map_or(LogFormat::Text, |out| form::detect_format(&out));
    form.format_status_line(level, "", text).unwrap_or_default()
}

/// Standard output without the standard library's lock. If a slow reader blocked a thread that held this lock, the
/// whole process would be blocked.
#[cfg(unix)]
fn raw_stdout() -> io::Result<std::fs::File> {
    use std::os::fd::AsFd;
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Standard output with the standard library's lock, because on this system only the library can write text to a
/// console.
#[cfg(not(unix))]
fn raw_stdout() -> io::Result<io::Stdout> {
    Ok(io::stdout())
}

/// Turns the events of the agent's components into log lines.
struct LogLayer {
    console: Console,
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        COMPONENTS.contains(&metadata.target())
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let level = Level::from(metadata.level());
        let mut text = String::new();
        if is_exempt_from_rate_limit(metadata) {
            event.record(&mut MessageVisitor(&mut text));
        } else {
            let append_text = |text: &mut String| event.record(&mut MessageVisitor(text));
            let mut state = self.console.lock();
            if !state
                .limiter
                .allow(metadata, Instant::now(), &mut text, append_text)
            {
                state.suppression_notify.notify_one();
                return;
            }
        }
        self.console.log(LogLine::new(level, metadata.target(), &text));
    }
}

/// Collects the text of an event: its message, and its fields as `name=value`.
struct MessageVisitor<'a>(&'a mut String);

impl Visit for MessageVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests;
