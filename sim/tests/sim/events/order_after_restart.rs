//! A sender's events keep their order across its restart, and peers wait for no stored event that it withholds
//! (docs/internals/user-events.md#the-order-of-events).

use std::time::Duration;

use fyrd_core::serf::{Answer, Command, JoinTarget};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::check::{InOrder, Watch};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, Tapped, World, WorldConfig};

use crate::support::{delivered_names, key, secs, user_event};

fn wan(seed: u64) -> World {
    World::new(WorldConfig {
        key: Some(key(1)),
        profile: Profile::builtin("wan").unwrap(),
        link: Link::wan(),
        ..WorldConfig::new(seed)
    })
}

/// Adds a separate cluster of hosts with snapshots.
fn add_cluster(world: &mut World, prefix: &str, size: usize) -> Vec<HostId> {
    let add = |number| world.add_with(&format!("{prefix}{number}"), |config| config.records = true);
    let hosts: Vec<HostId> = (0..size).map(add).collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    world.run_for(secs(70));
    hosts
}

fn send(world: &mut World, from: HostId, names: &[&str]) {
    for &name in names {
        let event = user_event(name, "");
        assert_eq!(world.ask(from, event), Answer::Done);
    }
}

fn join_without_replay(world: &mut World, host: HostId, seed: HostId) {
    let seed = JoinTarget {
        name: None,
        addr: world.host(seed).addr(),
    };
    let join = Command::Join {
        targets: vec![seed],
        ignore_old: true,
    };
    world.ask(host, join);
}

/// The delivered events whose names begin with "v".
fn versions(world: &World, host: HostId) -> Vec<String> {
    let names = delivered_names(world, host).into_iter();
    names.filter(|name| name.starts_with('v')).collect()
}

/// Sends `v1` and `v2`, and other events with the same Lamport times from a host that the sender cannot reach.
fn send_with_hidden_gap(world: &mut World, sender: HostId, other: HostId) {
    send(world, sender, &["v1", "v2"]);
    send(world, other, &["other1", "other2"]);
    world.run_for(secs(10));
}

#[test]
fn events_from_an_outage_precede_the_event_at_the_next_boot() {
    for (seed, size) in (0..12).zip([2, 3, 5].into_iter().cycle()) {
        // After 60 s, the event no longer waits for the join.
        for outage_after_boot in [0, 20, 70] {
            let mut world = wan(seed);
            let hosts = add_cluster(&mut world, "n", size);
            let (&sender, peers) = hosts.split_first().unwrap();
            world.net.links.set_usual(Link::wan().losing(0.02));
            world.net.links.partition(&[sender], peers);
            send_with_hidden_gap(&mut world, sender, peers[0]);

            world.vanish(sender);
            world.start(sender);
            send(&mut world, sender, &["v3"]);
            let mut watch = Watch::with(vec![Box::new(InOrder::default())]);
            watch.run_for(&mut world, secs(outage_after_boot));
            world.net.links.heal();
            watch.run_for(&mut world, secs(90));

            assert_eq!(watch.findings(), [], "seed {seed}");
            for &host in &hosts {
                let case = format!("seed {seed}, {outage_after_boot} s, {host:?}");
                assert_eq!(versions(&world, host), ["v1", "v2", "v3"], "{case}");
                assert_eq!(world.node(host).missed_events(), 0, "{case}");
            }
        }
    }
}

/// A host that has forgotten its members skips the old events at its join, including those that it has handled.
#[test]
fn a_rejoined_relay_breaks_the_order_only_if_it_restores_the_later_event() {
    let excuse = "late: a successor was restored without its predecessor";
    for (restarts, expected, excuses) in [(true, ["v2", "v1"], &[excuse][..]), (false, ["v1", "v2"], &[])] {
        let mut world = wan(1);
        let hosts = add_cluster(&mut world, "n", 3);
        let sender = hosts[0];
        let relay = hosts[1];
        let receiver = hosts[2];
        let mut watch = Watch::with(vec![Box::new(InOrder::default())]);
        world.net.links.partition(&[sender, relay], &[receiver]);
        send(&mut world, sender, &["v1"]);
        send(&mut world, receiver, &["other"]);
        watch.run_for(&mut world, secs(10));

        world.ask(relay, Command::Leave);
        world.stop(relay);
        world.start_with(relay, |config| config.memory.members.clear());
        join_without_replay(&mut world, relay, sender);
        watch.run_for(&mut world, secs(10));
        send(&mut world, sender, &["v2"]);
        watch.run_for(&mut world, secs(10));
        if restarts {
            world.crash(relay);
            world.start(relay);
        }
        watch.run_for(&mut world, secs(10));

        world.net.links.heal();
        world.net.links.partition(&[sender], &[receiver]);
        world.join_without_replay(relay, receiver);
        watch.run_for(&mut world, secs(2));
        world.net.links.heal();
        watch.run_for(&mut world, secs(200));

        assert_eq!(versions(&world, receiver), expected);
        assert_eq!(watch.findings(), []);
        assert_eq!(Vec::from_iter(watch.exemptions().keys().copied()), excuses);
    }
}

/// Returns a relay and a receiver. The relay has restarted with `v1` and `v2`, and withholds them
/// until late gossip brings it `v2` again. The receiver has neither, and its own event hides `v1`.
fn relay_with_late_gossip() -> (World, HostId, HostId) {
    let mut world = wan(1);
    let hosts = add_cluster(&mut world, "n", 3);
    let [sender, relay, receiver] = hosts[..].try_into().unwrap();
    world.net.links.partition(&[sender, relay], &[receiver]);
    send(&mut world, sender, &["v1"]);
    send(&mut world, receiver, &["other"]);
    world.run_for(secs(5));
    world.tap();
    send(&mut world, sender, &["v2"]);
    world.run_for(secs(5));

    let relay_addr = world.host(relay).addr();
    let is_v2 = |packet: &Tapped| packet.plain.windows(2).any(|bytes| bytes == b"v2");
    let mut packets = world.tapped().into_iter().filter(is_v2);
    let late = packets.find(|packet| packet.is_datagram && packet.to == relay_addr);

    world.vanish(sender);
    world.crash(relay);
    world.start(relay);
    world.replay(&late.expect("gossip to the relay"));
    world.run_for(Duration::from_millis(10));
    world.net.links.heal();
    world.join_without_replay(relay, receiver);
    (world, relay, receiver)
}

#[test]
fn a_restored_event_that_late_gossip_releases_keeps_its_predecessor() {
    let (mut world, _, receiver) = relay_with_late_gossip();
    world.run_for(secs(10));
    assert_eq!(versions(&world, receiver), ["v1", "v2"]);
}

#[test]
fn a_released_event_waits_for_one_gap_timeout_if_its_sender_and_relay_die() {
    let (mut world, relay, receiver) = relay_with_late_gossip();
    let is_held = |world: &World| {
        let mut lengths = world.node(receiver).lengths().into_iter();
        lengths.any(|(name, length)| name == "bytes of held events" && length > 0)
    };
    assert!(world.run_until(secs(5), is_held));
    world.vanish(relay);

    world.run_for(secs(35));
    assert_eq!(versions(&world, receiver), ["v2"]);
}

/// A host whose snapshot has `v1` and `v2`, and a seed in another cluster that has used the same Lamport times.
struct MovedHost {
    world: World,
    host: HostId,
    seed: HostId,
}

impl MovedHost {
    fn from_cluster_of(size: usize) -> MovedHost {
        let mut world = wan(1);
        let old = add_cluster(&mut world, "old", size);
        let new = add_cluster(&mut world, "new", 2);
        send_with_hidden_gap(&mut world, old[0], new[0]);
        for &peer in &old[1..] {
            world.crash(peer);
        }
        MovedHost {
            world,
            host: old[0],
            seed: new[0],
        }
    }

    fn restart(&mut self) {
        self.world.crash(self.host);
        self.world.start(self.host);
    }

    /// Sends `v3`, and waits until the host has handled it.
    fn send(&mut self) {
        let host = self.host;
        send(&mut self.world, host, &["v3"]);
        let is_handled =
            |world: &World| versions(world, host).len() + world.host(host).unstamped_deliveries().len() == 3;
        assert!(self.world.run_until(secs(61), is_handled));
    }

    fn join(&mut self) {
        join_without_replay(&mut self.world, self.host, self.seed);
    }

    #[track_caller]
    fn assert_delivered_after(&mut self, seconds: u64, expected: &[&str]) {
        self.world.run_for(secs(seconds));
        assert_eq!(versions(&self.world, self.seed), expected);
    }
}

#[test]
fn a_lone_host_that_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(1);
    case.restart();

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v3"]);
}

#[test]
fn a_clone_that_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.world.crash(case.host);
    case.world.start_with(case.host, |config| {
        config.memory.forget_members();
    });

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v3"]);
}

#[test]
fn a_host_with_a_changed_key_that_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.world.crash(case.host);
    case.world.set_key(case.host, Some(key(2)));
    case.world.set_key(case.seed, Some(key(2)));
    case.world.start(case.host);

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v3"]);
}

#[test]
fn a_host_that_left_without_rejoin_and_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.world.ask(case.host, Command::Leave);
    case.restart();

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v3"]);
}

#[test]
fn a_moved_host_that_sends_after_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.restart();

    case.join();
    case.send();

    case.assert_delivered_after(2, &["v3"]);
}

/// The event waits for the first contact, which shows that its predecessor belongs to another cluster.
#[test]
fn a_moved_host_that_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.restart();

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v3"]);
    send(&mut case.world, case.host, &["v4"]);
    case.assert_delivered_after(2, &["v3", "v4"]);
}
