//! Sends this host's statements to other hosts, and stores theirs. Host keys cannot sign, so each batch and its receipt
//! are sealed for one host with HPKE (RFC 9180), which authenticates the sender.

use std::sync::Arc;

use fyrd_keys::{HostId, HostKey};
use tracing::{debug, info, warn};

use super::Hosts;
use super::list::List;
use super::statement::{Claim, Entry, Statement, words};
use super::trust::{Basis, Trust};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::Input;

/// The most bytes of statements in one message. With the longest names it still fits into a datagram.
const BATCH_LEN: usize = 500;

/// Begins a receipt. The ID of the last statement follows.
const RECEIPT: &str = "stored";

impl Hosts {
    /// The next step of the delivery to a host that has stored the statements up to `delivered`.
    pub(super) fn deliver(
        &self,
        to: Arc<str>,
        key: HostId,
        delivered: u64,
        takes_statements: bool,
    ) -> Option<Input> {
        let list = self.cached();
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
            pair_of(&own, first.by)
        } else {
            None
        };
        let lines: Vec<String> = batch.iter().map(|entry| entry.statement.to_string()).collect();
        self.seal_message(pair.unwrap_or(&own), to, key, &lines.join("\n"))
    }

    /// Handles statements or a receipt. Returns the reaction, if the message is authentic.
    pub(super) async fn receive(&self, from: Arc<str>, body: &[u8]) -> Option<Input> {
        let (sender, sealed) = body.split_at(body.iter().position(|byte| *byte == b' ')?);
        let sender: HostId = std::str::from_utf8(sender).ok()?.parse().ok()?;
        let own = self.key_pair();
        let context = self.context(&from, &self.name);
        // The receipt for a renewal is sealed for the renewed key.
        let mut pairs = std::iter::once(&*own).chain(own.previous());
        let text = pairs.find_map(|pair| pair.open_sealed(&sender, &context, &sealed[1..]))?;
        let text = std::str::from_utf8(&text).ok()?;
        if let Some(([RECEIPT, id], "")) = words(text) {
            return self.take_receipt(from, sender, id).await;
        }
        // Statements of a later version are skipped, so that those behind them still arrive.
        let statements: Vec<Statement> = text.lines().filter_map(Statement::parse).collect();
        let ([_, last], _) = words(text.lines().last()?)?;
        let stored = self.change(|list, today| {
            let is_trusted = Trust::of(list, Basis::All).senders(&from).contains(&sender);
            if is_trusted {
                for statement in &statements {
                    store(list, &from, sender, statement, today);
                }
            }
            // A renewal that this host cannot use now is of no use later.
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
        self.seal_message(&own, from, sender, &format!("{RECEIPT} {last}"))
    }

    async fn take_receipt(&self, from: Arc<str>, sender: HostId, id: &str) -> Option<Input> {
        let id = u64::from_str_radix(id, 16).ok()?;
        let name = Arc::clone(&from);
        let peer = self
            .driver
            .read(move |node| node.host_keys()?.peer(&name))
            .await
            .ok()??;
        let list = self.cached();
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
            .seal(&key, &self.context(&self.name, &to), text.as_bytes())
            .ok()?;
        let body = [format!("{} ", pair.id()).into_bytes(), sealed].concat();
        Some(Input::Send { to, body })
    }

    fn context(&self, from: &str, to: &str) -> Vec<u8> {
        let mut bytes = b"fyrd statements\0".to_vec();
        for part in [self.label(), from, to] {
            bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part.as_bytes());
        }
        bytes
    }
}

/// Adds a statement of the host `from` to the list, unless the list does not need it.
pub(super) fn store(list: &mut List, from: &str, by: HostId, statement: &Statement, today: &str) {
    if !Trust::of(list, Basis::All).needs(by, statement) {
        return;
    }
    match &statement.claim {
        Claim::Confirm { name, key, .. } => {
            info!(target: "agent", "{from} has confirmed the host key {} of {name}", key.fingerprint());
        }
        Claim::Revoke(key) => warn!(target: "agent", "{from} has revoked the host key {}", key.fingerprint()),
        Claim::Restore(_) => info!(target: "agent", "{from} has undone the revocation of a host key"),
        Claim::Grant(_) => {
            info!(target: "agent", "{from} allows offline hosts to fetch their recovery tokens")
        }
        Claim::Void(_) => info!(target: "agent", "{from} has voided the confirmation of a host key"),
    }
    list.entries.push(Entry {
        day: today.to_owned(),
        by,
        serial: 0,
        statement: statement.clone(),
    });
}

/// The current or a previous key pair of this host.
pub(super) fn pair_of(own: &HostKey, id: HostId) -> Option<&HostKey> {
    std::iter::once(own)
        .chain(own.previous())
        .find(|pair| pair.id() == id)
}

/// The own statements that a host gets next. A renewal travels alone, because the renewed key seals it.
pub(super) fn next_batch<'l>(list: &'l List, to: &str, delivered: u64) -> Vec<&'l Entry> {
    let known_since = list.first.get(to).map_or("", |host| host.day.as_str());
    let is_undone = |id: u64| {
        list.entries
            .iter()
            .any(|later| later.statement.claim == Claim::Restore(id))
    };
    let is_needed = |entry: &&Entry| match &entry.statement.claim {
        // A host that came later has learned the new key as the first one.
        Claim::Confirm { name, .. } => entry.day.as_str() >= known_since && name != to,
        Claim::Revoke(_) => !is_undone(entry.statement.id),
        Claim::Restore(_) | Claim::Void(_) | Claim::Grant(_) => true,
    };
    let mut pending: Vec<&Entry> = list
        .entries
        .iter()
        .filter(|entry| entry.serial > delivered)
        .filter(is_needed)
        .collect();
    pending.sort_by_key(|entry| entry.serial);
    let mut len = 0;
    let ends_batch = |entry: &&Entry| {
        len += entry.statement.to_string().len() + 1;
        entry.is_renewal() || len > BATCH_LEN
    };
    if let Some(end) = pending.iter().position(ends_batch) {
        pending.truncate(end.max(1));
    }
    pending
}
