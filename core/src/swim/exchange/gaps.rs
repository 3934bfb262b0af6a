//! Fetches missing user events from peers. A missing event for which later ones are held back is called a gap
//! (docs/internals/user-events.md#the-order-of-events).
//!
//! Gossip closes most gaps within a gossip interval. For a gap that lasts longer, this node starts push/pulls, at the rate
//! of [`Repair`]. Exchanges for other reasons do not delay them: this node may be the only one to know whom to ask.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::scheduler::{Peer, sync};
use crate::swim::formulas::push_pull_interval;
use crate::swim::gossip::repair::Repair;
use crate::swim::members::Members;
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::time::Time;
use crate::timers::Backoff;

/// Schedules the push/pulls that close the earliest gap.
#[derive(Debug, Default)]
pub struct Gaps {
    /// The gap for which the timer is set.
    current_gap: Option<u64>,
    /// The number of push/pulls that have failed to close the watched gap.
    attempts: u32,
    /// When the last push/pull for any gap began.
    last_attempt: Option<Time>,
    /// The sender of the last user message that came by gossip.
    last_sender: Option<SocketAddr>,
    /// The peer whose gossip revealed the gap. It is closer to the events' origin, so it is asked first.
    revealed_by: Option<SocketAddr>,
}

impl Gaps {
    /// Records the sender of a gossiped user message, which may reveal a gap.
    pub fn note_gossip(&mut self, from: SocketAddr) {
        self.last_sender = Some(from);
    }

    /// Sets the timer if a gap has opened. Call this after each input.
    pub fn watch(&mut self, cx: &mut Context<'_>) {
        // The backoff after failed attempts can outlast their gap, and must not delay the repair of the next
        // gap.
        if self.attempts > 1 && cx.delegate.gap() != self.current_gap {
            self.current_gap = None;
        }
        if self.current_gap.is_some() || cx.config.profile.behaves_as_serf() {
            return;
        }
        let Some(gap) = cx.delegate.gap() else { return };
        self.current_gap = Some(gap);
        self.attempts = 0;
        self.revealed_by = self.last_sender;
        // The first member that fetches the event gossips it, so the jitter saves most others their push/pull.
        let interval = cx.config.profile.gossip_interval;
        let wait = cx.rng.random_range(interval..=interval * 2);
        cx.timers.set(cx.now + wait, Timer::Gap);
    }

    /// Starts a push/pull if the gap is still open and the rate limit allows one.
    pub fn handle_timeout(&mut self, cx: &mut Context<'_>, members: &Members, repair: &mut Repair) {
        if self.current_gap.is_none() || cx.delegate.gap() != self.current_gap {
            self.current_gap = None;
            self.watch(cx);
            return;
        }

        if self.next_attempt(cx, members.len()) <= cx.now {
            let revealed_by = self.revealed_by.take();
            let revealed_by = members
                .iter()
                .find(|record| Some(record.facts.socket()) == revealed_by);
            let peer = revealed_by.map_or(Peer::Any, |record| Peer::Member(&record.facts));
            sync(cx, members, SyncReason::MissingEvents, peer);
            repair.start_backoff(cx, members.len());
            self.last_attempt = Some(cx.now);
            self.attempts += 1;
        }

        let next = self.next_attempt(cx, members.len());
        cx.timers.set(next, Timer::Gap);
    }

    /// The earliest time for the next push/pull. The backoff doubles with each attempt, and restarts for a
    /// new gap.
    fn next_attempt(&self, cx: &Context<'_>, members: usize) -> Time {
        let min_pause = push_pull_interval(cx.config.profile.repair_interval, members);
        let pause = Backoff::new(min_pause, Duration::MAX).pause(self.attempts.saturating_sub(1));
        self.last_attempt.map_or(cx.now, |last| last + pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::start;

    #[test]
    fn a_newly_missing_event_resets_the_push_pull_backoff() {
        for (attempts, gap, expected) in [(5, 2, (Some(2), 0)), (5, 1, (Some(1), 5)), (1, 2, (Some(1), 1))] {
            let (_, mut env) = start(1);
            let mut gaps = Gaps {
                current_gap: Some(1),
                attempts,
                ..Gaps::default()
            };
            env.gap = Some(gap);
            gaps.watch(&mut env.at(Time::ZERO));
            assert_eq!((gaps.current_gap, gaps.attempts), expected);
        }
    }
}
