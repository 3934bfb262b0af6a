//! Connection limits for RPC, HTTP and DNS. Each client holds one [`Slot`].
//!
//! When all slots are taken, a new client waits for a slot, and further clients wait in the socket's backlog.
//! The client that has been idle for longest and has no subscription loses its slot. It can connect again. If
//! no client can be removed for a while, the new client is refused with an error.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::loss::LossCounter;

/// The idle time after which a client without a subscription can lose its slot, if all slots are taken. It is
/// longer than the pause that programs make between two requests.
const SLOT_EVICT_AFTER: Duration = Duration::from_secs(1);

/// How long a client waits for a free slot before it is refused. CLI commands time out after 10 s.
const SLOT_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Slots {
    max: usize,
    /// Clients that were refused because all slots were taken.
    refused: LossCounter,
    /// Clients that lost their slot to another client.
    evictions: LossCounter,
    /// The idle time after which a client can lose its slot.
    evict_after: Duration,
    /// The time that a new client waits for a slot.
    wait: Duration,
    taken: RefCell<Vec<Rc<SlotState>>>,
    freed: Notify,
    /// The time since which no client could be removed.
    full_since: Cell<Option<Instant>>,
}

/// The slot of one client. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct Slot {
    state: Rc<SlotState>,
    slots: Rc<Slots>,
}

#[derive(Debug)]
struct SlotState {
    /// The time since which the client is idle. `None` while it is served, or has a subscription.
    idle_since: Cell<Option<Instant>>,
    is_evicted: Cell<bool>,
    /// True once the client has sent a DNS query, or its RPC handshake and any required token.
    is_admitted: Cell<bool>,
    evicted: Notify,
    /// Like `evicted`, for a client that is not yet admitted.
    preempted: Notify,
}

impl Slots {
    /// Creates `max` slots. In the log, `client_kind` stands for a client, and `option` is the setting for the number
    /// of slots.
    pub(crate) fn new(max: usize, client_kind: &str, option: &str, log: fn(&str)) -> Rc<Slots> {
        let refused = format!(
            "Refused {client_kind}: the limit of {max} connections{option} is reached, and none is idle"
        );
        let evictions = format!(
            "Closed the longest-idle {client_kind}: the limit of {max} connections{option} is reached"
        );
        let losses = [refused, evictions].map(|text| LossCounter::with_logger(text, log));
        Slots::with_times(max, SLOT_EVICT_AFTER, SLOT_WAIT, losses)
    }

    fn with_times(
        max: usize,
        evict_after: Duration,
        wait: Duration,
        [refused, evictions]: [LossCounter; 2],
    ) -> Rc<Slots> {
        Rc::new(Slots {
            max,
            refused,
            evictions,
            evict_after,
            wait,
            taken: RefCell::default(),
            freed: Notify::new(),
            full_since: Cell::new(None),
        })
    }

    /// Waits for a free slot. Returns `None` if no client gives up its slot in time.
    pub(crate) async fn take(self: &Rc<Slots>) -> Option<Slot> {
        loop {
            if let Some(slot) = self.take_if_free() {
                return Some(slot);
            }

            let now = Instant::now();
            let full_since = self.full_since.get().unwrap_or(now);
            self.full_since.set(Some(full_since));
            let refused_at = full_since + self.wait;
            let next = match self.longest_idle() {
                Some((state, at)) if at <= now => {
                    state.is_evicted.set(true);
                    state.evicted.notify_one();
                    if !state.is_admitted.get() {
                        state.preempted.notify_one();
                    }
                    // The time to refuse may have passed while no client was idle.
                    now + self.wait
                }
                _ if now >= refused_at => {
                    self.refused.add(1);
                    return None;
                }
                Some((_, at)) => at.min(refused_at),
                None => refused_at,
            };
            // The next iteration checks whether a slot is free.
            let _ = timeout_at(next, self.freed.notified()).await;
        }
    }

    /// Takes a free slot, without evicting a client.
    pub(crate) fn take_if_free(self: &Rc<Slots>) -> Option<Slot> {
        if self.taken.borrow().len() >= self.max {
            return None;
        }
        self.full_since.set(None);

        let state = Rc::new(SlotState {
            idle_since: Cell::new(None),
            is_evicted: Cell::new(false),
            is_admitted: Cell::new(false),
            evicted: Notify::new(),
            preempted: Notify::new(),
        });
        self.taken.borrow_mut().push(Rc::clone(&state));
        Some(Slot {
            state,
            slots: Rc::clone(self),
        })
    }

    /// The client that has been idle for longest, and the time from which it can be evicted. Clients that are not yet
    /// admitted are evicted first, without delay.
    fn longest_idle(&self) -> Option<(Rc<SlotState>, Instant)> {
        let taken = self.taken.borrow();
        let idle = taken.iter().filter(|state| !state.is_evicted.get());
        let idle = idle.filter_map(|state| Some((state, state.idle_since.get()?)));
        let (state, since) = idle.min_by_key(|(state, since)| (state.is_admitted.get(), *since))?;
        let grace = if state.is_admitted.get() {
            self.evict_after
        } else {
            Duration::ZERO
        };
        Some((Rc::clone(state), since + grace))
    }
}

impl Slot {
    /// Marks the client as admitted, which protects it from immediate eviction.
    pub(crate) fn admit(&self) {
        self.state.is_admitted.set(true);
    }

    /// True once [`Slot::admit`] was called.
    pub(crate) fn is_admitted(&self) -> bool {
        self.state.is_admitted.get()
    }

    /// Marks the client as idle or busy.
    pub(crate) fn set_idle(&self, idle: bool) {
        self.state.idle_since.set(idle.then(Instant::now));
    }

    /// Waits until this client must give up its slot.
    pub(crate) async fn evicted(&self) {
        self.state.evicted.notified().await;
        self.slots.evictions.add(1);
    }

    /// Like [`Slot::evicted`], but only for an eviction before the client is admitted. The future does not borrow the
    /// slot, so it can cancel whatever the slot's owner does.
    pub(crate) fn preempted(&self) -> impl Future<Output = ()> + use<> {
        let state = Rc::clone(&self.state);
        let slots = Rc::clone(&self.slots);
        async move {
            state.preempted.notified().await;
            slots.evictions.add(1);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.borrow_mut();
        taken.retain(|state| !Rc::ptr_eq(state, &self.state));
        self.slots.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVICT_AFTER: Duration = Duration::from_millis(50);
    const WAIT: Duration = Duration::from_millis(300);

    fn with_times(max: usize, evict_after: Duration) -> Rc<Slots> {
        let losses = [(); 2].map(|()| LossCounter::with_logger(String::new(), |_| {}));
        Slots::with_times(max, evict_after, WAIT, losses)
    }

    #[tokio::test]
    async fn a_new_client_evicts_the_longest_idle_one_or_is_refused() {
        let slots = with_times(3, EVICT_AFTER);
        let mut taken = Vec::new();
        for _ in 0..3 {
            let slot = slots.take().await.unwrap();
            slot.admit();
            taken.push(slot);
            for slot in &taken {
                slot.set_idle(true);
            }
        }

        let start = Instant::now();
        taken[1].set_idle(true);
        // The first is served again, so the third has been idle for longest.
        taken[0].set_idle(false);
        let third = taken.pop().unwrap();

        let eviction = async {
            third.evicted().await;
            drop(third);
            start.elapsed()
        };
        let (next, after) = tokio::join!(slots.take(), eviction);
        assert!(
            next.is_some() && after + Duration::from_millis(5) >= EVICT_AFTER,
            "{after:?}"
        );

        // No client is idle.
        taken[1].set_idle(false);
        let start = Instant::now();
        assert!(slots.take().await.is_none());
        assert!(start.elapsed() >= WAIT);

        let start = Instant::now();
        for _ in 0..100 {
            assert!(slots.take().await.is_none());
        }
        assert!(start.elapsed() < 50 * WAIT, "each has waited");

        // A client that becomes idle later is evicted too.
        let second = taken.pop().unwrap();
        second.set_idle(true);
        tokio::time::sleep(EVICT_AFTER).await;
        let eviction = async {
            tokio::time::timeout(100 * WAIT, second.evicted()).await.unwrap();
            drop(second);
        };
        let (last, ()) = tokio::join!(slots.take(), eviction);
        assert!(last.is_some());

        drop(next);
        assert!(slots.take().await.is_some());
    }

    #[tokio::test]
    async fn unadmitted_clients_are_evicted_first_and_at_once() {
        let slots = with_times(2, 100 * WAIT);
        let admitted = slots.take().await.unwrap();
        admitted.admit();
        admitted.set_idle(true);
        let unadmitted = slots.take().await.unwrap();
        unadmitted.set_idle(true);

        let eviction = async {
            unadmitted.evicted().await;
            drop(unadmitted);
        };
        let (next, ()) = tokio::join!(slots.take(), eviction);
        assert!(next.is_some());
    }
}
