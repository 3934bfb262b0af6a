//! Parses the values of options from flags, environment variables and the table's defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;

use super::entry::DefaultValue::{ByteCount, Literal};
use super::entry::{Entry, OptionKind};
use super::{ENCRYPTION_KEY_OPTIONS, EmbeddedSetting, Options, TABLE};
use crate::go::{self, NumberError};
use crate::secret::Secret;
use fyrd_keys::text::without_quotes;
use fyrd_keys::{Key, KeyError};
use fyrd_runtime::problem::Problem;

impl Options {
    /// The default options.
    pub fn defaults() -> Result<Options, Problem> {
        let mut options = Options::default();
        for entry in TABLE {
            match (entry.default, &entry.kind) {
                (Literal(text), _) => entry.parse_into(&mut options, "default", text)?,
                (ByteCount(bytes), OptionKind::Bytes(place)) => {
                    *place(&mut options) = i64::try_from(bytes).unwrap_or(i64::MAX);
                }
                _ => {}
            }
        }
        Ok(options)
    }

    /// Reads the options from environment variables. Empty variables are ignored, except that an empty key is an error,
    /// and an empty path can turn a default off.
    pub fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Result<Options, Problem> {
        let mut options = Options::default();
        for entry in TABLE {
            let Some((name, text)) = entry
                .env_var_name()
                .and_then(|name| Some((name.clone(), variable(&name)?)))
            else {
                continue;
            };

            entry.reject_empty_key(&name, &text)?;
            let texts = entry.split_env_value(&text);
            if texts.is_empty() && matches!(entry.kind, OptionKind::Text(_)) {
                entry.note_if_turned_off(&mut options);
            }
            options
                .embedded_settings
                .extend(EmbeddedSetting::in_values(entry, &name, &texts));
            for text in texts {
                entry
                    .parse_into(&mut options, &name, &text)
                    .map_err(|error| match error {
                        ValueError::WithoutOptionName(problem) => problem.about(&name),
                        ValueError::WithOptionName(problem) => problem,
                    })?;
            }
        }
        Ok(options)
    }
}

impl Entry {
    /// Parses a value in the syntax of the option's flag, and stores it in `options`. `name` is the name of
    /// the flag or environment variable, for errors.
    pub fn parse_into(&self, options: &mut Options, name: &str, text: &str) -> Result<(), ValueError> {
        let named = |reason: String| ValueError::WithOptionName(format!("{name}={text}: {reason}").into());
        let number = || {
            go::parse_integer(text).map_err(|e| match e {
                NumberError::Syntax => named(format!("{e}; it must be a number")),
                NumberError::Range => named(e.to_string()),
            })
        };
        let boolean = || go::parse_boolean(text).map_err(|e| named(format!("{e}; it must be true or false")));

        match &self.kind {
            OptionKind::Text(place) => *place(options) = text.to_owned(),
            OptionKind::Secret(place) => *place(options) = Secret::new(text.to_owned()),
            OptionKind::Number(place) | OptionKind::Bytes(place) => *place(options) = number()?,
            OptionKind::Count(place) => *place(options) = number()?.max(0),
            OptionKind::Switch(place) => *place(options) = boolean()?,
            OptionKind::Choice(place) if self.flag.is_empty() => *place(options) = Some(boolean()?),
            OptionKind::Choice(place) => *place(options) = boolean()?.then_some(false),
            OptionKind::Time(_) if text.is_empty() => {}
            OptionKind::Time(place) => *place(options) = parse_duration(text, || format!("{name}={text}"))?,
            OptionKind::List(place) | OptionKind::Definitions(place) => place(options).push(text.to_owned()),
            OptionKind::Tags(place) => {
                let tag = text.split_once('=').filter(|(name, _)| !name.is_empty());
                let invalid = || ValueError::WithoutOptionName(format!("Invalid tag: '{text}'").into());
                let (name, value) = tag.ok_or_else(invalid)?;
                place(options).insert(name.to_owned(), value.to_owned());
            }
            OptionKind::Source | OptionKind::Ignored => {}
        }
        self.note_if_turned_off(options);
        Ok(())
    }

    /// Splits the text of the environment variable into values. The text may be JSON, as in a file. If it contains a
    /// line break, each line is a value, and a value may then contain the separator. A single value may end with a line
    /// break, because variables are often filled from a file.
    pub fn split_env_value(&self, text: &str) -> Vec<String> {
        let texts: Vec<String> = if !self.is_repeatable() {
            vec![text.trim_end_matches(['\r', '\n']).to_owned()]
        } else if let Some(texts) = self.split_json_value(text) {
            texts
        } else if text.contains('\n') {
            text.lines().map(|line| line.trim().to_owned()).collect()
        } else {
            let texts = text.split(self.separator);
            texts.map(|text| text.trim().to_owned()).collect()
        };
        texts.into_iter().filter(|text| !text.is_empty()).collect()
    }

    /// Splits JSON into the option's values. It may be a list, one definition, or an object of tags.
    fn split_json_value(&self, text: &str) -> Option<Vec<String>> {
        let text_of = |value: Value| match value {
            Value::String(text) => text,
            other => other.to_string(),
        };
        match (serde_json::from_str(text).ok()?, &self.kind) {
            (Value::Array(items), _) => Some(items.into_iter().map(text_of).collect()),
            (object @ Value::Object(_), OptionKind::Definitions(_)) => Some(vec![object.to_string()]),
            (Value::Object(tags), OptionKind::Tags(_)) => {
                let tag = |(key, value)| format!("{key}={}", text_of(value));
                Some(tags.into_iter().map(tag).collect())
            }
            _ => None,
        }
    }

    /// Fails if an encryption key option is given an empty value, which would silently turn encryption off.
    /// The usual cause is an unset variable, or a secret that could not be fetched.
    pub fn reject_empty_key(&self, name: &str, text: &str) -> Result<(), Problem> {
        if ENCRYPTION_KEY_OPTIONS.contains(&self.key) && text.trim().is_empty() {
            return Err(format!("{name} is empty, it must be {}", self.value_placeholder).into());
        }
        Ok(())
    }
}

/// Parses `gateway_ports`, the range of ports that a gateway allocates to hosts behind NAT.
///
/// # Errors
/// When the text is neither a port nor a range of ports.
pub fn parse_gateway_ports(text: &str) -> Result<RangeInclusive<u16>, Problem> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(format!(
            "gateway_ports is {}, must be a port range such as 17946-18145",
            go::quote(text)
        )
        .into()),
    }
}

/// Parses the encryption key. Quotes around the key are removed, because files with environment variables, such as
/// those for containers, often have them.
pub fn parse_key(text: &Secret) -> Result<Key, KeyError> {
    Key::parse(without_quotes(text.expose()))
}

/// Parses a duration. Rejects a negative one, with which Serf would wait forever or not at all.
/// `describe_input` returns the setting as the user wrote it, for the error.
pub fn parse_duration(text: &str, describe_input: impl FnOnce() -> String) -> Result<Duration, ValueError> {
    let time: go::Duration = text.parse().map_err(ValueError::WithoutOptionName)?;
    match u64::try_from(time.nanos) {
        Ok(nanos) => Ok(Duration::from_nanos(nanos)),
        Err(_) => Err(ValueError::WithOptionName(
            format!("{} must not be negative", describe_input()).into(),
        )),
    }
}

/// An error in an option's value. The message is the same as Serf's where Serf has the same error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    /// The message already includes the option's name.
    WithOptionName(Problem),
    /// The message does not include the option's name.
    WithoutOptionName(Problem),
}

impl From<ValueError> for Problem {
    fn from(error: ValueError) -> Problem {
        let (ValueError::WithOptionName(problem) | ValueError::WithoutOptionName(problem)) = error;
        problem
    }
}
