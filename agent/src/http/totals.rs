//! The counts that only `/metrics` shows.

use fyrd_core::serf::measures::SerfMeasures;
use fyrd_core::swim::measures::SwimMeasures;
use fyrd_runtime::driver::Traffic;

/// Counts since the start, and the memory in use.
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
    /// The size of the address space and the resident memory in bytes, if the system reports them.
    pub memory: Option<(f64, f64)>,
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
