//! The contents of a push/pull, split into ranges and hashed (docs/internals/protocol.md#a27-range-digests).
//!
//! Hosts forget dead and left members at different times, and a new host never learns of them. So the hashes cover only
//! what all hosts of a settled cluster share: live members, failures and prunes without their ages, and user events.
//! Other entries travel along with their range.

use std::collections::BTreeMap;

use super::previous::Predecessors;
use super::ranges::{DIGEST_LEN, RANGES_MAX, Ranges};
use super::{
    EventFilter, EventFlags, PushNodeState, PushPull, PushPullState, SerfMessage, UserEvents, WireFailure,
    add_failures, failures_in,
};
use crate::hash::WordHash;

/// The average number of members in a range. Larger ranges shorten the request, and lengthen the reply.
const MEMBERS_PER_RANGE: usize = 4;

/// The minimum number of member ranges. With fewer, one range of the largest list would not fit into a reply.
const MEMBER_RANGES_MIN: usize = 16;

/// The number of consecutive Lamport times that share a range. Missed events are consecutive, too.
const LTIMES_PER_RANGE: u64 = 16;

/// An upper bound for the encoded size of an entry beside its names, tags and payloads.
const ENTRY_OVERHEAD: usize = 96;

/// The lowest state number on the wire that means dead or left.
const FIRST_GONE_STATE: u8 = 2;

/// What an entry is about: a member, by the hash of its name, or the events of one Lamport time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Member(u64),
    Events(u64),
}

impl Subject {
    pub(crate) fn member(name: &str) -> Subject {
        Subject::Member(key(name))
    }
}

fn key(name: &str) -> u64 {
    WordHash::new(0).bytes(name.as_bytes()).finish()
}

/// The number of ranges of each kind. Neither is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    events: usize,
    members: usize,
}

impl Layout {
    pub(crate) fn fitting(contents: &Contents<'_>) -> Layout {
        let slots = contents.serf.events.iter().flatten().count();
        let failures = contents.failures.as_ref().map_or(0, Vec::len);
        let members = (contents.nodes.len() + failures) / MEMBERS_PER_RANGE;
        Layout {
            events: (2 * slots / LTIMES_PER_RANGE as usize + 1).min(RANGES_MAX / 2),
            members: members.clamp(MEMBER_RANGES_MIN, RANGES_MAX / 2),
        }
    }

    /// The layout of a request, or `None` if the field is not a valid request.
    pub(crate) fn of(request: &Ranges<'_>) -> Option<Layout> {
        let events = request.event_ranges as usize;
        let members = (request.digests.len() / DIGEST_LEN).checked_sub(events)?;
        (events > 0 && members > 0).then_some(Layout { events, members })
    }

    pub(crate) fn event_ranges(self) -> usize {
        self.events
    }

    pub(crate) fn len(self) -> usize {
        self.events + self.members
    }

    /// The index of a subject's range. It is below [`Layout::len`].
    pub(crate) fn range(self, subject: Subject) -> usize {
        match subject {
            Subject::Events(ltime) => (ltime / LTIMES_PER_RANGE % self.events as u64) as usize,
            Subject::Member(key) => self.events + (key % self.members as u64) as usize,
        }
    }
}

/// The digest of a range, and an upper bound for its encoded size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    sum: u64,
    pub(crate) size: usize,
}

impl Summary {
    pub(crate) fn digest(self) -> [u8; DIGEST_LEN] {
        (self.sum as u32).to_be_bytes()
    }
}

/// A decoded push/pull, or a part of one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contents<'a> {
    nodes: Vec<PushNodeState<'a>>,
    serf: PushPullState<'a>,
    failures: Option<Vec<WireFailure<'a>>>,
    flags: EventFlags,
    predecessors: Predecessors,
}

impl<'a> Contents<'a> {
    /// Returns `None` if `state` is not Serf's part of a push/pull.
    pub(crate) fn read(nodes: Vec<PushNodeState<'a>>, state: &'a [u8]) -> Option<Contents<'a>> {
        let Ok(SerfMessage::PushPull(mut serf)) = SerfMessage::decode(state) else {
            return None;
        };
        serf.events.retain(Option::is_some);
        Some(Contents {
            predecessors: Predecessors::of(state, &serf.events),
            nodes,
            serf,
            failures: failures_in(state),
            flags: EventFlags::of(state),
        })
    }

    /// The push/pull with these contents. `state` receives Serf's part.
    pub(crate) fn into_message(self, join: bool, ranges: Ranges<'_>, state: &'a mut Vec<u8>) -> PushPull<'a> {
        self.serf.encode(state);
        self.flags.add_to(state);
        self.predecessors.add_to(state, &self.serf.events);
        if let Some(failures) = self.failures {
            add_failures(failures, state);
        }
        ranges.add_to(state);
        PushPull {
            join,
            nodes: self.nodes,
            user_state: state,
            ..PushPull::default()
        }
    }

    /// Adds a live member, with the Lamport time of its last intent.
    pub(crate) fn add_member(&mut self, node: PushNodeState<'a>, status_ltime: u64) {
        self.serf.status_ltimes.push((node.name, status_ltime));
        self.nodes.push(node);
    }

    /// Adds the entries of `other` about members.
    pub(crate) fn add_members_of(&mut self, other: Contents<'a>) {
        self.nodes.extend(other.nodes);
        self.serf.status_ltimes.extend(other.serf.status_ltimes);
        self.serf.left_members.extend(other.serf.left_members);
        if let Some(failures) = &mut self.failures {
            failures.extend(other.failures.into_iter().flatten());
        }
    }

    /// Returns true if there is no entry, only clocks.
    pub(crate) fn is_empty(&self) -> bool {
        let has_failures = self.failures.iter().flatten().next().is_some();
        self.nodes.is_empty()
            && self.serf.status_ltimes.is_empty()
            && self.serf.events.is_empty()
            && !has_failures
    }

    /// Keeps the entries about the subjects for which `keep` returns true.
    pub(crate) fn retain(&mut self, keep: impl Fn(Subject) -> bool) {
        let keeps = |name: &str| keep(Subject::member(name));
        self.nodes.retain(|node| keeps(node.name));
        self.serf.status_ltimes.retain(|(name, _)| keeps(name));
        self.serf.left_members.retain(|name| keeps(name));
        if let Some(failures) = &mut self.failures {
            failures.retain(|failure| keeps(failure.name));
        }
        self.retain_events(|ltime| keep(Subject::Events(ltime)));
    }

    /// Keeps the events that pass a host's filter.
    pub(crate) fn filter_events(&mut self, filter: EventFilter) {
        let mut predecessors = Predecessors::default();
        for slot in self.serf.events.iter_mut().flatten() {
            for (index, event) in std::mem::take(&mut slot.events).into_iter().enumerate() {
                if !filter.passes(slot.ltime, event.senders_stamp()) {
                    continue;
                }
                if let Some(previous) = self.predecessors.get(slot.ltime, index) {
                    predecessors.insert(slot.ltime, slot.events.len(), previous);
                }
                slot.events.push(event);
            }
        }
        self.predecessors = predecessors;

        let is_kept = |slot: &UserEvents<'_>| slot.ltime >= filter.floor || !slot.events.is_empty();
        self.serf.events.retain(|slot| slot.as_ref().is_some_and(is_kept));
    }

    fn retain_events(&mut self, keep: impl Fn(u64) -> bool) {
        let is_kept = |slot: &Option<UserEvents<'_>>| slot.as_ref().is_some_and(|slot| keep(slot.ltime));
        self.serf.events.retain(is_kept);
        self.predecessors.retain(keep);
    }

    /// Drops the entries that no digest covers. An equal digest does not show that the peer has them.
    pub(crate) fn retain_hashed(&mut self) {
        let gone = self.gone();
        self.nodes.retain(|node| node.state < FIRST_GONE_STATE);
        self.serf.left_members.clear();
        if let Some(failures) = &mut self.failures {
            failures.retain(is_hashed);
        }
        // The status time of a failed member stays, because it shows that the peer knows the name.
        let failed = sorted_keys(self.failures.iter().flatten().map(|failure| failure.name));
        self.serf.status_ltimes.retain(|(name, _)| {
            let key = key(name);
            gone.binary_search(&key).is_err() || failed.binary_search(&key).is_ok()
        });
    }

    /// The summary of each range.
    pub(crate) fn summaries(&self, layout: Layout) -> Vec<Summary> {
        let mut ranges = vec![Summary::default(); layout.len()];
        self.for_each_entry(|subject, hash, size| {
            let range = &mut ranges[layout.range(subject)];
            range.sum = range.sum.wrapping_add(hash);
            range.size += size;
        });
        ranges
    }

    /// The hash of each subject. It is 0 if no digest covers the subject's entries.
    pub(crate) fn hashes(&self) -> BTreeMap<Subject, u64> {
        let mut hashes = BTreeMap::new();
        self.for_each_entry(|subject, hash, _| {
            let sum: &mut u64 = hashes.entry(subject).or_default();
            *sum = sum.wrapping_add(hash);
        });
        hashes
    }

    /// The keys of the members that have left or failed, sorted.
    fn gone(&self) -> Vec<u64> {
        let failed = self.failures.iter().flatten().map(|failure| failure.name);
        sorted_keys(self.serf.left_members.iter().copied().chain(failed))
    }

    /// Calls `each` with the subject, the hash and the size of each entry.
    fn for_each_entry(&self, mut each: impl FnMut(Subject, u64, usize)) {
        let mut member = |name: &str, bytes: usize, hash: &dyn Fn(u64) -> Option<WordHash>| {
            let key = key(name);
            let hash = hash(key).map_or(0, WordHash::finish);
            each(Subject::Member(key), hash, name.len() + bytes + ENTRY_OVERHEAD);
        };

        for node in &self.nodes {
            member(node.name, node.meta.len(), &|key| {
                (node.state < FIRST_GONE_STATE).then(|| hash_node(key, node))
            });
        }

        let gone = self.gone();
        for &(name, ltime) in &self.serf.status_ltimes {
            // The name may be among the left members as well.
            member(name, name.len(), &|key| {
                let is_live = gone.binary_search(&key).is_err();
                is_live.then(|| WordHash::new(2).word(key).word(ltime))
            });
        }

        for failure in self.failures.iter().flatten() {
            member(failure.name, failure.meta.len(), &|key| {
                let hash = WordHash::new(3).word(key).word(failure.ltime);
                is_hashed(failure).then(|| hash.word(failure.is_cleared.into()))
            });
        }

        for slot in self.serf.events.iter().flatten() {
            if slot.events.is_empty() {
                let hash = WordHash::new(4).word(slot.ltime);
                each(Subject::Events(slot.ltime), hash.finish(), ENTRY_OVERHEAD);
            }
            for event in &slot.events {
                let name = event.name.as_bytes();
                let payload = event.payload;
                let hash = WordHash::new(4).word(slot.ltime).bytes(name).bytes(payload);
                let hash = hash.word(event.senders_stamp().unwrap_or(0));
                let size = name.len() + payload.len() + event.sender.len() + ENTRY_OVERHEAD;
                each(Subject::Events(slot.ltime), hash.finish(), size);
            }
        }
    }
}

fn sorted_keys<'a>(names: impl Iterator<Item = &'a str>) -> Vec<u64> {
    let mut keys: Vec<u64> = names.map(key).collect();
    keys.sort_unstable();
    keys
}

/// A host that lists a member as left keeps no tombstone of its `force-leave`, so hosts never agree on those.
fn is_hashed(failure: &WireFailure<'_>) -> bool {
    !failure.is_cleared || failure.is_pruned
}

fn hash_node(key: u64, node: &PushNodeState<'_>) -> WordHash {
    // Both forms of an IPv4 address must have the same hash.
    let v4_prefix = b"\0\0\0\0\0\0\0\0\0\0\xff\xff";
    let addr = node.addr.trim_prefix(v4_prefix);
    let numbers = u64::from(node.incarnation) << 32 | u64::from(node.port) << 8 | u64::from(node.state);
    let hash = WordHash::new(1).word(key).word(numbers);
    hash.bytes(addr).bytes(node.meta).bytes(node.vsn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::RingEvent;
    use crate::wire::previous::Previous;

    const NODE: PushNodeState<'static> = PushNodeState {
        name: "web1",
        addr: &[10, 0, 0, 1],
        port: 7946,
        meta: b"tags",
        incarnation: 3,
        state: 0,
        vsn: &[1, 5, 2, 2, 5, 5],
    };

    fn failure(name: &str) -> WireFailure<'_> {
        WireFailure {
            name,
            ltime: 4,
            ..WireFailure::default()
        }
    }

    fn digests(change: fn(&mut Contents<'static>)) -> Vec<[u8; DIGEST_LEN]> {
        let mut contents = Contents {
            failures: Some(vec![failure("db1")]),
            ..Contents::default()
        };
        contents.add_member(NODE, 7);
        let events = ["a", "b"].map(|name| RingEvent {
            name,
            payload: b"x",
            ..RingEvent::default()
        });
        let ltime = 9;
        let events = events.to_vec();
        contents.serf.events.push(Some(UserEvents { ltime, events }));
        let layout = Layout::fitting(&contents);
        change(&mut contents);
        let summaries = contents.summaries(layout);
        summaries.into_iter().map(Summary::digest).collect()
    }

    #[test]
    fn digests_ignore_dead_and_left_members() {
        let changes: [fn(&mut Contents<'static>); 6] = [
            |it| it.nodes[0].addr = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\x0a\0\0\x01",
            |it| it.failures.as_mut().unwrap()[0].age = 60,
            |it| it.serf.events[0].as_mut().unwrap().events.reverse(),
            |it| {
                let (name, state) = ("db1", 2);
                it.add_member(PushNodeState { name, state, ..NODE }, 4);
            },
            |it| {
                let (name, state) = ("old", 3);
                it.add_member(PushNodeState { name, state, ..NODE }, 5);
                it.serf.left_members.push(name);
            },
            |it| {
                it.failures.as_mut().unwrap().push(WireFailure {
                    is_cleared: true,
                    ..failure("old")
                })
            },
        ];
        for (row, change) in changes.into_iter().enumerate() {
            assert_eq!(digests(change), digests(|_| {}), "row {row}");
        }
    }

    #[test]
    fn each_change_that_a_peer_must_learn_changes_one_digest() {
        let changes: [fn(&mut Contents<'static>); 12] = [
            |it| it.nodes[0].incarnation += 1,
            |it| it.nodes[0].state = 1,
            |it| it.nodes[0].state = 2,
            |it| it.nodes[0].port += 1,
            |it| it.nodes[0].addr = &[10, 0, 0, 2],
            |it| it.nodes[0].meta = b"tags\0",
            |it| it.nodes[0].vsn = &[1, 5, 2, 2, 5, 4],
            |it| it.serf.status_ltimes[0].1 += 1,
            |it| it.failures.as_mut().unwrap()[0].is_cleared = true,
            |it| {
                it.failures.as_mut().unwrap().push(WireFailure {
                    is_cleared: true,
                    is_pruned: true,
                    ..failure("old")
                })
            },
            |it| it.serf.events[0].as_mut().unwrap().events.truncate(1),
            |it| it.serf.events.push(Some(UserEvents::default())),
        ];
        for (row, change) in changes.into_iter().enumerate() {
            let pairs = digests(change).into_iter().zip(digests(|_| {}));
            assert_eq!(pairs.filter(|(new, old)| new != old).count(), 1, "row {row}");
        }
    }

    #[test]
    fn digests_cover_a_senders_stamp_but_no_guess() {
        fn set_origin(contents: &mut Contents<'static>, sender: &'static str, stamp: u64) {
            let event = &mut contents.serf.events[0].as_mut().unwrap().events[0];
            event.sender = sender;
            event.stamp = stamp;
        }
        assert_eq!(digests(|it| set_origin(it, "", 5)), digests(|_| {}));
        assert_ne!(
            digests(|it| set_origin(it, "web1", 5)),
            digests(|it| set_origin(it, "web1", 6))
        );
    }

    #[test]
    fn filtered_events_keep_their_own_predecessors() {
        let event = |(name, sender, stamp)| RingEvent {
            name,
            sender,
            stamp,
            ..RingEvent::default()
        };
        let events = [("old", "web1", 50), ("guess", "", 60), ("new", "web1", 51)].map(event);
        let slot = |ltime, events: &[RingEvent<'static>]| {
            Some(UserEvents {
                ltime,
                events: events.to_vec(),
            })
        };
        let link = |index: usize| Previous::naming(1, events[index].name, b"");
        let mut contents = Contents::default();
        contents.serf.events = vec![
            slot(3, &events[..2]),
            slot(4, &events),
            slot(5, &events[..1]),
            slot(6, &[]),
        ];
        for (ltime, index) in [(3, 0), (4, 0), (4, 2), (5, 0)] {
            contents.predecessors.insert(ltime, index, link(index));
        }

        contents.filter_events(EventFilter { floor: 5, since: 50 });

        assert_eq!(
            contents.serf.events,
            [slot(4, &events[2..]), slot(5, &events[..1]), slot(6, &[])]
        );
        let mut predecessors = Predecessors::default();
        predecessors.insert(4, 0, link(2));
        predecessors.insert(5, 0, link(0));
        assert_eq!(contents.predecessors, predecessors);
    }

    #[test]
    fn a_request_needs_a_range_of_each_kind() {
        for (len, event_ranges, is_valid) in [
            (0, 0, false),
            (8, 0, false),
            (8, 2, false),
            (8, 3, false),
            (8, 1, true),
        ] {
            let request = Ranges {
                digests: &[0; 8][..len],
                event_ranges,
                ..Ranges::default()
            };
            assert_eq!(Layout::of(&request).is_some(), is_valid, "{len} {event_ranges}");
        }
    }
}
