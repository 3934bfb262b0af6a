//! A sender's events keep their order across its restart, and peers wait for no event of its former cluster
//! (docs/internals/user-events.md#the-order-of-events).

use fyrd_core::serf::{Answer, Command, JoinTarget};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::check::{InOrder, Watch};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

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

/// A host that has never had a peer has no cluster to be moved from.
#[test]
fn a_lone_host_that_sends_before_its_join_brings_all_its_events_along() {
    let mut case = MovedHost::from_cluster_of(1);
    case.restart();

    case.send();
    case.join();

    case.assert_delivered_after(2, &["v1", "v2", "v3"]);
}

#[test]
fn a_clone_that_sends_before_its_join_causes_no_stall() {
    let mut case = MovedHost::from_cluster_of(2);
    case.world.crash(case.host);
    case.world.rename(case.host, "clone");
    case.world.start(case.host);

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
