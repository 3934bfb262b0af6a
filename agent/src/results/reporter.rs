//! Tells clients and other members what this host did with a user event.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::Ledger;
use super::messages::{self, FoundEvent, Question, Search};
use super::types::{EventInfo, HostResult, ListedEvent};
use fyrd_core::node::Node;
use fyrd_core::serf::{Answer, Command, Event, EventKey, EventStage, KeptEvent, PING_QUERY};
use fyrd_core::wire::ext::Request;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{Handle, Stopped};
use fyrd_runtime::snapshot::{EventResult, Outcome};

/// The longest time for which a member can make this host hold an answer.
const HOLD_MAX: Duration = Duration::from_secs(5);

/// The number of events in a listing.
const LISTED_EVENTS_MAX: usize = 1024;

/// Reads this host's events and their results.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    pub driver: Handle,
    pub ledger: Rc<Ledger>,
    pub has_snapshot: bool,
}

impl Reporter {
    /// The events that this host keeps, newest first.
    pub async fn list(&self) -> Result<Vec<ListedEvent>, Stopped> {
        let read = |node: &Node| {
            let events = node.kept_events().take(LISTED_EVENTS_MAX);
            events
                .map(|event| (event.stage, describe(&event)))
                .collect::<Vec<_>>()
        };
        let events = self.driver.read(read).await?.into_iter();
        let mut listed: Vec<ListedEvent> = events
            .map(|(stage, found)| ListedEvent {
                result: self.result_at(stage, &found.key),
                event: found.info,
            })
            .collect();
        listed.sort_by_key(|listed| listed.event.age_millis);
        Ok(listed)
    }

    /// True if the node has all events that it knows of, and the handlers have seen them.
    pub async fn has_caught_up(&self) -> Result<bool, Stopped> {
        let read = |node: &Node| {
            let arrived = node
                .kept_events()
                .filter(|event| event.stage == EventStage::Arrived);
            let keys: Vec<EventKey> = arrived.map(|event| event.key).collect();
            (node.is_behind_with_events(), keys)
        };
        let (is_behind, keys) = self.driver.read(read).await?;
        let is_seen = |key: &EventKey| self.record(key).is_some() || self.ledger.may_have_evicted(key.ltime);
        Ok(!is_behind && keys.iter().all(is_seen))
    }

    /// If the event is a member's question, returns a future that answers it.
    pub fn answer(&self, event: &Event) -> Option<impl Future<Output = ()> + use<>> {
        let Event::Query {
            ltime,
            id,
            name,
            payload,
            ..
        } = event
        else {
            return None;
        };
        let question = match Request::decode(payload) {
            Some(Request::Results(question)) if name == PING_QUERY => messages::decode(question)?,
            _ => return None,
        };

        let reporter = self.clone();
        let ltime = *ltime;
        let id = *id;
        Some(async move {
            let Ok(payload) = reporter.encode_answer(question).await else {
                return;
            };
            let respond = |payload| reporter.driver.command(Command::Respond { ltime, id, payload });
            // A host that this one does not list yet only gets short answers. An empty one tells it to ask again.
            if let Ok(Answer::Failed(reason)) = respond(payload).await {
                debug!(target: "agent", "Failed to send the result of an event to another member: {reason}");
                let _ = respond(Vec::new()).await;
            }
        })
    }

    async fn encode_answer(&self, question: Question) -> Result<Vec<u8>, Stopped> {
        match question {
            Question::Find(search) => {
                let read = move |node: &Node| {
                    let shared = node.kept_events().filter(|event| !event.is_withheld);
                    search.select(shared).map(|event| describe(&event))
                };
                Ok(messages::encode_found(self.driver.read(read).await?))
            }
            Question::Result { key, hold_ms } => {
                let hold = Duration::from_millis(hold_ms).min(HOLD_MAX);
                let mut result = self.result(key, hold).await?;
                if self.driver.keys().await?.is_none() {
                    for run in &mut result.runs {
                        run.output.clear();
                    }
                }
                Ok(messages::encode_result(result))
            }
        }
    }

    /// The event on this host that a search selects.
    pub(super) async fn find(&self, search: Search) -> Result<Option<FoundEvent>, Stopped> {
        let read = move |node: &Node| search.select(node.kept_events()).map(|event| describe(&event));
        self.driver.read(read).await
    }

    /// The last event with this name and payload that this host has accepted.
    pub(super) async fn find_own(
        &self,
        name: String,
        payload: Vec<u8>,
    ) -> Result<Option<FoundEvent>, Stopped> {
        let read = move |node: &Node| {
            let mut events = node.kept_events();
            let own = events.find(|event| event.is_own && event.name == name && event.payload == payload);
            own.map(|event| describe(&event))
        };
        self.driver.read(read).await
    }

    /// This host's result, as soon as it is not open, or after `hold`.
    pub(super) async fn result(&self, key: EventKey, hold: Duration) -> Result<HostResult, Stopped> {
        let deadline = Instant::now() + hold;
        let mut changes = self.ledger.subscribe();
        loop {
            let read = move |node: &Node| match node.kept_events().find(|event| event.key.matches(&key)) {
                Some(event) => (event.stage, event.key),
                None => (node.stage_of_unkept_event(&key), key),
            };
            let (stage, own_key) = self.driver.read(read).await?;
            let result = self.result_at(stage, &own_key);
            let is_over = !result.open || Instant::now() >= deadline;
            if is_over || timeout_at(deadline, changes.changed()).await.is_err() {
                return Ok(result);
            }
        }
    }

    fn result_at(&self, stage: EventStage, key: &EventKey) -> HostResult {
        if let Some(record) = self.record(key) {
            return HostResult::of(&record);
        }
        HostResult::from(match stage {
            EventStage::AwaitsJoin => Outcome::WaitsForJoin,
            EventStage::Missing => Outcome::NotReceived,
            // Without a snapshot, each start is a first join, and an earlier run may have failed. A start that skips the
            // missed events, as on a read-only disk, counts as one too.
            EventStage::BeforeJoin if self.has_snapshot && !self.ledger.was_member_before(key.stamp) => {
                Outcome::BeforeJoin
            }
            EventStage::Arrived if !self.ledger.may_have_evicted(key.ltime) => Outcome::Queued,
            EventStage::BeforeJoin | EventStage::Arrived | EventStage::Past => Outcome::Unknown,
        })
    }

    /// The handlers may have got the event before its sender was known, and so under its other ID.
    fn record(&self, key: &EventKey) -> Option<std::sync::Arc<EventResult>> {
        self.ledger
            .get(key.id)
            .or_else(|| self.ledger.get(key.content_id))
    }
}

fn describe(event: &KeptEvent<'_>) -> FoundEvent {
    let age = clock::now().since(event.sent_at);
    FoundEvent {
        key: event.key,
        info: EventInfo {
            age_millis: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            id: event.key.id.to_string(),
            ltime: event.key.ltime,
            name: event.name.to_owned(),
            payload: event.payload.to_vec(),
            sender: event.sender.unwrap_or_default().to_owned(),
            shortened: false,
        },
    }
}
