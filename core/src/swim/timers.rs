//! The timers of the SWIM layer.
//!
//! See [`crate::swim`] for the terms *gateway*, *guest* and *site*.

use std::net::SocketAddr;

use super::members::NodeId;

/// The action of the SWIM layer when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Probe the next member.
    Probe,
    /// The direct ping with this sequence number has timed out: ask other members to ping the target.
    ProbeTimeout(u32),
    /// The probe with this sequence number has reached its deadline: end it.
    ProbeDeadline(u32),
    /// The ping with this sequence number, which a peer has requested, has timed out: send a nack.
    Relay(u32),
    /// The suspicion may have timed out: declare the member failed.
    Suspicion(NodeId),
    /// Repeat the suspect message to this suspect and its relay, to get a refutation.
    PingSuspect(NodeId),
    /// The ack of the ping with this sequence number is late: ping the target over a stream as well.
    LateAck(u32),
    /// Take the next step in checking whether this suspect's host refuses connections.
    Evidence(NodeId),
    /// Take the next step in checking an address that is claimed for this member.
    Dispute(NodeId),
    /// Ping this member, which has returned after a failure.
    Return(NodeId),
    /// Ping the members that failed during a partition.
    AfterPartition,
    /// Send the next gossip round.
    Gossip,
    /// Send the next wave of eager gossip.
    Eager,
    /// Start a push/pull with a random member.
    PushPull,
    /// Start the extra push/pull that follows a join.
    AfterJoin,
    /// Start a push/pull if a user event is still missing.
    Gap,
    /// Give up the join with this number, because the gateway has given this node no address in time.
    Join(u64),
    /// Read the list of another target of a join, because the first ones have not answered yet.
    NextPreview,
    /// Fetch the missed events from a second target of a join, because the first is slow.
    SecondDownload,
    /// Take the next step in choosing this node's own address.
    Address,
    /// The connectivity check that a host has requested on this stream has timed out: report the failure.
    DialBack(u64),
    /// Refresh the allocations at the gateways.
    Refresh,
    /// Notify the next members of this node's new address.
    MoveNotice,
    /// Notify a guest of this gateway again that the relayed stream with this id waits for it.
    RelayedStream(u64),
    /// Probe the next member of this node's own site.
    SiteProbe,
    /// Resend the broadcasts that an adjacent site has not echoed in time.
    Crossing,
    /// The pings to the announced and the site-local address of this member have timed out.
    Nearby(SocketAddr),
}

pub(super) type Timers = crate::timers::Timers<Timer>;
