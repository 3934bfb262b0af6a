//! Finds the reason why the program of a command line cannot run: the program is missing, or its shebang line is
//! invalid.

use std::path::{Path, PathBuf};

use crate::scripts::shell::{self, Shell};
#[cfg(unix)]
use fyrd_runtime::problem::Problem;

/// Returns the reason if the program of a command line cannot run. Nothing is executed.
#[cfg(unix)]
pub fn diagnose_command(line: &str, shell: Shell) -> Option<String> {
    let program = certain_program_word(line, shell)?;
    let path = if program.contains('/') {
        program.into()
    } else {
        match find_in_path(&program) {
            Some(path) => path,
            None if shell == Shell::System && is_shell_builtin(&program) => return None,
            None => {
                return Some(format!("{program}: not found in this user's PATH"));
            }
        }
    };
    diagnose_program(&path)
}

/// Returns the reason if this program cannot run.
#[cfg(unix)]
pub fn diagnose_program(path: &Path) -> Option<String> {
    let why = check_executable(path).err()?;
    Some(format!("{}: {why}", path.display()))
}

/// Like [`access_warning`], for the program of a command line.
#[cfg(unix)]
pub fn command_access_warning(line: &str, shell: Shell) -> Option<String> {
    certain_program_word(line, shell)?;
    access_warning(&program_path(line, shell)?)
}

/// A warning if the current user cannot run an executable file. It is not an error, because the agent may run as
/// another user.
#[cfg(unix)]
pub fn access_warning(path: &Path) -> Option<String> {
    use nix::unistd::{AccessFlags, access, getegid};
    use std::os::unix::fs::PermissionsExt;
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    // A setuid program is a binary, which need not be readable. Some systems install sudo that way.
    let is_setuid = mode & 0o4000 != 0;
    let problem = if access(path, AccessFlags::X_OK).is_err() {
        "this user cannot run it"
    } else if !is_setuid && access(path, AccessFlags::R_OK).is_err() {
        "this user cannot read it, so it fails if it is a script"
    } else {
        return None;
    };

    let shown = path.to_string_lossy();
    if mode & 0o555 == 0o555 {
        return Some(format!("{shown}: {problem}; check for a noexec mount or an ACL"));
    }
    let group = crate::accounts::group_name(getegid().as_raw());
    let group = shell_words::quote(&group);
    let quoted = shell_words::quote(&shown);
    Some(format!(
        "{shown}: {problem}; run: chgrp {group} {quoted} && chmod ug+rx {quoted} (if the agent runs with \
         another group, use that one)"
    ))
}

/// Always `None`, because this code cannot reproduce how Windows finds programs.
#[cfg(not(unix))]
pub(crate) fn diagnose_command(_line: &str, _shell: Shell) -> Option<String> {
    None
}

/// Always `None`, because this code cannot reproduce how Windows finds programs.
#[cfg(not(unix))]
pub(crate) fn diagnose_program(_path: &Path) -> Option<String> {
    None
}

/// The program of a Windows command line, if it is an absolute path at which no such program exists.
pub fn missing_windows_program(line: &str) -> Option<PathBuf> {
    let path = PathBuf::from(shell::split(line).ok()?.0);
    let is_literal = !path.to_str()?.contains(['%', '^', '&', '|', '<', '>', '"']);
    let exists = |extension: &&str| Path::new(&format!("{}{extension}", path.display())).exists();
    let is_found = ["", ".com", ".exe", ".bat", ".cmd"].iter().any(exists);
    (path.is_absolute() && is_literal && !is_found).then_some(path)
}

/// Returns the reason if the program of a command line exists, but its shebang line keeps the system from
/// running it.
pub fn diagnose_shebang(line: &str, shell: Shell) -> Option<String> {
    #[cfg(unix)]
    return program_path(line, shell).and_then(|path| {
        let why = shebang_problem(&path)?;
        Some(format!("{}: {why}", path.display()))
    });
    #[cfg(not(unix))]
    return program_path(line, shell).and(None);
}

/// The file of the program that a command line runs.
pub fn program_path(line: &str, shell: Shell) -> Option<PathBuf> {
    #[cfg(unix)]
    return match program_word(line, shell)? {
        path if path.contains('/') => Some(path.into()),
        name => find_in_path(&name),
    };
    #[cfg(not(unix))]
    return match shell::split(line) {
        Ok((program, _)) if shell == Shell::System => Some(program.into()),
        _ => None,
    };
}

/// The program in a command line, as written there.
#[cfg(unix)]
fn program_word(line: &str, shell: Shell) -> Option<String> {
    match shell {
        Shell::None => Some(shell::split(line).ok()?.0),
        Shell::System => shell_program_word(line),
    }
}

/// Like [`program_word`], but `None` if a command begins within a leading assignment. In `v=$(head -n 1)` or
/// `v=1;echo hi`, the next word is an argument.
#[cfg(unix)]
fn certain_program_word(line: &str, shell: Shell) -> Option<String> {
    let begins_command =
        |word: &String| word.contains("$(") || word.trim_end_matches(';').contains(['`', ';']);
    let words = shell_words::split(line).unwrap_or_default();
    let mut assignments = words.iter().take_while(|word| is_assignment(word));
    if shell == Shell::System && assignments.any(begins_command) {
        return None;
    }
    program_word(line, shell)
}

#[cfg(unix)]
fn is_assignment(word: &str) -> bool {
    word.split_once('=')
        .is_some_and(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
}

/// The word of a command line that the shell takes as the program. `None` if the shell would expand that word.
#[cfg(unix)]
fn shell_program_word(line: &str) -> Option<String> {
    let words = shell_words::split(line).ok()?;
    let word = words.iter().find(|word| !is_assignment(word))?;
    if words.iter().any(|word| word.starts_with("PATH=")) {
        return None;
    }
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+@,:".contains(c);
    (!word.is_empty() && word.chars().all(is_plain)).then(|| word.clone())
}

#[cfg(unix)]
fn check_executable(path: &Path) -> Result<(), Problem> {
    use std::os::unix::fs::PermissionsExt;
    let found = std::fs::metadata(path).map_err(|e| crate::go::os_error(&e))?;
    if found.is_dir() {
        return Err("it is a directory".into());
    }
    match found.permissions().mode() & 0o111 {
        0 => Err(format!("it is not executable: chmod +x {}", path.display()).into()),
        _ => shebang_problem(path).map_or(Ok(()), |why| Err(why.into())),
    }
}

/// The reason why the system cannot run a script, if its first line shows one: a byte-order mark, CRLF line
/// endings, or a missing interpreter.
#[cfg(unix)]
fn shebang_problem(path: &Path) -> Option<String> {
    use std::io::Read;
    // The system reads only this much of the first line.
    let mut start = Vec::new();
    let file = std::fs::File::open(path).ok()?;
    file.take(256).read_to_end(&mut start).ok()?;

    if start.starts_with(b"\xef\xbb\xbf") || start.starts_with(b"\xff\xfe") {
        return Some(
            "it begins with a byte-order mark instead of #!; save it as UTF-8 without one".to_owned(),
        );
    }
    let line = start.split(|byte| *byte == b'\n').next()?;
    let is_text = !line
        .iter()
        .any(|byte| byte.is_ascii_control() && !b"\t\r".contains(byte));
    if line.ends_with(b"\r") && is_text {
        return Some("it has Windows line endings (CRLF); save it with Unix line endings (LF)".to_owned());
    }

    let line = String::from_utf8_lossy(line.strip_prefix(b"#!")?);
    let mut words = line.split_whitespace();
    let interpreter = words.next()?;
    if !Path::new(interpreter).exists() {
        return Some(format!("its interpreter {interpreter} does not exist"));
    }

    // The program `env` searches the PATH. This code does not interpret the options and variables of `env`.
    if !interpreter.ends_with("/env") {
        return None;
    }
    let program = words.next()?;
    let is_plain = !program.starts_with('-') && !program.contains(['=', '/']);
    (is_plain && find_in_path(program).is_none())
        .then(|| format!("its interpreter {program} is not in this user's PATH"))
}

/// The program that a shell would run for this name: the first program of this name on the PATH.
#[cfg(unix)]
fn find_in_path(name: &str) -> Option<PathBuf> {
    use std::os::unix::fs::PermissionsExt;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_executable = |path: &PathBuf| {
        let found = std::fs::metadata(path);
        found.is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    std::env::split_paths(&path)
        .map(|dir| dir.join(name))
        .find(is_executable)
}

/// True if the word is a shell builtin or keyword, such as `exit`, `if` or `{`.
#[cfg(unix)]
fn is_shell_builtin(word: &str) -> bool {
    use std::io::Read;
    let asked = std::process::Command::new("/bin/sh")
        .args(["-c", "command -v -- \"$0\"", word])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::null())
        .spawn();
    let Ok(mut shell) = asked else { return true };
    let mut found = String::new();
    let read = shell
        .stdout
        .take()
        .map(|mut output| output.read_to_string(&mut found));
    // Within an agent, the module `orphans` may have reaped the process already, so the exit status is not used.
    let _ = shell.wait();
    !matches!(read, Some(Ok(_))) || !found.is_empty()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn scripts_that_the_system_cannot_run_are_reported() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("a.sh");
        let script = script.to_str().unwrap();

        for (text, expected) in [
            (&b"#!/bin/sh\necho\r\n"[..], None),
            (b"\x7fELF\x01\r\n", None),
            (b"#!/bin/sh\r\necho\r\n", Some("it has Windows line endings")),
            (b"echo\r\n", Some("it has Windows line endings")),
            (
                b"#!/opt/venv/bin/python -u\n",
                Some("its interpreter /opt/venv/bin/python does not exist"),
            ),
            (
                b"#! /usr/bin/env nosuch-python\n",
                Some("its interpreter nosuch-python is not in this user's PATH"),
            ),
            (b"#!/usr/bin/env -S nosuch-python\n", None),
            (b"#!/usr/bin/env sh\n", None),
            (
                b"\xef\xbb\xbf#!/bin/sh\n",
                Some("it begins with a byte-order mark"),
            ),
            (b"\xff\xfe#\0!\0", Some("it begins with a byte-order mark")),
        ] {
            std::fs::write(script, text).unwrap();
            std::fs::set_permissions(script, std::fs::Permissions::from_mode(0o755)).unwrap();

            let found = diagnose_command(script, Shell::System);
            assert_eq!(found.is_some(), expected.is_some(), "{text:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }

    #[test]
    fn only_a_literal_absolute_path_counts_as_missing_on_windows() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.cmd"), "").unwrap();
        for (name, is_missing) in [
            ("a.cmd x", false),
            ("a", false),
            ("%X%.cmd", false),
            ("b.cmd x", true),
        ] {
            let line = format!("{}/{name}", dir.path().display());
            assert_eq!(missing_windows_program(&line).is_some(), is_missing, "{line}");
        }
        assert_eq!(missing_windows_program("b.cmd"), None);
    }

    #[test]
    fn missing_programs_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("a.sh");
        std::fs::write(&script, "").unwrap();
        let script = script.to_str().unwrap();
        let here = dir.path().to_str().unwrap();

        for (line, expected) in [
            ("sh -c x", None),
            ("  cat >>heard", None),
            ("if true; then :; fi", None),
            ("A=1 B= cat", None),
            ("$HOME/x", None),
            ("PATH=/opt/bin nosuch-program", None),
            ("(cd /; ls)", None),
            (
                "nosuch-program a",
                Some("nosuch-program: not found in this user's PATH".to_owned()),
            ),
            (
                "A=1 /no/such",
                Some("/no/such: no such file or directory".to_owned()),
            ),
            (
                script,
                Some(format!("{script}: it is not executable: chmod +x {script}")),
            ),
            (here, Some(format!("{here}: it is a directory"))),
        ] {
            assert_eq!(diagnose_command(line, Shell::System), expected, "{line}");
        }

        assert_eq!(diagnose_command("cat a", Shell::None), None);
        assert!(
            diagnose_command("cd /", Shell::None).is_some_and(|text| text.starts_with("cd: "))
                || Path::new("/usr/bin/cd").exists()
        );
        assert!(diagnose_command("'no such'/x y", Shell::None).is_some());
    }
}
