//! Accepts clients over TCP and at socket files, for RPC, HTTP and DNS.

mod clients;
mod connection;
mod error;
mod listener;
mod loss;
#[cfg(unix)]
pub(crate) mod private_socket;
mod slots;
#[cfg(unix)]
mod unix;
mod user;

pub(crate) use clients::serve;
pub use connection::{Connection, Origin, Reader, Writer};
pub use error::ListenError;
pub use listener::Listener;
pub(crate) use listener::{bind, is_port_in_use, is_socket_in_use, socket};
pub(crate) use loss::LossCounter;
pub(crate) use slots::{Slot, Slots};
pub use user::User;
#[cfg(unix)]
pub(crate) use user::server_owner;
