//! The events in a push/pull: when this node needs one, what it offers, and what it takes from the peer.

use super::admission::{Admission, Source};
use super::sent::{REPEATED_EVENTS_MAX, gossip_message};
use super::{Peer, UserEvents, WireRing};
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::time::Time;
use crate::wire::previous::Predecessors;
use crate::wire::{EventFlags, RingEvent, UserEvent, UserEvents as WireSlot};

impl UserEvents {
    pub fn write_digest(&self, out: &mut Vec<u8>) {
        self.known.write_digest(&self.admission, out);
    }

    /// Returns true if a push/pull with the sender of this digest would bring no event to either side.
    pub fn agrees(&self, digest: &[u8]) -> bool {
        self.known.agrees(&self.admission, digest)
    }

    /// Returns true once for each push/pull that this node needs, whatever the digests say.
    pub fn is_exchange_due(&mut self) -> bool {
        self.known.is_exchange_due() || std::mem::take(&mut self.last_cluster.wants_exchange)
    }

    /// The Lamport time for which events are held, if any are.
    pub fn gap(&self, cx: &Context) -> Option<u64> {
        self.order.gap(cx, &self.known, self.floor())
    }

    /// Returns true from a restart until a peer has supplied the missed events.
    pub fn is_catching_up(&self) -> bool {
        self.order.is_catching_up
    }

    /// The end of the wait for a peer that is up to date, while a node that had left has met only others.
    pub fn awaits_current_peer_until(&self, now: Time) -> Option<Time> {
        self.absence.waits_until(now)
    }

    /// The events that this node offers. With `with_older`, events from before the ring follow the ring.
    pub fn wire_ring(&self, with_older: bool) -> WireRing<'_> {
        self.known.wire_ring(&self.admission, with_older)
    }

    /// The ring with the restored events that this node does not offer yet; `None` if there are none.
    pub fn ring_with_withheld(&self) -> Option<WireRing<'_>> {
        if self.admission.withheld.is_empty() {
            return None;
        }
        let nothing_withheld = Admission::default();
        Some(self.known.wire_ring(&nothing_withheld, false))
    }

    /// The size of the remembered events, including the restored ones.
    pub fn bytes(&self) -> usize {
        self.known.bytes
    }

    /// The fields that Fyrd adds to Serf's state.
    pub fn flags(&self, cx: &Context) -> EventFlags {
        let age = if cx.repairs() {
            self.last_cluster.events_age(cx.now)
        } else {
            None
        };
        EventFlags {
            behind: self.absence.behind(cx.now).unwrap_or(0),
            events_age: age.map_or(0, |age| age.as_millis().max(1) as u64),
            older_events: self.wants_older(),
        }
    }

    /// Handles the state of a peer, whose clock must be acceptable. Call this after the peer's members are merged.
    ///
    /// The thresholds move first, because they decide which of the peer's events this node takes.
    pub fn merge(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        peer: &Peer<'_>,
        is_listed_as_left: bool,
    ) {
        let clock = peer.state.event_ltime;
        self.known.clock.witness(clock.saturating_sub(1));
        self.meet(cx, members, peer);
        if peer.ends_failure() {
            self.absence.came_back();
        }
        self.reassigned.note_missed_before(cx.now, self.missed_before());
        if !is_listed_as_left {
            self.merge_ring(cx, clock, &peer.state.events, &peer.predecessors);
        }
    }

    /// Call this if the latest peer took this node for gone, or did not know it.
    pub fn came_back(&mut self, now: Time) {
        self.absence.came_back();
        self.reassigned.note_missed_before(now, self.missed_before());
    }

    /// Returns true if peers should also send the events from before their ring. A replay needs them in its first
    /// push/pull, because a later one would bring them after the newer events.
    fn wants_older(&self) -> bool {
        let is_catching_up = self.order.is_catching_up || self.last_cluster.awaits_history();
        self.known.wants_older(is_catching_up)
    }

    /// Decides which events this node takes from a peer, and which it offers from now on.
    fn meet(&mut self, cx: &Context, members: &MemberList, peer: &Peer<'_>) {
        let known = &mut self.known;
        let admission = &mut self.admission;
        let order = &mut self.order;
        self.absence.peer_clock = peer.state.event_ltime;
        if members.has_company() {
            self.absence.meet(cx.now, peer.behind, order.first());
        }
        order.meet(known, peer.state.event_ltime, peer.is_first);
        self.last_cluster.meet(cx, members, known, admission, order, peer);
    }

    /// Handles the ring of a push/pull. `clock` is the event clock of its sender.
    ///
    /// Its events are not gossiped, because the peer does that. The exception is an event that closes a gap: its
    /// gossip has ended without reaching this node, so others probably wait for it, too. Push/pulls alone would
    /// not bring it to a large cluster within the timeout.
    pub(super) fn merge_ring(
        &mut self,
        cx: &mut Context,
        clock: u64,
        ring: &[Option<WireSlot<'_>>],
        predecessors: &Predecessors,
    ) {
        let was_catching_up = self.order.is_catching_up;
        // A peer that is behind this node's last run, such as a new member, cannot supply the missed events.
        // Without repair, nothing would ask a second peer.
        if clock >= self.clock_at_start || !cx.repairs() {
            self.order.is_catching_up = false;
        }
        let held = if was_catching_up {
            0
        } else {
            self.order.first().unwrap_or(0)
        };
        let mut awaited = Vec::new();
        self.order.has_changed = true;
        // A later event may push earlier ones out of the window, and the slots of a ring have no order.
        let mut slots: Vec<_> = ring.iter().flatten().collect();
        slots.sort_by_key(|slot| slot.ltime);
        for slot in slots {
            if slot.events.is_empty() {
                self.skip_unreadable(cx, slot.ltime, Source::Other);
            }
            // Tied events get the order in which coalescing has delivered them on the other hosts.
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
                let Some(seen) = self.accept(cx, &event, Source::Other) else {
                    continue;
                };
                self.reassigned.note_fetched(cx.now, &seen);
                let previous = predecessors.get(ltime, index);
                self.known.note_previous(&seen, previous);
                self.order.push(cx.now, seen, coalesce, previous);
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
