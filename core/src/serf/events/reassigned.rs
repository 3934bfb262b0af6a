//! Decides for each user event whether its `once` jobs were reassigned: peers have given them to another
//! member, because they listed this node as gone (docs/internals/handlers.md#events-from-an-absence). A
//! false positive loses a job, while a false negative only runs it twice.
//!
//! After a start, all events below one Lamport time were reassigned. After a network outage there is no such
//! time, because both sides have used the same ones. The event's source then decides: a push/pull, or gossip.
//!
//! See [`crate::serf::events`] for the term *job*.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::serf::memory::SeenEvent;
use crate::swim::profile::Profile;
use crate::time::Time;
use crate::wire::RING_EVENTS_MAX;
use crate::wire::previous::event_hash;

/// The user events whose `once` handlers another member has run instead of this node.
#[derive(Debug, Default)]
pub(in crate::serf) struct ReassignedEvents {
    /// Events before this Lamport time were sent before this run had joined, and so count as reassigned by
    /// default.
    join_ltime: u64,
    first_push_pull_at: Option<Time>,
    /// The events for which that default is wrong, by Lamport time and hash. The value is true if it was
    /// reassigned.
    exceptions: BTreeMap<(u64, u32), bool>,
    last_contact: Time,
    is_isolated: bool,
    /// The time at which the last isolation, or the last long period without pings, ended.
    outage_end: Option<Time>,
    /// True if the peer of the latest push/pull listed this node as gone, and this node has noticed an outage
    /// too.
    is_listed_as_gone_by_peer: bool,
    /// The shortest period without pings after which peers can have declared this node failed.
    min_outage: Duration,
    /// How long the catch-up after a start or an outage may take.
    catch_up_period: Duration,
}

impl ReassignedEvents {
    pub fn new(now: Time, profile: &Profile) -> ReassignedEvents {
        ReassignedEvents {
            last_contact: now,
            min_outage: profile.probe_interval.saturating_mul(profile.suspicion_mult),
            catch_up_period: profile.serf.reconnect_interval,
            ..ReassignedEvents::default()
        }
    }

    /// Returns true if the jobs of this event were reassigned.
    pub fn contains(&self, ltime: u64, name: &str, payload: &[u8]) -> bool {
        let exception = self.exceptions.get(&(ltime, event_hash(ltime, name, payload)));
        exception.copied().unwrap_or(ltime < self.join_ltime)
    }

    /// Records a ping from a peer. One arrives in about every probe interval, so a long pause shows an
    /// outage.
    pub fn record_contact(&mut self, now: Time) {
        if now.since(self.last_contact) > self.min_outage {
            self.outage_end = Some(now);
        }
        self.last_contact = now;
    }

    pub fn set_isolated(&mut self, now: Time, is_isolated: bool) {
        self.is_isolated = is_isolated;
        self.outage_end = Some(now);
    }

    /// Decides whether the events of a push/pull were reassigned. Call this before they are merged.
    ///
    /// A peer that was isolated lists healthy members as failed, and has run no jobs. So its view is trusted
    /// only if this node has noticed an outage itself.
    pub fn begin_push_pull(&mut self, now: Time, lists_me_as_gone: bool) {
        self.record_contact(now);
        self.first_push_pull_at.get_or_insert(now);
        let was_out = self.is_isolated || self.is_within_catch_up_period(self.outage_end, now);
        self.is_listed_as_gone_by_peer = lists_me_as_gone && was_out;
    }

    /// Sets the Lamport time below which events were reassigned. This is ignored long after the start, when
    /// any reconnect to an isolated peer would raise it.
    pub fn set_join_ltime(&mut self, now: Time, ltime: u64) {
        if self.is_within_catch_up_period(self.first_push_pull_at, now) {
            self.join_ltime = ltime;
        }
    }

    /// Classifies a new event from a push/pull. `is_after_return` is true if it was stamped after this run's first contact.
    pub fn classify_fetched(&mut self, now: Time, event: &SeenEvent, is_after_return: bool) {
        if self.is_listed_as_gone_by_peer
            || is_after_return
            || !self.is_within_catch_up_period(self.first_push_pull_at, now)
        {
            self.set_reassigned(event, self.is_listed_as_gone_by_peer);
        }
    }

    /// Classifies a new event from gossip. After the catch-up, such an event is new to the peers as well, so
    /// it was not reassigned, however old its Lamport time.
    pub fn classify_gossiped(&mut self, now: Time, event: &SeenEvent, has_caught_up: bool) {
        if has_caught_up || !self.is_within_catch_up_period(self.first_push_pull_at, now) {
            self.set_reassigned(event, false);
        }
    }

    fn set_reassigned(&mut self, event: &SeenEvent, is_reassigned: bool) {
        if is_reassigned == (event.ltime < self.join_ltime) {
            return;
        }
        if self.exceptions.len() >= RING_EVENTS_MAX {
            self.exceptions.pop_first();
        }
        let key = (event.ltime, event_hash(event.ltime, &event.name, &event.payload));
        self.exceptions.insert(key, is_reassigned);
    }

    fn is_within_catch_up_period(&self, time: Option<Time>, now: Time) -> bool {
        time.is_some_and(|time| now.since(time) <= self.catch_up_period)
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
            ..SeenEvent::default()
        }
    }

    /// A node with the `lan` profile that has joined at Lamport time 10, and was pinged in each of these
    /// seconds.
    fn node(contact: impl IntoIterator<Item = u64>) -> ReassignedEvents {
        let mut node = ReassignedEvents::new(at(0), &Profile::builtin("lan").unwrap());
        node.begin_push_pull(at(0), false);
        node.set_join_ltime(at(0), 10);
        for second in contact {
            node.record_contact(at(second));
        }
        node
    }

    #[test]
    fn synced_events_count_as_handled_elsewhere_only_if_both_sides_saw_an_outage() {
        let isolated = |changes: &[(u64, bool)]| {
            let mut node = node(0..100);
            for &(second, is_isolated) in changes {
                node.set_isolated(at(second), is_isolated);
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
            node.begin_push_pull(at(100), is_gone);
            node.classify_fetched(at(100), &event(20), false);
            node.classify_gossiped(at(100), &event(21), false);
            node.set_join_ltime(at(100), 30);

            assert_eq!(node.contains(20, "deploy", b""), expected, "{case}");
            assert!(!node.contains(20, "deploy", b"own"), "{case}");
            assert!(!node.contains(21, "deploy", b""), "{case}");
        }
    }

    #[test]
    fn pre_join_events_count_as_handled_elsewhere_only_during_the_initial_sync() {
        for row @ (second, has_caught_up, expected) in [
            (1, false, [true, true]),
            (1, true, [true, false]),
            (31, false, [false, false]),
        ] {
            let mut node = node(0..second);
            node.classify_fetched(at(second), &event(5), false);
            node.classify_gossiped(at(second), &event(6), has_caught_up);
            assert_eq!(
                [5, 6].map(|ltime| node.contains(ltime, "deploy", b"")),
                expected,
                "{row:?}"
            );
        }
    }
}
