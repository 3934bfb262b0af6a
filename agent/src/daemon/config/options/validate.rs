//! Checks the merged options against their limits.

use std::time::Duration;

use super::entry::OptionKind;
use super::{Options, TABLE};
use fyrd_core::envelope::EncryptionStep;
use fyrd_runtime::problem::Problem;

impl Options {
    /// Checks each option, and returns all errors.
    pub(crate) fn validation_errors(&mut self) -> Vec<Problem> {
        let mut errors = Vec::new();
        for entry in TABLE {
            if let OptionKind::Bytes(place) = entry.kind {
                let key = entry.key;
                let limit = *place(self);
                if limit < 0 {
                    let text = format!("{key} is {limit}, must be a number of bytes, or 0 for the default");
                    errors.push(text.into());
                    continue;
                }
            }
            errors.extend((entry.validate)(self).err());
        }
        errors
    }

    /// The step of enabling encryption in a running cluster, as the two `encrypt_verify_*` options select it.
    pub fn encryption_step(&self) -> Result<EncryptionStep, Problem> {
        let is_on = |option: Option<bool>| option.unwrap_or(true);
        match (
            is_on(self.encrypt_verify_outgoing),
            is_on(self.encrypt_verify_incoming),
        ) {
            (false, false) => Ok(EncryptionStep::Decrypts),
            (true, false) => Ok(EncryptionStep::Encrypts),
            (true, true) => Ok(EncryptionStep::Done),
            (false, true) => Err(
                "encrypt_verify_outgoing is false, so encrypt_verify_incoming must be false too: \
                otherwise, members with these settings reject each other's messages"
                    .into(),
            ),
        }
    }

    /// Raises durations that are below their minimum. Calls `on_raised` with the name and new value of each.
    pub(crate) fn raise_durations_to_minimum(&mut self, mut on_raised: impl FnMut(&str, Duration)) {
        for entry in TABLE {
            if let OptionKind::Time(place) = entry.kind
                && (1..entry.min_duration.as_nanos()).contains(&place(self).as_nanos())
            {
                *place(self) = entry.min_duration;
                on_raised(&entry.name_in_warnings(), entry.min_duration);
            }
        }
    }
}

/// Converts a size limit to `usize`. `Options::validation_errors` has already rejected negative values. On 32 bits,
/// a larger limit becomes the size of the largest allocation, which leaves room to add to it.
pub fn limit_to_usize(limit: i64) -> usize {
    limit.clamp(0, isize::MAX as i64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_beyond_the_address_space_saturates() {
        assert!(limit_to_usize(4 << 30) >= i32::MAX as usize);
        assert_eq!(limit_to_usize(i64::MAX), isize::MAX as usize);
        assert_eq!(limit_to_usize(512), 512);
    }
}
