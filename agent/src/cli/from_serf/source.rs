//! Finds the unit that runs Serf, and reads its configuration as the agent does.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use super::unit::{self, OTHER_SUPERVISORS, Unit};
use crate::cli::agent;
use crate::cli::flags::{self, FlagError};
use crate::daemon::config::files;
use crate::daemon::config::options::Options;
use crate::go;
use fyrd_runtime::problem::Problem;

/// The configuration to migrate.
pub struct Source {
    /// `None` if there is only a directory.
    pub unit: Option<Unit>,
    pub flags: Options,
    /// The values of `-config-dir` and `-config-file`.
    pub paths: Vec<String>,
    /// The configuration files, in the order in which they are merged.
    pub files: Vec<String>,
    /// The options of all sources.
    pub options: Options,
    /// Warnings about configuration that was not read, although the agent may depend on it.
    pub unread: Vec<String>,
}

/// The command line of an agent.
#[derive(Default)]
pub struct CommandLine {
    pub paths: Vec<String>,
    pub flags: Options,
}

impl Source {
    /// Changes to the unit's working directory, because the options may have relative paths.
    pub fn read(name: Option<&str>, directory: Option<&OsString>) -> Result<Source, Problem> {
        let directory = directory.map(std::path::absolute).transpose();
        let directory = directory.map_err(|error| format!("DIR: {}", go::os_error(&error)))?;
        let unit = find_unit(name, directory.is_some())?;

        let mut line = CommandLine::default();
        let mut unread = Vec::new();
        if let Some(unit) = &unit {
            if let Some(variable) = unit.variables().keys().find(|name| name.starts_with("FYRD_")) {
                let advice = "move the setting to a file in its -config-dir, and run this again";
                return Err(format!(
                    "cannot convert the variable {variable} of {}: {advice}",
                    unit.name
                )
                .into());
            }
            line = CommandLine::of(unit)?;
            std::env::set_current_dir(unit.working_directory()).map_err(|error| go::os_error(&error))?;
        }

        let is_known = |directory: &Path| line.paths.iter().any(|path| Path::new(path) == directory);
        let other = directory.filter(|directory| !is_known(directory));
        if let Some(directory) = &other {
            unread.push(match &unit {
                Some(unit) => format!("the config files that {} names were not read", unit.name),
                None => "no flags were read, because there is no serf.service".to_owned(),
            });
            line.paths = vec![directory.to_string_lossy().into_owned()];
        }

        let (options, files) = line.resolve(&BTreeMap::new())?;
        if files.is_empty() && line.flags == Options::default() {
            if let Some(directory) = &other {
                let advice = format!("correct DIR, or {ASK_FOR_UNIT} and omit DIR");
                return Err(format!("found no .json file in '{}'; {advice}", directory.display()).into());
            }
            unread.push(format!(
                "the unit has no settings, so the agent runs with the defaults, unencrypted. \
                 {OTHER_SUPERVISORS}"
            ));
        }
        if let Some(reason) = unread.last()
            && other.is_some()
            && !options.has_key()
        {
            return Err(format!(
                "found no encryption key, but {reason}. To avoid running unencrypted, add the key to a \
                 file in DIR, or {ASK_FOR_UNIT} and omit DIR"
            )
            .into());
        }

        Ok(Source {
            unit,
            flags: line.flags,
            paths: line.paths,
            files,
            options,
            unread,
        })
    }
}

impl CommandLine {
    pub fn of(unit: &Unit) -> Result<CommandLine, Problem> {
        let about = format!("cannot convert the flags of {}", unit.name);
        let words = unit.agent_arguments()?;
        let flags = flags::parse_leading(agent::define(), &words).map_err(|error| match error {
            FlagError::Unknown(name) => format!("{about}: unknown flag -{name}"),
            FlagError::FlagAsValue(line) => format!("{about}: {line}"),
            // The parser quotes the argument, which may be a key.
            _ => format!("{about}: one is invalid; 'fyrd validate' with the same flags names it"),
        })?;

        // Serf runs without the flags after a stray argument, which its operator may not know.
        let checked = flags.refuse_arguments(agent::define, &words);
        checked.map_err(|problem| problem.about(&about))?;

        let options = agent::options(&flags).map_err(|problem| problem.about(about))?;
        let variables = unit.variables();
        Ok(CommandLine {
            paths: agent::paths(&flags, |name| variables.get(name).cloned()),
            flags: options,
        })
    }

    /// The options of an agent with this command line and environment, and the files that it reads.
    pub fn resolve(&self, variables: &BTreeMap<String, String>) -> Result<(Options, Vec<String>), Problem> {
        let variable = |name: &str| variables.get(name).cloned();
        let (options, sources, errors) = files::read_collecting_errors(&self.paths, variable, &self.flags);
        errors
            .into_iter()
            .next()
            .map_or(Ok((options, sources.files)), Err)
    }
}

/// The unit with this name. Without a name it is `serf.service`, but only if no other unit could be meant.
fn find_unit(name: Option<&str>, has_directory: bool) -> Result<Option<Unit>, Problem> {
    let unit = Unit::load(name.unwrap_or(DEFAULT_UNIT))?;
    let others = unit::running_serf()
        .into_iter()
        .filter(|other| name.is_none() && other != DEFAULT_UNIT);
    // A running instance is better advice than its template.
    if let Some(other) = others.min_by_key(|other| unit::is_template(other)) {
        if Unit::load(&other)?.is_some_and(|other| other.has_wrapper()) {
            return Err(format!(
                "{other} runs Serf through a wrapper or a supervisor, but only a unit that runs 'serf agent' \
                 directly can be migrated with -unit. {OTHER_SUPERVISORS}"
            )
            .into());
        }
        return Err(format!("{other} runs Serf; {ASK_FOR_UNIT}, such as -unit={other}").into());
    }

    match name {
        _ if unit.is_some() => Ok(unit),
        None if has_directory => Ok(None),
        None => Err(format!(
            "there is no {DEFAULT_UNIT}; {ASK_FOR_UNIT}, or give Serf's config directory if the unit is \
             gone. {OTHER_SUPERVISORS}"
        )
        .into()),
        Some(name) => {
            Err(format!("-unit={name}: systemd cannot load such a service. {OTHER_SUPERVISORS}").into())
        }
    }
}

const DEFAULT_UNIT: &str = "serf.service";
const ASK_FOR_UNIT: &str = "name the unit to migrate with -unit";
