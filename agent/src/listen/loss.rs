//! Logs lost records without flooding the log.
//!
//! A client that monitors the log too slowly would also lose the line about its losses, which would cause the next such
//! line. So the first loss is logged at once, and further losses are summed up at intervals.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tracing::warn;

use fyrd_runtime::log_throttle::LogThrottle;

/// The minimum time between two log lines about the losses of one client.
const RPC_LOSS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Counts the losses of one kind.
#[derive(Debug)]
pub(crate) struct LossCounter {
    /// The log text in front of the count.
    text: String,
    /// Writes the log line under the target of the component that has the losses.
    log: fn(&str),
    unlogged: Cell<u64>,
    throttle: LogThrottle,
}

impl LossCounter {
    /// Counts losses of the RPC server.
    pub(crate) fn new(text: String) -> LossCounter {
        LossCounter::with_logger(text, |line| warn!(target: "agent.ipc", "{line}"))
    }

    pub(crate) fn with_logger(text: String, log: fn(&str)) -> LossCounter {
        LossCounter {
            text,
            log,
            unlogged: Cell::new(0),
            throttle: LogThrottle::new(RPC_LOSS_LOG_INTERVAL),
        }
    }

    /// Counts losses, and logs them if enough time has passed.
    pub(crate) fn add(&self, count: u64) {
        self.add_at(Instant::now(), count);
    }

    fn add_at(&self, now: Instant, count: u64) {
        self.unlogged.set(self.unlogged.get().saturating_add(count));
        if self.unlogged.get() > 0 && self.throttle.allows(now) {
            self.flush();
        }
    }

    fn flush(&self) {
        let count = self.unlogged.take();
        (self.log)(&format!("{} (count: {count})", self.text));
    }
}

impl Drop for LossCounter {
    fn drop(&mut self) {
        if self.unlogged.get() > 0 {
            self.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_loss_is_logged_at_once_and_later_ones_are_aggregated() {
        let loss = LossCounter::new("x".to_owned());
        let start = Instant::now();
        loss.add_at(start, 0);
        loss.add_at(start, 1);
        assert_eq!(
            loss.unlogged.get(),
            0,
            "told at once, for nothing was told when nothing was lost"
        );

        for _ in 0..1000 {
            loss.add_at(start, 2);
        }
        assert_eq!(loss.unlogged.get(), 2000, "summed up");

        loss.add_at(start + RPC_LOSS_LOG_INTERVAL, 0);
        assert_eq!(loss.unlogged.get(), 0, "told after the interval");
    }
}
