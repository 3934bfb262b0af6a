//! Limits the events that wait for one handler. Each kind has a limit of its own, so a flood of one kind drops no
//! event of another.

use std::cell::Cell;

use fyrd_core::serf::{EVENT_RING_BYTES_MAX, Event};

/// The maximum number of member events that wait for one handler. The limit for queries is the same.
const MAX_QUEUED_EVENTS: usize = 1024;

/// The maximum total size of the user events that wait for one handler. It must hold a peer's whole event
/// buffer, which a host receives at once when it catches up after an outage.
const MAX_QUEUED_USER_EVENT_BYTES: usize = 2 * EVENT_RING_BYTES_MAX;

/// The bytes that a queued user event is charged in addition to its name and payload. If this were larger, a
/// peer's full buffer of tiny events would not fit. If it were much smaller, the snapshot could not hold a
/// full queue.
const USER_EVENT_OVERHEAD_BYTES: usize = 128;

/// Counts the events that wait for one handler's script, against the limit for each kind of event.
#[derive(Debug, Default)]
pub(super) struct QueueUsage {
    count: Cell<u64>,
    user_bytes: Cell<usize>,
    queries: Cell<usize>,
    member_and_isolation_events: Cell<usize>,
}

impl QueueUsage {
    /// Counts an event as queued. Returns false, and changes nothing, if that would exceed the limit for its
    /// kind.
    pub fn try_add(&self, event: &Event) -> bool {
        let (used, cost, limit) = self.budget(event);
        let fits = used.get() + cost <= limit;
        if fits {
            used.update(|used| used + cost);
            self.count.update(|count| count + 1);
        }
        fits
    }

    pub fn remove(&self, event: &Event) {
        let (used, cost, _) = self.budget(event);
        used.update(|used| used - cost);
        self.count.update(|count| count - 1);
    }

    pub fn count(&self) -> u64 {
        self.count.get()
    }

    pub fn has_user_events(&self) -> bool {
        self.user_bytes.get() > 0
    }

    pub fn has_other_than_user_events(&self) -> bool {
        self.queries.get() > 0 || self.member_and_isolation_events.get() > 0
    }

    /// The counter for this kind of event, what the event adds to it, and its limit.
    fn budget(&self, event: &Event) -> (&Cell<usize>, usize, usize) {
        match event {
            Event::User { name, payload, .. } => {
                let size = name.len() + payload.len() + USER_EVENT_OVERHEAD_BYTES;
                (&self.user_bytes, size, MAX_QUEUED_USER_EVENT_BYTES)
            }
            Event::Query { .. } => (&self.queries, 1, MAX_QUEUED_EVENTS),
            Event::Member { .. } | Event::Isolation { .. } => {
                (&self.member_and_isolation_events, 1, MAX_QUEUED_EVENTS)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit for user events must also have room for a peer's whole event buffer.
    #[test]
    fn each_kind_of_event_has_its_own_queue_limit() {
        let waiting = QueueUsage::default();
        let fill = |event: &Event| {
            std::iter::repeat(event)
                .take_while(|it| waiting.try_add(it))
                .count()
        };
        let user = Event::User {
            ltime: 1,
            name: String::new(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        };
        assert!(fill(&user) >= fyrd_core::wire::RING_EVENTS_MAX);
        assert_eq!(fill(&Event::Isolation { isolated: true }), MAX_QUEUED_EVENTS);
        waiting.remove(&user);
        assert_eq!(fill(&user), 1);
    }
}
