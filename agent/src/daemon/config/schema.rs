//! Generates the JSON schema of configuration files from the table of options.

use serde_json::{Map, Value, json};

use crate::checks::CHECKS_MAX;
use crate::daemon::config::options::{DefaultValue, Entry, OptionKind, TABLE};

/// The pattern for a duration in Go's notation, such as 1h30m.
const DURATION_PATTERN: &str = r"^(0|([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|ms|s|m|h))*$";

/// The key of the only nested object of options.
const MDNS_KEY: &str = "mdns";

/// The schema of configuration files, for editors and for checks before a rollout.
pub fn schema() -> Value {
    let mut properties = Map::new();
    let mut group = Map::new();
    for entry in TABLE.iter().filter(|entry| !entry.key.is_empty()) {
        match entry.key.strip_prefix("mdns_") {
            Some(inner) => group.insert(inner.to_owned(), option_schema(entry)),
            None => properties.insert(entry.key.to_owned(), option_schema(entry)),
        };
    }
    properties.insert(
        MDNS_KEY.to_owned(),
        json!({"type": "object", "properties": group, "additionalProperties": false}),
    );

    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Fyrd agent configuration",
        "type": "object",
        "properties": properties,
        "additionalProperties": false,
    })
}

fn option_schema(entry: &Entry) -> Value {
    let mut property = match entry.key {
        "checks" => json!({"type": "array", "items": health_check_schema(), "maxItems": CHECKS_MAX}),
        "event_handlers" => definition_list_schema(handler_schema()),
        "templates" => definition_list_schema(template_schema()),
        _ => type_schema(&entry.kind),
    };
    if let Value::Object(property) = &mut property {
        let help: Vec<&str> = entry.config_key_help().split_whitespace().collect();
        property.insert("description".to_owned(), help.join(" ").into());
        if let Some(default) = default_value(entry) {
            property.insert("default".to_owned(), default);
        }
    }
    property
}

fn type_schema(kind: &OptionKind) -> Value {
    match kind {
        OptionKind::Text(_) | OptionKind::Secret(_) => json!({"type": "string"}),
        OptionKind::Number(_) => json!({"type": "integer"}),
        OptionKind::Count(_) | OptionKind::Bytes(_) => json!({"type": "integer", "minimum": 0}),
        OptionKind::Switch(_) | OptionKind::Choice(_) => json!({"type": "boolean"}),
        OptionKind::Time(_) => json!({"type": "string", "pattern": DURATION_PATTERN}),
        OptionKind::List(_) | OptionKind::Definitions(_) => {
            json!({"type": "array", "items": {"type": "string"}})
        }
        OptionKind::Tags(_) => json!({"type": "object", "additionalProperties": {"type": "string"}}),
        OptionKind::Source | OptionKind::Ignored => json!({}),
    }
}

fn health_check_schema() -> Value {
    let time = json!({"type": "string", "pattern": DURATION_PATTERN});
    let count = json!({"type": "integer", "minimum": 1});
    json!({
        "type": "object",
        "properties": {
            "name": {"type": "string", "pattern": "^[a-z0-9-]{1,32}$"},
            "command": {"type": "string"},
            "interval": time, "timeout": time, "fall": count, "rise": count,
        },
        "required": ["name", "command"],
        "additionalProperties": false,
    })
}

fn definition_list_schema(object: Value) -> Value {
    json!({"type": "array", "items": {"anyOf": [{"type": "string"}, object]}})
}

fn handler_schema() -> Value {
    let text = json!({"type": "string"});
    let tag = json!({"type": "string", "pattern": "^[^=]+="});
    json!({
        "type": "object",
        "properties": {
            "command": text, "on": text, "of": tag, "at": tag, "about": text,
            "once": {"enum": ["yes", "no", "half", "majority"]},
            "timeout": {"type": "string", "pattern": DURATION_PATTERN},
        },
        "required": ["command"],
        "additionalProperties": false,
    })
}

fn template_schema() -> Value {
    let text = json!({"type": "string"});
    let time = json!({"type": "string", "pattern": DURATION_PATTERN});
    json!({
        "type": "object",
        "properties": {
            "src": text, "dst": text, "command": text, "check": text, "wait": time, "timeout": time,
            "min": {"type": "integer", "minimum": 0},
            "mode": {"type": "string", "pattern": "^0?[0-7]{3}$"},
        },
        "required": ["src", "dst"],
        "additionalProperties": false,
    })
}

fn default_value(entry: &Entry) -> Option<Value> {
    match (entry.default, &entry.kind) {
        (DefaultValue::Literal(text), OptionKind::Number(_) | OptionKind::Count(_)) => {
            text.parse::<i64>().ok().map(Value::from)
        }
        (DefaultValue::Literal(text), _) => Some(text.into()),
        (DefaultValue::ByteCount(bytes), _) => Some(bytes.into()),
        (DefaultValue::Nothing, OptionKind::Switch(_)) => Some(false.into()),
        (DefaultValue::Nothing, OptionKind::Choice(_)) => Some(true.into()),
        (DefaultValue::Nothing | DefaultValue::Profile(_), _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schema_contains_every_key_with_its_help() {
        let schema = schema();
        for entry in TABLE.iter().filter(|entry| !entry.key.is_empty()) {
            let pointer = match entry.key.strip_prefix("mdns_") {
                Some(inner) => format!("/properties/mdns/properties/{inner}"),
                None => format!("/properties/{}", entry.key),
            };
            assert!(
                schema
                    .pointer(&pointer)
                    .is_some_and(|found| found["description"].is_string()),
                "{pointer}"
            );
        }
    }
}
