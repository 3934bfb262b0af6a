//! Collects the problems in a configuration. Whether a problem is an error or a warning depends on whether
//! the agent is starting, reloading or only validating.

use fyrd_runtime::problem::Problem;

/// The reason why a configuration is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CheckMode {
    /// An agent is starting.
    #[default]
    Start,
    /// A running agent reloads its configuration, as on SIGHUP.
    Reload,
    /// `validate`, run by systemd before it sends SIGHUP.
    BeforeReload,
    /// Any other run of `fyrd validate`.
    Validate,
}

/// The effect of a fault in the configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Severity {
    /// The configuration is always rejected.
    Invalid,
    /// The agent cannot start with this setting, but a running agent does not use it.
    PreventsStartup,
    /// The agent runs, but a feature does not work. This is not fatal, because hosts that share a
    /// configuration may have different programs installed.
    BreaksFeature,
}

/// The errors and warnings from checking a configuration. Each message may have several lines.
#[derive(Debug, Default)]
pub struct Findings {
    /// Warnings about the configuration files, for example about a file that is not read. They may explain the other
    /// findings.
    pub file_warnings: Vec<String>,
    /// The errors, in the order in which Serf would detect them.
    pub errors: Vec<Problem>,
    /// The warnings. Those that an agent prints have their prefix, such as `Warning: `.
    pub warnings: Vec<String>,
    /// The status lines that a starting agent prints before its first error.
    pub(crate) headlines: Vec<String>,
    pub(crate) mode: CheckMode,
    /// The prefix that Serf puts before an error in the current phase of startup.
    pub(crate) error_prefix: Option<&'static str>,
    /// True if a file could not be read. Options that seem to be missing may be in that file.
    pub(crate) has_unreadable_file: bool,
}

impl Findings {
    pub(crate) fn new(mode: CheckMode) -> Findings {
        Findings {
            mode,
            ..Findings::default()
        }
    }

    pub(crate) fn add(&mut self, severity: Severity, problem: impl Into<Problem>) {
        let problem = problem.into();
        match (severity, self.mode, self.error_prefix) {
            _ if self.errors.contains(&problem) => {}
            (Severity::BreaksFeature, ..) if self.mode != CheckMode::Validate => {
                self.warn([problem.to_string()])
            }
            (Severity::PreventsStartup, CheckMode::Reload, _) => self.warn_next_start_will_fail(problem),
            (_, CheckMode::Start, Some(context)) => self.errors.push(problem.about(context)),
            _ => self.errors.push(problem),
        }
    }

    /// Returns the `Ok` value, or records the error and returns `None`.
    pub(crate) fn ok_or_record<T>(
        &mut self,
        severity: Severity,
        result: Result<T, impl Into<Problem>>,
    ) -> Option<T> {
        result.map_err(|problem| self.add(severity, problem)).ok()
    }

    /// Adds warnings. Like Serf, an agent prints none after its first error.
    pub(crate) fn warn(&mut self, lines: impl IntoIterator<Item = impl Into<String>>) {
        if self.errors.is_empty() || matches!(self.mode, CheckMode::Validate | CheckMode::BeforeReload) {
            self.warnings.extend(lines.into_iter().map(Into::into));
        }
    }

    pub(crate) fn warn_next_start_will_fail(&mut self, problem: Problem) {
        self.warn([format!("Warning: the next start will fail: {problem}")]);
    }

    /// Adds a warning about a missing option, unless that option may be in an unreadable file.
    pub(crate) fn warn_of_missing_option(&mut self, warning: Option<impl Into<String>>) {
        if !self.has_unreadable_file {
            self.warn(warning);
        }
    }

    pub(crate) fn add_headline(&mut self, line: String) {
        self.headlines.extend(self.errors.is_empty().then_some(line));
    }

    /// True if the configuration is for a running agent, which already uses the ports.
    pub(crate) fn is_for_running_agent(&self) -> bool {
        matches!(self.mode, CheckMode::Reload | CheckMode::BeforeReload)
    }

    /// Returns the first error, if there is one.
    pub(crate) fn to_result(&self) -> Result<(), Problem> {
        self.errors.first().cloned().map_or(Ok(()), Err)
    }
}
