//! Keeps the query clocks of all members close together (docs/internals/protocol.md#b3-lamport-clocks).
//!
//! A member drops queries that are more than `query_buffer` behind its clock. Older releases advance the clock
//! with each question to a single member, which the others do not see. So a node whose clock has run ahead of all
//! gossiped queries broadcasts an empty ping with the new time. Every member that receives it catches up, Serf too.

use crate::serf::context::Context;
use crate::serf::responses::PING_QUERY;
use crate::wire::Query;

/// The ID of all levelling pings. Nodes that level to the same time send the same query, so it is gossiped only
/// once. Random IDs have 31 bits, and cannot collide with it.
const LEVELLING_ID: u32 = u32::MAX;

/// Clocks are levelled to multiples of this fraction of the query buffer, so they differ by less than half of it.
const STEPS_PER_BUFFER: usize = 4;

/// Decides when the other members need to be told this node's query clock.
#[derive(Debug)]
pub(super) struct Leveller {
    /// The highest Lamport time of a gossiped query.
    gossiped: u64,
}

impl Leveller {
    pub fn new(clock: u64) -> Leveller {
        Leveller {
            gossiped: clock.saturating_sub(1),
        }
    }

    pub fn note_gossip(&mut self, ltime: u64) {
        self.gossiped = self.gossiped.max(ltime);
    }

    /// The Lamport time to broadcast, if `clock` is too far ahead of gossip.
    pub fn due(&self, clock: u64, query_buffer: usize) -> Option<u64> {
        let step = (query_buffer / STEPS_PER_BUFFER).max(1) as u64;
        let level = clock.saturating_sub(1) / step * step;
        (level >= self.gossiped.saturating_add(step)).then_some(level)
    }
}

/// The query that does nothing but advance the clocks of its receivers beyond `ltime`.
pub(super) fn levelling_ping(cx: &Context, ltime: u64) -> Query<'_> {
    Query {
        ltime,
        id: LEVELLING_ID,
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
    fn a_clock_is_levelled_before_it_is_half_a_buffer_ahead() {
        for (gossiped, clock, due) in [
            (0, 1, None),
            (0, 128, None),
            (0, 129, Some(128)),
            (127, 256, None),
            (127, 257, Some(256)),
            (3000, 3001, None),
            (10, 3001, Some(2944)),
        ] {
            assert_eq!(Leveller { gossiped }.due(clock, 512), due, "{gossiped} {clock}");
        }
    }
}
