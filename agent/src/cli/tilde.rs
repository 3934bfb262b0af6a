//! Warns about an unexpanded `~` in a command's path flags. The daemon checks the agent's options itself.

use super::Terminal;
use super::flags::Flags;
use crate::daemon::config::paths::tilde_warning;

/// Checks the flags with these names.
pub(super) fn check_flags(terminal: &mut Terminal<'_>, flags: &Flags, names: &[&str]) {
    for name in names {
        check_paths(terminal, name, flags.texts(name));
    }
}

/// Checks the paths that were given with one flag.
pub(super) fn check_paths<'a>(
    terminal: &mut Terminal<'_>,
    flag: &str,
    paths: impl IntoIterator<Item = &'a str>,
) {
    if let Some(warning) = tilde_warning(&format!("-{flag}"), paths) {
        terminal.help(&format!("{warning}\n"));
    }
}
