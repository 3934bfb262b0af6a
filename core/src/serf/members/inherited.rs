//! Failures that this node has not witnessed, because they happened before it joined or while it was offline.
//!
//! Serf never lists such members, and neither does Fyrd. But quorums and key rotations must count the same members on
//! every host, so each push/pull between Fyrd agents carries the failures that its sender knows.
//!
//! A `force-leave` leaves a tombstone, which spreads in the same way and expires when the failure would have. Without
//! it, a peer that has missed the command would bring the failure back. The tombstone of a prune also erases the member
//! at such a peer, because no list that could repair the loss has the member any more.
//!
//! The store keeps an inherited failure as a failed member with the tag [`INHERITED`]. A version that does not know the
//! tag lists the member as failed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{MemberEntry, MemberList, with_tag};
use crate::addr::RawAddr;
use crate::bounds::MAX_MEMBERS;
use crate::serf::context::Context;
use crate::serf::memory::MemberRecord;
use crate::serf::tags;
use crate::serf::types::{Member, MemberStatus};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::WireFailure;

/// The limit for the size of the failures in one push/pull, in bytes. The most recent ones are sent.
const FAILURE_BYTES_MAX: usize = 2 << 20;

/// The encoded size of a failure beside its name and tags.
const FAILURE_OVERHEAD: usize = 64;

/// A failure that expires within this time is not inherited. Hosts date a failure slightly differently, and would
/// otherwise keep handing it back to those that have just reaped it.
const EXPIRY_MARGIN: Duration = Duration::from_secs(120);

const INHERITED: &str = "fyrd-inherited";

#[derive(Debug, Default)]
pub(super) struct Inherited {
    /// No name is both here and in the member list.
    failures: BTreeMap<Arc<str>, Failure>,
    /// The unknown members that the push/pull being merged lists as suspect.
    suspects: Vec<Arc<Facts>>,
    pub changes: u64,
}

#[derive(Clone, Debug)]
struct Failure {
    facts: Arc<Facts>,
    ltime: u64,
    since: Time,
    fate: Fate,
}

/// What an operator has done about a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Open,
    Cleared,
    Pruned,
}

impl Fate {
    fn of(wire: &WireFailure<'_>) -> Fate {
        match (wire.is_cleared, wire.is_pruned) {
            (false, _) => Fate::Open,
            (true, false) => Fate::Cleared,
            (true, true) => Fate::Pruned,
        }
    }
}

impl Failure {
    fn is_cleared(&self) -> bool {
        self.fate != Fate::Open
    }

    /// A later intent wins. At the same Lamport time a tombstone wins, and then the earlier failure, so that passing a
    /// failure around never makes it younger. Ages travel in whole seconds, so smaller differences mean nothing.
    fn replaces(&self, known: &Failure) -> bool {
        let new = (self.ltime, self.fate);
        let old = (known.ltime, known.fate);
        new > old || (new == old && known.since.since(self.since) > Duration::from_secs(60))
    }
}

impl Inherited {
    /// Takes a record of the last run. Returns false unless it is that of an inherited failure.
    pub fn restore(&mut self, record: &MemberRecord, now: Time) -> bool {
        if record.status != MemberStatus::Failed {
            return false;
        }
        let mut own = tags::read(&record.facts.meta);
        if own.remove(INHERITED).is_none() {
            return false;
        }
        let facts = Facts {
            meta: super::encode(&own).unwrap_or_default(),
            ..(*record.facts).clone()
        };
        let failure = Failure {
            facts: Arc::new(facts),
            ltime: record.status_ltime,
            since: record.since.min(now),
            fate: Fate::Open,
        };
        self.failures.insert(Arc::clone(&record.facts.name), failure);
        true
    }

    /// Removes a name that enters the member list, whose record replaces this one. Returns the time of its failure.
    pub fn take(&mut self, name: &str) -> Option<Time> {
        let failure = self.failures.remove(name)?;
        self.changes += 1;
        (!failure.is_cleared()).then_some(failure.since)
    }

    /// Call this for a leave intent about a name that is not listed. Returns true if it clears a failure.
    pub fn note_leave(&mut self, name: &str, ltime: u64) -> bool {
        let known = self.failures.get_mut(name);
        let Some(failure) = known.filter(|known| !known.is_cleared() && ltime >= known.ltime) else {
            return false;
        };
        failure.ltime = ltime;
        failure.fate = Fate::Cleared;
        self.changes += 1;
        true
    }

    /// Call this for a member that an operator has pruned from the list.
    pub fn note_prune(&mut self, member: &MemberEntry, since: Time) {
        let tombstone = Failure {
            facts: Arc::clone(&member.facts),
            ltime: member.status_ltime,
            since,
            fate: Fate::Pruned,
        };
        if self.failures.len() < MAX_MEMBERS {
            self.failures.insert(Arc::clone(&member.facts.name), tombstone);
        }
    }

    /// Drops the failures and tombstones that have expired. Returns the names of the failures.
    pub fn reap(&mut self, cx: &Context) -> Vec<Arc<str>> {
        let now = cx.now;
        let timeout = cx.config.profile.serf.reconnect_timeout;
        let expired = self
            .failures
            .extract_if(.., |_, failure| now.since(failure.since) > timeout);
        let open = expired
            .inspect(|_| self.changes += 1)
            .filter(|(_, failure)| !failure.is_cleared());
        open.map(|(name, _)| name).collect()
    }

    pub fn len(&self) -> usize {
        self.failures.len()
    }

    /// Returns true if a failure of this member counts.
    pub fn is_open(&self, name: &str) -> bool {
        self.failures
            .get(name)
            .is_some_and(|failure| !failure.is_cleared())
    }

    /// The Lamport time of this member's tombstone, if it has one.
    pub fn tombstone(&self, name: &str) -> Option<u64> {
        let failure = self.failures.get(name)?;
        failure.is_cleared().then_some(failure.ltime)
    }

    fn open(&self) -> impl Iterator<Item = &Failure> {
        self.failures.values().filter(|failure| !failure.is_cleared())
    }

    pub fn open_names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.open().map(|failure| &failure.facts.name)
    }

    /// The record for the store, if a failure of this member counts.
    pub fn record(&self, name: &str) -> Option<MemberRecord> {
        let failure = self.failures.get(name).filter(|failure| !failure.is_cleared())?;
        Some(MemberRecord {
            facts: Arc::new(with_tag(&failure.facts, INHERITED, String::new())),
            incarnation: 0,
            status: MemberStatus::Failed,
            status_ltime: failure.ltime,
            since: failure.since,
        })
    }
}

impl MemberList {
    /// The failed members that are not listed, sorted by name, each with the time of its failure.
    pub fn inherited(&self) -> Vec<(Arc<Member>, Time)> {
        let member = |failure: &Failure| {
            (
                MemberEntry::shown_as(&failure.facts, MemberStatus::Failed),
                failure.since,
            )
        };
        self.inherited.open().map(member).collect()
    }

    /// The failures and tombstones for a push/pull.
    pub fn wire_failures(&self, now: Time) -> Vec<WireFailure<'_>> {
        let listed = self.gone_since.iter().filter_map(|(&id, &since)| {
            let entry = self.table.get(id)?;
            (entry.status == MemberStatus::Failed).then_some((
                &entry.facts,
                entry.status_ltime,
                since,
                Fate::Open,
            ))
        });
        let inherited = self.inherited.failures.values();
        let inherited = inherited.map(|known| (&known.facts, known.ltime, known.since, known.fate));
        let all = listed.chain(inherited);
        let mut all: Vec<_> = all
            .map(|(facts, ltime, since, fate)| WireFailure {
                name: &facts.name,
                addr: facts.addr.as_bytes(),
                port: facts.port,
                meta: if fate == Fate::Open { &facts.meta } else { &[] },
                age: now.since(since).as_secs() + 1,
                ltime,
                is_cleared: fate != Fate::Open,
                is_pruned: fate == Fate::Pruned,
            })
            .collect();
        all.sort_by_key(|failure| failure.age);
        let mut bytes = 0;
        all.retain(|failure| {
            bytes += failure.name.len() + failure.meta.len() + FAILURE_OVERHEAD;
            bytes <= FAILURE_BYTES_MAX
        });
        all
    }

    /// Call this for an unknown member that a peer's push/pull lists as suspect. This node will not hear whether it
    /// fails, so it counts as failed until it shows that it is alive.
    pub fn note_unknown_suspect(&mut self, facts: Facts) {
        if self.inherited.suspects.len() < MAX_MEMBERS {
            self.inherited.suspects.push(Arc::new(facts));
        }
    }

    /// Merges the failures of a push/pull, after its intents. `None` stands for a peer that reports none.
    pub fn inherit(&mut self, cx: &mut Context, failures: Option<&[WireFailure<'_>]>) {
        let suspects = std::mem::take(&mut self.inherited.suspects);
        let Some(failures) = failures else { return };
        let timeout = cx.config.profile.serf.reconnect_timeout;
        let oldest = (timeout - EXPIRY_MARGIN.min(timeout / 8)).min(cx.now.since(Time::ZERO));
        for wire in failures {
            if Fate::of(wire) == Fate::Pruned {
                self.repeat_prune(cx, wire);
            }
            let age = Duration::from_secs(wire.age);
            let is_news = age <= oldest && self.table.find(wire.name).is_none();
            if !is_news {
                continue;
            }
            let Some(addr) = RawAddr::from_bytes(wire.addr) else {
                continue;
            };
            let facts = Facts {
                name: wire.name.into(),
                addr,
                port: wire.port,
                meta: wire.meta.into(),
                vsn: [0; 6],
            };
            self.offer(cx, Arc::new(facts), (wire.ltime, Fate::of(wire)), cx.now - age);
        }
        for facts in suspects {
            if self.table.find(&facts.name).is_none() {
                let intent = self.early_intents.get(&*facts.name);
                let ltime = intent.map_or(0, |intent| intent.ltime);
                self.offer(cx, facts, (ltime, Fate::Open), cx.now);
            }
        }
    }

    /// Erases a failed member whose prune this node has missed. A member that has returned since has a later intent.
    fn repeat_prune(&mut self, cx: &mut Context, tombstone: &WireFailure<'_>) {
        let is_meant = |entry: &MemberEntry| match entry.status {
            MemberStatus::Failed => entry.status_ltime < tombstone.ltime,
            MemberStatus::Left => entry.status_ltime <= tombstone.ltime,
            MemberStatus::Alive | MemberStatus::Leaving => false,
        };
        let listed = self.find(tombstone.name).filter(|(_, entry)| is_meant(entry));
        if let Some((id, _)) = listed
            && !cx.is_me(tombstone.name)
        {
            self.take_leave(cx, id, tombstone.ltime);
            self.erase(cx, id, true);
        }
    }

    fn offer(&mut self, cx: &mut Context, facts: Arc<Facts>, (ltime, fate): (u64, Fate), since: Time) {
        let name = Arc::clone(&facts.name);
        let intent = self.early_intents.get(&*name);
        let leave = intent.filter(|intent| intent.leaves && intent.ltime >= ltime);
        let failure = Failure {
            facts,
            ltime: leave.map_or(ltime, |leave| leave.ltime),
            since,
            fate: leave.map_or(fate, |_| fate.max(Fate::Cleared)),
        };
        let known = self.inherited.failures.get(&name);
        let has_room = self.inherited.len() < MAX_MEMBERS;
        if cx.is_me(&name) || !known.map_or(has_room, |known| failure.replaces(known)) {
            return;
        }
        self.inherited.failures.insert(Arc::clone(&name), failure);
        self.inherited.changes += 1;
        self.record_unlisted(cx, [name]);
    }
}
