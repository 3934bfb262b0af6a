//! Loads this host's key pair, replaces it on a cloned host, and records when it has changed.

use fyrd_keys::{HostFileError, HostKey, HostKeyFile, KnownHosts};
use tracing::warn;

use super::list::{HostList, LocalHost};
use super::statement::{Claim, Statement};
use crate::problem::Problem;

/// Identifies the local node when its host key is loaded.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// The name of the node.
    pub name: &'a str,
    /// The cluster's label; empty if it has none.
    pub label: &'a str,
    /// True if a node with another name has written the snapshot.
    pub has_foreign_snapshot: bool,
    /// The other names whose state is set aside in the snapshot. Their key pairs are kept as long.
    pub former_names: &'a [String],
}

/// Loads or generates the key pair. A key that another node has used is replaced: a renamed host is indistinguishable
/// from a cloned disk, and a clone must not keep the original's private key. The old key is only set aside while
/// the snapshot keeps the state of its name.
pub(super) fn open(
    file: &HostKeyFile,
    node: Identity<'_>,
    list: Option<&HostList>,
) -> Result<HostKey, HostFileError> {
    let own_name = (!node.has_foreign_snapshot).then_some(node.name);
    HostKey::discard_set_aside(file, node.former_names.iter().map(String::as_str).chain(own_name));

    let pair = HostKey::open(file)?;
    let owner = list.and_then(|list| list.owner.as_ref());
    let is_foreign = match owner {
        Some(owner) => owner.key == pair.id() && owner.name != storable_name(node.name),
        // The list is missing, or has no record of its owner.
        None => node.has_foreign_snapshot,
    };
    let is_owner = |name: &&String| owner.is_some_and(|owner| owner.name == storable_name(name));
    if is_foreign && let Some(name) = node.former_names.iter().find(is_owner) {
        // After an error, the key is replaced all the same.
        let _ = HostKey::set_aside(file, name);
    }
    if HostKey::restore(file, node.name)? {
        return HostKey::open(file);
    }
    if !is_foreign {
        return Ok(pair);
    }

    let pair = HostKey::replace(file)?;
    warn!(
        target: "agent",
        "The host key was used under another node name, so this host was renamed or cloned. Its new host key is {}",
        pair.id().fingerprint()
    );
    Ok(pair)
}

/// Records this host as the owner of the list. If its key has changed, queues the statements to send to other hosts.
pub(super) fn record_owner(
    list: &mut HostList,
    name: &str,
    pair: &HostKey,
    today: &str,
) -> Result<(), Problem> {
    let name = storable_name(name);
    let key = pair.id();
    let owner = LocalHost {
        name: name.clone(),
        key,
        serial: list.serial(),
    };
    let Some(old) = list.owner.replace(owner) else {
        // The owner record is missing, so recover the serial number from the other lines.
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
        list.add_own_statement(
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

/// The node's name, quoted if the file format cannot represent it.
fn storable_name(name: &str) -> String {
    if KnownHosts::can_list(name) {
        name.to_owned()
    } else {
        format!("{name:?}")
    }
}
