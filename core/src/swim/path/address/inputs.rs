//! The inputs of the address state machine: packets, member lists, and changes of the host's addresses. Each
//! handler records what its input shows, and leaves decisions to [`AddressSelector::step`].
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::SocketAddr;
use std::time::Duration;

use super::candidates::FAILOVER_GRACE;
use super::check::Evidence;
use super::hold_down::HoldDowns;
use super::retest::RetestSchedule;
use super::survey::{MemberListSummary, OwnEntry, is_from_other_cluster};
use super::transition::TransitionReason;
use super::watch::Witnesses;
use super::{AddressPolicy, AddressSelector, CheckGoal, LocalAddress, State};
use crate::swim::delegate::Contact;
use crate::swim::detector::Detector;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::failure::{Cause, Failure};
use crate::swim::members::{Facts, State as MemberState};
use crate::swim::{Context, SyncReason};
use crate::wire::ext::DialBack;
use crate::wire::message::{Ping, PushPull, StreamMessage};
use crate::wire::{INSIDE, has_tag};

/// How long a restarted member repeats a failed check of the address at which it is listed. So a short fault
/// during a restart does not change its address.
const RECHECK_PERIOD: Duration = Duration::from_secs(10);

/// If this process stalls for longer than this, the host is assumed to have been suspended.
const SUSPEND_THRESHOLD: Duration = Duration::from_secs(2);

impl AddressSelector {
    /// Makes this node monitor its address, even if it uses no gateway.
    pub fn enable_monitoring(&mut self, cx: &mut Context<'_>) {
        self.candidates.init_from_config(cx);
        if self.policy == AddressPolicy::Static {
            self.policy = AddressPolicy::Local;
        }
    }

    /// Records that this node is a gateway.
    pub(crate) fn note_gateway_role(&mut self) {
        self.is_gateway = true;
    }

    /// Handles a report of the host's addresses. Returns true if one has appeared or vanished, or if the
    /// route has appeared soon after such a change.
    pub fn handle_addresses(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        list: Vec<LocalAddress>,
        is_encrypted: bool,
    ) -> bool {
        let is_first = !self.candidates.has_address_list();
        self.enable_monitoring(cx);
        // DHCP clients add the routes after the address.
        let awaits_route = !self.candidates.has_route()
            && self
                .addresses_changed_at
                .is_some_and(|at| cx.now < at + FAILOVER_GRACE);
        let has_changed = self.candidates.update(cx.now, list, is_encrypted);

        if is_first && self.policy != AddressPolicy::Guest {
            if cx.config.facts.addr.ip().is_unspecified() {
                self.enter_state(State::Waiting, TransitionReason::Start);
            } else if self.state == State::Direct && self.candidates.has_several_addresses() {
                self.enter_state(State::Checking { is_silent: false }, TransitionReason::Start);
            }
        }

        if has_changed {
            detector
                .move_notices
                .note_addresses(|addr| self.is_own_socket(addr));
            self.addresses_changed_at = Some(cx.now);
            self.hold_downs = HoldDowns::default();
            self.retest_schedule = RetestSchedule::due_after(cx.now, Duration::ZERO);
            self.monitor.reset_list_request_backoff();
            self.cancel_check(cx);
            if let Some(via) = &mut self.gateway_client {
                via.refresh_now(cx);
            }
        }

        self.step(cx, detector);
        has_changed || awaits_route && self.candidates.has_route()
    }

    /// Selects a target of a join as the peer whose route decides which local address is preferred.
    pub fn note_join_targets(&mut self, cx: &Context<'_>, targets: &[Contact]) {
        self.candidates.init_from_config(cx);
        let mut others = targets
            .iter()
            .filter(|seed| !self.candidates.is_own_socket(seed.addr));
        if let Some(seed) = others.next().or(targets.first()) {
            let peer = if self.is_tested {
                self.monitor.last_peer()
            } else {
                None
            };
            self.candidates.set_route_target(peer.unwrap_or(seed.addr), true);
        }
    }

    /// Handles a stall of this process. After a long one, the monitoring restarts, because the host may have
    /// been suspended and be in another network now.
    pub fn note_process_stall(&mut self, cx: &mut Context<'_>, detector: &Detector, pause: Duration) {
        if self.policy != AddressPolicy::Static && pause > SUSPEND_THRESHOLD {
            self.monitor.restart(cx, detector.members().own_incarnation());
            // A dial-back may have failed only because this process was suspended.
            self.cancel_check(cx);
            self.retest_schedule.due_at = self.retest_schedule.due_at.min(cx.now + RECHECK_PERIOD);
            self.wake_at(cx, cx.now);
        }
    }

    /// Notes that a member has declared this node failed.
    pub fn note_declared_dead(&mut self, cx: &Context<'_>, incarnation: u32) {
        self.monitor.note_declared_dead(cx.now, incarnation);
    }

    /// Records a ping as a sign that the announced address works, because members ping the address that they
    /// list.
    pub fn note_ping(&mut self, cx: &mut Context<'_>, detector: &mut Detector, ping: &Ping<'_>) {
        if self.policy == AddressPolicy::Static || !cx.is_me(ping.node) || cx.is_me(ping.source_node) {
            return;
        }

        let is_witness = match self.witnesses(cx) {
            // The sender may list another address of this host. Only an ack is sure to come to the announced
            // one.
            _ if self.active_gateway_allocations().is_none() && self.candidates.is_unproven_off_route() => {
                false
            }
            Witnesses::All => true,
            witnesses => {
                let sender = detector.members().by_name(ping.source_node);
                sender.is_none_or(|sender| witnesses.includes(&sender.facts))
            }
        };
        self.note_packet(cx, detector, is_witness);
    }

    /// Records an ack as a sign that the announced address works. `target` is the probed member, or `None` if
    /// the ping went to a witness.
    pub fn note_ack(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        target: Option<&Facts>,
    ) {
        if self.policy == AddressPolicy::Static {
            return;
        }

        let is_witness = match self.witnesses(cx) {
            Witnesses::All => true,
            // An indirect ack may have come through another guest, so it proves as little as a guest's own
            // ack.
            witnesses @ Witnesses::BeyondGateway(_) => {
                target.is_none_or(|target| witnesses.includes(target) && target.socket() == from)
            }
            // A stateful firewall lets acks in.
            Witnesses::NoGateways => false,
        };
        self.note_packet(cx, detector, is_witness);
    }

    /// Records that a member's packet has arrived. One from a witness proves the address, and ends a search
    /// for another.
    fn note_packet(&mut self, cx: &mut Context<'_>, detector: &mut Detector, is_witness: bool) {
        self.has_contacted_member = true;
        self.has_received_packet = true;
        let has_vanished =
            self.active_gateway_allocations().is_none() && self.candidates.vanished_at().is_some();
        let has_inside = || {
            detector
                .members()
                .own()
                .is_some_and(|me| has_tag(&me.facts.meta, INSIDE))
        };
        if has_vanished && (self.candidates.has_replacement_address() || has_inside()) {
            // The packet was in flight when the address vanished, or has come to the address inside the site.
            return;
        }

        if !is_witness {
            self.monitor.note_packet(cx.now);
            return;
        }

        match self.state {
            // The last run may have left a pinhole in a stateful firewall. That closes soon, so the check
            // goes on.
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => return,
            State::Unreachable { .. } => {
                self.resume_at_announced_address(cx, detector, TransitionReason::Contact)
            }
            State::Direct | State::Relayed => {}
        }
        self.monitor.note_address_reached(cx);

        if !self.is_tested
            && (self.candidates.has_several_addresses() || self.candidates.fallback_from().is_some())
        {
            // The member may have sent the packet to another address of this host that was announced before.
            return;
        }

        if self.active_gateway_allocations().is_none() {
            self.candidates.note_address_reached();
            self.gateway_client = None;
        }
        self.is_tested = true;
        if !matches!(self.check, Some((CheckGoal::RetestBetterAddress, _))) {
            self.cancel_check(cx);
        }
    }

    /// Passes an ack that has arrived at a tested address to the running connectivity check.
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

    /// Returns the reply to an incoming dial-back, if the running connectivity check has requested it.
    pub fn reply_to_dial_back(&self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        let (_, check) = self.check.as_ref()?;
        check.reply_to_dial_back(dial_back)
    }

    /// Handles a gateway's result for the dial-back `id`.
    pub fn note_dial_back_result(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        (gateway, id): (SocketAddr, u64),
        result: Result<Option<&StreamMessage<'_>>, Failure>,
    ) {
        if let Some((goal, check)) = &mut self.check {
            let has_stalled = result
                .as_ref()
                .is_err_and(|failure| failure.cause == Cause::Stalled);
            if has_stalled && matches!(goal, CheckGoal::InitialCheck { .. }) {
                check.note_stalled_request(cx.now, id);
            }
            check.note_dial_back_result(cx.now, gateway, id, result.ok().flatten());
            self.step(cx, detector);
        }
    }

    /// Returns true if [`AddressSelector::note_incoming_push_pull`] needs a peer's full list, to find this
    /// node's entry in it.
    pub fn needs_full_list(&self) -> bool {
        self.policy != AddressPolicy::Static && !self.is_tested && self.active_gateway_allocations().is_none()
    }

    /// Handles an incoming request from `from`. If the announced address has vanished and no member can be
    /// asked to test another, the route to that host selects the new address. This is needed because an
    /// unreachable node does not probe, and so never finds out that its members are down.
    pub(crate) fn note_incoming_contact(&mut self, cx: &mut Context<'_>, from: SocketAddr) {
        let is_stranded = matches!(self.state, State::Unreachable { .. })
            && self.gateway_client.is_none()
            && self.candidates.vanished_at().is_some()
            && self.monitor.recent_peer(cx).is_none();
        if is_stranded && !self.is_testing() && !self.candidates.is_on_host(from) {
            self.plan_check(
                cx,
                CheckGoal::ReplaceFailedAddress,
                MemberListSummary::without_list(from, Vec::new()),
            );
        }
    }

    /// Concludes the first test early if another address than the chosen one has the best result so far. The
    /// peer that has sent `list` cannot wait for the end, because an agent with `-join` exits without a reply.
    pub(crate) fn conclude_first_test(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        list: &PushPull<'_>,
    ) {
        let (State::Checking { .. }, Some((_, check))) = (self.state, &self.check) else {
            return;
        };
        // A peer that sends no members only reads the reply.
        if list.nodes.is_empty() {
            return;
        }

        // An address at which members list this node has worked before, so its echo may only be late.
        let own = cx.config.facts.socket();
        if check.survey.own_entry.is_some_and(|listing| listing.addr == own) {
            return;
        }

        let reached = check.best_address_with(Evidence::Reached);
        let Some((ip, port)) = reached.or(check.best_address_with(Evidence::Echoed)) else {
            return;
        };
        let best = ip.socket(port);
        if best != own && self.listed_alias(cx, list).is_none_or(|alias| alias == best) {
            self.cancel_check(cx);
            self.switch_to(cx, detector, (ip, port), TransitionReason::Tested);
        }
    }

    /// The address at which `list` has this node, if that is a local one but not the announced one. The last
    /// run has then found it to be better.
    fn listed_alias(&self, cx: &Context<'_>, list: &PushPull<'_>) -> Option<SocketAddr> {
        let listed = OwnEntry::from_list(cx, list)?.addr;
        (listed != cx.config.facts.socket() && self.is_own_socket(listed)).then_some(listed)
    }

    /// Handles a push/pull that a peer has started. It shows that the peer reaches this host, though perhaps
    /// not at the announced address. Returns false if the peer must get no reply yet.
    pub fn note_incoming_push_pull(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        list: &PushPull<'_>,
    ) -> bool {
        self.note_incoming_contact(cx, from);
        if self.policy == AddressPolicy::Static
            || list.nodes.is_empty()
            || self.active_gateway_allocations().is_some()
        {
            return true;
        }

        self.candidates.init_from_config(cx);
        let own = cx.config.facts.socket();
        self.has_contacted_member |= list.nodes.iter().any(|node| !cx.is_me(node.name));

        if let State::Unreachable { .. } = self.state {
            if self.candidates.vanished_at().is_none()
                && self.hold_downs.check_allowed(cx.now, own, Evidence::Reached)
            {
                self.hold_downs.start(cx.now, own, Evidence::Reached);
                self.resume_at_announced_address(cx, detector, TransitionReason::Contact);
            }
            return true;
        }
        if self.is_tested {
            return true;
        }

        let mut survey = MemberListSummary::from_list(cx, SocketAddr::new(from.ip(), own.port()), list);
        survey.gateways.clear();
        // A reply would replace the peer's entry with the untested address.
        let must_wait = self.state != State::Direct && self.listed_alias(cx, list).is_some();
        if self.state != State::Direct && !must_wait {
            self.cancel_check(cx);
            self.enter_state(State::Direct, TransitionReason::Contact);
            self.monitor.restart(cx, detector.members().own_incarnation());
        }

        if !self.is_own_socket(survey.peer) {
            self.monitor.note_probable_peer(survey.peer);
        }
        if survey.lists_other_members && !self.is_testing() {
            self.plan_first_check(cx, detector, survey);
        }
        self.step(cx, detector);
        !must_wait
    }

    /// Handles the member list of a peer that this node has dialled: starts the first test, or evaluates an
    /// unconfirmed address. With `is_merged`, it was a full push/pull, so the peer has this node's list too.
    pub fn note_member_list(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        (peer, is_merged): (SocketAddr, bool),
        list: &PushPull<'_>,
    ) {
        if self.policy == AddressPolicy::Static {
            return;
        }

        self.candidates.init_from_config(cx);
        if is_merged {
            self.has_contacted_member |= !self.candidates.is_own_socket(peer);
            detector.correct_stale_own_address(cx, peer, list);
        }
        let mut own = list.nodes.iter().filter(|node| cx.is_me(node.name));
        if let Some(node) = own.find(|node| node.state == MemberState::Dead.code()) {
            self.monitor.note_declared_dead(cx.now, node.incarnation);
        }

        let is_first = match self.state {
            State::Allocating { .. } => return,
            State::Waiting | State::Checking { .. } => true,
            State::Direct => !self.is_tested,
            State::Relayed | State::Unreachable { .. } => false,
        };
        if is_first && !self.is_own_socket(peer) {
            self.monitor.note_peer(cx.now, peer);
        }

        let is_in_trouble = self.is_unreachable()
            || self.monitor.lacks_recent_witness_packet(cx)
            || self.is_address_superseded();
        if !is_first && !is_in_trouble || is_first && self.is_testing() {
            return;
        }

        let mut survey = MemberListSummary::from_list(cx, peer, list);
        if self.policy == AddressPolicy::Local {
            survey.gateways.clear();
        }
        if self.candidates.is_own_socket(peer) {
            // The seed is this node itself, at one of the host's addresses.
            if let State::Checking { .. } = self.state {
                self.enter_state(State::Direct, TransitionReason::Contact);
            } else if self.state == State::Waiting {
                self.fail_waiting_joins(cx, detector);
            }
        } else if is_first {
            if !is_merged && self.state == State::Direct && survey.lacks_me_as_alive() {
                sync(cx, detector.members(), SyncReason::NotListed, Peer::At(peer));
            }
            self.plan_first_check(cx, detector, survey);
        } else if is_merged || self.is_unreachable() || !is_from_other_cluster(cx, detector.members(), list) {
            // Another cluster's member list is no evidence that this node's address has failed. An
            // unreachable node still uses it, because the sender can help to test an address.
            self.evaluate_survey(cx, detector, survey, is_merged);
        }
        self.step(cx, detector);
    }

    /// Plans the first test. A failure is retried for a while if the peer lists this node at its current
    /// address.
    fn plan_first_check(&mut self, cx: &mut Context<'_>, detector: &Detector, survey: MemberListSummary) {
        let own = cx.config.facts.socket();
        let is_listed_here = survey.own_entry.is_some_and(|listing| listing.addr == own);
        let retry_period = if is_listed_here {
            RECHECK_PERIOD
        } else {
            Duration::ZERO
        };

        self.monitor.restart(cx, detector.members().own_incarnation());
        self.plan_check(
            cx,
            CheckGoal::InitialCheck {
                retry_until: cx.now + retry_period,
            },
            survey,
        );
    }

    /// Schedules a connectivity check for the next timer, so that the caller can first report the route to
    /// its peer.
    pub(super) fn plan_check(
        &mut self,
        cx: &mut Context<'_>,
        goal: CheckGoal,
        mut survey: MemberListSummary,
    ) {
        let mut target = survey.peer;
        if self.ignores_guest_packets() && self.candidates.is_on_host(target) {
            // The peer is a guest of this gateway, so neither its echo nor the route to its port proves
            // anything.
            survey.echo_peers.retain(|witness| *witness != target);
            let other = survey.echo_peers.first().copied();
            target = other.or(self.candidates.route_target()).unwrap_or(target);
        }

        self.candidates.set_route_target(target, false);
        self.planned_check = Some((goal, survey));
        self.wake_at(cx, cx.now);
    }
}
