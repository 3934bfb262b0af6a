//! What this node's probes show about each site: the round trip time, and whether the direct link works.
//!
//! The hosts of a site share their link to this one. So a few probes that are answered only through other members
//! stand for all of them, and messages to each of them take the relay from then on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tracing::{info, warn};

use crate::swim::Context;
use crate::swim::gossip::relays::{AckPath, Relays};
use crate::swim::members::site_index::{Hosts, HostsBySite};
use crate::swim::members::{Members, NodeId};
use crate::time::Time;

/// The number of round trips of which the median counts.
const SAMPLES: usize = 5;

/// The number of round trips after which a site counts as measured, because one outlier cannot be their median.
const MEASURED: usize = 3;

/// The number of probes in a row, each answered only through a relay, after which a link counts as down.
const RELAYED_PROBES: u32 = 3;

/// A site that is not measured yet, or whose link is down, is probed once in this number of probe intervals.
const RECHECK: u32 = 6;

/// A site that this node reaches only through other members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLink {
    /// The value of the site's tag.
    pub site: String,
    /// The member that has last relayed a probe.
    pub relay: Arc<str>,
    /// The time at which this node found the link to be down.
    pub since: Time,
}

#[derive(Debug, Default)]
struct Link {
    /// The live hosts of the site.
    hosts: Arc<Hosts>,
    /// This node, if it is one of them.
    me: Option<NodeId>,
    round_trips: VecDeque<Duration>,
    /// The number of probes since the last direct answer that were answered only through a relay.
    relayed: u32,
    dead: Option<DeadLink>,
    /// The time of the last extra probe.
    checked: Option<Time>,
}

impl Link {
    /// The number of hosts without this node.
    fn others(&self) -> usize {
        self.hosts.ids.len() - usize::from(self.me.is_some())
    }
}

/// The links to all sites by name. The hosts without a site have the empty name, and share no link.
#[derive(Debug, Default)]
pub struct Links {
    links: BTreeMap<Arc<str>, Link>,
    own: Arc<str>,
}

impl Links {
    /// Takes the live members of each site.
    pub fn update(&mut self, me: NodeId, own: &Arc<str>, sites: &HostsBySite) {
        self.own = Arc::clone(own);
        self.links.retain(|name, _| sites.contains_key(name));
        for (name, hosts) in sites {
            let link = self.links.entry(Arc::clone(name)).or_default();
            link.hosts = Arc::clone(hosts);
            link.me = Some(me).filter(|me| hosts.ids.contains(me));
        }
    }

    fn of(&mut self, host: NodeId) -> Option<(&Arc<str>, &mut Link)> {
        self.links
            .iter_mut()
            .find(|(_, link)| link.hosts.ids.contains(&host))
    }

    /// Notes the round trip of a direct ping.
    pub fn note_round_trip(&mut self, host: NodeId, measured: Duration) {
        if let Some((_, link)) = self.of(host) {
            if link.round_trips.len() == SAMPLES {
                link.round_trips.pop_front();
            }
            link.round_trips.push_back(measured);
        }
    }

    /// Notes the path on which a host has answered a probe. `tag` is the name of the tag for sites.
    pub fn note_answer(
        &mut self,
        cx: &Context<'_>,
        members: &Members,
        relays: &mut Relays,
        tag: &str,
        (host, path): (NodeId, AckPath),
    ) {
        let is_own = self
            .links
            .get(&self.own)
            .is_some_and(|own| own.hosts.ids.contains(&host));
        let Some((site, link)) = self.of(host).filter(|(site, _)| !is_own && !site.is_empty()) else {
            return;
        };
        let AckPath::Relayed(relay) = path else {
            link.relayed = 0;
            if link.dead.take().is_some() {
                info!(target: "memberlist", "The link to site {tag}={site} is up again");
                relays.note_restored_link(link.hosts.ids.iter());
            }
            return;
        };
        link.relayed = link.relayed.saturating_add(1);
        if link.relayed < RELAYED_PROBES {
            return;
        }
        let Some(record) = members.get(relay) else {
            return;
        };
        relays.note_dead_link(link.hosts.ids.iter(), relay);
        let relay = Arc::clone(&record.facts.name);
        if link.dead.is_none() {
            warn!(target: "memberlist", "The link to site {tag}={site} is down: its hosts answer only through relays \
                such as {relay}. Check the routes and firewalls between the two sites");
        }
        let since = link.dead.as_ref().map_or(cx.now, |dead| dead.since);
        let site = site.to_string();
        link.dead = Some(DeadLink { site, relay, since });
    }

    /// A host of a site whose link is unconfirmed, down, or not measured yet.
    pub fn next_to_check(&mut self, cx: &mut Context<'_>) -> Option<NodeId> {
        let pause = cx.config.profile.probe_interval * RECHECK;
        let is_in_doubt = |link: &Link| link.relayed > 0 && link.dead.is_none();
        let is_due = |link: &Link| {
            let is_open = link.round_trips.len() < MEASURED || link.dead.is_some();
            is_open && link.checked.is_none_or(|checked| cx.now.since(checked) >= pause)
        };
        let due = self
            .links
            .values_mut()
            .filter(|link| link.others() > 0 && (is_in_doubt(link) || is_due(link)));
        let link = due.min_by_key(|link| (!is_in_doubt(link), link.checked))?;
        link.checked = Some(cx.now);
        let rank = cx.rng.random_range(0..link.others());
        let drawn = link.hosts.ids.get(rank).filter(|&id| Some(id) != link.me);
        // The last host cannot be drawn if this node is among the hosts, so it takes this node's place.
        drawn.or_else(|| link.hosts.ids.get(link.others()))
    }

    /// The median of the last round trips to a site. `None` if none was measured, or if the link is down.
    pub fn round_trip(&self, site: &str) -> Option<Duration> {
        let link = self
            .links
            .get(site)
            .filter(|link| link.dead.is_none() && link.others() > 0)?;
        let mut samples = Vec::from(link.round_trips.clone());
        samples.sort_unstable();
        samples.get(samples.len().saturating_sub(1) / 2).copied()
    }

    pub fn dead(&self) -> impl Iterator<Item = &DeadLink> {
        self.links.values().filter_map(|link| link.dead.as_ref())
    }
}
