//! Crossing between sites: the news of the layer above goes to each other site once, and not at random
//! (docs/design.md#one-cluster-over-many-sites).
//!
//! Inside a site, news spreads as in a cluster of its own. For each other site, two hosts of a site keep the
//! link. The **sender** passes all news on to the other site's watcher. The **watcher** expects each news to
//! come from the other site: either it began there, or the other site's sender returns it. News that does not
//! come has not arrived, so the watcher sends it to another host of that site, again and again for a while.
//!
//! All members know the same list, so they agree on these hosts without a message. While they do not agree,
//! some news crosses more often. Members without the setting, and those that run Serf, send news everywhere.
//!
//! News about members takes its usual way, because failures are judged by it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::packet::PacketBuilder;
use super::queue::{Pace, Part, Share};
use crate::hash::stable_hash;
use crate::swim::Context;
use crate::swim::members::{Facts, Members, NodeId, State};
use crate::swim::timers::Timer;
use crate::time::Time;

/// The least number of living hosts of a site that spreads news alone.
const HOSTS: usize = 3;

/// The number of messages from other sites that are remembered, and of those that are expected.
const MESSAGES: usize = 512;

/// The number of times that a watcher sends a message that does not come back.
const TRIES: u32 = 4;

/// The time of a round trip that was not measured yet. Few ways on earth take longer.
const ROUND_TRIP: Duration = Duration::from_millis(300);

/// Selects the messages that were not sent yet.
pub const NEW: Pace = Pace {
    part: Part::Early(Share {
        percent: 100,
        most: 1,
    }),
    lane: None,
};

/// A hash of a site's name.
type Site = u64;

/// The link to another site, which this node keeps with a host there.
#[derive(Debug)]
struct Link {
    site: Site,
    /// The other site's watcher if this node is the sender, and otherwise its sender.
    with: Arc<Facts>,
    is_sender: bool,
    /// The hosts of the other site without its watcher, which may be dead if a message does not come back.
    spares: Arc<BTreeSet<NodeId>>,
}

/// A message that another site has to send, or else does not know.
#[derive(Debug)]
struct Expected {
    site: Site,
    hash: u64,
    message: Vec<u8>,
    until: Time,
    tries: u32,
    /// The spare hosts of the link. The link ends if a site becomes too small, but the message still has to get
    /// there.
    spares: Arc<BTreeSet<NodeId>>,
}

/// Answers the question by which hosts news goes to other sites.
#[derive(Debug, Default)]
pub struct Crossing {
    /// The site of each living host elsewhere. Empty if this node's own site is too small.
    abroad: BTreeMap<SocketAddr, Site>,
    /// The same hosts.
    ids: BTreeSet<NodeId>,
    links: Vec<Link>,
    /// The last messages from other sites.
    heard: VecDeque<(Site, u64)>,
    expected: Vec<Expected>,
    /// True while the network separates this node from some members. News then goes everywhere.
    pub is_split: bool,
}

impl Crossing {
    /// Finds the links of this node. `sites` has the living members of each site, by its name.
    pub fn update(&mut self, members: &Members, own: Option<&str>, sites: &BTreeMap<String, Vec<NodeId>>) {
        self.abroad.clear();
        self.ids.clear();
        self.links.clear();
        let is_large = |site: &&Vec<NodeId>| site.len() >= HOSTS;
        let home = own.and_then(|own| Some((own, sites.get(own).filter(is_large)?)));
        let (Some((own, home)), Some(me)) = (home, members.own()) else {
            return;
        };
        for (name, hosts) in sites
            .iter()
            .filter(|(name, hosts)| *name != own && is_large(hosts))
        {
            let site = stable_hash([name.as_bytes()]);
            let facts = hosts.iter().filter_map(|&id| members.get(id));
            self.abroad
                .extend(facts.map(|record| (record.facts.socket(), site)));
            self.ids.extend(hosts);
            let (here, there) = (keepers(members, home, name), keepers(members, hosts, own));
            let role = here.iter().position(|keeper| *keeper.name == *me.facts.name);
            if let (Some(role), [sender, watcher]) = (role, &there[..]) {
                let spares = hosts
                    .iter()
                    .copied()
                    .filter(|&id| Some(id) != members.find(&watcher.name));
                self.links.push(Link {
                    spares: Arc::new(spares.collect()),
                    site,
                    with: Arc::clone([watcher, sender][role]),
                    is_sender: role == 0,
                });
            }
        }
    }

    /// Returns true if news goes to other sites by the hosts that keep the links.
    pub fn is_on(&self) -> bool {
        !self.is_split && !self.abroad.is_empty()
    }

    /// Returns true if this member gets its news by a link.
    pub fn is_abroad(&self, id: NodeId) -> bool {
        self.ids.contains(&id)
    }

    /// Returns true if a packet to this address may carry news of the layer above. New messages have to cross
    /// before they go into other packets, because only their first send crosses.
    pub fn may_tell(&self, cx: &Context<'_>, to: SocketAddr) -> bool {
        !self.is_on() || !self.abroad.contains_key(&to) && (self.links.is_empty() || !cx.above.has_due(NEW))
    }

    /// Notes a message of the layer above. If it comes from another site, that site knows it.
    pub fn note(&mut self, from: SocketAddr, message: &[u8]) {
        let Some(&site) = self.abroad.get(&from).filter(|_| !self.links.is_empty()) else {
            return;
        };
        let hash = stable_hash([message]);
        self.expected
            .retain(|expected| (expected.site, expected.hash) != (site, hash));
        if self.heard.len() == MESSAGES {
            self.heard.pop_front();
        }
        self.heard.push_back((site, hash));
    }

    /// Sends the new messages of the layer above over the links of this node. Returns the number of packets.
    pub fn send_new(&mut self, cx: &mut Context<'_>) -> usize {
        let mut packets = 0;
        while !self.links.is_empty() {
            let mut packet = new_packet(cx);
            let is_short = cx.above.fill(&mut packet, NEW);
            if packet.is_empty() {
                break;
            }
            for Link {
                site,
                with,
                is_sender,
                spares,
            } in &self.links
            {
                if *is_sender {
                    cx.send(with, packet.plain().to_vec());
                    packets += 1;
                    continue;
                }
                let until = cx.now + patience(cx, with);
                for message in packet.messages() {
                    let hash = stable_hash([&message[1..]]);
                    if self.expected.len() < MESSAGES && !self.heard.contains(&(*site, hash)) {
                        self.expected.push(Expected {
                            site: *site,
                            hash,
                            message: message.to_vec(),
                            until,
                            tries: TRIES,
                            spares: Arc::clone(spares),
                        });
                    }
                }
            }
            if !is_short {
                break;
            }
        }
        self.wait(cx);
        packets
    }

    /// Sends the messages that have not come back in time. Called when the timer for it fires.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        let now = cx.now;
        let late = self.expected.extract_if(.., |expected| expected.until <= now);
        let mut by_site: BTreeMap<Site, Vec<Expected>> = BTreeMap::new();
        for expected in late {
            by_site.entry(expected.site).or_default().push(expected);
        }
        for late in by_site.into_values() {
            let is_spare = |id| late.last().is_some_and(|newest| newest.spares.contains(&id));
            let to = members.pick(cx.rng, 1, |id, record| {
                record.state == State::Alive && is_spare(id)
            });
            let Some(to) = to.first() else { continue };
            let mut packet = new_packet(cx);
            for message in &late {
                if !packet.push(&message.message) {
                    cx.send(to, std::mem::replace(&mut packet, new_packet(cx)).finish());
                    packet.push(&message.message);
                }
            }
            cx.send(to, packet.finish());
            let until = now + patience(cx, to);
            let left = late.into_iter().filter(|expected| expected.tries > 1);
            self.expected.extend(left.map(|expected| Expected {
                until,
                tries: expected.tries - 1,
                ..expected
            }));
        }
        self.wait(cx);
    }

    fn wait(&self, cx: &mut Context<'_>) {
        cx.timers.cancel(|timer| *timer == Timer::Crossing);
        if let Some(next) = self.expected.iter().map(|expected| expected.until).min() {
            cx.timers.set(next, Timer::Crossing);
        }
    }
}

/// The two hosts of a site that keep the link to the site of this name: the sender and the watcher.
fn keepers<'a>(members: &'a Members, hosts: &[NodeId], other: &str) -> Vec<&'a Arc<Facts>> {
    let facts = hosts.iter().filter_map(|&id| members.get(id));
    let mut facts: Vec<_> = facts.map(|record| &record.facts).collect();
    facts.sort_by_cached_key(|facts| stable_hash([other.as_bytes(), facts.name.as_bytes()]));
    facts.truncate(2);
    facts
}

/// The time within which news comes back from another site: the ways there and back, and the time in which it spreads.
fn patience(cx: &Context<'_>, host: &Facts) -> Duration {
    let round_trip = cx.above.round_trip(&host.name).unwrap_or(ROUND_TRIP);
    round_trip * 2 + cx.config.profile.gossip_interval
}

fn new_packet(cx: &Context<'_>) -> PacketBuilder {
    PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead)
}
