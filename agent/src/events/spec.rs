//! Definitions of handlers: `[FILTERS=]SCRIPT`, objects of the configuration, and files
//! (docs/internals/serf-reference.md#handler-specifications).

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::filter::EventFilter;
use super::label::program_name;
use super::rule::{DefinitionError, HandlerConditions, RawDefinition};
use crate::definition::ObjectError;
use crate::scripts::program;
use crate::scripts::shell::{Shell, quoted};
use fyrd_core::addr::is_windows_path;
use fyrd_core::serf::Tags;
use fyrd_runtime::problem::Problem;

/// The definition of an event handler: a script and its filters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandlerSpec {
    /// The definition as the operator wrote it.
    pub text: String,
    /// The filters. The script runs once for each filter that matches.
    pub filters: Vec<EventFilter>,
    /// The command line.
    pub script: String,
    /// The shell for the command line.
    pub shell: Shell,
    /// The handler's conditions other than the event filters, and its timeout.
    pub conditions: HandlerConditions,
    /// The name from which all members compute the owner of a `once` handler: its file name, or its command
    /// line.
    pub name: String,
    /// The path of the handler's file, if it comes from a directory. The file may change at any time.
    pub file: Option<PathBuf>,
    /// The operator's one-line description of the handler, from the key `about`.
    pub about: String,
    /// A probable error in the definition. The handler is loaded regardless, but may never match.
    pub warning: Option<String>,
}

impl HandlerSpec {
    /// Parses `[FILTERS=]SCRIPT`, or an object from a configuration file. `shell` runs the script.
    pub fn parse(text: &str, shell: Shell) -> Result<HandlerSpec, Problem> {
        // A shell command such as `{ date; cat; }` begins like an object but is not valid JSON.
        if serde_json::from_str::<Map<String, Value>>(text).is_ok() {
            return HandlerSpec::parse_object(text, shell)
                .map_err(|wrong| Problem::from(wrong).about("Invalid event script"));
        }

        // A definition that begins with a Windows path has no filters, so an equals sign belongs to the
        // script.
        let (filters, script) = if is_windows_path(text) {
            ("", text)
        } else {
            text.split_once('=').unwrap_or(("", text))
        };
        let filters = EventFilter::parse_list(filters);

        match filters.iter().find(|filter| !filter.is_valid()) {
            Some(bad) => {
                let text = format!("Invalid event script: Event '{}' invoking '{script}'", bad.event);
                Err(Problem::from(text).with_advice(SYNTAX_ADVICE))
            }
            None => {
                shell
                    .check(script)
                    .map_err(|problem| problem.about(format!("Invalid event script: '{script}'")))?;
                Ok(HandlerSpec {
                    text: text.to_string(),
                    filters,
                    script: script.to_string(),
                    shell,
                    conditions: HandlerConditions::default(),
                    name: script.to_string(),
                    file: None,
                    about: String::new(),
                    warning: None,
                })
            }
        }
    }

    /// The handler's filters as a comma-separated list, such as `member-join,user:deploy`.
    pub(crate) fn format_filters(&self) -> String {
        let filter = |filter: &EventFilter| match &*filter.name {
            "" => filter.event.clone(),
            name => format!("{}:{name}", filter.event),
        };
        self.filters.iter().map(filter).collect::<Vec<_>>().join(",")
    }

    /// True if the handler can keep an agent with these tags out of service.
    pub(crate) fn is_required_at(&self, own_tags: &Tags) -> bool {
        self.conditions.is_required && self.conditions.applies_at(own_tags)
    }

    /// The handler's entry in the tag `unready`. It has no arguments, because these may contain secrets.
    pub(crate) fn unready_entry(&self) -> String {
        format!("handler:{}", program_name(&self.script))
    }

    /// Parses a handler that is given as a JSON object in the configuration.
    pub(crate) fn parse_object(text: &str, shell: Shell) -> Result<HandlerSpec, ObjectError> {
        let (script, definition) = RawDefinition::parse_object(text)?;
        if script.is_empty() {
            return Err(ObjectError::at("command", "command is empty".to_owned()));
        }
        let checked = shell.check(&script);
        checked.map_err(|problem| ObjectError::at("command", format!("command: {problem}")))?;
        let mut spec = HandlerSpec::from_definition(&script, definition)?;
        spec.shell = shell;
        Ok(spec)
    }

    /// The reason why the handler does not work as intended, if one is known: a probable error in its
    /// definition, or a program that cannot run. This reads the program's file, so it can block.
    pub(crate) fn find_problem(&self) -> Option<String> {
        let of_program = || match &self.file {
            Some(file) => program::diagnose_program(file),
            None => program::diagnose_command(&self.script, self.shell),
        };
        self.warning.clone().or_else(of_program)
    }

    /// Builds the handler for a file in the handler directory, from the keys in its header.
    pub(super) fn from_file(path: &Path, definition: RawDefinition) -> Result<HandlerSpec, DefinitionError> {
        let shown = path.to_string_lossy();
        let mut spec = HandlerSpec::from_definition(&quoted(&shown), definition)?;
        spec.name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        spec.file = Some(path.to_owned());
        Ok(spec)
    }

    fn from_definition(script: &str, definition: RawDefinition) -> Result<HandlerSpec, DefinitionError> {
        let filters = definition.filters()?;
        let rule = definition.parse_conditions(&filters)?;
        Ok(HandlerSpec {
            text: format!(
                "{}={script}",
                definition.on.as_deref().unwrap_or("*").replace(' ', "")
            ),
            warning: rule.warning().or_else(|| definition.filter_warning()),
            conditions: rule,
            filters,
            script: script.to_string(),
            shell: Shell::System,
            name: script.to_string(),
            file: None,
            about: definition.about.unwrap_or_default(),
        })
    }
}

const SYNTAX_ADVICE: &str =
    "A handler is SCRIPT, or FILTERS=SCRIPT, with filters such as member-join, user:deploy or query:load.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_are_split_into_filters_and_a_script() {
        type Entry = (&'static str, &'static str, &'static str);
        let table: [(&str, &[Entry]); 13] = [
            ("script.sh", &[("*", "", "script.sh")]),
            ("{ date; cat; } >>log", &[("*", "", "{ date; cat; } >>log")]),
            ("=script.sh", &[("*", "", "script.sh")]),
            ("member-join=a=b", &[("member-join", "", "a=b")]),
            (
                "member-join,member-leave=x",
                &[("member-join", "", "x"), ("member-leave", "", "x")],
            ),
            ("user:deploy=x", &[("user", "deploy", "x")]),
            ("query:=x", &[("query", "", "x")]),
            ("user:a:b,query=x", &[("user", "a:b", "x"), ("query", "", "x")]),
            (r"C:\x y\h.cmd a=b", &[("*", "", r"C:\x y\h.cmd a=b")]),
            (r#""c:/h.exe" a=b"#, &[("*", "", r#""c:/h.exe" a=b"#)]),
            (r"\\host\share\h a=b", &[("*", "", r"\\host\share\h a=b")]),
            (r"query:C:\q=C:\h.cmd a=b", &[("query", r"C:\q", r"C:\h.cmd a=b")]),
            (r"user=D:\h.cmd", &[("user", "", r"D:\h.cmd")]),
        ];

        for (text, expected) in table {
            let spec = HandlerSpec::parse(text, Shell::System).unwrap();
            let parsed: Vec<_> = spec
                .filters
                .iter()
                .map(|filter| (filter.event.as_str(), filter.name.as_str(), spec.script.as_str()))
                .collect();
            assert_eq!(parsed, expected, "{text}");
        }

        let bad = [
            ("foo=bar", "Invalid event script: Event 'foo' invoking 'bar'"),
            ("FOO=1 ./x", "Invalid event script: Event 'FOO' invoking '1 ./x'"),
            (
                "member-join, user=x",
                "Invalid event script: Event ' user' invoking 'x'",
            ),
        ];
        for (text, expected) in bad {
            let problem = HandlerSpec::parse(text, Shell::System).unwrap_err();
            assert_eq!(problem.to_string(), expected);
        }

        assert!(HandlerSpec::parse("user=\"x", Shell::System).is_ok());
        assert_eq!(
            HandlerSpec::parse("user=\"x", Shell::None).unwrap_err(),
            "Invalid event script: '\"x': missing closing quote".into()
        );
    }

    #[test]
    fn handler_object_with_an_empty_or_unparsable_command_is_rejected() {
        let parse = |command: &str, shell| {
            let object = serde_json::json!({"command": command});
            HandlerSpec::parse(&object.to_string(), shell)
        };
        assert_eq!(parse("x", Shell::None).unwrap().shell, Shell::None);
        for (command, shell, reason) in [
            ("", Shell::System, "command is empty"),
            ("\"x", Shell::None, "missing closing quote"),
        ] {
            let problem = parse(command, shell).unwrap_err().to_string();
            assert!(problem.contains(reason), "{problem}");
        }
    }
}
