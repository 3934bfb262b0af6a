//! Two nodes claim one name.

use fyrd_core::serf::MemberEventKind;
use fyrd_core::wire::{Alive, Message};
use fyrd_sim::{World, WorldConfig};

use crate::support::secs;

const SEEDS: [u64; 4] = [11, 12, 13, 14];

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
}

#[test]
fn a_new_node_loses_a_name_conflict_with_an_existing_member() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(6);

        let twin = world.add("n2");
        world.join_without_replay(twin, hosts[0]);
        let lost = |world: &World| world.host(twin).lost_name.is_some();
        assert!(world.run_until(secs(60), lost), "seed {seed}");
        world.crash(twin);
        world.run_for(secs(60));
        assert!(world.all_alive(&hosts), "seed {seed}");
        for &host in &hosts {
            assert_eq!(world.host(host).lost_name, None, "seed {seed}, {host:?}");
            assert!(
                world
                    .host(host)
                    .member_events(MemberEventKind::Failed, "n2")
                    .is_empty()
            );
        }
    }
}

#[test]
fn a_forged_name_conflict_stops_no_node() {
    let forged = |name| {
        let mut plain = Vec::new();
        let alive = Alive {
            incarnation: 9,
            node: name,
            addr: &[10, 7, 7, 7],
            port: 7946,
            meta: &[0xff, 0x80],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        };
        Message::Alive(alive).encode(&mut plain);
        plain
    };

    let from = "10.7.7.7:7946".parse().expect("address");
    for count in [1, 2, 5] {
        let mut world = world(3);
        let hosts = if count == 1 {
            world.add_many(1)
        } else {
            world.cluster(count)
        };
        for _ in 0..5 {
            world.forge(from, hosts[0], forged("n0"));
            world.run_for(secs(20));
        }
        assert_eq!(world.host(hosts[0]).lost_name, None, "{count} nodes");
        assert!(world.all_alive(&hosts), "{count} nodes");
    }
}
