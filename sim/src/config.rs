//! The configuration of a world.

use std::time::Duration;

use fyrd_keys::Key;

use super::link::Link;
use fyrd_core::node::SiteSettings;
use fyrd_core::swim::profile::Profile;

/// The configuration of a world.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// The seed of all random numbers.
    pub seed: u64,
    /// The link between hosts.
    pub link: Link,
    /// The timing of all nodes.
    pub profile: Profile,
    /// The key of the cluster; `None` for a cluster without encryption.
    pub key: Option<Key>,
    /// The label of the cluster; empty for none.
    pub label: Vec<u8>,
    /// True if nodes compress their messages.
    pub compress: bool,
    /// The replay window of all nodes; `None` for none.
    pub replay_window: Option<Duration>,
    /// The site settings of all nodes, if they use sites. Nodes are assigned to three sites round-robin, like the
    /// regions of a [`Map`](super::link::Map).
    pub site: Option<SiteSettings>,
}

impl WorldConfig {
    /// A cluster without encryption on a quiet local network.
    pub fn new(seed: u64) -> Self {
        WorldConfig {
            seed,
            link: Link::default(),
            profile: Profile::builtin("lan").expect("a profile that is compiled in"),
            key: None,
            label: Vec::new(),
            compress: true,
            replay_window: None,
            site: None,
        }
    }
}
