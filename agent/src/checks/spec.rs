//! The definition of a check in the configuration.

use std::time::Duration;

use crate::definition::{Object, ObjectError};
use fyrd_runtime::problem::Problem;

/// The maximum number of checks of an agent.
pub const CHECKS_MAX: usize = 32;

/// The maximum length of a check's name.
const NAME_MAX: usize = 32;

/// The minimum interval. With a shorter interval, the host would spend its time on checks.
const DURATION_MIN: Duration = Duration::from_secs(1);

/// Words of the shell that can precede the name of a program.
const SHELL_KEYWORDS: [&str; 6] = ["!", "if", "then", "exec", "while", "until"];

const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// A command, its interval, and the number of results that change the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// The name of the check, as in the tag `unready`.
    pub name: String,
    /// The command line for the shell. Exit code 0 means healthy.
    pub command: String,
    /// The time from the start of one run to the start of the next run.
    pub interval: Duration,
    /// The timeout of a run.
    pub timeout: Duration,
    /// The number of failures in a row after which the check fails.
    pub fall: u32,
    /// The number of successes in a row after which the check passes again.
    pub rise: u32,
}

/// The keys of a definition.
const KEYS: [&str; 6] = ["name", "command", "interval", "timeout", "fall", "rise"];

impl Spec {
    /// Parses the checks of a configuration. Each check is a JSON object.
    pub fn parse_all(texts: &[String]) -> Result<Vec<Spec>, Problem> {
        let mut specs: Vec<Spec> = Vec::with_capacity(texts.len());
        for text in texts {
            let spec = Spec::parse(text)?;
            if specs.iter().any(|other| other.name == spec.name) {
                return Err(format!("Invalid checks: duplicate name '{}'", spec.name).into());
            }
            specs.push(spec);
        }

        if specs.len() > CHECKS_MAX {
            return Err(format!(
                "Invalid checks: {} are defined, but the limit is {CHECKS_MAX}",
                specs.len()
            )
            .into());
        }
        Ok(specs)
    }

    /// True if the command searches the command lines of processes, and finds its own shell or `grep`. Such a check
    /// passes even if the wanted process is missing.
    pub(crate) fn finds_itself(&self) -> bool {
        // The pattern `[n]ginx` does not match its own text.
        let mut after_brackets = self.command.split('[').skip(1);
        if after_brackets.any(|rest| rest.starts_with(char::is_alphanumeric))
            || self.command.contains("grep -v")
        {
            return false;
        }

        let steps = self.command.split(['|', ';', '&', '(', ')', '`', '\n']);
        let steps: Vec<Vec<&str>> = steps
            .map(|step| {
                step.split_whitespace()
                    .skip_while(|word| SHELL_KEYWORDS.contains(word))
                    .collect()
            })
            .collect();

        // An option such as `-af` stands for the letters `a` and `f`.
        let has_option = |step: &[&str], letters: &[char]| {
            let mut groups = step.iter().filter_map(|word| word.strip_prefix('-'));
            groups.any(|group| !group.starts_with('-') && group.contains(letters))
        };
        let filters_processes =
            |step: &[&str]| has_option(step, &['u', 'U', 'g', 'G', 'P', 'p', 'C', 't', 'x']);

        steps.iter().enumerate().any(|(index, step)| match step.first() {
            Some(&"pgrep") => {
                (has_option(step, &['f']) || step.contains(&"--full")) && !filters_processes(step)
            }
            Some(&"ps") => {
                let shows_lines =
                    has_option(step, &['f', 'F']) || step.get(1).is_some_and(|word| !word.starts_with('-'));
                let next_program = steps.get(index + 1).and_then(|next| next.first());
                shows_lines
                    && !filters_processes(step)
                    && next_program.is_some_and(|next| next.ends_with("grep"))
            }
            _ => false,
        })
    }

    fn parse(text: &str) -> Result<Spec, Problem> {
        Spec::read(text).map_err(|wrong| Problem::from(wrong).about("Invalid check"))
    }

    /// Parses one check.
    pub fn read(text: &str) -> Result<Spec, ObjectError> {
        if !text.trim_start().starts_with('{') {
            let text =
                r#"expected an object such as {"name": "web", "command": "curl -fsS http://127.0.0.1/"}"#;
            return Err(ObjectError {
                key: None,
                text: text.to_owned(),
            });
        }

        let mut object = Object::read(text, &KEYS)?;
        let name = object.needed("name")?;
        let command = object.needed("command")?;

        let is_name_char =
            |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
        if !(1..=NAME_MAX).contains(&name.len()) || !name.chars().all(is_name_char) {
            let text = format!("name is '{name}', must be 1 to {NAME_MAX} characters from a-z, 0-9 and -");
            return Err(ObjectError::at("name", text));
        }
        if command.trim().is_empty() {
            let text = "command is empty, must be a shell command";
            return Err(ObjectError::at("command", text.to_owned()));
        }

        Ok(Spec {
            interval: object.time("interval", DURATION_MIN)?.unwrap_or(DEFAULT_INTERVAL),
            timeout: object.time("timeout", DURATION_MIN)?.unwrap_or(DEFAULT_TIMEOUT),
            fall: object.number("fall", 1)?.unwrap_or(2),
            rise: object.number("rise", 1)?.unwrap_or(1),
            name,
            command,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(texts: &[&str]) -> Result<Vec<Spec>, String> {
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        Spec::parse_all(&texts).map_err(|problem| problem.to_string())
    }

    #[test]
    fn a_check_definition_parses_with_defaults_for_omitted_fields() {
        let full =
            r#"{"name": "web-1", "command": "a b", "interval": "5s", "timeout": "1m", "fall": 3, "rise": 4}"#;
        let spec = |name: &str, times: [u64; 2], fall, rise| Spec {
            name: name.to_owned(),
            command: "a b".to_owned(),
            interval: Duration::from_secs(times[0]),
            timeout: Duration::from_secs(times[1]),
            fall,
            rise,
        };

        assert_eq!(
            parse(&[full, r#"{"name": "x", "command": "a b"}"#]),
            Ok(vec![spec("web-1", [5, 60], 3, 4), spec("x", [10, 5], 2, 1)])
        );
    }

    #[test]
    fn detects_process_searches_that_match_their_own_command() {
        for (command, finds_itself) in [
            ("pgrep -f myapp", true),
            ("! pgrep -af 'java.*myapp' >/dev/null", true),
            (r#"[ -n "$(pgrep --full myapp)" ]"#, true),
            ("ps aux | grep myapp", true),
            ("ps -ef | egrep -q myapp", true),
            ("pgrep nginx", false),
            ("pgrep -f '[m]yapp'", false),
            ("pgrep -u www-data -f myapp", false),
            ("ps aux | grep '[m]yapp'", false),
            ("ps aux | grep myapp | grep -v grep", false),
            ("ps -e | grep nginx", false),
            ("ps -C nginx -f | grep master", false),
            ("pidof nginx", false),
            ("curl -f http://127.0.0.1/ | grep ok", false),
        ] {
            let spec = Spec {
                command: command.to_owned(),
                ..parse(&[r#"{"name": "a", "command": "a"}"#]).unwrap().remove(0)
            };
            assert_eq!(spec.finds_itself(), finds_itself, "{command}");
        }
    }

    #[test]
    fn an_invalid_definition_is_rejected_with_the_valid_values() {
        let long = format!(r#"{{"name": "{}", "command": "a"}}"#, "x".repeat(33));
        let twice = r#"{"name": "a", "command": "a"}"#;
        for (texts, expected) in [
            (&["curl x"][..], "expected an object such as"),
            (&["{}"], "name is missing"),
            (&[r#"{"name": "a"}"#], "command is missing"),
            (
                &[r#"{"name": "a", "command": "a", "every": "1s"}"#],
                "unknown key 'every'; valid keys are name, command, interval",
            ),
            (
                &[r#"{"name": "", "command": "a"}"#],
                "name is '', must be 1 to 32",
            ),
            (&[r#"{"name": "Web", "command": "a"}"#], "name is 'Web'"),
            (&[r#"{"name": "a,b", "command": "a"}"#], "name is 'a,b'"),
            (&[&long], "must be 1 to 32"),
            (&[r#"{"name": "a", "command": " "}"#], "command is empty"),
            (
                &[r#"{"name": "a", "command": "a", "interval": "900ms"}"#],
                "interval is '900ms', must be a duration of at least 1s",
            ),
            (
                &[r#"{"name": "a", "command": "a", "timeout": "0s"}"#],
                "timeout is '0s'",
            ),
            (
                &[r#"{"name": "a", "command": "a", "timeout": "5"}"#],
                "timeout is '5'",
            ),
            (
                &[r#"{"name": "a", "command": "a", "interval": "-5s"}"#],
                "interval is '-5s'",
            ),
            (&[r#"{"name": "a", "command": "a", "fall": 0}"#], "fall is 0"),
            (
                &[r#"{"name": "a", "command": "a", "rise": -1}"#],
                "rise is -1, must be a whole number of at least 1",
            ),
            (
                &[r#"{"name": "a", "command": "a", "fall": "x"}"#],
                r#"fall is "x""#,
            ),
            (
                &[r#"{"name": "a", "command": "a", "interval": 10}"#],
                r#"interval is '10', but takes a unit: "10s""#,
            ),
            (&[twice, twice], "duplicate name 'a'"),
        ] {
            let error = parse(texts).unwrap_err();
            assert!(error.contains(expected), "{texts:?}: {error}");
        }

        let many: Vec<String> = (0..=CHECKS_MAX)
            .map(|n| format!(r#"{{"name": "{n}", "command": "a"}}"#))
            .collect();
        let error = Spec::parse_all(&many).unwrap_err().to_string();
        assert!(error.contains("33 are defined, but the limit is 32"), "{error}");
        assert!(Spec::parse_all(&many[1..]).is_ok());
    }
}
