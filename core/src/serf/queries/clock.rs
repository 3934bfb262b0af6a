//! Keeps the query clocks of all members close together (docs/internals/protocol.md#b3-lamport-clocks).
//!
//! A member drops queries that are more than `query_buffer` behind its clock. A node's clock can
//! advance without a gossiped query that the others would see. So a node whose clock has run ahead of all
//! gossiped queries broadcasts an empty ping with the new time. Every member that receives it catches up, even
//! with Serf.

use crate::serf::context::Context;
use crate::serf::responses::PING_QUERY;
use crate::wire::Query;

/// The ID of all clock sync pings. Nodes that announce the same time thus send the same query, which is
/// gossiped only once. Random IDs have 31 bits, and cannot collide with it.
const CLOCK_SYNC_ID: u32 = u32::MAX;

/// Clocks are synchronised in steps of `query_buffer` divided by this, so they differ by less than half of
/// the buffer.
const CLOCK_SYNCS_PER_QUERY_BUFFER: usize = 4;

/// Decides when this node has to broadcast its query clock.
#[derive(Debug)]
pub(super) struct ClockSync {
    /// The highest Lamport time of a gossiped query.
    highest_gossiped: u64,
}

impl ClockSync {
    pub fn new(clock: u64) -> ClockSync {
        ClockSync {
            highest_gossiped: clock.saturating_sub(1),
        }
    }

    pub fn observe_gossiped(&mut self, ltime: u64) {
        self.highest_gossiped = self.highest_gossiped.max(ltime);
    }

    /// The Lamport time to broadcast, if `clock` is too far ahead of the gossiped queries.
    pub fn ltime_to_broadcast(&self, clock: u64, query_buffer: usize) -> Option<u64> {
        let step = (query_buffer / CLOCK_SYNCS_PER_QUERY_BUFFER).max(1) as u64;
        let level = clock.saturating_sub(1) / step * step;
        (level >= self.highest_gossiped.saturating_add(step)).then_some(level)
    }
}

/// The query that does nothing but advance the clocks of its receivers beyond `ltime`.
pub(super) fn clock_sync_ping(cx: &Context, ltime: u64) -> Query<'_> {
    Query {
        ltime,
        id: CLOCK_SYNC_ID,
        addr: cx.facts.addr.as_bytes(),
        port: cx.facts.port,
        source_node: &cx.facts.name,
        name: PING_QUERY,
        ..Query::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_query_clock_is_broadcast_before_it_drifts_by_half_the_query_buffer() {
        for (gossiped, clock, due) in [
            (0, 1, None),
            (0, 128, None),
            (0, 129, Some(128)),
            (127, 256, None),
            (127, 257, Some(256)),
            (3000, 3001, None),
            (10, 3001, Some(2944)),
        ] {
            assert_eq!(
                ClockSync {
                    highest_gossiped: gossiped
                }
                .ltime_to_broadcast(clock, 512),
                due,
                "{gossiped} {clock}"
            );
        }
    }
}
