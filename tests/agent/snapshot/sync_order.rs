//! An agent syncs each change of its state before it makes the next one: a file after a write, and its directory after
//! a rename, a removal or a `mkdir`. Unlike a power cut, a trace of the system calls shows this for any file system.
//!
//! The two copies of a stored keyring share the sync of their directory.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, until};

/// Runs the agent under strace, which writes one file for each thread. `state/mounted` is a mount point, so it is
/// written in place.
const STRACE_WRAPPER: &str = r#"[ "$1" = agent ] || exec "$0" "$@"
exec unshare --mount --map-root-user sh -ec 'mount --bind state/mounted state/mounted; exec "$@"' sh \
    strace -D -ff -z -y -s0 -o trace -e 'trace=/^(p?write|f(data)?sync|rename|unlink|mkdir)' "$0" "$@""#;

#[test]
#[ignore = "namespaces"]
fn each_change_is_synced_before_the_next_one() {
    check_sync_order(
        &["-encrypt-file=key", "-snapshot=state/snapshot"],
        &[
            "mkdir snapshot",
            "write essence-1",
            "rename .keyring-2",
            "rename drain",
            "unlink drain",
            "unlink .keyring-slots-1",
        ],
    );
    check_sync_order(
        &[
            "-keyring-file=state/ring",
            "-tags-file=state/mounted",
            "-snapshot=state/of-serf",
        ],
        &[
            "rename ring",
            "rename ring.host-key",
            "write mounted",
            "rename of-serf",
        ],
    );
}

/// Traces an agent with these flags. `expected` are changes that the trace must have.
fn check_sync_order(flags: &[&str], expected: &[&str]) {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("state/ring", &format!("[\"{KEY_32}\"]"))
        .with_file("key", KEY_32)
        .with_file("state/mounted", "{}")
        .with_file("state/of-serf", "clock: 5\n")
        .launcher(&["sh", "-c", STRACE_WRAPPER].map(str::to_owned))
        .arg("-profile=local")
        .args(flags.iter().copied())
        .start();

    agent.cli(&["keys", "rotate", KEY_16]).success();
    agent.cli(&["drain", "-wait=0s"]).success();
    stop(&mut agent);

    // A start with the current key removes the key slots.
    agent.write("key", KEY_16);
    agent.restart();
    agent.cli(&["drain", "-off"]).success();
    stop(&mut agent);

    let home = agent.file(".").canonicalize().expect("the agent's directory");
    let mut changes = BTreeSet::new();
    for entry in fs::read_dir(&home).expect("the agent's directory") {
        let path = entry.expect("an entry").path();
        if path.file_stem().is_some_and(|stem| stem == "trace") {
            changes.extend(check_thread(&parse_syscalls(
                &fs::read_to_string(path).expect("a trace"),
                &home,
            )));
        }
    }

    for change in expected {
        assert!(changes.contains(*change), "{change} is not in {changes:?}");
    }
}

fn stop(agent: &mut Agent) {
    let main_thread = format!("trace.{}", agent.pid());
    agent.cli(&["leave"]).success();
    assert_eq!(agent.wait_for_exit(), Some(0));
    until("the trace is complete", || {
        agent.read(&main_thread).contains("+++ exited")
    });
}

/// The system calls that touch the agent's state, each with its last path argument.
fn parse_syscalls<'t>(trace: &'t str, home: &Path) -> Vec<(&'t str, PathBuf)> {
    let call = Regex::new(r#"(write|sync|rename|unlink|mkdir)\w*\(.*[<"]([^<>",]+)[>"]"#).expect("a pattern");
    // sled orders its own writes. The owner of the lock, the reserve, a probe and a temporary file mean nothing after a power cut.
    // The list of retired keys is synced with the removal of a key.
    let exempt = r#"/gen-\d+/|/owner\b|/\.reserve\b|^unlink.*-a0|\.retired-keys"|^write.*-a0.*, 1\) += 1$"#;
    let exempt = Regex::new(exempt).expect("a pattern");
    let lines = trace.lines().filter(|line| !exempt.is_match(line));
    let calls = lines.filter_map(|line| Some(call.captures(line)?.extract().1));
    let calls = calls.map(|[name, path]| (name, home.join(path)));
    calls
        .filter(|(_, path)| path.starts_with(home.join("state")))
        .collect()
}

/// Asserts that a thread syncs each change before the next. Returns the changes, such as `rename ring`.
fn check_thread(calls: &[(&str, PathBuf)]) -> Vec<String> {
    let mut changes = Vec::new();
    let mut unsynced: Option<&Path> = None;
    let mut first_copy_in: Option<&Path> = None;
    for (name, path) in calls {
        let changed = match *name {
            "sync" => {
                unsynced.take_if(|unsynced| unsynced == path);
                first_copy_in.take_if(|directory| directory == path);
                continue;
            }
            "write" => path,
            _ => path.parent().expect("a directory"),
        };

        let continues = *name == "write" && unsynced == Some(changed);
        assert!(
            unsynced.is_none() || continues,
            "{unsynced:?} is not synced before {name} {path:?}: {calls:#?}"
        );

        let change = format!("{name} {}", path.file_name().expect("a name").display());
        let is_second_copy = change.contains(".keyring-2") || change.contains(".keyring-slots-2");
        assert!(
            first_copy_in.is_none() || is_second_copy,
            "a first copy is not synced before {change}: {calls:#?}"
        );
        if ["rename .keyring-1", "rename .keyring-slots-1"].contains(&change.as_str()) {
            first_copy_in = Some(changed);
        } else {
            unsynced = Some(changed);
        }
        changes.push(change);
    }
    assert_eq!(unsynced.or(first_copy_in), None, "never synced: {calls:#?}");
    changes
}
