//! The events of the cluster, as a program gets them.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use fyrd_core::serf::{self, Command, MemberEventKind as ChangeKind, PAST_DEADLINE, QueryKey};
use serde::{Serialize, Serializer};
use tracing::debug;

use super::{Error, Member};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::queue::{self, Next};

/// A cluster event.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Event {
    /// Members have joined, left, failed or changed. [`Agent::members`](super::Agent::members) already returns the new
    /// list.
    Members(Vec<Change>),
    /// A member has sent a user event. Each member gets the event once.
    User(UserEvent),
    /// A member has sent a query, which this program can answer.
    Query(Query),
    /// True if this host seems to be isolated from the cluster. False once it reaches the other members again.
    CutOff(bool),
    /// At least this many events were lost. Either this host was out of contact with the cluster for a while, or the
    /// program reads events too slowly. In the second case, the events that follow are older than the lost ones.
    Lost(u64),
}

/// A change to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Change {
    /// The kind of change.
    #[serde(serialize_with = "as_text")]
    pub kind: ChangeKind,
    /// The member after the change.
    pub member: Member,
}

impl Change {
    /// Creates a change for use in your tests.
    pub fn new(kind: ChangeKind, member: Member) -> Change {
        Change { kind, member }
    }
}

/// A user event. Two events are equal if their names and payloads are.
#[derive(Clone, Debug, Eq, Serialize)]
#[non_exhaustive]
pub struct UserEvent {
    /// The name of the event.
    pub name: String,
    /// The payload of the event.
    pub payload: Vec<u8>,
    /// When the event was sent, in milliseconds of cluster time. A later event has a higher stamp, even if it arrives
    /// first. It is not a time of day.
    pub stamp: u64,
    /// The time from the sending of the event until [`Events`] returned it.
    pub age: Duration,
    /// The name of the member that sent the event. `None` if the event came without one, as from Serf. Its stamp and age
    /// then count from when a Fyrd member first saw it.
    pub sender: Option<String>,
}

impl PartialEq for UserEvent {
    fn eq(&self, other: &UserEvent) -> bool {
        self.name == other.name && self.payload == other.payload
    }
}

impl UserEvent {
    /// Creates an event for use in your tests. To send an event, use [`Agent::user_event`](super::Agent::user_event).
    pub fn new(name: impl Into<String>, payload: impl AsRef<[u8]>) -> UserEvent {
        UserEvent {
            name: name.into(),
            payload: to_vec(payload),
            stamp: 0,
            age: Duration::ZERO,
            sender: None,
        }
    }
}

/// A query from another member, or from this one. Answering is optional.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Query {
    /// The name of the query.
    pub name: String,
    /// The payload of the query.
    pub payload: Vec<u8>,
    /// The name of the member that sent the query.
    pub from: String,
    #[serde(skip)]
    asker: ReplyTarget,
}

/// The callback that receives the answers to a query made with [`Query::new`].
type AnswerCallback = Box<dyn Fn(&[u8]) + Send + Sync>;

/// Where the answer to a query goes.
enum ReplyTarget {
    Member(QueryKey, Handle),
    Test(AnswerCallback),
}

impl fmt::Debug for ReplyTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReplyTarget::Member(..) => "a member",
            ReplyTarget::Test(_) => "a test",
        })
    }
}

impl Query {
    /// Creates a query for use in your tests. `answered` is called with each answer.
    pub fn new(
        name: impl Into<String>,
        payload: impl AsRef<[u8]>,
        answered: impl Fn(&[u8]) + Send + Sync + 'static,
    ) -> Query {
        Query {
            name: name.into(),
            payload: to_vec(payload),
            from: "test".to_owned(),
            asker: ReplyTarget::Test(Box::new(answered)),
        }
    }

    /// Answers the query. Each member can answer only once. After the query's timeout, the answer is dropped without an
    /// error, so a brief delay does not fail the program.
    ///
    /// # Errors
    /// If this member has already answered, or if the answer is too long. An encoded answer has at most 1 MiB if a Fyrd
    /// member asks, and at most 1,024 bytes if a Serf agent asks.
    pub async fn answer(&self, payload: impl AsRef<[u8]>) -> Result<(), Error> {
        let payload = to_vec(payload);
        let ((ltime, id), driver) = match &self.asker {
            ReplyTarget::Member(key, driver) => (*key, driver),
            ReplyTarget::Test(answered) => {
                answered(&payload);
                return Ok(());
            }
        };

        let answer = Command::Respond { ltime, id, payload };
        match driver.command(answer).await? {
            serf::Answer::Failed(reason) if reason == PAST_DEADLINE => {
                debug!(target: "agent", "The response to query {} from {} missed the deadline", self.name, self.from);
                Ok(())
            }
            serf::Answer::Failed(reason) => Err(Error::Refused(reason)),
            _ => Ok(()),
        }
    }
}

/// Copies the payload, so that a future does not borrow it.
pub(super) fn to_vec(payload: impl AsRef<[u8]>) -> Vec<u8> {
    payload.as_ref().to_vec()
}

/// An ordered stream of cluster events. It does not keep the agent alive.
#[derive(Debug)]
pub struct Events {
    queue: queue::Receiver<Arc<serf::Event>>,
    /// An event that was taken from the queue and must be returned next.
    ahead: Option<Arc<serf::Event>>,
    driver: Handle,
}

impl Events {
    pub(super) fn new(queue: queue::Receiver<Arc<serf::Event>>, driver: Handle) -> Events {
        Events {
            queue,
            ahead: None,
            driver,
        }
    }

    /// Waits for the next event. Returns `None` once the agent has stopped. Consecutive membership changes in the queue
    /// are returned as one event.
    ///
    /// This method is cancel safe, so it can be used in `tokio::select!`.
    pub async fn next(&mut self) -> Option<Event> {
        poll_fn(|cx| self.poll(cx)).await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        let event = loop {
            if let lost @ 1.. = self.queue.take_lost() {
                return Poll::Ready(Some(Event::Lost(lost)));
            }
            if let Some(event) = self.ahead.take() {
                break Some(event);
            }
            match ready!(self.queue.poll_next(cx)) {
                Next::Item(event) => break Some(event),
                Next::Woken => {}
                Next::End => break None,
            }
        };
        Poll::Ready(event.map(|event| self.convert_event(&event)))
    }

    /// Converts an event to its public type. Consecutive member events in the queue are merged.
    fn convert_event(&mut self, event: &serf::Event) -> Event {
        match event {
            serf::Event::Member { kind, members } => Event::Members(self.changes(*kind, members)),
            serf::Event::User {
                name,
                payload,
                origin,
                ..
            } => Event::User(UserEvent {
                name: name.clone(),
                payload: payload.clone(),
                stamp: origin.stamp,
                age: clock::now().since(origin.sent_at),
                sender: origin.sender.as_deref().map(str::to_owned),
            }),
            serf::Event::Query {
                ltime,
                id,
                name,
                payload,
                source,
            } => Event::Query(Query {
                name: name.clone(),
                payload: payload.clone(),
                from: source.clone(),
                asker: ReplyTarget::Member((*ltime, *id), self.driver.clone()),
            }),
            serf::Event::Isolation { isolated } => Event::CutOff(*isolated),
        }
    }

    /// Converts these changes, and appends those of the member events that follow directly in the queue.
    fn changes(&mut self, kind: ChangeKind, members: &[Arc<serf::Member>]) -> Vec<Change> {
        let change = |kind| move |member: &Arc<serf::Member>| Change::new(kind, Arc::clone(member).into());
        let mut changes: Vec<Change> = members.iter().map(change(kind)).collect();
        while let Ok(event) = self.queue.try_recv() {
            match &*event {
                serf::Event::Member { kind, members } => changes.extend(members.iter().map(change(*kind))),
                _ => {
                    self.ahead = Some(event);
                    break;
                }
            }
        }
        changes
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        self.poll(cx)
    }
}

/// Serializes the kind of a change as `fyrd monitor` prints it, such as `member-join`.
fn as_text<S: Serializer>(kind: &ChangeKind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(kind.as_str())
}
