//! The events of this node: their size limits, their Lamport times, and their way into gossip.

use std::time::Duration;

use super::UserEvents;
use super::admission::Source;
use super::early::Unstamped;
use super::order::tell;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::limits::USER_EVENT_HARD_LIMIT;
use crate::time::Time;
use crate::wire::previous::Previous;
use crate::wire::{SerfMessage, UserEvent};

/// The time for which coalescable events of one name share a Lamport time. Serf's gossip takes about as long, so its
/// hosts share one too, and scripts rely on that.
const TIE_WINDOW: Duration = Duration::from_millis(500);

/// How far a node has come in its first join.
#[derive(Clone, Copy, Debug)]
pub(in crate::serf) struct JoinProgress {
    pub has_peer: bool,
    /// True if the node need not expect a peer, because it is the first of its cluster.
    pub is_founder: bool,
    /// True once the first attempt to join has ended.
    pub has_tried: bool,
}

impl UserEvents {
    /// Returns true if members would receive another event of this node in time. Newer events are sent before
    /// older events, so members miss some events if too many wait.
    pub fn has_room(&self, cx: &Context, limit: u32) -> bool {
        let queue = &cx.broadcasts.events;
        let most = self.known.window as usize / 2;
        self.has_ended || queue.len() * limit as usize <= most || queue.sends_left(limit) <= most
    }

    /// Sends a user event, or queues it until the join.
    ///
    /// # Errors
    /// When the event is too large, or this node has left. The messages are Serf's. After an error, nothing has
    /// changed.
    pub fn send(
        &mut self,
        cx: &mut Context,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), String> {
        if self.has_ended {
            return Err("Serf can't send events after Leave or Shutdown".to_owned());
        }
        let configured = cx.config.user_event_size_limit;
        let check = |size: usize, what: &str, hard: &str, when: &str| {
            let (kind, limit) = match size {
                _ if size > configured => ("configured", configured),
                _ if size > USER_EVENT_HARD_LIMIT => (hard, USER_EVENT_HARD_LIMIT),
                _ => return Ok(()),
            };
            Err(format!(
                "{what} exceeds {kind} limit of {limit} bytes {when} encoding"
            ))
        };
        check(name.len() + payload.len(), "user event", "sane", "before")?;
        let event = Unstamped {
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
        };
        let message = user_message(&SerfMessage::UserEvent(event.stamped(self.known.clock.time())));
        check(message.len() - 1, "encoded user event", "reasonable", "after")?;
        if self.early.is_open(cx.now) {
            self.early.push(cx, event);
            return Ok(());
        }
        // This event must not overtake those that still wait.
        self.early.give_up();
        self.send_early(cx);
        let ties = self.tie.take().is_some_and(|(opened, by, at)| {
            let is_open = opened + 1 == self.known.clock.time()
                && !self
                    .admission
                    .is_too_old(opened, Source::Other, self.known.window_start());
            // A mere repetition would vanish, although handlers may have run for the others before it was sent.
            let mut others = self.known.since(opened);
            let repeats = others.all(|other| *other.name == *name && *other.payload == *payload);
            coalesce && *by == *name && is_open && cx.now.since(at) < TIE_WINDOW && !repeats
        });
        let clock = &mut self.known.clock;
        let ltime = if ties { clock.share_stamp() } else { clock.stamp() };
        self.broadcast(cx, event.stamped(ltime));
        Ok(())
    }

    /// Queues this node's events until it has joined.
    pub fn queue_early(&mut self, now: Time) {
        self.early.open(now);
    }

    /// Ends the wait for the join if it is over. Call this after each input.
    pub fn note_join_progress(&mut self, now: Time, progress: JoinProgress) {
        let is_current = if progress.has_peer {
            !self.is_catching_up() && self.awaits_current_peer_until(now).is_none()
        } else {
            progress.is_founder
        };
        self.early
            .note_progress(now, progress.has_peer, is_current && progress.has_tried);
    }

    /// Makes all queued events due, and queues no more.
    pub fn give_up_join(&mut self) {
        self.early.give_up();
    }

    /// The number of events that wait for the join.
    pub fn early_len(&self) -> usize {
        self.early.len()
    }

    /// Stamps and sends the queued events that are due.
    pub fn send_early(&mut self, cx: &mut Context) {
        while let Some(due) = self.early.pop(cx) {
            let mut event = due.event.stamped(self.known.clock.stamp());
            if due.loses_coalescing(cx) {
                event.coalesce = false;
                let previous = self.deliver_own(cx, event);
                self.sent.gossip_in_turn(cx, event, previous);
            } else {
                self.broadcast(cx, event);
            }
        }
    }

    /// Handles and gossips an event of this node.
    fn broadcast(&mut self, cx: &mut Context, event: UserEvent<'_>) {
        let previous = self.deliver_own(cx, event);
        self.sent.gossip_now(cx, event, previous);
    }

    /// Gives an event of this node to its own listeners. Returns the name of its predecessor, if that is in the ring.
    fn deliver_own(&mut self, cx: &mut Context, event: UserEvent<'_>) -> Option<Previous> {
        let previous = self
            .sent
            .last()
            .filter(|last| last.ltime >= self.known.ring_start());
        // The node's own event is never held: the caller is told that it was sent, so it has to be in the store.
        if let Some(seen) = self.accept(cx, &event, Source::Other) {
            self.known.note_previous(&seen, previous);
            tell(cx, &self.known, seen, event.coalesce);
        }
        previous
    }

    /// Call this when a member has joined. It skips the Lamport times that are in use, so the next event needs a new one.
    pub fn note_joined(&mut self) {
        self.tie = None;
        self.absence.note_joined(self.known.clock.time());
    }
}
