//! The state that a node keeps over a restart (docs/internals/storage.md#the-snapshot).
//!
//! The node sends each change to its store, the snapshot, as a [`Record`]. From the records the store builds
//! the [`PersistedState`] with which the node restarts. Times are those of the node's clock, so they stay valid after
//! a restart only if the driver counts time from the Unix epoch.
//!
//! See [`crate::serf`] for the term *floor*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fyrd_keys::Fingerprint;

use super::{EventId, MemberStatus, QueryKey};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::Founded;
use crate::wire::previous::event_hash;

/// The state with which a node starts. A new node has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistedState {
    /// The incarnation, Lamport clocks and floors from which the node continues.
    pub marks: Marks,
    /// The other members. Failed and left members are listed at once. Live members are listed only when SWIM
    /// reports them; until then, their record serves to reject older join and leave intents.
    pub members: Vec<MemberRecord>,
    /// Recent user events, for duplicate detection, in any order.
    pub events: Vec<SeenEvent>,
    /// Recent queries, for duplicate detection, in any order.
    pub queries: Vec<QueryKey>,
    /// This node's user events that wait for its join, in any order.
    pub early_events: Vec<EarlyEvent>,
    /// When the node joined, and which cluster. `None` for a new node, and in a snapshot of Serf or Fyrd 0.2.0.
    pub install: Option<InstallRecord>,
    /// The hosts that are gone, with the key that each has used, in any order.
    pub key_holders: Vec<KeyHolder>,
    /// The changes of the keyring. `None` without a key, and in a snapshot of Serf or Fyrd 0.2.0.
    pub key_history: Option<KeyHistory>,
}

impl PersistedState {
    /// The Lamport time before which the node ignores user events, unless their stamps show that they are new.
    pub fn event_floor(&self) -> u64 {
        let join_floor = self.install.map_or(0, |install| install.floor);
        self.marks.event_floor.max(join_floor)
    }

    /// Forgets the other members, and returns their names. Call this after a graceful leave without a rejoin.
    pub fn forget_members(&mut self) -> Vec<Arc<str>> {
        let members = self.members.drain(..);
        members.map(|member| Arc::clone(&member.facts.name)).collect()
    }

    /// Makes this the state of a node that has never joined a cluster, and returns the records that change its store in the
    /// same way. The clocks and queries stay, because other nodes may have seen them. The events stay too, so that none
    /// runs twice on this disk, but are withheld from peers.
    ///
    /// Call this if the state belongs to another node, as on a cloned disk, because that node may be in another cluster.
    pub fn begin_new_install(&mut self) -> Vec<Record> {
        self.install = self.install.map(InstallRecord::without_cluster);
        if let Some(install) = &mut self.install {
            // A first contact is never dated before the last one, so a lagging peer brings no older event.
            let stamps = self.events.iter().filter_map(SeenEvent::senders_stamp);
            install.last_contact = stamps.fold(install.last_contact, u64::max);
        }

        let mut records: Vec<Record> = self
            .forget_members()
            .into_iter()
            .map(Record::ForgetMember)
            .collect();
        let holders = self.key_holders.drain(..);
        records.extend(holders.map(|holder| Record::ForgetKeyHolder(holder.name)));
        for event in &mut self.events {
            event.role = EventRole::Withheld;
            records.push(Record::Event(event.clone()));
        }
        records.extend(
            self.early_events
                .drain(..)
                .map(|event| Record::ForgetEarlyEvent(event.number)),
        );
        records.extend(self.install.map(Record::Install));
        records
    }

    /// Like [`PersistedState::begin_new_install`], but keeps the members. The node rejoins them, and handles no event from
    /// before that. `now` is the time since the Unix epoch.
    #[doc(hidden)]
    pub fn skip_missed_events(&mut self, now: Time) {
        // Without a record, the members would make this the snapshot of an old version, which catches up.
        self.install.get_or_insert(InstallRecord {
            time: u64::try_from(now.since(Time::ZERO).as_millis()).unwrap_or(u64::MAX),
            recorded_at: now,
            ..InstallRecord::default()
        });
        let members = std::mem::take(&mut self.members);
        let key_holders = std::mem::take(&mut self.key_holders);
        self.begin_new_install();
        self.members = members;
        self.key_holders = key_holders;
    }
}

/// What decides which user events a node handles (docs/internals/user-events.md#which-events-a-host-handles). An *install*
/// is one store in one cluster. Cluster times count milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstallRecord {
    /// The cluster time at `recorded_at`.
    pub time: u64,
    /// When the record was made. The node emits a time of its clock, and expects it back as a time since the Unix epoch.
    pub recorded_at: Time,
    /// The cluster time of the first contact. Events that are stamped after it are handled.
    pub since: Option<u64>,
    /// The first peer's event clock. Events from this Lamport time on are kept and passed on.
    pub floor: u64,
    /// True if the install was made by Serf or Fyrd 0.2.0, or first met one of those. It handles all events from `floor` on.
    pub trusts_floor: bool,
    /// True if the events below `floor` are kept too, because the install comes from a snapshot without events.
    pub keeps_all_events: bool,
    /// The founding times of the cluster.
    pub founded: Founded,
    /// The cluster time at which a peer was last heard.
    pub last_contact: u64,
    /// A hash of the seeds with which the node last reached its cluster.
    pub seeds_hash: u64,
    /// True if the node has met a peer, and has yet to decide whether that is in its cluster.
    pub is_in_doubt: bool,
    /// The first of the starts in doubt that had the present seeds. The events since then are meant for their cluster.
    pub first_doubt: Option<FirstDoubt>,
}

/// A start at which a node may have been moved to another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstDoubt {
    /// The cluster time of the start.
    pub time: u64,
    /// A hash of its seeds.
    pub seeds_hash: u64,
    /// The `since` of the new install, if the node has met a peer and turns out to have moved.
    pub since: Option<u64>,
}

impl InstallRecord {
    /// The record of a new install on the same disk. Only the times stay.
    pub(crate) fn without_cluster(self) -> InstallRecord {
        InstallRecord {
            time: self.time,
            recorded_at: self.recorded_at,
            last_contact: self.last_contact,
            ..InstallRecord::default()
        }
    }
}

/// A node's high-water marks. They never decrease, except as described for `event_floor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The incarnation that this node announces.
    pub incarnation: u32,
    /// The Lamport clock for join and leave intents: one above the highest time seen, or 0 before the first
    /// start.
    pub member: u64,
    /// The Lamport time of the next user event.
    pub event: u64,
    /// The Lamport time of the next query.
    pub query: u64,
    /// The store lacks user events before this Lamport time, so a duplicate would not be recognised. Without an
    /// [`InstallRecord`] it is also the floor of the first join, and falls once the node has made that record.
    pub event_floor: u64,
    /// Queries before this Lamport time are ignored.
    pub query_floor: u64,
}

impl Marks {
    /// Returns true if each mark is at least as high as in `other`.
    pub fn cover(&self, other: &Marks) -> bool {
        self.incarnation >= other.incarnation
            && self.member >= other.member
            && self.event >= other.event
            && self.query >= other.query
            && self.event_floor >= other.event_floor
            && self.query_floor >= other.query_floor
    }
}

/// A member as the snapshot stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The announced name, address, tags and versions.
    pub facts: Arc<Facts>,
    /// The member's newest incarnation, or 0 if the SWIM layer no longer knows it.
    pub incarnation: u32,
    /// The status.
    pub status: MemberStatus,
    /// The Lamport time of the last accepted join or leave intent for the member.
    pub status_ltime: u64,
    /// The time at which the member joined, failed or left.
    pub since: Time,
    /// The time since which this node has listed the member's present install. `None` if it always has.
    pub listed_since: Option<Time>,
}

/// A host that has failed or left, and may return with a key (docs/internals/keyring.md#key-holders).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyHolder {
    /// The host's name.
    pub name: Arc<str>,
    /// This node's primary key at the time when it last saw the host alive.
    pub key: Fingerprint,
    /// The Lamport time of the host's last intent, or of its removal.
    pub ltime: u64,
    /// The time at which the host failed or left.
    pub since: Time,
    /// True if the host has announced no install ID. Fyrd announces one if it has a snapshot.
    pub may_run_serf: bool,
    /// True if an operator has removed the host, so that no report of a peer counts against a key change.
    pub is_removed: bool,
}

/// What a node remembers about its keyring, without any secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyHistory {
    /// The primary key, which the stored live members use too.
    pub primary: Fingerprint,
    /// The key of the holders that were dropped because there were too many.
    pub overflowed: Option<Fingerprint>,
    /// The last installation or removal of each key, the oldest first.
    pub marks: Vec<KeyMark>,
}

/// The installation or removal of a key by a key query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyMark {
    /// The key.
    pub key: Fingerprint,
    /// The Lamport time of the query.
    pub ltime: u64,
    /// True for a removal.
    pub is_removed: bool,
}

/// A user event that was handled, or that this node has decided to ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenEvent {
    /// The event's Lamport time.
    pub ltime: u64,
    /// The event's index among the events with the same Lamport time.
    pub place: u32,
    /// The event's name.
    pub name: Box<str>,
    /// The event's payload.
    pub payload: Box<[u8]>,
    /// The cluster time at which the event was accepted; 0 in a snapshot of Fyrd 0.2.0.
    pub stamp: u64,
    /// The sender's name; `None` if the stamp is a guess.
    pub sender: Option<Arc<str>>,
    /// The ID of an event that has waited for its sender's join. Other events have none, because theirs follows from their fields.
    pub early_id: EventId,
    /// What the node still has to do with the event.
    pub role: EventRole,
}

impl SeenEvent {
    pub(crate) fn id(&self) -> EventId {
        self.id_with_hash(event_hash(self.ltime, &self.name, &self.payload))
    }

    /// Like [`SeenEvent::id`], for a caller that has the event's hash.
    pub(crate) fn id_with_hash(&self, hash: u32) -> EventId {
        match &self.sender {
            _ if self.early_id != EventId::default() => self.early_id,
            Some(sender) => EventId::of(sender, self.stamp, hash),
            None => EventId(hash),
        }
    }

    pub(crate) fn is_own(&self) -> bool {
        matches!(self.role, EventRole::Sent | EventRole::SentUnhandled)
    }

    /// Returns true unless both senders are known, and differ.
    pub(crate) fn may_be_from(&self, sender: Option<&str>) -> bool {
        self.sender
            .as_deref()
            .zip(sender)
            .is_none_or(|(own, other)| own == other)
    }

    /// The stamp, unless it is a guess.
    pub(crate) fn senders_stamp(&self) -> Option<u64> {
        self.sender.is_some().then_some(self.stamp)
    }
}

/// A node's part in a user event. The sender's name cannot show it, because any member can use any name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EventRole {
    /// The node has received the event, and passes it on.
    #[default]
    Received,
    /// The node has received the event under a key that it no longer has. It passes the event on only if a peer has it too.
    Withheld,
    /// The node has sent the event.
    Sent,
    /// The node has sent the event, but its own listeners still wait for earlier ones.
    SentUnhandled,
}

/// A user event that this node has accepted before its join. It has no Lamport time yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EarlyEvent {
    /// The event's position among those that wait. Lower numbers are sent first.
    pub number: u64,
    /// The ID that the event got when it was accepted; 0 in the snapshot of an older release.
    pub id: EventId,
    /// The event's name.
    pub name: String,
    /// The event's payload.
    pub payload: Vec<u8>,
    /// The cluster time at which the event was accepted; 0 in a snapshot of Fyrd 0.2.0.
    pub stamp: u64,
    /// True if receivers may coalesce the event.
    pub coalesce: bool,
    /// True if this node's own listeners have had the event, so that only the other members still need it.
    pub is_handled: bool,
}

/// One change to the snapshot. It replaces an earlier record of the same member, of the event with the
/// same Lamport time and index, or of the early event with the same number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A member joined or changed.
    Member(MemberRecord),
    /// The member with this name is no longer known.
    ForgetMember(Arc<str>),
    /// This event was handled or ignored.
    Event(SeenEvent),
    /// Delete the user events with this Lamport time.
    ForgetEvents(u64),
    /// This query was handled.
    Query(QueryKey),
    /// Delete the queries with this Lamport time.
    ForgetQueries(u64),
    /// This event waits for the join.
    EarlyEvent(EarlyEvent),
    /// The early event with this number no longer waits.
    ForgetEarlyEvent(u64),
    /// The present state of the install. It precedes each new commit.
    Install(InstallRecord),
    /// This host has failed, has left, or was removed.
    KeyHolder(KeyHolder),
    /// The host with this name has returned, or no longer matters to key changes.
    ForgetKeyHolder(Arc<str>),
    /// The keyring has changed.
    KeyHistory(KeyHistory),
}

/// Ends an atomic batch of records. The store must write all of them or none, so that no stored record is
/// ever newer than the stored clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The sequence number of the commit, from 1. A repeated number only asks the store to flush at once.
    pub number: u64,
    /// The clocks at the time of the commit.
    pub marks: Marks,
    /// True if the node has begun a graceful leave.
    pub left: bool,
    /// True if the store must flush at once, because outgoing messages wait for this commit and the earlier
    /// ones.
    pub hurry: bool,
    /// True if the commit has only received queries. Unless a handler or subscriber gets one of them, the store may keep
    /// it in memory until its next write.
    pub is_optional: bool,
}

/// An in-memory store that builds a [`PersistedState`] from records. A store on disk must give the same result.
#[derive(Clone, Debug, Default)]
pub struct InMemoryStore {
    marks: Marks,
    members: BTreeMap<Arc<str>, MemberRecord>,
    events: BTreeMap<(u64, u32), SeenEvent>,
    queries: BTreeSet<QueryKey>,
    early_events: BTreeMap<u64, EarlyEvent>,
    install: Option<InstallRecord>,
    key_holders: BTreeMap<Arc<str>, KeyHolder>,
    key_history: Option<KeyHistory>,
}

impl InMemoryStore {
    /// Applies the clocks of a commit.
    pub fn mark(&mut self, marks: Marks) {
        self.marks = marks;
    }

    /// Applies a record.
    pub fn apply(&mut self, record: Record) {
        match record {
            Record::Member(member) => {
                self.members.insert(Arc::clone(&member.facts.name), member);
            }
            Record::ForgetMember(name) => {
                self.members.remove(&name);
            }
            Record::Event(event) => {
                self.events.insert((event.ltime, event.place), event);
            }
            Record::ForgetEvents(ltime) => self.events.retain(|(held, _), _| *held != ltime),
            Record::Query(query) => {
                self.queries.insert(query);
            }
            Record::ForgetQueries(ltime) => self.queries.retain(|(held, _)| *held != ltime),
            Record::EarlyEvent(event) => {
                self.early_events.insert(event.number, event);
            }
            Record::ForgetEarlyEvent(number) => {
                self.early_events.remove(&number);
            }
            Record::Install(install) => self.install = Some(install),
            Record::KeyHolder(holder) => {
                self.key_holders.insert(Arc::clone(&holder.name), holder);
            }
            Record::ForgetKeyHolder(name) => {
                self.key_holders.remove(&name);
            }
            Record::KeyHistory(history) => self.key_history = Some(history),
        }
    }

    /// The state with which a node would restart after the records so far.
    pub fn persisted_state(&self) -> PersistedState {
        PersistedState {
            marks: self.marks,
            members: self.members.values().cloned().collect(),
            events: self.events.values().cloned().collect(),
            queries: self.queries.iter().copied().collect(),
            early_events: self.early_events.values().cloned().collect(),
            install: self.install,
            key_holders: self.key_holders.values().cloned().collect(),
            key_history: self.key_history.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_water_marks_are_compared_field_by_field() {
        let marks = Marks {
            incarnation: 5,
            member: 5,
            event: 5,
            query: 5,
            event_floor: 5,
            query_floor: 5,
        };
        assert!(marks.cover(&marks) && marks.cover(&Marks::default()));

        for higher in [
            Marks {
                incarnation: 6,
                ..marks
            },
            Marks { member: 6, ..marks },
            Marks { event: 6, ..marks },
            Marks { query: 6, ..marks },
            Marks {
                event_floor: 6,
                ..marks
            },
            Marks {
                query_floor: 6,
                ..marks
            },
        ] {
            assert!(!marks.cover(&higher), "{higher:?}");
            assert!(higher.cover(&marks), "{higher:?}");
        }
    }
}
