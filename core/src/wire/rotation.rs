//! The fields of a key query that identify its rotation (docs/internals/protocol.md#the-identity-of-a-rotation). Serf
//! skips them.

use super::DecodeError;
use super::kind::serf as kind;
use crate::msgpack::{self, OmitEmpty, Plain, Reader, table};

table! {
    /// A [`KeyRequest`](super::KeyRequest) with these fields.
    #[derive(Clone, Copy, Default)]
    pub struct RotationRequest<'a>, "key request", kind::KEY_REQUEST {
        0 Key: Plain => pub key: &'a [u8],
        1 Leader: OmitEmpty<Plain> => pub leader: &'a str,
        /// The bits of a `ReportRequest`.
        4 Report: OmitEmpty<Plain> => pub report: u8,
        /// The random id of the rotation, which is never 0.
        2 Rotation: OmitEmpty<Plain> => pub rotation: u64,
        3 Term: OmitEmpty<Plain> => pub term: u8,
    }
}

/// A rotation's claim to be the only one that changes a member's keyring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub rotation: u64,
    pub leader: String,
    pub term: Term,
}

/// How long a claim lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Term {
    /// Until a rotation that excludes a stolen host takes precedence.
    Open = 0,
    /// No other rotation can take over, because keys are about to be removed.
    Firm = 1,
    /// Until this request has succeeded.
    Last = 2,
}

/// What a key query asks each member to [report](super::key_reports) besides Serf's fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReportRequest {
    pub holders: bool,
    /// True to leave out the holders that may run Serf.
    pub ignores_serf: bool,
    pub storage: bool,
}

impl ReportRequest {
    fn to_bits(self) -> u8 {
        u8::from(self.holders) | u8::from(self.ignores_serf) << 1 | u8::from(self.storage) << 2
    }

    fn from_bits(bits: u8) -> ReportRequest {
        ReportRequest {
            holders: bits & 1 != 0,
            ignores_serf: bits & 2 != 0,
            storage: bits & 4 != 0,
        }
    }
}

/// The fields of a key query that Serf skips.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extras {
    pub claim: Option<Claim>,
    pub report: ReportRequest,
}

impl<'a> RotationRequest<'a> {
    pub(crate) fn new(key: &'a [u8], extras: &'a Extras) -> RotationRequest<'a> {
        let claim = extras.claim.as_ref();
        RotationRequest {
            key,
            leader: claim.map_or_default(|claim| claim.leader.as_str()),
            report: extras.report.to_bits(),
            rotation: claim.map_or_default(|claim| claim.rotation),
            term: claim.map_or_default(|claim| claim.term as u8),
        }
    }

    /// Reads the payload of a key query. Its first byte is ignored, as in Serf.
    pub fn decode_payload(payload: &'a [u8]) -> Result<RotationRequest<'a>, DecodeError> {
        let empty = || DecodeError::new("key request", 0, msgpack::Fault::Empty);
        let (_, body) = payload.split_first().ok_or_else(empty)?;
        Ok(Reader::new(body).table()?)
    }

    pub(crate) fn extras(&self) -> Extras {
        Extras {
            claim: self.claim(),
            report: ReportRequest::from_bits(self.report),
        }
    }

    fn claim(&self) -> Option<Claim> {
        (self.rotation != 0).then(|| Claim {
            rotation: self.rotation,
            leader: self.leader.to_owned(),
            term: match self.term {
                0 => Term::Open,
                2 => Term::Last,
                _ => Term::Firm,
            },
        })
    }
}
