//! Collects the signs that members reach the announced address.
//!
//! Members send their pings and acks to the announced address, so a healthy node needs no packet of its own for this.
//! When the signs stop, the node pings a member, and then reads member lists over TCP, without announcing anything.
//! Silence alone may be a network partition. So only a list counts against the address: one that misses this node, or
//! one that arrives while this guest's gateway does not answer.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;

use crate::swim::Context;
use crate::swim::exchange::joins::empty_state;
use crate::swim::members::{Facts, Members};
use crate::swim::questions::{Exchange, Purpose};
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, has_tag};

/// Probe intervals without a sign after which this node pings members, and after which it reads their lists.
const PING_AFTER: u32 = 2;
const QUIET_AFTER: u32 = 4;

/// This many lists in a row that miss this node are a verdict. They span ten probe intervals.
const VERDICT: u32 = 4;

/// After this many lists that could not be read, a member that is no witness will do, and this node reads less often.
const UNREAD_MAX: u32 = 3;

/// The members that an isolated node picks for each reading. Most of those that it lists as alive may be gone by now.
const ISOLATED_PICKS: usize = 5;

/// Two failures within this number of probe intervals show that too few members reach the address.
const FLAPPING: u32 = 120;

/// The members whose packets prove that the address works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Witnesses {
    All,
    /// The address belongs to the gateway at this IP address, which proves nothing. Nor do guests, because they may
    /// still reach a gateway that has lost the servers.
    Beyond(IpAddr),
    /// This node fails again and again, although a gateway next to it may reach it.
    NoGateways,
}

impl Witnesses {
    pub fn include(self, member: &Facts) -> bool {
        match self {
            Witnesses::All => true,
            Witnesses::Beyond(gateway) => member.addr.ip() != gateway && !has_tag(&member.meta, GUEST),
            Witnesses::NoGateways => !has_tag(&member.meta, GATEWAY),
        }
    }
}

/// The signs for and against the announced address.
#[derive(Debug, Default)]
pub struct Watch {
    /// The last sign from any member, and from a witness.
    heard: Time,
    proof: Time,
    /// False while `proof` is only the start of the watch.
    is_proven: bool,
    /// The sequence number of the pings since the last proof, and the time of the last one.
    ping: Option<(u32, Time)>,
    /// The lists since the last proof that have missed this node, and the time of the last one.
    misses: u32,
    missed: Time,
    /// The lists that were asked for since the last one came, and the time of the last request.
    unread: u32,
    asked: Option<Time>,
    /// The time of the first list since the last proof.
    first_list: Option<Time>,
    /// The address of the last peer whose list came, and the time if this node had dialled it there.
    contact: Option<SocketAddr>,
    contacted: Option<Time>,
    /// The last two times at which this node was declared failed, and the lowest incarnation of a further failure.
    failures: [Option<Time>; 2],
    unfailed: u32,
}

impl Watch {
    /// Forgets all signs, because the address is new or this process has slept.
    pub fn restart(&mut self, cx: &mut Context<'_>, incarnation: u32) {
        self.note_proof(cx);
        self.is_proven = false;
        self.failures = [None; 2];
        self.unfailed = incarnation;
    }

    pub fn note_heard(&mut self, now: Time) {
        self.heard = now;
    }

    pub fn note_proof(&mut self, cx: &mut Context<'_>) {
        self.heard = cx.now;
        self.proof = cx.now;
        self.is_proven = true;
        self.misses = 0;
        self.first_list = None;
        self.hurry();
        if let Some((seq_no, _)) = self.ping.take() {
            cx.questions.close(seq_no);
        }
    }

    /// Lets the next list be read at once.
    pub fn hurry(&mut self) {
        self.unread = 0;
        self.asked = None;
    }

    /// Notes that a member has declared this node failed in this incarnation.
    pub fn note_failure(&mut self, now: Time, incarnation: u32) {
        if incarnation >= self.unfailed {
            self.unfailed = incarnation.saturating_add(1);
            self.failures = [self.failures[1], Some(now)];
        }
    }

    pub fn is_flapping(&self, cx: &Context<'_>) -> bool {
        self.failures[0].is_some_and(|first| cx.now.since(first) < interval(cx) * FLAPPING)
    }

    pub fn heard(&self) -> Time {
        self.heard
    }

    pub fn proof(&self) -> Time {
        self.proof
    }

    /// The last time at which a member reached the address.
    pub fn confirmed(&self) -> Option<Time> {
        (self.is_proven || self.heard > self.proof).then_some(self.heard)
    }

    /// Returns true if no witness has reached the address for a while.
    pub fn is_quiet(&self, cx: &Context<'_>) -> bool {
        cx.now.since(self.proof) >= interval(cx) * QUIET_AFTER
    }

    /// Returns true if no member at all has.
    pub fn is_deaf(&self, cx: &Context<'_>) -> bool {
        cx.now.since(self.heard) >= interval(cx) * QUIET_AFTER
    }

    pub fn misses(&self) -> u32 {
        self.misses
    }

    pub fn has_verdict(&self) -> bool {
        self.misses >= VERDICT
    }

    pub fn contact(&self) -> Option<SocketAddr> {
        self.contact
    }

    /// The same, if it has just answered. An older address may belong to another cluster by now.
    pub fn fresh_contact(&self, cx: &Context<'_>) -> Option<SocketAddr> {
        let is_fresh = self
            .contacted
            .is_some_and(|at| cx.now.since(at) < list_pause(cx) * 3);
        if is_fresh { self.contact } else { None }
    }

    /// Notes a member that has answered at this address.
    pub fn note_contact(&mut self, now: Time, peer: SocketAddr) {
        self.contact = Some(peer);
        self.contacted = Some(now);
        self.unread = 0;
    }

    /// Notes the probable address of a peer that has dialled this node.
    pub fn guess_contact(&mut self, peer: SocketAddr) {
        self.contact.get_or_insert(peer);
    }

    /// Notes the list of a witness. Returns true if this node has been able to connect to witnesses for a while, and still
    /// has no proof.
    pub fn note_list(&mut self, cx: &Context<'_>) -> bool {
        cx.now.since(*self.first_list.get_or_insert(cx.now)) >= list_pause(cx) * 3 / 4
    }

    /// Counts a list that misses this node. Returns false if it came too soon after the last one.
    pub fn note_miss(&mut self, cx: &Context<'_>) -> bool {
        let counts = self.misses == 0 || cx.now.since(self.missed) >= list_pause(cx) * 3 / 4;
        if counts {
            self.misses = self.misses.saturating_add(1);
            self.missed = cx.now;
        }
        counts
    }

    /// Returns true if no witness has sent its list for a while. Perhaps none is left.
    pub fn lacks_witness(&self) -> bool {
        self.unread > UNREAD_MAX
    }

    pub fn forget_misses(&mut self) {
        self.misses = 0;
    }

    /// Pings a witness if the signs have stopped. Returns false if they have, and no witness is alive.
    pub fn ping(&mut self, cx: &mut Context<'_>, members: &Members, witnesses: Witnesses) -> bool {
        if cx.now.since(self.proof) < interval(cx) * PING_AFTER {
            return true;
        }
        let Some(witness) = pick_live(cx, members, |facts| witnesses.include(facts)) else {
            return false;
        };
        if self
            .ping
            .is_none_or(|(_, at)| cx.now.since(at) >= interval(cx) / 2)
        {
            let open = self
                .ping
                .filter(|(seq_no, _)| cx.questions.get(*seq_no).is_some());
            let seq_no = open.map_or_else(|| cx.questions.open(Purpose::Watch), |(seq_no, _)| seq_no);
            self.ping = Some((seq_no, cx.now));
            cx.ping(&witness, seq_no);
        }
        true
    }

    /// Reads the list of a member, if that is due. Returns the time of the next reading, or `None` if no member is
    /// known. With `is_patient`, lists are read less often.
    pub fn read_list(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        witnesses: Witnesses,
        is_patient: bool,
    ) -> Option<Time> {
        let is_stuck = self.misses == 0
            && self
                .first_list
                .is_some_and(|at| cx.now.since(at) > interval(cx) * 30);
        let is_slow = is_patient || is_stuck || self.lacks_witness();
        let pause = list_pause(cx) * if is_slow { 3 } else { 1 };
        if let Some(next) = self
            .asked
            .map(|asked| asked + pause)
            .filter(|next| cx.now < *next)
        {
            return Some(next);
        }
        let is_isolated = self.is_deaf(cx) && self.lacks_witness();
        let picks = if is_isolated { ISOLATED_PICKS } else { 1 };
        let mut peers: Vec<_> = (0..picks)
            .map(|_| self.pick_peer(cx, members, witnesses))
            .collect::<Option<_>>()?;
        // The last peer that has answered is asked, too, because many members may be down.
        if self.unread > 0 {
            peers.extend(self.contact);
        }
        peers.sort_unstable();
        peers.dedup();
        for to in peers {
            cx.dial(
                Exchange::Survey(to),
                to,
                empty_state(),
                cx.config.profile.tcp_timeout,
            );
        }
        self.unread = self.unread.saturating_add(1);
        self.asked = Some(cx.now);
        Some(cx.now + pause)
    }

    fn pick_peer(&self, cx: &mut Context<'_>, members: &Members, witnesses: Witnesses) -> Option<SocketAddr> {
        let own = cx.config.facts.socket();
        let is_peer = |facts: &Facts| !has_tag(&facts.meta, GUEST) && facts.socket() != own;
        let mut pick = |fits: &dyn Fn(&Facts) -> bool| {
            let live = pick_live(cx, members, fits);
            // After an outage, the members that this node lists as alive may be the wrong ones.
            let is_sought_due = live.is_none() || self.unread > UNREAD_MAX && self.unread.is_multiple_of(2);
            let sought = if is_sought_due {
                cx.delegate.sought()
            } else {
                Vec::new()
            };
            sought
                .into_iter()
                .filter(|facts| fits(facts))
                .choose(cx.rng)
                .or(live)
        };
        let takes_any = self.unread % (UNREAD_MAX + 1) == UNREAD_MAX;
        let witness = pick(&|facts| is_peer(facts) && (takes_any || witnesses.include(facts)));
        let peer = witness.or_else(|| pick(&is_peer));
        peer.map(|facts| facts.socket()).or(self.contact)
    }
}

fn pick_live(cx: &mut Context<'_>, members: &Members, fits: impl Fn(&Facts) -> bool) -> Option<Arc<Facts>> {
    let me = members.me();
    let mut picked = members.pick(cx.rng, 1, |id, record| {
        id != me && !record.state.is_gone() && fits(&record.facts)
    });
    picked.pop()
}

/// The time in which a healthy node gets a ping and an ack.
pub fn interval(cx: &Context<'_>) -> Duration {
    cx.config.profile.probe_interval.max(Duration::from_secs(1))
}

fn list_pause(cx: &Context<'_>) -> Duration {
    interval(cx) * 10 / (VERDICT - 1)
}
