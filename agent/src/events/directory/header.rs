//! Parses the header of a handler file, and finds lines that are meant for it but have no effect.

use std::io::{self, Read};
use std::sync::LazyLock;

use encoding_rs::UTF_8;
use regex::Regex;

use crate::events::lint::PASTED_DASH;
use crate::events::rule::{DefinitionError, RawDefinition};
use crate::pattern::pattern;

/// Header lines take effect only within this many bytes from the start of a file.
pub(super) const HEADER_MAX_BYTES: usize = 4096;

/// How many bytes from the start of a file are searched for misplaced header lines, to report them.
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
    /// True if the handler would run on more hosts, or for more members, without this line.
    pub restricts: bool,
    /// Advice on how to fix the line.
    cure: &'static str,
}

pub(super) fn read_header(file: impl Read) -> io::Result<Header> {
    let mut start = Vec::new();
    file.take(MISPLACED_HEADER_SEARCH_BYTES).read_to_end(&mut start)?;
    // Invalid bytes are replaced, because a handler may be a binary or in a code page.
    let (text, ..) = UTF_8.decode(&start);
    let is_binary = text.contains('\0');
    // If all lines end with CR alone, the system sees a single line.
    let has_cr_line_endings = text.contains('\r') && !text.contains('\n');
    let line_end = if has_cr_line_endings { '\r' } else { '\n' };

    let mut header = Header {
        definition: RawDefinition::default(),
        parse_result: Ok(()),
        misplaced: Vec::new(),
    };
    let mut is_code = false;
    let mut end = 0;
    for (line, number) in text.split_inclusive(line_end).zip(1..) {
        let comment = comment_text(line);
        is_code |= comment.is_none();
        end += line.len();

        let cure = match comment.and_then(key_and_value) {
            _ if has_cr_line_endings => {
                "that line only works with Unix line endings, so save the file with LF"
            }
            _ if is_code => "it must be a comment before the first line of code",
            None => "it must have the form '# fyrd-KEY: VALUE', with an ASCII hyphen",
            _ if end > HEADER_MAX_BYTES => "it must be within the first 4096 bytes",
            Some((key, value)) if key != "about" && value.contains(char::REPLACEMENT_CHARACTER) => {
                "it is not UTF-8, so save the file as UTF-8"
            }
            Some((key, value)) => {
                let set = header.definition.set(key, value);
                header.parse_result = header.parse_result.and(set);
                continue;
            }
        };
        if let Some((key, has_value)) = intended_key(line, comment.is_some()) {
            header.misplaced.push(MisplacedHeaderLine {
                line: number,
                restricts: ["at", "of", "once"].contains(&&*key) && has_value && !is_binary,
                key,
                cure,
            });
        }
    }
    Ok(header)
}

fn key_and_value(comment: &str) -> Option<(&str, &str)> {
    let (key, value) = comment.strip_prefix("fyrd-")?.split_once(':')?;
    Some((key.trim(), value.trim()))
}

/// The key of a line that looks like a header line, and whether a value follows it rather than a sentence.
fn intended_key(line: &str, is_comment: bool) -> Option<(String, bool)> {
    static LINE: LazyLock<Regex> = LazyLock::new(|| {
        pattern(&format!(
            r"(?i)^\W*(?:rem\s+)?fyrd([-_ ]|{PASTED_DASH})(on|of|at|once|required|timeout)\s*([:=]|\s\w.*|$)"
        ))
    });
    let (_, [mark, key, rest]) = LINE.captures(line)?.extract();
    let has_value = rest.contains('=') || rest.split_whitespace().count() <= 1;
    // Outside a comment, a name such as `fyrd_on` may be a variable of the script.
    let is_variable = mark == "_" && !is_comment;
    let is_sentence = mark == " " && rest != ":";
    let is_commented_out = line.trim_start().starts_with("# #");
    (!is_variable && !is_sentence && !is_commented_out).then(|| (key.to_lowercase(), has_value))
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
