//! Random walks in which an operator replaces keys with `install`, `use` and `remove`, amid reboots, long absences, new hosts
//! and full disks. The clusters have two to six `wan` hosts.
//!
//! ```text
//! FYRD_SEED=17 cargo test --test sim -- --ignored --nocapture one_key_walk
//! FYRD_SEEDS=2000 cargo test --test sim -- --ignored --nocapture fresh_key_walks
//! ```

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use fyrd_core::node::NodeConfig;
use fyrd_core::rotation::{KeyChoice, Plan, Progress, SingleStep, StepOptions, Verb};
use fyrd_core::serf::Command;
use fyrd_core::serf::keyring::key_verdict;
use fyrd_core::swim::profile::Profile;
use fyrd_keys::Key;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, HostId, Power, World, WorldConfig};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{first_fresh_seed, run_in_parallel, seed_to_replay};
use crate::support::{chosen_seeds, key, millis, secs};

const FIXED_SEEDS: Range<u64> = 0..150;
const ACTIONS: usize = 40;
const HOSTS_MAX: usize = 6;

/// How long members list a host that is gone. A long absence outlasts it.
const RETENTION: Duration = Duration::from_secs(300);

/// A bug that the checks must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SkipsOfflineHosts,
    /// A host that returns learns of no removal, as with Serf.
    KeepsRemovedKeys,
}

#[derive(Debug, Default)]
struct Outcome {
    seed: u64,
    journal: Vec<String>,
    findings: Vec<String>,
    /// The successful steps that were checked, and those among them for which a host was down.
    successes: usize,
    successes_with_host_down: usize,
    /// The keys that hosts have dropped after their return.
    missed_removals: usize,
}

struct Walk {
    world: World,
    rng: Xoshiro256PlusPlus,
    bug: Option<Bug>,
    /// The hosts that the operator has neither removed nor skipped.
    hosts: Vec<HostId>,
    /// Those that were down during a `use` that has failed halfway. They have missed a change already, and have its key.
    missed_switch: BTreeSet<HostId>,
    /// The next step of the operator.
    verb: Verb,
    old: Key,
    new: Key,
    /// The keys that were removed and not installed again, each with the hosts that took part.
    removed: Vec<(Key, Vec<HostId>)>,
    outcome: Outcome,
}

fn configure(config: &mut NodeConfig) {
    config.records = true;
    config.rejoin_after_leave = true;
}

fn walk(seed: u64, bug: Option<Bug>) -> Outcome {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut config = WorldConfig::new(seed);
    config.key = Some(key(0));
    config.link = Link::wan();
    config.profile = Profile::builtin("wan").expect("a profile");
    config.profile.serf.reconnect_timeout = RETENTION;
    config.profile.serf.tombstone_timeout = RETENTION;

    let size = rng.random_range(2..=5);
    let mut walk = Walk {
        world: World::new(config),
        rng,
        bug,
        hosts: Vec::new(),
        missed_switch: BTreeSet::new(),
        verb: Verb::Install,
        old: key(0),
        new: key(1),
        removed: Vec::new(),
        outcome: Outcome {
            seed,
            ..Outcome::default()
        },
    };
    for _ in 0..size {
        walk.add_host();
    }
    for _ in 0..ACTIONS {
        if walk.outcome.findings.is_empty() {
            walk.act();
        }
    }
    walk.outcome
}

impl Walk {
    fn act(&mut self) {
        match self.rng.random_range(0..20) {
            0..9 => self.step(),
            9..12 => self.take_down(),
            12..16 => self.boot(),
            16 => {
                self.log("a long absence".to_owned());
                self.world.run_for(2 * RETENTION);
            }
            17 => self.toggle_disk(),
            18 => self.force_leave(),
            _ => self.add_host(),
        }
        let pause = millis(self.rng.random_range(0..5000));
        self.world.run_for(pause);
    }

    fn add_host(&mut self) {
        let count = self.world.hosts().count();
        let seed = self.choose(Power::Up);
        if self.hosts.len() == HOSTS_MAX || seed.is_none() && count > 0 {
            return;
        }

        let host = self.world.add_with(&format!("n{count}"), configure);
        // The operator exports the key that is in use.
        if let Some(ring) = seed.and_then(|seed| self.world.host(seed).keyring()) {
            let key = ring.primary().clone();
            self.world.crash(host);
            self.world.set_key(host, Some(key));
            self.world.start(host);
        }
        self.world.host_mut(host).keys.is_stored = self.rng.random();
        self.log(format!("n{count} is added"));
        self.hosts.push(host);
        if !self.join(host, seed) {
            self.world.crash(host);
            self.hosts.pop();
        }
    }

    fn take_down(&mut self) {
        let Some(host) = self.choose(Power::Up) else {
            return;
        };
        let is_clean = self.rng.random();
        self.log(format!(
            "n{} {}",
            host.0,
            if is_clean { "stops" } else { "crashes" }
        ));
        if is_clean {
            self.world.ask(host, Command::Leave);
        }
        self.world.crash(host);
    }

    fn boot(&mut self) {
        let seed = self.choose(Power::Up);
        let Some(host) = self.choose(Power::Down) else {
            return;
        };
        self.log(format!("n{} boots", host.0));
        let had_key: Vec<bool> = self.removed.iter().map(|(key, _)| self.has(host, key)).collect();
        let keeps_keys = self.bug == Some(Bug::KeepsRemovedKeys) && had_key.contains(&true);
        self.world.host_mut(host).keys.is_as_serf = keeps_keys;
        self.world.set_disk(host, Disk::Swift);
        self.world.start(host);

        if !self.join(host, seed) {
            self.log(format!("n{} cannot join, and is retired", host.0));
            if !self.missed_switch.contains(&host) {
                self.find(format!("n{} is locked out", host.0));
            }
            self.world.crash(host);
            self.hosts.retain(|other| *other != host);
        } else if let Some(seed) = seed {
            self.check_removals(host, seed, &had_key);
        }
    }

    /// Joins a host until both list each other. Returns false if that fails.
    fn join(&mut self, host: HostId, seed: Option<HostId>) -> bool {
        let Some(seed) = seed else {
            return true;
        };
        (0..3).any(|_| {
            self.world.join_without_replay(host, seed);
            self.world.run_for(secs(5));
            self.world.all_alive(&[host, seed])
        })
    }

    fn toggle_disk(&mut self) {
        if let Some(host) = self.choose(Power::Up) {
            let disk = if self.world.disk(host) == Disk::Fails {
                Disk::Swift
            } else {
                Disk::Fails
            };
            self.log(format!("the disk of n{}: {disk:?}", host.0));
            self.world.set_disk(host, disk);
        }
    }

    fn force_leave(&mut self) {
        if let (Some(leader), Some(host)) = (self.choose(Power::Up), self.choose(Power::Down)) {
            self.log(format!("n{} removes n{}", leader.0, host.0));
            let name = self.world.host(host).name().to_owned();
            let prune = self.rng.random();
            self.world.command(leader, Command::ForceLeave { name, prune });
            self.hosts.retain(|other| *other != host);
        }
    }

    /// Runs the operator's next step on a random host. Now and then a host goes down meanwhile.
    fn step(&mut self) {
        let leader = self.choose(Power::Up);
        let Some(leader) = leader.filter(|host| !self.world.host(*host).keys.is_as_serf) else {
            return;
        };
        let verb = self.verb;
        let key = if verb == Verb::Remove {
            self.old.clone()
        } else {
            self.new.clone()
        };
        let skip_left = verb == Verb::Use && self.rng.random_ratio(1, 8);
        let step = SingleStep {
            verb,
            key: KeyChoice::Key(key.clone()),
            options: StepOptions {
                skip_left: skip_left || self.bug == Some(Bug::SkipsOfflineHosts),
                ..StepOptions::default()
            },
        };
        if verb == Verb::Install {
            self.removed.retain(|(removed, _)| *removed != key);
        }

        let max_wait = secs(self.rng.random_range(0..3));
        self.world.rotate(leader, Plan::Single(step), key.clone(), |run| {
            run.timeout = max_wait
        });
        if self.rng.random_ratio(1, 6) {
            self.world.run_for(millis(self.rng.random_range(0..1000)));
            self.take_down();
        }
        let is_running = |world: &World| world.host(leader).keys.led.last().expect("a step").is_running();
        assert!(self.world.run_until(secs(120), |world| !is_running(world)));

        let result = self
            .world
            .host(leader)
            .keys
            .led
            .last()
            .and_then(|run| run.progress.last());
        let (is_sent, is_done, text) = match result.map(|(_, progress)| progress) {
            Some(Progress::Stepped(Ok(result))) => {
                let verdict = key_verdict(&result.report);
                (true, verdict.is_ok(), format!("{verdict:?}"))
            }
            Some(Progress::Stepped(Err(objection))) => (false, false, format!("{objection:?}")),
            _ => (true, false, "the leader is down".to_owned()),
        };
        self.log(format!(
            "n{}: {verb:?} {} (skip_left: {skip_left}): {text}",
            leader.0,
            key.fingerprint()
        ));

        let down = self.hosts_with(Power::Down);
        if skip_left && is_sent {
            self.hosts.retain(|host| !down.contains(host));
        }
        if verb == Verb::Use && is_sent && !is_done {
            self.missed_switch.extend(down);
        }
        match (is_done, verb) {
            (true, _) => self.check_success(),
            (false, Verb::Install) => {}
            // Each refusal advises to repeat the installation.
            (false, _) => self.verb = Verb::Install,
        }
    }

    /// Checks that a step has locked no host out, and goes on to the next.
    fn check_success(&mut self) {
        let verb = self.verb;
        if verb != Verb::Install {
            self.outcome.successes += 1;
            self.outcome.successes_with_host_down += usize::from(!self.hosts_with(Power::Down).is_empty());
            for host in self.hosts.clone() {
                let ring = self.world.host(host).keyring().expect("a keyring");
                let is_heard =
                    verb == Verb::Use || *ring.primary() == self.new || self.missed_switch.contains(&host);
                if !ring.contains(&self.new) || !is_heard {
                    self.find(format!("{verb:?} has locked n{} out", host.0));
                }
            }
        }

        self.verb = match verb {
            Verb::Install => Verb::Use,
            Verb::Use => Verb::Remove,
            Verb::Remove => {
                // There are few keys, so removed ones are installed again.
                let others: Vec<Key> = (0..4).map(key).filter(|key| *key != self.new).collect();
                let next = others.choose(&mut self.rng).expect("a key").clone();
                let used = std::mem::replace(&mut self.new, next);
                let removed = std::mem::replace(&mut self.old, used);

                // A full disk stores no removal.
                let mut removers = self.hosts_with(Power::Up);
                removers.retain(|host| self.world.disk(*host) == Disk::Swift);
                self.removed.push((removed, removers));
                Verb::Install
            }
        };
    }

    /// Checks that a host has dropped the keys that the member `met` has removed.
    fn check_removals(&mut self, host: HostId, met: HostId, had_key: &[bool]) {
        let primary = |host| self.world.host(host).keyring().map(|ring| ring.primary().clone());
        if primary(host) != primary(met) {
            return;
        }
        for ((key, removers), had_key) in self.removed.clone().into_iter().zip(had_key) {
            if removers.contains(&met) && self.has(host, &key) {
                self.find(format!("n{} still accepts {}", host.0, key.fingerprint()));
            }
            self.outcome.missed_removals += usize::from(*had_key && !self.has(host, &key));
        }
    }

    fn has(&self, host: HostId, key: &Key) -> bool {
        self.world
            .host(host)
            .keyring()
            .is_some_and(|ring| ring.contains(key))
    }

    fn hosts_with(&self, power: Power) -> Vec<HostId> {
        let hosts = self.hosts.iter().copied();
        hosts
            .filter(|host| self.world.host(*host).power() == power)
            .collect()
    }

    fn choose(&mut self, power: Power) -> Option<HostId> {
        self.hosts_with(power).choose(&mut self.rng).copied()
    }

    fn log(&mut self, line: String) {
        let seconds = self.world.now().as_nanos() as f64 / 1e9;
        self.outcome.journal.push(format!("{seconds:.1} {line}"));
    }

    fn find(&mut self, finding: String) {
        self.outcome.findings.push(finding);
    }
}

fn assert_no_findings(outcomes: &[Outcome]) {
    let broken: Vec<&Outcome> = outcomes.iter().filter(|it| !it.findings.is_empty()).collect();
    for outcome in &broken {
        println!("seed {}: {}", outcome.seed, outcome.findings.join("; "));
    }
    assert!(
        broken.is_empty(),
        "{} of {} walks broke a promise",
        broken.len(),
        outcomes.len()
    );
}

#[test]
#[ignore = "slow"]
fn single_key_steps_lock_no_host_out_and_leave_no_removed_key_in_150_walks() {
    let outcomes = run_in_parallel(FIXED_SEEDS, |seed| walk(seed, None));
    assert_no_findings(&outcomes);

    let total = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    let totals = [
        total(|it| it.successes),
        total(|it| it.successes_with_host_down),
        total(|it| it.missed_removals),
    ];
    println!("{totals:?}");
    assert!(
        totals[0] >= 200 && totals[1] >= 10 && totals[2] >= 5,
        "too few cases: {totals:?}"
    );
}

#[test]
#[ignore = "slow"]
fn the_key_walks_find_planted_bugs() {
    for (bug, finding) in [
        (Bug::SkipsOfflineHosts, "Use has locked"),
        (Bug::KeepsRemovedKeys, "still accepts"),
    ] {
        let mut findings = FIXED_SEEDS.flat_map(|seed| walk(seed, Some(bug)).findings);
        assert!(findings.any(|text| text.contains(finding)), "{bug:?}");
    }
}

/// Replays the seed in `FYRD_SEED`.
#[test]
#[ignore = "manual"]
fn one_key_walk() {
    let outcome = walk(seed_to_replay(), None);
    println!("{}", outcome.journal.join("\n"));
    assert_no_findings(&[outcome]);
}

#[test]
#[ignore = "nightly"]
fn fresh_key_walks() {
    let first = first_fresh_seed();
    let seeds = chosen_seeds(first).unwrap_or(first..first + 2000);
    println!("seeds {seeds:?}");
    assert_no_findings(&run_in_parallel(seeds, |seed| walk(seed, None)));
}
