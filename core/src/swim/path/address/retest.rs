//! Periodic retests of a better address. A node on a fallback address tests its first choice, and a guest
//! tests its own addresses. The node switches after two passed tests in a row.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::IteratorRandom;

use super::check::{ConnectivityCheck, Evidence};
use super::survey::{GATEWAYS_MAX, MemberListSummary};
use super::transition::TransitionReason;
use super::watch::monitor_interval;
use super::{AddressPolicy, AddressSelector, CheckGoal, State};
use crate::swim::Context;
use crate::swim::detector::Detector;
use crate::swim::members::{Record, State as MemberState};
use crate::swim::path::guest::AnnouncedAddr;
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, has_tag};

/// The minimum and maximum interval between a guest's retests.
const GUEST_RETEST_INTERVALS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// The minimum interval between retests on a fallback. Like the maximum, it follows from the deadlines in
/// docs/addresses.md, with room for a test that fails by chance.
const FALLBACK_RETEST_INTERVAL_MIN: Duration = Duration::from_secs(4);
/// The maximum interval between retests on a fallback, in probe intervals.
const FALLBACK_RETEST_PROBE_INTERVALS_MAX: u32 = 12;

/// The number of members whose acks must arrive at the first choice in each retest without gateways.
const RETEST_WITNESSES: usize = 2;

/// The schedule of the retests.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetestSchedule {
    pub due_at: Time,
    /// The current interval, which doubles after each failed test.
    interval: Duration,
    /// The address that has passed the last test.
    last_passed_address: Option<AnnouncedAddr>,
}

impl RetestSchedule {
    pub fn due_after(now: Time, pause: Duration) -> RetestSchedule {
        RetestSchedule {
            due_at: now + pause,
            interval: pause,
            last_passed_address: None,
        }
    }
}

impl AddressSelector {
    /// The interval between the two tests that an address has to pass, and the maximum interval after
    /// failures.
    pub(super) fn retest_intervals(&self, cx: &Context<'_>) -> (Duration, Duration) {
        match self.active_gateway_allocations() {
            Some(_) => GUEST_RETEST_INTERVALS,
            None => (
                FALLBACK_RETEST_INTERVAL_MIN,
                monitor_interval(cx) * FALLBACK_RETEST_PROBE_INTERVALS_MAX,
            ),
        }
    }

    /// Plans a test if there is a better address than the announced one, and the test is due.
    pub(super) fn plan_retest(&mut self, cx: &mut Context<'_>, detector: &Detector) {
        let first = if self.state == State::Direct {
            self.candidates.better_address()
        } else {
            None
        };
        let is_guest = self.state == State::Relayed && self.policy == AddressPolicy::Any;
        if first.is_none() && !is_guest || self.is_testing() {
            return;
        }
        if cx.now < self.retest_schedule.due_at {
            if first.is_some() {
                self.wake_at(cx, self.retest_schedule.due_at);
            }
            return;
        }

        // A stale message can revive a dead member, and a test through it would fail and delay the next one.
        let is_unconfirmed = |record: &Record| {
            let id = detector.members().find(&record.facts.name);
            id.is_some_and(|id| detector.liveness.returns.awaits(id))
        };
        let mut sample = |count, fits: &dyn Fn(&[u8]) -> bool| -> Vec<SocketAddr> {
            let members = detector.members().iter();
            let live = members.filter(|record| {
                record.state == MemberState::Alive && fits(&record.facts.meta) && !is_unconfirmed(record)
            });
            let others = live.map(|record| record.facts.socket()).filter(|addr| {
                let is_other_family = first.is_some_and(|(first, _)| first.ip().is_ipv4() != addr.is_ipv4());
                !is_other_family && *addr != cx.config.facts.socket()
            });
            others.sample(cx.rng, count)
        };
        let gateways = sample(GATEWAYS_MAX, &|meta| {
            self.policy == AddressPolicy::Any && has_tag(meta, GATEWAY)
        });
        let witnesses = if is_guest || !gateways.is_empty() {
            Vec::new()
        } else {
            sample(RETEST_WITNESSES, &|meta| !has_tag(meta, GUEST))
        };

        let Some(&peer) = gateways.first().or(witnesses.first()) else {
            self.retest_schedule.due_at = cx.now + self.retest_intervals(cx).0;
            return;
        };
        let survey = MemberListSummary {
            echo_peers: witnesses,
            ..MemberListSummary::without_list(peer, gateways)
        };
        self.plan_check(cx, CheckGoal::RetestBetterAddress, survey);
    }

    /// Acts on the result of a retest: switches after the second pass in a row, or schedules the next test.
    pub(super) fn end_retest(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        check: &ConnectivityCheck,
    ) {
        let mut passed = None;
        for ((addr, port), evidence) in check.results() {
            if self.hold_downs.check_allowed(cx.now, addr.socket(port), evidence)
                && evidence != Evidence::None
            {
                passed = passed.or(Some(((addr, port), evidence)));
            }
        }

        let (shortest, longest) = self.retest_intervals(cx);
        match passed {
            Some(((addr, port), evidence))
                if Some((addr, port)) == self.retest_schedule.last_passed_address =>
            {
                self.hold_downs.start(cx.now, addr.socket(port), evidence);
                self.switch_to(cx, detector, (addr, port), TransitionReason::Return);
            }
            Some((home, _)) => {
                self.retest_schedule.due_at = cx.now + shortest;
                self.retest_schedule.last_passed_address = Some(home);
            }
            None => {
                self.retest_schedule = RetestSchedule::due_after(
                    cx.now,
                    (self.retest_schedule.interval * 2).clamp(shortest, longest),
                )
            }
        }
    }
}
