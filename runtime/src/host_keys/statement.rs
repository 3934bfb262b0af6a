//! What one host tells all others about host keys (docs/internals/protocol.md#statements-about-host-keys).

use std::fmt;

use fyrd_keys::{HostId, Key, KnownHosts};
use rand::TryRng;
use rand::rngs::SysRng;

use crate::problem::Problem;

/// A statement, in the form in which hosts send it.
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
    /// The revocation with this ID no longer holds.
    Restore(u64),
    /// The confirmation with this ID came from a host that a rotation has left out.
    Void(u64),
    Grant(Grant),
}

/// Hosts that were offline during a rotation may fetch their recovery tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    /// The expiry, in seconds since 1970.
    pub until: u64,
    /// Derived from the new key of the rotation.
    pub proof: Key,
    /// Derived from the key that the hosts have.
    pub ticket: Key,
    /// The [abbreviated](Grant::abbreviate) keys of the hosts.
    pub hosts: Vec<u64>,
}

impl Grant {
    /// The first half of a host key's fingerprint.
    pub fn abbreviate(key: HostId) -> u64 {
        u64::from_str_radix(&key.fingerprint()[..16], 16).expect("a fingerprint has 32 hexadecimal digits")
    }
}

/// A statement as this host has stored it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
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
        let ([verb, id, subject], rest) = words(text)?;
        let claim = match (verb, rest) {
            ("confirms", _) => {
                let ([replaces], name) = words(rest).filter(|(_, name)| KnownHosts::can_list(name))?;
                Claim::Confirm {
                    name: name.to_owned(),
                    key: subject.parse().ok()?,
                    replaces: replaces.parse().ok()?,
                }
            }
            ("grants", _) => {
                let ([proof, ticket], hosts) = words(rest)?;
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

    /// True if the host with the key `by` replaces that key.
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

impl Entry {
    pub fn is_own(&self) -> bool {
        self.serial > 0
    }

    pub fn is_renewal(&self) -> bool {
        self.statement.is_renewal_by(self.by)
    }
}

/// Splits off the first words of a line. The rest may be a name with spaces.
pub(super) fn words<const N: usize>(line: &str) -> Option<([&str; N], &str)> {
    let mut words = [""; N];
    let mut rest = line.trim();
    for word in &mut words {
        let (first, tail) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        *word = Some(first).filter(|first| !first.is_empty())?;
        rest = tail.trim_start();
    }
    Some((words, rest))
}
