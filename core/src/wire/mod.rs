//! The wire format of memberlist and Serf: bytes to messages and back.
//!
//! Decoding is pure, total and bounded: any input gives a message or a [`DecodeError`], and no header alone
//! makes it allocate memory. Decoded messages borrow from their input. The layers, outermost first:
//!
//! ```text
//! datagram:  label -> (encryption) -> CRC -> compress -> compound -> Message   | decode_datagram
//! stream:    label -> (encryption) ->        compress -> StreamMessage         | StreamDecoder
//! ```
//!
//! Each layer occurs at most once and in this order. Deeper nesting is an error. A [`Message::User`] and the
//! user state of a push/pull carry a [`SerfMessage`]. The module [`msgpack`](crate::msgpack) describes
//! structs by tables.

mod alive_fields;
pub(crate) mod contents;
mod coordinate;
mod datagram;
mod error;
pub mod ext;
mod failures;
mod filter;
mod forms;
mod install_id;
mod install_state;
pub(crate) mod key_reports;
mod kind;
mod label;
mod lzw;
mod lzw_codes;
mod lzw_decode;
mod lzw_encode;
pub mod message;
pub(crate) mod near;
pub mod previous;
pub(crate) mod ranges;
pub(crate) mod retry;
pub(crate) mod rotation;
pub mod serf;
mod serf_state;
mod stream;
mod stream_scan;
mod tags;

/// The messages between gateways and their guests.
pub mod guest {
    pub use super::ext::{CARRIER, DialBack, GuestMessage, Parcel, Visit, Welcome, put_source, split_source};
}

pub use alive_fields::AliveFields;
pub use coordinate::WireCoordinate;
pub(crate) use datagram::with_message;
pub use datagram::{
    COMPOUND_BODIES_MAX, DATAGRAM_PLAIN_MAX, Datagram, Scratch, decode_datagram, decode_news,
    encode_compound, finish_datagram, write_datagram,
};
pub use error::{DecodeError, Fault};
pub(crate) use failures::{WireFailure, add_failures, failures_in};
pub use filter::Filter;
pub use forms::PEER_NAME_MAX;
pub use install_id::InstallId;
pub(crate) use install_state::InstallState;
pub use install_state::{FOUNDED_MAX, Founded};
pub(crate) use label::is_reply_type;
pub use label::{LABEL_MAX, StreamPrefix, put_label, split_label};
pub use lzw::deflate;
pub use message::{
    Ack, Alive, Dead, IndirectPing, Message, Nack, Offer, Ping, PushNodeState, PushPull, StreamMessage,
    Suspect,
};
pub use rotation::RotationRequest;
pub use serf::{
    FLAG_ACK, FLAG_NO_BROADCAST, FLAG_STREAM_ANSWERS, JoinIntent, KeyRequest, KeyResponse, LeaveIntent,
    QUERY_FILTERS_MAX, Query, QueryResponse, Relay, SerfMessage, UserEvent,
};
pub(crate) use serf::{is_query_response, non_utf8_event_ltime};
pub(crate) use serf_state::EventFlags;
pub use serf_state::{
    EventFilter, PUSH_PULL_NODES_MAX, PushPullState, RING_EVENTS_MAX, RingEvent, UserEvents, WireMember,
};
pub(crate) use stream::decode_push_pull;
pub use stream::{STREAM_MESSAGE_MAX, StreamDecoder, decode_stream, finish_stream};
pub use tags::{GATEWAY, GUEST, INSIDE, META_MAX, TAGS_MAX, WireTags, decode_tags, encode_tags, has_tag};
