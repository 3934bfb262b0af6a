//! The digest of a node's user events, which each ack carries (docs/internals/protocol.md#a15-probe-cycle).
//!
//! A digest covers the events that its sender keeps. A receiver compares only the parts for which it keeps the same events
//! or more.
//!
//! | bytes | content |
//! | --- | --- |
//! | 2 | the number of Lamport times before the clock whose events are all kept |
//! | 4 | the event clock, truncated |
//! | 4 | the sum of the hashes of those events |
//! | 8 | if the ring has earlier Lamport times: the sender's `since` |
//! | 4 | and the sum for the events of those times that are stamped after it |

use super::remembered::{EventCache, Fingerprint};
use crate::hash::WordHash;
use crate::wire::EventFilter;

/// Appends the digest of a node that keeps the events which pass `filter`.
pub(super) fn write(cache: &EventCache, filter: EventFilter, out: &mut Vec<u8>) {
    let clock = cache.clock.time();
    let times = clock.saturating_sub(filter.floor.max(cache.digest_start()));
    let times = u16::try_from(times).unwrap_or(u16::MAX);
    let from = clock - u64::from(times);
    out.extend(times.to_be_bytes());
    out.extend((clock as u32).to_be_bytes());
    out.extend(sum(cache.fingerprints_since(from)).to_be_bytes());

    if first_ltime(cache) < from && filter.since != u64::MAX {
        out.extend(filter.since.to_be_bytes());
        out.extend(sum_before(cache, from, filter.since).to_be_bytes());
    }
}

/// Returns true if a peer with this digest has the same events as this node, as far as both keep them.
pub(super) fn matches(cache: &EventCache, filter: EventFilter, digest: &[u8]) -> bool {
    let Some((&[t0, t1, c0, c1, c2, c3, s0, s1, s2, s3], earlier)) = digest.split_first_chunk() else {
        return true;
    };
    let times = u16::from_be_bytes([t0, t1]);
    let own = cache.clock.time();
    // Restore the peer's full clock from its low 32 bits. The digests differ if the clocks do, even with
    // equal sums.
    let ahead = u32::from_be_bytes([c0, c1, c2, c3]).wrapping_sub(own as u32) as i32;
    let clock = own.saturating_add_signed(ahead.into());
    let from = clock.saturating_sub(times.into());

    // The first event has Lamport time 1, so a floor of 1 hides none.
    if from.max(1) < filter.floor {
        return clock <= own;
    }
    if clock != own || u32::from_be_bytes([s0, s1, s2, s3]) != sum(cache.fingerprints_since(from)) {
        return false;
    }

    let Some((since, their_sum)) = earlier.split_first_chunk() else {
        return true;
    };
    let since = u64::from_be_bytes(*since);
    let keeps_them = filter.since <= since || filter.floor <= first_ltime(cache);
    !keeps_them || their_sum == sum_before(cache, from, since).to_be_bytes()
}

/// The first Lamport time of the ring that can have an event.
fn first_ltime(cache: &EventCache) -> u64 {
    cache.ring_start().max(1)
}

/// The sum for the events of the ring that are before the Lamport time `end`, and were stamped after `since`.
fn sum_before(cache: &EventCache, end: u64, since: u64) -> u32 {
    let events = cache.fingerprints_since(first_ltime(cache));
    sum(events.filter(|event| event.ltime < end && event.stamp > since))
}

fn sum(events: impl Iterator<Item = Fingerprint>) -> u32 {
    let hash = |event: Fingerprint| WordHash::new(event.hash.into()).word(event.stamp).finish() as u32;
    events.map(hash).fold(0, u32::wrapping_add)
}
