//! What must be true once the cluster has settled. The model does no I/O: it is told what the operator did and what
//! the hosts show, and returns findings.

pub mod events;
pub mod jobs;
pub mod keys;
pub mod queries;
pub mod runs;
