//! Tests of opening a snapshot, for each combination of conditions of the store and the log.

use super::*;

/// The state of one copy of a snapshot in which a first run has stored "b", and a second run "c".
#[derive(Clone, Copy, Debug)]
enum Condition {
    Intact,
    Missing,
    /// The copy is unchanged since the first run.
    Outdated,
    /// The entry of "c" is invalid in the store, or truncated in the log.
    Damaged,
    Unreadable,
}

use Condition::{Damaged, Intact, Missing, Outdated, Unreadable};

/// Opens the snapshot, records one member, and closes it again.
fn record_member(path: &Path, name: &str) {
    let (_, mut recorder) = open(path);
    recorder.note(Record::Member(member(name, 3)));
    commit(&mut recorder, marks(10), false);
    block_on(finish(recorder));
}

fn snapshot_with(store: Condition, log: Condition) -> (tempfile::TempDir, PathBuf) {
    let (directory, path) = temp_snapshot_path();
    let first_run = directory.path().join("first-run");
    record_member(&path, "b");
    copy(&path, &first_run);
    record_member(&path, "c");

    match store {
        Intact => {}
        Missing => fs::remove_dir_all(path.join(STORE_DIR)).unwrap(),
        Outdated => {
            fs::remove_dir_all(path.join(STORE_DIR)).unwrap();
            copy(&first_run.join(STORE_DIR), &path.join(STORE_DIR));
        }
        Damaged => {
            let database = sled::open(path.join(STORE_DIR)).unwrap();
            database.open_tree("members").unwrap().insert("c", "x").unwrap();
            database.flush().unwrap();
        }
        Unreadable => fs::write(path.join(DATABASE_FILE), "x").unwrap(),
    }

    match log {
        Intact => {}
        Missing => fs::remove_file(path.join(LOG_FILE)).unwrap(),
        Outdated => fs::rename(first_run.join(LOG_FILE), path.join(LOG_FILE)).unwrap(),
        Damaged => {
            let bytes = fs::read(path.join(LOG_FILE)).unwrap();
            fs::write(path.join(LOG_FILE), &bytes[..bytes.len() - 1]).unwrap();
        }
        Unreadable => fs::write(path.join(LOG_FILE), "x").unwrap(),
    }
    (directory, path)
}

#[test]
fn a_start_uses_the_best_copy_and_warns_once_of_damage() {
    // The store and the log; then the number of members, whether the store is set aside, and the warning.
    for (store, log, members, is_set_aside, warning) in [
        (Intact, Missing, 2, false, None),
        (Intact, Outdated, 2, false, None),
        (Intact, Damaged, 2, false, None),
        (Intact, Unreadable, 2, false, Some("is being rewritten")),
        (Missing, Intact, 2, false, Some("its log has all 2 entries")),
        (Missing, Missing, 0, false, None),
        (Missing, Unreadable, 0, false, Some("0 entries were recovered")),
        (Outdated, Intact, 2, true, Some("behind the last flush")),
        (Damaged, Intact, 2, true, Some("its log has all 2 entries")),
        (Damaged, Missing, 1, true, Some("its log is also damaged")),
        (Unreadable, Damaged, 1, true, Some("last write may be missing")),
    ] {
        let (_directory, path) = snapshot_with(store, log);

        let (loaded, recorder) = open(&path);
        block_on(finish(recorder));

        let what = format!("{store:?} store, {log:?} log: {:?}", loaded.warnings);
        assert_eq!(loaded.memory.members.len(), members, "{what}");
        assert_eq!(loaded.set_aside.is_some(), is_set_aside, "{what}");
        assert_eq!(loaded.warnings.len(), usize::from(warning.is_some()), "{what}");
        if let Some(warning) = warning {
            assert!(loaded.warnings[0].contains(warning), "{what}");
        }
    }
}

/// A lock stands in for a full or read-only disk, because it needs no privileges and also stops root. A start waits
/// ten seconds for it, so the cases run in parallel.
#[cfg(target_os = "linux")]
#[test]
fn a_locked_store_is_left_untouched_and_copied_if_the_log_is_incomplete() {
    std::thread::scope(|scope| {
        for (store, log, members) in [
            (Intact, Outdated, Some(1)),
            (Intact, Missing, Some(2)),
            (Intact, Damaged, Some(2)),
            (Unreadable, Missing, Some(0)),
            (Unreadable, Unreadable, None),
        ] {
            scope.spawn(move || {
                let (_directory, path) = snapshot_with(store, log);
                assert_eq!(
                    members_with_locked_store(&path),
                    members,
                    "{store:?} store, {log:?} log"
                );
            });
        }
    });
}

/// The number of members that a start finds while the store is locked; `None` if the start fails.
#[cfg(target_os = "linux")]
fn members_with_locked_store(path: &Path) -> Option<usize> {
    let before = fs::read(path.join(DATABASE_FILE)).unwrap();
    let lock = fs::File::open(path.join(DATABASE_FILE)).unwrap();
    lock.lock().unwrap();

    let opened = snapshot::open(settings(path), NOW);
    assert!(
        fs::read(path.join(DATABASE_FILE)).unwrap() == before,
        "the store has changed"
    );

    let (loaded, recorder) = opened.ok()?;
    assert_ne!(recorder.watch().status().state, State::Recording);
    block_on(recorder.finish(TIMEOUT));
    Some(loaded.memory.members.len())
}

#[test]
fn the_left_flag_survives_a_restart_only_with_members_to_rejoin() {
    for (has_left, has_member, is_kept) in [(true, true, true), (true, false, false), (false, true, false)] {
        let (_directory, path) = temp_snapshot_path();
        let (_, mut recorder) = open(&path);
        if has_member {
            recorder.note(Record::Member(member("b", 3)));
        }
        commit(&mut recorder, marks(10), has_left);
        block_on(finish(recorder));

        block_on(finish(open(&path).1));
        assert_eq!(
            snapshot::read(&path).unwrap().left,
            is_kept,
            "{has_left} {has_member}"
        );
    }
}

/// Older releases import into a store, which is complete once `current` names it.
#[test]
fn an_interrupted_import_by_an_older_release_is_completed() {
    let (_directory, path) = snapshot_with(Intact, Missing);
    fs::write(path.join("current"), STORE_DIR).unwrap();
    fs::rename(&path, path.with_extension("importing")).unwrap();

    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.memory.members.len(), 2);
    block_on(finish(recorder));
}
