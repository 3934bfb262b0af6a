//! Unfinished runs (executions) of event handlers, and their format in the store's `runs` tree.
//!
//! A run is stored in parts. The key is the run's id (u64) and the part's number (u16), and the concatenated
//! parts are a [`Run`] in msgpack, with named fields. Older releases ignore the tree, and write checkpoints
//! without its checksum. So the entries are valid only while the checkpoint has that checksum; a downgrade
//! invalidates them.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::clock;
use fyrd_core::serf::{Event, EventId, Origin};
use fyrd_core::time::Time;

/// The sequence number of a run. Runs start in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId(pub(in crate::snapshot) u64);

/// One execution of a handler: queued for a user event or for members that have departed, or started for an
/// event of any kind.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The handler; `None` until the event has been matched against the handlers.
    #[serde(default, serialize_with = "write_handler", deserialize_with = "read_handler")]
    pub handler: Option<HandlerId>,
    /// Whether the run is still queued, or has started.
    pub stage: Stage,
    /// The event's Lamport time; 0 unless it is a user event.
    pub ltime: u64,
    /// The name of a user event, or the type of another event.
    pub name: String,
    /// The event's payload or members; empty once the script has started, unless an earlier entry keeps the run queued.
    pub payload: Payload,
    /// The origin of a user event. Older releases do not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<StoredOrigin>,
}

/// An [`Origin`] in a form that stays meaningful after a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOrigin {
    #[serde(default)]
    id: u32,
    stamp: u64,
    sender: Option<String>,
    /// In nanoseconds since the Unix epoch.
    sent_at: u64,
}

/// The event payload of a run. A queue can hold many megabytes of payloads, so runs share them where
/// possible.
#[derive(Clone, Debug)]
pub enum Payload {
    /// The payload of this user event, shared with its other runs.
    Shared(Arc<Event>),
    /// An owned payload, such as one that was read from the disk.
    Owned(Vec<u8>),
}

/// Identifies a handler. All runs of that handler share one allocation.
pub type HandlerId = Arc<HandlerIdentity>;

/// What is stored to identify a handler. Its command line is not stored, so that the snapshot contains
/// nothing executable and no secrets from arguments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandlerIdentity {
    /// The SHA-256 of the command line.
    #[serde(with = "serde_bytes")]
    pub digest: Vec<u8>,
    /// The handler's filters and program, for the log.
    pub label: String,
}

/// The progress of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The run is queued behind earlier ones.
    Waiting,
    /// The run waits until this host has confirmed the handler's quorum, or that it is the event's owner.
    NeedsQuorum,
    /// The script has been started. Holds its process, if the operating system can identify it.
    Started(Option<Process>),
}

/// Identifies a handler's process across restarts of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The process ID.
    pub id: u32,
    /// Distinguishes the process from a later one that reuses its ID.
    pub birth: String,
    /// The time of its start in milliseconds since the Unix epoch. Older versions do not store it.
    #[serde(default)]
    pub started: Option<u64>,
    /// The inode of the process's output pipe, if the agent must read from it after a restart.
    #[serde(default)]
    pub output: Option<u64>,
}

impl Deref for Payload {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Payload::Owned(bytes) => bytes,
            Payload::Shared(event) => match &**event {
                Event::User { payload, .. } => payload,
                _ => &[],
            },
        }
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Payload) -> bool {
        **self == **other
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Payload, D::Error> {
        serde_bytes::deserialize(deserializer).map(Payload::Owned)
    }
}

impl RunId {
    /// The prefix in the keys of the run's parts.
    pub(in crate::snapshot) fn prefix(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

impl StoredOrigin {
    /// The origin of this event. `None` unless it is a user event whose origin is known.
    pub fn of(event: &Event) -> Option<StoredOrigin> {
        let Event::User { origin, .. } = event else {
            return None;
        };
        origin.is_known().then(|| StoredOrigin {
            id: origin.id.0,
            stamp: origin.stamp,
            sender: origin.sender.as_deref().map(str::to_owned),
            sent_at: clock::to_unix(origin.sent_at).as_nanos(),
        })
    }

    pub(in crate::snapshot) fn restore(&self) -> Origin {
        Origin {
            id: EventId(self.id),
            stamp: self.stamp,
            sender: self.sender.as_deref().map(Arc::from),
            sent_at: clock::from_unix(Time::from_nanos(self.sent_at)),
        }
    }

    /// The stamp and the sender. The time is left out, because it depends on the system clock when the run was stored.
    fn identity(&self) -> (u64, Option<&str>) {
        (self.stamp, self.sender.as_deref())
    }
}

impl Run {
    /// True if both runs are for the same event. Two hosts can send events that differ only in their origin.
    pub fn has_same_event(&self, other: &Run) -> bool {
        let [own_origin, other_origin] =
            [self, other].map(|run| run.origin.as_ref().map(StoredOrigin::identity));
        self.ltime == other.ltime
            && self.name == other.name
            && self.payload == other.payload
            && own_origin == other_origin
    }

    /// True if the run's event is a query.
    pub fn is_query(&self) -> bool {
        self.ltime == 0 && self.name == "query"
    }

    /// The approximate size in the store.
    pub(in crate::snapshot) fn size(&self) -> usize {
        const OVERHEAD_BYTES: usize = 192;
        const ORIGIN_OVERHEAD_BYTES: usize = 56;
        let origin = self.origin.as_ref().map_or(0, |origin| {
            origin.sender.as_ref().map_or(0, String::len) + ORIGIN_OVERHEAD_BYTES
        });
        self.name.len() + self.payload.len() + origin + OVERHEAD_BYTES
    }
}

fn write_handler<S: Serializer>(handler: &Option<HandlerId>, serializer: S) -> Result<S::Ok, S::Error> {
    handler.as_deref().serialize(serializer)
}

fn read_handler<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<HandlerId>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(Arc::new))
}
