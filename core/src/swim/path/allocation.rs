//! The port that one gateway has allocated to this guest, and the refreshes that keep it.
//!
//! The gateway gives the port in its answer to a refresh. Then this node sends a refresh to the port itself. When that comes
//! back, the port is open.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use tracing::{error, info, warn};

use super::server::{datagram, tell};
use super::tunnel::Tunnel;
use crate::addr::RawAddr;
use crate::swim::questions::{Exchange, Purpose};
use crate::swim::{Context, PeerError, encoded};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::ext::{GuestMessage, Visit, Welcome};
use crate::wire::message::StreamMessage;

/// Refreshes without an answer, and packets to the port that have not come back, before the log says so.
const UNANSWERED_MAX: u32 = 5;

/// Marks the numbers of refreshes that go by UDP although a connection is open.
const BY_UDP: u32 = 1 << 31;

/// Refreshes that may still come back from the port, or be answered.
const UNDER_WAY: u32 = 8;

/// The pause between refreshes doubles at most this often because answers come late.
const LATE_MAX: u32 = 3;

/// An address for this node to announce: a port of a gateway.
pub type Home = (RawAddr, u16);

/// The facts that this node tells in each refresh.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// Random.
    pub id: u64,
    /// The port that this node announces.
    pub port: Option<u16>,
}

/// This guest's port at one gateway.
#[derive(Debug)]
pub struct Allocation {
    /// Its gossip address.
    gateway: SocketAddr,
    number: u32,
    pass: u64,
    /// Refreshes without an answer.
    unanswered: u32,
    /// Answers that came after the next refresh had left, since the port was last confirmed in time. Each refresh voids
    /// the pass of the one before, so the pause must grow beyond the round trip.
    late: u32,
    /// True if the gateway has answered a ping since the last answer to a refresh.
    is_pinged: bool,
    /// Refreshes that were answered at once by another.
    hurries: u32,
    last_refresh: Time,
    /// The port that the gateway keeps for this node.
    given: Option<Home>,
    /// True if a packet to that port has come back.
    is_open: bool,
    /// Packets to that port that have not come back.
    port_checks: u32,
    /// True if the port is closed for TCP.
    closed_tcp: bool,
    /// True while a connection to the port is tried.
    is_dialling: bool,
    /// True if the last answer to a refresh was a refusal.
    is_refused: bool,
    /// True if the gateway is about to end.
    ends: bool,
    /// The address from which the gateway hears this node.
    outer: Option<IpAddr>,
    /// The connection for networks without UDP.
    tunnel: Tunnel,
}

impl Allocation {
    /// For a gateway that has had no request yet.
    pub fn new(cx: &mut Context<'_>, gateway: SocketAddr) -> Allocation {
        Allocation {
            gateway,
            number: cx.rng.random(),
            pass: 0,
            unanswered: 0,
            late: 0,
            is_pinged: false,
            hurries: 0,
            last_refresh: cx.now,
            given: None,
            is_open: false,
            port_checks: 0,
            closed_tcp: false,
            is_dialling: false,
            is_refused: false,
            ends: false,
            outer: None,
            tunnel: Tunnel::default(),
        }
    }

    /// The gateway's gossip address.
    pub fn gateway(&self) -> SocketAddr {
        self.gateway
    }

    /// The address from which the gateway hears this node.
    pub fn outer(&self) -> Option<IpAddr> {
        self.outer
    }

    /// Returns true if a datagram from this address may be this node's own check of the port. It comes from the port
    /// itself if a connection has carried it to the gateway. Other hosts behind the same NAT have the same IP address,
    /// so none counts once the check has passed.
    pub fn sends_from(&self, source: SocketAddr) -> bool {
        let is_port = |(addr, port): Home| addr.socket(port) == source;
        !self.is_open && (self.outer == Some(source.ip()) || self.given.is_some_and(is_port))
    }

    /// The port at which others reach this node, once it has shown that it is open.
    pub fn home(&self) -> Option<Home> {
        if self.is_open { self.given } else { None }
    }

    /// When the last refresh was.
    pub fn last_refresh(&self) -> Time {
        self.last_refresh
    }

    /// Returns true if the last refresh has no answer yet.
    pub fn is_unanswered(&self) -> bool {
        self.unanswered > 0
    }

    /// Returns true if this node can use the port at once.
    pub fn is_ready(&self) -> bool {
        self.is_open && self.unanswered == 0 && !self.ends
    }

    /// Returns true if the port is open, and at most one refresh is under way.
    pub fn is_answering(&self) -> bool {
        self.is_open && self.unanswered < 2
    }

    /// Lets the next retries come quickly again.
    pub fn end_backoff(&mut self) {
        self.unanswered = self.unanswered.min(1);
    }

    /// Returns true if the gateway is about to end.
    pub fn ends(&self) -> bool {
        self.ends
    }

    /// Returns true if this node gets no port here that it can use.
    pub fn is_useless(&self) -> bool {
        self.ends || self.is_refused || self.unanswered > UNANSWERED_MAX || self.port_checks > UNANSWERED_MAX
    }

    /// When to refresh again while an answer is missing. The pause doubles after the second refresh, up to `most`.
    pub fn retry(&self, pause: Duration, most: Duration) -> Time {
        let doublings = self.unanswered.saturating_sub(2).clamp(self.late, 8);
        self.last_refresh + Backoff::new(pause, most).pause(doublings)
    }

    /// The connection that has to carry the datagrams to and from the gateway.
    pub fn tunnel(&self) -> &Tunnel {
        &self.tunnel
    }

    /// Takes the refresh that has to go by UDP although a connection is open.
    pub fn take_udp_refresh(&mut self) -> Option<Vec<u8>> {
        self.tunnel.take_udp_refresh()
    }

    /// The connection is open, or has ended. Call [`Allocation::refresh`] if it is open.
    pub fn note_tunnel(&mut self, is_open: bool) {
        self.tunnel.note(is_open, self.number);
        self.is_pinged &= is_open;
        self.unanswered = self.unanswered.max(1);
    }

    /// Refreshes the allocation.
    pub fn refresh(&mut self, cx: &mut Context<'_>, identity: Identity) {
        let is_regular = self.unanswered == 0 && self.hurries == 0 && self.is_open;
        if self.tunnel.is_open() && self.unanswered > UNANSWERED_MAX {
            // The host may have lost power since its ack, which leaves the connection half-open.
            self.is_pinged = false;
        }
        if !self.is_pinged {
            // Otherwise the host answers, but is no gateway.
            self.tunnel.note_refresh();
        }
        self.number = self.number.wrapping_add(1);
        self.last_refresh = cx.now;
        let config = cx.config;
        let name = &config.facts.name;
        let refresh = Visit {
            closed_tcp: self.closed_tcp,
            closed_udp: self.port_checks > UNANSWERED_MAX,
            id: identity.id,
            node: name,
            number: self.number,
            pass: self.pass,
            port: self.given.map(|(_, port)| port).or(identity.port).unwrap_or(0),
        };
        tell(cx, self.gateway, &GuestMessage::Visit(refresh));
        if is_regular && self.tunnel.is_open() {
            let by_udp = Visit {
                number: self.number ^ BY_UDP,
                ..refresh
            };
            self.tunnel
                .try_udp(by_udp.number, datagram(&GuestMessage::Visit(by_udp)));
        }
        if self.unanswered > 0 && !self.is_pinged {
            // An answer tells a host that is no gateway from one that is not there.
            let seq_no = cx.questions.open(Purpose::Gateway);
            let plain = encoded(|out| {
                let ping = crate::wire::Ping {
                    seq_no,
                    // Hosts answer a stranger only if the ack is no longer than the ping.
                    source_node: name,
                    ..Default::default()
                };
                ping.encode(out)
            });
            cx.delegate.send(self.gateway, plain, false);
        }
        if let Some(given) = self.given {
            self.check_port(cx, given, &refresh);
        }
        let gateway = self.gateway;
        if self.unanswered == UNANSWERED_MAX && is_news(cx, gateway) {
            if self.is_pinged {
                error!(target: "memberlist", "{gateway} answers, but is not a gateway: start its agent with -gateway");
            } else {
                error!(target: "memberlist", "The gateway {gateway} does not answer");
            }
        }
        self.unanswered += 1;
    }

    /// Tries a port that is new, or was closed. A packet to it comes back if it is open.
    fn check_port(&mut self, cx: &mut Context<'_>, (addr, port): Home, refresh: &Visit<'_>) {
        let to = addr.socket(port);
        if !self.is_dialling && (self.closed_tcp || !self.is_open && self.port_checks == 0) {
            self.is_dialling = true;
            let inner = encoded(|out| refresh.encode(out));
            let plain = encoded(|out| StreamMessage::User(&inner).encode(out));
            cx.dial(Exchange::PortCheck(to), to, plain, cx.config.profile.tcp_timeout);
        }
        if self.is_open {
            return;
        }
        tell(cx, to, &GuestMessage::Visit(*refresh));
        self.port_checks += 1;
        if self.port_checks == UNANSWERED_MAX && is_news(cx, self.gateway) {
            error!(target: "memberlist", "This host cannot reach its port {port} on the gateway {addr} over UDP: \
                open the gateway_ports range in the gateway's firewall");
        }
    }

    /// The port takes connections, or does not.
    pub fn end_port_check(&mut self, to: SocketAddr, error: Option<&str>) {
        if self.given.is_none_or(|(addr, port)| addr.socket(port) != to) {
            return;
        }
        self.is_dialling = false;
        let was_closed = std::mem::replace(&mut self.closed_tcp, error.is_some());
        if let Some(error) = error
            && !was_closed
        {
            warn!(target: "memberlist", "This host cannot reach its port {} on the gateway {} over TCP: open the \
                gateway_ports range in the gateway's firewall ({error})", to.port(), to.ip());
        }
    }

    /// The host has answered a ping.
    pub fn note_ack(&mut self) {
        self.is_pinged = true;
    }

    /// A refresh has come back from a port. If it is that of this gateway, the port is open.
    pub fn note_return(&mut self, cx: &mut Context<'_>, refresh: &Visit<'_>) {
        let is_own = self.number.wrapping_sub(refresh.number) < UNDER_WAY && self.given.is_some();
        if is_own {
            self.port_checks = 0;
            self.is_open = true;
            cx.peer_errors
                .repeats
                .over(PeerError::Gateway, &self.gateway.to_string());
        }
    }

    /// Takes the answer to a refresh. Returns whether the gateway waits for another refresh at once.
    pub fn handle_welcome(&mut self, cx: &mut Context<'_>, welcome: &Welcome<'_>) -> bool {
        if self.tunnel.note_answer(welcome.number, self.number) {
            self.unanswered = 0;
            self.pass = welcome.pass;
            return true;
        }
        if self.number.wrapping_sub(welcome.number) >= UNDER_WAY {
            return false;
        }
        self.ends = welcome.ends;
        if welcome.number != self.number {
            // It was under way for long, but the gateway is there.
            self.unanswered = 0;
            self.late = (self.late + 1).min(LATE_MAX);
            return false;
        }
        if self.unanswered > UNANSWERED_MAX {
            info!(target: "memberlist", "The gateway {} answers again", self.gateway);
        }
        self.is_pinged = false;
        self.outer = RawAddr::from_bytes(welcome.outer).map(|addr| addr.ip());
        let is_refused = !welcome.refusal.is_empty();
        if !std::mem::replace(&mut self.is_refused, is_refused) && is_refused && is_news(cx, self.gateway) {
            error!(target: "memberlist", "The gateway refused to allocate a port for this host: {}", welcome.refusal);
        }
        self.unanswered = 0;
        if is_refused {
            self.unanswered = UNANSWERED_MAX - 2;
            return false;
        }
        let addr = if welcome.port == 0 {
            None
        } else {
            RawAddr::from_bytes(welcome.addr)
        };
        let Some(addr) = addr else {
            self.pass = welcome.pass;
            self.hurries += 1;
            // The gateway wants to see that its answer has arrived.
            let hurries = welcome.pass != 0 && self.hurries <= 2;
            self.unanswered = u32::from(!hurries);
            return hurries;
        };
        self.hurries = 0;
        let given = (addr, welcome.port);
        if self.given.replace(given) == Some(given) {
            if self.is_open {
                self.late = 0;
            }
            return false;
        }
        self.port_checks = 0;
        self.is_open = false;
        self.is_dialling = false;
        true
    }
}

/// Returns true if a trouble with this gateway is worth a log line. A gateway that is no help is tried again and again.
fn is_news(cx: &mut Context<'_>, gateway: SocketAddr) -> bool {
    let gateway = gateway.to_string();
    cx.peer_errors.repeats.again(PeerError::Gateway, &gateway)
}
