//! Decodes a JSON configuration file into options, with the same rules and error messages as Serf.
//!
//! Each error has Serf's wording, and most have a cause with the file name and line number.
//!
//! See [`crate::daemon::config`] for the terms *cause* and *definition*.

use fyrd_core::serf::Tags;
use fyrd_keys::text::Text;
use serde_json::{Map, Value};

use crate::daemon::config::error::JsonSource;
use crate::daemon::config::options::{Entry, OptionKind, Options, TABLE, parse_duration};
use crate::definition::{expected_duration, quoted};
use crate::go;
use crate::secret::Secret;
use crate::suggest::suggest;
use fyrd_runtime::problem::Problem;

/// The key of the only nested object of options.
const MDNS_KEY: &str = "mdns";

/// Parses the content of a configuration file.
pub fn decode(content: &[u8]) -> Result<Options, Problem> {
    let text = Text::decode(content);
    decode_source(JsonSource {
        path: "",
        text: text.as_str(),
    })
}

/// Parses the text of a configuration file. If several keys are wrong, the error has a line for each.
pub(super) fn decode_source(source: JsonSource<'_>) -> Result<Options, Problem> {
    let value = go::parse_first(source.text.as_bytes())
        .map_err(|problem| problem.with_causes(explain_invalid_json(source)))?;
    let object = match value {
        Value::Null => return Ok(Options::default()),
        Value::Object(object) => object,
        other => return Err(format!("'' expected a map, got '{}'", go::kind(&other)).into()),
    };
    let mut decoder = Decoder {
        source,
        options: Options::default(),
        errors: Vec::new(),
        causes: Vec::new(),
        unparsed_durations: Vec::new(),
    };
    decoder.decode_object("", object);
    decoder.finish()
}

fn explain_invalid_json(source: JsonSource<'_>) -> Option<String> {
    if source.text.trim().is_empty() {
        let path = source.path;
        return Some(format!(
            "'{path}' is empty; restore its settings, or write {{}} to it for none"
        ));
    }
    source.explain_syntax_error()
}

/// The state of the parser: the options so far, and the errors.
struct Decoder<'a> {
    source: JsonSource<'a>,
    options: Options,
    /// The errors, worded as in Serf.
    errors: Vec<String>,
    /// Advice for each error, with the file and the line number.
    causes: Vec<String>,
    /// The unparsed durations. They are parsed last, so that errors in other keys are reported first.
    unparsed_durations: Vec<(&'static Entry, String)>,
}

impl Decoder<'_> {
    /// Parses the known keys of an object. `group` is the object's key, or empty for the top level.
    fn decode_object(&mut self, group: &str, mut object: Map<String, Value>) {
        let known = TABLE
            .iter()
            .filter(|entry| !entry.key.is_empty() && group_and_key(entry).0 == group);
        for entry in known {
            let key = group_and_key(entry).1;
            if let Some(value) = remove_ignoring_case(&mut object, key) {
                let path = if group.is_empty() {
                    key.to_owned()
                } else {
                    format!("{group}.{key}")
                };
                self.decode_value(entry, &path, value);
                entry.note_if_turned_off(&mut self.options);
            }
        }

        if group.is_empty() {
            match remove_ignoring_case(&mut object, MDNS_KEY) {
                None => {}
                Some(Value::Object(inner)) => self.decode_object(MDNS_KEY, inner),
                Some(other) => self.errors.push(expected_map_error(MDNS_KEY, &other)),
            }
        }

        if !object.is_empty() {
            let mut unknown: Vec<String> = object.into_iter().map(|(key, _)| key).collect();
            unknown.sort();
            for key in &unknown {
                let about = format!("unknown key '{key}'; {}", unknown_key_advice(group, key));
                let keys = [group, key];
                let keys = if group.is_empty() { &keys[1..] } else { &keys[..] };
                self.causes.push(self.source.message_at_key(keys, &about));
            }
            self.errors
                .push(format!("'{group}' has invalid keys: {}", unknown.join(", ")));
        }
    }

    fn decode_value(&mut self, entry: &'static Entry, path: &str, value: Value) {
        let options = &mut self.options;
        match (&entry.kind, value) {
            (OptionKind::Text(place), Value::String(text)) => *place(options) = text,
            (OptionKind::Secret(place), Value::String(text)) => *place(options) = Secret::new(text),
            (OptionKind::Time(_), Value::String(text)) => self.unparsed_durations.push((entry, text)),
            (OptionKind::Switch(place), Value::Bool(flag)) => *place(options) = flag,
            (OptionKind::Choice(place), Value::Bool(flag)) => *place(options) = Some(flag),
            (OptionKind::Number(place) | OptionKind::Bytes(place), Value::Number(number)) => {
                *place(options) = truncate_to_i64(&number);
            }
            (OptionKind::Count(place), Value::Number(number)) => {
                *place(options) = truncate_to_i64(&number).max(0)
            }
            (OptionKind::List(place), Value::Array(items)) => {
                let items = items.into_iter().enumerate();
                let texts =
                    items.filter_map(|(index, item)| self.decode_string_item(path, &index.to_string(), item));
                let texts: Vec<String> = texts.collect();
                *place(&mut self.options) = texts;
            }
            (OptionKind::Definitions(place), Value::Array(items)) => {
                let items = items.into_iter().enumerate();
                let texts = items.filter_map(|(index, item)| match item {
                    Value::Object(_) => self.decode_definition(entry, index, &item),
                    other => self.decode_string_item(path, &index.to_string(), other),
                });
                let texts: Vec<String> = texts.collect();
                *place(&mut self.options) = texts;
            }
            (OptionKind::Tags(place), Value::Object(object)) => {
                let tags = object.into_iter();
                let tags = tags
                    .filter_map(|(name, value)| Some((self.decode_string_item(path, &name, value)?, name)));
                let tags: Tags = tags.map(|(value, name)| (name, value)).collect();
                *place(&mut self.options) = tags;
            }
            (OptionKind::Source | OptionKind::Ignored, _) => {}
            (kind, other) => {
                let wanted = match entry.example {
                    "" => describe_expected_type(kind, &other),
                    example => format!("a list, such as {example}"),
                };
                let about = format!("{path} takes {wanted}");
                let keys: Vec<&str> = path.split('.').collect();
                self.causes.push(self.source.message_at_key(&keys, &about));
                self.errors.push(type_mismatch_error(path, kind, &other));
            }
        }
    }

    /// Validates a JSON object that defines a handler, a health check or a template, and returns it as a JSON
    /// string. If it is invalid, records the error and returns `None`.
    fn decode_definition(&mut self, entry: &Entry, index: usize, object: &Value) -> Option<String> {
        let text = object.to_string();
        let Err(wrong) = (entry.validate_definition)(&text) else {
            return Some(text);
        };
        let about = format!("{}[{index}]: {wrong}", entry.key);
        let index = index.to_string();
        let keys = [Some(entry.key), Some(&*index), wrong.key.as_deref()];
        let keys: Vec<&str> = keys.into_iter().flatten().collect();
        self.causes.push(self.source.message_at_key(&keys, &about));
        self.errors.push(about);
        None
    }

    /// Decodes a string that is an element of a list or an object. Null becomes an empty string.
    fn decode_string_item(&mut self, path: &str, item: &str, value: Value) -> Option<String> {
        match value {
            Value::String(text) => Some(text),
            Value::Null => Some(String::new()),
            other => {
                let keys = [path, item];
                let path = format!("{path}[{item}]");
                let about = format!("{path} takes {}", quoted(&other));
                self.causes.push(self.source.message_at_key(&keys, &about));
                self.errors.push(unconvertible_type_error(
                    &path,
                    "string",
                    &other,
                    &go::show(&other),
                ));
                None
            }
        }
    }

    fn finish(mut self) -> Result<Options, Problem> {
        if !self.errors.is_empty() {
            self.errors.sort();
            let list: Vec<String> = self.errors.iter().map(|error| format!("\n* {error}")).collect();
            let text = format!("{} error(s) decoding:\n{}", list.len(), list.concat());
            return Err(Problem::from(text).with_causes(self.causes));
        }

        for (entry, text) in self.unparsed_durations {
            if let OptionKind::Time(place) = entry.kind
                && !text.is_empty()
            {
                let time = parse_duration(&text, || format!("{} = \"{text}\"", entry.key));
                *place(&mut self.options) = time.map_err(|error| {
                    let about = format!(
                        "{} is \"{text}\", but takes {}",
                        entry.key,
                        expected_duration(&text)
                    );
                    Problem::from(error).with_causes([self.source.message_at_key(&[entry.key], &about)])
                })?;
            }
        }
        Ok(self.options)
    }
}

/// Describes the type that an option expects, for the error about a `value` of the wrong type.
fn describe_expected_type(kind: &OptionKind, value: &Value) -> String {
    let text = value.as_str().map(str::trim).unwrap_or_default();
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
fn remove_ignoring_case(object: &mut Map<String, Value>, key: &str) -> Option<Value> {
    let value = object.remove(key).or_else(|| {
        let spelled = object
            .keys()
            .find(|candidate| candidate.to_lowercase() == key)?
            .clone();
        object.remove(&spelled)
    });
    value.filter(|value| !value.is_null())
}

fn type_mismatch_error(path: &str, kind: &OptionKind, value: &Value) -> String {
    let expected = match kind {
        OptionKind::List(_) | OptionKind::Definitions(_) => {
            let got = go::kind(value);
            return format!("'{path}': source data must be an array or slice, got {got}");
        }
        OptionKind::Tags(_) => return expected_map_error(path, value),
        OptionKind::Secret(_) => return unconvertible_type_error(path, "string", value, "***"),
        OptionKind::Switch(_) | OptionKind::Choice(_) => "bool",
        OptionKind::Number(_) | OptionKind::Count(_) | OptionKind::Bytes(_) => "int",
        OptionKind::Text(_) | OptionKind::Time(_) | OptionKind::Source | OptionKind::Ignored => "string",
    };
    unconvertible_type_error(path, expected, value, &go::show(value))
}

fn expected_map_error(path: &str, value: &Value) -> String {
    format!("'{path}' expected a map, got '{}'", go::kind(value))
}

fn unconvertible_type_error(path: &str, expected: &str, value: &Value, shown: &str) -> String {
    let got = match value {
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
        other => go::kind(other),
    };
    format!("'{path}' expected type '{expected}', got unconvertible type '{got}', value: '{shown}'")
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

    use super::*;
    use crate::events::spec::HandlerSpec;
    use crate::scripts::shell::Shell;

    fn decode(text: &str) -> Result<Options, String> {
        super::decode(text.as_bytes()).map_err(|problem| problem.to_string())
    }

    #[test]
    fn invalid_files_get_the_same_error_messages_as_in_serf() {
        #[rustfmt::skip]
        let table = [
            ("[]", "'' expected a map, got 'slice'"),
            ("\"x\"", "'' expected a map, got 'string'"),
            ("5", "'' expected a map, got 'float64'"),
            (r#"{"foo":1,"Bar":2,"bind":true,"node_name":5}"#,
             "3 error(s) decoding:\n\n* '' has invalid keys: Bar, foo\n* 'bind' expected type 'string', got \
              unconvertible type 'bool', value: 'true'\n* 'node_name' expected type 'string', got \
              unconvertible type 'float64', value: '5'"),
            (r#"{"bind":[1,"a"]}"#,
             "1 error(s) decoding:\n\n* 'bind' expected type 'string', got unconvertible type '[]interface \
              {}', value: '[1 a]'"),
            (r#"{"enable_syslog":"yes"}"#,
             "1 error(s) decoding:\n\n* 'enable_syslog' expected type 'bool', got unconvertible type \
              'string', value: 'yes'"),
            (r#"{"protocol":"5"}"#,
             "1 error(s) decoding:\n\n* 'protocol' expected type 'int', got unconvertible type 'string', \
              value: '5'"),
            (r#"{"start_join":"a"}"#,
             "1 error(s) decoding:\n\n* 'start_join': source data must be an array or slice, got string"),
            (r#"{"event_handlers":[1]}"#,
             "1 error(s) decoding:\n\n* 'event_handlers[0]' expected type 'string', got unconvertible type \
              'float64', value: '1'"),
            (r#"{"tags":[]}"#, "1 error(s) decoding:\n\n* 'tags' expected a map, got 'slice'"),
            (r#"{"tags":{"a":1}}"#,
             "1 error(s) decoding:\n\n* 'tags[a]' expected type 'string', got unconvertible type 'float64', \
              value: '1'"),
            (r#"{"retry_interval":"5"}"#, "time: missing unit in duration \"5\""),
            (r#"{"reconnect_timeout":"1d","tombstone_timeout":"z"}"#,
             "time: unknown unit \"d\" in duration \"1d\""),
            (r#"{"mdns":5}"#, "1 error(s) decoding:\n\n* 'mdns' expected a map, got 'float64'"),
            (r#"{"mdns":{"x":5}}"#, "1 error(s) decoding:\n\n* 'mdns' has invalid keys: x"),
            (r#"{"mdns.interface":"x"}"#, "1 error(s) decoding:\n\n* '' has invalid keys: mdns.interface"),
            (r#"{"leave_on_interrupt":true}"#,
             "1 error(s) decoding:\n\n* '' has invalid keys: leave_on_interrupt"),
            (r#"{"nodename":"x"}"#, "1 error(s) decoding:\n\n* '' has invalid keys: nodename"),
            (r#"{"encrypt_key":["c2VjcmV0"]}"#,
             "1 error(s) decoding:\n\n* 'encrypt_key' expected type 'string', got unconvertible type \
              '[]interface {}', value: '***'"),
        ];

        for (text, expected) in table {
            assert_eq!(decode(text).unwrap_err(), expected, "{text}");
        }
    }

    #[test]
    fn error_advice_names_the_file_line_key_and_a_valid_value() {
        #[rustfmt::skip]
        let table: &[(&str, &[&str])] = &[
            ("{\n\"retry_interval\": \"15\"}",
             &["line 2: retry_interval is \"15\", but takes a unit: \"15s\""]),
            (r#"{"reconnect_timeout": "2d"}"#,
             &["line 1: reconnect_timeout is \"2d\", but takes hours: \"48h\""]),
            (r#"{"retry_interval": "soon"}"#,
             &["line 1: retry_interval is \"soon\", but takes a duration such as \"500ms\", \"30s\" or \
                \"1h30m\""]),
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
                "line 3: tags[a] takes a quoted string: \"1\""]),
            ("{\"bnid\": 1,\n\"colour\": 1,\n\"mdns\": {\"interfase\": 1}, \"nodename\": \"x\"}", &[
                "line 3: unknown key 'interfase'; did you mean 'interface'?",
                "line 1: unknown key 'bnid'; did you mean 'bind'?",
                "line 2: unknown key 'colour'; see docs/configuration.md for the valid keys",
                "line 3: unknown key 'nodename'; did you mean 'node_name'?"]),
            ("{“bind”: \"a\"}", &["line 1: “ is a curly quote; type \" instead"]),
        ];

        for (text, expected) in table {
            let error = decode_source(JsonSource { path: "c.json", text }).unwrap_err();
            let expected: Vec<String> = expected
                .iter()
                .map(|cause| format!("'c.json', {cause}"))
                .collect();
            assert_eq!(error.causes(), expected, "{text}");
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
            let error = decode_source(JsonSource {
                path: "",
                text: &wrong,
            })
            .unwrap_err();
            let (_, example) = error.causes()[0].split_once("takes a list, such as ").unwrap();
            let right = format!(r#"{{"{}": {example}}}"#, entry.key);
            assert!(decode(&right).is_ok(), "{right}");
        }
    }

    /// Keys are case-insensitive, null counts as missing, fractions are truncated, and trailing text is
    /// ignored.
    #[test]
    fn config_decoding_is_as_lenient_as_in_serf() {
        let options = decode(
            r#"{"NODE_NAME":"a","Protocol":4.5,"tags":{"x":null},"bind":null,"validate_node_names":true,
                "MsgpackUseNewTimeFormat":1,"mdns":{"INTERFACE":"eth0"},"retry_interval":""} trailing"#,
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
