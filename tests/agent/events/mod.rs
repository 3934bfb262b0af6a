//! The delivery of user events and queries.

mod accepted;
mod mixed_cluster;
mod queries;
mod queries_with_loss;
mod reinstalls;
mod slow_disk;
mod slow_start;
