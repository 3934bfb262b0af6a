//! Stores host keys for a simulated host, as the agent's `known-hosts` file does.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::RngExt;

use super::Host;
use crate::net::Net;
use crate::{HostId, World};
use fyrd_core::serf::host_keys::{Directory, Event, Input, Peer};

impl World {
    /// Gives a host a new host key and no keys of other hosts, as a fresh installation does. A running host begins the
    /// exchange at once.
    pub fn install_host_key(&mut self, id: HostId) {
        let directory = Directory::new(random_key(&mut self.net), 0, Arc::default());
        self.hosts[id.0].set_host_keys(&mut self.net, directory);
    }

    /// Gives these hosts keys that they have exchanged already. They share the memory for the list.
    pub fn share_host_keys(&mut self, hosts: &[HostId]) {
        let keys: Vec<_> = hosts.iter().map(|_| random_key(&mut self.net)).collect();
        let peer = |(id, key): (&HostId, &_)| (self.host(*id).name().into(), Peer::new(Some(*key), 1));
        let peers: Arc<BTreeMap<_, _>> = Arc::new(hosts.iter().zip(&keys).map(peer).collect());
        for (id, key) in hosts.iter().zip(keys) {
            let directory = Directory::new(key, 1, Arc::clone(&peers));
            self.hosts[id.0].set_host_keys(&mut self.net, directory);
        }
    }

    /// Replaces only the host key of a stopped host. The host does not notice, as after restoring a backup.
    pub fn swap_host_key(&mut self, id: HostId) {
        if let Some(directory) = &mut self.hosts[id.0].host_keys {
            directory.own = random_key(&mut self.net);
        }
    }

    /// Returns true if `host` is up and has the current host key of `subject`.
    pub fn knows_host_key(&self, host: HostId, subject: HostId) -> bool {
        let subject = self.host(subject);
        let exchange = self.host(host).node().and_then(|node| node.host_keys());
        let known = exchange.and_then(|exchange| exchange.peer(subject.name())?.key);
        known.is_some() && known == subject.host_keys.as_ref().map(|directory| directory.own)
    }
}

impl Host {
    /// Returns true if the host takes part in the exchange of host keys.
    pub fn has_host_key(&self) -> bool {
        self.host_keys.is_some()
    }

    fn set_host_keys(&mut self, net: &mut Net, directory: Directory) {
        self.host_keys = Some(directory);
        if self.endpoint.is_some() {
            self.load_host_keys(net);
            self.drain_outputs(net);
        }
    }

    pub(super) fn load_host_keys(&mut self, net: &Net) {
        if let Some(directory) = self.host_keys.clone() {
            self.call(net, |endpoint, now| {
                endpoint.handle_host_keys(now, Input::Stored(directory))
            });
        }
    }

    pub(super) fn save_host_keys(&mut self) {
        let exchange = self
            .endpoint
            .as_ref()
            .and_then(|endpoint| endpoint.node().host_keys());
        if let Some((directory, exchange)) = self.host_keys.as_mut().zip(exchange) {
            for (name, peer) in exchange.unsaved() {
                Arc::make_mut(&mut directory.peers).insert(Arc::clone(name), *peer);
            }
        }
    }

    /// Confirms each due delivery at once, because simulated hosts have no statements to deliver.
    pub(super) fn handle_host_keys(&mut self, net: &Net, event: Event) {
        if let (Event::Due { name, .. }, Some(directory)) = (event, &self.host_keys) {
            let input = Input::Delivered {
                to: name,
                serial: directory.serial,
            };
            self.call(net, |endpoint, now| endpoint.handle_host_keys(now, input));
        }
    }
}

fn random_key(net: &mut Net) -> fyrd_keys::HostId {
    let text = format!("x25519:{:042}A=", net.rng.random::<u128>());
    text.parse().expect("43 characters of base64")
}
