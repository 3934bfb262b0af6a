//! The formats of log lines.

use chrono::{DateTime, Local, SecondsFormat};
use serde_json::json;

use crate::daemon::log::line::{Level, LogLine};
use fyrd_runtime::problem::Problem;

/// The format of the agent's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// Serf's format: `2026/11/20 17:47:07 [INFO] serf: text`.
    #[default]
    Text,
    /// A JSON object in each line: `time` (RFC 3339), `level`, `component`, `message`.
    Json,
    /// The format for journald, which adds the time itself and reads the level from `<N>` (sd-daemon(3)).
    Journal,
    /// JSON for journald, which also reads the level.
    JsonInJournal,
}

impl Form {
    /// Parses the setting. An empty text means `text`.
    pub fn parse(name: &str) -> Result<Form, Problem> {
        match name {
            "" | "text" => Ok(Form::Text),
            "json" => Ok(Form::Json),
            _ => Err(format!("Invalid log format: '{name}'. It must be text or json").into()),
        }
    }

    /// The format for this output with the user's setting.
    pub fn with_setting(self, setting: Form) -> Form {
        match (self, setting) {
            (form, Form::Text) => form,
            (Form::Journal | Form::JsonInJournal, Form::Json) => Form::JsonInJournal,
            (_, setting) => setting,
        }
    }

    /// Formats a log line, without a line break.
    pub fn line(self, line: &LogLine) -> String {
        match self {
            Form::Text => format!("    {}", line.text),
            Form::Journal => with_priority(line.level, line.message()),
            Form::Json | Form::JsonInJournal => {
                let (component, message) = line
                    .message()
                    .split_once(": ")
                    .unwrap_or(("agent", line.message()));
                self.object(line.at, line.level, component, message)
            }
        }
    }

    /// Formats a headline or one of its details. These lines are not part of the log. JSON and journald have no empty
    /// lines, so the result may be `None`.
    pub fn saying(self, level: Level, prefix: &str, text: &str) -> Option<String> {
        match self {
            Form::Text => Some(format!("{prefix}{text}")),
            _ if text.trim().is_empty() => None,
            Form::Journal => Some(with_priority(level, &format!("{prefix}{text}"))),
            Form::Json | Form::JsonInJournal => Some(self.object(Local::now(), level, "agent", text.trim())),
        }
    }

    fn object(self, at: DateTime<Local>, level: Level, component: &str, message: &str) -> String {
        let object = json!({
            "time": at.to_rfc3339_opts(SecondsFormat::Millis, false),
            "level": level.as_str().to_lowercase(),
            "component": component,
            "message": message,
        })
        .to_string();
        match self {
            Form::JsonInJournal => with_priority(level, &object),
            _ => object,
        }
    }
}

/// Puts the level at the start of each line (sd-daemon(3)).
fn with_priority(level: Level, text: &str) -> String {
    let level = priority(level);
    let lines = text.lines().map(|line| format!("<{level}>{line}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// The number that syslog(3) has for this level.
fn priority(level: Level) -> u8 {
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
pub fn of_output(out: &std::fs::File) -> Form {
    use std::os::unix::fs::MetadataExt;
    let file = out
        .metadata()
        .map(|file| format!("{}:{}", file.dev(), file.ino()));
    let named = std::env::var_os("JOURNAL_STREAM");
    match (file, named) {
        (Ok(file), Some(named)) if named == *file => Form::Journal,
        _ => Form::Text,
    }
}

/// Always the plain format, because this system has no journald.
#[cfg(not(unix))]
pub fn of_output(_: &std::io::Stdout) -> Form {
    Form::Text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use chrono::TimeZone;

    use super::*;

    fn line(level: Level, text: &str) -> LogLine {
        LogLine {
            at: Local.timestamp_opt(1_700_000_000, 5_000_000).unwrap(),
            level,
            text: Arc::from(text),
        }
    }

    #[test]
    fn a_line_is_written_in_each_form() {
        let said = line(Level::Warn, "2026/11/20 17:47:07 [WARN] serf: a: \"b\"\nc");
        assert_eq!(
            Form::Text.line(&said),
            "    2026/11/20 17:47:07 [WARN] serf: a: \"b\"\nc"
        );
        let object: serde_json::Value = serde_json::from_str(&Form::Json.line(&said)).unwrap();
        assert_eq!(object["level"], "warn");
        assert_eq!(object["component"], "serf");
        assert_eq!(object["message"], "a: \"b\"\nc");
        let time = object["time"].as_str().unwrap();
        let time = chrono::DateTime::parse_from_rfc3339(time).unwrap();
        assert_eq!(time.timestamp_millis(), 1_700_000_000_005);
        assert_eq!(Form::Journal.line(&said), "<4>serf: a: \"b\"\n<4>c");
        assert_eq!(
            Form::JsonInJournal.line(&said),
            format!("<4>{}", Form::Json.line(&said))
        );
    }

    #[test]
    fn a_headline_has_its_level_in_json_and_in_the_journal() {
        let saying = |form: Form, text| form.saying(Level::Err, "==> ", text);
        assert_eq!(saying(Form::Text, "x").as_deref(), Some("==> x"));
        assert_eq!(saying(Form::Journal, "x\ny").as_deref(), Some("<3>==> x\n<3>y"));
        for form in [Form::Json, Form::Journal, Form::JsonInJournal] {
            assert_eq!(saying(form, "\n"), None);
        }
        let said = saying(Form::JsonInJournal, "It failed\n").unwrap();
        let object: serde_json::Value = serde_json::from_str(said.strip_prefix("<3>").unwrap()).unwrap();
        assert_eq!(object["message"], "It failed");
        assert_eq!(object["level"], "err");
    }

    #[test]
    fn setting_the_form_keeps_the_levels_of_the_journal() {
        assert_eq!(Form::Journal.with_setting(Form::Text), Form::Journal);
        assert_eq!(Form::Journal.with_setting(Form::Json), Form::JsonInJournal);
        assert_eq!(Form::Text.with_setting(Form::Json), Form::Json);
    }

    #[test]
    fn the_setting() {
        assert_eq!(Form::parse(""), Ok(Form::Text));
        assert_eq!(Form::parse("json"), Ok(Form::Json));
        assert!(
            Form::parse("yaml")
                .unwrap_err()
                .to_string()
                .contains("text or json")
        );
    }
}
