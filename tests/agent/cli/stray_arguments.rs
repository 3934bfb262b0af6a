//! Arguments of an agent that are not flags, such as the second part of a flag that PowerShell has split.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::support::{KEY_16, KEY_32, Kind, Plan};

#[test]
fn a_split_flag_before_a_key_flag_is_refused() {
    let encrypt = format!("-encrypt={KEY_32}");
    for (words, flag) in [
        (["-event-handler=h", ".cmd", "-rejoin", &encrypt], "-encrypt"),
        (["-advertise=", "[::1]:7946", "--encrypt", KEY_32], "-encrypt"),
        (["-snapshot=", "./a", "-encrypt-file=a", ".key"], "-encrypt-file"),
        (["-tag=v=1", ".2", "-keyring-file", "ring"], "-keyring-file"),
    ] {
        let reason = format!("so {flag} after it would be ignored");
        let ended = Plan::new(Kind::Fyrd, "a").args(words).try_start().unwrap_err();
        assert_eq!(ended.code, Some(1));
        assert!(
            ended.output.contains(&reason) && !ended.output.contains(KEY_32),
            "{ended:?}"
        );

        // For a running service, other stray arguments are only warnings.
        let line = [&["validate"], &words[..]].concat();
        let checked = Kind::Fyrd.run_with(&line, &[], &[("MAINPID", &std::process::id().to_string())]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains(&reason),
            "{checked:?}"
        );
    }
}

#[test]
fn other_stray_arguments_get_a_warning_that_advises_quotes() {
    let encrypt = format!("-encrypt={KEY_32}");
    for (words, stray, including) in [
        ([&encrypt, "-tag=v=1", ".2", "-rejoin"], ".2", ""),
        (
            ["-rejoin", "-tag=v=a", "b", &encrypt],
            "b",
            ", including -encrypt",
        ),
        (["-tag", "v=1", ".2", &encrypt], ".2", ", including -encrypt"),
        (
            ["-tag=v=1", "-rejoin", ".2", &encrypt],
            ".2",
            ", including -encrypt",
        ),
    ] {
        let log = Plan::new(Kind::Fyrd, "a").args(words).start().log();
        let warning =
            format!("Warning: '{stray}' is not a flag; ignoring it and all later arguments{including}.");
        assert!(log.contains(&warning) && log.contains("in quotes"), "{log}");
    }
}

#[test]
fn a_stray_key_is_not_printed() {
    for key in [KEY_32, &KEY_32[..16], &KEY_16.to_lowercase()] {
        for command in ["agent", "validate"] {
            let shown = format!("{:?}", Kind::Fyrd.run(&[command, "-encrypt=", key]));
            assert!(
                !shown.contains(key) && shown.contains("argument 2 is not a flag"),
                "{shown}"
            );
        }
    }
}

#[test]
fn a_mistyped_flag_is_reported_without_its_secret() {
    let key = KEY_32.trim_end_matches('=');
    for (command, before_key, reported) in [
        ("agent", "-encrypt:", "not defined: -encrypt..."),
        ("agent", "-Encrypt ", "not defined: -Encrypt..."),
        ("agent", "-encrypt", "not defined: -encrypt..."),
        ("agent", "---encrypt=", "bad flag syntax: ---encrypt..."),
        ("keys", "-install:", "not defined: -install..."),
        ("keys", "-use-", "not defined: -use..."),
        ("keys", "-remove:", "not defined: -remove..."),
        ("keys", "-old:", "not defined: -old..."),
        ("members", "-rpc-auth:", "not defined: -rpc-auth..."),
        // A misspelt name stays whole.
        ("agent", "-encrypt_key=", "not defined: -encrypt_key"),
        ("agent", "-encrypt-fle=", "not defined: -encrypt-fle"),
        ("agent", "-Bind:1=", "not defined: -Bind:1"),
    ] {
        let flag = format!("{before_key}{KEY_32}");
        let shown = format!("{:?}", Kind::Fyrd.run(&[command, &flag]));
        assert!(!shown.contains(key) && shown.contains(reported), "{shown}");
    }
}

#[test]
fn a_key_followed_by_invalid_utf8_is_not_printed() {
    // A no-break space in Latin-1.
    let value = [KEY_32.as_bytes(), b"\xa0"].concat();
    let attached = [b"-encrypt=", &value[..]].concat();
    for words in [vec![&attached[..]], vec![b"-encrypt", &value[..]]] {
        let output = Command::new(Kind::Fyrd.program())
            .arg("validate")
            .args(words.into_iter().map(OsStr::from_bytes))
            .output();
        let shown = format!("{:?}", output.unwrap());
        assert!(
            !shown.contains(KEY_32) && shown.contains("not valid UTF-8"),
            "{shown}"
        );
    }
}

/// The log of a container can be a terminal.
#[test]
fn an_ignored_key_flag_is_shown_on_a_terminal_without_its_value() {
    let line = format!("{} validate stray -encrypt={KEY_32}", Kind::Fyrd.program());
    let shown = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
    let shown = String::from_utf8(shown.expect("util-linux's script").stdout).unwrap();
    assert!(
        !shown.contains(KEY_32) && shown.contains("-encrypt is treated as an argument"),
        "{shown}"
    );
}
