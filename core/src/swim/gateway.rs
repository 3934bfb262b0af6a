//! Gateways, which relay packets for hosts behind NAT, and these hosts, called guests
//! (docs/internals/protocol.md#a25-gateways).

pub use super::path::address::{LocalAddress, Obstacle, Reach, Reachability, Relay};
pub use super::path::gateway::{Gateway, GatewayLimits, GuestCounts};

/// The announcement of a guest's move to another gateway.
pub mod calls {
    pub use crate::swim::reach::own_move::MoveNotices;

    // The released name.
    #[doc(hidden)]
    pub use MoveNotices as Calls;
}

/// The connectivity check, which shows whether a host needs a gateway.
pub mod need {
    #[doc(hidden)]
    pub use crate::swim::path::need::Need;

    pub use crate::swim::path::dial_back::DialBacks;
}

/// The gateways of a guest.
pub mod via {
    pub use crate::swim::path::guest::{AnnouncedAddr, GuestAllocations};

    // The released names.
    #[doc(hidden)]
    pub use {AnnouncedAddr as Home, GuestAllocations as Via};
}
