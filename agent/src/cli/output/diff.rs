//! Unified diffs of two texts.
//!
//! `similar::TextDiff` does the same, but chooses its algorithm at run time, which adds 0.6 MB to the binary.

use std::fmt::Write;
use std::ops::Range;

use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::group_diff_ops;

/// The number of unchanged lines around a change.
const CONTEXT_LINES: usize = 3;

/// The diff between two texts, each with its name. It is empty if the texts are equal.
pub fn unified((old_name, old): (&str, &str), (new_name, new): (&str, &str)) -> String {
    let [old, new] = [old, new].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    let old = &old[..];
    let new = &new[..];
    let mut ops = Compact::new(Replace::new(Capture::new()), old, new);
    let Ok(()) = myers::diff(&mut ops, old, 0..old.len(), new, 0..new.len());

    let mut text = String::new();
    for hunk in group_diff_ops(ops.into_inner().into_inner().into_ops(), CONTEXT_LINES) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else {
            continue;
        };
        if text.is_empty() {
            text = format!("--- {old_name}\n+++ {new_name}\n");
        }
        let removed = hunk_range(first.old_range().start..last.old_range().end);
        let added = hunk_range(first.new_range().start..last.new_range().end);
        let _ = writeln!(text, "@@ -{removed} +{added} @@");

        for change in hunk.iter().flat_map(|op| op.iter_changes(old, new)) {
            let line = change.value();
            let _ = write!(text, "{}{line}", change.tag());
            if !line.ends_with('\n') {
                text.push_str("\n\\ No newline at end of file\n");
            }
        }
    }
    text
}

/// Formats a line range for the header of a hunk. An empty range names the line before it.
fn hunk_range(lines: Range<usize>) -> String {
    match lines.len() {
        0 => format!("{},0", lines.start),
        1 => lines.end.to_string(),
        len => format!("{},{len}", lines.start + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_have_no_diff() {
        assert_eq!(unified(("a", "x\n"), ("b", "x\n")), "");
        assert_eq!(unified(("a", ""), ("b", "")), "");
    }

    #[test]
    fn the_output_matches_gnu_diff_unified_format() {
        let old = "1\n2\n3\n4\n5\n6\n7\n8\n9\n10\n";
        let new = "one\n2\n3\n4\n5\n6\n7\n8\n9\n10";
        assert_eq!(
            unified(("a", old), ("b", new)),
            "--- a\n+++ b\n@@ -1,4 +1,4 @@\n-1\n+one\n 2\n 3\n 4\n\
             @@ -7,4 +7,4 @@\n 7\n 8\n 9\n-10\n+10\n\\ No newline at end of file\n"
        );
        assert_eq!(
            unified(("a", ""), ("b", "x\n")),
            "--- a\n+++ b\n@@ -0,0 +1 @@\n+x\n"
        );
    }
}
