//! The Serf RPC protocol, by which the command line and third-party programs talk to an agent. It is a sequence of
//! MessagePack objects over a stream socket, in pairs of header and body.
//!
//! [`frame`] splits the byte stream into objects, [`codec`] decodes and encodes the [`types`], [`dial`] opens a
//! connection, and [`client`] is the client's side. Both directions use the same types.

mod answers;
pub mod client;
pub mod codec;
pub mod dial;
pub mod frame;
pub(crate) mod key_step;
#[cfg(unix)]
pub(crate) mod local_agent;
mod records;
mod requests;
mod rotate;
pub mod server;
pub(crate) mod stats;

/// The types of all messages: headers and requests, answers, and the records of subscriptions.
pub mod types {
    pub use super::answers::*;
    pub use super::records::*;
    pub use super::requests::*;
    pub use super::rotate::*;
    pub use crate::results::types::*;
}
