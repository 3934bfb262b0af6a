//! The phase of a trial in which members are replaced and restarted while user events are sent.
//!
//! The nodes are set up as the packages do it: with a keyring, a snapshot, host keys, and `-rejoin`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use serde::Serialize;

use super::{Run, Traffic, usage};
use crate::quantiles::Quantiles;
use crate::{Disk, HostId};
use fyrd_core::node::{CommandId, Node, NodeConfig};
use fyrd_core::serf::{Command, RetryJoin, Seeds};
use fyrd_core::time::Time;

/// The interval at which the phase looks for finished leaves and measures the queues.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// One user event is sent at a random moment of each such interval.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which events are measured before the churn begins.
const BASELINE_DURATION: Duration = Duration::from_secs(30);
/// The time from the exit of an agent to its next start.
const DOWNTIME: Duration = Duration::from_secs(1);
/// The time that a flush of the snapshot takes, as on an SSD.
const FLUSH_TIME: Duration = Duration::from_millis(2);
/// The number of members that a new node is given as seeds, and the pause between its tries.
const SEEDS: usize = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The queues of all nodes are measured once in this number of polls; those of a node that has just joined in each.
const QUEUE_POLLS: usize = 10;

/// The load of a trial with churn.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Churn {
    /// The number of members that crash per hour. For each, a node with a new name joins.
    pub replaced_per_hour: f64,
    /// The number of members per second that leave and start again from their snapshot, one after the other.
    pub restarts_per_s: f64,
    /// The time for which this goes on.
    pub duration: Duration,
}

impl Churn {
    /// Makes a load from its fields.
    pub fn new(replaced_per_hour: f64, restarts_per_s: f64, duration: Duration) -> Churn {
        Churn {
            replaced_per_hour,
            restarts_per_s,
            duration,
        }
    }

    /// An estimate of the bytes that a trial with this load takes. Nodes share what they knew at the start. Each holds
    /// its own copy of what has changed since, and of everything once it has restarted.
    pub fn memory(&self, nodes: usize) -> f64 {
        let nodes = nodes as f64;
        let seconds = self.duration.as_secs_f64();
        let replaced = self.replaced_per_hour * seconds / 3600.0;
        let started = nodes.min(self.restarts_per_s * seconds + replaced);
        let shared = (nodes - started) * (nodes * 25.0 + started * 300.0);
        // One event is sent per second. A node keeps the last few hundred, and the trial keeps the delay of each.
        let events = seconds.min(600.0) * 300.0 + seconds * 9.0;
        nodes * (200e3 + events + replaced * 400.0) + shared + started * nodes * 400.0
    }
}

/// The results of the phase with churn.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ChurnReport {
    /// The seconds for which members were replaced and restarted.
    pub duration_s: f64,
    /// The number of members that were replaced.
    pub replaced: usize,
    /// The number of restarts.
    pub restarts: usize,
    /// The number of new and restarted nodes that had not joined in time.
    pub not_joined: usize,
    /// The number of user events, including those before the churn.
    pub events: usize,
    /// The number of times that an event never reached a member that has run since it was sent.
    pub lost_at_running: usize,
    /// The same for members that have restarted since.
    pub lost_at_restarted: usize,
    /// The greatest length of each queue at any node.
    pub longest_queues: BTreeMap<&'static str, usize>,
    /// The cluster before the churn, with events at the same rate.
    pub quiet: Period,
    /// The cluster during the churn.
    pub churning: Period,
    /// The peak memory of the process in bytes, divided by the number of nodes. It differs from run to run, and is
    /// `None` if the system does not report it.
    pub memory_bytes_per_node: Option<u64>,
}

/// The measurements of one period of a trial with churn.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Period {
    /// The seconds from sending an event to its arrival at each member that has run since.
    pub delay_s: Quantiles,
    /// The traffic of a node.
    pub traffic: Traffic,
    /// The microseconds of CPU time per node and simulated second, including the simulated network. It differs from
    /// run to run, and is `None` if the system does not report it.
    pub cpu_us_per_s: Option<f64>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Poll,
    Send,
    Replace,
    Restart,
}

/// How far a restart or a first join has come.
#[derive(Clone, Copy, Debug)]
enum Step {
    Leaving(CommandId),
    Down {
        until: Time,
    },
    /// A new node skips the events that any of its seeds has seen, so no delivery is expected until all seeds have
    /// answered.
    Joining,
}

/// The queues that the report shows: the name of the table, and the name in the report.
const QUEUES: [(&str, &str); 5] = [
    ("swim broadcasts", "member_updates"),
    ("intent broadcasts", "intents"),
    ("event broadcasts", "events"),
    ("effects held back", "waiting_for_disk"),
    ("exchanges", "connections"),
];

/// Adapts the configuration of a node as the packages do.
pub(super) fn as_packaged(config: &mut NodeConfig) {
    config.records = true;
    config.rejoin_after_leave = true;
}

/// Returns true if a node has merged a member list, and waits for no other.
fn has_joined(node: &Node) -> bool {
    node.stats().has_merged && node.lengths().contains(&("exchanges", 0))
}

struct Phase<'r, 'a> {
    run: &'r mut Run<'a>,
    /// The hosts in the order of their next restarts.
    restart_order: VecDeque<HostId>,
    steps: BTreeMap<HostId, Step>,
    /// The hosts that have started since their queues were last measured with those of all others.
    recently_started: Vec<HostId>,
    polls: usize,
    replaced: usize,
    restarts: usize,
    longest_queues: BTreeMap<&'static str, usize>,
}

impl Run<'_> {
    /// Measures the quiet cluster, then the cluster under this load.
    pub(super) fn churn(&mut self, load: Churn) -> ChurnReport {
        let mut restart_order = self.hosts.clone();
        restart_order.shuffle(&mut self.rng);
        for &id in &restart_order {
            self.world.set_disk(id, Disk::Slow(FLUSH_TIME));
            self.deliveries.note_running(id);
        }

        let mut phase = Phase {
            run: self,
            restart_order: restart_order.into(),
            steps: BTreeMap::new(),
            recently_started: Vec::new(),
            polls: 0,
            replaced: 0,
            restarts: 0,
            longest_queues: BTreeMap::new(),
        };

        let quiet = phase.measure("measuring when quiet", Churn::new(0.0, 0.0, BASELINE_DURATION));
        let churning = phase.measure("churning", load);
        let (lost_at_running, lost_at_restarted) = phase.run.deliveries.missing();

        ChurnReport {
            duration_s: load.duration.as_secs_f64(),
            replaced: phase.replaced,
            restarts: phase.restarts,
            not_joined: phase.not_joined(),
            events: phase.run.deliveries.sent(),
            lost_at_running,
            lost_at_restarted,
            quiet,
            churning,
            memory_bytes_per_node: usage::peak_memory().map(|bytes| bytes / phase.run.trial.nodes as u64),
            longest_queues: phase.longest_queues,
        }
    }
}

impl Phase<'_, '_> {
    /// Applies the load, and then waits for the last restarts and events.
    fn measure(&mut self, name: &'static str, load: Churn) -> Period {
        let all = |run: &Run<'_>| run.sent(&run.world.hosts().collect::<Vec<_>>());
        let sent = all(self.run);
        let cpu = usage::cpu_time();
        let start = self.run.world.now();

        for (after, action) in self.plan(load) {
            self.run.step((start + after).since(self.run.world.now()));
            match action {
                Action::Poll => self.poll(),
                Action::Send => self.send(),
                Action::Replace => self.replace(),
                Action::Restart => self.restart(),
            }
            self.run
                .report_progress(name, after.div_duration_f64(load.duration));
        }
        self.run.step((start + load.duration).since(self.run.world.now()));

        let nodes = self.run.trial.nodes;
        let traffic = all(self.run).since(sent, nodes);
        let cpu = usage::cpu_time()
            .zip(cpu)
            .map(|(now, before)| now.saturating_sub(before));
        self.settle();
        Period {
            delay_s: self.run.deliveries.take_delays(),
            traffic,
            cpu_us_per_s: cpu
                .map(|cpu| (cpu.div_duration_f64(load.duration) * 1e7 / nodes as f64).round() / 10.0),
        }
    }

    /// All actions with their times from the start. Each kind happens once in each of its intervals, at a random moment,
    /// so that no two kinds keep in step.
    fn plan(&mut self, load: Churn) -> Vec<(Duration, Action)> {
        let seconds = load.duration.as_secs_f64();
        let mut plan = Vec::new();
        for (action, per_s) in [
            (Action::Poll, POLL_INTERVAL.as_secs_f64().recip()),
            (Action::Send, EVENT_INTERVAL.as_secs_f64().recip()),
            (Action::Replace, load.replaced_per_hour / 3600.0),
            (Action::Restart, load.restarts_per_s),
        ] {
            let count = (per_s * seconds).round() as u32;
            for number in 0..count {
                let part = (f64::from(number) + self.run.rng.random::<f64>()) / f64::from(count);
                plan.push((load.duration.mul_f64(part), action));
            }
        }
        plan.sort_by_key(|(after, _)| *after);
        plan
    }

    fn settle(&mut self) {
        let limit = self.run.world.now() + self.run.timeouts().spread;
        while (self.not_joined() > 0 || self.run.deliveries.missing() != (0, 0))
            && self.run.world.now() < limit
        {
            for _ in 0..QUEUE_POLLS {
                self.run.step(POLL_INTERVAL);
                self.poll();
            }
            let left = limit.since(self.run.world.now());
            self.run.report_progress(
                "settling",
                1.0 - left.div_duration_f64(self.run.timeouts().spread),
            );
        }
    }

    fn not_joined(&self) -> usize {
        let Run {
            hosts, deliveries, ..
        } = &*self.run;
        hosts.iter().filter(|&&id| !deliveries.is_running(id)).count()
    }

    /// Continues the restarts and joins, and measures the queues.
    fn poll(&mut self) {
        let world = &mut self.run.world;
        let now = world.now();
        self.steps.retain(|&id, step| match *step {
            Step::Leaving(command) if world.host(id).answers.contains_key(&command) => {
                world.crash(id);
                *step = Step::Down {
                    until: now + DOWNTIME,
                };
                true
            }
            Step::Down { until } if until <= now => {
                world.start(id);
                self.run.in_transit.remove(&id);
                self.recently_started.push(id);
                false
            }
            Step::Joining if has_joined(world.node(id)) => {
                self.run.in_transit.remove(&id);
                self.run.deliveries.note_running(id);
                false
            }
            _ => true,
        });

        self.polls += 1;
        let measures_all = self.polls.is_multiple_of(QUEUE_POLLS);
        let measured = if measures_all {
            &self.run.hosts
        } else {
            &self.recently_started
        };
        let nodes = measured.iter().filter_map(|&id| world.host(id).node());
        for (table, len) in nodes.flat_map(|node| node.lengths()) {
            if let Some((_, name)) = QUEUES.iter().find(|(known, _)| *known == table) {
                let longest = self.longest_queues.entry(name).or_default();
                *longest = len.max(*longest);
            }
        }

        if measures_all {
            self.recently_started.clear();
        }
    }

    /// A random host that is in the cluster. The last sender is left out, because its event may not have left it yet.
    fn pick_running_host(&mut self) -> Option<HostId> {
        let Run {
            hosts,
            deliveries,
            rng,
            ..
        } = &mut *self.run;
        let (before, behind) = hosts.split_at(rng.random_range(0..hosts.len()));
        let fits = |&id: &HostId| deliveries.is_running(id) && deliveries.last_sender() != Some(id);
        behind.iter().chain(before).copied().find(fits)
    }

    fn send(&mut self) {
        let Some(sender) = self.pick_running_host() else {
            return;
        };
        let event = Command::UserEvent {
            name: self.run.deliveries.note_sent(self.run.world.now(), sender),
            payload: vec![b'x'; 32],
            coalesce: false,
        };
        self.run.world.command(sender, event);
    }

    fn replace(&mut self) {
        let Some(old) = self.pick_running_host() else {
            return;
        };
        let picks: Vec<HostId> = (0..SEEDS)
            .filter_map(|_| self.pick_running_host())
            .filter(|&id| id != old)
            .collect();
        if picks.is_empty() {
            return;
        }

        let run = &mut *self.run;
        run.replaced.insert(run.world.host(old).name().to_owned());
        run.deliveries.note_crash(old);
        run.stop(old);
        run.world.erase_disk(old);
        run.hosts.retain(|&id| id != old);
        self.restart_order.retain(|&id| id != old);

        let new = run.world.add_with(&format!("n{}", run.alive.len()), as_packaged);
        run.world.set_disk(new, Disk::Slow(FLUSH_TIME));
        run.world.install_host_key(new);
        let retry = Some(RetryJoin {
            names: picks
                .iter()
                .map(|&id| run.world.host(id).addr().to_string())
                .collect(),
            every: RETRY_INTERVAL,
            max: None,
        });
        run.world.seeds(
            new,
            Seeds {
                retry,
                ..Seeds::default()
            },
        );

        run.hosts.push(new);
        run.alive.push(0);
        run.in_transit.insert(new);
        self.steps.insert(new, Step::Joining);
        self.restart_order.push_back(new);
        self.recently_started.push(new);
        self.replaced += 1;
    }

    /// Begins the next restart, unless that would leave fewer than two members running.
    fn restart(&mut self) {
        let deliveries = &mut self.run.deliveries;
        let mut running =
            (0..self.restart_order.len()).filter(|&index| deliveries.is_running(self.restart_order[index]));
        let (Some(index), Some(_)) = (running.next(), running.nth(1)) else {
            return;
        };
        let Some(id) = self.restart_order.remove(index) else {
            return;
        };

        self.restart_order.push_back(id);
        deliveries.note_restart(id);
        self.run.in_transit.insert(id);
        let leave = self.run.world.command(id, Command::Leave);
        self.steps.insert(id, Step::Leaving(leave));
        self.restarts += 1;
    }
}
