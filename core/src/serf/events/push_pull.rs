//! The user events in a push/pull: when this node needs one, which events it sends, and how it merges the
//! peer's.
//!
//! See [`crate::serf::events`] for the terms *floor*, *ring*, *held event* and *withheld event*.

use super::admission::{Admission, Source};
use super::sent::{REPEATED_EVENTS_MAX, gossip_message};
use super::{PeerState, UserEvents, WireRing};
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::time::Time;
use crate::wire::previous::Predecessors;
use crate::wire::{EventFlags, PushNodeState, RingEvent, UserEvent, UserEvents as WireSlot};

impl UserEvents {
    pub fn write_digest(&self, out: &mut Vec<u8>) {
        self.cache.write_digest(&self.admission, out);
    }

    /// Returns true if a peer's event digest shows no difference that a push/pull would repair.
    pub fn matches_digest(&self, digest: &[u8]) -> bool {
        self.cache.matches_digest(&self.admission, digest)
    }

    /// Returns true if this node needs a push/pull even though the digests match. Each request is returned
    /// only once.
    pub fn take_push_pull_request(&mut self) -> bool {
        self.cache.take_push_pull_request() || std::mem::take(&mut self.last_cluster.wants_push_pull)
    }

    /// The missing Lamport time that blocks the held events or the early events, if any.
    pub fn gap(&self, cx: &Context) -> Option<u64> {
        match self.gap_before_held_events(cx) {
            None if self.early.waits_for_gap() => self.gap_before_clock(cx),
            gap => gap,
        }
    }

    pub(super) fn gap_before_held_events(&self, cx: &Context) -> Option<u64> {
        self.ordering.gap(cx, &self.cache, self.floor())
    }

    pub(super) fn gap_before_clock(&self, cx: &Context) -> Option<u64> {
        self.ordering.gap_before_clock(cx, &self.cache, self.floor())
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
        self.cache.wire_ring(&self.admission, with_older)
    }

    /// The recent events including the restored ones that are withheld from peers; `None` if none are
    /// withheld.
    pub fn ring_with_withheld(&self) -> Option<WireRing<'_>> {
        if self.admission.withheld_events.is_empty() {
            return None;
        }
        let nothing_withheld = Admission::default();
        Some(self.cache.wire_ring(&nothing_withheld, self.wants_older_events()))
    }

    /// Returns true if this node has no events, and will skip all that its first peer has.
    pub fn skips_all(&self) -> bool {
        self.last_cluster.is_new_and_alone() && self.cache.clock.time() <= 1
    }

    /// The size of the cached events in bytes, including the restored ones.
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes
    }

    /// The event-related fields that Fyrd adds to Serf's push/pull state.
    pub fn flags(&self, cx: &Context) -> EventFlags {
        let age = if cx.is_repair_enabled() {
            self.last_cluster.events_age(cx.now)
        } else {
            None
        };
        EventFlags {
            behind: self.absence.reported_catch_up_ltime(cx.now).unwrap_or(0),
            events_age: age.map_or(0, |age| age.as_millis().max(1) as u64),
            older_events: self.wants_older_events(),
        }
    }

    /// Compares the install IDs in a peer's member list with those of the last run. Call this before
    /// [`UserEvents::merge`].
    pub fn compare_installs(&mut self, nodes: &[PushNodeState<'_>]) {
        self.last_cluster.compare_installs(nodes);
    }

    /// Merges the events of a push/pull. The caller has validated the peer's clock, and merged its members.
    ///
    /// The floors are adjusted first, because they decide which of the peer's events this node accepts.
    pub fn merge(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        peer: &PeerState<'_>,
        is_listed_as_left: bool,
    ) {
        let clock = peer.state.event_ltime;
        self.cache.clock.witness(clock.saturating_sub(1));
        self.update_thresholds(cx, members, peer);
        if peer.is_return_from_failure() {
            self.absence.mark_peer_events_missed();
        }
        self.reassigned.set_join_ltime(cx.now, self.missed_before());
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
        let is_catching_up = self.ordering.is_catching_up || self.last_cluster.awaits_replay();
        self.cache.wants_older_events(is_catching_up)
    }

    /// Updates the thresholds that decide which of the peer's events this node accepts, and which it sends to
    /// peers.
    fn update_thresholds(&mut self, cx: &Context, members: &MemberList, peer: &PeerState<'_>) {
        let cache = &mut self.cache;
        let admission = &mut self.admission;
        let order = &mut self.ordering;
        self.absence.peer_clock = peer.state.event_ltime;
        if members.is_in_cluster() {
            self.absence
                .handle_push_pull(cx.now, peer.catch_up_ltime, order.first_held_ltime());
        }
        order.handle_peer_clock(cache, peer.state.event_ltime, peer.is_first_push_pull);
        self.last_cluster
            .handle_push_pull(cx, members, cache, admission, order, peer);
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
                self.skip_non_utf8_event(cx, slot.ltime, Source::NotGossip);
            }

            // Sort events with the same Lamport time as the coalescer on the other hosts has done.
            let mut events: Vec<_> = slot.events.iter().enumerate().collect();
            events.sort_unstable_by_key(|(_, event)| (event.name, event.payload));
            for (index, &RingEvent { name, payload }) in events {
                let ltime = slot.ltime;
                let coalesce = false;
                let event = UserEvent {
                    ltime,
                    name,
                    payload,
                    coalesce,
                };

                let previous = predecessors.get(ltime, index);
                let Some(seen) = self.accept(cx, &event, Source::NotGossip, || previous) else {
                    continue;
                };
                self.reassigned.classify_fetched(cx.now, &seen);
                self.cache.set_previous(&seen, previous);
                self.ordering.push(cx.now, seen, coalesce, previous);

                let fits = name.len() + payload.len() <= cx.config.profile.udp_buffer_size / 2;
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
