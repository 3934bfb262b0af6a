//! Reports the held-back keys of an unfinished rotation.
//!
//! See [`crate::cli::keys`] for the term *held-back key*.

use std::collections::BTreeMap;

use serde::Serialize;

use super::names::join_names;
use crate::cli::Terminal;
use crate::go::printable::word;
use fyrd_core::serf::keyring::HOLDS_BACK;
pub(super) use fyrd_runtime::host_keys::is_fingerprint;

/// A key of an unfinished rotation, which members list only by fingerprint.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct HeldBackKey {
    pub fingerprint: String,
    /// The names of the members that have installed the key and keep it hidden.
    pub holders: Vec<String>,
}

/// Removes the "holds back FINGERPRINT" messages from the members' answers to a key listing, and returns the
/// keys that they name.
pub(super) fn extract_from_messages(messages: &mut BTreeMap<String, String>) -> Vec<HeldBackKey> {
    let mut held: BTreeMap<String, Vec<String>> = BTreeMap::new();
    messages.retain(|member, message| {
        let words = message.strip_prefix(HOLDS_BACK).map(|words| words.split(' '));
        for fingerprint in words
            .clone()
            .into_iter()
            .flatten()
            .filter(|word| is_fingerprint(word))
        {
            held.entry(fingerprint.to_owned())
                .or_default()
                .push(member.clone());
        }
        words.is_none()
    });

    let keys = held
        .into_iter()
        .map(|(fingerprint, holders)| HeldBackKey { fingerprint, holders });
    keys.collect()
}

impl HeldBackKey {
    pub fn describe(&self) -> String {
        let holders: Vec<String> = self.holders.iter().map(|name| word(name).into_owned()).collect();
        format!(
            "{} is held back on {}",
            self.fingerprint,
            join_names(&holders, " and ")
        )
    }
}

pub(super) fn print_held_back_keys(terminal: &mut Terminal<'_>, held: &[HeldBackKey]) {
    for key in held {
        terminal.line(key.describe());
    }
    if !held.is_empty() {
        terminal.help(
            "A rotation with -without or -here is unfinished and blocks other key changes.\n\
             To finish -without, run that command again.\n\
             To finish -here, run 'fyrd keys use -here' on each of these hosts once all hosts have this key. Then, \
             once all hosts use this key, run: fyrd keys remove -here\n\
             Cancelling locks these hosts out, unless all hosts still have the old key.\n\
             To cancel -without, run on one of these hosts: fyrd keys remove FINGERPRINT\n\
             To cancel -here, run on each of them: fyrd keys remove -here FINGERPRINT\n",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other messages stay in the map.
    #[test]
    fn fingerprints_of_unfinished_rotations_are_extracted_from_member_messages() {
        let remarks = [
            ("a", "holds back 0000000a 0000000b"),
            ("b", "holds back 0000000b (installed by hand)"),
            ("c", "truncated key list response"),
        ];
        let mut messages = remarks
            .map(|(name, text)| (name.to_owned(), text.to_owned()))
            .into();
        let held: Vec<String> = extract_from_messages(&mut messages)
            .iter()
            .map(HeldBackKey::describe)
            .collect();
        assert_eq!(
            held,
            ["0000000a is held back on a", "0000000b is held back on a and b"]
        );
        assert!(messages.keys().eq(["c"]));
    }
}
