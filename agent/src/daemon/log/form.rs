//! The formats of log lines.

use jiff::ZonedDateTime;
use serde_json::json;

use crate::daemon::log::line::{Level, LogLine};
use fyrd_runtime::problem::Problem;

/// The format of the agent's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Serf's format: `2026/11/20 17:47:07 [INFO] serf: text`.
    #[default]
    Text,
    /// One JSON object per line: `time` (RFC 3339), `level`, `component`, `message`.
    Json,
    /// The format for journald, which adds the time itself and reads the level from `<N>` (sd-daemon(3)).
    Journal,
    /// JSON with a `<N>` prefix, from which journald reads the level.
    JsonInJournal,
}

impl LogFormat {
    /// Parses the `log_format` option. An empty string means `text`.
    pub fn parse(name: &str) -> Result<LogFormat, Problem> {
        match name {
            "" | "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err(format!("Invalid log format: '{name}'. It must be text or json").into()),
        }
    }

    /// Combines the format that was detected for the output with the user's `log_format`.
    pub(crate) fn with_configured_format(self, setting: LogFormat) -> LogFormat {
        match (self, setting) {
            (form, LogFormat::Text) => form,
            (LogFormat::Journal | LogFormat::JsonInJournal, LogFormat::Json) => LogFormat::JsonInJournal,
            (_, setting) => setting,
        }
    }

    /// Formats a log line, without a line break.
    pub(crate) fn format_line(self, line: &LogLine) -> String {
        match self {
            LogFormat::Text => format!("    {}", line.text),
            LogFormat::Journal => prefix_syslog_priority(line.level, line.message()),
            LogFormat::Json | LogFormat::JsonInJournal => {
                let (component, message) = line
                    .message()
                    .split_once(": ")
                    .unwrap_or(("agent", line.message()));
                self.format_json(&line.at, line.level, component, message)
            }
        }
    }

    /// Formats a status line, such as `==> text`, as opposed to a log line. Returns `None` for an empty line
    /// in the formats for JSON and journald.
    pub(crate) fn format_status_line(self, level: Level, prefix: &str, text: &str) -> Option<String> {
        match self {
            LogFormat::Text => Some(format!("{prefix}{text}")),
            _ if text.trim().is_empty() => None,
            LogFormat::Journal => Some(prefix_syslog_priority(level, &format!("{prefix}{text}"))),
            LogFormat::Json | LogFormat::JsonInJournal => {
                Some(self.format_json(&ZonedDateTime::now(), level, "agent", text.trim()))
            }
        }
    }

    fn format_json(self, at: &ZonedDateTime, level: Level, component: &str, message: &str) -> String {
        let object = json!({
            "time": format!("{:.3}", at.timestamp().display_with_offset(at.offset())),
            "level": level.as_str().to_lowercase(),
            "component": component,
            "message": message,
        })
        .to_string();
        match self {
            LogFormat::JsonInJournal => prefix_syslog_priority(level, &object),
            _ => object,
        }
    }
}

/// Puts the level at the start of each line (sd-daemon(3)).
fn prefix_syslog_priority(level: Level, text: &str) -> String {
    let level = syslog_priority(level);
    let lines = text.lines().map(|line| format!("<{level}>{line}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The number that syslog(3) has for this level.
fn syslog_priority(level: Level) -> u8 {
    match level {
        Level::Trace | Level::Debug => 7,
        Level::Info => 6,
        Level::Warn => 4,
        Level::Err => 3,
    }
}

/// The format for this output. It is the format for journald if `JOURNAL_STREAM` names the output's file
/// (systemd.exec(5)).
#[cfg(unix)]
pub fn detect_format(out: &std::fs::File) -> LogFormat {
    use std::os::unix::fs::MetadataExt;
    let file = out
        .metadata()
        .map(|file| format!("{}:{}", file.dev(), file.ino()));
    let named = std::env::var_os("JOURNAL_STREAM");
    match (file, named) {
        (Ok(file), Some(named)) if named == *file => LogFormat::Journal,
        _ => LogFormat::Text,
    }
}

/// Always the plain format, because this system has no journald.
#[cfg(not(unix))]
pub(crate) fn detect_format(_: &std::io::Stdout) -> LogFormat {
    LogFormat::Text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    fn line(level: Level, text: &str) -> LogLine {
        LogLine {
            at: Timestamp::constant(1_700_000_000, 5_000_000).to_zoned_datetime(TimeZone::UTC),
            level,
            text: Arc::from(text),
        }
    }

    #[test]
    fn log_line_is_formatted_as_text_json_and_for_the_journal() {
        let said = line(Level::Warn, "2026/11/20 17:47:07 [WARN] serf: a: \"b\"\nc");
        assert_eq!(
            LogFormat::Text.format_line(&said),
            "    2026/11/20 17:47:07 [WARN] serf: a: \"b\"\nc"
        );
        let object: serde_json::Value = serde_json::from_str(&LogFormat::Json.format_line(&said)).unwrap();
        assert_eq!(object["level"], "warn");
        assert_eq!(object["component"], "serf");
        assert_eq!(object["message"], "a: \"b\"\nc");
        assert_eq!(object["time"], "2023-11-14T22:13:20.005+00:00");
        assert_eq!(LogFormat::Journal.format_line(&said), "<4>serf: a: \"b\"\n<4>c");
        assert_eq!(
            LogFormat::JsonInJournal.format_line(&said),
            format!("<4>{}", LogFormat::Json.format_line(&said))
        );
    }

    #[test]
    fn status_line_includes_its_log_level_in_json_and_journal_formats() {
        let saying = |form: LogFormat, text| form.format_status_line(Level::Err, "==> ", text);
        assert_eq!(saying(LogFormat::Text, "x").as_deref(), Some("==> x"));
        assert_eq!(
            saying(LogFormat::Journal, "x\ny").as_deref(),
            Some("<3>==> x\n<3>y")
        );
        for form in [LogFormat::Json, LogFormat::Journal, LogFormat::JsonInJournal] {
            assert_eq!(saying(form, "\n"), None);
        }
        let said = saying(LogFormat::JsonInJournal, "It failed\n").unwrap();
        let object: serde_json::Value = serde_json::from_str(said.strip_prefix("<3>").unwrap()).unwrap();
        assert_eq!(object["message"], "It failed");
        assert_eq!(object["level"], "err");
    }

    #[test]
    fn json_log_format_keeps_the_priority_prefix_under_journald() {
        assert_eq!(
            LogFormat::Journal.with_configured_format(LogFormat::Text),
            LogFormat::Journal
        );
        assert_eq!(
            LogFormat::Journal.with_configured_format(LogFormat::Json),
            LogFormat::JsonInJournal
        );
        assert_eq!(
            LogFormat::Text.with_configured_format(LogFormat::Json),
            LogFormat::Json
        );
    }

    #[test]
    fn log_format_accepts_only_text_and_json() {
        assert_eq!(LogFormat::parse(""), Ok(LogFormat::Text));
        assert_eq!(LogFormat::parse("json"), Ok(LogFormat::Json));
        assert!(
            LogFormat::parse("yaml")
                .unwrap_err()
                .to_string()
                .contains("text or json")
        );
    }
}
