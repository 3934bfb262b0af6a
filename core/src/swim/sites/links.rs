//! Tracks the link to each site from this node's probes: its round-trip time, and whether it works directly.
//!
//! All hosts of a site share one link to this node's site. So if a few probes are answered only indirectly,
//! through another member (the relay), messages to all hosts of that site go through the relay from then on.
//!
//! See [`crate::swim`] for the term *site*.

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

/// The number of recent round trips whose median is reported.
const ROUND_TRIP_WINDOW: usize = 5;

/// The number of round trips after which a site counts as measured. A single outlier cannot be their median.
const MIN_ROUND_TRIP_SAMPLES: usize = 3;

/// The number of probes in a row, each answered only through a relay, after which a link counts as down.
const RELAYED_PROBES_FOR_LINK_DOWN: u32 = 3;

/// A site that is not measured yet, or whose link is down, is probed once in this number of probe intervals.
const RECHECK_PROBE_INTERVALS: u32 = 6;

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

/// The state of the link to one site.
#[derive(Debug, Default)]
struct Link {
    /// The live hosts of the site.
    hosts: Arc<Hosts>,
    /// This node's id, if it belongs to the site.
    me: Option<NodeId>,
    round_trips: VecDeque<Duration>,
    /// The number of probes since the last direct answer that were answered only through a relay.
    relayed_probes: u32,
    dead_link: Option<DeadLink>,
    /// When a host of the site was last picked for an extra probe.
    last_checked_at: Option<Time>,
}

impl Link {
    /// The number of the site's hosts, not counting this node.
    fn other_host_count(&self) -> usize {
        self.hosts.ids.len() - usize::from(self.me.is_some())
    }
}

/// The links to all sites by name. The hosts without a site have the empty name, and share no link.
#[derive(Debug, Default)]
pub struct Links {
    links: BTreeMap<Arc<str>, Link>,
    own_site: Arc<str>,
}

impl Links {
    /// Replaces the live members of each site, and drops the links to sites that have none. `own` is this
    /// node's site.
    pub fn update(&mut self, me: NodeId, own: &Arc<str>, sites: &HostsBySite) {
        self.own_site = Arc::clone(own);
        self.links.retain(|name, _| sites.contains_key(name));
        for (name, hosts) in sites {
            let link = self.links.entry(Arc::clone(name)).or_default();
            link.hosts = Arc::clone(hosts);
            link.me = Some(me).filter(|me| hosts.ids.contains(me));
        }
    }

    fn link_of_host(&mut self, host: NodeId) -> Option<(&Arc<str>, &mut Link)> {
        self.links
            .iter_mut()
            .find(|(_, link)| link.hosts.ids.contains(&host))
    }

    /// Notes the round trip of a direct ping.
    pub fn note_round_trip(&mut self, host: NodeId, measured: Duration) {
        if let Some((_, link)) = self.link_of_host(host) {
            if link.round_trips.len() == ROUND_TRIP_WINDOW {
                link.round_trips.pop_front();
            }
            link.round_trips.push_back(measured);
        }
    }

    /// Records whether a host's ack came directly or through a relay, and marks its site's link as up or
    /// down. `tag` is the name of the site tag, for the log.
    pub fn note_ack_path(
        &mut self,
        cx: &Context<'_>,
        members: &Members,
        relays: &mut Relays,
        tag: &str,
        (host, path): (NodeId, AckPath),
    ) {
        let is_own = self
            .links
            .get(&self.own_site)
            .is_some_and(|own| own.hosts.ids.contains(&host));
        let Some((site, link)) = self
            .link_of_host(host)
            .filter(|(site, _)| !is_own && !site.is_empty())
        else {
            return;
        };

        let AckPath::Relayed(relay) = path else {
            link.relayed_probes = 0;
            if link.dead_link.take().is_some() {
                info!(target: "memberlist", "The link to site {tag}={site} is up again");
                relays.note_restored_link(link.hosts.ids.iter());
            }
            return;
        };

        link.relayed_probes = link.relayed_probes.saturating_add(1);
        if link.relayed_probes < RELAYED_PROBES_FOR_LINK_DOWN {
            return;
        }
        let Some(record) = members.get(relay) else {
            return;
        };

        relays.note_dead_link(link.hosts.ids.iter(), relay);
        let relay = Arc::clone(&record.facts.name);

        if link.dead_link.is_none() {
            warn!(target: "memberlist", "The link to site {tag}={site} is down: its hosts answer only through relays \
                such as {relay}. Check the routes and firewalls between the two sites");
        }
        let since = link.dead_link.as_ref().map_or(cx.now, |dead| dead.since);
        let site = site.to_string();
        link.dead_link = Some(DeadLink { site, relay, since });
    }

    /// Picks a host for an extra probe, from a site whose link may be down, is down, or is not measured yet.
    pub fn next_host_to_probe(&mut self, cx: &mut Context<'_>) -> Option<NodeId> {
        let pause = cx.config.profile.probe_interval * RECHECK_PROBE_INTERVALS;
        let is_in_doubt = |link: &Link| link.relayed_probes > 0 && link.dead_link.is_none();
        let is_due = |link: &Link| {
            let needs_samples = link.round_trips.len() < MIN_ROUND_TRIP_SAMPLES || link.dead_link.is_some();
            needs_samples
                && link
                    .last_checked_at
                    .is_none_or(|checked| cx.now.since(checked) >= pause)
        };

        let due = self
            .links
            .values_mut()
            .filter(|link| link.other_host_count() > 0 && (is_in_doubt(link) || is_due(link)));
        let link = due.min_by_key(|link| (!is_in_doubt(link), link.last_checked_at))?;

        link.last_checked_at = Some(cx.now);
        let rank = cx.rng.random_range(0..link.other_host_count());
        let drawn = link.hosts.ids.get(rank).filter(|&id| Some(id) != link.me);
        // The range of ranks omits the last host if this node is one of the hosts. So if this node was drawn,
        // take the last host instead.
        drawn.or_else(|| link.hosts.ids.get(link.other_host_count()))
    }

    /// The median of the last round trips to a site. `None` if none was measured, or if the link is down.
    pub fn round_trip(&self, site: &str) -> Option<Duration> {
        let link = self
            .links
            .get(site)
            .filter(|link| link.dead_link.is_none() && link.other_host_count() > 0)?;
        let mut samples = Vec::from(link.round_trips.clone());
        samples.sort_unstable();
        samples.get(samples.len().saturating_sub(1) / 2).copied()
    }

    /// The links that are down.
    pub fn dead_links(&self) -> impl Iterator<Item = &DeadLink> {
        self.links.values().filter_map(|link| link.dead_link.as_ref())
    }
}
