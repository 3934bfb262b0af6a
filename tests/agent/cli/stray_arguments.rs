//! Arguments of an agent that are not flags, such as the second part of a flag that PowerShell has split.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::support::{AgentBuilder, KEY_16, KEY_24, KEY_32, Kind};

#[test]
fn a_stray_argument_before_a_key_flag_fails_startup_and_validate() {
    let encrypt = format!("-encrypt={KEY_32}");
    for (args, flag) in [
        (["-event-handler=h", ".cmd", "-rejoin", &encrypt], "-encrypt"),
        (["-advertise=", "[::1]:7946", "--encrypt", KEY_32], "-encrypt"),
        (["-snapshot=", "./a", "-encrypt-file=a", ".key"], "-encrypt-file"),
        (["-tag=v=1", ".2", "-keyring-file", "ring"], "-keyring-file"),
    ] {
        let reason = format!("so {flag} after it would be ignored");
        let exit = AgentBuilder::new(Kind::Fyrd, "a")
            .args(args)
            .try_start()
            .unwrap_err();
        assert_eq!(exit.code, Some(1));
        assert!(
            exit.output.contains(&reason) && !exit.output.contains(KEY_32),
            "{exit:?}"
        );

        // For a running service, other stray arguments are only warnings.
        let line = [&["validate"], &args[..]].concat();
        let checked = Kind::Fyrd.run_with(&line, &[], &[("MAINPID", &std::process::id().to_string())]);
        assert!(
            checked.code == Some(1) && checked.stdout.contains(&reason),
            "{checked:?}"
        );
    }
}

/// Asserts that `agent` and `validate` refuse these arguments, which `|` separates, without showing `secret`.
#[track_caller]
fn assert_refused(line: &str, reason: &str, secret: &str) {
    let exit = AgentBuilder::new(Kind::Fyrd, "a")
        .args(line.split('|'))
        .try_start()
        .unwrap_err();
    assert!(exit.code == Some(1) && exit.output.contains(reason), "{exit:?}");

    let words: Vec<&str> = ["validate", "-bind=127.0.0.1:0"]
        .into_iter()
        .chain(line.split('|'))
        .collect();
    let at_reload = Kind::Fyrd.run_with(&words, &[], &[("MAINPID", &std::process::id().to_string())]);
    assert!(
        at_reload.code == Some(1) && at_reload.stdout.contains(reason),
        "{at_reload:?}"
    );

    let by_hand = Kind::Fyrd.run(&words);
    assert_eq!(by_hand.code, Some(1));
    let shown = format!("{exit:?} {at_reload:?} {by_hand:?}");
    assert!(!shown.contains(secret), "{shown}");
}

#[test]
fn an_agent_whose_only_key_flag_is_ignored_does_not_start() {
    for (before, reason) in [
        ("-rejoin|true|", "'true' is not a flag"),
        (
            "-retry-join|127.0.0.1:1|127.0.0.1:2|",
            "'127.0.0.1:2' is not a flag",
        ),
        ("-tag|a=1|b=2|", "'b=2' is not a flag"),
        ("|", "is empty"),
        (
            r"-handler-dir=C:\Program|Files\Fyrd|",
            "would be ignored, because argument",
        ),
        (" ", "would be ignored, because argument"),
        ("--|", "'--' ends the flags"),
    ] {
        assert_refused(&format!("{before}-encrypt={KEY_32}"), reason, KEY_32);
    }
    assert_refused("x|--keyring-file|ring", "-keyring-file would be ignored", KEY_32);
}

#[test]
fn a_key_flag_with_a_unicode_dash_or_no_dash_is_refused() {
    for (before_key, reason) in [
        ("–encrypt=", "ASCII hyphen"),
        ("—encrypt|", "ASCII hyphen"),
        ("“-encrypt=", "ASCII hyphen"),
        ("encrypt=", "ASCII hyphen"),
        (
            "–rejoin|–encrypt=",
            "'–rejoin' does not begin with an ASCII hyphen",
        ),
        ("x|-tag|a=1|keyring-file=", "-keyring-file would be ignored"),
        ("-tag|–encrypt=", "-tag has no value"),
    ] {
        assert_refused(&format!("{before_key}{KEY_32}"), reason, KEY_32);
    }
}

#[test]
fn a_key_flag_lookalike_is_accepted_as_a_tag_or_if_another_key_is_set() {
    for (key, line) in [
        (None, "-tag|encrypt=yes"),
        (None, "x|-tag|encrypt=yes|encrypt|–encrypted=yes|=|-"),
        (Some(KEY_16), "–encrypt=KEY"),
        (Some(KEY_16), "encrypt=KEY"),
    ] {
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .key(key)
            .args(line.split('|'))
            .start();
        agent.wait_for_log(&format!("Encrypted: {}", key.is_some()));
    }
}

#[test]
fn an_ignored_key_flag_only_warns_if_another_key_is_set() {
    let builder =
        AgentBuilder::new(Kind::Fyrd, "a").with_file("a.json", &format!(r#"{{"encrypt_key": "{KEY_16}"}}"#));
    let variable = ["env".to_owned(), format!("FYRD_ENCRYPT_KEY={KEY_16}")];
    for builder in [
        builder.clone().arg("-config-file=a.json"),
        builder.launcher(&variable),
    ] {
        let agent = builder.arg("stray").key(Some(KEY_32)).start();
        assert!(agent.log().contains("Encrypted: true"));
    }
    let without_key_flag = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-rejoin", "true"])
        .start();
    assert!(without_key_flag.log().contains("Encrypted: false"));
}

#[test]
fn a_key_flag_consumed_as_another_flags_value_is_always_refused() {
    for flag in ["-tag", "-node", "-retry-max", "-config-file"] {
        let line = format!("-encrypt={KEY_16}|{flag}|-encrypt={KEY_32}");
        assert_refused(&line, &format!("{flag} has no value"), KEY_32);
    }
}

#[test]
fn a_key_in_place_of_a_path_is_not_printed() {
    for flag in ["-encrypt-file", "-keyring-file"] {
        for key in [
            KEY_32,
            KEY_24,
            &KEY_32[3..],
            &format!(r#"["{KEY_16}"]"#),
            "kW9qBzL3yXv0T2m/8sRdGg==",
        ] {
            assert_refused(&format!("{flag}={key}"), "looks like a key", &key[2..12]);
        }
        let path = "/nonexistent/fyrd/keyg";
        assert_refused(&format!("{flag}={path}"), path, KEY_32);
    }
    let named_like_a_key = AgentBuilder::new(Kind::Fyrd, "a").with_file(KEY_24, KEY_32);
    let agent = named_like_a_key.arg(format!("-encrypt-file={KEY_24}")).start();
    assert!(agent.log().contains("Encrypted: true"));
}

#[test]
fn other_stray_arguments_get_a_warning_that_advises_quotes() {
    let encrypt = format!("-encrypt={KEY_32}");
    for (args, stray, including) in [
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
        let log = AgentBuilder::new(Kind::Fyrd, "a")
            .key(Some(KEY_16))
            .args(args)
            .start()
            .log();
        let warning =
            format!("Warning: '{stray}' is not a flag; ignoring it and all later arguments{including}.");
        assert!(log.contains(&warning) && log.contains("in quotes"), "{log}");
    }
}

#[test]
fn the_warning_names_a_pasted_dash_and_an_ignored_config_file() {
    const DASH: &str = "'–' (U+2013)";
    const QUOTES: &str = "in quotes";
    const FILE: &str = "The file given with -config-file is ignored, and so is any encryption key in it";
    const DIRECTORY: &str = "The directory given with -config-dir is ignored";
    for (line, expected) in [
        ("–config-file=a.json", &[DASH, FILE][..]),
        ("–rejoin|--config-dir|.", &[DASH, DIRECTORY]),
        ("-config-file=a.json|–rejoin", &[DASH]),
        ("-tag=v=a|b|-config-file=a.json", &[QUOTES, FILE]),
        ("-tag=v=a|–b", &[QUOTES]),
        ("-tag=v=a|–|b", &[QUOTES]),
        ("--|-rejoin", &[QUOTES]),
    ] {
        let builder = AgentBuilder::new(Kind::Fyrd, "a").with_file("a.json", "{}");
        let log = builder.args(line.split('|')).start().log();
        for text in [DASH, QUOTES, FILE, DIRECTORY] {
            assert_eq!(log.contains(text), expected.contains(&text), "{line}: {log}");
        }
    }

    let checked = Kind::Fyrd.run(&["validate", "–config-file=a.json"]);
    assert!(checked.stderr.contains(DASH), "{checked:?}");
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
        // A misspelt flag name is printed in full.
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
    for args in [vec![&attached[..]], vec![b"-encrypt", &value[..]]] {
        let output = Command::new(Kind::Fyrd.program())
            .arg("validate")
            .args(args.into_iter().map(OsStr::from_bytes))
            .output();
        let shown = format!("{:?}", output.unwrap());
        assert!(
            !shown.contains(KEY_32) && shown.contains("not valid UTF-8"),
            "{shown}"
        );
    }
}

/// A container's log may be attached to a terminal.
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
