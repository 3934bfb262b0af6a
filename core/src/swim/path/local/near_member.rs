//! The two addresses of one member near this node, and which of them answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::questions::Purpose;
use crate::swim::timers::Timer;
use crate::time::Time;

/// The number of pings in a row without an answer after which the near address does not work.
pub const PINGS: u32 = 5;

/// The time in which a member of the same site answers. Messages to the member wait no longer for that answer.
const PING_TIMEOUT: Duration = Duration::from_millis(100);

/// The shortest time between two rounds of pings that messages to the member cause.
const PAUSE: Duration = Duration::from_secs(1);

/// What the pings to the address that the member announces to all have shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Announced {
    /// The address was not asked yet, or may have stopped answering.
    Unknown,
    Answers,
    Silent,
}

/// The last pings to the member.
#[derive(Debug)]
struct Round {
    began: Time,
    /// The sequence number of the ping to the near address, until it is answered.
    near: Option<u32>,
    /// The same for the announced address.
    announced: Option<u32>,
    /// True if the pings have had their [`PING_TIMEOUT`]. A later answer still counts.
    is_over: bool,
    /// True if a probe of the member had no answer.
    follows_silence: bool,
}

/// The conclusion from a round of pings that the near address alone has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The announced address has failed a probe, too. The route to the addresses of all neighbours may be broken.
    Broken,
    /// The announced address is silent.
    Silent,
}

/// An address for hosts near a member, and what this node knows of it.
#[derive(Debug)]
pub struct NearMember {
    pub name: Arc<str>,
    /// The near address.
    pub at: SocketAddr,
    /// True if gossip may take this route. The address of a guest is only for programs.
    pub takes_gossip: bool,
    /// False for a failed member, and for one of the last run. This node pings such a member only before it
    /// sends a message there.
    is_living: bool,
    round: Option<Round>,
    /// The number of pings to the near address without an answer since the last answer.
    silence: u32,
    works: bool,
    announced: Announced,
}

impl NearMember {
    pub fn new(name: &Arc<str>, at: SocketAddr, takes_gossip: bool) -> NearMember {
        NearMember {
            name: Arc::clone(name),
            at,
            takes_gossip,
            is_living: false,
            round: None,
            silence: 0,
            works: false,
            announced: Announced::Unknown,
        }
    }

    /// Returns true if the member answers to its name at the near address.
    pub fn works(&self) -> bool {
        self.works
    }

    pub fn is_living(&self) -> bool {
        self.is_living
    }

    /// Returns true if regular pings have a result, so that they can be rare.
    pub fn is_known(&self) -> bool {
        self.silence >= PINGS || self.works && self.silence == 0
    }

    /// Returns true if gossip goes to the near address.
    pub fn is_detour(&self) -> bool {
        self.takes_gossip && self.works && self.announced != Announced::Answers
    }

    /// Returns true if messages have to wait, because one of the two addresses may answer in a moment.
    pub fn is_undecided(&self) -> bool {
        let is_asking = self.round.as_ref().is_some_and(|round| !round.is_over);
        is_asking && !self.works && self.announced != Announced::Answers
    }

    /// Returns true if a message to the member has to begin a round of pings.
    pub fn wants_round(&self, now: Time) -> bool {
        let is_open = match self.announced {
            Announced::Unknown => true,
            Announced::Answers => false,
            Announced::Silent => !self.works,
        };
        is_open && (self.round.as_ref()).is_none_or(|round| now.since(round.began) >= PAUSE)
    }

    /// Returns true if the announced address has answered its last ping.
    pub fn is_direct(&self) -> bool {
        self.announced == Announced::Answers
    }

    /// Returns true if the near address works, and the announced address does not.
    pub fn is_silent(&self) -> bool {
        self.works && self.announced == Announced::Silent
    }

    /// Notes whether the member is alive. A member that fails or returns has to answer again.
    pub fn set_living(&mut self, is_living: bool) {
        if std::mem::replace(&mut self.is_living, is_living) != is_living {
            self.works &= is_living;
            self.silence = 0;
            self.announced = Announced::Unknown;
        }
    }

    /// Lets the next message to the member check the announced address.
    pub fn doubt(&mut self) {
        if self.is_direct() {
            self.announced = Announced::Unknown;
        }
    }

    /// Begins a round of pings to the member that announces `announced`. Returns the address and the sequence
    /// number of each ping.
    pub fn ask(
        &mut self,
        cx: &mut Context<'_>,
        announced: SocketAddr,
        follows_silence: bool,
    ) -> impl Iterator<Item = (SocketAddr, u32)> + use<> {
        self.close(cx);
        let mut ask = || cx.questions.open(Purpose::Nearby(announced));
        let near = ask();
        let far = self.takes_gossip.then(ask);
        if self.takes_gossip {
            cx.timers.set(cx.now + PING_TIMEOUT, Timer::Nearby(announced));
        }
        self.round = Some(Round {
            began: cx.now,
            near: Some(near),
            announced: far,
            is_over: !self.takes_gossip,
            follows_silence,
        });
        let far = far.map(|seq_no| (announced, seq_no));
        far.into_iter().chain([(self.at, near)])
    }

    /// Notes the answer to a ping.
    pub fn answered(&mut self, seq_no: u32) {
        let Some(round) = &mut self.round else { return };
        if round.near.take_if(|asked| *asked == seq_no).is_some() {
            self.works = true;
            self.silence = 0;
        } else if round.announced.take_if(|asked| *asked == seq_no).is_some() {
            self.announced = Announced::Answers;
        }
    }

    /// Judges the announced address when the pings have had their time. A single lost ping leaves the address
    /// unknown, so that it is asked again soon.
    pub fn end_round(&mut self, now: Time) -> Option<Finding> {
        let is_due = |round: &&mut Round| !round.is_over && now.since(round.began) >= PING_TIMEOUT;
        let round = self.round.as_mut().filter(is_due)?;
        round.is_over = true;
        round.announced?;
        let (state, finding) = match self.announced {
            Announced::Answers => (
                Announced::Unknown,
                round.follows_silence.then_some(Finding::Broken),
            ),
            Announced::Unknown | Announced::Silent => (Announced::Silent, Some(Finding::Silent)),
        };
        self.announced = state;
        if round.near.is_none() { finding } else { None }
    }

    /// Returns true unless the pings of the last round still have time.
    pub fn is_idle(&self) -> bool {
        self.round.as_ref().is_none_or(|round| round.is_over)
    }

    /// Stops waiting for the answers of the last round.
    pub fn close(&mut self, cx: &mut Context<'_>) {
        let Some(round) = &mut self.round else { return };
        if let Some(seq_no) = round.announced.take() {
            cx.questions.close(seq_no);
        }
        if let Some(seq_no) = round.near.take() {
            cx.questions.close(seq_no);
            self.silence = self.silence.saturating_add(1);
            self.works &= self.silence < PINGS;
        }
    }
}
