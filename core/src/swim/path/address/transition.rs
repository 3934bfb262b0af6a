//! The transitions of the address state machine, and their effects on the announced address. Every transition
//! passes through [`AddressSelector::enter_state`].
//!
//! See [`crate::swim::path::address`] for the terms.

use std::time::Duration;

use tracing::{debug, info};

use super::watch::monitor_interval;
use super::{AddressSelector, Obstacle, State};
use crate::swim::detector::Detector;
use crate::swim::exchange::scheduler::sync;
use crate::swim::path::guest::AnnouncedAddr;
use crate::swim::{Context, SyncReason};

/// How long an unreachable node searches for another address before it logs a warning.
const UNREACHABLE_LOG_DELAY: Duration = Duration::from_secs(8);

/// The reason for a transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransitionReason {
    /// The node starts, with the state that its configuration and the host's addresses imply.
    Start,
    /// The host's addresses have changed, and nobody has tested the new one.
    Untested,
    /// The first connectivity check has ended.
    Tested,
    /// The announced address has failed.
    Failed,
    /// A better address has passed its retest.
    Return,
    /// A gateway has allocated a port.
    Port,
    /// No gateway has allocated a port in time.
    NoPort,
    /// A peer has reached this host, or the obstacle is gone.
    Contact,
}

impl AddressSelector {
    /// Enters a state, and returns the previous one. The reason decides whether the address counts as tested.
    pub(super) fn enter_state(&mut self, state: State, reason: TransitionReason) -> State {
        let state = match (self.state, reason) {
            // The first test is still to come.
            (State::Waiting, TransitionReason::Untested) => State::Checking { is_silent: true },
            (State::Checking { .. }, TransitionReason::Untested) => self.state,
            _ => state,
        };
        self.is_tested = match reason {
            TransitionReason::Untested => false,
            TransitionReason::Tested | TransitionReason::Return | TransitionReason::Port => true,
            TransitionReason::Failed | TransitionReason::NoPort => self.is_tested || state == State::Direct,
            TransitionReason::Start | TransitionReason::Contact => self.is_tested,
        };

        if state != self.state && reason != TransitionReason::Start {
            debug!(target: "memberlist", "Advertise address: {:?} becomes {state:?} ({reason:?})", self.state);
        }
        std::mem::replace(&mut self.state, state)
    }

    /// Switches to the local address `home`, which may be the current one, and gives up any port at a
    /// gateway.
    pub(super) fn switch_to(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        home: AnnouncedAddr,
        reason: TransitionReason,
    ) {
        let (ip, port) = home;
        let addr = ip.socket(port);
        self.candidates.choose(cx.now, home);
        self.gateway_client = None;
        if addr == cx.config.facts.socket() {
            self.resume_at_announced_address(cx, detector, reason);
            return;
        }

        let interface = self.candidates.interface().map(|name| format!(" on {name}"));
        let fallback = self.candidates.fallback_from();
        let fallback = fallback.map(|first| format!(", as a fallback from {first}"));
        info!(target: "memberlist", "This host now advertises {addr}{}{}", interface.unwrap_or_default(),
            fallback.unwrap_or_default());

        self.pending_address = Some(home);
        self.enter_state(State::Direct, reason);
    }

    /// Enters [`State::Unreachable`], and stops the failure detector from refuting and suspecting.
    pub(super) fn become_unreachable(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        obstacle: Obstacle,
    ) {
        let tell_at = match self.state {
            State::Unreachable { tell_at, .. } => tell_at,
            _ => Some(cx.now + UNREACHABLE_LOG_DELAY),
        };
        self.enter_state(State::Unreachable { obstacle, tell_at }, TransitionReason::Failed);
        detector.liveness.withdraw(cx);
        self.wake_at(cx, cx.now + monitor_interval(cx));
    }

    /// Continues at the announced address. A node that was unreachable rejoins the cluster with a push/pull.
    pub(super) fn resume_at_announced_address(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        reason: TransitionReason,
    ) {
        let is_relayed = self.active_gateway_allocations().is_some();
        let state = if is_relayed { State::Relayed } else { State::Direct };
        if let State::Unreachable { tell_at, .. } = self.enter_state(state, reason) {
            if tell_at.is_none() {
                info!(target: "memberlist", "This host advertises {} again", cx.config.facts.socket());
            }
            self.cancel_check(cx);
            self.gateway_client.take_if(|via| via.is_waiting());
            detector.liveness.rejoin(cx);
            let peer = self.monitor.recent_peer(cx);
            sync(cx, detector.members(), SyncReason::Reachable, peer.into());
        }
        self.monitor.restart(cx, detector.members().own_incarnation());
    }
}
