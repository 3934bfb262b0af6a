//! Service discovery over DNS (RFC 1035): answers queries about the cluster's members (docs/dns.md).
//!
//! The server runs only if -dns-addr is given. [`answer()`] turns a packet into its answer and does no I/O.

mod answer;
mod directory;
mod names;
mod reverse;
mod server;
mod zone;

pub use answer::{Transport, answer};
pub use server::{Sockets, serve};
pub use zone::Zone;
