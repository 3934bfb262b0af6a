//! Lists of members' names that stay short in a large cluster.

use crate::go::printable::word;

const NAMES_SHOWN: usize = 10;

/// The first names, and the number of the others.
pub fn format_names(names: &[&str]) -> String {
    let shown = names.iter().take(NAMES_SHOWN).map(|name| word(name).to_string());
    let rest = (names.len() > NAMES_SHOWN).then(|| format!("and {} more", names.len() - NAMES_SHOWN));
    shown.chain(rest).collect::<Vec<_>>().join(", ")
}
