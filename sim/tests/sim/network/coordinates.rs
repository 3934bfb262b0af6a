//! Network coordinates estimate round-trip times.

use std::time::Duration;

use fyrd_core::serf::coordinate::distance;
use fyrd_sim::link::Link;
use fyrd_sim::{World, WorldConfig};

use crate::support::secs;

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
}

#[test]
fn network_coordinates_predict_round_trip_times_in_a_line_topology() {
    let mut world = world(1);
    let hosts = world.add_many(8);
    for (i, &a) in hosts.iter().enumerate() {
        for (j, &b) in hosts.iter().enumerate().skip(i + 1) {
            world
                .net
                .links
                .set(a, b, Link::steady(Duration::from_millis(5 * (j - i) as u64)));
        }
        world.join_without_replay(a, hosts[0]);
    }
    world.run_for(secs(1800));

    let mut errors = Vec::new();
    for (i, &a) in hosts.iter().enumerate() {
        for (j, &b) in hosts.iter().enumerate().filter(|(j, _)| *j != i) {
            let own = world.node(a).coordinate(&format!("n{i}")).expect("its own");
            let other = world.node(b).coordinate(&format!("n{j}")).expect("its own");
            let rtt = 0.010 * i.abs_diff(j) as f64;
            errors.push((distance(&own, &other) - rtt).abs() / rtt);
            // Node a knows b's coordinate of some seconds ago.
            assert!(world.node(a).coordinate(&format!("n{j}")).is_some());
        }
    }
    let mean = errors.iter().sum::<f64>() / errors.len() as f64;
    assert!(mean < 0.05, "mean error {mean}");
}
