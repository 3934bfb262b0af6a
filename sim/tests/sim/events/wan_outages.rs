//! The `wan` scenario of benches/trouble: three or six hosts in three regions all send events, while hosts or regions
//! have outages.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use fyrd_core::rotation::Plan;
use fyrd_core::serf::{Answer, Command};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_sim::check::{ExactlyOnce, InOrder, Watch};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::coalescing::handled_payloads;
use crate::support::{chosen_seeds, key, secs};

const REGIONS: usize = 3;

/// The least time between two coalescable events of a host. It exceeds the coalescing period, so all must be handled.
const COALESCABLE_SPACING: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Outage {
    Link,
    Region,
    Power,
    Restart,
}

struct Fleet {
    seed: u64,
    world: World,
    hosts: Vec<HostId>,
    watch: Watch,
    rng: Xoshiro256PlusPlus,
    /// When each host sends its next event.
    next_send: Vec<Time>,
    /// When each host sent its last coalescable event.
    last_coalescable: Vec<Time>,
    sent: usize,
}

impl Fleet {
    fn new(seed: u64, count: usize) -> Fleet {
        let mut world = World::new(WorldConfig {
            key: Some(key(0)),
            profile: Profile::builtin("wan").unwrap(),
            link: Link::steady(Duration::from_millis(60)).losing(0.02),
            ..WorldConfig::new(seed)
        });
        let add = |number| {
            world.add_with(&format!("n{number}"), |config| {
                config.records = true;
                config.rejoin_after_leave = true;
            })
        };
        let hosts: Vec<HostId> = (0..count).map(add).collect();

        for region in 0..count - REGIONS {
            world
                .net
                .links
                .set(hosts[region], hosts[region + REGIONS], Link::lan());
        }
        for &host in &hosts[1..] {
            world.join_without_replay(host, hosts[0]);
        }

        let mut watch = Watch::with(vec![
            Box::new(InOrder::default()),
            Box::new(ExactlyOnce::default()),
        ]);
        watch.run_for(&mut world, secs(70));
        assert!(world.all_alive(&hosts));
        Fleet {
            next_send: vec![world.now(); hosts.len()],
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            last_coalescable: vec![Time::ZERO; hosts.len()],
            sent: 0,
            seed,
            world,
            hosts,
            watch,
        }
    }

    /// Lets each running host send an event every 2 to 20 s, for a time in this range of seconds.
    fn send_for(&mut self, seconds: Range<u64>) {
        let end = self.world.now() + self.rng.random_range(secs(seconds.start)..secs(seconds.end));
        loop {
            let host = *self
                .hosts
                .iter()
                .min_by_key(|host| self.next_send[host.0])
                .unwrap();
            let pause = self.next_send[host.0].min(end).since(self.world.now());
            self.watch.run_for(&mut self.world, pause);
            if self.world.now() >= end {
                return;
            }
            self.next_send[host.0] = self.world.now() + self.rng.random_range(secs(2)..secs(20));
            if self.world.host(host).node().is_some() {
                self.send(host);
            }
        }
    }

    /// Sends an event with the host's own name. About half of the events are coalescable.
    fn send(&mut self, host: HostId) {
        let now = self.world.now();
        let is_spaced = now.since(self.last_coalescable[host.0]) >= COALESCABLE_SPACING;
        let coalesce = is_spaced && self.rng.random_bool(0.55);
        if coalesce {
            self.last_coalescable[host.0] = now;
        }
        let event = Command::UserEvent {
            name: format!("tick-{}", host.0),
            payload: self.sent.to_string().into(),
            coalesce,
        };
        assert_eq!(self.world.ask(host, event), Answer::Done);
        self.sent += 1;
    }

    fn run_outage(&mut self, outage: Outage, seconds: Range<u64>) {
        let host = *self.hosts.choose(&mut self.rng).unwrap();
        match outage {
            Outage::Link => self.isolate(|other| *other == host, seconds),
            Outage::Region => self.isolate(|other| other.0 % REGIONS == host.0 % REGIONS, seconds),
            Outage::Power => {
                self.world.vanish(host);
                self.send_for(seconds);
                self.world.start(host);
            }
            Outage::Restart => {
                self.world.ask(host, Command::Leave);
                self.watch.look(&mut self.world);
                self.world.crash(host);
                self.world.start(host);
            }
        }
    }

    fn isolate(&mut self, is_behind: impl Fn(&HostId) -> bool, seconds: Range<u64>) {
        let (behind, others): (Vec<HostId>, Vec<HostId>) = self.hosts.iter().copied().partition(is_behind);
        self.world.net.links.partition(&behind, &others);
        self.send_for(seconds);
        self.world.net.links.heal();
    }

    /// Sends nothing more. Returns the time until all hosts have all events.
    fn await_all_events(&mut self) -> Duration {
        let began = self.world.now();
        let has_all =
            |world: &World, host| BTreeSet::from_iter(world.host(host).user_events()).len() == self.sent;
        while !self.hosts.iter().all(|&host| has_all(&self.world, host)) {
            assert!(
                self.world.now() < began + secs(300),
                "seed {}: an event is lost",
                self.seed
            );
            self.watch.run_for(&mut self.world, Duration::from_millis(500));
        }
        self.world.now().since(began)
    }

    fn assert_none_is_coalesced_away(&self) {
        for &host in &self.hosts {
            let handled = BTreeSet::from_iter(handled_payloads(&self.world, host));
            assert_eq!(handled.len(), self.sent, "seed {}, {host:?}", self.seed);
        }
    }

    fn assert_order(&self) {
        let seed = self.seed;
        assert_eq!(self.watch.findings(), [], "seed {seed}");
        let mut excuses = self.watch.exemptions().keys();
        assert_eq!(
            excuses.find(|reason| reason.starts_with("late")),
            None,
            "seed {seed}"
        );
    }
}

fn assert_order_despite(outages: &[Outage], hosts: usize) {
    for seed in chosen_seeds(0).unwrap_or(0..6) {
        let mut fleet = Fleet::new(seed, hosts);
        for round in 1..=10 {
            fleet.send_for(20..40);
            if round % 3 == 0 && fleet.world.all_alive(&fleet.hosts) {
                let plan = Plan::ordinary();
                fleet.world.rotate(fleet.hosts[0], plan, key(round), |_| {});
                fleet.send_for(20..30);
            }
            let outage = *outages.choose(&mut fleet.rng).unwrap();
            fleet.run_outage(outage, 5..80);
        }

        fleet.await_all_events();
        fleet.assert_order();
        fleet.assert_none_is_coalesced_away();
    }
}

#[test]
#[ignore = "slow"]
fn events_keep_their_order_while_hosts_lose_their_link_or_power() {
    for hosts in [3, 6] {
        assert_order_despite(&[Outage::Link, Outage::Power, Outage::Restart], hosts);
    }
}

#[test]
#[ignore = "slow"]
fn events_keep_their_order_while_regions_are_cut_off() {
    assert_order_despite(&[Outage::Region], 6);
}

#[test]
#[ignore = "slow"]
fn missed_events_arrive_soon_after_an_outage_even_if_no_later_event_is_sent() {
    // Hosts that have declared each other failed meet again only after up to a reconnect interval of 30 s.
    for (outage, seconds, limit) in [
        (Outage::Link, 5..12, 20),
        (Outage::Link, 12..80, 20),
        (Outage::Power, 5..80, 20),
        (Outage::Link, 300..400, 40),
        (Outage::Region, 5..80, 60),
    ] {
        let delay = |seed| {
            let mut fleet = Fleet::new(seed, 6);
            fleet.send_for(20..40);
            fleet.run_outage(outage, seconds.clone());
            let delay = fleet.await_all_events();
            fleet.assert_order();
            fleet.assert_none_is_coalesced_away();
            (delay, seed)
        };

        let (longest, seed) = chosen_seeds(0).unwrap_or(0..15).map(delay).max().unwrap();
        println!("{outage:?} for {seconds:?} s: at most {longest:?}");
        assert!(longest <= secs(limit), "seed {seed}");
    }
}
