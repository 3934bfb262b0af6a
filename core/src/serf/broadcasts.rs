//! The gossip queues of the Serf layer, for join and leave intents, queries, and user events. They share the
//! space that the SWIM layer leaves in its packets.

use tracing::warn;

use super::measures::SerfMeasures;
use crate::swim::formulas::retransmit_limit;
use crate::swim::packet::PacketBuilder;
use crate::swim::profile::Profile;
use crate::swim::queue::{GossipQueue, MessageSelection, Token};
use crate::wire::SerfMessage;

/// The type byte of memberlist's user message, which wraps every Serf message.
pub const USER_MESSAGE_TYPE: u8 = 8;

/// During round-robin, the number of consecutive packets that the same queue fills first. One is not enough,
/// because the SWIM layer gives this layer priority only in some packets.
const PACKETS_PER_TURN: u32 = 4;

/// With more queued intents and queries than this, the queues take turns to fill packets first, so that none
/// starves. Fewer fit into two packets, and are sent soon.
const ROUND_ROBIN_THRESHOLD: usize = 24;

/// The minimum number of times that each node transmits a broadcast. With the profile `local`, memberlist's
/// own limit is 2 below ten members. One query in nine then misses a member of a cluster of four, and no
/// later message repairs that.
const MIN_TRANSMISSIONS: u32 = 4;

/// The intents, queries and user events that wait to be gossiped.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    pub intents: GossipQueue,
    pub queries: GossipQueue,
    pub events: GossipQueue,
    /// The number of packets filled so far, which selects the first queue during round-robin.
    packets_filled: u32,
}

impl Broadcasts {
    /// The queues in the usual order in which they fill a packet.
    fn queues(&self) -> [&GossipQueue; 3] {
        [&self.intents, &self.queries, &self.events]
    }

    fn queues_mut(&mut self) -> [&mut GossipQueue; 3] {
        [&mut self.intents, &mut self.queries, &mut self.events]
    }

    pub fn is_empty(&self) -> bool {
        self.queues().into_iter().all(GossipQueue::is_empty)
    }

    /// Returns true if any queue has a broadcast that `selection` allows to be sent now.
    pub fn has_due(&self, selection: MessageSelection, limit: u32) -> bool {
        self.queues()
            .into_iter()
            .any(|queue| queue.has_due(selection, limit))
    }

    /// Returns the tokens of the broadcasts whose gossip has finished since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.queues_mut()
            .into_iter()
            .flat_map(GossipQueue::take_finished)
            .collect()
    }

    /// Fills a packet with intents, then queries, then events. While many intents and queries are queued, the
    /// order rotates. Returns true if a broadcast did not fit.
    pub fn fill(
        &mut self,
        packet: &mut PacketBuilder,
        selection: MessageSelection,
        limit: u32,
        measures: &mut SerfMeasures,
    ) -> bool {
        let others = packet.lengths().len();
        self.packets_filled = self.packets_filled.wrapping_add(1);
        let is_crowded = self.intents.len() + self.queries.len() > ROUND_ROBIN_THRESHOLD;
        let first = match self.packets_filled / PACKETS_PER_TURN % 4 {
            2 if is_crowded => 1,
            3 if is_crowded => 2,
            _ => 0,
        };

        let mut queues = self.queues_mut();
        queues.rotate_left(first);
        let mut has_overflowed = false;
        for queue in queues {
            has_overflowed |= queue.fill(packet, limit, selection);
        }

        for length in packet.lengths().iter().skip(others) {
            // The first byte is the type byte of the user message, which is not a part of the Serf message.
            measures.sent.add(f64::from(length.saturating_sub(1)));
        }
        has_overflowed
    }

    /// Measures the length of the queues, and drops broadcasts from queues that are too long.
    pub fn measure_and_truncate(&mut self, profile: &Profile, members: usize, measures: &mut SerfMeasures) {
        let serf = &profile.serf;
        let max = match serf.min_queue_depth {
            0 => serf.max_queue_depth,
            min => min.max(2 * members),
        };

        for (name, queue, tally) in [
            ("Intent", &mut self.intents, &mut measures.intent_queue),
            ("Query", &mut self.queries, &mut measures.query_queue),
            ("Event", &mut self.events, &mut measures.event_queue),
        ] {
            let depth = queue.len();
            tally.add(depth as f64);
            if depth >= serf.queue_depth_warning {
                warn!(target: "serf", "{name} queue depth: {depth}");
            }

            let dropped = queue.prune(max);
            if dropped > 0 {
                warn!(
                    target: "serf",
                    "{name} queue depth ({depth}) exceeds limit ({max}), dropping {dropped} messages!"
                );
            }
        }
    }
}

/// The number of times that each node sends a broadcast in a cluster of this size.
pub(super) fn transmit_limit(profile: &Profile, members: usize) -> u32 {
    retransmit_limit(profile.retransmit_mult, members).max(MIN_TRANSMISSIONS)
}

/// Encodes a Serf message, and wraps it in memberlist's user message.
pub(super) fn user_message(message: &SerfMessage<'_>) -> Vec<u8> {
    // Reserve the full size: a response may contain keys, and a reallocation would leave a copy in memory.
    let content = match message {
        SerfMessage::QueryResponse(response) => response.from.len() + response.payload.len(),
        SerfMessage::Relay(relay) => relay.dest_name.len() + relay.inner.len(),
        _ => 0,
    };
    let mut out = Vec::with_capacity(128 + content);
    out.push(USER_MESSAGE_TYPE);
    message.encode(&mut out);
    out
}

/// Wraps an encoded Serf message in memberlist's user message, to forward it unchanged.
pub(super) fn wrap_encoded(message: &[u8]) -> Vec<u8> {
    [&[USER_MESSAGE_TYPE], message].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues whose messages fill a packet each, and consist of the queue's initial.
    fn queues(intents: usize, queries: usize, events: usize) -> Broadcasts {
        let mut broadcasts = Broadcasts::default();
        let contents = [(b'i', intents), (b'q', queries), (b'e', events)];
        for (queue, (initial, count)) in broadcasts.queues_mut().into_iter().zip(contents) {
            for _ in 0..count {
                queue.push(None, vec![initial; 60], None);
            }
        }
        broadcasts
    }

    #[test]
    fn broadcast_queues_are_served_round_robin_only_under_a_backlog() {
        for (queries, expected) in [(12, "iiiiiiiiiiiiiiii"), (13, "iiiiiiiqqqqeeeei")] {
            let mut broadcasts = queues(12, queries, 1);
            let mut measures = SerfMeasures::default();
            let mut initials = String::new();
            for _ in 0..16 {
                let mut packet = PacketBuilder::new(100, 0);
                assert!(broadcasts.fill(&mut packet, MessageSelection::ALL, 100, &mut measures));
                initials.push(packet.finish()[0].into());
            }
            assert_eq!(initials, expected);
            assert_eq!((measures.sent.count, measures.sent.sum), (16, 16.0 * 59.0));
        }
    }

    /// With a minimum depth, the limit is the larger of that depth and twice the cluster size.
    #[test]
    fn broadcast_queues_are_truncated_to_the_depth_limit() {
        for (min_depth, members, expected) in [(0, 9, 5), (3, 1, 3), (3, 4, 8)] {
            let mut profile = Profile::builtin("lan").unwrap();
            profile.serf.max_queue_depth = 5;
            profile.serf.min_queue_depth = min_depth;
            let mut broadcasts = queues(10, 2, 10);
            broadcasts.measure_and_truncate(&profile, members, &mut SerfMeasures::default());
            assert_eq!(broadcasts.queues().map(GossipQueue::len), [expected, 2, expected]);
        }
    }
}
