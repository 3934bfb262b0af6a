//! Chooses the address that a node advertises first. The agent, `fyrd validate` and the library all choose it here.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::DriverConfig;
use crate::address::{self, NO_PRIVATE_ADDRESS, local::Scope};
use crate::go;
use crate::problem::Problem;
use crate::snapshot::OpenError;
use fyrd_core::addr::{RawAddr, is_private};
use fyrd_core::endpoint::Addresses;

/// The settings that decide a node's address.
#[derive(Clone, Copy, Debug)]
pub struct AddressSettings<'a> {
    /// The configured bind address.
    pub bind: SocketAddr,
    /// The interface whose address the sockets follow. While it has none, `bind` is a wildcard.
    pub interface: Option<&'a str>,
    /// The configured address to advertise.
    pub advertise: Option<SocketAddr>,
    /// True if the node tracks changes of the host's addresses. Otherwise it keeps its first one, and cannot wait for it.
    pub follows_network: bool,
    /// What the node does if its host has no private address, and its snapshot no members.
    pub if_missing: MissingAddressPolicy,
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

/// The reason why a node has no address to start with.
#[derive(Debug)]
pub enum AddressError {
    /// The host has no suitable address.
    Missing(Problem),
    /// The snapshot, which shows whether the node may wait for an address, cannot be opened.
    Snapshot(OpenError),
}

impl DriverConfig {
    /// Sets the address that the node advertises first, and returns the address to bind.
    ///
    /// A node with members to rejoin waits for an address. `has_stored_members` may have to open the snapshot, so it is
    /// called only if the start would otherwise fail.
    pub fn choose_address(
        &mut self,
        settings: AddressSettings<'_>,
        has_stored_members: impl FnOnce() -> Result<bool, OpenError>,
    ) -> Result<SocketAddr, AddressError> {
        if !settings.follows_network {
            self.set_fixed_address(settings.bind, settings.advertise)
                .map_err(AddressError::Missing)?;
            return Ok(settings.bind);
        }

        let mut chosen = self.set_dynamic_address(settings, settings.if_missing);
        if chosen.is_err() && has_stored_members().map_err(AddressError::Snapshot)? {
            chosen = self.set_dynamic_address(settings, MissingAddressPolicy::Wait);
        }
        chosen.map_err(AddressError::Missing)
    }

    /// Sets a fixed address for the node to advertise: `advertise`, or else one derived from `bind`.
    fn set_fixed_address(&mut self, bind: SocketAddr, advertise: Option<SocketAddr>) -> Result<(), Problem> {
        let node = &mut self.endpoint.node;
        node.addr = match advertise {
            Some(addr) => addr.ip().into(),
            None => address::announced(bind.ip())?,
        };
        node.port = advertise.map_or(0, |addr| addr.port());
        Ok(())
    }

    /// Like [`DriverConfig::set_fixed_address`], but the node tracks changes of the host's addresses. Returns the
    /// address to bind.
    fn set_dynamic_address(
        &mut self,
        settings: AddressSettings<'_>,
        policy: MissingAddressPolicy,
    ) -> Result<SocketAddr, Problem> {
        let AddressSettings {
            mut bind,
            interface,
            advertise,
            ..
        } = settings;
        if let Some(name) = interface
            && policy != MissingAddressPolicy::Wait
            && bind.ip().is_unspecified()
        {
            (bind, _) = address::bind_to_interface(bind, name, &address::interface_addresses(name)?)?;
        }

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
            self.endpoint.addresses = Addresses::Watched;
            self.watched_addresses = interface.map(|_| scope);
        } else {
            let private = list.iter().map(|local| local.ip).find(|ip| is_private(*ip));
            let may_go_public = policy == MissingAddressPolicy::AllowPublic
                && self.endpoint.is_encrypted()
                && !list.is_empty();
            if is_wildcard && private.is_none() && policy != MissingAddressPolicy::Wait && !may_go_public {
                return Err(NO_PRIVATE_ADDRESS.into());
            }
            self.endpoint.node.addr = match scope {
                Scope::All => RawAddr::mapped(private.unwrap_or(Ipv4Addr::UNSPECIFIED.into())),
                _ if is_wildcard => IpAddr::from(Ipv4Addr::UNSPECIFIED).into(),
                _ => bind.ip().into(),
            };
            self.endpoint.node.port = 0;
            self.endpoint.addresses = Addresses::Local(list);
            self.watched_addresses = Some(scope);
        }

        Ok(match interface {
            // Until the interface has an address, bind to loopback, so that other networks cannot reach the
            // sockets.
            Some(_) if is_wildcard => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), bind.port()),
            _ => bind,
        })
    }
}
