//! Tests of user events that need the whole Serf layer.

mod catch_up;
mod delivery;
mod installs;
mod moves;
mod receiving;
mod sending;

use std::time::Duration;

use super::*;
use crate::serf::memory::SeenEvent;
use crate::serf::testing::{START, TestNode, secs};
use crate::serf::tests::{NOW, delivered_ltimes, encoded, event, facts, founder, gossip};
use crate::serf::{CommandId, Effect, Event, Outgoing, Serf};
use crate::swim::delegate::{Delegate, JoinRequests};
use crate::wire::previous::Previous;
use crate::wire::{PushPullState, RingEvent, SerfMessage, UserEvent, UserEvents as WireSlot};

/// A member of a cluster that has had no events.
fn fresh_node() -> Serf {
    founder(8192)
}

fn at_millis(millis: u64) -> Time {
    NOW + Duration::from_millis(millis)
}

fn behave_as_serf(serf: &mut Serf) {
    serf.cx.config.profile.repair_interval = Duration::ZERO;
}

fn user_event<'a>(ltime: u64, name: &'a str, payload: &'a [u8], coalesce: bool) -> SerfMessage<'a> {
    SerfMessage::UserEvent(UserEvent {
        ltime,
        name,
        payload,
        coalesce,
        ..UserEvent::default()
    })
}

/// The coalescing flags of the user events that the node has delivered since the last call.
fn coalescing_flags(serf: &mut Serf) -> Vec<bool> {
    let mut flags = Vec::new();
    while let Some(effect) = serf.poll_outgoing() {
        if let Outgoing::Effect(Effect::Event(event)) = effect
            && let Event::User { coalesce, .. } = *event
        {
            flags.push(coalesce);
        }
    }
    flags
}

/// The event "new". Without a sender, its stamp is a guess.
fn stamped(ltime: u64, sender: &str, stamp: u64) -> SerfMessage<'_> {
    SerfMessage::UserEvent(UserEvent {
        ltime,
        name: "new",
        sender,
        stamp,
        ..UserEvent::default()
    })
}
