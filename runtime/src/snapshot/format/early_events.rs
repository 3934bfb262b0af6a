//! The format of the user events that wait for the node's join.
//!
//! They are entries of the tree `runs`, with ids that no handler run has. The joined parts of an entry are: flags u8, name
//! length u16, name, payload. The stamp u64 and the ID u32 are an entry of their own, which Fyrd 0.2.0 removes as a damaged run.

use std::collections::BTreeMap;

use super::cursor::{Cursor, is_plausible_ltime};
use super::runs::RunId;
use fyrd_core::node::memory::EarlyEvent;
use fyrd_core::serf::EventId;

/// The first byte of an event's id. The other seven are its number.
const ID_PREFIX: u64 = 0xe0;
/// The first byte of the id of an event's stamp.
const STAMP_ID_PREFIX: u64 = 0xe1;
const NUMBER_BITS: u32 = 56;

const FLAG_COALESCE: u8 = 1;
const FLAG_HANDLED: u8 = 2;

/// The ids under which the event with this number and its stamp are stored.
pub(in crate::snapshot) fn ids(number: u64) -> [RunId; 2] {
    [ID_PREFIX, STAMP_ID_PREFIX].map(|prefix| RunId((prefix << NUMBER_BITS) | number))
}

/// The entries of an event, each with its id.
pub(in crate::snapshot) fn entries(event: &EarlyEvent) -> [(RunId, Vec<u8>); 2] {
    let [id, stamp_id] = ids(event.number);
    [
        (id, encode(event)),
        (
            stamp_id,
            [&event.stamp.to_be_bytes()[..], &event.id.0.to_be_bytes()].concat(),
        ),
    ]
}

/// Decodes the events among these entries.
pub(in crate::snapshot) fn decode_all(entries: &BTreeMap<RunId, Vec<u8>>) -> Vec<EarlyEvent> {
    let events = entries.iter().filter_map(|(id, whole)| decode(*id, whole));
    let with_stamp = |event: EarlyEvent| {
        let [_, stamp_id] = ids(event.number);
        let mut fields = Cursor(entries.get(&stamp_id).map_or(&[], Vec::as_slice));
        EarlyEvent {
            stamp: fields
                .u64()
                .filter(|stamp| is_plausible_ltime(*stamp))
                .unwrap_or(0),
            id: EventId(fields.u32().unwrap_or(0)),
            ..event
        }
    };
    events.map(with_stamp).collect()
}

fn encode(event: &EarlyEvent) -> Vec<u8> {
    let flags = (u8::from(event.coalesce) * FLAG_COALESCE) | (u8::from(event.is_handled) * FLAG_HANDLED);
    // The size limit of events keeps the name far below 64 KiB.
    let name_len = (event.name.len() as u16).to_be_bytes();
    [&[flags][..], &name_len, event.name.as_bytes(), &event.payload].concat()
}

/// Decodes the joined parts of an entry. Returns `None` if it is a handler run, or invalid.
fn decode(id: RunId, whole: &[u8]) -> Option<EarlyEvent> {
    if id.0 >> NUMBER_BITS != ID_PREFIX {
        return None;
    }
    let mut fields = Cursor(whole);
    let flags = fields.u8()?;
    let name_len = fields.u16()?;
    let name = std::str::from_utf8(fields.bytes(name_len.into())?).ok()?;
    Some(EarlyEvent {
        number: id.0 - (ID_PREFIX << NUMBER_BITS),
        id: EventId::default(),
        name: name.to_owned(),
        payload: fields.0.to_vec(),
        stamp: 0,
        coalesce: flags & FLAG_COALESCE != 0,
        is_handled: flags & FLAG_HANDLED != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::format::batch::Batch;
    use crate::snapshot::format::codec;
    use crate::snapshot::format::image::{Image, SnapshotNode};
    use fyrd_core::node::memory::Record;
    use fyrd_core::serf::USER_EVENT_HARD_LIMIT;
    use fyrd_core::time::Time;

    fn event(payload: &[u8]) -> EarlyEvent {
        EarlyEvent {
            id: EventId::default(),
            number: 3,
            name: "e".to_owned(),
            payload: payload.to_vec(),
            stamp: 0,
            coalesce: false,
            is_handled: true,
        }
    }

    fn id(number: u64) -> RunId {
        ids(number)[0]
    }

    fn image_of(event: &EarlyEvent) -> Image {
        let mut batch = Batch::default();
        batch.note(Record::EarlyEvent(event.clone()));
        Image::of(&SnapshotNode::default(), &batch, 1, Time::ZERO)
    }

    #[test]
    fn the_encoding_is_stable_and_truncated_entries_are_rejected() {
        let stored = b"\x02\x00\x01ev2";
        assert_eq!(id(3).prefix(), [0xe0, 0, 0, 0, 0, 0, 0, 3]);
        assert_eq!(encode(&event(b"v2")), stored);
        assert_eq!(decode(id(3), stored), Some(event(b"v2")));
        assert_eq!(decode(RunId(3), stored), None);
        for len in 0..4 {
            assert_eq!(decode(id(3), &stored[..len]), None, "{len} bytes");
        }
    }

    #[test]
    fn a_large_event_round_trips_and_is_no_handler_run() {
        let event = EarlyEvent {
            coalesce: true,
            is_handled: false,
            stamp: 77,
            id: EventId(7),
            ..event(&[7; USER_EVENT_HARD_LIMIT])
        };
        let image = image_of(&event);
        assert_eq!(image.persisted_state(Time::ZERO).0.early_events, [event]);
        assert!(image.runs().is_empty());

        let entries = image.entries.iter().map(|((_, key), part)| (&**key, &**part));
        assert_eq!(codec::decode_runs(entries), ids(3).map(|id| (id, None)).into());
    }

    /// The event may lack a part, or have been sent.
    #[test]
    fn an_event_in_a_damaged_snapshot_counts_as_a_damaged_run() {
        let mut image = image_of(&event(b"v2"));
        image.is_intact = false;
        assert_eq!(image.persisted_state(Time::ZERO).0.early_events, []);
        assert_eq!(image.runs(), ids(3).map(|id| (id, None)).into());
    }
}
