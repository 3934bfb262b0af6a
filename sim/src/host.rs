//! One simulated machine: a node, the events that it has reported, and its waiting packets.

#[cfg(feature = "campaign")]
pub mod fault;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::disk::Store;
use super::happening::{Arrival, Happening, Power};
use super::net::{Net, ReplyPath, closed, refused};
use super::sockets::INBOX_MAX;
use super::transport::{Counters, Transport, open_stream};
use super::{Disk, HostId};
use fyrd_core::envelope::Envelope;
use fyrd_core::node::memory::Marks;
use fyrd_core::node::{
    Cause, CommandId, Effect, ExchangeId, Failure, GatewayLimits, Input, Node, NodeConfig, SiteSettings,
};
use fyrd_core::serf::{
    Answer, Command, Event, MemberEventKind, MemberStatus, QueryUpdate, QueryUpdateKind, keyring,
};
use fyrd_core::time::Time;
use fyrd_core::wire::guest::{put_source, split_source};
use fyrd_core::wire::{Scratch, decode_news};

/// A simulated machine. Tests can read its lists. They grow until the world ends, or until
/// [`World::take_events`](super::World::take_events) empties the list of events.
#[derive(Debug)]
pub struct Host {
    /// The configuration of the host's node. Each start gets another seed.
    pub config: NodeConfig,
    /// All events that the node has reported, in order.
    pub events: Vec<(Time, Arc<Event>)>,
    /// The answers to commands, each with its time.
    pub answers: BTreeMap<CommandId, (Time, Answer)>,
    /// The answers to the node's own queries, each with its time.
    pub updates: Vec<(Time, QueryUpdate)>,
    /// The time at which the node lost its name to another node, if it did.
    pub lost_name: Option<Time>,
    /// The failed tries of `-retry-join`. Each has its time, and the time until the next try, if there is
    /// one.
    pub failed_joins: Vec<(Time, Option<Duration>)>,
    /// If this is set, the host answers every query at once with these bytes.
    pub responder: Option<Vec<u8>>,
    /// The address of the host's gateway, if no other host reaches the host. A change counts from the next
    /// start.
    pub via: Option<SocketAddr>,
    /// True if the host's node finds out by itself if it needs a gateway. A change counts from the next start.
    pub may_need_gateway: bool,
    /// The ports that the host keeps for guests. A change counts from the next start.
    pub gateway: Option<GatewayLimits>,
    /// The [`Node::guest_ports_version`] that the network knows.
    ports_version: u64,
    /// The site of the host. A change counts from the next start.
    pub site: Option<SiteSettings>,
    id: HostId,
    #[cfg(feature = "campaign")]
    faults: fault::Faults,
    pub(super) node: Option<Node>,
    pub(super) transport: Transport,
    pub(super) power: Power,
    /// True if the machine has vanished together with its process. Then it does not even refuse connections.
    pub(super) is_silent: bool,
    pub(super) inbox: VecDeque<Arrival>,
    pub(super) wake_at: Option<Time>,
    /// The time by which the host's clock is ahead of the world's.
    pub(super) clock_ahead: Duration,
    /// The state that outlasts the node, if the configuration asks for records.
    pub(super) store: Store,
    /// The places of events that were announced, but not stored when the node ended. These events may come
    /// again.
    pub(super) forgotten: Vec<Range<usize>>,
    /// The clocks with which the present life of the node began.
    pub(super) born: Marks,
    /// True if the store had the whole state that the node sent in its last life.
    pub(super) vouched: bool,
}

impl Host {
    pub(super) fn new(id: HostId, config: NodeConfig, envelope: Envelope) -> Self {
        Host {
            config,
            events: Vec::new(),
            answers: BTreeMap::new(),
            updates: Vec::new(),
            lost_name: None,
            failed_joins: Vec::new(),
            responder: None,
            via: None,
            may_need_gateway: false,
            gateway: None,
            ports_version: 0,
            site: None,
            id,
            #[cfg(feature = "campaign")]
            faults: fault::Faults::default(),
            node: None,
            transport: Transport::new(id, envelope),
            power: Power::Down,
            is_silent: false,
            inbox: VecDeque::new(),
            wake_at: None,
            clock_ahead: Duration::ZERO,
            store: Store::default(),
            forgotten: Vec::new(),
            born: Marks::default(),
            vouched: true,
        }
    }

    /// Returns true if the event at this place was announced, but not stored when the node ended.
    pub fn has_forgotten(&self, place: usize) -> bool {
        self.forgotten.iter().any(|range| range.contains(&place))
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
        self.node.as_ref()
    }

    /// The status of a member as the host's node sees it. `None` if the node does not know the member, or if
    /// the host is down.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.node.as_ref()?.status_of(name)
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
        let node = self.node.as_mut();
        node.map_or(0, |node| node.take_measures().0.suspect)
    }

    /// The time on the host's clock.
    pub(super) fn clock(&self, net: &Net) -> Time {
        net.now + self.clock_ahead
    }

    /// Starts the host's node. `change` adapts the configuration for this start only.
    pub(super) fn start(&mut self, net: &mut Net, change: impl FnOnce(&mut NodeConfig)) {
        self.config.seed = net.rng.random();
        self.config.memory = self.store.memory();
        self.config.left = self.store.take_leave();
        let mut config = self.config.clone();
        change(&mut config);
        self.transport.life += 1;
        self.power = Power::Up;
        self.is_silent = false;
        let node =
            Node::sharing(config, self.clock(net), net.pool.clone()).expect("the configuration is right");
        self.born = node.marks();
        self.node = Some(node);
        net.trace
            .note(net.now, "start", self.id.0, self.config.name.as_bytes());
        self.ports_version = 0;
        net.keep_ports(self.id, &[]);
        if let (Some(addr), Some(site)) = (net.links.inside(self.id), &self.site) {
            let tag = site.tag().to_owned();
            self.tell(self.clock(net), Input::Inside { addr, tag });
        }
        if let Some(limits) = self.gateway.clone() {
            self.tell(self.clock(net), Input::Gateway(limits));
        }
        if let Some(gateway) = self.via {
            self.tell(self.clock(net), Input::Via(Some(gateway)));
        }
        if self.may_need_gateway {
            self.tell(self.clock(net), Input::MayNeedGateway);
        }
        self.settle(net);
        self.tell_news(net);
        if let Some(site) = self.site.clone() {
            self.input(net, Input::Site(site));
        }
    }

    /// Ends the host's node without a leave.
    pub(super) fn crash(&mut self, net: &mut Net) {
        self.store.crash(net);
        if self.config.records {
            self.forgotten.push(self.store.told()..self.events.len());
        }
        self.vouched = self.node.as_ref().is_none_or(Node::vouches);
        self.node = None;
        self.power = Power::Down;
        self.inbox.clear();
        self.transport.clear();
        self.wake_at = None;
        net.end_replies(self.id, self.is_silent);
        net.trace.note(net.now, "crash", self.id.0, &[]);
    }

    /// Wakes the node if its deadline has passed. Other wake-ups are outdated and do nothing.
    pub(super) fn wake(&mut self, net: &mut Net) {
        if self.wake_at == Some(net.now) {
            self.wake_at = None;
            if self.power == Power::Up {
                self.input(net, Input::Tick);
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
        self.input(net, Input::Command { id, command });
        id
    }

    pub(super) fn input(&mut self, net: &mut Net, input: Input<'_>) {
        let now = self.clock(net);
        if let Some(node) = self.node.as_mut() {
            node.handle(now, input);
            self.settle(net);
        }
    }

    /// Carries out the effects of the node, and sets its next wake-up.
    ///
    /// The node learns of refused sends once, as from the driver. If the packets that it then sends are
    /// refused as well, it learns of that at its next input.
    pub(super) fn settle(&mut self, net: &mut Net) {
        self.carry_out_all(net);
        let refused = std::mem::take(&mut self.transport.refused_sends);
        if !refused.is_empty() {
            let now = self.clock(net);
            for to in refused {
                let reason = "no route to host";
                self.tell(now, Input::SendFailed { to, reason });
            }
            self.carry_out_all(net);
        }
        self.open_ports(net);
        let deadline = self.node.as_ref().and_then(Node::next_deadline);
        if let Some(deadline) = deadline.map(|deadline| deadline - self.clock_ahead)
            && self.wake_at.is_none_or(|wake_at| deadline < wake_at)
        {
            // If the deadline has passed already, the wake-up comes at once.
            let at = deadline.max(net.now);
            self.wake_at = Some(at);
            net.agenda.set(at, Happening::Wake(self.id));
        }
    }

    /// Listens at the ports that the node keeps for guests.
    fn open_ports(&mut self, net: &mut Net) {
        let Some(node) = &mut self.node else { return };
        let version = node.guest_ports_version();
        if std::mem::replace(&mut self.ports_version, version) != version {
            let ports: Vec<u16> = node.guest_ports().collect();
            let now = net.now + self.clock_ahead;
            for port in net.keep_ports(self.id, &ports) {
                let result = Ok(());
                node.handle(now, Input::Opened { port, result });
            }
        }
    }

    /// Gives the node an input. The caller must carry out the effects afterwards.
    pub(super) fn tell(&mut self, now: Time, input: Input<'_>) {
        if let Some(node) = self.node.as_mut() {
            node.handle(now, input);
        }
    }

    fn carry_out_all(&mut self, net: &mut Net) {
        while let Some(effect) = self.node.as_mut().and_then(Node::poll_effect) {
            #[cfg(feature = "campaign")]
            let Some(effect) = fault::bend_effect(self, net, effect) else {
                continue;
            };
            self.carry_out(net, effect);
        }
    }

    pub(super) fn carry_out(&mut self, net: &mut Net, effect: Effect) {
        self.transport.envelope.set_time(self.clock(net));
        match effect {
            Effect::Send { to, plain, crc } => self.transport.send(net, to, plain, crc),
            Effect::Exchange {
                id,
                to,
                plain,
                expect_reply,
                timeout,
            } => self.transport.dial(net, id, to, plain, expect_reply, timeout),
            Effect::Reply { id, plain } => self.transport.reply(net, id, plain),
            Effect::Event(event) => {
                net.trace
                    .note(net.now, "event", self.id.0, format!("{event:?}").as_bytes());
                self.events.push((net.now, Arc::clone(&event)));
                if let (Event::Query { ltime, id, .. }, Some(payload)) = (&*event, self.responder.clone()) {
                    let (ltime, id) = (*ltime, *id);
                    self.command(net, Command::Respond { ltime, id, payload });
                }
            }
            Effect::QueryUpdate(update) => self.updates.push((net.now, update)),
            Effect::Answer { id, answer } => {
                let earlier = self.answers.insert(id, (net.now, answer));
                assert!(earlier.is_none(), "{id:?} was answered twice");
            }
            Effect::Keyring { id, op, key } => {
                let result = keyring::apply(self.transport.envelope.keyring_mut().as_mut(), op, &key);
                self.tell(self.clock(net), Input::Keyring { id, result });
            }
            Effect::LookUp(names) => {
                let looked_up = names.into_iter().map(|name| net.look_up(name)).collect();
                self.tell(self.clock(net), Input::LookedUp(looked_up));
            }
            Effect::JoinFailed { again, .. } => self.failed_joins.push((net.now, again)),
            Effect::Record(record) => self.store.note(record),
            Effect::Commit(commit) => {
                if self.store.take(net, self.id, commit, self.events.len()) {
                    // The caller carries out the effects.
                    self.hand_news(net);
                }
            }
            Effect::LostName => {
                self.lost_name.get_or_insert(net.now);
            }
        }
    }

    /// Encrypts a datagram as the host's node would.
    pub(super) fn seal_datagram(&mut self, net: &mut Net, plain: &[u8]) -> Vec<u8> {
        self.transport.envelope.set_time(self.clock(net));
        self.transport.seal_datagram(net, plain, false)
    }

    /// Encrypts the first message of a stream as the host's node would.
    pub(super) fn seal_request(&mut self, net: &mut Net, plain: Vec<u8>) -> Vec<u8> {
        self.transport.envelope.set_time(self.clock(net));
        self.transport.seal_request(net, plain)
    }

    /// Changes the behaviour of the host's disk. Its content stays.
    pub(super) fn set_disk(&mut self, net: &mut Net, disk: Disk) {
        if self.store.disk() != disk {
            self.store.set_disk(net, self.id, disk);
            self.tell_news(net);
        }
    }

    /// Begins and ends the disk's flushes that are due.
    pub(super) fn work_disk(&mut self, net: &mut Net) {
        if self.power == Power::Up && self.store.work(net, self.id) {
            self.tell_news(net);
        }
    }

    /// Gives the node the news from its store, if the node runs.
    pub(super) fn tell_news(&mut self, net: &mut Net) {
        if self.power == Power::Up {
            self.hand_news(net);
            self.settle(net);
        }
    }

    fn hand_news(&mut self, net: &Net) {
        let now = self.clock(net);
        for news in self.store.take_news() {
            self.tell(now, Input::Store(news));
        }
    }

    /// Ends the hold on the host's packets. Waiting output leaves at once, and waiting streams are read at
    /// once.
    pub(super) fn unblock(&mut self, net: &mut Net) {
        if self.is_blocked() {
            for stream in self.transport.unblock(net) {
                self.receive(net, stream);
            }
            self.read(net);
        }
    }

    /// Call this when the host has finished the work for one datagram.
    pub(super) fn finish_reading(&mut self, net: &mut Net) {
        self.transport.sockets.finish();
        self.read(net);
    }

    /// Reads waiting packets until there are none, or until one of them keeps the host busy.
    pub(super) fn read(&mut self, net: &mut Net) {
        while self.power == Power::Up
            && let Some(arrival) = self.transport.sockets.next(net, self.id)
        {
            self.receive(net, arrival);
        }
    }

    pub(super) fn arrive(&mut self, net: &mut Net, arrival: Arrival) {
        match (self.power, arrival) {
            (Power::Up, arrival) => {
                if let Some(arrival) = self.transport.sockets.take_in(net, self.id, arrival) {
                    self.receive(net, arrival);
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
            (Power::Down, _) => {}
        }
    }

    /// Gives the node an arrival.
    fn receive(&mut self, net: &mut Net, arrival: Arrival) {
        self.transport.envelope.set_time(self.clock(net));
        match arrival {
            Arrival::Datagram { from, bytes } => self.receive_datagram(net, from, bytes),
            Arrival::Dial {
                from,
                life,
                exchange,
                bytes,
            } => {
                let path = ReplyPath {
                    host: self.id,
                    dialler: from,
                    life,
                    exchange,
                };
                self.receive_dial(net, path, None, bytes);
            }
            Arrival::AtGuestPort(port, arrival) => match *arrival {
                Arrival::Datagram { from, bytes } => self.pass_on(net, port, from, &bytes),
                Arrival::Dial {
                    from,
                    life,
                    exchange,
                    bytes,
                } => {
                    let path = ReplyPath {
                        host: self.id,
                        dialler: from,
                        life,
                        exchange,
                    };
                    self.receive_dial(net, path, Some(port), bytes);
                }
                other => self.receive(net, other),
            },
            Arrival::Replied {
                life,
                exchange,
                result,
            } => self.receive_reply(net, life, exchange, result),
            Arrival::TimedOut { life, exchange, to } => {
                let exchanged = self.transport.exchanges.get(&exchange);
                let (cause, what) = match exchanged.is_some_and(|exchange| exchange.is_connected) {
                    true => (Cause::Stalled, "read"),
                    false => (Cause::Unanswered, "dial"),
                };
                let failure = Failure::new(cause, format!("{what} tcp {to}: i/o timeout"));
                self.receive_reply(net, life, exchange, Err(failure));
            }
        }
    }

    /// Passes on a datagram to the guest that has this port.
    fn pass_on(&mut self, net: &mut Net, port: u16, from: SocketAddr, bytes: &[u8]) {
        let is_ours = self
            .transport
            .envelope
            .open_datagram(from, &mut bytes.to_vec())
            .is_ok();
        let now = self.clock(net);
        let node = self.node.as_mut().filter(|_| is_ours);
        if let Some(to) = node.and_then(|node| node.pass(now, port, bytes.len())) {
            let mut passed = Vec::new();
            put_source(from, &mut passed);
            passed.extend_from_slice(bytes);
            self.transport.pass_on(net, to, passed);
        }
    }

    fn receive_datagram(&mut self, net: &mut Net, mut from: SocketAddr, mut bytes: Vec<u8>) {
        net.trace.note(net.now, "datagram", self.id.0, &bytes);
        self.transport.counters.bytes_received += bytes.len() as u64;
        let now = self.clock(net);
        if let Some((source, head)) = split_source(&bytes) {
            let node = self.node.as_mut();
            if !node.is_some_and(|node| node.note_passed(now, from, source)) {
                self.transport.counters.unreadable += 1;
                return;
            }
            bytes.drain(..head);
            from = source;
        }
        let mut scratch = Scratch::default();
        let len = bytes.len();
        let plain = self.transport.envelope.open_datagram(from, &mut bytes).ok();
        let read = plain.zip(self.node.as_mut()).and_then(|(plain, node)| {
            let datagram = decode_news(plain, &mut scratch, |message| node.recognise(now, message));
            Some((datagram.ok()?, node))
        });
        let Some((datagram, node)) = read else {
            self.transport.counters.unreadable += 1;
            return;
        };
        self.transport.counters.datagrams_received += 1;
        let messages = &datagram.messages;
        node.handle(now, Input::Datagram { from, len, messages });
        self.settle(net);
    }

    fn receive_dial(&mut self, net: &mut Net, path: ReplyPath, guest_port: Option<u16>, bytes: Vec<u8>) {
        net.trace.note(net.now, "dial", self.id.0, &bytes);
        let stream = net.next_stream();
        let source = net.source(path.dialler);
        let now = self.clock(net);
        let opened = open_stream(
            &self.transport.envelope,
            source,
            Some(self.transport.envelope.label()),
            bytes,
        );
        if let Err(Failure {
            cause: Cause::Encryption(_),
            text,
        }) = &opened
        {
            self.transport.counters.unreadable += 1;
            return self.transport.refuse(net, path, text);
        }
        let mut opened = opened.ok();
        let message = opened.as_mut().and_then(|opened| opened.message().ok());
        let (Some(message), Some(node)) = (message, self.node.as_mut()) else {
            self.transport.counters.unreadable += 1;
            return net.send_reply(path, Err(closed()));
        };
        let (from, id, message) = (source, stream, &message);
        let input = match guest_port {
            Some(port) => Input::StreamToGuest {
                port,
                from,
                id,
                message,
            },
            None => Input::Stream { from, id, message },
        };
        node.handle(now, input);
        net.hold_reply(stream, path);
        self.settle(net);
        // If the node neither replies at once nor holds back a reply, it never replies. Then the driver
        // closes the stream.
        let is_held = self.node.as_ref().is_some_and(|node| node.holds_reply(stream));
        if !is_held && net.take_reply(stream).is_some() {
            net.send_reply(path, Err(closed()));
        }
    }

    fn receive_reply(
        &mut self,
        net: &mut Net,
        life: u32,
        exchange: ExchangeId,
        result: Result<Vec<u8>, Failure>,
    ) {
        // The answer comes after the deadline of the exchange, or belongs to an earlier life of the host.
        if self.transport.life != life || self.transport.exchanges.remove(&exchange).is_none() {
            return;
        }
        let noted: &[u8] = result
            .as_ref()
            .map_or_else(|failure| failure.text.as_bytes(), Vec::as_slice);
        net.trace.note(net.now, "reply", self.id.0, noted);
        if result.as_ref().is_ok_and(Vec::is_empty) {
            let result = Ok(None);
            return self.input(net, Input::Exchange { id: exchange, result });
        }
        let from = self.addr();
        let mut opened = result.and_then(|reply| open_stream(&self.transport.envelope, from, None, reply));
        let result = match &mut opened {
            Ok(opened) => opened
                .message()
                .map_err(|error| Failure::protocol(error.to_string())),
            Err(reason) => Err(reason.clone()),
        };
        let result = result.as_ref().map(Some).map_err(Clone::clone);
        self.input(net, Input::Exchange { id: exchange, result });
    }
}
