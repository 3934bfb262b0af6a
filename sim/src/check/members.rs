//! Checks the member lists: live nodes stay listed, dead nodes are declared failed, and all lists agree.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, HostState, Timeouts, WorldView};
use crate::HostId;
use crate::Power;
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus};
use fyrd_core::time::Time;

/// Promises that no node permanently lists a live, connected node as failed.
#[derive(Debug, Default)]
pub struct EventualAccuracy {
    missing: ConditionTimer<(HostId, HostId)>,
}

/// Promises that in a settled cluster on a healthy network, no live member is ever declared failed, whichever other
/// hosts stop or start.
///
/// A cluster has settled when all members have listed each other at two checks in a row, and suspected nobody.
#[derive(Debug, Default)]
pub struct NoFalseFailure {
    /// For each host: the number of its events that have been read.
    events_read: BTreeMap<HostId, usize>,
    conditions: NetworkConditions,
    /// The members that listed each other at the last comparison, each with its start counter.
    agreed: BTreeMap<HostId, u32>,
    /// The members that must not be declared failed: they have converged, and have run ever since.
    protected: BTreeMap<HostId, u32>,
}

/// The network conditions. After any change to them, the cluster must converge again.
#[derive(Debug, Default, PartialEq, Eq)]
struct NetworkConditions {
    /// `None` unless the network is healthy.
    healthy_since: Option<Time>,
    /// The sum of all clock jumps. A jump is a sleep, in which a host does not answer.
    slept: Duration,
    /// The sources of the hosts behind NAT, and the state of their gateways.
    guests: Vec<SocketAddr>,
    gateways: Vec<(u32, Power, bool)>,
}

/// Promises that all nodes list a dead node as failed or left in time.
#[derive(Debug, Default)]
pub struct FailuresDetected {
    alive: ConditionTimer<(HostId, HostId)>,
}

/// Promises that all nodes have the same address, tags and status for each living node.
///
/// The deadline does not run while either host has lost contact with all members, because it then waits for a seed
/// (docs/internals/networking.md#address-selection). That wait has the deadline of [`EventualAccuracy`].
#[derive(Debug, Default)]
pub struct ViewsAgree {
    wrong: ConditionTimer<(HostId, HostId)>,
    wrong_in_contact: ConditionTimer<(HostId, HostId)>,
    wrong_without_contact: ConditionTimer<(HostId, HostId)>,
}

pub(super) fn find<'a>(list: &'a [Arc<Member>], name: &str) -> Option<&'a Member> {
    let index = list.binary_search_by(|member| (*member.name).cmp(name)).ok()?;
    list.get(index).map(|member| &**member)
}

pub(super) fn is_at(member: Option<&Member>, address: SocketAddr) -> bool {
    member.is_some_and(|it| it.status == MemberStatus::Alive && it.addr.socket(it.port) == address)
}

/// Yields `(observer, subject, entry)` for each active host's member list entry about each of `subjects`.
fn member_entries<'a>(
    view: &'a WorldView<'a>,
    subjects: &'a [HostId],
) -> impl Iterator<Item = (HostId, HostId, Option<&'a Member>)> {
    let active_hosts = view.active_hosts().filter_map(|observer| {
        let list = view.views?.get(observer.0)?.as_ref()?;
        Some((observer, list))
    });
    active_hosts.flat_map(move |(observer, list)| {
        let believed = move |&subject: &HostId| (observer, subject, find(list, view.name(subject)));
        subjects.iter().map(believed)
    })
}

impl Checker for EventualAccuracy {
    fn promise(&self) -> &'static str {
        "a living, connected node is not failed for good anywhere"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        if view.calm_since.is_none() {
            self.missing.clear();
            return;
        }
        if view.views.is_none() {
            return;
        }

        let active_hosts: Vec<HostId> = view.active_hosts().collect();
        for (observer, subject, member) in member_entries(view, &active_hosts) {
            view.count(1);
            if member.is_none_or(|member| member.status != MemberStatus::Alive) {
                self.missing.note((observer, subject));
            }
        }

        for (observer, subject) in self.missing.take_overdue(view.now, view.timeouts.recover) {
            let status = view.world.host(observer).status_of(view.name(subject));
            report.push(format!(
                "{} sees {} as {status:?}, {:?} after the network became calm",
                view.name(observer),
                view.name(subject),
                view.calm_for()
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting()
    }
}

impl NetworkConditions {
    fn of(view: &WorldView<'_>) -> NetworkConditions {
        let world = view.world;
        let links = &view.world.net.links;
        let guests = world.hosts().filter(|&id| links.is_behind_nat(id));
        let gateways = world.hosts().filter(|&id| world.host(id).gateway.is_some());
        let gateways = gateways.map(|id| view.host_state(id));
        NetworkConditions {
            healthy_since: if links.is_healthy() { view.calm_since } else { None },
            slept: world.hosts().map(|id| world.host(id).clock_ahead).sum(),
            guests: guests.map(|id| world.net.source(id)).collect(),
            gateways: gateways.map(|it| (it.life, it.power, it.departed)).collect(),
        }
    }
}

/// Returns true if these hosts list each other as alive at addresses that work, and suspect nobody.
fn have_converged(view: &WorldView<'_>, hosts: &[HostId]) -> bool {
    let suspects_nobody = |&id: &HostId| {
        let mut lengths = view.world.node(id).lengths().into_iter();
        lengths.all(|(table, len)| table != "suspicions" || len == 0)
    };
    let is_reachable = |&id: &HostId| {
        let net = &view.world.net;
        let ip = view.world.node(id).address().ip();
        let is_at = |&owner: &HostId| net.is_routable(owner, ip) && !net.links.is_behind_nat(owner);
        hosts.iter().any(is_at)
    };
    let is_listed = |(_, subject, member)| is_at(member, view.world.node(subject).address());
    member_entries(view, hosts).all(is_listed)
        && hosts.iter().all(suspects_nobody)
        && hosts.iter().all(is_reachable)
}

impl Checker for NoFalseFailure {
    fn promise(&self) -> &'static str {
        "in a settled cluster no live member is declared failed"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let conditions = NetworkConditions::of(view);
        if conditions.healthy_since.is_none() || conditions != self.conditions {
            self.agreed.clear();
            self.protected.clear();
        }
        self.conditions = conditions;

        let lives = view.active_hosts().map(|id| (id, view.host_state(id).life));
        let lives: BTreeMap<HostId, u32> = lives.collect();
        self.protected.retain(|id, life| lives.get(id) == Some(life));
        view.count(self.protected.len());

        for observer in view.world.hosts() {
            let events = &view.world.host(observer).events;
            let events_read = self.events_read.insert(observer, events.len()).unwrap_or(0);
            // A host that has left gets no gossip, and so no refutation.
            let has_left = view.host_state(observer).departed;
            for (_, event) in events.iter().skip(events_read) {
                if !has_left
                    && let Event::Member { kind, members } = &**event
                    && *kind == MemberEventKind::Failed
                {
                    let names = self.protected.keys().map(|&id| view.name(id));
                    for name in names.filter(|name| members.iter().any(|member| *member.name == **name)) {
                        report.push(format!("{} has declared {name} failed", view.name(observer)));
                    }
                }
            }
        }

        if view.views.is_some() {
            let active_hosts: Vec<HostId> = lives.keys().copied().collect();
            if !have_converged(view, &active_hosts) {
                self.agreed.clear();
            } else if std::mem::replace(&mut self.agreed, lives.clone()) == lives {
                self.protected = lives;
            }
        }
    }
}

impl Checker for FailuresDetected {
    fn promise(&self) -> &'static str {
        "a dead node is failed everywhere within the bound"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        if view.calm_since.is_none() {
            self.alive.clear();
            return;
        }
        if view.views.is_none() {
            return;
        }

        let is_down = |state: &HostState| state.power == Power::Down;
        let dead: Vec<HostId> = view
            .world
            .hosts()
            .filter(|&id| is_down(&view.host_state(id)))
            .collect();
        for (observer, subject, member) in member_entries(view, &dead) {
            view.count(usize::from(member.is_some()));
            let gone = |member: &Member| matches!(member.status, MemberStatus::Failed | MemberStatus::Left);
            // A host that no member reaches accuses nobody.
            let is_withdrawn = || view.world.node(observer).reachability().obstacle().is_some();
            if member.is_some_and(|member| !gone(member)) && !is_withdrawn() {
                self.alive.note((observer, subject));
            }
        }

        for (observer, subject) in self.alive.take_overdue(view.now, view.timeouts.detect) {
            report.push(format!(
                "{} sees {} as {:?}, which has been down for {:?}",
                view.name(observer),
                view.name(subject),
                view.world.host(observer).status_of(view.name(subject)),
                view.now.since(view.host_state(subject).since)
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.alive.is_waiting()
    }
}

/// Returns true if a host lists no running member at an address that still exists, and none of them lists it at one.
fn has_lost_contact(view: &WorldView<'_>, id: HostId) -> bool {
    let knows_address = |observer: HostId, subject: HostId| {
        let list = view.views.and_then(|views| views[observer.0].as_deref());
        let Some(member) = find(list.unwrap_or_default(), view.name(subject)) else {
            return false;
        };
        // A guest is listed at its gateway's address.
        let mut hosts = view.world.hosts();
        hosts.any(|host| view.world.net.is_routable(host, member.addr.ip()))
    };
    let mut others = view.active_hosts().filter(|&other| other != id);
    !others.any(|other| knows_address(id, other) || knows_address(other, id))
}

impl Checker for ViewsAgree {
    fn promise(&self) -> &'static str {
        "all views agree once the network is whole"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        if view.calm_since.is_none() {
            *self = ViewsAgree::default();
            return;
        }
        let Some(views) = view.views else { return };
        let active_hosts: Vec<HostId> = view.active_hosts().collect();

        // A node knows its own state best, so another entry for it is wrong. This checker ignores members
        // that are listed as gone.
        for (observer, subject, member) in member_entries(view, &active_hosts) {
            let own = views
                .get(subject.0)
                .and_then(|list| find(list.as_ref()?, view.name(subject)));
            let (Some(own), Some(member)) =
                (own, member.filter(|member| member.status == MemberStatus::Alive))
            else {
                continue;
            };
            view.count(1);
            // An IPv4 address has two forms, and a change between them is no update.
            let addr = member.addr;
            if own != member && (own.addr.ip() != addr.ip() || Member { addr, ..own.clone() } != *member) {
                self.wrong.note((observer, subject));
                if has_lost_contact(view, observer) || has_lost_contact(view, subject) {
                    self.wrong_without_contact.note((observer, subject));
                } else {
                    self.wrong_in_contact.note((observer, subject));
                }
            }
        }

        let Timeouts { spread, recover, .. } = view.timeouts;
        let mut overdue = self.wrong_in_contact.take_overdue(view.now, spread);
        overdue.extend(self.wrong_without_contact.take_overdue(view.now, recover));
        for pair in self.wrong.take_overdue(view.now, spread) {
            if !overdue.contains(&pair) {
                view.count_exemption("stale: a host and all its peers have changed addresses");
            }
        }

        for (observer, subject) in overdue {
            let list = views
                .get(observer.0)
                .and_then(|list| find(list.as_ref()?, view.name(subject)));
            report.push(format!("{} still believes {list:?}", view.name(observer)));
        }
    }

    fn is_waiting(&self) -> bool {
        self.wrong.is_waiting()
    }
}
