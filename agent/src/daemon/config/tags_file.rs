//! Reads and writes the tags file, a JSON object in Serf's format that keeps tags across restarts.

use std::fs;
use std::io;
use std::path::Path;

use fyrd_core::serf::Tags;
use fyrd_keys::replace::{Access, replace_bytes, retry_while_held};
use fyrd_keys::text::Text;
use fyrd_runtime::problem::Problem;
use serde_json::Value;

use crate::daemon::config::error::JsonSource;
use crate::definition::quoted;
use crate::go;
use crate::unreadable;

/// Reads a tags file. `None` if the file does not exist.
pub(crate) fn read_tags(path: &str) -> Result<Option<Tags>, Problem> {
    let Some(content) = read_tags_text(path)? else {
        return Ok(None);
    };
    if let Some(warning) = tags_encoding_warning(path) {
        tracing::warn!(target: "agent", "{warning}");
    }
    decode_tags(&content).map(Some)
}

/// Explains how to fix an invalid tags file. Serf's error names neither the file nor the tag.
pub(crate) fn tags_file_advice(path: &str) -> Option<String> {
    let text = read_tags_text(path).ok()??;
    let source = JsonSource {
        path,
        text: text.as_str(),
    };
    if source.text.trim().is_empty() {
        return Some(format!(
            "'{path}' is empty; write {{}} to it for no tags, or delete it"
        ));
    }

    match serde_json::from_str(source.text) {
        Err(_) => source.explain_syntax_error(),
        Ok(Value::Null) => None,
        Ok(Value::Object(tags)) => {
            let (name, value) = tags
                .iter()
                .find(|(_, value)| !value.is_string() && !value.is_null())?;
            let about = format!("tag {} takes {}", go::quote(name), quoted(value));
            Some(source.message_at_key(&[name], &about))
        }
        Ok(_) => Some(format!(
            "'{path}' must contain a JSON object, such as {{\"role\": \"web\"}}"
        )),
    }
}

/// A warning if a tags file has a legacy character encoding.
pub(crate) fn tags_encoding_warning(path: &str) -> Option<String> {
    let damage = read_tags_text(path).ok()??.damage()?;
    Some(format!(
        "Tags file {path}: {damage}; until then, the file is not updated"
    ))
}

fn read_tags_text(path: &str) -> Result<Option<Text>, Problem> {
    match retry_while_held(|| fs::read(path)) {
        Ok(content) => Ok(Some(Text::decode(&content))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => {
            let message = format!("Failed to read tags file: {}", go::open_error(path, &e));
            Err(Problem::from(message).with_causes(unreadable::advice(path, &e)))
        }
    }
}

fn decode_tags(text: &Text) -> Result<Tags, Problem> {
    let decoding = |problem: Problem| problem.about("Failed to decode tags file");
    let object = match go::parse_whole(text.as_str().as_bytes()).map_err(decoding)? {
        Value::Null => return Ok(Tags::new()),
        Value::Object(object) => object,
        other => return Err(decoding(unmarshal_error(&other, "map[string]string"))),
    };

    let mut tags = Tags::new();
    for (name, value) in object {
        match value {
            Value::String(text) => {
                tags.insert(name, text);
            }
            Value::Null => {
                tags.insert(name, String::new());
            }
            other => return Err(decoding(unmarshal_error(&other, "string"))),
        }
    }
    Ok(tags)
}

/// Replaces the tags file atomically. Fails if the new tags contain characters that could not be decoded
/// from the old file, because that file has the only intact copy.
pub(crate) fn write_tags(path: &str, tags: &Tags) -> Result<(), Problem> {
    let failed = |error: &io::Error| {
        let reason = go::open_error(path, error);
        Problem::from(format!(
            "Failed to write tags file: {reason}{}",
            crate::sandbox::hint(&reason)
        ))
    };

    let is_damaged = |text: &str| text.contains(char::REPLACEMENT_CHARACTER);
    if tags
        .iter()
        .any(|(name, value)| is_damaged(name) || is_damaged(value))
        && let Ok(Some(old)) = read_tags_text(path)
        && let Some(damage) = old.damage()
    {
        return Err(format!("Failed to write tags file: {path}: {damage}").into());
    }

    let text = go::json(tags).map_err(|error| failed(&error.into()))?;
    replace_bytes(Path::new(path), Access::Kept, text.as_bytes()).map_err(|error| failed(&error.source))
}

fn unmarshal_error(value: &Value, wanted: &str) -> Problem {
    let kind = go::json_kind(value);
    format!("json: cannot unmarshal {kind} into Go value of type {wanted}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::testing::path_of;

    #[test]
    fn tags_file_is_written_in_serf_format_and_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        assert_eq!(read_tags(&path), Ok(None));

        let tags = Tags::from([
            ("role".to_string(), "a<b>&".to_string()),
            ("dc".to_string(), String::new()),
        ]);
        write_tags(&path, &tags).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "{\n  \"dc\": \"\",\n  \"role\": \"a\\u003cb\\u003e\\u0026\"\n}"
        );
        assert_eq!(read_tags(&path), Ok(Some(tags)));

        fs::write(&path, "\u{feff}{\"role\": \"web\"}\r\n").unwrap();
        let edited = Tags::from([("role".to_string(), "web".to_string())]);
        assert_eq!(read_tags(&path), Ok(Some(edited)));

        write_tags(&path, &Tags::new()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "{}");
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }

        // A failure leaves no file behind.
        let dir = path_of(&directory, "folder");
        fs::create_dir(&dir).unwrap();
        assert!(write_tags(&dir, &Tags::new()).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);

        let nowhere = path_of(&directory, "none/tags.json");
        assert_eq!(
            write_tags(&nowhere, &Tags::new()).unwrap_err().to_string(),
            format!("Failed to write tags file: open {nowhere}: no such file or directory")
        );
    }

    #[test]
    fn only_an_invalid_tags_file_gets_repair_advice() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        assert_eq!(tags_file_advice(&path), None);

        for (content, expected) in [
            ("\n", Some("' is empty; write {} to it")),
            (
                "{\"a\": \"b\",\n\"port\": 8080}",
                Some("', line 2: tag \"port\" takes a quoted string: \"8080\""),
            ),
            ("8080", Some("' must contain a JSON object")),
            ("null", None),
            ("{\"a\": \"b\", \"c\": null}", None),
        ] {
            fs::write(&path, content).unwrap();
            let cause = tags_file_advice(&path);
            assert_eq!(cause.is_some(), read_tags(&path).is_err(), "{content}");
            assert_eq!(cause.is_some(), expected.is_some(), "{content}");
            let cause = cause.unwrap_or_default();
            assert!(cause.contains(expected.unwrap_or_default()), "{cause}");
        }
    }

    #[test]
    fn invalid_tags_files_get_the_same_error_messages_as_in_serf() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        #[rustfmt::skip]
        let table = [
            ("[]", "json: cannot unmarshal array into Go value of type map[string]string"),
            ("{\"a\":1}", "json: cannot unmarshal number into Go value of type string"),
            ("x", "invalid character 'x' looking for beginning of value: expected value at line 1 column 1"),
            ("", "unexpected end of JSON input"),
            ("{\"a\":\"b\"}x",
             "invalid character 'x' after top-level value: trailing characters at line 1 column 10"),
        ];

        for (content, expected) in table {
            fs::write(&path, content).unwrap();
            assert_eq!(
                read_tags(&path).unwrap_err().to_string(),
                format!("Failed to decode tags file: {expected}")
            );
        }

        let dir = directory.path().to_string_lossy().into_owned();
        assert_eq!(
            read_tags(&dir).unwrap_err().to_string(),
            format!("Failed to read tags file: read {dir}: is a directory")
        );
    }
}
