//! A log of what the operator has done, which hosts have had a push/pull, and which events they have delivered. It has
//! only facts that can be seen from outside a node.

use std::collections::BTreeMap;

use crate::net::Net;
use crate::transport::Plaintext;
use crate::{HostId, OldSnapshot, World};
use fyrd_core::node::{CommandId, ExchangeId};
use fyrd_core::time::Time;
use fyrd_core::wire::{StreamDecoder, StreamMessage};

/// The log of a world, in the order in which things happened.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub entries: Vec<Entry>,
    /// When each unanswered push/pull was dialled.
    requests: BTreeMap<Request, Time>,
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
    /// The start of a push/pull of this host, or of an earlier one that it still waits for.
    fn oldest_request(&self, host: HostId, dialled_at: Time) -> Time {
        let own = self
            .requests
            .iter()
            .filter(|(request, _)| request.dialler == host);
        own.map(|(_, at)| *at).fold(dialled_at, Time::min)
    }
}

impl World {
    /// Starts the log that [`SinceJoin`](crate::check::SinceJoin) reads. Call this before hosts are added.
    pub fn keep_history(&mut self) {
        self.net.history = Some(History::default());
    }

    pub(crate) fn history(&self) -> &[Entry] {
        let history = self.net.history.as_ref();
        &history.expect("the world keeps a history").entries
    }
}

impl Net {
    pub(crate) fn note_step(&mut self, host: HostId, step: Step) {
        if let Some(history) = &mut self.history {
            if matches!(step, Step::Stopped) {
                history.requests.retain(|request, _| request.dialler != host);
            }
            let at = self.now;
            history.entries.push(Entry { at, host, step });
        }
    }

    pub(crate) fn note_dial(&mut self, request: Request, plain: Option<&Plaintext>) {
        if let Some(history) = &mut self.history
            && plain.is_some_and(|plain| offers_state(&plain.bytes))
        {
            history.requests.insert(request, self.now);
        }
    }

    /// Logs the arrival of a request at `responder`, if it is a push/pull.
    pub(crate) fn note_request(&mut self, request: Request, responder: HostId) {
        if let Some(history) = &self.history
            && let Some(&dialled_at) = history.requests.get(&request)
        {
            let peer = request.dialler;
            let dialled_at = history.oldest_request(responder, dialled_at);
            self.note_step(responder, Step::PushPull { peer, dialled_at });
        }
    }

    /// Logs the end of a request, if it is a push/pull. `responder` is `None` if there was no reply.
    pub(crate) fn note_reply(&mut self, request: Request, responder: Option<HostId>) {
        if let Some(history) = &mut self.history
            && let Some(dialled_at) = history.requests.remove(&request)
            && let Some(peer) = responder
        {
            let dialled_at = history.oldest_request(request.dialler, dialled_at);
            self.note_step(request.dialler, Step::PushPull { peer, dialled_at });
        }
    }
}

/// Returns true for a push/pull, except an empty one, with which a node only reads a stranger's member list.
fn offers_state(plain: &[u8]) -> bool {
    let mut decoder = StreamDecoder::default();
    decoder.push(plain);
    match decoder.message() {
        Ok(StreamMessage::PushPull(state)) => !state.nodes.is_empty() || !state.user_state.is_empty(),
        _ => false,
    }
}
