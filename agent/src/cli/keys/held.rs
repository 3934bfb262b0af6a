//! Held-back keys: keys of an unfinished rotation, which a member does not reveal to its peers.

use std::collections::BTreeMap;

use serde::Serialize;

use super::names::some;
use crate::cli::Terminal;
use crate::go::printable::word;
use fyrd_core::serf::keyring::HOLDS_BACK;
pub(super) use fyrd_runtime::hosts::is_fingerprint;

/// A key that members hold back.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct HeldKey {
    pub fingerprint: String,
    /// The names of the members that hold it back.
    pub holders: Vec<String>,
}

/// Takes the remarks about held-back keys out of the messages of a key list.
pub(super) fn take_from(messages: &mut BTreeMap<String, String>) -> Vec<HeldKey> {
    let mut held: BTreeMap<String, Vec<String>> = BTreeMap::new();
    messages.retain(|member, remark| {
        let words = remark.strip_prefix(HOLDS_BACK).map(|words| words.split(' '));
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
        .map(|(fingerprint, holders)| HeldKey { fingerprint, holders });
    keys.collect()
}

impl HeldKey {
    pub fn describe(&self) -> String {
        let holders: Vec<String> = self.holders.iter().map(|name| word(name).into_owned()).collect();
        format!("{} is held back on {}", self.fingerprint, some(&holders, " and "))
    }
}

pub(super) fn show(terminal: &mut Terminal<'_>, held: &[HeldKey]) {
    for key in held {
        terminal.line(key.describe());
    }
    if !held.is_empty() {
        terminal.help(
            "A rotation with -without or -here is unfinished and blocks other key changes. Finish it, or \
             cancel it on one of these hosts with: fyrd keys remove FINGERPRINT\n",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_keys_are_collected_and_other_remarks_stay() {
        let remarks = [
            ("a", "holds back 0000000a 0000000b"),
            ("b", "holds back 0000000b (installed by hand)"),
            ("c", "truncated key list response"),
        ];
        let mut messages = remarks
            .map(|(name, text)| (name.to_owned(), text.to_owned()))
            .into();
        let held: Vec<String> = take_from(&mut messages).iter().map(HeldKey::describe).collect();
        assert_eq!(
            held,
            ["0000000a is held back on a", "0000000b is held back on a and b"]
        );
        assert!(messages.keys().eq(["c"]));
    }
}
