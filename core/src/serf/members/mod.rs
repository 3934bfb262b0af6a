//! The member list that users see. It keeps failed and left members for longer than the SWIM layer does.
//!
//! The status of a member has two sources: the SWIM layer detects which members are alive ([`status`]), and
//! intents show which members leave gracefully ([`intent_status`]). This file has the list and its accessors.
//!
//! | term | meaning |
//! | --- | --- |
//! | intent | a gossiped announcement that a member joins or leaves, ordered by Lamport time |
//! | gone | failed or left |
//! | reap, prune | to remove a gone member from the list: after a timeout, or by `force-leave -prune` |
//! | run | one lifetime of the process; the last run is the one before the restart |
//! | missing | alive in the last run, and not yet reported by the SWIM layer in this run |
//! | lost | reaped after at least half of the cluster failed, and still dialled |
//! | inherited failure | one that a peer has reported, of a member that this node does not list |
//! | unconfirmed return | gone, then reported alive by peers; the join event waits until the member answers |
//! | rejoin wait | the time for which a key change waits for a left member, which may be rebooting |
//! | key holder | gone, and last seen under a key that this node still has |

pub mod coordinate;
mod inherited;
mod intent_gossip;
mod intent_status;
mod key_holders;
mod listed_since;
mod lost;
mod reaping;
mod rejoin_wait;
mod restart;
mod status;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use tracing::info;

use super::SwimRequest;
use super::context::Context;
use super::lamport::LamportClock;
use super::memory::MemberRecord;
use super::types::{Event, MemberEventKind};
use crate::names::{Id, NameTable, Named};
use crate::serf::types::{Member, MemberStatus, Tags};
use crate::serf::{limits, tags};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::near::{address_near, may_have_near_address};
use crate::wire::{InstallId, decode_tags};
use coordinate::Coordinates;
use inherited::InheritedFailures;
use key_holders::KeyHolders;
use lost::LostMembers;
pub(crate) use rejoin_wait::REJOIN_WAIT;
use status::UnconfirmedReturn;

/// The maximum number of buffered join and leave intents for members that are not listed yet.
pub const MAX_RECENT_INTENTS: usize = 1 << 14;

/// An entry of the member list.
#[derive(Clone, Debug)]
pub struct MemberEntry {
    pub facts: Arc<Facts>,
    pub status: MemberStatus,
    /// The Lamport time of the last accepted join or leave intent for this member.
    pub status_ltime: u64,
    /// The time at which the member joined.
    pub joined_at: Time,
    /// The time since which this node has listed the member's present install. `None` if it always has.
    pub listed_since: Option<Time>,
}

impl Named for MemberEntry {
    fn name(&self) -> &str {
        &self.facts.name
    }
}

impl MemberEntry {
    /// An entry for a live member, with no known intent.
    pub fn new_alive(facts: &Arc<Facts>) -> Self {
        MemberEntry {
            facts: Arc::clone(facts),
            status: MemberStatus::Alive,
            status_ltime: 0,
            joined_at: Time::ZERO,
            listed_since: None,
        }
    }

    /// A copy of the member in its public form, with decoded tags.
    pub fn to_member(&self) -> Member {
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

    /// The public form of a member with these facts and this status.
    fn member_with_status(facts: &Arc<Facts>, status: MemberStatus) -> Arc<Member> {
        let member = MemberEntry::new_alive(facts).to_member();
        Arc::new(Member { status, ..member })
    }

    pub fn is_gone(&self) -> bool {
        matches!(self.status, MemberStatus::Left | MemberStatus::Failed)
    }
}

/// Encodes other tags for a member's snapshot record, with its install ID. `None` if they exceed the size limit.
fn encode_meta(facts: &Facts, all: &Tags) -> Option<Box<[u8]>> {
    let mut meta = tags::write(all, *limits::SERF_PROTOCOLS.end()).ok()?;
    if let Some(id) = InstallId::of(&facts.meta) {
        id.append_to(&mut meta);
    }
    Some(meta.into())
}

/// Adds a marker tag to a member's facts, for its snapshot record. The other tags are dropped if they do not
/// fit.
fn with_marker_tag(facts: &Facts, key: &str, value: String) -> Facts {
    let mark = Tags::from([(key.to_owned(), value)]);
    let mut all = tags::read(&facts.meta);
    all.extend(mark.clone());
    Facts {
        meta: encode_meta(facts, &all)
            .or_else(|| encode_meta(facts, &mark))
            .unwrap_or_default(),
        ..facts.clone()
    }
}

pub type Members = NameTable<MemberEntry>;

/// The id of a member in the list.
pub(super) type MemberId = Id<MemberEntry>;

/// The newest join or leave intent for a node that was not listed when the intent arrived.
#[derive(Clone, Copy, Debug)]
struct BufferedIntent {
    ltime: u64,
    is_leave: bool,
    /// True if a push/pull has listed the node as left. If the SWIM layer then reports it as alive, it has
    /// rejoined.
    is_leave_complete: bool,
    received_at: Time,
}

impl BufferedIntent {
    /// Returns true if this intent overrides one with the Lamport time `status_ltime`. A completed leave wins
    /// a tie, because push/pulls carry the time of a leave in progress without marking it as a leave.
    fn supersedes(&self, status_ltime: u64) -> bool {
        self.ltime > status_ltime || (self.is_leave_complete && self.ltime == status_ltime)
    }
}

/// All members and their status.
#[derive(Debug)]
pub(super) struct MemberList {
    table: Members,
    /// The Lamport clock that orders join and leave intents.
    pub clock: LamportClock,
    /// True if this node left in its last run, and has not broadcast a join intent since.
    must_announce_return: bool,
    /// The failed and left members, each with the time at which it failed or left. This index avoids a scan
    /// of all members.
    gone_since: BTreeMap<MemberId, Time>,
    key_holders: KeyHolders,
    /// The members that an operator has removed in this run, until they rejoin or refute it. No key change waits for them.
    removed: BTreeSet<Arc<str>>,
    /// True if the snapshot has supplied any member.
    has_stored_members: bool,
    /// Failed or left members that peers report as alive again, but that have not answered this node yet.
    unconfirmed_returns: BTreeMap<MemberId, UnconfirmedReturn>,
    /// The start of this run.
    started_at: Time,
    is_isolated: bool,
    /// The members whose last failure was declared during this node's present or last isolation.
    failed_in_isolation: BTreeSet<MemberId>,
    /// True once a member of `failed_in_isolation` has returned after the isolation.
    has_partition_healed: bool,
    /// The number of visible changes to the member list that did not modify `table`.
    changes_outside_table: u64,
    /// The number of changes that emit no event. As in Serf, these include the start of a leave and its
    /// cancellation.
    pub changes_without_event: u64,
    buffered_intents: BTreeMap<Box<str>, BufferedIntent>,
    /// The members that were alive in the last run. Cleared one reconnect interval after the first push/pull,
    /// when those that have not reappeared are listed as failed or left.
    alive_in_last_run: BTreeMap<Arc<str>, MemberRecord>,
    /// The members that were reaped after a mass failure, and are still dialled.
    reaped_to_redial: LostMembers,
    /// The failures that peers have reported, of members that this node does not list.
    inherited_failures: InheritedFailures,
    /// The time at which another member last appeared while this node was alone.
    first_peer_at: Time,
    /// True after the first push/pull of this run.
    has_completed_push_pull: bool,
    pub coordinates: Coordinates,
}

impl MemberList {
    pub fn new(coordinates: Coordinates, seed: u64, now: Time) -> MemberList {
        MemberList {
            table: Members::new(seed),
            clock: LamportClock::from_time(0),
            must_announce_return: false,
            gone_since: BTreeMap::new(),
            key_holders: KeyHolders::default(),
            removed: BTreeSet::new(),
            has_stored_members: false,
            unconfirmed_returns: BTreeMap::new(),
            started_at: now,
            is_isolated: false,
            failed_in_isolation: BTreeSet::new(),
            has_partition_healed: false,
            changes_outside_table: 0,
            changes_without_event: 0,
            buffered_intents: BTreeMap::new(),
            alive_in_last_run: BTreeMap::new(),
            reaped_to_redial: LostMembers::default(),
            inherited_failures: InheritedFailures::default(),
            first_peer_at: Time::ZERO,
            has_completed_push_pull: false,
            coordinates,
        }
    }

    /// Installs a prebuilt member table, for simulations. Emits no events and no snapshot records.
    pub fn install_prebuilt(&mut self, members: &Members) {
        self.table = members.clone();
        self.has_completed_push_pull = true;
    }

    pub fn find(&self, name: &str) -> Option<(MemberId, &MemberEntry)> {
        let id = self.table.find(name)?;
        Some((id, self.table.get(id)?))
    }

    pub fn get(&self, id: MemberId) -> Option<&MemberEntry> {
        self.table.get(id)
    }

    /// The current status of a member, which may not have been reported in an event yet.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.table.by_name(name).map(|entry| entry.status)
    }

    pub fn iter(&self) -> impl Iterator<Item = &MemberEntry> {
        self.table.values()
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// The number of members that have neither failed nor left, including this node.
    pub fn live_count(&self) -> usize {
        self.table.len().saturating_sub(self.gone_since.len())
    }

    /// Returns true if a member of any status announces no install ID, as Serf does. So does Fyrd without a snapshot.
    pub fn may_list_serf(&self) -> bool {
        let mut entries = self.table.values();
        entries.any(|entry| InstallId::of(&entry.facts.meta).is_none())
    }

    /// Returns true if this node has completed a push/pull, and lists another live member.
    pub fn is_in_cluster(&self) -> bool {
        self.has_completed_push_pull && self.live_count() > 1
    }

    /// Returns true after the first push/pull of this run.
    pub fn has_completed_push_pull(&self) -> bool {
        self.has_completed_push_pull
    }

    /// Returns true if there is another live member that can receive a broadcast.
    pub fn has_peers(&self, cx: &Context) -> bool {
        let mut alive = self.iter().filter(|entry| entry.status == MemberStatus::Alive);
        alive.any(|entry| !cx.is_me(&entry.facts.name))
    }

    /// The number of failed or of left members, as `status` selects. A member whose return is unconfirmed
    /// counts with its previous status.
    pub fn count_gone(&self, status: MemberStatus) -> usize {
        let gone = self.gone_since.keys().filter_map(|&id| self.table.get(id));
        let entries = gone.chain(self.unconfirmed_returns.values().map(|known| &known.entry));
        entries.filter(|entry| entry.status == status).count()
    }

    /// All members, sorted by name. A member whose return is unconfirmed has its previous status.
    pub fn sorted_members(&self) -> Vec<Arc<Member>> {
        let shown = self.table.iter().map(|(id, entry)| {
            let known = self.entry_before_return(id).unwrap_or(entry);
            MemberEntry::member_with_status(&entry.facts, known.status)
        });
        let mut members: Vec<_> = shown.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// A counter that grows with each change of [`MemberList::sorted_members`], and sometimes without one.
    pub fn version(&self) -> u64 {
        self.table.changes() + self.changes_outside_table + self.inherited_failures.change_count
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
    pub fn is_failed_or_redialled(&self, name: &str) -> bool {
        self.status_of(name) == Some(MemberStatus::Failed) || self.reaped_to_redial.get(name).is_some()
    }

    /// Returns true if this member of the last run has reappeared at a new address, so that another member
    /// that is still missing may have taken its old one.
    pub fn may_have_swapped_address(&self, name: &str) -> bool {
        let (Some(record), Some(entry)) = (self.alive_in_last_run.get(name), self.table.by_name(name)) else {
            return false;
        };
        let old = record.facts.socket();
        old != entry.facts.socket()
            && self.live_or_failed_at(old).is_none()
            && self.missing_since_restart().next().is_some()
    }

    /// The name of the live or failed member at an address. Left members are excluded, because a node may
    /// have restarted there without this node's knowledge.
    pub fn live_or_failed_at(&self, addr: SocketAddr) -> Option<&Arc<str>> {
        let mut there = self.iter().filter(|entry| entry.status != MemberStatus::Left);
        let member = there.find(|entry| entry.facts.socket() == addr)?;
        Some(&member.facts.name)
    }

    /// The name of the live member at an address.
    pub fn live_member_at(&self, addr: SocketAddr) -> Option<&Arc<str>> {
        let member = self
            .iter()
            .find(|entry| !entry.is_gone() && entry.facts.socket() == addr)?;
        Some(&member.facts.name)
    }

    /// Maps site-local addresses to member names, for the members that this node can reach at such an
    /// address. This node may be one of them.
    pub fn names_by_site_local_address(&self, cx: &Context) -> BTreeMap<SocketAddr, Arc<str>> {
        let own = self.table.by_name(&cx.facts.name);
        let own = own.map_or_default(|own| decode_tags(&own.facts.meta));
        let there = self.iter().filter(|entry| entry.status != MemberStatus::Left);
        let tagged = there
            .map(|entry| &entry.facts)
            .filter(|facts| may_have_near_address(&facts.meta));
        tagged
            .filter_map(|facts| Some((address_near(&own, &facts.meta)?, Arc::clone(&facts.name))))
            .collect()
    }

    /// The name of the member that is or was at this address. If there is none, the address as text.
    pub fn name_at(&self, addr: SocketAddr) -> Arc<str> {
        let absent = self.alive_in_last_run.values().map(|record| &record.facts);
        let mut known = self.iter().map(|entry| &entry.facts).chain(absent);
        let there = known.find(|facts| facts.socket() == addr);
        there.map_or_else(|| addr.to_string().into(), |facts| Arc::clone(&facts.name))
    }

    /// The time at which a live member joined, or at which a member failed or left.
    pub fn status_since(&self, name: &str) -> Option<Time> {
        let (id, entry) = self.find(name)?;
        Some(self.gone_since.get(&id).copied().unwrap_or(entry.joined_at))
    }

    /// The snapshot record of a member, without the incarnation, which the SWIM layer adds.
    pub fn snapshot_record_of(&self, now: Time, name: &str) -> Option<MemberRecord> {
        let (_, entry) = self.find(name)?;
        Some(MemberRecord {
            facts: Arc::clone(&entry.facts),
            incarnation: 0,
            status: entry.status,
            status_ltime: entry.status_ltime,
            since: self.status_since(name).unwrap_or(now),
            listed_since: entry.listed_since,
        })
    }

    /// Records a completed push/pull. The first one starts the timer after which the members of the last run
    /// that have not reappeared are listed as failed or left.
    pub fn mark_push_pull_completed(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.has_completed_push_pull, true) {
            self.schedule_expiry_of_missing_members(cx);
        }
    }

    /// The previous entry of a member whose return is unconfirmed.
    fn entry_before_return(&self, id: MemberId) -> Option<&MemberEntry> {
        self.unconfirmed_returns.get(&id).map(|known| &known.entry)
    }

    /// Requests a snapshot record for a member, unless it is this node.
    fn request_snapshot_record(&self, cx: &mut Context, id: MemberId) {
        let entry = self.table.get(id).filter(|entry| !cx.is_me(&entry.facts.name));
        if let Some(entry) = entry
            && cx.config.records
        {
            cx.swim_requests
                .push_back(SwimRequest::Record(Arc::clone(&entry.facts.name)));
        }
    }

    /// Logs a member event in Serf's format, and emits it. `how` is a suffix for the event's name in the log.
    fn log_and_emit_event(&self, cx: &mut Context, kind: MemberEventKind, id: MemberId, how: &str) {
        if let Some(entry) = self.table.get(id) {
            info!(target: "serf", "EventMember{kind:?}{how}: {} {}", entry.facts.name, entry.facts.addr);
            self.emit_event(cx, kind, id);
        }
    }

    fn emit_event(&self, cx: &mut Context, kind: MemberEventKind, id: MemberId) {
        if let Some(entry) = self.table.get(id) {
            let members = vec![Arc::new(entry.to_member())];
            cx.emit_event(Event::Member { kind, members });
        }
    }

    /// The name and the length of each table.
    pub fn lengths(&self) -> [(&'static str, usize); 5] {
        [
            ("members", self.table.len()),
            ("inherited failures", self.inherited_failures.len()),
            ("key holders", self.key_holders.len()),
            ("recent intents", self.buffered_intents.len()),
            ("coordinates", self.coordinates.len()),
        ]
    }
}

#[cfg(test)]
mod tests;
