//! Dispatches the answers to this component's own pings, and its timers.

use std::sync::Arc;

use super::Liveness;
use crate::swim::members::Facts;
use crate::swim::pending::{Purpose, StreamPingResult};
use crate::swim::suspects::reminders;
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::wire::message::Ack;

impl Liveness {
    /// Handles the ack of a ping outside the probe cycle. Returns a member with which this node must then start a
    /// push/pull.
    pub(in crate::swim) fn handle_ack(
        &mut self,
        cx: &mut Context<'_>,
        ack: &Ack<'_>,
    ) -> Option<(SyncReason, Arc<Facts>)> {
        match cx.pending_requests.get(ack.seq_no)? {
            Purpose::Suspect(id) => self.suspects.handle_ack(id, ack.seq_no),
            Purpose::Address(id) => self.disputes.handle_ack(cx, &self.view.members, id),
            Purpose::Return(id) => self.note_reached(cx, id),
            Purpose::AfterPartition => {
                let peer = self
                    .after_partition
                    .handle_ack(cx, &self.view.members, ack.seq_no)?;
                return Some((SyncReason::AfterPartition, peer));
            }
            Purpose::AfterOutage => {
                let peer = self.after_outage.handle_ack(cx, &mut self.view, ack)?;
                return Some((SyncReason::MissingEvents, peer));
            }
            _ => {}
        }
        None
    }

    /// Handles the result of a TCP ping outside the probe cycle.
    pub fn handle_stream_ping_result(
        &mut self,
        cx: &mut Context<'_>,
        seq_no: u32,
        answer: &StreamPingResult,
    ) {
        let members = &self.view.members;
        match cx.pending_requests.get(seq_no) {
            Some(Purpose::Suspect(id)) => self.suspects.handle_check_result(cx, id, seq_no, answer),
            Some(Purpose::Control(id, round)) => {
                cx.pending_requests.close(seq_no);
                if self
                    .suspects
                    .handle_control_result(cx, members, id, round, answer)
                {
                    self.declare_failed(cx, id);
                }
            }
            Some(Purpose::Address(id)) if matches!(answer, StreamPingResult::Ack) => {
                self.disputes.handle_ack(cx, members, id);
            }
            _ => {}
        }
    }

    pub fn handle_timer(&mut self, cx: &mut Context<'_>, timer: Timer) {
        match timer {
            Timer::Suspicion(id) => self.handle_suspicion_timeout(cx, id),
            Timer::PingSuspect(id) => reminders::send(cx, &self.view, &self.suspects, id),
            Timer::Evidence(id) => {
                let has_failed = self.suspects.tick(cx, &mut self.view, id);
                if has_failed {
                    self.declare_failed(cx, id);
                }
            }
            Timer::Dispute(id) => self.tick_dispute(cx, id),
            Timer::Return(id) => self.returns.tick(cx, &self.view.members, id),
            Timer::AfterPartition => {
                let is_over = self.after_partition.tick(cx, &mut self.view, &mut self.returns);
                if is_over {
                    self.end_isolation(cx);
                }
            }
            _ => {}
        }
    }
}
