//! Restores the state of the last run when a node starts. Each file calls the next:
//!
//! 1. `last_run` opens the snapshot for the agent or the library, and returns the state as [`Restored`].
//! 2. `start` locks it, discards another node's state, and starts the writer thread.
//! 3. `recovery` reads the store and the log.
//! 4. `choice` decides which of these copies to use.

mod choice;
mod last_run;
mod recovery;
mod start;

pub use last_run::Restored;
pub(super) use start::open;
