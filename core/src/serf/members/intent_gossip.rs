//! Intents: gossiped announcements that a member joins or leaves, ordered by Lamport time
//! (docs/internals/protocol.md#b6-intents).
//!
//! An intent distinguishes a graceful leave from a failure. This module advances the member clock, refutes
//! wrong intents about this node, and rebroadcasts new intents. [`super::intent_status`] applies them to
//! members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tracing::debug;

use super::{MemberId, MemberList};
use crate::serf::Timer;
use crate::serf::broadcasts::{USER_MESSAGE_TYPE, transmit_limit, user_message, wrap_encoded};
use crate::serf::context::Context;
use crate::serf::lamport::LamportClock;
use crate::serf::types::{MemberStatus, Outgoing, host_key_events};
use crate::swim::queue::{Subject, Token};
use crate::wire::{JoinIntent, LeaveIntent, PushPullState, SerfMessage};

/// The amount by which a node advances its member clock when it restarts after a leave. Its join intent must
/// be newer than the leave, whose Lamport time Serf increases each time it passes it on.
const REJOIN_CLOCK_MARGIN: u64 = 8;

/// The kind of an intent, which decides its priority in the gossip queue and whether a later intent replaces
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IntentKind {
    /// The join of a member that is not leaving. It has normal priority.
    Join,
    /// A leave, or a join that refutes one. It has high priority.
    Urgent,
    Prune,
}

impl IntentKind {
    pub fn for_join(members: &MemberList, node: &str) -> IntentKind {
        match members.find(node) {
            Some((_, entry)) if entry.status == MemberStatus::Leaving => IntentKind::Urgent,
            _ => IntentKind::Join,
        }
    }

    pub fn for_leave(prune: bool) -> IntentKind {
        if prune {
            IntentKind::Prune
        } else {
            IntentKind::Urgent
        }
    }
}

impl MemberList {
    /// Restores the member clock of the last run. `has_left` is true if that run ended with a graceful leave.
    pub fn restore_clock(&mut self, time: u64, has_left: bool) {
        self.clock = LamportClock::from_time(time);
        self.must_announce_return = has_left && time > 0;
        if self.must_announce_return {
            self.clock.witness(time + REJOIN_CLOCK_MARGIN);
        }
    }

    /// Handles a gossiped leave intent, and rebroadcasts `message` if the intent is new.
    pub fn receive_leave(&mut self, cx: &mut Context, intent: &LeaveIntent<'_>, message: &[u8]) {
        report_removal(cx, intent, false);
        let is_new = self.handle_leave(cx, intent);
        rebroadcast(
            cx,
            self.len(),
            intent.node,
            IntentKind::for_leave(intent.prune),
            is_new,
            message,
        );
    }

    /// Handles a gossiped join intent, and rebroadcasts `message` if the intent is new.
    pub fn receive_join(&mut self, cx: &mut Context, intent: &JoinIntent<'_>, message: &[u8]) {
        let kind = IntentKind::for_join(self, intent.node);
        let is_new = self.handle_join(cx, intent);
        rebroadcast(cx, self.len(), intent.node, kind, is_new, message);
    }

    /// Broadcasts a join intent for this node. Call this after push/pulls are merged, so that the intent is
    /// newer than those from before a restart.
    pub fn announce_join(&mut self, cx: &mut Context) {
        let ltime = self.clock.stamp();
        let name = Arc::clone(&cx.facts.name);
        self.apply_join_intent(cx, &name, ltime);
        let message = user_message(&SerfMessage::Join(JoinIntent { ltime, node: &name }));
        queue_intent(cx, &name, IntentKind::Urgent, message, None);
    }

    /// Broadcasts a leave intent for this node, or for another node on `force-leave`. Returns true if another
    /// member can receive it. `token` is then reported when its gossip has finished.
    pub fn announce_leave(&mut self, cx: &mut Context, node: &str, prune: bool, token: Token) -> bool {
        let ltime = self.clock.stamp();
        let forced = !cx.is_me(node);
        let intent = LeaveIntent {
            ltime,
            node,
            prune,
            forced,
        };
        report_removal(cx, &intent, true);
        self.handle_leave(cx, &intent);
        let is_heard = self.has_peers(cx);
        if is_heard {
            let message = user_message(&SerfMessage::Leave(intent));
            queue_intent(cx, node, IntentKind::for_leave(prune), message, Some(token));
        }
        is_heard
    }

    /// Encodes the intent with which this node has left.
    pub fn own_leave_intent(&self, cx: &Context) -> Option<Vec<u8>> {
        let node = &cx.facts.name;
        let (_, entry) = self.find(node)?;
        let intent = LeaveIntent {
            ltime: entry.status_ltime,
            node,
            ..LeaveIntent::default()
        };
        Some(user_message(&SerfMessage::Leave(intent)))
    }

    /// Applies or refutes a leave intent. Returns true if the caller has to rebroadcast it.
    fn handle_leave(&mut self, cx: &mut Context, intent: &LeaveIntent<'_>) -> bool {
        let LeaveIntent {
            ltime,
            node,
            prune,
            forced,
        } = *intent;
        if !self.witness_intent(cx, ltime, node) {
            return false;
        }
        let is_removal = forced || prune;
        if is_removal {
            self.list_removed_member(cx, node, ltime);
        }
        let Some((id, entry)) = self.find(node) else {
            let is_new = self.buffer_intent(cx, node, ltime, true);
            if is_removal && is_new {
                self.note_removal(cx, node, ltime);
            }
            return is_new;
        };

        let stays = !cx.is_leaving && cx.is_me(node);
        let is_tie = ltime == entry.status_ltime;
        // A leave intent for this node can have the same Lamport time as its join. Members that received the
        // leave first ignore the join, so the leave must be refuted. So must an older leave, whose sender has
        // missed the join, unless the join is still being gossiped.
        let has_missed_join = cx.is_repair_enabled() && cx.broadcasts.intents.is_empty();
        let contradicts_join = stays && (is_tie || has_missed_join) && ltime > 0;
        // A node that learned of the leave by push/pull knows only an upper bound for its Lamport time. That
        // bound may equal the time of the prune that follows the leave.
        let erases = prune && is_tie && entry.is_gone();
        if ltime <= entry.status_ltime && !contradicts_join && !erases {
            // The same holds for a `force-leave`.
            if is_removal && is_tie && entry.status == MemberStatus::Left {
                self.note_removal(cx, node, ltime);
            }
            return false;
        }

        if stays {
            debug!(target: "serf", "Refuting an older leave intent");
            self.announce_join(cx);
            return false;
        }

        if is_removal {
            self.note_removal(cx, node, ltime);
        }
        self.apply_leave_intent(cx, id, ltime);
        if prune {
            erase_once_gone(cx, self, id, ltime);
        }
        true
    }

    /// Applies or refutes a join intent. Returns true if the caller has to rebroadcast it.
    fn handle_join(&mut self, cx: &mut Context, intent: &JoinIntent<'_>) -> bool {
        let JoinIntent { ltime, node } = *intent;
        if !self.witness_intent(cx, ltime, node) {
            return false;
        }
        // Only this node announces its own joins. So a later intent about this node must be a leave that it
        // has not refuted. The kind of the intent is unknown, because push/pulls carry only its time.
        let stays = !cx.is_leaving && cx.is_me(node);
        if stays && self.find(node).is_some_and(|(_, me)| ltime > me.status_ltime) {
            self.announce_join(cx);
            return false;
        }
        self.apply_join_intent(cx, node, ltime)
    }

    /// Applies the intents in a peer's push/pull. They are not rebroadcast, because the peer has gossiped
    /// them.
    pub fn merge_intents(&mut self, cx: &mut Context, remote: &PushPullState<'_>) {
        let left: BTreeSet<&str> = remote.left_members.iter().copied().collect();
        // In a stable cluster all intents are known already, so filter those out before building the map.
        let is_old = |node: &str, ltime: u64| {
            let known = self.find(node);
            ltime < self.clock.time() && known.is_some_and(|(_, entry)| ltime <= entry.status_ltime)
        };
        let times = remote.status_ltimes.iter().copied();
        let ltimes: BTreeMap<&str, u64> = times
            .filter(|&(node, ltime)| left.contains(node) || !is_old(node, ltime))
            .collect();

        for &node in &left {
            self.merge_left_member(cx, node, ltimes.get(node).map_or(0, |ltime| *ltime));
        }
        for (node, ltime) in ltimes.into_iter().filter(|(node, _)| !left.contains(node)) {
            // This node would pass the time on as that of the leave, which would then override the
            // member's return and a later failure on all peers.
            if self.status_of(node) != Some(MemberStatus::Left) {
                self.handle_join(cx, &JoinIntent { ltime, node });
            }
        }

        // Other peers may still gossip the leave that ended this node's last run, so override it with a join.
        if std::mem::take(&mut self.must_announce_return) && !cx.is_leaving {
            self.announce_join(cx);
        }
    }

    /// Applies a leave that a push/pull reports as complete, or refutes it if it is about this node.
    fn merge_left_member(&mut self, cx: &mut Context, node: &str, ltime: u64) {
        if !self.witness_intent(cx, ltime, node) {
            return;
        }
        let Some((id, entry)) = self.find(node) else {
            self.buffer_completed_leave(cx, node, ltime);
            return;
        };
        let leaves = matches!(entry.status, MemberStatus::Leaving | MemberStatus::Left);
        if ltime < entry.status_ltime || (ltime == entry.status_ltime && leaves) {
            return;
        }
        if !cx.is_leaving && cx.is_me(node) {
            self.announce_join(cx);
        } else {
            self.apply_leave_intent(cx, id, ltime);
        }
    }

    /// Advances the member clock past an intent's Lamport time. Returns false if that time is implausibly
    /// high.
    fn witness_intent(&mut self, cx: &mut Context, ltime: u64, node: &str) -> bool {
        let is_accepted = self.clock.accepts(ltime);
        if is_accepted {
            self.clock.witness(ltime);
        } else {
            cx.log_refusal(format_args!(
                "an intent about {node} at Lamport time {ltime}: too far ahead"
            ));
        }
        is_accepted
    }

    /// Retries a prune after its grace period, unless a newer intent has refuted it.
    pub fn continue_prune(&mut self, cx: &mut Context, id: MemberId, ltime: u64) {
        let entry = self.get(id).filter(|entry| entry.status_ltime == ltime);
        if let Some(entry) = entry.filter(|entry| entry.status != MemberStatus::Alive) {
            debug!(target: "serf", "Pruning {} ({:?})", entry.facts.name, entry.status);
            if entry.is_gone() {
                // Broadcast the prune again: many copies of the first broadcast went to the pruned members
                // themselves.
                let node = &*entry.facts.name;
                let intent = LeaveIntent {
                    ltime,
                    node,
                    prune: true,
                    forced: true,
                };
                let message = user_message(&SerfMessage::Leave(intent));
                queue_intent(cx, node, IntentKind::Prune, message, None);
            }
            erase_once_gone(cx, self, id, ltime);
        }
    }

    /// Rebroadcasts the leave intents of members that are still `leaving`. Call this at long intervals, so
    /// that a normal leave ends before the second call.
    ///
    /// A member that never received the leave intent, or joined at the same Lamport time, has to refute it.
    /// Without the rebroadcast, it would stay `leaving`.
    pub fn rebroadcast_leave_intents(&self, cx: &mut Context) {
        let leaving = self.iter().filter(|entry| entry.status == MemberStatus::Leaving);
        for entry in leaving {
            let ltime = entry.status_ltime;
            let node = &*entry.facts.name;
            if !cx.is_me(node) {
                let intent = LeaveIntent {
                    ltime,
                    node,
                    ..LeaveIntent::default()
                };
                let message = user_message(&SerfMessage::Leave(intent));
                // Also send it directly: peers do not rebroadcast a known intent, and it may not reach
                // members in another site (data centre).
                cx.send(entry.facts.socket(), message.clone());
                queue_intent(cx, node, IntentKind::Urgent, message, None);
            }
        }
    }
}

/// Tells the caller of a `force-leave`, which cancels the host's grants even if it has been reaped.
fn report_removal(cx: &mut Context, intent: &LeaveIntent<'_>, is_local: bool) {
    if intent.forced || intent.prune {
        let name = intent.node.to_owned();
        cx.emit(Outgoing::HostKeys(host_key_events::Event::Removed {
            name,
            is_local,
        }));
    }
}

/// Rebroadcasts a new intent. A duplicate shows that another member has rebroadcast it, so this node
/// transmits its own queued copy fewer times.
fn rebroadcast(cx: &mut Context, members: usize, node: &str, kind: IntentKind, is_new: bool, message: &[u8]) {
    if is_new {
        queue_intent(cx, node, kind, wrap_encoded(message), None);
    } else if !cx.broadcasts.intents.is_empty() {
        let profile = &cx.config.profile;
        let is_same = |queued: &[u8]| queued.split_first() == Some((&USER_MESSAGE_TYPE, message));
        let limit = transmit_limit(profile, members);
        let least = profile.gossip_least;
        cx.broadcasts
            .intents
            .spare(Subject::Node(node), limit, least, is_same);
    }
}

/// Queues an intent for gossip. It replaces an older intent about the same node, which bounds the queue. A
/// prune is never replaced, because a later leave does not imply it.
fn queue_intent(cx: &mut Context, node: &str, kind: IntentKind, message: Vec<u8>, token: Option<Token>) {
    let subject = (kind != IntentKind::Prune).then_some(Subject::Node(node));
    let handle = cx.broadcasts.intents.push(subject, message, token);
    if kind != IntentKind::Join {
        cx.broadcasts.intents.mark_priority(handle);
    }
}

/// Erases a member that an operator prunes, once it has failed or left.
///
/// A member that still seems alive first gets as much time as a leave takes, so that it can refute the
/// intent. The wait repeats while the SWIM layer lists the member: if only this layer erased it, the member
/// would stay invisible for as long as it runs.
fn erase_once_gone(cx: &mut Context, members: &mut MemberList, id: MemberId, ltime: u64) {
    if members.get(id).is_some_and(|entry| !entry.is_gone()) {
        let serf = &cx.config.profile.serf;
        cx.set_timer(
            serf.broadcast_timeout + serf.leave_propagate_delay,
            Timer::Prune(id, ltime),
        );
    } else {
        members.erase(cx, id, true);
    }
}
