//! The `event` requests of a client that are not answered yet.
//!
//! An event succeeds once it is stored or sent. The client's next events are accepted meanwhile, so that they share the
//! snapshot's flushes. Answers keep the order of the requests.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use super::outbox::{Outbox, Reply};
use fyrd_runtime::problem::Problem;

/// The result of a user event, which comes once the event is stored or sent.
pub type EventOutcome = Pin<Box<dyn Future<Output = Result<(), Problem>>>>;

/// The number of unanswered events at which the agent stops reading a client's requests.
const RPC_UNANSWERED_EVENTS_MAX: usize = 512;

/// The unanswered events of one client, oldest first.
#[derive(Default)]
pub(super) struct UnansweredEvents {
    events: VecDeque<UnansweredEvent>,
}

struct UnansweredEvent {
    reply: Reply,
    outcome: EventOutcome,
}

/// The answer to an event, ready for the outbox.
pub(super) struct EventAnswer {
    reply: Reply,
    result: Result<(), Problem>,
}

impl UnansweredEvents {
    /// Adds an event once the agent has accepted or refused it. Earlier events are answered meanwhile.
    pub async fn add(
        &mut self,
        reply: &Reply,
        accepting: impl Future<Output = EventOutcome>,
    ) -> Result<(), Problem> {
        self.answer_until(RPC_UNANSWERED_EVENTS_MAX - 1, &reply.outbox)
            .await?;

        let mut accepting = std::pin::pin!(accepting);
        loop {
            let step = async {
                tokio::select! {
                    biased;
                    answer = self.next_answer() => Step::Answered(answer),
                    outcome = &mut accepting => Step::Accepted(outcome),
                }
            };
            match reply.outbox.flush_if_slow(step).await? {
                Step::Answered(answer) => answer.buffer().await?,
                Step::Accepted(outcome) => {
                    let reply = reply.clone();
                    self.events.push_back(UnansweredEvent { reply, outcome });
                    return Ok(());
                }
            }
        }
    }

    /// Waits for the answer to the oldest event, or forever if there is none. Cancel safe.
    pub async fn next_answer(&mut self) -> EventAnswer {
        poll_fn(|cx| self.poll_answer(cx)).await
    }

    /// Buffers the answers that need no wait.
    pub async fn answer_finished(&mut self) -> Result<(), Problem> {
        while let Poll::Ready(answer) = poll_fn(|cx| Poll::Ready(self.poll_answer(cx))).await {
            answer.buffer().await?;
        }
        Ok(())
    }

    /// Waits for all events, and buffers their answers.
    pub async fn answer_all(&mut self, outbox: &Outbox) -> Result<(), Problem> {
        self.answer_until(0, outbox).await
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    async fn answer_until(&mut self, remaining: usize, outbox: &Outbox) -> Result<(), Problem> {
        while self.events.len() > remaining {
            outbox.flush_if_slow(self.next_answer()).await?.buffer().await?;
        }
        Ok(())
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<EventAnswer> {
        let Some(oldest) = self.events.front_mut() else {
            return Poll::Pending;
        };
        let result = ready!(oldest.outcome.as_mut().poll(cx));
        let reply = oldest.reply.clone();
        self.events.pop_front();
        Poll::Ready(EventAnswer { reply, result })
    }
}

impl EventAnswer {
    pub async fn buffer(self) -> Result<(), Problem> {
        self.reply.acknowledge_buffered(self.result).await
    }
}

/// What happens first while an event waits to be accepted.
enum Step {
    Answered(EventAnswer),
    Accepted(EventOutcome),
}
