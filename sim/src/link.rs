//! The links that packets take, with latency, loss, duplication, reordering, corruption, partitions and NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::HostId;
use fyrd_core::time::Time;

/// The quality of the connection from one host to another. Only datagrams are lost, duplicated or reordered.
/// Streams repair these faults, as TCP does.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The shortest time a packet takes.
    pub latency_min: Duration,
    /// The longest time a packet takes, unless it is held back.
    pub latency_max: Duration,
    /// The fraction of datagrams that are lost, 0 to 1.
    pub loss: f64,
    /// The fraction of datagrams that arrive twice.
    pub duplicate: f64,
    /// The fraction of datagrams that are held back, so that later datagrams overtake them.
    pub reorder: f64,
    /// The longest time for which a datagram is held back.
    pub reorder_by: Duration,
    /// The average time that a packet also waits in queues. The actual time is drawn from an exponential
    /// distribution.
    pub queueing: Duration,
    /// The fraction of datagrams in which one bit is flipped. Only a cluster with encryption can tell. On a real
    /// network, UDP's own checksum would catch most of these datagrams.
    pub corrupt: f64,
    /// The MTU: the size of the largest datagram that gets through, in bytes.
    pub mtu: usize,
}

impl Default for Link {
    /// A quiet local network: packets take half a millisecond to two milliseconds, and none is lost.
    fn default() -> Self {
        Link {
            latency_min: Duration::from_micros(500),
            latency_max: Duration::from_millis(2),
            loss: 0.0,
            duplicate: 0.0,
            reorder: 0.0,
            reorder_by: Duration::from_millis(50),
            queueing: Duration::ZERO,
            corrupt: 0.0,
            mtu: usize::MAX,
        }
    }
}

/// The longest time in queues, as a multiple of the mean. The length of a buffer limits it.
const MAX_QUEUEING_FACTOR: f64 = 20.0;

impl Link {
    /// A local network: packets take a fraction of a millisecond, and seldom more.
    pub fn lan() -> Self {
        Link {
            latency_min: Duration::from_micros(100),
            latency_max: Duration::from_micros(600),
            queueing: Duration::from_micros(200),
            ..Link::default()
        }
    }

    /// A path over the internet. Packets take tens of milliseconds, and some take much longer. A packet is
    /// lost now and then.
    pub fn wan() -> Self {
        Link {
            latency_min: Duration::from_millis(20),
            latency_max: Duration::from_millis(60),
            queueing: Duration::from_millis(8),
            loss: 0.002,
            ..Link::default()
        }
    }

    /// Raises the loss of this link to at least this fraction of datagrams.
    #[must_use]
    pub fn losing(self, loss: f64) -> Self {
        Link {
            loss: self.loss.max(loss),
            ..self
        }
    }

    /// A link on which every packet takes this time.
    pub fn steady(latency: Duration) -> Self {
        Link {
            latency_min: latency,
            latency_max: latency,
            ..Link::default()
        }
    }

    /// Draws the time that one packet takes.
    pub(super) fn latency(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let path = if self.latency_min >= self.latency_max {
            self.latency_min
        } else {
            rng.random_range(self.latency_min..=self.latency_max)
        };
        if self.queueing.is_zero() {
            return path;
        }
        let wait = -(1.0 - rng.random::<f64>()).ln();
        path + self.queueing.mul_f64(wait.min(MAX_QUEUEING_FACTOR))
    }

    /// Draws whether a packet is lost.
    pub(super) fn loses(&self, rng: &mut Xoshiro256PlusPlus) -> bool {
        draw_chance(rng, self.loss)
    }

    /// Draws the arrival times of one datagram, which may arrive twice, once or not at all.
    fn draw_arrivals(&self, rng: &mut Xoshiro256PlusPlus) -> [Option<Duration>; 2] {
        if self.loses(rng) {
            return [None, None];
        }
        let first = Some(self.draw_delay(rng));
        let second = draw_chance(rng, self.duplicate).then(|| self.draw_delay(rng));
        [first, second]
    }

    fn draw_delay(&self, rng: &mut Xoshiro256PlusPlus) -> Duration {
        let latency = self.latency(rng);
        if draw_chance(rng, self.reorder) {
            latency + rng.random_range(Duration::ZERO..=self.reorder_by)
        } else {
            latency
        }
    }
}

fn draw_chance(rng: &mut Xoshiro256PlusPlus, share: f64) -> bool {
    share > 0.0 && rng.random::<f64>() < share
}

/// Regions and the links between them. Hosts without an explicit region are assigned round-robin: host 0 to the first
/// region, host 1 to the second, and so on.
#[derive(Clone, Debug, PartialEq)]
pub struct Map {
    /// The link from each region to each region.
    links: Vec<Vec<Link>>,
    /// The region of each host, by its number.
    host_regions: Vec<usize>,
}

impl Map {
    /// Three continents, with realistic latencies: 40 ms one way between the first two, 75 and 115 ms to the
    /// third.
    pub fn three_regions() -> Self {
        const ONE_WAY_MS: [[u64; 3]; 3] = [[0, 40, 115], [40, 0, 75], [115, 75, 0]];
        Map {
            links: ONE_WAY_MS.map(|row| row.map(Map::link).to_vec()).to_vec(),
            host_regions: Vec::new(),
        }
    }

    /// This number of regions around the globe, 10 to 115 ms apart one way. Three are [`Map::three_regions`].
    pub fn regions(count: usize) -> Self {
        if count == 3 {
            return Map::three_regions();
        }
        let link = |from: usize, to: usize| match from.abs_diff(to).min(count - from.abs_diff(to)) {
            0 => Map::link(0),
            steps => Map::link((10 + 210 * steps / count) as u64),
        };
        let row = |from| (0..count).map(|to| link(from, to)).collect();
        Map {
            links: (0..count).map(row).collect(),
            host_regions: Vec::new(),
        }
    }

    /// Regions at these positions on a line, where distance is one-way latency. `host_regions` has the region of
    /// each host.
    #[cfg(feature = "campaign")]
    pub(super) fn on_a_line(positions: &[Duration], host_regions: Vec<usize>) -> Self {
        let link = |from: &Duration, to: &Duration| Map::link(from.abs_diff(*to).as_millis() as u64);
        let row = |from| positions.iter().map(|to| link(from, to)).collect();
        Map {
            links: positions.iter().map(row).collect(),
            host_regions,
        }
    }

    fn link(one_way_ms: u64) -> Link {
        match one_way_ms {
            0 => Link::lan(),
            ms => Link {
                latency_min: Duration::from_millis(ms),
                latency_max: Duration::from_millis(ms + ms / 10),
                ..Link::wan()
            },
        }
    }

    /// Raises the loss of all links to at least this fraction of datagrams.
    #[must_use]
    pub fn losing(mut self, loss: f64) -> Self {
        for link in self.links.iter_mut().flatten() {
            *link = link.losing(loss);
        }
        self
    }

    fn between(&self, from: HostId, to: HostId) -> Option<Link> {
        let regions = self.links.len().max(1);
        let region = |host: HostId| self.host_regions.get(host.0).copied().unwrap_or(host.0 % regions);
        self.links.get(region(from))?.get(region(to)).copied()
    }
}

/// The highest share of lost datagrams in a calm network.
const CALM_LOSS: f64 = 0.1;

/// The size of the largest stream message that fits into one packet, in bytes.
const TCP_SEGMENT_BYTES: usize = 1460;

/// The idle time after which a NAT mapping expires.
const NAT_MAPPING_TIMEOUT: Duration = Duration::from_secs(30);

/// A NAT router without port forwarding, as in homes and offices.
#[derive(Clone, Debug)]
struct NatRouter {
    /// The source that other hosts see.
    outer: SocketAddr,
    /// The time of the last packet that the host has sent to each other host.
    sent: BTreeMap<HostId, Time>,
}

/// The second address of a host, which only hosts of its own site reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SiteAddress {
    site: usize,
    addr: SocketAddr,
}

/// All links between all hosts.
#[derive(Clone, Debug, Default)]
pub struct Links {
    default_link: Link,
    map: Option<Map>,
    /// The hosts behind a NAT that forwards their port, with the source address that other hosts see.
    port_forwarded: BTreeMap<HostId, SocketAddr>,
    overrides: BTreeMap<(HostId, HostId), Link>,
    cuts: BTreeSet<(HostId, HostId)>,
    /// The time that a large stream reply takes from one host to another, in addition to the latency.
    transfer_times: BTreeMap<(HostId, HostId), Duration>,
    /// Pairs of hosts that cannot open streams to each other, in either direction.
    no_streams: BTreeSet<(HostId, HostId)>,
    /// Hosts that no other host can reach, except by answers on streams that they open themselves.
    inbound_blocked: BTreeSet<HostId>,
    /// Hosts behind a NAT that lets in only replies.
    behind_nat: BTreeMap<HostId, NatRouter>,
    /// Hosts whose network blocks UDP in both directions.
    without_udp: BTreeSet<HostId>,
    /// Pairs of a sender and a target: the sender's own system refuses to send to the target.
    unroutable: BTreeSet<(HostId, HostId)>,
    refusals: BTreeSet<(HostId, HostId)>,
    inside: BTreeMap<HostId, SiteAddress>,
    /// Gateways whose firewall blocks the ports for guests.
    closed_ports: BTreeSet<HostId>,
    /// Hosts whose firewall drops all that comes to their main address, or that have lost this address.
    main_address_outages: BTreeSet<HostId>,
    /// The sites whose hosts do not reach each other, nor themselves, at the addresses that they announce.
    without_hairpin: BTreeSet<usize>,
}

impl Links {
    pub(super) fn new(default_link: Link) -> Self {
        Links {
            default_link,
            ..Links::default()
        }
    }

    /// Sets the default link, which applies to all pairs without an override, and removes the map.
    pub fn set_usual(&mut self, link: Link) {
        self.default_link = link;
        self.map = None;
    }

    /// Places the hosts on a map. Links with a setting of their own keep it.
    pub fn set_map(&mut self, map: Map) {
        self.map = Some(map);
    }

    /// Changes the usual link, or every link of the map. Links with a setting of their own keep it.
    pub fn change_all(&mut self, change: impl Fn(&mut Link)) {
        change(&mut self.default_link);
        let mapped = self.map.iter_mut().flat_map(|map| map.links.iter_mut().flatten());
        for link in mapped {
            change(link);
        }
    }

    /// Delays the stream replies that need more than one packet, as a thin link does. With a time above
    /// `tcp_timeout`, the path drops full-sized packets.
    pub fn set_transfer_time(&mut self, from: HostId, to: HostId, time: Duration) {
        self.transfer_times.insert((from, to), time);
    }

    pub(super) fn transfer_time(&self, from: HostId, to: HostId, bytes: usize) -> Duration {
        match self.transfer_times.get(&(from, to)) {
            Some(&time) if bytes > TCP_SEGMENT_BYTES => time,
            _ => Duration::ZERO,
        }
    }

    /// Removes all per-link overrides.
    pub fn clear_special(&mut self) {
        self.overrides.clear();
    }

    /// Puts a host behind a NAT that forwards its port. Other hosts see `source` in its packets. Packets to the address
    /// that the host announces still arrive, and packets to `source` do not.
    pub fn translate(&mut self, host: HostId, source: SocketAddr) {
        self.port_forwarded.insert(host, source);
    }

    /// Puts a host behind a NAT without port forwarding. Other hosts see `outer` as the source of its packets. They
    /// reach it there for half a minute after it has sent them a packet. With another `outer`, the host has moved to
    /// another network.
    pub fn hide(&mut self, host: HostId, outer: SocketAddr) {
        let sent = BTreeMap::new();
        self.behind_nat.insert(host, NatRouter { outer, sent });
    }

    /// Undoes [`Links::hide`].
    pub fn reveal(&mut self, host: HostId) {
        self.behind_nat.remove(&host);
    }

    /// Sets whether a host receives nothing at its main address. It still sends from there, and its other addresses work.
    /// [`Links::heal`] does not change this.
    pub fn close_main_address(&mut self, host: HostId, is_closed: bool) {
        if is_closed {
            self.main_address_outages.insert(host);
        } else {
            self.main_address_outages.remove(&host);
        }
    }

    pub(super) fn is_main_address_closed(&self, host: HostId) -> bool {
        self.main_address_outages.contains(&host)
    }

    /// Makes a gateway's firewall block the ports for guests.
    pub fn close_guest_ports(&mut self, gateway: HostId) {
        self.closed_ports.insert(gateway);
    }

    pub(super) fn has_closed_ports(&self, gateway: HostId) -> bool {
        self.closed_ports.contains(&gateway)
    }

    /// Sets whether a host's network blocks UDP, as some hotels and offices do. Such a host needs a tunnel to a
    /// gateway. This is a property of the network and no fault, so [`Links::heal`] does not change it.
    pub fn block_udp(&mut self, host: HostId, is_blocked: bool) {
        if is_blocked {
            self.without_udp.insert(host);
        } else {
            self.without_udp.remove(&host);
        }
    }

    /// Returns true if the host's network blocks UDP.
    pub fn blocks_udp(&self, host: HostId) -> bool {
        self.without_udp.contains(&host)
    }

    /// Gives a host a second address, which only the hosts with such an address at the same site reach.
    pub(super) fn set_inside(&mut self, host: HostId, site: usize, addr: SocketAddr) {
        self.inside.insert(host, SiteAddress { site, addr });
    }

    /// Sets whether the router of a site supports hairpinning. If not, the hosts with a second address there reach each
    /// other only at that address.
    pub fn set_hairpin(&mut self, site: usize, has_hairpin: bool) {
        if has_hairpin {
            self.without_hairpin.remove(&site);
        } else {
            self.without_hairpin.insert(site);
        }
    }

    /// The second address of a host.
    pub fn inside(&self, host: HostId) -> Option<SocketAddr> {
        self.inside.get(&host).map(|inside| inside.addr)
    }

    /// The host at the site of `from` whose second address is `addr`.
    pub(super) fn neighbour_at(&self, from: HostId, addr: SocketAddr) -> Option<HostId> {
        let site = self.inside.get(&from)?.site;
        let mut hosts = self.inside.iter();
        let found = hosts.find(|(_, inside)| **inside == SiteAddress { site, addr });
        found.map(|(&host, _)| host)
    }

    /// Returns true if `from` reaches `to` only at its second address.
    pub(super) fn lacks_hairpin(&self, from: HostId, to: HostId) -> bool {
        let site = |host| self.inside.get(&host).map(|inside| inside.site);
        site(from).is_some_and(|own| site(to) == Some(own) && self.without_hairpin.contains(&own))
    }

    /// The source that other hosts see in a host's packets.
    pub(super) fn source(&self, host: HostId, own: SocketAddr) -> SocketAddr {
        let outer = self.behind_nat.get(&host).map(|router| router.outer);
        outer.or(self.port_forwarded.get(&host).copied()).unwrap_or(own)
    }

    /// The host behind the router at this address.
    pub(super) fn host_behind_nat(&self, outer: SocketAddr) -> Option<HostId> {
        let mut behind_nat = self.behind_nat.iter();
        behind_nat
            .find(|(_, router)| router.outer == outer)
            .map(|(&host, _)| host)
    }

    /// Notes that a host sends a datagram to another host at this address. Returns true if the routers on the
    /// way let it through.
    pub(super) fn lets_through(&mut self, now: Time, from: HostId, target: HostId, to: SocketAddr) -> bool {
        if from != target && (self.blocks_udp(from) || self.blocks_udp(target)) {
            return false;
        }
        if let Some(router) = self.behind_nat.get_mut(&from) {
            router.sent.insert(target, now);
        }
        if from == target {
            return true;
        }
        let Some(router) = self.behind_nat.get(&target) else {
            return true;
        };
        let asked = router.sent.get(&from);
        router.outer == to && asked.is_some_and(|asked| now.since(*asked) < NAT_MAPPING_TIMEOUT)
    }

    /// Returns true if no link is cut, and hardly any packet is lost.
    pub fn is_calm(&self) -> bool {
        self.cuts.is_empty()
            && self.main_address_outages.is_empty()
            && self.unroutable.is_empty()
            && self.refusals.is_empty()
            && self.no_streams.is_empty()
            && self.inbound_blocked.is_empty()
            && self
                .all()
                .all(|link| link.loss <= CALM_LOSS && link.corrupt <= CALM_LOSS)
    }

    /// Returns true if no link is cut, and no packet is lost or damaged.
    pub fn is_clean(&self) -> bool {
        self.cuts.is_empty()
            && self.main_address_outages.is_empty()
            && self.unroutable.is_empty()
            && self.refusals.is_empty()
            && self.no_streams.is_empty()
            && self.inbound_blocked.is_empty()
            && self
                .all()
                .all(|link| link.loss == 0.0 && link.corrupt == 0.0 && link.mtu == usize::MAX)
    }

    /// Returns true if the network is calm, and datagrams of any size are lost no more often than on the
    /// internet.
    #[cfg(feature = "campaign")]
    pub(super) fn is_healthy(&self) -> bool {
        let is_healthy = |link: &Link| link.loss + link.corrupt <= Link::wan().loss && link.mtu == usize::MAX;
        self.is_calm() && self.all().all(is_healthy)
    }

    /// Returns true if the host is behind a NAT that forwards nothing.
    pub(super) fn is_behind_nat(&self, host: HostId) -> bool {
        self.behind_nat.contains_key(&host)
    }

    fn all(&self) -> impl Iterator<Item = &Link> {
        let mapped = self.map.iter().flat_map(|map| map.links.iter().flatten());
        let default_link = self.map.is_none().then_some(&self.default_link);
        default_link
            .into_iter()
            .chain(mapped)
            .chain(self.overrides.values())
    }

    /// Changes the link from one host to another, in this direction only.
    pub fn set_one_way(&mut self, from: HostId, to: HostId, link: Link) {
        self.overrides.insert((from, to), link);
    }

    /// Changes both directions between two hosts.
    pub fn set(&mut self, a: HostId, b: HostId, link: Link) {
        self.set_one_way(a, b, link);
        self.set_one_way(b, a, link);
    }

    /// Cuts the direction from `from` to `to`. A stream needs both directions.
    pub fn cut_one_way(&mut self, from: HostId, to: HostId) {
        self.cuts.insert((from, to));
    }

    /// Cuts both directions between two hosts.
    pub fn cut(&mut self, a: HostId, b: HostId) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Partitions the network: cuts every link between the two sides.
    pub fn partition(&mut self, one: &[HostId], other: &[HostId]) {
        for &a in one {
            for &b in other {
                self.cut(a, b);
            }
        }
    }

    /// Makes a host's own system refuse to send to another host, as without a route or with a firewall.
    /// Datagrams in the other direction still arrive. There are no streams, because a stream needs both
    /// directions.
    pub fn forbid(&mut self, from: HostId, to: HostId) {
        self.unroutable.insert((from, to));
    }

    /// Blocks streams between two hosts. Datagrams still arrive.
    pub fn block_streams(&mut self, a: HostId, b: HostId) {
        self.no_streams.extend([(a, b), (b, a)]);
    }

    /// Blocks all inbound traffic to a host, except replies on its own streams. This models a NAT without port
    /// forwarding, or a wrong advertised address.
    pub fn close(&mut self, host: HostId) {
        self.inbound_blocked.insert(host);
    }

    /// Makes a firewall, or another device on the path, refuse each connection that `from` opens to `to`.
    /// Datagrams still arrive, unless the direction is cut as well.
    pub fn refuse(&mut self, from: HostId, to: HostId) {
        self.refusals.insert((from, to));
    }

    pub(super) fn refuses(&self, from: HostId, to: HostId) -> bool {
        self.refusals.contains(&(from, to))
    }

    /// Removes all cuts and blocks.
    pub fn heal(&mut self) {
        self.cuts.clear();
        self.unroutable.clear();
        self.refusals.clear();
        self.no_streams.clear();
        self.inbound_blocked.clear();
    }

    /// The link from one host to another. A host reaches itself without using the network.
    pub(super) fn between(&self, from: HostId, to: HostId) -> Link {
        if from == to {
            return Link::steady(Duration::from_micros(20));
        }
        let overrides = self.overrides.get(&(from, to)).copied();
        overrides
            .or_else(|| self.map.as_ref()?.between(from, to))
            .unwrap_or(self.default_link)
    }

    /// Returns true if `to` drops unsolicited packets from `from`.
    fn is_closed(&self, from: HostId, to: HostId) -> bool {
        from != to && self.inbound_blocked.contains(&to)
    }

    pub(super) fn has_streams(&self, from: HostId, to: HostId) -> bool {
        !self.is_closed(from, to)
            && (from == to || !self.behind_nat.contains_key(&to))
            && !self.no_streams.contains(&(from, to))
            && !self.is_cut(from, to)
            && !self.is_cut(to, from)
    }

    pub(super) fn is_forbidden(&self, from: HostId, to: HostId) -> bool {
        self.unroutable.contains(&(from, to))
    }

    pub(super) fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.cuts.contains(&(from, to)) || self.is_forbidden(from, to)
    }

    /// Draws the arrival times of a datagram, which may arrive twice, once or not at all.
    pub(super) fn datagram(
        &self,
        rng: &mut Xoshiro256PlusPlus,
        from: HostId,
        to: HostId,
        len: usize,
    ) -> [Option<Duration>; 2] {
        if self.is_cut(from, to) || self.is_closed(from, to) {
            return [None, None];
        }
        let link = self.between(from, to);
        if len > link.mtu {
            return [None, None];
        }
        link.draw_arrivals(rng)
    }

    /// Flips a bit of a datagram, if the link damages it.
    pub(super) fn damage(&self, rng: &mut Xoshiro256PlusPlus, from: HostId, to: HostId, bytes: &mut [u8]) {
        let share = self.between(from, to).corrupt;
        if draw_chance(rng, share) && !bytes.is_empty() {
            let index = rng.random_range(0..bytes.len());
            if let Some(byte) = bytes.get_mut(index) {
                *byte ^= 1 << rng.random_range(0..8);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn rng() -> Xoshiro256PlusPlus {
        Xoshiro256PlusPlus::seed_from_u64(1)
    }

    #[test]
    fn link_latencies_match_the_region_map_and_have_a_long_tail() {
        let mut links = Links::default();
        links.set_map(Map::three_regions());
        let mut rng = rng();

        for (from, to, least_ms, mean_ms) in [(0, 3, 0, 1), (0, 1, 40, 50), (1, 2, 75, 87), (2, 0, 115, 129)]
        {
            let link = links.between(HostId(from), HostId(to));
            let drawn: Vec<Duration> = (0..2000).map(|_| link.latency(&mut rng)).collect();
            let mean = drawn.iter().sum::<Duration>() / 2000;
            assert!(
                drawn
                    .iter()
                    .all(|&latency| latency >= Duration::from_millis(least_ms))
            );
            assert!(
                mean.as_millis().abs_diff(mean_ms) <= 2,
                "{from} to {to}: {mean:?}"
            );
            assert!(drawn.iter().max() > Some(&(mean + 3 * link.queueing)), "a tail");
        }

        links.set_one_way(HostId(0), HostId(1), Link::steady(Duration::from_millis(7)));
        assert_eq!(
            links.between(HostId(0), HostId(1)).latency(&mut rng).as_millis(),
            7
        );
    }

    #[test]
    fn datagrams_above_the_mtu_are_lost_and_a_damaged_one_has_one_bit_wrong() {
        let link = Link {
            mtu: 1000,
            corrupt: 0.5,
            ..Link::default()
        };
        let links = Links::new(link);
        let from = HostId(0);
        let to = HostId(1);
        let mut rng = rng();
        assert_eq!(links.datagram(&mut rng, from, to, 1001), [None, None]);
        assert!(links.datagram(&mut rng, from, to, 1000)[0].is_some());

        let wrong_bits = |bytes: [u8; 100]| bytes.iter().map(|byte| byte.count_ones()).sum::<u32>();
        let damaged: Vec<u32> = (0..1000)
            .map(|_| {
                let mut bytes = [0; 100];
                links.damage(&mut rng, from, to, &mut bytes);
                wrong_bits(bytes)
            })
            .collect();
        assert!(damaged.iter().all(|&bits| bits <= 1));
        assert!((400..600).contains(&damaged.iter().sum::<u32>()));
    }

    #[test]
    fn calm_links_lose_little_and_clean_ones_nothing() {
        let mut links = Links::new(Link::default());
        assert!(links.is_calm() && links.is_clean());
        links.change_all(|link| link.loss = 0.05);
        assert!(links.is_calm() && !links.is_clean());
        links.set_one_way(HostId(0), HostId(1), Link::default().losing(0.3));
        assert!(!links.is_calm());
        links.clear_special();
        links.cut_one_way(HostId(0), HostId(1));
        assert!(!links.is_calm());
        links.heal();
        assert!(links.is_calm());
    }
}
