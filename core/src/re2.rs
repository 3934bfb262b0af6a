//! Compiles regular expressions in the syntax of Go's RE2 with the `regex` crate.
//!
//! The two syntaxes are nearly the same. The differences are rewritten here, so that a pattern means the same
//! on every member of a mixed cluster: `\d`, `\s`, `\w` and `\b` match only ASCII, `\Q..\E` quotes text, and
//! classes have no nesting and no set operations.

use std::collections::VecDeque;

use regex::{Regex, RegexBuilder};

/// The memory in bytes that the compiled expression of a client may take.
const REGEX_MAX: usize = 1 << 20;

/// The limit for the compiled size of all tag filters of one query.
///
/// Compiling and matching take time in proportion to this size: a few milliseconds at the limit. In this
/// time, this node and all others that the query reaches do nothing else. A hundred simple filters fit, or
/// one filter with a few hundred repetitions of any letter.
const QUERY_FILTERS_WORK: usize = 256 * 1024;

/// The minimum size that is charged for a named class such as `\\pL`. The `regex` crate builds its tables before it
/// checks their size.
const FILTER_CLASS_WORK: usize = 8 * 1024;

/// The limit for the text of all tag filters of one query. By default even a whole query must be shorter.
const QUERY_FILTERS_TEXT: usize = 4 * 1024;

/// The capacity of the LRU cache of compiled expressions. Together they take no more memory than a few queries at their
/// limit.
const FILTER_CACHE_LEN: usize = 64;

/// Compiles a pattern that may match part of a string. The error is one line and says what is wrong with the pattern.
pub fn compile(pattern: &str) -> Result<Regex, String> {
    build(pattern, REGEX_MAX).map_err(|error| describe_error(pattern, &error))
}

/// Compiles a pattern that must match a whole text. It is anchored like Serf's filters of members, without a
/// group: `a|b` means "begins with a, or ends with b".
pub fn whole(pattern: &str) -> Result<Regex, String> {
    compile(&format!("^{pattern}$"))
}

/// The remaining size budget for the filters of one query. Create one for each query.
#[derive(Debug)]
pub struct Budget {
    work: usize,
    text: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget {
            work: QUERY_FILTERS_WORK,
            text: QUERY_FILTERS_TEXT,
        }
    }
}

/// The reason why a filter's expression is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The pattern is not a regular expression. The text gives the reason.
    Malformed(String),
    /// The expression costs more than the budget has left.
    TooMuch,
}

/// Compiles filter expressions within the budget of a query. Recently used expressions are cached, because queries
/// often repeat them.
#[derive(Debug, Default)]
pub struct Filters {
    cached: VecDeque<CachedRegex>,
}

#[derive(Debug)]
struct CachedRegex {
    pattern: Box<str>,
    work: usize,
    regex: Regex,
}

impl Filters {
    /// Compiles a pattern. A cached expression costs the budget as much as a new one, because matching takes as long.
    pub fn compile(&mut self, pattern: &str, budget: &mut Budget) -> Result<&Regex, Refusal> {
        let at = self.cached.iter().position(|cached| *cached.pattern == *pattern);
        let found = match at.and_then(|at| self.cached.remove(at)) {
            Some(cached) => cached,
            None => build_within(pattern, budget)?,
        };
        let is_affordable =
            try_spend(&mut budget.work, found.work) && try_spend(&mut budget.text, pattern.len());
        self.cached.push_back(found);
        while self.cached.len() > FILTER_CACHE_LEN
            || self.cached.iter().map(|cached| cached.work).sum::<usize>() > 4 * QUERY_FILTERS_WORK
        {
            self.cached.pop_front();
        }
        match self.cached.back() {
            Some(cached) if is_affordable => Ok(&cached.regex),
            _ => Err(Refusal::TooMuch),
        }
    }
}

fn try_spend(left: &mut usize, cost: usize) -> bool {
    let rest = left.checked_sub(cost);
    *left = rest.unwrap_or(0);
    rest.is_some()
}

/// Compiles an expression at the smallest size limit that suffices. This limit counts as the size of the
/// expression, because the library does not tell the real size.
fn build_within(pattern: &str, budget: &Budget) -> Result<CachedRegex, Refusal> {
    let classes = pattern.matches(r"\p").count() + pattern.matches(r"\P").count();
    let min_size = classes.saturating_mul(FILTER_CLASS_WORK);
    if pattern.len() > budget.text || min_size > budget.work {
        return Err(Refusal::TooMuch);
    }

    let mut limit = SMALLEST_REGEX.max(min_size);
    loop {
        match build(pattern, limit.min(budget.work)) {
            Ok(regex) => {
                return Ok(CachedRegex {
                    pattern: pattern.into(),
                    work: limit.min(budget.work),
                    regex,
                });
            }
            Err(regex::Error::CompiledTooBig(_)) if limit >= budget.work => return Err(Refusal::TooMuch),
            Err(regex::Error::CompiledTooBig(_)) => limit = limit.saturating_mul(4),
            Err(error) => return Err(Refusal::Malformed(describe_error(pattern, &error))),
        }
    }
}

/// The smallest size limit that is tried. Most expressions fit.
const SMALLEST_REGEX: usize = 2 * 1024;

fn build(pattern: &str, limit: usize) -> Result<Regex, regex::Error> {
    RegexBuilder::new(&rewrite(pattern))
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
            // A brace that does not begin a repetition is a literal.
            '{' if !is_repetition_count(rest.clone()) => out.push_str("\\{"),
            other => out.push(other),
        }
    }
    out
}

type PatternChars<'a> = std::iter::Peekable<std::str::Chars<'a>>;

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

/// Rewrites an escape such as `\d`. The result is a class, which the `regex` crate accepts both inside and
/// outside of another class.
fn escape(escaped: char, rest: &mut PatternChars<'_>, out: &mut String) {
    match escaped {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        's' => out.push_str(r"[\t\n\f\r ]"),
        'S' => out.push_str(r"[^\t\n\f\r ]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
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
    fn the_filters_of_a_query_share_a_budget() {
        let mut filters = Filters::default();
        // The budget of one query fits a hundred simple filters. Filters with Unicode classes fit into a budget, too.
        let mut budget = Budget::default();
        for n in 0..100 {
            let ordinary = format!("^(web|db)-[0-9]+{n}$");
            assert!(filters.compile(&ordinary, &mut budget).is_ok(), "{n}: {budget:?}");
        }
        for one in [
            r"^.{0,200}$",
            r"^\pL+ \p{Greek}\d{1,64}$",
            "(?i)^(alpha|beta|gamma|delta)[a-z]*$",
        ] {
            assert!(filters.compile(one, &mut Budget::default()).is_ok(), "{one}");
        }

        assert_eq!(
            filters.compile("a**b(", &mut Budget::default()).err(),
            Some(Refusal::Malformed(
                "error parsing regexp: unclosed group: `a**b(`".to_owned()
            ))
        );

        let bomb = "(?:.{0,50}){0,20}";
        for _ in 0..2 {
            assert_eq!(
                filters.compile(bomb, &mut Budget::default()).err(),
                Some(Refusal::TooMuch)
            );
        }

        // Cached expressions are charged as well.
        let large = "^.{0,100}$";
        let mut budget = Budget::default();
        let taken = (0..100)
            .take_while(|_| filters.compile(large, &mut budget).is_ok())
            .count();
        assert!((1..10).contains(&taken), "{taken}");

        let classes = r"\pL".repeat(1000);
        assert_eq!(
            filters.compile(&classes, &mut Budget::default()).err(),
            Some(Refusal::TooMuch)
        );
        let text = "a".repeat(QUERY_FILTERS_TEXT + 1);
        assert_eq!(
            filters.compile(&text, &mut Budget::default()).err(),
            Some(Refusal::TooMuch)
        );

        assert!(filters.cached.len() <= FILTER_CACHE_LEN);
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
