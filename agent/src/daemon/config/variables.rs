//! Reads the environment variables that set options.

use std::ffi::OsStr;

/// The value of an environment variable, if it is set.
pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| lossy_env_value(&value))
}

/// Converts the value of an environment variable, replacing invalid UTF-8. If such a variable were ignored
/// instead, an agent with a corrupt key would run without encryption.
pub(crate) fn lossy_env_value(value: &OsStr) -> String {
    value.to_string_lossy().into_owned()
}

/// A message for each environment variable that looks like an attempt to set an encryption key. Valid names
/// match too, so use the messages only if the agent has no key.
pub(super) fn misnamed_key_variables() -> impl Iterator<Item = String> {
    let names = std::env::vars_os().map(|(name, _)| lossy_env_value(&name));
    let meant = names.filter(|name| name.starts_with("FYRD_ENCRYPT") || name.starts_with("FYRD_KEY"));
    meant.map(|name| {
        format!("{name} is ignored; use FYRD_ENCRYPT_KEY, FYRD_ENCRYPT_FILE or FYRD_KEYRING_FILE")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::options::Options;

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
