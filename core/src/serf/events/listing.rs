//! Tells operators which user events this node keeps, and what became of one that it lacks
//! (docs/internals/event-results.md).

use std::sync::Arc;

use super::UserEvents;
use crate::serf::EventId;
use crate::serf::context::Context;
use crate::serf::memory::{EventRole, SeenEvent};
use crate::time::Time;

/// A user event that a node keeps.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct KeptEvent<'a> {
    /// The event's identity.
    pub key: EventKey,
    /// The sender's name; `None` if the stamp is a guess.
    pub sender: Option<&'a str>,
    /// The moment of the stamp on this node's clock.
    pub sent_at: Time,
    /// The event's name.
    pub name: &'a str,
    /// The event's payload.
    pub payload: &'a [u8],
    /// How far the event has got on this node.
    pub stage: EventStage,
    /// True if this node has accepted the event.
    pub is_own: bool,
    /// True if the event is from under a former key or name, so that peers must not learn of it.
    pub is_withheld: bool,
}

/// Identifies a user event even to a host that has got it without its sender, and so with another ID.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventKey {
    /// The ID on the node that made this key.
    pub id: EventId,
    /// The ID that the event has without its sender.
    pub content_id: EventId,
    /// The Lamport time; 0 while the event waits for the join.
    pub ltime: u64,
    /// The cluster time at which the event was accepted.
    pub stamp: u64,
    /// True if the stamp is a guess.
    pub is_guess: bool,
}

impl EventKey {
    /// Returns true if both keys are for the same event.
    pub fn matches(&self, other: &EventKey) -> bool {
        let has_same_content = self.ltime == other.ltime && self.content_id == other.content_id;
        let has_same_stamp = self.is_guess || other.is_guess || self.stamp == other.stamp;
        self.id == other.id || (has_same_content && has_same_stamp)
    }

    /// Returns true if this event was sent after the other. A guessed stamp says less than the Lamport time.
    pub fn is_newer_than(&self, other: &EventKey) -> bool {
        if self.is_guess || other.is_guess {
            self.ltime > other.ltime
        } else {
            self.stamp > other.stamp
        }
    }
}

/// How far a user event has got on a node.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventStage {
    /// The node has accepted the event, and sends it once it has joined.
    AwaitsJoin,
    /// The node lacks the event, and would handle it.
    Missing,
    /// The event was sent before the node's first join, so the node does not handle it.
    BeforeJoin,
    /// The event waits behind a gap, or was delivered in this run.
    Arrived,
    /// An earlier run has delivered the event, or the event is too old for the node to tell.
    Past,
}

impl UserEvents {
    /// The events that wait for the join, and then the others from the highest Lamport time down.
    pub fn kept<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = KeptEvent<'a>> {
        let clock = &self.install.clock;
        let waiting = self.early.events().rev().map(|event| KeptEvent {
            key: EventKey {
                id: event.id,
                content_id: event.id,
                stamp: event.stamp,
                ..EventKey::default()
            },
            sender: Some(&cx.facts.name),
            sent_at: clock.moment_of(event.stamp, cx.now),
            name: &event.name,
            payload: &event.payload,
            stage: EventStage::AwaitsJoin,
            is_own: true,
            is_withheld: false,
        });

        let cached = self.cache.entries().rev().map(|cached| {
            let event = &cached.event;
            let stage = if !event.is_own() && !self.install.handles(event) {
                EventStage::BeforeJoin
            } else if cached.is_restored && event.role != EventRole::SentUnhandled {
                EventStage::Past
            } else {
                EventStage::Arrived
            };
            KeptEvent {
                key: EventKey {
                    id: event.id_with_hash(cached.hash),
                    content_id: EventId(cached.hash),
                    ltime: event.ltime,
                    stamp: event.stamp,
                    is_guess: event.sender.is_none(),
                },
                sender: event.sender.as_deref(),
                sent_at: clock.moment_of(event.stamp, cx.now),
                name: &event.name,
                payload: &event.payload,
                stage,
                is_own: event.is_own(),
                is_withheld: event.role == EventRole::Withheld,
            }
        });
        waiting.chain(cached)
    }

    /// The stage of a peer's event that is not among the kept ones.
    pub fn stage_of_unkept(&self, key: &EventKey) -> EventStage {
        let event = SeenEvent {
            ltime: key.ltime,
            stamp: key.stamp,
            sender: (!key.is_guess).then(Arc::default),
            ..SeenEvent::default()
        };
        let mut fingerprints = self.cache.fingerprints_since(key.ltime);
        let is_compacted = key.ltime < self.cache.ring_start()
            && fingerprints.any(|known| known.ltime == key.ltime && known.hash == key.content_id.0);
        let is_too_old = key.ltime < self.cache.window_start()
            || !self.cache.forgotten.passes(key.ltime, event.senders_stamp());

        if self.is_in_doubt() || !self.install.has_joined() {
            EventStage::Missing
        } else if !self.install.handles(&event) {
            EventStage::BeforeJoin
        } else if is_compacted || is_too_old {
            EventStage::Past
        } else {
            EventStage::Missing
        }
    }

    /// Returns true while this node knows of events that it has yet to fetch or deliver.
    pub fn is_behind(&self, cx: &Context) -> bool {
        self.is_in_doubt() || (self.has_met_peer() && self.ordering.is_behind(cx, &self.cache, self.floor()))
    }
}
