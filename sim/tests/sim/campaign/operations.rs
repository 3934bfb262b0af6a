//! Random walks of ordinary operations, in which each host must handle the events since its first join.
//!
//! ```text
//! FYRD_SEED=17 cargo test --test sim -- --ignored --nocapture one_walk
//! FYRD_SEEDS=2000 cargo test --test sim -- --ignored --nocapture fresh_walks
//! ```
//!
//! `FYRD_SEEDS` is a number of fresh seeds, or a range. `FYRD_FAMILY=Moves` runs only those of one family.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use fyrd_sim::campaign::operations::{self, Family, Outcome};
use fyrd_sim::check::{SinceJoin, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::{HostId, World};

use super::{first_fresh_seed, run_in_parallel, seed_to_replay};
use crate::support::{chosen_seeds, lossy_world, secs, user_event};

const FIXED_SEEDS: Range<u64> = 0..150;

/// The minimum number of deliveries that the checker must verify in the fixed seeds of each family. This is about half
/// of the actual number.
const MIN_JUDGED: u64 = 500;

/// The greatest number of cases that each exemption may excuse in the fixed seeds of a family. No other family may need
/// it.
const CEILINGS: &[(Family, &str, u64)] = &[
    (Family::Common, NO_HOLDER, 130),
    (Family::Admin, NO_HOLDER, 130),
    (Family::Admin, "missed: a host in doubt", 20),
    (Family::Moves, NO_HOLDER, 130),
    (Family::Moves, "old: a host was moved back", 20),
    (Family::Moves, "old: hosts that moved together", 50),
    (Family::Clocks, NO_HOLDER, 130),
    (Family::Clocks, "missed: a wrong clock", 30),
    (Family::Clocks, "old: a wrong clock", 30),
    (Family::OldVersions, NO_HOLDER, 130),
    (Family::OldVersions, "missed: an old version", 70),
    (Family::OldVersions, "old: beside an old version", 70),
];

const NO_HOLDER: &str = "missed: no disk";

/// The sums of one family.
#[derive(Debug, Default)]
struct Summary {
    worlds: usize,
    judged: u64,
    /// The number of worlds with each kind of finding.
    failed: BTreeMap<String, usize>,
    excused: BTreeMap<&'static str, u64>,
}

fn summarise(outcomes: &[Outcome]) -> BTreeMap<Family, Summary> {
    let mut summaries: BTreeMap<Family, Summary> = BTreeMap::new();
    for outcome in outcomes {
        let summary = summaries.entry(Family::of(outcome.seed)).or_default();
        summary.worlds += 1;
        summary.judged += outcome.judged;
        for (&reason, count) in &outcome.exemptions {
            *summary.excused.entry(reason).or_default() += count;
        }

        let findings = outcome.findings.iter();
        let kinds: BTreeSet<&str> = findings
            .filter_map(|found| found.what.split(':').next())
            .collect();
        for kind in kinds {
            *summary.failed.entry(kind.to_owned()).or_default() += 1;
        }
    }
    summaries
}

/// Prints the findings and the sums of each family, and fails if there is a finding.
fn assert_no_findings(outcomes: &[Outcome]) {
    let broken = || outcomes.iter().filter(|outcome| !outcome.findings.is_empty());
    for outcome in broken() {
        let seed = outcome.seed;
        println!("\nseed {seed}: {:?}", Family::of(seed));
        for finding in &outcome.findings {
            println!("  {}", finding.what);
        }
        println!("  again: FYRD_SEED={seed} cargo test --test sim -- --ignored --nocapture one_walk");
    }

    println!("{:#?}", summarise(outcomes));
    let count = broken().count();
    assert!(count == 0, "{count} of {} worlds broke a promise", outcomes.len());
}

#[test]
#[ignore = "slow"]
fn hosts_handle_the_events_since_their_first_join_in_150_walks() {
    let outcomes = run_in_parallel(FIXED_SEEDS, operations::run);
    for outcome in &outcomes[..5] {
        let seed = outcome.seed;
        assert_eq!(operations::run(seed).trace, outcome.trace, "seed {seed}");
    }
    assert_no_findings(&outcomes);

    for (family, summary) in summarise(&outcomes) {
        assert!(summary.judged >= MIN_JUDGED, "too few cases in {family:?}");
        for (reason, count) in summary.excused {
            let is_allowed = CEILINGS.iter().any(|&(known, prefix, ceiling)| {
                known == family && reason.starts_with(prefix) && count <= ceiling
            });
            assert!(
                is_allowed,
                "too many cases in {family:?}, or no ceiling: {reason}"
            );
        }
    }
}

/// Replays the seed in `FYRD_SEED`.
#[test]
#[ignore = "manual"]
fn one_walk() {
    let outcome = operations::run_with_journal(seed_to_replay());
    println!("{}", outcome.journal.join("\n"));
    assert_no_findings(&[outcome]);
}

#[test]
#[ignore = "nightly"]
fn fresh_walks() {
    let first = first_fresh_seed();
    let seeds = chosen_seeds(first).unwrap_or(first..first + 2000);
    println!("seeds {seeds:?}");

    let family = std::env::var("FYRD_FAMILY").ok();
    let outcomes = run_in_parallel(seeds, |seed| {
        let own = format!("{:?}", Family::of(seed));
        let is_chosen = family
            .as_ref()
            .is_none_or(|family| family.eq_ignore_ascii_case(&own));
        is_chosen.then(|| operations::run(seed))
    });
    let outcomes: Vec<Outcome> = outcomes.into_iter().flatten().collect();
    assert!(!outcomes.is_empty(), "no seed is of the family {family:?}");
    assert_no_findings(&outcomes);
}

/// The checker's findings if one host sends an event before the other joins, and one after that. `prepare` changes the
/// newcomer, which is down.
fn findings_of_a_join(prepare: impl FnOnce(&mut World, HostId)) -> Vec<String> {
    let mut world = lossy_world(1, "lan");
    world.keep_history();
    let mut watch = Watch::with(vec![Box::new(SinceJoin::default())]);
    let [seed, newcomer] =
        ["seed", "newcomer"].map(|name| world.add_with(name, |config| config.records = true));
    world.crash(newcomer);
    prepare(&mut world, newcomer);

    world.command(seed, user_event("before", ""));
    watch.run_for(&mut world, secs(100));
    world.start(newcomer);
    if world.host(newcomer).config.replay {
        world.join(newcomer, seed);
    } else {
        world.join_without_replay(newcomer, seed);
    }
    watch.run_for(&mut world, secs(10));

    world.command(seed, user_event("after", ""));
    watch.run_for(&mut world, secs(1300));
    let findings = watch.findings().iter();
    findings.map(|finding| finding.what.clone()).collect()
}

#[test]
fn the_checker_accepts_a_correct_join() {
    assert_eq!(findings_of_a_join(|_, _| {}), [""; 0]);
}

#[test]
fn the_checker_detects_a_lost_event() {
    let found = findings_of_a_join(|world, host| world.plant(Fault::SwallowEvent(host)));
    assert!(found[0].starts_with("lost: seed sent 'after'"), "{found:?}");
}

#[test]
fn the_checker_detects_a_repeated_event() {
    let found = findings_of_a_join(|world, host| world.plant(Fault::RepeatEvent(host)));
    assert!(found[0].starts_with("repeated: seed sent 'after'"), "{found:?}");
}

#[test]
fn the_checker_detects_an_old_event() {
    let found = findings_of_a_join(|world, host| world.host_mut(host).config.replay = true);
    assert!(found[0].starts_with("old: seed sent 'before'"), "{found:?}");
}
