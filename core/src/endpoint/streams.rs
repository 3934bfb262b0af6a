//! The receive path of TCP streams. A stream carries one request and at most one reply.
//!
//! A message may be up to 20 MiB and arrive slowly, so the caller collects it with a [`Framing`], on any thread and
//! under its own limits for memory and time. The endpoint gets the whole message.

use std::net::SocketAddr;
use std::sync::Arc;

use super::key_probe::KeyProber;
use super::ping::Pings;
use super::recovery::TOKEN_FETCH_ID;
use super::{Endpoint, Link, Output, Rejection};
use crate::envelope::{Assembly, EncryptionStep, Mismatch, Received, Sealed, Unreadable};
use crate::node::{Cause, ExchangeId, Failure, StreamId};
use crate::serf::Packet;
use crate::time::Time;
use crate::wire::guest::CARRIER as TUNNEL_PREAMBLE;
use crate::wire::message::Offer;
use crate::wire::{Fault, StreamMessage};

/// Finds the end of the message on a stream. It holds no key.
#[derive(Clone, Debug)]
pub struct Framing {
    label: Arc<[u8]>,
    /// Whether messages must be encrypted; `None` while encryption is being enabled, and both forms are
    /// accepted.
    is_encrypted: Option<bool>,
}

impl Framing {
    /// Returns true if a connection to the gossip port that begins with this byte is a tunnel
    /// ([`Endpoint::accept_tunnel`]). Only a gateway needs to check.
    pub fn is_tunnel(first_byte: u8) -> bool {
        first_byte == TUNNEL_PREAMBLE
    }

    /// Returns a buffer that collects the request of an inbound stream, for [`Endpoint::handle_stream`].
    pub fn request(&self) -> Assembly<'_> {
        Assembly::expecting(Some(&self.label), self.is_encrypted)
    }

    /// Returns a buffer that collects the reply to an [`Output::Dial`], for [`Endpoint::handle_dialled`].
    pub fn reply(&self) -> Assembly<'static> {
        Assembly::expecting(None, self.is_encrypted)
    }
}

impl Endpoint {
    /// The framing of this cluster's streams.
    pub fn framing(&self) -> Framing {
        Framing {
            label: self.envelope.label().into(),
            is_encrypted: (self.encryption_step() == EncryptionStep::Done).then(|| self.keyring().is_some()),
        }
    }

    /// Handles the request of an inbound stream, or the error of its [`Framing`]. The caller chooses `id`, counting up
    /// from 1.
    ///
    /// An [`Output::Reply`] or [`Output::Close`] follows, unless the request is relayed to a host behind NAT
    /// that never replies. So the caller must close each stream after the profile's `tcp_timeout`.
    ///
    /// Returns true if the request comes from this cluster. Limits for unauthenticated peers then no longer need to
    /// apply.
    pub fn handle_stream(
        &mut self,
        now: Time,
        link: Link,
        from: SocketAddr,
        id: StreamId,
        request: Result<Received, Unreadable>,
    ) -> bool {
        self.now = now;
        if let (Link::Gossip, Ok(request)) = (link, &request)
            && self.take_token_request(id, request)
        {
            return false;
        }
        self.unanswered_streams.push(id);
        let Err(reason) = self.read_request(link, from, id, request) else {
            return true;
        };
        if gets_error_reply(&reason) {
            let mut plain = Vec::new();
            StreamMessage::Err(&reason.to_string()).encode(&mut plain);
            self.send(Packet::Reply { id, plain });
        }
        self.reject(from, reason);
        false
    }

    fn read_request(
        &mut self,
        link: Link,
        from: SocketAddr,
        id: StreamId,
        request: Result<Received, Unreadable>,
    ) -> Result<(), Rejection> {
        let request = request.map_err(Rejection::StreamFraming)?;
        let opened = self.envelope.decrypt_stream_with_key(from, request);
        let (mut opened, key) = opened.map_err(Rejection::StreamEncryption)?;
        let mut message = opened.message().map_err(Rejection::StreamMalformed)?;

        // A sender with another primary key may be unable to read the reply. If this node accepted its offer, it would
        // list a host that is locked out as alive, again after each of its attempts.
        if let StreamMessage::PushPull(preview) = &mut message
            && key != self.envelope.reply_key()
        {
            preview.offer = Offer::default();
        }

        match link {
            Link::Gossip | Link::Source(_) => self.node.handle_stream(self.now, from, id, &message),
            Link::GuestPort(port) => self
                .node
                .handle_stream_to_guest(self.now, port, from, id, &message),
        }
        Ok(())
    }

    /// Handles the result of an [`Output::Dial`] to `to`: the reply, `None` if none was expected, or the failure.
    pub fn handle_dialled(
        &mut self,
        now: Time,
        id: ExchangeId,
        to: SocketAddr,
        reply: Result<Option<Received>, Failure>,
    ) {
        self.now = now;
        if Pings::is_ping_exchange(id) {
            self.finish_tcp_ping(now, id, reply);
            return;
        }
        if KeyProber::is_probe_exchange(id) {
            self.handle_key_probe_reply(id, reply);
            return;
        }
        if id == TOKEN_FETCH_ID {
            self.finish_token_fetch(reply);
            return;
        }

        let decrypted =
            reply.map(|reply| reply.map(|reply| self.envelope.decrypt_stream_with_key(to, reply)));
        if let Ok(Some(Err(Sealed::Mismatch(Mismatch::OtherKey)))) = decrypted {
            self.handle_unknown_key(to);
        }
        let mut opened = decrypted.and_then(|reply| Ok(reply.transpose()?));
        let message = match &mut opened {
            Ok(Some((opened, key))) => match opened.message() {
                // The protocol has no error codes, so match memberlist's message.
                Ok(StreamMessage::Err(text)) if text.contains(&Mismatch::OtherKey.to_string()) => {
                    self.handle_key_rejection(to, *key);
                    let cause = Cause::Encryption(Mismatch::OtherKey);
                    Err(Failure::new(cause, format!("remote error: {text}")))
                }
                Ok(StreamMessage::Err(text)) => Err(Failure::protocol(format!("remote error: {text}"))),
                Ok(message) => Ok(Some(message)),
                Err(error) => Err(Failure::protocol(format!("{error} from={to}"))),
            },
            Ok(None) => Ok(None),
            Err(failure) => Err(failure.clone()),
        };

        let result = message.as_ref().map(Option::as_ref).map_err(Failure::clone);
        self.now = now;
        self.node.handle_exchange(now, id, result);
    }

    /// Closes the next inbound stream that the node has neither replied to nor kept open for a later reply.
    pub(super) fn close_next_unanswered_stream(&mut self) -> Option<Output> {
        let mut streams = std::iter::from_fn(|| self.unanswered_streams.pop());
        streams.find(|id| !self.node.holds_reply(*id)).map(Output::Close)
    }
}

/// Returns true if the peer gets an error reply. Like memberlist, an endpoint reports wrong encryption, size
/// or compression, but not a wrong label or a malformed message.
fn gets_error_reply(reason: &Rejection) -> bool {
    match reason {
        Rejection::StreamFraming(Unreadable::Refused(_) | Unreadable::Encryption(_))
        | Rejection::StreamEncryption(_) => true,
        Rejection::StreamMalformed(error) => {
            matches!(error.fault, Fault::Algorithm(_) | Fault::Lzw | Fault::Inflates(_))
        }
        _ => false,
    }
}
