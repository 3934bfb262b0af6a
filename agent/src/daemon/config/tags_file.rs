//! Reads and writes the tags file, a JSON object in Serf's format that keeps tags across restarts.

use std::io;
use std::path::Path;

use fyrd_core::serf::Tags;
use fyrd_keys::replace::{Access, replace_bytes};
use fyrd_keys::text::Text;
use fyrd_runtime::problem::Problem;

use super::json::{self, Errors, Object};
use crate::go;
use crate::unreadable;

/// Reads a tags file. `None` if the file does not exist.
pub(crate) fn read_tags(path: &str) -> Result<Option<Tags>, Problem> {
    let text = match Text::read(path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => {
            let message = format!("Failed to read tags file: {}", go::open_error(path, &e));
            return Err(Problem::from(message).with_causes(unreadable::advice(path, &e)));
        }
    };

    let mut errors = Errors::default();
    let object = json::parse_object(text.as_str(), &mut errors);
    let tags = decode_tags(object, &mut errors);
    let about = |problem: Problem| problem.about(format!("Failed to decode tags file: '{path}'"));
    errors.into_result().map_err(about)?;
    Ok(Some(tags))
}

/// The tags of a JSON object, here or in a configuration file.
pub(super) fn decode_tags(object: Object, errors: &mut Errors) -> Tags {
    let mut tags = Tags::new();
    for (name, json) in object {
        if let Some(value) = json.into_string(format_args!("tag {}", go::quote(&name)), errors) {
            tags.insert(name, value);
        }
    }
    tags
}

/// Replaces the tags file atomically.
pub(crate) fn write_tags(path: &str, tags: &Tags) -> Result<(), Problem> {
    let failed = |error: &io::Error| {
        let reason = go::open_error(path, error);
        Problem::from(format!(
            "Failed to write tags file: {reason}{}",
            crate::sandbox::hint(&reason)
        ))
    };
    let text = go::json(tags).map_err(|error| failed(&error.into()))?;
    replace_bytes(Path::new(path), Access::Kept, text.as_bytes()).map_err(|error| failed(&error.source))
}

#[cfg(test)]
mod tests {
    use std::fs;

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
    fn the_error_of_an_invalid_tags_file_names_its_path_and_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        #[rustfmt::skip]
        let table = [
            ("\n", "line 1: the file is empty"),
            ("8080", "line 1: the file must contain a JSON object"),
            ("{\"a\": null,\n\"port\": 8080}", "line 2: tag \"port\" takes a quoted string: \"8080\""),
            ("{\"a\": \"b\"}\nx", "line 2: there is text after the end of the JSON object"),
            ("{\"a\": \"b\", \"A\": \"c\",\n\"a\": \"\"}", "line 2: 'a' has a different value on line 1"),
        ];

        for (content, expected) in table {
            fs::write(&path, content).unwrap();
            let error = read_tags(&path).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("Failed to decode tags file: '{path}': {expected}")),
                "{error}"
            );
        }

        let dir = directory.path().to_string_lossy().into_owned();
        assert_eq!(
            read_tags(&dir).unwrap_err().to_string(),
            format!("Failed to read tags file: read {dir}: is a directory")
        );
    }
}
