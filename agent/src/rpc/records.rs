//! The records that follow the answer to `stream`, `monitor` and `query`. The header of each record has the number of
//! that request.

use serde::{Deserialize, Serialize};

use super::answers::Member;
use super::codec::{CodecError, decode, payload};

/// A record of an event stream.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum EventRecord {
    /// An event about members, such as `member-join`.
    Member(MemberEventRecord),
    /// A user event.
    User(UserEventRecord),
    /// A query.
    Query(QueryEventRecord),
}

impl EventRecord {
    /// Decodes a record. One of its fields tells the kind of record.
    pub fn decode(object: &[u8]) -> Result<EventRecord, CodecError> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        struct AnyEvent {
            #[serde(alias = "0")]
            event: String,
        }
        Ok(match decode::<AnyEvent>(object)?.event.as_str() {
            "user" => EventRecord::User(decode(object)?),
            "query" => EventRecord::Query(decode(object)?),
            _ => EventRecord::Member(decode(object)?),
        })
    }
}

/// An event about members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MemberEventRecord {
    /// `member-join`, `member-leave`, `member-failed`, `member-update` or `member-reap`.
    #[serde(alias = "0")]
    pub event: String,
    /// The members, with their status at the time of the event.
    #[serde(alias = "1")]
    pub members: Vec<Member>,
}

/// A user event, as a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UserEventRecord {
    /// True if receivers may drop all but the last of several events with this name.
    #[serde(alias = "4")]
    pub coalesce: bool,
    /// Always `user`.
    #[serde(alias = "0")]
    pub event: String,
    /// The Lamport time of the event clock.
    #[serde(alias = "1")]
    pub l_time: u64,
    /// The event's name.
    #[serde(alias = "2")]
    pub name: String,
    /// The event's payload.
    #[serde(alias = "3", with = "payload")]
    pub payload: Vec<u8>,
}

/// A query, as a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct QueryEventRecord {
    /// Always `query`.
    #[serde(alias = "0")]
    pub event: String,
    /// The number to pass to `respond`. It counts from 1 on each connection.
    #[serde(rename = "ID", alias = "1")]
    pub id: u64,
    /// The Lamport time of the query clock.
    #[serde(alias = "2")]
    pub l_time: u64,
    /// The query's name.
    #[serde(alias = "3")]
    pub name: String,
    /// The query's payload.
    #[serde(alias = "4", with = "payload")]
    pub payload: Vec<u8>,
}

/// A record of a log monitor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct LogRecord {
    /// A log line, without its line break.
    #[serde(alias = "0")]
    pub log: String,
}

/// The type of a [`QueryRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryRecordKind {
    /// A node has received the query.
    Ack,
    /// A node answers the query.
    Response,
    /// A node has no answer yet. The payload is the reason. Only for clients that ask for reasons.
    Pending,
    /// A node will not answer. The payload is the reason. Only for clients that ask for reasons.
    Finished,
    /// The deadline has passed. This is the last record.
    #[default]
    Done,
}

/// A record about a running query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueryRecord {
    /// The name of the node that acknowledges or answers.
    #[serde(default, alias = "1")]
    pub from: String,
    /// The node's answer.
    #[serde(default, alias = "2", with = "payload")]
    pub payload: Vec<u8>,
    /// The type of the record. This field is required.
    #[serde(alias = "0")]
    pub r#type: QueryRecordKind,
}
