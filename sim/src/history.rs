//! A log of what the operator has done, which hosts have had a push/pull, and which events they have delivered. It has
//! only facts that can be seen from outside a node.

use std::collections::{BTreeMap, BTreeSet};

use crate::{HostId, OldSnapshot};
use fyrd_core::node::{CommandId, ExchangeId};
use fyrd_core::time::Time;

/// The log of a world, in the order in which things happened.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub entries: Vec<Entry>,
    /// When each unanswered push/pull was dialled.
    pub requests: BTreeMap<Request, Time>,
    /// The requests of hosts that have stopped since. They can still arrive.
    pub orphans: BTreeSet<Request>,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub at: Time,
    pub host: HostId,
    pub step: Step,
}

/// Something that a host has done, or that was done to it.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Started(Settings),
    Stopped,
    NewDisk,
    Renamed,
    /// The operator means the host to be in the cluster with this number.
    Moved(usize),
    SnapshotConverted(OldSnapshot),
    /// The snapshot keeps its events, but no longer shows that the host has joined.
    JoinForgotten,
    JoinCommand,
    EventCommand {
        name: String,
        id: CommandId,
    },
    /// `index` is the delivery's place in the host's list of events.
    Delivered {
        name: String,
        index: usize,
    },
    /// The host has received a request or a reply of a push/pull.
    PushPull {
        peer: HostId,
        dialled_at: Time,
    },
}

/// What the operator has chosen for one start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    pub has_snapshot: bool,
    pub is_serf: bool,
    /// True after `fyrd leave`.
    pub has_left: bool,
    pub seeds_hash: u64,
    pub wall_clock_error_ms: i64,
}

/// Identifies a stream that a host has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Request {
    pub dialler: HostId,
    pub life: u32,
    pub exchange: ExchangeId,
}

impl History {
    /// When a push/pull was dialled; `None` for another kind of request.
    pub fn dialled_at(&self, request: Request, now: Time) -> Option<Time> {
        let dialled_at = self.requests.get(&request).copied();
        dialled_at.or(self.orphans.contains(&request).then_some(now))
    }

    /// The start of a push/pull of this host, or of an earlier one that it still waits for.
    pub fn oldest_request(&self, host: HostId, dialled_at: Time) -> Time {
        let own = self
            .requests
            .iter()
            .filter(|(request, _)| request.dialler == host);
        own.map(|(_, at)| *at).fold(dialled_at, Time::min)
    }
}
