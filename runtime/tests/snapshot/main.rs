//! The snapshot through its public API: a start finds what was flushed, whatever happened in between.

mod opening;

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fyrd_core::addr::RawAddr;
use fyrd_core::bounds::{MAX_INCARNATION, MAX_INCARNATION_STEP};
use fyrd_core::node::memory::{Commit, Keeper, Marks, MemberRecord, Memory, Record, SeenEvent};
use fyrd_core::node::{NodeConfig, StoreNews};
use fyrd_core::serf::MemberStatus;
use fyrd_core::serf::lamport::{MAX_LTIME, MAX_LTIME_STEP};
use fyrd_core::swim::members::Facts;
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::{
    self, Loaded, MAX_STORES_SET_ASIDE, Recorder, Restored, Run, SnapshotConfig, Stage, State,
};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

const TIMEOUT: Duration = Duration::from_secs(60);

const STORE: &str = "gen-000001";
const DATABASE: &str = "gen-000001/db";
const LOG: &str = "essence-1";

/// A time in the past of the system's clock.
const NOW: Time = Time::from_nanos(1_700_000_000_000_000_000);

fn settings(path: &Path) -> SnapshotConfig {
    SnapshotConfig {
        path: path.to_owned(),
        node: "a".to_owned(),
        forget_left_members: true,
    }
}

fn open(path: &Path) -> (Loaded, Recorder) {
    snapshot::open(settings(path), NOW).unwrap()
}

/// Stops a recorder, and waits until sled's threads have released the store. On Windows, its file cannot be read or
/// moved before that.
async fn finish(recorder: Recorder) {
    let path = recorder.watch().status().path;
    recorder.finish(TIMEOUT).await;
    let until = Instant::now() + TIMEOUT;
    for entry in fs::read_dir(path).unwrap() {
        let database = entry.unwrap().path().join("db");
        while fs::File::open(&database).is_ok_and(|file| file.try_lock().is_err()) {
            assert!(Instant::now() < until, "{} stays locked", database.display());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn member(name: &str, status_ltime: u64) -> MemberRecord {
    MemberRecord {
        facts: Arc::new(Facts {
            name: name.into(),
            addr: RawAddr::from(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1))),
            port: 7946,
            meta: b"\xff\x82\xa4role\xa3web"[..].into(),
            vsn: [1, 5, 2, 2, 5, 4],
        }),
        incarnation: 7,
        status: MemberStatus::Alive,
        status_ltime,
        since: Time::from_nanos(5),
    }
}

fn event(ltime: u64, place: u32, bytes: usize) -> SeenEvent {
    SeenEvent {
        ltime,
        place,
        name: format!("deploy-{ltime}").into(),
        payload: vec![ltime as u8; bytes].into(),
    }
}

/// Clocks that all grow with a step.
fn marks(step: u64) -> Marks {
    Marks {
        incarnation: step as u32,
        member: step + 1,
        event: step + 2,
        query: step + 3,
        event_floor: step / 2,
        query_floor: step / 3,
    }
}

fn sorted(mut memory: Memory) -> Memory {
    memory.members.sort_by(|a, b| a.facts.name.cmp(&b.facts.name));
    memory.events.sort_by_key(|event| (event.ltime, event.place));
    memory.queries.sort();
    memory
}

/// Commits what was noted, with these clocks; returns the number of the commit.
fn close(recorder: &mut Recorder, marks: Marks, left: bool) -> u64 {
    static COMMITS: AtomicU64 = AtomicU64::new(0);
    let number = 1 + COMMITS.fetch_add(1, Ordering::Relaxed);
    recorder.commit(Commit {
        number,
        marks,
        left,
        hurry: false,
    });
    number
}

/// Commits what was noted, and waits until it is on the disk.
async fn store(recorder: &mut Recorder, marks: Marks) {
    let number = close(recorder, marks, false);
    recorder.commit(Commit {
        number,
        marks,
        left: false,
        hurry: true,
    });
    let stored = async { while recorder.news().await != StoreNews::Stored(number) {} };
    let in_time = tokio::time::timeout(TIMEOUT, stored).await.is_ok();
    assert!(in_time, "never flushed: {:?}", recorder.watch().status());
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(future)
}

fn scratch() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    (directory, path)
}

#[test]
fn a_start_finds_what_the_last_run_recorded() {
    let (_keep, path) = scratch();
    run(async {
        let (loaded, mut recorder) = open(&path);
        assert_eq!(loaded.memory, Memory::default());
        assert_eq!(recorder.watch().status().state, State::Recording);
        for record in [
            Record::Member(member("b", 3)),
            Record::Member(member("c", 4)),
            Record::Member(member("", 4)),
            Record::ForgetMember("c".into()),
            Record::Event(event(5, 0, 0)),
            Record::Event(event(5, 1, 9_000)),
            Record::Event(event(6, 0, 10)),
            Record::ForgetEvents(6),
            Record::Event(event(7, 0, 10)),
            Record::Query((8, 1)),
            Record::Query((8, 2)),
            Record::Query((9, 2)),
        ] {
            recorder.note(record);
        }
        store(&mut recorder, marks(10)).await;
        recorder.note(Record::Member(member("b", 11)));
        recorder.note(Record::Event(event(5, 1, 100)));
        recorder.note(Record::ForgetEvents(7));
        recorder.note(Record::ForgetQueries(8));
        close(&mut recorder, marks(20), false);
        let watch = recorder.watch();
        let flushes = watch.status().flushes;
        finish(recorder).await;
        assert_eq!(watch.status().flushes, flushes + 1, "an end flushes once");

        let (loaded, recorder) = open(&path);
        let expected = Memory {
            marks: marks(20),
            members: vec![member("b", 11)],
            events: vec![event(5, 0, 0), event(5, 1, 100)],
            queries: vec![(9, 2)],
        };
        assert_eq!(loaded.warnings, [] as [&str; 0]);
        assert_eq!(sorted(loaded.memory), expected);
        assert!(!loaded.left);
        assert_eq!(recorder.watch().status().durable, marks(20));
        finish(recorder).await;
    });
}

#[test]
fn a_second_opener_is_told_who_has_the_snapshot() {
    let (_keep, path) = scratch();
    run(async {
        let (_, recorder) = open(&path);
        let expected = format!(
            "snapshot {} is in use by process {} (node 'a')",
            path.display(),
            std::process::id()
        );
        assert_eq!(
            snapshot::open(settings(&path), NOW).unwrap_err().to_string(),
            expected
        );
        assert_eq!(snapshot::read(&path).unwrap_err().to_string(), expected);
        finish(recorder).await;
        let contents = snapshot::read(&path).unwrap();
        assert_eq!((contents.node.as_str(), contents.schema), ("a", snapshot::SCHEMA));
        assert!(contents.written.is_some() && contents.bytes > 0);
        finish(open(&path).1).await;
    });
}

/// A handler that was starting when its agent was killed still has the lock file open.
#[test]
fn a_start_waits_for_the_lock_of_a_process_that_is_about_to_end() {
    let (_keep, path) = scratch();
    run(finish(open(&path).1));
    let lock = fs::File::open(path.join("lock")).unwrap();
    lock.lock().unwrap();
    let holder = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(300));
        drop(lock);
    });
    run(finish(open(&path).1));
    holder.join().unwrap();
}

#[test]
fn paths_that_cannot_work_are_refused_with_the_reason() {
    let (keep, path) = scratch();
    let text = |path: &Path| snapshot::open(settings(path), NOW).unwrap_err().to_string();
    let below = path.join("none");
    let expected = format!("open {}: no such file or directory", below.display());
    assert_eq!(text(&below), expected);
    assert_eq!(snapshot::read(&below).unwrap_err().to_string(), expected);
    let file = keep.path().join("file");
    fs::write(&file, "some text\n").unwrap();
    #[cfg(unix)]
    {
        let below_file = file.join("x");
        assert_eq!(
            text(&below_file),
            format!("open {}: not a directory", below_file.display())
        );
    }
    let foreign = text(keep.path());
    assert!(foreign.contains("contains 'file'"), "{foreign}");
    fs::create_dir(&path).unwrap();
    let empty = snapshot::read(&path).unwrap_err().to_string();
    assert!(empty.ends_with("this directory is empty"), "{empty}");
    assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "reading writes nothing");
    // An agent takes an empty directory.
    run(finish(open(&path).1));
}

/// Serf starts there as well. The file stays as it is, and the recording begins once it is gone.
#[test]
fn a_file_that_is_no_snapshot_delays_only_the_recording() {
    let (_keep, path) = scratch();
    fs::write(&path, "some text\n").unwrap();
    run(async {
        let (loaded, mut recorder) = open(&path);
        assert_eq!(loaded.memory, Memory::default());
        let watch = recorder.watch();
        let State::Degraded { reason, .. } = watch.status().state else {
            panic!("it records")
        };
        let expected = "it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file); use \
                        another path, or move it elsewhere";
        assert_eq!(reason, expected);
        assert_eq!(fs::read_to_string(&path).unwrap(), "some text\n");
        fs::remove_file(&path).unwrap();
        heal(&mut recorder, marks(5)).await;
        finish(recorder).await;
    });
    assert_eq!(snapshot::read(&path).unwrap().memory.marks, marks(5));
}

/// Answers the news of a recorder as a node without members would, until these clocks are stored.
async fn heal(recorder: &mut Recorder, marks: Marks) {
    let watch = recorder.watch();
    let healed = async {
        while watch.status().durable != marks || watch.status().state != State::Recording {
            if recorder.news().await == StoreNews::WantsEverything {
                close(recorder, marks, false);
            }
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT, healed).await.is_ok();
    assert!(in_time, "never healed: {:?}", watch.status());
}

#[cfg(unix)]
#[test]
fn files_removed_replaced_or_cut_under_a_running_agent_are_written_again() {
    type Deed = fn(&Path);
    let deeds: [(&str, Deed); 8] = [
        ("all of it removed", |path| fs::remove_dir_all(path).unwrap()),
        ("all of it moved away", |path| {
            fs::rename(path, path.with_extension("moved")).unwrap();
        }),
        ("the database removed", |path| {
            fs::remove_file(path.join(DATABASE)).unwrap();
        }),
        ("the database cut", |path| {
            let file = fs::File::options().write(true).open(path.join(DATABASE));
            file.unwrap().set_len(100).unwrap();
        }),
        ("the database replaced", |path| {
            fs::copy(path.join(DATABASE), path.join("x")).unwrap();
            fs::rename(path.join("x"), path.join(DATABASE)).unwrap();
        }),
        ("the log removed", |path| {
            fs::remove_file(path.join(LOG)).unwrap();
        }),
        ("the log moved away for a longer file", |path| {
            fs::rename(path.join(LOG), path.join("x")).unwrap();
            fs::write(path.join(LOG), vec![0; 1 << 20]).unwrap();
        }),
        ("the log cut", |path| {
            let file = fs::File::options().write(true).open(path.join(LOG));
            file.unwrap().set_len(10).unwrap();
        }),
    ];
    for (what, deed) in deeds {
        let (_keep, path) = scratch();
        run(async {
            let (_, mut recorder) = open(&path);
            recorder.note(Record::Member(member("b", 3)));
            store(&mut recorder, marks(10)).await;
            let watch = recorder.watch();
            deed(&path);
            close(&mut recorder, marks(11), false);
            heal(&mut recorder, marks(12)).await;
            assert_eq!(watch.status().failures, 1, "{what}");
            finish(recorder).await;
        });
        let contents = snapshot::read(&path).unwrap();
        assert_eq!(contents.memory.marks, marks(12), "{what}");
        let (loaded, recorder) = open(&path);
        assert_eq!(
            (loaded.memory.marks, loaded.warnings),
            (marks(12), vec![]),
            "{what}"
        );
        run(finish(recorder));
    }
}

#[test]
fn after_a_leave_the_members_are_kept_for_a_rejoin_until_the_node_meets_another() {
    let (keep, path) = scratch();
    run(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        recorder.note(Record::Event(event(5, 0, 1)));
        store(&mut recorder, marks(10)).await;
        recorder.note(Record::Query((4, 4)));
        close(&mut recorder, marks(11), true);
        finish(recorder).await;

        let rejoining = SnapshotConfig {
            forget_left_members: false,
            ..settings(&path)
        };
        let contents = snapshot::read(&path).unwrap();
        assert!(contents.left);
        assert_eq!(contents.memory.members, [member("b", 3)]);
        let fuzzed = snapshot::read_log(&fs::read(path.join(LOG)).unwrap(), NOW);
        assert_eq!(
            fuzzed.unwrap().memory,
            contents.memory,
            "the fuzzer reads real logs"
        );
        let (loaded, mut recorder) = snapshot::open(rejoining, NOW).unwrap();
        assert!(loaded.left);
        assert_eq!(loaded.memory, contents.memory);
        assert_eq!(loaded.memory.queries, [(4, 4)]);
        close(&mut recorder, marks(11), true);
        finish(recorder).await;

        let (loaded, recorder) = open(&path);
        assert!(loaded.left);
        assert_eq!(loaded.memory.members, []);
        assert_eq!(loaded.memory.events, [event(5, 0, 1)]);
        assert_eq!(loaded.memory.marks, marks(11));
        // A kill would leave the files as they are. Windows cannot copy them while they are locked.
        let killed = keep.path().join("killed");
        if cfg!(windows) {
            finish(recorder).await;
            copy(&path, &killed);
        } else {
            copy(&path, &killed);
            finish(recorder).await;
        }

        let (loaded, mut recorder) = open(&killed);
        assert!(loaded.left && loaded.memory.members.is_empty() && loaded.not_rejoined == 1);
        store(&mut recorder, marks(12)).await;
        finish(recorder).await;
        let contents = snapshot::read(&killed).unwrap();
        assert!(contents.left && contents.memory.members == [member("b", 3)]);

        // A handler's run can be written before the node's first commit.
        let (_, recorder) = open(&killed);
        let queued = Run {
            handler: None,
            stage: Stage::Waiting,
            ltime: 5,
            name: "deploy".to_owned(),
            payload: snapshot::Payload::Own(Vec::new()),
        };
        recorder.watch().backlog().edit(|edit| edit.add(queued)).unwrap();
        finish(recorder).await;
        assert!(snapshot::read(&killed).unwrap().left);

        let (_, mut recorder) = open(&killed);
        recorder.note(Record::Member(member("c", 4)));
        store(&mut recorder, marks(13)).await;
        assert_eq!(
            recorder.watch().status().records,
            3,
            "a member, an event and a query"
        );
        finish(recorder).await;
        let contents = snapshot::read(&killed).unwrap();
        assert!(!contents.left && contents.memory.members == [member("c", 4)]);
    });
}

#[test]
fn a_start_and_its_prediction_agree_on_whether_there_are_members_to_rejoin() {
    use MemberStatus::{Alive, Failed};
    for (name, status, has_left, rejoin_after_leave, rejoins, skips_rejoin_after_leave) in [
        ("a", Alive, false, false, true, false),
        ("a", Failed, false, false, false, false),
        ("a", Alive, true, false, false, true),
        ("a", Alive, true, true, true, false),
        ("clone", Alive, false, false, false, false),
    ] {
        let (_keep, path) = scratch();
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(MemberRecord {
            status,
            ..member("b", 3)
        }));
        close(&mut recorder, marks(10), has_left);
        run(finish(recorder));

        let (address, profile) = (([127, 0, 0, 1], 7946).into(), Profile::builtin("lan").unwrap());
        let mut node = NodeConfig::new(name, address, profile, 1);
        node.rejoin_after_leave = rejoin_after_leave;
        let predicted = Restored::would_remember_living(&path, &node);
        let restored = Restored::open(Some(&path), &node).unwrap();
        assert_eq!(
            (
                predicted,
                restored.remembers_living(),
                restored.skips_rejoin_after_leave
            ),
            (rejoins, rejoins, skips_rejoin_after_leave),
            "{name}, {status:?}, left: {has_left}, rejoin: {rejoin_after_leave}"
        );
        run(finish(restored.recorder.unwrap()));
    }
}

/// Peers can push a clock beyond the limit in several steps. The cluster continues there, so a restart must
/// as well.
#[test]
fn clocks_far_ahead_are_read() {
    let (_keep, path) = scratch();
    let far = MAX_LTIME + MAX_LTIME_STEP;
    let (mut peer, seen) = (member("b", far), event(far, 0, 10));
    peer.incarnation = MAX_INCARNATION + 2 * MAX_INCARNATION_STEP;
    let marks = Marks {
        incarnation: MAX_INCARNATION + 2 * MAX_INCARNATION_STEP,
        member: far + 1,
        event: far + MAX_LTIME_STEP,
        query: far + 1,
        event_floor: far,
        query_floor: far,
    };
    run(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(peer.clone()));
        recorder.note(Record::Event(seen.clone()));
        recorder.note(Record::Query((far, 1)));
        store(&mut recorder, marks).await;
        finish(recorder).await;
    });
    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [] as [&str; 0]);
    let expected = Memory {
        marks,
        members: vec![peer],
        events: vec![seen],
        queries: vec![(far, 1)],
    };
    assert_eq!(loaded.memory, expected);
    run(finish(recorder));
}

const SERF: &str = "alive: a 10.0.0.1:7946\nalive: b 10.0.0.2:7946\nalive: c 10.0.0.3:7946\n\
                    not-alive: c\nclock: 77\nevent-clock: 5\nquery-clock: 6\n";

#[test]
fn an_import_reports_each_skipped_line_and_no_damage() {
    let (_keep, path) = scratch();
    fs::write(&path, format!("{SERF}{}", "clock: x\n".repeat(23))).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings[20..], ["more snapshot lines were skipped: 3"]);
    run(finish(recorder));
}

#[test]
fn a_first_start_that_was_killed_before_it_had_a_store_is_no_damage() {
    let (_keep, path) = scratch();
    run(finish(open(&path).1));
    fs::rename(path.join(STORE), path.with_extension("removed")).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [""; 0]);
    run(finish(recorder));
}

#[test]
fn a_text_snapshot_of_serf_is_imported_once_and_kept() {
    let (keep, path) = scratch();
    let kept = keep.path().join("snapshot.serf-imported");
    fs::write(&path, SERF).unwrap();
    fs::write(&kept, "an older one").unwrap();
    run(async {
        let (loaded, recorder) = open(&path);
        let put = loaded.imported.unwrap();
        assert_ne!(put, kept);
        assert_eq!(fs::read_to_string(&kept).unwrap(), "an older one");
        assert_eq!(fs::read_to_string(&put).unwrap(), SERF);
        assert_eq!(loaded.memory.marks.member, 78);
        assert_eq!(loaded.memory.members.len(), 1);
        finish(recorder).await;
        let (again, recorder) = open(&path);
        assert_eq!(again.imported, None);
        assert_eq!(again.memory, loaded.memory);
        finish(recorder).await;
    });
}

#[test]
fn an_import_that_was_interrupted_is_completed_at_the_next_start() {
    let (keep, path) = scratch();
    let beside = keep.path().join("snapshot.importing");
    let kept = keep.path().join("snapshot.serf-imported");
    let members_of = |loaded: &Loaded| loaded.memory.members.len();
    // Between the renames: the text has moved, and the snapshot is complete.
    fs::write(&path, SERF).unwrap();
    run(finish(open(&path).1));
    fs::rename(&path, &beside).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 1);
    assert!(!beside.exists());
    run(finish(recorder));
    // Before the first rename: both are there; the text counts.
    fs::rename(&path, &beside).unwrap();
    fs::remove_file(&kept).unwrap();
    fs::write(&path, format!("{SERF}alive: d 10.0.0.4:7946\n")).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 2);
    assert!(!beside.exists() && kept.exists());
    run(finish(recorder));
    // Before the snapshot was complete.
    fs::rename(&path, &beside).unwrap();
    fs::remove_file(beside.join(LOG)).unwrap();
    fs::write(&path, SERF).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 1);
    run(finish(recorder));
    // The same, and the text was removed: there is nothing to import.
    fs::rename(&path, &beside).unwrap();
    fs::remove_file(beside.join(LOG)).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 0);
    assert!(!beside.exists());
    run(finish(recorder));
}

/// Copies a snapshot that no process has open.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.metadata().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn files_below(path: &Path, files: &mut Vec<PathBuf>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            files_below(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// Writes a snapshot in many flushes, and returns the memory after each.
fn with_history(path: &Path) -> Vec<Memory> {
    let mut keeper = Keeper::default();
    let mut states = vec![Memory::default()];
    run(async {
        let (_, mut recorder) = open(path);
        for step in 1..=40_u64 {
            let mut records = vec![
                Record::Member(member(&format!("node-{}", step % 7), step)),
                Record::Event(event(step, 0, (step * 211 % 7_000) as usize)),
                Record::Query((step, 9)),
            ];
            if step > 10 {
                records.push(Record::ForgetEvents(step - 10));
                records.push(Record::ForgetQueries(step - 10));
                records.push(Record::ForgetMember(format!("node-{}", (step + 3) % 7).into()));
            }
            for record in records {
                keeper.apply(record.clone());
                recorder.note(record);
            }
            keeper.mark(marks(step));
            store(&mut recorder, marks(step)).await;
            states.push(sorted(keeper.memory()));
        }
        finish(recorder).await;
    });
    states
}

/// Damages one file, and says how.
fn spoil(rng: &mut Xoshiro256PlusPlus, path: &Path) -> String {
    let mut files = Vec::new();
    files_below(path, &mut files);
    let database = files.iter().find(|file| file.ends_with("db")).unwrap();
    // It has most of the bytes.
    let file = if rng.random_bool(0.7) {
        database
    } else {
        &files[rng.random_range(0..files.len())]
    };
    let mut bytes = fs::read(file).unwrap();
    let len = bytes.len();
    let place = rng.random_range(0..len.max(1));
    let kind = rng.random_range(0..6);
    let what = match kind {
        0 if len > 0 => {
            bytes[place] ^= 1 << rng.random_range(0..8);
            "a bit flipped"
        }
        1 => {
            bytes.truncate(place);
            "cut"
        }
        2 => {
            bytes.clear();
            "emptied"
        }
        3 => {
            fs::remove_file(file).unwrap();
            return format!("{} removed", file.display());
        }
        4 => {
            let end = len.min(place + 4096);
            rng.fill(&mut bytes[place..end]);
            "4 KiB of noise"
        }
        _ => {
            let end = len.min(place + 4096);
            bytes[place.min(len)..end].fill(0);
            "4 KiB of zeros"
        }
    };
    fs::write(file, bytes).unwrap();
    format!("{} {what} at {place} of {len}", file.display())
}

/// Starts from a damaged snapshot, and checks that nothing is lost and the recording continues. Says whether
/// the store was set aside.
fn check_start(path: &Path, states: &[Memory], what: &str) -> bool {
    let started = Instant::now();
    let (loaded, mut recorder) = open(path);
    // A start gives up after 60 s if sled waits for ever. A busy machine may need some seconds.
    assert!(started.elapsed() < Duration::from_secs(50), "{what}: too long");
    let memory = sorted(loaded.memory);
    assert_eq!(Some(&memory), states.last(), "{what}: {:?}", loaded.warnings);
    if let Some(aside) = &loaded.set_aside {
        assert!(aside.is_dir(), "{what}");
        assert!(!loaded.warnings.is_empty(), "{what}");
    }
    let above = |mark: u64, seen: Option<u64>| seen.is_none_or(|seen| mark > seen);
    let marks_now = memory.marks;
    assert!(
        above(
            marks_now.event,
            memory.events.iter().map(|event| event.ltime).max()
        ) && above(marks_now.query, memory.queries.iter().map(|query| query.0).max())
            && above(
                marks_now.member,
                memory.members.iter().map(|member| member.status_ltime).max()
            ),
        "{what}: a clock behind what was seen: {memory:?}"
    );
    run(async {
        recorder.note(Record::Member(member("later", 1)));
        store(&mut recorder, marks(1_000)).await;
        finish(recorder).await;
    });
    let (again, recorder) = open(path);
    assert_eq!(again.set_aside, None, "{what}");
    assert_eq!(again.memory.marks, marks(1_000), "{what}");
    assert_eq!(again.memory.members.len(), {
        let held = memory.members.iter();
        held.filter(|member| &*member.facts.name != "later").count() + 1
    });
    run(finish(recorder));
    loaded.set_aside.is_some()
}

#[test]
fn damage_at_one_place_loses_nothing() {
    let (keep, path) = scratch();
    let states = with_history(&path);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(4);
    let mut set_aside = 0;
    let cases = cases();
    for case in 0..cases {
        let spoilt = keep.path().join(format!("case-{case}"));
        copy(&path, &spoilt);
        let what = format!("case {case}: {}", spoil(&mut rng, &spoilt));
        set_aside += u32::from(check_start(&spoilt, &states, &what));
        fs::remove_dir_all(&spoilt).unwrap();
    }
    assert!(set_aside > 0, "none was noticed");
    println!("{set_aside} of {cases} were set aside, and none has lost anything");
}

/// The number of damaged places; the whole campaign has 600.
fn cases() -> u32 {
    std::env::var("FYRD_DAMAGED_PLACES").map_or(40, |cases| cases.parse().unwrap())
}

#[test]
fn a_loss_is_logged_where_store_and_log_are_damaged() {
    let (keep, path) = scratch();
    let states = with_history(&path);
    let last = states.last().unwrap();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(6);
    let mut lost = 0;
    for case in 0..cases().min(100) / 2 {
        let spoilt = keep.path().join(format!("case-{case}"));
        copy(&path, &spoilt);
        for file in [DATABASE, LOG] {
            let mut bytes = fs::read(spoilt.join(file)).unwrap();
            let used = bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(1, |last| last + 1);
            let place = rng.random_range(0..used);
            let end = used.min(place + 512);
            rng.fill(&mut bytes[place..end]);
            fs::write(spoilt.join(file), bytes).unwrap();
        }
        let (loaded, recorder) = open(&spoilt);
        let memory = sorted(loaded.memory);
        if memory != *last {
            lost += 1;
            let said = loaded.warnings.iter().any(|line| line.contains("were recovered"));
            assert!(said, "case {case}: {:?}", loaded.warnings);
        }
        run(finish(recorder));
        let (again, recorder) = open(&spoilt);
        assert_eq!(
            (again.warnings.len(), sorted(again.memory)),
            (0, memory),
            "case {case}"
        );
        run(finish(recorder));
        fs::remove_dir_all(&spoilt).unwrap();
    }
    assert!(lost > 0, "the damage was none");
}

/// sled writes a file of its own at each open. A kill or a full disk leaves half of it.
#[test]
fn a_store_that_sled_was_opening_when_it_was_killed_is_whole() {
    let (keep, path) = scratch();
    let states = with_history(&path);
    for content in [&b""[..], &[7; 100]] {
        let left = keep.path().join("left");
        copy(&path, &left);
        fs::write(left.join(STORE).join("snap.FFFFFFFFFFFFFFFF.generating"), content).unwrap();
        fs::remove_file(left.join(LOG)).unwrap();
        let read = snapshot::read(&left).unwrap();
        assert_eq!(Some(&sorted(read.memory)), states.last());
        let (loaded, recorder) = open(&left);
        assert_eq!(loaded.warnings, [] as [&str; 0]);
        assert_eq!(Some(&sorted(loaded.memory)), states.last());
        run(finish(recorder));
        fs::remove_dir_all(&left).unwrap();
    }
}

/// sled takes a damaged end of its file for an interrupted write, and comes up with an older state.
#[test]
fn a_store_that_is_older_than_its_log_does_not_count() {
    let (keep, path) = scratch();
    let current = path.join(STORE);
    let before = keep.path().join("before");
    run(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        store(&mut recorder, marks(10)).await;
        finish(recorder).await;
        copy(&current, &before);
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("c", 11)));
        recorder.note(Record::Event(event(12, 0, 10)));
        store(&mut recorder, marks(20)).await;
        finish(recorder).await;
    });
    fs::remove_dir_all(&current).unwrap();
    copy(&before, &current);
    assert_eq!(snapshot::read(&path).unwrap().memory.marks, marks(20));
    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.memory.marks, marks(20));
    assert_eq!((loaded.memory.members.len(), loaded.memory.events.len()), (2, 1));
    assert!(
        loaded.warnings[0].contains("behind the last flush (missing batches: 2)"),
        "{:?}",
        loaded.warnings
    );
    assert!(loaded.set_aside.is_some());
    run(finish(recorder));
}

#[test]
fn the_log_of_another_snapshot_does_not_displace_the_store() {
    let [(_keep, path), (_keep_other, other)] = [1, 5].map(|flushes| {
        let (keep, path) = scratch();
        run(async {
            let (_, mut recorder) = open(&path);
            for step in 1..=flushes {
                store(&mut recorder, marks(step)).await;
            }
            finish(recorder).await;
        });
        (keep, path)
    });
    fs::copy(other.join(LOG), path.join(LOG)).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!((loaded.memory.marks, loaded.set_aside), (marks(1), None));
    run(finish(recorder));
}

/// Hosts that are cloned from an image with a snapshot in it have other names, and must not join the old
/// cluster.
#[test]
fn a_snapshot_of_another_node_gives_its_clocks_and_not_its_members() {
    let (_keep, path) = scratch();
    let other = |node: &str| SnapshotConfig {
        node: node.to_owned(),
        ..settings(&path)
    };
    run(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        recorder.note(Record::Event(event(5, 0, 1)));
        store(&mut recorder, marks(10)).await;
        finish(recorder).await;
        let first = snapshot::read(&path).unwrap().identity;
        assert_ne!(first, 0);
        let (loaded, recorder) = snapshot::open(other("clone"), NOW).unwrap();
        assert_eq!(loaded.memory.members, []);
        assert_eq!(
            (loaded.memory.marks, loaded.memory.events),
            (marks(10), vec![event(5, 0, 1)])
        );
        let [warning] = &loaded.warnings[..] else {
            panic!("{:?}", loaded.warnings)
        };
        assert!(
            warning.contains("written by node 'a', but this node is 'clone'")
                && warning.contains("its members (1)"),
            "{warning}"
        );
        finish(recorder).await;
        let contents = snapshot::read(&path).unwrap();
        assert_eq!(
            (contents.node.as_str(), contents.memory.members),
            ("clone", vec![])
        );
        assert_ne!(contents.identity, first);
        // The next start with this name finds its own snapshot.
        let (loaded, recorder) = snapshot::open(other("clone"), NOW).unwrap();
        assert_eq!(loaded.warnings, [] as [&str; 0]);
        finish(recorder).await;
        assert_eq!(snapshot::read(&path).unwrap().identity, contents.identity);
    });
}

#[test]
fn reading_writes_nothing() {
    let (_keep, path) = scratch();
    with_history(&path);
    let state = |path: &Path| {
        let mut files = Vec::new();
        files_below(path, &mut files);
        let read = files.into_iter().map(|file| {
            let metadata = fs::metadata(&file).unwrap();
            (fs::read(&file).unwrap(), metadata.modified().unwrap(), file)
        });
        read.collect::<Vec<_>>()
    };
    fs::remove_file(path.join("lock")).unwrap();
    let before = state(&path);
    snapshot::read(&path).unwrap();
    assert!(state(&path) == before, "something has changed");
}

#[cfg(unix)]
#[test]
fn only_the_owner_has_access() {
    use std::os::unix::fs::PermissionsExt;
    let (_keep, path) = scratch();
    let check = || {
        let mut files = Vec::new();
        files_below(&path, &mut files);
        assert!(files.len() >= 5, "{files:?}");
        for file in files
            .iter()
            .map(PathBuf::as_path)
            .chain([path.as_path(), &path.join(STORE)])
        {
            let mode = fs::metadata(file).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{} has {mode:o}", file.display());
        }
        files
    };
    run(finish(open(&path).1));
    for file in check() {
        fs::set_permissions(file, fs::Permissions::from_mode(0o644)).unwrap();
    }
    for directory in [&path, &path.join(STORE)] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }
    run(finish(open(&path).1));
    check();
}

/// The process that wrote its name there may have ended since.
#[cfg(target_os = "linux")]
#[test]
fn a_process_that_has_ended_is_not_named_as_the_holder_of_the_lock() {
    let (_keep, path) = scratch();
    run(finish(open(&path).1));
    // No process has this ID. A real child would briefly inherit the locks of the tests that run in parallel.
    fs::write(path.join("owner"), format!("{}\na\n", i32::MAX)).unwrap();
    let lock = fs::File::open(path.join("lock")).unwrap();
    lock.lock().unwrap();
    let expected = format!("snapshot {} is in use by another process", path.display());
    assert_eq!(snapshot::read(&path).unwrap_err().to_string(), expected);
}

#[test]
fn files_of_others_in_a_snapshot_are_left_alone() {
    let (_keep, path) = scratch();
    fs::create_dir(&path).unwrap();
    fs::write(path.join(".nfs000000000001"), "x").unwrap();
    run(finish(open(&path).1));
    fs::write(path.join("core.4711"), "x").unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [] as [&str; 0]);
    run(finish(recorder));
    assert!(path.join("core.4711").exists() && path.join(".nfs000000000001").exists());
}

#[test]
fn only_the_newest_damaged_stores_are_kept() {
    let (_keep, path) = scratch();
    with_history(&path);
    let aside = || {
        let names = fs::read_dir(&path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_string_lossy().starts_with("unreadable-"))
            .count()
    };
    for round in 0..MAX_STORES_SET_ASIDE + 2 {
        fs::write(path.join(DATABASE), "x").unwrap();
        let (loaded, recorder) = open(&path);
        assert!(loaded.set_aside.unwrap().starts_with(&path));
        run(finish(recorder));
        assert_eq!(aside(), (round + 1).min(MAX_STORES_SET_ASIDE));
    }
}

#[test]
fn a_database_cut_at_any_length_loses_nothing() {
    let (keep, path) = scratch();
    let states = with_history(&path);
    let len = fs::metadata(path.join(DATABASE)).unwrap().len();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(5);
    for case in 0..15 {
        let cut = keep.path().join(format!("cut-{case}"));
        copy(&path, &cut);
        // In the last segment, where a crash would cut.
        let to = len - rng.random_range(1..=len.min(512 * 1024));
        let file = fs::OpenOptions::new()
            .write(true)
            .open(cut.join(DATABASE))
            .unwrap();
        file.set_len(to).unwrap();
        drop(file);
        check_start(&cut, &states, &format!("cut to {to} of {len}"));
    }
}

/// After a crash, sled can come up with some pages older than others.
#[test]
fn a_store_with_one_older_tree_does_not_count() {
    for tree in ["members", "seen", "clocks"] {
        for has_log in [true, false] {
            let (_keep, path) = scratch();
            let states = with_history(&path);
            let database = sled::open(path.join(STORE)).unwrap();
            let behind = database.open_tree(tree).unwrap();
            let (key, _) = behind.first().unwrap().unwrap();
            behind.remove(key).unwrap();
            database.flush().unwrap();
            drop((behind, database));
            if !has_log {
                fs::write(path.join(LOG), "x").unwrap();
            }
            let (loaded, recorder) = open(&path);
            assert!(loaded.set_aside.is_some(), "{tree}: {loaded:?}");
            assert_eq!(loaded.warnings.len(), 1, "{tree}: {:?}", loaded.warnings);
            let marks = loaded.memory.marks;
            if has_log {
                assert_eq!(Some(&sorted(loaded.memory)), states.last(), "{tree}");
            } else {
                // Some handled events are no longer known, so none of that time is handled again.
                assert!(
                    marks.event_floor >= marks.event && marks.event > 40,
                    "{tree}: {marks:?}"
                );
                assert!(
                    marks.query_floor >= marks.query && marks.query > 40,
                    "{tree}: {marks:?}"
                );
            }
            run(finish(recorder));
        }
    }
}

/// Released programs write each new store beside the old one, and then its name into `current`.
#[test]
fn a_switch_of_stores_that_a_released_program_was_killed_in_loses_nothing() {
    let (keep, path) = scratch();
    let states = with_history(&path);
    let other = keep.path().join("other");
    run(finish(open(&other).1));
    // The current store, another one, and what `current` says.
    let cases = [
        (
            "the next one is empty",
            "gen-000001",
            Some("gen-000002"),
            "gen-000001\n",
            false,
        ),
        (
            "the next one is written",
            "gen-000001",
            Some("gen-000002"),
            "gen-000001\n",
            true,
        ),
        (
            "the old one is still there",
            "gen-000002",
            Some("gen-000001"),
            "gen-000002\n",
            true,
        ),
        (
            "the newest counts without a name",
            "gen-000012",
            Some("gen-000011"),
            "\0\0\0",
            true,
        ),
        ("the old one is gone", "gen-000007", None, "gen-000007\n", true),
    ];
    for (what, current, second, named, is_written) in cases {
        let killed = keep.path().join("killed");
        copy(&path, &killed);
        fs::rename(killed.join(STORE), killed.join(current)).unwrap();
        fs::write(killed.join("current"), named).unwrap();
        fs::remove_file(killed.join(LOG)).unwrap();
        if let Some(second) = second {
            fs::create_dir(killed.join(second)).unwrap();
            if is_written {
                copy(&other.join(STORE), &killed.join(second));
            }
        }
        let (loaded, recorder) = open(&killed);
        assert_eq!(loaded.warnings, [] as [&str; 0], "{what}");
        assert_eq!(Some(&sorted(loaded.memory)), states.last(), "{what}");
        run(finish(recorder));
        let stores = fs::read_dir(&killed)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let stores: Vec<_> = stores
            .filter(|name| name.to_string_lossy().starts_with("gen-"))
            .collect();
        assert_eq!(stores, [current], "{what}");
        fs::remove_dir_all(&killed).unwrap();
    }
}

/// Released programs write the log to two files in turn.
#[test]
fn the_newer_of_two_logs_counts() {
    let (keep, path) = scratch();
    let before = keep.path().join("before");
    run(finish(open(&path).1));
    fs::copy(path.join(LOG), &before).unwrap();
    let states = with_history(&path);
    fs::rename(path.join(LOG), path.join("essence-2")).unwrap();
    fs::rename(before, path.join(LOG)).unwrap();
    fs::remove_dir_all(path.join(STORE)).unwrap();
    assert_eq!(
        Some(&sorted(snapshot::read(&path).unwrap().memory)),
        states.last()
    );
    let (loaded, recorder) = open(&path);
    assert_eq!(Some(&sorted(loaded.memory)), states.last());
    run(finish(recorder));
    assert!(!path.join("essence-2").exists());
}

#[test]
fn a_store_of_a_later_schema_is_refused_untouched() {
    let (_keep, path) = scratch();
    run(finish(open(&path).1));
    let store = path.join(STORE);
    let newest = snapshot::SCHEMA;
    let db = sled::open(&store).unwrap();
    let meta = db.open_tree("meta").unwrap();
    meta.insert("schema", &(newest + 1).to_be_bytes()).unwrap();
    db.flush().unwrap();
    drop((meta, db));
    let refused = snapshot::open(settings(&path), NOW).unwrap_err().to_string();
    let expected = format!(
        "has schema {}, but this version supports only up to {newest}",
        newest + 1
    );
    assert!(refused.contains(&expected), "{refused}");
    assert!(store.is_dir());
}

#[test]
fn a_store_that_has_grown_is_written_again() {
    let (_keep, path) = scratch();
    run(async {
        let (_, mut recorder) = open(&path);
        let watch = recorder.watch();
        let names: Vec<String> = (0..20_000).map(|number| format!("node-{number:0>100}")).collect();
        for name in &names {
            let mut member = member(name, 1);
            Arc::get_mut(&mut member.facts).unwrap().meta = vec![1; 500].into();
            recorder.note(Record::Member(member));
        }
        store(&mut recorder, marks(5)).await;
        let full = watch.status().bytes;
        assert!(full > 12 << 20, "{full} bytes");
        for name in &names[10..] {
            recorder.note(Record::ForgetMember(name.as_str().into()));
        }
        store(&mut recorder, marks(6)).await;
        let until = Instant::now() + TIMEOUT;
        let mut step = 7;
        while watch.status().bytes > 8 << 20 {
            assert!(Instant::now() < until, "{:?}", watch.status());
            store(&mut recorder, marks(step)).await;
            step += 1;
        }
        recorder.note(Record::Query((3, 3)));
        store(&mut recorder, marks(step)).await;
        finish(recorder).await;
        let contents = snapshot::read(&path).unwrap();
        assert!(contents.bytes <= 8 << 20);
        assert_eq!(contents.memory.members.len(), 10);
        assert_eq!(contents.memory.queries, [(3, 3)]);
        assert_eq!(contents.memory.marks, marks(step));
    });
}
