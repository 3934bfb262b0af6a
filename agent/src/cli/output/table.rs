//! Plain tables. Columns are padded to the widest cell and separated by two spaces.

use std::borrow::Cow;

use crate::go::printable::word;

/// Formats rows as a table. Each row is a text whose cells are divided by `|`, as in Serf.
pub fn columns<S: AsRef<str>>(rows: &[S]) -> String {
    let rows: Vec<Vec<&str>> = rows.iter().map(|row| row.as_ref().split('|').collect()).collect();
    cells(&rows)
}

/// Formats rows of cells as a table.
///
/// Cells may hold text from other members, so control characters are escaped. Cells are trimmed, widths count
/// characters, and the last cell of a row is not padded. The end of the whole table is trimmed, so an empty last cell
/// leaves blanks in every row but the last.
pub fn cells<S: AsRef<str>>(rows: &[Vec<S>]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> = rows
        .iter()
        .map(|row| row.iter().map(|cell| word(cell.as_ref().trim())).collect())
        .collect();

    let mut widths: Vec<usize> = Vec::new();
    for row in &rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let lines: Vec<String> = rows.iter().map(|row| line(row, &widths)).collect();
    lines.join("\n").trim().to_owned()
}

fn line(row: &[Cow<'_, str>], widths: &[usize]) -> String {
    let Some((last, before)) = row.split_last() else {
        return String::new();
    };
    let mut line = String::new();
    for (cell, width) in before.iter().zip(widths) {
        line.push_str(&format!("{cell:width$}  "));
    }
    line.push_str(last);
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pads_all_but_the_last_cell() {
        assert_eq!(columns(&["a|bb|c", "aaa| b |"]), "a    bb  c\naaa  b");
        assert_eq!(columns(&["aaa|b|", "a|bb|c"]), "aaa  b   \na    bb  c");
    }

    #[test]
    fn newlines_and_control_characters_in_cells_are_escaped() {
        assert_eq!(columns(&["a\nb|\u{1b}c", "d|e"]), "a\\nb  \\x1bc\nd     e");
    }

    #[test]
    fn columns_align_with_multibyte_characters_and_rows_of_unequal_length() {
        assert_eq!(
            columns(&["\u{e4}\u{e4}|x", "a|y|z", "b"]),
            "\u{e4}\u{e4}  x\na   y  z\nb"
        );
        assert_eq!(columns::<&str>(&[]), "");
    }
}
