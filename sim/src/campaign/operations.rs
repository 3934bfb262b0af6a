//! Small clusters whose operator does ordinary things in a random order, while [`SinceJoin`] judges their user events
//! (docs/internals/guarantees.md#the-operations-campaign).
//!
//! A seed determines the [`Family`] of its world, and all else. In the end all hosts run in a healthy network.

mod actions;
mod hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_keys::{Cipher, Key};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::hosts::Machine;
use crate::check::{Finding, SinceJoin, Timeouts, Watch};
use crate::history::{Entry, Step};
use crate::link::Link;
use crate::trace::Trace;
use crate::{HostId, Power, World, WorldConfig};
use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;

/// The number of the operator's actions in a world.
const ACTIONS: usize = 40;

/// The checker reads a history, so it need not look often.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pauses between actions, in milliseconds: while a host runs, and while all are down, which costs no CPU time.
const PAUSES_MS: [u64; 7] = [50, 50, 1000, 10_000, 10_000, 60_000, 200_000];
const DOWNTIMES_MS: [u64; 5] = [50, 10_000, 600_000, 3_600_000, 259_200_000];

/// A set of actions. Each family has those of `Common`, and at most one cause of exemptions besides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Family {
    /// Restarts, outages, autoscaling, reinstalls, rebuilds and replaced seeds.
    Common,
    /// Leaves, edited seeds and manual joins.
    Admin,
    /// Moves between two clusters with different keys.
    Moves,
    /// Wrong wall clocks.
    Clocks,
    /// Members that stand for Serf, and their upgrade.
    OldVersions,
}

impl Family {
    /// The family of a seed's world. Consecutive seeds take the families in turn.
    pub fn of(seed: u64) -> Family {
        match seed % 5 {
            0 => Family::Common,
            1 => Family::Admin,
            2 => Family::Moves,
            3 => Family::Clocks,
            _ => Family::OldVersions,
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The promises that were broken.
    pub findings: Vec<Finding>,
    /// The number of deliveries that the checker has found right.
    pub judged: u64,
    /// The number of cases that the checker has excused, by reason.
    pub exemptions: BTreeMap<&'static str, u64>,
    /// The actions, first contacts and deliveries, in the order of time. Only [`run_with_journal`] fills this.
    pub journal: Vec<String>,
    /// The fingerprint of the whole run.
    pub trace: Trace,
}

/// Runs the world of a seed.
pub fn run(seed: u64) -> Outcome {
    let mut walk = Walk::new(seed);
    walk.run();
    walk.outcome(Vec::new())
}

/// Like [`run`], and keeps a journal.
pub fn run_with_journal(seed: u64) -> Outcome {
    let mut walk = Walk::new(seed);
    walk.run();
    let journal = walk.journal();
    walk.outcome(journal)
}

struct Walk {
    seed: u64,
    family: Family,
    /// The name of the built-in profile.
    profile: &'static str,
    rng: Xoshiro256PlusPlus,
    world: World,
    watch: Watch,
    /// The hosts that are not scrapped.
    machines: BTreeMap<HostId, Machine>,
    /// The hosts behind the seed name of each cluster.
    seeds: Vec<Vec<HostId>>,
    events_sent: u32,
    notes: Vec<Note>,
    findings: Vec<Finding>,
}

/// A line of the journal that the world's history lacks.
struct Note {
    at: Time,
    /// The length of the history at that time.
    place: usize,
    text: String,
}

impl Walk {
    fn new(seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let profile = if rng.random_ratio(1, 6) { "lan" } else { "wan" };
        let delay = Duration::from_millis(rng.random_range(1..100));
        let loss = *[0.0, 0.01, 0.03].choose(&mut rng).expect("a loss rate");
        let mut world = World::new(WorldConfig {
            profile: Profile::builtin(profile).expect("a profile that is compiled in"),
            link: Link::steady(delay).losing(loss),
            compress: false,
            ..WorldConfig::new(rng.random())
        });
        world.keep_history();

        let family = Family::of(seed);
        let mut walk = Walk {
            seed,
            family,
            profile,
            rng,
            world,
            watch: Watch::with(vec![Box::new(SinceJoin::default())]),
            machines: BTreeMap::new(),
            seeds: Vec::new(),
            events_sent: 0,
            notes: Vec::new(),
            findings: Vec::new(),
        };
        walk.log(format!("{family:?}, {profile}, delay {delay:?}, loss {loss}"));
        walk
    }

    fn run(&mut self) {
        self.form_cluster();
        if self.family == Family::Moves {
            self.form_cluster();
        }
        for _ in 0..ACTIONS {
            self.act();
            self.pause();
        }
        self.settle();
    }

    fn form_cluster(&mut self) {
        let cluster = self.seeds.len();
        let count = self.rng.random_range(2..=4);
        let hosts: Vec<HostId> = (0..count).map(|_| self.add_host(cluster)).collect();
        let seed_count = self.rng.random_range(1..=2);
        self.seeds.push(Vec::new());
        self.set_seeds(cluster, &hosts[..seed_count]);

        for host in hosts {
            self.start(host);
            self.pause();
        }
    }

    /// Heals the network, starts all hosts, and runs until they have exchanged everything.
    fn settle(&mut self) {
        self.log("All faults end".to_owned());
        for machine in self.machines.values_mut() {
            machine.is_isolated = false;
        }
        self.apply_partition();
        for host in self.hosts_where(|_, _| true) {
            self.start(host);
        }

        self.run_until_whole();
        if self.find_split().is_some() {
            self.join_renamed_seeds();
            self.run_until_whole();
        }
        // Otherwise the checker would wait for no event of the hosts that are apart.
        if let Some(what) = self.find_split() {
            self.findings.push(Finding {
                at: self.world.now(),
                promise: "hosts with the same seeds find each other",
                what,
            });
            return;
        }

        self.run_for(CHECK_INTERVAL);
        while self.watch.is_waiting() {
            self.run_for(CHECK_INTERVAL);
        }
    }

    fn run_until_whole(&mut self) {
        let timeouts = Timeouts::of(&self.world.config.profile, self.machines.len());
        let end = self.world.now() + timeouts.recover;
        while self.find_split().is_some() && self.world.now() < end {
            self.run_for(CHECK_INTERVAL);
        }
    }

    /// Hosts that remember a seed under its old name may not merge with its new cluster until an operator joins them.
    fn join_renamed_seeds(&mut self) {
        for seed in self.seeds.concat() {
            if self.world.host(seed).name() == format!("h{}", seed.0) {
                continue;
            }
            for host in self.members(self.machines[&seed].cluster) {
                if host != seed {
                    self.world.join_without_replay(host, seed);
                }
            }
        }
    }

    /// Describes a host that does not list another host of its cluster as alive, if there is one.
    fn find_split(&self) -> Option<String> {
        for (&id, machine) in &self.machines {
            let host = self.world.host(id);
            for other in self.members(machine.cluster) {
                let name = self.world.host(other).name();
                let status = host.status_of(name);
                // A reinstalled Serf member does not refute the leave of its predecessor.
                let has_stale_leave = status == Some(MemberStatus::Leaving) && self.is_serf(other);
                if status != Some(MemberStatus::Alive) && !has_stale_leave {
                    return Some(format!("apart: {} lists {name} as {status:?}", host.name()));
                }
            }
        }
        None
    }

    fn pause(&mut self) {
        if self.hosts_where(Walk::is_up).is_empty() {
            let millis = *DOWNTIMES_MS.choose(&mut self.rng).expect("a downtime");
            self.watch.look(&mut self.world);
            self.world.run_for(Duration::from_millis(millis));
        } else {
            let millis = *PAUSES_MS.choose(&mut self.rng).expect("a pause");
            self.run_for(Duration::from_millis(millis));
        }
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.world.now() + duration;
        while self.world.now() < end {
            self.watch.look(&mut self.world);
            self.world
                .run_for(CHECK_INTERVAL.min(end.since(self.world.now())));
        }
        self.watch.look(&mut self.world);
    }

    fn hosts_where(&self, fits: impl Fn(&Walk, HostId) -> bool) -> Vec<HostId> {
        let hosts = self.machines.keys().copied();
        hosts.filter(|host| fits(self, *host)).collect()
    }

    fn members(&self, cluster: usize) -> Vec<HostId> {
        self.hosts_where(|walk, host| walk.machines[&host].cluster == cluster)
    }

    fn is_up(&self, host: HostId) -> bool {
        self.world.host(host).power() == Power::Up
    }

    fn log(&mut self, text: String) {
        self.notes.push(Note {
            at: self.world.now(),
            place: self.world.history().len(),
            text,
        });
    }

    /// Merges the notes with the world's history. Of the push/pulls, it has the first one of each run with each peer.
    fn journal(&self) -> Vec<String> {
        let show = |at: Time, text: &str| format!("{:11.3} {text}", at.since(Time::ZERO).as_secs_f64());
        let mut lines = Vec::new();
        let mut notes = self.notes.iter().peekable();
        let mut installed = BTreeSet::new();
        let mut pairs: Vec<[HostId; 2]> = Vec::new();

        for (place, entry) in self.world.history().iter().enumerate() {
            while let Some(note) = notes.next_if(|note| note.place <= place) {
                lines.push(show(note.at, &note.text));
            }
            match entry.step {
                // `World::add` runs a host once before it is installed.
                Step::NewDisk => {
                    installed.insert(entry.host);
                }
                _ if !installed.contains(&entry.host) => continue,
                Step::Stopped => pairs.retain(|pair| !pair.contains(&entry.host)),
                Step::PushPull { peer, .. } if peer == entry.host => continue,
                Step::PushPull { peer, .. } if pairs.contains(&[entry.host, peer]) => continue,
                Step::PushPull { peer, .. } => pairs.push([entry.host, peer]),
                _ => {}
            }
            lines.push(show(entry.at, &describe(entry)));
        }

        lines.extend(notes.map(|note| show(note.at, &note.text)));
        lines
    }

    fn outcome(self, journal: Vec<String>) -> Outcome {
        Outcome {
            seed: self.seed,
            findings: [self.watch.findings(), &self.findings].concat(),
            judged: self.watch.obligations().values().sum(),
            exemptions: self.watch.exemptions,
            journal,
            trace: self.world.trace(),
        }
    }
}

fn describe(entry: &Entry) -> String {
    let what = match &entry.step {
        Step::Started(settings) => format!("starts with {settings:?}"),
        Step::Stopped => "is down".to_owned(),
        Step::NewDisk => "has a new disk".to_owned(),
        Step::Renamed => "has a new name".to_owned(),
        Step::Moved(cluster) => format!("has the key of cluster {cluster}"),
        Step::SnapshotConverted(kind) => format!("has a snapshot of {kind:?}"),
        Step::JoinForgotten => "has no members in its snapshot".to_owned(),
        Step::JoinCommand => "is told to join".to_owned(),
        Step::EventCommand { name, .. } => format!("sends '{name}'"),
        Step::Delivered { name, .. } => format!("handles '{name}'"),
        Step::PushPull { peer, .. } => format!("gets the state of h{}", peer.0),
    };
    format!("    h{} {what}", entry.host.0)
}

fn cluster_key(cluster: usize) -> Key {
    Key::from_bytes(Cipher::Aes256Gcm, &[cluster as u8 + 1; 32]).expect("a key of the right length")
}
