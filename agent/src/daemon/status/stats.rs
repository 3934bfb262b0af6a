//! The statistics for `info`. All values are strings. Clients rely on every key (docs/internals/serf-reference.md#commands).
//!
//! See [`crate::daemon`] for the terms *gateway*, *guest* and *site*.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};

use crate::checks::{self, State as CheckState};
use crate::daemon::AgentState;
use crate::daemon::encryption::encryption_step_warning_for_keys;
use crate::events::handlers::by_label;
use crate::events::label::program_name;
use crate::rpc::server::{Group, Pairs, Text};
use crate::rpc::stats::{self, Stat};
use fyrd_core::node::{Node, Reach, Reachability};
use fyrd_core::serf::Stats;
use fyrd_core::serf::keyring::MissedPrimaryKeyChange;
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{
    DriverCounters, Handle, KEY_USAGE_LIMIT, KeyStoreStatus, KeySummary, ROTATE_KEY_ADVICE,
};
use fyrd_runtime::members::list_trust::{self, User};
use fyrd_runtime::members::reach;
use fyrd_runtime::members::ready::is_drained;
use fyrd_runtime::snapshot::{State, Status};

/// Collects all groups of statistics that `fyrd info` shows. Commands can contain secrets, so only their programs are
/// named unless `shows_commands`.
pub(crate) async fn collect(agent: &AgentState, shows_commands: bool) -> Pairs<&'static str, Group> {
    let driver = &agent.driver;
    let ports = agent.relay_port_count;
    let read = driver.read_with_list_trust(move |node| {
        let groups = (
            gateway_group(node, ports),
            relayed_sites_group(node),
            node.events_awaiting_join_count(),
        );
        let own = (
            node.stats(),
            Some(node.reachability()),
            node.missed_primary_key_change(),
            node.key_refused_by().map(str::to_owned),
        );
        let states = (restarting_members(node), node.is_overloaded(clock::now()));
        (own, node.tags().clone(), groups, states)
    });

    // Together, the requests wake the driver only once.
    let (read, keys, held) = tokio::join!(read, driver.installed_keys(), held_back_key_fingerprints(driver));
    if agent.snapshot.is_some() {
        // Wait for the snapshot first, so that a Lamport time that a client has seen cannot go back after a
        // crash.
        let _ = driver.wait_for_snapshot().await;
    }

    let (outlook, (own, tags, (gateway, site_links, early_events), states)) = read.unwrap_or_default();
    let (restarting, is_overloaded) = states;
    let (stats, reachability, missed, refused_by) = own;
    let keys = keys.unwrap_or_default();
    let is_encrypted = keys.is_some() && encryption_step_warning_for_keys(keys).is_none();

    let mut groups = Pairs::from_iter([
        (
            stats::NAME.group,
            group([(stats::NAME.key, to_text(&agent.name))]),
        ),
        ("runtime", runtime_group()),
        (stats::ENCRYPTED.group, serf_group(&stats, is_encrypted)),
        (stats::TAGS, group_from_map(tags)),
        ("event_handlers", scripts_group(agent, shows_commands)),
        (stats::FYRD, fyrd_group(agent, reachability.as_ref())),
    ]);

    let status = driver.key_store().status().await;
    let encryption = match keys {
        Some(keys) => keyring_group(agent, keys, status, missed, refused_by, held, restarting),
        None => Group::from_iter(
            status
                .security_warning
                .map(|warning| (stats::KEY_WARNING.key.into(), warning.into())),
        ),
    };
    let counters = driver.counters();

    // Adds a group unless it is empty, because Serf does not have these groups.
    let mut add_filled = |name, group: Group| {
        if !group.is_empty() {
            groups.add(name, group);
        }
    };
    add_filled(stats::ENCRYPTION, encryption);
    add_filled("gateway", gateway);
    add_filled("handlers", handlers_group(agent, shows_commands));
    add_filled(
        "checks",
        agent.checks.reports().iter().map(health_check_entry).collect(),
    );
    add_filled("site_links", site_links);
    add_filled("refused", refused_traffic_group(&counters, &stats));
    add_filled("templates", templates_group(agent, shows_commands));

    let others = [counters.datagrams_mislabelled, counters.streams_mislabelled];
    if !agent.label.is_empty() || others != [0, 0] {
        groups.add("label", label_group(&agent.label, others));
    }

    let mut add_alone = |stat: Stat, value| groups.add(stat.group, group([(stat.key, value)]));
    if early_events > 0 {
        add_alone(stats::WAITING_FOR_JOIN, to_text(early_events));
    }
    let doubts = outlook.warnings(User::Owner);
    if !doubts.is_empty() {
        add_alone(stats::DOUBTS, doubts.join("; ").into());
    }
    if let Some(warning) = outlook.explain(list_trust::State::NotRejoined) {
        add_alone(stats::NOT_REJOINED, warning.into());
    }

    if stats.isolated && reachability.as_ref().and_then(Reachability::obstacle).is_none() {
        let warning = "several members do not answer, and few or no others are in contact: this host may be \
            isolated, and its member list out of date";
        groups.add("isolation", group([("warning", warning.into())]));
    }
    if is_overloaded {
        let warning = "this agent is short of CPU time: it gossips less often, and waits up to 30s longer before \
            it suspects a silent member";
        groups.add("overload", group([("warning", warning.into())]));
    }
    if stats.accused > 0 {
        let warning = format!(
            "other members get no answers from this host ({} times in the last 3 minutes): they may be \
             unable to reach its address, or it is overloaded",
            stats.accused
        );
        groups.add("accused", group([("warning", warning.into())]));
    }

    if let Some(watch) = &agent.snapshot {
        groups.add(stats::SNAPSHOT_STATE.group, snapshot_group(&watch.status()));
    }
    groups
}

/// The script of each event filter.
fn scripts_group(agent: &AgentState, shows_commands: bool) -> Group {
    let mut scripts = agent.handlers.scripts_by_filter();
    if !shows_commands {
        for script in scripts.values_mut() {
            *script = program_name(script);
        }
    }
    group_from_map(scripts)
}

/// The counters of each event handler.
fn handlers_group(agent: &AgentState, shows_commands: bool) -> Group {
    let statistics = agent.handlers.statistics();
    if shows_commands {
        group_from_map(statistics)
    } else {
        group_from_map(by_label(&Vec::from_iter(statistics)))
    }
}

/// The state of each template.
fn templates_group(agent: &AgentState, shows_commands: bool) -> Group {
    let reports = agent.templates.reports().into_iter();
    reports
        .map(|(file, report)| (file.into(), report.summary(shows_commands).into()))
        .collect()
}

/// The statistics and warnings about the keyring, for an agent that has encryption keys.
fn keyring_group(
    agent: &AgentState,
    keys: KeySummary,
    status: KeyStoreStatus,
    missed: Option<MissedPrimaryKeyChange>,
    refused_by: Option<String>,
    held: String,
    restarting: Option<String>,
) -> Group {
    let mut group = key_usage_group(agent.driver.local_key_usage(), agent.driver.cluster_key_usage());
    group.add("cipher", to_text(keys.cipher));
    group.add("primary_key", to_text(keys.fingerprint));
    group.add(stats::HELD_BACK.key, held.into());
    group.add("source", status.source.into());

    let host_key = agent.host_keys.as_ref().map(|hosts| hosts.own().fingerprint());
    let (missed_key, missed_at) = missed.map(|missed| (missed.key, missed.member)).unzip();
    for (name, text) in [
        (
            "step_warning",
            encryption_step_warning_for_keys(Some(keys)).map(str::to_owned),
        ),
        ("stored_keyring", status.stored_keyring_note),
        (stats::RESTART_WARNING.key, status.restart_warning),
        (stats::KEY_WARNING.key, status.security_warning),
        (stats::RESTARTING.key, restarting),
        (stats::HOST_KEY.key, host_key),
        (stats::KEY_REFUSED_BY.key, refused_by),
        (stats::MISSED_KEY.key, missed_key.map(|key| key.to_string())),
        (stats::MISSED_KEY_AT.key, missed_at.map(|at| at.to_string())),
        ("rpc_warning", agent.rpc_warning.clone()),
    ] {
        if let Some(text) = text {
            group.add(name, text.into());
        }
    }
    group
}

/// The sites that this host reaches only through relays.
fn relayed_sites_group(node: &Node) -> Group {
    let links = node.dead_links().into_iter();
    group_from_map(
        links
            .map(|link| (link.site, format!("down; relayed through {}", link.relay)))
            .collect(),
    )
}

/// The main statistics that Serf does not have, such as the uptime, the profile and the addresses.
fn fyrd_group(agent: &AgentState, reachability: Option<&Reachability>) -> Group {
    let options = agent.options.borrow();
    let mut group = group([
        ("started", format_timestamp(agent.started_at)),
        ("uptime", format_uptime(agent.uptime()).into()),
        ("profile", agent.profile_name.clone().into()),
        ("gossip_addr", to_text(agent.driver.address().local)),
        ("rpc_addr", options.rpc_addr.clone().into()),
    ]);

    if let Some(state) = reachability {
        group.add("reached", reach::describe(state, clock::now()).into());
    }
    let optional = [
        (stats::INTERFACE.key, &options.interface),
        ("http_addr", &options.http_addr),
        ("dns_addr", &options.dns_addr),
    ];
    for (key, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
        group.add(key, to_text(value));
    }

    if let Some(path) = agent.tags.file() {
        group.add(stats::TAGS_FILE.key, path.to_owned().into());
    }
    if let Some(reason) = agent.tags.drain_save_error() {
        group.add(stats::DRAIN_UNSAVED.key, reason.into());
    }
    let configured = &options.tags;
    if agent.tags.file().is_some() && !configured.is_empty() {
        let names: Vec<&str> = configured.keys().map(String::as_str).collect();
        group.add(stats::CONFIGURED_TAGS.key, names.join(", ").into());
    }
    if is_drained(configured) {
        group.add(stats::STARTS_DRAINED.key, "true".into());
    }

    #[cfg(unix)]
    group.add(stats::UID.key, to_text(nix::unistd::geteuid()));
    group
}

/// The relay statistics. On a gateway (relay): the numbers of guests (hosts behind NAT) and of ports. On a
/// guest: its gateway and its advertised address. Empty on other hosts.
fn gateway_group(node: &Node, ports: usize) -> Group {
    if ports > 0 {
        let counts = node.guest_counts(clock::now());
        return group([
            ("guests", to_text(counts.active)),
            ("guests_spare", to_text(counts.spare)),
            ("guests_departed", to_text(counts.departed)),
            ("ports", to_text(ports)),
            ("ports_taken", to_text(node.allocated_ports().count())),
        ]);
    }

    let Some((gateway, is_waiting)) = node.via() else {
        return Group::default();
    };
    let mut group = Group::default();
    if let Some(addr) = gateway {
        group.add("addr", to_text(addr));
    }

    if is_waiting {
        let warning = "the gateway has not allocated a port for this host yet, so no other host can reach it; see the log for \
             the reason";
        group.add("warning", warning.into());
    } else {
        group.add("announced_addr", to_text(node.address()));
    }
    if let Reach::Relayed {
        spare: Some(spare), ..
    } = node.reachability().reach
    {
        group.add("spare_addr", to_text(spare.address));
    }
    group
}

/// The number of packets and messages that this agent has refused, by reason.
fn refused_traffic_group(counters: &DriverCounters, stats: &Stats) -> Group {
    let statistics = [
        ("datagrams_malformed", counters.datagrams_refused),
        ("datagrams_stale", counters.datagrams_stale),
        ("datagrams_undecryptable", counters.datagrams_undecryptable),
        ("messages", stats.refused_messages),
        ("streams_over_cap", counters.streams_over_cap),
        ("streams_refused", counters.streams_refused),
        ("streams_yielded", counters.streams_yielded),
    ];
    let nonzero = statistics.into_iter().filter(|(_, count)| *count > 0);
    nonzero
        .map(|(name, count)| (name.into(), to_text(count)))
        .collect()
}

/// The fingerprints of the held-back keys, or "none". These belong to an unfinished rotation, and the agent
/// does not reveal them to other members.
async fn held_back_key_fingerprints(driver: &Handle) -> String {
    let keys = driver.change_or_list_local_keys(None).await;
    let held = keys
        .into_iter()
        .flatten()
        .flatten()
        .filter(|key| key.is_held_back);
    let held: Vec<String> = held
        .map(|key| {
            format!(
                "{}{}",
                key.fingerprint,
                if key.locks_keyring {
                    " (installed by hand)"
                } else {
                    ""
                }
            )
        })
        .collect();

    if held.is_empty() {
        "none".to_owned()
    } else {
        held.join(", ")
    }
}

/// Up to ten members that have left recently and may be restarting. `keys use` and `keys remove` wait for
/// them.
fn restarting_members(node: &Node) -> Option<String> {
    let names = node.recently_left(clock::now());
    let names: BTreeSet<&str> = names.take(10).map(|name| &**name).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}

/// The numbers of packets that the primary key has encrypted since startup: `own` by this agent, and `all` by
/// all members together. A key's usage limit applies to the total.
fn key_usage_group(own: u64, all: u64) -> Group {
    let mut group = group([
        ("sealed_by_primary", to_text(own)),
        ("sealed_by_all", to_text(all)),
    ]);
    if all >= KEY_USAGE_LIMIT {
        let warning =
            format!("the primary key is nearing its safe limit of encrypted packets; {ROTATE_KEY_ADVICE}");
        group.add("warning", warning.into());
    }
    group
}

/// The cluster's label, and the numbers of packets and streams that came with another label.
fn label_group(own: &str, [packets, streams]: [u64; 2]) -> Group {
    group([
        ("name", own.to_owned().into()),
        ("discarded_packets", to_text(packets)),
        ("discarded_streams", to_text(streams)),
    ])
}

/// The name of a health check, and a summary: its state and since when, the duration of the last run, and for
/// a failure the reason and the output.
fn health_check_entry(report: &checks::Report) -> (Text, Text) {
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
    (report.name.clone().into(), text.into())
}

/// The state of the snapshot.
fn snapshot_group(status: &Status) -> Group {
    let mut group = group([
        ("path", to_text(status.path.display())),
        ("bytes", to_text(status.bytes)),
        ("records", to_text(status.records)),
        ("flushes", to_text(status.flushes)),
        ("failures", to_text(status.failures)),
        // If the disk is slow or fails, these clocks lag behind the node's.
        ("event_time", to_text(status.durable.event)),
        ("member_time", to_text(status.durable.member)),
        ("query_time", to_text(status.durable.query)),
    ]);
    if let Some(at) = status.last_flush {
        group.add("last_flush", format_timestamp(at));
    }

    let state = match &status.state {
        State::Recording => stats::RECORDING,
        State::Degraded { since, reason } => {
            group.add("degraded_since", format_timestamp(*since));
            group.add("reason", reason.clone().into());
            "degraded"
        }
    };
    group.add(stats::SNAPSHOT_STATE.key, state.into());
    group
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

/// Formats a time as an RFC 3339 timestamp in UTC, to the second.
pub(crate) fn format_timestamp(at: Time) -> Text {
    let at = DateTime::<Utc>::from(clock::time_of_day(at));
    at.to_rfc3339_opts(SecondsFormat::Secs, true).into()
}

/// Statistics about the process. The keys are those that Serf reports for Go's runtime, which clients expect.
fn runtime_group() -> Group {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    };
    let os = if std::env::consts::OS == "macos" {
        "darwin"
    } else {
        std::env::consts::OS
    };

    // Cached, because the standard library reads files to get this number.
    static CPUS: OnceLock<usize> = OnceLock::new();
    let cpus = CPUS.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from));
    let tasks = tokio::runtime::Handle::try_current().map_or(0, |handle| handle.metrics().num_alive_tasks());

    group([
        ("arch", arch.into()),
        ("cpu_count", to_text(cpus)),
        ("goroutines", to_text(tasks)),
        ("max_procs", to_text(cpus)),
        ("os", os.into()),
        ("version", concat!("fyrd", env!("CARGO_PKG_VERSION")).into()),
    ])
}

fn serf_group(stats: &Stats, encrypted: bool) -> Group {
    group([
        ("coordinate_resets", to_text(stats.coordinate_resets)),
        (stats::ENCRYPTED.key, to_text(encrypted)),
        ("event_queue", to_text(stats.event_queue)),
        ("event_time", to_text(stats.event_time)),
        ("failed", to_text(stats.failed)),
        ("health_score", to_text(stats.health_score)),
        ("intent_queue", to_text(stats.intent_queue)),
        ("left", to_text(stats.left)),
        ("member_time", to_text(stats.member_time)),
        ("members", to_text(stats.members)),
        ("query_queue", to_text(stats.query_queue)),
        ("query_time", to_text(stats.query_time)),
    ])
}

fn group<const N: usize>(pairs: [(&'static str, Text); N]) -> Group {
    pairs
        .into_iter()
        .map(|(key, value)| (key.into(), value))
        .collect()
}

/// Converts a map to a group of statistics, for keys that are known only at run time.
fn group_from_map<T: ToString>(named: BTreeMap<String, T>) -> Group {
    let named = named.into_iter();
    named.map(|(name, value)| (name.into(), to_text(value))).collect()
}

fn to_text(value: impl ToString) -> Text {
    Cow::Owned(value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::memory::Marks;
    use serde_json::Value;

    /// The group as clients see it.
    fn to_json(group: Group) -> Value {
        serde_json::to_value(group).unwrap()
    }

    #[test]
    fn stats_show_since_when_and_why_the_snapshot_is_degraded() {
        let status = Status {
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
            to_json(snapshot_group(&status)),
            serde_json::json!({
                "bytes": "7", "records": "3", "flushes": "2", "failures": "1", "path": "/var/lib/fyrd",
                "event_time": "5", "member_time": "0", "query_time": "0",
                "state": "degraded", "degraded_since": "1970-01-01T00:00:00Z", "reason": "no space left on \
                    device",
            })
        );

        let well = Status {
            state: State::Recording,
            ..status
        };
        let seen = to_json(snapshot_group(&well));
        assert_eq!(
            (&seen["state"], &seen["reason"]),
            (&"recording".into(), &Value::Null)
        );
    }

    #[test]
    fn key_at_its_usage_limit_gets_a_rotation_warning() {
        let fresh = to_json(key_usage_group(9, KEY_USAGE_LIMIT - 1));
        let expected = serde_json::json!({"sealed_by_primary": "9", "sealed_by_all": "2147483647"});
        assert_eq!(fresh, expected);
        let worn = to_json(key_usage_group(9, KEY_USAGE_LIMIT));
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
            keys(&to_json(runtime_group())),
            "arch cpu_count goroutines max_procs os version"
        );

        let stats = Stats {
            members: 3,
            health_score: 1,
            ..Stats::default()
        };
        let seen = to_json(serf_group(&stats, true));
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
