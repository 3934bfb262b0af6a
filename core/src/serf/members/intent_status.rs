//! Applies join and leave intents. An intent may arrive before the SWIM layer first reports its member, so the newest
//! intents about unknown names are kept for a while.

use super::{EarlyIntent, MAX_RECENT_INTENTS, MemberId, MemberList, seconds};
use crate::serf::context::Context;
use crate::serf::types::{MemberEventKind, MemberStatus};

impl MemberList {
    /// Applies a join intent. Returns true if the intent was new.
    pub fn take_join(&mut self, cx: &mut Context, name: &str, ltime: u64) -> bool {
        let Some(id) = self.table.find(name) else {
            return self.keep_early_intent(cx, name, ltime, false);
        };
        let Some(entry) = self.table.get_mut(id).filter(|entry| ltime > entry.status_ltime) else {
            return false;
        };
        entry.status_ltime = ltime;
        // The member has joined again while this node was away, so its join time is not that of the last run.
        if self
            .absent
            .get(name)
            .is_some_and(|record| ltime > record.status_ltime)
        {
            entry.came = seconds(cx.now);
        }
        // An intent does not bring back a failed or left member: the SWIM layer has to see it alive first.
        if entry.status == MemberStatus::Leaving {
            entry.status = MemberStatus::Alive;
            self.silent_changes += 1;
        }
        self.record(cx, id);
        true
    }

    /// Applies a leave intent, or a report that the member has left.
    pub fn take_leave(&mut self, cx: &mut Context, id: MemberId, ltime: u64) {
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        entry.status_ltime = ltime;
        match entry.status {
            MemberStatus::Alive => {
                entry.status = MemberStatus::Leaving;
                self.silent_changes += 1;
            }
            MemberStatus::Failed => {
                entry.status = MemberStatus::Left;
                self.announce(cx, MemberEventKind::Leave, id, " (forced)");
            }
            MemberStatus::Leaving | MemberStatus::Left => {}
        }
        self.record(cx, id);
    }

    /// Keeps an intent about a name that no member has. Returns true if the intent was new.
    pub fn keep_early_intent(&mut self, cx: &mut Context, name: &str, ltime: u64, leaves: bool) -> bool {
        // The intent may change the presumed status of an absent member.
        self.inherited.changes += u64::from(self.was_alive(name));
        if leaves && (self.lost.note_leave(name, ltime) | self.inherited.note_leave(name, ltime)) {
            self.record_unlisted(cx, [name]);
        }
        let intent = EarlyIntent {
            ltime,
            leaves,
            is_over: false,
            heard: cx.now,
        };
        let is_full = self.early_intents.len() >= MAX_RECENT_INTENTS;
        match self.early_intents.get_mut(name) {
            Some(known) if ltime <= known.ltime => return false,
            Some(known) => *known = intent,
            None if is_full => {
                cx.refuse(format_args!(
                    "an intent for {name}: {MAX_RECENT_INTENTS} intents are already buffered"
                ));
                return false;
            }
            None => {
                self.early_intents.insert(name.into(), intent);
            }
        }
        true
    }

    /// Keeps a report from a push/pull that a node has left. No member has the name of this node.
    pub fn keep_early_leave(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        self.keep_early_intent(cx, name, ltime, true);
        let known = self.early_intents.get_mut(name);
        if let Some(known) = known.filter(|known| known.ltime == ltime) {
            known.leaves = true;
            known.is_over = true;
        }
    }
}
