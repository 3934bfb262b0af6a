//! Writes a host's starts, commands and deliveries to the world's [history](crate::history).

use super::Host;
use crate::history::{Entry, History, Request, Settings, Step};
use crate::net::Net;
use crate::transport::Plaintext;
use crate::{HostId, World};
use fyrd_core::node::{CommandId, ExchangeId, NodeConfig};
use fyrd_core::serf::{Command, Event};
use fyrd_core::wire::{StreamDecoder, StreamMessage};

impl Host {
    pub(super) fn log_start(&self, net: &mut Net, config: &NodeConfig) {
        let settings = Settings {
            has_snapshot: config.records,
            is_serf: config.profile.behaves_as_serf(),
            has_left: config.left && !config.rejoin_after_leave,
            seeds_hash: self.seeds_hash,
            wall_clock_error_ms: self.wall_clock_error_ms,
        };
        net.note_step(self.id, Step::Started(settings));
    }

    pub(super) fn log_command(&self, net: &mut Net, id: CommandId, command: &Command) {
        match command {
            Command::UserEvent { name, .. } => {
                let name = name.clone();
                net.note_step(self.id, Step::EventCommand { name, id });
            }
            Command::Join { .. } => net.note_step(self.id, Step::JoinCommand),
            _ => {}
        }
    }

    pub(super) fn log_delivery(&self, net: &mut Net, event: &Event) {
        if let Event::User { name, .. } = event {
            let name = name.clone();
            let index = self.events.len();
            net.note_step(self.id, Step::Delivered { name, index });
        }
    }

    /// Identifies an exchange of the host's current run.
    pub(super) fn request(&self, exchange: ExchangeId) -> Request {
        Request {
            dialler: self.id,
            life: self.transport.life,
            exchange,
        }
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
                let own = history
                    .requests
                    .extract_if(.., |request, _| request.dialler == host);
                history.orphans.extend(own.map(|(request, _)| request));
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
            && let Some(dialled_at) = history.dialled_at(request, self.now)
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
