//! The results of a trial, as `fyrd simulate` prints them.

use serde::Serialize;

use super::Network;
use crate::quantiles::Quantiles;

/// The results of a trial.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The number of nodes.
    pub nodes: usize,
    /// The profile's name.
    pub profile: String,
    /// The network between the nodes.
    pub network: Network,
    /// The fraction of datagrams that was lost.
    pub loss: f64,
    /// The seed.
    pub seed: u64,
    /// True if all nodes knew each other from the start, because there were too many to join each other, or because
    /// the trial has churn.
    pub acquainted: bool,
    /// The seconds until every node saw all others. `None` if that did not happen, or if it was so from the
    /// start.
    pub formed_s: Option<f64>,
    /// The spread of events.
    pub events: EventReport,
    /// The detection of crashes.
    pub detection: DetectionReport,
    /// Live nodes that were declared failed.
    pub false_positives: FalsePositives,
    /// The nodes behind NAT, and their gateways.
    pub hidden: HiddenReport,
    /// The traffic of an idle node.
    pub rest: Traffic,
    /// The traffic of a node over the whole trial.
    pub whole: Traffic,
    /// The whole simulated time in seconds.
    pub simulated_s: f64,
}

/// The spread of user events.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct EventReport {
    /// The number of events.
    pub sent: usize,
    /// The number of events that did not reach all observed nodes.
    pub incomplete: usize,
    /// The seconds from sending an event to its arrival at each other node.
    pub delay_s: Quantiles,
    /// The seconds from sending an event to its arrival at the last node.
    pub everywhere_s: Quantiles,
}

/// The detection of crashes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DetectionReport {
    /// The number of nodes that crashed.
    pub killed: usize,
    /// The number of crashed nodes that were not listed as failed everywhere in time.
    pub undetected: usize,
    /// The seconds from a crash until the first node declared it.
    pub first_s: Quantiles,
    /// The seconds from a crash until the last node knew of it.
    pub everywhere_s: Quantiles,
}

/// Live nodes that were declared failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct FalsePositives {
    /// The number of times that a node declared a live node failed.
    pub events: usize,
    /// The number of live nodes that were declared failed.
    pub nodes: usize,
}

/// The nodes behind NAT, and their gateways.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct HiddenReport {
    /// The number of nodes behind NAT.
    pub nodes: usize,
    /// The number of gateways.
    pub gateways: usize,
    /// The traffic of an idle node behind NAT.
    pub rest: Traffic,
    /// The traffic of an idle gateway, including the datagrams that it relays.
    pub gateway_rest: Traffic,
}

/// The datagrams between sites, in bytes with encryption, without the headers of UDP and IP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SiteTraffic {
    /// The number of sites.
    pub count: usize,
    /// The bytes per node per second in an idle cluster.
    pub rest_bytes_per_s: f64,
    /// The bytes for one event, beyond the idle traffic. `None` if no event was sent.
    pub event_bytes: Option<f64>,
}

/// The average traffic that one node sends per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Traffic {
    /// The number of datagrams per second.
    pub datagrams_per_s: f64,
    /// The number of bytes per second in datagrams, encryption included, without the headers of UDP and IP.
    pub datagram_bytes_per_s: f64,
    /// The number of bytes per second in streams.
    pub stream_bytes_per_s: f64,
}
