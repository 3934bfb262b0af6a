//! Reads the JSON objects of a configuration that define handlers, checks and templates. An error names its key, so
//! that the line in the file can be found. It never shows a command, because a command may hold a password.

use std::time::Duration;

use serde_json::{Map, Value};

use crate::suggest::suggest;
use fyrd_core::duration;
use fyrd_runtime::problem::Advice;

/// The values of an object that the caller has not taken yet.
#[derive(Debug)]
pub struct Object(Map<String, Value>);

/// An error in an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct ObjectError {
    /// The key with the error; `None` if a key is missing.
    pub key: Option<String>,
    /// The error text, which names the key.
    pub text: String,
}

impl Advice for ObjectError {}

impl ObjectError {
    /// An error in the value of a key.
    pub fn at(key: &str, text: String) -> ObjectError {
        ObjectError {
            key: Some(key.to_owned()),
            text,
        }
    }

    fn missing(key: &str) -> ObjectError {
        ObjectError {
            key: None,
            text: format!("{key} is missing"),
        }
    }
}

impl Object {
    /// Parses an object. Keys that are not in `keys` are an error.
    pub fn read(text: &str, keys: &[&str]) -> Result<Object, ObjectError> {
        let object: Map<String, Value> = serde_json::from_str(text).map_err(|error| ObjectError {
            key: None,
            text: format!("not a JSON object: {error}"),
        })?;
        let Some(unknown) = object.keys().find(|key| !keys.contains(&key.as_str())) else {
            return Ok(Object(object));
        };
        let about = match suggest(unknown, keys.iter().copied()) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => format!("valid keys are {}", keys.join(", ")),
        };
        let text = format!("unknown key '{unknown}'; {about}");
        Err(ObjectError::at(unknown, text))
    }

    fn take(&mut self, key: &str) -> Option<Value> {
        self.0.remove(key).filter(|value| !value.is_null())
    }

    /// Takes a string value; `None` if the key is missing.
    pub fn text(&mut self, key: &str) -> Result<Option<String>, ObjectError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(ObjectError::at(key, format!("{key} takes {}", quoted(&other)))),
        }
    }

    /// Takes a required string value.
    pub fn needed(&mut self, key: &str) -> Result<String, ObjectError> {
        self.text(key)?.ok_or_else(|| ObjectError::missing(key))
    }

    /// Takes `yes`, `no` or another word. YAML turns the first two into true and false, which are accepted too.
    pub fn word(&mut self, key: &str) -> Result<Option<String>, ObjectError> {
        match self.0.get(key) {
            Some(Value::Bool(is_true)) => {
                let word = if *is_true { "yes" } else { "no" };
                self.0.remove(key);
                Ok(Some(word.to_owned()))
            }
            _ => self.text(key),
        }
    }

    /// Takes a whole number of at least `min`. It may stand in quotes, because tools that fill in configurations
    /// often add them.
    pub fn number(&mut self, key: &str, min: u32) -> Result<Option<u32>, ObjectError> {
        let Some(value) = self.take(key) else {
            return Ok(None);
        };
        let number = match &value {
            Value::String(text) => text.trim().parse().ok(),
            // Some programs write the number 3 as 3.0.
            other => other
                .as_f64()
                .filter(|number| number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(number))
                .map(|number| number as u32),
        };

        let wrong = || {
            let text = format!("{key} is {value}, must be a whole number of at least {min}");
            ObjectError::at(key, text)
        };
        number.filter(|number| *number >= min).map(Some).ok_or_else(wrong)
    }

    /// Takes a duration of at least `min`.
    pub fn time(&mut self, key: &str, min: Duration) -> Result<Option<Duration>, ObjectError> {
        let text = match self.take(key) {
            None => return Ok(None),
            Some(Value::String(text)) => text,
            Some(Value::Number(number)) => number.to_string(),
            Some(_) => {
                return Err(ObjectError::at(
                    key,
                    format!("{key} takes {}", expected_duration("")),
                ));
            }
        };

        let nanos = duration::parse(&text)
            .ok()
            .and_then(|nanos| u64::try_from(nanos).ok());
        let Some(time) = nanos.map(Duration::from_nanos) else {
            let text = format!("{key} is '{text}', but takes {}", expected_duration(&text));
            return Err(ObjectError::at(key, text));
        };
        if time < min {
            let text = format!("{key} is '{text}', must be a duration of at least {min:?}, such as 5s");
            return Err(ObjectError::at(key, text));
        }
        Ok(Some(time))
    }
}

/// For error messages: describes the text that a key needs in place of `value`, which has another type.
pub fn quoted(value: &Value) -> String {
    match value {
        Value::Number(_) | Value::Bool(_) => format!("a quoted string: \"{value}\""),
        _ => "a quoted string".to_owned(),
    }
}

/// For error messages: describes the right form of a duration that has no unit, or one that Go does not know.
pub(crate) fn expected_duration(text: &str) -> String {
    let text = text.trim();
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.trim().parse::<u32>().ok());
    match days {
        Some(days) => format!("hours: \"{}h\"", u64::from(days) * 24),
        None if text.parse::<u32>().is_ok() => format!("a unit: \"{text}s\""),
        None => "a duration such as \"500ms\", \"30s\" or \"1h30m\"".to_owned(),
    }
}
