//! Decides which key of each host is trusted (docs/internals/protocol.md#statements-about-host-keys).
//!
//! The first key is trusted until a confirmation replaces it. The statements are replayed for each decision, because
//! the theft of a host voids its confirmations, and in turn those made with the keys that it has confirmed.

use std::collections::{BTreeMap, BTreeSet};

use fyrd_keys::HostId;

use super::list::HostList;
use super::statement::{Claim, Statement, StoredStatement};

/// Host keys did not exist before this day, so an earlier date comes from a clock that was not set.
const EARLIEST_VALID_DAY: &str = "2026-01-01";

/// The maximum number of stored statements per sender, and in total. Revocations are counted separately.
pub const MAX_STATEMENTS_PER_HOST: usize = 4096;
const MAX_STATEMENTS: usize = 1 << 15;

/// The hosts that a rotation after a theft does not trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exclusion {
    /// The stolen hosts.
    pub without: BTreeSet<String>,
    /// The day of the theft. The thief may have started any host whose key was learned on this day or later.
    pub since: String,
    /// The hosts that the operator trusts although their keys were learned on or after that day.
    pub trusted: BTreeSet<String>,
}

impl Exclusion {
    /// True if the host is not stolen, and either its key was learned before the theft or the operator trusts it.
    pub fn admits(&self, name: &str, day: &str) -> bool {
        let is_old = (EARLIEST_VALID_DAY..self.since.as_str()).contains(&day);
        !self.without.contains(name) && (is_old || self.trusted.contains(name))
    }
}

/// Selects whose key confirmations are accepted.
#[derive(Clone, Copy, Debug)]
pub(super) enum TrustPolicy<'e> {
    /// Those of all hosts that are not revoked.
    All,
    /// Only those of this host, and renewals. This is for clients that do not say which host is stolen.
    FirstHand,
    Excluding(&'e Exclusion),
}

#[derive(Debug)]
pub(super) struct Trust<'l> {
    list: &'l HostList,
    /// The accepted confirmations, by the name of the confirmed host, in the order of receipt.
    confirmed: BTreeMap<&'l str, Vec<(HostId, &'l StoredStatement)>>,
    /// The confirmations that were not accepted.
    pub rejected: Vec<&'l StoredStatement>,
    /// The revocations in effect, by revoked key.
    pub revoked: BTreeMap<HostId, Vec<&'l StoredStatement>>,
    /// The keys that the excluded hosts may have, each with the name of that host.
    pub stolen: BTreeMap<HostId, &'l str>,
}

impl<'l> Trust<'l> {
    pub fn of(list: &'l HostList, basis: TrustPolicy<'_>) -> Trust<'l> {
        let suspects = match basis {
            TrustPolicy::Excluding(exclusion) => all_keys_of(list, &exclusion.without),
            TrustPolicy::All | TrustPolicy::FirstHand => Vec::new(),
        };

        let mut distrusted: BTreeSet<HostId> = suspects.iter().map(|(key, _)| *key).collect();
        // Iterate to a fixed point: distrusting a key reinstates the revocations that it has undone.
        let mut trust = loop {
            let trust = Trust::replay(list, basis, &distrusted);
            let before = distrusted.len();
            distrusted.extend(trust.revoked.keys());
            if distrusted.len() == before {
                break trust;
            }
        };
        if suspects.is_empty() {
            return trust;
        }

        // An attacker can present any host's public key. So a key that is on record for another host is treated as
        // stolen only if it is on record for the stolen host too.
        let in_use: BTreeSet<HostId> = list
            .first_keys
            .iter()
            .filter_map(|(name, _)| trust.key(name))
            .collect();
        let is_stolen = |(key, name): &(HostId, &str)| trust.key(name) == Some(*key) || !in_use.contains(key);
        trust.stolen = suspects.into_iter().filter(is_stolen).collect();
        trust
    }

    fn replay(list: &'l HostList, basis: TrustPolicy<'_>, distrusted: &BTreeSet<HostId>) -> Trust<'l> {
        let mut trust = Trust {
            list,
            confirmed: BTreeMap::new(),
            rejected: Vec::new(),
            revoked: BTreeMap::new(),
            stolen: BTreeMap::new(),
        };

        let is_admitted = |name: &str| match (basis, list.first_keys.get(name)) {
            (TrustPolicy::Excluding(exclusion), Some(host)) => exclusion.admits(name, &host.day),
            (_, host) => host.is_some(),
        };
        // The keys whose statements are accepted at this point of the replay. Hosts without statements are skipped.
        let senders: BTreeSet<HostId> = list.entries.iter().map(|entry| entry.by).collect();
        let hosts = list.first_keys.iter();
        let hosts = hosts.filter(|(name, host)| senders.contains(&host.id) && is_admitted(name));
        let mut trusted_senders: BTreeSet<(HostId, &str)> =
            hosts.map(|(name, host)| (host.id, name)).collect();

        let void = |entry: &StoredStatement| match entry.statement.claim {
            Claim::Void(id) => Some(id),
            _ => None,
        };
        let void: BTreeSet<u64> = list.entries.iter().filter_map(void).collect();

        let mut revocations: BTreeMap<u64, Vec<(HostId, &StoredStatement)>> = BTreeMap::new();
        for entry in &list.entries {
            let next_sender = trusted_senders.range((entry.by, "")..).next();
            let is_sender_trusted =
                next_sender.is_some_and(|(key, _)| *key == entry.by) && !distrusted.contains(&entry.by);
            let Statement { id, claim } = &entry.statement;
            match claim {
                // A revocation stays valid if its sender is stolen, or that theft would readmit a host stolen
                // earlier.
                Claim::Revoke(key) => revocations.entry(*id).or_default().push((*key, entry)),
                Claim::Restore(id) => {
                    let is_revoked = revocations.values().flatten().any(|(key, _)| *key == entry.by);
                    if entry.is_own() || (is_sender_trusted && !is_revoked) {
                        revocations.remove(id);
                    }
                }
                Claim::Void(_) | Claim::Grant(_) => {}
                Claim::Confirm { name, key, .. } => {
                    let Some(old) = trust.key(name) else { continue };
                    let is_renewal = old == entry.by && !distrusted.contains(&old);
                    let is_vouched_for =
                        is_sender_trusted && !void.contains(id) && !matches!(basis, TrustPolicy::FirstHand);
                    if !(entry.is_own() || is_renewal || is_vouched_for) {
                        trust.rejected.push(entry);
                        continue;
                    }

                    trust.confirmed.entry(name).or_default().push((*key, entry));
                    trusted_senders.remove(&(old, name.as_str()));
                    if is_admitted(name) {
                        trusted_senders.insert((*key, name));
                    }
                }
            }
        }

        for (key, entry) in revocations.into_values().flatten() {
            trust.revoked.entry(key).or_default().push(entry);
        }
        trust
    }

    /// The key on record for a host: the last confirmed one, or else its first. The host may not have presented it.
    pub fn key(&self, name: &str) -> Option<HostId> {
        let first = self.list.first_keys.get(name)?.id;
        let confirmed = self.confirmed.get(name).and_then(|all| all.last());
        Some(confirmed.map_or(first, |(key, _)| *key))
    }

    /// The confirmation of a host's current key; `None` if that is its first key.
    pub fn confirmation(&self, name: &str) -> Option<&'l StoredStatement> {
        self.confirmed.get(name)?.last().map(|(_, entry)| *entry)
    }

    /// The key with which a secret may be sealed for a host. It must be trusted, and the host must have presented it.
    pub fn recipient_key(&self, name: &str) -> Option<HostId> {
        let is_safe = |key: &HostId| !self.revoked.contains_key(key) && !self.stolen.contains_key(key);
        self.key(name)
            .filter(|key| self.list.presented_key(name) == Some(*key) && is_safe(key))
    }

    /// The key for a host's recovery token. Falls back to the first key while that is trusted, so that an attacker
    /// cannot deny an offline host its token by impersonating it.
    pub fn token_key(&self, name: &str) -> Option<HostId> {
        let first = self.list.first_keys.get(name).map(|host| host.id);
        let first = first.filter(|key| self.key(name) == Some(*key) && !self.revoked.contains_key(key));
        self.recipient_key(name).or(first)
    }

    /// The keys with which a host may lead rotations, and send tokens and statements. A third host's confirmation
    /// does not retire a key here, or a stolen host could block the leader that excludes it.
    pub fn sender_keys(&self, name: &str) -> Vec<HostId> {
        let mut keys: Vec<HostId> = self
            .list
            .first_keys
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

    /// True if a statement from the key `by` is new, is relevant to this list, and is within the storage limits.
    pub fn should_store(&self, by: HostId, statement: &Statement) -> bool {
        let entries = &self.list.entries;
        let has = |id: u64| entries.iter().any(|entry| entry.statement.id == id);
        let is_revocation = |statement: &Statement| matches!(statement.claim, Claim::Revoke(_));
        let same_kind = entries
            .iter()
            .filter(|entry| is_revocation(&entry.statement) == is_revocation(statement));
        let same_sender = same_kind.clone().filter(|entry| entry.by == by);
        if same_kind.count() >= MAX_STATEMENTS
            || same_sender.clone().count() >= MAX_STATEMENTS_PER_HOST
            || same_sender.clone().any(|entry| entry.statement == *statement)
        {
            return false;
        }

        match &statement.claim {
            // A confirmation can arrive after a later one.
            Claim::Confirm { name, key, replaces } => {
                let is_current =
                    self.key(name) == Some(*replaces) || self.list.presented_key(name) == Some(*key);
                let is_first = self.key(name) == Some(*key) && self.confirmation(name).is_none();
                is_current && !is_first
            }
            Claim::Restore(id) | Claim::Void(id) => has(*id),
            Claim::Revoke(_) | Claim::Grant(_) => true,
        }
    }
}

/// All keys that these hosts have ever had or claimed.
fn all_keys_of<'l>(list: &'l HostList, names: &BTreeSet<String>) -> Vec<(HostId, &'l str)> {
    let mut keys = Vec::new();
    for (name, host) in list.first_keys.iter().filter(|(name, _)| names.contains(*name)) {
        keys.extend(
            [Some(host.id), list.presented_key(name)]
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
    use super::super::list::PresentedKey;
    use super::super::list::tests::{add, key};
    use super::*;

    const A: u32 = 1;
    const B: u32 = 2;
    const THIEF: u32 = 3;
    const NEWCOMER: u32 = 4;

    fn sample_list() -> HostList {
        let mut list = HostList::default();
        for (name, number) in [("a", A), ("b", B), ("thief", THIEF)] {
            add(&mut list, name, key(number), "2026-03-01");
        }
        add(&mut list, "young", key(NEWCOMER), "2026-06-02");
        list
    }

    fn add_statement(list: &mut HostList, by: u32, claim: Claim) -> u64 {
        let id = list.entries.len() as u64;
        list.entries.push(StoredStatement {
            day: "2026-06-02".to_owned(),
            by: key(by),
            serial: 0,
            statement: Statement { id, claim },
        });
        id
    }

    fn present_key(list: &mut HostList, name: &str, new: u32) {
        list.seen_mut(name, Default::default()).presented = PresentedKey::Other(key(new));
    }

    fn confirm(list: &mut HostList, by: u32, name: &str, new: u32) -> u64 {
        let replaces = Trust::of(list, TrustPolicy::All).key(name).unwrap();
        let name = name.to_owned();
        let key = key(new);
        add_statement(list, by, Claim::Confirm { name, key, replaces })
    }

    fn theft_exclusion() -> Exclusion {
        Exclusion {
            without: ["thief".to_owned()].into(),
            since: "2026-06-01".to_owned(),
            ..Exclusion::default()
        }
    }

    #[test]
    fn a_confirmed_key_is_usable_once_its_host_presents_it() {
        let mut list = sample_list();
        confirm(&mut list, B, "a", 10);
        assert_eq!(Trust::of(&list, TrustPolicy::All).recipient_key("a"), None);

        present_key(&mut list, "a", 10);
        assert_eq!(
            Trust::of(&list, TrustPolicy::Excluding(&theft_exclusion())).recipient_key("a"),
            Some(key(10))
        );
        assert_eq!(Trust::of(&list, TrustPolicy::FirstHand).recipient_key("a"), None);
    }

    #[test]
    fn excluding_a_stolen_host_voids_its_confirmations_transitively() {
        for by in [NEWCOMER, 30] {
            let mut list = sample_list();
            confirm(&mut list, THIEF, "thief", 30);
            confirm(&mut list, by, "a", 10);
            confirm(&mut list, 10, "b", 20);
            present_key(&mut list, "b", 20);

            assert_eq!(
                Trust::of(&list, TrustPolicy::All).recipient_key("b"),
                Some(key(20))
            );
            assert!(
                Trust::of(&list, TrustPolicy::All)
                    .sender_keys("a")
                    .contains(&key(A))
            );

            let trust = Trust::of(&list, TrustPolicy::Excluding(&theft_exclusion()));
            assert_eq!(
                (trust.recipient_key("a"), trust.recipient_key("b")),
                (Some(key(A)), None)
            );
            assert_eq!(trust.stolen.keys().collect::<Vec<_>>(), [&key(THIEF), &key(30)]);
        }
    }

    #[test]
    fn a_voided_confirmation_stays_void_after_the_rotation() {
        let mut list = sample_list();
        let id = confirm(&mut list, NEWCOMER, "a", 10);
        add_statement(&mut list, B, Claim::Void(id));
        assert_eq!(Trust::of(&list, TrustPolicy::All).key("a"), Some(key(A)));
    }

    #[test]
    fn a_stolen_host_taints_its_clone_but_not_a_host_that_it_impersonates() {
        let mut list = sample_list();
        present_key(&mut list, "thief", A);
        confirm(&mut list, THIEF, "thief", A);
        add(&mut list, "clone", key(THIEF), "2026-03-01");

        let trust = Trust::of(&list, TrustPolicy::Excluding(&theft_exclusion()));
        assert_eq!(
            (trust.recipient_key("a"), trust.recipient_key("clone")),
            (Some(key(A)), None)
        );
    }

    #[test]
    fn renewing_a_host_key_retires_the_old_one() {
        let mut list = sample_list();
        confirm(&mut list, A, "a", 10);
        confirm(&mut list, A, "a", 11);

        let trust = Trust::of(&list, TrustPolicy::All);
        assert_eq!(
            (trust.key("a"), trust.sender_keys("a")),
            (Some(key(10)), vec![key(10)])
        );
        assert_eq!(trust.recipient_key("a"), None);
    }

    #[test]
    fn revoking_a_host_keeps_the_revocations_it_issued_and_reinstates_those_it_lifted() {
        let mut list = sample_list();
        let id = add_statement(&mut list, A, Claim::Revoke(key(THIEF)));
        let is_revoked = |list: &HostList| Trust::of(list, TrustPolicy::All).sender_keys("thief").is_empty();

        add_statement(&mut list, THIEF, Claim::Restore(id));
        add_statement(&mut list, B, Claim::Revoke(key(A)));
        assert!(is_revoked(&list));

        add_statement(&mut list, NEWCOMER, Claim::Restore(id));
        assert!(!is_revoked(&list));

        add_statement(&mut list, B, Claim::Revoke(key(NEWCOMER)));
        assert!(is_revoked(&list));
    }

    #[test]
    fn replayed_and_outdated_statements_are_not_stored() {
        let mut list = sample_list();
        confirm(&mut list, B, "a", 10);
        let first = list.entries[0].statement.clone();
        confirm(&mut list, B, "a", 11);
        present_key(&mut list, "a", 11);

        let trust = Trust::of(&list, TrustPolicy::All);
        assert!(!trust.should_store(key(B), &first) && !trust.should_store(key(THIEF), &first));
        assert!(trust.should_store(key(THIEF), &list.entries[1].statement));
        assert!(!trust.should_store(key(B), &list.entries[1].statement));
    }

    #[test]
    fn an_excluded_host_is_not_admitted_even_if_it_is_trusted_and_predates_the_theft() {
        let mut theft = theft_exclusion();
        theft.trusted.insert("thief".to_owned());
        assert!(!theft.admits("thief", "2026-03-01"));
    }

    #[test]
    fn a_renewed_key_needs_no_other_hosts_confirmation() {
        let mut list = sample_list();
        confirm(&mut list, A, "a", 10);
        assert_eq!(Trust::of(&list, TrustPolicy::FirstHand).key("a"), Some(key(10)));
    }

    #[test]
    fn a_key_that_the_operator_has_replaced_gets_no_token_and_leads_no_rotation() {
        let mut list = sample_list();
        confirm(&mut list, B, "a", 10);
        list.entries[0].serial = 1;

        let trust = Trust::of(&list, TrustPolicy::All);
        assert_eq!(trust.token_key("a"), None);
        assert_eq!(trust.sender_keys("a"), [key(10)]);
    }

    #[test]
    fn a_confirmation_of_a_hosts_first_seen_key_is_not_stored() {
        let statement = Statement::parse(&format!("confirms 1 {} {} a", key(A), key(10))).unwrap();
        assert!(!Trust::of(&sample_list(), TrustPolicy::All).should_store(key(B), &statement));
    }

    #[test]
    fn the_limits_on_stored_statements_do_not_block_another_hosts_revocation() {
        let void = Statement {
            id: u64::MAX,
            claim: Claim::Void(0),
        };
        let revocation = Statement {
            id: u64::MAX,
            claim: Claim::Revoke(key(THIEF)),
        };

        for (count, has_room_for_others) in [(MAX_STATEMENTS_PER_HOST, true), (MAX_STATEMENTS, false)] {
            let mut list = sample_list();
            add_statement(&mut list, THIEF, Claim::Void(0));
            list.entries.resize(count, list.entries[0].clone());

            let trust = Trust::of(&list, TrustPolicy::All);
            assert!(!trust.should_store(key(THIEF), &void));
            assert_eq!(trust.should_store(key(A), &void), has_room_for_others);
            assert!(trust.should_store(key(A), &revocation));
        }
    }

    #[test]
    fn a_host_added_since_the_theft_gains_no_trust_by_renewing_its_key() {
        let mut list = sample_list();
        confirm(&mut list, NEWCOMER, "young", 40);
        confirm(&mut list, 40, "a", 10);

        assert_eq!(Trust::of(&list, TrustPolicy::All).key("a"), Some(key(10)));
        assert_eq!(
            Trust::of(&list, TrustPolicy::Excluding(&theft_exclusion())).key("a"),
            Some(key(A))
        );
    }
}
