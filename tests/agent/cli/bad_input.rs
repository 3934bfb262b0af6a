//! Errors in flags and files use Serf's wording where it has one, exit with status 1, and never contain a key.

use std::path::Path;

use crate::support::{self, Agent, AgentBuilder, CommandOutput, Kind, wait_all_alive};

/// Invalid arguments, the error that both Serf and Fyrd print, and Fyrd's additional advice.
struct BadArguments {
    args: &'static [&'static str],
    /// A substring of the error. The test checks that Serf prints it too.
    message: &'static str,
    /// The location and the fix, if Serf's message lacks them.
    help: &'static [&'static str],
}

const fn bad(
    args: &'static [&'static str],
    message: &'static str,
    help: &'static [&'static str],
) -> BadArguments {
    BadArguments { args, message, help }
}

const KEY_SIZES: &[&str] = &["16, 24 or 32"];
const PROFILES: &[&str] = &["lan, wan"];

/// `@` stands for the directory in which [`write_files`] creates its files.
const BAD_ARGUMENTS: &[BadArguments] = &[
    bad(&["-nosuch"], "flag provided but not defined: -nosuch", &[]),
    bad(&["-node"], "flag needs an argument: -node", &[]),
    bad(
        &["-replay=maybe"],
        r#"invalid boolean value "maybe" for -replay: parse error"#,
        &[],
    ),
    bad(
        &["-protocol=abc"],
        r#"invalid value "abc" for flag -protocol: parse error"#,
        &[],
    ),
    bad(
        &["-bind=bar:foo"],
        "==> Invalid bind address: address tcp/foo: unknown port",
        &[],
    ),
    bad(
        &["-bind=127.0.0.1:99999"],
        "==> Invalid bind address: address 99999: invalid port",
        &[],
    ),
    bad(
        &["-bind=a:b:7946"],
        "==> Invalid bind address: address a:b:7946: too many colons in address",
        &[],
    ),
    bad(
        &["-bind=[::1"],
        "==> Invalid bind address: address [::1: missing ']' in address",
        &[],
    ),
    bad(
        &["-bind=nosuch.invalid"],
        "==> Invalid bind address: lookup nosuch.invalid",
        &[],
    ),
    bad(
        &["-advertise=a:foo"],
        "==> Invalid advertise address: address tcp/foo: unknown port",
        &[],
    ),
    bad(&["-profile=foo"], "==> Unknown profile: foo", PROFILES),
    bad(&["-profile=LAN"], "==> Unknown profile: LAN", PROFILES),
    bad(
        &["-log-level=foo"],
        "==> Invalid log level: FOO. Valid log levels are: [TRACE DEBUG INFO WARN ERR]",
        &[],
    ),
    bad(&["-tag", "foo"], "==> Error: Invalid tag: 'foo'", &[]),
    bad(
        &["-protocol=9"],
        "Protocol version '9' too high. Must be in range: [2, 5]",
        &[],
    ),
    bad(
        &["-protocol=1"],
        "Protocol version '1' too low. Must be in range: [2, 5]",
        &[],
    ),
    bad(
        &["-rpc-addr=127.0.0.1:abc"],
        "==> Error starting RPC listener: listen tcp: address tcp/abc: unknown port",
        &[],
    ),
    bad(
        &["-rpc-addr=127.0.0.1"],
        "==> Error starting RPC listener: listen tcp: address 127.0.0.1: missing port in address",
        &[],
    ),
    bad(
        &["-retry-interval=5"],
        r#"==> Error: time: missing unit in duration "5""#,
        &[],
    ),
    bad(
        &["-broadcast-timeout=5x"],
        r#"==> Error: time: unknown unit "x" in duration "5x""#,
        &[],
    ),
    bad(
        &["-encrypt=c2VjcmV0"],
        "key size must be 16, 24 or 32 bytes",
        KEY_SIZES,
    ),
    bad(
        &["-encrypt=!!notbase64"],
        "==> Invalid encryption key: illegal base64 data at input byte 0",
        &[],
    ),
    bad(
        &["-keyring-file=@nosuch.keys"],
        "==> Failed to setup the Serf agent: stat @nosuch.keys: no such file or directory",
        &[],
    ),
    bad(
        &["-keyring-file=@text.keys"],
        "==> Failed to setup the Serf agent: Failed to decode keyring file: ",
        &["text.keys"],
    ),
    bad(
        &["-keyring-file=@zero.keys"],
        "==> Failed to setup the Serf agent: Failed to decode keyring file: ",
        &["zero.keys is empty. Copy it from a running member"],
    ),
    bad(
        &["-keyring-file=@object.keys"],
        "==> Failed to setup the Serf agent: Failed to decode keyring file: ",
        &["object.keys"],
    ),
    bad(
        &["-keyring-file=@empty.keys"],
        "==> Failed to setup the Serf agent: Keyring file contains no keys",
        &["empty.keys"],
    ),
    bad(
        &["-keyring-file=@bad.keys"],
        "==> Failed to setup the Serf agent: Failed to decode key from keyring: illegal base64 data at input byte 0",
        &["bad.keys"],
    ),
    bad(
        &["-keyring-file=@short.keys"],
        "==> Failed to setup the Serf agent: Failed to restore keyring: key size must be 16, 24 or 32 bytes",
        &["short.keys"],
    ),
    bad(
        &["-keyring-file=@good.keys", "-encrypt=kW9qBzL3yXv0T2mN8sRdGg=="],
        "==> Failed to setup the Serf agent: Encryption key not allowed while using a keyring",
        &[],
    ),
    bad(
        &["-config-file=@nosuch.json"],
        "==> Error reading '@nosuch.json': open @nosuch.json: no such file or directory",
        &[],
    ),
    bad(
        &["-config-file=@zero.json"],
        "==> Error decoding '@zero.json': ",
        &[],
    ),
    bad(
        &["-config-file=@cut.json"],
        "==> Error decoding '@cut.json': ",
        &[],
    ),
    bad(
        &["-config-file=@list.json"],
        "==> Error decoding '@list.json': ",
        &[],
    ),
    bad(
        &["-config-file=@unknown.json"],
        "==> Error decoding '@unknown.json': ",
        &[],
    ),
    bad(
        &["-config-file=@tag.json"],
        "==> Error decoding '@tag.json': ",
        &[],
    ),
    bad(
        &["-config-file=@join.json"],
        "==> Error decoding '@join.json': ",
        &[],
    ),
    bad(
        &["-config-file=@interval.json"],
        "==> Error decoding '@interval.json': ",
        &[],
    ),
    bad(
        &["-config-file=@profile.json"],
        "==> Unknown profile: foo",
        PROFILES,
    ),
    bad(
        &["-config-file=@key.json"],
        "key size must be 16, 24 or 32 bytes",
        KEY_SIZES,
    ),
    bad(
        &["-join=127.0.0.1:1"],
        "* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: connection refused",
        &[],
    ),
];

#[test]
#[ignore = "tools"]
fn every_error_has_serfs_message_and_status_1() {
    let directory = tempfile::tempdir().expect("a directory");
    write_files(directory.path());

    let mut mismatches = Vec::new();
    for bad in BAD_ARGUMENTS {
        let message = expand_paths(bad.message, directory.path());
        let by_serf = run_agent(Kind::Serf, bad, directory.path());
        assert!(
            all_text(&by_serf).contains(&message),
            "this test errs about Serf: {by_serf:?} lacks {message:?}"
        );

        let by_fyrd = run_agent(Kind::Fyrd, bad, directory.path());
        let help = |text: &str| bad.help.iter().all(|help| text.contains(help));
        let text = all_text(&by_fyrd);
        if by_fyrd.code != Some(1) || by_serf.code != Some(1) {
            mismatches.push(format!(
                "{:?}: status {:?}, of Serf {:?}",
                bad.args, by_fyrd.code, by_serf.code
            ));
        }
        if !text.contains(&message) || !help(&text) {
            mismatches.push(format!(
                "{:?}: says {text:?}, not {message:?} with {:?}",
                bad.args, bad.help
            ));
        }
        if by_fyrd.stderr.contains("panicked") {
            mismatches.push(format!("{:?}: {}", bad.args, by_fyrd.stderr));
        }
    }

    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

/// An error is one line that grep can find, except for several errors in a file, or if the usage follows. One
/// line of advice may be on stderr.
#[test]
fn an_error_is_one_line() {
    let directory = tempfile::tempdir().expect("a directory");
    write_files(directory.path());
    for bad in BAD_ARGUMENTS.iter().filter(|bad| bad.message.starts_with("==>")) {
        let finished = run_agent(Kind::Fyrd, bad, directory.path());
        let lines: Vec<&str> = finished
            .stdout
            .lines()
            // A file with several errors gets a list.
            .filter(|line| !line.starts_with("==> Starting ") && !line.starts_with("* line "))
            .collect();
        assert_eq!(lines.len(), 1, "{:?}: {finished:?}", bad.args);
        assert!(
            finished.stderr.lines().count() <= 1,
            "{:?}: {finished:?}",
            bad.args
        );
    }
}

#[test]
#[ignore = "tools"]
fn the_address_in_use_error_names_the_port() {
    let holder = AgentBuilder::new(Kind::Fyrd, "holder").start();
    let (gossip, rpc) = (holder.gossip_port(), holder.rpc_port());
    let in_use = [
        (
            format!("-bind=127.0.0.1:{gossip}"),
            "-rpc-addr=127.0.0.1:0".to_owned(),
            gossip,
        ),
        (
            "-bind=127.0.0.1:0".to_owned(),
            format!("-rpc-addr=127.0.0.1:{rpc}"),
            rpc,
        ),
    ];

    for (bind, rpc_addr, port) in in_use {
        for kind in [Kind::Fyrd, Kind::Serf] {
            let finished = kind.run(&["agent", &bind, &rpc_addr]);
            assert_eq!(finished.code, Some(1), "{finished:?}");
            assert!(finished.stdout.contains("address already in use"), "{finished:?}");
            assert!(finished.stdout.contains(&port.to_string()), "{finished:?}");
        }
    }
}

/// Logs get shared, so neither normal output nor errors may contain a key.
#[test]
fn no_key_appears_in_any_output() {
    let directory = tempfile::tempdir().expect("a directory");
    write_files(directory.path());
    let assert_no_keys = |what: &str, text: &str, keys: &[&str]| {
        for key in keys {
            for form in key_encodings(key) {
                assert!(!contains(text.as_bytes(), &form), "{what} shows a key: {text}");
            }
        }
    };

    let chacha = format!("chacha20poly1305:{}", support::KEY_32);
    for key in [support::KEY_16, support::KEY_24, support::KEY_32, &chacha] {
        for level in ["INFO", "TRACE"] {
            let ring = directory.path().join("ring.keys");
            std::fs::write(&ring, format!("[\"{key}\"]")).expect("the keyring file");
            let builder = |name: &str| AgentBuilder::new(Kind::Fyrd, name).arg(format!("-log-level={level}"));
            let first = builder("first").key(Some(key)).start();
            let from_file = format!("-keyring-file={}", ring.display());
            let second = builder("second").arg(from_file).join(&first).start();
            wait_all_alive(&[&first, &second]);

            // Joins with a wrong key or none make the agents log decryption failures.
            let other = "3q2+7w3q2+7w3q2+7w3q2w==";
            let stranger = builder("stranger")
                .key(Some(other))
                .join(&first)
                .try_start()
                .expect_err("a refusal");
            let plain = builder("plain").join(&first).try_start().expect_err("a refusal");

            assert_no_keys("the stranger", &stranger.output, &[key, other]);
            assert_no_keys("the plain stranger", &plain.output, &[key]);
            assert_no_keys("the agent with a flag", &outputs(&first), &[key, other]);
            assert_no_keys("the agent with a file", &outputs(&second), &[key, other]);
        }
    }

    for bad in BAD_ARGUMENTS {
        let finished = run_agent(Kind::Fyrd, bad, directory.path());
        let secrets = ["c2VjcmV0", "notbase64", support::KEY_16];
        assert_no_keys(&format!("{:?}", bad.args), &all_text(&finished), &secrets);
    }
}

fn outputs(agent: &Agent) -> String {
    let info = agent.cli(&["info"]).success();
    let members = agent.cli(&["members", "-detailed"]).success();
    format!("{}{info}{members}", agent.log())
}

/// The ways a key could be printed: as given, as its bytes, and as those in hex and in Rust's notation.
fn key_encodings(key: &str) -> Vec<Vec<u8>> {
    use base64::Engine as _;
    let text = key.rsplit(':').next().unwrap_or(key).trim_end_matches('=');
    let Ok(bytes) = base64::engine::general_purpose::STANDARD.decode(key.rsplit(':').next().unwrap_or(key))
    else {
        return vec![text.as_bytes().to_vec()];
    };

    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let list = format!("{bytes:?}");
    let list = list.trim_matches(['[', ']']).to_owned();
    let debug = format!("{:?}", String::from_utf8_lossy(&bytes))
        .trim_matches('"')
        .to_owned();

    let mut key_encodings = vec![
        text.as_bytes().to_vec(),
        hex.to_uppercase().into_bytes(),
        hex.into_bytes(),
    ];
    key_encodings.extend([
        list.into_bytes(),
        debug.into_bytes(),
        String::from_utf8_lossy(&bytes).into_owned().into_bytes(),
        bytes,
    ]);
    key_encodings
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

fn write_files(directory: &Path) {
    let files = [
        ("text.keys", "not json"),
        ("zero.keys", ""),
        ("object.keys", r#"{"keys": []}"#),
        ("empty.keys", "[]"),
        ("bad.keys", r#"["!!notbase64"]"#),
        ("short.keys", r#"["c2VjcmV0"]"#),
        ("good.keys", r#"["kW9qBzL3yXv0T2mN8sRdGg=="]"#),
        ("zero.json", ""),
        ("cut.json", "{"),
        ("list.json", "[]"),
        ("unknown.json", r#"{"foo": 1, "bar": 2, "bind": true}"#),
        ("tag.json", r#"{"tags": {"a": 1}}"#),
        ("join.json", r#"{"start_join": "x"}"#),
        ("interval.json", r#"{"retry_interval": "5"}"#),
        ("profile.json", r#"{"profile": "foo"}"#),
        ("key.json", r#"{"encrypt_key": "c2VjcmV0"}"#),
    ];
    for (name, content) in files {
        std::fs::write(directory.join(name), content).expect("a file");
    }
}

fn expand_paths(text: &str, directory: &Path) -> String {
    text.replace('@', &format!("{}/", directory.display()))
}

/// Runs `agent` with these arguments, on ephemeral ports unless they specify others.
fn run_agent(kind: Kind, bad: &BadArguments, directory: &Path) -> CommandOutput {
    let mut args = vec!["agent".to_owned()];
    for default in ["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"] {
        let flag = default.split_inclusive('=').next().unwrap_or(default);
        if !bad.args.iter().any(|arg| arg.starts_with(flag)) {
            args.push(default.to_owned());
        }
    }
    args.extend(bad.args.iter().map(|arg| expand_paths(arg, directory)));
    kind.run(&args.iter().map(String::as_str).collect::<Vec<_>>())
}

fn all_text(finished: &CommandOutput) -> String {
    format!("{}\n{}", finished.stdout, finished.stderr)
}

#[test]
fn the_leak_check_detects_every_key_encoding() {
    for key in [support::KEY_16, support::KEY_32] {
        for form in key_encodings(key) {
            let text = [b"a log line with ".as_slice(), &form, b" in it"].concat();
            assert!(key_encodings(key).iter().any(|form| contains(&text, form)));
        }
    }
    assert!(
        !key_encodings(support::KEY_16)
            .iter()
            .any(|form| contains(b"an innocent line", form))
    );
}
