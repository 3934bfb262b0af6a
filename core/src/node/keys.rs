//! The node's part in key changes: sends the requests and responses of a [rotation](crate::rotation), and
//! keeps key messages from being forwarded while the keyring has a key that other members must not learn.
//!
//! A *key message* is a query or response that may contain a key. A rotation has one *leader*, the node that
//! runs it.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Keyring};

use super::{KeyringId, Node};
use crate::serf::Packet;
use crate::serf::keyring::{KeyBytes, KeyOp, KeyRestriction, KeyringResult, MissedPrimaryKeyChange, Storage};
use crate::serf::memory::{KeyHolder, KeyMark};
use crate::serf::{CommandId, KeyQueryOwner, QueryKey, QueryOwner, QueryParams, REJOIN_WAIT};
use crate::time::Time;
use crate::wire::rotation::Extras;
use crate::wire::{Message, STREAM_MESSAGE_MAX, Scratch, StreamMessage, decode_datagram, decode_stream};

impl Node {
    /// Sets which key messages the node may handle, and pauses the host key exchange while it accepts
    /// plaintext.
    pub(crate) fn set_key_restriction(&mut self, now: Time, restriction: KeyRestriction) {
        self.serf.set_key_restriction(restriction);
        self.serf.pause_host_keys(now, self.is_enabling_encryption());
    }

    /// Tells the node whether the endpoint accepts only encrypted messages.
    pub(crate) fn set_encrypted(&mut self, is_encrypted: bool) {
        self.serf.set_encrypted(is_encrypted);
    }

    /// Returns true if the node has a keyring, but still accepts plaintext because encryption is being
    /// enabled.
    pub(crate) fn is_enabling_encryption(&self) -> bool {
        self.serf.key_restriction() == KeyRestriction::AcceptsPlaintext
    }

    /// Drops all queued key messages. Call this when stolen keys are being replaced, because such a message
    /// would be forwarded under a newer key than the one that it arrived with.
    pub(crate) fn drop_key_messages(&mut self) {
        self.serf.drop_key_broadcasts();
        self.swim
            .retain_cross_site_retransmits(|message| !KeyRestriction::PrimaryHeldBack.blocks(message));
        let keep = |packet: &Packet| !may_carry_keys(packet);
        self.output_hold.retain(keep);
        self.unrouted.retain(keep);
        self.swim.gateway_mut().drop_streams();
    }

    /// Stops the retries of this node's key changes, because the keyring has changed since they began. `cause` is the
    /// query that has changed it.
    pub(crate) fn stop_key_change_retries(&mut self, cause: Option<KeyringId>) {
        self.serf.stop_key_change_retries(cause);
    }

    /// Fyrd's fields in a key query that has yet to be answered.
    pub(crate) fn key_query_extras(&self, id: KeyringId) -> Extras {
        self.serf.key_query_extras(id)
    }

    /// Gossips a key query for a single step of a rotation. The key management gets the answer to `id`.
    pub(crate) fn send_step_query(
        &mut self,
        now: Time,
        id: CommandId,
        op: KeyOp,
        key: &KeyBytes,
        extras: &Extras,
    ) {
        self.serf.key_query(now, KeyQueryOwner::Step(id), op, key, extras);
        self.finish_input(now);
    }

    pub(crate) fn answer_key_query(
        &mut self,
        now: Time,
        id: KeyringId,
        result: &KeyringResult,
        remark: &str,
        storage: Option<Storage>,
    ) {
        self.serf.answer_key_query(id, result, remark, storage);
        self.finish_input(now);
    }

    /// Responds to a request from a rotation's leader. A failure is ignored, because the leader retries.
    pub(crate) fn respond_to_rotation_leader(&mut self, now: Time, query: QueryKey, payload: &[u8]) {
        let _ = self.serf.respond(query, payload);
        self.finish_input(now);
    }

    /// Holds the next datagrams, such as a key response, until the store has recorded the queries handled so
    /// far. Gossip repeats a query for seconds, so after a crash it could otherwise be applied again and undo
    /// a later key change.
    pub(crate) fn persist_handled_queries(&mut self) {
        self.output_hold.hold_datagrams_until_stored();
    }

    /// Emits a commit, with which the store records a new step of encryption.
    pub(crate) fn request_commit(&mut self, now: Time) {
        self.output_hold.request_commit(now);
        self.finish_input(now);
    }

    /// The members that have left within the default rejoin wait, and so may be rebooting.
    #[doc(hidden)]
    pub fn recently_left(&self, now: Time) -> impl Iterator<Item = &Arc<str>> {
        self.left_within(now, REJOIN_WAIT)
    }

    /// Like [`Node::recently_left`], for reboots that take up to `window`.
    pub(crate) fn left_within(&self, now: Time, window: Duration) -> impl Iterator<Item = &Arc<str>> {
        self.serf.left_within(now, window)
    }

    /// The hosts that have failed or left, and that a new primary key would lock out. They may no longer be listed.
    #[doc(hidden)]
    pub fn absent_key_holders(&self) -> Vec<KeyHolder> {
        self.serf.absent_key_holders()
    }

    /// The primary key, if it has further such holders, whose names this node has dropped.
    pub(crate) fn overflowed_key(&self) -> Option<Fingerprint> {
        self.serf.overflowed_key()
    }

    /// This node's entry for a host that has failed, has left or was removed.
    pub(crate) fn key_holder(&self, name: &str) -> Option<&KeyHolder> {
        self.serf.key_holder(name)
    }

    pub(crate) fn may_have_serf_peer(&self) -> bool {
        self.serf.may_have_serf_peer()
    }

    /// Tells the node which keys it has.
    pub(crate) fn set_keyring(&mut self, now: Time, ring: &Keyring) {
        self.serf.set_keyring(ring);
        self.finish_input(now);
    }

    /// Tells the node that those keys have reached the disk.
    pub(crate) fn note_stored_keyring(&mut self, now: Time) {
        self.serf.note_stored_keyring();
        self.finish_input(now);
    }

    /// Records that a key query has installed or removed a key.
    pub(crate) fn add_key_mark(&mut self, now: Time, mark: KeyMark) {
        self.serf.add_key_mark(mark);
        self.finish_input(now);
    }

    #[cfg(test)]
    pub(crate) fn key_history(&self) -> Option<&crate::serf::memory::KeyHistory> {
        self.serf.key_history()
    }

    pub(crate) fn has_keys_removed_by_peer(&self) -> bool {
        self.serf.has_keys_removed_by_peer()
    }

    /// Takes the secondary keys that a peer has reported as removed.
    pub(crate) fn take_keys_removed_by_peer(&mut self) -> Vec<KeyMark> {
        self.serf.take_keys_removed_by_peer()
    }

    /// Evidence that this node or another member has missed a change of the primary key, if there is any.
    #[doc(hidden)]
    pub fn missed_primary_key_change(&self) -> Option<MissedPrimaryKeyChange> {
        self.serf.missed_primary_key_change()
    }

    /// Sets or clears the evidence of a missed key change, and returns the previous value.
    pub(crate) fn set_missed_primary_key_change(
        &mut self,
        missed: Option<MissedPrimaryKeyChange>,
    ) -> Option<MissedPrimaryKeyChange> {
        self.serf.set_missed_primary_key_change(missed)
    }

    /// Returns true if this node is alone or isolated, or at least half of its members have failed or are
    /// missing.
    #[doc(hidden)]
    pub fn has_lost_cluster(&self) -> bool {
        let stats = self.stats();
        let missing = stats.failed + self.serf.missing_member_count();
        stats.isolated || stats.members.saturating_sub(stats.failed + stats.left) <= missing.max(1)
    }

    /// The name of a node that refuses this node's key, if this node has [lost its cluster](Node::has_lost_cluster).
    /// Unlike [`Node::refusal`], this includes hosts that are locked out together.
    #[doc(hidden)]
    pub fn key_refused_by(&self) -> Option<&str> {
        let name = self.serf.key_refused_by()?;
        self.has_lost_cluster().then_some(name)
    }

    /// Sends a query of a key rotation directly to one member.
    pub(crate) fn send_rotation_query(
        &mut self,
        now: Time,
        member: &str,
        params: QueryParams,
    ) -> Result<QueryKey, String> {
        let query = self.serf.query_member(now, member, params, QueryOwner::Rotation);
        self.finish_input(now);
        query
    }

    pub(crate) fn advance_query_clock(&mut self) {
        self.serf.advance_query_clock();
    }

    pub(crate) fn end_query(&mut self, query: QueryKey) {
        self.serf.end_query(query);
    }

    /// Makes the node obey gossiped key changes without a push/pull.
    #[cfg(test)]
    pub(crate) fn assume_joined(&mut self) {
        self.serf.assume_joined();
    }

    /// A member's incarnation, which grows when it restarts or refutes a suspicion.
    pub(crate) fn incarnation_of(&self, member: &str) -> Option<u32> {
        self.swim
            .members()
            .by_name(member)
            .map(|record| record.incarnation)
    }
}

fn may_carry_keys(packet: &Packet) -> bool {
    match packet {
        Packet::Send { plain, .. } => {
            let is_blocked = |message: &Message<'_>| matches!(message, Message::User(user) if KeyRestriction::PrimaryHeldBack.blocks(user));
            let mut scratch = Scratch::default();
            decode_datagram(plain, &mut scratch)
                .is_ok_and(|datagram| datagram.messages.iter().any(is_blocked))
        }
        // A gateway relays streams to its guests in such replies.
        Packet::Reply { plain, .. } => {
            let mut buffer = Vec::new();
            matches!(
                decode_stream(plain, &mut buffer, STREAM_MESSAGE_MAX),
                Ok(StreamMessage::User(_))
            )
        }
        Packet::Exchange { .. } => false,
    }
}
