//! Merges the options of several sources by Serf's rules. Empty, zero and `false` mean "not set", so a later
//! source cannot reset an option.

use super::entry::OptionKind;
use super::parse::parse_key;
use super::{Options, TABLE};
use crate::secret::Secret;

impl Options {
    /// Merges the options `over` into these options. Values that are set in `over` replace the values here.
    pub fn merge(&mut self, mut over: Options) {
        let over = &mut over;
        for entry in TABLE {
            let is_set = match &entry.kind {
                OptionKind::Text(place) => !place(over).is_empty(),
                OptionKind::Secret(place) => !place(over).is_empty(),
                OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
                    *place(over) != 0
                }
                OptionKind::Switch(place) => *place(over),
                OptionKind::Choice(place) => place(over).is_some(),
                OptionKind::Time(place) => !place(over).is_zero(),
                OptionKind::List(place) | OptionKind::Definitions(place) => {
                    place(self).append(place(over));
                    false
                }
                OptionKind::Tags(place) => {
                    place(self).append(place(over));
                    false
                }
                OptionKind::Source | OptionKind::Ignored => false,
            };

            if is_set {
                entry.kind.swap(self, over);
            }
        }
        self.embedded_settings
            .extend(std::mem::take(&mut over.embedded_settings));
        self.turned_off.append(&mut over.turned_off);
    }

    /// Merges the environment and the flags into the options from files. A key file takes precedence over a key in the
    /// environment, because other programs can see the environment of the agent's process.
    pub fn merge_env_and_flags(&mut self, mut environment: Options, flags: &Options) {
        let named = [&*self, &environment, flags];
        if named.iter().any(|source| !source.encrypt_key_file.is_empty()) {
            environment.encrypt_key = Secret::default();
        }
        self.merge(environment);
        self.merge(flags.clone());
    }

    /// True if one of the [`ENCRYPTION_KEY_OPTIONS`](super::ENCRYPTION_KEY_OPTIONS) is set.
    pub fn has_key(&self) -> bool {
        !(self.encrypt_key.is_empty() && self.encrypt_key_file.is_empty() && self.keyring_file.is_empty())
    }

    /// True if the options name a snapshot, or turn the default one off.
    pub fn has_snapshot_setting(&self) -> bool {
        !self.snapshot_path.is_empty() || self.turned_off.contains("snapshot_path")
    }

    /// True if the agent keeps a snapshot: a configured one, or the default one of an agent with a key.
    pub fn wants_snapshot(&self) -> bool {
        !self.snapshot_path.is_empty() || self.has_key() && !self.has_snapshot_setting()
    }

    /// A warning if the environment and the files set different encryption keys. The environment's key wins.
    pub fn key_mismatch_warning(&self, environment: &Options, flags: &Options) -> Option<String> {
        let own = &self.encrypt_key;
        let other = &environment.encrypt_key;
        let has_file = [self, environment, flags]
            .iter()
            .any(|source| !source.encrypt_key_file.is_empty());
        if has_file || own.is_empty() || other.is_empty() || !flags.encrypt_key.is_empty() {
            return None;
        }

        let name = |secret: &Secret| match parse_key(secret) {
            Ok(key) => key.fingerprint().to_string(),
            Err(_) => "invalid".to_owned(),
        };
        let own = name(own);
        let other = name(other);
        (own != other).then(|| {
            format!(
                "Warning: FYRD_ENCRYPT_KEY ({other}) differs from encrypt_key in the configuration ({own}); \
                 using FYRD_ENCRYPT_KEY"
            )
        })
    }
}
