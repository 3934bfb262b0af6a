//! The definition of a template in a flag or a configuration file.

use std::path::PathBuf;
use std::time::Duration;

use fyrd_core::addr::is_windows_path;

use crate::definition::{Object, ObjectError};
use fyrd_runtime::problem::Problem;

/// A template with its output file and commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// The template.
    pub src: PathBuf,
    /// The output file.
    pub dst: PathBuf,
    /// The command that runs after each change of the output file.
    pub command: Option<String>,
    /// The command that must succeed before the file is replaced. `{}` stands for the new file.
    pub check: Option<String>,
    /// The minimum number of live members in the output. With fewer, the file stays as it is.
    pub min: usize,
    /// The time without changes of members after which the file is updated.
    pub wait: Duration,
    /// The mode of the output file. By default, the old file's mode stays, and a new file gets 0644.
    pub mode: Option<u32>,
    /// The timeout for the check, and for the command.
    pub timeout: Duration,
}

/// The default debounce interval. It combines the changes of several members.
const DEFAULT_WAIT: Duration = Duration::from_millis(500);

/// The default timeout. It suffices to reload a server.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys of a definition.
const KEYS: [&str; 8] = ["src", "dst", "command", "check", "min", "wait", "mode", "timeout"];

impl Spec {
    /// Reads `SRC:DST[:COMMAND]`, or an object from a configuration file.
    pub fn parse(text: &str) -> Result<Spec, Problem> {
        Spec::read(text).map_err(|wrong| Problem::from(wrong).about("Invalid template"))
    }

    /// Like [`Spec::parse`], but the error names the key at fault.
    pub fn read(text: &str) -> Result<Spec, ObjectError> {
        let mut spec = if text.trim_start().starts_with('{') {
            Spec::from_object(Object::read(text, &KEYS)?)?
        } else {
            parse_flag(text).ok_or_else(|| {
                // The text after the paths is a command, which can contain a password.
                let given = path(text).map_or("", |(src, _)| src);
                let text = format!("expected SRC:DST or SRC:DST:COMMAND, not '{given}'");
                ObjectError { key: None, text }
            })?
        };

        let is_non_empty = |text: &String| !text.is_empty();
        spec.command = spec.command.filter(is_non_empty);
        spec.check = spec.check.filter(is_non_empty);
        if spec.check.as_ref().is_some_and(|check| !check.contains("{}")) {
            let text = "check must contain {}, the placeholder for the new file";
            return Err(ObjectError::at("check", text.to_owned()));
        }

        for (key, path) in [("src", &spec.src), ("dst", &spec.dst)] {
            if path.as_os_str().is_empty() {
                return Err(ObjectError::at(key, format!("{key} is empty, must be a path")));
            }
        }
        if spec.src == spec.dst {
            let text = "src and dst are the same file, so the template would be overwritten";
            return Err(ObjectError::at("dst", text.to_owned()));
        }
        Ok(spec)
    }

    fn from_object(mut given: Object) -> Result<Spec, ObjectError> {
        let mode = |text: String| {
            let octal = u32::from_str_radix(&text, 8).ok().filter(|mode| *mode <= 0o777);
            let wrong = || format!("mode is '{text}', must be three octal digits such as 0644");
            octal.ok_or_else(|| ObjectError::at("mode", wrong()))
        };
        Ok(Spec {
            src: given.needed("src")?.into(),
            dst: given.needed("dst")?.into(),
            command: given.text("command")?,
            check: given.text("check")?,
            min: given.number("min", 0)?.map_or(1, |min| min as usize),
            wait: given.time("wait", Duration::ZERO)?.unwrap_or(DEFAULT_WAIT),
            mode: given.text("mode")?.map(mode).transpose()?,
            timeout: given.time("timeout", Duration::ZERO)?.unwrap_or(DEFAULT_TIMEOUT),
        })
    }

    /// The template's name in the log and in metrics: its output file.
    pub fn name(&self) -> String {
        self.dst.display().to_string()
    }
}

fn parse_flag(text: &str) -> Option<Spec> {
    let (src, rest) = path(text)?;
    let (dst, command) = path(rest?)?;
    Some(Spec {
        src: src.into(),
        dst: dst.into(),
        command: command.map(str::to_owned),
        check: None,
        min: 1,
        wait: DEFAULT_WAIT,
        mode: None,
        timeout: DEFAULT_TIMEOUT,
    })
}

/// Splits a path from the text after the next colon. The colon of a Windows drive belongs to the path.
fn path(text: &str) -> Option<(&str, Option<&str>)> {
    let from = if is_windows_path(text) { 2 } else { 0 };
    let (path, rest) = match text[from..].find(':') {
        Some(colon) => (&text[..from + colon], Some(&text[from + colon + 1..])),
        None => (text, None),
    };
    (!path.is_empty()).then_some((path, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_is_split_into_source_destination_and_command() {
        let parse = |text: &str| {
            let Spec {
                src, dst, command, ..
            } = Spec::parse(text).unwrap();
            (src.display().to_string(), dst.display().to_string(), command)
        };
        let a = "a.j2".to_owned();
        let b = "/etc/b".to_owned();

        assert_eq!(parse("a.j2:/etc/b"), (a.clone(), b.clone(), None));
        assert_eq!(
            parse("a.j2:/etc/b:x y:z"),
            (a.clone(), b.clone(), Some("x y:z".to_owned()))
        );
        assert_eq!(parse("a.j2:/etc/b:"), (a, b, None));
        assert_eq!(
            parse(r"C:\a.j2:D:\b:net stop x"),
            (
                r"C:\a.j2".to_owned(),
                r"D:\b".to_owned(),
                Some("net stop x".to_owned())
            )
        );

        for text in ["", "a", "a:", ":b", "::c"] {
            let error = Spec::parse(text).unwrap_err().to_string();
            assert!(error.contains("expected SRC:DST"), "{text}: {error}");
        }
    }

    #[test]
    fn a_json_template_definition_is_parsed_with_defaults_and_validated() {
        let full = r#"{"src": "a", "dst": "b", "command": "c", "check": "nginx -t -c {}", "min": 0, "wait": "2s",
            "mode": "0600", "timeout": "1m"}"#;
        let expected = Spec {
            src: "a".into(),
            dst: "b".into(),
            command: Some("c".to_owned()),
            check: Some("nginx -t -c {}".to_owned()),
            min: 0,
            wait: Duration::from_secs(2),
            mode: Some(0o600),
            timeout: Duration::from_secs(60),
        };
        assert_eq!(Spec::parse(full), Ok(expected));

        let short = Spec::parse(r#"{"src": "a", "dst": "b"}"#).unwrap();
        assert_eq!(
            (short.min, short.wait, short.timeout),
            (1, DEFAULT_WAIT, DEFAULT_TIMEOUT)
        );

        for (text, expected) in [
            (r#"{"src": "a"}"#, "dst is missing"),
            (
                r#"{"src": "a", "dst": "b", "cmd": "c"}"#,
                "unknown key 'cmd'; valid keys are src, dst",
            ),
            (r#"{"src": "", "dst": "b"}"#, "src is empty"),
            (r#"{"src": "a", "dst": "a"}"#, "the same file"),
            (
                r#"{"src": "a", "dst": "b", "wait": "5"}"#,
                "wait is '5', but takes a unit: \"5s\"",
            ),
            (r#"{"src": "a", "dst": "b", "mode": "0999"}"#, "mode is '0999'"),
            (r#"{"src": "a", "dst": "b", "min": -1}"#, "min"),
            (
                r#"{"src": "a", "dst": "b", "check": "nginx -t"}"#,
                "check must contain {}",
            ),
        ] {
            let error = Spec::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
