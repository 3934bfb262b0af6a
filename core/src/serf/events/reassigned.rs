//! Decides for each user event whether peers have given its jobs to another member, because they took this node for gone
//! (docs/internals/user-events.md#events-from-an-absence). A wrong yes loses a job, and a wrong no only repeats it.
//!
//! After a start, a Lamport time divides the events. After a network outage none does, because both sides have used the
//! same ones. There it counts who has supplied the event.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::serf::memory::SeenEvent;
use crate::swim::profile::Profile;
use crate::time::Time;
use crate::wire::RING_EVENTS_MAX;
use crate::wire::previous::event_hash;

#[derive(Debug, Default)]
pub(in crate::serf) struct Reassigned {
    /// Events before this Lamport time were sent before this run had joined.
    joined_at: u64,
    first_peer: Option<Time>,
    /// The events that `joined_at` judges wrongly, by Lamport time and hash.
    exceptions: BTreeMap<(u64, u32), bool>,
    last_contact: Time,
    is_isolated: bool,
    /// The end of the last isolation or long silence.
    outage_end: Option<Time>,
    /// True if the sender of the latest push/pull has worked without this node.
    is_gone_for_peer: bool,
    /// No shorter silence gets this node declared failed.
    long_silence: Duration,
    /// The time in which a node that returns meets its peers.
    return_time: Duration,
}

impl Reassigned {
    pub fn new(now: Time, profile: &Profile) -> Reassigned {
        Reassigned {
            last_contact: now,
            long_silence: profile.probe_interval.saturating_mul(profile.suspicion_mult),
            return_time: profile.serf.reconnect_interval,
            ..Reassigned::default()
        }
    }

    pub fn contains(&self, ltime: u64, name: &str, payload: &[u8]) -> bool {
        let exception = self.exceptions.get(&(ltime, event_hash(ltime, name, payload)));
        exception.copied().unwrap_or(ltime < self.joined_at)
    }

    /// Call this when a peer pings this node, as one does in about every probe interval.
    pub fn note_contact(&mut self, now: Time) {
        if now.since(self.last_contact) > self.long_silence {
            self.outage_end = Some(now);
        }
        self.last_contact = now;
    }

    pub fn note_isolation(&mut self, now: Time, is_isolated: bool) {
        self.is_isolated = is_isolated;
        self.outage_end = Some(now);
    }

    /// Call this before the events of a push/pull are merged.
    ///
    /// A peer that was isolated lists healthy members as failed, and has run no jobs. So its list counts only if this node
    /// has had an outage itself.
    pub fn meet(&mut self, now: Time, lists_me_as_gone: bool) {
        self.note_contact(now);
        self.first_peer.get_or_insert(now);
        let was_out = self.is_isolated || self.is_recent(self.outage_end, now);
        self.is_gone_for_peer = lists_me_as_gone && was_out;
    }

    /// Call this when `missed_before` may have risen. Long after the start, any reconnect to an isolated peer raises it.
    pub fn note_missed_before(&mut self, now: Time, ltime: u64) {
        if self.is_recent(self.first_peer, now) {
            self.joined_at = ltime;
        }
    }

    /// Call this for each new event in a push/pull.
    pub fn note_fetched(&mut self, now: Time, event: &SeenEvent) {
        if self.is_gone_for_peer || !self.is_recent(self.first_peer, now) {
            self.set(event, self.is_gone_for_peer);
        }
    }

    /// Call this for each new event that gossip brings. Once this node `has_caught_up`, such an event is new to its peers
    /// as well, however old its Lamport time.
    pub fn note_gossiped(&mut self, now: Time, event: &SeenEvent, has_caught_up: bool) {
        if has_caught_up || !self.is_recent(self.first_peer, now) {
            self.set(event, false);
        }
    }

    fn set(&mut self, event: &SeenEvent, is_reassigned: bool) {
        if is_reassigned == (event.ltime < self.joined_at) {
            return;
        }
        if self.exceptions.len() >= RING_EVENTS_MAX {
            self.exceptions.pop_first();
        }
        let key = (event.ltime, event_hash(event.ltime, &event.name, &event.payload));
        self.exceptions.insert(key, is_reassigned);
    }

    fn is_recent(&self, time: Option<Time>, now: Time) -> bool {
        time.is_some_and(|time| now.since(time) <= self.return_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    fn event(ltime: u64) -> SeenEvent {
        SeenEvent {
            ltime,
            place: 0,
            name: "deploy".into(),
            payload: Default::default(),
        }
    }

    /// A node on `lan` that has joined at Lamport time 10, and has had contact in each of these seconds.
    fn node(contact: impl IntoIterator<Item = u64>) -> Reassigned {
        let mut node = Reassigned::new(at(0), &Profile::builtin("lan").unwrap());
        node.meet(at(0), false);
        node.note_missed_before(at(0), 10);
        for second in contact {
            node.note_contact(at(second));
        }
        node
    }

    #[test]
    fn a_catch_up_is_reassigned_only_if_both_sides_know_of_the_outage() {
        let isolated = |changes: &[(u64, bool)]| {
            let mut node = node(0..100);
            for &(second, is_isolated) in changes {
                node.note_isolation(at(second), is_isolated);
            }
            node
        };
        for (mut node, is_gone, expected, case) in [
            (node(0..50), true, true, "silent until now"),
            (node(90..100), true, true, "just back"),
            (isolated(&[(1, true)]), true, true, "in a minority"),
            (
                isolated(&[(1, true), (90, false)]),
                true,
                true,
                "just back from one",
            ),
            (isolated(&[(1, true), (9, false)]), true, false, "back for long"),
            (node(0..50), false, false, "never declared failed"),
            (node(0..100), true, false, "the peer was isolated"),
        ] {
            node.meet(at(100), is_gone);
            node.note_fetched(at(100), &event(20));
            node.note_gossiped(at(100), &event(21), false);
            node.note_missed_before(at(100), 30);
            assert_eq!(node.contains(20, "deploy", b""), expected, "{case}");
            assert!(!node.contains(20, "deploy", b"own"), "{case}");
            assert!(!node.contains(21, "deploy", b""), "{case}");
        }
    }

    #[test]
    fn an_old_lamport_time_counts_only_during_the_catch_up_after_a_start() {
        for row @ (second, has_caught_up, expected) in [
            (1, false, [true, true]),
            (1, true, [true, false]),
            (31, false, [false, false]),
        ] {
            let mut node = node(0..second);
            node.note_fetched(at(second), &event(5));
            node.note_gossiped(at(second), &event(6), has_caught_up);
            assert_eq!(
                [5, 6].map(|ltime| node.contains(ltime, "deploy", b"")),
                expected,
                "{row:?}"
            );
        }
    }
}
