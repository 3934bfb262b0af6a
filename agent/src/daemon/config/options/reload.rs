//! Compares the running options with new ones, and applies those that a reload can change.

use std::hash::BuildHasher;
use std::mem::take;

use super::entry::{Entry, OptionKind};
use super::{Options, TABLE};

impl Options {
    /// Takes the values of `new` for all options that a reload can change.
    pub fn reload(&mut self, mut new: Options) {
        for entry in TABLE.iter().filter(|entry| entry.is_reloadable) {
            entry.kind.swap(self, &mut new);
        }
    }

    /// The keys of the options that differ in `new` but need a restart to change. Remove the secrets from
    /// `self` and `new` first; [`Options::secret_hashes`] detects changes in those.
    pub(crate) fn changes_needing_restart(&self, new: &Options) -> Vec<&'static str> {
        self.differing_keys(new, |entry| !entry.is_reloadable)
    }

    /// The keys of the reloadable options that differ in `new`.
    pub(crate) fn reloadable_changes(&self, new: &Options) -> Vec<&'static str> {
        self.differing_keys(new, |entry| entry.is_reloadable)
    }

    /// The keys of the options that differ in `new`, among the table rows that `filter` accepts.
    pub(crate) fn differing_keys(
        &self,
        new: &Options,
        filter: impl Fn(&&Entry) -> bool,
    ) -> Vec<&'static str> {
        let differs = TABLE.iter().filter(filter).filter(|entry| {
            let mut changed = self.clone();
            let mut new = new.clone();
            entry.kind.swap(&mut changed, &mut new);
            changed != *self
        });
        differs.map(|entry| entry.key).collect()
    }

    /// A hash of each secret. By comparing hashes, a reload sees whether a secret has changed.
    pub(crate) fn secret_hashes(&self, hasher: &impl BuildHasher) -> Vec<(&'static str, u64)> {
        let mut options = self.clone();
        let secrets = TABLE.iter().filter_map(|entry| match entry.kind {
            OptionKind::Secret(place) => Some((entry.key, hasher.hash_one(place(&mut options).expose()))),
            _ => None,
        });
        secrets.collect()
    }

    /// These options without secrets.
    pub(crate) fn without_secrets(mut self) -> Options {
        for entry in TABLE {
            if let OptionKind::Secret(place) = entry.kind {
                take(place(&mut self));
            }
        }
        self
    }

    /// True if a secret option, such as `encrypt_key` or `rpc_auth`, is set.
    pub(crate) fn has_secrets(&self) -> bool {
        *self != self.clone().without_secrets()
    }
}
