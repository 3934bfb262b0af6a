//! Keeps a few addresses of reaped members, the *lost* members, on a host that has lost at least half of its
//! cluster. Without them, the sides of a partition that outlasts `reconnect_timeout` would never reconnect.
//!
//! Only members that failed at about the same time count as one mass failure. Every side of a partition but
//! the largest has lost at least half at once. A cluster whose hosts are replaced one by one has not, however
//! many fail in a day.
//!
//! The snapshot stores a lost member as a failed one with the tag [`LOST_TAG`], which is never sent to other
//! members. A version that does not know the tag reaps the member again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use super::{MemberEntry, with_marker_tag};
use crate::hash::stable_hash;
use crate::serf::context::Context;
use crate::serf::memory::MemberRecord;
use crate::serf::tags;
use crate::serf::types::MemberStatus;
use crate::time::Time;

/// The number of reaped members whose addresses are kept.
const LOST_MAX: usize = 16;

/// Failures within this period belong to one mass failure. It covers the longest suspicion of the profile
/// `wan`.
const MASS_FAILURE_WINDOW: Duration = Duration::from_secs(15 * 60);

/// The tag that marks a lost member's snapshot record. Its value is the cluster size before the mass failure.
const LOST_TAG: &str = "fyrd-lost";

/// The reaped members that are still dialled.
#[derive(Debug, Default)]
pub(super) struct LostMembers(BTreeMap<Arc<str>, LostMember>);

#[derive(Debug)]
struct LostMember {
    record: MemberRecord,
    /// The size of the cluster before the member failed.
    cluster_size: usize,
}

impl LostMembers {
    /// Restores a lost member from a snapshot record. Returns false if the record is of another kind, or
    /// there is no room.
    pub fn restore(&mut self, record: &MemberRecord) -> bool {
        if record.status != MemberStatus::Failed || self.0.len() >= LOST_MAX {
            return false;
        }
        let size = tags::read(&record.facts.meta)
            .get(LOST_TAG)
            .and_then(|size| size.parse().ok());
        let Some(size) = size else { return false };
        let record = record.clone();
        self.0.insert(
            Arc::clone(&record.facts.name),
            LostMember {
                record,
                cluster_size: size,
            },
        );
        true
    }

    /// Keeps a failed member that was just reaped, if it was part of a mass failure. Call this oldest first.
    /// `failures` are the sorted times of all listed failures. Returns the names that were added or evicted.
    pub fn keep_if_mass_failure(
        &mut self,
        cx: &Context,
        member: &MemberEntry,
        since: Time,
        failures: &[Time],
        live_count: usize,
    ) -> Vec<Arc<str>> {
        let together = failures.partition_point(|at| *at <= since + MASS_FAILURE_WINDOW)
            - failures.partition_point(|at| *at < since);
        // Earlier members of the same mass failure were already reaped, so `failures` lacks them. Use their
        // size.
        let earlier = self
            .0
            .values()
            .filter(|kept| kept.record.since + MASS_FAILURE_WINDOW >= since);
        let size = earlier
            .map(|kept| kept.cluster_size)
            .fold(live_count + together, usize::max);
        if !is_at_most_half(live_count, size) {
            return Vec::new();
        }

        if self.0.is_empty() {
            info!(
                target: "serf",
                "Only {live_count} of {size} members remain: still retrying up to {LOST_MAX} reaped members (use \
                 force-leave to remove one)"
            );
        }

        let record = MemberRecord {
            facts: Arc::new(with_marker_tag(&member.facts, LOST_TAG, size.to_string())),
            incarnation: 0,
            status: MemberStatus::Failed,
            status_ltime: member.status_ltime,
            since,
            listed_since: member.listed_since,
        };
        let name = Arc::clone(&member.facts.name);
        self.0.insert(
            Arc::clone(&name),
            LostMember {
                record,
                cluster_size: size,
            },
        );
        self.evict(cx).into_iter().chain([name]).collect()
    }

    /// Evicts a member of the oldest mass failure if there are too many. Each host chooses differently, so
    /// that the hosts on one side of a partition together keep many addresses.
    fn evict(&mut self, cx: &Context) -> Option<Arc<str>> {
        let rank = |(name, kept): &(&Arc<str>, &LostMember)| {
            let period = kept.record.since.since(Time::ZERO).as_secs() / MASS_FAILURE_WINDOW.as_secs();
            (
                Reverse(period),
                stable_hash([cx.facts.name.as_bytes(), name.as_bytes()]),
            )
        };
        if self.0.len() <= LOST_MAX {
            return None;
        }
        let (name, _) = self.0.iter().max_by_key(rank)?;
        self.0.remove_entry(&Arc::clone(name)).map(|(name, _)| name)
    }

    /// Drops the members for which the cluster has regained more than half of its former size. Returns their
    /// names.
    pub fn drop_recovered(&mut self, live_count: usize) -> Vec<Arc<str>> {
        let over = self
            .0
            .extract_if(.., |_, kept| !is_at_most_half(live_count, kept.cluster_size));
        over.map(|(name, _)| name).collect()
    }

    /// Applies a leave intent for an unlisted member. Returns true if that removes a lost member.
    pub fn apply_leave_intent(&mut self, name: &str, ltime: u64) -> bool {
        self.get(name).is_some_and(|record| ltime > record.status_ltime) && self.0.remove(name).is_some()
    }

    pub fn forget(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub fn get(&self, name: &str) -> Option<&MemberRecord> {
        self.0.get(name).map(|kept| &kept.record)
    }

    pub fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.0.values().map(|kept| &kept.record)
    }
}

fn is_at_most_half(live_count: usize, size: usize) -> bool {
    live_count * 2 <= size
}
