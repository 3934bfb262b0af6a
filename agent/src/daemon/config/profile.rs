//! Reads a timing profile: a built-in one, or a TOML file.

use fyrd_core::swim::profile::Profile;
use fyrd_keys::text::Text;
use fyrd_runtime::problem::Problem;

use crate::go;
use crate::look_alike;
use crate::suggest::suggest;
use crate::unreadable;

/// Reads a built-in timing profile, or a timing profile from a file.
pub fn read_profile(name: &str) -> Result<Profile, Problem> {
    if let Some(profile) = Profile::builtin(name) {
        return Ok(profile);
    }

    let is_path = name.ends_with(".toml") || name.contains(['/', std::path::MAIN_SEPARATOR]);
    if !is_path {
        return Err(
            format!("Unknown profile: {name} (use lan, wan, local, or the path of a .toml file)").into(),
        );
    }

    let text = Text::read(name).map_err(|e| {
        let message = format!("profile '{name}' could not be read: {}", go::os_error(&e));
        Problem::from(message).with_causes(unreadable::advice(name, &e))
    })?;
    let (profile, missing) = Profile::parse_with_missing(name, text.as_str()).map_err(|error| {
        match (
            error.unknown_key().and_then(profile_key_hint),
            describe_look_alike(text.as_str()),
        ) {
            (Some(hint), _) => format!("{error}; {hint}"),
            (None, Some(cause)) => format!("{error} ({cause})"),
            (None, None) => error.to_string(),
        }
    })?;

    if !missing.is_empty() {
        tracing::info!(
            target: "agent",
            "Profile '{name}' does not set {}: using the values from lan (add base = \"lan\" to silence this \
             message)",
            missing.join(", ")
        );
    }
    Ok(profile)
}

/// A hint for an unknown key in a profile: it may be in the wrong table, or misspelt.
fn profile_key_hint(key: &str) -> Option<String> {
    let exists = |key: &str| Profile::keys().any(|known| known == key);
    if exists(&format!("serf.{key}")) {
        return Some("it belongs in the [serf] table: move it below a line that says [serf]".to_owned());
    }
    if key.strip_prefix("serf.").is_some_and(exists) {
        return Some("it is a top-level key: move it above the [serf] line".to_owned());
    }
    suggest(key, Profile::keys()).map(|meant| format!("did you mean {meant}?"))
}

/// Describes the first Unicode look-alike of a quote or a space in a TOML timing profile, with its line
/// number. Valid profiles have none.
fn describe_look_alike(toml: &str) -> Option<String> {
    toml.lines().zip(1..).find_map(|(line, number)| {
        let code = line.split('#').next()?;
        let letter = code.chars().find(|letter| look_alike::is_look_alike(*letter))?;
        Some(format!("line {number}: {}", look_alike::describe(letter)))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::daemon::config::testing::path_of;

    #[test]
    fn profiles_are_found_by_name_or_path() {
        let directory = tempfile::tempdir().unwrap();
        let own = path_of(&directory, "own.toml");
        fs::write(&own, "base = 'local'\ngossip_nodes = 5").unwrap();
        assert_eq!(read_profile(&own).unwrap().gossip_nodes, 5);
        assert_eq!(read_profile("wan").unwrap().gossip_nodes, 4);

        for (text, expected) in [
            (
                "gosip_nodes = 5",
                "unknown key: gosip_nodes; did you mean gossip_nodes?",
            ),
            (
                "probe_interval = “1s”",
                "(line 1: “ is a curly quote; type \" instead)",
            ),
            (
                "reap_interval = \"1s\"",
                "reap_interval; it belongs in the [serf] table",
            ),
            (
                "[serf]\ngossip_nodes = 3",
                "serf.gossip_nodes; it is a top-level key",
            ),
            ("# nothing\n", "it has no settings; name a base profile"),
        ] {
            fs::write(&own, text).unwrap();
            let error = read_profile(&own).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }

        assert!(
            read_profile("LAN")
                .unwrap_err()
                .to_string()
                .starts_with("Unknown profile: LAN (use lan, wan, local")
        );
        let missing = path_of(&directory, "missing.toml");
        assert_eq!(
            read_profile(&missing).unwrap_err().to_string(),
            format!("profile '{missing}' could not be read: no such file or directory")
        );
    }

    #[test]
    fn curly_quotes_and_invisible_characters_in_a_profile_are_reported() {
        let found = describe_look_alike("# “a”\nbase = \"lan\" # ’\nprobe_interval = “1s”");
        assert_eq!(
            found.as_deref(),
            Some("line 3: “ is a curly quote; type \" instead")
        );
        let found = describe_look_alike("gossip_nodes =\u{a0}5").unwrap_or_default();
        assert!(
            found.starts_with("line 1: there is an invisible character (U+00A0)"),
            "{found}"
        );
        assert_eq!(describe_look_alike("base = 'lan'"), None);
    }
}
