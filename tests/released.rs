//! The configurations and clients of the last release, and the stored files of all releases, work with this version.
//!
//! `tests/released/` has a directory for each release that stores something new, named by its commit. It may have:
//!
//! * snapshots, each with the output of that release's `snapshot inspect -format=json`, and with `resumed.json` if it has
//!   a stored keyring and queued runs;
//! * `host/`, with a keyring file, its host key and its known hosts;
//! * `default/`, with the state directories of two hosts that have default snapshots.
//!
//! These files never change. Only the last release also has `agent.json` and the files that it names, with `rpc.jsonl` and
//! `http.txt` for the agent that runs with it; and `flags.txt`, `configs/` and `profiles/`, which are only checked.
#![cfg(target_os = "linux")]

#[path = "support/mod.rs"]
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use fyrd_keys::{HostKey, KnownHosts};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use support::port::Port;
use support::{Agent, AgentBuilder, Kind, TIMEOUT, http};

/// The node name of the agent configured by `agent.json`.
const NAME: &str = "released";

#[test]
fn everything_that_worked_with_a_release_still_works() {
    support::run_in_parallel(&releases(), |release| {
        check_flags(release);
        check_configs(release);
        check_snapshots(release);
        if release.join("host").exists() {
            check_host_keys(&release.join("host"));
        }
        if release.join("agent.json").exists() {
            let mut agent = start_agent(release);
            check_http(&agent, release);
            check_rpc(&agent, release);
            assert_eq!(agent.wait_for_exit(), Some(0), "rpc.jsonl ends with a leave");
        }
    });
}

/// An agent whose members are gone waits for a minute before it resumes its queued runs.
#[test]
#[ignore = "slow"]
fn the_stored_keyring_and_queued_runs_of_each_release_are_resumed() {
    let mut releases = releases();
    releases.retain(|release| release.join("resumed.json").exists());
    assert!(!releases.is_empty());
    support::run_in_parallel(&releases, |release| check_keyring_and_queued_runs(release));
}

fn releases() -> Vec<PathBuf> {
    let releases = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released"));
    assert!(releases.len() >= 2, "{releases:?}");
    releases
}

/// Both hosts had rotated their key. `web-2` had handled `v1` to `v5`. `web-1` had handled `v1` and `v2`, and had queued
/// runs for `v3` to `v5`. It was then restarted alone, and accepted `v6` and `v7`, which wait for its join.
#[test]
fn a_default_snapshot_keeps_its_rotated_key_queued_runs_and_waiting_events() {
    const FIRST_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const ROTATED_KEY_FINGERPRINT: &str = "05c795b6";
    const HANDLER: &str = "user:deploy=cat >>runs; while [ -e hold ]; do sleep 0.1; done";

    let states = tempfile::tempdir().expect("a directory");
    let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/719277bf");
    copy(&release.join("default"), states.path());
    // The name of a default snapshot depends on the port.
    let ports = [27201, 27202].map(|number| {
        support::eventually("the port is free", TIMEOUT, || {
            Port::try_reserve(number).ok_or(format!("{number} is in use"))
        })
    });
    let host = |name: &str, port: &Port| {
        let state = format!("STATE_DIRECTORY={}", states.path().join(name).display());
        AgentBuilder::new(Kind::Fyrd, name)
            .launcher(&["env".to_owned(), state])
            .port(port)
            .key(Some(FIRST_KEY))
            .arg(format!("-event-handler={HANDLER}"))
    };

    let mut sender = host("web-1", &ports[0])
        .arg("-retry-join=127.0.0.1:27202")
        .start();
    assert_eq!(
        sender.info()["encryption"]["primary_key"],
        ROTATED_KEY_FINGERPRINT
    );
    let peer = host("web-2", &ports[1]).start();
    wait_for_runs(&sender, &["v3", "v4", "v5", "v6", "v7"]);
    wait_for_runs(&peer, &["v6", "v7"]);

    // A repeated run or event would come before the new one.
    sender.signal("TERM");
    sender.wait_for_exit();
    sender.restart();
    sender
        .cli(&["event", "-coalesce=false", "deploy", "v8"])
        .success();
    wait_for_runs(&sender, &["v3", "v4", "v5", "v6", "v7", "v8"]);
    wait_for_runs(&peer, &["v6", "v7", "v8"]);
}

// cargo-semver-checks does not follow the re-exports of `fyrd` into the internal crate `fyrd-runtime`.
const _: () = {
    const fn is_error<T: std::error::Error + Send + Sync + Unpin>() {}
    const fn is_value<T: Copy + Eq + std::fmt::Debug + Send + Sync + Unpin>() {}
    const fn has_default<T: Default>() {}
    is_error::<fyrd::BindError>();
    is_error::<fyrd::SnapshotError>();
    is_error::<fyrd::NoOwner>();
    is_value::<fyrd::NoOwner>();
    is_value::<fyrd::Quorum>();
    has_default::<fyrd::Quorum>();
};

/// Waits for the run with the last of these payloads, and checks that the agent has had exactly these runs.
#[track_caller]
fn wait_for_runs(agent: &Agent, payloads: &[&str]) {
    let last = payloads.last().expect("a payload");
    support::until(&format!("{} runs {last}", agent.name()), || {
        agent.lines("runs").iter().any(|run| run == last)
    });
    assert_eq!(agent.lines("runs"), payloads, "{}", agent.name());
}

/// The entries of a directory by name; empty if it does not exist.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// The lines of a file; none if there is no file.
fn lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn copy(from: &Path, to: &Path) {
    if from.is_file() {
        fs::copy(from, to).expect("a copy");
        return;
    }
    fs::create_dir_all(to).expect("a directory");
    for path in entries(from) {
        copy(&path, &to.join(path.file_name().expect("a name")));
    }
}

/// Parsing stops at the first error, so the flags are valid if the error names a bogus flag appended to them.
fn check_flags(release: &Path) {
    for line in lines(&release.join("flags.txt")) {
        let words: Vec<&str> = line.split(' ').chain(["-no-such-flag"]).collect();
        let refused = Kind::Fyrd.run(&words);
        assert_eq!(
            refused.stderr.lines().next(),
            Some("flag provided but not defined: -no-such-flag"),
            "{line}: {refused:?}"
        );
    }
}

/// Checks configurations and profiles, in the directory that contains the files they name.
fn check_configs(release: &Path) {
    let directory = tempfile::tempdir().expect("a directory");
    copy(release, directory.path());
    let shell = format!("cd '{}' && exec \"$@\"", directory.path().display());
    let launcher = ["sh", "-c", &shell, "sh"].map(str::to_owned);

    let configs = entries(&directory.path().join("configs"))
        .into_iter()
        .map(|path| ("config-file", path));
    let profiles = entries(&directory.path().join("profiles"))
        .into_iter()
        .map(|path| ("profile", path));
    for (flag, path) in configs.chain(profiles) {
        let flag = format!("-{flag}={}", path.display());
        let args = ["validate", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0", &flag];
        let validated = Kind::Fyrd.run_with(&args, &launcher, &[]);
        assert_eq!(validated.code, Some(0), "{flag}: {validated:?}");
    }
}

/// Checks that `snapshot inspect` still reports all that the release did, and that an agent resumes from the snapshot.
fn check_snapshots(release: &Path) {
    for name in ["snapshot", "serf.snapshot"] {
        let seen = release.join(format!("{name}.json"));
        if !seen.exists() {
            continue;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join(name);
        copy(&release.join(name), &path);
        let path = path.to_str().expect("a path");

        let inspected = Kind::Fyrd
            .run(&["snapshot", "inspect", "-format=json", path])
            .success();
        let (current, released): (Value, Value) = (
            serde_json::from_str(&inspected).expect("JSON"),
            serde_json::from_str(&read_text(&seen)).expect("JSON"),
        );
        assert!(
            json_contains(&current, &released),
            "{name}: {current:#} lacks some of {released:#}"
        );

        let node = released["node"].as_str().unwrap_or("web-1");
        // Without its key, an encrypted snapshot opens only for an agent that accepts plaintext on purpose.
        let agent = AgentBuilder::new(Kind::Fyrd, node)
            .with_file("plain.json", r#"{"encrypt_verify_incoming": false}"#)
            .arg("-config-file=plain.json")
            .args([format!("-snapshot={path}"), "-profile=local".to_owned()])
            .start();
        let members = released["members"].as_array().expect("members");
        for member in members.iter().filter(|member| member["status"] == "alive") {
            // The agent contacts the other members first, and never itself.
            let name = member["name"].as_str().expect("a name");
            if name != node {
                agent.wait_for_log(&format!("re-join to previously known node: {name}: "));
            }
        }
        assert!(!agent.log().contains("[ERR]"), "{}", agent.log());
    }
}

/// The content of `resumed.json`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResumedState {
    node: String,
    /// The keys that open the stored keyring: the first configured one, and those with a slot.
    keys: Vec<String>,
    /// The fingerprint of the keyring's primary key.
    primary_key: String,
    /// A handler that appends its payload to the file `runs`.
    handler: String,
    /// The payloads of its queued runs.
    runs: Vec<String>,
}

/// Checks that with each key that unlocks the stored keyring, an agent gets the primary key and runs the queued
/// handlers.
fn check_keyring_and_queued_runs(release: &Path) {
    let resumed: ResumedState =
        serde_json::from_str(&read_text(&release.join("resumed.json"))).expect("JSON");
    support::run_in_parallel(&resumed.keys, |key| {
        let directory = tempfile::tempdir().expect("a directory");
        copy(&release.join("snapshot"), directory.path());
        let agent = AgentBuilder::new(Kind::Fyrd, &resumed.node)
            .key(Some(key))
            .arg(format!("-snapshot={}", directory.path().display()))
            .arg(format!("-event-handler={}", resumed.handler))
            .start();

        assert_eq!(
            agent.info()["encryption"]["primary_key"],
            resumed.primary_key,
            "{key}"
        );
        support::until("the queued runs have started", || {
            agent.lines("runs").len() >= resumed.runs.len()
        });
        assert_eq!(agent.lines("runs"), resumed.runs, "{key}");
    });
}

/// Checks that the host key and the known hosts load with the public keys that the list has as text.
fn check_host_keys(host: &Path) {
    let directory = tempfile::tempdir().expect("a directory");
    copy(host, directory.path());
    let keyring = directory.path().join("keyring");
    fyrd_keys::file::load(&keyring).expect("a keyring");
    let text = read_text(&KnownHosts::path(&keyring));

    let own = HostKey::open(&keyring).expect("a host key");
    assert!(text.contains(&format!("\nself {} ", own.id())), "{text}");

    let known = KnownHosts::load(&KnownHosts::path(&keyring)).expect("known hosts");
    let host_lines = text.lines().filter(|line| line.starts_with("20"));
    assert_eq!(known.iter().count(), host_lines.count());
}

/// Whether `current` contains everything in `released`.
fn json_contains(current: &Value, released: &Value) -> bool {
    match (current, released) {
        (Value::Object(current), Value::Object(released)) => released.iter().all(|(key, released)| {
            current
                .get(key)
                .is_some_and(|current| json_contains(current, released))
        }),
        (Value::Array(current), Value::Array(released)) => {
            current.len() == released.len()
                && current
                    .iter()
                    .zip(released)
                    .all(|(current, released)| json_contains(current, released))
        }
        _ => current == released,
    }
}

/// Starts an agent with `agent.json` and the files that it refers to.
fn start_agent(release: &Path) -> Agent {
    let named = entries(release)
        .into_iter()
        .chain(entries(&release.join("profiles")));
    let named = named.filter(|path| path.is_file() && fs::read_to_string(path).is_ok());
    let builder = AgentBuilder::new(Kind::Fyrd, NAME).arg("-config-file=agent.json");
    let file_name = |path: &Path| {
        path.file_name()
            .and_then(|name| name.to_str())
            .expect("a name")
            .to_owned()
    };
    let builder = named.fold(builder, |builder, path| {
        builder.with_file(&file_name(&path), &read_text(&path))
    });
    let builder = entries(&release.join("handlers"))
        .iter()
        .fold(builder, |builder, path| {
            builder.with_file(&format!("handlers/{}", file_name(path)), &read_text(path))
        });
    let agent = builder.start();
    support::until("the template is kept", || agent.read("names").starts_with(NAME));
    agent
}

/// Checks `http.txt`, whose lines each have a path, a tab, and a string that the response must contain.
fn check_http(agent: &Agent, release: &Path) {
    let token = format!(
        "Authorization: Bearer {}",
        read_text(&release.join("token")).trim()
    );
    for line in lines(&release.join("http.txt")) {
        let (path, wanted) = line.split_once('\t').expect("a tab");
        let mut stream = http::connect(agent);
        http::send(&mut stream, "GET", path, &["Host: localhost", &token]);
        // Event streams never end, so read only up to the match.
        let mut answer = Vec::new();
        let mut buffer = [0; 4096];
        while !String::from_utf8_lossy(&answer).contains(wanted) {
            let length = stream.read(&mut buffer).expect("an answer");
            assert!(length > 0, "{line}: {}", String::from_utf8_lossy(&answer));
            answer.extend(&buffer[..length]);
        }
        assert!(answer.starts_with(b"HTTP/1.1 200 "), "{line}");
    }
}

/// A line of `rpc.jsonl`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exchange {
    command: String,
    body: Option<Value>,
    /// True if the answer is an error.
    #[serde(default)]
    error: bool,
    /// The keys of the answer's body, if it has one.
    answer: Option<Vec<String>>,
    /// The keys of the records that are streamed after the response.
    #[serde(default)]
    records: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Header {
    error: String,
    seq: u64,
}

/// The keys of a body. Values are ignored, because they may be bytes, which JSON cannot represent.
type Body = BTreeMap<String, IgnoredAny>;

/// Sends the requests of `rpc.jsonl` over one connection, using line numbers as sequence numbers.
fn check_rpc(agent: &Agent, release: &Path) {
    let exchanges: Vec<Exchange> = lines(&release.join("rpc.jsonl"))
        .iter()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}")))
        .collect();
    let mut stream = TcpStream::connect(("127.0.0.1", agent.rpc_port())).expect("the RPC port");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut answers = rmp_serde::Deserializer::new(BufReader::new(stream.try_clone().expect("a reader")));
    let mut recorded: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    let mut record = |seq: u64, body: Body| recorded.entry(seq).or_default().extend(body.into_keys());

    for (seq, exchange) in (1..).zip(&exchanges) {
        let header = serde_json::json!({"Command": exchange.command, "Seq": seq});
        let mut request = rmp_serde::to_vec(&header).expect("a header");
        if let Some(body) = &exchange.body {
            request.extend(rmp_serde::to_vec(body).expect("a body"));
        }
        stream.write_all(&request).expect("the agent reads");

        let answer = loop {
            let header = Header::deserialize(&mut answers).expect("a header");
            if header.seq == seq {
                break header;
            }
            record(header.seq, Body::deserialize(&mut answers).expect("a record"));
        };

        assert_eq!(
            !answer.error.is_empty(),
            exchange.error,
            "{exchange:?}: {}",
            answer.error
        );
        if let Some(wanted) = &exchange.answer {
            let body = Body::deserialize(&mut answers).expect("a body");
            assert!(
                wanted.iter().all(|key| body.contains_key(key)),
                "{exchange:?}: {:?}",
                body.keys()
            );
        }
    }

    for (seq, exchange) in (1..).zip(&exchanges) {
        let keys = recorded.remove(&seq).unwrap_or_default();
        assert!(
            exchange.records.iter().all(|key| keys.contains(key)),
            "{exchange:?}: {keys:?}"
        );
    }
}
