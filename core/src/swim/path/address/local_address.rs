//! An address of this host, as the caller reports it.

use std::net::IpAddr;

/// An address of this host at which the node's sockets receive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LocalAddress {
    /// The address.
    pub ip: IpAddr,
    /// The name of its network interface.
    pub interface: String,
    /// True if it is the source address of the host's route to the peer that the endpoint has last asked
    /// about.
    pub is_routed: bool,
}

impl LocalAddress {
    /// Creates an address with `is_routed` set to false.
    pub fn new(ip: IpAddr, interface: impl Into<String>) -> LocalAddress {
        LocalAddress {
            ip,
            interface: interface.into(),
            is_routed: false,
        }
    }

    /// Sets [`LocalAddress::is_routed`].
    #[must_use]
    pub fn routed(self, is_routed: bool) -> LocalAddress {
        LocalAddress { is_routed, ..self }
    }
}
