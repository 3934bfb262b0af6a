//! The keyring file: a JSON array of key strings, as Serf writes it. The first key is the primary.
//!
//! Saving is atomic; see [`replace`](crate::replace). Only the owner and privileged accounts can read the
//! file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde_json::error::Category;
use zeroize::Zeroizing;

use crate::key::{Key, KeyError, MAX_TEXT_LEN};
use crate::replace::{Access, ReplaceError, leftovers, replace_bytes, retry_while_held, sweep};
use crate::ring::{Keyring, RingError};
use crate::text::{NotText, Text, read_at_most};

/// The maximum size of a keyring file. It has room for several thousand keys, far more than a keyring accepts.
pub const MAX_FILE_LEN: u64 = 256 * 1024;

/// The prefix of the comment that lists the fingerprints of held-back keys. Serf refuses a file with a comment, so it
/// cannot leak these keys to other members.
const HELD_BACK_PREFIX: &str = "# held back:";

/// The prefix of the comment that lists the held-back keys that were installed manually.
const MANUAL_PREFIX: &str = "# installed by hand:";

/// Loads a keyring. A key that the file lists twice counts once.
pub fn load(path: &Path) -> Result<Keyring, KeyringFileError> {
    parse(&read(path)?, path)
}

/// Parses the content of a keyring file. `path` is used only in errors.
///
/// Besides the JSON list that [`save`] writes, a file can hold one key on each line, as `keygen` prints them.
/// Lines that begin with `#` are comments.
pub fn parse(content: &[u8], path: &Path) -> Result<Keyring, KeyringFileError> {
    let text = Text::decode(content).map_err(|source| KeyringFileError::NotText {
        path: path.into(),
        source,
    })?;
    let keys = match parse_key_lines(&text, path)? {
        Some(keys) => keys,
        None => parse_json_keys(text.as_str(), path)?,
    };
    let mut ring = Keyring::from_keys(keys).map_err(|source| KeyringFileError::Ring {
        path: path.into(),
        source,
    })?;

    let listed = |comment: &str| -> Vec<&str> {
        let lines = text.as_str().lines();
        let lists = lines.filter_map(|line| line.trim().strip_prefix(comment));
        lists.flat_map(str::split_whitespace).collect()
    };
    ring.hold_listed(&listed(HELD_BACK_PREFIX), &listed(MANUAL_PREFIX));
    Ok(ring)
}

/// Describes the first invalid key in a keyring file that [`load`] refuses; see [`Key::describe_invalid`].
#[doc(hidden)]
pub fn describe_invalid(path: &Path) -> Option<String> {
    let content = read(path).ok().filter(|content| parse(content, path).is_err())?;
    let text = Text::decode(&content).ok()?;
    let rest = without_comments(text.as_str());
    let keys = match rest.trim_start().chars().next()? {
        _ if rest.contains('#') => vec![rest.as_str()],
        // Every other part between quotes is a string.
        '[' => rest.split('"').skip(1).step_by(2).collect(),
        _ if rest.contains(['[', '{']) => return None,
        _ => text.entries(),
    };
    let invalid = keys.into_iter().find(|key| Key::parse(key).is_err());
    invalid.map(Key::describe_invalid)
}

/// Parses a file with one key per line. Returns `None` if it has another format.
fn parse_key_lines(text: &Text, path: &Path) -> Result<Option<Vec<Key>>, KeyringFileError> {
    let entries: Vec<Result<Key, KeyError>> = text.entries().into_iter().map(Key::parse).collect();
    let is_list = text.as_str().contains(['[', ']']);
    if is_list || !entries.iter().any(Result::is_ok) {
        return Ok(None);
    }
    let keys = entries.into_iter().enumerate();
    let keys: Result<Vec<Key>, _> = keys
        .map(|(index, key)| key.map_err(|error| KeyringFileError::key(path, index, error)))
        .collect();
    keys.map(Some)
}

/// The keys of a JSON list.
fn parse_json_keys(text: &str, path: &Path) -> Result<Vec<Key>, KeyringFileError> {
    let json = without_comments(text);
    let texts: Option<Vec<Option<Zeroizing<String>>>> =
        serde_json::from_str(&json).map_err(|error| KeyringFileError::json(path, &json, &error))?;
    let texts = texts.unwrap_or_default();
    if texts.is_empty() {
        return Err(KeyringFileError::NoKeys { path: path.into() });
    }

    let mut keys = Vec::with_capacity(texts.len());
    for (index, text) in texts.iter().enumerate() {
        let text = text.as_ref().map_or("", |text| text.as_str());
        keys.push(Key::parse(text).map_err(|error| KeyringFileError::key(path, index, error))?);
    }
    Ok(keys)
}

/// The likely cause of a syntax error, without any of the text.
fn syntax_fault(json: &str, error: &serde_json::Error) -> &'static str {
    let earlier_lines = json.split_inclusive('\n').take(error.line().saturating_sub(1));
    let line_start: usize = earlier_lines.map(str::len).sum();
    // Columns count bytes from 1.
    let (before, rest) =
        json.split_at(json.floor_char_boundary((line_start + error.column()).saturating_sub(1)));
    let previous = before.trim_end().chars().next_back();

    match (previous, rest.chars().next()) {
        _ if rest.starts_with("//") || rest.starts_with("/*") => {
            "a comment that is not a line beginning with #"
        }
        (_, Some('#')) => "a comment that is not on a line of its own",
        (Some(','), Some(']')) => "a comma after the last key",
        (Some('"'), Some('"')) => "a missing comma between keys",
        (_, Some('\'' | '‘' | '’' | '“' | '”')) => "a quote other than \"",
        _ => "invalid JSON",
    }
}

/// Blanks out comment lines, so that errors keep their line numbers. This is safe because JSON strings cannot span
/// lines.
fn without_comments(text: &str) -> Zeroizing<String> {
    let mut rest = Zeroizing::new(String::with_capacity(text.len()));
    for line in text.split_inclusive('\n') {
        if !line.trim_start().starts_with('#') {
            rest.push_str(line);
        } else if line.ends_with('\n') {
            rest.push('\n');
        }
    }
    rest
}

/// Saves a keyring. After a crash at any time the file holds either the old keyring or the new one.
///
/// If `path` is a symbolic link, its target is replaced. A file that is a mount point is written in place, see
/// [`replace_bytes`]. On Unix the file has mode 0600, or the mode of the old file if that was stricter. On Windows its
/// access list names only the user of this process and the system, and inherits nothing from the directory.
pub fn save(path: &Path, ring: &Keyring) -> Result<(), KeyringFileError> {
    replace_bytes(path, Access::Owner, to_json(ring).as_bytes())?;
    Ok(())
}

/// Cleans up after a crash.
///
/// Temporary files that never replaced the keyring are removed, because they contain keys. If the crash interrupted an
/// in-place write and left the keyring unreadable, it is restored from the temporary file, and the result is `true`.
pub fn tidy(path: &Path) -> Result<bool, KeyringFileError> {
    let files = leftovers(path);
    if files.is_empty() {
        return Ok(false);
    }

    let recovered = match load(path) {
        Err(
            KeyringFileError::NotText { .. }
            | KeyringFileError::Json { .. }
            | KeyringFileError::NoKeys { .. },
        ) => files.iter().find_map(|file| load(file).ok()),
        // The keyring may be corrupt too, and a temporary file its only intact copy.
        Err(KeyringFileError::Io { source, .. }) if source.kind() != ErrorKind::NotFound => return Ok(false),
        _ => None,
    };
    if let Some(ring) = &recovered {
        save(path, ring)?;
    }

    sweep(path);
    Ok(recovered.is_some())
}

/// An error loading or saving a keyring file. The errors never quote the content of the file.
#[derive(Debug, thiserror::Error)]
pub enum KeyringFileError {
    /// An I/O operation failed.
    #[error("{action} {}: {}", path.display(), reason(source))]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is larger than [`MAX_FILE_LEN`].
    #[error("read {}: a keyring file must not be longer than {MAX_FILE_LEN} bytes", path.display())]
    TooLong {
        /// The path of the file.
        path: PathBuf,
    },
    /// The file has invalid bytes.
    #[error("Failed to decode keyring file: {}: {source}", path.display())]
    NotText {
        /// The path of the file.
        path: PathBuf,
        /// Where the bytes are.
        source: NotText,
    },
    /// The file is not a JSON list of strings.
    #[error("Failed to decode keyring file: {what} at line {line} column {column} of {}", path.display())]
    Json {
        /// The path of the file.
        path: PathBuf,
        /// The error.
        what: &'static str,
        /// The line of the error, counted from 1.
        line: usize,
        /// The column of the error.
        column: usize,
    },
    /// The list is empty.
    #[error("Keyring file contains no keys: {}", path.display())]
    NoKeys {
        /// The path of the file.
        path: PathBuf,
    },
    /// An entry is not a valid key string.
    #[error("Failed to decode key from keyring: {source} (key {number} in {})", path.display())]
    KeyText {
        /// The path of the file.
        path: PathBuf,
        /// The number of the entry, counted from 1.
        number: usize,
        /// Why the key is invalid.
        source: KeyError,
    },
    /// An entry is a key of the wrong size.
    #[error("Failed to restore keyring: {source} (key {number} in {})", path.display())]
    KeySize {
        /// The path of the file.
        path: PathBuf,
        /// The number of the entry, counted from 1.
        number: usize,
        /// Why the key is invalid.
        source: KeyError,
    },
    /// The keys do not form a keyring.
    #[error("Failed to restore keyring: {source} (in {})", path.display())]
    Ring {
        /// The path of the file.
        path: PathBuf,
        /// Why the keys were rejected.
        source: RingError,
    },
}

impl KeyringFileError {
    fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.into(),
            source,
        }
    }

    /// The parser's own message is not shown: it quotes the text at the fault, which may be a key.
    fn json(path: &Path, text: &str, error: &serde_json::Error) -> Self {
        let what = match error.classify() {
            Category::Eof => "unexpected end of JSON",
            Category::Data => "expected a list of strings",
            Category::Syntax | Category::Io => syntax_fault(text, error),
        };
        Self::Json {
            path: path.into(),
            what,
            line: error.line(),
            column: error.column(),
        }
    }

    fn key(path: &Path, index: usize, source: KeyError) -> Self {
        let path = path.into();
        let number = index.saturating_add(1);
        match source {
            KeyError::IllegalBase64 { .. } | KeyError::UnknownPrefix => {
                Self::KeyText { path, number, source }
            }
            KeyError::AesSize | KeyError::CipherSize { .. } => Self::KeySize { path, number, source },
        }
    }
}

impl From<ReplaceError> for KeyringFileError {
    fn from(error: ReplaceError) -> Self {
        let ReplaceError { action, path, source } = error;
        Self::Io { action, path, source }
    }
}

/// The message for an I/O error. Common errors are worded as in Serf, on every system.
fn reason(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::NotFound => "no such file or directory".to_owned(),
        ErrorKind::PermissionDenied => "permission denied".to_owned(),
        ErrorKind::IsADirectory => "is a directory".to_owned(),
        _ => error.to_string(),
    }
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyringFileError> {
    fs::metadata(path).map_err(KeyringFileError::io("stat", path))?;
    let file = retry_while_held(|| File::open(path)).map_err(KeyringFileError::io("open", path))?;
    read_at_most(file, MAX_FILE_LEN as usize).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => KeyringFileError::TooLong { path: path.into() },
        _ => KeyringFileError::io("read", path)(error),
    })
}

/// Serializes a keyring in the format of the keyring file.
///
/// The JSON is written by hand into a buffer of the right size, so that no copy of the keys stays in memory.
/// No key has a character to escape.
pub fn to_json(ring: &Keyring) -> Zeroizing<String> {
    const OVERHEAD_PER_KEY: usize = "  \"\",\n".len();
    let held = comment(HELD_BACK_PREFIX, ring.held()) + &comment(MANUAL_PREFIX, ring.held_by_hand());
    let keys = 4 + ring.len() * (MAX_TEXT_LEN + OVERHEAD_PER_KEY);
    let mut json = Zeroizing::new(String::with_capacity(held.len() + keys));
    json.push_str(&held);
    json.push_str("[\n");
    for (index, key) in ring.keys().enumerate() {
        json.push_str(if index == 0 { "  \"" } else { ",\n  \"" });
        json.push_str(&key.to_text());
        json.push('"');
    }
    json.push_str("\n]");
    json
}

/// A comment line with the fingerprints of these keys; empty without keys.
fn comment<'k>(start: &str, keys: impl Iterator<Item = &'k Key>) -> String {
    let fingerprints: String = keys.map(|key| format!(" {}", key.fingerprint())).collect();
    if fingerprints.is_empty() {
        String::new()
    } else {
        format!("{start}{fingerprints}\n")
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::replace::replace;
    use std::io::Write;

    use crate::Cipher;
    use crate::testing::{K1, K2, key};

    /// Creates a file with this content in a new temporary directory.
    fn file_with(content: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring.json");
        fs::write(&path, content).unwrap();
        (dir, path)
    }

    fn entries(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn the_saved_file_matches_serfs_format() {
        let (_dir, path) = file_with("old");
        let ring = Keyring::from_keys(vec![K2.parse().unwrap(), K1.parse().unwrap()]).unwrap();
        save(&path, &ring).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            format!("[\n  \"{K2}\",\n  \"{K1}\"\n]")
        );
        save(&path, &Keyring::new(K1.parse().unwrap())).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("[\n  \"{K1}\"\n]"));
    }

    #[test]
    fn a_full_ring_of_the_longest_keys_is_saved_and_loaded() {
        let chacha = |n| key(Cipher::ChaCha20Poly1305, n);
        let ring = Keyring::from_keys((0..=255).map(chacha).collect()).unwrap();
        assert_eq!(ring.len(), crate::MAX_KEYS);
        let json = to_json(&ring);
        assert_eq!(
            json.capacity(),
            4 + ring.len() * (MAX_TEXT_LEN + 6),
            "a buffer that grows leaves a copy of the keys in memory"
        );

        let (dir, path) = file_with("");
        save(&path, &ring).unwrap();
        assert!(load(&path).unwrap().keys().eq(ring.keys()));
        assert_eq!(entries(dir.path()), 1, "no temporary file is left");
    }

    #[test]
    fn only_a_manually_installed_key_locks_a_loaded_keyring() {
        let mut ring = Keyring::new(K1.parse().unwrap());
        let new: Key = K2.parse().unwrap();
        // As cddc54e writes it, for both kinds of keys.
        let released = format!(
            "# held back: {}\n[\n  \"{K1}\",\n  \"{K2}\"\n]",
            new.fingerprint()
        );
        let loaded = parse(released.as_bytes(), Path::new("ring")).unwrap();
        assert!(loaded.is_held(&new) && !loaded.is_locked());
        assert_eq!(*to_json(&loaded), released);

        ring.hold_by_hand(new).unwrap();
        assert!(
            parse(to_json(&ring).as_bytes(), Path::new("ring"))
                .unwrap()
                .is_locked()
        );
    }

    #[test]
    fn a_held_back_key_stays_held_back_after_a_restart() {
        let (_dir, path) = file_with("");
        let mut ring = Keyring::new(K1.parse().unwrap());
        ring.hold(K2.parse().unwrap()).unwrap();

        for is_used in [false, true] {
            save(&path, &ring).unwrap();
            let loaded = load(&path).unwrap();
            assert!(
                loaded.keys().eq(ring.keys()) && loaded.told().eq(ring.told()),
                "{is_used}"
            );
            ring.use_held("").unwrap();
        }

        ring.remove_others().unwrap();
        save(&path, &ring).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("[\n  \"{K2}\"\n]"));
    }

    #[test]
    fn the_only_key_in_a_file_is_never_held_back() {
        let mut ring = Keyring::new(K1.parse().unwrap());
        ring.hold(K2.parse().unwrap()).unwrap();
        // An operator deletes the old key by hand, and leaves the comment.
        let edited = to_json(&ring).replace(&format!("\"{K1}\",\n"), "");
        let mut ring = parse(edited.as_bytes(), Path::new("ring")).unwrap();
        assert_eq!(ring.len(), 1);
        ring.install(K1.parse().unwrap()).unwrap();
        assert!(!ring.holds_back());
    }

    #[test]
    fn a_syntax_error_names_its_cause_but_no_key() {
        const KEY: &str = "8PHy8/T19vf4+fr7/P3+/w==";
        for (text, cause) in [
            ("[\"@\",]", "a comma after the last key at line 1"),
            (
                "[\r\n\"@\",\r\n# \"@\"\r\n]",
                "a comma after the last key at line 4",
            ),
            (
                "[\n\"@\" # new\n]",
                "a comment that is not on a line of its own at line 2",
            ),
            (
                "[\n// \"@\",\n\"@\"]",
                "a comment that is not a line beginning with # at line 2",
            ),
            (
                "[\"@\"] /* @ */",
                "a comment that is not a line beginning with # at line 1",
            ),
            ("[\"@\"\n \"@\"]", "a missing comma between keys at line 2"),
            ("['@']", "a quote other than \" at line 1"),
            ("[“@”]", "a quote other than \" at line 1"),
            ("[/@]", "invalid JSON at line 1"),
        ] {
            let error = parse(text.replace('@', KEY).as_bytes(), Path::new("ring"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(cause) && !error.contains(&KEY[..4]),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn loading_accepts_duplicates_and_json_escapes_like_serf() {
        let (_dir, path) = file_with(&format!(
            " [\"{K1}\",\n\"{K2}\", \"{K1}\", \"{}\"]\n",
            K2.replace('/', "\\/")
        ));
        let ring = load(&path).unwrap();
        let expected: Vec<Key> = vec![K1.parse().unwrap(), K2.parse().unwrap()];
        assert!(ring.keys().eq(&expected), "duplicates count once");
    }

    #[test]
    fn a_keyring_loads_from_every_supported_encoding_and_layout() {
        let list = format!("[\r\n  \"{K1}\",\r\n  \"{K2}\"\r\n]\r\n");
        let utf_16 = format!("\u{feff}{list}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();

        for content in [
            utf_16,
            format!("\u{feff}{list}").into_bytes(),
            format!("# production\n{list}  # end").into_bytes(),
            format!("{K1}\n{K2}\n").into_bytes(),
            format!("# new\n'{K1}'\n\n# old\n\"{K2}\"").into_bytes(),
        ] {
            let ring = parse(&content, Path::new("ring")).unwrap();
            let keys: Vec<String> = ring.keys().map(|key| key.to_text().to_string()).collect();
            assert_eq!(keys, [K1, K2], "{content:?}");
        }

        let error = parse(b"# one\n[\n1]", Path::new("ring")).unwrap_err().to_string();
        assert!(error.contains("at line 3 column 1 of ring"), "{error}");
    }

    #[test]
    fn errors_match_serf_and_name_the_file() {
        let rows = [
            ("[]", "Keyring file contains no keys: PATH"),
            ("null", "Keyring file contains no keys: PATH"),
            (
                "",
                "Failed to decode keyring file: unexpected end of JSON at line 1 column 0 of PATH",
            ),
            (
                "[\"A",
                "Failed to decode keyring file: unexpected end of JSON at line 1 column 3 of PATH",
            ),
            (
                "[] x",
                "Failed to decode keyring file: invalid JSON at line 1 column 4 of PATH",
            ),
            (
                "[\n1]",
                "Failed to decode keyring file: expected a list of strings at line 2 column 1 of PATH",
            ),
            (
                "{}",
                "Failed to decode keyring file: expected a list of strings at line 1 column 0 of PATH",
            ),
            (
                "[\"8PHy8/T19vf4+fr7/P3+/w==\", \"abc\"]",
                "Failed to decode key from keyring: illegal base64 data at input byte 0 (key 2 in PATH)",
            ),
            (
                "[\"AAAA\"]",
                "Failed to restore keyring: key size must be 16, 24 or 32 bytes (key 1 in PATH)",
            ),
            (
                "8PHy8/T19vf4+fr7/P3+/w==\n\nabc\n",
                "Failed to decode key from keyring: illegal base64 data at input byte 0 (key 2 in PATH)",
            ),
            (
                "[null]",
                "Failed to restore keyring: key size must be 16, 24 or 32 bytes (key 1 in PATH)",
            ),
        ];

        for (content, expected) in rows {
            let (_dir, path) = file_with(content);
            let error = load(&path).unwrap_err().to_string();
            assert_eq!(
                error.replace(path.to_str().unwrap(), "PATH"),
                expected,
                "{content:?}"
            );
        }
    }

    #[test]
    fn a_missing_file_a_directory_and_a_huge_file_give_specific_errors() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("none.json");
        let error = load(&missing).unwrap_err().to_string();
        assert_eq!(
            error,
            format!("stat {}: no such file or directory", missing.display())
        );

        let error = load(dir.path()).unwrap_err().to_string();
        assert!(error.contains(dir.path().to_str().unwrap()), "{error}");

        let (_dir, huge) = file_with(&" ".repeat(MAX_FILE_LEN as usize + 1));
        assert_matches!(load(&huge), Err(KeyringFileError::TooLong { .. }));
        let (_dir, largest) = file_with(&format!("[]{}", " ".repeat(MAX_FILE_LEN as usize - 2)));
        assert_matches!(load(&largest), Err(KeyringFileError::NoKeys { .. }));
    }

    #[test]
    fn no_error_quotes_a_key() {
        let malformed = [
            format!("\"{K1}\" 1"),
            format!("[[\"{K1}\"]]"),
            format!("{{\"{K1}\": 1}}"),
            format!("[\"{K1}\" \"{K2}\"]"),
            format!("[\"{K1}\", \"{K2}!\"]"),
            format!("[\"{K1}\", \"aes:{K1}\"]"),
            format!("[{K1}]"),
            format!("{K1}\n{K2}!\n"),
        ];

        for content in malformed {
            let (_dir, path) = file_with(&content);
            let error = load(&path).unwrap_err();
            for shown in [error.to_string(), format!("{error:?}")] {
                assert!(!shown.contains(&K1[..6]) && !shown.contains(&K2[..6]), "{shown}");
            }
        }
    }

    #[test]
    fn temporary_files_of_a_crash_are_removed_or_restore_a_corrupt_keyring() {
        let ring = Keyring::new(K1.parse().unwrap());
        let newer = Keyring::new(K2.parse().unwrap());
        for (content, tidied, expected) in [
            (to_json(&ring).to_string(), false, &ring),
            ("[\"AA".to_owned(), true, &newer),
            (String::new(), true, &newer),
            // A file system can fill the unwritten part of a file with zeros.
            ("[\"AA\0\0\0".to_owned(), true, &newer),
        ] {
            let (dir, path) = file_with(&content);
            let name = path.file_name().unwrap().to_str().unwrap();
            fs::write(dir.path().join(format!(".{name}-half00")), "[\"A").unwrap();
            fs::write(
                dir.path().join(format!(".{name}-whole0")),
                to_json(&newer).as_str(),
            )
            .unwrap();

            assert_eq!(tidy(&path).unwrap(), tidied, "{content:?}");
            assert!(load(&path).unwrap().keys().eq(expected.keys()));
            assert_eq!(entries(dir.path()), 1);
            assert!(!tidy(&path).unwrap());
        }
    }

    #[test]
    fn a_failed_save_leaves_the_old_file_and_no_other() {
        let (dir, path) = file_with("old");
        let error = replace(&path, Access::Owner, |file| {
            file.write_all(b"half a ri")?;
            Err(io::Error::other("disk full"))
        });

        let error = KeyringFileError::from(error.unwrap_err()).to_string();
        // The error has the canonical path, which may start differently.
        let directory = dir.path().file_name().unwrap().to_str().unwrap();
        assert!(
            error.contains("disk full") && error.contains(directory),
            "{error}"
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        assert_eq!(entries(dir.path()), 1, "no temporary file is left");

        let nowhere = dir.path().join("none/keyring.json");
        let ring = Keyring::new(K1.parse().unwrap());
        let error = save(&nowhere, &ring).unwrap_err().to_string();
        assert!(error.contains("none: no such file or directory"), "{error}");

        let occupied = dir.path().join("occupied");
        fs::create_dir_all(occupied.join("full")).unwrap();
        assert!(save(&occupied, &ring).is_err());
        assert_eq!(entries(dir.path()), 2, "no temporary file is left");
    }

    #[test]
    #[cfg(unix)]
    fn only_the_owner_may_read_a_saved_file() {
        use std::os::unix::fs::PermissionsExt;

        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        let ring = Keyring::new(K1.parse().unwrap());
        let (dir, path) = file_with("old");

        for (before, after) in [
            (0o644, 0o600),
            (0o660, 0o600),
            (0o700, 0o600),
            (0o600, 0o600),
            (0o400, 0o400),
        ] {
            fs::set_permissions(&path, fs::Permissions::from_mode(before)).unwrap();
            save(&path, &ring).unwrap();
            assert_eq!(mode(&path), after, "was {before:o}");
        }

        let fresh = dir.path().join("fresh.json");
        save(&fresh, &ring).unwrap();
        assert_eq!(mode(&fresh), 0o600);
        // The file is private even while it is being written.
        replace(&fresh, Access::Owner, |file| {
            assert_eq!(file.metadata()?.permissions().mode() & 0o7777, 0o600);
            Ok(())
        })
        .unwrap();
    }

    #[test]
    #[cfg(unix)]
    fn saving_preserves_a_symbolic_link() {
        let (dir, path) = file_with("old");
        let link = dir.path().join("link.json");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        save(&link, &Keyring::new(K1.parse().unwrap())).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().file_type().is_symlink());
        assert!(load(&path).is_ok());
    }

    #[test]
    fn only_an_invalid_key_is_described() {
        for (content, expected) in [
            (
                format!("# new\n[\"{K1}\", \"AAAA\"]"),
                Some("found 3 bytes in base64"),
            ),
            (format!("{K1}\nAAAA\n"), Some("found 3 bytes in base64")),
            (format!("[\"{K1}\"]"), None),
            (format!("[\"{K1}\",]"), None),
            (format!("// new\n[\"{K1}\"]"), None),
            (format!("{{\"keys\": [\"{K1}\"]}}"), None),
        ] {
            let (_dir, path) = file_with(&content);
            assert_eq!(describe_invalid(&path).as_deref(), expected, "{content}");
        }
    }

    #[test]
    fn temporary_files_are_kept_while_the_keyring_cannot_be_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ring");
        let leftover = directory.path().join(".ring-a0bcde");
        fs::write(&leftover, "").unwrap();

        fs::create_dir(&path).unwrap();
        assert!(!tidy(&path).unwrap());
        assert!(leftover.exists());

        fs::remove_dir(&path).unwrap();
        assert!(!tidy(&path).unwrap());
        assert!(!leftover.exists());
    }
}
