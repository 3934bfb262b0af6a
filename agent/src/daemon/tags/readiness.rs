//! Writes the results of checks to this node's tags. The first results are written before other members see
//! the node. Later results are written when a check changes its state.

use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use super::setup::Setup;
use super::signals::{Signal, Signals};
use super::{Agent, boot};
use crate::checks::{self, Checks, Host};
use crate::rpc::dial::UNIX_PREFIX;
use fyrd_core::node::NodeConfig;
use fyrd_core::node::limits::SERF_PROTOCOLS;
use fyrd_core::serf::{Tags, tags};
use fyrd_runtime::members::ready::{DRAIN, UNREADY, drain_for, is_drained};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot;

/// The time that an agent waits for the first results of its checks before it joins.
const FIRST_RESULTS: Duration = Duration::from_secs(10);

/// The time that the disk gets to store a drain. If the disk hangs, the host must go out of service nevertheless.
const DISK_PATIENCE: Duration = Duration::from_secs(2);

/// Starts the checks, waits for their first results, and adds these to the tags with which the node starts. Returns
/// `None` if a signal ends the agent. Calls `reload` for a signal that requests a reload.
pub(super) async fn start(
    setup: &mut Setup,
    signals: &mut Signals,
    reload: impl Fn(),
) -> Result<Option<Checks>, Problem> {
    let NodeConfig { name, tags, .. } = &mut setup.driver.node;
    let drain = setup.snapshot.as_deref().filter(|_| setup.tags_file.is_none());
    if let Some(reason) = drain.and_then(|path| snapshot::kept_drain(path, name)) {
        add_drain(tags, reason, !setup.reloadable.checks.is_empty());
    }
    let socket = Some(&setup.options.rpc_addr).filter(|address| address.starts_with(UNIX_PREFIX));
    let checks = Checks::new(name.clone(), socket.cloned(), tags.clone());
    let specs = std::mem::take(&mut setup.reloadable.checks);
    boot::wait_for_web_servers(&checks, check_room(tags));
    if specs.is_empty() && !checks.is_booting() {
        return Ok(Some(checks));
    }
    check_room(tags).map_err(|problem| problem.about("Failed to start the Serf agent"))?;
    checks.replace(specs);
    let ended = async {
        loop {
            match signals.next().await {
                // The reload itself runs after the start.
                Signal::Hangup => reload(),
                Signal::Interrupt | Signal::Terminate => return,
            }
        }
    };
    tokio::select! {
        () = checks.first_results(FIRST_RESULTS) => {}
        () = ended => {
            checks.finish().await;
            return Ok(None);
        }
    }
    *tags = marked(tags, &checks);
    checks.learn_tags(tags);
    Ok(Some(checks))
}

/// Adds the tag of a drain. If the other tags leave no room for the reason, the drain is kept without it.
fn add_drain(tags: &mut Tags, reason: String, has_checks: bool) {
    // Released agents also stored tags such as `drain=no`, and such a tag drained their host. If the value comes from
    // the configuration, no operator has ordered the drain.
    if tags.get(DRAIN) == Some(&reason) {
        return;
    }
    tags.insert(DRAIN.to_owned(), drain_for(&reason));
    let room = if has_checks { check_room(tags) } else { write(tags) };
    if room.is_err() {
        tags.insert(DRAIN.to_owned(), "1".to_owned());
    }
}

/// Fails if the tags leave no room for the tag `unready`, by which a node with checks tells the cluster that it is not
/// fit.
pub(super) fn check_room(tags: &Tags) -> Result<(), Problem> {
    write(&with(tags, checks::MANY)).map_err(|reason| {
        format!(
            "{reason}, including the space that health checks reserve for the tag '{UNREADY}': shorten or remove \
             other tags"
        )
        .into()
    })
}

/// These tags with the current value of `unready`: the failing checks, if there are any.
pub(super) fn marked(tags: &Tags, checks: &Checks) -> Tags {
    let failing = checks.failing();
    let names: Vec<&str> = failing.iter().map(String::as_str).collect();
    match checks::tag(&names, |names| write(&with(tags, names)).is_ok()) {
        Some(value) => with(tags, &value),
        None => without_unready(tags),
    }
}

fn with(tags: &Tags, unready: &str) -> Tags {
    let mut tags = tags.clone();
    tags.insert(UNREADY.to_owned(), unready.to_owned());
    tags
}

/// These tags without `unready`.
pub(super) fn without_unready(tags: &Tags) -> Tags {
    let mut tags = tags.clone();
    tags.remove(UNREADY);
    tags
}

fn write(all: &Tags) -> Result<(), Problem> {
    tags::write(all, *SERF_PROTOCOLS.end())?;
    Ok(())
}

impl Host for Agent {
    async fn announce(&self) -> Result<bool, Problem> {
        self.0.tags.announce(&self.0.checks).await
    }
}

/// Stores the drain in the snapshot, so that it holds over a restart. If the disk does not work, the host still goes
/// out of service, and the result is the reason.
pub(super) async fn keep_drain(path: &Path, node: &str, tags: &Tags) -> Option<String> {
    let reason = tags.get(DRAIN).filter(|_| is_drained(tags)).cloned();
    let (path, node) = (path.to_owned(), node.to_owned());
    let kept = tokio::task::spawn_blocking(move || snapshot::keep_drain(&path, &node, reason.as_deref()));
    let problem = match timeout(DISK_PATIENCE, kept).await {
        Ok(Ok(Err(error))) => crate::go::os_error(&error),
        Ok(_) => return None,
        Err(_) => "the disk is not responding".to_owned(),
    };
    tracing::warn!(
        target: "agent",
        "Failed to save the drain state in the snapshot, so a restart will undo the change: {problem}"
    );
    Some(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, usize)]) -> Tags {
        let pair = |(name, length): &(&str, usize)| ((*name).to_owned(), "x".repeat(*length));
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn checks_reserve_room_for_their_tag() {
        // The tag takes 13 bytes, and what else there is 7.
        for (length, has_room) in [(492, true), (493, false)] {
            let result = check_room(&tags(&[("a", length)]));
            assert_eq!(result.is_ok(), has_room, "{length}: {result:?}");
        }
    }

    #[test]
    fn a_drain_without_room_for_its_reason_is_kept_without_it() {
        for (length, has_checks, kept) in [(480, false, 1), (400, false, 90), (400, true, 1)] {
            let mut full = tags(&[("a", length)]);
            add_drain(&mut full, "x".repeat(90), has_checks);
            assert_eq!(
                full.get(DRAIN).map(String::len),
                Some(kept),
                "{length}, {has_checks}"
            );
        }
    }
}
