//! Many worlds drawn from seeds. All checkers watch each of them.
//!
//! `tests/run slow campaign::` runs 200 fixed seeds. One seed again, with its plan and a journal:
//!
//! ```text
//! FYRD_SEED=17 cargo test --test sim -- --ignored --nocapture one_seed
//! ```
//!
//! A longer campaign over fresh seeds, or over a range such as `200..1000`:
//!
//! ```text
//! FYRD_SEEDS=10000 cargo test --release --test sim -- --ignored --nocapture fresh_seeds
//! ```

mod key_steps;
mod operations;
mod regressions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use fyrd_sim::Fallback;
use fyrd_sim::campaign::{self, HostPlan, Outcome, Role, Theft, Trouble, WorldPlan};
use fyrd_sim::thief::Tactic;

use crate::support::chosen_seeds;

pub(crate) const FIXED_SEEDS: Range<u64> = 0..200;

type HasFeature = fn(&WorldPlan) -> bool;

/// What the fixed seeds have to cover.
const FEATURES: &[(&str, HasFeature)] = &[
    ("the plain set-up and a blackout", |plan| {
        plan.troubles.contains(&Trouble::Blackouts)
    }),
    ("the plain set-up and a rotation on full disks", |plan| {
        plan.is_plain && plan.rotates_under_faults && plan.troubles.contains(&Trouble::FullDisks)
    }),
    ("stops by a signal", |plan| {
        plan.troubles.contains(&Trouble::Stops)
    }),
    ("force-leave", |plan| {
        plan.troubles.contains(&Trouble::ForceLeaves)
    }),
    ("the plain set-up and boot scripts", |plan| {
        plan.is_plain && plan.has_boot_scripts
    }),
    ("concurrent events", |plan| {
        plan.troubles.contains(&Trouble::EventBursts)
    }),
    ("an event clock past 512", |plan| plan.has_history),
    ("host keys", |plan| plan.has_host_keys),
    ("a rotation that a theft interrupts", |plan| {
        plan.rotates_before_theft
    }),
    ("a guest with -via", |plan| {
        has(plan, |host| matches!(host.role, Role::Guest { via: Some(_) }))
    }),
    ("a guest without -via", |plan| {
        has(plan, |host| host.role == Role::Guest { via: None })
    }),
    ("a guest without UDP", |plan| has(plan, |host| host.blocks_udp)),
    ("Serf members and guests", |plan| {
        has(plan, |host| host.role == Role::Serf) && has(plan, HostPlan::is_guest)
    }),
    ("Serf members in a cluster that uses range digests", |plan| {
        has(plan, |host| host.role == Role::Serf) && plan.nodes >= 16
    }),
    ("one site", |plan| plan.sites.len() == 1),
    ("eight sites", |plan| plan.sites.len() == 8),
    ("a site without hairpinning", |plan| {
        has(plan, |host| host.inside && !plan.sites[host.site].hairpin)
    }),
    ("hosts that travel", |plan| {
        plan.troubles.contains(&Trouble::Travel)
    }),
    ("a container bridge", |plan| has(plan, |host| host.has_bridge)),
    ("a floating address and -iface", |plan| {
        has(plan, |host| {
            host.has_iface && host.fallback == Some(Fallback::Floating)
        })
    }),
    ("IPv6", |plan| {
        has(plan, |host| host.fallback == Some(Fallback::Ipv6))
    }),
    ("a second network", |plan| {
        has(plan, |host| host.fallback == Some(Fallback::SecondNetwork))
    }),
    ("outages of addresses", |plan| {
        plan.troubles.contains(&Trouble::AddressOutages)
    }),
    ("overlapping faults", |plan| plan.overlapping),
    ("a key rotation under faults", |plan| plan.rotates_under_faults),
    ("two operators who exclude a host", |plan| {
        plan.theft == Some(Theft::TwoOperators)
    }),
    ("a thief who rotates", |plan| {
        plan.theft == Some(Theft::Active(Tactic::Rotations))
    }),
];

/// The minimum number of cases that each checker must verify in the fixed seeds, keyed by a prefix of its promise.
/// These are about half of the actual numbers.
const MIN_CHECKED_CASES: &[(&str, u64)] = &[
    ("a dead node", 90_000),
    ("a host keeps", 600_000),
    ("a host returns", 150),
    ("a host that has", 75_000),
    ("a host without", 6000),
    ("a key change by hand", 3000),
    ("a living, connected node", 900_000),
    ("a member's broadcasts", 1500),
    ("a query", 10_000),
    ("a short reboot", 80),
    ("a thief", 200),
    ("all views agree", 900_000),
    ("clocks never run back", 1200),
    ("encrypted", 1_200_000),
    ("every event", 5_000_000),
    ("every queue", 700_000),
    ("in a settled cluster", 300_000),
    ("incarnation", 700_000),
    ("members learn", 100_000),
    ("nobody is suspected", 25_000),
    ("one sender's events", 14_000),
    ("the remaining members", 10_000),
    ("what a node knows", 500_000),
    ("what was stored", 25_000),
];

/// The greatest number of cases that each exemption may excuse in the fixed seeds. Any change of behaviour gives those
/// seeds other runs, and one world can have dozens of cases. So a ceiling is about one and a half times the highest
/// count in at least six sets of 200 worlds (`fresh_seeds` prints them), and at least 10.
const CEILINGS: &[(&str, u64)] = &[
    ("late: a successor was restored without its predecessor", 12),
    ("late: after the timeout", 35),
    ("late: no longer among the last 512", 65),
    ("late: sent during the host's first join", 10),
    ("late: the sender lost its clock and reused Lamport times", 40),
    ("late: the sender restarted without the event", 10),
    ("late: through a Serf member", 30),
    ("late: too large to name its predecessor", 10),
    (
        "lost: the sender crashed before its join, without a working snapshot",
        50,
    ),
    ("merged: Serf cannot tell equal events apart", 500),
    ("merged: the host has another sending of the same command", 10),
    (
        "missed: a wrong clock moved the cluster time just after the host's join",
        135,
    ),
    ("missed: no longer among the last 512", 10),
    ("missed: no running host offers it", 1155),
    ("sent again: the sender crashed before its disk had caught up", 10),
    ("slow return: a member is listed at a lost address", 10),
    ("stale: a host and all its peers have changed addresses", 10),
    ("suspected: while waiting for the first port", 10),
];

fn has(plan: &WorldPlan, fits: impl Fn(&HostPlan) -> bool) -> bool {
    plan.hosts[..plan.nodes].iter().any(fits)
}

pub(crate) fn run_seeds(seeds: Range<u64>) -> Vec<Outcome> {
    run_in_parallel(seeds, campaign::run)
}

/// Runs these seeds on all CPUs, and names a seed that panics. Returns the outcomes in the order of the seeds.
fn run_in_parallel<T: Send>(seeds: Range<u64>, run: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let run_one = |seed| {
        let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| run(seed)));
        (
            seed,
            outcome.unwrap_or_else(|_| panic!("seed {seed} has panicked")),
        )
    };
    let next = AtomicU64::new(seeds.start);
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let outcomes: BTreeMap<u64, T> = std::thread::scope(|scope| {
        let work = || {
            let own = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            own.take_while(|seed| seeds.contains(seed))
                .map(run_one)
                .collect::<Vec<_>>()
        };
        let handles: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        let joined = handles
            .into_iter()
            .map(|handle| handle.join().expect("no world panics"));
        joined.flatten().collect()
    });
    outcomes.into_values().collect()
}

fn seed_to_replay() -> u64 {
    let seed = std::env::var("FYRD_SEED").ok().and_then(|text| text.parse().ok());
    seed.expect("FYRD_SEED is the number of a seed")
}

/// The first of a run of seeds that overlap neither the fixed ones nor those of other days.
fn first_fresh_seed() -> u64 {
    let clock = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("a clock after 1970");
    clock.as_secs() << 24
}

pub(crate) fn assert_no_findings(outcomes: &[Outcome]) {
    let broken: Vec<&Outcome> = outcomes
        .iter()
        .filter(|outcome| !outcome.findings.is_empty())
        .collect();
    for outcome in &broken {
        println!("\nseed {}: {}", outcome.seed, outcome.plan);
        for finding in &outcome.findings {
            println!("  {finding}");
        }
        let seed = outcome.seed;
        println!("  again: FYRD_SEED={seed} cargo test --test sim -- --ignored --nocapture one_seed");
    }

    assert!(
        broken.is_empty(),
        "{} of {} worlds broke a promise",
        broken.len(),
        outcomes.len()
    );
}

fn assert_no_checker_is_idle(outcomes: &[Outcome]) {
    let mut sums = BTreeMap::new();
    for (&promise, count) in outcomes.iter().flat_map(|outcome| &outcome.obligations) {
        *sums.entry(promise).or_insert(0) += count;
    }
    let floor = |promise: &str| {
        MIN_CHECKED_CASES
            .iter()
            .find(|(start, _)| promise.starts_with(start))
    };
    sums.retain(|promise, sum| floor(promise).is_none_or(|(_, floor)| *sum < *floor));
    assert!(sums.is_empty(), "too few cases, or no floor: {sums:#?}");
}

fn count_exemptions(outcomes: &[Outcome]) -> BTreeMap<&'static str, u64> {
    let mut sums = BTreeMap::new();
    for (&reason, count) in outcomes.iter().flat_map(|outcome| &outcome.exemptions) {
        *sums.entry(reason).or_insert(0) += count;
    }
    sums
}

fn assert_exemptions_are_rare(outcomes: &[Outcome]) {
    let mut sums = count_exemptions(outcomes);
    println!("excused: {sums:#?}");
    sums.retain(|reason, sum| {
        !CEILINGS
            .iter()
            .any(|(known, ceiling)| known == reason && *sum <= *ceiling)
    });
    assert!(sums.is_empty(), "too many cases, or no ceiling: {sums:#?}");
}

#[test]
#[ignore = "slow"]
fn all_invariants_hold_for_200_fixed_seeds() {
    let outcomes = run_seeds(FIXED_SEEDS);
    assert_no_findings(&outcomes);

    // The seeds must cover a variety of configurations and faults.
    let plans = || outcomes.iter().map(|outcome| &outcome.plan);
    assert!(plans().filter(|plan| plan.keys.is_some()).count() > 60);
    assert!(plans().filter(|plan| plan.profile == "wan").count() > 20);
    assert!(plans().filter(|plan| plan.troubles.len() > 2).count() > 60);
    assert!(plans().filter(|plan| plan.is_plain).count() > 50);
    assert_no_checker_is_idle(&outcomes);
    assert_exemptions_are_rare(&outcomes);

    let crash_over_bad_disks = |plan: &&WorldPlan| {
        let has = |trouble| plan.troubles.contains(&trouble);
        has(Trouble::Crashes)
            && (has(Trouble::SlowDisks) || has(Trouble::HungDisks) || has(Trouble::FullDisks))
    };
    assert!(plans().filter(crash_over_bad_disks).count() > 10);

    for (feature, is_in) in FEATURES {
        let worlds: Vec<&Outcome> = outcomes.iter().filter(|outcome| is_in(&outcome.plan)).collect();
        assert!(worlds.len() >= 5, "{} worlds have {feature}", worlds.len());
        // A seed gives the same run twice, byte for byte, with every feature.
        let first = worlds[0];
        assert_eq!(
            campaign::run(first.seed).trace,
            first.trace,
            "seed {}",
            first.seed
        );
    }

    assert!(outcomes.iter().all(|outcome| outcome.trace.steps() > 100));
    let mut sums: Vec<u64> = outcomes.iter().map(|outcome| outcome.trace.sum()).collect();
    sums.sort_unstable();
    sums.dedup();
    assert_eq!(sums.len(), outcomes.len());
}

/// Replays the seed in `FYRD_SEED`.
#[test]
#[ignore = "manual"]
fn one_seed() {
    let outcome = campaign::run_with_journal(seed_to_replay());
    println!("{}", outcome.journal.join("\n"));
    println!(
        "{}\n{:?} of simulated time, {:?}",
        outcome.plan, outcome.lasted, outcome.trace
    );
    assert_no_findings(&[outcome]);
}

/// `FYRD_SEEDS` is a number of seeds, or a range.
#[test]
#[ignore = "nightly"]
fn fresh_seeds() {
    let first = first_fresh_seed();
    let seeds = chosen_seeds(first).unwrap_or(first..first + 1000);
    println!("seeds {seeds:?}");

    // Run in batches, so that a long campaign reports a broken promise early.
    for start in seeds.clone().step_by(1000) {
        let portion = start..seeds.end.min(start + 1000);
        let outcomes = run_seeds(portion.clone());
        println!("excused in {portion:?}: {:#?}", count_exemptions(&outcomes));
        assert_no_findings(&outcomes);
    }
}
