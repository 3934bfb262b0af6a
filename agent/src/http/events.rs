//! Streams events to browsers and `curl -N` as they happen (server-sent events).

use std::rc::Rc;
use std::time::Duration;

use hyper::body::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::body::Body;
use super::feed::{Entry, Feed, HTTP_FEED_EVENTS, Position, SILENT};
use super::params::Params;
use crate::events::filter::EventFilter;
use fyrd_runtime::problem::Problem;

/// The interval at which a stream of events sends a comment. Proxies close streams that are silent for a minute.
const HTTP_KEEPALIVE: Duration = Duration::from_secs(15);

/// The time within which an HTTP client must accept the next bytes.
pub const HTTP_WRITE: Duration = Duration::from_secs(10);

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
const LOST: &str = "lost";

/// The events that a client selects. An empty list selects all.
#[derive(Debug, Default)]
pub(super) struct Wanted(Vec<EventFilter>);

impl Wanted {
    /// Reads event filters as event handlers have them: kinds with commas between them. `user:NAME` and
    /// `query:NAME` select one name. An unknown kind selects nothing.
    pub(super) fn read<'a>(texts: impl Iterator<Item = &'a str>) -> Wanted {
        let filters = |text| {
            let filters = EventFilter::parse_list(text);
            if filters.iter().all(is_known) {
                filters
            } else {
                // If not all parts are known kinds, the comma belongs to the name of an event.
                vec![EventFilter::parse(text)]
            }
        };
        Wanted(texts.flat_map(filters).collect())
    }

    fn fits(&self, entry: &Entry) -> bool {
        let fits = |wanted: &EventFilter| {
            let has_name = wanted.name.is_empty() || entry.name.as_ref() == Some(&wanted.name);
            wanted.event == "*" || wanted.event == entry.kind && has_name
        };
        // The lost events may include events that the client wants.
        entry.kind != SILENT && (self.0.is_empty() || entry.kind == LOST || self.0.iter().any(fits))
    }
}

fn is_known(filter: &EventFilter) -> bool {
    filter.is_valid() || filter.event == LOST
}

/// The stream of events after `from`. Without `from`, the stream begins with the last `past` events. It holds
/// `permit` until it ends.
pub(super) fn stream(
    feed: &Rc<Feed>,
    from: Option<Position>,
    past: usize,
    wanted: Wanted,
    permit: OwnedSemaphorePermit,
) -> Body {
    let (pieces, body) = Body::pieces();
    let end = feed.end();
    let missed_life = from.is_some_and(|from| from.life != end.life || from.number > end.number);
    let start = match from {
        Some(from) if !missed_life => from.number,
        _ => feed.before_last(past, |entry| wanted.fits(entry)),
    };
    let client = Client {
        feed: Rc::clone(feed),
        pieces,
        wanted,
        keepalive: HTTP_KEEPALIVE,
        _permit: permit,
    };
    spawn_local(async move {
        // An error means that the client is gone.
        let _ = client.run(start, missed_life).await;
    });
    body
}

struct Client {
    feed: Rc<Feed>,
    pieces: mpsc::Sender<Bytes>,
    wanted: Wanted,
    keepalive: Duration,
    _permit: OwnedSemaphorePermit,
}

/// The client has closed the connection or does not read.
struct Gone;

impl Client {
    async fn run(&self, mut number: u64, missed_life: bool) -> Result<(), Gone> {
        let mut news = self.feed.news();
        // One interval serves the whole stream, so events that the client does not want do not delay the comments.
        let mut comments = interval_at(Instant::now() + self.keepalive, self.keepalive);
        comments.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.send(": the events of this agent\nretry: 2000\n\n".to_owned())
            .await?;
        if missed_life {
            // An agent does not know how many events it had before its restart.
            self.send(lost(self.feed.position(number), "null")).await?;
        }
        loop {
            news.mark_unchanged();
            match self.feed.after(number) {
                Ok(entries) => {
                    for entry in entries {
                        number = entry.number;
                        if self.wanted.fits(&entry) {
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
            tokio::select! {
                changed = news.changed() => changed.map_err(|_| Gone)?,
                _ = comments.tick() => self.send(":\n\n".to_owned()).await?,
                () = self.pieces.closed() => return Err(Gone),
            }
        }
    }

    async fn send(&self, text: String) -> Result<(), Gone> {
        match timeout(HTTP_WRITE, self.pieces.send(text.into())).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Gone),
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

    fn deploy(feed: &Feed) {
        feed.take(&Event::User {
            ltime: 1,
            name: "deploy".to_owned(),
            payload: Vec::new(),
            coalesce: false,
        });
    }

    /// A client that wants events of this type, and its stream.
    fn client(feed: &Rc<Feed>, wanted: &str, keepalive: Duration) -> (Client, mpsc::Receiver<Bytes>) {
        let (pieces, stream) = mpsc::channel(1);
        let client = Client {
            feed: Rc::clone(feed),
            pieces,
            wanted: Wanted::read([wanted].into_iter()),
            keepalive,
            _permit: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
        };
        (client, stream)
    }

    /// Reads until a piece begins with this text.
    async fn find(stream: &mut mpsc::Receiver<Bytes>, start: &str) {
        while let Some(piece) = stream.recv().await {
            if piece.starts_with(start.as_bytes()) {
                return;
            }
        }
        panic!("the stream has ended without {start:?}");
    }

    #[tokio::test]
    async fn a_client_that_missed_events_gets_the_kept_ones_at_once() {
        let feed = Rc::new(Feed::new());
        (0..=HTTP_FEED_EVENTS).for_each(|_| deploy(&feed));
        let (client, mut stream) = client(&feed, "user", HTTP_KEEPALIVE);
        let [lost, kept] = [1, 2].map(|number| format!("id: {}\n", feed.position(number)));
        let reading = async {
            find(&mut stream, &(lost + "event: lost")).await;
            find(&mut stream, &(kept + "event: user")).await;
        };
        tokio::select! {
            _ = client.run(0, false) => panic!("the client is there"),
            read = timeout(HTTP_KEEPALIVE / 2, reading) => read.expect("no event has to come first"),
        }
    }

    #[tokio::test]
    async fn a_stream_has_comments_although_other_events_come_all_the_time() {
        let feed = Rc::new(Feed::new());
        let (client, mut stream) = client(&feed, "member-join", Duration::from_millis(200));
        let others = async {
            loop {
                deploy(&feed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            _ = client.run(0, false) => panic!("the client is there"),
            () = others => {}
            read = timeout(Duration::from_secs(10), find(&mut stream, ":\n")) => read.expect("a comment"),
        }
    }

    #[test]
    fn events_are_selected_by_kind_and_name() {
        let entry = |kind, name: Option<&str>| Entry {
            number: 1,
            kind,
            name: name.map(str::to_owned),
            text: String::new(),
        };
        let fits = |wanted: &[&str], kind, name| {
            let wanted = Wanted::read(wanted.iter().copied());
            wanted.fits(&entry(kind, name))
        };
        assert!(fits(&[], "member-join", None));
        assert!(!fits(&[], SILENT, None));
        assert!(fits(&["member-join"], "member-join", None));
        assert!(!fits(&["member-join"], "member-leave", None));
        assert!(fits(&["user"], "user", Some("deploy")));
        assert!(fits(&["member-join", "user:deploy"], "user", Some("deploy")));
        assert!(!fits(&["user:deploy"], "user", Some("other")));
        assert!(!fits(&["query:deploy"], "user", Some("deploy")));
        assert!(fits(&["user:deploy"], "lost", None));
        assert!(fits(&["member-leave,member-join"], "member-join", None));
        assert!(fits(&["user:a,b"], "user", Some("a,b")));
        for unknown in ["foo", "member-join,foo", "member"] {
            assert!(!fits(&[unknown], "member-join", None), "{unknown}");
        }
    }
}
