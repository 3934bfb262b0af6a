//! Finds values in a handler's definition that are valid, but probably never match. These are only warnings, because
//! tags and event names may contain any character.

use std::sync::LazyLock;

use regex::Regex;

use crate::pattern::pattern;

/// The characters that word processors and web pages substitute for a hyphen, as a regular expression.
pub(super) const PASTED_DASH: &str = "[\u{2010}-\u{2015}\u{2212}]";

/// A warning if the value of `key` ends in a comment, or has a pasted dash.
pub(super) fn value_warning(key: &str, given: &str) -> Option<String> {
    static DASH: LazyLock<Regex> = LazyLock::new(|| pattern(PASTED_DASH));
    let bare = without_comment(given);
    if bare != given {
        return Some(format!(
            "{key} is '{given}', and the comment would be matched literally; write {bare}"
        ));
    }
    if DASH.is_match(given) {
        let plain = DASH.replace_all(given, "-");
        return Some(format!(
            "{key} is '{given}', whose dash does not match an ASCII hyphen; write {plain}"
        ));
    }
    None
}

/// Like [`value_warning`] for a condition `NAME=VALUE`, which must also name only one tag.
pub(super) fn tag_warning(key: &str, given: &str) -> Option<String> {
    static NEXT_TAG: LazyLock<Regex> =
        LazyLock::new(|| pattern(r"[\s,;&]+(?:(?:and|or)\s+)?[^\s,;&=\[]+\s*="));
    let (name, value) = without_comment(given).split_once('=').unwrap_or_default();
    let Some(next) = NEXT_TAG.find(value) else {
        return value_warning(key, given);
    };
    let first = &value[..next.start()];
    Some(format!(
        "{key} is '{given}', but takes only one tag, so the rest would be matched literally; write {name}={first}"
    ))
}

fn without_comment(text: &str) -> &str {
    static COMMENT: LazyLock<Regex> = LazyLock::new(|| pattern(r"\s+(?:#|(?://|--|;|::)\s)"));
    COMMENT
        .find(text)
        .map_or(text, |comment| &text[..comment.start()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_second_tags_and_pasted_dashes_get_a_warning_with_the_right_form() {
        for (given, cause, right) in [
            ("role=web  # not the databases", "the comment", "role=web"),
            ("role=web #not role=db", "the comment", "role=web"),
            ("role=web // only", "the comment", "role=web"),
            ("role=web -- only", "the comment", "role=web"),
            ("role=web ; only", "the comment", "role=web"),
            ("role=web :: only", "the comment", "role=web"),
            ("role=web, site=north", "only one tag", "role=web"),
            ("role=web,data-center=1 # both", "only one tag", "role=web"),
            ("role=web|db site = north", "only one tag", "role=web|db"),
            ("role=web;site=north", "only one tag", "role=web"),
            ("role=web && site=north", "only one tag", "role=web"),
            ("role=web and site=north", "only one tag", "role=web"),
            ("role=web or role=db", "only one tag", "role=web"),
            ("data\u{2011}center=eu\u{2013}1", "dash", "data-center=eu-1"),
            ("floor=\u{2212}1", "dash", "floor=-1"),
        ] {
            let warning = tag_warning("at", given).unwrap_or_default();
            assert!(warning.contains(cause), "{given}: {warning}");
            assert!(warning.ends_with(&format!("; write {right}")), "{warning}");
        }
    }

    #[test]
    fn ordinary_and_escaped_values_get_no_warning() {
        for given in [
            "roles=web,db",
            "city=São Paulo",
            "data center=eu-1",
            "language=c#",
            "color=#fff",
            "url=http://host/?a=b",
            "args=run --fast",
            "id=YQ==",
            "name=web[0-9]{1,2}",
            "rack=row [#]3",
            "dn=cn=web,dc[=]org",
        ] {
            assert_eq!(tag_warning("at", given), None);
        }
    }
}
