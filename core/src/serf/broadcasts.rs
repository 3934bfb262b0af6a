//! The broadcasts of the Serf layer. They wait in three queues, which share the room that the SWIM layer
//! leaves in its packets.

use tracing::warn;

use super::measures::SerfMeasures;
use crate::swim::formulas::retransmit_limit;
use crate::swim::packet::PacketBuilder;
use crate::swim::profile::Profile;
use crate::swim::queue::{GossipQueue, Pace, Token};
use crate::wire::SerfMessage;

/// The type byte of a user message, which carries every Serf message.
pub const USER: u8 = 8;

/// The number of packets in a row in which the same queue comes first. One packet is not enough, because the
/// SWIM layer puts the messages of this layer first only in some packets.
const TURN_PACKETS: u32 = 4;

/// The number of waiting intents and queries above which each queue comes first in turn. Fewer intents and
/// queries fit into two packets, and are sent soon.
const CROWD: usize = 24;

/// The least number of times that each node sends a broadcast. With the profile `local`, memberlist's own
/// limit is 2 below ten members. With that limit, one query in nine misses a member of a cluster of four, and
/// no later message repairs that.
const FEWEST_SENDS: u32 = 4;

/// The intents, queries and user events that wait to be gossiped.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    pub intents: GossipQueue,
    pub queries: GossipQueue,
    pub events: GossipQueue,
    /// The number of packets that were filled. It decides which queue comes first.
    packets: u32,
}

impl Broadcasts {
    /// The queues in the usual order in which they fill a packet.
    fn all(&self) -> [&GossipQueue; 3] {
        [&self.intents, &self.queries, &self.events]
    }

    fn all_mut(&mut self) -> [&mut GossipQueue; 3] {
        [&mut self.intents, &mut self.queries, &mut self.events]
    }

    pub fn is_empty(&self) -> bool {
        self.all().into_iter().all(GossipQueue::is_empty)
    }

    /// Returns true if any broadcast may be sent at this pace.
    pub fn has_due(&self, pace: Pace, limit: u32) -> bool {
        self.all().into_iter().any(|queue| queue.has_due(pace, limit))
    }

    /// The tokens of the broadcasts that have ended since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.all_mut()
            .into_iter()
            .flat_map(GossipQueue::take_finished)
            .collect()
    }

    /// Fills a packet with intents, then queries, then events. While many intents and queries wait, each
    /// queue comes first in turn. Returns true if a broadcast did not fit.
    pub fn fill(
        &mut self,
        packet: &mut PacketBuilder,
        pace: Pace,
        limit: u32,
        measures: &mut SerfMeasures,
    ) -> bool {
        let others = packet.lengths().len();
        self.packets = self.packets.wrapping_add(1);
        let is_crowded = self.intents.len() + self.queries.len() > CROWD;
        let first = match self.packets / TURN_PACKETS % 4 {
            2 if is_crowded => 1,
            3 if is_crowded => 2,
            _ => 0,
        };
        let mut queues = self.all_mut();
        queues.rotate_left(first);
        let mut is_short = false;
        for queue in queues {
            is_short |= queue.fill(packet, limit, pace);
        }
        for length in packet.lengths().iter().skip(others) {
            // The first byte is the type byte of the user message, which is not a part of the Serf message.
            measures.sent.add(f64::from(length.saturating_sub(1)));
        }
        is_short
    }

    /// Measures the length of the queues, and drops broadcasts from queues that are too long.
    pub fn check(&mut self, profile: &Profile, members: usize, measures: &mut SerfMeasures) {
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
pub(super) fn sends(profile: &Profile, members: usize) -> u32 {
    retransmit_limit(profile.retransmit_mult, members).max(FEWEST_SENDS)
}

/// Encodes a Serf message as a user message.
pub(super) fn user_message(message: &SerfMessage<'_>) -> Vec<u8> {
    // A response may contain keys, of which a growing buffer would leave a copy in memory.
    let content = match message {
        SerfMessage::QueryResponse(response) => response.from.len() + response.payload.len(),
        SerfMessage::Relay(relay) => relay.dest_name.len() + relay.inner.len(),
        _ => 0,
    };
    let mut out = Vec::with_capacity(128 + content);
    out.push(USER);
    message.encode(&mut out);
    out
}

/// Makes a user message from the bytes of a Serf message, to pass the message on unchanged.
pub(super) fn verbatim(message: &[u8]) -> Vec<u8> {
    [&[USER], message].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues whose messages fill a packet each, and consist of the queue's initial.
    fn queues(intents: usize, queries: usize, events: usize) -> Broadcasts {
        let mut broadcasts = Broadcasts::default();
        let contents = [(b'i', intents), (b'q', queries), (b'e', events)];
        for (queue, (initial, count)) in broadcasts.all_mut().into_iter().zip(contents) {
            for _ in 0..count {
                queue.push(None, vec![initial; 60], None);
            }
        }
        broadcasts
    }

    #[test]
    fn the_queues_take_turns_only_while_many_intents_and_queries_wait() {
        for (queries, expected) in [(12, "iiiiiiiiiiiiiiii"), (13, "iiiiiiiqqqqeeeei")] {
            let mut broadcasts = queues(12, queries, 1);
            let mut measures = SerfMeasures::default();
            let mut initials = String::new();
            for _ in 0..16 {
                let mut packet = PacketBuilder::new(100, 0);
                assert!(broadcasts.fill(&mut packet, Pace::ALL, 100, &mut measures));
                initials.push(packet.finish()[0].into());
            }
            assert_eq!(initials, expected);
            assert_eq!((measures.sent.count, measures.sent.sum), (16, 16.0 * 59.0));
        }
    }

    #[test]
    fn long_queues_are_cut_to_the_maximum_depth_or_to_twice_the_cluster_size() {
        for (min_depth, members, expected) in [(0, 9, 5), (3, 1, 3), (3, 4, 8)] {
            let mut profile = Profile::builtin("lan").unwrap();
            profile.serf.max_queue_depth = 5;
            profile.serf.min_queue_depth = min_depth;
            let mut broadcasts = queues(10, 2, 10);
            broadcasts.check(&profile, members, &mut SerfMeasures::default());
            assert_eq!(broadcasts.all().map(GossipQueue::len), [expected, 2, expected]);
        }
    }
}
