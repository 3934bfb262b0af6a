//! Forwards user events, queries and intents between sites, in at most three copies for each site
//! (docs/internals/networking.md#one-cluster-over-many-sites).
//!
//! Inside a site, a broadcast spreads as in a separate cluster. The sites form a ring, and each forwards
//! every broadcast over a [`link`] to the next site and to the previous one. The host where a broadcast
//! originates also sends one copy to each site that is not adjacent to its own. So a failed link removes only
//! one of a site's sources.
//!
//! All members have the same member list, so they agree on the ring without coordination. Hosts without a
//! site count as one more site. SWIM's own messages are gossiped across the whole cluster, because failure
//! detection depends on them.
//!
//! See [`crate::swim`] for the term *site*.

mod link;
mod link_hosts;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::packet::PacketBuilder;
use super::queue::{MessageSelection, Part, Share};
use super::relays::Relays;
use crate::hash::stable_hash;
use crate::names::IdSet;
use crate::swim::Context;
use crate::swim::members::site_index::Hosts;
use crate::swim::members::{DRAWS_PER_PICK, Facts, Members, NodeId, Record, State};
use crate::wire::Relay;
use link::RingLinks;

/// The minimum number of live hosts for a site to run its own failure detection.
const MIN_SITE_HOSTS: usize = 3;

/// With more sites, one copy for each would be a burst for the sender, so broadcasts are gossiped without
/// regard to sites.
const SITES_MAX: usize = 128;

/// The maximum number of received messages whose hashes are kept between two sends.
const MAX_RECEIVED_HASHES: usize = 4096;

/// Selects the queued messages that have not been sent yet.
const FIRST_SEND: MessageSelection = MessageSelection {
    part: Part::Early(Share {
        percent: 100,
        most: 1,
    }),
    lane: None,
};

/// Decides which hosts of other sites get a broadcast from this node.
#[derive(Debug, Default)]
pub struct Crossing {
    /// The live hosts of each other site, in ring order from the next site to the previous one. Empty if
    /// broadcasts are gossiped without regard to sites.
    sites: Vec<Arc<Hosts>>,
    links: RingLinks,
    /// The live hosts of this node's site.
    own_site: Arc<Hosts>,
    /// The live hosts of all other sites.
    remote_hosts: IdSet<Record>,
    /// The other sites that are too small for their own failure detection. `None` if this site is too, or if
    /// there is no ring.
    small_sites: Option<Vec<Arc<Hosts>>>,
    /// The hashes of the messages that have arrived since the last send. Any other new message originates at
    /// this node.
    received: BTreeSet<u64>,
    /// True while a partition separates this node from some members. Broadcasts are then also gossiped across
    /// all sites.
    pub is_partitioned: bool,
}

impl Crossing {
    /// Recomputes the ring of sites and this node's links; `own` is its site. `changed` has the members whose
    /// entry in [`Members::sites`] may have changed since the last call, in ascending order; all members if
    /// `own` is new.
    pub(crate) fn update(&mut self, members: &Members, own: &Arc<str>, changed: &[NodeId]) {
        let sites = members.sites();
        self.own_site = sites.get(own).cloned().unwrap_or_default();
        for &id in changed {
            if members.is_live(id) && !self.own_site.ids.contains(&id) {
                self.remote_hosts.insert(id);
            } else {
                self.remote_hosts.remove(id);
            }
        }

        let has_ring = sites.contains_key(own) && (2..=SITES_MAX).contains(&sites.len());
        let after = sites.iter().filter(|(name, _)| *name > own);
        let ring = after.chain(sites.iter().filter(|(name, _)| *name < own));
        let ring: Vec<_> = if has_ring { ring.collect() } else { Vec::new() };
        self.sites = ring.iter().map(|(_, hosts)| Arc::clone(hosts)).collect();

        let is_large = |name: &str, hosts: &Hosts| !name.is_empty() && hosts.ids.len() >= MIN_SITE_HOSTS;
        let small = ring.iter().filter(|(name, hosts)| !is_large(name, hosts));
        self.small_sites = (has_ring && is_large(own, &self.own_site))
            .then(|| small.map(|(_, hosts)| Arc::clone(hosts)).collect());

        let ends = ring.first().into_iter().chain(ring.iter().skip(1).next_back());
        self.links
            .update(members, (own, &self.own_site), ends.copied(), changed);
    }

    /// Returns true if broadcasts stay inside the site after their first send.
    pub fn is_active(&self) -> bool {
        !self.is_partitioned && !self.sites.is_empty()
    }

    /// Returns true if this member is at another site, and both sites run their own failure detection.
    pub(crate) fn is_at_remote_site(&self, id: NodeId) -> bool {
        let is_watched = |small: &Vec<Arc<Hosts>>| !small.iter().any(|hosts| hosts.ids.contains(&id));
        self.remote_hosts.contains(id) && self.small_sites.as_ref().is_some_and(is_watched)
    }

    /// Returns true if Serf broadcasts may be piggybacked on a packet to this address. A new message must
    /// first be forwarded to the other sites, because only its first transmission goes there.
    pub(crate) fn may_piggyback(&self, cx: &Context<'_>, to: SocketAddr) -> bool {
        self.sites.is_empty()
            || (self.is_partitioned || self.own_site.has_address(to)) && !cx.delegate.has_due(FIRST_SEND)
    }

    /// Records a Serf message that has arrived from this address, so that it does not count as originating
    /// here.
    pub fn note(&mut self, from: SocketAddr, message: &[u8]) {
        if self.sites.is_empty() {
            return;
        }
        if self.received.len() >= MAX_RECEIVED_HASHES {
            self.received.clear();
        }
        let hash = stable_hash([message]);
        self.received.insert(hash);
        self.links.note(from, hash);
    }

    /// Cancels the retransmission to other sites of the Serf messages for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.links.retain(keep);
    }

    /// Retransmits the messages that an adjacent site has not echoed in time. Called when the timer fires.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.links.tick(cx, members);
    }

    /// Up to `count` random hosts of this node's site that it can reach directly.
    pub(crate) fn pick_at_site(
        &self,
        cx: &mut Context<'_>,
        members: &Members,
        relays: &Relays,
        count: usize,
    ) -> Vec<Arc<Facts>> {
        let hosts = &self.own_site.ids;
        let fits = |id: &NodeId| *id != members.me() && !relays.needs_relay(*id);

        // Most hosts usually qualify, so a few random draws are enough, and a scan of the whole site is rare.
        let mut picked = Vec::with_capacity(count);
        for _ in 0..DRAWS_PER_PICK * count {
            if picked.len() == count || hosts.len() <= DRAWS_PER_PICK * count {
                break;
            }
            let drawn = hosts.get(cx.rng.random_range(0..hosts.len()));
            picked.extend(drawn.filter(|id| fits(id) && !picked.contains(id)));
        }
        if picked.len() < count {
            let rest: Vec<NodeId> = hosts
                .iter()
                .filter(|id| fits(id) && !picked.contains(id))
                .collect();
            picked.extend(rest.sample(cx.rng, count - picked.len()));
        }

        let records = picked.into_iter().filter_map(|id| members.get(id));
        let live = records.filter(|record| !record.state.is_gone());
        live.map(|record| Arc::clone(&record.facts)).collect()
    }

    /// The next `count` hosts of this node's site on the ring of all members.
    pub(crate) fn ring_at_site(
        &self,
        members: &mut Members,
        relays: &Relays,
        count: usize,
    ) -> Vec<Arc<Facts>> {
        members.neighbours(count, |id| {
            !relays.needs_relay(id) && !self.remote_hosts.contains(id)
        })
    }

    /// Makes the first transmission of each new Serf broadcast: to this node's ring neighbour in its site,
    /// and to the other sites that get it from this node. Returns the number of distinct packets.
    pub(crate) fn send_new(&mut self, cx: &mut Context<'_>, members: &mut Members, relays: &Relays) -> usize {
        if self.sites.is_empty() || !cx.delegate.has_due(FIRST_SEND) {
            return 0;
        }

        let next = self.ring_at_site(members, relays, 1);
        let mut packets = 0;
        while cx.delegate.has_due(FIRST_SEND) {
            let mut packet = new_packet(cx);
            cx.delegate.fill(&mut packet, FIRST_SEND);
            if packet.is_empty() {
                break;
            }
            packets += 1;
            self.send_own(cx, members, relays, &packet);
            self.links.send(cx, &mut packet);
            if let Some(next) = next.first() {
                cx.send(next, packet.finish());
            }
        }

        self.received.clear();
        packets
    }

    /// Sends the messages that originate at this node to the sites that are not adjacent to its own.
    fn send_own(&self, cx: &mut Context<'_>, members: &Members, relays: &Relays, packet: &PacketBuilder) {
        let is_own = |message: &&[u8]| !self.received.contains(&stable_hash([&message[1..]]));
        let own: Vec<&[u8]> = packet.messages().filter(is_own).collect();
        if own.is_empty() {
            return;
        }

        for (place, hosts) in self.sites.iter().enumerate() {
            let Some((id, to)) = pick(cx, members, hosts, None) else {
                continue;
            };
            if place != 0 && place != self.sites.len() - 1 {
                send_all(cx, to, &own);
            }
            // Also use a relay: a site that this node cannot reach may be cut off from its adjacent sites as
            // well.
            if let Some(relay) = relays.relay_for(members, id) {
                let relayed: Vec<Vec<u8>> = own.iter().map(|message| relayed(to, message)).collect();
                send_all(cx, &relay, &relayed);
            }
        }
    }
}

/// Picks a random live host other than `except`; a suspect only if no other is alive.
fn pick<'a>(
    cx: &mut Context<'_>,
    members: &'a Members,
    hosts: &Hosts,
    except: Option<NodeId>,
) -> Option<(NodeId, &'a Facts)> {
    let first = cx.rng.random_range(0..hosts.ids.len().max(1));
    let with = |state| {
        let ids = hosts.ids.iter_from(first).filter(|&id| Some(id) != except);
        let mut records = ids.filter_map(|id| Some((id, members.get(id)?)));
        records.find(|(_, record)| record.state == state)
    };
    let (id, record) = with(State::Alive).or_else(|| with(State::Suspect))?;
    Some((id, &record.facts))
}

/// Wraps a Serf message so that another member relays it to `to`.
fn relayed(to: &Facts, message: &[u8]) -> Vec<u8> {
    let mut out = message[..1].to_vec();
    let relay = Relay {
        dest_addr: to.addr.as_bytes(),
        dest_port: to.port,
        dest_name: &to.name,
        inner: &message[1..],
    };
    relay.encode(&mut out);
    out
}

/// Sends messages in as few packets as possible.
fn send_all(cx: &mut Context<'_>, to: &Facts, messages: &[impl AsRef<[u8]>]) {
    let mut packet = new_packet(cx);
    for message in messages {
        if !packet.push(message.as_ref()) && !packet.is_empty() {
            cx.send(to, std::mem::replace(&mut packet, new_packet(cx)).finish());
            packet.push(message.as_ref());
        }
    }
    if !packet.is_empty() {
        cx.send(to, packet.finish());
    }
}

pub(super) fn new_packet(cx: &Context<'_>) -> PacketBuilder {
    PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead)
}
