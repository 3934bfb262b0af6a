//! Reads the environment variables that set options.

use std::ffi::OsStr;
use std::path::Path;

use fyrd_keys::Key;
use zeroize::Zeroizing;

use super::options::TABLE;
use super::paths::looks_like_key;

/// The value of an environment variable, if it is set.
pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| lossy_env_value(&value))
}

/// Converts the value of an environment variable, replacing invalid UTF-8. If such a variable were ignored
/// instead, an agent with a corrupt key would run without encryption.
pub(crate) fn lossy_env_value(value: &OsStr) -> String {
    value.to_string_lossy().into_owned()
}

/// An environment variable that looks like an attempt to set an encryption key, but has no effect.
pub(super) struct IgnoredKeyVariable {
    name: String,
    /// True if its value is a key or names a file. Kubernetes also sets such variables, for a service `fyrd-keys`.
    pub is_meant_as_key: bool,
}

impl IgnoredKeyVariable {
    /// Finds these variables in the environment. Use the result only if the agent has no key.
    pub fn find_all() -> Vec<IgnoredKeyVariable> {
        let found = std::env::vars_os().filter_map(|(name, value)| {
            IgnoredKeyVariable::new(lossy_env_value(&name), &Zeroizing::new(lossy_env_value(&value)))
        });
        found.collect()
    }

    fn new(name: String, value: &str) -> Option<IgnoredKeyVariable> {
        let value = value.trim();
        let is_used = !value.is_empty()
            && TABLE
                .iter()
                .any(|entry| entry.env_var_name().is_some_and(|known| known == name));
        if is_used || !(name.starts_with("FYRD_ENCRYPT") || name.starts_with("FYRD_KEY")) {
            return None;
        }

        let path = Path::new(value);
        let names_file = path.is_file() || path.has_root() && !path.is_dir();
        Some(IgnoredKeyVariable {
            name,
            is_meant_as_key: names_file || Key::parse(value).is_ok() || looks_like_key(value),
        })
    }

    pub fn describe(&self) -> String {
        format!(
            "{} is ignored; use FYRD_ENCRYPT_KEY, FYRD_ENCRYPT_FILE or FYRD_KEYRING_FILE",
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::options::Options;

    #[test]
    fn an_unknown_variable_is_taken_for_a_key_only_if_it_holds_one_or_names_a_file() {
        let key = "AAECAwQFBgcICQoLDA0ODw==";
        for (name, value, expected) in [
            ("FYRD_ENCRYPT", key, Some(true)),
            ("FYRD_KEYRING", &format!(r#"["{key}"]"#), Some(true)),
            ("FYRD_ENCRYPT_KEY_FILE", "/run/secrets/not-mounted", Some(true)),
            ("FYRD_KEY_FILE", "Cargo.toml", Some(true)),
            ("FYRD_KEYS_SERVICE_HOST", "10.96.0.7", Some(false)),
            ("FYRD_KEYS_PORT", "tcp://10.96.0.7:7946", Some(false)),
            ("FYRD_ENCRYPT_KEY", "", Some(false)),
            ("FYRD_ENCRYPT_VERIFY_INCOMING", "false", None),
            ("FYRD_LABEL", key, None),
        ] {
            let found = IgnoredKeyVariable::new(name.to_owned(), value);
            assert_eq!(found.map(|variable| variable.is_meant_as_key), expected, "{name}");
        }
    }

    #[test]
    fn trailing_newline_in_an_environment_variable_is_ignored() {
        let read = |name: &str, text: &str| {
            let given = |asked: &str| (asked == name).then(|| lossy_env_value(text.as_ref()));
            Options::from_environment(given).unwrap()
        };
        assert_eq!(read("FYRD_NODE", "web-1\r\n").node_name, "web-1");
        assert_eq!(read("FYRD_TAG", "dcs=eu,us\n").tags["dcs"], "eu,us");
        assert_eq!(read("FYRD_TAG", "role=web,dc=eu").tags.len(), 2);
        assert_eq!(read("FYRD_TAG", "\n"), Options::default());
    }
}
