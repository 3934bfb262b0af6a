//! Applies the reports of the SWIM layer: a member has joined, answered, changed, failed or left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use super::{MemberEntry, MemberList, seconds};
use crate::serf::context::Context;
use crate::serf::types::{MemberEventKind, MemberStatus};
use crate::swim::members::{Facts, State};
use crate::time::Time;

/// The time after a leave in which a member may be only restarting.
const RESTART_TIME: Duration = Duration::from_secs(120);

impl MemberList {
    /// Call this when the SWIM layer has found a node that was not alive.
    ///
    /// Returns true if the node has to answer before listeners get its join event. That is so if the node was
    /// gone, and only other members say that it is back.
    pub fn joined(&mut self, cx: &mut Context, facts: &Arc<Facts>, is_news: bool) -> bool {
        let mut came = seconds(cx.now);
        if self.here() <= 1 && !cx.is_me(&facts.name) {
            self.company_since = came;
        }
        let mut is_doubtful = false;
        let id = if let Some(id) = self.table.find(&facts.name) {
            if let Some(entry) = self.table.get_mut(id) {
                // A member that was cut off may still report the node as it was before its leave.
                let has_left = entry.status == MemberStatus::Left && !is_news;
                is_doubtful = has_left || entry.status == MemberStatus::Failed;
                if is_doubtful {
                    self.unannounced.insert(id, entry.clone());
                }
                entry.facts = Arc::clone(facts);
                entry.status = MemberStatus::Alive;
                entry.came = came;
            }
            self.gone_since.remove(&id);
            id
        } else {
            let intent = self.early_intents.get(&*facts.name);
            let leaves = intent.is_some_and(|intent| intent.leaves && !intent.is_over);
            let ltime = intent.map_or(0, |intent| intent.ltime);
            // The node has not joined again since this node's last run, so it keeps the join time from that
            // run.
            if let Some(record) = self.absent.get(&facts.name)
                && ltime <= record.status_ltime
            {
                came = came.min(seconds(record.since));
            }
            let entry = MemberEntry {
                facts: Arc::clone(facts),
                status: if leaves {
                    MemberStatus::Leaving
                } else {
                    MemberStatus::Alive
                },
                status_ltime: ltime,
                came,
            };
            self.lost.forget(&facts.name);
            self.inherited.take(&facts.name);
            self.make_room(cx);
            self.table.insert(entry)
        };
        self.record(cx, id);
        if is_doubtful {
            debug!(target: "serf", "{} is reported alive; waiting for it to answer", facts.name);
        } else {
            self.announce(cx, MemberEventKind::Join, id, "");
        }
        is_doubtful
    }

    /// Call this after this node has joined other members. If it was alone before, its own join time becomes
    /// the time when it met them.
    pub fn came_back(&mut self, cx: &Context) {
        let id = self.table.find(&cx.facts.name);
        if let Some(me) = id.and_then(|id| self.table.get_mut(id)) {
            me.came = me.came.max(self.company_since);
        }
    }

    /// Call this when a member answers whose return only other members had reported. Listeners get its join event.
    pub fn answered(&mut self, cx: &mut Context, facts: &Facts) {
        let id = self.table.find(&facts.name);
        if let Some(id) = id.filter(|id| self.unannounced.remove(id).is_some()) {
            self.other_changes += 1;
            self.announce(cx, MemberEventKind::Join, id, "");
        }
    }

    /// Call this when the SWIM layer has found that a member is gone.
    ///
    /// Serf lists a member as failed if it has missed the leave intent. Here, the member's own death message
    /// (`State::Left`) counts as a leave, too.
    pub fn gone(&mut self, cx: &mut Context, facts: &Facts, gone: State) {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        let known = self.unannounced.remove(&id);
        let is_known_as = |status| known.as_ref().is_some_and(|known| known.status == status);
        let intent = self.early_intents.get(&*facts.name);
        let left_before = intent.is_some_and(|intent| intent.is_over && intent.follows(entry.status_ltime));
        let (status, kind) = match (entry.status, gone) {
            (status, _) if is_known_as(Left) => {
                debug!(target: "serf", "{} had not rejoined ({status:?}): it has left", facts.name);
                (Left, None)
            }
            (Left, _) | (Failed, State::Dead | State::Suspect | State::Alive) => return,
            (Leaving, _) | (_, State::Left) => (Left, Some(MemberEventKind::Leave)),
            (Alive, _) if left_before => (Left, Some(MemberEventKind::Leave)),
            // Listeners know the member as failed already, so there is no event.
            (Alive, _) if is_known_as(Failed) => {
                debug!(target: "serf", "{} failed again before it answered", facts.name);
                (Failed, None)
            }
            (Alive, _) => (Failed, Some(MemberEventKind::Failed)),
        };
        if let Some(known) = known.filter(|known| known.status == Left) {
            entry.facts = known.facts;
            entry.came = known.came;
        }
        if !entry.is_gone() {
            self.gone_since.insert(id, cx.now);
        }
        entry.status = status;
        if kind.is_some() && gone == State::Left {
            while self
                .departures
                .pop_front_if(|(at, _)| cx.now.since(*at) >= RESTART_TIME)
                .is_some()
            {}
            self.departures.push_back((cx.now, Arc::clone(&facts.name)));
        }
        if !self.is_isolated {
            self.silent_changes += u64::from(self.failed_in_isolation.remove(&id));
        } else if kind == Some(MemberEventKind::Failed) {
            self.failed_in_isolation.insert(id);
        }
        self.record(cx, id);
        if let Some(kind) = kind {
            self.announce(cx, kind, id, "");
        }
    }

    /// Call this when this node's isolation begins or ends.
    pub fn note_isolation(&mut self, is_isolated: bool) {
        self.is_isolated = is_isolated;
        self.has_healed = false;
        if is_isolated {
            self.failed_in_isolation.clear();
        }
        self.other_changes += 1;
    }

    /// Call this when a member has joined. Returns true for the first to return from a partition that has outlasted this
    /// node's isolation.
    pub fn is_first_to_return(&mut self, name: &str) -> bool {
        let was_cut_off = |id| self.failed_in_isolation.contains(&id);
        let returns = !self.is_isolated && self.table.find(name).is_some_and(was_cut_off);
        returns && !std::mem::replace(&mut self.has_healed, true)
    }

    /// See [`Node::unconfirmed_failures`](crate::node::Node::unconfirmed_failures).
    pub fn unconfirmed_failures(&self) -> BTreeSet<Arc<str>> {
        let listed = |id| {
            if self.is_isolated {
                self.table.get(id)
            } else {
                None
            }
        };
        let ids = self.failed_in_isolation.iter();
        let shown = ids.filter_map(|id| self.unannounced.get(id).or(listed(*id)));
        let failed = shown.filter(|entry| entry.status == MemberStatus::Failed);
        failed.map(|entry| Arc::clone(&entry.facts.name)).collect()
    }

    /// The members that are listed as left, but may be restarting: they have left by themselves within
    /// [`RESTART_TIME`], or are reported alive and have not answered yet. A name may repeat.
    pub fn recently_left(&self, now: Time) -> impl Iterator<Item = &Arc<str>> {
        let recent = self
            .departures
            .iter()
            .filter(move |(at, _)| now.since(*at) < RESTART_TIME);
        let names = recent.map(|(_, name)| name);
        let away = names.filter(|name| self.status_of(name) == Some(MemberStatus::Left));
        let unannounced = self.unannounced.values();
        let returning = unannounced.filter(|known| known.status == MemberStatus::Left);
        away.chain(returning.map(|known| &known.facts.name))
    }

    /// Call this for a new leave intent. If its member has left already, it comes from an operator.
    pub fn forget_departure(&mut self, name: &str) {
        self.departures.retain(|(_, left)| **left != *name);
    }

    /// Call this when a live member has changed its tags or its address.
    pub fn updated(&mut self, cx: &mut Context, facts: &Arc<Facts>) {
        let Some(id) = self.table.find(&facts.name) else {
            return;
        };
        let is_alone = self.here() <= 1;
        let mut has_news = true;
        if let Some(entry) = self.table.get_mut(id) {
            has_news = !is_alone || entry.facts.socket() == facts.socket();
            entry.facts = Arc::clone(facts);
        }
        if cx.is_me(&facts.name) {
            cx.facts = (**facts).clone();
        }
        self.record(cx, id);
        if !has_news {
            // The gateway has given this node its address, before any member knew another address.
            self.silent_changes += 1;
            return;
        }
        // An unannounced member is announced with these tags once it has answered.
        if !self.unannounced.contains_key(&id) {
            info!(target: "serf", "EventMemberUpdate: {}", facts.name);
            self.emit(cx, MemberEventKind::Update, id);
        }
    }
}
