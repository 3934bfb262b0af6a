//! The status of this node's own address, as it is reported to operators.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::time::Time;

/// The state of a node's own address.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reachability {
    /// The address that the node announces. Its IP address is unspecified while the host has none.
    pub address: SocketAddr,
    /// How members reach the node there.
    pub reach: Reach,
    /// When a member last reached the node. `None` if none has yet, or if the node does not monitor its
    /// address.
    pub confirmed: Option<Time>,
    /// The address that the node normally announces, while it uses another address of its host as a fallback.
    #[doc(hidden)]
    pub fallback_from: Option<IpAddr>,
}

/// How members reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reach {
    /// Members reach the node at an address of its own host.
    #[non_exhaustive]
    Direct {
        /// The interface with that address, if the node knows the host's addresses.
        interface: Option<String>,
    },
    /// Members reach the node at a port of a gateway, which relays their packets.
    #[non_exhaustive]
    Relayed {
        /// The gateway in use.
        gateway: Relay,
        /// The gateway that takes over if that one fails. It has a port for the node, and has answered its last refresh.
        spare: Option<Relay>,
    },
    /// No member reaches the node, for this reason.
    Unreachable(Obstacle),
}

/// A gateway at which a node has a port.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Relay {
    /// The gateway's gossip address.
    pub address: SocketAddr,
    /// The gateway's name, if it is a known member.
    pub name: Option<Arc<str>>,
    /// True if a TCP tunnel carries the datagrams.
    pub is_tunnelled: bool,
}

/// The reason why no member reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// The host has no address that the node may announce.
    NoAddress,
    /// The route to the cluster leads through this public address, which the node does not choose by itself.
    OnlyPublic(IpAddr),
    /// The announced address has vanished from the host, and no other one works.
    Vanished,
    /// Packets of members do not arrive, and the node can use no gateway.
    Blocked,
    /// No gateway has allocated a port.
    NoPort,
    /// The gateway in use does not answer, and there is no other.
    GatewayDown,
    /// The gateway in use answers, but members do not reach it.
    GatewayIsolated,
    /// The node is bound to a loopback address, or announces one, but has members on other hosts.
    Loopback,
}

impl Reachability {
    /// The reason why no member reaches the node, if none does.
    pub fn obstacle(&self) -> Option<Obstacle> {
        match self.reach {
            Reach::Unreachable(obstacle) => Some(obstacle),
            _ => None,
        }
    }
}

impl Obstacle {
    /// A message with the cause and the remedy. It contains no address.
    pub fn text(self) -> &'static str {
        match self {
            Obstacle::NoAddress => "it has no private IP address yet; connect it, or set -bind or -advertise",
            Obstacle::OnlyPublic(_) => {
                "its route to the cluster uses a public address; restore the private network, or set -advertise to \
                 the public address"
            }
            Obstacle::Vanished => {
                "its address is gone and no other address works; restore the network, or change -bind or -iface"
            }
            Obstacle::Blocked => {
                "a firewall or NAT blocks its gossip port; open the port for UDP and TCP, correct -advertise, or \
                 run a gateway (-gateway)"
            }
            Obstacle::Loopback => {
                "it uses a loopback address; set -bind, and -advertise if you use it, to an address that other \
                 hosts can reach"
            }
            Obstacle::NoPort => {
                "no gateway has allocated it a port; check the gateways and their gateway_ports"
            }
            Obstacle::GatewayDown => "its gateway does not answer; start that gateway, or another one",
            Obstacle::GatewayIsolated => {
                "members cannot reach its gateway; check the gateway's network and firewall, or start another gateway"
            }
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())?;
        match self {
            Obstacle::OnlyPublic(ip) => write!(f, " {ip}"),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => f.write_str(name),
            None => self.address.fmt(f),
        }
    }
}
