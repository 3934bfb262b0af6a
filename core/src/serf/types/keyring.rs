//! Changes of a keyring: the operations, how one keyring applies them, and the result over the whole cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use fyrd_keys::{Fingerprint, Key, Keyring, RingError};
use zeroize::Zeroizing;

use crate::wire::ext::Request;
use crate::wire::{KeyResponse, SerfMessage};

/// The prefix of the cluster's own queries. Users never see these queries.
pub const INTERNAL_PREFIX: &str = "_serf_";

/// Why key messages must not pass through this node: it replaces keys that a thief may know, or it accepts plaintext.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Holding {
    /// No key is held back.
    #[default]
    Nothing,
    /// A key is held back, and packets are still encrypted with an older one.
    Unused,
    /// Packets are encrypted with a key that is held back.
    Primary,
    /// Encryption is being turned on. Any host may have sent a message, and may read the answer.
    Unencrypted,
}

impl Holding {
    pub fn of(ring: Option<&Keyring>) -> Holding {
        match ring.filter(|ring| ring.holds_back()) {
            None => Holding::Nothing,
            Some(ring) if ring.is_held(ring.primary()) => Holding::Primary,
            Some(_) => Holding::Unused,
        }
    }

    /// Returns true if this node must not forward a Serf message, at any depth of relaying.
    ///
    /// Forwarding encrypts a message again. So a request from a node that has only an old key would reach members
    /// that have only the new one, and their answers would travel the other way.
    pub fn blocks(self, mut message: &[u8]) -> bool {
        if self == Holding::Nothing {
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

    pub fn blocks_query(self, name: &str, payload: &[u8]) -> bool {
        match (name.strip_prefix(INTERNAL_PREFIX), Request::decode(payload)) {
            (Some("ping"), Some(Request::Challenge | Request::Key(_) | Request::Step(_)))
                if self == Holding::Unencrypted =>
            {
                true
            }
            // These go out under the older key, which their sender has anyway. The later steps of a rotation are
            // authenticated by its key, and mean nothing to a member that does not hold that key back.
            (Some("ping"), Some(Request::Challenge | Request::Key(_))) => self == Holding::Primary,
            (Some("ping"), Some(Request::HostKeys(_))) => true,
            (internal, _) => internal.and_then(KeyOp::from_query_name).is_some(),
        }
    }
}

/// An operation on the keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyOp {
    /// Add a key. Packets with this key can then be opened.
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

    /// The operation in words, for the log.
    pub(in crate::serf) fn doing(self) -> &'static str {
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

/// A key in the form that messages carry. It is zeroized when dropped, and `Debug` does not show it.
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
    pub(crate) fn of(text: &str) -> KeyText {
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

/// The result of an operation on the driver's keyring: the keys for a listing, an empty list for other
/// operations, or the reason for a refusal.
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
    /// The messages of members, by the names of the members.
    pub messages: BTreeMap<String, String>,
    /// For each key, the number of members that have it. Only a listing fills this.
    pub keys: BTreeMap<KeyText, usize>,
    /// For each key, the number of members that have it as their primary. Only a listing fills this.
    pub primary_keys: BTreeMap<KeyText, usize>,
}

impl KeyReport {
    /// Counts the answer of a member. Returns true if all members have answered.
    pub(crate) fn count(&mut self, from: &str, payload: &[u8]) -> bool {
        self.responses += 1;
        let Ok(SerfMessage::KeyResponse(response)) = SerfMessage::decode(payload) else {
            self.errors += 1;
            let message = "Invalid key query response type".to_owned();
            self.messages.insert(from.to_owned(), message);
            return self.responses >= self.nodes;
        };
        self.errors += usize::from(!response.result);
        if !response.message.is_empty() || !response.result {
            self.messages.insert(from.to_owned(), response.message.to_owned());
        }
        for key in &response.keys {
            *self.keys.entry(KeyText::of(key)).or_default() += 1;
        }
        if !response.primary_key.is_empty() {
            *self
                .primary_keys
                .entry(KeyText::of(response.primary_key))
                .or_default() += 1;
        }
        self.responses >= self.nodes
    }
}

/// The answer of a member that holds a key back.
pub const HELD_BACK: &str = "This agent is holding back a key, so its keys can only be changed on its own host (fyrd \
    keys -here). Finish that rotation, or withdraw the key: see 'fyrd keys list'";

/// The answer of a member that has not finished turning encryption on.
pub(crate) const UNENCRYPTED: &str =
    "Encryption is not fully enabled: encrypt_verify_incoming is false on this agent";

/// Begins the remark in the key list of a member that holds keys back. Their fingerprints follow.
pub const HOLDS_BACK: &str = "holds back";

/// Changes or lists a keyring. The reason for a refusal is Serf's message.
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
        // Bytes that are not a key are in no ring, so their removal succeeds. Serf refuses them only for
        // `install` and `use`.
        (KeyOp::Install, Err(error)) => return Err(error.to_string()),
        (KeyOp::Use, Err(_)) => Err(RingError::NotInRing),
        (KeyOp::Remove, Err(_)) | (KeyOp::List, _) => Ok(()),
    };
    changed
        .map(|()| KeyList::default())
        .map_err(|error| error.to_string())
}

/// Encodes the answer to a key query. The buffer never grows, because that would leave a copy of the keys in memory.
pub(crate) fn encode(response: KeyResponse<'_>) -> Zeroizing<Vec<u8>> {
    let texts = response
        .keys
        .iter()
        .chain([&response.primary_key, &response.message]);
    let room = 64 + texts.map(|text| text.len() + 5).sum::<usize>();
    let mut bytes = Zeroizing::new(Vec::with_capacity(room));
    SerfMessage::KeyResponse(response).encode(&mut bytes);
    bytes
}

/// A member has rejected this node's primary key, in a reply that another key of this node decrypts.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissedSwitch {
    /// The address of the member.
    pub member: SocketAddr,
    /// The key of its reply.
    pub key: Fingerprint,
    /// True if this node holds that key back.
    pub is_held: bool,
}

impl std::fmt::Display for MissedSwitch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let MissedSwitch { member, key, .. } = self;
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

/// The overall result of a key operation, with Serf's messages.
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

    fn wire(text: &str) -> KeyBytes {
        KeyBytes(Key::parse(text).unwrap().to_wire())
    }

    fn ring(keys: &[&str]) -> Keyring {
        Keyring::from_keys(keys.iter().map(|text| text.parse().unwrap()).collect()).unwrap()
    }

    #[test]
    fn changes_and_refusals_are_serfs() {
        let junk = || KeyBytes(Zeroizing::new(b"short".to_vec()));
        let not_there = "Requested key is not in the keyring";
        #[rustfmt::skip]
        let table = [
            (&[K1][..], KeyOp::Install, wire(K2), Ok(&[K1, K2][..])),
            (&[K1], KeyOp::Install, wire(K1), Ok(&[K1])),
            (&[K1], KeyOp::Install, wire(CHACHA), Ok(&[K1, CHACHA])),
            (&[K1], KeyOp::Install, junk(), Err("key size must be 16, 24 or 32 bytes")),
            (&[K1, K2], KeyOp::Use, wire(K2), Ok(&[K2, K1])),
            (&[K1], KeyOp::Use, wire(K2), Err(not_there)),
            (&[K1], KeyOp::Use, junk(), Err(not_there)),
            (&[K1, K2], KeyOp::Remove, wire(K2), Ok(&[K1])),
            (&[K1], KeyOp::Remove, wire(K2), Ok(&[K1])),
            (&[K1], KeyOp::Remove, junk(), Ok(&[K1])),
            (&[K1, K2], KeyOp::Remove, wire(K1), Err("Removing the primary key is not allowed")),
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
    fn peers_neither_learn_a_key_that_is_held_back_nor_change_the_ring() {
        let mut ring = ring(&[K1]);
        ring.hold(K2.parse().unwrap()).unwrap();
        let told = apply(Some(&mut ring), KeyOp::List, &KeyBytes::default()).unwrap();
        assert_eq!(told.0.iter().map(|key| key.as_str()).collect::<Vec<_>>(), [K1]);
        for (op, key) in [(KeyOp::Install, CHACHA), (KeyOp::Use, K2), (KeyOp::Remove, K2)] {
            let refused = apply(Some(&mut ring), op, &wire(key)).unwrap_err();
            assert_eq!((refused.as_str(), ring.len()), (HELD_BACK, 2));
        }
    }

    #[test]
    fn no_wrapping_carries_a_key_message_past_a_member_that_holds_a_key_back() {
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
                let found =
                    [Holding::Nothing, Holding::Unused, Holding::Primary].map(|at| at.blocks(&message));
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

    fn answer(report: &mut KeyReport, from: &str, response: KeyResponse<'_>) -> bool {
        let mut payload = Vec::new();
        SerfMessage::KeyResponse(response).encode(&mut payload);
        report.count(from, &payload)
    }

    #[test]
    fn a_report_counts_answers_errors_and_keys() {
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
        assert!(!answer(&mut report, "n1", fine.clone()));
        assert!(!answer(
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
        assert!(answer(&mut report, "n3", fine));
        assert_eq!(key_verdict(&report), Ok(()));
        assert_eq!(
            report.keys,
            BTreeMap::from([(KeyText::of("a"), 2), (KeyText::of("b"), 2)])
        );
        assert_eq!(report.primary_keys, BTreeMap::from([(KeyText::of("a"), 2)]));
        assert_eq!(
            report.messages,
            BTreeMap::from([("n2".to_owned(), "no".to_owned())])
        );
        assert!(report.count("n4", b"\tjunk"));
        assert_eq!(report.errors, 1);
    }

    #[test]
    fn keys_are_not_shown() {
        let bytes = KeyBytes(Zeroizing::new(b"secretsecret".to_vec()));
        let list = KeyList(vec![Zeroizing::new("secret".to_owned())]);
        let mut report = KeyReport::default();
        let response = KeyResponse {
            keys: vec!["secret"],
            primary_key: "secret",
            ..KeyResponse::default()
        };
        answer(&mut report, "n1", response);
        assert_eq!((report.keys.len(), report.primary_keys.len()), (1, 1));
        assert!(!format!("{bytes:?}{list:?}{report:?}").contains("secret"));
    }

    #[test]
    fn a_report_keeps_every_error_and_remark_but_no_empty_success() {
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
            assert!(!answer(&mut report, from, response));
        }
        assert!(report.count("d", b"junk"));
        assert_eq!(Vec::from_iter(report.messages.keys()), ["b", "c", "d"]);
        assert_eq!((report.errors, report.primary_keys.len()), (2, 0));
    }

    #[test]
    fn the_restriction_depends_on_whether_the_held_back_key_is_the_primary() {
        let mut ring = ring(&[K1]);
        assert_eq!(Holding::of(Some(&ring)), Holding::Nothing);
        ring.hold(K2.parse().unwrap()).unwrap();
        assert_eq!(Holding::of(Some(&ring)), Holding::Unused);
        ring.use_key(&K2.parse().unwrap()).unwrap();
        assert_eq!(Holding::of(Some(&ring)), Holding::Primary);
    }
}
