//! Streams events to browsers and `curl -N` as they happen (server-sent events).

use std::rc::Rc;
use std::time::Duration;

use hyper::body::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::body::Body;
use super::feed::{Entry, Feed, HIDDEN_KIND, HTTP_FEED_EVENTS, Position};
use super::params::Params;
use super::results::{OpenResults, RESULT_KIND};
use crate::events::filter::EventFilter;
use crate::results::Ledger;
use fyrd_runtime::panics::isolate_task;
use fyrd_runtime::problem::Problem;

/// The interval at which a stream of events sends a comment. Proxies close streams that are silent for a minute.
const HTTP_KEEPALIVE: Duration = Duration::from_secs(15);

/// The time within which an HTTP client must accept the next bytes.
pub const HTTP_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the parameter `past`, the number of past events that a client wants first.
pub(super) fn past(params: &Params<'_>) -> Result<usize, Problem> {
    let Some(text) = params.one("past")? else {
        return Ok(0);
    };
    let count = text.parse().ok().filter(|count| *count <= HTTP_FEED_EVENTS);
    count.ok_or_else(|| {
        format!("parameter \"past\" is {text:?}, must be a number from 0 to {HTTP_FEED_EVENTS}").into()
    })
}

/// The kind of the event that reports missed events. Every client gets it.
const LOST_KIND: &str = "lost";

/// The events that a client selects. An empty list selects all.
#[derive(Debug, Default)]
pub(super) struct EventSelection(Vec<EventFilter>);

impl EventSelection {
    /// Reads event filters as event handlers have them: kinds with commas between them. `user:NAME` and
    /// `query:NAME` select one name. An unknown kind selects nothing.
    pub(super) fn read<'a>(texts: impl Iterator<Item = &'a str>) -> EventSelection {
        let filters = |text| {
            let filters = EventFilter::parse_list(text);
            if filters.iter().all(is_known) {
                filters
            } else {
                // If not all parts are known kinds, the comma belongs to the name of an event.
                vec![EventFilter::parse(text)]
            }
        };
        EventSelection(texts.flat_map(filters).collect())
    }

    fn has_results(&self) -> bool {
        self.0.is_empty()
            || self
                .0
                .iter()
                .any(|wanted| wanted.event == "*" || wanted.event == RESULT_KIND)
    }

    fn matches(&self, entry: &Entry) -> bool {
        let matches = |wanted: &EventFilter| {
            let has_name = wanted.name.is_empty() || entry.name.as_ref() == Some(&wanted.name);
            wanted.event == "*" || wanted.event == entry.kind && has_name
        };
        // The lost events may include events that the client wants.
        entry.kind != HIDDEN_KIND
            && (self.0.is_empty() || entry.kind == LOST_KIND || self.0.iter().any(matches))
    }
}

fn is_known(filter: &EventFilter) -> bool {
    filter.is_valid() || filter.event == LOST_KIND || filter.event == RESULT_KIND
}

/// The stream of events after `from`. Without `from`, the stream begins with the last `past` events. It holds
/// `permit` until it ends.
pub(super) fn stream(
    feed: &Rc<Feed>,
    ledger: Rc<Ledger>,
    from: Option<Position>,
    past: usize,
    wanted: EventSelection,
    permit: OwnedSemaphorePermit,
) -> Body {
    let (chunks, body) = Body::chunks();
    let end = feed.end();
    let has_restarted = from.is_some_and(|from| from.start_ms != end.start_ms || from.number > end.number);
    let start = match from {
        Some(from) if !has_restarted => from.number,
        _ => feed.before_last(past, |entry| wanted.matches(entry)),
    };

    let mut results = OpenResults::new(ledger);
    if from.is_some() && !has_restarted {
        // Results may have changed while the client was away.
        for entry in feed.up_to(start) {
            results.add(&entry);
        }
    }

    let client = Client {
        feed: Rc::clone(feed),
        chunks,
        wanted,
        keepalive: HTTP_KEEPALIVE,
        _permit: permit,
    };
    spawn_local(isolate_task("an HTTP event stream", async move {
        // An error means that the client is gone.
        let _ = client.run(start, has_restarted, results).await;
    }));
    body
}

struct Client {
    feed: Rc<Feed>,
    chunks: mpsc::Sender<Bytes>,
    wanted: EventSelection,
    keepalive: Duration,
    _permit: OwnedSemaphorePermit,
}

/// The client has closed the connection or does not read.
struct Disconnected;

impl Client {
    async fn run(
        &self,
        mut number: u64,
        has_restarted: bool,
        mut results: OpenResults,
    ) -> Result<(), Disconnected> {
        let mut last_number = self.feed.subscribe();
        let mut result_changes = results.ledger.subscribe();
        let has_results = self.wanted.has_results();
        // One interval serves the whole stream, so events that are filtered out do not delay the keep-alive comments.
        let mut keepalives = interval_at(Instant::now() + self.keepalive, self.keepalive);
        keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);

        self.send(": the events of this agent\nretry: 2000\n\n".to_owned())
            .await?;
        if has_restarted {
            // An agent does not know how many events it had before its restart.
            self.send(lost(self.feed.position(number), "null")).await?;
        }

        loop {
            last_number.mark_unchanged();
            match self.feed.after(number) {
                Ok(entries) => {
                    for entry in entries {
                        number = entry.number;
                        if has_results {
                            results.add(&entry);
                        }
                        if self.wanted.matches(&entry) {
                            let id = self.feed.position(number);
                            let Entry { kind, text, .. } = &*entry;
                            self.send(format!("id: {id}\nevent: {kind}\ndata: {text}\n\n"))
                                .await?;
                        }
                    }
                }
                Err(missed) => {
                    number += missed;
                    self.send(lost(self.feed.position(number), &missed.to_string()))
                        .await?;
                    continue;
                }
            }

            if has_results {
                let messages = results.take_messages();
                if !messages.is_empty() {
                    self.send(messages).await?;
                }
            }

            tokio::select! {
                changed = result_changes.changed(), if has_results => changed.map_err(|_| Disconnected)?,
                changed = last_number.changed() => changed.map_err(|_| Disconnected)?,
                _ = keepalives.tick() => self.send(":\n\n".to_owned()).await?,
                () = self.chunks.closed() => return Err(Disconnected),
            }
        }
    }

    async fn send(&self, text: String) -> Result<(), Disconnected> {
        match timeout(HTTP_WRITE_TIMEOUT, self.chunks.send(text.into())).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Disconnected),
        }
    }
}

fn lost(position: Position, events: &str) -> String {
    format!("id: {position}\nevent: lost\ndata: {{\"event\":\"lost\",\"events\":{events}}}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::Event;
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    fn push_user_event(feed: &Feed) {
        feed.push_event(&Event::User {
            ltime: 1,
            name: "deploy".to_owned(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        });
    }

    /// A client that wants events of this type, and its stream.
    fn client(feed: &Rc<Feed>, wanted: &str, keepalive: Duration) -> (Client, mpsc::Receiver<Bytes>) {
        let (chunks, stream) = mpsc::channel(1);
        let client = Client {
            feed: Rc::clone(feed),
            chunks,
            wanted: EventSelection::read([wanted].into_iter()),
            keepalive,
            _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        };
        (client, stream)
    }

    /// Reads until a chunk begins with this text.
    async fn read_until(stream: &mut mpsc::Receiver<Bytes>, start: &str) {
        while let Some(chunk) = stream.recv().await {
            if chunk.starts_with(start.as_bytes()) {
                return;
            }
        }
        panic!("the stream has ended without {start:?}");
    }

    #[tokio::test]
    async fn a_lagging_client_is_notified_of_lost_events_and_then_gets_the_buffered_ones() {
        let feed = Rc::new(Feed::new());
        for _ in 0..=HTTP_FEED_EVENTS {
            push_user_event(&feed);
        }
        let (client, mut stream) = client(&feed, "user", HTTP_KEEPALIVE);
        let [lost, kept] = [1, 2].map(|number| format!("id: {}\n", feed.position(number)));

        let reading = async {
            read_until(&mut stream, &(lost + "event: lost")).await;
            read_until(&mut stream, &(kept + "event: user")).await;
        };
        tokio::select! {
            _ = client.run(0, false, OpenResults::new(Rc::default())) => panic!("the client is there"),
            read = timeout(HTTP_KEEPALIVE / 2, reading) => read.expect("no event has to come first"),
        }
    }

    #[tokio::test]
    async fn filtered_out_events_do_not_delay_keepalives() {
        let feed = Rc::new(Feed::new());
        let (client, mut stream) = client(&feed, "member-join", Duration::from_millis(200));
        let others = async {
            loop {
                push_user_event(&feed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };

        tokio::select! {
            _ = client.run(0, false, OpenResults::new(Rc::default())) => panic!("the client is there"),
            () = others => {}
            read = timeout(Duration::from_secs(10), read_until(&mut stream, ":\n")) => read.expect("a comment"),
        }
    }

    #[test]
    fn events_are_selected_by_kind_and_name() {
        let entry = |kind, name: Option<&str>| Entry {
            number: 1,
            kind,
            name: name.map(str::to_owned),
            id: None,
            text: String::new(),
        };
        let matches = |wanted: &[&str], kind, name| {
            let wanted = EventSelection::read(wanted.iter().copied());
            wanted.matches(&entry(kind, name))
        };

        assert!(matches(&[], "member-join", None));
        assert!(!matches(&[], HIDDEN_KIND, None));
        assert!(matches(&["member-join"], "member-join", None));
        assert!(!matches(&["member-join"], "member-leave", None));
        assert!(matches(&["user"], "user", Some("deploy")));
        assert!(matches(&["member-join", "user:deploy"], "user", Some("deploy")));
        assert!(!matches(&["user:deploy"], "user", Some("other")));
        assert!(!matches(&["query:deploy"], "user", Some("deploy")));
        assert!(matches(&["user:deploy"], "lost", None));
        assert!(matches(&["member-leave,member-join"], "member-join", None));
        assert!(matches(&["user:a,b"], "user", Some("a,b")));
        for unknown in ["foo", "member-join,foo", "member"] {
            assert!(!matches(&[unknown], "member-join", None), "{unknown}");
        }
    }
}
