//! Members that join, leave, fail and return.

mod failure_detection;
mod isolation;
mod lone_host;
mod mixed_cluster;
mod pair;
mod returning_hosts;
mod status_changes;
