//! Filters that select events for a handler or a stream: `[FILTERS=]SCRIPT`
//! (docs/internals/serf-reference.md#handler-specifications).

use fyrd_core::serf::Event;

/// An event filter: a kind of event, and for user events and queries also a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventFilter {
    /// The kind of event, or `*`.
    pub event: String,
    /// The name of the user event or query; empty for all names.
    pub name: String,
}

impl EventFilter {
    /// Parses a comma-separated list of filters. An empty string selects every event.
    pub fn parse_list(text: &str) -> Vec<EventFilter> {
        let text = if text.is_empty() { "*" } else { text };
        text.split(',').map(EventFilter::parse).collect()
    }

    /// Parses one filter.
    pub fn parse(text: &str) -> EventFilter {
        for event in ["user", "query"] {
            if let Some(name) = text.strip_prefix(event).and_then(|rest| rest.strip_prefix(':')) {
                return EventFilter {
                    event: event.to_string(),
                    name: name.to_string(),
                };
            }
        }
        EventFilter {
            event: text.to_string(),
            name: String::new(),
        }
    }

    /// True if the filter names an existing kind of event.
    pub fn is_valid(&self) -> bool {
        let kinds = [
            "member-join",
            "member-leave",
            "member-failed",
            "member-update",
            "member-reap",
            "isolated",
            "isolation-over",
        ];
        kinds.contains(&self.event.as_str()) || ["user", "query", "*"].contains(&self.event.as_str())
    }

    /// True if the filter selects only member events.
    pub fn is_member_filter(&self) -> bool {
        self.event.starts_with("member-")
    }

    /// True if the filter selects the user events with this name.
    pub fn matches_user_event(&self, name: &str) -> bool {
        self.event == "*" || (self.event == "user" && (self.name.is_empty() || self.name == name))
    }

    /// True if the filter selects this event.
    pub fn matches(&self, event: &Event) -> bool {
        // Serf has no isolation events, so `*` does not include them.
        if self.event == "*" {
            return !matches!(event, Event::Isolation { .. });
        }
        let name = match event {
            Event::Member { .. } | Event::Isolation { .. } => "",
            Event::User { name, .. } | Event::Query { name, .. } => name,
        };
        self.event == event_kind_name(event) && (self.name.is_empty() || self.name == name)
    }
}

/// The name of the event's kind in filters and scripts.
pub fn event_kind_name(event: &Event) -> &'static str {
    match event {
        Event::Member { kind, .. } => kind.as_str(),
        Event::User { .. } => "user",
        Event::Query { .. } => "query",
        Event::Isolation { isolated: true } => "isolated",
        Event::Isolation { isolated: false } => "isolation-over",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_select_events_by_kind_and_name() {
        let user = |name: &str| Event::User {
            ltime: 1,
            name: name.to_string(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        };
        let query = |name: &str| Event::Query {
            ltime: 1,
            id: 1,
            name: name.to_string(),
            payload: Vec::new(),
            source: "n1".to_string(),
        };
        let join = Event::Member {
            kind: fyrd_core::serf::MemberEventKind::Join,
            members: Vec::new(),
        };

        let table: [(&str, [bool; 5]); 8] = [
            ("*", [true; 5]),
            ("", [true; 5]),
            ("user", [true, true, false, false, false]),
            ("user:", [true, true, false, false, false]),
            ("user:a", [true, false, false, false, false]),
            ("query:a", [false, false, true, false, false]),
            ("query", [false, false, true, true, false]),
            ("member-join", [false, false, false, false, true]),
        ];
        for (text, expected) in table {
            let filter = &EventFilter::parse_list(text)[0];
            let events = [user("a"), user("b"), query("a"), query("b"), join.clone()];
            assert_eq!(events.each_ref().map(|e| filter.matches(e)), expected, "{text}");
        }
        assert!(!EventFilter::parse_list("member-leave")[0].matches(&join));

        // `*` excludes isolation events, which scripts written for Serf do not expect.
        let isolated = Event::Isolation { isolated: true };
        for (text, expected) in [("*", false), ("isolated", true), ("isolation-over", false)] {
            let filter = &EventFilter::parse_list(text)[0];
            assert!(filter.is_valid());
            assert_eq!(filter.matches(&isolated), expected, "{text}");
        }
    }
}
