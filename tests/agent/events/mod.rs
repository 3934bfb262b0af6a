//! The delivery of user events and queries.

mod accepted;
mod excluded_hosts;
mod migration;
mod mixed_cluster;
mod partitions;
mod queries;
mod queries_with_loss;
mod reinstalls;
mod required_handlers;
mod results;
mod returning_hosts;
mod slow_disk;
mod slow_start;
