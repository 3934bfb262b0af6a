//! Tests of the state that is set aside when a node with another name opens a snapshot.

use super::*;

/// Runs a node that records these changes. Returns what it has found.
fn run_as(path: &Path, name: &str, records: &[Record]) -> Loaded {
    let (loaded, mut recorder) = snapshot::open(SnapshotConfig::new(path, name), NOW).unwrap();
    for record in records {
        recorder.note(record.clone());
    }
    commit(&mut recorder, marks(10), false);
    block_on(finish(recorder));
    loaded
}

fn first_run(path: &Path) {
    run_as(
        path,
        "a",
        &[
            Record::Member(member("peer", 3)),
            Record::Event(event(1, 0, 4)),
            Record::Install(install(1)),
        ],
    );
}

/// The running agent deletes the state at that event too, but it may crash first.
#[test]
fn a_name_gets_its_members_and_identity_back_only_if_no_event_was_handled_meanwhile() {
    for (records, is_restored) in [(vec![], true), (vec![Record::Event(event(2, 0, 4))], false)] {
        let (_directory, path) = temp_snapshot_path();
        first_run(&path);
        let identity = snapshot::read(&path).unwrap().identity;
        assert_eq!(run_as(&path, "b", &records).memory.members, []);

        let predicted = snapshot::Preview::read(&settings(&path)).has_members_to_rejoin;
        let loaded = run_as(&path, "a", &[]);
        let is_same = snapshot::read(&path).unwrap().identity == identity;
        assert_eq!(
            [
                predicted,
                !loaded.memory.members.is_empty(),
                !loaded.is_foreign,
                is_same
            ],
            [is_restored; 4]
        );
        assert_eq!(loaded.memory.events.len(), 1 + records.len());
        assert_eq!(loaded.memory.install == Some(install(1)), is_restored);
    }
}

#[test]
fn only_the_last_four_names_are_kept() {
    let (_directory, path) = temp_snapshot_path();
    first_run(&path);
    for name in ["b", "c", "d", "e"] {
        run_as(&path, name, &[]);
    }
    assert_eq!(run_as(&path, "f", &[]).former_names, ["e", "d", "c", "b"]);
    assert!(run_as(&path, "a", &[]).is_foreign);
}

#[test]
fn a_run_without_the_snapshot_expires_all_names() {
    let (_directory, path) = temp_snapshot_path();
    first_run(&path);
    run_as(&path, "b", &[]);
    let agent = snapshot::placement::AgentIdentity::new("b", ([127, 0, 0, 1], 7946).into(), "");
    snapshot::placement::leave_note(&path, &agent, snapshot::placement::Note::None).unwrap();

    let loaded = run_as(&path, "a", &[]);
    assert!(loaded.memory.members.is_empty() && loaded.former_names.is_empty());
    assert_eq!(loaded.memory.marks.event_floor, loaded.memory.marks.event);
}
