//! Checks whether a member can be reached: at a new address, after a failure, and after an outage or
//! partition. This node pings an address before it trusts a message about it. A *move* is a change of a
//! node's address, and a *dispute* is the check of a message that puts a known member at another address.

pub mod after_failure;
pub mod after_outage;
pub mod after_partition;
pub mod new_address;
pub mod own_move;
