//! The user events in a push/pull: when this node needs one, which events it sends, and how it merges the
//! peer's.
//!
//! See [`crate::serf::events`] for the terms *ring*, *held event* and *in doubt*.

use super::receive::Source;
use super::sent::{REPEATED_EVENTS_MAX, gossip_message};
use super::{UserEvents, WireRing, digest};
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::time::Time;
use crate::wire::previous::Predecessors;
use crate::wire::{EventFlags, InstallState, PushPullState, UserEvent, UserEvents as WireSlot};

/// A peer's state from a push/pull, with the circumstances of that push/pull.
pub(in crate::serf) struct PeerState<'a> {
    pub state: &'a PushPullState<'a>,
    pub predecessors: Predecessors,
    /// False if the state has only the ranges whose digests differ.
    pub is_full_state: bool,
    /// True if the peer lists this node, even as failed.
    pub lists_me: bool,
    /// Set while the peer has not caught up after its own restart; see
    /// [`Absence::reported_catch_up_ltime`](super::absence::Absence::reported_catch_up_ltime). Serf does not
    /// send it.
    pub catch_up_ltime: Option<u64>,
    /// True for the first push/pull of this run.
    pub is_first_push_pull: bool,
    pub lists_me_as_failed: bool,
}

impl PeerState<'_> {
    /// Returns true if this run's first push/pull shows that the cluster had declared this node failed. A
    /// peer may reconnect before the node's own join has ended, and that join then finds the node listed as
    /// alive.
    pub fn is_return_from_failure(&self) -> bool {
        self.is_first_push_pull && self.lists_me_as_failed
    }
}

impl UserEvents {
    pub fn write_digest(&self, out: &mut Vec<u8>) {
        digest::write(&self.cache, self.filter(), out);
    }

    /// Returns true if a peer's event digest shows no difference that a push/pull would repair.
    pub fn matches_digest(&self, digest: &[u8]) -> bool {
        digest::matches(&self.cache, self.filter(), digest)
    }

    /// Returns true if this node needs a push/pull even though the digests match. Each request is returned
    /// only once.
    pub fn take_push_pull_request(&mut self) -> bool {
        self.cache.take_push_pull_request()
    }

    /// The missing Lamport time that blocks the held events, if any. Deferred gossip waits for a push/pull too, which
    /// counts as a gap at 0.
    pub fn gap(&self, cx: &Context) -> Option<u64> {
        if self.deferred.bytes > 0 {
            return Some(0);
        }
        self.ordering.gap(cx, &self.cache, self.floor())
    }

    /// Returns true from a restart until a peer has supplied the missed events.
    pub fn is_catching_up(&self) -> bool {
        self.ordering.is_catching_up
    }

    /// The deadline until which a node that restarts after a leave holds events, while no peer is up to date.
    pub fn up_to_date_peer_deadline(&self, now: Time) -> Option<Time> {
        self.absence.up_to_date_peer_deadline(now)
    }

    /// The recent events to send in a push/pull. `with_older` appends those before the last 512 Lamport
    /// times.
    pub fn wire_ring(&self, with_older: bool) -> WireRing<'_> {
        if self.is_in_doubt() {
            return WireRing::default();
        }
        self.cache.wire_ring(with_older)
    }

    /// The recent events that this node does not send while it is in doubt; `None` at other times.
    pub fn ring_with_withheld(&self) -> Option<WireRing<'_>> {
        self.is_in_doubt()
            .then(|| self.cache.wire_ring(self.wants_older_events()))
    }

    /// Returns true if this node has no events, and will skip all that its first peer has.
    pub fn skips_all(&self) -> bool {
        !self.install.has_joined() && !self.install.replays && self.cache.is_empty()
    }

    /// The size of the cached events in bytes, including the restored ones.
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes
    }

    /// The event-related fields that Fyrd adds to Serf's push/pull state.
    pub fn flags(&self, cx: &Context) -> EventFlags {
        let install = if cx.is_repair_enabled() {
            self.install.wire_state(cx.now, self.is_in_doubt())
        } else {
            InstallState::default()
        };
        EventFlags {
            behind: self.absence.reported_catch_up_ltime(cx.now).unwrap_or(0),
            install,
            older_events: self.wants_older_events(),
        }
    }

    /// Merges the events of a push/pull. The caller has validated the peer's clocks, called [`UserEvents::meet`], and
    /// merged the members.
    pub fn merge(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        peer: &PeerState<'_>,
        is_listed_as_left: bool,
    ) {
        let clock = peer.state.event_ltime;
        self.cache.clock.witness(clock.saturating_sub(1));
        self.absence.peer_clock = clock;
        if members.is_in_cluster() {
            self.absence
                .handle_push_pull(cx.now, peer.catch_up_ltime, self.ordering.first_held_ltime());
        }
        if peer.is_return_from_failure() {
            self.absence.mark_peer_events_missed();
        }
        self.reassigned.set_join_ltime(cx.now, self.missed_before());

        let Some((met_at, _)) = self.met_peer_at else {
            return;
        };
        if cx.now.since(met_at) < cx.config.profile.serf.reconnect_interval {
            self.fetched_before = self.fetched_before.max(clock);
        }
        self.ordering
            .handle_peer_clock(&mut self.cache, clock, peer.is_first_push_pull);
        if !is_listed_as_left {
            self.merge_ring(cx, clock, &peer.state.events, &peer.predecessors);
        }
    }

    /// Marks all events of the latest push/pull as missed, because its peer listed this node as gone, or not
    /// at all.
    pub fn mark_peer_events_missed(&mut self, now: Time) {
        self.absence.mark_peer_events_missed();
        self.reassigned.set_join_ltime(now, self.missed_before());
    }

    /// Returns true if peers should also send the events before their last 512 Lamport times. A replay needs
    /// them in its first push/pull, because a later one would bring them after the newer events.
    pub fn wants_older_events(&self) -> bool {
        let awaits_replay = self.install.replays && !self.has_met_peer();
        let is_catching_up = self.ordering.is_catching_up || awaits_replay;
        self.cache.wants_older_events(is_catching_up)
    }

    /// Merges the recent events of a push/pull. `clock` is the peer's event clock.
    ///
    /// The events are not rebroadcast, because the peer has gossiped them. The exception is an event that
    /// closes a gap: its gossip has ended without reaching this node, so others probably wait for it, too.
    /// Push/pulls alone would not bring it to a large cluster within the timeout.
    pub(super) fn merge_ring(
        &mut self,
        cx: &mut Context,
        clock: u64,
        ring: &[Option<WireSlot<'_>>],
        predecessors: &Predecessors,
    ) {
        let was_catching_up = self.ordering.is_catching_up;
        // A peer that is behind this node's last run, such as a new member, cannot supply the missed events.
        // With repair disabled, no second peer would be asked, so the catch-up ends anyway.
        if clock >= self.clock_at_start || !cx.is_repair_enabled() {
            self.ordering.is_catching_up = false;
        }

        let held = if was_catching_up {
            0
        } else {
            self.ordering.first_held_ltime().unwrap_or(0)
        };
        let mut awaited = Vec::new();
        self.ordering.needs_delivery_pass = true;

        // Sort the slots, which are in ring order: a later event could push earlier ones out of the window.
        let mut slots: Vec<_> = ring.iter().flatten().collect();
        slots.sort_by_key(|slot| slot.ltime);
        for slot in slots {
            if slot.events.is_empty() {
                self.skip_non_utf8_event(cx, slot.ltime);
            }

            // Sort events with the same Lamport time as the coalescer on the other hosts has done.
            let mut events: Vec<_> = slot.events.iter().enumerate().collect();
            events.sort_unstable_by_key(|(_, event)| (event.name, event.payload, event.stamp, event.sender));
            for (index, event) in events {
                let ltime = slot.ltime;
                let event = UserEvent {
                    ltime,
                    name: event.name,
                    payload: event.payload,
                    coalesce: false,
                    sender: event.sender,
                    stamp: event.stamp,
                    early_id: event.early_id,
                };
                let previous = predecessors.get(ltime, index);
                if !self.accept(cx, event, Source::PushPull, || previous) {
                    continue;
                }

                let fits = event.name.len() + event.payload.len() <= cx.config.profile.udp_buffer_size / 2;
                if fits && ltime < held {
                    awaited.push((event, previous));
                }
            }
        }

        let first = awaited.len().saturating_sub(REPEATED_EVENTS_MAX);
        for &(event, previous) in &awaited[first..] {
            let message = gossip_message(cx, event, previous);
            cx.broadcasts.events.push(None, message, None);
        }
    }
}
