//! Decides whether a single step could lock a member out (docs/internals/keyring.md#lockout-checks). A member is locked out if
//! it lacks the primary key of the others.

use fyrd_keys::{Fingerprint, Key};

use super::{Doubts, Objection, StepOptions, Verb};

/// What is known about the cluster before a step.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The number of members that were asked for their keys.
    pub asked: usize,
    /// The number of members that have listed keys.
    pub listed: usize,
    /// The number of those whose list is truncated.
    pub truncated: usize,
    /// The number of members that have refused to list keys.
    pub refused: usize,
    /// The number of members that are alive, failed or leaving.
    pub members: usize,
    /// The listed keys.
    pub keys: Vec<KeyCount>,
    /// The members that have not listed their keys, as far as their names are known.
    pub unconfirmed: Doubts,
    /// The members that cannot store their keys.
    pub unsaved: Doubts,
    /// The hosts that have left or are no longer listed, and have the present primary key.
    pub offline: Doubts,
    /// A secondary key of the local agent, with which it has seen a member encrypt.
    pub missed_primary: Option<Fingerprint>,
    /// True if the local agent has lost its cluster, and members refuse its key.
    pub is_locked_out: bool,
}

/// A key that members have listed.
#[derive(Clone, Debug)]
pub struct KeyCount {
    /// The key; `None` if this version does not know its cipher.
    pub key: Option<Key>,
    /// The number of members that have it.
    pub holders: usize,
    /// The number of members that are known to encrypt with it.
    pub users: usize,
}

impl Survey {
    /// The reason not to perform a step, if there is one. `install` needs only [`Survey::is_locked_out`].
    pub fn objection(&self, verb: Verb, key: &Key, options: StepOptions) -> Option<Objection> {
        if options.is_forced || self.is_catching_up(verb, key) {
            return None;
        }

        // Members learn a key from the request, even if they reject it.
        let reveals_key = self.holders(key) == 0;
        let objection = match verb {
            Verb::Install => None,
            _ if self.changes_nothing(verb, key) => None,
            _ => self.risk(verb, key, options),
        };
        if self.is_locked_out && (reveals_key || objection.is_some()) {
            return Some(Objection::LockedOut {
                reveals_key,
                unconfirmed: self.unconfirmed.clone(),
            });
        }
        objection
    }

    /// Returns true if the local agent has missed the switch to this key, so that the others cannot answer it before it
    /// follows. With a majority of answers, it may be the other member that has missed a change.
    pub fn is_catching_up(&self, verb: Verb, key: &Key) -> bool {
        let is_minority = self.listed <= 1 || 2 * self.listed < self.members;
        verb == Verb::Use && self.missed_primary == Some(key.fingerprint()) && is_minority
    }

    /// Returns true if all members that were asked have shown that they lack the key.
    pub fn is_missing_everywhere(&self, key: &Key) -> bool {
        self.listed + self.refused == self.asked && self.truncated == 0 && self.holders(key) == 0
    }

    /// The only listed key with this fingerprint.
    pub fn resolve(&self, fingerprint: Fingerprint) -> Option<&Key> {
        let keys = self.keys.iter().filter_map(|count| count.key.as_ref());
        let mut found = keys.filter(|key| key.fingerprint() == fingerprint);
        match (found.next(), found.next()) {
            (only, None) => only,
            (_, Some(_)) => None,
        }
    }

    /// Returns true if each member would reject or ignore the step. Their own errors are more specific than a refusal.
    fn changes_nothing(&self, verb: Verb, key: &Key) -> bool {
        let is_only_key = matches!(self.keys.as_slice(), [only] if only.key.as_ref() == Some(key));
        let is_unencrypted = self.refused > 0 && self.keys.is_empty();
        match verb {
            Verb::Remove => {
                is_only_key || is_unencrypted || self.is_complete() && self.is_missing_everywhere(key)
            }
            _ => self.is_missing_everywhere(key),
        }
    }

    fn risk(&self, verb: Verb, key: &Key, options: StepOptions) -> Option<Objection> {
        if !self.is_complete() {
            return Some(Objection::Unconfirmed(self.unconfirmed.clone()));
        }
        let in_keyrings = match verb {
            Verb::Use => self.risk_of_use(key, options),
            _ => self.risk_of_removal(key),
        };
        // All members encrypt with the key already, so they ignore or refuse the step.
        let is_primary = self.count_of(key).is_some_and(|count| count.users == self.asked);
        if in_keyrings.is_some() || is_primary {
            return in_keyrings;
        }

        if !self.unsaved.is_empty() {
            return Some(Objection::Unsaved(self.unsaved.clone()));
        }
        let locks_out_offline = verb == Verb::Use && !options.skip_left && !self.offline.is_empty();
        locks_out_offline.then(|| Objection::Offline(self.offline.clone()))
    }

    fn risk_of_use(&self, key: &Key, options: StepOptions) -> Option<Objection> {
        let holders = self.holders(key);
        // Serf's form works with any number of keys, so there a truncated list counts as one that has the key.
        let presumed = if options.is_serf_form { self.truncated } else { 0 };
        (holders + presumed < self.asked).then(|| self.lacking(Some(key), holders))
    }

    fn risk_of_removal(&self, key: &Key) -> Option<Objection> {
        let others = self.keys.iter().filter(|count| count.key.as_ref() != Some(key));
        let most_common = others.max_by_key(|count| count.holders)?;
        if most_common.holders < self.asked {
            return Some(self.lacking(most_common.key.as_ref(), most_common.holders));
        }

        // If all members encrypt with the key, all refuse to remove it.
        let users = self.count_of(key).map_or(0, |count| count.users);
        let asked = self.asked;
        (users > 0 && users < asked).then_some(Objection::StillPrimary { users, asked })
    }

    fn lacking(&self, key: Option<&Key>, holders: usize) -> Objection {
        Objection::Lacking {
            key: key.cloned(),
            lacking: self.asked - holders,
            asked: self.asked,
            is_uncertain: self.truncated > 0,
        }
    }

    fn is_complete(&self) -> bool {
        self.unconfirmed.is_empty() && self.listed == self.asked && self.members <= self.asked
    }

    fn holders(&self, key: &Key) -> usize {
        self.count_of(key).map_or(0, |count| count.holders)
    }

    fn count_of(&self, key: &Key) -> Option<&KeyCount> {
        self.keys.iter().find(|count| count.key.as_ref() == Some(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::Doubt;
    use crate::rotation::testing::{NEW, OLD, OTHER, key};

    /// Three members that have both keys. They encrypt with the old one before `use`, and with the new one before `remove`.
    fn healthy(verb: Verb) -> Survey {
        let primary = if verb == Verb::Remove { NEW } else { OLD };
        let count = |number| KeyCount {
            key: Some(key(number)),
            holders: 3,
            users: if number == primary { 3 } else { 0 },
        };
        Survey {
            asked: 3,
            listed: 3,
            members: 3,
            keys: vec![count(OLD), count(NEW)],
            ..Survey::default()
        }
    }

    fn member_c() -> Doubts {
        [("c".to_owned(), Doubt::Silent)].into()
    }

    fn name_of(objection: Option<Objection>) -> &'static str {
        match objection {
            None => "",
            Some(Objection::UnknownKey) => "unknown",
            Some(Objection::LockedOut {
                reveals_key: true, ..
            }) => "reveals",
            Some(Objection::LockedOut { .. }) => "locked out",
            Some(Objection::Unconfirmed(_)) => "unconfirmed",
            Some(Objection::Lacking { .. }) => "lacking",
            Some(Objection::StillPrimary { .. }) => "primary",
            Some(Objection::Unsaved(_)) => "unsaved",
            Some(Objection::Offline(_)) => "offline",
        }
    }

    type Change = fn(&mut Survey, &mut StepOptions);

    /// Each row has the objection to `use NEW`, and that to `remove OLD`.
    #[rustfmt::skip]
    const SITUATIONS: [(&str, Change, &str, &str); 24] = [
        ("healthy", |_, _| {}, "", ""),
        ("failed", |s, _| s.unconfirmed = member_c(), "unconfirmed", "unconfirmed"),
        ("silent", |s, _| s.listed = 2, "unconfirmed", "unconfirmed"),
        ("joined meanwhile", |s, _| s.members = 4, "unconfirmed", "unconfirmed"),
        ("one lacks the new key", |s, _| s.keys[1].holders = 2, "lacking", "lacking"),
        ("one lacks the old key", |s, _| s.keys[0].holders = 2, "", ""),
        ("truncated", |s, _| { s.keys[1].holders = 2; s.truncated = 1 }, "lacking", "lacking"),
        ("truncated, Serf's form", |s, o| { s.keys[1].holders = 2; s.truncated = 1; o.is_serf_form = true }, "", "lacking"),
        ("truncated and lacking", |s, o| { s.keys[1].holders = 1; s.truncated = 1; o.is_serf_form = true }, "lacking", "lacking"),
        ("only the old key", |s, _| { s.keys.pop(); s.unconfirmed = member_c() }, "", ""),
        ("only the old key, silent", |s, _| { s.keys.pop(); s.listed = 2 }, "unconfirmed", ""),
        ("only the old key, truncated", |s, _| { s.keys.pop(); s.truncated = 1 }, "lacking", ""),
        ("only the new key", |s, _| { s.keys.remove(0); s.unsaved = member_c() }, "unsaved", ""),
        ("only the new key, failed", |s, _| { s.keys.remove(0); s.unconfirmed = member_c() }, "unconfirmed", "unconfirmed"),
        ("unencrypted", |s, _| { s.keys.clear(); s.listed = 0; s.refused = 3 }, "", ""),
        ("half switched", |s, _| s.keys[0].users = 1, "", "primary"),
        ("not switched", |s, _| s.keys[0].users = 3, "", ""),
        ("full disk", |s, _| s.unsaved = member_c(), "unsaved", "unsaved"),
        ("offline", |s, _| s.offline = member_c(), "offline", ""),
        ("offline, skipped", |s, o| { s.offline = member_c(); o.skip_left = true }, "", ""),
        ("offline, one has switched", |s, _| { s.offline = member_c(); s.keys[1].users = 1 }, "offline", ""),
        ("offline, all have switched", |s, _| { s.offline = member_c(); s.keys[1].users = 3 }, "", ""),
        ("locked out", |s, _| { s.is_locked_out = true; s.unconfirmed = member_c() }, "locked out", "locked out"),
        ("a stranger refuses the key", |s, _| s.is_locked_out = true, "", ""),
    ];

    #[test]
    fn a_step_is_refused_only_if_it_could_lock_a_member_out_and_is_not_forced() {
        for (situation, change, of_use, of_removal) in SITUATIONS {
            for (verb, number, expected) in [(Verb::Use, NEW, of_use), (Verb::Remove, OLD, of_removal)] {
                let mut survey = healthy(verb);
                let mut options = StepOptions::default();
                change(&mut survey, &mut options);
                let objection = survey.objection(verb, &key(number), options);
                assert_eq!(name_of(objection), expected, "{verb:?}: {situation}");

                options.is_forced = true;
                assert_eq!(survey.objection(verb, &key(number), options), None);
            }
        }
    }

    #[test]
    fn a_locked_out_host_reveals_no_new_key() {
        for verb in [Verb::Install, Verb::Use, Verb::Remove] {
            let mut survey = healthy(verb);
            let options = StepOptions::default();
            assert_eq!(name_of(survey.objection(verb, &key(OTHER), options)), "");
            survey.is_locked_out = true;
            assert_eq!(name_of(survey.objection(verb, &key(OTHER), options)), "reveals");
        }
    }

    #[test]
    fn a_host_that_has_missed_a_switch_follows_only_in_a_minority() {
        for row @ (listed, members, missed, follows) in [
            (1, 1, NEW, true),
            (1, 2, NEW, true),
            (2, 5, NEW, true),
            (2, 4, NEW, false),
            (3, 5, NEW, false),
            (1, 2, OTHER, false),
        ] {
            let survey = Survey {
                listed,
                members,
                missed_primary: Some(key(missed).fingerprint()),
                ..healthy(Verb::Use)
            };
            let objection = survey.objection(Verb::Use, &key(NEW), StepOptions::default());
            assert_eq!(objection.is_none(), follows, "{row:?}");
            assert!(!survey.is_catching_up(Verb::Remove, &key(NEW)));
        }
    }
}
