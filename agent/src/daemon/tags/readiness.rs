//! The tags that take this node out of service: `unready` for failing checks, and `drain`.

use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use crate::checks::{self, Checks, Host};
use crate::daemon::Agent;
use fyrd_core::node::limits::SERF_PROTOCOLS;
use fyrd_core::serf::{Tags, tags};
use fyrd_runtime::members::ready::{DRAIN, UNREADY, drain_for, is_drained};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot;

/// The time that the disk gets to store a drain. If the disk hangs, the host must go out of service nevertheless.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds the tag of a drain. If the other tags leave no room for the reason, the drain is kept without it.
pub(crate) fn add_drain(tags: &mut Tags, reason: String, has_checks: bool) {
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
pub(crate) fn check_room(tags: &Tags) -> Result<(), Problem> {
    write(&with(tags, checks::MANY)).map_err(|reason| {
        format!(
            "{reason}, including the space that health checks reserve for the tag '{UNREADY}': shorten or remove \
             other tags"
        )
        .into()
    })
}

/// These tags with the current value of `unready`: the failing checks, if there are any.
pub(crate) fn marked(tags: &Tags, checks: &Checks) -> Tags {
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
pub(crate) fn without_unready(tags: &Tags) -> Tags {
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
pub(crate) async fn keep_drain(path: &Path, node: &str, tags: &Tags) -> Option<String> {
    let reason = if is_drained(tags) {
        tags.get(DRAIN).cloned()
    } else {
        None
    };
    let path = path.to_owned();
    let node = node.to_owned();
    let kept = tokio::task::spawn_blocking(move || snapshot::keep_drain(&path, &node, reason.as_deref()));
    let problem = match timeout(DISK_TIMEOUT, kept).await {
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
