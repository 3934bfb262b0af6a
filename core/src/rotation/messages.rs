//! The messages between the leader of a rotation and its followers (docs/internals/protocol.md#a-key-for-chosen-hosts).

use std::fmt;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};

use super::Context;

/// The longest note in bytes. With it, a request stays below the default limit for queries.
pub const NOTE_MAX: usize = 512;

/// Begins an answer that is not sealed, because the member has no key to seal it with. A reason follows.
pub(super) const REFUSAL: &[u8] = b"no ";

/// The refusals of an order whose key the member does not have: if it holds no key back, and if it holds another one.
pub(super) const LACKS_KEY: [&str; 2] = ["this agent has no new key", "the request is for a different key"];

/// Begins the challenges of this version. The challenge is part of what a confirmation authenticates, so the leader
/// learns reliably which followers run an older release.
pub(super) const CHALLENGE_MARK: &[u8; 4] = b"fyr2";

pub(super) type Challenge = [u8; 16];

/// The context of orders that older releases do not know. Their text names the [`Control`].
pub(super) const CONTROL: &str = "control";

/// The text of the orders `use` and `remove`. It asks for a [`Reply::Done`] with a status.
pub(super) const WANTS_STATUS: &str = "status";

/// A step of an exclusive rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Install the new key, and hold it back.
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

    /// The step with this name.
    pub fn parse(name: &str) -> Option<Step> {
        let steps = [Step::Install, Step::Use, Step::Remove];
        steps.into_iter().find(|step| step.as_str() == name)
    }
}

/// What a sealed message is bound to. A recorded message fits no other step, host, cluster or challenge.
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

    /// The context to authenticate with a message of this kind.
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

pub(super) fn draw_challenge(cx: &mut Context<'_>) -> Result<Challenge, String> {
    let mut challenge = Challenge::default();
    let (mark, random) = challenge.split_at_mut(CHALLENGE_MARK.len());
    mark.copy_from_slice(CHALLENGE_MARK);
    random.copy_from_slice(&(cx.random)()?);
    Ok(challenge)
}

/// Seals a text with the key of a rotation.
pub(super) fn seal(cx: &mut Context<'_>, key: &Key, context: &[u8], text: &str) -> Result<Vec<u8>, String> {
    let mut sealed = text.as_bytes().to_vec();
    Keyring::new(key.clone()).seal_datagram(&(cx.random)()?, context, &mut sealed);
    Ok(sealed)
}

/// Opens a text that was sealed with the key of a rotation.
pub(super) fn open(key: &Key, context: &[u8], sealed: &[u8]) -> Option<String> {
    let mut sealed = sealed.to_vec();
    let ring = Keyring::new(key.clone());
    let (text, _) = ring.open_datagram(context, &mut sealed, None).ok()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

/// An order with the context [`CONTROL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Control<'a> {
    Renew,
    Release,
    Note(&'a str),
    /// The two steps of a withdrawal, with the identity under which it has claimed the ring.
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
    /// Serf and older releases send no status, and their leaders take none.
    Done(Option<Status>),
    /// Another rotation has the lease, and last used it this long ago.
    Busy {
        leader: String,
        idle: Duration,
    },
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Status {
    /// Random for each run of the follower.
    pub run: u64,
    pub holds_back: bool,
    /// True if a restart would undo the last change of the keyring.
    pub is_unsaved: bool,
}

impl Reply {
    pub fn parse(text: &str) -> Reply {
        let done = || {
            let mut words = text.strip_prefix("ok run=")?.split(' ');
            Some(Reply::Done(Some(Status {
                run: words.next()?.parse().ok()?,
                holds_back: words.clone().any(|word| word == "held"),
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
                let held = if status.holds_back { " held" } else { "" };
                let unsaved = if status.is_unsaved { " unsaved" } else { "" };
                write!(f, "ok run={}{held}{unsaved}", status.run)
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
    fn replies_and_orders_are_read_as_they_are_written() {
        let status = |holds_back, is_unsaved| {
            Reply::Done(Some(Status {
                run: 7,
                holds_back,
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

    /// Released versions authenticate these bytes.
    #[test]
    fn a_context_has_each_field_after_its_length() {
        let binding = Binding::new(b"blue", "use", ("a", "bc"), &[7, 8]);
        let expected = b"fyrd rotation\0\
            \0\0\0\0\0\0\0\x05order\0\0\0\0\0\0\0\x04blue\0\0\0\0\0\0\0\x03use\
            \0\0\0\0\0\0\0\x01a\0\0\0\0\0\0\0\x02bc\0\0\0\0\0\0\0\x02\x07\x08";
        assert_eq!(binding.context("order"), expected);
    }
}
