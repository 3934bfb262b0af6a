//! Applies the reports of the SWIM layer: a member has joined, answered, changed, failed or left.
//!
//! This node is *isolated* while a network partition seems to separate it from most members.

use std::collections::BTreeSet;
use std::sync::Arc;

use tracing::{debug, info};

use super::{MemberEntry, MemberList};
use crate::serf::context::Context;
use crate::serf::tags;
use crate::serf::types::{MemberEventKind, MemberStatus};
use crate::swim::members::{Facts, State};
use crate::time::Time;
use crate::wire::InstallId;

/// The state of a gone member before peers reported it as alive.
#[derive(Debug)]
pub(super) struct UnconfirmedReturn {
    /// The previous entry, which users still see.
    pub entry: MemberEntry,
    gone_since: Time,
}

impl MemberList {
    /// Lists a node as alive that the SWIM layer has newly discovered, or that had failed or left.
    ///
    /// Returns true if the join event has to wait until the node answers a ping. That applies to a failed
    /// member, and to a left one that has not restarted with a higher incarnation.
    pub fn handle_joined(&mut self, cx: &mut Context, facts: &Arc<Facts>, is_restarted: bool) -> bool {
        let mut joined_at = cx.now;
        if self.live_count() <= 1 && !cx.is_me(&facts.name) {
            self.first_peer_at = joined_at;
        }

        let mut must_answer = false;
        let id = if let Some(id) = self.table.find(&facts.name) {
            let gone_since = self.gone_since.remove(&id).unwrap_or(cx.now);
            if let Some(entry) = self.table.get_mut(id) {
                // A peer that was partitioned may still report the node's state from before its leave.
                let has_left = entry.status == MemberStatus::Left && !is_restarted;
                must_answer = has_left || entry.status == MemberStatus::Failed;
                if must_answer {
                    let known = UnconfirmedReturn {
                        entry: entry.clone(),
                        gone_since,
                    };
                    self.unconfirmed_returns.insert(id, known);
                }
                entry.update_facts(cx.now, facts);
                entry.status = MemberStatus::Alive;
                entry.joined_at = joined_at;
            }
            id
        } else {
            let intent = self.buffered_intents.get(&*facts.name);
            let leaves = intent.is_some_and(|intent| intent.is_leave && !intent.is_leave_complete);
            let ltime = intent.map_or(0, |intent| intent.ltime);
            // The member has not rejoined since this node's last run, so it keeps its stored join time.
            if let Some(record) = self.alive_in_last_run.get(&facts.name)
                && ltime <= record.status_ltime
            {
                joined_at = joined_at.min(record.since);
            }
            let entry = MemberEntry {
                facts: Arc::clone(facts),
                status: if leaves {
                    MemberStatus::Leaving
                } else {
                    MemberStatus::Alive
                },
                status_ltime: ltime,
                joined_at,
                listed_since: self.listed_since_of_new_entry(cx, facts),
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
            self.note_return(cx, &facts.name);
            self.log_and_emit_event(cx, MemberEventKind::Join, id, "");
        }
        must_answer
    }

    /// Advances this node's own join time to when it stopped being alone. Call this after it has joined a
    /// cluster that listed it as gone, or did not know it.
    pub fn reset_own_join_time(&mut self, cx: &Context) {
        let id = self.table.find(&cx.facts.name);
        if let Some(me) = id.and_then(|id| self.table.get_mut(id)) {
            me.joined_at = me.joined_at.max(self.first_peer_at);
        }
    }

    /// Emits the deferred join event of a returning member, which has now answered a ping.
    pub fn confirm_return(&mut self, cx: &mut Context, facts: &Facts) {
        let id = self.table.find(&facts.name);
        if let Some(id) = id.filter(|id| self.unconfirmed_returns.remove(id).is_some()) {
            self.changes_outside_table += 1;
            self.note_return(cx, &facts.name);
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
        let is_known_as = |status| known.as_ref().is_some_and(|known| known.entry.status == status);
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
        // A return that the member has not confirmed, by an answer or an intent, shows nothing about its key.
        let was_seen = known
            .as_ref()
            .is_none_or(|known| known.entry.status_ltime != entry.status_ltime);
        let mut gone_since = cx.now;
        if let Some(known) = known.filter(|known| known.entry.status == Left) {
            entry.facts = known.entry.facts;
            entry.joined_at = known.entry.joined_at;
            entry.listed_since = known.entry.listed_since;
            // With the time of a later join, the old leave would override the failure that peers have seen.
            if entry.status == Alive && gone != State::Left {
                entry.status_ltime = known.entry.status_ltime;
            }
            // A stale report must not restart the rejoin wait, but a second leave does.
            if entry.status_ltime == known.entry.status_ltime {
                gone_since = known.gone_since;
            }
        }

        if !entry.is_gone() {
            self.gone_since.insert(id, gone_since);
        }
        if std::mem::replace(&mut entry.status, status) == Failed {
            self.end_failed_key_holder(cx, &facts.name);
        } else if was_seen {
            self.note_key_holder(cx, id, cx.keys.primary());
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
        let shown = ids.filter_map(|id| self.entry_before_return(*id).or(listed(*id)));
        let failed = shown.filter(|entry| entry.status == MemberStatus::Failed);
        failed.map(|entry| Arc::clone(&entry.facts.name)).collect()
    }

    /// Updates the tags or the address of a live member, and emits the update event.
    pub fn handle_updated(&mut self, cx: &mut Context, facts: &Arc<Facts>) {
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };

        let is_alone = self.live_count() <= 1;
        let mut needs_event = true;
        if let Some(entry) = self.table.get_mut(id) {
            needs_event = if entry.facts.socket() == facts.socket() {
                !differs_only_in_install_id(&entry.facts.meta, &facts.meta)
            } else {
                // If this node is alone, a relay has assigned it its address before any member knew the old one.
                !is_alone
            };
            entry.update_facts(cx.now, facts);
        }
        if cx.is_me(&facts.name) {
            cx.facts = (**facts).clone();
        }

        self.request_snapshot_record(cx, id);
        if !needs_event {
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

/// Returns true if two versions of a member's metadata have the same tags, but not the same install ID. Users do not see
/// the ID, so that is no update.
fn differs_only_in_install_id(old: &[u8], new: &[u8]) -> bool {
    InstallId::of(old) != InstallId::of(new) && tags::read(old) == tags::read(new)
}
