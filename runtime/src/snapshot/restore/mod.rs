//! Restores the state of the last run when a node starts. Each file calls the next:
//!
//! 1. `pending` decides for the agent or the library whether the snapshot is opened before or after the sockets.
//! 2. `last_run` opens it, and returns the state as [`Restored`].
//! 3. `start` locks it, discards what the start does not keep, and starts the writer thread.
//! 4. `recovery` reads the store and the log.
//! 5. `choice` decides which of these copies to use.
//!
//! `continuity` decides what the start keeps of that state, and `former_names` keeps that of the node's other names.

mod choice;
mod continuity;
mod former_names;
mod last_run;
mod pending;
mod recovery;
mod start;

pub use former_names::forget_former_names;
pub use last_run::Restored;
pub use pending::{PendingSnapshot, Preview};
pub(super) use start::open;
