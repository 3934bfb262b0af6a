//! The snapshot on a disk that fills up or turns read-only: the recording stops, and begins again.
//!
//! Each test runs itself again in a mount namespace, where it can mount a small disk.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use fyrd_core::node::StoreStatus;
use fyrd_core::node::memory::{Commit, EventRole, InMemoryStore, Marks, Record, SeenEvent};
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::snapshot::{self, Recorder, SnapshotConfig, State};

use crate::support::tier::unshare;
const TIMEOUT: Duration = Duration::from_secs(90);
const NOW: Time = Time::from_nanos(1_700_000_000_000_000_000);
const DISK_VARIABLE: &str = "FYRD_TEST_DISK";

/// Runs a test of this file again on a small disk. Returns the path of the disk to that second run.
fn on_a_small_disk(test: &str) -> Option<PathBuf> {
    if let Some(disk) = std::env::var_os(DISK_VARIABLE) {
        return Some(disk.into());
    }
    let directory = tempfile::tempdir().unwrap();

    let status = Command::new("timeout")
        .arg("300")
        .args(unshare("--mount"))
        .args([
            "sh",
            "-c",
            "mount -t tmpfs -o size=12m none \"$0\" && exec \"$@\"",
        ])
        .arg(directory.path())
        .arg(std::env::current_exe().unwrap())
        .args([
            "--exact",
            &format!("snapshot::full_disk::{test}"),
            "--include-ignored",
            "--nocapture",
        ])
        .env(DISK_VARIABLE, directory.path())
        .status();
    assert!(status.unwrap().success(), "{test} on a small disk");
    None
}

fn settings(path: &Path) -> SnapshotConfig {
    SnapshotConfig::new(path, "a")
}

fn marks(ltime: u64) -> Marks {
    Marks {
        incarnation: 1,
        member: ltime,
        event: ltime,
        query: ltime,
        ..Marks::default()
    }
}

/// Acts as the driver: gives records to the recorder, and all of them when it asks for everything.
struct FakeDriver {
    recorder: Recorder,
    store: InMemoryStore,
    ltime: u64,
    commits: u64,
}

impl FakeDriver {
    fn open(path: &Path) -> FakeDriver {
        let (loaded, recorder) = snapshot::open(settings(path), NOW).unwrap();
        let mut store = InMemoryStore::default();
        let persisted = loaded.memory;
        persisted
            .events
            .into_iter()
            .for_each(|event| store.apply(Record::Event(event)));
        store.mark(persisted.marks);
        FakeDriver {
            recorder,
            store,
            ltime: persisted.marks.event,
            commits: 0,
        }
    }

    /// Records an event.
    fn record_event(&mut self) {
        self.ltime += 1;
        let event = SeenEvent {
            early_id: Default::default(),
            ltime: self.ltime - 1,
            place: 0,
            name: "deploy".into(),
            payload: vec![7; 3_000].into(),
            stamp: self.ltime,
            sender: Some("peer".into()),
            role: EventRole::Received,
        };
        let mut records = vec![Record::Event(event)];
        if self.ltime > 100 {
            records.push(Record::ForgetEvents(self.ltime - 100));
        }
        for record in records {
            self.store.apply(record.clone());
            self.recorder.note(record);
        }
        self.store.mark(marks(self.ltime));
        self.commit();
    }

    fn commit(&mut self) {
        self.commits += 1;
        self.recorder.commit(Commit {
            number: self.commits,
            marks: marks(self.ltime),
            hurry: true,
            ..Commit::default()
        });
    }

    fn handle_store_update(&mut self, status: StoreStatus) {
        if status == StoreStatus::WantsEverything {
            for event in self.store.persisted_state().events {
                self.recorder.note(Record::Event(event));
            }
            self.commit();
        }
    }

    fn is_recording(&self) -> bool {
        self.recorder.watch().status().state == State::Recording
    }

    fn durable(&self) -> Marks {
        self.recorder.watch().status().durable
    }

    /// Waits for a condition, and answers the recorder meanwhile.
    async fn until(&mut self, what: &str, mut condition: impl FnMut(&FakeDriver) -> bool) {
        let until = Instant::now() + TIMEOUT;
        loop {
            if condition(self) {
                return;
            }
            let status = self.recorder.watch().status();
            assert!(Instant::now() < until, "not {what}: {status:?}");
            tokio::select! {
                status = self.recorder.next_status() => self.handle_store_update(status),
                () = tokio::time::sleep(Duration::from_millis(20)) => {}
            }
        }
    }

    async fn wait_until_stored(&mut self) {
        let marks = marks(self.ltime);
        self.until("stored", |driver| driver.durable().cover(&marks))
            .await;
    }

    /// Records events until the disk has failed for good. `filler` takes the space that the snapshot frees.
    async fn write_until_failure(&mut self, filler: &Path) {
        let until = Instant::now() + TIMEOUT;
        loop {
            assert!(Instant::now() < until, "the disk takes everything");
            fill(filler);
            self.record_event();
            let marks = marks(self.ltime);
            self.until("stored or failed", |driver| {
                driver.has_failed_for_good() || driver.durable().cover(&marks)
            })
            .await;
            if self.has_failed_for_good() {
                return;
            }
        }
    }

    /// True once the retry that follows a full disk at once has failed too.
    fn has_failed_for_good(&self) -> bool {
        let state = self.recorder.watch().status().state;
        matches!(state, State::Degraded { since, .. } if clock::now().since(since) > Duration::from_secs(1))
    }
}

/// Fills the disk.
fn fill(path: &Path) {
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
}

fn run(command: &str, args: &[&str]) {
    assert!(Command::new(command).args(args).status().unwrap().success());
}

fn degraded_reason(driver: &FakeDriver) -> String {
    match driver.recorder.watch().status().state {
        State::Recording => panic!("it records"),
        State::Degraded { reason, .. } => reason,
    }
}

#[test]
#[ignore = "namespaces"]
fn recording_resumes_when_the_disk_recovers() {
    let Some(disk) = on_a_small_disk("recording_resumes_when_the_disk_recovers") else {
        return;
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let path = disk.join("snapshot");
    let filler = disk.join("filler");
    runtime.block_on(async {
        let mut driver = FakeDriver::open(&path);
        driver.record_event();
        driver.wait_until_stored().await;

        driver.write_until_failure(&filler).await;
        assert_eq!(degraded_reason(&driver), "no space left on device");
        let durable = driver.durable();
        assert!(!durable.cover(&marks(driver.ltime)));

        // The failure that has freed the reserve may count too.
        let failures = driver.recorder.watch().status().failures;
        assert!((1..=2).contains(&failures), "{failures}");

        // The disk turns read-only as well.
        let mount = disk.to_str().unwrap();
        run("mount", &["--bind", mount, mount]);
        run("mount", &["-o", "remount,bind,ro", mount]);
        let read_only = "read-only file system";
        driver
            .until("read-only", |driver| {
                let state = driver.recorder.watch().status().state;
                matches!(state, State::Degraded { reason, .. } if reason == read_only)
            })
            .await;
        assert_eq!(driver.durable(), durable);
        for _ in 0..300 {
            driver.record_event();
        }
        run("umount", &[mount]);
        fs::remove_file(&filler).unwrap();

        driver.wait_until_stored().await;
        assert!(driver.is_recording());
        let status = driver.recorder.watch().status();
        assert_eq!((status.state, status.failures), (State::Recording, failures));
        for _ in 0..200 {
            driver.record_event();
            driver.wait_until_stored().await;
        }
        driver.recorder.finish(TIMEOUT).await;
        assert_eq!(
            snapshot::read(&path).unwrap().memory,
            driver.store.persisted_state()
        );
    });
}

#[test]
#[ignore = "root"]
fn a_start_on_a_full_disk_loads_the_state_and_records_once_there_is_room() {
    let Some(disk) = on_a_small_disk("a_start_on_a_full_disk_loads_the_state_and_records_once_there_is_room")
    else {
        return;
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let path = disk.join("snapshot");
    let filler = disk.join("filler");
    runtime.block_on(async {
        let mut driver = FakeDriver::open(&path);
        for _ in 0..50 {
            driver.record_event();
        }
        driver.wait_until_stored().await;
        driver.recorder.finish(TIMEOUT).await;
        let before = driver.store.persisted_state();

        fill(&filler);
        let mut driver = FakeDriver::open(&path);
        assert_eq!(driver.store.persisted_state(), before);
        driver.write_until_failure(&filler).await;
        fs::remove_file(&filler).unwrap();
        driver.wait_until_stored().await;
        driver.recorder.finish(TIMEOUT).await;
        assert_eq!(
            snapshot::read(&path).unwrap().memory,
            driver.store.persisted_state()
        );

        let mount = disk.to_str().unwrap();
        run("mount", &["-o", "remount,ro", mount]);
        let read_only = FakeDriver::open(&path);
        assert_eq!(read_only.store.persisted_state(), driver.store.persisted_state());
        assert!(!read_only.is_recording());
        assert_eq!(degraded_reason(&read_only), "read-only file system");
        // A new snapshot starts there as well.
        let other = FakeDriver::open(&disk.join("other"));
        assert!(!other.is_recording());
        assert_eq!(degraded_reason(&other), "read-only file system");
    });
}

/// Snapshots of older versions have no log.
#[test]
#[ignore = "namespaces"]
fn a_store_with_a_missing_or_damaged_log_is_read_on_a_full_disk() {
    let Some(disk) = on_a_small_disk("a_store_with_a_missing_or_damaged_log_is_read_on_a_full_disk") else {
        return;
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let filler = disk.join("filler");
    for damage in ["none", "noise", "cut"] {
        let path = disk.join(damage);
        runtime.block_on(async {
            let mut driver = FakeDriver::open(&path);
            for _ in 0..50 {
                driver.record_event();
                driver.wait_until_stored().await;
            }
            driver.recorder.finish(TIMEOUT).await;

            let log = path.join("essence-1");
            let mut bytes = fs::read(&log).unwrap();
            let middle = bytes.len() / 2;
            match damage {
                "noise" => bytes[middle..middle + 100].fill(7),
                _ => bytes.truncate(middle),
            }
            fs::write(&log, bytes).unwrap();
            if damage == "none" {
                fs::remove_file(&log).unwrap();
            }
            fs::remove_file(path.join(".reserve")).unwrap();
            fill(&filler);

            let mut next = FakeDriver::open(&path);
            assert_eq!(
                next.store.persisted_state(),
                driver.store.persisted_state(),
                "{damage}"
            );
            assert_eq!(degraded_reason(&next), "no space left on device", "{damage}");

            fs::remove_file(&filler).unwrap();
            next.record_event();
            next.wait_until_stored().await;
            next.recorder.finish(TIMEOUT).await;
            assert_eq!(
                snapshot::read(&path).unwrap().memory,
                next.store.persisted_state()
            );
            fs::remove_dir_all(&path).unwrap();
        });
    }
}

/// Starting with an empty state would overwrite the store once the disk is writable again.
#[test]
#[ignore = "namespaces"]
fn opening_a_snapshot_fails_if_its_store_is_read_only_and_its_log_is_corrupt() {
    let Some(disk) =
        on_a_small_disk("opening_a_snapshot_fails_if_its_store_is_read_only_and_its_log_is_corrupt")
    else {
        return;
    };
    fs::create_dir(disk.join("gen-000001")).unwrap();
    fs::write(disk.join("essence-1"), "noise").unwrap();
    run("mount", &["-o", "remount,ro", disk.to_str().unwrap()]);
    let error = snapshot::open(settings(&disk), NOW).unwrap_err().to_string();
    assert!(error.ends_with("gen-000001: read-only file system"), "{error}");
}

#[test]
#[ignore = "namespaces"]
fn a_mounted_snapshot_of_serf_is_read_and_the_status_asks_for_a_directory() {
    let Some(disk) =
        on_a_small_disk("a_mounted_snapshot_of_serf_is_read_and_the_status_asks_for_a_directory")
    else {
        return;
    };
    let path = disk.join("snapshot");
    fs::write(&path, "event-clock: 5\n").unwrap();
    run(
        "mount",
        &["--bind", path.to_str().unwrap(), path.to_str().unwrap()],
    );
    let driver = FakeDriver::open(&path);
    assert_eq!(driver.ltime, 6);
    assert!(degraded_reason(&driver).ends_with("mount a directory instead"));
}
