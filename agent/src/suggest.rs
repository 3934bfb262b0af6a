//! Suggests a known word for a misspelt one.

/// The known word that is nearest to `word`. The two may differ by a few letters that are wrong, missing or swapped, or
/// `word` may be the beginning of the known word. Case is ignored. `None` if no known word is near enough.
pub fn suggest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let length = word.chars().count();
    let distance = |known: &str| match known.to_lowercase() {
        known if length >= PREFIX_LEN_MIN && known.starts_with(&word) => 0,
        known => strsim::osa_distance(&word, &known),
    };
    let distances = known.into_iter().map(|known| (distance(known), known));
    let (distance, known) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= (length / LETTERS_PER_TYPO).clamp(1, MAX_TYPOS) && length > 1).then_some(known)
}

/// The minimum length of a prefix that counts as a match.
const PREFIX_LEN_MIN: usize = 3;

/// The number of letters for which one typo is allowed.
const LETTERS_PER_TYPO: usize = 3;

/// The maximum number of typos, however long the word is.
const MAX_TYPOS: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_get_a_suggestion_and_unrelated_words_do_not() {
        let known = [
            "members",
            "monitor",
            "keys",
            "keygen",
            "leave",
            "node_name",
            "rtt",
            "alive",
        ];
        let table = [
            ("mebers", Some("members")),
            ("memebrs", Some("members")),
            ("mem", Some("members")),
            ("Members", Some("members")),
            ("kyes", Some("keys")),
            ("nodename", Some("node_name")),
            ("alice", Some("alive")),
            ("rt", Some("rtt")),
            ("restart", None),
            ("x", None),
            ("", None),
        ];
        for (word, expected) in table {
            assert_eq!(suggest(word, known), expected, "{word}");
        }
        assert_eq!(suggest("members", []), None);
    }
}
