//! The settings of an endpoint.
//!
//! A *site* is a group of members with the same value of a configured tag. The *last run* is the member's process
//! before the restart.
//!
//! See [`crate::endpoint`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::Keyring;

use crate::envelope::{EncryptionStep, Envelope};
use crate::node::{GatewayLimits, Input, LocalAddress, Node, NodeConfig, SiteSettings, validate_config};
use crate::serf::LastRun;
use crate::swim::members::pool::FactsPool;
use crate::time::Time;
use crate::wire::LABEL_MAX;

/// All settings of an [`Endpoint`](super::Endpoint).
#[derive(Clone, Debug)]
#[must_use]
pub struct Config {
    node: NodeConfig,
    keyring: Option<Keyring>,
    encryption_step: EncryptionStep,
    manages_keys: bool,
    last_run: LastRun,
    label: Vec<u8>,
    replay_window: Option<Duration>,
    nat_mode: NatMode,
    addresses: Addresses,
    bind_address: Option<SocketAddr>,
    is_draining: bool,
    site: Option<SiteSettings>,
    inside_address: Option<(SocketAddr, String)>,
    pool: Option<FactsPool>,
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
    /// is still resolving the gateway's name, and passes the address later as an [`Input::Via`].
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
    /// [`Endpoint::handle_addresses`](super::Endpoint::handle_addresses).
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
    /// The settings of a member without encryption, label, gateway or site. The endpoint replaces `seal_overhead` and
    /// `label_overhead` of `node` with the values for its keyring and label.
    pub fn new(node: NodeConfig) -> Config {
        Config {
            node,
            keyring: None,
            encryption_step: EncryptionStep::Done,
            manages_keys: false,
            last_run: LastRun::default(),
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

    /// Starts at this step of enabling encryption on a running cluster.
    #[doc(hidden)]
    pub fn with_encryption_step(mut self, step: EncryptionStep) -> Config {
        self.encryption_step = step;
        self
    }

    /// Lets the endpoint decide all changes of its keyring, and take part in [rotations](crate::rotation). The caller
    /// then gets an [`Output::Keys`](super::Output::Keys) in place of each [`Effect::Keyring`](crate::node::Effect).
    pub fn with_key_management(mut self) -> Config {
        self.manages_keys = true;
        self
    }

    /// Sets whether the keyring lacks the last run's primary key, or only one of the two runs is encrypted.
    /// The member may then be in a different cluster, so it forwards none of its restored user events.
    #[doc(hidden)]
    pub fn with_other_key(mut self, has_other_key: bool) -> Config {
        self.last_run.has_other_key = has_other_key;
        self
    }

    /// Sets whether the restored state is this member's own, and comes from a run whose key is in this
    /// keyring. Only then does a member without restored peers forward its restored user events.
    #[doc(hidden)]
    pub fn with_same_key(mut self, has_same_key: bool) -> Config {
        self.last_run.has_same_key = has_same_key;
        self
    }

    /// Names the members that were not restored, because the last run left their cluster gracefully. If the
    /// member joins them again, it forwards the user events that they have missed.
    #[doc(hidden)]
    pub fn with_former_members(mut self, names: Vec<Arc<str>>) -> Config {
        self.last_run.former_members = names;
        self
    }

    /// Sets the cluster's label. Packets with another label are rejected.
    pub fn with_label(mut self, label: impl Into<Vec<u8>>) -> Config {
        self.label = label.into();
        self
    }

    /// Rejects encrypted packets whose timestamp differs from the
    /// [time of day](super::Endpoint::set_time_of_day) by more than `width`.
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

    /// Names the address to which the sockets are bound. With a wildcard, the member recognises itself at
    /// loopback addresses. The IPv6 wildcard is taken to accept IPv4 too.
    #[doc(hidden)]
    pub fn with_bind_address(mut self, bound: impl Into<Option<SocketAddr>>) -> Config {
        self.bind_address = bound.into();
        self
    }

    /// Starts a gateway as draining: guests prefer other gateways until [`Input::GatewayEnds`] clears that.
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
    /// The same as those of [`Endpoint::new`](super::Endpoint::new).
    #[doc(hidden)]
    pub fn check(mut self) -> Result<(), ConfigError> {
        self.take_envelope()?;
        validate_config(&self.node).map_err(ConfigError::Node)?;
        Ok(())
    }

    pub(super) fn manages_keys(&self) -> bool {
        self.manages_keys
    }

    pub(super) fn shares_process(&self) -> bool {
        self.pool.is_some()
    }

    /// Creates the node, and the envelope that labels and encrypts its packets. Also returns the TCP timeout.
    pub(super) fn build(mut self, now: Time) -> Result<(Node, Envelope, Duration), ConfigError> {
        let envelope = self.take_envelope()?;
        let stream_timeout = self.node.profile.tcp_timeout;
        let mut node =
            Node::sharing(self.node, now, self.pool.unwrap_or_default()).map_err(ConfigError::Node)?;
        // `NodeConfig` cannot gain fields, so the node takes these settings as its first inputs.
        node.set_last_run(now, self.last_run);
        if let Some(bound) = self.bind_address {
            node.set_bind_address(bound);
        }

        let settings = [
            self.inside_address.map(|(addr, tag)| Input::Inside { addr, tag }),
            match self.nat_mode {
                NatMode::Off => None,
                NatMode::Auto => Some(Input::MayNeedGateway),
                NatMode::Guest(gateway) => Some(Input::Via(gateway)),
                NatMode::Gateway(limits) => Some(Input::Gateway(limits)),
            },
            self.is_draining.then_some(Input::GatewayEnds(true)),
            self.site.map(Input::Site),
        ];
        for setting in settings.into_iter().flatten() {
            node.handle(now, setting);
        }
        match self.addresses {
            Addresses::Static => {}
            Addresses::Watched => node.watch_address(now),
            Addresses::Local(list) => node.handle_addresses(now, list, envelope.enforced_keyring().is_some()),
        }
        Ok((node, envelope, stream_timeout))
    }

    /// Moves the keyring and the label into an envelope, and records its overhead in the node's settings.
    fn take_envelope(&mut self) -> Result<Envelope, ConfigError> {
        if self.label.len() > LABEL_MAX {
            return Err(ConfigError::LabelTooLong(self.label.len()));
        }

        let label = std::mem::take(&mut self.label);
        let envelope = Envelope::new(self.keyring.take(), label, self.node.compress);
        let mut envelope = envelope.with_replay_window(self.replay_window);
        envelope.set_step(self.encryption_step);

        self.node.seal_overhead = envelope.seal_overhead();
        self.node.label_overhead = envelope.label_overhead();
        Ok(envelope)
    }
}
