//! Checks whether a member can be reached: at a new address, after a failure, and after an outage or partition. This
//! node pings an address before it believes a message about it.

pub mod after_failure;
pub mod after_outage;
pub mod after_partition;
pub mod new_address;
pub mod own_move;
