//! Keys: changes of the cluster's keyring, what [key management](crate::rotation) needs of this layer, and the exchange of
//! host keys. The operations on a keyring are among the shared types, in [`keyring`](super::keyring).

mod changes;
pub mod host_keys;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use changes::MAX_OPEN_QUERIES;

use super::Serf;
use super::keyring::{Holding, KeyOp, KeyringResult, MissedSwitch};
use super::responses::OpenQuery;
use super::types::{KeyringId, NoAnswer, QueryKey};
use crate::time::Time;
use crate::wire::rotation::Claim;

#[derive(Debug, Default)]
pub(super) struct Keys {
    /// Key queries whose change the driver has not carried out yet.
    open: BTreeMap<QueryKey, (KeyOp, OpenQuery, Option<Claim>)>,
    pub exchange: Option<Box<host_keys::Exchange>>,
    /// What the exchange starts with once encryption is on.
    paused: Option<host_keys::Directory>,
}

impl Serf {
    pub(crate) fn set_holding(&mut self, holding: Holding) {
        self.cx.holding = holding;
    }

    pub(crate) fn set_encrypted(&mut self, is_encrypted: bool) {
        self.cx.is_encrypted = is_encrypted;
    }

    pub(crate) fn drop_key_broadcasts(&mut self) {
        let queries = &mut self.cx.broadcasts.queries;
        queries.retain(|message| !Holding::Primary.blocks(&message[1..]));
    }

    pub(crate) fn stop_repeating_key_changes(&mut self, cause: Option<KeyringId>) {
        self.queries.stop_repeating_key_changes(cause.map(|id| id.0));
    }

    pub(crate) fn holding(&self) -> Holding {
        self.cx.holding
    }

    pub(crate) fn missed_switch(&self) -> Option<MissedSwitch> {
        self.cx.missed_switch
    }

    pub(crate) fn set_missed_switch(&mut self, missed: Option<MissedSwitch>) -> Option<MissedSwitch> {
        std::mem::replace(&mut self.cx.missed_switch, missed)
    }

    pub(crate) fn recently_left(&self, now: Time) -> impl Iterator<Item = &Arc<str>> {
        self.members.recently_left(now)
    }

    pub(crate) fn key_claim(&self, id: KeyringId) -> Option<Claim> {
        self.keys.open.get(&id.0)?.2.clone()
    }

    /// Answers a key query with the result of the change. A success carries the remark.
    pub(crate) fn answer_key_query(&mut self, id: KeyringId, result: &KeyringResult, remark: &str) {
        let cx = &mut self.cx;
        let members = &self.members;
        let open = &mut self.queries.open;
        match self.keys.respond(cx, members, id, result, remark) {
            Some(answer) => open.note_answer(cx, id.0, &answer),
            None => open.decline(cx, members, id.0, NoAnswer::Silent, true),
        }
    }

    /// Makes the queries to single members use a new Lamport time. A member that has restarted from a snapshot of Serf
    /// refuses all earlier ones.
    pub(crate) fn advance_query_clock(&mut self) {
        self.queries.clock.stamp();
    }

    /// Ends a query of this node before its timeout.
    pub(crate) fn end_query(&mut self, key: QueryKey) {
        self.queries.end(&mut self.cx, key);
    }
}

#[cfg(test)]
mod tests;
