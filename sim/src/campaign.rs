//! Randomised fault injection: a seed determines a cluster, its features, a network and a series of faults, while
//! checkers verify all promises (docs/internals/guarantees.md#guarantees).
//!
//! One seed is one world and one run of it ([`run`]). First the cluster forms. Then random faults and load are injected
//! for a while. Then the faults end, and the cluster has time to heal. Finally, in a network that loses nothing, there
//! is some more load, and the key rotation begins or continues. In some worlds, a host is then stolen. In the other
//! encrypted ones, hosts reboot during a further rotation.
//!
//! [`operations`] has other worlds, for user events under reinstalls, moves and upgrades.

mod encryption;
mod events;
mod inject;
mod journal;
mod manual_joins;
mod networks;
pub mod operations;
mod plan;
mod reboots;
mod rotation;
mod setup;
mod theft;

pub use encryption::encrypt;
pub use plan::{HostPlan, Role, SitePlan, Theft, Trouble, WorldPlan};

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fyrd_keys::Keyring;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::journal::Journal;
use self::rotation::{Rotation, SECOND_OPERATOR_KEY};
use super::check::{Finding, Readable, Sealed, Timeouts, Watch, lacks_gateway};
use super::event::Power;
use super::trace::Trace;
use super::{Disk, HostId, World, WorldConfig};
use fyrd_core::serf::{Command, MemberStatus, QueryParams};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;

/// A marker in every name, tag and payload. A packet that contains it leaks plaintext.
const PLAINTEXT_MARKER: &str = "hidden";

/// The label of a cluster that has one.
const LABEL: &[u8] = b"blue";

/// The value of a host's start counter when it first joins. The first start only creates the host.
const FIRST_JOIN_START: u32 = 2;

/// The result of a run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The plan of the run.
    pub plan: WorldPlan,
    /// The promises that were broken.
    pub findings: Vec<Finding>,
    /// The number of cases that the checkers have judged, by promise.
    pub obligations: BTreeMap<&'static str, u64>,
    /// The number of cases that the checkers have excused, by reason.
    pub exemptions: BTreeMap<&'static str, u64>,
    /// A chronological log of the run. Only [`run_with_journal`] fills this.
    pub journal: Vec<String>,
    /// The fingerprint of the whole run.
    pub trace: Trace,
    /// The simulated time of the run.
    pub lasted: Duration,
}

/// Runs the world of a seed.
pub fn run(seed: u64) -> Outcome {
    Run::new(seed).run_all_phases()
}

/// Like [`run`], and keeps a journal.
pub fn run_with_journal(seed: u64) -> Outcome {
    let mut run = Run::new(seed);
    run.journal = Some(Journal::default());
    run.run_all_phases()
}

struct Run {
    seed: u64,
    plan: WorldPlan,
    rng: Xoshiro256PlusPlus,
    world: World,
    watch: Watch,
    hosts: Vec<HostId>,
    /// For each host, its start counter when it last got its seeds.
    seeded: BTreeMap<HostId, u32>,
    messages_sent: u32,
    /// True once the faults have ended.
    faults_ended: bool,
    rotation: Rotation,
    journal: Option<Journal>,
    findings: Vec<Finding>,
}

impl Run {
    fn new(seed: u64) -> Self {
        Run::with_plan(seed, |_| ())
    }

    /// Creates the run for a seed, after `change` has modified its plan.
    fn with_plan(seed: u64, change: impl FnOnce(&mut WorldPlan)) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut plan = WorldPlan::draw(&mut rng);
        change(&mut plan);

        let keys = Run::keys(plan.keys);
        let mut config = WorldConfig::new(rng.random());
        config.profile = Profile::builtin(plan.profile).expect("a profile that is compiled in");
        config.compress = plan.compress;
        config.key = keys.as_ref().map(|[first, _]| first.clone());
        if plan.labelled {
            config.label = LABEL.to_vec();
        }
        let mut world = World::new(config);
        world.tap();

        let mut run = Run {
            seed,
            plan,
            rng,
            world,
            watch: Watch::all(),
            hosts: Vec::new(),
            seeded: BTreeMap::new(),
            messages_sent: 0,
            faults_ended: false,
            rotation: Rotation::default(),
            journal: None,
            findings: Vec::new(),
        };

        run.require_encryption();
        run.restore_links();
        run
    }

    /// If the plan has keys, all packets must be encrypted from now on.
    fn require_encryption(&mut self) {
        if let Some(keys) = Run::keys(self.plan.keys) {
            let keys = keys.into_iter().chain(SECOND_OPERATOR_KEY.parse()).collect();
            let ring = Keyring::from_keys(keys).expect("three keys fit a ring");
            let label = self.world.config.label.clone();
            self.watch.add(Readable::default());
            self.watch.add(Sealed::new(
                ring,
                label,
                vec![PLAINTEXT_MARKER.as_bytes().to_vec()],
            ));
        }
    }

    fn run_all_phases(mut self) -> Outcome {
        self.form_cluster();
        self.send_history();
        self.run_fault_phase();
        self.end_faults();
        self.send_load();
        self.finish_rotation();
        self.change_networks();
        self.steal_a_host();
        self.rotate_during_reboots();
        self.outcome()
    }

    fn outcome(self) -> Outcome {
        Outcome {
            seed: self.seed,
            plan: self.plan,
            findings: [self.watch.findings(), &self.findings].concat(),
            obligations: self.watch.obligations().clone(),
            exemptions: self.watch.exemptions,
            journal: self.journal.map_or_default(|journal| journal.finish(&self.world)),
            trace: self.world.trace(),
            lasted: self.world.now().since(Time::ZERO),
        }
    }

    /// Starts the hosts. Those behind NAT come second, because they need a gateway in the cluster.
    fn form_cluster(&mut self) {
        for _ in 0..self.plan.nodes {
            self.add_host();
        }
        for are_guests in [false, true] {
            for host in self.hosts_where(|run, host| run.plan_of(host).is_guest() == are_guests) {
                self.start(host);
            }
            self.run_until_stable(self.timeouts().recover);
        }
    }

    fn timeouts(&self) -> Timeouts {
        Timeouts::of(&self.world.config.profile, self.hosts.len())
    }

    /// Runs until no checker is waiting for the cluster to converge. Stops early when a promise is broken, and after
    /// `limit` at the latest.
    fn run_until_stable(&mut self, limit: Duration) {
        let end = self.world.now() + limit;
        loop {
            self.act_as_operator();
            self.watch.run_for(&mut self.world, Duration::from_secs(3));
            if !self.watch.is_waiting() || self.has_failed() || self.world.now() >= end {
                return;
            }
            self.watch.run_for(&mut self.world, Duration::from_secs(1));
        }
    }

    fn has_failed(&self) -> bool {
        !self.watch.findings().is_empty()
    }

    fn hosts_where(&self, fits: impl Fn(&Run, HostId) -> bool) -> Vec<HostId> {
        self.hosts
            .iter()
            .copied()
            .filter(|&host| fits(self, host))
            .collect()
    }

    /// Gives hosts their seeds or joins them manually, as an operator would, and updates the journal.
    fn act_as_operator(&mut self) {
        if !self.plan.is_plain {
            self.assign_seeds();
        } else if self.faults_ended {
            self.join_disconnected_groups();
        } else {
            self.join_new_hosts();
        }
        self.log_host_changes();
    }

    /// Runs the world for a random number of milliseconds.
    fn run_random_time(&mut self, millis: Range<u64>) {
        self.act_as_operator();
        let pause = Duration::from_millis(self.rng.random_range(millis));
        self.watch.run_for(&mut self.world, pause);
    }

    fn run_fault_phase(&mut self) {
        let end = self.world.now() + self.plan.trouble_for;
        while self.world.now() < end && !self.has_failed() {
            let is_burst = self.plan.overlapping && self.rng.random_range(0..4) == 0;
            for number in 0..if is_burst { 3 } else { 1 } {
                if number > 0 {
                    // Checkers must see each state of a host, even one that the next fault ends.
                    self.run_random_time(1..2);
                }
                if self.rng.random_range(0..3) == 0 {
                    self.send_from_random_host();
                } else if let Some(&trouble) = self.plan.troubles.choose(&mut self.rng) {
                    self.log(format!("{trouble:?}"));
                    self.inject(trouble);
                }
            }
            if self.plan.rotates_under_faults {
                self.continue_rotation();
            }
            self.run_random_time(100..4000);
        }
    }

    /// Lets a random host send an event or a query, or change its tags.
    fn send_from_random_host(&mut self) {
        let up = self.hosts_where(Run::is_active_member);
        if let Some(&host) = up.choose(&mut self.rng) {
            self.send_random_command(host);
        }
    }

    fn send_random_command(&mut self, host: HostId) {
        self.messages_sent += 1;
        let text = format!("{PLAINTEXT_MARKER} {}", self.messages_sent);
        let command = match self.rng.random_range(0..4) {
            0 | 1 => Command::UserEvent {
                name: text,
                payload: vec![b'x'; self.rng.random_range(0..300)],
                coalesce: self.rng.random(),
            },
            2 => Command::SetTags(self.tags(host, "word", text)),
            _ => Command::Query(QueryParams {
                name: text,
                request_ack: self.rng.random(),
                relay_factor: self.rng.random_range(0..3),
                ..QueryParams::default()
            }),
        };
        self.world.command(host, command);
    }

    fn is_active_member(&self, host: HostId) -> bool {
        let host = self.world.host(host);
        host.power() == Power::Up && host.status_of(host.name()) == Some(MemberStatus::Alive)
    }

    /// Ends all faults. Hosts that are leaving exit. Some of the hosts that are down start again, and so do
    /// the gateways that guests cannot do without.
    fn end_faults(&mut self) {
        self.log("All faults end".to_owned());
        self.restore_links();
        self.restore_reachability();

        for host in self.hosts.clone() {
            self.world.set_disk(host, Disk::Swift);
            self.world.unblock_io(host);
            self.world.thaw(host);
            if self.world.host(host).power() == Power::Down {
                if self.rng.random() {
                    self.start(host);
                }
            } else if !self.is_active_member(host) {
                self.world.crash(host);
            }
        }

        self.run_random_time(1..2);
        self.update_outdated_keys();
        self.run_random_time(1..2);

        self.faults_ended = true;
        for gateway in self.hosts_where(|run, host| run.plan_of(host).role == Role::Gateway) {
            if self.world.host(gateway).power() == Power::Down && lacks_gateway(&self.world) {
                self.start(gateway);
            }
        }

        let timeouts = self.timeouts();
        self.run_until_stable(timeouts.recover + timeouts.detect + timeouts.spread);
    }

    /// Sends random load, and a query from each host that has restarted.
    fn send_load(&mut self) {
        for _ in 0..6 {
            self.send_from_random_host();
            self.watch.run_for(&mut self.world, Duration::from_millis(300));
        }

        for host in self.hosts_where(Run::is_active_member) {
            if self.world.host(host).transport.life > FIRST_JOIN_START {
                self.world.command(host, Command::Query(QueryParams::default()));
            }
        }

        let timeouts = self.timeouts();
        self.run_until_stable(timeouts.recover + timeouts.spread);
    }
}
