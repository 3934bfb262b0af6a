//! Refuses the manual key changes (`-here`) that cannot bring a locked-out host back, and says what can.

use fyrd_core::node::Node;
use fyrd_core::rotation::Change;
use fyrd_core::serf::keyring::MissedPrimaryKeyChange;
use fyrd_keys::{Fingerprint, HoldError, Key, Keyring};

/// Why a manual change is refused. The keyring is unchanged.
#[derive(Debug, thiserror::Error)]
pub(super) enum LockedOutError {
    #[error("{0}")]
    MissedSwitch(MissedPrimaryKeyChange),
    #[error(
        "this host already encrypts with key {0}, and other members refuse it: get the current key with \
         'fyrd keys export' on a host that took part in the rotation, and pipe it to 'fyrd keys recover'"
    )]
    AlreadyPrimary(Fingerprint),
    #[error("key {0} is already installed here: if it is the cluster's current key, run 'fyrd keys use {0}'")]
    AlreadyInstalled(Fingerprint),
}

pub(super) fn check_change(node: &Node, ring: &Keyring, change: &Change) -> Result<(), LockedOutError> {
    // A replacement that has begun must be able to finish: after a theft, the other key can be the attacker's.
    if ring.holds_back() {
        return Ok(());
    }

    match (change, node.missed_primary_key_change()) {
        (Change::Use(_) | Change::RemoveOthers, Some(missed)) => Err(LockedOutError::MissedSwitch(missed)),
        (Change::Install(key), Some(missed)) if key.fingerprint() == missed.key => {
            Err(LockedOutError::MissedSwitch(missed))
        }
        (Change::Install(key), _) if node.key_refused_by().is_some() => check_install(ring, key),
        _ => Ok(()),
    }
}

/// Replaces the keyring's advice to generate a new key, which no member would have.
fn check_install(ring: &Keyring, key: &Key) -> Result<(), LockedOutError> {
    match ring.clone().hold_by_hand(key.clone()) {
        Err(HoldError::Known(known)) if key == ring.primary() => Err(LockedOutError::AlreadyPrimary(known)),
        Err(HoldError::Known(known)) => Err(LockedOutError::AlreadyInstalled(known)),
        _ => Ok(()),
    }
}
