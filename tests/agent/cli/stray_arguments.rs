//! Arguments that Go's flag parser drops or misreads, such as the second part of a flag that PowerShell has split.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::support::{AgentBuilder, KEY_16, KEY_24, KEY_32, Kind, wait_all_alive};

const ISOLATION: &str = "this host will be isolated";

/// Asserts that `agent` and `validate` refuse these arguments, which `|` separates, without showing `secret`.
#[track_caller]
fn assert_refused(line: &str, reason: &str, secret: &str) -> String {
    let exit = AgentBuilder::new(Kind::Fyrd, "a")
        .args(line.split('|'))
        .try_start()
        .expect_err(line);
    assert!(exit.code == Some(1) && exit.output.contains(reason), "{exit:?}");
    assert!(!exit.output.contains(secret), "{exit:?}");

    let words = Vec::from_iter(
        ["validate", "-bind=127.0.0.1:0"]
            .into_iter()
            .chain(line.split('|')),
    );
    let at_reload = Kind::Fyrd.run_with(&words, &[], &[("MAINPID", &std::process::id().to_string())]);
    for checked in [at_reload, Kind::Fyrd.run(&words)] {
        let shown = checked.stdout + &checked.stderr;
        assert!(
            checked.code == Some(1) && shown.contains(reason) && !shown.contains(secret),
            "{shown}"
        );
    }
    exit.output
}

#[test]
fn an_agent_refuses_a_stray_argument_and_names_the_flag_that_would_be_lost() {
    for (line, reason, may_isolate) in [
        (
            "-rejoin|true|-config-file=a.json",
            "'true' is not a flag, so -config-file would be ignored",
            true,
        ),
        (
            "-tag|a=1|b=2|-encrypt=@",
            "'b=2' is not a flag, so -encrypt would be ignored",
            true,
        ),
        (
            "|--keyring-file|ring",
            "so -keyring-file would be ignored. It is empty",
            true,
        ),
        ("--|-encrypt=@", "'--' ends the flags", true),
        ("–encrypt=@", "'–' (U+2013); retype that as an ASCII hyphen", true),
        ("encrypt=@", "is not a flag", true),
        ("FYRD_ENCRYPT_KEY=@", "is not a flag", true),
        (
            "-encrypt=@|-tag=v=1|.2|-rejoin",
            "so -rejoin would be ignored. PowerShell splits",
            false,
        ),
        ("-encrypt=@|-rejoin|false", "'false' is not a flag", false),
        (
            "-retry-join|127.0.0.1:1|127.0.0.1:2",
            "repeat it for several values",
            false,
        ),
    ] {
        let output = assert_refused(&line.replace('@', KEY_32), reason, KEY_32);
        assert_eq!(output.contains(ISOLATION), may_isolate, "{output}");
    }
}

#[test]
fn final_arguments_that_change_nothing_are_accepted() {
    for line in [
        "-rejoin|true",
        "-tag|encrypt=yes||",
        "-rejoin|true|",
        "-tag=a=b|--",
    ] {
        let agent = AgentBuilder::new(Kind::Fyrd, "a").key(Some(KEY_16));
        agent
            .args(line.split('|'))
            .start()
            .wait_for_log("Encrypted: true");
    }
}

#[test]
fn a_flag_is_never_taken_as_the_value_of_another() {
    for flag in ["-tag", "-node", "-retry-max", "-config-file"] {
        let line = format!("-encrypt={KEY_16}|{flag}|-encrypt={KEY_32}");
        let output = assert_refused(&line, &format!("{flag} has no value"), KEY_32);
        assert!(output.contains(ISOLATION), "{output}");
    }
    assert_refused("-role|-config-file=a.json", "-role has no value", KEY_32);
}

#[test]
fn commands_refuse_what_they_would_ignore_and_do_nothing() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").key(Some(KEY_32)).start();
    let install = format!("-install={KEY_16}");
    for (args, reason) in [
        (&["tags", "-set", "a=b", "c=d"][..], "'c=d' is not a flag"),
        (&["members", "alive"], "'alive' is not a flag"),
        (&["info", "json"], "'json' is not a flag"),
        (&["info", "-rpc-auth=", "token"], "argument 3 is not a flag"),
        (&["leave", "nosuchhost"], "would stop the local agent"),
        (&["keys", &install, "now"], "argument 3 is not a flag"),
        (&["query", "restart", "-node=web1"], "-node follows an argument"),
        (
            &["event", "reboot", "-rpc-addr=127.0.0.1:1"],
            "-rpc-addr follows an argument",
        ),
        (
            &["leave", "a", "-rpc-addr=127.0.0.1:1"],
            "-rpc-addr follows an argument",
        ),
    ] {
        let output = agent.cli(args);
        let shown = output.stdout + &output.stderr;
        assert!(
            output.code == Some(1) && shown.contains(reason),
            "{args:?}: {shown}"
        );
    }

    agent.cli(&["event", "last"]).success();
    agent.wait_for_log("user-event: last");
    let shown = agent.cli(&["members"]).success() + &agent.log();
    for effect in ["a=b", "restart", "reboot", "install-key"] {
        assert!(!shown.contains(effect), "{shown}");
    }
}

#[test]
fn a_payload_may_begin_with_a_dash() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-event-handler=query=cat")
        .start();
    for (args, payload) in [
        (&["--", "echo", "-node=b"][..], "-node=b"),
        (&["echo", "--", "-node=b"], "-node=b"),
        (&["echo", "--force"], "--force"),
    ] {
        let output = agent.cli(&[&["query", "-wait=1"], args].concat()).success();
        assert!(output.contains(&format!("'a': {payload}\n")), "{output}");
    }
}

#[test]
fn join_obeys_a_flag_after_its_addresses() {
    let [seed, meant, other] =
        ["seed", "meant", "other"].map(|name| AgentBuilder::new(Kind::Fyrd, name).start());
    let flag = format!("-rpc-addr=127.0.0.1:{}", meant.rpc_port());
    other.cli(&["join", &seed.address(), &flag]).success();
    assert_eq!(other.members().unwrap().len(), 1);
    wait_all_alive(&[&seed, &meant]);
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
