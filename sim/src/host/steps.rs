//! Writes a host's starts, commands and deliveries to the world's [history](crate::history).

use super::Host;
use crate::history::{Request, Settings, Step};
use crate::net::Net;
use fyrd_core::node::{CommandId, ExchangeId, NodeConfig};
use fyrd_core::serf::{Command, Event};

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
