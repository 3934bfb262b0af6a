//! Inherited failures: those that this node learns from peers, because they happened before it joined or
//! while it was offline.
//!
//! Serf never lists such members, and neither does Fyrd. But quorums and key rotations must count the same members on
//! every host, so each push/pull between Fyrd agents carries the failures that its sender knows.
//!
//! A `force-leave` leaves a tombstone, which spreads in the same way and expires when the failure would have.
//! Without it, a peer that has missed the command would bring the failure back. The tombstone of a prune also
//! erases the member at such a peer, which could not learn of the prune otherwise: no other member list has
//! the entry any more.
//!
//! The snapshot stores an inherited failure as a failed member with the tag [`INHERITED_TAG`]. A version that
//! does not know the tag lists the member as failed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{MemberEntry, MemberList, with_marker_tag};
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

/// A failure that expires within this time is not inherited. Hosts record slightly different times for a
/// failure, and would otherwise keep sending it back to those that have just reaped it.
const EXPIRY_MARGIN: Duration = Duration::from_secs(120);

/// The tag that marks the snapshot record of an inherited failure.
const INHERITED_TAG: &str = "fyrd-inherited";

#[derive(Debug, Default)]
pub(super) struct InheritedFailures {
    /// The failures and tombstones by member name. No name is both here and in the member list.
    failures: BTreeMap<Arc<str>, FailureEntry>,
    /// The unknown members that the push/pull being merged lists as suspect.
    unknown_suspects: Vec<Arc<Facts>>,
    /// Counts changes, as a part of the member list's version.
    pub change_count: u64,
}

#[derive(Clone, Debug)]
struct FailureEntry {
    facts: Arc<Facts>,
    ltime: u64,
    failed_at: Time,
    resolution: Resolution,
}

/// What an operator has done about a failure: nothing, `force-leave`, or `force-leave -prune`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resolution {
    Unresolved,
    ForcedToLeave,
    Pruned,
}

impl Resolution {
    fn from_wire(wire: &WireFailure<'_>) -> Resolution {
        match (wire.is_cleared, wire.is_pruned) {
            (false, _) => Resolution::Unresolved,
            (true, false) => Resolution::ForcedToLeave,
            (true, true) => Resolution::Pruned,
        }
    }
}

impl FailureEntry {
    fn is_tombstone(&self) -> bool {
        self.resolution != Resolution::Unresolved
    }

    /// Returns true if this entry overrides `known`. The higher Lamport time wins, then a tombstone, then the
    /// earlier failure, so that passing a failure around never extends its life. Ages are sent in whole
    /// seconds, so differences of up to a minute are ignored.
    fn replaces(&self, known: &FailureEntry) -> bool {
        let new = (self.ltime, self.resolution);
        let old = (known.ltime, known.resolution);
        new > old || (new == old && known.failed_at.since(self.failed_at) > Duration::from_secs(60))
    }
}

impl InheritedFailures {
    /// Restores an inherited failure from a snapshot record. Returns false if the record is of another kind.
    pub fn restore(&mut self, record: &MemberRecord, now: Time) -> bool {
        if record.status != MemberStatus::Failed {
            return false;
        }
        let mut own = tags::read(&record.facts.meta);
        if own.remove(INHERITED_TAG).is_none() {
            return false;
        }

        let facts = Facts {
            meta: super::encode_meta(&record.facts, &own).unwrap_or_default(),
            ..(*record.facts).clone()
        };
        let failure = FailureEntry {
            facts: Arc::new(facts),
            ltime: record.status_ltime,
            failed_at: record.since.min(now),
            resolution: Resolution::Unresolved,
        };
        self.failures.insert(Arc::clone(&record.facts.name), failure);
        true
    }

    /// Removes the entry of a member that enters the member list. Returns its failure time, unless it was a
    /// tombstone.
    pub fn take(&mut self, name: &str) -> Option<Time> {
        let failure = self.failures.remove(name)?;
        self.change_count += 1;
        (!failure.is_tombstone()).then_some(failure.failed_at)
    }

    /// Applies a leave intent for an unlisted member. Returns true if that turns its failure into a
    /// tombstone.
    pub fn apply_leave_intent(&mut self, name: &str, ltime: u64) -> bool {
        let known = self.failures.get_mut(name);
        let Some(failure) = known.filter(|known| !known.is_tombstone() && ltime >= known.ltime) else {
            return false;
        };
        failure.ltime = ltime;
        failure.resolution = Resolution::ForcedToLeave;
        self.change_count += 1;
        true
    }

    /// Adds a tombstone for a member that an operator has pruned from the list.
    pub fn add_prune_tombstone(&mut self, member: &MemberEntry, since: Time) {
        let tombstone = FailureEntry {
            facts: Arc::clone(&member.facts),
            ltime: member.status_ltime,
            failed_at: since,
            resolution: Resolution::Pruned,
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
            .extract_if(.., |_, failure| now.since(failure.failed_at) > timeout);
        let open = expired
            .inspect(|_| self.change_count += 1)
            .filter(|(_, failure)| !failure.is_tombstone());
        open.map(|(name, _)| name).collect()
    }

    pub fn len(&self) -> usize {
        self.failures.len()
    }

    /// Returns true if this member has an inherited failure that no operator has resolved.
    pub fn is_unresolved(&self, name: &str) -> bool {
        self.failures
            .get(name)
            .is_some_and(|failure| !failure.is_tombstone())
    }

    /// The Lamport time of this member's tombstone, if it has one.
    pub fn tombstone_ltime(&self, name: &str) -> Option<u64> {
        let failure = self.failures.get(name)?;
        failure.is_tombstone().then_some(failure.ltime)
    }

    fn unresolved(&self) -> impl Iterator<Item = &FailureEntry> {
        self.failures.values().filter(|failure| !failure.is_tombstone())
    }

    pub fn unresolved_names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.unresolved().map(|failure| &failure.facts.name)
    }

    /// The snapshot record for this member's inherited failure; `None` if it has none, or only a tombstone.
    pub fn record(&self, name: &str) -> Option<MemberRecord> {
        let failure = self
            .failures
            .get(name)
            .filter(|failure| !failure.is_tombstone())?;
        Some(MemberRecord {
            facts: Arc::new(with_marker_tag(&failure.facts, INHERITED_TAG, String::new())),
            incarnation: 0,
            status: MemberStatus::Failed,
            status_ltime: failure.ltime,
            since: failure.failed_at,
            listed_since: Some(failure.failed_at),
        })
    }
}

impl MemberList {
    /// The members that peers report as failed and this node does not list, sorted by name, with their
    /// failure times.
    pub fn inherited_failures(&self) -> Vec<(Arc<Member>, Time)> {
        let member = |failure: &FailureEntry| {
            (
                MemberEntry::member_with_status(&failure.facts, MemberStatus::Failed),
                failure.failed_at,
            )
        };
        self.inherited_failures.unresolved().map(member).collect()
    }

    /// The failures and tombstones for a push/pull.
    pub fn wire_failures(&self, now: Time) -> Vec<WireFailure<'_>> {
        let listed = self.gone_since.iter().filter_map(|(&id, &since)| {
            let entry = self.table.get(id)?;
            (entry.status == MemberStatus::Failed).then_some((
                &entry.facts,
                entry.status_ltime,
                since,
                Resolution::Unresolved,
            ))
        });
        let inherited = self.inherited_failures.failures.values();
        let inherited = inherited.map(|known| (&known.facts, known.ltime, known.failed_at, known.resolution));
        let all = listed.chain(inherited);

        let mut all: Vec<_> = all
            .map(|(facts, ltime, since, resolution)| WireFailure {
                name: &facts.name,
                addr: facts.addr.as_bytes(),
                port: facts.port,
                meta: if resolution == Resolution::Unresolved {
                    &facts.meta
                } else {
                    &[]
                },
                age: now.since(since).as_secs() + 1,
                ltime,
                is_cleared: resolution != Resolution::Unresolved,
                is_pruned: resolution == Resolution::Pruned,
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

    /// Buffers an unlisted member that a peer's push/pull reports as suspect. This node would not be notified
    /// of its failure, so the member counts as failed until it is reported alive.
    pub fn add_unknown_suspect(&mut self, facts: Facts) {
        if self.inherited_failures.unknown_suspects.len() < MAX_MEMBERS {
            self.inherited_failures.unknown_suspects.push(Arc::new(facts));
        }
    }

    /// Merges the failures of a push/pull; call this after its intents. `None` means that the peer does not
    /// send them.
    pub fn merge_failures(&mut self, cx: &mut Context, failures: Option<&[WireFailure<'_>]>) {
        let suspects = std::mem::take(&mut self.inherited_failures.unknown_suspects);
        let Some(failures) = failures else { return };

        let timeout = cx.config.profile.serf.reconnect_timeout;
        let oldest = (timeout - EXPIRY_MARGIN.min(timeout / 8)).min(cx.now.since(Time::ZERO));
        for wire in failures {
            if Resolution::from_wire(wire) == Resolution::Pruned {
                self.apply_missed_prune(cx, wire);
                self.end_rejoin_wait_after_missed_prune(cx, wire.name, wire.ltime);
            }
            let age = Duration::from_secs(wire.age);
            let is_relevant = age <= oldest && self.table.find(wire.name).is_none();
            if !is_relevant {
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
            self.merge_failure(
                cx,
                Arc::new(facts),
                (wire.ltime, Resolution::from_wire(wire)),
                cx.now - age,
            );
        }

        for facts in suspects {
            if self.table.find(&facts.name).is_none() {
                let intent = self.buffered_intents.get(&*facts.name);
                let ltime = intent.map_or(0, |intent| intent.ltime);
                self.merge_failure(cx, facts, (ltime, Resolution::Unresolved), cx.now);
            }
        }
    }

    /// Erases a failed or left member whose prune this node has missed. One that has rejoined since has a
    /// later intent, and is kept.
    fn apply_missed_prune(&mut self, cx: &mut Context, tombstone: &WireFailure<'_>) {
        let is_meant = |entry: &MemberEntry| match entry.status {
            MemberStatus::Failed => entry.status_ltime < tombstone.ltime,
            MemberStatus::Left => entry.status_ltime <= tombstone.ltime,
            MemberStatus::Alive | MemberStatus::Leaving => false,
        };
        let listed = self.find(tombstone.name).filter(|(_, entry)| is_meant(entry));
        if let Some((id, _)) = listed
            && !cx.is_me(tombstone.name)
        {
            self.apply_leave_intent(cx, id, tombstone.ltime);
            self.erase(cx, id, true);
        }
    }

    /// Stores a reported failure or tombstone, unless a newer one is known. A buffered leave intent resolves
    /// it.
    fn merge_failure(
        &mut self,
        cx: &mut Context,
        facts: Arc<Facts>,
        (ltime, resolution): (u64, Resolution),
        since: Time,
    ) {
        let name = Arc::clone(&facts.name);
        let intent = self.buffered_intents.get(&*name);
        let leave = intent.filter(|intent| intent.is_leave && intent.ltime >= ltime);
        let failure = FailureEntry {
            facts,
            ltime: leave.map_or(ltime, |leave| leave.ltime),
            failed_at: since,
            resolution: leave.map_or(resolution, |_| resolution.max(Resolution::ForcedToLeave)),
        };

        let known = self.inherited_failures.failures.get(&name);
        let has_room = self.inherited_failures.len() < MAX_MEMBERS;
        if cx.is_me(&name) || !known.map_or(has_room, |known| failure.replaces(known)) {
            return;
        }

        self.inherited_failures
            .failures
            .insert(Arc::clone(&name), failure);
        self.inherited_failures.change_count += 1;
        self.write_unlisted_to_snapshot(cx, [name]);
    }
}
