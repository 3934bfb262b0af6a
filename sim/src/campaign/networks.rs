//! Changes the networks of running hosts: new addresses, outages, NAT, and gateways that lose the other servers.

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Role, Run};
use crate::{HostId, Power};
use fyrd_core::node::Input;

/// The address of Docker's bridge, which is the same on every host.
const BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

/// The number of network changes that are applied one at a time to a healthy cluster, where the shortest deadlines
/// apply.
const SINGLE_CHANGES: usize = 3;

impl Run {
    pub(super) fn add_bridge(&mut self, id: HostId) {
        self.world.add_address(id, BRIDGE.into(), "docker0", false);
    }

    /// Gives a host a new address, on the same interface or on another one.
    pub(super) fn renumber_some_host(&mut self) {
        let hosts = self.hosts_where(|run, host| run.plan_of(host).role != Role::Serf);
        if let Some(&host) = hosts.choose(&mut self.rng) {
            self.renumber(host);
        }
    }

    fn renumber(&mut self, host: HostId) {
        let interface = if self.rng.random() || self.plan_of(host).has_iface {
            "eth0"
        } else {
            "wlan0"
        };
        self.world.renumber(host, interface);
        let addr = self.world.host(host).addr();
        self.log(format!("{} now has {addr} on {interface}", host.0));

        // Simulate a new DNS lookup on each guest that has this gateway as its `-via`.
        let via = Some(host.0);
        for guest in self.hosts_where(|run, guest| run.plan_of(guest).role == Role::Guest { via }) {
            self.world.host_mut(guest).via = Some(addr);
            if self.world.host(guest).power() != Power::Down {
                self.world.hosts[guest.0].input(&mut self.world.net, Input::Via(Some(addr)));
            }
        }
    }

    fn host_with_fallback(&mut self) -> Option<HostId> {
        let hosts = self.hosts_where(|run, host| run.plan_of(host).fallback.is_some());
        hosts.choose(&mut self.rng).copied()
    }

    /// Begins or ends an outage of some host's main address.
    pub(super) fn toggle_outage(&mut self) {
        match self.host_with_fallback() {
            Some(host) if self.world.net.links.is_main_address_closed(host) => self.end_outage(host),
            Some(host) => self.begin_outage(host),
            None => {}
        }
    }

    fn begin_outage(&mut self, host: HostId) {
        let is_firewall = self.rng.random();
        self.log(format!(
            "the main address of {} fails; by a firewall: {is_firewall}",
            host.0
        ));
        self.world.net.links.close_main_address(host, true);
        self.world.set_online(host, is_firewall);
    }

    fn end_outage(&mut self, host: HostId) {
        if self.world.net.links.is_main_address_closed(host) {
            self.log(format!("the main address of {} works again", host.0));
            self.world.net.links.close_main_address(host, false);
            self.world.set_online(host, true);
        }
    }

    fn may_toggle_nat(&self, host: HostId) -> bool {
        let planned = self.plan_of(host);
        let is_plain = !planned.inside && !planned.forwarded && !planned.blocks_udp;
        host.0 != 0 && is_plain && matches!(planned.role, Role::Server | Role::Guest { via: None })
    }

    /// Puts a host behind NAT, or takes it out. It gets a new address, or only a firewall changes.
    pub(super) fn toggle_nat(&mut self) {
        let Some(&host) = self.hosts_where(Run::may_toggle_nat).choose(&mut self.rng) else {
            return;
        };
        let was_behind_nat = self.world.net.links.is_behind_nat(host);
        self.log(format!("{} is behind NAT: {}", host.0, !was_behind_nat));
        if was_behind_nat {
            self.world.net.links.reveal(host);
        } else {
            self.put_behind_nat(host);
        }
        if self.rng.random() {
            self.renumber(host);
        }
    }

    /// Cuts a gateway off from all hosts but those behind NAT.
    pub(super) fn isolate_gateway(&mut self) {
        let gateways = self.hosts_where(|run, host| run.plan_of(host).role == Role::Gateway);
        if let Some(&gateway) = gateways.choose(&mut self.rng) {
            let servers =
                self.hosts_where(|run, host| host != gateway && !run.world.net.links.is_behind_nat(host));
            self.world.net.links.partition(&[gateway], &servers);
        }
    }

    /// Ends all outages, and brings all hosts out from behind NAT if the world has no gateway for them.
    pub(super) fn restore_reachability(&mut self) {
        for host in self.hosts.clone() {
            self.end_outage(host);
        }
        if self.plan.hosts.iter().all(|host| host.role != Role::Gateway) {
            for &host in &self.hosts {
                self.world.net.links.reveal(host);
            }
        }
    }

    /// Changes one thing at a time in a healthy cluster.
    pub(super) fn change_networks(&mut self) {
        for _ in 0..SINGLE_CHANGES {
            let Some(host) = self.host_with_fallback() else {
                break;
            };
            self.begin_outage(host);
            let longest = self.world.config.profile.probe_interval.as_millis() as u64 * 40;
            self.run_random_time(1000..longest);
            self.end_outage(host);
            self.await_recovery();
        }

        for _ in 0..if self.plan.changes_networks {
            SINGLE_CHANGES
        } else {
            0
        } {
            let is_gateway =
                |run: &Run, host| run.plan_of(host).role == Role::Gateway && run.is_active_member(host);
            let gateways = self.hosts_where(is_gateway);
            let lost = gateways.choose(&mut self.rng).copied();
            let lost = lost.filter(|gateway| gateway.0 != 0 && self.rng.random());
            match lost {
                Some(gateway) => self.take_down(gateway),
                None if self.rng.random() => self.toggle_nat(),
                None => self.renumber_some_host(),
            }
            self.await_recovery();
            if let Some(gateway) = lost {
                self.start(gateway);
            }
            self.restore_reachability();
            self.await_recovery();
        }
    }

    fn await_recovery(&mut self) {
        self.watch.run_for(&mut self.world, Duration::from_secs(3));
        self.run_until_stable(self.timeouts().recover);
    }
}
