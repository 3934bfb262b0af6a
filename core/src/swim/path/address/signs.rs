//! The inputs of the state machine. Each notes what it shows, and leaves decisions to [`Address::step`].

use std::net::SocketAddr;
use std::time::Duration;

use super::candidates::GRACE;
use super::check::Evidence;
use super::holds::Holds;
use super::retest::Retest;
use super::survey::{Survey, is_foreign};
use super::transition::{Reason, incarnation};
use super::watch::Witnesses;
use super::{Address, Goal, LocalAddress, Role, State};
use crate::swim::delegate::Contact;
use crate::swim::detector::Detector;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Facts, State as MemberState};
use crate::swim::{Context, SyncReason};
use crate::wire::ext::DialBack;
use crate::wire::message::{Ping, PushPull, StreamMessage};
use crate::wire::{INSIDE, has_tag};

/// The time for which a restarted member repeats a failed check of the address at which it is listed. So a short fault
/// during a restart changes nothing.
const DOUBT: Duration = Duration::from_secs(10);

/// A longer pause of this process counts as a sleep.
const SLEEP: Duration = Duration::from_secs(2);

impl Address {
    /// Makes this node watch its address, even if it uses no gateway.
    pub fn begin_watch(&mut self, cx: &mut Context<'_>) {
        self.candidates.begin(cx);
        if self.role == Role::Static {
            self.role = Role::Local;
        }
    }

    /// Notes that this node takes guests.
    pub(crate) fn note_gateway_role(&mut self) {
        self.is_gateway = true;
    }

    /// Takes the current addresses of the host. Returns true if one has appeared or vanished, or got its route.
    pub fn handle_addresses(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        list: Vec<LocalAddress>,
        is_encrypted: bool,
    ) -> bool {
        let is_first = !self.candidates.is_listed();
        self.begin_watch(cx);
        // DHCP clients add the routes after the address.
        let awaits_route = !self.candidates.has_route() && self.changed.is_some_and(|at| cx.now < at + GRACE);
        let has_changed = self.candidates.update(cx.now, list, is_encrypted);
        if is_first && self.role != Role::Guest {
            if cx.config.facts.addr.ip().is_unspecified() {
                self.enter(State::Waiting, Reason::Start);
            } else if self.state == State::Direct && self.candidates.has_choice() {
                self.enter(State::Checking { is_silent: false }, Reason::Start);
            }
        }
        if has_changed {
            detector.move_notices.note_addresses(|addr| self.is_local(addr));
            self.changed = Some(cx.now);
            self.holds = Holds::default();
            self.retest = Retest::after(cx.now, Duration::ZERO);
            self.watch.hurry();
            self.cancel_check(cx);
            if let Some(via) = &mut self.via {
                via.hurry(cx);
            }
        }
        self.step(cx, detector);
        has_changed || awaits_route && self.candidates.has_route()
    }

    /// Notes the targets of a join. The route to them orders the candidates.
    pub fn note_join(&mut self, cx: &Context<'_>, targets: &[Contact]) {
        self.candidates.begin(cx);
        let mut others = targets.iter().filter(|seed| !self.candidates.is_own(seed.addr));
        if let Some(seed) = others.next().or(targets.first()) {
            let peer = if self.is_tested {
                self.watch.contact()
            } else {
                None
            };
            self.candidates.aim_at(peer.unwrap_or(seed.addr), true);
        }
    }

    /// Notes that this process has not run for a while. The host may be in another network now.
    pub fn note_pause(&mut self, cx: &mut Context<'_>, detector: &Detector, pause: Duration) {
        if self.role != Role::Static && pause > SLEEP {
            self.watch.restart(cx, incarnation(detector));
            // A dial-back that this process has slept through says nothing.
            self.cancel_check(cx);
            self.retest.at = self.retest.at.min(cx.now + DOUBT);
            self.wake_at(cx, cx.now);
        }
    }

    /// Notes that a member has declared this node failed.
    pub fn note_failure(&mut self, cx: &Context<'_>, incarnation: u32) {
        self.watch.note_failure(cx.now, incarnation);
    }

    /// Notes a ping. Members send their pings to the address that they list.
    pub fn note_ping(&mut self, cx: &mut Context<'_>, detector: &mut Detector, ping: &Ping<'_>) {
        if self.role == Role::Static || !cx.is_me(ping.node) || cx.is_me(ping.source_node) {
            return;
        }
        let is_witness = match self.witnesses(cx) {
            // The sender may list another address of this host. Only an ack surely comes to the announced one.
            _ if self.relay().is_none() && self.candidates.is_unproven_off_route() => false,
            Witnesses::All => true,
            witnesses => {
                let sender = detector.members().by_name(ping.source_node);
                sender.is_none_or(|sender| witnesses.include(&sender.facts))
            }
        };
        self.note_sign(cx, detector, is_witness);
    }

    /// Notes the ack of a ping to `target`, which is `None` for a witness.
    pub fn note_ack(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        target: Option<&Facts>,
    ) {
        if self.role == Role::Static {
            return;
        }
        let is_witness = match self.witnesses(cx) {
            Witnesses::All => true,
            // An ack that another guest has relayed proves as little as that guest's own.
            witnesses @ Witnesses::Beyond(_) => {
                target.is_none_or(|target| witnesses.include(target) && target.socket() == from)
            }
            // A stateful firewall lets acks in.
            Witnesses::NoGateways => false,
        };
        self.note_sign(cx, detector, is_witness);
    }

    fn note_sign(&mut self, cx: &mut Context<'_>, detector: &mut Detector, is_witness: bool) {
        self.has_met = true;
        let has_vanished = self.relay().is_none() && self.candidates.vanished().is_some();
        let has_inside = || {
            detector
                .members()
                .own()
                .is_some_and(|me| has_tag(&me.facts.meta, INSIDE))
        };
        if has_vanished && (self.candidates.is_replaced() || has_inside()) {
            // The packet was under way, or has come to the inside address.
            return;
        }
        if !is_witness {
            self.watch.note_heard(cx.now);
            return;
        }
        match self.state {
            // The hole that the last run has left in a firewall soon closes, so the check goes on.
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => return,
            State::Unreachable { .. } => self.resume(cx, detector, Reason::Contact),
            State::Direct | State::Relayed => {}
        }
        self.watch.note_proof(cx);
        if !self.is_tested && (self.candidates.has_choice() || self.candidates.fallback_from().is_some()) {
            // The member may have sent it to another address of this host, which was announced before.
            return;
        }
        if self.relay().is_none() {
            self.candidates.note_proof();
            self.via = None;
        }
        self.is_tested = true;
        if !matches!(self.check, Some((Goal::Return, _))) {
            self.cancel_check(cx);
        }
    }

    pub fn note_echo(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        seq_no: u32,
    ) {
        if let Some((_, check)) = &mut self.check {
            check.note_echo(seq_no, from);
            self.step(cx, detector);
        }
    }

    /// The answer to a gateway that dials this node, if this node has asked for that.
    pub fn recognise(&self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        self.check.as_ref()?.1.recognise(dial_back)
    }

    /// Takes a gateway's answer to a request for a dial-back, or `None` if the gateway is silent.
    pub fn note_dial_back(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        (gateway, id): (SocketAddr, u64),
        answer: Option<&StreamMessage<'_>>,
    ) {
        if let Some((_, check)) = &mut self.check {
            check.note_answer(cx.now, gateway, id, answer);
            self.step(cx, detector);
        }
    }

    /// Returns true if [`Address::note_visitor`] would look for this node's entry in a peer's list.
    pub fn needs_full_list(&self) -> bool {
        self.role != Role::Static && !self.is_tested && self.relay().is_none()
    }

    /// Notes that a host has reached this node at some address. If the announced one has vanished and no member can be
    /// asked to test another, the route to that host decides. A withdrawn node never finds out that its members are down.
    pub(crate) fn note_caller(&mut self, cx: &mut Context<'_>, from: SocketAddr) {
        let is_stranded = matches!(self.state, State::Unreachable { .. })
            && self.via.is_none()
            && self.candidates.vanished().is_some()
            && self.watch.fresh_contact(cx).is_none();
        if is_stranded && !self.is_testing() && !self.candidates.is_on_host(from) {
            self.plan(cx, Goal::Repair, Survey::without_list(from, Vec::new()));
        }
    }

    /// Notes that a peer has sent its member list on a stream that it has opened. So it reaches this host, though perhaps
    /// at another address than the announced one. Returns false if the peer must get no answer yet.
    pub fn note_visitor(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        list: &PushPull<'_>,
    ) -> bool {
        self.note_caller(cx, from);
        if self.role == Role::Static || list.nodes.is_empty() || self.relay().is_some() {
            return true;
        }
        self.candidates.begin(cx);
        let own = cx.config.facts.socket();
        self.has_met |= list.nodes.iter().any(|node| !cx.is_me(node.name));
        if let State::Unreachable { .. } = self.state {
            if self.candidates.vanished().is_none() && self.holds.weigh(cx.now, own, Evidence::Reached) {
                self.holds.place(cx.now, own, Evidence::Reached);
                self.resume(cx, detector, Reason::Contact);
            }
            return true;
        }
        if self.is_tested {
            return true;
        }
        let mut survey = Survey::of(cx, SocketAddr::new(from.ip(), own.port()), list);
        survey.gateways.clear();
        let listed = survey.listing.map(|listing| listing.addr);
        // The answer would move this node away from the address that the last run has found to be better.
        let must_wait =
            self.state != State::Direct && listed.is_some_and(|at| at != own && self.is_local(at));
        if self.state != State::Direct && !must_wait {
            self.cancel_check(cx);
            self.enter(State::Direct, Reason::Contact);
            self.watch.restart(cx, incarnation(detector));
        }
        if !self.is_local(survey.peer) {
            self.watch.guess_contact(survey.peer);
        }
        if survey.has_others && !self.is_testing() {
            self.plan_first(cx, detector, survey);
        }
        self.step(cx, detector);
        !must_wait
    }

    /// Takes the member list of a peer that this node has dialled. With `is_merged`, the peer has got this node's list.
    pub fn note_list(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        (peer, is_merged): (SocketAddr, bool),
        list: &PushPull<'_>,
    ) {
        if self.role == Role::Static {
            return;
        }
        self.candidates.begin(cx);
        if is_merged {
            self.has_met |= !self.candidates.is_own(peer);
            detector.correct_listing(cx, peer, list);
        }
        let mut own = list.nodes.iter().filter(|node| cx.is_me(node.name));
        if let Some(node) = own.find(|node| node.state == MemberState::Dead.code()) {
            self.watch.note_failure(cx.now, node.incarnation);
        }
        let is_first = match self.state {
            State::Allocating { .. } => return,
            State::Waiting | State::Checking { .. } => true,
            State::Direct => !self.is_tested,
            State::Relayed | State::Unreachable { .. } => false,
        };
        if is_first && !self.is_local(peer) {
            self.watch.note_contact(cx.now, peer);
        }
        let is_in_trouble = self.is_unreachable() || self.watch.is_quiet(cx) || self.is_renumbered();
        if !is_first && !is_in_trouble || is_first && self.is_testing() {
            return;
        }
        let mut survey = Survey::of(cx, peer, list);
        if self.role == Role::Local {
            survey.gateways.clear();
        }
        if self.candidates.is_own(peer) {
            // A seed is another address of this host.
            if let State::Checking { .. } = self.state {
                self.enter(State::Direct, Reason::Contact);
            } else if self.state == State::Waiting {
                self.refuse_joins(cx, detector);
            }
        } else if is_first {
            if !is_merged && self.state == State::Direct && survey.misses_me() {
                sync(cx, detector.members(), SyncReason::NotListed, Peer::At(peer));
            }
            self.plan_first(cx, detector, survey);
        } else if is_merged || self.is_unreachable() || !is_foreign(cx, detector.members(), list) {
            // A foreign list is no sign of a fault, but its sender can help an unreachable node to test an address.
            self.judge(cx, detector, survey, is_merged);
        }
        self.step(cx, detector);
    }

    fn plan_first(&mut self, cx: &mut Context<'_>, detector: &Detector, survey: Survey) {
        let own = cx.config.facts.socket();
        let is_listed_here = survey.listing.is_some_and(|listing| listing.addr == own);
        let doubt = if is_listed_here { DOUBT } else { Duration::ZERO };
        self.watch.restart(cx, incarnation(detector));
        self.plan(
            cx,
            Goal::First {
                doubt_until: cx.now + doubt,
            },
            survey,
        );
    }

    /// Lets a test begin after the caller has seen the new route target.
    pub(super) fn plan(&mut self, cx: &mut Context<'_>, goal: Goal, mut survey: Survey) {
        let mut target = survey.peer;
        if self.doubts_guests() && self.candidates.is_on_host(target) {
            // The peer is a guest of this gateway, so neither its echo nor the route to its port tells anything.
            survey.witnesses.retain(|witness| *witness != target);
            let other = survey.witnesses.first().copied();
            target = other.or(self.candidates.target()).unwrap_or(target);
        }
        self.candidates.aim_at(target, false);
        self.planned = Some((goal, survey));
        self.wake_at(cx, cx.now);
    }
}
