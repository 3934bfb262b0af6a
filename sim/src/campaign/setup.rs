//! Builds the hosts and the network of a plan.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{HostPlan, PLAINTEXT_MARKER, Role, Run};
use crate::link::{Link, Map};
use crate::trial::Network;
use crate::{HostId, PORT, Power};
use fyrd_core::node::{GatewayLimits, SiteSettings};
use fyrd_core::serf::{RetryJoin, Seeds, Tags};
use fyrd_core::swim::profile::Profile;

const SITE_TAG: &str = "dc";

/// The pause before a failed join is repeated. It is short because a world does not last long.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Run {
    /// Restores the planned network, without any fault.
    pub(super) fn restore_links(&mut self) {
        self.heal();
        let links = &mut self.world.net.links;
        links.clear_special();
        match self.plan.network {
            Network::Lan => links.set_usual(Link::lan()),
            _ if !self.plan.sites.is_empty() => {
                let positions: Vec<Duration> = self.plan.sites.iter().map(|site| site.position).collect();
                let places = self.plan.hosts.iter().map(|host| host.site).collect();
                links.set_map(Map::on_a_line(&positions, places));
            }
            Network::Wan => links.set_usual(Link::wan()),
            Network::Regions => links.set_map(Map::three_regions()),
        }
    }

    /// Ends all partitions and router failures. Packet loss and other link faults remain.
    pub(super) fn heal(&mut self) {
        let links = &mut self.world.net.links;
        links.heal();
        for (number, site) in self.plan.sites.iter().enumerate() {
            links.set_hairpin(number, site.hairpin);
        }
    }

    pub(super) fn plan_of(&self, host: HostId) -> HostPlan {
        self.plan.hosts[host.0]
    }

    /// Adds the next host of the plan. It is down, and has every setting but the address of its gateway,
    /// which may not exist yet.
    pub(super) fn add_host(&mut self) -> HostId {
        let number = self.hosts.len();
        let planned = self.plan.hosts[number];
        let tags = self.tags(
            HostId(number),
            "role",
            format!("{PLAINTEXT_MARKER}-{}", number % 3),
        );
        let id = self
            .world
            .add_with(&format!("{PLAINTEXT_MARKER}-{number}"), |config| {
                config.tags = tags;
                config.records = self.plan.remembers;
                config.replay = !self.plan.is_plain;
                if planned.role == Role::Serf {
                    config.profile = serf_profile(self.plan.profile);
                }
            });
        self.world.crash(id);
        self.hosts.push(id);

        if self.plan.has_host_keys && planned.role != Role::Serf {
            self.world.install_host_key(id);
        }
        let host = self.world.host_mut(id);
        host.has_seeds = true;
        host.keys.is_stored = self.plan.is_plain;
        host.keys.is_as_serf = planned.role == Role::Serf;
        host.responder = Some(format!("{PLAINTEXT_MARKER} answer").into_bytes());
        host.may_need_gateway = matches!(planned.role, Role::Server | Role::Guest { via: None });
        host.follows_addresses = planned.role != Role::Serf;
        host.gateway = (planned.role == Role::Gateway).then_some(GatewayLimits {
            ports: 17_946..=17_999,
            rate: 1 << 20,
        });
        if !self.plan.sites.is_empty() && planned.role != Role::Serf {
            let lan = Profile::builtin("lan").expect("a profile that is compiled in");
            host.site = Some(SiteSettings::new(SITE_TAG, lan.pace()));
        }

        self.connect(id);
        id
    }

    /// Puts a host into its network.
    fn connect(&mut self, id: HostId) {
        let planned = self.plan_of(id);
        if planned.is_guest() {
            self.put_behind_nat(id);
        }
        self.world.net.links.block_udp(id, planned.blocks_udp);
        if planned.has_bridge {
            self.add_bridge(id);
        }
        if let Some(kind) = planned.fallback {
            self.world.add_fallback(id, kind);
        }
        if planned.forwarded {
            let source = Ipv4Addr::new(198, 51, 100, id.0 as u8);
            let port = self.rng.random_range(20_000..60_000);
            self.world.net.links.translate(id, (source, port).into());
        }
        if planned.inside {
            // All sites use the same private addresses.
            let earlier = self.plan.hosts[..id.0].iter();
            let neighbours = earlier.filter(|other| other.site == planned.site).count();
            let addr = (Ipv4Addr::new(192, 168, 0, 1 + neighbours as u8), PORT).into();
            self.world.net.links.set_inside(id, planned.site, addr);
        }
    }

    /// Gives a host a new mapping at one of a few NAT routers, so that some guests share a public address.
    pub(super) fn put_behind_nat(&mut self, id: HostId) {
        let router = Ipv4Addr::new(192, 0, 2, self.rng.random_range(1..=4));
        let port = 20_000 + 1000 * id.0 as u16 + self.rng.random_range(0..1000);
        self.world.net.links.hide(id, SocketAddr::from((router, port)));
    }

    /// Starts the agent of a host that is down.
    pub(super) fn start(&mut self, id: HostId) {
        if let Role::Guest { via: Some(gateway) } = self.plan_of(id).role {
            self.world.host_mut(id).via = Some(self.world.host(HostId(gateway)).addr());
        }
        if self.plan_of(id).has_iface {
            self.world.bind_to_interface(id);
        }
        self.world.start(id);
        self.run_boot_script(id);
    }

    /// Returns the given tag, plus the site tag if the host has one.
    pub(super) fn tags(&self, host: HostId, tag: &str, value: String) -> Tags {
        let planned = self.plan_of(host);
        let site = (SITE_TAG.to_owned(), format!("site-{}", planned.site));
        let site = planned.tagged.then_some(site);
        site.into_iter().chain([(tag.to_owned(), value)]).collect()
    }

    /// Gives seeds to hosts that have started, as their configuration would. The seeds are the first host,
    /// which is never taken down, and some other hosts that are not behind NAT.
    pub(super) fn assign_seeds(&mut self) {
        for host in self.hosts.clone() {
            let life = self.world.host(host).transport.life;
            if self.world.host(host).power() != Power::Up || self.seeded.get(&host) == Some(&life) {
                continue;
            }
            self.seeded.insert(host, life);
            let reachable = self.hosts_where(|run, seed| !run.plan_of(seed).is_guest());
            let mut seeds = vec![self.hosts[0]];
            seeds.extend(reachable.choose(&mut self.rng));
            seeds.extend(reachable.choose(&mut self.rng));
            seeds.retain(|&seed| seed != host);
            if seeds.is_empty() {
                continue;
            }
            let retry = Some(RetryJoin {
                names: seeds.iter().map(|&seed| self.seed_name(host, seed)).collect(),
                every: RETRY_INTERVAL,
                max: None,
            });
            let joined = Vec::new();
            self.world.seeds(host, Seeds { joined, retry });
        }
    }

    /// The name under which `host` joins `seed`. Neighbours use inside addresses.
    fn seed_name(&self, host: HostId, seed: HostId) -> String {
        let own = self.plan_of(host);
        let other = self.plan_of(seed);
        match self.world.net.links.inside(seed) {
            Some(inside) if own.inside && own.site == other.site => inside.to_string(),
            _ => self.world.host(seed).name().to_owned(),
        }
    }
}

/// A built-in profile without the mechanisms that Serf lacks.
pub(super) fn serf_profile(base: &str) -> Profile {
    let text = format!("base = '{base}'\nas_serf = true");
    let mut profile = Profile::parse("serf", &text).expect("a valid profile");
    profile.refinements.notices_pauses = false;
    profile.refinements.minds_silence = false;
    profile
}
