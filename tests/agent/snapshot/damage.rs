//! A real agent whose snapshot is on a full or read-only disk, damaged, in use, or at an impossible path
//! (docs/internals/storage.md#the-snapshot, promise 4).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::support::disk::Disk;
use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, run_in_parallel, until, wait_all_alive,
    wait_for_statuses,
};
use fyrd_runtime::snapshot;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

fn with_snapshot(name: &str, path: &Path) -> AgentBuilder {
    builder(name).arg(format!("-snapshot={}", path.display()))
}

fn disk(bytes: u64) -> Disk {
    Disk::new(bytes).unwrap_or_else(|reason| panic!("this machine allows no mount namespace: {reason}"))
}

fn snapshot_info(agent: &Agent) -> BTreeMap<String, String> {
    agent.info()["snapshot"].clone()
}

#[track_caller]
fn wait_for_state(agent: &Agent, state: &str) -> BTreeMap<String, String> {
    eventually(&format!("the snapshot is {state}"), TIMEOUT, || {
        let info = snapshot_info(agent);
        if info["state"] == state {
            Ok(info)
        } else {
            Err(format!("{info:?}"))
        }
    })
}

fn send_event(agent: &Agent, name: &str, payload: &str) {
    agent.cli(&["event", "-coalesce=false", name, payload]).success();
}

fn event_time(agent: &Agent) -> u64 {
    agent.info()["serf"]["event_time"]
        .parse()
        .expect("a Lamport time")
}

/// Waits until the agent has sent and stored its own events, up to the one with this name. While it rejoins, it queues
/// them in memory, and its clock does not show them.
#[track_caller]
fn wait_until_stored(agent: &Agent, last: &str) {
    agent.wait_for_log(&format!("Received event: user-event: {last}"));
    until("the snapshot has all events", || {
        let info = agent.info();
        info["snapshot"]["event_time"] == info["serf"]["event_time"]
    });
}

/// Names of the events and members in the snapshot of an agent that does not run.
fn stored(path: &Path) -> (BTreeSet<String>, BTreeSet<String>) {
    let persisted = snapshot::read(path)
        .unwrap_or_else(|error| panic!("{error}"))
        .memory;
    let events = persisted
        .events
        .iter()
        .map(|event| event.name.to_string())
        .collect();
    let members = persisted
        .members
        .iter()
        .map(|member| member.facts.name.to_string())
        .collect();
    (events, members)
}

#[test]
#[ignore = "namespaces"]
fn a_full_disk_interrupts_only_the_snapshot() {
    let disk = disk(16 << 20);
    let path = disk.path().join("snapshot");
    let mut subject = with_snapshot("subject", &path).launcher(&disk.launcher()).start();
    let peer = builder("peer").join(&subject).start();
    wait_all_alive(&[&subject, &peer]);
    send_event(&peer, "before", "");
    let info = wait_for_state(&subject, "recording");
    assert!(!info.contains_key("reason"), "{info:?}");

    let started_at = Instant::now();
    let payload = "x".repeat(400);
    let mut fired = 0;
    let info = eventually("the disk is full", TIMEOUT, || {
        for _ in 0..5 {
            // The snapshot goes on recording in the space that it frees, until another program has taken that too.
            disk.shell("cat /dev/zero >>filler");
            send_event(&peer, &format!("full{fired}"), &payload);
            fired += 1;
        }
        let info = snapshot_info(&subject);
        if info["state"] == "degraded" {
            Ok(info)
        } else {
            Err(format!("{info:?}"))
        }
    });
    assert!(
        info["reason"].to_lowercase().contains("no space left"),
        "{info:?}"
    );
    assert!(info.contains_key("degraded_since"), "{info:?}");

    // The cluster keeps working.
    let newcomer = builder("newcomer").join(&subject).start();
    wait_all_alive(&[&subject, &peer, &newcomer]);
    send_event(&subject, "meanwhile", "");
    let times = || (event_time(&subject), event_time(&peer), event_time(&newcomer));
    eventually("all have heard it", TIMEOUT, || match times() {
        (a, b, c) if a == b && b == c && a > fired => Ok(()),
        times => Err(format!("{times:?}")),
    });

    let log = subject.log();
    let lines = log
        .lines()
        .filter(|line| line.contains("cannot be written"))
        .count();
    // The error is logged at most once a minute.
    let most = 1 + started_at.elapsed().as_secs() as usize / 60;
    assert!((1..=most).contains(&lines), "{log}");

    disk.shell("rm filler").success();
    wait_for_state(&subject, "recording");
    send_event(&peer, "after", "");
    eventually("it has heard the last event", TIMEOUT, || {
        let (own, theirs) = (event_time(&subject), event_time(&peer));
        if own == theirs {
            Ok(())
        } else {
            Err(format!("{own} and {theirs}"))
        }
    });

    let before = event_time(&subject);
    subject.flush_snapshot();
    subject.kill();
    let (events, members) = stored(&disk.external_path().join("snapshot"));
    for name in ["before", "full0", "meanwhile", "after"] {
        assert!(events.contains(name), "{name} is missing in {events:?}");
    }
    assert_eq!(members, ["newcomer", "peer"].map(str::to_owned).into());

    subject.restart();
    assert!(event_time(&subject) >= before);
    wait_all_alive(&[&subject, &peer, &newcomer]);
}

#[test]
#[ignore = "root"]
fn an_agent_joins_although_its_disk_is_read_only_at_the_start() {
    let disk = disk(16 << 20);
    let path = disk.path().join("snapshot");
    let mut subject = with_snapshot("subject", &path).launcher(&disk.launcher()).start();
    let peer = builder("peer").join(&subject).start();
    wait_all_alive(&[&subject, &peer]);
    send_event(&peer, "before", "");
    eventually("it has heard it", TIMEOUT, || match event_time(&subject) {
        2 => Ok(()),
        time => Err(time.to_string()),
    });

    subject.flush_snapshot();
    subject.kill();
    disk.shell(&format!("mount -o remount,ro {}", disk.path().display()))
        .success();
    subject.restart();
    let info = wait_for_state(&subject, "degraded");
    assert!(info["reason"].contains("read-only file system"), "{info:?}");
    // The snapshot is read: the agent rejoins, and its clocks continue.
    wait_all_alive(&[&subject, &peer]);
    assert!(event_time(&subject) >= 2);

    disk.shell(&format!("mount -o remount,rw {}", disk.path().display()))
        .success();
    wait_for_state(&subject, "recording");
    send_event(&subject, "after", "");
    wait_until_stored(&subject, "after");
    subject.kill();
    let (events, _) = stored(&disk.external_path().join("snapshot"));
    assert!(
        events.contains("before") && events.contains("after"),
        "{events:?}"
    );
}

/// A pipe without a writer blocks its reader, as a disk that hangs would.
#[cfg(unix)]
#[test]
fn a_host_whose_disk_hangs_can_still_be_drained() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("snapshot");
    let subject = with_snapshot("subject", &path).start();
    let pipe = std::process::Command::new("mkfifo")
        .arg(path.join("drain"))
        .status();
    assert!(pipe.expect("mkfifo").success());
    subject.cli(&["drain", "-wait=0s", "-reason=disk"]).success();
    let members = subject.members().expect("its members");
    assert_eq!(members[0].tags["drain"], "disk");
    subject.wait_for_log(
        "Failed to save the drain state in the snapshot, so a restart will undo the change: the disk is \
         not responding",
    );
}

/// All files below a directory.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[test]
fn a_damaged_store_loses_nothing_unless_its_log_is_damaged_as_well() {
    let cases = [
        ("flipped", false),
        ("truncated", false),
        ("overwritten", false),
        ("overwritten", true),
    ];
    run_in_parallel(&cases, |(damage, all)| {
        let mut rng = StdRng::seed_from_u64(4);
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("snapshot");
        let mut subject = with_snapshot("subject", &path).start();
        let peer = builder("peer").join(&subject).start();
        wait_all_alive(&[&subject, &peer]);
        for i in 0..50 {
            send_event(&subject, &format!("event{i}"), "some text to be kept");
        }
        wait_until_stored(&subject, "event49");
        subject.kill();

        let is_hit =
            |file: &&PathBuf| file.ends_with("db") || (*all && file.to_string_lossy().contains("essence"));
        for file in files(&path).iter().filter(is_hit) {
            let mut bytes = fs::read(file).expect("its bytes");
            let used = bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            match *damage {
                "flipped" => {
                    for _ in 0..used / 64 {
                        let index = rng.random_range(0..used);
                        bytes[index] ^= 1 << rng.random_range(0..8);
                    }
                }
                "truncated" => bytes.truncate(rng.random_range(1..used / 2)),
                _ => rng.fill(bytes.as_mut_slice()),
            }
            fs::write(file, bytes).expect("it can be written");
        }

        subject.restart();
        subject.wait_for_log("has been moved to");
        let log = subject.log();
        let set_aside = log
            .lines()
            .filter(|line| line.contains("has been moved to"))
            .count();
        let saved = log
            .lines()
            .filter(|line| line.contains("nothing is lost"))
            .count();
        assert_eq!((set_aside, saved), (1, usize::from(!all)), "{damage}: {log}");
        assert_eq!(snapshot_info(&subject)["state"], "recording", "{damage}");
        if *all {
            subject.cli(&["join", &peer.address()]).success();
        } else {
            assert!(event_time(&subject) > 50, "{damage}");
        }

        // The new snapshot works.
        wait_for_statuses(&[&subject, &peer], &[("peer", "alive"), ("subject", "alive")]);
        send_event(&subject, "later", "");
        wait_until_stored(&subject, "later");
        subject.kill();
        let (events, members) = stored(&path);
        assert!(
            events.contains("later") && members.contains("peer"),
            "{damage}: {events:?} {members:?}"
        );
        assert!(*all || events.contains("event0"), "{damage}: {events:?}");
    });
}

#[test]
fn a_second_agent_on_the_same_snapshot_names_the_lock_holder() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("snapshot");
    let first = with_snapshot("first", &path).start();

    let exit = with_snapshot("second", &path)
        .try_start()
        .expect_err("it must not start");
    assert_eq!(exit.code, Some(1));
    let expected = format!("snapshot {} is in use by process ", path.display());
    assert!(
        exit.output.contains(&expected) && exit.output.contains("(node 'first')"),
        "{}",
        exit.output
    );
    assert_eq!(
        snapshot_info(&first)["state"],
        "recording",
        "the first one has not been disturbed"
    );
}

#[test]
fn an_unusable_snapshot_path_is_reported_with_the_reason_and_not_overwritten() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    fs::write(at("file"), b"no snapshot of anybody\n").expect("a file");
    // Serf also starts with such a file.
    let agent = with_snapshot("subject", &at("file")).start();
    let info = snapshot_info(&agent);
    assert_eq!(info["state"], "degraded", "{info:?}");
    agent.wait_for_log("it is neither a Fyrd snapshot");

    fs::create_dir(at("foreign")).expect("a directory");
    fs::write(at("foreign/diary.txt"), b"dear diary").expect("a file");
    let cases = [
        (at("missing/snapshot"), "no such file or directory"),
        (at("file/snapshot"), "not a directory"),
        (at("foreign"), "diary.txt"),
    ];
    for (path, reason) in cases {
        let exit = with_snapshot("subject", &path)
            .try_start()
            .expect_err("it must not start");
        assert_eq!(exit.code, Some(1), "{path:?}");
        let output = exit.output;
        assert!(
            output.contains("Failed to setup snapshot: failed to open snapshot: "),
            "{output}"
        );
        assert!(
            output.contains(reason) && output.contains(&*path.to_string_lossy()),
            "{output}"
        );
    }

    assert_eq!(
        fs::read(at("file")).expect("the file"),
        b"no snapshot of anybody\n"
    );
    assert_eq!(
        fs::read_dir(at("foreign")).expect("the directory").count(),
        1,
        "nothing was written into it"
    );
}
