//! Locates and explains errors in configuration files. The error message itself stays the same as Serf's,
//! because programs match on it. This module adds advice for people, with a line number and a fix.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::look_alike;
use crate::pattern::pattern;

/// The path and content of a JSON file, for locating errors in it. The content may include secrets.
#[derive(Clone, Copy)]
pub struct JsonSource<'a> {
    /// The file's name.
    pub path: &'a str,
    /// The file's content.
    pub text: &'a str,
}

impl JsonSource<'_> {
    /// Prefixes `message` with the file name and the line of the value at the JSON path `keys`. If the path
    /// occurs several times, the last occurrence is used.
    pub(crate) fn message_at_key(&self, keys: &[&str], message: &str) -> String {
        let path = self.path;
        // Numbers and missing keys have no position of their own, so the line is that of the surrounding value.
        match (1..=keys.len())
            .rev()
            .find_map(|depth| self.find_path_offset(&keys[..depth]))
        {
            Some(at) => format!("'{path}', line {}: {message}", self.line_at(at)),
            None => format!("'{path}': {message}"),
        }
    }

    /// A warning if there is text after the first JSON value, because the parser ignores it.
    pub(crate) fn trailing_text_warning(&self) -> Option<String> {
        let mut values = serde_json::Deserializer::from_str(self.text).into_iter::<Value>();
        values.next()?.ok()?;
        let end = values.byte_offset();
        let rest = self.text.get(end..)?;
        let at = end + rest.find(|letter: char| !letter.is_whitespace())?;
        let line_start = self.text.get(..at)?.rfind('\n').map_or(0, |newline| newline + 1);
        let column = 1 + self.text.get(line_start..at)?.chars().count();
        Some(format!(
            "'{}', line {} column {column}: ignoring text after the end of the JSON object; put all keys \
             inside one pair of braces",
            self.path,
            self.line_at(at)
        ))
    }

    /// Explains a JSON syntax error whose cause is hard to see, such as a curly quote, a comment or YAML
    /// syntax.
    pub(crate) fn explain_syntax_error(&self) -> Option<String> {
        let mut values = serde_json::Deserializer::from_str(self.text).into_iter::<Value>();
        let error = values.next()?.err()?;
        if let Some(language) = self.detect_other_format() {
            return Some(format!(
                "'{}' looks like {language}, but config files must be JSON, such as {{\"node_name\": \
                 \"web-1\"}}",
                self.path
            ));
        }

        let line_start = match error.line() {
            0 | 1 => 0,
            line => self.text.match_indices('\n').nth(line - 2)?.0 + 1,
        };
        let end = line_start + error.column();
        let Some((at, letter)) = self.find_invalid_char(end) else {
            let about = self.explain_invalid_value(end)?;
            return Some(format!("'{}', line {}: {about}", self.path, error.line()));
        };

        let about = match letter {
            '#' | '/' => "JSON does not allow comments; delete this one".to_owned(),
            '`' => "` is Markdown syntax; delete this line".to_owned(),
            '\'' => "JSON does not allow single quotes; use \" instead".to_owned(),
            other => look_alike::describe(other),
        };
        Some(format!("'{}', line {}: {about}", self.path, self.line_at(at)))
    }

    /// The offset and value of the first character before `end` that makes the JSON invalid: a stray one
    /// outside of strings, or a curly quote where the last string should end.
    fn find_invalid_char(&self, end: usize) -> Option<(usize, char)> {
        let is_odd =
            |letter: char| look_alike::is_look_alike(letter) || ['\'', '#', '/', '`'].contains(&letter);
        let find = |from: usize, to: usize| {
            let mut letters = self.text.get(from..to)?.char_indices();
            let (at, letter) = letters.find(|(_, letter)| is_odd(*letter))?;
            (from + at < end).then_some((from + at, letter))
        };

        let mut outside = 0;
        let mut last: Option<regex::Match<'_>> = None;
        let strings = TOKENS
            .find_iter(self.text)
            .filter(|token| token.as_str().starts_with('"'));
        for string in strings.take_while(|string| string.start() < end) {
            if let Some(found) = find(outside, string.start()) {
                return Some(found);
            }
            outside = string.end();
            last = Some(string);
        }

        find(outside, self.text.len()).or_else(|| {
            let string = last?;
            let end_of_string = CURLY_CLOSING_QUOTE.find(string.as_str())?;
            let letter = end_of_string.as_str().chars().next()?;
            Some((string.start() + end_of_string.start(), letter))
        })
    }

    /// Explains an invalid value that ends at `end`, if other languages allow such a value.
    fn explain_invalid_value(&self, end: usize) -> Option<&'static str> {
        let at = end.checked_sub(1)?;
        let (before, rest) = self.text.split_at_checked(at)?;
        if before.ends_with('\\') {
            return Some(r#"backslashes must be doubled in JSON, as in "C:\\fyrd""#);
        }
        let of_python = ["True", "False", "None"];
        let is_of_python = of_python.iter().any(|word| rest.starts_with(word));
        is_of_python.then_some("true, false and null must be lowercase in JSON")
    }

    /// Returns "YAML" or "TOML" if the first line shows that the file has that format.
    fn detect_other_format(&self) -> Option<&'static str> {
        static YAML: LazyLock<Regex> = LazyLock::new(|| pattern(r#"^(---|- |["']?[\w.$-]+["']?\s*:(\s|$))"#));
        static TOML: LazyLock<Regex> = LazyLock::new(|| pattern(r"^(\[+[\w.-]+\]+$|[\w.-]+\s*=)"));
        let mut lines = self.text.lines().map(str::trim);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'))?;
        if YAML.is_match(first) {
            return Some("YAML");
        }
        TOML.is_match(first).then_some("TOML")
    }

    /// The byte offset of the last key or list element at this JSON path. List elements are given by index.
    fn find_path_offset(&self, wanted: &[&str]) -> Option<usize> {
        let mut levels: Vec<PathSegment<'_>> = Vec::new();
        let mut found = None;
        let mut string: Option<regex::Match<'_>> = None;
        let is_wanted = |levels: &[PathSegment<'_>]| {
            let mut pairs = levels.iter().zip(wanted);
            levels.len() == wanted.len() && pairs.all(|(level, wanted)| level.matches(wanted))
        };

        for token in TOKENS.find_iter(self.text) {
            let begins_element = levels
                .last()
                .is_some_and(|level| matches!(level, PathSegment::List(_)));
            if begins_element && !matches!(token.as_str(), "]" | "," | ":") && is_wanted(&levels) {
                found = Some(token.start());
            }

            match token.as_str() {
                "{" => levels.push(PathSegment::Object("")),
                "[" => levels.push(PathSegment::List(0)),
                "}" | "]" => {
                    levels.pop();
                }
                "," => {
                    if let Some(PathSegment::List(number)) = levels.last_mut() {
                        *number += 1;
                    }
                }
                ":" => {
                    let Some(key) = string.take() else { continue };
                    if let Some(PathSegment::Object(last)) = levels.last_mut() {
                        *last = key.as_str().trim_matches('"');
                    }
                    if is_wanted(&levels) {
                        found = Some(key.start());
                    }
                }
                _ => string = Some(token),
            }
        }
        found
    }

    fn line_at(&self, at: usize) -> usize {
        let before = self.text.as_bytes().get(..at).unwrap_or_default();
        1 + before.iter().filter(|byte| **byte == b'\n').count()
    }
}

/// One segment of a JSON path: the current position within an object or a list.
enum PathSegment<'a> {
    /// The current key of an object.
    Object(&'a str),
    /// The index of the current element of a list.
    List(usize),
}

impl PathSegment<'_> {
    fn matches(&self, wanted: &str) -> bool {
        match self {
            PathSegment::Object(key) => key.eq_ignore_ascii_case(wanted),
            PathSegment::List(number) => wanted.parse() == Ok(*number),
        }
    }
}

/// Describes the first Unicode look-alike of a quote or a space in a TOML timing profile, with its line
/// number. Valid profiles have none.
pub(crate) fn describe_look_alike(toml: &str) -> Option<String> {
    toml.lines().zip(1..).find_map(|(line, number)| {
        let code = line.split('#').next()?;
        let letter = code.chars().find(|letter| look_alike::is_look_alike(*letter))?;
        Some(format!("line {number}: {}", look_alike::describe(letter)))
    })
}

/// Matches a curly quote in a place where a string should end.
static CURLY_CLOSING_QUOTE: LazyLock<Regex> = LazyLock::new(|| pattern(r"[“”„‟«»‘’‚]\s*[:,}\]]"));

/// Matches strings, brackets, braces, colons and commas.
static TOKENS: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?s)"(?:[^"\\]|\\.)*"|[{}\[\]:,]"#));

#[cfg(test)]
mod tests {
    use super::*;

    fn source(text: &str) -> JsonSource<'_> {
        JsonSource { path: "c.json", text }
    }

    #[test]
    fn error_message_gives_the_line_number_of_the_offending_key() {
        let text =
            "{\n\"a\": {\"b\": \"c: \\\"a\\\": 1\"},\n\"b\": [1,\n{\"a\": 2}],\n\"A\":\n3, \"d\": \"a\"}";
        let table: [(&[&str], &str); 7] = [
            (&["a"], "'c.json', line 5: x"),
            (&["a", "b"], "'c.json', line 2: x"),
            (&["b"], "'c.json', line 3: x"),
            (&["b", "0"], "'c.json', line 3: x"),
            (&["b", "1", "a"], "'c.json', line 4: x"),
            (&["d"], "'c.json', line 6: x"),
            (&["c"], "'c.json': x"),
        ];
        for (keys, expected) in table {
            assert_eq!(source(text).message_at_key(keys, "x"), expected, "{keys:?}");
        }
    }

    #[test]
    fn text_after_the_json_object_is_reported_with_its_position() {
        let table = [
            ("{\"node_name\":\"a\"}\n{\"tags\":{}}", Some("line 2 column 1: ")),
            ("{\"a\":\"ü\"} }", Some("line 1 column 11: ")),
            ("{}\n\n  x", Some("line 3 column 3: ")),
            ("{} \n\t\r\n", None),
            ("{", None),
            ("", None),
        ];
        for (text, expected) in table {
            let found = source(text).trailing_text_warning();
            assert_eq!(found.is_some(), expected.is_some(), "{text}: {found:?}");
            assert!(
                found.unwrap_or_default().contains(expected.unwrap_or_default()),
                "{text}"
            );
        }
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

    #[test]
    fn common_errors_in_json_are_explained() {
        let table = [
            ("{“bind”: \"x\"}", "line 1: “ is a curly quote"),
            ("{\"a\": \"it’s\",\n\"bind\": “x”}", "line 2: “ is a curly quote"),
            ("{\"bind”: \"x\"}", "line 1: ” is a curly quote"),
            ("{\"bind\": \"x”}", "line 1: ” is a curly quote"),
            ("{\"bind\": \"x”,\n\"role\": \"y\"}", "line 1: ” is a curly quote"),
            ("{'bind': 'x'}", "line 1: JSON does not allow single quotes"),
            (
                "{\n\u{a0}\"bind\": \"x\"}",
                "line 2: there is an invisible character (U+00A0)",
            ),
            (
                "{\"a\": 1,\n// the address\n\"bind\": \"x\"}",
                "line 2: JSON does not allow comments",
            ),
            (
                "{\"a\": 1 # the address\n}",
                "line 1: JSON does not allow comments",
            ),
            ("```json\n{}\n```", "line 1: ` is Markdown syntax"),
            ("node_name: a\ntags:\n  role: web\n", "'c.json' looks like YAML"),
            ("---\n# web\nbind: x", "'c.json' looks like YAML"),
            ("# web\nnode_name = \"a\"", "'c.json' looks like TOML"),
            ("[tags]\nrole = \"web\"", "'c.json' looks like TOML"),
            (
                "{\"a\": 1,\n\"syslog\": True}",
                "line 2: true, false and null must be lowercase",
            ),
            (
                r#"{"log_file": "C:\fyrd\Uma.log"}"#,
                r#"line 1: backslashes must be doubled"#,
            ),
        ];

        for (text, expected) in table {
            let cause = source(text).explain_syntax_error().unwrap_or_default();
            assert!(cause.contains(expected), "{text}: {cause:?}");
        }

        for text in [
            "{}",
            "",
            "{\"a\": \"“it’s”\", b: 1}",
            "{\"a\": 1,}",
            "[1 2]",
            "{\"a\": \"x",
        ] {
            assert_eq!(source(text).explain_syntax_error(), None, "{text}");
        }
    }
}
