//! Parses a JSON file that a person has written. Each value keeps its line for errors, and no part of the file is
//! dropped: text after the first value, and a key with two different values, are errors.

use std::collections::BTreeMap;
use std::fmt;

use fyrd_runtime::problem::Problem;
use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::syntax_hints;

/// A value in a file. It may be a secret, so errors never quote the file.
pub(crate) struct Json {
    /// The line on which the value begins.
    pub line: usize,
    pub content: Content,
}

#[derive(PartialEq)]
pub(crate) enum Content {
    Object(Object),
    List(Vec<Json>),
    Scalar(Value),
}

pub(crate) type Object = BTreeMap<String, Json>;

/// The errors in one file, so that a user sees all of them at once.
#[derive(Default)]
pub(crate) struct Errors {
    /// Each message with its line.
    messages: Vec<(usize, String)>,
    /// True if there is an error at which Serf would go on with a part of the file.
    pub drops_settings: bool,
}

/// Parses a file with one JSON object, or with `null` for an empty one. The result lacks the parts that have errors.
pub(crate) fn parse_object(text: &str, errors: &mut Errors) -> Object {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>();
    let raw = match values.next() {
        Some(Ok(raw)) => raw,
        Some(Err(error)) => {
            errors.messages.push(syntax_hints::explain(text, &error));
            return Object::new();
        }
        None => {
            errors.add(
                1,
                "the file is empty; restore its content, or write {} to it for none",
            );
            return Object::new();
        }
    };

    let mut parser = Parser {
        text,
        counted: 0,
        line: 1,
        errors,
    };
    let json = parser.parse(raw, 0);

    // A surplus brace or comma holds no setting.
    let end = values.byte_offset();
    if let Some(at) = text[end..].find(char::is_alphanumeric) {
        let line = parser.line_at(end + at);
        errors.drops_settings = true;
        errors.add(
            line,
            "there is text after the end of the JSON object; put all keys inside one pair of braces",
        );
    }

    match json.content {
        Content::Object(object) => return object,
        Content::Scalar(Value::Null) => {}
        _ => errors.add(
            json.line,
            "the file must contain a JSON object, as in {\"KEY\": \"VALUE\"}",
        ),
    }
    Object::new()
}

impl Json {
    /// The value without its lines.
    pub fn into_value(self) -> Value {
        match self.content {
            Content::Object(object) => Value::Object(into_map(object)),
            Content::List(items) => items.into_iter().map(Json::into_value).collect(),
            Content::Scalar(value) => value,
        }
    }

    /// The string that is an element of a list or an object. As in Serf, null is an empty one. `name` is for the error.
    pub fn into_string(self, name: impl fmt::Display, errors: &mut Errors) -> Option<String> {
        let line = self.line;
        match self.into_value() {
            Value::String(text) => Some(text),
            Value::Null => Some(String::new()),
            other => {
                errors.add(
                    line,
                    format!("{name} takes {}", crate::definition::quoted(&other)),
                );
                None
            }
        }
    }
}

/// The object without its lines.
pub(crate) fn into_map(object: Object) -> serde_json::Map<String, Value> {
    let entries = object.into_iter();
    entries.map(|(key, json)| (key, json.into_value())).collect()
}

impl PartialEq for Json {
    fn eq(&self, other: &Json) -> bool {
        self.content == other.content
    }
}

impl Errors {
    pub fn add(&mut self, line: usize, message: impl Into<String>) {
        self.messages.push((line, message.into()));
    }

    /// Fails if there are errors, and lists them in the order of their lines.
    pub fn into_result(mut self) -> Result<(), Problem> {
        self.messages.sort();
        let lines = self
            .messages
            .iter()
            .map(|(line, message)| format!("line {line}: {message}"));
        let lines: Vec<String> = lines.collect();
        match lines.len() {
            0 => Ok(()),
            1 => Err(lines.concat().into()),
            count => Err(format!("{count} errors:\n* {}", lines.join("\n* ")).into()),
        }
    }
}

/// Visits the values of a text in their order, so that it counts each line once.
struct Parser<'a> {
    text: &'a str,
    /// The offset up to which the lines are counted, and its line.
    counted: usize,
    line: usize,
    errors: &'a mut Errors,
}

impl Parser<'_> {
    /// Converts a part of the text. A value with an error becomes null.
    fn parse(&mut self, raw: &RawValue, depth: usize) -> Json {
        let part = raw.get();
        let line = self.line_at(part.as_ptr().addr() - self.text.as_ptr().addr());
        let content = if depth > DEPTH_MAX {
            Err(format!("values are nested more than {DEPTH_MAX} levels deep"))
        } else {
            self.parse_content(part, depth)
                .map_err(|error| syntax_hints::reason(&error))
        };
        let content = content.unwrap_or_else(|message| {
            self.errors.add(line, message);
            Content::Scalar(Value::Null)
        });
        Json { line, content }
    }

    fn parse_content(&mut self, part: &str, depth: usize) -> serde_json::Result<Content> {
        if part.starts_with('[') {
            let items: Vec<&RawValue> = serde_json::from_str(part)?;
            let items = items.into_iter().map(|item| self.parse(item, depth + 1));
            return Ok(Content::List(items.collect()));
        }
        if !part.starts_with('{') {
            return serde_json::from_str(part).map(Content::Scalar);
        }

        let Entries(entries) = serde_json::from_str(part)?;
        let mut object = Object::new();
        for (key, raw) in entries {
            let json = self.parse(raw, depth + 1);
            if let Some(earlier) = object.get(&key).filter(|earlier| **earlier != json) {
                let message = format!(
                    "'{key}' has a different value on line {}; keep only one",
                    earlier.line
                );
                self.errors.add(json.line, message);
                self.errors.drops_settings = true;
            }
            object.insert(key, json);
        }
        Ok(Content::Object(object))
    }

    fn line_at(&mut self, offset: usize) -> usize {
        self.line += self.text[self.counted..offset].matches('\n').count();
        self.counted = offset;
        self.line
    }
}

/// The entries of an object in their order. A map would drop repeated keys.
struct Entries<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Deserialize<'a> for Entries<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Entries<'a>, D::Error> {
        deserializer.deserialize_map(Entries(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Entries<'a> {
    type Value = Entries<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Entries<'a>, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

/// Each level scans its text again, and takes a stack frame. No setting has more than four.
const DEPTH_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Value, String> {
        let mut errors = Errors::default();
        let object = parse_object(text, &mut errors);
        errors.into_result().map_err(|problem| problem.to_string())?;
        Ok(Value::Object(into_map(object)))
    }

    #[test]
    fn what_drops_no_setting_is_accepted() {
        for text in [
            r#"{"a": [1]}"#,
            "\n{\"a\": [1]}}\n",
            "{\"a\": [1]},\u{1a}",
            "{\"a\": [1],\n\"a\": [ 1 ]}",
        ] {
            assert_eq!(parse(text), Ok(serde_json::json!({"a": [1]})), "{text}");
        }
        assert_eq!(parse("null"), Ok(serde_json::json!({})));
    }

    #[test]
    fn what_would_be_dropped_is_refused_with_its_line() {
        let deep = format!("{{\"a\":\n{}{}}}", "[".repeat(100_000), "]".repeat(100_000));
        for (text, expected) in [
            (" \n", "line 1: the file is empty"),
            ("\n[]", "line 2: the file must contain a JSON object"),
            ("{}\n{\"a\": 1}", "line 2: there is text after the end"),
            ("{\"a\": 1},\n\n\"b\": 2}", "line 3: there is text after the end"),
            (
                "{\"a\": \"x\",\n\"\\u0061\": \"\"}",
                "line 2: 'a' has a different value on line 1",
            ),
            (
                "{\"l\": [{},\n{\"a\": 1,\n\"a\": null}]}",
                "line 3: 'a' has a different value on line 2",
            ),
            ("{\"a\":\n1e999}", "line 2: number out of range"),
            (&deep, "line 2: values are nested more than 16 levels deep"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(expected), "{text:.40}: {error}");
        }
    }
}
