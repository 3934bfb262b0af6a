//! Asks the live members for their [reports](crate::members::report).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::warn;

use crate::driver::{Handle, QueryReply};
use crate::members::report::{KeysAtRestart, field_of};
use fyrd_core::node::Node;
use fyrd_core::serf::{Member, MemberStatus, PING_QUERY, QueryParams};
use fyrd_core::wire::ext::Request;

/// The maximum time that an agent waits for the reports of members.
pub const SURVEY_TIME_MAX: Duration = Duration::from_secs(15);

/// The maximum total size of the names in a query's node filter. With more, the query has no filter and goes
/// to all members.
const NODE_FILTER_MAX_BYTES: usize = 600;

/// What the live members report about their keyrings. Serf reports nothing.
#[derive(Debug, Default)]
pub struct KeyringReports {
    /// The fingerprints of the keys that members with several keys have installed last.
    pub newest: BTreeSet<String>,
    /// The members that cannot write their keyring file, and so reject any change.
    pub cannot_save: BTreeSet<String>,
    /// The members that have failed to store their last key change, which a restart would undo.
    pub unsaved: BTreeSet<String>,
}

impl KeyringReports {
    /// Asks all live members.
    pub async fn collect(driver: &Handle) -> KeyringReports {
        let mut reports = KeyringReports::default();
        let note = |name: &Arc<str>, report: Option<&[u8]>| {
            let field = |key| field_of(report?, key);
            reports.newest.extend(field("newest").map(str::to_owned));
            if field("saves") == Some("no") {
                reports.cannot_save.insert(name.to_string());
            }
            if field("keys") == Some(KeysAtRestart::Unsaved.as_str()) {
                reports.unsaved.insert(name.to_string());
            }
        };
        let members = driver.read(Node::members).await.unwrap_or_default();
        query_live_members(driver, &members, note).await;
        reports
    }
}

/// Queries the live members in this list for their reports. Calls `on_reply` with each report, and with
/// `None` for each ack.
pub async fn query_live_members(
    driver: &Handle,
    members: &[Arc<Member>],
    on_reply: impl FnMut(&Arc<str>, Option<&[u8]>),
) {
    let is_here =
        |member: &&Arc<Member>| matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving);
    let here = members.iter().filter(is_here);
    let asked: BTreeSet<Arc<str>> = here.map(|member| Arc::clone(&member.name)).collect();
    // On timeout, keep the reports that have arrived so far.
    let _ = timeout(SURVEY_TIME_MAX, query_members(driver, &asked, on_reply)).await;
}

/// Queries these members for their reports. Returns when all have responded, or when the query ends. The node
/// repeats the query for unresponsive members, and ends it early if only members that run Serf remain.
async fn query_members(
    driver: &Handle,
    asked: &BTreeSet<Arc<str>>,
    mut on_reply: impl FnMut(&Arc<str>, Option<&[u8]>),
) {
    if asked.is_empty() {
        return;
    }

    let filter_nodes = if fits_in_node_filter(asked) {
        asked.iter().map(|name| name.to_string()).collect()
    } else {
        Vec::new()
    };
    let params = QueryParams {
        name: PING_QUERY.to_owned(),
        payload: Request::Report.encode(),
        filter_nodes,
        request_ack: true,
        ..QueryParams::default()
    };
    let mut answers = match driver.query(params).await {
        Ok(answers) => answers,
        Err(reason) => {
            warn!(target: "agent", "Failed to request reports from the members: {reason}");
            return;
        }
    };

    let mut pending = asked.clone();
    while !pending.is_empty() {
        let (from, payload) = match answers.recv().await {
            Some(QueryReply::Ack { from }) => (from, None),
            Some(QueryReply::Response { from, payload }) => (from, Some(payload)),
            Some(QueryReply::Status(_)) => continue,
            None => return,
        };
        let Some(name) = asked.get(from.as_str()) else {
            continue;
        };
        on_reply(name, payload.as_deref());
        if payload.is_some() {
            pending.remove(name);
        }
    }
}

/// True if all these names fit into the node filter of a query.
fn fits_in_node_filter(names: &BTreeSet<Arc<str>>) -> bool {
    const OVERHEAD_PER_NAME: usize = 5;
    names
        .iter()
        .map(|name| name.len() + OVERHEAD_PER_NAME)
        .sum::<usize>()
        <= NODE_FILTER_MAX_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_node_filter_fits_twenty_names_but_not_forty() {
        let names = |count: usize| {
            (0..count)
                .map(|i| format!("web-{i:04}.example.com").into())
                .collect()
        };
        assert!(fits_in_node_filter(&names(20)) && !fits_in_node_filter(&names(40)));
    }
}
