//! The members as users see them. This layer keeps members that are gone for longer than the SWIM layer does.
//!
//! The status of a member has two sources. The SWIM layer finds out which members are alive
//! ([`MemberList::joined`], [`MemberList::gone`]). Intents tell which members leave on purpose
//! ([`MemberList::take_join`], [`MemberList::take_leave`]). An intent may arrive before the SWIM layer first
//! reports its member. So the newest intents about unknown names are kept for a while.

mod inherited;
mod lost;
mod restart;
mod unlisted;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info, warn};

use super::context::Context;
use super::coordinate::Coordinates;
use super::memory::{MemberRecord, Record};
use super::types::{Event, MemberEventKind};
use super::{Ask, Timer};
use crate::bounds::MAX_MEMBERS;
use crate::names::{Id, NameTable, Named};
use crate::serf::types::{Member, MemberStatus, Tags};
use crate::serf::{limits, tags};
use crate::swim::members::{Facts, State};
use crate::time::Time;
use crate::wire::decode_tags;
use crate::wire::near::{address_near, has_own_tag};
use inherited::Inherited;
use lost::Lost;

/// The number of intents about unknown members that are remembered.
pub const MAX_RECENT_INTENTS: usize = 1 << 14;

/// The time after a leave in which a member may be only restarting.
const RESTART_TIME: Duration = Duration::from_secs(120);

/// One member.
#[derive(Clone, Debug)]
pub struct MemberEntry {
    pub facts: Arc<Facts>,
    pub status: MemberStatus,
    /// The Lamport time of the last intent that was accepted.
    pub status_ltime: u64,
    /// The time at which the member joined, in seconds since the start of the clock. Four bytes fit beside
    /// `status`.
    pub came: u32,
}

impl Named for MemberEntry {
    fn name(&self) -> &str {
        &self.facts.name
    }
}

impl MemberEntry {
    /// A live member about which no intent is known.
    pub fn met(facts: &Arc<Facts>) -> Self {
        MemberEntry {
            facts: Arc::clone(facts),
            status: MemberStatus::Alive,
            status_ltime: 0,
            came: 0,
        }
    }

    /// The member as it is at this moment, in the form for listeners.
    pub fn snapshot(&self) -> Member {
        let vsn = self.facts.vsn;
        Member {
            name: Arc::clone(&self.facts.name),
            addr: self.facts.addr,
            port: self.facts.port,
            tags: tags::read(&self.facts.meta),
            status: self.status,
            protocol: [vsn[0], vsn[1], vsn[2]],
            delegate: [vsn[3], vsn[4], vsn[5]],
        }
    }

    /// The snapshot of a member with these facts and this status.
    fn shown_as(facts: &Arc<Facts>, status: MemberStatus) -> Arc<Member> {
        let met = MemberEntry::met(facts).snapshot();
        Arc::new(Member { status, ..met })
    }

    pub fn is_gone(&self) -> bool {
        matches!(self.status, MemberStatus::Left | MemberStatus::Failed)
    }
}

/// Converts a time to the form of [`MemberEntry::came`].
fn seconds(at: Time) -> u32 {
    u32::try_from(at.since(Time::ZERO).as_secs()).unwrap_or(u32::MAX)
}

/// Encodes tags for the store, if they fit.
fn encode(all: &Tags) -> Option<Box<[u8]>> {
    tags::write(all, *limits::SERF_PROTOCOLS.end())
        .ok()
        .map(Vec::into)
}

/// Marks a record for the store by a tag. The other tags stay if they fit.
fn with_tag(facts: &Facts, key: &str, value: String) -> Facts {
    let mark = Tags::from([(key.to_owned(), value)]);
    let mut all = tags::read(&facts.meta);
    all.extend(mark.clone());
    Facts {
        meta: encode(&all).or_else(|| encode(&mark)).unwrap_or_default(),
        ..facts.clone()
    }
}

pub type Members = NameTable<MemberEntry>;

/// The id of a member in the list.
pub(super) type MemberId = Id<MemberEntry>;

/// The newest intent about a name that no member had when the intent arrived.
#[derive(Clone, Copy, Debug)]
struct EarlyIntent {
    ltime: u64,
    leaves: bool,
    /// True if a peer has reported that this leave is over. If the SWIM layer reports the node all the same,
    /// the node has returned.
    is_over: bool,
    heard: Time,
}

impl EarlyIntent {
    /// Returns true if this intent is newer than an intent with the time `status_ltime`. A push/pull carries
    /// the time of a leave under way, but not that the intent is a leave. So if the times are equal, the
    /// leave counts.
    fn follows(&self, status_ltime: u64) -> bool {
        self.ltime > status_ltime || (self.is_over && self.ltime == status_ltime)
    }
}

/// All members and their status.
#[derive(Debug)]
pub(super) struct MemberList {
    table: Members,
    /// The failed and left members, each with the time since which it is gone. This table saves a search of
    /// all members.
    gone_since: BTreeMap<MemberId, Time>,
    /// The members that have left by themselves, with the times, until an operator forces them to leave.
    departures: VecDeque<(Time, Arc<str>)>,
    /// Failed or left members that are back, but only by the word of other members. The value is the state of
    /// the member that listeners still know.
    unannounced: BTreeMap<MemberId, MemberEntry>,
    /// The number of unannounced members that have answered since the start.
    answered: u64,
    /// The number of times that a member began to leave, or stayed after all. As in Serf, neither is an
    /// event.
    pub silent_changes: u64,
    early_intents: BTreeMap<Box<str>, EarlyIntent>,
    /// The members that were alive in the last run and have not been met yet. The list is emptied when they
    /// are listed as gone.
    absent: BTreeMap<Arc<str>, MemberRecord>,
    lost: Lost,
    inherited: Inherited,
    /// The time at which this node last met another member after being alone.
    company_since: u32,
    /// True if a peer has sent its whole state in a push/pull.
    has_merged: bool,
    pub coordinates: Coordinates,
}

impl MemberList {
    pub fn new(coordinates: Coordinates, seed: u64) -> MemberList {
        MemberList {
            table: Members::new(seed),
            gone_since: BTreeMap::new(),
            departures: VecDeque::new(),
            unannounced: BTreeMap::new(),
            answered: 0,
            silent_changes: 0,
            early_intents: BTreeMap::new(),
            absent: BTreeMap::new(),
            lost: Lost::default(),
            inherited: Inherited::default(),
            company_since: 0,
            has_merged: false,
            coordinates,
        }
    }

    /// Replaces the list by the members of a cluster that formed without messages. There are no events and no
    /// records.
    pub fn acquaint(&mut self, members: &Members) {
        self.table = members.clone();
        self.has_merged = true;
    }

    pub fn find(&self, name: &str) -> Option<(MemberId, &MemberEntry)> {
        let id = self.table.find(name)?;
        Some((id, self.table.get(id)?))
    }

    pub fn get(&self, id: MemberId) -> Option<&MemberEntry> {
        self.table.get(id)
    }

    /// The current status of a member. Listeners may not know it yet.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.table.by_name(name).map(|entry| entry.status)
    }

    pub fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        self.table.values()
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// The number of members that are not gone, including this node.
    pub fn here(&self) -> usize {
        self.table.len().saturating_sub(self.gone_since.len())
    }

    /// Returns true if there are other members, and at least one peer has sent its whole state.
    pub fn has_company(&self) -> bool {
        self.has_merged && self.here() > 1
    }

    /// Returns true if a peer has sent its whole state in a push/pull.
    pub fn has_merged(&self) -> bool {
        self.has_merged
    }

    /// Returns true if there is another live member that can receive a broadcast.
    pub fn has_peers(&self, cx: &Context) -> bool {
        let mut alive = self.iter().filter(|entry| entry.status == MemberStatus::Alive);
        alive.any(|entry| !cx.is_me(&entry.facts.name))
    }

    /// The number of members that have failed, or of those that have left. A member that is back but not announced
    /// also counts with its old status, which listeners know.
    pub fn count_gone(&self, status: MemberStatus) -> usize {
        let gone = self.gone_since.keys().filter_map(|&id| self.table.get(id));
        let entries = gone.chain(self.unannounced.values());
        entries.filter(|entry| entry.status == status).count()
    }

    /// All members by name, with the status that listeners know.
    pub fn snapshots(&self) -> Vec<Arc<Member>> {
        let shown = self.table.iter().map(|(id, entry)| {
            let known = self.unannounced.get(&id).unwrap_or(entry);
            MemberEntry::shown_as(&entry.facts, known.status)
        });
        let mut members: Vec<_> = shown.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// A counter that grows with each change of [`MemberList::snapshots`], and sometimes without one.
    pub fn version(&self) -> u64 {
        self.table.changes() + self.answered + self.inherited.changes
    }

    /// The failed members, each with the time of its failure.
    pub fn failed(&self) -> impl Iterator<Item = (&Arc<Facts>, Time)> {
        let gone = self
            .gone_since
            .iter()
            .filter_map(|(&id, &since)| Some((self.table.get(id)?, since)));
        gone.filter(|(entry, _)| entry.status == MemberStatus::Failed)
            .map(|(entry, since)| (&entry.facts, since))
    }

    /// Returns true if this member has failed, or was reaped and is still dialled.
    pub fn is_failed_or_lost(&self, name: &str) -> bool {
        self.status_of(name) == Some(MemberStatus::Failed) || self.lost.get(name).is_some()
    }

    /// Returns true if this member of the last run was met at a new address, and a member that is still missing may
    /// have its old one.
    pub fn may_have_swapped(&self, name: &str) -> bool {
        let (Some(record), Some(entry)) = (self.absent.get(name), self.table.by_name(name)) else {
            return false;
        };
        let old = record.facts.socket();
        old != entry.facts.socket() && self.at(old).is_none() && self.missing().next().is_some()
    }

    /// The member at an address. Members that have left do not count: a node there may come back without an
    /// announcement.
    pub fn at(&self, addr: SocketAddr) -> Option<&Arc<str>> {
        let mut there = self.iter().filter(|entry| entry.status != MemberStatus::Left);
        let member = there.find(|entry| entry.facts.socket() == addr)?;
        Some(&member.facts.name)
    }

    /// The live member at an address.
    pub fn living_at(&self, addr: SocketAddr) -> Option<&Arc<str>> {
        let member = self
            .iter()
            .find(|entry| !entry.is_gone() && entry.facts.socket() == addr)?;
        Some(&member.facts.name)
    }

    /// The members by the addresses that they have for hosts near this one. This node may be one of them.
    pub fn near(&self, cx: &Context) -> BTreeMap<SocketAddr, Arc<str>> {
        let own = self.table.by_name(&cx.facts.name);
        let own = own.map(|own| decode_tags(&own.facts.meta)).unwrap_or_default();
        let there = self.iter().filter(|entry| entry.status != MemberStatus::Left);
        let tagged = there
            .map(|entry| &entry.facts)
            .filter(|facts| has_own_tag(&facts.meta));
        tagged
            .filter_map(|facts| Some((address_near(&own, &facts.meta)?, Arc::clone(&facts.name))))
            .collect()
    }

    /// The name of the member that is or was at this address. If there is none, the address as text.
    pub fn name_at(&self, addr: SocketAddr) -> Arc<str> {
        let absent = self.absent.values().map(|record| &record.facts);
        let mut known = self.iter().map(|entry| &entry.facts).chain(absent);
        let there = known.find(|facts| facts.socket() == addr);
        there.map_or_else(|| addr.to_string().into(), |facts| Arc::clone(&facts.name))
    }

    /// The time at which a live member joined, or since which a member is gone.
    pub fn since(&self, name: &str) -> Option<Time> {
        let (id, entry) = self.find(name)?;
        let came = Time::ZERO + Duration::from_secs(entry.came.into());
        Some(self.gone_since.get(&id).copied().unwrap_or(came))
    }

    /// The record of a member for the store, without the incarnation, which the SWIM layer adds.
    pub fn record_of(&self, now: Time, name: &str) -> Option<MemberRecord> {
        let (_, entry) = self.find(name)?;
        Some(MemberRecord {
            facts: Arc::clone(&entry.facts),
            incarnation: 0,
            status: entry.status,
            status_ltime: entry.status_ltime,
            since: self.since(name).unwrap_or(now),
        })
    }

    /// Call this when the SWIM layer has found a node that was not alive.
    ///
    /// Returns true if the node has to answer before listeners get its join event. That is so if the node was
    /// gone, and only other members say that it is back.
    pub fn joined(&mut self, cx: &mut Context, facts: &Arc<Facts>, is_news: bool) -> bool {
        let mut came = seconds(cx.now);
        if self.here() <= 1 && !cx.is_me(&facts.name) {
            self.company_since = came;
        }
        let mut is_doubtful = false;
        let id = if let Some(id) = self.table.find(&facts.name) {
            if let Some(entry) = self.table.get_mut(id) {
                // A member that was cut off may still report the node as it was before its leave.
                let has_left = entry.status == MemberStatus::Left && !is_news;
                is_doubtful = has_left || entry.status == MemberStatus::Failed;
                if is_doubtful {
                    self.unannounced.insert(id, entry.clone());
                }
                entry.facts = Arc::clone(facts);
                entry.status = MemberStatus::Alive;
                entry.came = came;
            }
            self.gone_since.remove(&id);
            id
        } else {
            let intent = self.early_intents.get(&*facts.name);
            let leaves = intent.is_some_and(|intent| intent.leaves && !intent.is_over);
            let ltime = intent.map_or(0, |intent| intent.ltime);
            // The node has not joined again since this node's last run, so it keeps the join time from that
            // run.
            if let Some(record) = self.absent.get(&facts.name)
                && ltime <= record.status_ltime
            {
                came = came.min(seconds(record.since));
            }
            let entry = MemberEntry {
                facts: Arc::clone(facts),
                status: if leaves {
                    MemberStatus::Leaving
                } else {
                    MemberStatus::Alive
                },
                status_ltime: ltime,
                came,
            };
            self.lost.forget(&facts.name);
            self.inherited.take(&facts.name);
            self.make_room(cx);
            self.table.insert(entry)
        };
        self.record(cx, id);
        if is_doubtful {
            debug!(target: "serf", "{} is reported alive; waiting for it to answer", facts.name);
        } else {
            self.announce(cx, MemberEventKind::Join, id, "");
        }
        is_doubtful
    }

    /// Call this after this node has joined other members. If it was alone before, its own join time becomes
    /// the time when it met them.
    pub fn came_back(&mut self, cx: &Context) {
        let id = self.table.find(&cx.facts.name);
        if let Some(me) = id.and_then(|id| self.table.get_mut(id)) {
            me.came = me.came.max(self.company_since);
        }
    }

    /// Call this when a member answers whose return only other members had reported. Listeners get its join event.
    pub fn answered(&mut self, cx: &mut Context, facts: &Facts) {
        let id = self.table.find(&facts.name);
        if let Some(id) = id.filter(|id| self.unannounced.remove(id).is_some()) {
            self.answered += 1;
            self.announce(cx, MemberEventKind::Join, id, "");
        }
    }

    /// Call this when the SWIM layer has found that a member is gone.
    ///
    /// Serf lists a member as failed if it has missed the leave intent. Here, the member's own death message
    /// (`State::Left`) counts as a leave, too.
    pub fn gone(&mut self, cx: &mut Context, facts: &Facts, gone: State) {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let known = self.unannounced.remove(&id);
        let is_known_as = |status| known.as_ref().is_some_and(|known| known.status == status);
        let intent = self.early_intents.get(&*facts.name);
        let left_before = intent.is_some_and(|intent| intent.is_over && intent.follows(entry.status_ltime));
        let (status, kind) = match (entry.status, gone) {
            (status, _) if is_known_as(Left) => {
                debug!(target: "serf", "{} had not rejoined ({status:?}): it has left", facts.name);
                (Left, None)
            }
            (Left, _) | (Failed, State::Dead | State::Suspect | State::Alive) => return,
            (Leaving, _) | (_, State::Left) => (Left, Some(MemberEventKind::Leave)),
            (Alive, _) if left_before => (Left, Some(MemberEventKind::Leave)),
            // Listeners know the member as failed already, so there is no event.
            (Alive, _) if is_known_as(Failed) => {
                debug!(target: "serf", "{} failed again before it answered", facts.name);
                (Failed, None)
            }
            (Alive, _) => (Failed, Some(MemberEventKind::Failed)),
        };
        if let Some(known) = known.filter(|known| known.status == Left) {
            (entry.facts, entry.came) = (known.facts, known.came);
        }
        if !entry.is_gone() {
            self.gone_since.insert(id, cx.now);
        }
        entry.status = status;
        if kind.is_some() && gone == State::Left {
            while self
                .departures
                .pop_front_if(|(at, _)| cx.now.since(*at) >= RESTART_TIME)
                .is_some()
            {}
            self.departures.push_back((cx.now, Arc::clone(&facts.name)));
        }
        self.record(cx, id);
        if let Some(kind) = kind {
            self.announce(cx, kind, id, "");
        }
    }

    /// The members that have left by themselves within [`RESTART_TIME`], and have not returned. A name may repeat.
    pub fn recently_left(&self, now: Time) -> impl Iterator<Item = &Arc<str>> {
        let recent = self
            .departures
            .iter()
            .filter(move |(at, _)| now.since(*at) < RESTART_TIME);
        let names = recent.map(|(_, name)| name);
        names.filter(|name| self.status_of(name) == Some(MemberStatus::Left))
    }

    /// Call this for a new leave intent. If its member has left already, it comes from an operator.
    pub fn forget_departure(&mut self, name: &str) {
        self.departures.retain(|(_, left)| **left != *name);
    }

    /// Call this when a live member has changed its tags or its address.
    pub fn updated(&mut self, cx: &mut Context, facts: &Arc<Facts>) {
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };
        let is_alone = self.here() <= 1;
        let mut has_news = true;
        if let Some(entry) = self.table.get_mut(id) {
            has_news = !is_alone || entry.facts.socket() == facts.socket();
            entry.facts = Arc::clone(facts);
        }
        if cx.is_me(&facts.name) {
            cx.facts = (**facts).clone();
        }
        self.record(cx, id);
        if !has_news {
            // The gateway has given this node its address, before any member knew another address.
            self.silent_changes += 1;
            return;
        }
        // An unannounced member is announced with these tags once it has answered.
        if !self.unannounced.contains_key(&id) {
            info!(target: "serf", "EventMemberUpdate: {}", facts.name);
            self.emit(cx, MemberEventKind::Update, id);
        }
    }

    /// Applies a join intent. Returns true if the intent was new.
    pub fn take_join(&mut self, cx: &mut Context, name: &str, ltime: u64) -> bool {
        let Some(id) = self.table.find(name) else {
            return self.keep_early_intent(cx, name, ltime, false);
        };
        let Some(entry) = self.table.get_mut(id).filter(|entry| ltime > entry.status_ltime) else {
            return false;
        };
        entry.status_ltime = ltime;
        // The member has joined again while this node was away, so its join time is not that of the last run.
        if self
            .absent
            .get(name)
            .is_some_and(|record| ltime > record.status_ltime)
        {
            entry.came = seconds(cx.now);
        }
        // An intent does not bring back a failed or left member: the SWIM layer has to see it alive first.
        if entry.status == MemberStatus::Leaving {
            entry.status = MemberStatus::Alive;
            self.silent_changes += 1;
        }
        self.record(cx, id);
        true
    }

    /// Applies a leave intent, or a report that the member has left.
    pub fn take_leave(&mut self, cx: &mut Context, id: MemberId, ltime: u64) {
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        entry.status_ltime = ltime;
        match entry.status {
            MemberStatus::Alive => {
                entry.status = MemberStatus::Leaving;
                self.silent_changes += 1;
            }
            MemberStatus::Failed => {
                entry.status = MemberStatus::Left;
                self.announce(cx, MemberEventKind::Leave, id, " (forced)");
            }
            MemberStatus::Leaving | MemberStatus::Left => {}
        }
        self.record(cx, id);
    }

    /// Keeps an intent about a name that no member has. Returns true if the intent was new.
    pub fn keep_early_intent(&mut self, cx: &mut Context, name: &str, ltime: u64, leaves: bool) -> bool {
        // The intent may change the presumed status of an absent member.
        self.inherited.changes += u64::from(self.was_alive(name));
        if leaves && (self.lost.note_leave(name, ltime) | self.inherited.note_leave(name, ltime)) {
            self.record_unlisted(cx, [name]);
        }
        let intent = EarlyIntent {
            ltime,
            leaves,
            is_over: false,
            heard: cx.now,
        };
        let is_full = self.early_intents.len() >= MAX_RECENT_INTENTS;
        match self.early_intents.get_mut(name) {
            Some(known) if ltime <= known.ltime => return false,
            Some(known) => *known = intent,
            None if is_full => {
                cx.refuse(format_args!(
                    "an intent for {name}: {MAX_RECENT_INTENTS} intents are already buffered"
                ));
                return false;
            }
            None => drop(self.early_intents.insert(name.into(), intent)),
        }
        true
    }

    /// Keeps a report from a push/pull that a node has left. No member has the name of this node.
    pub fn keep_early_leave(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        self.keep_early_intent(cx, name, ltime, true);
        let known = self.early_intents.get_mut(name);
        if let Some(known) = known.filter(|known| known.ltime == ltime) {
            (known.leaves, known.is_over) = (true, true);
        }
    }

    /// Call this after a push/pull has brought the whole state of a peer. From then on, the absent members
    /// have a limited time to be met.
    pub fn note_merge(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.has_merged, true) && !self.absent.is_empty() {
            cx.wait(cx.config.profile.serf.reconnect_interval, Timer::Absent);
        }
    }

    /// Forgets members that have been gone for long, and old intents. Call this from time to time.
    pub fn reap(&mut self, cx: &mut Context) {
        let serf = &cx.config.profile.serf;
        let (now, intents_last) = (cx.now, serf.recent_intent_timeout);
        let expired = self.gone_since.iter().filter(|&(&id, &since)| {
            let is_failed = self
                .table
                .get(id)
                .is_some_and(|entry| entry.status == MemberStatus::Failed);
            let keep = if is_failed {
                serf.reconnect_timeout
            } else {
                serf.tombstone_timeout
            };
            now.since(since) > keep
        });
        let mut expired: Vec<_> = expired.map(|(&id, &since)| (since, id)).collect();
        expired.sort_unstable();
        let mut failures: Vec<Time> = self.failed().map(|(_, since)| since).collect();
        failures.sort_unstable();
        let here = self.here();
        let mut changed = self.lost.review(here);
        for (since, id) in expired {
            let failed = self
                .table
                .get(id)
                .filter(|entry| entry.status == MemberStatus::Failed)
                .cloned();
            self.erase(cx, id, false);
            if let Some(member) = failed {
                changed.extend(self.lost.offer(cx, &member, since, &failures, here));
            }
        }
        changed.extend(self.inherited.reap(cx));
        self.record_unlisted(cx, changed);
        self.early_intents
            .retain(|_, intent| now.since(intent.heard) <= intents_last);
    }

    /// Forgets a member, including its coordinate and its record.
    pub fn erase(&mut self, cx: &mut Context, id: MemberId, is_forced: bool) {
        self.emit(cx, MemberEventKind::Reap, id);
        let Some(entry) = self.table.remove(id) else {
            return;
        };
        let since = self.gone_since.remove(&id);
        let (name, addr) = (&entry.facts.name, entry.facts.addr);
        if is_forced {
            self.inherited.note_prune(&entry, since.unwrap_or(cx.now));
            info!(target: "serf", "EventMemberReap (forced): {name} {addr}");
        } else {
            info!(target: "serf", "EventMemberReap: {name}");
        }
        self.coordinates.forget(name);
        cx.record(|| Record::ForgetMember(Arc::clone(name)));
    }

    /// Keeps the number of members below its limit. The SWIM layer has the same limit, but forgets dead
    /// members after seconds. This layer keeps them for a day.
    fn make_room(&mut self, cx: &mut Context) {
        if self.table.len() < MAX_MEMBERS {
            return;
        }
        let mut gone: Vec<_> = self.gone_since.iter().map(|(&id, &since)| (since, id)).collect();
        gone.sort_unstable();
        // Many members are forgotten at once, so that a flood of invented names does not cost a search of all
        // members for each name.
        gone.truncate(MAX_MEMBERS / 8);
        let (known, count) = (self.len(), gone.len());
        warn!(target: "serf", "The member list is full ({known} members); removing the {count} that failed or left \
            longest ago");
        for (_, id) in gone {
            self.erase(cx, id, false);
        }
    }

    /// Records a member. This node itself is not recorded.
    fn record(&self, cx: &mut Context, id: MemberId) {
        let entry = self.table.get(id).filter(|entry| !cx.is_me(&entry.facts.name));
        if let Some(entry) = entry.filter(|_| cx.config.records) {
            cx.asks.push_back(Ask::Record(Arc::clone(&entry.facts.name)));
        }
    }

    /// Logs an event in Serf's words, and sends it to listeners.
    fn announce(&self, cx: &mut Context, kind: MemberEventKind, id: MemberId, how: &str) {
        if let Some(entry) = self.table.get(id) {
            info!(target: "serf", "EventMember{kind:?}{how}: {} {}", entry.facts.name, entry.facts.addr);
            self.emit(cx, kind, id);
        }
    }

    fn emit(&self, cx: &mut Context, kind: MemberEventKind, id: MemberId) {
        if let Some(entry) = self.table.get(id) {
            let members = vec![Arc::new(entry.snapshot())];
            cx.tell(Event::Member { kind, members });
        }
    }

    /// The name and the length of each table.
    pub fn lengths(&self) -> [(&'static str, usize); 4] {
        [
            ("members", self.table.len()),
            ("inherited failures", self.inherited.len()),
            ("recent intents", self.early_intents.len()),
            ("coordinates", self.coordinates.len()),
        ]
    }
}
