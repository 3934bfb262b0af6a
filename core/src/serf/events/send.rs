//! Sends this node's user events: checks their size, assigns their Lamport times, and queues them for gossip.
//!
//! See [`crate::serf::events`] for the term *early event*.

use std::time::Duration;

use super::UserEvents;
use super::admission::Source;
use super::last_cluster::ClusterMatch;
use super::order::deliver_event;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::limits::USER_EVENT_HARD_LIMIT;
use crate::swim::members::Facts;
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
    /// The longest wait for a missing event.
    pub gap_timeout: Duration,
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
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), String> {
        if self.is_stopped {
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
        let event = UserEvent {
            ltime: self.cache.clock.time(),
            name,
            payload,
            coalesce,
        };
        let message = user_message(&SerfMessage::UserEvent(event));
        check(message.len() - 1, "encoded user event", "reasonable", "after")?;

        if self.early.is_queueing(cx.now) {
            return self.early.push(cx, name, payload, coalesce);
        }

        let reuses_ltime = self.reusable_ltime.take().is_some_and(|(opened, by, at)| {
            let is_open = opened + 1 == self.cache.clock.time()
                && !self
                    .admission
                    .is_too_old(opened, Source::NotGossip, self.cache.window_start());
            // With the same Lamport time, an identical event would be dropped as a duplicate, although its
            // handlers may have run before it was sent.
            let mut others = self.cache.events_since(opened);
            let repeats = others.all(|other| *other.name == *name && *other.payload == *payload);
            coalesce && *by == *name && is_open && cx.now.since(at) < LTIME_REUSE_PERIOD && !repeats
        });
        let clock = &mut self.cache.clock;
        let ltime = if reuses_ltime {
            clock.reuse_latest_stamp()
        } else {
            clock.stamp()
        };
        let event = UserEvent { ltime, ..event };
        let previous = self.accept_own(cx, event, false);
        self.sent.gossip_now(cx, event, previous);
        Ok(())
    }

    /// Starts to queue this node's events until it has joined, if it `expects_join`.
    pub fn start_queueing(&mut self, expects_join: bool) {
        self.early.enable(expects_join);
    }

    /// Stops queueing events once the node has joined and caught up. Call this after each input.
    pub fn update_join_progress(&mut self, cx: &Context, progress: JoinProgress) {
        let now = cx.now;
        let is_current = if progress.has_peer {
            !self.is_catching_up() && self.up_to_date_peer_deadline(now).is_none()
        } else {
            progress.is_first_node_of_cluster
        };
        self.early.expects_peer = progress.expects_peer;
        // A user who joins the node to its own address gives up its former members.
        self.is_sole_survivor = progress.has_finished_joining && !self.last_cluster.has_met_peer();
        let has_joined = self.is_sole_survivor || (is_current && progress.has_attempt_ended);
        let gap_wait = self.longest_gap_wait(cx, progress);
        self.early
            .update_join_progress(now, progress.has_peer, has_joined, gap_wait);
    }

    /// How long after the first peer's answer the early events may wait for a missing event; `None` if none is missing.
    fn longest_gap_wait(&self, cx: &Context, progress: JoinProgress) -> Option<Duration> {
        if !progress.has_peer || !self.early.is_waiting() {
            None
        } else if self.gap_before_held_events(cx).is_some() {
            // An event that arrives within the first timeout is released within the second.
            Some(progress.gap_timeout.saturating_mul(2))
        } else {
            // A peer that has restarted too sends its clock before it passes on its stored events.
            self.gap_before_clock(cx).map(|_| progress.gap_timeout)
        }
    }

    /// Makes the queued events due, unless the next run can take them over.
    pub fn prepare_for_stop(&mut self, now: Time, is_recording: bool) {
        self.early.prepare_for_stop(now, is_recording);
    }

    /// The number of events that wait for the join.
    pub fn events_awaiting_join_count(&self) -> usize {
        self.early.len()
    }

    /// The number of early events that were dropped, because they may not be meant for the current members.
    pub fn dropped_early_event_count(&self) -> usize {
        self.early.dropped_count
    }

    /// Assigns Lamport times to the queued events whose wait is over, and sends them. Delivers the overdue others locally.
    pub fn send_early_events(&mut self, cx: &mut Context) {
        if self.is_stopped {
            return;
        }
        let cluster = match self.last_cluster.cluster_match() {
            ClusterMatch::Unknown if self.is_sole_survivor => ClusterMatch::Same,
            cluster => cluster,
        };
        let is_among_strangers = cluster == ClusterMatch::Unknown && self.last_cluster.has_met_peer();
        self.early.hide_restored_from_next_run(cx, is_among_strangers);

        while let Some(queued) = self.early.pop_sendable(cx, cluster) {
            self.skip_ltimes_of_dropped_events();
            let is_delayed = queued.must_drop_coalesce_flag(cx);
            let event = UserEvent {
                ltime: self.cache.clock.stamp(),
                name: &queued.event.name,
                payload: &queued.event.payload,
                coalesce: queued.event.coalesce && !is_delayed,
            };
            let previous = self.accept_own(cx, event, queued.event.is_handled);
            if is_delayed {
                self.sent.gossip_paced(cx, event, previous);
            } else {
                self.sent.gossip_now(cx, event, previous);
            }
        }
        self.skip_ltimes_of_dropped_events();
        self.early.deliver_overdue(cx, self.cache.clock.time());
        self.early.set_timer(cx);
    }

    /// Returns true if this node has handled events that still wait for its first peer.
    pub fn has_handled_events_for_first_peer(&self) -> bool {
        self.early.has_handled_events() && !self.last_cluster.has_met_peer() && !self.is_stopped
    }

    /// Drops the queued events that this node has already handled, because its first peer was installed after them.
    pub fn drop_handled_early_events(&mut self, cx: &mut Context) {
        self.early.drop_handled(cx);
        self.skip_ltimes_of_dropped_events();
    }

    /// Advances the clock past the Lamport times that handlers have seen with dropped events. A handler that lets the
    /// newest event win would otherwise skip the next ones.
    fn skip_ltimes_of_dropped_events(&mut self) {
        let end = self.early.dropped_ltimes_end();
        if self.cache.clock.time() < end {
            self.cache.clock.witness(end - 1);
            self.ordering.skip_unused_ltimes(end);
        }
    }

    /// Caches and stores an event of this node, and delivers it locally unless it `is_handled`. Returns a reference to the
    /// node's previous event, if push/pulls still carry that one.
    fn accept_own(&mut self, cx: &mut Context, event: UserEvent<'_>, is_handled: bool) -> Option<Previous> {
        let previous = self
            .sent
            .last()
            .or_else(|| self.predecessor_from_last_run())
            .filter(|last| last.ltime >= self.cache.ring_start());
        // The event bypasses the reorder buffer: the caller is told that it was sent, so it must be stored
        // now.
        if let Some(seen) = self.accept(cx, &event, Source::NotGossip, || previous) {
            self.cache.set_previous(&seen, previous);
            if is_handled {
                self.cache.write_to_snapshot(cx, &seen);
            } else {
                deliver_event(cx, &self.cache, seen, event.coalesce);
            }
        }
        previous
    }

    /// The predecessor of this run's first event, which leads peers to the events of the last run. `None` if
    /// this node is unlikely to supply those, because peers would then hold all events for the gap timeout.
    fn predecessor_from_last_run(&self) -> Option<Previous> {
        let end = self.cache.restored_chain_end?;
        let is_disowned = end.ltime < self.admission.next_run_floor();
        let will_share = self.admission.withheld_events.is_empty() || self.last_cluster.expects_to_rejoin();
        (will_share && !is_disowned).then_some(end)
    }

    /// Makes the next event use a new Lamport time, because a member that has just joined skips those already
    /// in use. Also records the clock at that join for the catch-up.
    pub fn handle_member_joined(&mut self, facts: &Facts) {
        self.last_cluster.handle_member_joined(&self.admission, facts);
        self.reusable_ltime = None;
        self.absence.handle_member_joined(self.cache.clock.time());
    }
}
