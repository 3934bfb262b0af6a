//! Tests of user events that need the whole Serf layer.

mod catch_up;
mod delivery;
mod joins;
mod receiving;
mod sending;

use std::time::Duration;

use super::*;
use crate::serf::Outgoing;
use crate::serf::tests::{NOW, delivered_ltimes, encoded, event, facts, gossip, node_with_window};
use crate::serf::{Effect, Event, Serf};
use crate::swim::delegate::Delegate;
use crate::wire::{PushPullState, RingEvent, SerfMessage, UserEvents as WireSlot};

/// A node that starts without a snapshot.
fn fresh_node() -> Serf {
    node_with_window(&PersistedState::default(), 8192)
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
