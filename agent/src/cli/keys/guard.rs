//! Checks whether the removal or use of a key would lock a member out. A member that has no other key, or lacks the key
//! in use, could never talk to the rest of the cluster again.

use std::collections::BTreeSet;

use fyrd_keys::Key;

use super::survey::{ListedKey, Survey, name};

/// The reasons against using a key, as rows of a table. Empty if the command may go on.
pub(super) fn objections_to_use(key: &Key, survey: &Survey, silent: &BTreeSet<String>) -> Vec<String> {
    let nobody_has_it = survey.holders(key) == 0 && !survey.is_truncated;
    if nobody_has_it || (survey.is_unanimous() && survey.all_hold(key)) {
        return Vec::new();
    }
    if !survey.is_unanimous() {
        return survey.doubts(silent);
    }
    vec![lacking(
        survey.asked - survey.holders(key),
        survey.asked,
        &name(key),
    )]
}

/// The reasons against removing a key, as rows of a table.
///
/// The table is also empty if there is nothing to remove, or if the agent itself will refuse: the agent's own answer
/// then says more.
pub(super) fn objections_to_removal(key: &Key, survey: &Survey, silent: &BTreeSet<String>) -> Vec<String> {
    let encrypted = !survey.keys.is_empty();
    let others: Vec<&ListedKey> = survey
        .keys
        .iter()
        .filter(|listed| listed.key.as_ref() != Some(key))
        .collect();
    let last_one = encrypted && others.is_empty();
    let not_there = survey.is_unanimous() && !survey.is_truncated && survey.holders(key) == 0;
    let nobody_has_keys = survey.is_refused() && !encrypted;
    if last_one || not_there || nobody_has_keys {
        return Vec::new();
    }
    if !survey.is_unanimous() {
        return survey.doubts(silent);
    }
    if others.iter().any(|listed| listed.holders == survey.asked) {
        return Vec::new();
    }
    others
        .iter()
        .map(|listed| lacking(survey.asked - listed.holders, survey.asked, &listed.name()))
        .collect()
}

/// Returns an error if some members, but not all, encrypt with the key. These members would refuse to remove it, and
/// the other ones could not read their messages any more. If all members encrypt with the key, all of them refuse, and
/// nothing changes.
pub(super) fn still_used(key: &Key, survey: &Survey) -> Option<String> {
    let users = survey.users(key);
    let asked = survey.asked;
    (users > 0 && users < asked).then(|| {
        format!(
            "{} is still the primary key on {users} of {asked} members, and the others need it to decrypt \
             their messages. Switch all members to another key first ('keys use'), or pass -force to remove \
             it anyway",
            name(key)
        )
    })
}

/// The warning after the removal of a key that no member had. The key that the operator meant is still valid then.
pub(super) fn nothing_to_remove(key: &Key, survey: &Survey) -> Option<String> {
    let is_complete = survey.answered == survey.asked && !survey.is_truncated;
    (is_complete && survey.holders(key) == 0).then(|| {
        format!(
            "Warning: no member had the key {}, so nothing was removed. 'fyrd keys list' shows the keys that are \
             still valid.\n",
            name(key)
        )
    })
}

pub(super) fn removal_advice(key: &Key) -> String {
    format!(
        "cannot confirm that every member has a key other than {}; a member without one would be locked out. \
         {ADVICE}, or pass -force to remove the key anyway",
        name(key)
    )
}

pub(super) fn use_advice(key: &Key) -> String {
    format!(
        "cannot confirm that every member has {}; a member without it would be locked out. {ADVICE}, or pass \
         -force to use the key anyway",
        name(key)
    )
}

const ADVICE: &str =
    "Bring the missing members back and install the new key on all of them, remove them with 'force-leave'";

fn lacking(lacking: i64, asked: i64, key: &str) -> String {
    format!("in doubt: |{lacking} of {asked} members lack key|{key}")
}

#[cfg(test)]
mod tests {
    use super::super::survey::tests::{K1, K2, K3, survey};
    use super::*;

    fn refused(keys: &[(&str, i64)]) -> Survey {
        Survey {
            refusals: [("n3".to_owned(), "no keyring".to_owned())].into(),
            ..survey(keys, 3, &[])
        }
    }

    /// Members may hold keys that this survey does not list.
    fn truncated(keys: &[(&str, i64)]) -> Survey {
        Survey {
            is_truncated: true,
            ..survey(keys, 3, &[])
        }
    }

    #[test]
    fn a_key_is_removed_only_when_every_member_has_another() {
        let failed = &[("n4", "failed")][..];
        #[rustfmt::skip]
        let table = [
            (survey(&[(K1, 3), (K2, 3)], 3, &[]), None),
            (survey(&[(K1, 3), (K2, 3)], 3, &[("n4", "left")]), None),
            (survey(&[(K1, 3), (K2, 2)], 3, &[]), Some("1 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 2), (K3, 1)], 3, &[]), Some("2 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 3)], 3, failed), Some("n4|failed")),
            (survey(&[(K1, 2), (K2, 2)], 2, &[]), Some("2 of 3 members answered")),
            (truncated(&[(K2, 2)]), Some("1 of 3 members lack key")),
            (survey(&[(K2, 2)], 2, &[]), Some("2 of 3 members answered")),
            (survey(&[], 0, &[]), Some("0 of 3 members answered")),
            (refused(&[(K1, 2), (K2, 2)]), Some("n3|no keyring")),
            // The agent's own error says that encryption is off.
            (refused(&[]), None),
            // Serf refuses to remove the only key, and ignores a key that is not there.
            (survey(&[(K1, 3)], 3, &[]), None),
            (survey(&[(K1, 3)], 3, failed), None),
            (survey(&[(K2, 3), (K3, 2)], 3, &[]), None),
            (survey(&[(K2, 2), (K3, 2)], 3, &[]), None),
        ];
        for (number, (survey, expected)) in table.into_iter().enumerate() {
            let found = objections_to_removal(&K1.parse().unwrap(), &survey, &BTreeSet::new());
            match expected {
                None => assert!(found.is_empty(), "row {number}: {found:?}"),
                Some(text) => assert!(found.concat().contains(text), "row {number}: {found:?}"),
            }
        }
    }

    #[test]
    fn a_key_that_only_some_members_use_stays() {
        let key = K1.parse().unwrap();
        for (users, is_refused) in [(0, false), (1, true), (2, true), (3, false)] {
            let mut survey = survey(&[(K1, 3), (K2, 3)], 3, &[]);
            survey.keys[0].users = users;
            assert!(objections_to_removal(&key, &survey, &BTreeSet::new()).is_empty());
            assert_eq!(still_used(&key, &survey).is_some(), is_refused, "{users}");
        }
    }

    #[test]
    fn a_key_is_used_only_when_every_member_has_it() {
        #[rustfmt::skip]
        let table = [
            (survey(&[(K1, 3), (K2, 3)], 3, &[]), None),
            (survey(&[(K1, 2), (K2, 3)], 3, &[]), Some("1 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 3)], 3, &[("n4", "failed")]), Some("n4|failed")),
            (truncated(&[(K2, 3)]), Some("3 of 3 members lack key")),
            // Every member refuses.
            (survey(&[(K2, 3)], 3, &[]), None),
        ];
        for (number, (survey, expected)) in table.into_iter().enumerate() {
            let found = objections_to_use(&K1.parse().unwrap(), &survey, &BTreeSet::new());
            match expected {
                None => assert!(found.is_empty(), "row {number}: {found:?}"),
                Some(text) => assert!(found.concat().contains(text), "row {number}: {found:?}"),
            }
        }
    }

    #[test]
    fn an_incomplete_list_does_not_show_that_no_member_had_a_key() {
        let key = K1.parse().unwrap();
        assert!(nothing_to_remove(&key, &survey(&[(K2, 3)], 3, &[])).is_some());
        assert!(nothing_to_remove(&key, &survey(&[(K1, 1), (K2, 3)], 3, &[])).is_none());
        assert!(nothing_to_remove(&key, &truncated(&[(K2, 3)])).is_none());
        assert!(nothing_to_remove(&key, &survey(&[(K2, 2)], 2, &[])).is_none());
    }
}
