//! Applies join and leave intents to the status of members. An intent may arrive before the SWIM layer first
//! reports its member, so the newest intent for each unknown name is buffered for a while.

use std::sync::Arc;

use super::{BufferedIntent, MAX_RECENT_INTENTS, MemberId, MemberList};
use crate::serf::context::Context;
use crate::serf::types::{MemberEventKind, MemberStatus};

impl MemberList {
    /// Applies a join intent. Returns true if the intent was new.
    pub fn apply_join_intent(&mut self, cx: &mut Context, name: &str, ltime: u64) -> bool {
        let Some(id) = self.table.find(name) else {
            return self.buffer_intent(cx, name, ltime, false);
        };
        let Some(entry) = self.table.get_mut(id).filter(|entry| ltime > entry.status_ltime) else {
            return false;
        };

        entry.status_ltime = ltime;
        // The member has rejoined while this node was offline, so its stored join time no longer applies.
        if self
            .alive_in_last_run
            .get(name)
            .is_some_and(|record| ltime > record.status_ltime)
        {
            entry.joined_at = cx.now;
        }
        // An intent does not bring back a failed or left member: the SWIM layer has to see it alive first.
        if entry.status == MemberStatus::Leaving {
            entry.status = MemberStatus::Alive;
            self.changes_without_event += 1;
        }

        // The intent refutes any `force-leave`. A member that is gone has been back since.
        self.note_return(cx, name);
        self.note_key_holder(cx, id, cx.keys.primary());

        self.request_snapshot_record(cx, id);
        true
    }

    /// Applies a leave intent, or a report that the member has left.
    pub fn apply_leave_intent(&mut self, cx: &mut Context, id: MemberId, ltime: u64) {
        let Some(entry) = self.table.get_mut(id) else {
            return;
        };
        entry.status_ltime = ltime;
        match entry.status {
            MemberStatus::Alive => {
                entry.status = MemberStatus::Leaving;
                self.changes_without_event += 1;
            }
            MemberStatus::Failed => {
                entry.status = MemberStatus::Left;
                let name = Arc::clone(&entry.facts.name);
                self.end_failed_key_holder(cx, &name);
                self.log_and_emit_event(cx, MemberEventKind::Leave, id, " (forced)");
            }
            MemberStatus::Leaving | MemberStatus::Left => {}
        }
        self.request_snapshot_record(cx, id);
    }

    /// Buffers an intent for a node that is not listed. Returns true if the intent was new.
    pub fn buffer_intent(&mut self, cx: &mut Context, name: &str, ltime: u64, is_leave: bool) -> bool {
        // For a member of the last run, the intent may change whether it is presumed to have failed or left.
        self.inherited_failures.change_count += u64::from(self.was_alive_in_last_run(name));
        if is_leave
            && (self.reaped_to_redial.apply_leave_intent(name, ltime)
                | self.inherited_failures.apply_leave_intent(name, ltime))
        {
            self.write_unlisted_to_snapshot(cx, [name]);
        }

        let intent = BufferedIntent {
            ltime,
            is_leave,
            is_leave_complete: false,
            received_at: cx.now,
        };
        let is_full = self.buffered_intents.len() >= MAX_RECENT_INTENTS;
        match self.buffered_intents.get_mut(name) {
            Some(known) if ltime <= known.ltime => return false,
            Some(known) => *known = intent,
            None if is_full => {
                cx.log_refusal(format_args!(
                    "an intent for {name}: {MAX_RECENT_INTENTS} intents are already buffered"
                ));
                return false;
            }
            None => {
                self.buffered_intents.insert(name.into(), intent);
            }
        }
        true
    }

    /// Buffers a push/pull's report that an unlisted node has completed its leave.
    pub fn buffer_completed_leave(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        self.buffer_intent(cx, name, ltime, true);
        let known = self.buffered_intents.get_mut(name);
        if let Some(known) = known.filter(|known| known.ltime == ltime) {
            known.is_leave = true;
            known.is_leave_complete = true;
        }
    }
}
