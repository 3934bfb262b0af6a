//! The shell for a handler's command line (`handler_shell`).

use fyrd_runtime::problem::Problem;

/// The way in which a command line runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Shell {
    /// The system's shell: `/bin/sh -c LINE`, or on Windows `cmd /D /S /C "LINE"`.
    #[default]
    System,
    /// No shell. The line is split into words, and the first word is the program. Nothing is expanded. Only
    /// quotes and blanks have a meaning.
    ///
    /// On Unix, words are split by the rules of a POSIX shell:
    /// - A blank outside of quotes ends a word.
    /// - `'...'` is taken literally.
    /// - Within `"..."`, a backslash makes `$`, `` ` ``, `"`, `\` and a line break literal.
    /// - Outside of quotes, a backslash makes the next character literal.
    /// - `#` at the start of a word begins a comment.
    ///
    /// On Windows, the program ends at a blank, or at the closing quote if it begins with `"`. The program
    /// gets the rest of the line unchanged, and splits it by its own rules, usually those of
    /// `CommandLineToArgvW`.
    None,
}

impl Shell {
    /// Parses the setting. An empty string means the system's shell.
    pub fn parse(text: &str) -> Result<Shell, Problem> {
        match text {
            "" | "system" => Ok(Shell::System),
            "none" => Ok(Shell::None),
            _ => Err(format!(
                "Invalid handler shell: '{text}'. It must be system (sh -c, on Windows cmd /C) or none"
            )
            .into()),
        }
    }

    /// Checks that the line names a program, as far as that is possible without running it.
    pub fn check(self, line: &str) -> Result<(), Problem> {
        match self {
            Shell::System => Ok(()),
            Shell::None => words::split(line).map(drop),
        }
    }
}

/// Quotes a path as one word of a command line for the system's shell.
#[cfg(unix)]
pub(crate) fn quoted(path: &str) -> String {
    shell_words::quote(path).into_owned()
}

/// Quotes a path as one word of a command line for the system's shell.
#[cfg(not(unix))]
pub(crate) fn quoted(path: &str) -> String {
    format!("\"{path}\"")
}

#[cfg(unix)]
mod words {
    use fyrd_runtime::problem::Problem;

    /// Splits a line into the program and its arguments.
    pub fn split(line: &str) -> Result<(String, Vec<String>), Problem> {
        let mut words = shell_words::split(line).map_err(|e| e.to_string())?.into_iter();
        let program = words.next().filter(|program| !program.is_empty());
        Ok((program.ok_or("the command is empty")?, words.collect()))
    }
}

#[cfg(windows)]
mod words {
    use fyrd_runtime::problem::Problem;

    /// Splits a line into the program and the rest.
    pub fn split(line: &str) -> Result<(&str, &str), Problem> {
        let line = line.trim_matches([' ', '\t']);
        let (program, rest) = match line.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or("missing closing quote")?,
            None => line.split_at(line.find([' ', '\t']).unwrap_or(line.len())),
        };
        if program.is_empty() {
            return Err("the command is empty".into());
        }
        Ok((program, rest.trim_start_matches([' ', '\t'])))
    }
}

pub(crate) use words::split;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handler_shell_accepts_only_system_and_none() {
        assert_eq!(Shell::parse(""), Ok(Shell::System));
        assert_eq!(Shell::parse("system"), Ok(Shell::System));
        assert_eq!(Shell::parse("none"), Ok(Shell::None));
        for text in ["None", "sh", "cmd", "/bin/sh"] {
            let error = Shell::parse(text).unwrap_err().to_string();
            assert!(
                error.contains(&format!("'{text}'")) && error.contains("or none"),
                "{error}"
            );
        }
    }

    #[test]
    fn empty_command_or_unclosed_quote_is_rejected_without_a_shell() {
        for line in ["", "  ", "\"\" x"] {
            assert_eq!(
                Shell::None.check(line),
                Err("the command is empty".into()),
                "{line}"
            );
            assert_eq!(Shell::System.check(line), Ok(()));
        }
        assert_eq!(Shell::None.check("\"x y"), Err("missing closing quote".into()));
    }

    #[cfg(unix)]
    #[test]
    fn command_lines_are_split_by_posix_shell_rules() {
        let table: [(&str, &str, &[&str]); 5] = [
            ("prog", "prog", &[]),
            ("  prog  a\tb ", "prog", &["a", "b"]),
            (
                r#""/a b/c" 'x  y' "z\"q" w\ v $HOME *"#,
                "/a b/c",
                &["x  y", "z\"q", "w v", "$HOME", "*"],
            ),
            ("a '' \"\"", "a", &["", ""]),
            ("a b|c>d;e&f", "a", &["b|c>d;e&f"]),
        ];

        for (line, program, arguments) in table {
            let expected = (
                program.to_string(),
                arguments.iter().map(|a| a.to_string()).collect(),
            );
            assert_eq!(split(line), Ok(expected), "{line}");
        }
    }

    #[cfg(windows)]
    #[test]
    fn command_lines_are_split_into_the_program_and_its_raw_arguments() {
        let table = [
            ("prog", "prog", ""),
            (" prog  a\tb ", "prog", "a\tb"),
            (r#""C:\a b\c.exe" "x  y" z"#, r"C:\a b\c.exe", r#""x  y" z"#),
            (r#"C:\c.exe --k="x y" C:\q\"#, r"C:\c.exe", r#"--k="x y" C:\q\"#),
        ];
        for (line, program, rest) in table {
            assert_eq!(split(line), Ok((program, rest)), "{line}");
        }
    }
}
