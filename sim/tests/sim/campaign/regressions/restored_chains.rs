//! A restarted host links each restored event to its sender's previous one (docs/internals/user-events.md#across-a-restart).

use fyrd_sim::check::{InOrder, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::{HostId, World, WorldConfig};

use super::cluster;
use crate::support::{millis, secs, user_event};

const SENDER: HostId = HostId(0);
const RELAY: HostId = HostId(1);
const RECEIVER: HostId = HostId(2);
const BYSTANDER: HostId = HostId(3);

/// A cluster in which the relay has `v1` and waits for `v2`. The receiver has neither, and its own event hides `v1`.
struct Scenario {
    world: World,
    watch: Watch,
}

impl Scenario {
    /// The receiver sends the events in `between` after `v1` and before `v2`.
    fn new(seed: u64, between: &[&str]) -> Scenario {
        let (mut world, _) = cluster(WorldConfig::new(seed), 4);
        // As after a partition, the sender's events spread only by push/pull.
        world.plant(Fault::StopGossip(SENDER));
        let watch = Watch::with(vec![Box::new(InOrder::default())]);
        let mut scenario = Scenario { world, watch };

        scenario.block_streams_except(&[]);
        scenario.send(SENDER, "v1");
        scenario.send(RECEIVER, "concurrent");
        scenario.fetch_from_sender(RELAY);
        for name in between {
            scenario.send(RECEIVER, name);
        }
        scenario.send(SENDER, "v2");
        scenario.fetch_from_sender(BYSTANDER);
        scenario.send(BYSTANDER, "reveals the gap");
        scenario
    }

    fn block_streams_except(&mut self, open: &[HostId]) {
        self.world.net.links.heal();
        for one in self.world.hosts() {
            for other in self.world.hosts() {
                if !open.contains(&one) || !open.contains(&other) {
                    self.world.net.links.block_streams(one, other);
                }
            }
        }
    }

    fn send(&mut self, from: HostId, name: &str) {
        let event = user_event(name, "");
        self.world.command(from, event);
        self.watch.run_for(&mut self.world, secs(1));
    }

    fn fetch_from_sender(&mut self, host: HostId) {
        self.block_streams_except(&[SENDER, host]);
        for _ in 0..2 {
            self.world.join_without_replay(host, SENDER);
            self.watch.run_for(&mut self.world, millis(500));
        }
        self.block_streams_except(&[]);
    }

    fn restart_sender(&mut self) {
        self.world.crash(SENDER);
        self.world.start(SENDER);
    }

    /// Lets `host` fetch the sender's events first, and checks the order in which the receiver delivers them.
    #[track_caller]
    fn assert_in_order_after_fetch(mut self, host: HostId) {
        self.fetch_from_sender(host);
        self.fetch_from_sender(RECEIVER);

        let events = self.world.host(RECEIVER).user_events();
        let names = events.iter().map(|(name, _)| name);
        let versions: Vec<_> = names.filter(|name| name.starts_with('v')).collect();
        assert_eq!(versions, ["v1", "v2"]);
        assert_eq!(self.watch.findings(), []);
        assert!(self.watch.exemptions().is_empty());
    }
}

#[test]
fn a_gossiped_event_stays_in_order_if_it_was_restored_after_another_hosts_event() {
    for seed in 1..=4 {
        let mut scenario = Scenario::new(seed, &["between"]);
        scenario.restart_sender();
        scenario.assert_in_order_after_fetch(RELAY);
    }
}

#[test]
fn a_gossiped_event_stays_in_order_if_it_was_not_restored() {
    let scenario = Scenario::new(1, &["between"]);
    scenario.assert_in_order_after_fetch(RELAY);
}

#[test]
fn a_gossiped_event_stays_in_order_if_it_was_restored_after_its_predecessor() {
    let mut scenario = Scenario::new(1, &[]);
    scenario.restart_sender();
    scenario.assert_in_order_after_fetch(RELAY);
}

#[test]
fn restored_events_stay_in_order_if_the_receiver_fetches_them_itself() {
    let mut scenario = Scenario::new(1, &["between"]);
    scenario.restart_sender();
    scenario.assert_in_order_after_fetch(RECEIVER);
}
