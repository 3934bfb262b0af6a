//! Tells one client of the event stream what this host's handlers did with each user event.
//!
//! These messages are not in the feed, where they would displace events. They never have a script's output.

use std::collections::VecDeque;
use std::rc::Rc;

use serde_json::json;

use super::feed::{Entry, HTTP_FEED_EVENTS};
use crate::results::Ledger;
use crate::rpc::types::HostResult;
use fyrd_core::serf::EventId;
use fyrd_runtime::snapshot::Outcome;

/// The kind of these messages.
pub(super) const RESULT_KIND: &str = "result";

/// The user events whose final result a client has not got yet.
pub(super) struct OpenResults {
    pub ledger: Rc<Ledger>,
    events: VecDeque<OpenResult>,
}

struct OpenResult {
    id: EventId,
    name: String,
    sent: Option<Outcome>,
}

impl OpenResults {
    pub fn new(ledger: Rc<Ledger>) -> OpenResults {
        OpenResults {
            ledger,
            events: VecDeque::new(),
        }
    }

    /// Follows an entry of the feed, if it is a user event.
    pub fn add(&mut self, entry: &Entry) {
        let (Some(id), Some(name)) = (entry.id, entry.name.clone()) else {
            return;
        };
        if self.events.len() == HTTP_FEED_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(OpenResult { id, name, sent: None });
    }

    /// The messages for the results that have changed since the last call.
    pub fn take_messages(&mut self) -> String {
        let mut messages = String::new();
        self.events.retain_mut(|event| {
            let Some(record) = self.ledger.get(event.id) else {
                return true;
            };
            let HostResult { outcome, open, .. } = HostResult::of(&record);
            if event.sent.replace(outcome) != Some(outcome) {
                let id = event.id.to_string();
                let data = json!({"event": RESULT_KIND, "id": id, "name": event.name, "result": outcome});
                messages.push_str(&format!("event: {RESULT_KIND}\ndata: {data}\n\n"));
            }
            open
        });
        messages
    }
}
