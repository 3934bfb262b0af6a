//! Changes the keys of the whole cluster by internal queries (docs/internals/protocol.md#b10-internal-queries).
//!
//! The driver owns the keyring. This layer asks it to apply each operation ([`Effect::Keyring`]), and sends
//! the result to the member that sent the query.
//!
//! See [`crate::serf::keys`] for the term *held-back key*.

use tracing::{error, info, warn};
use zeroize::Zeroizing;

use super::Keys;
use crate::serf::context::Context;
use crate::serf::keyring::{
    self, AbsentHolders, INTERNAL_PREFIX, KeyBytes, KeyOp, KeyRestriction, KeyringResult, Storage,
};
use crate::serf::members::MemberList;
use crate::serf::responses::OpenQuery;
use crate::serf::types::{Effect, KeyringId, Outgoing, QueryParams};
use crate::wire::KeyResponse;
use crate::wire::key_reports::{WireHolder, WireKeyReport};
use crate::wire::rotation::{Extras, RotationRequest};

/// The number of queries of other nodes that may wait for an answer at the same time.
pub const MAX_OPEN_QUERIES: usize = 4096;

/// The minimum encoded size of a key in a listing, so that the first estimate of how many keys fit is never
/// too low.
const MIN_LISTED_KEY_BYTES: usize = 25;

impl Keys {
    /// Builds the query that asks every member to apply a keyring operation.
    pub fn query_params(op: KeyOp, key: &KeyBytes, extras: &Extras) -> QueryParams {
        let mut payload = Zeroizing::new(Vec::with_capacity(512));
        RotationRequest::new(&key.0, extras).encode(&mut payload);
        QueryParams {
            name: format!("{INTERNAL_PREFIX}{}", op.query_name()),
            payload: payload.to_vec(),
            ..QueryParams::default()
        }
    }

    /// Answers a key command with an error, so that `keys list` shows which hosts still accept plaintext.
    pub fn refuse_while_accepting_plaintext(cx: &mut Context, members: &MemberList, open: &OpenQuery) {
        let refusal = KeyResponse {
            message: keyring::NOT_FULLY_ENCRYPTED,
            ..KeyResponse::default()
        };
        cx.log_refusal(format_args!(
            "a key command, because encrypt_verify_incoming is false"
        ));
        // This fails only if the query's sender is not a member.
        let _ = open.respond(cx, members, &keyring::encode_response(refusal));
    }

    /// Asks the driver to apply the operation of a key query, which a peer or this node itself has sent.
    pub fn handle_query(&mut self, cx: &mut Context, op: KeyOp, payload: &[u8], open: OpenQuery) {
        if self.pending_queries.len() >= MAX_OPEN_QUERIES {
            cx.log_refusal(format_args!("a key query: {MAX_OPEN_QUERIES} are already open"));
            return;
        }
        match RotationRequest::decode_payload(payload) {
            Ok(request) => {
                let key = KeyBytes(Zeroizing::new(request.key.to_vec()));
                let id = KeyringId(open.key);
                self.pending_queries
                    .insert(open.key, (op, open, request.extras()));
                cx.emit(Outgoing::Keys(Effect::Keyring { id, op, key }));
            }
            Err(error) => cx.log_refusal(format_args!("a key query: {error}")),
        }
    }

    /// Answers a key query with the result of its operation. Returns the encoded response if it was sent.
    pub fn respond(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        id: KeyringId,
        result: &KeyringResult,
        remark: &str,
        storage: Option<Storage>,
    ) -> Option<Zeroizing<Vec<u8>>> {
        let (op, open, extras) = self.pending_queries.remove(&id.0)?;
        // A rotation that waits for another member repeats its listing every few seconds, so that is not
        // logged.
        if extras.claim.is_none() || op != KeyOp::List {
            info!(target: "serf", "Received {} query", op.query_name());
            if let Err(reason) = result {
                error!(target: "serf", "Failed to {}: {reason}", op.description());
            }
        }

        let keys: &[Zeroizing<String>] = result.as_ref().map_or(&[], |list| &list.0);
        let room = cx.config.query_response_size_limit / MIN_LISTED_KEY_BYTES;
        let mut shown = if open.accepts_streams {
            keys.len()
        } else {
            keys.len().min(room)
        };

        let absent = if extras.report.holders {
            members.key_holder_report(cx, extras.report.ignores_serf)
        } else {
            AbsentHolders::default()
        };
        let named = absent.named.iter();
        let report = WireKeyReport {
            absent_count: absent.count as u64,
            holders: named
                .map(|(name, ltime)| WireHolder { name, ltime: *ltime })
                .collect(),
            storage: storage.map_or_default(|storage| storage as u8),
        };

        loop {
            let truncated = format!(
                "truncated key list response, showing first {shown} of {} keys",
                keys.len()
            );
            let response = KeyResponse {
                result: result.is_ok(),
                message: match result {
                    Err(reason) => reason,
                    Ok(_) if shown < keys.len() => &truncated,
                    Ok(_) => remark,
                },
                keys: keys.iter().take(shown).map(|key| key.as_str()).collect(),
                // A listing omits held-back keys, so its first key may not be the primary.
                primary_key: match keys.first() {
                    Some(key) if cx.key_restriction == KeyRestriction::Unrestricted => key,
                    _ => "",
                },
            };

            let answer = keyring::encode_response_with_report(response, report.clone());
            match open.respond(cx, members, &answer) {
                Ok(()) => return Some(answer),
                // Drops keys from the end until the answer fits. The message says that keys are missing.
                Err(_) if shown > 1 => shown -= 1,
                Err(reason) => {
                    warn!(target: "serf", "{reason}");
                    return None;
                }
            }
        }
    }

    pub fn pending_query_count(&self) -> usize {
        self.pending_queries.len()
    }
}
