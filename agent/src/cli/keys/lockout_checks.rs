//! Checks whether `keys use` or `keys remove` would lock a member out. A member that shares no key with the
//! others, or lacks their primary key, can no longer communicate with them.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *silent*.

use std::collections::BTreeSet;

use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_keys::Key;

use super::action::KeyChange;
use super::survey::{ListedKey, Survey, display_name};

/// The reasons why making `key` the primary key could lock a member out, as table rows. Empty if it is safe,
/// or if no member has the key, because then all of them refuse it.
pub(super) fn lockout_risks_of_use(key: &Key, survey: &Survey, silent: &BTreeSet<String>) -> Vec<String> {
    let nobody_has_it = survey.holder_count(key) == 0 && !survey.is_truncated;
    if nobody_has_it || (survey.is_confirmed_by_all() && survey.all_members_hold_key(key)) {
        return Vec::new();
    }
    if !survey.is_confirmed_by_all() {
        return survey.unconfirmed_rows(silent);
    }
    vec![missing_key_row(
        survey.queried_count - survey.holder_count(key),
        survey.queried_count,
        &display_name(key),
    )]
}

/// The reasons why removing `key` could lock a member out, as table rows. Empty if it is safe.
///
/// The result is also empty if there is nothing to remove, or if the agent itself will refuse the removal,
/// because the agent's error is more specific.
pub(super) fn lockout_risks_of_removal(key: &Key, survey: &Survey, silent: &BTreeSet<String>) -> Vec<String> {
    let encrypted = !survey.keys.is_empty();
    let others: Vec<&ListedKey> = survey
        .keys
        .iter()
        .filter(|listed| listed.key.as_ref() != Some(key))
        .collect();

    let is_only_key = encrypted && others.is_empty();
    let is_not_installed =
        survey.is_confirmed_by_all() && !survey.is_truncated && survey.holder_count(key) == 0;
    let nobody_has_keys = survey.has_refusals() && !encrypted;
    if is_only_key || is_not_installed || nobody_has_keys {
        return Vec::new();
    }

    if !survey.is_confirmed_by_all() {
        return survey.unconfirmed_rows(silent);
    }
    if others
        .iter()
        .any(|listed| listed.holder_count == survey.queried_count)
    {
        return Vec::new();
    }

    others
        .iter()
        .map(|listed| {
            missing_key_row(
                survey.queried_count - listed.holder_count,
                survey.queried_count,
                &listed.display_name(),
            )
        })
        .collect()
}

/// Returns an error message if some members, but not all, encrypt with the key. They would refuse to remove
/// it, and the others could no longer decrypt their messages. If all members encrypt with the key, all of
/// them refuse, and nothing changes.
pub(super) fn still_primary_error(key: &Key, survey: &Survey) -> Option<String> {
    let users = survey.primary_count(key);
    let asked = survey.queried_count;
    (users > 0 && users < asked).then(|| {
        format!(
            "{} is still the primary key on {users} of {asked} members, and the others need it to decrypt \
             their messages. Switch all members to another key first ('keys use'), or pass -force to remove \
             it anyway",
            display_name(key)
        )
    })
}

/// The warning to print if no member had the removed key. The operator probably meant another key, which is
/// still valid.
pub(super) fn nothing_removed_warning(key: &Key, survey: &Survey) -> Option<String> {
    let is_complete = survey.response_count == survey.queried_count && !survey.is_truncated;
    (is_complete && survey.holder_count(key) == 0).then(|| {
        format!(
            "Warning: no member had the key {}, so nothing was removed. 'fyrd keys list' shows the keys \
             that are still valid.\n",
            display_name(key)
        )
    })
}

pub(super) fn removal_refused_message(key: &Key, survey: &Survey) -> String {
    format!(
        "cannot confirm that every member has a key other than {}; a member without one would be locked out{}",
        display_name(key),
        refusal_advice("remove", survey)
    )
}

pub(super) fn use_refused_message(key: &Key, survey: &Survey) -> String {
    format!(
        "cannot confirm that every member has {}; a member without it would be locked out{}",
        display_name(key),
        refusal_advice("use", survey)
    )
}

/// Replaces both messages above on a host that is locked out itself, because its missing members may be healthy.
pub(super) fn locked_out_message(verb: KeyChange, key: &Key) -> String {
    let message = format!("other members refuse this host's key. {OTHER_KEY_ADVICE}");
    if verb != KeyChange::Use {
        return message;
    }
    format!(
        "{message}. If {} is the current key, this host has it already: pass -force instead",
        display_name(key)
    )
}

/// The end of a refusal. It is empty if all members have listed all their keys, because another `install` then
/// suffices, which the caller advises.
fn refusal_advice(verb: &str, survey: &Survey) -> String {
    if !survey.is_confirmed_by_all() {
        format!(
            ". Bring the missing members back and install the new key on all of them, remove them with \
             'force-leave', or pass -force to {verb} the key anyway"
        )
    } else if survey.is_truncated {
        format!(". Members have too many keys to list; pass -force to {verb} the key anyway")
    } else {
        String::new()
    }
}

fn missing_key_row(lacking: i64, asked: i64, key: &str) -> String {
    format!("in doubt: |{lacking} of {asked} members lack key|{key}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::keys::survey::tests::{K1, K2, K3, survey};

    fn survey_with_refusal(keys: &[(&str, i64)]) -> Survey {
        Survey {
            refusals: [("n3".to_owned(), "no keyring".to_owned())].into(),
            ..survey(keys, 3, &[])
        }
    }

    /// A survey whose key list was truncated, so members may hold further keys.
    fn truncated_survey(keys: &[(&str, i64)]) -> Survey {
        Survey {
            is_truncated: true,
            ..survey(keys, 3, &[])
        }
    }

    #[test]
    fn key_removal_is_allowed_only_if_all_members_share_another_key() {
        let failed = &[("n4", "failed")][..];
        #[rustfmt::skip]
        let table = [
            (survey(&[(K1, 3), (K2, 3)], 3, &[]), None),
            (survey(&[(K1, 3), (K2, 3)], 3, &[("n4", "left")]), None),
            (survey(&[(K1, 3), (K2, 2)], 3, &[]), Some("1 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 2), (K3, 1)], 3, &[]), Some("2 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 3)], 3, failed), Some("n4|failed")),
            (survey(&[(K1, 2), (K2, 2)], 2, &[]), Some("2 of 3 members answered")),
            (truncated_survey(&[(K2, 2)]), Some("1 of 3 members lack key")),
            (survey(&[(K2, 2)], 2, &[]), Some("2 of 3 members answered")),
            (survey(&[], 0, &[]), Some("0 of 3 members answered")),
            (survey_with_refusal(&[(K1, 2), (K2, 2)]), Some("n3|no keyring")),
            // The agent's own error says that encryption is off.
            (survey_with_refusal(&[]), None),
            // Serf refuses to remove the only key, and ignores a key that is not there.
            (survey(&[(K1, 3)], 3, &[]), None),
            (survey(&[(K1, 3)], 3, failed), None),
            (survey(&[(K2, 3), (K3, 2)], 3, &[]), None),
            (survey(&[(K2, 2), (K3, 2)], 3, &[]), None),
        ];

        for (number, (survey, expected)) in table.into_iter().enumerate() {
            let found = lockout_risks_of_removal(&K1.parse().unwrap(), &survey, &BTreeSet::new());
            match expected {
                None => assert!(found.is_empty(), "row {number}: {found:?}"),
                Some(text) => assert!(found.concat().contains(text), "row {number}: {found:?}"),
            }
        }
    }

    #[test]
    fn removal_is_refused_while_the_key_is_primary_on_only_some_members() {
        let key = K1.parse().unwrap();
        for (users, is_refused) in [(0, false), (1, true), (2, true), (3, false)] {
            let mut survey = survey(&[(K1, 3), (K2, 3)], 3, &[]);
            survey.keys[0].primary_count = users;
            assert!(lockout_risks_of_removal(&key, &survey, &BTreeSet::new()).is_empty());
            assert_eq!(
                still_primary_error(&key, &survey).is_some(),
                is_refused,
                "{users}"
            );
        }
    }

    #[test]
    fn changing_the_primary_key_is_refused_if_only_some_members_have_the_new_key() {
        #[rustfmt::skip]
        let table = [
            (survey(&[(K1, 3), (K2, 3)], 3, &[]), None),
            (survey(&[(K1, 2), (K2, 3)], 3, &[]), Some("1 of 3 members lack key")),
            (survey(&[(K1, 3), (K2, 3)], 3, &[("n4", "failed")]), Some("n4|failed")),
            (truncated_survey(&[(K2, 3)]), Some("3 of 3 members lack key")),
            // No member has the key, so all of them refuse it and none is locked out.
            (survey(&[(K2, 3)], 3, &[]), None),
        ];
        for (number, (survey, expected)) in table.into_iter().enumerate() {
            let found = lockout_risks_of_use(&K1.parse().unwrap(), &survey, &BTreeSet::new());
            match expected {
                None => assert!(found.is_empty(), "row {number}: {found:?}"),
                Some(text) => assert!(found.concat().contains(text), "row {number}: {found:?}"),
            }
        }
    }

    #[test]
    fn a_refusal_advises_on_missing_members_only_if_some_are_missing() {
        let key = K1.parse().unwrap();
        let keys = [(K1, 2), (K2, 2)];
        for (survey, is_missing, needs_force) in [
            (survey(&keys, 3, &[]), false, false),
            (truncated_survey(&keys), false, true),
            (survey(&keys, 2, &[]), true, true),
            (survey(&keys, 3, &[("n4", "failed")]), true, true),
        ] {
            for message in [
                use_refused_message(&key, &survey),
                removal_refused_message(&key, &survey),
            ] {
                assert_eq!(message.contains("missing members"), is_missing, "{message}");
                assert_eq!(message.contains("-force"), needs_force, "{message}");
            }
        }
    }

    #[test]
    fn removed_key_is_reported_as_unknown_only_if_the_key_list_is_complete() {
        let key = K1.parse().unwrap();
        assert!(nothing_removed_warning(&key, &survey(&[(K2, 3)], 3, &[])).is_some());
        assert!(nothing_removed_warning(&key, &survey(&[(K1, 1), (K2, 3)], 3, &[])).is_none());
        assert!(nothing_removed_warning(&key, &truncated_survey(&[(K2, 3)])).is_none());
        assert!(nothing_removed_warning(&key, &survey(&[(K2, 2)], 2, &[])).is_none());
    }
}
