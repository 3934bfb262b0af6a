//! The configuration of a driver.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use fyrd_keys::Keyring;

use super::LinkScope;
use crate::address::{self, NO_PRIVATE_ADDRESS, local::Scope};
use crate::clock;
use crate::go;
use crate::members::list_trust::PeerSearch;
use crate::problem::Problem;
use crate::snapshot::{Recorder, Restored};
use fyrd_core::addr::{RawAddr, is_private};
use fyrd_core::endpoint::{Addresses, Config, Endpoint, NatMode};
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::node::memory::PersistedState;
use fyrd_core::node::{NodeConfig, SiteSettings};

/// The configuration of a driver.
#[derive(Debug)]
pub struct DriverConfig {
    /// The node's configuration. Port 0 means the bound port. The driver sets `memory` from `restored`.
    pub node: NodeConfig,
    /// The network link to which link-local addresses of members belong.
    pub link_scope: LinkScope,
    /// The keys; `None` means no encryption.
    pub keyring: Option<Keyring>,
    /// The current step of enabling encryption on a running cluster; `Done` if plaintext is rejected.
    pub encryption_step: EncryptionStep,
    /// The path of the keyring file. Changes are saved there before they take effect. Without a file, changes are stored
    /// in the snapshot, if there is one.
    pub keyring_file: Option<PathBuf>,
    /// The cluster's label; empty if it has none.
    pub label: String,
    /// The maximum difference between a packet's timestamp and the local clock; `None` accepts any.
    pub replay_window: Option<Duration>,
    /// Whether this host is a gateway (a relay), a guest (a host behind NAT), or neither.
    pub nat_mode: NatMode,
    /// How the node chooses the address that it advertises, and the host's addresses at the start.
    pub addresses: Addresses,
    /// Which of the host's addresses the driver watches for changes, if any.
    pub watched_addresses: Option<Scope>,
    /// True if this host starts out of service, so that hosts behind NAT prefer other gateways.
    pub is_draining: bool,
    /// The site (such as a data centre) of this host, if a tag that names sites is configured.
    pub site: Option<SiteSettings>,
    /// The address at which members of the same site reach this host, and the name of the tag that names
    /// sites.
    pub site_local_address: Option<(SocketAddr, String)>,
    /// The state that was restored from the snapshot.
    pub restored: Restored,
    /// True if the configuration names members to join.
    pub has_seeds: bool,
    /// True if members are discovered with mDNS.
    pub uses_mdns: bool,
}

/// What a node does if its host has no private address at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingAddressPolicy {
    /// The start fails.
    Fail,
    /// The node starts if it can advertise a public address instead, which requires encryption. This is for a
    /// node that tries its seeds only once.
    AllowPublic,
    /// The node starts, and waits for an address.
    Wait,
}

impl DriverConfig {
    /// Creates a configuration without encryption, label and snapshot.
    pub fn new(node: NodeConfig) -> DriverConfig {
        DriverConfig {
            node,
            link_scope: LinkScope::default(),
            keyring: None,
            encryption_step: EncryptionStep::Done,
            keyring_file: None,
            label: String::new(),
            replay_window: None,
            nat_mode: NatMode::Off,
            addresses: Addresses::Static,
            watched_addresses: None,
            is_draining: false,
            site: None,
            site_local_address: None,
            restored: Restored::default(),
            has_seeds: false,
            uses_mdns: false,
        }
    }

    /// True if the node starts with a keyring, and rejects plaintext.
    pub fn is_encrypted(&self) -> bool {
        self.keyring.is_some() && self.encryption_step == EncryptionStep::Done
    }

    /// Sets a fixed address for the node to advertise: `advertise`, or else one derived from `bind`.
    pub fn set_fixed_address(
        &mut self,
        bind: SocketAddr,
        advertise: Option<SocketAddr>,
    ) -> Result<(), Problem> {
        self.node.addr = match advertise {
            Some(addr) => addr.ip().into(),
            None => address::announced(bind.ip())?,
        };
        self.node.port = advertise.map_or(0, |addr| addr.port());
        Ok(())
    }

    /// Like [`DriverConfig::set_fixed_address`], but the node tracks changes of the host's addresses.
    /// `interface` is set if `bind` is one of its addresses, or is a wildcard because it has none. Returns
    /// the address to bind.
    pub fn set_dynamic_address(
        &mut self,
        (bind, interface): (SocketAddr, Option<&str>),
        advertise: Option<SocketAddr>,
        policy: MissingAddressPolicy,
    ) -> Result<SocketAddr, Problem> {
        let is_wildcard = bind.ip().to_canonical().is_unspecified();
        let scope = match interface {
            Some(name) => Scope::Interface(name.to_owned()),
            None if is_wildcard => Scope::All,
            None => Scope::One(bind.ip()),
        };
        let is_fixed = advertise.is_some() || bind.ip().is_loopback();
        let list = match scope.list(bind.ip(), None) {
            _ if is_fixed => Vec::new(),
            Ok(list) => list,
            Err(error) if is_wildcard => return Err(go::os_error(&error).into()),
            Err(_) => Vec::new(),
        };

        // The bound address may be a floating IP that another host has at the moment, so it is not listed.
        if is_fixed || !is_wildcard && list.is_empty() {
            self.set_fixed_address(bind, advertise)?;
            self.addresses = Addresses::Watched;
            self.watched_addresses = interface.map(|_| scope);
        } else {
            let private = list.iter().map(|local| local.ip).find(|ip| is_private(*ip));
            let may_go_public =
                policy == MissingAddressPolicy::AllowPublic && self.is_encrypted() && !list.is_empty();
            if is_wildcard && private.is_none() && policy != MissingAddressPolicy::Wait && !may_go_public {
                return Err(NO_PRIVATE_ADDRESS.into());
            }
            self.node.addr = match scope {
                Scope::All => RawAddr::mapped(private.unwrap_or(Ipv4Addr::UNSPECIFIED.into())),
                _ if is_wildcard => IpAddr::from(Ipv4Addr::UNSPECIFIED).into(),
                _ => bind.ip().into(),
            };
            self.node.port = 0;
            self.addresses = Addresses::Local(list);
            self.watched_addresses = Some(scope);
        }

        Ok(match interface {
            // Until the interface has an address, bind to loopback, so that other networks cannot reach the
            // sockets.
            Some(_) if is_wildcard => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), bind.port()),
            _ => bind,
        })
    }

    /// Sets the port of the node's sockets, which it also advertises unless it has another.
    pub fn set_bound_port(&mut self, port: u16) {
        self.node.bind_port = port;
        if self.node.port == 0 {
            self.node.port = port;
        }
    }

    /// Validates the configuration like [`Driver::new`](super::Driver::new), without a socket or the snapshot.
    pub fn check(&self) -> Result<(), Problem> {
        let config = self.endpoint_config(PersistedState::default(), None);
        config.check().map_err(|error| error.to_string().into())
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
        let memory = std::mem::take(&mut self.restored.memory);
        let config = self.endpoint_config(memory, Some(bound));
        self.keyring = None;
        Endpoint::new(config, clock::now()).map_err(|error| error.to_string().into())
    }

    fn endpoint_config(&self, memory: PersistedState, bound: Option<SocketAddr>) -> Config {
        let node = NodeConfig {
            memory,
            left: self.restored.left,
            records: self.restored.recorder.is_some(),
            ..self.node.clone()
        };

        // If the last run had no key and this one still accepts plaintext, both belong to the same cluster.
        let was_plain = !self.is_encrypted() && !self.restored.had_other_key(None);
        let has_other_key = self.restored.had_other_key(self.keyring.as_ref());
        let mut config = Config::new(node)
            // A host with a cloned snapshot discards the stored events now, because its next run will treat
            // the snapshot as its own.
            .with_other_key((has_other_key && !was_plain) || self.restored.is_foreign)
            .with_same_key(self.is_encrypted() && self.restored.key.is_some() && !has_other_key)
            .with_encryption_step(self.encryption_step)
            .with_former_members(
                self.restored
                    .recorder
                    .iter()
                    .flat_map(Recorder::former_members)
                    .collect(),
            )
            .with_keyring(self.keyring.clone())
            .with_key_management()
            .with_label(self.label.as_str())
            .with_replay_window(self.replay_window)
            .with_nat_mode(self.nat_mode.clone())
            .with_addresses(self.addresses.clone())
            .with_bind_address(bound)
            .with_draining(self.is_draining)
            .with_site(self.site.clone());
        if let Some((addr, tag)) = self.site_local_address.clone() {
            config = config.with_inside_address(addr, tag);
        }
        config
    }
}
