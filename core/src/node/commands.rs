//! Carries out the commands of a user. Some of them are answered only when their broadcast has been sent.

use super::leave::{Broadcast, Leave, Step};
use super::{CommandId, Node};
use crate::serf::{Answer, Command, NoAnswer, QueryKey, Tags};
use crate::swim::queue::Token;
use crate::time::Time;

/// The first version of the Serf protocol that has queries.
const QUERY_PROTOCOL: u8 = 4;

/// A command that waits for a broadcast. The command is answered when the broadcast has been sent, or at the
/// deadline.
#[derive(Debug)]
pub(super) struct Wait {
    token: Token,
    pub deadline: Time,
    command: CommandId,
    timed_out: &'static str,
}

impl Node {
    /// Reports that all handlers of a query have finished. If none has answered, the asker is told, and stops
    /// asking this node. Without this call it asks until its timeout, which costs a few datagrams.
    pub fn finish_query(&mut self, now: Time, query: QueryKey) {
        self.decline_query(now, query, NoAnswer::Silent, true);
    }

    pub(crate) fn decline_query(&mut self, now: Time, query: QueryKey, reason: NoAnswer, is_final: bool) {
        self.serf.decline_query(query, reason, is_final);
        self.collect(now);
    }

    pub(crate) fn queue_early_events(&mut self, has_seeds: bool) {
        self.serf.queue_early_events(has_seeds);
    }

    pub(crate) fn flush_early_events(&mut self, now: Time) {
        self.serf.flush_early_events(now);
        self.swim.flush_events(&mut self.shared.at(now, &mut self.serf));
        self.collect(now);
    }

    /// The number of this node's user events that wait for its join.
    #[doc(hidden)]
    pub fn early_events(&self) -> usize {
        self.serf.early_event_count()
    }

    pub(super) fn handle_command(&mut self, now: Time, id: CommandId, command: Command) {
        match command {
            Command::Join { targets, ignore_old } => self.serf.join(id, targets, ignore_old),
            Command::Leave => self.begin_leave(now, id),
            Command::Settle => self.hold.settle(id),
            Command::ForceLeave { name, prune } => {
                let token = self.token();
                let heard = self.serf.force_leave(now, &name, prune, token);
                self.wait(
                    now,
                    id,
                    heard.then_some(token),
                    "timed out broadcasting node removal",
                );
            }
            Command::SetTags(tags) => self.set_tags(now, id, tags),
            Command::UserEvent {
                name,
                payload,
                coalesce,
            } => {
                self.serf.send_early_events(now);
                let sent = self.serf.user_event(&name, &payload, coalesce);
                self.answer(id, sent.map_or_else(Answer::Failed, |()| Answer::Done));
            }
            Command::Query(_) | Command::Ask { .. } | Command::Keys { .. }
                if self.serf.config().protocol < QUERY_PROTOCOL =>
            {
                self.answer(id, Answer::Failed("Feature not supported".to_owned()));
            }
            Command::Query(params) => {
                let started = self.serf.query(now, &params);
                self.answer(id, started.map_or_else(Answer::Failed, Answer::query_started));
            }
            Command::Ask { member, payload } => {
                let started = self.serf.ask(now, &member, payload);
                self.answer(id, started.map_or_else(Answer::Failed, Answer::query_started));
            }
            Command::Keys { op, key } => self.serf.key_query(now, id, op, &key),
            Command::Respond {
                ltime,
                id: query,
                payload,
            } => {
                let sent = self.serf.respond((ltime, query), &payload);
                self.answer(id, sent.map_or_else(Answer::Failed, |()| Answer::Done));
            }
        }
    }

    fn set_tags(&mut self, now: Time, id: CommandId, new: Tags) {
        let timed_out = "timeout waiting for update broadcast";
        // An alive message with new tags would bring back a node that has announced its leave.
        if self.serf.is_leaving() {
            self.answer(id, Answer::Failed(timed_out.to_owned()));
            return;
        }
        match self.write_tags(&new) {
            Ok(meta) => {
                self.tags = new;
                // Nothing has changed, so there is nothing to announce.
                if self.swim.own_record().is_some_and(|me| *me.facts.meta == *meta) {
                    self.answer(id, Answer::Done);
                    return;
                }
                let token = self.token();
                self.swim
                    .set_meta(&mut self.shared.at(now, &mut self.serf), meta, token);
                // A node that no member reaches announces its tags when it is back.
                let heard = self.swim.has_peers() && !self.swim.members().is_withdrawn;
                self.wait(now, id, heard.then_some(token), timed_out);
            }
            Err(reason) => self.answer(id, Answer::Failed(reason)),
        }
    }

    fn begin_leave(&mut self, now: Time, command: CommandId) {
        if let Some(leave) = &mut self.leave {
            if !leave.add(command) {
                self.answer(command, Answer::Done);
            }
            return;
        }
        self.hold.leave();
        self.swim
            .send_guests_away(&mut self.shared.at(now, &mut self.serf), true);
        self.swim.hurry(&mut self.shared.at(now, &mut self.serf));
        let token = self.token();
        let heard = self.serf.begin_leave(now, token);
        let intent = self.broadcast(now, heard.then_some(token));
        self.leave = Some(Leave::new(command, intent));
    }

    pub(super) fn continue_leave(&mut self, now: Time, finished: &[Token]) {
        if self.leave.is_none() {
            return;
        }
        // If all other members leave at the same time, no member is left to receive a broadcast.
        let is_alone = !self.swim.has_peers();
        let has_ended = |token| is_alone || finished.contains(&token);
        while let Some(leave) = &mut self.leave
            && let Some(step) = leave.step(now, has_ended)
        {
            match step {
                Step::DeclareDeath => {
                    let token = self.token();
                    let heard = self.swim.has_peers();
                    self.swim.leave(&mut self.shared.at(now, &mut self.serf), token);
                    let death = self.broadcast(now, heard.then_some(token));
                    if let Some(leave) = &mut self.leave {
                        leave.die(death);
                    }
                }
                Step::Spread => leave.spread(now + self.serf.config().profile.serf.leave_propagate_delay),
                Step::End(commands) => {
                    self.serf.end_leave();
                    for command in commands {
                        self.answer(command, Answer::Done);
                    }
                }
            }
        }
    }

    /// Describes a broadcast that has begun, with its deadline.
    fn broadcast(&self, now: Time, token: Option<Token>) -> Broadcast {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        Broadcast { token, deadline }
    }

    /// Answers a command once its broadcast has been sent. Without a token there is no other member, and the
    /// command is answered at once.
    fn wait(&mut self, now: Time, command: CommandId, token: Option<Token>, timed_out: &'static str) {
        let deadline = now + self.serf.config().profile.serf.broadcast_timeout;
        match token {
            Some(token) => self.waits.push(Wait {
                token,
                deadline,
                command,
                timed_out,
            }),
            None => self.answer(command, Answer::Done),
        }
    }

    pub(super) fn end_waits(&mut self, now: Time, finished: &[Token]) {
        let mut answers = Vec::new();
        self.waits.retain(|wait| {
            let answer = if finished.contains(&wait.token) {
                Answer::Done
            } else if wait.deadline <= now {
                Answer::Failed(wait.timed_out.to_owned())
            } else {
                return true;
            };
            answers.push((wait.command, answer));
            false
        });
        for (command, answer) in answers {
            self.answer(command, answer);
        }
    }

    pub(super) fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    fn answer(&mut self, id: CommandId, answer: Answer) {
        self.serf.answer(id, answer);
    }
}
