//! The headers and requests of the protocol (docs/internals/serf-reference.md#rpc-commands).
//!
//! Fields are in alphabetical order, as on the wire. A field's alias is its position, for bodies that are encoded as an
//! array.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};
use zeroize::Zeroizing;

use super::codec::{CodecError, decode, encode_into, list_or_nil, payload};
use super::rotate::RotateRequest;

/// The protocol version that the handshake names.
pub const IPC_VERSION: i32 = 1;

/// The error for an unknown command. The agent then closes the connection.
pub const UNSUPPORTED_COMMAND: &str = "Unsupported command";

/// The header of every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestHeader {
    /// The command's name.
    pub command: String,
    /// The request's number. The answer repeats it, and so does every record of a subscription.
    pub seq: u64,
}

impl RequestHeader {
    /// Decodes a header. A missing field keeps its value from the previous request, as in Serf's agent. Nil means the
    /// zero value.
    pub fn decode_after(previous: &RequestHeader, object: &[u8]) -> Result<RequestHeader, CodecError> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct PartialHeader {
            #[serde(alias = "0", deserialize_with = "present")]
            command: Option<String>,
            #[serde(alias = "1", deserialize_with = "present")]
            seq: Option<u64>,
        }

        let Some(sent) = decode::<Option<PartialHeader>>(object)? else {
            return Ok(RequestHeader::default());
        };
        Ok(RequestHeader {
            command: sent.command.unwrap_or_else(|| previous.command.clone()),
            seq: sent.seq.unwrap_or(previous.seq),
        })
    }
}

/// Decodes a field that is present, even if it is nil.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// The header of every answer and every record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ResponseHeader {
    /// The error; empty for success.
    #[serde(alias = "0")]
    pub error: String,
    /// The number of the request.
    #[serde(alias = "1")]
    pub seq: u64,
}

/// Declares the commands. Each line has the name on the wire and the variant of [`Request`], with the type of its body
/// if it has one.
macro_rules! requests {
    (
        with_body { $($(#[$doc:meta])* $command:literal => $name:ident($body:ty),)* }
        without { $($(#[$bare_doc:meta])* $bare_command:literal => $bare:ident,)* }
    ) => {
        /// A request of any command, with its body.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {
            $($(#[$doc])* $name($body),)*
            $($(#[$bare_doc])* $bare,)*
        }

        impl Request {
            /// The command's name on the wire.
            pub fn command(&self) -> &'static str {
                match self {
                    $(Request::$name(_) => $command,)*
                    $(Request::$bare => $bare_command,)*
                }
            }

            /// True if a body follows the header of `command`. `None` for an unknown command.
            pub fn has_body(command: &str) -> Option<bool> {
                match command {
                    $($command)|* => Some(true),
                    $($bare_command)|* => Some(false),
                    _ => None,
                }
            }

            /// Decodes the request `command` from the bytes of its body. `Ok(None)` for an unknown command.
            pub fn decode(command: &str, body: &[u8]) -> Result<Option<Request>, CodecError> {
                Ok(Some(match command {
                    $($command => Request::$name(decode(body)?),)*
                    $($bare_command => Request::$bare,)*
                    _ => return Ok(None),
                }))
            }

            fn encode_body(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                match self {
                    $(Request::$name(body) => encode_into(body, out),)*
                    $(Request::$bare)|* => Ok(()),
                }
            }
        }
    };
}

requests! {
    with_body {
        /// States the protocol version. It must be the first request.
        "handshake" => Handshake(HandshakeRequest),
        /// Sends the agent's token.
        "auth" => Auth(AuthRequest),
        /// Sends a user event.
        "event" => Event(EventRequest),
        /// Asks the members what they did with a user event. Serf's agent does not know this command.
        "event-results" => EventResults(EventResultsRequest),
        /// Marks a failed member as left.
        "force-leave" => ForceLeave(ForceLeaveRequest),
        /// Marks all members as left that have been failed for some time. Serf's agent does not know this command.
        "force-leave-failed" => ForceLeaveFailed(ForceLeaveFailedRequest),
        /// Joins a cluster.
        "join" => Join(JoinRequest),
        /// Lists the members that match.
        "members-filtered" => MembersFiltered(MembersFilteredRequest),
        /// Lists the members that match, with more details about each. Serf's agent does not know this command.
        "members-long" => MembersLong(MembersFilteredRequest),
        /// Changes the agent's tags.
        "tags" => Tags(TagsRequest),
        /// Subscribes to events.
        "stream" => Stream(StreamRequest),
        /// Subscribes to log lines.
        "monitor" => Monitor(MonitorRequest),
        /// Ends a subscription.
        "stop" => Stop(StopRequest),
        /// Starts a query.
        "query" => Query(QueryRequest),
        /// Answers a query that came as a stream record.
        "respond" => Respond(RespondRequest),
        /// Installs a key on all members.
        "install-key" => InstallKey(KeyRequest),
        /// Changes the primary key on all members.
        "use-key" => UseKey(KeyRequest),
        /// Removes a key from all members.
        "remove-key" => RemoveKey(KeyRequest),
        /// Changes or lists the keys of this agent alone. Serf's agent does not know this command.
        "own-keys" => OwnKeys(OwnKeysRequest),
        /// Gives a locked-out agent the cluster's key, and makes it rejoin. Serf's agent does not know this command.
        "recover-key" => RecoverKey(RecoverKeyRequest),
        /// Lists the keys of hosts, or trusts a new one. Serf's agent does not know this command.
        "hosts" => Hosts(HostsRequest),
        /// Starts, continues or follows a key rotation. Serf's agent does not know this command.
        "rotate" => Rotate(RotateRequest),
        /// Runs one step of a rotation that excludes a host. Serf's agent does not know this command.
        "rotate-without" => RotateWithout(RotateWithoutRequest),
        /// Tests the network path to other hosts. Serf's agent does not know this command.
        "ping" => Ping(PingRequest),
        /// Asks for a node's network coordinate.
        "get-coordinate" => GetCoordinate(CoordinateRequest),
    }
    without {
        /// Lists all members.
        "members" => Members,
        /// Makes the agent leave and exit.
        "leave" => Leave,
        /// Lists the keys of all members.
        "list-keys" => ListKeys,
        /// Lists the recent user events. Serf's agent does not know this command.
        "list-events" => ListEvents,
        /// Asks for the agent's statistics.
        "stats" => Stats,
        /// Lists the event handlers. Serf's agent does not know this command.
        "handlers" => Handlers,
        /// Lists the members whose acknowledgements come through a relay. Serf's agent does not know this command.
        "relayed-acks" => RelayedAcks,
    }
}

impl Request {
    /// Encodes the header and body. The bytes may hold a key or a token, so they are erased on drop.
    pub fn encode(&self, seq: u64) -> Result<Zeroizing<Vec<u8>>, CodecError> {
        // Growing the buffer would leave a copy of the secret in memory. Every request with a secret fits into this
        // capacity.
        let mut out = Zeroizing::new(Vec::with_capacity(512));
        let command = self.command().to_owned();
        encode_into(&RequestHeader { command, seq }, &mut out)?;
        self.encode_body(&mut out)?;
        Ok(out)
    }
}

/// Body of `handshake`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HandshakeRequest {
    /// The protocol version. It must be [`IPC_VERSION`].
    #[serde(alias = "0")]
    pub version: i32,
}

/// Body of `auth`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AuthRequest {
    /// The token. Hidden from Debug.
    #[serde(alias = "0")]
    pub auth_key: Zeroizing<String>,
}

impl fmt::Debug for AuthRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthRequest { auth_key: [hidden] }")
    }
}

/// Body of `event`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EventRequest {
    /// Receivers may drop all but the last of several events with this name.
    #[serde(alias = "2")]
    pub coalesce: bool,
    /// The event's name.
    #[serde(alias = "0")]
    pub name: String,
    /// The payload. It may have any bytes, or none.
    #[serde(alias = "1", with = "payload")]
    pub payload: Vec<u8>,
}

/// The body of `event-results`. Without `event` and `send`, it continues the connection's last such request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EventResultsRequest {
    /// The ID of an event, or the name of which the newest event is meant.
    pub event: Option<String>,
    /// An event to send first.
    pub send: Option<EventRequest>,
    /// True to keep asking the members whose results are open.
    pub wait: bool,
}

/// Body of `force-leave`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ForceLeaveRequest {
    /// The member's name.
    #[serde(alias = "0")]
    pub node: String,
    /// Removes the member from the list altogether.
    #[serde(alias = "1")]
    pub prune: bool,
}

/// Body of `force-leave-failed`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ForceLeaveFailedRequest {
    /// The minimum time since a member's failure, in nanoseconds.
    pub failed_for: u64,
    /// Removes the members from the list altogether.
    pub prune: bool,
}

/// Body of `join`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct JoinRequest {
    /// Asks for the errors of addresses that failed even if other addresses answered. Serf's agent does not know this
    /// field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub detail: bool,
    /// The addresses to join.
    #[serde(alias = "0", serialize_with = "list_or_nil")]
    pub existing: Vec<String>,
    /// Asks for the cluster's past user events.
    #[serde(alias = "1")]
    pub replay: bool,
}

/// The body of `members-filtered`: regular expressions that must match the whole text. An empty pattern matches
/// everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembersFilteredRequest {
    /// Also asks for the matching members that had already failed when the agent first learned of them. Serf's agent
    /// ignores this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// The pattern for the name.
    #[serde(alias = "2")]
    pub name: String,
    /// The pattern for the status.
    #[serde(alias = "1")]
    pub status: String,
    /// The patterns for the values of tags.
    #[serde(alias = "0")]
    pub tags: BTreeMap<String, String>,
}

/// The body of `tags`. The agent first deletes tags, then sets tags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct TagsRequest {
    /// Tags to remove.
    #[serde(alias = "1", serialize_with = "list_or_nil")]
    pub delete_tags: Vec<String>,
    /// Ends the host's drain once the checks pass, or after this many nanoseconds. The tags to set and to remove are
    /// then ignored. Agents that do not know this field remove the tags at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_drain: Option<u64>,
    /// Tags to set.
    #[serde(alias = "0")]
    pub tags: BTreeMap<String, String>,
}

/// Body of `ping`. The first field that is set counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct PingRequest {
    /// Pings all live members.
    pub all: bool,
    /// An IP address with a port.
    pub address: String,
    /// A member's name.
    pub node: String,
}

/// Body of `stream`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StreamRequest {
    /// Comma-separated event filters; empty or `*` for all.
    #[serde(alias = "0")]
    pub r#type: String,
}

/// Body of `monitor`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MonitorRequest {
    /// The minimum log level, case-insensitive.
    #[serde(alias = "0")]
    pub log_level: String,
}

/// Body of `stop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct StopRequest {
    /// The number of the request that started the stream or monitor.
    #[serde(alias = "0")]
    pub stop: u64,
}

/// Body of `query`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct QueryRequest {
    /// The exact names of the nodes that should answer; empty for all.
    #[serde(alias = "0", serialize_with = "list_or_nil")]
    pub filter_nodes: Vec<String>,
    /// Regular expressions for tags, which may match a part of the value.
    #[serde(alias = "1")]
    pub filter_tags: BTreeMap<String, String>,
    /// The query's name.
    #[serde(alias = "5")]
    pub name: String,
    /// The payload. It may have any bytes, or none.
    #[serde(alias = "6", with = "payload")]
    pub payload: Vec<u8>,
    /// Asks for records that tell why a node has not answered. Serf's agent ignores this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reasons: bool,
    /// The number of further members that relay each answer.
    #[serde(alias = "3")]
    pub relay_factor: u8,
    /// Asks for acknowledgements.
    #[serde(alias = "2")]
    pub request_ack: bool,
    /// The timeout in nanoseconds; 0 means the agent's default.
    #[serde(alias = "4")]
    pub timeout: i64,
}

/// Body of `respond`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RespondRequest {
    /// The field `ID` of the query's record.
    #[serde(rename = "ID", alias = "0")]
    pub id: u64,
    /// The answer.
    #[serde(alias = "1", with = "payload")]
    pub payload: Vec<u8>,
}

/// The body of the commands that change keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct KeyRequest {
    /// The key in base64. Hidden from Debug.
    #[serde(alias = "0")]
    pub key: Zeroizing<String>,
}

impl fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyRequest { key: [hidden] }")
    }
}

/// The body of `recover-key`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RecoverKeyRequest {
    /// True to skip the checks and the join.
    pub force: bool,
    /// The cluster's current key. Hidden from Debug.
    pub key: Zeroizing<String>,
}

impl fmt::Debug for RecoverKeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecoverKeyRequest {{ force: {}, key: [hidden] }}", self.force)
    }
}

/// The body of `own-keys`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct OwnKeysRequest {
    /// `install`, `open`, `use`, `remove`, `withdraw` or `list`.
    pub change: String,
    /// The key for `install`. For `open`, a recovery token. For `use`, the fingerprint of the key, or nothing. For
    /// `withdraw`, the fingerprint of a held-back key. Hidden from Debug.
    pub key: Zeroizing<String>,
}

impl fmt::Debug for OwnKeysRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OwnKeysRequest {{ change: {:?}, key: [hidden] }}", self.change)
    }
}

/// The body of `hosts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostsRequest {
    /// With `since`: hosts to include although they were not known before that day.
    pub admit: Vec<String>,
    /// During a rotation: the seconds for which the hosts of `tokens` may fetch their tokens from any member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grant: Option<u64>,
    /// True if the agent renews its own host key first.
    pub renew: bool,
    /// The day of a theft. If it is set, the listing shows the hosts as a rotation after that theft would see them.
    pub since: String,
    /// The hosts for which the agent makes recovery tokens.
    pub tokens: Vec<String>,
    /// The fingerprint of a changed or revoked host key, which all hosts trust from then on.
    pub trust: String,
    /// With `since`: the stolen hosts.
    pub without: Vec<String>,
}

/// The body of `rotate-without`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RotateWithoutRequest {
    /// The offline hosts that get a recovery token.
    pub members: Vec<String>,
    /// Always `seal`.
    pub step: String,
}

/// The body of `get-coordinate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CoordinateRequest {
    /// The node's name.
    #[serde(alias = "0")]
    pub node: String,
}

#[cfg(test)]
mod tests;
