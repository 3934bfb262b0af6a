//! The state machine of one member: [`Input`] in, [`Effect`] out. It connects the SWIM layer and the Serf
//! layer.
//!
//! A node performs no I/O, reads no clock, and draws all random numbers from its seed. Its driver (the tokio
//! driver or the simulator) calls [`Node::handle`], then [`Node::poll_effect`] until that returns `None`. At
//! [`Node::next_deadline`] the driver calls [`Node::handle`] with [`Input::Tick`].

mod detours;
mod hold;
mod input;
mod leave;
mod preformed;
mod sites;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tracing::warn;

use crate::addr::RawAddr;
use crate::node::detours::Detours;
use crate::node::hold::Hold;
use crate::node::leave::{Broadcast, Leave, Step};
use crate::serf::coordinate::distance;
use crate::serf::measures::SerfMeasures;
use crate::serf::memory::{Marks, MemberRecord, Record};
use crate::serf::{Answer, Ask, Command, Member, MemberStatus, Refusal, Serf, Stats, Tags, tags};
use crate::swim::gateway::via::Via;
use crate::swim::measures::SwimMeasures;
use crate::swim::members::pool::FactsPool;
use crate::swim::members::{Facts, State};
use crate::swim::packet::PacketBuilder;
use crate::swim::queue::Token;
use crate::swim::{self, Shared, Swim, SwimConfig};
use crate::time::Time;
use crate::wire::WireCoordinate;
use crate::wire::message::Message;

pub use crate::envelope::Mismatch;
pub use crate::serf::memory;
pub use crate::serf::{CommandId, Effect, KeyringId};
pub use crate::serf::{NodeConfig, limits};
pub use crate::swim::delegate::{ExchangeId, StreamId};
pub use crate::swim::failure::{Cause, Failure};
pub use crate::swim::gateway::GatewayLimits;
pub use crate::swim::sites::SiteSettings;
pub use hold::HELD_OUTPUT;
pub use input::{Input, StoreNews};
pub use preformed::Company;
pub use sites::Site;

/// The memberlist versions that this node speaks: minimum, maximum, current.
const PROTOCOL: [u8; 3] = [1, 5, 2];

/// The first version of the Serf protocol that has queries.
const QUERY_PROTOCOL: u8 = 4;

/// The messages of a datagram without repeated pings. One ack answers all pings with the same number.
fn without_repeated_pings<'m, 'b>(messages: &'m [Message<'b>]) -> impl Iterator<Item = &'m Message<'b>> {
    let ping = |message: &'m Message<'b>| match message {
        Message::Ping(ping) => Some((ping.seq_no, ping.source_addr, ping.source_port)),
        _ => None,
    };
    messages.iter().enumerate().filter_map(move |(index, message)| {
        // This search is cheap: a datagram has 255 messages at most, and very rarely two pings.
        let before = || messages[..index].iter().filter_map(ping);
        let repeats = ping(message).is_some_and(|ping| before().any(|earlier| earlier == ping));
        (!repeats).then_some(message)
    })
}

/// A command that waits for a broadcast. The command is answered when the broadcast has been sent, or at the
/// deadline.
#[derive(Debug)]
struct Wait {
    token: Token,
    deadline: Time,
    command: CommandId,
    timed_out: &'static str,
}

/// One member of a cluster, without I/O. The description of the module shows how to use it.
#[derive(Debug)]
pub struct Node {
    /// The tags that the user has set.
    tags: Tags,
    /// The tags that the node itself sets: [`tags::GUEST`], [`tags::GATEWAY`] and [`tags::INSIDE`].
    own_tags: BTreeMap<&'static str, String>,
    shared: Shared,
    swim: Swim,
    serf: Serf,
    hold: Hold,
    detours: Detours,
    /// The time of the last input.
    now: Time,
    waits: Vec<Wait>,
    tokens: u64,
    leave: Option<Leave>,
}

impl Node {
    /// Makes a node that is alive and alone. If the configuration has a memory, the node remembers the
    /// members of its last run.
    ///
    /// # Errors Returns an error if the configuration cannot work. If Serf has the same error, the text is
    /// Serf's.
    pub fn new(config: NodeConfig, now: Time) -> Result<Node, String> {
        Node::sharing(config, now, FactsPool::default())
    }

    /// Like [`Node::new`], for one of many nodes in a process. All nodes with the same pool share one copy of
    /// the facts that members announce.
    ///
    /// # Errors
    /// The same as those of [`Node::new`].
    pub fn sharing(mut config: NodeConfig, now: Time, pool: FactsPool) -> Result<Node, String> {
        let facts = check(&config)?;
        let memory = std::mem::take(&mut config.memory);
        let overhead = config.seal_overhead + config.label_overhead;
        // A longer query would fit into no packet. The type byte does not count.
        let longest_query = PacketBuilder::new(config.profile.udp_buffer_size, overhead)
            .whole()
            .saturating_sub(1);
        config.query_size_limit = config.query_size_limit.min(longest_query);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        config.seed = rng.random();
        let mut shared = Shared::new(SwimConfig {
            facts: facts.clone(),
            bind_port: config.bind_port,
            profile: config.profile.clone(),
            overhead,
            compress: config.compress,
            // Peers remember the incarnation from before the restart, and believe only a higher one.
            incarnation: memory.marks.incarnation.saturating_add(1),
            pool,
            seed: rng.random(),
        });
        let tags = std::mem::take(&mut config.tags);
        let hold = Hold::new(config.records, memory.marks, now);
        let mut serf = Serf::new(config, facts, &memory, now);
        let gone = memory.members.iter().filter_map(gone).collect();
        let swim = Swim::new(&mut shared.at(now, &mut serf), gone);
        let mut node = Node {
            tags,
            own_tags: BTreeMap::new(),
            shared,
            swim,
            serf,
            hold,
            detours: Detours::default(),
            now,
            waits: Vec::new(),
            tokens: 0,
            leave: None,
        };
        node.collect(now);
        Ok(node)
    }

    /// Tells a node that has just started which other nodes are in its cluster, without messages and without
    /// events. A node that does not belong to `company` stays unchanged.
    pub fn acquaint(&mut self, now: Time, company: &Company) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        if self.swim.acquaint(cx, &company.swim) {
            self.serf.acquaint(&company.serf);
            self.collect(now);
        }
    }

    /// Handles a message of a datagram without decoding it. This works if the message repeats known facts
    /// about a member, or changes only the incarnation to a higher one.
    ///
    /// Returns true if the message was handled. Pass this method to
    /// [`decode_news`](crate::wire::decode_news), which then leaves the message out. Call [`Node::handle`]
    /// with the other messages of the datagram, as an [`Input::Datagram`], right afterwards.
    pub fn recognise(&mut self, now: Time, message: &[u8]) -> bool {
        self.swim
            .recognise(&mut self.shared.at(now, &mut self.serf), message)
    }

    /// Handles an input. Call [`Node::poll_effect`] afterwards, until that returns `None`.
    pub fn handle(&mut self, now: Time, input: Input<'_>) {
        let (swim, serf) = (&mut self.swim, &mut self.serf);
        match input {
            Input::Tick => {
                swim.handle_tick(&mut self.shared.at(now, serf));
                serf.handle_tick(now);
                self.collect(now);
                // The Serf layer may have news. This second call sends the news at once, without another
                // wake-up.
                self.swim.handle_tick(&mut self.shared.at(now, &mut self.serf));
            }
            Input::Datagram { from, len, messages } => {
                let cx = &mut self.shared.at(now, serf);
                swim.note_arrival(cx, from, len);
                for message in without_repeated_pings(messages) {
                    swim.handle_message(cx, from, message);
                }
            }
            Input::Stream { from, id, message } => {
                swim.handle_stream(&mut self.shared.at(now, serf), from, id, message)
            }
            Input::Exchange { id, result } => {
                swim.handle_exchange(&mut self.shared.at(now, serf), id, result)
            }
            Input::SendFailed { to, reason } => {
                swim.handle_send_failed(&mut self.shared.at(now, serf), to, reason)
            }
            Input::Keyring { id, result } => serf.handle_keyring(id, &result),
            Input::Seeds(seeds) => serf.handle_seeds(now, seeds),
            Input::LookedUp(seeds) => serf.handle_looked_up(now, seeds),
            Input::Discovered(addrs) => serf.handle_discovered(now, &addrs),
            Input::Gateway(limits) => {
                swim.gateway_mut().open(limits);
                self.set_own_tag(now, tags::GATEWAY, "1".to_owned());
            }
            Input::Inside { addr, tag } => self.set_own_tag(now, tags::INSIDE, format!("{addr}/{tag}")),
            Input::GatewayEnds(is_ending) => {
                swim.send_guests_away(&mut self.shared.at(now, serf), is_ending);
            }
            Input::Opened { port, result } => {
                swim.gateway_mut().note_opened(port, result);
            }
            Input::StreamToGuest {
                port,
                from,
                id,
                message,
            } => {
                let cx = &mut self.shared.at(now, serf);
                swim.gateway_mut().hold_stream(cx, port, id, from, message);
            }
            Input::Via(gateway) => swim.visit(&mut self.shared.at(now, serf), gateway),
            Input::Carrier { gateway, is_open } => {
                swim.note_carrier(&mut self.shared.at(now, serf), gateway, is_open);
            }
            Input::MayNeedGateway => {
                swim.doubt_address(serf.remembers_gateway());
            }
            Input::Site(settings) => swim.settle(&mut self.shared.at(now, serf), settings),
            Input::Store(news) => {
                self.hold.hear(news);
                if news == StoreNews::WantsEverything {
                    serf.record_everything();
                }
            }
            Input::Command { id, command } => self.handle_command(now, id, command),
        }
        self.collect(now);
    }

    /// The next effect for the driver to carry out, or `None` when there is none.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.next_routed()?;
        if let Effect::Reply { id, plain } = &effect
            && let Some((id, to, plain)) = self.swim.send_back(&mut self.shared, *id, plain)
        {
            // The stream came over the gateway.
            return Some(Effect::Exchange {
                id,
                to,
                plain,
                expect_reply: false,
                timeout: self.serf.config().profile.tcp_timeout,
            });
        }
        Some(effect)
    }

    /// The next effect. A message has the address at which its member answers.
    fn next_routed(&mut self) -> Option<Effect> {
        loop {
            if let Some((to, plain)) = self.swim.nearby_mut().take_ping() {
                let crc = false;
                return Some(Effect::Send { to, plain, crc });
            }
            let due = self.detours.poll_due(&mut self.swim);
            let effect = due.or_else(|| self.next_stored())?;
            let cx = &mut self.shared.at(self.now, &mut self.serf);
            if let Some(effect) = self.detours.pass(cx, &mut self.swim, effect) {
                return Some(effect);
            }
        }
    }

    /// The next effect that does not wait for the disk.
    fn next_stored(&mut self) -> Option<Effect> {
        loop {
            if let Some(effect) = self.hold.poll_free() {
                return Some(effect);
            }
            let Some(effect) = self.serf.poll_effect() else {
                return self.hold.poll_commit();
            };
            if let Some(effect) = self.hold.pass(effect) {
                return Some(effect);
            }
        }
    }

    /// Returns true if everything that this node has sent is in the store, and so holds after a restart, too.
    /// Returns false without a store. Also returns false after the store has failed or was too slow, until it
    /// has caught up.
    pub fn vouches(&self) -> bool {
        self.hold.vouches()
    }

    /// Returns true while the reply on this stream is held back. It waits until the store has the clocks that
    /// the reply shows, or until a guest of this gateway sends it.
    pub fn holds_reply(&self, stream: StreamId) -> bool {
        self.hold.holds_reply(stream) || self.swim.gateway().holds(stream)
    }

    /// The ports at which the driver has to listen for guests of this gateway. The results come back as
    /// [`Input::Opened`].
    pub fn guest_ports(&self) -> impl Iterator<Item = u16> {
        self.swim.gateway().ports()
    }

    /// A counter that grows when [`Node::guest_ports`] changes.
    pub fn guest_ports_version(&self) -> u64 {
        self.swim.gateway().changes()
    }

    /// The present guests of this gateway, and their ports.
    pub fn guests(&self, now: Time) -> impl Iterator<Item = (&Arc<str>, u16)> {
        self.swim.gateway().guests(now)
    }

    /// Returns the address to which the driver must pass on a datagram of `len` bytes that has arrived at a
    /// guest's port. The driver writes the address of the sender in front of the datagram
    /// ([`put_source`](crate::wire::guest::put_source)). `None` means that the driver must drop the datagram.
    pub fn pass(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        self.swim.gateway_mut().pass(now, port, len)
    }

    /// The port from which the driver sends a datagram of this length that the guest at `from` has sent to `to` over a
    /// connection. `None` if it is dropped: guests reach only members, and their own port.
    pub fn pass_from_guest(
        &mut self,
        now: Time,
        from: SocketAddr,
        to: SocketAddr,
        len: usize,
    ) -> Option<u16> {
        let port = self.swim.gateway_mut().pass_from(now, from, len)?;
        let own = SocketAddr::new(self.serf.config().socket().ip(), port);
        let mut members = self.swim.members().iter();
        (to == own || members.any(|record| record.facts.socket() == to)).then_some(port)
    }

    /// Returns true if a guest of this gateway speaks from this address.
    pub fn is_guest(&self, from: SocketAddr) -> bool {
        self.swim.gateway().is_guest(from)
    }

    /// The connection from this address has ended, which has carried the datagrams of a guest.
    pub fn note_guest_gone(&mut self, from: SocketAddr) {
        self.swim.gateway_mut().note_ended(from);
    }

    /// The gateways of this node. The first one is in use. If there is a number, the driver has to keep a TCP connection
    /// that carries all datagrams between the two. Another number asks for a new connection. The driver reports by
    /// [`Input::Carrier`].
    pub fn gateways(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        self.swim.via().into_iter().flat_map(Via::carriers)
    }

    /// Takes a datagram for a gateway that has to go by UDP although a connection is open. It shows whether UDP works
    /// again.
    pub fn take_udp_visit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.swim.via_mut()?.take_udp_visit()
    }

    /// Notes that the host at the address `by` has passed on a datagram of `source` to this node. Returns true if
    /// that host is this node's gateway. Otherwise the driver must drop the datagram.
    pub fn note_passed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        let via = self.swim.via_mut();
        via.is_some_and(|via| via.note_passed(now, by, source))
    }

    /// The gateway that this node uses, and whether this node still waits for a port there. `None` if this
    /// node needs no gateway.
    pub fn via(&self) -> Option<(Option<SocketAddr>, bool)> {
        let via = self.swim.via()?;
        Some((via.gateway(), via.is_waiting()))
    }

    /// The time at which the driver must call [`Node::handle`] with [`Input::Tick`].
    pub fn next_deadline(&self) -> Option<Time> {
        let waits = self.waits.iter().map(|wait| wait.deadline).min();
        let leave = self.leave.as_ref().and_then(Leave::deadline);
        let (swim, serf) = (self.shared.next_deadline(), self.serf.next_deadline());
        [swim, serf, waits, leave, self.hold.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns true if members would receive another user event of this node in time. While this is false,
    /// the driver lets the callers of [`Command::UserEvent`] wait, because a node that gets the command sends
    /// the event at once.
    pub fn takes_events(&self) -> bool {
        self.serf.has_room_for_event() || !self.swim.has_peers()
    }

    /// Tells the node whether the keyring has a key that no other member may learn. While `is_held` is true,
    /// the node passes on no messages about keys, and starts no change of the cluster's keys.
    pub fn hold_key_back(&mut self, is_held: bool) {
        self.serf.hold_key_back(is_held);
    }

    /// This node's name.
    pub fn local_name(&self) -> &str {
        &self.serf.config().name
    }

    /// This node's tags.
    pub fn tags(&self) -> &Tags {
        &self.tags
    }

    /// All members, sorted by name, with the status that listeners were told last. A failed member that is
    /// back but has not answered yet is listed as failed.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.serf.members()
    }

    /// A counter that grows with each change of [`Node::members`] and [`Node::nearby`], and sometimes without one.
    pub fn members_version(&self) -> u64 {
        self.serf.members_version() + self.swim.nearby().changes()
    }

    /// A counter that grows when a member changes without an event: it begins to leave, stays after all, or
    /// [`Node::nearby`] has another address for it.
    pub fn silent_changes(&self) -> u64 {
        self.serf.silent_changes() + self.swim.nearby().changes()
    }

    /// The current status of a member, even if listeners were not told yet; `None` if the member is not
    /// known.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.serf.status_of(name)
    }

    /// The time when a living member joined, to the second, or when a member that is gone failed or left.
    /// `None` if the member is not known.
    pub fn since(&self, name: &str) -> Option<Time> {
        self.serf.since(name)
    }

    /// The number of members that this node knows. It includes this node and members that are gone.
    pub fn known(&self) -> usize {
        self.serf.known()
    }

    /// The number of members that are alive, suspect, dead and left. The SWIM layer lists members that are
    /// gone only for a while.
    pub fn in_states(&self) -> [usize; 4] {
        self.swim.in_states()
    }

    /// Returns true if all other living members run Fyrd, as far as their acks show. After a start, this
    /// takes an ack of each member, or 64 acks in a larger cluster.
    pub fn is_among_fyrd(&self) -> bool {
        self.swim.is_among_fyrd()
    }

    /// Figures for operators.
    pub fn stats(&self) -> Stats {
        let stats = self.serf.stats();
        Stats {
            health_score: self.shared.health_score(),
            isolated: self.swim.is_isolated(),
            accused: self.swim.accused(),
            refused_messages: stats.refused_messages + self.shared.refused(),
            ..stats
        }
    }

    /// The node that refuses this node. There is a refusal only while this node is alone, and all nodes that
    /// it reaches refuse it.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.serf.refusal()
    }

    /// The last node that could not be joined because its encryption differs, if this node is alone. Unlike
    /// [`Node::refusal`], this includes joins by a user.
    pub fn mismatch(&self) -> Option<Refusal> {
        let (addr, mismatch) = self.swim.mismatch()?;
        let name = addr.to_string().into();
        Some(Refusal { name, mismatch })
    }

    /// Returns true if another node with this node's name has answered, and `None` while this node waits for
    /// an answer.
    pub fn has_rival(&self) -> Option<bool> {
        self.swim.has_rival()
    }

    /// The Lamport time of this node's last return after peers had taken it for gone. User events with an
    /// earlier time that still arrive were sent during its absence.
    pub fn missed_before(&self) -> u64 {
        self.serf.missed_before()
    }

    /// The number of user events of other members that did not arrive, and that no member sends any more. The
    /// real number may be higher.
    pub fn missed_events(&self) -> u64 {
        self.serf.missed_events()
    }

    /// Returns true if the last run had other members, and this run has met none of them.
    pub fn misses_all(&self) -> bool {
        self.serf.misses_all()
    }

    /// Returns true if this node is one of its own seeds, like the first node of a cluster.
    pub fn is_seed(&self) -> bool {
        self.serf.is_seed()
    }

    /// Counts and measurements since the last call, for telemetry.
    pub fn take_measures(&mut self) -> (SwimMeasures, SerfMeasures) {
        (self.shared.take_measures(), self.serf.take_measures())
    }

    /// The length of every table and queue by name. Tests use the lengths to prove that nothing grows without
    /// bound.
    pub fn lengths(&self) -> Vec<(&'static str, usize)> {
        let own = [
            ("effects held back", self.hold.waiting()),
            ("messages that wait for an address", self.detours.len()),
            ("waits for broadcasts", self.waits.len()),
        ];
        own.into_iter()
            .chain(self.shared.lengths())
            .chain(self.swim.lengths())
            .chain(self.serf.lengths())
            .collect()
    }

    /// The last known network coordinate of a member.
    pub fn coordinate(&self, name: &str) -> Option<WireCoordinate> {
        self.serf.coordinate(name)
    }

    /// The members by site, which is the value of their tag `tag`. Call this when an operator asks: it looks at
    /// all members.
    pub fn sites(&self, tag: &str) -> Vec<Site> {
        let profile = &self.serf.config().profile;
        let own = self.coordinate(self.local_name());
        let round_trip = |name: &str| {
            let other = self.coordinate(name).filter(|_| name != self.local_name());
            Duration::try_from_secs_f64(distance(&own?, &other?)).ok()
        };
        let slow_time = profile.longest_suspicion(self.known());
        Site::group(
            self.members(),
            tag,
            slow_time,
            |name| self.since(name),
            round_trip,
        )
    }

    /// The members that programs on this host reach at another address than that of [`Node::members`], by name:
    /// members of the same site, and guests of a gateway in the same network. Each has answered there.
    pub fn nearby(&self) -> BTreeMap<Arc<str>, SocketAddr> {
        let addresses = self.swim.nearby().addresses();
        let others = addresses.filter(|(name, _)| ***name != *self.local_name());
        others.map(|(name, at)| (Arc::clone(name), at)).collect()
    }

    /// The members whose tag for sites seems to be wrong: they have that of this node's site, and are far away.
    /// If all others are far away, it is this node itself. Without a pace for sites there is none.
    pub fn misplaced(&self) -> Vec<Arc<str>> {
        self.swim.misplaced()
    }

    /// The current clocks.
    pub fn marks(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.marks()
        }
    }

    /// The lowest clocks with which this node may restart. With lower clocks, it would show a value twice.
    /// They are lower than [`Node::marks`] while only messages of other members have raised the clocks.
    pub fn announced(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.announced()
        }
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> u32 {
        self.swim.incarnation()
    }

    fn handle_command(&mut self, now: Time, id: CommandId, command: Command) {
        match command {
            Command::Join { targets, ignore_old } => self.serf.join(id, targets, ignore_old),
            Command::Leave => self.begin_leave(now, id),
            Command::Settle => self.hold.give_word(id),
            Command::ForceLeave { name, prune } => {
                let token = self.token();
                let heard = self.serf.force_leave(now, &name, prune, token);
                self.wait(
                    now,
                    id,
                    heard.then_some(token),
                    "timed out broadcasting node removal",
                );
            }
            Command::SetTags(tags) => self.set_tags(now, id, tags),
            Command::UserEvent {
                name,
                payload,
                coalesce,
            } => {
                let sent = self.serf.user_event(&name, &payload, coalesce);
                self.answer(id, sent.map_or_else(Answer::Failed, |()| Answer::Done));
            }
            Command::Query(_) | Command::Ask { .. } | Command::Keys { .. }
                if self.serf.config().protocol < QUERY_PROTOCOL =>
            {
                self.answer(id, Answer::Failed("Feature not supported".to_owned()));
            }
            Command::Query(params) => {
                let started = self.serf.query(now, &params);
                self.answer(id, started.map_or_else(Answer::Failed, Answer::started));
            }
            Command::Ask { member, payload } => {
                let started = self.serf.ask(now, &member, payload);
                self.answer(id, started.map_or_else(Answer::Failed, Answer::started));
            }
            Command::Keys { op, key } => self.serf.key_query(now, id, op, &key),
            Command::Respond {
                ltime,
                id: query,
                payload,
            } => {
                let sent = self.serf.respond((ltime, query), &payload);
                self.answer(id, sent.map_or_else(Answer::Failed, |()| Answer::Done));
            }
        }
    }

    fn begin_leave(&mut self, now: Time, command: CommandId) {
        if let Some(leave) = &mut self.leave {
            if !leave.add(command) {
                self.answer(command, Answer::Done);
            }
            return;
        }
        self.hold.leave();
        self.swim
            .send_guests_away(&mut self.shared.at(now, &mut self.serf), true);
        self.swim.hurry(&mut self.shared.at(now, &mut self.serf));
        let token = self.token();
        let heard = self.serf.begin_leave(now, token);
        let intent = self.broadcast(now, heard.then_some(token));
        self.leave = Some(Leave::new(command, intent));
    }

    fn continue_leave(&mut self, now: Time, finished: &[Token]) {
        if self.leave.is_none() {
            return;
        }
        // If all other members leave at the same time, no member is left to receive a broadcast.
        let is_alone = !self.swim.has_peers();
        let has_ended = |token| is_alone || finished.contains(&token);
        while let Some(leave) = &mut self.leave
            && let Some(step) = leave.step(now, has_ended)
        {
            match step {
                Step::DeclareDeath => {
                    let token = self.token();
                    let heard = self.swim.has_peers();
                    self.swim.leave(&mut self.shared.at(now, &mut self.serf), token);
                    let death = self.broadcast(now, heard.then_some(token));
                    self.leave.iter_mut().for_each(|leave| leave.die(death));
                }
                Step::Spread => leave.spread(now + self.serf.config().profile.serf.leave_propagate_delay),
                Step::End(commands) => {
                    self.serf.end_leave();
                    for command in commands {
                        self.answer(command, Answer::Done);
                    }
                }
            }
        }
    }

    /// Describes a broadcast that has begun, with its deadline.
    fn broadcast(&self, now: Time, token: Option<Token>) -> Broadcast {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        Broadcast { token, deadline }
    }

    /// Encodes these tags of the user, with those of the node itself.
    fn write_tags(&self, tags: &Tags) -> Result<Vec<u8>, String> {
        let protocol = self.serf.config().protocol;
        let plain = tags::write(tags, protocol)?;
        if self.own_tags.is_empty() {
            return Ok(plain);
        }
        let own = self
            .own_tags
            .iter()
            .map(|(tag, value)| ((*tag).to_owned(), value.clone()));
        let all = tags.clone().into_iter().chain(own).collect();
        Ok(tags::write(&all, protocol).unwrap_or_else(|_| {
            for tag in self.own_tags.keys() {
                let effect = match *tag {
                    tags::GUEST => "other hosts may take the gateway's address for that of this host",
                    tags::INSIDE => "hosts of the same site use the address that this host announces to all",
                    _ => "hosts that need a gateway do not find this one",
                };
                warn!(target: "serf", "The tag {tag} does not fit beside the others: {effect}");
            }
            plain
        }))
    }

    /// Announces a tag that the node itself sets.
    fn set_own_tag(&mut self, now: Time, tag: &'static str, value: String) {
        self.own_tags.insert(tag, value);
        let token = self.token();
        if let Ok(meta) = self.write_tags(&self.tags) {
            self.swim
                .set_meta(&mut self.shared.at(now, &mut self.serf), meta, token);
        }
    }

    fn set_tags(&mut self, now: Time, id: CommandId, new: Tags) {
        let timed_out = "timeout waiting for update broadcast";
        // An alive message with new tags would bring back a node that has announced its leave.
        if self.serf.is_leaving() {
            return self.answer(id, Answer::Failed(timed_out.to_owned()));
        }
        match self.write_tags(&new) {
            Ok(meta) => {
                self.tags = new;
                // Nothing has changed, so there is nothing to announce.
                if self.swim.own_record().is_some_and(|me| *me.facts.meta == *meta) {
                    return self.answer(id, Answer::Done);
                }
                let token = self.token();
                self.swim
                    .set_meta(&mut self.shared.at(now, &mut self.serf), meta, token);
                let heard = self.swim.has_peers();
                self.wait(now, id, heard.then_some(token), timed_out);
            }
            Err(reason) => self.answer(id, Answer::Failed(reason)),
        }
    }

    /// Answers a command once its broadcast has been sent. Without a token there is no other member, and the
    /// command is answered at once.
    fn wait(&mut self, now: Time, command: CommandId, token: Option<Token>, timed_out: &'static str) {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        match token {
            Some(token) => self.waits.push(Wait {
                token,
                deadline,
                command,
                timed_out,
            }),
            None => self.answer(command, Answer::Done),
        }
    }

    fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    fn answer(&mut self, id: CommandId, answer: Answer) {
        self.serf.answer(id, answer);
    }

    /// Handles the broadcasts that have ended, and passes the requests of the Serf layer on to the SWIM
    /// layer. Call this after each input.
    fn collect(&mut self, now: Time) {
        self.now = now;
        let mut finished = self.swim.take_finished();
        finished.extend(self.serf.take_finished());
        self.end_waits(now, &finished);
        self.continue_leave(now, &finished);
        if let Some(home) = self.swim.take_home() {
            self.move_to(now, home);
        }
        while let Some(ask) = self.serf.poll_ask() {
            match ask {
                Ask::Join {
                    id,
                    targets,
                    ignore_old,
                } => self
                    .swim
                    .join(&mut self.shared.at(now, &mut self.serf), id, targets, ignore_old),
                Ask::Stream { to, message } => {
                    self.swim
                        .send_stream(&mut self.shared.at(now, &mut self.serf), to, &message)
                }
                Ask::Help { to, relay } => {
                    let cx = &mut self.shared.at(now, &mut self.serf);
                    self.swim.send_through_helper(cx, &to, relay);
                }
                Ask::Record(name) => {
                    if let Some(record) = self.member_record(now, &name) {
                        self.serf.record(|| record);
                    }
                }
            }
        }
        self.swim.spread(&mut self.shared.at(now, &mut self.serf));
        if self.serf.config().records {
            let (marks, announced) = (self.marks(), self.announced());
            self.hold.look(now, marks, announced);
        }
    }

    /// Changes the address that this node announces.
    fn move_to(&mut self, now: Time, (addr, port): (RawAddr, u16)) {
        let own = self.serf.config().socket();
        let network = self.swim.via().and_then(Via::network).unwrap_or_default();
        self.own_tags
            .entry(tags::GUEST)
            .or_insert_with(|| format!("{own}/{network:08x}"));
        let meta = self.write_tags(&self.tags);
        self.shared.move_to((addr, port));
        self.serf.move_to(addr, port);
        self.swim
            .announce_address(&mut self.shared.at(now, &mut self.serf), meta.ok());
    }

    /// The record of a member for the store. The SWIM layer knows the incarnation, the Serf layer all other
    /// fields.
    fn member_record(&self, now: Time, name: &str) -> Option<Record> {
        let record = self.serf.member_record(now, name)?;
        let incarnation = self
            .swim
            .members()
            .by_name(name)
            .map_or(0, |known| known.incarnation);
        Some(Record::Member(MemberRecord {
            incarnation,
            ..record
        }))
    }

    fn end_waits(&mut self, now: Time, finished: &[Token]) {
        let mut answers = Vec::new();
        self.waits.retain(|wait| {
            let answer = if finished.contains(&wait.token) {
                Answer::Done
            } else if wait.deadline <= now {
                Answer::Failed(wait.timed_out.to_owned())
            } else {
                return true;
            };
            answers.push((wait.command, answer));
            false
        });
        for (command, answer) in answers {
            self.answer(command, answer);
        }
    }
}

/// The SWIM layer's record of a stored member that was gone, or `None` for other members.
fn gone(member: &MemberRecord) -> Option<swim::members::Record> {
    let state = match member.status {
        MemberStatus::Failed => State::Dead,
        MemberStatus::Left => State::Left,
        MemberStatus::Alive | MemberStatus::Leaving => return None,
    };
    (member.incarnation > 0).then(|| swim::members::Record {
        facts: Arc::clone(&member.facts),
        incarnation: member.incarnation,
        state,
        changed: member.since,
    })
}

/// Refuses values that would fail later, or at other members.
fn check(config: &NodeConfig) -> Result<Facts, String> {
    limits::check_name(&config.name)?;
    limits::check_protocol(config.protocol.into())?;
    limits::check_user_event_size(config.user_event_size_limit)?;
    config.profile.check_label(config.label_overhead)?;
    let serf = &config.profile.serf;
    for (interval, name) in [
        (serf.reap_interval, "reap_interval"),
        (serf.reconnect_interval, "reconnect_interval"),
        (serf.queue_check_interval, "queue_check_interval"),
    ] {
        // A timer without an interval is due again at once, so the node would never stop handling it.
        if interval.is_zero() {
            return Err(format!("{name} is 0, must be longer"));
        }
    }
    let meta = tags::write(&config.tags, config.protocol)?;
    let [pmin, pmax, pcur] = PROTOCOL;
    let (low, high) = limits::SERF_PROTOCOLS.into_inner();
    Ok(Facts {
        name: config.name.as_str().into(),
        addr: config.addr,
        port: config.port,
        meta: meta.into(),
        vsn: [pmin, pmax, pcur, low, high, config.protocol],
    })
}

#[cfg(test)]
mod tests;
