//! Scenario tests of queries, driven through the whole Serf layer.

mod receiving;
mod retries;
mod sending;

use std::time::Duration;

use crate::serf::memory::PersistedState;
use crate::serf::testing::{
    TestNode, encode, facts_at, facts_of, facts_with_tags, millis, query_from_a, secs,
};
use crate::serf::{PING_QUERY, QueryKey, QueryParams};
use crate::swim::delegate::Delegate;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, FLAG_STATUS, Retry};
use crate::wire::{FLAG_ACK, FLAG_NO_BROADCAST, FLAG_STREAM_ANSWERS, Query, SerfMessage};

/// The output lines that most tests of queries leave out.
const NOISE: &[&str] = &["store", "fallback", "dial"];

/// A node that has run for a second, and has joined these members.
fn cluster(names: &[&str]) -> TestNode {
    let mut node = TestNode::in_cluster(names).ignoring(NOISE);
    node.wait(secs(1));
    node
}

/// The parameters of a query that only these nodes answer.
fn query_to(names: &[&str], timeout: Duration) -> QueryParams {
    QueryParams {
        name: "load".to_owned(),
        filter_nodes: names.iter().map(ToString::to_string).collect(),
        timeout: Some(timeout),
        ..QueryParams::default()
    }
}

fn start(node: &mut TestNode, params: &QueryParams) -> QueryKey {
    node.serf.query(node.now, params).unwrap()
}

fn refused(node: &TestNode) -> u64 {
    node.serf.stats().refused_messages
}
