//! The status of an agent at one moment. `fyrd info`, the HTTP API and the metrics are different formats of it.

use std::time::Duration;

use jiff::Timestamp;

use crate::checks;
use crate::events::handlers::HandlerStatistics;
use crate::templates;
use fyrd_core::time::Time;
use fyrd_runtime::driver::NodeStatus;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::members::ready::{Reason, is_drained};
use fyrd_runtime::{clock, snapshot};

/// The status of the node and of the agent's other components.
#[derive(Debug)]
pub struct Status {
    /// The node's name.
    pub name: String,
    /// The name of the node's timing profile.
    pub profile: String,
    /// The time of the agent's start.
    pub started: Time,
    /// The time since the start.
    pub uptime: Duration,
    /// The status of the node.
    pub node: NodeStatus,
    /// True if this host relays for guests (hosts behind NAT).
    pub is_gateway: bool,
    /// Set while encryption is being turned on.
    pub encryption_warning: Option<&'static str>,
    /// The number of problems that would break a rotation that excludes a stolen host; `None` if this host has no host
    /// key.
    pub host_key_problems: Option<usize>,
    /// The statistics of each event handler, by its definition.
    pub handlers: Vec<(String, HandlerStatistics)>,
    /// The statistics of each template, by its output file.
    pub templates: Vec<(String, templates::Report)>,
    /// The state of the snapshot, if there is one.
    pub snapshot: Option<snapshot::Status>,
    /// The state of each check.
    pub checks: Vec<checks::Report>,
    /// True while the host is booting, and its services have not started.
    pub is_booting: bool,
    /// The entries of the tag `unready` for required handlers.
    pub unfinished_handlers: Vec<String>,
}

impl Status {
    /// True if this host can take traffic.
    pub fn is_ready(&self) -> bool {
        self.unready_reasons(false).is_empty()
    }

    /// All reasons why this host is not ready. They contain names of members only if `may_read` is true.
    pub fn unready_reasons(&self, may_read: bool) -> Vec<String> {
        let of_node = self.node.trust.reasons(User::Ready).into_iter();
        let (of_key, of_list): (Vec<_>, Vec<_>) = of_node.partition(Reason::is_about_key);
        let failing = self
            .checks
            .iter()
            .filter(|check| check.state == checks::State::Failing);
        let failing = failing.map(|check| &check.name).chain(&self.unfinished_handlers);
        let failing: Vec<&str> = failing.map(String::as_str).collect();

        let mut reasons: Vec<String> = of_list.iter().map(|reason| reason.text(may_read)).collect();
        if self.is_booting {
            reasons.push("this host's web servers have not started yet".to_owned());
        }
        if !failing.is_empty() {
            reasons.push(format!("failing checks: {}", failing.join(", ")));
        }
        if is_drained(&self.node.tags) {
            reasons.push("this host is drained".to_owned());
        }
        reasons.extend(of_key.iter().map(|reason| reason.text(may_read)));
        reasons
    }
}

/// Formats a time as an RFC 3339 timestamp in UTC, to the second.
pub fn format_timestamp(at: Time) -> String {
    let time = Timestamp::try_from(clock::time_of_day(at)).unwrap_or_default();
    format!("{time:.0}")
}
