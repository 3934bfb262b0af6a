//! All settings of a member.
//!
//! A *site* is a group of members with the same value of a configured tag.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::Keyring;

use super::{GatewayLimits, LocalAddress, NodeConfig, SiteSettings, limits};
use crate::envelope::{EncryptionStep, Envelope, label_overhead};
use crate::serf::{Startup, tags};
use crate::swim::members::Facts;
use crate::swim::members::pool::FactsPool;
use crate::wire::LABEL_MAX;

/// The memberlist protocol versions that this node supports: minimum, maximum, current.
const MEMBERLIST_PROTOCOL_VERSIONS: [u8; 3] = [1, 5, 2];

/// All settings of an [`Endpoint`](crate::endpoint::Endpoint).
#[derive(Clone, Debug)]
#[must_use]
#[non_exhaustive]
pub struct Config {
    /// The member's name, address, tags, timing and limits.
    pub node: NodeConfig,
    /// See [`Config::with_keyring`].
    pub keyring: Option<Keyring>,
    /// The step of enabling encryption on a running cluster at which the member starts.
    #[doc(hidden)]
    pub encryption_step: EncryptionStep,
    /// See [`Config::with_key_management`].
    pub manages_keys: bool,
    /// What the driver knows about this start, besides the state in `node`.
    #[doc(hidden)]
    pub startup: Startup,
    /// See [`Config::with_label`].
    pub label: Vec<u8>,
    /// See [`Config::with_replay_window`].
    pub replay_window: Option<Duration>,
    /// See [`Config::with_nat_mode`].
    pub nat_mode: NatMode,
    /// See [`Config::with_addresses`].
    pub addresses: Addresses,
    /// The address to which the sockets are bound. With a wildcard, the member recognises itself at loopback
    /// addresses. The IPv6 wildcard is taken to accept IPv4 too.
    #[doc(hidden)]
    pub bind_address: Option<SocketAddr>,
    /// See [`Config::with_draining`].
    pub is_draining: bool,
    /// See [`Config::with_site`].
    pub site: Option<SiteSettings>,
    /// See [`Config::with_inside_address`].
    pub inside_address: Option<(SocketAddr, String)>,
    pub(crate) pool: Option<FactsPool>,
}

/// The part that a member plays in NAT traversal. A gateway is a relay, and a guest is a host behind NAT that uses one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum NatMode {
    /// The member announces its own address, whether or not others reach it there.
    #[default]
    Off,
    /// The member tests whether others can reach its address, at its first join and whenever that seems to
    /// fail. While they cannot, it uses a gateway.
    Auto,
    /// The member is a guest of this gateway, and joins no member until it has a port there. With `None`, the caller
    /// is still resolving the gateway's name, and passes the address later as an [`Input::Via`](super::Input::Via).
    Guest(Option<SocketAddr>),
    /// The member relays packets for guests.
    Gateway(GatewayLimits),
}

/// Which of its host's addresses a member may announce, and whether it monitors them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Addresses {
    /// Only the configured address, which is not monitored unless the [`NatMode`] requires that.
    #[default]
    Static,
    /// Only the configured address. If members can no longer reach it there, the member withdraws from the
    /// cluster.
    Watched,
    /// These addresses, the preferred one first. The member moves to another one if the configured one fails, and waits
    /// for one if the configured one is unspecified. Report changes to
    /// [`Endpoint::handle_addresses`](crate::endpoint::Endpoint::handle_addresses).
    Local(Vec<LocalAddress>),
}

/// The reason why a [`Config`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The label has this many bytes, more than its length field can hold.
    #[error("label is too long: {0} bytes, the limit is {LABEL_MAX}")]
    LabelTooLong(usize),
    /// A value of the [`NodeConfig`] is invalid. If Serf has the same error, the message is Serf's.
    #[error("{0}")]
    Node(String),
}

impl Config {
    /// The settings of a member without encryption, label, gateway or site.
    pub fn new(node: NodeConfig) -> Config {
        Config {
            node,
            keyring: None,
            encryption_step: EncryptionStep::Done,
            manages_keys: false,
            startup: Startup::default(),
            label: Vec::new(),
            replay_window: None,
            nat_mode: NatMode::Off,
            addresses: Addresses::Static,
            bind_address: None,
            is_draining: false,
            site: None,
            inside_address: None,
            pool: None,
        }
    }

    /// Encrypts all packets, and rejects those that none of these keys decrypts.
    pub fn with_keyring(mut self, keyring: impl Into<Option<Keyring>>) -> Config {
        self.keyring = keyring.into();
        self
    }

    /// Lets the endpoint decide all changes of its keyring, and take part in [rotations](crate::rotation). The caller
    /// then gets an [`Output::Keys`](crate::endpoint::Output::Keys) in place of each [`Effect::Keyring`](crate::node::Effect).
    pub fn with_key_management(mut self) -> Config {
        self.manages_keys = true;
        self
    }

    /// Sets the cluster's label. Packets with another label are rejected.
    pub fn with_label(mut self, label: impl Into<Vec<u8>>) -> Config {
        self.label = label.into();
        self
    }

    /// Rejects encrypted packets whose timestamp differs from the
    /// [time of day](crate::endpoint::Endpoint::set_time_of_day) by more than `width`.
    pub fn with_replay_window(mut self, width: impl Into<Option<Duration>>) -> Config {
        self.replay_window = width.into();
        self
    }

    /// Makes the member a gateway or a guest.
    pub fn with_nat_mode(mut self, mode: NatMode) -> Config {
        self.nat_mode = mode;
        self
    }

    /// Sets which of the host's addresses the member may announce, and whether it monitors them. With
    /// [`Addresses::Local`], it fails over to another address when its network changes.
    pub fn with_addresses(mut self, addresses: Addresses) -> Config {
        self.addresses = addresses;
        self
    }

    /// Starts a gateway as draining: guests prefer other gateways until [`Input::GatewayEnds`](super::Input::GatewayEnds)
    /// clears that.
    pub fn with_draining(mut self, is_draining: bool) -> Config {
        self.is_draining = is_draining;
        self
    }

    /// Uses the site's timing for failure detection among members with the same site tag.
    pub fn with_site(mut self, site: impl Into<Option<SiteSettings>>) -> Config {
        self.site = site.into();
        self
    }

    /// Announces a second address, for members that have the same value of the tag `site_tag`.
    pub fn with_inside_address(mut self, addr: SocketAddr, site_tag: impl Into<String>) -> Config {
        self.inside_address = Some((addr, site_tag.into()));
        self
    }

    /// Saves memory in a process with many endpoints. Those with the same pool share one copy of each
    /// member's name, address and tags, and keep no buffers between packets.
    pub fn with_pool(mut self, pool: FactsPool) -> Config {
        self.pool = Some(pool);
        self
    }

    /// Validates the settings without creating a node, which would log its own join.
    ///
    /// # Errors
    /// The same as those of [`Endpoint::new`](crate::endpoint::Endpoint::new).
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigError> {
        self.validated_facts().map(drop)
    }

    /// True if the member starts with a keyring, and rejects plaintext.
    #[doc(hidden)]
    pub fn is_encrypted(&self) -> bool {
        self.keyring.is_some() && self.encryption_step == EncryptionStep::Done
    }

    /// The number of bytes that the label and encryption add to a datagram.
    pub(super) fn overhead(&self) -> usize {
        label_overhead(&self.label) + self.keyring.as_ref().map_or(0, Keyring::overhead)
    }

    /// Creates the envelope that labels and encrypts the member's packets.
    pub(crate) fn envelope(&self) -> Envelope {
        let envelope = Envelope::new(self.keyring.clone(), self.label.clone(), self.node.compress);
        let mut envelope = envelope.with_replay_window(self.replay_window);
        envelope.set_step(self.encryption_step);
        envelope
    }

    /// Rejects settings that would fail later or on other members. Returns what the member will announce about
    /// itself.
    pub(super) fn validated_facts(&self) -> Result<Facts, ConfigError> {
        if self.label.len() > LABEL_MAX {
            return Err(ConfigError::LabelTooLong(self.label.len()));
        }
        validate_node(&self.node, label_overhead(&self.label)).map_err(ConfigError::Node)
    }
}

impl From<NodeConfig> for Config {
    fn from(node: NodeConfig) -> Config {
        Config::new(node)
    }
}

fn validate_node(config: &NodeConfig, label_overhead: usize) -> Result<Facts, String> {
    limits::check_name(&config.name)?;
    limits::check_protocol(config.protocol.into())?;
    limits::check_user_event_size(config.user_event_size_limit)?;
    config.profile.check_label(label_overhead)?;

    let serf = &config.profile.serf;
    for (interval, name) in [
        (serf.reap_interval, "reap_interval"),
        (serf.reconnect_interval, "reconnect_interval"),
        (serf.queue_check_interval, "queue_check_interval"),
    ] {
        // A timer without an interval is due again at once, so the node would never stop handling it.
        if interval.is_zero() {
            return Err(format!("{name} must be greater than 0"));
        }
    }

    let mut meta = tags::write(&config.tags, config.protocol)?;
    if let Some(id) = config.install_id {
        id.append_to(&mut meta);
    }
    let [pmin, pmax, pcur] = MEMBERLIST_PROTOCOL_VERSIONS;
    let (low, high) = limits::SERF_PROTOCOLS.into_inner();
    Ok(Facts {
        name: config.name.as_str().into(),
        addr: config.addr,
        port: config.port,
        meta: meta.into(),
        vsn: [pmin, pmax, pcur, low, high, config.protocol],
    })
}
