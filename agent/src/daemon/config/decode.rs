//! Decodes a JSON configuration file into options. As in Serf, keys ignore case, and null counts as missing.
//!
//! See [`crate::daemon::config`] for the term *definition*.

use fyrd_keys::text::Text;
use serde_json::Value;

use super::json::{self, Content, Errors, Json, Object};
use super::options::{
    ENCRYPTION_KEY_OPTIONS, Entry, OptionKind, Options, PLAINTEXT_ADVICE, TABLE, parse_duration,
};
use crate::definition::{expected_duration, quoted};
use crate::secret::Secret;
use crate::suggest::suggest;
use fyrd_runtime::problem::Problem;

/// The key of the only nested object of options.
const MDNS_KEY: &str = "mdns";

/// What a configuration file says.
pub(super) struct Decoded {
    pub options: Options,
    /// The keys among [`ENCRYPTION_KEY_OPTIONS`] that the file has, even if they are empty.
    pub key_options: Vec<String>,
}

/// Parses the content of a configuration file.
pub fn decode(content: &[u8]) -> Result<Options, Problem> {
    let text = Text::decode(content).map_err(|error| error.to_string())?;
    Ok(decode_text(text.as_str())?.options)
}

/// Parses the text of a configuration file. If several keys are wrong, the error has a line for each.
pub(super) fn decode_text(text: &str) -> Result<Decoded, Problem> {
    let mut errors = Errors::default();
    let object = json::parse_object(text, &mut errors);

    // Serf starts with the part of such a file that it can use, so the host may never have had the key in it.
    let names_key = || {
        ENCRYPTION_KEY_OPTIONS
            .iter()
            .any(|key| text.to_lowercase().contains(key))
    };
    let may_gain_key = text.trim().is_empty() || errors.drops_settings && names_key();

    let is_key_option = |key: &&String| ENCRYPTION_KEY_OPTIONS.contains(&&*key.to_lowercase());
    let key_options = object.keys().filter(is_key_option).cloned().collect();
    let mut decoder = Decoder {
        options: Options::default(),
        errors,
    };
    decoder.decode_object("", object);

    let Decoder { options, errors } = decoder;
    let advice = may_gain_key.then(|| PLAINTEXT_ADVICE.to_owned());
    errors
        .into_result()
        .map_err(|problem| problem.with_causes(advice))?;
    Ok(Decoded { options, key_options })
}

/// The options so far, and the errors.
struct Decoder {
    options: Options,
    errors: Errors,
}

impl Decoder {
    /// Parses the keys of an object. `group` is the object's key, or empty for the top level.
    fn decode_object(&mut self, group: &str, mut object: Object) {
        let known = TABLE
            .iter()
            .filter(|entry| !entry.key.is_empty() && group_and_key(entry).0 == group);
        for entry in known {
            if let Some(json) = remove_ignoring_case(&mut object, group_and_key(entry).1) {
                self.decode_value(entry, json);
                entry.note_if_turned_off(&mut self.options);
            }
        }

        if group.is_empty()
            && let Some(json) = remove_ignoring_case(&mut object, MDNS_KEY)
        {
            match json.content {
                Content::Object(inner) => self.decode_object(MDNS_KEY, inner),
                _ => self.errors.add(
                    json.line,
                    "mdns takes an object, such as {\"interface\": \"eth0\"}",
                ),
            }
        }

        for (key, json) in object {
            let advice = unknown_key_advice(group, &key);
            self.errors
                .add(json.line, format!("unknown key '{key}'; {advice}"));
        }
    }

    fn decode_value(&mut self, entry: &Entry, json: Json) {
        let Decoder { options, errors } = self;
        let Json { line, content } = json;
        let key = group_and_key(entry).1;
        match (&entry.kind, content) {
            (OptionKind::Text(place), Content::Scalar(Value::String(text))) => *place(options) = text,
            (OptionKind::Secret(place), Content::Scalar(Value::String(text))) => {
                *place(options) = Secret::new(text)
            }
            (OptionKind::Time(_), Content::Scalar(Value::String(text))) if text.is_empty() => {}
            (OptionKind::Time(place), Content::Scalar(Value::String(text))) => {
                match parse_duration(&text, || format!("\"{text}\"")) {
                    Ok(time) => *place(options) = time,
                    Err(error) => {
                        let reason = Problem::from(error);
                        errors.add(
                            line,
                            format!("{reason}; {key} takes {}", expected_duration(&text)),
                        );
                    }
                }
            }
            (OptionKind::Switch(place), Content::Scalar(Value::Bool(flag))) => *place(options) = flag,
            (OptionKind::Choice(place), Content::Scalar(Value::Bool(flag))) => *place(options) = Some(flag),
            (
                OptionKind::Number(place) | OptionKind::Bytes(place),
                Content::Scalar(Value::Number(number)),
            ) => {
                *place(options) = truncate_to_i64(&number);
            }
            (OptionKind::Count(place), Content::Scalar(Value::Number(number))) => {
                *place(options) = truncate_to_i64(&number).max(0)
            }
            (OptionKind::List(place) | OptionKind::Definitions(place), Content::List(items)) => {
                let items = items.into_iter().enumerate();
                let texts = items.filter_map(|(index, item)| decode_item(entry, index, item, errors));
                *place(options) = texts.collect();
            }
            (OptionKind::Tags(place), Content::Object(object)) => {
                *place(options) = super::tags_file::decode_tags(object, errors);
            }
            (OptionKind::Source | OptionKind::Ignored, _) => {}
            (kind, content) => {
                let wanted = match entry.example {
                    "" => describe_expected_type(kind, &Json { line, content }.into_value()),
                    example => format!("a list, such as {example}"),
                };
                errors.add(line, format!("{key} takes {wanted}"));
            }
        }
    }
}

/// Decodes an element of a list. An object that defines a handler, a health check or a template is validated, and
/// returned as JSON.
fn decode_item(entry: &Entry, index: usize, item: Json, errors: &mut Errors) -> Option<String> {
    let name = format!("{}[{index}]", entry.key);
    let (OptionKind::Definitions(_), Content::Object(object)) = (&entry.kind, &item.content) else {
        return item.into_string(name, errors);
    };

    let first_line = item.line;
    let lines: Vec<(String, usize)> = object
        .iter()
        .map(|(key, json)| (key.clone(), json.line))
        .collect();
    let text = item.into_value().to_string();
    let Err(wrong) = (entry.validate_definition)(&text) else {
        return Some(text);
    };
    let of_key = lines.iter().find(|(key, _)| Some(key) == wrong.key.as_ref());
    errors.add(
        of_key.map_or(first_line, |(_, line)| *line),
        format!("{name}: {wrong}"),
    );
    None
}

/// Describes the type that an option expects, for the error about a `value` of the wrong type.
fn describe_expected_type(kind: &OptionKind, value: &Value) -> String {
    let text = value.as_str().map_or_default(str::trim);
    match kind {
        OptionKind::Number(_) | OptionKind::Count(_) | OptionKind::Bytes(_) => match text.parse::<i64>() {
            Ok(number) => format!("a number without quotes: {number}"),
            Err(_) => "a number".to_owned(),
        },
        OptionKind::Switch(_) | OptionKind::Choice(_) => "true or false, without quotes".to_owned(),
        OptionKind::List(_) | OptionKind::Definitions(_) => "a list, such as [\"a\", \"b\"]".to_owned(),
        OptionKind::Tags(_) => "an object of strings, such as {\"role\": \"web\"}".to_owned(),
        OptionKind::Time(_) => match value {
            Value::Number(number) => expected_duration(&number.to_string()),
            _ => expected_duration(""),
        },
        OptionKind::Secret(_) => "a quoted string".to_owned(),
        OptionKind::Text(_) | OptionKind::Source | OptionKind::Ignored => quoted(value),
    }
}

/// Splits an option's key into the enclosing JSON object (`mdns`, or empty for the top level) and the key
/// within that object.
pub(super) fn group_and_key(entry: &Entry) -> (&'static str, &'static str) {
    match entry.key.split_once('_') {
        Some((MDNS_KEY, key)) => (MDNS_KEY, key),
        _ => ("", entry.key),
    }
}

/// Suggests the key that was meant. The name of a flag takes precedence over a similar spelling.
fn unknown_key_advice(group: &str, key: &str) -> String {
    let entries = || TABLE.iter().filter(|entry| !entry.key.is_empty());
    let flag = format!("{group}-{key}").to_lowercase().replace('_', "-");
    let flag = flag.trim_start_matches('-');
    if let Some(entry) = entries().find(|entry| !flag.is_empty() && entry.flag == flag) {
        let (its_group, meant) = group_and_key(entry);
        return if its_group != group {
            format!("did you mean '{meant}' in the object '{its_group}'?")
        } else if matches!(entry.kind, OptionKind::Choice(_)) {
            format!("did you mean '{meant}', with the opposite value?")
        } else {
            format!("did you mean '{meant}'?")
        };
    }

    let known = entries()
        .map(group_and_key)
        .filter(|(its_group, _)| *its_group == group);
    match suggest(key, known.map(|(_, key)| key)) {
        Some(meant) => format!("did you mean '{meant}'?"),
        None => "see docs/configuration.md for the valid keys".to_owned(),
    }
}

/// Removes a key from an object and returns its value. Tries an exact match first, then a case-insensitive
/// one. A null value is treated as missing.
fn remove_ignoring_case(object: &mut Object, key: &str) -> Option<Json> {
    let json = object.remove(key).or_else(|| {
        let spelled = object
            .keys()
            .find(|candidate| candidate.to_lowercase() == key)?
            .clone();
        object.remove(&spelled)
    });
    json.filter(|json| json.content != Content::Scalar(Value::Null))
}

/// Truncates a JSON number to an integer. A number that is too large becomes `i64::MAX`, which a later check
/// rejects.
fn truncate_to_i64(number: &serde_json::Number) -> i64 {
    number
        .as_i64()
        .unwrap_or_else(|| number.as_f64().unwrap_or(0.0) as i64)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fyrd_core::serf::Tags;

    use super::*;
    use crate::events::spec::HandlerSpec;
    use crate::scripts::shell::Shell;

    fn decode(text: &str) -> Result<Options, String> {
        super::decode(text.as_bytes()).map_err(|problem| problem.to_string())
    }

    #[test]
    fn each_error_names_its_line_its_key_and_a_valid_value() {
        #[rustfmt::skip]
        let table: &[(&str, &[&str])] = &[
            ("{\n\"retry_interval\": \"15\"}",
             &["line 2: time: missing unit in duration \"15\"; retry_interval takes a unit: \"15s\""]),
            (r#"{"reconnect_timeout": "2d", "retry_interval": "soon", "mdns": 5}"#, &[
                "line 1: mdns takes an object, such as {\"interface\": \"eth0\"}",
                "line 1: time: invalid duration \"soon\"; retry_interval takes a duration such as \"500ms\", \
                 \"30s\" or \"1h30m\"",
                "line 1: time: unknown unit \"d\" in duration \"2d\"; reconnect_timeout takes hours: \"48h\""]),
            (r#"{"encrypt_key": ["c2VjcmV0"]}"#, &["line 1: encrypt_key takes a quoted string"]),
            (r#"{"event_handlers": [1]}"#, &["line 1: event_handlers[0] takes a quoted string: \"1\""]),
            (r#"{"retry_interval": 15}"#, &["line 1: retry_interval takes a unit: \"15s\""]),
            (r#"{"protocol": "5"}"#, &["line 1: protocol takes a number without quotes: 5"]),
            (r#"{"enable_syslog": "yes"}"#, &["line 1: enable_syslog takes true or false, without quotes"]),
            (r#"{"node_name": 7}"#, &["line 1: node_name takes a quoted string: \"7\""]),
            (r#"{"rpc_auth": 7}"#, &["line 1: rpc_auth takes a quoted string"]),
            ("{\"checks\": [{\"name\": \"a\", \"command\": \"x\"},\n{\"name\": \"b\", \"command\": \"x -p secret\",\n\
               \"fall\": \"x\"}]}",
             &["line 3: checks[1]: fall is \"x\", must be a whole number of at least 1"]),
            (r#"{"checks": [{"name": "a", "command": "x", "interval": 10}]}"#,
             &["line 1: checks[0]: interval is '10', but takes a unit: \"10s\""]),
            ("{\"templates\": [\n{\"src\": \"a\"}]}", &["line 2: templates[0]: dst is missing"]),
            ("{\"event_handlers\": [\"x\", {\"command\": \"x\",\n\"on\": \"usr\"}]}",
             &["line 2: event_handlers[1]: unknown event 'usr'; valid events are member-join, member-leave, \
                member-failed, member-update, member-reap, user, user:NAME, query, query:NAME, isolated, \
                isolation-over and *"]),
            ("{\"start_join\": \"a\",\n\"tags\": {\"x\": \"\",\n\"a\": 1}}", &[
                "line 1: start_join takes a list, such as [\"a\", \"b\"]",
                "line 3: tag \"a\" takes a quoted string: \"1\""]),
            ("{\"bnid\": 1,\n\"colour\": 1,\n\"mdns\": {\"interfase\": 1}, \"nodename\": \"x\"}", &[
                "line 1: unknown key 'bnid'; did you mean 'bind'?",
                "line 2: unknown key 'colour'; see docs/configuration.md for the valid keys",
                "line 3: unknown key 'interfase'; did you mean 'interface'?",
                "line 3: unknown key 'nodename'; did you mean 'node_name'?"]),
            ("{“bind”: \"a\"}", &["line 1: “ is a curly quote; type \" instead"]),
        ];

        for (text, expected) in table {
            let error = decode(text).unwrap_err();
            let mut lines: Vec<&str> = error.split("\n* ").collect();
            if expected.len() > 1 {
                assert_eq!(lines.remove(0), format!("{} errors:", expected.len()));
            }
            assert_eq!(lines, *expected, "{text}");
        }
    }

    /// Numbers may be quoted, and a handler's `once` may be a boolean.
    #[test]
    fn check_template_and_handler_objects_accept_loosely_typed_values() {
        let text = r#"{"checks": [{"name": "a", "command": "x", "fall": "3", "rise": 2.0}],
            "templates": [{"src": "a", "dst": "b", "min": "2"}],
            "event_handlers": [{"command": "x", "once": true}]}"#;
        let options = decode(text).unwrap();
        let check = &crate::checks::Spec::parse_all(&options.checks).unwrap()[0];
        assert_eq!((check.fall, check.rise), (3, 2));
        let handler = HandlerSpec::parse(&options.event_handlers[0], Shell::System).unwrap();
        assert!(handler.conditions.once.is_some());
    }

    /// The error for a value that is not a list shows an example, which must itself be valid.
    #[test]
    fn example_definitions_in_error_messages_are_valid() {
        for entry in TABLE
            .iter()
            .filter(|entry| matches!(entry.kind, OptionKind::Definitions(_)))
        {
            let wrong = format!(r#"{{"{}": {{}}}}"#, entry.key);
            let error = decode(&wrong).unwrap_err();
            let (_, example) = error.split_once("takes a list, such as ").unwrap();
            let right = format!(r#"{{"{}": {example}}}"#, entry.key);
            assert!(decode(&right).is_ok(), "{right}");
        }
    }

    /// Keys are case-insensitive, null counts as missing, and fractions are truncated.
    #[test]
    fn config_decoding_is_as_lenient_as_in_serf() {
        let options = decode(
            r#"{"NODE_NAME":"a","Protocol":4.5,"tags":{"x":null},"bind":null,"validate_node_names":true,
                "MsgpackUseNewTimeFormat":1,"mdns":{"INTERFACE":"eth0"},"retry_interval":""}"#,
        )
        .unwrap();
        let expected = Options {
            node_name: "a".into(),
            protocol: 4,
            tags: Tags::from([("x".into(), String::new())]),
            mdns_interface: "eth0".into(),
            ..Options::default()
        };
        assert_eq!(options, expected);
        assert_eq!(decode("null").unwrap(), Options::default());
    }

    #[test]
    fn later_config_sources_override_scalars_but_append_to_lists() {
        let mut first = decode(
            r#"{"bind":"a","protocol":4,"enable_syslog":true,"tags":{"a":"1","b":"1"},"start_join":["x"],
                "retry_interval":"10s","enable_compression":true,"rpc_auth":"one"}"#,
        )
        .unwrap();
        let second = decode(
            r#"{"bind":"","protocol":0,"enable_syslog":false,"tags":{"b":"2"},"start_join":["y"],
                "enable_compression":false,"rpc_auth":"two"}"#,
        )
        .unwrap();

        first.merge(second);

        assert_eq!(
            (first.bind.as_str(), first.protocol, first.enable_syslog),
            ("a", 4, true)
        );
        assert_eq!(
            first.tags,
            Tags::from([("a".into(), "1".into()), ("b".into(), "2".into())])
        );
        assert_eq!(first.start_join, ["x", "y"]);
        assert_eq!(first.retry_interval, Duration::from_secs(10));
        assert_eq!(first.enable_compression, Some(false));
        assert_eq!(first.rpc_auth.expose(), "two");
    }

    #[test]
    fn secrets_are_hidden_from_debug() {
        let shown = format!(
            "{:?}",
            decode(r#"{"encrypt_key":"c2VjcmV0","rpc_auth":"hidden"}"#).unwrap()
        );
        assert!(
            !shown.contains("c2VjcmV0") && !shown.contains("hidden"),
            "{shown}"
        );
    }
}
