//! Applies the reports of the SWIM layer: a member has joined, answered, changed, failed or left.
//!
//! This node is *isolated* while a network partition seems to separate it from most members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use super::{MemberEntry, MemberList, to_secs};
use crate::serf::context::Context;
use crate::serf::types::{MemberEventKind, MemberStatus};
use crate::swim::members::{Facts, State};
use crate::time::Time;

/// The time after a leave in which a member may be only restarting.
pub(crate) const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// A graceful leave within the last [`RESTART_GRACE_PERIOD`].
#[derive(Debug)]
pub(super) struct RecentLeave {
    name: Arc<str>,
    at: Time,
    /// True if the member's dead message has overtaken its leave intent, which has not arrived yet.
    awaits_intent: bool,
}

impl MemberList {
    /// Lists a node as alive that the SWIM layer has newly discovered, or that had failed or left.
    ///
    /// Returns true if the join event has to wait until the node answers a ping. That applies to a failed
    /// member, and to a left one that has not restarted with a higher incarnation.
    pub fn handle_joined(&mut self, cx: &mut Context, facts: &Arc<Facts>, is_restarted: bool) -> bool {
        let mut joined_at_secs = to_secs(cx.now);
        if self.live_count() <= 1 && !cx.is_me(&facts.name) {
            self.first_peer_at_secs = joined_at_secs;
        }

        let mut must_answer = false;
        let id = if let Some(id) = self.table.find(&facts.name) {
            if let Some(entry) = self.table.get_mut(id) {
                // A peer that was partitioned may still report the node's state from before its leave.
                let has_left = entry.status == MemberStatus::Left && !is_restarted;
                must_answer = has_left || entry.status == MemberStatus::Failed;
                if must_answer {
                    self.unconfirmed_returns.insert(id, entry.clone());
                }
                entry.facts = Arc::clone(facts);
                entry.status = MemberStatus::Alive;
                entry.joined_at_secs = joined_at_secs;
            }
            self.gone_since.remove(&id);
            id
        } else {
            let intent = self.buffered_intents.get(&*facts.name);
            let leaves = intent.is_some_and(|intent| intent.is_leave && !intent.is_leave_complete);
            let ltime = intent.map_or(0, |intent| intent.ltime);
            // The member has not rejoined since this node's last run, so it keeps its stored join time.
            if let Some(record) = self.alive_in_last_run.get(&facts.name)
                && ltime <= record.status_ltime
            {
                joined_at_secs = joined_at_secs.min(to_secs(record.since));
            }
            let entry = MemberEntry {
                facts: Arc::clone(facts),
                status: if leaves {
                    MemberStatus::Leaving
                } else {
                    MemberStatus::Alive
                },
                status_ltime: ltime,
                joined_at_secs,
            };
            self.reaped_to_redial.forget(&facts.name);
            self.inherited_failures.take(&facts.name);
            self.make_room(cx);
            self.table.insert(entry)
        };

        self.request_snapshot_record(cx, id);
        if must_answer {
            debug!(target: "serf", "{} is reported alive; waiting for it to answer", facts.name);
        } else {
            self.log_and_emit_event(cx, MemberEventKind::Join, id, "");
        }
        must_answer
    }

    /// Advances this node's own join time to when it stopped being alone. Call this after it has joined a
    /// cluster that listed it as gone, or did not know it.
    pub fn reset_own_join_time(&mut self, cx: &Context) {
        let id = self.table.find(&cx.facts.name);
        if let Some(me) = id.and_then(|id| self.table.get_mut(id)) {
            me.joined_at_secs = me.joined_at_secs.max(self.first_peer_at_secs);
        }
    }

    /// Emits the deferred join event of a returning member, which has now answered a ping.
    pub fn confirm_return(&mut self, cx: &mut Context, facts: &Facts) {
        let id = self.table.find(&facts.name);
        if let Some(id) = id.filter(|id| self.unconfirmed_returns.remove(id).is_some()) {
            self.changes_outside_table += 1;
            self.log_and_emit_event(cx, MemberEventKind::Join, id, "");
        }
    }

    /// Marks a member as failed or left, after the SWIM layer has reported it as dead or left.
    ///
    /// Serf lists a member as failed if it has missed the leave intent. Here, a dead message from the member
    /// itself (`State::Left`) counts as a leave, too.
    pub fn handle_gone(&mut self, cx: &mut Context, facts: &Facts, gone: State) {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };

        let known = self.unconfirmed_returns.remove(&id);
        let is_known_as = |status| known.as_ref().is_some_and(|known| known.status == status);
        let intent = self.buffered_intents.get(&*facts.name);
        let left_before =
            intent.is_some_and(|intent| intent.is_leave_complete && intent.supersedes(entry.status_ltime));

        let (status, kind) = match (entry.status, gone) {
            (status, _) if is_known_as(Left) => {
                debug!(target: "serf", "{} had not rejoined ({status:?}): it has left", facts.name);
                (Left, None)
            }
            (Left, _) | (Failed, State::Dead | State::Suspect | State::Alive) => return,
            (Leaving, _) | (_, State::Left) => (Left, Some(MemberEventKind::Leave)),
            (Alive, _) if left_before => (Left, Some(MemberEventKind::Leave)),
            // No join event was emitted for the member's return, so a second failure event is not needed.
            (Alive, _) if is_known_as(Failed) => {
                debug!(target: "serf", "{} failed again before it answered", facts.name);
                (Failed, None)
            }
            (Alive, _) => (Failed, Some(MemberEventKind::Failed)),
        };
        if let Some(known) = known.filter(|known| known.status == Left) {
            entry.facts = known.facts;
            entry.joined_at_secs = known.joined_at_secs;
            // With the time of a later join, the old leave would override the failure that peers have seen.
            if entry.status == Alive && gone != State::Left {
                entry.status_ltime = known.status_ltime;
            }
        }

        if !entry.is_gone() {
            self.gone_since.insert(id, cx.now);
        }
        let awaits_intent = entry.status != Leaving;
        entry.status = status;
        if kind.is_some() && gone == State::Left {
            while self
                .recent_leaves
                .pop_front_if(|leave| cx.now.since(leave.at) >= RESTART_GRACE_PERIOD)
                .is_some()
            {}
            self.recent_leaves.push_back(RecentLeave {
                name: Arc::clone(&facts.name),
                at: cx.now,
                awaits_intent,
            });
        }
        if !self.is_isolated {
            self.changes_without_event += u64::from(self.failed_in_isolation.remove(&id));
        } else if kind == Some(MemberEventKind::Failed) {
            self.failed_in_isolation.insert(id);
        }

        self.request_snapshot_record(cx, id);
        if let Some(kind) = kind {
            self.log_and_emit_event(cx, kind, id, "");
        }
    }

    /// Records that this node's isolation has begun or ended.
    pub fn set_isolated(&mut self, is_isolated: bool) {
        self.is_isolated = is_isolated;
        self.has_partition_healed = false;
        if is_isolated {
            self.failed_in_isolation.clear();
        }
        self.changes_outside_table += 1;
    }

    /// Returns true for the first member that rejoins after this node's isolation, of those declared failed
    /// during it. That shows that the partition has healed.
    pub fn detect_healed_partition(&mut self, name: &str) -> bool {
        let was_cut_off = |id| self.failed_in_isolation.contains(&id);
        let returns = !self.is_isolated && self.table.find(name).is_some_and(was_cut_off);
        returns && !std::mem::replace(&mut self.has_partition_healed, true)
    }

    /// The members that were declared failed while this node was isolated, and so may be alive. See
    /// [`Node::unconfirmed_failures`](crate::node::Node::unconfirmed_failures).
    pub fn unconfirmed_failures(&self) -> BTreeSet<Arc<str>> {
        let listed = |id| {
            if self.is_isolated {
                self.table.get(id)
            } else {
                None
            }
        };
        let ids = self.failed_in_isolation.iter();
        let shown = ids.filter_map(|id| self.unconfirmed_returns.get(id).or(listed(*id)));
        let failed = shown.filter(|entry| entry.status == MemberStatus::Failed);
        failed.map(|entry| Arc::clone(&entry.facts.name)).collect()
    }

    /// The members that are listed as left, but may be restarting: they have left gracefully within
    /// [`RESTART_GRACE_PERIOD`], or are reported alive and have not answered yet. A name may repeat.
    pub fn recently_left(&self, now: Time) -> impl Iterator<Item = &Arc<str>> {
        let recent = self
            .recent_leaves
            .iter()
            .filter(move |leave| now.since(leave.at) < RESTART_GRACE_PERIOD);
        let names = recent.map(|leave| &leave.name);
        let away = names.filter(|name| self.status_of(name) == Some(MemberStatus::Left));
        let unannounced = self.unconfirmed_returns.values();
        let returning = unannounced.filter(|known| known.status == MemberStatus::Left);
        away.chain(returning.map(|known| &known.facts.name))
    }

    /// Stops treating a left member as restarting, because a new leave intent for it comes from `force-leave`.
    /// The exception is the member's own intent, if that is late.
    pub fn forget_recent_leave(&mut self, name: &str) {
        self.recent_leaves
            .retain(|leave| *leave.name != *name || leave.awaits_intent);
    }

    /// Records that any further leave intent for this member is not its own.
    pub fn stop_awaiting_leave_intent(&mut self, name: &str) {
        for leave in &mut self.recent_leaves {
            if *leave.name == *name {
                leave.awaits_intent = false;
            }
        }
    }

    /// Updates the tags or the address of a live member, and emits the update event.
    pub fn handle_updated(&mut self, cx: &mut Context, facts: &Arc<Facts>) {
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };

        let is_alone = self.live_count() <= 1;
        let mut needs_event = true;
        if let Some(entry) = self.table.get_mut(id) {
            needs_event = !is_alone || entry.facts.socket() == facts.socket();
            entry.facts = Arc::clone(facts);
        }
        if cx.is_me(&facts.name) {
            cx.facts = (**facts).clone();
        }

        self.request_snapshot_record(cx, id);
        if !needs_event {
            // A relay has assigned this node its address before any member knew the old one, so there is no
            // event.
            self.changes_without_event += 1;
            return;
        }
        // If the member's return is unconfirmed, its join event will carry these tags.
        if !self.unconfirmed_returns.contains_key(&id) {
            info!(target: "serf", "EventMemberUpdate: {}", facts.name);
            self.emit_event(cx, MemberEventKind::Update, id);
        }
    }
}
