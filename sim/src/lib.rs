//! A deterministic network of many nodes, each with the same [`Endpoint`](fyrd_core::endpoint::Endpoint) as a
//! real agent.
//!
//! A [`World`] has hosts, links and one event queue. Its clock jumps from one event to the next, so hours pass in
//! seconds. All random numbers, those of the nodes included, come from one seed. The same seed and the same calls give
//! the same run, byte for byte ([`World::trace`]).
//!
//! ```text
//! Output::Transmit    -> link -> Endpoint::handle_datagram
//! Output::Dial        -> link -> Endpoint::handle_stream
//! Output::Reply       -> link -> Endpoint::handle_dialled
//! Output::WriteTunnel -> link -> Endpoint::handle_tunnel
//! ```

mod addresses;
#[cfg(feature = "campaign")]
pub mod campaign;
#[cfg(feature = "campaign")]
pub mod check;
mod config;
mod disk;
mod event;
#[cfg(feature = "campaign")]
mod history;
pub mod host;
pub mod link;
mod net;
pub mod quantiles;
mod sockets;
#[cfg(feature = "campaign")]
pub mod thief;
mod timeouts;
pub mod trace;
mod transport;
pub mod trial;

#[doc(hidden)]
pub use addresses::Fallback;
pub use config::WorldConfig;
pub use disk::Disk;
pub use event::Power;
#[cfg(feature = "campaign")]
pub use host::fault;
pub use net::{Net, Tapped};
pub use transport::Counters;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};
use rand::RngExt;

use crate::event::{Arrival, QueuedEvent};
#[cfg(feature = "campaign")]
use crate::fault::Fault;
use crate::host::Host;
use crate::trace::Trace;
use fyrd_core::addr::RawAddr;
use fyrd_core::node::{CommandId, ExchangeId, GatewayLimits, Input, Node, NodeConfig, PreformedCluster};
use fyrd_core::serf::{
    Answer, Command, Event, JoinTarget, MemberEventKind, MemberStatus, NoAnswer, QueryKey, Seeds,
};
use fyrd_core::time::Time;

/// The default number of sites, if sites are enabled.
const SITES: usize = 3;

/// The port of every simulated node.
const PORT: u16 = 7946;

/// Identifies a host of a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub usize);

/// The program that has written a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OldSnapshot {
    /// Serf stores members and clocks, but no events. It ignores all events below its stored clock.
    Serf,
    /// Fyrd 0.2.0.
    Fyrd020,
}

/// The simulated network and all hosts on it.
#[derive(Debug)]
pub struct World {
    /// The network between the hosts.
    pub net: Net,
    config: WorldConfig,
    hosts: Vec<Host>,
    sites: usize,
}

impl World {
    /// Creates a world without hosts.
    pub fn new(config: WorldConfig) -> Self {
        World {
            net: Net::new(&config),
            hosts: Vec::new(),
            sites: SITES,
            config,
        }
    }

    /// Spreads the hosts over this number of distant sites in turn. Call this before hosts are added.
    pub fn set_sites(&mut self, count: usize) {
        self.sites = count.max(1);
        self.net.links.set_map(link::Map::regions(self.sites));
    }

    /// Makes the timers of all nodes fire late, by a random time of up to `max`. By default they are exact. Those of
    /// Windows are up to 16 ms late.
    pub fn set_timer_lag(&mut self, max: Duration) {
        self.net.max_timer_lag = max;
    }

    /// The present time in the world.
    pub fn now(&self) -> Time {
        self.net.now
    }

    /// The fingerprint of the whole run so far.
    pub fn trace(&self) -> Trace {
        self.net.trace
    }

    /// A host, to read its state.
    pub fn host(&self, id: HostId) -> &Host {
        &self.hosts[id.0]
    }

    /// A host, to change its configuration or its responder.
    pub fn host_mut(&mut self, id: HostId) -> &mut Host {
        &mut self.hosts[id.0]
    }

    /// All hosts, in the order in which they were added.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        (0..self.hosts.len()).map(HostId)
    }

    /// The node of a host that is up or frozen.
    ///
    /// # Panics
    /// When the host is down.
    pub fn node(&self, id: HostId) -> &Node {
        self.host(id).node().expect("the host is not down")
    }

    /// Starts capturing a copy of every packet.
    pub fn tap(&mut self) {
        self.net.tap = Some(Vec::new());
    }

    /// Takes the packets captured since the last call.
    pub fn tapped(&mut self) -> Vec<Tapped> {
        self.net.tap.as_mut().map_or_default(std::mem::take)
    }

    /// Gives a command to a host's node.
    ///
    /// # Panics
    /// When the host is not up.
    pub fn command(&mut self, id: HostId, command: Command) -> CommandId {
        self.hosts[id.0].command(&mut self.net, command)
    }

    /// Gives a command to a host's node, and runs the world until the command is answered.
    ///
    /// # Panics
    ///
    /// When there is no answer within a minute.
    pub fn ask(&mut self, id: HostId, command: Command) -> Answer {
        let text = format!("{command:?}");
        let command = self.command(id, command);
        let answered = self.run_until(Duration::from_secs(60), |world| {
            world.host(id).answers.contains_key(&command)
        });
        assert!(answered, "no answer to {text}");
        self.host(id).answers[&command].1.clone()
    }

    /// Tells a host's node why its handlers have not answered a query.
    pub fn decline_query(&mut self, id: HostId, query: QueryKey, reason: NoAnswer, is_final: bool) {
        self.hosts[id.0].decline_query(&mut self.net, query, reason, is_final);
    }

    /// Makes one host join another and replay its earlier events, like `fyrd join -replay`. The agent's default is
    /// [`World::join_without_replay`].
    pub fn join(&mut self, id: HostId, to: HostId) -> CommandId {
        self.start_join(id, to, false)
    }

    /// Makes one host join another, like `fyrd join`. A host that is new to the cluster skips its earlier events.
    pub fn join_without_replay(&mut self, id: HostId, to: HostId) -> CommandId {
        self.start_join(id, to, true)
    }

    fn start_join(&mut self, id: HostId, to: HostId, ignore_old: bool) -> CommandId {
        let addr = self.host(to).addr();
        let targets = vec![JoinTarget { name: None, addr }];
        self.command(id, Command::Join { targets, ignore_old })
    }

    /// Gives a node its seeds, as an agent does after its start. A seed is the name of a host, or a name from
    /// [`World::name_hosts`].
    ///
    /// # Panics
    ///
    /// When the host is not up.
    pub fn seeds(&mut self, id: HostId, seeds: Seeds) {
        assert_eq!(self.hosts[id.0].power, Power::Up, "only a running host has seeds");
        self.hosts[id.0].input(&mut self.net, Input::Seeds(seeds));
    }

    /// Tells a node that discovery has found the agents on these hosts.
    pub fn discover(&mut self, id: HostId, found: &[HostId]) {
        let addrs = found.iter().map(|found| self.host(*found).addr()).collect();
        self.hosts[id.0].input(&mut self.net, Input::Discovered(addrs));
    }

    /// Makes a name resolve to these hosts.
    pub fn name_hosts(&mut self, name: &str, hosts: &[HostId]) {
        self.net.name_hosts(name, hosts);
    }

    /// Injects a forged datagram, which arrives at once. It is encrypted with the cluster's key.
    pub fn forge(&mut self, from: SocketAddr, to: HostId, plain: Vec<u8>) {
        let bytes = self.hosts[to.0].encrypt_datagram(&mut self.net, &plain);
        self.net
            .deliver(Duration::ZERO, to, Arrival::Datagram { from, bytes });
    }

    /// Delivers a packet from [`World::tapped`] once more, at once.
    pub fn replay(&mut self, packet: &Tapped) {
        let from = self.hosts[packet.from.0].addr();
        let Some(to) = self.net.host_at(packet.to) else {
            return;
        };
        let bytes = packet.bytes.clone();
        let arrival = if packet.is_datagram {
            Arrival::Datagram { from, bytes }
        } else {
            Arrival::Dial {
                from: packet.from,
                life: 0,
                exchange: ExchangeId(0),
                bytes,
            }
        };
        self.net.deliver(Duration::ZERO, to, arrival);
    }

    /// Delivers a stream message at once, as if `from` had opened the stream. The message is encrypted with
    /// the cluster's key. The reply is dropped.
    pub fn forge_stream(&mut self, from: HostId, to: HostId, plain: Vec<u8>) {
        let bytes = self.hosts[to.0].encrypt_request(&mut self.net, plain);
        let arrival = Arrival::Dial {
            from,
            life: 0,
            exchange: ExchangeId(0),
            bytes,
        };
        self.net.deliver(Duration::ZERO, to, arrival);
    }

    /// Returns true if each of these hosts is up and sees all of them alive.
    pub fn all_alive(&self, hosts: &[HostId]) -> bool {
        // A host that knows too few members ends this test early, which is the usual case.
        let knows_enough = |&host| {
            self.host(host)
                .node()
                .is_some_and(|node| node.known() >= hosts.len())
        };
        hosts.iter().all(knows_enough)
            && hosts
                .iter()
                .all(|&subject| self.all_see(hosts, subject, MemberStatus::Alive))
    }

    /// Returns true if each of these hosts lists the node of `subject` with this status.
    pub fn all_see(&self, hosts: &[HostId], subject: HostId, status: MemberStatus) -> bool {
        let name = self.host(subject).name();
        hosts
            .iter()
            .all(|&host| self.host(host).status_of(name) == Some(status))
    }

    /// The times at which any of `hosts` reported any of `subjects` as failed, in the order of the hosts.
    pub fn failures(&self, hosts: &[HostId], subjects: &[HostId]) -> Vec<Time> {
        let of = |host: HostId, subject: HostId| {
            let name = self.host(subject).name();
            self.host(host).member_events(MemberEventKind::Failed, name)
        };
        hosts
            .iter()
            .flat_map(|&host| subjects.iter().flat_map(move |&subject| of(host, subject)))
            .collect()
    }

    /// Runs the world for this time.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.net.now + duration;
        while self.step(end) {}
        self.net.now = end;
    }

    /// Runs the world until `done` returns true, which is tested every 50 ms. Returns false if that does not
    /// happen within `limit`.
    pub fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&World) -> bool) -> bool {
        let end = self.net.now + limit;
        loop {
            if done(self) {
                return true;
            }
            if self.net.now >= end {
                return false;
            }
            self.run_for(Duration::from_millis(50));
        }
    }

    /// Handles the next queued event up to the time `end`. Returns false if there is none.
    fn step(&mut self, end: Time) -> bool {
        let Some(at) = self.net.event_queue.next().filter(|&at| at <= end) else {
            return false;
        };
        let Some(event) = self.net.event_queue.pop_due(at) else {
            return false;
        };

        self.net.now = at;
        match event {
            QueuedEvent::Arrive(id, arrival) => self.arrive(id, arrival),
            QueuedEvent::Disk(id) => self.hosts[id.0].advance_disk(&mut self.net),
            QueuedEvent::KeyringSaved(id) => self.hosts[id.0].finish_saving(&mut self.net),
            QueuedEvent::DatagramProcessed(id) => self.hosts[id.0].finish_reading(&mut self.net),
            QueuedEvent::Segment(from, connection) => {
                if let Some((to, arrival)) = self.net.take_segment(from, connection) {
                    self.arrive(to, arrival);
                }
            }
            QueuedEvent::Wake(id) => self.hosts[id.0].wake(&mut self.net),
        }
        true
    }

    fn arrive(&mut self, id: HostId, arrival: Arrival) {
        #[cfg(feature = "campaign")]
        let Some(arrival) = fault::apply_to_arrival(&self.hosts[id.0], &mut self.net, arrival) else {
            return;
        };

        let stream = match &arrival {
            Arrival::AtGuestPort(_, arrival) => arrival,
            arrival => arrival,
        };
        if let Arrival::Dial {
            from, life, exchange, ..
        } = stream
            && self.hosts[id.0].power != Power::Down
        {
            // The operating system accepts the connection, even if the process is frozen.
            let life = *life;
            let exchange = *exchange;
            if self.hosts[from.0].note_connected(&self.net, life, exchange) {
                let result = Ok(Vec::new());
                let ended = Arrival::Replied {
                    life,
                    exchange,
                    result,
                };
                self.net.deliver(Duration::ZERO, *from, ended);
            }
        }

        self.hosts[id.0].arrive(&mut self.net, arrival);
    }

    /// Adds a host and starts its node.
    pub fn add(&mut self, name: &str) -> HostId {
        self.add_with(name, |_| {})
    }

    /// Adds a host and starts its node. `change` adapts the configuration before the start.
    pub fn add_with(&mut self, name: &str, change: impl FnOnce(&mut NodeConfig)) -> HostId {
        let id = HostId(self.hosts.len());
        let ip = Ipv4Addr::from(0x0a00_0001 + id.0 as u32);
        let mut config = NodeConfig {
            compress: self.config.compress,
            install_id: Some(host::install::first_install_id(id)),
            ..NodeConfig::new(name, (ip, PORT).into(), self.config.profile.clone(), 0)
        };
        if let Some(site) = &self.config.site {
            let name = format!("site-{}", id.0 % self.sites);
            config.tags.insert(site.tag().to_owned(), name);
        }
        change(&mut config);

        let mut host = Host::new(id, config, &self.config);
        host.site.clone_from(&self.config.site);
        self.net.add(host.name(), host.addr());
        self.hosts.push(host);
        self.start(id);
        id
    }

    /// Starts a host's node again as a gateway that keeps this number of ports for guests.
    pub fn make_gateway(&mut self, id: HostId, ports: u16) {
        let limits = GatewayLimits {
            ports: 17_946..=17_945 + ports,
            rate: 1 << 20,
        };
        self.hosts[id.0].gateway = Some(limits);
        self.crash(id);
        self.start(id);
    }

    /// Gives a host a second address inside its site, which its node announces from the next start. All sites
    /// use the same addresses.
    pub fn give_inside_address(&mut self, id: HostId) -> SocketAddr {
        let addr = (Ipv4Addr::from(0xc0a8_0001 + (id.0 / self.sites) as u32), PORT).into();
        self.net.links.set_inside(id, id.0 % self.sites, addr);
        addr
    }

    /// Tells a gateway that it is about to shut down, or no longer is.
    pub fn end_gateway(&mut self, id: HostId, is_ending: bool) {
        self.hosts[id.0].input(&mut self.net, Input::GatewayEnds(is_ending));
    }

    /// Adds a host behind a NAT without port forwarding. The host's node uses a gateway. Other hosts see the packets of
    /// the host under the address `outer`.
    pub fn add_guest(&mut self, name: &str, gateway: HostId, outer: SocketAddr) -> HostId {
        let id = self.add(name);
        self.net.links.hide(id, outer);
        self.hosts[id.0].via = Some(self.host(gateway).addr());
        self.crash(id);
        self.start(id);
        id
    }

    /// Adds a host of another cluster, which has the same key but this label.
    pub fn add_labelled(&mut self, name: &str, label: &[u8], change: impl FnOnce(&mut NodeConfig)) -> HostId {
        let usual = std::mem::replace(&mut self.config.label, label.to_vec());
        let id = self.add_with(name, change);
        self.config.label = usual;
        id
    }

    /// Adds hosts that are named `n0`, `n1` and so on.
    pub fn add_many(&mut self, count: usize) -> Vec<HostId> {
        (0..count).map(|i| self.add(&format!("n{i}"))).collect()
    }

    /// Adds this number of hosts, joins all of them to the first host, and waits until all hosts see each
    /// other alive.
    ///
    /// # Panics
    ///
    /// When that takes more than two minutes.
    pub fn cluster(&mut self, count: usize) -> Vec<HostId> {
        let hosts = self.add_many(count);
        for &host in &hosts[1..] {
            self.join_without_replay(host, hosts[0]);
        }
        let joined = self.run_until(Duration::from_secs(120), |world| world.all_alive(&hosts));
        assert!(joined, "the cluster did not come together");
        hosts
    }

    /// Adds this number of hosts that know each other from the start. Use this for worlds that are too large
    /// to form by joining. The hosts have no broadcasts to send, and their listeners have received no events.
    pub fn preformed(&mut self, count: usize) -> Vec<HostId> {
        self.preformed_with(count, |_| {})
    }

    /// Like [`World::preformed`]. `change` adapts the configuration of each host. If that asks for records, the host
    /// has all others on its disk.
    pub fn preformed_with(&mut self, count: usize, change: impl Fn(&mut NodeConfig)) -> Vec<HostId> {
        let hosts: Vec<HostId> = (0..count)
            .map(|i| self.add_with(&format!("n{i}"), &change))
            .collect();
        let cluster = PreformedCluster::of(hosts.iter().map(|&host| self.node(host)));
        let records = cluster
            .records()
            .map(|record| (Arc::clone(&record.facts.name), record));
        let records = Arc::new(records.collect());

        for &host in &hosts {
            let host = &mut self.hosts[host.0];
            if host.config.records {
                host.store.share(Arc::clone(&records), &host.config.name);
            }
            let endpoint = host.endpoint.as_mut().expect("it has just started");
            endpoint.preform(self.net.now, &cluster);
            host.drain_outputs(&mut self.net);
        }
        hosts
    }

    /// Gives a host another key than the cluster's, or no key.
    pub fn set_key(&mut self, id: HostId, key: Option<Key>) {
        self.hosts[id.0].change_keyring(|ring| *ring = key.map(Keyring::new));
    }

    /// Sets a host's step in enabling encryption, as a reload does. The step survives a restart.
    pub fn set_encryption_step(&mut self, id: HostId, step: fyrd_core::envelope::EncryptionStep) {
        let host = &mut self.hosts[id.0];
        let net = &mut self.net;
        host.step = step;
        if host
            .call(net, |endpoint, now| endpoint.set_encryption_step(now, step))
            .is_some()
        {
            host.report_addresses(net);
            host.drain_outputs(net);
        }
    }

    /// Like [`World::crash`], but the whole machine is gone. After the crash of a process, its host refuses
    /// connections at once. A machine that is gone does not answer at all.
    pub fn vanish(&mut self, id: HostId) {
        self.hosts[id.0].is_silent = true;
        self.crash(id);
    }

    /// Stops a host's node without a leave. All state that is not on the disk is lost. Connections to the host are
    /// refused.
    pub fn crash(&mut self, id: HostId) {
        self.hosts[id.0].crash(&mut self.net);
    }

    /// Like [`World::crash`], but the node first sends its waiting user events, as an agent does at a clean stop.
    pub fn stop(&mut self, id: HostId) {
        self.hosts[id.0].stop(&mut self.net);
    }

    /// Erases the disk of a host that is down for good, to free its memory.
    pub(crate) fn erase_disk(&mut self, id: HostId) {
        self.hosts[id.0].erase_disk();
    }

    /// Starts a node on a host that is down, with the same name. If its configuration asks for records, the
    /// node has the state of its last run. It looks for the members that it knew, unless it had left.
    pub fn start(&mut self, id: HostId) {
        self.start_with(id, |_| {});
    }

    /// Like [`World::start`]. `change` adapts the configuration for this start only.
    pub fn start_with(&mut self, id: HostId, change: impl FnOnce(&mut NodeConfig)) {
        self.hosts[id.0].start(&mut self.net, change);
    }

    /// Gives a host that is down a new address. Nothing answers at the old address any more.
    pub fn move_away(&mut self, id: HostId) {
        let host = &mut self.hosts[id.0];
        assert_eq!(host.power, Power::Down, "only a host that is down can move");
        host.config.addr = RawAddr::V4(self.net.relocate(id).octets());
    }

    /// Moves a host's clock ahead, as when its machine was suspended and received no packets. The clock
    /// cannot be moved back. Nodes get the time of a monotonic clock, which does not change when a user sets
    /// the date.
    pub fn jump_clock(&mut self, id: HostId, by: Duration) {
        let host = &mut self.hosts[id.0];
        host.clock_ahead += by;
        if host.power == Power::Up {
            host.tick(&mut self.net);
        }
    }

    /// Undoes the jumps of the clock of a host that is down, as a boot without a real-time clock does.
    pub fn reset_clock(&mut self, id: HostId) {
        let host = &mut self.hosts[id.0];
        assert_eq!(host.power, Power::Down, "a running node's clock never runs back");
        host.clock_ahead = Duration::ZERO;
    }

    /// Stops a host's process. Its packets wait.
    pub fn freeze(&mut self, id: HostId) {
        let host = &mut self.hosts[id.0];
        if host.power == Power::Up {
            host.power = Power::Frozen;
        }
    }

    /// Continues a frozen host. It handles its waiting packets and its timers in either order, as a real
    /// process may.
    pub fn thaw(&mut self, id: HostId) {
        let host = &mut self.hosts[id.0];
        let net = &mut self.net;
        if host.power != Power::Frozen {
            return;
        }

        host.power = Power::Up;
        host.notify_of_store(net);
        host.advance_disk(net);
        host.finish_saving(net);

        let waited = std::mem::take(&mut host.inbox);
        if net.rng.random() {
            host.tick(net);
        }
        for arrival in waited {
            self.arrive(id, arrival);
        }

        let host = &mut self.hosts[id.0];
        let net = &mut self.net;
        host.read(net);
        host.tick(net);
        host.report_addresses(net);
    }

    /// Changes the behaviour of a host's disk. The content of the disk stays.
    pub fn set_disk(&mut self, id: HostId, disk: Disk) {
        self.hosts[id.0].set_disk(&mut self.net, disk);
    }

    /// The behaviour of a host's disk.
    pub fn disk(&self, id: HostId) -> Disk {
        self.hosts[id.0].store.disk()
    }

    /// Holds up all packets to and from a host, while its clock and timers go on.
    ///
    /// At most 4,096 packets wait to be read, as in a socket's buffer. At most 256 packets wait to be sent,
    /// because an agent keeps as many for a socket that accepts no more. Later packets are lost.
    pub fn block_io(&mut self, id: HostId) {
        self.hosts[id.0].transport.sockets.block();
    }

    /// Ends [`World::block_io`]. Waiting output leaves at once, and waiting streams are read at once.
    /// Datagrams are read in the order in which they arrived, each in the time that the host needs
    /// ([`World::set_pace`]).
    pub fn unblock_io(&mut self, id: HostId) {
        self.hosts[id.0].unblock(&mut self.net);
    }

    /// Makes a host busy for this time with each datagram that it reads. The usual value is zero. Datagrams
    /// that arrive meanwhile wait in the same buffer as those of a blocked host.
    pub fn set_pace(&mut self, id: HostId, per_datagram: Duration) {
        self.hosts[id.0].transport.sockets.set_pace(per_datagram);
    }

    /// Takes the events that a host's node has reported since the last call. In long runs this keeps the
    /// events from filling the memory.
    pub fn take_events(&mut self, id: HostId) -> Vec<(Time, Arc<Event>)> {
        std::mem::take(&mut self.hosts[id.0].events)
    }

    /// Plants a bug. One that affects only the next event or packet triggers once; all others persist.
    #[cfg(feature = "campaign")]
    pub fn plant(&mut self, fault: Fault) {
        fault::plant(&mut self.hosts[fault.host().0], &mut self.net, fault);
    }
}
