//! Checks that each agent announces a working address, reports when it has none, never abandons one that works, and
//! returns from a fallback address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::lasting::ConditionTimer;
use super::members::{find, is_at};
use super::{Checker, WorldView, lacks_gateway};
use crate::{HostId, Power};
use fyrd_core::node::{LocalAddress, Obstacle, Reach, Reachability};
use fyrd_core::serf::MemberStatus;
use fyrd_core::time::Time;

/// Promises that a host with some working address announces one in time.
///
/// If the cluster was healthy before a host's network changed or a gateway stopped, all members also list the host there
/// by the same deadline. After other faults, the lists have the time of [`EventualAccuracy`](super::EventualAccuracy).
#[derive(Debug, Default)]
pub struct KeepsAddress {
    network_states: Vec<HostNetworkState>,
    broken: ConditionTimer<HostId>,
    /// True if all members listed each other at working addresses before the changes that `due` is about.
    is_settled: bool,
    /// The hosts that all members must list at a working address, each with its timeout, counted from `changed`.
    due: BTreeMap<HostId, Duration>,
    changed: Time,
}

/// Promises that a host without any working address reports that in time, and then suspects nobody.
#[derive(Debug, Default)]
pub struct AdmitsFailure {
    network_states: Vec<HostNetworkState>,
    unreported: ConditionTimer<HostId>,
    /// The hosts that reported having no working address at the last check.
    admitted: Vec<HostId>,
}

/// Promises that a host returns in time to the address that first worked, or to a new lease that replaces it.
#[derive(Debug, Default)]
pub struct Returns {
    /// For each host, its start counter and its first confirmed address since that start, if that is its main address.
    first: BTreeMap<HostId, (u32, Option<LocalAddress>)>,
    /// The hosts that have lacked their main address since they last announced it, while the network was healthy otherwise.
    lost: BTreeSet<HostId>,
    /// The hosts that ran at the last check.
    running: BTreeSet<HostId>,
    late: ConditionTimer<HostId>,
    late_after_loss: ConditionTimer<HostId>,
}

/// Promises that a host keeps an address of its own that has worked, whatever happens outside its own network. It may leave
/// a fallback for its main address.
#[derive(Debug, Default)]
pub struct StaysPut {
    settled: BTreeMap<HostId, (HostNetworkState, SocketAddr)>,
    /// The last outage of each host's main address, or its last time behind NAT. A move that began then may end a little
    /// later.
    outages: BTreeMap<HostId, Time>,
}

/// The state of a host and its network that determines whether its address works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HostNetworkState {
    life: u32,
    is_running: bool,
    source: Option<IpAddr>,
    is_behind_nat: bool,
    is_main_open: bool,
}

impl HostNetworkState {
    fn all(view: &WorldView<'_>) -> Vec<HostNetworkState> {
        view.world
            .hosts()
            .map(|id| HostNetworkState::of(view, id))
            .collect()
    }

    fn of(view: &WorldView<'_>, id: HostId) -> HostNetworkState {
        let host_state = view.host_state(id);
        HostNetworkState {
            life: host_state.life,
            is_running: host_state.power != Power::Down && !host_state.departed,
            source: view.world.net.routed(id),
            is_behind_nat: view.world.net.links.is_behind_nat(id),
            is_main_open: view.world.net.is_main_open(id),
        }
    }
}

/// Returns the short deadline, for a local change or the loss of a gateway, and the long one, for anything else.
fn deadlines(view: &WorldView<'_>) -> (Duration, Duration) {
    let is_wan = view.world.config.profile.probe_interval > Duration::from_secs(1);
    let times = if is_wan { 3 } else { 1 };
    (Duration::from_secs(15) * times, Duration::from_secs(60) * times)
}

/// The running hosts that watch their address, each with the state of that address.
fn hosts_tracking_addresses<'a>(view: &'a WorldView<'a>) -> impl Iterator<Item = (HostId, Reachability)> {
    let hosts_tracking_addresses = view
        .active_hosts()
        .filter(|&id| view.world.host(id).follows_addresses);
    hosts_tracking_addresses.map(|id| (id, view.world.node(id).reachability()))
}

/// Returns true if packets to the announced address arrive, and the host uses it.
fn address_works(view: &WorldView<'_>, id: HostId, state: &Reachability) -> bool {
    let net = &view.world.net;
    match state.reach {
        Reach::Direct { .. } => net.listens_at(id, state.address.ip()) && !net.links.is_behind_nat(id),
        Reach::Relayed { .. } => view
            .active_hosts()
            .any(|gateway| relays(view, gateway, id, state.address)),
        _ => false,
    }
}

/// Returns true if a running gateway forwards the packets for this address to the guest.
fn relays(view: &WorldView<'_>, gateway: HostId, guest: HostId, address: SocketAddr) -> bool {
    let world = view.world;
    let mut guests = world.node(gateway).guests(world.host(gateway).clock(&world.net));
    world.net.is_routable(gateway, address.ip())
        && guests.any(|(name, port)| **name == *view.name(guest) && port == address.port())
}

/// Returns true if the host lists a member as alive at an address that the member has lost. A connectivity check that
/// asks this member fails. Guests are never asked.
fn lists_lost_address(view: &WorldView<'_>, id: HostId) -> bool {
    let members = view.world.node(id).members();
    let may_be_asked = |other: &HostId| *other != id && view.world.node(*other).via().is_none();
    view.active_hosts().filter(may_be_asked).any(|other| {
        find(&members, view.name(other)).is_some_and(|member| {
            member.status == MemberStatus::Alive && !view.world.net.is_routable(other, member.addr.ip())
        })
    })
}

impl KeepsAddress {
    /// Sets the deadlines for what has changed since the last check.
    fn note_changes(&mut self, view: &WorldView<'_>) {
        let before = std::mem::replace(&mut self.network_states, HostNetworkState::all(view));
        if before == self.network_states {
            return;
        }

        self.changed = view.now;
        self.broken.clear();
        self.is_settled &= before.len() == self.network_states.len();

        let (short, long) = deadlines(view);
        for (id, (old, new)) in view.world.hosts().zip(before.iter().zip(&self.network_states)) {
            let is_gateway = view.world.host(id).gateway.is_some();
            let has_stopped = old.is_running && !new.is_running;
            let has_moved = old.source != new.source;
            let is_outage = old.source.is_none() || new.source.is_none();
            if old.life != new.life || is_outage && has_moved || has_stopped && !is_gateway {
                self.is_settled = false;
            } else if has_moved || old.is_behind_nat != new.is_behind_nat {
                let time = self.due.entry(id).or_default();
                *time = if has_moved { short } else { long }.max(*time);
            }
            if is_gateway && (has_stopped || has_moved) {
                for guest in view
                    .active_hosts()
                    .filter(|&id| view.world.node(id).via().is_some())
                {
                    let time = self.due.entry(guest).or_default();
                    *time = if has_stopped { short } else { long }.max(*time);
                }
            }
        }
    }

    fn check_lists(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let waited = view.now.since(self.changed);
        let mut open = BTreeMap::new();
        // A member whose own address is still broken may miss the moves of others.
        let longest = self.due.values().copied().max().unwrap_or_default();
        for (id, state) in hosts_tracking_addresses(view).filter(|(id, _)| self.due.contains_key(id)) {
            let misses = |observer: &HostId| {
                let members = view.world.node(*observer).members();
                !is_at(find(&members, view.name(id)), state.address)
            };
            let fault = if address_works(view, id, &state) {
                view.active_hosts()
                    .find(misses)
                    .map(|observer| format!("{} does not list it", view.name(observer)))
            } else {
                Some("that does not work".to_owned())
            };
            match fault {
                Some(fault) if waited > longest => {
                    report.push(format!(
                        "{waited:?} after the change, {} has {state:?}, and {fault}",
                        view.name(id)
                    ));
                }
                Some(_) => {
                    open.insert(id, longest);
                }
                None => {}
            }
        }

        self.due = open;
    }
}

impl Checker for KeepsAddress {
    fn promise(&self) -> &'static str {
        "a host that has a working address is alive there in time"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        self.note_changes(view);
        self.is_settled &= view.calm_since.is_some() && view.world.net.links.is_healthy();
        if !self.is_settled {
            self.due.clear();
        }
        if view.calm_since.is_none() {
            self.broken.clear();
            return;
        }

        if !self.due.is_empty() {
            self.check_lists(view, report);
        }

        let Some(views) = view.views else { return };
        let mut all_work = true;
        view.count(hosts_tracking_addresses(view).count());
        for (id, _) in hosts_tracking_addresses(view).filter(|(id, state)| !address_works(view, *id, state)) {
            all_work = false;
            // Only a member at an address that this host knows can test its own. Seeds are dialled less often.
            let members = view.world.node(id).members();
            let is_known = |other| {
                find(&members, view.name(other))
                    .is_some_and(|member| view.world.net.is_routable(other, member.addr.ip()))
            };
            let has_witness = view.active_hosts().filter(|other| *other != id).any(is_known);
            if view.world.net.routed(id).is_some() && has_witness {
                self.broken.note(id);
            }
        }

        for id in self.broken.take_overdue(view.now, deadlines(view).1) {
            let state = view.world.node(id).reachability();
            report.push(format!("{} still has {state:?}", view.name(id)));
        }

        if self.due.is_empty() {
            let lists_all = |observer: HostId| {
                let list = views[observer.0].as_deref().unwrap_or_default();
                view.active_hosts()
                    .all(|id| is_at(find(list, view.name(id)), view.world.node(id).address()))
            };
            // The only running host has no member that could test a new address.
            let has_peers = view.active_hosts().count() > 1;
            self.is_settled = all_work && has_peers && view.active_hosts().all(lists_all);
        }
    }

    fn is_waiting(&self) -> bool {
        self.broken.is_waiting() || !self.due.is_empty()
    }
}

impl Checker for AdmitsFailure {
    fn promise(&self) -> &'static str {
        "a host without a working address says so, and accuses nobody"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let world = view.world;
        let links = &view.world.net.links;
        let is_stalled = |id| world.host(id).power() == Power::Frozen || world.host(id).is_blocked();
        let has_gateway = view.active_hosts().any(|id| world.host(id).gateway.is_some());
        let cannot_get_gateway =
            !has_gateway && lacks_gateway(world) && links.is_calm() && !world.hosts().any(is_stalled);

        // While other hosts change their networks, the host may find no member whose list it can read.
        let network_states = HostNetworkState::all(view);
        if std::mem::replace(&mut self.network_states, network_states) != self.network_states {
            self.unreported.clear();
        }

        let before = std::mem::take(&mut self.admitted);
        for (id, state) in hosts_tracking_addresses(view) {
            let is_member = |other: HostId| {
                !links.is_behind_nat(other) && world.node(id).status_of(view.name(other)).is_some()
            };
            if state.obstacle().is_some() {
                view.count(1);
                self.admitted.push(id);
                if before.contains(&id)
                    && view.suspicions[id.0] > 0
                    && state
                        .confirmed
                        .is_none_or(|at| world.host(id).clock(&world.net).since(at) > super::CHECK_INTERVAL)
                {
                    // It still gets the acks to its probes (docs/internals/guarantees.md#guarantees).
                    if state.obstacle() == Some(Obstacle::NoPort) && world.node(id).awaits_first_address() {
                        view.count_exemption("suspected: while waiting for the first port");
                        continue;
                    }
                    report.push(format!(
                        "{} suspects others, although it has {state:?}",
                        view.name(id)
                    ));
                }
            } else if cannot_get_gateway && links.is_behind_nat(id) && view.active_hosts().any(is_member) {
                view.count(1);
                // A gateway that has left keeps relaying until its process stops.
                let mut running = world
                    .hosts()
                    .filter(|&other| world.host(other).power() == Power::Up);
                if !running.any(|gateway| relays(view, gateway, id, state.address)) {
                    self.unreported.note(id);
                }
            }
        }

        for id in self.unreported.take_overdue(view.now, deadlines(view).1) {
            let state = world.node(id).reachability();
            report.push(format!(
                "{} is behind NAT without a gateway, but has {state:?}",
                view.name(id)
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.unreported.is_waiting()
    }
}

impl Returns {
    /// Records the host's first confirmed address. Returns true if that is its main address.
    fn record_first_address(&mut self, view: &WorldView<'_>, id: HostId, state: &Reachability) -> bool {
        let main = view.world.net.main_address(id);
        let life = view.host_state(id).life;
        self.first.retain(|host, (then, _)| *host != id || *then == life);
        if state.confirmed.is_some() && matches!(state.reach, Reach::Direct { .. }) {
            let is_main = state.address.ip() == main.ip && address_works(view, id, state);
            self.first
                .entry(id)
                .or_insert((life, is_main.then(|| main.clone())));
        }

        let Some((_, first)) = self.first.get_mut(&id) else {
            return false;
        };
        // A lease that arrives long after the last one was lost does not count as its replacement.
        let is_successor =
            |first: &LocalAddress| first.interface == main.interface && !self.lost.contains(&id);
        *first = first
            .take()
            .filter(|first| first.ip == main.ip || is_successor(first))
            .map(|_| main);
        first.is_some()
    }
}

impl Checker for Returns {
    fn promise(&self) -> &'static str {
        "a host returns to the address that first worked"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let net = &view.world.net;
        let before = std::mem::replace(&mut self.running, view.active_hosts().collect());
        // A host that stops fails the connectivity check that asks it. That is a further change, with the long deadline.
        let has_stopped = !before.is_subset(&self.running);

        for (id, state) in hosts_tracking_addresses(view) {
            let has_first = self.record_first_address(view, id, &state);
            let main = net.addr(id).ip();
            // Guests are exempt, because they wait longer between attempts.
            let is_on_fallback = state.address.ip() != main && view.world.node(id).via().is_none();
            if !net.has_main_address(id) {
                self.lost.insert(id);
            } else if !is_on_fallback || has_stopped || view.calm_since.is_none() || !net.links.is_healthy() {
                self.lost.remove(&id);
            } else if lists_lost_address(view, id) && self.lost.remove(&id) {
                view.count_exemption("slow return: a member is listed at a lost address");
            }
            let is_open = net.is_routable(id, main) && !net.links.is_behind_nat(id);
            let has_witness = view
                .active_hosts()
                .any(|other| other != id && !net.links.is_behind_nat(other));
            if has_first && is_on_fallback && is_open && has_witness && view.calm_since.is_some() {
                view.count(1);
                self.late.note(id);
                if self.lost.contains(&id) {
                    self.late_after_loss.note(id);
                }
            }
        }

        let (short, long) = deadlines(view);
        for (late, deadline) in [(&mut self.late_after_loss, short), (&mut self.late, long)] {
            for id in late.take_overdue(view.now, deadline) {
                let name = view.name(id);
                let state = view.world.node(id).reachability();
                report.push(format!(
                    "{deadline:?} after {} works again, {name} has {state:?}",
                    net.addr(id)
                ));
            }
        }
    }

    fn is_waiting(&self) -> bool {
        self.late.is_waiting()
    }
}

impl Checker for StaysPut {
    fn promise(&self) -> &'static str {
        "a host keeps an address of its own that works"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        self.settled
            .retain(|&id, (then, _)| *then == HostNetworkState::of(view, id));

        for (id, state) in hosts_tracking_addresses(view) {
            if !view.world.net.is_main_open(id) || view.world.net.links.is_behind_nat(id) {
                self.outages.insert(id, view.now);
            }
            let is_recovering = self
                .outages
                .get(&id)
                .is_some_and(|at| view.now.since(*at) < deadlines(view).0);
            let is_direct = matches!(state.reach, Reach::Direct { .. });
            match self.settled.get(&id) {
                Some(&(_, address))
                    if address != state.address && state.address == view.world.net.addr(id) =>
                {
                    self.settled.remove(&id);
                }
                Some(&(_, address)) if !is_direct || address != state.address => {
                    report.push(format!("{} has left {address} for {state:?}", view.name(id)));
                    self.settled.remove(&id);
                }
                Some(_) => view.count(1),
                None => {
                    // An earlier confirmation may be from before the last change.
                    let clock = view.world.host(id).clock(&view.world.net);
                    let is_confirmed = state
                        .confirmed
                        .is_some_and(|at| clock.since(at) < super::CHECK_INTERVAL);
                    if is_direct && is_confirmed && !is_recovering && address_works(view, id, &state) {
                        self.settled
                            .insert(id, (HostNetworkState::of(view, id), state.address));
                    }
                }
            }
        }
    }
}
