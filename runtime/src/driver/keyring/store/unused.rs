//! Decides whether a stored keyring that the agent does not use is kept, and describes it for the operator
//! (docs/internals/keyring.md#the-keys-at-startup).

/// Why an agent with a key does not use its stored keyring.
pub(super) enum Unused {
    /// It was stored under the key with this fingerprint, and the configured key does not decrypt it.
    OtherKey(String),
    KeyringFile,
    Damaged,
}

impl Unused {
    /// True if the keyring is deleted once the node has reached a member. One under another key is kept: hosts
    /// that all got the same wrong key reach each other too, and need their keyrings when that is reverted.
    pub fn is_obsolete(&self) -> bool {
        match self {
            Unused::OtherKey(_) => false,
            Unused::KeyringFile | Unused::Damaged => true,
        }
    }

    pub fn describe(&self, files: &str) -> String {
        let reason = match self {
            Unused::OtherKey(fingerprint) => &format!("it was stored under the key {fingerprint}"),
            Unused::KeyringFile => "the keyring file takes precedence",
            Unused::Damaged => "both copies are damaged",
        };
        format!("{files} is not used, because {reason}")
    }

    /// Also says how long the files are kept.
    pub fn describe_with_retention(&self, files: &str) -> String {
        let retention = if self.is_obsolete() {
            "it will be deleted once this agent has reached another member"
        } else {
            "it is kept until the next key change overwrites it"
        };
        format!("{}; {retention}", self.describe(files))
    }
}
