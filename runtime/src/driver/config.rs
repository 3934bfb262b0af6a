//! The configuration of a driver.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::LinkScope;
use crate::address::local::Scope;
use crate::clock;
use crate::members::list_trust::PeerSearch;
use crate::problem::Problem;
use crate::snapshot::placement::KeyHistory;
use crate::snapshot::{Restored, SeedsHash};
use fyrd_core::endpoint::{Config, Endpoint};
use fyrd_core::serf::Startup;

/// The configuration of a driver.
#[derive(Debug)]
pub struct DriverConfig {
    /// The member's settings. Port 0 means the bound port. The driver adds the state from `restored`.
    pub endpoint: Config,
    /// The network link to which link-local addresses of members belong.
    pub link_scope: LinkScope,
    /// The path of the keyring file. Changes are saved there before they take effect. Without a file, changes are stored
    /// in the snapshot, if there is one.
    pub keyring_file: Option<PathBuf>,
    /// What the default snapshots add to the configured keys.
    pub key_history: KeyHistory,
    /// Which of the host's addresses the driver watches for changes, if any.
    pub watched_addresses: Option<Scope>,
    /// The state that was restored from the snapshot.
    pub restored: Restored,
    /// True if the configuration names members to join.
    pub has_seeds: bool,
    /// Identifies those members. With others than in the last run, the host may have been moved to another cluster.
    pub seeds_hash: SeedsHash,
    /// True if members are discovered with mDNS.
    pub uses_mdns: bool,
}

impl DriverConfig {
    /// Creates a configuration without seeds, keyring file and snapshot.
    pub fn new(endpoint: impl Into<Config>) -> DriverConfig {
        DriverConfig {
            endpoint: endpoint.into().with_key_management(),
            link_scope: LinkScope::default(),
            keyring_file: None,
            key_history: KeyHistory::default(),
            watched_addresses: None,
            restored: Restored::default(),
            has_seeds: false,
            seeds_hash: SeedsHash::NONE,
            uses_mdns: false,
        }
    }

    /// The cluster's label; empty if it has none.
    pub fn label(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.endpoint.label)
    }

    /// Sets the port of the node's sockets, which it also advertises unless it has another.
    pub fn set_bound_port(&mut self, port: u16) {
        let node = &mut self.endpoint.node;
        node.bind_port = port;
        if node.port == 0 {
            node.port = port;
        }
    }

    /// Validates the configuration like [`Driver::new`](super::Driver::new), without a socket or the snapshot.
    pub fn check(&self) -> Result<(), Problem> {
        self.endpoint.check().map_err(|error| error.to_string().into())
    }

    /// Creates the state that tracks whether the node has reached another member. Call this before
    /// `create_endpoint`, which takes the restored members.
    pub(super) fn new_peer_search(&self) -> PeerSearch {
        PeerSearch {
            started: clock::now(),
            has_seeds: self.has_seeds.into(),
            uses_mdns: self.uses_mdns,
            has_stored_peers: self.restored.has_members_to_rejoin(),
            has_left: self.restored.left,
            skips_rejoin_after_leave: self.restored.skips_rejoin_after_leave,
            reached_peer: false.into(),
        }
    }

    /// Creates the endpoint, and moves the keyring and the restored state into it. `bound` is the address of the
    /// sockets.
    pub(super) fn create_endpoint(&mut self, bound: SocketAddr) -> Result<Endpoint, Problem> {
        let startup = self.startup();
        let keyring = self.endpoint.keyring.take();
        let mut config = self.endpoint.clone().with_keyring(keyring);
        config.bind_address = Some(bound);
        config.startup = startup;
        config.node.memory = std::mem::take(&mut self.restored.memory);
        config.node.left = self.restored.left;
        config.node.rejoin_after_leave = self.restored.rejoins;
        config.node.install_id = self.restored.install_id;
        config.node.records = self.restored.recorder.is_some();
        Endpoint::new(config, clock::now()).map_err(|error| error.to_string().into())
    }

    fn startup(&self) -> Startup {
        let restored = &self.restored;
        let is_encrypted = self.endpoint.is_encrypted();
        let had_other_key = restored.had_other_key(self.endpoint.keyring.as_ref());
        // If the last run had no key and this one still accepts plaintext, both belong to the same cluster.
        let was_plain = !is_encrypted && !restored.had_other_key(None);

        Startup {
            time_of_day: Some(clock::to_unix(clock::now())),
            last_write: restored.last_write,
            seeds_hash: self.seeds_hash.get(),
            has_other_key: had_other_key && !was_plain,
            was_stopped: restored.stopped,
            former_members: restored.former_members.clone(),
        }
    }
}
