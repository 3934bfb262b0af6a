//! Remembers nodes that cannot be joined because their encryption differs from this node's.
//!
//! The answer to a dial reveals the difference. A peer that cannot decrypt a message says so, but encrypts its answer
//! with its own key, which this node does not have. A peer that closes the connection without an answer does not count,
//! because it may have another label or another name. Packets that arrive without a dial do not count either, because
//! any host can send them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use crate::envelope::Mismatch;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::swim::failure::{Cause, Failure};
use crate::time::Time;

/// The number of reconnect intervals for which a refusal is remembered. This is the longest time between two
/// dials of the same address.
const REFUSAL_LIFETIME_INTERVALS: u32 = 24;

/// The maximum number of remembered refusals. A single one is enough to explain why this node cannot join.
const MAX_REFUSALS: usize = 64;

/// What to do about a different key. Both sides see the same mismatch, so this does not say which has the old key.
/// It avoids a restart, which loses the events that the host has sent meanwhile, and uses no shell's syntax.
pub const OTHER_KEY_ADVICE: &str = "If the key was rotated, get the current key with 'fyrd keys export' on a \
    host that took part in the rotation. On the host that lacks it, keep the agent running, and pipe the key to \
    'fyrd keys recover'";

/// A node that answered this node but cannot be joined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The node's name, or its address if no name is known.
    pub name: Arc<str>,
    /// The difference between the encryption of the two nodes.
    pub mismatch: Mismatch,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.mismatch {
            Mismatch::OtherKey => write!(f, "{name} uses a different key"),
            Mismatch::PeerIsPlain => write!(f, "{name} does not use encryption, but this agent does"),
            Mismatch::PeerIsSealed => write!(f, "{name} uses encryption, but this agent has no key"),
        }
    }
}

/// The remembered refusals by address, each with the time of the last dial.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeMap<SocketAddr, (Time, Refusal)>);

impl Refusals {
    /// The refusal with the lowest address, if there is any.
    pub fn first(&self) -> Option<&Refusal> {
        self.0.values().next().map(|(_, refusal)| refusal)
    }

    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.keys().copied()
    }

    /// Updates the refusals from the result of an automatic join. A successful join clears the earlier ones.
    pub fn record_join_result(
        &mut self,
        cx: &Context,
        members: &MemberList,
        contacted: usize,
        errors: &[(SocketAddr, Failure)],
    ) {
        if contacted > 0 {
            self.0.clear();
        }
        for (addr, failure) in errors {
            let Cause::Encryption(mismatch) = failure.cause else {
                self.0.remove(addr);
                continue;
            };
            let name = members.name_at(*addr);
            let refusal = Refusal { name, mismatch };
            let known = self.0.get(addr).map(|(_, refusal)| refusal);
            // A host that has the peer's key has been told to make it the primary one.
            let is_advised = self.has_other_key() || cx.missed_primary_key_change.is_some();
            if mismatch == Mismatch::OtherKey && !is_advised {
                warn!(target: "serf", "{refusal}: cannot join {addr}. {OTHER_KEY_ADVICE}");
            } else if known != Some(&refusal) {
                warn!(target: "serf", "{refusal}: cannot join {addr}");
            }
            if known.is_some() || self.0.len() < MAX_REFUSALS {
                self.0.insert(*addr, (cx.now, refusal));
            }
        }
    }

    fn has_other_key(&self) -> bool {
        self.0
            .values()
            .any(|(_, refusal)| refusal.mismatch == Mismatch::OtherKey)
    }

    /// Removes the refusals of addresses that have not been dialled for a long time.
    pub fn forget_old(&mut self, now: Time, reconnect_interval: Duration) {
        self.0
            .retain(|_, (at, _)| now.since(*at) < reconnect_interval * REFUSAL_LIFETIME_INTERVALS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_message_names_the_encryption_mismatch() {
        let text = |mismatch| {
            let name = "h1".into();
            Refusal { name, mismatch }.to_string()
        };
        assert_eq!(text(Mismatch::OtherKey), "h1 uses a different key");
        assert_eq!(
            text(Mismatch::PeerIsPlain),
            "h1 does not use encryption, but this agent does"
        );
        assert_eq!(
            text(Mismatch::PeerIsSealed),
            "h1 uses encryption, but this agent has no key"
        );
    }
}
