//! Gossip: decides which messages go into a packet, when packets are sent, and to which members
//! (docs/internals/protocol.md#a19-gossip).
//!
//! A message waits in the [`queue`] until it was sent as often as the retransmit limit says. Most of its sends go out
//! in [`waves`] as soon as there is an update, the others in gossip rounds. Pings and acks are filled up with messages,
//! too.

pub mod crossing;
pub mod echoes;
pub mod packet;
pub mod queue;
pub mod relays;
pub mod repair;
pub mod stretch;
pub mod waves;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::members::{Facts, Members, NodeId, Record, State, may_claim};
use super::timers::Timer;
use super::{Context, SwimConfig};
use crate::swim::formulas::retransmit_limit;
use crate::wire::Words;
use crossing::Crossing;
use echoes::Echoes;
use packet::PacketBuilder;
use queue::{GossipQueue, Lane, Pace, Part, Subject, Token};
use relays::Relays;
use stretch::Stretch;
use waves::{Waiting, Waves};

/// If the packets of a round cannot hold all messages, the next round follows after this fraction of the
/// gossip interval.
const HURRY: u32 = 4;

/// While a node leaves, it sends each message as often as the limit says within this time, even if the
/// profile's gossip interval is longer.
const FAREWELL: Duration = Duration::from_millis(600);

/// In one packet of this number, the broadcasts of the layer above come first. So a storm of membership
/// messages does not delay them.
const ABOVE_FIRST_EVERY: u32 = 4;

/// The default number of neighbours on the ring that take turns as one target of each round.
pub(super) const RING: usize = 4;

/// The packets that a round or a wave has sent.
#[derive(Debug, Default)]
struct Sent {
    /// The number of packets. A compressed packet counts as many as its messages would fill without
    /// compression, because a peer handles messages one by one.
    packets: usize,
    /// True if due messages were left out because they did not fit.
    is_short: bool,
    /// A copy of the first packet. Dead and unreachable members get it, too.
    first: Vec<u8>,
}

/// The layers whose messages go into a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layers {
    Both,
    Swim,
    Above,
}

/// The result of [`Sender::recognise`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recognised {
    /// The message may be new. It has to be decoded.
    New,
    /// The message is known already.
    Repeated,
    /// The message is known except for a higher incarnation of this member. It was queued to be passed on.
    Raised(NodeId, u32),
}

/// Sends gossip: selects the messages, the time and the targets.
#[derive(Debug)]
pub struct Sender {
    pub(super) queue: GossipQueue,
    pub(super) echoes: Echoes,
    pub(super) crossing: Crossing,
    stretch: Stretch,
    waves: Waves,
    /// True while the time between rounds is shorter, because this node leaves.
    hurries: bool,
    /// The number of packets that were filled. It determines whether the broadcasts of this layer or those of
    /// the layer above come first in a packet.
    packets: u32,
}

impl Sender {
    pub fn new(config: &SwimConfig) -> Sender {
        Sender {
            queue: GossipQueue::new(config.seed),
            echoes: Echoes::new(config.seed),
            crossing: Crossing::default(),
            stretch: Stretch::new(config.compress),
            waves: Waves::default(),
            hurries: false,
            packets: 0,
        }
    }

    /// Queues a pressing message. It replaces the older message about the same subject. `token` is reported by
    /// [`Sender::take_finished`] when the broadcast has ended.
    pub fn broadcast(
        &mut self,
        subject: Subject<'_>,
        token: Option<Token>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let spot = self.queue.write(subject, token, write);
        self.queue.press(spot);
    }

    /// The tokens of the broadcasts that have ended since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.queue.take_finished()
    }

    /// Drops all waiting messages.
    pub fn forget_messages(&mut self, seed: u64) {
        self.queue = GossipQueue::new(seed);
    }

    /// Forgets that an alive message with these facts is known, because the facts are outdated. Such a message is new
    /// again.
    pub fn forget(&mut self, facts: &Facts) {
        self.echoes.forget(facts);
    }

    /// Forgets which alive messages are known. Call this when members were removed from the list.
    pub fn forget_all(&mut self) {
        self.echoes.clear();
    }

    /// Queues an alive message with a member's record, and remembers it, because peers will send the same
    /// message.
    pub fn broadcast_alive(&mut self, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let message = record.facts.alive(record.incarnation);
        let spot = self
            .queue
            .write(Subject::Member(id), None, |out| message.encode(out));
        self.echoes.note(self.queue.message(spot), id, spot);
    }

    /// Compares an encoded alive message with the last accepted message about its member. If it is the same,
    /// a peer has passed the message on, and this node sends it fewer times.
    pub fn recognise(&mut self, cx: &Context<'_>, members: &Members, message: &[u8]) -> Recognised {
        let Some((words, incarnation)) = Words::split(message) else {
            return Recognised::New;
        };
        let Some(echo) = self.echoes.find_mut(&words) else {
            return Recognised::New;
        };
        if incarnation < echo.incarnation {
            return Recognised::Repeated;
        }
        if incarnation == echo.incarnation {
            let profile = &cx.config.profile;
            let limit = || retransmit_limit(profile.retransmit_mult, members.len());
            self.queue.spare_at(&mut echo.spot, limit, profile.gossip_least);
            return Recognised::Repeated;
        }
        // The message must be decoded if its member is gone, or if its incarnation is too high.
        let is_plain = |record: &Record| {
            incarnation > record.incarnation
                && !record.state.is_gone()
                && may_claim(record.incarnation, incarnation)
        };
        let id = echo.id;
        if !members.get(id).is_some_and(is_plain) {
            return Recognised::New;
        }
        let write = |out: &mut Vec<u8>| words.write(incarnation, out);
        echo.spot = self.queue.rewrite(echo.spot, Subject::Member(id), write);
        echo.incarnation = incarnation;
        Recognised::Raised(id, incarnation)
    }

    /// Call this when a member was added to the list. Its id may have belonged to a forgotten member. Queued
    /// messages about that member are still sent.
    pub fn note_new_member(&mut self, cx: &Context<'_>, members: &Members, id: NodeId) {
        self.waves.note_growth(cx, members.len() - 1);
        self.queue.detach(Subject::Member(id));
    }

    /// Call this when a peer has sent the message that is queued about this member, or a newer report of its failure.
    /// This node then sends the message fewer times.
    pub fn note_copy(&mut self, cx: &Context<'_>, members: &Members, id: NodeId) {
        if !self.queue.is_empty() {
            let least = cx.config.profile.gossip_least;
            let limit = self.retransmit_limit(cx, members);
            self.queue.spare(Subject::Member(id), limit, least, |_| true);
        }
    }

    /// The number of times that each message is sent.
    pub(super) fn retransmit_limit(&self, cx: &Context<'_>, members: &Members) -> u32 {
        retransmit_limit(cx.config.profile.retransmit_mult, members.len())
    }

    /// Sends one message, and fills the packet with gossip. The packet has no checksum, because memberlist
    /// adds one only to pure gossip (docs/internals/protocol.md#a6-crc).
    pub fn send(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        to: SocketAddr,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut packet = PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead);
        packet.push_base(write);
        let part = self.waves.part_beside(cx, members);
        let layers = if self.crossing.may_tell(cx, to) {
            Layers::Both
        } else {
            Layers::Swim
        };
        self.fill(cx, members, &mut packet, Pace { part, lane: None }, layers);
        cx.above.send(to, packet.finish(), false);
    }

    /// Pings a member, and fills the packet with gossip.
    pub fn ping(&mut self, cx: &mut Context<'_>, members: &Members, to: &Facts, seq_no: u32) {
        let ping = cx.config.facts.ping(&to.name, seq_no);
        self.send(cx, members, to.socket(), |out| ping.encode(out));
    }

    /// Sets the timers for the queued messages. Call this after each input.
    ///
    /// `is_watching` is true while a member is suspected. Then rounds go on even if there is nothing to send,
    /// because their timer shows pauses of this process.
    pub fn schedule(&mut self, cx: &mut Context<'_>, members: &Members, is_watching: bool) {
        if members.len() > 1 && (is_watching || self.has_news(cx)) {
            cx.timers.wake(cx.now, |timer| timer == Timer::Gossip);
        }
        self.waves.schedule(cx, members, self.waiting(cx, members));
    }

    /// Returns true if a broadcast of the SWIM layer or of the layer above waits.
    fn has_news(&self, cx: &Context<'_>) -> bool {
        !self.queue.is_empty() || !cx.above.is_quiet()
    }

    /// The messages that may be sent in a wave.
    fn waiting(&self, cx: &Context<'_>, members: &Members) -> Waiting {
        let find = |has_due: &dyn Fn(Pace) -> bool| {
            [false, true].into_iter().find(|&is_repeated| {
                let part = Part::Early(waves::share(cx, members, is_repeated));
                let pace = Pace { part, lane: None };
                pace.sends_any() && has_due(pace)
            })
        };
        let limit = self.retransmit_limit(cx, members);
        let any = find(&|pace| self.queue.has_due(pace, limit) || cx.above.has_due(pace));
        let has_pressing = |pace| self.queue.has_pressing(pace, limit) || cx.above.has_pressing(pace);
        Waiting {
            any,
            pressing: any.and_then(|_| find(&has_pressing)),
            urgent: any.and_then(|_| find(&|pace| cx.above.has_urgent(pace))),
        }
    }

    /// Sends the next wave. Called when its timer fires.
    pub fn send_wave(&mut self, cx: &mut Context<'_>, members: &mut Members, relays: &Relays) {
        let waiting = self.waiting(cx, members);
        let Some(is_repeated) = self.waves.begin(cx, members, waiting) else {
            return;
        };
        let me = members.me();
        let targets = members.pick(cx.rng, cx.config.profile.gossip_nodes, |id, record| {
            id != me && !relays.is_far(id) && matches!(record.state, State::Alive | State::Suspect)
        });
        if targets.is_empty() {
            // There is no living member that this node reaches, so the next wave waits for one gossip
            // interval.
            return self.waves.postpone(cx.now + cx.config.profile.gossip_interval);
        }
        let part = Part::Early(waves::share(cx, members, is_repeated));
        let ring = neighbours(cx, members, relays);
        let sent = self.spread(cx, members, relays, &ring, targets, part);
        self.waves.end(cx, waiting, sent.packets, sent.is_short);
    }

    /// Shortens the time between gossip rounds. Call this when the node begins to leave.
    pub fn hurry(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.hurries = true;
        let interval = self.interval(cx, members);
        if !interval.is_zero() {
            cx.timers.set(cx.now + interval, Timer::Gossip);
        }
    }

    /// The time between two rounds. It is shorter while this node leaves.
    fn interval(&self, cx: &Context<'_>, members: &Members) -> Duration {
        let usual = cx.config.profile.gossip_interval;
        if self.hurries {
            usual.min(FAREWELL / self.retransmit_limit(cx, members).max(1))
        } else {
            usual
        }
    }

    /// Sends a gossip round. Called when its timer fires. [`Sender::schedule`] explains `is_watching`.
    pub fn send_round(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        is_watching: bool,
    ) {
        let interval = self.interval(cx, members);
        if members.len() == 1 || !is_watching && !self.has_news(cx) {
            return cx.timers.rest(Timer::Gossip, cx.now + interval, interval);
        }
        let (me, now, profile) = (members.me(), cx.now, &cx.config.profile);
        let targets = members.pick(cx.rng, profile.gossip_nodes, |id, record| {
            let hears = match record.state {
                State::Alive | State::Suspect => true,
                State::Dead => now.since(record.changed) <= profile.gossip_to_the_dead_time,
                State::Left => false,
            };
            hears && id != me
        });
        // Dead or unreachable targets get a copy of another target's packet. The copy does not count as a
        // send: a message has few sends, and such a target most likely does not receive it.
        let hears = |id: NodeId| !relays.is_far(id) && members.get(id).is_some_and(|it| !it.state.is_gone());
        let (living, deaf): (Vec<_>, Vec<_>) = targets
            .into_iter()
            .partition(|target| members.find(&target.name).is_some_and(hears));
        let ring = neighbours(cx, members, relays);
        let (told, overhear, part) = if living.is_empty() && ring.is_empty() {
            // Waves are not sent to these targets, so the round sends all due messages.
            (deaf, living, Part::All)
        } else {
            (living, deaf, self.waves.part_beside(cx, members))
        };
        let sent = self.spread(cx, members, relays, &ring, told, part);
        for target in overhear.iter().filter(|_| !sent.first.is_empty()) {
            cx.send(target, sent.first.clone());
        }
        let pause = if sent.is_short { interval / HURRY } else { interval };
        cx.timers
            .set(cx.now + pause.max(cx.slowness.slack()), Timer::Gossip);
    }

    /// Sends the due messages to these targets. If the cluster has sites, only the messages of the SWIM layer
    /// go to these targets. The messages of the layer above go to members of this site, and their first send
    /// crosses to the other sites.
    fn spread(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        ring: &[Arc<Facts>],
        targets: Vec<Arc<Facts>>,
        part: Part,
    ) -> Sent {
        self.crossing.is_split = relays.bridge(members).is_some();
        let crossed = self.crossing.send_new(cx, members, relays);
        let layers = if self.crossing.is_on() {
            Layers::Swim
        } else {
            Layers::Both
        };
        let mut sent = self.tell(cx, members, ring, targets, part, layers);
        sent.packets += crossed;
        if layers == Layers::Swim && !cx.above.is_quiet() {
            let above = self.tell_site(cx, members, relays, !ring.is_empty(), part);
            sent.packets += above.packets;
            sent.is_short |= above.is_short;
        }
        sent
    }

    /// Sends the due messages of the layer above to hosts of this node's site.
    fn tell_site(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        has_ring: bool,
        part: Part,
    ) -> Sent {
        let profile = &cx.config.profile;
        let targets = self
            .crossing
            .pick_at_home(cx, members, relays, profile.gossip_nodes);
        let ring =
            self.crossing
                .ring_at_home(members, relays, if has_ring { profile.gossip_ring } else { 0 });
        if !targets.is_empty() || !ring.is_empty() {
            return self.tell(cx, members, &ring, targets, part, Layers::Above);
        }
        // A host that is alone at its site has nobody to tell. It uses up the sends at the usual rate, because the
        // length of its queue holds back a burst of events until the other sites have spread them.
        let mut sent = Sent::default();
        for _ in 0..profile.gossip_nodes {
            let mut packet = crossing::new_packet(cx);
            sent.is_short |= cx.above.fill(&mut packet, Pace { part, lane: None });
            sent.packets += usize::from(!packet.is_empty());
        }
        sent
    }

    /// Sends the due messages to these targets. Each message goes to each of the targets in turn.
    ///
    /// If `ring` has neighbours, they take the place of the first target. There the first send of a message
    /// goes to the nearest neighbour, and the next send to the second nearest.
    ///
    /// A packet is filled only if it has a target, because its messages count as sent. For example, the alive
    /// message of a node that is still alone has to wait for the first peer.
    fn tell(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        ring: &[Arc<Facts>],
        mut targets: Vec<Arc<Facts>>,
        part: Part,
        layers: Layers,
    ) -> Sent {
        let mut sent = Sent::default();
        let number = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let (lanes, turns) = (number(targets.len().max(ring.len().min(1))), number(ring.len()));
        let pace = |lane, turn| Pace {
            part,
            lane: Some(Lane { lanes, lane, turn }),
        };
        let mut told = None;
        for (turn, neighbour) in (0..).zip(ring) {
            let before = sent.packets;
            self.send_gossip(
                cx,
                members,
                neighbour,
                pace(0, Some((turn, turns))),
                layers,
                &mut sent,
            );
            told = told.or((sent.packets > before).then_some(neighbour));
            if sent.is_short {
                break;
            }
        }
        targets.retain(|target| told.is_none_or(|told| told.name != target.name));
        let random = if ring.is_empty() { 0..lanes } else { 1..lanes };
        for (lane, target) in random.zip(&targets) {
            self.send_gossip(cx, members, target, pace(lane, None), layers, &mut sent);
        }
        sent
    }

    /// Sends the messages that are due at this pace to one target, if there are any.
    fn send_gossip(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        target: &Facts,
        pace: Pace,
        layers: Layers,
        sent: &mut Sent,
    ) {
        let size = cx.config.profile.udp_buffer_size;
        let mut packet = self.stretch.packet(size, cx.config.overhead);
        sent.is_short |= self.fill(cx, members, &mut packet, pace, layers);
        if packet.is_empty() {
            return;
        }
        sent.packets += packet.worth();
        for datagram in self.stretch.finish(packet) {
            if sent.first.is_empty() {
                sent.first.clone_from(&datagram);
            }
            cx.send(target, datagram);
        }
    }

    /// Fills a packet with broadcasts of the SWIM layer and the layer above. Returns true if a due message
    /// did not fit.
    fn fill(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        packet: &mut PacketBuilder,
        pace: Pace,
        layers: Layers,
    ) -> bool {
        let limit = self.retransmit_limit(cx, members);
        match layers {
            Layers::Both => {}
            Layers::Swim => return self.queue.fill(packet, limit, pace),
            Layers::Above => return cx.above.fill(packet, pace),
        }
        self.packets = self.packets.wrapping_add(1);
        if self.packets.is_multiple_of(ABOVE_FIRST_EVERY) {
            let is_short = cx.above.fill(packet, pace);
            self.queue.fill(packet, limit, pace) | is_short
        } else {
            let is_short = self.queue.fill(packet, limit, pace);
            cx.above.fill(packet, pace) | is_short
        }
    }
}

/// The neighbours on the ring that get gossip in turn, the nearest first.
///
/// With random targets alone, gossip misses some members: one in e^L if each member sends L times. The ring
/// leads to every member. So news misses a member only if no random send reaches it, and if the members
/// before it on the ring were missed, too (Voulgaris, van Steen: Hybrid Dissemination, Middleware 2007).
///
/// Unreachable members are skipped. If there are any, each message first goes to the member through which
/// they can be reached.
fn neighbours(cx: &Context<'_>, members: &mut Members, relays: &Relays) -> Vec<Arc<Facts>> {
    let count = cx.config.profile.gossip_ring;
    if cx.config.profile.gossip_nodes < 2 || count == 0 {
        // Each round has a single target. If it were a neighbour, the other members would never get gossip.
        return Vec::new();
    }
    let mut ring = members.neighbours(count, |id| !relays.is_far(id));
    if let Some(bridge) = relays.bridge(members) {
        ring.retain(|neighbour| neighbour.name != bridge.name);
        ring.insert(0, bridge);
        ring.truncate(count);
    }
    ring
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::swim::Swim;
    use crate::swim::testing::{Lab, alive, start};
    use crate::time::Time;

    #[test]
    fn nodes_are_picked_without_repetition_and_none_is_missed() {
        for (listed, wanted) in [(0, 3), (1, 3), (2, 3), (3, 3), (4, 3), (30, 3), (5, 0)] {
            let (mut swim, mut lab) = start(listed as u64 + 7);
            let names: Vec<String> = (0..listed).map(|i| format!("n{i}")).collect();
            for (i, name) in names.iter().enumerate() {
                swim.detector
                    .membership
                    .handle_alive(&mut lab.at(Time::ZERO), &alive(name, 10 + i as u8, 1));
            }
            let me = swim.members().me();
            let mut picks = BTreeMap::new();
            for _ in 0..400 {
                let picked =
                    swim.detector
                        .membership
                        .roster
                        .members
                        .pick(&mut lab.shared.rng, wanted, |id, _| id != me);
                let distinct: BTreeSet<_> = picked.iter().map(|facts| facts.name.clone()).collect();
                assert_eq!(distinct.len(), wanted.min(listed), "{wanted} of {listed}");
                assert_eq!(picked.len(), distinct.len());
                for name in distinct {
                    *picks.entry(name).or_insert(0) += 1;
                }
            }
            if wanted > 0 {
                assert_eq!(picks.len(), listed, "somebody was never picked");
                let mean = 400 * wanted.min(listed) / listed.max(1);
                assert!(picks.values().all(|&n| n > mean / 3 && n < mean * 3), "{picks:?}");
            }
        }
    }

    fn host(address: std::net::SocketAddr) -> u8 {
        match address.ip() {
            std::net::IpAddr::V4(ip) => ip.octets()[3],
            other => panic!("{other}"),
        }
    }

    #[test]
    fn everything_goes_to_neighbours_on_the_ring_in_turn_however_much_there_is() {
        let (mut swim, mut lab) = start(3);
        for i in 0..30 {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        while !swim.detector.membership.roster.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
        }
        let ring = neighbours(
            &lab.at(Time::ZERO),
            &mut swim.detector.membership.roster.members,
            &Relays::default(),
        );
        assert_eq!(ring.len(), 4);
        let ring: Vec<u8> = ring.iter().map(|facts| host(facts.socket())).collect();
        // A packet holds nine of them, so each neighbour gets one packet after another.
        let news = |i: u32| [vec![8], i.to_be_bytes().to_vec(), vec![0; 145]].concat();
        for i in 0..90 {
            swim.detector
                .membership
                .roster
                .sender
                .queue
                .push(None, news(i), None);
        }
        lab.shared.timers = Default::default();
        let mut heard: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
        let mut sends = vec![0; 90];
        let now = Time::from_nanos(1_000_000_000);
        lab.shared.timers.set(now, Timer::Gossip);
        swim.spread(&mut lab.at(now));
        while let Some(at) = lab.shared.timers.next() {
            (lab.sent, lab.packets) = Default::default();
            swim.handle_tick(&mut lab.at(at));
            swim.spread(&mut lab.at(at));
            for (to, packet) in lab.sent.iter().zip(&lab.packets) {
                for i in (0..90).filter(|&i| holds(packet, &news(i))) {
                    heard.entry(host(*to)).or_default().push(i);
                    sends[i as usize] += 1;
                }
            }
        }
        assert_eq!(sends, vec![8; 90]);
        // Of eight sends the first, the fourth and the seventh.
        for neighbour in &ring[..3] {
            let mut all = heard[neighbour].clone();
            all.sort_unstable();
            all.dedup();
            assert_eq!(all, (0..90).collect::<Vec<_>>());
        }
        assert!(heard.len() > 15, "the others are told by chance");
    }

    #[test]
    fn a_single_target_goes_everywhere() {
        let (mut swim, mut lab) = start(3);
        for i in 0..30 {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        lab.shared.config.profile.gossip_nodes = 1;
        let members = &mut swim.detector.membership.roster.members;
        assert!(neighbours(&lab.at(Time::ZERO), members, &Relays::default()).is_empty());
        lab.sent.clear();
        for i in 0..200 {
            swim.detector
                .membership
                .roster
                .sender
                .queue
                .push(None, vec![8, i], None);
            swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
        }
        let told: BTreeSet<_> = lab.sent.iter().collect();
        assert_eq!(told.len(), 30);
    }

    fn holds(packet: &[u8], message: &[u8]) -> bool {
        packet.windows(message.len()).any(|part| part == message)
    }

    #[test]
    fn a_lone_node_rests_until_another_comes_and_keeps_its_step() {
        let (mut swim, mut lab) = start(1);
        let first = lab.shared.timers.next().unwrap();
        let profile = lab.shared.config.profile.clone();
        swim.handle_tick(&mut lab.at(first + profile.probe_interval));
        // Only push/pull is left, and nothing of it has been due.
        let next = lab.shared.timers.next().unwrap();
        assert!(next > Time::ZERO + profile.push_pull_interval, "{next:?}");
        let resting = lab.shared.timers.resting.clone();
        assert_eq!(resting.len(), 2);
        let now = first + Duration::from_secs(20);
        swim.detector
            .membership
            .handle_alive(&mut lab.at(now), &alive("other", 10, 1));
        assert_eq!(lab.shared.timers.resting, []);
        let soon = lab.shared.timers.next().unwrap();
        assert!(soon >= now && soon <= now + profile.gossip_interval, "{soon:?}");
        let step = |(_, due, interval): &(Timer, Time, Duration)| {
            soon.since(*due).as_nanos() % interval.as_nanos() == 0
        };
        assert!(resting.iter().any(step), "{soon:?} {resting:?}");
    }

    #[test]
    fn rounds_rest_while_there_is_nothing_to_say_and_go_on_in_step() {
        let (mut swim, mut lab) = start(1);
        for i in 0..9 {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        lab.shared.timers = Default::default();
        lab.shared.timers.set(Time::ZERO, Timer::Gossip);
        let interval = lab.shared.config.profile.gossip_interval;
        let mut now = Time::ZERO;
        while let Some(due) = lab.shared.timers.next() {
            now = due;
            swim.handle_tick(&mut lab.at(now));
            swim.spread(&mut lab.at(now));
        }
        assert!(swim.detector.membership.roster.sender.queue.is_empty());
        // A quarter of an interval after a round would have been due.
        now = now + interval * 7 + interval / 4;
        swim.spread(&mut lab.at(now));
        assert_eq!(lab.shared.timers.next(), None, "there is nothing to say");
        swim.detector
            .membership
            .handle_alive(&mut lab.at(now), &alive("n3", 13, 2));
        swim.spread(&mut lab.at(now));
        lab.shared.timers.stop(Timer::Eager);
        assert_eq!(lab.shared.timers.next(), Some(now + interval * 3 / 4));
        assert_eq!(lab.shared.timers.resting, []);
    }

    #[test]
    fn rounds_do_not_rest_while_a_member_is_under_suspicion() {
        let (mut swim, mut lab) = start(1);
        for i in 0..9 {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
        }
        swim.detector
            .membership
            .suspect(&mut lab.at(Time::ZERO), "n3", 1, "n4");
        while !swim.detector.membership.roster.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
        }
        lab.shared.timers = Default::default();
        swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
        assert_eq!(
            lab.shared.timers.next(),
            Some(Time::ZERO + lab.shared.config.profile.gossip_interval)
        );
    }

    #[test]
    fn the_dead_overhear_what_the_living_are_told() {
        let (mut swim, mut lab) = start(1);
        let now = Time::ZERO;
        for (i, name) in ["living", "dead", "dead too"].into_iter().enumerate() {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(now), &alive(name, 10 + i as u8, 1));
        }
        for name in ["dead", "dead too"] {
            swim.detector.membership.dead(&mut lab.at(now), name, 1, "living");
        }
        let mut heard = BTreeMap::new();
        while !swim.detector.membership.roster.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut lab.at(now));
        }
        for to in &lab.sent {
            *heard.entry(to.ip().to_string()).or_insert(0) += 1;
        }
        // Four members: each message is sent four times, all of them to the one that lives.
        let each = ["10.0.0.10", "10.0.0.11", "10.0.0.12"].map(|ip| heard.get(ip).copied());
        assert_eq!(each, [Some(4), Some(4), Some(4)], "{heard:?}");
    }

    #[test]
    fn copies_of_news_spare_sends_in_large_clusters() {
        let sends = |members: u32, least, copy: &dyn Fn(&mut Swim, &mut Lab)| {
            let (mut swim, mut lab) = start(3);
            lab.shared.config.profile.gossip_least = least;
            for i in 0..members {
                let name = format!("n{i}");
                swim.detector
                    .membership
                    .handle_alive(&mut lab.at(Time::ZERO), &alive(&name, i as u8, 1));
            }
            while !swim.detector.membership.roster.sender.queue.is_empty() {
                swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
            }
            (lab.sent, lab.packets) = Default::default();
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive("n7", 7, 5));
            (0..20).for_each(|_| copy(&mut swim, &mut lab));
            while !swim.detector.membership.roster.sender.queue.is_empty() {
                swim.detector.tick_gossip(&mut lab.at(Time::ZERO));
            }
            lab.sent.len()
        };
        let same = |swim: &mut Swim, lab: &mut Lab| {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive("n7", 7, 5));
        };
        let older = |swim: &mut Swim, lab: &mut Lab| {
            swim.detector
                .membership
                .handle_alive(&mut lab.at(Time::ZERO), &alive("n7", 7, 4));
        };
        let suspect = |swim: &mut Swim, lab: &mut Lab| {
            swim.detector
                .membership
                .suspect(&mut lab.at(Time::ZERO), "n7", 5, "n8")
        };
        let dead = |swim: &mut Swim, lab: &mut Lab| {
            swim.detector
                .membership
                .dead(&mut lab.at(Time::ZERO), "n7", 5, "n8")
        };
        assert_eq!(sends(150, 4, &older), 12);
        for copy in [&same as &dyn Fn(&mut Swim, &mut Lab), &suspect, &dead] {
            assert_eq!(sends(150, 4, copy), 4);
            assert_eq!(sends(150, 0, copy), 12, "as with Serf");
            assert_eq!(sends(50, 4, copy), 8);
        }
    }

    #[test]
    fn news_waits_for_a_member_to_hear_it_and_full_packets_hurry_the_next_round() {
        let (mut swim, mut lab) = start(1);
        for i in 1..50 {
            swim.detector
                .tick_gossip(&mut lab.at(Time::ZERO + Duration::from_secs(i)));
        }
        assert_eq!(swim.detector.membership.roster.sender.queue.len(), 1);
        assert_eq!(lab.sent, []);
        let now = Time::ZERO + Duration::from_secs(100);
        for i in 0..200 {
            let name = format!("a-node-with-quite-a-long-name-{i}");
            swim.detector
                .membership
                .handle_alive(&mut lab.at(now), &alive(&name, 1 + i as u8, 1));
        }
        lab.shared.timers = Default::default();
        swim.detector.tick_gossip(&mut lab.at(now));
        assert_eq!(lab.sent.len(), 3);
        let quick = lab.shared.config.profile.gossip_interval / HURRY;
        assert_eq!(lab.shared.timers.next(), Some(now + quick));
    }
}
