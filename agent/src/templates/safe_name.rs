//! Makes names of members safe for configuration files.

use sha2::{Digest, Sha256};

use fyrd_runtime::address::is_localhost_name;

/// Turns a member's name into a name that every configuration file, host name and comment can take. It has
/// ASCII letters, digits, `.`, `_` and `-`, and begins with a letter or digit. A name of this form stays as
/// it is.
///
/// In any other name, each character that does not fit becomes `-`. A hash of the name is appended, so that
/// two members never share a name. Names such as `localhost`, which each host has for itself, also get a
/// hash.
pub(super) fn safe_name(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if has_valid_start && name.chars().all(is_allowed) && !is_localhost_name(name) {
        return name.to_owned();
    }

    let mut safe: String = name
        .chars()
        .map(|c| if is_allowed(c) { c } else { '-' })
        .collect();
    if !has_valid_start {
        safe.insert(0, 'x');
    }
    let hash = Sha256::digest(name.as_bytes());
    let hash = hash.iter().take(4).map(|byte| format!("{byte:02x}"));
    format!("{safe}-{}", hash.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_names_are_kept_and_others_get_a_hash() {
        for name in ["web1", "web-1.example.org", "a_b", "7"] {
            assert_eq!(safe_name(name), name);
        }
        assert_eq!(safe_name("b\u{fc}ro pc"), "b-ro-pc-d8776438");
        assert_ne!(safe_name("a b"), safe_name("a/b"));
        // In /etc/hosts, these names would hijack loopback connections.
        for name in [
            "localhost",
            "LocalHost",
            "localhost.localdomain",
            "db.localhost",
            "ip6-loopback",
        ] {
            assert!(safe_name(name).starts_with(&format!("{name}-")), "{name}");
        }
        for name in ["localhost1", "my-localhost", "ip6", "localhosts.example"] {
            assert_eq!(safe_name(name), name);
        }
        for name in ["", "-a", "\u{4e2d}", "a\nb"] {
            let safe = safe_name(name);
            assert!(safe.starts_with(|c: char| c.is_ascii_alphanumeric()), "{safe}");
            assert!(
                safe.chars()
                    .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)),
                "{safe}"
            );
        }
    }
}
