//! The field by which a gossiped user event names the previous event of its sender
//! (docs/internals/protocol.md#b8-user-events). Serf skips the field, and passes it on.

use crate::msgpack::{Plain, Reader, Table, Writer, table};

/// Names an event by its Lamport time and the low bits of its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Previous {
    pub ltime: u64,
    pub hash: u16,
}

table! {
    /// The field of a user event that only Fyrd knows. It is short because every event of a burst has it.
    #[derive(Default)]
    struct Addition, "user event" {
        4 P: Plain => packed: u32,
    }
}

impl Previous {
    /// Reads the field from an encoded event with this Lamport time, which begins with its type byte.
    pub fn of(event: &[u8], ltime: u64) -> Option<Previous> {
        let Addition { packed } = Reader::new(event.get(1..)?).table().ok()?;
        let (distance, hash) = (u64::from(packed >> 16), packed as u16);
        let ltime = ltime.checked_sub(distance)?;
        (distance > 0).then_some(Previous { ltime, hash })
    }

    /// Adds the field to the user message of an event with this Lamport time, unless that would exceed `room` bytes.
    pub fn add_to(self, message: &mut Vec<u8>, ltime: u64, room: usize) {
        let Ok(distance) = u16::try_from(ltime.saturating_sub(self.ltime)) else {
            return;
        };
        let packed = u32::from(distance) << 16 | u32::from(self.hash);
        let mut map = Vec::new();
        Addition { packed }.write(&mut Writer::new(&mut map));
        if message.len() + map[1..].len() <= room {
            // The number of fields follows the two type bytes.
            message[2] += 1;
            message.extend_from_slice(&map[1..]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{SerfMessage, UserEvent};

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
