//! Keeps this node's last user events, and paces the gossip of those that an outage or the first join has
//! delayed (docs/internals/user-events.md#delayed-events-and-coalescing).
//!
//! Delayed events lose their coalescing flag, or members would merge events that were sent minutes apart.
//! They are gossiped one per gossip interval, oldest first, because Serf handles the events of one packet in
//! any order.

use std::collections::VecDeque;

use crate::serf::Timer;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::time::Time;
use crate::wire::previous::Previous;
use crate::wire::{SerfMessage, UserEvent};

/// The maximum number of events that are gossiped again after an outage, or after a push/pull has closed a
/// gap. The first of them refers to its predecessor, so members fetch any earlier ones.
pub(super) const REPEATED_EVENTS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(in crate::serf) struct SentEvents {
    /// The last events that this node has sent, oldest first.
    events: VecDeque<SentEvent>,
    /// The number of entries at the end of `events` that still have to be gossiped.
    pending_count: usize,
}

#[derive(Debug)]
struct SentEvent {
    reference: Previous,
    sent_at: Time,
    /// The gossip message, without the coalescing flag.
    message: Vec<u8>,
    /// True until this node knows that it is still in the cluster for which the event is meant.
    is_withheld: bool,
}

impl SentEvents {
    /// A reference to the last event, which the next event carries as its predecessor.
    pub fn last(&self) -> Option<Previous> {
        self.events.back().map(|sent| sent.reference)
    }

    /// Gossips a new event at once. The pending events are flushed first, so that it does not overtake them.
    pub fn gossip_now(&mut self, cx: &mut Context, event: UserEvent<'_>, previous: Option<Previous>) {
        self.flush(cx);
        if cx.is_repair_enabled() {
            self.remember(cx, event, previous);
        }
        let message = gossip_message(cx, event, previous);
        cx.broadcasts.events.push(None, message, None);
    }

    /// Schedules a delayed event for gossip after the pending ones.
    pub fn gossip_paced(&mut self, cx: &mut Context, event: UserEvent<'_>, previous: Option<Previous>) {
        if self.pending_count == REPEATED_EVENTS_MAX {
            self.gossip_next(cx);
        }
        self.remember(cx, event, previous);
        self.pending_count += 1;
        self.gossip_due(cx);
    }

    /// Keeps an event from gossip until [`SentEvents::release_withheld`]. The next event still names it as its predecessor.
    pub fn withhold(&mut self, cx: &mut Context, event: UserEvent<'_>, previous: Option<Previous>) {
        self.flush(cx);
        self.remember(cx, event, previous).is_withheld = true;
    }

    /// Schedules the withheld events for gossip, and the later ones again, so that they leave in their order.
    pub fn release_withheld(&mut self, cx: &mut Context) {
        let Some(first) = self.events.iter().find(|sent| sent.is_withheld) else {
            return;
        };
        let since = first.sent_at;
        for sent in &mut self.events {
            sent.is_withheld = false;
        }
        self.regossip_since(cx, since);
    }

    pub fn forget_withheld(&mut self) {
        self.events.retain(|sent| !sent.is_withheld);
        self.pending_count = self.pending_count.min(self.events.len());
    }

    /// Schedules the events sent since this time for gossip again, because an outage may have lost them.
    pub fn regossip_since(&mut self, cx: &mut Context, since: Time) {
        let repeated = self.events.iter().filter(|sent| sent.sent_at >= since).count();
        self.pending_count = self.pending_count.max(repeated);
        if cx.is_leaving {
            self.flush(cx);
        }
        self.gossip_due(cx);
    }

    /// Gossips the oldest pending event, unless the previous one was sent less than a gossip interval ago.
    pub fn gossip_due(&mut self, cx: &mut Context) {
        if self.pending_count > 0 && cx.timers.get(Timer::DelayedEvents).is_none() {
            self.gossip_next(cx);
            cx.set_timer(cx.config.profile.gossip_interval, Timer::DelayedEvents);
        }
    }

    /// Gossips all pending events at once.
    pub fn flush(&mut self, cx: &mut Context) {
        while self.pending_count > 0 {
            self.gossip_next(cx);
        }
    }

    fn gossip_next(&mut self, cx: &mut Context) {
        let sent = &self.events[self.events.len() - self.pending_count];
        self.pending_count -= 1;
        if !sent.is_withheld && sent.message.len() <= cx.max_gossip_len() {
            cx.broadcasts.events.push(None, sent.message.clone(), None);
        }
    }

    fn remember(
        &mut self,
        cx: &Context,
        mut event: UserEvent<'_>,
        previous: Option<Previous>,
    ) -> &mut SentEvent {
        if self.events.len() == REPEATED_EVENTS_MAX {
            self.events.pop_front();
        }
        event.coalesce = false;
        self.events.push_back_mut(SentEvent {
            reference: Previous::naming(event.ltime, event.name, event.payload),
            sent_at: cx.now,
            message: gossip_message(cx, event, previous),
            is_withheld: false,
        })
    }
}

/// Encodes an event for gossip, with the reference to its sender's previous event if that fits.
pub(super) fn gossip_message(cx: &Context, event: UserEvent<'_>, previous: Option<Previous>) -> Vec<u8> {
    let mut message = user_message(&SerfMessage::UserEvent(event));
    if let Some(previous) = previous {
        previous.add_to(&mut message, event.ltime, cx.max_gossip_len());
    }
    message
}
