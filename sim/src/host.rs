//! One simulated machine: a node, the events that it has reported, and its waiting packets.

#[cfg(feature = "campaign")]
pub mod fault;
mod host_keys;
pub(crate) mod install;
mod io;
pub mod keys;
#[cfg(feature = "campaign")]
pub(crate) mod sent;
#[cfg(feature = "campaign")]
mod steps;

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};
use rand::RngExt;

use super::disk::Store;
use super::event::{Arrival, Power, QueuedEvent, Segment};
use super::net::{Net, ReplyPath, refused};
use super::sockets::INBOX_MAX;
use super::transport::{Counters, Transport};
use super::{Disk, HostId, WorldConfig};
use fyrd_core::addr::is_private;
use fyrd_core::endpoint::{Addresses, Config, Endpoint, Link, LinkEvent, NatMode};
use fyrd_core::envelope::{EncryptionStep, Envelope};
use fyrd_core::node::memory::{Marks, PersistedState, Record};
use fyrd_core::node::{CommandId, Effect, GatewayLimits, Input, Node, NodeConfig, SiteSettings};
use fyrd_core::serf::{
    Answer, Command, Event, MemberEventKind, MemberStatus, NoAnswer, QueryKey, QueryStatus, QueryUpdate,
    QueryUpdateKind, Startup, keyring,
};
use fyrd_core::time::Time;

/// The time since the Unix epoch at which each world begins.
const WALL_CLOCK_AT_START: Duration = Duration::from_secs(1_800_000_000);

/// A simulated machine. Tests can read its lists. They grow until the world ends, or until
/// [`World::take_events`](super::World::take_events) empties the list of events.
#[derive(Debug)]
pub struct Host {
    /// The configuration of the host's node. Each start gets another seed.
    pub config: NodeConfig,
    /// All events that the node has reported, in order. For the campaign, one that it has handled before its join is listed
    /// only when it gets its Lamport time.
    pub events: Vec<(Time, Arc<Event>)>,
    /// The answers to commands, each with its time.
    pub answers: BTreeMap<CommandId, (Time, Answer)>,
    /// The answers to the node's own queries, each with its time.
    pub updates: Vec<(Time, QueryUpdate)>,
    /// The reasons that members have given for not answering its queries.
    pub statuses: Vec<QueryStatus>,
    /// The time at which the node lost its name to another node, if it did.
    pub lost_name: Option<Time>,
    /// The failed attempts of `-retry-join`. Each has its time, and the time until the next attempt, if there is one.
    pub failed_joins: Vec<(Time, Option<Duration>)>,
    /// If this is set, the host answers every query at once with these bytes.
    pub responder: Option<Vec<u8>>,
    /// Selects the queries that the host's handlers want; the others need not be stored. With `None`, the host stores all
    /// commits, as the library does.
    #[doc(hidden)]
    pub handles: Option<fn(&Event) -> bool>,
    /// True if the handlers have got an event since the last commit.
    has_handled_event: bool,
    /// The address of the host's gateway, if no other host reaches the host. Takes effect at the next
    /// start.
    pub via: Option<SocketAddr>,
    /// True if the host's node finds out by itself if it needs a gateway. Takes effect at the next start.
    pub may_need_gateway: bool,
    /// True if the host's node is told of the host's addresses, as an agent without `-bind` is. Takes effect at
    /// the next start.
    pub follows_addresses: bool,
    /// True if the host's agent has seeds in its configuration, so that its first events wait for its join. A change counts
    /// from the next start.
    #[doc(hidden)]
    pub has_seeds: bool,
    /// A hash of the seed strings in the host's configuration. Takes effect at the next start.
    #[doc(hidden)]
    pub seeds_hash: u64,
    /// How far the host's wall clock is ahead of the true time. It is read at a start, and at each write of the snapshot.
    #[doc(hidden)]
    pub wall_clock_error_ms: i64,
    /// The ports that the host keeps for guests. Takes effect at the next start.
    pub gateway: Option<GatewayLimits>,
    /// The site of the host. Takes effect at the next start.
    pub site: Option<SiteSettings>,
    /// How the host saves its keys, and what its operator has done with them.
    pub keys: keys::Keys,
    /// The host's current step in enabling encryption.
    pub(super) step: EncryptionStep,
    id: HostId,
    #[cfg(feature = "campaign")]
    faults: fault::Faults,
    #[cfg(feature = "campaign")]
    pub(super) sent: sent::Log,
    pub(super) endpoint: Option<Endpoint>,
    /// The keyring while the host is down.
    keyring_file: Option<Keyring>,
    /// The primary key when the node last stopped; `None` before that, or without encryption.
    last_primary: Option<Key>,
    /// The stored host keys, if the host takes part in their exchange.
    host_keys: Option<fyrd_core::serf::host_keys::Directory>,
    label: Vec<u8>,
    replay_window: Option<Duration>,
    pub(super) transport: Transport,
    pub(super) power: Power,
    /// True if the machine has vanished together with its process. Then it does not even refuse connections.
    pub(super) is_silent: bool,
    pub(super) inbox: VecDeque<Arrival>,
    pub(super) wake_at: Option<Time>,
    /// The time by which the host's clock is ahead of the world's.
    pub(super) clock_ahead: Duration,
    /// The snapshot, which survives a restart if `config.records` is set.
    pub(super) store: Store,
    /// The indices of events that were delivered but not yet stored when the node stopped. They may be delivered again.
    pub(super) forgotten: Vec<Range<usize>>,
    /// The node's clocks at its latest start.
    pub(super) initial_marks: Marks,
    /// True if, when the node last stopped, the store covered all state that the node had sent.
    pub(super) stored_all_sent_state: bool,
    /// The members from the snapshot that the node tries to rejoin after its latest start.
    pub(super) snapshot_peers: Vec<Arc<str>>,
}

impl Host {
    pub(super) fn new(id: HostId, config: NodeConfig, cluster: &WorldConfig) -> Self {
        Host {
            config,
            events: Vec::new(),
            answers: BTreeMap::new(),
            updates: Vec::new(),
            statuses: Vec::new(),
            lost_name: None,
            failed_joins: Vec::new(),
            responder: None,
            handles: None,
            has_handled_event: false,
            via: None,
            may_need_gateway: false,
            follows_addresses: false,
            has_seeds: false,
            seeds_hash: 0,
            wall_clock_error_ms: 0,
            gateway: None,
            site: None,
            keys: keys::Keys::default(),
            step: EncryptionStep::Done,
            id,
            #[cfg(feature = "campaign")]
            faults: fault::Faults::default(),
            #[cfg(feature = "campaign")]
            sent: sent::Log::default(),
            endpoint: None,
            keyring_file: cluster.key.clone().map(Keyring::new),
            last_primary: None,
            host_keys: None,
            label: cluster.label.clone(),
            replay_window: cluster.replay_window,
            transport: Transport::new(id),
            power: Power::Down,
            is_silent: false,
            inbox: VecDeque::new(),
            wake_at: None,
            clock_ahead: Duration::ZERO,
            store: Store::default(),
            forgotten: Vec::new(),
            initial_marks: Marks::default(),
            stored_all_sent_state: true,
            snapshot_peers: Vec::new(),
        }
    }

    /// The state on the host's disk.
    #[doc(hidden)]
    pub fn snapshot(&self) -> PersistedState {
        self.store.persisted_state()
    }

    /// Returns true if the event at this index was delivered, but not yet stored when the node stopped.
    pub fn has_forgotten(&self, index: usize) -> bool {
        self.forgotten.iter().any(|range| range.contains(&index))
    }

    /// The name of the host's node.
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// The address of the host's node.
    pub fn addr(&self) -> SocketAddr {
        self.config.addr.socket(self.config.port)
    }

    /// The counters of the host's packets.
    pub fn counters(&self) -> Counters {
        self.transport.counters
    }

    /// The state of the host's process.
    pub fn power(&self) -> Power {
        self.power
    }

    /// Returns true if the packets to and from the host are held up.
    pub fn is_blocked(&self) -> bool {
        self.transport.sockets.is_blocked()
    }

    /// The host's node; `None` while the host is down.
    pub fn node(&self) -> Option<&Node> {
        self.endpoint.as_ref().map(Endpoint::node)
    }

    /// The number of tunnels that the host has open or is opening.
    pub fn tunnels(&self) -> usize {
        self.transport.tunnels.len()
    }

    /// The host's keys, also while it is down.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.endpoint
            .as_ref()
            .map_or(self.keyring_file.as_ref(), Endpoint::installed_keyring)
    }

    pub(super) fn change_keyring<T>(&mut self, change: impl FnOnce(&mut Option<Keyring>) -> T) -> T {
        match &mut self.endpoint {
            Some(endpoint) => endpoint.change_keyring(change),
            None => change(&mut self.keyring_file),
        }
    }

    /// An envelope like that of the host's endpoint, to forge and to inspect packets.
    pub(super) fn envelope(&self, net: &Net) -> Envelope {
        let envelope = Envelope::new(self.keyring().cloned(), self.label.clone(), self.config.compress);
        let mut envelope = envelope.with_replay_window(self.replay_window);
        envelope.set_time(self.clock(net));
        envelope
    }

    /// The status of a member as the host's node sees it. `None` if the node does not know the member, or if
    /// the host is down.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.node()?.status_of(name)
    }

    /// The times of all events of this kind about this member.
    pub fn member_events(&self, kind: MemberEventKind, name: &str) -> Vec<Time> {
        let about = |event: &Event| match event {
            Event::Member { kind: found, members } => {
                *found == kind && members.iter().any(|member| *member.name == *name)
            }
            _ => false,
        };
        let found = self.events.iter().filter(|(_, event)| about(event));
        found.map(|(at, _)| *at).collect()
    }

    /// The names and payloads of all user events, in the order in which they arrived.
    pub fn user_events(&self) -> Vec<(String, Vec<u8>)> {
        let events = self.events.iter().filter_map(|(_, event)| match &**event {
            Event::User { name, payload, .. } => Some((name.clone(), payload.clone())),
            _ => None,
        });
        events.collect()
    }

    /// The names of all queries that the host's listeners have received.
    pub fn queries(&self) -> Vec<String> {
        let events = self.events.iter().filter_map(|(_, event)| match &**event {
            Event::Query { name, .. } => Some(name.clone()),
            _ => None,
        });
        events.collect()
    }

    /// The nodes that acknowledged the query with this ID, in order, duplicates included.
    pub fn acks(&self, id: u32) -> Vec<String> {
        let updates = self.updates.iter().filter(|(_, update)| update.id == id);
        updates
            .filter_map(|(_, update)| match &update.kind {
                QueryUpdateKind::Ack { from } => Some(from.clone()),
                _ => None,
            })
            .collect()
    }

    /// The nodes that answered the query with this ID, with their answers.
    pub fn responses(&self, id: u32) -> Vec<(String, Vec<u8>)> {
        let updates = self.updates.iter().filter(|(_, update)| update.id == id);
        updates
            .filter_map(|(_, update)| match &update.kind {
                QueryUpdateKind::Response { from, payload } => Some((from.clone(), payload.clone())),
                _ => None,
            })
            .collect()
    }

    /// The number of suspicions that the node has begun since the last call.
    #[cfg(feature = "campaign")]
    pub(super) fn take_suspicions(&mut self) -> u64 {
        let endpoint = self.endpoint.as_mut();
        endpoint.map_or(0, |endpoint| endpoint.take_measures().0.suspect)
    }

    /// The time on the host's clock.
    pub(super) fn clock(&self, net: &Net) -> Time {
        net.now + self.clock_ahead
    }

    /// Converts a time of the host's clock to what its wall clock shows then.
    fn to_wall_clock(&self, time: Time) -> Time {
        let nanos = (time + WALL_CLOCK_AT_START).as_nanos();
        Time::from_nanos(nanos.saturating_add_signed(self.wall_clock_error_ms * 1_000_000))
    }

    /// Starts the host's node. `change` adapts the configuration for this start only.
    pub(super) fn start(&mut self, net: &mut Net, change: impl FnOnce(&mut NodeConfig)) {
        self.config.seed = net.rng.random();
        self.config.left = self.store.take_leave();
        let mut config = self.config.clone();
        config.memory = self.store.persisted_state();
        config.install_id = self.announced_install_id();
        change(&mut config);

        let parked = if self.config.left && !config.rejoin_after_leave {
            std::mem::take(&mut config.memory.members)
        } else {
            Vec::new()
        };
        let former = parked
            .iter()
            .map(|member| Arc::clone(&member.facts.name))
            .collect();
        self.store.keep_former_members(parked);
        let members = config.memory.members.iter();
        let sought = members.filter(|member| member.status == MemberStatus::Alive);
        self.snapshot_peers = sought.map(|member| Arc::clone(&member.facts.name)).collect();

        #[cfg(feature = "campaign")]
        self.log_start(net, &config);
        self.transport.life += 1;
        self.power = Power::Up;
        self.is_silent = false;
        #[cfg(feature = "campaign")]
        self.note_start(net, &config);
        self.create_endpoint(net, config, former);
        self.queue_events_until_joined(net);
        self.load_host_keys(net);
        self.initial_marks = self.node().map_or_default(Node::marks);

        net.trace
            .note(net.now, "start", self.id.0, self.config.name.as_bytes());
        self.drain_outputs(net);
        self.notify_of_store(net);
    }

    pub(super) fn stop(&mut self, net: &mut Net) {
        #[cfg(feature = "campaign")]
        self.sent.note_stop();
        self.call(net, |endpoint, now| endpoint.flush_queued_events(now));
        self.drain_outputs(net);
        self.crash(net);
    }

    fn queue_events_until_joined(&mut self, net: &Net) {
        let has_seeds = self.has_seeds;
        self.call(net, |endpoint, _| endpoint.queue_events_until_joined(has_seeds));
    }

    fn create_endpoint(&mut self, net: &mut Net, mut node: NodeConfig, former: Vec<Arc<str>>) {
        let nat_mode = match (self.gateway.clone(), self.via) {
            (Some(limits), _) => NatMode::Gateway(limits),
            (None, Some(gateway)) => NatMode::Guest(Some(gateway)),
            (None, None) if self.may_need_gateway => NatMode::Auto,
            (None, None) => NatMode::Off,
        };

        let mut addresses = Addresses::Static;
        if self.follows_addresses {
            let local = net.local_addresses(self.id);
            let private = local.iter().map(|local| local.ip).find(|ip| is_private(*ip));
            node.addr = private.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).into();
            addresses = Addresses::Local(local);
        }

        let keys = self.keyring().zip(self.last_primary.as_ref());
        let mut config = Config::new(node)
            .with_addresses(addresses)
            .with_keyring(self.keyring().cloned())
            .with_label(self.label.clone())
            .with_replay_window(self.replay_window)
            .with_nat_mode(nat_mode)
            .with_site(self.site.clone())
            .with_pool(net.pool.clone());
        config.encryption_step = self.step;
        config.startup = Startup {
            has_other_key: keys.is_some_and(|(ring, last)| !ring.contains(last)),
            former_members: former,
            time_of_day: Some(self.to_wall_clock(self.clock(net))),
            last_write: self.store.last_write(),
            seeds_hash: self.seeds_hash,
            was_stopped: self.config.rejoin_after_leave,
        };
        if let (Some(addr), Some(site)) = (net.links.inside(self.id), &self.site) {
            config = config.with_inside_address(addr, site.tag());
        }
        if self.follows_addresses && net.bound(self.id).is_none() {
            config.bind_address = Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.config.port)));
        }
        if !self.keys.is_as_serf {
            config = config.with_key_management();
        }

        self.endpoint = Some(Endpoint::new(config, self.clock(net)).expect("the configuration is right"));
        net.unlisten(self.id, |_| true);
    }

    /// Ends the host's node without a leave.
    pub(super) fn crash(&mut self, net: &mut Net) {
        #[cfg(feature = "campaign")]
        self.note_crash();
        #[cfg(feature = "campaign")]
        net.note_step(self.id, crate::history::Step::Stopped);
        self.store.crash(net);
        if self.config.records {
            self.forgotten
                .push(self.store.delivered_events()..self.events.len());
        }
        self.stored_all_sent_state = self.node().is_none_or(Node::vouches);

        self.keyring_file = self.keyring().cloned();
        if let Some(endpoint) = self
            .endpoint
            .as_ref()
            .filter(|endpoint| !endpoint.node().snapshot_keeps_old_key())
        {
            self.last_primary = endpoint.installed_keyring().map(|ring| ring.primary().clone());
        }
        self.save_host_keys();
        self.lose_key_state(net);

        self.endpoint = None;
        self.power = Power::Down;
        self.inbox.clear();
        if !self.is_silent {
            for &connection in self.transport.tunnels.keys() {
                net.send_segment(self.id, connection, Segment::Close);
            }
        }
        self.transport.clear();
        self.wake_at = None;
        net.end_replies(self.id, self.is_silent);
        net.trace.note(net.now, "crash", self.id.0, &[]);
    }

    /// Erases the disk of a host that is down.
    pub(super) fn erase_disk(&mut self) {
        assert_eq!(
            self.power,
            Power::Down,
            "only a host that is down can be scrapped"
        );
        self.store = Store::default();
        #[cfg(feature = "campaign")]
        self.sent.note_lost_snapshot();
        self.host_keys = None;
    }

    /// Wakes the node if its deadline has passed. Other wake-ups are outdated and do nothing.
    pub(super) fn wake(&mut self, net: &mut Net) {
        if self.wake_at == Some(net.now) {
            self.wake_at = None;
            if self.power == Power::Up {
                self.tick(net);
            }
        }
    }

    /// Gives the node a command.
    ///
    /// # Panics
    ///
    /// When the host is not up.
    pub(super) fn command(&mut self, net: &mut Net, command: Command) -> CommandId {
        assert_eq!(self.power, Power::Up, "only a running host takes commands");
        let id = net.next_command();
        #[cfg(feature = "campaign")]
        self.log_command(net, id, &command);
        #[cfg(feature = "campaign")]
        self.sent.note_command(net, self.clock(net), id, &command);
        self.call(net, |endpoint, now| endpoint.handle_command(now, id, command));
        self.drain_outputs(net);
        id
    }

    pub(super) fn decline_query(&mut self, net: &mut Net, query: QueryKey, reason: NoAnswer, is_final: bool) {
        self.call(net, |endpoint, now| {
            endpoint.decline_query(now, query, reason, is_final)
        });
        self.drain_outputs(net);
    }

    /// Lets the endpoint handle the timers that are due.
    pub(super) fn tick(&mut self, net: &mut Net) {
        self.call(net, Endpoint::handle_timeout);
        self.drain_outputs(net);
    }

    pub(super) fn input(&mut self, net: &mut Net, input: Input) {
        self.handle_input(net, input);
        self.drain_outputs(net);
    }

    /// Carries out the outputs of the endpoint, and sets its next wake-up.
    ///
    /// The node learns of refused sends once, as from the driver. If the packets that it then sends are
    /// refused as well, it learns of that at its next input.
    pub(super) fn drain_outputs(&mut self, net: &mut Net) {
        self.apply_all_outputs(net);
        let refused = std::mem::take(&mut self.transport.refused_sends);
        if !refused.is_empty() {
            for to in refused {
                let event = LinkEvent::SendFailed {
                    to,
                    reason: "no route to host",
                };
                self.call(net, |endpoint, now| endpoint.handle_link(now, event));
            }
            self.apply_all_outputs(net);
        }

        #[cfg(feature = "campaign")]
        self.note_sent(net);
        self.trace_thresholds(net);

        let deadline = self.endpoint.as_ref().and_then(Endpoint::next_deadline);
        if let Some(deadline) = deadline.map(|deadline| net.timer_expiry(deadline - self.clock_ahead))
            && self.wake_at.is_none_or(|wake_at| deadline < wake_at)
        {
            // If the deadline has passed already, the wake-up comes at once.
            let at = deadline.max(net.now);
            self.wake_at = Some(at);
            net.event_queue.set(at, QueuedEvent::Wake(self.id));
        }
    }

    /// Traces the Lamport times below which an event counts as missed or fetched. They affect handlers, but appear in
    /// no message or record.
    fn trace_thresholds(&self, net: &mut Net) {
        if cfg!(feature = "campaign")
            && let Some(node) = self.node()
        {
            let thresholds = [node.missed_before(), node.fetched_before()].map(u64::to_be_bytes);
            net.trace
                .note(net.now, "thresholds", self.id.0, thresholds.as_flattened());
        }
    }

    /// Gives the node an input. The caller must carry out the outputs afterwards.
    pub(super) fn handle_input(&mut self, net: &Net, input: Input) {
        self.call(net, |endpoint, now| endpoint.handle_input(now, input));
    }

    pub(super) fn apply_effect(&mut self, net: &mut Net, effect: Effect) {
        match effect {
            Effect::Event(event) => {
                net.trace
                    .note(net.now, "event", self.id.0, format!("{event:?}").as_bytes());
                self.trace_thresholds(net);
                self.has_handled_event |= self.handles.is_some_and(|handles| handles(&event));
                #[cfg(feature = "campaign")]
                self.log_delivery(net, &event);
                #[cfg(feature = "campaign")]
                if self.note_unstamped_delivery(net, &event) {
                    return;
                }
                self.events.push((net.now, Arc::clone(&event)));
                if let (Event::Query { ltime, id, .. }, Some(payload)) = (&*event, self.responder.clone()) {
                    let ltime = *ltime;
                    let id = *id;
                    self.command(net, Command::Respond { ltime, id, payload });
                }
            }
            Effect::QueryUpdate(update) => self.updates.push((net.now, update)),
            Effect::Answer { id, answer } => {
                #[cfg(feature = "campaign")]
                self.note_answer(self.clock(net), id, &answer);
                let earlier = self.answers.insert(id, (net.now, answer));
                assert!(earlier.is_none(), "{id:?} was answered twice");
            }
            Effect::Keyring { id, op, key } => {
                let result = self.change_keyring(|ring| keyring::apply(ring.as_mut(), op, &key));
                self.handle_input(net, Input::Keyring { id, result });
            }
            Effect::LookUp(names) => {
                let looked_up = names.into_iter().map(|name| net.look_up(name)).collect();
                self.handle_input(net, Input::LookedUp(looked_up));
            }
            Effect::JoinFailed { again, .. } => self.failed_joins.push((net.now, again)),
            Effect::Record(mut record) => {
                if let Record::Install(install) = &mut record {
                    install.recorded_at = self.to_wall_clock(install.recorded_at);
                }
                trace_record(net, self.id, &record);
                self.store.note(record);
            }
            Effect::Commit(mut commit) => {
                let has_handled_event = std::mem::take(&mut self.has_handled_event);
                commit.is_optional &= self.handles.is_some() && !has_handled_event;
                // This can add to the events that the commit covers.
                #[cfg(feature = "campaign")]
                self.note_sent(net);
                if self.store.take(net, self.id, commit, self.events.len()) {
                    // The caller carries out the effects.
                    self.pass_store_notifications(net);
                }
            }
            Effect::LostName => {
                self.lost_name.get_or_insert(net.now);
            }
        }
    }

    /// Encrypts a datagram as the host's endpoint would.
    pub(super) fn encrypt_datagram(&self, net: &mut Net, plain: &[u8]) -> Vec<u8> {
        let mut envelope = self.envelope(net);
        let closed = envelope.close_datagram(|| Ok(net.rng.random()), plain, false);
        closed.expect("a simulator has nonces").to_vec()
    }

    /// Encrypts the first message of a stream as the host's endpoint would.
    pub(super) fn encrypt_request(&self, net: &mut Net, plain: Vec<u8>) -> Vec<u8> {
        let closed = self.envelope(net).close_request(|| Ok(net.rng.random()), plain);
        closed.expect("the message fits a stream")
    }

    /// Changes the behaviour of the host's disk. Its content stays.
    pub(super) fn set_disk(&mut self, net: &mut Net, disk: Disk) {
        if self.store.disk() != disk {
            self.store.set_disk(net, self.id, disk);
            self.retry_saving(net);
            self.notify_of_store(net);
        }
    }

    /// Begins and ends the disk's flushes that are due.
    pub(super) fn advance_disk(&mut self, net: &mut Net) {
        if self.power == Power::Up && self.store.advance_flush(net, self.id) {
            self.notify_of_store(net);
        }
    }

    /// Passes the store's notifications to the node, if it is running.
    pub(super) fn notify_of_store(&mut self, net: &mut Net) {
        if self.power == Power::Up {
            self.pass_store_notifications(net);
            self.drain_outputs(net);
        }
    }

    fn pass_store_notifications(&mut self, net: &Net) {
        for status in self.store.take_notifications() {
            self.handle_input(net, Input::Store(status));
        }
    }

    /// Unblocks the host's I/O. Queued output is sent and waiting streams are read at once.
    pub(super) fn unblock(&mut self, net: &mut Net) {
        if self.is_blocked() {
            for stream in self.transport.unblock(net) {
                match self.power {
                    Power::Up => self.receive(net, Link::Gossip, stream),
                    Power::Frozen | Power::Down => self.arrive(net, stream),
                }
            }
            self.read(net);
        }
    }

    /// Ends the processing of one datagram, and reads the next waiting packets.
    pub(super) fn finish_reading(&mut self, net: &mut Net) {
        self.transport.sockets.finish();
        self.read(net);
    }

    /// Reads waiting packets until there are none, or until one of them keeps the host busy.
    pub(super) fn read(&mut self, net: &mut Net) {
        while self.power == Power::Up
            && let Some(arrival) = self.transport.sockets.next(net, self.id)
        {
            self.receive(net, Link::Gossip, arrival);
        }
    }

    pub(super) fn arrive(&mut self, net: &mut Net, arrival: Arrival) {
        match (self.power, arrival) {
            (Power::Up, arrival) => {
                if let Some(arrival) = self.transport.sockets.receive_or_queue(net, self.id, arrival) {
                    self.receive(net, Link::Gossip, arrival);
                }
            }
            (Power::Frozen, arrival) => {
                if self.inbox.len() < INBOX_MAX {
                    self.inbox.push_back(arrival);
                }
            }
            (
                Power::Down,
                Arrival::Dial {
                    from, life, exchange, ..
                },
            ) => {
                if !self.is_silent {
                    let path = ReplyPath {
                        host: self.id,
                        dialler: from,
                        life,
                        exchange,
                    };
                    net.send_reply(path, Err(refused(self.addr())));
                }
            }
            (Power::Down, Arrival::AtGuestPort(_, arrival)) => self.arrive(net, *arrival),
            (Power::Down, Arrival::Tunnel(connection, _)) if !self.is_silent => {
                net.send_segment(self.id, connection, Segment::Close);
            }
            (Power::Down, _) => {}
        }
    }
}

/// Adds a record of the snapshot to the trace. Only the campaign compares traces, and formatting would slow down
/// `fyrd simulate`.
fn trace_record(net: &mut Net, id: HostId, record: &Record) {
    if cfg!(feature = "campaign") {
        let text = format!("{record:?}");
        net.trace.note(net.now, "record", id.0, text.as_bytes());
    }
}
