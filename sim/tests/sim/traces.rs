//! Proves that a change of the code is no change of behaviour: the campaign's worlds run as before, byte for
//! byte.
//!
//! `sim/tests/traces.txt` holds the length and the sum of each world's trace. Write it from the old code, and
//! compare the new code with it:
//!
//! ```text
//! FYRD_WRITE_TRACES=1 cargo test --test sim -- --ignored behaviour_is_unchanged
//! cargo test --test sim -- --ignored behaviour_is_unchanged
//! ```
//!
//! `FYRD_SEEDS=0..40` limits either command to some of the worlds.
//!
//! The test is no part of a normal run: a change of behaviour changes the traces, and the checkers of the
//! campaign judge it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::campaign::{FIXED_SEEDS, assert_no_findings, run_seeds};
use crate::support::chosen_seeds;

const HEADING: &str = "\
# The traces of the campaign's worlds: seed, steps, sum. sim/tests/sim/traces.rs writes and compares this file.
";

#[test]
#[ignore = "manual"]
fn behaviour_is_unchanged() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/traces.txt");
    let text = std::fs::read_to_string(&path).expect("traces.txt can be read");
    let seed_of = |line: &str| line.split_once(' ')?.0.parse::<u64>().ok();
    let lines = text
        .lines()
        .filter_map(|line| Some((seed_of(line)?, line.to_owned())));
    let mut stored: BTreeMap<u64, String> = lines.collect();

    let seeds = chosen_seeds(FIXED_SEEDS.start).unwrap_or(FIXED_SEEDS);
    assert!(!seeds.is_empty(), "FYRD_SEEDS selects no world");
    let mut differ = Vec::new();
    let outcomes = run_seeds(seeds);
    for outcome in &outcomes {
        let steps = outcome.trace.steps();
        let sum = outcome.trace.sum();
        let found = format!("{} {steps} {sum:016x}", outcome.seed);
        let expected = stored.insert(outcome.seed, found.clone());
        if expected.as_ref() != Some(&found) {
            differ.push(format!(
                "expected {}, found {found}",
                expected.as_deref().unwrap_or("nothing")
            ));
        }
    }

    if std::env::var_os("FYRD_WRITE_TRACES").is_some() {
        let lines: String = stored.into_values().map(|line| line + "\n").collect();
        std::fs::write(&path, HEADING.to_owned() + &lines).expect("traces.txt can be written");
        // New traces mean new behaviour, which has to keep the promises.
        assert_no_findings(&outcomes);
        return;
    }

    assert!(
        differ.is_empty(),
        "{} worlds run differently:\n{}\nOne of them: FYRD_SEED=N cargo test --test sim -- --ignored --nocapture one_seed",
        differ.len(),
        differ.join("\n")
    );
}
