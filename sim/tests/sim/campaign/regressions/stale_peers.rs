//! Outdated entries must not keep a host, or its members, on a fallback address.

use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::message::Alive;
use fyrd_core::wire::{GATEWAY, Message, encode_tags};
use fyrd_sim::{Fallback, HostId, World, WorldConfig};

use super::{cluster, has_current_entry};
use crate::support::{millis, secs};

const MOVER: HostId = HostId(0);

/// Moves the mover to a floating address, where it keeps answering after a later move.
fn fall_back(world: &mut World) {
    let floating = world.add_fallback(MOVER, Fallback::Floating);
    // An address that appears just before the main one vanishes would count as its successor.
    world.run_for(secs(10));
    world.set_online(MOVER, false);
    assert!(world.run_until(secs(60), |world| world.node(MOVER).address().ip() == floating));
    world.run_for(secs(30));
}

fn is_back(world: &World) -> bool {
    world.node(MOVER).address() == world.host(MOVER).addr()
}

/// The mover answers at its old address, so the member takes the new one for a name conflict until it is notified.
#[test]
fn a_member_that_restarts_and_learns_an_old_address_is_notified_of_the_move_again() {
    for seed in 1..=8 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 5);
        let member = hosts[1];
        let stale = hosts[2];
        let others = [MOVER, hosts[3], hosts[4]];
        fall_back(&mut world);

        world.freeze(stale);
        world.net.links.partition(&[stale], &others);
        world.net.links.cut(stale, member);
        world.set_online(MOVER, true);
        assert!(world.run_until(secs(30), is_back));
        world.run_for(secs(20));
        assert!(has_current_entry(&world, member, MOVER), "seed {seed}");

        world.crash(member);
        world.net.links.heal();
        world.net.links.partition(&[stale, member], &others);
        world.thaw(stale);
        world.start_with(member, |config| config.memory.members.clear());
        world.join_without_replay(member, stale);
        world.run_for(millis(20));
        assert!(world.host(member).status_of("n0").is_some(), "seed {seed}");
        assert!(!has_current_entry(&world, member, MOVER), "seed {seed}");

        world.net.links.heal();
        let follows = world.run_until(secs(15), |world| has_current_entry(world, member, MOVER));
        assert!(follows, "seed {seed}");
    }
}

/// A test through a gateway that does not answer fails only after its timeout, and delays the next one.
#[test]
fn a_dead_gateway_that_a_stale_message_revives_does_not_delay_the_return_to_the_main_address() {
    for seed in 1..=8 {
        let mut config = WorldConfig::new(seed);
        config.profile = Profile::builtin("wan").unwrap();
        let (mut world, hosts) = cluster(config, 5);
        let gateway = hosts[1];
        world.make_gateway(gateway, 4);
        world.crash(MOVER);
        world.host_mut(MOVER).may_need_gateway = true;
        world.start(MOVER);
        world.run_for(secs(30));
        fall_back(&mut world);
        world.vanish(gateway);
        let has_failed = |world: &World| world.all_see(&[MOVER], gateway, MemberStatus::Failed);
        assert!(world.run_until(secs(200), has_failed));

        forge_return(&mut world, gateway);
        world.set_online(MOVER, true);

        // That takes two tests, 4 s apart.
        assert!(world.run_until(secs(6), is_back), "seed {seed}");
    }
}

/// Sends the mover an alive message for a gateway, like one that was delayed since before its failure.
fn forge_return(world: &mut World, gateway: HostId) {
    let name = world.host(gateway).name();
    let members = world.node(MOVER).members();
    let member = members.iter().find(|member| *member.name == *name).unwrap();
    assert!(member.tags.contains_key(GATEWAY));
    let mut meta = Vec::new();
    encode_tags(member.tags.iter(), &mut meta);

    let alive = Alive {
        addr: member.addr.as_bytes(),
        incarnation: 100,
        meta: &meta,
        node: name,
        port: member.port,
        vsn: &[1, 5, 2, 2, 5, 5],
        ..Alive::default()
    };
    let mut plain = Vec::new();
    Message::Alive(alive).encode(&mut plain);
    world.forge(world.host(HostId(2)).addr(), MOVER, plain);
    world.run_for(secs(0));
}
