//! `kill -9` at random points: the snapshot keeps its guarantees (docs/internals/storage.md#the-snapshot) over hundreds
//! of restarts.
//!
//! An encrypted agent, the *subject*, is killed and restarted in each round. A *run* is one of its processes. Meanwhile
//! it and two peers send events and queries, tags change, and other members join, leave and fail. An observer fetches
//! the subject's state right before each kill and right after each start. The checks use only these observations
//! (`crash/history.rs`). The last tests corrupt the snapshot as a bug would, and expect the checks to notice.

mod cluster;
mod history;
mod observations;
mod observer;
mod subject;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{Kind, TIMEOUT, eventually};
use cluster::{Cluster, REJOIN_TIMEOUT, Request};
use fyrd_core::node::memory::{Commit, Record};
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::{self, Recorder};
use history::{Guarantee, StoredState, Violation};
use subject::{SUBJECT, copy_directory};

/// Rounds per seed. The four seeds make 200 kills in total.
const ROUNDS: usize = 50;

/// Replaces [`REJOIN_TIMEOUT`] where an injected fault is expected to prevent the rejoin or the delivery.
const FAILED_REJOIN_TIMEOUT: Duration = Duration::from_secs(6);

#[test]
fn random_kills_break_no_guarantee_with_seed_1() {
    run_crash_rounds(Kind::Fyrd, 1);
}

#[test]
fn random_kills_break_no_guarantee_with_seed_2() {
    run_crash_rounds(Kind::Fyrd, 2);
}

#[test]
fn random_kills_break_no_guarantee_with_seed_3() {
    run_crash_rounds(Kind::Fyrd, 3);
}

/// One of the peers is Serf.
#[test]
#[ignore = "tools"]
fn random_kills_break_no_guarantee_with_a_serf_peer() {
    run_crash_rounds(Kind::Serf, 4);
}

/// The number of rounds. Raise it with `FYRD_CRASH_ROUNDS` to look for rare bugs.
fn rounds() -> usize {
    std::env::var("FYRD_CRASH_ROUNDS").map_or(ROUNDS, |text| text.parse().expect("a number of rounds"))
}

fn run_crash_rounds(second_peer: Kind, seed: u64) {
    let mut cluster = Cluster::new(second_peer, seed);
    for round in 0..rounds() {
        cluster.round(round);
    }
    let violations = cluster.finish();
    assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
}

/// Applies `fault` to the snapshot between a kill and the restart, and asserts that exactly the `expected` guarantees
/// are violated.
#[track_caller]
fn assert_fault_detected(fault: impl FnOnce(&mut Cluster), expected: &[Guarantee]) {
    assert_fault_detected_filtered(fault, |_| true, expected);
}

/// Like [`assert_fault_detected`], but considers only the violations that `counts` accepts.
#[track_caller]
fn assert_fault_detected_filtered(
    fault: impl FnOnce(&mut Cluster),
    counts: impl Fn(&Violation) -> bool,
    expected: &[Guarantee],
) {
    let mut cluster = Cluster::new(Kind::Fyrd, 5);
    cluster.observe_and_kill();
    cluster.record_snapshot();
    let before = cluster.subject.file("before");
    copy_directory(&cluster.subject.store(), &before).expect("a copy");

    cluster.restart(false, true);
    cluster.wait_for_convergence(REJOIN_TIMEOUT);
    cluster.send_request(Request::Event);
    cluster.send_request(Request::Query);
    cluster.send_request(Request::Tags);
    cluster.send_event_from_peer(0);
    eventually("all is handled", TIMEOUT, || match cluster.subject.handled() {
        handled if handled.len() == 3 => Ok(()),
        handled => Err(format!("{handled:?}")),
    });
    cluster.wait_until_stored();

    cluster.observe_and_kill();
    fault(&mut cluster);
    cluster.record_snapshot();
    cluster.send_missed_events(2);

    cluster.restart(false, true);
    let lost = |guarantee: &Guarantee| expected.contains(guarantee);
    let timeout = |must_fail| {
        if must_fail {
            FAILED_REJOIN_TIMEOUT
        } else {
            REJOIN_TIMEOUT
        }
    };
    cluster.wait_for_rejoin(timeout(lost(&Guarantee::Rejoined)));
    cluster.wait_for_missed_events(
        true,
        timeout(lost(&Guarantee::Rejoined) || lost(&Guarantee::Delivered)),
    );

    let violations = cluster.check_history();
    let guarantees: BTreeSet<Guarantee> = violations
        .iter()
        .filter(|violation| counts(violation))
        .map(|violation| violation.guarantee)
        .collect();
    assert_eq!(
        guarantees.into_iter().collect::<Vec<_>>(),
        expected,
        "{violations:#?}"
    );
}

/// Changes a snapshot through the product's own API.
fn rewrite(cluster: &Cluster, change: impl FnOnce(&mut Recorder, &StoredState)) {
    let stored = cluster.subject.stored();
    let settings = snapshot::SnapshotConfig::new(&cluster.subject.store(), SUBJECT);
    cluster.runtime.block_on(async {
        let (_, mut recorder) = snapshot::open(settings, Time::ZERO).expect("the store");
        change(&mut recorder, &stored);
        recorder.commit(Commit {
            number: 1,
            ..Commit::default()
        });
        recorder.finish(TIMEOUT).await;
    });
}

#[test]
fn the_history_checker_accepts_an_intact_snapshot() {
    assert_fault_detected(|_| {}, &[]);
}

/// Simulates a bug that flushes clocks only after sending the messages that carry them.
#[test]
fn the_history_checker_detects_a_rolled_back_snapshot() {
    let roll_back = |cluster: &mut Cluster| {
        copy_directory(&cluster.subject.file("before"), &cluster.subject.store()).expect("the older store");
    };
    assert_fault_detected(roll_back, &[Guarantee::Kept, Guarantee::Forward, Guarantee::Once]);
}

#[test]
fn the_history_checker_detects_events_and_queries_missing_from_the_snapshot() {
    let forget = |cluster: &mut Cluster| {
        rewrite(cluster, |recorder, stored| {
            assert!(!stored.events.is_empty() && !stored.queries.is_empty());
            for (ltime, _) in &stored.events {
                recorder.note(Record::ForgetEvents(*ltime));
            }
            for ltime in &stored.queries {
                recorder.note(Record::ForgetQueries(*ltime));
            }
        });
    };
    assert_fault_detected(forget, &[Guarantee::Kept, Guarantee::Once]);
}

#[test]
fn the_history_checker_detects_members_missing_from_the_snapshot() {
    let forget = |cluster: &mut Cluster| {
        rewrite(cluster, |recorder, stored| {
            assert_eq!(stored.members.len(), 2);
            for name in stored.members.keys() {
                recorder.note(Record::ForgetMember(name.as_str().into()));
            }
        });
    };
    // Gossip may still bring some of the missed events.
    let delivered = |violation: &Violation| violation.guarantee != Guarantee::Delivered;
    assert_fault_detected_filtered(forget, delivered, &[Guarantee::Kept, Guarantee::Rejoined]);
}

#[test]
fn the_history_checker_detects_a_first_contact_that_is_too_late() {
    const HOUR_MS: u64 = 3_600_000;
    let postpone = |cluster: &mut Cluster| {
        let contents = snapshot::read(&cluster.subject.store()).expect("the store");
        let mut install = contents.memory.install.expect("an install");
        install.since = Some(install.time + HOUR_MS);
        rewrite(cluster, |recorder, _| recorder.note(Record::Install(install)));
    };
    assert_fault_detected(postpone, &[Guarantee::Delivered]);
}
