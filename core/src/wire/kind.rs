//! The type bytes of messages (docs/internals/protocol.md#a2-message-types).

pub(super) const PING: u8 = 0;
pub(super) const INDIRECT_PING: u8 = 1;
pub(super) const ACK: u8 = 2;
pub(super) const SUSPECT: u8 = 3;
pub(super) const ALIVE: u8 = 4;
pub(super) const DEAD: u8 = 5;
pub(super) const PUSH_PULL: u8 = 6;
pub(super) const COMPOUND: u8 = 7;
pub(super) const USER: u8 = 8;
pub(super) const COMPRESS: u8 = 9;
pub(super) const ENCRYPT: u8 = 10;
pub(super) const NACK: u8 = 11;
pub(super) const CRC: u8 = 12;
pub(super) const ERR: u8 = 13;
pub(super) const LABEL: u8 = 244;

/// The type bytes of Serf messages (docs/internals/protocol.md#b1-serf-messages).
pub(super) mod serf {
    pub(in super::super) const LEAVE: u8 = 0;
    pub(in super::super) const JOIN: u8 = 1;
    pub(in super::super) const PUSH_PULL: u8 = 2;
    pub(in super::super) const USER_EVENT: u8 = 3;
    pub(in super::super) const QUERY: u8 = 4;
    pub(in super::super) const QUERY_RESPONSE: u8 = 5;
    pub(in super::super) const CONFLICT_RESPONSE: u8 = 6;
    pub(in super::super) const KEY_REQUEST: u8 = 7;
    pub(in super::super) const KEY_RESPONSE: u8 = 8;
    pub(in super::super) const RELAY: u8 = 9;
}

/// The first bytes of the messages between gateways and guests (docs/internals/protocol.md#a25-gateways). Serf uses the
/// numbers from 0 on for its messages.
pub(super) mod guest {
    pub(in super::super) const VISIT: u8 = 240;
    pub(in super::super) const WELCOME: u8 = 241;
    pub(in super::super) const PARCEL: u8 = 242;
    pub(in super::super) const DIAL_BACK: u8 = 243;
    /// A relayed datagram, prefixed with the IPv4 address of its source or destination.
    pub(in super::super) const RELAYED_V4: u8 = 245;
    /// A relayed datagram, prefixed with an IPv6 address.
    pub(in super::super) const RELAYED_V6: u8 = 246;
    /// The first byte of a TCP tunnel for datagrams.
    pub(in super::super) const CARRIER: u8 = 247;
}
