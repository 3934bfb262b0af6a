//! The state machine of one member: [`Input`] in, [`Effect`] out. It connects the SWIM layer (failure
//! detection and gossip) and the Serf layer (events, queries and tags).
//!
//! A node performs no I/O, reads no clock, and derives all random numbers from its seed. Its driver (the
//! tokio driver or the simulator) calls [`Node::handle`], then [`Node::poll_effect`] until that returns
//! `None`. At [`Node::next_deadline`] the driver calls [`Node::handle`] with [`Input::Tick`].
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
mod deferred;
mod hold;
mod host_keys;
mod input;
mod keys;
mod leave;
mod lockout;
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
use crate::node::hold::OutputHold;
use crate::node::leave::Leave;
use crate::serf::memory::{MemberRecord, Record};
use crate::serf::{Serf, SwimRequest, Tags, tags};
use crate::swim::{Shared, Swim};
use crate::time::Time;
use crate::wire::message::{Message, StreamMessage};

pub use crate::envelope::Mismatch;
pub use crate::serf::memory;
pub use crate::serf::{CommandId, Effect, KeyringId};
pub use crate::serf::{NodeConfig, limits};
pub use crate::swim::delegate::{ExchangeId, StreamId};
pub use crate::swim::failure::{Cause, Failure};
pub use crate::swim::gateway::{
    GatewayLimits, GuestCounts, LocalAddress, Obstacle, Reach, Reachability, Relay,
};
pub use crate::swim::sites::SiteSettings;
pub use crate::swim::sites::links::DeadLink;
pub use hold::HELD_OUTPUT;
pub use input::{Input, StoreStatus};
pub use preformed::PreformedCluster;
pub use sites::Site;
pub(crate) use start::validate_config;

// The released names.
#[doc(hidden)]
pub use {PreformedCluster as Company, StoreStatus as StoreNews};

/// One member of a cluster, without I/O. The [module documentation](self) describes how to drive it.
pub struct Node {
    /// The tags that the user has set.
    tags: Tags,
    /// The tags that the node itself sets: [`tags::GUEST`], [`tags::GATEWAY`] and [`tags::INSIDE`].
    own_tags: BTreeMap<&'static str, String>,
    /// The value of [`tags::GUEST`] while this node uses a gateway: its local address, and an id of its
    /// network.
    guest_tag: Option<(SocketAddr, u32)>,
    shared: Shared,
    swim: Swim,
    serf: Serf,
    output_hold: OutputHold,
    /// Outgoing messages that wait until the SWIM layer has found out which address of their target works.
    unrouted: Vec<Effect>,
    relayed_acks: relayed_acks::RelayedAcks,
    /// The time of the last input.
    now: Time,
    broadcast_waits: Vec<BroadcastWait>,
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
    /// Handles one message of a datagram without decoding it, as a fast path for alive messages that repeat
    /// what the node knows about a member, apart from a possibly higher incarnation.
    ///
    /// Returns true if the message was handled. Pass this method to
    /// [`decode_news`](crate::wire::decode_news), which then skips the message. Right afterwards, call
    /// [`Node::handle`] with the other messages of the datagram, as an [`Input::Datagram`].
    pub fn recognise(&mut self, now: Time, message: &[u8]) -> bool {
        self.swim
            .handle_cached_alive(&mut self.shared.at(now, &mut self.serf), message)
    }

    /// Handles an input. Call [`Node::poll_effect`] afterwards, until that returns `None`.
    pub fn handle(&mut self, now: Time, input: Input<'_>) {
        let swim = &mut self.swim;
        let serf = &mut self.serf;
        match input {
            Input::Tick => {
                swim.handle_tick(&mut self.shared.at(now, serf));
                serf.handle_tick(now);
                self.finish_input(now);
                // The Serf layer may have queued broadcasts. Tick again to send them now, without another
                // wakeup.
                self.swim.handle_tick(&mut self.shared.at(now, &mut self.serf));
            }
            Input::Datagram { from, len, messages } => {
                let cx = &mut self.shared.at(now, serf);
                swim.record_datagram(cx, from, len);
                for message in without_repeated_pings(messages) {
                    swim.handle_message(cx, from, message);
                }
                for message in messages {
                    self.record_ack_relay(from, message);
                }
            }
            Input::Stream { from, id, message } => {
                swim.choose_address_for_reply(&mut self.shared.at(now, serf), message);
                self.announce_address_change(now);
                let cx = &mut self.shared.at(now, &mut self.serf);
                self.swim.handle_stream(cx, from, id, message);
            }
            Input::Exchange { id, result } => {
                swim.handle_exchange(&mut self.shared.at(now, serf), id, result)
            }
            Input::SendFailed { to, reason } => {
                swim.handle_send_failed(&mut self.shared.at(now, serf), to, reason)
            }
            Input::Keyring { id, result } => serf.handle_keyring(id, &result),
            Input::Seeds(seeds) => serf.handle_seeds(now, seeds),
            Input::LookedUp(seeds) => {
                serf.handle_resolved_seeds(now, seeds, |addr| swim.address().is_own_socket(addr));
            }
            Input::Discovered(addrs) => serf.handle_discovered(now, &addrs),
            Input::Gateway(limits) => {
                swim.gateway_mut().open(limits);
                swim.address_mut().note_gateway_role();
                self.set_internal_tag(now, tags::GATEWAY, "1".to_owned());
            }
            Input::Inside { addr, tag } => self.set_internal_tag(now, tags::INSIDE, format!("{addr}/{tag}")),
            Input::GatewayEnds(is_ending) => {
                swim.gateway_mut()
                    .send_away(&mut self.shared.at(now, serf), is_ending);
            }
            Input::Opened { port, result } => {
                swim.gateway_mut().note_opened(port, result);
            }
            Input::StreamToGuest {
                message: StreamMessage::User(message),
                ..
            } if serf.key_restriction().blocks(message) => {}
            Input::StreamToGuest {
                port,
                from,
                id,
                message,
            } => {
                let cx = &mut self.shared.at(now, serf);
                swim.gateway_mut().hold_stream(cx, port, id, from, message);
            }
            Input::Via(gateway) => swim
                .address_mut()
                .use_gateway(&mut self.shared.at(now, serf), gateway),
            Input::Carrier { gateway, is_open } => {
                swim.set_tunnel_open(&mut self.shared.at(now, serf), gateway, is_open);
            }
            Input::MayNeedGateway => {
                swim.address_mut()
                    .require_check_before_join(serf.remembers_gateway());
            }
            Input::Site(settings) => swim.enable_sites(&mut self.shared.at(now, serf), settings),
            Input::Store(status) => {
                self.output_hold.handle_store(status);
                if status == StoreStatus::WantsEverything {
                    serf.record_everything();
                }
            }
            Input::Command { id, command } => self.handle_command(now, id, command),
        }

        self.finish_input(now);
    }

    /// The time at which the driver must call [`Node::handle`] with [`Input::Tick`].
    pub fn next_deadline(&self) -> Option<Time> {
        let waits = self.broadcast_waits.iter().map(|wait| wait.deadline).min();
        let leave = self.leave.as_ref().and_then(Leave::deadline);
        let swim = self.shared.next_deadline();
        let serf = self.serf.next_deadline();
        [swim, serf, waits, leave, self.output_hold.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Tells the node whether the keyring has a held-back key, which no other member may learn. While
    /// `is_held` is true, the node forwards no key messages, and starts no cluster-wide key change.
    pub fn hold_key_back(&mut self, is_held: bool) {
        self.serf.hold_key_back(is_held);
    }

    /// Does the work that follows each input: completes the commands whose broadcasts have been sent, passes
    /// the Serf layer's requests to the SWIM layer, and reports the current clocks to the output hold.
    fn finish_input(&mut self, now: Time) {
        self.now = now;
        self.serf.send_early_events(now);

        let mut finished = self.swim.take_finished_broadcasts();
        finished.extend(self.serf.take_finished_broadcasts());
        self.finish_broadcast_waits(now, &finished);
        self.continue_leave(now, &finished);
        self.announce_address_change(now);

        while let Some(request) = self.serf.poll_swim_request() {
            match request {
                SwimRequest::Join {
                    id,
                    targets,
                    ignore_old,
                } => self
                    .swim
                    .join(&mut self.shared.at(now, &mut self.serf), id, targets, ignore_old),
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

/// The messages of a datagram without duplicate pings. One ack answers all pings with the same sequence
/// number.
fn without_repeated_pings<'m, 'b>(messages: &'m [Message<'b>]) -> impl Iterator<Item = &'m Message<'b>> {
    let ping = |message: &'m Message<'b>| match message {
        Message::Ping(ping) => Some((ping.seq_no, ping.source_addr, ping.source_port)),
        _ => None,
    };
    messages.iter().enumerate().filter_map(move |(index, message)| {
        // This search is cheap: a datagram has 255 messages at most, and very rarely two pings.
        let before = || messages[..index].iter().filter_map(ping);
        let repeats = ping(message).is_some_and(|ping| before().any(|earlier| earlier == ping));
        (!repeats).then_some(message)
    })
}

#[cfg(test)]
mod tests;
