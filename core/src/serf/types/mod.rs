//! The public types of the Serf layer: members, events, commands and their results, effects for the driver,
//! keyring operations, and the state that survives a restart.

mod effect;
mod event_id;
pub(super) mod host_key_events;
pub mod keyring;
pub mod memory;
mod no_answer;

pub use effect::{CommandId, Effect, KeyringId};
pub use effect::{Outgoing, Packet};
pub use event_id::EventId;
pub use no_answer::{NoAnswer, QueryStatus};

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use crate::addr::RawAddr;
use crate::time::Time;
use keyring::{KeyBytes, KeyOp, KeyReport};

/// Identifies a query by its Lamport time and its ID. Either number alone may repeat.
pub type QueryKey = (u64, u32);

/// A member's tags, in name order.
pub type Tags = BTreeMap<String, String>;

/// The status of a member, as users see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemberStatus {
    /// The member takes part in the cluster.
    Alive,
    /// The member has announced that it leaves.
    Leaving,
    /// The member has left after an announcement.
    Left,
    /// The member has stopped responding without announcing a leave.
    Failed,
}

impl MemberStatus {
    /// The name that the CLI and RPC show.
    pub fn as_str(self) -> &'static str {
        match self {
            MemberStatus::Alive => "alive",
            MemberStatus::Leaving => "leaving",
            MemberStatus::Left => "left",
            MemberStatus::Failed => "failed",
        }
    }

    /// The wire encoding of this status.
    pub fn code(self) -> u8 {
        match self {
            MemberStatus::Alive => 1,
            MemberStatus::Leaving => 2,
            MemberStatus::Left => 3,
            MemberStatus::Failed => 4,
        }
    }
}

/// A point-in-time copy of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's name.
    pub name: Arc<str>,
    /// The member's address, in the form that the member announces.
    pub addr: RawAddr,
    /// The member's gossip port.
    pub port: u16,
    /// The member's tags.
    pub tags: Tags,
    /// The member's status.
    pub status: MemberStatus,
    /// The memberlist protocol versions: minimum, maximum, current.
    pub protocol: [u8; 3],
    /// The Serf protocol versions: minimum, maximum, current.
    pub delegate: [u8; 3],
}

/// The kind of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemberEventKind {
    /// The member has joined or come back.
    Join,
    /// The member has left gracefully, or an operator has removed it.
    Leave,
    /// The member has failed.
    Failed,
    /// The member has changed its tags or its address.
    Update,
    /// The member was removed from the member list.
    Reap,
}

impl MemberEventKind {
    /// The event's name as handlers and streams know it.
    pub fn as_str(self) -> &'static str {
        match self {
            MemberEventKind::Join => "member-join",
            MemberEventKind::Leave => "member-leave",
            MemberEventKind::Failed => "member-failed",
            MemberEventKind::Update => "member-update",
            MemberEventKind::Reap => "member-reap",
        }
    }
}

/// An event for event handlers and other subscribers.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Members have changed. The node reports one member at a time; coalescing merges several changes of one
    /// kind.
    Member {
        /// The kind of the change.
        kind: MemberEventKind,
        /// The members that have changed.
        members: Vec<Arc<Member>>,
    },
    /// A user event has arrived for the first time.
    User {
        /// The event's Lamport time.
        ltime: u64,
        /// The event's name.
        name: String,
        /// The event's payload.
        payload: Vec<u8>,
        /// True if the event may be coalesced with other events of the same name.
        coalesce: bool,
        /// When the event was sent, and by whom.
        origin: Origin,
    },
    /// This node has become isolated by a network partition, alone or with a few other members, or has
    /// reconnected. While it is isolated, its member list may be out of date.
    Isolation {
        /// True if the node seems to be isolated.
        isolated: bool,
    },
    /// A query for this node has arrived. Answer it with [`Command::Respond`].
    Query {
        /// The query's Lamport time.
        ltime: u64,
        /// The query's ID. It is unique only together with `ltime`.
        id: u32,
        /// The query's name.
        name: String,
        /// The query's payload.
        payload: Vec<u8>,
        /// The name of the node that sent the query.
        source: String,
    },
}

/// When a user event was sent, and by whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The event's ID, which is the same on all hosts.
    pub id: EventId,
    /// The cluster time, in milliseconds, at which the sender accepted the event. A later event has a higher
    /// stamp. It is not a time of day.
    pub stamp: u64,
    /// The sender's name. `None` if the event came without one, as from Serf. Its stamp is then a guess: when a
    /// Fyrd member first saw it.
    pub sender: Option<Arc<str>>,
    /// The same moment on this node's clock, for showing the event's age.
    pub sent_at: Time,
}

impl Origin {
    /// False for the default value, which stands for a handler run that an older release has stored.
    #[doc(hidden)]
    pub fn is_known(&self) -> bool {
        *self != Origin::default()
    }
}

/// The address of a node to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinTarget {
    /// The name that the node must have, if the user gave one.
    pub name: Option<String>,
    /// The address to dial.
    pub addr: SocketAddr,
}

/// The seeds of a node: the configured addresses through which it joins. The node rejoins a seed whenever it
/// is not a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seeds {
    /// The `-join` seeds, which the caller has already joined.
    pub joined: Vec<String>,
    /// The `-retry-join` seeds, which the node dials until one answers.
    pub retry: Option<RetryJoin>,
}

/// A join that is repeated until a node answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryJoin {
    /// The seeds, as the user named them.
    pub names: Vec<String>,
    /// The interval between two attempts.
    pub every: Duration,
    /// The maximum number of retries; `None` for no limit.
    pub max: Option<u64>,
}

/// The result of resolving a seed's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookedUp {
    /// The seed's name, as the user gave it.
    pub name: Arc<str>,
    /// All addresses of the seed, or the resolver's error.
    pub found: Result<Vec<JoinTarget>, String>,
}

/// The parameters of a query; see [`Command::Query`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryParams {
    /// The query's name.
    pub name: String,
    /// The query's payload.
    pub payload: Vec<u8>,
    /// The names of the nodes that are to answer. If there are none, all nodes answer.
    pub filter_nodes: Vec<String>,
    /// RE2 expressions by the name of a tag. Only nodes whose tags match all of them answer. An expression
    /// may match a part of the value.
    pub filter_tags: Tags,
    /// True if every addressed node acknowledges the query.
    pub request_ack: bool,
    /// The number of random members through which each response is also relayed.
    pub relay_factor: u8,
    /// The query's timeout. `None` selects the default, which depends on the size of the cluster.
    pub timeout: Option<Duration>,
}

/// A user's command. The node answers each command once, with an [`Answer`].
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Join these nodes. The answer is [`Answer::Joined`], once each node has answered or failed.
    Join {
        /// The nodes to contact.
        targets: Vec<JoinTarget>,
        /// True if user events from before the join are ignored. It matters only at the node's first contact.
        ignore_old: bool,
    },
    /// Like [`Command::Join`], for the configured seeds. Unlike a user's join, it does not suggest that the node was moved to
    /// another cluster.
    #[doc(hidden)]
    JoinSeeds {
        targets: Vec<JoinTarget>,
        ignore_old: bool,
    },
    /// Leave gracefully. The answer comes when the leave is complete.
    Leave,
    /// Wait until the snapshot has stored the node's whole state. If the disk is slow, the answer comes after
    /// a timeout.
    Settle,
    /// Mark a failed member as left. With `prune`, also remove it from the member list.
    ForceLeave {
        /// The name of the member.
        name: String,
        /// True if the member is also removed from the member list.
        prune: bool,
    },
    /// Replace this node's tags. The answer comes when the new tags have been broadcast.
    SetTags(Tags),
    /// Send a user event. A node with a store answers when the event is stored, or has been sent to a live member. After
    /// 5 s with neither, the command fails, although the node may still send the event. A node answers at once if it has
    /// no store, or if that has failed and the event does not wait for the join.
    UserEvent {
        /// The event's name.
        name: String,
        /// The event's payload.
        payload: Vec<u8>,
        /// True if receivers may coalesce this event with other events of the same name.
        coalesce: bool,
    },
    /// Send a query to the cluster. The answer is [`Answer::QueryStarted`]. The answers of members follow as
    /// [`QueryUpdate`]s.
    Query(QueryParams),
    /// Send a request to a single member, as a ping query that is not gossiped. The answer is
    /// [`Answer::QueryStarted`], and the member's response follows as a [`QueryUpdate`].
    Ask {
        /// The name of the member.
        member: Arc<str>,
        /// The encoded request.
        payload: Vec<u8>,
    },
    /// Install, use, remove or list a key on every member. The answer is [`Answer::Keys`].
    Keys {
        /// The operation.
        op: KeyOp,
        /// The key for the operation; empty for a listing.
        key: KeyBytes,
    },
    /// Answer a query that arrived as [`Event::Query`].
    Respond {
        /// The query's Lamport time.
        ltime: u64,
        /// The query's ID.
        id: u32,
        /// The answer.
        payload: Vec<u8>,
    },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command has succeeded.
    Done,
    /// A join has ended.
    Joined {
        /// The number of nodes that were joined.
        contacted: usize,
        /// The addresses that could not be joined, each with the reason.
        errors: Vec<(SocketAddr, String)>,
    },
    /// A key operation has ended. The report has the answers of all members.
    Keys(KeyReport),
    /// The query was sent. Its [`QueryUpdate`]s carry this Lamport time and ID.
    QueryStarted {
        /// The query's Lamport time.
        ltime: u64,
        /// The query's ID.
        id: u32,
    },
    /// The command has failed for this reason. Where Serf has a message for it, the message is the same.
    Failed(String),
}

impl Answer {
    pub(crate) fn query_started((ltime, id): QueryKey) -> Answer {
        Answer::QueryStarted { ltime, id }
    }
}

/// An update about a query that this node has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryUpdate {
    /// The query's Lamport time.
    pub ltime: u64,
    /// The query's ID.
    pub id: u32,
    /// What has happened: an acknowledgement, a response, or the end of the query.
    pub kind: QueryUpdateKind,
}

/// The kinds of [`QueryUpdate`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryUpdateKind {
    /// A node has acknowledged the query.
    Ack {
        /// The name of the node.
        from: String,
    },
    /// A node has answered the query.
    Response {
        /// The name of the node.
        from: String,
        /// The answer.
        payload: Vec<u8>,
    },
    /// The query has ended. No update follows.
    Done,
}

/// The statistics that `stats` shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of known members, including failed and left members.
    pub members: usize,
    /// The number of failed members.
    pub failed: usize,
    /// The number of members that have left.
    pub left: usize,
    /// The local health score (Lifeguard). 0 means healthy.
    pub health_score: u32,
    /// True after the first push/pull. Until then, this node may know only some members.
    pub has_merged: bool,
    /// True if this node seems to be isolated, alone or with a few other members.
    pub isolated: bool,
    /// How often other members have suspected this node or declared it failed in the last three minutes; 0 if
    /// too rarely to matter.
    pub accused: usize,
    /// The time of the member clock.
    pub member_time: u64,
    /// The time of the event clock.
    pub event_time: u64,
    /// The time of the query clock.
    pub query_time: u64,
    /// The number of join and leave intents in the gossip queue.
    pub intent_queue: usize,
    /// The number of queued user events.
    pub event_queue: usize,
    /// The number of queued queries.
    pub query_queue: usize,
    /// The number of times that this node's coordinate was reset.
    pub coordinate_resets: u64,
    /// The number of messages from peers that were refused.
    pub refused_messages: u64,
}
