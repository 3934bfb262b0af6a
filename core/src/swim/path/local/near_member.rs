//! Tracks which of a nearby member's two addresses answers pings: the one that it announces to the whole
//! cluster, or its near address, which only hosts of the same site or network can use.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::pending::Purpose;
use crate::swim::timers::Timer;
use crate::time::Time;

/// The number of unanswered pings in a row after which the near address counts as not working.
pub const UNANSWERED_PINGS_MAX: u32 = 5;

/// The timeout of a ping within a site. It is also the longest time that a message waits for the result.
const PING_TIMEOUT: Duration = Duration::from_millis(100);

/// The minimum interval between two rounds of pings that are triggered by outgoing messages.
const MIN_ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the member answers pings at its announced address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnnouncedState {
    /// The address has not been pinged yet, or may have stopped answering.
    Unknown,
    Answers,
    Silent,
}

/// The latest round of pings to the member: one to its near address, and usually one to the announced
/// address.
#[derive(Debug)]
struct PingRound {
    started_at: Time,
    /// The sequence number of the ping to the near address, until it is answered.
    near_seq_no: Option<u32>,
    /// The sequence number of the ping to the announced address, until it is answered.
    announced_seq_no: Option<u32>,
    /// True once [`PING_TIMEOUT`] has passed. A later ack is still accepted.
    has_timed_out: bool,
    /// True if the round was started because a probe of the member timed out.
    is_after_failed_probe: bool,
}

/// The conclusion from a round in which the near address has answered, and the announced address has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundResult {
    /// The announced address used to work, and has also failed a probe. The route to the announced addresses
    /// of all neighbours may be broken.
    RouteBroken,
    /// The announced address is not known to work, and has not answered this time either.
    AnnouncedSilent,
}

/// A member's near address, and the results of the pings to its two addresses.
#[derive(Debug)]
pub struct NearMember {
    pub name: Arc<str>,
    /// The near address.
    pub near_addr: SocketAddr,
    /// True if gossip may use the near address. That of a guest behind NAT is only for other programs.
    pub allows_gossip: bool,
    /// False for a failed member, and for one that is only known from the last run. This node pings such a
    /// member only before it sends it a message.
    is_live: bool,
    round: Option<PingRound>,
    /// The number of unanswered pings to the near address since the last ack.
    unanswered_pings: u32,
    near_addr_works: bool,
    announced_state: AnnouncedState,
}

impl NearMember {
    pub fn new(name: &Arc<str>, near_addr: SocketAddr, allows_gossip: bool) -> NearMember {
        NearMember {
            name: Arc::clone(name),
            near_addr,
            allows_gossip,
            is_live: false,
            round: None,
            unanswered_pings: 0,
            near_addr_works: false,
            announced_state: AnnouncedState::Unknown,
        }
    }

    /// Returns true if the member acks pings to its name at the near address.
    pub fn near_addr_works(&self) -> bool {
        self.near_addr_works
    }

    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Returns true if the near address clearly works or clearly does not, so that it can be pinged rarely.
    pub fn has_test_result(&self) -> bool {
        self.unanswered_pings >= UNANSWERED_PINGS_MAX || self.near_addr_works && self.unanswered_pings == 0
    }

    /// Returns true if gossip goes to the near address.
    pub fn uses_near_addr(&self) -> bool {
        self.allows_gossip && self.near_addr_works && self.announced_state != AnnouncedState::Answers
    }

    /// Returns true if messages have to wait, because one of the two addresses may answer in a moment.
    pub fn is_route_undecided(&self) -> bool {
        let is_asking = self.round.as_ref().is_some_and(|round| !round.has_timed_out);
        is_asking && !self.near_addr_works && self.announced_state != AnnouncedState::Answers
    }

    /// Returns true if an outgoing message should trigger a round of pings, to find out which address to use.
    pub fn needs_ping_round(&self, now: Time) -> bool {
        let is_uncertain = match self.announced_state {
            AnnouncedState::Unknown => true,
            AnnouncedState::Answers => false,
            AnnouncedState::Silent => !self.near_addr_works,
        };
        is_uncertain
            && (self.round.as_ref()).is_none_or(|round| now.since(round.started_at) >= MIN_ROUND_INTERVAL)
    }

    /// Returns true if the announced address has answered its last ping.
    pub fn announced_addr_answers(&self) -> bool {
        self.announced_state == AnnouncedState::Answers
    }

    /// Returns true if the near address works, and the announced address does not.
    pub fn answers_only_at_near_addr(&self) -> bool {
        self.near_addr_works && self.announced_state == AnnouncedState::Silent
    }

    /// Records whether the member is alive. After a failure or a return, both addresses must be tested again.
    pub fn set_live(&mut self, is_live: bool) {
        if std::mem::replace(&mut self.is_live, is_live) != is_live {
            self.near_addr_works &= is_live;
            self.unanswered_pings = 0;
            self.announced_state = AnnouncedState::Unknown;
        }
    }

    /// Marks a working announced address as untested, so that the next message to the member triggers a ping.
    pub fn require_retest(&mut self) {
        if self.announced_addr_answers() {
            self.announced_state = AnnouncedState::Unknown;
        }
    }

    /// Begins a round of pings to the member that announces `announced`. Returns the address and the sequence
    /// number of each ping.
    pub fn start_round(
        &mut self,
        cx: &mut Context<'_>,
        announced: SocketAddr,
        is_after_failed_probe: bool,
    ) -> impl Iterator<Item = (SocketAddr, u32)> + use<> {
        self.close_round(cx);
        let mut ask = || cx.pending_requests.open(Purpose::Nearby(announced));
        let near = ask();
        let far = self.allows_gossip.then(ask);
        if self.allows_gossip {
            cx.timers.set(cx.now + PING_TIMEOUT, Timer::Nearby(announced));
        }

        self.round = Some(PingRound {
            started_at: cx.now,
            near_seq_no: Some(near),
            announced_seq_no: far,
            has_timed_out: !self.allows_gossip,
            is_after_failed_probe,
        });
        let far = far.map(|seq_no| (announced, seq_no));
        far.into_iter().chain([(self.near_addr, near)])
    }

    /// Records the ack of a ping of the current round.
    pub fn note_ack(&mut self, seq_no: u32) {
        let Some(round) = &mut self.round else { return };
        if round.near_seq_no.take_if(|asked| *asked == seq_no).is_some() {
            self.near_addr_works = true;
            self.unanswered_pings = 0;
        } else if round.announced_seq_no.take_if(|asked| *asked == seq_no).is_some() {
            self.announced_state = AnnouncedState::Answers;
        }
    }

    /// Updates the state of the announced address once the round has timed out. A single lost ping only makes
    /// the state unknown, so that the address is pinged again soon.
    pub fn end_round(&mut self, now: Time) -> Option<RoundResult> {
        let is_due =
            |round: &&mut PingRound| !round.has_timed_out && now.since(round.started_at) >= PING_TIMEOUT;
        let round = self.round.as_mut().filter(is_due)?;
        round.has_timed_out = true;
        round.announced_seq_no?;

        let (state, finding) = match self.announced_state {
            AnnouncedState::Answers => (
                AnnouncedState::Unknown,
                round.is_after_failed_probe.then_some(RoundResult::RouteBroken),
            ),
            AnnouncedState::Unknown | AnnouncedState::Silent => {
                (AnnouncedState::Silent, Some(RoundResult::AnnouncedSilent))
            }
        };
        self.announced_state = state;

        if round.near_seq_no.is_none() {
            finding
        } else {
            None
        }
    }

    /// Returns true if no round of pings is waiting for its timeout.
    pub fn has_no_running_round(&self) -> bool {
        self.round.as_ref().is_none_or(|round| round.has_timed_out)
    }

    /// Stops waiting for the acks of the last round, and counts a missing ack from the near address as a
    /// loss.
    pub fn close_round(&mut self, cx: &mut Context<'_>) {
        let Some(round) = &mut self.round else { return };
        if let Some(seq_no) = round.announced_seq_no.take() {
            cx.pending_requests.close(seq_no);
        }
        if let Some(seq_no) = round.near_seq_no.take() {
            cx.pending_requests.close(seq_no);
            self.unanswered_pings = self.unanswered_pings.saturating_add(1);
            self.near_addr_works &= self.unanswered_pings < UNANSWERED_PINGS_MAX;
        }
    }
}
