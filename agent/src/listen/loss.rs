//! Logs lost records without flooding the log.
//!
//! A client that monitors the log too slowly would also lose the line about its losses, which would cause the next such
//! line. So the first loss is logged at once, and further losses are summed up at intervals.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tracing::warn;

use fyrd_runtime::log_throttle::LogThrottle;

/// The minimum time between two log lines about the losses of one client.
const RPC_LOSS_REPORT: Duration = Duration::from_secs(10);

/// Counts the losses of one kind.
#[derive(Debug)]
pub(crate) struct Loss {
    /// The log text in front of the count.
    text: String,
    /// Writes the log line in the name of the component that has the losses.
    log: fn(&str),
    untold: Cell<u64>,
    told: LogThrottle,
}

impl Loss {
    /// Counts losses of the RPC server.
    pub(crate) fn new(text: String) -> Loss {
        Loss::logged(text, |line| warn!(target: "agent.ipc", "{line}"))
    }

    pub(crate) fn logged(text: String, log: fn(&str)) -> Loss {
        Loss {
            text,
            log,
            untold: Cell::new(0),
            told: LogThrottle::new(RPC_LOSS_REPORT),
        }
    }

    /// Counts losses, and logs them if enough time has passed.
    pub(crate) fn add(&self, count: u64) {
        self.add_at(Instant::now(), count);
    }

    fn add_at(&self, now: Instant, count: u64) {
        self.untold.set(self.untold.get().saturating_add(count));
        if self.untold.get() > 0 && self.told.allows(now) {
            self.tell();
        }
    }

    fn tell(&self) {
        let count = self.untold.take();
        (self.log)(&format!("{} (count: {count})", self.text));
    }
}

impl Drop for Loss {
    fn drop(&mut self) {
        if self.untold.get() > 0 {
            self.tell();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_loss_is_logged_at_once_and_further_ones_in_sums() {
        let loss = Loss::new("x".to_owned());
        let start = Instant::now();
        loss.add_at(start, 0);
        loss.add_at(start, 1);
        assert_eq!(
            loss.untold.get(),
            0,
            "told at once, for nothing was told when nothing was lost"
        );
        for _ in 0..1000 {
            loss.add_at(start, 2);
        }
        assert_eq!(loss.untold.get(), 2000, "summed up");
        loss.add_at(start + RPC_LOSS_REPORT, 0);
        assert_eq!(loss.untold.get(), 0, "told after the interval");
    }
}
