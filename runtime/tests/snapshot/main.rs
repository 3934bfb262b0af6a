//! Tests of the snapshot's public API: a restart restores everything that was flushed, even after crashes and damage.

mod damage;
mod former_names;
mod import;
mod opening;

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fyrd_core::addr::RawAddr;
use fyrd_core::bounds::{MAX_INCARNATION, MAX_INCARNATION_STEP};
use fyrd_core::node::StoreStatus;
use fyrd_core::node::memory::{
    Commit, EarlyEvent, EventRole, InMemoryStore, InstallRecord, Marks, MemberRecord, PersistedState, Record,
    SeenEvent,
};
use fyrd_core::serf::MemberStatus;
use fyrd_core::serf::lamport::{MAX_LTIME, MAX_LTIME_STEP};
use fyrd_core::swim::members::Facts;
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::{
    self, Loaded, MAX_STORES_SET_ASIDE, Recorder, Rejoin, Restored, Run, SnapshotConfig, Stage, State,
};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

const TIMEOUT: Duration = Duration::from_secs(60);

const STORE_DIR: &str = "gen-000001";
const DATABASE_FILE: &str = "gen-000001/db";
const LOG_FILE: &str = "essence-1";

/// A fixed time that is earlier than the system clock.
const NOW: Time = Time::from_nanos(1_700_000_000_000_000_000);

const ROLES: [EventRole; 4] = [
    EventRole::Received,
    EventRole::Withheld,
    EventRole::Sent,
    EventRole::SentUnhandled,
];

fn settings(path: &Path) -> SnapshotConfig {
    SnapshotConfig::new(path, "a")
}

fn open(path: &Path) -> (Loaded, Recorder) {
    snapshot::open(settings(path), NOW).unwrap()
}

/// Stops a recorder, and waits until sled's threads have released the store. On Windows, its file cannot be read or
/// moved before that.
async fn finish(recorder: Recorder) {
    let path = recorder.watch().status().path;
    recorder.finish(TIMEOUT).await;

    let deadline = Instant::now() + TIMEOUT;
    for entry in fs::read_dir(path).unwrap() {
        let database = entry.unwrap().path().join("db");
        while fs::File::open(&database).is_ok_and(|file| file.try_lock().is_err()) {
            assert!(Instant::now() < deadline, "{} stays locked", database.display());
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
        listed_since: None,
    }
}

fn event(ltime: u64, place: u32, bytes: usize) -> SeenEvent {
    SeenEvent {
        early_id: fyrd_core::serf::EventId(u32::from(ltime.is_multiple_of(2))),
        ltime,
        place,
        name: format!("deploy-{ltime}").into(),
        payload: vec![ltime as u8; bytes].into(),
        stamp: 1000 + u64::from(place),
        sender: (bytes > 0).then(|| "web1".into()),
        role: ROLES[(ltime % 4) as usize],
    }
}

/// Clocks that all increase with `step`.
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

fn sorted(mut persisted: PersistedState) -> PersistedState {
    persisted.members.sort_by(|a, b| a.facts.name.cmp(&b.facts.name));
    persisted.events.sort_by_key(|event| (event.ltime, event.place));
    persisted.queries.sort();
    persisted
}

/// Commits the pending records with these clocks, and returns the commit's number.
fn commit(recorder: &mut Recorder, marks: Marks, left: bool) -> u64 {
    static COMMITS: AtomicU64 = AtomicU64::new(0);
    let number = 1 + COMMITS.fetch_add(1, Ordering::Relaxed);
    recorder.commit(Commit {
        number,
        marks,
        left,
        ..Commit::default()
    });
    number
}

/// Commits the pending records, and waits until they are on the disk.
async fn commit_and_flush(recorder: &mut Recorder, marks: Marks) {
    let number = commit(recorder, marks, false);
    recorder.commit(Commit {
        number,
        marks,
        hurry: true,
        ..Commit::default()
    });

    let stored = async { while recorder.next_status().await != StoreStatus::Stored(number) {} };
    let in_time = tokio::time::timeout(TIMEOUT, stored).await.is_ok();
    assert!(in_time, "never flushed: {:?}", recorder.watch().status());
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(future)
}

fn temp_snapshot_path() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    (directory, path)
}

fn early_event(number: u64, payload_len: usize) -> EarlyEvent {
    EarlyEvent {
        id: fyrd_core::serf::EventId(7),
        number,
        name: "deploy".to_owned(),
        payload: vec![7; payload_len],
        stamp: 2000 + payload_len as u64,
        coalesce: true,
        is_handled: false,
    }
}

#[test]
fn a_restart_restores_the_recorded_state() {
    let (_directory, path) = temp_snapshot_path();
    block_on(async {
        let (loaded, mut recorder) = open(&path);
        assert_eq!(loaded.memory, PersistedState::default());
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
            Record::EarlyEvent(early_event(0, 9_000)),
            Record::EarlyEvent(early_event(1, 9_000)),
        ] {
            recorder.note(record);
        }
        commit_and_flush(&mut recorder, marks(10)).await;

        recorder.note(Record::Member(member("b", 11)));
        recorder.note(Record::Event(event(5, 1, 100)));
        recorder.note(Record::ForgetEvents(7));
        recorder.note(Record::ForgetQueries(8));
        recorder.note(Record::ForgetEarlyEvent(0));
        recorder.note(Record::EarlyEvent(early_event(1, 10)));
        commit(&mut recorder, marks(20), false);

        let watch = recorder.watch();
        let flushes = watch.status().flushes;
        finish(recorder).await;
        assert_eq!(watch.status().flushes, flushes + 1, "an end flushes once");

        let (loaded, recorder) = open(&path);
        let expected = PersistedState {
            marks: marks(20),
            members: vec![member("b", 11)],
            events: vec![event(5, 0, 0), event(5, 1, 100)],
            queries: vec![(9, 2)],
            early_events: vec![early_event(1, 10)],
            ..PersistedState::default()
        };
        assert_eq!(loaded.warnings, [] as [&str; 0]);
        assert_eq!(sorted(loaded.memory), expected);
        assert!(!loaded.left);
        assert_eq!(recorder.watch().status().durable, marks(20));
        finish(recorder).await;
    });
}

fn install(floor: u64) -> InstallRecord {
    InstallRecord {
        time: 900,
        recorded_at: NOW,
        since: Some(500),
        floor,
        trusts_floor: true,
        keeps_all_events: false,
        founded: [100, 200, 300, 400].into_iter().collect(),
        last_contact: 800,
        seeds_hash: u64::MAX,
        is_in_doubt: true,
        first_doubt: Default::default(),
    }
}

#[test]
fn the_last_install_record_and_the_origins_of_events_survive_restarts() {
    let (_directory, path) = temp_snapshot_path();
    let events = Vec::from_iter((4..8).map(|ltime| event(ltime, 0, 10)));
    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Install(install(6)));
        recorder.note(Record::Event(SeenEvent {
            sender: None,
            stamp: 1,
            ..event(4, 0, 10)
        }));
        commit_and_flush(&mut recorder, marks(8)).await;
        recorder.note(Record::Install(install(7)));
        for event in &events {
            recorder.note(Record::Event(event.clone()));
        }
        commit_and_flush(&mut recorder, marks(8)).await;
        finish(recorder).await;

        // The runs in between commit no install record.
        for _ in 0..2 {
            let (loaded, mut recorder) = open(&path);
            assert_eq!(loaded.warnings, [] as [&str; 0]);
            assert!(loaded.last_write.is_some());
            let stored = sorted(loaded.memory);
            assert_eq!((stored.install, stored.marks), (Some(install(7)), marks(8)));
            assert_eq!(stored.events, events);
            commit_and_flush(&mut recorder, marks(8)).await;
            finish(recorder).await;
        }
    });
}

#[test]
fn a_cloned_snapshot_becomes_a_new_install_that_withholds_its_events() {
    let (_directory, path) = temp_snapshot_path();
    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Install(install(7)));
        recorder.note(Record::Event(event(7, 0, 10)));
        recorder.note(Record::EarlyEvent(early_event(0, 10)));
        commit_and_flush(&mut recorder, marks(8)).await;
        finish(recorder).await;

        let expected = InstallRecord {
            time: 900,
            recorded_at: NOW,
            // The stamp of the stored event is later than the last contact.
            last_contact: 1000,
            ..InstallRecord::default()
        };
        for is_foreign in [true, false] {
            let (loaded, recorder) = snapshot::open(SnapshotConfig::new(&path, "clone"), NOW).unwrap();
            assert_eq!(
                (loaded.is_foreign, loaded.memory.install),
                (is_foreign, Some(expected))
            );
            assert_eq!(loaded.memory.early_events, []);
            let roles = loaded.memory.events.iter().map(|event| event.role);
            assert!(roles.eq([EventRole::Withheld]));
            finish(recorder).await;
        }
    });
}

#[test]
fn opening_a_locked_snapshot_names_the_lock_holder() {
    let (_directory, path) = temp_snapshot_path();
    block_on(async {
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
fn opening_waits_for_an_exiting_process_to_release_the_lock() {
    let (_directory, path) = temp_snapshot_path();
    block_on(finish(open(&path).1));
    let lock = fs::File::open(path.join("lock")).unwrap();
    lock.lock().unwrap();
    let holder = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(300));
        drop(lock);
    });

    block_on(finish(open(&path).1));
    holder.join().unwrap();
}

#[test]
fn unusable_paths_are_refused_with_the_reason() {
    let (directory, path) = temp_snapshot_path();
    let text = |path: &Path| snapshot::open(settings(path), NOW).unwrap_err().to_string();

    let below = path.join("none");
    let expected = format!("open {}: no such file or directory", below.display());
    assert_eq!(text(&below), expected);
    assert_eq!(snapshot::read(&below).unwrap_err().to_string(), expected);

    let file = directory.path().join("file");
    fs::write(&file, "some text\n").unwrap();
    #[cfg(unix)]
    {
        let below_file = file.join("x");
        assert_eq!(
            text(&below_file),
            format!("open {}: not a directory", below_file.display())
        );
    }

    let foreign = text(directory.path());
    assert!(foreign.contains("contains 'file'"), "{foreign}");

    fs::create_dir(&path).unwrap();
    let empty = snapshot::read(&path).unwrap_err().to_string();
    assert!(empty.ends_with("this directory is empty"), "{empty}");
    assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "reading writes nothing");

    // An agent accepts an empty directory.
    block_on(finish(open(&path).1));
}

/// Serf also starts in this case. The file is left untouched, and recording begins once it is removed.
#[test]
fn an_unrelated_file_at_the_path_blocks_recording_but_not_startup() {
    let (_directory, path) = temp_snapshot_path();
    fs::write(&path, "some text\n").unwrap();

    block_on(async {
        let (loaded, mut recorder) = open(&path);
        assert_eq!(loaded.memory, PersistedState::default());
        let watch = recorder.watch();
        let State::Degraded { reason, .. } = watch.status().state else {
            panic!("it records")
        };
        let expected = "it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file); use \
                        another path, or move it elsewhere";
        assert_eq!(reason, expected);
        assert_eq!(fs::read_to_string(&path).unwrap(), "some text\n");

        fs::remove_file(&path).unwrap();
        wait_for_recovery(&mut recorder, marks(5)).await;
        finish(recorder).await;
    });
    assert_eq!(snapshot::read(&path).unwrap().memory.marks, marks(5));
}

/// Answers the recorder's requests for the full state, as a node without members would, until these clocks are
/// stored.
async fn wait_for_recovery(recorder: &mut Recorder, marks: Marks) {
    let watch = recorder.watch();
    let recovered = async {
        while watch.status().durable != marks || watch.status().state != State::Recording {
            if recorder.next_status().await == StoreStatus::WantsEverything {
                commit(recorder, marks, false);
            }
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT, recovered).await.is_ok();
    assert!(in_time, "never healed: {:?}", watch.status());
}

#[cfg(unix)]
#[test]
fn files_removed_replaced_or_truncated_at_runtime_are_rewritten() {
    type Tamper = fn(&Path);
    let cases: [(&str, Tamper); 8] = [
        ("all of it removed", |path| fs::remove_dir_all(path).unwrap()),
        ("all of it moved away", |path| {
            fs::rename(path, path.with_extension("moved")).unwrap();
        }),
        ("the database removed", |path| {
            fs::remove_file(path.join(DATABASE_FILE)).unwrap();
        }),
        ("the database cut", |path| {
            let file = fs::File::options().write(true).open(path.join(DATABASE_FILE));
            file.unwrap().set_len(100).unwrap();
        }),
        ("the database replaced", |path| {
            fs::copy(path.join(DATABASE_FILE), path.join("x")).unwrap();
            fs::rename(path.join("x"), path.join(DATABASE_FILE)).unwrap();
        }),
        ("the log removed", |path| {
            fs::remove_file(path.join(LOG_FILE)).unwrap();
        }),
        ("the log moved away for a longer file", |path| {
            fs::rename(path.join(LOG_FILE), path.join("x")).unwrap();
            fs::write(path.join(LOG_FILE), vec![0; 1 << 20]).unwrap();
        }),
        ("the log cut", |path| {
            let file = fs::File::options().write(true).open(path.join(LOG_FILE));
            file.unwrap().set_len(10).unwrap();
        }),
    ];

    for (what, tamper) in cases {
        let (_directory, path) = temp_snapshot_path();
        block_on(async {
            let (_, mut recorder) = open(&path);
            recorder.note(Record::Member(member("b", 3)));
            commit_and_flush(&mut recorder, marks(10)).await;
            let watch = recorder.watch();

            tamper(&path);
            commit(&mut recorder, marks(11), false);
            wait_for_recovery(&mut recorder, marks(12)).await;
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
        block_on(finish(recorder));
    }
}

#[test]
fn members_are_kept_after_a_leave_until_a_new_peer_is_recorded() {
    let (directory, path) = temp_snapshot_path();
    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        recorder.note(Record::Event(event(5, 0, 1)));
        commit_and_flush(&mut recorder, marks(10)).await;
        recorder.note(Record::Query((4, 4)));
        commit(&mut recorder, marks(11), true);
        finish(recorder).await;

        let rejoining = SnapshotConfig {
            rejoin: Rejoin::Always,
            ..settings(&path)
        };
        let contents = snapshot::read(&path).unwrap();
        assert!(contents.left);
        assert_eq!(contents.memory.members, [member("b", 3)]);
        let fuzzed = snapshot::read_log(&fs::read(path.join(LOG_FILE)).unwrap(), NOW);
        assert_eq!(
            fuzzed.unwrap().memory,
            contents.memory,
            "the fuzzer reads real logs"
        );

        let (loaded, mut recorder) = snapshot::open(rejoining, NOW).unwrap();
        assert!(loaded.left);
        assert_eq!(loaded.memory, contents.memory);
        assert_eq!(loaded.memory.queries, [(4, 4)]);
        commit(&mut recorder, marks(11), true);
        finish(recorder).await;

        let (loaded, recorder) = open(&path);
        assert!(loaded.left);
        assert_eq!(loaded.memory.members, []);
        assert_eq!(loaded.memory.events, [event(5, 0, 1)]);
        assert_eq!(loaded.memory.marks, marks(11));

        // A kill would leave the files as they are. Windows cannot copy them while they are locked.
        let killed = directory.path().join("killed");
        if cfg!(windows) {
            finish(recorder).await;
            copy(&path, &killed);
        } else {
            copy(&path, &killed);
            finish(recorder).await;
        }

        let (loaded, mut recorder) = open(&killed);
        assert!(loaded.left && loaded.memory.members.is_empty() && loaded.not_rejoined == 1);
        commit_and_flush(&mut recorder, marks(12)).await;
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
            payload: snapshot::Payload::Owned(Vec::new()),
            origin: None,
        };
        recorder.watch().backlog().edit(|edit| edit.add(queued)).unwrap();
        finish(recorder).await;
        assert!(snapshot::read(&killed).unwrap().left);

        let (_, mut recorder) = open(&killed);
        recorder.note(Record::Member(member("c", 4)));
        commit_and_flush(&mut recorder, marks(13)).await;
        assert_eq!(
            recorder.watch().status().records,
            4,
            "a member, an event, its origin and a query"
        );
        finish(recorder).await;
        let contents = snapshot::read(&killed).unwrap();
        assert!(!contents.left && contents.memory.members == [member("c", 4)]);
    });
}

#[test]
fn the_dry_run_predicts_whether_a_start_will_rejoin() {
    use MemberStatus::{Alive, Failed};
    for (name, status, has_left, rejoin_after_leave, rejoins, skips_rejoin_after_leave) in [
        ("a", Alive, false, false, true, false),
        ("a", Failed, false, false, false, false),
        ("a", Alive, true, false, false, true),
        ("a", Alive, true, true, true, false),
        ("clone", Alive, false, false, false, false),
    ] {
        let (_directory, path) = temp_snapshot_path();
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(MemberRecord {
            status,
            ..member("b", 3)
        }));
        commit(&mut recorder, marks(10), has_left);
        block_on(finish(recorder));

        let mut config = SnapshotConfig::new(&path, name);
        if rejoin_after_leave {
            config.rejoin = Rejoin::Always;
        }
        let predicted = snapshot::Preview::read(&config).has_members_to_rejoin;
        let restored = Restored::open(config).unwrap();

        assert_eq!(
            (
                predicted,
                restored.has_members_to_rejoin(),
                restored.skips_rejoin_after_leave
            ),
            (rejoins, rejoins, skips_rejoin_after_leave),
            "{name}, {status:?}, left: {has_left}, rejoin: {rejoin_after_leave}"
        );
        block_on(finish(restored.recorder.unwrap()));
    }
}

/// Peers can push a clock beyond the limit in several steps. The cluster continues from that value, so a restarted
/// node must too.
#[test]
fn clocks_beyond_the_protocol_limit_are_restored() {
    let (_directory, path) = temp_snapshot_path();
    let far = MAX_LTIME + MAX_LTIME_STEP;
    let mut peer = member("b", far);
    let seen = event(far, 0, 10);
    peer.incarnation = MAX_INCARNATION + 2 * MAX_INCARNATION_STEP;
    let marks = Marks {
        incarnation: MAX_INCARNATION + 2 * MAX_INCARNATION_STEP,
        member: far + 1,
        event: far + MAX_LTIME_STEP,
        query: far + 1,
        event_floor: far,
        query_floor: far,
    };

    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(peer.clone()));
        recorder.note(Record::Event(seen.clone()));
        recorder.note(Record::Query((far, 1)));
        commit_and_flush(&mut recorder, marks).await;
        finish(recorder).await;
    });

    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [] as [&str; 0]);
    let expected = PersistedState {
        marks,
        members: vec![peer],
        events: vec![seen],
        queries: vec![(far, 1)],
        ..PersistedState::default()
    };
    assert_eq!(loaded.memory, expected);
    block_on(finish(recorder));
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

fn collect_files(path: &Path, files: &mut Vec<PathBuf>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            collect_files(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// Writes a snapshot in many flushes, and returns the expected state after each.
fn write_history(path: &Path) -> Vec<PersistedState> {
    let mut store = InMemoryStore::default();
    let mut states = vec![PersistedState::default()];
    block_on(async {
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
                store.apply(record.clone());
                recorder.note(record);
            }
            store.mark(marks(step));
            commit_and_flush(&mut recorder, marks(step)).await;
            states.push(sorted(store.persisted_state()));
        }
        finish(recorder).await;
    });
    states
}

/// Hosts that are cloned from an image with a snapshot in it have other names, and must not join the old
/// cluster.
#[test]
fn a_cloned_snapshot_restores_clocks_but_no_members() {
    let (_directory, path) = temp_snapshot_path();
    let other = |node: &str| SnapshotConfig {
        node: node.to_owned(),
        ..settings(&path)
    };
    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        recorder.note(Record::Event(event(5, 0, 1)));
        commit_and_flush(&mut recorder, marks(10)).await;
        finish(recorder).await;
        let first = snapshot::read(&path).unwrap().identity;
        assert_ne!(first, 0);

        let (loaded, recorder) = snapshot::open(other("clone"), NOW).unwrap();
        assert_eq!(loaded.memory.members, []);
        assert_eq!(loaded.memory.marks, marks(10));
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
fn reading_a_snapshot_modifies_no_file() {
    let (_directory, path) = temp_snapshot_path();
    write_history(&path);
    let state = |path: &Path| {
        let mut files = Vec::new();
        collect_files(path, &mut files);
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
fn snapshot_files_are_accessible_only_to_their_owner() {
    use std::os::unix::fs::PermissionsExt;
    let (_directory, path) = temp_snapshot_path();
    let check = || {
        let mut files = Vec::new();
        collect_files(&path, &mut files);
        assert!(files.len() >= 5, "{files:?}");
        for file in files
            .iter()
            .map(PathBuf::as_path)
            .chain([path.as_path(), &path.join(STORE_DIR)])
        {
            let mode = fs::metadata(file).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{} has {mode:o}", file.display());
        }
        files
    };

    block_on(finish(open(&path).1));
    for file in check() {
        fs::set_permissions(file, fs::Permissions::from_mode(0o644)).unwrap();
    }
    for directory in [&path, &path.join(STORE_DIR)] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }

    block_on(finish(open(&path).1));
    check();
}

/// The process that is recorded in the `owner` file may have exited since.
#[cfg(target_os = "linux")]
#[test]
fn an_exited_process_is_not_reported_as_the_lock_holder() {
    let (_directory, path) = temp_snapshot_path();
    block_on(finish(open(&path).1));
    // No process has this ID. A real child would briefly inherit the locks of the tests that run in parallel.
    fs::write(path.join("owner"), format!("{}\na\n", i32::MAX)).unwrap();
    let lock = fs::File::open(path.join("lock")).unwrap();
    lock.lock().unwrap();

    let expected = format!("snapshot {} is in use by another process", path.display());
    assert_eq!(snapshot::read(&path).unwrap_err().to_string(), expected);
}

#[test]
fn unrelated_files_in_the_snapshot_directory_are_preserved() {
    let (_directory, path) = temp_snapshot_path();
    fs::create_dir(&path).unwrap();
    fs::write(path.join(".nfs000000000001"), "x").unwrap();
    block_on(finish(open(&path).1));
    fs::write(path.join("core.4711"), "x").unwrap();

    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [] as [&str; 0]);
    block_on(finish(recorder));
    assert!(path.join("core.4711").exists() && path.join(".nfs000000000001").exists());
}

#[test]
fn a_store_of_a_later_schema_is_refused_untouched() {
    let (_directory, path) = temp_snapshot_path();
    block_on(finish(open(&path).1));
    let store = path.join(STORE_DIR);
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
fn an_oversized_store_is_compacted() {
    let (_directory, path) = temp_snapshot_path();
    block_on(async {
        let (_, mut recorder) = open(&path);
        let watch = recorder.watch();
        let names: Vec<String> = (0..20_000).map(|number| format!("node-{number:0>100}")).collect();
        for name in &names {
            let mut member = member(name, 1);
            Arc::get_mut(&mut member.facts).unwrap().meta = vec![1; 500].into();
            recorder.note(Record::Member(member));
        }
        commit_and_flush(&mut recorder, marks(5)).await;
        let full = watch.status().bytes;
        assert!(full > 12 << 20, "{full} bytes");

        for name in &names[10..] {
            recorder.note(Record::ForgetMember(name.as_str().into()));
        }
        commit_and_flush(&mut recorder, marks(6)).await;

        let deadline = Instant::now() + TIMEOUT;
        let mut step = 7;
        while watch.status().bytes > 8 << 20 {
            assert!(Instant::now() < deadline, "{:?}", watch.status());
            commit_and_flush(&mut recorder, marks(step)).await;
            step += 1;
        }

        recorder.note(Record::Query((3, 3)));
        commit_and_flush(&mut recorder, marks(step)).await;
        finish(recorder).await;

        let contents = snapshot::read(&path).unwrap();
        assert!(contents.bytes <= 8 << 20);
        assert_eq!(contents.memory.members.len(), 10);
        assert_eq!(contents.memory.queries, [(3, 3)]);
        assert_eq!(contents.memory.marks, marks(step));
    });
}
