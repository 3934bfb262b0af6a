//! Gateways, which relay packets for hosts behind NAT, and these hosts, called guests
//! (docs/internals/protocol.md#a25-gateways).

pub use super::path::address::{LocalAddress, Obstacle, Reach, Reachability, Relay};
pub use super::path::server::{Gateway, GatewayLimits, GuestCounts};

/// The announcement of a guest's move to another gateway.
pub mod calls {
    pub use crate::swim::reach::own_move::Calls;
}

/// The connectivity check, which shows whether a host needs a gateway.
pub mod need {
    #[doc(hidden)]
    pub use crate::swim::path::need::Need;

    pub use crate::swim::path::dial_back::DialBacks;
}

/// The gateways of a guest.
pub mod via {
    pub use crate::swim::path::client::{Home, Via};
}
