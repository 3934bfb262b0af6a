//! Key handling in the Serf layer: the queries that change the cluster's keyring, the methods that [key
//! rotation](crate::rotation) uses, and the exchange of host keys. The keyring operations themselves are in
//! [`keyring`](super::keyring).
//!
//! A *cluster key* is a shared symmetric key that encrypts gossip. A *host key* is one host's public key. A
//! cluster key is *held back* while a rotation excludes a stolen host, which must not learn it.

mod changes;
pub mod host_keys;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};

pub use changes::MAX_OPEN_QUERIES;

use super::Serf;
use super::keyring::{KeyOp, KeyRestriction, KeyringResult, MissedPrimaryKeyChange, Storage};
use super::memory::{KeyHistory, KeyHolder, KeyMark};
use super::responses::OpenQuery;
use super::types::{CommandId, KeyringId, NoAnswer, QueryKey};
use crate::envelope::Mismatch;
use crate::swim::delegate::Contact;
use crate::time::Time;
use crate::wire::InstallId;
use crate::wire::key_reports::RemovedKeys;
use crate::wire::rotation::Extras;

#[derive(Debug, Default)]
pub(super) struct Keys {
    /// Received key queries that wait for the driver to apply their operation.
    pending_queries: BTreeMap<QueryKey, (KeyOp, OpenQuery, Extras)>,
    /// The secondary keys that the last peer has reported as removed, until the key management takes them.
    removed_by_peer: Vec<KeyMark>,
    pub host_key_exchange: Option<Box<host_keys::Exchange>>,
    /// The stored host keys, while their exchange is paused because this node accepts plaintext.
    paused_directory: Option<host_keys::Directory>,
}

impl Serf {
    pub(crate) fn set_key_restriction(&mut self, restriction: KeyRestriction) {
        self.cx.key_restriction = restriction;
    }

    pub(crate) fn set_encrypted(&mut self, is_encrypted: bool) {
        self.cx.is_encrypted = is_encrypted;
    }

    /// Removes all key requests and responses from the gossip queue.
    pub(crate) fn drop_key_broadcasts(&mut self) {
        let queries = &mut self.cx.broadcasts.queries;
        queries.retain(|message| !KeyRestriction::PrimaryHeldBack.blocks(&message[1..]));
    }

    /// Stops the retries of this node's key changes, except for the query that is the `cause` of the keyring
    /// change.
    pub(crate) fn stop_key_change_retries(&mut self, cause: Option<KeyringId>) {
        self.queries.stop_key_change_retries(cause.map(|id| id.0));
    }

    pub(crate) fn key_restriction(&self) -> KeyRestriction {
        self.cx.key_restriction
    }

    /// The name of a node that this node cannot join because their keys differ.
    pub(crate) fn key_refused_by(&self) -> Option<&str> {
        let refusal = self.dialer.refusal()?;
        (refusal.mismatch == Mismatch::OtherKey).then_some(&refusal.name)
    }

    pub(crate) fn known_hosts(&mut self, preferred: Vec<SocketAddr>) -> Vec<Contact> {
        self.dialer.known_hosts(&mut self.cx, &self.members, preferred)
    }

    pub(crate) fn join_after_lockout(&mut self, now: Time, id: CommandId, host: SocketAddr) {
        self.cx.now = now;
        self.dialer.join_after_lockout(&mut self.cx, id, host);
    }

    pub(crate) fn name_at(&self, addr: SocketAddr) -> Arc<str> {
        self.members.name_at(addr)
    }

    pub(crate) fn missed_primary_key_change(&self) -> Option<MissedPrimaryKeyChange> {
        self.cx.missed_primary_key_change
    }

    pub(crate) fn set_missed_primary_key_change(
        &mut self,
        missed: Option<MissedPrimaryKeyChange>,
    ) -> Option<MissedPrimaryKeyChange> {
        std::mem::replace(&mut self.cx.missed_primary_key_change, missed)
    }

    pub(crate) fn left_within(&self, now: Time, window: Duration) -> impl Iterator<Item = &Arc<str>> {
        self.members.left_within(now, window)
    }

    /// Tells the node which keys it has. Call this at the start, and after each change.
    pub(crate) fn set_keyring(&mut self, ring: &Keyring) {
        let cx = &mut self.cx;
        let installed: Vec<_> = ring.keys().map(Key::fingerprint).collect();
        if cx.keys.history.is_none() {
            cx.keys.history = Some(KeyHistory {
                primary: ring.primary().fingerprint(),
                overflowed: None,
                marks: Vec::new(),
            });
            cx.record_key_history();
        }
        cx.update_key_history(|history| history.adjust_to(&installed, self.queries.clock.time()));
        cx.keys.installed = installed;
        self.members.handle_keyring_change(cx);
    }

    pub(crate) fn note_stored_keyring(&mut self) {
        let installed = self.cx.keys.installed.clone();
        self.cx
            .update_key_history(|history| history.forget_other_installations(&installed));
    }

    pub(crate) fn add_key_mark(&mut self, mark: KeyMark) {
        self.cx.update_key_history(|history| history.add(mark));
    }

    /// Notes which secondary keys the sender of a push/pull has removed.
    pub(super) fn merge_removed_keys(&mut self, state: &[u8]) {
        if self.cx.keys.installed.len() > 1 {
            self.keys.removed_by_peer = self.cx.keys.removed_by_peer(&RemovedKeys::of(state));
        }
    }

    #[cfg(test)]
    pub(crate) fn key_history(&self) -> Option<&KeyHistory> {
        self.cx.keys.history.as_ref()
    }

    pub(crate) fn has_keys_removed_by_peer(&self) -> bool {
        !self.keys.removed_by_peer.is_empty()
    }

    pub(crate) fn take_keys_removed_by_peer(&mut self) -> Vec<KeyMark> {
        std::mem::take(&mut self.keys.removed_by_peer)
    }

    pub(crate) fn absent_key_holders(&self) -> Vec<KeyHolder> {
        self.members.absent_key_holders(&self.cx)
    }

    pub(crate) fn overflowed_key(&self) -> Option<Fingerprint> {
        let primary = self.cx.keys.primary()?;
        self.cx.keys.has_overflowed().then_some(primary)
    }

    pub(crate) fn key_holder(&self, name: &str) -> Option<&KeyHolder> {
        self.members.key_holder(name)
    }

    /// Returns true if a live member announces no install ID, as Serf does.
    pub(crate) fn may_have_serf_peer(&self) -> bool {
        let mut live = self.members.iter().filter(|entry| !entry.is_gone());
        live.any(|entry| !self.cx.is_me(&entry.facts.name) && InstallId::of(&entry.facts.meta).is_none())
    }

    /// Fyrd's fields in a pending key query.
    pub(crate) fn key_query_extras(&self, id: KeyringId) -> Extras {
        let pending = self.keys.pending_queries.get(&id.0);
        pending.map_or_default(|(_, _, extras)| extras.clone())
    }

    /// Answers a key query with the result of its operation. `remark` is the message of a successful
    /// response.
    pub(crate) fn answer_key_query(
        &mut self,
        id: KeyringId,
        result: &KeyringResult,
        remark: &str,
        storage: Option<Storage>,
    ) {
        let cx = &mut self.cx;
        let members = &self.members;
        let open = &mut self.queries.open;
        match self.keys.respond(cx, members, id, result, remark, storage) {
            Some(answer) => open.mark_answered(cx, id.0, &answer),
            None => open.report_no_answer(cx, members, id.0, NoAnswer::Silent, true),
        }
    }

    /// Makes further queries to single members use a new Lamport time. A Serf member that has restarted from
    /// its snapshot rejects all earlier times.
    pub(crate) fn advance_query_clock(&mut self) {
        self.queries.clock.stamp();
    }

    #[cfg(test)]
    pub(crate) fn assume_joined(&mut self) {
        self.members.mark_push_pull_completed(&mut self.cx);
    }

    /// Ends a query of this node before its timeout.
    pub(crate) fn end_query(&mut self, key: QueryKey) {
        self.queries.end(&mut self.cx, key);
    }
}

#[cfg(test)]
mod tests;
