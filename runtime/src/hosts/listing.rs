//! Describes each host for an operator, and finds what would break a rotation that excludes a stolen host.

use std::collections::{BTreeMap, BTreeSet};

use fyrd_keys::HostId;

use super::Members;
use super::list::{Answer, List};
use super::statement::Entry;
use super::trust::{Basis, Trust};
use fyrd_core::serf::MemberStatus;

/// Whether a host can get a sealed key, or why not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyState {
    /// Its key counts.
    Trusted,
    /// It has answered with another key than the one that counts.
    Changed,
    /// Its key is revoked.
    Revoked,
    /// It has the key of a host that the rotation excludes.
    Stolen,
    /// It has no host key.
    NoKey,
    /// It has not answered yet.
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

/// A host in the list for an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedHost {
    /// The name of the host.
    pub name: String,
    /// The key that counts.
    pub key: Option<HostId>,
    /// The day on which the host's first key was learned.
    pub day: String,
    /// The last day on which the host was alive; empty if that is not known.
    pub last_seen: String,
    /// Whether it can get a sealed key.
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
    /// What an operator has to fix before a rotation after a theft reaches all live hosts. Young keys and members
    /// without a host key do not count.
    pub problems: Vec<String>,
    /// One line for each revoked key.
    pub revocations: Vec<String>,
}

/// What a listing is made from.
pub(super) struct View<'v> {
    list: &'v List,
    members: &'v Members,
    trust: Trust<'v>,
    own: (&'v str, HostId),
    /// The hosts that have answered with each key.
    holders: BTreeMap<HostId, Vec<&'v str>>,
}

impl<'v> View<'v> {
    pub fn new(list: &'v List, members: &'v Members, own: (&'v str, HostId), basis: Basis<'_>) -> View<'v> {
        View::of(list.first.iter().map(|(name, _)| name), list, members, own, basis)
    }

    /// The number of [problems](Listing::problems). Only live hosts have or cause any, so the others cost nothing here.
    pub fn count_problems(list: &'v List, members: &'v Members, own: (&'v str, HostId)) -> usize {
        let names = || members.keys().map(|name| &**name);
        let listed = names().filter(|name| list.first.get(name).is_some());
        let view = View::of(listed, list, members, own, Basis::All);
        names()
            .filter(|name| view.is_problem(&view.describe(name)))
            .count()
    }

    /// A view that knows the keys of only these hosts.
    fn of(
        names: impl Iterator<Item = &'v str>,
        list: &'v List,
        members: &'v Members,
        own: (&'v str, HostId),
        basis: Basis<'_>,
    ) -> View<'v> {
        let mut holders: BTreeMap<HostId, Vec<&str>> = BTreeMap::from([(own.1, vec![own.0])]);
        for name in names.filter(|name| *name != own.0) {
            if let Some(key) = list.presented(name) {
                holders.entry(key).or_default().push(name);
            }
        }
        View {
            list,
            members,
            trust: Trust::of(list, basis),
            own,
            holders,
        }
    }

    pub fn listing(&self) -> Listing {
        let live = self
            .members
            .keys()
            .map(|name| &**name)
            .filter(|name| self.is_alive(name));
        let known = self.list.first.iter().map(|(name, _)| name);
        let names: BTreeSet<&str> = known.chain(live).chain([self.own.0]).collect();
        let hosts: Vec<ListedHost> = names.into_iter().map(|name| self.describe(name)).collect();
        let problems = hosts
            .iter()
            .filter(|host| self.is_problem(host))
            .map(|host| format!("{}: {}", host.name, host.remark));
        let revocations = self.trust.revoked.iter().filter_map(|(key, entries)| {
            let (fingerprint, entry) = (key.fingerprint(), entries.first()?);
            Some(format!(
                "{fingerprint} of {}, {}",
                self.holder(*key),
                self.revoked(entry)
            ))
        });
        Listing {
            problems: problems.collect(),
            revocations: revocations.collect(),
            hosts,
        }
    }

    /// The key of a host, if it counts and no other host has it.
    pub fn unshared(&self, name: &str) -> Option<HostId> {
        let is_unshared = |key: &HostId| self.holders.get(key).is_some_and(|names| names.len() == 1);
        self.trust.recipient(name).filter(is_unshared)
    }

    fn is_problem(&self, host: &ListedHost) -> bool {
        match host.state {
            _ if !self.is_alive(&host.name) => false,
            KeyState::Trusted => self.live_twin(&host.name, host.key).is_some(),
            KeyState::NoKey => false,
            KeyState::Changed | KeyState::Revoked | KeyState::Stolen | KeyState::Unknown => true,
        }
    }

    fn describe(&self, name: &str) -> ListedHost {
        let is_own = name == self.own.0;
        let key = if is_own {
            Some(self.own.1)
        } else {
            self.trust.key(name)
        };
        let (state, remark) = self.judge(name, key, is_own);
        let (first, seen) = (self.list.first.get(name), self.list.seen.get(name));
        let confirmed = self.trust.confirmation(name).filter(|_| !is_own);
        ListedHost {
            name: name.to_owned(),
            key,
            day: first
                .filter(|_| !is_own)
                .map(|host| host.day.clone())
                .unwrap_or_default(),
            last_seen: seen.map(|seen| seen.day.to_string()).unwrap_or_default(),
            state,
            confirmed: confirmed.map(|entry| (self.sender(entry, name), entry.day.clone())),
            remark,
            is_own,
            has_left: seen.is_some_and(|seen| seen.has_left),
        }
    }

    fn judge(&self, name: &str, key: Option<HostId>, is_own: bool) -> (KeyState, String) {
        if !is_own
            && self
                .list
                .seen
                .get(name)
                .is_some_and(|seen| seen.answer == Answer::NoKey)
        {
            let remark = "cannot take part: it runs Serf or an older Fyrd, or has no keyring_file";
            return (KeyState::NoKey, remark.to_owned());
        }
        let Some(key) = key else {
            return match fyrd_keys::KnownHosts::can_list(name) {
                true if self.list.is_mistyped(name) => {
                    (KeyState::Unknown, "its line in known-hosts is invalid".to_owned())
                }
                true => (KeyState::Unknown, "no answer yet".to_owned()),
                false => (
                    KeyState::NoKey,
                    "cannot take part: its name does not fit into the list".to_owned(),
                ),
            };
        };
        let presented = self.list.presented(name).filter(|_| !is_own).unwrap_or(key);
        let revocation = self
            .trust
            .revoked
            .get(&presented)
            .and_then(|entries| entries.first());
        if let Some(entry) = revocation {
            (KeyState::Revoked, self.revoked(entry))
        } else if presented != key {
            let remark = format!(
                "has another key now, {}, which is not trusted",
                presented.fingerprint()
            );
            (KeyState::Changed, remark)
        } else if let Some(stolen) = self.trust.stolen.get(&key) {
            (KeyState::Stolen, format!("has the key of {stolen}"))
        } else if let Some(twin) = self.live_twin(name, Some(key)).filter(|_| self.is_alive(name)) {
            (KeyState::Trusted, format!("has the key of {twin}"))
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

    /// Another live host with the same key. One that is gone is usually the same host before a rename.
    fn live_twin(&self, name: &str, key: Option<HostId>) -> Option<&str> {
        let mut holders = self.holders.get(&key?)?.iter().copied();
        holders.find(|other| *other != name && self.is_alive(other))
    }

    fn holder(&self, key: HostId) -> &str {
        let first = || {
            self.list
                .first
                .iter()
                .find(|(_, host)| host.id == key)
                .map(|(name, _)| name)
        };
        let current = self.holders.get(&key).and_then(|names| names.first().copied());
        current.or_else(first).unwrap_or("an unknown host")
    }

    /// The sender of a statement about the host `subject`.
    fn sender(&self, entry: &Entry, subject: &str) -> String {
        match entry {
            _ if entry.is_own() => self.own.0,
            _ if entry.is_renewal() => subject,
            _ => self.holder(entry.by),
        }
        .to_owned()
    }

    fn revoked(&self, entry: &Entry) -> String {
        format!("revoked on {} by {}", entry.day, self.sender(entry, ""))
    }
}
