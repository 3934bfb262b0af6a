//! `kill -9` at random points: the snapshot keeps its promises (docs/internals/storage.md#the-snapshot) over hundreds of
//! restarts.
//!
//! A real, encrypted agent is killed and started again, round after round. Meanwhile it and two peers fire
//! events and queries, tags change, and other members come, leave and fail. An observer asks the agent for
//! its state right before each kill and right after each start. The checks use only the record of these
//! observations (`crash/history.rs`). The last tests change the snapshot as a bug would, and expect the
//! checks to find it.

mod history;
mod observer;
mod sight;
mod subject;
mod world;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{Kind, TIMEOUT, eventually};
use fyrd_core::node::memory::{Commit, Marks, Record};
use fyrd_core::time::Time;
use fyrd_runtime::snapshot::{self, Recorder};
use history::{Broken, Promise, Stored};
use subject::{SUBJECT, copy_folder};
use world::{LastWord, REJOIN, World};

/// Rounds of each of the four worlds, 200 together.
const ROUNDS: usize = 50;

/// Replaces [`REJOIN`] where a planted fault keeps the subject from meeting its peers or hearing from them.
const NO_REJOIN: Duration = Duration::from_secs(6);

#[test]
fn two_hundred_kills_world_1() {
    survive(Kind::Fyrd, 1);
}

#[test]
fn two_hundred_kills_world_2() {
    survive(Kind::Fyrd, 2);
}

#[test]
fn two_hundred_kills_world_3() {
    survive(Kind::Fyrd, 3);
}

/// One of the peers is the real Serf.
#[test]
#[ignore = "tools"]
fn two_hundred_kills_world_4_with_serf() {
    survive(Kind::Serf, 4);
}

/// FYRD_CRASH_ROUNDS sets more, to look for rare bugs.
fn rounds() -> usize {
    std::env::var("FYRD_CRASH_ROUNDS").map_or(ROUNDS, |text| text.parse().expect("a number of rounds"))
}

fn survive(second_peer: Kind, seed: u64) {
    let mut world = World::new(second_peer, seed);
    for round in 0..rounds() {
        world.round(round);
    }
    let broken = world.end();
    assert!(broken.is_empty(), "seed {seed}: {broken:#?}");
}

/// Changes the snapshot between a kill and the restart, and expects the checks to find these broken promises.
#[track_caller]
fn spoiled(fault: impl FnOnce(&mut World), expected: &[Promise]) {
    spoiled_but_for(fault, |_| true, expected);
}

/// As [`spoiled`], but only some of the findings count.
#[track_caller]
fn spoiled_but_for(fault: impl FnOnce(&mut World), counts: impl Fn(&Broken) -> bool, expected: &[Promise]) {
    let mut world = World::new(Kind::Fyrd, 5);
    world.look_and_kill();
    world.autopsy();
    let before = world.subject.beside("before");
    copy_folder(&world.subject.store(), &before).expect("a copy");
    world.restart(false, true);
    world.meet(REJOIN);
    world.last_word(LastWord::Event);
    world.last_word(LastWord::Query);
    world.last_word(LastWord::Tags);
    world.peer_fires(0);
    eventually("all is handled", TIMEOUT, || match world.subject.handled() {
        handled if handled.len() == 3 => Ok(()),
        handled => Err(format!("{handled:?}")),
    });
    world.settle();
    world.look_and_kill();
    fault(&mut world);
    world.autopsy();
    world.miss(2);
    world.restart(false, true);
    let lost = |promise: &Promise| expected.contains(promise);
    let timeout = |in_vain| if in_vain { NO_REJOIN } else { REJOIN };
    world.rejoin(timeout(lost(&Promise::Rejoined)));
    world.hear(
        true,
        timeout(lost(&Promise::Rejoined) || lost(&Promise::Delivered)),
    );
    let broken = world.verdict();
    let promises: BTreeSet<Promise> = broken
        .iter()
        .filter(|broken| counts(broken))
        .map(|broken| broken.promise)
        .collect();
    assert_eq!(promises.into_iter().collect::<Vec<_>>(), expected, "{broken:#?}");
}

/// Changes a snapshot through the product's own API.
fn rewrite(world: &World, change: impl FnOnce(&mut Recorder, &Stored) -> Marks) {
    let stored = world.subject.stored();
    let settings = snapshot::SnapshotConfig {
        path: world.subject.store(),
        node: SUBJECT.to_owned(),
        forget_left_members: true,
    };
    world.runtime.block_on(async {
        let (_, mut recorder) = snapshot::open(settings, Time::ZERO).expect("the store");
        let marks = change(&mut recorder, &stored);
        recorder.commit(Commit {
            number: 1,
            marks,
            ..Commit::default()
        });
        recorder.finish(TIMEOUT).await;
    });
}

#[test]
fn an_unchanged_snapshot_breaks_no_promise() {
    spoiled(|_| {}, &[]);
}

/// As if clocks were flushed after the messages that show them.
#[test]
fn the_checks_find_an_older_snapshot() {
    let roll_back = |world: &mut World| {
        copy_folder(&world.subject.beside("before"), &world.subject.store()).expect("the older store");
    };
    spoiled(roll_back, &[Promise::Kept, Promise::Forward, Promise::Once]);
}

#[test]
fn the_checks_find_lost_events_and_queries() {
    let forget = |world: &mut World| {
        rewrite(world, |recorder, stored| {
            assert!(!stored.events.is_empty() && !stored.queries.is_empty());
            for (ltime, _) in &stored.events {
                recorder.note(Record::ForgetEvents(*ltime));
            }
            for ltime in &stored.queries {
                recorder.note(Record::ForgetQueries(*ltime));
            }
            Marks::default()
        });
    };
    spoiled(forget, &[Promise::Kept, Promise::Once]);
}

#[test]
fn the_checks_find_lost_members() {
    let forget = |world: &mut World| {
        rewrite(world, |recorder, stored| {
            assert_eq!(stored.members.len(), 2);
            for name in stored.members.keys() {
                recorder.note(Record::ForgetMember(name.as_str().into()));
            }
            Marks::default()
        });
    };
    // Gossip may still bring some of the missed events.
    let delivered = |broken: &Broken| broken.promise != Promise::Delivered;
    spoiled_but_for(forget, delivered, &[Promise::Kept, Promise::Rejoined]);
}

#[test]
fn the_checks_find_events_that_are_taken_for_old() {
    let raise_floor = |world: &mut World| {
        rewrite(world, |_, stored| Marks {
            incarnation: stored.clocks.incarnation as u32,
            member: stored.clocks.member,
            event: stored.clocks.event,
            query: stored.clocks.query,
            event_floor: stored.clocks.event + 100,
            query_floor: 0,
        });
    };
    spoiled(raise_floor, &[Promise::Delivered]);
}
