//! The port that one gateway has allocated to this guest, and the periodic requests that keep it allocated,
//! called refreshes.
//!
//! The gateway names the port in its answer to a refresh. The guest then checks the port by sending a refresh
//! to the port itself. When the gateway relays that packet back, the port is known to be open. On the wire, a
//! refresh is a `Visit` and its answer is a `Welcome`.
//!
//! See [`crate::swim::path`] for the terms.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use tracing::{error, info, warn};

use super::gateway::{encode_guest_message, send_guest_message};
use super::tunnel::Tunnel;
use crate::addr::RawAddr;
use crate::swim::pending::{Exchange, Purpose};
use crate::swim::{Context, PeerError, encoded};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::ext::{GuestMessage, Visit, Welcome};
use crate::wire::message::StreamMessage;

/// The number of unanswered refreshes, or of failed port checks, after which an error is logged and the
/// gateway counts as unusable.
const UNANSWERED_MAX: u32 = 5;

/// While a TCP tunnel to the gateway is open, refreshes are also sent by UDP. This bit is flipped in the
/// copy's sequence number, to tell the two apart.
const UDP_COPY_BIT: u32 = 1 << 31;

/// Answers and returning port checks are accepted for this many of the latest refreshes.
const IN_FLIGHT_WINDOW: u32 = 8;

/// The minimum interval before an unanswered refresh is repeated.
pub const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Late answers double the retry interval until it exceeds the probe timeout, and at least this many times.
const LATE_ANSWER_BACKOFFS_MIN: u32 = 3;

/// The maximum number of times that the retry interval doubles.
const BACKOFFS_MAX: u32 = 8;

/// The backoff from a gateway that keeps refusing this node, or whose port stays blocked. Its limit is low, so
/// that the node joins soon after an operator has fixed the cause.
const NO_PORT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// An IP address and port that this node can announce: one of its own host, or a port of a gateway.
pub type AnnouncedAddr = (RawAddr, u16);

/// The fields of a refresh that are the same for all gateways.
#[derive(Clone, Copy, Debug)]
pub struct GuestIdentity {
    /// A random id of this process, by which a gateway tells apart two guests with the same name.
    pub process_id: u64,
    /// The port that this node announces.
    pub port: Option<u16>,
}

/// This guest's port at one gateway.
#[derive(Debug)]
pub struct Allocation {
    /// The gateway's gossip address.
    gateway: SocketAddr,
    /// The sequence number of the last refresh.
    refresh_number: u32,
    /// The cookie from the gateway's last challenge. Repeating it proves that this node receives the answers.
    cookie: u64,
    /// The number of refreshes since the last answer.
    unanswered_refreshes: u32,
    /// The number of answers that arrived after the next refresh was sent, since the last timely confirmation
    /// of the port. Each refresh invalidates the previous cookie, so the retry interval must outgrow the
    /// round trip.
    late_answers: u32,
    /// True if the gateway has answered a ping since the last answer to a refresh.
    has_acked_ping: bool,
    /// The number of answers in a row without a port. Only the first two are followed by a refresh at once.
    answers_without_port: u32,
    last_refresh_at: Time,
    /// The port that the gateway has allocated to this node. It may not be checked yet.
    allocated_port: Option<AnnouncedAddr>,
    /// True if a packet to the allocated port has been relayed back to this node.
    is_port_open: bool,
    /// The number of packets to the allocated port that have not been relayed back.
    unanswered_port_checks: u32,
    /// True if the last TCP connection to the allocated port has failed.
    is_tcp_port_closed: bool,
    /// True while the TCP check of the allocated port is in progress.
    is_checking_tcp: bool,
    /// True if the last answer to a refresh was a refusal.
    is_refused: bool,
    /// The number of refusals since the gateway last granted a port.
    refusals: u32,
    /// True if the gateway has announced that it is shutting down.
    is_shutting_down: bool,
    /// This node's IP address as the gateway sees it, which is the public address of the NAT.
    public_ip: Option<IpAddr>,
    /// The TCP tunnel to the gateway, for networks that block UDP.
    tunnel: Tunnel,
}

impl Allocation {
    /// Creates the state for a gateway that has not been asked for a port yet.
    pub fn new(cx: &mut Context<'_>, gateway: SocketAddr) -> Allocation {
        Allocation {
            gateway,
            refresh_number: cx.rng.random(),
            cookie: 0,
            unanswered_refreshes: 0,
            late_answers: 0,
            has_acked_ping: false,
            answers_without_port: 0,
            last_refresh_at: cx.now,
            allocated_port: None,
            is_port_open: false,
            unanswered_port_checks: 0,
            is_tcp_port_closed: false,
            is_checking_tcp: false,
            is_refused: false,
            refusals: 0,
            is_shutting_down: false,
            public_ip: None,
            tunnel: Tunnel::default(),
        }
    }

    /// The gateway's gossip address.
    pub fn gateway(&self) -> SocketAddr {
        self.gateway
    }

    /// This node's IP address as the gateway sees it.
    pub fn public_ip(&self) -> Option<IpAddr> {
        self.public_ip
    }

    /// Returns true if a relayed datagram from `source` may be this node's own port check. A check that went
    /// through the tunnel has the port itself as its source. Other hosts behind the same NAT share this
    /// node's IP address, so the result is always false once the check has passed.
    pub fn may_be_own_port_check(&self, source: SocketAddr) -> bool {
        let is_port = |(addr, port): AnnouncedAddr| addr.socket(port) == source;
        !self.is_port_open
            && (self.public_ip == Some(source.ip()) || self.allocated_port.is_some_and(is_port))
    }

    /// The allocated port, once the port check has shown that it is open.
    pub fn verified_port(&self) -> Option<AnnouncedAddr> {
        if self.is_port_open {
            self.allocated_port
        } else {
            None
        }
    }

    /// The time at which the last refresh was sent.
    pub fn last_refresh_at(&self) -> Time {
        self.last_refresh_at
    }

    /// Returns true if the last refresh has no answer yet.
    pub fn has_unanswered_refresh(&self) -> bool {
        self.unanswered_refreshes > 0
    }

    /// Returns true if this node can use the port at once.
    pub fn is_ready(&self) -> bool {
        self.is_port_open && self.unanswered_refreshes == 0 && !self.is_shutting_down
    }

    /// Returns true if the port is open, and at most one refresh is unanswered.
    pub fn is_answering(&self) -> bool {
        self.is_port_open && self.unanswered_refreshes < 2
    }

    /// Resets the exponential backoff between retries.
    pub fn reset_backoff(&mut self) {
        self.unanswered_refreshes = self.unanswered_refreshes.min(1);
    }

    /// Returns true if the gateway has announced that it is shutting down.
    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Returns true if the gateway is shutting down, refuses this node, is silent, or has a blocked port.
    pub fn is_unusable(&self) -> bool {
        self.is_shutting_down
            || self.is_refused
            || self.unanswered_refreshes > UNANSWERED_MAX
            || self.unanswered_port_checks > UNANSWERED_MAX
    }

    /// The time at which a failed refresh is repeated. The interval starts at `pause`, and doubles from the
    /// third unanswered refresh on, up to `max_pause`. It also grows while the answers bring no usable port.
    pub fn next_retry(&self, pause: Duration, max_pause: Duration) -> Time {
        let doublings = self
            .unanswered_refreshes
            .saturating_sub(2)
            .clamp(self.late_answers, BACKOFFS_MAX);
        let after_silence = Backoff::new(pause, max_pause).pause(doublings);

        let failures = if self.is_refused {
            self.refusals
        } else {
            self.unanswered_port_checks
        };
        let without_port = NO_PORT_BACKOFF.pause(failures.saturating_sub(UNANSWERED_MAX));

        self.last_refresh_at + after_silence.max(without_port).min(max_pause)
    }

    /// The state of the TCP tunnel to this gateway.
    pub fn tunnel(&self) -> &Tunnel {
        &self.tunnel
    }

    /// Takes the copy of a refresh that must bypass the open tunnel, to test whether UDP works again.
    pub fn take_udp_refresh(&mut self) -> Option<Vec<u8>> {
        self.tunnel.take_udp_refresh()
    }

    /// Records that the tunnel has opened or closed. If it has opened, call [`Allocation::refresh`] next.
    pub fn note_tunnel(&mut self, is_open: bool) {
        self.tunnel.set_open(is_open, self.refresh_number);
        self.has_acked_ping &= is_open;
        self.unanswered_refreshes = self.unanswered_refreshes.max(1);
    }

    /// Sends a refresh, together with any port check or ping that is due.
    pub fn refresh(&mut self, cx: &mut Context<'_>, identity: GuestIdentity) {
        let is_regular =
            self.unanswered_refreshes == 0 && self.answers_without_port == 0 && self.is_port_open;
        if self.tunnel.is_open() && self.unanswered_refreshes > UNANSWERED_MAX {
            // The host may have lost power since its ack, which leaves the connection half-open.
            self.has_acked_ping = false;
        }
        if !self.has_acked_ping {
            // If the host acks pings, UDP works and a tunnel would not help: the host is not a gateway.
            self.tunnel.note_refresh();
        }

        self.refresh_number = self.refresh_number.wrapping_add(1);
        self.last_refresh_at = cx.now;
        let config = cx.config;
        let name = &config.facts.name;
        let refresh = Visit {
            closed_tcp: self.is_tcp_port_closed,
            closed_udp: self.unanswered_port_checks > UNANSWERED_MAX,
            id: identity.process_id,
            node: name,
            number: self.refresh_number,
            pass: self.cookie,
            port: self
                .allocated_port
                .map(|(_, port)| port)
                .or(identity.port)
                .unwrap_or(0),
        };
        send_guest_message(cx, self.gateway, &GuestMessage::Visit(refresh));

        if is_regular && self.tunnel.is_open() {
            let by_udp = Visit {
                number: self.refresh_number ^ UDP_COPY_BIT,
                ..refresh
            };
            self.tunnel
                .queue_udp_refresh(by_udp.number, encode_guest_message(&GuestMessage::Visit(by_udp)));
        }

        if self.unanswered_refreshes > 0 && !self.has_acked_ping {
            // An ack distinguishes a host that is not a gateway from one that is down.
            let seq_no = cx.pending_requests.open(Purpose::Gateway);
            let plain = encoded(|out| {
                let ping = crate::wire::Ping {
                    seq_no,
                    // A host answers an unknown address only if the ack is no longer than the ping, so add
                    // the name.
                    source_node: name,
                    ..Default::default()
                };
                ping.encode(out)
            });
            cx.delegate.send(self.gateway, plain, false);
        }
        if let Some(given) = self.allocated_port {
            self.check_port(cx, given, &refresh);
        }

        let gateway = self.gateway;
        if self.unanswered_refreshes == UNANSWERED_MAX && should_log(cx, gateway) {
            if self.has_acked_ping {
                error!(target: "memberlist", "{gateway} answers, but is not a gateway: start its agent with -gateway");
            } else {
                error!(target: "memberlist", "The gateway {gateway} does not answer");
            }
        }
        self.unanswered_refreshes += 1;
    }

    /// Checks a port that is new or was found closed: connects to it over TCP, and sends it a datagram, which
    /// the gateway relays back if the port is open.
    fn check_port(&mut self, cx: &mut Context<'_>, (addr, port): AnnouncedAddr, refresh: &Visit<'_>) {
        let to = addr.socket(port);
        if !self.is_checking_tcp
            && (self.is_tcp_port_closed || !self.is_port_open && self.unanswered_port_checks == 0)
        {
            self.is_checking_tcp = true;
            let inner = encoded(|out| refresh.encode(out));
            let plain = encoded(|out| StreamMessage::User(&inner).encode(out));
            cx.dial(Exchange::PortCheck(to), to, plain, cx.config.profile.tcp_timeout);
        }

        if self.is_port_open {
            return;
        }
        send_guest_message(cx, to, &GuestMessage::Visit(*refresh));
        self.unanswered_port_checks += 1;
        if self.unanswered_port_checks == UNANSWERED_MAX && should_log(cx, self.gateway) {
            error!(target: "memberlist", "This host cannot reach its port {port} on the gateway {addr} over UDP: \
                open the gateway_ports range in the gateway's firewall");
        }
    }

    /// Records the result of the TCP check of the port `to`. `error` is `None` if the connection succeeded.
    pub fn note_tcp_check_result(&mut self, to: SocketAddr, error: Option<&str>) {
        if self
            .allocated_port
            .is_none_or(|(addr, port)| addr.socket(port) != to)
        {
            return;
        }
        self.is_checking_tcp = false;
        let was_closed = std::mem::replace(&mut self.is_tcp_port_closed, error.is_some());
        if let Some(error) = error
            && !was_closed
        {
            warn!(target: "memberlist", "This host cannot reach its port {} on the gateway {} over TCP: open the \
                gateway_ports range in the gateway's firewall ({error})", to.port(), to.ip());
        }
    }

    /// Records that the gateway's host has acked a ping.
    pub fn note_ack(&mut self) {
        // The ack usually follows the answer to the refresh that went with the ping. It must not count then, or it
        // would delay the tunnel when a later refresh gets no answer.
        self.has_acked_ping |= self.unanswered_refreshes > 0;
    }

    /// Handles a port check that was relayed back. If it has the number of a recent refresh of this
    /// allocation, the port is open.
    pub fn handle_returned_port_check(&mut self, cx: &mut Context<'_>, refresh: &Visit<'_>) {
        let is_own = self.refresh_number.wrapping_sub(refresh.number) < IN_FLIGHT_WINDOW
            && self.allocated_port.is_some();
        if is_own {
            self.unanswered_port_checks = 0;
            self.is_port_open = true;
            cx.peer_errors
                .repeats
                .over(PeerError::Gateway, &self.gateway.to_string());
        }
    }

    /// Handles the gateway's answer to a refresh. Returns true if another refresh has to follow at once.
    pub fn handle_refresh_reply(&mut self, cx: &mut Context<'_>, welcome: &Welcome<'_>) -> bool {
        if self.tunnel.note_answer(welcome.number, self.refresh_number) {
            self.unanswered_refreshes = 0;
            self.cookie = welcome.pass;
            return true;
        }
        if self.refresh_number.wrapping_sub(welcome.number) >= IN_FLIGHT_WINDOW {
            return false;
        }

        self.is_shutting_down = welcome.ends;
        if welcome.number != self.refresh_number {
            // The answer is to an earlier refresh. It only shows that the gateway is up.
            self.unanswered_refreshes = 0;
            let limit = backoffs_to_exceed(cx.config.profile.probe_timeout).max(LATE_ANSWER_BACKOFFS_MIN);
            self.late_answers = (self.late_answers + 1).min(limit);
            return false;
        }

        if self.unanswered_refreshes > UNANSWERED_MAX {
            info!(target: "memberlist", "The gateway {} answers again", self.gateway);
        }
        self.has_acked_ping = false;
        self.public_ip = RawAddr::from_bytes(welcome.outer).map(|addr| addr.ip());

        let is_refused = !welcome.refusal.is_empty();
        if !std::mem::replace(&mut self.is_refused, is_refused) && is_refused && should_log(cx, self.gateway)
        {
            error!(target: "memberlist", "The gateway refused to allocate a port for this host: {}", welcome.refusal);
        }
        self.unanswered_refreshes = 0;
        if is_refused {
            self.refusals = self.refusals.saturating_add(1);
            self.unanswered_refreshes = UNANSWERED_MAX - 2;
            return false;
        }

        let addr = if welcome.port == 0 {
            None
        } else {
            RawAddr::from_bytes(welcome.addr)
        };
        let Some(addr) = addr else {
            self.cookie = welcome.pass;
            self.answers_without_port += 1;
            // A cookie is a challenge: the gateway wants it back as proof that its answer has arrived.
            let retries_at_once = welcome.pass != 0 && self.answers_without_port <= 2;
            self.unanswered_refreshes = u32::from(!retries_at_once);
            return retries_at_once;
        };

        self.answers_without_port = 0;
        self.refusals = 0;
        let given = (addr, welcome.port);
        if self.allocated_port.replace(given) == Some(given) {
            if self.is_port_open {
                self.late_answers = 0;
            }
            return false;
        }
        self.unanswered_port_checks = 0;
        self.is_port_open = false;
        self.is_checking_tcp = false;
        true
    }
}

/// The number of times that the retry interval must double to exceed `round_trip`.
fn backoffs_to_exceed(round_trip: Duration) -> u32 {
    let is_enough = |doublings: &u32| MIN_RETRY_INTERVAL * (1 << doublings) > round_trip;
    (0..BACKOFFS_MAX).find(is_enough).unwrap_or(BACKOFFS_MAX)
}

/// Counts an error with this gateway, and returns true if it should be logged. The log is throttled, because
/// an unusable gateway is retried without end.
fn should_log(cx: &mut Context<'_>, gateway: SocketAddr) -> bool {
    let gateway = gateway.to_string();
    cx.peer_errors.repeats.again(PeerError::Gateway, &gateway)
}
