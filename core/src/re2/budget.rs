//! Limits the CPU time and the memory that the patterns of one query or one member filter take to compile. The node
//! does nothing else in that time.

use std::collections::VecDeque;

use regex::Regex;

use super::steps::{self, ALL_CHARACTERS};
use super::{build, describe_error, rewrite};

/// What the patterns of one request may still cost together. Create one for each request.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The compiled size in bytes.
    size: usize,
    /// The length of the patterns in bytes.
    text: usize,
    /// The work that precedes the check of the size, such as case folding.
    steps: usize,
}

/// The reason why a filter's expression is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The pattern is not a regular expression. The text gives the reason.
    Malformed(String),
    /// The expression costs more than the budget has left.
    TooMuch,
}

impl Budget {
    /// The budget for the tag filters of a query, which every member spends.
    pub fn for_query() -> Budget {
        Budget {
            size: QUERY_FILTERS_SIZE,
            text: QUERY_FILTERS_TEXT,
            steps: STEPS_MAX,
        }
    }

    /// The budget for a filter of the member list.
    pub fn for_member_filter() -> Budget {
        Budget {
            size: MEMBER_FILTER_SIZE,
            text: MEMBER_FILTER_TEXT,
            steps: STEPS_MAX,
        }
    }

    /// Compiles a pattern that may match part of a string, and charges its cost. An invalid pattern is charged too.
    ///
    /// The size that is charged is the smallest size limit that suffices, because the library does not tell the real size.
    pub fn compile(&mut self, pattern: &str) -> Result<Regex, Refusal> {
        spend(&mut self.text, pattern.len())?;
        let rewritten = rewrite(pattern);
        let classes = pattern.matches(r"\p").count() + pattern.matches(r"\P").count();
        let classes_size = classes.saturating_mul(NAMED_CLASS_SIZE);
        let text_size = rewritten.len().saturating_mul(SIZE_PER_BYTE);
        let available = self.size.min(LARGEST_REGEX);
        if classes_size.max(text_size) > available {
            return Err(Refusal::TooMuch);
        }

        let mut limit = SMALLEST_REGEX.max(classes_size);
        while limit < text_size {
            limit *= LIMIT_GROWTH;
        }
        let steps = steps::estimate(&rewritten);
        loop {
            spend(&mut self.steps, steps)?;
            let is_last_attempt = self.steps < steps;
            limit = if is_last_attempt {
                available
            } else {
                limit.min(available)
            };
            match build(&rewritten, limit) {
                Ok(regex) => return spend(&mut self.size, limit).map(|()| regex),
                Err(regex::Error::CompiledTooBig(_)) if limit == available => return Err(Refusal::TooMuch),
                Err(regex::Error::CompiledTooBig(_)) => limit *= LIMIT_GROWTH,
                Err(error) => return Err(Refusal::Malformed(describe_error(pattern, &error))),
            }
        }
    }
}

/// Compiles the tag filters of queries. Recently used expressions are cached, because queries often repeat them.
#[derive(Debug, Default)]
pub struct Filters {
    cached: VecDeque<CachedRegex>,
}

#[derive(Debug)]
struct CachedRegex {
    pattern: Box<str>,
    size: usize,
    steps: usize,
    regex: Regex,
}

impl Filters {
    /// Compiles a pattern. A cached expression costs as much as a new one, so that all members refuse the same queries.
    pub fn compile(&mut self, pattern: &str, budget: &mut Budget) -> Result<&Regex, Refusal> {
        let at = self.cached.iter().position(|cached| *cached.pattern == *pattern);
        if let Some(cached) = at.and_then(|at| self.cached.remove(at)) {
            let CachedRegex { size, steps, .. } = cached;
            self.cached.push_back(cached);
            spend(&mut budget.text, pattern.len())?;
            spend(&mut budget.steps, steps)?;
            spend(&mut budget.size, size)?;
        } else {
            let before = *budget;
            let regex = budget.compile(pattern)?;
            self.cached.push_back(CachedRegex {
                pattern: pattern.into(),
                size: before.size - budget.size,
                steps: before.steps - budget.steps,
                regex,
            });
            while self.cached.len() > CACHE_LEN_MAX
                || self.cached.iter().map(|cached| cached.size).sum::<usize>() > CACHE_SIZE_MAX
            {
                self.cached.pop_front();
            }
        }
        let newest = self.cached.back().ok_or(Refusal::TooMuch)?;
        Ok(&newest.regex)
    }
}

fn spend(left: &mut usize, cost: usize) -> Result<(), Refusal> {
    *left = left.checked_sub(cost).ok_or(Refusal::TooMuch)?;
    Ok(())
}

/// The compiled size of all tag filters of one query. A hundred simple filters fit, or one filter with a few hundred
/// repetitions of any letter.
const QUERY_FILTERS_SIZE: usize = 256 * 1024;

/// The text of all tag filters of one query. By default even a whole query must be shorter.
const QUERY_FILTERS_TEXT: usize = 4 * 1024;

/// The compiled size of all patterns of one member filter. The largest expression leaves room for others.
const MEMBER_FILTER_SIZE: usize = 4 * 1024 * 1024;

/// The text of all patterns of one member filter. A list of 1,000 long names fits.
const MEMBER_FILTER_TEXT: usize = 64 * 1024;

/// The steps of one request: enough to fold the case of all characters six times.
const STEPS_MAX: usize = 6 * ALL_CHARACTERS;

/// The smallest size limit that is tried. Most expressions fit.
const SMALLEST_REGEX: usize = 2 * 1024;

/// The largest size limit that is tried.
const LARGEST_REGEX: usize = 2 << 20;

/// The factor between one size limit and the next.
const LIMIT_GROWTH: usize = 4;

/// The minimum size that is charged for a named class such as `\pL`. The `regex` crate builds its tables before it
/// checks their size.
const NAMED_CLASS_SIZE: usize = 8 * 1024;

/// The minimum size that is charged for a byte of a rewritten pattern. This bounds the syntax tree.
const SIZE_PER_BYTE: usize = 16;

/// The capacity of the LRU cache of compiled expressions.
const CACHE_LEN_MAX: usize = 64;

/// The size of all cached expressions: that of four queries at their limit.
const CACHE_SIZE_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    const WIDE_CLASS: &str = r"[\x{0}-\x{10FFFF}]";

    #[test]
    fn the_filters_of_a_query_share_a_budget() {
        let mut filters = Filters::default();
        // The budget of one query fits a hundred simple filters. Filters with Unicode classes fit into a budget, too.
        let mut budget = Budget::for_query();
        for n in 0..100 {
            let ordinary = format!("^(web|db)-[0-9]+{n}$");
            assert!(filters.compile(&ordinary, &mut budget).is_ok(), "{n}: {budget:?}");
        }
        for one in [
            r"^.{0,200}$",
            r"^\pL+ \p{Greek}\d{1,64}$",
            "(?i)^(alpha|beta|gamma|delta)[a-z]*$",
        ] {
            assert!(filters.compile(one, &mut Budget::for_query()).is_ok(), "{one}");
        }

        assert_eq!(
            filters.compile("a**b(", &mut Budget::for_query()).err(),
            Some(Refusal::Malformed(
                "error parsing regexp: unclosed group: `a**b(`".to_owned()
            ))
        );

        let bomb = "(?:.{0,50}){0,20}";
        for _ in 0..2 {
            assert_eq!(
                filters.compile(bomb, &mut Budget::for_query()).err(),
                Some(Refusal::TooMuch)
            );
        }

        // Cached expressions are charged as well.
        let large = "^.{0,100}$";
        let mut budget = Budget::for_query();
        let taken = (0..100)
            .take_while(|_| filters.compile(large, &mut budget).is_ok())
            .count();
        assert!((1..10).contains(&taken), "{taken}");

        let classes = r"\pL".repeat(1000);
        assert_eq!(
            filters.compile(&classes, &mut Budget::for_query()).err(),
            Some(Refusal::TooMuch)
        );
        let text = "a".repeat(QUERY_FILTERS_TEXT + 1);
        assert_eq!(
            filters.compile(&text, &mut Budget::for_query()).err(),
            Some(Refusal::TooMuch)
        );

        assert!(filters.cached.len() <= CACHE_LEN_MAX);
    }

    #[test]
    fn case_folding_is_charged_in_every_form() {
        for class in [WIDE_CLASS, r"[\Wa]", r"[[:^alpha:]a]", r"\p{Any}", r"\PL"] {
            for budget in [Budget::for_query, Budget::for_member_filter] {
                let one = format!("(?i){class}");
                assert!(budget().compile(&one).is_ok(), "{one}");
                let many = format!("(?i:{})", class.repeat(7));
                assert_eq!(budget().compile(&many).err(), Some(Refusal::TooMuch), "{many}");
            }
        }

        for cheap in [
            WIDE_CLASS.repeat(20),
            format!("(?i){}", r"[a-z]\w[^-]".repeat(20)),
            r"(?i)[\s\S]*w[\s\S]*e[\s\S]*b[\s\S]*".to_owned(),
            r"(?i)[^\W_]{1,63}-[^\W_]{1,63}".to_owned(),
            r"(?i)^\pL+-\p{Greek}+-\pN+$".to_owned(),
        ] {
            assert!(Budget::for_query().compile(&cheap).is_ok(), "{cheap}");
        }
    }

    #[test]
    fn invalid_and_cached_patterns_are_charged_for_case_folding() {
        for pattern in [
            format!("(?i){WIDE_CLASS}"),
            format!(r"(?i){WIDE_CLASS}\p{{None}}"),
        ] {
            let mut filters = Filters::default();
            let mut budget = Budget::for_query();
            let accepted = (0..20)
                .take_while(|_| filters.compile(&pattern, &mut budget).err() != Some(Refusal::TooMuch))
                .count();
            assert!((1..7).contains(&accepted), "{pattern}: {accepted}");
        }
    }

    #[test]
    fn patterns_that_take_quadratic_time_are_refused() {
        let distinct = || (0..5000).filter_map(|n| char::from_u32(0x4e00 + 2 * n));
        let classes: Vec<String> = distinct().map(|ch| format!("[a{ch}]")).collect();
        for pattern in [
            format!("[{}]", String::from_iter(distinct())),
            classes.join("|"),
            format!("{}{}{}", "(.".repeat(100), "$".repeat(30_000), ")".repeat(100)),
        ] {
            let refusal = Budget::for_member_filter().compile(&pattern).err();
            assert_eq!(refusal, Some(Refusal::TooMuch), "{pattern:.20}");
        }
    }

    #[test]
    fn a_member_filter_can_list_1000_long_names_beside_other_patterns() {
        let name = |n: u32| format!("ip-10-1-{}-{}.eu-west-1.compute.internal", n / 250, n % 250);
        let names = Vec::from_iter((0..1000).map(|n| regex::escape(&name(n)))).join("|");
        for pattern in [format!("^({names})$"), crate::re2::anchor(&names).unwrap()] {
            let mut budget = Budget::for_member_filter();
            let regex = budget.compile(&pattern).unwrap();
            assert!(regex.is_match(&name(999)) && !regex.is_match(&name(1000)));
            assert!(budget.compile("^alive$").is_ok());
        }
    }
}
