//! The failure detector: SWIM (Das, Gupta and Motivala, 2002) with Lifeguard's extensions (Dadgar, Phillips and
//! Currey, 2018).
//!
//! It knows members only by their advertised addresses. The path layer decides how a packet gets there, and passes all
//! inputs on to the detector, which does not import it. The *delegate* is the layer above, Serf.
//!
//! See [`crate::swim`] for the term *gone*.

mod inputs;
mod moves;
mod timeouts;

use std::sync::Arc;

use super::Context;
use super::exchange::gaps::Gaps;
use super::exchange::joins::{JoinMode, Joins};
use super::exchange::push_pull::ReplyCache;
use super::gossip::queue::Token;
use super::liveness::Liveness;
use super::members::{Facts, Members, Record, State};
use super::probe::Prober;
use super::probe::answers::Responder;
use super::reach::own_move::MoveNotices;
use timeouts::{randomise_schedule, start_timers};

/// The SWIM state machine: probes members, tracks their states, and gossips the changes.
#[derive(Debug)]
pub(crate) struct Detector {
    pub liveness: Liveness,
    pub prober: Prober,
    pub reply_cache: ReplyCache,
    responder: Responder,
    pub joins: Joins,
    pub move_notices: MoveNotices,
    gaps: Gaps,
}

impl Detector {
    /// Starts a node that is alive and has no peers, and queues its own alive message. `gone` has the members
    /// that had failed or left before the restart.
    pub fn new(cx: &mut Context<'_>, gone: Vec<Record>) -> Self {
        let config = cx.config;
        let now = cx.now;
        let mut members = Members::new(config.seed);
        let facts = config.pool.share(config.facts.clone());
        let record = Record {
            facts: Arc::clone(&facts),
            incarnation: config.incarnation,
            state: State::Alive,
            changed: now,
        };
        members.insert(record, 0);
        members.list_gone(gone, config.profile.gossip_to_the_dead_time, now);

        let mut detector = Detector {
            liveness: Liveness::new(cx, members),
            prober: Prober::default(),
            reply_cache: ReplyCache::default(),
            responder: Responder::default(),
            joins: Joins::default(),
            move_notices: MoveNotices::default(),
            gaps: Gaps::default(),
        };

        detector.liveness.view.announce_self(cx, None);
        cx.delegate.member_joined(now, &facts, true);
        start_timers(cx);
        detector
    }

    /// The member list. It keeps failed and left members for a while.
    pub fn members(&self) -> &Members {
        &self.liveness.view.members
    }

    /// Schedules the gossip of new broadcasts, and the push/pulls that fetch missing user events.
    pub fn schedule_gossip(&mut self, cx: &mut Context<'_>) {
        let view = &mut self.liveness.view;
        let suspects = &self.liveness.suspects;
        self.gaps.watch(cx);
        view.sender.schedule(cx, &view.members, !suspects.is_empty());
    }

    /// Sets the join mode, and resumes the waiting joins as far as it allows.
    pub fn resume_joins(&mut self, cx: &mut Context<'_>, mode: JoinMode) {
        self.joins.release(cx, &self.liveness.view.members, mode);
    }

    /// Like [`Detector::resume_joins`], but does nothing if the mode is unchanged.
    pub fn update_join_mode(&mut self, cx: &mut Context<'_>, mode: JoinMode) {
        if self.joins.mode() != mode {
            self.resume_joins(cx, mode);
        }
    }

    /// Fails the waiting joins with `reason`, because this node has no address to advertise.
    pub fn fail_waiting_joins(&mut self, cx: &mut Context<'_>, reason: &str) {
        self.joins.refuse(cx, &self.liveness.view.members, reason);
    }

    /// Broadcasts changed facts of this node. `token` is reported when the broadcast's gossip has finished.
    pub fn announce(&mut self, cx: &mut Context<'_>, token: Option<Token>, change: impl FnOnce(&mut Facts)) {
        let members = &mut self.liveness.view.members;
        let Some(record) = members.get_mut(members.me()) else {
            return;
        };
        let mut facts = (*record.facts).clone();
        change(&mut facts);
        let facts = cx.config.pool.share(facts);
        record.facts = Arc::clone(&facts);
        record.incarnation = record.incarnation.saturating_add(1);
        self.liveness.view.announce_self(cx, token);
        cx.delegate.member_updated(cx.now, &facts);
    }

    /// Installs a prebuilt member list and drops all queued broadcasts, so that a simulation can start with a
    /// formed cluster. Returns false, and changes nothing, if this node is not in the list.
    pub fn install_members(&mut self, cx: &mut Context<'_>, members: &Members) -> bool {
        let Some(members) = members.seen_by(&cx.config.facts.name) else {
            return false;
        };
        let view = &mut self.liveness.view;
        view.members = members;
        view.sender.clear_queue(cx.config.seed);
        cx.timers.wake(cx.now, |_| true);
        randomise_schedule(cx, &mut view.members);
        true
    }

    /// Returns true if all other live members run Fyrd, as far as their acks show.
    pub fn all_peers_run_fyrd(&self) -> bool {
        let others = self.members().live().count().saturating_sub(1);
        self.liveness.suspects.checkers.all_certainly_check(others)
    }

    /// The name and the length of each table and queue.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        self.liveness.lengths().into_iter().chain([
            ("running joins", self.joins.len()),
            ("members told of a move", self.move_notices.count()),
        ])
    }
}
