//! Limits the events that wait for one handler. Each kind has a limit of its own, so a flood of one kind drops no
//! event of another.

use std::cell::Cell;

use fyrd_core::serf::{EVENT_RING_BYTES_MAX, Event};

/// The maximum number of member events that wait for one handler. The limit for queries is the same.
const HANDLER_QUEUE: usize = 1024;

/// The maximum size of the user events that wait for one handler. A host that catches up gets all events that a peer
/// remembers at once.
const HANDLER_QUEUE_BYTES: usize = 2 * EVENT_RING_BYTES_MAX;

/// The size of a waiting user event beside its name and payload. With more, a catch-up of tiny events would not fit.
/// With much less, the snapshot could not hold a full queue.
const WAITING_OVERHEAD: usize = 128;

/// The events whose scripts have not started yet.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    count: Cell<u64>,
    user_bytes: Cell<usize>,
    queries: Cell<usize>,
    others: Cell<usize>,
}

impl Waiting {
    /// Returns false if there is no room for the event.
    pub fn add(&self, event: &Event) -> bool {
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

    /// The counter for this kind of event, what the event adds to it, and its limit.
    fn budget(&self, event: &Event) -> (&Cell<usize>, usize, usize) {
        match event {
            Event::User { name, payload, .. } => {
                let size = name.len() + payload.len() + WAITING_OVERHEAD;
                (&self.user_bytes, size, HANDLER_QUEUE_BYTES)
            }
            Event::Query { .. } => (&self.queries, 1, HANDLER_QUEUE),
            Event::Member { .. } | Event::Isolation { .. } => (&self.others, 1, HANDLER_QUEUE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ring_of_the_smallest_events_fits_and_leaves_room_for_other_kinds() {
        let waiting = Waiting::default();
        let fill = |event: &Event| std::iter::repeat(event).take_while(|it| waiting.add(it)).count();
        let user = Event::User {
            ltime: 1,
            name: String::new(),
            payload: Vec::new(),
            coalesce: false,
        };
        assert!(fill(&user) >= fyrd_core::wire::RING_EVENTS_MAX);
        assert_eq!(fill(&Event::Isolation { isolated: true }), HANDLER_QUEUE);
        waiting.remove(&user);
        assert_eq!(fill(&user), 1);
    }
}
