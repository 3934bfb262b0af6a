//! Routes the results of commands and pings, and the replies to running queries, to the tasks that wait for
//! them.

use std::collections::{BTreeMap, HashMap};

use tokio::sync::oneshot;

use crate::queue::{self, Offered};
use fyrd_core::endpoint::{PingError, PingId, PingReport};
use fyrd_core::node::CommandId;
use fyrd_core::serf::{Answer, QueryKey, QueryStatus, QueryUpdate, QueryUpdateKind};

/// The maximum number of commands that may await their result. A join can take minutes, so many may
/// accumulate.
const COMMANDS_IN_FLIGHT_MAX: usize = 4096;

/// The maximum number of unread acks and responses that are queued for one query. In a large cluster, acks
/// arrive in bursts, and a dropped one is not delivered again.
const QUERY_REPLIES_MAX: usize = 4096;

/// The maximum total size of the unread responses to one query. Only responses above 64 KiB can reach it.
const QUERY_REPLY_BYTES_MAX: usize = 256 << 20;

/// The queue of replies to a query. It closes when the query has finished.
pub type QueryReplies = queue::Receiver<QueryReply>;

/// What a member has sent in reply to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryReply {
    /// The member has received the query.
    Ack {
        /// The name of the member.
        from: String,
    },
    /// The member has responded.
    Response {
        /// The name of the member.
        from: String,
        /// The content of the response.
        payload: Vec<u8>,
    },
    /// The member reports why it has not responded.
    Status(QueryStatus),
}

pub(super) type QueryReplySender = queue::Sender<QueryReply>;

pub(super) type PingResultSender = oneshot::Sender<Result<PingReport, PingError>>;

/// Creates the queue for the replies to one query.
pub(super) fn query_reply_queue() -> (QueryReplySender, QueryReplies) {
    queue::weighted(QUERY_REPLY_BYTES_MAX, |answer| {
        let bytes = match answer {
            QueryReply::Response { payload, .. } => payload.len(),
            QueryReply::Ack { .. } => 0,
            // Members send few statuses. They weigh little, so that they do not displace responses.
            QueryReply::Status(_) => return size_of::<QueryReply>(),
        };
        bytes.max(QUERY_REPLY_BYTES_MAX / QUERY_REPLIES_MAX)
    })
}

/// The reply channels of all commands, queries and pings that are in progress.
#[derive(Debug, Default)]
pub(super) struct PendingCalls {
    last_command_id: u64,
    /// The result channel of each pending command, and its reply queue if the command starts a query.
    commands: HashMap<CommandId, (oneshot::Sender<Answer>, Option<QueryReplySender>)>,
    /// The reply queue of each running query.
    queries: BTreeMap<QueryKey, QueryReplySender>,
    pings: BTreeMap<PingId, PingResultSender>,
}

impl PendingCalls {
    /// Registers a command's result channel, and returns the command's id. If too many commands are pending,
    /// sends an error to the channel and returns `None`.
    pub fn add_command(
        &mut self,
        caller: oneshot::Sender<Answer>,
        replies: Option<QueryReplySender>,
    ) -> Option<CommandId> {
        if self.commands.len() >= COMMANDS_IN_FLIGHT_MAX {
            let _ = caller.send(Answer::Failed("too many commands are pending".to_owned()));
            return None;
        }
        self.last_command_id += 1;
        let id = CommandId(self.last_command_id);
        self.commands.insert(id, (caller, replies));
        Some(id)
    }

    /// Sends the result of a command to its caller. The result of starting a query contains the query's key,
    /// under which its reply queue is then registered.
    pub fn finish_command(&mut self, id: CommandId, answer: Answer) {
        let Some((caller, replies)) = self.commands.remove(&id) else {
            return;
        };
        if let (Some(replies), Answer::QueryStarted { ltime, id }) = (replies, &answer) {
            self.queries.insert((*ltime, *id), replies);
        }
        // An error means that the caller is gone.
        let _ = caller.send(answer);
    }

    pub fn add_ping(&mut self, started: Result<PingId, PingError>, caller: PingResultSender) {
        match started {
            Ok(id) => {
                self.pings.insert(id, caller);
            }
            Err(error) => {
                let _ = caller.send(Err(error));
            }
        }
    }

    pub fn end_ping(&mut self, id: PingId, report: PingReport) {
        if let Some(caller) = self.pings.remove(&id) {
            let _ = caller.send(Ok(report));
        }
    }

    /// Forwards an ack or a response to the query's reply queue, or closes the queue when the query has
    /// finished.
    pub fn handle_query_update(&mut self, update: QueryUpdate) {
        let key = (update.ltime, update.id);
        match update.kind {
            QueryUpdateKind::Ack { from } => self.forward_query_reply(key, QueryReply::Ack { from }),
            QueryUpdateKind::Response { from, payload } => {
                self.forward_query_reply(key, QueryReply::Response { from, payload })
            }
            // The end of a query is signalled by closing its queue, which works even if the queue is full.
            QueryUpdateKind::Done => {
                self.queries.remove(&key);
            }
        }
    }

    pub fn forward_query_reply(&mut self, key: QueryKey, reply: QueryReply) {
        if self.queries.get(&key).map(|replies| replies.offer(reply)) == Some(Offered::Closed) {
            self.queries.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::error::TryRecvError;

    use super::*;

    const KEY: QueryKey = (1, 7);

    fn update((ltime, id): QueryKey, kind: QueryUpdateKind) -> QueryUpdate {
        QueryUpdate { ltime, id, kind }
    }

    fn ack(key: QueryKey) -> QueryUpdate {
        update(key, QueryUpdateKind::Ack { from: "a".into() })
    }

    /// Registers a query command, completes it with `answer`, and returns its reply queue.
    fn register_query(callers: &mut PendingCalls, answer: Answer) -> QueryReplies {
        let (caller, mut answered) = oneshot::channel();
        let (replies, answers) = query_reply_queue();
        let id = callers.add_command(caller, Some(replies)).unwrap();
        callers.finish_command(id, answer.clone());
        assert_eq!(answered.try_recv(), Ok(answer));
        answers
    }

    fn with_running_query() -> (PendingCalls, QueryReplies) {
        let mut callers = PendingCalls::default();
        let (ltime, id) = KEY;
        let answers = register_query(&mut callers, Answer::QueryStarted { ltime, id });
        (callers, answers)
    }

    #[test]
    fn a_caller_gets_only_the_replies_to_its_own_query() {
        let (mut callers, mut answers) = with_running_query();

        callers.handle_query_update(ack((1, 8)));
        callers.handle_query_update(ack(KEY));
        callers.handle_query_update(update(KEY, QueryUpdateKind::Done));
        callers.handle_query_update(ack(KEY));

        assert_eq!(answers.try_recv(), Ok(QueryReply::Ack { from: "a".into() }));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
        assert!(callers.queries.is_empty());
    }

    #[test]
    fn a_slow_caller_can_miss_answers_but_not_the_end_of_a_query() {
        let (mut callers, mut answers) = with_running_query();
        for _ in 0..QUERY_REPLIES_MAX + 3 {
            callers.handle_query_update(ack(KEY));
        }
        callers.handle_query_update(update(KEY, QueryUpdateKind::Done));

        let mut count = 0;
        while answers.try_recv().is_ok() {
            count += 1;
        }
        assert_eq!((count, answers.take_lost()), (QUERY_REPLIES_MAX, 3));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[test]
    fn queued_query_responses_are_limited_by_total_size() {
        let (mut callers, answers) = with_running_query();
        let from = || "a".to_owned();
        for _ in 0..QUERY_REPLIES_MAX {
            // The operating system allocates zeroed pages lazily, so this uses little memory.
            let payload = vec![0; 1 << 20];
            callers.handle_query_update(update(
                KEY,
                QueryUpdateKind::Response {
                    from: from(),
                    payload,
                },
            ));
        }

        let lost = QUERY_REPLIES_MAX - (QUERY_REPLY_BYTES_MAX >> 20);
        assert_eq!(answers.take_lost(), lost as u64);
    }

    #[test]
    fn a_refused_or_abandoned_query_leaks_no_reply_queue() {
        let (mut callers, answers) = with_running_query();
        drop(answers);
        callers.handle_query_update(ack(KEY));
        let mut answers = register_query(&mut callers, Answer::Failed("too long".into()));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
        assert!(callers.queries.is_empty() && callers.commands.is_empty());
    }
}
