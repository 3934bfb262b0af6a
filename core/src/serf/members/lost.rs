//! Keeps a few addresses of reaped members on a host that has lost at least half of its cluster. Without them, the
//! sides of a partition that outlasts `reconnect_timeout` would never meet again.
//!
//! Only members that failed together count as a loss. Every side but the largest has lost at least half at once, and
//! a cluster whose hosts are replaced one by one has not, however many fail in a day.
//!
//! The store keeps a lost member as a failed one with the tag [`LOST`], which never goes to other members. A version
//! that does not know the tag reaps the member again.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tracing::info;

use super::{MemberEntry, with_tag};
use crate::hash::stable_hash;
use crate::serf::context::Context;
use crate::serf::memory::MemberRecord;
use crate::serf::tags;
use crate::serf::types::MemberStatus;
use crate::time::Time;

/// The number of reaped members whose addresses are kept.
const LOST_MAX: usize = 16;

/// Members that fail within this time have failed together. It covers the longest suspicion of the profile `wan`.
const TOGETHER: Duration = Duration::from_secs(15 * 60);

/// The tag of a lost member's record. Its value is the size of the cluster before the loss.
const LOST: &str = "fyrd-lost";

/// The reaped members that are still dialled.
#[derive(Debug, Default)]
pub(super) struct Lost(BTreeMap<Arc<str>, Kept>);

#[derive(Debug)]
struct Kept {
    record: MemberRecord,
    /// The size of the cluster before the member failed.
    size: usize,
}

impl Lost {
    /// Takes a record of the last run. Returns false unless it is that of a lost member.
    pub fn restore(&mut self, record: &MemberRecord) -> bool {
        if record.status != MemberStatus::Failed || self.0.len() >= LOST_MAX {
            return false;
        }
        let size = tags::read(&record.facts.meta)
            .get(LOST)
            .and_then(|size| size.parse().ok());
        let Some(size) = size else { return false };
        let record = record.clone();
        self.0
            .insert(Arc::clone(&record.facts.name), Kept { record, size });
        true
    }

    /// Call this for each failed member that was just reaped, oldest first. `failures` are the sorted times of all
    /// failures in the list, and `here` is the number of live members. Returns the names that were added or dropped.
    pub fn offer(
        &mut self,
        cx: &Context,
        member: &MemberEntry,
        since: Time,
        failures: &[Time],
        here: usize,
    ) -> Vec<Arc<str>> {
        let together = failures.partition_point(|at| *at <= since + TOGETHER)
            - failures.partition_point(|at| *at < since);
        // The first failures of the same loss have been reaped already.
        let earlier = self
            .0
            .values()
            .filter(|kept| kept.record.since + TOGETHER >= since);
        let size = earlier.map(|kept| kept.size).fold(here + together, usize::max);
        if !is_half(here, size) {
            return Vec::new();
        }
        if self.0.is_empty() {
            info!(
                target: "serf",
                "Only {here} of {size} members remain: still retrying up to {LOST_MAX} reaped members (use \
                 force-leave to remove one)"
            );
        }
        let record = MemberRecord {
            facts: Arc::new(with_tag(&member.facts, LOST, size.to_string())),
            incarnation: 0,
            status: MemberStatus::Failed,
            status_ltime: member.status_ltime,
            since,
        };
        let name = Arc::clone(&member.facts.name);
        self.0.insert(Arc::clone(&name), Kept { record, size });
        self.evict(cx).into_iter().chain([name]).collect()
    }

    /// Drops a member of the oldest loss if there are too many. Each host chooses differently, so that a side keeps many
    /// addresses.
    fn evict(&mut self, cx: &Context) -> Option<Arc<str>> {
        let rank = |(name, kept): &(&Arc<str>, &Kept)| {
            let period = kept.record.since.since(Time::ZERO).as_secs() / TOGETHER.as_secs();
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

    /// Drops the members whose loss is over, now that `here` members are alive. Returns their names.
    pub fn review(&mut self, here: usize) -> Vec<Arc<str>> {
        let over = self.0.extract_if(.., |_, kept| !is_half(here, kept.size));
        over.map(|(name, _)| name).collect()
    }

    /// Call this for a leave intent about a name that is not listed. Returns true if it drops a member.
    pub fn note_leave(&mut self, name: &str, ltime: u64) -> bool {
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

fn is_half(here: usize, size: usize) -> bool {
    here * 2 <= size
}
