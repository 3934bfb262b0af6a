//! [`Image`]: all entries of a snapshot as read from one of its two copies (a sled database and a log), and
//! their decoding into the node's state.
//!
//! See the [module documentation](crate::snapshot) for checkpoint and floor.

use std::collections::BTreeMap;

use sled::IVec;

use super::batch::{Batch, max_marks};
use super::codec::{self, Checkpoint, MEMBERS_TREE, RUNS_TREE, TreeChecksum};
use super::results::{self, EventResult};
use super::runs::{Run, RunId};
use super::{early_events, key_state};
use fyrd_core::bounds::MAX_MEMBERS;
use fyrd_core::node::memory::{EarlyEvent, PersistedState};
use fyrd_core::serf::lamport::MAX_LTIME;
use fyrd_core::time::Time;

/// The node that a snapshot belongs to. The identity is a random number from the node's first start. It distinguishes
/// the node from earlier nodes with the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::snapshot) struct SnapshotNode {
    pub node: String,
    /// The identity, or [`UNKNOWN_IDENTITY`].
    pub identity: u128,
}

/// The placeholder for an identity that has not been generated yet, or cannot be read.
pub(in crate::snapshot) const UNKNOWN_IDENTITY: u128 = 0;

/// The encoded entries of a snapshot, by sled tree and key.
pub(in crate::snapshot) type Entries = BTreeMap<(u8, IVec), IVec>;

#[derive(Clone, Debug, Default)]
pub(in crate::snapshot) struct Image {
    pub owner: SnapshotNode,
    /// True if the node has left the cluster gracefully.
    pub left: bool,
    /// The stored clocks and checksums, or the default if they cannot be read.
    pub checkpoint: Checkpoint,
    pub entries: Entries,
    /// True if the entries match the checksums in the checkpoint, so none is missing or damaged.
    pub is_intact: bool,
}

impl Image {
    /// Creates an image from what was read, and verifies the entries against the checkpoint's checksums.
    pub fn new(owner: SnapshotNode, left: bool, checkpoint: Checkpoint, entries: Entries) -> Image {
        let has_checkpoint = checkpoint != Checkpoint::default();
        Image {
            owner,
            left,
            checkpoint,
            is_intact: has_checkpoint && with_checksums(checkpoint, &entries) == checkpoint,
            entries,
        }
    }

    /// The image of a snapshot that holds only this batch.
    pub fn of(owner: &SnapshotNode, batch: &Batch, serial: u64, now: Time) -> Image {
        let puts = codec::changes(batch);
        let puts = puts.filter_map(|(tree, key, value)| Some(((tree, key.into()), value?.into())));
        let entries = puts.collect();
        let checkpoint = Checkpoint {
            marks: batch.marks,
            written: now.as_nanos(),
            serial,
            key: batch.key,
            encrypts: batch.encrypts,
            install: batch.install,
            stop: batch.stop,
            ..Checkpoint::default()
        };
        Image::new(
            owner.clone(),
            batch.left,
            with_checksums(checkpoint, &entries),
            entries,
        )
    }

    /// Merges two damaged images. If both have an entry, the newer image wins.
    pub fn merge(self, other: Image) -> Image {
        let (newer, mut older) = if self.checkpoint.serial > other.checkpoint.serial {
            (self, other)
        } else {
            (other, self)
        };
        older.entries.extend(newer.entries);
        let checkpoint = Checkpoint {
            marks: max_marks(newer.checkpoint.marks, older.checkpoint.marks),
            ..newer.checkpoint
        };
        Image::new(newer.owner, newer.left, checkpoint, older.entries)
    }

    /// Decodes the state with which a node starts, and counts the invalid entries. Timestamps are clamped to
    /// `now`.
    pub fn persisted_state(&self, now: Time) -> (PersistedState, usize) {
        let mut persisted = PersistedState::default();
        let mut events: BTreeMap<(u64, u32), (u16, Vec<u8>)> = BTreeMap::new();
        let mut origins = BTreeMap::new();
        let mut invalid = 0;

        for ((tree, key), value) in self.entries.iter().filter(|((tree, _), _)| *tree != RUNS_TREE) {
            if *tree == MEMBERS_TREE {
                match codec::decode_member(key, value, now) {
                    Some(member) if persisted.members.len() < MAX_MEMBERS => persisted.members.push(member),
                    _ => invalid += 1,
                }
            } else if let Some(query) = codec::decode_query_key(key) {
                persisted.queries.push(query);
            } else if let Some(event) = codec::decode_origin_key(key) {
                origins.insert(event, value);
            } else if let Some((ltime, place, part)) = codec::decode_event_key(key)
                && let (parts, joined) = events.entry((ltime, place)).or_default()
                && *parts == part
            {
                *parts += 1;
                joined.extend_from_slice(value);
            } else {
                invalid += 1;
            }
        }

        for ((ltime, place), (_, joined)) in events {
            let mut event = codec::decode_event(ltime, place, &joined);
            if let Some(origin) = origins.get(&(ltime, place)) {
                event = event.and_then(|event| codec::decode_origin(event, origin));
            }
            match event {
                Some(event) => persisted.events.push(event),
                None => invalid += 1,
            }
        }

        persisted.early_events = self.early_events();
        persisted.install = self.checkpoint.install;
        self.restore_key_state(&mut persisted, now);
        self.restore_clocks(&mut persisted);
        (persisted, invalid)
    }

    /// Decodes the stored runs of event handlers. A run that cannot be decoded is `None`.
    pub fn runs(&self) -> BTreeMap<RunId, Option<Run>> {
        let mut runs = codec::decode_runs(self.run_parts_from(RunId(0)));
        for id in self
            .early_events()
            .iter()
            .flat_map(|event| early_events::ids(event.number))
        {
            runs.remove(&id);
        }
        let key_ids = key_state::FIRST_ID..=key_state::HISTORY_ID;
        runs.retain(|id, _| results::number(*id).is_none() && !key_ids.contains(id));
        runs
    }

    /// Decodes the results of user events, by number. One that cannot be decoded is `None`.
    pub fn results(&self) -> BTreeMap<u64, Option<EventResult>> {
        let entries = codec::join_entries(self.run_parts_from(results::id(0))).into_iter();
        entries
            .filter_map(|(id, whole)| Some((results::number(id)?, results::decode(&whole))))
            .collect()
    }

    /// Decodes the events that wait for the join. A damaged image has none: it may lack a part of an event, or the record
    /// that the event was sent.
    fn early_events(&self) -> Vec<EarlyEvent> {
        if !self.is_intact {
            return Vec::new();
        }
        let [first, _] = early_events::ids(0);
        early_events::decode_all(&codec::join_entries(self.run_parts_from(first)))
    }

    fn restore_key_state(&self, persisted: &mut PersistedState, now: Time) {
        let entries = codec::join_entries(self.run_parts_from(key_state::FIRST_ID));
        let holders = entries.range(..key_state::HISTORY_ID);
        persisted.key_holders = holders
            .filter_map(|(_, whole)| key_state::decode_holder(whole, now))
            .collect();
        persisted.key_holders.sort_by(|a, b| a.name.cmp(&b.name));

        let history = entries.get(&key_state::HISTORY_ID);
        persisted.key_history = history.and_then(|whole| key_state::decode_history(whole));
    }

    /// The keys and values in the tree `runs`, from this id on.
    fn run_parts_from(&self, first: RunId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let entries = self.entries.range((RUNS_TREE, IVec::from(&first.prefix()[..]))..);
        let entries = entries.take_while(|((tree, _), _)| *tree == RUNS_TREE);
        entries.map(|((_, key), part)| (&**key, &**part))
    }

    /// Sets the clocks of `persisted`. Each clock must be above all Lamport times in the entries.
    fn restore_clocks(&self, persisted: &mut PersistedState) {
        // Ignore times above the protocol's maximum, which can only come from damage.
        let above = |clock: u64, times: &mut dyn Iterator<Item = u64>| {
            let newest = times.filter(|time| *time <= MAX_LTIME).max();
            clock.max(newest.map_or(0, |time| time + 1))
        };

        let mut marks = self.checkpoint.marks;
        marks.member = above(
            marks.member,
            &mut persisted.members.iter().map(|member| member.status_ltime),
        );
        marks.event = above(marks.event, &mut persisted.events.iter().map(|event| event.ltime));
        marks.query = above(
            marks.query,
            &mut persisted.queries.iter().map(|(ltime, _)| *ltime),
        );

        if !self.is_intact {
            // The list of seen events is incomplete, so ignore all events up to the clock. Handling one twice
            // would be worse than missing those since the last flush.
            marks.event_floor = marks.event_floor.max(marks.event);
            marks.query_floor = marks.query_floor.max(marks.query);
        }
        persisted.marks = marks;
    }
}

/// Returns `checkpoint` with its checksums recomputed from `entries`.
fn with_checksums(mut checkpoint: Checkpoint, entries: &Entries) -> Checkpoint {
    checkpoint.members = TreeChecksum::default();
    checkpoint.seen = TreeChecksum::default();
    checkpoint.runs = TreeChecksum::default();
    for ((tree, key), value) in entries {
        checkpoint.checksum_mut(*tree).add(key, value);
    }
    checkpoint
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::node::memory::{Marks, Record, SeenEvent};

    #[test]
    fn restored_clocks_exceed_every_valid_stored_lamport_time() {
        let image = Image {
            checkpoint: Checkpoint {
                marks: Marks {
                    event: 5,
                    ..Marks::default()
                },
                ..Checkpoint::default()
            },
            is_intact: true,
            ..Image::default()
        };
        let mut persisted = PersistedState {
            queries: vec![(7, 1), (MAX_LTIME + 1, 1), (u64::MAX, 1), (3, 2)],
            ..PersistedState::default()
        };

        image.restore_clocks(&mut persisted);
        let marks = persisted.marks;
        assert_eq!((marks.member, marks.event, marks.query), (0, 5, 8));
    }

    #[test]
    fn merging_damaged_copies_keeps_the_higher_clocks_and_the_newer_key() {
        let image = |serial, event, query| {
            let batch = Batch {
                marks: Marks {
                    event,
                    query,
                    ..Marks::default()
                },
                key: std::num::NonZeroU64::new(serial),
                ..Batch::default()
            };
            Image::of(&SnapshotNode::default(), &batch, serial, Time::ZERO)
        };
        let older = image(1, 9, 3);
        let newer = image(2, 4, 8);

        for merged in [older.clone().merge(newer.clone()), newer.merge(older)] {
            let Checkpoint { marks, key, .. } = merged.checkpoint;
            assert_eq!((marks.event, marks.query, key.map(u64::from)), (9, 8, Some(2)));
        }
    }

    #[test]
    fn unreadable_entries_are_counted() {
        let mut batch = Batch::default();
        batch.note(Record::Event(SeenEvent {
            ltime: 1,
            place: 0,
            name: "deploy".into(),
            payload: [].into(),
            ..SeenEvent::default()
        }));
        let mut image = Image::of(&SnapshotNode::default(), &batch, 1, Time::ZERO);
        assert_eq!(image.persisted_state(Time::ZERO).1, 0);

        for event in image.entries.values_mut() {
            *event = IVec::default();
        }
        for tree in [MEMBERS_TREE, codec::SEEN_TREE] {
            image.entries.insert((tree, "?".into()), "?".into());
        }
        assert_eq!(image.persisted_state(Time::ZERO).1, 3);
    }

    #[test]
    fn an_image_without_a_checkpoint_is_damaged_even_if_it_has_no_entries() {
        let image = Image::new(
            SnapshotNode::default(),
            false,
            Checkpoint::default(),
            Entries::new(),
        );
        assert!(!image.is_intact);
    }

    #[test]
    fn an_event_whose_first_part_is_missing_is_dropped() {
        let mut batch = Batch::default();
        batch.note(Record::Event(SeenEvent {
            ltime: 1,
            place: 0,
            name: "deploy".into(),
            payload: vec![0; 9_000].into(),
            ..SeenEvent::default()
        }));
        let mut image = Image::of(&SnapshotNode::default(), &batch, 1, Time::ZERO);

        image.entries.pop_first();
        assert!(!image.entries.is_empty());
        assert_eq!(image.persisted_state(Time::ZERO).0.events, []);
    }
}
