//! Recognises alive messages that repeat an accepted message, so that they need not be decoded.
//!
//! Each message reaches a node many times within a second or two, and most new messages only raise an
//! incarnation. Finding the member by a hash of the message touches a few cache lines. Decoding the message
//! and comparing it with the member's record touches a dozen.

use std::hash::BuildHasher;

// The hashes are compared with each other, so all of their bits must be well distributed.
use foldhash::quality::FixedState;
use hashbrown::HashTable;

use super::queue::QueueHandle;
use crate::swim::members::{Facts, NodeId};
use crate::wire::AliveFields;

/// The maximum number of members whose last alive message is cached. The cache then takes at most 100 kB.
const MAX_CACHED_MEMBERS: usize = 3584;

/// The last accepted alive message about a member.
#[derive(Clone, Copy, Debug)]
pub struct CachedAlive {
    /// A hash of the message without its incarnation. Two different messages have the same hash by chance
    /// once in 2^64.
    hash: u64,
    pub incarnation: u32,
    pub id: NodeId,
    /// The message's position in the gossip queue. The message may have left the queue since.
    pub handle: QueueHandle,
}

/// The last accepted alive messages, each found by a hash of its content.
#[derive(Debug)]
pub struct AliveCache {
    hasher: FixedState,
    table: HashTable<CachedAlive>,
}

impl AliveCache {
    /// Starts without any message. The seed is secret, so that peers cannot choose messages with equal
    /// hashes.
    pub fn new(seed: u64) -> Self {
        AliveCache {
            hasher: FixedState::with_seed(seed),
            table: HashTable::new(),
        }
    }

    /// The cached alive message that equals this one except for its incarnation, if there is one.
    pub fn find_mut(&mut self, fields: &AliveFields<'_>) -> Option<&mut CachedAlive> {
        let hash = self.hasher.hash_one(fields);
        self.table.find_mut(hash, |cached| cached.hash == hash)
    }

    /// Caches an alive message about this member, which has just been queued for gossip with this handle.
    pub fn note(&mut self, message: &[u8], id: NodeId, handle: QueueHandle) {
        let Some((fields, incarnation)) = AliveFields::split(message) else {
            return;
        };
        let hash = self.hasher.hash_one(fields);
        let cached = CachedAlive {
            hash,
            incarnation,
            id,
            handle,
        };

        if let Some(known) = self.table.find_mut(hash, |cached| cached.hash == hash) {
            *known = cached;
            return;
        }
        if self.table.len() == MAX_CACHED_MEMBERS {
            self.table.clear();
        }
        self.table.insert_unique(hash, cached, |cached| cached.hash);
    }

    /// Forgets the alive message with these facts, because they are outdated.
    pub fn forget(&mut self, facts: &Facts) {
        let mut message = Vec::new();
        facts.alive(0).encode(&mut message);
        if let Some((fields, _)) = AliveFields::split(&message) {
            let hash = self.hasher.hash_one(fields);
            if let Ok(cached) = self.table.find_entry(hash, |cached| cached.hash == hash) {
                cached.remove();
            }
        }
    }

    /// Forgets all messages.
    pub fn clear(&mut self) {
        self.table.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::swim::Swim;
    use crate::swim::encoded;
    use crate::swim::gossip::packet::PacketBuilder;
    use crate::swim::gossip::queue::{GossipQueue, MessageSelection};
    use crate::swim::members::Record;
    use crate::swim::members::State;
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::time::Time;
    use crate::wire::message::Alive;

    const T0: Time = Time::ZERO;

    fn fields(number: u32) -> Vec<u8> {
        let addr = number.to_be_bytes();
        let alive = Alive {
            addr: &addr,
            ..alive("b", 2, 1)
        };
        encoded(|out| alive.encode(out))
    }

    #[test]
    fn the_alive_cache_stays_within_its_size_limit() {
        let id = start(1).0.members().me();
        let mut alive_cache = AliveCache::new(7);
        let mut queue = GossipQueue::default();
        for number in 0..20_000 {
            let handle = queue.push(None, Vec::new(), None);
            alive_cache.note(&fields(number), id, handle);
            let newest = AliveFields::split(&fields(number))
                .and_then(|(fields, _)| Some(alive_cache.find_mut(&fields)?.handle));
            assert_eq!(newest, Some(handle));
            assert!(alive_cache.table.len() <= MAX_CACHED_MEMBERS);
        }
        assert!(alive_cache.table.allocation_size() < 110_000);
    }

    /// The member list, the next gossip packet, and the number of joins reported to the delegate.
    type Outcome = (Vec<(Arc<Facts>, u32, State)>, Vec<u8>, usize);

    fn outcome((swim, env): &mut (Swim, TestEnv)) -> Outcome {
        let known = |record: &Record| (Arc::clone(&record.facts), record.incarnation, record.state);
        let members = swim.members().iter().map(known).collect();
        let mut packet = PacketBuilder::new(10_000, 0);
        swim.detector
            .liveness
            .view
            .sender
            .queue
            .fill(&mut packet, 4, MessageSelection::ALL);
        (members, packet.finish(), env.joined.len())
    }

    #[test]
    fn a_cache_hit_has_the_same_effect_as_decoding_the_message() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let [mut decoding, mut caching] = [start(1), start(1)];
        let mut recognised = 0;

        for step in 0..20_000 {
            let name = ["b", "c", "d"][rng.random_range(0..3)];
            let incarnation = match rng.random_range(0..200) {
                0 => u32::MAX,
                _ => step / 40 + rng.random_range(0..5),
            };
            let mut message = alive(
                name,
                rng.random_range(2..=2 + u8::from(step % 50 == 0)),
                incarnation,
            );
            if rng.random_ratio(1, 20) {
                message.meta = b"other";
            }
            let accusation = rng.random_range(0..40);

            for ((swim, env), may_recognise) in [(&mut decoding, false), (&mut caching, true)] {
                match accusation {
                    0 => swim
                        .detector
                        .liveness
                        .suspect(&mut env.at(T0), name, incarnation, "x"),
                    1 => swim
                        .detector
                        .liveness
                        .handle_dead(&mut env.at(T0), name, incarnation, "x"),
                    2 => swim
                        .detector
                        .liveness
                        .handle_dead(&mut env.at(T0), name, incarnation, name),
                    _ if may_recognise
                        && swim.handle_cached_alive(&mut env.at(T0), &encoded(|out| message.encode(out))) =>
                    {
                        recognised += 1;
                    }
                    _ => swim.detector.liveness.handle_alive(&mut env.at(T0), &message),
                }
            }
            if step % 7 == 0 {
                assert_eq!(outcome(&mut decoding), outcome(&mut caching), "step {step}");
            }
        }

        assert!(recognised > 10_000, "{recognised}");
        assert_eq!(decoding.1.shared.measures.alive, caching.1.shared.measures.alive);
    }
}
