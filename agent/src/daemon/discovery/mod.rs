//! Finds members to join.

pub(super) mod mdns;
pub(super) mod seeds;
