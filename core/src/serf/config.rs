//! The configuration of a node.

use std::net::SocketAddr;

use crate::addr::RawAddr;
use crate::serf::memory::PersistedState;
use crate::serf::{Tags, limits};
use crate::swim::profile::Profile;
use crate::wire::InstallId;

/// The configuration of a node. [`NodeConfig::new`] has the defaults.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's name. It must not be empty, or longer than peers accept.
    pub name: String,
    /// The address that this node announces, in the form that peers receive.
    pub addr: RawAddr,
    /// The port that this node announces.
    pub port: u16,
    /// The port that the sockets are bound to. If a peer announces port 0, this port is used for it.
    pub bind_port: u16,
    /// The tags that this node has when it starts.
    pub tags: Tags,
    /// The Serf protocol version that this node speaks.
    pub protocol: u8,
    /// The timing of the protocol.
    pub profile: Profile,
    /// True if datagrams are compressed. The node compresses some datagrams itself, and the driver the rest.
    pub compress: bool,
    /// The limit for an encoded user event in bytes.
    pub user_event_size_limit: usize,
    /// The limit for an encoded query in bytes.
    pub query_size_limit: usize,
    /// The limit for an encoded answer to a query in bytes.
    pub query_response_size_limit: usize,
    /// True if the cluster votes on a name conflict, and this node stops if it loses.
    pub resolve_name_conflicts: bool,
    /// True if network coordinates are switched off.
    pub disable_coordinates: bool,
    /// The state of this node at the end of its last run. A new node has the default.
    pub memory: PersistedState,
    /// Identifies the store that has `memory`: a random number that is kept with it. Members use it to tell this node
    /// from a reinstalled host with the same name. `None` for a node without a store.
    pub install_id: Option<InstallId>,
    /// True if the last run ended with a graceful leave.
    pub left: bool,
    /// True if this node rejoins the members of its last run even after a graceful leave.
    pub rejoin_after_leave: bool,
    /// True if automatic joins also replay the user events from before the join.
    pub replay: bool,
    /// True if the node has a snapshot. It then emits all state that must survive a restart as
    /// [`Effect::Record`](crate::serf::Effect::Record) and [`Effect::Commit`](crate::serf::Effect::Commit),
    /// and delays each message until the snapshot has stored the clock value in it.
    pub records: bool,
    /// The seed of all random numbers of this node.
    pub seed: u64,
}

impl NodeConfig {
    /// The configuration of a new node that announces the address to which it is bound. It has no tags, and
    /// the default limits of an agent.
    pub fn new(name: &str, bound: SocketAddr, profile: Profile, seed: u64) -> Self {
        Self {
            name: name.to_owned(),
            addr: RawAddr::from(bound.ip()),
            port: bound.port(),
            bind_port: bound.port(),
            tags: Tags::new(),
            protocol: *limits::SERF_PROTOCOLS.end(),
            profile,
            compress: true,
            user_event_size_limit: limits::USER_EVENT_SIZE,
            query_size_limit: limits::QUERY_SIZE,
            query_response_size_limit: limits::QUERY_RESPONSE_SIZE,
            resolve_name_conflicts: true,
            disable_coordinates: false,
            memory: PersistedState::default(),
            install_id: None,
            left: false,
            rejoin_after_leave: false,
            replay: false,
            records: false,
            seed,
        }
    }

    /// The address and port that this node announces.
    pub fn socket(&self) -> SocketAddr {
        self.addr.socket(self.port)
    }
}
