//! Measures the speed of the simulator, and the memory of its nodes.
//!
//! `cargo bench --bench simulator` prints two tables, and with `-- memory` or `-- speed` only one of them.
//! `-- all` also measures the memory of 10,000 and 30,000 nodes, which takes minutes.
//!
//! The simulated clusters are made with [`World::preformed`]: all nodes know each other from the start. From
//! then on, the nodes do all the work of real nodes: they compress, encrypt, decode and merge probes, gossip
//! and push/pulls.
//!
//! Each cluster first runs for two push/pull intervals of the profile. Then the processor time is measured
//! over one push/pull interval for a cluster of that size, in which each node starts one push/pull. Other
//! work on the machine has little effect on processor time. Each row of the memory table is measured in a
//! process of its own.

use std::process::Command;
use std::time::Duration;

use fyrd_core::swim::formulas::push_pull_interval;
use fyrd_core::swim::profile::Profile;
use fyrd_keys::{Cipher, Key};
use fyrd_sim::link::Link;
use fyrd_sim::{World, WorldConfig};

/// The number of nodes and the profile of each cluster whose speed is measured.
const SPEED: [(usize, &str); 4] = [(100, "wan"), (100, "lan"), (1000, "wan"), (1000, "lan")];

/// The number of nodes of each cluster whose memory is measured. The last two are measured only with `--
/// all`.
const MEMORY: [usize; 4] = [1000, 3000, 10_000, 30_000];

/// The simulated time for which a cluster runs before its memory is measured. Then its nodes have allocated
/// the memory that they need at rest. Some of them start their first push/pull in this time.
const REST: Duration = Duration::from_secs(65);

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["memory-of", count] => memory_row(count.parse().expect("a number of nodes")),
        ["memory"] => memory(&MEMORY[..2]),
        ["speed"] => speed(),
        ["all"] => {
            speed();
            memory(&MEMORY);
        }
        [] => {
            speed();
            memory(&MEMORY[..2]);
        }
        _ => {
            eprintln!("unknown arguments {args:?}: it takes speed, memory, all, or nothing");
            std::process::exit(2);
        }
    }
}

fn world(count: usize, profile: &str, compress: bool) -> World {
    let key = Key::generate(Cipher::Aes256Gcm, |bytes| {
        bytes.fill(7);
        Ok::<(), ()>(())
    });
    let mut world = World::new(WorldConfig {
        profile: Profile::builtin(profile).expect("a profile that is compiled in"),
        key: key.ok(),
        compress,
        link: Link::default(),
        ..WorldConfig::new(7)
    });
    world.preformed(count);
    world
}

fn speed() {
    println!("| nodes | profile | compression | simulated s | processor s | times real time |");
    println!("|---:|---|---|---:|---:|---:|");
    for (count, profile) in SPEED {
        for compress in [true, false] {
            let mut world = world(count, profile, compress);
            let interval = Profile::builtin(profile).expect("as above").push_pull_interval;
            world.run_for(2 * interval);
            let span = push_pull_interval(interval, count);
            let before = processor_time();
            world.run_for(span);
            let taken = processor_time() - before;
            let compression = if compress { "LZW" } else { "none" };
            println!(
                "| {count} | {profile} | {compression} | {} | {:.2} | {:.0} |",
                span.as_secs(),
                taken.as_secs_f64(),
                span.as_secs_f64() / taken.as_secs_f64()
            );
        }
    }
    println!();
}

fn memory(counts: &[usize]) {
    println!("| nodes | resident MB | most MB | bytes a member a node |");
    println!("|---:|---:|---:|---:|");
    for count in counts {
        let own = std::env::current_exe().expect("this program");
        let status = Command::new(own)
            .args(["memory-of", &count.to_string()])
            .status()
            .expect("this program starts again");
        assert!(status.success(), "{count} nodes: {status}");
    }
}

fn memory_row(count: usize) {
    let before = resident("VmRSS:");
    let mut world = world(count, "wan", true);
    world.run_for(REST);
    let after = resident("VmRSS:");
    println!(
        "| {count} | {} | {} | {:.1} |",
        after / 1_000_000,
        resident("VmHWM:") / 1_000_000,
        (after - before) as f64 / (count * count) as f64
    );
}

/// The processor time that this process has used. Only Linux reports it.
fn processor_time() -> Duration {
    let text = std::fs::read_to_string("/proc/self/schedstat").expect("Linux with scheduler statistics");
    let nanos = text.split_whitespace().next().and_then(|word| word.parse().ok());
    Duration::from_nanos(nanos.expect("a number"))
}

/// The value of a line in this process's status, in bytes.
fn resident(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.expect("a number of KiB") * 1024
}
