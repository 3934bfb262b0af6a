//! What a snapshot stores, and how: the entries, their encoding, and the two copies that hold them.

pub(super) mod batch;
pub(super) mod codec;
mod cursor;
mod early_events;
pub(super) mod image;
mod install;
pub(super) mod key_state;
pub(super) mod leave;
pub(super) mod log;
pub(super) mod results;
pub(super) mod runs;
mod sled_threads;
pub(super) mod store;
