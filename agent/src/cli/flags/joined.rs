//! Searches the agent's arguments for flags that have been joined into one argument.

use std::collections::BTreeSet;
use std::ffi::OsString;

use super::mistyped_keys::intended_option;
use crate::daemon::config::options::{EmbeddedSetting, OptionKind};

/// The settings inside these arguments. This also searches values that a later flag overrides, and arguments that the
/// parser ignores.
pub fn embedded_settings(words: &[OsString]) -> BTreeSet<EmbeddedSetting> {
    let mut found = BTreeSet::new();
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        let text = word.to_string_lossy();
        let Some(entry) = intended_option(word) else {
            found.extend(EmbeddedSetting::in_ignored_argument(&text));
            continue;
        };

        let flag = format!("-{}", entry.flag);
        let is_boolean = matches!(entry.kind, OptionKind::Switch(_) | OptionKind::Choice(_));
        if let Some((_, value)) = text.split_once('=') {
            found.extend(EmbeddedSetting::in_values(entry, &flag, &[value]));
        } else if !is_boolean && let Some(value) = rest.next() {
            found.extend(EmbeddedSetting::in_values(
                entry,
                &flag,
                &[value.to_string_lossy()],
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `|` separates the arguments, and `@` stands for a key.
    fn error(line: &str) -> Option<String> {
        let line = line.replace('@', "kW9qBzL3yXv0T2mN8sRdGg==");
        let words: Vec<OsString> = line.split('|').map(OsString::from).collect();
        embedded_settings(&words)
            .iter()
            .find_map(EmbeddedSetting::error_without_key)
    }

    #[test]
    fn an_encryption_flag_swallowed_by_an_escaped_quote_is_rejected() {
        for line in [
            r#"-handler-dir=C:\dir" -encrypt=@"#,
            r#"-snapshot|C:\a b" -rejoin --keyring-file ring"#,
            r#"stray|C:\dir" -encrypt=@"#,
        ] {
            let error = error(line).expect(line);
            assert_eq!(error.contains("remove that backslash"), cfg!(windows), "{error}");
        }
        for line in [
            r#"-event-handler="C:\a b\backup.exe" -encrypt"#,
            r#"-tag=flags=a -encrypt "b""#,
            r#"-handler-dir=C:\dir" -rejoin"#,
        ] {
            assert_eq!(error(line), None, "{line}");
        }
    }

    #[test]
    fn each_argument_is_searched_as_the_value_of_its_own_flag() {
        for (line, place) in [
            ("-node=a -encrypt=@|-node=b", "the value of -node"),
            ("-rejoin|--node|a -encrypt=@", "the value of -node"),
            ("x|–tag=a=b -encrypt=@", "the value of -tag"),
            ("-rejoin|a -encrypt=@", "an ignored argument"),
        ] {
            assert!(error(line).is_some_and(|error| error.contains(place)), "{line}");
        }
        for line in ["-encrypt=@", "-encrypt|@", "x|-event-handler|a -keyring-file=b"] {
            assert_eq!(error(line), None, "{line}");
        }
    }
}
