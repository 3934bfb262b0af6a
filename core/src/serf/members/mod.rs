//! The members as users see them. This layer keeps members that are gone for longer than the SWIM layer does.
//!
//! The status of a member has two sources: the SWIM layer finds out which members are alive ([`status`]), and
//! intents tell which members leave on purpose ([`intent_status`]). This file holds the list and its readers.

pub mod coordinate;
mod inherited;
mod intent_gossip;
mod intent_status;
mod lost;
mod reaping;
mod restart;
mod status;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use super::context::Context;
use super::lamport::LamportClock;
use super::memory::MemberRecord;
use super::types::{Event, MemberEventKind};
use super::{Ask, Timer};
use crate::names::{Id, NameTable, Named};
use crate::serf::types::{Member, MemberStatus, Tags};
use crate::serf::{limits, tags};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::decode_tags;
use crate::wire::near::{address_near, has_own_tag};
use coordinate::Coordinates;
use inherited::Inherited;
use lost::Lost;

/// The number of intents about unknown members that are remembered.
pub const MAX_RECENT_INTENTS: usize = 1 << 14;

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
    /// The member clock, which orders intents.
    pub clock: LamportClock,
    /// True if this node left in its last run, and has not announced its return yet.
    returns: bool,
    /// The failed and left members, each with the time since which it is gone. This table saves a search of
    /// all members.
    gone_since: BTreeMap<MemberId, Time>,
    /// The members that have left by themselves, with the times, until an operator forces them to leave.
    departures: VecDeque<(Time, Arc<str>)>,
    /// Failed or left members that are back, but only by the word of other members. The value is the state of
    /// the member that listeners still know.
    unannounced: BTreeMap<MemberId, MemberEntry>,
    is_isolated: bool,
    /// The members whose last failure was declared during this node's present or last isolation.
    failed_in_isolation: BTreeSet<MemberId>,
    /// True once one of them has returned after the isolation.
    has_healed: bool,
    /// The number of changes that readers see although `table` stays the same.
    other_changes: u64,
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
            clock: LamportClock::from_time(0),
            returns: false,
            gone_since: BTreeMap::new(),
            departures: VecDeque::new(),
            unannounced: BTreeMap::new(),
            is_isolated: false,
            failed_in_isolation: BTreeSet::new(),
            has_healed: false,
            other_changes: 0,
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
        self.table.changes() + self.other_changes + self.inherited.changes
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

    /// Call this after a push/pull has brought the whole state of a peer. From then on, the absent members
    /// have a limited time to be met.
    pub fn note_merge(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.has_merged, true) && !self.absent.is_empty() {
            cx.wait(cx.config.profile.serf.reconnect_interval, Timer::Absent);
        }
    }

    /// Records a member. This node itself is not recorded.
    fn record(&self, cx: &mut Context, id: MemberId) {
        let entry = self.table.get(id).filter(|entry| !cx.is_me(&entry.facts.name));
        if let Some(entry) = entry
            && cx.config.records
        {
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

#[cfg(test)]
mod tests;
