//! Log lines, their levels, and sinks: the outputs other than standard output.

use std::cell::RefCell;
use std::sync::Arc;

use jiff::ZonedDateTime;
use jiff::tz::Offset;

use crate::daemon::log::output_thread::OutputThread;
use crate::go::{self, printable};
use fyrd_runtime::problem::Problem;

/// The format for the time of a line.
pub const TIMESTAMP_FORMAT: &str = "%Y/%m/%d %H:%M:%S";

/// The maximum number of lines that wait for an output.
const SINK_QUEUE_CAPACITY: usize = 4096;

/// The level of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Level {
    Trace,
    Debug,
    Info,
    Warn,
    Err,
}

impl Level {
    /// Parses the name of a level. Case does not matter.
    pub fn parse(name: &str) -> Result<Level, Problem> {
        let upper = name.to_uppercase();
        let all = [Level::Trace, Level::Debug, Level::Info, Level::Warn, Level::Err];
        let valid = "Valid log levels are: [TRACE DEBUG INFO WARN ERR]";
        all.into_iter()
            .find(|level| level.as_str() == upper)
            .ok_or_else(|| format!("Invalid log level: {upper}. {valid}").into())
    }

    /// The name of the level in log lines.
    pub fn as_str(self) -> &'static str {
        match self {
            Level::Trace => "TRACE",
            Level::Debug => "DEBUG",
            Level::Info => "INFO",
            Level::Warn => "WARN",
            Level::Err => "ERR",
        }
    }
}

impl From<&tracing::Level> for Level {
    fn from(level: &tracing::Level) -> Level {
        match *level {
            tracing::Level::TRACE => Level::Trace,
            tracing::Level::DEBUG => Level::Debug,
            tracing::Level::INFO => Level::Info,
            tracing::Level::WARN => Level::Warn,
            tracing::Level::ERROR => Level::Err,
        }
    }
}

/// A line of the log, without indentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// The time at which the line was logged.
    pub at: ZonedDateTime,
    /// The level of the line.
    pub level: Level,
    /// The whole line: `2026/11/20 17:47:07 [INFO] serf: text`
    pub text: Arc<str>,
}

impl LogLine {
    /// Creates a line with the current time. Control characters are escaped, because names, tags and payloads come from
    /// other members.
    pub fn new(level: Level, target: &str, text: &str) -> LogLine {
        let at = ZonedDateTime::now();
        let text = printable::entry(text);
        // Some texts end with a line break, which does not belong to the line.
        let text = text.trim_suffix('\n');
        let text = with_formatted_time(&at, |time| {
            format!("{time} [{}] {target}: {text}", level.as_str()).into()
        });
        LogLine { at, level, text }
    }

    /// A line without text. It writes nothing, but wakes the thread of an output.
    pub fn empty() -> LogLine {
        LogLine {
            at: ZonedDateTime::now(),
            level: Level::Info,
            text: Arc::default(),
        }
    }

    /// The text without time and level, because the system's log adds its own.
    pub fn message(&self) -> &str {
        self.text.split_once("] ").map_or(&*self.text, |(_, text)| text)
    }
}

/// Passes the formatted time to `make`. The time is formatted only once a second, because there may be thousands of
/// lines.
fn with_formatted_time<T>(at: &ZonedDateTime, make: impl FnOnce(&str) -> T) -> T {
    thread_local! {
        static LAST: RefCell<Option<((i64, Offset), String)>> = const { RefCell::new(None) };
    }
    let second = (at.timestamp().as_second(), at.offset());
    LAST.with_borrow_mut(|last| {
        let known = last.take().filter(|(of, _)| *of == second);
        let text = known.map_or_else(|| at.strftime(TIMESTAMP_FORMAT).to_string(), |(_, text)| text);
        let made = make(&text);
        *last = Some((second, text));
        made
    })
}

/// A log output other than standard output, such as a file or syslog, with its own thread.
pub type Sink = OutputThread<LogLine>;

/// Starts a thread that passes lines to `deliver`. Unlike standard output, a sink gets lines even before
/// startup has succeeded.
pub fn spawn_sink(deliver: impl FnMut(LogLine) + Send + 'static) -> Result<Sink, Problem> {
    OutputThread::start("system-log", SINK_QUEUE_CAPACITY, |_| 1, deliver)
        .map_err(|error| go::os_error(&error).into())
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn cached_timestamp_is_refreshed_when_the_second_changes() {
        for millis in [0, 999, 1000, 1001, 61_000, 0] {
            let at = Timestamp::from_millisecond(1_795_000_000_000 + millis)
                .unwrap()
                .to_zoned_datetime(TimeZone::UTC);
            let expected = at.strftime(TIMESTAMP_FORMAT).to_string();
            assert_eq!(
                with_formatted_time(&at, str::to_owned),
                expected,
                "after {millis} ms"
            );
        }
    }
}
