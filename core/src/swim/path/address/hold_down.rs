//! Hold-down timers, which keep this node from flapping between addresses. A connectivity check can pass for
//! an address that members cannot reach. So an address that was tried is not taken on the same evidence again
//! for a growing time. Different evidence shows that the network has changed, and overrides the hold-down.
//! The evidence is the result of the check: a gateway has connected, only acks have arrived, or neither.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::check::Evidence;
use crate::time::Time;

/// The length of the first hold-down. Each further one on the same evidence is four times as long. A firewall
/// may open just as an address fails, so this time and the next test must fit into the 60 s of
/// docs/addresses.md.
const INITIAL_HOLD_DOWN: Duration = Duration::from_secs(40);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(3600);

/// The hold-down of each address that was tried.
#[derive(Debug, Default)]
pub struct HoldDowns(BTreeMap<SocketAddr, HoldDown>);

#[derive(Clone, Copy, Debug)]
struct HoldDown {
    evidence: Evidence,
    duration: Duration,
    until: Time,
}

impl HoldDowns {
    /// Starts a hold-down for an address that is now tried on this evidence. It is longer than the previous
    /// one.
    pub fn start(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) {
        self.insert(now, addr, evidence, 4);
    }

    /// Starts a hold-down for an address that has failed in spite of this evidence. It is no longer than the
    /// previous one, and a running one is not extended, because a firewall may have opened between the
    /// failure and the test.
    pub fn renew(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) {
        if self.check_allowed(now, addr, evidence) {
            self.insert(now, addr, evidence, 1);
        }
    }

    fn insert(&mut self, now: Time, addr: SocketAddr, evidence: Evidence, growth: u32) {
        self.0.retain(|_, hold| now < hold.until + MAX_HOLD_DOWN);
        let last = self.0.get(&addr).filter(|hold| hold.evidence == evidence);
        let duration = last.map_or(INITIAL_HOLD_DOWN, |hold| {
            (hold.duration * growth).min(MAX_HOLD_DOWN)
        });
        let hold = HoldDown {
            evidence,
            duration,
            until: now + duration,
        };
        self.0.insert(addr, hold);
    }

    /// Returns true if the address may be taken on this evidence. Weaker evidence than before clears the
    /// hold-down.
    pub fn check_allowed(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) -> bool {
        match self.0.get(&addr) {
            Some(hold) if evidence < hold.evidence => {
                self.0.remove(&addr);
                true
            }
            // An address without any evidence gets a single try.
            Some(hold) => evidence > hold.evidence || evidence != Evidence::None && hold.until <= now,
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewing_a_hold_down_never_makes_it_longer() {
        let mut holds = HoldDowns::default();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);

        holds.start(at(0), addr, Evidence::Reached);
        holds.renew(at(25), addr, Evidence::Reached);
        assert!(!holds.check_allowed(at(39), addr, Evidence::Reached));
        assert!(holds.check_allowed(at(40), addr, Evidence::Reached));

        holds.renew(at(50), addr, Evidence::Reached);
        assert!(!holds.check_allowed(at(89), addr, Evidence::Reached));
        assert!(holds.check_allowed(at(90), addr, Evidence::Reached));
    }

    #[test]
    fn a_hold_down_after_a_different_check_result_starts_at_the_initial_length() {
        let mut holds = HoldDowns::default();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        holds.renew(at(0), addr, Evidence::None);
        holds.start(at(20), addr, Evidence::Echoed);
        assert!(!holds.check_allowed(at(59), addr, Evidence::Echoed));
        assert!(holds.check_allowed(at(60), addr, Evidence::Echoed));
    }

    #[test]
    fn an_unverified_address_is_retried_only_an_hour_after_its_hold_down() {
        let mut holds = HoldDowns::default();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let other = SocketAddr::from(([10, 0, 0, 2], 7946));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        holds.start(at(0), addr, Evidence::None);

        for (second, is_allowed) in [(3639, false), (3640, true)] {
            holds.start(at(second), other, Evidence::Reached);
            assert_eq!(holds.check_allowed(at(second), addr, Evidence::None), is_allowed);
        }
    }

    /// A different result lifts the hold-down.
    #[test]
    fn a_hold_down_quadruples_each_time_the_check_result_is_the_same() {
        let mut holds = HoldDowns::default();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);

        let mut taken = Vec::new();
        for second in 0..6000 {
            if holds.check_allowed(at(second), addr, Evidence::Echoed) {
                holds.start(at(second), addr, Evidence::Echoed);
                taken.push(second);
            }
        }
        assert_eq!(taken, [0, 40, 200, 840, 3400]);

        assert!(holds.check_allowed(at(6000), addr, Evidence::Reached));
        assert!(!holds.check_allowed(at(6000), addr, Evidence::Echoed));
        holds.check_allowed(at(6001), addr, Evidence::None);
        assert!(holds.check_allowed(at(6002), addr, Evidence::Echoed));
    }
}
