//! A job with one owner runs once, even if hosts leave and return together
//! (docs/internals/handlers.md#events-from-an-absence).

use std::collections::BTreeMap;
use std::time::Duration;

use fyrd_core::serf::{Answer, Command, Event, MemberStatus, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

/// A cluster with the packaged configuration, whose hosts assign `once` jobs as agents do.
struct Fleet {
    world: World,
    hosts: Vec<HostId>,
    /// The hosts that have run each event's jobs. There is a job for each host, which owns it while it is alive.
    runs: BTreeMap<(String, usize), Vec<HostId>>,
}

impl Fleet {
    fn new(seed: u64, count: usize) -> Fleet {
        let mut world = World::new(WorldConfig {
            profile: Profile::builtin("wan").unwrap(),
            ..WorldConfig::new(seed)
        });
        let add = |number| {
            world.add_with(&format!("n{number}"), |config| {
                config.records = true;
                config.rejoin_after_leave = true;
            })
        };
        let hosts: Vec<HostId> = (0..count).map(add).collect();
        for &host in &hosts[1..] {
            world.join_without_replay(host, hosts[0]);
        }
        assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));

        let runs = BTreeMap::new();
        let mut fleet = Fleet { world, hosts, runs };
        fleet.send(0, "first");
        fleet.world.run_for(secs(10));
        fleet.run_owned_jobs();
        fleet
    }

    fn send(&mut self, host: usize, name: &str) {
        let event = user_event(name, "");
        self.world.command(self.hosts[host], event);
        self.run_owned_jobs();
    }

    fn leave(&mut self, hosts: impl IntoIterator<Item = usize>) {
        for host in hosts {
            assert_eq!(self.world.ask(self.hosts[host], Command::Leave), Answer::Done);
            self.world.crash(self.hosts[host]);
        }
        self.run_for(secs(3));
    }

    fn start(&mut self, host: usize, seeds: &[usize]) {
        let host = self.hosts[host];
        self.world.host_mut(host).has_seeds = !seeds.is_empty();
        self.world.start(host);
        let retry = (!seeds.is_empty()).then(|| RetryJoin {
            names: seeds.iter().map(|seed| format!("n{seed}")).collect(),
            every: secs(30),
            max: None,
        });
        let joined = Vec::new();
        self.world.seeds(host, Seeds { joined, retry });
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.world.now() + time;
        while self.world.now() < end {
            self.world.run_for(Duration::from_micros(500));
            self.run_owned_jobs();
        }
    }

    #[track_caller]
    fn assert_each_job_ran_once(&mut self, case: &str) {
        self.run_for(secs(15));
        for (job, hosts) in &self.runs {
            assert_eq!(hosts.len(), 1, "{case}: {job:?} ran on {hosts:?}");
        }
    }

    /// Each host runs the jobs that it owns for its new events, unless its peers have reassigned those.
    fn run_owned_jobs(&mut self) {
        for (number, &host) in self.hosts.iter().enumerate() {
            for (_, event) in self.world.take_events(host) {
                let (
                    Event::User {
                        name, ltime, payload, ..
                    },
                    Some(node),
                ) = (&*event, self.world.host(host).node())
                else {
                    continue;
                };
                let is_alive =
                    |other: &usize| node.status_of(&format!("n{other}")) == Some(MemberStatus::Alive);
                let is_reassigned = node.was_handled_during_absence(*ltime, name, payload);
                let count = self.hosts.len();
                for job in 0..count {
                    let owner = (job..count).chain(0..job).find(is_alive);
                    let runs = self.runs.entry((name.clone(), job)).or_default();
                    runs.extend((owner == Some(number) && !is_reassigned).then_some(host));
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn hosts_that_rejoin_together_skip_jobs_sent_while_they_were_down_and_run_later_ones() {
    for (count, away, seeds) in [(5, 3, &[][..]), (5, 3, &[0, 1]), (10, 8, &[]), (5, 1, &[3, 4])] {
        for seed in 0..8 {
            let mut fleet = Fleet::new(seed, count);
            let last = count - 1;
            fleet.leave(0..away);
            fleet.send(last, "old");
            fleet.run_for(secs(4));
            fleet.send(last, "still gossiped");
            fleet.run_for(Duration::from_millis(100));

            for host in 0..away {
                fleet.start(host, seeds);
                fleet.run_for(Duration::from_millis(seed % 4 * 15));
            }
            fleet.run_for(Duration::from_millis(1250));
            fleet.send(last, "new");

            fleet.assert_each_job_ran_once(&format!("{away} of {count}, seeds {seeds:?}, seed {seed}"));
        }
    }
}

#[test]
fn rejoining_hosts_do_not_rerun_jobs_even_if_the_host_that_ran_them_has_restarted() {
    for seed in 0..8 {
        let mut fleet = Fleet::new(seed, 5);
        fleet.leave(0..4);
        fleet.send(4, "old");
        fleet.leave([4]);

        for host in 0..5 {
            fleet.start(host, &[]);
        }
        fleet.run_for(secs(2));
        fleet.send(4, "new");

        fleet.assert_each_job_ran_once(&format!("seed {seed}"));
    }
}

#[test]
fn the_sender_of_an_event_at_boot_runs_its_own_job_exactly_once() {
    for seed in 0..8 {
        let mut fleet = Fleet::new(seed, 5);
        fleet.leave(0..3);
        fleet.send(4, "old");
        fleet.run_for(secs(4));

        for host in 0..3 {
            fleet.start(host, &[0, 1]);
        }
        fleet.send(0, "boot");
        fleet.run_for(secs(5));
        // The other starting hosts may treat the event as one that they missed.
        fleet.runs.retain(|(_, job), _| ![1, 2].contains(job));
        assert_eq!(
            fleet.runs[&("boot".to_owned(), 0)],
            fleet.hosts[..1],
            "seed {seed}"
        );
        let once = fleet.runs.values().all(|hosts| hosts.len() == 1);
        assert!(once, "seed {seed}: {:?}", fleet.runs);
    }
}

#[test]
fn a_job_sent_after_its_owner_rejoined_runs_once_even_if_it_arrives_by_push_pull() {
    for seed in 0..4 {
        let mut fleet = Fleet::new(seed, 5);
        fleet.leave(0..3);

        for host in 0..3 {
            fleet.start(host, &[0, 1]);
        }
        fleet.run_for(secs(3));
        fleet.world.net.links.block_udp(fleet.hosts[0], true);
        fleet.send(4, "fetched");
        fleet.world.join_without_replay(fleet.hosts[0], fleet.hosts[4]);
        fleet.run_for(secs(1));
        fleet.world.net.links.block_udp(fleet.hosts[0], false);

        fleet.assert_each_job_ran_once(&format!("seed {seed}"));
    }
}

#[test]
fn rejoining_hosts_do_not_rerun_jobs_even_just_after_a_full_cluster_restart() {
    for seed in 0..8 {
        let mut fleet = Fleet::new(seed, 5);
        fleet.leave(0..5);

        for host in 0..5 {
            fleet.start(host, &[]);
        }
        fleet.run_for(secs(5));
        fleet.leave(0..4);
        fleet.send(4, "old");
        fleet.run_for(secs(2));

        for host in 0..4 {
            fleet.start(host, &[0, 1]);
        }
        fleet.run_for(secs(2));
        fleet.send(4, "new");

        fleet.assert_each_job_ran_once(&format!("seed {seed}"));
    }
}
