//! Formats lists of member names for messages.

use crate::cli::output::plural::counted;

/// The maximum number of names in a message. A longer list would not help the reader.
const MAX_NAMES_SHOWN: usize = 10;

/// Joins names with commas, and with `last_separator` before the last one. A list that is too long ends in
/// "and N others".
pub(super) fn join_names(names: &[String], last_separator: &str) -> String {
    match names {
        [first @ .., end] if names.len() <= MAX_NAMES_SHOWN && !first.is_empty() => {
            format!("{}{last_separator}{end}", first.join(", "))
        }
        [only] => only.clone(),
        names => {
            let shown = names.get(..MAX_NAMES_SHOWN).unwrap_or(names);
            format!(
                "{} and {}",
                shown.join(", "),
                counted(names.len() - shown.len(), "other")
            )
        }
    }
}
