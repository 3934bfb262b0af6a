//! Turns a seed into a set-up and a sequence of actions.
//!
//! A run has a few rounds, and the cluster settles after each. A round interleaves several tasks at random, as if each
//! had its own operator: events, often a rotation, and trouble on some hosts.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::actions::{Action, HOSTS, HandlerChange, JoinMode, KeyStep, SERF_HOST, Setup, Signal};
use super::cluster::TIMEOUT;

const ROUNDS: usize = 4;

/// The actions of one operator, which keep their order.
type Task = Vec<Action>;

struct Generator {
    rng: StdRng,
    setup: Setup,
    /// The hosts of the first cluster.
    members: Vec<usize>,
    /// The hosts that formed the second cluster.
    second: Vec<usize>,
    next_host: usize,
    /// The host that has a backup of its snapshot.
    backup: Option<usize>,
    /// The hosts that no task of this round has taken.
    idle: Vec<usize>,
}

/// Half of the seeds have the default set-up and only Fyrd, a quarter have keyring files, and a quarter include Serf.
/// Independently of that, a third start with one host, a third shrink to one, a third rename hosts, and a third
/// have `-snapshot` and `-rejoin`.
pub fn generate(seed: u64) -> (Setup, Vec<Action>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let setup = Setup {
        has_keyring_files: seed % 4 == 2 || seed % 8 == 7,
        has_snapshot_flags: seed % 3 == 2,
        has_serf: seed % 4 == 3,
        has_independent_handlers: rng.random(),
        has_equal_names: rng.random(),
        starts_alone: seed % 3 == 1,
    };
    let mut generator = Generator {
        rng,
        setup,
        members: (0..HOSTS).collect(),
        second: Vec::new(),
        next_host: HOSTS,
        backup: None,
        idle: Vec::new(),
    };

    let mut rounds: Vec<Task> = (0..ROUNDS).map(|_| generator.round()).collect();
    let index = generator.rng.random_range(0..2 * ROUNDS);
    if index <= ROUNDS {
        rounds.insert(index, generator.restart_together());
    }
    // Serf lets later events overtake a coalesced one, and supersede it.
    if !setup.has_serf && generator.rng.random() {
        let index = generator.rng.random_range(0..=rounds.len());
        rounds.insert(index, generator.scale_in());
    }
    // It takes most of a minute with `wan`, so the fixed seeds leave it to a scenario.
    if seed % 5 == 4 {
        let index = generator.rng.random_range(0..=rounds.len());
        rounds.insert(index, generator.silent_owner());
    }
    if setup.starts_alone {
        rounds.insert(0, generator.growth());
    }
    if seed.is_multiple_of(3) {
        rounds.push(generator.renames());
    }
    // A third of these seeds have also started with one host.
    if matches!(seed % 9, 2 | 4 | 6) {
        rounds.push(generator.shrinkage());
    }

    (setup, rounds.join(&Action::Settle))
}

impl Generator {
    fn round(&mut self) -> Task {
        self.idle = self.members.clone();
        self.idle.shuffle(&mut self.rng);
        let mut tasks = vec![self.events()];
        let leader = self.take_fyrd(0).expect("a Fyrd host");

        match self.rng.random_range(0..10) {
            0..4 if self.setup.has_keyring_files && !self.setup.has_serf => {
                tasks.push(self.offline_rotation(leader))
            }
            0..5 if !self.second.is_empty() && self.members.len() > 3 => tasks.push(self.move_host(leader)),
            0 | 1 | 5 => {
                tasks.push(self.restart(self.members.clone()));
                tasks.extend(self.rng.random_bool(0.6).then(|| self.rotation(leader)));
            }
            6 => tasks.push(self.missed_rotation(leader)),
            _ => {
                tasks.extend(self.rng.random_bool(0.6).then(|| self.rotation(leader)));
                tasks.extend(self.rng.random_bool(0.2).then(|| self.restart(vec![leader])));
                tasks.extend(self.rng.random_bool(0.5).then(|| self.snapshot_loss()));
                tasks.extend(self.rng.random_bool(0.4).then(|| self.backlog()));
                tasks.extend(self.idle.pop().map(|host| self.restart(vec![host])));
                tasks.extend(
                    self.take_fyrd(0)
                        .map(|host| vec![Action::Reload(host, self.handler_change())]),
                );
            }
        }

        let mut round = self.interleave(tasks);
        if self.second.is_empty() && self.rng.random_bool(0.2) {
            self.second = vec![self.next_host, self.next_host + 1];
            self.next_host += 2;
            round.push(Action::FormSecondCluster);
        }
        round
    }

    /// A round of its own, because the model has to know the owners. It takes only hosts that all rounds have.
    fn restart_together(&mut self) -> Task {
        let mut hosts = self.members.clone();
        hosts.retain(|&host| host < HOSTS && self.is_fyrd(host));
        hosts.shuffle(&mut self.rng);
        let sender = hosts.pop().expect("a Fyrd host");
        hosts.truncate(self.rng.random_range(1..HOSTS));
        vec![Action::RestartTogether(hosts, sender)]
    }

    /// A round of its own, like [`Generator::restart_together`].
    fn scale_in(&mut self) -> Task {
        let mut hosts = self.members.clone();
        hosts.retain(|&host| host < HOSTS);
        hosts.shuffle(&mut self.rng);
        hosts.truncate(self.rng.random_range(1..hosts.len()));
        vec![Action::SendAndLeave(hosts, self.random_duration(1500))]
    }

    /// A round of its own, like [`Generator::restart_together`].
    fn silent_owner(&mut self) -> Task {
        let mut hosts = self.members.clone();
        hosts.retain(|&host| host < HOSTS && self.is_fyrd(host));
        hosts.shuffle(&mut self.rng);
        vec![Action::GoSilent(hosts[0], hosts[1])]
    }

    /// One host runs under a wrong name for a moment, and another gets a new name.
    fn renames(&mut self) -> Task {
        self.idle = self.members.clone();
        self.idle.shuffle(&mut self.rng);
        let mut round = Vec::new();
        let mut tasks = vec![self.events()];
        // The events come later, because gossip for the host's address would reach the wrong name.
        if let Some(host) = self.take_fyrd(1) {
            round = self.stop(&[host]);
            round.push(Action::RunUnderOtherName(host));
            tasks.push(vec![Action::Start(host)]);
        }
        if let Some(host) = self.take_fyrd(1) {
            tasks.push(vec![
                Action::Stop(vec![host], Signal::Int),
                Action::ForceLeave(0, host),
                Action::Rename(host),
                Action::Start(host),
            ]);
        }
        round.extend(self.interleave(tasks));
        round
    }

    /// Host 0 works alone, and then the others join between events and queries.
    fn growth(&mut self) -> Task {
        let mut task = self.work_alone();
        for _ in 1..HOSTS {
            task.extend(self.rng.random_bool(0.4).then_some(Action::Settle));
            task.extend([
                Action::AddHost(JoinMode::Dials),
                Action::Send(0),
                Action::Query(0),
            ]);
        }
        task
    }

    /// The last round: host 0 works alone, and a new host joins it. Then the others return, and are locked out.
    fn shrinkage(&mut self) -> Task {
        // With `wan`, a host needs minutes to declare all others failed.
        let signal = if self.setup.has_keyring_files && self.rng.random() {
            Signal::Kill
        } else {
            Signal::Int
        };
        let mut task = vec![Action::Shrink(signal)];
        task.extend(self.work_alone());
        task.push(Action::AddHost(self.join_mode()));
        task
    }

    /// Host 0 sends events and queries, and changes its key. From the second change on, it removes a key that an earlier
    /// request has installed.
    fn work_alone(&mut self) -> Task {
        let events = vec![Action::Send(0); self.rng.random_range(1..4)];
        let queries = vec![Action::Query(0); self.rng.random_range(1..3)];
        let mut rotations = Vec::new();
        for _ in 0..self.rng.random_range(1..4) {
            rotations.extend(self.key_commands(0));
            rotations.push(Action::AdoptKey);
        }
        self.interleave(vec![events, queries, rotations])
    }

    /// Merges the tasks so that all end at about the same time, and adds short pauses.
    fn interleave(&mut self, mut tasks: Vec<Task>) -> Task {
        let turns = tasks
            .iter()
            .enumerate()
            .flat_map(|(index, task)| vec![index; task.len()]);
        let mut turns: Vec<usize> = turns.collect();
        turns.shuffle(&mut self.rng);
        let mut round = Vec::new();
        for turn in turns {
            round.push(tasks[turn].remove(0));
            round.extend(
                self.rng
                    .random_bool(0.3)
                    .then(|| Action::Pause(self.random_duration(600))),
            );
        }
        round
    }

    /// Most events have one sender, because only those have an order.
    fn events(&mut self) -> Task {
        let all = [self.members.as_slice(), &self.second].concat();
        let main = self.members[self.rng.random_range(0..self.members.len())];
        let count = self.rng.random_range(3..9);
        let mut sender = || {
            if self.rng.random_bool(0.8) {
                main
            } else {
                *all.choose(&mut self.rng).expect("a host")
            }
        };
        (0..count).map(|_| Action::Send(sender())).collect()
    }

    fn rotation(&mut self, leader: usize) -> Task {
        let mut task = Vec::new();
        if !self.setup.has_keyring_files && self.rng.random_bool(0.4) {
            let hosts = self.members.iter().filter(|&&host| self.is_fyrd(host));
            task.extend(hosts.map(|&host| Action::ConfigureKey(host)));
        }
        task.extend(self.key_commands(leader));
        task.push(Action::AwaitKeys(self.random_duration(5_000)));
        task
    }

    fn key_commands(&mut self, leader: usize) -> Task {
        let steps = if self.rng.random() {
            &[KeyStep::Rotate][..]
        } else {
            &[KeyStep::Install, KeyStep::Use, KeyStep::Remove]
        };
        steps.iter().map(|&step| Action::Keys(leader, step)).collect()
    }

    /// A host is taken out of service before a rotation, or after its first step.
    fn missed_rotation(&mut self, leader: usize) -> Task {
        let host = self.idle[0];
        let mut task = self.maybe_install(leader);
        task.extend([
            Action::Stop(vec![host], Signal::Int),
            Action::ForceLeave(leader, host),
        ]);
        task.extend([Action::Keys(leader, KeyStep::Rotate), Action::AwaitKeys(TIMEOUT)]);
        task
    }

    fn offline_rotation(&mut self, leader: usize) -> Task {
        let asleep = self.idle[..self.rng.random_range(1..=self.idle.len().min(3))].to_vec();
        let mut task = self.maybe_install(leader);
        task.push(Action::Stop(asleep.clone(), Signal::Kill));
        task.extend(asleep.iter().map(|&host| Action::AwaitFailure(leader, host)));
        task.extend([
            Action::Keys(leader, KeyStep::RotateOffline),
            Action::AwaitKeys(TIMEOUT),
        ]);
        task
    }

    fn maybe_install(&mut self, leader: usize) -> Task {
        if self.rng.random_bool(0.4) {
            vec![Action::Keys(leader, KeyStep::Install), Action::AwaitKeys(TIMEOUT)]
        } else {
            Vec::new()
        }
    }

    fn restart(&mut self, mut hosts: Vec<usize>) -> Task {
        let mut task = self.stop(&hosts);
        hosts.shuffle(&mut self.rng);
        task.extend(hosts.into_iter().map(Action::Start));
        task
    }

    fn stop(&mut self, hosts: &[usize]) -> Task {
        let signals = [Signal::Int, Signal::Term, Signal::Kill, Signal::Kill];
        let signal = *signals.choose(&mut self.rng).expect("a signal");
        let mut task = Vec::new();
        if signal == Signal::Kill && self.rng.random() {
            task.extend(hosts.iter().map(|&host| Action::Flush(host)));
        }
        task.push(Action::Stop(hosts.to_vec(), signal));
        task
    }

    /// At most one host per round loses its state, so that it always joins a peer that has kept it.
    fn snapshot_loss(&mut self) -> Task {
        let join_mode = self.join_mode();

        if let Some(host) = self.backup.take_if(|host| self.idle.contains(host)) {
            self.idle.retain(|&idle| idle != host);
            return [
                self.stop(&[host]),
                vec![Action::RestoreSnapshot(host), Action::Start(host)],
            ]
            .concat();
        }

        let host = match self.take_fyrd(1) {
            Some(host) if self.rng.random_bool(0.75) => host,
            _ => {
                self.members.push(self.next_host);
                self.next_host += 1;
                return vec![Action::AddHost(join_mode)];
            }
        };

        let mut task = self.stop(&[host]);
        if self.backup.is_none() && self.rng.random() {
            self.backup = Some(host);
            task.push(Action::CopySnapshot(host));
        } else {
            let has_key_flag = !self.setup.has_keyring_files;
            task.extend((has_key_flag && self.rng.random()).then_some(Action::ConfigureKey(host)));
            task.push(Action::DeleteSnapshot(host, join_mode));
        }
        task.push(Action::Start(host));
        task
    }

    /// A slow handler has queued runs when its agent restarts or reloads.
    fn backlog(&mut self) -> Task {
        let Some(host) = self.take_fyrd(0) else {
            return Vec::new();
        };
        let mut task = vec![Action::SlowDownHandler(host)];
        task.extend(vec![Action::Send(host); 3]);
        task.push(Action::AwaitBacklog(host));
        if self.rng.random_bool(0.4) {
            task.extend([Action::Reload(host, self.handler_change()), Action::Send(host)]);
            return task;
        }
        task.extend(self.stop(&[host]));
        if self.rng.random() {
            task.extend([Action::ReleaseRuns(host), Action::FailToStart(host)]);
        }
        task.push(Action::Start(host));
        task
    }

    fn move_host(&mut self, by: usize) -> Task {
        // The first two hosts stay, because the second cluster may have their names.
        let Some(host) = self.take_fyrd(2) else {
            return Vec::new();
        };
        self.members.retain(|&member| member != host);
        vec![
            Action::Stop(vec![host], Signal::Int),
            Action::ForceLeave(by, host),
            Action::Move(host),
            Action::Start(host),
        ]
    }

    /// Takes an idle Fyrd host with at least this number.
    fn take_fyrd(&mut self, first: usize) -> Option<usize> {
        let index = self
            .idle
            .iter()
            .position(|&host| host >= first && self.is_fyrd(host))?;
        Some(self.idle.remove(index))
    }

    fn is_fyrd(&self, host: usize) -> bool {
        !self.setup.has_serf || host != SERF_HOST
    }

    fn join_mode(&mut self) -> JoinMode {
        if self.rng.random() {
            JoinMode::Dials
        } else {
            JoinMode::IsDialled
        }
    }

    fn handler_change(&mut self) -> HandlerChange {
        if self.rng.random_bool(0.6) {
            HandlerChange::Timeout
        } else {
            HandlerChange::Command
        }
    }

    fn random_duration(&mut self, millis: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(0..millis))
    }
}

#[test]
fn the_nightly_seeds_cover_every_disruptive_action() {
    let actions = format!("{:?}", (0..150).map(generate).collect::<Vec<_>>());
    let kinds = "Install RotateOffline ConfigureKey Int Term Kill FailToStart ForceLeave Timeout Command \
                 DeleteSnapshot RestoreSnapshot AddHost IsDialled Move RestartTogether SendAndLeave GoSilent \
                 RunUnderOtherName Rename( Query AdoptKey Shrink(Int) Shrink(Kill)";
    for kind in kinds.split(' ') {
        let count = actions.matches(kind).count();
        assert!(count >= 5, "{kind} occurs {count} times");
    }
}
