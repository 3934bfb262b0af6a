//! Schedules and sends gossip: a round at each gossip interval, and [`waves`] (immediate bursts) of new
//! messages in between. The delegate is the Serf layer, which has its own queues.

use std::sync::Arc;
use std::time::Duration;

use super::Sender;
use super::queue::{MessageSelection, Part};
use super::relays::Relays;
use super::targets::neighbours;
use super::waves::{self, DueClasses};
use crate::swim::Context;
use crate::swim::local_health::slowness::OVERLOAD_INTERVAL;
use crate::swim::members::{Facts, Members, NodeId, State};
use crate::swim::timers::Timer;

/// If the packets of a round cannot hold all messages, the next round follows after the gossip interval
/// divided by this.
pub(super) const BACKLOG_INTERVAL_DIVISOR: u32 = 4;

/// While a node leaves, it makes all retransmissions of a message within this time, even if that needs a
/// shorter gossip interval than the profile's.
const LEAVE_GOSSIP_TIME: Duration = Duration::from_millis(600);

/// The maximum number of gossip bursts that a stopping node sends. They hold the 32 events that it may resend
/// after an outage.
const FINAL_WAVES_MAX: usize = 32;

impl Sender {
    /// Sets the timers for the queued messages. Call this after each input.
    ///
    /// `has_suspects` is true while a member is suspected. The gossip timer then runs even if there is
    /// nothing to send, because its lateness reveals pauses of this process.
    pub fn schedule(&mut self, cx: &mut Context<'_>, members: &Members, has_suspects: bool) {
        if members.len() > 1 && (has_suspects || self.has_broadcasts(cx)) {
            cx.timers.wake(cx.now, |timer| timer == Timer::Gossip);
        }
        self.waves.schedule(cx, members, self.waiting(cx, members));
    }

    /// Returns true if a broadcast of the SWIM layer or of the delegate waits.
    fn has_broadcasts(&self, cx: &Context<'_>) -> bool {
        !self.queue.is_empty() || !cx.delegate.is_quiet()
    }

    /// Returns true if all queued messages are routine membership updates, such as joins, and this node is
    /// not leaving.
    fn has_only_routine(&self, cx: &Context<'_>, members: &Members) -> bool {
        let part = Part::All;
        let limit = self.retransmit_limit(cx, members);
        let selection = MessageSelection { part, lane: None };
        let has_priority = self.queue.has_priority(selection, limit) || cx.delegate.has_priority(selection);
        !(has_priority || cx.delegate.has_urgent(selection) || self.is_leaving)
    }

    /// Finds out which classes of queued messages are due for a wave of immediate gossip.
    fn waiting(&self, cx: &Context<'_>, members: &Members) -> DueClasses {
        let find = |has_due: &dyn Fn(MessageSelection) -> bool| {
            [false, true].into_iter().find(|&is_repeated| {
                let part = Part::Early(waves::share(cx, members, is_repeated));
                let selection = MessageSelection { part, lane: None };
                selection.sends_any() && has_due(selection)
            })
        };
        let limit = self.retransmit_limit(cx, members);
        let any = find(&|selection| self.queue.has_due(selection, limit) || cx.delegate.has_due(selection));
        let has_priority =
            |selection| self.queue.has_priority(selection, limit) || cx.delegate.has_priority(selection);
        DueClasses {
            any,
            priority: any.and_then(|_| find(&has_priority)),
            urgent: any.and_then(|_| find(&|selection| cx.delegate.has_urgent(selection))),
        }
    }

    /// Sends a wave: immediate gossip of the messages that are due. Called when its timer fires.
    pub fn send_wave(&mut self, cx: &mut Context<'_>, members: &mut Members, relays: &Relays) {
        let waiting = self.waiting(cx, members);
        let Some(is_repeated) = self.waves.begin(cx, members, waiting) else {
            return;
        };
        let targets = wave_targets(cx, members, relays);
        if targets.is_empty() {
            // There is no live member that this node reaches, so the next wave waits for one gossip interval.
            self.waves.postpone(cx.now + cx.config.profile.gossip_interval);
            return;
        }
        let part = Part::Early(waves::share(cx, members, is_repeated));
        let ring = neighbours(cx, members, relays);
        let sent = self.send_due_messages(cx, members, relays, &ring, targets, part);
        self.waves
            .charge_finished_wave(cx, waiting, sent.packets, sent.has_backlog);
    }

    /// Makes the remaining transmissions of user events and queries at once.
    pub fn flush_urgent(&mut self, cx: &mut Context<'_>, members: &mut Members, relays: &Relays) {
        for _ in 0..FINAL_WAVES_MAX {
            if !cx.delegate.has_urgent(MessageSelection::ALL) {
                return;
            }
            let targets = wave_targets(cx, members, relays);
            let ring = neighbours(cx, members, relays);
            self.send_due_messages(cx, members, relays, &ring, targets, Part::All);
        }
    }

    /// Shortens the time between gossip rounds. Call this when the node begins to leave.
    pub fn begin_leave(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.is_leaving = true;
        let interval = self.interval(cx, members);
        if !interval.is_zero() {
            cx.timers.set(cx.now + interval, Timer::Gossip);
        }
    }

    /// The time between two rounds. It is shorter while this node leaves.
    fn interval(&self, cx: &Context<'_>, members: &Members) -> Duration {
        let usual = cx.config.profile.gossip_interval;
        if self.is_leaving {
            usual.min(LEAVE_GOSSIP_TIME / self.retransmit_limit(cx, members).max(1))
        } else {
            usual
        }
    }

    /// Sends a gossip round. Called when its timer fires. [`Sender::schedule`] explains `has_suspects`.
    pub fn send_round(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        has_suspects: bool,
    ) {
        let interval = self.interval(cx, members);
        if members.len() == 1 || !has_suspects && !self.has_broadcasts(cx) {
            cx.timers.suspend(Timer::Gossip, cx.now + interval, interval);
            return;
        }

        let me = members.me();
        let now = cx.now;
        let profile = &cx.config.profile;
        let targets = members.pick(cx.rng, profile.gossip_nodes, |id, record| {
            let gets_gossip = match record.state {
                State::Alive | State::Suspect => true,
                State::Dead => now.since(record.changed) <= profile.gossip_to_the_dead_time,
                State::Left => false,
            };
            gets_gossip && id != me
        });

        // Dead or unreachable targets get a copy of another target's packet. The copy does not count against
        // the retransmit limit, which is low, because such a target most likely does not receive it.
        let is_reachable = |id: NodeId| !relays.needs_relay(id) && members.is_live(id);
        let (reachable, unreachable): (Vec<_>, Vec<_>) = targets
            .into_iter()
            .partition(|target| members.find(&target.name).is_some_and(is_reachable));
        let ring = neighbours(cx, members, relays);
        let (recipients, copy_to, part) = if reachable.is_empty() && ring.is_empty() {
            // Waves are not sent to these targets, so the round sends all due messages.
            (unreachable, reachable, Part::All)
        } else {
            (
                reachable,
                unreachable,
                self.waves.sends_outside_waves(cx, members),
            )
        };

        let sent = self.send_due_messages(cx, members, relays, &ring, recipients, part);
        if !sent.first.is_empty() {
            for target in &copy_to {
                cx.send(target, sent.first.clone());
            }
        }

        let mut pause = if sent.has_backlog {
            interval / BACKLOG_INTERVAL_DIVISOR
        } else {
            interval
        };
        // Under overload, send fewer and fuller packets: each costs nearly the same CPU time, full or not.
        if cx.slowness.is_overloaded(cx.now, members) && self.has_only_routine(cx, members) {
            pause = pause.max(OVERLOAD_INTERVAL);
        }
        cx.timers.set(
            cx.now + pause.max(cx.slowness.average_extra_time()),
            Timer::Gossip,
        );
    }
}

/// Random live members that this node reaches directly.
fn wave_targets(cx: &mut Context<'_>, members: &Members, relays: &Relays) -> Vec<Arc<Facts>> {
    let me = members.me();
    members.pick(cx.rng, cx.config.profile.gossip_nodes, |id, record| {
        id != me && !relays.needs_relay(id) && matches!(record.state, State::Alive | State::Suspect)
    })
}
