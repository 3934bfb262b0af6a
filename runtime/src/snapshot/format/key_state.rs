//! The key holders and the key history, in the store's `runs` tree. Fyrd 0.2.0 removes these entries as damaged runs.
//!
//! | id | joined parts |
//! | --- | --- |
//! | 0xe3, seven bytes of the SHA-256 of the name | key u32, Lamport time u64, since u64 (ns since the Unix epoch), flags u8, name with a u16 length prefix |
//! | 0xe4, seven zero bytes | primary key u32, 1 if it has overflowed u8, that key u32, count u16, and for each mark: key u32, Lamport time u64, 1 for a removal u8 |
//!
//! A key is its fingerprint. A holder's flags are 1 if it may run Serf, and 2 if it was removed.

use sha2::{Digest, Sha256};

use super::cursor::{Cursor, is_plausible_ltime};
use super::runs::RunId;
use fyrd_core::node::memory::{KeyHistory, KeyHolder, KeyMark};
use fyrd_core::time::Time;

const NUMBER_BITS: u32 = 56;

/// The lowest id of a key holder.
pub(in crate::snapshot) const FIRST_ID: RunId = RunId(0xe3 << NUMBER_BITS);
pub(in crate::snapshot) const HISTORY_ID: RunId = RunId(0xe4 << NUMBER_BITS);

const MAY_RUN_SERF: u8 = 1;
const IS_REMOVED: u8 = 2;

pub(in crate::snapshot) fn holder_id(name: &str) -> RunId {
    let [a, b, c, d, e, f, g, ..]: [u8; 32] = Sha256::digest(name).into();
    RunId(FIRST_ID.0 | u64::from_be_bytes([0, a, b, c, d, e, f, g]))
}

pub(in crate::snapshot) fn encode_holder(holder: &KeyHolder) -> Vec<u8> {
    let mut out = u32::from(holder.key).to_be_bytes().to_vec();
    out.extend(holder.ltime.to_be_bytes());
    out.extend(holder.since.as_nanos().to_be_bytes());
    out.push(u8::from(holder.may_run_serf) * MAY_RUN_SERF + u8::from(holder.is_removed) * IS_REMOVED);
    out.extend((holder.name.len() as u16).to_be_bytes());
    out.extend(holder.name.as_bytes());
    out
}

/// Decodes a holder, with its time clamped to `now`. Returns `None` if the bytes are invalid.
pub(in crate::snapshot) fn decode_holder(whole: &[u8], now: Time) -> Option<KeyHolder> {
    let mut fields = Cursor(whole);
    let key = fields.u32()?.into();
    let ltime = fields.u64().filter(|it| is_plausible_ltime(*it))?;
    let since = Time::from_nanos(fields.u64()?).min(now);
    let flags = fields.u8()?;
    let len = fields.u16()?;
    Some(KeyHolder {
        name: str::from_utf8(fields.bytes(len.into())?).ok()?.into(),
        key,
        ltime,
        since,
        may_run_serf: flags & MAY_RUN_SERF != 0,
        is_removed: flags & IS_REMOVED != 0,
    })
}

pub(in crate::snapshot) fn encode_history(history: &KeyHistory) -> Vec<u8> {
    let mut out = u32::from(history.primary).to_be_bytes().to_vec();
    out.push(history.overflowed.is_some().into());
    out.extend(history.overflowed.map_or(0, u32::from).to_be_bytes());
    out.extend((history.marks.len() as u16).to_be_bytes());
    for mark in &history.marks {
        out.extend(u32::from(mark.key).to_be_bytes());
        out.extend(mark.ltime.to_be_bytes());
        out.push(mark.is_removed.into());
    }
    out
}

pub(in crate::snapshot) fn decode_history(whole: &[u8]) -> Option<KeyHistory> {
    let mut fields = Cursor(whole);
    let primary = fields.u32()?.into();
    let has_overflowed = fields.u8()? != 0;
    let overflowed = has_overflowed.then_some(fields.u32()?.into());

    let mut marks = Vec::new();
    for _ in 0..fields.u16()? {
        marks.push(KeyMark {
            key: fields.u32()?.into(),
            ltime: fields.u64().filter(|it| is_plausible_ltime(*it))?,
            is_removed: fields.u8()? != 0,
        });
    }
    Some(KeyHistory {
        primary,
        overflowed,
        marks,
    })
}

#[cfg(test)]
mod tests {
    use fyrd_core::node::memory::PersistedState;

    use super::*;
    use crate::snapshot::format::batch::Batch;
    use crate::snapshot::format::image::{Image, SnapshotNode};

    #[test]
    fn key_holders_and_the_key_history_are_read_back_and_are_no_handler_runs() {
        let holder = |name: &str, may_run_serf, is_removed| KeyHolder {
            name: name.into(),
            key: 7.into(),
            ltime: 9,
            since: Time::from_nanos(5),
            may_run_serf,
            is_removed,
        };
        let mark = |key: u32, is_removed| KeyMark {
            key: key.into(),
            ltime: 3,
            is_removed,
        };
        let stored = PersistedState {
            key_holders: vec![holder("a", true, false), holder("b", false, true)],
            key_history: Some(KeyHistory {
                primary: 7.into(),
                overflowed: Some(0.into()),
                marks: vec![mark(7, false), mark(6, true)],
            }),
            ..PersistedState::default()
        };

        let now = Time::from_nanos(100);
        let image = Image::of(&SnapshotNode::default(), &Batch::of(stored.clone()), 1, now);
        assert_eq!(image.persisted_state(now), (stored, 0));
        assert!(image.runs().is_empty() && image.results().is_empty());
    }

    #[test]
    fn the_format_of_a_key_holder_is_stable() {
        let bytes = b"\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05\x02\0\x01a";
        let holder = decode_holder(bytes, Time::from_nanos(100)).unwrap();
        assert_eq!((&*holder.name, holder.ltime, holder.is_removed), ("a", 9, true));
        assert_eq!(encode_holder(&holder), bytes);
        assert_eq!(holder_id("a"), RunId(0xe3ca_9781_12ca_1bbd));
        assert!((0..bytes.len()).all(|len| decode_holder(&bytes[..len], Time::ZERO).is_none()));
    }
}
