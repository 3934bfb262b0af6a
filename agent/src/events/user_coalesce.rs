//! Coalesces user events if their sender allows it. Events are held for a while. Then, for each name, only
//! the events with the highest Lamport time are delivered (docs/internals/protocol.md#b12-coalescing).
//!
//! An event with the same name and payload as a held one supersedes only that one. Its sender may not have
//! seen the other events that have the held one's Lamport time.
//!
//! No event supersedes one with a higher stamp, so that handlers that compare stamps always get the last one.
//! A sender that has not heard of the newest events yet gives its own a high stamp, but a low Lamport time.
//!
//! Events are delivered in the order of Lamport time, then of name and payload, so the last one is the same
//! on all hosts. An event that may not be coalesced, such as one from a push/pull, is not held, and first
//! flushes the older held events.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::window::CoalescingWindow;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;

/// The maximum number of user events that wait for coalescing. When it is reached, the events are delivered early, so
/// that a flood cannot fill the memory.
const MAX_HELD_EVENTS: usize = 4096;

/// Coalesces user events. Each event has a `T` attached, which the caller gets back.
#[derive(Debug)]
pub struct UserCoalescer<T> {
    window: CoalescingWindow,
    /// The events that wait for delivery, by Lamport time and arrival number.
    held: BTreeMap<(u64, u64), (Arc<Event>, T)>,
    held_by_name: HashMap<String, HeldForName>,
    arrival_count: u64,
}

/// The index of the held events that share one name.
#[derive(Debug, Default)]
struct HeldForName {
    /// Events before this Lamport time are superseded.
    min_ltime: u64,
    /// The highest Lamport time.
    max_ltime: u64,
    /// The highest [`sender_stamp`].
    max_stamp: Option<u64>,
    /// For each payload, its key in [`UserCoalescer::held`].
    payloads: HashMap<Vec<u8>, (u64, u64)>,
}

impl<T> UserCoalescer<T> {
    /// Creates a coalescer that delivers events `period` after the first one, or earlier if none has arrived
    /// for `quiet`. With a period of zero, it delivers events at once.
    pub fn new(period: Duration, quiet: Duration) -> Self {
        UserCoalescer {
            window: CoalescingWindow::new(period, quiet),
            held: BTreeMap::new(),
            held_by_name: HashMap::new(),
            arrival_count: 0,
        }
    }

    /// Adds a user event whose sender allows coalescing. Returns the attachments of the superseded events.
    pub fn handle(&mut self, now: Time, event: Arc<Event>, attached: T) -> Vec<T> {
        let Some((ltime, name, payload)) = delivery_order_key(&event) else {
            return vec![attached];
        };

        self.window.record_event(now);
        let newest = self.held_by_name.entry(name.to_owned()).or_default();
        let equal = newest.payloads.get(payload).copied();
        let stamp = sender_stamp(&event);
        let is_outdated = equal.map_or(ltime < newest.min_ltime, |(held, _)| ltime <= held);
        if is_outdated && stamp <= newest.max_stamp {
            return vec![attached];
        }
        newest.max_stamp = newest.max_stamp.max(stamp);

        let mut older = Vec::from_iter(equal);
        if ltime > newest.max_ltime && equal.is_none() {
            older.extend(newest.payloads.drain().map(|(_, key)| key));
            newest.min_ltime = ltime;
        }
        newest.max_ltime = newest.max_ltime.max(ltime);

        self.arrival_count += 1;
        newest
            .payloads
            .insert(payload.to_vec(), (ltime, self.arrival_count));
        older.retain(|key| {
            let held = self.held.get(key);
            held.is_some_and(|(held, _)| key.0 <= ltime && sender_stamp(held) <= stamp)
        });
        let older = older.iter().filter_map(|key| self.held.remove(key));
        let superseded = older.map(|(_, attached)| attached).collect();
        self.held.insert((ltime, self.arrival_count), (event, attached));

        if self.held.len() >= MAX_HELD_EVENTS {
            self.window.expire_now(now);
        }
        superseded
    }

    /// The time of the next delivery, if events are held back.
    pub fn next_deadline(&self) -> Option<Time> {
        self.window.deadline()
    }

    /// The events that are due.
    pub(crate) fn poll_events(&mut self, now: Time) -> Vec<(Arc<Event>, T)> {
        if self.window.close_if_due(now) {
            self.flush_up_to_ltime(u64::MAX)
        } else {
            Vec::new()
        }
    }

    /// Removes and returns the held events up to this Lamport time, in delivery order. Call this before an
    /// event that is not coalesced is delivered, so that it does not overtake older ones.
    pub(crate) fn flush_up_to_ltime(&mut self, ltime: u64) -> Vec<(Arc<Event>, T)> {
        let mut released = Vec::new();
        while let Some(first) = self.held.first_entry().filter(|first| first.key().0 <= ltime) {
            if let Some((ltime, name, _)) = delivery_order_key(&first.get().0)
                && self
                    .held_by_name
                    .get(name)
                    .is_some_and(|newest| newest.max_ltime == ltime)
            {
                self.held_by_name.remove(name);
            }
            released.push(first.remove());
        }
        released.sort_by(|(one, _), (other, _)| delivery_order_key(one).cmp(&delivery_order_key(other)));
        released
    }
}

fn delivery_order_key(event: &Event) -> Option<(u64, &str, &[u8])> {
    match event {
        Event::User {
            ltime, name, payload, ..
        } => Some((*ltime, name, payload)),
        _ => None,
    }
}

/// The stamp that the event's sender gave it. A guessed one says less about the order than the Lamport time does.
fn sender_stamp(event: &Event) -> Option<u64> {
    match event {
        Event::User { origin, .. } if origin.sender.is_some() => Some(origin.stamp),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn event(ltime: u64, name: &str, payload: &str) -> Arc<Event> {
        Arc::new(Event::User {
            ltime,
            name: name.to_owned(),
            payload: payload.into(),
            coalesce: true,
            origin: Default::default(),
        })
    }

    type Delivery = (u64, String);

    /// Feeds `(ms, ltime, name, payload)` and returns the delivered events as `(ms, "name@ltime=payload")`.
    fn coalesce(script: &[(u64, u64, &str, &str)]) -> Vec<Delivery> {
        let mut coalescer = UserCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        let mut out = Vec::new();
        let mut flush = |coalescer: &mut UserCoalescer<()>, until: u64| {
            while let Some(deadline) = coalescer.next_deadline().filter(|due| *due <= at(until)) {
                for (event, ()) in coalescer.poll_events(deadline) {
                    let Event::User {
                        ltime,
                        name,
                        payload,
                        coalesce: true,
                        ..
                    } = &*event
                    else {
                        panic!("only user events that may be coalesced")
                    };
                    let text = format!("{name}@{ltime}={}", str::from_utf8(payload).unwrap());
                    out.push((deadline.as_nanos() / 1_000_000, text));
                }
            }
        };

        for (ms, ltime, name, payload) in script {
            flush(&mut coalescer, *ms);
            coalescer.handle(at(*ms), event(*ltime, name, payload), ());
        }
        flush(&mut coalescer, u64::MAX / 2_000_000);
        out
    }

    #[test]
    fn only_the_newest_events_of_each_name_are_delivered() {
        type Row<'a> = (&'a [(u64, u64, &'a str, &'a str)], &'a [(u64, &'a str)]);
        #[rustfmt::skip]
        let table: [Row<'_>; 11] = [
            (&[(0, 5, "a", "1")], &[(1000, "a@5=1")]),
            (&[(0, 5, "a", "1"), (10, 6, "a", "2"), (20, 4, "a", "3")], &[(1020, "a@6=2")]),
            (&[(0, 5, "a", "1"), (10, 5, "a", "2"), (20, 5, "a", "1")],
             &[(1020, "a@5=1"), (1020, "a@5=2")]),
            // An event with a repeated payload does not supersede others with the original's Lamport time, in
            // any order of arrival.
            (&[(0, 5, "a", "ok"), (10, 5, "a", "fail"), (20, 6, "a", "ok")], &[(1020, "a@5=fail"), (1020, "a@6=ok")]),
            (&[(0, 5, "a", "ok"), (10, 6, "a", "ok"), (20, 5, "a", "fail")], &[(1020, "a@5=fail"), (1020, "a@6=ok")]),
            (&[(0, 5, "a", "1"), (10, 7, "a", "1"), (20, 6, "a", "1")], &[(1020, "a@7=1")]),
            (&[(0, 5, "a", "1"), (10, 6, "a", "1"), (20, 6, "a", "2")], &[(1020, "a@6=1"), (1020, "a@6=2")]),
            (&[(0, 5, "a", "up"), (10, 6, "a", "down"), (20, 7, "a", "up")], &[(1020, "a@7=up")]),
            (&[(0, 5, "a", "1"), (10, 5, "a", "2"), (20, 6, "a", "3")], &[(1020, "a@6=3")]),
            (&[(0, 5, "b", "1"), (10, 3, "a", "2"), (20, 6, "b", "3")], &[(1020, "a@3=2"), (1020, "b@6=3")]),
            // A new window ignores the Lamport times of the last one.
            (&[(0, 5, "a", "1"), (1500, 4, "a", "2")], &[(1000, "a@5=1"), (2500, "a@4=2")]),
        ];

        for (script, expected) in table {
            let out = coalesce(script);
            let out: Vec<(u64, &str)> = out.iter().map(|(ms, text)| (*ms, text.as_str())).collect();
            assert_eq!(out, expected, "{script:?}");
        }
    }

    #[test]
    fn only_an_event_whose_stamp_and_lamport_time_are_no_lower_supersedes_another() {
        // Each row has two events as (Lamport time, payload, stamp, sender), and the stamps that are delivered.
        for (one, other, expected) in [
            ((5, "v2", 10, Some("a")), (6, "v3", 20, Some("b")), vec![20]),
            ((6, "v2", 10, Some("a")), (5, "v3", 20, Some("b")), vec![20, 10]),
            ((5, "v2", 10, Some("a")), (5, "v2", 20, Some("b")), vec![20]),
            ((6, "v2", 10, Some("a")), (5, "v2", 20, Some("b")), vec![20, 10]),
            ((6, "v3", 10, None), (5, "v2", 20, None), vec![10]),
        ] {
            for arrivals in [[one, other], [other, one]] {
                let mut coalescer = UserCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
                for (ltime, payload, stamp, sender) in arrivals {
                    let mut event = event(ltime, "deploy", payload);
                    if let Event::User { origin, .. } = Arc::make_mut(&mut event) {
                        origin.stamp = stamp;
                        origin.sender = sender.map(Arc::from);
                    }
                    coalescer.handle(at(0), event, stamp);
                }

                let delivered = coalescer.poll_events(at(1000)).into_iter();
                let stamps: Vec<_> = delivered.map(|(_, stamp)| stamp).collect();
                assert_eq!(stamps, expected, "{arrivals:?}");
                assert!(coalescer.held_by_name.is_empty());
            }
        }
    }

    #[test]
    fn release_until_flushes_only_events_up_to_the_lamport_time() {
        let mut coalescer = UserCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        let mut superseded = Vec::new();
        for (ltime, name) in [(1, "a"), (2, "b"), (3, "a"), (5, "c")] {
            superseded.extend(coalescer.handle(at(0), event(ltime, name, ""), ltime));
        }
        let ltimes = |events: Vec<(_, u64)>| events.into_iter().map(|(_, ltime)| ltime).collect::<Vec<_>>();
        assert_eq!(superseded, [1]);
        assert_eq!(ltimes(coalescer.flush_up_to_ltime(4)), [2, 3]);
        assert_eq!(ltimes(coalescer.poll_events(at(1000))), [5]);
    }

    #[test]
    fn event_still_buffered_after_a_partial_flush_is_superseded_by_a_newer_one() {
        let mut coalescer = UserCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        for (ltime, payload) in [(1, "ok"), (1, "fail"), (2, "ok")] {
            coalescer.handle(at(0), event(ltime, "a", payload), ltime);
        }
        assert_eq!(coalescer.flush_up_to_ltime(1).len(), 1);
        assert_eq!(coalescer.handle(at(0), event(3, "a", "new"), 3), [2]);
        coalescer.poll_events(at(1000));
        assert!(coalescer.held_by_name.is_empty());
    }

    #[test]
    fn continuous_events_are_delivered_at_the_end_of_each_period() {
        let script: Vec<(u64, u64, &str, &str)> = (0..8).map(|i| (i * 500, i, "a", "")).collect();
        let expected: Vec<Delivery> = vec![(3000, "a@5=".into()), (4500, "a@7=".into())];
        assert_eq!(coalesce(&script), expected);
    }

    #[test]
    fn events_are_delivered_early_when_too_many_are_buffered() {
        let mut coalescer = UserCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        for number in 0..MAX_HELD_EVENTS as u64 {
            assert_eq!(coalescer.poll_events(at(0)), []);
            coalescer.handle(at(0), event(number, &format!("e{number}"), ""), ());
        }
        assert_eq!(coalescer.next_deadline(), Some(at(0)));
        assert_eq!(coalescer.poll_events(at(0)).len(), MAX_HELD_EVENTS);
        assert_eq!(coalescer.next_deadline(), None);
        // A newer event replaces the old one, so only one is held.
        for ltime in 0..2 * MAX_HELD_EVENTS as u64 {
            coalescer.handle(at(0), event(ltime, "e", ""), ());
        }
        assert_eq!(coalescer.next_deadline(), Some(at(1000)));
    }

    #[test]
    fn events_are_due_immediately_if_the_coalesce_period_is_zero() {
        let mut coalescer = UserCoalescer::new(Duration::ZERO, Duration::from_secs(1));
        coalescer.handle(at(7), event(1, "a", ""), ());
        assert_eq!(coalescer.poll_events(at(7)).len(), 1);
    }
}
