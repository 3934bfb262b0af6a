//! The binary format of the snapshot's entries: big-endian numbers, and length-prefixed strings. The store (a
//! sled database) and the log hold the same entries.
//!
//! A damaged disk may hold anything, so the decoders accept any bytes and limit their work. They skip bytes after the
//! known fields, because these belong to a later minor version.
//!
//! | tree | key | value |
//! |---|---|---|
//! | `members` | name | a member |
//! | `seen` | `e`, Lamport time u64, place u32, part u16 | part of: name length u16, name, payload |
//! | `seen` | `e`, Lamport time u64, place u32, `o` | the event's origin: stamp u64, role u8, sender with a u16 length prefix, and the ID u32 if it has waited for a join |
//! | `seen` | `q`, Lamport time u64, ID u32 | nothing |
//! | `runs` | number u64, part u16 | part of a [`Run`], of an [event that waits for the join](early_events), of an [event's results](results), or of the [key state](key_state) |
//! | `clocks` | `now` | a [`Checkpoint`] |
//! | `meta` | `schema` | u32 |
//! | `meta` | `node` | the node's name |
//! | `meta` | `left` | u8 |
//! | `meta` | `identity` | 16 bytes, made at the first start |
//!
//! A member is: incarnation u32, status u8, status time u64, since u64 (ns since the Unix epoch), port u16,
//! versions (6 bytes), address with a u8 length prefix, tags with a u16 length prefix, listed since u64 (ns since
//! the Unix epoch; 0 or missing for always).
//!
//! An event's *place* is its index among the events with the same Lamport time. Its origin is an entry of its own, because
//! Fyrd 0.2.0 reads the payload to the end of the parts.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use super::batch::Batch;
use super::cursor::{Cursor, is_plausible_ltime};
use super::leave::SeedsHash;
use super::runs::{Run, RunId};
use super::{early_events, install, key_state, results};
use fyrd_core::addr::RawAddr;
use fyrd_core::bounds::MAX_INCARNATION;
use fyrd_core::node::memory::{EventRole, InstallRecord, Marks, MemberRecord, SeenEvent};
use fyrd_core::serf::{EventId, MemberStatus, QueryKey};
use fyrd_core::swim::members::Facts;
use fyrd_core::time::Time;
use fyrd_core::wire::{META_MAX, PEER_NAME_MAX};
use fyrd_keys::Key;

/// The maximum size of a value in the store; a longer event is split into parts. sled keeps up to 17 entries
/// on a page, and writes a page above 128 KiB to a separate file that it does not sync.
const MAX_PART_BYTES: usize = 4 * 1024;

/// A handler run with this id or a higher one is treated as damaged. No agent gets that far, and later runs
/// need higher ids.
const RUN_ID_LIMIT: u64 = 1 << 63;

/// The first byte in the keys of events.
const EVENT_PREFIX: u8 = b'e';
/// The last byte in the key of an event's origin.
const ORIGIN_SUFFIX: u8 = b'o';
/// The first byte in the keys of queries.
const QUERY_PREFIX: u8 = b'q';

/// Identifies the `members` tree in the log.
pub(in crate::snapshot) const MEMBERS_TREE: u8 = b'm';
/// Identifies the `seen` tree in the log.
pub(in crate::snapshot) const SEEN_TREE: u8 = b's';
/// Identifies the `runs` tree in the log.
pub(in crate::snapshot) const RUNS_TREE: u8 = b'r';

/// A change of an entry: the tree, the key, and the new value. `None` removes the entry.
pub(in crate::snapshot) type Change = (u8, Vec<u8>, Option<Vec<u8>>);

/// Encodes the entries that a batch writes, and the members that it removes.
pub(in crate::snapshot) fn changes(batch: &Batch) -> impl Iterator<Item = Change> {
    // The decoder would refuse an empty or longer name.
    let is_name = |name: &str| !name.is_empty() && name.len() <= PEER_NAME_MAX;
    let members = batch.members.iter().filter(move |(name, _)| is_name(name));
    let members = members.map(|(name, member)| {
        let value = member.as_ref().map(encode_member);
        (MEMBERS_TREE, name.as_bytes().to_vec(), value)
    });

    let events = batch.events.values().flat_map(|slot| slot.seen.values());
    let events = events
        .flat_map(|event| encode_event(event).into_iter().chain([encode_origin(event)]))
        .map(|(key, part)| (SEEN_TREE, key, Some(part)));

    let queries = batch.queries.iter().flat_map(|(ltime, slot)| {
        let ids = slot.seen.iter();
        ids.map(|id| (SEEN_TREE, seen_key(QUERY_PREFIX, *ltime, *id), Some(Vec::new())))
    });

    let runs = batch
        .runs
        .iter()
        .filter_map(|(id, run)| Some(encode_run(*id, run.as_ref()?)));
    let early = batch.early_events.values().flatten();
    let early = early
        .flat_map(early_events::entries)
        .map(|(id, whole)| split_entry(id, &whole));
    let results = batch.results.iter().filter_map(|(number, result)| {
        Some(split_entry(
            results::id(*number),
            &results::encode(result.as_ref()?),
        ))
    });
    let holders = batch.key_holders.values().flatten();
    let holders = holders.map(|holder| {
        split_entry(
            key_state::holder_id(&holder.name),
            &key_state::encode_holder(holder),
        )
    });
    let history = batch.key_history.iter();
    let history =
        history.map(|history| split_entry(key_state::HISTORY_ID, &key_state::encode_history(history)));
    let runs = runs
        .chain(early)
        .chain(results)
        .chain(holders)
        .chain(history)
        .flatten()
        .map(|(key, part)| (RUNS_TREE, key, Some(part)));

    members.chain(events).chain(queries).chain(runs)
}

/// The key prefixes that a batch removes from the `seen` tree. They include each event that the batch writes,
/// because an earlier version of it may have had more parts.
pub(in crate::snapshot) fn removed_prefixes(batch: &Batch) -> Vec<Vec<u8>> {
    let mut prefixes = Vec::new();
    for (ltime, slot) in &batch.events {
        if slot.clears_stored {
            prefixes.push(seen_prefix(EVENT_PREFIX, *ltime));
        } else {
            prefixes.extend(
                slot.seen
                    .keys()
                    .map(|place| seen_key(EVENT_PREFIX, *ltime, *place)),
            );
        }
    }

    let queries = batch.queries.iter().filter(|(_, slot)| slot.clears_stored);
    prefixes.extend(queries.map(|(ltime, _)| seen_prefix(QUERY_PREFIX, *ltime)));
    prefixes
}

/// The node's clocks, and a checksum of each tree. Each batch writes a new checkpoint. If a tree does not
/// match its checksum, the store is damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::snapshot) struct Checkpoint {
    pub marks: Marks,
    /// The time of the write, in nanoseconds since the Unix epoch.
    pub written: u64,
    pub members: TreeChecksum,
    pub seen: TreeChecksum,
    /// The sequence number of the last batch; 0 if an older release wrote the checkpoint.
    pub serial: u64,
    /// The checksum of the `runs` tree; all zero if an older release wrote the checkpoint.
    pub runs: TreeChecksum,
    /// Identifies the node's primary key. See [`key_tag`].
    pub key: Option<NonZeroU64>,
    /// The node's seeds, if it has left for a stop. An older release drops this when it writes a checkpoint, so its
    /// leaves count as retirements.
    pub stop: Option<SeedsHash>,
    /// True if the node sends encrypted messages; `None` if that is not recorded. It is stored as 0 for `None`, 1 for false,
    /// and 2 for true.
    pub encrypts: Option<bool>,
    /// When the node joined, and which cluster; `None` if an older release wrote the checkpoint.
    pub install: Option<InstallRecord>,
}

impl Checkpoint {
    /// True if the node has sent encrypted messages. Without a record of that, its key is the evidence.
    pub fn has_encrypted(&self) -> bool {
        self.encrypts
            .unwrap_or(self.key.is_some_and(|key| key != key_tag(None)))
    }
}

/// A checksum of a tree. It does not depend on the order of the entries, so it can be updated incrementally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::snapshot) struct TreeChecksum {
    /// The number of entries.
    pub count: u64,
    /// The size of all keys and values.
    pub bytes: u64,
    /// The sum of the entries' checksums.
    pub checksums: u64,
}

impl Checkpoint {
    /// The size of all entries.
    pub fn bytes(&self) -> u64 {
        let sums = [self.members, self.seen, self.runs];
        sums.iter().fold(0, |bytes, sum| bytes.saturating_add(sum.bytes))
    }

    /// The checksum of the tree with this identifier.
    pub fn checksum_mut(&mut self, tree: u8) -> &mut TreeChecksum {
        match tree {
            MEMBERS_TREE => &mut self.members,
            RUNS_TREE => &mut self.runs,
            _ => &mut self.seen,
        }
    }
}

impl TreeChecksum {
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.count = self.count.wrapping_add(1);
        self.bytes = self.bytes.wrapping_add((key.len() + value.len()) as u64);
        self.checksums = self.checksums.wrapping_add(checksum(key, value));
    }

    pub fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.count = self.count.wrapping_sub(1);
        self.bytes = self.bytes.wrapping_sub((key.len() + value.len()) as u64);
        self.checksums = self.checksums.wrapping_sub(checksum(key, value));
    }
}

fn checksum(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(key.len() as u64).to_be_bytes());
    hasher.update(key);
    hasher.update(value);
    u64::from(hasher.finalize())
}

/// True if this incarnation can be genuine. Peers can push an incarnation beyond [`MAX_INCARNATION`], so the
/// lower half of the range above it is accepted. The upper half stays free for refutations after the restart.
pub(in crate::snapshot) fn is_plausible_incarnation(incarnation: u32) -> bool {
    incarnation <= MAX_INCARNATION + MAX_INCARNATION / 2
}

pub(in crate::snapshot) fn encode_member(member: &MemberRecord) -> Vec<u8> {
    let facts = &*member.facts;
    let addr = facts.addr.as_bytes();
    let mut out = Vec::with_capacity(40 + addr.len() + facts.meta.len());
    out.extend(member.incarnation.to_be_bytes());
    out.push(member.status.code());
    out.extend(member.status_ltime.to_be_bytes());
    out.extend(member.since.as_nanos().to_be_bytes());
    out.extend(facts.port.to_be_bytes());
    out.extend(facts.vsn);
    out.push(addr.len() as u8);
    out.extend(addr);
    // The node refuses longer tags, and so does the decoder.
    let meta = facts.meta.get(..META_MAX).unwrap_or(&facts.meta);
    out.extend((meta.len() as u16).to_be_bytes());
    out.extend(meta);
    out.extend(member.listed_since.map_or(0, Time::as_nanos).to_be_bytes());
    out
}

/// Decodes a member, with its timestamps clamped to `now`. Returns `None` if the bytes are invalid.
pub(in crate::snapshot) fn decode_member(key: &[u8], value: &[u8], now: Time) -> Option<MemberRecord> {
    let name = decode_name(key).filter(|name| !name.is_empty())?;
    let mut fields = Cursor(value);
    let incarnation = fields.u32().filter(|it| is_plausible_incarnation(*it))?;
    let status = decode_status(fields.u8()?)?;
    let status_ltime = fields.u64().filter(|it| is_plausible_ltime(*it))?;
    let since = Time::from_nanos(fields.u64()?).min(now);
    let port = fields.u16()?;
    let vsn = fields.array()?;
    let addr = fields.u8()?;
    let addr = RawAddr::from_bytes(fields.bytes(addr.into())?)?;
    let meta = fields.u16().map(usize::from).filter(|len| *len <= META_MAX)?;
    let meta = fields.bytes(meta)?.into();
    let listed_since = fields.u64().filter(|nanos| *nanos != 0);
    let listed_since = listed_since.map(|nanos| Time::from_nanos(nanos).min(now));

    let name = Arc::from(name);
    Some(MemberRecord {
        facts: Arc::new(Facts {
            name,
            addr,
            port,
            meta,
            vsn,
        }),
        incarnation,
        status,
        status_ltime,
        since,
        listed_since,
    })
}

fn decode_name(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > PEER_NAME_MAX {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}

fn decode_status(code: u8) -> Option<MemberStatus> {
    use MemberStatus::*;
    [Alive, Leaving, Left, Failed]
        .into_iter()
        .find(|status| status.code() == code)
}

/// The prefix in the keys of all events, or all queries, of one Lamport time.
fn seen_prefix(kind: u8, ltime: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend(ltime.to_be_bytes());
    key
}

/// The key of a query, or the prefix in the keys of an event's parts.
fn seen_key(kind: u8, ltime: u64, id: u32) -> Vec<u8> {
    let mut key = seen_prefix(kind, ltime);
    key.extend(id.to_be_bytes());
    key
}

/// Encodes an event as keys and values of at most [`MAX_PART_BYTES`], because sled writes larger pages to
/// files that it does not sync.
fn encode_event(event: &SeenEvent) -> Vec<(Vec<u8>, Vec<u8>)> {
    let name = &event.name.as_bytes()[..event.name.len().min(usize::from(u16::MAX))];
    let mut whole = Vec::with_capacity(2 + name.len() + event.payload.len());
    whole.extend((name.len() as u16).to_be_bytes());
    whole.extend(name);
    whole.extend(&*event.payload);
    let parts = whole.chunks(MAX_PART_BYTES).zip(0_u16..);
    parts
        .map(|(part, number)| {
            let mut key = seen_key(EVENT_PREFIX, event.ltime, event.place);
            key.extend(number.to_be_bytes());
            (key, part.to_vec())
        })
        .collect()
}

fn encode_origin(event: &SeenEvent) -> (Vec<u8>, Vec<u8>) {
    let mut key = seen_key(EVENT_PREFIX, event.ltime, event.place);
    key.push(ORIGIN_SUFFIX);

    let sender = event.sender.as_deref().unwrap_or_default();
    let mut value = event.stamp.to_be_bytes().to_vec();
    value.push(role_code(event.role));
    value.extend((sender.len() as u16).to_be_bytes());
    value.extend(sender.as_bytes());
    if event.early_id != EventId::default() {
        value.extend(event.early_id.0.to_be_bytes());
    }
    (key, value)
}

fn role_code(role: EventRole) -> u8 {
    match role {
        EventRole::Received => 0,
        EventRole::Withheld => 1,
        EventRole::Sent => 2,
        EventRole::SentUnhandled => 3,
    }
}

/// Decodes the key of an event's origin: the Lamport time, and the event's index within that time.
pub(in crate::snapshot) fn decode_origin_key(key: &[u8]) -> Option<(u64, u32)> {
    let mut fields = Cursor(key);
    let kind = fields.u8()?;
    let ltime = fields.u64()?;
    let place = fields.u32()?;
    (kind == EVENT_PREFIX && fields.0 == [ORIGIN_SUFFIX]).then_some((ltime, place))
}

/// Adds its origin to a decoded event. Returns `None` if the bytes are invalid.
pub(in crate::snapshot) fn decode_origin(event: SeenEvent, value: &[u8]) -> Option<SeenEvent> {
    use EventRole::*;
    let mut fields = Cursor(value);
    let stamp = fields.u64().filter(|it| is_plausible_ltime(*it))?;
    let code = fields.u8()?;
    let role = [Received, Withheld, Sent, SentUnhandled]
        .into_iter()
        .find(|role| role_code(*role) == code)?;
    let len = fields.u16()?;
    let sender = decode_name(fields.bytes(len.into())?)?;
    Some(SeenEvent {
        stamp,
        sender: (!sender.is_empty()).then(|| sender.into()),
        early_id: EventId(fields.u32().unwrap_or(0)),
        role,
        ..event
    })
}

/// Decodes the key of an event's part: the Lamport time, the event's index within that time, and the part's
/// number.
pub(in crate::snapshot) fn decode_event_key(key: &[u8]) -> Option<(u64, u32, u16)> {
    let mut fields = Cursor(key);
    let kind = fields.u8()?;
    let ltime = fields.u64()?;
    let place = fields.u32()?;
    let part = fields.u16()?;
    let is_valid = kind == EVENT_PREFIX && is_plausible_ltime(ltime) && fields.0.is_empty();
    is_valid.then_some((ltime, place, part))
}

/// Decodes an event from the joined bytes of its parts.
pub(in crate::snapshot) fn decode_event(ltime: u64, place: u32, whole: &[u8]) -> Option<SeenEvent> {
    let mut fields = Cursor(whole);
    let len = fields.u16()?;
    let name = std::str::from_utf8(fields.bytes(len.into())?).ok()?.into();
    Some(SeenEvent {
        ltime,
        place,
        name,
        payload: fields.0.into(),
        ..SeenEvent::default()
    })
}

pub(in crate::snapshot) fn decode_query_key(key: &[u8]) -> Option<QueryKey> {
    let mut fields = Cursor(key);
    let kind = fields.u8()?;
    let ltime = fields.u64()?;
    let id = fields.u32()?;
    let is_valid = kind == QUERY_PREFIX && is_plausible_ltime(ltime) && fields.0.is_empty();
    is_valid.then_some((ltime, id))
}

/// Encodes a handler run as keys and values of at most [`MAX_PART_BYTES`].
fn encode_run(id: RunId, run: &Run) -> Vec<(Vec<u8>, Vec<u8>)> {
    // Strings and numbers can always be encoded.
    split_entry(id, &rmp_serde::to_vec_named(run).unwrap_or_default())
}

/// Splits an entry of the tree `runs` into its parts, each with its key.
fn split_entry(id: RunId, whole: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let parts = whole.chunks(MAX_PART_BYTES).zip(0_u16..);
    let key = |number: u16| [&id.prefix()[..], &number.to_be_bytes()].concat();
    parts.map(|(part, number)| (key(number), part.to_vec())).collect()
}

/// Joins the sorted parts in the tree `runs` into whole entries.
pub(in crate::snapshot) fn join_entries<'a>(
    parts: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> BTreeMap<RunId, Vec<u8>> {
    let mut joined: BTreeMap<RunId, Vec<u8>> = BTreeMap::new();
    for (key, part) in parts {
        if let Some(id) = Cursor(key).u64() {
            joined.entry(RunId(id)).or_default().extend_from_slice(part);
        }
    }
    joined
}

/// Decodes the sorted entries of the tree `runs`. A run that cannot be read is `None`.
pub(in crate::snapshot) fn decode_runs<'a>(
    entries: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> BTreeMap<RunId, Option<Run>> {
    let run = |id: RunId, whole: &[u8]| {
        if id.0 >= RUN_ID_LIMIT {
            return None;
        }
        rmp_serde::from_slice(whole).ok()
    };
    let runs = join_entries(entries).into_iter();
    runs.map(|(id, whole)| (id, run(id, &whole))).collect()
}

/// The tag by which a snapshot identifies an encryption key: 1 for no key, otherwise 2 plus the key's
/// fingerprint, which is not secret.
pub(in crate::snapshot) fn key_tag(key: Option<&Key>) -> NonZeroU64 {
    let fingerprint = key.and_then(|key| u64::from_str_radix(&key.fingerprint().to_string(), 16).ok());
    NonZeroU64::MIN.saturating_add(fingerprint.map_or(0, |fingerprint| fingerprint + 1))
}

/// The fingerprint in a [`key_tag`]; `None` for the tag of no key.
pub(in crate::snapshot) fn fingerprint_of_tag(tag: NonZeroU64) -> Option<String> {
    Some(format!("{:08x}", tag.get().checked_sub(2)?))
}

pub(in crate::snapshot) fn encode_checkpoint(checkpoint: &Checkpoint) -> Vec<u8> {
    let Checkpoint {
        marks,
        members,
        seen,
        runs,
        ..
    } = checkpoint;
    // Older releases have one floor for both purposes.
    let join_floor = checkpoint.install.map_or(0, |install| install.floor);
    let clocks = [
        marks.member,
        marks.event,
        marks.query,
        marks.event_floor.max(join_floor),
        marks.query_floor,
    ];
    let sums = [members, seen].map(|sum| [sum.count, sum.bytes, sum.checksums]);
    let rest = [checkpoint.written].into_iter().chain(sums.into_iter().flatten());
    let numbers = clocks.into_iter().chain(rest).chain([checkpoint.serial]);
    let numbers = numbers.chain([runs.count, runs.bytes, runs.checksums]);
    let optional = [checkpoint.key, checkpoint.stop.map(|seeds| seeds.0)];
    let numbers = numbers.chain(optional.map(|number| number.map_or(0, u64::from)));
    let numbers = numbers.chain([checkpoint.encrypts.map_or(0, |encrypts| 1 + u64::from(encrypts))]);
    let install = checkpoint
        .install
        .map(|record| install::encode(&record, marks.event_floor));
    let numbers = numbers.chain(install.into_iter().flatten());

    let mut out = marks.incarnation.to_be_bytes().to_vec();
    for number in numbers {
        out.extend(number.to_be_bytes());
    }
    out
}

/// Decodes a checkpoint. Returns `None` if the bytes are invalid, or a clock is implausibly high.
pub(in crate::snapshot) fn decode_checkpoint(value: &[u8]) -> Option<Checkpoint> {
    let mut fields = Cursor(value);
    let incarnation = fields.u32().filter(|it| is_plausible_incarnation(*it))?;
    let mut clock = || fields.u64().filter(|it| is_plausible_ltime(*it));
    let marks = Marks {
        incarnation,
        member: clock()?,
        event: clock()?,
        query: clock()?,
        event_floor: clock()?,
        query_floor: clock()?,
    };

    let written = fields.u64()?;
    let sum = |fields: &mut Cursor<'_>| {
        Some(TreeChecksum {
            count: fields.u64()?,
            bytes: fields.u64()?,
            checksums: fields.u64()?,
        })
    };
    let mut checkpoint = Checkpoint {
        marks,
        written,
        members: sum(&mut fields)?,
        seen: sum(&mut fields)?,
        serial: if fields.0.is_empty() { 0 } else { fields.u64()? },
        runs: if fields.0.is_empty() {
            TreeChecksum::default()
        } else {
            sum(&mut fields)?
        },
        key: fields.u64().and_then(NonZeroU64::new),
        stop: fields.u64().and_then(NonZeroU64::new).map(SeedsHash),
        encrypts: fields.u64().filter(|code| *code > 0).map(|code| code > 1),
        install: None,
    };

    if let Some((install, event_floor)) = install::decode(&mut fields) {
        checkpoint.install = Some(install);
        checkpoint.marks.event_floor = event_floor;
    }
    Some(checkpoint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::USER_EVENT_HARD_LIMIT;

    fn member() -> MemberRecord {
        MemberRecord {
            facts: Arc::new(Facts {
                name: "node-1".into(),
                addr: RawAddr::V16([7; 16]),
                port: 7946,
                meta: vec![1; META_MAX].into(),
                vsn: [1, 5, 2, 2, 5, 4],
            }),
            incarnation: 9,
            status: MemberStatus::Failed,
            status_ltime: 1 << 40,
            since: Time::from_nanos(77),
            listed_since: Some(Time::from_nanos(66)),
        }
    }

    /// A timestamp in the future is clamped to the current time.
    #[test]
    fn a_member_round_trips_even_with_unknown_trailing_fields() {
        let member = member();
        let mut value = encode_member(&member);
        let now = Time::from_nanos(100);
        assert_eq!(decode_member(b"node-1", &value, now).as_ref(), Some(&member));
        value.extend(b"a later field");
        assert_eq!(decode_member(b"node-1", &value, now).as_ref(), Some(&member));
        let clamped = decode_member(b"node-1", &value, Time::from_nanos(50)).unwrap();
        assert_eq!(clamped.since, Time::from_nanos(50));
        assert_eq!(clamped.listed_since, Some(Time::from_nanos(50)));
    }

    #[test]
    fn a_member_that_an_older_release_has_stored_was_always_listed() {
        let always = MemberRecord {
            listed_since: None,
            ..member()
        };
        let mut older = encode_member(&member());
        older.truncate(older.len() - size_of::<u64>());
        for value in [older, encode_member(&always)] {
            let decoded = decode_member(b"node-1", &value, Time::from_nanos(100));
            assert_eq!(decoded.as_ref(), Some(&always));
        }
    }

    #[test]
    fn truncated_or_invalid_member_entries_are_rejected() {
        let good = encode_member(&member());
        let now = Time::from_nanos(100);
        for len in 0..good.len() - size_of::<u64>() {
            assert_eq!(decode_member(b"n", &good[..len], now), None, "{len} bytes");
        }
        for name in [&b""[..], &[b'n'; PEER_NAME_MAX + 1], b"\xff"] {
            assert_eq!(decode_member(name, &good, now), None, "{name:?}");
        }

        let decode_patched = |offset: usize, bytes: &[u8]| {
            let mut value = good.clone();
            value[offset..offset + bytes.len()].copy_from_slice(bytes);
            decode_member(b"n", &value, now)
        };
        assert!(decode_patched(0, &[0]).is_some());
        assert_eq!(decode_patched(0, &u32::MAX.to_be_bytes()), None, "incarnation");
        assert_eq!(decode_patched(4, &[5]), None, "status");
        assert_eq!(decode_patched(5, &u64::MAX.to_be_bytes()), None, "status time");
        assert_eq!(decode_patched(29, &[5]), None, "address length");
    }

    #[test]
    fn events_round_trip_through_size_limited_parts() {
        for len in [0, 1, MAX_PART_BYTES, USER_EVENT_HARD_LIMIT] {
            let event = SeenEvent {
                ltime: 5,
                place: 3,
                name: "deploy".into(),
                payload: vec![4; len].into(),
                ..SeenEvent::default()
            };

            let parts = encode_event(&event);
            let mut whole = Vec::new();
            for ((key, part), number) in parts.iter().zip(0..) {
                assert!(part.len() <= MAX_PART_BYTES);
                assert_eq!(decode_event_key(key), Some((5, 3, number)));
                assert!(key.starts_with(&seen_prefix(EVENT_PREFIX, 5)));
                whole.extend(part);
            }
            assert_eq!(decode_event(5, 3, &whole), Some(event));
        }

        assert_eq!(decode_event(5, 3, &[]), None);
        assert_eq!(decode_event(5, 3, &[0, 9, b'x']), None);
        assert_eq!(decode_event_key(&seen_key(EVENT_PREFIX, 5, 3)), None);
        assert_eq!(decode_query_key(&seen_key(QUERY_PREFIX, 5, 3)), Some((5, 3)));
        assert_eq!(decode_query_key(&seen_key(QUERY_PREFIX, u64::MAX, 3)), None);
        assert_eq!(decode_query_key(&seen_key(EVENT_PREFIX, 5, 3)), None);
    }

    #[test]
    fn a_handler_run_round_trips_unless_a_part_is_missing() {
        let run = Run {
            handler: None,
            stage: crate::snapshot::format::runs::Stage::Waiting,
            ltime: 5,
            name: "deploy".into(),
            payload: crate::snapshot::Payload::Owned(vec![7; 2 * MAX_PART_BYTES]),
            origin: None,
        };

        let parts = encode_run(RunId(3), &run);
        let entries = || parts.iter().map(|(key, part)| (&key[..], &part[..]));
        assert_eq!(decode_runs(entries()), [(RunId(3), Some(run))].into());
        for (missing, _) in entries() {
            let rest = entries().filter(|(key, _)| *key != missing);
            assert_eq!(decode_runs(rest), [(RunId(3), None)].into());
        }
    }

    #[test]
    fn the_encoding_of_a_handler_run_matches_released_versions() {
        let event = Arc::new(fyrd_core::serf::Event::User {
            ltime: 5,
            name: "e".into(),
            payload: b"v2".to_vec(),
            coalesce: false,
            origin: Default::default(),
        });
        let mut run = Run::waiting(&event).unwrap();
        assert_eq!(Arc::strong_count(&event), 2);
        run.handler = Some(Arc::new(crate::snapshot::HandlerIdentity {
            digest: vec![1],
            label: "h".into(),
        }));

        let released = b"\x85\xa7handler\x82\xa6digest\xc4\x01\x01\xa5label\xa1h\xa5stage\xa7Waiting\
            \xa5ltime\x05\xa4name\xa1e\xa7payload\xc4\x02v2";
        assert_eq!(encode_run(RunId(3), &run)[0].1, released);
        assert_eq!(rmp_serde::from_slice::<Run>(released).unwrap().event(), *event);
    }

    #[test]
    fn a_handler_run_keeps_its_origin_with_the_time_as_unix_time() {
        let sent_at = crate::clock::now();
        let event = Arc::new(fyrd_core::serf::Event::User {
            ltime: 5,
            name: "e".into(),
            payload: Vec::new(),
            coalesce: false,
            origin: fyrd_core::serf::Origin {
                id: EventId(7),
                stamp: 7,
                sender: Some("a".into()),
                sent_at,
            },
        });
        let stored = encode_run(RunId(3), &Run::waiting(&event).unwrap()).remove(0).1;

        let fields = b"\xa6origin\x84\xa2id\x07\xa5stamp\x07\xa6sender\xa1a\xa7sent_at\xcf";
        let unix_time = crate::clock::to_unix(sent_at).as_nanos().to_be_bytes();
        assert!(stored.ends_with(&[&fields[..], &unix_time].concat()));
        assert_eq!(rmp_serde::from_slice::<Run>(&stored).unwrap().event(), *event);
    }

    /// The shorter checkpoints of older releases count as complete.
    #[test]
    fn only_complete_checkpoints_with_plausible_clocks_round_trip() {
        let checkpoint = Checkpoint {
            marks: Marks {
                incarnation: 1,
                member: 2,
                event: 3,
                query: 4,
                event_floor: 5,
                query_floor: 6,
            },
            written: 7,
            members: TreeChecksum {
                count: 8,
                bytes: 9,
                checksums: 10,
            },
            seen: TreeChecksum {
                count: 11,
                bytes: 12,
                checksums: 13,
            },
            serial: 14,
            runs: TreeChecksum {
                count: 15,
                bytes: 16,
                checksums: 17,
            },
            key: None,
            stop: None,
            encrypts: None,
            install: None,
        };

        let with_key = Checkpoint {
            key: NonZeroU64::new(18),
            ..checkpoint
        };
        assert_eq!(decode_checkpoint(&encode_checkpoint(&with_key)), Some(with_key));
        let stopped = Checkpoint {
            stop: Some(SeedsHash::NONE),
            ..checkpoint
        };
        assert_eq!(decode_checkpoint(&encode_checkpoint(&stopped)), Some(stopped));

        assert!(with_key.has_encrypted() && !checkpoint.has_encrypted());
        for encrypts in [false, true] {
            let value = encode_checkpoint(&Checkpoint {
                encrypts: Some(encrypts),
                ..with_key
            });
            assert_eq!(decode_checkpoint(&value).unwrap().has_encrypted(), encrypts);
        }

        let mut value = encode_checkpoint(&with_key);
        value.truncate(value.len() - 16);
        assert_eq!(decode_checkpoint(&value), Some(with_key));
        value.truncate(value.len() - 8);
        assert_eq!(decode_checkpoint(&value), Some(checkpoint));

        let without_serial = value.len() - 32;
        let without_runs = value.len() - 24;
        for len in (0..value.len()).filter(|len| ![without_serial, without_runs].contains(len)) {
            assert_eq!(decode_checkpoint(&value[..len]), None, "{len} bytes");
        }

        let checkpoint = Checkpoint {
            runs: TreeChecksum::default(),
            ..checkpoint
        };
        assert_eq!(decode_checkpoint(&value[..without_runs]), Some(checkpoint));
        let uncounted = Checkpoint {
            serial: 0,
            ..checkpoint
        };
        assert_eq!(decode_checkpoint(&value[..without_serial]), Some(uncounted));

        for offset in [0, 4, 12, 20, 28, 36] {
            let mut value = value.clone();
            value[offset] = 0xff;
            assert_eq!(decode_checkpoint(&value), None, "at {offset}");
        }
    }

    #[test]
    fn a_tree_checksum_depends_on_the_entries_but_not_their_order() {
        let mut sum = TreeChecksum::default();
        sum.add(b"a", b"1");
        sum.add(b"b", b"2");
        let mut other = TreeChecksum::default();
        other.add(b"b", b"2");
        other.add(b"c", b"3");
        other.add(b"a", b"1");

        assert_ne!(sum, other);
        other.remove(b"c", b"3");
        assert_eq!(sum, other);
        other.remove(b"a", b"1");
        other.add(b"a1", b"");
        assert_ne!(sum, other, "the sum knows where a key ends");
    }

    /// If the tag changed, an upgraded host would conclude that it has moved to another cluster.
    #[test]
    fn the_encoding_of_key_fingerprints_matches_released_versions() {
        let key: Key = "b0Zr4yQmW1Xh7uKpTgD2sVn9LcJeA6Rf".parse().unwrap();
        assert_eq!((key_tag(None).get(), key_tag(Some(&key)).get()), (1, 0x05c7_95b8));
    }

    #[test]
    fn members_with_empty_or_overlong_names_are_not_written() {
        for (len, written) in [(0, 0), (PEER_NAME_MAX, 1), (PEER_NAME_MAX + 1, 0)] {
            let mut batch = Batch::default();
            batch.members.insert("n".repeat(len).into(), Some(member()));
            assert_eq!(changes(&batch).count(), written, "{len} bytes");
        }
    }

    #[test]
    fn malformed_event_and_query_keys_are_rejected() {
        let key = |kind, ltime, zeros| [seen_key(kind, ltime, 3), vec![0; zeros]].concat();
        assert_eq!(decode_event_key(&key(EVENT_PREFIX, 5, 2)), Some((5, 3, 0)));
        assert_eq!(decode_event_key(&key(QUERY_PREFIX, 5, 2)), None);
        assert_eq!(decode_event_key(&key(EVENT_PREFIX, u64::MAX, 2)), None);
        assert_eq!(decode_event_key(&key(EVENT_PREFIX, 5, 3)), None);
        assert_eq!(decode_query_key(&key(QUERY_PREFIX, 5, 1)), None);
    }
}
