//! Hosts return to their cluster after a restart or a network partition.

mod cluster_merging;
mod optional_commits;
mod reconnection;
mod rejoin_without_seeds;
mod repeated_joins;
mod restarts;
mod snapshot;
