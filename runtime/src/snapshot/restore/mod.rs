//! Restores the state of the last run when a node starts. Each file calls the next:
//!
//! 1. `pending` decides for the agent or the library whether the snapshot is opened before or after the sockets.
//! 2. `last_run` opens it, and returns the state as [`Restored`].
//! 3. `start` locks it, discards another node's state, and starts the writer thread.
//! 4. `recovery` reads the store and the log.
//! 5. `choice` decides which of these copies to use.
//!
//! `start` also calls `former_names` and `other_runs`, for a node that has run under another name or without the snapshot.

mod choice;
mod former_names;
mod last_run;
mod other_runs;
mod pending;
mod recovery;
mod start;

pub use former_names::forget_former_names;
pub use last_run::Restored;
pub use other_runs::mark_bypassed;
pub use pending::{PendingSnapshot, Preview};
pub(super) use start::open;
