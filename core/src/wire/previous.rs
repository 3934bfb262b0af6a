//! The fields by which a user event names the previous event of its sender, in gossip and in a push/pull
//! (docs/internals/protocol.md#b8-user-events). Serf skips both, and passes on the one in gossip.

use std::collections::BTreeMap;

use super::serf_state::{RING_EVENTS_MAX, UserEvents, add_field};
use crate::hash::stable_hash;
use crate::msgpack::{List, OmitEmpty, Plain, Reader, Table, Writer, table};

/// The hash of an event. Half of its bits are enough, because nodes compare only half of the sum of these
/// hashes.
pub(crate) fn event_hash(ltime: u64, name: &str, payload: &[u8]) -> u32 {
    stable_hash([&ltime.to_be_bytes()[..], name.as_bytes(), payload]) as u32
}

/// A reference to an event: its Lamport time and the low bits of its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Previous {
    pub(crate) ltime: u64,
    pub(crate) hash: u16,
}

table! {
    /// The field of a user event that only Fyrd knows. It is short because every event of a burst has it.
    #[derive(Default)]
    struct EventExtension, "user event" {
        4 P: Plain => packed: u32,
    }
}

impl Previous {
    /// The reference to this event. One in 65,536 other events of its Lamport time has the same one.
    pub fn naming(ltime: u64, name: &str, payload: &[u8]) -> Previous {
        let hash = event_hash(ltime, name, payload) as u16;
        Previous { ltime, hash }
    }

    /// Reads the field from an encoded event with this Lamport time, which begins with its type byte.
    pub fn of(event: &[u8], ltime: u64) -> Option<Previous> {
        let EventExtension { packed } = Reader::new(event.get(1..)?).table().ok()?;
        Previous::unpack(packed, ltime)
    }

    /// Adds the field to the user message of an event with this Lamport time, unless that would exceed `room` bytes.
    pub(crate) fn add_to(self, message: &mut Vec<u8>, ltime: u64, room: usize) {
        let Some(packed) = self.pack(ltime) else {
            return;
        };
        let mut map = Vec::new();
        EventExtension { packed }.write(&mut Writer::new(&mut map));
        if message.len() + map[1..].len() <= room {
            // The number of fields follows the two type bytes.
            message[2] += 1;
            message.extend_from_slice(&map[1..]);
        }
    }

    fn pack(self, successor_ltime: u64) -> Option<u32> {
        let distance = u16::try_from(successor_ltime.saturating_sub(self.ltime)).ok()?;
        Some(u32::from(distance) << 16 | u32::from(self.hash))
    }

    fn unpack(packed: u32, successor_ltime: u64) -> Option<Previous> {
        let distance = u64::from(packed >> 16);
        let ltime = successor_ltime.checked_sub(distance)?;
        let hash = packed as u16;
        (distance > 0).then_some(Previous { ltime, hash })
    }
}

/// The predecessors of the events in a ring, by each event's Lamport time and its index in that slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Predecessors(BTreeMap<(u64, usize), Previous>);

table! {
    #[derive(Default)]
    struct State, "serf push/pull" {
        /// One entry for each event of the ring: 0 for none, the number of events back to the predecessor, or the packed
        /// form, which exceeds 16 bits. A number of events takes a fifth of the room, and compresses well.
        11 Previous: OmitEmpty<List<Plain, RING_EVENTS_MAX>> => entries: Vec<u32>,
    }
}

impl Predecessors {
    /// Reads the field from an encoded state with this ring. An entry that names no earlier event is ignored.
    pub fn of(state: &[u8], ring: &[Option<UserEvents<'_>>]) -> Predecessors {
        let mut predecessors = Predecessors::default();
        if ring.iter().all(Option::is_none) {
            return predecessors;
        }

        let State { entries } = Reader::new(state.get(1..).unwrap_or_default())
            .table()
            .unwrap_or_default();

        let mut earlier: Vec<Previous> = Vec::new();
        for (entry, (index, event)) in entries.into_iter().zip(events_in(ring)) {
            let previous = match u16::try_from(entry) {
                Ok(0) => None,
                Ok(back) => earlier.iter().nth_back(usize::from(back) - 1).copied(),
                Err(_) => Previous::unpack(entry, event.ltime),
            };
            if let Some(previous) = previous
                && previous.ltime < event.ltime
            {
                predecessors.insert(event.ltime, index, previous);
            }
            earlier.push(event);
        }
        predecessors
    }

    /// Adds the field to an encoded state with this ring, unless none of its events has a predecessor.
    pub fn add_to(&self, state: &mut Vec<u8>, ring: &[Option<UserEvents<'_>>]) {
        let mut positions = BTreeMap::new();
        let mut entries = Vec::new();
        for (position, (index, event)) in events_in(ring).enumerate() {
            let entry = self.get(event.ltime, index).and_then(|previous| {
                let back = positions
                    .get(&previous)
                    .and_then(|at| u16::try_from(position - at).ok());
                back.map(u32::from).or_else(|| previous.pack(event.ltime))
            });
            entries.push(entry.unwrap_or(0));
            positions.insert(event, position);
        }
        if entries.iter().any(|entry| *entry != 0) {
            add_field(&State { entries }, state);
        }
    }

    pub fn get(&self, ltime: u64, index: usize) -> Option<Previous> {
        self.0.get(&(ltime, index)).copied()
    }

    pub fn insert(&mut self, ltime: u64, index: usize, previous: Previous) {
        self.0.insert((ltime, index), previous);
    }

    pub fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|(ltime, _), _| keep(*ltime));
    }
}

/// For each event, in message order: its index in its slot, and the reference to it.
fn events_in(ring: &[Option<UserEvents<'_>>]) -> impl Iterator<Item = (usize, Previous)> {
    ring.iter().flatten().flat_map(|slot| {
        let events = slot.events.iter();
        events
            .map(|event| Previous::naming(slot.ltime, event.name, event.payload))
            .enumerate()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{PushPullState, RingEvent, SerfMessage, UserEvent};

    /// A state with the events "a" and "b" at each of these Lamport times.
    fn state_with(ltimes: &[u64]) -> (PushPullState<'static>, Vec<u8>) {
        let slot = |&ltime| {
            let events = ["a", "b"]
                .map(|name| RingEvent {
                    name,
                    ..RingEvent::default()
                })
                .to_vec();
            Some(UserEvents { ltime, events })
        };
        let state = PushPullState {
            events: ltimes.iter().map(slot).collect(),
            ..PushPullState::default()
        };
        let mut bytes = Vec::new();
        state.encode(&mut bytes);
        (state, bytes)
    }

    #[test]
    fn event_predecessors_round_trip_in_a_push_pull() {
        let mut predecessors = Predecessors::default();
        predecessors.insert(7, 1, Previous::naming(5, "a", b""));
        for (ltimes, added) in [(&[5, 7][..], 14), (&[7, 5], 18), (&[7], 16)] {
            let (state, mut bytes) = state_with(ltimes);
            let plain = bytes.len();
            Predecessors::default().add_to(&mut bytes, &state.events);
            predecessors.add_to(&mut bytes, &state.events);
            assert_eq!(bytes.len() - plain, added, "{ltimes:?}");
            assert_eq!(Predecessors::of(&bytes, &state.events), predecessors);
            assert_eq!(SerfMessage::decode(&bytes), Ok(SerfMessage::PushPull(state)));
        }
    }

    #[test]
    fn entries_that_name_no_earlier_event_are_ignored() {
        let (state, mut bytes) = state_with(&[7, 5]);
        let entries = vec![1, 1, 1, u32::MAX, 1];
        add_field(&State { entries }, &mut bytes);
        assert_eq!(Predecessors::of(&bytes, &state.events), Predecessors::default());
    }

    #[test]
    fn the_field_is_added_where_it_fits_and_leaves_the_event_unchanged() {
        let previous = Previous { ltime: 5, hash: 9 };
        for (ltime, spare, is_added) in [(6, 7, true), (6, 6, false), (65_540, 7, true), (65_541, 7, false)] {
            let event = SerfMessage::UserEvent(UserEvent {
                ltime,
                ..UserEvent::default()
            });
            let mut message = vec![8];
            event.encode(&mut message);
            let room = message.len() + spare;
            previous.add_to(&mut message, ltime, room);
            assert_eq!(Previous::of(&message[1..], ltime), is_added.then_some(previous));
            assert_eq!(Previous::of(&message[1..], 0), None);
            assert_eq!(SerfMessage::decode(&message[1..]), Ok(event));
        }
    }
}
