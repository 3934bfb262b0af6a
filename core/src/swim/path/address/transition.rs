//! The transitions of the address state machine, and their effects on the announced address. Every transition
//! passes through [`Address::enter`].
//!
//! A gateway is a member that relays for hosts behind NAT, at a port that it allocates to each. A fallback is
//! a local address that replaces the usual one while that fails.

use std::time::Duration;

use tracing::{debug, info};

use super::watch::watch_interval;
use super::{Address, Obstacle, State};
use crate::swim::detector::Detector;
use crate::swim::exchange::scheduler::sync;
use crate::swim::path::client::Home;
use crate::swim::{Context, SyncReason};

/// How long an unreachable node searches for another address before it logs a warning.
const UNREACHABLE_LOG_DELAY: Duration = Duration::from_secs(8);

/// The reason for a transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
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

impl Address {
    /// Enters a state, and returns the previous one. The reason decides whether the address counts as tested.
    pub(super) fn enter(&mut self, state: State, reason: Reason) -> State {
        let state = match (self.state, reason) {
            // The first test is still to come.
            (State::Waiting, Reason::Untested) => State::Checking { is_silent: true },
            (State::Checking { .. }, Reason::Untested) => self.state,
            _ => state,
        };
        self.is_tested = match reason {
            Reason::Untested => false,
            Reason::Tested | Reason::Return | Reason::Port => true,
            Reason::Failed | Reason::NoPort => self.is_tested || state == State::Direct,
            Reason::Start | Reason::Contact => self.is_tested,
        };
        if state != self.state && reason != Reason::Start {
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
        home: Home,
        reason: Reason,
    ) {
        let (ip, port) = home;
        let addr = ip.socket(port);
        self.candidates.choose(cx.now, home);
        self.via = None;
        if addr == cx.config.facts.socket() {
            self.resume(cx, detector, reason);
            return;
        }
        let interface = self.candidates.interface().map(|name| format!(" on {name}"));
        let fallback = self.candidates.fallback_from();
        let fallback = fallback.map(|first| format!(", as a fallback from {first}"));
        info!(target: "memberlist", "This host now advertises {addr}{}{}", interface.unwrap_or_default(),
            fallback.unwrap_or_default());
        self.pending_address = Some(home);
        self.enter(State::Direct, reason);
    }

    /// Enters [`State::Unreachable`], and stops the failure detector from refuting and suspecting.
    pub(super) fn withdraw(&mut self, cx: &mut Context<'_>, detector: &mut Detector, obstacle: Obstacle) {
        let tell_at = match self.state {
            State::Unreachable { tell_at, .. } => tell_at,
            _ => Some(cx.now + UNREACHABLE_LOG_DELAY),
        };
        self.enter(State::Unreachable { obstacle, tell_at }, Reason::Failed);
        detector.liveness.withdraw(cx);
        self.wake_at(cx, cx.now + watch_interval(cx));
    }

    /// Continues at the announced address. A node that was unreachable rejoins the cluster with a push/pull.
    pub(super) fn resume(&mut self, cx: &mut Context<'_>, detector: &mut Detector, reason: Reason) {
        let is_relayed = self.active_gateway_allocations().is_some();
        let state = if is_relayed { State::Relayed } else { State::Direct };
        if let State::Unreachable { tell_at, .. } = self.enter(state, reason) {
            if tell_at.is_none() {
                info!(target: "memberlist", "This host advertises {} again", cx.config.facts.socket());
            }
            self.cancel_check(cx);
            self.via.take_if(|via| via.is_waiting());
            detector.liveness.rejoin(cx);
            let peer = self.watch.recent_peer(cx);
            sync(cx, detector.members(), SyncReason::Reachable, peer.into());
        }
        self.watch.restart(cx, own_incarnation(detector));
    }
}

pub(super) fn own_incarnation(detector: &Detector) -> u32 {
    detector.members().own().map_or(0, |me| me.incarnation)
}
