//! The decisions of the address state machine: when this node tests its addresses, switches to another one,
//! or considers itself unreachable.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::SocketAddr;
use std::time::Duration;

use tracing::{info, warn};

use super::candidates::FAILOVER_GRACE;
use super::check::{ConnectivityCheck, Evidence, Quorum};
use super::retest::RetestSchedule;
use super::survey::MemberListSummary;
use super::transition::TransitionReason;
use super::watch::{Witnesses, monitor_interval};
use super::{AddressPolicy, AddressSelector, CheckGoal, Obstacle, State};
use crate::swim::detector::Detector;
use crate::swim::exchange::joins::{JoinMode, port_timeout};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Record, State as MemberState};
use crate::swim::path::guest::{AnnouncedAddr, GuestAllocations};
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::time::Time;
use crate::wire::{GUEST, has_tag};

/// The number of probe timeouts after a move at which a push/pull fetches missed updates. Members accept a
/// new address one probe timeout after they learn of it, so by then nothing is sent to the old one.
const CATCH_UP_PROBE_TIMEOUTS: u32 = 3;

/// The number of probe timeouts in which a silent gateway may still answer after a member has answered,
/// because a network partition may have just ended.
const GATEWAY_GRACE_PROBE_TIMEOUTS: u32 = 2;

/// For this many probe intervals after the host's addresses change, an unreachable node reads member lists at
/// the full rate.
const FAST_SEARCH_PROBE_INTERVALS: u32 = 10;

impl AddressSelector {
    /// Starts the planned connectivity check, if any, and advances the state machine.
    pub fn handle_timer(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        if let Some((goal, survey)) = self.planned_check.take() {
            self.begin_address_test(cx, goal, survey);
        }
        self.step(cx, detector);
    }

    /// Advances the state machine. Call this once in each probe interval, and after any input that may change
    /// a decision.
    pub fn step(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let has_left = detector
            .members()
            .own()
            .is_none_or(|me| me.state == MemberState::Left);
        if self.policy == AddressPolicy::Static || has_left && self.join_mode() == JoinMode::Open {
            return;
        }

        self.switch_address_without_test(cx, detector);
        self.continue_address_test(cx, detector);
        self.sync_after_move(cx, detector);

        match self.state {
            State::Allocating { until: Some(until) } if until <= cx.now => {
                self.give_up_allocating(cx, detector)
            }
            State::Allocating { until: Some(until) } => self.wake_at(cx, until),
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => {}
            State::Direct | State::Relayed
                if !self.has_contacted_member || self.pending_address.is_some() => {}
            State::Direct | State::Relayed => self.monitor_address(cx, detector),
            State::Unreachable { obstacle, tell_at } => {
                self.search_while_unreachable(cx, detector, obstacle, tell_at)
            }
        }

        detector.update_join_mode(cx, self.join_mode());
    }

    /// Completes a move: restarts the monitoring, starts a push/pull and releases waiting joins. Call this
    /// when the node has announced the result of [`AddressSelector::take_new_address`].
    pub fn note_address_announced(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let was_member = matches!(self.state, State::Direct | State::Unreachable { .. });
        if self.has_contacted_member {
            let at = cx.now + cx.config.profile.probe_timeout * CATCH_UP_PROBE_TIMEOUTS;
            self.catch_up_at = Some(at);
            self.wake_at(cx, at);
        }

        if self.state != State::Relayed {
            self.retest_schedule = RetestSchedule::due_after(cx.now, self.retest_intervals(cx).0);
        }
        if self.active_gateway_allocations().is_some() {
            self.cancel_check(cx);
            self.enter_state(State::Relayed, TransitionReason::Port);
        }
        self.monitor.restart(cx, detector.members().own_incarnation());

        if was_member && self.has_contacted_member {
            let peer = self.monitor.recent_peer(cx);
            sync(cx, detector.members(), SyncReason::Moved, peer.into());
        }
        detector.resume_joins(cx, self.join_mode());
    }

    /// Starts the delayed push/pull after a move, if it is due. Guests that fail over together send their new
    /// addresses to each other's old ports, so those updates are lost.
    fn sync_after_move(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        match self.catch_up_at {
            Some(at) if cx.now < at => self.wake_at(cx, at),
            Some(_) => {
                self.catch_up_at = None;
                // A random member may be the gateway that has failed, or one of its guests.
                let gateway = self
                    .active_gateway_allocations()
                    .and_then(GuestAllocations::gateway);
                let peer = gateway.or(self.monitor.recent_peer(cx));
                sync(cx, detector.members(), SyncReason::Moved, peer.into());
            }
            None => {}
        }
    }

    pub(super) fn wake_at(&self, cx: &mut Context<'_>, at: Time) {
        cx.timers.set_earliest(at.max(cx.now), Timer::Address);
    }

    /// Returns true if the announced address has vanished, and a new DHCP lease or the first choice can
    /// replace it.
    pub(super) fn is_address_superseded(&self) -> bool {
        self.active_gateway_allocations().is_none() && self.candidates.has_replacement_address()
    }

    /// Returns true if the announced address is not the source of the route and no packet has ever reached
    /// it, as with `docker0` after a first test without any answer. One member list that lacks this node then
    /// suffices for a move, because further lists can take minutes.
    fn is_unreached_off_route_address(&self) -> bool {
        self.active_gateway_allocations().is_none()
            && self.candidates.is_unproven_off_route()
            && self.monitor.confirmed_at().is_none()
    }

    /// Returns true if the announced address is a port of a gateway that does not answer.
    fn is_gateway_silent(&self) -> bool {
        self.active_gateway_allocations()
            .is_some_and(|via| !via.is_gateway_answering())
    }

    /// Switches between the host's addresses without a test, where none is needed or no member could run one.
    fn switch_address_without_test(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let vanished = self.candidates.vanished_at();
        if self.policy == AddressPolicy::Guest || self.active_gateway_allocations().is_some() {
            if let Some(home) = self.candidates.better_guest_tag_address() {
                self.candidates.choose(cx.now, home);
            }
            return;
        }

        if !self.is_tested
            && self.gateway_client.is_none()
            && let Some(first) = self.candidates.better_address()
        {
            self.cancel_check(cx);
            self.switch_to(cx, detector, first, TransitionReason::Untested);
            return;
        }

        let is_starting = matches!(self.state, State::Waiting | State::Checking { .. });
        if !is_starting && vanished.is_none() || self.is_testing() || self.gateway_client.is_some() {
            return;
        }
        let Some(home) = self.candidates.best_untested_address() else {
            return;
        };

        let members = detector.members();
        let can_test = |record: &Record| !cx.is_me(&record.facts.name) && !has_tag(&record.facts.meta, GUEST);
        if Some(home) == self.candidates.chosen() || members.live().any(can_test) {
            return;
        }

        if let Some(vanished) = vanished
            && !is_starting
            && !self.is_address_superseded()
            && cx.now < vanished + FAILOVER_GRACE
        {
            self.wake_at(cx, vanished + FAILOVER_GRACE);
            return;
        }
        self.switch_to(cx, detector, home, TransitionReason::Untested);
    }

    /// Monitors an address that has worked so far: pings a witness and reads member lists when packets stop
    /// coming.
    fn monitor_address(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        let witnesses = self.witnesses(cx);
        let has_witness = self.monitor.ping_witness(cx, detector.members(), witnesses);
        let is_deaf = self.monitor.receives_nothing(cx);
        let is_doubtful = self.monitor.lacks_recent_witness_packet(cx)
            && (has_witness || is_deaf || self.monitor.misses() > 0);

        if is_doubtful || self.is_address_superseded() {
            let has_vanished =
                self.active_gateway_allocations().is_none() && self.candidates.vanished_at().is_some();
            if has_vanished && is_deaf && has_witness {
                self.become_unreachable(cx, detector, Obstacle::Vanished);
            }
            if let Some(next) = self
                .monitor
                .request_member_list(cx, detector.members(), witnesses, false)
            {
                self.wake_at(cx, next);
            }
        }

        // A fallback that few members reach is unconfirmed most of the time, which must not block the retest.
        if !is_doubtful || self.state == State::Direct {
            self.plan_retest(cx, detector);
        }
    }

    /// Looks for an address while no member reaches this node.
    fn search_while_unreachable(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        obstacle: Obstacle,
        log_at: Option<Time>,
    ) {
        let is_back = match obstacle {
            Obstacle::Vanished => self.candidates.vanished_at().is_none(),
            Obstacle::GatewayDown => self
                .active_gateway_allocations()
                .is_some_and(GuestAllocations::is_gateway_answering),
            _ => false,
        };
        if is_back && self.pending_address.is_none() {
            self.resume_at_announced_address(cx, detector, TransitionReason::Contact);
            return;
        }

        match log_at {
            Some(at) if cx.now < at => self.wake_at(cx, at),
            Some(_) => {
                let reason = self.refine_obstacle(obstacle);
                if !cx.is_confined_to_loopback {
                    let own = cx.config.facts.socket();
                    warn!(target: "memberlist", "No member can reach this host at {own}: {reason}");
                }
                let tell_at = None;
                self.enter_state(State::Unreachable { obstacle, tell_at }, TransitionReason::Failed);
            }
            None => {}
        }

        let is_settled = self
            .addresses_changed_at
            .is_none_or(|at| cx.now.since(at) > monitor_interval(cx) * FAST_SEARCH_PROBE_INTERVALS);
        let is_slow = log_at.is_none() && is_settled;
        let witnesses = self.witnesses(cx);
        let next = self
            .monitor
            .request_member_list(cx, detector.members(), witnesses, is_slow);
        self.wake_at(cx, next.unwrap_or(cx.now + FAILOVER_GRACE));
    }

    /// Evaluates a peer's member list while the address is unconfirmed. If the list shows that the address
    /// fails, this changes the gateway, withdraws the node, or plans a test. With `is_merged`, the peer has
    /// this node's list too.
    pub(super) fn evaluate_survey(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        survey: MemberListSummary,
        is_merged: bool,
    ) {
        let witnesses = self.witnesses(cx);
        let is_witness = match witnesses {
            Witnesses::All => true,
            Witnesses::BeyondGateway(gateway) => survey.peer.ip() != gateway,
            Witnesses::NoGateways => {
                let mut members = detector.members().iter();
                members
                    .any(|record| record.facts.socket() == survey.peer && witnesses.includes(&record.facts))
            }
        };

        let has_lost_all =
            self.monitor.receives_nothing(cx) || self.is_unreachable() || self.is_address_superseded();
        if !is_witness
            && !self.monitor.are_witnesses_unresponsive()
            && (self.active_gateway_allocations().is_some() || !has_lost_all)
        {
            return;
        }
        if !is_witness && !has_lost_all {
            self.monitor.forget_misses();
            return;
        }
        if is_witness {
            self.monitor.note_peer(cx.now, survey.peer);
        }

        // Hosts that all announce the same container bridge address become unreachable one by one, and then
        // send empty lists. The last host sees only such lists, so it must count one as a miss.
        let is_last = !survey.lists_other_members
            && self.candidates.forbidden_public_ip().is_some()
            && self.monitor.confirmed_at().is_none();
        let is_missed =
            survey.lacks_me_as_alive() || is_last || witnesses == Witnesses::NoGateways && is_witness;
        // Members may list a guest as alive for minutes after its gateway has failed, because it refutes over TCP.
        let is_port_lost = self.is_gateway_silent();

        let is_new_miss = (is_missed || is_port_lost) && self.monitor.note_miss(cx);
        if is_new_miss && is_missed {
            detector.liveness.accusations.add(cx.now, None);
        }
        if is_new_miss && self.monitor.misses() == 1 && !is_merged && !is_port_lost && !self.is_unreachable()
        {
            // After a partition, a refutation is all that is needed.
            sync(
                cx,
                detector.members(),
                SyncReason::NotListed,
                Peer::At(survey.peer),
            );
        }

        if let Some(via) = self.gateway_client.as_mut().filter(|via| !via.is_waiting()) {
            via.offer_gateways(cx, &survey.gateways);
            if is_witness
                && self.monitor.note_witness_list(cx)
                && self.fail_over_from_isolated_gateway(cx, &survey)
            {
                return;
            }
        }

        let is_dead_port = is_port_lost && self.monitor.misses() >= 2;
        if is_dead_port && (survey.lists_me_as_failed() || self.monitor.address_has_failed()) {
            self.become_unreachable(cx, detector, Obstacle::GatewayDown);
        }

        let has_changed = self.active_gateway_allocations().is_none()
            && self
                .addresses_changed_at
                .is_some_and(|at| at + FAILOVER_GRACE > self.monitor.last_witness_packet_at());
        let has_failed =
            self.monitor.address_has_failed() || self.is_unreachable() || self.is_address_superseded();
        // Further misses can take minutes, because this node refutes each suspicion over TCP.
        let has_never_worked = !self.has_received_packet && self.active_gateway_allocations().is_none();
        let is_suspect =
            is_missed && (has_changed || has_never_worked || self.is_unreached_off_route_address());
        if !self.is_testing() && (has_failed || is_port_lost || is_suspect) {
            self.plan_check(cx, CheckGoal::ReplaceFailedAddress, survey);
        }
    }

    /// Fails over to the spare if the active gateway answers this node, but members cannot reach this node
    /// through it. Returns true on success.
    fn fail_over_from_isolated_gateway(&mut self, cx: &mut Context<'_>, survey: &MemberListSummary) -> bool {
        let Some(via) = self
            .gateway_client
            .as_mut()
            .filter(|via| via.is_gateway_answering())
        else {
            return false;
        };

        let spare = via
            .ready_spare()
            .filter(|(spare, _)| survey.gateways.contains(spare));
        let is_allowed =
            spare.is_some_and(|(spare, _)| self.hold_downs.check_allowed(cx.now, spare, Evidence::Reached));
        if is_allowed && let Some(left) = via.gateway() {
            self.hold_downs.start(cx.now, left, Evidence::Reached);
            return via.force_failover(cx, "answers, but no other host can reach this host through it");
        }
        false
    }

    /// Starts a connectivity check: selects the addresses for this goal, and the quorum for each.
    fn begin_address_test(&mut self, cx: &mut Context<'_>, goal: CheckGoal, mut survey: MemberListSummary) {
        let mut homes = match self.policy {
            AddressPolicy::Guest => Vec::new(),
            _ if goal == CheckGoal::RetestBetterAddress && self.active_gateway_allocations().is_none() => {
                Vec::from_iter(self.candidates.better_address())
            }
            _ => self.candidates.addresses_to_test(),
        };
        let is_first = matches!(goal, CheckGoal::InitialCheck { .. });
        if is_first && survey.gateways.is_empty() && self.candidates.vanished_at().is_none() {
            // Without a gateway, only test whether the source address of the route is better than the chosen
            // one.
            let own = self.candidates.chosen();
            let routed = self.candidates.route_source_address();
            homes.retain(|home| routed.is_some() && routed != own && [own, routed].contains(&Some(*home)));
        }

        if let Some(gateway) = self
            .active_gateway_allocations()
            .filter(|via| !via.is_gateway_answering())
            .and_then(GuestAllocations::gateway)
        {
            survey.gateways.retain(|listed| *listed != gateway);
        }

        let quorum = |(addr, port): AnnouncedAddr| match survey.own_entry {
            _ if goal == CheckGoal::RetestBetterAddress => Quorum::AllAsked,
            Some(listing) if is_first && listing.addr == addr.socket(port) => Quorum::One,
            None if is_first && cx.config.incarnation > 1 => Quorum::OneAndEcho,
            _ => Quorum::AllAnswering,
        };
        let homes = homes.into_iter().map(|home| (home, quorum(home))).collect();

        let mut check = ConnectivityCheck::begin(cx, survey, homes);
        if goal == CheckGoal::ReplaceFailedAddress {
            check.request_echoes(cx.now);
        }
        self.check = Some((goal, check));
    }

    /// Sends the due pings of the running check, and acts on its result once it is over. Before it replaces
    /// an address, it also waits for the grace period, unless the address has certainly failed.
    fn continue_address_test(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        // A suspend restarts the monitoring, but not the time for which the address has been gone.
        let vanished = self.candidates.vanished_at();
        let is_long_gone = self.active_gateway_allocations().is_none()
            && vanished.is_some_and(|since| since + FAILOVER_GRACE <= cx.now);
        let is_urgent = self.is_address_superseded() || self.monitor.address_has_failed() || is_long_gone;
        let gateway_grace = if self.is_gateway_silent() {
            cx.config.profile.probe_timeout * GATEWAY_GRACE_PROBE_TIMEOUTS
        } else {
            Duration::ZERO
        };
        let last_packet = match self.witnesses(cx) {
            // Guests in one network still reach each other without any gateway, so only witnesses count.
            Witnesses::BeyondGateway(_) => self.monitor.last_witness_packet_at(),
            Witnesses::All | Witnesses::NoGateways => self.monitor.last_packet_at(),
        };

        let Some((goal, check)) = &mut self.check else {
            return;
        };
        if !check.is_over() {
            check.tick(cx, &self.candidates);
        }

        let earliest = match goal {
            CheckGoal::ReplaceFailedAddress if !is_urgent => {
                (last_packet + FAILOVER_GRACE).max(check.started_at + gateway_grace)
            }
            _ => cx.now,
        };
        if !check.is_over() {
            if let Some(at) = check.deadline() {
                self.wake_at(cx, at);
            }
        } else if cx.now < earliest {
            self.wake_at(cx, earliest);
        } else if let Some((goal, check)) = self.check.take() {
            check.cancel_echo_requests(cx);
            match goal {
                CheckGoal::InitialCheck { retry_until } => {
                    self.end_first_address_test(cx, detector, check, retry_until)
                }
                CheckGoal::ReplaceFailedAddress => self.replace_failed_address(cx, detector, &check),
                CheckGoal::RetestBetterAddress => self.end_retest(cx, detector, &check),
            }
        }
    }

    /// Acts on the first test of an address: announces the best address, repeats the test, or requests a
    /// port.
    fn end_first_address_test(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        check: ConnectivityCheck,
        retry_until: Time,
    ) {
        if let Some(home) = check.best_address_with(Evidence::Reached) {
            self.switch_to(cx, detector, home, TransitionReason::Tested);
            return;
        }

        let by_route = if self.ignores_guest_packets() {
            self.candidates.route_source_address()
        } else {
            None
        };
        if self.state == State::Direct
            && by_route.is_none()
            && self.monitor.confirmed_at().is_some()
            && check.best_address_with(Evidence::Echoed).is_none()
        {
            // Members reach this node, whatever the gateways say.
            self.enter_state(State::Direct, TransitionReason::Tested);
            return;
        }

        if check.has_failed_dial_back() && cx.now < retry_until {
            self.plan_check(cx, CheckGoal::InitialCheck { retry_until }, check.survey);
            return;
        }

        let has_no_address = self.candidates.addresses_to_test().is_empty();
        let is_unreachable = check.has_failed_dial_back() || has_no_address;
        let gateways = check.gateways_by_preference();
        if let Some(gateway) = gateways.first()
            && (is_unreachable || check.has_stalled_without_echo())
        {
            let own = cx.config.facts.socket();
            if is_unreachable {
                warn!(target: "memberlist", "The gateway {gateway} cannot reach this host at {own} (NAT or firewall), \
                    so this host becomes its guest (disable with -via=none)");
            } else {
                warn!(target: "memberlist", "The connectivity check timed out, and no ack has reached this host at \
                    {own}, so it becomes a guest of the gateway {gateway} (disable with -via=none)");
            }
            self.gateway_client
                .get_or_insert_with(|| GuestAllocations::new(cx))
                .offer_gateways(cx, &gateways);
            let until = Some(cx.now + port_timeout(cx));
            match self.state {
                State::Direct => self.enter_state(State::Direct, TransitionReason::Tested),
                _ => self.enter_state(State::Allocating { until }, TransitionReason::Tested),
            };
            return;
        }

        if !gateways.is_empty() {
            info!(target: "memberlist", "No gateway answered the connectivity check, so this host joins without a \
                gateway");
        }
        let echoed = check.best_address_with(Evidence::Echoed);
        let first_candidate = self.candidates.addresses_to_test().first().copied();
        match echoed.or(by_route).or(first_candidate) {
            Some(home) => self.switch_to(cx, detector, home, TransitionReason::Tested),
            None if self.state == State::Waiting => self.fail_waiting_joins(cx, detector),
            None => {
                self.enter_state(State::Direct, TransitionReason::Tested);
            }
        }
    }

    /// Fails the waiting joins, because the host has no address that it may announce.
    pub(super) fn fail_waiting_joins(&self, cx: &mut Context<'_>, detector: &mut Detector) {
        let reason = format!(
            "no member can reach this host: {}",
            self.refine_obstacle(Obstacle::NoAddress)
        );
        detector.fail_waiting_joins(cx, &reason);
    }

    /// Handles the timeout of the first allocation: continues with a local address, if there is one.
    fn give_up_allocating(&mut self, cx: &mut Context<'_>, detector: &mut Detector) {
        if let Some(gateway) = self.gateway_client.take().and_then(|via| via.gateway()) {
            warn!(target: "memberlist", "The gateway {gateway} did not allocate a port for this host, so this host \
                joins without a gateway");
        }
        match self.candidates.addresses_to_test().first() {
            Some(&home) => self.switch_to(cx, detector, home, TransitionReason::NoPort),
            None if cx.config.facts.addr.ip().is_unspecified() => {
                self.enter_state(State::Waiting, TransitionReason::NoPort);
                self.fail_waiting_joins(cx, detector);
            }
            None => {
                self.enter_state(State::Direct, TransitionReason::NoPort);
            }
        }
    }

    /// Replaces an address that has failed. In order of preference, the replacement is a local address that
    /// gateways reach, a gateway's port, a local address that members echo, or the source address of the
    /// route.
    fn replace_failed_address(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        check: &ConnectivityCheck,
    ) {
        let now = cx.now;
        let own = cx.config.facts.socket();
        let is_fresh_verdict = self.monitor.address_has_failed() && !self.is_unreachable();
        let is_misleading = is_fresh_verdict && self.witnesses(cx) == Witnesses::NoGateways;

        let mut usable = Vec::new();
        for ((addr, port), evidence) in check.results() {
            if is_misleading && addr.socket(port) == own {
                self.hold_downs.renew(now, own, evidence);
            }
            if self.hold_downs.check_allowed(now, addr.socket(port), evidence) {
                usable.push(((addr, port), evidence));
            }
        }
        let with = |wanted| usable.iter().copied().find(|(_, evidence)| *evidence == wanted);

        let gateways = check.gateways_by_preference();
        let asks_for_port =
            self.policy == AddressPolicy::Any && self.gateway_client.is_none() && !gateways.is_empty();

        let routed = self
            .candidates
            .route_source_address()
            .filter(|(addr, port)| addr.socket(*port) != own);
        let by_route = usable.iter().copied().find(|(home, _)| Some(*home) == routed);
        let trusts_route = self.gateway_client.is_none() && !check.has_failed_dial_back();
        let by_route = if trusts_route { by_route } else { None };

        let has_failed =
            self.monitor.address_has_failed() || self.is_unreachable() || self.is_address_superseded();
        // Keep the port if its gateway answers again, or another gateway may still take over.
        let expects_port = self
            .active_gateway_allocations()
            .is_some_and(|via| via.is_gateway_answering() || !gateways.is_empty())
            && !has_failed;
        let weak = if asks_for_port || expects_port {
            None
        } else {
            with(Evidence::Echoed).or(by_route)
        };

        if let Some(((addr, port), evidence)) = with(Evidence::Reached).or(weak) {
            if has_failed || evidence != Evidence::None || self.is_unreached_off_route_address() {
                self.hold_downs.start(now, addr.socket(port), evidence);
                self.switch_to(cx, detector, (addr, port), TransitionReason::Failed);
            }
            return;
        }

        if asks_for_port && (has_failed || check.has_failed_dial_back()) {
            warn!(target: "memberlist", "Members cannot reach this host at {own} (NAT or firewall), so it becomes \
                the guest of a gateway (disable with -via=none)");
            self.gateway_client
                .insert(GuestAllocations::new(cx))
                .offer_gateways(cx, &gateways);
            return;
        }
        if let Some(via) = self.gateway_client.as_mut().filter(|via| via.is_waiting()) {
            via.offer_gateways(cx, &gateways);
        }

        if has_failed && !self.resume_at_gateway_port(cx, detector, &gateways, is_fresh_verdict) {
            let obstacle = match &self.gateway_client {
                Some(via) if via.is_waiting() => Obstacle::NoPort,
                Some(via) if via.is_gateway_answering() => Obstacle::GatewayIsolated,
                Some(_) => Obstacle::GatewayDown,
                None if self.candidates.vanished_at().is_some() => Obstacle::Vanished,
                None if is_hidden_on_loopback(cx, detector) => Obstacle::Loopback,
                None => Obstacle::Blocked,
            };
            self.become_unreachable(cx, detector, obstacle);
        }
    }

    /// Resumes at the current port if its gateway answers and is among the `live` ones. Returns true on
    /// success.
    fn resume_at_gateway_port(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        live: &[SocketAddr],
        is_fresh_verdict: bool,
    ) -> bool {
        let Some((via, gateway)) = self
            .active_gateway_allocations()
            .and_then(|via| Some((via, via.gateway()?)))
        else {
            return false;
        };

        let is_listed = live.iter().any(|live| live.ip() == cx.config.facts.addr.ip());
        let evidence = if via.is_gateway_answering() && is_listed {
            Evidence::Reached
        } else {
            Evidence::None
        };

        let is_allowed =
            self.hold_downs.check_allowed(cx.now, gateway, evidence) && evidence == Evidence::Reached;
        if is_allowed {
            self.hold_downs.start(cx.now, gateway, evidence);
        }
        if is_allowed && !is_fresh_verdict {
            self.resume_at_announced_address(cx, detector, TransitionReason::Contact);
        }
        is_allowed && !is_fresh_verdict
    }
}

/// Returns true if this node's loopback address explains why members do not reach it. In a cluster that runs
/// entirely on loopback, it does not.
fn is_hidden_on_loopback(cx: &Context<'_>, detector: &Detector) -> bool {
    let is_loopback = |addr: SocketAddr| addr.ip().to_canonical().is_loopback();
    let mut members = detector.members().iter();
    cx.is_confined_to_loopback
        || is_loopback(cx.config.facts.socket()) && members.any(|member| !is_loopback(member.facts.socket()))
}
