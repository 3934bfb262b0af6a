//! Collects metrics from the node, the driver, the events and the process.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::time::sleep_until;

use super::Metrics;
use super::intervals::INTERVAL_LENGTH;
use crate::events::hub::Subscription;
use fyrd_core::node::Node;
use fyrd_core::serf::measures::SerfMeasures;
use fyrd_core::serf::{Event, Member, MemberEventKind};
use fyrd_core::swim::measures::{SwimMeasures, Tally};
use fyrd_runtime::driver::{Handle, Stopped, Traffic};

/// How often statistics are fetched if they are exported to statsd or statsite.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// If metrics are not exported, statistics are fetched this long before each in-memory interval ends.
const FETCH_LEAD_TIME: Duration = Duration::from_millis(100);

/// The capacity of the queue of events to count. It equals that of the event loop, or the log would report a
/// slow subscriber.
pub const EVENT_QUEUE_CAPACITY: usize = crate::daemon::event_loop::EVENT_QUEUE_CAPACITY;

/// A member is flapping if it comes back within this time after a failure.
const FLAP_WINDOW: Duration = Duration::from_secs(60);

/// The maximum number of failures that are remembered for the detection of flapping.
const MAX_TRACKED_FAILURES: usize = 4096;

/// Fetches statistics and counts events until the node stops. SIGUSR1 prints the metrics.
pub async fn run(metrics: Metrics, driver: Handle, mut events: Subscription) {
    let mut next = Instant::now();
    let mut dump_signal = DumpSignal::new();
    let mut failures = FailureTimes::default();

    loop {
        tokio::select! {
            event = events.recv() => match event {
                Some(event) => record_event_metrics(&metrics, &event, &mut failures),
                None => return,
            },
            () = sleep_until(next.into()) => {
                if fetch(&metrics, &driver).await.is_err() || set_gauges(&metrics, &driver).await.is_err() {
                    return;
                }
                metrics.flush();
                next = Instant::now() + time_until_next_fetch(metrics.has_exporters(), Timestamp::now());
            }
            () = dump_signal.next() => print_to_stderr(metrics.dump()),
        }
    }
}

/// The time until statistics are fetched again. If they are not exported, one fetch for each in-memory
/// interval is enough, and the process wakes up less often.
fn time_until_next_fetch(is_exported: bool, now: Timestamp) -> Duration {
    if is_exported {
        return EXPORT_INTERVAL;
    }
    let into = Duration::from_millis(
        now.as_millisecond()
            .rem_euclid(INTERVAL_LENGTH.as_millis() as i64) as u64,
    );
    let left = INTERVAL_LENGTH.saturating_sub(into + FETCH_LEAD_TIME);
    if left.is_zero() {
        left + INTERVAL_LENGTH
    } else {
        left
    }
}

/// Fetches the counts of the node and the driver since the last call, and adds them to `metrics`.
pub async fn fetch(metrics: &Metrics, driver: &Handle) -> Result<(), Stopped> {
    let (swim, serf, traffic) = driver.take_measures().await?;
    metrics.update_totals(|totals| {
        totals.swim.merge(&swim);
        totals.serf.merge(&serf);
        totals.traffic.merge(&traffic);
    });

    let commands = std::mem::take(&mut metrics.0.borrow_mut().rpc_command_count);
    increment_counter(metrics, "agent.ipc.command", commands);
    record_swim_metrics(metrics, &swim, &traffic);
    record_serf_metrics(metrics, &serf);
    Ok(())
}

async fn set_gauges(metrics: &Metrics, driver: &Handle) -> Result<(), Stopped> {
    let status = driver.status().await?;
    // These counts are not part of the status, because they take a scan of all members.
    let in_states = driver.read(Node::in_states).await?;

    metrics.set_gauge("memberlist.health.score", f64::from(status.stats.health_score));
    for (state, count) in ["alive", "suspect", "dead", "left"].iter().zip(in_states) {
        metrics.set_gauge(&format!("memberlist.node.instances.{state}"), count as f64);
    }
    if status.local_key_usage > 0 {
        metrics.set_gauge("fyrd.sealed_by_primary", status.local_key_usage as f64);
    }

    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    metrics.set_gauge("runtime.num_goroutines", tasks as f64);
    if let Some((all, resident)) = memory_usage() {
        metrics.set_gauge("runtime.sys_bytes", all);
        metrics.set_gauge("runtime.alloc_bytes", resident);
    }
    Ok(())
}

fn record_swim_metrics(metrics: &Metrics, swim: &SwimMeasures, traffic: &Traffic) {
    for (name, times) in [
        ("memberlist.msg.alive", swim.alive),
        ("memberlist.msg.suspect", swim.suspect),
        ("memberlist.msg.dead", swim.dead),
        ("memberlist.degraded.probe", swim.degraded_probes),
        ("memberlist.degraded.timeout", swim.degraded_timeouts),
        ("memberlist.tcp.accept", traffic.tcp_accepted),
        ("memberlist.tcp.connect", traffic.tcp_connected),
    ] {
        increment_counter(metrics, name, times);
    }
    metrics.add_to_counter("memberlist.udp.sent", &traffic.udp_sent);
    metrics.add_to_counter("memberlist.udp.received", &traffic.udp_received);
    metrics.add_to_counter("memberlist.tcp.sent", &traffic.tcp_sent);
}

fn record_serf_metrics(metrics: &Metrics, serf: &SerfMeasures) {
    for (name, times) in [
        ("serf.queries", serf.queries),
        ("serf.query_acks", serf.acks),
        ("serf.query_responses", serf.responses),
        ("serf.query_duplicate_acks", serf.duplicate_acks),
        ("serf.query_duplicate_responses", serf.duplicate_responses),
        ("serf.coordinate.rejected", serf.rejected_coordinates),
        ("serf.coordinate.zero-rtt", serf.zero_round_trips),
    ] {
        increment_counter(metrics, name, times);
    }

    for (name, tally) in [
        ("serf.msgs.sent", &serf.sent),
        ("serf.msgs.received", &serf.received),
        ("serf.queue.Intent", &serf.intent_queue),
        ("serf.queue.Event", &serf.event_queue),
        ("serf.queue.Query", &serf.query_queue),
        ("serf.coordinate.adjustment-ms", &serf.adjustment_ms),
    ] {
        metrics.add_samples(name, tally);
    }
}

fn increment_counter(metrics: &Metrics, name: &str, times: u64) {
    if times > 0 {
        metrics.add_to_counter(name, &Tally::ones(times));
    }
}

/// The time at which each member failed, for the detection of flapping.
type FailureTimes = BTreeMap<Arc<str>, Instant>;

fn record_event_metrics(metrics: &Metrics, event: &Event, failures: &mut FailureTimes) {
    let once = Tally::ones(1);
    match event {
        Event::Member { kind, members } => {
            for member in members {
                record_member_event(metrics, *kind, member, failures);
            }
        }
        Event::User { name, .. } => {
            metrics.update_totals(|totals| totals.user_events += 1);
            metrics.add_to_counter("serf.events", &once);
            metrics.add_to_counter(&format!("serf.events.{name}"), &once);
        }
        Event::Isolation { isolated } => {
            metrics.update_totals(|totals| totals.isolations += u64::from(*isolated));
            metrics.add_to_counter("fyrd.isolated", &Tally::ones(u64::from(*isolated)));
        }
        // The count of all queries comes from the node, because it includes queries that are not for this node.
        Event::Query { name, .. } => metrics.add_to_counter(&format!("serf.queries.{name}"), &once),
    }
}

fn record_member_event(
    metrics: &Metrics,
    kind: MemberEventKind,
    member: &Member,
    failures: &mut FailureTimes,
) {
    let once = Tally::ones(1);
    metrics.update_totals(|totals| {
        let changes = &mut totals.members;
        *match kind {
            MemberEventKind::Join => &mut changes.join,
            MemberEventKind::Leave => &mut changes.leave,
            MemberEventKind::Failed => &mut changes.failed,
            MemberEventKind::Update => &mut changes.update,
            MemberEventKind::Reap => &mut changes.reap,
        } += 1;
    });

    let name = match kind {
        MemberEventKind::Join => "serf.member.join",
        MemberEventKind::Leave => "serf.member.left",
        MemberEventKind::Failed => "serf.member.failed",
        MemberEventKind::Update => "serf.member.update",
        MemberEventKind::Reap => return,
    };
    metrics.add_to_counter(name, &once);

    if kind == MemberEventKind::Failed {
        failures.retain(|_, at| at.elapsed() < FLAP_WINDOW);
        if failures.len() < MAX_TRACKED_FAILURES {
            failures.insert(Arc::clone(&member.name), Instant::now());
        }
    }

    let failed = (kind == MemberEventKind::Join)
        .then(|| failures.remove(&member.name))
        .flatten();
    if failed.is_some_and(|at| at.elapsed() < FLAP_WINDOW) {
        metrics.update_totals(|totals| totals.members.flap += 1);
        metrics.add_to_counter("serf.member.flap", &once);
    }
}

/// The size of this process's address space and of its resident memory, in bytes. `None` if the system does not report
/// them.
pub fn memory_usage() -> Option<(f64, f64)> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let bytes = |key: &str| {
        let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
        let kibibytes: f64 = rest.trim().strip_suffix(" kB")?.parse().ok()?;
        Some(kibibytes * 1024.0)
    };
    Some((bytes("VmSize:")?, bytes("VmRSS:")?))
}

/// Writes the metrics to standard error. Another thread does this, because writing may block.
fn print_to_stderr(text: String) {
    // Bare spawn: a failure costs only this dump.
    let _ = std::thread::Builder::new()
        .name("metrics".to_string())
        .spawn(move || {
            let mut out = std::io::stderr().lock();
            // An error is ignored, because there is no other place to report it.
            let _ = out.write_all(text.as_bytes());
            let _ = out.flush();
        });
}

/// Waits for SIGUSR1, which requests a dump of the metrics.
#[cfg(unix)]
struct DumpSignal(Option<tokio::signal::unix::Signal>);

#[cfg(unix)]
impl DumpSignal {
    fn new() -> DumpSignal {
        use tokio::signal::unix::{SignalKind, signal};
        DumpSignal(signal(SignalKind::user_defined1()).ok())
    }

    async fn next(&mut self) {
        match &mut self.0 {
            Some(signal) => {
                signal.recv().await;
            }
            None => std::future::pending().await,
        }
    }
}

/// Never completes, because this system has no such signal.
#[cfg(not(unix))]
struct DumpSignal;

#[cfg(not(unix))]
impl DumpSignal {
    fn new() -> DumpSignal {
        DumpSignal
    }

    async fn next(&mut self) {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{MemberStatus, RawAddr, Tags};

    /// Without an exporter, they are fetched shortly before each in-memory interval ends.
    #[test]
    fn statistics_are_fetched_more_often_if_metrics_are_exported() {
        let at = |millis: i64| Timestamp::from_millisecond(millis).unwrap();
        let wait = |millis: i64| time_until_next_fetch(false, at(millis)).as_millis();
        assert_eq!(
            [0, 4_000, 9_899, 9_901, 19_950].map(wait),
            [9_900, 5_900, 1, 10_000, 10_000]
        );
        assert_eq!(time_until_next_fetch(true, at(4_000)), EXPORT_INTERVAL);
    }

    #[test]
    fn member_events_user_events_and_flaps_increment_their_counters() {
        let metrics = Metrics::new("", "");
        let member = Arc::new(Member {
            name: "n1".into(),
            addr: RawAddr::V4([10, 0, 0, 1]),
            port: 1,
            tags: Tags::new(),
            status: MemberStatus::Alive,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        });
        let mut failures = FailureTimes::default();

        use MemberEventKind::{Failed, Join, Leave, Reap, Update};
        for kind in [Join, Update, Failed, Join, Join, Leave, Reap] {
            let members = vec![Arc::clone(&member)];
            record_event_metrics(&metrics, &Event::Member { kind, members }, &mut failures);
        }
        let user = Event::User {
            ltime: 1,
            name: "a b".to_string(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        };
        record_event_metrics(&metrics, &user, &mut failures);

        let now = Timestamp::now() + Duration::from_secs(10);
        let dump = metrics.0.borrow().intervals.dump(now);
        let counts: Vec<String> = dump
            .lines()
            .filter_map(|line| line.split_once("[C] 'serf-agent.serf."))
            .map(|(_, rest)| {
                rest.split(" Sum")
                    .next()
                    .unwrap_or_default()
                    .replace("': Count:", "")
            })
            .collect();
        assert_eq!(
            counts,
            [
                "events 1",
                "events.a_b 1",
                "member.failed 1",
                "member.flap 1",
                "member.join 3",
                "member.left 1",
                "member.update 1"
            ]
        );
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn memory_usage_reports_resident_and_virtual_size() {
        let (all, resident) = memory_usage().unwrap();
        assert!(resident > 0.0 && all >= resident);
    }
}
