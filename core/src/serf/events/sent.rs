//! The last events of this node, and the gossip of those that an outage or the wait for the join has delayed
//! (docs/internals/user-events.md#delayed-events-and-coalescing).
//!
//! Delayed events lose their coalescing flag, or members would merge events that were sent minutes apart. They leave one
//! per gossip interval, oldest first, because Serf members handle the events of one packet in no particular order.

use std::collections::VecDeque;

use crate::serf::Timer;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::time::Time;
use crate::wire::previous::Previous;
use crate::wire::{SerfMessage, UserEvent};

/// The most events that are gossiped again after an outage, or after a push/pull has closed a gap. The first of them
/// names its predecessor, so members fetch any earlier ones.
pub(super) const REPEATED_EVENTS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(in crate::serf) struct SentEvents {
    /// Oldest first.
    events: VecDeque<SentEvent>,
    /// How many of the newest events wait for their turn to be gossiped.
    pending: usize,
}

#[derive(Debug)]
struct SentEvent {
    name: Previous,
    at: Time,
    /// The gossip message, without the coalescing flag.
    message: Vec<u8>,
}

impl SentEvents {
    /// The name by which the next event refers to the last one.
    pub fn last(&self) -> Option<Previous> {
        self.events.back().map(|sent| sent.name)
    }

    /// Gossips a new event at once. It must not overtake the pending ones, so those leave with it.
    pub fn gossip_now(&mut self, cx: &mut Context, event: UserEvent<'_>, previous: Option<Previous>) {
        self.flush(cx);
        if cx.repairs() {
            self.remember(cx, event, previous);
        }
        let message = gossip_message(cx, event, previous);
        cx.broadcasts.events.push(None, message, None);
    }

    /// Gossips a delayed event after the pending ones.
    pub fn gossip_in_turn(&mut self, cx: &mut Context, event: UserEvent<'_>, previous: Option<Previous>) {
        if self.pending == REPEATED_EVENTS_MAX {
            self.gossip_next(cx);
        }
        self.remember(cx, event, previous);
        self.pending += 1;
        self.gossip_due(cx);
    }

    /// Gossips the events since this time again, because they may have reached nobody.
    pub fn repeat_since(&mut self, cx: &mut Context, since: Time) {
        let repeated = self.events.iter().filter(|sent| sent.at >= since).count();
        self.pending = self.pending.max(repeated);
        if cx.is_leaving {
            self.flush(cx);
        }
        self.gossip_due(cx);
    }

    /// Gossips the oldest pending event, unless the last one left less than a gossip interval ago.
    pub fn gossip_due(&mut self, cx: &mut Context) {
        if self.pending > 0 && cx.timers.get(Timer::DelayedEvents).is_none() {
            self.gossip_next(cx);
            cx.wait(cx.config.profile.gossip_interval, Timer::DelayedEvents);
        }
    }

    /// Gossips all pending events at once.
    pub fn flush(&mut self, cx: &mut Context) {
        while self.pending > 0 {
            self.gossip_next(cx);
        }
    }

    fn gossip_next(&mut self, cx: &mut Context) {
        let message = &self.events[self.events.len() - self.pending].message;
        self.pending -= 1;
        if message.len() <= cx.gossip_room() {
            cx.broadcasts.events.push(None, message.clone(), None);
        }
    }

    fn remember(&mut self, cx: &Context, mut event: UserEvent<'_>, previous: Option<Previous>) {
        if self.events.len() == REPEATED_EVENTS_MAX {
            self.events.pop_front();
        }
        event.coalesce = false;
        self.events.push_back(SentEvent {
            name: Previous::naming(event.ltime, event.name, event.payload),
            at: cx.now,
            message: gossip_message(cx, event, previous),
        });
    }
}

/// Encodes an event for gossip, with the name of its predecessor if that fits.
pub(super) fn gossip_message(cx: &Context, event: UserEvent<'_>, previous: Option<Previous>) -> Vec<u8> {
    let mut message = user_message(&SerfMessage::UserEvent(event));
    if let Some(previous) = previous {
        previous.add_to(&mut message, event.ltime, cx.gossip_room());
    }
    message
}
