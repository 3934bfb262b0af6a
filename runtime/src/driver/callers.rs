//! Passes answers to the callers that wait for them: the answers to commands, and those to running queries.

use std::collections::{BTreeMap, HashMap};

use tokio::sync::oneshot;

use crate::queue::{self, Offered};
use fyrd_core::endpoint::{PingError, PingId, PingReport};
use fyrd_core::node::CommandId;
use fyrd_core::serf::{Answer, QueryKey, QueryStatus, QueryUpdate, QueryUpdateKind};

/// The maximum number of commands that wait for their answer. A join may take minutes, and each caller waits for its
/// own.
const COMMANDS_IN_FLIGHT: usize = 4096;

/// The maximum number of acknowledgements and answers that wait for a reader, for each query. The acknowledgements of a
/// large cluster come in bursts, and none of them comes twice.
const QUERY_ANSWERS_WAITING: usize = 4096;

/// The maximum size of the answers that wait for a reader, for each query. Only answers above 64 KiB can reach it.
const QUERY_ANSWERS_BYTES: usize = 256 << 20;

/// The replies to a query. The queue ends when the query is over.
pub type QueryAnswers = queue::Receiver<QueryReply>;

/// What a member has sent in reply to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryReply {
    /// The member has received the query.
    Ack {
        /// The name of the member.
        from: String,
    },
    /// The member has answered.
    Response {
        /// The name of the member.
        from: String,
        /// The answer.
        payload: Vec<u8>,
    },
    /// The member tells why it has not answered.
    Status(QueryStatus),
}

pub(super) type Asker = queue::Sender<QueryReply>;

pub(super) type Pinger = oneshot::Sender<Result<PingReport, PingError>>;

/// Creates the queue for the answers to one query.
pub(super) fn answers() -> (Asker, QueryAnswers) {
    queue::weighed(QUERY_ANSWERS_BYTES, |answer| {
        let bytes = match answer {
            QueryReply::Response { payload, .. } => payload.len(),
            QueryReply::Ack { .. } => 0,
            // A member sends few of them, and they must not take the place of answers.
            QueryReply::Status(_) => return size_of::<QueryReply>(),
        };
        bytes.max(QUERY_ANSWERS_BYTES / QUERY_ANSWERS_WAITING)
    })
}

/// The callers that wait for an answer.
#[derive(Debug, Default)]
pub(super) struct Callers {
    last_command: u64,
    /// Callers whose commands are not answered yet, each with the queue for the answers to its query.
    commands: HashMap<CommandId, (oneshot::Sender<Answer>, Option<Asker>)>,
    /// The callers of running queries.
    queries: BTreeMap<QueryKey, Asker>,
    pings: BTreeMap<PingId, Pinger>,
}

impl Callers {
    /// Adds the caller of a command and returns the command's number. If too many commands are waiting, the caller gets
    /// an error.
    pub fn add(&mut self, caller: oneshot::Sender<Answer>, asker: Option<Asker>) -> Option<CommandId> {
        if self.commands.len() >= COMMANDS_IN_FLIGHT {
            let _ = caller.send(Answer::Failed("too many commands are pending".to_owned()));
            return None;
        }
        self.last_command += 1;
        let id = CommandId(self.last_command);
        self.commands.insert(id, (caller, asker));
        Some(id)
    }

    /// Passes the answer to the caller of a command. For a query, this answer contains the query's key, which
    /// identifies the later answers.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        let Some((caller, asker)) = self.commands.remove(&id) else {
            return;
        };
        if let (Some(asker), Answer::QueryStarted { ltime, id }) = (asker, &answer) {
            self.queries.insert((*ltime, *id), asker);
        }
        // An error means that the caller is gone.
        let _ = caller.send(answer);
    }

    pub fn add_ping(&mut self, started: Result<PingId, PingError>, caller: Pinger) {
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

    /// Passes on an acknowledgement or an answer to a query.
    pub fn update(&mut self, update: QueryUpdate) {
        let key = (update.ltime, update.id);
        match update.kind {
            QueryUpdateKind::Ack { from } => self.reply(key, QueryReply::Ack { from }),
            QueryUpdateKind::Response { from, payload } => {
                self.reply(key, QueryReply::Response { from, payload })
            }
            // The end of a query closes the queue. So it needs no room, and the queue may be full.
            QueryUpdateKind::Done => {
                self.queries.remove(&key);
            }
        }
    }

    pub fn reply(&mut self, key: QueryKey, reply: QueryReply) {
        if self.queries.get(&key).map(|asker| asker.offer(reply)) == Some(Offered::Closed) {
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

    /// Adds the caller of a query, and answers the query's command.
    fn ask(callers: &mut Callers, answer: Answer) -> QueryAnswers {
        let (caller, mut answered) = oneshot::channel();
        let (asker, answers) = answers();
        let id = callers.add(caller, Some(asker)).unwrap();
        callers.answer(id, answer.clone());
        assert_eq!(answered.try_recv(), Ok(answer));
        answers
    }

    fn started() -> (Callers, QueryAnswers) {
        let mut callers = Callers::default();
        let (ltime, id) = KEY;
        let answers = ask(&mut callers, Answer::QueryStarted { ltime, id });
        (callers, answers)
    }

    #[test]
    fn each_caller_gets_the_answers_to_its_query() {
        let (mut callers, mut answers) = started();
        callers.update(ack((1, 8)));
        callers.update(ack(KEY));
        callers.update(update(KEY, QueryUpdateKind::Done));
        callers.update(ack(KEY));
        assert_eq!(answers.try_recv(), Ok(QueryReply::Ack { from: "a".into() }));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
        assert!(callers.queries.is_empty());
    }

    #[test]
    fn a_slow_caller_can_miss_answers_but_not_the_end_of_a_query() {
        let (mut callers, mut answers) = started();
        for _ in 0..QUERY_ANSWERS_WAITING + 3 {
            callers.update(ack(KEY));
        }
        callers.update(update(KEY, QueryUpdateKind::Done));
        let mut count = 0;
        while answers.try_recv().is_ok() {
            count += 1;
        }
        assert_eq!((count, answers.take_lost()), (QUERY_ANSWERS_WAITING, 3));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[test]
    fn large_answers_that_wait_are_limited_by_their_size() {
        let (mut callers, answers) = started();
        let from = || "a".to_owned();
        for _ in 0..QUERY_ANSWERS_WAITING {
            // The system gives such memory only when it is used.
            let payload = vec![0; 1 << 20];
            callers.update(update(
                KEY,
                QueryUpdateKind::Response {
                    from: from(),
                    payload,
                },
            ));
        }
        let lost = QUERY_ANSWERS_WAITING - (QUERY_ANSWERS_BYTES >> 20);
        assert_eq!(answers.take_lost(), lost as u64);
    }

    #[test]
    fn refused_queries_and_gone_callers_are_forgotten() {
        let (mut callers, answers) = started();
        drop(answers);
        callers.update(ack(KEY));
        let mut answers = ask(&mut callers, Answer::Failed("too long".into()));
        assert_eq!(answers.try_recv(), Err(TryRecvError::Disconnected));
        assert!(callers.queries.is_empty() && callers.commands.is_empty());
    }
}
