//! Parses the header of a handler file, and finds lines that are meant for it but have no effect.

use std::io::{self, Read};
use std::sync::LazyLock;

use fyrd_keys::text::Text;
use regex::Regex;

use crate::events::lint::PASTED_DASH;
use crate::events::rule::{DefinitionError, RawDefinition};
use crate::pattern::pattern;

/// Header lines take effect only within this many bytes from the start of a file.
pub(super) const HEADER_MAX_BYTES: usize = 4096;

/// How many bytes from the start of a file are searched for misplaced header lines, to warn about them.
const MISPLACED_HEADER_SEARCH_BYTES: u64 = 64 * 1024;

/// The lines `fyrd-KEY: VALUE` among the comments at the start of a file.
#[derive(Clone)]
pub(super) struct Header {
    pub definition: RawDefinition,
    /// The first error in these lines.
    pub parse_result: Result<(), DefinitionError>,
    /// Lines that look like header lines but have no effect.
    pub misplaced: Vec<MisplacedHeaderLine>,
}

/// A line that is meant as a header line, but is in the wrong place or has the wrong syntax.
#[derive(Clone, Debug, thiserror::Error)]
#[error("line {line} has fyrd-{key}; {cure}")]
pub(super) struct MisplacedHeaderLine {
    line: usize,
    pub key: String,
    /// Advice on how to fix the line.
    cure: &'static str,
}

pub(super) fn read_header(file: impl Read) -> io::Result<Header> {
    let mut start = Vec::new();
    file.take(MISPLACED_HEADER_SEARCH_BYTES).read_to_end(&mut start)?;

    let mut definition = RawDefinition::default();
    let mut result = Ok(());
    let header = start.get(..HEADER_MAX_BYTES).unwrap_or(&start);
    for line in String::from_utf8_lossy(header).lines() {
        let Some(comment) = comment_text(line) else { break };
        if let Some((key, value)) = key_and_value(comment) {
            let set = definition.set(key.trim(), value.trim());
            result = result.and(set);
        }
    }

    Ok(Header {
        definition,
        parse_result: result,
        misplaced: find_misplaced_lines(&start),
    })
}

fn key_and_value(comment: &str) -> Option<(&str, &str)> {
    comment.strip_prefix("fyrd-")?.split_once(':')
}

/// Finds lines that look like header lines but that [`read_header`] skips.
fn find_misplaced_lines(content: &[u8]) -> Vec<MisplacedHeaderLine> {
    static LINE: LazyLock<Regex> = LazyLock::new(|| {
        pattern(&format!(
            r"(?i)^\W*(?:rem\s+)?fyrd([-_]|{PASTED_DASH})(on|of|at|once|timeout)\s*(?:[:=]|\s\w)"
        ))
    });
    let marks: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
    let has_bom = marks.iter().any(|mark| content.starts_with(mark));
    // If all lines end with CR alone, the system sees a single line.
    let has_cr_line_endings = content.contains(&b'\r') && !content.contains(&b'\n');
    let text = Text::decode(content);

    let mut is_code = false;
    let mut end = 0;
    let mut found = Vec::new();
    for (line, number) in text.as_str().lines().zip(1..) {
        let comment = comment_text(line);
        is_code |= comment.is_none();
        end += line.len() + 1;

        let Some((_, [mark, key])) = LINE.captures(line).map(|found| found.extract()) else {
            continue;
        };
        // Outside a comment, a name such as `fyrd_on` may be a variable of the script.
        if mark == "_" && comment.is_none() {
            continue;
        }

        let cure = if has_cr_line_endings {
            "that line only works with Unix line endings, so save the file with LF"
        } else if has_bom {
            "that line does not work after a byte-order mark, so save the file as UTF-8 without one"
        } else if !mark.is_ascii() {
            "its dash is not an ASCII hyphen, so retype it"
        } else if is_code {
            "it must be a comment before the first line of code"
        } else if comment.and_then(key_and_value).is_none() {
            "it must have the form '# fyrd-on: EVENT'"
        } else if end > HEADER_MAX_BYTES {
            "it must be within the first 4096 bytes"
        } else {
            continue;
        };
        found.push(MisplacedHeaderLine {
            line: number,
            key: key.to_lowercase(),
            cure,
        });
    }
    found
}

/// The text of a comment line in the usual script languages. `None` for a line of code.
fn comment_text(line: &str) -> Option<&str> {
    let line = line.trim();
    if line.is_empty() {
        return Some(line);
    }

    let marks = [
        "#",
        "//",
        "--",
        ";",
        "::",
        "@rem ",
        "rem ",
        "REM ",
        "@echo off",
        "<?php",
    ];
    marks
        .into_iter()
        .find_map(|mark| line.strip_prefix(mark))
        .map(str::trim)
}
