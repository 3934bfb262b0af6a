//! Chooses the keys of a rotation from the command's options and the keys that members hold.

use std::time::Duration;

use fyrd_keys::{Cipher, Key};
use rand::TryRng;
use zeroize::Zeroizing;

use super::offline;
use crate::cli::Failure;
use crate::cli::flags::Flags;
use crate::cli::keygen::cipher_from_flags;
use crate::cli::keys::progress;
use crate::cli::keys::survey::{Survey, display_name};
use fyrd_core::rotation::REJOIN_WAIT;
use fyrd_runtime::problem::Problem;

/// The options of a rotation, from the command line.
pub struct Options {
    /// The new key or its fingerprint. Without it, a key is generated.
    pub new: Option<Zeroizing<String>>,
    /// The old keys or their fingerprints. The user must name them if members hold several keys.
    pub old: Vec<Zeroizing<String>>,
    /// The cipher of the new key.
    pub cipher: Option<Cipher>,
    /// Prints the new key at the end.
    pub print_key: bool,
    /// The value of `-timeout`, if it is given.
    pub timeout: Option<Duration>,
    /// The value of `-offline`: how long failed members may still fetch the new key when they return.
    pub offline: Option<Duration>,
    /// Goes on without the members that have left and stay off.
    pub skip_left: bool,
}

impl Options {
    pub fn from_flags(flags: &Flags, new: Option<Zeroizing<String>>) -> Result<Options, Failure> {
        let cipher = cipher_from_flags(flags)?;
        if cipher.is_some() && new.is_some() {
            return Err(Failure::error(
                "Error: -cipher applies only to a generated key; omit either -cipher or the key".to_owned(),
            ));
        }
        Ok(Options {
            new,
            old: flags.list("old").into_iter().map(Zeroizing::new).collect(),
            cipher,
            print_key: flags.is_set("print"),
            timeout: progress::explicit_timeout(flags),
            offline: offline::duration_from_flags(flags)?,
            skip_left: flags.is_set("skip-left"),
        })
    }

    /// How long each step waits for missing members.
    pub fn step_timeout(&self) -> Duration {
        self.timeout.unwrap_or(progress::DEFAULT_TIMEOUT)
    }

    /// How long to wait for a member that has just left; `None` if the step timeout applies. It does with
    /// `-offline`: in such a fleet, another host is likely to fail during a long wait, which stops the rotation.
    pub fn rejoin_wait(&self) -> Option<Duration> {
        (self.timeout.is_none() && self.offline.is_none()).then_some(REJOIN_WAIT)
    }
}

/// The key that a rotation installs, and the keys that it removes and keeps.
pub(super) struct RotationKeys {
    pub new: Key,
    /// The keys to remove at the end.
    pub old: Vec<Key>,
    /// The key to roll back to if the switch fails. It is set only if there is exactly one key besides the
    /// new one, and all members hold it.
    pub rollback_key: Option<Key>,
}

/// Determines the new key and the keys to remove. Fails if the options leave that ambiguous.
pub(super) fn choose_keys(survey: &Survey, options: &Options) -> Result<RotationKeys, Problem> {
    let known: Vec<&Key> = survey
        .keys
        .iter()
        .filter_map(|listed| listed.key.as_ref())
        .collect();
    if known.len() != survey.keys.len() {
        return Err("members have a key of an unknown type; use a newer version of fyrd".into());
    }

    let new = match (&options.new, known.as_slice()) {
        (Some(word), _) => survey.resolve_key(word)?,
        (None, [only]) => generate(options.cipher, only.cipher())?,
        (None, several) => {
            let names: Vec<String> = several.iter().map(|key| display_name(key)).collect();
            return Err(format!(
                "members have {} keys, {}, possibly from an unfinished rotation: specify the key to keep (or \
                 its fingerprint), or remove the others first",
                names.len(),
                names.join(" and ")
            )
            .into());
        }
    };

    let others: Vec<Key> = known.into_iter().filter(|key| **key != new).cloned().collect();
    let old = if options.old.is_empty() {
        if others.len() > 1 {
            let names: Vec<String> = others.iter().map(display_name).collect();
            return Err(format!(
                "members have {} other keys, {}: specify which to remove with -old",
                names.len(),
                names.join(" and ")
            )
            .into());
        }
        others.clone()
    } else {
        let found: Result<Vec<Key>, _> = options.old.iter().map(|word| survey.resolve_key(word)).collect();
        let found = found?;
        let not_held = found.iter().find(|key| survey.holder_count(key) == 0);
        // An `-old` key that no member has is probably a typo, unless `-old` covers all other installed keys.
        // Then an earlier run has removed it.
        if let Some(key) = not_held
            && others.iter().any(|other| !found.contains(other))
        {
            let names: Vec<String> = others.iter().map(display_name).collect();
            return Err(format!(
                "no member has {}, the key given with -old; members have {}",
                display_name(key),
                names.join(" and ")
            )
            .into());
        }
        found
    };
    if old.contains(&new) {
        return Err(format!("{} cannot be both the new key and an old one", display_name(&new)).into());
    }

    let fallback = match others.as_slice() {
        [only] if survey.all_members_hold_key(only) => Some(only.clone()),
        _ => None,
    };
    Ok(RotationKeys {
        new,
        old,
        rollback_key: fallback,
    })
}

/// Generates a key. If the user names no cipher, the key is for AES-256-GCM, which Serf's agents understand. If the
/// cluster already uses ChaCha20-Poly1305, it keeps that cipher.
fn generate(requested_cipher: Option<Cipher>, current_cipher: Cipher) -> Result<Key, Problem> {
    let cipher = requested_cipher.unwrap_or(match current_cipher {
        Cipher::ChaCha20Poly1305 => Cipher::ChaCha20Poly1305,
        _ => Cipher::Aes256Gcm,
    });
    Key::generate(cipher, |bytes| rand::rngs::SysRng.try_fill_bytes(bytes))
        .map_err(|error| format!("reading random data: {error}").into())
}

#[cfg(test)]
pub mod tests {
    use super::super::super::survey::tests::{K1, K2, K3, survey};
    use super::*;

    pub fn options(new: Option<&str>, old: &[&str]) -> Options {
        let owned = |text: &&str| Zeroizing::new((*text).to_owned());
        Options {
            new: new.as_ref().map(owned),
            old: old.iter().map(owned).collect(),
            cipher: None,
            print_key: false,
            offline: None,
            skip_left: false,
            timeout: None,
        }
    }

    pub fn parse_keys(texts: &[&str]) -> Vec<Key> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn rotation_keys_are_chosen_from_the_flags_and_the_installed_keys() {
        let one = [(K1, 3)];
        let two = [(K1, 3), (K2, 3)];
        let three = [(K1, 3), (K2, 3), (K3, 3)];
        #[rustfmt::skip]
        let table = [
            (&one[..], options(Some(K2), &[]), Ok((&[K1][..], Some(K1)))),
            (&two, options(Some(K2), &[]), Ok((&[K1], Some(K1)))),
            (&[(K2, 3)], options(Some(K2), &[]), Ok((&[], None))),
            (&[(K1, 2), (K2, 3)], options(Some(K2), &[]), Ok((&[K1], None))),
            (&three, options(Some(K2), &[K1, K3]), Ok((&[K1, K3], None))),
            (&two, options(None, &[]), Err("specify the key to keep")),
            (&three, options(Some(K2), &[]), Err("specify which to remove with -old")),
            (&two, options(Some(K2), &[K2]), Err("cannot be both")),
            (&two, options(Some(K2), &[K3]), Err("no member has")),
            (&[(K2, 3)], options(Some(K2), &[K1]), Ok((&[K1], None))),
            (&[("rot13:AAAA", 3)], options(Some(K2), &[]), Err("of an unknown type")),
        ];

        for (held, options, expected) in table {
            match (choose_keys(&survey(held, 3, &[]), &options), expected) {
                (Ok(choice), Ok((old, fallback))) => {
                    assert_eq!(choice.new, K2.parse().unwrap());
                    assert_eq!(choice.old, parse_keys(old));
                    assert_eq!(choice.rollback_key, fallback.map(|key| key.parse().unwrap()));
                }
                (Err(problem), Err(part)) => assert!(problem.to_string().contains(part), "{problem}"),
                (found, expected) => panic!("{:?} instead of {expected:?}", found.err()),
            }
        }
    }

    #[test]
    fn a_key_is_generated_when_none_is_given() {
        for (held, cipher, expected) in [
            (K2, None, Cipher::Aes256Gcm),
            (K3, None, Cipher::ChaCha20Poly1305),
            (K1, Some(Cipher::ChaCha20Poly1305), Cipher::ChaCha20Poly1305),
            (K3, Some(Cipher::Aes256Gcm), Cipher::Aes256Gcm),
        ] {
            let options = Options {
                cipher,
                ..options(None, &[])
            };
            let choice =
                choose_keys(&survey(&[(held, 3)], 3, &[]), &options).unwrap_or_else(|text| panic!("{text}"));
            assert_eq!((choice.new.cipher(), choice.old), (expected, parse_keys(&[held])));
        }
    }
}
