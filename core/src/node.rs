//! The state machine of one member: [`Input`] in, [`Effect`] out. It connects the SWIM layer (failure
//! detection and gossip) and the Serf layer (events, queries and tags).
//!
//! A node performs no I/O, reads no clock, and derives all random numbers from its seed. An
//! [`Endpoint`](crate::endpoint::Endpoint) passes it decoded messages, and encrypts those that it sends.
//!
//! | term | meaning |
//! | --- | --- |
//! | store | the driver's persistent storage for the node's state, usually the snapshot |
//! | record, commit | one change to that state; the end of a batch of records that is stored atomically |
//! | marks, clocks | the node's incarnation and its three Lamport clocks, which must survive a restart |
//! | exchange | a request and its reply over a TCP stream, such as a push/pull |
//! | gateway, guest | a relay, and a host behind NAT that members reach through a port of that relay |
//! | site | the members that share the value of a configured tag, such as a data centre |

mod accessors;
mod address;
mod commands;
mod config;
mod deferred;
mod event_waits;
mod hold;
mod host_keys;
mod input;
mod keys;
mod leave;
mod lockout;
mod optional;
mod outgoing;
mod own_tags;
mod preformed;
mod relay;
mod relayed_acks;
mod sites;
mod start;
mod targets;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::node::commands::BroadcastWait;
use crate::node::event_waits::EventWaits;
use crate::node::hold::OutputHold;
use crate::node::leave::Leave;
use crate::serf::memory::{MemberRecord, Record};
use crate::serf::{Packet, Serf, SwimRequest, Tags};
use crate::swim::{Shared, Swim};
use crate::time::Time;

pub use crate::envelope::Mismatch;
pub use crate::serf::memory;
pub use crate::serf::{CommandId, Effect, KeyringId};
pub use crate::serf::{NodeConfig, limits};
pub use crate::swim::delegate::{ExchangeId, StreamId};
pub use crate::swim::failure::{Cause, Failure};
pub use crate::swim::path::address::{LocalAddress, Obstacle, Reach, Reachability, Relay};
pub use crate::swim::path::gateway::{GatewayLimits, GuestCounts};
pub use crate::swim::sites::SiteSettings;
pub use crate::swim::sites::links::DeadLink;
pub use config::{Addresses, Config, ConfigError, NatMode};
pub use hold::HELD_OUTPUT;
pub use input::{Input, StoreStatus};
pub use outgoing::UNROUTED_MAX;
pub use preformed::PreformedCluster;
pub use sites::Site;

/// One member of a cluster, without I/O. [`Endpoint::node`](crate::endpoint::Endpoint::node) returns it, for
/// reading members and statistics.
pub struct Node {
    /// The tags that the user has set.
    tags: Tags,
    /// The tags that the node itself sets, such as [`GATEWAY`](crate::serf::tags::GATEWAY).
    own_tags: BTreeMap<&'static str, String>,
    /// The value of [`GUEST`](crate::serf::tags::GUEST) while this node uses a gateway: its local address, and an id of its
    /// network.
    guest_tag: Option<(SocketAddr, u32)>,
    shared: Shared,
    swim: Swim,
    serf: Serf,
    output_hold: OutputHold,
    /// Outgoing messages that wait until the SWIM layer has found out which address of their target works.
    unrouted: Vec<Packet>,
    relayed_acks: relayed_acks::RelayedAcks,
    /// The time of the last input.
    now: Time,
    broadcast_waits: Vec<BroadcastWait>,
    event_waits: EventWaits,
    last_token: u64,
    leave: Option<Leave>,
}

/// Shows no fields, because a queued message may contain a key.
impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}

impl Node {
    /// The time at which to call [`Node::handle_timeout`].
    #[doc(hidden)]
    pub fn next_deadline(&self) -> Option<Time> {
        let waits = self.broadcast_waits.iter().map(|wait| wait.deadline).min();
        let leave = self.leave.as_ref().and_then(Leave::deadline);
        let swim = self.shared.next_deadline();
        let serf = self.serf.next_deadline();
        let events = self.event_waits.deadline();
        [swim, serf, waits, events, leave, self.output_hold.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Does the work that follows each input: completes the commands whose broadcasts have been sent, passes
    /// the Serf layer's requests to the SWIM layer, and reports the current clocks to the output hold.
    fn finish_input(&mut self, now: Time) {
        self.now = now;
        self.send_early_events(now);
        self.finish_event_waits(now);

        let mut finished = self.swim.take_finished_broadcasts();
        finished.extend(self.serf.take_finished_broadcasts());
        self.finish_broadcast_waits(now, &finished);
        self.continue_leave(now, &finished);
        self.announce_address_change(now);

        while let Some(request) = self.serf.poll_swim_request() {
            match request {
                SwimRequest::Join { id, targets } => {
                    self.swim
                        .join(&mut self.shared.at(now, &mut self.serf), id, targets)
                }
                SwimRequest::Stream { to, message } => {
                    self.swim
                        .send_stream(&mut self.shared.at(now, &mut self.serf), to, &message)
                }
                SwimRequest::Help { to, relay } => {
                    let cx = &mut self.shared.at(now, &mut self.serf);
                    self.swim.relay_if_unreachable(cx, &to, relay);
                }
                SwimRequest::Record(name) => {
                    if let Some(record) = self.member_record(now, &name) {
                        self.serf.record(|| record);
                    }
                }
            }
        }

        self.swim
            .schedule_gossip(&mut self.shared.at(now, &mut self.serf));
        if self.serf.config().records {
            let marks = self.marks();
            let announced = self.announced();
            self.output_hold
                .update_after_input(now, marks, announced, self.serf.live_count());
        }
    }

    /// Builds a member's record for the store. The incarnation comes from the SWIM layer, and the rest from
    /// Serf.
    fn member_record(&self, now: Time, name: &str) -> Option<Record> {
        let record = self.serf.member_record(now, name)?;
        let incarnation = self
            .swim
            .members()
            .by_name(name)
            .map_or(0, |known| known.incarnation);
        Some(Record::Member(MemberRecord {
            incarnation,
            ..record
        }))
    }
}

#[cfg(test)]
mod tests;
