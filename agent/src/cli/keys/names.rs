//! Lists of names in messages.

use crate::cli::plural::counted;

/// The maximum number of names in a message. A longer list would not help the reader.
const SHOWN: usize = 10;

/// Joins the first names, with `last` before the last one.
pub(super) fn some(names: &[String], last: &str) -> String {
    match names {
        [first @ .., end] if names.len() <= SHOWN && !first.is_empty() => {
            format!("{}{last}{end}", first.join(", "))
        }
        [only] => only.clone(),
        names => {
            let shown = names.get(..SHOWN).unwrap_or(names);
            format!(
                "{} and {}",
                shown.join(", "),
                counted(names.len() - shown.len(), "other")
            )
        }
    }
}
