//! Keeps this node from flapping. A check can succeed for an address that members cannot reach, so an address is not
//! taken on the same evidence again for a growing time. Other evidence shows that the network has changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::check::Evidence;
use crate::time::Time;

/// The first hold lasts this long, and each further one on the same evidence four times as long. A firewall may open just
/// as an address fails, so the first hold and the next test must fit into the 60 s of docs/addresses.md.
const FIRST: Duration = Duration::from_secs(40);
const LONGEST: Duration = Duration::from_secs(3600);

/// The addresses that were tried.
#[derive(Debug, Default)]
pub struct Holds(BTreeMap<SocketAddr, Hold>);

#[derive(Clone, Copy, Debug)]
struct Hold {
    evidence: Evidence,
    lasts: Duration,
    until: Time,
}

impl Holds {
    /// Notes that an address is tried on this evidence.
    pub fn place(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) {
        self.insert(now, addr, evidence, 4);
    }

    /// Notes that an address has failed in spite of this evidence. The hold does not grow, and one that runs stays as it
    /// is, because a firewall may have opened between the failure and the test.
    pub fn renew(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) {
        if self.weigh(now, addr, evidence) {
            self.insert(now, addr, evidence, 1);
        }
    }

    fn insert(&mut self, now: Time, addr: SocketAddr, evidence: Evidence, growth: u32) {
        self.0.retain(|_, hold| now < hold.until + LONGEST);
        let last = self.0.get(&addr).filter(|hold| hold.evidence == evidence);
        let lasts = last.map_or(FIRST, |hold| (hold.lasts * growth).min(LONGEST));
        let hold = Hold {
            evidence,
            lasts,
            until: now + lasts,
        };
        self.0.insert(addr, hold);
    }

    /// Takes the result of a test. Returns true if the address may be taken on this evidence.
    pub fn weigh(&mut self, now: Time, addr: SocketAddr, evidence: Evidence) -> bool {
        match self.0.get(&addr) {
            Some(hold) if evidence < hold.evidence => {
                self.0.remove(&addr);
                true
            }
            // An address for which nothing speaks gets a single try.
            Some(hold) => evidence > hold.evidence || evidence != Evidence::None && hold.until <= now,
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_right_after_a_try_does_not_extend_the_hold() {
        let (mut holds, addr) = (Holds::default(), SocketAddr::from(([10, 0, 0, 1], 7946)));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        holds.place(at(0), addr, Evidence::Reached);
        holds.renew(at(25), addr, Evidence::Reached);
        assert!(!holds.weigh(at(39), addr, Evidence::Reached));
        assert!(holds.weigh(at(40), addr, Evidence::Reached));
        holds.renew(at(50), addr, Evidence::Reached);
        assert!(!holds.weigh(at(89), addr, Evidence::Reached));
        assert!(holds.weigh(at(90), addr, Evidence::Reached));
    }

    #[test]
    fn a_failure_that_the_test_has_confirmed_does_not_extend_the_next_hold() {
        let (mut holds, addr) = (Holds::default(), SocketAddr::from(([10, 0, 0, 1], 7946)));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        holds.renew(at(0), addr, Evidence::None);
        holds.place(at(20), addr, Evidence::Echoed);
        assert!(!holds.weigh(at(59), addr, Evidence::Echoed));
        assert!(holds.weigh(at(60), addr, Evidence::Echoed));
    }

    #[test]
    fn an_address_without_evidence_gets_one_try_until_its_hold_down_is_forgotten() {
        let mut holds = Holds::default();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let other = SocketAddr::from(([10, 0, 0, 2], 7946));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        holds.place(at(0), addr, Evidence::None);
        for (second, is_allowed) in [(3639, false), (3640, true)] {
            holds.place(at(second), other, Evidence::Reached);
            assert_eq!(holds.weigh(at(second), addr, Evidence::None), is_allowed);
        }
    }

    #[test]
    fn the_same_evidence_counts_ever_more_seldom_and_a_change_at_once() {
        let (mut holds, addr) = (Holds::default(), SocketAddr::from(([10, 0, 0, 1], 7946)));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        let mut taken = Vec::new();
        for second in 0..6000 {
            if holds.weigh(at(second), addr, Evidence::Echoed) {
                holds.place(at(second), addr, Evidence::Echoed);
                taken.push(second);
            }
        }
        assert_eq!(taken, [0, 40, 200, 840, 3400]);
        assert!(holds.weigh(at(6000), addr, Evidence::Reached));
        assert!(!holds.weigh(at(6000), addr, Evidence::Echoed));
        holds.weigh(at(6001), addr, Evidence::None);
        assert!(holds.weigh(at(6002), addr, Evidence::Echoed));
    }
}
