//! The statistics of an agent.

use std::net::IpAddr;
use std::time::Duration;

use crate::checks;
use crate::events::handlers::HandlerStatistics;
use crate::templates;
use fyrd_core::node::{GuestCounts, Reachability};
use fyrd_core::serf::Stats;
use fyrd_core::serf::measures::SerfMeasures;
use fyrd_core::swim::measures::SwimMeasures;
use fyrd_core::time::Time;
use fyrd_runtime::driver::{DriverCounters, KeySummary, Traffic};
use fyrd_runtime::members::ready::Reason;
use fyrd_runtime::members::sites::Sites;
use fyrd_runtime::snapshot;

/// All statistics at one moment.
#[derive(Clone, Debug)]
pub struct Statistics {
    /// The node's name.
    pub name: String,
    /// The name of the node's timing profile.
    pub profile: String,
    /// The time of the agent's start.
    pub started: Time,
    /// The time since the start.
    pub uptime: Duration,
    /// The node's own statistics.
    pub stats: Stats,
    /// True while the node is short of CPU time, and so detects failures later.
    pub is_overloaded: bool,
    /// The number of user events that this node has missed. It may have missed more.
    pub missed_events: u64,
    /// The number of user events that were delivered after one with a higher Lamport time.
    pub late_events: u64,
    /// How members reach this host.
    pub reachability: Reachability,
    /// The ports allocated to guests (hosts behind NAT), by their use; `None` if this host is not a gateway.
    pub guests: Option<GuestCounts>,
    /// Counts since the start.
    pub totals: Totals,
    /// The driver's counts since the start.
    pub counters: DriverCounters,
    /// Hosts from which this node recently rejected packets or streams.
    pub rejected_senders: Vec<IpAddr>,
    /// Facts about the keyring; `None` without encryption.
    pub keys: Option<KeySummary>,
    /// Set while encryption is being turned on.
    pub encryption_warning: Option<&'static str>,
    /// The step of turning encryption on, from 1 to 3; `None` without a key.
    pub encryption_step: Option<u8>,
    /// True if the members have encrypted so much with the primary key that operators should replace it.
    pub key_is_worn: bool,
    /// The number of problems that would break a rotation that excludes a stolen host; `None` if this host has no host
    /// key.
    pub host_key_problems: Option<usize>,
    /// The statistics of each event handler, by its definition.
    pub handlers: Vec<(String, HandlerStatistics)>,
    /// The statistics of each template, by its output file.
    pub templates: Vec<(String, templates::Report)>,
    /// The state of the snapshot, if there is one.
    pub snapshot: Option<snapshot::Status>,
    /// The size of the address space and the resident memory in bytes, if the system reports them.
    pub memory: Option<(f64, f64)>,
    /// The sites, if a tag names them.
    pub sites: Option<Sites>,
    /// Why the agent itself is not ready, apart from checks and drains.
    pub unready: Vec<Reason>,
    /// The state of each check.
    pub checks: Vec<checks::Report>,
    /// True if an operator has taken this host out of service.
    pub is_drained: bool,
}

impl Statistics {
    /// True if this host can take traffic.
    pub fn is_ready(&self) -> bool {
        self.reasons(false).is_empty()
    }

    /// All reasons why this host is not ready. They contain names of members only if `may_read` is true.
    pub fn reasons(&self, may_read: bool) -> Vec<String> {
        let text = |reason: &Reason| reason.text(may_read);
        let of_agent = self.unready.iter().filter(|it| !it.is_about_key()).map(text);
        let of_key = self.unready.iter().filter(|it| it.is_about_key()).map(text);
        let failing = self
            .checks
            .iter()
            .filter(|check| check.state == checks::State::Failing);
        let failing: Vec<&str> = failing.map(|check| check.name.as_str()).collect();
        let of_checks = (!failing.is_empty()).then(|| format!("failing checks: {}", failing.join(", ")));
        let of_operator = self.is_drained.then(|| "this host is drained".to_owned());
        of_agent
            .chain(of_checks)
            .chain(of_operator)
            .chain(of_key)
            .collect()
    }
}

/// Counts since the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// Counts of the member list.
    pub swim: SwimMeasures,
    /// Counts of events and queries.
    pub serf: SerfMeasures,
    /// Counts of the network traffic.
    pub traffic: Traffic,
    /// Counts of changes of members.
    pub members: MemberChanges,
    /// User events that this node has received.
    pub user_events: u64,
    /// The number of times that the agent has become isolated.
    pub isolations: u64,
}

/// Counts of changes of members, by kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberChanges {
    /// Members that joined or came back.
    pub join: u64,
    /// Members that left.
    pub leave: u64,
    /// Members that failed.
    pub failed: u64,
    /// Members that changed their tags or address.
    pub update: u64,
    /// Members that were reaped from the member list.
    pub reap: u64,
    /// Members that came back soon after a failure.
    pub flap: u64,
}
