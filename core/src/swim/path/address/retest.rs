//! A node on a fallback tests its first choice now and then, and a guest its own addresses. Each takes back one that has
//! passed twice in a row.

use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::IteratorRandom;

use super::check::{Check, Evidence};
use super::survey::{GATEWAYS_MAX, Survey};
use super::transition::Reason;
use super::watch::interval;
use super::{Address, Goal, Role, State};
use crate::swim::Context;
use crate::swim::detector::Detector;
use crate::swim::members::State as MemberState;
use crate::swim::path::client::Home;
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, has_tag};

/// The shortest and the longest pause between the tests of a guest.
const GUEST_PAUSES: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// The shortest pause on a fallback, and the longest in probe intervals. Both follow from the deadlines in
/// docs/addresses.md, with room for a test that fails by chance.
const FALLBACK_PAUSE: Duration = Duration::from_secs(4);
const FALLBACK_PAUSE_MAX: u32 = 12;

/// The number of members that must echo the first choice in each test.
const WITNESSES: usize = 2;

/// The schedule of the tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retest {
    pub at: Time,
    pause: Duration,
    /// The address that has passed the last test.
    passed: Option<Home>,
}

impl Retest {
    pub fn after(now: Time, pause: Duration) -> Retest {
        Retest {
            at: now + pause,
            pause,
            passed: None,
        }
    }
}

impl Address {
    /// The pause between two tests that an address has to pass, and the longest one after a failure.
    pub(super) fn retest_pauses(&self, cx: &Context<'_>) -> (Duration, Duration) {
        match self.relay() {
            Some(_) => GUEST_PAUSES,
            None => (FALLBACK_PAUSE, interval(cx) * FALLBACK_PAUSE_MAX),
        }
    }

    /// Plans a test if there is a better address than the announced one, and the test is due.
    pub(super) fn plan_retest(&mut self, cx: &mut Context<'_>, detector: &Detector) {
        let first = if self.state == State::Direct {
            self.candidates.way_back()
        } else {
            None
        };
        let is_guest = self.state == State::Relayed && self.role == Role::Any;
        if first.is_none() && !is_guest || self.is_testing() {
            return;
        }
        if cx.now < self.retest.at {
            if first.is_some() {
                self.wake_at(cx, self.retest.at);
            }
            return;
        }
        let mut sample = |count, fits: &dyn Fn(&[u8]) -> bool| -> Vec<SocketAddr> {
            let members = detector.members().iter();
            let live =
                members.filter(|record| record.state == MemberState::Alive && fits(&record.facts.meta));
            let others = live.map(|record| record.facts.socket()).filter(|addr| {
                let is_other_family = first.is_some_and(|(first, _)| first.ip().is_ipv4() != addr.is_ipv4());
                !is_other_family && *addr != cx.config.facts.socket()
            });
            others.sample(cx.rng, count)
        };
        let gateways = sample(GATEWAYS_MAX, &|meta| {
            self.role == Role::Any && has_tag(meta, GATEWAY)
        });
        let witnesses = if is_guest || !gateways.is_empty() {
            Vec::new()
        } else {
            sample(WITNESSES, &|meta| !has_tag(meta, GUEST))
        };
        let Some(&peer) = gateways.first().or(witnesses.first()) else {
            self.retest.at = cx.now + self.retest_pauses(cx).0;
            return;
        };
        let survey = Survey {
            witnesses,
            ..Survey::without_list(peer, gateways)
        };
        self.plan(cx, Goal::Return, survey);
    }

    pub(super) fn end_retest(&mut self, cx: &mut Context<'_>, detector: &mut Detector, check: &Check) {
        let mut passed = None;
        for ((addr, port), evidence) in check.results() {
            if self.holds.weigh(cx.now, addr.socket(port), evidence) && evidence != Evidence::None {
                passed = passed.or(Some(((addr, port), evidence)));
            }
        }
        let (shortest, longest) = self.retest_pauses(cx);
        match passed {
            Some(((addr, port), evidence)) if Some((addr, port)) == self.retest.passed => {
                self.holds.place(cx.now, addr.socket(port), evidence);
                self.take(cx, detector, (addr, port), Reason::Return);
            }
            Some((home, _)) => {
                self.retest.at = cx.now + shortest;
                self.retest.passed = Some(home);
            }
            None => self.retest = Retest::after(cx.now, (self.retest.pause * 2).clamp(shortest, longest)),
        }
    }
}
