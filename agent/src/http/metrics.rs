//! The agent's metrics in the OpenMetrics format. Only a few failed members have a series of their own, because every
//! agent exports such a series.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text::encode_eof};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use super::members;
use super::totals::Totals;
use crate::checks::State;
use crate::events::handlers::by_label;
use crate::status::Status;
use fyrd_core::node::Site;
use fyrd_core::node::{Reach, Reachability};
use fyrd_core::serf::measures::RoundTrips;
use fyrd_core::serf::{Member, MemberStatus};
use fyrd_core::swim::measures::Tally;
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::members::reach;
use fyrd_runtime::members::ready::is_drained;
use fyrd_runtime::members::sites::{Sites, count_ready};
use fyrd_runtime::{panics, snapshot};

/// The media type of [`text`].
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The maximum number of failed members that the metrics name.
const NAMED_FAILURES_MAX: usize = 8;

/// Formats the metrics as text.
pub(super) fn text(
    status: Status,
    totals: Totals,
    sites: Option<Sites>,
    members: &[Arc<Member>],
) -> Result<String, fmt::Error> {
    let mut statuses = BTreeMap::from(["alive", "leaving", "left", "failed"].map(|status| (status, 0)));
    for member in members {
        *statuses.entry(member.status.as_str()).or_insert(0) += 1;
    }
    // All agents name the same members, so that the cluster as a whole also has few label values.
    let failed = members
        .iter()
        .filter(|member| member.status == MemberStatus::Failed);
    let failed: BTreeSet<&Arc<str>> = failed.map(|member| &member.name).collect();

    let mut process = Registry::with_prefix("process");
    process.register_collector(Box::new(ProcessCollector {
        started: status.started,
        memory: totals.memory,
    }));
    let mut agent = Registry::with_prefix("fyrd");
    agent.register_collector(Box::new(AgentCollector {
        statuses,
        failed: failed.into_iter().take(NAMED_FAILURES_MAX).cloned().collect(),
        position: members::position(members, &status.name),
        status,
        totals,
        sites,
    }));

    let mut text = String::new();
    encode_registry(&mut text, &agent)?;
    encode_registry(&mut text, &process)?;
    encode_eof(&mut text)?;
    Ok(text)
}

#[derive(Debug)]
struct AgentCollector {
    statuses: BTreeMap<&'static str, u32>,
    failed: Vec<Arc<str>>,
    position: Option<usize>,
    status: Status,
    totals: Totals,
    sites: Option<Sites>,
}

#[derive(Debug)]
struct ProcessCollector {
    started: Time,
    memory: Option<(f64, f64)>,
}

/// Writes metrics in the OpenMetrics text format.
struct MetricWriter<'a>(DescriptorEncoder<'a>);

type Labels<'a, const N: usize> = [(&'a str, &'a str); N];

impl MetricWriter<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: impl Into<f64>) -> fmt::Result {
        self.gauges(name, help, [([], value)])
    }

    fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a, N>, impl Into<f64>)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in values {
            ConstGauge::<f64>::new(value.into()).encode(metric.encode_family(&labels.as_slice())?)?;
        }
        Ok(())
    }

    fn gauge_with_unit(&mut self, unit: Unit, name: &str, help: &str, value: f64) -> fmt::Result {
        let mut metric = self
            .0
            .encode_descriptor(name, help, Some(&unit), MetricType::Gauge)?;
        let none: &[(&str, &str)] = &[];
        ConstGauge::new(value).encode(metric.encode_family(&none)?)
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.counters(name, help, [([], value)])
    }

    fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Labels<'a, N>, u64)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in values {
            ConstCounter::new(value).encode(metric.encode_family(&labels.as_slice())?)?;
        }
        Ok(())
    }

    /// Adds a histogram. Each bucket counts the values between two bounds, and the last bucket those above all bounds.
    fn histogram(
        &mut self,
        name: &str,
        help: &str,
        seconds: f64,
        count: u64,
        buckets: impl IntoIterator<Item = (f64, u64)>,
    ) -> fmt::Result {
        let mut metric = self
            .0
            .encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?;
        let buckets: Vec<_> = buckets.into_iter().collect();
        metric.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)
    }

    fn info(&mut self, name: &str, help: &str, labels: Labels<'_, 2>) -> fmt::Result {
        // Many readers do not know the OpenMetrics type "info". A gauge with the value 1 has the same effect.
        self.gauges(&format!("{name}_info"), help, [(labels, 1.0)])
    }
}

impl Collector for AgentCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let writer = &mut MetricWriter(encoder);
        self.build_and_keys(writer)?;
        self.membership(writer)?;
        self.sites(writer)?;
        network(writer, &self.status, &self.totals)?;
        messages(writer, &self.totals)?;
        self.checks(writer)?;
        self.handlers(writer)?;
        self.templates(writer)?;
        self.host_keys(writer)?;
        writer.counter(
            "panics",
            "Internal errors that the agent has caught and survived",
            panics::isolated_count(),
        )?;
        self.snapshot(writer)
    }
}

impl AgentCollector {
    fn build_and_keys(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let Status { profile, node, .. } = &self.status;
        writer.info(
            "build",
            "Agent version and timing profile",
            [("version", env!("CARGO_PKG_VERSION")), ("profile", profile)],
        )?;

        if let Some(keys) = node.keys {
            let help = "Step of turning encryption on; below 3, the agent accepts plaintext";
            writer.gauge("encryption_step", help, keys.step as u8)?;
        }

        if let Some(keys) = node.enforced_keys() {
            writer.gauge(
                "keyring_keys",
                "Number of keys in the keyring; all of them decrypt",
                keys.count as f64,
            )?;
            writer.info(
                "primary_key",
                "The primary key, which encrypts; more than one fingerprint in a cluster means an \
                 unfinished rotation",
                [
                    ("fingerprint", &keys.fingerprint.to_string()),
                    ("cipher", &keys.cipher.to_string()),
                ],
            )?;
        }
        Ok(())
    }

    fn membership(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let stats = &self.status.node.stats;
        let statuses = self.statuses.iter();
        writer.gauges(
            "members",
            "Members by status, including this one",
            statuses.map(|(status, count)| ([("status", *status)], *count)),
        )?;
        writer.gauges(
            "member_failed",
            "The first few failed members by name",
            self.failed.iter().map(|name| ([("member", &**name)], 1.0)),
        )?;

        writer.gauge(
            "health_score",
            "Local health score (Lifeguard); 0 is healthy",
            stats.health_score,
        )?;
        writer.gauge(
            "isolated",
            "Whether this agent has lost contact with the other members",
            stats.isolated,
        )?;
        writer.gauge(
            "overloaded",
            "Whether this agent is short of CPU time, and so detects failures later",
            self.status.node.is_overloaded,
        )?;
        reachability(writer, &self.status.node.reachability)?;
        writer.gauge(
            "accused",
            "Reports in the last 3 minutes that this host does not answer; 0 below the warning threshold",
            stats.accused as f64,
        )?;
        writer.gauge(
            "ready",
            "Whether /readyz reports this host as ready",
            self.status.is_ready(),
        )?;
        if let Some(position) = self.position {
            writer.gauge(
                "peer_position",
                "Zero-based position among the live members of the same role, sorted by name",
                position as f64,
            )?;
        }

        let changes = &self.totals.members;
        writer.counters(
            "member_events",
            "Member events by type; a flap is a join soon after a failure",
            [
                ([("event", "join")], changes.join),
                ([("event", "leave")], changes.leave),
                ([("event", "failed")], changes.failed),
                ([("event", "update")], changes.update),
                ([("event", "reap")], changes.reap),
                ([("event", "flap")], changes.flap),
            ],
        )?;
        writer.counter(
            "isolations",
            "Number of times this agent has become isolated",
            self.totals.isolations,
        )
    }

    fn sites(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let Some(sites) = &self.sites else {
            return Ok(());
        };
        let mut gauges = |name: &str, help: &str, value: fn(&Site) -> Option<f64>| {
            let values = sites.list.iter();
            let values = values.filter_map(|site| Some(([("site", &*site.name)], value(site)?)));
            writer.gauges(name, help, values)
        };

        gauges(
            "site_members",
            "Members by site, excluding those that have left",
            |site| Some(site.members.len() as f64),
        )?;
        gauges("site_ready", "Ready members by site", |site| {
            Some(count_ready(site) as f64)
        })?;
        gauges(
            "site_rtt_seconds",
            "Typical round-trip time to the members of a site",
            |site| site.round_trip.map(|trip| trip.as_secs_f64()),
        )?;
        gauges(
            "site_silent",
            "Whether all members of a site have failed at once",
            |site| Some(site.silent_since.is_some().into()),
        )
    }

    fn checks(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        writer.gauge(
            "drained",
            "Whether an operator has taken this host out of service (fyrd drain)",
            is_drained(&self.status.node.tags),
        )?;

        let checks = &self.status.checks;
        if checks.is_empty() {
            return Ok(());
        }
        let checks = || checks.iter().map(|check| ([("check", &*check.name)], check));
        writer.gauges(
            "check_passing",
            "Whether a health check is passing",
            checks().map(|(labels, check)| (labels, check.state == State::Passing)),
        )?;
        writer.gauges(
            "check_duration_seconds",
            "Duration of the last run of a health check",
            checks().map(|(labels, check)| (labels, check.seconds)),
        )
    }

    fn handlers(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let handlers = by_label(&self.status.handlers);
        if handlers.is_empty() {
            return Ok(());
        }

        let runs = handlers.iter().flat_map(|(name, handler)| {
            let results = [
                ("done", handler.succeeded),
                ("failed", handler.failed),
                ("ended", handler.killed),
                ("dropped", handler.dropped),
                ("unsent", handler.unsent),
            ];
            results.map(|(result, count)| ([("handler", name.as_str()), ("result", result)], count))
        });
        writer.counters(
            "handler_runs",
            "Handler runs by result: done, failed, ended (timed out), dropped (queue full), or unsent \
             (response not sent)",
            runs,
        )?;

        let queued = handlers.iter();
        let queued = queued.map(|(name, handler)| ([("handler", name.as_str())], handler.queued as f64));
        writer.gauges("handler_queue_length", "Events queued for a handler", queued)
    }

    fn templates(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let templates = &self.status.templates;
        if templates.is_empty() {
            return Ok(());
        }

        let renders = templates.iter().flat_map(|(file, report)| {
            let results = [("written", report.written), ("failed", report.failures)];
            results.map(|(result, count)| ([("file", file.as_str()), ("result", result)], count))
        });
        writer.counters(
            "template_renders",
            "Template updates by result: written, or failed in rendering, check, write or command",
            renders,
        )?;

        let templates = templates.iter();
        writer.gauges(
            "template_current",
            "Whether a template's output file is up to date; 0 if it is held back or failing",
            templates.map(|(file, report)| ([("file", file.as_str())], report.is_current())),
        )
    }

    fn host_keys(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let Some(problems) = self.status.host_key_problems else {
            return Ok(());
        };
        writer.gauge(
            "host_key_problems",
            "Host key problems that would break a rotation that excludes a stolen host",
            problems as f64,
        )
    }

    fn snapshot(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let Some(status) = &self.status.snapshot else {
            return Ok(());
        };
        let degraded = matches!(status.state, snapshot::State::Degraded { .. });
        writer.gauge(
            "snapshot_degraded",
            "Whether the snapshot is currently not being written",
            degraded,
        )?;
        writer.counter("snapshot_flushes", "Successful snapshot flushes", status.flushes)?;
        writer.counter(
            "snapshot_failures",
            "Number of times snapshot writes have been interrupted",
            status.failures,
        )?;
        writer.gauge_with_unit(
            Unit::Bytes,
            "snapshot_size",
            "Size of the snapshot on disk",
            status.bytes as f64,
        )?;

        let at = status.last_flush.map_or(0.0, unix_seconds);
        writer.gauge_with_unit(
            Unit::Seconds,
            "snapshot_last_flush_timestamp",
            "Unix time of the last successful snapshot flush; 0 if there was none",
            at,
        )
    }
}

fn reachability(writer: &mut MetricWriter<'_>, state: &Reachability) -> fmt::Result {
    writer.gauges(
        "reachability",
        "How members reach this host: 1 for the path in use",
        ["direct", "gateway", "none"].map(|path| ([("path", path)], path == reach::path(state))),
    )?;
    if let Reach::Relayed { spare, .. } = &state.reach {
        writer.gauge(
            "spare_gateway_ready",
            "Whether a spare gateway is ready for this guest to fail over to",
            spare.is_some(),
        )?;
    }
    Ok(())
}

fn network(writer: &mut MetricWriter<'_>, status: &Status, totals: &Totals) -> fmt::Result {
    let node = &status.node;
    let counters = &node.counters;
    let traffic = &totals.traffic;
    writer.counters(
        "packets",
        "UDP packets sent and received, including rejected ones",
        [
            ([("direction", "in")], counters.datagrams_received),
            ([("direction", "out")], counters.datagrams_sent),
        ],
    )?;
    writer.counters(
        "packet_bytes",
        "Bytes of UDP packets sent and received",
        [
            ([("direction", "in")], bytes(&traffic.udp_received)),
            ([("direction", "out")], bytes(&traffic.udp_sent)),
        ],
    )?;
    writer.counters(
        "packets_rejected",
        "Rejected UDP packets: malformed, with the wrong label, or not decryptable with any key",
        [
            (
                [("reason", "unreadable")],
                counters.datagrams_refused + counters.datagrams_mislabelled,
            ),
            ([("reason", "no_key")], counters.datagrams_undecryptable),
        ],
    )?;

    let senders: Vec<_> = node.rejected_senders.iter().map(ToString::to_string).collect();
    writer.gauges(
        "rejected_sender",
        "Hosts whose packets or streams were rejected in the last ten minutes",
        senders.iter().map(|ip| ([("address", ip.as_str())], 1.0)),
    )?;
    writer.counter(
        "packets_unsent",
        "UDP packets that this host failed to send",
        counters.datagrams_unsent,
    )?;

    if status.is_gateway {
        let guests = node.guests;
        writer.gauge(
            "guests",
            "Guests (hosts behind NAT) that this gateway relays for",
            guests.active as f64,
        )?;
        writer.gauges(
            "guest_ports",
            "Allocated ports on this gateway: advertised by a guest, kept as a spare, or reserved for a \
             departed guest",
            [
                ([("use", "active")], guests.active as f64),
                ([("use", "spare")], guests.spare as f64),
                ([("use", "departed")], guests.departed as f64),
            ],
        )?;
        writer.counter(
            "guest_bytes",
            "Bytes of UDP packets relayed to guests",
            counters.guest_bytes,
        )?;
    }

    writer.counters(
        "streams",
        "TCP streams by direction and outcome",
        [
            (
                [("direction", "in"), ("result", "accepted")],
                counters.streams_accepted,
            ),
            (
                [("direction", "in"), ("result", "unreadable")],
                counters.streams_refused,
            ),
            (
                [("direction", "in"), ("result", "too_many")],
                counters.streams_over_cap,
            ),
            (
                [("direction", "out"), ("result", "connected")],
                traffic.tcp_connected,
            ),
        ],
    )?;
    writer.counter(
        "stream_bytes_sent",
        "Bytes of messages sent over TCP streams",
        bytes(&traffic.tcp_sent),
    )?;

    writer.counter(
        "messages_rejected",
        "Messages from members that were refused as invalid or over a limit",
        node.stats.refused_messages,
    )?;
    writer.counter(
        "events_missed",
        "User events that this agent missed (a lower bound)",
        node.missed_events,
    )?;
    writer.counter(
        "events_late",
        "User events delivered after one with a higher Lamport time",
        node.late_events,
    )
}

fn messages(writer: &mut MetricWriter<'_>, totals: &Totals) -> fmt::Result {
    let swim = &totals.swim;
    let serf = &totals.serf;
    writer.counters(
        "gossip_messages",
        "Messages that changed this agent's state",
        [
            ([("kind", "alive")], swim.alive),
            ([("kind", "suspect")], swim.suspect),
            ([("kind", "dead")], swim.dead),
        ],
    )?;
    writer.counter(
        "degraded_probes",
        "Probes that were slowed down by this node's local health score",
        swim.degraded_probes,
    )?;

    let trips = &serf.round_trips;
    writer.histogram(
        "probe_rtt",
        "Round-trip times of direct pings",
        trips.seconds,
        trips.count,
        RoundTrips::BOUNDS
            .iter()
            .copied()
            .chain([f64::INFINITY])
            .zip(trips.buckets),
    )?;

    writer.counter("user_events", "User events handled", totals.user_events)?;
    writer.counter("queries", "Queries received", serf.queries)?;
    writer.counters(
        "query_responses",
        "Acks and responses received for this node's queries",
        [
            ([("result", "ack")], serf.acks),
            ([("result", "response")], serf.responses),
            ([("result", "duplicate_ack")], serf.duplicate_acks),
            ([("result", "duplicate_response")], serf.duplicate_responses),
        ],
    )
}

impl Collector for ProcessCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let writer = &mut MetricWriter(encoder);
        writer.gauge_with_unit(
            Unit::Seconds,
            "start_time",
            "Start time of the process, in seconds since the Unix epoch",
            unix_seconds(self.started),
        )?;

        let Some((all, resident)) = self.memory else {
            return Ok(());
        };
        writer.gauge_with_unit(
            Unit::Bytes,
            "resident_memory",
            "Resident memory size in bytes",
            resident,
        )?;
        writer.gauge_with_unit(Unit::Bytes, "virtual_memory", "Virtual memory size in bytes", all)
    }
}

fn bytes(tally: &Tally) -> u64 {
    // The sizes of packets are integers, and so is their sum.
    tally.sum as u64
}

fn unix_seconds(at: Time) -> f64 {
    clock::to_unix(at).since(Time::ZERO).as_secs_f64()
}
