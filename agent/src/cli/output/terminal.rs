//! The output of a command. Writing never panics. If the output is closed, the command reports this when it finishes.
//! Commands that run indefinitely check for it themselves.

use std::io::{ErrorKind, Write};

use crate::go::{self, printable};

/// The outputs of a command, and the program's name.
pub struct Terminal<'a> {
    program: String,
    out: &'a mut dyn Write,
    err: &'a mut dyn Write,
    is_screen: bool,
    shows_hints: bool,
    is_piped: bool,
    is_stdout_reserved: bool,
    broken: bool,
}

impl std::fmt::Debug for Terminal<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Terminal")
            .field("program", &self.program)
            .finish_non_exhaustive()
    }
}

impl<'a> Terminal<'a> {
    /// Writes results to `out`, and help to `err`.
    pub fn new(program: String, out: &'a mut dyn Write, err: &'a mut dyn Write) -> Terminal<'a> {
        Terminal {
            program,
            out,
            err,
            is_screen: false,
            shows_hints: false,
            is_piped: false,
            is_stdout_reserved: false,
            broken: false,
        }
    }

    /// Sets whether stdout is a terminal, where people see the results.
    pub fn with_screen(mut self, is_screen: bool) -> Terminal<'a> {
        self.is_screen = is_screen;
        self
    }

    /// Sets whether stderr is a terminal. Hints are written only to a terminal, because programs expect
    /// Serf's output.
    pub fn with_hints(mut self, shows_hints: bool) -> Terminal<'a> {
        self.shows_hints = shows_hints;
        self
    }

    /// Sets whether stdout is a pipe to another program while stderr goes elsewhere.
    pub fn with_pipe(mut self, is_piped: bool) -> Terminal<'a> {
        self.is_piped = is_piped;
        self
    }

    /// Sends all further lines to stderr, including errors and usage. Only [`Terminal::raw`] still reaches stdout, so
    /// that a script cannot take an error for the result.
    pub(crate) fn reserve_stdout(&mut self) {
        self.is_stdout_reserved = true;
    }

    /// True if stdout is a pipe to another program while stderr goes elsewhere.
    pub fn is_piped(&self) -> bool {
        self.is_piped
    }

    /// True if stdout is a terminal, where people see the results.
    pub(crate) fn is_screen(&self) -> bool {
        self.is_screen
    }

    /// The width of the terminal in characters; `None` if stdout is not a terminal.
    pub fn width(&self) -> Option<usize> {
        let width = || terminal_size::terminal_size().map(|(width, _)| usize::from(width.0));
        self.is_screen.then(width).flatten()
    }

    /// True if stdout is a terminal that shows colours (no-color.org).
    pub(crate) fn has_colours(&self) -> bool {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        !no_color && self.has_escape_sequences()
    }

    /// True if stdout is a terminal that interprets ANSI escape sequences. On Windows, this enables them.
    pub(crate) fn has_escape_sequences(&self) -> bool {
        let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        self.is_screen && !is_dumb && enable_escape_sequences()
    }

    /// True if stderr is a terminal, so that a person reads the hints.
    pub(crate) fn shows_hints(&self) -> bool {
        self.shows_hints
    }

    /// Writes a hint to stderr if that is a terminal. Write hints last, so that they do not scroll away.
    pub fn hint(&mut self, text: &str) {
        if self.shows_hints {
            self.help(&format!("{}\n", printable::lines(text)));
        }
    }

    /// The name by which the program was called.
    pub fn program(&self) -> &str {
        &self.program
    }

    /// Writes a line of results, and flushes it because a reader may wait for it. Control characters other than line
    /// breaks and tabs are escaped, because the text may come from another member.
    pub fn line(&mut self, line: impl AsRef<str>) {
        if self.is_stdout_reserved {
            self.help(&format!("{}\n", line.as_ref()));
        } else {
            self.raw(printable::lines(line.as_ref()).as_bytes());
        }
    }

    /// Writes a payload after `prefix`. A program gets the payload's exact bytes. On a terminal, control characters
    /// are escaped.
    pub fn payload(&mut self, prefix: &str, payload: &[u8]) {
        if self.is_screen {
            let payload = String::from_utf8_lossy(payload);
            self.line(format!("{prefix}{payload}"));
        } else {
            let prefix = printable::lines(prefix);
            self.raw([prefix.as_bytes(), payload].concat());
        }
    }

    /// Writes JSON. On a terminal, control characters are escaped.
    pub fn json(&mut self, json: &str) {
        if self.is_screen {
            self.raw(printable::json(json));
        } else {
            self.raw(json);
        }
    }

    /// Writes a line without escaping anything.
    pub fn raw(&mut self, line: impl AsRef<[u8]>) {
        let written = self
            .out
            .write_all(line.as_ref())
            .and_then(|()| self.out.write_all(b"\n"))
            .and_then(|()| self.out.flush());
        self.record_write_result(written);
    }

    /// Records the result of a write. The first error is reported, unless the reader has closed the pipe.
    fn record_write_result(&mut self, written: std::io::Result<()>) {
        let Err(error) = written else { return };
        if !self.broken && error.kind() != ErrorKind::BrokenPipe {
            self.help(&format!("Error writing the output: {}\n", go::os_error(&error)));
        }
        self.broken = true;
    }

    /// Writes help that the user has asked for. Programs get it on stderr, as from Serf. If stderr is a terminal, it
    /// goes to stdout, so that `-help | less` works.
    pub(crate) fn requested_help(&mut self, text: &str) {
        if self.shows_hints {
            let written = self.out.write_all(printable::lines(text).as_bytes());
            self.record_write_result(written);
        } else {
            self.help(text);
        }
    }

    /// Writes text to stderr. Control characters are escaped as by [`Terminal::line`]. Errors are ignored.
    pub fn help(&mut self, text: &str) {
        self.draw(&printable::lines(text));
    }

    /// Writes text to stderr without escaping anything. This is for a line that is redrawn. Errors are ignored.
    pub fn draw(&mut self, text: &str) {
        let _ = self
            .err
            .write_all(text.as_bytes())
            .and_then(|()| self.err.flush());
    }

    /// True if some results could not be written.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Flushes the output. Returns true if all results were written.
    pub fn finish(&mut self) -> bool {
        let flushed = self.out.flush();
        self.record_write_result(flushed);
        !self.broken
    }
}

/// Enables virtual terminal processing, without which a classic console prints escape sequences as text.
#[cfg(windows)]
fn enable_escape_sequences() -> bool {
    use winsafe::{HSTD, co};

    let enabled = HSTD::GetStdHandle(co::STD_HANDLE::OUTPUT).and_then(|mut guard| {
        // The guard would close stdout.
        let console = guard.leak();
        let wanted = co::CONSOLE::ENABLE_PROCESSED_OUTPUT | co::CONSOLE::ENABLE_VIRTUAL_TERMINAL_PROCESSING;
        console.SetConsoleMode(console.GetConsoleMode()? | wanted)
    });
    enabled.is_ok()
}

#[cfg(not(windows))]
fn enable_escape_sequences() -> bool {
    true
}

/// True if stdout is a pipe, and stderr is another file.
#[cfg(unix)]
pub fn has_pipe() -> bool {
    use nix::sys::stat::{SFlag, fstat};
    let (Ok(out), Ok(err)) = (fstat(std::io::stdout()), fstat(std::io::stderr())) else {
        return false;
    };
    let kind = SFlag::from_bits_truncate(out.st_mode) & SFlag::S_IFMT;
    kind == SFlag::S_IFIFO && (out.st_dev, out.st_ino) != (err.st_dev, err.st_ino)
}

/// Always false, because this check exists only on Unix.
#[cfg(not(unix))]
pub fn has_pipe() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FailingWriter(ErrorKind);

    impl Write for FailingWriter {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(self.0.into())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn control_characters_are_escaped_on_a_terminal() {
        let shown = |is_screen: bool| {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_screen(is_screen);
            terminal.line("a\tb\n\u{1b}[2J");
            terminal.payload("from '\u{7}': ", b"\x1b[2J\xff\n");
            String::from_utf8_lossy(&out).into_owned()
        };
        let escaped = "a\tb\n\\x1b[2J\nfrom '\\x07': ";
        assert_eq!(shown(true), format!("{escaped}\\x1b[2J\u{fffd}\n\n"));
        assert_eq!(shown(false), format!("{escaped}\u{1b}[2J\u{fffd}\n\n"));
    }

    #[test]
    fn writing_to_a_closed_pipe_marks_the_terminal_as_broken_without_a_panic() {
        let mut out = FailingWriter(ErrorKind::BrokenPipe);
        let mut err = FailingWriter(ErrorKind::BrokenPipe);
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        terminal.help("lost");
        assert!(terminal.finish());
        terminal.line("lost");
        assert!(terminal.is_broken());
        assert!(!terminal.finish());
    }

    #[test]
    fn a_full_disk_is_reported_once_and_a_closed_pipe_is_not() {
        let stderr = |kind: ErrorKind| {
            let mut out = FailingWriter(kind);
            let mut err = Vec::new();
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
            terminal.line("lost");
            terminal.line("lost");
            assert!(!terminal.finish());
            String::from_utf8(err).unwrap()
        };

        assert_eq!(stderr(ErrorKind::BrokenPipe), "");
        let full = stderr(ErrorKind::StorageFull);
        assert!(full.starts_with("Error writing the output: "), "{full}");
        assert_eq!(full.lines().count(), 1, "{full}");
    }

    #[test]
    fn text_of_other_members_is_escaped_on_stderr_and_in_json() {
        let shown = |is_screen: bool| {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_screen(is_screen);
            terminal.help("remote error: \u{1b}[2J\n");
            terminal.json("\"\u{9b}2J\"");
            (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
        };
        let stderr = "remote error: \\x1b[2J\n".to_owned();
        assert_eq!(shown(true), ("\"\\u009b2J\"\n".to_owned(), stderr.clone()));
        assert_eq!(shown(false), ("\"\u{9b}2J\"\n".to_owned(), stderr));
    }
}
