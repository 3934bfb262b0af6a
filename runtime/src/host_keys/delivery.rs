//! Sends this host's [statements](super) about host keys to other hosts, and stores theirs. Host keys cannot sign, so
//! each batch and its receipt are sealed for one host with HPKE (RFC 9180), which authenticates the sender.

use std::sync::Arc;

use fyrd_keys::{HostId, HostKey};
use tracing::{debug, info, warn};

use super::HostKeys;
use super::list::HostList;
use super::statement::{Claim, Statement, StoredStatement, split_fields};
use super::trust::{Trust, TrustPolicy};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::Input;

/// The maximum size of the statements in one message. Even with the longest names, it then fits into a datagram.
const MAX_BATCH_BYTES: usize = 500;

/// The first word of a receipt. The ID of the last statement in the batch follows.
const RECEIPT_KEYWORD: &str = "stored";

impl HostKeys {
    /// Builds the next message for a host that has acknowledged this host's statements up to the serial number
    /// `delivered`. If nothing is left to send, marks the host as up to date instead.
    pub(super) fn deliver(
        &self,
        to: Arc<str>,
        key: HostId,
        delivered: u64,
        takes_statements: bool,
    ) -> Option<Input> {
        let list = self.cached_list();
        let own = self.key_pair();
        let batch = next_batch(&list, &to, delivered);
        let Some(first) = batch.first() else {
            let serial = list.serial();
            return Some(Input::Delivered { to, serial });
        };
        if !takes_statements {
            return None;
        }

        let pair = if first.is_renewal() {
            find_key_pair(&own, first.by)
        } else {
            None
        };
        let lines: Vec<String> = batch.iter().map(|entry| entry.statement.to_string()).collect();
        self.seal_message(pair.unwrap_or(&own), to, key, &lines.join("\n"))
    }

    /// Handles a batch of statements or a receipt. If the message is accepted, returns the resulting input for the
    /// node.
    pub(super) async fn receive(&self, from: Arc<str>, body: &[u8]) -> Option<Input> {
        let (sender, sealed) = body.split_at(body.iter().position(|byte| *byte == b' ')?);
        let sender: HostId = std::str::from_utf8(sender).ok()?.parse().ok()?;
        let own = self.key_pair();
        let context = self.hpke_context(&from, &self.name);
        // The receipt for a key renewal is sealed for the old key.
        let mut pairs = std::iter::once(&*own).chain(own.previous());
        let text = pairs.find_map(|pair| pair.open_sealed(&sender, &context, &sealed[1..]))?;
        let text = std::str::from_utf8(&text).ok()?;

        if let Some(([RECEIPT_KEYWORD, id], "")) = split_fields(text) {
            return self.handle_receipt(from, sender, id).await;
        }

        // Skip statements in a newer version's format, so that they do not block the following ones.
        let statements: Vec<Statement> = text.lines().filter_map(Statement::parse).collect();
        let ([_, last], _) = split_fields(text.lines().last()?)?;
        let stored = self.change(|list, today| {
            let is_trusted = Trust::of(list, TrustPolicy::All)
                .sender_keys(&from)
                .contains(&sender);
            if is_trusted {
                for statement in &statements {
                    store(list, &from, sender, statement, today);
                }
            }
            // Acknowledge a key renewal even from an untrusted key, because retrying it would never help.
            if is_trusted || statements.iter().all(|statement| statement.is_renewal_by(sender)) {
                Ok(())
            } else {
                Err(Problem::from("its host key is not trusted by this agent"))
            }
        });
        if let Err(reason) = stored.await {
            debug!(target: "agent", "Failed to store host key statements from {from}: {reason}");
            return None;
        }

        self.seal_message(&own, from, sender, &format!("{RECEIPT_KEYWORD} {last}"))
    }

    async fn handle_receipt(&self, from: Arc<str>, sender: HostId, id: &str) -> Option<Input> {
        let id = u64::from_str_radix(id, 16).ok()?;
        let name = Arc::clone(&from);
        let peer = self
            .driver
            .read(move |node| node.host_keys()?.peer(&name))
            .await
            .ok()??;

        let list = self.cached_list();
        let entry = list
            .entries
            .iter()
            .find(|entry| entry.is_own() && entry.statement.id == id)?;
        let is_last = next_batch(&list, &from, entry.serial).is_empty();
        let serial = if is_last { list.serial() } else { entry.serial };
        (peer.key == Some(sender)).then_some(Input::Delivered { to: from, serial })
    }

    fn seal_message(&self, pair: &HostKey, to: Arc<str>, key: HostId, text: &str) -> Option<Input> {
        let sealed = pair
            .seal(&key, &self.hpke_context(&self.name, &to), text.as_bytes())
            .ok()?;
        let body = [format!("{} ", pair.id()).into_bytes(), sealed].concat();
        Some(Input::Send { to, body })
    }

    fn hpke_context(&self, from: &str, to: &str) -> Vec<u8> {
        let mut bytes = b"fyrd statements\0".to_vec();
        for part in [self.label(), from, to] {
            bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part.as_bytes());
        }
        bytes
    }
}

/// Adds a statement from the host `from` to the list, if it is new and relevant.
pub(super) fn store(list: &mut HostList, from: &str, by: HostId, statement: &Statement, today: &str) {
    if !Trust::of(list, TrustPolicy::All).should_store(by, statement) {
        return;
    }

    match &statement.claim {
        Claim::Confirm { name, key, .. } => {
            info!(target: "agent", "{from} has confirmed the host key {} of {name}", key.fingerprint());
        }
        Claim::Revoke(key) => warn!(target: "agent", "{from} has revoked the host key {}", key.fingerprint()),
        Claim::Restore(_) => info!(target: "agent", "{from} has undone the revocation of a host key"),
        Claim::Grant(grant) if grant.is_cancellation() => {
            info!(target: "agent", "{from} has cancelled the grant of a removed host")
        }
        Claim::Grant(_) => {
            info!(target: "agent", "{from} allows offline hosts to fetch their recovery tokens")
        }
        Claim::Void(_) => info!(target: "agent", "{from} has voided the confirmation of a host key"),
    }

    list.entries.push(StoredStatement {
        day: today.to_owned(),
        by,
        serial: 0,
        statement: statement.clone(),
    });
}

/// Finds the current or previous key pair of this host that has the public key `id`.
pub(super) fn find_key_pair(own: &HostKey, id: HostId) -> Option<&HostKey> {
    std::iter::once(own)
        .chain(own.previous())
        .find(|pair| pair.id() == id)
}

/// The next batch of this host's statements for the host `to`. A key renewal is sent alone, because it is sealed with
/// the old key.
pub(super) fn next_batch<'l>(list: &'l HostList, to: &str, delivered: u64) -> Vec<&'l StoredStatement> {
    let known_since = list.first_keys.get(to).map_or("", |host| host.day.as_str());
    let is_undone = |id: u64| {
        list.entries
            .iter()
            .any(|later| later.statement.claim == Claim::Restore(id))
    };
    let is_needed = |entry: &&StoredStatement| match &entry.statement.claim {
        // A host that joined after the confirmation has only ever seen the new key.
        Claim::Confirm { name, .. } => entry.day.as_str() >= known_since && name != to,
        Claim::Revoke(_) => !is_undone(entry.statement.id),
        Claim::Restore(_) | Claim::Void(_) | Claim::Grant(_) => true,
    };

    let mut pending: Vec<&StoredStatement> = list
        .entries
        .iter()
        .filter(|entry| entry.serial > delivered)
        .filter(is_needed)
        .collect();
    pending.sort_by_key(|entry| entry.serial);

    let mut len = 0;
    let ends_batch = |entry: &&StoredStatement| {
        len += entry.statement.to_string().len() + 1;
        entry.is_renewal() || len > MAX_BATCH_BYTES
    };
    if let Some(end) = pending.iter().position(ends_batch) {
        pending.truncate(end.max(1));
    }
    pending
}
