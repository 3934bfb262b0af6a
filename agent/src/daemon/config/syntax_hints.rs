//! Explains JSON syntax errors whose cause is hard to see, such as a curly quote, a comment or a file in YAML.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Error;

use crate::look_alike;
use crate::pattern::pattern;

/// The line of a syntax error in `text`, and what to do about it.
pub(super) fn explain(text: &str, error: &Error) -> (usize, String) {
    let line_start: usize = text
        .split_inclusive('\n')
        .take(error.line().saturating_sub(1))
        .map(str::len)
        .sum();
    // Columns count bytes from 1, and a line break is column 0 of the next line.
    let at = text.floor_char_boundary((line_start + error.column()).saturating_sub(1));
    let (before, rest) = text.split_at(at);

    let message = match other_format(text) {
        Some(format) => {
            format!("the file looks like {format}, but must be JSON, as in {{\"KEY\": \"VALUE\"}}")
        }
        None => hint(before, rest).unwrap_or_else(|| format!("invalid JSON: {}", reason(error))),
    };
    (1 + before.matches('\n').count(), message)
}

/// The parser's message without its position.
pub(super) fn reason(error: &Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().replace(&position, "")
}

/// The likely cause of an error at the start of `rest`.
fn hint(before: &str, rest: &str) -> Option<String> {
    static CURLY_CLOSING_QUOTE: LazyLock<Regex> = LazyLock::new(|| pattern(r"[“”„‟«»‘’‚]\s*([:,}\]]|$)"));

    let message = match rest.chars().next()? {
        _ if before.ends_with('\\') => r#"backslashes must be doubled in JSON, as in "C:\\fyrd""#,
        letter if look_alike::is_look_alike(letter) => return Some(look_alike::describe(letter)),
        '#' | '/' => "JSON does not allow comments; delete this one",
        '`' => "` is Markdown syntax; delete this line",
        '\'' => "JSON does not allow single quotes; use \" instead",
        '}' | ']' if before.trim_end().ends_with(',') => "JSON does not allow a comma after the last value",
        _ if ["True", "False", "None"]
            .iter()
            .any(|word| rest.starts_with(word)) =>
        {
            "true, false and null must be lowercase in JSON"
        }
        // A curly quote does not end a string, so the error comes later in its line.
        letter => {
            let line = format!("{}{letter}", before.rsplit('\n').next()?);
            let quote = CURLY_CLOSING_QUOTE.find(&line)?.as_str().chars().next()?;
            return Some(look_alike::describe(quote));
        }
    };
    Some(message.to_owned())
}

/// "YAML" or "TOML", if the first line shows that the text has that format.
fn other_format(text: &str) -> Option<&'static str> {
    static YAML: LazyLock<Regex> = LazyLock::new(|| pattern(r#"^(---|- |["']?[\w.$-]+["']?\s*:(\s|$))"#));
    static TOML: LazyLock<Regex> = LazyLock::new(|| pattern(r"^(\[+[\w.-]+\]+$|[\w.-]+\s*=)"));
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'))?;
    if YAML.is_match(first) {
        return Some("YAML");
    }
    TOML.is_match(first).then_some("TOML")
}

#[cfg(test)]
mod tests {
    use crate::daemon::config::json::{Errors, parse_object};

    #[test]
    fn common_errors_in_json_are_explained() {
        #[rustfmt::skip]
        let table = [
            ("{“bind”: \"x\"}", "line 1: “ is a curly quote"),
            ("{\"a\": \"it’s\",\n\"bind\": “x”}", "line 2: “ is a curly quote"),
            ("{\"bind”: \"x\"}", "line 1: ” is a curly quote"),
            ("{\"bind\": \"x”}", "line 1: ” is a curly quote"),
            ("{\"bind\": \"x”,\n\"role\": \"y\"}", "line 1: ” is a curly quote"),
            ("{\"bind\": \"x”\n}", "line 1: ” is a curly quote"),
            ("{'bind': 'x'}", "line 1: JSON does not allow single quotes"),
            ("{\n\u{a0}\"bind\": \"x\"}", "line 2: there is an invisible character (U+00A0)"),
            ("{\"a\": 1,\n// the address\n\"bind\": \"x\"}", "line 2: JSON does not allow comments"),
            ("{\"a\": 1 # the address\n}", "line 1: JSON does not allow comments"),
            ("```json\n{}\n```", "line 1: ` is Markdown syntax"),
            ("node_name: a\ntags:\n  role: web\n", "line 1: the file looks like YAML"),
            ("---\n# web\nbind: x", "line 1: the file looks like YAML"),
            ("# web\nnode_name = \"a\"", "line 1: the file looks like TOML"),
            ("[tags]\nrole = \"web\"", "line 1: the file looks like TOML"),
            ("{\"a\": 1,\n\"syslog\": True}", "line 2: true, false and null must be lowercase"),
            (r#"{"log_file": "C:\fyrd\Uma.log"}"#, "line 1: backslashes must be doubled"),
            ("{\"a\": 1,\n}", "line 2: JSON does not allow a comma after the last value"),
            ("{\"a\": \"“it’s”\", b: 1}", "line 1: invalid JSON: key must be a string"),
            ("{\"a\": 1\n\"b\": 2}", "line 2: invalid JSON: expected `,` or `}`"),
            ("{\"a\": \"ü", "line 1: invalid JSON: EOF while parsing a string"),
        ];

        for (text, expected) in table {
            let mut errors = Errors::default();
            parse_object(text, &mut errors);
            let error = errors.into_result().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
