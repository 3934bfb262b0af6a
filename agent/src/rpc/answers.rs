//! The bodies of RPC responses.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::codec::{list_or_nil, payload};

/// The answer to `join`. The agent also sends it with an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct JoinResponse {
    /// What to do about a failed join, if the request asks for details. The error itself is Serf's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advice: String,
    /// The errors of the addresses that failed, if the request asks for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
    /// The number of addresses that answered.
    #[serde(alias = "0")]
    pub num: i32,
}

/// A member in answers and records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Member {
    /// The IP address as 4 or 16 raw bytes.
    #[serde(alias = "1", with = "payload")]
    pub addr: Vec<u8>,
    /// The Serf protocol version in use.
    #[serde(alias = "10")]
    pub delegate_cur: u8,
    /// The highest Serf protocol version that the member understands.
    #[serde(alias = "9")]
    pub delegate_max: u8,
    /// The lowest Serf protocol version that the member understands.
    #[serde(alias = "8")]
    pub delegate_min: u8,
    /// The member's name.
    #[serde(alias = "0")]
    pub name: String,
    /// The member's gossip port.
    #[serde(alias = "2")]
    pub port: u16,
    /// The memberlist protocol version in use.
    #[serde(alias = "7")]
    pub protocol_cur: u8,
    /// The highest memberlist protocol version that the member understands.
    #[serde(alias = "6")]
    pub protocol_max: u8,
    /// The lowest memberlist protocol version that the member understands.
    #[serde(alias = "5")]
    pub protocol_min: u8,
    /// The status: `none`, `alive`, `leaving`, `left` or `failed`.
    #[serde(alias = "4")]
    pub status: String,
    /// The member's tags.
    #[serde(alias = "3")]
    pub tags: BTreeMap<String, String>,
}

/// The answer to `members` and `members-filtered`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembersResponse {
    /// The members. An empty list is sent as a list and not as nil.
    #[serde(alias = "0")]
    pub members: Vec<Member>,
}

/// The answer to a `members-filtered` that asks for inherited failures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CountedMembers {
    /// The members that had already failed when the agent first learned of them.
    pub inherited: Vec<Member>,
    /// The members that the agent lists.
    pub members: Vec<Member>,
}

impl CountedMembers {
    /// All members that a quorum or a key rotation must count.
    pub fn all(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(&self.inherited)
    }
}

/// The answer to `force-leave-failed`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ForceLeaveFailedResponse {
    /// The members that were marked as left.
    pub names: Vec<String>,
}

/// The answer to `relayed-acks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RelayedAcksResponse {
    /// For each member whose last acknowledgement was relayed, the member that has relayed it.
    pub relays: BTreeMap<String, String>,
}

/// The answer to `ping`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PingResponse {
    /// One result for each target, sorted by name.
    pub results: Vec<PingResult>,
}

/// The result of a ping to one host. Times are round trips in microseconds, and nil without an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PingResult {
    /// The address that was pinged.
    pub address: String,
    /// The number of small datagrams that were answered.
    pub answered: u32,
    /// True if the agent encrypts gossip.
    pub encrypted: bool,
    /// The agent's maximum datagram size in bytes, at which `full_udp` is measured.
    pub full_size: u64,
    /// The round-trip time of a full-size datagram.
    pub full_udp: Option<u64>,
    /// The name of the target's gateway, if it is known.
    pub gateway: String,
    /// True if the agent has a label.
    pub labelled: bool,
    /// The member's name; empty for other hosts.
    pub name: String,
    /// `direct`, `inside` or `gateway`.
    pub path: String,
    /// The likely causes of the failed tests.
    pub problems: Vec<PingProblem>,
    /// The number of small datagrams that were sent.
    pub sent: u32,
    /// The time of a ping over TCP, including the connection.
    pub tcp: Option<u64>,
    /// A member that reaches the target by UDP, if the agent does not.
    pub through: String,
    /// True if the agent's datagrams take the TCP tunnel to its gateway.
    pub tunnelled: bool,
    /// The round-trip time of a small datagram.
    pub udp: Option<u64>,
}

/// The likely cause of a failed test.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PingProblem {
    /// The cause and the fix, for humans.
    pub advice: String,
    /// The cause, for programs (docs/troubleshooting.md#test-the-network-with-fyrd-ping).
    pub kind: String,
}

/// The answer to `members-long`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembersLongResponse {
    /// The members.
    pub members: Vec<Member>,
    /// More details about each member, in the same order.
    pub reports: Vec<MemberReport>,
    /// The sites, if a tag names them and the request asks for all members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteReport>,
}

/// The members with the same value of the tag that names sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SiteReport {
    /// The number of members that have not left.
    pub members: u64,
    /// The value of the tag. Empty for members without the tag.
    pub name: String,
    /// True if this is the agent's own site.
    pub own: bool,
    /// The number of members that are ready for traffic.
    pub ready: u64,
    /// The typical round-trip time from the agent in microseconds, if it is known.
    pub round_trip: Option<u64>,
    /// The number of seconds since all members of the site have failed together, if they have.
    pub silent: Option<u64>,
}

/// Facts about a member beyond the member list. All times are durations, because the members' clocks may differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MemberReport {
    /// The number of seconds since the member joined, left or failed.
    pub age: u64,
    /// The milliseconds that `age` omits.
    pub age_millis: u32,
    /// True if the member answered. A Serf agent also answers, but reports none of the following facts.
    pub answered: bool,
    /// The commit from which the member's binary was built; empty if it is unknown.
    pub commit: String,
    /// The fingerprint of the member's configuration.
    pub config: String,
    /// The member's network coordinate in microseconds: height, adjustment, and the Euclidean part. Empty if it is
    /// unknown.
    pub coordinate: Vec<i64>,
    /// The health score. 0 means healthy, and a higher score means slower.
    pub health: u64,
    /// Whether the member keeps its keys over a restart: `kept`, or the reason why not. Empty if it is unknown.
    pub keys: String,
    /// The fingerprint of the member's key while it turns encryption on; otherwise empty.
    pub primary_key: String,
    /// The member's step of turning encryption on, from 1 to 3. 0 if it has no key, or does not report the step.
    pub step: u8,
    /// The number of seconds since the member's agent started.
    pub uptime: u64,
    /// The member's Fyrd version; empty if it is unknown.
    pub version: String,
}

/// The answer to `handlers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HandlersResponse {
    /// The handlers in their order, then the files that cannot be handlers.
    pub handlers: Vec<HandlerReport>,
}

/// An event handler, or a file that cannot be a handler.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HandlerReport {
    /// A description in one line.
    pub about: String,
    /// The command line, or the path of an ignored file.
    pub command: String,
    /// Why the agent ignores the file, and how to fix that. Empty for a handler that runs.
    pub ignored: String,
    /// The time and the reason of the last failed run; empty if none has failed since the agent started.
    pub last_failure: String,
    /// The reason why the handler fails or never runs; empty if no problem is known.
    pub mistake: String,
    /// The name of the handler's file, or its command line.
    pub name: String,
    /// The handler's events, separated by commas.
    pub on: String,
    /// The handler's further conditions, such as `of role=web, once`.
    pub only: String,
}

/// The answer to `recover-key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RecoverKeyResponse {
    /// The name or address of the host that the agent has joined; empty if the request was forced.
    pub joined: String,
    /// False if the key was already in use, so that the keyring is unchanged.
    pub replaced: bool,
}

/// The answer to `own-keys`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct OwnKeysResponse {
    /// The agent's keys, the primary first.
    pub keys: Vec<OwnKeyReport>,
}

/// A key of the agent, without its secret bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct OwnKeyReport {
    /// The cipher.
    pub cipher: String,
    /// The fingerprint.
    pub fingerprint: String,
    /// True if the agent withholds the key from other members.
    pub held_back: bool,
}

/// The answer to `hosts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostsResponse {
    /// The hosts, by name.
    pub hosts: Vec<HostReport>,
    /// Problems that would break a rotation that excludes a stolen host, apart from recently learned keys and members
    /// without a host key.
    pub problems: Vec<String>,
    /// One line for each revoked key.
    pub revocations: Vec<String>,
    /// The recovery tokens that were requested, by host.
    pub tokens: BTreeMap<String, String>,
}

/// A host and its public key, as the agent knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostReport {
    /// The host that has confirmed the key; empty for a host's first key.
    pub confirmed_by: String,
    /// The day on which the agent received that confirmation.
    pub confirmed_on: String,
    /// The day on which the agent learned the key, such as `2026-03-01`.
    pub day: String,
    /// The fingerprint of the key; empty if the agent knows none.
    pub fingerprint: String,
    /// True if the host has left the cluster, or was removed from it.
    pub has_left: bool,
    /// True for the agent's own host.
    pub is_own: bool,
    /// True if the host may get a sealed key, whichever other host is stolen.
    pub is_usable: bool,
    /// The last day on which the host was alive, if the agent knows it.
    pub last_seen: String,
    /// The name of the host.
    pub name: String,
    /// A remark, such as that the host cannot take part in a rotation that leaves another host out.
    pub remark: String,
    /// `trusted`, `changed`, `revoked`, `stolen`, `no-key` or `unknown`.
    pub state: String,
}

/// The answer to `rotate-without`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RotateWithoutResponse {
    /// A recovery token with the new key for each host.
    pub texts: BTreeMap<String, String>,
}

/// The answer to all key commands. The agent also sends it with an error.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct KeyResponse {
    /// The keys of a listing, in base64, with the number of members that hold each. Hidden from Debug.
    #[serde(alias = "1", with = "key_counts")]
    pub keys: Option<SecretCounts>,
    /// The members' remarks, by the member's name.
    #[serde(alias = "0")]
    pub messages: BTreeMap<String, String>,
    /// The number of members that reported an error.
    #[serde(alias = "3")]
    pub num_err: i64,
    /// The number of members that were asked.
    #[serde(alias = "2")]
    pub num_nodes: i64,
    /// The number of members that answered.
    #[serde(alias = "4")]
    pub num_resp: i64,
    /// The number of members that encrypt with each key of a listing. Serf's agents do not send this field.
    #[serde(with = "key_counts", skip_serializing_if = "Option::is_none")]
    pub primary_keys: Option<SecretCounts>,
}

impl fmt::Debug for KeyResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyResponse")
            .field("keys", &self.keys.as_ref().map(Vec::len))
            .field("messages", &self.messages)
            .field("num_err", &self.num_err)
            .field("num_nodes", &self.num_nodes)
            .field("num_resp", &self.num_resp)
            .finish()
    }
}

/// The answer to `stats`: groups of statistics, with all values as strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StatsResponse(pub BTreeMap<String, BTreeMap<String, String>>);

/// A network coordinate, in seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Coordinate {
    /// The correction that the node has learnt from its last samples.
    #[serde(alias = "2")]
    pub adjustment: f64,
    /// The estimated relative error.
    #[serde(alias = "1")]
    pub error: f64,
    /// The delay of the access link of the node.
    #[serde(alias = "3")]
    pub height: f64,
    /// The Euclidean part; empty if the coordinate is unknown.
    #[serde(alias = "0", serialize_with = "list_or_nil")]
    pub vec: Vec<f64>,
}

/// The answer to `get-coordinate`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CoordinateResponse {
    /// The coordinate. All numbers are zero if it is unknown.
    #[serde(alias = "0")]
    pub coord: Coordinate,
    /// True if the node's coordinate is known.
    #[serde(alias = "1")]
    pub ok: bool,
}

/// Secret strings, each with a count, in alphabetical order. They are erased from memory on drop.
pub type SecretCounts = Vec<(Zeroizing<String>, i64)>;

mod key_counts {
    use std::fmt;

    use serde::de::{Deserializer, MapAccess, Visitor};
    use serde::ser::Serializer;

    use super::SecretCounts;

    pub(super) fn serialize<S: Serializer>(
        keys: &Option<SecretCounts>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match keys {
            None => serializer.serialize_none(),
            Some(keys) => serializer.collect_map(keys.iter().map(|(key, count)| (key.as_str(), count))),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SecretCounts>, D::Error> {
        from.deserialize_option(KeyCountsVisitor)
    }

    struct KeyCountsVisitor;

    impl<'de> Visitor<'de> for KeyCountsVisitor {
        type Value = Option<SecretCounts>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map of keys to counts")
        }

        fn visit_none<E>(self) -> Result<Option<SecretCounts>, E> {
            Ok(None)
        }

        fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Option<SecretCounts>, D::Error> {
            from.deserialize_map(self)
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Option<SecretCounts>, A::Error> {
            let mut counts = SecretCounts::new();
            while let Some(entry) = entries.next_entry()? {
                counts.push(entry);
            }
            counts.sort_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
            Ok(Some(counts))
        }
    }
}
