//! Finds out which members this node reaches at an address that only hosts near them can use: that inside
//! their site, or that of a guest in its own network (docs/protocol.md#a26-addresses-for-near-hosts).
//!
//! Many networks have the same private addresses, so such an address counts only once the member has answered
//! there to its name. Programs on this host then use it.
//!
//! Gossip takes the address inside a site only while the announced address does not answer. All other parts
//! know a member by its announced address alone. The address of a packet is replaced when the packet leaves
//! ([`Nearby::route`]) and when it arrives ([`Nearby::speaker`]).

mod way;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;
use tracing::info;

use crate::outbox::Outbox;
use crate::swim::members::{Facts, Members};
use crate::swim::nearby::way::{Finding, Way};
use crate::swim::{Context, encoded};
use crate::wire::message::Ping;
use crate::wire::near::{address_near, has_own_tag};
use crate::wire::{GUEST, decode_tags, has_tag};

/// The average number of members that are asked in a probe interval, until each has answered.
const ASKED: f64 = 100.0;

/// After an answer, a member is asked this number of times less often.
const SELDOM: f64 = 20.0;

/// Answers the question at which address programs on this host, and this node, reach a member.
#[derive(Debug, Default)]
pub struct Nearby {
    /// The digest of the member list from which `ways` was made.
    digest: Option<u32>,
    /// The ways by the address that their member announces. This node has a way to itself, because it answers
    /// its own queries by datagram.
    ways: BTreeMap<SocketAddr, Way>,
    /// The announced address for each address inside the site.
    announced: BTreeMap<SocketAddr, SocketAddr>,
    /// Pings that must go to exactly these addresses.
    pings: Outbox<(SocketAddr, Vec<u8>)>,
    /// True if messages that wait for a route may have one.
    has_decided: bool,
    /// True if the log has said that gossip takes an address inside the site.
    has_told: bool,
    changes: u64,
}

impl Nearby {
    /// Pings some of the members that have such an address. Call this once in each probe interval.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &mut Members) {
        if self.digest != Some(members.digest()) {
            self.find(cx, members);
        }
        let living = self.ways.iter().filter(|(_, way)| way.is_living());
        let living: Vec<SocketAddr> = living.map(|(&announced, _)| announced).collect();
        let chance = ASKED / living.len() as f64;
        for announced in living {
            let is_due = self.change(announced, |way| {
                if !way.is_idle() {
                    return false;
                }
                way.close(cx);
                cx.rng.random::<f64>() < if way.is_known() { chance / SELDOM } else { chance }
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
        let mut known = BTreeMap::new();
        let sought = cx.above.sought();
        let living = members.iter().filter(|record| !record.state.is_gone());
        // A living member comes last, because it may have the address of a failed one.
        let all = sought.iter().map(|facts| (facts, false));
        for (facts, is_living) in all.chain(living.map(|record| (&record.facts, true))) {
            if has_own_tag(&facts.meta) || known.contains_key(&facts.socket()) {
                known.insert(facts.socket(), (facts, is_living));
            }
        }
        let outdated = self.ways.keys().filter(|at| !known.contains_key(at));
        for announced in outdated.copied().collect::<Vec<_>>() {
            self.remove(cx, announced);
        }
        let mut known: Vec<_> = known.into_values().collect();
        known.sort_by_key(|(_, is_living)| *is_living);
        for (facts, is_living) in known {
            self.list(cx, members, facts, is_living);
        }
    }

    /// Call this when a living member has announced these facts.
    pub fn note(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts) {
        self.list(cx, members, facts, true);
    }

    /// Makes, keeps or removes the way to the member with these facts.
    fn list(&mut self, cx: &mut Context<'_>, members: &Members, facts: &Facts, is_living: bool) {
        let announced = facts.socket();
        let near = members.own().and_then(|own| way_to(&own.facts, facts));
        let is_same = |known: &Way| {
            let parts = |way: &Way| (Arc::clone(&way.name), way.at, way.takes_gossip);
            near.as_ref().map(parts) == Some(parts(known))
        };
        if !self.ways.get(&announced).is_some_and(is_same) {
            self.remove(cx, announced);
        }
        let Some(near) = near else { return };
        if near.takes_gossip {
            self.announced.insert(near.at, announced);
        }
        self.ways.entry(announced).or_insert(near);
        self.change(announced, |way| way.set_living(is_living));
    }

    fn remove(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        let Some(mut way) = self.ways.remove(&announced) else {
            return;
        };
        self.changes += u64::from(way.works());
        self.has_decided = true;
        way.close(cx);
        if self.announced.get(&way.at) == Some(&announced) {
            self.announced.remove(&way.at);
        }
    }

    /// Changes the way to the member with this address, if there is one, and notes the consequences.
    fn change<T>(&mut self, announced: SocketAddr, change: impl FnOnce(&mut Way) -> T) -> Option<T> {
        let way = self.ways.get_mut(&announced)?;
        let (worked, was_undecided) = (way.works(), way.is_undecided());
        let result = change(way);
        self.changes += u64::from(way.works() != worked);
        self.has_decided |= was_undecided && !way.is_undecided();
        Some(result)
    }

    /// Pings a member at its near address, and also at the announced one if gossip has the choice.
    fn ask(&mut self, cx: &mut Context<'_>, announced: SocketAddr, follows_silence: bool) {
        let ask = |way: &mut Way| (Arc::clone(&way.name), way.ask(cx, announced, follows_silence));
        let Some((name, pings)) = self.change(announced, ask) else {
            return;
        };
        self.pings.extend(pings.map(|(to, seq_no)| {
            // Without an address, the ack comes back to where this host speaks from. The sender's name makes the
            // ping longer than the ack, which a member needs to answer an unknown address.
            let ping = Ping {
                seq_no,
                node: &name,
                source_node: &cx.config.facts.name,
                ..Ping::default()
            };
            (to, encoded(|out| ping.encode(out)))
        }));
    }

    /// Notes that the member with this address has answered to its name.
    pub fn answered(&mut self, cx: &mut Context<'_>, announced: SocketAddr, seq_no: u32) {
        cx.questions.close(seq_no);
        self.change(announced, |way| way.answered(seq_no));
    }

    /// Called when the pings to the member with this address have had their time.
    pub fn end_round(&mut self, cx: &Context<'_>, announced: SocketAddr) {
        match self.change(announced, |way| way.end_round(cx.now)).flatten() {
            // One router leads to the announced addresses of all neighbours. If each of them had to fail a probe
            // first, the neighbours would declare each other failed meanwhile.
            Some(Finding::Broken) => self.ways.values_mut().for_each(Way::doubt),
            Some(Finding::Silent) if !self.has_told && announced != cx.config.facts.socket() => {
                self.has_told = true;
                let Way { name, at, .. } = &self.ways[&announced];
                info!(target: "memberlist", "{name} does not answer this host at {announced}, so gossip goes to {at}. \
                                             The same holds for each such host of this site");
            }
            Some(Finding::Silent) | None => {}
        }
    }

    /// Call this when the member with this address has not answered the direct ping of a probe.
    pub fn note_silence(&mut self, cx: &mut Context<'_>, announced: SocketAddr) {
        if self.ways.get(&announced).is_some_and(Way::is_direct) {
            self.ask(cx, announced, true);
        }
    }

    /// The address to which a datagram or a stream for `to` goes. `None` if the message has to wait: ask again
    /// when [`Nearby::take_decided`] returns true.
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        let Some(way) = self.ways.get(&to).filter(|way| way.takes_gossip) else {
            return Some(to);
        };
        if way.wants_round(cx.now) {
            self.ask(cx, to, false);
        }
        let way = &self.ways[&to];
        (!way.is_undecided()).then_some(if way.is_detour() { way.at } else { to })
    }

    /// Returns true if a message that had to wait may have a route since the last call.
    pub fn take_decided(&mut self) -> bool {
        std::mem::take(&mut self.has_decided)
    }

    /// The next ping, and the address to which it goes without [`Nearby::route`].
    pub fn take_ping(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.pings.pop_front()
    }

    /// The announced address of the member that has sent a datagram from this address.
    pub fn speaker(&self, from: SocketAddr) -> SocketAddr {
        self.announced_if(from, Way::works)
    }

    /// The address for which [`Nearby::route`] has chosen this one.
    pub fn addressee(&self, to: SocketAddr) -> SocketAddr {
        self.announced_if(to, Way::is_detour)
    }

    fn announced_if(&self, at: SocketAddr, counts: fn(&Way) -> bool) -> SocketAddr {
        let announced = self.announced.get(&at).copied();
        let counts = |announced: &SocketAddr| self.ways.get(announced).is_some_and(counts);
        announced.filter(counts).unwrap_or(at)
    }

    /// Returns true if a listed member and a claim with this metadata have the same address inside this site.
    /// Then they are one host, and an answer there does not tell which announced address is right.
    pub fn is_same_host(&self, members: &Members, listed: &Facts, meta: &[u8]) -> bool {
        let way = self.ways.get(&listed.socket()).filter(|way| way.takes_gossip);
        way.zip(members.own())
            .is_some_and(|(way, own)| address_near(&decode_tags(&own.facts.meta), meta) == Some(way.at))
    }

    /// The addresses that work, by the name of the member. This node may be one of them.
    pub fn addresses(&self) -> impl Iterator<Item = (&Arc<str>, SocketAddr)> {
        let working = self.ways.values().filter(|way| way.works());
        working.map(|way| (&way.name, way.at))
    }

    /// Grows when [`Nearby::addresses`] changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The number of members that have such an address.
    pub fn len(&self) -> usize {
        self.ways.len()
    }
}

/// A new way from the node with the facts `own` to a member, if the two hosts are near each other.
fn way_to(own: &Facts, member: &Facts) -> Option<Way> {
    if !has_own_tag(&member.meta) {
        return None;
    }
    let at = address_near(&decode_tags(&own.meta), &member.meta)?;
    // All packets of a guest go where its gateway expects them.
    let has_guest = has_tag(&own.meta, GUEST) || has_tag(&member.meta, GUEST);
    let takes_gossip = !has_guest && at != member.socket();
    let is_usable = at.ip().is_loopback() == own.addr.ip().is_loopback();
    (is_usable && (takes_gossip || member.name != own.name)).then(|| Way::new(&member.name, at, takes_gossip))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::swim::Swim;
    use crate::swim::gossip::queue::Token;
    use crate::swim::testing::{Lab, alive, start};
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
        swim.tick_nearby(&mut lab.at(*now));
        let pings: Vec<_> = std::iter::from_fn(|| swim.nearby_mut().take_ping()).collect();
        for (_, plain) in pings.iter().filter(|(to, _)| answers && *to == inside) {
            let Ok(Message::Ping(Ping { seq_no, .. })) = Message::decode(plain) else {
                panic!("no ping: {plain:?}");
            };
            let ack = Ack {
                seq_no,
                ..Ack::default()
            };
            swim.handle_ack(&mut lab.at(*now), inside, &ack);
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
        swim.membership.handle_alive(&mut lab.at(Time::ZERO), &member);
        let mut now = Time::ZERO;
        let mut next = |answers| working(&mut swim, &mut lab, &mut now, answers);
        assert_eq!(
            [next(false), next(false), next(true)],
            [(0, true), (0, true), (1, true)]
        );
        // The next question comes seldom, and the ones after a lost answer at once.
        while next(false) == (1, false) {}
        for _ in 1..way::PINGS {
            assert_eq!(next(false), (1, true));
        }
        assert_eq!(next(false).0, 0);
        assert_eq!(swim.nearby().changes(), 2);
    }
}
