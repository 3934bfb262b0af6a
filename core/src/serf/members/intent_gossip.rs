//! Intents: members announce that they join or leave, in the order of Lamport time
//! (docs/internals/protocol.md#b6-intents).
//!
//! An intent tells a graceful leave from a failure. This part advances the member clock, refutes wrong intents
//! about this node, and passes new intents on. [`super::intent_status`] applies them to the status of members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tracing::debug;

use super::{MemberId, MemberList};
use crate::serf::Timer;
use crate::serf::broadcasts::{USER, sends, user_message, verbatim};
use crate::serf::context::Context;
use crate::serf::lamport::LamportClock;
use crate::serf::types::MemberStatus;
use crate::swim::queue::{Subject, Token};
use crate::wire::{JoinIntent, LeaveIntent, PushPullState, SerfMessage};

/// The number that a node adds to its member clock when it returns after a leave. The announcement of its
/// return must be newer than its leave. Older versions of Fyrd and Serf give a leave a later time each time
/// that they pass it on.
const LEAVE_RETOLD: u64 = 8;

/// The kinds of intents that are gossiped differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The join of a member that is not leaving. It is routine.
    Join,
    /// A leave, or the objection to one.
    Pressing,
    Prune,
}

impl Kind {
    pub fn join(members: &MemberList, node: &str) -> Kind {
        match members.find(node) {
            Some((_, entry)) if entry.status == MemberStatus::Leaving => Kind::Pressing,
            _ => Kind::Join,
        }
    }

    pub fn leave(prune: bool) -> Kind {
        if prune { Kind::Prune } else { Kind::Pressing }
    }
}

impl MemberList {
    /// Continues with the clock of the last run. `has_left` is true if that run ended with a graceful leave.
    pub fn restore_clock(&mut self, time: u64, has_left: bool) {
        self.clock = LamportClock::from_time(time);
        self.returns = has_left && time > 0;
        if self.returns {
            self.clock.witness(time + LEAVE_RETOLD);
        }
    }

    /// Handles a leave intent that gossip has brought in `message`.
    pub fn receive_leave(&mut self, cx: &mut Context, intent: &LeaveIntent<'_>, message: &[u8]) {
        let is_new = self.handle_leave(cx, intent);
        pass_on(
            cx,
            self.len(),
            intent.node,
            Kind::leave(intent.prune),
            is_new,
            message,
        );
    }

    /// Handles a join intent that gossip has brought in `message`.
    pub fn receive_join(&mut self, cx: &mut Context, intent: &JoinIntent<'_>, message: &[u8]) {
        let kind = Kind::join(self, intent.node);
        let is_new = self.handle_join(cx, intent);
        pass_on(cx, self.len(), intent.node, kind, is_new, message);
    }

    /// Broadcasts that this node has joined. Call this after push/pulls are merged. Then the intent is newer
    /// than the intents from before a restart.
    pub fn announce_join(&mut self, cx: &mut Context) {
        let ltime = self.clock.stamp();
        let name = Arc::clone(&cx.facts.name);
        self.take_join(cx, &name, ltime);
        let message = user_message(&SerfMessage::Join(JoinIntent { ltime, node: &name }));
        push(cx, &name, Kind::Pressing, message, None);
    }

    /// Broadcasts that this node leaves, or that an operator forces another node to leave. Returns true if
    /// there is another member to receive the broadcast. Then `token` is reported when the broadcast has
    /// ended.
    pub fn announce_leave(&mut self, cx: &mut Context, node: &str, prune: bool, token: Token) -> bool {
        let ltime = self.clock.stamp();
        let intent = LeaveIntent { ltime, node, prune };
        self.handle_leave(cx, &intent);
        let is_heard = self.has_peers(cx);
        if is_heard {
            let message = user_message(&SerfMessage::Leave(intent));
            push(cx, node, Kind::leave(prune), message, Some(token));
        }
        is_heard
    }

    /// Handles a leave intent. Returns true if the caller has to pass the intent on.
    fn handle_leave(&mut self, cx: &mut Context, intent: &LeaveIntent<'_>) -> bool {
        let LeaveIntent { ltime, node, prune } = *intent;
        if !self.witness(cx, ltime, node) {
            return false;
        }
        let Some((id, entry)) = self.find(node) else {
            return self.keep_early_intent(cx, node, ltime, true);
        };
        let stays = !cx.is_leaving && cx.is_me(node);
        let is_tie = ltime == entry.status_ltime;
        // A leave and a join of this node can have the same time. Members that received the leave first
        // ignore the join. So the leave has to be refuted. An older leave shows that its sender has missed the
        // join, unless that is still being gossiped.
        let has_missed_join = cx.repairs() && cx.broadcasts.intents.is_empty();
        let contradicts_join = stays && (is_tie || has_missed_join) && ltime > 0;
        // A member that learned of the leave by push/pull knows only an upper limit of its time. That limit
        // may be the time of the prune that follows the leave.
        let erases = prune && is_tie && entry.is_gone();
        if ltime <= entry.status_ltime && !contradicts_join && !erases {
            return false;
        }
        if stays {
            debug!(target: "serf", "Refuting an older leave intent");
            self.announce_join(cx);
            return false;
        }
        self.forget_departure(node);
        self.take_leave(cx, id, ltime);
        if prune {
            erase_once_gone(cx, self, id, ltime);
        }
        true
    }

    /// Handles a join intent. Returns true if the caller has to pass the intent on.
    fn handle_join(&mut self, cx: &mut Context, intent: &JoinIntent<'_>) -> bool {
        let JoinIntent { ltime, node } = *intent;
        if !self.witness(cx, ltime, node) {
            return false;
        }
        // Only this node announces its own joins. So a later intent about this node must be a leave that it
        // has not refuted. The kind of the intent is unknown, because push/pulls carry only its time.
        let stays = !cx.is_leaving && cx.is_me(node);
        if stays && self.find(node).is_some_and(|(_, me)| ltime > me.status_ltime) {
            self.announce_join(cx);
            return false;
        }
        self.take_join(cx, node, ltime)
    }

    /// Handles the intents in the state of a peer. They are not passed on, because the peer has done that.
    pub fn merge_intents(&mut self, cx: &mut Context, remote: &PushPullState<'_>) {
        let left: BTreeSet<&str> = remote.left_members.iter().copied().collect();
        // In a cluster at rest all intents are known already, and are left out here.
        let is_old = |node: &str, ltime: u64| {
            let known = self.find(node);
            ltime < self.clock.time() && known.is_some_and(|(_, entry)| ltime <= entry.status_ltime)
        };
        let times = remote.status_ltimes.iter().copied();
        let ltimes: BTreeMap<&str, u64> = times
            .filter(|&(node, ltime)| left.contains(node) || !is_old(node, ltime))
            .collect();
        for &node in &left {
            self.hear_of_leave(cx, node, ltimes.get(node).map_or(0, |ltime| *ltime));
        }
        for (node, ltime) in ltimes.into_iter().filter(|(node, _)| !left.contains(node)) {
            self.handle_join(cx, &JoinIntent { ltime, node });
        }
        // Other peers may still announce the leave that ended this node's last run, so the node announces its
        // return.
        if std::mem::take(&mut self.returns) && !cx.is_leaving {
            self.announce_join(cx);
        }
    }

    /// Handles the news from a push/pull that a member has left.
    fn hear_of_leave(&mut self, cx: &mut Context, node: &str, ltime: u64) {
        if !self.witness(cx, ltime, node) {
            return;
        }
        let Some((id, entry)) = self.find(node) else {
            self.keep_early_leave(cx, node, ltime);
            return;
        };
        let leaves = matches!(entry.status, MemberStatus::Leaving | MemberStatus::Left);
        if ltime < entry.status_ltime || (ltime == entry.status_ltime && leaves) {
            return;
        }
        if !cx.is_leaving && cx.is_me(node) {
            self.announce_join(cx);
        } else {
            self.take_leave(cx, id, ltime);
        }
    }

    fn witness(&mut self, cx: &mut Context, ltime: u64, node: &str) -> bool {
        let is_accepted = self.clock.accepts(ltime);
        if is_accepted {
            self.clock.witness(ltime);
        } else {
            cx.refuse(format_args!(
                "an intent about {node} at Lamport time {ltime}: too far ahead"
            ));
        }
        is_accepted
    }

    /// Continues a prune after its waiting time, unless a newer intent has refuted it.
    pub fn continue_prune(&mut self, cx: &mut Context, id: MemberId, ltime: u64) {
        let entry = self.get(id).filter(|entry| entry.status_ltime == ltime);
        if let Some(entry) = entry.filter(|entry| entry.status != MemberStatus::Alive) {
            debug!(target: "serf", "Pruning {} ({:?})", entry.facts.name, entry.status);
            if entry.is_gone() {
                // Many copies of the first broadcast went to the pruned members themselves.
                let node = &*entry.facts.name;
                let prune = true;
                let message = user_message(&SerfMessage::Leave(LeaveIntent { ltime, node, prune }));
                push(cx, node, Kind::Prune, message, None);
            }
            erase_once_gone(cx, self, id, ltime);
        }
    }

    /// Repeats the leave intents of members that are still there. Call this at long intervals, so that a normal
    /// leave ends before the second call.
    ///
    /// A member has to refute the intent if it never received its leave, or joined at the same Lamport time.
    /// Without this reminder, the member would stay `leaving`.
    pub fn remind_leaving(&self, cx: &mut Context) {
        let leaving = self.iter().filter(|entry| entry.status == MemberStatus::Leaving);
        for entry in leaving {
            let ltime = entry.status_ltime;
            let node = &*entry.facts.name;
            if !cx.is_me(node) {
                let intent = LeaveIntent {
                    ltime,
                    node,
                    prune: false,
                };
                let message = user_message(&SerfMessage::Leave(intent));
                // Peers that know the intent's time do not pass it on, and gossip does not leave a site by itself.
                cx.send(entry.facts.socket(), message.clone());
                push(cx, node, Kind::Pressing, message, None);
            }
        }
    }
}

/// Passes a new intent on. If the intent is known, another member has passed it on, and this node sends its
/// own copy fewer times.
fn pass_on(cx: &mut Context, members: usize, node: &str, kind: Kind, is_new: bool, message: &[u8]) {
    if is_new {
        push(cx, node, kind, verbatim(message), None);
    } else if !cx.broadcasts.intents.is_empty() {
        let profile = &cx.config.profile;
        let is_same = |queued: &[u8]| queued.split_first() == Some((&USER, message));
        let limit = sends(profile, members);
        let least = profile.gossip_least;
        cx.broadcasts
            .intents
            .spare(Subject::Node(node), limit, least, is_same);
    }
}

/// Queues an intent. It replaces an older intent about the same node, so there are at most as many as nodes.
/// A prune is never replaced, because a later leave does not repeat it.
fn push(cx: &mut Context, node: &str, kind: Kind, message: Vec<u8>, token: Option<Token>) {
    let subject = (kind != Kind::Prune).then_some(Subject::Node(node));
    let spot = cx.broadcasts.intents.push(subject, message, token);
    if kind != Kind::Join {
        cx.broadcasts.intents.mark_priority(spot);
    }
}

/// Erases a member that an operator prunes.
///
/// If the member still seems to be there, it first gets the time that a leave takes, so that a living member
/// can refute the intent. The SWIM layer may list the member for longer than that. If only this layer erased
/// it, the member would stay invisible for as long as it lives.
fn erase_once_gone(cx: &mut Context, members: &mut MemberList, id: MemberId, ltime: u64) {
    if members.get(id).is_some_and(|entry| !entry.is_gone()) {
        let serf = &cx.config.profile.serf;
        cx.wait(
            serf.broadcast_timeout + serf.leave_propagate_delay,
            Timer::Prune(id, ltime),
        );
    } else {
        members.erase(cx, id, true);
    }
}
