//! The connectivity check: tests local addresses without announcing them. It has two methods, of which the
//! first needs a gateway.
//!
//! * Dial-back: gateways connect to each address over TCP. The dialled host must know a random id, because
//!   another host may have the same address in the gateway's network. A gateway that does not answer proves
//!   nothing.
//! * Echo: any member, even one that runs Serf, sends the ack of a ping to the address that the ping names.
//!   This is weaker evidence, because a stateful firewall lets replies in. The pinged members are called
//!   witnesses.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::candidates::Candidates;
use super::survey::{GATEWAYS_MAX, MemberListSummary};
use crate::swim::path::dial_back::{self, DIAL_TIMEOUT};
use crate::swim::path::guest::AnnouncedAddr;
use crate::swim::pending::{Exchange, Purpose};
use crate::swim::{Context, Egress, encoded};
use crate::time::Time;
use crate::wire::ext::DialBack;
use crate::wire::message::{Ping, StreamMessage};

/// The time that a gateway's result may take to arrive after the timeout of its dial-back.
const DIAL_BACK_RESULT_MARGIN: Duration = Duration::from_secs(2);

/// The number of pings that request an echo for one address.
const ECHO_PINGS: u32 = 3;
const ECHO_PING_INTERVAL: Duration = Duration::from_millis(400);

/// The evidence that an address is reachable, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    None,
    /// Members' acks arrive at the address.
    Echoed,
    /// Enough gateways have connected to the address.
    Reached,
}

/// How many gateways must reach an address for it to pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// One gateway. This is for an address at which members already list this node.
    One,
    /// All gateways that answer, or one if a member echoes as well. This is for a host that was a member
    /// before.
    OneAndEcho,
    /// All gateways that answer.
    AllAnswering,
    /// All gateways that are asked. Without gateways, all witnesses must echo.
    AllAsked,
}

/// A connectivity check of one or more local addresses.
#[derive(Debug)]
pub struct ConnectivityCheck {
    /// The gateways and witnesses that the check can use.
    pub survey: MemberListSummary,
    pub started_at: Time,
    addresses: Vec<TestedAddress>,
    gateways_asked: usize,
    /// The gateways that have answered, in the order of their first answers, so the nearest comes first.
    answering_gateways: Vec<SocketAddr>,
    /// True if a gateway has accepted a request, but its result has not arrived in time.
    has_stalled: bool,
    ping_rounds_sent: u32,
    /// When to ping again, or to stop waiting for echoes.
    next_ping_at: Option<Time>,
}

/// One address under test, and its results so far.
#[derive(Debug)]
struct TestedAddress {
    address: AnnouncedAddr,
    quorum: Quorum,
    /// The random id of the dial-backs to this address.
    dial_back_id: u64,
    /// The sequence number of the pings that request an echo at this address.
    seq_no: u32,
    /// The number of gateways that have yet to report a result.
    pending_count: usize,
    reached_count: usize,
    unreached_count: usize,
    /// The members whose echo has arrived.
    echoes: BTreeSet<SocketAddr>,
    /// True once enough members have echoed.
    is_echoed: bool,
}

impl ConnectivityCheck {
    /// Asks the gateways in `survey` to dial back each of these addresses, which are ordered by preference.
    pub fn begin(
        cx: &mut Context<'_>,
        survey: MemberListSummary,
        homes: Vec<(AnnouncedAddr, Quorum)>,
    ) -> ConnectivityCheck {
        let gateways = &survey.gateways[..survey.gateways.len().min(GATEWAYS_MAX)];
        let ask = |((addr, port), quorum): (AnnouncedAddr, Quorum)| {
            let id = cx.rng.random();
            let plain = dial_back::encode_dial_back(DialBack {
                addr: addr.as_bytes(),
                id,
                port,
                reached: false,
            });
            for &gateway in gateways {
                let exchange = Exchange::ConnectivityCheck(gateway, id);
                cx.dial(
                    exchange,
                    gateway,
                    plain.clone(),
                    DIAL_TIMEOUT + DIAL_BACK_RESULT_MARGIN,
                );
            }
            TestedAddress {
                address: (addr, port),
                quorum,
                dial_back_id: id,
                seq_no: cx.pending_requests.open(Purpose::Echo),
                pending_count: gateways.len(),
                reached_count: 0,
                unreached_count: 0,
                echoes: BTreeSet::new(),
                is_echoed: false,
            }
        };

        ConnectivityCheck {
            addresses: homes.into_iter().map(ask).collect(),
            gateways_asked: gateways.len(),
            answering_gateways: Vec::new(),
            has_stalled: false,
            ping_rounds_sent: 0,
            next_ping_at: gateways.is_empty().then_some(cx.now),
            survey,
            started_at: cx.now,
        }
    }

    /// Requests echoes now. Otherwise they are requested only if the gateways' results are inconclusive.
    pub fn request_echoes(&mut self, now: Time) {
        if self.ping_rounds_sent == 0 {
            self.next_ping_at = Some(now);
        }
    }

    /// Sends the pings that are due.
    pub fn tick(&mut self, cx: &mut Context<'_>, candidates: &Candidates) {
        if self.next_ping_at.take_if(|next| *next <= cx.now).is_none() || self.ping_rounds_sent == ECHO_PINGS
        {
            return;
        }

        self.ping_rounds_sent += 1;
        self.next_ping_at = Some(match self.ping_rounds_sent {
            ECHO_PINGS => cx.now + cx.config.profile.probe_timeout.max(ECHO_PING_INTERVAL),
            _ => cx.now + ECHO_PING_INTERVAL,
        });

        for tested in self.addresses.iter().filter(|tested| !tested.is_echoed) {
            let (addr, port) = tested.address;
            // The ping names no target node, because a member that is alone would then join this address.
            let ping = Ping {
                seq_no: tested.seq_no,
                node: "",
                source_addr: addr.as_bytes(),
                source_port: port,
                source_node: &cx.config.facts.name,
            };
            let plain = encoded(|out| ping.encode(out));

            for &to in self
                .survey
                .echo_peers
                .iter()
                .filter(|to| !candidates.is_own_socket(**to))
            {
                // Fyrd acks to an unknown address only if the ping came from there. In a retest, the gossip
                // socket sends from the fallback address, so only the ping from the tested address is sent.
                let is_retest = tested.quorum == Quorum::AllAsked;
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
        self.next_ping_at
    }

    pub fn note_echo(&mut self, seq_no: u32, from: SocketAddr) {
        let lacks_echo = |tested: &&mut TestedAddress| tested.seq_no == seq_no && !tested.is_echoed;
        if let Some(tested) = self.addresses.iter_mut().find(lacks_echo) {
            tested.echoes.insert(from);
            tested.is_echoed =
                tested.quorum != Quorum::AllAsked || tested.echoes.len() >= self.survey.echo_peers.len();
        }
    }

    /// The random dial-back id of each tested address.
    pub fn dial_back_ids(&self) -> impl Iterator<Item = u64> {
        self.addresses.iter().map(|tested| tested.dial_back_id)
    }

    /// Returns the reply to an incoming dial-back, if this check has requested it.
    pub fn reply_to_dial_back(&self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        let is_asked = self.dial_back_ids().any(|id| id == dial_back.id);
        (is_asked && dial_back.addr.is_empty()).then(|| dial_back::encode_dial_back(*dial_back))
    }

    /// Records a gateway's result for the dial-back `id`. `answer` is `None` if the gateway has not replied.
    pub fn note_dial_back_result(
        &mut self,
        now: Time,
        gateway: SocketAddr,
        id: u64,
        answer: Option<&StreamMessage<'_>>,
    ) {
        let Some(tested) = self.addresses.iter_mut().find(|tested| tested.dial_back_id == id) else {
            return;
        };

        tested.pending_count = tested.pending_count.saturating_sub(1);
        if let Some(answer) = dial_back::decode_dial_back(answer).filter(|answer| answer.id == id) {
            if answer.reached {
                tested.reached_count += 1;
            } else {
                tested.unreached_count += 1;
            }
            if !self.answering_gateways.contains(&gateway) {
                self.answering_gateways.push(gateway);
            }
        }

        let wants_echo =
            tested.quorum == Quorum::OneAndEcho && tested.reached_count > 0 && tested.pending_count > 0;
        let is_unanswered = tested.pending_count + tested.reached_count + tested.unreached_count == 0;
        if wants_echo || is_unanswered && self.addresses.len() > 1 {
            self.request_echoes(now);
        }
    }

    /// Lets echoes decide, because a gateway has accepted the request but not answered in time. On a slow link, its
    /// result is always late.
    pub fn note_stalled_request(&mut self, now: Time, id: u64) {
        if self.dial_back_ids().any(|own| own == id) {
            self.has_stalled = true;
            self.request_echoes(now);
        }
    }

    /// Returns true if a request has stalled, and no echo has arrived at any address.
    pub fn has_stalled_without_echo(&self) -> bool {
        self.has_stalled && self.results().all(|(_, evidence)| evidence == Evidence::None)
    }

    /// Returns true if no outstanding answer can change which address is best.
    pub fn is_over(&self) -> bool {
        for tested in &self.addresses {
            let evidence = tested.evidence(self.gateways_asked);
            let is_enough =
                matches!(tested.quorum, Quorum::One | Quorum::OneAndEcho) && tested.unreached_count == 0;
            let is_conclusive = is_enough && (tested.quorum == Quorum::One || tested.is_echoed);
            match evidence {
                Evidence::Reached if tested.pending_count == 0 || is_conclusive => return true,
                _ if tested.pending_count > 0 => return false,
                Evidence::Echoed if self.gateways_asked == 0 => return true,
                Evidence::None if self.next_ping_at.is_some() => return false,
                _ => {}
            }
        }
        true
    }

    /// Each address with its evidence, in the order of preference.
    pub fn results(&self) -> impl Iterator<Item = (AnnouncedAddr, Evidence)> {
        let result = |tested: &TestedAddress| (tested.address, tested.evidence(self.gateways_asked));
        self.addresses.iter().map(result)
    }

    /// The best address with exactly this evidence.
    pub fn best_address_with(&self, wanted: Evidence) -> Option<AnnouncedAddr> {
        let found = self.results().find(|(_, evidence)| *evidence == wanted);
        found.map(|(home, _)| home)
    }

    /// Returns true if any gateway has reported that it could not reach an address.
    pub fn has_failed_dial_back(&self) -> bool {
        self.addresses.iter().any(|tested| tested.unreached_count > 0)
    }

    /// The gateways by preference. Those that have answered come first: the one that this node used last,
    /// then the others in the order of their answers.
    pub fn gateways_by_preference(&self) -> Vec<SocketAddr> {
        let mut gateways = self.survey.gateways.clone();
        gateways.sort_by_key(|gateway| {
            let place = self
                .answering_gateways
                .iter()
                .position(|answered| answered == gateway);
            let is_last = self
                .survey
                .own_entry
                .is_some_and(|listing| listing.is_at_gateway(*gateway));
            (place.is_none(), !is_last, place)
        });
        gateways
    }

    /// Stops waiting for echoes.
    pub fn cancel_echo_requests(&self, cx: &mut Context<'_>) {
        for tested in &self.addresses {
            cx.pending_requests.close(tested.seq_no);
        }
    }
}

impl TestedAddress {
    fn evidence(&self, gateways_asked: usize) -> Evidence {
        let is_reached = match self.quorum {
            Quorum::One => true,
            Quorum::OneAndEcho => self.unreached_count == 0 || self.is_echoed,
            Quorum::AllAnswering => self.unreached_count == 0,
            Quorum::AllAsked => self.reached_count == gateways_asked,
        };
        if is_reached && self.reached_count > 0 {
            Evidence::Reached
        } else if self.is_echoed {
            Evidence::Echoed
        } else {
            Evidence::None
        }
    }
}
