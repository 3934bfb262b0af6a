//! Reads the files that hold an encryption key or an HTTP token, and diagnoses a keyring file that cannot
//! be loaded.

use std::fs;
use std::io;
use std::path::Path;

use fyrd_keys::Key;
use fyrd_keys::text::Text;
use fyrd_runtime::problem::Problem;
use zeroize::Zeroizing;

use crate::daemon::config::options::parse_key;
use crate::go;
use crate::secret::Secret;
use crate::unreadable;

/// Reads the encryption key from a file, which keeps it out of the process list and the configuration.
pub(crate) fn read_key_file(path: &str) -> Result<Secret, Problem> {
    const EXPECTED_CONTENT: &str =
        "one key, from 'fyrd keys export' on a member, or from 'fyrd keygen' for a new cluster";
    let text = read_secret_file(path, "encryption key", EXPECTED_CONTENT)?;
    let entries = text.entries();

    let is_list = entries.first().is_some_and(|entry| entry.starts_with('['));
    let holds_several = entries.len() > 1 && entries.iter().all(|entry| Key::parse(entry).is_ok());
    if !is_list && !holds_several {
        // A key may be split over several lines.
        let key = Secret::new(entries.concat());
        if key.is_empty() {
            return Err(
                format!("Encryption key file '{path}' is empty; it must contain {EXPECTED_CONTENT}").into(),
            );
        }
        let invalid = |error| {
            let found = Key::describe_invalid(key.expose());
            Problem::from(error).about(format!("Invalid encryption key in '{path}' ({found})"))
        };
        return parse_key(&key).map_err(invalid).map(|_| key);
    }

    let ring = fyrd_keys::file::parse(text.as_str().as_bytes(), Path::new(path))
        .map_err(|error| Problem::from(error).with_causes(describe_invalid_key_in(path)))?;
    match ring.len() {
        1 => Ok(Secret::new(std::mem::take(&mut *ring.primary().to_text()))),
        several => Err(format!(
            "Encryption key file '{path}' contains {several} keys; it must contain one (use keyring_file for \
             several)"
        )
        .into()),
    }
}

/// Reads the file with the token for HTTP clients.
pub(crate) fn read_token(path: &str) -> Result<Zeroizing<String>, Problem> {
    const EXPECTED_CONTENT: &str = "one token of printable ASCII characters without spaces";
    let text = read_secret_file(path, "HTTP token", EXPECTED_CONTENT)?;
    match text.entries().as_slice() {
        [""] => Err(format!("HTTP token file '{path}' is empty; it must contain {EXPECTED_CONTENT}").into()),
        [token] if token.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Ok(Zeroizing::new((*token).to_string()))
        }
        _ => Err(format!("HTTP token file '{path}' is invalid; it must contain {EXPECTED_CONTENT}").into()),
    }
}

/// Reads a file that contains only a secret. For errors, `what` names the secret and `expected` describes
/// valid content.
fn read_secret_file(path: &str, what: &str, expected: &str) -> Result<Text, Problem> {
    let start = what[..1].to_uppercase() + &what[1..];
    let text = Text::read(path).map_err(|e| {
        let message = match e.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => {
                format!("{start} file '{path}' must contain {expected}, but {e}")
            }
            _ => format!("Error reading {what} file '{path}': {}", go::open_error(path, &e)),
        };
        Problem::from(message).with_causes(unreadable::advice(path, &e))
    })?;
    if text.as_str().trim().is_empty() {
        return Err(format!("{start} file '{path}' is empty; it must contain {expected}").into());
    }
    warn_if_exposed(path);
    Ok(text)
}

/// Logs a warning if every user of this host can read a file with a key or a token.
pub(crate) fn warn_if_exposed(path: &str) {
    if let Some(warning) = world_readable_warning(path) {
        tracing::warn!(target: "agent", "{warning}");
    }
}

#[cfg(unix)]
pub use super::world_readable::world_readable_warning;

#[cfg(windows)]
pub use super::permissions::world_readable_warning;

/// Advice about a keyring file that cannot be loaded, if there is any.
pub(crate) fn keyring_file_advice(path: &str) -> Option<String> {
    if path.is_empty() {
        return None;
    }

    if fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0) {
        return Some(format!(
            "The keyring file {path} is empty. Copy it from a running member of the cluster."
        ));
    }

    let Err(error) = fs::File::open(path) else {
        return describe_invalid_key_in(path);
    };
    match error.kind() {
        io::ErrorKind::NotFound => Some(format!(
            "Create the keyring file {path} with the cluster's key, which 'fyrd keys export' prints on a \
             member. For a new cluster, run 'fyrd keygen -out={path}' on one host."
        )),
        io::ErrorKind::PermissionDenied if cfg!(windows) => Some(format!(
            "Only the agent's account and administrators can read the keyring {path}. Use a console with \
             administrator rights."
        )),
        io::ErrorKind::PermissionDenied => Some(format!(
            "The keyring {path} must be owned by the user that runs the agent. For the packaged service, run \
             'chown fyrd:fyrd {path}'."
        )),
        _ => None,
    }
}

fn describe_invalid_key_in(path: &str) -> Option<String> {
    // A pipe cannot be read twice.
    let file = Some(Path::new(path)).filter(|file| file.is_file())?;
    fyrd_keys::file::describe_invalid(file).map(|found| format!("Invalid key in '{path}': {found}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::testing::path_of;

    #[test]
    fn a_key_file_must_contain_one_key() {
        const KEY: &str = "8PHy8/T19vf4+fr7/P3+/w==";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let name = path.to_str().unwrap();
        assert!(
            read_key_file(name)
                .unwrap_err()
                .to_string()
                .ends_with("no such file or directory")
        );

        for (content, key) in [
            (format!("{KEY}\n").into_bytes(), Some(KEY)),
            (b" \n".to_vec(), None),
            (b"".to_vec(), None),
            (b"\xff".to_vec(), None),
            (b"\"\"".to_vec(), None),
            (b"AAAA".to_vec(), None),
            (format!("# of production\n\"{KEY}\"\n").into_bytes(), Some(KEY)),
            (format!("{}\n{}", &KEY[..2], &KEY[2..]).into_bytes(), Some(KEY)),
            (
                format!("\u{feff}{KEY}\r\n")
                    .encode_utf16()
                    .flat_map(u16::to_le_bytes)
                    .collect(),
                Some(KEY),
            ),
        ] {
            fs::write(&path, &content).unwrap();
            let read = read_key_file(name);
            assert_eq!(read.as_ref().ok().map(Secret::expose), key, "{content:?}");
            assert!(read.err().is_none_or(|error| error.to_string().contains(name)));
        }
    }

    #[test]
    fn a_key_file_may_be_a_keyring_of_one_key() {
        const KEYS: [&str; 2] = [
            "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
            "8PHy8/T19vf4+fr7/P3+/w==",
        ];
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "key");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            read_key_file(&path).map(|key| key.expose().to_owned())
        };

        assert_eq!(read(&format!("[\"{}\"]", KEYS[0])).unwrap(), KEYS[0]);
        for several in [format!("[\"{}\",\n\"{}\"]", KEYS[0], KEYS[1]), KEYS.join("\n")] {
            let error = read(&several).unwrap_err().to_string();
            assert!(
                error.contains("contains 2 keys") && error.contains("keyring_file"),
                "{error}"
            );
        }
    }

    #[test]
    fn token_file_must_contain_exactly_one_printable_ascii_token() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "token");
        for (text, token) in [
            ("abc\n", Some("abc")),
            ("\"abc\"\r\n", Some("abc")),
            ("# for Prometheus\nabc", Some("abc")),
            ("#abc", Some("#abc")),
            ("a b", None),
            ("a\nb", None),
            ("\"\"", None),
            ("", None),
            ("ü", None),
        ] {
            fs::write(&path, text).unwrap();
            let read = read_token(&path);
            assert_eq!(read.as_ref().ok().map(|token| token.as_str()), token, "{text:?}");
        }
    }
}
