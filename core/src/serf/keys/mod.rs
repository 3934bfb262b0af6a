//! What the Serf layer does for [key management](crate::rotation).

use std::sync::Arc;

use super::Serf;
use super::effect::KeyringId;
use super::keyring::{Holding, KeyringResult, MissedSwitch};
use super::types::QueryKey;
use crate::time::Time;
use crate::wire::rotation::Claim;

impl Serf {
    pub(crate) fn set_holding(&mut self, holding: Holding) {
        self.cx.holding = holding;
    }

    pub(crate) fn drop_key_broadcasts(&mut self) {
        let queries = &mut self.cx.broadcasts.queries;
        queries.retain(|message| !Holding::Primary.blocks(&message[1..]));
    }

    pub(crate) fn stop_repeating_key_changes(&mut self, cause: Option<KeyringId>) {
        self.own_queries.stop_repeating_key_changes(cause.map(|id| id.0));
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
        self.queries.keys.claim(id)
    }

    /// Answers a key query with the result of the change. A success carries the remark.
    pub(crate) fn answer_key_query(&mut self, id: KeyringId, result: &KeyringResult, remark: &str) {
        self.queries
            .handle_keyring(&mut self.cx, &self.members, id, result, remark);
    }

    /// Makes the queries to single members use a new Lamport time. A member that has restarted from a snapshot of Serf
    /// refuses all earlier ones.
    pub(crate) fn advance_query_clock(&mut self) {
        self.queries.clock.stamp();
    }

    /// Ends a query of this node before its timeout.
    pub(crate) fn end_query(&mut self, key: QueryKey) {
        self.own_queries.end(&mut self.cx, key);
    }
}
