//! The status of the node and its driver, read in one request.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use fyrd_keys::{Cipher, Fingerprint};

use super::counters::{DriverCounters, NetworkStats};
use super::keyring::{LocalKey, describe_keys};
use crate::clock;
use crate::members::list_trust::{ListTrust, PeerSearch};
use fyrd_core::endpoint::Endpoint;
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::node::{DeadLink, GuestCounts, Reachability};
use fyrd_core::serf::keyring::MissedPrimaryKeyChange;
use fyrd_core::serf::{Stats, Tags};

/// The status at one moment. Clients poll it, so it has nothing that needs a copy of the member list, or disk access.
#[derive(Debug)]
pub struct NodeStatus {
    /// The member counts, clocks and queue lengths.
    pub stats: Stats,
    /// Whether the member list can be trusted.
    pub trust: ListTrust,
    /// The node's tags.
    pub tags: Tags,
    /// True while the node is short of CPU time, and so detects failures later.
    pub is_overloaded: bool,
    /// A lower bound on the number of user events that the node has missed.
    pub missed_events: u64,
    /// The number of user events that were delivered after one with a higher Lamport time.
    pub late_events: u64,
    /// The number of the node's own user events that are queued until it has joined.
    pub events_awaiting_join: usize,

    /// How members reach this host.
    pub reachability: Reachability,
    /// On a guest: its gateway, and whether it still waits for a port there.
    pub via: Option<(Option<SocketAddr>, bool)>,
    /// On a gateway: the allocated ports, by their use.
    pub guests: GuestCounts,
    /// The sites that this host reaches only through relays.
    pub dead_links: Vec<DeadLink>,
    /// The driver's counters.
    pub counters: DriverCounters,
    /// Up to eight hosts whose packets or streams were rejected in the last ten minutes.
    pub rejected_senders: Vec<IpAddr>,

    /// The keyring, also while encryption is being turned on.
    pub keys: Option<KeySummary>,
    /// The keys of an unfinished rotation, which the agent does not reveal to other members.
    pub held_back_keys: Vec<LocalKey>,
    /// The number of packets that this agent has encrypted with the primary key since its start.
    pub local_key_usage: u64,
    /// An estimate of that number for the whole cluster.
    pub cluster_key_usage: u64,
    /// Evidence that this node or another member has missed a change of the primary key.
    pub missed_key_change: Option<MissedPrimaryKeyChange>,
    /// A member that this node cannot join because their keys differ.
    pub key_refused_by: Option<String>,
    /// The number of hosts that have failed or left, and that a new primary key would lock out.
    pub offline_key_holders: usize,
}

impl NodeStatus {
    pub(super) fn of(endpoint: &Endpoint, search: &PeerSearch, network: &NetworkStats) -> NodeStatus {
        let node = endpoint.node();
        let now = clock::now();
        let mut held_back_keys = describe_keys(endpoint.keyring()).unwrap_or_default();
        held_back_keys.retain(|key| key.is_held_back);

        NodeStatus {
            stats: node.stats(),
            trust: search.list_trust(node),
            tags: node.tags().clone(),
            is_overloaded: node.is_overloaded(now),
            missed_events: node.missed_events(),
            late_events: node.late_events(),
            events_awaiting_join: node.events_awaiting_join_count(),
            reachability: node.reachability(),
            via: node.via(),
            guests: node.guest_counts(now),
            dead_links: node.dead_links(),
            counters: network.counters.read(),
            rejected_senders: network.rejected_senders(),
            keys: KeySummary::of(endpoint),
            held_back_keys,
            local_key_usage: network.local_key_usage.load(Relaxed),
            cluster_key_usage: network.cluster_key_usage.load(Relaxed),
            missed_key_change: node.missed_primary_key_change(),
            key_refused_by: node.key_refused_by().map(str::to_owned),
            offline_key_holders: node.absent_key_holders().len(),
        }
    }

    /// The keyring, if encryption is fully enabled.
    pub fn enforced_keys(&self) -> Option<KeySummary> {
        self.keys.filter(|keys| keys.step == EncryptionStep::Done)
    }
}

/// A summary of the keyring, without secrets.
#[derive(Clone, Copy, Debug)]
pub struct KeySummary {
    /// The number of keys.
    pub count: usize,
    /// The primary key's fingerprint.
    pub fingerprint: Fingerprint,
    /// The primary key's cipher.
    pub cipher: Cipher,
    /// The current step of enabling encryption on a running cluster; `Done` if plaintext is rejected.
    pub step: EncryptionStep,
}

impl KeySummary {
    pub(super) fn of(endpoint: &Endpoint) -> Option<KeySummary> {
        let keyring = endpoint.installed_keyring()?;
        Some(KeySummary {
            step: endpoint.encryption_step(),
            count: keyring.len(),
            fingerprint: keyring.primary().fingerprint(),
            cipher: keyring.primary().cipher(),
        })
    }
}
