//! An index of the live members by site, which is the value of a tag such as the data centre. It is updated
//! incrementally, so an update costs the same in a cluster of any size.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::sorted::SortedSet;
use super::{Facts, NodeId};
use crate::wire::{GUEST, decode_tags};

/// The live hosts of one site.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    pub ids: SortedSet<NodeId>,
    addrs: SortedSet<(SocketAddr, NodeId)>,
}

impl Hosts {
    /// Returns true if one of the hosts announces this address.
    pub fn has_address(&self, addr: SocketAddr) -> bool {
        let next = self.addrs.first_from(&(addr, NodeId::FIRST));
        next.is_some_and(|(found, _)| found == addr)
    }
}

/// The hosts of each site by its name. Those without a site have the empty name. No entry is empty.
pub type HostsBySite = BTreeMap<Arc<str>, Arc<Hosts>>;

/// Groups the live members by the value of a tag.
#[derive(Clone, Debug)]
pub(super) struct SiteIndex {
    pub tag: Arc<str>,
    pub sites: HostsBySite,
    /// The members that may have changed since the last update, each with the facts under which it is still
    /// indexed.
    pending: BTreeMap<NodeId, Option<Arc<Facts>>>,
}

impl SiteIndex {
    pub fn new(tag: &str) -> SiteIndex {
        SiteIndex {
            tag: tag.into(),
            sites: BTreeMap::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Marks a member as about to change. `facts` are its current ones, or `None` if it is not live.
    pub fn mark_changing(&mut self, id: NodeId, facts: Option<&Arc<Facts>>) {
        self.pending.entry(id).or_insert_with(|| facts.cloned());
    }

    /// Applies the pending changes. Returns the ids of the members that have joined, gone or changed their
    /// facts, in ascending order.
    pub fn update<'a>(&mut self, live: impl Fn(NodeId) -> Option<&'a Arc<Facts>>) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for (id, before) in std::mem::take(&mut self.pending) {
            let after = live(id);
            if before.as_ref() == after {
                continue;
            }
            changed.push(id);
            if let Some(facts) = before {
                self.remove(id, &facts);
            }
            if let Some(facts) = after {
                let hosts = Arc::make_mut(self.sites.entry(site_of(&self.tag, facts)).or_default());
                hosts.ids.insert(id);
                hosts.addrs.insert((facts.socket(), id));
            }
        }
        changed
    }

    fn remove(&mut self, id: NodeId, facts: &Facts) {
        let site = site_of(&self.tag, facts);
        let Some(hosts) = self.sites.get_mut(&site).map(Arc::make_mut) else {
            return;
        };
        hosts.ids.remove(&id);
        hosts.addrs.remove(&(facts.socket(), id));
        if hosts.ids.len() == 0 {
            self.sites.remove(&site);
        }
    }
}

/// The name of the site of the host with these facts; empty if it has none. A guest (a host behind NAT) has
/// none: its packets take a detour through a gateway, and when the gateway restarts, the guest is silent for
/// some seconds.
pub fn site_of(tag: &str, facts: &Facts) -> Arc<str> {
    let tags = decode_tags(&facts.meta);
    let is_guest = tags.iter().any(|(name, _)| name == GUEST);
    let site = tags.iter().find(|(name, _)| name == tag && !is_guest);
    site.map_or_default(|(_, site)| Arc::from(&**site))
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::swim::members::{Members, State};
    use crate::swim::testing::record;
    use crate::wire::encode_tags;

    #[test]
    fn the_site_index_stays_correct_through_joins_failures_moves_and_reused_ids() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut members = Members::new(1);
        for step in 0..2000 {
            let id = members.at(rng.random_range(0..=members.len()));
            match id.and_then(|id| members.get_mut(id)) {
                Some(known) if step % 3 == 0 => {
                    known.state = [State::Alive, State::Suspect, State::Dead][rng.random_range(0..3)];
                }
                Some(known) if step % 3 == 1 => {
                    let mut meta = Vec::new();
                    encode_tags([("dc", ["", "a", "b"][rng.random_range(0..3)])], &mut meta);
                    let facts = Arc::make_mut(&mut known.facts);
                    facts.meta = meta.into();
                    facts.port = rng.random();
                }
                _ if step % 50 == 2 => members.retain(|record| !record.state.is_gone()),
                _ => {
                    members.insert(record(step), 0);
                }
            }

            if step % 7 > 0 {
                continue;
            }
            members.update_sites("dc");

            let mut expected = Vec::new();
            for record in members.iter().filter(|record| !record.state.is_gone()) {
                let id = members.find(&record.facts.name).unwrap();
                expected.push((site_of("dc", &record.facts), record.facts.socket(), id));
            }
            expected.sort();

            let mut found = Vec::new();
            for (site, hosts) in members.sites() {
                assert!(hosts.ids.len() > 0 && hosts.ids.len() == hosts.addrs.len());
                assert!(hosts.addrs.iter().all(|(_, id)| hosts.ids.contains(&id)));
                found.extend(hosts.addrs.iter().map(|(addr, id)| (Arc::clone(site), addr, id)));
            }
            assert_eq!(found, expected, "step {step}");
        }
    }

    #[test]
    fn a_new_incarnation_or_a_suspicion_does_not_change_the_site_index() {
        let mut members = Members::new(1);
        let ids = [0, 1].map(|number| members.insert(record(number), 0));
        assert_eq!(members.update_sites("dc"), ids);
        let record = members.get_mut(ids[1]).unwrap();
        record.incarnation = 9;
        record.state = State::Suspect;
        assert_eq!(members.update_sites("dc"), []);
        members.get_mut(ids[1]).unwrap().state = State::Left;
        assert_eq!(members.update_sites("dc"), [ids[1]]);
    }
}
