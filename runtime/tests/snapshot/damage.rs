//! Tests of recovery from damaged or outdated snapshot files.

use super::*;

/// Damages one file at random, and returns a description of the damage.
fn damage_random_file(rng: &mut Xoshiro256PlusPlus, path: &Path) -> String {
    let mut files = Vec::new();
    collect_files(path, &mut files);
    let database = files.iter().find(|file| file.ends_with("db")).unwrap();
    // Prefer the database, which has most of the bytes.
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

/// Opens a damaged snapshot, and asserts that nothing is lost and recording continues. Returns whether the store was
/// set aside.
fn assert_recovers(path: &Path, states: &[PersistedState], what: &str) -> bool {
    let started = Instant::now();
    let (loaded, mut recorder) = open(path);
    // Opening times out after 60 s if sled hangs. A busy machine may need a few seconds.
    assert!(started.elapsed() < Duration::from_secs(50), "{what}: too long");

    let persisted = sorted(loaded.memory);
    assert_eq!(Some(&persisted), states.last(), "{what}: {:?}", loaded.warnings);
    if let Some(aside) = &loaded.set_aside {
        assert!(aside.is_dir(), "{what}");
        assert!(!loaded.warnings.is_empty(), "{what}");
    }

    let above = |mark: u64, seen: Option<u64>| seen.is_none_or(|seen| mark > seen);
    let marks_now = persisted.marks;
    assert!(
        above(
            marks_now.event,
            persisted.events.iter().map(|event| event.ltime).max()
        ) && above(
            marks_now.query,
            persisted.queries.iter().map(|query| query.0).max()
        ) && above(
            marks_now.member,
            persisted.members.iter().map(|member| member.status_ltime).max()
        ),
        "{what}: a clock behind what was seen: {persisted:?}"
    );

    block_on(async {
        recorder.note(Record::Member(member("later", 1)));
        commit_and_flush(&mut recorder, marks(1_000)).await;
        finish(recorder).await;
    });

    let (again, recorder) = open(path);
    assert_eq!(again.set_aside, None, "{what}");
    assert_eq!(again.memory.marks, marks(1_000), "{what}");
    assert_eq!(again.memory.members.len(), {
        let held = persisted.members.iter();
        held.filter(|member| &*member.facts.name != "later").count() + 1
    });
    block_on(finish(recorder));
    loaded.set_aside.is_some()
}

#[test]
fn damage_to_a_single_file_loses_nothing() {
    let (directory, path) = temp_snapshot_path();
    let states = write_history(&path);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(4);
    let mut set_aside = 0;
    let cases = damage_case_count();

    for case in 0..cases {
        let damaged = directory.path().join(format!("case-{case}"));
        copy(&path, &damaged);
        let what = format!("case {case}: {}", damage_random_file(&mut rng, &damaged));
        set_aside += u32::from(assert_recovers(&damaged, &states, &what));
        fs::remove_dir_all(&damaged).unwrap();
    }

    assert!(set_aside > 0, "none was noticed");
    println!("{set_aside} of {cases} were set aside, and none has lost anything");
}

/// The number of random damage cases. A full run uses 600.
fn damage_case_count() -> u32 {
    std::env::var("FYRD_DAMAGED_PLACES").map_or(40, |cases| cases.parse().unwrap())
}

#[test]
fn data_loss_is_logged_if_both_store_and_log_are_damaged() {
    let (directory, path) = temp_snapshot_path();
    let states = write_history(&path);
    let last = states.last().unwrap();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(6);
    let mut lost = 0;

    for case in 0..damage_case_count().min(100) / 2 {
        let damaged = directory.path().join(format!("case-{case}"));
        copy(&path, &damaged);
        for file in [DATABASE_FILE, LOG_FILE] {
            let mut bytes = fs::read(damaged.join(file)).unwrap();
            let used = bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(1, |last| last + 1);
            let place = rng.random_range(0..used);
            let end = used.min(place + 512);
            rng.fill(&mut bytes[place..end]);
            fs::write(damaged.join(file), bytes).unwrap();
        }

        let (loaded, recorder) = open(&damaged);
        let persisted = sorted(loaded.memory);
        if persisted != *last {
            lost += 1;
            let has_warned = loaded.warnings.iter().any(|line| line.contains("were recovered"));
            assert!(has_warned, "case {case}: {:?}", loaded.warnings);
        }

        block_on(finish(recorder));
        let (again, recorder) = open(&damaged);
        assert_eq!(
            (again.warnings.len(), sorted(again.memory)),
            (0, persisted),
            "case {case}"
        );
        block_on(finish(recorder));
        fs::remove_dir_all(&damaged).unwrap();
    }

    assert!(lost > 0, "the damage was none");
}

#[test]
fn a_crash_before_the_first_store_exists_causes_no_warning() {
    let (_directory, path) = temp_snapshot_path();
    block_on(finish(open(&path).1));
    fs::rename(path.join(STORE_DIR), path.with_extension("removed")).unwrap();

    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings, [""; 0]);
    block_on(finish(recorder));
}

/// sled writes an internal snapshot file each time it opens. A kill or a full disk leaves that file incomplete.
#[test]
fn a_crash_while_sled_opens_the_store_loses_nothing() {
    let (directory, path) = temp_snapshot_path();
    let states = write_history(&path);
    for content in [&b""[..], &[7; 100]] {
        let left = directory.path().join("left");
        copy(&path, &left);
        fs::write(
            left.join(STORE_DIR).join("snap.FFFFFFFFFFFFFFFF.generating"),
            content,
        )
        .unwrap();
        fs::remove_file(left.join(LOG_FILE)).unwrap();

        let read = snapshot::read(&left).unwrap();
        assert_eq!(Some(&sorted(read.memory)), states.last());
        let (loaded, recorder) = open(&left);
        assert_eq!(loaded.warnings, [] as [&str; 0]);
        assert_eq!(Some(&sorted(loaded.memory)), states.last());
        block_on(finish(recorder));
        fs::remove_dir_all(&left).unwrap();
    }
}

/// sled treats damage at the end of its file as an interrupted write, and recovers an older state.
#[test]
fn a_store_that_is_older_than_its_log_is_rebuilt() {
    let (directory, path) = temp_snapshot_path();
    let current = path.join(STORE_DIR);
    let before = directory.path().join("before");
    block_on(async {
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("b", 3)));
        commit_and_flush(&mut recorder, marks(10)).await;
        finish(recorder).await;
        copy(&current, &before);
        let (_, mut recorder) = open(&path);
        recorder.note(Record::Member(member("c", 11)));
        recorder.note(Record::Event(event(12, 0, 10)));
        commit_and_flush(&mut recorder, marks(20)).await;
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
    block_on(finish(recorder));
}

/// A flush syncs the log first.
#[test]
fn a_power_cut_between_the_two_syncs_is_no_damage() {
    let (directory, path) = temp_snapshot_path();
    let current = path.join(STORE_DIR);
    let before = directory.path().join("before");
    block_on(async {
        let (_, mut recorder) = open(&path);
        commit_and_flush(&mut recorder, marks(10)).await;
        copy(&current, &before);
        recorder.note(Record::Event(event(12, 0, 10)));
        commit_and_flush(&mut recorder, marks(20)).await;
        finish(recorder).await;
    });

    fs::remove_dir_all(&current).unwrap();
    copy(&before, &current);

    let (loaded, recorder) = open(&path);
    assert_eq!((loaded.memory.marks, loaded.memory.events.len()), (marks(20), 1));
    assert_eq!(loaded.warnings, [""; 0]);
    assert_eq!(loaded.set_aside, None);
    block_on(finish(recorder));
}

#[test]
fn the_log_of_another_snapshot_does_not_displace_the_store() {
    let [(_directory, path), (_other_directory, other)] = [1, 5].map(|flushes| {
        let (directory, path) = temp_snapshot_path();
        block_on(async {
            let (_, mut recorder) = open(&path);
            for step in 1..=flushes {
                commit_and_flush(&mut recorder, marks(step)).await;
            }
            finish(recorder).await;
        });
        (directory, path)
    });

    fs::copy(other.join(LOG_FILE), path.join(LOG_FILE)).unwrap();

    let (loaded, recorder) = open(&path);
    assert_eq!((loaded.memory.marks, loaded.set_aside), (marks(1), None));
    block_on(finish(recorder));
}

#[test]
fn only_the_newest_damaged_stores_are_kept() {
    let (_directory, path) = temp_snapshot_path();
    write_history(&path);
    let aside = || {
        let names = fs::read_dir(&path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_string_lossy().starts_with("unreadable-"))
            .count()
    };

    for round in 0..MAX_STORES_SET_ASIDE + 2 {
        fs::write(path.join(DATABASE_FILE), "x").unwrap();
        let (loaded, recorder) = open(&path);
        assert!(loaded.set_aside.unwrap().starts_with(&path));
        block_on(finish(recorder));
        assert_eq!(aside(), (round + 1).min(MAX_STORES_SET_ASIDE));
    }
}

#[test]
fn a_truncated_database_loses_nothing() {
    let (directory, path) = temp_snapshot_path();
    let states = write_history(&path);
    let len = fs::metadata(path.join(DATABASE_FILE)).unwrap().len();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(5);
    for case in 0..15 {
        let cut = directory.path().join(format!("cut-{case}"));
        copy(&path, &cut);
        // Truncate within the last segment, as a crash would.
        let to = len - rng.random_range(1..=len.min(512 * 1024));
        let file = fs::OpenOptions::new()
            .write(true)
            .open(cut.join(DATABASE_FILE))
            .unwrap();
        file.set_len(to).unwrap();
        drop(file);

        assert_recovers(&cut, &states, &format!("cut to {to} of {len}"));
    }
}

/// After a crash, sled can recover some pages in an older state than others.
#[test]
fn a_store_with_one_outdated_tree_is_set_aside() {
    for tree in ["members", "seen", "clocks"] {
        for has_log in [true, false] {
            let (_directory, path) = temp_snapshot_path();
            let states = write_history(&path);
            let database = sled::open(path.join(STORE_DIR)).unwrap();
            let behind = database.open_tree(tree).unwrap();
            let (key, _) = behind.first().unwrap().unwrap();
            behind.remove(key).unwrap();
            database.flush().unwrap();
            drop((behind, database));
            if !has_log {
                fs::write(path.join(LOG_FILE), "x").unwrap();
            }

            let (loaded, recorder) = open(&path);

            assert!(loaded.set_aside.is_some(), "{tree}: {loaded:?}");
            assert_eq!(loaded.warnings.len(), 1, "{tree}: {:?}", loaded.warnings);
            let marks = loaded.memory.marks;
            if has_log {
                assert_eq!(Some(&sorted(loaded.memory)), states.last(), "{tree}");
            } else {
                // Some seen events are lost, so all events up to the clock must be ignored, or they could be handled
                // twice.
                assert!(
                    marks.event_floor >= marks.event && marks.event > 40,
                    "{tree}: {marks:?}"
                );
                assert!(
                    marks.query_floor >= marks.query && marks.query > 40,
                    "{tree}: {marks:?}"
                );
            }
            block_on(finish(recorder));
        }
    }
}

/// Older releases write each new store next to the old one, and then record its name in `current`.
#[test]
fn an_older_release_killed_while_switching_stores_loses_nothing() {
    let (directory, path) = temp_snapshot_path();
    let states = write_history(&path);
    let other = directory.path().join("other");
    block_on(finish(open(&other).1));

    // The case, the current store, a second store, the content of `current`, and whether the second store has data.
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
        let killed = directory.path().join("killed");
        copy(&path, &killed);
        fs::rename(killed.join(STORE_DIR), killed.join(current)).unwrap();
        fs::write(killed.join("current"), named).unwrap();
        fs::remove_file(killed.join(LOG_FILE)).unwrap();
        if let Some(second) = second {
            fs::create_dir(killed.join(second)).unwrap();
            if is_written {
                copy(&other.join(STORE_DIR), &killed.join(second));
            }
        }

        let (loaded, recorder) = open(&killed);
        assert_eq!(loaded.warnings, [] as [&str; 0], "{what}");
        assert_eq!(Some(&sorted(loaded.memory)), states.last(), "{what}");
        block_on(finish(recorder));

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

/// Older releases alternate between two log files.
#[test]
fn the_newer_of_two_logs_is_used() {
    let (directory, path) = temp_snapshot_path();
    let before = directory.path().join("before");
    block_on(finish(open(&path).1));
    fs::copy(path.join(LOG_FILE), &before).unwrap();
    let states = write_history(&path);
    fs::rename(path.join(LOG_FILE), path.join("essence-2")).unwrap();
    fs::rename(before, path.join(LOG_FILE)).unwrap();
    fs::remove_dir_all(path.join(STORE_DIR)).unwrap();

    assert_eq!(
        Some(&sorted(snapshot::read(&path).unwrap().memory)),
        states.last()
    );

    let (loaded, recorder) = open(&path);
    assert_eq!(Some(&sorted(loaded.memory)), states.last());
    block_on(finish(recorder));
    assert!(!path.join("essence-2").exists());
}
