//! Collects what is wrong with a configuration, and decides for each occasion what is an error and what a warning.

use fyrd_runtime::problem::Problem;

/// The reason why a configuration is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Occasion {
    #[default]
    Start,
    /// SIGHUP.
    Reload,
    /// `validate`, run by systemd before it sends SIGHUP.
    BeforeReload,
    Validate,
}

/// The effect of a fault in the configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// No agent accepts the configuration.
    Invalid,
    /// A start fails, but a running agent does not need the setting.
    StopsStart,
    /// The agent runs, but a part of it does not work. One configuration may serve hosts with different programs.
    Degrades,
}

/// The result of a check. Each text may have several lines.
#[derive(Debug, Default)]
pub struct Findings {
    /// Warnings about the configuration files, for example about a file that is not read. They may explain the other
    /// findings.
    pub of_files: Vec<String>,
    /// The errors, in Serf's order.
    pub mistakes: Vec<Problem>,
    /// The warnings. Those that an agent prints have their prefix, such as `Warning: `.
    pub warnings: Vec<String>,
    /// The lines that a start prints before its first error.
    pub(crate) headlines: Vec<String>,
    pub(crate) occasion: Occasion,
    /// The words that Serf puts before an error at this point of a start.
    pub(crate) context: Option<&'static str>,
    /// True if a file could not be read. Options that seem to be missing may be in that file.
    pub(crate) is_partial: bool,
}

impl Findings {
    pub(crate) fn new(occasion: Occasion) -> Findings {
        Findings {
            occasion,
            ..Findings::default()
        }
    }

    pub(crate) fn add(&mut self, fault: Fault, problem: impl Into<Problem>) {
        let problem = problem.into();
        match (fault, self.occasion, self.context) {
            _ if self.mistakes.contains(&problem) => {}
            (Fault::Degrades, ..) if self.occasion != Occasion::Validate => self.warn([problem.to_string()]),
            (Fault::StopsStart, Occasion::Reload, _) => self.warn_of_start(problem),
            (_, Occasion::Start, Some(context)) => self.mistakes.push(problem.about(context)),
            _ => self.mistakes.push(problem),
        }
    }

    /// Returns the value, or adds the error.
    pub(crate) fn take<T>(&mut self, fault: Fault, result: Result<T, impl Into<Problem>>) -> Option<T> {
        result.map_err(|problem| self.add(fault, problem)).ok()
    }

    /// Adds warnings. Like Serf, an agent prints none after its first error.
    pub(crate) fn warn(&mut self, lines: impl IntoIterator<Item = impl Into<String>>) {
        if self.mistakes.is_empty() || matches!(self.occasion, Occasion::Validate | Occasion::BeforeReload) {
            self.warnings.extend(lines.into_iter().map(Into::into));
        }
    }

    pub(crate) fn warn_of_start(&mut self, problem: Problem) {
        self.warn([format!("Warning: the next start will fail: {problem}")]);
    }

    /// Adds a warning about a missing option, unless that option may be in an unreadable file.
    pub(crate) fn miss(&mut self, warning: Option<impl Into<String>>) {
        if !self.is_partial {
            self.warn(warning);
        }
    }

    pub(crate) fn headline(&mut self, line: String) {
        self.headlines.extend(self.mistakes.is_empty().then_some(line));
    }

    /// True if the configuration is for a running agent, which already uses the ports.
    pub(crate) fn is_for_running_agent(&self) -> bool {
        matches!(self.occasion, Occasion::Reload | Occasion::BeforeReload)
    }

    /// Fails with the first error.
    pub(crate) fn verdict(&self) -> Result<(), Problem> {
        self.mistakes.first().cloned().map_or(Ok(()), Err)
    }
}
