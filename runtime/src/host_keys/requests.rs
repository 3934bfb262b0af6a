//! Answers the requests of other agents for the report of this one.

use std::sync::Arc;
use std::time::Duration;

use super::Hosts;
use crate::driver::Handle;
use fyrd_core::serf::{Event, PING_QUERY};
use fyrd_core::wire::ext::Request;

/// Returns the answer to the question of another agent for the report of this one. Returns `None` if
/// the event is no such question. Handlers and subscribers must not see these questions.
pub fn answer(
    event: &Event,
    driver: &Handle,
    hosts: Option<&Arc<Hosts>>,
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
    Request::decode(payload).filter(|request| name == PING_QUERY && *request == Request::Report)?;
    let driver = driver.clone();
    let host = hosts.map(|hosts| hosts.own());
    Some(driver.respond_with_status_report((*ltime, *id), config, uptime, host))
}
