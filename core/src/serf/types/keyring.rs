//! Keyring operations: their types, how they change one keyring, and their combined result for the cluster.
//!
//! A key is *held back* while a rotation excludes a stolen host: the node has the key, but must not reveal
//! it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use fyrd_keys::{Fingerprint, Key, Keyring, RingError};
use zeroize::Zeroizing;

use crate::wire::ext::Request;
use crate::wire::key_reports::WireKeyReport;
use crate::wire::{KeyResponse, SerfMessage};

/// The name prefix of Serf's internal queries. Users never see these queries.
pub const INTERNAL_PREFIX: &str = "_serf_";

/// Whether this node must block key requests and responses, and why: it holds a new key back from a stolen
/// host, or it still accepts plaintext.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeyRestriction {
    /// Key messages are allowed.
    #[default]
    Unrestricted,
    /// A key is held back, and an older key is still the primary.
    SecondaryHeldBack,
    /// The primary key is held back.
    PrimaryHeldBack,
    /// Encryption is still being enabled, so any host can send a request and read the response.
    AcceptsPlaintext,
}

impl KeyRestriction {
    pub fn for_keyring(ring: Option<&Keyring>) -> KeyRestriction {
        match ring.filter(|ring| ring.holds_back()) {
            None => KeyRestriction::Unrestricted,
            Some(ring) if ring.is_held(ring.primary()) => KeyRestriction::PrimaryHeldBack,
            Some(_) => KeyRestriction::SecondaryHeldBack,
        }
    }

    /// Returns true if this node must not forward a Serf message, even one nested in relay messages.
    ///
    /// Forwarding re-encrypts a message. So a request from a node that has only an old key would reach
    /// members that have only the new one, and their responses would leak back.
    pub fn blocks(self, mut message: &[u8]) -> bool {
        if self == KeyRestriction::Unrestricted {
            return false;
        }
        loop {
            match SerfMessage::decode(message) {
                Ok(SerfMessage::Relay(relay)) => message = relay.inner,
                Ok(SerfMessage::Query(query)) => return self.blocks_query(query.name, query.payload),
                Ok(SerfMessage::QueryResponse(response)) => {
                    let answer = SerfMessage::decode(response.payload);
                    return matches!(answer, Ok(SerfMessage::KeyResponse(_)));
                }
                _ => return false,
            }
        }
    }

    /// Returns true if the query is a key message that this restriction blocks.
    pub fn blocks_query(self, name: &str, payload: &[u8]) -> bool {
        match (name.strip_prefix(INTERNAL_PREFIX), Request::decode(payload)) {
            (Some("ping"), Some(Request::Challenge | Request::Key(_) | Request::Step(_)))
                if self == KeyRestriction::AcceptsPlaintext =>
            {
                true
            }
            // These are allowed while the older key is the primary, because their sender has that key anyway.
            // The later steps of a rotation are authenticated by its new key, so members without it ignore
            // them.
            (Some("ping"), Some(Request::Challenge | Request::Key(_))) => {
                self == KeyRestriction::PrimaryHeldBack
            }
            (Some("ping"), Some(Request::HostKeys(_))) => true,
            (internal, _) => internal.and_then(KeyOp::from_query_name).is_some(),
        }
    }
}

/// An operation on the keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyOp {
    /// Add a key, so that packets encrypted with it can be decrypted.
    Install,
    /// Make a key the primary: packets are encrypted with it from then on.
    Use,
    /// Remove a key.
    Remove,
    /// List all keys.
    List,
}

impl KeyOp {
    /// The name of the internal query for this operation, without its prefix.
    pub(crate) fn query_name(self) -> &'static str {
        match self {
            KeyOp::Install => "install-key",
            KeyOp::Use => "use-key",
            KeyOp::Remove => "remove-key",
            KeyOp::List => "list-keys",
        }
    }

    /// A description of the operation for log messages.
    pub(in crate::serf) fn description(self) -> &'static str {
        match self {
            KeyOp::Install => "install key",
            KeyOp::Use => "change primary key",
            KeyOp::Remove => "remove key",
            KeyOp::List => "list keys",
        }
    }

    pub(in crate::serf) fn from_query_name(name: &str) -> Option<Self> {
        [KeyOp::Install, KeyOp::Use, KeyOp::Remove, KeyOp::List]
            .into_iter()
            .find(|op| op.query_name() == name)
    }
}

/// A key in its wire format. It is zeroized when dropped, and `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct KeyBytes(pub Zeroizing<Vec<u8>>);

impl std::fmt::Debug for KeyBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyBytes([hidden])")
    }
}

/// A key as text. It is zeroized when dropped, and `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyText(pub Zeroizing<String>);

impl KeyText {
    pub(crate) fn new(text: &str) -> KeyText {
        KeyText(Zeroizing::new(text.to_owned()))
    }
}

impl Ord for KeyText {
    fn cmp(&self, other: &KeyText) -> std::cmp::Ordering {
        self.0.as_str().cmp(other.0.as_str())
    }
}

impl PartialOrd for KeyText {
    fn partial_cmp(&self, other: &KeyText) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl std::fmt::Debug for KeyText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyText([hidden])")
    }
}

/// The keys of a ring as text, the primary first. `Debug` does not show them.
#[derive(Clone, Default)]
pub struct KeyList(pub Vec<Zeroizing<String>>);

impl std::fmt::Debug for KeyList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KeyList({} keys)", self.0.len())
    }
}

/// The result of a keyring operation: the keys for a listing, an empty list for other operations, or an error
/// message.
pub type KeyringResult = Result<KeyList, String>;

/// The answers of all members to a key operation.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KeyReport {
    /// The number of members when the operation began.
    pub nodes: usize,
    /// The number of members that answered.
    pub responses: usize,
    /// The number of members that answered with a failure.
    pub errors: usize,
    /// The error message or remark of each member that sent one, by member name.
    pub messages: BTreeMap<String, String>,
    /// For each key, the number of members that have it. Only a listing fills this.
    pub keys: BTreeMap<KeyText, usize>,
    /// For each key, the number of members that have it as their primary. Only a listing fills this.
    pub primary_keys: BTreeMap<KeyText, usize>,
    /// The further details in the answer of each member, by member name.
    pub answers: BTreeMap<String, KeyAnswer>,
}

/// The details of one member's answer to a key operation.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct KeyAnswer {
    /// True if the member has refused.
    pub is_refusal: bool,
    /// The member's primary key. Only a listing has it.
    pub primary: Option<Fingerprint>,
    /// What a restart does to the member's keys, if it has said so.
    pub storage: Option<Storage>,
    /// The hosts that the member has seen alive under its primary key, and that are gone.
    pub absent: AbsentHolders,
}

/// Whether a member's keyring survives a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Storage {
    /// It does.
    #[default]
    Durable = 1,
    /// It does not, because of the member's configuration. A key change warns about that.
    Volatile = 2,
    /// The member's disk fails or is full. That blocks a key change.
    Failing = 3,
}

/// The [key holders](crate::serf::memory::KeyHolder) that a new primary key would lock out.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct AbsentHolders {
    /// Their number.
    pub count: usize,
    /// The names of some or all, each with the Lamport time of the host's last intent.
    pub named: Vec<(String, u64)>,
}

impl KeyAnswer {
    fn decode(response: &KeyResponse<'_>, payload: &[u8]) -> KeyAnswer {
        let report = WireKeyReport::of(payload);
        let holders = report.holders.iter();
        KeyAnswer {
            is_refusal: !response.result,
            primary: Key::parse(response.primary_key).ok().map(|key| key.fingerprint()),
            storage: [Storage::Durable, Storage::Volatile, Storage::Failing]
                .into_iter()
                .find(|storage| *storage as u8 == report.storage),
            absent: AbsentHolders {
                count: usize::try_from(report.absent_count).unwrap_or(usize::MAX),
                named: holders
                    .map(|holder| (holder.name.to_owned(), holder.ltime))
                    .collect(),
            },
        }
    }
}

impl KeyReport {
    /// Adds a member's response to the report. Returns true if all members have responded.
    pub(crate) fn add_response(&mut self, from: &str, payload: &[u8]) -> bool {
        self.responses += 1;
        let Ok(SerfMessage::KeyResponse(response)) = SerfMessage::decode(payload) else {
            self.errors += 1;
            let message = "Invalid key query response type".to_owned();
            self.messages.insert(from.to_owned(), message);
            self.answers.entry(from.to_owned()).or_default().is_refusal = true;
            return self.responses >= self.nodes;
        };

        self.errors += usize::from(!response.result);
        self.answers
            .insert(from.to_owned(), KeyAnswer::decode(&response, payload));
        if !response.message.is_empty() || !response.result {
            self.messages.insert(from.to_owned(), response.message.to_owned());
        }

        for key in &response.keys {
            *self.keys.entry(KeyText::new(key)).or_default() += 1;
        }
        if !response.primary_key.is_empty() {
            *self
                .primary_keys
                .entry(KeyText::new(response.primary_key))
                .or_default() += 1;
        }
        self.responses >= self.nodes
    }
}

/// The error with which a member refuses key changes while it holds a key back.
pub const HELD_BACK: &str = "This agent is holding back a key, so its keys can only be changed on its own host (fyrd \
    keys -here). Finish that rotation, or withdraw the key: see 'fyrd keys list'";

/// The error with which a member refuses key commands while it still accepts plaintext.
pub(crate) const NOT_FULLY_ENCRYPTED: &str =
    "Encryption is not fully enabled: encrypt_verify_incoming is false on this agent";

/// The prefix of the message in a key listing from a member that holds keys back. Their fingerprints follow.
pub const HOLDS_BACK: &str = "holds back";

/// Applies an operation to a keyring. The error messages are Serf's.
pub fn apply(ring: Option<&mut Keyring>, op: KeyOp, key: &KeyBytes) -> KeyringResult {
    let Some(ring) = ring else {
        return Err(match op {
            KeyOp::List => "Keyring is empty (encryption not enabled)",
            _ => "No keyring to modify (encryption not enabled)",
        }
        .to_owned());
    };

    if op == KeyOp::List {
        return Ok(KeyList(ring.told().map(Key::to_text).collect()));
    }
    if ring.holds_back() {
        return Err(HELD_BACK.to_owned());
    }

    let changed = match (op, Key::from_wire(&key.0)) {
        (KeyOp::Install, Ok(key)) => ring.install(key).map(drop),
        (KeyOp::Use, Ok(key)) => ring.use_key(&key),
        (KeyOp::Remove, Ok(key)) => ring.remove(&key).map(drop),
        // An invalid key is in no keyring, so removing it succeeds. Serf rejects it only for `install` and
        // `use`.
        (KeyOp::Install, Err(error)) => return Err(error.to_string()),
        (KeyOp::Use, Err(_)) => Err(RingError::NotInRing),
        (KeyOp::Remove, Err(_)) | (KeyOp::List, _) => Ok(()),
    };
    changed
        .map(|()| KeyList::default())
        .map_err(|error| error.to_string())
}

/// Encodes the answer to a key query.
pub(crate) fn encode_response(response: KeyResponse<'_>) -> Zeroizing<Vec<u8>> {
    encode_response_with_report(response, WireKeyReport::default())
}

/// The buffer never grows, because that would leave a copy of the keys in memory.
pub(crate) fn encode_response_with_report(
    response: KeyResponse<'_>,
    report: WireKeyReport<'_>,
) -> Zeroizing<Vec<u8>> {
    let texts = response
        .keys
        .iter()
        .chain([&response.primary_key, &response.message]);
    let room = 64 + report.size_limit() + texts.map(|text| text.len() + 5).sum::<usize>();
    let mut bytes = Zeroizing::new(Vec::with_capacity(room));
    SerfMessage::KeyResponse(response).encode(&mut bytes);
    report.add_to(&mut bytes);
    bytes
}

/// Evidence that this node has missed a change of the primary key: a member has rejected this node's primary
/// key, and encrypted its reply with one of this node's secondary keys.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissedPrimaryKeyChange {
    /// The address of the member.
    pub member: SocketAddr,
    /// The key that encrypted the member's reply.
    pub key: Fingerprint,
    /// True if that key is held back on this node.
    pub is_held: bool,
}

impl std::fmt::Display for MissedPrimaryKeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let MissedPrimaryKeyChange { member, key, .. } = self;
        let cure = if self.is_held {
            format!("'fyrd keys use -here {key}' and 'fyrd keys remove -here'")
        } else {
            format!("'fyrd keys use {key}'")
        };
        write!(
            f,
            "{member} uses a different key, {key}, which is installed here but is not the primary key. If this host \
             has missed the end of a key rotation, run {cure} on this host"
        )
    }
}

/// Fails with Serf's message unless all members have reported success.
pub fn key_verdict(report: &KeyReport) -> Result<(), String> {
    let KeyReport {
        nodes,
        responses,
        errors,
        ..
    } = report;
    if *errors != 0 {
        return Err(format!("{errors}/{nodes} nodes reported failure"));
    }
    if responses != nodes {
        return Err(format!("{responses}/{nodes} nodes reported success"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Query, QueryResponse, Relay};

    const K1: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const K2: &str = "EBESExQVFhcYGRobHB0eHw==";
    const CHACHA: &str = "chacha20poly1305:ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

    fn key_bytes(text: &str) -> KeyBytes {
        KeyBytes(Key::parse(text).unwrap().to_wire())
    }

    fn ring(keys: &[&str]) -> Keyring {
        Keyring::from_keys(keys.iter().map(|text| text.parse().unwrap()).collect()).unwrap()
    }

    #[test]
    fn keyring_operations_and_their_errors_match_serf() {
        let junk = || KeyBytes(Zeroizing::new(b"short".to_vec()));
        let not_there = "Requested key is not in the keyring";
        #[rustfmt::skip]
        let table = [
            (&[K1][..], KeyOp::Install, key_bytes(K2), Ok(&[K1, K2][..])),
            (&[K1], KeyOp::Install, key_bytes(K1), Ok(&[K1])),
            (&[K1], KeyOp::Install, key_bytes(CHACHA), Ok(&[K1, CHACHA])),
            (&[K1], KeyOp::Install, junk(), Err("key size must be 16, 24 or 32 bytes")),
            (&[K1, K2], KeyOp::Use, key_bytes(K2), Ok(&[K2, K1])),
            (&[K1], KeyOp::Use, key_bytes(K2), Err(not_there)),
            (&[K1], KeyOp::Use, junk(), Err(not_there)),
            (&[K1, K2], KeyOp::Remove, key_bytes(K2), Ok(&[K1])),
            (&[K1], KeyOp::Remove, key_bytes(K2), Ok(&[K1])),
            (&[K1], KeyOp::Remove, junk(), Ok(&[K1])),
            (&[K1, K2], KeyOp::Remove, key_bytes(K1), Err("Removing the primary key is not allowed")),
        ];

        for (before, op, wish, after) in table {
            let mut found = ring(before);
            match (apply(Some(&mut found), op, &wish), after) {
                (Ok(_), Ok(keys)) => assert!(found.keys().eq(ring(keys).keys()), "{before:?} {op:?}"),
                (found, after) => assert_eq!(found.err().as_deref(), after.err(), "{before:?} {op:?}"),
            }
        }
    }

    #[test]
    fn key_queries_neither_list_nor_change_a_key_that_is_kept_secret() {
        let mut ring = ring(&[K1]);
        ring.hold(K2.parse().unwrap()).unwrap();
        let told = apply(Some(&mut ring), KeyOp::List, &KeyBytes::default()).unwrap();
        assert_eq!(told.0.iter().map(|key| key.as_str()).collect::<Vec<_>>(), [K1]);
        for (op, key) in [(KeyOp::Install, CHACHA), (KeyOp::Use, K2), (KeyOp::Remove, K2)] {
            let refused = apply(Some(&mut ring), op, &key_bytes(key)).unwrap_err();
            assert_eq!((refused.as_str(), ring.len()), (HELD_BACK, 2));
        }
    }

    /// They are blocked while a key is held back.
    #[test]
    fn key_messages_are_blocked_even_inside_nested_relay_messages() {
        let encoded = |message: SerfMessage<'_>| {
            let mut out = Vec::new();
            message.encode(&mut out);
            out
        };
        let addr = &[10, 0, 0, 1];
        let query = |name, payload| {
            encoded(SerfMessage::Query(Query {
                addr,
                name,
                payload,
                ..Query::default()
            }))
        };
        let response = |payload: &[u8]| {
            encoded(SerfMessage::QueryResponse(QueryResponse {
                from: "a",
                payload,
                ..QueryResponse::default()
            }))
        };
        let keys = encoded(SerfMessage::KeyResponse(KeyResponse::default()));

        for (mut message, blocked) in [
            (query("_serf_install-key", b""), [false, true, true]),
            (query("_serf_list-keys", b""), [false, true, true]),
            (query("_serf_ping", b"hostkeyx"), [false, true, true]),
            (response(&keys), [false, true, true]),
            (query("_serf_ping", b"rotate?"), [false, false, true]),
            (query("_serf_ping", b"rotate=x"), [false, false, true]),
            (query("_serf_ping", b"rotate!x"), [false; 3]),
            (query("load", b"rotate?"), [false; 3]),
            (response(b"0.3"), [false; 3]),
        ] {
            for depth in 0..4 {
                let found = [
                    KeyRestriction::Unrestricted,
                    KeyRestriction::SecondaryHeldBack,
                    KeyRestriction::PrimaryHeldBack,
                ]
                .map(|at| at.blocks(&message));
                assert_eq!(found, blocked, "{} at depth {depth}", message.escape_ascii());
                message = encoded(SerfMessage::Relay(Relay {
                    dest_addr: addr,
                    dest_port: 1,
                    dest_name: "b",
                    inner: &message,
                }));
            }
        }
    }

    fn add_to_report(report: &mut KeyReport, from: &str, response: KeyResponse<'_>) -> bool {
        let mut payload = Vec::new();
        SerfMessage::KeyResponse(response).encode(&mut payload);
        report.add_response(from, &payload)
    }

    #[test]
    fn a_key_report_counts_answers_errors_and_keys() {
        let mut report = KeyReport {
            nodes: 3,
            ..KeyReport::default()
        };
        let keys = vec!["a", "b"];
        let fine = KeyResponse {
            result: true,
            keys,
            primary_key: "a",
            ..KeyResponse::default()
        };

        assert!(!add_to_report(&mut report, "n1", fine.clone()));
        assert!(!add_to_report(
            &mut report,
            "n2",
            KeyResponse {
                message: "no",
                ..KeyResponse::default()
            }
        ));
        assert_eq!(key_verdict(&report), Err("1/3 nodes reported failure".to_owned()));
        report.errors = 0;
        assert_eq!(key_verdict(&report), Err("2/3 nodes reported success".to_owned()));

        assert!(add_to_report(&mut report, "n3", fine));
        assert_eq!(key_verdict(&report), Ok(()));
        assert_eq!(
            report.keys,
            BTreeMap::from([(KeyText::new("a"), 2), (KeyText::new("b"), 2)])
        );
        assert_eq!(report.primary_keys, BTreeMap::from([(KeyText::new("a"), 2)]));
        assert_eq!(
            report.messages,
            BTreeMap::from([("n2".to_owned(), "no".to_owned())])
        );

        assert!(report.add_response("n4", b"\tjunk"));
        assert_eq!(report.errors, 1);
    }

    #[test]
    fn debug_output_hides_keys() {
        let bytes = KeyBytes(Zeroizing::new(b"secretsecret".to_vec()));
        let list = KeyList(vec![Zeroizing::new("secret".to_owned())]);
        let mut report = KeyReport::default();
        let response = KeyResponse {
            keys: vec!["secret"],
            primary_key: "secret",
            ..KeyResponse::default()
        };
        add_to_report(&mut report, "n1", response);
        assert_eq!((report.keys.len(), report.primary_keys.len()), (1, 1));
        assert!(!format!("{bytes:?}{list:?}{report:?}").contains("secret"));
    }

    #[test]
    fn a_key_report_lists_only_members_with_an_error_or_a_message() {
        let mut report = KeyReport {
            nodes: 4,
            ..KeyReport::default()
        };
        for (from, result, message) in [("a", true, ""), ("b", true, "holds back"), ("c", false, "")] {
            let response = KeyResponse {
                result,
                message,
                ..KeyResponse::default()
            };
            assert!(!add_to_report(&mut report, from, response));
        }
        assert!(report.add_response("d", b"junk"));
        assert_eq!(Vec::from_iter(report.messages.keys()), ["b", "c", "d"]);
        assert_eq!((report.errors, report.primary_keys.len()), (2, 0));
    }

    #[test]
    fn the_key_restriction_tracks_whether_the_secret_key_is_the_primary() {
        let mut ring = ring(&[K1]);
        assert_eq!(
            KeyRestriction::for_keyring(Some(&ring)),
            KeyRestriction::Unrestricted
        );
        ring.hold(K2.parse().unwrap()).unwrap();
        assert_eq!(
            KeyRestriction::for_keyring(Some(&ring)),
            KeyRestriction::SecondaryHeldBack
        );
        ring.use_key(&K2.parse().unwrap()).unwrap();
        assert_eq!(
            KeyRestriction::for_keyring(Some(&ring)),
            KeyRestriction::PrimaryHeldBack
        );
    }
}
