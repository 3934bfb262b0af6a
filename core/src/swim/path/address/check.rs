//! The connectivity check: tests local addresses without announcing them.
//!
//! * Gateways dial each address back over TCP. The dialled host must know a random number, because another host may
//!   have the same address in the gateway's network. A gateway that does not answer proves nothing.
//! * Any member, even one that runs Serf, sends the ack of a ping to the address that the ping names. Such an echo is
//!   weaker evidence, because a stateful firewall lets answers in.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::candidates::Candidates;
use super::survey::{GATEWAYS_MAX, Survey};
use crate::swim::path::client::Home;
use crate::swim::path::dial_back::{self, DIAL_TIMEOUT};
use crate::swim::questions::{Exchange, Purpose};
use crate::swim::{Context, Egress, encoded};
use crate::time::Time;
use crate::wire::ext::DialBack;
use crate::wire::message::{Ping, StreamMessage};

/// The time that a gateway's answer may need after its own timeout.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The pings for the echo of one address, and the pause between them.
const PINGS: u32 = 3;
const PING_PAUSE: Duration = Duration::from_millis(400);

/// What speaks for an address, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    None,
    Echoed,
    Reached,
}

/// How many gateways must reach an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standard {
    /// One, because members list this node there.
    One,
    /// One, if a member echoes as well. This is for a host that was a member before.
    OneAndEcho,
    /// All that answer.
    Answering,
    /// All that are asked. Without gateways, all witnesses must echo.
    All,
}

/// One test of some addresses.
#[derive(Debug)]
pub struct Check {
    pub survey: Survey,
    pub begun: Time,
    subjects: Vec<Subject>,
    asked: usize,
    /// The gateways that have answered, the nearest first.
    answered: Vec<SocketAddr>,
    pings: u32,
    /// When to ping again, or to stop waiting for echoes.
    next_ping: Option<Time>,
}

#[derive(Debug)]
struct Subject {
    home: Home,
    standard: Standard,
    id: u64,
    seq_no: u32,
    /// The number of gateways that still owe an answer, that have reached the address, and that have not.
    open: usize,
    yes: usize,
    no: usize,
    /// The members that have echoed, and whether these are enough.
    echoes: BTreeSet<SocketAddr>,
    is_echoed: bool,
}

impl Check {
    /// Asks the survey's gateways to dial these addresses, which are ordered by preference.
    pub fn begin(cx: &mut Context<'_>, survey: Survey, homes: Vec<(Home, Standard)>) -> Check {
        let gateways = &survey.gateways[..survey.gateways.len().min(GATEWAYS_MAX)];
        let ask = |((addr, port), standard): (Home, Standard)| {
            let id = cx.rng.random();
            let plain = dial_back::on_stream(DialBack {
                addr: addr.as_bytes(),
                id,
                port,
                reached: false,
            });
            for &gateway in gateways {
                let exchange = Exchange::ConnectivityCheck(gateway, id);
                cx.dial(exchange, gateway, plain.clone(), DIAL_TIMEOUT + ANSWER_TIME);
            }
            Subject {
                home: (addr, port),
                standard,
                id,
                seq_no: cx.questions.open(Purpose::Echo),
                open: gateways.len(),
                yes: 0,
                no: 0,
                echoes: BTreeSet::new(),
                is_echoed: false,
            }
        };
        Check {
            subjects: homes.into_iter().map(ask).collect(),
            asked: gateways.len(),
            answered: Vec::new(),
            pings: 0,
            next_ping: gateways.is_empty().then_some(cx.now),
            survey,
            begun: cx.now,
        }
    }

    /// Asks for echoes, too. Otherwise they are asked for only where the gateways' answers do not decide.
    pub fn begin_echo(&mut self, now: Time) {
        if self.pings == 0 {
            self.next_ping = Some(now);
        }
    }

    /// Sends the pings that are due.
    pub fn tick(&mut self, cx: &mut Context<'_>, candidates: &Candidates) {
        if self.next_ping.take_if(|next| *next <= cx.now).is_none() || self.pings == PINGS {
            return;
        }
        self.pings += 1;
        self.next_ping = Some(match self.pings {
            PINGS => cx.now + cx.config.profile.probe_timeout.max(PING_PAUSE),
            _ => cx.now + PING_PAUSE,
        });
        for subject in self.subjects.iter().filter(|subject| !subject.is_echoed) {
            let (addr, port) = subject.home;
            // The ping names no node, or a member that is alone would join this address.
            let ping = Ping {
                seq_no: subject.seq_no,
                node: "",
                source_addr: addr.as_bytes(),
                source_port: port,
                source_node: &cx.config.facts.name,
            };
            let plain = encoded(|out| ping.encode(out));
            for &to in self.survey.witnesses.iter().filter(|to| !candidates.is_own(**to)) {
                // Fyrd answers an unknown address only if the ping came from there. In a retest, the gossip socket sends
                // from the fallback.
                let is_retest = subject.standard == Standard::All;
                if is_retest || candidates.is_off_route(addr.ip()) {
                    cx.test_path(Egress::Source(addr.ip()), to, plain.clone());
                }
                if !is_retest {
                    cx.delegate.send(to, plain.clone(), false);
                }
            }
        }
    }

    pub fn deadline(&self) -> Option<Time> {
        self.next_ping
    }

    pub fn note_echo(&mut self, seq_no: u32, from: SocketAddr) {
        let lacks_echo = |subject: &&mut Subject| subject.seq_no == seq_no && !subject.is_echoed;
        if let Some(subject) = self.subjects.iter_mut().find(lacks_echo) {
            subject.echoes.insert(from);
            subject.is_echoed =
                subject.standard != Standard::All || subject.echoes.len() >= self.survey.witnesses.len();
        }
    }

    /// The random number of each address.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.subjects.iter().map(|subject| subject.id)
    }

    /// The answer to a gateway that dials this node, if this check has asked for that.
    pub fn recognise(&self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        let is_asked = self.ids().any(|id| id == dial_back.id);
        (is_asked && dial_back.addr.is_empty()).then(|| dial_back::on_stream(*dial_back))
    }

    /// Takes a gateway's answer to the question with this id, or `None` if the gateway is silent.
    pub fn note_answer(
        &mut self,
        now: Time,
        gateway: SocketAddr,
        id: u64,
        answer: Option<&StreamMessage<'_>>,
    ) {
        let Some(subject) = self.subjects.iter_mut().find(|subject| subject.id == id) else {
            return;
        };
        subject.open = subject.open.saturating_sub(1);
        if let Some(answer) = dial_back::read(answer).filter(|answer| answer.id == id) {
            *(if answer.reached {
                &mut subject.yes
            } else {
                &mut subject.no
            }) += 1;
            if !self.answered.contains(&gateway) {
                self.answered.push(gateway);
            }
        }
        let wants_echo = subject.standard == Standard::OneAndEcho && subject.yes > 0 && subject.open > 0;
        let is_unanswered = subject.open + subject.yes + subject.no == 0;
        if wants_echo || is_unanswered && self.subjects.len() > 1 {
            self.begin_echo(now);
        }
    }

    /// Returns true if no outstanding answer can change which address is best.
    pub fn is_over(&self) -> bool {
        for subject in &self.subjects {
            let evidence = subject.evidence(self.asked);
            let is_enough =
                matches!(subject.standard, Standard::One | Standard::OneAndEcho) && subject.no == 0;
            let is_vouched = is_enough && (subject.standard == Standard::One || subject.is_echoed);
            match evidence {
                Evidence::Reached if subject.open == 0 || is_vouched => return true,
                _ if subject.open > 0 => return false,
                Evidence::Echoed if self.asked == 0 => return true,
                Evidence::None if self.next_ping.is_some() => return false,
                _ => {}
            }
        }
        true
    }

    /// Each address with its evidence, in the order of preference.
    pub fn results(&self) -> impl Iterator<Item = (Home, Evidence)> {
        let result = |subject: &Subject| (subject.home, subject.evidence(self.asked));
        self.subjects.iter().map(result)
    }

    /// The best address with exactly this evidence.
    pub fn best(&self, wanted: Evidence) -> Option<Home> {
        let found = self.results().find(|(_, evidence)| *evidence == wanted);
        found.map(|(home, _)| home)
    }

    /// Returns true if a gateway has tried an address in vain.
    pub fn is_refused(&self) -> bool {
        self.subjects.iter().any(|subject| subject.no > 0)
    }

    /// The gateways by preference: the last one of this node, then by the time of their answers.
    pub fn gateways(&self) -> Vec<SocketAddr> {
        let mut gateways = self.survey.gateways.clone();
        gateways.sort_by_key(|gateway| {
            let place = self.answered.iter().position(|answered| answered == gateway);
            let is_last = self.survey.listing.is_some_and(|listing| listing.is_at(*gateway));
            (place.is_none(), !is_last, place)
        });
        gateways
    }

    /// Stops waiting for echoes.
    pub fn close(&self, cx: &mut Context<'_>) {
        for subject in &self.subjects {
            cx.questions.close(subject.seq_no);
        }
    }
}

impl Subject {
    fn evidence(&self, asked: usize) -> Evidence {
        let is_reached = match self.standard {
            Standard::One => true,
            Standard::OneAndEcho => self.no == 0 || self.is_echoed,
            Standard::Answering => self.no == 0,
            Standard::All => self.yes == asked,
        };
        match (is_reached && self.yes > 0, self.is_echoed) {
            (true, _) => Evidence::Reached,
            (false, true) => Evidence::Echoed,
            (false, false) => Evidence::None,
        }
    }
}
