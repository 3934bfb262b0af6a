//! Writes the snapshot while the node runs: the driver's recorder, the writer thread, and the mailbox between them.

pub(super) mod backlog;
pub(super) mod mailbox;
pub(super) mod recorder;
pub(super) mod worker;
