//! The plan of a world: its hosts, their features and the kinds of faults. It follows from the seed.
//!
//! A third of the worlds have the plain set-up, `-profile=wan -bind=IP:PORT -encrypt=KEY -snapshot=PATH`, and nothing
//! else. The others have seeds, `-replay` and keyring files, and draw further features.
//!
//! To add a feature, write a function that changes the plan and list it in [`FEATURES`]. Each feature has its
//! own random numbers, so worlds that do not draw the new one keep their traces.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::Fallback;
use crate::thief::Tactic;
use crate::trial::Network;

/// The number of hosts at the start of a world. A third more may join later.
const NODES: RangeInclusive<usize> = 3..=24;

const SITES: RangeInclusive<usize> = 1..=8;

const GATEWAYS: RangeInclusive<usize> = 1..=3;

/// Pairs of keys: the key at the start, and the key after the rotation.
pub(super) const KEYS: [[&str; 2]; 3] = [
    ["AAECAwQFBgcICQoLDA0ODw==", "EBESExQVFhcYGRobHB0eHw=="],
    [
        "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
        "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=",
    ],
    [
        "chacha20poly1305:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
        "chacha20poly1305:ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=",
    ],
];

/// Adds a feature to a plan, if the plan allows it.
type Feature = fn(&mut WorldPlan, &mut Xoshiro256PlusPlus);

/// The features, each with the share of worlds that draw it. A feature sees the choices of those before it.
/// Its position selects its random numbers, so add new ones at the end.
const FEATURES: &[(f64, Feature)] = &[
    (0.45, draw_nat),
    (0.3, draw_serf_members),
    (0.45, draw_sites),
    (0.5, draw_inside_addresses),
    (0.2, draw_port_forwarding),
    (0.4, |plan, _| plan.overlapping = true),
    (0.5, |plan, _| plan.rotates_under_faults = plan.keys.is_some()),
    (0.4, draw_blocked_udp),
    (0.35, draw_changing_networks),
    (0.8, draw_theft),
    (0.5, |plan, _| plan.rotates_before_theft = plan.theft.is_some()),
    (0.3, |plan, _| plan.troubles.push(Trouble::ForceLeaves)),
    (0.4, |plan, _| plan.has_host_keys = true),
    (0.35, draw_fallbacks),
    (0.4, draw_events),
];

/// Like [`FEATURES`], for the worlds with the plain set-up.
const PLAIN_FEATURES: &[(f64, Feature)] = &[
    (0.4, |plan, _| plan.overlapping = true),
    (0.6, |plan, _| plan.rotates_under_faults = true),
    (0.5, |plan, _| plan.troubles.push(Trouble::Blackouts)),
    (1.0, |plan, rng| {
        plan.draw_faults(rng, &[Trouble::Crashes, Trouble::Restarts])
    }),
    (0.6, draw_events),
    (0.4, |plan, _| plan.troubles.push(Trouble::Stops)),
];

/// A kind of fault that is injected into a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trouble {
    /// Datagrams are lost.
    Loss,
    /// Datagrams arrive twice, and out of order.
    Disorder,
    /// Bits are flipped. This happens only in worlds with encryption, because only decryption detects it.
    Damage,
    /// Large datagrams are dropped, as with a low MTU.
    SmallMtu,
    /// Links between two hosts fail in one direction.
    OneWayCuts,
    /// The network is partitioned in two.
    Partition,
    /// Hosts are frozen for a while, one or several at a time.
    Stalls,
    /// Clocks jump ahead.
    ClockJumps,
    /// Hosts crash, and start again.
    Crashes,
    /// Hosts leave, and new hosts join.
    Churn,
    /// The packets that hosts send and receive are held up, while the hosts' timers go on.
    BlockedIo,
    /// Disks are slow. This fault and the next two happen only in worlds whose nodes have a store.
    SlowDisks,
    /// Disks do not answer.
    HungDisks,
    /// Disks refuse all writes.
    FullDisks,
    /// Hosts crash or lose power, and are back within seconds, often just after another member has failed.
    Restarts,
    /// A gateway crashes, loses power or leaves, and starts again later.
    GatewayOutages,
    /// A host behind NAT gets another public address or port.
    Roaming,
    /// The link between two sites fails.
    SiteLinks,
    /// The router of a site fails, which isolates the site and ends its hairpinning.
    SiteOutages,
    /// A running host gets a new address.
    Renumbering,
    /// A running host goes behind NAT, or comes out.
    Travel,
    /// A gateway loses all hosts but its guests.
    GatewayLinks,
    /// All hosts go down at once, and come back one by one.
    Blackouts,
    /// An operator runs `force-leave`, usually for a host that is down.
    ForceLeaves,
    /// A host loses its main address, or a firewall closes it.
    AddressOutages,
    /// Several hosts send events at the same time, some of them equal.
    EventBursts,
    /// A signal stops one host, or all in turn. They leave, and rejoin at their next start.
    Stops,
}

/// The faults that any world can draw, whatever its features.
const BASE_FAULTS: [Trouble; 15] = [
    Trouble::Loss,
    Trouble::Disorder,
    Trouble::Damage,
    Trouble::SmallMtu,
    Trouble::OneWayCuts,
    Trouble::Partition,
    Trouble::Stalls,
    Trouble::ClockJumps,
    Trouble::Crashes,
    Trouble::Churn,
    Trouble::BlockedIo,
    Trouble::SlowDisks,
    Trouble::HungDisks,
    Trouble::FullDisks,
    Trouble::Restarts,
];

/// What happens after the theft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Theft {
    /// Two operators exclude a host each, at about the same time. The stolen hosts do not interfere.
    TwoOperators,
    /// An operator excludes the host, and the thief interferes. Then the key is changed by hand.
    Active(Tactic),
}

/// How a host takes part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// An agent that other hosts can reach. Like every agent without `-via`, it checks that at its first join.
    Server,
    /// A member without the mechanisms that Serf lacks. It ignores sites and never uses a gateway.
    Serf,
    /// A relay for hosts behind NAT.
    Gateway,
    /// A host behind NAT.
    Guest {
        /// The number of the gateway that `-via` names; `None` if the host finds out by itself.
        via: Option<usize>,
    },
}

/// The plan of one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostPlan {
    /// How the host takes part.
    pub role: Role,
    /// The site where the host is.
    pub site: usize,
    /// True if the host has the tag that names its site.
    pub tagged: bool,
    /// True if the host has a second address inside its site.
    pub inside: bool,
    /// True if the host is behind a NAT that forwards its port. Its packets then have another source address.
    pub forwarded: bool,
    /// True if the network of this guest blocks UDP, so that it needs a tunnel.
    pub blocks_udp: bool,
    /// True if the host's first private address is that of a container bridge.
    pub has_bridge: bool,
    /// A further address, which the host ranks below its main one.
    pub fallback: Option<Fallback>,
    /// True if the agent runs with `-iface=eth0`.
    pub has_iface: bool,
}

impl HostPlan {
    /// Returns true if the host is behind a NAT that forwards nothing.
    pub fn is_guest(&self) -> bool {
        matches!(self.role, Role::Guest { .. })
    }
}

/// The plan of one site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SitePlan {
    /// The position on a line. The distance between two sites is their one-way latency.
    pub position: Duration,
    /// False if hosts with an inside address reach each other only there.
    pub hairpin: bool,
}

/// The plan of a world, which follows from its seed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WorldPlan {
    /// True for the plain set-up (see [`WorldPlan::draw`]). Its hosts have no seeds, and store their keyrings in their
    /// snapshots.
    pub is_plain: bool,
    /// The number of hosts at the start.
    pub nodes: usize,
    /// All hosts, including those that may join later. Unless the set-up is plain, the first one is everyone's seed and
    /// never goes down.
    pub hosts: Vec<HostPlan>,
    /// The sites; empty if the agents have no `-site-tag`.
    pub sites: Vec<SitePlan>,
    /// The profile with the timing of all nodes. It is one of the built-in profiles.
    pub profile: &'static str,
    /// The network between the hosts. With sites, their positions replace all but [`Network::Lan`].
    pub network: Network,
    /// The index of the cluster's pair of keys; `None` for a cluster without encryption.
    pub keys: Option<usize>,
    /// True if the key rotation begins during the faults.
    pub rotates_under_faults: bool,
    /// What happens at the end, if a host is stolen.
    pub theft: Option<Theft>,
    /// True if an ordinary rotation is under way when operators react to the theft.
    pub rotates_before_theft: bool,
    /// True if the hosts exchange host keys.
    pub has_host_keys: bool,
    /// True if nodes compress their messages.
    pub compress: bool,
    /// True if the cluster has a label.
    pub labelled: bool,
    /// True if some hosts are behind a NAT that forwards their port.
    pub translated: bool,
    /// True if nodes have a store, and so remember their state over a restart.
    pub remembers: bool,
    /// The kinds of faults that happen.
    pub troubles: Vec<Trouble>,
    /// True if several faults begin at the same moment.
    pub overlapping: bool,
    /// True if the networks of hosts change one at a time after the faults.
    pub changes_networks: bool,
    /// True if hosts send an event as soon as they have started.
    pub has_boot_scripts: bool,
    /// True if the cluster has had more events before the faults than a push/pull carries.
    pub has_history: bool,
    /// The duration of the faults.
    pub trouble_for: Duration,
}

impl WorldPlan {
    /// Draws the plan of a world. A third of the plans have the plain set-up: the `wan` profile, a key and a snapshot,
    /// and nothing else.
    pub fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        let nodes = rng.random_range(NODES).min(rng.random_range(NODES));
        let is_plain = rng.random_ratio(1, 3);
        let (profile, seconds) = match rng.random_range(0..10) {
            _ if is_plain => ("wan", 120..480),
            0..6 => ("lan", 30..150),
            6..8 => ("wan", 120..480),
            _ => ("local", 30..150),
        };
        let network = match profile {
            "wan" => *[Network::Wan, Network::Regions]
                .choose(rng)
                .unwrap_or(&Network::Wan),
            _ => *[Network::Lan, Network::Lan, Network::Regions]
                .choose(rng)
                .unwrap_or(&Network::Lan),
        };

        let keys = (is_plain || rng.random()).then(|| rng.random_range(0..KEYS.len()));
        let mut troubles: Vec<Trouble> = BASE_FAULTS
            .into_iter()
            .filter(|_| rng.random_range(0..3) == 0)
            .collect();
        let remembers = is_plain || rng.random();
        troubles.retain(|trouble| match trouble {
            Trouble::Damage => keys.is_some(),
            Trouble::SlowDisks | Trouble::HungDisks | Trouble::FullDisks => remembers,
            _ => true,
        });

        let server = HostPlan {
            role: Role::Server,
            site: 0,
            tagged: false,
            inside: false,
            forwarded: false,
            blocks_udp: false,
            has_bridge: false,
            fallback: None,
            has_iface: false,
        };
        let mut plan = WorldPlan {
            is_plain,
            nodes,
            hosts: vec![server; nodes * 4 / 3],
            sites: Vec::new(),
            profile,
            network,
            keys,
            rotates_under_faults: false,
            theft: None,
            rotates_before_theft: false,
            has_host_keys: false,
            compress: is_plain || rng.random(),
            labelled: !is_plain && rng.random_range(0..3) == 0,
            translated: false,
            remembers,
            troubles,
            overlapping: false,
            changes_networks: false,
            has_boot_scripts: false,
            has_history: false,
            trouble_for: Duration::from_secs(rng.random_range(seconds)),
        };

        let seed: u64 = rng.random();
        let features = if is_plain { PLAIN_FEATURES } else { FEATURES };
        for (number, (share, draw)) in (0..).zip(features) {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed.wrapping_add(number));
            if rng.random_bool(*share) {
                draw(&mut plan, &mut rng);
            }
        }
        plan
    }

    /// Adds each of these faults to half of the worlds.
    fn draw_faults(&mut self, rng: &mut Xoshiro256PlusPlus, troubles: &[Trouble]) {
        for trouble in troubles {
            if rng.random() && !self.troubles.contains(trouble) {
                self.troubles.push(*trouble);
            }
        }
    }
}

/// Summarises the plan for the report of a failed run.
impl std::fmt::Display for WorldPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let nodes = self.nodes;
        let profile = self.profile;
        let network = self.network;
        write!(f, "{nodes} hosts, profile {profile}, network {network:?}")?;
        for (is_on, name) in [
            (self.is_plain, "plain set-up"),
            (self.keys.is_some(), "encrypted"),
            (self.rotates_under_faults, "rotation under faults"),
            (self.theft.is_some(), "theft"),
            (self.rotates_before_theft, "rotation before the theft"),
            (self.has_host_keys, "host keys"),
            (self.has_boot_scripts, "boot scripts"),
            (self.has_history, "long history"),
            (self.compress, "compressed"),
            (self.labelled, "label"),
            (self.remembers, "snapshots"),
            (self.overlapping, "overlapping faults"),
        ] {
            if is_on {
                write!(f, ", {name}")?;
            }
        }
        write!(f, "\n{:?} for {:?}", self.troubles, self.trouble_for)?;

        for (number, host) in self.hosts.iter().enumerate() {
            write!(f, "\n  {number}: {:?}", host.role)?;
            if let Some(site) = self.sites.get(host.site) {
                write!(f, ", site {} at {:?}", host.site, site.position)?;
                for (is_on, name) in [
                    (!host.tagged, "no tag"),
                    (host.inside, "inside address"),
                    (host.inside && !site.hairpin, "no hairpinning"),
                ] {
                    if is_on {
                        write!(f, ", {name}")?;
                    }
                }
            }
            if host.forwarded {
                write!(f, ", forwarded port")?;
            }
            if host.has_bridge {
                write!(f, ", bridge")?;
            }
            if let Some(fallback) = host.fallback {
                write!(f, ", {fallback:?}")?;
            }
            if host.has_iface {
                write!(f, ", -iface")?;
            }
            if host.blocks_udp {
                write!(f, ", no UDP")?;
            }
        }
        Ok(())
    }
}

/// Adds gateways and hosts behind NAT. Half of those hosts name a gateway with `-via`.
fn draw_nat(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    let mut numbers: Vec<usize> = (0..plan.nodes).collect();
    numbers.shuffle(rng);
    let gateways = &numbers[..rng.random_range(GATEWAYS).min(plan.nodes / 2)];
    let share = rng.random_range(0.1..0.6);
    let first_guest = numbers.iter().rev().find(|&&number| number != 0);
    for (number, host) in plan.hosts.iter_mut().enumerate() {
        if gateways.contains(&number) {
            host.role = Role::Gateway;
        } else if Some(&number) == first_guest || number != 0 && rng.random_bool(share) {
            let via = gateways.choose(rng).copied().filter(|_| rng.random());
            host.role = Role::Guest { via };
        }
    }

    let troubles = [Trouble::Restarts, Trouble::GatewayOutages, Trouble::Roaming];
    plan.draw_faults(rng, &troubles);
}

fn draw_events(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    plan.has_boot_scripts = rng.random_bool(0.7);
    // A full event buffer makes each push/pull expensive, so only small clusters get one.
    plan.has_history = plan.nodes <= 6 && rng.random_bool(0.4);
    plan.draw_faults(rng, &[Trouble::EventBursts]);
}

fn draw_serf_members(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    let share = rng.random_range(0.1..0.8);
    for host in &mut plan.hosts {
        if host.role == Role::Server && rng.random_bool(share) {
            host.role = Role::Serf;
        }
    }
}

/// Spreads the hosts over sites of uneven size, some with one host or none. A few hosts lack the site tag.
fn draw_sites(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    let count = rng.random_range(SITES);
    let site = |_| SitePlan {
        position: Duration::from_millis(rng.random_range(0..120)),
        hairpin: true,
    };
    plan.sites = (0..count).map(site).collect();

    for host in &mut plan.hosts {
        host.site = rng.random_range(0..count).min(rng.random_range(0..count));
        host.tagged = rng.random_bool(0.95);
    }

    if plan.profile == "wan" {
        // Neighbours probe each other at the interval of `lan`, so these worlds cost the most CPU time.
        plan.trouble_for /= 2;
    }
    if count > 1 {
        plan.draw_faults(rng, &[Trouble::SiteLinks, Trouble::SiteOutages]);
    }
}

/// Gives hosts site-internal addresses. Half of the sites lack hairpinning. A gateway in such a site keeps only its
/// public address, because its neighbours must reach the ports of its guests.
fn draw_inside_addresses(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    for site in &mut plan.sites {
        site.hairpin = rng.random();
    }
    for host in plan.hosts.iter_mut().filter(|host| host.tagged) {
        let hairpin = plan.sites[host.site].hairpin;
        host.inside = host.role == Role::Server || host.role == Role::Gateway && hairpin;
    }
}

fn draw_theft(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    let [stealth, sabotage, rotations] =
        [Tactic::Stealth, Tactic::Sabotage, Tactic::Rotations].map(Theft::Active);
    let thefts = [Theft::TwoOperators, stealth, stealth, sabotage, rotations];
    let theft = thefts.choose(rng).copied();
    plan.theft = if plan.keys.is_some() { theft } else { None };
}

fn draw_port_forwarding(plan: &mut WorldPlan, _: &mut Xoshiro256PlusPlus) {
    for host in plan.hosts.iter_mut().skip(1).step_by(3) {
        host.forwarded = matches!(host.role, Role::Server | Role::Serf);
        plan.translated |= host.forwarded;
    }
}

fn draw_blocked_udp(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    for host in plan.hosts.iter_mut().filter(|host| host.is_guest()) {
        host.blocks_udp = rng.random();
    }
}

fn draw_changing_networks(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    plan.changes_networks = true;
    plan.draw_faults(rng, &[Trouble::Renumbering, Trouble::Travel]);
    if plan.hosts.iter().any(|host| host.role == Role::Gateway) {
        plan.draw_faults(rng, &[Trouble::GatewayLinks]);
    }
    for host in plan.hosts.iter_mut().skip(1) {
        host.has_bridge = host.role != Role::Serf && !host.inside && rng.random_bool(0.2);
    }
}

/// Adds secondary addresses (second network, floating, IPv6 or bridge) to servers with no other special network.
fn draw_fallbacks(plan: &mut WorldPlan, rng: &mut Xoshiro256PlusPlus) {
    let kinds = [
        Fallback::Floating,
        Fallback::SecondNetwork,
        Fallback::Ipv6,
        Fallback::Bridge,
    ];
    let is_plain = |host: &&mut HostPlan| {
        host.role == Role::Server && !host.inside && !host.forwarded && !host.has_bridge
    };
    for host in plan.hosts.iter_mut().skip(1).filter(is_plain) {
        host.fallback = kinds.choose(rng).copied();
        host.has_iface = rng.random_bool(0.3);
    }
    plan.draw_faults(rng, &[Trouble::AddressOutages]);
}
