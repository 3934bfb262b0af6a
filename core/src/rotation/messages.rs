//! The messages between the leader of a rotation and its followers (docs/internals/protocol.md#a-key-for-chosen-hosts).
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key* and *order*.

use std::fmt;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};

use super::Context;

/// The maximum size of a [note](super::Command::Store) in bytes. It keeps the request below the default size
/// limit for queries.
pub const NOTE_MAX: usize = 512;

/// The prefix of an unencrypted refusal, which a member sends if it lacks the rotation's key. The reason
/// follows.
pub(super) const REFUSAL_PREFIX: &[u8] = b"no ";

/// The reasons with which a member refuses an order that it cannot decrypt: the first if it has no held-back
/// key, the second if it has a different one.
pub(super) const MISSING_KEY_REASONS: [&str; 2] =
    ["this agent has no new key", "the request is for a different key"];

/// A random value to which an encrypted message is bound, so that it cannot be replayed.
pub(super) type Challenge = [u8; 16];

/// The step name under which a [`Control`] order is authenticated.
pub(super) const CONTROL_STEP: &str = "control";

/// A step of an exclusive rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Install the new key as held back, so that key lists omit it.
    Install,
    /// Encrypt with the new key.
    Use,
    /// Remove all other keys.
    Remove,
}

impl Step {
    /// The name of the step in messages and requests.
    pub fn as_str(self) -> &'static str {
        match self {
            Step::Install => "install",
            Step::Use => "use",
            Step::Remove => "remove",
        }
    }

    /// Parses a name that [`Step::as_str`] returns.
    pub fn parse(name: &str) -> Option<Step> {
        let steps = [Step::Install, Step::Use, Step::Remove];
        steps.into_iter().find(|step| step.as_str() == name)
    }
}

/// The associated data of an encrypted rotation message. It prevents a replay for another step, host, cluster
/// or challenge.
#[derive(Clone, Copy, Debug)]
pub struct Binding<'a> {
    label: &'a [u8],
    step: &'a str,
    leader: &'a str,
    member: &'a str,
    challenge: &'a [u8],
}

impl<'a> Binding<'a> {
    /// Binds messages to a cluster's label, a step, the two hosts and a challenge.
    pub fn new(
        label: &'a [u8],
        step: &'a str,
        (leader, member): (&'a str, &'a str),
        challenge: &'a [u8],
    ) -> Self {
        Binding {
            label,
            step,
            leader,
            member,
            challenge,
        }
    }

    /// Encodes the associated data for a message of this kind, such as `key`, `order` or `done`.
    pub fn context(&self, kind: &str) -> Vec<u8> {
        let mut bytes = b"fyrd rotation\0".to_vec();
        let [kind, step, leader, member] = [kind, self.step, self.leader, self.member].map(str::as_bytes);
        for part in [kind, self.label, step, leader, member, self.challenge] {
            bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part);
        }
        bytes
    }
}

pub(super) fn generate_challenge(cx: &mut Context<'_>) -> Result<Challenge, String> {
    let random = (cx.random)()?;
    let mut challenge = Challenge::default();
    challenge[..random.len()].copy_from_slice(&random);
    Ok(challenge)
}

/// Encrypts `text` with the rotation's key, and authenticates `context` with it.
pub(super) fn encrypt(
    cx: &mut Context<'_>,
    key: &Key,
    context: &[u8],
    text: &str,
) -> Result<Vec<u8>, String> {
    let mut sealed = text.as_bytes().to_vec();
    Keyring::new(key.clone()).seal_datagram(&(cx.random)()?, context, &mut sealed);
    Ok(sealed)
}

/// Decrypts the output of [`encrypt`]. Returns `None` if the key or the context differs.
pub(super) fn decrypt(key: &Key, context: &[u8], sealed: &[u8]) -> Option<String> {
    let mut sealed = sealed.to_vec();
    let ring = Keyring::new(key.clone());
    let (text, _) = ring.open_datagram(context, &mut sealed, None).ok()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

/// A request from the leader that is not one of the three [`Step`]s. It is authenticated as [`CONTROL_STEP`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Control<'a> {
    /// Extend the rotation's lease.
    Renew,
    /// End the rotation's lease.
    Release,
    /// Store this text durably.
    Note(&'a str),
    /// The two steps that withdraw a held-back key. The number is the rotation id that holds the lease.
    StopUsing(u64),
    Withdraw(u64),
}

impl<'a> Control<'a> {
    pub fn parse(text: &'a str) -> Option<Control<'a>> {
        Some(match text.split_once(' ').unwrap_or((text, "")) {
            ("renew", _) => Control::Renew,
            ("release", _) => Control::Release,
            ("note", note) => Control::Note(note),
            ("revert", rotation) => Control::StopUsing(rotation.parse().ok()?),
            ("withdraw", rotation) => Control::Withdraw(rotation.parse().ok()?),
            _ => return None,
        })
    }
}

impl fmt::Display for Control<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Control::Renew => f.write_str("renew"),
            Control::Release => f.write_str("release"),
            Control::Note(note) => write!(f, "note {note}"),
            Control::StopUsing(rotation) => write!(f, "revert {rotation}"),
            Control::Withdraw(rotation) => write!(f, "withdraw {rotation}"),
        }
    }
}

/// A follower's reply: the text of a confirmation, or the message of a key response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// Success. Serf sends no status, and neither does the confirmation of a new key.
    Done(Option<Status>),
    /// Another rotation holds the lease, and sent its last request `idle` ago.
    Busy {
        leader: String,
        idle: Duration,
    },
    Failed(String),
}

/// The state that a follower reports with a successful reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Status {
    /// A random number that changes when the follower restarts.
    pub run_id: u64,
    pub has_held_back_key: bool,
    /// True if a restart would undo the last change of the keyring.
    pub is_unsaved: bool,
}

impl Reply {
    pub fn parse(text: &str) -> Reply {
        let done = || {
            let mut words = text.strip_prefix("ok run=")?.split(' ');
            Some(Reply::Done(Some(Status {
                run_id: words.next()?.parse().ok()?,
                has_held_back_key: words.clone().any(|word| word == "held"),
                is_unsaved: words.any(|word| word == "unsaved"),
            })))
        };
        let busy = || {
            let (idle, leader) = text.strip_prefix("busy idle_ms=")?.split_once(" leader=")?;
            Some(Reply::Busy {
                leader: leader.to_owned(),
                idle: Duration::from_millis(idle.parse().ok()?),
            })
        };

        match text {
            "" => Reply::Done(None),
            _ => done()
                .or_else(busy)
                .unwrap_or_else(|| Reply::Failed(text.to_owned())),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Done(None) => Ok(()),
            Reply::Done(Some(status)) => {
                let held = if status.has_held_back_key { " held" } else { "" };
                let unsaved = if status.is_unsaved { " unsaved" } else { "" };
                write!(f, "ok run={}{held}{unsaved}", status.run_id)
            }
            Reply::Busy { leader, idle } => write!(f, "busy idle_ms={} leader={leader}", idle.as_millis()),
            Reply::Failed(reason) => f.write_str(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_and_control_requests_round_trip() {
        let status = |holds_back, is_unsaved| {
            Reply::Done(Some(Status {
                run_id: 7,
                has_held_back_key: holds_back,
                is_unsaved,
            }))
        };
        let busy = Reply::Busy {
            leader: "web 1 leader=x".to_owned(),
            idle: Duration::from_millis(40),
        };
        let failed = Reply::Failed("ok run=out of space".to_owned());
        let statuses = [status(true, false), status(false, true), status(true, true)];

        for reply in [Reply::Done(None), busy, failed].into_iter().chain(statuses) {
            assert_eq!(Reply::parse(&reply.to_string()), reply);
        }

        for control in [
            Control::Renew,
            Control::Release,
            Control::Note("two words"),
            Control::StopUsing(u64::MAX),
            Control::Withdraw(1),
        ] {
            assert_eq!(Control::parse(&control.to_string()), Some(control));
        }
    }

    /// Members of all versions authenticate these bytes.
    #[test]
    fn each_field_of_the_associated_data_has_a_length_prefix() {
        let binding = Binding::new(b"blue", "use", ("a", "bc"), &[7, 8]);
        let expected = b"fyrd rotation\0\
            \0\0\0\0\0\0\0\x05order\0\0\0\0\0\0\0\x04blue\0\0\0\0\0\0\0\x03use\
            \0\0\0\0\0\0\0\x01a\0\0\0\0\0\0\0\x02bc\0\0\0\0\0\0\0\x02\x07\x08";
        assert_eq!(binding.context("order"), expected);
    }
}
