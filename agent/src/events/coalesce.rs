//! Coalesces member events that arrive in quick succession into one event for each kind
//! (docs/internals/protocol.md#b12-coalescing).
//!
//! Only the latest event of each member is delivered. It is dropped if it has the same kind as the previous
//! event delivered for that member. An update does not replace the join before it, or handlers of joins would
//! miss the member.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::window::CoalescingWindow;
use fyrd_core::serf::MemberEventKind::{self, Failed, Join, Leave, Reap, Update};
use fyrd_core::serf::{Event, Member};
use fyrd_core::time::Time;

/// The kinds of event that report a member as gone.
pub(super) const DEPARTURES: [MemberEventKind; 3] = [Leave, Failed, Reap];

/// Coalesces member events.
#[derive(Debug)]
pub struct MemberCoalescer {
    window: CoalescingWindow,
    pending: HashMap<Arc<str>, PendingEvent>,
    /// The number of member changes so far. It orders the pending events.
    arrival_count: usize,
    /// The event that was delivered last for each member, until the member is reaped.
    delivered: HashMap<Arc<str>, DeliveredEvent>,
    /// True if the pending departures have changed since [`MemberCoalescer::take_changed_departures`].
    have_departures_changed: bool,
}

/// The latest event of a member, which waits for the end of the coalescing window.
#[derive(Debug)]
struct PendingEvent {
    /// The position of the event in the order of arrival.
    arrival_index: usize,
    kind: MemberEventKind,
    /// True if the member has joined since the last delivery, and has not failed or left since.
    has_joined: bool,
    member: Arc<Member>,
}

#[derive(Clone, Copy, Debug)]
struct DeliveredEvent {
    kind: MemberEventKind,
    /// A hash of the member's address and tags.
    addr_and_tags_hash: u64,
}

impl DeliveredEvent {
    fn new(kind: MemberEventKind, member: &Member) -> DeliveredEvent {
        let mut hasher = DefaultHasher::new();
        (&member.addr, member.port, &member.tags).hash(&mut hasher);
        DeliveredEvent {
            kind,
            addr_and_tags_hash: hasher.finish(),
        }
    }
}

impl PendingEvent {
    /// The kinds of event to deliver for this member, in this order, if the previous delivery was `last`.
    fn kinds_to_deliver(&self, last: Option<DeliveredEvent>) -> &'static [MemberEventKind] {
        let is_known = last.is_some_and(|last| matches!(last.kind, Join | Update));
        let repeats = last.is_some_and(|last| last.kind == self.kind);

        match self.kind {
            Update if self.has_joined && !is_known => &[Join, Update],
            Update => &[Update],
            // The member failed or left and rejoined within the window. Report it only if its address or tags
            // changed.
            Join if repeats => match last {
                Some(last)
                    if last.addr_and_tags_hash
                        != DeliveredEvent::new(Join, &self.member).addr_and_tags_hash =>
                {
                    &[Update]
                }
                _ => &[],
            },
            _ if repeats => &[],
            Join => &[Join],
            Leave => &[Leave],
            Failed => &[Failed],
            Reap => &[Reap],
        }
    }
}

impl MemberCoalescer {
    /// Creates a coalescer that delivers events `period` after the first one, or earlier if none has arrived
    /// for `quiet`. With a period of zero, it delivers events at once.
    pub fn new(period: Duration, quiet: Duration) -> Self {
        MemberCoalescer {
            window: CoalescingWindow::new(period, quiet),
            pending: HashMap::new(),
            arrival_count: 0,
            delivered: HashMap::new(),
            have_departures_changed: false,
        }
    }

    /// Adds a member event, which replaces any pending event of the same members.
    pub fn handle(&mut self, now: Time, kind: MemberEventKind, members: &[Arc<Member>]) {
        for member in members {
            self.arrival_count += 1;
            let had_joined = self
                .pending
                .get(&member.name)
                .is_some_and(|event| event.has_joined);
            let event = PendingEvent {
                arrival_index: self.arrival_count,
                kind,
                has_joined: kind == Join || (kind == Update && had_joined),
                member: Arc::clone(member),
            };
            let replaced = self.pending.insert(Arc::clone(&member.name), event);
            self.have_departures_changed |=
                DEPARTURES.contains(&kind) || replaced.is_some_and(|old| DEPARTURES.contains(&old.kind));
        }
        self.window.record_event(now);
    }

    /// The time of the next delivery, if events are waiting.
    pub fn next_deadline(&self) -> Option<Time> {
        self.window.deadline()
    }

    /// The departures that the end of the window would deliver now, if they have changed since the last call.
    pub(crate) fn take_changed_departures(&mut self) -> Option<Vec<Event>> {
        std::mem::take(&mut self.have_departures_changed)
            .then(|| self.pending_events(|kind| DEPARTURES.contains(&kind)))
    }

    /// The events that are due: at most one of each kind, with all its members.
    pub(crate) fn poll_events(&mut self, now: Time) -> Vec<Event> {
        if !self.window.close_if_due(now) {
            return Vec::new();
        }

        let events = self.pending_events(|_| true);
        self.pending = HashMap::new();
        for event in &events {
            let Event::Member { kind, members } = event else {
                continue;
            };
            for member in members {
                if *kind == Reap {
                    self.delivered.remove(&member.name);
                } else {
                    let delivered = DeliveredEvent::new(*kind, member);
                    self.delivered.insert(Arc::clone(&member.name), delivered);
                }
            }
        }
        events
    }

    /// Merges the pending events of the wanted kinds. Updates come last, because a member's join must precede its update.
    fn pending_events(&self, is_wanted: impl Fn(MemberEventKind) -> bool) -> Vec<Event> {
        let mut groups: Vec<(MemberEventKind, Vec<Arc<Member>>)> = Vec::new();
        let mut pending: Vec<_> = self
            .pending
            .values()
            .filter(|event| is_wanted(event.kind))
            .collect();
        pending.sort_unstable_by_key(|event| event.arrival_index);

        for event in pending {
            for &kind in event.kinds_to_deliver(self.delivered.get(&event.member.name).copied()) {
                let member = Arc::clone(&event.member);
                match groups.iter_mut().find(|(known, _)| *known == kind) {
                    Some((_, members)) => members.push(member),
                    None => groups.push((kind, vec![member])),
                }
            }
        }

        groups.sort_by_key(|(kind, _)| *kind == Update);
        groups
            .into_iter()
            .map(|(kind, members)| Event::Member { kind, members })
            .collect()
    }

    /// Returns true if [`MemberCoalescer::poll_events`] would end the window.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        self.next_deadline().is_some_and(|deadline| deadline <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{MemberStatus, RawAddr, Tags};

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn member(name: &str) -> Arc<Member> {
        Arc::new(Member {
            name: name.into(),
            addr: RawAddr::V4([127, 0, 0, 1]),
            port: 7946,
            tags: Tags::new(),
            status: MemberStatus::Alive,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        })
    }

    /// Feeds `(ms, kind, name)` and returns the delivered events as `(ms, kind, names)`.
    fn coalesce(script: &[(u64, MemberEventKind, &str)]) -> Vec<(u64, MemberEventKind, Vec<String>)> {
        let mut coalescer = MemberCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        let mut out = Vec::new();
        let mut flush = |coalescer: &mut MemberCoalescer, until: u64| {
            while let Some(deadline) = coalescer
                .next_deadline()
                .filter(|deadline| *deadline <= at(until))
            {
                for event in coalescer.poll_events(deadline) {
                    let Event::Member { kind, members } = event else {
                        panic!("only member events")
                    };
                    let names = members.iter().map(|m| m.name.to_string()).collect();
                    out.push((deadline.as_nanos() / 1_000_000, kind, names));
                }
            }
        };

        for (ms, kind, name) in script {
            flush(&mut coalescer, *ms);
            coalescer.handle(at(*ms), *kind, &[member(name)]);
        }
        flush(&mut coalescer, u64::MAX / 2_000_000);
        out
    }

    #[test]
    fn update_does_not_replace_the_pending_join() {
        let both = [(1100, Join, names(&["a"])), (1100, Update, names(&["a"]))];
        assert_eq!(coalesce(&[(0, Join, "a"), (100, Update, "a")]), both);

        // The update of another member came first.
        assert_eq!(
            coalesce(&[(0, Update, "b"), (50, Join, "a"), (100, Update, "a")]),
            [(1100, Join, names(&["a"])), (1100, Update, names(&["b", "a"]))]
        );

        // The last delivered event was a failure, so the join must be delivered.
        assert_eq!(
            coalesce(&[(0, Failed, "a"), (5000, Join, "a"), (5100, Update, "a")]),
            [
                (1000, Failed, names(&["a"])),
                (6100, Join, names(&["a"])),
                (6100, Update, names(&["a"]))
            ]
        );

        // The failure is coalesced away, so handlers still consider the member alive and need no join.
        let back = [(5000, Failed, "a"), (5100, Join, "a"), (5200, Update, "a")];
        for before in [Join, Update] {
            assert_eq!(
                coalesce(&[&[(0, before, "a")], &back[..]].concat()),
                [(1000, before, names(&["a"])), (6200, Update, names(&["a"]))]
            );
        }

        // A failure replaces both the join and the update.
        assert_eq!(
            coalesce(&[(0, Join, "a"), (100, Update, "a"), (200, Failed, "a")]),
            [(1200, Failed, names(&["a"]))]
        );

        // An update does not announce a failed member as joined.
        assert_eq!(
            coalesce(&[(0, Join, "a"), (100, Failed, "a"), (200, Update, "a")]),
            [(1200, Update, names(&["a"]))]
        );
    }

    #[test]
    fn rejoin_with_changed_tags_is_delivered_as_an_update() {
        let mut coalescer = MemberCoalescer::new(Duration::ZERO, Duration::ZERO);
        let mut told = |kinds: &[MemberEventKind], role: &str| {
            let mut member = (*member("a")).clone();
            member.tags.insert("role".to_owned(), role.to_owned());
            let member = Arc::new(member);
            for &kind in kinds {
                coalescer.handle(at(1), kind, &[Arc::clone(&member)]);
            }
            let events = coalescer.poll_events(at(1)).into_iter();
            let kinds = events.map(|event| match event {
                Event::Member { kind, .. } => kind,
                _ => panic!("only member events"),
            });
            kinds.collect::<Vec<_>>()
        };

        assert_eq!(told(&[Join], "web"), [Join]);
        assert_eq!(told(&[Leave, Join], "web"), []);
        assert_eq!(told(&[Leave, Join], "db"), [Update]);
        assert_eq!(told(&[Leave, Join], "db"), [Join], "as after any update");
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| name.to_string()).collect()
    }

    #[test]
    fn delivery_is_due_after_the_quiescent_period_or_at_most_the_coalesce_period() {
        assert_eq!(
            coalesce(&[(0, Join, "a"), (500, Join, "b"), (1000, Leave, "c")]),
            [(2000, Join, names(&["a", "b"])), (2000, Leave, names(&["c"]))]
        );

        let stream: Vec<_> = (0..8)
            .map(|i| {
                (
                    i * 500,
                    Join,
                    ["a", "b", "c", "d", "e", "f", "g", "h"][i as usize],
                )
            })
            .collect();
        assert_eq!(
            coalesce(&stream),
            [
                (3000, Join, names(&["a", "b", "c", "d", "e", "f"])),
                (4500, Join, names(&["g", "h"]))
            ]
        );
    }

    #[test]
    fn a_member_event_is_dropped_if_superseded_or_a_repeat_of_the_last_delivery() {
        assert_eq!(
            coalesce(&[(0, Join, "a"), (100, Failed, "a"), (200, Join, "a")]),
            [(1200, Join, names(&["a"]))]
        );
        // A member that fails and comes back within a period causes no event.
        assert_eq!(
            coalesce(&[(0, Join, "a"), (5000, Failed, "a"), (5100, Join, "a")]),
            [(1000, Join, names(&["a"]))]
        );
        assert_eq!(
            coalesce(&[(0, Join, "a"), (5000, Failed, "a"), (9000, Failed, "a")]),
            [(1000, Join, names(&["a"])), (6000, Failed, names(&["a"]))]
        );
    }

    #[test]
    fn repeated_updates_are_each_delivered_exactly_once() {
        assert_eq!(
            coalesce(&[(0, Update, "a"), (5000, Update, "a"), (9000, Join, "b")]),
            [
                (1000, Update, names(&["a"])),
                (6000, Update, names(&["a"])),
                (10_000, Join, names(&["b"]))
            ]
        );
    }

    #[test]
    fn reap_clears_the_last_delivered_event_of_a_member() {
        assert_eq!(
            coalesce(&[(0, Failed, "a"), (5000, Reap, "a"), (9000, Failed, "a")]),
            [
                (1000, Failed, names(&["a"])),
                (6000, Reap, names(&["a"])),
                (10_000, Failed, names(&["a"]))
            ]
        );
    }

    #[test]
    fn events_are_due_immediately_if_the_coalesce_period_is_zero() {
        let mut coalescer = MemberCoalescer::new(Duration::ZERO, Duration::from_secs(1));
        coalescer.handle(at(7), Join, &[member("a")]);
        assert_eq!(coalescer.next_deadline(), Some(at(7)));
        assert_eq!(coalescer.poll_events(at(7)).len(), 1);
        assert_eq!(coalescer.next_deadline(), None);
    }

    #[test]
    fn repeated_reaps_of_a_member_are_each_delivered_at_their_deadline() {
        let mut coalescer = MemberCoalescer::new(Duration::from_secs(3), Duration::from_secs(1));
        for start in [0, 5000] {
            coalescer.handle(at(start), Join, &[member("a")]);
            coalescer.handle(at(start), Reap, &[member("a")]);
            assert_eq!(coalescer.poll_events(at(start + 999)), []);
            let reap = Event::Member {
                kind: Reap,
                members: vec![member("a")],
            };
            assert_eq!(coalescer.poll_events(at(start + 1000)), [reap]);
        }
    }
}
