//! Answers other agents' queries for this agent's status report.

use std::sync::Arc;
use std::time::Duration;

use super::HostKeys;
use crate::driver::Handle;
use fyrd_core::serf::{Event, PING_QUERY};
use fyrd_core::wire::ext::Request;

/// If the event is a query for this agent's status report, returns a future that responds to it. Handlers and
/// subscribers must not see these queries.
pub fn answer_status_query(
    event: &Event,
    driver: &Handle,
    hosts: Option<&Arc<HostKeys>>,
    config: Option<u32>,
    uptime: Duration,
) -> Option<impl Future<Output = ()> + Send + use<>> {
    let Event::Query {
        ltime,
        id,
        name,
        payload,
        ..
    } = event
    else {
        return None;
    };
    if name != PING_QUERY || Request::decode(payload) != Some(Request::Report) {
        return None;
    }

    let driver = driver.clone();
    let host = hosts.map(|hosts| hosts.own());
    Some(driver.respond_with_status_report((*ltime, *id), config, uptime, host))
}
