//! The receive path of datagrams: relay header, label, decryption, checksum, decompression, decoding.
//!
//! A *gateway* (a relay) forwards datagrams to its *guests* (hosts behind NAT), and puts the original source
//! address in front of each: the *relay header*.

use std::net::SocketAddr;

use super::{Endpoint, Link, Output, Rejection};
use crate::swim::Egress;
use crate::time::Time;
use crate::wire::guest::{put_source, split_source};
use crate::wire::{Scratch, decode_news};

/// The length of the relay header for an IPv6 address.
const RELAY_HEADER_MAX: usize = 19;

impl Endpoint {
    /// Handles a UDP datagram. It is decrypted in place, so `bytes` is overwritten.
    pub fn handle_datagram(&mut self, now: Time, link: Link, from: SocketAddr, bytes: &mut [u8]) {
        if bytes.is_empty() {
            return;
        }
        self.now = now;
        self.counters.datagrams_received += 1;
        match link {
            Link::Gossip | Link::Source(_) => self.receive(from, bytes),
            Link::GuestPort(port) => self.relay_to_guest(port, from, bytes),
        }
    }

    /// Handles a datagram for this member, which its gateway may have relayed.
    pub(super) fn receive(&mut self, from: SocketAddr, packet: &mut [u8]) {
        match split_source(packet) {
            None => self.decrypt_and_handle(from, packet),
            Some((source, header)) if self.node.accept_relayed(self.now, from, source) => {
                self.decrypt_and_handle(source, &mut packet[header..]);
            }
            Some(_) => self.reject(from, Rejection::NotFromGateway),
        }
    }

    fn decrypt_and_handle(&mut self, from: SocketAddr, packet: &mut [u8]) {
        let len = packet.len();
        if let Some(plain) = self.decrypt(from, packet) {
            self.decode_and_handle(from, len, plain);
        }
    }

    /// Removes the label and the encryption. Rejects the datagram and returns `None` if it is not from this
    /// cluster.
    pub(super) fn decrypt<'b>(&mut self, from: SocketAddr, packet: &'b mut [u8]) -> Option<&'b [u8]> {
        let opened = self.envelope.open_datagram(from, packet);
        opened
            .map_err(|error| self.reject(from, Rejection::Datagram(error)))
            .ok()
    }

    /// Decodes a decrypted datagram, and passes its messages to the node. `len` is its size on the wire.
    pub(super) fn decode_and_handle(&mut self, from: SocketAddr, len: usize, plain: &[u8]) {
        let now = self.now;
        let node = &mut self.node;
        let mut temporary = Scratch::default();
        let scratch = self.scratch.as_mut().unwrap_or(&mut temporary);

        let datagram = match decode_news(plain, scratch, |message| node.recognise(now, message)) {
            Ok(datagram) => datagram,
            Err(error) => {
                self.reject(from, Rejection::Malformed(error));
                return;
            }
        };
        let messages = &datagram.messages;
        let refusal = datagram.first_refusal;

        if !self.pings.record_acks(now, messages) {
            node.handle_datagram(now, from, len, messages);
        }
        let message_buffer = datagram.into_buffer();
        scratch.keep(message_buffer);

        self.counters.datagrams_handled += 1;
        if let Some(error) = refusal {
            self.reject(from, Rejection::PartlyMalformed(error));
        }
    }

    /// Relays a datagram to the guest (a host behind NAT) at whose port it has arrived. It is forwarded still
    /// encrypted, but only if it decrypts, so that outsiders cannot use up the guest's rate limit.
    fn relay_to_guest(&mut self, port: u16, from: SocketAddr, packet: &mut [u8]) {
        let mut relayed = Vec::with_capacity(RELAY_HEADER_MAX + packet.len());
        put_source(from, &mut relayed);
        relayed.extend_from_slice(packet);
        if self.decrypt(from, packet).is_some()
            && let Some(guest) = self.node.relay_to_guest(self.now, port, packet.len())
        {
            self.counters.bytes_relayed += packet.len() as u64;
            self.emit(self.transmit(Egress::Any, guest, relayed));
        }
    }

    pub(super) fn reject(&mut self, from: SocketAddr, reason: Rejection) {
        self.emit(Output::Rejected { from, reason });
    }
}
