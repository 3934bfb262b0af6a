//! Detects probable errors with paths: an encryption key in place of a path or the reverse, and a path with control
//! characters or an unexpanded `~`.

use std::path::Path;

use fyrd_keys::Key;
use fyrd_keys::text::without_quotes;

use super::options::{Entry, OptionKind, Options, TABLE, parse_key};
use crate::go;
use crate::rpc::dial::UNIX_PREFIX;
use crate::templates;
use fyrd_runtime::problem::Problem;

/// Returns an error for each option that takes the path of a key file but was given the key itself. Clears
/// that option, because other messages print paths and would leak the key.
pub(crate) fn clear_misplaced_keys(options: &mut Options) -> Vec<Problem> {
    let mut errors = Vec::new();
    for (name, path) in [
        ("-encrypt-file (encrypt_key_file)", &mut options.encrypt_key_file),
        ("-keyring-file (keyring_file)", &mut options.keyring_file),
    ] {
        if looks_like_key(path) && !Path::new(path).exists() {
            path.clear();
            errors.push(Problem::from(format!(
                "{name} takes the path of a file, but its value looks like a key, and no such file \
                 exists. Put the key into a file, or pass it with -encrypt (encrypt_key)"
            )));
        }
    }
    errors
}

/// True if the string looks like an encryption key, or like the content of a keyring file.
pub(super) fn looks_like_key(text: &str) -> bool {
    text.split(['[', ',', ']', '\n']).any(|part| {
        let part = without_quotes(part.trim());
        // A path such as /etc/fyrd/secrets/keys is valid base64, too.
        part.ends_with('=') || Key::parse(part).is_ok() && part.contains(char::is_uppercase)
    })
}

/// An error if the encryption key is a path that happens to be valid base64. It omits the path, which a cluster may be
/// using as its key.
pub(crate) fn path_as_key_error(options: &Options) -> Option<&'static str> {
    let text = options.encrypt_key.expose();
    let looks_like_path = text.contains('/') && !text.contains(char::is_uppercase) && !text.contains('=');
    ((looks_like_path || Path::new(text).is_file()) && parse_key(&options.encrypt_key).is_ok()).then_some(
        "-encrypt (encrypt_key) looks like a path, but that text itself would be the key, which is easy to guess. Pass a \
         key file with -encrypt-file=FILE (encrypt_key_file). If the cluster already runs with this text as its key, put \
         the text into that file on each host, and then run 'fyrd keys rotate'",
    )
}

/// A warning for each option with a path that begins with an unexpanded `~`.
pub(crate) fn tilde_warnings(options: &Options) -> Vec<String> {
    let mut options = options.clone();
    let mut warnings = Vec::new();
    for entry in TABLE {
        let OptionKind::Text(place) = entry.kind else {
            continue;
        };
        let value = place(&mut options).as_str();
        let path = if takes_path(entry) {
            Some(value)
        } else {
            value.strip_prefix(UNIX_PREFIX)
        };
        let name = match entry.flag {
            "" => entry.key.to_owned(),
            flag => format!("-{flag} ({})", entry.key),
        };
        warnings.extend(tilde_warning(&name, path));
    }

    let specs = options
        .templates
        .iter()
        .filter_map(|text| templates::Spec::parse(text).ok());
    let files = specs.flat_map(|spec| [spec.src, spec.dst]);
    warnings.extend(tilde_warning("-template (templates)", files));
    warnings
}

/// A warning if a path of the option `name` begins with an unexpanded `~`. It omits the path, which may be a
/// misplaced secret.
pub(crate) fn tilde_warning(name: &str, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Option<String> {
    let is_unexpanded = paths.into_iter().any(|path| has_unexpanded_tilde(path.as_ref()));
    is_unexpanded.then(|| format!("Warning: {name}: {TILDE_ADVICE}"))
}

/// True if the path begins with `~` or `~USER`, and no file has that literal name. Shells expand neither after `=`.
pub(crate) fn has_unexpanded_tilde(path: &Path) -> bool {
    let first = path.iter().next().unwrap_or_default();
    first.as_encoded_bytes().starts_with(b"~") && !Path::new(first).exists()
}

/// The advice for a path that begins with `~`.
pub(crate) const TILDE_ADVICE: &str = "The shell has not expanded '~', so pass the full path";

fn takes_path(entry: &Entry) -> bool {
    entry.value_placeholder == "<path>" || entry.key.ends_with("profile")
}

/// A warning for each option whose path has a control character. In JSON, `"C:\temp"` is valid, and contains a tab.
pub(crate) fn control_character_warnings(options: &Options) -> Vec<String> {
    let mut options = options.clone();
    let found = TABLE.iter().filter_map(|entry| match entry.kind {
        OptionKind::Text(place) if takes_path(entry) => {
            let path = Some(place(&mut options)).filter(|path| path.contains(char::is_control))?;
            Some(format!("{}, {},", entry.key, go::quote(path)))
        }
        // A command may contain a password, so it is not shown.
        OptionKind::Definitions(place) => place(&mut options)
            .iter()
            .any(|text| has_escape_after_drive(text))
            .then(|| entry.key.to_owned()),
        _ => None,
    });

    let warning = |place| {
        format!(
            r#"Warning: a path in {place} contains a control character; in JSON, write "C:\\temp" or "C:/temp""#
        )
    };
    found.map(warning).collect()
}

/// True if a drive letter is followed by a control character, as `C:\temp` in JSON gives. Control characters
/// elsewhere are fine, because scripts may contain tabs and line breaks.
fn has_escape_after_drive(definition: &str) -> bool {
    let json = if definition.starts_with('{') {
        definition.to_owned()
    } else {
        serde_json::Value::from(definition).to_string()
    };
    json.as_bytes().windows(6).any(|window| {
        matches!(window, [before, b'A'..=b'Z', b':', b'\\', b'b' | b'f' | b'n' | b'r' | b't', b'a'..=b'z']
            if !before.is_ascii_alphanumeric())
    })
}

#[cfg(test)]
mod tests {
    use super::super::decode::decode;
    use super::*;

    #[test]
    fn unescaped_backslash_in_a_json_path_option_gets_a_warning() {
        for (json, place) in [
            (r#"{"log_file": "C:\temp"}"#, Some(r#"log_file, "C:\temp","#)),
            (
                r#"{"snapshot_path": "state\new"}"#,
                Some(r#"snapshot_path, "state\new","#),
            ),
            (
                r#"{"event_handlers": ["user=D:\bin\run.bat"]}"#,
                Some("event_handlers"),
            ),
            (
                r#"{"checks": [{"name": "a", "command": "C:\tools\test"}]}"#,
                Some("checks"),
            ),
            (
                r#"{"log_file": "C:\\temp", "event_handlers": ["C:\\bin\\run.bat"]}"#,
                None,
            ),
            (
                r#"{"checks": [{"name": "a", "command": "C:\\tools\\test"}]}"#,
                None,
            ),
            (
                r#"{"event_handlers": ["echo ERROR:\necho\tb"], "tags": {"a": "\t"}}"#,
                None,
            ),
        ] {
            let found = control_character_warnings(&decode(json.as_bytes()).unwrap());
            assert_eq!(found.len(), usize::from(place.is_some()), "{json}: {found:?}");
            assert!(place.is_none_or(|place| found[0].contains(place)), "{found:?}");
        }
    }
}
