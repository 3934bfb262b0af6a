//! Decides which key of each host is trusted (docs/internals/protocol.md#statements-about-host-keys).
//!
//! The first key is trusted until a confirmation replaces it. The statements are replayed for each decision, because
//! the theft of a host voids its confirmations, and in turn those made with the keys that it has confirmed.

use std::collections::{BTreeMap, BTreeSet};

use fyrd_keys::HostId;

use super::list::List;
use super::statement::{Claim, Entry, Statement};

/// No host had a key before this day. An earlier one comes from a clock that was not set.
const FIRST_DAY: &str = "2026-01-01";

/// The most statements that this host stores of one sender, and of all senders. Revocations have room of their own.
pub const MAX_STATEMENTS_PER_HOST: usize = 4096;
const MAX_STATEMENTS: usize = 1 << 15;

/// The hosts that a rotation after a theft does not trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exclusion {
    /// The stolen hosts.
    pub without: BTreeSet<String>,
    /// The day of the theft. The thief may have started any host whose key was learned on this day or later.
    pub since: String,
    /// Hosts that the operator trusts although they are that young.
    pub trusted: BTreeSet<String>,
}

impl Exclusion {
    /// True if a host whose key was learned on this day is neither stolen nor too young.
    pub fn admits(&self, name: &str, day: &str) -> bool {
        let is_old = (FIRST_DAY..self.since.as_str()).contains(&day);
        !self.without.contains(name) && (is_old || self.trusted.contains(name))
    }
}

/// Whose confirmations count.
#[derive(Clone, Copy, Debug)]
pub(super) enum Basis<'e> {
    /// Those of all hosts that are not revoked.
    All,
    /// Only those of this host, and renewals. This is for clients that do not say which host is stolen.
    FirstHand,
    Excluding(&'e Exclusion),
}

#[derive(Debug)]
pub(super) struct Trust<'l> {
    list: &'l List,
    /// The confirmations that count, by the host that they are about, in the order of receipt.
    confirmed: BTreeMap<&'l str, Vec<(HostId, &'l Entry)>>,
    /// The confirmations of other hosts' keys that do not count.
    pub rejected: Vec<&'l Entry>,
    /// The revocations that hold.
    pub revoked: BTreeMap<HostId, Vec<&'l Entry>>,
    /// The keys that the excluded hosts may have, each with the name of that host.
    pub stolen: BTreeMap<HostId, &'l str>,
}

impl<'l> Trust<'l> {
    pub fn of(list: &'l List, basis: Basis<'_>) -> Trust<'l> {
        let suspects = match basis {
            Basis::Excluding(exclusion) => keys_of(list, &exclusion.without),
            Basis::All | Basis::FirstHand => Vec::new(),
        };
        let mut barred: BTreeSet<HostId> = suspects.iter().map(|(key, _)| *key).collect();
        // Barring a key voids its restorations, which can bar further keys.
        let mut trust = loop {
            let trust = Trust::replay(list, basis, &barred);
            let before = barred.len();
            barred.extend(trust.revoked.keys());
            if barred.len() == before {
                break trust;
            }
        };
        if suspects.is_empty() {
            return trust;
        }
        // A thief can present the public key of any host, so that key is stolen only if it counts for both.
        let in_use: BTreeSet<HostId> = list
            .first
            .iter()
            .filter_map(|(name, _)| trust.key(name))
            .collect();
        let is_stolen = |(key, name): &(HostId, &str)| trust.key(name) == Some(*key) || !in_use.contains(key);
        trust.stolen = suspects.into_iter().filter(is_stolen).collect();
        trust
    }

    fn replay(list: &'l List, basis: Basis<'_>, barred: &BTreeSet<HostId>) -> Trust<'l> {
        let mut trust = Trust {
            list,
            confirmed: BTreeMap::new(),
            rejected: Vec::new(),
            revoked: BTreeMap::new(),
            stolen: BTreeMap::new(),
        };
        let is_admitted = |name: &str| match (basis, list.first.get(name)) {
            (Basis::Excluding(exclusion), Some(host)) => exclusion.admits(name, &host.day),
            (_, host) => host.is_some(),
        };
        // The keys whose statements count at this point of the replay. Most hosts have never made one.
        let senders: BTreeSet<HostId> = list.entries.iter().map(|entry| entry.by).collect();
        let hosts = list.first.iter();
        let hosts = hosts.filter(|(name, host)| senders.contains(&host.id) && is_admitted(name));
        let mut speakers: BTreeSet<(HostId, &str)> = hosts.map(|(name, host)| (host.id, name)).collect();
        let void = |entry: &Entry| match entry.statement.claim {
            Claim::Void(id) => Some(id),
            _ => None,
        };
        let void: BTreeSet<u64> = list.entries.iter().filter_map(void).collect();
        let mut revocations: BTreeMap<u64, Vec<(HostId, &Entry)>> = BTreeMap::new();
        for entry in &list.entries {
            let speaks = speakers.range((entry.by, "")..).next();
            let speaks = speaks.is_some_and(|(key, _)| *key == entry.by) && !barred.contains(&entry.by);
            let Statement { id, claim } = &entry.statement;
            match claim {
                // A revocation outlasts the theft of its sender, or that theft would readmit an earlier thief.
                Claim::Revoke(key) => revocations.entry(*id).or_default().push((*key, entry)),
                Claim::Restore(id) => {
                    let is_revoked = revocations.values().flatten().any(|(key, _)| *key == entry.by);
                    if entry.is_own() || (speaks && !is_revoked) {
                        revocations.remove(id);
                    }
                }
                Claim::Void(_) | Claim::Grant(_) => {}
                Claim::Confirm { name, key, .. } => {
                    let Some(old) = trust.key(name) else { continue };
                    let is_renewal = old == entry.by && !barred.contains(&old);
                    let is_passed_on = speaks && !void.contains(id) && !matches!(basis, Basis::FirstHand);
                    if !(entry.is_own() || is_renewal || is_passed_on) {
                        trust.rejected.push(entry);
                        continue;
                    }
                    trust.confirmed.entry(name).or_default().push((*key, entry));
                    speakers.remove(&(old, name.as_str()));
                    if is_admitted(name) {
                        speakers.insert((*key, name));
                    }
                }
            }
        }
        for (key, entry) in revocations.into_values().flatten() {
            trust.revoked.entry(key).or_default().push(entry);
        }
        trust
    }

    /// The key that counts for a host, whether or not the host has answered with it.
    pub fn key(&self, name: &str) -> Option<HostId> {
        let first = self.list.first.get(name)?.id;
        let confirmed = self.confirmed.get(name).and_then(|all| all.last());
        Some(confirmed.map_or(first, |(key, _)| *key))
    }

    /// The confirmation of that key, unless it is the first one.
    pub fn confirmation(&self, name: &str) -> Option<&'l Entry> {
        self.confirmed.get(name)?.last().map(|(_, entry)| *entry)
    }

    /// The key for which a secret may be sealed: it counts, and the host has answered with it.
    pub fn recipient(&self, name: &str) -> Option<HostId> {
        let is_safe = |key: &HostId| !self.revoked.contains_key(key) && !self.stolen.contains_key(key);
        self.key(name)
            .filter(|key| self.list.presented(name) == Some(*key) && is_safe(key))
    }

    /// The key for a host's recovery token. A thief who has answered in the name of an offline host must not keep it from
    /// its token, so its first key will do as long as that counts.
    pub fn token_key(&self, name: &str) -> Option<HostId> {
        let first = self.list.first.get(name).map(|host| host.id);
        let first = first.filter(|key| self.key(name) == Some(*key) && !self.revoked.contains_key(key));
        self.recipient(name).or(first)
    }

    /// The keys with which a host may lead rotations, and send tokens and statements. A third host's confirmation does
    /// not retire a key here, or a thief could silence the host that excludes it.
    pub fn senders(&self, name: &str) -> Vec<HostId> {
        let mut keys: Vec<HostId> = self
            .list
            .first
            .get(name)
            .map(|host| host.id)
            .into_iter()
            .collect();
        for (key, entry) in self.confirmed.get(name).into_iter().flatten() {
            keys.retain(|old| !entry.is_own() && *old != entry.by);
            keys.push(*key);
        }
        keys.retain(|key| !self.revoked.contains_key(key));
        keys
    }

    /// True if a statement from the key `by` is new, and concerns this host's list.
    pub fn needs(&self, by: HostId, statement: &Statement) -> bool {
        let entries = &self.list.entries;
        let has = |id: u64| entries.iter().any(|entry| entry.statement.id == id);
        let is_revocation = |statement: &Statement| matches!(statement.claim, Claim::Revoke(_));
        let alike = entries
            .iter()
            .filter(|entry| is_revocation(&entry.statement) == is_revocation(statement));
        let same_sender = alike.clone().filter(|entry| entry.by == by);
        if alike.count() >= MAX_STATEMENTS
            || same_sender.clone().count() >= MAX_STATEMENTS_PER_HOST
            || same_sender.clone().any(|entry| entry.statement == *statement)
        {
            return false;
        }
        match &statement.claim {
            // A confirmation can arrive after a later one.
            Claim::Confirm { name, key, replaces } => {
                let is_current = self.key(name) == Some(*replaces) || self.list.presented(name) == Some(*key);
                let is_first = self.key(name) == Some(*key) && self.confirmation(name).is_none();
                is_current && !is_first
            }
            Claim::Restore(id) | Claim::Void(id) => has(*id),
            Claim::Revoke(_) | Claim::Grant(_) => true,
        }
    }
}

/// All keys that these hosts have ever had or claimed.
fn keys_of<'l>(list: &'l List, names: &BTreeSet<String>) -> Vec<(HostId, &'l str)> {
    let mut keys = Vec::new();
    for (name, host) in list.first.iter().filter(|(name, _)| names.contains(*name)) {
        keys.extend(
            [Some(host.id), list.presented(name)]
                .into_iter()
                .flatten()
                .map(|key| (key, name)),
        );
    }
    for entry in &list.entries {
        match &entry.statement.claim {
            Claim::Confirm { name, key, .. } if names.contains(name) => keys.push((*key, name)),
            _ => {}
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::super::list::Answer;
    use super::super::list::tests::{add, key};
    use super::*;

    const A: u32 = 1;
    const B: u32 = 2;
    const THIEF: u32 = 3;
    const YOUNG: u32 = 4;

    fn list() -> List {
        let mut list = List::default();
        for (name, number) in [("a", A), ("b", B), ("thief", THIEF)] {
            add(&mut list, name, key(number), "2026-03-01");
        }
        add(&mut list, "young", key(YOUNG), "2026-06-02");
        list
    }

    fn state(list: &mut List, by: u32, claim: Claim) -> u64 {
        let id = list.entries.len() as u64;
        list.entries.push(Entry {
            day: "2026-06-02".to_owned(),
            by: key(by),
            serial: 0,
            statement: Statement { id, claim },
        });
        id
    }

    fn present(list: &mut List, name: &str, new: u32) {
        list.seen_mut(name, Default::default()).answer = Answer::Other(key(new));
    }

    fn confirm(list: &mut List, by: u32, name: &str, new: u32) -> u64 {
        let replaces = Trust::of(list, Basis::All).key(name).unwrap();
        let (name, key) = (name.to_owned(), key(new));
        state(list, by, Claim::Confirm { name, key, replaces })
    }

    fn theft() -> Exclusion {
        Exclusion {
            without: ["thief".to_owned()].into(),
            since: "2026-06-01".to_owned(),
            ..Exclusion::default()
        }
    }

    #[test]
    fn a_confirmed_key_counts_once_its_owner_has_answered_with_it() {
        let mut list = list();
        confirm(&mut list, B, "a", 10);
        assert_eq!(Trust::of(&list, Basis::All).recipient("a"), None);
        present(&mut list, "a", 10);
        assert_eq!(
            Trust::of(&list, Basis::Excluding(&theft())).recipient("a"),
            Some(key(10))
        );
        assert_eq!(Trust::of(&list, Basis::FirstHand).recipient("a"), None);
    }

    #[test]
    fn a_theft_voids_the_confirmations_of_the_thief_and_of_all_its_keys() {
        for by in [YOUNG, 30] {
            let mut list = list();
            confirm(&mut list, THIEF, "thief", 30);
            confirm(&mut list, by, "a", 10);
            confirm(&mut list, 10, "b", 20);
            present(&mut list, "b", 20);
            assert_eq!(Trust::of(&list, Basis::All).recipient("b"), Some(key(20)));
            assert!(Trust::of(&list, Basis::All).senders("a").contains(&key(A)));
            let trust = Trust::of(&list, Basis::Excluding(&theft()));
            assert_eq!((trust.recipient("a"), trust.recipient("b")), (Some(key(A)), None));
            assert_eq!(trust.stolen.keys().collect::<Vec<_>>(), [&key(THIEF), &key(30)]);
        }
    }

    #[test]
    fn a_voided_confirmation_does_not_count_when_its_sender_has_grown_old() {
        let mut list = list();
        let id = confirm(&mut list, YOUNG, "a", 10);
        state(&mut list, B, Claim::Void(id));
        assert_eq!(Trust::of(&list, Basis::All).key("a"), Some(key(A)));
    }

    #[test]
    fn a_shared_key_is_stolen_and_a_claimed_one_is_not() {
        let mut list = list();
        present(&mut list, "thief", A);
        confirm(&mut list, THIEF, "thief", A);
        add(&mut list, "clone", key(THIEF), "2026-03-01");
        let trust = Trust::of(&list, Basis::Excluding(&theft()));
        assert_eq!(
            (trust.recipient("a"), trust.recipient("clone")),
            (Some(key(A)), None)
        );
    }

    #[test]
    fn a_renewed_key_is_retired() {
        let mut list = list();
        confirm(&mut list, A, "a", 10);
        confirm(&mut list, A, "a", 11);
        let trust = Trust::of(&list, Basis::All);
        assert_eq!(
            (trust.key("a"), trust.senders("a")),
            (Some(key(10)), vec![key(10)])
        );
        assert_eq!(trust.recipient("a"), None);
    }

    #[test]
    fn a_revocation_outlasts_its_sender_and_a_restoration_does_not() {
        let mut list = list();
        let id = state(&mut list, A, Claim::Revoke(key(THIEF)));
        let is_revoked = |list: &List| Trust::of(list, Basis::All).senders("thief").is_empty();
        state(&mut list, THIEF, Claim::Restore(id));
        state(&mut list, B, Claim::Revoke(key(A)));
        assert!(is_revoked(&list));
        state(&mut list, YOUNG, Claim::Restore(id));
        assert!(!is_revoked(&list));
        state(&mut list, B, Claim::Revoke(key(YOUNG)));
        assert!(is_revoked(&list));
    }

    #[test]
    fn replayed_and_outdated_statements_are_not_stored() {
        let mut list = list();
        confirm(&mut list, B, "a", 10);
        let first = list.entries[0].statement.clone();
        confirm(&mut list, B, "a", 11);
        present(&mut list, "a", 11);
        let trust = Trust::of(&list, Basis::All);
        assert!(!trust.needs(key(B), &first) && !trust.needs(key(THIEF), &first));
        assert!(trust.needs(key(THIEF), &list.entries[1].statement));
        assert!(!trust.needs(key(B), &list.entries[1].statement));
    }

    #[test]
    fn an_excluded_host_is_not_admitted_even_if_it_is_old_or_trusted() {
        let mut theft = theft();
        theft.trusted.insert("thief".to_owned());
        assert!(!theft.admits("thief", "2026-03-01"));
    }

    #[test]
    fn a_renewed_key_needs_no_other_hosts_confirmation() {
        let mut list = list();
        confirm(&mut list, A, "a", 10);
        assert_eq!(Trust::of(&list, Basis::FirstHand).key("a"), Some(key(10)));
    }

    #[test]
    fn a_key_that_the_operator_has_replaced_gets_no_token_and_leads_no_rotation() {
        let mut list = list();
        confirm(&mut list, B, "a", 10);
        list.entries[0].serial = 1;
        let trust = Trust::of(&list, Basis::All);
        assert_eq!(trust.token_key("a"), None);
        assert_eq!(trust.senders("a"), [key(10)]);
    }

    #[test]
    fn a_confirmation_of_the_first_key_is_not_stored() {
        let statement = Statement::parse(&format!("confirms 1 {} {} a", key(A), key(10))).unwrap();
        assert!(!Trust::of(&list(), Basis::All).needs(key(B), &statement));
    }

    #[test]
    fn a_flood_of_statements_is_limited_and_leaves_room_for_revocations() {
        let void = Statement {
            id: u64::MAX,
            claim: Claim::Void(0),
        };
        let revocation = Statement {
            id: u64::MAX,
            claim: Claim::Revoke(key(THIEF)),
        };
        for (count, has_room_for_others) in [(MAX_STATEMENTS_PER_HOST, true), (MAX_STATEMENTS, false)] {
            let mut list = list();
            state(&mut list, THIEF, Claim::Void(0));
            list.entries.resize(count, list.entries[0].clone());
            let trust = Trust::of(&list, Basis::All);
            assert!(!trust.needs(key(THIEF), &void));
            assert_eq!(trust.needs(key(A), &void), has_room_for_others);
            assert!(trust.needs(key(A), &revocation));
        }
    }

    #[test]
    fn a_young_host_does_not_become_trusted_by_renewing_its_key() {
        let mut list = list();
        confirm(&mut list, YOUNG, "young", 40);
        confirm(&mut list, 40, "a", 10);
        assert_eq!(Trust::of(&list, Basis::All).key("a"), Some(key(10)));
        assert_eq!(
            Trust::of(&list, Basis::Excluding(&theft())).key("a"),
            Some(key(A))
        );
    }
}
