//! Keeps the last events with their numbers. A client that was briefly disconnected continues where it stopped.
//!
//! All clients share one ring buffer. A slow client learns how many events it has missed, and delays no other
//! client.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::members;
use super::unready_since::UnreadySince;
use crate::events::filter::event_kind_name;
use crate::events::hub::Subscription;
use fyrd_core::serf::{Event, EventId, INTERNAL_PREFIX};
use fyrd_runtime::queue::Next;

/// The number of events that the agent buffers for HTTP clients that reconnect.
pub const HTTP_FEED_EVENTS: usize = 1024;

/// The kind of an entry that only counts a change of the member list. No client gets it.
pub(super) const HIDDEN_KIND: &str = "";

/// The maximum size of the kept events.
const HTTP_FEED_BYTES: usize = 1024 * 1024;

/// A position in the sequence of events. Each start of the agent counts from 0, so a position includes the time of the
/// start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// The time of the agent's start, in milliseconds since 1970.
    pub(super) start_ms: u64,
    /// The number of events since the start.
    pub(super) number: u64,
}

impl Position {
    /// Parses the output of `Display`.
    pub(super) fn parse(text: &str) -> Option<Position> {
        let (start_ms, number) = text.split_once('-')?;
        Some(Position {
            start_ms: start_ms.parse().ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.start_ms, self.number)
    }
}

/// An event as clients get it.
#[derive(Debug)]
pub(super) struct Entry {
    /// The number of the event, counted from 1.
    pub(super) number: u64,
    /// The kind of the event, as for handlers: `member-join`, `user`, `query` and so on.
    pub(super) kind: &'static str,
    /// The name of a user event or a query.
    pub(super) name: Option<String>,
    /// The ID of a user event.
    pub(super) id: Option<EventId>,
    /// The event as JSON, on one line.
    pub(super) text: String,
}

/// The ring of the last events.
#[derive(Debug)]
pub(super) struct Feed {
    start_ms: u64,
    ring: RefCell<Ring>,
    /// The number of the last event.
    last_number: watch::Sender<u64>,
    /// When each unready or drained member became so.
    pub(super) unready_since: UnreadySince,
}

#[derive(Debug, Default)]
struct Ring {
    entries: VecDeque<Rc<Entry>>,
    bytes: usize,
    /// The number of the last event.
    last: u64,
    /// The number of the last event that changed the list of members.
    members: u64,
}

impl Feed {
    /// Creates an empty ring.
    pub(super) fn new() -> Feed {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Feed {
            start_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
            ring: RefCell::default(),
            last_number: watch::Sender::new(0),
            unready_since: UnreadySince::default(),
        }
    }

    /// Adds the node's events until the node stops.
    pub(super) async fn run(self: Rc<Self>, mut events: Subscription) {
        loop {
            let next = events.next().await;
            let lost = events.take_lost();
            if lost > 0 {
                self.push("lost", None, None, json!({"event": "lost", "events": lost}));
            }
            match next {
                Next::Item(event) => self.push_event(&event),
                // The list of members has changed without an event.
                Next::Woken => self.push_change(HIDDEN_KIND, json!({})),
                Next::End => return,
            }
        }
    }

    /// Adds an event, unless it is an internal query.
    pub(super) fn push_event(&self, event: &Event) {
        if let Event::Member { kind, members } = event {
            self.unready_since
                .record(*kind, members, fyrd_runtime::clock::now());
        }

        let (name, id) = match event {
            Event::Query { name, .. } if name.starts_with(INTERNAL_PREFIX) => return,
            Event::User { name, origin, .. } => (name, Some(origin.id)),
            Event::Query { name, .. } => (name, None),
            // A change of isolation also counts, because it tells whether the list is reliable.
            Event::Member { .. } | Event::Isolation { .. } => {
                self.push_change(event_kind_name(event), object(event));
                return;
            }
        };
        self.push(event_kind_name(event), Some(name.clone()), id, object(event));
    }

    /// Adds a change of the member list.
    fn push_change(&self, kind: &'static str, object: Value) {
        self.push(kind, None, None, object);
        let mut ring = self.ring.borrow_mut();
        ring.members = ring.last;
    }

    /// The position after the last event.
    pub(super) fn end(&self) -> Position {
        self.position(self.ring.borrow().last)
    }

    /// The position after the last change of the member list.
    pub(super) fn members_end(&self) -> Position {
        self.position(self.ring.borrow().members)
    }

    /// The position after the event with this number.
    pub(super) fn position(&self, number: u64) -> Position {
        Position {
            start_ms: self.start_ms,
            number,
        }
    }

    /// The events after this number. If some are no longer buffered, the error says how many.
    pub(super) fn after(&self, number: u64) -> Result<Vec<Rc<Entry>>, u64> {
        let ring = self.ring.borrow();
        let oldest = ring.last - ring.entries.len() as u64;
        if number < oldest {
            return Err(oldest - number);
        }
        let skipped = usize::try_from(number - oldest).unwrap_or(usize::MAX);
        Ok(ring.entries.iter().skip(skipped).map(Rc::clone).collect())
    }

    /// The buffered events up to this number.
    pub(super) fn up_to(&self, number: u64) -> Vec<Rc<Entry>> {
        let ring = self.ring.borrow();
        ring.entries
            .iter()
            .take_while(|entry| entry.number <= number)
            .cloned()
            .collect()
    }

    /// The number of the event before the last `count` wanted events. Pass it to [`Feed::after`] to get those events.
    pub(super) fn before_last(&self, count: usize, is_wanted: impl Fn(&Entry) -> bool) -> u64 {
        let ring = self.ring.borrow();
        let wanted = ring.entries.iter().rev().filter(|entry| is_wanted(entry));
        wanted
            .take(count)
            .last()
            .map_or(ring.last, |first| first.number - 1)
    }

    /// A receiver that gets the number of each new event.
    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        self.last_number.subscribe()
    }

    fn push(&self, kind: &'static str, name: Option<String>, id: Option<EventId>, mut object: Value) {
        object["time"] = format!("{:.3}", Timestamp::now()).into();
        let text = object.to_string();

        let number = {
            let mut ring = self.ring.borrow_mut();
            ring.last += 1;
            ring.bytes += text.len();
            let number = ring.last;
            ring.entries.push_back(Rc::new(Entry {
                number,
                kind,
                name,
                id,
                text,
            }));

            // The ring always keeps the newest event, even if that event alone exceeds the limit.
            while ring.entries.len() > 1
                && (ring.entries.len() > HTTP_FEED_EVENTS || ring.bytes > HTTP_FEED_BYTES)
            {
                let evicted_bytes = ring.entries.pop_front().map_or(0, |entry| entry.text.len());
                ring.bytes -= evicted_bytes;
            }
            number
        };

        self.last_number.send_replace(number);
    }
}

/// The event as JSON. A payload that is not UTF-8 is encoded in base64.
fn object(event: &Event) -> Value {
    let kind = event_kind_name(event);
    match event {
        Event::Member { members, .. } => {
            let members: Vec<_> = members.iter().map(|member| members::json(member)).collect();
            json!({"event": kind, "members": members})
        }
        Event::User {
            ltime,
            name,
            payload,
            coalesce,
            origin,
        } => with_payload(
            json!({
                "event": kind,
                "id": origin.id.to_string(),
                "name": name,
                "ltime": ltime,
                "coalesce": coalesce,
                "sender": origin.sender.as_deref(),
            }),
            payload,
        ),
        Event::Query {
            ltime,
            id,
            name,
            payload,
            source,
        } => with_payload(
            json!({"event": kind, "name": name, "ltime": ltime, "id": id, "source": source}),
            payload,
        ),
        Event::Isolation { .. } => json!({"event": kind}),
    }
}

fn with_payload(mut object: Value, payload: &[u8]) -> Value {
    match std::str::from_utf8(payload) {
        Ok(text) => object["payload"] = text.into(),
        Err(_) => object["payload_base64"] = STANDARD.encode(payload).into(),
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user_event(name: &str, payload: &[u8]) -> Event {
        Event::User {
            ltime: 7,
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce: false,
            origin: Default::default(),
        }
    }

    #[test]
    fn a_position_round_trips_through_its_text_form() {
        let position = Position {
            start_ms: 5,
            number: 17,
        };
        assert_eq!(position.to_string(), "5-17");
        assert_eq!(Position::parse("5-17"), Some(position));
        for text in [
            "",
            "5",
            "-",
            "5-",
            "-17",
            "5-x",
            "5-17-3",
            "99999999999999999999-1",
        ] {
            assert_eq!(Position::parse(text), None, "{text}");
        }
    }

    #[test]
    fn events_are_numbered_and_the_oldest_are_dropped() {
        let feed = Feed::new();
        assert_eq!(feed.end().number, 0);
        assert!(feed.after(0).unwrap().is_empty());

        for number in 1..=HTTP_FEED_EVENTS + 2 {
            feed.push_event(&user_event(&number.to_string(), b""));
        }

        assert_eq!(feed.after(0).unwrap_err(), 2);
        let rest = feed.after(2).unwrap();
        assert_eq!(rest.len(), HTTP_FEED_EVENTS);
        assert_eq!((rest[0].number, rest[0].name.as_deref()), (3, Some("3")));
        assert!(feed.after(feed.end().number).unwrap().is_empty());
        assert_eq!(*feed.subscribe().borrow(), feed.end().number);
    }

    #[test]
    fn an_oversized_event_evicts_all_others_but_is_kept() {
        let feed = Feed::new();
        feed.push_event(&user_event("small", b""));
        feed.push_event(&user_event("large", &vec![b'x'; HTTP_FEED_BYTES]));
        assert_eq!(feed.after(0).unwrap_err(), 1);
        assert_eq!(feed.after(1).unwrap().len(), 1);

        feed.push_event(&user_event("small", b""));
        assert_eq!(feed.after(2).unwrap().len(), 1);
        assert!(feed.ring.borrow().bytes < 200);
    }

    #[test]
    fn the_position_before_the_last_n_events_counts_only_those_matching_the_filter() {
        let feed = Feed::new();
        for name in ["a", "b", "a", "b", "b"] {
            feed.push_event(&user_event(name, b""));
        }
        let before = |count, name: &str| feed.before_last(count, |entry| entry.name.as_deref() == Some(name));
        assert_eq!([before(0, "a"), before(1, "a"), before(2, "a")], [5, 2, 0]);
        assert_eq!([before(9, "b"), before(9, "c")], [1, 5]);
    }

    #[test]
    fn only_member_events_advance_the_feed_position_of_the_member_list() {
        let feed = Feed::new();
        feed.push_event(&user_event("deploy", b""));
        assert_eq!(feed.members_end().number, 0);

        let kind = fyrd_core::serf::MemberEventKind::Join;
        feed.push_event(&Event::Member {
            kind,
            members: Vec::new(),
        });
        feed.push_event(&user_event("deploy", b""));
        assert_eq!((feed.members_end().number, feed.end().number), (2, 3));
    }

    #[test]
    fn payloads_are_text_or_base64_and_internal_queries_are_hidden() {
        let feed = Feed::new();
        feed.push_event(&user_event("deploy", "v\u{fc}\n".as_bytes()));
        feed.push_event(&user_event("deploy", &[0xff]));
        for name in ["_serf_ping", "load"] {
            feed.push_event(&Event::Query {
                ltime: 1,
                id: 2,
                name: name.to_owned(),
                payload: Vec::new(),
                source: "n1".to_owned(),
            });
        }

        let without_time = |entry: &Rc<Entry>| {
            let mut event: Value = serde_json::from_str(&entry.text).unwrap();
            let time = event.as_object_mut().unwrap().remove("time").unwrap();
            assert!(time.as_str().unwrap().ends_with('Z'), "{time}");
            event.to_string()
        };
        let texts: Vec<String> = feed.after(0).unwrap().iter().map(without_time).collect();
        assert_eq!(
            texts,
            [
                r#"{"coalesce":false,"event":"user","id":"00000000","ltime":7,"name":"deploy","payload":"vü\n","sender":null}"#,
                r#"{"coalesce":false,"event":"user","id":"00000000","ltime":7,"name":"deploy","payload_base64":"/w==","sender":null}"#,
                r#"{"event":"query","id":2,"ltime":1,"name":"load","payload":"","source":"n1"}"#,
            ]
        );
    }
}
