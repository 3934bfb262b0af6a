//! Config files with the encodings and errors that users, editors and Windows produce.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{AgentBuilder, CommandOutput, KEY_16, KEY_32, Kind, until};

fn validate(directory: &Path, args: &[&str]) -> CommandOutput {
    let shell = format!("cd '{}' && exec \"$@\"", directory.display());
    let launcher = ["sh", "-c", &shell, "sh"].map(str::to_owned);
    let flags = ["validate", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"];
    Kind::Fyrd.run_with(&[&flags, args].concat(), &launcher, &[])
}

/// `text` with a BOM and CRLF line endings, in UTF-8, UTF-16LE and UTF-16BE.
fn windows_encodings(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf_16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    vec![
        windows.as_bytes().to_vec(),
        utf_16(u16::to_le_bytes),
        utf_16(u16::to_be_bytes),
    ]
}

#[test]
fn all_input_files_accept_windows_encodings() {
    let files = [
        (
            "a.json",
            "{\n\"node_name\": \"a\",\n\"tags\": {\"dc\": \"Zürich\"}\n}\n".to_owned(),
        ),
        ("profile.toml", "base = \"local\"\ngossip_nodes = 5\n".to_owned()),
        ("key", format!("# production\n\"{KEY_32}\"\n")),
        ("ring", format!("[\n\"{KEY_32}\",\n\"{KEY_16}\"\n]\n")),
        ("tags", "{\n\"dc\": \"Zürich\"\n}\n".to_owned()),
        ("token", "\"a-token\"\n".to_owned()),
        (
            "names.tmpl",
            "{% for m in alive %}\n{{ m.name }}\n{% endfor %}\n".to_owned(),
        ),
    ];

    for encoding in 0..3 {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in &files {
            fs::write(directory.path().join(name), &windows_encodings(text)[encoding]).unwrap();
        }
        for flags in [
            [
                "-config-file=a.json",
                "-profile=profile.toml",
                "-encrypt-file=key",
            ],
            [
                "-tags-file=tags",
                "-keyring-file=ring",
                "-template=names.tmpl:names",
            ],
            ["-http-addr=127.0.0.1:0", "-http-token-file=token", "-node=a"],
        ] {
            let found = validate(directory.path(), &flags);
            assert_eq!(found.code, Some(0), "{encoding} {flags:?}: {found:?}");
            assert!(!found.stdout.contains("UTF-8"), "{found:?}");
        }
    }
}

/// Asserts that a start and `validate` fail for the same `reason`. Returns the output of the start.
#[track_caller]
fn assert_refused(directory: &Path, flags: &[&str], reason: &str) -> String {
    let checked = validate(directory, flags);
    assert!(
        checked.code == Some(1) && checked.stdout.contains(reason),
        "{flags:?}: {checked:?}"
    );
    let launcher = ["env".to_owned(), format!("--chdir={}", directory.display())];
    let builder = AgentBuilder::new(Kind::Fyrd, "a").launcher(&launcher);
    let exit = builder.args(flags.iter().copied()).try_start().expect_err(reason);
    assert!(exit.code == Some(1) && exit.output.contains(reason), "{exit:?}");
    exit.output
}

#[test]
fn a_file_whose_key_would_be_lost_does_not_start_the_agent_in_plaintext() {
    let directory = tempfile::tempdir().unwrap();
    for (text, reason) in [
        ("", "line 1: the file is empty"),
        (
            "{\"role\": \"a\"},\n\"encrypt_key\": \"@\"}",
            "line 2: there is text after the end",
        ),
        (
            "{\"role\": \"a\"}\n{\"encrypt_key\": \"@\"}",
            "line 2: there is text after the end",
        ),
        (
            "{}\n{\"encrypt_key\": \"@\"}",
            "line 2: there is text after the end",
        ),
        (
            "{\"encrypt_key\": \"@\",\n\"encrypt_key\": \"\"}",
            "line 2: 'encrypt_key' has a different value on line 1",
        ),
    ] {
        fs::write(directory.path().join("agent.json"), text.replace('@', KEY_32)).unwrap();
        let reason = format!("Error decoding 'agent.json': {reason}");
        let output = assert_refused(directory.path(), &["-config-dir=."], &reason);
        assert!(
            output.contains("this host will be isolated") && !output.contains(KEY_32),
            "{output}"
        );
    }
}

#[test]
fn a_surplus_brace_an_equal_duplicate_a_large_file_and_a_pipe_load() {
    let padding = " ".repeat(4 << 20);
    let text = format!("{{\"encrypt_key\": \"{KEY_32}\",{padding}\"encrypt_key\": \"{KEY_32}\"}}\n}}\n");
    let launcher = ["sh", "-c", "mkfifo pipe; cat c.json >pipe & exec \"$@\"", "sh"].map(str::to_owned);
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("c.json", &text)
        .launcher(&launcher)
        .arg("-config-file=pipe")
        .start();
    agent.wait_for_log("Encrypted: true");
}

#[test]
fn files_in_a_legacy_code_page_are_refused_with_their_line() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("c.json"), b"{\r\n\"role\": \"Z\xfcrich\"}").unwrap();
    for flag in ["-config-file=c.json", "-tags-file=c.json"] {
        assert_refused(directory.path(), &[flag], "c.json: line 2 is not UTF-8");
    }
}

#[test]
fn an_endless_file_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    // Without a limit, the read ends when the memory does.
    let limited = ["prlimit".to_owned(), "--as=2000000000".to_owned()];
    for flag in [
        "-encrypt-file=/dev/urandom",
        "-http-token-file=/dev/urandom",
        "-config-file=/dev/zero",
        "-tags-file=/dev/zero",
        "-profile=/dev/zero",
        &format!("-template=/dev/zero:{}/out", directory.path().display()),
    ] {
        let addresses = [
            "-bind=127.0.0.1:0",
            "-rpc-addr=127.0.0.1:0",
            "-http-addr=127.0.0.1:0",
        ];
        let found = Kind::Fyrd.run_with(&[&["validate", flag], &addresses[..]].concat(), &limited, &[]);
        assert!(
            found.code == Some(1) && found.stdout.contains("it is longer than 16777216 bytes"),
            "{flag}: {found:?}"
        );
    }
}

/// systemd runs `validate` before each reload, and its output goes to the journal.
#[test]
fn an_option_that_a_broken_file_may_contain_is_not_reported_missing() {
    let directory = tempfile::tempdir().unwrap();
    let agent = AgentBuilder::new(Kind::Fyrd, "a").start();
    fs::write(
        directory.path().join("a.json"),
        format!("{{\"encrypt_key\": \"{KEY_32}\"}}"),
    )
    .unwrap();
    fs::write(directory.path().join("b.json"), "{").unwrap();

    let bind = format!("-bind={}", agent.address());
    let dir = format!("-config-dir={}", directory.path().display());
    let args = ["validate", &bind, "-rpc-addr=127.0.0.1:0", &dir];
    let output = |variables: &[(&str, &str)]| Kind::Fyrd.run_with(&args, &[], variables).stdout;
    let by_hand = output(&[]);
    let at_a_reload = output(&[("MAINPID", "1")]);

    assert!(by_hand.contains("is already in use"), "{by_hand}");
    for text in [&by_hand, &at_a_reload] {
        assert!(
            text.contains("b.json': line 1: invalid JSON") && !text.contains("not encrypted"),
            "{text}"
        );
    }
    assert!(!at_a_reload.contains("is already in use"), "{at_a_reload}");
}

#[test]
fn a_failed_start_prints_its_cause_even_without_a_terminal() {
    let directory = tempfile::tempdir().unwrap();
    for (text, cause) in [
        (
            "{\"bnid\": \"x\"}",
            "line 1: unknown key 'bnid'; did you mean 'bind'?",
        ),
        (
            "{\n\"retry_interval\": \"15\"}",
            "; retry_interval takes a unit: \"15s\"",
        ),
        ("{\n“bind”: \"x\"}", "line 2: “ is a curly quote"),
        (" \n", "the file is empty; restore its content, or write {} to it"),
        ("bind: 127.0.0.1\n", " looks like YAML, but must be JSON"),
        (
            "{\"keyring_file\": \"/nonexistent/keyring\"}",
            "Create the keyring file /nonexistent/keyring with the cluster's key",
        ),
    ] {
        let path = directory.path().join("c.json");
        fs::write(&path, text).unwrap();
        let flag = format!("-config-file={}", path.display());

        let refused = Kind::Fyrd.run(&["agent", &flag]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        let shown = refused.stdout + &refused.stderr;
        assert!(shown.contains(cause), "{text}: {shown}");

        let found = validate(directory.path(), &[&flag]);
        assert!(found.stdout.contains(cause), "{text}: {found:?}");
    }
}

/// systemd connects stdout and stderr to the same socket.
#[test]
fn a_startup_error_precedes_its_cause_when_stdout_and_stderr_are_merged() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("c.json");
    fs::write(&path, "").unwrap();
    let script = format!(
        "exec {} agent -config-file={} 2>&1",
        Kind::Fyrd.program(),
        path.display()
    );

    for _ in 0..30 {
        let output = Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
        let output = String::from_utf8(output).unwrap();
        let lines: Vec<&str> = output.lines().collect();
        assert!(
            lines[0].starts_with("==> Error decoding")
                && lines[lines.len() - 1].ends_with("will be isolated"),
            "{output}"
        );
    }
}

#[test]
fn a_tags_file_that_is_saved_in_a_legacy_code_page_is_never_overwritten() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").arg("-tags-file=tags").start();
    let cp1252 = b"{\"city\": \"Z\xfcrich\"}";
    fs::write(agent.file("tags"), cp1252).unwrap();

    let refused = agent.cli(&["tags", "-set=role=web"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("line 1 is not UTF-8"),
        "{refused:?}"
    );
    assert_eq!(fs::read(agent.file("tags")).unwrap(), cp1252);
}

#[test]
fn conflicting_keys_cause_a_warning_at_startup() {
    let launcher = ["env".to_owned(), format!("FYRD_ENCRYPT_KEY={KEY_16}")];
    for (other, differs) in [(KEY_32, true), (KEY_16, false)] {
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .launcher(&launcher)
            .with_file("a.json", &format!("{{\"encrypt_key\": \"{other}\"}}"))
            .arg("-config-file=a.json")
            .start();
        let log = agent.log();
        let line = "==> Warning: FYRD_ENCRYPT_KEY (";
        assert_eq!(log.contains(line), differs, "{log}");
        assert!(!log.contains(KEY_16) && !log.contains(KEY_32), "{log}");
    }
}

#[test]
fn keys_use_and_remove_accept_a_fingerprint_and_remove_rejects_an_unknown_one() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a").key(Some(KEY_32)).start();
    let fingerprint = |key: &str| key.parse::<fyrd_keys::Key>().unwrap().fingerprint().to_string();
    let keys = |flag: &str, text: &str| agent.cli(&["keys", &format!("-{flag}={text}")]);
    keys("install", KEY_16).success();

    let refused = keys("remove", "0123abcd");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(
        refused
            .stdout
            .contains("no member has a key with fingerprint 0123abcd"),
        "{refused:?}"
    );
    let refused = keys("remove", "AAAA");
    assert_eq!(refused.code, Some(1), "{refused:?}");

    keys("use", &fingerprint(KEY_16)).success();
    keys("remove", &fingerprint(KEY_32)).success();
    until("one key is left", || {
        let listed = agent.cli(&["keys", "-list"]).stdout;
        listed.contains(KEY_16) && !listed.contains(KEY_32)
    });
}
