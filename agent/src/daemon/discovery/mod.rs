//! Finds members to join: by multicast DNS, and from the seeds (join addresses) in the configuration.

pub(super) mod mdns;
pub(super) mod seeds;
