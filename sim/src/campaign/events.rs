//! The user events that scripts send: at boot, from cron on several hosts at once, and over a long time.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{PLAINTEXT_MARKER, Run};
use crate::HostId;
use fyrd_core::serf::Command;

/// The number of events in a long history. It exceeds what one push/pull carries.
const HISTORY_EVENTS: usize = 520;

impl Run {
    pub(super) fn run_boot_script(&mut self, host: HostId) {
        if self.plan.has_boot_scripts && self.rng.random() {
            self.send_from_script(host, "boot", false);
        }
    }

    /// Lets up to three hosts send up to three events each, a few milliseconds apart.
    pub(super) fn send_event_burst(&mut self) {
        let up = self.hosts_where(Run::is_active_member);
        let senders: Vec<HostId> = up.sample(&mut self.rng, 3).copied().collect();
        let coalesce = self.rng.random();
        for _ in 0..self.rng.random_range(1..=3) {
            for &host in &senders {
                self.send_from_script(host, "cron", coalesce);
                self.run_random_time(1..20);
            }
        }
    }

    pub(super) fn send_history(&mut self) {
        if self.plan.has_history {
            for _ in 0..HISTORY_EVENTS {
                self.send_from_script(self.hosts[0], "history", false);
                self.run_random_time(20..40);
            }
            self.run_until_stable(self.timeouts().spread);
        }
    }

    /// Sends a script's event. Half of the payloads identify the sender; the others are equal on all hosts.
    fn send_from_script(&mut self, host: HostId, script: &str, coalesce: bool) {
        let name = format!("{PLAINTEXT_MARKER} {script}");
        let payload = Vec::from_iter(self.rng.random::<bool>().then_some(host.0 as u8));
        self.world.command(
            host,
            Command::UserEvent {
                name,
                payload,
                coalesce,
            },
        );
    }
}
