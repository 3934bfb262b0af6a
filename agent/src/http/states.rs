//! The states of an agent's checks, templates, handlers, snapshot and keys as JSON.

use serde_json::{Value, json};

use crate::events::handlers::by_label;
use crate::status::{Status, format_timestamp};
use fyrd_core::node::{Reach, Relay};
use fyrd_runtime::driver::KEY_USAGE_LIMIT;
use fyrd_runtime::members::reach;
use fyrd_runtime::members::sites::{Sites, count_ready, milliseconds};
use fyrd_runtime::snapshot::State;

/// Each check with its last result.
pub(super) fn checks(status: &Status) -> Value {
    let checks = status.checks.iter().map(|check| {
        let mut object = json!(check);
        object["since"] = format_timestamp(check.since).into();
        object
    });
    checks.collect()
}

/// How members reach this host, and on a gateway its guests.
pub(super) fn reachability(status: &Status) -> Value {
    let state = &status.node.reachability;
    let mut object = json!({
        "path": reach::path(state),
        "text": reach::describe(state, fyrd_runtime::clock::now()),
        "addr": state.address.to_string(),
        "checked": state.confirmed.map(format_timestamp),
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

    if status.is_gateway {
        let guests = status.node.guests;
        object["guests"] =
            json!({ "active": guests.active, "spare": guests.spare, "departed": guests.departed });
    }
    object
}

/// Each template with its output file, and the reason if the file is out of date.
pub(super) fn templates(status: &Status) -> Value {
    let templates = status.templates.iter().map(|(file, template)| {
        json!({
            "name": file,
            "state": template.state(),
            "since": template.since.map(format_timestamp),
            "reason": template.reason,
            "written": template.written,
            "failures": template.failures,
        })
    });
    templates.collect()
}

/// Each event handler, under its label in metrics.
pub(super) fn handlers(status: &Status) -> Value {
    let handlers = by_label(&status.handlers).into_iter();
    let handlers = handlers.map(|(name, handler)| {
        json!({
            "name": name,
            "state": if handler.failing_since.is_some() { "failing" } else { "working" },
            "since": handler.failing_since.map(format_timestamp),
            "queued": handler.queued,
            "done": handler.succeeded,
            "failed": handler.failed,
            "ended": handler.killed,
            "dropped": handler.dropped,
        })
    });
    handlers.collect()
}

/// The sites.
pub(super) fn sites(sites: &Sites) -> Value {
    let list = sites.list.iter().map(|site| {
        json!({
            "name": site.name,
            "own": sites.is_own(site),
            "members": site.members.len(),
            "ready": count_ready(site),
            "rtt": site.round_trip.map(milliseconds),
            "silent_since": site.silent_since.map(format_timestamp),
        })
    });
    let list: Value = list.collect();

    let misplaced: Vec<&str> = sites.misplaced.iter().map(|name| &**name).collect();
    let dead_links = sites
        .dead_links
        .iter()
        .map(|link| json!({"site": link.site, "relay": &*link.relay, "since": format_timestamp(link.since)}));
    let dead_links: Value = dead_links.collect();
    json!({"tag": sites.tag, "list": list, "misplaced": misplaced, "dead_links": dead_links})
}

/// The snapshot, if there is one.
pub(super) fn snapshot(status: &Status) -> Value {
    let Some(snapshot) = &status.snapshot else {
        return Value::Null;
    };
    let (state, since, reason) = match &snapshot.state {
        State::Recording => ("recording", None, None),
        State::Degraded { since, reason } => ("degraded", Some(*since), Some(reason)),
    };
    json!({
        "state": state,
        "since": since.map(format_timestamp),
        "reason": reason,
        "bytes": snapshot.bytes,
        "failures": snapshot.failures,
        "last_flush": snapshot.last_flush.map(format_timestamp),
    })
}

/// The keys, if packets are encrypted.
pub(super) fn keys(status: &Status) -> Value {
    let Some(keys) = status.node.enforced_keys() else {
        return Value::Null;
    };
    let state = if keys.count > 1 {
        "rotating"
    } else if status.node.cluster_key_usage >= KEY_USAGE_LIMIT {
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
