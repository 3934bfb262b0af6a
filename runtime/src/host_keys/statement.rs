//! The [statements](super) that hosts exchange about host keys, and their text format
//! (docs/internals/protocol.md#statements-about-host-keys).

use std::fmt;

use fyrd_keys::{HostId, Key, KnownHosts};
use rand::TryRng;
use rand::rngs::SysRng;

use crate::problem::Problem;

/// A statement about host keys, as it is sent to other hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Statement {
    /// A random number by which later statements refer to this one.
    pub id: u64,
    pub claim: Claim,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// A host has a new key. An operator has compared its fingerprint, or the host itself has renewed its key.
    Confirm {
        name: String,
        key: HostId,
        replaces: HostId,
    },
    /// A key is stolen.
    Revoke(HostId),
    /// Undoes the revocation with this ID.
    Restore(u64),
    /// Invalidates the confirmation with this ID, because a rotation has excluded its author.
    Void(u64),
    Grant(Grant),
}

/// Authorises hosts that were offline during a rotation to fetch their recovery tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    /// The expiry, in seconds since 1970. It is 0 in a [cancellation](Grant::cancellation).
    pub until: u64,
    /// Proves that the author knew the rotation's new key, from which it is derived.
    pub proof: Key,
    /// The credential for fetching a token, derived from the old cluster key that the hosts still have.
    pub ticket: Key,
    /// The [abbreviated](Grant::abbreviate) keys of the hosts.
    pub hosts: Vec<u64>,
}

impl Grant {
    /// The statement that cancels all grants with this ticket for one host. It has the form of an expired grant.
    pub fn cancellation(&self, host: u64) -> Grant {
        Grant {
            until: 0,
            proof: self.proof.clone(),
            ticket: self.ticket.clone(),
            hosts: vec![host],
        }
    }

    pub fn is_cancellation(&self) -> bool {
        self.until == 0
    }

    /// True if this is a cancellation that applies to this host of `grant`.
    pub fn cancels(&self, grant: &Grant, host: u64) -> bool {
        self.is_cancellation() && self.hosts.contains(&host) && self.ticket == grant.ticket
    }

    /// The first half of a host key's fingerprint.
    pub fn abbreviate(key: HostId) -> u64 {
        u64::from_str_radix(&key.fingerprint()[..16], 16).expect("a fingerprint has 32 hexadecimal digits")
    }
}

/// A statement as this host has stored it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredStatement {
    /// The day of receipt, by the local clock.
    pub day: String,
    /// The host key of the sender.
    pub by: HostId,
    /// The position among this host's own statements, counted from 1; 0 for those of other hosts.
    pub serial: u64,
    pub statement: Statement,
}

impl Statement {
    pub fn new(claim: Claim) -> Result<Statement, Problem> {
        let id = SysRng.try_next_u64().map_err(|error| error.to_string())?;
        Ok(Statement { id, claim })
    }

    pub fn parse(text: &str) -> Option<Statement> {
        let number = |text: &str| u64::from_str_radix(text, 16).ok();
        let ([verb, id, subject], rest) = split_fields(text)?;
        let claim = match (verb, rest) {
            ("confirms", _) => {
                let ([replaces], name) = split_fields(rest).filter(|(_, name)| KnownHosts::can_list(name))?;
                Claim::Confirm {
                    name: name.to_owned(),
                    key: subject.parse().ok()?,
                    replaces: replaces.parse().ok()?,
                }
            }
            ("grants", _) => {
                let ([proof, ticket], hosts) = split_fields(rest)?;
                Claim::Grant(Grant {
                    until: subject.parse().ok()?,
                    proof: proof.parse().ok()?,
                    ticket: ticket.parse().ok()?,
                    hosts: hosts.split_whitespace().map(number).collect::<Option<_>>()?,
                })
            }
            ("revokes", "") => Claim::Revoke(subject.parse().ok()?),
            ("restores", "") => Claim::Restore(number(subject)?),
            ("voids", "") => Claim::Void(number(subject)?),
            _ => return None,
        };
        Some(Statement {
            id: number(id)?,
            claim,
        })
    }

    /// True if this statement replaces `by`, the key of its own author.
    pub fn is_renewal_by(&self, by: HostId) -> bool {
        matches!(self.claim, Claim::Confirm { replaces, .. } if replaces == by)
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id;
        match &self.claim {
            Claim::Confirm { name, key, replaces } => write!(f, "confirms {id:016x} {key} {replaces} {name}"),
            Claim::Revoke(key) => write!(f, "revokes {id:016x} {key}"),
            Claim::Restore(other) => write!(f, "restores {id:016x} {other:016x}"),
            Claim::Void(other) => write!(f, "voids {id:016x} {other:016x}"),
            Claim::Grant(grant) => {
                let proof = grant.proof.to_text();
                let ticket = grant.ticket.to_text();
                write!(f, "grants {id:016x} {} {} {}", grant.until, *proof, *ticket)?;
                grant.hosts.iter().try_for_each(|host| write!(f, " {host:016x}"))
            }
        }
    }
}

impl StoredStatement {
    pub fn is_own(&self) -> bool {
        self.serial > 0
    }

    pub fn is_renewal(&self) -> bool {
        self.statement.is_renewal_by(self.by)
    }
}

/// Splits off the first words of a line. The rest may be a name with spaces.
pub(super) fn split_fields<const N: usize>(line: &str) -> Option<([&str; N], &str)> {
    let mut words = [""; N];
    let mut rest = line.trim();
    for word in &mut words {
        let (first, tail) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        *word = Some(first).filter(|first| !first.is_empty())?;
        rest = tail.trim_start();
    }
    Some((words, rest))
}
