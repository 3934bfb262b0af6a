//! Tells the other members that this node has moved to another address.
//!
//! Each member gets the alive message with the new address. Fyrd's members accept it once the old address does not
//! answer. Serf's members refuse it for as long as they list the old address as alive. But they accept a push/pull that
//! lists this node twice: first as left, then as alive at the new address.
//!
//! So this node pings the members a moment later. A member that lists the new address answers with a digest or a turn
//! (docs/internals/protocol.md#a15-probe-cycle). A member that answers without them gets the push/pull.
//!
//! Serf's coalescer drops that pair of events, so the list ends with a change of the metadata, which its handlers get as an
//! update.
//!
//! Serf ignores the leave of a member that it lists as failed. If its answer shows that, a second push/pull first revives
//! this node at the old address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::bounds::MAX_PARALLEL_JOINS;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::members::{Facts, Members, Record, State};
use crate::swim::questions::{Exchange, Purpose};
use crate::swim::timers::Timer;
use crate::swim::{Context, encoded};
use crate::time::Time;
use crate::wire::META_MAX;
use crate::wire::message::{Ack, PushNodeState, PushPull, RefusedNodes};

/// The number of members that get a packet at once, and the pause before the next ones.
const AT_ONCE: usize = 50;
const PAUSE: Duration = Duration::from_millis(10);

/// The number of pings to a member.
const PINGS: u32 = 3;

/// After this time, Serf's members accept the new address without a push/pull.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of old addresses that are remembered.
const LEFT_MAX: usize = 8;

/// A member that may still list the old address.
#[derive(Debug)]
struct Call {
    facts: Arc<Facts>,
    /// The packets that it got. All but the first have a ping.
    sent: u32,
    due: Time,
}

/// Answers the question which members still list the old address of this node.
#[derive(Debug, Default)]
pub struct Calls {
    /// By the sequence number of the pings.
    open: BTreeMap<u32, Call>,
    /// True if members are pinged.
    asks: bool,
    /// The members that still need the push/pull.
    refusing: Vec<Arc<Facts>>,
    dialling: usize,
    until: Time,
    /// The addresses that this node has left, the latest last.
    left: Vec<SocketAddr>,
    /// True if this node may still answer at one of them. Then members that do not confirm the move get the push/pull, too.
    /// Once members have known such an address, this stays true for all later moves, even if the address vanishes.
    old_answers: bool,
    /// In that case, the members that have confirmed the move or taken the push/pull. `None` if no member has known the
    /// old address.
    told: Option<BTreeSet<Arc<str>>>,
}

impl Calls {
    /// Notes an address that this node has left. Call this before [`Calls::begin`].
    pub(crate) fn note_left(&mut self, addr: SocketAddr, old_answers: bool) {
        self.left.retain(|left| *left != addr);
        self.left.drain(..self.left.len().saturating_sub(LEFT_MAX - 1));
        self.left.push(addr);
        let earlier_answers = self.told.take().is_some();
        self.old_answers = old_answers || earlier_answers;
    }

    /// Call this when the host's addresses have changed. An address that this node has left may answer again.
    pub(crate) fn note_addresses(&mut self, is_local: impl Fn(SocketAddr) -> bool) {
        if self.left.iter().copied().any(is_local) {
            self.old_answers = true;
            self.told.get_or_insert_default();
        }
    }

    /// Returns true if no other agent can have this node's name at this address.
    pub(crate) fn has_left(&self, addr: SocketAddr) -> bool {
        self.left.contains(&addr)
    }

    /// Tells a member that has missed the move.
    pub(crate) fn add(&mut self, cx: &mut Context<'_>, members: &Members, facts: Arc<Facts>) {
        if self.open.values().all(|call| call.facts.name != facts.name) {
            (self.asks, self.until) = (true, cx.now + MOVE_TIMEOUT);
            let (sent, due) = (0, cx.now);
            self.open
                .insert(cx.questions.open(Purpose::Call), Call { facts, sent, due });
            self.tick(cx, members);
        }
    }

    /// Tells a member that was out of touch during the move. While the old address answers, it would take the new one for
    /// a name conflict.
    pub(crate) fn note_ping(&mut self, cx: &mut Context<'_>, members: &Members, name: &str) {
        if let Some(told) = &mut self.told
            && self.open.is_empty()
            && self.dialling == 0
            && !told.contains(name)
            && let Some(record) = members.by_name(name).filter(|_| !cx.is_me(name))
        {
            told.retain(|told| members.find(told).is_some());
            self.add(cx, members, Arc::clone(&record.facts));
        }
    }

    /// Moves this node in the list of a member that has it as failed at the address of `listed`.
    pub(crate) fn revive(&mut self, cx: &mut Context<'_>, members: &Members, to: SocketAddr, listed: &Facts) {
        if let Some(me) = members
            .own()
            .filter(|me| me.state == State::Alive && !members.is_withdrawn)
        {
            self.dialling += 1;
            let timeout = cx.config.profile.tcp_timeout;
            cx.dial(Exchange::Call(None), to, move_list(me, Some(listed)), timeout);
        }
    }

    /// Tells all members. With `may_have_serf`, those that run Serf get a push/pull.
    pub fn begin(&mut self, cx: &mut Context<'_>, members: &Members, may_have_serf: bool) {
        self.open.clear();
        self.refusing.clear();
        self.told = self.old_answers.then(BTreeSet::new);
        (self.asks, self.until) = (self.old_answers || may_have_serf, cx.now + MOVE_TIMEOUT);
        let others = members
            .iter()
            .filter(|record| !record.state.is_gone() && !cx.config.facts.name.eq(&record.facts.name));
        for record in others {
            let call = Call {
                facts: Arc::clone(&record.facts),
                sent: 0,
                due: cx.now,
            };
            self.open.insert(cx.questions.open(Purpose::Call), call);
        }
        self.tick(cx, members);
    }

    /// Sends the packets that are due.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        let Some(me) = members
            .own()
            .filter(|me| me.state == State::Alive && !members.is_withdrawn)
        else {
            return self.open.clear();
        };
        let (now, timeout) = (cx.now, cx.config.profile.probe_timeout);
        let silent = self
            .open
            .extract_if(.., |_, call| call.sent > PINGS && call.due <= now);
        let silent: Vec<Arc<Facts>> = silent.map(|(_, call)| call.facts).collect();
        if self.old_answers {
            self.refusing.splice(..0, silent);
            self.dial(cx, members);
        }
        let due = self.open.iter_mut().filter(|(_, call)| call.due <= now);
        for (&seq_no, call) in due.take(AT_ONCE) {
            let mut packet = PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead);
            if call.sent > 0 {
                packet.push_base(|out| cx.config.facts.ping(&call.facts.name, seq_no).encode(out));
            }
            packet.push_base(|out| me.facts.alive(me.incarnation).encode(out));
            cx.send(&call.facts, packet.finish());
            // Fyrd's members ask the old address for the length of the timeout.
            call.due = now + if call.sent == 0 { timeout * 3 / 2 } else { timeout };
            call.sent += 1;
        }
        if !self.asks {
            self.open.retain(|_, call| call.sent == 0);
        }
        if let Some(next) = self.open.values().map(|call| call.due).min() {
            cx.timers.set(next.max(cx.now + PAUSE), Timer::Call);
        }
    }

    /// A member has answered a ping.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, members: &Members, ack: &Ack<'_>) {
        let lists_new = ack.is_from_fyrd();
        // An ack without any payload may come from a member of Fyrd that still asks the old address.
        let is_clear = |call: &Call| lists_new || !ack.payload.is_empty() || call.sent > PINGS;
        if !self.open.get(&ack.seq_no).is_some_and(is_clear) {
            return;
        }
        cx.questions.close(ack.seq_no);
        let Some(call) = self.open.remove(&ack.seq_no) else {
            return;
        };
        if lists_new {
            self.note_told(&call.facts);
        } else {
            self.refusing.push(call.facts);
            self.dial(cx, members);
        }
    }

    /// Notes that a member lists the new address. Any other gets another call at its next ping.
    pub(crate) fn note_told(&mut self, member: &Facts) {
        if let Some(told) = &mut self.told {
            told.insert(Arc::clone(&member.name));
        }
    }

    /// A push/pull has ended.
    pub fn end_dial(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.dialling = self.dialling.saturating_sub(1);
        self.dial(cx, members);
    }

    fn dial(&mut self, cx: &mut Context<'_>, members: &Members) {
        let Some(me) = members
            .own()
            .filter(|_| cx.now < self.until && !members.is_withdrawn)
        else {
            return self.refusing.clear();
        };
        while self.dialling < MAX_PARALLEL_JOINS
            && let Some(member) = self.refusing.pop()
        {
            self.dialling += 1;
            let to = member.socket();
            cx.dial(
                Exchange::Call(Some(member)),
                to,
                move_list(me, None),
                cx.config.profile.tcp_timeout,
            );
        }
    }

    /// The number of members that may still list the old address.
    pub fn count(&self) -> usize {
        self.open.len() + self.refusing.len()
    }
}

/// A push/pull that lists this node as left, and in its current incarnation as alive. With `revived`, it first lists
/// this node as alive at that old address. Otherwise it adds an update, which after a failure would hide the join
/// from handlers.
fn move_list(me: &Record, revived: Option<&Facts>) -> Vec<u8> {
    let before = me.incarnation.saturating_sub(1);
    // Serf compares the bytes of metadata, and reads nothing behind the tags.
    let meta = &*me.facts.meta;
    let padded = if meta.len() < META_MAX {
        [meta, b" "].concat()
    } else {
        Vec::new()
    };
    let entries = [
        revived.map(|old| (old, meta, State::Alive, before)),
        Some((&*me.facts, meta, State::Left, before)),
        Some((&*me.facts, &*padded, State::Alive, before)).filter(|_| revived.is_none()),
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
        refused: RefusedNodes::default(),
    };
    encoded(|out| message.encode(out))
}
