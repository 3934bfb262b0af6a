//! Notifies the other members that this node has moved to another address.
//!
//! Each member gets the alive message with the new address. Fyrd members accept it once the old address does
//! not answer. Serf members reject it for as long as they list the old address as alive. But they accept a
//! push/pull that lists this node twice: first as left, then as alive at the new address.
//!
//! So this node pings the members a moment later. A Fyrd member that lists the new address puts a digest or a
//! turn number into its ack (docs/internals/protocol.md#a15-probe-cycle). A member that answers without them
//! gets the push/pull.
//!
//! Serf's coalescer drops that pair of leave and join events. So the push/pull ends with a change of the
//! metadata, which Serf's handlers get as an update.
//!
//! Serf ignores the leave of a member that it lists as failed. If its reply shows that, a second push/pull
//! first revives this node at the old address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::bounds::MAX_PARALLEL_JOINS;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::members::{Facts, Members, Record, State};
use crate::swim::pending::{Exchange, Purpose};
use crate::swim::timers::Timer;
use crate::swim::{Context, encoded};
use crate::time::Time;
use crate::wire::META_MAX;
use crate::wire::message::{Ack, PushNodeState, PushPull};

/// The number of members that get a packet at once, and the pause before the next ones.
const PACKETS_PER_BATCH: usize = 50;
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The number of pings to a member.
const MAX_PINGS: u32 = 3;

/// After this time, Serf's members accept the new address without a push/pull.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of old addresses that are remembered.
const MAX_OLD_ADDRS: usize = 8;

/// A member that may still list the old address.
#[derive(Debug)]
struct MoveNotice {
    facts: Arc<Facts>,
    /// The number of packets sent to the member. All but the first include a ping.
    sent: u32,
    due: Time,
}

/// Sends each member a notice of this node's move, and tracks which ones still list the old address.
#[derive(Debug, Default)]
pub struct MoveNotices {
    /// The members that have not confirmed the new address, by the sequence number of their pings.
    open: BTreeMap<u32, MoveNotice>,
    /// True if members are pinged to find out whether they have accepted the new address.
    sends_pings: bool,
    /// The members that still need the push/pull.
    awaiting_push_pull: Vec<Arc<Facts>>,
    running_push_pulls: usize,
    deadline: Time,
    /// The addresses that this node has left, the latest last.
    old_addrs: Vec<SocketAddr>,
    /// True if this node may still answer at an old address. Members that do not confirm the move then get
    /// the push/pull, too. Once members have known such an address, this stays true for all later moves, even
    /// if the address vanishes.
    old_addr_answers: bool,
    /// While an old address answers: the members that have confirmed the move or received the push/pull, each with
    /// its incarnation, because after a restart it may learn the old address again. `None` if no member has known such
    /// an address.
    confirmed: Option<BTreeMap<Arc<str>, u32>>,
}

impl MoveNotices {
    /// Notes an address that this node has left. Call this before [`MoveNotices::begin`].
    pub(crate) fn note_old_addr(&mut self, addr: SocketAddr, old_addr_answers: bool) {
        self.old_addrs.retain(|old| *old != addr);
        self.old_addrs
            .drain(..self.old_addrs.len().saturating_sub(MAX_OLD_ADDRS - 1));
        self.old_addrs.push(addr);
        let earlier_answers = self.confirmed.take().is_some();
        self.old_addr_answers = old_addr_answers || earlier_answers;
    }

    /// Checks whether an address that this node has left is local again, and so answers. Call this when the
    /// host's addresses have changed.
    pub(crate) fn note_addresses(&mut self, is_local: impl Fn(SocketAddr) -> bool) {
        if self.old_addrs.iter().copied().any(is_local) {
            self.old_addr_answers = true;
            self.confirmed.get_or_insert_default();
        }
    }

    /// Returns true if this node itself has advertised this address, so that an entry with it is no name
    /// conflict.
    pub(crate) fn is_old_addr(&self, addr: SocketAddr) -> bool {
        self.old_addrs.contains(&addr)
    }

    /// Starts to notify a member that has missed the move.
    pub(crate) fn add(&mut self, cx: &mut Context<'_>, members: &Members, facts: Arc<Facts>) {
        if self.open.values().all(|notice| notice.facts.name != facts.name) {
            self.sends_pings = true;
            self.deadline = cx.now + MOVE_TIMEOUT;
            self.open_notice(cx, facts);
            self.tick(cx, members);
        }
    }

    /// Notifies a member that pings this node and has not confirmed the move. While the old address answers,
    /// that member would take the new one for a name conflict.
    pub(crate) fn note_ping(&mut self, cx: &mut Context<'_>, members: &Members, name: &str) {
        if let Some(confirmed) = &mut self.confirmed
            && self.open.is_empty()
            && self.running_push_pulls == 0
            && !cx.is_me(name)
            && let Some(record) = members.by_name(name)
            && confirmed.get(name) != Some(&record.incarnation)
        {
            confirmed.retain(|name, _| members.find(name).is_some());
            self.add(cx, members, Arc::clone(&record.facts));
        }
    }

    /// Sends a push/pull that revives and then moves this node, to a member that lists it as failed at the
    /// address of `listed`.
    pub(crate) fn revive(&mut self, cx: &mut Context<'_>, members: &Members, to: SocketAddr, listed: &Facts) {
        if let Some(me) = members
            .own()
            .filter(|me| me.state == State::Alive && !members.is_withdrawn)
        {
            self.running_push_pulls += 1;
            let timeout = cx.config.profile.tcp_timeout;
            cx.dial(
                Exchange::MoveNotice(None),
                to,
                encode_move(me, Some(listed)),
                timeout,
            );
        }
    }

    /// Starts to notify all live members. With `may_have_serf`, those that run Serf also get a push/pull.
    pub fn begin(&mut self, cx: &mut Context<'_>, members: &Members, may_have_serf: bool) {
        self.open.clear();
        self.awaiting_push_pull.clear();
        self.confirmed = self.old_addr_answers.then(BTreeMap::new);
        self.sends_pings = self.old_addr_answers || may_have_serf;
        self.deadline = cx.now + MOVE_TIMEOUT;
        for record in members.live() {
            if !cx.is_me(&record.facts.name) {
                self.open_notice(cx, Arc::clone(&record.facts));
            }
        }
        self.tick(cx, members);
    }

    fn open_notice(&mut self, cx: &mut Context<'_>, facts: Arc<Facts>) {
        let seq_no = cx.pending_requests.open(Purpose::MoveNotice);
        let notice = MoveNotice {
            facts,
            sent: 0,
            due: cx.now,
        };
        self.open.insert(seq_no, notice);
    }

    /// Sends the packets that are due.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        let Some(me) = members
            .own()
            .filter(|me| me.state == State::Alive && !members.is_withdrawn)
        else {
            self.open.clear();
            return;
        };

        let now = cx.now;
        let timeout = cx.config.profile.probe_timeout;
        let silent = self
            .open
            .extract_if(.., |_, notice| notice.sent > MAX_PINGS && notice.due <= now);
        let silent: Vec<Arc<Facts>> = silent.map(|(_, notice)| notice.facts).collect();
        if self.old_addr_answers {
            self.awaiting_push_pull.splice(..0, silent);
            self.start_push_pulls(cx, members);
        }

        let due = self.open.iter_mut().filter(|(_, notice)| notice.due <= now);
        for (&seq_no, notice) in due.take(PACKETS_PER_BATCH) {
            let mut packet = PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead);
            if notice.sent > 0 {
                packet.push_base(|out| cx.config.facts.ping(&notice.facts.name, seq_no).encode(out));
            }
            packet.push_base(|out| me.facts.alive(me.incarnation).encode(out));
            cx.send(&notice.facts, packet.finish());

            // Wait longer after the first packet, because Fyrd members ping the old address for one probe
            // timeout.
            notice.due = now
                + if notice.sent == 0 {
                    timeout * 3 / 2
                } else {
                    timeout
                };
            notice.sent += 1;
        }

        if !self.sends_pings {
            self.open.retain(|_, notice| notice.sent == 0);
        }
        if let Some(next) = self.open.values().map(|notice| notice.due).min() {
            cx.timers
                .set(next.max(cx.now + BATCH_INTERVAL), Timer::MoveNotice);
        }
    }

    /// Handles the ack of a notified member: it either confirms the move, or shows that the member needs the
    /// push/pull.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, members: &Members, ack: &Ack<'_>) {
        let lists_new = ack.is_from_fyrd();
        // An ack without any payload may come from a Fyrd member that is still checking the old address.
        let is_conclusive =
            |notice: &MoveNotice| lists_new || !ack.payload.is_empty() || notice.sent > MAX_PINGS;
        if !self.open.get(&ack.seq_no).is_some_and(is_conclusive) {
            return;
        }
        cx.pending_requests.close(ack.seq_no);
        let Some(notice) = self.open.remove(&ack.seq_no) else {
            return;
        };
        if lists_new {
            self.note_confirmed(members, &notice.facts.name);
        } else {
            self.awaiting_push_pull.push(notice.facts);
            self.start_push_pulls(cx, members);
        }
    }

    /// Records that a member lists the new address. Any other member is notified again when it next pings
    /// this node.
    pub(crate) fn note_confirmed(&mut self, members: &Members, name: &str) {
        if let Some(confirmed) = &mut self.confirmed
            && let Some(record) = members.by_name(name)
        {
            confirmed.insert(Arc::clone(&record.facts.name), record.incarnation);
        }
    }

    /// Counts a push/pull as finished, and starts the next one.
    pub fn end_dial(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.running_push_pulls = self.running_push_pulls.saturating_sub(1);
        self.start_push_pulls(cx, members);
    }

    fn start_push_pulls(&mut self, cx: &mut Context<'_>, members: &Members) {
        let me = match members.own() {
            Some(me) if cx.now < self.deadline && !members.is_withdrawn => me,
            _ => {
                self.awaiting_push_pull.clear();
                return;
            }
        };
        while self.running_push_pulls < MAX_PARALLEL_JOINS
            && let Some(member) = self.awaiting_push_pull.pop()
        {
            self.running_push_pulls += 1;
            let to = member.socket();
            cx.dial(
                Exchange::MoveNotice(Some(member)),
                to,
                encode_move(me, None),
                cx.config.profile.tcp_timeout,
            );
        }
    }

    /// The number of members that may still list the old address.
    pub fn count(&self) -> usize {
        self.open.len() + self.awaiting_push_pull.len()
    }
}

/// Encodes a push/pull that lists this node as left, and then as alive in its current incarnation. With
/// `revived`, it first lists this node as alive at that old address. Otherwise it adds a metadata update,
/// which after a failure would hide the join from handlers.
fn encode_move(me: &Record, revived: Option<&Facts>) -> Vec<u8> {
    let before = me.incarnation.saturating_sub(1);
    // Serf compares the metadata byte by byte, and ignores anything after the tags. So padding causes an
    // update.
    let meta = &*me.facts.meta;
    let padded = if meta.len() < META_MAX {
        [meta, b" "].concat()
    } else {
        Vec::new()
    };

    let entries = [
        revived.map(|old| (old, meta, State::Alive, before)),
        Some((&*me.facts, meta, State::Left, before)),
        revived
            .is_none()
            .then_some((&*me.facts, &*padded, State::Alive, before)),
        Some((&*me.facts, meta, State::Alive, me.incarnation)),
    ];
    let nodes = entries
        .into_iter()
        .flatten()
        .map(|(at, meta, state, incarnation)| PushNodeState {
            name: &me.facts.name,
            addr: at.addr.as_bytes(),
            port: at.port,
            meta,
            incarnation,
            state: state.code(),
            vsn: &me.facts.vsn,
        });

    let message = PushPull {
        join: false,
        nodes: nodes.collect(),
        user_state: &[],
        ..PushPull::default()
    };
    encoded(|out| message.encode(out))
}
