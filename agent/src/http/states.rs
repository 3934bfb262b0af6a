//! The states of an agent's checks, templates, handlers, snapshot and keys as JSON.

use serde_json::{Value, json};

use super::clock;
use super::statistics::Statistics;
use crate::events::handlers::by_label;
use fyrd_core::node::{Reach, Relay};
use fyrd_runtime::members::reach;
use fyrd_runtime::members::sites::{count_ready, milliseconds};
use fyrd_runtime::snapshot::State;

/// Each check with its last result.
pub(super) fn checks(statistics: &Statistics) -> Value {
    let checks = statistics.checks.iter().map(|check| {
        let mut object = json!(check);
        object["since"] = clock::format_seconds(check.since).into();
        object
    });
    checks.collect()
}

/// How members reach this host, and on a gateway its guests.
pub(super) fn reachability(statistics: &Statistics) -> Value {
    let state = &statistics.reachability;
    let mut object = json!({
        "path": reach::path(state),
        "text": reach::describe(state, fyrd_runtime::clock::now()),
        "addr": state.address.to_string(),
        "checked": state.confirmed.map(clock::format_seconds),
    });
    let relay = |relay: &Relay| json!({ "name": relay.name.as_deref(), "addr": relay.address.to_string(), "tunnelled": relay.is_tunnelled });

    match &state.reach {
        Reach::Direct { interface, .. } => {
            object["interface"] = json!(interface);
            if let Some(first) = state.fallback_from {
                object["fallback_from"] = first.to_string().into();
            }
        }
        Reach::Relayed { gateway, spare, .. } => {
            object["gateway"] = relay(gateway);
            object["spare"] = spare.as_ref().map(relay).into();
        }
        Reach::Unreachable(obstacle) => object["reason"] = obstacle.to_string().into(),
        _ => {}
    }

    if let Some(guests) = statistics.guests {
        object["guests"] =
            json!({ "active": guests.active, "spare": guests.spare, "departed": guests.departed });
    }
    object
}

/// Each template with its output file, and the reason if the file is out of date.
pub(super) fn templates(statistics: &Statistics) -> Value {
    let templates = statistics.templates.iter().map(|(file, template)| {
        json!({
            "name": file,
            "state": template.state(),
            "since": template.since.map(clock::format_seconds),
            "reason": template.reason,
            "written": template.written,
            "failures": template.failures,
        })
    });
    templates.collect()
}

/// Each event handler, under its label in metrics.
pub(super) fn handlers(statistics: &Statistics) -> Value {
    let handlers = by_label(&statistics.handlers).into_iter();
    let handlers = handlers.map(|(name, handler)| {
        json!({
            "name": name,
            "state": if handler.failing_since.is_some() { "failing" } else { "working" },
            "since": handler.failing_since.map(clock::format_seconds),
            "queued": handler.queued,
            "done": handler.succeeded,
            "failed": handler.failed,
            "ended": handler.killed,
            "dropped": handler.dropped,
        })
    });
    handlers.collect()
}

/// The sites, if a tag names them.
pub(super) fn sites(statistics: &Statistics) -> Option<Value> {
    let sites = statistics.sites.as_ref()?;
    let list = sites.list.iter().map(|site| {
        json!({
            "name": site.name,
            "own": sites.is_own(site),
            "members": site.members.len(),
            "ready": count_ready(site),
            "rtt": site.round_trip.map(milliseconds),
            "silent_since": site.silent_since.map(clock::format_seconds),
        })
    });
    let list: Value = list.collect();

    let misplaced: Vec<&str> = sites.misplaced.iter().map(|name| &**name).collect();
    let dead_links = sites.dead_links.iter().map(
        |link| json!({"site": link.site, "relay": &*link.relay, "since": clock::format_seconds(link.since)}),
    );
    let dead_links: Value = dead_links.collect();
    Some(json!({"tag": sites.tag, "list": list, "misplaced": misplaced, "dead_links": dead_links}))
}

/// The snapshot, if there is one.
pub(super) fn snapshot(statistics: &Statistics) -> Value {
    let Some(status) = &statistics.snapshot else {
        return Value::Null;
    };
    let (state, since, reason) = match &status.state {
        State::Recording => ("recording", None, None),
        State::Degraded { since, reason } => ("degraded", Some(*since), Some(reason)),
    };
    json!({
        "state": state,
        "since": since.map(clock::format_seconds),
        "reason": reason,
        "bytes": status.bytes,
        "failures": status.failures,
        "last_flush": status.last_flush.map(clock::format_seconds),
    })
}

/// The keys, if packets are encrypted.
pub(super) fn keys(statistics: &Statistics) -> Value {
    let Some(keys) = &statistics.keys else {
        return Value::Null;
    };
    let state = if keys.count > 1 {
        "rotating"
    } else if statistics.key_is_worn {
        "worn"
    } else {
        "current"
    };
    json!({
        "keys": keys.count,
        "primary": keys.fingerprint.to_string(),
        "cipher": keys.cipher.to_string(),
        "state": state,
    })
}
