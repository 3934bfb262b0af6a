//! A stored keyring that the agent does not use: whether it is kept, and its description for the operator
//! (docs/internals/keyring.md#the-keys-at-startup).

use fyrd_keys::stored::StoredKeyring;
use tracing::{info, warn};

use crate::go;

#[derive(Clone)]
pub(super) struct UnusedKeyring {
    files: StoredKeyring,
    reason: Reason,
    is_error_logged: bool,
}

/// Why an agent with a key does not use its stored keyring.
#[derive(Clone)]
pub(super) enum Reason {
    /// It was stored under the key with this fingerprint, and the configured key does not decrypt it.
    OtherKey(String),
    KeyringFile,
    Damaged,
}

impl UnusedKeyring {
    pub fn new(files: StoredKeyring, reason: Reason) -> UnusedKeyring {
        UnusedKeyring {
            files,
            reason,
            is_error_logged: false,
        }
    }

    /// True if the keyring is deleted once the node has reached a member. One under another key is kept: hosts
    /// that all got the same wrong key reach each other too, and need their keyrings when that is reverted.
    pub fn is_obsolete(&self) -> bool {
        match self.reason {
            Reason::OtherKey(_) => false,
            Reason::KeyringFile | Reason::Damaged => true,
        }
    }

    /// Deletes the files, or returns the keyring if they remain. Blocks.
    pub fn delete(mut self) -> Option<UnusedKeyring> {
        let files = self.files.pattern();
        let Err(error) = self.files.delete() else {
            info!(target: "agent", "Deleted the unused stored keyring {files}");
            return None;
        };

        if !self.is_error_logged {
            self.is_error_logged = true;
            let reason = go::os_error(&error);
            warn!(target: "agent", "Failed to delete the unused stored keyring {files}: {reason}; retrying");
        }
        Some(self)
    }

    pub fn describe(&self) -> String {
        let reason = match &self.reason {
            Reason::OtherKey(fingerprint) => &format!("it was stored under the key {fingerprint}"),
            Reason::KeyringFile => "the keyring file takes precedence",
            Reason::Damaged => "both copies are damaged",
        };
        format!("{} is not used, because {reason}", self.files.pattern())
    }

    /// Also says how long the files are kept.
    pub fn describe_with_retention(&self) -> String {
        let retention = if self.is_obsolete() {
            "it will be deleted once this agent has reached another member"
        } else {
            "it is kept until the next key change overwrites it"
        };
        format!("{}; {retention}", self.describe())
    }
}
