//! Checks the member lists: live nodes stay listed, dead nodes are declared failed, and all lists agree.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, Sight, Standing, Timeouts};
use crate::HostId;
use crate::Power;
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus};
use fyrd_core::time::Time;

/// Promises that no node permanently lists a live, connected node as failed.
#[derive(Debug, Default)]
pub struct LivingStay {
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
pub struct DeadFail {
    alive: ConditionTimer<(HostId, HostId)>,
}

/// Promises that all nodes have the same address, tags and status for each living node.
///
/// The deadline does not run while either host has lost contact with all members, because it then waits for a seed
/// (docs/internals/networking.md#address-selection). That wait has the deadline of [`LivingStay`].
#[derive(Debug, Default)]
pub struct ViewsAgree {
    wrong: ConditionTimer<(HostId, HostId)>,
    wrong_in_contact: ConditionTimer<(HostId, HostId)>,
    wrong_without_contact: ConditionTimer<(HostId, HostId)>,
}

pub(super) fn find<'a>(view: &'a [Arc<Member>], name: &str) -> Option<&'a Member> {
    let index = view.binary_search_by(|member| (*member.name).cmp(name)).ok()?;
    view.get(index).map(|member| &**member)
}

pub(super) fn is_at(member: Option<&Member>, address: SocketAddr) -> bool {
    member.is_some_and(|it| it.status == MemberStatus::Alive && it.addr.socket(it.port) == address)
}

/// Yields `(observer, subject, entry)` for each active host's member list entry about each of `subjects`.
fn member_entries<'a>(
    sight: &'a Sight<'a>,
    subjects: &'a [HostId],
) -> impl Iterator<Item = (HostId, HostId, Option<&'a Member>)> {
    let citizens = sight.citizens().filter_map(|observer| {
        let view = sight.views?.get(observer.0)?.as_ref()?;
        Some((observer, view))
    });
    citizens.flat_map(move |(observer, view)| {
        let believed = move |&subject: &HostId| (observer, subject, find(view, sight.name(subject)));
        subjects.iter().map(believed)
    })
}

impl Checker for LivingStay {
    fn promise(&self) -> &'static str {
        "a living, connected node is not failed for good anywhere"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        if sight.calm_since.is_none() {
            self.missing.clear();
            return;
        }
        if sight.views.is_none() {
            return;
        }

        let citizens: Vec<HostId> = sight.citizens().collect();
        for (observer, subject, member) in member_entries(sight, &citizens) {
            sight.count(1);
            if member.is_none_or(|member| member.status != MemberStatus::Alive) {
                self.missing.note((observer, subject));
            }
        }

        for (observer, subject) in self.missing.take_overdue(sight.now, sight.timeouts.recover) {
            let status = sight.world.host(observer).status_of(sight.name(subject));
            report.push(format!(
                "{} sees {} as {status:?}, {:?} after the network became calm",
                sight.name(observer),
                sight.name(subject),
                sight.calm_for()
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting()
    }
}

impl NetworkConditions {
    fn of(sight: &Sight<'_>) -> NetworkConditions {
        let world = sight.world;
        let links = &sight.world.net.links;
        let guests = world.hosts().filter(|&id| links.is_behind_nat(id));
        let gateways = world.hosts().filter(|&id| world.host(id).gateway.is_some());
        let gateways = gateways.map(|id| sight.standing(id));
        NetworkConditions {
            healthy_since: if links.is_healthy() {
                sight.calm_since
            } else {
                None
            },
            slept: world.hosts().map(|id| world.host(id).clock_ahead).sum(),
            guests: guests.map(|id| world.net.source(id)).collect(),
            gateways: gateways.map(|it| (it.life, it.power, it.departed)).collect(),
        }
    }
}

/// Returns true if these hosts list each other as alive at addresses that work, and suspect nobody.
fn have_converged(sight: &Sight<'_>, hosts: &[HostId]) -> bool {
    let suspects_nobody = |&id: &HostId| {
        let mut lengths = sight.world.node(id).lengths().into_iter();
        lengths.all(|(table, len)| table != "suspicions" || len == 0)
    };
    let is_reachable = |&id: &HostId| {
        let net = &sight.world.net;
        let ip = sight.world.node(id).address().ip();
        let is_at = |&owner: &HostId| net.is_routable(owner, ip) && !net.links.is_behind_nat(owner);
        hosts.iter().any(is_at)
    };
    let is_listed = |(_, subject, member)| is_at(member, sight.world.node(subject).address());
    member_entries(sight, hosts).all(is_listed)
        && hosts.iter().all(suspects_nobody)
        && hosts.iter().all(is_reachable)
}

impl Checker for NoFalseFailure {
    fn promise(&self) -> &'static str {
        "in a settled cluster no live member is declared failed"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        let conditions = NetworkConditions::of(sight);
        if conditions.healthy_since.is_none() || conditions != self.conditions {
            self.agreed.clear();
            self.protected.clear();
        }
        self.conditions = conditions;

        let lives = sight.citizens().map(|id| (id, sight.standing(id).life));
        let lives: BTreeMap<HostId, u32> = lives.collect();
        self.protected.retain(|id, life| lives.get(id) == Some(life));
        sight.count(self.protected.len());

        for observer in sight.world.hosts() {
            let events = &sight.world.host(observer).events;
            let events_read = self.events_read.insert(observer, events.len()).unwrap_or(0);
            // A host that has left gets no gossip, and so no refutation.
            let has_left = sight.standing(observer).departed;
            for (_, event) in events.iter().skip(events_read) {
                if !has_left
                    && let Event::Member { kind, members } = &**event
                    && *kind == MemberEventKind::Failed
                {
                    let names = self.protected.keys().map(|&id| sight.name(id));
                    for name in names.filter(|name| members.iter().any(|member| *member.name == **name)) {
                        report.push(format!("{} has declared {name} failed", sight.name(observer)));
                    }
                }
            }
        }

        if sight.views.is_some() {
            let citizens: Vec<HostId> = lives.keys().copied().collect();
            if !have_converged(sight, &citizens) {
                self.agreed.clear();
            } else if std::mem::replace(&mut self.agreed, lives.clone()) == lives {
                self.protected = lives;
            }
        }
    }
}

impl Checker for DeadFail {
    fn promise(&self) -> &'static str {
        "a dead node is failed everywhere within the bound"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        if sight.calm_since.is_none() {
            self.alive.clear();
            return;
        }
        if sight.views.is_none() {
            return;
        }

        let is_down = |standing: &Standing| standing.power == Power::Down;
        let dead: Vec<HostId> = sight
            .world
            .hosts()
            .filter(|&id| is_down(&sight.standing(id)))
            .collect();
        for (observer, subject, member) in member_entries(sight, &dead) {
            sight.count(usize::from(member.is_some()));
            let gone = |member: &Member| matches!(member.status, MemberStatus::Failed | MemberStatus::Left);
            // A host that no member reaches accuses nobody.
            let is_withdrawn = || sight.world.node(observer).reachability().obstacle().is_some();
            if member.is_some_and(|member| !gone(member)) && !is_withdrawn() {
                self.alive.note((observer, subject));
            }
        }

        for (observer, subject) in self.alive.take_overdue(sight.now, sight.timeouts.detect) {
            report.push(format!(
                "{} sees {} as {:?}, which has been down for {:?}",
                sight.name(observer),
                sight.name(subject),
                sight.world.host(observer).status_of(sight.name(subject)),
                sight.now.since(sight.standing(subject).since)
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.alive.is_waiting()
    }
}

/// Returns true if a host lists no running member at an address that still exists, and none of them lists it at one.
fn has_lost_contact(sight: &Sight<'_>, id: HostId) -> bool {
    let knows_address = |observer: HostId, subject: HostId| {
        let view = sight.views.and_then(|views| views[observer.0].as_deref());
        let Some(member) = find(view.unwrap_or_default(), sight.name(subject)) else {
            return false;
        };
        // A guest is listed at its gateway's address.
        let mut hosts = sight.world.hosts();
        hosts.any(|host| sight.world.net.is_routable(host, member.addr.ip()))
    };
    let mut others = sight.citizens().filter(|&other| other != id);
    !others.any(|other| knows_address(id, other) || knows_address(other, id))
}

impl Checker for ViewsAgree {
    fn promise(&self) -> &'static str {
        "all views agree once the network is whole"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        if sight.calm_since.is_none() {
            *self = ViewsAgree::default();
            return;
        }
        let Some(views) = sight.views else { return };
        let citizens: Vec<HostId> = sight.citizens().collect();

        // A node knows its own state best, so another entry for it is wrong. This checker ignores members
        // that are listed as gone.
        for (observer, subject, member) in member_entries(sight, &citizens) {
            let own = views
                .get(subject.0)
                .and_then(|view| find(view.as_ref()?, sight.name(subject)));
            let (Some(own), Some(member)) =
                (own, member.filter(|member| member.status == MemberStatus::Alive))
            else {
                continue;
            };
            sight.count(1);
            // An IPv4 address has two forms, and a change between them is no update.
            let addr = member.addr;
            if own != member && (own.addr.ip() != addr.ip() || Member { addr, ..own.clone() } != *member) {
                self.wrong.note((observer, subject));
                if has_lost_contact(sight, observer) || has_lost_contact(sight, subject) {
                    self.wrong_without_contact.note((observer, subject));
                } else {
                    self.wrong_in_contact.note((observer, subject));
                }
            }
        }

        let Timeouts { spread, recover, .. } = sight.timeouts;
        let mut overdue = self.wrong_in_contact.take_overdue(sight.now, spread);
        overdue.extend(self.wrong_without_contact.take_overdue(sight.now, recover));
        for pair in self.wrong.take_overdue(sight.now, spread) {
            if !overdue.contains(&pair) {
                sight.count_exemption("stale: a host and all its peers have changed addresses");
            }
        }

        for (observer, subject) in overdue {
            let view = views
                .get(observer.0)
                .and_then(|view| find(view.as_ref()?, sight.name(subject)));
            report.push(format!("{} still believes {view:?}", sight.name(observer)));
        }
    }

    fn is_waiting(&self) -> bool {
        self.wrong.is_waiting()
    }
}
