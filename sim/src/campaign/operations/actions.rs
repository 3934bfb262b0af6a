//! What the operator of a walk does, and how often.

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::hosts::Machine;
use super::{Family, Walk, cluster_key};
use crate::history::Step;
use crate::{HostId, OldSnapshot};

/// Autoscaling adds no host beyond this number.
const HOSTS_MAX: usize = 8;

const DAY_MS: i64 = 86_400_000;

/// The errors of wrong wall clocks. The first is that of a host that boots in 1970.
const CLOCK_ERRORS_MS: [i64; 3] = [-1_800_000_000_000, -3 * DAY_MS, 900 * DAY_MS];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Send,
    Start,
    /// A signal: the host leaves, and rejoins at its next start.
    Stop,
    Crash,
    /// All hosts go down.
    Blackout,
    /// The host changes to the other side of the network partition.
    Partition,
    ScaleOut,
    ScaleIn,
    Reinstall,
    Rename,
    /// All running hosts of the cluster get new disks at once.
    Rebuild,
    /// New hosts take over the seed name, and the old seeds are scrapped.
    ReplaceSeeds,
    Leave,
    EditSeeds,
    JoinManually,
    Move,
    WrongClock,
    /// A member that stands for Serf restarts as Fyrd.
    Upgrade,
    /// The host restarts from a snapshot in the format of 0.2.0.
    RestoreOldSnapshot,
}

/// The actions of all families, with their weights.
const COMMON: &[(Action, u32)] = &[
    (Action::Send, 24),
    (Action::Start, 24),
    (Action::Stop, 4),
    (Action::Crash, 5),
    (Action::Blackout, 2),
    (Action::Partition, 5),
    (Action::ScaleOut, 4),
    (Action::ScaleIn, 1),
    (Action::Reinstall, 3),
    (Action::Rename, 1),
    (Action::Rebuild, 1),
    (Action::ReplaceSeeds, 1),
];

impl Family {
    fn own_actions(self) -> &'static [(Action, u32)] {
        match self {
            Family::Common => &[],
            Family::Admin => &[
                (Action::Leave, 3),
                (Action::EditSeeds, 4),
                (Action::JoinManually, 3),
            ],
            Family::Moves => &[(Action::Move, 8)],
            Family::Clocks => &[(Action::WrongClock, 4)],
            Family::OldVersions => &[(Action::Upgrade, 6), (Action::RestoreOldSnapshot, 1)],
        }
    }
}

impl Walk {
    /// Applies a random action to a random host, if the action fits one.
    pub(super) fn act(&mut self) {
        let actions = [COMMON, self.family.own_actions()].concat();
        let chosen = actions.choose_weighted(&mut self.rng, |(_, weight)| *weight);
        let (action, _) = *chosen.expect("an action");
        let hosts = self.hosts_where(|walk, host| walk.fits(action, host));
        if let Some(&host) = hosts.choose(&mut self.rng) {
            self.log(format!("{action:?} h{}", host.0));
            self.apply(action, host);
        }
    }

    fn fits(&self, action: Action, host: HostId) -> bool {
        let may_go = || !self.is_seed(host) && self.members(self.machines[&host].cluster).len() > 2;
        match action {
            Action::Send | Action::Stop | Action::Crash | Action::Leave | Action::Rebuild => self.is_up(host),
            Action::Start => !self.is_up(host),
            Action::ScaleOut => self.machines.len() < HOSTS_MAX,
            Action::ScaleIn => may_go(),
            Action::Move => may_go() && self.has_joined(host),
            Action::Upgrade => self.is_serf(host),
            Action::Rename => !self.is_serf(host),
            Action::RestoreOldSnapshot => !self.is_serf(host) && self.has_joined(host),
            _ => true,
        }
    }

    fn apply(&mut self, action: Action, host: HostId) {
        let cluster = self.machines[&host].cluster;
        match action {
            Action::Send => self.send(host),
            Action::Start => self.start(host),
            Action::Stop => self.leave(host, true),
            Action::Leave => self.leave(host, false),
            Action::Crash => self.power_off(host),
            Action::Blackout => {
                for host in self.hosts_where(Walk::is_up) {
                    self.power_off(host);
                }
            }
            Action::Partition => self.change_side(host),
            Action::ScaleOut => self.scale_out(cluster),
            Action::ScaleIn => self.scrap(host),
            Action::Reinstall => self.reinstall(&[host]),
            Action::Rename => self.rename(host),
            Action::Rebuild => {
                let mut hosts = self.members(cluster);
                hosts.retain(|host| self.is_up(*host));
                self.reinstall(&hosts);
            }
            Action::ReplaceSeeds => self.replace_seeds(cluster),
            Action::EditSeeds => {
                self.power_off(host);
                self.machine(host).extra_seed = self.random_peer(host);
            }
            Action::JoinManually => {
                self.power_off(host);
                let peer = self.random_peer(host);
                self.start_and_join(host, peer);
            }
            Action::Move => self.move_host(host, 1 - cluster),
            Action::WrongClock => self.start_with_wrong_clock(host),
            Action::Upgrade => self.upgrade(host),
            Action::RestoreOldSnapshot => {
                self.power_off(host);
                self.world.convert_snapshot(host, OldSnapshot::Fyrd020);
            }
        }
    }

    fn change_side(&mut self, host: HostId) {
        let machine = self.machine(host);
        machine.is_isolated = !machine.is_isolated;
        self.apply_partition();
        let isolated = self.hosts_where(|walk, host| walk.machines[&host].is_isolated);
        self.log(format!("the isolated side has {isolated:?}"));
    }

    fn scale_out(&mut self, cluster: usize) {
        let host = self.add_host(cluster);
        self.world.host_mut(host).config.records = self.rng.random_ratio(4, 5);
        self.start(host);
    }

    fn reinstall(&mut self, hosts: &[HostId]) {
        for &host in hosts {
            self.power_off(host);
            self.world.replace_disk(host);
        }
        self.start_in_any_order(hosts);
    }

    fn rename(&mut self, host: HostId) {
        self.power_off(host);
        let name = format!("{}r", self.world.host(host).name());
        self.world.rename(host, &name);
    }

    fn replace_seeds(&mut self, cluster: usize) {
        let mut seeds = Vec::new();
        for old in self.seeds[cluster].clone() {
            self.scrap(old);
            seeds.push(self.add_host(cluster));
        }
        self.set_seeds(cluster, &seeds);
        self.start_in_any_order(&seeds);
    }

    fn start_in_any_order(&mut self, hosts: &[HostId]) {
        let mut hosts = hosts.to_vec();
        hosts.shuffle(&mut self.rng);
        for host in hosts {
            self.pause();
            self.start(host);
        }
    }

    /// Gives a host the key and the seeds of another cluster, and starts it. It keeps its disk.
    fn move_host(&mut self, host: HostId, cluster: usize) {
        if self.rng.random() {
            self.leave(host, false);
        } else {
            self.power_off(host);
        }
        self.machine(host).cluster = cluster;
        self.world.move_to_cluster(host, cluster, cluster_key(cluster));
        self.start(self.seeds[cluster][0]);
        self.start(host);
    }

    /// Restarts a host with a wrong wall clock, which is corrected while it runs.
    fn start_with_wrong_clock(&mut self, host: HostId) {
        self.power_off(host);
        let error = *CLOCK_ERRORS_MS.choose(&mut self.rng).expect("an error");
        self.world.host_mut(host).wall_clock_error_ms = error;
        self.start(host);
        self.pause();

        self.log(format!("the clock of h{} is corrected", host.0));
        self.world.host_mut(host).wall_clock_error_ms = self.machines[&host].clock_skew_ms;
    }

    fn upgrade(&mut self, host: HostId) {
        if self.rng.random() {
            self.leave(host, true);
        } else {
            self.power_off(host);
        }
        let profile = self.world.config.profile.clone();
        let upgraded = self.world.host_mut(host);
        upgraded.config.profile = profile;
        upgraded.keys.is_as_serf = false;
        self.start(host);
    }

    /// Returns true if the host has a snapshot, and a peer has answered it since it got its disk, name and key.
    fn has_joined(&self, host: HostId) -> bool {
        let entries = self.world.history().iter().rev();
        let steps = entries
            .filter(|entry| entry.host == host)
            .map(|entry| &entry.step);
        let mut recent =
            steps.take_while(|step| !matches!(step, Step::NewDisk | Step::Renamed | Step::Moved(_)));
        let members = self.members(self.machines[&host].cluster);
        let is_contact = |step: &Step| matches!(step, Step::PushPull { peer, .. } if *peer != host && members.contains(peer));
        self.world.host(host).config.records && recent.any(is_contact)
    }

    fn random_peer(&mut self, host: HostId) -> Option<HostId> {
        let mut peers = self.members(self.machines[&host].cluster);
        peers.retain(|peer| *peer != host);
        peers.choose(&mut self.rng).copied()
    }

    fn machine(&mut self, host: HostId) -> &mut Machine {
        self.machines.get_mut(&host).expect("the host is not scrapped")
    }
}
