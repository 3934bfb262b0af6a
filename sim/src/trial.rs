//! Measures a simulated cluster while it forms, idles, delivers events, and loses some of its nodes. `fyrd simulate`
//! shows the report.
//!
//! It measures convergence time, event latency, failure detection time, false positives and traffic.

mod churn;
mod deliveries;
mod report;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use fyrd_keys::Key;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;

use super::link::{Link, Map};
use super::quantiles::Samples;
use super::timeouts::Timeouts;
use super::{HostId, World, WorldConfig};
use deliveries::Deliveries;
use fyrd_core::node::{NodeConfig, SiteSettings};
use fyrd_core::serf::{Command, Event, MemberEventKind};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;

pub use churn::{Churn, ChurnReport, Period};
pub use report::{DetectionReport, EventReport, FalsePositives, HiddenReport, Report, SiteTraffic, Traffic};
pub use usage::machine_memory;

/// The largest number of nodes of `fyrd simulate` that begin by joining each other. Each node has to receive the
/// broadcast about each other node several times. 3,000 nodes had not finished after eight minutes.
pub const SIMULATED_JOINS_MAX: usize = 1000;

/// The network between the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Network {
    /// All nodes in one local network.
    Lan,
    /// All nodes in different places on the internet.
    Wan,
    /// The nodes in three regions, a third of them in each.
    Regions,
}

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The number of nodes.
    pub nodes: usize,
    /// The timing of all nodes.
    pub profile: Profile,
    /// The network between the nodes.
    pub network: Network,
    /// The cluster's label; empty for none.
    pub label: String,
    /// The fraction of datagrams that is lost, 0 to 1.
    pub loss: f64,
    /// The site of each node, which is its region; `None` if nodes do not know sites.
    pub site: Option<SiteSettings>,
    /// The number of nodes behind NAT, each at a router of its own. There are none if more than [`SIMULATED_JOINS_MAX`]
    /// nodes take part.
    pub hidden: usize,
    /// The number of gateways, which the nodes behind NAT use in turn. Without any, those nodes are unreachable.
    pub gateways: usize,
    /// The number of nodes that crash, all at the same time.
    pub kill: usize,
    /// True if the hosts of these nodes are silent, as after a power failure. The host of a killed process refuses
    /// connections.
    pub is_silent: bool,
    /// The number of user events. A random node sends one every 100 ms.
    pub events: usize,
    /// The seed of all random numbers.
    pub seed: u64,
}

/// The progress of a trial: the step, and the part of it that is done, from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Progress {
    /// The name of the current step.
    pub phase: &'static str,
    /// The part of the step that is done, from 0 to 1.
    pub done: f64,
}

/// The interval at which the events of the nodes are collected.
const COLLECT_INTERVAL: Duration = Duration::from_millis(200);
/// The time for which the traffic at rest is measured.
const IDLE_DURATION: Duration = Duration::from_secs(30);
/// The pause between two user events.
const EVENT_PAUSE: Duration = Duration::from_millis(100);

impl Trial {
    /// Runs the trial. The same trial always gives the same report.
    pub fn run(&self, progress: &mut dyn FnMut(Progress)) -> Report {
        let mut run = Run::new(self, None, progress);
        let formed = run.form_cluster();
        let (rest, _) = run.measure_idle_and_events(None);
        run.crash_nodes();
        run.report(formed, rest)
    }

    /// Runs the trial on a network of this number of sites, which replaces [`Trial::network`]. Also measures the
    /// traffic between them.
    pub fn run_with_sites(&self, sites: usize, progress: &mut dyn FnMut(Progress)) -> (Report, SiteTraffic) {
        let mut run = Run::new(self, Some(sites), progress);
        let formed = run.form_cluster();
        let (rest, traffic) = run.measure_idle_and_events(Some(sites));
        run.crash_nodes();
        (run.report(formed, rest), traffic.unwrap_or_default())
    }

    /// Runs the trial with a phase of churn before the crashes. `sites` is as for [`Trial::run_with_sites`]. The nodes
    /// know each other from the start, so none of them can be behind NAT.
    pub fn run_with_churn(
        &self,
        churn: Churn,
        sites: Option<usize>,
        progress: &mut dyn FnMut(Progress),
    ) -> (Report, Option<SiteTraffic>, ChurnReport) {
        let mut run = Run::new(self, sites, progress);
        run.start_preformed(churn::as_packaged);
        run.world.share_host_keys(&run.hosts);
        let (rest, traffic) = run.measure_idle_and_events(sites);
        let churn = run.churn(churn);
        run.crash_nodes();
        (run.report(None, rest), traffic, churn)
    }

    /// The number of nodes that others reach. They come first.
    fn reachable(&self) -> usize {
        self.nodes - self.hidden
    }
}

/// The bytes and packets that all nodes together have sent so far.
#[derive(Clone, Copy, Default)]
struct TrafficTotals {
    at: Time,
    datagrams: u64,
    bytes: u64,
    stream_bytes: u64,
}

impl TrafficTotals {
    fn since(self, earlier: TrafficTotals, nodes: usize) -> Traffic {
        let node_seconds = self.at.since(earlier.at).as_secs_f64() * nodes as f64;
        let rate = |now: u64, before: u64| {
            let rate = (now - before) as f64 / node_seconds.max(f64::MIN_POSITIVE);
            (rate * 1e3).round() / 1e3
        };
        Traffic {
            datagrams_per_s: rate(self.datagrams, earlier.datagrams),
            datagram_bytes_per_s: rate(self.bytes, earlier.bytes),
            stream_bytes_per_s: rate(self.stream_bytes, earlier.stream_bytes),
        }
    }
}

/// A user event and its arrivals so far.
struct EventSpread {
    sent: Time,
    sender: HostId,
    arrived: usize,
    last: Time,
}

struct Run<'a> {
    trial: &'a Trial,
    progress: &'a mut dyn FnMut(Progress),
    rng: Xoshiro256PlusPlus,
    world: World,
    hosts: Vec<HostId>,
    /// The number of other hosts that each host lists as alive.
    alive: Vec<usize>,
    /// The names of the crashed nodes, each with the time of the crash.
    dead: BTreeMap<String, Time>,
    /// For each crashed node: the times at which the first and the last node noticed, and the number of nodes
    /// that noticed.
    detections: BTreeMap<String, (Time, Time, usize)>,
    /// The names of the nodes that the churn has replaced.
    replaced: BTreeSet<String>,
    /// The hosts that are in their first join, or in a restart up to their next start.
    in_transit: BTreeSet<HostId>,
    deliveries: Deliveries,
    is_preformed: bool,
    falsely_failed: BTreeSet<String>,
    false_positives: usize,
    spreads: BTreeMap<String, EventSpread>,
    delays: Samples,
    last_join: Time,
    /// The bytes of the tapped datagrams between sites.
    cross_site_bytes: usize,
    started: Time,
}

impl<'a> Run<'a> {
    fn new(trial: &'a Trial, sites: Option<usize>, progress: &'a mut dyn FnMut(Progress)) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(trial.seed);
        let mut config = WorldConfig::new(rng.random());
        config.profile = trial.profile.clone();
        config.label = trial.label.clone().into_bytes();
        config.site.clone_from(&trial.site);
        let mut bytes = [0; 32];
        rng.fill_bytes(&mut bytes);
        config.key = Key::from_wire(&bytes).ok();

        let mut world = World::new(config);
        match trial.network {
            Network::Lan => world.net.links.set_usual(Link::lan()),
            Network::Wan => world.net.links.set_usual(Link::wan()),
            Network::Regions => world.net.links.set_map(Map::three_regions()),
        }
        if let Some(sites) = sites {
            world.set_sites(sites);
        }
        world
            .net
            .links
            .change_all(|link| link.loss = link.loss.max(trial.loss));

        let started = world.now();
        Run {
            trial,
            progress,
            rng,
            world,
            hosts: Vec::new(),
            alive: Vec::new(),
            dead: BTreeMap::new(),
            detections: BTreeMap::new(),
            replaced: BTreeSet::new(),
            deliveries: Deliveries::default(),
            in_transit: BTreeSet::new(),
            is_preformed: false,
            falsely_failed: BTreeSet::new(),
            false_positives: 0,
            spreads: BTreeMap::new(),
            delays: Samples::default(),
            last_join: started,
            cross_site_bytes: 0,
            started,
        }
    }

    fn timeouts(&self) -> Timeouts {
        Timeouts::of(&self.trial.profile, self.trial.nodes)
    }

    fn report_progress(&mut self, phase: &'static str, done: f64) {
        (self.progress)(Progress {
            phase,
            done: done.clamp(0.0, 1.0),
        });
    }

    /// Runs the world for one step, and collects the events of that time.
    fn step(&mut self, duration: Duration) {
        self.world.run_for(duration);
        for packet in self.world.tapped().iter().filter(|packet| packet.is_datagram) {
            let site = |host: HostId| host.0 % self.world.sites;
            if self
                .world
                .net
                .host_at(packet.to)
                .is_some_and(|to| site(to) != site(packet.from))
            {
                self.cross_site_bytes += packet.bytes.len();
            }
        }

        for index in 0..self.hosts.len() {
            let id = self.hosts[index];
            for (at, event) in self.world.take_events(id) {
                self.record_event(id, at, &event);
            }
        }
    }

    /// Measures the cluster at rest, and sends the events. With `sites`, also measures the traffic between them.
    fn measure_idle_and_events(
        &mut self,
        sites: Option<usize>,
    ) -> ((Traffic, HiddenReport), Option<SiteTraffic>) {
        self.drain_broadcasts();
        let Some(count) = sites else {
            let rest = self.measure_idle();
            self.send_events();
            return (rest, None);
        };

        let (rest, rest_bytes, rest_s) = self.measure_cross_site(Run::measure_idle);
        let ((), bytes, seconds) = self.measure_cross_site(|run| {
            run.send_events();
            run.drain_broadcasts();
        });

        let at_rest = rest_bytes / rest_s;
        let Trial { nodes, events, .. } = self.trial;
        let traffic = SiteTraffic {
            count,
            rest_bytes_per_s: (at_rest / *nodes as f64 * 1e3).round() / 1e3,
            event_bytes: (*events > 0)
                .then(|| ((bytes - at_rest * seconds).max(0.0) / *events as f64).round()),
        };
        (rest, Some(traffic))
    }

    /// Runs a phase. Also returns the bytes of the datagrams between sites, and the seconds that it took.
    fn measure_cross_site<T>(&mut self, phase: impl FnOnce(&mut Self) -> T) -> (T, f64, f64) {
        let start = self.world.now();
        self.cross_site_bytes = 0;
        self.world.tap();
        let result = phase(self);
        self.world.net.tap = None;
        (
            result,
            self.cross_site_bytes as f64,
            self.world.now().since(start).as_secs_f64(),
        )
    }

    fn record_event(&mut self, id: HostId, at: Time, event: &Event) {
        match event {
            Event::Member { kind, members } => {
                for member in members {
                    if *member.name == *self.world.host(id).name() {
                        continue;
                    }
                    match kind {
                        MemberEventKind::Join => {
                            self.alive[id.0] += 1;
                            self.last_join = self.last_join.max(at);
                            if !self.in_transit.contains(&id) {
                                self.deliveries.note_running(id);
                            }
                        }
                        MemberEventKind::Failed => {
                            self.alive[id.0] = self.alive[id.0].saturating_sub(1);
                            self.record_failure(at, &member.name);
                        }
                        MemberEventKind::Leave | MemberEventKind::Update | MemberEventKind::Reap => {}
                    }
                }
            }
            Event::User { name, .. } => {
                self.deliveries.note_received(at, id, name);
                if let Some(spread) = self.spreads.get_mut(name)
                    && spread.sender != id
                {
                    spread.arrived += 1;
                    spread.last = spread.last.max(at);
                    self.delays.add(at.since(spread.sent));
                }
            }
            Event::Query { .. } | Event::Isolation { .. } => {}
        }
    }

    fn record_failure(&mut self, at: Time, name: &str) {
        if self.dead.contains_key(name) {
            // The events of a step are collected host by host, so they are not in the order of time.
            let (first, last, count) = self.detections.entry(name.to_owned()).or_insert((at, at, 0));
            *first = at.min(*first);
            *last = at.max(*last);
            *count += 1;
        } else if !self.replaced.contains(name) {
            self.false_positives += 1;
            self.falsely_failed.insert(name.to_owned());
        }
    }

    /// Starts all nodes at once. If there are not too many, each node joins a node that was started before.
    /// Returns the seconds until all nodes know each other, or `None` if there were no joins or the time was
    /// over.
    fn form_cluster(&mut self) -> Option<f64> {
        let nodes = self.trial.nodes;
        if nodes > SIMULATED_JOINS_MAX {
            self.start_preformed(|_| {});
            return None;
        }

        let reachable = self.trial.reachable();
        for number in 0..nodes {
            let id = self.add(number);
            self.hosts.push(id);
            self.alive.push(0);
            if number > 0 {
                let seed = self.rng.random_range(0..number.min(reachable));
                self.world.join(id, self.hosts[seed]);
            }
            if number % 64 == 0 {
                self.report_progress("starting", number as f64 / nodes as f64);
            }
        }

        let limit = self.world.now() + self.timeouts().recover;
        loop {
            self.step(COLLECT_INTERVAL);
            let known: usize = self.alive.iter().sum();
            self.report_progress("forming", known as f64 / (nodes * (nodes - 1)).max(1) as f64);
            if known == nodes * (nodes - 1) {
                return Some(self.last_join.since(self.started).as_secs_f64());
            }
            if self.world.now() >= limit {
                return None;
            }
        }
    }

    /// Starts all nodes with a complete member list.
    fn start_preformed(&mut self, change: fn(&mut NodeConfig)) {
        let nodes = self.trial.nodes;
        self.report_progress("starting", 0.0);
        self.hosts = self.world.preformed_with(nodes, change);
        self.alive = vec![nodes - 1; nodes];
        self.is_preformed = true;
    }

    /// Adds the node with this index. Gateways come first, and nodes behind NAT last.
    fn add(&mut self, number: usize) -> HostId {
        let name = format!("node-{number}");
        let Trial { hidden, gateways, .. } = *self.trial;
        let Some(index) = number.checked_sub(self.trial.reachable()) else {
            let id = self.world.add(&name);
            if number < gateways {
                self.world.make_gateway(id, hidden as u16);
            }
            return id;
        };

        let router = Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 1)) + index as u32);
        let outer = SocketAddr::from((router, 40_000));
        if gateways > 0 {
            return self.world.add_guest(&name, self.hosts[index % gateways], outer);
        }
        let id = self.world.add(&name);
        self.world.net.links.hide(id, outer);
        id
    }

    /// Waits until the broadcasts of the joins have been sent as often as their limit allows.
    fn drain_broadcasts(&mut self) {
        let limit = self.world.now() + self.timeouts().spread;
        let is_busy = |world: &World, id: HostId| {
            let lengths = world.host(id).node().map_or_default(|node| node.lengths());
            lengths
                .iter()
                .any(|(table, len)| table.ends_with("broadcasts") && *len > 0)
        };

        while self.world.now() < limit {
            self.step(COLLECT_INTERVAL * 5);
            let busy = self.hosts.iter().filter(|&&id| is_busy(&self.world, id)).count();
            self.report_progress("settling", 1.0 - busy as f64 / self.hosts.len() as f64);
            if busy == 0 {
                return;
            }
        }
    }

    /// Measures idle traffic: of all nodes, and separately of the nodes behind NAT and their gateways.
    fn measure_idle(&mut self) -> (Traffic, HiddenReport) {
        let Trial { hidden, gateways, .. } = *self.trial;
        let all = self.hosts.clone();
        let groups = [&all[..], &all[self.trial.reachable()..], &all[..gateways]];
        let before = groups.map(|group| self.sent(group));

        let end = self.world.now() + IDLE_DURATION;
        while self.world.now() < end {
            self.step(COLLECT_INTERVAL * 5);
            let left = end.since(self.world.now()).as_secs_f64() / IDLE_DURATION.as_secs_f64();
            self.report_progress("resting", 1.0 - left);
        }

        let [before, before_hidden, before_gateways] = before;
        let traffic = |group: &[HostId], before| self.sent(group).since(before, group.len());
        let [all, of_hidden, of_gateways] = groups;
        let report = HiddenReport {
            nodes: hidden,
            gateways,
            rest: traffic(of_hidden, before_hidden),
            gateway_rest: traffic(of_gateways, before_gateways),
        };
        (traffic(all, before), report)
    }

    /// The traffic of these nodes so far.
    fn sent(&self, hosts: &[HostId]) -> TrafficTotals {
        let mut sent = TrafficTotals {
            at: self.world.now(),
            ..TrafficTotals::default()
        };
        for &id in hosts {
            let counters = &self.world.host(id).counters();
            sent.datagrams += counters.datagrams_sent;
            sent.bytes += counters.bytes_sent;
            sent.stream_bytes += counters.stream_bytes_sent;
        }
        sent
    }

    fn send_events(&mut self) {
        let others = self.hosts.len() - 1;
        for number in 0..self.trial.events {
            let sender = self.hosts[self.rng.random_range(0..self.hosts.len())];
            let name = format!("event-{number}");
            let sent = self.world.now();
            let spread = EventSpread {
                sent,
                sender,
                arrived: 0,
                last: sent,
            };
            self.spreads.insert(name.clone(), spread);
            let event = Command::UserEvent {
                name,
                payload: vec![b'x'; 32],
                coalesce: false,
            };
            self.world.command(sender, event);
            self.step(EVENT_PAUSE);
            self.report_progress("sending events", number as f64 / self.trial.events as f64);
        }

        let limit = self.world.now() + self.timeouts().spread;
        let is_waiting = |run: &Run<'_>| run.spreads.values().any(|spread| spread.arrived < others);
        while is_waiting(self) && self.world.now() < limit {
            self.step(COLLECT_INTERVAL);
            let arrived: usize = self.spreads.values().map(|spread| spread.arrived).sum();
            let all = others * self.spreads.len();
            self.report_progress("spreading events", arrived as f64 / all.max(1) as f64);
        }
    }

    /// Crashes a node, or its whole host.
    fn stop(&mut self, id: HostId) {
        if self.trial.is_silent {
            self.world.vanish(id);
        } else {
            self.world.crash(id);
        }
    }

    fn crash_nodes(&mut self) {
        let mut order = self.hosts.clone();
        order.shuffle(&mut self.rng);
        order.truncate(self.trial.kill);
        let now = self.world.now();
        for &id in &order {
            self.dead.insert(self.world.host(id).name().to_owned(), now);
            self.stop(id);
        }
        self.hosts.retain(|id| !order.contains(id));

        let limit = now + self.timeouts().detect;
        let all = self.hosts.len() * self.dead.len();
        loop {
            let detections: usize = self.detections.values().map(|(_, _, count)| count).sum();
            self.report_progress("detecting crashes", detections as f64 / all.max(1) as f64);
            if detections >= all || self.world.now() >= limit {
                return;
            }
            self.step(COLLECT_INTERVAL);
        }
    }

    fn report(self, formed_s: Option<f64>, (rest, hidden): (Traffic, HiddenReport)) -> Report {
        let everyone = self.trial.nodes - 1;
        let mut everywhere = Samples::default();
        let complete = self.spreads.values().filter(|spread| spread.arrived >= everyone);
        for spread in complete {
            everywhere.add(spread.last.since(spread.sent));
        }
        let everywhere_s = everywhere.quantiles();

        let mut first = Samples::default();
        let mut last = Samples::default();
        for (name, (first_at, last_at, count)) in &self.detections {
            let died = self.dead.get(name).copied().unwrap_or(self.started);
            first.add(first_at.since(died));
            if *count >= self.hosts.len() {
                last.add(last_at.since(died));
            }
        }
        let detected_s = last.quantiles();

        let start = TrafficTotals {
            at: self.started,
            ..TrafficTotals::default()
        };
        Report {
            nodes: self.trial.nodes,
            acquainted: self.is_preformed,
            profile: self.trial.profile.name.clone(),
            network: self.trial.network,
            loss: self.trial.loss,
            seed: self.trial.seed,
            formed_s,
            events: EventReport {
                sent: self.spreads.len(),
                incomplete: self.spreads.len() - everywhere_s.count,
                delay_s: self.delays.clone().quantiles(),
                everywhere_s,
            },
            detection: DetectionReport {
                killed: self.dead.len(),
                undetected: self.dead.len() - detected_s.count,
                first_s: first.quantiles(),
                everywhere_s: detected_s,
            },
            false_positives: FalsePositives {
                events: self.false_positives,
                nodes: self.falsely_failed.len(),
            },
            hidden,
            rest,
            whole: self.sent(&self.hosts).since(start, self.hosts.len()),
            simulated_s: self.world.now().since(self.started).as_secs_f64(),
        }
    }
}
