//! The broadcast queue: encoded messages, each of which is sent a limited number of times
//! (docs/internals/protocol.md#a20-broadcast-queue).
//!
//! The message that was sent least often goes first. Among equals, the longest message that still fits goes
//! first, then the newest.
//!
//! See `swim::gossip` for the term *wave*.

use std::collections::{BTreeMap, VecDeque, btree_map};
use std::hash::BuildHasher;
use std::num::NonZeroU32;

use foldhash::fast::FixedState;
use hashbrown::HashTable;

use super::packet::PacketBuilder;
use crate::swim::members::NodeId;

/// The number of slots that an empty queue may keep allocated.
const RETAINED_SLOTS: usize = 64;

/// The initial buffer size for a message, which is enough for most membership messages.
const TYPICAL_MESSAGE_BYTES: usize = 96;

/// The subject of a broadcast. A newer message about the same subject replaces the older one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject<'a> {
    /// The state of a listed member.
    Member(NodeId),
    /// A node by its name, which need not be listed.
    Node(&'a str),
    /// This node's refutation of an accusation. As in memberlist, it has its own subject, or a rebroadcast
    /// suspicion about this node would replace it.
    Refutation,
}

/// Identifies a broadcast whose completion the caller awaits. The token is reported when the message has
/// reached the retransmit limit, or was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub u64);

/// A handle to a queued message. It becomes stale when the message is removed or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueHandle {
    slot: u32,
    /// The low 32 bits of the message's sequence number. `None` once duplicates from other members can save
    /// no more transmissions.
    number: Option<NonZeroU32>,
}

impl QueueHandle {
    /// Returns true if this handle refers to the message.
    fn refers_to(self, item: &Item) -> bool {
        self.number
            .is_some_and(|number| number.get() == item.number as u32)
    }
}

/// Selects the messages that may be sent in a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageSelection {
    /// Which of a message's transmissions may go into the packet: the first ones, the later ones, or all.
    pub part: Part,
    /// Which of several gossip targets the packet is for; `None` if it does not matter.
    pub lane: Option<Lane>,
}

/// A subset of a message's transmissions. The first ones go out in waves, which is gossip sent at once; the
/// rest go out in the regular gossip rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// All transmissions: for a gossip round, or for piggybacking.
    All,
    /// The first transmissions: for a wave.
    Early(Share),
    /// The later transmissions: for a gossip round while waves are enabled.
    Rest(Share),
}

/// How many of a message's transmissions are sent at once in waves, instead of in gossip rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The percentage of the retransmit limit.
    pub percent: u32,
    /// An upper bound for the number of transmissions.
    pub most: u32,
}

/// One of the targets of a gossip wave or round.
///
/// A message's transmissions go to the targets round-robin, even if more messages are queued than the packets
/// can hold. So each message reaches all targets, including the neighbours on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane {
    /// The number of targets, at least 1.
    pub lanes: u32,
    /// The number of this target, counted from 0.
    pub lane: u32,
    /// If several nodes alternate as this target: the index of the current node, and the number of these
    /// nodes. `None` if the target is a single node.
    pub turn: Option<(u32, u32)>,
}

impl MessageSelection {
    /// Selects all messages.
    pub const ALL: MessageSelection = MessageSelection {
        part: Part::All,
        lane: None,
    };

    /// Returns true if this selection allows any transmission.
    pub(crate) fn sends_any(self) -> bool {
        self.sends(u32::MAX) > 0
    }

    /// The transmit count at which a message is no longer selected. `limit` is its retransmit limit.
    fn sends(self, limit: u32) -> u32 {
        match self.part {
            Part::All | Part::Rest(_) => u32::MAX,
            Part::Early(share) => share.of(limit),
        }
    }

    /// Returns true if this selection includes a message that was already sent `transmits` times. The caller
    /// must have checked that this count is below [`MessageSelection::sends`].
    fn selects(self, transmits: u32, limit: u32) -> bool {
        let is_part = match self.part {
            Part::All | Part::Early(_) => true,
            Part::Rest(share) => transmits >= share.of(limit),
        };
        is_part && self.lane.is_none_or(|lane| lane.selects(transmits))
    }
}

impl Share {
    fn of(self, limit: u32) -> u32 {
        let share = (u64::from(limit) * u64::from(self.percent)).div_ceil(100);
        self.most.min(u32::try_from(share).unwrap_or(u32::MAX))
    }
}

impl Lane {
    /// Returns true if a message that was sent `transmits` times goes to this target next.
    fn selects(self, transmits: u32) -> bool {
        let turn = transmits / self.lanes;
        let lane = transmits % self.lanes;
        lane == self.lane && self.turn.is_none_or(|(which, of)| turn % of == which)
    }
}

/// The sort key of the queue. The smallest rank is sent first.
///
/// The high 32 bits are the message's transmit count. The low 32 bits are the complement of its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(u64);

impl Rank {
    fn new(transmits: u32, len: usize) -> Self {
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        Rank(u64::from(transmits) << 32 | u64::from(!len))
    }

    fn transmits(self) -> u32 {
        (self.0 >> 32) as u32
    }

    fn len(self) -> usize {
        !(self.0 as u32) as usize
    }

    /// The rank of the same messages after another send.
    fn after_sending(self) -> Self {
        Rank(self.0 + (1 << 32))
    }
}

/// The slots of the messages with the same length and transmit count, the newest first.
///
/// Nearly all messages are added and removed at the ends. So a packet takes its messages out and moves them
/// to the next run without a search for each.
type RankGroup = VecDeque<u32>;

/// A waiting message.
#[derive(Debug)]
struct Item {
    bytes: Vec<u8>,
    /// A hash of the message's subject. If two subjects had the same hash, one message would be lost; the
    /// chance is about one in 2^64.
    subject: Option<u64>,
    token: Option<Token>,
    /// The number of messages that were queued before this one.
    number: u64,
    transmits: u32,
    /// The number of transmissions that are skipped because other members have sent duplicates.
    saved_sends: u32,
}

impl Item {
    /// Returns true if the message was sent as often as it has to be.
    fn is_done(&self, limit: u32) -> bool {
        self.transmits >= self.limit(limit)
    }

    /// The number of times that the message has to be sent.
    fn limit(&self, limit: u32) -> u32 {
        limit.saturating_sub(self.saved_sends)
    }

    fn rank(&self) -> Rank {
        Rank::new(self.transmits, self.bytes.len())
    }
}

/// A priority queue of the messages to gossip.
///
/// A message stays in its slot while its rank changes. So sending it moves neither its bytes nor the entry of
/// its subject in the index.
#[derive(Debug, Default)]
pub struct GossipQueue {
    slots: Vec<Option<Item>>,
    free: Vec<u32>,
    /// The slots in the order of sending, grouped by rank. No group is empty.
    order: BTreeMap<Rank, RankGroup>,
    by_subject: HashTable<u32>,
    hasher: FixedState,
    pushed: u64,
    finished: Vec<Token>,
    /// The buffer of the last replaced message, which the next message reuses.
    recycled_buffer: Vec<u8>,
    /// The newest priority message. Older ones need no tracking, because they are sent in the same packets.
    priority: Option<QueueHandle>,
}

impl GossipQueue {
    /// Makes an empty queue. The seed is secret, so that peers cannot choose names with equal hashes.
    pub fn new(seed: u64) -> Self {
        GossipQueue {
            hasher: FixedState::with_seed(seed),
            ..GossipQueue::default()
        }
    }

    /// The number of waiting messages.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns true if no message waits.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The number of sends that are left for all waiting messages, if each is sent `limit` times.
    pub(crate) fn sends_left(&self, limit: u32) -> usize {
        let of_group =
            |(rank, run): (&Rank, &RankGroup)| run.len() * limit.saturating_sub(rank.transmits()) as usize;
        self.order.iter().map(of_group).sum()
    }

    /// Queues an encoded message, which replaces any older one with the same subject. Returns a handle to it.
    pub fn push(
        &mut self,
        subject: Option<Subject<'_>>,
        bytes: Vec<u8>,
        token: Option<Token>,
    ) -> QueueHandle {
        let subject = subject.map(|subject| self.hash(subject));
        let known = subject.and_then(|subject| self.find(subject));
        self.put(subject, known, bytes, token)
    }

    /// Queues a message. `known` is the slot of an older message about the same subject, which is replaced.
    fn put(
        &mut self,
        subject: Option<u64>,
        known: Option<u32>,
        bytes: Vec<u8>,
        token: Option<Token>,
    ) -> QueueHandle {
        self.pushed += 1;
        if let Some(slot) = known {
            self.unlink(slot);
        }
        let slot = known.unwrap_or_else(|| self.free_slot());

        let item = Item {
            bytes,
            subject,
            token,
            number: self.pushed,
            transmits: 0,
            saved_sends: 0,
        };
        self.order.entry(item.rank()).or_default().push_front(slot);

        if let Some(mut replaced) = self.slots[slot as usize].replace(item) {
            self.finished.extend(replaced.token);
            replaced.bytes.clear();
            self.recycled_buffer = replaced.bytes;
        }
        if let (None, Some(subject)) = (known, subject) {
            let slots = &self.slots;
            self.by_subject
                .insert_unique(subject, slot, |&slot| subject_at(slots, slot).unwrap_or_default());
        }

        QueueHandle {
            slot,
            number: NonZeroU32::new(self.pushed as u32),
        }
    }

    /// Like [`GossipQueue::push`], but `write` encodes the message into the buffer of the last replaced one.
    /// That avoids allocations in a flood of updates.
    pub fn write(
        &mut self,
        subject: Subject<'_>,
        token: Option<Token>,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> QueueHandle {
        let bytes = self.encode(write);
        self.push(Some(subject), bytes, token)
    }

    /// Like [`GossipQueue::write`], but faster if `handle` still refers to the last message about this subject.
    pub fn rewrite(
        &mut self,
        handle: QueueHandle,
        subject: Subject<'_>,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> QueueHandle {
        let bytes = self.encode(write);
        let hash = self.hash(subject);
        let waits = self.slots.get(handle.slot as usize).and_then(Option::as_ref);
        let known = match waits {
            Some(item) if item.subject == Some(hash) => Some(handle.slot),
            _ => self.find(hash),
        };
        self.put(Some(hash), known, bytes, None)
    }

    /// Encodes a message into the memory of the last message that was replaced.
    fn encode(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.recycled_buffer);
        bytes.reserve(TYPICAL_MESSAGE_BYTES);
        write(&mut bytes);
        bytes
    }

    /// Protects the waiting message about this subject: no later message replaces it.
    pub fn detach(&mut self, subject: Subject<'_>) {
        let subject = self.hash(subject);
        let is_match = |&slot: &u32| subject_at(&self.slots, slot) == Some(subject);
        if let Ok(entry) = self.by_subject.find_entry(subject, is_match) {
            let (slot, _) = entry.remove();
            if let Some(item) = &mut self.slots[slot as usize] {
                item.subject = None;
            }
        }
    }

    /// The message with this handle, or an empty slice if it is no longer queued.
    pub fn message(&self, handle: QueueHandle) -> &[u8] {
        self.item(handle).map_or(&[], |item| &item.bytes)
    }

    fn item(&self, handle: QueueHandle) -> Option<&Item> {
        let item = self.slots.get(handle.slot as usize)?.as_ref();
        item.filter(|item| handle.refers_to(item))
    }

    /// Returns true if `selection` includes a queued message.
    pub(crate) fn has_due(&self, selection: MessageSelection, limit: u32) -> bool {
        let first = self.order.first_key_value();
        first.is_some_and(|(rank, _)| rank.transmits() < selection.sends(limit))
    }

    /// Marks a queued message as a priority update, which is gossiped at once even while routine updates are
    /// throttled (docs/internals/membership.md#eager-gossip).
    pub(crate) fn mark_priority(&mut self, handle: QueueHandle) {
        self.priority = Some(handle);
    }

    /// The handle of the queued message about this subject.
    pub(crate) fn handle_of(&self, subject: Subject<'_>) -> Option<QueueHandle> {
        let slot = self.find(self.hash(subject))?;
        let number = NonZeroU32::new(self.slots[slot as usize].as_ref()?.number as u32);
        Some(QueueHandle { slot, number })
    }

    /// Like [`GossipQueue::has_due`], for priority messages.
    pub(crate) fn has_priority(&self, selection: MessageSelection, limit: u32) -> bool {
        let item = self.priority.and_then(|handle| self.item(handle));
        item.is_some_and(|item| item.transmits < selection.sends(limit))
    }

    /// Fills `packet` with the messages that `selection` includes, and removes those that have now been sent
    /// `limit` times. Returns true if a message did not fit that would fit into the next packet.
    pub fn fill(&mut self, packet: &mut PacketBuilder, limit: u32, selection: MessageSelection) -> bool {
        self.drop_oversized(packet.whole());
        let (packed, has_backlog) = self.pack(packet, limit, selection);
        // Go in reverse, because an advanced message may join a later group that this packet has also taken
        // from.
        for &(rank, count) in packed.iter().rev() {
            self.advance(rank, count, limit);
        }
        self.shrink_if_empty();
        has_backlog
    }

    /// Drops messages that are too long for any packet, such as a very long user event, which push/pulls
    /// spread instead. They would come first in the order, and every packet would try in vain to include
    /// them.
    fn drop_oversized(&mut self, longest: usize) {
        while let Some(run) = self.order.first_entry().filter(|run| run.key().len() > longest) {
            for slot in run.remove() {
                self.retire(slot);
            }
        }
    }

    /// Reduces the transmissions of the message about this subject, because another member has sent a
    /// duplicate (`sends_saved_per_duplicate`). At least `least` transmissions remain. A message with a
    /// token keeps all of them.
    pub fn spare(&mut self, subject: Subject<'_>, limit: u32, least: usize, is_same: impl Fn(&[u8]) -> bool) {
        let subject = self.hash(subject);
        if let Some(slot) = self.find(subject) {
            self.skip_sends_if(slot, limit, least, |item| is_same(&item.bytes));
        }
    }

    /// Like [`GossipQueue::spare`], for the message with this handle, if it is still queued.
    pub(crate) fn spare_at(&mut self, handle: &mut QueueHandle, limit: impl FnOnce() -> u32, least: usize) {
        if handle.number.is_some()
            && !self.skip_sends_if(handle.slot, limit(), least, |item| handle.refers_to(item))
        {
            handle.number = None;
        }
    }

    /// Reduces the transmissions of the message in this slot, if `is_match` returns true for it. Returns true
    /// if another duplicate may reduce them further.
    fn skip_sends_if(
        &mut self,
        slot: u32,
        limit: u32,
        least: usize,
        is_match: impl Fn(&Item) -> bool,
    ) -> bool {
        let Some(Some(item)) = self.slots.get_mut(slot as usize) else {
            return false;
        };
        let least = u32::try_from(least).unwrap_or(u32::MAX);
        let saved_sends =
            (item.saved_sends + sends_saved_per_duplicate(limit, least)).min(limit.saturating_sub(least));
        if item.token.is_some() || saved_sends <= item.saved_sends || !is_match(item) {
            return false;
        }
        item.saved_sends = saved_sends;
        if item.is_done(limit) {
            self.unlink(slot);
            self.retire(slot);
            self.shrink_if_empty();
            return false;
        }
        true
    }

    /// Frees the memory of a long queue when it is empty.
    fn shrink_if_empty(&mut self) {
        if self.order.is_empty() && self.slots.capacity() > RETAINED_SLOTS {
            self.slots = Vec::new();
            self.free = Vec::new();
            self.by_subject = HashTable::new();
        }
    }

    /// Drops the messages that were sent most often, until at most `keep` messages wait. Returns the number
    /// of dropped messages.
    pub fn prune(&mut self, keep: usize) -> usize {
        let mut dropped = 0;
        while self.len() > keep {
            let last = self.order.last_entry().and_then(|run| run.get().back().copied());
            let Some(slot) = last else {
                break;
            };
            self.unlink(slot);
            self.retire(slot);
            dropped += 1;
        }
        self.shrink_if_empty();
        dropped
    }

    /// Drops the messages for which `should_keep` returns false.
    pub(crate) fn retain(&mut self, should_keep: impl Fn(&[u8]) -> bool) {
        for slot in 0..self.slots.len() as u32 {
            if self.slots[slot as usize]
                .as_ref()
                .is_some_and(|item| !should_keep(&item.bytes))
            {
                self.unlink(slot);
                self.retire(slot);
            }
        }
        self.shrink_if_empty();
    }

    /// Returns the tokens of the broadcasts whose gossip has finished since the last call.
    pub(crate) fn take_finished(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.finished)
    }

    /// Adds the messages that `selection` includes to `packet`, in order, as far as they fit.
    ///
    /// Returns each rank from which messages were taken, with their number. These are always the first
    /// messages of that rank. The second result is true if a message did not fit.
    fn pack(
        &self,
        packet: &mut PacketBuilder,
        limit: u32,
        selection: MessageSelection,
    ) -> (Vec<(Rank, usize)>, bool) {
        let most = selection.sends(limit);
        let mut packed = Vec::new();
        let mut has_backlog = false;
        let mut from = Rank::new(0, packet.remaining());

        // The search restarts after messages that are too long, or that go to another target. That happens at
        // most once for each packed message, and twice for each transmit count, which the limit keeps small.
        'ranges: loop {
            for (&rank, run) in self.order.range(from..) {
                if rank.transmits() >= most {
                    break;
                }
                if !selection.selects(rank.transmits(), limit) {
                    from = Rank::new(rank.transmits() + 1, packet.remaining());
                    continue 'ranges;
                }
                let count = run.len().min(packet.fits(rank.len()));
                for &slot in run.iter().take(count) {
                    if let Some(item) = &self.slots[slot as usize] {
                        packet.push_base(|out| out.extend_from_slice(&item.bytes));
                    }
                }
                if count > 0 {
                    packed.push((rank, count));
                }
                if count < run.len() {
                    has_backlog = true;
                    from = Rank::new(rank.transmits(), packet.remaining());
                    continue 'ranges;
                }
            }
            return (packed, has_backlog);
        }
    }

    /// Counts a transmission for the first `count` messages with this rank, and moves them to the next rank.
    fn advance(&mut self, rank: Rank, count: usize, limit: u32) {
        let btree_map::Entry::Occupied(mut run) = self.order.entry(rank) else {
            return;
        };
        let mut sent: RankGroup = if count == run.get().len() {
            run.remove()
        } else {
            run.get_mut().drain(..count).collect()
        };

        sent.retain(|&slot| {
            let item = self.slots[slot as usize].as_mut();
            let should_keep = item.is_some_and(|item| {
                item.transmits += 1;
                !item.is_done(limit)
            });
            if !should_keep {
                self.retire(slot);
            }
            should_keep
        });

        if sent.is_empty() {
            return;
        }
        match self.order.entry(rank.after_sending()) {
            btree_map::Entry::Vacant(next) => {
                next.insert(sent);
            }
            btree_map::Entry::Occupied(next) => merge(&self.slots, next.into_mut(), sent),
        }
    }

    /// Removes a message from the order of sending.
    fn unlink(&mut self, slot: u32) {
        let Some(item) = &self.slots[slot as usize] else {
            return;
        };
        if let btree_map::Entry::Occupied(mut run) = self.order.entry(item.rank()) {
            // Fast path: the replaced message is often the oldest one.
            if run.get().back() == Some(&slot) {
                run.get_mut().pop_back();
            } else {
                let at = position_in(&self.slots, run.get(), item.number);
                run.get_mut().remove(at);
            }
            if run.get().is_empty() {
                run.remove();
            }
        }
    }

    fn hash(&self, subject: Subject<'_>) -> u64 {
        match subject {
            Subject::Member(id) => self.hasher.hash_one(id),
            Subject::Node(name) => self.hasher.hash_one(name),
            // No node has an empty name, so this hash belongs to the refutation alone.
            Subject::Refutation => self.hasher.hash_one(""),
        }
    }

    fn find(&self, subject: u64) -> Option<u32> {
        let is_match = |&slot: &u32| subject_at(&self.slots, slot) == Some(subject);
        self.by_subject.find(subject, is_match).copied()
    }

    fn free_slot(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        })
    }

    /// Frees a message's slot, and reports its token. The message must already be unlinked from the order.
    fn retire(&mut self, slot: u32) {
        let Some(item) = self.slots[slot as usize].take() else {
            return;
        };
        if let Some(subject) = item.subject
            && let Ok(entry) = self.by_subject.find_entry(subject, |&other| other == slot)
        {
            entry.remove();
        }
        self.free.push(slot);
        self.finished.extend(item.token);
    }
}

/// The default minimum number of transmissions of a membership update, even if other members send duplicates.
pub(crate) const LEAST: usize = 4;

/// The number of a message's `limit` transmissions that each duplicate from another member saves; none if
/// `least` is 0.
///
/// On average a member receives as many copies as it sends. So it sends `limit / (1 + saved)` times. With a
/// `least` of 4, this is 6 times from 100 members on, and 5 times from 1,000 on. Among fewer than 100
/// members, each sends all 8 times: there is little to save, and no message has to wait for a repair.
fn sends_saved_per_duplicate(limit: u32, least: u32) -> u32 {
    limit.checked_div(least).unwrap_or_default().saturating_sub(2)
}

/// Merges messages into a group that is sorted newest first. Usually they all belong at its end.
fn merge(slots: &[Option<Item>], run: &mut RankGroup, mut sent: RankGroup) {
    let number = |slot: Option<&u32>| slot.map(|&slot| sequence_number_at(slots, slot));
    if number(sent.front()) < number(run.back()) {
        run.append(&mut sent);
        return;
    }
    for slot in sent {
        run.insert(position_in(slots, run, sequence_number_at(slots, slot)), slot);
    }
}

/// The number of messages in a run that are newer than `number`.
fn position_in(slots: &[Option<Item>], run: &RankGroup, number: u64) -> usize {
    run.partition_point(|&slot| sequence_number_at(slots, slot) > number)
}

fn sequence_number_at(slots: &[Option<Item>], slot: u32) -> u64 {
    slots[slot as usize].as_ref().map_or(0, |item| item.number)
}

fn subject_at(slots: &[Option<Item>], slot: u32) -> Option<u64> {
    slots[slot as usize].as_ref()?.subject
}

#[cfg(test)]
mod tests;
