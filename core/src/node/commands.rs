//! Executes user commands. Some of them complete only once their broadcast has been sent, or their event stored.

use std::time::Duration;

use tracing::warn;

use super::event_waits::{AcceptedEvent, EventProgress};
use super::leave::{Broadcast, Leave, Step};
use super::{CommandId, Node};
use crate::serf::KeyQueryOwner;
use crate::serf::{Answer, Command, NoAnswer, QueryKey, Tags};
use crate::swim::queue::Token;
use crate::time::Time;
use crate::wire::rotation::Extras;

/// The first version of the Serf protocol that has queries.
const MIN_PROTOCOL_WITH_QUERIES: u8 = 4;

/// A command that waits for a broadcast. The command is answered when the broadcast has been sent, or at the
/// deadline.
#[derive(Debug)]
pub(super) struct BroadcastWait {
    token: Token,
    pub deadline: Time,
    command: CommandId,
    timeout_error: &'static str,
}

impl Node {
    /// False if the node speaks a protocol version that predates queries.
    #[doc(hidden)]
    pub fn supports_queries(&self) -> bool {
        self.serf.config().protocol >= MIN_PROTOCOL_WITH_QUERIES
    }

    pub(crate) fn decline_query(&mut self, now: Time, query: QueryKey, reason: NoAnswer, is_final: bool) {
        self.serf.decline_query(query, reason, is_final);
        self.finish_input(now);
    }

    /// Makes the node queue its own user events until it has joined the cluster.
    pub(crate) fn queue_events_until_joined(&mut self, has_seeds: bool) {
        self.serf.queue_events_until_joined(has_seeds);
    }

    /// Sends the queued user events now, except those that the snapshot keeps for the next run.
    pub(crate) fn flush_queued_events(&mut self, now: Time) {
        self.serf
            .flush_queued_events(now, self.output_hold.is_recording());
        self.swim.flush_events(&mut self.shared.at(now, &mut self.serf));
        // The next run needs the time of the last contact.
        self.serf.record_install(now);
        self.finish_input(now);
    }

    /// The number of this node's user events that are queued until it has joined the cluster.
    #[doc(hidden)]
    pub fn events_awaiting_join_count(&self) -> usize {
        self.serf.events_awaiting_join_count()
    }

    pub(crate) fn set_receive_delay(&mut self, delay: Duration) {
        self.serf.set_receive_delay(delay);
    }

    pub(super) fn start_command(&mut self, now: Time, id: CommandId, command: Command) {
        match command {
            Command::Join { targets, ignore_old } => self.serf.join(id, targets, ignore_old),
            Command::JoinSeeds { targets, ignore_old } => self.serf.join_seeds(id, targets, ignore_old),
            Command::Leave => self.begin_leave(now, id),
            Command::Settle => self.output_hold.complete_when_stored(id),
            Command::ForceLeave { name, prune } => {
                let token = self.next_token();
                let has_peers = self.serf.force_leave(now, &name, prune, token);
                self.complete_after_broadcast(
                    now,
                    id,
                    has_peers.then_some(token),
                    "timed out broadcasting node removal",
                );
            }
            Command::SetTags(tags) => self.set_tags(now, id, tags),
            Command::UserEvent {
                name,
                payload,
                coalesce,
            } => self.send_user_event(now, id, name, payload, coalesce),
            Command::Query(_) | Command::Ask { .. } | Command::Keys { .. } if !self.supports_queries() => {
                self.answer_command(id, Answer::Failed("Feature not supported".to_owned()));
            }
            Command::Query(params) => {
                let started = self.serf.query(now, &params);
                self.answer_command(id, started.map_or_else(Answer::Failed, Answer::query_started));
            }
            Command::Ask { member, payload } => {
                let started = self.serf.send_request(now, &member, payload);
                self.answer_command(id, started.map_or_else(Answer::Failed, Answer::query_started));
            }
            Command::Keys { op, key } => {
                let owner = KeyQueryOwner::User(id);
                self.serf.key_query(now, owner, op, &key, &Extras::default());
            }
            Command::Respond {
                ltime,
                id: query,
                payload,
            } => {
                let sent = self.serf.respond((ltime, query), &payload);
                self.answer_command(id, sent.map_or_else(Answer::Failed, |()| Answer::Done));
            }
        }
    }

    fn send_user_event(&mut self, now: Time, id: CommandId, name: String, payload: Vec<u8>, coalesce: bool) {
        self.send_early_events(now);
        if let Err(reason) = self.serf.user_event(&name, &payload, coalesce) {
            self.answer_command(id, Answer::Failed(reason));
            return;
        }
        if !self.serf.config().records {
            self.answer_command(id, Answer::Done);
            return;
        }

        let event = AcceptedEvent {
            command: id,
            name,
            payload,
            commit: self.output_hold.request_flush(now),
        };
        self.event_waits.push(now, event, self.event_progress());
    }

    /// Sends the events whose wait for the join is over.
    pub(super) fn send_early_events(&mut self, now: Time) {
        self.serf.send_early_events(now);
        self.event_waits.note_progress(self.event_progress());
    }

    fn event_progress(&self) -> EventProgress {
        EventProgress {
            clock: self.serf.event_time(),
            awaiting_join: self.serf.events_awaiting_join_count(),
        }
    }

    /// Completes the commands whose events have been sent.
    pub(super) fn finish_sent_events(&mut self) {
        for command in self.event_waits.take_sent() {
            self.answer_command(command, Answer::Done);
        }
    }

    /// Completes the commands whose events are stored, and fails those whose deadline has passed.
    pub(super) fn finish_event_waits(&mut self, now: Time) {
        let stored_commit = self.output_hold.last_stored_commit();
        let has_store_failed = !self.output_hold.is_recording();
        while let Some((command, answer)) = self.event_waits.poll_answer(now, stored_commit, has_store_failed)
        {
            self.answer_command(command, answer);
        }
    }

    fn set_tags(&mut self, now: Time, id: CommandId, new: Tags) {
        let timeout_error = "timeout waiting for update broadcast";
        // An alive message with new tags would resurrect a node that has announced its leave.
        if self.serf.is_leaving() {
            self.answer_command(id, Answer::Failed(timeout_error.to_owned()));
            return;
        }

        match self.encode_tags(&new) {
            Ok(meta) => {
                self.tags = new;
                // Nothing has changed, so there is nothing to announce.
                if self.swim.own_record().is_some_and(|me| *me.facts.meta == *meta) {
                    self.answer_command(id, Answer::Done);
                    return;
                }
                let token = self.next_token();
                self.swim
                    .set_meta(&mut self.shared.at(now, &mut self.serf), meta, token);
                // Do not wait if no member can reach this node. It announces its tags once it is reachable
                // again.
                let has_peers = self.swim.has_peers() && !self.swim.members().is_withdrawn;
                self.complete_after_broadcast(now, id, has_peers.then_some(token), timeout_error);
            }
            Err(reason) => self.answer_command(id, Answer::Failed(reason)),
        }
    }

    fn begin_leave(&mut self, now: Time, command: CommandId) {
        if let Some(leave) = &mut self.leave {
            if !leave.add_command(command) {
                self.answer_command(command, Answer::Done);
            }
            return;
        }
        self.output_hold.begin_leave();
        self.swim
            .gateway_mut()
            .send_away(&mut self.shared.at(now, &mut self.serf), true);
        self.swim.begin_leave(&mut self.shared.at(now, &mut self.serf));
        self.serf
            .flush_queued_events(now, self.output_hold.is_recording());
        if self.serf.is_losing_name_vote() {
            self.leave_unannounced(now, command);
            return;
        }
        let token = self.next_token();
        let has_peers = self.serf.begin_leave(now, token);
        let intent = self.pending_broadcast(now, has_peers.then_some(token));
        self.leave = Some(Leave::new(command, intent));
    }

    /// Completes a leave that only the snapshot records. Its messages name no address, so members would apply
    /// them to the other node with this name.
    fn leave_unannounced(&mut self, now: Time, command: CommandId) {
        warn!(
            target: "serf",
            "Not announcing the leave, because members list another host as {}. Give this host a unique name \
             with -node",
            self.serf.own_facts().name
        );
        self.serf.begin_unannounced_leave(now);
        self.swim.flush_events(&mut self.shared.at(now, &mut self.serf));
        self.serf.end_leave();
        self.leave = Some(Leave::finished());
        self.answer_command(command, Answer::Done);
    }

    pub(super) fn continue_leave(&mut self, now: Time, finished: &[Token]) {
        if self.leave.is_none() {
            return;
        }

        // If all other members leave at the same time, none can receive a broadcast, so do not wait for it.
        let is_alone = !self.swim.has_peers();
        let has_ended = |token| is_alone || finished.contains(&token);

        while let Some(leave) = &mut self.leave
            && let Some(step) = leave.next_step(now, has_ended)
        {
            match step {
                Step::BroadcastDead => {
                    let token = self.next_token();
                    let has_peers = self.swim.has_peers();
                    self.swim.leave(&mut self.shared.at(now, &mut self.serf), token);
                    let death = self.pending_broadcast(now, has_peers.then_some(token));
                    if let Some(leave) = &mut self.leave {
                        leave.await_dead_message(death);
                    }
                }
                Step::Propagate => {
                    leave.await_propagation(now + self.serf.config().profile.serf.leave_propagate_delay)
                }
                Step::End(commands) => {
                    if let Some(intent) = self.serf.leave_intent_to_repeat() {
                        self.swim
                            .repeat_leave(&mut self.shared.at(now, &mut self.serf), &intent);
                    }
                    self.serf.end_leave();
                    for command in commands {
                        self.answer_command(command, Answer::Done);
                    }
                }
            }
        }
    }

    /// Pairs the token of a broadcast that has just been queued with its deadline.
    fn pending_broadcast(&self, now: Time, token: Option<Token>) -> Broadcast {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        Broadcast { token, deadline }
    }

    /// Completes a command once the broadcast with `token` has been sent, or fails it with `timeout_error`.
    /// Without a token there is no peer to send to, and the command completes at once.
    fn complete_after_broadcast(
        &mut self,
        now: Time,
        command: CommandId,
        token: Option<Token>,
        timeout_error: &'static str,
    ) {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        match token {
            Some(token) => self.broadcast_waits.push(BroadcastWait {
                token,
                deadline,
                command,
                timeout_error,
            }),
            None => self.answer_command(command, Answer::Done),
        }
    }

    /// Completes the commands whose broadcast is in `finished`, and fails those whose deadline has passed.
    pub(super) fn finish_broadcast_waits(&mut self, now: Time, finished: &[Token]) {
        let mut answers = Vec::new();
        self.broadcast_waits.retain(|wait| {
            let answer = if finished.contains(&wait.token) {
                Answer::Done
            } else if wait.deadline <= now {
                Answer::Failed(wait.timeout_error.to_owned())
            } else {
                return true;
            };
            answers.push((wait.command, answer));
            false
        });
        for (command, answer) in answers {
            self.answer_command(command, answer);
        }
    }

    /// Returns a new token, by which the broadcast queue reports that a broadcast has been sent.
    pub(super) fn next_token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    fn answer_command(&mut self, id: CommandId, answer: Answer) {
        self.serf.answer(id, answer);
    }
}
