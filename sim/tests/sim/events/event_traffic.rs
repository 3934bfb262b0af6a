//! Measures what user events cost, to compare two versions.
//!
//! ```text
//! cargo test --test sim -- --ignored --nocapture event_traffic
//! ```

use std::time::Duration;

use fyrd_core::swim::profile::Profile;
use fyrd_keys::{Cipher, Key};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::support::{bytes_sent, secs, user_event};

const SENDERS: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Load {
    /// Ten minutes without an event.
    Idle,
    /// 300 events within a third of a second.
    Burst,
    /// 300 events, with this mean pause in milliseconds.
    Steady(u64),
    /// A tenth of the hosts restart.
    Restarts,
}

fn send(world: &mut World, rng: &mut Xoshiro256PlusPlus, count: usize, mean_pause_ms: u64) {
    for _ in 0..count {
        let event = user_event("deploy", format!("{:08x}", rng.random::<u32>()));
        world.command(HostId(rng.random_range(0..SENDERS)), event);
        world.run_for(Duration::from_millis(rng.random_range(0..=2 * mean_pause_ms)));
    }
}

/// The bytes that each host sends under this load, in a cluster that has had many events.
fn measure(seed: u64, profile: &str, count: usize, loss: f64, load: Load) -> u64 {
    let link = if profile == "wan" {
        Link::wan()
    } else {
        Link::lan()
    };
    let mut world = World::new(WorldConfig {
        key: Key::from_bytes(Cipher::Aes256Gcm, &[1; 32]).ok(),
        profile: Profile::builtin(profile).unwrap(),
        link: link.losing(loss),
        ..WorldConfig::new(seed)
    });
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
    let hosts = world.preformed_with(count, |config| config.records = true);
    send(&mut world, rng, if count > 100 { 20 } else { 500 }, 200);
    world.run_for(secs(30));

    let before = bytes_sent(&world);
    match load {
        Load::Idle => world.run_for(secs(570)),
        Load::Burst => send(&mut world, rng, 300, 1),
        Load::Steady(pause_ms) => send(&mut world, rng, 300, pause_ms),
        Load::Restarts => {
            for &host in hosts.iter().step_by(10) {
                world.crash(host);
                world.start(host);
            }
        }
    }

    world.run_for(secs(30));
    (bytes_sent(&world) - before) / count as u64
}

#[test]
#[ignore = "manual"]
fn event_traffic() {
    for (count, loss, load) in [
        (6, 0.0, Load::Idle),
        (30, 0.02, Load::Idle),
        (6, 0.02, Load::Burst),
        (30, 0.02, Load::Burst),
        (6, 0.02, Load::Steady(2000)),
        (6, 0.1, Load::Steady(2000)),
        (6, 0.1, Load::Steady(100)),
        (30, 0.02, Load::Steady(2000)),
        (30, 0.1, Load::Steady(100)),
        (400, 0.0, Load::Restarts),
    ] {
        let seeds = (60 / count as u64).max(2);
        let [lan, wan] = ["lan", "wan"].map(|profile| {
            let runs = (0..seeds).map(|seed| measure(seed, profile, count, loss, load));
            runs.sum::<u64>() / seeds
        });
        println!("{count} hosts, loss {loss}, {load:?}: lan {lan}, wan {wan} bytes per host");
    }
}
