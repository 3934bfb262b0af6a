//! Decides whether a snapshot belongs to the cluster of a key that it has never had
//! (docs/internals/storage.md#an-unknown-key).
//!
//! Before the node exists, some of the snapshot's members get a push/pull that names nobody, so that Serf answers too,
//! and no member learns of this host.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::Config;
use crate::envelope::{Assembly, Envelope, NonceResult, Received};
use crate::node::memory::MemberRecord;
use crate::serf::MemberStatus;
use crate::swim::empty_state;
use crate::time::Time;
use crate::wire::{InstallId, StreamMessage};

/// The number of members that are asked, all at once.
const TARGETS_MAX: usize = 8;

/// The question to a snapshot's members whether they use the configured key.
#[doc(hidden)]
#[derive(Debug)]
pub struct KeyConfirmation {
    envelope: Envelope,
    node: String,
    targets: Vec<SocketAddr>,
    install_ids: BTreeSet<u64>,
}

impl KeyConfirmation {
    /// How long the start waits for an answer.
    pub const TIMEOUT: Duration = Duration::from_secs(3);

    /// Prepares the question of a node with this configuration. `time_of_day` is the time since the Unix epoch.
    pub fn new(config: &Config, members: &[MemberRecord], time_of_day: Time) -> KeyConfirmation {
        let mut envelope = config.envelope();
        envelope.set_time(time_of_day);

        // Members that have been up the longest are the most likely to be there still.
        let mut ranked: Vec<&MemberRecord> = members.iter().collect();
        ranked.sort_by_key(|member| (member.status != MemberStatus::Alive, member.since));
        let targets = ranked
            .iter()
            .take(TARGETS_MAX)
            .map(|member| member.facts.socket());
        let install_ids = members
            .iter()
            .filter_map(|member| InstallId::of(&member.facts.meta));
        KeyConfirmation {
            envelope,
            node: config.node.name.to_string(),
            targets: targets.collect(),
            install_ids: install_ids.map(|id| id.0).collect(),
        }
    }

    /// The addresses to ask.
    pub fn targets(&self) -> &[SocketAddr] {
        &self.targets
    }

    /// The bytes to send to one target.
    ///
    /// # Errors
    /// If there is no nonce.
    pub fn request(&self, nonce: impl FnOnce() -> NonceResult) -> Result<Vec<u8>, String> {
        self.envelope.close_request(nonce, empty_state())
    }

    /// A buffer for one target's reply. Only an encrypted reply proves that the target has the key.
    pub fn reply(&self) -> Assembly<'static> {
        Assembly::new(None, true)
    }

    /// True if the reply lists this node, or an install that the snapshot remembers. A new cluster with a fresh key can
    /// have the old names and addresses, but lists neither.
    pub fn is_confirmed_by(&self, from: SocketAddr, reply: Received) -> bool {
        let Ok(mut opened) = self.envelope.unseal_stream(from, reply) else {
            return false;
        };
        let Ok(StreamMessage::PushPull(list)) = opened.message() else {
            return false;
        };
        list.nodes.iter().any(|node| {
            let is_remembered = InstallId::of(node.meta).is_some_and(|id| self.install_ids.contains(&id.0));
            node.name == self.node || is_remembered
        })
    }
}
