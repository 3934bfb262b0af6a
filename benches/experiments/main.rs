//! Experiments on simulated clusters. They repeat the measurements of the Lifeguard paper, compare the
//! spreading of a change with theory, and check how well coordinates fit known topologies.
//!
//! ```text
//! cargo bench --bench experiments                    # lifeguard, convergence, vivaldi and results
//! cargo bench --bench experiments -- convergence     # one of them
//! cargo bench --bench experiments -- scale           # 1,000, 10,000 and 30,000 nodes, which takes 9 GB
//! cargo bench --bench experiments -- scale 5000      # 5,000 nodes
//! ```
//!
//! All randomness has fixed seeds, so the figures are the same on every machine.

mod convergence;
mod lifeguard;
mod results;
mod scale;
mod vivaldi;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // `cargo test` runs benches, too. The experiments take minutes and test nothing, so they are skipped
    // then.
    if !arguments.iter().any(|argument| argument == "--bench") {
        return;
    }
    let experiments: [(&str, fn()); 5] = [
        ("lifeguard", lifeguard::print),
        ("convergence", convergence::print),
        ("vivaldi", vivaldi::print),
        ("results", results::print),
        ("scale", scale::print),
    ];
    let named: Vec<&String> = arguments
        .iter()
        .filter(|argument| !argument.starts_with('-'))
        .collect();
    for (name, print) in experiments {
        // Large clusters need most of a machine's memory, so `scale` runs only if it is named.
        if named.is_empty() && name != "scale" || named.iter().any(|wanted| *wanted == name) {
            let start = Instant::now();
            print();
            eprintln!("({name}: {:.0} s)", start.elapsed().as_secs_f64());
        }
    }
}

/// Runs all pieces of work on all processors, and returns the results in order.
fn in_parallel<T: Sync, R: Send>(work: &[T], run: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let mut done: Vec<(usize, R)> = std::thread::scope(|scope| {
        let worker = || {
            let mut own = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(piece) = work.get(index) else { return own };
                own.push((index, run(piece)));
            }
        };
        let handles: Vec<_> = (0..workers).map(|_| scope.spawn(worker)).collect();
        let joined = handles
            .into_iter()
            .map(|handle| handle.join().expect("no experiment panics"));
        joined.flatten().collect()
    });
    done.sort_by_key(|(index, _)| *index);
    done.into_iter().map(|(_, result)| result).collect()
}
