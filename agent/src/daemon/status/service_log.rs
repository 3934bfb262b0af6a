//! Logs when and why members go out of service (a drain or failing health checks), and when they return.
//! Serf's log line for a change of tags gives no reason.

use std::collections::HashMap;
use std::sync::Arc;

use tracing::info;

use crate::checks::BOOTING;
use crate::daemon::log::console::RATE_LIMITED_EVENT_NAME;
use crate::go::{self, printable};
use fyrd_core::serf::{Member, MemberEventKind, Tags};
use fyrd_runtime::members::ready::{DRAIN, UNREADY, is_drained};

/// The live members that are out of service, each with the reason that was last logged.
#[derive(Debug, Default)]
pub(crate) struct OutOfServiceLog(HashMap<Arc<str>, String>);

impl OutOfServiceLog {
    /// Logs the members that this event takes out of service or back into service. `me` is this node's name.
    pub fn log_changes(&mut self, me: &str, kind: MemberEventKind, members: &[Arc<Member>]) {
        for member in members {
            let before = self.0.remove(&member.name);
            if !matches!(kind, MemberEventKind::Join | MemberEventKind::Update) {
                continue;
            }

            let reason = out_of_service_reason(&member.tags);
            if reason != before {
                let state = match &reason {
                    Some(reason) => format!("is out of service: {reason}"),
                    None => "is back in service".to_owned(),
                };
                if *member.name == *me {
                    info!(target: "agent", "This host {state}");
                } else {
                    info!(name: RATE_LIMITED_EVENT_NAME, target: "agent",
                        "Member {} {state}", printable::word(&member.name));
                }
            }

            self.0
                .extend(reason.map(|reason| (Arc::clone(&member.name), reason)));
        }
    }
}

fn out_of_service_reason(tags: &Tags) -> Option<String> {
    let drain = if is_drained(tags) { tags.get(DRAIN) } else { None };
    let drain = drain.map(|reason| format!("drained with reason {}", go::quote(reason)));
    let checks = tags.get(UNREADY).map(|names| match names.as_str() {
        BOOTING => "its web servers have not started yet".to_owned(),
        names => format!("failing checks: {}", printable::word(names)),
    });
    drain
        .into_iter()
        .chain(checks)
        .reduce(|drain, checks| format!("{drain}; {checks}"))
}
