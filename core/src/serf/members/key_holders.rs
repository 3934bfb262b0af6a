//! Remembers the hosts that have failed or left, with the key under which this node last saw them alive
//! (docs/internals/keyring.md#key-holders). A new primary key would lock out those that have the present one.
//!
//! A live member needs no entry, because it uses this node's primary key. An entry outlasts the member's place in the
//! list, and ends when the host returns or its key is removed. `force-leave` marks it as removed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use fyrd_keys::Fingerprint;

use super::{MemberId, MemberList, encode_meta};
use crate::bounds::MAX_MEMBERS;
use crate::serf::context::Context;
use crate::serf::keyring::AbsentHolders;
use crate::serf::memory::{KeyHolder, MemberRecord, PersistedState, Record};
use crate::serf::tags;
use crate::serf::types::MemberStatus;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::InstallId;
use crate::wire::key_reports::NAMED_HOLDERS_MAX;

/// The number of entries that are kept for hosts outside the member list.
pub(crate) const UNLISTED_HOLDERS_MAX: usize = 1024;

/// Marks a left member that blocks no key change, in a snapshot of Fyrd 0.2.0.
const EXEMPT_TAG: &str = "fyrd-exempt";

#[derive(Debug, Default)]
pub(super) struct KeyHolders {
    entries: BTreeMap<Arc<str>, KeyHolder>,
    /// The primary key of the last run, which its live members have used.
    last_run_key: Option<Fingerprint>,
    /// The gone members in a snapshot that has no key history. They are taken to hold the first key of this run.
    without_history: Vec<Arc<str>>,
}

impl KeyHolders {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn record_all(&self, cx: &mut Context) {
        for holder in self.entries.values() {
            cx.emit_record(|| Record::KeyHolder(holder.clone()));
        }
    }

    pub fn forget(&mut self, cx: &mut Context, name: &str) {
        if let Some(holder) = self.entries.remove(name) {
            cx.emit_record(|| Record::ForgetKeyHolder(holder.name));
        }
    }

    pub fn forget_where(&mut self, cx: &mut Context, is_obsolete: impl Fn(&KeyHolder) -> bool) {
        for (name, _) in self.entries.extract_if(.., |_, holder| is_obsolete(holder)) {
            cx.emit_record(|| Record::ForgetKeyHolder(name));
        }
    }

    fn insert(&mut self, cx: &mut Context, holder: KeyHolder) {
        cx.emit_record(|| Record::KeyHolder(holder.clone()));
        self.entries.insert(Arc::clone(&holder.name), holder);
    }
}

impl MemberList {
    pub fn restore_key_holders(&mut self, persisted: &PersistedState) {
        let holders = &mut self.key_holders;
        let stored = persisted.key_holders.iter();
        holders.entries = stored
            .map(|holder| (Arc::clone(&holder.name), holder.clone()))
            .collect();
        holders.last_run_key = persisted.key_history.as_ref().map(|history| history.primary);
    }

    /// Notes a gone member of the snapshot. Returns its own facts.
    pub(super) fn restore_gone_member(&mut self, record: &MemberRecord) -> Arc<Facts> {
        let mut own = tags::read(&record.facts.meta);
        if record.status == MemberStatus::Left && own.remove(EXEMPT_TAG).is_some() {
            return Arc::new(Facts {
                meta: encode_meta(&record.facts, &own).unwrap_or_default(),
                ..(*record.facts).clone()
            });
        }

        if self.key_holders.last_run_key.is_none() {
            self.key_holders
                .without_history
                .push(Arc::clone(&record.facts.name));
        }
        Arc::clone(&record.facts)
    }

    /// Ends the entries whose key is no longer installed. Call this at the start, and after each change of the keyring.
    pub fn handle_keyring_change(&mut self, cx: &mut Context) {
        self.key_holders.last_run_key = self.key_holders.last_run_key.or(cx.keys.primary());
        for name in std::mem::take(&mut self.key_holders.without_history) {
            if let Some(id) = self.table.find(&name) {
                self.note_key_holder(cx, id, cx.keys.primary());
            }
        }

        let installed = cx.keys.installed.clone();
        self.key_holders
            .forget_where(cx, |holder| !installed.contains(&holder.key));
    }

    /// Records that a member that is gone has used `key`. Does nothing for a live one.
    pub(super) fn note_key_holder(&mut self, cx: &mut Context, id: MemberId, key: Option<Fingerprint>) {
        let (Some(entry), Some(since), Some(key)) = (self.table.get(id), self.gone_since.get(&id), key)
        else {
            return;
        };
        let holder = holder_of(&entry.facts, key, entry.status_ltime, *since);
        let own = self.key_holders.entries.get(&holder.name);
        let is_removed = own.is_some_and(|own| own.is_removed && own.ltime >= holder.ltime);
        if !is_removed && !cx.is_me(&holder.name) && cx.keys.installed.contains(&key) {
            self.key_holders.insert(cx, holder);
        }
    }

    /// Like [`MemberList::note_key_holder`], for a member that has not reappeared since the last run.
    pub(super) fn note_missing_key_holder(&mut self, cx: &mut Context, id: MemberId) {
        self.note_key_holder(cx, id, self.key_holders.last_run_key);
    }

    /// Records a `force-leave`. The name may be one that only a peer remembers.
    pub(super) fn remove_key_holder(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        let own = self.key_holders.entries.get(name);
        let is_new = own.is_none_or(|own| ltime > own.ltime || ltime == own.ltime && !own.is_removed);
        if let Some(key) = cx.keys.primary()
            && is_new
            && (own.is_some() || self.key_holders.len() < MAX_MEMBERS)
        {
            let holder = KeyHolder {
                name: name.into(),
                key,
                ltime,
                since: cx.now,
                may_run_serf: false,
                is_removed: true,
            };
            self.key_holders.insert(cx, holder);
        }
    }

    /// Ends the entry of a member that goes from failed to left, as after a `force-leave` on a Serf agent. That could also be
    /// a shutdown of which this node has learned late, so the reports of peers still count.
    pub(super) fn end_failed_key_holder(&mut self, cx: &mut Context, name: &str) {
        if self
            .key_holders
            .entries
            .get(name)
            .is_some_and(|own| !own.is_removed)
        {
            self.key_holders.forget(cx, name);
        }
    }

    /// Limits the entries of hosts outside the member list. Those that block no key change go first.
    pub(super) fn trim_key_holders(&mut self, cx: &mut Context) {
        let all = self.key_holders.entries.values();
        let unlisted = all.filter(|holder| self.table.find(&holder.name).is_none());
        let mut unlisted: Vec<_> = unlisted
            .map(|holder| (blocks(cx, holder), holder.since, Arc::clone(&holder.name)))
            .collect();
        let excess = unlisted.len().saturating_sub(UNLISTED_HOLDERS_MAX);
        if excess == 0 {
            return;
        }

        unlisted.sort_unstable();
        for (is_blocking, _, name) in unlisted.drain(..excess) {
            self.key_holders.forget(cx, &name);
            if is_blocking {
                cx.update_key_history(|history| history.overflowed = Some(history.primary));
            }
        }
    }

    /// The hosts that a new primary key would lock out, the most recent first.
    pub fn absent_key_holders(&self, cx: &Context) -> Vec<KeyHolder> {
        let entries = &self.key_holders.entries;
        let missing = self
            .missing_since_restart()
            .filter(|record| !entries.contains_key(&record.facts.name))
            .filter_map(|record| {
                let key = self.key_holders.last_run_key?;
                Some(holder_of(
                    &record.facts,
                    key,
                    record.status_ltime,
                    self.started_at,
                ))
            });
        let all = entries.values().cloned().chain(missing);
        let mut absent: Vec<KeyHolder> = all.filter(|holder| blocks(cx, holder)).collect();
        absent.sort_by_key(|holder| Reverse(holder.since));
        absent
    }

    /// Those hosts, as this node reports them to the leader of a key change.
    pub fn key_holder_report(&self, cx: &Context, ignores_serf: bool) -> AbsentHolders {
        let mut absent = self.absent_key_holders(cx);
        absent.retain(|holder| !(ignores_serf && holder.may_run_serf));
        let named = absent.iter().take(NAMED_HOLDERS_MAX);
        AbsentHolders {
            count: if cx.keys.has_overflowed() {
                MAX_MEMBERS
            } else {
                absent.len()
            },
            named: named
                .map(|holder| (holder.name.to_string(), holder.ltime))
                .collect(),
        }
    }

    pub fn key_holder(&self, name: &str) -> Option<&KeyHolder> {
        self.key_holders.entries.get(name)
    }
}

fn holder_of(facts: &Facts, key: Fingerprint, ltime: u64, since: Time) -> KeyHolder {
    KeyHolder {
        name: Arc::clone(&facts.name),
        key,
        ltime,
        since,
        may_run_serf: InstallId::of(&facts.meta).is_none(),
        is_removed: false,
    }
}

/// A holder of another key has missed a change already, so a further one does it no new harm.
fn blocks(cx: &Context, holder: &KeyHolder) -> bool {
    !holder.is_removed && Some(holder.key) == cx.keys.primary()
}
