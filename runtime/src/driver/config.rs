//! The configuration of a driver.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use fyrd_keys::Keyring;

use super::HomeLink;
use crate::address::{self, NO_PRIVATE_ADDRESS, local::Scope};
use crate::clock;
use crate::go;
use crate::members::outlook::Search;
use crate::problem::Problem;
use crate::snapshot::{Recorder, Restored};
use fyrd_core::addr::{RawAddr, is_private};
use fyrd_core::endpoint::{Addresses, Config, Endpoint, NatMode};
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::node::{NodeConfig, SiteSettings};

/// The configuration of a driver.
#[derive(Debug)]
pub struct DriverConfig {
    /// The node's configuration. Port 0 stands for the bound port. The driver itself sets the memory.
    pub node: NodeConfig,
    /// The network link to which link-local addresses of members belong.
    pub home: HomeLink,
    /// The keys; `None` means no encryption.
    pub keyring: Option<Keyring>,
    /// How far the keys are in use.
    pub step: EncryptionStep,
    /// The path of the keyring file. Changes are saved there before they take effect. Without a file, changes are stored
    /// in the snapshot, if there is one.
    pub keyring_file: Option<PathBuf>,
    /// The cluster's label; empty if it has none.
    pub label: String,
    /// The greatest difference between a packet's time and the local clock; `None` accepts any.
    pub replay_window: Option<Duration>,
    /// Whether this host is a gateway or a guest.
    pub nat_mode: NatMode,
    /// What the node knows of the host's addresses at its start.
    pub addresses: Addresses,
    /// The addresses that the driver watches, if any.
    pub scope: Option<Scope>,
    /// True if this host starts out of service, so that guests prefer other gateways.
    pub is_draining: bool,
    /// The site of this host, if sites have a tag.
    pub site: Option<SiteSettings>,
    /// The address of this host inside its site, and the tag that names sites.
    pub inside: Option<(SocketAddr, String)>,
    /// The state of the last run, from which the node continues.
    pub restored: Restored,
    /// True if the configuration names members to join.
    pub has_seeds: bool,
    /// True if members are discovered with mDNS.
    pub discovers: bool,
}

/// What a node does if its host has no private address at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// It does not start.
    None,
    /// It has seeds for one attempt, so it starts if it may announce a public address.
    Seeds,
    /// It waits for an address.
    Waits,
}

impl DriverConfig {
    /// Creates a configuration without encryption, label and snapshot.
    pub fn new(node: NodeConfig) -> DriverConfig {
        DriverConfig {
            node,
            home: HomeLink::default(),
            keyring: None,
            step: EncryptionStep::Done,
            keyring_file: None,
            label: String::new(),
            replay_window: None,
            nat_mode: NatMode::Off,
            addresses: Addresses::Static,
            scope: None,
            is_draining: false,
            site: None,
            inside: None,
            restored: Restored::default(),
            has_seeds: false,
            discovers: false,
        }
    }

    /// True if the node starts with a keyring, and rejects plaintext.
    pub fn is_encrypted(&self) -> bool {
        self.keyring.is_some() && self.step == EncryptionStep::Done
    }

    /// Chooses the address that the node announces. `bind` is the address of its sockets.
    pub fn announce(&mut self, bind: SocketAddr, advertise: Option<SocketAddr>) -> Result<(), Problem> {
        self.node.addr = match advertise {
            Some(addr) => addr.ip().into(),
            None => address::announced(bind.ip())?,
        };
        self.node.port = advertise.map_or(0, |addr| addr.port());
        Ok(())
    }

    /// Like [`DriverConfig::announce`], for a node that follows changes of the host's addresses. `interface` is set if
    /// `bind` was chosen from its addresses, or is a wildcard because it has none. Returns the address to bind to.
    pub fn follow(
        &mut self,
        (bind, interface): (SocketAddr, Option<&str>),
        advertise: Option<SocketAddr>,
        patience: Patience,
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
        // A floating address may be bound while another host has it.
        if is_fixed || !is_wildcard && list.is_empty() {
            self.announce(bind, advertise)?;
            self.addresses = Addresses::Watched;
            self.scope = interface.map(|_| scope);
        } else {
            let private = list.iter().map(|local| local.ip).find(|ip| is_private(*ip));
            let may_go_public = patience == Patience::Seeds && self.is_encrypted() && !list.is_empty();
            if is_wildcard && private.is_none() && patience != Patience::Waits && !may_go_public {
                return Err(NO_PRIVATE_ADDRESS.into());
            }
            self.node.addr = match scope {
                Scope::All => RawAddr::mapped(private.unwrap_or(Ipv4Addr::UNSPECIFIED.into())),
                _ if is_wildcard => IpAddr::from(Ipv4Addr::UNSPECIFIED).into(),
                _ => bind.ip().into(),
            };
            self.node.port = 0;
            self.addresses = Addresses::Local(list);
            self.scope = Some(scope);
        }
        Ok(match interface {
            // Until the interface has an address, the sockets must not be open to other networks.
            Some(_) if is_wildcard => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), bind.port()),
            _ => bind,
        })
    }

    /// Checks the configuration like [`Driver::new`](super::Driver::new), but without any socket.
    pub fn check(mut self) -> Result<(), Problem> {
        self.create_endpoint().map(drop)
    }

    /// Begins the search for a first member. Call this before the endpoint takes the memory.
    pub(super) fn search(&self) -> Search {
        Search {
            started: clock::now(),
            has_seeds: self.has_seeds.into(),
            discovers: self.discovers,
            remembers: self.restored.remembers_living(),
            has_left: self.restored.left,
            stays_away: self.restored.stays_away,
            met: false.into(),
        }
    }

    /// Creates the endpoint, which takes the keys and continues from the last run.
    pub(super) fn create_endpoint(&mut self) -> Result<Endpoint, Problem> {
        let node = NodeConfig {
            memory: std::mem::take(&mut self.restored.memory),
            left: self.restored.left,
            records: self.restored.recorder.is_some(),
            ..self.node.clone()
        };
        // A node that accepts plaintext is still in the cluster of a last run without a key.
        let was_plain = !self.is_encrypted() && !self.restored.had_other_key(None);
        let has_other_key = self.restored.had_other_key(self.keyring.as_ref());
        let mut config = Config::new(node)
            // A clone disowns its events at once, because its next run takes the snapshot for its own.
            .with_other_key((has_other_key && !was_plain) || self.restored.is_foreign)
            .with_same_key(self.is_encrypted() && self.restored.key.is_some() && !has_other_key)
            .with_encryption_step(self.step)
            .with_former_members(self.restored.recorder.iter().flat_map(Recorder::parked).collect())
            .with_keyring(self.keyring.take())
            .with_key_management()
            .with_label(self.label.as_str())
            .with_replay_window(self.replay_window)
            .with_nat_mode(self.nat_mode.clone())
            .with_addresses(self.addresses.clone())
            .with_draining(self.is_draining)
            .with_site(self.site.clone());
        if let Some((addr, tag)) = self.inside.clone() {
            config = config.with_inside_address(addr, tag);
        }
        Endpoint::new(config, clock::now()).map_err(|error| error.to_string().into())
    }
}
