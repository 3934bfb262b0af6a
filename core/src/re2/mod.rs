//! Compiles regular expressions in the syntax of Go's RE2 with the `regex` crate.
//!
//! The two syntaxes are nearly the same. The differences are rewritten here, so that a pattern means the same
//! on every member of a mixed cluster: `\d`, `\s`, `\w` and `\b` match only ASCII, `\Q..\E` quotes text, and
//! classes have no nesting and no set operations.

mod budget;
mod steps;

use regex::{Regex, RegexBuilder};

pub use budget::{Budget, Filters, Refusal};

/// The memory in bytes that a compiled expression without a [`Budget`] may take.
const REGEX_MAX: usize = 1 << 20;

/// Compiles a pattern that may match part of a string. The error is one line and says what is wrong with the pattern.
pub fn compile(pattern: &str) -> Result<Regex, String> {
    build(&rewrite(pattern), REGEX_MAX).map_err(|error| describe_error(pattern, &error))
}

/// Compiles a pattern that must match a whole text; see [`anchor`].
pub fn whole(pattern: &str) -> Result<Regex, String> {
    compile(&anchor(pattern)?)
}

/// Makes a pattern match only whole texts, so that `web|db` does not select `webhook`, as it does in Serf. A leading `*`
/// stands for any text, which is what Serf's `^*` amounts to.
pub fn anchor(pattern: &str) -> Result<String, String> {
    let (any_start, rest) = match pattern.strip_prefix('*') {
        Some(rest) => ("(?s:.*)", rest),
        None => ("", pattern),
    };

    if closes_unopened_group(rest) {
        return Err(format!("error parsing regexp: unopened group: `{pattern}`"));
    }
    Ok(format!("^(?:{any_start}{rest})$"))
}

/// Returns true for a pattern such as `web)|(db`, which would end the group between the anchors. A parser would take
/// memory that no [`Budget`] has allowed yet.
fn closes_unopened_group(pattern: &str) -> bool {
    let mut rest = pattern.chars().peekable();
    let mut skipped = String::new();
    let mut depth = 0_usize;
    while let Some(ch) = rest.next() {
        match ch {
            '\\' => {
                if rest.next() == Some('Q') {
                    quote(&mut rest, &mut skipped);
                }
            }
            '[' => rewrite_class(&mut rest, &mut skipped),
            '(' => {
                open_group(&mut rest, &mut skipped);
                depth += 1;
            }
            ')' if depth == 0 => return true,
            ')' => depth -= 1,
            _ => {}
        }
        skipped.clear();
    }
    false
}

fn build(rewritten: &str, limit: usize) -> Result<Regex, regex::Error> {
    RegexBuilder::new(rewritten)
        .size_limit(limit)
        .dfa_size_limit(limit)
        .build()
}

fn describe_error(pattern: &str, error: &regex::Error) -> String {
    let reason = match error {
        regex::Error::CompiledTooBig(limit) => format!("the compiled expression exceeds {limit} bytes"),
        // The `regex` crate formats a syntax error over several lines. The last line has the reason.
        other => {
            let text = other.to_string();
            text.lines()
                .last()
                .unwrap_or_default()
                .trim_start_matches("error: ")
                .to_owned()
        }
    };
    format!("error parsing regexp: {reason}: `{pattern}`")
}

fn rewrite(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern.chars().peekable();

    while let Some(ch) = rest.next() {
        match ch {
            '\\' => match rest.next() {
                Some('Q') => quote(&mut rest, &mut out),
                Some('b') => out.push_str(r"(?-u:\b)"),
                Some('B') => out.push_str(r"(?-u:\B)"),
                Some(escaped) => escape(escaped, &mut rest, &mut out),
                None => out.push('\\'),
            },
            '[' => rewrite_class(&mut rest, &mut out),
            '(' => open_group(&mut rest, &mut out),
            // A brace that does not begin a repetition is a literal.
            '{' if !is_repetition_count(rest.clone()) => out.push_str("\\{"),
            other => out.push(other),
        }
    }
    out
}

type PatternChars<'a> = std::iter::Peekable<std::str::Chars<'a>>;

/// Rewrites the start of a group so that it does not capture. No caller reads captures, and a search would reserve
/// memory for each of them in each state of the automaton.
fn open_group(rest: &mut PatternChars<'_>, out: &mut String) {
    let mut ahead = rest.clone();
    if ahead.next_if_eq(&'?').is_none() {
        out.push_str("(?:");
        return;
    }

    ahead.next_if_eq(&'P');
    let is_in_name = |ch: &char| ch.is_alphanumeric() || "_.[]".contains(*ch);
    let is_named = ahead.next() == Some('<')
        && ahead.next_if(is_in_name).is_some()
        && ahead.find(|ch| !is_in_name(ch)) == Some('>');
    if is_named {
        *rest = ahead;
        out.push_str("(?:");
    } else {
        out.push('(');
    }
}

/// Rewrites a character class whose opening bracket has been read. Characters that the `regex` crate would read as
/// nesting or as a set operation are escaped.
fn rewrite_class(rest: &mut PatternChars<'_>, out: &mut String) {
    out.push('[');
    if rest.next_if_eq(&'^').is_some() {
        out.push('^');
    }
    // A `]` or `-` at the start of a class is a literal.
    if let Some(first) = rest.next_if(|ch| matches!(ch, ']' | '-')) {
        out.extend(['\\', first]);
    }

    while let Some(ch) = rest.next() {
        match ch {
            ']' => {
                out.push(']');
                return;
            }
            '[' if rest.peek() == Some(&':') => {
                out.push('[');
                copy_up_to(']', rest, out);
            }
            '-' if rest.next_if_eq(&'-').is_some() => out.push_str(r"-\-"),
            '[' | '&' | '~' => out.extend(['\\', ch]),
            '\\' => match rest.next() {
                Some(escaped) => escape(escaped, rest, out),
                None => out.push('\\'),
            },
            other => out.push(other),
        }
    }
}

fn copy_up_to(end: char, rest: &mut PatternChars<'_>, out: &mut String) {
    for ch in rest.by_ref() {
        out.push(ch);
        if ch == end {
            return;
        }
    }
}

/// Returns true if the text continues with a repetition such as `2}`, `2,}` or `2,5}`.
fn is_repetition_count(mut rest: PatternChars<'_>) -> bool {
    if !rest.peek().is_some_and(char::is_ascii_digit) {
        return false;
    }
    let mut after_digits = rest.skip_while(char::is_ascii_digit);
    match after_digits.next() {
        Some('}') => true,
        Some(',') => after_digits.find(|ch| !ch.is_ascii_digit()) == Some('}'),
        _ => false,
    }
}

fn quote(rest: &mut PatternChars<'_>, out: &mut String) {
    let mut quoted = String::new();
    while let Some(ch) = rest.next() {
        if ch == '\\' && rest.next_if_eq(&'E').is_some() {
            break;
        }
        quoted.push(ch);
    }
    out.push_str(&regex::escape(&quoted));
}

/// Rewrites an escape such as `\d`, to a form that the `regex` crate accepts both inside and outside of a class.
fn escape(escaped: char, rest: &mut PatternChars<'_>, out: &mut String) {
    match escaped {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        's' => out.push_str(r"[\t\n\f\r ]"),
        'S' => out.push_str(r"[^\t\n\f\r ]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        // The `regex` crate reads these as word boundaries.
        '<' | '>' => out.push(escaped),
        'p' | 'P' | 'x' if rest.peek() == Some(&'{') => {
            out.extend(['\\', escaped]);
            copy_up_to('}', rest, out);
        }
        other => out.extend(['\\', other]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        let cases: &[(&str, &str, bool)] = &[
            ("^zz|1$", "n1", true),
            ("^zz|1$", "zzz", true),
            ("^n$", "n\n", false),
            (r"^\d$", "5", true),
            (r"^\d$", "\u{665}", false),
            (r"^\w$", "é", false),
            (r"^[\w-]+$", "web-1_x", true),
            (r"^[^\w]$", "é", true),
            (r"^\W$", "é", true),
            (r"^.$", "é", true),
            (r"é\b", "é", false),
            (r"^\Qa.b\E.$", "a.bc", true),
            (r"^\Qa.b\E.$", "axbc", false),
            (r"^\Qa+", "a+", true),
            (r"^[[a]$", "[", true),
            (r"^[[:alpha:]]$", "x", true),
            (r"^[]a]$", "]", true),
            (r"^[^]a]$", "]", false),
            (r"^[a&&b]$", "&", true),
            (r"^[+--]$", ",", true),
            (r"^(?P<x>a)(?i)B$", "ab", true),
            (r"^\pL$", "é", true),
            (r"^a{2}$", "aa", true),
            (r"^a{2,}b{1,2}$", "aabb", true),
            (r"^xx{$", "xx{", true),
            (r"^x{,5}$", "x{,5}", true),
            (r"^{}$", "{}", true),
            (r"^\x{e9}\p{Greek}$", "éα", true),
            (r"^[\x{61}-\x{63}]$", "b", true),
            (r"^[--a]$", "B", true),
            (r"^[^-]$", "-", false),
            (r"^[a-]$", "-", true),
            (r"^\B$", "", true),
            (r"^\<none\>$", "<none>", true),
            (r"^\<none\>$", "none", false),
            (r"^[\<\>]$", ">", true),
        ];
        for (pattern, text, matches) in cases {
            assert_eq!(
                compile(pattern).unwrap().is_match(text),
                *matches,
                "{pattern} on {text:?}"
            );
        }
    }

    #[test]
    fn each_alternative_of_an_anchored_pattern_matches_whole_texts() {
        let texts = ["web", "webhook", "db", "mongodb", ""];
        for (pattern, expected) in [
            ("web|db", &["web", "db"][..]),
            ("^web$|^db$", &["web", "db"]),
            ("(?i)WEB|DB", &["web", "db"]),
            ("*db", &["db", "mongodb"]),
            ("*", &texts),
            ("", &[""]),
        ] {
            let regex = whole(pattern).unwrap();
            let matched = Vec::from_iter(texts.into_iter().filter(|text| regex.is_match(text)));
            assert_eq!(matched, expected, "{pattern}");
        }
    }

    #[test]
    fn a_pattern_cannot_escape_from_its_anchors() {
        for pattern in ["web)|(db", "*web)|(db", "(a))(b", "(?P<a[>))|(db"] {
            let expected = format!("error parsing regexp: unopened group: `{pattern}`");
            assert_eq!(whole(pattern).unwrap_err(), expected);
        }
        for pattern in [r"web\)", "web[)]", r"\Qweb)\E", r"(web\))|(db)"] {
            assert!(whole(pattern).unwrap().is_match("web)"), "{pattern}");
        }
    }

    #[test]
    fn groups_do_not_capture() {
        assert_eq!(
            compile(r"(a)(?P<b>b)(?<c>c)(?i:d)[(]\(").unwrap().captures_len(),
            1
        );
    }

    #[test]
    fn invalid_and_oversized_patterns_give_one_line_errors() {
        for pattern in [
            "(",
            "[",
            "a**b(",
            r"\",
            "(?<",
            "x{1001}{1000}{1000}",
            r"(?=a)",
            r"(a)\1",
        ] {
            let error = compile(pattern).unwrap_err();
            assert!(error.starts_with("error parsing regexp: "), "{error}");
            assert!(!error.contains('\n'), "{error}");
            assert!(error.ends_with(&format!(": `{pattern}`")), "{error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn compiling_never_panics(pattern in "\\PC{0,40}") {
            let _ = compile(&pattern);
        }
    }
}
