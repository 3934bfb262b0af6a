//! Counts with a noun in the matching number: "1 host", "2 hosts".

use std::fmt::Display;

/// A count with a noun whose plural ends in `s`.
pub fn counted(count: impl Display, noun: &str) -> String {
    counted_as(count, noun, &format!("{noun}s"))
}

/// A count with a noun that has an irregular plural.
pub fn counted_as(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    let noun = if count == "1" { singular } else { plural };
    format!("{count} {noun}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_takes_the_singular() {
        assert_eq!(
            [0, 1, 21].map(|count| counted(count, "host")),
            ["0 hosts", "1 host", "21 hosts"]
        );
        assert_eq!(counted_as(2, "entry", "entries"), "2 entries");
    }
}
