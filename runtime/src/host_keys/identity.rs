//! The key pair of this host: when it is kept, replaced and renewed.

use std::path::Path;

use fyrd_keys::{HostFileError, HostKey, KnownHosts};
use tracing::warn;

use super::list::{List, Owner};
use super::statement::{Claim, Statement};
use crate::problem::Problem;

/// The node that opens a host key.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// The name of the node.
    pub name: &'a str,
    /// The cluster's label; empty if it has none.
    pub label: &'a str,
    /// True if a node with another name has written the snapshot.
    pub has_foreign_snapshot: bool,
}

/// Reads or makes the key pair. A key that another node has used is replaced: a renamed host cannot be told from a cloned
/// disk, and a clone must not keep the secret of its original.
pub(super) fn open(
    keyring: &Path,
    node: Identity<'_>,
    list: Option<&List>,
) -> Result<HostKey, HostFileError> {
    let pair = HostKey::open(keyring)?;
    let is_foreign = match list.and_then(|list| list.owner.as_ref()) {
        Some(owner) => owner.key == pair.id() && owner.name != listed_name(node.name),
        // Older versions do not record the owner.
        None => node.has_foreign_snapshot,
    };
    if !is_foreign {
        return Ok(pair);
    }
    let pair = HostKey::replace(keyring)?;
    warn!(
        target: "agent",
        "The host key was used under another node name, so this host was renamed or cloned. Its new host key is {}",
        pair.id().fingerprint()
    );
    Ok(pair)
}

/// Records the owner of the list. If its key has changed, all other hosts will be told.
pub(super) fn note_owner(list: &mut List, name: &str, pair: &HostKey, today: &str) -> Result<(), Problem> {
    let name = listed_name(name);
    let key = pair.id();
    let owner = Owner {
        name: name.clone(),
        key,
        serial: list.serial(),
    };
    let Some(old) = list.owner.replace(owner) else {
        // Without the record, the numbers in the other lines are the only ones left.
        let delivered = list.seen.values().map(|seen| seen.delivered);
        let serial = list
            .entries
            .iter()
            .map(|entry| entry.serial)
            .chain(delivered)
            .max();
        if let Some(owner) = &mut list.owner {
            owner.serial = serial.unwrap_or(0);
        }
        return Ok(());
    };
    if old.key == key {
        return Ok(());
    }
    if pair.previous().iter().any(|previous| previous.id() == old.key) {
        let replaces = old.key;
        list.add_own(
            Statement::new(Claim::Confirm { name, key, replaces })?,
            old.key,
            today,
        );
    } else {
        list.entries
            .retain(|entry| !(entry.is_own() && entry.is_renewal()));
    }
    // The other statements are sealed with the new key, so they have to follow the renewal.
    let mut serial = list.serial().saturating_add(1);
    for entry in list
        .entries
        .iter_mut()
        .filter(|entry| entry.is_own() && !entry.is_renewal())
    {
        serial = serial.saturating_add(1);
        entry.serial = serial;
    }
    if let Some(owner) = &mut list.owner {
        owner.serial = serial;
    }
    Ok(())
}

/// The name of this node in a form that fits into a line.
fn listed_name(name: &str) -> String {
    if KnownHosts::can_list(name) {
        name.to_owned()
    } else {
        format!("{name:?}")
    }
}
