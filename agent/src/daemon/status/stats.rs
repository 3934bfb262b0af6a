//! Formats the status for `info`. All values are strings. Clients rely on every key
//! (docs/internals/serf-reference.md#commands).
//!
//! See [`crate::daemon`] for the terms *gateway*, *guest* and *site*.

use std::sync::LazyLock;
use std::time::Duration;

use crate::checks::{self, State as CheckState};
use crate::daemon::AgentState;
use crate::events::handlers::by_label;
use crate::events::label::program_name;
use crate::rpc::server::Groups;
use crate::rpc::stats;
use crate::status::{Status, format_timestamp};
use fyrd_core::node::Reach;
use fyrd_core::serf::Stats;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{KEY_USAGE_LIMIT, LocalKey, NodeStatus, ROTATE_KEY_ADVICE, Stopped};
use fyrd_runtime::keys::KeyStoreStatus;
use fyrd_runtime::members::list_trust::{self, User};
use fyrd_runtime::members::reach;
use fyrd_runtime::members::ready::is_drained;
use fyrd_runtime::snapshot::{self, State};

/// Collects all groups of statistics that `fyrd info` shows. Commands can contain secrets, so only their programs are
/// named unless `shows_commands`.
pub(crate) async fn collect(agent: &AgentState, shows_commands: bool) -> Result<Groups, Stopped> {
    let driver = &agent.driver;
    let node = driver.status().await?;
    let key_store = driver.key_store().status().await;
    let status = agent.status(node);
    let node = &status.node;

    let mut out = Groups::default();
    out.add_group_of(stats::NAME, &status.name);
    add_runtime(&mut out);
    add_serf(&mut out, &node.stats, node.enforced_keys().is_some());
    out.begin_required(stats::TAGS);
    for (key, value) in &node.tags {
        out.add(key, value);
    }
    add_handlers(&mut out, agent, &status, shows_commands);
    add_fyrd(&mut out, agent, &status);
    add_encryption(&mut out, agent, &status, key_store);
    add_gateway(&mut out, node, agent.relay_port_count);
    add_refused_traffic(&mut out, node, &agent.label);
    add_warnings(&mut out, node);

    out.begin("checks");
    for check in &status.checks {
        out.add(&check.name, describe_check(check));
    }
    out.begin("site_links");
    for link in &node.dead_links {
        out.add(&link.site, format_args!("down; relayed through {}", link.relay));
    }
    out.begin("templates");
    for (file, report) in &status.templates {
        out.add(file, report.summary(shows_commands));
    }
    if let Some(snapshot) = &status.snapshot {
        add_snapshot(&mut out, snapshot);
    }
    Ok(out)
}

/// Statistics about the process. The keys are those that Serf reports for Go's runtime, which clients expect.
fn add_runtime(out: &mut Groups) {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    };
    let os = match std::env::consts::OS {
        "macos" => "darwin",
        other => other,
    };

    // Cached, because the standard library reads files to get this number.
    static CPUS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    let tasks = tokio::runtime::Handle::try_current().map_or(0, |handle| handle.metrics().num_alive_tasks());

    out.begin("runtime");
    out.add("arch", arch);
    out.add("cpu_count", *CPUS);
    out.add("goroutines", tasks);
    out.add("max_procs", *CPUS);
    out.add("os", os);
    out.add("version", concat!("fyrd", env!("CARGO_PKG_VERSION")));
}

fn add_serf(out: &mut Groups, stats: &Stats, is_encrypted: bool) {
    out.begin(stats::ENCRYPTED.group);
    out.add("coordinate_resets", stats.coordinate_resets);
    out.add(stats::ENCRYPTED.key, is_encrypted);
    out.add("event_queue", stats.event_queue);
    out.add("event_time", stats.event_time);
    out.add("failed", stats.failed);
    out.add("health_score", stats.health_score);
    out.add("intent_queue", stats.intent_queue);
    out.add("left", stats.left);
    out.add("member_time", stats.member_time);
    out.add("members", stats.members);
    out.add("query_queue", stats.query_queue);
    out.add("query_time", stats.query_time);
}

/// The script of each event filter, and the counters of each handler.
fn add_handlers(out: &mut Groups, agent: &AgentState, status: &Status, shows_commands: bool) {
    out.begin_required("event_handlers");
    for (filter, script) in agent.handlers.scripts_by_filter() {
        out.add(
            &filter,
            if shows_commands {
                script
            } else {
                program_name(&script)
            },
        );
    }

    out.begin("handlers");
    if shows_commands {
        for (definition, counters) in &status.handlers {
            out.add(definition, counters);
        }
    } else {
        for (label, counters) in by_label(&status.handlers) {
            out.add(&label, counters);
        }
    }
}

/// The main statistics that Serf does not have, such as the uptime, the profile and the addresses.
fn add_fyrd(out: &mut Groups, agent: &AgentState, status: &Status) {
    let options = agent.options.borrow();
    out.begin(stats::FYRD);
    out.add("started", format_timestamp(status.started));
    out.add("uptime", format_uptime(status.uptime));
    out.add("profile", &status.profile);
    out.add("gossip_addr", agent.driver.address().local);
    out.add("rpc_addr", &options.rpc_addr);
    out.add(
        "reached",
        reach::describe(&status.node.reachability, clock::now()),
    );

    let optional = [
        (stats::INTERFACE.key, &options.interface),
        ("http_addr", &options.http_addr),
        ("dns_addr", &options.dns_addr),
    ];
    for (key, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
        out.add(key, value);
    }

    out.add_some(stats::TAGS_FILE.key, agent.tags.file());
    out.add_some(stats::DRAIN_UNSAVED.key, agent.tags.drain_save_error());
    let configured = &options.tags;
    if agent.tags.file().is_some() && !configured.is_empty() {
        let names: Vec<&str> = configured.keys().map(String::as_str).collect();
        out.add(stats::CONFIGURED_TAGS.key, names.join(", "));
    }
    if is_drained(configured) {
        out.add(stats::STARTS_DRAINED.key, true);
    }

    #[cfg(unix)]
    {
        // Cached, because it takes a system call.
        static UID: LazyLock<nix::unistd::Uid> = LazyLock::new(nix::unistd::geteuid);
        out.add(stats::UID.key, *UID);

        use std::hash::{BuildHasher, RandomState};
        static INSTANCE: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()));
        out.add(stats::INSTANCE.key, format_args!("{:016x}", *INSTANCE));
    }
}

/// The statistics and warnings about the keyring.
fn add_encryption(out: &mut Groups, agent: &AgentState, status: &Status, store: KeyStoreStatus) {
    let node = &status.node;
    out.begin(stats::ENCRYPTION);
    out.add_some(stats::KEY_WARNING.key, store.security_warning);
    let Some(keys) = node.keys else {
        return;
    };

    add_key_usage(out, node.local_key_usage, node.cluster_key_usage);
    out.add("cipher", keys.cipher);
    out.add(stats::PRIMARY_KEY.key, keys.fingerprint);
    out.add(stats::HELD_BACK.key, describe_held_back(&node.held_back_keys));
    out.add("source", store.source);
    out.add_some("step_warning", status.encryption_warning);
    out.add_some("stored_keyring", store.stored_keyring_note);
    out.add_some(stats::RESTART_WARNING.key, store.restart_warning);
    out.add(stats::OFFLINE_KEY_HOLDERS.key, node.offline_key_holders);
    let host_key = agent.host_keys.as_ref().map(|hosts| hosts.own().fingerprint());
    out.add_some(stats::HOST_KEY.key, host_key);
    out.add_some(stats::KEY_REFUSED_BY.key, node.key_refused_by.as_ref());
    if let Some(missed) = node.missed_key_change {
        out.add(stats::MISSED_KEY.key, missed.key);
        out.add(stats::MISSED_KEY_AT.key, missed.member);
    }
    out.add_some("rpc_warning", agent.rpc_warning.as_ref());
}

/// The numbers of packets that the primary key has encrypted since startup: `own` by this agent, and `all` by
/// all members together. A key's usage limit applies to the total.
fn add_key_usage(out: &mut Groups, own: u64, all: u64) {
    out.add("sealed_by_primary", own);
    out.add("sealed_by_all", all);
    if all >= KEY_USAGE_LIMIT {
        let warning = "the primary key is nearing its safe limit of encrypted packets";
        out.add("warning", format_args!("{warning}; {ROTATE_KEY_ADVICE}"));
    }
}

/// The fingerprints of the held-back keys, or "none".
fn describe_held_back(keys: &[LocalKey]) -> String {
    if keys.is_empty() {
        return "none".to_owned();
    }
    let describe = |key: &LocalKey| {
        let note = if key.locks_keyring {
            " (installed by hand)"
        } else {
            ""
        };
        format!("{}{note}", key.fingerprint)
    };
    Vec::from_iter(keys.iter().map(describe)).join(", ")
}

/// The relay statistics. On a gateway (relay): the numbers of guests (hosts behind NAT) and of ports. On a
/// guest: its gateway and its advertised address. Nothing on other hosts.
fn add_gateway(out: &mut Groups, node: &NodeStatus, ports: usize) {
    out.begin("gateway");
    if ports > 0 {
        let guests = node.guests;
        out.add("guests", guests.active);
        out.add("guests_spare", guests.spare);
        out.add("guests_departed", guests.departed);
        out.add("ports", ports);
        out.add("ports_taken", guests.active + guests.spare + guests.departed);
    } else if let Some((gateway, is_waiting)) = node.via {
        out.add_some("addr", gateway);
        if is_waiting {
            let warning = "the gateway has not allocated a port for this host yet, so no other host can reach it; see \
                the log for the reason";
            out.add("warning", warning);
        } else {
            out.add("announced_addr", node.reachability.address);
        }
        if let Reach::Relayed { spare, .. } = &node.reachability.reach {
            out.add_some("spare_addr", spare.as_ref().map(|spare| spare.address));
        }
    }
}

/// The numbers of packets and messages that this agent has refused, by reason, and of those that came with another
/// label than the cluster's.
fn add_refused_traffic(out: &mut Groups, node: &NodeStatus, label: &str) {
    let counters = &node.counters;
    let refused = [
        ("datagrams_malformed", counters.datagrams_refused),
        ("datagrams_stale", counters.datagrams_stale),
        ("datagrams_undecryptable", counters.datagrams_undecryptable),
        ("messages", node.stats.refused_messages),
        ("streams_over_cap", counters.streams_over_cap),
        ("streams_refused", counters.streams_refused),
        ("streams_yielded", counters.streams_yielded),
    ];
    out.begin("refused");
    for (key, count) in refused.into_iter().filter(|(_, count)| *count > 0) {
        out.add(key, count);
    }

    if !label.is_empty() || counters.datagrams_mislabelled > 0 || counters.streams_mislabelled > 0 {
        out.begin("label");
        out.add("name", label);
        out.add("discarded_packets", counters.datagrams_mislabelled);
        out.add("discarded_streams", counters.streams_mislabelled);
    }
}

/// The groups that appear only while something is wrong.
fn add_warnings(out: &mut Groups, node: &NodeStatus) {
    if node.events_awaiting_join > 0 {
        out.add_group_of(stats::WAITING_FOR_JOIN, node.events_awaiting_join);
    }
    let doubts = node.trust.warnings(User::Owner);
    if !doubts.is_empty() {
        out.add_group_of(stats::DOUBTS, doubts.join("; "));
    }
    if let Some(warning) = node.trust.explain(list_trust::State::NotRejoined) {
        out.add_group_of(stats::NOT_REJOINED, warning);
    }

    if node.stats.isolated && node.reachability.obstacle().is_none() {
        let warning = "several members do not answer, and few or no others are in contact: this host may be \
            isolated, and its member list out of date";
        out.begin("isolation");
        out.add("warning", warning);
    }
    if node.is_overloaded {
        let warning = "this agent is short of CPU time: it gossips less often, and waits up to 30s longer before \
            it suspects a silent member";
        out.begin("overload");
        out.add("warning", warning);
    }
    if node.stats.accused > 0 {
        let warning = format!(
            "other members get no answers from this host ({} times in the last 3 minutes): they may be \
             unable to reach its address, or it is overloaded",
            node.stats.accused
        );
        out.begin("accused");
        out.add("warning", warning);
    }
}

/// A summary of a health check: its state and since when, the duration of the last run, and for a failure the reason
/// and the output.
fn describe_check(report: &checks::Report) -> String {
    let state = match report.state {
        CheckState::Pending => "pending",
        CheckState::Passing => "passing",
        CheckState::Failing => "failing",
    };
    let since = format_timestamp(report.since);
    let mut text = format!("{state} since {since}, last run {:.3}s", report.seconds);

    let first = report.first_line.as_str();
    let last = report.last_line.as_str();
    for detail in [report.failure.as_deref().unwrap_or_default(), first] {
        if !detail.is_empty() {
            text += &format!(": {detail}");
        }
    }
    if last != first {
        text += &format!(" … {last}");
    }
    text
}

/// The state of the snapshot.
fn add_snapshot(out: &mut Groups, status: &snapshot::Status) {
    out.begin(stats::SNAPSHOT_STATE.group);
    out.add("path", status.path.display());
    out.add("bytes", status.bytes);
    out.add("records", status.records);
    out.add("flushes", status.flushes);
    out.add("failures", status.failures);
    // If the disk is slow or fails, these clocks lag behind the node's.
    out.add("event_time", status.durable.event);
    out.add("member_time", status.durable.member);
    out.add("query_time", status.durable.query);
    out.add_some("last_flush", status.last_flush.map(format_timestamp));

    let state = match &status.state {
        State::Recording => stats::RECORDING,
        State::Degraded { since, reason } => {
            out.add("degraded_since", format_timestamp(*since));
            out.add("reason", reason);
            "degraded"
        }
    };
    out.add(stats::SNAPSHOT_STATE.key, state);
}

/// Formats a duration in days, hours, minutes and seconds.
pub fn format_uptime(time: Duration) -> String {
    let seconds = time.as_secs();
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{}s", seconds % 60),
        (0, ..) => format!("{hours}h{minutes}m"),
        _ => format!("{days}d{hours}h{minutes}m"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::memory::Marks;
    use fyrd_core::time::Time;
    use serde_json::Value;

    /// The entries that `add` writes into one group, as clients see them.
    fn to_json(add: impl FnOnce(&mut Groups)) -> Value {
        let mut out = Groups::default();
        out.begin("group");
        add(&mut out);
        let groups = serde_json::to_value(out).unwrap();
        groups.as_object().unwrap().values().next().unwrap().clone()
    }

    #[test]
    fn stats_show_since_when_and_why_the_snapshot_is_degraded() {
        let status = snapshot::Status {
            path: "/var/lib/fyrd".into(),
            state: State::Degraded {
                since: clock::from_unix(Time::ZERO),
                reason: "no space left on device".to_owned(),
            },
            durable: Marks {
                event: 5,
                ..Marks::default()
            },
            bytes: 7,
            records: 3,
            flushes: 2,
            failures: 1,
            last_flush: None,
        };

        assert_eq!(
            to_json(|out| add_snapshot(out, &status)),
            serde_json::json!({
                "bytes": "7", "records": "3", "flushes": "2", "failures": "1", "path": "/var/lib/fyrd",
                "event_time": "5", "member_time": "0", "query_time": "0",
                "state": "degraded", "degraded_since": "1970-01-01T00:00:00Z", "reason": "no space left on \
                    device",
            })
        );

        let well = snapshot::Status {
            state: State::Recording,
            ..status
        };
        let seen = to_json(|out| add_snapshot(out, &well));
        assert_eq!(
            (&seen["state"], &seen["reason"]),
            (&"recording".into(), &Value::Null)
        );
    }

    #[test]
    fn key_at_its_usage_limit_gets_a_rotation_warning() {
        let fresh = to_json(|out| add_key_usage(out, 9, KEY_USAGE_LIMIT - 1));
        let expected = serde_json::json!({"sealed_by_primary": "9", "sealed_by_all": "2147483647"});
        assert_eq!(fresh, expected);
        let worn = to_json(|out| add_key_usage(out, 9, KEY_USAGE_LIMIT));
        let warning = worn["warning"].as_str().unwrap();
        assert!(warning.ends_with("with `fyrd keys rotate`"), "{warning}");
    }

    #[test]
    fn an_uptime_is_shown_in_its_largest_units() {
        for (seconds, expected) in [
            (0, "0s"),
            (61, "1m1s"),
            (3600, "1h0m"),
            (86_399, "23h59m"),
            (90_061, "1d1h1m"),
        ] {
            assert_eq!(format_uptime(Duration::from_secs(seconds)), expected);
        }
    }

    #[test]
    fn all_documented_keys_of_the_statistics_exist() {
        let keys = |group: &Value| {
            group
                .as_object()
                .unwrap()
                .keys()
                .cloned()
                .collect::<Vec<_>>()
                .join(" ")
        };

        assert_eq!(
            keys(&to_json(add_runtime)),
            "arch cpu_count goroutines max_procs os version"
        );

        let stats = Stats {
            members: 3,
            health_score: 1,
            ..Stats::default()
        };
        let seen = to_json(|out| add_serf(out, &stats, true));
        assert_eq!(
            ["members", "health_score", "encrypted"].map(|key| &seen[key]),
            ["3", "1", "true"]
        );
        assert_eq!(
            keys(&seen),
            "coordinate_resets encrypted event_queue event_time failed health_score intent_queue left \
             member_time members query_queue query_time"
        );
    }
}
