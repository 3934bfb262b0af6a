//! The runs of event handlers that have not finished, and their format in the tree `runs`.
//!
//! The key is the run's number (u64) and the number of a part (u16). The joined parts are a [`Run`] in msgpack,
//! with named fields. Released versions ignore the tree, and write checkpoints without its sum. So the entries
//! count only while the checkpoint has that sum: after a downgrade they are outdated.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use fyrd_core::serf::Event;

/// The number of a run. Runs start in the order of their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId(pub(super) u64);

/// A user event on its way to one handler, or another event whose script has started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The handler; `None` until the event has been matched against the handlers.
    #[serde(default, serialize_with = "write_handler", deserialize_with = "read_handler")]
    pub handler: Option<HandlerId>,
    /// How far the run has come.
    pub stage: Stage,
    /// The event's Lamport time; 0 unless it is a user event.
    pub ltime: u64,
    /// The name of a user event, or the type of another event.
    pub name: String,
    /// The event's payload; empty once the script has started, unless an earlier entry keeps the run queued.
    pub payload: Payload,
}

/// The payload of a run. A queue can hold many megabytes of them, so its runs share their events.
#[derive(Clone, Debug)]
pub enum Payload {
    /// The payload of this user event.
    Of(Arc<Event>),
    /// These bytes.
    Own(Vec<u8>),
}

/// Identifies a handler. All its runs share this.
pub type HandlerId = Arc<HandlerFacts>;

/// What is stored about a handler. The snapshot holds no command line: nothing in it can be executed, and arguments may
/// contain secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandlerFacts {
    /// The SHA-256 of the command line.
    #[serde(with = "serde_bytes")]
    pub digest: Vec<u8>,
    /// The handler's filters and program, for the log.
    pub label: String,
}

/// How far a run has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The script waits for its turn.
    Waiting,
    /// This host has yet to confirm the handler's quorum, or that it owns the event.
    NeedsQuorum,
    /// The script has been started, as this process if the system tells.
    Started(Option<Process>),
}

/// Identifies a process beyond the life of the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The process ID.
    pub id: u32,
    /// Tells the process from a later one with the same ID.
    pub birth: String,
    /// The time of its start in milliseconds since the Unix epoch. Older versions do not store it.
    #[serde(default)]
    pub started: Option<u64>,
    /// The inode of the pipe for its output, if the next agent has to read that.
    #[serde(default)]
    pub output: Option<u64>,
}

impl Deref for Payload {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Payload::Own(bytes) => bytes,
            Payload::Of(event) => match &**event {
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
        serde_bytes::deserialize(deserializer).map(Payload::Own)
    }
}

impl RunId {
    /// The prefix in the keys of the run's parts.
    pub(super) fn prefix(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

impl Run {
    /// True if the run's event is a query.
    pub fn is_query(&self) -> bool {
        self.ltime == 0 && self.name == "query"
    }

    /// The approximate size in the store.
    pub(super) fn size(&self) -> usize {
        const OVERHEAD_BYTES: usize = 192;
        self.name.len() + self.payload.len() + OVERHEAD_BYTES
    }
}

fn write_handler<S: Serializer>(handler: &Option<HandlerId>, serializer: S) -> Result<S::Ok, S::Error> {
    handler.as_deref().serialize(serializer)
}

fn read_handler<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<HandlerId>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(Arc::new))
}
