//! Accepts the user events of peers: drops duplicates and old events, and queues the others for delivery.
//!
//! See [`crate::serf::events`] for the terms *stamp*, *guess*, *install* and *withheld event*.

use std::collections::BTreeSet;
use std::sync::Arc;

use tracing::debug;

use super::UserEvents;
use super::install::FirstGossip;
use super::remembered::Lookup;
use crate::serf::EventId;
use crate::serf::broadcasts::wrap_encoded;
use crate::serf::context::Context;
use crate::serf::memory::{EventRole, SeenEvent};
use crate::wire::previous::Previous;
use crate::wire::{SerfMessage, UserEvent};

/// The limit for the size of the deferred gossip in bytes. A push/pull brings the events that exceed it.
pub const DEFERRED_BYTES_MAX: usize = 1 << 20;

/// The way in which an event arrives.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Gossip,
    PushPull,
}

/// The events that gossip has brought before this node knows which ones it handles. A peer gossips to a new member as soon as it
/// has answered its join.
#[derive(Debug, Default)]
pub(super) struct DeferredGossip {
    messages: BTreeSet<Vec<u8>>,
    pub bytes: usize,
    pub first: Option<FirstGossip>,
}

impl UserEvents {
    /// Handles a gossiped user event. If it is new, queues it for delivery and rebroadcasts `message`.
    pub fn receive(&mut self, cx: &mut Context, event: UserEvent<'_>, message: &[u8]) {
        if self.is_in_doubt() || !self.install.has_joined() {
            let deferred = &mut self.deferred;
            let fits = deferred.bytes + message.len() <= DEFERRED_BYTES_MAX;
            if fits && deferred.messages.insert(message.to_vec()) {
                deferred.bytes += message.len();
                let first = deferred.first.get_or_insert_with(|| FirstGossip {
                    at: cx.now,
                    ltimes: BTreeSet::new(),
                });
                first.ltimes.insert(event.ltime);
            }
            return;
        }

        let is_first_at_ltime = event.ltime >= self.cache.clock.time();
        // Most messages are duplicates, whose predecessor is not worth decoding.
        let is_repair_enabled = cx.is_repair_enabled();
        let decode_previous = || {
            if is_repair_enabled {
                Previous::of(message, event.ltime)
            } else {
                None
            }
        };
        if !self.accept(cx, event, Source::Gossip, decode_previous) {
            return;
        }

        if is_first_at_ltime && event.coalesce && is_repair_enabled {
            self.reusable_ltime = Some((event.ltime, event.name.into(), cx.now));
        }
        cx.broadcasts.events.push(None, wrap_encoded(message), None);
    }

    pub(super) fn receive_deferred_gossip(&mut self, cx: &mut Context) {
        for message in std::mem::take(&mut self.deferred).messages {
            if let Ok(SerfMessage::UserEvent(event)) = SerfMessage::decode(&message) {
                self.receive(cx, event, &message);
            }
        }
    }

    /// Handles a user event whose name is not UTF-8. It is not delivered, but rebroadcast for members that
    /// run Serf.
    pub fn receive_non_utf8_event(&mut self, cx: &mut Context, ltime: u64, message: &[u8]) {
        if self.skip_non_utf8_event(cx, ltime) {
            cx.broadcasts.events.push(None, wrap_encoded(message), None);
        }
    }

    /// Drops an event whose name is not UTF-8, so that later events do not wait for it. Returns true if it is new.
    pub(super) fn skip_non_utf8_event(&mut self, cx: &mut Context, ltime: u64) -> bool {
        let is_old = ltime < self.floor().max(self.cache.window_start());
        let is_new = !is_old && self.cache.clock.accepts(ltime) && self.cache.insert_non_utf8(ltime);
        if is_new {
            cx.log_refusal(format_args!(
                "the user event at Lamport time {ltime}: its name is not UTF-8"
            ));
            self.ordering.needs_delivery_pass = true;
        }
        is_new
    }

    /// Witnesses and caches a peer's event, and queues it for delivery if this node handles it. Returns true if it is new, and
    /// not too old.
    pub(super) fn accept(
        &mut self,
        cx: &mut Context,
        event: UserEvent<'_>,
        source: Source,
        previous: impl FnOnce() -> Option<Previous>,
    ) -> bool {
        let Some(event) = self.witness(cx, event) else {
            return false;
        };
        let place = match self.cache.look_up(&event) {
            Lookup::New(place) => place,
            Lookup::Cached(place) => {
                self.merge_duplicate(cx, &event, place, source);
                return false;
            }
            Lookup::Compacted => return false,
        };

        let seen = received(&event, place);
        let previous = previous();
        if !self
            .cache
            .insert(cx, seen.clone(), previous, self.install.clock.read(cx.now))
        {
            cx.log_refusal(format_args!(
                "user event '{}': the event buffer is full",
                event.name
            ));
            return false;
        }

        if self.install.handles(&seen) {
            self.queue_for_delivery(cx, seen, event.coalesce, previous, source);
        } else {
            self.cache.write_to_snapshot(cx, &seen);
            self.ordering.needs_delivery_pass = true;
        }
        true
    }

    /// Advances the clocks past an event. Returns it with a stamp, unless this node does not keep it.
    fn witness<'a>(&mut self, cx: &mut Context, mut event: UserEvent<'a>) -> Option<UserEvent<'a>> {
        let UserEvent { ltime, name, .. } = event;
        if self.is_stopped {
            return None;
        }
        if !self.cache.clock.accepts(ltime) || !self.accepts_time(cx.now, event.stamp) {
            cx.log_refusal(format_args!(
                "user event '{name}' at Lamport time {ltime}: too far ahead"
            ));
            return None;
        }
        self.cache.clock.witness(ltime);

        let now = self.install.clock.read(cx.now);
        if event.stamp == 0 || !cx.is_repair_enabled() {
            event.sender = "";
            event.stamp = self.install.clock.next_stamp(cx.now);
        } else if event.sender.is_empty() {
            event.stamp = event.stamp.min(now);
        } else {
            self.install.clock.witness_stamp(cx.now, event.stamp);
            if event.stamp > now {
                self.install.note_contact(cx);
            }
        }

        let senders_stamp = (!event.sender.is_empty()).then_some(event.stamp);
        if !self.install.filter().passes(ltime, senders_stamp)
            || !self.cache.forgotten.passes(ltime, senders_stamp)
        {
            return None;
        }
        if ltime < self.cache.window_start() {
            let now = self.cache.clock.time();
            debug!(target: "serf", "received old event {name} from time {ltime} (current: {now})");
            return None;
        }
        Some(event)
    }

    /// Takes from a second copy of an event what the cached one lacks: the sender's stamp, or the proof that this cluster has
    /// the event anyway.
    fn merge_duplicate(&mut self, cx: &mut Context, copy: &UserEvent<'_>, place: u32, source: Source) {
        let Some(known) = self.cache.get(copy.ltime, place) else {
            return;
        };
        let replaces_guess = known.sender.is_none() && !copy.sender.is_empty();
        if !replaces_guess && known.role != EventRole::Withheld {
            return;
        }

        let mut merged = if replaces_guess {
            received(copy, place)
        } else {
            known.clone()
        };
        merged.role = match known.role {
            EventRole::Withheld => EventRole::Received,
            role => role,
        };
        let was_skipped = replaces_guess && known.ltime < self.install.floor();
        self.cache.replace(merged.clone());
        if was_skipped && self.install.handles(&merged) {
            self.queue_for_delivery(cx, merged, copy.coalesce, None, source);
        } else if !self.ordering.is_held(&merged) {
            self.cache.write_to_snapshot(cx, &merged);
        }
    }

    fn queue_for_delivery(
        &mut self,
        cx: &Context,
        event: SeenEvent,
        coalesce: bool,
        previous: Option<Previous>,
        source: Source,
    ) {
        let return_time = self.met_peer_at.map_or(u64::MAX, |(_, time)| time);
        let is_after_return = event.senders_stamp().is_some_and(|stamp| stamp > return_time);
        match source {
            Source::PushPull => self.reassigned.classify_fetched(cx.now, &event, is_after_return),
            Source::Gossip => {
                let has_caught_up = self.absence.has_caught_up() && event.ltime >= self.floor();
                self.reassigned
                    .classify_gossiped(cx.now, &event, has_caught_up || is_after_return);
            }
        }
        self.ordering.push(cx.now, event, coalesce, previous);
    }
}

fn received(event: &UserEvent<'_>, place: u32) -> SeenEvent {
    SeenEvent {
        ltime: event.ltime,
        place,
        name: event.name.into(),
        payload: event.payload.into(),
        stamp: event.stamp,
        sender: (!event.sender.is_empty()).then(|| Arc::from(event.sender)),
        early_id: EventId(event.early_id),
        role: EventRole::Received,
    }
}
