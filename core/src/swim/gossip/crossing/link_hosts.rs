//! Chooses the two hosts of a site that forward broadcasts to another site. All members choose the same ones.

use std::sync::Arc;

use crate::hash::stable_hash;
use crate::swim::members::site_index::Hosts;
use crate::swim::members::{Members, NodeId};

/// The name of a site, and its live hosts.
pub(super) type NamedSite<'a> = (&'a Arc<str>, &'a Arc<Hosts>);

/// The two hosts of `site` that serve its link to the site `other`, chosen by rendezvous hashing.
#[derive(Debug)]
pub(super) struct LinkHosts {
    site: Arc<str>,
    other: Arc<str>,
    /// At most two hosts with their hashes, the lowest first.
    lowest: Vec<(u64, NodeId)>,
}

impl LinkHosts {
    /// Finds the link hosts. `known` are the results from before the members in `changed` changed. The whole
    /// site is searched only if the link is new, or if one of its link hosts has changed.
    pub fn find(
        members: &Members,
        (site, hosts): NamedSite<'_>,
        other: &Arc<str>,
        known: &[LinkHosts],
        changed: &[NodeId],
    ) -> LinkHosts {
        let mut link_hosts = LinkHosts {
            site: Arc::clone(site),
            other: Arc::clone(other),
            lowest: Vec::new(),
        };

        let is_valid = |known: &&LinkHosts| {
            let stays = |(_, id): &(u64, NodeId)| changed.binary_search(id).is_err();
            (&known.site, &known.other) == (site, other) && known.lowest.iter().all(stays)
        };
        if let Some(known) = known.iter().find(is_valid) {
            link_hosts.lowest.clone_from(&known.lowest);
            let new = changed.iter().filter(|id| hosts.ids.contains(id));
            for &id in new {
                link_hosts.consider_host(members, id);
            }
        } else {
            for id in hosts.ids.iter() {
                link_hosts.consider_host(members, id);
            }
        }
        link_hosts
    }

    fn consider_host(&mut self, members: &Members, id: NodeId) {
        if let Some(record) = members.get(id) {
            let hash = stable_hash([self.other.as_bytes(), record.facts.name.as_bytes()]);
            self.lowest.push((hash, id));
            self.lowest.sort_unstable();
            self.lowest.truncate(2);
        }
    }

    /// The sender and the watcher. The only host of a site has both roles.
    pub fn roles(&self) -> Option<[NodeId; 2]> {
        let &(_, sender) = self.lowest.first()?;
        let &(_, watcher) = self.lowest.last()?;
        Some([sender, watcher])
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::swim::members::State;
    use crate::swim::testing::record;

    #[test]
    fn incremental_selection_of_inter_site_forwarders_matches_a_full_search() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut members = Members::new(1);
        let ids: Vec<NodeId> = (0..12).map(|number| members.insert(record(number), 0)).collect();
        let (other, mut known) = (Arc::from("east"), Vec::new());
        for step in 0..500 {
            for _ in 0..step % 3 {
                let record = members.get_mut(ids[rng.random_range(1..ids.len())]).unwrap();
                record.state = [State::Alive, State::Dead, State::Left][rng.random_range(0..3)];
            }
            let changed = members.update_sites("dc");
            let site = members.sites().first_key_value().unwrap();
            let followed = LinkHosts::find(&members, site, &other, &known, &changed);
            let searched = LinkHosts::find(&members, site, &other, &[], &[]);
            assert_eq!(followed.lowest, searched.lowest, "step {step}");
            known = vec![followed];
        }
    }
}
