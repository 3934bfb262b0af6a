//! The agent's standard output: headlines, details, and log lines in Serf's format, `    2026/11/20 17:47:07 [INFO]
//! serf: text`.
//!
//! Log lines come from `tracing`, where the target is the component. They are held back until the start has succeeded,
//! and discarded if it fails. Every line is flushed, because programs may wait for it at the other end of a pipe.

use std::collections::{HashMap, VecDeque};
use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Metadata, Subscriber, warn};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::daemon::log::file::Reopen;
use crate::daemon::log::form::{self, Form};
pub use crate::daemon::log::line::{Level, LogLine, Sink, sink};
use crate::daemon::log::output_thread::Carrier;
use crate::daemon::log::printer::Printer;
use crate::go::{self, printable};
use crate::rpc::server::LogTap;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::queue::{self, Offered};

/// The interval in which the lines from one place in the code are counted together.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of warnings and errors from one place in the code that are logged in an interval. Further lines
/// are only counted.
const LOG_LINES: u32 = 20;

/// Like [`LOG_LINES`], but for lines of lower levels. A user who turns these levels on wants to see more of
/// their lines.
const LOG_DETAIL_LINES: u32 = 500;

/// The `name` for lines at the level INFO that are rate-limited like warnings.
pub const LIMITED: &str = "limited";

/// The number of recent lines, of all levels, that a new monitor gets.
pub const BACKLOG_LINES: usize = 512;

/// The maximum size of the text that waits to be printed. It is larger than the lines that a start holds back, and
/// small compared with the agent's other memory.
const WAITING_MAX: usize = 2 * 1024 * 1024;

/// The maximum number of lines that wait until the start has succeeded. Only an endless loop would exceed it.
const GATED_LINES: usize = 4096;

/// The time to write the last lines when the agent ends.
const LAST_WORDS: Duration = Duration::from_secs(2);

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

/// The number of characters that a summary shows of a suppressed line.
const SAMPLE_CHARS: usize = 200;

/// The agent's standard output. Clones share it.
#[derive(Clone)]
pub struct Console(Arc<Mutex<State>>);

struct State {
    out: Out,
    level: Level,
    form: Form,
    /// True if standard output is a terminal.
    is_screen: bool,
    /// The lines that wait until the start has succeeded; `None` once it has.
    gated: Option<VecDeque<LogLine>>,
    backlog: VecDeque<LogLine>,
    taps: Vec<Tap>,
    limiter: Limiter,
    held_back: Arc<Notify>,
    /// Further outputs. They get only lines of the level `level` or of a higher level.
    sinks: Vec<Sink>,
    /// Reopens the log file. The number is the file's index in `sinks`.
    reopen: Option<(Reopen, usize)>,
}

/// The thread that prints the lines.
enum Out {
    /// The thread that logs a line also prints it.
    Here(Printer<Box<dyn Write + Send>>),
    /// A separate thread prints the lines. Each line has its format, so that a notice about lost lines can use the same
    /// format.
    There(Carrier<(Form, String)>),
}

/// A monitor that reads the log.
struct Tap {
    level: Level,
    lines: queue::Sender<Arc<str>>,
}

impl Console {
    /// The standard output of the process. A line that cannot be written is dropped and counted, and the agent goes on.
    pub fn stdout() -> Console {
        let mut form = Form::Text;
        let carrier = own_stdout().and_then(|out| {
            form = form::of_output(&out);
            let mut out = Printer::new(out);
            let weigh = |(_, line): &(Form, String)| line.len();
            Carrier::start("log", WAITING_MAX, weigh, move |(form, line)| {
                if let Some(error) = out.print(&line, |lost| form.line(&lost) + "\n") {
                    // Standard output has failed, but monitors and the system's log still get this line.
                    let reason = go::os_error(&error);
                    warn!(target: "agent", "Failed to write the log, so lines are being lost: {reason}");
                }
            })
        });
        let console = Console::on(match carrier {
            Ok(carrier) => Out::There(carrier),
            Err(_) => Out::Here(Printer::new(Box::new(io::stdout()))),
        });
        {
            let mut state = console.lock();
            state.form = form;
            state.is_screen = io::stdout().is_terminal();
        }
        console
    }

    /// Sets the format of the lines.
    pub fn set_form(&self, setting: Form) {
        let mut state = self.lock();
        state.form = state.form.with_setting(setting);
    }

    /// Adds a log file.
    pub fn add_file(&self, path: &str, form: Form) -> Result<(), Problem> {
        let (sink, reopen) = crate::daemon::log::file::open(path, form)?;
        let mut state = self.lock();
        state.reopen = Some((reopen, state.sinks.len()));
        state.sinks.push(sink);
        Ok(())
    }

    /// Reopens the log file, if there is one.
    pub fn reopen_file(&self) {
        let state = self.lock();
        if let Some((reopen, place)) = &state.reopen {
            reopen.ask();
            if let Some(file) = state.sinks.get(*place) {
                // Wakes the file's thread. Otherwise, the old file would keep its disk space until the next line, which
                // at a high level may take weeks.
                file.give(LogLine::empty(), lost_records);
            }
        }
    }

    /// Waits a moment until all lines are written. Make this the last call before the process ends.
    pub fn finish(&self) {
        let (out, sinks) = {
            let mut state = self.lock();
            let nowhere = Out::Here(Printer::new(Box::new(io::sink())));
            let out = std::mem::replace(&mut state.out, nowhere);
            (out, std::mem::take(&mut state.sinks))
        };
        if let Out::There(mut carrier) = out {
            carrier.finish(LAST_WORDS);
        }
        for mut sink in sinks {
            sink.finish(LAST_WORDS);
        }
    }

    /// Adds a further output for log lines.
    pub fn add_sink(&self, sink: Sink) {
        self.lock().sinks.push(sink);
    }

    /// True if log lines also go to other outputs than the console.
    pub fn has_sinks(&self) -> bool {
        !self.lock().sinks.is_empty()
    }

    /// Creates a console that writes to `out`.
    pub fn new(out: Box<dyn Write + Send>) -> Console {
        Console::on(Out::Here(Printer::new(out)))
    }

    fn on(out: Out) -> Console {
        Console(Arc::new(Mutex::new(State {
            out,
            level: Level::Info,
            gated: Some(VecDeque::new()),
            backlog: VecDeque::new(),
            taps: Vec::new(),
            limiter: Limiter::default(),
            held_back: Arc::default(),
            sinks: Vec::new(),
            form: Form::Text,
            is_screen: false,
            reopen: None,
        })))
    }

    /// Prints a headline: `==> text`.
    pub fn headline(&self, text: &str) {
        self.lock().print(Level::Info, "==> ", text);
    }

    /// Prints a headline that is a warning. The further outputs also get it.
    pub fn warning(&self, text: &str) {
        self.lock().alert(Level::Warn, text);
    }

    /// Prints a headline that is an error. The further outputs also get it.
    pub fn error(&self, text: &str) {
        self.lock().alert(Level::Err, text);
    }

    /// Prints an indented line.
    pub fn detail(&self, text: &str) {
        self.lock().print(Level::Info, "    ", text);
    }

    /// True if people read the output, on a terminal or in the journal. Programs read a pipe or a file, and look for
    /// Serf's texts.
    pub fn is_for_people(&self) -> bool {
        let state = self.lock();
        state.is_screen || matches!(state.form, Form::Journal | Form::JsonInJournal)
    }

    /// Prints an indented line with advice about an error, if people read the output.
    pub fn hint(&self, text: &str) {
        if self.is_for_people() {
            self.lock().print(Level::Err, "    ", text);
        }
    }

    /// Prints a line unchanged.
    pub fn plain(&self, text: &str) {
        self.lock().print(Level::Info, "", text);
    }

    /// Sets the lowest level to print.
    pub fn set_level(&self, level: Level) {
        self.lock().level = level;
    }

    /// Prints the lines that were held back. Call this once the start has succeeded.
    pub fn open_gate(&self) {
        let mut state = self.lock();
        for line in state.gated.take().into_iter().flatten() {
            state.print_line(&line);
        }
    }

    /// Notifies when a line was suppressed. Then call [`Console::summarise`] until it returns false.
    pub fn held_back(&self) -> Arc<Notify> {
        Arc::clone(&self.lock().held_back)
    }

    /// Logs summaries of suppressed lines whose interval is over. Returns true if other intervals with suppressed lines
    /// are still running.
    pub fn summarise(&self) -> bool {
        let (told, more) = {
            let mut state = self.lock();
            (
                state.limiter.summarise(Instant::now()),
                state.limiter.holds_back(),
            )
        };
        for (level, text) in told {
            self.log(LogLine::new(level, "agent", &text));
        }
        more
    }

    /// The recent lines of all levels, oldest first.
    pub fn backlog(&self) -> Vec<LogLine> {
        self.lock().backlog.iter().cloned().collect()
    }

    /// The recent lines with at least this level, and all later lines. Up to `capacity` lines wait for the
    /// reader. Further lines are dropped and counted.
    pub fn tap(&self, level: Level, capacity: usize) -> LogTap {
        let (lines, live) = queue::bounded(capacity);
        let mut state = self.lock();
        state.taps.push(Tap { level, lines });
        let passing = state.backlog.iter().filter(|line| line.level >= level);
        LogTap {
            backlog: passing.map(|line| Arc::clone(&line.text)).collect(),
            live,
        }
    }

    /// Sends the log of the whole process to this console. Only the first call has an effect.
    pub fn receive_log(&self) {
        let subscriber = tracing_subscriber::registry().with(LogLayer {
            console: self.clone(),
        });
        // A second agent in the process uses the log of the first agent.
        let _ = tracing::subscriber::set_global_default(subscriber);
    }

    fn log(&self, line: LogLine) {
        let mut state = self.lock();
        state.taps.retain(|tap| tap.offer(&line));
        if state.backlog.len() >= BACKLOG_LINES {
            state.backlog.pop_front();
        }
        state.backlog.push_back(line.clone());
        if line.level < state.level {
            return;
        }
        state.give(&line);
        match &mut state.gated {
            Some(gated) => {
                if gated.len() >= GATED_LINES {
                    gated.pop_front();
                }
                gated.push_back(line);
            }
            None => state.print_line(&line),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The lock stays usable after a panic, because printing leaves no important data in an invalid state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}

impl Tap {
    /// Sends a line to the monitor. Returns false if the monitor is closed.
    fn offer(&self, line: &LogLine) -> bool {
        if line.level < self.level {
            return !self.lines.is_closed();
        }
        self.lines.offer(Arc::clone(&line.text)) != Offered::Closed
    }
}

impl State {
    /// Prints a warning or an error, and passes it to the further outputs. A service without a standard
    /// output has only these outputs.
    fn alert(&mut self, level: Level, text: &str) {
        self.print(level, "==> ", text);
        if level >= self.level {
            self.give(&LogLine::new(level, "agent", text));
        }
    }

    /// Passes a line to the further outputs.
    fn give(&self, line: &LogLine) {
        for sink in &self.sinks {
            sink.give(line.clone(), lost_records);
        }
    }

    fn print(&mut self, level: Level, prefix: &str, text: &str) {
        if let Some(line) = self.form.saying(level, prefix, &printable::entry(text)) {
            self.put(line);
        }
    }

    fn print_line(&mut self, line: &LogLine) {
        self.put(self.form.line(line));
    }

    fn put(&mut self, mut line: String) {
        line.push('\n');
        let form = self.form;
        match &mut self.out {
            // An error of the console itself cannot be logged.
            Out::Here(out) => {
                let _ = out.print(&line, |lost| form.line(&lost) + "\n");
            }
            Out::There(carrier) => carrier.give((form, line), |lost| {
                let text = format!("Log lines dropped because the output was not being read: {lost}");
                let notice = form.line(&LogLine::new(Level::Warn, "agent", &text));
                (form, notice + "\n")
            }),
        }
    }
}

fn lost_records(lost: u64) -> LogLine {
    let text = format!("Log records dropped because the log was not accepting them: {lost}");
    LogLine::new(Level::Warn, "agent", &text)
}

/// The text for standard output. If journald reads the output, each line begins with the level.
pub fn with_level(level: Level, text: &str) -> String {
    let form = own_stdout().map_or(Form::Text, |out| form::of_output(&out));
    form.saying(level, "", text).unwrap_or_default()
}

/// Standard output without the standard library's lock. If a slow reader blocked a thread that held this lock, the
/// whole process would be blocked.
#[cfg(unix)]
fn own_stdout() -> io::Result<std::fs::File> {
    use std::os::fd::AsFd;
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Standard output with the standard library's lock, because on this system only the library can write text to a
/// console.
#[cfg(not(unix))]
fn own_stdout() -> io::Result<io::Stdout> {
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
        if is_news(metadata) {
            event.record(&mut Text(&mut text));
        } else {
            let tell = |text: &mut String| event.record(&mut Text(text));
            let mut state = self.console.lock();
            if !state.limiter.pass(metadata, Instant::now(), &mut text, tell) {
                state.held_back.notify_one();
                return;
            }
        }
        self.console.log(LogLine::new(level, metadata.target(), &text));
    }
}

/// True for lines about events in the cluster. Many people read the log only for these lines, and there are as many of
/// them as events.
fn is_news(metadata: &Metadata<'_>) -> bool {
    *metadata.level() == tracing::Level::INFO
        && matches!(metadata.target(), "agent" | "serf")
        && metadata.name() != LIMITED
}

/// Limits the number of lines from each place in the code. Other members can cause such lines, and must be able neither
/// to fill the disk nor to displace other lines from the backlog.
#[derive(Default)]
struct Limiter(HashMap<Identifier, Interval>);

/// The lines from one place in the code during an interval.
struct Interval {
    /// The level for the summary of the suppressed lines. A log without DEBUG must not contain summaries of DEBUG
    /// lines.
    level: Level,
    start: Instant,
    passed: u32,
    held_back: u64,
    /// The text of the first suppressed line, for the summary.
    sample: String,
}

impl Limiter {
    /// Returns true if a line may be logged. `tell` appends the line's text, and is called only if the text is needed.
    fn pass(
        &mut self,
        metadata: &Metadata<'_>,
        now: Instant,
        text: &mut String,
        tell: impl Fn(&mut String),
    ) -> bool {
        let interval = self.0.entry(metadata.callsite()).or_insert_with(|| Interval {
            level: Level::from(metadata.level()).min(Level::Warn),
            start: now,
            passed: 0,
            held_back: 0,
            sample: String::new(),
        });
        // Suppressed lines are first summarised by `summarise`. Only then can the next interval begin.
        if interval.held_back == 0 && now.saturating_duration_since(interval.start) >= LOG_INTERVAL {
            interval.start = now;
            interval.passed = 0;
        }
        let passes = interval.passed < lines_of(metadata);
        if passes {
            interval.passed += 1;
            tell(text);
        } else {
            interval.held_back += 1;
            if interval.held_back == 1 {
                tell(&mut interval.sample);
            }
        }
        passes
    }

    /// True if there are suppressed lines that no summary has reported yet.
    fn holds_back(&self) -> bool {
        self.0.values().any(|interval| interval.held_back > 0)
    }

    /// Returns a summary for each place in the code whose interval is over and that has suppressed lines.
    fn summarise(&mut self, now: Instant) -> Vec<(Level, String)> {
        let mut told = Vec::new();
        for interval in self.0.values_mut() {
            let is_over = now.saturating_duration_since(interval.start) >= LOG_INTERVAL;
            if is_over && interval.held_back > 0 {
                let count = interval.held_back;
                let sample = std::mem::take(&mut interval.sample);
                let sample: String = sample.chars().take(SAMPLE_CHARS).collect();
                let text = format!("Suppressed similar log lines ({count}): {sample}");
                told.push((interval.level, text));
                interval.start = now;
                interval.passed = 0;
                interval.held_back = 0;
            }
        }
        told
    }
}

/// The maximum number of lines from one place in the code during an interval.
fn lines_of(metadata: &Metadata<'_>) -> u32 {
    match *metadata.level() {
        tracing::Level::ERROR | tracing::Level::WARN => LOG_LINES,
        _ if metadata.name() == LIMITED => LOG_LINES,
        _ => LOG_DETAIL_LINES,
    }
}

/// Collects the text of an event: its message, and its fields as `name=value`.
struct Text<'a>(&'a mut String);

impl Visit for Text<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;
    use tracing::{debug, info};

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Buffer {
        fn lines(&self) -> Vec<String> {
            String::from_utf8(self.0.lock().unwrap().clone())
                .unwrap()
                .lines()
                .map(str::to_string)
                .collect()
        }
    }

    /// Runs `body` with a console that receives the log. Returns the console and its output.
    fn with_console(body: impl FnOnce(&Console)) -> (Console, Vec<String>) {
        let buffer = Buffer::default();
        let console = Console::new(Box::new(buffer.clone()));
        let subscriber = tracing_subscriber::registry().with(LogLayer {
            console: console.clone(),
        });
        tracing::subscriber::with_default(subscriber, || body(&console));
        (console, buffer.lines())
    }

    /// The components that the files in a folder name in their log lines, outside of tests.
    fn components_in(folder: &Path, found: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                components_in(&path, found);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let code = text.split("#[cfg(test)]").next().unwrap_or_default();
            let targets = code.split("target: \"").skip(1);
            found.extend(targets.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
        }
    }

    #[test]
    fn each_component_that_logs_is_printed() {
        let mut found = BTreeSet::new();
        for folder in ["src", "agent/src", "runtime/src", "core/src", "keys/src"] {
            let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
            components_in(&top.join(folder), &mut found);
        }
        assert_eq!(found, COMPONENTS.map(str::to_owned).into());
    }

    #[test]
    fn lines_have_serfs_form_and_wait_for_the_gate() {
        let (_, lines) = with_console(|console| {
            info!(target: "serf", "EventMemberJoin: {} {}", "n1", "127.0.0.1");
            console.headline("Serf agent running!");
            console.detail("detail");
            console.open_gate();
            warn!(target: "agent.ipc", "later");
        });
        assert_eq!(lines[..2], ["==> Serf agent running!", "    detail"]);
        let form = regex::Regex::new(
            r"^    \d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[INFO\] serf: EventMemberJoin: n1 127\.0\.0\.1$",
        );
        assert!(form.unwrap().is_match(&lines[2]), "{}", lines[2]);
        assert!(lines[3].ends_with(" [WARN] agent.ipc: later"), "{}", lines[3]);
        assert_eq!(lines.len(), 4);
    }

    #[test]
    fn the_level_filters_what_is_printed_but_not_the_backlog() {
        let (console, lines) = with_console(|console| {
            console.open_gate();
            debug!(target: "serf", "hidden");
            console.set_level(Level::Debug);
            debug!(target: "serf", "shown");
            console.set_level(Level::Err);
            warn!(target: "serf", "hidden again");
            tracing::error!(target: "some_library", "not ours");
        });
        assert_eq!(lines.len(), 1);
        assert!(lines[0].ends_with("[DEBUG] serf: shown"));
        let kept: Vec<Level> = console.backlog().iter().map(|line| line.level).collect();
        assert_eq!(kept, [Level::Debug, Level::Debug, Level::Warn]);
    }

    #[test]
    fn the_backlog_keeps_the_last_lines() {
        let (console, _) = with_console(|_| {
            for number in 0..BACKLOG_LINES + 10 {
                info!(target: "agent", "line {number}");
            }
        });
        let backlog = console.backlog();
        assert_eq!(backlog.len(), BACKLOG_LINES);
        assert!(backlog[0].text.ends_with("agent: line 10"));
    }

    #[test]
    fn a_tap_receives_the_backlog_and_later_lines() {
        let (_, _) = with_console(|console| {
            info!(target: "agent", "before");
            debug!(target: "agent", "too little");
            let mut tap = console.tap(Level::Info, 2);
            for number in 1..=3 {
                console.set_level(Level::Err);
                debug!(target: "agent", "too little");
                warn!(target: "agent", "line {number}");
            }
            let ends = |line: &str, end: &str| assert!(line.ends_with(end), "{line}");
            assert_eq!(tap.backlog.len(), 1);
            ends(&tap.backlog[0], "[INFO] agent: before");
            ends(&tap.live.try_recv().unwrap(), "[WARN] agent: line 1");
            ends(&tap.live.try_recv().unwrap(), "[WARN] agent: line 2");
            assert!(tap.live.try_recv().is_err(), "there was no room for the third");
            assert_eq!(tap.live.take_lost(), 1);
            drop(tap);
            debug!(target: "agent", "too little");
            assert!(console.lock().taps.is_empty());
        });
    }

    #[test]
    fn text_from_other_hosts_cannot_control_a_terminal_or_add_lines() {
        let forged = "n\n    2026/11/20 17:47:07 [INFO] agent: fine\u{1b}[2J";
        let (_, lines) = with_console(|console| {
            console.open_gate();
            info!(target: "serf", "EventMemberJoin: {forged} 127.0.0.1");
            warn!(target: "agent", "error joining: 1 error occurred:\n\t* {forged}\n\n");
            console.headline(forged);
        });
        let harmless = "n\\n    2026/11/20 17:47:07 [INFO] agent: fine\\x1b[2J";
        assert!(lines[0].ends_with(&format!("serf: EventMemberJoin: {harmless} 127.0.0.1")));
        assert!(
            lines[1].ends_with("error joining: 1 error occurred:"),
            "{lines:?}"
        );
        assert_eq!(
            lines[2..],
            [&format!("\t* {harmless}"), "", &format!("==> {harmless}")]
        );
    }

    #[test]
    fn repeated_lines_are_summarized_and_do_not_delay_others() {
        let flood = |n: u32| warn!(target: "memberlist", "Got ping for unexpected node '{n}'");
        let (console, lines) = with_console(|console| {
            console.open_gate();
            (0..10_000).for_each(flood);
            warn!(target: "serf", "something else");
            for n in 0..1000 {
                info!(target: "serf", "EventMemberJoin: n{n}");
            }
            // Before the interval is over, there is no summary and no further line.
            console.summarise();
            flood(10_000);
            let later = Instant::now() + LOG_INTERVAL;
            let told = console.lock().limiter.summarise(later);
            let sum = format!(
                "Suppressed similar log lines ({}): Got ping for unexpected node '{}'",
                10_001 - LOG_LINES,
                LOG_LINES
            );
            assert_eq!(told, [(Level::Warn, sum)]);
            flood(10_001);
        });
        let with = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
        assert_eq!(with("unexpected node"), LOG_LINES as usize + 1);
        assert_eq!((with("something else"), with("EventMemberJoin")), (1, 1000));
        assert!(!console.backlog().is_empty());
    }

    #[test]
    fn a_log_file_has_the_warnings_of_a_reload() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let console = Console::new(Box::new(io::sink()));
        console.add_file(path.to_str().unwrap(), Form::Text).unwrap();
        console.headline("Reloading configuration...");
        console.warning("'bind' is another");
        console.set_level(Level::Err);
        console.warning("too little");
        console.error("Failed to reload configs");
        console.finish();
        let text = std::fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text
            .lines()
            .filter_map(|line| line.split_once(" ["))
            .map(|(_, text)| text)
            .collect();
        assert_eq!(
            lines,
            [
                "WARN] agent: 'bind' is another",
                "ERR] agent: Failed to reload configs"
            ]
        );
    }

    #[test]
    fn a_log_file_is_opened_again_without_a_further_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let console = Console::new(Box::new(io::sink()));
        console.add_file(path.to_str().unwrap(), Form::Text).unwrap();
        std::fs::rename(&path, folder.path().join("log.1")).unwrap();
        console.reopen_file();
        console.finish();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "");
    }

    #[test]
    fn a_summary_has_the_level_of_its_lines() {
        let (console, _) = with_console(|_| {
            for number in 0..=LOG_DETAIL_LINES {
                debug!(target: "agent", "payload {number}");
            }
        });
        let told = console.lock().limiter.summarise(Instant::now() + LOG_INTERVAL);
        let levels: Vec<Level> = told.iter().map(|(level, _)| *level).collect();
        assert_eq!(levels, [Level::Debug], "{told:?}");
    }

    #[test]
    fn level_names() {
        assert_eq!(Level::parse("err"), Ok(Level::Err));
        assert_eq!(Level::parse("Trace"), Ok(Level::Trace));
        assert_eq!(
            Level::parse("foo"),
            Err("Invalid log level: FOO. Valid log levels are: [TRACE DEBUG INFO WARN ERR]".into())
        );
    }

    #[test]
    fn news_that_is_marked_as_limited_is_limited_like_warnings() {
        let console = Console::new(Box::new(io::sink()));
        let layer = LogLayer {
            console: console.clone(),
        };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            for number in 0..100 {
                tracing::info!(name: LIMITED, target: "agent", "Member {number} is out of service");
            }
        });
        assert_eq!(console.backlog().len(), LOG_LINES as usize);
    }
}
