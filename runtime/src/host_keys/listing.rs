//! Describes each host for an operator, and finds what would break a rotation that excludes a stolen host.

use std::collections::{BTreeMap, BTreeSet};

use fyrd_keys::HostId;

use super::Members;
use super::list::{HostList, PresentedKey};
use super::statement::StoredStatement;
use super::trust::{Trust, TrustPolicy};
use fyrd_core::serf::MemberStatus;

/// The trust status of a host's key, which decides whether a cluster key may be sealed for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyState {
    /// The host's key is trusted.
    Trusted,
    /// The host has presented a key other than its trusted one.
    Changed,
    /// The host's key is revoked.
    Revoked,
    /// The host shares its key with a host that the rotation excludes.
    Stolen,
    /// The host has no host key.
    NoKey,
    /// The host has not presented a key yet.
    #[default]
    Unknown,
}

impl KeyState {
    /// The value in RPC and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            KeyState::Trusted => "trusted",
            KeyState::Changed => "changed",
            KeyState::Revoked => "revoked",
            KeyState::Stolen => "stolen",
            KeyState::NoKey => "no-key",
            KeyState::Unknown => "unknown",
        }
    }
}

/// One row of `fyrd keys hosts`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedHost {
    /// The name of the host.
    pub name: String,
    /// The key on record for the host: its first one, or the last confirmed one.
    pub key: Option<HostId>,
    /// The day on which the host's first key was learned.
    pub day: String,
    /// The last day on which the host was alive; empty if that is not known.
    pub last_seen: String,
    /// The trust status of the host's key.
    pub state: KeyState,
    /// The host that has confirmed the key, and the day of receipt. `None` for a first key.
    pub confirmed: Option<(String, String)>,
    /// The reason for the state, or a warning.
    pub remark: String,
    /// True for the agent's own host.
    pub is_own: bool,
    /// True if the host is not alive, and has left the cluster or was removed from it.
    pub has_left: bool,
}

/// All hosts that are alive or whose keys are known.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// The hosts, by name.
    pub hosts: Vec<ListedHost>,
    /// What an operator must fix so that a rotation after a theft reaches all live hosts. Recently learned keys and
    /// members without a host key are not reported.
    pub problems: Vec<String>,
    /// One line for each revoked key.
    pub revocations: Vec<String>,
}

/// Builds a [`Listing`] from the `known-hosts` file and the member list.
pub(super) struct ListingBuilder<'v> {
    list: &'v HostList,
    members: &'v Members,
    trust: Trust<'v>,
    own_name: &'v str,
    own_key: HostId,
    /// The hosts that have presented each key.
    hosts_by_key: BTreeMap<HostId, Vec<&'v str>>,
}

impl<'v> ListingBuilder<'v> {
    pub fn new(
        list: &'v HostList,
        members: &'v Members,
        own: (&'v str, HostId),
        basis: TrustPolicy<'_>,
    ) -> ListingBuilder<'v> {
        ListingBuilder::of(
            list.first_keys.iter().map(|(name, _)| name),
            list,
            members,
            own,
            basis,
        )
    }

    /// The number of [problems](Listing::problems). Only live hosts have or cause any, so former members are skipped.
    pub fn count_problems(list: &'v HostList, members: &'v Members, own: (&'v str, HostId)) -> usize {
        let names = || members.keys().map(|name| &**name);
        let listed = names().filter(|name| list.first_keys.get(name).is_some());
        let view = ListingBuilder::of(listed, list, members, own, TrustPolicy::All);
        names()
            .filter(|name| view.is_problem(&view.describe(name)))
            .count()
    }

    /// Creates a builder that indexes only the keys of the hosts in `names`.
    fn of(
        names: impl Iterator<Item = &'v str>,
        list: &'v HostList,
        members: &'v Members,
        (own_name, own_key): (&'v str, HostId),
        basis: TrustPolicy<'_>,
    ) -> ListingBuilder<'v> {
        let mut hosts_by_key: BTreeMap<HostId, Vec<&str>> = BTreeMap::from([(own_key, vec![own_name])]);
        for name in names.filter(|name| *name != own_name) {
            if let Some(key) = list.presented_key(name) {
                hosts_by_key.entry(key).or_default().push(name);
            }
        }

        ListingBuilder {
            list,
            members,
            trust: Trust::of(list, basis),
            own_name,
            own_key,
            hosts_by_key,
        }
    }

    pub fn listing(&self) -> Listing {
        let live = self
            .members
            .keys()
            .map(|name| &**name)
            .filter(|name| self.is_alive(name));
        let known = self.list.first_keys.iter().map(|(name, _)| name);
        let names: BTreeSet<&str> = known.chain(live).chain([self.own_name]).collect();
        let hosts: Vec<ListedHost> = names.into_iter().map(|name| self.describe(name)).collect();

        let problems = hosts
            .iter()
            .filter(|host| self.is_problem(host))
            .map(|host| format!("{}: {}", host.name, host.remark));
        let revocations = self.trust.revoked.iter().filter_map(|(key, entries)| {
            let fingerprint = key.fingerprint();
            let entry = entries.first()?;
            Some(format!(
                "{fingerprint} of {}, {}",
                self.name_of_key_holder(*key),
                self.describe_revocation(entry)
            ))
        });

        Listing {
            problems: problems.collect(),
            revocations: revocations.collect(),
            hosts,
        }
    }

    /// The key of a host, if it is trusted and no other host has presented it.
    pub fn unshared_key(&self, name: &str) -> Option<HostId> {
        let is_unshared = |key: &HostId| self.hosts_by_key.get(key).is_some_and(|names| names.len() == 1);
        self.trust.recipient_key(name).filter(is_unshared)
    }

    fn is_problem(&self, host: &ListedHost) -> bool {
        match host.state {
            _ if !self.is_alive(&host.name) => false,
            KeyState::Trusted => self.live_host_with_same_key(&host.name, host.key).is_some(),
            KeyState::NoKey => false,
            KeyState::Changed | KeyState::Revoked | KeyState::Stolen | KeyState::Unknown => true,
        }
    }

    fn describe(&self, name: &str) -> ListedHost {
        let is_own = name == self.own_name;
        let key = if is_own {
            Some(self.own_key)
        } else {
            self.trust.key(name)
        };
        let (state, remark) = self.key_state_and_remark(name, key, is_own);
        let first = if is_own {
            None
        } else {
            self.list.first_keys.get(name)
        };
        let seen = self.list.seen.get(name);
        let confirmed = if is_own {
            None
        } else {
            self.trust.confirmation(name)
        };

        ListedHost {
            name: name.to_owned(),
            key,
            day: first.map_or_default(|host| host.day.clone()),
            last_seen: seen.map_or_default(|seen| seen.day.to_string()),
            state,
            confirmed: confirmed.map(|entry| (self.sender(entry, name), entry.day.clone())),
            remark,
            is_own,
            has_left: seen.is_some_and(|seen| seen.has_left),
        }
    }

    fn key_state_and_remark(&self, name: &str, key: Option<HostId>, is_own: bool) -> (KeyState, String) {
        if !is_own
            && self
                .list
                .seen
                .get(name)
                .is_some_and(|seen| seen.presented == PresentedKey::NoKey)
        {
            let remark = "cannot take part: it runs Serf, or has nowhere to keep a host key";
            return (KeyState::NoKey, remark.to_owned());
        }

        let Some(key) = key else {
            if !fyrd_keys::KnownHosts::can_list(name) {
                return (
                    KeyState::NoKey,
                    "cannot take part: its name does not fit into the list".to_owned(),
                );
            }
            if self.list.has_invalid_line(name) {
                return (KeyState::Unknown, "its line in known-hosts is invalid".to_owned());
            }
            return (KeyState::Unknown, "no answer yet".to_owned());
        };

        let presented = if is_own {
            key
        } else {
            self.list.presented_key(name).unwrap_or(key)
        };
        let revocation = self
            .trust
            .revoked
            .get(&presented)
            .and_then(|entries| entries.first());
        if let Some(entry) = revocation {
            (KeyState::Revoked, self.describe_revocation(entry))
        } else if presented != key {
            let mut remark = format!(
                "has another key now, {}, which is not trusted",
                presented.fingerprint()
            );
            // The row shows the old key's fingerprint, and `keys trust` with that one lifts the revocation.
            if self.trust.revoked.contains_key(&key) {
                remark += "; the old one is revoked";
            }
            (KeyState::Changed, remark)
        } else if let Some(stolen) = self.trust.stolen.get(&key) {
            (KeyState::Stolen, format!("has the key of {stolen}"))
        } else if self.is_alive(name)
            && let Some(other) = self.live_host_with_same_key(name, Some(key))
        {
            (KeyState::Trusted, format!("has the key of {other}"))
        } else if is_own {
            (KeyState::Trusted, "this host".to_owned())
        } else {
            (
                KeyState::Trusted,
                if self.is_alive(name) { "" } else { "away" }.to_owned(),
            )
        }
    }

    fn is_alive(&self, name: &str) -> bool {
        self.members.get(name) == Some(&MemberStatus::Alive)
    }

    /// Another live host with the same key. An offline one is ignored, because it is usually the same host before a
    /// rename.
    fn live_host_with_same_key(&self, name: &str, key: Option<HostId>) -> Option<&str> {
        let mut hosts_by_key = self.hosts_by_key.get(&key?)?.iter().copied();
        hosts_by_key.find(|other| *other != name && self.is_alive(other))
    }

    fn name_of_key_holder(&self, key: HostId) -> &str {
        let first = || {
            self.list
                .first_keys
                .iter()
                .find(|(_, host)| host.id == key)
                .map(|(name, _)| name)
        };
        let current = self
            .hosts_by_key
            .get(&key)
            .and_then(|names| names.first().copied());
        current.or_else(first).unwrap_or("an unknown host")
    }

    /// The sender of a statement about the host `subject`.
    fn sender(&self, entry: &StoredStatement, subject: &str) -> String {
        match entry {
            _ if entry.is_own() => self.own_name,
            _ if entry.is_renewal() => subject,
            _ => self.name_of_key_holder(entry.by),
        }
        .to_owned()
    }

    fn describe_revocation(&self, entry: &StoredStatement) -> String {
        format!("revoked on {} by {}", entry.day, self.sender(entry, ""))
    }
}

#[cfg(test)]
mod tests {
    use super::super::list::tests::{add, key};
    use super::super::statement::Statement;
    use super::super::trust::Exclusion;
    use super::*;

    const DAY: &str = "2026-03-01";

    fn present_key(list: &mut HostList, name: &str, number: u32) {
        list.seen_mut(name, DAY.parse().unwrap()).presented = PresentedKey::Other(key(number));
    }

    /// Stores a statement whose author has the key `by`. `serial` is 0 unless the author is the local host.
    fn store(list: &mut HostList, by: u32, serial: u64, statement: &str) {
        list.entries.push(StoredStatement {
            day: DAY.to_owned(),
            by: key(by),
            serial,
            statement: Statement::parse(statement).unwrap(),
        });
    }

    fn alive(names: &[&str]) -> Members {
        names
            .iter()
            .map(|name| ((*name).into(), MemberStatus::Alive))
            .collect()
    }

    fn listing(list: &HostList, members: &Members, basis: TrustPolicy<'_>) -> Listing {
        ListingBuilder::new(list, members, ("own", key(0)), basis).listing()
    }

    #[test]
    fn the_listing_shows_each_key_state_and_flags_only_live_hosts() {
        let mut list = HostList::default();
        for (name, number) in [
            ("changed", 1),
            ("clone 1", 2),
            ("clone 2", 2),
            ("healthy", 3),
            ("offline", 3),
            ("offline and changed", 4),
            ("revoked", 5),
        ] {
            add(&mut list, name, key(number), DAY);
        }
        present_key(&mut list, "changed", 10);
        present_key(&mut list, "offline and changed", 10);
        list.seen_mut("serf", DAY.parse().unwrap()).presented = PresentedKey::NoKey;
        list.invalid.push((1, format!("x {} mistyped", key(6))));
        store(&mut list, 3, 0, &format!("revokes 1 {}", key(5)));
        let mut members = alive(&[
            " space", "changed", "clone 1", "clone 2", "healthy", "mistyped", "new", "own", "revoked", "serf",
        ]);
        members.insert("failed without a key".into(), MemberStatus::Failed);

        let changed = format!(
            "has another key now, {}, which is not trusted",
            key(10).fingerprint()
        );
        let no_key = "cannot take part: it runs Serf, or has nowhere to keep a host key";
        let expected = [
            (
                " space",
                KeyState::NoKey,
                "cannot take part: its name does not fit into the list",
            ),
            ("changed", KeyState::Changed, &changed),
            ("clone 1", KeyState::Trusted, "has the key of clone 2"),
            ("clone 2", KeyState::Trusted, "has the key of clone 1"),
            ("healthy", KeyState::Trusted, ""),
            (
                "mistyped",
                KeyState::Unknown,
                "its line in known-hosts is invalid",
            ),
            ("new", KeyState::Unknown, "no answer yet"),
            ("offline", KeyState::Trusted, "away"),
            ("offline and changed", KeyState::Changed, &changed),
            ("own", KeyState::Trusted, "this host"),
            ("revoked", KeyState::Revoked, "revoked on 2026-03-01 by healthy"),
            ("serf", KeyState::NoKey, no_key),
        ];

        let listing = listing(&list, &members, TrustPolicy::All);

        let rows = listing
            .hosts
            .iter()
            .map(|host| (&*host.name, host.state, &*host.remark));
        assert_eq!(rows.collect::<Vec<_>>(), expected);
        let problems = listing
            .problems
            .iter()
            .map(|problem| problem.split_once(':').unwrap().0);
        assert!(problems.eq(["changed", "clone 1", "clone 2", "mistyped", "new", "revoked"]));
        assert_eq!(
            ListingBuilder::count_problems(&list, &members, ("own", key(0))),
            6
        );
        let revocation = format!("{} of revoked, revoked on {DAY} by healthy", key(5).fingerprint());
        assert_eq!(listing.revocations, [revocation]);
    }

    #[test]
    fn a_new_host_with_a_stolen_ones_name_is_listed_with_the_old_key_marked_as_revoked() {
        let mut list = HostList::default();
        add(&mut list, "b", key(1), DAY);
        store(&mut list, 0, 1, &format!("revokes 1 {}", key(1)));
        present_key(&mut list, "b", 2);

        let host = listing(&list, &alive(&["b"]), TrustPolicy::All).hosts.remove(0);

        assert_eq!((host.key, host.state), (Some(key(1)), KeyState::Changed));
        assert!(host.remark.ends_with("; the old one is revoked"), "{host:?}");
    }

    #[test]
    fn a_clone_of_an_excluded_host_is_listed_as_stolen() {
        let mut list = HostList::default();
        add(&mut list, "clone", key(1), DAY);
        add(&mut list, "thief", key(1), DAY);
        let theft = Exclusion {
            without: ["thief".to_owned()].into(),
            ..Exclusion::default()
        };

        let listing = listing(&list, &alive(&["clone"]), TrustPolicy::Excluding(&theft));

        assert_eq!(listing.hosts[0].state, KeyState::Stolen);
        assert_eq!(listing.problems, ["clone: has the key of thief"]);
    }

    #[test]
    fn a_confirmed_key_is_listed_with_the_host_that_has_confirmed_it() {
        // This host has made its confirmation with a former key, and "b" has renewed its key twice.
        for (by, serial, replaces, sender) in [(9, 1, 10, "own"), (10, 0, 10, "b"), (2, 0, 10, "c")] {
            let mut list = HostList::default();
            add(&mut list, "b", key(1), DAY);
            add(&mut list, "c", key(2), DAY);
            store(&mut list, 1, 0, &format!("confirms 1 {} {} b", key(10), key(1)));
            store(
                &mut list,
                by,
                serial,
                &format!("confirms 2 {} {} b", key(11), key(replaces)),
            );
            present_key(&mut list, "b", 11);

            let host = listing(&list, &alive(&[]), TrustPolicy::All).hosts.remove(0);
            assert_eq!((host.key, host.state), (Some(key(11)), KeyState::Trusted));
            assert_eq!(host.confirmed, Some((sender.to_owned(), DAY.to_owned())));
        }
    }

    #[test]
    fn the_records_about_this_host_in_a_copied_list_are_ignored() {
        let mut list = HostList::default();
        add(&mut list, "own", key(1), DAY);
        store(&mut list, 1, 0, &format!("confirms 1 {} {} own", key(2), key(1)));
        present_key(&mut list, "own", 2);
        add(&mut list, "other", key(2), DAY);

        let listing = listing(&list, &alive(&["own", "other"]), TrustPolicy::All);

        let own = &listing.hosts[1];
        assert_eq!((own.key, own.state), (Some(key(0)), KeyState::Trusted));
        assert_eq!((&*own.day, &own.confirmed), ("", &None));
        assert!(listing.problems.is_empty(), "{:?}", listing.problems);
    }
}
