//! Reports the state of the agent and the cluster, to clients and in the log.

pub(super) mod member_reports;
pub(super) mod profile_check;
pub(super) mod service_log;
pub(super) mod silent_sites;
pub(super) mod stats;
