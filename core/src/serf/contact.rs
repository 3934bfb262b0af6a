//! The first step of each push/pull: checks the peer's clocks, and lets the user events compare its install with this
//! node's (docs/internals/user-events.md#which-events-a-host-handles). That decides which events the two exchange.
//!
//! See [`crate::serf::events`] for the terms *install* and *in doubt*.

use rand::seq::IteratorRandom;

use super::Serf;
use super::events::{Contact, Verdict};
use super::types::MemberStatus;
use crate::swim::delegate::JoinRequests;
use crate::wire::ranges::Ranges;
use crate::wire::{DecodeError, EventFlags, PushPullState, SerfMessage};

/// Why Serf's part of a push/pull is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidState {
    #[error("a push/pull whose user state has the wrong message type")]
    WrongType,
    #[error("the user state of a push/pull: {0}")]
    Malformed(#[from] DecodeError),
    #[error("a push/pull with a clock at {0}: too far ahead")]
    TooFarAhead(u64),
}

impl Serf {
    /// Decodes Serf's part of a push/pull, and checks that its clocks are plausible.
    pub(super) fn decode_state<'a>(
        &self,
        state: &'a [u8],
    ) -> Result<(PushPullState<'a>, EventFlags), InvalidState> {
        let SerfMessage::PushPull(remote) = SerfMessage::decode(state)? else {
            return Err(InvalidState::WrongType);
        };

        for (own, theirs) in [
            (&self.members.clock, remote.ltime),
            (self.events.clock(), remote.event_ltime),
            (&self.queries.clock, remote.query_ltime),
        ] {
            // A clock in a push/pull is the sender's next Lamport time, so the highest that it has seen is one lower.
            let seen = theirs.saturating_sub(1);
            if !own.accepts(seen) {
                return Err(InvalidState::TooFarAhead(seen));
            }
        }

        let flags = EventFlags::of(state);
        if !self.events.accepts_time(self.cx.now, flags.install.time) {
            return Err(InvalidState::TooFarAhead(flags.install.time));
        }
        Ok((remote, flags))
    }

    /// Makes the first contact of this run with a peer that has dialled, or the first with a new version. The reply then has the
    /// time and the founding times that both hosts share from now on.
    pub(super) fn meet_before_reply(&mut self, state: &[u8], requests: JoinRequests) {
        let has_met_peer = self.events.has_met_peer();
        if has_met_peer && !self.events.is_upgraded() {
            return;
        }
        // A request with range digests lacks the names that may resolve a doubt.
        if self.events.is_in_doubt() && Ranges::of(state) != Ranges::default() {
            return;
        }
        let Ok((remote, flags)) = self.decode_state(state) else {
            return;
        };
        // A peer in doubt goes by names as long as this node has no founding time.
        if !(has_met_peer && flags.install.is_in_doubt) {
            self.meet(&remote, flags, requests);
        }
    }

    /// Handles what a peer's state says about its install.
    pub(super) fn meet(&mut self, remote: &PushPullState<'_>, flags: EventFlags, requests: JoinRequests) {
        let mut names = remote.status_ltimes.iter().map(|(name, _)| *name);
        // A node may be its own seed.
        if names.clone().all(|name| self.cx.is_me(name)) {
            return;
        }

        let is_stamping = flags.install.time != 0 && self.cx.is_repair_enabled();
        let contact = Contact {
            install: is_stamping.then_some(flags.install),
            event_clock: remote.event_ltime,
            lists_former_member: self.events.is_in_doubt() && names.any(|name| self.events.remembers(name)),
            requests,
            last_open_join: self.dialer.open_joins().max(),
        };
        self.events.meet(&mut self.cx, &contact);
        self.resolve_doubt();
    }

    /// Ends a doubt once no further peer of the first join can resolve it. Call this after each input.
    pub(super) fn resolve_doubt(&mut self) {
        let oldest_open_join = self.dialer.open_joins().next();
        if self.events.resolve_doubt(&mut self.cx, oldest_open_join) == Some(Verdict::Moved) {
            self.members.forget_last_cluster(&mut self.cx);
            self.dialer.forget_last_cluster();
        }
        // A user who has asked for a replay means that join alone.
        if oldest_open_join.is_none() {
            self.events.set_replay(self.cx.config.replay);
        }
    }

    /// Exchanges the events that this node has neither offered nor taken while it was in doubt. Call this after each input.
    pub(super) fn sync_after_doubt(&mut self) {
        if !self.members.is_in_cluster() || !self.events.take_sync_request() {
            return;
        }
        let Serf { cx, members, .. } = self;
        let alive = members.iter().filter(|entry| entry.status == MemberStatus::Alive);
        let peers = alive.filter(|entry| entry.facts.name != cx.facts.name);
        if let Some(peer) = peers.choose(&mut cx.rng) {
            self.dialer.sync_with(cx, &peer.facts);
        }
    }
}
