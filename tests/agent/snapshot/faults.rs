//! The snapshot keeps its guarantees (docs/internals/storage.md#the-snapshot), and the agent starts, despite kills
//! during startup, full disks, missing file locks, power cuts and unusual mounts.
//!
//! The randomised tests run a small sample by default. Each names an environment variable for a longer run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fyrd_core::node::StoreStatus;
use fyrd_core::node::memory::{Commit, EventRole, Marks, PersistedState, Record, SeenEvent};
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::{self, Recorder, SnapshotConfig, State};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::support::device::Device;
use crate::support::process::KillOnDrop;
use crate::support::tier::{tool, unshare};

const TIMEOUT: Duration = Duration::from_secs(60);
const NOW: Time = Time::from_nanos(1_700_000_000_000_000_000);

/// Set in a child process that plays the agent. Its value is the path of the snapshot.
const CHILD_SNAPSHOT_VARIABLE: &str = "FYRD_TEST_LIFE";

fn count_from_env(variable: &str, sample: usize) -> usize {
    std::env::var(variable).map_or(sample, |text| text.parse().expect("a number"))
}

fn settings(path: &Path) -> SnapshotConfig {
    SnapshotConfig::new(path, "a")
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(future)
}

/// All clocks at this time.
fn marks(ltime: u64) -> Marks {
    Marks {
        incarnation: 1,
        member: ltime,
        event: ltime,
        query: ltime,
        ..Marks::default()
    }
}

/// The event of this Lamport time.
fn event_record(ltime: u64) -> Record {
    Record::Event(SeenEvent {
        early_id: Default::default(),
        ltime: ltime - 1,
        place: 0,
        name: format!("event-{ltime}").into(),
        payload: vec![7; 500].into(),
        stamp: ltime,
        sender: Some("peer".into()),
        role: EventRole::Received,
    })
}

/// Waits until everything up to this time is stored. Returns false if the disk fails.
async fn store(recorder: &mut Recorder, ltime: u64) -> bool {
    recorder.note(event_record(ltime));
    recorder.commit(Commit {
        number: ltime,
        marks: marks(ltime),
        hurry: true,
        ..Commit::default()
    });
    let output = tokio::time::timeout(TIMEOUT, async {
        loop {
            match recorder.next_status().await {
                StoreStatus::Stored(number) if number >= ltime => return true,
                StoreStatus::Stored(_) => {}
                StoreStatus::Fails | StoreStatus::WantsEverything => return false,
            }
        }
    });
    output.await.expect("the disk answers or fails")
}

/// Asserts that the loaded state has all clocks and events up to this Lamport time.
#[track_caller]
fn assert_complete_up_to(persisted: &PersistedState, ltime: u64, what: &str) {
    // Nothing has happened at time 1.
    if ltime == 1 {
        return;
    }
    assert!(
        persisted.marks.cover(&marks(ltime)),
        "{what}: {:?} instead of {ltime}",
        persisted.marks
    );
    let known: BTreeSet<u64> = persisted.events.iter().map(|event| event.ltime + 1).collect();
    let missing: Vec<u64> = (2..=ltime).filter(|ltime| !known.contains(ltime)).collect();
    assert!(missing.is_empty(), "{what}: events {missing:?} are missing");
}

/// Writes a snapshot with everything up to this time.
fn write_snapshot(path: &Path, ltime: u64) {
    block_on(async {
        let (_, mut recorder) = snapshot::open(settings(path), NOW).unwrap();
        for ltime in 2..=ltime {
            assert!(store(&mut recorder, ltime).await);
        }
        recorder.finish(TIMEOUT).await;
    });
}

/// A command that reruns `test` as a child process, with its snapshot at `path`.
fn child_command(test: &str, path: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([
            "--exact",
            &format!("snapshot::faults::{test}"),
            "--include-ignored",
            "--nocapture",
            // With one thread, the harness would print the test's name on the first line of its output.
            "--test-threads=2",
        ])
        .env(CHILD_SNAPSHOT_VARIABLE, path)
        .stderr(Stdio::inherit());
    command
}

/// Prints `start N` for the state in the snapshot, then stores some events, with `stored N` after each, and
/// ends without closing the snapshot.
fn run_child(path: &Path, steps: u64) -> ! {
    block_on(async {
        let (loaded, mut recorder) = snapshot::open(settings(path), NOW).expect("the agent starts");
        let mut ltime = loaded.memory.marks.event.max(1);
        assert_complete_up_to(&loaded.memory, ltime, "at the start");
        println!("start {ltime}");
        for _ in 0..steps {
            ltime += 1;
            if !store(&mut recorder, ltime).await {
                println!("fails");
                break;
            }
            println!("stored {ltime}");
        }
        std::process::exit(0);
    })
}

/// Parses the output of [`run_child`]: the Lamport time at the start, and the last one stored.
fn parse_child_output(output: &std::process::Output, what: &str) -> (u64, Option<u64>) {
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{what}: {text}");
    let last = |word: &str| {
        let mut lines = text.lines().filter_map(|line| line.strip_prefix(word));
        lines
            .next_back()
            .map(|number| number.trim().parse().expect("a number"))
    };
    (last("start ").expect("a start"), last("stored "))
}

/// Set `FYRD_KILLED_STARTS=3000` for a full run.
#[test]
fn starts_that_are_killed_within_30_ms_lose_nothing() {
    const DEFAULT_COUNT: usize = 60;
    const THREADS: usize = 3;
    let killed = AtomicUsize::new(0);
    let starts = count_from_env("FYRD_KILLED_STARTS", DEFAULT_COUNT).div_ceil(THREADS);

    std::thread::scope(|scope| {
        for lane in 0..THREADS {
            let killed = &killed;
            scope.spawn(move || {
                let directory = tempfile::tempdir().unwrap();
                let path = directory.path().join("snapshot");
                write_snapshot(&path, 30);
                let mut rng = Xoshiro256PlusPlus::seed_from_u64(lane as u64);

                for start in 0..starts {
                    let what = format!("start {start} of lane {lane}");
                    let pause = Duration::from_micros(rng.random_range(0..30_000));
                    let mut agent = Command::new(env!("CARGO_BIN_EXE_fyrd"))
                        .args(["agent", "-node=a", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"])
                        .arg(format!("-snapshot={}", path.display()))
                        .stdin(Stdio::null())
                        .stdout(Stdio::null())
                        .spawn()
                        .unwrap();
                    std::thread::sleep(pause);
                    assert!(agent.try_wait().unwrap().is_none(), "{what}: it ended by itself");
                    agent.kill().unwrap();
                    agent.wait().unwrap();
                    killed.fetch_add(1, Ordering::Relaxed);

                    let contents = snapshot::read(&path).unwrap_or_else(|error| panic!("{what}: {error}"));
                    assert_complete_up_to(&contents.memory, 30, &what);
                }

                let (loaded, recorder) = snapshot::open(settings(&path), NOW).unwrap();
                assert_eq!(loaded.warnings, [] as [&str; 0], "lane {lane}");
                assert_complete_up_to(&loaded.memory, 30, "in the end");
                block_on(recorder.finish(TIMEOUT));
            });
        }
    });
    println!("{} starts were killed", killed.into_inner());
}

/// Builds an `LD_PRELOAD` library that simulates a full disk or missing file locks.
fn build_shim(directory: &Path) -> PathBuf {
    const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <unistd.h>

static int count;

/* Whether this call, one of those that take room, is to fail: from the FYRD_FAIL_AT'th on. */
static int full(void) {
    const char *at = getenv("FYRD_FAIL_AT");
    if (!at) return 0;
    if (__atomic_fetch_add(&count, 1, __ATOMIC_SEQ_CST) < atoi(at)) return 0;
    const char *mark = getenv("FYRD_FAIL_MARK");
    if (mark) {
        int (*real)(const char *, int, ...) = dlsym(RTLD_NEXT, "open");
        int fd = real(mark, O_CREAT | O_WRONLY, 0600);
        if (fd >= 0) close(fd);
    }
    errno = ENOSPC;
    return 1;
}

static int is_file(int fd) {
    struct stat found;
    return fstat(fd, &found) == 0 && S_ISREG(found.st_mode);
}

ssize_t write(int fd, const void *bytes, size_t len) {
    ssize_t (*real)(int, const void *, size_t) = dlsym(RTLD_NEXT, "write");
    return is_file(fd) && full() ? -1 : real(fd, bytes, len);
}
ssize_t pwrite64(int fd, const void *bytes, size_t len, off64_t at) {
    ssize_t (*real)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    return is_file(fd) && full() ? -1 : real(fd, bytes, len, at);
}
int mkdir(const char *path, mode_t mode) {
    int (*real)(const char *, mode_t) = dlsym(RTLD_NEXT, "mkdir");
    return full() ? -1 : real(path, mode);
}
int open64(const char *path, int flags, ...) {
    int (*real)(const char *, int, ...) = dlsym(RTLD_NEXT, "open64");
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int);
    va_end(rest);
    if ((flags & O_CREAT) && access(path, F_OK) != 0 && full()) return -1;
    return real(path, flags, mode);
}
int flock(int fd, int how) {
    int (*real)(int, int) = dlsym(RTLD_NEXT, "flock");
    if (getenv("FYRD_NO_LOCKS")) { errno = ENOLCK; return -1; }
    return real(fd, how);
}
"#;

    let source = directory.join("shim.c");
    let library = directory.join("shim.so");
    fs::write(&source, SOURCE).unwrap();
    let built = tool("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status();
    assert!(built.unwrap().success(), "the shim is built");
    library
}

/// Writes fail with ENOSPC from the first one on, then from the second, and so on.
#[test]
#[ignore = "tools"]
fn a_disk_that_fills_up_at_any_write_loses_nothing_over_three_starts() {
    const TEST: &str = "a_disk_that_fills_up_at_any_write_loses_nothing_over_three_starts";
    if let Some(path) = std::env::var_os(CHILD_SNAPSHOT_VARIABLE) {
        run_child(Path::new(&path), 4);
    }

    let directory = tempfile::tempdir().unwrap();
    let shim = build_shim(directory.path());
    for is_new in [true, false] {
        let mut tried = 0;
        for fail_at in 0.. {
            let what = format!("no room from write {fail_at} on, a new one: {is_new}");
            let path = directory.path().join(format!("{is_new}-{fail_at}"));
            let mut before = 1;
            if !is_new {
                before = 20;
                write_snapshot(&path, before);
            }

            let mark = directory.path().join("mark");
            let _ = fs::remove_file(&mark);
            let on_full_disk = |fail_at: usize| {
                let output = child_command(TEST, &path)
                    .env("LD_PRELOAD", &shim)
                    .env("FYRD_FAIL_AT", fail_at.to_string())
                    .env("FYRD_FAIL_MARK", &mark)
                    .output();
                output.unwrap()
            };

            let (start, stored) = parse_child_output(&on_full_disk(fail_at), &what);
            assert!(start >= before, "{what}: {start}");
            let was_full = mark.exists();
            let mut least = stored.unwrap_or(before).max(before);

            // The disk stays full for two more starts.
            for child in 2..4 {
                let (start, stored) = parse_child_output(&on_full_disk(0), &what);
                assert!(start >= least, "{what}, life {child}: {start} instead of {least}");
                least = stored.unwrap_or(start).max(start);
            }

            let (loaded, recorder) = snapshot::open(settings(&path), NOW).unwrap();
            assert_complete_up_to(&loaded.memory, least, &what);
            assert_eq!(recorder.watch().status().state, State::Recording, "{what}");
            block_on(recorder.finish(TIMEOUT));

            tried += 1;
            if !was_full {
                break;
            }
        }
        println!("{tried} writes, a new one: {is_new}");
        assert!(tried > 2, "the disk was never full");
    }
}

/// The killed start leaves an incomplete store.
#[test]
#[ignore = "tools"]
fn an_agent_starts_on_a_full_disk_after_a_killed_first_start() {
    const TEST: &str = "an_agent_starts_on_a_full_disk_after_a_killed_first_start";
    if let Some(path) = std::env::var_os(CHILD_SNAPSHOT_VARIABLE) {
        run_child(Path::new(&path), 1);
    }

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("begun");
    write_snapshot(&path, 1);
    for entry in fs::read_dir(&path).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::remove_file(entry.path()).unwrap();
        }
    }

    let mut child = child_command(TEST, &path);
    let output = child
        .env("LD_PRELOAD", build_shim(directory.path()))
        .env("FYRD_FAIL_AT", "0");
    assert_eq!(
        parse_child_output(&output.output().unwrap(), "on a full disk"),
        (1, None)
    );
}

#[test]
#[ignore = "tools"]
fn a_start_without_file_locks_reads_the_snapshot() {
    const TEST: &str = "a_start_without_file_locks_reads_the_snapshot";
    if let Some(path) = std::env::var_os(CHILD_SNAPSHOT_VARIABLE) {
        run_child(Path::new(&path), 1);
    }

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let shim = build_shim(directory.path());
    let without_locks = || {
        let output = child_command(TEST, &path)
            .env("LD_PRELOAD", &shim)
            .env("FYRD_NO_LOCKS", "1")
            .output();
        parse_child_output(&output.unwrap(), "no locks")
    };

    assert_eq!(without_locks().0, 1);
    fs::remove_dir_all(&path).unwrap();
    write_snapshot(&path, 20);
    assert_eq!(without_locks().0, 20);
}

/// A power cut loses everything that is only in the page cache. Half of the cuts come in the first second. Set
/// `FYRD_POWER_CUTS=100` for a full run.
#[test]
#[ignore = "root"]
fn power_cuts_lose_nothing_that_was_stored() {
    const TEST: &str = "power_cuts_lose_nothing_that_was_stored";
    const DEFAULT_COUNT: usize = 4;
    if let Some(path) = std::env::var_os(CHILD_SNAPSHOT_VARIABLE) {
        run_child(Path::new(&path), u64::MAX);
    }

    let mut rng = Xoshiro256PlusPlus::seed_from_u64(7);
    for cut in 0..count_from_env("FYRD_POWER_CUTS", DEFAULT_COUNT) {
        let directory = tempfile::tempdir().unwrap();
        let mut device = Device::format();
        let path = device.path().join("snapshot");
        let output_log = directory.path().join("said");
        let child = child_command(TEST, &path)
            .stdout(fs::File::create(&output_log).unwrap())
            .spawn();
        let child = KillOnDrop(child.unwrap());
        let longest = if cut % 2 == 0 { 1_000 } else { 4_000 };
        std::thread::sleep(Duration::from_millis(rng.random_range(20..longest)));

        // These events must be on the device, which is copied after this.
        let stored = fs::read_to_string(&output_log).unwrap();
        let mut stored = stored.lines().filter_map(|line| line.strip_prefix("stored "));
        let stored: Option<u64> = stored.next_back().and_then(|number| number.parse().ok());
        drop(child);
        device.cut_power();

        let (loaded, recorder) = snapshot::open(settings(&path), NOW).unwrap();
        let what = format!("cut {cut}, {stored:?}: {:?}", loaded.warnings);
        assert_complete_up_to(&loaded.memory, stored.unwrap_or(1), &what);
        assert_eq!(recorder.watch().status().state, State::Recording, "{what}");
        block_on(recorder.finish(TIMEOUT));
    }
}

/// Runs a shell script in a mount namespace of its own.
fn in_namespace(script: &str, args: &[&str]) -> String {
    let launcher = unshare("--mount");
    let output = Command::new(launcher[0])
        .args(&launcher[1..])
        .args(["sh", "-ec", script])
        .args(args)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

/// The snapshot is a mount point, came with the image of a container, or is on a read-only disk; and in each
/// case, it is damaged or not.
#[test]
#[ignore = "namespaces"]
fn a_start_reads_the_snapshot_on_every_kind_of_mount() {
    const TEST: &str = "a_start_reads_the_snapshot_on_every_kind_of_mount";
    if let Some(path) = std::env::var_os(CHILD_SNAPSHOT_VARIABLE) {
        run_child(Path::new(&path), 2);
    }

    let scripts = [
        ("a mount point", "mount --bind $1/snapshot $1/snapshot", true),
        (
            "a tmpfs",
            "mount -t tmpfs none $1/tmp; cp -r $1/snapshot/. $1/tmp; mount --bind $1/tmp $1/snapshot",
            true,
        ),
        (
            "an overlay",
            "mount -t tmpfs none $1/tmp; mkdir $1/tmp/up $1/tmp/work; \
             mount -t overlay none -o lowerdir=$1/snapshot,upperdir=$1/tmp/up,workdir=$1/tmp/work $1/snapshot",
            true,
        ),
        (
            "a read-only mount",
            "mount --bind $1/snapshot $1/snapshot; mount -o remount,bind,ro $1/snapshot",
            false,
        ),
    ];
    for (what, mount, is_writable) in scripts {
        for is_damaged in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("snapshot");
            write_snapshot(&path, 20);
            if is_damaged {
                let database = path.join("gen-000001/db");
                let len = fs::metadata(&database).unwrap().len() as usize;
                fs::write(database, vec![7; len]).unwrap();
            }
            fs::create_dir(directory.path().join("tmp")).unwrap();

            let script =
                format!("{mount}; \"$2\" --exact snapshot::faults::{TEST} --include-ignored --nocapture");
            let script = format!("export {CHILD_SNAPSHOT_VARIABLE}=$1/snapshot; {script}");
            let program = std::env::current_exe().unwrap();
            let args = [
                "sh",
                directory.path().to_str().unwrap(),
                program.to_str().unwrap(),
            ];
            let output_log = in_namespace(&script, &args);

            let what = format!("{what}, damaged: {is_damaged}: {output_log}");
            assert!(output_log.contains("start 20"), "{what}");
            assert_eq!(output_log.contains("stored 22"), is_writable, "{what}");
        }
    }
}

/// Set `FYRD_IMPORTED_MEMBERS=100000` to test the largest clusters.
#[test]
fn a_serf_snapshot_with_many_members_is_imported() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let members = count_from_env("FYRD_IMPORTED_MEMBERS", 3_000);
    let mut text = String::new();
    for member in 0..members {
        let [_, a, b, c] = (member as u32).to_be_bytes();
        text.push_str(&format!("alive: member-{member} 10.{a}.{b}.{c}:7946\n"));
    }
    fs::write(&path, text).unwrap();

    let started_at = Instant::now();
    let (loaded, recorder) = snapshot::open(settings(&path), NOW).unwrap();
    println!("{members} members in {:?}", started_at.elapsed());
    assert_eq!(loaded.memory.members.len(), members);
    block_on(recorder.finish(TIMEOUT));

    if let Ok(status) = fs::read_to_string("/proc/self/status") {
        let sizes = status
            .lines()
            .filter(|line| line.starts_with("VmHWM") || line.starts_with("VmRSS"));
        println!("{}", sizes.collect::<Vec<_>>().join(", "));
    }
    assert_eq!(snapshot::read(&path).unwrap().memory.members.len(), members);
}
