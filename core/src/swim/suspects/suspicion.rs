//! Suspicions with confirmations (Lifeguard, section "LHA Suspicion"; docs/internals/protocol.md#a16-suspicion).
//!
//! A suspicion begins with its longest timeout. Each peer that confirms the suspicion independently shortens
//! the timeout. So a member that many nodes cannot reach is declared failed soon. A member that only this
//! node cannot reach has much time to refute.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::bounds::MAX_WITNESSES;
use crate::swim::formulas::suspicion_timeout;
use crate::swim::members::Facts;
use crate::swim::sites::fast_time::FastTime;
use crate::time::Time;

/// The suspicion of one member. It determines how long the member still has to refute.
#[derive(Debug)]
pub struct Suspicion {
    started: Time,
    min: Duration,
    max: Duration,
    /// The number of confirmations after which the timeout is shortest.
    k: u32,
    /// The members that suspect the member, the first accuser first. There are never more than k + 1.
    accusers: Vec<Box<str>>,
    /// The refused connections and other evidence that the suspect's process has exited.
    pub evidence: Evidence,
    /// The shorter timeout for a suspect in this node's site, once a member of that site has suspected it.
    pub fast: Option<FastTime>,
    /// True if the suspect has not answered a probe of this node.
    pub has_failed_own_probe: bool,
    /// The earliest time at which this node pings the suspect for another member.
    pub next_forward_at: Time,
}

impl Suspicion {
    /// Begins a suspicion. `initiator` is the first accuser.
    pub fn new(started: Time, k: u32, min: Duration, max: Duration, initiator: &str) -> Self {
        Suspicion {
            started,
            min,
            max,
            k,
            accusers: vec![initiator.into()],
            evidence: Evidence::default(),
            fast: None,
            has_failed_own_probe: false,
            next_forward_at: started,
        }
    }

    /// The time when the suspect is declared failed.
    pub fn deadline(&self) -> Time {
        let slow = self.started + suspicion_timeout(self.confirmations(), self.k, self.min, self.max);
        let fast = self.fast.as_ref().and_then(FastTime::deadline);
        fast.map_or(slow, |fast| fast.min(slow))
    }

    /// Records a sign of life of the suspect, which clears the evidence and cancels the site's shorter
    /// timeout.
    pub fn note_life(&mut self) {
        self.evidence.note_life();
        if let Some(fast) = &mut self.fast {
            fast.note_life();
        }
    }

    /// Extends the suspicion after a pause of this process, which ended `now`. A refutation may have arrived
    /// during the pause, and this process has to read it first. So the suspicion is extended by up to
    /// `grace`, and ends no earlier than `grace` after the pause.
    pub fn extend_after_pause(&mut self, now: Time, pause: Duration, grace: Duration) {
        self.postpone(now, pause.min(grace));
        let short_by = (now + grace).since(self.deadline());
        self.started += short_by;
        if let Some(fast) = &mut self.fast {
            fast.postpone(now + short_by, short_by);
        }
    }

    /// Extends the suspicion by a time that ended `now`, in which this process could receive nothing. A
    /// suspicion that began within that time is extended only by the part since its beginning.
    fn postpone(&mut self, now: Time, by: Duration) {
        self.started = (self.started + by).min(now);
        if let Some(fast) = &mut self.fast {
            fast.postpone(now, by);
        }
    }

    /// Extends the suspicion after a time `by` without any message, which ended `now`. Messages arrive again,
    /// so the cause was this node or its network. Each further silence extends it again.
    pub fn extend_after_silence(&mut self, now: Time, by: Duration) {
        self.postpone(now, by.min(self.max_delay()));
    }

    /// How long after the deadline this node may delay declaring the failure while it receives no messages.
    /// The delay has a limit, because the other members may really have failed.
    pub fn max_delay(&self) -> Duration {
        self.max
    }

    /// The number of peers that have confirmed the suspicion.
    pub fn confirmations(&self) -> u32 {
        self.accusers.len() as u32 - 1
    }

    /// The number of confirmations after which the timeout is shortest.
    pub fn expected_confirmations(&self) -> u32 {
        self.k
    }

    /// Counts a confirmation. Returns true if the confirmation is new. The caller must then broadcast it.
    pub fn confirm(&mut self, from: &str) -> bool {
        if self.confirmations() >= self.k || self.accusers.iter().any(|known| **known == *from) {
            return false;
        }
        self.accusers.push(from.into());
        true
    }
}

/// The evidence that a suspect's process has exited, and the state of the checks that collect it.
#[derive(Debug, Default)]
pub struct Evidence {
    /// The other members whose connections the suspect's host has refused, or whose indirect ping has failed.
    pub witnesses: Vec<Box<str>>,
    /// When the suspect's host first and last refused a connection of this node, since the last sign of life.
    pub refused: Option<Refusals>,
    /// This node's pending pings of the suspect.
    pub check: Option<Check>,
    /// The time of the next step. A timer that fires earlier is outdated.
    pub due: Option<Time>,
    /// The number of times that this node has checked the suspect.
    pub checks: u32,
    /// The number of times that this node has decided at random whether to check the suspect.
    pub draws: u32,
    pub controls: ControlPings,
    /// The members that were asked to ping the suspect as well.
    pub indirect: Option<IndirectProbe>,
}

/// When a suspect's host has refused connections from this node.
#[derive(Clone, Copy, Debug)]
pub struct Refusals {
    pub first: Time,
    pub last: Time,
}

/// The pings of other members, called controls, which show whether the network path to a suspect works.
#[derive(Clone, Copy, Debug, Default)]
pub struct ControlPings {
    /// The number of times that controls were pinged.
    pub round: u32,
    /// The number of controls whose answer is missing. `None` if none was asked, or if one could not be reached.
    pub outstanding: Option<usize>,
}

/// A check of a suspect by this node: a ping by datagram, and one over a stream.
#[derive(Debug)]
pub struct Check {
    pub seq_no: u32,
    /// The time until which the ping by datagram may still be answered.
    pub ack_deadline: Time,
    pub refused: Option<Time>,
}

/// The members that were asked to ping a suspect, with the sequence number of the ping.
#[derive(Debug)]
pub struct IndirectProbe {
    pub seq_no: u32,
    pub peers: Vec<Arc<Facts>>,
}

impl Evidence {
    /// Returns true if the suspect's host has refused a connection of this node, or there is a witness.
    pub fn is_refused(&self) -> bool {
        self.refused.is_some() || !self.witnesses.is_empty()
    }

    /// Returns true if the suspect's host has refused a connection of this node itself.
    pub fn has_refused_this_node(&self) -> bool {
        self.refused.is_some()
    }

    /// Returns true if an ack with this sequence number is a sign of life of the suspect.
    pub fn awaits_ack(&self, seq_no: u32) -> bool {
        let check = self.check.as_ref().map(|check| check.seq_no);
        let indirect = self.indirect.as_ref().map(|indirect| indirect.seq_no);
        [check, indirect].contains(&Some(seq_no))
    }

    /// Adds a member whose connection was refused too, or whose indirect ping has failed. Returns false if it
    /// is a witness already, or if there are enough.
    pub fn add_witness(&mut self, name: &str) -> bool {
        let is_new =
            self.witnesses.len() < MAX_WITNESSES && !self.witnesses.iter().any(|known| **known == *name);
        if is_new {
            self.witnesses.push(name.into());
        }
        is_new
    }

    /// Handles a nack from this address. Returns true if the nack comes from a new witness.
    pub fn handle_nack(&mut self, from: SocketAddr, seq_no: u32) -> bool {
        let indirect = self
            .indirect
            .as_ref()
            .filter(|indirect| indirect.seq_no == seq_no);
        let peer = indirect.and_then(|indirect| indirect.peers.iter().find(|peer| peer.socket() == from));
        let name = peer.map(|peer| Arc::clone(&peer.name));
        name.is_some_and(|name| self.add_witness(&name))
    }

    /// Drops all evidence, because there is a sign of life.
    pub fn note_life(&mut self) {
        *self = Evidence {
            checks: self.checks,
            draws: self.draws,
            ..Evidence::default()
        };
    }

    /// Records that the suspect's host has refused a connection of this node at the time `at`.
    pub fn note_refusal(&mut self, at: Time) {
        let first = self.refused.map_or(at, |refusals| refusals.first);
        self.refused = Some(Refusals { first, last: at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Those beyond the expected number are ignored.
    #[test]
    fn only_confirmations_from_distinct_members_shorten_the_suspicion_timeout() {
        let (min, max) = (Duration::from_secs(4), Duration::from_secs(24));
        let mut suspicion = Suspicion::new(Time::ZERO, 2, min, max, "a");
        assert_eq!(suspicion.deadline(), Time::ZERO + max);
        assert!(!suspicion.confirm("a"));
        assert!(suspicion.confirm("b"));
        assert!(!suspicion.confirm("b"));
        assert_eq!(suspicion.deadline(), Time::ZERO + Duration::from_millis(11_381));
        assert!(suspicion.confirm("c"));
        assert!(!suspicion.confirm("d"));
        assert_eq!(suspicion.deadline(), Time::ZERO + min);
    }

    #[test]
    fn without_expected_confirmations_the_timeout_is_the_minimum() {
        let (min, max) = (Duration::from_secs(4), Duration::from_secs(24));
        let suspicion = Suspicion::new(Time::ZERO, 0, min, max, "a");
        assert_eq!(suspicion.deadline(), Time::ZERO + min);
    }

    #[test]
    fn a_process_stall_extends_a_suspicion_only_by_the_grace_period() {
        let (min, max) = (Duration::from_secs(4), Duration::from_secs(24));
        let (grace, at) = (Duration::from_millis(500), |ms| {
            Time::ZERO + Duration::from_millis(ms)
        });
        // The suspicion's start, the length and end of the stall; then the deadline before and after it.
        for (began, pause, now, before, after) in [
            (0, 1200, 5000, 24_000, 24_500),
            (0, 200, 5000, 24_000, 24_200),
            (0, 30_000, 31_000, 24_000, 31_500),
            (0, 1200, 23_900, 24_000, 24_500),
            (31_000, 30_000, 31_000, 55_000, 55_000),
        ] {
            let mut suspicion = Suspicion::new(at(began), 2, min, max, "a");
            assert_eq!(suspicion.deadline(), at(before));
            suspicion.extend_after_pause(at(now), Duration::from_millis(pause), grace);
            assert_eq!(suspicion.deadline(), at(after), "{began} {pause} {now}");
        }
    }

    /// Each extension is at most the maximum timeout, and covers only the time since the suspicion began.
    #[test]
    fn a_suspicion_is_extended_by_the_time_without_inbound_traffic() {
        let (min, max) = (Duration::from_secs(4), Duration::from_secs(24));
        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        let mut suspicion = Suspicion::new(at(5), 2, min, max, "a");
        // The end and the length of each silence, and the suspicion's adjusted start.
        for (until, silent, began) in [(8, 10, 8), (20, 10, 18), (100, 30, 42), (200, 30, 66)] {
            suspicion.extend_after_silence(at(until), Duration::from_secs(silent));
            assert_eq!(suspicion.deadline(), at(began) + max, "until {until}");
        }
    }

    #[test]
    fn a_refused_connection_is_evidence_whether_seen_locally_or_by_a_witness() {
        let mut evidence = Evidence::default();
        evidence.note_refusal(Time::ZERO);
        assert!(evidence.is_refused());
        evidence.note_life();
        assert!(!evidence.is_refused());
        evidence.add_witness("b");
        assert!(evidence.is_refused());
    }
}
