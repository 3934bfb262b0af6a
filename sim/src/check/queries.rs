//! Checks that a query runs once on every live member, and that the asker gets each acknowledgement and answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::members::find;
use super::{Checker, WorldView};
use crate::link::Link;
use crate::{HostId, Power};
use fyrd_core::node::Node;
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus, QueryKey, QueryUpdateKind};
use fyrd_core::time::Time;

/// The highest share of lost or damaged datagrams on a path that counts as working.
const LOSS_MAX: f64 = 0.1;

/// The time that a host behind NAT gets to find a working gateway after a change.
const GATEWAY_SETTLE_TIME: Duration = Duration::from_secs(60);

/// Promises that no member runs the handler of a query twice between restarts, and that results have each member once.
///
/// Among Fyrd's members it also promises that the handler runs, and that the asker gets the acknowledgement and
/// the answer. For that, both must run and list each other during the whole query, and a direct path or one through
/// a third member must work; under packet loss, those through a third of all members. It assumes that queries have no filter.
#[derive(Debug, Default)]
pub struct QueriesComplete {
    hosts: BTreeMap<HostId, HostProgress>,
    running: BTreeMap<QueryKey, RunningQuery>,
    /// The time at which a host behind NAT last got another public address.
    roamed: Option<Time>,
}

#[derive(Debug, Default)]
struct HostProgress {
    /// The numbers of the host's events and updates that have been read.
    events: usize,
    updates: usize,
    life: u32,
    /// The queries that the host has handled since its last start.
    handled: BTreeSet<QueryKey>,
    clock_ahead: Duration,
    source: Option<SocketAddr>,
    /// The last time at which that source changed.
    moved: Option<Time>,
}

#[derive(Debug)]
struct RunningQuery {
    asker: HostId,
    /// The members that must still respond, because no exemption has applied to them so far.
    must_respond: BTreeSet<HostId>,
    acks: BTreeSet<String>,
    answers: BTreeSet<String>,
    is_done: bool,
}

impl QueriesComplete {
    /// Reads the new events of a host. Returns false if it has restarted or moved, or if its clock has jumped.
    fn read_events(&mut self, view: &WorldView<'_>, id: HostId, report: &mut Vec<String>) -> bool {
        let host = view.world.host(id);
        let seen = self.hosts.entry(id).or_default();
        let host_state = view.host_state(id);
        let is_steady = (seen.life, seen.clock_ahead) == (host_state.life, host.clock_ahead);
        if seen.life != host_state.life {
            seen.handled.clear();
        }
        seen.life = host_state.life;
        seen.clock_ahead = host.clock_ahead;

        let source = view.world.net.links.source(id, host.addr());
        let before = seen.source.replace(source);
        if before != Some(source) {
            self.roamed = Some(view.now);
            seen.moved = before.map(|_| view.now);
        }
        let is_steady = is_steady
            && seen
                .moved
                .is_none_or(|at| view.now.since(at) > GATEWAY_SETTLE_TIME);

        let events_read = std::mem::replace(&mut seen.events, host.events.len());
        for (at, event) in host.events.iter().skip(events_read) {
            // A member that the asker meets during a query is not asked.
            if let Event::Member {
                kind: MemberEventKind::Join,
                members,
            } = &**event
            {
                let is_new = |id: &HostId| members.iter().any(|member| *member.name == *view.name(*id));
                let own = self.running.values_mut().filter(|query| query.asker == id);
                for query in own {
                    query.must_respond.retain(|id| !is_new(id));
                }
            }
            let Event::Query {
                ltime,
                id: query,
                source,
                ..
            } = &**event
            else {
                continue;
            };
            if !seen.handled.insert((*ltime, *query)) {
                report.push(format!("{} ran query {query} ({ltime}) twice", host.name()));
            } else if source == host.name() {
                let running = RunningQuery {
                    asker: id,
                    must_respond: required_responders(view, id, *at),
                    acks: BTreeSet::new(),
                    answers: BTreeSet::new(),
                    is_done: false,
                };
                self.running.insert((*ltime, *query), running);
            }
        }
        is_steady
    }

    fn read_updates(&mut self, view: &WorldView<'_>, id: HostId, report: &mut Vec<String>) {
        let host = view.world.host(id);
        let seen = self.hosts.entry(id).or_default();
        let events_read = std::mem::replace(&mut seen.updates, host.updates.len());
        for (_, update) in host.updates.iter().skip(events_read) {
            let Some(query) = self.running.get_mut(&(update.ltime, update.id)) else {
                continue;
            };
            let (results, from) = match &update.kind {
                QueryUpdateKind::Ack { from } => (&mut query.acks, from),
                QueryUpdateKind::Response { from, .. } => (&mut query.answers, from),
                QueryUpdateKind::Done => {
                    query.is_done = true;
                    continue;
                }
            };
            if !results.insert(from.clone()) {
                report.push(format!("the results of query {} have {from} twice", update.id));
            }
        }
    }

    /// Returns true if the gateways have had the time to serve all hosts behind NAT.
    fn guests_are_served(&self, view: &WorldView<'_>) -> bool {
        let mut gateways = view
            .world
            .hosts()
            .filter(|&id| view.world.host(id).gateway.is_some());
        let is_settled = |at: Time| view.now.since(at) > GATEWAY_SETTLE_TIME;
        view.calm_for() > GATEWAY_SETTLE_TIME
            && view.world.net.links.is_healthy()
            && self.roamed.is_none_or(is_settled)
            && gateways.all(|id| {
                let host_state = view.host_state(id);
                is_settled(host_state.since) && (!host_state.departed || host_state.power == Power::Down)
            })
    }
}

/// The members that owe a response to a query that begins at `start`. A member that has only just started refuses
/// retries, because its last run may have handled the query. Retries cannot reach one that the asker lists at an address
/// that it has given up.
fn required_responders(view: &WorldView<'_>, asker: HostId, start: Time) -> BTreeSet<HostId> {
    let is_fyrd = |id: HostId| !view.world.host(id).config.profile.behaves_as_serf();
    let is_old = |at: Time| start.since(at) > view.world.config.profile.probe_timeout;
    let members = view.active_hosts().filter(|&id| is_fyrd(asker) && is_fyrd(id));
    let listed = view.world.host(asker).node().map_or_default(Node::members);
    let has_moved = |id: HostId| {
        let is_lost = |member: &Member| !view.world.net.listens_at(id, member.addr.ip());
        is_direct(view, id) && find(&listed, view.name(id)).is_some_and(is_lost)
    };
    members
        .filter(|&id| is_old(view.host_state(id).since) && !has_moved(id))
        .collect()
}

/// Returns true if both hosts run, list each other as alive, and exchange datagrams that they can decrypt.
fn are_linked(view: &WorldView<'_>, hosts: [HostId; 2], guests_are_served: bool) -> bool {
    let links = &view.world.net.links;
    let reaches = |from: HostId, to: HostId| {
        let host = view.world.host(from);
        let link = links.between(from, to);
        let keys = host.keyring().zip(view.world.host(to).keyring());
        host.power() == Power::Up
            && keys.is_none_or(|(own, other)| other.contains(own.primary()))
            && !host.is_blocked()
            && host.status_of(view.name(to)) == Some(MemberStatus::Alive)
            && (is_direct(view, from) || guests_are_served && is_guest(view, from))
            && !links.is_cut(from, to)
            && !links.lacks_hairpin(from, to)
            && link.loss + link.corrupt <= LOSS_MAX
    };
    reaches(hosts[0], hosts[1]) && reaches(hosts[1], hosts[0])
}

/// Returns true if a host announces a working address of its own.
fn is_direct(view: &WorldView<'_>, id: HostId) -> bool {
    let net = &view.world.net;
    let node = view.world.node(id);
    !net.links.is_behind_nat(id)
        && net.listens_at(id, node.address().ip())
        && node.reachability().obstacle().is_none()
}

/// Returns true if a host uses a gateway, or needs one.
fn is_guest(view: &WorldView<'_>, id: HostId) -> bool {
    view.world.node(id).via().is_some() || view.world.net.links.is_behind_nat(id)
}

fn has_path(view: &WorldView<'_>, asker: HostId, member: HostId, guests_are_served: bool) -> bool {
    let are_linked = |one, other| are_linked(view, [one, other], guests_are_served);
    let lists = |host, other| view.world.host(host).status_of(view.name(other)) == Some(MemberStatus::Alive);
    // The asker tries all members in turn, so a rare relay gets a single try, which loss may spoil.
    let link = view.world.net.links.between(asker, member);
    let needed = if link.loss + link.corrupt > Link::wan().loss {
        view.active_hosts().count().div_ceil(3)
    } else {
        1
    };
    let relays = view
        .active_hosts()
        .filter(|&third| are_linked(asker, third) && are_linked(third, member));
    are_linked(asker, member)
        || lists(asker, member) && lists(member, asker) && relays.take(needed).count() == needed
}

impl Checker for QueriesComplete {
    fn promise(&self) -> &'static str {
        "a query runs once on every live member, and the asker gets each response"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let mut steady = BTreeSet::new();
        for id in view.world.hosts() {
            if self.read_events(view, id, report) && view.host_state(id).power != Power::Down {
                steady.insert(id);
            }
            self.read_updates(view, id, report);
        }

        let guests_are_served = self.guests_are_served(view);
        self.running.retain(|_, query| steady.contains(&query.asker));
        for RunningQuery {
            asker, must_respond, ..
        } in self.running.values_mut()
        {
            must_respond.retain(|&id| steady.contains(&id) && has_path(view, *asker, id, guests_are_served));
        }

        for (key, query) in self.running.extract_if(.., |_, query| query.is_done) {
            let asker = view.name(query.asker);
            view.count(query.must_respond.len());
            for id in query.must_respond {
                let name = view.name(id);
                let missing = if !self.hosts[&id].handled.contains(&key) {
                    "has not run"
                } else if query.acks.contains(asker) && !query.acks.contains(name) {
                    "has no acknowledgement in"
                } else if view.world.host(id).responder.is_some() && !query.answers.contains(name) {
                    "has no answer in"
                } else {
                    continue;
                };
                report.push(format!("{name} {missing} query {} ({}) of {asker}", key.1, key.0));
            }
        }
    }

    fn is_waiting(&self) -> bool {
        self.running.values().any(|query| !query.must_respond.is_empty())
    }
}
