//! The conditions of a handler other than its event filters: a tag that the event's members (`of`) or this
//! agent (`at`) must have, running on only one host (`once`), and a timeout. Headers of handler files and
//! objects in `event_handlers` have the same keys.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use regex::Regex;

use super::filter::EventFilter;
use super::lint;
use crate::definition::{Object, ObjectError};
use fyrd_core::serf::{Event, Tags};
use fyrd_core::{duration, re2};
use fyrd_runtime::members::owner::Quorum;

/// The keys of an object that defines a handler. A header has the same keys except `command`, because the file itself
/// is the command.
const KEYS: [&str; 8] = [
    "command", "on", "of", "at", "once", "required", "timeout", "about",
];

/// The unparsed values of a handler's keys, from a file header or a configuration object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RawDefinition {
    /// The events, separated by commas.
    pub on: Option<String>,
    /// The tag that the members in an event must have, as `NAME=VALUE`.
    pub of: Option<String>,
    /// The tag that this agent must have, as `NAME=VALUE`.
    pub at: Option<String>,
    pub once: Option<String>,
    pub required: Option<String>,
    pub timeout: Option<String>,
    /// A description of the handler.
    pub about: Option<String>,
}

/// An error in a definition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// A key that does not exist.
    #[error("unknown key '{0}'; valid keys are on, of, at, once, required, timeout and about")]
    UnknownKey(String),
    /// A key that a header has twice.
    #[error("fyrd-{0} has two different values; keep one line")]
    RepeatedKey(String),
    /// An event that does not exist.
    #[error(
        "unknown event '{0}'; valid events are member-join, member-leave, member-failed, member-update, member-reap, \
         user, user:NAME, query, query:NAME, isolated, isolation-over and *"
    )]
    UnknownEvent(String),
    /// A value that cannot be read.
    #[error("{key} is '{value}', must be {wanted}")]
    InvalidValue {
        /// The key with this value.
        key: &'static str,
        /// The given value.
        value: String,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// The key `of` selects members, but the handler also has events that are not about members.
    #[error(
        "'of' applies only to member events: member-join, member-leave, member-failed, member-update or member-reap"
    )]
    OfWithNonMemberEvent,
}

impl DefinitionError {
    /// The name of the key that is wrong.
    fn key(&self) -> &str {
        match self {
            DefinitionError::UnknownKey(key) | DefinitionError::RepeatedKey(key) => key,
            DefinitionError::UnknownEvent(_) => "on",
            DefinitionError::InvalidValue { key, .. } => key,
            DefinitionError::OfWithNonMemberEvent => "of",
        }
    }
}

impl From<DefinitionError> for ObjectError {
    fn from(error: DefinitionError) -> ObjectError {
        ObjectError::at(error.key(), error.to_string())
    }
}

/// A condition on a member's tags, written as `NAME=VALUE`.
#[derive(Clone, Debug)]
pub struct TagCondition {
    /// The tag's name.
    pub key: String,
    /// The tag's value, or a pattern for it.
    pub value: String,
    /// The value as a regular expression that must match the whole tag, as for the option `-tag`. `None` if
    /// it is not a valid one.
    pattern: Option<Regex>,
}

impl PartialEq for TagCondition {
    fn eq(&self, other: &TagCondition) -> bool {
        (&self.key, &self.value) == (&other.key, &other.value)
    }
}

impl Eq for TagCondition {}

/// The conditions under which a handler runs, and its timeout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandlerConditions {
    /// Runs only for events of members with this tag.
    pub of: Option<TagCondition>,
    /// Runs only on agents with this tag.
    pub at: Option<TagCondition>,
    /// Runs on only one host of the cluster, the handler's owner, and only if that host has this quorum.
    pub once: Option<Quorum>,
    /// True if a returning host stays out of service until the handler has succeeded for the user events that it missed.
    pub is_required: bool,
    /// The handler's own timeout, which overrides `handler_timeout`.
    pub timeout: Option<Duration>,
}

impl TagCondition {
    fn parse(key: &'static str, text: &str) -> Result<TagCondition, DefinitionError> {
        match text.split_once('=') {
            Some((name, value)) if !name.trim().is_empty() => Ok(TagCondition {
                key: name.trim().to_owned(),
                value: value.trim().to_owned(),
                pattern: re2::whole(value.trim()).ok(),
            }),
            _ => Err(DefinitionError::InvalidValue {
                key,
                value: text.to_owned(),
                wanted: "a tag such as role=web",
            }),
        }
    }

    /// True if these tags contain a matching tag. An identical string always matches, even if it means
    /// something else as a regular expression, such as `1.2+b3`.
    pub fn matches(&self, tags: &Tags) -> bool {
        let matches = |own: &str| self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(own));
        tags.get(&self.key)
            .is_some_and(|own| own.trim() == self.value || matches(own))
    }

    /// A warning if the condition is probably not what the operator meant: it has quotes, fails a check of
    /// [`lint`], or is an invalid regular expression. `key` is `of` or `at`.
    fn warning(&self, key: &str) -> Option<String> {
        const QUOTES: [char; 2] = ['"', '\''];
        let given = format!("{}={}", self.key, self.value);
        if self.key.starts_with(QUOTES) || (self.value.starts_with(QUOTES) && self.value.ends_with(QUOTES)) {
            let bare = given.replace(QUOTES, "");
            return Some(format!(
                "{key} is '{given}', and the quotes would be matched literally; write {bare}"
            ));
        }
        if let Some(warning) = lint::tag_warning(key, &given) {
            return Some(warning);
        }
        let error = re2::whole(&self.value).err()?;
        let is_text = self.value.chars().all(|letter| !"|()[]*".contains(letter));
        (!is_text).then(|| format!("{key} is '{given}', which is not a valid regular expression: {error}"))
    }
}

impl RawDefinition {
    /// Parses an object of the configuration. Returns its command and the other keys.
    pub(super) fn parse_object(text: &str) -> Result<(String, RawDefinition), ObjectError> {
        let mut given = Object::read(text, &KEYS)?;
        let definition = RawDefinition {
            on: given.text("on")?,
            of: given.text("of")?,
            at: given.text("at")?,
            once: given.word("once")?,
            required: given.word("required")?,
            timeout: given.text("timeout")?,
            about: given.text("about")?,
        };
        Ok((given.needed("command")?, definition))
    }

    /// Sets a key to the value from a header line. Fails if the key is unknown, or has another value.
    pub(super) fn set(&mut self, key: &str, value: &str) -> Result<(), DefinitionError> {
        let field = match key {
            "on" => &mut self.on,
            "of" => &mut self.of,
            "at" => &mut self.at,
            "once" => &mut self.once,
            "required" => &mut self.required,
            "timeout" => &mut self.timeout,
            "about" => &mut self.about,
            _ => return Err(DefinitionError::UnknownKey(key.to_owned())),
        };
        // A description may take several lines.
        if field.replace(value.to_owned()).is_some_and(|old| old != value) && key != "about" {
            return Err(DefinitionError::RepeatedKey(key.to_owned()));
        }
        Ok(())
    }

    /// The event filters. Without the key `on`, the handler gets all events.
    pub(super) fn filters(&self) -> Result<Vec<EventFilter>, DefinitionError> {
        let filters: Vec<EventFilter> = self
            .on
            .as_deref()
            .unwrap_or("*")
            .split(',')
            .map(|filter| EventFilter::parse(filter.trim()))
            .collect();
        match filters.iter().find(|filter| !filter.is_valid()) {
            Some(bad) => Err(DefinitionError::UnknownEvent(bad.event.clone())),
            None => Ok(filters),
        }
    }

    /// A warning if the name of a user event or query in `on` is probably not what the operator meant.
    pub(super) fn filter_warning(&self) -> Option<String> {
        lint::value_warning("on", self.on.as_deref()?)
    }

    pub(super) fn parse_conditions(
        &self,
        filters: &[EventFilter],
    ) -> Result<HandlerConditions, DefinitionError> {
        let tag = |key, text: &Option<String>| {
            text.as_deref()
                .map(|text| TagCondition::parse(key, text))
                .transpose()
        };
        let value = |key, value: &str, wanted| DefinitionError::InvalidValue {
            key,
            value: value.to_owned(),
            wanted,
        };

        let once = match self.once.as_deref() {
            None | Some("no") => None,
            Some("yes") => Some(Quorum::None),
            Some(part) => match Quorum::parse(part) {
                Some(quorum) if quorum != Quorum::None => Some(quorum),
                _ => return Err(value("once", part, "yes, half or majority")),
            },
        };

        let is_required = match self.required.as_deref() {
            None | Some("no") => false,
            Some("yes") => true,
            Some(other) => return Err(value("required", other, "yes or no")),
        };

        let timeout = self.timeout.as_deref().map(|text| {
            let nanos = duration::parse(text)
                .ok()
                .and_then(|nanos| u64::try_from(nanos).ok());
            let limit = nanos.filter(|nanos| *nanos > 0).map(Duration::from_nanos);
            limit.ok_or_else(|| value("timeout", text, "a duration such as 30s"))
        });

        let of = tag("of", &self.of)?;
        if of.is_some() && !filters.iter().all(EventFilter::is_member_filter) {
            return Err(DefinitionError::OfWithNonMemberEvent);
        }

        Ok(HandlerConditions {
            of,
            at: tag("at", &self.at)?,
            once,
            is_required,
            timeout: timeout.transpose()?,
        })
    }
}

impl fmt::Display for HandlerConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tag = |key, tag: &Option<TagCondition>| {
            Some(format!("{key} {}={}", tag.as_ref()?.key, tag.as_ref()?.value))
        };
        let once = self.once.map(|quorum| match quorum {
            Quorum::Half => "once (half)".to_owned(),
            Quorum::Majority => "once (majority)".to_owned(),
            _ => "once".to_owned(),
        });
        let timeout = self.timeout.map(|timeout| format!("timeout {timeout:?}"));
        let required = self.is_required.then(|| "required".to_owned());
        let conditions = [tag("of", &self.of), tag("at", &self.at), once, required, timeout];
        f.write_str(&conditions.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

impl HandlerConditions {
    /// True unless `at` excludes an agent with these tags.
    pub(crate) fn applies_at(&self, own_tags: &Tags) -> bool {
        self.at.as_ref().is_none_or(|at| at.matches(own_tags))
    }

    /// A warning if the `of` or `at` condition is probably not what the operator meant, and may never match.
    pub(super) fn warning(&self) -> Option<String> {
        let warning = |key, tag: &Option<TagCondition>| tag.as_ref()?.warning(key);
        warning("of", &self.of).or_else(|| warning("at", &self.at))
    }

    /// Applies the conditions to an event, on an agent with `own_tags`. Returns the event, reduced to the
    /// members that match `of`, or `None` if the handler must not run.
    pub(crate) fn filter_event(&self, event: &Arc<Event>, own_tags: &Tags) -> Option<Arc<Event>> {
        if !self.applies_at(own_tags) {
            return None;
        }
        let (Some(of), Event::Member { kind, members }) = (&self.of, &**event) else {
            return Some(Arc::clone(event));
        };

        let chosen: Vec<_> = members
            .iter()
            .filter(|member| of.matches(&member.tags))
            .cloned()
            .collect();
        match chosen.len() {
            0 => None,
            count if count == members.len() => Some(Arc::clone(event)),
            _ => Some(Arc::new(Event::Member {
                kind: *kind,
                members: chosen,
            })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{Member, MemberEventKind, MemberStatus, RawAddr};

    fn parse_conditions(keys: &[(&str, &str)]) -> Result<HandlerConditions, DefinitionError> {
        let mut definition = RawDefinition::default();
        for (key, value) in keys {
            definition.set(key, value)?;
        }
        definition.parse_conditions(&definition.filters()?)
    }

    #[test]
    fn definition_errors_list_the_valid_values() {
        for (keys, expected) in [
            (&[("onn", "user")][..], "unknown key 'onn'; valid keys are on, of"),
            (
                &[("on", "member-fialed")],
                "unknown event 'member-fialed'; valid events are member-join",
            ),
            (
                &[("once", "always")],
                "once is 'always', must be yes, half or majority",
            ),
            (
                &[("timeout", "30")],
                "timeout is '30', must be a duration such as 30s",
            ),
            (&[("timeout", "0s")], "timeout is '0s', must be a duration"),
            (&[("once", "")], "once is '', must be yes"),
            (&[("at", " =web")], "at is ' =web', must be a tag"),
            (&[("at", "web")], "at is 'web', must be a tag such as role=web"),
            (
                &[("on", "user"), ("of", "role=web")],
                "'of' applies only to member events",
            ),
        ] {
            let error = parse_conditions(keys).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }

        let rule = parse_conditions(&[
            ("on", "member-failed, member-leave"),
            ("of", "role=web"),
            ("once", "half"),
        ])
        .unwrap();
        assert_eq!(rule.once, Some(Quorum::Half));
    }

    /// `of` filters the members in the event, and `at` must match the tags of the local agent.
    #[test]
    fn tag_conditions_select_the_members_and_the_agents_of_a_handler() {
        let tags = |role: &str| Tags::from([("role".to_owned(), role.to_owned())]);
        let member = |name: &str, role: &str| {
            Arc::new(Member {
                name: name.into(),
                addr: RawAddr::V4([127, 0, 0, 1]),
                port: 1,
                tags: tags(role),
                status: MemberStatus::Failed,
                protocol: [1, 5, 2],
                delegate: [2, 5, 5],
            })
        };
        let failed = |members| {
            Arc::new(Event::Member {
                kind: MemberEventKind::Failed,
                members,
            })
        };

        let web = member("a", "web");
        let db = member("b", "db");
        let rule =
            parse_conditions(&[("on", "member-failed"), ("of", "role=web"), ("at", "role=lb")]).unwrap();
        let both = failed(vec![web.clone(), db.clone()]);

        assert_eq!(rule.filter_event(&both, &tags("lb")), Some(failed(vec![web])));
        assert_eq!(
            rule.filter_event(&both, &tags("web")),
            None,
            "this is not an agent for it"
        );
        assert_eq!(rule.filter_event(&failed(vec![db]), &tags("lb")), None);
    }

    #[test]
    fn tag_value_matches_literally_or_as_a_regular_expression() {
        let at = |text: &str| parse_conditions(&[("at", text)]).unwrap().at.unwrap();
        let tags = |value: &str| Tags::from([("role".to_owned(), value.to_owned())]);

        for (text, value, is_in) in [
            ("role = web", "web", true),
            ("role=web|db", "db", true),
            ("role=web", "web1", false),
            ("role=web.*", "web1", true),
            ("role=1.2+b3", "1.2+b3", true),
            ("role=c++", "c++", true),
            ("role=web # 1", "web # 1", true),
            ("role=web # 1", "web", false),
            ("role=web, site=north", "web, site=north", true),
            ("role=web, site=north", "web", false),
            ("role=", "", true),
            ("role=.*", "x", true),
            ("dc=.*", "x", false),
        ] {
            assert_eq!(at(text).matches(&tags(value)), is_in, "{text}, {value}");
        }

        for (text, expected) in [
            (
                "\"role=web\"",
                Some("at is '\"role=web\"', and the quotes would be matched literally; write role=web"),
            ),
            (
                "role='web'",
                Some("at is 'role='web'', and the quotes would be matched literally; write role=web"),
            ),
            (
                "role=(web|db",
                Some("at is 'role=(web|db', which is not a valid regular expression: "),
            ),
            ("role=c++", None),
            ("city='s-Hertogenbosch", None),
            ("rack=19\"", None),
            ("role=web", None),
        ] {
            let warning = parse_conditions(&[("at", text)]).unwrap().warning();
            assert_eq!(warning.is_some(), expected.is_some(), "{text}: {warning:?}");
            assert!(
                warning
                    .unwrap_or_default()
                    .starts_with(expected.unwrap_or_default())
            );
        }
    }
}
