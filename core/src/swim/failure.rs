//! The reasons why an exchange over a stream fails. [`Cause`] is for decisions of the node, the text is for
//! users.

use std::fmt;

use crate::envelope::{Mismatch, Sealed, Unreadable};

/// The reason why an exchange over a stream has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The other host, or a firewall in front of it, refused the connection.
    Refused,
    /// No connection was established in time.
    Unanswered,
    /// The network says that there is no route to the host.
    Unreachable,
    /// The connection was established, but then nothing arrived in time.
    Stalled,
    /// The other side has reset an established connection.
    Reset,
    /// The peer closed the stream before its answer was complete.
    Closed,
    /// This host could not open the stream or send the message. For example, no descriptor or port is free, a
    /// rule of the system forbids it, or the message is too long.
    Local,
    /// The reply is malformed, is an error message, or does not match the request.
    Protocol,
    /// The answer cannot be decrypted.
    Encryption(Mismatch),
}

/// A failed exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The cause, on which the node bases its decisions.
    pub cause: Cause,
    /// The failure as text for users, for example `dial tcp 127.0.0.1:1: connect: connection refused`.
    pub text: String,
}

impl Failure {
    /// Makes a failure with this cause.
    pub fn new(cause: Cause, text: impl Into<String>) -> Self {
        Failure {
            cause,
            text: text.into(),
        }
    }

    /// Makes a failure for an invalid or unexpected reply.
    pub fn protocol(text: impl Into<String>) -> Self {
        Failure::new(Cause::Protocol, text)
    }

    /// Returns true if no connection was established. Then the failure tells nothing about which node is at
    /// the address.
    pub fn reached_nobody(&self) -> bool {
        match self.cause {
            Cause::Refused | Cause::Unanswered | Cause::Unreachable | Cause::Local => true,
            Cause::Stalled | Cause::Reset | Cause::Closed | Cause::Protocol | Cause::Encryption(_) => false,
        }
    }

    /// Returns true if a wrong key can cause this failure. A peer that cannot decrypt a request may reply with
    /// an error, or just close the connection.
    pub(crate) fn may_be_due_to_key(&self) -> bool {
        match self.cause {
            Cause::Reset | Cause::Closed => true,
            Cause::Encryption(mismatch) => mismatch != Mismatch::PeerIsPlain,
            Cause::Refused | Cause::Unanswered | Cause::Unreachable | Cause::Local => false,
            Cause::Stalled | Cause::Protocol => false,
        }
    }
}

impl From<Mismatch> for Failure {
    fn from(mismatch: Mismatch) -> Self {
        Failure::new(Cause::Encryption(mismatch), mismatch.to_string())
    }
}

impl From<Sealed> for Failure {
    fn from(sealed: Sealed) -> Self {
        match sealed {
            Sealed::Mismatch(mismatch) => mismatch.into(),
            other => Failure::protocol(other.to_string()),
        }
    }
}

impl From<Unreadable> for Failure {
    fn from(unreadable: Unreadable) -> Self {
        match unreadable {
            Unreadable::Encryption(mismatch) => mismatch.into(),
            other => Failure::protocol(other.to_string()),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
