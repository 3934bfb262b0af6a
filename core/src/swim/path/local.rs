//! Finds out which members this node reaches at a near address: a second address that only nearby hosts can
//! use. That is a member's address inside its site (such as a data centre), or the private address of a
//! guest. See docs/internals/protocol.md#a26-addresses-for-near-hosts.
//!
//! Many networks use the same private addresses, so a near address is trusted only once the member has acked
//! a ping to its name there. Programs on this host then use it.
//!
//! Gossip uses the address inside a site only while the announced address does not answer. All other modules
//! know a member by its announced address alone. The address of a packet is translated when the packet leaves
//! ([`Nearby::route`]) and when it arrives ([`Nearby::announced_sender`]).
//!
//! See [`crate::swim::path`] for the terms.

mod near_member;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;
use tracing::info;

use crate::swim::members::near::near_address;
use crate::swim::members::{Facts, Members};
use crate::swim::{Context, Egress, encoded};
use crate::wire::message::Ping;
use crate::wire::near::may_have_near_address;
use near_member::{NearMember, RoundResult};

/// The average number of members that are pinged in a probe interval while their near address is untested.
const MEMBERS_PINGED_PER_INTERVAL: f64 = 100.0;

/// A member whose near address has a test result is pinged less often by this factor.
const RETEST_SLOWDOWN: f64 = 20.0;

/// Tracks the near addresses of members, and decides whether programs on this host and gossip use them.
#[derive(Debug, Default)]
pub struct Nearby {
    /// The digest of the member list against which `routes` was last checked.
    member_list_digest: Option<u32>,
    /// The routes by the address that their member announces. This node has a route to itself, because programs
    /// on this host may not reach its announced address either.
    routes: BTreeMap<SocketAddr, NearMember>,
    /// The announced address for each address inside the site.
    announced_by_near_addr: BTreeMap<SocketAddr, SocketAddr>,
    /// The live members that have taken over the announced address of a member with a route. If such a
    /// successor fails or moves, the earlier member may need its route again.
    address_successors: BTreeMap<SocketAddr, Arc<str>>,
    /// True if a route has been decided or removed, so that waiting messages should be retried.
    has_new_route_decision: bool,
    /// True once it was logged that gossip uses an address inside the site.
    has_logged_near_addr_use: bool,
    /// A counter that grows when a near address starts or stops working, or an announced one falls silent or
    /// recovers.
    change_count: u64,
}

impl Nearby {
    /// Pings a random sample of the members that have a near address. Call this once in each probe interval.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &mut Members) {
        let digest = Some(members.digest());
        if std::mem::replace(&mut self.member_list_digest, digest) != digest {
            self.correct_stale_routes(cx, members);
        }

        let live = self.routes.iter().filter(|(_, route)| route.is_live());
        let live: Vec<SocketAddr> = live.map(|(&announced, _)| announced).collect();
        let chance = MEMBERS_PINGED_PER_INTERVAL / live.len() as f64;
        for announced in live {
            let is_due = self.modify_route(announced, |route| {
                if !route.has_no_running_round() {
                    return false;
                }
                route.close_round(cx);
                let chance = if route.has_test_result() {
                    chance / RETEST_SLOWDOWN
                } else {
                    chance
                };
                cx.rng.random::<f64>() < chance
            });
            if is_due == Some(true) {
                self.start_ping_round(cx, announced, false);
            }
        }
    }

    /// Recomputes the routes to all members whose near address this host may be able to use. That includes
    /// the failed members that this node tries to rejoin.
    pub fn rebuild_routes(&mut self, cx: &mut Context<'_>, members: &mut Members) {
        self.member_list_digest = Some(members.digest());
        self.rebuild_routes_at(cx, members, |_| true);
    }

    /// Corrects the routes whose members have failed, left or moved. [`Nearby::note_member`] has handled all
    /// other changes, so a node without routes has nothing to do.
    fn correct_stale_routes(&mut self, cx: &mut Context<'_>, members: &Members) {
        let lives_at = |name: &str, at| members.live_named(name).is_some_and(|facts| facts.socket() == at);
        let sought =
            LazyCell::new(|| BTreeSet::from_iter(cx.delegate.sought().iter().map(|facts| facts.socket())));
        let routes = self.routes.iter().filter(|(at, route)| {
            if route.is_live() {
                !lives_at(&route.name, **at)
            } else {
                !sought.contains(at)
            }
        });
        let vacated_addr = self
            .address_successors
            .iter()
            .filter(|(at, name)| !lives_at(name, **at));

        let stale: BTreeSet<SocketAddr> = routes
            .map(|(at, _)| *at)
            .chain(vacated_addr.map(|(at, _)| *at))
            .collect();
        if !stale.is_empty() {
            self.rebuild_routes_at(cx, members, |at| stale.contains(at));
        }
    }

    /// Like [`Nearby::rebuild_routes`], but only for the announced addresses that `is_selected` accepts.
    fn rebuild_routes_at(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        is_selected: impl Fn(&SocketAddr) -> bool,
    ) {
        self.address_successors.retain(|at, _| !is_selected(at));
        let mut known = BTreeMap::new();
        let sought = cx.delegate.sought();
        // Live members come last and win, because one may have the address of a failed member.
        let all = sought.iter().map(|facts| (facts, false));
        for (facts, is_live) in all.chain(members.live().map(|record| (&record.facts, true))) {
            let at = facts.socket();
            if is_selected(&at) && (may_have_near_address(&facts.meta) || known.contains_key(&at)) {
                let earlier = known.insert(at, (facts, is_live));
                if is_live && earlier.is_some() {
                    self.address_successors.insert(at, Arc::clone(&facts.name));
                }
            }
        }

        let outdated = self
            .routes
            .keys()
            .filter(|at| is_selected(at) && !known.contains_key(at));
        for announced in outdated.copied().collect::<Vec<_>>() {
            self.remove_route(cx, announced);
        }

        let mut known: Vec<_> = known.into_values().collect();
        known.sort_by_key(|(_, is_live)| *is_live);
        for (facts, is_live) in known {
            self.update_route(cx, members, facts, is_live);
        }
    }

    /// Updates the route to a live member that has announced these facts.
    pub fn note_member(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts) {
        let at = facts.socket();
        if self.routes.get(&at).is_some_and(|route| route.name != facts.name) {
            self.address_successors.insert(at, Arc::clone(&facts.name));
        }
        self.update_route(cx, members, facts, true);
    }

    /// Creates, keeps or removes the route to the member with these facts.
    fn update_route(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts, is_live: bool) {
        let announced = facts.socket();
        let near = members.own().and_then(|own| route_to(&own.facts, facts));
        let is_same = |known: &NearMember| {
            let parts = |route: &NearMember| (Arc::clone(&route.name), route.near_addr, route.allows_gossip);
            near.as_ref().map(parts) == Some(parts(known))
        };
        if !self.routes.get(&announced).is_some_and(is_same) {
            self.remove_route(cx, announced);
        }

        let Some(near) = near else { return };
        if near.allows_gossip {
            self.announced_by_near_addr.insert(near.near_addr, announced);
        }
        self.routes.entry(announced).or_insert(near);
        self.modify_route(announced, |route| route.set_live(is_live));
    }

    fn remove_route(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        let Some(mut route) = self.routes.remove(&announced) else {
            return;
        };
        self.change_count += u64::from(route.near_addr_works());
        self.has_new_route_decision = true;
        route.close_round(cx);
        if self.announced_by_near_addr.get(&route.near_addr) == Some(&announced) {
            self.announced_by_near_addr.remove(&route.near_addr);
        }
    }

    /// Applies `change` to the route for the address `announced`, if there is one, and updates the change
    /// counter and the flag for waiting messages.
    fn modify_route<T>(
        &mut self,
        announced: SocketAddr,
        change: impl FnOnce(&mut NearMember) -> T,
    ) -> Option<T> {
        let route = self.routes.get_mut(&announced)?;
        let before = (route.near_addr_works(), route.answers_only_at_near_addr());
        let was_undecided = route.is_route_undecided();
        let result = change(route);
        self.change_count +=
            u64::from((route.near_addr_works(), route.answers_only_at_near_addr()) != before);
        self.has_new_route_decision |= was_undecided && !route.is_route_undecided();
        Some(result)
    }

    /// Pings a member at its near address, and also at the announced one if gossip may use either.
    fn start_ping_round(&mut self, cx: &mut Context<'_>, announced: SocketAddr, is_after_failed_probe: bool) {
        let ask = |route: &mut NearMember| {
            (
                Arc::clone(&route.name),
                route.start_round(cx, announced, is_after_failed_probe),
            )
        };
        let Some((name, pings)) = self.modify_route(announced, ask) else {
            return;
        };

        for (to, seq_no) in pings {
            // Without a source address in the ping, the ack goes to the packet's source. The sender's name
            // makes the ping longer than the ack, which a member requires before it answers an unknown
            // address.
            let ping = Ping {
                seq_no,
                node: &name,
                source_node: &cx.config.facts.name,
                ..Ping::default()
            };
            cx.test_path(Egress::Any, to, encoded(|out| ping.encode(out)));
        }
    }

    /// Records the ack of the ping `seq_no` to the member that announces `announced`.
    pub fn note_ack(&mut self, cx: &mut Context<'_>, announced: SocketAddr, seq_no: u32) {
        cx.pending_requests.close(seq_no);
        self.modify_route(announced, |route| route.note_ack(seq_no));
    }

    /// Evaluates the pings to the member that announces `announced`, after their timeout.
    pub fn end_round(&mut self, cx: &Context<'_>, announced: SocketAddr) {
        match self
            .modify_route(announced, |route| route.end_round(cx.now))
            .flatten()
        {
            // The announced addresses of all neighbours are behind one router, so retest them all. If each
            // had to fail a probe first, the neighbours would declare each other failed meanwhile.
            Some(RoundResult::RouteBroken) => {
                for route in self.routes.values_mut() {
                    route.require_retest();
                }
            }
            Some(RoundResult::AnnouncedSilent)
                if !self.has_logged_near_addr_use && announced != cx.config.facts.socket() =>
            {
                self.has_logged_near_addr_use = true;
                let NearMember {
                    name, near_addr: at, ..
                } = &self.routes[&announced];
                info!(target: "memberlist", "{name} does not answer this host at {announced}, so gossip goes to \
                    {at}. The same applies to other such hosts in this site");
            }
            Some(RoundResult::AnnouncedSilent) | None => {}
        }
    }

    /// Pings both addresses of a member that has not acked the direct ping of a probe at its announced
    /// address.
    pub fn note_probe_timeout(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        if self
            .routes
            .get(&announced)
            .is_some_and(NearMember::announced_addr_answers)
        {
            self.start_ping_round(cx, announced, true);
        }
    }

    /// Returns the destination for a datagram or stream to the announced address `to`. `None` if the message
    /// must wait for a ping: call this again when [`Nearby::take_route_decision_flag`] returns true.
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        let Some(route) = self.routes.get(&to).filter(|route| route.allows_gossip) else {
            return Some(to);
        };
        if route.needs_ping_round(cx.now) {
            self.start_ping_round(cx, to, false);
        }
        let route = &self.routes[&to];
        if route.is_route_undecided() {
            None
        } else if route.uses_near_addr() {
            Some(route.near_addr)
        } else {
            Some(to)
        }
    }

    /// Returns true if a route has been decided since the last call, so that waiting messages should be
    /// retried.
    pub fn take_route_decision_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_new_route_decision)
    }

    /// Translates the source address of a datagram to the address that its sender announces.
    pub fn announced_sender(&self, from: SocketAddr) -> SocketAddr {
        self.announced_addr_if(from, NearMember::near_addr_works)
    }

    /// The inverse of [`Nearby::route`]: translates a destination back to the member's announced address.
    pub fn announced_recipient(&self, to: SocketAddr) -> SocketAddr {
        self.announced_addr_if(to, NearMember::uses_near_addr)
    }

    /// The announced address for the near address `at` if its route satisfies `applies`; otherwise `at`
    /// itself.
    fn announced_addr_if(&self, at: SocketAddr, applies: fn(&NearMember) -> bool) -> SocketAddr {
        let announced = self.announced_by_near_addr.get(&at).copied();
        let applies = |announced: &SocketAddr| self.routes.get(announced).is_some_and(applies);
        announced.filter(applies).unwrap_or(at)
    }

    /// The near addresses that work, each with its member's name. This node may be one of these members.
    pub fn addresses(&self) -> impl Iterator<Item = (&Arc<str>, SocketAddr)> {
        let working = self.routes.values().filter(|route| route.near_addr_works());
        working.map(|route| (&route.name, route.near_addr))
    }

    /// Returns true if a member answers at its near address, but not at its announced one.
    pub fn is_silent(&self, announced: SocketAddr) -> bool {
        self.routes
            .get(&announced)
            .is_some_and(NearMember::answers_only_at_near_addr)
    }

    /// A counter that grows whenever [`Nearby::addresses`] or [`Nearby::is_silent`] changes.
    pub fn changes(&self) -> u64 {
        self.change_count
    }

    /// The number of members that have a near address for this host.
    pub fn len(&self) -> usize {
        self.routes.len()
    }
}

/// Creates the route from the node `own` to `member`, if both are in the same site or network.
fn route_to(own: &Facts, member: &Facts) -> Option<NearMember> {
    let (at, takes_gossip) = near_address(own, member)?;
    Some(NearMember::new(&member.name, at, takes_gossip))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::swim::gossip::queue::Token;
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::swim::{PathTest, Swim};
    use crate::time::Time;
    use crate::wire::message::{Ack, Message};
    use crate::wire::{INSIDE, encode_tags};

    fn meta(tags: &[(&str, &str)]) -> Vec<u8> {
        let mut meta = Vec::new();
        encode_tags(tags.iter().copied(), &mut meta);
        meta
    }

    /// Runs one probe interval, in which the member acks at its near address if `answers` is true. Returns
    /// the number of working near addresses, and whether the member was pinged.
    fn run_probe_interval(
        swim: &mut Swim,
        env: &mut TestEnv,
        now: &mut Time,
        answers: bool,
    ) -> (usize, bool) {
        let inside = "10.1.0.5:7946".parse().expect("an address");
        let announced = "10.0.0.2:7946".parse().expect("an address");
        swim.path
            .apply_member_changes(&mut env.at(*now), &mut swim.detector);
        swim.path
            .near_routes
            .tick(&mut env.at(*now), &mut swim.detector.liveness.view.members);

        let pings: Vec<_> = std::iter::from_fn(|| env.shared.path_tests.pop_front()).collect();
        for PathTest { plain, .. } in pings.iter().filter(|test| answers && test.to == inside) {
            let Ok(Message::Ping(Ping { seq_no, .. })) = Message::decode(plain) else {
                panic!("no ping: {plain:?}");
            };
            let ack = Ack {
                seq_no,
                ..Ack::default()
            };
            swim.path
                .handle_ack(&mut env.at(*now), &mut swim.detector, inside, &ack);
        }

        *now += Duration::from_secs(1);
        swim.near_addresses_mut().end_round(&env.at(*now), announced);
        (swim.near_addresses().addresses().count(), !pings.is_empty())
    }

    #[test]
    fn a_site_local_address_becomes_unusable_after_five_unanswered_pings() {
        let (mut swim, mut env) = start(1);
        let own = meta(&[("dc", "east")]);
        swim.set_meta(&mut env.at(Time::ZERO), own, Token(1));
        let tags = meta(&[("dc", "east"), (INSIDE, "10.1.0.5:7946/dc")]);
        let mut member = alive("b", 2, 5);
        member.meta = &tags;
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &member);
        let mut now = Time::ZERO;
        let mut next = |answers| run_probe_interval(&mut swim, &mut env, &mut now, answers);

        assert_eq!(
            [next(false), next(false), next(true)],
            [(0, true), (0, true), (1, true)]
        );

        // A working address is pinged rarely, but after a lost ping in every interval.
        while next(false) == (1, false) {}
        for _ in 1..near_member::UNANSWERED_PINGS_MAX {
            assert_eq!(next(false), (1, true));
        }
        assert_eq!(next(false).0, 0);
        assert_eq!(swim.near_addresses().changes(), 2);
    }
}
