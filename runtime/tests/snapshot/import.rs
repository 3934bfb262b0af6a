//! Tests of importing Serf's text snapshot.

use super::*;

const SERF_SNAPSHOT: &str = "alive: a 10.0.0.1:7946\nalive: b 10.0.0.2:7946\nalive: c 10.0.0.3:7946\n\
                    not-alive: c\nclock: 77\nevent-clock: 5\nquery-clock: 6\n";

#[test]
fn an_import_warns_only_of_skipped_lines() {
    let (_directory, path) = temp_snapshot_path();
    fs::write(&path, format!("{SERF_SNAPSHOT}{}", "clock: x\n".repeat(23))).unwrap();

    let (loaded, recorder) = open(&path);
    assert_eq!(loaded.warnings[20..], ["more snapshot lines were skipped: 3"]);
    block_on(finish(recorder));
}

#[test]
fn a_serf_snapshot_is_imported_once_and_backed_up() {
    let (directory, path) = temp_snapshot_path();
    let kept = directory.path().join("snapshot.serf-imported");
    fs::write(&path, SERF_SNAPSHOT).unwrap();
    fs::write(&kept, "an older one").unwrap();

    block_on(async {
        let (loaded, recorder) = open(&path);
        let backup = loaded.imported.unwrap();
        assert_ne!(backup, kept);
        assert_eq!(fs::read_to_string(&kept).unwrap(), "an older one");
        assert_eq!(fs::read_to_string(&backup).unwrap(), SERF_SNAPSHOT);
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
    let (directory, path) = temp_snapshot_path();
    let staging = directory.path().join("snapshot.importing");
    let kept = directory.path().join("snapshot.serf-imported");
    let members_of = |loaded: &Loaded| loaded.memory.members.len();

    // A crash between the two renames: Serf's file has been moved, and the staged snapshot is complete.
    fs::write(&path, SERF_SNAPSHOT).unwrap();
    block_on(finish(open(&path).1));
    fs::rename(&path, &staging).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 1);
    assert!(!staging.exists());
    block_on(finish(recorder));

    // A crash before the first rename: both exist, and Serf's file wins.
    fs::rename(&path, &staging).unwrap();
    fs::remove_file(&kept).unwrap();
    fs::write(&path, format!("{SERF_SNAPSHOT}alive: d 10.0.0.4:7946\n")).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 2);
    assert!(!staging.exists() && kept.exists());
    block_on(finish(recorder));

    // A crash before the staged snapshot was complete.
    fs::rename(&path, &staging).unwrap();
    fs::remove_file(staging.join(LOG_FILE)).unwrap();
    fs::write(&path, SERF_SNAPSHOT).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 1);
    block_on(finish(recorder));

    // The same crash, but Serf's file was then removed, so there is nothing to import.
    fs::rename(&path, &staging).unwrap();
    fs::remove_file(staging.join(LOG_FILE)).unwrap();
    let (loaded, recorder) = open(&path);
    assert_eq!(members_of(&loaded), 0);
    assert!(!staging.exists());
    block_on(finish(recorder));
}
