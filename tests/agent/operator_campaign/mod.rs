//! Randomised operator actions on real agents, checked against a model. This covers what the simulator lacks:
//! handlers, the stored keyring, recovery tokens and the CLI.
//!
//! A seed fixes the actions, but not their timing, so the model derives its expectations from what it observes. A
//! failure prints the seed, and the actions as commands. To repeat one seed, or try 20 fresh ones:
//!
//! ```text
//! FYRD_SEED=17 cargo test --test agent -- --include-ignored --nocapture chosen_seeds
//! FYRD_SEEDS=20 cargo test --test agent -- --include-ignored --nocapture chosen_seeds
//! ```

mod actions;
mod cluster;
mod findings;
mod host;
mod journal;
mod lockouts;
mod lone_host;
mod model;
mod owners;
mod scenarios;
mod seeds;
mod settle;

use std::ops::Range;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, thread};

/// The number of chosen seeds that run at the same time.
const PARALLEL_SEEDS: usize = 2;

fn run_seed(seed: u64) {
    let (setup, actions) = seeds::generate(seed);
    cluster::run(&format!("FYRD_SEED={seed}"), setup, &actions);
}

#[test]
fn the_invariants_hold_for_seed_0_with_the_plain_setup() {
    run_seed(0);
}

#[test]
fn the_invariants_hold_for_seed_1_which_starts_with_one_host() {
    run_seed(1);
}

#[test]
fn the_invariants_hold_for_seed_2_which_has_keyring_files_and_shrinks_to_one_host() {
    run_seed(2);
}

/// Defaults to seed 3, which includes Serf.
#[test]
#[ignore = "tools"]
fn the_invariants_hold_for_the_chosen_seeds() {
    let seeds = Mutex::new(chosen_seeds().unwrap_or(3..4));
    let next = || seeds.lock().expect("the seeds").next();
    let work = || {
        let has_failed = |&seed: &u64| std::panic::catch_unwind(|| run_seed(seed)).is_err();
        std::iter::from_fn(next).filter(has_failed).collect::<Vec<_>>()
    };

    let failed = thread::scope(|scope| {
        let workers = [(); PARALLEL_SEEDS].map(|()| scope.spawn(work));
        workers.map(|worker| worker.join().expect("a worker")).concat()
    });
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

/// The seed in `FYRD_SEED`, or those in `FYRD_SEEDS`: a range such as `20..40`, or a number of fresh seeds.
fn chosen_seeds() -> Option<Range<u64>> {
    let number = |text: &str| -> u64 {
        text.parse()
            .unwrap_or_else(|_| panic!("{text:?} is not a number"))
    };
    if let Ok(seed) = env::var("FYRD_SEED") {
        return Some(number(&seed)..number(&seed) + 1);
    }

    let text = env::var("FYRD_SEEDS").ok()?;
    let fresh = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("a clock after 1970")
        .as_secs()
        << 12;
    Some(match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => fresh..fresh + number(&text),
    })
}
