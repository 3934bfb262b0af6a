//! Finds out which members this node reaches at an address that only hosts near them can use: that inside
//! their site, or that of a guest in its own network (docs/internals/protocol.md#a26-addresses-for-near-hosts).
//!
//! Many networks have the same private addresses, so such an address counts only once the member has answered
//! there to its name. Programs on this host then use it.
//!
//! Gossip takes the address inside a site only while the announced address does not answer. All other parts
//! know a member by its announced address alone. The address of a packet is replaced when the packet leaves
//! ([`Nearby::route`]) and when it arrives ([`Nearby::speaker`]).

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
use crate::wire::near::has_own_tag;
use near_member::{Finding, NearMember};

/// The average number of members that are asked in a probe interval, until each has answered.
const ASKED: f64 = 100.0;

/// After an answer, a member is asked this number of times less often.
const SELDOM: f64 = 20.0;

/// Answers the question at which address programs on this host, and this node, reach a member.
#[derive(Debug, Default)]
pub struct Nearby {
    /// The digest of the member list against which `routes` was last checked.
    digest: Option<u32>,
    /// The routes by the address that their member announces. This node has a route to itself, because programs
    /// on this host may not reach its announced address either.
    routes: BTreeMap<SocketAddr, NearMember>,
    /// The announced address for each address inside the site.
    announced: BTreeMap<SocketAddr, SocketAddr>,
    /// The live members that have taken the address of a member with a route. If such a member goes, the other
    /// one may need its route again.
    successors: BTreeMap<SocketAddr, Arc<str>>,
    /// True if messages that wait for a route may have one.
    has_decided: bool,
    /// True if the log has said that gossip takes an address inside the site.
    has_told: bool,
    changes: u64,
}

impl Nearby {
    /// Pings some of the members that have such an address. Call this once in each probe interval.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &mut Members) {
        let digest = Some(members.digest());
        if std::mem::replace(&mut self.digest, digest) != digest {
            self.review(cx, members);
        }
        let living = self.routes.iter().filter(|(_, route)| route.is_living());
        let living: Vec<SocketAddr> = living.map(|(&announced, _)| announced).collect();
        let chance = ASKED / living.len() as f64;
        for announced in living {
            let is_due = self.change(announced, |route| {
                if !route.is_idle() {
                    return false;
                }
                route.close(cx);
                cx.rng.random::<f64>() < if route.is_known() { chance / SELDOM } else { chance }
            });
            if is_due == Some(true) {
                self.ask(cx, announced, false);
            }
        }
    }

    /// Finds all members with an address that this host may be able to use. Members that this node tries to
    /// join count, too.
    pub fn find(&mut self, cx: &mut Context<'_>, members: &mut Members) {
        self.digest = Some(members.digest());
        self.find_at(cx, members, |_| true);
    }

    /// Corrects the routes whose members have gone or moved. [`Nearby::note`] has handled all other changes, so a node
    /// without routes has nothing to do.
    fn review(&mut self, cx: &mut Context<'_>, members: &Members) {
        let lives_at = |name: &str, at: SocketAddr| {
            let record = members.by_name(name);
            record.is_some_and(|record| !record.state.is_gone() && record.facts.socket() == at)
        };
        let sought =
            LazyCell::new(|| BTreeSet::from_iter(cx.delegate.sought().iter().map(|facts| facts.socket())));
        let routes = self.routes.iter().filter(|(at, route)| {
            if route.is_living() {
                !lives_at(&route.name, **at)
            } else {
                !sought.contains(at)
            }
        });
        let vacated = self.successors.iter().filter(|(at, name)| !lives_at(name, **at));
        let stale: BTreeSet<SocketAddr> = routes
            .map(|(at, _)| *at)
            .chain(vacated.map(|(at, _)| *at))
            .collect();
        if !stale.is_empty() {
            self.find_at(cx, members, |at| stale.contains(at));
        }
    }

    /// Like [`Nearby::find`], for the announced addresses for which `counts` returns true.
    fn find_at(&mut self, cx: &mut Context<'_>, members: &Members, counts: impl Fn(&SocketAddr) -> bool) {
        self.successors.retain(|at, _| !counts(at));
        let mut known = BTreeMap::new();
        let sought = cx.delegate.sought();
        let living = members.iter().filter(|record| !record.state.is_gone());
        // A living member comes last, because it may have the address of a failed one.
        let all = sought.iter().map(|facts| (facts, false));
        for (facts, is_living) in all.chain(living.map(|record| (&record.facts, true))) {
            let at = facts.socket();
            if counts(&at) && (has_own_tag(&facts.meta) || known.contains_key(&at)) {
                let earlier = known.insert(at, (facts, is_living));
                if is_living && earlier.is_some() {
                    self.successors.insert(at, Arc::clone(&facts.name));
                }
            }
        }
        let outdated = self
            .routes
            .keys()
            .filter(|at| counts(at) && !known.contains_key(at));
        for announced in outdated.copied().collect::<Vec<_>>() {
            self.remove(cx, announced);
        }
        let mut known: Vec<_> = known.into_values().collect();
        known.sort_by_key(|(_, is_living)| *is_living);
        for (facts, is_living) in known {
            self.list(cx, members, facts, is_living);
        }
    }

    /// Call this when a live member has announced these facts.
    pub fn note(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts) {
        let at = facts.socket();
        if self.routes.get(&at).is_some_and(|route| route.name != facts.name) {
            self.successors.insert(at, Arc::clone(&facts.name));
        }
        self.list(cx, members, facts, true);
    }

    /// Makes, keeps or removes the route to the member with these facts.
    fn list(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts, is_living: bool) {
        let announced = facts.socket();
        let near = members.own().and_then(|own| route_to(&own.facts, facts));
        let is_same = |known: &NearMember| {
            let parts = |route: &NearMember| (Arc::clone(&route.name), route.at, route.takes_gossip);
            near.as_ref().map(parts) == Some(parts(known))
        };
        if !self.routes.get(&announced).is_some_and(is_same) {
            self.remove(cx, announced);
        }
        let Some(near) = near else { return };
        if near.takes_gossip {
            self.announced.insert(near.at, announced);
        }
        self.routes.entry(announced).or_insert(near);
        self.change(announced, |route| route.set_living(is_living));
    }

    fn remove(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        let Some(mut route) = self.routes.remove(&announced) else {
            return;
        };
        self.changes += u64::from(route.works());
        self.has_decided = true;
        route.close(cx);
        if self.announced.get(&route.at) == Some(&announced) {
            self.announced.remove(&route.at);
        }
    }

    /// Changes the route to the member with this address, if there is one, and notes the consequences.
    fn change<T>(&mut self, announced: SocketAddr, change: impl FnOnce(&mut NearMember) -> T) -> Option<T> {
        let route = self.routes.get_mut(&announced)?;
        let before = (route.works(), route.is_silent());
        let was_undecided = route.is_undecided();
        let result = change(route);
        self.changes += u64::from((route.works(), route.is_silent()) != before);
        self.has_decided |= was_undecided && !route.is_undecided();
        Some(result)
    }

    /// Pings a member at its near address, and also at the announced one if gossip has the choice.
    fn ask(&mut self, cx: &mut Context<'_>, announced: SocketAddr, follows_silence: bool) {
        let ask =
            |route: &mut NearMember| (Arc::clone(&route.name), route.ask(cx, announced, follows_silence));
        let Some((name, pings)) = self.change(announced, ask) else {
            return;
        };
        for (to, seq_no) in pings {
            // Without an address, the ack comes back to where this host speaks from. The sender's name makes the
            // ping longer than the ack, which a member needs to answer an unknown address.
            let ping = Ping {
                seq_no,
                node: &name,
                source_node: &cx.config.facts.name,
                ..Ping::default()
            };
            cx.test_path(Egress::Any, to, encoded(|out| ping.encode(out)));
        }
    }

    /// Notes that the member with this address has answered to its name.
    pub fn answered(&mut self, cx: &mut Context<'_>, announced: SocketAddr, seq_no: u32) {
        cx.questions.close(seq_no);
        self.change(announced, |route| route.answered(seq_no));
    }

    /// Called when the pings to the member with this address have had their time.
    pub fn end_round(&mut self, cx: &Context<'_>, announced: SocketAddr) {
        match self.change(announced, |route| route.end_round(cx.now)).flatten() {
            // One router leads to the announced addresses of all neighbours. If each of them had to fail a probe
            // first, the neighbours would declare each other failed meanwhile.
            Some(Finding::Broken) => {
                for route in self.routes.values_mut() {
                    route.doubt();
                }
            }
            Some(Finding::Silent) if !self.has_told && announced != cx.config.facts.socket() => {
                self.has_told = true;
                let NearMember { name, at, .. } = &self.routes[&announced];
                info!(target: "memberlist", "{name} does not answer this host at {announced}, so gossip goes to \
                    {at}. The same applies to other such hosts in this site");
            }
            Some(Finding::Silent) | None => {}
        }
    }

    /// Call this when the member with this address has not answered the direct ping of a probe.
    pub fn note_silence(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        if self.routes.get(&announced).is_some_and(NearMember::is_direct) {
            self.ask(cx, announced, true);
        }
    }

    /// The address to which a datagram or a stream for `to` goes. `None` if the message has to wait: ask again
    /// when [`Nearby::take_decided`] returns true.
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        let Some(route) = self.routes.get(&to).filter(|route| route.takes_gossip) else {
            return Some(to);
        };
        if route.wants_round(cx.now) {
            self.ask(cx, to, false);
        }
        let route = &self.routes[&to];
        (!route.is_undecided()).then_some(if route.is_detour() { route.at } else { to })
    }

    /// Returns true if a message that had to wait may have a route since the last call.
    pub fn take_decided(&mut self) -> bool {
        std::mem::take(&mut self.has_decided)
    }

    /// The announced address of the member that has sent a datagram from this address.
    pub fn speaker(&self, from: SocketAddr) -> SocketAddr {
        self.announced_if(from, NearMember::works)
    }

    /// The address for which [`Nearby::route`] has chosen this one.
    pub fn addressee(&self, to: SocketAddr) -> SocketAddr {
        self.announced_if(to, NearMember::is_detour)
    }

    fn announced_if(&self, at: SocketAddr, counts: fn(&NearMember) -> bool) -> SocketAddr {
        let announced = self.announced.get(&at).copied();
        let counts = |announced: &SocketAddr| self.routes.get(announced).is_some_and(counts);
        announced.filter(counts).unwrap_or(at)
    }

    /// The addresses that work, by the name of the member. This node may be one of them.
    pub fn addresses(&self) -> impl Iterator<Item = (&Arc<str>, SocketAddr)> {
        let working = self.routes.values().filter(|route| route.works());
        working.map(|route| (&route.name, route.at))
    }

    /// Returns true if a member's announced address has not answered its last ping.
    pub fn is_silent(&self, announced: SocketAddr) -> bool {
        self.routes.get(&announced).is_some_and(NearMember::is_silent)
    }

    /// Grows when [`Nearby::addresses`] changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The number of members that have such an address.
    pub fn len(&self) -> usize {
        self.routes.len()
    }
}

/// A new route from the node with the facts `own` to a member, if the two hosts are near each other.
fn route_to(own: &Facts, member: &Facts) -> Option<NearMember> {
    let (at, takes_gossip) = near_address(own, member)?;
    Some(NearMember::new(&member.name, at, takes_gossip))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::swim::gossip::queue::Token;
    use crate::swim::testing::{Lab, alive, start};
    use crate::swim::{PathTest, Swim};
    use crate::time::Time;
    use crate::wire::message::{Ack, Message};
    use crate::wire::{INSIDE, encode_tags};

    fn meta(tags: &[(&str, &str)]) -> Vec<u8> {
        let mut meta = Vec::new();
        encode_tags(tags.iter().copied(), &mut meta);
        meta
    }

    /// The number of addresses that work after a probe interval, and whether the member was asked in it.
    fn working(swim: &mut Swim, lab: &mut Lab, now: &mut Time, answers: bool) -> (usize, bool) {
        let inside = "10.1.0.5:7946".parse().expect("an address");
        let announced = "10.0.0.2:7946".parse().expect("an address");
        swim.path.follow(&mut lab.at(*now), &mut swim.detector);
        swim.path
            .nearby
            .tick(&mut lab.at(*now), &mut swim.detector.liveness.view.members);
        let pings: Vec<_> = std::iter::from_fn(|| lab.shared.path_tests.pop_front()).collect();
        for PathTest { plain, .. } in pings.iter().filter(|test| answers && test.to == inside) {
            let Ok(Message::Ping(Ping { seq_no, .. })) = Message::decode(plain) else {
                panic!("no ping: {plain:?}");
            };
            let ack = Ack {
                seq_no,
                ..Ack::default()
            };
            swim.path
                .handle_ack(&mut lab.at(*now), &mut swim.detector, inside, &ack);
        }
        *now += Duration::from_secs(1);
        swim.nearby_mut().end_round(&lab.at(*now), announced);
        (swim.nearby().addresses().count(), !pings.is_empty())
    }

    #[test]
    fn an_address_counts_from_an_answer_until_some_pings_are_in_vain() {
        let (mut swim, mut lab) = start(1);
        let own = meta(&[("dc", "east")]);
        swim.set_meta(&mut lab.at(Time::ZERO), own, Token(1));
        let tags = meta(&[("dc", "east"), (INSIDE, "10.1.0.5:7946/dc")]);
        let mut member = alive("b", 2, 5);
        member.meta = &tags;
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(Time::ZERO), &member);
        let mut now = Time::ZERO;
        let mut next = |answers| working(&mut swim, &mut lab, &mut now, answers);
        assert_eq!(
            [next(false), next(false), next(true)],
            [(0, true), (0, true), (1, true)]
        );
        // The next question comes seldom, and the ones after a lost answer at once.
        while next(false) == (1, false) {}
        for _ in 1..near_member::PINGS {
            assert_eq!(next(false), (1, true));
        }
        assert_eq!(next(false).0, 0);
        assert_eq!(swim.nearby().changes(), 2);
    }
}
