//! The target and the result of a diagnostic ping.
//!
//! See [`crate::endpoint`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::escape::escaped;
use crate::node::Cause;

/// The number of lost datagrams that is not reported, because every network loses one now and then.
const TOLERATED_LOSS: u32 = 1;

/// Identifies a diagnostic ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PingId(pub(super) u64);

/// What to ping.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PingTarget {
    /// A member in any state, by name.
    Member(String),
    /// A gossip port. The agent there need not have joined.
    Address(SocketAddr),
}

/// The reason why a diagnostic ping was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PingError {
    /// No member has this name.
    #[error("no member is named '{}'", escaped(.0))]
    UnknownMember(String),
    /// The address is a wildcard, a multicast or broadcast address, or has port 0.
    #[error("{0} is not a unicast address with a port")]
    NotUnicast(SocketAddr),
    /// Too many pings are running.
    #[error("too many pings are running; try again in a few seconds")]
    Busy,
}

/// The result of a diagnostic ping.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PingReport {
    /// The member's name, if the target is a member.
    pub name: Option<Arc<str>>,
    /// The address that was pinged.
    pub to: SocketAddr,
    /// How packets to `to` reach the target.
    pub route: Route,
    /// True if this host is a guest, and its datagrams have left through the TCP tunnel to its gateway.
    pub is_tunnelled: bool,
    /// True if this cluster has a label.
    pub has_label: bool,
    /// True if this cluster is encrypted.
    pub is_encrypted: bool,
    /// The round-trip time of a small datagram; `None` without an answer.
    pub udp: Option<Duration>,
    /// The round-trip time of a datagram of `full_size` bytes. Only the outbound direction is tested at that
    /// size.
    pub full_udp: Option<Duration>,
    /// The size of this member's largest datagrams, without the IP and UDP headers.
    pub full_size: usize,
    /// The result of a ping over TCP.
    pub tcp: TcpResult,
    /// A member whose indirect ping has reached the target, if the direct UDP pings have not.
    pub through: Option<Arc<str>>,
    /// This member's announced address, if the target cannot reach it: it acks only pings without a source
    /// address.
    #[doc(hidden)]
    pub unreached: Option<SocketAddr>,
    /// The numbers of small datagrams that were sent and acknowledged.
    #[doc(hidden)]
    pub sent: u32,
    #[doc(hidden)]
    pub answered: u32,
    /// True if a TCP ping of several segments has connected and then timed out, although all other tests have passed.
    #[doc(hidden)]
    pub has_padded_tcp_stalled: bool,
}

impl PingReport {
    /// True if more small datagrams were lost than a healthy network loses.
    #[doc(hidden)]
    pub fn has_packet_loss(&self) -> bool {
        self.sent.saturating_sub(self.answered) > TOLERATED_LOSS
    }
}

/// The route that packets take to a target.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Route {
    /// Directly to the target's announced address.
    Direct,
    /// Directly to the target's address inside this site or network.
    Inside,
    /// Through the target's port at a gateway (a relay). Holds the gateway's name, if it is known.
    Gateway(Option<Arc<str>>),
}

/// The result of a ping over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TcpResult {
    /// The target has answered after this time, which includes connecting.
    Answered(Duration),
    /// The target has replied with an error that this member can decrypt.
    Rejected,
    /// There is no readable answer.
    Failed(Cause),
}
