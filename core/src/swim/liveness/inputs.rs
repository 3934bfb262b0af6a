//! Dispatches the entries of a peer's member list, the answers to this component's own pings, and its timers.

use std::sync::Arc;

use super::Liveness;
use crate::addr::RawAddr;
use crate::swim::members::{Facts, State};
use crate::swim::pending::{Purpose, StreamPingResult};
use crate::swim::suspects::reminders;
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::wire::message::{Ack, Alive, PushNodeState};

impl Liveness {
    /// Merges a peer's member list. With `is_catching_up`, the cluster knows its entries already, so new members are
    /// not broadcast.
    pub fn merge_list(&mut self, cx: &mut Context<'_>, nodes: &[PushNodeState<'_>], is_catching_up: bool) {
        self.is_catching_up = is_catching_up;
        for node in nodes {
            match node.state {
                0 => self.handle_alive(cx, &alive_message(node)),
                3 => self.handle_dead(cx, node.name, node.incarnation, node.name),
                _ => self.merge_accused(cx, node),
            }
        }
        self.is_catching_up = false;
    }

    /// Suspects a member that a peer lists as suspect or dead. Even a dead one gets the chance to refute.
    fn merge_accused(&mut self, cx: &mut Context<'_>, node: &PushNodeState<'_>) {
        let is_suspect = node.state == State::Suspect.code();
        if is_suspect
            && self.view.members.find(node.name).is_none()
            && let Some(addr) = RawAddr::from_bytes(node.addr)
        {
            cx.delegate.unknown_suspect(Facts {
                name: node.name.into(),
                addr,
                port: node.port,
                meta: node.meta.into(),
                vsn: [0; 6],
            });
        }
        // A suspicion in this node's name counts as a confirmation, which all members broadcast again. An
        // overloaded node does not add to that traffic.
        if is_suspect && !cx.is_me(node.name) && cx.slowness.is_overloaded(cx.now, &self.view.members) {
            return;
        }

        self.accuse(cx, &cx.config.facts.suspect(node.name, node.incarnation));
        if node.state == State::Dead.code() {
            self.suspects.verify_reported_death(cx, &mut self.view, node.name);
        }
    }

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

fn alive_message<'a>(node: &PushNodeState<'a>) -> Alive<'a> {
    Alive {
        incarnation: node.incarnation,
        node: node.name,
        addr: node.addr,
        port: node.port,
        meta: node.meta,
        vsn: node.vsn,
        reached: false,
    }
}
