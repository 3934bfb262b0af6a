//! Metrics: counters, samples and gauges with Serf's names (docs/internals/serf-reference.md#telemetry). They stay in memory for
//! a minute, and can be sent to statsd or statsite.
//!
//! Most parts of the agent report to [`Metrics`] directly. The protocol core and the driver (its network
//! loop) keep their own statistics, which [`run`] fetches periodically.

mod collect;
mod intervals;
mod statsd;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use jiff::Timestamp;

use crate::go::printable::may_break_line;
use crate::http::Totals;
use fyrd_core::swim::measures::Tally;
use intervals::MetricHistory;
use statsd::Exporter;

pub use collect::{EVENT_QUEUE_CAPACITY, fetch, memory_usage, run};

/// The prefix of every metric's name.
const METRIC_PREFIX: &str = "serf-agent";

/// The maximum length of a name in bytes. Users choose parts of the names, and a line must fit into a datagram.
const NAME_MAX: usize = 256;

/// The kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricKind {
    Counter,
    Sample,
    Gauge,
}

/// Collects metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics(Rc<RefCell<MetricsState>>);

#[derive(Debug)]
struct MetricsState {
    intervals: MetricHistory,
    totals: Totals,
    /// The number of RPC commands since the last [`fetch`].
    rpc_command_count: u64,
    exporters: Vec<Exporter>,
    /// The host's name in gauges that are sent to a server, because the server collects the gauges of many hosts.
    host: Option<String>,
}

impl Metrics {
    /// Creates empty metrics, and starts the tasks that send them. The addresses are not checked, because a server may
    /// be started later. An empty address means no server.
    pub fn new(statsd: &str, statsite: &str) -> Metrics {
        let mut exporters = Vec::new();
        if !statsite.is_empty() {
            exporters.push(Exporter::statsite(statsite));
        }
        if !statsd.is_empty() {
            exporters.push(Exporter::statsd(statsd));
        }
        let host = (!exporters.is_empty()).then(|| gethostname::gethostname().to_string_lossy().into_owned());
        Metrics(Rc::new(RefCell::new(MetricsState {
            intervals: MetricHistory::new(Instant::now()),
            totals: Totals::default(),
            rpc_command_count: 0,
            exporters,
            host,
        })))
    }

    /// Counts an RPC command. There may be a hundred thousand in a second, so this only increments a number
    /// until the next [`fetch`].
    pub(crate) fn count_rpc_command(&self) {
        self.0.borrow_mut().rpc_command_count += 1;
    }

    /// Adds to a counter. `by` holds the number of increments and their sum.
    pub(crate) fn add_to_counter(&self, name: &str, by: &Tally) {
        self.record(MetricKind::Counter, name, by);
    }

    /// Adds measurements to a sample.
    pub(crate) fn add_samples(&self, name: &str, measured: &Tally) {
        self.record(MetricKind::Sample, name, measured);
    }

    /// Sets a gauge.
    pub(crate) fn set_gauge(&self, name: &str, value: f64) {
        self.record(MetricKind::Gauge, name, &Tally::of(value));
    }

    /// Formats the metrics of all completed ten-second intervals.
    pub fn dump(&self) -> String {
        self.0.borrow().intervals.dump(Timestamp::now())
    }

    /// The totals since the start. They were last updated by [`fetch`].
    pub fn totals(&self) -> Totals {
        self.0.borrow().totals
    }

    fn update_totals(&self, to_totals: impl FnOnce(&mut Totals)) {
        to_totals(&mut self.0.borrow_mut().totals);
    }

    fn record(&self, kind: MetricKind, name: &str, tally: &Tally) {
        if tally.count == 0 {
            return;
        }
        let mut inner = self.0.borrow_mut();
        let host = if kind == MetricKind::Gauge {
            inner.host.as_deref()
        } else {
            None
        };
        let name = full_name(host, name);
        let now = Timestamp::now();
        if inner.intervals.record(now, kind, &name, tally) {
            for exporter in &mut inner.exporters {
                exporter.record(kind, &name, tally);
            }
        }
    }

    /// True if metrics are sent to a server.
    fn has_exporters(&self) -> bool {
        !self.0.borrow().exporters.is_empty()
    }

    /// Sends the collected metrics to the servers.
    fn flush(&self) {
        for exporter in &mut self.0.borrow_mut().exporters {
            exporter.flush();
        }
    }
}

/// The full name of a metric. Underscores replace blanks, as in Serf, and characters that could end a line.
fn full_name(host: Option<&str>, name: &str) -> String {
    let mut full = match host {
        Some(host) => format!("{METRIC_PREFIX}.{host}.{name}"),
        None => format!("{METRIC_PREFIX}.{name}"),
    };
    if full.len() > NAME_MAX {
        let end = full.floor_char_boundary(NAME_MAX);
        full.truncate(end);
    }
    full.replace(|c: char| c == ' ' || may_break_line(c), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_are_prefixed_sanitized_and_truncated() {
        assert_eq!(full_name(None, "serf.events.a b"), "serf-agent.serf.events.a_b");
        assert_eq!(full_name(Some("h"), "runtime.x"), "serf-agent.h.runtime.x");
        assert_eq!(full_name(None, "a\n[x]\0\u{85}"), "serf-agent.a_[x]__");
        let long = full_name(None, &"\u{fc}".repeat(300));
        assert!(
            long.len() <= NAME_MAX && long.len() >= NAME_MAX - 1,
            "{}",
            long.len()
        );
    }

    #[test]
    fn gauge_names_omit_the_hostname_if_metrics_are_not_exported() {
        let metrics = Metrics::new("", "");
        metrics.set_gauge("runtime.x", 1.0);
        metrics.add_to_counter("c", &Tally::default());
        let inner = metrics.0.borrow();
        let all = inner
            .intervals
            .dump(Timestamp::now() + std::time::Duration::from_secs(10));
        assert!(all.contains("[G] 'serf-agent.runtime.x': 1.000\n"), "{all}");
        assert!(!all.contains("serf-agent.c"), "{all}");
    }
}
