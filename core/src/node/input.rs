//! The inputs of a node. A program passes an [`Input`]; the endpoint calls the methods for packets and timers.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;

use super::Node;
use crate::serf::keyring::KeyringResult;
use crate::serf::{Command, CommandId, KeyringId, LookedUp, Seeds};
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::failure::Failure;
use crate::time::Time;
use crate::wire::message::{Message, StreamMessage};

/// An input that does not come from the network, for
/// [`Endpoint::handle_input`](crate::endpoint::Endpoint::handle_input).
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// The result of an [`Effect::Keyring`](crate::serf::Effect::Keyring), which asked the driver to change
    /// or list the keyring.
    Keyring {
        /// The id from the effect.
        id: KeyringId,
        /// The result of the change.
        result: KeyringResult,
    },
    /// The initial join has finished. From now on, the node keeps reconnecting to these seeds when necessary.
    Seeds(Seeds),
    /// The driver has resolved the names of seeds, as [`Effect::LookUp`](crate::serf::Effect::LookUp) asked.
    LookedUp(Vec<LookedUp>),
    /// Discovery on the local network has found agents of this cluster at these addresses.
    Discovered(Vec<SocketAddr>),
    /// True if this gateway is shutting down or draining. Its guests then move to another gateway, if they
    /// know one. A leave has the same effect.
    GatewayEnds(bool),
    /// The name of this guest's gateway has been resolved to this address, or to none.
    Via(Option<SocketAddr>),
    /// A status report from the store, which persists the node's state.
    Store(StoreStatus),
}

/// A status report from the store, which persists the node's state, to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreStatus {
    /// All commits up to this number are on the disk.
    Stored(u64),
    /// The store has failed. It has dropped the records that were not on the disk, and accepts none for now.
    Fails,
    /// The store is being rebuilt, and needs the node's full state. It has dropped the records that were not
    /// on the disk.
    WantsEverything,
}

/// After each of these calls, drain [`Node::poll_outgoing`].
#[doc(hidden)]
impl Node {
    pub fn handle(&mut self, now: Time, input: Input) {
        let swim = &mut self.swim;
        let serf = &mut self.serf;
        match input {
            Input::Keyring { id, result } => serf.handle_keyring(id, &result),
            Input::Seeds(seeds) => serf.handle_seeds(now, seeds),
            Input::LookedUp(seeds) => {
                serf.handle_resolved_seeds(now, seeds, |addr| swim.address().is_own_socket(addr));
            }
            Input::Discovered(addrs) => serf.handle_discovered(now, &addrs),
            Input::GatewayEnds(is_ending) => {
                swim.gateway_mut()
                    .send_away(&mut self.shared.at(now, serf), is_ending);
            }
            Input::Via(gateway) => swim
                .address_mut()
                .use_gateway(&mut self.shared.at(now, serf), gateway),
            Input::Store(status) => {
                self.output_hold.handle_store(status);
                if status == StoreStatus::WantsEverything {
                    serf.record_everything();
                }
            }
        }
        self.finish_input(now);
    }

    /// Starts a user's command. Its answer repeats `id`.
    pub fn handle_command(&mut self, now: Time, id: CommandId, command: Command) {
        self.start_command(now, id, command);
        self.finish_input(now);
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        self.finish_sent_events();
        self.swim.handle_tick(&mut self.shared.at(now, &mut self.serf));
        self.serf.handle_tick(now);
        self.finish_input(now);

        // The Serf layer may have queued broadcasts. Tick again to send them now, without another wakeup.
        self.swim.handle_tick(&mut self.shared.at(now, &mut self.serf));
        self.finish_input(now);
    }

    /// Handles one message of a datagram without decoding it, as a fast path for alive messages that repeat
    /// what the node knows about a member, apart from a possibly higher incarnation.
    ///
    /// Returns true if the message was handled. Pass this method to
    /// [`decode_news`](crate::wire::decode_news), which then skips the message. Right afterwards, call
    /// [`Node::handle_datagram`] with the other messages of the datagram.
    pub fn recognise(&mut self, now: Time, message: &[u8]) -> bool {
        self.swim
            .handle_cached_alive(&mut self.shared.at(now, &mut self.serf), message)
    }

    /// Handles the messages of a datagram that had `len` bytes on the wire. `from` never identifies a peer.
    pub fn handle_datagram(&mut self, now: Time, from: SocketAddr, len: usize, messages: &[Message<'_>]) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        self.swim.record_datagram(cx, from, len);
        for message in without_repeated_pings(messages) {
            self.swim.handle_message(cx, from, message);
        }
        for message in messages {
            self.record_ack_relay(from, message);
        }
        self.finish_input(now);
    }

    /// Handles the message of a stream that a peer has opened. Unless the node replies, or
    /// [holds the reply](Node::holds_reply), the caller closes the stream.
    pub fn handle_stream(&mut self, now: Time, from: SocketAddr, id: StreamId, message: &StreamMessage<'_>) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        let offered = self.swim.accepted_offer(cx, from, message);
        let message = offered.as_ref().unwrap_or(message);
        self.swim.choose_address_for_reply(cx, message);
        self.announce_address_change(now);

        let cx = &mut self.shared.at(now, &mut self.serf);
        self.swim.handle_stream(cx, from, id, message);
        self.finish_input(now);
    }

    /// Like [`Node::handle_stream`], for a stream to the port of one of this gateway's guests.
    pub(crate) fn handle_stream_to_guest(
        &mut self,
        now: Time,
        port: u16,
        from: SocketAddr,
        id: StreamId,
        message: &StreamMessage<'_>,
    ) {
        let is_blocked =
            matches!(message, StreamMessage::User(user) if self.serf.key_restriction().blocks(user));
        if !is_blocked {
            let cx = &mut self.shared.at(now, &mut self.serf);
            self.swim.gateway_mut().hold_stream(cx, port, id, from, message);
        }
        self.finish_input(now);
    }

    /// Notes that the connection of an exchange was established at `at`. This causes no output.
    pub(crate) fn note_connected(&mut self, now: Time, id: ExchangeId, at: Time) {
        self.swim
            .note_connected(&self.shared.at(now, &mut self.serf), id, at);
    }

    /// Handles the end of an exchange that this node has requested: the reply, `None` if it expected none, or the
    /// failure.
    pub fn handle_exchange(
        &mut self,
        now: Time,
        id: ExchangeId,
        result: Result<Option<&StreamMessage<'_>>, Failure>,
    ) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        self.swim.handle_exchange(cx, id, result);
        self.finish_input(now);
    }

    /// Handles the operating system's refusal to send a datagram. `reason` is a message for users.
    pub fn handle_send_failed(&mut self, now: Time, to: SocketAddr, reason: &str) {
        self.event_waits.note_send_failed(to);
        let cx = &mut self.shared.at(now, &mut self.serf);
        self.swim.handle_send_failed(cx, to, reason);
        self.finish_input(now);
    }

    /// Handles the result of binding a port that this gateway has allocated to a guest.
    pub(crate) fn handle_port_opened(&mut self, now: Time, port: u16, result: Result<(), String>) {
        self.swim.gateway_mut().note_opened(port, result);
        self.finish_input(now);
    }

    /// Handles the opening or closing of the TCP tunnel to one of this guest's gateways.
    pub(crate) fn handle_tunnel_state(&mut self, now: Time, gateway: SocketAddr, is_open: bool) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        self.swim.set_tunnel_open(cx, gateway, is_open);
        self.finish_input(now);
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
