//! A guest tests its own addresses now and then, and takes one back that has passed twice in a row.

use std::time::Duration;

use rand::seq::IteratorRandom;

use super::check::{Check, Evidence};
use super::survey::{GATEWAYS_MAX, Survey};
use super::{Address, Goal};
use crate::swim::Context;
use crate::swim::detector::Detector;
use crate::swim::members::{Record, State as MemberState};
use crate::swim::path::client::Home;
use crate::time::Time;
use crate::wire::{GATEWAY, has_tag};

/// The pause before a guest first tests its own address, and between two tests that it has to pass.
pub const RETEST: Duration = Duration::from_secs(10);
const RETEST_MAX: Duration = Duration::from_secs(300);

/// The schedule on which a guest tests its own addresses.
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
    pub(super) fn test_own_address(&mut self, cx: &mut Context<'_>, detector: &Detector) {
        if self.is_testing() {
            return;
        }
        let is_gateway =
            |record: &&Record| record.state == MemberState::Alive && has_tag(&record.facts.meta, GATEWAY);
        let gateways = detector.members().iter().filter(is_gateway);
        let gateways = gateways
            .map(|record| record.facts.socket())
            .sample(cx.rng, GATEWAYS_MAX);
        let Some(&peer) = gateways.first() else {
            self.retest.at = cx.now + RETEST;
            return;
        };
        self.candidates.aim_at(peer, false);
        self.planned = Some((Goal::Return, Survey::without_list(peer, gateways)));
        self.wake_at(cx, cx.now);
    }

    pub(super) fn end_retest(&mut self, cx: &mut Context<'_>, detector: &mut Detector, check: &Check) {
        let mut passed = None;
        for ((addr, port), evidence) in check.results() {
            let is_free = self.holds.weigh(cx.now, addr.socket(port), evidence);
            if is_free && evidence == Evidence::Reached {
                passed = passed.or(Some((addr, port)));
            }
        }
        match passed {
            Some((addr, port)) if passed == self.retest.passed => {
                self.holds.place(cx.now, addr.socket(port), Evidence::Reached);
                self.take(cx, detector, (addr, port));
            }
            Some(_) => (self.retest.at, self.retest.passed) = (cx.now + RETEST, passed),
            None => self.retest = Retest::after(cx.now, (self.retest.pause * 2).clamp(RETEST, RETEST_MAX)),
        }
    }
}
