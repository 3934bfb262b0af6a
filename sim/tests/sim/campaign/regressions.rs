//! Regression tests for bugs that the campaign has found. Any change of behaviour alters a seed's run, so each bug has
//! an explicit scenario.

mod lost_contact;
mod query_paths;
mod restored_chains;
mod stale_peers;

use std::net::SocketAddr;
use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::serf::{Answer, Command, Event, JoinTarget, MemberStatus, QueryParams, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::previous::Previous;
use fyrd_core::wire::{LeaveIntent, Message, SerfMessage};
use fyrd_sim::check::{DurableClocks, Gossips, InOrder, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, Fallback, HostId, World, WorldConfig};

use crate::support::{millis, secs, user_event};

fn nat_address(last: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, last], 40_000))
}

/// A settled cluster whose agents have snapshots and follow their hosts' addresses.
fn cluster(config: WorldConfig, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(config);
    let hosts = world.add_many(count);
    for &host in &hosts {
        world.crash(host);
        world.host_mut(host).config.records = true;
        world.host_mut(host).follows_addresses = true;
        world.start(host);
    }
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    world.run_for(secs(20));
    (world, hosts)
}

/// Four servers and a guest, in this order. The first server is the gateway.
fn cluster_with_guest(blocks_udp: bool) -> (World, Vec<HostId>) {
    let (mut world, mut hosts) = cluster(WorldConfig::new(1), 4);
    world.make_gateway(hosts[0], 4);
    world.net.links.block_udp(HostId(4), blocks_udp);
    hosts.push(world.add_guest("laptop", hosts[0], nat_address(1)));
    world.join_without_replay(hosts[4], hosts[0]);
    assert!(world.run_until(secs(20), |world| world.all_alive(&hosts)));
    world.run_for(secs(20));
    (world, hosts)
}

/// Returns true if `host` has the entry for `subject` that `subject` has for itself.
fn has_current_entry(world: &World, host: HostId, subject: HostId) -> bool {
    let name = world.host(subject).name();
    let entry = |host| {
        world
            .node(host)
            .members()
            .into_iter()
            .find(|it| *it.name == *name)
    };
    entry(host) == entry(subject)
}

/// Sends `to` a forged leave intent for `subject`, with the subject's next Lamport time.
fn forge_leave(world: &mut World, subject: HostId, to: HostId) {
    let leave = LeaveIntent {
        ltime: world.node(subject).stats().member_time,
        node: world.host(subject).name(),
        prune: false,
        forced: false,
    };
    let mut intent = Vec::new();
    let mut plain = Vec::new();
    SerfMessage::Leave(leave).encode(&mut intent);
    Message::User(&intent).encode(&mut plain);
    world.forge(world.host(subject).addr(), to, plain);
}

/// The snapshot lists the failed member, so the guest plans a wave of gossip before it has a port.
#[test]
fn a_guest_that_restarts_just_after_a_failure_still_gossips() {
    let mut world = World::new(WorldConfig::new(1));
    let hosts = world.cluster(4);
    world.make_gateway(hosts[0], 4);
    world.join_without_replay(hosts[0], hosts[1]);
    let guest = world.add_guest("laptop", hosts[0], SocketAddr::from(([192, 0, 2, 1], 40_000)));
    world.crash(guest);
    world.host_mut(guest).config.records = true;
    world.start(guest);
    world.join_without_replay(guest, hosts[0]);
    assert!(world.run_until(secs(20), |world| {
        world.all_alive(&[&hosts[..], &[guest]].concat())
    }));

    world.crash(hosts[3]);
    assert!(world.run_until(secs(20), |world| world.all_see(
        &[guest],
        hosts[3],
        MemberStatus::Failed
    )));
    world.run_for(secs(1));
    world.crash(guest);
    world.start(guest);

    let mut watch = Watch::with(vec![Box::new(Gossips::default())]);
    world.tap();
    watch.run_for(&mut world, secs(20));
    world.run_for(millis(1));
    world.ask(guest, Command::Query(QueryParams::default()));
    watch.run_for(&mut world, secs(3));
    assert_eq!(watch.findings(), []);

    // A repair would deliver the event within seconds.
    world.ask(guest, user_event("deploy", ""));
    world.run_for(millis(100));
    for &host in &hosts[..3] {
        assert_eq!(world.host(host).user_events().len(), 1, "{host:?}");
    }
}

/// The old gateway becomes the guest's spare. There the guest must not answer a member that checks its old
/// address, even if that member has the guest's own public IP address.
#[test]
fn a_paused_guest_learns_the_new_address_of_a_guest_behind_the_same_nat() {
    let mut world = World::new(WorldConfig::new(1));
    let mut hosts = world.cluster(4);
    for gateway in [0, 1] {
        world.make_gateway(hosts[gateway], 4);
        world.join_without_replay(hosts[gateway], hosts[2]);
    }
    let [mover, neighbour] = [("mover", 0), ("neighbour", 1)].map(|(name, gateway)| {
        let outer = SocketAddr::from(([192, 0, 2, 1], 40_000 + gateway as u16));
        let guest = world.add_guest(name, hosts[gateway], outer);
        world.join_without_replay(guest, hosts[2]);
        guest
    });
    hosts.extend([mover, neighbour]);
    assert!(world.run_until(secs(20), |world| world.all_alive(&hosts)));
    world.run_for(secs(20));

    world.freeze(neighbour);
    world.end_gateway(hosts[0], true);
    world.end_gateway(hosts[0], false);
    world.run_for(secs(3));
    world.thaw(neighbour);

    let new = world.host(hosts[1]).addr().ip();

    let follows = |world: &World| {
        let mut members = world.node(neighbour).members().into_iter();
        members.any(|member| &*member.name == "mover" && member.addr.ip() == new)
    };
    assert!(world.run_until(secs(5), follows));
}

/// The checker must not attribute relayed push/pull replies to the gateway, even if two of them are equal.
#[test]
fn the_clock_checker_ignores_replies_that_a_gateway_relays() {
    let (mut world, hosts) = cluster_with_guest(false);
    let gateway = hosts[0];
    let guest = hosts[4];
    let mut watch = Watch::with(vec![Box::new(DurableClocks::default())]);
    world.tap();

    world.plant(Fault::StopGossip(guest));
    world.command(guest, user_event("deploy", ""));
    let targets = vec![JoinTarget {
        name: None,
        addr: world.node(guest).address(),
    }];
    for &host in &hosts[1..3] {
        let targets = targets.clone();
        let ignore_old = false;
        world.command(host, Command::Join { targets, ignore_old });
        world.net.links.set(host, gateway, Link::steady(millis(20)));
    }
    let has_event = |world: &World, host: HostId| !world.host(host).user_events().is_empty();
    assert!(world.run_until(secs(1), |world| has_event(world, hosts[1])));
    assert!(!has_event(&world, gateway));

    watch.look(&mut world);
    world.crash(gateway);
    world.start(gateway);
    watch.look(&mut world);
    assert_eq!(watch.findings(), []);
}

/// One member has a leave intent with the same Lamport time as the join that all others know, so they do not forward it
/// when it is gossiped again.
#[test]
fn a_member_in_another_site_is_not_listed_as_leaving_for_good() {
    for seed in 1..=5 {
        let mut config = WorldConfig::new(seed);
        config.site = Some(SiteSettings::new("dc", config.profile.pace()));
        let (mut world, hosts) = cluster(config, 30);
        let mistaken = hosts[3];
        let subject = hosts[4];
        let others: Vec<HostId> = hosts.iter().copied().filter(|&host| host != mistaken).collect();

        world.net.links.partition(&[mistaken], &others);
        forge_leave(&mut world, subject, mistaken);
        world.join_without_replay(subject, hosts[1]);
        world.run_for(secs(3));
        world.net.links.heal();

        let sees = |world: &World, status| world.all_see(&[mistaken], subject, status);
        assert!(sees(&world, MemberStatus::Leaving), "seed {seed}");

        let is_alive = world.run_until(secs(35), |world| sees(world, MemberStatus::Alive));
        assert!(is_alive, "seed {seed}");
    }
}

/// Digests do not cover intents, so no repair delivers the lost refutation.
#[test]
fn a_member_refutes_a_leave_again_if_its_first_refutation_was_lost() {
    for seed in 1..=5 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 5);
        let subject = hosts[0];
        let others = &hosts[1..];
        world.run_for(secs(60));
        for &host in others {
            world
                .net
                .links
                .set_one_way(subject, host, Link::default().losing(1.0));
        }
        forge_leave(&mut world, subject, others[0]);
        world.run_for(secs(2));
        world.net.links.clear_special();
        assert!(
            world.all_see(others, subject, MemberStatus::Leaving),
            "seed {seed}"
        );

        let is_alive = world.run_until(secs(16), |world| world.all_alive(&hosts));
        assert!(is_alive, "seed {seed}");
    }
}

/// A stalled gateway answers a ping late. A guest must not conclude from that ack for good that the tunnel works.
#[test]
fn a_guest_replaces_a_half_open_tunnel() {
    for stall in 1..=8 {
        let (mut world, hosts) = cluster_with_guest(true);
        world.freeze(hosts[0]);
        world.run_for(millis(500 * stall));
        world.thaw(hosts[0]);
        world.run_for(millis(20));
        world.net.links.hide(hosts[4], nat_address(2));
        world.run_for(secs(70));
        assert!(world.all_alive(&hosts), "{stall}");
    }
}

/// The tunnels to a gateway end with its address. While they last, they make that address look alive.
#[test]
fn open_tunnels_do_not_keep_a_gateway_on_an_address_that_it_has_lost() {
    let (mut world, hosts) = cluster_with_guest(true);
    let gateway = hosts[0];
    let guest = hosts[4];

    world.renumber(gateway, "wlan0");
    let received = world.host(guest).counters().bytes_received;
    world.run_for(secs(2));
    assert_eq!(world.host(guest).counters().bytes_received, received);
    let has_moved = |world: &World| world.node(gateway).address() == world.host(gateway).addr();
    assert!(world.run_until(secs(13), has_moved));
}

/// The claim of the new address waits in the socket, so its check begins before the node notices the stall.
#[test]
fn a_member_learns_a_peers_new_address_within_3_s_after_a_long_stall() {
    for seed in 1..=8 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 5);
        let stalled = hosts[1];
        let mover = hosts[2];
        world.freeze(stalled);
        world.renumber(mover, "eth0");
        world.run_for(secs(60));
        world.thaw(stalled);

        let follows = world.run_until(secs(3), |world| has_current_entry(world, stalled, mover));
        assert!(follows, "seed {seed}");
    }
}

/// The restarted member's acks, and the gossip that it is alive, go to the address that has vanished.
#[test]
fn a_host_soon_lists_a_peer_that_restarted_during_the_hosts_address_change() {
    for seed in 1..=4 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 20);
        let returned = hosts[1];
        let mover = hosts[2];
        world.crash(returned);
        assert!(world.run_until(secs(30), |world| world.all_see(
            &hosts[2..],
            returned,
            MemberStatus::Failed
        )));
        world.run_for(secs(5));

        world.start(returned);
        world.run_for(millis(500));
        world.renumber(mover, "wlan0");
        let has_moved = |world: &World| world.node(mover).address() == world.host(mover).addr();
        assert!(world.run_until(secs(15), has_moved));

        let follows = world.run_until(secs(4), |world| has_current_entry(world, mover, returned));
        assert!(follows, "seed {seed}");
    }
}

/// The disk never got the incarnation of the new tags, so the next run uses it again for the configured ones.
#[test]
fn stale_tags_are_replaced_when_a_restart_reuses_an_incarnation() {
    for seed in 1..=8 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 8);
        let subject = hosts[0];
        let informed = hosts[7];
        world.set_disk(subject, Disk::Hangs);
        world.net.links.partition(&hosts[1..7], &[subject, informed]);
        let tags = Tags::from([("role".to_owned(), "web".to_owned())]);
        world.command(subject, Command::SetTags(tags));
        world.run_for(millis(1800));
        assert!(has_current_entry(&world, informed, subject), "seed {seed}");

        world.crash(subject);
        world.net.links.heal();
        world.net.links.set(subject, informed, Link::steady(secs(1)));
        world.start(subject);

        let all_agree = |world: &World| hosts.iter().all(|&host| has_current_entry(world, host, subject));
        assert!(world.run_until(secs(10), all_agree), "seed {seed}");
    }
}

#[test]
fn an_asker_that_moves_during_its_query_gets_all_responses() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 5);
    for &host in &hosts {
        world.host_mut(host).responder = Some(b"v2".to_vec());
    }
    let query = QueryParams {
        timeout: Some(secs(20)),
        ..QueryParams::default()
    };

    let command = world.command(hosts[1], Command::Query(query));
    world.renumber(hosts[1], "eth0");
    world.run_for(secs(20));

    let (_, Answer::QueryStarted { id, .. }) = world.host(hosts[1]).answers[&command] else {
        panic!("the query has not started");
    };
    assert_eq!(world.host(hosts[1]).responses(id).len(), hosts.len());
}

/// A host that has withdrawn its address accuses nobody, so it goes on listing the members that are gone.
#[test]
#[ignore = "slow"]
fn an_isolated_host_finds_the_few_members_that_are_left() {
    for seed in 1..=20 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 9);
        let host = hosts[8];
        let left = &hosts[6..8];

        world.net.links.partition(&[host], &hosts[..8]);
        world.renumber(host, "wlan0");
        world.run_for(secs(30));
        for &gone in &hosts[..6] {
            world.crash(gone);
        }
        world.run_for(secs(60));
        world.net.links.heal();

        let is_back = |world: &World| world.all_see(left, host, MemberStatus::Alive);
        assert!(world.run_until(secs(60), is_back), "seed {seed}");
    }
}

/// Returns a cluster in which the second host has just left a fallback. That address still answers, so members need the
/// push/pull that follows their ack.
fn cluster_after_return() -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(1);
    config.link = Link::steady(millis(50));
    let (mut world, hosts) = cluster(config, 5);
    let mover = hosts[1];
    let main = world.host(mover).addr();

    world.add_fallback(mover, Fallback::Floating);
    world.run_for(secs(10));
    world.set_online(mover, false);
    world.run_for(secs(20));
    world.set_online(mover, true);
    let has_returned = world.run_until(secs(15), |world| world.node(mover).address() == main);
    assert!(has_returned, "{:?}", world.node(mover).reachability());
    (world, hosts)
}

#[test]
#[ignore = "slow"]
fn a_member_that_goes_offline_still_learns_that_a_peer_is_back_at_its_main_address() {
    for delay in (0..3000).step_by(50).map(millis) {
        let (mut world, hosts) = cluster_after_return();
        let mover = hosts[1];
        let absent = hosts[2];
        world.run_for(delay);
        world.set_online(absent, false);
        world.run_for(secs(30));
        world.set_online(absent, true);

        let follows = world.run_until(secs(15), |world| has_current_entry(world, absent, mover));
        assert!(follows, "offline {delay:?} after the return");
    }
}

#[test]
#[ignore = "slow"]
fn a_member_that_changes_address_still_learns_that_a_peer_is_back_at_its_main_address() {
    for delay in (0..3000).step_by(50).map(millis) {
        let (mut world, hosts) = cluster_after_return();
        let mover = hosts[1];
        let other = hosts[2];
        world.run_for(delay);
        world.renumber(other, "eth0");

        let follows = world.run_until(secs(20), |world| has_current_entry(world, other, mover));
        assert!(follows, "moved {delay:?} after the return");
    }
}

/// After its restart the host does not return to its old address, although that address keeps answering.
#[test]
fn a_member_that_has_missed_a_move_is_told_when_the_old_address_comes_back() {
    for seed in 1..=8 {
        let (mut world, hosts) = cluster(WorldConfig::new(seed), 8);
        let mover = hosts[1];
        let absent = hosts[2];
        world.add_fallback(mover, Fallback::Floating);
        world.freeze(absent);
        world
            .net
            .links
            .partition(&[absent], &[&hosts[..2], &hosts[3..]].concat());
        world.set_online(mover, false);
        world.crash(mover);
        world.start(mover);
        world.run_for(secs(20));
        world.set_online(mover, true);
        world.net.links.heal();
        world.thaw(absent);

        // The host contacts one member at a time.
        let follows = world.run_until(secs(20), |world| has_current_entry(world, absent, mover));
        assert!(follows, "seed {seed}");
    }
}

/// The host lacks an event whose Lamport time it has used itself. With a new key, it starts twice before it finds a member.
#[test]
fn a_host_that_restarts_alone_with_a_new_key_still_gets_the_events_that_it_missed() {
    let key = |byte| fyrd_keys::Key::from_bytes(fyrd_keys::Cipher::Aes256Gcm, &[byte; 32]).ok();
    let named = |name: &str| user_event(name, "");
    for sends in [false, true] {
        let (mut world, hosts) = cluster(
            WorldConfig {
                key: key(1),
                ..WorldConfig::new(1)
            },
            3,
        );
        let [member, _, away] = hosts[..] else {
            unreachable!()
        };
        world.net.links.partition(&hosts[..2], &[away]);
        world.ask(member, named("missed"));
        world.ask(away, named("old key"));
        world.run_for(secs(5));

        world.crash(away);
        for &host in &hosts {
            world.set_key(host, key(2));
        }
        world.start(away);
        if sends {
            world.ask(away, named("new key"));
        }
        world.run_for(secs(70));

        world.crash(away);
        world.net.links.heal();
        world.start(away);
        world.run_for(secs(120));

        let has = |host, name: &str| world.host(host).user_events().iter().any(|event| event.0 == name);
        assert!(has(away, "missed") && has(member, "old key"));
        assert_eq!(has(member, "new key"), sends);
    }
}

/// Peers still have events older than their 512 most recent ones, and a later push/pull can deliver those out of order.
#[test]
fn a_replay_just_after_a_long_burst_is_in_order() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 3);
    for _ in 0..600 {
        world.ask(hosts[0], user_event("deploy", ""));
        world.run_for(millis(20));
    }
    world.run_for(secs(5));

    let new = world.add_many(1)[0];
    for &peer in &hosts {
        world.join(new, peer);
        world.run_for(secs(3));
    }

    let ltimes = world
        .host(new)
        .events
        .iter()
        .filter_map(|(_, event)| match **event {
            Event::User { ltime, .. } => Some(ltime),
            _ => None,
        });
    assert_eq!(Vec::from_iter(ltimes), Vec::from_iter(1..=600));
}

/// The last outage ends just as the host tests its addresses, so the result seems to contradict the members. That
/// causes only the shortest hold-down, because no test has been wrong before.
#[test]
#[ignore = "slow"]
fn a_host_returns_to_its_address_within_a_minute_after_several_outages() {
    for last in (8000..20_000).step_by(250).map(millis) {
        let mut config = WorldConfig::new(last.as_millis() as u64);
        config.profile = Profile::builtin("local").unwrap();
        let (mut world, hosts) = cluster(config, 1);
        let mover = hosts[0];
        // Serf members declare the host failed twice in one outage, which makes it doubt its tests.
        for name in ["serf1", "serf2"] {
            let text = "base = 'local'\nas_serf = true";
            let serf = world.add_with(name, |config| {
                config.profile = Profile::parse("serf", text).expect("a valid profile")
            });
            world.join_without_replay(serf, mover);
        }
        let main = world.host(mover).addr();
        world.add_fallback(mover, Fallback::Floating);
        world.run_for(secs(10));

        for outage in [secs(30), secs(30), last] {
            world.net.links.close_main_address(mover, true);
            world.run_for(outage);
            world.net.links.close_main_address(mover, false);
            world.run_for(secs(5));
            let has_returned = world.run_until(secs(55), |world| {
                let state = world.node(mover).reachability();
                state.address == main && state.obstacle().is_none()
            });
            assert!(
                has_returned,
                "after {outage:?}: {:?}",
                world.node(mover).reachability()
            );
            world.run_for(secs(1));
        }
    }
}

/// A reference to a predecessor has only 16 bits of its hash, so the receiver also compares the senders.
#[test]
fn an_event_is_not_overtaken_because_a_concurrent_one_has_its_hash() {
    let deploy = |payload: &str| user_event("deploy", payload);
    let reference = |payload: &str| Previous::naming(1, "deploy", payload.as_bytes());
    let mut payloads = (0..u32::MAX).map(|number| number.to_string());
    let colliding = payloads.find(|payload| reference(payload) == reference("v1"));

    for concurrent in [colliding.unwrap(), "v1".to_owned()] {
        let (mut world, hosts) = cluster(WorldConfig::new(1), 2);
        let mut watch = Watch::with(vec![Box::new(InOrder::default())]);
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        world.command(hosts[0], deploy("v1"));
        world.command(hosts[1], deploy(&concurrent));
        watch.run_for(&mut world, secs(2));

        world.net.links.heal();
        world.command(hosts[0], deploy("v2"));
        watch.run_for(&mut world, secs(60));

        assert_eq!(world.host(hosts[1]).user_events().len(), 3);
        assert_eq!(watch.findings(), []);
        assert!(watch.exemptions().is_empty());
    }
}

#[test]
fn a_guest_without_udp_that_roams_after_a_pause_of_its_gateway_opens_a_new_tunnel_at_once() {
    let mut world = World::new(WorldConfig::new(1));
    let mut hosts = world.add_many(2);
    world.make_gateway(hosts[0], 4);
    world.join_without_replay(hosts[1], hosts[0]);
    let guest = world.add_guest("guest", hosts[0], ([192, 0, 2, 1], 40_000).into());
    world.net.links.block_udp(guest, true);
    world.join_without_replay(guest, hosts[0]);
    hosts.push(guest);

    // Some of these pauses delay one refresh. The ack of the ping that goes with its repeat follows the answer.
    for step in 0..20 {
        world.run_for(secs(20));
        world.freeze(hosts[0]);
        world.run_for(Duration::from_millis(500 + 80 * u64::from(step)));
        world.thaw(hosts[0]);
        world.run_for(secs(1));

        world
            .net
            .links
            .hide(guest, ([192, 0, 2, 2 + step], 40_000).into());
        world.run_for(secs(5));
        let before = world.host(guest).counters().datagrams_received;
        world.run_for(secs(2));
        assert!(
            world.host(guest).counters().datagrams_received > before,
            "step {step}"
        );
    }
    assert_eq!(world.failures(&hosts, &hosts), []);
}
