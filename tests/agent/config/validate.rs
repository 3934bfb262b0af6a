//! `fyrd validate` reports invalid settings and missing files before the agent is started.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::tier::tool;
use crate::support::{AgentBuilder, CommandOutput, KEY_32, Kind};

fn validate(directory: &Path, args: &[&str]) -> CommandOutput {
    let shell = format!("cd '{}' && exec \"$@\"", directory.display());
    let launcher = ["sh".to_owned(), "-c".to_owned(), shell, "sh".to_owned()];
    let args: Vec<&str> = ["validate"].iter().chain(args).copied().collect();
    Kind::Fyrd.run_with(&args, &launcher, &[])
}

fn lines(finished: &CommandOutput) -> BTreeSet<&str> {
    finished.stdout.lines().filter(|line| !line.is_empty()).collect()
}

/// The files in a directory, with their modification times.
fn modification_times(directory: &Path) -> Vec<(std::path::PathBuf, std::time::SystemTime)> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let mut modification_times: Vec<_> = entries
        .map(|entry| (entry.path(), entry.metadata().unwrap().modified().unwrap()))
        .collect();
    modification_times.sort();
    modification_times
}

#[test]
fn a_good_configuration_is_valid_and_nothing_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    write("ring", &format!("[\"{KEY_32}\"]"));
    write("web.tmpl", "{% for m in alive %}{{ m.name }}{% endfor %}");
    write("deploy.sh", "#!/bin/sh\n");
    Command::new("chmod")
        .args(["+x", "deploy.sh"])
        .current_dir(&directory)
        .status()
        .unwrap();
    Command::new("chmod")
        .args(["600", "ring"])
        .current_dir(&directory)
        .status()
        .unwrap();
    write(
        "a.json",
        r#"{"keyring_file": "ring", "bind": "127.0.0.1:0", "rpc_addr": "127.0.0.1:0", "rpc_socket": "orders",
            "snapshot_path": "snapshot",
            "tags_file": "tags.json", "event_handlers": ["user:deploy=./deploy.sh", "if true; then :; fi"],
            "templates": ["web.tmpl:out:true"], "http_addr": "unix:http.sock"}"#,
    );
    let before = modification_times(directory.path());

    let found = validate(directory.path(), &["-config-file=a.json", "-join=127.0.0.1"]);
    assert_eq!(
        (found.code, found.stdout.as_str()),
        (Some(0), "The configuration is valid\n"),
        "{found:?}"
    );
    assert_eq!(modification_times(directory.path()), before);
}

#[test]
fn all_errors_of_all_files_are_reported_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    write("bad.json", r#"{"bind": 7, "nosuch": 1}"#);
    write("cut.json", r#"{"bind": "#);
    write("statsd.json", r#"{"statsd_addr": "127.0.0.1:-1"}"#);
    fs::create_dir(directory.path().join("d")).unwrap();
    write("d/1.json", r#"{"tags": [1]}"#);
    write(
        "d/2.json",
        r#"{"syslog_facility": "NEWSY", "enable_syslog": true}"#,
    );
    write("d/3.json", "no");
    write("broken.tmpl", "{% for %}");
    write("plain.sh", "");

    let found = validate(
        directory.path(),
        &[
            "-config-file=bad.json",
            "-config-file=cut.json",
            "-config-dir=d",
            "-config-file=missing.json",
            "-bind=203.0.113.9",
            "-advertise=0.0.0.0",
            "-encrypt=AAAA",
            "-keyring-file=none/ring",
            "-tags-file=none/tags",
            "-tag=a=b",
            "-snapshot=none/snapshot",
            "-event-handler=member-joined=x.sh",
            "-event-handler=./plain.sh",
            "-event-handler=user:a=nosuch-program b",
            "-template=broken.tmpl:none/out",
            "-template=missing.tmpl:out:/no/such --reload",
            "-rpc-addr=nowhere",
            "-http-addr=127.0.0.1:0",
            "-http-token-file=none/token",
            "-profile=wam",
            "-log-level=loud",
            "-protocol=9",
            "-handler-order=random",
            "-retry-join=exec=nosuch-program",
            "-join=:::",
            "-join=127.0.0.1:99999",
            "-config-file=statsd.json",
        ],
    );

    assert_eq!(found.code, Some(1), "{found:?}");
    let text = &found.stdout;
    for wanted in [
        "error: Error decoding 'bad.json': 2 errors:",
        "* line 1: unknown key 'nosuch'",
        "error: Error decoding 'cut.json': line 1: invalid JSON",
        "error: Error decoding 'd/1.json'",
        "error: Error decoding 'd/3.json'",
        "error: Error reading 'missing.json': open missing.json: no such file or directory",
        "error: bind: 203.0.113.9 is not an address of this host",
        "error: Invalid advertise address: address 0.0.0.0",
        "error: Invalid encryption key: ",
        "error: Encryption key not allowed while using a keyring",
        "error: keyring_file: the directory 'none' does not exist",
        "error: tags_file: the directory 'none' does not exist",
        "error: snapshot_path: the directory 'none' does not exist",
        "member-joined",
        "    A handler is SCRIPT, or FILTERS=SCRIPT",
        "error: event handler '*': ./plain.sh: it is not executable: chmod +x ./plain.sh",
        "error: event handler 'user:a': nosuch-program: not found in this user's PATH",
        "error: template none/out: broken.tmpl:1: syntax error",
        "error: template none/out: the directory 'none' does not exist",
        "error: template out: open missing.tmpl: no such file or directory",
        "error: command of the template out: /no/such: no such file or directory",
        "error: rpc_addr: ",
        "none/token",
        "error: Unknown profile: wam",
        "Invalid log level: LOUD",
        "error: Protocol version '9' too high",
        "random",
        "error: seed: nosuch-program: not found in this user's PATH",
        "warning: seed ':::': ",
        "warning: seed '127.0.0.1:99999': address 99999: invalid port",
        "warning: statsd_addr: address -1: invalid port",
    ] {
        assert!(text.contains(wanted), "{wanted:?} is not in:\n{text}");
    }
    assert!(!text.contains("AAAA"), "a key is shown: {text}");
}

#[test]
fn validate_warns_if_the_gossip_port_is_in_use_for_tcp_only() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let found = validate(
        directory.path(),
        &[&format!("-bind={addr}"), "-rpc-addr=127.0.0.1:0"],
    );
    let wanted = format!("warning: bind: {addr} is already in use");
    assert!(
        lines(&found).iter().any(|line| line.starts_with(&wanted)),
        "{found:?}"
    );
}

#[test]
fn invalid_mdns_settings_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let long = format!("-discover={}", "c".repeat(58));
    for (flags, wanted) in [
        (&[long.as_str()][..], "is too long, the limit is 57 bytes"),
        (
            &["-discover=c", "-mdns-disable-ipv4", "-mdns-disable-ipv6"],
            "both are disabled",
        ),
    ] {
        let ports = ["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"];
        let found = validate(directory.path(), &[&ports, flags].concat());
        assert_eq!(found.code, Some(1), "{found:?}");
        assert!(found.stdout.contains(wanted), "{found:?}");
    }
}

#[test]
fn questionable_settings_cause_warnings() {
    let agent = AgentBuilder::new(Kind::Fyrd, "runs").start();
    let directory = tempfile::tempdir().unwrap();
    let bind = format!("-bind={}", agent.address());
    let rpc = format!("-rpc-addr=0.0.0.0:{}", agent.rpc_port());

    let found = validate(
        directory.path(),
        &[
            &bind,
            &rpc,
            "-rejoin",
            "-retry-join=no.such.host.invalid",
            "-via=127.0.0.1:99999",
        ],
    );

    assert_eq!(found.code, Some(0), "{found:?}");
    let found = lines(&found);
    for wanted in [
        format!("warning: bind: {} is already in use", agent.address()),
        "warning: gossip is not encrypted".to_owned(),
        "warning: Anyone who can reach 0.0.0.0:".to_owned(),
        "warning: 'RejoinAfterLeave' enabled without snapshot file".to_owned(),
        "warning: seed 'no.such.host.invalid': ".to_owned(),
        "warning: via '127.0.0.1:99999': address 99999: invalid port".to_owned(),
    ] {
        assert!(
            found.iter().any(|line| line.starts_with(&wanted)),
            "{wanted:?} is not in {found:#?}"
        );
    }
}

/// Users forget such files, and directory listings hide them.
#[test]
fn errors_name_the_hidden_files_that_were_read() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(".old.json"), r#"{"encrypt_key": "no"}"#).unwrap();
    let flags = ["-config-dir=.", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"];
    let wanted = "illegal base64 data at input byte 0\nReading hidden file '.old.json'\n";

    let found = validate(directory.path(), &flags);
    assert!(found.stdout.contains(wanted), "{found:?}");

    let launcher = [
        "env".to_owned(),
        format!("--chdir={}", directory.path().display()),
    ];
    let started = Kind::Fyrd.run_with(&[&["agent"], &flags[..]].concat(), &launcher, &[]);
    assert_eq!(started.code, Some(1), "{started:?}");
    assert!(
        started.stderr.contains("Reading hidden file '.old.json'"),
        "{started:?}"
    );
}

#[test]
fn stray_arguments_and_invalid_flags_are_errors() {
    let directory = tempfile::tempdir().unwrap();
    for (args, wanted) in [
        (["-bind=127.0.0.1:0", "tag"], "error: 'tag' is not a flag"),
        (
            ["-bind=127.0.0.1:0", "-retry-interval=5"],
            "error: time: missing unit",
        ),
        (["-bind=127.0.0.1:0", "-encrypt="], "error: -encrypt is empty"),
    ] {
        let found = validate(directory.path(), &args);
        assert!(found.stdout.starts_with(wanted), "{found:?}");
        assert_eq!(found.code, Some(1));
    }
}

#[test]
fn oversized_tags_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let tag = format!("-tag=role={}", "x".repeat(600));
    let found = validate(
        directory.path(),
        &["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", &tag],
    );
    assert_eq!(found.code, Some(1), "{found:?}");
    assert!(
        found
            .stdout
            .contains("Encoded length of tags exceeds limit of 512 bytes"),
        "{found:?}"
    );
}

/// The schema and the decoder have the same rules, except for input that only the decoder accepts, as Serf
/// does: null, keys in other cases, and numbers with a fraction.
#[test]
#[ignore = "tools"]
fn the_schema_and_the_agent_reject_the_same_configs() {
    const VALIDATOR_SCRIPT: &str = "import json, jsonschema, sys
directory = sys.argv[1]
schema = json.load(open(directory + '/schema'))
jsonschema.Draft202012Validator.check_schema(schema)
valid = jsonschema.Draft202012Validator(schema).is_valid
print(json.dumps([valid(config) for config in json.load(open(directory + '/configs'))]))";
    let shipped = include_str!("../../../dist/agent.json");
    let table = [
        (json!({}), true),
        (serde_json::from_str(shipped).unwrap(), true),
        (
            json!({"$schema": "fyrd.schema.json", "node_name": "a", "tags": {"role": "web"}}),
            true,
        ),
        (
            json!({"mdns": {"interface": "eth0", "disable_ipv4": true}, "discover": "c"}),
            true,
        ),
        (
            json!({"retry_interval": "1h30m", "retry_max_attempts": 3, "leave_on_terminate": true}),
            true,
        ),
        (
            json!({"templates": ["a:b", {"src": "a", "dst": "b", "min": 2, "mode": "0644"}]}),
            true,
        ),
        (json!({"reconnect_timeout": ""}), true),
        (json!({"node": "a"}), false),
        (json!({"node_name": 1}), false),
        (json!({"tags": {"role": 1}}), false),
        (json!({"mdns": {"nosuch": "eth0"}}), false),
        (json!({"retry_interval": 30}), false),
        (json!({"retry_interval": "30"}), false),
        (json!({"retry_interval": "-3s"}), false),
        (json!({"leave_on_terminate": "yes"}), false),
        (json!({"start_join": "a"}), false),
    ];

    let directory = tempfile::tempdir().unwrap();
    let schema = Kind::Fyrd.run(&["validate", "-schema"]).success();
    let configs: Vec<_> = table.iter().map(|(config, _)| config).collect();
    fs::write(directory.path().join("schema"), schema).unwrap();
    fs::write(
        directory.path().join("configs"),
        serde_json::to_vec(&configs).unwrap(),
    )
    .unwrap();

    let verdicts = tool("python3")
        .args(["-c", VALIDATOR_SCRIPT, directory.path().to_str().unwrap()])
        .stderr(Stdio::inherit())
        .output()
        .expect("python3 runs");
    let verdicts: Vec<bool> = serde_json::from_slice(&verdicts.stdout).expect("a judgement of each");

    for ((config, is_valid), verdicts) in table.iter().zip(verdicts) {
        assert_eq!(verdicts, *is_valid, "{config}");
        let decoded = fyrd_agent::daemon::config::decode::decode(config.to_string().as_bytes());
        assert_eq!(decoded.is_ok(), *is_valid, "{config}: {decoded:?}");
    }
}

#[test]
fn validate_says_on_stderr_that_it_has_read_no_file() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("a.json"), "{}").unwrap();
    let plain = validate(directory.path(), &["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"]);
    assert!(
        plain.stderr.starts_with("No configuration file was read"),
        "{plain:?}"
    );
    assert!(plain.stderr.contains("fyrd validate -config-dir=/etc/fyrd"));

    let with_file = validate(
        directory.path(),
        &[
            "-bind=127.0.0.1:0",
            "-rpc-addr=127.0.0.1:0",
            "-config-file=a.json",
        ],
    );
    assert_eq!(with_file.stderr, "");
    assert_eq!(plain.success(), with_file.success());
}

#[test]
fn handlers_that_would_miss_a_new_address_are_warned_about() {
    let directory = tempfile::tempdir().unwrap();
    for (events, warns) in [
        (["member-join,member-leave", "user"], true),
        (["member-join", "member-update"], false),
        (["member-join", "*"], false),
        (["member-failed", "user"], false),
    ] {
        let [first, second] = events.map(|events| format!("-event-handler={events}=true"));
        let flags = ["-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", &first, &second];
        let found = validate(directory.path(), &flags).success();
        assert_eq!(
            found.contains("none takes member-update"),
            warns,
            "{events:?}: {found}"
        );
    }
}
