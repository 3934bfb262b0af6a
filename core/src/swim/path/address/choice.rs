//! The decisions of the state machine: when this node tests, moves, or admits that no member reaches it.

use std::net::SocketAddr;

use tracing::{info, warn};

use super::candidates::GRACE;
use super::check::{Check, Evidence, Standard};
use super::retest::Retest;
use super::survey::Survey;
use super::transition::{Reason, incarnation};
use super::watch::{Witnesses, interval};
use super::{Address, Goal, Obstacle, Role, State};
use crate::swim::detector::Detector;
use crate::swim::exchange::joins::{JoinMode, port_timeout};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Record, State as MemberState};
use crate::swim::path::client::{Home, Via};
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::time::Time;
use crate::wire::{GUEST, has_tag};

/// Members accept a new address one probe timeout after they hear of it. After this many, nothing goes to the old one.
const CATCH_UP: u32 = 3;

/// The probe timeouts that a silent gateway gets to answer after a member has. A partition may have just ended.
const LAST_CHANCE: u32 = 2;

/// The probe intervals after a change of the host's addresses in which an unreachable node searches at the full rate.
const SEARCH: u32 = 10;

impl Address {
    /// Handles the timer of this state machine.
    pub fn handle_timer(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        if let Some((goal, survey)) = self.planned.take() {
            self.begin_test(cx, goal, survey);
        }
        self.step(cx, detector);
    }

    /// Takes the steps that are due. Call this once in each probe interval, and after an input that may decide.
    pub fn step(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let has_left = detector
            .members()
            .own()
            .is_none_or(|me| me.state == MemberState::Left);
        if self.role == Role::Static || has_left && self.join_mode() == JoinMode::Open {
            return;
        }
        self.follow_host(cx, detector);
        self.continue_test(cx, detector);
        self.catch_up(cx, detector);
        match self.state {
            State::Allocating { until: Some(until) } if until <= cx.now => {
                self.give_up_allocating(cx, detector)
            }
            State::Allocating { until: Some(until) } => self.wake_at(cx, until),
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => {}
            State::Direct | State::Relayed if !self.has_met || self.next.is_some() => {}
            State::Direct | State::Relayed => self.observe(cx, detector),
            State::Unreachable { obstacle, tell_at } => self.search(cx, detector, obstacle, tell_at),
        }
        detector.continue_joins(cx, self.join_mode());
    }

    /// Call this when the node has announced the result of [`Address::take_home`].
    pub fn note_announced(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let was_member = matches!(self.state, State::Direct | State::Unreachable { .. });
        if self.has_met {
            let at = cx.now + cx.config.profile.probe_timeout * CATCH_UP;
            self.catch_up = Some(at);
            self.wake_at(cx, at);
        }
        if self.state != State::Relayed {
            self.retest = Retest::after(cx.now, self.retest_pauses(cx).0);
        }
        if self.relay().is_some() {
            self.cancel_check(cx);
            self.enter(State::Relayed, Reason::Port);
        }
        self.watch.restart(cx, incarnation(detector));
        if was_member && self.has_met {
            let peer = self.watch.fresh_contact(cx);
            sync(cx, detector.members(), SyncReason::Moved, peer.into());
        }
        detector.release_joins(cx, self.join_mode());
    }

    /// Starts a push/pull after a move. Guests that fail over together tell each other at the ports that they have lost.
    fn catch_up(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        match self.catch_up {
            Some(at) if cx.now < at => self.wake_at(cx, at),
            Some(_) => {
                self.catch_up = None;
                // A random member may be the gateway that has failed, or one of its guests.
                let gateway = self.relay().and_then(Via::gateway);
                let peer = gateway.or(self.watch.fresh_contact(cx));
                sync(cx, detector.members(), SyncReason::Moved, peer.into());
            }
            None => {}
        }
    }

    pub(super) fn wake_at(&self, cx: &mut Context<'_>, at: Time) {
        cx.timers.set_earliest(at.max(cx.now), Timer::Address);
    }

    /// Returns true if the announced address has a successor on its interface.
    pub(super) fn is_renumbered(&self) -> bool {
        self.relay().is_none() && self.candidates.is_replaced()
    }

    /// Returns true if the announced address is off the route and no packet has come to it, as with `docker0` after a first
    /// test without any answer. One list that misses this node then counts, because further ones can take minutes.
    fn is_bad_guess(&self) -> bool {
        self.relay().is_none() && self.candidates.is_unproven_off_route() && self.watch.confirmed().is_none()
    }

    /// Returns true if the announced address is a port of a gateway that does not answer.
    fn is_port_lost(&self) -> bool {
        self.relay().is_some_and(|via| !via.is_ready())
    }

    /// Follows the host's addresses where no test is needed, or nobody can test.
    fn follow_host(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let vanished = self.candidates.vanished();
        if self.role == Role::Guest || self.relay().is_some() {
            if let Some(home) = self.candidates.for_guest() {
                self.candidates.choose(cx.now, home);
            }
            return;
        }
        if !self.is_tested
            && self.via.is_none()
            && let Some(first) = self.candidates.way_back()
        {
            self.cancel_check(cx);
            self.take(cx, detector, first, Reason::Untested);
            return;
        }
        let is_starting = matches!(self.state, State::Waiting | State::Checking { .. });
        if !is_starting && vanished.is_none() || self.is_testing() || self.via.is_some() {
            return;
        }
        let Some(home) = self.candidates.untested() else {
            return;
        };
        let members = detector.members();
        let can_test = |record: &Record| {
            !record.state.is_gone() && !cx.is_me(&record.facts.name) && !has_tag(&record.facts.meta, GUEST)
        };
        if Some(home) == self.candidates.own() || members.iter().any(can_test) {
            return;
        }
        if let Some(vanished) = vanished
            && !is_starting
            && !self.is_renumbered()
            && cx.now < vanished + GRACE
        {
            self.wake_at(cx, vanished + GRACE);
            return;
        }
        self.take(cx, detector, home, Reason::Untested);
    }

    /// Watches an address that has worked so far.
    fn observe(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let witnesses = self.witnesses(cx);
        let has_witness = self.watch.ping(cx, detector.members(), witnesses);
        let is_deaf = self.watch.is_deaf(cx);
        let is_doubtful = self.watch.is_quiet(cx) && (has_witness || is_deaf || self.watch.misses() > 0);
        if is_doubtful || self.is_renumbered() {
            let has_vanished = self.relay().is_none() && self.candidates.vanished().is_some();
            if has_vanished && is_deaf && has_witness {
                self.withdraw(cx, detector, Obstacle::Vanished);
            }
            if let Some(next) = self.watch.read_list(cx, detector.members(), witnesses, false) {
                self.wake_at(cx, next);
            }
        }
        // A fallback that few members reach is in doubt most of the time.
        if !is_doubtful || self.state == State::Direct {
            self.plan_retest(cx, detector);
        }
    }

    /// Looks for an address while no member reaches this node.
    fn search(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        obstacle: Obstacle,
        tell_at: Option<Time>,
    ) {
        let is_back = match obstacle {
            Obstacle::Vanished => self.candidates.vanished().is_none(),
            Obstacle::GatewayDown => self.relay().is_some_and(Via::is_ready),
            _ => false,
        };
        if is_back && self.next.is_none() {
            self.resume(cx, detector, Reason::Contact);
            return;
        }
        match tell_at {
            Some(at) if cx.now < at => self.wake_at(cx, at),
            Some(_) => {
                let reason = self.or_public(obstacle);
                warn!(target: "memberlist", "No member can reach this host at {}: {reason}", cx.config.facts.socket());
                let tell_at = None;
                self.enter(State::Unreachable { obstacle, tell_at }, Reason::Failed);
            }
            None => {}
        }
        let is_settled = self
            .changed
            .is_none_or(|at| cx.now.since(at) > interval(cx) * SEARCH);
        let is_patient = tell_at.is_none() && is_settled;
        let witnesses = self.witnesses(cx);
        let next = self
            .watch
            .read_list(cx, detector.members(), witnesses, is_patient);
        self.wake_at(cx, next.unwrap_or(cx.now + GRACE));
    }

    /// Weighs a member list that was read because the address may have failed.
    pub(super) fn judge(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        survey: Survey,
        is_merged: bool,
    ) {
        let witnesses = self.witnesses(cx);
        let is_witness = match witnesses {
            Witnesses::All => true,
            Witnesses::Beyond(gateway) => survey.peer.ip() != gateway,
            Witnesses::NoGateways => {
                let mut members = detector.members().iter();
                members.any(|record| record.facts.socket() == survey.peer && witnesses.include(&record.facts))
            }
        };
        let has_lost_all = self.watch.is_deaf(cx) || self.is_unreachable() || self.is_renumbered();
        if !is_witness && !self.watch.lacks_witness() && (self.relay().is_some() || !has_lost_all) {
            return;
        }
        if !is_witness && !has_lost_all {
            self.watch.forget_misses();
            return;
        }
        if is_witness {
            self.watch.note_contact(cx.now, survey.peer);
        }
        // Hosts that all announce the same container bridge withdraw one by one, and leave the last one without a list.
        let is_last =
            !survey.has_others && self.candidates.forbidden().is_some() && self.watch.confirmed().is_none();
        let is_missed = survey.misses_me() || is_last || witnesses == Witnesses::NoGateways && is_witness;
        // Members may list a guest as alive for minutes after its gateway has failed, because it refutes over TCP.
        let is_port_lost = self.is_port_lost();
        let is_news = (is_missed || is_port_lost) && self.watch.note_miss(cx);
        if is_news && is_missed {
            detector.liveness.accusations.add(cx.now, None);
        }
        if is_news && self.watch.misses() == 1 && !is_merged && !is_port_lost && !self.is_unreachable() {
            // After a partition, a refutation is all that is needed.
            sync(
                cx,
                detector.members(),
                SyncReason::NotListed,
                Peer::At(survey.peer),
            );
        }
        if let Some(via) = self.via.as_mut().filter(|via| !via.is_waiting()) {
            via.offer(cx, &survey.gateways);
            if is_witness && self.watch.note_list(cx) && self.leave_gateway(cx, &survey) {
                return;
            }
        }
        let is_dead_port = is_port_lost && self.watch.misses() >= 2;
        if is_dead_port && (survey.lists_failed() || self.watch.has_verdict()) {
            self.withdraw(cx, detector, Obstacle::GatewayDown);
        }
        let has_changed =
            self.relay().is_none() && self.changed.is_some_and(|at| at + GRACE > self.watch.proof());
        let has_failed = self.watch.has_verdict() || self.is_unreachable() || self.is_renumbered();
        let is_suspect = is_missed && (has_changed || self.is_bad_guess());
        if !self.is_testing() && (has_failed || is_port_lost || is_suspect) {
            self.plan(cx, Goal::Repair, survey);
        }
    }

    /// Goes to the spare gateway if the one in use answers this node, but not the members. Returns true if it has.
    fn leave_gateway(&mut self, cx: &mut Context<'_>, survey: &Survey) -> bool {
        let Some(via) = self.via.as_mut().filter(|via| via.is_ready()) else {
            return false;
        };
        let spare = via
            .ready_spare()
            .filter(|(spare, _)| survey.gateways.contains(spare));
        let is_free = spare.is_some_and(|(spare, _)| self.holds.weigh(cx.now, spare, Evidence::Reached));
        if is_free && let Some(left) = via.gateway() {
            self.holds.place(cx.now, left, Evidence::Reached);
            return via.leave(cx, "answers, but no other host can reach this host through it");
        }
        false
    }

    fn begin_test(&mut self, cx: &mut Context<'_>, goal: Goal, mut survey: Survey) {
        let mut homes = match self.role {
            Role::Guest => Vec::new(),
            _ if goal == Goal::Return && self.relay().is_none() => Vec::from_iter(self.candidates.way_back()),
            _ => self.candidates.to_test(),
        };
        let is_first = matches!(goal, Goal::First { .. });
        if is_first && survey.gateways.is_empty() && self.candidates.vanished().is_none() {
            // Without a gateway, only the source of the route can do better.
            let own = self.candidates.own();
            let routed = self.candidates.routed();
            homes.retain(|home| routed.is_some() && routed != own && [own, routed].contains(&Some(*home)));
        }
        if let Some(gateway) = self.relay().filter(|via| !via.is_ready()).and_then(Via::gateway) {
            survey.gateways.retain(|listed| *listed != gateway);
        }
        let standard = |(addr, port): Home| match survey.listing {
            _ if goal == Goal::Return => Standard::All,
            Some(listing) if is_first && listing.addr == addr.socket(port) => Standard::One,
            None if is_first && cx.config.incarnation > 1 => Standard::OneAndEcho,
            _ => Standard::Answering,
        };
        let homes = homes.into_iter().map(|home| (home, standard(home))).collect();
        let mut check = Check::begin(cx, survey, homes);
        if goal == Goal::Repair {
            check.begin_echo(cx.now);
        }
        self.check = Some((goal, check));
    }

    fn continue_test(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        // A sleep restarts the watch, but the time for which the address has been gone still counts.
        let vanished = self.candidates.vanished();
        let is_long_gone = self.relay().is_none() && vanished.is_some_and(|since| since + GRACE <= cx.now);
        let is_urgent = self.is_renumbered() || self.watch.has_verdict() || is_long_gone;
        let last_chance = cx.config.profile.probe_timeout * if self.is_port_lost() { LAST_CHANCE } else { 0 };
        let last_sign = match self.witnesses(cx) {
            // Guests in one network go on hearing each other without any gateway.
            Witnesses::Beyond(_) => self.watch.proof(),
            Witnesses::All | Witnesses::NoGateways => self.watch.heard(),
        };
        let Some((goal, check)) = &mut self.check else {
            return;
        };
        if !check.is_over() {
            check.tick(cx, &self.candidates);
        }
        let earliest = match goal {
            Goal::Repair if !is_urgent => (last_sign + GRACE).max(check.begun + last_chance),
            _ => cx.now,
        };
        if !check.is_over() {
            if let Some(at) = check.deadline() {
                self.wake_at(cx, at);
            }
        } else if cx.now < earliest {
            self.wake_at(cx, earliest);
        } else if let Some((goal, check)) = self.check.take() {
            check.close(cx);
            match goal {
                Goal::First { doubt_until } => self.end_first_test(cx, detector, check, doubt_until),
                Goal::Repair => self.repair(cx, detector, &check),
                Goal::Return => self.end_retest(cx, detector, &check),
            }
        }
    }

    fn end_first_test(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        check: Check,
        doubt_until: Time,
    ) {
        if let Some(home) = check.best(Evidence::Reached) {
            self.take(cx, detector, home, Reason::Tested);
            return;
        }
        let by_route = if self.doubts_guests() {
            self.candidates.routed()
        } else {
            None
        };
        if self.state == State::Direct
            && by_route.is_none()
            && self.watch.confirmed().is_some()
            && check.best(Evidence::Echoed).is_none()
        {
            // Members reach this node, whatever the gateways say.
            self.enter(State::Direct, Reason::Tested);
            return;
        }
        if check.is_refused() && cx.now < doubt_until {
            self.plan(cx, Goal::First { doubt_until }, check.survey);
            return;
        }
        let has_no_address = self.candidates.to_test().is_empty();
        let gateways = check.gateways();
        if let Some(gateway) = gateways.first()
            && (check.is_refused() || has_no_address)
        {
            warn!(target: "memberlist", "The gateway {gateway} cannot reach this host at {} (NAT or firewall), so \
                this host becomes its guest (disable with -via=none)", cx.config.facts.socket());
            self.via.get_or_insert_with(|| Via::new(cx)).offer(cx, &gateways);
            let until = Some(cx.now + port_timeout(cx));
            match self.state {
                State::Direct => self.enter(State::Direct, Reason::Tested),
                _ => self.enter(State::Allocating { until }, Reason::Tested),
            };
            return;
        }
        if !gateways.is_empty() {
            info!(target: "memberlist", "No gateway answered the connectivity check, so this host joins without a \
                gateway");
        }
        match check
            .best(Evidence::Echoed)
            .or(by_route)
            .or(self.candidates.to_test().first().copied())
        {
            Some(home) => self.take(cx, detector, home, Reason::Tested),
            None if self.state == State::Waiting => self.refuse_joins(cx, detector),
            None => _ = self.enter(State::Direct, Reason::Tested),
        }
    }

    pub(super) fn refuse_joins(&self, cx: &mut Context<'_>, detector: &mut Detector) {
        let reason = format!(
            "no member can reach this host: {}",
            self.or_public(Obstacle::NoAddress)
        );
        detector.refuse_joins(cx, &reason);
    }

    fn give_up_allocating(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        if let Some(gateway) = self.via.take().and_then(|via| via.gateway()) {
            warn!(target: "memberlist", "The gateway {gateway} did not allocate a port for this host, so this host \
                joins without a gateway");
        }
        match self.candidates.to_test().first() {
            Some(&home) => self.take(cx, detector, home, Reason::NoPort),
            None if cx.config.facts.addr.ip().is_unspecified() => {
                self.enter(State::Waiting, Reason::NoPort);
                self.refuse_joins(cx, detector);
            }
            None => _ = self.enter(State::Direct, Reason::NoPort),
        }
    }

    /// Replaces an address that has failed: by a local one that gateways reach, a port, a local one that members echo, or
    /// the source of the route, in this order.
    fn repair(&mut self, cx: &mut Context<'_>, detector: &mut Detector, check: &Check) {
        let now = cx.now;
        let own = cx.config.facts.socket();
        let is_fresh_verdict = self.watch.has_verdict() && !self.is_unreachable();
        let is_misleading = is_fresh_verdict && self.witnesses(cx) == Witnesses::NoGateways;
        let mut usable = Vec::new();
        for ((addr, port), evidence) in check.results() {
            if is_misleading && addr.socket(port) == own {
                self.holds.renew(now, own, evidence);
            }
            if self.holds.weigh(now, addr.socket(port), evidence) {
                usable.push(((addr, port), evidence));
            }
        }
        let with = |wanted| usable.iter().copied().find(|(_, evidence)| *evidence == wanted);
        let gateways = check.gateways();
        let asks_for_port = self.role == Role::Any && self.via.is_none() && !gateways.is_empty();
        let routed = self
            .candidates
            .routed()
            .filter(|(addr, port)| addr.socket(*port) != own);
        let by_route = usable.iter().copied().find(|(home, _)| Some(*home) == routed);
        let trusts_route = self.via.is_none() && !check.is_refused();
        let by_route = if trusts_route { by_route } else { None };
        let has_failed = self.watch.has_verdict() || self.is_unreachable() || self.is_renumbered();
        // The gateway answers again, or another one may still take over.
        let expects_port = self
            .relay()
            .is_some_and(|via| via.is_ready() || !gateways.is_empty())
            && !has_failed;
        let weak = if asks_for_port || expects_port {
            None
        } else {
            with(Evidence::Echoed).or(by_route)
        };
        if let Some(((addr, port), evidence)) = with(Evidence::Reached).or(weak) {
            if has_failed || evidence != Evidence::None || self.is_bad_guess() {
                self.holds.place(now, addr.socket(port), evidence);
                self.take(cx, detector, (addr, port), Reason::Failed);
            }
            return;
        }
        if asks_for_port && (has_failed || check.is_refused()) {
            warn!(target: "memberlist", "Members cannot reach this host at {own} (NAT or firewall), so it becomes \
                the guest of a gateway (disable with -via=none)");
            self.via.insert(Via::new(cx)).offer(cx, &gateways);
            return;
        }
        if let Some(via) = self.via.as_mut().filter(|via| via.is_waiting()) {
            via.offer(cx, &gateways);
        }
        if has_failed && !self.retry_port(cx, detector, &gateways, is_fresh_verdict) {
            let obstacle = match &self.via {
                Some(via) if via.is_waiting() => Obstacle::NoPort,
                Some(via) if via.is_ready() => Obstacle::GatewayIsolated,
                Some(_) => Obstacle::GatewayDown,
                None if self.candidates.vanished().is_some() => Obstacle::Vanished,
                None => Obstacle::Blocked,
            };
            self.withdraw(cx, detector, obstacle);
        }
    }

    /// Announces the same port again once members list its gateway as alive. Returns true if it has.
    fn retry_port(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        live: &[SocketAddr],
        is_fresh_verdict: bool,
    ) -> bool {
        let Some((via, gateway)) = self.relay().and_then(|via| Some((via, via.gateway()?))) else {
            return false;
        };
        let is_listed = live.iter().any(|live| live.ip() == cx.config.facts.addr.ip());
        let evidence = if via.is_ready() && is_listed {
            Evidence::Reached
        } else {
            Evidence::None
        };
        let is_free = self.holds.weigh(cx.now, gateway, evidence) && evidence == Evidence::Reached;
        if is_free {
            self.holds.place(cx.now, gateway, evidence);
        }
        if is_free && !is_fresh_verdict {
            self.resume(cx, detector, Reason::Contact);
        }
        is_free && !is_fresh_verdict
    }
}
