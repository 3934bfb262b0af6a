//! Sends this node's user events: checks their size, assigns their Lamport times, and queues them for gossip.
//!
//! See [`crate::serf::events`] for the term *early event*.

use std::sync::Arc;
use std::time::Duration;

use super::UserEvents;
use super::order::deliver_event;
use super::remembered::Lookup;
use crate::serf::EventId;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::limits::USER_EVENT_HARD_LIMIT;
use crate::serf::memory::{EventRole, SeenEvent};
use crate::time::Time;
use crate::wire::previous::Previous;
use crate::wire::{SerfMessage, UserEvent};

/// The period in which coalescable events of the same name share a Lamport time. Serf's slower gossip has
/// that effect for about as long, and scripts rely on it.
const LTIME_REUSE_PERIOD: Duration = Duration::from_millis(500);

/// The progress of a node's first join, which decides when its queued events are sent.
#[derive(Clone, Copy, Debug)]
pub(in crate::serf) struct JoinProgress {
    pub has_peer: bool,
    /// True if the node need not expect a peer, because it is the first of its cluster.
    pub is_first_node_of_cluster: bool,
    /// True if the node has completed a push/pull, possibly with itself, and has had no seeds and has no join in progress.
    pub has_finished_joining: bool,
    /// True if the node has seeds, or members of its last run, to wait for.
    pub expects_peer: bool,
    /// True once the first attempt to join has ended, whether it succeeded or not.
    pub has_attempt_ended: bool,
}

/// How an event of this node is gossiped.
#[derive(Clone, Copy, Debug)]
enum Gossip {
    Now,
    /// The event is delayed, and leaves after the other delayed ones.
    Paced,
    /// The event may be meant for another cluster, so it waits until this node knows its own.
    AfterContact,
}

impl UserEvents {
    /// Returns true if the gossip queue is short enough for another event. Newer events are sent first, so in
    /// a long queue the older ones would expire before they reach all members. `limit` is the transmit limit.
    pub fn has_room_in_gossip_queue(&self, cx: &Context, limit: u32) -> bool {
        let queue = &cx.broadcasts.events;
        let most = self.cache.window_len as usize / 2;
        self.is_stopped || queue.len() * limit as usize <= most || queue.sends_left(limit) <= most
    }

    /// Sends a user event, or queues it until the join.
    ///
    /// # Errors
    /// When the event is too large or this node has left, with Serf's messages, or when too many events wait for the
    /// join. After an error, nothing has changed.
    pub fn send(
        &mut self,
        cx: &mut Context,
        members: usize,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), String> {
        if self.is_stopped {
            return Err("Serf can't send events after Leave or Shutdown".to_owned());
        }

        let mut event = UserEvent {
            ltime: self.cache.clock.time(),
            name,
            payload,
            coalesce,
            ..UserEvent::default()
        };
        check_size(&event, cx.config.user_event_size_limit)?;
        event.stamp = self.install.clock.next_stamp(cx.now);
        if self.early.is_queueing(cx.now) {
            return self.early.push(cx, &event);
        }

        event.ltime = if self.ties_with_peers_event(cx.now, &event) {
            self.cache.clock.reuse_latest_stamp()
        } else {
            self.cache.clock.stamp()
        };
        let role = self.role_of_new_event(cx, members);
        self.publish(cx, event, Some(role), Gossip::Now);
        Ok(())
    }

    /// Returns true if the event reuses the newest Lamport time, so that receivers coalesce it with a peer's.
    fn ties_with_peers_event(&mut self, now: Time, event: &UserEvent<'_>) -> bool {
        self.reusable_ltime.take().is_some_and(|(opened, by, at)| {
            let is_open = opened + 1 == self.cache.clock.time() && opened >= self.floor();
            // With the same Lamport time, Serf would drop an identical event as a duplicate, although its
            // handlers may have run before it was sent.
            let mut others = self.cache.events_since(opened);
            let repeats = others.all(|other| *other.name == *event.name && *other.payload == *event.payload);
            event.coalesce && *by == *event.name && is_open && now.since(at) < LTIME_REUSE_PERIOD && !repeats
        })
    }

    /// Starts to queue this node's events until it has joined, if it `expects_join`.
    pub fn start_queueing(&mut self, expects_join: bool) {
        self.early.enable(expects_join);
    }

    /// Stops queueing events once the node has joined. Call this after each input.
    pub fn update_join_progress(&mut self, cx: &Context, progress: JoinProgress) {
        let now = cx.now;
        let is_current = if progress.has_peer {
            !self.is_catching_up() && self.up_to_date_peer_deadline(now).is_none()
        } else {
            progress.is_first_node_of_cluster
        };
        self.early.expects_peer = progress.expects_peer;
        // A user who joins the node to its own address gives up its former members.
        let is_sole_survivor = progress.has_finished_joining && !self.has_heard_from_peer();
        let has_joined = is_sole_survivor || (is_current && progress.has_attempt_ended);
        self.early
            .update_join_progress(now, progress.has_peer, has_joined);
    }

    /// Makes the queued events due, unless the next run can take them over.
    pub fn prepare_for_stop(&mut self, now: Time, is_recording: bool) {
        self.early.prepare_for_stop(now, is_recording);
    }

    /// The number of events that wait for the join.
    pub fn events_awaiting_join_count(&self) -> usize {
        self.early.len()
    }

    /// Stops holding this node's own events for its listeners, because no next run will deliver them.
    pub fn release_own_events(&mut self, now: Time) {
        if self.ordering.holds_own_event() {
            self.ordering.expire_gaps(now);
        }
    }

    /// Assigns Lamport times to the queued events whose wait is over, and sends them. Delivers the overdue others locally.
    pub fn send_early_events(&mut self, cx: &mut Context, members: usize) {
        if self.is_stopped {
            return;
        }
        while let Some(queued) = self.early.pop_sendable(cx) {
            let is_delayed = queued.must_drop_coalesce_flag(cx);
            let event = UserEvent {
                ltime: self.cache.clock.stamp(),
                name: &queued.event.name,
                payload: &queued.event.payload,
                coalesce: queued.event.coalesce && !is_delayed,
                sender: "",
                early_id: queued.event.id.0,
                stamp: queued.event.stamp.min(self.install.clock.next_stamp(cx.now)),
            };
            let role = (!queued.event.is_handled).then(|| self.role_of_new_event(cx, members));
            let gossip = if !self.has_met_peer() && queued.is_from_before(self.moves.moved_at) {
                Gossip::AfterContact
            } else if is_delayed {
                Gossip::Paced
            } else {
                Gossip::Now
            };
            self.publish(cx, event, role, gossip);
        }
        self.early
            .deliver_overdue(cx, &self.install, self.cache.clock.time());
        self.early.set_timer(cx);
    }

    /// Decides whether this node's listeners get its newest event at once. Just after the first contact of a run they wait
    /// for the events that the node has missed, which would otherwise undo the new one.
    fn role_of_new_event(&self, cx: &Context, members: usize) -> EventRole {
        let timeout = cx.config.profile.gap_timeout(members);
        let has_just_joined = self.met_peer_at.is_some_and(|(at, _)| cx.now.since(at) < timeout);
        let is_behind = has_just_joined && self.ordering.is_behind(cx, &self.cache, self.floor());
        if is_behind || self.ordering.holds_own_event() {
            EventRole::SentUnhandled
        } else {
            EventRole::Sent
        }
    }

    /// Caches, stores and gossips an event of this node that has got its Lamport time. `role` is `None` if the node's listeners
    /// have already had the event.
    fn publish(&mut self, cx: &mut Context, event: UserEvent<'_>, role: Option<EventRole>, gossip: Gossip) {
        let has_stamp = cx.is_repair_enabled() && !self.install.is_upgraded();
        let sender = has_stamp.then(|| Arc::clone(&cx.facts.name));
        if has_stamp {
            self.install.note_own_event(event.stamp);
        }
        self.install.clock.witness_stamp(cx.now, event.stamp);

        let message = UserEvent {
            sender: sender.as_deref().unwrap_or_default(),
            stamp: if has_stamp { event.stamp } else { 0 },
            early_id: if cx.is_repair_enabled() { event.early_id } else { 0 },
            ..event
        };
        let previous = self.predecessor(cx, sender.as_deref());
        if let Lookup::New(place) = self.cache.look_up(&message) {
            let seen = SeenEvent {
                ltime: event.ltime,
                place,
                name: event.name.into(),
                payload: event.payload.into(),
                stamp: event.stamp,
                sender: sender.clone(),
                early_id: EventId(event.early_id),
                role: role.unwrap_or(EventRole::Sent),
            };
            self.cache
                .insert(cx, seen.clone(), previous, self.install.clock.read(cx.now));
            self.ordering.needs_delivery_pass = true;
            if role == Some(EventRole::Sent) {
                deliver_event(cx, &mut self.cache, &self.install, seen, event.coalesce);
            } else {
                self.cache.write_to_snapshot(cx, &seen);
                if role.is_some() {
                    self.ordering.push(cx.now, seen, event.coalesce, None);
                }
            }
        }

        match gossip {
            Gossip::Now => self.sent.gossip_now(cx, message, previous),
            Gossip::Paced => self.sent.gossip_paced(cx, message, previous),
            Gossip::AfterContact => self.sent.withhold(cx, message, previous),
        }
    }

    /// A reference to this node's previous event, if its push/pulls carry that one. Peers would otherwise hold all events for
    /// the gap timeout.
    fn predecessor(&self, cx: &Context, sender: Option<&str>) -> Option<Previous> {
        let previous = match self.sent.last() {
            None if cx.is_repair_enabled() && !self.is_in_doubt() => self.cache.last_own_event(),
            last => last,
        };
        // Peers may know an event that had no stamp as another sender's equal one.
        let has_same_sender = |previous: Previous| {
            let mut events = self.cache.referenced(previous);
            sender.is_none() || events.any(|event| event.sender.as_deref() == sender)
        };
        previous.filter(|previous| previous.ltime >= self.cache.ring_start() && has_same_sender(*previous))
    }

    /// Makes the next event use a new Lamport time, because a member that has just joined skips those already
    /// in use. Also records the clock at that join for the catch-up.
    pub fn handle_member_joined(&mut self) {
        self.reusable_ltime = None;
        self.absence.handle_member_joined(self.cache.clock.time());
    }
}

/// Checks an event without its stamp and sender against the limits, with Serf's messages.
fn check_size(event: &UserEvent<'_>, configured: usize) -> Result<(), String> {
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
    check(
        event.name.len() + event.payload.len(),
        "user event",
        "sane",
        "before",
    )?;
    let message = user_message(&SerfMessage::UserEvent(*event));
    check(message.len() - 1, "encoded user event", "reasonable", "after")
}
