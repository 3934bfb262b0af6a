//! Describes how members reach this host, for `fyrd info` and the web UI.

use fyrd_core::node::{Reach, Reachability};
use fyrd_core::time::Time;

/// The start of the description if no member can reach this host.
pub const UNREACHABLE: &str = "no member reaches this host";

/// Describes in one line how members reach this host.
pub fn describe(state: &Reachability, now: Time) -> String {
    match &state.reach {
        Reach::Direct {
            interface: Some(name),
            ..
        } => {
            let fallback = state
                .fallback_from
                .map(|first| format!(", as a fallback from {first}"));
            format!(
                "directly at {} on {name}{}",
                state.address,
                fallback.unwrap_or_default()
            )
        }
        Reach::Relayed { gateway, spare, .. } => {
            let checked = match state.confirmed {
                Some(at) => format!("checked {} s ago", now.since(at).as_secs()),
                None => "not checked yet".to_owned(),
            };
            let spare = match spare {
                Some(spare) => format!("{spare} is ready as a spare"),
                None => "no spare is ready".to_owned(),
            };
            let tunnel = if gateway.is_tunnelled {
                "; tunnelled over TCP"
            } else {
                ""
            };
            format!("through {gateway}, {checked}; {spare}{tunnel}")
        }
        Reach::Unreachable(obstacle) => format!("{UNREACHABLE}: {obstacle}"),
        _ => format!("directly at {}", state.address),
    }
}

/// The kind of path, for programs: `direct`, `gateway` or `none`.
pub fn path(state: &Reachability) -> &'static str {
    match state.reach {
        Reach::Relayed { .. } => "gateway",
        Reach::Unreachable(_) => "none",
        _ => "direct",
    }
}
