//! The format of the [`InstallRecord`], which follows the other fields of a checkpoint. Older releases drop it when they
//! write one, so after a downgrade the snapshot counts as theirs again.
//!
//! All fields are u64: the event floor of the clocks, flags, time, Unix time of the record in nanoseconds, since, floor, last
//! contact, seeds hash, four founding times, and the time, seeds hash and since of the first doubt, or zeros.

use super::cursor::{Cursor, is_plausible_ltime};
use fyrd_core::node::memory::{FirstDoubt, InstallRecord};
use fyrd_core::time::Time;
use fyrd_core::wire::FOUNDED_MAX;

const HAS_SINCE: u64 = 1;
const TRUSTS_FLOOR: u64 = 2;
const KEEPS_ALL_EVENTS: u64 = 4;
const IS_IN_DOUBT: u64 = 8;

/// The fields of a record. `event_floor` is stored here, because its old place has the floor that older releases need.
pub(in crate::snapshot) fn encode(install: &InstallRecord, event_floor: u64) -> Vec<u64> {
    let flags = (u64::from(install.since.is_some()) * HAS_SINCE)
        | (u64::from(install.trusts_floor) * TRUSTS_FLOOR)
        | (u64::from(install.keeps_all_events) * KEEPS_ALL_EVENTS)
        | (u64::from(install.is_in_doubt) * IS_IN_DOUBT);
    let mut numbers = vec![
        event_floor,
        flags,
        install.time,
        install.recorded_at.as_nanos(),
        install.since.unwrap_or(0),
        install.floor,
        install.last_contact,
        install.seeds_hash,
    ];
    numbers.extend(install.founded.times().chain([0; FOUNDED_MAX]).take(FOUNDED_MAX));
    numbers.extend(install.first_doubt.map_or([0; 3], |doubt| {
        [doubt.time, doubt.seeds_hash, doubt.since.unwrap_or(0)]
    }));
    numbers
}

/// Decodes the record and the event floor. Returns `None` if they are missing or invalid.
pub(in crate::snapshot) fn decode(fields: &mut Cursor<'_>) -> Option<(InstallRecord, u64)> {
    let clock = |fields: &mut Cursor<'_>| fields.u64().filter(|time| is_plausible_ltime(*time));
    let event_floor = clock(fields)?;
    let flags = fields.u64()?;
    let time = clock(fields)?;
    let recorded_at = Time::from_nanos(fields.u64()?);
    let since = clock(fields)?;

    let install = InstallRecord {
        time,
        recorded_at,
        since: (flags & HAS_SINCE != 0).then_some(since),
        floor: clock(fields)?,
        last_contact: clock(fields)?,
        seeds_hash: fields.u64()?,
        founded: (0..FOUNDED_MAX).map(|_| fields.u64()).collect::<Option<_>>()?,
        first_doubt: match (clock(fields)?, fields.u64()?, clock(fields)?) {
            (0, ..) => None,
            (time, seeds_hash, since) => Some(FirstDoubt {
                time,
                seeds_hash,
                since: (since != 0).then_some(since),
            }),
        },
        trusts_floor: flags & TRUSTS_FLOOR != 0,
        keeps_all_events: flags & KEEPS_ALL_EVENTS != 0,
        is_in_doubt: flags & IS_IN_DOUBT != 0,
    };
    Some((install, event_floor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::format::codec::{Checkpoint, decode_checkpoint, encode_checkpoint};

    fn checkpoint() -> Checkpoint {
        let install = InstallRecord {
            time: 3,
            recorded_at: Time::from_nanos(4),
            since: Some(5),
            floor: 6,
            last_contact: 7,
            seeds_hash: u64::MAX,
            founded: [9, 10].into_iter().collect(),
            trusts_floor: false,
            keeps_all_events: true,
            is_in_doubt: true,
            first_doubt: Some(FirstDoubt {
                time: 11,
                seeds_hash: 12,
                since: Some(13),
            }),
        };
        let mut checkpoint = Checkpoint {
            install: Some(install),
            ..Checkpoint::default()
        };
        checkpoint.marks.event_floor = 2;
        checkpoint
    }

    #[test]
    fn the_encoding_is_stable_and_round_trips() {
        let checkpoint = checkpoint();
        let expected = [2, 13, 3, 4, 5, 6, 7, u64::MAX, 9, 10, 0, 0, 11, 12, 13];
        assert_eq!(encode(&checkpoint.install.unwrap(), 2), expected);
        assert_eq!(
            decode_checkpoint(&encode_checkpoint(&checkpoint)),
            Some(checkpoint)
        );
    }

    /// That release would otherwise run the events from before the join.
    #[test]
    fn an_older_release_reads_the_floor_of_the_join_as_its_event_floor() {
        let value = encode_checkpoint(&checkpoint());
        let older = decode_checkpoint(&value[..value.len() - 15 * 8]).unwrap();
        assert_eq!((older.install, older.marks.event_floor), (None, 6));
    }
}
